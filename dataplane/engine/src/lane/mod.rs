//! A lane: one reactor's share of a volume group, with its own log, maps, snapshots and checkpoints.
//!
//! * `state`: the in-memory state, and how log operations change it.
//! * `io`: reads, writes, reflink copies and compression.
//! * `checkpoint`, `recovery`: saving the state, and loading it after a restart or crash.
//! * `compaction`: garbage collection.
//! * `snapshot`: snapshots, clones, restores and deletion.
//! * `space`: space reservation, write throttling and usage reports.
//! * `integrity`: scrubbing, verification and replica repair.
//! * `background`: the task that schedules checkpoints, reclamation and compaction.

mod activity;
mod background;
mod checkpoint;
mod compaction;
mod config;
mod error;
mod integrity;
mod io;
mod recovery;
mod snapshot;
mod space;
mod state;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::BufPool;
use ashlar_env::sync::{RangeLock, WaitList};

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::format::record::stored_bytes;
use crate::ids::{Epoch, LaneId, SegmentId};
use crate::log::{Applied, AppliedOp, Coordinator, Event, Log, Op, Sink};
use crate::map::Entry;
use crate::segment::Segments;

use self::state::LaneState;

pub use self::activity::Activity;
pub use self::config::{LaneConfig, Planted};
pub use self::error::LaneError;
pub use self::integrity::offline_check::{CheckReport, CorruptBlock, MapReport, ReferenceCounts};
pub use self::integrity::repair::ReplicationStatus;
pub use self::integrity::scrub::{ScrubCorruption, ScrubProgress, ScrubReport};
pub use self::integrity::verify::{Corruption, CorruptionLocation, VerifyReport};
pub use self::io::volume_disk::VolumeDisk;
pub(crate) use self::io::volume_disk::{disk_error, disk_info};
pub use self::recovery::Recovery;
pub(crate) use self::recovery::delete_chunk;
pub use self::snapshot::multi_lane;
pub use self::space::report::{LaneReport, MapMemory, SnapshotReport, VolumeReport};
pub use self::state::VolumeNumber;
pub use crate::format::compression::Compression;

/// Replay cost charged per log operation in addition to its data, in bytes.
const OPERATION_BYTES: u64 = 512;

/// A handle to a lane. Clones refer to the same lane.
pub struct Lane<E: Env, C: Chunks>(Rc<Inner<E, C>>);

impl<E: Env, C: Chunks> Clone for Lane<E, C> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

