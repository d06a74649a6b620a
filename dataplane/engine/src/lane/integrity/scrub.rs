//! Scrubbing: reads segments at a limited rate and verifies their checksums, to find latent corruption before
//! a host needs the block and while other replicas may still be intact. The last writes of an idle volume
//! stay in segments that never fill up, so open segments are scrubbed too, up to their durable length at the
//! start of the pass.
//!
//! All data in a segment is verified, live or dead, because its records and batches contain every checksum:
//! no map page is read and no cached leaf is evicted. The maps are consulted only to check whether corrupt
//! data is still referenced. A pass handles one record or batch at a time, in reads of [`PIECE_BYTES`] that
//! yield to host I/O. Segments that are compacted during the pass are skipped, because relocation
//! verifies their blocks.
//!
//! Every replica of a segment is verified, and a corrupt one is rebuilt from the others. An open segment is
//! closed first. The shards of a stripe are compared with their checksums in the checkpoint.
//!
//! Checkpoints are not read but rewritten to a new segment, because all of their contents are in memory.
//! They save the position of a pass, which therefore continues after a restart or a move, and the first corrupt segments.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::spawn::yield_now;

use crate::chunks::{Chunks, StoreError, timeout_error};
use crate::format::batch::{self, HEADER_BYTES};
use crate::format::checkpoint::ScrubCursor;
use crate::format::record::{FIXED_BYTES, RecordError, decode_header, verify_payload};
use crate::format::scan::{CorruptRange, scan};
use crate::format::unit::is_valid_batch;
use crate::ids::{GRANULE_BYTES, SegmentId, SegmentKind, SegmentSecret};
use crate::lane::OtherCopies;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::findings::{Findings, ScrubCorruption};
use crate::lane::integrity::rebuild::Rebuilder;
use crate::lane::integrity::repair::Repair;
use crate::lane::maps::Maps;
use crate::lane::pacing::pace::Pace;
use crate::lane::pools::Pools;
use crate::lane::requests::{Request, Requests};
use crate::lane::segment_reader::SegmentReader;
use crate::lane::state::segment_table::{Segment, Table};
use crate::slices::{drain, pace};
use crate::stripe::Stripe;

/// Maximum size of one read, in bytes.
const PIECE_BYTES: usize = 64 << 10;

/// The interval at which a pass asks for a checkpoint, in case the lane is idle. A crash repeats this much of it.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// The interval at which a lane checks whether it can read all replicas of a segment that an earlier owner has found corrupt.
const INHERITED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The progress and findings of scrubbing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubReport {
    /// Passes that were completed since the lane was opened.
    pub passes: u64,
    /// The number of segments in the current or last pass.
    pub segments: u64,
    /// The number of segments completed in that pass.
    pub segments_done: u64,
    /// Bytes read since the lane was opened.
    pub bytes: u64,
    /// Known corruption: found in the current or last pass, and still present.
    pub corruptions: Vec<ScrubCorruption>,
}

/// The progress of a lane's scrubbing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    /// True while a pass is running.
    pub running: bool,
    /// Bytes completed in the current pass; 0 if none is running. Segments compacted during the pass count as
    /// completed.
    pub done_bytes: u64,
    /// Total bytes of the current pass, over all replicas; 0 if none is running.
    pub total_bytes: u64,
    /// When the last complete pass ended, in milliseconds since 1970 UTC.
    pub ended_ms: Option<u64>,
    /// The number of known corruptions.
    pub corruptions: u64,
}

/// The progress of the current pass, and the totals of all passes.
#[derive(Default)]
struct Counters {
    progress: ScrubProgress,
    passes: u64,
    segments: u64,
    segments_done: u64,
    bytes: u64,
}

impl Counters {
    /// Records a completed segment whose replicas totalled `bytes` bytes at the start of the pass.
    fn segment_done(&mut self, bytes: u64) {
        self.segments_done += 1;
        self.progress.done_bytes += bytes;
    }
}

