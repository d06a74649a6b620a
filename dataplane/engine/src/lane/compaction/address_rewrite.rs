//! Readdressing: rewrites map entries from a block's original address to its current one.
//!
//! Compaction does not change maps; the segment table translates old addresses. A relocated segment therefore
//! stays in the table until its last block is overwritten, and with cold data the table grows with the total
//! amount ever written. Before a full checkpoint, a number of leaves are scanned and their relocated blocks
//! get their current addresses. Segments that are no longer referenced then drop out of the table.
//!
//! Readdressing is not logged. A crash before the checkpoint is durable restores the old addresses, which are
//! equally valid provided that:
//!
//! * only blocks with a single reference, from one volume, are readdressed;
//! * the last checkpoint records every relocation ([`Relocations::are_committed`]);
//! * interim checkpoints keep the relocations of segments that readdressing has left without live data;
//! * nothing is relocated or reflinked until the next checkpoint is durable (`has_uncommitted_addresses`).

use std::cell::Cell;
use std::ops::ControlFlow;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::{LockMode, LockRange};

use crate::chunks::Chunks;
use crate::ids::Birth;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::fetch::Fetcher;
use crate::lane::io::range_guard::RangeLocks;
use crate::lane::maps::Maps;
use crate::lane::maps::diff::Visit;
use crate::lane::relocations::Relocations;
use crate::lane::space::budget::Budget;
use crate::lane::state::{LaneState, VolumeNumber, blocks_of};
use crate::map::{Address, Entry, Missing, Tree};

/// Leaves scanned before a checkpoint. They cover 4 GiB of a volume; checkpoints are rarer than that.
const LEAVES_PER_PASS: usize = 2048;

/// The number of relocation indexes after whose loading a pass ends with its leaf.
const INDEXES_PER_PASS: u64 = 4096;

/// Blocks readdressed between yields.
const BLOCKS_PER_YIELD: usize = 64;

/// The volume and block at which the scan resumes.
type Cursor = (VolumeNumber, u64);

/// Gives relocated blocks their current addresses.
pub(crate) struct Readdresser<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    budget: Rc<Budget<E, C>>,
    range_locks: Rc<RangeLocks<E, C>>,
    fetcher: Rc<Fetcher<E, C>>,
    maps: Rc<Maps<E, C>>,
    relocations: Rc<Relocations<E, C>>,

    /// Where the next pass resumes.
    cursor: Cell<Cursor>,
}

