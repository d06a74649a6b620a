//! Helpers for the log tests: self-identifying operations, and a model of their outcomes.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::StoreError;
use ashlar_engine::format::record::{BlockChecksum, stored_bytes};
use ashlar_engine::ids::{ChecksumSeed, Epoch, LaneId, LaneKey, SecretGenerator, SegmentId, SegmentKind};
use ashlar_engine::log::{
    Applied, AppliedOp, BlockLocation, BlockNumbers, Commit, Coordinator, Event, LaneRecord,
    LocalCoordinator, Log, LogConfig, LogError, Op, Position, RecoverError, Recovered, Root, Sink, fencing,
};
use ashlar_engine::segment::{FenceMode, Segments};
use ashlar_engine::testing::Medium;
use ashlar_env::buf::PoolPlan;
use ashlar_env::{Buf, BufMut, BufPool, Clock, Rng};
use ashlar_sim::{Control, SimEnv};
use smallvec::SmallVec;

use super::store::Store;
use crate::epochs::check_epochs;

/// The checksum seed of all writers of [`LANE`].
pub const SEED: ChecksumSeed = ChecksumSeed(0x5EED);

pub const LANE: LaneId = LaneId { key: LaneKey(0xA5), index: 3 };

/// The bit that a test flips to corrupt a byte.
pub const ROTTEN_BIT: u8 = 4;

pub type TestLog = Log<SimEnv, Store, AnySink>;

/// A sink without its type, so that all tests share one instance of the log.
pub struct AnySink(Box<dyn TestSink>);

trait TestSink: Sink + Any {}

impl<S: Sink> TestSink for S {}

impl AnySink {
    pub fn new(sink: impl Sink) -> Self {
        Self(Box::new(sink))
    }

    /// Returns the sink, which must be a [`RecordingSink`].
    pub fn recording(&self) -> &RecordingSink {
        (&*self.0 as &dyn Any).downcast_ref().expect("the sink records")
    }
}

impl Sink for AnySink {
    fn applied(&self, op: &AppliedOp<'_>) {
        self.0.applied(op);
    }

    fn in_doubt(&self, op: &Op) {
        self.0.in_doubt(op);
    }

    fn segment_opened(&self, segment: SegmentId) {
        self.0.segment_opened(segment);
    }

    fn segment_sealed(&self, segment: SegmentId, length: u32) {
        self.0.segment_sealed(segment, length);
    }
}

/// Allocates a buffer of `len` bytes.
pub fn buffer(len: usize) -> BufMut {
    let pool = BufPool::on_heap(PoolPlan { limits: [1, 1, 1, 1, 1] });
    pool.try_alloc(len).expect("the pool has this size class")
}

/// Builds an operation of the given `kind`, tagged with `id`, with at most `blocks_max` blocks of data.
pub fn operation(id: u64, kind: u64, blocks_max: u64, draw: &mut impl FnMut(u64) -> u64) -> Op {
    match kind {
        0 => Op::Unmap { volume: 1, first: id, count: 1 },
        1 => Op::Zero { volume: 1, first: id, count: 1 },
        2 => {
            let mut bytes = id.to_le_bytes().to_vec();
            bytes.resize(8 + draw(200) as usize, id as u8);
            Op::Control(Buf::from_heap(bytes.into()))
        }
        _ => {
            let plain = draw(2) == 0;
            let granules: Vec<u8> =
                (0..1 + draw(blocks_max)).map(|_| if plain { 64 } else { 1 + draw(64) as u8 }).collect();
            let mut payload = buffer(granules.iter().map(|&g| usize::from(g) * 64).sum());
            for (n, word) in payload.chunks_mut(8).enumerate() {
                word.copy_from_slice(&(id ^ (n as u64) << 40).to_le_bytes());
            }
            let (mut checksums, mut at) = (SmallVec::new(), 0);
            for granules in granules {
                let end = at + usize::from(granules) * 64;
                checksums.push(BlockChecksum { value: SEED.checksum(&payload[at..end]), granules });
                at = end;
            }
            Op::Data {
                volume: 1,
                blocks: BlockNumbers::From(id),
                payload: payload.freeze(),
                checksums,
                control: None,
            }
        }
    }
}

/// Returns the id with which an operation was tagged.
pub fn number(op: &AppliedOp<'_>) -> u64 {
    match op.op {
        Applied::Data { first, .. } | Applied::Zero { first, .. } | Applied::Unmap { first, .. } => first,
        Applied::Control(bytes) => u64::from_le_bytes(bytes[..8].try_into().unwrap()),
    }
}

/// A sink that records the applied operations in order, and the locations of their data.
#[derive(Clone, Default)]
pub struct RecordingSink {
    pub inner: Rc<RefCell<Recording>>,
}

#[derive(Clone, Default)]
pub struct Recording {
    pub order: Vec<u64>,
    pub sequences: Vec<u64>,
    pub places: BTreeMap<u64, (BlockLocation, Vec<BlockChecksum>)>,
    pub sealed: BTreeMap<SegmentId, u32>,
}

