//! Range locks for modifying operations in flight. Three cases need exclusion: a partial-block write is a
//! read-modify-write, so no other write to the block may intervene; a reflink's source blocks must not be
//! released before it takes its references; and a resize must not race with writes beyond the new end.
//!
//! Locks are granted in FIFO order. An operation waits only for earlier ones and requests all of its ranges
//! at once, so there is neither starvation nor deadlock.

use std::cell::RefCell;

use ashlar_env::sync::WaitList;
use smallvec::SmallVec;

use crate::lane::state::VolumeNumber;

/// The range lock table: operations in flight, and those that wait.
#[derive(Default)]
pub struct Ranges {
    table: RefCell<Table>,
    left: WaitList,
}

#[derive(Default)]
struct Table {
    /// Lock requests, indexed by slot.
    changes: Vec<Option<Change>>,
    /// Unused slots.
    free: Vec<usize>,
    /// The number of requests so far.
    came: u64,
    /// The number of requests with an exclusive range. While it is 0, conflict checks are skipped.
    exclusive: usize,
}

/// The blocks `first..end` of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    /// The volume's number.
    pub volume: VolumeNumber,
    /// The first block.
    pub first: u64,
    /// The block after the last.
    pub end: u64,
    /// True for an exclusive lock. Whole-block writes take shared locks, because the log orders them.
    pub exclusive: bool,
}

struct Change {
    /// The arrival order.
    order: u64,
    ranges: SmallVec<[Range; 2]>,
}

/// Identifies a request in the lock table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    order: u64,
    at: usize,
}

impl Change {
    fn is_exclusive(&self) -> bool {
        self.ranges.iter().any(|range| range.exclusive)
    }

    fn conflicts(&self, other: &Self) -> bool {
        self.ranges.iter().any(|range| other.ranges.iter().any(|other| range.conflicts(other)))
    }
}

impl Table {
    fn add(&mut self, ranges: SmallVec<[Range; 2]>) -> Ticket {
        let change = Change { order: self.came, ranges };
        self.came += 1;
        self.exclusive += usize::from(change.is_exclusive());
        let order = change.order;
        match self.free.pop() {
            Some(at) => {
                self.changes[at] = Some(change);
                Ticket { order, at }
            }
            None => {
                self.changes.push(Some(change));
                Ticket { order, at: self.changes.len() - 1 }
            }
        }
    }

    fn remove(&mut self, ticket: Ticket) {
        let change = self.changes[ticket.at].take().expect("a range lock is released once");
        debug_assert_eq!(change.order, ticket.order, "a ticket refers to its own request");
        self.exclusive -= usize::from(change.is_exclusive());
        self.free.push(ticket.at);
    }

    /// Returns true if no earlier request conflicts with `ticket`.
    fn is_free(&self, ticket: Ticket) -> bool {
        if self.exclusive == 0 {
            return true;
        }
        let own = self.changes[ticket.at].as_ref().expect("a waiter is in the table");
        let mut before = self.changes.iter().flatten().filter(|other| other.order < ticket.order);
        !before.any(|other| own.conflicts(other))
    }
}

impl Range {
    fn conflicts(&self, other: &Self) -> bool {
        (self.exclusive || other.exclusive)
            && self.volume == other.volume
            && self.first < other.end
            && other.first < self.end
    }
}

/// A range lock guard, released on drop.
pub struct Held<'a> {
    ranges: &'a Ranges,
    ticket: Ticket,
}

impl Held<'_> {
    /// Detaches the lock from the guard. The caller must release it with [`Ranges::leave`].
    pub fn keep(self) -> Ticket {
        let ticket = self.ticket;
        std::mem::forget(self);
        ticket
    }
}

impl Ranges {
    /// Locks `ranges`, waiting until no earlier request conflicts with them.
    pub async fn enter(&self, ranges: SmallVec<[Range; 2]>) -> Held<'_> {
        let held = Held { ranges: self, ticket: self.table.borrow_mut().add(ranges) };
        self.left.wait_until(|| self.table.borrow().is_free(held.ticket)).await;
        held
    }

    /// Returns the number of requests, granted or waiting.
    pub fn len(&self) -> usize {
        let table = self.table.borrow();
        table.changes.len() - table.free.len()
    }

    /// Returns true if no granted or waiting request conflicts with `range`.
    pub fn may_change(&self, range: Range) -> bool {
        let table = self.table.borrow();
        let mut ranges = table.changes.iter().flatten().flat_map(|change| &change.ranges);
        table.exclusive == 0 || !ranges.any(|other| range.conflicts(other))
    }

    /// Releases the lock of `ticket`.
    pub fn leave(&self, ticket: Ticket) {
        self.table.borrow_mut().remove(ticket);
        self.left.notify();
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.ranges.leave(self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use smallvec::smallvec;

    use super::*;

    fn range(first: u64, end: u64, exclusive: bool) -> Range {
        Range { volume: 1, first, end, exclusive }
    }

    #[test]
    fn a_request_waits_only_for_earlier_conflicts() {
        let ranges = Ranges::default();
        let mut cx = Context::from_waker(Waker::noop());
        let mut writer = pin!(ranges.enter(smallvec![range(0, 8, false)]));
        let mut beside = pin!(ranges.enter(smallvec![range(4, 9, false)]));
        let mut part = pin!(ranges.enter(smallvec![range(8, 9, true)]));
        let mut after = pin!(ranges.enter(smallvec![range(8, 10, false)]));
        let mut other = pin!(ranges.enter(smallvec![Range { volume: 2, ..range(0, 9, true) }]));
        let std::task::Poll::Ready(writer) = writer.as_mut().poll(&mut cx) else {
            panic!("the table is empty")
        };
        let std::task::Poll::Ready(beside) = beside.as_mut().poll(&mut cx) else { panic!("both are shared") };
        assert!(other.as_mut().poll(&mut cx).is_ready(), "another volume");
        assert!(part.as_mut().poll(&mut cx).is_pending());
        assert!(after.as_mut().poll(&mut cx).is_pending(), "queued behind an exclusive waiter");
        drop(writer);
        assert!(part.as_mut().poll(&mut cx).is_pending());
        let ticket = beside.keep();
        assert!(part.as_mut().poll(&mut cx).is_pending(), "a detached lock is still held");
        ranges.leave(ticket);
        let std::task::Poll::Ready(part) = part.as_mut().poll(&mut cx) else { panic!("no earlier lock") };
        assert!(after.as_mut().poll(&mut cx).is_pending());
        drop(part);
        assert!(after.as_mut().poll(&mut cx).is_ready());
    }

    #[test]
    fn a_cancelled_waiter_blocks_no_request() {
        let ranges = Ranges::default();
        let mut cx = Context::from_waker(Waker::noop());
        let mut first = pin!(ranges.enter(smallvec![range(0, 8, true)]));
        let std::task::Poll::Ready(_first) = first.as_mut().poll(&mut cx) else {
            panic!("the table is empty")
        };
        {
            let mut goes = pin!(ranges.enter(smallvec![range(0, 1, true), range(20, 30, true)]));
            assert!(goes.as_mut().poll(&mut cx).is_pending());
        }
        assert!(pin!(ranges.enter(smallvec![range(20, 21, false)])).as_mut().poll(&mut cx).is_ready());
    }
}
