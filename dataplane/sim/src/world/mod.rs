//! The state shared by all parts of the simulator: tasks, time and the event log.
//!
//! One thread owns all of it. No borrow is held while a task is polled, dropped or woken, or while a
//! scheduled event runs.

pub(crate) mod disk;
pub(crate) mod local;
pub(crate) mod net;
pub(crate) mod node;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

use disk::Disks;
use net::NetState;
use node::{NodeId, Nodes};

use crate::event::{Event, EventLog, Kind};
use crate::faults::Profile;
use crate::marks::Marks;
use crate::planted::Planted;
use crate::rng::Prng;

/// A task ID, never reused.
pub(crate) type TaskId = u64;

/// The sort key of a scheduled event: time in nanoseconds, a seeded tie-break, and a sequence number.
pub(crate) type DueKey = (u64, u64, u64);

/// A callback that the simulator runs at a scheduled time.
pub(crate) type Action = Box<dyn FnOnce(&Rc<World>)>;

/// A scheduled event.
pub(crate) enum Due {
    /// Wakes a task.
    Wake(Waker),
    /// Runs a callback.
    Act(Action),
}

pub(crate) struct Task {
    /// `None` while the task is being polled.
    pub future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    pub node: NodeId,
    pub reactor: u16,
    /// Whether the run waits for this task.
    pub goal: bool,
    pub wake: Arc<TaskWake>,
}

/// A task's waker, which adds the task to the inbox unless it is already queued.
pub(crate) struct TaskWake {
    id: TaskId,
    inbox: Arc<Inbox>,
    pub queued: AtomicBool,
}

/// The queue of woken tasks. It needs a lock because a waker must be `Send`.
#[derive(Default)]
pub(crate) struct Inbox {
    pub woken: Mutex<Vec<TaskId>>,
}

impl Wake for TaskWake {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.inbox.woken.lock().expect("no waker panics").push(self.id);
        }
    }
}

/// Tasks and time.
pub(crate) struct Tasks {
    pub all: BTreeMap<TaskId, Task>,
    pub ready: Vec<TaskId>,
    pub due: BTreeMap<DueKey, Due>,
    pub goals: usize,
    next_task: TaskId,
    next_due: u64,
    tie: Prng,
}

/// The simulated world.
pub(crate) struct World {
    pub seed: u64,
    pub profile: Profile,
    pub planted: Planted,
    pub now: Cell<u64>,
    pub steps: Cell<u64>,
    /// The node and reactor of the task that was polled last.
    pub running_on: Cell<(NodeId, u16)>,
    /// The most objects that one poll has visited, by node and reactor.
    pub longest_steps: RefCell<BTreeMap<(NodeId, u16), u64>>,
    pub tasks: RefCell<Tasks>,
    pub inbox: Arc<Inbox>,
    pub scheduler: RefCell<Prng>,
    pub nodes: RefCell<Nodes>,
    pub net: RefCell<NetState>,
    /// The local sockets, by node and path.
    pub local_sockets: RefCell<BTreeMap<(u16, String), Weak<local::Listening>>>,
    pub disks: RefCell<Disks>,
    pub log: RefCell<EventLog>,
    pub marks: Marks,
    /// The first failure that a checker or a task reported: check and message.
    pub failed: RefCell<Option<(String, String)>>,
}

impl World {
    pub fn new(seed: u64, profile: Profile, planted: Planted) -> Rc<Self> {
        let tasks = Tasks {
            all: BTreeMap::new(),
            ready: Vec::new(),
            due: BTreeMap::new(),
            goals: 0,
            next_task: 1,
            next_due: 0,
            tie: Prng::split(seed, "tie", 0),
        };
        Rc::new(Self {
            seed,
            profile,
            planted,
            now: Cell::new(0),
            steps: Cell::new(0),
            running_on: Cell::new((NodeId(0), 0)),
            longest_steps: RefCell::default(),
            tasks: RefCell::new(tasks),
            inbox: Arc::default(),
            scheduler: RefCell::new(Prng::split(seed, "scheduler", 0)),
            nodes: RefCell::default(),
            net: RefCell::new(NetState::new(seed)),
            local_sockets: RefCell::default(),
            disks: RefCell::default(),
            log: RefCell::default(),
            marks: Marks::default(),
            failed: RefCell::default(),
        })
    }

    pub fn log(&self, kind: Kind, a: u64, b: u64, c: u64) {
        self.log.borrow_mut().push(Event { at_ns: self.now.get(), kind, numbers: [a, b, c] });
    }

    pub fn fail(&self, check: &str, message: String) {
        self.failed.borrow_mut().get_or_insert((check.to_owned(), message));
    }

    /// Schedules `due` for `at_ns`, or for now if that time has passed.
    pub fn at(&self, at_ns: u64, due: Due) -> DueKey {
        let mut tasks = self.tasks.borrow_mut();
        let tie = tasks.tie.next_u64();
        tasks.next_due += 1;
        let key = (at_ns.max(self.now.get()), tie, tasks.next_due);
        tasks.due.insert(key, due);
        key
    }

    /// Schedules `act` to run `delay_ns` from now.
    pub fn after(&self, delay_ns: u64, act: impl FnOnce(&Rc<Self>) + 'static) {
        self.at(self.now.get().saturating_add(delay_ns), Due::Act(Box::new(act)));
    }

    pub fn cancel(&self, key: DueKey) {
        let due = self.tasks.borrow_mut().due.remove(&key);
        drop(due);
    }

    pub fn spawn(&self, node: NodeId, reactor: u16, goal: bool, future: Pin<Box<dyn Future<Output = ()>>>) {
        let mut tasks = self.tasks.borrow_mut();
        let id = tasks.next_task;
        tasks.next_task += 1;
        let wake = Arc::new(TaskWake { id, inbox: Arc::clone(&self.inbox), queued: AtomicBool::new(false) });
        wake.wake_by_ref();
        tasks.goals += usize::from(goal);
        tasks.all.insert(id, Task { future: Some(future), node, reactor, goal, wake });
        drop(tasks);
        self.log(Kind::Spawn, id, u64::from(node.0), u64::from(reactor));
    }

    /// Drops all tasks of `node`. Their destructors have no effect, because the environment is already inert.
    pub fn drop_tasks_of(&self, node: NodeId) {
        let dropped: Vec<Task> = {
            let mut tasks = self.tasks.borrow_mut();
            let ids: Vec<TaskId> =
                tasks.all.iter().filter(|(_, t)| t.node == node).map(|(&id, _)| id).collect();
            ids.iter().filter_map(|id| tasks.remove(*id)).collect()
        };
        drop(dropped);
    }

    /// Drops all tasks and events to break the world's reference cycles.
    pub fn tear_down(&self) {
        self.nodes.borrow_mut().kill_all();
        let hung = std::mem::take(&mut self.disks.borrow_mut().hung);
        drop(hung);
        loop {
            let (all, due) = {
                let mut tasks = self.tasks.borrow_mut();
                (std::mem::take(&mut tasks.all), std::mem::take(&mut tasks.due))
            };
            if all.is_empty() && due.is_empty() {
                break;
            }
        }
    }
}

impl Tasks {
    pub fn remove(&mut self, id: TaskId) -> Option<Task> {
        let task = self.all.remove(&id)?;
        self.goals -= usize::from(task.goal);
        Some(task)
    }
}
