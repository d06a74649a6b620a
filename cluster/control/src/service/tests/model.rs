//! A model data plane, and a simulated cluster of nodes that run it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::{DISK_FULL, sleep_ms, wait_until};
use crate::service::*;
use crate::store::Store;
use ashlar_api::{Finding, Phase, codes};
use ashlar_env::counts::VolumeCounts;
use ashlar_env::{Rng, Spawn};
use ashlar_member::testing::MemoryDisk;
use ashlar_sim::{Control, Crash, Profile, Sim, SimEnv};
use ashlar_state::testing::name;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Event, GroupId, Name, NewDevice, Policy, Reason, State, VolumeId,
};

/// The length of the cause of each finding that the model reports.
pub const FINDING_BYTES: usize = 10_000;

/// The contents of a node's devices, which survive crashes. The data of groups that span nodes is not modelled.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Objects {
    pub volumes: BTreeSet<(GroupId, VolumeId)>,
    pub snapshots: BTreeSet<(GroupId, u64)>,
}

impl Objects {
    /// Returns the objects that `state` lists for its local node.
    pub fn of(state: &State) -> Self {
        let volumes =
            state.log_volumes().map(|volume| (&state.catalog().groups()[&volume.group()], volume.id));
        let volumes =
            volumes.filter(|(group, _)| group.failure_domain.is_device()).map(|(group, id)| (group.id, id));
        let groups =
            state.local_groups().map(|(_, group)| group).filter(|group| group.failure_domain.is_device());
        let snapshots = groups.flat_map(|group| group.snapshots.keys().map(|id| (group.id, *id)));
        Self { volumes: volumes.collect(), snapshots: snapshots.collect() }
    }
}

/// The data plane of one process.
#[derive(Default)]
pub struct Model {
    /// Without it, the engine's operations take no time and cannot be held up.
    env: Option<SimEnv>,
    calls: RefCell<Vec<&'static str>>,
    snapshot_attempts: Cell<u64>,
    objects: Rc<RefCell<Objects>>,
    /// Whether the group of the intent that is being performed spans nodes.
    is_replicated: Cell<bool>,
    pub open: RefCell<BTreeSet<VolumeId>>,
    pub hosts: RefCell<BTreeSet<Name>>,
    /// While true, the engine's operations do not return after they have taken effect.
    pub hangs: Cell<bool>,
    /// While true, no group is open.
    pub is_opening: Cell<bool>,
    /// If true, reports never complete.
    pub live_hangs: Cell<bool>,
    /// If set, every call waits for a reservation save of this volume.
    pub saves: RefCell<Option<(ControlHandle, VolumeId)>>,
    /// A call, and the disk that fills up during it.
    pub fills_disk: RefCell<Option<(&'static str, MemoryDisk)>>,
    /// While true, the engine refuses every operation that can fail.
    pub is_full: Cell<bool>,
    pub restores: Cell<u32>,
    pub resyncs: Cell<u32>,
    /// The groups whose replicas were deleted.
    pub deleted_replicas: RefCell<Vec<GroupId>>,
    /// The number of findings in each report.
    pub findings: Cell<usize>,
}

impl Model {
    fn follow(&self, state: &State) {
        self.open.replace(state.local_volumes().map(|volume| volume.id).collect());
        self.hosts.replace(state.exports().hosts().keys().cloned().collect());
    }

    /// Returns the names of the calls since the last time.
    pub fn take(&self) -> Vec<&'static str> {
        self.calls.take()
    }

    async fn record(&self, call: &'static str) {
        self.calls.borrow_mut().push(call);
        if let Some((_, disk)) = self.fills_disk.borrow_mut().take_if(|(during, _)| *during == call) {
            disk.set_fault(DISK_FULL);
        }
        let saves = self.saves.borrow().clone();
        if let Some((control, volume)) = saves {
            control.save_reservation(volume, call.into()).await.unwrap();
        }
    }

