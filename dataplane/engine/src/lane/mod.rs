//! A lane: one reactor's share of a volume group, with its own log, maps, snapshots and checkpoints.
//!
//! Files: `core` is the state in memory and how the log changes it; `read`, `direct`, `write` and `disk` the data path; `checkpoint`,
//! `amend`, `room`, `digest`, `find`, `open`, `replay` and `state` what makes it durable; `snapshots`, `leave` and `compact` what makes and frees space; `background`
//! decides when; `together` changes several lanes at one moment; `check` verifies all of it at rest, `verify` beside its writers, and `scrub` what rests on the devices,
//! little by little.

mod activity;
mod allocation;
mod amend;
pub mod arrivals;
mod background;
pub mod batch;
mod buffers;
mod check;
mod checkpoint;
mod compact;
mod config;
pub mod control;
mod copy;
mod core;
mod counter;
pub mod digest;
mod direct;
mod disk;
mod error;
mod find;
mod gate;
mod held;
mod help;
mod idle;
mod late;
mod leave;
mod meanwhile;
mod open;
mod pace;
mod pack;
mod pages;
mod parts;
mod place;
mod ranges;
mod read;
mod readdress;
mod repair;
mod replay;
mod report;
mod reuse;
mod room;
pub mod runs;
mod scan;
mod scrub;
mod shared;
mod snapshots;
pub mod state;
mod stream;
mod table;
mod thick;
pub mod together;
mod verify;
mod walk;
mod write;
mod zstd;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::BufPool;

use crate::chunks::Chunks;
use crate::ids::{Epoch, LaneId, SegmentId};
use crate::log::record::stored_bytes;
use crate::log::{Applied, AppliedOp, Coordinator, Event, Log, Op, Sink};
use crate::map::Entry;
use crate::segment::Segments;

use self::core::Core;
use crate::signal::Signal;

pub use self::activity::Activity;
pub use self::check::{CheckReport, DamagedBlock, Holders, Maps};
pub use self::config::{LaneConfig, Planted};
pub use self::core::{SnapshotNumber, VolumeNumber};
pub use self::disk::VolumeDisk;
pub(crate) use self::disk::{disk_error, disk_info};
pub use self::error::LaneError;
pub use self::open::Recovery;
pub(crate) use self::open::delete_chunk;
pub use self::pack::Compression;
pub use self::repair::Copies;
pub use self::report::{LaneReport, MapMemory, SnapshotReport, VolumeReport};
pub use self::scrub::{ScrubDamage, ScrubProgress, ScrubReport};
pub use self::verify::{Damage, DamagedPlace, Verified};

/// What an operation counts for beside its data, in bytes, where it is counted what a start would replay.
const OPERATION_BYTES: u64 = 512;

/// A lane. Cloning gives the same lane.
pub struct Lane<E: Env, C: Chunks>(Rc<Inner<E, C>>);

impl<E: Env, C: Chunks> Clone for Lane<E, C> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

