//! A tenant: one volume group with its target, and the hosts that use it. The tenant changes the group while
//! its hosts issue I/O. With [`Tenant::with_clones`], it also has the groups of its clones.

mod clones;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::stripes::STRIPE_BYTES;
use ashlar_env::timeout::within;
use ashlar_env::{Rng, Spawn};
use ashlar_sim::SimEnv;
use ashlar_sim::check::Value;
use ashlar_sim::check::volume::{SnapshotTicket, VolumeChecker};
use ashlar_sim::conformance::{Signal, sleep};
use ashlar_state::{
    Action, Backing, DedupRole, FailureDomain, Iqn, Name, NewClone, NewHost, NewTarget, NewVolume, NodeRole,
    Nqn, QosLimits, SnapshotName, SnapshotVolumeName, TargetPrefix, VolumeId, VolumeName,
};

use super::operator::{Object, Operator};
use super::plan::{GroupPlan, Membership};
use crate::host::{self, Disruptions, Export, Host, Multipath, Path, Protocol, Tolerance, Volume};

const HOSTS_MAX: usize = 4;
const VOLUMES_MAX: usize = 3;
const SNAPSHOTS_MAX: usize = 2;
/// The timeout of a host of a cluster that must make progress. It is longer than a failover.
pub const HOST_TIMEOUT: Duration = Duration::from_secs(4);

/// The machines on which hosts run.
pub struct Clients {
    pub envs: Vec<SimEnv>,
    pub disruptions: Rc<Disruptions>,
    /// The last host number. No number is used twice, so that the data of a write identifies it everywhere.
    last_host: Cell<u32>,
}

impl Clients {
    pub fn new(envs: Vec<SimEnv>) -> Rc<Self> {
        Rc::new(Self { envs, disruptions: Rc::default(), last_host: Cell::new(0) })
    }
}

struct TenantVolume {
    model: Rc<Volume>,
    size_bytes: u64,
    /// The snapshot that the volume was cloned from.
    origin: Option<SnapshotName>,
}

/// One volume as a snapshot holds it.
struct Image {
    source: Rc<Volume>,
    size_bytes: u64,
    extents: Vec<Range<u64>>,
    /// Present until the first clone has been read.
    ticket: Option<SnapshotTicket>,
    /// The contents of the first clone.
    contents: Vec<(u64, Value)>,
}

pub struct Tenant {
    operator: Rc<Operator>,
    clients: Rc<Clients>,
    plan: GroupPlan,
    tolerance: Tolerance,
    has_clones: bool,
    is_tour: bool,
    dedup: Option<DedupRole>,
    encrypts: bool,
    /// The block size of new volumes. By default it is random.
    block_bytes: Option<u32>,
    /// The name of both the first group and the target.
    name: Name,
    /// Numbers the volumes and snapshots. A volume's number is its namespace ID.
    last_number: u32,
    volumes: BTreeMap<VolumeName, TenantVolume>,
    snapshots: BTreeMap<SnapshotName, BTreeMap<VolumeName, Image>>,
    /// One signal per host that was started, set when the host has finished.
    hosts: RefCell<Vec<Signal>>,
}

impl Tenant {
    pub fn new(
        operator: Rc<Operator>,
        clients: Rc<Clients>,
        name: &str,
        plan: GroupPlan,
        tolerance: Tolerance,
    ) -> Self {
        Self {
            operator,
            clients,
            plan,
            tolerance,
            has_clones: false,
            is_tour: false,
            dedup: None,
            encrypts: false,
            block_bytes: None,
            name: Name::parse(name).expect("a valid name"),
            last_number: 0,
            volumes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            hosts: RefCell::default(),
        }
    }

    /// Puts the groups of the tenant in the dedup domain that all such tenants share.
    #[must_use]
    pub fn with_dedup(self) -> Self {
        Self { dedup: Some(DedupRole::Participant(Name::parse("all").expect("a valid name"))), ..self }
    }

    /// Sets whether the tenant asks for encryption when it creates a volume. It never does so for a clone, which
    /// must inherit it.
    #[must_use]
    pub fn with_encryption(self, encrypts: bool) -> Self {
        Self { encrypts, ..self }
    }

    /// Sets the block size of all new volumes.
    #[must_use]
    pub fn with_block_bytes(self, bytes: u32) -> Self {
        Self { block_bytes: Some(bytes), ..self }
    }

