//! Range locks, which serialize overlapping commands.
//!
//! Reads lock a range shared and writes lock it exclusively. A request waits for exactly the earlier
//! conflicting requests that it overlaps. The order is therefore FIFO per block and free of starvation, and
//! because every wait points to an earlier request there is no deadlock. Each request counts its blockers;
//! releasing a request decrements the counts of later ones.
//!
//! The steady state allocates nothing. Conflict detection is a linear scan over the requests in flight, which
//! are few (the sum of the queue depths) and contiguous in memory.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use ashlar_env::reservation::HostId;
use ashlar_env::units::BlockRange;

/// The lock mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// Compatible with other shared locks.
    Shared,
    /// Conflicts with every overlapping lock.
    Exclusive,
}

/// The range lock table of one volume.
#[derive(Default)]
pub struct RangeLocks {
    table: RefCell<Table>,
}

#[derive(Default)]
struct Table {
    /// The range of each request. A vacant entry is empty and overlaps nothing. Stored separately from
    /// `requests` because every new request scans it.
    spans: Vec<Span>,
    requests: Vec<Request>,
    vacant: Vec<u32>,
    next_sequence: u64,
    /// How many requests are waiting.
    waiting: usize,
    /// Tasks waiting for earlier requests to drain.
    drains: Vec<Waker>,
}

#[derive(Clone, Copy)]
struct Span {
    first: u64,
    end: u64,
}

struct Request {
    /// Arrival order.
    sequence: u64,
    /// The number of earlier conflicting requests; 0 means that the lock is granted.
    blockers: u32,
    hold: Hold,
    host: HostId,
    waker: Option<Waker>,
}

const VACANT: Span = Span { first: 0, end: 0 };

impl Span {
    fn overlaps(self, other: Self) -> bool {
        self.first < other.end && other.first < self.end
    }
}

impl Table {
    /// Inserts a request. Returns its index and its number of blockers.
    fn enter(&mut self, span: Span, hold: Hold, host: HostId) -> (u32, u32) {
        let mut blockers = 0;
        for (other, request) in self.spans.iter().zip(&self.requests) {
            if span.overlaps(*other) && (hold == Hold::Exclusive || request.hold == Hold::Exclusive) {
                blockers += 1;
            }
        }
        self.waiting += usize::from(blockers > 0);
        let request = Request { sequence: self.next_sequence, blockers, hold, host, waker: None };
        self.next_sequence += 1;
        if let Some(at) = self.vacant.pop() {
            self.spans[at as usize] = span;
            self.requests[at as usize] = request;
            return (at, blockers);
        }
        let at = self.spans.len() as u32;
        self.spans.push(span);
        self.requests.push(request);
        self.vacant.reserve(self.spans.len());
        (at, blockers)
    }

    /// Decrements the blocker counts from index `*from` on for the released range `left`. Stops at the first
    /// request that becomes granted and has a waker, and returns that waker.
    fn unblock_next(&mut self, left: Span, hold: Hold, sequence: u64, from: &mut usize) -> Option<Waker> {
        while *from < self.spans.len() {
            let at = *from;
            *from += 1;
            let request = &mut self.requests[at];
            let was_blocked = left.overlaps(self.spans[at])
                && request.sequence > sequence
                && (hold == Hold::Exclusive || request.hold == Hold::Exclusive);
            if !was_blocked {
                continue;
            }
            request.blockers -= 1;
            if request.blockers == 0 {
                self.waiting -= 1;
                if let Some(waker) = request.waker.take() {
                    return Some(waker);
                }
            }
        }
        None
    }
}

impl RangeLocks {
    /// Requests a lock on `range`. The request is queued immediately, without being polled. Dropping the
    /// returned guard cancels or releases it.
    #[must_use]
    pub fn request(&self, range: BlockRange, hold: Hold, host: HostId) -> Held<'_> {
        let span = Span { first: range.first().0, end: range.end().0 };
        let (at, blockers) = self.table.borrow_mut().enter(span, hold, host);
        Held { locks: self, at, at_once: blockers == 0 }
    }

    /// Waits until all current requests of `hosts` (sorted ascending) have been released.
    pub fn drain(&self, hosts: &[HostId]) -> impl Future<Output = ()> {
        self.drain_those(|host| hosts.binary_search(&host).is_ok())
    }

    /// Waits until all current requests have been released.
    pub fn settle(&self) -> impl Future<Output = ()> {
        self.drain_those(|_| true)
    }

    fn drain_those(&self, is_one: impl Fn(HostId) -> bool) -> impl Future<Output = ()> {
        let before = self.table.borrow().next_sequence;
        poll_fn(move |cx| {
            let mut table = self.table.borrow_mut();
            let busy = table.spans.iter().zip(&table.requests).any(|(span, request)| {
                span.first < span.end && request.sequence < before && is_one(request.host)
            });
            if !busy {
                return Poll::Ready(());
            }
            if !table.drains.iter().any(|waker| waker.will_wake(cx.waker())) {
                table.drains.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }

    /// Returns the number of granted and waiting requests. For tests and metrics.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        let table = self.table.borrow();
        table.spans.len() - table.vacant.len()
    }

    fn leave(&self, at: u32) {
        let (span, hold, sequence, mut waiting) = {
            let mut table = self.table.borrow_mut();
            let span = std::mem::replace(&mut table.spans[at as usize], VACANT);
            table.vacant.push(at);
            let request = &mut table.requests[at as usize];
            request.waker = None;
            let (hold, sequence, blocked) = (request.hold, request.sequence, request.blockers > 0);
            table.waiting -= usize::from(blocked);
            if table.waiting == 0 && table.drains.is_empty() {
                return;
            }
            (span, hold, sequence, table.waiting > 0)
        };
        // No borrow is held while a waker runs, because it may re-enter the table.
        let mut from = 0;
        while waiting {
            let next = self.table.borrow_mut().unblock_next(span, hold, sequence, &mut from);
            match next {
                Some(waker) => waker.wake(),
                None => waiting = false,
            }
        }
        if !self.table.borrow().drains.is_empty() {
            let drains = std::mem::take(&mut self.table.borrow_mut().drains);
            drains.into_iter().for_each(Waker::wake);
        }
    }
}

/// A range lock guard, granted or still waiting. Dropping it releases the lock or cancels the request.
pub struct Held<'a> {
    locks: &'a RangeLocks,
    at: u32,
    /// True if the lock was granted without waiting.
    at_once: bool,
}