struct Inner<E: Env, C: Chunks> {
    env: E,
    id: LaneId,
    epoch: Epoch,
    config: LaneConfig,
    /// Leaves of maps that may be in memory.
    leaves_max: Cell<usize>,
    segments: Segments<C>,
    /// The alignment of reads, in bytes.
    align_bytes: usize,
    shared: Rc<Shared>,
    log: OnceCell<Log<E, C, Rc<Shared>>>,
    /// Who decides that a replica, or an old checkpoint, counts no more.
    coordinator: OnceCell<Rc<dyn Coordinator>>,
    repair: repair::Repair,
    /// Where checkpoints are written.
    checkpoints: RefCell<Option<checkpoint::Place<C>>>,
    /// Where pages of the map are written.
    pages: RefCell<Option<stream::Stream<C>>>,
    /// Where compaction writes what it moves.
    moved: RefCell<compact::Streams<C>>,
    /// Segments of batches that were found damaged and not sealed, and how many bytes of each were durable.
    left_open: RefCell<Vec<(SegmentId, u32)>>,
    /// The last whole checkpoint, as long as it can be amended, without its segments; what a checkpoint that amends it takes in bytes
    /// beside its digest; and how many bytes of digests do.
    base: RefCell<Option<state::State>>,
    base_bytes: Cell<usize>,
    digested_bytes: Cell<usize>,
    /// What there may be to save of maps before a whole checkpoint is due, in bytes, by what was free when that was last asked.
    unsaved_bytes_max: Cell<u64>,
    /// The last checkpoint found no space.
    has_no_room: Cell<bool>,
    /// What is logged while a whole checkpoint is made.
    meanwhile: RefCell<meanwhile::Meanwhile>,
    /// Buffers of the lane's own, so that it never waits for those of its callers.
    buffers: buffers::Buffers,
    zstd: RefCell<zstd::Zstd>,
    /// Buffers for batches.
    batches: BufPool,
    /// Wakes those who wait for the background task.
    worked: Signal,
    /// Writes in flight.
    ranges: ranges::Ranges,
    /// Changes whose futures were dropped.
    orphans: RefCell<place::Orphans>,
    orphaned: Signal,
    /// Keeps writers out during a restore.
    gate: gate::Gate,
    /// Keeps writers at the pace of compaction.
    pace: pace::Pace,
    background: Cell<background::Turns>,
    /// Segments that the stores have promised, for thick volumes.
    promised: Cell<u32>,
    /// Bytes of these that are about to be written.
    held_bytes: Cell<u64>,
    /// A snapshot is being cut, which will hold what thick volumes alone hold now.
    is_cutting: Cell<bool>,
    /// The stores are being asked for a promise: one at a time.
    asking: Cell<bool>,
    asked: Signal,
    /// Bytes of segments that were deleted, less what was written to streams: a round may gain less than a segment.
    gained_bytes: Cell<i64>,
    /// The number of the next segment after compaction gained nothing: it is not tried again before another was written.
    fruitless: Cell<u32>,
    closed: Cell<bool>,
    /// The next checkpoint begins new segments.
    renew: Cell<bool>,
    /// The last checkpoint is durable and knows all that compaction has moved.
    is_settled: Cell<bool>,
    /// Maps name blocks by addresses that the last checkpoint does not know them by.
    is_readdressing: Cell<bool>,
    /// Up to where blocks have been readdressed.
    readdressed: Cell<readdress::Cursor>,
    /// What compaction may choose next, on a large store.
    candidates: RefCell<Vec<SegmentId>>,
    /// Segments without a chunk, once a checkpoint has looked for them: none of ours goes by itself.
    lost: RefCell<Option<Vec<SegmentId>>>,
    /// Segments in which compaction met damage: they are left alone until the lane is opened anew.
    immovable: RefCell<std::collections::BTreeSet<SegmentId>>,
    /// How far scrubbing has come.
    scrub: RefCell<scrub::Scrub>,
    /// Whether the background task has not ended.
    running: Cell<bool>,
    activity: activity::Counts,
    /// Memory of reads and writes in flight.
    directs: Rc<reuse::Rooms>,
    reads: Rc<reuse::Rooms>,
    writes: Rc<reuse::Rooms>,
    sums: Rc<reuse::Lists<u32>>,
    entries: Rc<reuse::Lists<Entry>>,
    runs: Rc<reuse::Lists<read::Run>>,
}

/// What the log tells: the state that it changes, and how long the log has become.
pub(crate) struct Shared {
    core: RefCell<Core>,
    /// What the log says, for the next checkpoint that amends another.
    digest: RefCell<digest::Digest>,
    /// Bytes of data logged since the last checkpoint's cut.
    logged_bytes: Cell<u64>,
    /// What cannot be mended: the lane takes no more writes.
    failed: RefCell<Option<LaneError>>,
    grown: Signal,
    /// Wakes the background task.
    work: Signal,
}

impl Sink for Rc<Shared> {
    /// Looks at the block's entry. One change after the other would wait for memory; looks do so together, as the processor
    /// begins the next before the last has ended.
    fn is_next(&self, op: &Op) {
        if let Op::Data { volume, first, .. } = op
            && let Some(volume) = self.core.borrow().volumes.get(volume)
        {
            let _ = std::hint::black_box(volume.tree.find(*first));
        }
    }

    fn applied(&self, op: &AppliedOp<'_>) {
        self.digest.borrow_mut().add(Event::Applied(*op));
        let applied = self.apply(op);
        if applied.is_err() {
            // Inner pages of volumes are in memory before the volume is open.
            self.failed
                .borrow_mut()
                .get_or_insert(LaneError::Damaged("an inner page is not in memory".into()));
        }
        self.grown.notify();
    }

