//! Background discard of freed slots, one at a time. Only a slot's data area is
//! discarded, not its headers. A failed discard is harmless, because nothing relies on the contents of a
//! discarded range.
//!
//! Space that is about to be rewritten needs no discard. In a file it stays allocated, so that appends do not wait for the
//! file system. Freed slots are therefore reused first, and a store retains a few of them. A store in a file retains as
//! many as it has recently allocated, because a checkpoint frees many slots at once.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::units::ByteRange;
use ashlar_env::{Disk, Env};

use super::StoreInner;
use super::saved_table::HeaderAccess;

/// The number of free slots that an idle store leaves undiscarded, capped at 1/16 of the device's slots.
const RETAINED_MIN: u32 = 8;

/// The number that a busy store in a file leaves undiscarded at most.
const RETAINED_MAX: usize = 256;

/// The time for which an allocation counts as recent.
const RECENT: Duration = Duration::from_secs(10);

/// Records that a slot was allocated.
pub(super) fn count_allocation<E: Env, D>(inner: &StoreInner<E, D>) {
    let times = &mut inner.table.borrow_mut().allocated_at;
    if times.len() == RETAINED_MAX {
        times.pop_front();
    }
    times.push_back(inner.env.now());
}

/// Returns `slot` to the free lists. Its free header must be durable.
pub(super) fn release<E: Env, D: Disk>(inner: &Rc<StoreInner<E, D>>, slot: u32) {
    inner.table.borrow_mut().undiscarded.push_back(slot);
    start(inner);
    inner.released.notify();
}

/// Starts to discard the free slots that are not retained, unless that is under way.
pub(super) fn start<E: Env, D: Disk>(inner: &Rc<StoreInner<E, D>>) {
    if inner.table.borrow().discarding.is_none()
        && let Some(slot) = claim_next(inner)
    {
        inner.env.spawn(discard_from(Rc::clone(inner), slot));
    }
}

/// Returns the next slot to discard, and records it in the table.
fn claim_next<E: Env, D: Disk>(inner: &StoreInner<E, D>) -> Option<u32> {
    let geometry = inner.superblock.get().geometry;
    let now = inner.env.now();
    let mut table = inner.table.borrow_mut();
    let recent = table.allocated_at.len() - table.allocated_at.partition_point(|at| at.plus(RECENT) <= now);
    // Other files must not run out of space meanwhile.
    let affordable = inner.backing.spare_bytes() / 4 / u64::from(geometry.chunk_bytes());
    let retained = recent.min(affordable as usize).max((geometry.slots / 16).min(RETAINED_MIN) as usize);
    // A closed store has its table in free slots.
    let is_closed = inner.header_access.get() == HeaderAccess::Closed;
    let is_due = table.undiscarded.len() > retained && !inner.device.is_failed() && !is_closed;
    table.discarding = table.undiscarded.pop_front_if(|_| is_due);
    table.discarding
}

/// Returns the data area of `slot`, shrunk to the discard granularity, or `None` if nothing can be discarded.
pub(super) fn range<E, D: Disk>(inner: &StoreInner<E, D>, slot: u32) -> Option<ByteRange> {
    let geometry = &inner.superblock.get().geometry;
    let info = inner.device.disk.info();
    let granule =
        u64::from(info.discard_granularity_bytes).checked_next_multiple_of(info.block_bytes.into())?;
    if granule == 0 {
        return None;
    }
    let start = geometry.data_start(slot).next_multiple_of(granule);
    let end = geometry.slot_start(slot + 1) / granule * granule;
    (start < end).then_some(ByteRange { start, len: end - start })
}

/// Discards the claimed slot `first`, and then all others that are not retained.
async fn discard_from<E: Env, D: Disk>(inner: Rc<StoreInner<E, D>>, first: u32) {
    let mut next = Some(first);
    while let Some(slot) = next {
        if let (Some(range), false) = (range(&inner, slot), inner.device.is_failed()) {
            let _ = inner.device.disk.discard(range).await;
        }
        inner.table.borrow_mut().free.push(Reverse(slot));
        next = claim_next(&inner);
        inner.released.notify();
    }
}
