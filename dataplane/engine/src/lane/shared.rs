//! The part of a lane that its log updates as operations complete.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use ashlar_env::sync::WaitList;

use crate::format::control::Control;
use crate::format::delta::DeltaBuilder;
use crate::format::record::stored_bytes;
use crate::ids::{BLOCK_SHIFT, SegmentId};
use crate::lane::LaneError;
use crate::lane::state::{LaneState, VolumeNumber};
use crate::log::{Applied, AppliedOp, Event, LogError, Op, Sink};
use crate::map::Entry;

/// Replay cost charged per log operation in addition to its data, in bytes.
pub(super) const OPERATION_BYTES: u64 = 512;

/// Replay cost charged per reference to the block store, in bytes.
const REFERENCE_BYTES: u64 = 128;

/// The state that the lane shares with its log, which applies completed operations to it.
pub(crate) struct Shared {
    pub state: RefCell<LaneState>,
    /// The metadata delta for the next incremental checkpoint.
    pub delta: RefCell<DeltaBuilder>,
    /// Bytes logged since the last checkpoint barrier.
    pub logged_bytes: Cell<u64>,
    /// The number of applied operations, other than no-ops.
    pub changes: Cell<u64>,
    /// The first unrecoverable error. Once it is set, the lane rejects writes.
    pub failed: RefCell<Option<LaneError>>,
    /// The blocks that failed operations would change if the next recovery replayed them. A volume of `None` stands for
    /// all volumes. Empty until the log has failed.
    in_doubt: RefCell<Vec<(Option<VolumeNumber>, Range<u64>)>>,
    /// Wakes the checkpoint timer after each applied operation.
    pub log_advanced: WaitList,
    /// Wakes the background task.
    pub work: WaitList,
    /// Cloned by each operation that cannot continue without a round of the background task.
    pub round_waiters: Rc<()>,
}

impl Sink for Rc<Shared> {
    /// Prefetches the first map entry of each run of the operation's blocks. Applying runs one by one would stall on
    /// each cache miss; back-to-back lookups let the CPU overlap the misses.
    fn prefetch(&self, op: &Op) {
        if let Op::Data { volume, blocks, checksums, .. } = op
            && let Some(volume) = self.state.borrow().volumes().get(volume)
        {
            for run in blocks.runs(checksums.len()) {
                let _ = std::hint::black_box(volume.tree.find(run.start));
            }
        }
    }

    fn applied(&self, op: &AppliedOp<'_>) {
        self.delta.borrow_mut().add(Event::Applied(*op));
        let applied = self.apply(op);
        if applied.is_err() {
            // Not expected: an operation's inner map pages are loaded before it is logged.
            self.failed
                .borrow_mut()
                .get_or_insert(LaneError::Corrupt("an inner map page is not in memory".into()));
        }
        self.log_advanced.notify();
    }

    fn segment_opened(&self, segment: SegmentId) {
        self.delta.borrow_mut().add(Event::Opened(segment));
        let mut state = self.state.borrow_mut();
        if state.table().get(segment).is_none() {
            state.add_segment(segment, crate::ids::SegmentKind::Log);
        }
        drop(state);
        // The new segment took a free slot, so compaction may be due.
        self.work.notify();
    }

    fn segment_sealed(&self, segment: SegmentId, length: u32) {
        self.delta.borrow_mut().add(Event::Sealed(segment, length));
        self.state.borrow_mut().seal_segment(segment, length);
    }

    fn in_doubt(&self, op: &Op) {
        self.in_doubt.borrow_mut().extend(changed_blocks(op));
    }

    fn fenced(&self, fence: u64) {
        self.latch(&LogError::Fenced { fence }.into());
        self.work.notify();
    }

    fn is_checkpoint_awaited(&self) -> bool {
        Rc::strong_count(&self.round_waiters) > 1
    }
}

