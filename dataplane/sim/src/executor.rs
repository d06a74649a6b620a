//! The simulation's executor: nodes, tasks, and the loop that runs them.
//!
//! At each step the seeded scheduler chooses among the runnable tasks and the next due event. Time jumps to
//! the next event only when there is neither. A run ends when all goal tasks have finished (without goals:
//! when nothing is left to run), or with a [`Failure`] that includes a reproduction command.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Waker};
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::spawn::take_visits;

use crate::env::SimEnv;
use crate::env::mesh::SimMesh;
use crate::event::Kind;
use crate::faults::{DiskFaults, Policy, Profile};
use crate::marks::Marks;
use crate::planted::Planted;
use crate::rng::{Prng, Rate};
use crate::world::disk::{Allocator, Damage, DiskGeometry, DiskId, DiskImage, FileSystem};
use crate::world::net::LinkFault;
use crate::world::node::{Crash, NodeId};
use crate::world::{Due, TaskId, World};

/// One simulation. Dropping it drops all of its tasks and events.
pub struct Sim {
    control: Control,
    reproduce: String,
}

/// A handle that builds the simulated world and injects crashes, restarts and partitions. Clones share it.
#[derive(Clone)]
pub struct Control {
    world: Rc<World>,
}

/// The summary of a successful run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Number of task polls and scheduled events.
    pub steps: u64,
    /// Elapsed virtual time.
    pub time: Duration,
    /// Number of entries in the event log.
    pub events: u64,
    /// The hash of the event log, which is equal for two runs of one seed.
    pub event_hash: u64,
    /// The hash of each disk's image, in order of creation.
    pub disk_hashes: Vec<u64>,
    /// The marks reached.
    pub marks: Marks,
}

/// The description of a failed run.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The failed check: `panic`, `deadlock`, `livelock`, `hang`, or the name of a checker.
    pub check: String,
    /// The check's message.
    pub message: String,
    /// The seed.
    pub seed: u64,
    /// Virtual time at the failure.
    pub at: Duration,
    /// The command that reproduces the failure.
    pub reproduce: String,
    /// The most recent events, one per line.
    pub events: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commit = option_env!("ASHLAR_COMMIT").unwrap_or("unknown");
        writeln!(
            f,
            "FAIL check={} seed={:#x} at={:?} commit={commit} | {}",
            self.check, self.seed, self.at, self.reproduce
        )?;
        writeln!(f, "{}", self.message)?;
        write!(f, "the last events:\n{}", self.events)
    }
}

impl std::error::Error for Failure {}

enum Step {
    Ran,
    Idle,
}

impl Sim {
    /// Creates a simulation. By default its failures name this crate's `sim` binary as the reproduction
    /// command; change that with [`Self::reproduce_by`].
    #[must_use]
    pub fn new(seed: u64, profile: Profile) -> Self {
        Self::with_bugs(seed, profile, Planted::default())
    }

    /// Creates a simulation like [`Self::new`], with the `planted` bugs enabled.
    #[must_use]
    pub fn with_bugs(seed: u64, profile: Profile, planted: Planted) -> Self {
        let reproduce = format!("cargo run -p ashlar-sim -- --seed {seed:#x}");
        Self { control: Control { world: World::new(seed, profile, planted) }, reproduce }
    }

    /// Sets the reproduction command that failures report. `{seed}` in it is replaced by the seed.
    #[must_use]
    pub fn reproduce_by(mut self, command: &str) -> Self {
        self.reproduce = command.replace("{seed}", &format!("{:#x}", self.control.world.seed));
        self
    }

    /// Returns a control handle, which a test's tasks may hold.
    #[must_use]
    pub fn control(&self) -> Control {
        self.control.clone()
    }

