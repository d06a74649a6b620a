//! Futures of one type in reusable slots: many operations in flight, and no allocation to start one.
//!
//! A [`Slots`] holds a bounded number of futures and polls only those that were woken. A slot's memory and
//! waker are allocated on first use and then reused. The lowest slots are used first, so memory use follows
//! the peak depth. In the steady state, starting, waking and completing a future allocate nothing.
//!
//! The wakers may be called from any thread; everything else belongs to one task.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Wake, Waker};

use crate::cross_thread::{AtomicU64, AtomicWaker};

const WORD_BITS: usize = u64::BITS as usize;

/// Identifies a future in its [`Slots`]. Never matches a later future in the same slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SlotId {
    at: u32,
    generation: u32,
}

impl SlotId {
    /// Returns the slot index, which is below the capacity and reused after the future completes.
    #[must_use]
    pub const fn index(self) -> usize {
        self.at as usize
    }
}

/// A bounded set of futures in flight.
///
/// ```
/// # use ashlar_env::slots::Slots;
/// # use std::task::{Context, Poll, Waker};
/// let mut cx = Context::from_waker(Waker::noop());
/// let mut slots = Slots::new(8);
/// let id = slots.insert(std::future::ready(7)).expect("a slot is free");
/// assert_eq!(slots.poll_one(id, &mut cx), Poll::Ready(7));
/// assert_eq!(slots.poll_next(&mut cx), Poll::Ready(None));
/// ```
pub struct Slots<F> {
    /// Indexed like the slots of `table`.
    futures: Vec<Pin<Box<Option<F>>>>,
    table: SlotTable,
}

/// The slots that are in use, and their wakeups. It is not generic, so that it is compiled once and not for each
/// type of future.
pub(crate) struct SlotTable {
    entries: Vec<Slot>,
    /// Allocated but unused slots. LIFO, because the last one is most likely still cached.
    free: Vec<u32>,
    capacity: usize,
    len: usize,
    /// The most recently filled slot, if not yet polled. This common case is cheaper than setting a ready
    /// bit.
    unpolled: Option<u32>,
    /// Bits taken out of `shared.ready[word]` and not polled yet.
    taken: u64,
    word: usize,
    shared: Arc<Shared>,
}

struct Slot {
    waker: Waker,
    generation: u32,
    is_used: bool,
}

struct Shared {
    /// One bit per slot, set if it was woken since its last poll.
    ready: Box<[AtomicU64]>,
    /// The task that polls the set.
    task: AtomicWaker,
}

struct SlotWaker {
    shared: Arc<Shared>,
    at: u32,
}

impl Shared {
    /// Marks the slot as ready. Returns true if it was not marked before.
    #[inline]
    fn mark(&self, at: usize) -> bool {
        let bit = 1 << (at % WORD_BITS);
        self.ready[at / WORD_BITS].fetch_or(bit, Ordering::AcqRel) & bit == 0
    }

    #[inline]
    fn unmark(&self, at: usize) {
        if self.is_marked(at) {
            self.ready[at / WORD_BITS].fetch_and(!(1 << (at % WORD_BITS)), Ordering::AcqRel);
        }
    }

    fn any_marked(&self) -> bool {
        self.ready.iter().any(|word| word.load(Ordering::Acquire) != 0)
    }

    #[inline]
    fn is_marked(&self, at: usize) -> bool {
        self.ready[at / WORD_BITS].load(Ordering::Acquire) & (1 << (at % WORD_BITS)) != 0
    }
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.shared.mark(self.at as usize) {
            self.shared.task.wake();
        }
    }
}

