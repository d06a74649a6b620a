//! Saturating load on all paths, with minimal buffers and windows.
//!
//! The first two of three nodes own volumes that depend on each other in both directions, and hosts keep deep queues on
//! every volume through both. No command may fail or be slow, and no owner may be deposed. The hosts then disconnect with
//! full queues, and all buffers must become free. Every write repeats what its blocks hold, so each read can be checked.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::PoolPlan;
use ashlar_env::stripes::STRIPE_BYTES;
use ashlar_env::timeout::within;
use ashlar_env::{Env, Rng, Spawn};
use ashlar_node::FlowLimits;
use ashlar_sim::check::volume::VolumeChecker;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, Failure, Prng, Profile, Rate, Report, SimEnv};
use ashlar_state::{
    Action, DedupRole, ErasureCode, FailureDomain, Name, NewTarget, NewVolume, SnapshotName,
    SnapshotVolumeName, TargetPrefix, VolumeId, VolumeName,
};

use crate::cluster::admin::set_replicas;
use crate::cluster::dedup::optimize;
use crate::cluster::testbed::{Testbed, simulate};
use crate::host::{Answer, Export, Host, Link, Path, Protocol, Request, Volume};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::operator::{Object, Operator, Site};
use crate::nodes::plan::NodePlan;

/// The longest time that a command may take.
const LATENCY_MAX: Duration = Duration::from_secs(3);
/// The time after which a closed connection holds no buffer, even if the owner does not answer.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(4);

const BLOCK_BYTES: u32 = 4096;
const VOLUME_BYTES: u64 = 2 * STRIPE_BYTES;
/// The size of most commands.
const PIECE_BLOCKS: u64 = 8;
/// The commands that each host has outstanding. An NVMe queue of the host model has 31 entries.
const DEPTH: u64 = 16;
/// The commands that each host issues at least.
const COMMANDS: u64 = 3 * DEPTH;

/// The volumes that a run has besides two plain ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Two chains of clones whose owners alternate.
    Clones,
    /// Two domains, each with its store on the other node than its participant.
    Dedup,
    /// Two erasure-coded groups.
    Erasure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    None,
    /// A group moves under the load.
    Move,
    /// A group gains a replica under the load.
    Rebuild,
    /// The third node has been down since before the load, so that its shards must be decoded.
    Degraded,
}

/// The kinds and events of the first seeds. Later ones have all combinations.
const OPENINGS: [(Kind, Event); 4] = [
    (Kind::Clones, Event::None),
    (Kind::Dedup, Event::Rebuild),
    (Kind::Erasure, Event::Degraded),
    (Kind::Clones, Event::Move),
];

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "saturation: Clones",
    "saturation: Dedup",
    "saturation: Erasure",
    "saturation: Degraded",
    "saturation: Move",
    "saturation: Rebuild",
];

/// Runs one seed.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let rng = &mut Prng::split(seed, "plan", 0);
    let (kind, event) = OPENINGS.get(seed as usize).copied().unwrap_or_else(|| {
        let event = [Event::None, Event::Move, Event::Rebuild, Event::Degraded][rng.index(4)];
        ([Kind::Clones, Kind::Dedup, Kind::Erasure][rng.index(3)], event)
    });
    let (profile, nodes) = shrunk_plan(rng);
    tracing::info!(seed, ?kind, ?event, ?profile, flow = ?nodes[0].flow);
    simulate(test, seed, &profile, nodes, planted, async move |bed| {
        let mut site = Tenancy::new(&bed, profile.pool).await;
        for side in 0..2 {
            let replicas = if event == Event::Rebuild { 2 } else { 3 };
            site.create(side, "plain", |new| NewVolume { replicas: Some(replicas), ..new }).await;
        }
        for side in 0..2 {
            match kind {
                Kind::Clones => site.create_chain(side).await,
                Kind::Dedup => site.create_deduplicated(side).await,
                Kind::Erasure => site.create_encoded(side).await,
            }
        }
        bed.await_health().await;
        if event == Event::Degraded {
            site.lose_third_node().await;
        }
        site.saturate(event).await;
        site.disconnect_under_load().await;
        for mark in MARKS
            .iter()
            .filter(|it| it.ends_with(&format!("{kind:?}")) || it.ends_with(&format!("{event:?}")))
        {
            bed.env.marks().hit(mark);
        }
    })
}

