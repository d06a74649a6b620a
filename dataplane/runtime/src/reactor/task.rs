//! Tasks of a reactor and their wakers.
//!
//! Tasks are woken through Ashlar's own waker. On the task's reactor, it forwards the wakeup to glommio and
//! counts runnable tasks, so the poller knows when the reactor may sleep. On another thread, it queues the
//! wakeup and rings the reactor's doorbell, and the poller forwards it.
//!
//! glommio's cross-thread wakeups and its parking are not used. A busy executor does not check for such
//! wakeups, and the preemption timer that would make it check can put it to sleep with runnable tasks: it
//! mistakes a timer that expires before the first task has run for an empty run queue. Its sleep also costs 8
//! system calls.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use crate::cross_thread::{AtomicBool, SegQueue, UnsafeCell, spawn_local};
use crate::messaging::doorbell::Doorbell;
use crate::reactor::Reactor;
use crate::reactor::stalls::StallDetector;

/// A unique thread id; never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ThreadId(u64);

impl ThreadId {
    fn current() -> Self {
        static LAST_ID: AtomicU64 = AtomicU64::new(0);
        #[cfg(not(feature = "loom"))]
        thread_local!(static CURRENT: Cell<u64> = const { Cell::new(0) });
        #[cfg(feature = "loom")]
        loom::thread_local!(static CURRENT: Cell<u64> = Cell::new(0));
        CURRENT.with(|id| {
            if id.get() == 0 {
                id.set(LAST_ID.fetch_add(1, Ordering::Relaxed) + 1);
            }
            Self(id.get())
        })
    }
}

/// A reactor's queue of wakeups from other threads. Each task is queued at most once.
pub(crate) struct RemoteWakeups {
    queue: SegQueue<Arc<TaskWaker>>,
    doorbell: Arc<Doorbell>,
}

impl RemoteWakeups {
    pub(crate) fn new(doorbell: Arc<Doorbell>) -> Self {
        Self { queue: SegQueue::new(), doorbell }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Delivers the queued wakeups. Returns true if there were any.
    pub(crate) fn poll(&self) -> bool {
        let mut did_work = false;
        while let Some(waker) = self.queue.pop() {
            // Unlike a store, a swap shows the task what other threads wrote before they found it already queued.
            waker.queued.swap(false, Ordering::SeqCst);
            waker.wake_local();
            did_work = true;
        }
        did_work
    }
}

/// The task state that only the owning thread accesses.
struct Local {
    /// glommio's waker, from the first poll on; a task is runnable until then.
    waker: Option<Waker>,
    /// Whether it is runnable, and counted as such.
    runnable: bool,
    count: Rc<Cell<usize>>,
}

impl Local {
    fn set_runnable(&mut self, runnable: bool) {
        if self.runnable != runnable {
            self.runnable = runnable;
            let count = self.count.get();
            self.count.set(if runnable { count + 1 } else { count - 1 });
        }
    }
}

/// Wakes one task.
pub(crate) struct TaskWaker {
    owner: ThreadId,
    /// Accessed only by the owning thread. `None` after the task has ended.
    local: UnsafeCell<Option<Local>>,
    queued: AtomicBool,
    /// Weak, because the queue holds wakers, and nothing empties it after the reactor has stopped.
    remote_wakeups: Weak<RemoteWakeups>,
}

// SAFETY: `local` is accessed only on the owning thread, which every access checks. If the last reference is
// dropped on another thread, `local` is already empty because the task has ended. The other fields are
// `Sync`.
unsafe impl Send for TaskWaker {}
// SAFETY: as above.
unsafe impl Sync for TaskWaker {}

impl TaskWaker {
    /// The waker of a task of this thread that is about to be started.
    fn new(remote_wakeups: Weak<RemoteWakeups>, count: Rc<Cell<usize>>) -> Self {
        let mut local = Local { waker: None, runnable: false, count };
        local.set_runnable(true);
        Self {
            owner: ThreadId::current(),
            local: UnsafeCell::new(Some(local)),
            queued: AtomicBool::new(false),
            remote_wakeups,
        }
    }

    /// Calls `f` with the thread-local state, which is `None` after the task has ended.
    fn with_local<T>(&self, f: impl FnOnce(&mut Option<Local>) -> T) -> T {
        assert_eq!(self.owner, ThreadId::current(), "a task stays on its reactor");
        // SAFETY: this is the owning thread, and no other reference to the contents exists: the closures
        // passed here neither run nor drop a task, so this function is not re-entered.
        self.local.with_mut(|local| f(unsafe { &mut *local }))
    }

    /// Records that the task is about to be polled with glommio's `waker`.
    fn on_poll(&self, waker: &Waker) {
        self.with_local(|local| {
            let local = local.as_mut().expect("a task that has ended is not polled");
            local.set_runnable(false);
            if local.waker.is_none() {
                local.waker = Some(waker.clone());
            }
        });
    }

