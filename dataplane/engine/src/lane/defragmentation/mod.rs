//! Defragmentation: rewrites the ranges of a volume that random writes have scattered, in logical order.
//!
//! `hints` finds the ranges that hosts scan, and `rewrite` rewrites one. This module decides when.
//! `docs/design/engine.md` has the design.

mod hints;
pub(super) mod rewrite;

use std::cell::{Cell, RefCell};
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;

use self::hints::{Hints, RangeId};
use self::rewrite::{Pause, Rewriter, is_exclusive};
use crate::chunks::Chunks;
use crate::ids::BLOCK_BYTES;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::io::dedup_client::DedupClient;
use crate::lane::maps::Maps;
use crate::lane::maps::diff::Visit;
use crate::lane::requests::{Request, Requests};
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::state::VolumeNumber;
use crate::map::{Address, Entry, Tree};

/// Maximum number of blocks that the background task rewrites to save one device read. Only writes cause
/// fragments, so this bounds the write amplification however often hosts scan.
const BLOCKS_PER_SAVED_READ: usize = 8;

/// Maximum number of blocks that a pass over all volumes rewrites to save one device read.
const BLOCKS_PER_SAVED_READ_ON_DEMAND: usize = 32;

/// While hosts use the lane, a rewrite is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 3;

/// The longest such pause. It keeps one stall of a device from delaying the rewrites that follow.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Hints are collected for this long, so that a scan does not wake the task with every read.
const HINT_DELAY: Duration = Duration::from_millis(5);

/// The number of leaves that a pass visits in one step.
const LEAVES_PER_STEP: usize = 64;

/// Chooses the ranges to rewrite, and keeps the rewrites within their budget.
pub(crate) struct Defragmenter<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,
    space: Rc<FreeSpace<E, C>>,
    maps: Rc<Maps<E, C>>,
    dedup: Rc<DedupClient<E, C>>,
    rewriter: Rewriter<E, C>,

    hints: RefCell<Hints>,
    hinted: Rc<WaitList>,
    host_reads: Cell<u64>,
}