/// Disconnects hosts whose commands wait for an owner whose only device hangs. Their gateway must free its buffers.
///
/// # Errors
/// Returns the first checker failure.
pub fn disconnect_from_stalled_owner(test: &str, seed: u64) -> Result<Report, Failure> {
    let (profile, nodes) = shrunk_plan(&mut Prng::split(seed, "plan", 0));
    simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        let mut site = Tenancy::new(&bed, profile.pool).await;
        let local = |new| NewVolume { replicas: Some(1), failure_domain: Some(FailureDomain::Device), ..new };
        let data = site.create(0, "plain", local).await;
        let (owner, gateway) = (&bed.machines[0], &bed.machines[1]);
        let protocol = [Protocol::Nvme, Protocol::Iscsi][seed as usize % 2];
        let host = site.host(&bed.env, protocol, &data);
        let link = data.connect(&bed.env, &host, gateway).await;
        owner.bays.disks().into_iter().for_each(|disk| bed.control.set_disk_hung(disk, true));
        let commands = join_all((0..DEPTH).map(async |_| link.send(&data.any_request(&bed.env)).await));
        within(&bed.env, Duration::from_millis(200), commands).await;
        if site.held_buffers(gateway).await == 0 {
            bed.fail::<()>("setup", "the commands hold no buffer").await;
        }
        drop(link);
        site.await_free_buffers(std::slice::from_ref(gateway)).await;
    })
}

/// Returns plans in which most limits are at their minimum, and the others have their usual values.
fn shrunk_plan(rng: &mut Prng) -> (Profile, Vec<NodePlan>) {
    let shrinks = |rng: &mut Prng| rng.hits(Rate::percent(70));
    let mut profile = Profile::fault_free();
    // Commands wait for the larger classes. Admin commands and in-capsule data need the smallest.
    profile.pool = PoolPlan { limits: [64, 1, rng.between(1, 6) as usize, 1, 1] };
    if shrinks(rng) {
        profile.mesh_capacity = 1;
    }
    let mut flow = FlowLimits::default();
    if shrinks(rng) {
        flow.read_pool = PoolPlan { limits: [0, 0, 0, 0, 1] };
    }
    for limit in
        [&mut flow.forwarding.volume_bytes, &mut flow.forwarding.base_reads, &mut flow.forwarding.owner_bytes]
    {
        if shrinks(rng) {
            *limit = 1;
        }
    }
    for limit in [&mut flow.forwarding.connection_bytes, &mut flow.block_store_window_bytes] {
        if shrinks(rng) {
            *limit = 1;
        }
    }
    let reactors = rng.between(1, 2) as u16;
    let node = |_| {
        let mut node = NodePlan { flow, ..NodePlan::without_groups(rng, reactors) };
        node.disk.size_bytes *= 4;
        (node.placement.rebalance, node.placement.follow_hosts) = (false, false);
        node.lanes.free_share_min = 1;
        node.lanes.dedup.shares_unique_blocks = true;
        if shrinks(rng) {
            node.lanes.scratch_bytes = 0;
        }
        node
    };
    (profile, (0..3).map(node).collect())
}

/// An attached volume, and the blocks that hosts use.
#[derive(Clone)]
struct Data {
    name: VolumeName,
    model: Rc<Volume>,
    /// Determines the contents. A clone has that of its origin.
    salt: u64,
    /// They span two stripes. Only the last quarter is written again, so that the others stay inherited or encoded.
    blocks: Range<u64>,
}

impl Data {
    fn contents(&self, lba: u64, blocks: u64) -> Vec<u8> {
        let block = |lba: u64| (self.salt << 32 | lba).to_le_bytes().repeat(BLOCK_BYTES as usize / 8);
        (lba..lba + blocks).map(block).collect::<Vec<_>>().concat()
    }

    fn any_request(&self, env: &SimEnv) -> Request {
        let Range { start, end } = self.blocks;
        let blocks = if env.random_below(8) == 0 { 1 } else { PIECE_BLOCKS };
        let within = |start: u64| start + env.random_below(end - blocks - start + 1);
        if env.random_below(4) > 0 {
            return Request::ReadBlocks(within(start), blocks as u32);
        }
        let lba = within(end - (end - start) / 4);
        Request::Write(lba, self.contents(lba, blocks))
    }