impl<F: Future> Slots<F> {
    /// Creates a set for up to `capacity` futures. Slots are allocated on first use.
    ///
    /// # Panics
    /// If `capacity` is above 2^32 - 1.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self { futures: Vec::new(), table: SlotTable::new(capacity) }
    }

    /// Returns the number of futures in flight.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len
    }

    /// Returns true if no future is in flight.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.len == 0
    }

    /// Returns the maximum number of futures in flight.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.table.capacity
    }

    /// Returns true if all slots are in use.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.table.len == self.table.capacity
    }

    /// Inserts `future` without polling it. The caller must follow up with [`Self::poll_one`] or
    /// [`Self::poll_next`].
    ///
    /// # Errors
    /// Returns the future if all slots are in use.
    pub fn insert(&mut self, future: F) -> Result<SlotId, F> {
        if self.is_full() { Err(future) } else { Ok(self.insert_with(|| future)) }
    }

    /// Like [`Self::insert`], but lets the compiler build the future in its slot, which saves a copy.
    ///
    /// # Panics
    /// If all slots are in use.
    pub fn insert_with(&mut self, future: impl FnOnce() -> F) -> SlotId {
        let id = self.table.occupy().expect("a slot is free");
        if id.index() == self.futures.len() {
            self.futures.push(Box::pin(None));
        }
        let slot = &mut self.futures[id.index()];
        // This also tells the compiler that the assignment runs no destructor.
        assert!(slot.is_none(), "a free slot is empty");
        slot.set(Some(future()));
        id
    }

    /// Polls one future and frees its slot if it is ready. Called right after [`Self::insert`], it lets an
    /// operation that need not wait complete inline.
    ///
    /// # Panics
    /// If the future has completed or was cancelled.
    pub fn poll_one(&mut self, id: SlotId, cx: &mut Context<'_>) -> Poll<F::Output> {
        let output = poll_and_drop(self.futures[id.index()].as_mut(), self.table.begin_poll(id));
        match output {
            Poll::Ready(_) => self.table.vacate(id.index()),
            Poll::Pending => self.table.await_wakeup(id, cx),
        }
        output
    }

    /// Polls the woken futures round robin and returns the next that completes, or `None` if the set is
    /// empty. Call it until it returns `Pending`: only then is the task's waker registered.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<(SlotId, F::Output)>> {
        if self.is_empty() {
            return Poll::Ready(None);
        }
        let mut words_read = 0;
        while let Some((id, waker)) = self.table.next_woken(&mut words_read, cx) {
            if let Poll::Ready(output) = poll_and_drop(self.futures[id.index()].as_mut(), waker) {
                self.table.vacate(id.index());
                return Poll::Ready(Some((id, output)));
            }
        }
        Poll::Pending
    }

    /// Drops the future if it is still in flight. Returns true if it was.
    pub fn cancel(&mut self, id: SlotId) -> bool {
        let held = self.contains(id);
        if held {
            self.futures[id.index()].set(None);
            self.table.vacate(id.index());
        }
        held
    }

    /// Returns true if the future is in flight.
    #[must_use]
    pub fn contains(&self, id: SlotId) -> bool {
        self.table.contains(id)
    }
}

/// Polls the future in `slot`, and drops it if it has completed.
fn poll_and_drop<F: Future>(mut slot: Pin<&mut Option<F>>, waker: &Waker) -> Poll<F::Output> {
    let future = slot.as_mut().as_pin_mut().expect("the slot is in use");
    let output = future.poll(&mut Context::from_waker(waker));
    if output.is_ready() {
        slot.set(None);
    }
    output
}

impl SlotTable {
    fn new(capacity: usize) -> Self {
        assert!(u32::try_from(capacity).is_ok(), "slot indexes fit in 32 bits");
        let words = capacity.div_ceil(WORD_BITS);
        let ready = (0..words).map(|_| AtomicU64::new(0)).collect();
        Self {
            entries: Vec::new(),
            free: Vec::new(),
            capacity,
            len: 0,
            unpolled: None,
            taken: 0,
            word: 0,
            shared: Arc::new(Shared { ready, task: AtomicWaker::new() }),
        }
    }

    /// Creates a table whose `count` slots are all in use and woken.
    pub(crate) fn full(count: usize) -> Self {
        let mut table = Self::new(count);
        while table.occupy().is_some() {}
        table
    }