/// Returns the blocks whose contents `op` changes, with their volume, or with `None` for those of all volumes.
fn changed_blocks(op: &Op) -> Vec<(Option<VolumeNumber>, Range<u64>)> {
    let blocks = |volume, first: u64, count: usize| Some((Some(volume), first..first + count as u64));
    let changed = match op {
        Op::Data { volume, blocks, checksums, .. } => {
            return blocks.runs(checksums.len()).map(|run| (Some(*volume), run)).collect();
        }
        &Op::Zero { volume, first, count } | &Op::Unmap { volume, first, count } => {
            blocks(volume, first, count as usize)
        }
        Op::Control(bytes) => Control::decode(bytes).and_then(|control| match control {
            Control::Reflink { volume, first, entries } => blocks(volume, first, entries.len()),
            Control::Resize { volume, size_bytes } => {
                Some((Some(volume), size_bytes >> BLOCK_SHIFT..u64::MAX))
            }
            Control::RestoreVolume { volume, .. } | Control::RestoreVolumeIntent { volume, .. } => {
                Some((Some(volume), 0..u64::MAX))
            }
            Control::Restore { .. } | Control::RestoreIntent | Control::RestoreIntentFor { .. } => {
                Some((None, 0..u64::MAX))
            }
            // Without data, a deduplication only replaces blocks by references to the same contents.
            Control::Deduplicate { .. }
            | Control::Create { .. }
            | Control::CreateInherited { .. }
            | Control::Clone { .. }
            | Control::Reshare { .. }
            | Control::Detach { .. }
            | Control::Delete { .. }
            | Control::Snapshot { .. }
            | Control::DeleteSnapshot { .. }
            | Control::RetireSnapshot { .. }
            | Control::Compress { .. }
            | Control::Noop => None,
        }),
    };
    changed.into_iter().collect()
}

impl Shared {
    /// Returns true if an operation on one of the blocks `first..end` of `volume` has failed, but the next recovery may
    /// replay it. A host that read the block now could see it change without a write.
    #[inline]
    pub fn is_in_doubt(&self, volume: VolumeNumber, (first, end): (u64, u64)) -> bool {
        self.in_doubt
            .borrow()
            .iter()
            .any(|(of, blocks)| of.is_none_or(|of| of == volume) && blocks.start < end && first < blocks.end)
    }

    /// Records the lane's failure. A takeover replaces an earlier error, because it also stops reads.
    pub fn latch(&self, error: &LaneError) {
        let mut failed = self.failed.borrow_mut();
        if failed.is_none() || error.is_fenced() {
            *failed = Some(error.clone());
        }
    }

    /// Wraps `state`, which must be that of the last checkpoint or of a new lane.
    pub fn new(state: LaneState) -> Self {
        Self {
            state: RefCell::new(state),
            delta: RefCell::default(),
            logged_bytes: Cell::new(0),
            changes: Cell::new(0),
            failed: RefCell::default(),
            in_doubt: RefCell::default(),
            log_advanced: WaitList::default(),
            work: WaitList::default(),
            round_waiters: Rc::default(),
        }
    }

    /// Applies an operation to the state, and charges its replay cost.
    pub fn apply(&self, op: &AppliedOp<'_>) -> Result<(), crate::map::Missing> {
        let mut state = self.state.borrow_mut();
        let data_bytes = match op.op {
            Applied::Data { checksums, .. } => stored_bytes(checksums) as u64,
            _ => 0,
        };
        self.logged_bytes.set(self.logged_bytes.get() + data_bytes + OPERATION_BYTES);
        let control = if let Applied::Control(bytes) = op.op { Control::decode(bytes) } else { None };
        self.changes.set(self.changes.get() + u64::from(control != Some(Control::Noop)));
        let references = match &control {
            Some(Control::Deduplicate { references, .. }) => references.len(),
            Some(Control::Reshare { entries, .. }) => entries.len(),
            _ => 0,
        };
        self.logged_bytes.set(self.logged_bytes.get() + references as u64 * REFERENCE_BYTES);
        match op.op {
            Applied::Data { volume, first, checksums, place } => {
                let birth = state.birth();
                let mut position = place.granule;
                let mut entries = smallvec::SmallVec::<Entry, 16>::new();
                for sum in checksums {
                    let address = crate::map::Address { segment: place.segment, position };
                    entries.push(Entry::new(address, sum.granules, sum.value, birth));
                    position += u32::from(sum.granules);
                }
                state.write(volume, first, &entries)
            }
            Applied::Zero { volume, first, count } | Applied::Unmap { volume, first, count } => {
                state.clear(volume, first, u64::from(count))
            }
            Applied::Control(_) => control.map_or(Ok(()), |control| state.apply_control(&control)),
        }
    }
}
