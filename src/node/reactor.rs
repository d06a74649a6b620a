//! What a reactor of this node holds, and what the control thread does to it.
//!
//! The functions here run on a reactor, inside [`ashlar_runtime::ReactorHandle::call`]. What the reactor holds is
//! its own: it is reached through a thread-local, never from elsewhere.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_engine::ids::LaneKey;
use ashlar_env::counts::VolumeCounts;
use ashlar_env::mesh::ReactorId;
use ashlar_env::reservation::HostId;
use ashlar_env::stripes::Stripes;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation, VolumeInfo};
use ashlar_env::{BufPool, Clock, Instant, Mesh, Spawn, Volume};
use ashlar_iscsi::scsi::Shared;
use ashlar_iscsi::scsi::space::Space;
use ashlar_iscsi::scsi::units::GroupChange;
use ashlar_iscsi::server::SessionReport;
use ashlar_iscsi::view::AluaState;
use ashlar_nvmeof::controller_manager::{ControllerReport, ManagerConfig};
use ashlar_runtime::{Device, MeshEnd, OpenDevice, ReactorEnv};
use ashlar_volume::qos::{FairShare, Limited, Limits, Throttle};
use ashlar_volume::remote::{self, Exchange};
use ashlar_volume::striped::{self, Components, FifoMutex, Part, Striped};
use ashlar_volume::{
    AnyVolume, Null, PassThrough, ReflinkGroup, Replaceable, Settings, SharedReservations, Watched, Watcher,
    scratch_pool,
};

use super::disk::NodeDisk;
use super::listen::Protocol;
use super::message::NodeMessage;
use super::metrics::ReactorStats;
use super::refusals::Refusals;
use super::reservations::{Control, KeptReservations};
use super::storage;
use super::view::iscsi::port_group_change;

pub(crate) type NodeMesh = MeshEnd<NodeMessage>;
/// A volume as it is.
type BareVolume = AnyVolume<ReactorEnv, NodeDisk, NodeMesh, NodeMessage, KeptReservations>;
/// A volume as hosts reach it.
pub(crate) type NodeVolume = Watched<Limited<ReactorEnv, BareVolume>>;
type NvmeServer = ashlar_nvmeof::server::Server<ReactorEnv, NodeVolume, NodeMessage, NodeMesh>;
type IscsiServer = ashlar_iscsi::server::Server<ReactorEnv, NodeVolume, NodeMessage, NodeMesh>;

/// What each target grants.
#[derive(Clone, Debug)]
pub(crate) struct TargetLimits {
    pub nvmeof: ashlar_nvmeof::limits::Limits,
    pub iscsi: ashlar_iscsi::limits::Limits,
}

/// How many operations the volumes of a reactor have below at once, where several have work: about what an NVMe drive
/// or a file on one works on at a time.
const SHARED_DEPTH: u32 = 32;

/// How long after a host has changed the state of a port group its target takes no other change.
const GROUP_CHANGE_REST: Duration = Duration::from_millis(50);

/// How long a change is waited for that does not end, as when the host that asked has gone.
const GROUP_CHANGE_MAX: Duration = Duration::from_secs(5);

/// The reactor that accepts connections and holds the controller manager.
pub(crate) const MANAGER_REACTOR: ReactorId = ReactorId(0);

/// Sessions of iSCSI are numbered apart from those of NVMe: above all microseconds since 1970.
const ISCSI_SESSIONS: u64 = 1 << 62;

/// What all reactors of the node share.
#[derive(Clone, Default)]
pub(crate) struct Common {
    pub iscsi: Arc<Shared>,
    pub cross_stripe_lock: FifoMutex,
    pub control: Control,
    pub refusals: Refusals,
}

/// A part of a volume, or a volume in one piece: where it is, and what it is there.
pub(crate) type Place = (ReactorId, VolumeInfo);