/// The unit of a pass.
enum Item<K> {
    /// A replicated segment, with its length in bytes.
    Segment(SegmentKind, usize),
    Stripe(Rc<Stripe<K>>),
}

/// Why the verification of a segment stopped early.
enum Stop {
    /// The segment is gone, its device is unresponsive, or the lane is closed or has failed.
    Gone,
    /// The segment is corrupt.
    Corrupt,
}

type Step<T> = Result<T, Stop>;

/// Verifies the replicas and shards of a lane segment by segment, and has the corrupt ones repaired.
pub(crate) struct Scrubber<E: Env, C: Chunks> {
    pub(super) base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    requests: Rc<Requests<E, C>>,
    findings: Rc<Findings<E, C>>,
    maps: Rc<Maps<E, C>>,
    pub(super) segment_reader: Rc<SegmentReader<E, C>>,
    shards: Rc<ShardRepair<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
    pub(super) repair: Rc<Repair<E, C>>,
    pub(super) rebuilder: Rc<Rebuilder<E, C>>,

    counters: RefCell<Counters>,
    cursor: Cell<ScrubCursor>,
}

impl<E: Env, C: Chunks> Scrubber<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        requests: &Rc<Requests<E, C>>,
        findings: &Rc<Findings<E, C>>,
        maps: &Rc<Maps<E, C>>,
        segment_reader: &Rc<SegmentReader<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
        repair: &Rc<Repair<E, C>>,
        rebuilder: &Rc<Rebuilder<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            requests: Rc::clone(requests),
            findings: Rc::clone(findings),
            maps: Rc::clone(maps),
            segment_reader: Rc::clone(segment_reader),
            shards: Rc::clone(shards),
            checkpointer: Rc::clone(checkpointer),
            repair: Rc::clone(repair),
            rebuilder: Rc::clone(rebuilder),
            counters: RefCell::default(),
            cursor: Cell::new(base.state().scrub_cursor()),
        }
    }

    /// Verifies every segment once, reading at most `bytes_per_second`. See [`crate::lane::Lane::scrub`].
    pub(crate) async fn scrub(&self, bytes_per_second: u64) {
        self.set_cursor(ScrubCursor { next: 0, ..self.cursor() });
        self.resume(bytes_per_second).await;
    }

    /// Completes the current pass, or performs a new one.
    pub(crate) async fn resume(&self, bytes_per_second: u64) {
        let env = &self.base.env;
        let first = SegmentId(self.cursor().next);
        if first.0 == 0 {
            self.set_cursor(ScrubCursor { started_ms: env.wall_ms(), ..self.cursor() });
        }
        let segments = self.to_scrub().await;
        let stripes = self.base.segments.stripes().all().await;
        let mut items = Vec::with_capacity(segments.len() + stripes.len());
        let mut segments = segments.into_iter().peekable();
        let mut stripes = stripes.into_iter().peekable();
        let mut progress = ScrubProgress { running: true, ..ScrubProgress::default() };
        loop {
            let is_next =
                |stripe: &Rc<Stripe<_>>| segments.peek().is_none_or(|it| stripe.record().number < it.0);
            let (number, bytes, item) = if let Some(stripe) = stripes.next_if(is_next) {
                let record = stripe.record();
                (record.number, u64::from(record.length) * record.code.shards() as u64, Item::Stripe(stripe))
            } else if let Some((segment, kind, len, bytes)) = segments.next() {
                (segment, bytes, Item::Segment(kind, len))
            } else {
                break;
            };
            progress.total_bytes += bytes;
            progress.done_bytes += if number < first { bytes } else { 0 };
            items.push((number, bytes, item));
            pace(items.len(), self.base.segments.slice_items()).await;
        }
        let skipped = items.partition_point(|(number, ..)| *number < first);
        {
            let mut counters = self.counters.borrow_mut();
            (counters.progress, counters.segments) = (progress, items.len() as u64);
            counters.segments_done = skipped as u64;
        }
        let mut saved = env.now();
        for (number, bytes, item) in &items[skipped..] {
            self.scrub_item(*number, item, bytes_per_second).await;
            if self.base.check().is_err() {
                break;
            }
            self.set_cursor(ScrubCursor { next: number.0.saturating_add(1), ..self.cursor() });
            self.counters.borrow_mut().segment_done(*bytes);
            if env.now().since(saved) >= SAVE_INTERVAL {
                // After a failure, a later checkpoint saves the position.
                let _ = self.requests.execute_optional(Request::Log).await;
                saved = env.now();
            }
            yield_now().await;
        }
        drain(items).await;
        if self.base.check().is_ok() {
            self.finish_pass().await;
        }
        self.counters.borrow_mut().progress = ScrubProgress::default();
    }

    /// Returns true if the checkpoint of an earlier owner names corrupt segments.
    pub(crate) fn has_inherited_corruption(&self) -> bool {
        !self.findings.inherited().is_empty()
    }

    /// Scrubs those segments at once, even if scrubbing is disabled. Until the lane has found the corruption again, the cluster
    /// would take the corrupt replica for complete, and would let an operator abandon the intact one.
    pub(crate) async fn scrub_inherited_corruption(&self) {
        let segments = &self.base.segments;
        let is_reachable = |number: &SegmentId| {
            segments
                .stores_of(*number)
                .without(segments.store_set(*number).without(segments.absent()))
                .is_empty()
        };
        let mut due = self.findings.inherited();
        while self.base.check().is_ok() && self.has_inherited_corruption() {
            // The corrupt replica may be the one that cannot be read now. Its segment then stays in the checkpoints.
            let mut verified: BTreeSet<_> = due.iter().copied().filter(is_reachable).collect();
            let items = if due.is_empty() { Vec::new() } else { self.to_scrub().await };
            for (number, kind, len, _) in items.into_iter().filter(|it| due.contains(&it.0)) {
                if !self.scrub_item(number, &Item::Segment(kind, len), u64::MAX).await {
                    verified.remove(&number);
                }
            }
            for stripe in due.iter().filter_map(|number| segments.stripes().get(*number)) {
                self.scrub_stripe(&stripe, u64::MAX).await;
            }
            if self.base.check().is_ok() {
                self.findings.clear_inherited(&verified);
            }
            self.base.sleep_unless_stopped(INHERITED_RETRY_INTERVAL).await;
            due = self.findings.inherited().into_iter().filter(is_reachable).collect();
        }
    }

    /// Returns false if a replica could not be read to its end.
    async fn scrub_item(&self, number: SegmentId, item: &Item<C::Chunk>, bytes_per_second: u64) -> bool {
        let (kind, len) = match item {
            Item::Stripe(stripe) => {
                self.scrub_stripe(stripe, bytes_per_second).await;
                return true;
            }
            Item::Segment(kind, len) => (*kind, *len),
        };
        let Some(secret) = self.base.segments.secret(number) else { return true };
        let mut is_complete = true;
        for store_number in self.base.segments.store_set(number).iter() {
            let pace = RefCell::default();
            is_complete &= Pass {
                scrubber: self,
                segment: number,
                secret,
                kind,
                len,
                store_number,
                bytes_per_second,
                pace,
            }
            .run()
            .await;
            // After a failure, the next pass retries.
            self.repair.restore_header(number, store_number).await;
        }
        is_complete
    }

    async fn finish_pass(&self) {
        self.base.segments.stripes().request_sweep();
        self.checkpointer.close_record_segment();
        self.findings.forget_freed();
        self.set_cursor(ScrubCursor { ended_ms: self.base.env.wall_ms(), next: 0, ..self.cursor() });
        // A failure means that the lane has failed or is out of space. The next pass retries.
        let _ = self.requests.execute_optional(Request::Checkpoint).await;
        self.findings.forget_freed();
        self.counters.borrow_mut().passes += 1;
    }

    /// Returns the position and the times of scrubbing.
    pub(crate) fn cursor(&self) -> ScrubCursor {
        self.cursor.get()
    }

    /// A checkpoint names only a few corrupt segments. It therefore also saves a pass that has not reached the first one yet.
    fn set_cursor(&self, cursor: ScrubCursor) {
        self.cursor.set(cursor);
        let rewound = self.findings.first_corrupt().map(|first| ScrubCursor {
            next: if cursor.next == 0 { first.0 } else { cursor.next.min(first.0) },
            ended_ms: 0,
            ..cursor
        });
        self.base.state_mut().record_scrub_progress(rewound.unwrap_or(cursor));
    }

    /// Returns the progress of scrubbing.
    pub(crate) fn progress(&self) -> ScrubProgress {
        let scrub = self.counters.borrow();
        let ended_ms = Some(self.cursor().ended_ms).filter(|ended_ms| *ended_ms > 0);
        ScrubProgress { corruptions: self.findings.corruption_count(), ended_ms, ..scrub.progress }
    }

    /// Returns the bytes scrubbed since the lane was opened, and the number of known corruptions.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let scrub = self.counters.borrow();
        (scrub.bytes, self.findings.corruption_count())
    }

    /// Verifies the data and parity shards of `stripe`, and reports those that cannot be repaired.
    async fn scrub_stripe(&self, stripe: &Rc<Stripe<C::Chunk>>, bytes_per_second: u64) {
        let device_pace = RefCell::default();
        let pace = async |len, took| self.pause(&device_pace, bytes_per_second, len, took).await;
        let segment = stripe.record().number;
        let corrupt = self.shards.verify_and_repair_stripe(stripe, pace).await;
        self.findings.retain_corruptions(|other| other != segment);
        corrupt.into_iter().for_each(|index| self.findings.record_corrupt_shard(segment, index));
        self.shards.restore_headers(stripe).await;
    }

    /// Counts a read of `len` bytes that `took` so long, and waits until the next may start.
    async fn pause(&self, pace: &RefCell<Pace>, bytes_per_second: u64, len: usize, took: Duration) {
        self.counters.borrow_mut().bytes += len as u64;
        let interval = pace.borrow_mut().interval(len, took, 1).max(read_time(len, bytes_per_second));
        self.base.sleep(interval.saturating_sub(took)).await;
    }

    /// Returns the segments to scrub: (number, kind, length in bytes, total bytes of all replicas).
    pub(super) async fn to_scrub(&self) -> Vec<(SegmentId, SegmentKind, usize, u64)> {
        let open = self.durable();
        let durable = |_: &Table, id, segment: &Segment| {
            let len = segment.sealed.or_else(|| open.get(&id).copied()).filter(|_| segment.has_chunks())?;
            let replicas = self.base.segments.store_set(id).len() as u64;
            Some((id, segment.kind, len as usize, replicas * u64::from(len)))
        };
        self.base.select_segments(durable).await
    }

    /// Returns the durable length of each open segment, in bytes. Segments that are being sealed, or that a
    /// writer is using right now, are left to the next pass.
    fn durable(&self) -> BTreeMap<SegmentId, u32> {
        let streams = self.checkpointer.open_streams().into_iter().filter(|stream| stream.is_idle);
        let log = self.base.log().position();
        streams.map(|stream| (stream.segment, stream.bytes)).chain([(log.segment, log.offset)]).collect()
    }

    /// Returns the progress and findings of scrubbing.
    pub(crate) fn report(&self) -> ScrubReport {
        let scrub = self.counters.borrow();
        ScrubReport {
            passes: scrub.passes,
            segments: scrub.segments,
            segments_done: scrub.segments_done,
            bytes: scrub.bytes,
            corruptions: self.findings.corruptions(),
        }
    }
}