    async fn delay(&self) {
        if let Some(env) = &self.env {
            sleep_ms(env, env.random_below(40)).await;
        }
    }

    async fn wait_while(&self, condition: &Cell<bool>) {
        while condition.get() {
            sleep_ms(self.env.as_ref().expect("the model has a clock"), 50).await;
        }
    }

    /// Runs `effect` between two random delays, so that crashes occur before and after it.
    fn io<'a, T: 'a>(
        &'a self,
        call: &'static str,
        effect: impl FnOnce(&mut Objects) -> T + 'a,
    ) -> LocalBoxFuture<'a, T> {
        Box::pin(async move {
            self.record(call).await;
            self.delay().await;
            let output = effect(&mut self.objects.borrow_mut());
            self.delay().await;
            self.wait_while(&self.hangs).await;
            output
        })
    }

    /// Like [`Self::io`], but fails without an effect while the devices are full.
    fn try_io<'a, T: 'a>(
        &'a self,
        call: &'static str,
        effect: impl FnOnce(&mut Objects) -> T + 'a,
    ) -> LocalBoxFuture<'a, Result<T, Reason>> {
        self.io(call, move |objects| {
            if self.is_full.get() {
                return Err(Reason::new(ApiErrorKind::NoSpace, "the devices are full"));
            }
            Ok(effect(objects))
        })
    }
}

impl DataPlane for Model {
    fn prepare<'a>(
        &'a self,
        state: &'a Arc<State>,
        action: &'a mut Action,
    ) -> LocalBoxFuture<'a, Result<(), ApiError>> {
        self.is_replicated.set(state.group_of(action).is_some_and(|it| !it.failure_domain.is_device()));
        Box::pin(async {
            self.record("prepare").await;
            Ok(())
        })
    }
    fn abandoned<'a>(&'a self, _: &'a Arc<State>, _: &'a Action) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.record("abandoned"))
    }
    /// Follows the events only, so that a missed one shows.
    fn changed<'a>(&'a self, state: &'a Arc<State>, events: &'a [Event]) -> LocalBoxFuture<'a, ()> {
        for event in events {
            match event {
                Event::VolumeCreated { volume } if state.is_local(&state.catalog().volumes()[volume]) => {
                    self.open.borrow_mut().insert(*volume);
                }
                Event::VolumeDeleted { volume, .. } => _ = self.open.borrow_mut().remove(&volume.id),
                Event::HostCreated { host } => _ = self.hosts.borrow_mut().insert(host.clone()),
                _ => {}
            }
        }
        Box::pin(self.record("changed"))
    }
    fn resync<'a>(&'a self, state: &'a Arc<State>) -> LocalBoxFuture<'a, ()> {
        self.resyncs.set(self.resyncs.get() + 1);
        Box::pin(async {
            self.record("resync").await;
            self.follow(state);
        })
    }
    fn storage(&self) -> &dyn Storage {
        self
    }
    fn live<'a>(&'a self, _: &'a Arc<State>, _: &'a Scope) -> LocalBoxFuture<'a, Live> {
        if self.live_hangs.get() {
            return Box::pin(std::future::pending());
        }
        let counts = VolumeCounts { reads: 3, ..VolumeCounts::default() };
        let io = self.open.borrow().iter().map(|id| (*id, counts.clone())).collect();
        let finding = || Finding::new(&codes::node::LINK_SLOW, "b", "w".repeat(FINDING_BYTES));
        let findings = std::iter::repeat_with(finding).take(self.findings.get()).collect();
        Box::pin(async { Live { io, connections: 1, findings, ..Live::default() } })
    }
}

