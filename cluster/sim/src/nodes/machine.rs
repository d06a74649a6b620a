//! A simulated machine and the node process that runs on it.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_config::{Backend, Bytes, Config, Device};
use ashlar_control::service::{
    ControlHandle, ControlMetrics, ControlPlane, HealingConfig, JoinToken, NodeConfig, Seeds, Startup,
};
use ashlar_control::store::Store;
use ashlar_engine::ids::{ChunkId, LaneKey};
use ashlar_env::{Clock, Spawn};
use ashlar_member::StorageErrorKind;
use ashlar_member::testing::{Fault, MemoryDisk};
use ashlar_mirror::MirrorService;
use ashlar_node::objects::Objects;
use ashlar_node::platform::Platform;
use ashlar_node::{Node, Settings, StorageCounters, TargetLimits};
use ashlar_sim::conformance::{Signal, sleep};
use ashlar_sim::{Control, Crash, NodeId, SimEnv};
use ashlar_state::{Name, State};
use futures_channel::oneshot;

use super::Planted;
use super::keys::KeySource;
use super::plan::{Membership, NodePlan, SLOT_BYTES};
use super::platform::{Bays, SimPlatform};
use crate::host::Volume;

/// The duration of a write to a healthy control store.
const CONTROL_SYNC_TIME: Duration = Duration::from_millis(1);

/// The port for other nodes.
const PEER_PORT: u16 = 7071;

/// Starts the first node, and lets each of the others join through its predecessor.
pub async fn form_cluster(env: &SimEnv, machines: &[Rc<Machine>]) {
    machines[0].start();
    join_cluster(env, machines).await;
}

/// Lets each node but the first, which is running, join through its predecessor.
pub async fn join_cluster(env: &SimEnv, machines: &[Rc<Machine>]) {
    const POLL_INTERVAL: Duration = Duration::from_millis(100);
    for pair in machines.windows(2) {
        let token = loop {
            match pair[0].create_join_token().await {
                Some(token) => break token,
                None => sleep(env, POLL_INTERVAL).await,
            }
        };
        pair[1].join(token);
        while !pair[1].is_ready() {
            sleep(env, POLL_INTERVAL).await;
        }
        env.marks().hit("node: joined");
    }
}

/// Creates the mirror of a process.
pub type MirrorFactory = Box<dyn Fn(SimEnv, ControlHandle) -> MirrorService>;

pub struct Machine {
    pub id: NodeId,
    pub name: Name,
    pub plan: NodePlan,
    pub bays: Rc<Bays>,
    pub keys: KeySource,
    control: Control,
    planted: Planted,
    control_disk: RefCell<MemoryDisk>,
    /// The duration of a write to the control store, which a restart does not change.
    control_sync_time: Cell<Duration>,
    /// The options of the next processes.
    startup: RefCell<Startup>,
    drop_newer: Cell<bool>,
    /// True if the configuration of the next processes lists the connected disks.
    pub lists_disks: Cell<bool>,
    /// The port for other nodes, and the addresses of `[cluster] peers`.
    peer_port: Cell<u16>,
    pub seeds: Seeds,
    /// Present from when the control task runs until the process ends.
    early_handle: RefCell<Option<ControlHandle>>,
    starts: Cell<u64>,
    /// False until a spare has joined, and again once the node is lost or about to be removed.
    is_member: Rc<Cell<bool>>,
    /// Present from when the control state is current until the process ends.
    handle: RefCell<Option<ControlHandle>>,
    node: RefCell<Weak<Node<SimPlatform>>>,
    mirror_factory: RefCell<Option<MirrorFactory>>,
    /// Present with `handle`, if there is a factory.
    mirror: RefCell<Option<MirrorService>>,
    /// The counters of the latest process, by data reactor.
    counters: RefCell<Vec<Arc<StorageCounters>>>,
    /// Asks the current process to shut down, like SIGTERM.
    terminate: RefCell<Signal>,
    /// Set when the current process has shut down or crashed.
    exited: RefCell<Signal>,
    /// The volumes on this machine, each with its group and its replica count.
    volumes: RefCell<Vec<(Rc<Volume>, u8)>>,
    faulty_disks: Cell<u8>,
    /// Incremented whenever `faulty_disks` changes.
    fault_generation: Cell<u64>,
}