/// A reactor's part of the node.
pub(crate) struct Reactor {
    env: ReactorEnv,
    number: ReactorId,
    nvme: NvmeServer,
    iscsi: IscsiServer,
    exchange: Exchange<NodeMesh, NodeMessage, BareVolume>,
    volumes: RefCell<BTreeMap<VolumeId, NodeVolume>>,
    /// The disks of volumes that serve one as it is.
    images: RefCell<BTreeMap<VolumeId, Replaceable<Device>>>,
    throttle: Throttle<ReactorEnv>,
    /// What notes hosts' changes for tokens of iSCSI.
    watcher: Watcher,
    shares: FairShare,
    reflink_group: ReflinkGroup<ReactorEnv, NodeDisk, KeptReservations>,
    scratch: BufPool,
    cross_stripe_lock: FifoMutex,
    assembly_pool: BufPool,
    iscsi_shared: Arc<Shared>,
}

thread_local! {
    static REACTOR: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

/// The reactor at hand.
pub(crate) fn here() -> Rc<Reactor> {
    REACTOR.with_borrow(|reactor| reactor.clone().expect("the reactor was set up when the node started"))
}

/// What a volume is made of.
#[derive(Clone, Debug)]
pub(crate) struct VolumeSpec {
    pub id: VolumeId,
    pub backing: Backing,
    pub block_size: BlockSize,
    pub size_bytes: u64,
    pub read_only: bool,
    pub reservations: SharedReservations,
}

/// Where its data are.
#[derive(Clone, Debug)]
pub(crate) enum Backing {
    Device(OpenDevice),
    /// A volume of the engine, in this group.
    Log(LaneKey, VolumeId),
    Memory,
    Null,
}

/// Sets this reactor up; once.
pub(crate) fn set_up(
    env: &ReactorEnv,
    mesh: &NodeMesh,
    limits: &TargetLimits,
    manager: Option<ManagerConfig>,
    first_session: u64,
    common: Common,
) -> ReactorStats {
    let Common { iscsi: shared, cross_stripe_lock, control, refusals } = common;
    let nvme = NvmeServer::new(env.clone(), mesh.clone(), limits.nvmeof.clone(), MANAGER_REACTOR, manager);
    let iscsi = IscsiServer::new(
        env.clone(),
        mesh.clone(),
        limits.iscsi.clone(),
        MANAGER_REACTOR,
        Arc::clone(&shared),
        first_session | ISCSI_SESSIONS,
    );
    let of_connections = ashlar_env::time_slice::TimeSlicer::default();
    nvme.set_time_slicer(&of_connections);
    iscsi.set_time_slicer(&of_connections);
    let changes = GroupChanges { env: env.clone(), control, busy: Rc::default() };
    iscsi.on_change_group(Rc::new(move |target, group, state| {
        let (changes, target) = (changes.clone(), target.to_owned());
        Box::pin(async move { changes.make(target, group, state).await })
    }));
    nvme.on_rejection(refusals.of(Protocol::Nvme));
    iscsi.on_rejection(refusals.of(Protocol::Iscsi));
    // Whoever changes a reservation, hosts of both protocols hear of it.
    shared.set_notice_forwarder(|notices| here().nvme.notify(notices));
    let iscsi_shared = Arc::clone(&shared);
    nvme.set_notice_forwarder(move |notices| shared.notify(notices));
    let stats = ReactorStats { nvme: nvme.stats(), iscsi: iscsi.stats() };
    let exchange = Exchange::new(mesh.clone(), remote::Limits::default());
    let (to_nvme, to_iscsi) = (nvme.clone(), iscsi.clone());
    env.spawn(exchange.clone().run(move |event| match event {
        remote::Event::Other(_, NodeMessage::Nvme(message)) => to_nvme.deliver(message),
        remote::Event::Other(_, NodeMessage::Iscsi(message)) => to_iscsi.deliver(message),
        remote::Event::Other(from, NodeMessage::Store(message)) => storage::take_in(from, message),
        _ => {}
    }));
    let volumes = RefCell::default();
    let (throttle, shares) = (Throttle::new(env.clone()), FairShare::new(SHARED_DEPTH));
    let watcher = Watcher::new(iscsi_shared.tokens.watch(), env.clone());
    let scratch = scratch_pool();
    let reactor = Reactor {
        env: env.clone(),
        number: mesh.local_id(),
        nvme,
        iscsi,
        exchange,
        volumes,
        images: RefCell::default(),
        throttle,
        watcher,
        shares,
        reflink_group: ReflinkGroup::default(),
        scratch,
        cross_stripe_lock,
        assembly_pool: striped::assembly_pool(),
        iscsi_shared,
    };
    REACTOR.set(Some(Rc::new(reactor)));
    stats
}

/// Does what hosts ask for by SET TARGET PORT GROUPS. Each change is kept for good and told to all hosts, so a host that asks
/// without end is slowed down, by target.
#[derive(Clone)]
struct GroupChanges {
    env: ReactorEnv,
    control: Control,
    /// Targets, and until when they take no other change.
    busy: Rc<RefCell<BTreeMap<String, Instant>>>,
}

impl GroupChanges {
    async fn make(&self, target: String, group: u16, state: AluaState) -> GroupChange {
        let now = self.env.now();
        self.busy.borrow_mut().retain(|_, until| now < *until);
        if self.busy.borrow().contains_key(&target) {
            return GroupChange::Busy;
        }
        let Some(control) = self.control.get() else { return GroupChange::Failed };
        let Some(action) = port_group_change(&control.state(), &target, group, state) else {
            return GroupChange::Failed;
        };
        self.busy.borrow_mut().insert(target.clone(), now.plus(GROUP_CHANGE_MAX));
        let made = control.submit(action).await;
        self.busy.borrow_mut().insert(target, self.env.now().plus(GROUP_CHANGE_REST));
        if made.is_ok() { GroupChange::Applied } else { GroupChange::Failed }
    }
}

impl Reactor {
    /// Opens a volume that is to live here.
    pub fn open(&self, spec: VolumeSpec, control: Control) -> Result<VolumeInfo, String> {
        let volume = self.make(&spec, control)?;
        Ok(self.publish(volume))
    }

    /// Opens a volume of the engine, which lives here.
    pub fn open_log(&self, spec: VolumeSpec, disk: NodeDisk, control: Control) -> Result<VolumeInfo, String> {
        let volume = self.pass_through(&spec, disk, control)?;
        Ok(self.publish(volume))
    }

    fn publish(&self, volume: BareVolume) -> VolumeInfo {
        let info = volume.info();
        self.exchange.publish(volume.clone());
        self.serve(info.id, volume);
        info
    }

    /// Has hosts of this reactor reach a volume so. Where they do already, what waits goes there, too.
    fn serve(&self, id: VolumeId, volume: BareVolume) {
        match self.volumes.borrow_mut().entry(id) {
            Entry::Occupied(mut known) => known.get_mut().volume_mut().replace(volume),
            Entry::Vacant(place) => {
                let limited = Limited::new(volume, self.throttle.clone());
                place.insert(Watched::new(limited, self.watcher.clone()));
            }
        }
    }

    /// Follows new limits, with what waits already.
    pub fn set_limits(&self, limits: Arc<Limits>) {
        self.throttle.set(limits);
    }

    fn make(&self, spec: &VolumeSpec, control: Control) -> Result<BareVolume, String> {
        let device = match &spec.backing {
            Backing::Null => {
                let blocks = spec.size_bytes >> spec.block_size.shift();
                let null = Null::new(spec.id, spec.block_size, blocks);
                return null.map(AnyVolume::Null).ok_or_else(|| "the volume has no blocks".into());
            }
            Backing::Memory => Device::memory(spec.size_bytes),
            Backing::Device(device) => {
                let device = device.clone().attach(&self.env).map_err(|error| error.to_string())?;
                let disk = Replaceable::new(self.env.clone(), device);
                let volume = self.pass_through(spec, NodeDisk::Image(disk.clone()), control)?;
                self.images.borrow_mut().insert(spec.id, disk);
                return Ok(volume);
            }
            Backing::Log(..) => {
                return Err("a log-structured volume must be opened on the reactor of its lane".into());
            }
        };
        self.pass_through(spec, NodeDisk::Device(device), control)
    }

    fn pass_through(
        &self,
        spec: &VolumeSpec,
        disk: NodeDisk,
        control: Control,
    ) -> Result<BareVolume, String> {
        let settings = Settings {
            id: spec.id,
            block_size: spec.block_size,
            read_only: spec.read_only,
            reservations: spec.reservations.clone(),
            scratch: self.scratch.clone(),
        };
        let store = KeptReservations::new(control);
        let volume = PassThrough::new(self.env.clone(), disk, settings, store);
        let volume = volume.map_err(|error| error.to_string())?;
        volume.share(&self.shares);
        volume.join_reflink_group(&self.reflink_group);
        Ok(AnyVolume::PassThrough(volume))
    }

    /// Takes note of a volume that lives on another reactor.
    pub fn know(&self, home: ReactorId, info: VolumeInfo) {
        let remote = AnyVolume::Remote(self.exchange.remote(home, info));
        self.serve(info.id, remote);
    }

    /// Takes note of a volume whose parts live on several reactors.
    pub fn know_parts(&self, info: VolumeInfo, parts: &[Place]) {
        let part = |&(home, info): &Place| {
            let here = self.volumes.borrow().get(&info.id).map(|volume| volume.volume().volume().clone());
            match here {
                Some(AnyVolume::PassThrough(part)) if home == self.number => Part::Local(part),
                _ => Part::Remote(self.exchange.remote(home, info)),
            }
        };
        let pieces = Components {
            info,
            stripes: Stripes::of_blocks(parts.len(), info.block_size),
            parts: parts.iter().map(part).collect(),
            cross_stripe_lock: self.cross_stripe_lock.clone(),
            assembly_pool: self.assembly_pool.clone(),
        };
        let volume = AnyVolume::Striped(Striped::new(self.env.clone(), pieces));
        self.serve(info.id, volume);
    }

    /// Lets a volume go. Operations under way end as they would have.
    pub fn close(&self, volume: VolumeId) {
        let _ = self.exchange.withdraw(volume);
        self.nvme.forget_volume(volume);
        self.iscsi.forget_volume(volume);
        self.volumes.borrow_mut().remove(&volume);
        self.images.borrow_mut().remove(&volume);
    }

    fn image(&self, volume: VolumeId) -> Option<Replaceable<Device>> {
        self.images.borrow().get(&volume).cloned()
    }

    /// Why the disk of a volume must not be put in again without somebody's word, if it must not.
    pub fn image_failure(&self, volume: VolumeId) -> Option<String> {
        self.image(volume)?.failure()
    }

    /// Lets go of the disk that a volume serves as it is. See [`Self::image_failure`].
    pub fn take_out(&self, volume: VolumeId) -> Option<String> {
        self.image(volume)?.hot_remove()
    }

    /// Serves the disk of a volume that is there again.
    pub fn put_in(&self, volume: VolumeId, device: OpenDevice) -> Result<(), String> {
        let disk = self.image(volume).ok_or("the volume is not open on this reactor")?;
        disk.reinsert(device.attach(&self.env).map_err(|error| error.to_string())?)
    }

    /// Makes room for a volume that lives here to be larger, which nobody sees until it is resized.
    pub async fn grow_disk(&self, volume: VolumeId, size_bytes: u64) -> Result<(), String> {
        let volume = self.volumes.borrow().get(&volume).map(|volume| volume.volume().volume().clone());
        match volume {
            Some(AnyVolume::PassThrough(volume)) => {
                volume.grow_disk(size_bytes).await.map_err(|error| error.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Resizes a volume that lives here.
    pub async fn resize(&self, volume: VolumeId, size_bytes: u64) -> Result<VolumeInfo, String> {
        let volume = self.volumes.borrow().get(&volume).map(|volume| volume.volume().volume().clone());
        let info = match volume {
            Some(AnyVolume::PassThrough(volume)) => {
                volume.resize(size_bytes, true).await.map_err(|error| error.to_string())?
            }
            Some(AnyVolume::Null(null)) => {
                let before = null.info();
                let resized =
                    Null::new(before.id, before.block_size, size_bytes >> before.block_size.shift());
                let volume = AnyVolume::Null(resized.ok_or("the volume would have no blocks")?);
                self.publish(volume)
            }
            Some(AnyVolume::Remote(_) | AnyVolume::Striped(_)) | None => {
                return Err("the volume is not open on this reactor".into());
            }
        };
        self.exchange.announce(info);
        Ok(info)
    }

    /// Makes all that was completed durable, for a clean end.
    pub async fn flush(&self) {
        let nobody = Issuer::new(HostId::default(), 0);
        let local: Vec<_> =
            self.volumes.borrow().values().map(|volume| volume.volume().volume().clone()).collect();
        for volume in local.into_iter().filter(|volume| matches!(volume, AnyVolume::PassThrough(_))) {
            // A failed flush has been told to the hosts whose writes it concerns.
            let _ = volume.execute(nobody, Operation::Flush).await;
        }
    }

    pub fn set_targets(
        &self,
        nvmeof: &Arc<ashlar_nvmeof::view::Targets>,
        iscsi: &Arc<ashlar_iscsi::view::Targets>,
    ) {
        let subsystems = nvmeof.subsystems.values().flat_map(|subsystem| subsystem.namespaces.values());
        let attached: BTreeSet<VolumeId> = subsystems.map(|namespace| namespace.volume.id).collect();
        let mut volumes = self.volumes.borrow_mut();
        // Whoever gets it next, or a snapshot that is restored, is not to be overwritten by what still waits.
        let detached = volumes.iter_mut().filter(|(id, _)| !attached.contains(id));
        detached.for_each(|(_, volume)| volume.volume_mut().withdraw());
        self.nvme.set_targets(nvmeof, |id| volumes.get(&id).cloned());
        self.iscsi.set_targets(iscsi, |id| volumes.get(&id).cloned());
    }

    pub fn listen(&self, protocol: Protocol, address: SocketAddr) -> Result<SocketAddr, String> {
        let listening = match protocol {
            Protocol::Nvme => self.nvme.listen(address),
            Protocol::Iscsi => self.iscsi.listen(address),
        };
        listening.map_err(|error| error.to_string())
    }

    /// Lets what waits begin, and closes every connection once that is done.
    pub fn drain(&self) {
        self.throttle.set(Arc::default());
        self.nvme.drain();
        self.iscsi.drain();
    }

    /// Takes note of the space that thin volumes of the engine share: hosts hear when it becomes low.
    pub fn set_space(&self, space: Space) {
        self.iscsi_shared.set_space(space);
    }

    /// The time of this reactor.
    pub fn now(&self) -> Instant {
        self.env.now()
    }

    /// How many connections there are, by any protocol.
    pub fn connections(&self) -> usize {
        self.nvme.connections() + self.iscsi.connections()
    }

    pub fn report(&self) -> ReactorReport {
        ReactorReport {
            now: self.env.now(),
            connections: self.connections(),
            nvme_connections: self.nvme.connections(),
            controllers: self.nvme.controllers(),
            sessions: self.iscsi.sessions(),
            volumes: [self.nvme.volume_counts(), self.iscsi.volume_counts()].concat(),
        }
    }
}

/// What goes on on a reactor.
pub(crate) struct ReactorReport {
    /// The reactor's time, to which the ages of controllers and sessions relate.
    pub now: Instant,
    pub connections: usize,
    /// Those of `connections` that are NVMe/TCP.
    pub nvme_connections: usize,
    pub controllers: Vec<ControllerReport>,
    pub sessions: Vec<SessionReport>,
    /// What hosts did to each volume, by either protocol.
    pub volumes: Vec<(VolumeId, VolumeCounts)>,
}
