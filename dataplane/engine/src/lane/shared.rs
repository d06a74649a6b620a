//! The part of a lane that its log updates as operations complete.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_env::sync::WaitList;

use crate::format::control::Control;
use crate::format::delta::DeltaBuilder;
use crate::format::record::stored_bytes;
use crate::ids::SegmentId;
use crate::lane::LaneError;
use crate::lane::state::LaneState;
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
    /// Wakes the checkpoint timer after each applied operation.
    pub log_advanced: WaitList,
    /// Wakes the background task.
    pub work: WaitList,
}

impl Sink for Rc<Shared> {
    /// Prefetches the map entry of the operation's first block. Applying operations one by one would stall on
    /// each cache miss; back-to-back lookups let the CPU overlap the misses.
    fn prefetch(&self, op: &Op) {
        if let Op::Data { volume, first, .. } = op
            && let Some(volume) = self.state.borrow().volumes.get(volume)
        {
            let _ = std::hint::black_box(volume.tree.find(*first));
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
        let birth = state.birth;
        if state.table.get(segment).is_none() {
            state.table.add(segment, crate::ids::SegmentKind::Log, birth);
        }
        drop(state);
        // The new segment took a free slot, so compaction may be due.
        self.work.notify();
    }

    fn segment_sealed(&self, segment: SegmentId, length: u32) {
        self.delta.borrow_mut().add(Event::Sealed(segment, length));
        self.state.borrow_mut().table.seal(segment, length);
    }

    fn fenced(&self, fence: u64) {
        self.latch(&LogError::Fenced { fence }.into());
        self.work.notify();
    }
}

impl Shared {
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
            log_advanced: WaitList::default(),
            work: WaitList::default(),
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
        if let Some(Control::Deduplicate { references, .. }) = &control {
            self.logged_bytes.set(self.logged_bytes.get() + references.len() as u64 * REFERENCE_BYTES);
        }
        match op.op {
            Applied::Data { volume, first, checksums, place } => {
                let birth = state.birth;
                let mut position = place.granule;
                let mut entries = smallvec::SmallVec::<[Entry; 16]>::new();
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