    /// Sets whether the tenant makes each kind of change once, instead of random ones.
    #[must_use]
    pub fn with_tour(self, is_tour: bool) -> Self {
        Self { is_tour, ..self }
    }

    /// Returns the name of the group.
    pub fn name(&self) -> &Name {
        &self.name
    }

    pub fn operator(&self) -> &Rc<Operator> {
        &self.operator
    }

    /// Creates the target, and the group with its first volume.
    pub async fn set_up(&mut self) -> Rc<Volume> {
        self.create_target().await;
        self.create_volume().await
    }

    /// Creates the target, and a pass-through volume on the disk at `path`, which must have no volatile cache.
    pub async fn set_up_pass_through(&mut self, path: &str, block_bytes: u32) -> Rc<Volume> {
        self.create_target().await;
        let name = self.new_volume_name(&self.name.clone());
        let new = NewVolume {
            backing: Backing::Image { path: path.to_owned() },
            block_size_bytes: Some(block_bytes),
            ..NewVolume::thin(VolumeId(self.operator.new_id()), name.clone())
        };
        let size_bytes = Some(ashlar_state::DEVICE_BYTES_MIN);
        self.operator.change(Object::Volume(name.clone()), size_bytes, Action::CreateVolume(new)).await;
        let checker = VolumeChecker::new(self.env().random_u64(), block_bytes, false);
        // The target of a pass-through volume reports a cache, whatever its disk has.
        self.attach(&name, block_bytes, true, checker, Vec::new()).await
    }

    /// Makes hosts check all reads from now on.
    pub fn expect_current_reads(&mut self) {
        self.tolerance.stale_reads = false;
        self.volumes.values().for_each(|volume| volume.model.tolerance.set(self.tolerance));
    }

    /// Creates the group, makes the planned number of changes under load, and waits for the hosts to finish.
    pub async fn run(&mut self) {
        self.set_up().await;
        match (self.is_tour, self.has_clones) {
            (true, true) => Box::pin(self.tour_clones()).await,
            (true, false) => Box::pin(self.tour()).await,
            (false, _) => self.change_at_random().await,
        }
        self.await_hosts().await;
    }

    async fn tour(&mut self) {
        self.start_hosts().await;
        self.create_snapshot(self.name.clone()).await;
        for _ in 0..2 {
            self.start_hosts().await;
            self.clone_any().await;
            self.start_hosts().await;
            self.delete_volume().await;
        }
        self.delete_snapshot().await;
        self.create_volume().await;
        self.start_hosts().await;
        self.grow_volume().await;
    }

    async fn change_at_random(&mut self) {
        for _ in 0..self.plan.steps {
            self.start_hosts().await;
            if self.has_clones {
                self.change_clones().await;
                continue;
            }
            match self.random_below(12) {
                0..4 if self.snapshots.len() < SNAPSHOTS_MAX => {
                    drop(self.create_snapshot(self.name.clone()).await)
                }
                0..4 => self.delete_snapshot().await,
                4..7 if self.volumes.len() < VOLUMES_MAX => self.clone_any().await,
                7 if self.volumes.len() < VOLUMES_MAX => drop(self.create_volume().await),
                4..9 => self.delete_volume().await,
                9 => self.delete_snapshot().await,
                _ => self.grow_volume().await,
            }
        }
    }

    async fn await_hosts(&self) {
        for host in self.hosts.take() {
            host.wait().await;
        }
    }

    /// Waits until every volume has acknowledged a write, and then reads and checks all its blocks.
    pub async fn probe(&self) {
        self.write_once().await;
        self.audit().await;
    }

    /// Waits until every volume has acknowledged a write.
    pub async fn write_once(&self) {
        for volume in self.volumes.values() {
            self.new_host(&volume.model).await.write_once().await;
        }
    }

    /// Reads and checks all blocks of all volumes.
    pub async fn audit(&self) {
        for volume in self.volumes.values() {
            self.new_host(&volume.model).await.audit().await;
        }
    }

    /// Reads and checks all blocks of all snapshots, through new clones.
    pub async fn audit_snapshots(&mut self) {
        for (snapshot, volume) in self.images() {
            let group = if self.has_clones { self.any_group() } else { self.name.clone() };
            self.clone_volume(&snapshot, &volume, &group).await;
        }
    }