    /// Connects as soon as `gateway` serves the volume.
    async fn connect<'h>(&self, env: &SimEnv, host: &'h Host, gateway: &Machine) -> Link<'h> {
        loop {
            if let Some(link) = host.link(Path { node: gateway.id, network: 0 }).await
                && matches!(link.send(&Request::Read(0)).await, Answer::Data(_))
            {
                return link;
            }
            ashlar_sim::conformance::sleep(env, Duration::from_millis(20)).await;
        }
    }

    /// Sends `request`, and fails the run unless it succeeds in time.
    async fn issue(&self, env: &SimEnv, link: &Link<'_>, request: &Request) {
        let (what, lba, expected) = match request {
            Request::ReadBlocks(lba, blocks) => {
                ("read", lba, Answer::Data(self.contents(*lba, (*blocks).into())))
            }
            Request::Write(lba, _) => ("write", lba, Answer::Done),
            _ => unreachable!("hosts only read and write"),
        };
        let (check, problem) = match within(env, LATENCY_MAX, link.send(request)).await {
            Some(answer) if answer == expected => return,
            Some(Answer::Data(_)) => ("register", "returns other data".into()),
            Some(answer) => ("status", format!("fails: {answer:?}")),
            None => ("latency", format!("takes more than {LATENCY_MAX:?}")),
        };
        env.fail(check, format!("a {what} of {} at block {lba} {problem}", self.name));
        std::future::pending().await
    }
}

/// The progress of the hosts of one phase.
#[derive(Default)]
struct Load {
    /// The hosts that have yet to fill their queues, and those that have yet to disconnect.
    starting: Cell<usize>,
    connected: Cell<usize>,
    is_over: Cell<bool>,
}

/// One target with all volumes.
struct Tenancy<'a> {
    bed: &'a Testbed,
    host_pool: PoolPlan,
    /// For each of the two owners, an operator that creates groups there.
    operators: [Rc<Operator>; 2],
    target: Name,
    volumes: Vec<Data>,
    last_host: Cell<u32>,
}

impl<'a> Tenancy<'a> {
    async fn new(bed: &'a Testbed, host_pool: PoolPlan) -> Self {
        bed.form().await;
        let operators =
            [0, 1].map(|side| Operator::new(bed.env.clone(), Site::Node(Rc::clone(&bed.machines[side]))));
        let target = Name::parse("all").expect("a valid name");
        let new = NewTarget {
            id: operators[0].new_id(),
            name: target.clone(),
            nqn: Some(TargetPrefix::default().nqn(&target)),
            iqn: Some(TargetPrefix::default().iqn(&target)),
            listen: BTreeSet::new(),
            any_host: true,
            read_only: false,
        };
        operators[0].create(Object::Target(target.clone()), Action::CreateTarget(new)).await;
        Self { bed, host_pool, operators, target, volumes: Vec::new(), last_host: Cell::new(0) }
    }

    fn host(&self, env: &SimEnv, protocol: Protocol, data: &Data) -> Host {
        self.last_host.update(|number| number + 1);
        Host::new(env.clone(), protocol, self.last_host.get(), Rc::clone(&data.model))
    }

    /// Returns the request for the only volume of a new group.
    fn new_volume(&self, prefix: &str) -> NewVolume {
        let name = VolumeName::parse(&format!("{prefix}{}/v", self.volumes.len())).expect("a valid name");
        NewVolume {
            failure_domain: Some(FailureDomain::Node),
            replicas: Some(3),
            lanes: Some(1 + self.bed.env.random_below(self.bed.machines[0].plan.reactors.into()) as u8),
            ..NewVolume::thin(VolumeId(self.operators[0].new_id()), name)
        }
    }

    /// Creates, attaches and fills a volume that node `side` owns.
    async fn create(
        &mut self,
        side: usize,
        prefix: &str,
        adjust: impl FnOnce(NewVolume) -> NewVolume,
    ) -> Data {
        let new = NewVolume {
            size_bytes: Some(VOLUME_BYTES),
            block_size_bytes: Some(BLOCK_BYTES),
            lazy: true,
            ..adjust(self.new_volume(prefix))
        };
        // Only sealed segments are encoded.
        let half_blocks = if new.erasure_code.is_some() { 256 } else { 32 };
        let (name, middle) = (new.name.clone(), STRIPE_BYTES / u64::from(BLOCK_BYTES));
        let create = Action::CreateVolume(new);
        self.operators[side].change(Object::Volume(name.clone()), Some(VOLUME_BYTES), create).await;
        let salt = 1 + self.volumes.len() as u64;
        let data = self.attach(side, name, salt, middle - half_blocks..middle + half_blocks).await;
        let (env, host) = (&self.bed.env, self.host(&self.bed.env, Protocol::Nvme, &data));
        let link = self.bed.in_time("connecting", data.connect(env, &host, &self.bed.machines[side])).await;
        for lba in data.blocks.clone().step_by(2 * PIECE_BLOCKS as usize) {
            data.issue(env, &link, &Request::Write(lba, data.contents(lba, 2 * PIECE_BLOCKS))).await;
        }
        data
    }

