//! Reference counts of reflinked blocks: the number of reflinks to each, and whether its original block still
//! references it.
//!
//! A segment's live count includes each stored block once, however many references it has
//! ([`crate::lane::state::segment_table`]). A block without reflinks has no entry here and is live while its
//! original references it. A reflinked block has an entry until its last reflink is released. The
//! configuration limits the number of entries; beyond it, copies fall back to copying data.
//!
//! Changes before and after a checkpoint barrier can be reported in any order, because the entry that a write
//! replaced may be discovered late. Both counts are therefore [`Counter`]s, and liveness is derived
//! separately for each side of the barrier.

use std::collections::BTreeMap;

use crate::format::checkpoint::ReflinkRecord;
use crate::lane::state::barrier_counter::Counter;
use crate::map::{Address, Entry};

/// The reference counts of all reflinked blocks.
#[derive(Default)]
pub struct ReflinkCounts(BTreeMap<Address, Block>);

struct Block {
    granules: u8,
    /// 1 while the block that the data was written to references it in any version, then 0.
    original: Counter,
    /// The number of reflinks.
    copies: Counter,
}

/// The change in the number of live stored blocks, before and after the checkpoint barrier.
pub type Change = (i64, i64);

impl Block {
    /// Returns whether the stored block is live at the barrier, and whether it is live now.
    fn live(&self) -> (bool, bool) {
        let at_barrier = self.original.at_barrier() + self.copies.at_barrier();
        (at_barrier > 0, self.original.now() + self.copies.now() > 0)
    }

    fn change(&mut self, is_copy: bool, by: i64, within: bool) -> Change {
        let before = self.live();
        let counter = if is_copy { &mut self.copies } else { &mut self.original };
        counter.add(by, within);
        let after = self.live();
        let at_barrier = i64::from(after.0) - i64::from(before.0);
        (at_barrier, i64::from(after.1) - i64::from(before.1) - at_barrier)
    }

    /// Returns true if the block has no reflinks, neither now nor at the running checkpoint's barrier.
    fn is_over(&self) -> bool {
        self.copies.at_barrier() == 0 && self.copies.now() == 0
    }
}

impl ReflinkCounts {
    /// Returns the number of tracked blocks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if the block at `address` is tracked.
    #[must_use]
    pub fn contains(&self, address: Address) -> bool {
        !self.0.is_empty() && self.0.contains_key(&address)
    }

    /// Returns true if the block at `address` currently has a reflink.
    #[must_use]
    pub fn has_copies(&self, address: Address) -> bool {
        self.0.get(&address).is_some_and(|block| block.copies.now() > 0)
    }

    /// Returns the number of references to the block at `address`; 1 if it is not tracked.
    #[must_use]
    pub fn holders(&self, address: Address) -> i64 {
        self.0.get(&address).map_or(1, |block| block.original.now() + block.copies.now())
    }

    /// Adds a reflink to the block of `entry`. `within` is true if the reflink precedes the checkpoint
    /// barrier, and `written_within` if the write of the block does.
    pub fn take(&mut self, entry: Entry, within: bool, written_within: bool) -> Change {
        let block = self.0.entry(entry.address()).or_insert_with(|| {
            let mut original = Counter::default();
            original.add(1, written_within);
            Block { granules: entry.granules(), original, copies: Counter::default() }
        });
        block.change(true, 1, within)
    }

    /// Drops the reference `entry`, whether a reflink or the original. Returns `None` if the block is not
    /// tracked.
    pub fn release(&mut self, entry: Entry, within: bool) -> Option<Change> {
        if self.0.is_empty() {
            return None;
        }
        let block = self.0.get_mut(&entry.address())?;
        let change = block.change(entry.is_reflink(), -1, within);
        if block.is_over() {
            self.0.remove(&entry.address());
        }
        Some(change)
    }

    /// Folds the changes after the barrier into the base counts, once the checkpoint is durable or aborted.
    pub fn settle(&mut self) {
        self.0.retain(|_, block| {
            block.original.settle();
            block.copies.settle();
            !block.is_over()
        });
    }