    fn env(&self) -> &SimEnv {
        &self.operator.env
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.env().random_below(bound)
    }

    fn choose<T>(&self, candidates: impl IntoIterator<Item = T>) -> Option<T> {
        let mut candidates: Vec<T> = candidates.into_iter().collect();
        let count = candidates.len() as u64;
        (count > 0).then(|| candidates.swap_remove(self.random_below(count) as usize))
    }

    fn images(&self) -> Vec<(SnapshotName, VolumeName)> {
        let all = self.snapshots.iter();
        all.flat_map(|(snapshot, images)| images.keys().map(|volume| (snapshot.clone(), volume.clone())))
            .collect()
    }

    fn new_volume_name(&mut self, group: &Name) -> VolumeName {
        self.last_number += 1;
        VolumeName::parse(&format!("{group}/v{}", self.last_number)).expect("a valid name")
    }

    async fn create_target(&self) {
        let new = NewTarget {
            id: self.operator.new_id(),
            name: self.name.clone(),
            nqn: Some(TargetPrefix::default().nqn(&self.name)),
            iqn: Some(TargetPrefix::default().iqn(&self.name)),
            listen: BTreeSet::new(),
            any_host: self.plan.any_host,
            read_only: false,
        };
        self.operator.create(Object::Target(self.name.clone()), Action::CreateTarget(new)).await;
    }

    /// Creates a host of either protocol, and gives it access to the target.
    async fn new_host(&self, volume: &Rc<Volume>) -> Host {
        self.new_host_on(self.env().clone(), self.any_protocol(), volume).await
    }

    pub fn any_protocol(&self) -> Protocol {
        if self.random_below(2) == 0 { Protocol::Nvme } else { Protocol::Iscsi }
    }

    /// Creates a host on the machine of `env`, and gives it access to the target.
    pub async fn new_host_on(&self, env: SimEnv, protocol: Protocol, volume: &Rc<Volume>) -> Host {
        let number = self.clients.last_host.get() + 1;
        self.clients.last_host.set(number);
        if !self.plan.any_host {
            let name = Name::parse(&format!("host{number}")).expect("a valid name");
            let new = NewHost {
                id: self.operator.new_id(),
                name: name.clone(),
                nqn: Some(Nqn::parse(&host::nqn_of(number)).expect("a valid NQN")),
                iqn: Some(Iqn::parse(&host::iqn_of(number)).expect("a valid IQN")),
                chap: None,
                limits: QosLimits::default(),
            };
            self.operator.create(Object::Host(name.clone()), Action::CreateHost(new)).await;
            let allow = Action::AllowHosts { target: self.name.clone(), hosts: [name.clone()].into() };
            self.operator.create(Object::Access(self.name.clone(), name), allow).await;
        }
        let timeout = self.operator.uses_any_node().then_some(HOST_TIMEOUT);
        Host::new(env, protocol, number, Rc::clone(volume))
            .with(Multipath { timeout, ..Multipath::default() })
    }

    /// Returns a random way to use the paths of a shared volume.
    fn any_multipath(&self, volume: &Volume, protocol: Protocol) -> Multipath {
        let mut timeout = Duration::from_millis([150, 600, 4_000, 30_000][self.random_below(4) as usize]);
        let is_permanent = |path: &&Path| {
            self.operator
                .machines()
                .iter()
                .any(|it| it.id == path.node && it.plan.membership == Membership::Permanent)
        };
        let permanent: Vec<_> = volume.export.paths.iter().filter(is_permanent).copied().collect();
        if permanent.len() < volume.export.paths.len() {
            // Each attempt to connect to a lost gateway takes this long.
            timeout = timeout.min(HOST_TIMEOUT);
        }
        Multipath {
            only: self.choose(permanent).filter(|_| self.random_below(4) == 0),
            timeout: Some(timeout),
            retries_at_once: self.random_below(3) > 0,
            follows_path_states: self.random_below(3) == 0,
            pause_max: Duration::from_millis([0, 100, 500, 1_000][self.random_below(4) as usize]),
            channel: 0,
            // A target needs seconds to recognize an iSCSI host that ignores pings, and most hosts here give up sooner.
            ignores_probes: protocol == Protocol::Nvme && self.random_below(3) == 0,
        }
    }