    /// Records that the task has ended.
    fn on_exit(&self) {
        let ended = self.with_local(|local| {
            if let Some(local) = local {
                local.set_runnable(false);
            }
            local.take()
        });
        // Drop outside `with_local`: this may be the last reference to glommio's task.
        drop(ended);
    }

    /// On the owner's thread: wakes the task, unless it has ended or is runnable anyway.
    fn wake_local(&self) {
        self.with_local(|local| {
            if let Some(Local { waker: Some(waker), runnable: false, .. }) = local {
                waker.wake_by_ref();
                local.as_mut().expect("matched above").set_runnable(true);
            }
        });
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.owner == ThreadId::current() {
            self.wake_local();
        } else if !self.queued.swap(true, Ordering::SeqCst)
            && let Some(remote_wakeups) = self.remote_wakeups.upgrade()
        {
            remote_wakeups.queue.push(Arc::clone(self));
            remote_wakeups.doorbell.ring();
        }
    }
}

/// All tasks of a reactor, tracked so that they can be cancelled.
#[derive(Default)]
pub(crate) struct Tasks {
    all: RefCell<Vec<Option<Arc<TaskWaker>>>>,
    free: RefCell<Vec<usize>>,
    runnable: Rc<Cell<usize>>,
    polls: Cell<u64>,
    cancelled: Cell<bool>,
    stalls: StallDetector,
}

impl Tasks {
    fn add(&self, waker: Arc<TaskWaker>) -> usize {
        let mut all = self.all.borrow_mut();
        let index = self.free.borrow_mut().pop().unwrap_or_else(|| {
            all.push(None);
            all.len() - 1
        });
        all[index] = Some(waker);
        index
    }

    fn remove(&self, index: usize) {
        let waker = self.all.borrow_mut()[index].take();
        self.free.borrow_mut().push(index);
        drop(waker);
    }

    /// How many tasks are runnable.
    pub(crate) fn runnable(&self) -> usize {
        self.runnable.get()
    }

    /// Returns the total number of task polls. Comparing two readings shows whether any task ran.
    pub(crate) fn polls(&self) -> u64 {
        self.polls.get()
    }

    /// Cancels all tasks. Each is dropped the next time it is polled.
    pub(crate) fn cancel_all(&self) {
        self.cancelled.set(true);
        let wakers: Vec<_> = self.all.borrow().iter().flatten().cloned().collect();
        for waker in wakers {
            waker.wake_local();
        }
    }
}

/// Spawns a task on the current executor, which belongs to `reactor`. It first runs after the spawning task
/// yields.
pub(crate) fn spawn<F: Future<Output = ()> + 'static>(reactor: &Rc<Reactor>, task: F) {
    // Without the box, glommio's task machinery would be compiled for each of over 100 types of task.
    spawn_boxed(reactor, std::any::type_name::<F>(), Box::pin(task));
}

/// Spawns like [`spawn`]. Stalls are reported under a short form of `name`, which is the name of a future's type.
pub(crate) fn spawn_boxed(
    reactor: &Rc<Reactor>,
    name: &'static str,
    mut task: Pin<Box<dyn Future<Output = ()>>>,
) {
    if reactor.tasks.cancelled.get() {
        return;
    }
    let this = Registration::new(reactor);
    let wrapper = async move {
        let waker = Waker::from(Arc::clone(&this.waker));
        poll_fn(|cx| {
            this.waker.on_poll(cx.waker());
            let tasks = &this.reactor.tasks;
            tasks.polls.set(tasks.polls.get().wrapping_add(1));
            if tasks.cancelled.get() {
                return Poll::Ready(());
            }
            let step = || task.as_mut().poll(&mut Context::from_waker(&waker));
            tasks.stalls.measure(&this.reactor.stats, name, this.reactor.now_ns(), step)
        })
        .await;
    };
    spawn_local(wrapper);
}

/// The registration of a live task.
struct Registration {
    reactor: Rc<Reactor>,
    waker: Arc<TaskWaker>,
    index: usize,
}

impl Registration {
    fn new(reactor: &Rc<Reactor>) -> Self {
        let count = Rc::clone(&reactor.tasks.runnable);
        let waker = Arc::new(TaskWaker::new(Arc::downgrade(&reactor.remote_wakeups), count));
        let index = reactor.tasks.add(Arc::clone(&waker));
        reactor.stats.tasks_spawned.add(1);
        reactor.stats.tasks.add(1);
        Self { reactor: Rc::clone(reactor), waker, index }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.waker.on_exit();
        self.reactor.tasks.remove(self.index);
        self.reactor.stats.tasks.sub_one();
    }
}
