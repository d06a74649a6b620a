//! A lane on one of three nodes, with a replica of each segment on every node. Each node has a pool of one
//! disk, which the others reach through the chunk service.
//!
//! One node at a time crashes, is partitioned, pauses or has disk errors, and hosts see only added latency.
//! If the lane's own node crashes, any node recovers all acknowledged writes, even with one node offline. The
//! same holds if another node takes the lane over from a live owner, which can then no longer write.

mod auditor;
mod compaction;
mod coordinator;
mod deposed_owner;
mod endings;
mod faults;
mod from_disks;
mod latency;
mod layouts;
mod left_behind;
mod lists;
mod min_replicas;
mod planner;
mod process;
mod pulls;
mod rebuild;
mod replica_count;
mod sites;
mod spares;
mod stripes;
mod switch;
mod takeover;
mod uncommitted;

use std::cell::{Cell, RefCell};
use std::future::{Future, ready};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{ChunkStat, Chunks, StoreInfo};
use ashlar_engine::ids::{REPLICAS_MAX, StoreSet};
use ashlar_engine::lane::{Lane, LaneConfig, LaneError, Stores};
use ashlar_engine::layout::{Layout, StoreKind, StoreRecord};
use ashlar_engine::log::Planted;
use ashlar_engine::remote::{Link, UnionStore};
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskFaults, DiskGeometry, Failure, Marks, NodeId, Prng, Profile, Rate, Sim, SimEnv};
use uuid::Uuid;

use self::auditor::{Auditor, assert_violates, watch_write};
use self::coordinator::{Client, ControlState};
use self::endings::Members;
use self::faults::Wire;
use self::planner::Planner;
use self::process::{Network, Process};
use crate::body::{Body, boxed};
use crate::devices::faults::seeds;
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::filled;
use crate::harness::host::{Host, Tolerance};
use crate::harness::scenario;
use crate::harness::world::{LANE, SimLane, Store, World, tiny_defragmenting};
use crate::seeds::{assert_trips, reproducible};

const ROUNDS: u32 = 5;
const WRITERS: u32 = 3;
const STEPS: u64 = 12;

/// Maximum duration of a fault. Exceeds the timeout for a node.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(5);

/// A duration below that timeout, so that no replica is dropped.
const SHORT: Duration = Duration::from_secs(1);

/// The number of nodes, the number of devices of each, and their size.
#[derive(Clone, Copy)]
struct Size {
    nodes: usize,
    devices: usize,
    slots: u32,
    slot_bytes: u32,
}

const THREE_NODES: Size = Size { nodes: 3, devices: 1, slots: 120, slot_bytes: 64 << 10 };

/// The configuration of the lane, and the minimum with which its layout begins.
struct Setup {
    config: LaneConfig,
    min_replicas: usize,
}

impl std::ops::Deref for Setup {
    type Target = LaneConfig;

    fn deref(&self) -> &LaneConfig {
        &self.config
    }
}

impl std::ops::DerefMut for Setup {
    fn deref_mut(&mut self) -> &mut LaneConfig {
        &mut self.config
    }
}

struct Cluster {
    env: SimEnv,
    /// `world.node` is the node that owns the lane.
    world: World,
    nodes: Vec<NodeId>,
    /// Index in `nodes` of the lane's owner.
    owner: usize,
    hosts: Vec<Host>,
    /// The latest process of each node.
    processes: RefCell<Vec<Option<Rc<Process>>>>,
    wire: Rc<Wire>,
    control_state: Rc<ControlState>,
    info: Cell<Option<StoreInfo>>,
    /// True if the profile makes some operations of every disk slow.
    has_slow_disks: bool,
}

impl Cluster {
    fn fail(&self, what: impl std::fmt::Display) {
        self.world.control.fail("nodes", what.to_string());
    }

    fn mark(&self, what: &str) {
        self.world.control.marks().hit(what);
    }