    async fn attach(&mut self, side: usize, name: VolumeName, salt: u64, blocks: Range<u64>) -> Data {
        let (target, nsid) = (&self.target, 1 + self.volumes.len() as u32);
        let attach = Action::AttachVolume { target: target.clone(), volume: name.clone(), nsid: Some(nsid) };
        self.operators[side]
            .change(Object::Namespace(target.clone(), name.clone()), Some(nsid.into()), attach)
            .await;
        let export = Export {
            nqn: TargetPrefix::default().nqn(target).to_string(),
            iqn: TargetPrefix::default().iqn(target).to_string(),
            nsid,
            paths: self.bed.machines.iter().flat_map(|machine| Path::all_to(machine.id)).collect(),
        };
        let model =
            Volume::new(export, BLOCK_BYTES, false, VolumeChecker::new(salt, BLOCK_BYTES, false), Vec::new());
        let data = Data { name, model: Rc::new(model), salt, blocks };
        self.volumes.push(data.clone());
        data
    }

    /// Creates a clone of the plain volume of node `side` on the other node, a clone of that on the first, and so on.
    async fn create_chain(&mut self, mut side: usize) {
        let mut source = self.volumes[side].clone();
        for _ in 0..2 + self.bed.env.random_below(2) {
            let snapshot = SnapshotName::parse(&format!("{}@s", source.name.group())).expect("a valid name");
            let from = SnapshotVolumeName::parse(&format!("{snapshot}/v")).expect("a valid name");
            let create = Action::CreateSnapshot { snapshot: snapshot.clone(), id: None };
            self.operators[side].create(Object::Snapshot(snapshot), create).await;
            side = 1 - side;
            let new = self.new_volume("clone");
            let name = new.name.clone();
            self.operators[side].clone_volume(from, new, VOLUME_BYTES).await;
            source = self.attach(side, name, source.salt, source.blocks.clone()).await;
        }
    }

    async fn create_deduplicated(&mut self, side: usize) {
        let domain = DedupRole::Participant(Name::parse(&format!("domain{side}")).expect("a valid name"));
        let data = self.create(side, "participant", |new| NewVolume { dedup: Some(domain), ..new }).await;
        let (bed, group) = (self.bed, data.name.group());
        let store = || bed.state()?.catalog().block_store_of(&group).map(|(name, _)| name.clone());
        bed.in_time("creating the store", bed.wait_until(|| store().is_some())).await;
        bed.in_time("deduplicating", optimize(bed, &group)).await;
        self.move_group(&store().expect("it has been created"), 1 - side).await;
    }

    async fn create_encoded(&mut self, side: usize) {
        let erasure_code = Some(ErasureCode::parse("2+1").expect("a valid code"));
        let data =
            self.create(side, "encoded", |new| NewVolume { erasure_code, replicas: None, ..new }).await;
        let is_encoded = || self.bed.group(&data.name.group()).is_some_and(|it| it.usage.shard_bytes > 0);
        self.bed.in_time("encoding", self.bed.wait_until(is_encoded)).await;
    }

    async fn move_group(&self, group: &Name, side: usize) {
        let to = self.bed.machines[side].state().expect("the node is up").local_node();
        if self.bed.group(group).is_some_and(|it| it.owner != to) {
            self.submit(Action::MoveGroup { group: group.clone(), to }).await;
        }
    }

    async fn submit(&self, action: Action) {
        let result = self.bed.in_time("a command", self.bed.submit(action)).await;
        if result != Some(Ok(())) {
            self.bed.fail::<()>("command", format!("{result:?}")).await;
        }
    }

    /// Stops the third node, and waits until the others have adapted to that.
    async fn lose_third_node(&self) {
        let (bed, lost) = (self.bed, &self.bed.machines[2]);
        let node = lost.state().expect("the node is up").local_node();
        lost.crash(Crash::Process);
        let has_ended = || bed.state().is_some_and(|state| state.membership().incarnation_of(node).is_none());
        bed.in_time("noticing the loss", bed.wait_until(has_ended)).await;
        bed.sleep(Duration::from_secs(2)).await;
    }