impl Machine {
    /// Creates a machine without disks. It is powered on, but has no process yet.
    pub fn new(control: &Control, name: &str, plan: NodePlan, planted: Planted) -> Rc<Self> {
        let control_disk = MemoryDisk::default();
        if planted.control_store_syncs_late {
            control_disk.plant_late_sync();
        }
        Rc::new(Self {
            id: control.node(name, plan.reactors + 1),
            name: Name::parse(name).expect("a valid name"),
            is_member: Rc::new(Cell::new(plan.membership != Membership::Spare)),
            keys: KeySource::new(plan.master_key),
            plan,
            bays: Rc::default(),
            control: control.clone(),
            planted,
            control_disk: RefCell::new(control_disk),
            control_sync_time: Cell::new(CONTROL_SYNC_TIME),
            startup: RefCell::new(Startup::Normal),
            drop_newer: Cell::new(false),
            lists_disks: Cell::new(false),
            peer_port: Cell::new(PEER_PORT),
            seeds: Seeds::default(),
            early_handle: RefCell::default(),
            starts: Cell::new(0),
            handle: RefCell::default(),
            node: RefCell::default(),
            mirror_factory: RefCell::default(),
            mirror: RefCell::default(),
            counters: RefCell::default(),
            terminate: RefCell::default(),
            exited: RefCell::default(),
            volumes: RefCell::default(),
            faulty_disks: Cell::new(0),
            fault_generation: Cell::new(0),
        })
    }

    pub fn is_member(&self) -> bool {
        self.is_member.get()
    }

    /// Sets whether the node is expected to run. The process of any other node may fail.
    pub fn set_member(&self, is_member: bool) {
        self.is_member.set(is_member);
    }

    pub async fn create_join_token(&self) -> Option<JoinToken> {
        const LIFETIME: Duration = Duration::from_secs(600);
        Some(self.call_early(async |control| control.create_join_token(LIFETIME, false).await).await?.ok()?.0)
    }

    /// Starts the node as a new member of the cluster that issued `token`.
    pub fn join(self: &Rc<Self>, token: JoinToken) {
        self.start_as(Startup::Join(token));
    }

    /// Starts the node with this option, which later starts repeat.
    pub fn start_as(self: &Rc<Self>, startup: Startup) {
        self.set_startup(startup);
        self.start();
    }

    pub fn set_startup(&self, startup: Startup) {
        self.startup.replace(startup);
    }

    /// Gives the next process the option `--drop-newer`.
    pub fn drop_newer_once(&self) {
        self.drop_newer.set(true);
    }

    /// Gives later processes another address for other nodes, and returns it.
    pub fn renumber(&self) -> SocketAddr {
        self.peer_port.update(|port| port + 1);
        (self.id.ip(0), self.peer_port.get()).into()
    }

    /// Returns true unless the process has crashed, shut down or failed to start.
    pub fn is_running(&self) -> bool {
        self.control.is_up(self.id) && !self.exited.borrow().is_set()
    }

    /// Returns the phase of the process, once its control task runs.
    pub fn phase(&self) -> Option<Phase> {
        self.early_handle.borrow().as_ref().map(ControlHandle::phase)
    }

    /// Starts the node process, after booting the machine if it has crashed.
    pub fn start(self: &Rc<Self>) {
        self.log("start");
        if !self.control.is_up(self.id) {
            self.control.restart(self.id);
        }
        self.starts.set(self.starts.get() + 1);
        self.terminate.take();
        self.exited.take();
        self.control_disk.borrow().set_latency(self.control_sync_time.get());
        let machine = Rc::clone(self);
        self.control.spawn_on(self.id, self.plan.reactors, |env| async move {
            match machine.serve().await {
                Ok(()) => machine.exited.borrow().set(),
                Err(error) if !machine.is_member() => {
                    machine.log(error);
                    machine.exited.borrow().set();
                }
                Err(error) => env.fail("startup", format!("{}: {error}", machine.name)),
            }
        });
    }