/// Returns the time that a read of `len` bytes must take at the given rate.
fn read_time(len: usize, bytes_per_second: u64) -> Duration {
    Duration::from_nanos((len as u128 * 1_000_000_000 / u128::from(bytes_per_second.max(1))) as u64)
}

/// The verification of one replica of a segment.
struct Pass<'a, E: Env, C: Chunks> {
    scrubber: &'a Scrubber<E, C>,
    segment: SegmentId,
    secret: SegmentSecret,
    kind: SegmentKind,
    len: usize,
    store_number: u8,
    bytes_per_second: u64,
    pace: RefCell<Pace>,
}

/// The part of a segment that was read last.
#[derive(Default)]
struct Window {
    /// Its offset in the segment, in bytes.
    start: usize,
    bytes: Vec<u8>,
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Returns false if the replica could not be read to its end.
    async fn run(&self) -> bool {
        let verified = match self.kind {
            SegmentKind::Log => self.records().await,
            SegmentKind::Map | SegmentKind::Relocated => self.batches().await,
            // These are not in the segment table.
            SegmentKind::Checkpoint | SegmentKind::Shard => Ok(()),
        };
        let is_corrupt = matches!(verified, Err(Stop::Corrupt));
        let found = match verified {
            Ok(()) => Vec::new(),
            Err(Stop::Gone) => return false,
            Err(Stop::Corrupt) => match self.corruptions().await {
                Ok(corruptions) => corruptions,
                Err(_) => return false,
            },
        };
        // Repair from other replicas immediately; repaired corruption is not reported. Dead data is repaired
        // too, because a rebuild can copy only a segment that is intact throughout.
        let repaired = is_corrupt && self.repair_replica().await;
        let found = if repaired { Vec::new() } else { found };
        self.scrubber.findings.forget_corruptions(self.segment, self.store_number);
        for corruption in found {
            self.scrubber.findings.record_corruption(corruption);
        }
        true
    }

