//! A FIFO reader-writer lock on block ranges.
//!
//! Each queued range counts the earlier ranges that conflict with it, and releasing a range decrements the
//! counts of later ones. Conflict detection is a linear scan over the ranges in flight, which are few (the
//! sum of the queue depths) and contiguous in memory. While all ranges are shared, there is no scan. At high queue depths,
//! a counting Bloom filter shows for most short ranges that they overlap no other, which also saves the scan.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::task::{Poll, Waker};

use super::WaitList;
use crate::units::BlockRange;

/// The mode in which a range is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// Compatible with other shared locks.
    Shared,
    /// Conflicts with every overlapping lock.
    Exclusive,
}

/// The blocks `first..end` of a volume, and the mode in which to lock them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRange {
    /// The volume's number, if the lock covers several volumes. Ranges of different volumes never conflict.
    pub volume: u32,
    /// The first block.
    pub first: u64,
    /// The block after the last.
    pub end: u64,
    /// The lock mode.
    pub mode: LockMode,
}

/// A table of locked block ranges. Each request is tagged with an owner of type `O`, for [`Self::drain`].
///
/// * **Fairness:** a request is granted exactly when no earlier request, granted or waiting, conflicts with
///   it. The order is therefore FIFO per block and free of starvation. Requests that a task makes without
///   yielding cannot deadlock with those of another task, because every wait points to an earlier request.
/// * **Cancellation:** dropping a [`LockGuard`], or a future that holds one, releases the lock or withdraws
///   the request.
/// * **Wake order:** see [`LockGuard::granted`] and [`Self::acquire`].
///
/// The steady state allocates nothing.
pub struct RangeLock<O = ()> {
    table: RefCell<Table<O>>,
    /// Notified after every release.
    released: WaitList,
}

struct Table<O> {
    /// The blocks of each entry; [`VACANT`] if it is unused. Stored apart from `entries` for fast scans.
    spans: Vec<Span>,
    entries: Vec<Entry<O>>,
    /// The indexes of the unused entries.
    vacant: Vec<u32>,
    next_sequence: u64,
    /// The number of entries with blockers.
    blocked: usize,
    /// The number of exclusive entries.
    exclusive: usize,
    /// Counts the spans, once the table has had [`FILTERED_SPANS_MIN`] of them.
    filter: Option<Box<SpanFilter>>,
}

/// The number of spans from which a scan costs more than the upkeep of a [`SpanFilter`].
const FILTERED_SPANS_MIN: usize = 16;

/// A counting Bloom filter with one hash function. A *cell* is an aligned group of blocks, and each counter has the number
/// of spans that touch one of its cells.
struct SpanFilter {
    counters: [u32; Self::COUNTERS],
    /// The number of spans that touch too many cells to be in `counters`.
    long_spans: u32,
}

impl SpanFilter {
    /// With 128 spans, about 6 % of the ranges need a scan in vain.
    const COUNTERS: usize = 2048;
    /// A cell has 8 blocks, so an aligned 4 KiB I/O touches one cell with either block size.
    const CELL_SHIFT: u32 = 3;
    const SPAN_CELLS_MAX: u64 = 4;

    /// Returns the indexes of the counters of `span`, or `None` if `span` is long or empty.
    #[inline]
    fn counters_of(span: Span) -> Option<impl Iterator<Item = usize>> {
        let first = span.first >> Self::CELL_SHIFT;
        let last = span.end.wrapping_sub(1) >> Self::CELL_SHIFT;
        let is_short = span.first < span.end && last - first < Self::SPAN_CELLS_MAX;
        is_short.then(|| (first..last + 1).map(|cell| cell as usize % Self::COUNTERS))
    }

    /// Adds `span` if `change` is 1, and removes `span` if `change` is -1.
    #[inline]
    fn count(&mut self, span: Span, change: i32) {
        let apply = |counter: &mut u32| *counter = counter.strict_add_signed(change);
        match Self::counters_of(span) {
            Some(indexes) => indexes.for_each(|index| apply(&mut self.counters[index])),
            None => apply(&mut self.long_spans),
        }
    }

