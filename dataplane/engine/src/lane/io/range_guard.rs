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
use crate::lane::base::Base;
use crate::lane::state::VolumeNumber;
use crate::log::{Append, Op};

/// A range lock guard. An operation that runs to completion must call [`Self::end`].
#[must_use = "the range lock is released when this is dropped"]
pub(crate) struct RangeGuard<'a, E: Env, C: Chunks> {
    locks: &'a RangeLocks<E, C>,
    ticket: LockTicket,
    ended: bool,
}

impl<E: Env, C: Chunks> RangeGuard<'_, E, C> {
    /// Releases the lock of an operation that has nothing left in flight, and passes `result` through.
    pub fn end<T>(mut self, result: T) -> T {
        self.ended = true;
        result
    }
}

impl<E: Env, C: Chunks> Drop for RangeGuard<'_, E, C> {
    fn drop(&mut self) {
        let RangeLocks { base, table, orphans, orphaned } = self.locks;
        if self.ended || base.check().is_err() || base.config.planted.unlock_early() {
            return table.release(self.ticket);
        }
        // The operation's log records may still be applied, and a later read-modify-write must see them.
        let after = base.log().append(Op::Control(Buf::from_heap(Control::Noop.encode().into())));
        orphans.borrow_mut().push((self.ticket, after));
        orphaned.notify();
    }
}

/// The range locks of a lane.
pub(crate) struct RangeLocks<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    table: RangeLock,
    /// The locks of operations dropped in flight, each with a log append that completes once all earlier ones
    /// are applied.
    orphans: RefCell<Vec<(LockTicket, Append)>>,
    /// Wakes the task that releases them.
    orphaned: Rc<WaitList>,
}

impl<E: Env, C: Chunks> RangeLocks<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>) -> Self {
        Self {
            base: Rc::clone(base),
            orphaned: base.new_wait_list(),
            table: RangeLock::default(),
            orphans: RefCell::default(),
        }
    }

    /// Locks the blocks `first..end` of `volume`, exclusively or shared.
    pub(crate) async fn lock(
        &self,
        volume: VolumeNumber,
        (first, end): (u64, u64),
        exclusive: bool,
    ) -> RangeGuard<'_, E, C> {
        let mode = if exclusive { LockMode::Exclusive } else { LockMode::Shared };
        self.lock_all(&[LockRange { volume, first, end, mode }]).await
    }

    /// Locks several ranges at once.
    pub(super) async fn lock_all(&self, ranges: &[LockRange]) -> RangeGuard<'_, E, C> {
        let ticket = self.table.acquire(ranges, ()).await.into_ticket();
        RangeGuard { locks: self, ticket, ended: false }
    }

    /// Returns true if no held or awaited lock conflicts with `range`.
    pub(crate) fn is_available(&self, range: LockRange) -> bool {
        self.table.is_available(range)
    }

    /// Returns the number of locks held or awaited, and how many of them belong to dropped operations.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.table.in_flight(), self.orphans.borrow().len())
    }

    /// Releases the range locks of dropped operations, until the lane is closed or has failed.
    pub(crate) async fn release_orphaned_locks(&self) {
        loop {
            let has_work = || !self.orphans.borrow().is_empty() || self.base.check().is_err();
            self.orphaned.wait_until(has_work).await;
            let next = self.orphans.borrow_mut().pop();
            match next {
                // Either the records are applied or the log has failed; in both cases nothing is left in
                // flight.
                Some((ticket, after)) => {
                    let _ = after.await;
                    self.table.release(ticket);
                }
                None => return,
            }
        }
    }
}