impl Held<'_> {
    /// Returns true if the lock is granted.
    #[must_use]
    pub fn is_granted(&self) -> bool {
        self.at_once || self.locks.table.borrow().requests[self.at as usize].blockers == 0
    }

    /// Waits until the lock is granted.
    pub async fn granted(self) -> Self {
        Granted { held: &self }.await;
        self
    }
}

struct Granted<'h, 'a> {
    held: &'h Held<'a>,
}

impl Future for Granted<'_, '_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut table = self.held.locks.table.borrow_mut();
        let request = &mut table.requests[self.held.at as usize];
        if request.blockers == 0 {
            return Poll::Ready(());
        }
        match &mut request.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.locks.leave(self.at);
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::units::Lba;
    use proptest::prelude::*;

    use super::*;

    fn range(first: u64, blocks: u64) -> BlockRange {
        BlockRange::new(Lba(first), blocks).unwrap()
    }

    const HOST: HostId = HostId([1; 16]);

    #[test]
    fn readers_share_and_a_writer_excludes() {
        let locks = RangeLocks::default();
        let a = locks.request(range(0, 8), Hold::Shared, HOST);
        let b = locks.request(range(4, 8), Hold::Shared, HOST);
        let writer = locks.request(range(7, 1), Hold::Exclusive, HOST);
        let apart = locks.request(range(100, 1), Hold::Exclusive, HOST);
        assert!(a.is_granted() && b.is_granted() && apart.is_granted() && !writer.is_granted());
        drop(a);
        assert!(!writer.is_granted());
        drop(b);
        assert!(writer.is_granted());
    }

    #[test]
    fn a_stream_of_readers_does_not_starve_a_writer() {
        let locks = RangeLocks::default();
        let first = locks.request(range(0, 8), Hold::Shared, HOST);
        let writer = locks.request(range(0, 8), Hold::Exclusive, HOST);
        let second = locks.request(range(0, 8), Hold::Shared, HOST);
        assert!(!second.is_granted(), "it came after the writer");
        drop(first);
        assert!(writer.is_granted() && !second.is_granted());
        drop(writer);
        assert!(second.is_granted());
    }

    #[test]
    fn a_cancelled_request_unblocks_the_next() {
        let locks = RangeLocks::default();
        let reader = locks.request(range(0, 8), Hold::Shared, HOST);
        let writer = locks.request(range(0, 8), Hold::Exclusive, HOST);
        let next = locks.request(range(0, 8), Hold::Shared, HOST);
        drop(writer);
        assert!(next.is_granted());
        drop((reader, next));
        assert_eq!(locks.in_flight(), 0);
    }

    #[test]
    fn drain_waits_only_for_earlier_requests_of_the_given_hosts() {
        let locks = RangeLocks::default();
        let victim = HostId([2; 16]);
        let other = locks.request(range(0, 1), Hold::Exclusive, HOST);
        let held = locks.request(range(8, 1), Hold::Exclusive, victim);
        let hosts = [victim];
        let mut drain = std::pin::pin!(locks.drain(&hosts));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(drain.as_mut().poll(&mut cx).is_pending());
        let later = locks.request(range(16, 1), Hold::Exclusive, victim);
        drop(held);
        assert!(drain.as_mut().poll(&mut cx).is_ready());
        drop((other, later));
    }

    proptest! {
        /// Checks the definition: a request is granted exactly when no earlier live request conflicts.
        #[test]
        fn grants_follow_the_order_of_arrival(
            steps in proptest::collection::vec((any::<bool>(), 0..20_u64, 1..6_u64, any::<bool>(), any::<usize>()), 1..120)
        ) {
            let locks = RangeLocks::default();
            let mut live: Vec<(BlockRange, Hold, Held<'_>)> = Vec::new();
            for (arrive, first, blocks, shared, pick) in steps {
                if arrive || live.is_empty() {
                    let hold = if shared { Hold::Shared } else { Hold::Exclusive };
                    live.push((range(first, blocks), hold, locks.request(range(first, blocks), hold, HOST)));
                } else {
                    // Release granted and waiting requests alike.
                    let at = pick % live.len();
                    live.remove(at);
                }
                for (at, (span, hold, held)) in live.iter().enumerate() {
                    let blocked = live[..at].iter().any(|(earlier, other, _)| {
                        earlier.overlaps(*span) && (*hold == Hold::Exclusive || *other == Hold::Exclusive)
                    });
                    prop_assert_eq!(held.is_granted(), !blocked);
                }
            }
            live.clear();
            prop_assert_eq!(locks.in_flight(), 0);
        }
    }
}