impl Storage for Model {
    fn add_device<'a>(
        &'a self,
        _: &'a State,
        new: &'a mut NewDevice,
    ) -> LocalBoxFuture<'a, Result<(), Reason>> {
        new.size_bytes.get_or_insert(1 << 40);
        self.try_io("add_device", |_| ())
    }
    fn use_device(&self, _: Uuid) -> LocalBoxFuture<'_, ()> {
        self.io("use_device", |_| ())
    }
    fn close_device(&self, _: Uuid) -> LocalBoxFuture<'_, ()> {
        self.io("close_device", |_| ())
    }
    fn lose_device<'a>(&'a self, _: &'a State, _: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        self.try_io("lose_device", |_| ())
    }
    fn reopen_device<'a>(&'a self, _: &'a State, _: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        self.try_io("reopen_device", |_| ())
    }
    fn check_drain<'a>(&'a self, _: &'a State, _: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        self.try_io("check_drain", |_| ())
    }
    fn drain_device(&self, _: Uuid, _: u64) -> LocalBoxFuture<'_, ()> {
        self.io("drain_device", |_| ())
    }
    fn create_volume(&self, new: LogVolume) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.try_io("create_volume", move |objects| {
            assert!(
                self.is_replicated.get() || objects.volumes.insert((new.group, new.volume)),
                "an intent is performed at most once"
            );
        })
    }
    fn delete_volume(&self, group: GroupId, volume: VolumeId) -> LocalBoxFuture<'_, ()> {
        assert!(!self.open.borrow().contains(&volume), "a volume is closed before it is deleted");
        self.io("delete_volume", move |objects| _ = objects.volumes.remove(&(group, volume)))
    }
    fn delete_replicas(&self, group: GroupId, _: u8) -> LocalBoxFuture<'_, ()> {
        self.io("delete_replicas", move |objects| {
            objects.volumes.retain(|(own, _)| *own != group);
            objects.snapshots.retain(|(own, _)| *own != group);
            self.deleted_replicas.borrow_mut().push(group);
        })
    }
    fn await_group(&self, _: GroupId, _: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(async {
            self.wait_while(&self.is_opening).await;
            Ok(())
        })
    }
    fn set_policy(&self, _: GroupId, _: Policy) -> LocalBoxFuture<'_, ()> {
        self.io("set_policy", |_| ())
    }
    fn create_snapshot(&self, group: GroupId) -> LocalBoxFuture<'_, Result<u64, Reason>> {
        self.snapshot_attempts.update(|count| count + 1);
        self.try_io("create_snapshot", move |objects| {
            // The time keeps the numbers rising across restarts and changes of the owner.
            let id = self.env.as_ref().map_or(0, |env| env.true_time().0) + self.snapshot_attempts.get();
            if objects.volumes.iter().any(|(own, _)| *own == group) {
                objects.snapshots.insert((group, id));
            }
            id
        })
    }
    fn delete_snapshot(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, ()> {
        self.io("delete_snapshot", move |objects| _ = objects.snapshots.remove(&(group, snapshot)))
    }
    fn persist_snapshot(&self, _: GroupId, _: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.try_io("persist_snapshot", |_| ())
    }
    fn restore_snapshot(
        &self,
        _: GroupId,
        _: u64,
        _: Option<VolumeId>,
    ) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.try_io("restore_snapshot", |_| {
            self.restores.set(self.restores.get() + 1);
        })
    }
    fn clone_volume(
        &self,
        LogClone { group, volume: to, .. }: LogClone,
    ) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.try_io("clone_volume", move |objects| {
            objects.volumes.insert((group, to));
        })
    }
    fn diff(&self, query: DiffQuery) -> LocalBoxFuture<'_, Result<Diff, Reason>> {
        self.try_io("diff", move |objects| {
            assert!(objects.snapshots.contains(&(query.group, query.from)), "the owner is asked");
            Diff { extents: Vec::new(), next_offset_bytes: Some(7) }
        })
    }
    fn snapshot_space(&self, _: GroupId, _: Vec<u64>) -> LocalBoxFuture<'_, BTreeMap<u64, SnapshotSpace>> {
        self.io("snapshot_space", |_| BTreeMap::new())
    }
    fn report(&self) -> LocalBoxFuture<'_, LiveStorage> {
        Box::pin(async {
            self.record("report").await;
            LiveStorage::default()
        })
    }
}