    /// Runs the node on the control reactor until it is terminated: the counterpart of `ashlar serve`.
    async fn serve(&self) -> Result<(), String> {
        let platform = SimPlatform::new(&self.control, self.id, self.plan.reactors, Rc::clone(&self.bays));
        let (env, settings) = (platform.env().clone(), self.settings());
        let store = Store::in_memory(self.control_disk.borrow().executor(env.clone()));
        let label = |(name, value)| (Name::parse(name).expect("a valid name"), format!("{name}{value}"));
        let repair = self.plan.repair;
        let mut config = NodeConfig {
            labels: self.plan.label.into_iter().map(label).collect(),
            healing: HealingConfig {
                grace: repair.automatic.then_some(repair.grace),
                rebalance: self.plan.placement.rebalance,
                spread_bytes: Some(self.plan.placement.spread_size.get()),
                bandwidth_bytes: repair.bandwidth.map(Bytes::get),
            },
            portals: settings.config.iscsi.listen.clone(),
            roles: Some(self.plan.roles.iter().copied().collect()),
            member: ashlar_member::Config {
                listen: Some((self.id.ip(0), self.peer_port.get()).into()),
                seeds: self.seeds.clone(),
                ..ashlar_member::testing::config()
            },
            keys: self.keys.new_ring(),
            ..NodeConfig::new(self.name.clone())
        };
        if !self.plan.relays {
            config.member.transport.relayed_connections_max = 0;
        }
        let startup = self.startup.borrow().clone();
        let plane = ControlPlane::start(env.clone(), store, config, startup, ControlMetrics::default());
        let plane = plane.await.map_err(|error| error.to_string())?;
        let node = Node::new(platform, settings, plane.handle(), plane.data_port()).await;
        self.node.replace(Rc::downgrade(&node));
        self.counters.replace(node.counters().storage);
        let (control, reporter, is_member) = (plane.handle(), env.clone(), Rc::clone(&self.is_member));
        self.early_handle.replace(Some(control.clone()));
        let running = plane.run(node.clone(), std::future::pending());
        env.spawn(async move {
            if let Err(error) = running.await
                && is_member.get()
            {
                reporter.fail("control plane", error.to_string());
            }
        });
        if !self.planted.node.delete_on_lagging_state || self.starts.get() == 1 {
            control.wait_until_current().await.map_err(|error| error.to_string())?;
        }
        if let Some(factory) = &*self.mirror_factory.borrow() {
            let mirror = factory(env.clone(), control.clone());
            self.mirror.replace(Some(mirror.clone()));
            env.spawn(async move { mirror.run().await });
        }
        self.handle.replace(Some(control));
        node.start().await.map_err(|error| format!("cannot listen at {}: {}", error.address, error.cause))?;
        let terminate = self.terminate.borrow().clone();
        terminate.wait().await;
        node.stop().await;
        Ok(())
    }

    fn settings(&self) -> Settings {
        let mut config =
            Config { repair: self.plan.repair, placement: self.plan.placement, ..Config::default() };
        config.vhost.directory = self.plan.vhost_directory.map(str::to_owned);
        if self.lists_disks.get() {
            let entry = |disk| Device::Path {
                path: self.bays.path_of(disk).into(),
                backend: Backend::Block,
                class: None,
            };
            config.devices = self.bays.disks().into_iter().map(entry).collect();
        }
        let mut lanes = self.plan.lanes;
        (lanes.planted, lanes.log.planted) = (self.planted.engine, self.planted.log);
        Settings {
            embedded: false,
            open_to_all: false,
            drop_newer: self.drop_newer.take(),
            first_session: self.starts.get() << 32 | 1,
            targets: TargetLimits::of(&config),
            flow: self.plan.flow,
            lanes,
            planted: self.planted.node,
            slot_bytes: SLOT_BYTES,
            reduced_limits: Vec::new(),
            config,
        }
    }

