//! The operations that one handle of a gateway has in flight, and the time that each has left.
//!
//! Time is counted in ticks of one task, which runs only while there are operations. An operation therefore needs no
//! timer, and a pause of this process does not look like an owner that does not answer.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::volume::Issuer;

const TICK: Duration = Duration::from_secs(1);
/// The ticks after which an operation is given up. Longer than the other waits together, and than hosts usually wait,
/// so that load alone causes no errors.
const ATTEMPT_TICKS: u8 = 60;
/// The ticks after which an aborted operation is given up. An owner that works answers sooner.
const ABORTED_TICKS: u8 = 3;
/// The further ticks for which an update waits for its barrier.
const BARRIER_TICKS: u8 = 10;

/// What an operation is waiting for.
#[derive(Clone, Copy)]
pub(crate) enum Phase {
    /// Its result.
    Executing,
    /// The proof that it can no longer take effect.
    AwaitingBarrier,
}

#[derive(Default)]
pub(crate) struct InFlight {
    entries: RefCell<BTreeMap<u64, Entry>>,
    next_id: Cell<u64>,
    is_ticking: Cell<bool>,
}

struct Entry {
    issuer: Issuer,
    is_aborted: bool,
    /// Until the end of [`Phase::AwaitingBarrier`].
    ticks_left: u8,
    /// A shared list would grow with every operation until its next notification.
    waker: Option<Waker>,
}

impl InFlight {
    /// Adds an operation, and returns its id.
    pub fn insert(self: &Rc<Self>, env: &impl Env, issuer: Issuer) -> u64 {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let entry =
            Entry { issuer, is_aborted: false, ticks_left: ATTEMPT_TICKS + BARRIER_TICKS, waker: None };
        self.entries.borrow_mut().insert(id, entry);
        if !self.is_ticking.replace(true) {
            env.spawn(Rc::clone(self).tick(env.clone()));
        }
        id
    }

    async fn tick(self: Rc<Self>, env: impl Env) {
        loop {
            env.sleep_until(env.now().plus(TICK)).await;
            if self.is_empty() {
                return self.is_ticking.set(false);
            }
            self.wake(|entry| {
                entry.ticks_left = entry.ticks_left.saturating_sub(1);
                entry.ticks_left <= BARRIER_TICKS
            });
        }
    }

    pub fn remove(&self, id: u64) {
        self.entries.borrow_mut().remove(&id);
    }

    pub fn is_empty(&self) -> bool {
        self.entries.borrow().is_empty()
    }

    /// Aborts the operations whose issuer is `selected`. Returns true if there are any.
    pub fn abort(&self, selected: impl Fn(Issuer) -> bool) -> bool {
        let mut is_affected = false;
        for entry in self.entries.borrow_mut().values_mut().filter(|entry| selected(entry.issuer)) {
            entry.is_aborted = true;
            entry.ticks_left = entry.ticks_left.min(ABORTED_TICKS + BARRIER_TICKS);
            is_affected = true;
        }
        is_affected
    }

    pub fn is_aborted(&self, id: u64) -> bool {
        self.entries.borrow()[&id].is_aborted
    }

    /// Returns true if the operation has no time left for `phase`.
    pub fn is_overdue(&self, id: u64, phase: Phase) -> bool {
        let ticks_left = self.entries.borrow()[&id].ticks_left;
        match phase {
            Phase::Executing => ticks_left <= BARRIER_TICKS,
            Phase::AwaitingBarrier => ticks_left == 0,
        }
    }

    /// Registers `waker` for [`Self::wake_all`], and for the operation's becoming overdue.
    pub fn register(&self, id: u64, waker: &Waker) {
        self.entries.borrow_mut().get_mut(&id).expect("the operation is in flight").waker =
            Some(waker.clone());
    }

    pub fn wake_all(&self) {
        self.wake(|_| true);
    }

    fn wake(&self, mut selected: impl FnMut(&mut Entry) -> bool) {
        let take = |entry: &mut Entry| if selected(entry) { entry.waker.take() } else { None };
        let wakers: Vec<_> = self.entries.borrow_mut().values_mut().filter_map(take).collect();
        wakers.into_iter().for_each(Waker::wake);
    }
}