impl RecordingSink {
    pub fn note(&self, op: &AppliedOp<'_>) {
        let mut inner = self.inner.borrow_mut();
        let id = number(op);
        inner.order.push(id);
        inner.sequences.push(op.sequence);
        if let Applied::Data { checksums, place, .. } = op.op {
            inner.places.insert(id, (place, checksums.to_vec()));
        }
    }

    pub fn has(&self, id: u64) -> bool {
        self.inner.borrow().order.contains(&id)
    }
}

impl Sink for RecordingSink {
    fn applied(&self, op: &AppliedOp<'_>) {
        self.note(op);
    }

    fn segment_opened(&self, _: SegmentId) {}

    fn segment_sealed(&self, segment: SegmentId, length: u32) {
        self.inner.borrow_mut().sealed.insert(segment, length);
    }
}

/// A coordinator with random latency, whose records survive crashes.
#[derive(Clone)]
pub struct SlowCoordinator {
    pub env: SimEnv,
    pub records: LocalCoordinator,
}

impl SlowCoordinator {
    async fn pause(env: &SimEnv) {
        let time = Duration::from_micros(env.random_below(300));
        env.sleep_until(env.now().plus(time)).await;
    }
}

impl Coordinator for SlowCoordinator {
    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch> {
        self.records.issue_epoch(lane, above)
    }

    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>> {
        self.records.reserve_segments(lane, epoch, first)
    }

    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch> {
        self.records.newest_epoch(lane)
    }

    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()> {
        let this = self.clone();
        Box::pin(async move {
            Self::pause(&this.env).await;
            let result = this.records.commit(lane, record).await;
            Self::pause(&this.env).await;
            result
        })
    }

    fn record(&self, lane: LaneId) -> Option<LaneRecord> {
        self.records.record(lane)
    }
}

/// Fences and lists the `stores` that respond, as the writer of [`LANE`] with `epoch`.
pub async fn take_over(
    env: &SimEnv,
    stores: Vec<Store>,
    coordinator: &LocalCoordinator,
    epoch: Epoch,
    config: &LogConfig,
) -> Result<Segments<Store>, StoreError> {
    let coordinator: Rc<dyn Coordinator> = Rc::new(coordinator.clone());
    let segments = Segments::new(
        LANE,
        stores,
        fencing(&coordinator, LANE, epoch, config.planted),
        SecretGenerator::random(env).with_checksum_seed(SEED),
    );
    let deadline = env.sleep_until(env.now().plus(config.response_timeout));
    segments.fence(segments.all(), FenceMode::List, std::future::pending(), deadline).await?;
    Ok(segments)
}

/// Creates a log and commits its record, as a lane would with its first checkpoint.
pub async fn create_log(
    env: &SimEnv,
    segments: &Segments<Store>,
    coordinator: Rc<dyn Coordinator>,
    config: LogConfig,
    sink: AnySink,
) -> Result<TestLog, LogError> {
    let log =
        Log::create(env.clone(), segments.clone(), Rc::clone(&coordinator), segments.epoch(), config, sink)
            .await?;
    coordinator.commit(LANE, log.record()).await.map_err(|error| LogError::Commit(error.to_string()))?;
    Ok(log)
}

/// Recovers the log of the committed record, and reports its events from position `from` on to `sink`.
pub async fn recover(
    env: &SimEnv,
    segments: &Segments<Store>,
    coordinator: &dyn Coordinator,
    from: Position,
    config: &LogConfig,
    sink: &dyn Sink,
) -> Result<Recovered, RecoverError> {
    let record = coordinator.record(LANE).expect("the log was created");
    let each = |event: Event<'_>| match event {
        Event::Applied(op) => sink.applied(&op),
        Event::Opened(segment) => sink.segment_opened(segment),
        Event::Sealed(segment, length) => sink.segment_sealed(segment, length),
    };
    ashlar_engine::log::recover(env, segments, coordinator, record, from, config, each).await
}

/// Returns the root of an imaginary checkpoint at `position`.
pub const fn root_at(position: Position) -> Root {
    Root { sequence: 1, segment: SegmentId::MAX, offset: 0, replay_start: position.segment }
}

/// A model of the log across all of its writers.
#[derive(Default)]
pub struct Model {
    next_id: Cell<u64>,
    /// The epoch of the last writer that finished opening the log, or 0 if there was none.
    pub owner: Cell<u64>,
    /// The operations that the last complete recovery found, including those covered by its checkpoint.
    pub stable: RefCell<Vec<u64>>,
    /// The operations that the owner appended, in order.
    pub appended: RefCell<Vec<u64>>,
    pub acknowledged: RefCell<BTreeSet<u64>>,
}

impl Model {
    pub fn number(&self) -> u64 {
        self.next_id.set(self.next_id.get() + 1);
        self.next_id.get()
    }