    /// Starts hosts on a random volume, and returns when they are busy.
    async fn start_hosts(&self) {
        let volume = &self.choose(self.volumes.values()).expect("the last volume is never deleted").model;
        self.hosts.borrow_mut().retain(|host| !host.is_set());
        let free = HOSTS_MAX.saturating_sub(self.hosts.borrow().len());
        let mut hosts = Vec::new();
        for _ in 0..free.min(1 + self.random_below(2) as usize) {
            let env = self.choose(&self.clients.envs).expect("there are clients");
            let protocol = self.any_protocol();
            let mut host = self.new_host_on(env.clone(), protocol, volume).await;
            if self.operator.uses_any_node() {
                host = host.with(self.any_multipath(volume, protocol));
                if self.random_below(4) == 0 {
                    self.env().marks().hit("tenant: host with two sessions");
                    hosts.push((env, host.second_session()));
                }
            }
            hosts.push((env, host));
        }
        for (env, host) in hosts {
            let (commands, finished) = (10 + self.random_below(30), Signal::default());
            self.hosts.borrow_mut().push(finished.clone());
            env.spawn(async move {
                host.work(commands).await;
                finished.set();
            });
        }
        within(self.env(), Duration::from_secs(3), volume.commands.wait(1 + self.random_below(10))).await;
        // A failover takes seconds, and the tenant's work should span several.
        if self.operator.uses_any_node() && self.random_below(2) == 0 {
            sleep(self.env(), Duration::from_millis(self.random_below(3_000))).await;
        }
    }

    /// Returns the request for a thin volume, with the planned policy if its group is new.
    fn new_volume(&self, name: &VolumeName) -> NewVolume {
        // The replica count of an existing group may have changed.
        let is_first = self.volumes.keys().all(|other| other.group() != name.group());
        let domain = match self.plan.label {
            Some(label) => FailureDomain::parse(label).expect("a valid name"),
            None if self.operator.uses_any_node() => FailureDomain::Node,
            None => FailureDomain::Device,
        };
        NewVolume {
            compression: Some(self.plan.compression),
            replicas: (is_first && self.plan.erasure_code.is_none()).then_some(self.plan.replicas),
            erasure_code: self.plan.erasure_code.filter(|_| is_first),
            min_replicas: Some(self.plan.min_replicas)
                .filter(|min| is_first && *min != super::plan::DEFAULT_MINIMUM),
            failure_domain: is_first.then_some(domain),
            dedup: self.dedup.clone(),
            ..NewVolume::thin(VolumeId(self.operator.new_id()), name.clone())
        }
    }

    /// Returns the size of a new volume. With several lanes, it has a stripe in each.
    pub fn initial_size_bytes(&self) -> u64 {
        if self.plan.lanes > 1 { u64::from(self.plan.lanes) * STRIPE_BYTES } else { 128 << 10 }
    }

    async fn create_volume(&mut self) -> Rc<Volume> {
        let name = self.new_volume_name(&self.name.clone());
        let block_bytes =
            self.block_bytes.unwrap_or_else(|| if self.random_below(2) == 0 { 512 } else { 4096 });
        let size_bytes = self.initial_size_bytes();
        let wants_thick = if self.is_tour { !self.volumes.is_empty() } else { self.random_below(3) == 0 };
        let thick = wants_thick && !self.plan.is_thin;
        let new = NewVolume {
            backing: Backing::Log { thick },
            size_bytes: Some(size_bytes),
            block_size_bytes: Some(block_bytes),
            lanes: Some(self.plan.lanes),
            lazy: true,
            encrypt: self.encrypts,
            ..self.new_volume(&name)
        };
        self.operator.change(Object::Volume(name.clone()), Some(size_bytes), Action::CreateVolume(new)).await;
        self.env().marks().hit(if thick { "tenant: thick volume" } else { "tenant: thin volume" });
        let middle = size_bytes / 2 / u64::from(block_bytes);
        let extent = middle - 1 - self.random_below(16)..middle + 1 + self.random_below(16);
        let checker = VolumeChecker::new(self.env().random_u64(), block_bytes, false);
        let model = self.attach(&name, block_bytes, false, checker, vec![extent]).await;
        self.volumes.insert(name, TenantVolume { model: Rc::clone(&model), size_bytes, origin: None });
        model
    }

