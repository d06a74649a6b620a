//! Range locks for modifying operations in flight.
//!
//! Whole-block writes take shared locks, because the log orders them. Three cases need an exclusive lock: a
//! partial-block write is a read-modify-write, so no other write to the block may intervene; a reflink's
//! source blocks must not be released before it takes its references; and a resize must not race with writes
//! beyond the new end.
//!
//! A guard stays locked until the operation's log records are applied, even if its future is dropped.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::Buf;
use ashlar_env::sync::{LockMode, LockRange, LockTicket, RangeLock, WaitList};

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::lane::Inner;
use crate::lane::state::VolumeNumber;
use crate::log::{Append, Op};

/// The range locks of a lane.
#[derive(Default)]
pub(crate) struct RangeLocks {
    table: RangeLock,
    /// The locks of operations dropped in flight, each with a log append that completes once all earlier ones
    /// are applied.
    orphans: RefCell<Vec<(LockTicket, Append)>>,
    /// Wakes the task that releases them.
    orphaned: WaitList,
}

impl RangeLocks {
    /// Returns true if no held or awaited lock conflicts with `range`.
    pub(crate) fn is_available(&self, range: LockRange) -> bool {
        self.table.is_available(range)
    }

    /// Returns the number of locks held or awaited, and how many of them belong to dropped operations.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.table.in_flight(), self.orphans.borrow().len())
    }

    /// Wakes the task that releases orphaned locks, so that it sees that the lane has stopped.
    pub(crate) fn wake(&self) {
        self.orphaned.notify();
    }
}

/// A range lock guard. An operation that runs to completion must call [`Self::end`].
#[must_use = "the range lock is released when this is dropped"]
pub(crate) struct RangeGuard<E: Env, C: Chunks> {
    inner: Rc<Inner<E, C>>,
    ticket: LockTicket,
    ended: bool,
}

impl<E: Env, C: Chunks> RangeGuard<E, C> {
    /// Locks the blocks `first..end` of `volume`, exclusively or shared.
    pub async fn lock(
        inner: &Rc<Inner<E, C>>,
        volume: VolumeNumber,
        (first, end): (u64, u64),
        exclusive: bool,
    ) -> Self {
        let mode = if exclusive { LockMode::Exclusive } else { LockMode::Shared };
        Self::lock_all(inner, &[LockRange { volume, first, end, mode }]).await
    }

    /// Locks several ranges at once.
    pub async fn lock_all(inner: &Rc<Inner<E, C>>, ranges: &[LockRange]) -> Self {
        let ticket = inner.range_locks.table.acquire(ranges, ()).await.into_ticket();
        Self { inner: Rc::clone(inner), ticket, ended: false }
    }

    /// Releases the lock of an operation that has nothing left in flight, and passes `result` through.
    pub fn end<T>(mut self, result: T) -> T {
        self.ended = true;
        result
    }
}

impl<E: Env, C: Chunks> Drop for RangeGuard<E, C> {
    fn drop(&mut self) {
        let inner = &self.inner;
        if self.ended || inner.check().is_err() || inner.config.planted.unlock_early() {
            return inner.range_locks.table.release(self.ticket);
        }
        // The operation's log records may still be applied, and a later read-modify-write must see them.
        let after = inner.log().append(Op::Control(Buf::from_heap(Control::Noop.encode().into())));
        inner.range_locks.orphans.borrow_mut().push((self.ticket, after));
        inner.range_locks.orphaned.notify();
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Releases the range locks of dropped operations, until the lane is closed or has failed.
    pub(crate) async fn release_orphaned_locks(self: Rc<Self>) {
        loop {
            let has_work = || !self.range_locks.orphans.borrow().is_empty() || self.check().is_err();
            self.range_locks.orphaned.wait_until(has_work).await;
            let next = self.range_locks.orphans.borrow_mut().pop();
            match next {
                // Either the records are applied or the log has failed; in both cases nothing is left in
                // flight.
                Some((ticket, after)) => {
                    let _ = after.await;
                    self.range_locks.table.release(ticket);
                }
                None => return,
            }
        }
    }
}
