//! Reads of stored blocks and map pages by their map entries, from any replica or shard that has them intact.

mod failover;
pub(super) mod fast_path;
mod runs;
pub(super) mod translator;

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::BufMut;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::{Env, Instant};

use crate::chunks::{Chunks, StoreError};
use crate::ids::{BLOCK_BYTES, BLOCK_GRANULES, ChecksumSeed, GRANULE_BYTES, REPLICAS_MAX};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::compression::decompress;
use crate::lane::compression::zstd::Zstd;
use crate::lane::fetch::runs::{Fragment, Run, extend_runs, sort_runs};
use crate::lane::fetch::translator::Translator;
use crate::lane::findings::Findings;
use crate::lane::pools::Pools;
use crate::lane::pools::objects::{PooledVec, VecPool};
use crate::map::{Address, Entry};

/// Maximum read attempts before data is reported as corrupt. Compaction may relocate a block and reuse its
/// old location during a read.
pub(super) const ATTEMPTS_MAX: usize = 8;

/// The time after a takeover during which a read waits for an unreachable segment, and the interval of its attempts.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of device reads that one read has in flight.
const FRAGMENTS_PER_READ_MAX: usize = 128;

/// While a lane has this many device reads of fragments in flight, each read gets only one. More would only lengthen
/// the queues of the devices.
const FRAGMENTS_PER_LANE_MAX: usize = 256;

/// The form in which a read returns blocks. Either way they are decrypted, and start at multiples of the block size.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// As the host has written them.
    Plain,
    /// As they are stored. The bytes that follow a compressed block are unspecified.
    Stored,
}

/// Why a block's stored bytes could not be read.
pub(super) enum Fault {
    Store(StoreError),
    Checksum,
}

impl Fault {
    /// Returns the error of a read of `what`, whose last attempt has ended with this fault. See
    /// [`Fetcher::may_be_intact_elsewhere`] for `is_outage`.
    pub(super) fn into_error(self, is_outage: bool, what: std::fmt::Arguments<'_>) -> LaneError {
        match self {
            _ if is_outage => LaneError::Unreachable,
            Self::Store(error) => LaneError::Store(error),
            Self::Checksum => LaneError::Corrupt(format!("{what}: checksum mismatch")),
        }
    }
}

/// Reads and verifies the stored bytes that map entries point to. It loads no map page itself.
pub(crate) struct Fetcher<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    findings: Rc<Findings<E, C>>,
    translator: Rc<Translator<E, C>>,
    /// The end of the [`CATCH_UP_TIME`].
    catch_up_deadline: Instant,

    /// Each device read of a fragment holds a clone, until it completes or is cancelled.
    fragments_in_flight: Rc<()>,
    /// The vectors in which reads collect their runs.
    runs: Rc<VecPool<Run>>,
    /// See [`Self::reads_from_memory`].
    was_in_memory: Cell<bool>,
}