/// A running process.
#[derive(Clone)]
pub struct Process {
    pub control: ControlHandle,
    pub model: Rc<Model>,
}

/// A simulated machine.
pub struct Machine {
    pub node: ashlar_sim::NodeId,
    pub name: Name,
    pub disk: RefCell<MemoryDisk>,
    pub objects: Rc<RefCell<Objects>>,
    pub process: RefCell<Option<Process>>,
    /// The error with which the last process ended.
    pub error: RefCell<Option<ApiError>>,
    pub crashes: Cell<u32>,
    /// The latest cluster version that its next process supports.
    pub version_max: Cell<u16>,
}

/// The time after which a node that is down counts as lost.
pub const GRACE: Duration = Duration::from_secs(120);

/// The lifetime of the nodes' certificates.
pub const CERTIFICATE_LIFETIME_MS: u64 = 30_000;

/// Machines, and the environment of a client on a further one.
pub struct Cluster {
    pub env: SimEnv,
    pub sim: Control,
    pub machines: Vec<Rc<Machine>>,
}

/// Runs `test` against a cluster of 3 voters with one device each. A fourth machine is unused.
pub fn simulate(seed: u64, test: impl AsyncFnOnce(Rc<Cluster>) + 'static) {
    simulate_at(seed, *ashlar_state::CLUSTER_VERSIONS.end(), test);
}