    /// Returns true if `span` certainly overlaps none of the counted spans.
    #[inline]
    fn excludes(&self, span: Span) -> bool {
        self.long_spans == 0
            && Self::counters_of(span)
                .is_some_and(|mut indexes| indexes.all(|index| self.counters[index] == 0))
    }
}

#[derive(Clone, Copy)]
struct Span {
    first: u64,
    end: u64,
}

/// An empty span, which overlaps nothing.
const VACANT: Span = Span { first: 0, end: 0 };

/// One range of a request.
struct Entry<O> {
    /// The request's position in arrival order.
    sequence: u64,
    /// The number of conflicting entries of earlier requests.
    blockers: u32,
    /// The index of the request's next entry.
    next: Option<u32>,
    volume: u32,
    mode: LockMode,
    owner: O,
    waker: Option<Waker>,
}

impl LockRange {
    /// Returns true if this range conflicts with `entry`, whose blocks are `span`.
    #[inline]
    fn conflicts<O>(&self, span: Span, entry: &Entry<O>) -> bool {
        self.first < span.end
            && span.first < self.end
            && self.volume == entry.volume
            && (self.mode == LockMode::Exclusive || entry.mode == LockMode::Exclusive)
    }
}

impl<O> Table<O> {
    /// Returns the number of entries that conflict with `range` and arrived before `sequence`.
    fn count_conflicts(&self, range: LockRange, sequence: u64) -> u32 {
        let span = Span { first: range.first, end: range.end };
        if self.exclusive == 0 && range.mode == LockMode::Shared
            || self.filter.as_ref().is_some_and(|filter| filter.excludes(span))
        {
            return 0;
        }
        let all = self.spans.iter().zip(&self.entries);
        all.filter(|(span, entry)| range.conflicts(**span, entry) && entry.sequence < sequence).count() as u32
    }

    /// Adds `range` to the request that is being queued. Returns the entry's index and its number of
    /// blockers.
    fn insert(&mut self, range: LockRange, owner: O, next: Option<u32>) -> (u32, u32) {
        let LockRange { volume, first, end, mode } = range;
        let sequence = self.next_sequence;
        let blockers = self.count_conflicts(range, sequence);
        self.blocked += usize::from(blockers > 0);
        self.exclusive += usize::from(mode == LockMode::Exclusive);
        let span = Span { first, end };
        let entry = Entry { sequence, blockers, next, volume, mode, owner, waker: None };
        if let Some(filter) = &mut self.filter {
            filter.count(span, 1);
        }
        if let Some(index) = self.vacant.pop() {
            self.spans[index as usize] = span;
            self.entries[index as usize] = entry;
            return (index, blockers);
        }
        let index = self.spans.len() as u32;
        self.spans.push(span);
        self.entries.push(entry);
        // Reserve space for every index, so that a release never allocates.
        self.vacant.reserve(self.spans.len());
        if self.spans.len() == FILTERED_SPANS_MIN {
            // The table grows only when no span is vacant.
            let mut filter = Box::new(SpanFilter { counters: [0; _], long_spans: 0 });
            self.spans.iter().for_each(|span| filter.count(*span, 1));
            self.filter = Some(filter);
        }
        (index, blockers)
    }

    /// Removes an entry. Returns its range and the index of its request's next entry.
    fn remove(&mut self, index: u32, sequence: u64) -> (LockRange, Option<u32>) {
        let Span { first, end } = std::mem::replace(&mut self.spans[index as usize], VACANT);
        let entry = &mut self.entries[index as usize];
        assert!(entry.sequence == sequence, "a range lock is released once");
        if let Some(filter) = &mut self.filter {
            filter.count(Span { first, end }, -1);
        }
        entry.sequence = u64::MAX;
        entry.waker = None;
        self.blocked -= usize::from(entry.blockers > 0);
        self.exclusive -= usize::from(entry.mode == LockMode::Exclusive);
        self.vacant.push(index);
        (LockRange { volume: entry.volume, first, end, mode: entry.mode }, entry.next)
    }