    /// Takes a free slot, which counts as woken.
    #[inline]
    fn occupy(&mut self) -> Option<SlotId> {
        let at = match self.free.pop() {
            Some(at) => at,
            None if self.entries.len() < self.capacity => self.add_slot(),
            None => return None,
        };
        let slot = &mut self.entries[at as usize];
        slot.is_used = true;
        self.len += 1;
        if let Some(earlier) = self.unpolled.replace(at) {
            self.shared.mark(earlier as usize);
        }
        Some(SlotId { at, generation: slot.generation })
    }

    fn add_slot(&mut self) -> u32 {
        let at = self.entries.len() as u32;
        let waker = Waker::from(Arc::new(SlotWaker { shared: Arc::clone(&self.shared), at }));
        self.entries.push(Slot { waker, generation: 0, is_used: false });
        // Reserve space for every slot, so that no later push allocates.
        self.free.reserve(self.entries.len());
        at
    }

    #[inline]
    fn contains(&self, id: SlotId) -> bool {
        self.entries.get(id.index()).is_some_and(|slot| slot.generation == id.generation && slot.is_used)
    }

    /// Clears the wakeup of a slot, and returns its waker.
    #[inline]
    fn begin_poll(&mut self, id: SlotId) -> &Waker {
        assert!(self.contains(id), "the future has not completed or been cancelled");
        if self.unpolled == Some(id.at) {
            self.unpolled = None;
        }
        self.shared.unmark(id.index());
        &self.entries[id.index()].waker
    }

    fn await_wakeup(&self, id: SlotId, cx: &Context<'_>) {
        // A wakeup before the registration did not reach the task, so check for one.
        self.shared.task.register(cx.waker());
        if self.shared.is_marked(id.index()) {
            cx.waker().wake_by_ref();
        }
    }

    /// Returns the next woken slot of one pass over the table, whose progress `words_read` counts from 0. At the
    /// end of the pass, registers the task's waker and returns `None`. The table must not be empty.
    fn next_woken(&mut self, words_read: &mut usize, cx: &Context<'_>) -> Option<(SlotId, &Waker)> {
        if let Some(at) = self.unpolled.take() {
            self.shared.mark(at as usize);
        }
        // One full pass, plus the rest of the word at which the last pass stopped.
        while *words_read <= self.shared.ready.len() {
            while self.taken != 0 {
                let at = self.word * WORD_BITS + self.taken.trailing_zeros() as usize;
                self.taken &= self.taken - 1;
                if let Some(slot) = self.entries.get(at).filter(|slot| slot.is_used) {
                    return Some((SlotId { at: at as u32, generation: slot.generation }, &slot.waker));
                }
            }
            *words_read += 1;
            self.word = if self.word + 1 < self.shared.ready.len() { self.word + 1 } else { 0 };
            let ready = &self.shared.ready[self.word];
            if ready.load(Ordering::Acquire) != 0 {
                self.taken = ready.swap(0, Ordering::AcqRel);
            }
        }
        self.shared.task.register(cx.waker());
        if self.taken != 0 || self.shared.any_marked() {
            // A future was woken before the registration, or by another one. Yield to the rest of the task
            // first.
            cx.waker().wake_by_ref();
        }
        None
    }

    /// Calls `poll` with the index of each woken slot, and frees those that are ready. Returns the number of slots
    /// that remain in use.
    pub(crate) fn poll_woken(
        &mut self,
        cx: &Context<'_>,
        poll: &mut dyn FnMut(usize, &mut Context<'_>) -> Poll<()>,
    ) -> usize {
        let mut words_read = 0;
        while self.len > 0
            && let Some((id, waker)) = self.next_woken(&mut words_read, cx)
        {
            if poll(id.index(), &mut Context::from_waker(waker)).is_ready() {
                self.vacate(id.index());
                words_read = 0;
            }
        }
        self.len
    }

    #[inline]
    fn vacate(&mut self, at: usize) {
        let slot = &mut self.entries[at];
        slot.generation = slot.generation.wrapping_add(1);
        slot.is_used = false;
        self.free.push(at as u32);
        self.len -= 1;
    }
}

#[cfg(feature = "loom")]
#[cfg(test)]
mod models {
    use std::future::poll_fn;