    /// Runs until all goal tasks have finished or, without goals, until nothing is left to run.
    ///
    /// # Errors
    /// A [`Failure`] for a failed check, a panic, a deadlock, a livelock, or exceeding the virtual time
    /// limit.
    pub fn run(&self) -> Result<Report, Failure> {
        let world = &self.control.world;
        let limits = world.profile.schedule;
        let goals = world.tasks.borrow().goals > 0;
        let (mut last_time, mut steps_here) = (world.now.get(), 0);
        loop {
            if let Some((check, message)) = world.failed.borrow_mut().take() {
                return Err(self.failure(&check, message));
            }
            if goals && world.tasks.borrow().goals == 0 {
                crate::world::net::close_orphans(world);
                return Ok(self.report());
            }
            match catch_unwind(AssertUnwindSafe(|| step(world))) {
                Ok(Step::Ran) => {}
                Ok(Step::Idle) if goals => {
                    let left = world.tasks.borrow().goals;
                    let message = format!(
                        "{left} goals are waiting, but no task is runnable and no event is scheduled"
                    );
                    return Err(self.failure("deadlock", message));
                }
                Ok(Step::Idle) => return Ok(self.report()),
                Err(panic) => return Err(self.failure("panic", panic_message(&*panic))),
            }
            world.steps.set(world.steps.get() + 1);
            steps_here = if world.now.get() == last_time { steps_here + 1 } else { 0 };
            last_time = world.now.get();
            if steps_here > limits.steps_per_instant_max || world.steps.get() > limits.steps_max {
                let message =
                    format!("{} steps, {steps_here} of them without time advancing", world.steps.get());
                return Err(self.failure("livelock", message));
            }
            if u128::from(last_time) > limits.time_max.as_nanos() {
                return Err(self.failure("hang", "the goals did not finish within the time limit".into()));
            }
        }
    }

    fn report(&self) -> Report {
        let world = &self.control.world;
        let log = world.log.borrow();
        crate::selection::record_simulated_time(Duration::from_nanos(world.now.get()));
        Report {
            seed: world.seed,
            steps: world.steps.get(),
            time: Duration::from_nanos(world.now.get()),
            events: log.count(),
            event_hash: log.hash(),
            disk_hashes: world.disks.borrow().hashes(),
            marks: world.marks.clone(),
        }
    }

    fn failure(&self, check: &str, message: String) -> Failure {
        let world = &self.control.world;
        let events: Vec<String> = world.log.borrow().last().map(ToString::to_string).collect();
        Failure {
            check: check.to_owned(),
            message,
            seed: world.seed,
            at: Duration::from_nanos(world.now.get()),
            reproduce: self.reproduce.clone(),
            events: events.join("\n"),
        }
    }
}

impl std::ops::Deref for Sim {
    type Target = Control;

    fn deref(&self) -> &Control {
        &self.control
    }
}