pub(crate) struct Inner<E: Env, C: Chunks> {
    env: E,
    id: LaneId,
    epoch: Epoch,
    config: LaneConfig,
    /// Maximum number of map leaves cached in memory.
    leaves_max: Cell<usize>,
    segments: Segments<C>,
    /// Read alignment, in bytes.
    align_bytes: usize,
    shared: Rc<Shared>,
    log: OnceCell<Log<E, C, Rc<Shared>>>,
    /// Commits the decisions that invalidate a replica or an older checkpoint.
    coordinator: OnceCell<Rc<dyn Coordinator>>,
    repair: integrity::repair::Repair,
    /// The checkpoint segments; `None` while a checkpoint record is being written.
    checkpoints: RefCell<Option<checkpoint::full::CheckpointSegments<C>>>,
    /// The stream that map pages are written to.
    pages: RefCell<Option<io::batch_stream::Stream<C>>>,
    /// The streams that compaction writes relocated data to.
    moved: RefCell<compaction::garbage_collection::Streams<C>>,
    /// Batch segments that recovery found corrupt and left unsealed, with the durable length of each in
    /// bytes.
    unsealed_corrupt: RefCell<Vec<(SegmentId, u32)>>,
    /// The base of incremental checkpoints: the last full checkpoint without its segment table, or `None` if
    /// the next checkpoint must be full. `base_bytes` is the size of an incremental checkpoint excluding its
    /// metadata delta; `delta_bytes` is the total size of the deltas written on top of the base.
    base: RefCell<Option<crate::format::checkpoint::Checkpoint>>,
    base_bytes: Cell<usize>,
    delta_bytes: Cell<usize>,
    /// Dirty map bytes above which a full checkpoint is due. Cached by the last headroom check.
    dirty_map_bytes_max: Cell<u64>,
    /// True if the last full checkpoint failed for lack of space.
    is_checkpoint_out_of_space: Cell<bool>,
    /// The incremental checkpoints written while the current full checkpoint is in progress.
    interim: RefCell<checkpoint::interim::Interim>,
    /// Private buffer pools, so that the lane never waits for buffers that its callers hold.
    buffers: io::buffer_pools::Buffers,
    zstd: RefCell<io::zstd::Zstd>,
    /// Buffers for batches.
    batches: BufPool,
    /// Wakes tasks that wait for progress of the background task.
    progressed: WaitList,
    /// Writes in flight.
    ranges: RangeLock,
    /// Modifying operations whose futures were dropped before completion.
    orphans: RefCell<io::range_guard::Orphans>,
    orphaned: WaitList,
    /// Excludes writers during a restore.
    write_lock: io::rw_lock::RwLock,
    /// Throttles writers to the progress of compaction and full checkpoints.
    throttle: space::write_throttle::WriteThrottle,
    background: Cell<background::Requests>,
    /// Segments reserved on the stores for thick volumes.
    reserved_segments: Cell<u32>,
    /// Bytes of the space reservation claimed by writes in flight.
    held_bytes: Cell<u64>,
    /// True while a snapshot is being taken. It will share the blocks that thick volumes now own exclusively.
    is_snapshotting: Cell<bool>,
    /// True while a space reservation request to the stores is in flight. Only one runs at a time.
    reserving: Cell<bool>,
    reservation_unlocked: WaitList,
    /// Net space reclaimed: bytes of deleted segments minus bytes written to streams. Counted in bytes
    /// because a compaction round may reclaim less than a segment.
    reclaimed_bytes: Cell<i64>,
    /// The next segment number at the time compaction last made no progress. Compaction is not retried until
    /// another segment has been created.
    no_progress_segment: Cell<u32>,
    closed: Cell<bool>,
    /// True if the next full checkpoint must start new segments.
    renew: Cell<bool>,
    /// True if the last checkpoint is durable and records every relocation by compaction.
    is_settled: Cell<bool>,
    /// True if maps contain rewritten block addresses that no checkpoint has persisted yet.
    is_readdressing: Cell<bool>,
    /// Where the next readdressing pass resumes.
    readdressed: Cell<compaction::address_rewrite::Cursor>,
    /// Cached victim candidates for the next compaction rounds, on a large store.
    candidates: RefCell<Vec<SegmentId>>,
    /// Segments that have no chunk. Computed once, by the first checkpoint that needs it, because the lane's
    /// chunks do not disappear on their own.
    lost: RefCell<Option<Vec<SegmentId>>>,
    /// Segments in which corruption was found. Compaction skips them until the lane is reopened.
    immovable: RefCell<std::collections::BTreeSet<SegmentId>>,
    /// Scrub progress.
    scrub: RefCell<integrity::scrub::Scrub>,
    /// True until the background task exits.
    running: Cell<bool>,
    activity: activity::ActivityCounters,
    /// Reusable allocations for reads and writes in flight.
    directs: Rc<io::object_pools::FuturePool>,
    reads: Rc<io::object_pools::FuturePool>,
    writes: Rc<io::object_pools::FuturePool>,
    checksums: Rc<io::object_pools::VecPool<u32>>,
    entries: Rc<io::object_pools::VecPool<Entry>>,
    runs: Rc<io::object_pools::VecPool<io::read::Run>>,
}

/// The state that the lane shares with its log, which applies completed operations to it.
pub(crate) struct Shared {
    state: RefCell<LaneState>,
    /// The metadata delta for the next incremental checkpoint.
    delta: RefCell<crate::format::delta::DeltaBuilder>,
    /// Bytes logged since the last checkpoint barrier.
    logged_bytes: Cell<u64>,
    /// The first unrecoverable error. Once it is set, the lane rejects writes.
    failed: RefCell<Option<LaneError>>,
    grown: WaitList,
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
        self.grown.notify();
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
}