    /// Decrements the blocker counts of the entries that conflict with `released` and whose sequence number
    /// is in `later`, from index `*from` on. Stops at the first entry that becomes unblocked and has a waker,
    /// and returns that waker.
    fn unblock_next(
        &mut self,
        released: LockRange,
        later: &std::ops::Range<u64>,
        from: &mut usize,
    ) -> Option<Waker> {
        while self.blocked > 0 && *from < self.spans.len() {
            let span = self.spans[*from];
            let entry = &mut self.entries[*from];
            *from += 1;
            if !(released.conflicts(span, entry) && later.contains(&entry.sequence)) {
                continue;
            }
            entry.blockers -= 1;
            if entry.blockers == 0 {
                self.blocked -= 1;
                if let Some(waker) = entry.waker.take() {
                    return Some(waker);
                }
            }
        }
        None
    }

    /// Returns the first entry that has blockers in the request that starts at entry `head`.
    fn first_blocked(&self, head: Option<u32>) -> Option<usize> {
        let mut indexes = std::iter::successors(head, |index| self.entries[*index as usize].next);
        indexes.find(|index| self.entries[*index as usize].blockers > 0).map(|index| index as usize)
    }
}

impl<O> Default for RangeLock<O> {
    fn default() -> Self {
        let (spans, entries, vacant) = Default::default();
        let table =
            Table { spans, entries, vacant, next_sequence: 0, blocked: 0, exclusive: 0, filter: None };
        Self { table: RefCell::new(table), released: WaitList::default() }
    }
}

impl<O: Copy> RangeLock<O> {
    /// Queues a request for `range` of volume 0 without waiting. See [`LockGuard::granted`].
    pub fn request(&self, range: BlockRange, mode: LockMode, owner: O) -> LockGuard<'_, O> {
        self.request_all([range], mode, owner)
    }

    /// Queues one request for all of `ranges` of volume 0 without waiting. The ranges may overlap each other.
    pub fn request_all(
        &self,
        ranges: impl IntoIterator<Item = BlockRange>,
        mode: LockMode,
        owner: O,
    ) -> LockGuard<'_, O> {
        let to_lock =
            |range: BlockRange| LockRange { volume: 0, first: range.first().0, end: range.end().0, mode };
        self.enqueue(ranges.into_iter().map(to_lock), owner)
    }

    /// Queues one request for all of `ranges` on the first poll, and waits until it is granted. The ranges
    /// may overlap each other.
    ///
    /// Every release wakes all tasks that wait here, in the order in which they began to wait. This suits
    /// locks that are rarely contended and whose shared holders should resume in order, such as log writers.
    pub async fn acquire(&self, ranges: &[LockRange], owner: O) -> LockGuard<'_, O> {
        let guard = self.enqueue(ranges.iter().copied(), owner);
        self.released.wait_until(|| guard.is_granted()).await;
        guard
    }

    #[inline]
    fn enqueue(&self, ranges: impl Iterator<Item = LockRange>, owner: O) -> LockGuard<'_, O> {
        let mut table = self.table.borrow_mut();
        let mut head = None;
        let mut is_uncontended = true;
        for range in ranges {
            let (index, blockers) = table.insert(range, owner, head);
            head = Some(index);
            is_uncontended &= blockers == 0;
        }
        let ticket = LockTicket { sequence: table.next_sequence, head };
        table.next_sequence += 1;
        LockGuard { lock: self, ticket, is_uncontended }
    }

    /// Waits until all requests that exist now, and whose owner satisfies `is_selected`, have been released.
    pub fn drain(&self, is_selected: impl Fn(O) -> bool) -> impl Future<Output = ()> {
        let before = self.table.borrow().next_sequence;
        self.released.wait_until(move || {
            let table = self.table.borrow();
            !table.spans.iter().zip(&table.entries).any(|(span, entry)| {
                span.first < span.end && entry.sequence < before && is_selected(entry.owner)
            })
        })
    }
}