impl Drop for Sim {
    fn drop(&mut self) {
        self.control.world.tear_down();
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
        .unwrap_or_else(|| "a panic without a message".to_owned())
}

/// Polls one task or fires one event, advancing time first if no task is runnable.
fn step(world: &Rc<World>) -> Step {
    take_woken(world);
    crate::world::net::close_orphans(world);
    let mut tasks = world.tasks.borrow_mut();
    let next = tasks.due.first_key_value().map(|(&(at, ..), _)| at);
    if tasks.ready.is_empty() {
        let Some(at) = next else { return Step::Idle };
        world.now.set(at.max(world.now.get()));
    }
    let due = next.is_some_and(|at| at <= world.now.get());
    let mut rng = world.scheduler.borrow_mut();
    let ready = tasks.ready.len();
    let choice = if due && rng.index(ready + 1) == ready {
        None
    } else {
        Some(choose(&mut rng, world.profile.schedule.policy, ready))
    };
    drop(rng);
    if let Some(index) = choice {
        let id = tasks.ready.remove(index);
        drop(tasks);
        poll(world, id);
        return Step::Ran;
    }
    let (key, due) = tasks.due.pop_first().expect("an event is due");
    drop(tasks);
    world.log(Kind::Due, key.2, 0, 0);
    match due {
        Due::Wake(waker) => waker.wake(),
        Due::Act(act) => act(world),
    }
    Step::Ran
}

fn choose(rng: &mut Prng, policy: Policy, ready: usize) -> usize {
    let uniform = rng.index(ready);
    let fair = rng.hits(Rate(125_000));
    match policy {
        Policy::Oldest if !fair => 0,
        Policy::Newest if !fair => ready - 1,
        _ => uniform,
    }
}

/// Moves woken tasks to the run queue, or to their node's held list if their reactor is suspended.
fn take_woken(world: &World) {
    let woken = std::mem::take(&mut *world.inbox.woken.lock().expect("no waker panics"));
    let mut tasks = world.tasks.borrow_mut();
    let mut nodes = world.nodes.borrow_mut();
    for id in woken {
        let Some(task) = tasks.all.get(&id) else { continue };
        let node = nodes.get_mut(task.node);
        if node.is_suspended(task.reactor, world.now.get()) {
            node.held.push(id);
        } else {
            tasks.ready.push(id);
        }
    }
}

fn poll(world: &Rc<World>, id: TaskId) {
    let mut tasks = world.tasks.borrow_mut();
    let Some(task) = tasks.all.get_mut(&id) else { return };
    let paused = {
        let mut nodes = world.nodes.borrow_mut();
        let node = nodes.get_mut(task.node);
        let paused = node.is_suspended(task.reactor, world.now.get());
        if paused {
            node.held.push(id);
        }
        paused
    };
    if paused {
        return;
    }
    task.wake.queued.store(false, Ordering::Relaxed);
    let mut future = task.future.take().expect("no task polls itself");
    let waker = Waker::from(task.wake.clone());
    world.running_on.set((task.node, task.reactor));
    let (node, reactor) = (u64::from(task.node.0), u64::from(task.reactor));
    drop(tasks);
    world.log(Kind::Poll, id, node, reactor);
    let _ = take_visits();
    let ended = future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
    if let visits @ 1.. = take_visits() {
        let mut longest_steps = world.longest_steps.borrow_mut();
        let longest = longest_steps.entry(world.running_on.get()).or_default();
        *longest = visits.max(*longest);
    }
    if ended {
        let task = world.tasks.borrow_mut().remove(id);
        drop(task);
        world.log(Kind::End, id, node, reactor);
        return;
    }
    let again = world.scheduler.borrow_mut().hits(world.profile.schedule.spurious_poll);
    if again {
        waker.wake_by_ref();
    }
    let mut tasks = world.tasks.borrow_mut();
    match tasks.all.get_mut(&id) {
        Some(task) => task.future = Some(future),
        None => {
            // The task crashed its own node, so drop it like the node's other tasks.
            drop(tasks);
            drop(future);
        }
    }
}

impl Control {
    /// Returns the handle of the simulation in which `env` runs.
    #[must_use]
    pub fn of(env: &SimEnv) -> Self {
        Self { world: Rc::clone(env.world()) }
    }

    /// Adds a running node with `reactors` reactors.
    pub fn node(&self, name: &str, reactors: u16) -> NodeId {
        self.world.nodes.borrow_mut().add(name, reactors, &self.world)
    }

    /// Returns the environment of a reactor in the node's current incarnation.
    ///
    /// # Panics
    /// If the node is down or has no such reactor.
    #[must_use]
    pub fn env(&self, node: NodeId, reactor: u16) -> SimEnv {
        SimEnv::for_reactor(&self.world, node, reactor)
    }

    /// Starts a task on a reactor. The run does not wait for it.
    pub fn spawn_on<F: Future<Output = ()> + 'static>(
        &self,
        node: NodeId,
        reactor: u16,
        task: impl FnOnce(SimEnv) -> F,
    ) {
        let env = self.env(node, reactor);
        self.world.spawn(node, reactor, false, Box::pin(task(env)));
    }