impl<E: Env, C: Chunks> Defragmenter<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        maps: &Rc<Maps<E, C>>,
        dedup: &Rc<DedupClient<E, C>>,
        rewriter: Rewriter<E, C>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            space: Rc::clone(space),
            maps: Rc::clone(maps),
            dedup: Rc::clone(dedup),
            rewriter,
            hints: RefCell::new(Hints::new(base.config.defragmentation.range_blocks)),
            hinted: base.new_wait_list(),
            host_reads: Cell::new(0),
        }
    }

    /// Returns false if the lane does not compact, or if its segments are too small for the record of a range.
    pub(crate) fn is_enabled(&self) -> bool {
        let config = &self.base.config;
        let segment_bytes = self.base.segments.segment_bytes().min(config.log.segment_bytes_max);
        config.free_share_min > 0 && self.range_bytes() * 3 / 2 <= segment_bytes.into()
    }

    fn range_bytes(&self) -> u64 {
        self.base.config.defragmentation.range_blocks * BLOCK_BYTES as u64
    }

    /// Keeps further rewrites from being logged until the result is dropped.
    pub(crate) fn pause(&self) -> Pause<'_> {
        self.rewriter.pause()
    }

    /// Records a host's read of `blocks`, and the number of `runs` in which they are stored if that is known.
    pub(crate) fn note_read(&self, volume: VolumeNumber, blocks: Range<u64>, runs: Option<usize>) {
        self.host_reads.update(|count| count + 1);
        if runs.is_some_and(|runs| runs * BLOCKS_PER_SAVED_READ < (blocks.end - blocks.start) as usize) {
            return;
        }
        self.hints.borrow_mut().note(volume, blocks);
        if !self.hints.borrow().is_empty() {
            self.hinted.notify();
        }
    }

    /// Rewrites the fragmented ranges that hosts scan, until the lane is closed or has failed.
    pub(crate) async fn run(&self) {
        let next = || self.hints.borrow_mut().pop().filter(|_| self.base.check().is_ok());
        while self.base.check().is_ok() {
            self.hinted.wait_until(|| !self.hints.borrow().is_empty() || self.base.check().is_err()).await;
            self.base.sleep_unless_stopped(HINT_DELAY).await;
            while let Some(range) = next() {
                if self.is_eligible(range.0)
                    && self.space.has_spare_slots()
                    && let Some(mut entries) = self.rewriter.select(range, BLOCKS_PER_SAVED_READ).await
                {
                    // Boxed, so that the task of an idle lane stays small.
                    Box::pin(self.rewrite_and_pause(range, &mut entries)).await;
                }
                yield_now().await;
            }
        }
    }

    async fn rewrite_and_pause(&self, range: RangeId, entries: &mut [Entry]) {
        let operations = || self.host_reads.get() + self.base.shared.changes.get();
        let began = self.base.env.now();
        let before = operations();
        // A failure changes no contents, and the next scan asks again.
        let own = self.rewriter.rewrite(range, entries).await.unwrap_or(0) as u64;
        let took = self.base.env.now().since(began);
        let rate = self.base.config.defragmentation.bytes_per_second;
        let pause = Duration::from_nanos(self.range_bytes() * 1_000_000_000 / rate).saturating_sub(took);
        self.base.sleep_unless_stopped(pause).await;
        if operations() > before + own {
            self.base.sleep_unless_stopped((took * PAUSE_FACTOR).min(PAUSE_MAX).saturating_sub(pause)).await;
        }
    }

    /// Returns true if `volume` may be rewritten now. Deduplication would take a rewritten block for a second copy,
    /// and move it to the block store.
    fn is_eligible(&self, volume: VolumeNumber) -> bool {
        self.rewriter.may_rewrite()
            && (self.dedup.sharing_store().is_none() || self.base.state().is_thick(volume))
    }

    /// Rewrites the fragmented ranges of all volumes, for as long as compaction provides the space.
    pub(crate) async fn defragment_all(&self) -> Result<(), LaneError> {
        let mut cursor = self.is_enabled().then_some((0, 0));
        while let Some(from) = cursor {
            let mut candidates = Vec::new();
            cursor = self.find_candidates(from, &mut candidates).await;
            for range in candidates {
                if let Some(mut entries) = self.rewriter.select(range, BLOCKS_PER_SAVED_READ_ON_DEMAND).await
                {
                    if !self.make_space().await? {
                        return Ok(());
                    }
                    // A failure changes no contents, and concerns only this range unless it stops the lane.
                    let _ = self.rewriter.rewrite(range, &mut entries).await;
                }
                yield_now().await;
            }
            self.base.check()?;
            yield_now().await;
        }
        Ok(())
    }

    /// Compacts until there is space for a rewrite. Returns false if that fails.
    async fn make_space(&self) -> Result<bool, LaneError> {
        // Hosts may take the space as fast as it is reclaimed.
        let rounds_max = self.base.state().table().len();
        for _ in 0..rounds_max {
            let before = self.space.reclaimed_bytes();
            if !self.space.has_spare_slots() {
                self.requests.execute(Request::Space).await?;
            }
            if self.space.reclaimed_bytes() <= before {
                break;
            }
        }
        Ok(self.space.has_spare_slots())
    }

    /// Adds the ranges that may be fragmented to `candidates`, for some leaves that start at `from`. Returns where to
    /// continue. The walk skips holes and shared subtrees, and bypasses the leaf cache.
    async fn find_candidates(&self, from: RangeId, candidates: &mut Vec<RangeId>) -> Option<RangeId> {
        let (volume, tree, floor) = {
            let state = self.base.state();
            let (number, volume) = state.volumes().range(from.0..).next()?;
            (*number, volume.tree.clone(), state.snapshot_floor(*number))
        };
        if !self.is_eligible(volume) {
            return Some((volume + 1, 0));
        }
        let config = self.base.config.defragmentation;
        let range_of = |block: u64| block & !(config.range_blocks - 1);
        let mut leaves = 0;
        let mut resume = None;
        let mut range = 0;
        let mut runs = 0;
        let mut run_end = Address::LAST;
        let mut visit = |visited: Visit<'_>| {
            let Visit::Leaf { first, this, .. } = visited else { return ControlFlow::Continue(()) };
            leaves += 1;
            if leaves > LEAVES_PER_STEP && range_of(first) != range {
                resume = Some(first);
                return ControlFlow::Break(());
            }
            let state = self.base.state();
            for (block, entry) in (first..).zip(this).filter(|(_, it)| is_exclusive(&state, floor, **it)) {
                if range_of(block) != range {
                    (range, runs, run_end) = (range_of(block), 0, Address::LAST);
                }
                // Compaction preserves the order of blocks, so their virtual addresses suffice here.
                let address = entry.address();
                if address != run_end {
                    runs += 1;
                    candidates.extend((runs == config.fragments_min).then_some((volume, range)));
                }
                run_end = Address { position: address.position + u32::from(entry.granules()), ..address };
            }
            ControlFlow::Continue(())
        };
        let first = if volume == from.0 { from.1 } else { 0 };
        let empty = Tree::at_level(tree.shape(), 0, Entry::EMPTY);
        let walked = self.maps.walk_from(first, volume, &tree, &empty, floor, &mut visit).await;
        // An unreadable page is skipped. The operations that need it report the error.
        let resume = walked.map_or_else(|unreadable| Some(unreadable.end), |_| resume);
        Some(resume.map_or((volume + 1, 0), |block| (volume, block)))
    }
}