    /// Starts a host on each volume and each of the two owners. With `drains`, they finish their commands at the end.
    fn start_hosts(&self, drains: bool) -> Rc<Load> {
        let load = Rc::<Load>::default();
        for (data, gateway) in self.volumes.iter().flat_map(|it| [(it, 0), (it, 1)]) {
            let env = self.bed.choose(&self.bed.clients.envs).expect("there are clients").clone();
            let protocol = [Protocol::Nvme, Protocol::Iscsi][env.random_below(2) as usize];
            let host = self.host(&env, protocol, data);
            let (data, gateway, load) =
                (data.clone(), Rc::clone(&self.bed.machines[gateway]), Rc::clone(&load));
            load.starting.update(|count| count + 1);
            load.connected.update(|count| count + 1);
            env.clone().spawn(async move {
                let (link, issued) = (data.connect(&env, &host, &gateway).await, Cell::new(0));
                let issue = async |_| {
                    // A host that has issued its share keeps going only while the event lasts.
                    while !load.is_over.get() || issued.get() < COMMANDS {
                        issued.update(|count| count + 1);
                        if issued.get() == DEPTH {
                            load.starting.update(|count| count - 1);
                        }
                        data.issue(&env, &link, &data.any_request(&env)).await;
                    }
                };
                let commands = join_all((0..DEPTH).map(issue));
                if drains {
                    commands.await;
                } else {
                    within(&env, Duration::from_micros(env.random_below(5_000)), commands).await;
                }
                drop(link);
                load.connected.update(|count| count - 1);
            });
        }
        load
    }

    /// Runs the hosts while `event` happens, and checks that no other group changes hands.
    async fn saturate(&self, event: Event) {
        let (bed, before) = (self.bed, self.bed.state().expect("a node is up"));
        let (group, load) = (self.volumes[0].name.group(), self.start_hosts(true));
        while load.starting.get() > 0 {
            bed.sleep(Duration::from_millis(1)).await;
        }
        match event {
            Event::Move => self.move_group(&group, 1).await,
            Event::Rebuild => {
                let min_replicas = before.catalog().groups()[&group].policy.min_replicas;
                self.submit(set_replicas(&group, 3, min_replicas)).await;
            }
            Event::None | Event::Degraded => {}
        }
        load.is_over.set(true);
        bed.in_time("the load", bed.wait_until(|| load.connected.get() == 0)).await;
        let after = bed.state().expect("a node is up");
        for (name, old) in before.catalog().groups().iter() {
            let is_commanded = *name == group && matches!(event, Event::Move | Event::Rebuild);
            if !is_commanded && after.catalog().groups()[name].epoch != old.epoch {
                bed.fail::<()>("deposed", format!("group {name} has a new epoch")).await;
            }
        }
        if let Some(node) =
            before.membership().nodes().keys().find(|it| {
                before.membership().incarnation_of(**it) != after.membership().incarnation_of(**it)
            })
        {
            bed.fail::<()>(
                "deposed",
                format!("{} has lost its incarnation", before.membership().node_name(*node)),
            )
            .await;
        }
        if event != Event::Degraded {
            bed.await_health().await;
        }
    }

    async fn disconnect_under_load(&self) {
        let load = self.start_hosts(false);
        self.bed.in_time("disconnecting", self.bed.wait_until(|| load.connected.get() == 0)).await;
        self.await_free_buffers(&self.bed.machines[..2]).await;
    }

    async fn held_buffers(&self, machine: &Machine) -> usize {
        let limit: usize = self.host_pool.limits.iter().sum();
        let held = |reactor| limit - self.bed.control.env(machine.id, reactor).buffers().free_count();
        let for_hosts: usize = (0..machine.plan.reactors).map(held).sum();
        for_hosts + machine.read_buffers_in_use().await.expect("the node is up")
    }

    async fn await_free_buffers(&self, machines: &[Rc<Machine>]) {
        let deadline = self.bed.now().plus(RELEASE_TIME_MAX);
        for machine in machines {
            while let held @ 1.. = self.held_buffers(machine).await {
                if self.bed.now() > deadline {
                    self.bed.fail::<()>("leak", format!("{} holds {held} buffers", machine.name)).await;
                }
                self.bed.sleep(Duration::from_millis(20)).await;
            }
        }
    }
}