impl<E: Env, C: Chunks> Fetcher<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        findings: &Rc<Findings<E, C>>,
        translator: &Rc<Translator<E, C>>,
    ) -> Self {
        let findings = Rc::clone(findings);
        let translator = Rc::clone(translator);
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            findings,
            translator,
            catch_up_deadline: base.env.now().plus(CATCH_UP_TIME),
            fragments_in_flight: Rc::default(),
            runs: Rc::default(),
            was_in_memory: Cell::new(false),
        }
    }

    /// Reads the blocks of `entries`, which must be local or holes, whichever version has them. Returns `None` if
    /// that fails.
    pub(crate) async fn read_entries(&self, entries: &[Entry], form: Form) -> Option<BufMut> {
        let mut buf = self.pools.buffers.copies.alloc(entries.len() * BLOCK_BYTES).await;
        for replica in 0..=self.base.segments.all().len() {
            match self.fetch(entries, buf, replica, form).await {
                (filled, None) => return Some(filled),
                (returned, Some(_)) => buf = returned,
            }
        }
        None
    }

    /// Returns the number of device reads that the local `entries` take, unless that cannot be found out.
    pub(crate) async fn count_fragments(&self, entries: &[Entry]) -> Option<usize> {
        let mut runs = self.locate_runs(entries).await.ok()?;
        sort_runs(&mut runs);
        Some(std::iter::successors(Fragment::at(&runs, 0), |last| Fragment::at(&runs, last.runs.end)).count())
    }

    /// Returns where the data of `entry` is stored, unless that cannot be found out.
    pub(crate) async fn locate(&self, entry: Entry) -> Option<Address> {
        self.translator.locate(entry.address()).await.ok()
    }

    /// Returns the number of failed attempts that establishes corruption. The replica order may change
    /// between attempts, and a replica that is being rebuilt may disappear during a read.
    pub(super) fn attempts_to_confirm(&self, fault: &Fault) -> usize {
        match fault {
            Fault::Store(StoreError::NotFound) => ATTEMPTS_MAX,
            _ if !self.base.segments.has_several_stores() => 1,
            // A segment that moves has up to twice its replicas.
            _ => 2 * self.base.segments.all().len().min(2 * REPLICAS_MAX),
        }
    }

    /// Marks replica `nth` of the segments that store `entries` as suspect, after a failed or corrupt read.
    pub(super) fn suspect_all(&self, entries: &[Entry], nth: usize) {
        if self.base.segments.is_replicated() {
            let runs = self.contiguous_runs(entries);
            runs.iter().flat_map(|runs| runs.iter()).for_each(|run| self.findings.suspect(run.segment, nth));
        }
    }

    /// Returns true if one of `entries` is no longer stored at its own address.
    pub(super) fn was_relocated(&self, entries: &[Entry]) -> bool {
        let state = self.base.state();
        let here = |entry: &&Entry| {
            !entry.is_local() || state.table().resolve(entry.address()) == Some(entry.address())
        };
        entries.iter().filter(here).count() != entries.len()
    }

    /// Returns true if a node that is unreachable may have `entries` intact. A failed read is then an outage, which
    /// hosts retry, and not a loss. Callers ask after every attempt, because the node may return during the last one.
    pub(super) fn may_be_intact_elsewhere(&self, entries: &[Entry]) -> bool {
        let state = self.base.state();
        let table = state.table();
        let segments = &self.base.segments;
        // While the table is loading, the chunks of a device that has returned are not listed yet. The opening can rely on
        // the listings that it has just made. It must, or a damaged map page would pass for an outage in every attempt.
        let may_be_unlisted =
            |segment| !self.base.is_loaded() && (!self.base.is_opening() || table.get(segment).is_none());
        let is_unreachable = |segment| may_be_unlisted(segment) || segments.has_unreachable_source(segment);
        entries.iter().filter(|entry| entry.is_local()).any(|entry| match table.resolve(entry.address()) {
            Some(location) => is_unreachable(location.segment),
            None => {
                let source = entry.address().segment;
                may_be_unlisted(source) || table.uncached_targets(source).any(|it| is_unreachable(it.segment))
            }
        })
    }

    /// Waits briefly and returns true if a read that has ended in an outage should start over.
    ///
    /// The takeover of a replicated lane leaves slow devices behind before it knows the segment table. Suppose that
    /// device A is slow, and that device B has just been replaced. The lane then opens on B, although only A has the
    /// older segments. Device A catches up soon, so hosts should see a delay and no error.
    pub(super) async fn await_slow_devices(&self) -> bool {
        let base = &self.base;
        let is_catching_up = base.segments.has_several_stores() && base.env.now() < self.catch_up_deadline;
        is_catching_up && !base.is_opening() && base.unless_stopped(base.sleep(CATCH_UP_INTERVAL)).await
    }

    /// Reads and verifies a map page, retrying across replicas.
    pub(crate) async fn read_page(&self, page: Entry) -> Result<BufMut, LaneError> {
        loop {
            match self.read_page_from_any_source(page).await {
                Err(LaneError::Unreachable) if self.await_slow_devices().await => {}
                read => return read,
            }
        }
    }

    async fn read_page_from_any_source(&self, page: Entry) -> Result<BufMut, LaneError> {
        let mut last = Fault::Checksum;
        let mut is_outage = false;
        let location = self.translator.locate(page.address()).await;
        let sources =
            location.as_ref().map_or(1, |location| self.base.segments.read_attempts(location.segment));
        for attempts in 0..ATTEMPTS_MAX.max(sources) {
            let replica = attempts % sources.max(self.base.segments.all().len());
            match self.read_stored(page, replica).await {
                Ok(bytes) => return Ok(bytes),
                Err(fault) => {
                    self.suspect_all(&[page], replica);
                    is_outage |= self.may_be_intact_elsewhere(&[page]);
                    last = fault;
                }
            }
        }
        Err(last.into_error(is_outage, format_args!("a map page")))
    }

    /// Reads the stored bytes of `entry` from one replica and verifies their checksum.
    async fn read_stored(&self, entry: Entry, replica: usize) -> Result<BufMut, Fault> {
        let location = self.translator.locate(entry.address()).await.map_err(Fault::Store)?;
        let start = location.position as usize * GRANULE_BYTES;
        let len = usize::from(entry.granules()) * GRANULE_BYTES;
        let (from, to) = self.base.aligned_range(start, start + len);
        let cover = self.pools.buffers.device.alloc(to - from).await;
        let read = self.base.segments.read_from(location.segment, replica, from as u32, cover).await;
        let mut bytes = read.map_err(Fault::Store)?;
        // architecture: allows copy_within, because a map page is not host data
        bytes.copy_within(start - from..start - from + len, 0);
        bytes.truncate(len);
        if self.base.checksum_seed().checksum(&bytes) == entry.checksum() {
            Ok(bytes)
        } else {
            Err(Fault::Checksum)
        }
    }

    /// Fills `buf` with the blocks of `entries`, trying the source at `replica` in read order first. Leaves
    /// inherited and deduplicated blocks to the caller.
    pub(super) async fn fetch(
        &self,
        entries: &[Entry],
        mut buf: BufMut,
        replica: usize,
        form: Form,
    ) -> (BufMut, Option<Fault>) {
        let mut runs = match self.contiguous_runs(entries) {
            Some(runs) => runs,
            None => match Box::pin(self.locate_runs(entries)).await {
                Ok(runs) => runs,
                Err(error) => return (buf, Some(Fault::Store(error))),
            },
        };
        if let [run] = &runs[..]
            && replica == 0
            && run.blocks.len() == entries.len()
            && run.end - run.start == buf.len()
            && self.base.aligned_range(run.start, run.end) == (run.start, run.end)
        {
            return self.fetch_into(entries, run, buf, replica).await;
        }
        for (entry, block) in entries.iter().zip(buf.as_chunks_mut::<BLOCK_BYTES>().0) {
            if entry.is_zero() {
                block.fill(0);
            }
        }
        if replica == 0 && runs.len() > 1 {
            self.gather(entries, &mut runs, &mut buf, form).await;
        }
        for run in runs.iter().filter(|run| !run.is_done) {
            let (entries, out) = run.select(entries, &mut buf);
            let mut fetched = self.fetch_run(entries, run, out, replica, form).await;
            // The intact replica may differ from run to run.
            for nth in 1..self.base.segments.read_attempts(run.segment) {
                if fetched.is_ok() {
                    break;
                }
                self.findings.suspect(run.segment, replica + nth - 1);
                fetched = self.fetch_run(entries, run, out, replica + nth, form).await;
            }
            if let Err(fault) = fetched {
                return (buf, Some(fault));
            }
        }
        (buf, None)
    }

    /// Reads `runs` concurrently from their first sources, and marks those that are intact as done. Starts no further
    /// device read after one has failed, so that the timeouts of a device do not add up.
    async fn gather(&self, entries: &[Entry], runs: &mut [Run], buf: &mut [u8], form: Form) {
        sort_runs(runs);
        let mut reads = self.pools.fragment_reads.take(FRAGMENTS_PER_READ_MAX);
        let seed = self.base.checksum_seed();
        let mut next = 0;
        loop {
            while !reads.is_full()
                && let Some(fragment) = Fragment::at(runs, next)
            {
                let (from, to) = self.base.aligned_range(fragment.bytes.start, fragment.bytes.end);
                let cover = match self.try_alloc_fragment(to - from) {
                    Some(cover) => cover,
                    // Only a task without a buffer for device I/O may wait for one.
                    None if reads.is_empty() => self.pools.buffers.device.alloc(to - from).await,
                    None => break,
                };
                next = fragment.runs.end;
                let segments = self.base.segments.clone();
                let counted = Rc::clone(&self.fragments_in_flight);
                // A closed lane has no watchdog to end a direct read.
                let may_bypass = !self.base.is_closed();
                reads.insert_with(|| async move {
                    let read = segments.read_first(fragment.segment, from as u32, cover, may_bypass).await;
                    drop(counted);
                    read.map(|cover| (fragment.runs, from, cover))
                });
            }
            let Some((_, read)) = poll_fn(|cx| reads.poll_next(cx)).await else { break };
            let Some((covered, from, cover)) = read else {
                next = runs.len();
                continue;
            };
            for run in &mut runs[covered] {
                let (entries, out) = run.select(entries, buf);
                let stored = &cover[run.start - from..run.end - from];
                let zstd = &mut self.pools.zstd.borrow_mut();
                run.is_done =
                    decode_blocks(entries, stored, out, form, zstd, seed, self.skips_checksums()).is_some();
            }
        }
        self.pools.fragment_reads.put(reads);
    }

    /// Allocates the buffer for another concurrent device read, unless the lane has too many.
    fn try_alloc_fragment(&self, len: usize) -> Option<BufMut> {
        let in_flight = Rc::strong_count(&self.fragments_in_flight) - 1;
        if in_flight < FRAGMENTS_PER_LANE_MAX { self.pools.buffers.fragments.try_alloc(len) } else { None }
    }

    /// Fills `out` with the blocks of one run, from one replica.
    async fn fetch_run(
        &self,
        entries: &[Entry],
        run: &Run,
        out: &mut [u8],
        replica: usize,
        form: Form,
    ) -> Result<(), Fault> {
        let (from, to) = self.base.aligned_range(run.start, run.end);
        let cover = self.pools.buffers.device.alloc(to - from).await;
        let read = self.base.segments.read_from(run.segment, replica, from as u32, cover).await;
        let stored = read.map_err(Fault::Store)?;
        let stored = &stored[run.start - from..run.end - from];
        let zstd = &mut self.pools.zstd.borrow_mut();
        decode_blocks(entries, stored, out, form, zstd, self.base.checksum_seed(), self.skips_checksums())
            .ok_or(Fault::Checksum)
    }

    /// Reads a single run of uncompressed blocks directly into `buf` (zero-copy).
    async fn fetch_into(
        &self,
        entries: &[Entry],
        run: &Run,
        buf: BufMut,
        replica: usize,
    ) -> (BufMut, Option<Fault>) {
        let len = buf.len();
        match self.base.segments.read_from(run.segment, replica, run.start as u32, buf).await {
            Ok(buf) => {
                let seed = self.base.checksum_seed();
                let is_valid =
                    |(entry, block): (&Entry, &[u8; BLOCK_BYTES])| seed.checksum(block) == entry.checksum();
                let all = self.skips_checksums()
                    || entries.iter().zip(buf.as_chunks::<BLOCK_BYTES>().0).all(is_valid);
                (buf, (!all).then_some(Fault::Checksum))
            }
            Err(error) => (self.pools.spare_buffer(len), Some(Fault::Store(error))),
        }
    }

    fn skips_checksums(&self) -> bool {
        self.base.config.planted.skip_checksums()
    }

    /// Groups the local `entries` into physically contiguous runs. Returns `None` if the location of one is not
    /// cached.
    fn contiguous_runs(&self, entries: &[Entry]) -> Option<PooledVec<Run>> {
        let state = self.base.state();
        let mut runs = self.runs.take();
        for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.is_local()) {
            extend_runs(&mut runs, at, *entry, state.table().resolve(entry.address())?);
        }
        Some(runs)
    }

    /// Groups `entries` like [`Self::contiguous_runs`], and loads the relocation indexes for that.
    async fn locate_runs(&self, entries: &[Entry]) -> Result<PooledVec<Run>, StoreError> {
        let mut runs = self.runs.take();
        for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.is_local()) {
            extend_runs(&mut runs, at, *entry, self.translator.locate(entry.address()).await?);
        }
        Ok(runs)
    }
}

/// Verifies the consecutive blocks in `stored` and puts them into `out`. Returns `None` on corruption.
fn decode_blocks(
    entries: &[Entry],
    mut stored: &[u8],
    out: &mut [u8],
    form: Form,
    zstd: &mut Zstd,
    seed: ChecksumSeed,
    skip_checksums: bool,
) -> Option<()> {
    for (entry, block) in entries.iter().zip(out.as_chunks_mut::<BLOCK_BYTES>().0) {
        let (bytes, rest) = stored.split_at_checked(usize::from(entry.granules()) * GRANULE_BYTES)?;
        stored = rest;
        if seed.checksum(bytes) != entry.checksum() && !skip_checksums {
            return None;
        }
        if entry.granules() == BLOCK_GRANULES || form == Form::Stored {
            memcpy::copy(CopyPath::LogRead, block.get_mut(..bytes.len())?, bytes);
        } else if decompress(bytes, block, zstd).is_none() && !skip_checksums {
            return None;
        }
    }
    Some(())
}