    /// Attaches the newest volume to the target, and returns its model.
    async fn attach(
        &self,
        name: &VolumeName,
        block_bytes: u32,
        volatile_cache: bool,
        checker: VolumeChecker,
        extents: Vec<Range<u64>>,
    ) -> Rc<Volume> {
        let (nsid, machines) = (self.last_number, self.operator.machines());
        let attach =
            Action::AttachVolume { target: self.name.clone(), volume: name.clone(), nsid: Some(nsid) };
        self.operator
            .change(Object::Namespace(self.name.clone(), name.clone()), Some(nsid.into()), attach)
            .await;
        let gateways = machines.iter().filter(|machine| machine.plan.roles.contains(&NodeRole::Gateway));
        let export = Export {
            nqn: TargetPrefix::default().nqn(&self.name).to_string(),
            iqn: TargetPrefix::default().iqn(&self.name).to_string(),
            nsid,
            paths: gateways.flat_map(|machine| Path::all_to(machine.id)).collect(),
        };
        let mut model = Volume::new(export, block_bytes, volatile_cache, checker, extents);
        model.disruptions = Rc::clone(&self.clients.disruptions);
        // With a lower minimum, the administrator may reduce the group to one replica.
        model.is_redundant = self.operator.uses_any_node() && self.plan.min_replicas > 1;
        model.refuses_late_writes = true;
        let model = Rc::new(model);
        model.tolerance.set(self.tolerance);
        // The other replicas may be on nodes that are down.
        let replicas = if self.operator.uses_any_node() { 1 } else { self.plan.replicas };
        machines.iter().for_each(|machine| machine.register(Rc::clone(&model), replicas));
        model
    }

    /// Grows a volume. Hosts that are already connected may access the new blocks at once.
    async fn grow_volume(&mut self) {
        let name = self.choose(self.volumes.keys()).expect("the last volume is never deleted").clone();
        let size_bytes = self.volumes[&name].size_bytes + ((1 + self.random_below(4)) << 16);
        let resize = Action::ResizeVolume { volume: name.clone(), size_bytes, allow_shrink: false };
        self.operator.change(Object::Volume(name.clone()), Some(size_bytes), resize).await;
        let volume = self.volumes.get_mut(&name).expect("chosen above");
        volume.size_bytes = size_bytes;
        let end = size_bytes / u64::from(volume.model.block_bytes);
        volume.model.add_extent(end - 4..end);
    }

    /// Deletes a volume that is not the last one of a snapshot, even if hosts are using it.
    async fn delete_volume(&mut self) {
        let is_free = |name: &&VolumeName| {
            self.snapshots.values().all(|images| images.len() > 1 || !images.contains_key(*name))
        };
        let name = self.choose(self.volumes.keys().filter(is_free)).cloned();
        let Some(name) = name.filter(|_| self.volumes.len() > 1) else { return };
        self.remove_volume(name).await;
    }

    async fn remove_volume(&mut self, name: VolumeName) {
        self.detach(&name).await;
        for images in self.snapshots.values_mut() {
            if images.remove(&name).is_some() {
                self.operator.env.marks().hit("tenant: volume deleted from a snapshot");
            }
        }
        self.operator.delete(Object::Volume(name.clone()), Action::DeleteVolume { volume: name }).await;
    }

    /// Detaches a volume from the target, and returns its retired model.
    async fn detach(&mut self, name: &VolumeName) -> TenantVolume {
        let volume = self.volumes.remove(name).expect("the volume is attached");
        volume.model.retire();
        let detach = Action::DetachVolume { target: self.name.clone(), volume: name.clone() };
        self.operator.delete(Object::Namespace(self.name.clone(), name.clone()), detach).await;
        volume
    }

