//! Naming blocks by where they are, instead of by where they were written first.
//!
//! Compaction changes no map: the segment table says where what was written to a segment is now. So a segment stays in the table
//! until the last of its blocks has been overwritten, and where some blocks hardly ever are, the table grows with all that is ever
//! written. Before whole checkpoints, some leaves are gone through, and what compaction has moved gets its present address;
//! segments that nothing names any more leave the table.
//!
//! The log knows nothing of it: a crash before the checkpoint is durable brings the old addresses back, which are as good. For that
//! to be true,
//!
//! * only the blocks are readdressed that one volume alone holds, once;
//! * the last checkpoint knows all that has been moved (`is_settled`);
//! * nothing is moved or copied by reference before the next one is durable (`is_readdressing`).

use std::ops::ControlFlow;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::map::{Entry, Missing, Tree};

use super::core::{Core, VolumeNumber, blocks_of};
use super::ranges::{Range, Ranges};
use super::walk::Seen;
use super::{Inner, LaneError};

/// Leaves that are gone through before a checkpoint: 4 GiB of a volume. Checkpoints are rarer than that.
const LEAVES: usize = 2048;

/// Blocks that are changed before others get their turn.
const TOGETHER: usize = 64;

/// Where to go on.
pub(super) type Cursor = (VolumeNumber, u64);

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Readdresses what compaction has moved, as far as the next leaves name it, if the table has grown long. A whole checkpoint must
    /// follow.
    pub(super) async fn readdress(&self) -> Result<(), LaneError> {
        // Whoever goes through all versions of a lane at rest finds them as they were.
        let is_at_rest = self.shared.logged_bytes.get() == 0;
        if is_at_rest || !self.is_settled.get() || !self.core().may_readdress(self.config.hosted_part) {
            return Ok(());
        }
        let mut left = LEAVES.min(self.leaves_max.get() / 4).max(1);
        let mut wraps = 0;
        while left > 0 && wraps < 2 {
            let (from, first) = self.readdressed.get();
            let next = self
                .core()
                .volumes
                .range(from..)
                .next()
                .map(|(number, volume)| (*number, volume.tree.clone()));
            let Some((number, tree)) = next else {
                self.readdressed.set((0, 0));
                wraps += 1;
                continue;
            };
            let first = if number == from { first } else { 0 };
            let (moved, end) = self.moved_from(number, &tree, first, &mut left).await;
            drop(tree);
            self.readdressed.set(end.map_or((number + 1, 0), |end| (number, end)));
            self.readdress_all(number, &moved).await?;
        }
        Ok(())
    }

    /// What compaction has moved of the blocks from `first` on, of one leaf that has any; and where to go on.
    async fn moved_from(
        &self,
        volume: VolumeNumber,
        tree: &Tree,
        first: u64,
        left: &mut usize,
    ) -> (Vec<(u64, Entry)>, Option<u64>) {
        let mut moved = Vec::new();
        let see = |seen: Seen<'_>| {
            let Seen::Leaf { first, this, .. } = seen else { return ControlFlow::Continue(()) };
            let core = self.core();
            let is_moved = |(_, entry): &(u64, Entry)| core.present(volume, *entry).is_some();
            moved.extend((first..).zip(this.iter().copied()).filter(is_moved));
            *left -= 1;
            if *left == 0 || !moved.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let nothing = Tree::at_level(tree.shape(), tree.level(), Entry::EMPTY);
        let end = self.walk_from(first, volume, tree, &nothing, 0, see).await;
        // What cannot be read is found by whoever needs it.
        (moved, end.unwrap_or_else(|broken| Some(broken.end)))
    }

    async fn readdress_all(&self, volume: VolumeNumber, moved: &[(u64, Entry)]) -> Result<(), LaneError> {
        for some in moved.chunks(TOGETHER) {
            for (block, entry) in some {
                loop {
                    let done = self.core().readdress(volume, *block, *entry, &self.ranges);
                    match done {
                        Ok(false) => break,
                        Ok(true) => {
                            self.is_readdressing.set(true);
                            self.activity.note(|activity| activity.readdressed += 1);
                            break;
                        }
                        Err(missing) => self.load(volume, missing).await?,
                    }
                }
            }
            yield_now().await;
        }
        Ok(())
    }
}

impl Core {
    fn may_readdress(&self, hosted_part: usize) -> bool {
        !self.has_pending_deletions() && self.table.is_long(hosted_part)
    }

    /// `entry` of `volume` with the address at which it is now, if that is another and nobody else can hold it.
    fn present(&self, volume: VolumeNumber, entry: Entry) -> Option<Entry> {
        if entry.is_empty() || entry.is_copy() {
            return None;
        }
        let address = self.table.resolve(entry.address()).filter(|address| *address != entry.address())?;
        let held = self.snapshots.iter().rev().find(|(_, snapshot)| snapshot.volumes.contains_key(&volume));
        let floor = self.origins.get(&volume).copied().unwrap_or(0);
        let is_own = entry.birth() > floor.max(held.map_or(0, |(number, _)| *number));
        (is_own && !self.table.shared.contains(entry.address()))
            .then(|| Entry::new(address, entry.granules(), entry.crc(), entry.birth()))
    }

    /// Gives `block` its present address, if it is still at `entry`. Whether it did.
    ///
    /// # Errors
    /// The page to load first.
    fn readdress(
        &mut self,
        number: VolumeNumber,
        block: u64,
        entry: Entry,
        ranges: &Ranges,
    ) -> Result<bool, Missing> {
        let Some(volume) = self.volumes.get(&number) else { return Ok(false) };
        if block >= blocks_of(volume.size_bytes)
            || self.has_pending_deletions()
            || volume.tree.find(block)? != entry
        {
            return Ok(false);
        }
        // A copy that is on its way names the block as it was.
        let range = Range { volume: number, first: block, end: block + 1, alone: false };
        let Some(present) = self.present(number, entry).filter(|_| ranges.may_change(range)) else {
            return Ok(false);
        };
        self.write(number, block, &[present]).map(|()| true)
    }
}
