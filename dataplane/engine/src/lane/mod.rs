//! A lane: one reactor's share of a volume group, with its own log, maps, snapshots and checkpoints.
//!
//! * `state`: the in-memory state, and how log operations change it.
//! * `io`: reads, writes, reflink copies and compression.
//! * `checkpoint`, `recovery`: saving the state, and loading it after a restart or crash.
//! * `compaction`: garbage collection.
//! * `dedup`: deduplication, as a member of a domain or as its block store.
//! * `erasure`: encoding sealed segments, and repairing their shards.
//! * `volumes`: creating, resizing and deleting volumes.
//! * `snapshot`: snapshots, clones, restores, and the reclamation of deleted versions.
//! * `space`: space reservation, write throttling and usage reports.
//! * `integrity`: scrubbing, verification and replica repair.
//! * `background`: the task that schedules checkpoints, reclamation and compaction.

mod activity;
mod api;
mod background;
mod checkpoint;
mod compaction;
mod config;
mod dedup;
mod erasure;
mod error;
mod integrity;
mod io;
mod maps;
mod recovery;
mod snapshot;
mod space;
mod state;
mod volumes;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::sync::WaitList;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::format::delta::DeltaBuilder;
use crate::format::record::stored_bytes;
use crate::ids::{Epoch, LaneId, SegmentId};
use crate::log::{Applied, AppliedOp, Event, Log, LogError, Op, Sink};
use crate::map::Entry;
use crate::segment::Segments;

use self::activity::ActivityCounters;
use self::background::Scheduler;
use self::checkpoint::Checkpointer;
use self::compaction::Compactor;
use self::dedup::Dedup;
use self::erasure::Encoder;
use self::integrity::repair::Repair;
use self::integrity::scrub::Scrub;
use self::io::Pools;
use self::io::parent::Parents;
use self::io::range_guard::RangeLocks;
use self::space::budget::Budget;
use self::space::reservation::SpaceReservation;
use self::space::write_throttle::WriteThrottle;
use self::state::LaneState;
use crate::rw_lock::RwLock;

pub use self::activity::Activity;
pub use self::api::space::{LaneReport, MapMemory, SnapshotReport, VolumeReport};
pub use self::config::LaneConfig;
pub use self::error::LaneError;
pub use self::integrity::budget::RebuildBudget;
pub use self::integrity::offline_check::{CheckReport, CorruptBlock, MapReport, ReferenceCounts};
pub use self::integrity::repair::ReplicationStatus;
pub use self::integrity::scrub::{ScrubCorruption, ScrubProgress, ScrubReport};
pub use self::integrity::verify::{Corruption, CorruptionLocation, VerifyReport};
pub use self::io::parent::{Parent, ParentReply};
pub(crate) use self::io::volume_disk::disk_error;
pub use self::io::volume_disk::{VolumeDisk, disk_info};
pub use self::recovery::{Recovery, Stores};
pub(crate) use self::recovery::{cipher_of, issue_epoch, may_hold_data};
pub use self::snapshot::multi_lane;
pub(crate) use self::space::budget::Usage;
pub use self::state::VolumeNumber;
pub use crate::format::compression::Compression;
pub use crate::planted::Planted;

/// Replay cost charged per log operation in addition to its data, in bytes.
const OPERATION_BYTES: u64 = 512;

/// Replay cost charged per reference to the block store, in bytes.
const REFERENCE_BYTES: u64 = 128;

/// A handle to a lane. Clones refer to the same lane.
pub struct Lane<E: Env, C: Chunks>(Rc<Inner<E, C>>);

impl<E: Env, C: Chunks> Clone for Lane<E, C> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

/// The components of a lane. Each owns its state; operations that span several of them are methods of this
/// type, in the folder of the component that drives them.
pub(crate) struct Inner<E: Env, C: Chunks> {
    env: E,
    id: LaneId,
    epoch: Epoch,
    config: LaneConfig,
    /// Maximum number of map leaves cached in memory.
    leaves_max: Cell<usize>,
    budget: Budget,
    segments: Segments<C>,
    /// Read alignment, in bytes.
    align_bytes: usize,
    shared: Rc<Shared>,
    /// Unset until the log has been created or recovered.
    log: OnceCell<Log<E, C, Rc<Shared>>>,
    scheduler: Scheduler,
    checkpointer: Checkpointer<C>,
    compactor: Compactor<C>,
    dedup: Dedup<E, C>,
    encoder: Encoder,
    reservation: SpaceReservation,
    throttle: WriteThrottle,
    repair: Repair,
    scrub: RefCell<Scrub>,
    pools: Pools,
    parents: Parents,
    range_locks: RangeLocks,
    /// Held in shared mode by writers, and exclusively by restores and some snapshots.
    write_lock: RwLock,
    activity: ActivityCounters,
}