    /// Returns the reference counts at the barrier, for the running checkpoint to persist.
    pub fn at_barrier(&self) -> impl Iterator<Item = ReflinkRecord> {
        let kept = self.0.iter().filter(|(_, block)| block.copies.at_barrier() > 0);
        kept.map(|(&address, block)| ReflinkRecord {
            address,
            granules: block.granules,
            original: block.original.at_barrier() > 0,
            count: block.copies.at_barrier() as u32,
        })
    }

    /// Returns the current counts of all tracked blocks: (address, original references, reflinks).
    pub fn all(&self) -> impl Iterator<Item = (Address, i64, i64)> {
        self.0.iter().map(|(&address, block)| (address, block.original.now(), block.copies.now()))
    }

    /// Adds a block loaded from a checkpoint.
    pub fn restore(&mut self, record: ReflinkRecord) {
        let (original, copies) = (Counter::of(i64::from(record.original)), Counter::of(record.count.into()));
        self.0.insert(record.address, Block { granules: record.granules, original, copies });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Birth;
    use crate::ids::SegmentId;
    use proptest::prelude::*;

    fn entry() -> Entry {
        Entry::new(Address { segment: SegmentId(3), position: 64 }, 64, 1, Birth(1))
    }

    /// A reference count change. Liveness on each side of the barrier must not depend on the reporting order.
    #[derive(Clone, Copy, Debug)]
    enum DeltaEvent {
        Copy,
        ReleaseCopy(bool),
        ReleaseOriginal(bool),
    }

    proptest! {
        #[test]
        fn a_stored_block_is_live_while_it_is_referenced(
            event in proptest::collection::vec(prop_oneof![
                Just(DeltaEvent::Copy), any::<bool>().prop_map(DeltaEvent::ReleaseCopy), any::<bool>().prop_map(DeltaEvent::ReleaseOriginal)
            ], 1..12),
            cut in 0usize..12,
            late in any::<u16>(),
        ) {
            let mut shared = ReflinkCounts::default();
            // The block was written before the barrier, so it starts out live on both sides.
            let mut live = (1, 0);
            let (mut original, mut copies) = (1, 0);
            let mut later = Vec::new();
            let mut held_at_barrier = None;
            for (at, event) in event.into_iter().enumerate() {
                if at == cut { held_at_barrier = Some((original, copies)); }
                let within = at < cut;
                let mut note = |change: Change| { live.0 += change.0; live.1 += change.1; };
                let (released, held_back) = match event {
                    DeltaEvent::Copy if original + copies > 0 => {
                        note(shared.take(entry(), within, true));
                        copies += 1;
                        continue;
                    }
                    DeltaEvent::ReleaseCopy(late) if copies > 0 => { copies -= 1; (entry().reflinked(Birth(2)), late) }
                    DeltaEvent::ReleaseOriginal(late) if original > 0 => { original -= 1; (entry(), late) }
                    _ => continue,
                };
                if held_back && within && late & (1 << at) != 0 {
                    later.push(released);
                } else {
                    note(shared.release(released, within).unwrap_or(if within { (-1, 0) } else { (0, -1) }));
                }
            }
            for released in later {
                let change = shared.release(released, true).unwrap_or((-1, 0));
                live.0 += change.0;
                live.1 += change.1;
            }
            let at_barrier = held_at_barrier.unwrap_or((original, copies));
            prop_assert_eq!(live.0, i64::from(at_barrier.0 + at_barrier.1 > 0));
            prop_assert_eq!(live.0 + live.1, i64::from(original + copies > 0));
            let kept: Vec<_> = shared.at_barrier().map(|kept| (i64::from(kept.original), i64::from(kept.count))).collect();
            prop_assert_eq!(kept, if at_barrier.1 > 0 { vec![at_barrier] } else { vec![] });
            shared.settle();
            prop_assert_eq!(shared.len(), usize::from(copies > 0));
            prop_assert!(shared.all().all(|found| found == (entry().address(), original, copies)));
        }
    }
}