    /// Checks the operations that a recovery found against those that must and may be present, and updates
    /// the model.
    pub fn recovered(&self, epoch: u64, found: &[u64]) -> Result<(), String> {
        let stable = self.stable.borrow();
        let appended = self.appended.borrow();
        let known = stable.len().min(found.len());
        if found[..known] != stable[..known] || found.len() < stable.len() {
            return Err(format!("previously recovered operations changed: {stable:?} became {found:?}"));
        }
        let rest = &found[stable.len()..];
        if !appended.starts_with(rest) {
            return Err(format!("{rest:?} is not a prefix of what was appended: {appended:?}"));
        }
        let lost: Vec<_> =
            self.acknowledged.borrow().iter().filter(|id| !found.contains(id)).copied().collect();
        if !lost.is_empty() {
            return Err(format!("acknowledged and lost: {lost:?}; found {found:?}"));
        }
        drop((stable, appended));
        *self.stable.borrow_mut() = found.to_vec();
        self.appended.borrow_mut().clear();
        self.owner.set(epoch);
        Ok(())
    }
}

/// Reads the data of every operation in `sink` from every replica and verifies its checksums. Replicas for
/// which `may_fail` is true may fail, provided that another replica has the data.
pub async fn check_data(
    segments: &Segments<Store>,
    sink: &Recording,
    since: SegmentId,
    may_fail: impl Fn(usize) -> bool,
) -> Result<(), String> {
    for (id, (place, checksums)) in sink.places.iter().filter(|(_, (place, _))| place.segment >= since) {
        let store_set = segments.store_set(place.segment);
        let mut found = 0;
        for (nth, store_number) in store_set.iter().enumerate() {
            match check_one(segments, nth, place, checksums).await {
                Ok(()) => found += 1,
                Err(_) if may_fail(usize::from(store_number)) && store_set.len() > 1 => {}
                Err(error) => return Err(format!("operation {id} in {place:?} on {store_number}: {error}")),
            }
        }
        if found == 0 {
            return Err(format!("operation {id} in {place:?} is on no replica of {store_set:?}"));
        }
    }
    Ok(())
}

async fn check_one(
    segments: &Segments<Store>,
    replica: usize,
    place: &BlockLocation,
    checksums: &[BlockChecksum],
) -> Result<(), String> {
    // Reads must be aligned.
    let start = place.granule as usize * 64;
    let (low, high) = (start & !4095, (start + stored_bytes(checksums)).next_multiple_of(4096));
    let read = segments.read_from(place.segment, replica, low as u32, buffer(high - low)).await;
    let bytes = read.map_err(|error| error.to_string())?;
    let mut at = start - low;
    for sum in checksums {
        let end = at + usize::from(sum.granules) * 64;
        if SEED.checksum(&bytes[at..end]) != sum.value {
            return Err("checksum mismatch".into());
        }
        at = end;
    }
    Ok(())
}

/// Checks that the current replicas of each sealed segment are identical up to its length in `sink`, and that
/// each segment's records have one epoch. Returns the number of segments compared.
///
/// `rotten` are the bytes that the test has corrupted. Recovery leaves those of acknowledged records to the scrub.
pub fn check_replicas(
    media: &[Medium],
    segments: &Segments<Store>,
    sink: &Recording,
    since: SegmentId,
    rotten: &[(SegmentId, u32)],
) -> Result<usize, String> {
    let numbers: BTreeSet<SegmentId> =
        media.iter().flat_map(Medium::list).map(|stat| stat.id.segment).filter(|&s| s >= since).collect();
    let mut compared = 0;
    for segment in numbers {
        let mut first: Option<(Vec<u8>, _)> = None;
        for store_number in segments.store_set(segment).iter() {
            let id = segments.chunk_id(segment, SegmentKind::Log, store_number);
            let Some((bytes, seal)) = media[usize::from(store_number)].chunk(id) else {
                return Err(format!("{segment:?} has no replica {store_number}"));
            };
            let Some(seal) = seal else { continue };
            // A takeover that has not seen this seal may have ended the segment earlier.
            let length = sink.sealed.get(&segment).copied().unwrap_or(seal.length);
            if seal.length < length {
                return Err(format!("{segment:?} has {length} bytes, but {seal:?} on {store_number}"));
            }
            let mut bytes = bytes[..length as usize].to_vec();
            if rotten.iter().all(|(of, _)| *of != segment) {
                check_epochs(segments.secret(segment).expect("it has a replica"), &bytes)
                    .map_err(|what| format!("{segment:?} on {store_number}: {what}"))?;
            }
            for (_, at) in rotten.iter().filter(|(of, at)| *of == segment && *at < length) {
                bytes[*at as usize] &= !ROTTEN_BIT;
            }
            match &first {
                None => first = Some((bytes, seal)),
                Some(other) if other.0 != bytes => {
                    let at = other.0.iter().zip(&bytes).position(|(a, b)| a != b);
                    let seals = (other.1, seal);
                    return Err(format!(
                        "{segment:?} differs on {store_number} at byte {at:?}, sealed {seals:?}"
                    ));
                }
                Some(_) => compared += 1,
            }
        }
    }
    Ok(compared)
}

/// Unwraps `what`, or fails the simulation with its error message.
pub fn expect<T>(control: &Control, what: Result<T, String>) -> Option<T> {
    what.map_err(|message| control.fail("log", message)).ok()
}