    /// Asks the process to shut down, and waits until it has. The caller must then call [`Self::crash`].
    pub async fn shut_down(&self) {
        self.log("shut down");
        self.terminate.borrow().set();
        let exited = self.exited.borrow().clone();
        exited.wait().await;
    }

    /// Stalls all writes to the control store until the node restarts, or [`Self::slow_control_store`] is called.
    pub fn hang_control_store(&self) {
        self.log("hang the control store");
        self.control_disk.borrow().set_latency(Duration::from_secs(3600));
    }

    /// Sets whether the disk of the control store is full and its reserve exhausted, so that every write fails.
    pub fn set_control_store_full(&self, is_full: bool) {
        self.log(format_args!("the control store is full: {is_full}"));
        let fault = Fault { kind: StorageErrorKind::NoSpace, is_durable: false };
        self.control_disk.borrow().set_reserve_short(is_full);
        self.control_disk.borrow().set_fault(is_full.then_some(fault));
    }

    /// Sets the duration of each later write to the control store. `None` restores the usual one.
    pub fn slow_control_store(&self, sync_time: Option<Duration>) {
        self.log(format_args!("the control store takes {sync_time:?} per write"));
        self.control_sync_time.set(sync_time.unwrap_or(CONTROL_SYNC_TIME));
        self.control_disk.borrow().set_latency(self.control_sync_time.get());
    }

    /// Sets the duration of each later snapshot of the control state, and of each pass of the planner. Returns their
    /// number so far.
    pub fn slow_computations(&self, time: Duration) -> u64 {
        self.control_disk.borrow().set_computation_time(time);
        self.control_disk.borrow().computations()
    }

    pub fn copy_control_store(&self) -> MemoryDisk {
        self.control_disk.borrow().duplicate()
    }

    /// Replaces the control store of a node that is down.
    pub fn replace_control_store(&self, store: MemoryDisk) {
        self.control_disk.replace(store);
    }

    /// Ends the process at once.
    pub fn crash(&self, how: Crash) {
        self.log(format_args!("crash: {how:?}"));
        self.control.crash(self.id, how);
        self.handle.take();
        self.early_handle.take();
        self.mirror.take();
        self.exited.borrow().set();
        // A log-structured volume owes the same after a power failure as after a process crash: even a value
        // that was only read must survive. Commands on a forwarded volume may be in flight on other nodes.
        for (volume, ..) in self.volumes.borrow().iter().filter(|(volume, ..)| !volume.export.is_forwarded())
        {
            volume.checker().process_died();
        }
    }

    /// Returns the environment of the control reactor, unless the machine is down.
    pub fn control_env(&self) -> Option<SimEnv> {
        self.control.is_up(self.id).then(|| self.control.env(self.id, self.plan.reactors))
    }

    /// Logs an event of the scenario.
    pub fn log(&self, event: impl std::fmt::Display) {
        tracing::info!("{}: {event}", self.name);
    }

    /// Returns the node's control state, unless the node is down.
    pub fn state(&self) -> Option<Arc<State>> {
        self.handle.borrow().as_ref().map(ControlHandle::state)
    }

    /// Returns the value of a counter on each data reactor.
    pub fn by_reactor(&self, counter: fn(&StorageCounters) -> &AtomicU64) -> Vec<u64> {
        self.counters.borrow().iter().map(|counters| counter(counters).load(Ordering::Relaxed)).collect()
    }

    pub fn is_ready(&self) -> bool {
        self.handle.borrow().as_ref().is_some_and(|handle| handle.phase() == Phase::Ready)
    }

    /// Waits until the node has a valid lease by its own clock. Returns at once if the process is down.
    pub async fn await_lease(&self) {
        let (sim, id, reactor) = (self.control.clone(), self.id, self.plan.reactors);
        self.call(async move |control| {
            let (clock, mut leases) = (sim.env(id, reactor), control.ownership().follow_lease());
            while leases.next().await.is_none_or(|lease| lease.expires <= clock.now()) {}
        })
        .await;
    }