    /// Starts a goal: a task that the run waits for. A crash of its node ends it.
    pub fn goal_on<F: Future<Output = ()> + 'static>(
        &self,
        node: NodeId,
        reactor: u16,
        task: impl FnOnce(SimEnv) -> F,
    ) {
        let env = self.env(node, reactor);
        self.world.spawn(node, reactor, true, Box::pin(task(env)));
    }

    /// Creates links between all reactors of a node. Returns one end per reactor, in order.
    #[must_use]
    pub fn mesh<M: Send + 'static>(&self, node: NodeId) -> Vec<SimMesh<M>> {
        let reactors = self.world.nodes.borrow().get(node).reactors;
        self.mesh_of(node, reactors)
    }

    /// Creates links like [`Self::mesh`], but only between the node's first `reactors` reactors.
    #[must_use]
    pub fn mesh_of<M: Send + 'static>(&self, node: NodeId, reactors: u16) -> Vec<SimMesh<M>> {
        let envs = (0..reactors).map(|reactor| self.env(node, reactor)).collect();
        SimMesh::ends(envs)
    }

    /// Adds an empty disk. It belongs to no node until opened.
    pub fn disk(&self, name: &str, geometry: DiskGeometry) -> DiskId {
        self.world.disks.borrow_mut().add(name, geometry, self.world.seed)
    }

    /// Adds a disk initialised from `image`.
    pub fn disk_from(&self, name: &str, geometry: DiskGeometry, image: &DiskImage) -> DiskId {
        let id = self.disk(name, geometry);
        self.world.disks.borrow_mut().load(id, image);
        id
    }

    /// Returns the current durable contents of `disk`.
    #[must_use]
    pub fn image(&self, disk: DiskId) -> DiskImage {
        self.world.disks.borrow().image(disk)
    }

    /// Returns `len` bytes of [`Self::image`] from `start`, without the cost of a whole image.
    #[must_use]
    pub fn read_durable(&self, disk: DiskId, start: u64, len: usize) -> Vec<u8> {
        self.world.disks.borrow_mut().media(disk).read_durable(start, len)
    }

    /// Overrides the fault rates of `disk`. `None` restores those of the profile.
    pub fn set_disk_faults(&self, disk: DiskId, faults: Option<DiskFaults>) {
        self.world.disks.borrow_mut().media(disk).faults = faults;
    }

    /// Makes the operations of `disk` wait without an error, or lets them continue. The hang outlasts crashes.
    pub fn set_disk_hung(&self, disk: DiskId, is_hung: bool) {
        self.world.log(Kind::Fault, u64::from(disk.0), u64::from(is_hung), 3);
        crate::world::disk::set_hung(&self.world, disk, is_hung);
    }

    /// Repairs all media faults of `disk`: latent errors, bit rot, and lost and misdirected writes.
    pub fn heal_disk(&self, disk: DiskId) {
        self.world.disks.borrow_mut().heal(disk);
    }

    /// Replaces `disk` with a blank disk of the same geometry. Existing handles no longer get any response.
    pub fn replace_disk(&self, disk: DiskId) {
        self.world.log(Kind::Fault, u64::from(disk.0), 0, 0);
        self.world.disks.borrow_mut().replace(disk);
    }

    /// Hot-removes `disk`, which loses its volatile cache. Existing handles fail with `DiskError::Gone` from
    /// now on. Opening the disk again reconnects it.
    pub fn unplug_disk(&self, disk: DiskId) {
        self.world.log(Kind::Fault, u64::from(disk.0), 0, 1);
        crate::world::disk::unplug(&self.world, disk);
    }

    /// Makes each sector in the `bytes` bytes from `start` unreadable until it is rewritten.
    pub fn break_sectors(&self, disk: DiskId, start: u64, bytes: u64) {
        self.world.disks.borrow_mut().break_sectors(disk, start, bytes);
    }

    /// Makes `disk` record its writes from now on, for [`Self::last_write`] and [`Self::damage`].
    pub fn record_writes(&self, disk: DiskId) {
        self.world.disks.borrow_mut().media(disk).writes.get_or_insert_default();
    }

    /// Returns the number of the write whose data is at byte `offset`, if it is durable. Later writes have higher numbers.
    #[must_use]
    pub fn last_write(&self, disk: DiskId, offset: u64) -> Option<u64> {
        self.world.disks.borrow_mut().media(disk).last_write(offset)
    }

    /// Damages the data at byte `offset`, and returns the bytes of the affected sectors. Returns `None` if there is no
    /// [`Self::last_write`], or if nothing would change. [`Self::image`] still shows what was written.
    pub fn damage(&self, disk: DiskId, offset: u64, damage: Damage) -> Option<Range<u64>> {
        self.world.log(Kind::Fault, u64::from(disk.0), offset, 2);
        self.world.disks.borrow_mut().media(disk).damage(offset, damage)
    }

    /// Undoes what remains of a [`Self::damage`] to `bytes`. Returns true if a read has encountered it.
    pub fn remove_damage(&self, disk: DiskId, bytes: Range<u64>) -> bool {
        self.world.disks.borrow_mut().media(disk).remove_damage(bytes)
    }

    /// Limits further allocation on `disk` to `bytes`. `None` removes the limit.
    pub fn limit_disk(&self, disk: DiskId, bytes: Option<u64>) {
        self.world.disks.borrow_mut().limit(disk, bytes);
    }

    /// Makes the blank `disk` a sparse file on a file system of `total_bytes`.
    pub fn put_on_file_system(&self, disk: DiskId, allocator: Allocator, total_bytes: u64) {
        self.world.disks.borrow_mut().media(disk).file_system = Some(FileSystem::new(allocator, total_bytes));
    }

    /// Lets other files take all free space of the file system below `disk`, or deletes those files.
    ///
    /// # Panics
    /// If `disk` is not on a file system.
    pub fn set_file_system_full(&self, disk: DiskId, is_full: bool) {
        let mut disks = self.world.disks.borrow_mut();
        disks.media(disk).file_system.as_mut().expect("the disk is on a file system").set_full(is_full);
    }

    /// Crashes a node: its environment becomes inert, and its tasks are dropped without cleanup.
    pub fn crash(&self, node: NodeId, how: Crash) {
        let world = &self.world;
        let incarnation = world.nodes.borrow_mut().kill(node);
        world.log(Kind::Crash, u64::from(node.0), u64::from(incarnation), u64::from(how == Crash::Power));
        crate::world::disk::crash(world, node, how);
        crate::world::net::crash(world, node, how);
        world.drop_tasks_of(node);
    }

    /// Restarts a crashed node with only its disks intact. The caller must then start its tasks.
    pub fn restart(&self, node: NodeId) {
        let incarnation = {
            let mut nodes = self.world.nodes.borrow_mut();
            let node_state = nodes.get_mut(node);
            assert!(!node_state.alive, "node {} is alive", node_state.name);
            node_state.alive = true;
            node_state.paused_until = 0;
            node_state.incarnation
        };
        self.world.log(Kind::Restart, u64::from(node.0), u64::from(incarnation), 0);
    }

    /// Returns true if the node is up.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.world.nodes.borrow().get(node).alive
    }

    /// Suspends the node's tasks for `time`. Its clock, kernel and disks keep running.
    pub fn pause(&self, node: NodeId, time: Duration) {
        let world = &self.world;
        let ns = time.as_nanos() as u64;
        world.log(Kind::Pause, u64::from(node.0), ns, 0);
        let until = world.now.get().saturating_add(ns);
        world.nodes.borrow_mut().get_mut(node).paused_until = until;
        world.after(ns, move |world| {
            let held = {
                let mut nodes = world.nodes.borrow_mut();
                let node = nodes.get_mut(node);
                if node.paused_until > world.now.get() {
                    return;
                }
                std::mem::take(&mut node.held)
            };
            world.tasks.borrow_mut().ready.extend(held);
        });
    }

    /// Stops or resumes the tasks of one reactor, while the others keep running. A crash ends the hang.
    pub fn set_reactor_hung(&self, node: NodeId, reactor: u16, is_hung: bool) {
        self.world.log(Kind::Pause, u64::from(node.0), u64::from(is_hung), u64::from(reactor));
        let mut nodes = self.world.nodes.borrow_mut();
        let node = nodes.get_mut(node);
        if is_hung {
            node.hung_reactors.insert(reactor);
        } else if node.hung_reactors.remove(&reactor) {
            // Tasks that are still suspended for another reason are held again when they are chosen.
            self.world.tasks.borrow_mut().ready.append(&mut node.held);
        }
    }

    /// Advances the node's clock, as if the whole machine had been suspended. Running timers are unaffected.
    pub fn jump_clock(&self, node: NodeId, ahead: Duration) {
        let ns = ahead.as_nanos() as u64;
        self.world.log(Kind::Fault, u64::from(node.0), ns, 0);
        self.world.nodes.borrow_mut().get_mut(node).jump(ns);
    }

    /// Stops the node's clock for `time`, which the clock never makes up. Timers are delayed accordingly.
    /// Together with [`Self::pause`], this models a virtual machine that is not told about its suspension.
    pub fn freeze_clock(&self, node: NodeId, time: Duration) {
        let (now, ns) = (self.world.now.get(), time.as_nanos() as u64);
        self.world.log(Kind::Fault, u64::from(node.0), ns, 1);
        self.world.nodes.borrow_mut().get_mut(node).freeze(now..now.saturating_add(ns));
    }

    /// Cuts or heals the one-way path between two nodes on network `path`, or on all networks if it is
    /// `None`.
    pub fn set_path_down(&self, from: NodeId, to: NodeId, path: Option<u8>, is_down: bool) {
        self.world.log(Kind::Path, u64::from(from.0), u64::from(to.0), u64::from(is_down));
        self.world.net.borrow_mut().set_path_down(from, to, path, is_down);
    }

    /// Starts or ends a fault of the one-way path between two nodes, on all networks.
    pub fn set_link_fault(&self, from: NodeId, to: NodeId, fault: Option<LinkFault>) {
        self.world.log(Kind::Path, u64::from(from.0), u64::from(to.0), 2 * u64::from(fault.is_some()));
        self.world.net.borrow_mut().set_link_fault(from, to, fault);
    }

    /// Limits all connections of `node` together to `bytes_per_second` in each direction. They take turns of 16 KiB.
    ///
    /// # Panics
    /// If the rate is 0.
    pub fn limit_link(&self, node: NodeId, bytes_per_second: u64) {
        assert!(bytes_per_second > 0, "a link without bandwidth is a partition");
        self.world.net.borrow_mut().links.entry(node).or_default().bytes_per_second = bytes_per_second;
    }

    /// Returns the bytes that `node` has received since its link was [limited](Self::limit_link).
    #[must_use]
    pub fn received_bytes(&self, node: NodeId) -> u64 {
        self.world.net.borrow().links.get(&node).map_or(0, |link| link.received_bytes)
    }

    /// Partitions two nodes from each other, or heals the partition.
    pub fn set_partition(&self, a: NodeId, b: NodeId, is_down: bool) {
        self.set_path_down(a, b, None, is_down);
        self.set_path_down(b, a, None, is_down);
    }

    /// Permanently disables resets, losses, stalls and refusals, and heals all links, for a liveness phase.
    pub fn heal_network(&self) {
        self.world.net.borrow_mut().heal();
    }

    /// Resets every open connection of `node`.
    pub fn reset_connections(&self, node: NodeId) {
        crate::world::net::reset_all(&self.world, node);
    }

    /// Returns the true virtual time.
    #[must_use]
    pub fn time(&self) -> Instant {
        Instant(self.world.now.get())
    }

    /// Returns the name of the node and the reactor of the running task, for log messages.
    #[must_use]
    pub fn running_on(&self) -> (String, u16) {
        let (node, reactor) = self.world.running_on.get();
        let nodes = self.world.nodes.borrow();
        (nodes.all.get(usize::from(node.0)).map(|node| node.name.clone()).unwrap_or_default(), reactor)
    }

    /// Returns the number of tasks on `node`, for detecting leaks once it is idle.
    #[must_use]
    pub fn task_count(&self, node: NodeId) -> usize {
        self.world.tasks.borrow().all.values().filter(|task| task.node == node).count()
    }

    /// Returns the number of connection endpoints that `node` has open.
    #[must_use]
    pub fn connection_count(&self, node: NodeId) -> usize {
        self.world.net.borrow().open_sides(node)
    }

    /// Returns the number of times that `node` has sent bytes on a TCP connection since the previous call, by receiver.
    #[must_use]
    pub fn take_send_counts(&self, node: NodeId) -> BTreeMap<NodeId, u64> {
        self.world.net.borrow_mut().sends.remove(&node).unwrap_or_default()
    }

    /// Returns the most [visits](ashlar_env::spawn::count_visit) in one poll of a task of `reactor` since the previous call.
    #[must_use]
    pub fn take_longest_step(&self, node: NodeId, reactor: u16) -> u64 {
        self.world.longest_steps.borrow_mut().remove(&(node, reactor)).unwrap_or(0)
    }

    /// Returns a generator for the test's own decisions, derived from the seed and `label`.
    #[must_use]
    pub fn rng(&self, label: &str) -> RefCell<Prng> {
        RefCell::new(Prng::split(self.world.seed, label, 0))
    }

    /// Returns the run's coverage marks.
    #[must_use]
    pub fn marks(&self) -> &Marks {
        &self.world.marks
    }

    /// Fails the run with `check`, unless it has already failed.
    pub fn fail(&self, check: &str, message: impl Into<String>) {
        self.world.fail(check, message.into());
    }
}

/// Runs `work` to its end at once, outside any executor. It may yield, but must wait for nothing.
pub fn run_to_end<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        if let std::task::Poll::Ready(output) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}