    /// Rebuilds the replica from the others, if they have the corrupt parts intact. Returns true on success.
    async fn repair_replica(&self) -> bool {
        let scrubber = self.scrubber;
        let is_open = || {
            scrubber.base.state().table().get(self.segment).is_some_and(|segment| segment.sealed.is_none())
        };
        if scrubber.base.segments.is_replicated() && is_open() && scrubber.rebuilder.roll().await.is_err() {
            return false;
        }
        scrubber.repair.repair_replica(self.segment, self.store_number).await
    }

    fn align(&self) -> usize {
        self.scrubber.base.segments.align_bytes() as usize
    }

    /// Verifies a log segment, record by record.
    async fn records(&self) -> Step<()> {
        let mut at = 0;
        let mut window = Window::default();
        while at < self.len {
            let mut need = FIXED_BYTES;
            let total = loop {
                let bytes = self.read(at, need, &mut window).await?;
                match decode_header(bytes, self.secret.at(at as u32)) {
                    Ok(record) if record.total_bytes() > bytes.len() => need = record.total_bytes(),
                    Ok(record) => match verify_payload(&record, bytes) {
                        Ok(()) => break record.total_bytes(),
                        Err(_) => return Err(Stop::Corrupt),
                    },
                    Err(RecordError::Short { need: more }) => need = more,
                    Err(_) => return Err(Stop::Corrupt),
                }
            };
            at += total;
            yield_now().await;
        }
        Ok(())
    }