/// Runs `test` like [`simulate`], with machines that support the cluster versions up to `version`.
pub fn simulate_at(seed: u64, version: u16, test: impl AsyncFnOnce(Rc<Cluster>) + 'static) {
    let sim = Sim::new(seed, Profile::fault_free());
    let machine = |text| {
        let (disk, objects, process, error, crashes) = Default::default();
        Rc::new(Machine {
            node: sim.node(text, 1),
            name: name(text),
            disk,
            objects,
            process,
            error,
            crashes,
            version_max: version.into(),
        })
    };
    let (machines, control) = (["a", "b", "c", "d"].map(machine).into(), sim.control());
    sim.goal_on(sim.node("client", 1), 0, |env| async move {
        let cluster = Rc::new(Cluster { env, sim: control, machines });
        cluster.form().await;
        test(cluster).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

impl Cluster {
    async fn form(&self) {
        self.start(0, Startup::Normal);
        let first = self.ready(0).await.control;
        for index in 1..3 {
            self.start(index, Startup::Join(self.token(0).await));
            self.ready(index).await;
        }
        while first.cluster_status().await.unwrap().members.values().any(|member| !member.is_voter) {
            sleep_ms(&self.env, 50).await;
        }
        for node in first.state().membership().nodes().keys() {
            first.add_device_on(Some(*node), "/dev/x".into(), None, None, false).await.unwrap();
        }
    }

    pub async fn token(&self, index: usize) -> JoinToken {
        self.process(index).control.create_join_token(Duration::from_secs(600), false).await.unwrap().0
    }

    pub fn start(&self, index: usize, startup: Startup) {
        self.start_as(index, self.machines[index].name.clone(), startup);
    }

    /// Starts a process that opens its storage as a real node does.
    pub fn start_as(&self, index: usize, name: Name, startup: Startup) {
        let machine = self.machines[index].clone();
        if !self.sim.is_up(machine.node) {
            self.sim.restart(machine.node);
        }
        self.sim.spawn_on(machine.node, 0, |env| async move {
            let mut config = NodeConfig { member: ashlar_member::testing::config(), ..NodeConfig::new(name) };
            config.versions = ashlar_state::CLUSTER_VERSION..=machine.version_max.get();
            config.member.listen = Some((machine.node.ip(0), 7071).into());
            config.member.certificate_lifetime = Duration::from_millis(CERTIFICATE_LIFETIME_MS);
            config.healing.grace = Some(GRACE);
            // A node that lags by a few commands needs a snapshot.
            (config.member.consensus.snapshot_interval_bytes, config.member.consensus.retained_entries) =
                (1, 4);
            let store = Store::in_memory(machine.disk.borrow().executor(env.clone()));
            let plane =
                match ControlPlane::start(env.clone(), store, config, startup, Default::default()).await {
                    Ok(plane) => plane,
                    Err(error) => return drop(machine.error.replace(Some(error))),
                };
            let (control, objects) = (plane.handle(), machine.objects.clone());
            let model = Rc::new(Model { env: Some(env.clone()), objects, ..Model::default() });
            machine.process.replace(Some(Process { control: control.clone(), model: model.clone() }));
            let data_plane = model.clone();
            env.spawn(async move {
                machine.error.replace(plane.run(data_plane, std::future::pending()).await.err());
            });
            if control.wait_until_current().await.is_ok() {
                let state = control.state();
                let listed = Objects::of(&state);
                let delete_unlisted = |objects: &mut Objects| {
                    objects.volumes.retain(|volume| listed.volumes.contains(volume));
                    objects.snapshots.retain(|snapshot| listed.snapshots.contains(snapshot));
                    assert_eq!(*objects, listed, "the devices have every listed object");
                };
                model.io("open", delete_unlisted).await;
                model.follow(&state);
                control.set_phase(Phase::Ready);
            }
        });
    }

    pub fn crash(&self, index: usize) {
        let machine = &self.machines[index];
        self.sim.crash(machine.node, Crash::Process);
        machine.process.take();
        machine.crashes.set(machine.crashes.get() + 1);
    }

    /// Cuts or heals the links between one machine and all others.
    pub fn isolate(&self, index: usize, is_isolated: bool) {
        let node = self.machines[index].node;
        for other in self.machines.iter().filter(|other| other.node != node) {
            self.sim.set_partition(node, other.node, is_isolated);
        }
    }

    pub fn process(&self, index: usize) -> Process {
        self.machines[index].process.borrow().clone().expect("the process is running")
    }

    pub async fn ready(&self, index: usize) -> Process {
        let machine = &self.machines[index];
        let is_ready = || {
            assert_eq!(*machine.error.borrow(), None);
            machine.process.borrow().as_ref().is_some_and(|process| process.control.phase() == Phase::Ready)
        };
        wait_until(&self.env, "the node is ready", is_ready).await;
        self.process(index)
    }

    pub async fn error(&self, index: usize) -> ApiError {
        let error = &self.machines[index].error;
        wait_until(&self.env, "the process fails", || error.borrow().is_some()).await;
        error.take().unwrap()
    }

    /// Waits until the first 3 nodes are idle with equal states, and verifies their data planes.
    pub async fn converge(&self) -> Arc<State> {
        let mut processes = Vec::new();
        for index in 0..3 {
            processes.push(self.ready(index).await);
            while processes[index].control.read_barrier().await.is_err() {}
        }
        let is_idle = |(process, machine): (&Process, &Rc<Machine>)| {
            let state = process.control.state();
            state.applied() == processes[0].control.state().applied()
                && state.intents().all().is_empty()
                && state.tombstones().of(state.local_node()).next().is_none()
                && *machine.objects.borrow() == Objects::of(&state)
                && process
                    .model
                    .open
                    .borrow()
                    .iter()
                    .copied()
                    .eq(state.local_volumes().map(|it| it.id).collect::<BTreeSet<_>>())
                && process.model.hosts.borrow().iter().eq(state.exports().hosts().keys())
        };
        wait_until(&self.env, "the data planes match the state", || {
            processes.iter().zip(&self.machines).all(is_idle)
        })
        .await;
        let state = processes[0].control.state();
        assert!(processes.iter().all(|process| process.control.state().hash() == state.hash()));
        state
    }
}