    async fn pause(&self, most: Duration) {
        let time = Duration::from_nanos(self.env.random_below(most.as_nanos() as u64));
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    async fn format(&self) {
        for at in 0..self.nodes.len() {
            self.format_node(at).await;
        }
    }

    /// Returns the indexes in `world.disks` of the disks of node `at`. The first is `at` itself.
    fn disks_of(&self, at: usize) -> impl Iterator<Item = usize> + use<> {
        (at..self.world.disks.len()).step_by(self.nodes.len())
    }

    async fn format_node(&self, at: usize) {
        let env = self.world.control.env(self.nodes[at], 0);
        for index in self.disks_of(at) {
            let options = FormatOptions {
                slot_bytes: self.world.slot_bytes,
                fence_entries: 4,
                ..FormatOptions::new(Uuid::from_u128(1 + index as u128), Uuid::from_u128(99))
            };
            let disk = TestDisk::open(&env, self.world.disks[index]);
            let store = ChunkStore::format(env.clone(), disk, options).await.expect("the disk is blank");
            self.info.set(Some(store.info()));
        }
    }

    /// Starts the process of a freshly started node.
    fn start(&self, at: usize) {
        self.start_with(at, &self.disks_of(at).collect::<Vec<_>>());
    }

    /// Starts that process with the `disks` that have these indexes in `world.disks`.
    fn start_with(&self, at: usize, disks: &[usize]) {
        let env = self.world.control.env(self.nodes[at], 0);
        let disks = disks.iter().map(|index| self.world.disk_on(*index, env.clone())).collect();
        let network = Network {
            nodes: self.nodes.clone(),
            wire: Rc::clone(&self.wire),
            auditor: Rc::clone(&self.control_state.auditor),
            chunk_bytes: self.info.get().expect("the disks are formatted").chunk_bytes,
        };
        self.processes.borrow_mut()[at] = Some(Process::start(env, at, disks, network));
    }

    fn process(&self, at: usize) -> Rc<Process> {
        self.processes.borrow()[at].clone().expect("it has started")
    }

    /// Returns the chunks that node `at` has.
    fn chunks_on(&self, at: usize) -> Vec<ChunkStat> {
        self.process(at).pool.list(None)
    }

    fn crash(&self, at: usize) {
        let how = if self.env.random_below(2) == 0 { Crash::Power } else { Crash::Process };
        self.world.control.crash(self.nodes[at], how);
    }

    fn restart(&self, at: usize) {
        self.world.control.restart(self.nodes[at]);
        self.start(at);
    }

    /// Returns the link of the lane's node to the pool of node `at`.
    fn link(&self, at: usize) -> Rc<Link> {
        self.process(self.owner).link_to(at)
    }

    /// Returns the function with which the lane's node reaches a store.
    fn connector(&self) -> impl Fn(StoreKind, &StoreRecord) -> Store + use<> {
        let process = self.process(self.owner);
        move |kind, record| {
            let part = |at| process.store_on(at, kind, record);
            let mut parts: Vec<Store> = record.nodes.iter().map(|at| part(*at as usize).into()).collect();
            if parts.len() == 1 { parts.remove(0) } else { Store::Union(UnionStore::new(parts)) }
        }
    }

    /// Returns the stores of `layout`, as the lane's node reaches them.
    fn stores_of(&self, layout: Layout) -> Stores<Store> {
        let connect = self.connector();
        let [replicas, shards] = [StoreKind::Replicas, StoreKind::Shards]
            .map(|kind| layout.stores_of(kind).iter().map(|record| connect(kind, record)).collect());
        let connect =
            move |_: &Layout, kind, record: &StoreRecord| Box::pin(ready(Some(connect(kind, record)))) as _;
        Stores { layout, replicas, shards, connect: Some(Rc::new(connect)) }
    }

    fn planner(&self) -> &Planner {
        &self.control_state.planner
    }

    /// Connects the lane's node to all nodes. Returns a store on each, with the number i on node i.
    fn clients(&self) -> Vec<Store> {
        let connect = self.connector();
        (0..self.nodes.len())
            .map(|at| connect(StoreKind::Replicas, &StoreRecord::new((at % REPLICAS_MAX) as u8, at as u64)))
            .collect()
    }

    /// Returns [`Self::clients`] once all nodes except `offline` are reachable.
    async fn stores(&self, offline: Option<usize>) -> Vec<Store> {
        let stores = self.clients();
        while (0..stores.len()).any(|at| Some(at) != offline && self.link(at).status().is_none()) {
            self.pause(Duration::from_millis(10)).await;
        }
        stores
    }

    async fn open(&self, offline: Option<usize>) -> Result<SimLane, LaneError> {
        self.open_on(3, offline).await
    }

    /// Opens the lane with the first `count` nodes as its copyset.
    async fn open_on(&self, count: usize, offline: Option<usize>) -> Result<SimLane, LaneError> {
        self.stores(offline).await;
        self.planner().set_replica_count(count);
        self.open_now().await
    }

    /// Opens the lane with its current layout, and with the nodes that the owner can reach now.
    async fn open_now(&self) -> Result<SimLane, LaneError> {
        self.open_from(self.planner().layout()).await
    }

    /// Opens the lane with its erasure code. The owner begins with `layout`, which may be outdated.
    async fn open_from(&self, layout: Layout) -> Result<SimLane, LaneError> {
        let (env, coordinator) = (self.world.env(), self.coordinator(self.owner));
        self.note_minimum();
        let (lane, _) =
            Lane::open_with(env, self.stores_of(layout), LANE, coordinator, self.world.config).await?;
        self.world.set_code(&lane);
        Ok(lane)
    }

    /// Tells the auditor the minimum that the layout has now.
    fn note_minimum(&self) {
        let layout = self.planner().layout();
        self.control_state.auditor.minimum.set(if layout.permits_one_replica {
            1
        } else {
            layout.min_replicas
        });
    }

    /// Changes the minimum of the open `lane`.
    async fn set_min_replicas(&self, lane: &SimLane, minimum: usize) {
        if minimum < self.planner().set_min_replicas(minimum) {
            self.note_minimum();
        }
        lane.await_layout().await;
        self.note_minimum();
    }

    fn coordinator(&self, node: usize) -> Rc<Client> {
        let env = self.world.control.env(self.nodes[node], 0);
        Rc::new(Client { env, node, state: Rc::clone(&self.control_state), key: self.world.key.clone() })
    }

    /// Starts the nodes, and creates the lane and its volumes.
    async fn create(&self) -> SimLane {
        self.create_on(3).await
    }

    /// Like [`Self::create`], with replicas on the first `count` nodes.
    async fn create_on(&self, count: usize) -> SimLane {
        self.planner().set_replica_count(count);
        self.create_planned().await
    }

    /// Like [`Self::create`], with the layout that the planner has.
    async fn create_planned(&self) -> SimLane {
        self.format().await;
        (0..self.nodes.len()).for_each(|at| self.start(at));
        let (env, coordinator) = (self.world.env(), self.coordinator(self.owner));
        self.stores(None).await;
        let stores = self.stores_of(self.planner().layout());
        self.note_minimum();
        // A node calls this function too. Unlike `create_with`, it starts again if a slow disk was left behind.
        let created = Lane::open_or_create(env, stores, LANE, coordinator, self.world.config).await;
        let lane = created.expect("there is space");
        self.world.set_code(&lane);
        for host in &self.hosts {
            let id = VolumeId(Uuid::from_u128(host.number.into()));
            assert_eq!(lane.create_volume(id, host.size_bytes()).await, Ok(host.number));
        }
        lane
    }

    /// Checks that each segment was created by the writer for which its number was reserved.
    fn check_segment_numbers(&self) {
        let reserved = self.control_state.reserved.borrow();
        for (segment, creator) in &*self.wire.creators.borrow() {
            if !reserved.iter().any(|(epoch, range)| epoch == creator && range.contains(&segment.0)) {
                self.fail(format!("{segment:?} was not reserved for {creator:?}"));
            }
        }
    }

    async fn sleep(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    /// Lets the owner notice the connections that crashes have broken, and reconnect.
    async fn notice_crashes(&self) {
        self.clients();
        self.sleep(FAULT_DURATION_MAX).await;
    }

    /// Waits until `condition` holds.
    async fn wait_for(&self, what: &str, condition: impl Fn() -> bool) {
        let end = self.env.now().plus(Duration::from_secs(60));
        while !condition() {
            assert!(self.env.now() < end, "timed out waiting until {what}");
            self.sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the output of `future` and the virtual time that it took.
    async fn timed<T>(&self, future: impl Future<Output = T>) -> (T, Duration) {
        let start = self.env.now();
        (future.await, self.env.now().since(start))
    }

    /// Spawns writers on every volume. Returns a counter of those still running.
    fn work(&self, lane: &SimLane) -> Rc<Cell<u32>> {
        let busy = Rc::new(Cell::new(0));
        for host in &self.hosts {
            for writer in 0..WRITERS {
                busy.set(busy.get() + 1);
                let (host, lane, busy) = (host.clone(), lane.clone(), Rc::clone(&busy));
                self.world.control.spawn_on(self.world.node, 0, move |_| async move {
                    for _ in 0..STEPS {
                        host.step(&lane, writer).await;
                    }
                    busy.set(busy.get() - 1);
                });
            }
        }
        busy
    }

    async fn wait_idle(&self, busy: &Cell<u32>) {
        let end = self.env.now().plus(Duration::from_secs(600));
        while busy.get() > 0 {
            if self.env.now() > end {
                return self.fail(format!("{} writers are stuck", busy.get()));
            }
            self.pause(Duration::from_millis(2)).await;
        }
    }

    /// Injects a random fault on node `at`, which does not own the lane.
    async fn inject_fault(&self, at: usize) {
        let control = &self.world.control;
        match self.env.random_below(5) {
            0 => {
                self.mark("a node crashed");
                self.crash(at);
                self.pause(FAULT_DURATION_MAX).await;
                self.restart(at);
            }
            1 => {
                self.mark("a node was partitioned");
                control.set_partition(self.world.node, self.nodes[at], true);
                self.pause(FAULT_DURATION_MAX).await;
                control.set_partition(self.world.node, self.nodes[at], false);
            }
            2 => {
                self.mark("a node was paused");
                control.pause(self.nodes[at], FAULT_DURATION_MAX / 2);
                self.pause(FAULT_DURATION_MAX).await;
            }
            3 => {
                self.mark("a disk returned errors");
                control.set_disk_faults(self.world.disks[at], Some(errors()));
                self.pause(FAULT_DURATION_MAX).await;
                control.set_disk_faults(self.world.disks[at], None);
                control.heal_disk(self.world.disks[at]);
                // A failed store is usable only after it is reopened. It gets no requests until then, so the
                // other nodes must be notified.
                control.crash(self.nodes[at], Crash::Process);
                self.restart(at);
            }
            _ => {}
        }
    }

    async fn audit(&self, lane: &SimLane) {
        for host in &self.hosts {
            host.read_all(lane).await;
        }
        match lane.check().await {
            Ok(report) if report.is_valid() => {}
            other => self.fail(format!("the lane check failed: {other:?}")),
        }
    }

    /// Rebuilds all missing replicas and shards. All nodes must be up.
    ///
    /// Some profiles make every disk so slow, so often, that the lane keeps leaving its stores behind. The rebuild then
    /// gets a second period, in which no operation is slow.
    async fn rebuild_all(&self, lane: &SimLane) {
        let set_faults = |faults| {
            self.world.disks.iter().for_each(|disk| self.world.control.set_disk_faults(*disk, faults))
        };
        if self.try_rebuild_all(lane).await {
            return;
        }
        set_faults(Some(Profile::fault_free().disk));
        if !self.has_slow_disks || !self.try_rebuild_all(lane).await {
            self.fail(format!("some replicas were not rebuilt: {:?}", lane.replication_status()));
        }
        set_faults(None);
    }

    /// Rebuilds for about 15 s at most. Returns true if nothing is missing then.
    async fn try_rebuild_all(&self, lane: &SimLane) -> bool {
        // A store is retried after up to 3.2 s, and the first attempt may only discover a stale connection.
        for _ in 0..150 {
            let status = lane.replication_status();
            if status.degraded_segments + status.rebuildable_segments + status.shards.degraded_stripes == 0 {
                return true;
            }
            if lane.rebuild(|_, _| {}).await.is_ok_and(|created| created > 0) {
                self.mark("replicas were rebuilt");
            }
            self.pause(Duration::from_millis(200)).await;
        }
        false
    }

    /// Returns a random node other than `but`.
    fn random_node_except(&self, but: Option<usize>) -> usize {
        let nodes: Vec<_> = (0..self.nodes.len()).filter(|at| Some(*at) != but).collect();
        nodes[self.env.random_below(nodes.len() as u64) as usize]
    }

    /// Partitions a node from the others, or heals the partition.
    fn set_partitioned(&self, at: usize, is_partitioned: bool) {
        for other in self.nodes.iter().filter(|other| **other != self.nodes[at]) {
            self.world.control.set_partition(self.nodes[at], *other, is_partitioned);
        }
    }

    /// Makes node `owner` the owner of the lane.
    fn set_owner(&mut self, owner: usize) {
        self.owner = owner;
        self.control_state.owner.set(owner);
        self.world.node = self.nodes[owner];
        for host in &mut self.hosts {
            host.world.node = self.world.node;
        }
    }

    /// Tells the ledgers that each operation in flight has either taken effect by now or never will.
    fn reset_ledgers(&self) {
        for host in &self.hosts {
            host.note_crash();
            host.active.set(0);
        }
    }

    /// Crashes the lane's node and reopens the lane on a random node. Node `offline` is offline meanwhile,
    /// and must not hold the only replica of any needed data.
    async fn fail_over(&mut self, offline: Option<usize>) -> Option<SimLane> {
        if self.env.random_below(2) == 0 {
            self.mark("a node was partitioned before it crashed");
            self.set_partitioned(self.owner, true);
            self.pause(SHORT).await;
        }
        self.crash(self.owner);
        self.set_partitioned(self.owner, false);
        if let Some(offline) = offline.filter(|offline| *offline != self.owner) {
            self.crash(offline);
        }
        if offline != Some(self.owner) {
            self.restart(self.owner);
        }
        self.set_owner(self.random_node_except(offline));
        self.reset_ledgers();
        let opened = self.open(offline).await;
        let lane = opened.map_err(|error| self.fail(format!("open without {offline:?}: {error}"))).ok()?;
        self.audit(&lane).await;
        if let Some(offline) = offline {
            self.mark("a lane was opened without a node");
            self.restart(offline);
        }
        Some(lane)
    }

    /// Opens the lane on another node while the old owner is alive and serving writes. All writes that the
    /// old owner acknowledged must be present, and its later writes must be rejected.
    async fn take_over(&mut self, old: SimLane) -> Option<SimLane> {
        let before = self.owner;
        self.tolerate(true);
        let busy = self.work(&old);
        self.pause(Duration::from_millis(20)).await;
        let offline = match self.env.random_below(3) {
            0 => {
                self.mark("takeover from a partitioned owner");
                self.set_partitioned(before, true);
                Some(before)
            }
            1 => {
                self.mark("takeover from a paused owner");
                self.world.control.pause(self.nodes[before], FAULT_DURATION_MAX);
                Some(before)
            }
            _ => {
                self.mark("takeover from a healthy owner");
                None
            }
        };
        self.set_owner(self.random_node_except(Some(before)));
        let opened = self.open(offline).await;
        let lane = opened.map_err(|error| self.fail(format!("taken over from {before}: {error}"))).ok()?;
        self.wait_idle(&busy).await;
        self.set_partitioned(before, false);
        self.tolerate(false);
        self.reset_ledgers();
        self.audit(&lane).await;
        let (busy, rejected) = (self.work(&lane), self.write_through_old_owner(&old, before));
        self.wait_idle(&busy).await;
        self.wait_idle(&rejected).await;
        self.audit(&lane).await;
        drop(old);
        self.crash(before);
        self.restart(before);
        Some(lane)
    }

    /// Sets whether hosts may see path errors. The loss of a node or a link explains no other error.
    fn tolerate(&self, outage: bool) {
        for host in &self.hosts {
            host.tolerance.set(Tolerance { outage, ..Tolerance::default() });
        }
    }

    /// Keeps writing through the former owner, node `at`. Every write must be rejected, or hosts would read
    /// it.
    fn write_through_old_owner(&self, old: &SimLane, at: usize) -> Rc<Cell<u32>> {
        let (busy, left) = (Rc::new(Cell::new(1)), old.clone());
        let (ends, control) = (Rc::clone(&busy), self.world.control.clone());
        self.world.control.spawn_on(self.nodes[at], 0, move |env| async move {
            for _ in 0..STEPS {
                let written = left.disk(1, 512).write(0, filled(4096, 0xEE), Durability::Fua).await;
                if written != Err(DiskError::Gone) {
                    control.fail("nodes", format!("a write through a former owner returned {written:?}"));
                }
                env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
            }
            ends.set(0);
        });
        busy
    }

    async fn live(mut self) {
        let mut lane = self.create().await;
        for _ in 0..ROUNDS {
            let busy = self.work(&lane);
            self.pause(Duration::from_millis(40)).await;
            if self.env.random_below(2) == 0 {
                self.inject_fault(self.random_node_except(Some(self.owner))).await;
                self.wait_idle(&busy).await;
                self.audit(&lane).await;
                self.rebuild_all(&lane).await;
            }
            let found = if self.env.random_below(3) == 0 {
                self.wait_idle(&busy).await;
                self.take_over(lane).await
            } else {
                drop(lane);
                // Acknowledged writes are on all three nodes, so any one may be offline.
                let offline = (self.env.random_below(2) == 0).then(|| self.random_node_except(None));
                self.fail_over(offline).await
            };
            let Some(found) = found else { return };
            lane = found;
            self.note_stripes(&lane);
            // The other two nodes may then be unable to pull from each other.
            let [one, other] = [1, 2].map(|step| self.nodes[(self.owner + step) % 3]);
            self.world.control.set_partition(one, other, self.env.random_below(3) == 0);
            self.rebuild_all(&lane).await;
            self.world.control.set_partition(one, other, false);
        }
        self.check_segment_numbers();
        self.end_seed(lane, &Members { nodes: (0..self.nodes.len()).collect(), ..Members::first(3) }).await;
    }
}

/// Returns the error rates of a faulty disk.
fn errors() -> DiskFaults {
    let often = Rate::percent(2);
    DiskFaults {
        latent_read_error: often,
        write_error: often,
        flush_error: often,
        ..Profile::fault_free().disk
    }
}

/// Runs one seed.
fn run(seed: u64, planted: Planted, marks: &mut Marks) -> Result<u64, Failure> {
    simulate(seed, Profile::swarm(seed), marks, |config| config.log.planted = planted, Cluster::live)
}

/// Runs a scripted test, without random faults.
fn script<F: Future<Output = ()> + 'static>(
    seed: u64,
    configure: impl FnOnce(&mut Setup),
    body: impl FnOnce(Cluster) -> F,
) {
    script_on(THREE_NODES, seed, configure, body);
}

/// Runs a scripted test on a cluster of `size`.
fn script_on<F: Future<Output = ()> + 'static>(
    size: Size,
    seed: u64,
    configure: impl FnOnce(&mut Setup),
    body: impl FnOnce(Cluster) -> F,
) {
    let result = simulate_on(size, seed, Profile::fault_free(), &mut Marks::default(), configure, body);
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

/// Configures timeouts at which a replica is dropped long before its connection is closed.
fn short_timeouts(config: &mut Setup) {
    config.log.latency_floor = Duration::from_millis(20);
    config.log.response_timeout = Duration::from_millis(40);
}

/// Configures the lane as a node does, with a minimum of 2 replicas.
fn as_on_a_node(config: &mut Setup) {
    **config = config.across_nodes();
    config.min_replicas = 2;
}

/// Runs `body` on a fourth node, which is never faulty.
fn simulate<F: Future<Output = ()> + 'static>(
    seed: u64,
    profile: Profile,
    marks: &mut Marks,
    configure: impl FnOnce(&mut Setup),
    body: impl FnOnce(Cluster) -> F,
) -> Result<u64, Failure> {
    simulate_on(THREE_NODES, seed, profile, marks, configure, body)
}

/// Runs `body` like [`simulate`], for a cluster of `size`.
fn simulate_on<F: Future<Output = ()> + 'static>(
    size: Size,
    seed: u64,
    profile: Profile,
    marks: &mut Marks,
    configure: impl FnOnce(&mut Setup),
    body: impl FnOnce(Cluster) -> F,
) -> Result<u64, Failure> {
    simulate_boxed(size, seed, profile, marks, Box::new(configure), boxed(body))
}

fn simulate_boxed(
    size: Size,
    seed: u64,
    mut profile: Profile,
    marks: &mut Marks,
    configure: Box<dyn FnOnce(&mut Setup) + '_>,
    body: Body<'_, Cluster>,
) -> Result<u64, Failure> {
    let mut rng = Prng::split(seed, "nodes", 0);
    profile.pool = Profile::fault_free().pool;
    // Network faults are also injected one at a time.
    profile.net = Profile::fault_free().net;
    profile.net.delay_mean = Duration::from_micros(rng.below(1000));
    let has_slow_disks = profile.disk.slow > Rate::NEVER;
    let sim = reproducible(Sim::new(seed, profile));
    let control = sim.control();
    let geometry = DiskGeometry {
        volatile_cache: rng.below(2) == 0,
        ..DiskGeometry::of_bytes(u64::from(size.slots + 1) * u64::from(size.slot_bytes))
    };
    let mut config = tiny_defragmenting(seed);
    config.log.latency_floor = Duration::from_secs(1000);
    config.log.response_timeout = FAULT_DURATION_MAX;
    let mut setup = Setup { config, min_replicas: 1 };
    configure(&mut setup);
    let Setup { mut config, min_replicas } = setup;
    // Any of the stores may be on another node.
    config.log.last_store_timeout = Some(config.log.response_timeout);
    config.remote_gc_timeout = config.across_nodes().remote_gc_timeout;
    let mut world = World::with_disks(&control, config, &vec![geometry; size.nodes * size.devices]);
    world.encrypt_some_seeds(seed);
    world.slot_bytes = size.slot_bytes;
    let mut hosts = vec![Host::new(&world, 1, 512, 8 * 30), Host::new(&world, 2, 4096, 40)];
    for host in &mut hosts {
        host.watch_write = Some(watch_write);
        host.first_writer.set(u32::from(host.number == 2) * 16);
    }
    let others = ["second", "third"].into_iter().chain(std::iter::repeat("further")).take(size.nodes - 1);
    let nodes = [world.node].into_iter().chain(others.map(|name| control.node(name, 1))).collect();
    let chaos = control.node("chaos", 1);
    let auditor = Auditor::start(&world, size.nodes);
    let control_state = Rc::new(ControlState::new(Rc::clone(&auditor)));
    control_state.planner.set_min_replicas(min_replicas);
    let (wire, info) = (Rc::default(), Cell::new(None));
    control.goal_on(chaos, 0, |env| {
        let body = body(Cluster {
            env,
            world,
            nodes,
            owner: 0,
            hosts,
            processes: RefCell::new(vec![None; size.nodes]),
            wire,
            control_state,
            info,
            has_slow_disks,
        });
        async move {
            body.await;
            auditor.check_all();
        }
    });
    sim.run()?;
    marks.merge(control.marks());
    Ok(0)
}

/// Coverage marks that the seeds must reach.
const REQUIRED_MARKS: [&str; 15] = [
    "gather: it was appended",
    "pull: its checksum was verified",
    "pull: its structures were verified",
    "pull: its source was unreachable",
    "a disk returned errors",
    "a lane was opened without a node",
    "a node crashed",
    "a node was paused",
    "a node was partitioned",
    "a node was partitioned before it crashed",
    "takeover from a paused owner",
    "takeover from a healthy owner",
    "takeover from a partitioned owner",
    "replicas were rebuilt",
    "disk: write error",
];

#[test]
fn three_nodes_lose_nothing() {
    let seeds = seeds();
    let (_, marks) = scenario::all(seeds.clone(), |seed, marks| run(seed, Planted::default(), marks));
    if seeds.end - seeds.start >= 12 {
        assert_eq!(marks.missing(&REQUIRED_MARKS), [""; 0], "never reached");
    }
}

#[test]
fn acknowledging_after_one_node_is_detected() {
    let planted = Planted { acknowledge_first: true, skip_assertions: true, ..Planted::default() };
    let found = (25..50).find_map(|seed| run(seed, planted, &mut Marks::default()).err());
    println!("{}", found.expect("the planted bug is detected"));
}

#[test]
fn ledger_rejects_that_a_crash_undoes_a_write_which_was_read() {
    script(1, as_on_a_node, |cluster| async move {
        let (ledger, mut data) = (&cluster.hosts[1].ledger, [0; 4096]);
        let read = |data: &[u8]| {
            let ticket = ledger.borrow_mut().begin_read(0, 1);
            ledger.borrow_mut().end_read(ticket, data)
        };
        let _unanswered = ledger.borrow_mut().begin_write(0, 0, &mut data, true);
        read(&data).unwrap();
        cluster.reset_ledgers();
        assert!(read(&[0; 4096]).is_err());
    });
}
