//! Background discard of freed slots, one at a time, before they are reused. Only a slot's data area is
//! discarded, not its headers. A failed discard is harmless, because nothing relies on the contents of a
//! discarded range.
//!
//! A few slots are left undiscarded and are reused first. Space that is about to be rewritten needs no
//! discard, and in a file it stays allocated, which avoids the block allocation of a write to a hole.

use std::cmp::Reverse;
use std::rc::Rc;

use ashlar_env::units::ByteRange;
use ashlar_env::{Disk, Env};

use super::StoreInner;

/// Maximum number of free slots left undiscarded, capped at 1/16 of the device's slots.
const UNDISCARDED_MAX: u32 = 8;

/// Returns `slot` to the free lists. Its free header must be durable.
pub(crate) fn release<E: Env, D: Disk>(inner: &Rc<StoreInner<E, D>>, slot: u32) {
    let mut table = inner.table.borrow_mut();
    if table.undiscarded.len() < (inner.superblock.get().geometry.slots / 16).min(UNDISCARDED_MAX) as usize {
        table.undiscarded.push(slot);
    } else if range(inner, slot).is_none() || inner.device.is_failed() {
        table.free.push(Reverse(slot));
    } else {
        table.discarding.push_back(slot);
        if table.discarding.len() == 1 {
            let worker = Rc::clone(inner);
            inner.env.spawn(discard_all(worker));
        }
    }
    drop(table);
    inner.released.notify();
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

/// Discards slots until the queue is empty. A slot stays in the queue while its discard is in flight.
async fn discard_all<E, D: Disk>(inner: Rc<StoreInner<E, D>>) {
    loop {
        let Some(&slot) = inner.table.borrow().discarding.front() else { return };
        if let (Some(range), false) = (range(&inner, slot), inner.device.is_failed()) {
            let _ = inner.device.disk.discard(range).await;
        }
        let mut table = inner.table.borrow_mut();
        table.discarding.pop_front();
        table.free.push(Reverse(slot));
        drop(table);
        inner.released.notify();
    }
}