    fn segment_opened(&self, segment: SegmentId) {
        self.digest.borrow_mut().add(Event::Opened(segment));
        let mut core = self.core.borrow_mut();
        let birth = core.birth;
        if core.table.get(segment).is_none() {
            core.table.add(segment, crate::ids::SegmentKind::Log, birth);
        }
        drop(core);
        // A slot less is free.
        self.work.notify();
    }

    fn segment_sealed(&self, segment: SegmentId, length: u32) {
        self.digest.borrow_mut().add(Event::Sealed(segment, length));
        if let Some(segment) = self.core.borrow_mut().table.get_mut(segment) {
            segment.sealed = Some(length);
        }
    }
}

impl Shared {
    fn of(core: Core) -> Self {
        Self {
            core: RefCell::new(core),
            digest: RefCell::default(),
            logged_bytes: Cell::new(0),
            failed: RefCell::default(),
            grown: Signal::default(),
            work: Signal::default(),
        }
    }

    fn apply(&self, op: &AppliedOp<'_>) -> Result<(), crate::map::Missing> {
        let mut core = self.core.borrow_mut();
        let data_bytes = match op.op {
            Applied::Data { sums, .. } => stored_bytes(sums) as u64,
            _ => 0,
        };
        self.logged_bytes.set(self.logged_bytes.get() + data_bytes + OPERATION_BYTES);
        match op.op {
            Applied::Data { volume, first, sums, place } => {
                let birth = core.birth;
                let mut position = place.granule;
                let mut entries = smallvec::SmallVec::<[Entry; 16]>::new();
                for sum in sums {
                    let address = crate::map::Address { segment: place.segment, position };
                    entries.push(Entry::new(address, sum.granules, sum.crc, birth));
                    position += u32::from(sum.granules);
                }
                core.write(volume, first, &entries)
            }
            Applied::Zero { volume, first, count } | Applied::Unmap { volume, first, count } => {
                core.clear(volume, first, u64::from(count))
            }
            Applied::Control(bytes) => match control::Control::decode(bytes) {
                Some(control) => core.control(&control),
                None => Ok(()),
            },
        }
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    fn log(&self) -> &Log<E, C, Rc<Shared>> {
        self.log.get().expect("a lane has its log once it is open")
    }

    fn core(&self) -> std::cell::RefMut<'_, Core> {
        self.shared.core.borrow_mut()
    }

    /// Counts bytes of stores that were given back, or taken.
    fn note_gain(&self, bytes: i64) {
        self.gained_bytes.set(self.gained_bytes.get() + bytes);
    }

    /// Nothing is written any more once a failure could not be mended.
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
        self.worked.notify();
        self.shared.grown.notify();
        self.orphaned.notify();
        self.repair.wanted.notify();
        error
    }

    fn new(env: E, epoch: Epoch, config: LaneConfig, segments: Segments<C>, core: Core) -> Rc<Self> {
        let shared = Shared::of(core);
        let buffers = buffers::Buffers::new(&env, config.scratch_bytes);
        let batches = stream::batch_pool(&env, config.batch_bytes, compact::STREAMS_MAX + 1);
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
            repair: repair::Repair::default(),
            checkpoints: RefCell::default(),
            pages: RefCell::default(),
            moved: RefCell::default(),
            left_open: RefCell::default(),
            base: RefCell::default(),
            base_bytes: Cell::new(0),
            digested_bytes: Cell::new(0),
            unsaved_bytes_max: Cell::new(0),
            has_no_room: Cell::new(false),
            meanwhile: RefCell::default(),
            buffers,
            zstd: RefCell::default(),
            batches,
            worked: Signal::default(),
            ranges: ranges::Ranges::default(),
            orphans: RefCell::default(),
            orphaned: Signal::default(),
            gate: gate::Gate::default(),
            pace: pace::Pace::default(),
            background: Cell::default(),
            promised: Cell::new(0),
            held_bytes: Cell::new(0),
            is_cutting: Cell::new(false),
            asking: Cell::new(false),
            asked: Signal::default(),
            gained_bytes: Cell::new(0),
            fruitless: Cell::new(0),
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
            activity: activity::Counts::default(),
            directs: Rc::default(),
            reads: Rc::default(),
            writes: Rc::default(),
            sums: Rc::default(),
            entries: Rc::default(),
            runs: Rc::default(),
        })
    }
}