    use super::*;
    use crate::cross_thread::model::{Memory, block_on, check, spawn};

    /// A future that hands its waker to a new thread, which publishes `count` results and wakes it after each.
    fn results_of_a_thread(count: usize) -> impl Future<Output = ()> {
        let results: Vec<_> = (0..count).map(|_| Memory::default()).collect();
        let mut unpublished = Some(results.clone());
        poll_fn(move |cx| {
            if let Some(results) = unpublished.take() {
                let waker = cx.waker().clone();
                spawn(move || {
                    for result in results {
                        result.write();
                        waker.wake_by_ref();
                    }
                });
            }
            if results.iter().all(Memory::is_written) { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    #[test]
    fn wakeups_from_two_threads_reach_their_slots() {
        check(Some(3), || {
            let mut slots = Slots::new(2);
            for count in [1, 2] {
                slots.insert_with(|| results_of_a_thread(count));
            }
            while block_on(poll_fn(|cx| slots.poll_next(cx))).is_some() {}
        });
    }

    #[test]
    fn wakeups_reach_a_slot_that_is_polled_alone() {
        check(Some(3), || {
            let mut slots = Slots::new(1);
            let id = slots.insert_with(|| results_of_a_thread(2));
            block_on(poll_fn(|cx| slots.poll_one(id, cx)));
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::rc::Rc;
    use std::sync::atomic::AtomicUsize;

    use super::*;

    /// A future that completes on demand and counts its polls.
    #[derive(Default)]
    struct Trigger {
        open: Cell<Option<u32>>,
        waker: RefCell<Option<Waker>>,
        polls: Cell<u32>,
    }

    impl Trigger {
        fn open(&self, value: u32) {
            self.open.set(Some(value));
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }

        fn wait(self: &Rc<Self>) -> impl Future<Output = u32> + use<> {
            let trigger = Rc::clone(self);
            std::future::poll_fn(move |cx| {
                trigger.polls.set(trigger.polls.get() + 1);
                *trigger.waker.borrow_mut() = Some(cx.waker().clone());
                trigger.open.get().map_or(Poll::Pending, Poll::Ready)
            })
        }
    }

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn only_woken_futures_are_polled_and_the_task_is_woken_once() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let triggers: Vec<_> = (0..200).map(|_| Rc::new(Trigger::default())).collect();
        let mut slots = Slots::new(200);
        for trigger in &triggers {
            slots.insert(trigger.wait()).ok().unwrap();
        }
        assert!(slots.poll_next(&mut cx).is_pending());
        triggers[3].open(30);
        triggers[130].open(1300);
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        let mut completed = Vec::new();
        while let Poll::Ready(Some((id, value))) = slots.poll_next(&mut cx) {
            completed.push((id.index(), value));
        }
        completed.sort_unstable();
        assert_eq!(completed, [(3, 30), (130, 1300)]);
        assert_eq!(slots.len(), 198);
        let polls: u32 = triggers.iter().map(|trigger| trigger.polls.get()).sum();
        assert_eq!(polls, 202);
    }

    #[test]
    fn a_full_set_returns_the_future() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut slots = Slots::new(1);
        let trigger = Rc::new(Trigger::default());
        let id = slots.insert(trigger.wait()).ok().unwrap();
        assert!(slots.is_full() && slots.insert(trigger.wait()).is_err());
        assert!(slots.poll_one(id, &mut cx).is_pending());
        trigger.open(1);
        assert_eq!(slots.poll_next(&mut cx), Poll::Ready(Some((id, 1))));
        assert_eq!(slots.poll_next(&mut cx), Poll::Ready(None));
    }

    #[test]
    fn a_slot_is_reused_under_another_id() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut slots = Slots::new(4);
        let trigger = Rc::new(Trigger::default());
        let first = slots.insert(trigger.wait()).ok().unwrap();
        assert!(slots.poll_one(first, &mut cx).is_pending());
        assert!(slots.cancel(first) && !slots.cancel(first));
        let second = slots.insert(trigger.wait()).ok().unwrap();
        assert_eq!(first.index(), second.index());
        assert!(!slots.contains(first) && slots.contains(second));
        // A stale waker of the first future causes only a spurious poll of the second.
        trigger.open(5);
        assert_eq!(slots.poll_next(&mut cx), Poll::Ready(Some((second, 5))));
    }

    #[test]
    fn a_wake_between_the_poll_and_the_registration_is_not_lost() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let mut slots = Slots::new(1);
        let id = slots.insert(crate::spawn::yield_now()).ok().unwrap();
        assert!(slots.poll_one(id, &mut cx).is_pending());
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert_eq!(slots.poll_next(&mut cx), Poll::Ready(Some((id, ()))));
    }

    #[test]
    fn a_self_waking_future_does_not_starve_others() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let trigger = Rc::new(Trigger::default());
        let busy = || -> Pin<Box<dyn Future<Output = u32>>> {
            Box::pin(std::future::poll_fn(|cx| {
                cx.waker().wake_by_ref();
                Poll::Pending
            }))
        };
        let mut slots = Slots::new(3);
        slots.insert(busy()).ok().unwrap();
        let quiet = slots.insert(Box::pin(trigger.wait())).ok().unwrap();
        slots.insert(busy()).ok().unwrap();
        for _ in 0..3 {
            let before = count.0.load(Ordering::SeqCst);
            assert!(slots.poll_next(&mut cx).is_pending());
            assert!(count.0.load(Ordering::SeqCst) > before, "the task is to be polled again");
        }
        trigger.open(9);
        assert_eq!(slots.poll_next(&mut cx), Poll::Ready(Some((quiet, 9))));
    }

    #[test]
    fn wakers_work_from_other_threads() {
        let pool = crate::buf::BufPool::on_heap(crate::buf::PoolPlan { limits: [1, 0, 0, 0, 0] });
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let mut slots = Slots::new(2);
        let held = pool.try_alloc(1).unwrap();
        slots.insert(pool.alloc(1)).ok().unwrap();
        assert!(slots.poll_next(&mut cx).is_pending());
        std::thread::spawn(move || drop(held)).join().unwrap();
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert!(matches!(slots.poll_next(&mut cx), Poll::Ready(Some(_))));
    }

    #[test]
    fn random_operations_keep_the_set_consistent() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut slots = Slots::new(70);
        let mut live: Vec<(SlotId, Rc<Trigger>)> = Vec::new();
        let mut state = 1_u64;
        let mut completed = 0;
        for step in 0..20_000_u32 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let draw = (state >> 33) as usize;
            match draw % 4 {
                0 | 1 if live.len() < 70 => {
                    let trigger = Rc::new(Trigger::default());
                    live.push((slots.insert(trigger.wait()).ok().unwrap(), trigger));
                }
                2 if !live.is_empty() => live[draw / 4 % live.len()].1.open(step),
                3 if !live.is_empty() && draw.is_multiple_of(5) => {
                    let (id, _) = live.swap_remove(draw / 4 % live.len());
                    assert!(slots.cancel(id));
                }
                _ => {}
            }
            while let Poll::Ready(Some((id, value))) = slots.poll_next(&mut cx) {
                let at = live.iter().position(|(live, _)| *live == id).expect("it was in flight");
                assert_eq!(live.swap_remove(at).1.open.get(), Some(value));
                completed += 1;
            }
            assert_eq!(slots.len(), live.len());
        }
        assert!(completed > 1000);
    }
}