    /// Runs `request` inside the node process, as the HTTP server does. Returns `None` if the process is down
    /// or ends first.
    pub async fn call<T: 'static>(
        &self,
        request: impl AsyncFnOnce(ControlHandle) -> T + 'static,
    ) -> Option<T> {
        self.handle.borrow().as_ref()?;
        self.call_early(request).await
    }

    /// Like [`Self::call`], but also while the node waits for a quorum or for the end of a recovery.
    pub async fn call_early<T: 'static>(
        &self,
        request: impl AsyncFnOnce(ControlHandle) -> T + 'static,
    ) -> Option<T> {
        let handle = self.early_handle.borrow().clone()?;
        let (reply, response) = oneshot::channel();
        self.control.spawn_on(self.id, self.plan.reactors, |_| async move {
            let _ = reply.send(request(handle).await);
        });
        response.await.ok()
    }

    /// Scrubs `lane`, if the node has it open.
    pub async fn scrub(&self, lane: LaneKey) {
        let node = self.node.borrow().clone();
        self.call(async move |_| {
            if let Some(node) = node.upgrade() {
                node.scrub(lane).await;
            }
        })
        .await;
    }

    /// Returns the recorded length of the sealed segment of `chunk` in bytes, if the node has its lane open.
    pub async fn sealed_bytes(&self, chunk: ChunkId) -> Option<u32> {
        let node = self.node.borrow().clone();
        self.call(async move |_| node.upgrade()?.sealed_bytes(chunk).await).await?
    }

    /// Returns the number of buffers that forwarded reads and reads of bases hold, unless the node is down.
    pub async fn read_buffers_in_use(&self) -> Option<usize> {
        let node = self.node.borrow().clone();
        self.call(async move |_| Some(node.upgrade()?.read_buffers_in_use().await)).await?
    }

    /// Returns the objects in the node's data plane, unless the node is down.
    pub async fn objects(&self) -> Option<Objects> {
        let node = self.node.borrow().clone();
        self.call(async move |_| node.upgrade()?.objects().await).await?
    }

    /// Makes all later processes take part in the mirroring with other clusters.
    pub fn set_mirror_factory(&self, factory: MirrorFactory) {
        self.mirror_factory.replace(Some(factory));
    }

    /// Runs `request` like [`Self::call`], with the mirror of the process.
    pub async fn call_mirror<T: 'static>(
        &self,
        request: impl AsyncFnOnce(MirrorService) -> T + 'static,
    ) -> Option<T> {
        let mirror = self.mirror.borrow().clone()?;
        self.call(async move |_| request(mirror).await).await
    }

    /// Tells the model of a volume about this machine's future crashes and disk faults.
    pub fn register(&self, volume: Rc<Volume>, replicas: u8) {
        if self.may_fail(replicas) {
            volume.impair();
        }
        self.volumes.borrow_mut().push((volume, replicas));
    }

    /// Returns true if the disks that are now faulty may make commands on a group with `replicas` fail.
    fn may_fail(&self, replicas: u8) -> bool {
        replicas <= self.faulty_disks.get() + self.bays.stale_handles()
    }

    /// Records how many disks are faulty, or not yet repaired. Volumes with more replicas must stay available.
    pub fn set_faulty_disks(&self, count: u8) {
        self.log(format_args!("{count} faulty disks"));
        self.faulty_disks.set(count);
        self.fault_generation.set(self.fault_generation.get() + 1);
        for (volume, replicas) in self.volumes.borrow().iter() {
            if self.may_fail(*replicas) {
                volume.impair();
            } else {
                volume.end_impairment(self.control.time());
            }
        }
    }

    /// Returns `None` while a disk is faulty, and otherwise a number that every disk fault increases.
    ///
    /// An absence lasts until the disk is reopened, even if an idle node has reported good health meanwhile.
    pub fn fault_generation(&self) -> Option<u64> {
        (self.faulty_disks.get() == 0 && !self.bays.has_disk_to_reopen()).then(|| self.fault_generation.get())
    }
}