impl Shared {
    fn new(state: LaneState) -> Self {
        Self {
            state: RefCell::new(state),
            delta: RefCell::default(),
            logged_bytes: Cell::new(0),
            failed: RefCell::default(),
            grown: WaitList::default(),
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
            Applied::Control(bytes) => match Control::decode(bytes) {
                Some(control) => state.apply_control(&control),
                None => Ok(()),
            },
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

    /// Adds `bytes` to the net space reclaimed. A negative value records space consumed.
    fn note_reclaimed(&self, bytes: i64) {
        self.reclaimed_bytes.set(self.reclaimed_bytes.get() + bytes);
    }

    /// Returns an error if the lane has failed or is closed; nothing may be written then.
    fn check(&self) -> Result<(), LaneError> {
        match &*self.shared.failed.borrow() {
            Some(error) => Err(error.clone()),
            None if self.closed.get() => Err(LaneError::Closed),
            None => Ok(()),
        }
    }

    fn fail(&self, error: LaneError) -> LaneError {
        self.shared.failed.borrow_mut().get_or_insert_with(|| error.clone());
        self.shared.work.notify();
        self.progressed.notify();
        self.shared.grown.notify();
        self.orphaned.notify();
        self.repair.wanted.notify();
        error
    }

    fn new(env: E, epoch: Epoch, config: LaneConfig, segments: Segments<C>, state: LaneState) -> Rc<Self> {
        let shared = Shared::new(state);
        let buffers = io::buffer_pools::Buffers::new(&env, config.scratch_bytes);
        let batches = io::batch_stream::batch_pool(
            &env,
            config.batch_bytes,
            compaction::garbage_collection::STREAMS_MAX + 1,
        );
        Rc::new(Self {
            id: segments.lane(),
            align_bytes: segments.align_bytes() as usize,
            env,
            epoch,
            leaves_max: Cell::new(config.leaves_max),
            config,
            segments,
            shared: Rc::new(shared),
            log: OnceCell::new(),
            coordinator: OnceCell::new(),
            repair: integrity::repair::Repair::default(),
            checkpoints: RefCell::default(),
            pages: RefCell::default(),
            moved: RefCell::default(),
            unsealed_corrupt: RefCell::default(),
            base: RefCell::default(),
            base_bytes: Cell::new(0),
            delta_bytes: Cell::new(0),
            dirty_map_bytes_max: Cell::new(0),
            is_checkpoint_out_of_space: Cell::new(false),
            interim: RefCell::default(),
            buffers,
            zstd: RefCell::default(),
            batches,
            progressed: WaitList::default(),
            ranges: RangeLock::default(),
            orphans: RefCell::default(),
            orphaned: WaitList::default(),
            write_lock: io::rw_lock::RwLock::default(),
            throttle: space::write_throttle::WriteThrottle::default(),
            background: Cell::default(),
            reserved_segments: Cell::new(0),
            held_bytes: Cell::new(0),
            is_snapshotting: Cell::new(false),
            reserving: Cell::new(false),
            reservation_unlocked: WaitList::default(),
            reclaimed_bytes: Cell::new(0),
            no_progress_segment: Cell::new(0),
            is_settled: Cell::new(false),
            is_readdressing: Cell::new(false),
            readdressed: Cell::default(),
            closed: Cell::new(false),
            renew: Cell::new(false),
            candidates: RefCell::default(),
            lost: RefCell::default(),
            immovable: RefCell::default(),
            scrub: RefCell::default(),
            running: Cell::new(false),
            activity: activity::ActivityCounters::default(),
            directs: Rc::default(),
            reads: Rc::default(),
            writes: Rc::default(),
            checksums: Rc::default(),
            entries: Rc::default(),
            runs: Rc::default(),
        })
    }
}