    async fn create_snapshot(&mut self, group: Name) -> SnapshotName {
        self.last_number += 1;
        let snapshot = SnapshotName::parse(&format!("{group}@s{}", self.last_number)).expect("a valid name");
        let begin = |volume: &TenantVolume| {
            let (source, extents) = (Rc::clone(&volume.model), volume.model.extents().clone());
            let ticket = Some(source.checker().begin_snapshot(extents.iter().cloned().flatten()));
            Image { source, size_bytes: volume.size_bytes, extents, ticket, contents: Vec::new() }
        };
        let members = self.volumes.iter().filter(|(name, _)| name.group() == group);
        let mut images: BTreeMap<_, _> = members.map(|(name, it)| (name.clone(), begin(it))).collect();
        let create = Action::CreateSnapshot { snapshot: snapshot.clone(), id: None };
        self.operator.create(Object::Snapshot(snapshot.clone()), create).await;
        for image in images.values_mut() {
            image.source.checker().end_snapshot(image.ticket.as_mut().expect("set above"));
        }
        self.snapshots.insert(snapshot.clone(), images);
        snapshot
    }

    /// Deletes a snapshot. Only a tenant [with clones](Self::with_clones) deletes one that has clones.
    async fn delete_snapshot(&mut self) {
        let is_free = |name: &&SnapshotName| self.has_clones || !self.is_origin(name);
        let Some(snapshot) = self.choose(self.snapshots.keys().filter(is_free)).cloned() else { return };
        self.remove_snapshot(snapshot).await;
    }

    async fn remove_snapshot(&mut self, snapshot: SnapshotName) {
        ashlar_sim::sometimes!(self.env().marks(), self.is_origin(&snapshot), "clones: origin deleted");
        self.snapshots.remove(&snapshot);
        self.operator.delete(Object::Snapshot(snapshot.clone()), Action::DeleteSnapshot { snapshot }).await;
    }

    fn is_origin(&self, snapshot: &SnapshotName) -> bool {
        self.volumes.values().any(|volume| volume.origin.as_ref() == Some(snapshot))
    }

    async fn clone_any(&mut self) {
        match self.choose(self.images()) {
            Some((snapshot, volume)) => drop(self.clone_volume(&snapshot, &volume, &snapshot.group).await),
            None => drop(self.create_snapshot(self.name.clone()).await),
        }
    }

    /// Clones `volume` from `snapshot` into `group`, and checks the contents of the clone.
    async fn clone_volume(
        &mut self,
        snapshot: &SnapshotName,
        volume: &VolumeName,
        group: &Name,
    ) -> VolumeName {
        let (name, size_bytes) = (self.new_volume_name(group), self.snapshots[snapshot][volume].size_bytes);
        let short_name = volume.as_str().rsplit('/').next().expect("there is a last part");
        let from = SnapshotVolumeName::parse(&format!("{snapshot}/{short_name}")).expect("a valid name");
        if *group == snapshot.group {
            let id = VolumeId(self.operator.new_id());
            let clone = Action::CloneVolume(NewClone {
                id,
                from,
                name: name.clone(),
                is_base: false,
                read_only: false,
            });
            self.operator.change(Object::Volume(name.clone()), Some(size_bytes), clone).await;
        } else {
            self.clone_into_other_group(from, &name, size_bytes).await;
        }
        let model = self.attach_image(&name, snapshot, volume).await;
        self.volumes.insert(name.clone(), TenantVolume { model, size_bytes, origin: Some(snapshot.clone()) });
        name
    }

    /// Attaches volume `name`, checks that it equals `volume` in `snapshot`, and returns its model.
    async fn attach_image(
        &mut self,
        name: &VolumeName,
        snapshot: &SnapshotName,
        volume: &VolumeName,
    ) -> Rc<Volume> {
        let image = &self.snapshots[snapshot][volume];
        let source = Rc::clone(&image.source);
        let checker = source.checker().for_clone(&image.contents);
        let model = self.attach(name, source.block_bytes, false, checker, image.extents.clone()).await;
        let reader = self.new_host(&model).await;
        let image = self.snapshots.get_mut(snapshot).and_then(|it| it.get_mut(volume)).expect("found above");
        if let Some(ticket) = image.ticket.take() {
            let data = reader.dump().await;
            match source.checker().check_snapshot(ticket, &data) {
                Ok(contents) => image.contents = contents,
                Err(error) => self.operator.env.fail("snapshot", format!("{volume} in {snapshot}: {error}")),
            }
            *model.checker() = source.checker().for_clone(&image.contents);
            self.env().marks().hit("tenant: snapshot checked");
        } else {
            reader.audit().await;
            self.env().marks().hit("tenant: snapshot checked again");
        }
        model
    }
}
