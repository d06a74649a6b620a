//! Reference counts of reflinked blocks: the number of reflinks to each, and whether its original block still
//! references it.
//!
//! A segment's live count includes each stored block once, however many references it has
//! ([`super::segment_table`]). A block without reflinks has no entry here and is live while its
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
    reflinks: Counter,
}

/// The change in the number of live stored blocks, before and after the checkpoint barrier.
pub type Change = (i64, i64);

impl Block {
    /// Returns whether the stored block is live at the barrier, and whether it is live now.
    fn live(&self) -> (bool, bool) {
        let at_barrier = self.original.at_barrier() + self.reflinks.at_barrier();
        (at_barrier > 0, self.original.now() + self.reflinks.now() > 0)
    }

    fn change(&mut self, is_reflink: bool, by: i64, before_barrier: bool) -> Change {
        let before = self.live();
        let counter = if is_reflink { &mut self.reflinks } else { &mut self.original };
        counter.add(by, before_barrier);
        let after = self.live();
        let at_barrier = i64::from(after.0) - i64::from(before.0);
        (at_barrier, i64::from(after.1) - i64::from(before.1) - at_barrier)
    }

    /// Returns true if the block has no reflinks, neither now nor at the running checkpoint's barrier.
    fn is_unshared(&self) -> bool {
        self.reflinks.at_barrier() == 0 && self.reflinks.now() == 0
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
    pub fn has_reflinks(&self, address: Address) -> bool {
        self.0.get(&address).is_some_and(|block| block.reflinks.now() > 0)
    }

    /// Returns the number of references to the block at `address`; 1 if it is not tracked.
    #[must_use]
    pub fn reference_count(&self, address: Address) -> i64 {
        self.0.get(&address).map_or(1, |block| block.original.now() + block.reflinks.now())
    }

    /// Adds a reflink to the block of `entry`. `before_barrier` is true if the reflink precedes the
    /// checkpoint barrier, and `written_before_barrier` if the write of the block does.
    pub fn add_reflink(
        &mut self,
        entry: Entry,
        before_barrier: bool,
        written_before_barrier: bool,
    ) -> Change {
        let block = self.0.entry(entry.address()).or_insert_with(|| {
            let mut original = Counter::default();
            original.add(1, written_before_barrier);
            Block { granules: entry.granules(), original, reflinks: Counter::default() }
        });
        block.change(true, 1, before_barrier)
    }

    /// Drops the reference `entry`, whether a reflink or the original. Returns `None` if the block is not
    /// tracked.
    pub fn release(&mut self, entry: Entry, before_barrier: bool) -> Option<Change> {
        if self.0.is_empty() {
            return None;
        }
        let block = self.0.get_mut(&entry.address())?;
        let change = block.change(entry.is_reflink(), -1, before_barrier);
        if block.is_unshared() {
            self.0.remove(&entry.address());
        }
        Some(change)
    }

    /// Folds the changes after the barrier into the base counts, once the checkpoint is durable or aborted.
    pub fn fold(&mut self) {
        self.0.retain(|_, block| {
            block.original.fold();
            block.reflinks.fold();
            !block.is_unshared()
        });
    }

    /// Returns the reference counts at the barrier, for the running checkpoint to persist.
    pub fn at_barrier(&self) -> impl Iterator<Item = ReflinkRecord> {
        let persisted = self.0.iter().filter(|(_, block)| block.reflinks.at_barrier() > 0);
        persisted.map(|(&address, block)| ReflinkRecord {
            address,
            granules: block.granules,
            original: block.original.at_barrier() > 0,
            count: block.reflinks.at_barrier() as u32,
        })
    }

    /// Returns the current counts of all tracked blocks: (address, original references, reflinks).
    pub fn all(&self) -> impl Iterator<Item = (Address, i64, i64)> {
        self.0.iter().map(|(&address, block)| (address, block.original.now(), block.reflinks.now()))
    }

    /// Adds a block loaded from a checkpoint.
    pub fn restore(&mut self, record: ReflinkRecord) {
        let original = Counter::new(i64::from(record.original));
        let reflinks = Counter::new(record.count.into());
        self.0.insert(record.address, Block { granules: record.granules, original, reflinks });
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
    enum Op {
        Copy,
        ReleaseCopy(bool),
        ReleaseOriginal(bool),
    }

    proptest! {
        #[test]
        fn a_stored_block_is_live_while_it_is_referenced(
            op in proptest::collection::vec(prop_oneof![
                Just(Op::Copy), any::<bool>().prop_map(Op::ReleaseCopy), any::<bool>().prop_map(Op::ReleaseOriginal)
            ], 1..12),
            barrier in 0usize..12,
            late in any::<u16>(),
        ) {
            let mut shared = ReflinkCounts::default();
            // The block was written before the barrier, so it starts out live on both sides.
            let mut live = (1, 0);
            let (mut original, mut reflinks) = (1, 0);
            let mut later = Vec::new();
            let mut counts_at_barrier = None;
            for (at, op) in op.into_iter().enumerate() {
                if at == barrier { counts_at_barrier = Some((original, reflinks)); }
                let before_barrier = at < barrier;
                let mut note = |change: Change| { live.0 += change.0; live.1 += change.1; };
                let (released, is_deferred) = match op {
                    Op::Copy if original + reflinks > 0 => {
                        note(shared.add_reflink(entry(), before_barrier, true));
                        reflinks += 1;
                        continue;
                    }
                    Op::ReleaseCopy(late) if reflinks > 0 => { reflinks -= 1; (entry().reflinked(Birth(2)), late) }
                    Op::ReleaseOriginal(late) if original > 0 => { original -= 1; (entry(), late) }
                    _ => continue,
                };
                if is_deferred && before_barrier && late & (1 << at) != 0 {
                    later.push(released);
                } else {
                    note(shared.release(released, before_barrier).unwrap_or(if before_barrier { (-1, 0) } else { (0, -1) }));
                }
            }
            for released in later {
                let change = shared.release(released, true).unwrap_or((-1, 0));
                live.0 += change.0;
                live.1 += change.1;
            }
            let at_barrier = counts_at_barrier.unwrap_or((original, reflinks));
            prop_assert_eq!(live.0, i64::from(at_barrier.0 + at_barrier.1 > 0));
            prop_assert_eq!(live.0 + live.1, i64::from(original + reflinks > 0));
            let persisted: Vec<_> = shared.at_barrier().map(|persisted| (i64::from(persisted.original), i64::from(persisted.count))).collect();
            prop_assert_eq!(persisted, if at_barrier.1 > 0 { vec![at_barrier] } else { vec![] });
            shared.fold();
            prop_assert_eq!(shared.len(), usize::from(reflinks > 0));
            prop_assert!(shared.all().all(|found| found == (entry().address(), original, reflinks)));
        }
    }
}