impl<O> RangeLock<O> {
    /// Returns true if no granted or waiting request conflicts with `range`.
    #[must_use]
    pub fn is_available(&self, range: LockRange) -> bool {
        let table = self.table.borrow();
        table.count_conflicts(range, table.next_sequence) == 0
    }

    /// Returns the number of granted and waiting ranges. For tests and metrics.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        let table = self.table.borrow();
        table.spans.len() - table.vacant.len()
    }

    /// Releases a request whose guard was converted by [`LockGuard::into_ticket`].
    ///
    /// # Panics
    /// If the request has already been released.
    pub fn release(&self, ticket: LockTicket) {
        let mut next = ticket.head;
        while let Some(index) = next {
            let mut table = self.table.borrow_mut();
            let range;
            (range, next) = table.remove(index, ticket.sequence);
            // The upper bound excludes requests that a waker queues: they never counted this range.
            let later = ticket.sequence + 1..table.next_sequence;
            let mut from = 0;
            while let Some(waker) = table.unblock_next(range, &later, &mut from) {
                drop(table);
                waker.wake();
                table = self.table.borrow_mut();
            }
        }
        self.released.notify();
    }
}

/// Identifies a request that has no guard. It must be passed to [`RangeLock::release`] exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockTicket {
    sequence: u64,
    /// The index of the request's first entry; `None` if it has no ranges.
    head: Option<u32>,
}

/// A request for a range lock, granted or still waiting. Dropping it releases the lock or withdraws the
/// request.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard<'a, O = ()> {
    lock: &'a RangeLock<O>,
    ticket: LockTicket,
    /// True if the lock was granted without waiting.
    is_uncontended: bool,
}

impl<O> LockGuard<'_, O> {
    /// Returns true if the lock is granted.
    #[must_use]
    pub fn is_granted(&self) -> bool {
        self.is_uncontended || self.lock.table.borrow().first_blocked(self.ticket.head).is_none()
    }

    /// Waits until the lock is granted. The task is woken only by the release that grants it. Tasks whose
    /// requests are granted by the same release are woken in an unspecified but deterministic order.
    pub async fn granted(self) -> Self {
        poll_fn(|cx| {
            let mut table = self.lock.table.borrow_mut();
            let Some(index) = table.first_blocked(self.ticket.head) else { return Poll::Ready(()) };
            match &mut table.entries[index].waker {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
            Poll::Pending
        })
        .await;
        self
    }

    /// Consumes the guard without releasing the lock, for a holder that cannot borrow the [`RangeLock`].
    #[must_use = "the lock is held until the ticket is released"]
    pub fn into_ticket(self) -> LockTicket {
        std::mem::ManuallyDrop::new(self).ticket
    }
}