impl<E: Env, C: Chunks> Readdresser<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        budget: &Rc<Budget<E, C>>,
        range_locks: &Rc<RangeLocks<E, C>>,
        fetcher: &Rc<Fetcher<E, C>>,
        maps: &Rc<Maps<E, C>>,
        relocations: &Rc<Relocations<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            budget: Rc::clone(budget),
            range_locks: Rc::clone(range_locks),
            fetcher: Rc::clone(fetcher),
            maps: Rc::clone(maps),
            relocations: Rc::clone(relocations),
            cursor: Cell::default(),
        }
    }

    /// Readdresses the relocated blocks in the next leaves, if the segment table has grown too large. The
    /// caller must write a full checkpoint next.
    pub(crate) async fn readdress(&self) -> Result<(), LaneError> {
        assert!(
            !self.base.state().is_checkpoint_running(),
            "blocks are readdressed during a full checkpoint"
        );
        // Leave an idle lane unchanged, so that a check of all its versions sees stable maps.
        let is_idle = self.base.shared.logged_bytes.get() == 0;
        if is_idle
            || !self.relocations.are_committed()
            || !self.base.state().may_readdress(self.base.config.relocated_ratio_max)
        {
            return Ok(());
        }
        // The leaves that change stay in the cache until the checkpoint has saved them.
        let mut left = LEAVES_PER_PASS;
        let mut changes_left = (self.budget.leaves_max() / 4).max(4);
        let loads = || self.base.activity.get().targets_loaded();
        let mut wraps = 0;
        let loads_end = loads() + INDEXES_PER_PASS;
        while left > 0 && changes_left > 0 && wraps < 2 && loads() < loads_end {
            let (from, first) = self.cursor.get();
            let next = self
                .base
                .state()
                .volumes()
                .range(from..)
                .next()
                .map(|(number, volume)| (*number, volume.tree.clone()));
            let Some((number, tree)) = next else {
                self.cursor.set((0, 0));
                wraps += 1;
                continue;
            };
            let first = if number == from { first } else { 0 };
            let (relocated, end) = self.find_relocated(number, &tree, first, &mut left).await;
            drop(tree);
            changes_left -= usize::from(!relocated.is_empty());
            self.cursor.set(end.map_or((number + 1, 0), |end| (number, end)));
            self.readdress_all(number, &relocated).await?;
        }
        Ok(())
    }

    /// Scans from block `first` to the first leaf with relocated blocks, decrementing `left` per leaf.
    /// Returns those blocks, and the block at which to resume (`None` at the end of the map).
    async fn find_relocated(
        &self,
        volume: VolumeNumber,
        tree: &Tree,
        first: u64,
        left: &mut usize,
    ) -> (Vec<(u64, Entry)>, Option<u64>) {
        let mut relocated = Vec::new();
        let mut visit = |visited: Visit<'_>| {
            let Visit::Leaf { first, this, .. } = visited else { return ControlFlow::Continue(()) };
            let state = self.base.state();
            let is_relocated = |(_, entry): &(u64, Entry)| state.is_readdressable(volume, *entry);
            relocated.extend((first..).zip(this.iter().copied()).filter(is_relocated));
            *left -= 1;
            if *left == 0 || !relocated.is_empty() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        let empty = Tree::at_level(tree.shape(), tree.level(), Entry::EMPTY);
        let end = self.maps.walk_from(first, volume, tree, &empty, Birth::NONE, &mut visit).await;
        // Skip unreadable pages. The error is reported to the operation that needs them.
        (relocated, end.unwrap_or_else(|unreadable| Some(unreadable.end)))
    }

    async fn readdress_all(&self, volume: VolumeNumber, relocated: &[(u64, Entry)]) -> Result<(), LaneError> {
        for group in relocated.chunks(BLOCKS_PER_YIELD) {
            for (block, entry) in group {
                // Only this task relocates blocks, so the location stays valid.
                let Some(location) = self.fetcher.locate(*entry).await else { continue };
                loop {
                    let done = self.base.state_mut().readdress(volume, *block, *entry, location, |range| {
                        self.range_locks.is_available(range)
                    });
                    match done {
                        Ok(false) => break,
                        Ok(true) => {
                            self.relocations.note_readdressed();
                            self.base.activity.update(|activity| activity.readdressed += 1);
                            break;
                        }
                        Err(missing) => self.maps.load_page(volume, missing).await?,
                    }
                }
            }
            yield_now().await;
        }
        Ok(())
    }
}

impl LaneState {
    fn may_readdress(&self, relocated_ratio_max: usize) -> bool {
        !self.has_pending_deletions() && self.table().has_excess_relocated(relocated_ratio_max)
    }

    /// Returns true if `entry` has been relocated, and `volume` owns it exclusively.
    fn is_readdressable(&self, volume: VolumeNumber, entry: Entry) -> bool {
        let is_relocated = || self.table().get(entry.address().segment).is_some_and(|it| !it.has_chunks());
        if !entry.is_local() || entry.is_reflink() || !is_relocated() {
            return false;
        }
        let latest =
            self.snapshots().iter().rev().find(|(_, snapshot)| snapshot.volumes.contains_key(&volume));
        let floor = self.origin_floor(volume);
        let is_own = entry.birth() > floor.max(latest.map_or(Birth::NONE, |(number, _)| number.birth()));
        is_own && !self.table().reflinks.contains(entry.address())
    }

    /// Gives `block` the address `location` if it still maps to `entry`. Returns true if the map changed.
    ///
    /// # Errors
    /// [`Missing`] with the map page that must be loaded first.
    fn readdress(
        &mut self,
        number: VolumeNumber,
        block: u64,
        entry: Entry,
        location: Address,
        is_unlocked: impl FnOnce(LockRange) -> bool,
    ) -> Result<bool, Missing> {
        let Some(volume) = self.volumes().get(&number) else { return Ok(false) };
        if block >= blocks_of(volume.size_bytes)
            || self.has_pending_deletions()
            || volume.tree.find(block)? != entry
        {
            return Ok(false);
        }
        // A reflink in flight refers to the block by its old address.
        let range = LockRange { volume: number, first: block, end: block + 1, mode: LockMode::Shared };
        if !self.is_readdressable(number, entry) || !is_unlocked(range) {
            return Ok(false);
        }
        self.write(number, block, &[Entry::new(location, entry.granules(), entry.checksum(), entry.birth())])
            .map(|()| true)
    }
}