/// The state that the lane shares with its log, which applies completed operations to it.
pub(crate) struct Shared {
    state: RefCell<LaneState>,
    /// The metadata delta for the next incremental checkpoint.
    delta: RefCell<DeltaBuilder>,
    /// Bytes logged since the last checkpoint barrier.
    logged_bytes: Cell<u64>,
    /// The number of applied operations, other than no-ops.
    changes: Cell<u64>,
    /// The first unrecoverable error. Once it is set, the lane rejects writes.
    failed: RefCell<Option<LaneError>>,
    /// Wakes the checkpoint timer after each applied operation.
    log_advanced: WaitList,
    /// Wakes the background task.
    work: WaitList,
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
            // Not expected: a volume's inner map pages are loaded before the volume is opened.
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
        if let Some(segment) = self.state.borrow_mut().table.get_mut(segment) {
            segment.sealed = Some(length);
        }
    }

    fn fenced(&self, fence: u64) {
        self.latch(&LogError::Fenced { fence }.into());
        self.work.notify();
    }
}

impl Shared {
    /// Records the lane's failure. A takeover replaces an earlier error, because it also stops reads.
    fn latch(&self, error: &LaneError) {
        let mut failed = self.failed.borrow_mut();
        if failed.is_none() || error.is_fenced() {
            *failed = Some(error.clone());
        }
    }

    fn new(state: LaneState) -> Self {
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

    fn apply(&self, op: &AppliedOp<'_>) -> Result<(), crate::map::Missing> {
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
                    entries.push(Entry::new(address, sum.granules, sum.crc, birth));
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

impl<E: Env, C: Chunks> Inner<E, C> {
    fn log(&self) -> &Log<E, C, Rc<Shared>> {
        self.log.get().expect("an open lane has a log")
    }

    fn state(&self) -> std::cell::RefMut<'_, LaneState> {
        self.shared.state.borrow_mut()
    }

    /// Returns an error if the lane has failed or is closed; nothing may be written then.
    fn check(&self) -> Result<(), LaneError> {
        match &*self.shared.failed.borrow() {
            Some(error) => Err(error.clone()),
            None if self.scheduler.is_closed() => Err(LaneError::Closed),
            None => Ok(()),
        }
    }

    /// Returns an error if a newer writer is known to have taken over; the maps are stale then.
    fn check_owner(&self) -> Result<(), LaneError> {
        match &*self.shared.failed.borrow() {
            Some(error) if error.is_fenced() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Makes the lane reject writes from now on, and returns `error`.
    fn fail(&self, error: LaneError) -> LaneError {
        self.shared.latch(&error);
        self.wake_all_tasks();
        error
    }

    fn new(
        env: E,
        epoch: Epoch,
        config: LaneConfig,
        segments: Segments<C>,
        state: LaneState,
        checkpointer: Checkpointer<C>,
    ) -> Rc<Self> {
        Rc::new(Self {
            id: segments.lane(),
            align_bytes: segments.align_bytes() as usize,
            pools: Pools::new(&env, &config),
            env,
            epoch,
            leaves_max: Cell::new(config.leaves_max),
            budget: Budget::new(config.checkpoint_bytes),
            throttle: WriteThrottle::new(config.burst_bytes),
            config,
            segments,
            shared: Rc::new(Shared::new(state)),
            log: OnceCell::new(),
            scheduler: Scheduler::default(),
            checkpointer,
            compactor: Compactor::new(),
            dedup: Dedup::default(),
            encoder: Encoder::default(),
            reservation: SpaceReservation::default(),
            repair: Repair::default(),
            scrub: RefCell::default(),
            parents: Parents::default(),
            range_locks: RangeLocks::default(),
            write_lock: RwLock::default(),
            activity: ActivityCounters::default(),
        })
    }
}