impl<O> Drop for LockGuard<'_, O> {
    fn drop(&mut self) {
        self.lock.release(self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::LockMode::{Exclusive, Shared};
    use super::*;
    use crate::sync::testing::{WakeLog, poll, poll_with};
    use crate::units::Lba;

    fn blocks(first: u64, count: u64) -> BlockRange {
        BlockRange::new(Lba(first), count).unwrap()
    }

    fn range(first: u64, end: u64, mode: LockMode) -> LockRange {
        LockRange { volume: 1, first, end, mode }
    }

    fn acquire<'a>(lock: &'a RangeLock, ranges: &'a [LockRange]) -> impl Future<Output = LockTicket> + Unpin {
        Box::pin(async move { lock.acquire(ranges, ()).await.into_ticket() })
    }

    #[test]
    fn readers_share_and_a_writer_excludes() {
        let lock = RangeLock::default();
        let a = lock.request(blocks(0, 8), Shared, ());
        let b = lock.request(blocks(4, 8), Shared, ());
        let writer = lock.request(blocks(7, 1), Exclusive, ());
        let disjoint = lock.request(blocks(100, 1), Exclusive, ());
        assert!(a.is_granted() && b.is_granted() && disjoint.is_granted() && !writer.is_granted());
        drop(a);
        assert!(!writer.is_granted());
        drop(b);
        assert!(writer.is_granted());
    }

    #[test]
    fn a_stream_of_readers_does_not_starve_a_writer() {
        let lock = RangeLock::default();
        let first = lock.request(blocks(0, 8), Shared, ());
        let writer = lock.request(blocks(0, 8), Exclusive, ());
        let second = lock.request(blocks(0, 8), Shared, ());
        assert!(!second.is_granted(), "it arrived after the writer");
        drop(first);
        assert!(writer.is_granted() && !second.is_granted());
        drop(writer);
        assert!(second.is_granted());
    }

    #[test]
    fn a_cancelled_request_unblocks_the_next() {
        let lock = RangeLock::default();
        let reader = lock.request(blocks(0, 8), Shared, ());
        let writer = lock.request(blocks(0, 8), Exclusive, ());
        let next = lock.request(blocks(0, 8), Shared, ());
        drop(writer);
        assert!(next.is_granted());
        drop((reader, next));
        assert_eq!(lock.in_flight(), 0);
    }

    #[test]
    fn drain_waits_only_for_earlier_requests_of_the_selected_owners() {
        let (lock, log) = (RangeLock::default(), WakeLog::default());
        let other = lock.request(blocks(0, 1), Exclusive, "other");
        let earlier = lock.request(blocks(8, 1), Exclusive, "victim");
        let mut drain = Box::pin(lock.drain(|owner| owner == "victim"));
        assert!(poll_with(&mut drain, &log.waker(1)).is_pending());
        let later = lock.request(blocks(16, 1), Exclusive, "victim");
        drop(earlier);
        assert_eq!(log.take(), [1]);
        assert!(poll(&mut drain).is_ready());
        drop((other, later));
    }

    #[test]
    fn granted_wakes_only_the_unblocked_task() {
        let (lock, log) = (RangeLock::default(), WakeLog::default());
        let holder = lock.request(blocks(0, 8), Exclusive, ());
        let mut waiters = [1, 2].map(|number| {
            let mut waiter = Box::pin(lock.request(blocks(0, 8), Exclusive, ()).granted());
            assert!(poll_with(&mut waiter, &log.waker(number)).is_pending());
            waiter
        });
        drop(holder);
        assert_eq!(log.take(), [1]);
        assert!(poll(&mut waiters[0]).is_ready());
        assert_eq!(log.take(), [2], "the guard was dropped immediately");
    }

    #[test]
    fn acquire_wakes_tasks_in_the_order_in_which_they_began_to_wait() {
        let (lock, log) = (RangeLock::default(), WakeLog::default());
        let Poll::Ready(holder) = poll(&mut acquire(&lock, &[range(0, 8, Exclusive)])) else {
            panic!("the table is empty")
        };
        // Vacant entries are reused in reverse, so that table order differs from arrival order.
        drop([0, 1, 2].map(|first| lock.request(blocks(first, 1), Shared, ())));
        let ranges = [range(0, 8, Shared)];
        let _waiters = [1, 2, 3].map(|number| {
            let mut waiter = acquire(&lock, &ranges);
            assert!(poll_with(&mut waiter, &log.waker(number)).is_pending());
            waiter
        });
        lock.release(holder);
        assert_eq!(log.take(), [1, 2, 3]);
    }

    #[test]
    fn a_request_waits_only_for_earlier_conflicts() {
        let lock = RangeLock::default();
        let ranges = [
            [range(0, 8, Shared)],
            [range(4, 9, Shared)],
            [range(8, 9, Exclusive)],
            [range(8, 10, Shared)],
            [LockRange { volume: 2, ..range(0, 9, Exclusive) }],
        ];
        let [mut first, mut second, mut exclusive, mut last, mut other] =
            ranges.each_ref().map(|ranges| acquire(&lock, ranges));
        let Poll::Ready(first) = poll(&mut first) else { panic!("the table is empty") };
        let Poll::Ready(second) = poll(&mut second) else { panic!("both are shared") };
        assert!(poll(&mut other).is_ready(), "another volume");
        assert!(poll(&mut exclusive).is_pending());
        assert!(poll(&mut last).is_pending(), "queued behind an exclusive waiter");
        lock.release(first);
        assert!(poll(&mut exclusive).is_pending(), "a ticket holds its lock");
        lock.release(second);
        let Poll::Ready(exclusive) = poll(&mut exclusive) else { panic!("no earlier lock") };
        assert!(poll(&mut last).is_pending());
        lock.release(exclusive);
        assert!(poll(&mut last).is_ready());
    }

    #[test]
    fn a_cancelled_waiter_blocks_no_request() {
        let lock = RangeLock::default();
        assert!(poll(&mut acquire(&lock, &[range(0, 8, Exclusive)])).is_ready());
        let both = [range(0, 1, Exclusive), range(20, 30, Exclusive)];
        let mut cancelled = acquire(&lock, &both);
        assert!(poll(&mut cancelled).is_pending());
        assert!(!lock.is_available(range(20, 21, Shared)));
        drop(cancelled);
        assert!(poll(&mut acquire(&lock, &[range(20, 21, Shared)])).is_ready());
    }

    #[test]
    #[should_panic(expected = "a range lock is released once")]
    fn a_ticket_cannot_be_released_twice() {
        let lock = RangeLock::default();
        let ticket = lock.request(blocks(0, 1), Shared, ()).into_ticket();
        lock.release(ticket);
        lock.release(ticket);
    }

    fn any_range() -> impl Strategy<Value = LockRange> {
        let mode = prop_oneof![Just(Shared), Just(Exclusive)];
        // Some ranges are far apart, some share the counters of the filter, and a few are too long for the filter.
        let first = prop_oneof![0..20_u64, 0..400_u64, 16_370..16_420_u64];
        (0..2_u32, first, prop_oneof![30 => 1..6_u64, 1 => 20..50_u64], mode)
            .prop_map(|(volume, first, count, mode)| LockRange { volume, first, end: first + count, mode })
    }

    fn conflict(a: &LockRange, b: &LockRange) -> bool {
        a.volume == b.volume && a.first < b.end && b.first < a.end && (a.mode, b.mode) != (Shared, Shared)
    }

    proptest! {
        /// Checks the definition: a request is granted exactly when no earlier live request conflicts.
        #[test]
        fn grants_follow_the_order_of_arrival(
            steps in prop::collection::vec(
                (prop::bool::weighted(0.6), prop::collection::vec(any_range(), 1..3), any::<usize>()),
                1..120,
            )
        ) {
            let lock = RangeLock::default();
            let mut live: Vec<(Vec<LockRange>, LockGuard<'_>)> = Vec::new();
            for (arrives, ranges, pick) in steps {
                let is_taken = live.iter().flat_map(|(held, _)| held).any(|held| conflict(held, &ranges[0]));
                prop_assert_eq!(lock.is_available(ranges[0]), !is_taken);
                if arrives || live.is_empty() {
                    let guard = lock.enqueue(ranges.iter().copied(), ());
                    live.push((ranges, guard));
                } else {
                    // Release granted and waiting requests alike.
                    drop(live.remove(pick % live.len()));
                }
                for (index, (ranges, guard)) in live.iter().enumerate() {
                    let mut earlier = live[..index].iter().flat_map(|(ranges, _)| ranges);
                    let is_blocked = earlier.any(|other| ranges.iter().any(|own| conflict(own, other)));
                    prop_assert_eq!(guard.is_granted(), !is_blocked);
                }
            }
            live.clear();
            prop_assert_eq!(lock.in_flight(), 0);
        }
    }
}