    /// Verifies a batch segment, batch by batch.
    async fn batches(&self) -> Step<()> {
        let mut at = 0;
        let mut window = Window::default();
        while at < self.len {
            let first = self.read(at, HEADER_BYTES, &mut window).await?;
            let header = batch::decode_header(first, self.secret.at(at as u32)).ok_or(Stop::Corrupt)?.header;
            if !is_valid_batch(self.secret, at as u32, self.read(at, header.bytes(), &mut window).await?) {
                return Err(Stop::Corrupt);
            }
            at += header.bytes().next_multiple_of(self.align());
            yield_now().await;
        }
        Ok(())
    }

    /// Returns `need` bytes from byte `at` of the segment, rounded up to the alignment. Reads ahead, because most
    /// records are small.
    async fn read<'w>(&self, at: usize, need: usize, window: &'w mut Window) -> Step<&'w [u8]> {
        if at + need > self.len {
            return Err(Stop::Corrupt);
        }
        let end = self.len.min(at + need.next_multiple_of(self.align()));
        while window.start + window.bytes.len() < end {
            window.bytes.drain(..window.bytes.len().min(at - window.start));
            window.start = at;
            let from = at + window.bytes.len();
            if !self.piece(from, PIECE_BYTES.min(self.len - from), &mut window.bytes).await? {
                return Err(Stop::Corrupt);
            }
        }
        Ok(&window.bytes[at - window.start..end - window.start])
    }

    /// Appends `len` bytes from offset `from` to `bytes`, within the rate limit. Returns false on a read
    /// error.
    async fn piece(&self, from: usize, len: usize, bytes: &mut Vec<u8>) -> Step<bool> {
        let scrubber = self.scrubber;
        let began = scrubber.base.env.now();
        let buf = scrubber.pools.device().alloc(len).await;
        let read = scrubber
            .base
            .segments
            .read_replica_with_timeout(self.segment, self.store_number, from as u32, buf)
            .await;
        scrubber.pause(&self.pace, self.bytes_per_second, len, scrubber.base.env.now().since(began)).await;
        if scrubber.base.check().is_err() || !scrubber.base.state().table().has_chunks(self.segment) {
            return Err(Stop::Gone);
        }
        match read {
            Ok(piece) => bytes.extend_from_slice(&piece),
            Err(StoreError::NotFound) => return Err(Stop::Gone),
            // The next pass verifies the unresponsive device.
            Err(error) if error == timeout_error() => return Err(Stop::Gone),
            // A removed device or an unreachable node is not corrupt.
            Err(StoreError::Disk(DiskError::Gone)) => return Err(Stop::Gone),
            Err(_) => return Ok(false),
        }
        Ok(true)
    }

    /// Reads the entire segment and returns the corruption in data that a version still references.
    async fn corruptions(&self) -> Step<Vec<ScrubCorruption>> {
        let mut bytes = Vec::with_capacity(self.len);
        while bytes.len() < self.len {
            let len = (self.len - bytes.len()).min(PIECE_BYTES);
            if self.piece(bytes.len(), len, &mut bytes).await? {
                continue;
            }
            let end = bytes.len() + len;
            while bytes.len() < end {
                let len = (end - bytes.len()).min(self.align());
                if !self.piece(bytes.len(), len, &mut bytes).await? {
                    // Zero-fill the unreadable sector; the checksums then identify the affected items.
                    bytes.resize(bytes.len() + len, 0);
                }
            }
        }
        let found = scan(self.kind, self.secret, true, self.align(), &bytes);
        let items = self.scrubber.segment_reader.parse_items(self.segment, &bytes).unwrap_or_default();
        let mut versions = BTreeMap::new();
        let mut corruptions = Vec::new();
        for range in found.corrupt {
            let item =
                items.iter().find(|item| item.position as usize * GRANULE_BYTES == range.byte as usize);
            if let Some(item) = item
                && let Ok(None) = self.scrubber.maps.live_item(self.segment, item, &mut versions).await
            {
                continue;
            }
            corruptions.push(self.corruption(range));
        }
        if self.scrubber.base.state().table().has_chunks(self.segment) {
            Ok(corruptions)
        } else {
            Err(Stop::Gone)
        }
    }

    fn corruption(&self, range: CorruptRange) -> ScrubCorruption {
        let state = self.scrubber.base.state();
        let volume = range.volume.and_then(|number| state.volumes().get(&number)).map(|volume| volume.id);
        ScrubCorruption {
            volume,
            number: range.volume,
            block: range.block,
            segment: self.segment,
            replica: self.store_number,
            byte: range.byte,
            other_copies: match self.scrubber.base.segments.is_replicated() {
                true => OtherCopies::Unverified,
                false => OtherCopies::Unusable,
            },
            what: range.what,
        }
    }
}
