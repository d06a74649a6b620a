//! The read path of a volume.

use ashlar_codec::crc32c;
use ashlar_env::Env;
use ashlar_env::buf::BufMut;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::memcpy::{self, CopyPath};

use crate::chunks::{Chunks, StoreError};
use crate::ids::{BLOCK_BYTES, BLOCK_GRANULES, GRANULE_BYTES, SegmentId};
use crate::lane::io::compression::decompress;
use crate::lane::io::object_pools::PooledVec;
use crate::lane::io::zstd::Zstd;
use crate::lane::state::VolumeNumber;
use crate::lane::{Inner, LaneError};
use crate::map::{Entry, Missing, Tree};

/// Leaves examined for eviction each time a page is loaded.
const EVICTION_SCAN_LEAVES: usize = 64;

/// Maximum read attempts before data is reported as corrupt. Compaction may relocate a block and reuse its
/// old location during a read.
const ATTEMPTS_MAX: usize = 8;

/// Map pages loaded concurrently.
const PAGES_PER_LOAD: usize = 16;

/// Blocks that are contiguous within one segment.
pub(crate) struct Run {
    /// The index of the first block within the read.
    first: usize,
    count: usize,
    segment: SegmentId,
    /// The start and end offsets in the segment, in bytes.
    start: usize,
    end: usize,
}

/// Why a block's stored bytes could not be read.
enum Fault {
    Store(StoreError),
    Checksum,
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Fills `buf`, whose length is a multiple of the block size, from `volume` starting at block `first`.
    pub(crate) async fn read_blocks(
        &self,
        volume: VolumeNumber,
        first: u64,
        mut buf: BufMut,
    ) -> Result<BufMut, LaneError> {
        let mut attempts = 0;
        loop {
            let entries = self.lookup(volume, first, buf.len() / BLOCK_BYTES).await?;
            let replica = attempts % self.segments.all().len().max(1);
            let (returned, fault) = self.fetch(&entries, buf, replica).await;
            buf = returned;
            let Some(fault) = fault else {
                if entries.iter().any(|entry| entry.is_inherited()) {
                    Box::pin(self.read_inherited(volume, first, &entries, &mut buf)).await?;
                }
                if entries.iter().all(|entry| entry.store_block().is_none()) {
                    return Ok(buf);
                }
                match Box::pin(self.read_deduplicated(&entries, &mut buf)).await {
                    // The store frees a block once it has been overwritten here.
                    Err(LaneError::Corrupt(_))
                        if *self.lookup(volume, first, entries.len()).await? != *entries =>
                    {
                        continue;
                    }
                    read => return read.map(|()| buf),
                }
            };
            self.suspect_all(&entries, replica);
            attempts += 1;
            let replicas_tried = attempts >= self.attempts_to_confirm(&fault);
            let again = self.lookup(volume, first, entries.len()).await?;
            if (*again == *entries && replicas_tried && !self.was_relocated(&entries))
                || attempts >= ATTEMPTS_MAX
            {
                return Err(self.fault_error(&fault, &entries, volume, first));
            }
        }
    }

    /// Reads the blocks of `entries`, which must be local, whichever version has them. Returns `None` if that fails.
    pub(crate) async fn read_entries(&self, entries: &[Entry]) -> Option<BufMut> {
        let mut buf = self.pools.buffers.copies.alloc(entries.len() * BLOCK_BYTES).await;
        for replica in 0..=self.segments.all().len() {
            match self.fetch(entries, buf, replica).await {
                (filled, None) => return Some(filled),
                (returned, Some(_)) => buf = returned,
            }
        }
        None
    }

    /// Reads the blocks of `entries`, which a snapshot of `volume` has from block `first` on.
    pub(crate) async fn read_immutable(
        &self,
        volume: VolumeNumber,
        first: u64,
        entries: &[Entry],
    ) -> Result<BufMut, LaneError> {
        let mut buf = self.pools.alloc_for_copy(entries.len() * BLOCK_BYTES).await;
        for attempt in 0..ATTEMPTS_MAX {
            let replica = attempt % self.segments.all().len().max(1);
            let (returned, fault) = self.fetch(entries, buf, replica).await;
            buf = returned;
            let Some(fault) = fault else { break };
            self.suspect_all(entries, replica);
            if attempt + 1 == ATTEMPTS_MAX {
                return Err(self.fault_error(&fault, entries, volume, first));
            }
        }
        if entries.iter().any(|entry| entry.is_inherited()) {
            self.read_inherited(volume, first, entries, &mut buf).await?;
        }
        if entries.iter().any(|entry| entry.store_block().is_some()) {
            self.read_deduplicated(entries, &mut buf).await?;
        }
        Ok(buf)
    }

    /// Returns the number of failed attempts that establishes corruption. The replica order may change
    /// between attempts, and a replica that is being rebuilt may disappear during a read.
    fn attempts_to_confirm(&self, fault: &Fault) -> usize {
        match fault {
            _ if !self.segments.is_replicated() => 1,
            Fault::Store(StoreError::NotFound) => ATTEMPTS_MAX,
            _ => 2 * self.segments.all().len(),
        }
    }

    /// Marks replica `nth` of the segments that store `entries` as suspect, after a failed or corrupt read.
    fn suspect_all(&self, entries: &[Entry], nth: usize) {
        if self.segments.is_replicated() {
            let runs = self.contiguous_runs(entries);
            runs.iter().flat_map(|runs| runs.iter()).for_each(|run| self.suspect(run.segment, nth));
        }
    }

    fn was_relocated(&self, entries: &[Entry]) -> bool {
        let state = self.state();
        let here = |entry: &&Entry| {
            !entry.is_local() || state.table.resolve(entry.address()) == Some(entry.address())
        };
        entries.iter().filter(here).count() != entries.len()
    }

    /// Returns true if a node that is unreachable may have `entries` intact. A failed read is then an outage, which
    /// hosts retry, and not a loss.
    fn may_be_intact_elsewhere(&self, entries: &[Entry]) -> bool {
        let runs = self.contiguous_runs(entries);
        runs.is_some_and(|runs| runs.iter().any(|run| self.segments.has_unreachable_source(run.segment)))
    }

    fn fault_error(&self, fault: &Fault, entries: &[Entry], volume: VolumeNumber, first: u64) -> LaneError {
        match fault {
            _ if self.may_be_intact_elsewhere(entries) => LaneError::Store(DiskError::Gone.into()),
            Fault::Store(error) => LaneError::Store(error.clone()),
            Fault::Checksum => {
                LaneError::Corrupt(format!("volume {volume}, near block {first}: checksum mismatch"))
            }
        }
    }

    /// Looks up the map entries of `count` blocks starting at `first`, loading pages as needed.
    pub(crate) async fn lookup(
        &self,
        volume: VolumeNumber,
        first: u64,
        count: usize,
    ) -> Result<PooledVec<Entry>, LaneError> {
        let mut entries = self.pools.entries.take();
        while entries.len() < count {
            let block = first + entries.len() as u64;
            let found = {
                let state = self.state();
                let found = state.volumes.get(&volume).ok_or(LaneError::NoVolume)?;
                if block >= crate::lane::state::blocks_of(found.size_bytes) {
                    return Err(LaneError::OutOfRange);
                }
                found.tree.find(block)
            };
            match found {
                Ok(entry) => entries.push(entry),
                Err(missing) => self.load_page(volume, missing).await?,
            }
        }
        Ok(entries)
    }

    /// Loads a missing page into the map of `volume`.
    pub(crate) async fn load_page(&self, volume: VolumeNumber, missing: Missing) -> Result<(), LaneError> {
        let page = match self.read_page(missing.page).await {
            Ok(page) => page,
            Err(error) => {
                // A checkpoint may have rewritten the page and freed its old location.
                let still = {
                    let state = self.state();
                    state.volumes.get(&volume).map(|volume| volume.tree.find(missing.block))
                };
                return if still == Some(Err(missing)) { Err(error) } else { Ok(()) };
            }
        };
        self.budget.note_page_load();
        let mut state = self.state();
        // Evict first: the new page must stay cached until the caller has repeated its lookup.
        state.evict_leaves(self.leaves_max.get(), EVICTION_SCAN_LEAVES);
        if state.install(volume, missing, &page) {
            return Ok(());
        }
        Err(LaneError::Corrupt(format!("invalid map page in volume {volume}")))
    }

    /// Loads all inner pages of the map of `volume`, so that applying a log operation never waits for one.
    pub(crate) async fn load_inner_pages(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        loop {
            let missing = {
                let state = self.state();
                state
                    .volumes
                    .get(&volume)
                    .map_or(Vec::new(), |volume| volume.tree.missing_inner(PAGES_PER_LOAD))
            };
            if missing.is_empty() {
                return Ok(());
            }
            for loaded in join(missing.into_iter().map(|missing| self.load_page(volume, missing))).await {
                loaded?;
            }
        }
    }

    /// Reads all inner pages of `tree`, a saved version of `volume`, to check that a volume can be based on
    /// it.
    pub(crate) async fn check_inner_pages(
        &self,
        volume: VolumeNumber,
        mut tree: Tree,
    ) -> Result<(), LaneError> {
        loop {
            let missing = tree.missing_inner(PAGES_PER_LOAD);
            if missing.is_empty() {
                return Ok(());
            }
            for missing in missing {
                self.load_version(volume, &mut tree, missing).await?;
            }
        }
    }

    /// Loads a missing page into `tree`, an immutable version of `volume`.
    pub(crate) async fn load_version(
        &self,
        volume: VolumeNumber,
        tree: &mut Tree,
        missing: Missing,
    ) -> Result<(), LaneError> {
        let page = self.read_page(missing.page).await?;
        let mut state = self.state();
        let installed = tree.install(missing, &page, &mut state.accounting_for(volume));
        installed.map_err(|_| LaneError::Corrupt(format!("invalid map page in volume {volume}")))
    }

    /// Reads and verifies a map page, retrying across replicas.
    pub(crate) async fn read_page(&self, page: Entry) -> Result<BufMut, LaneError> {
        let mut last = Fault::Checksum;
        let location = self.state().table.resolve(page.address());
        let sources = location.map_or(1, |location| self.segments.read_attempts(location.segment));
        for attempts in 0..ATTEMPTS_MAX.max(sources) {
            let replica = attempts % sources.max(self.segments.all().len());
            match self.read_stored(page, replica).await {
                Ok(bytes) => return Ok(bytes),
                Err(fault) => {
                    self.suspect_all(&[page], replica);
                    last = fault;
                }
            }
        }
        Err(match last {
            _ if self.may_be_intact_elsewhere(&[page]) => LaneError::Store(DiskError::Gone.into()),
            Fault::Store(error) => LaneError::Store(error),
            Fault::Checksum => LaneError::Corrupt("checksum mismatch in a map page".into()),
        })
    }

    /// Reads the stored bytes of `entry` from one replica and verifies their checksum.
    async fn read_stored(&self, entry: Entry, replica: usize) -> Result<BufMut, Fault> {
        let location =
            self.state().table.resolve(entry.address()).ok_or(Fault::Store(StoreError::NotFound))?;
        let start = location.position as usize * GRANULE_BYTES;
        let len = usize::from(entry.granules()) * GRANULE_BYTES;
        let (from, to) = self.aligned_range(start, start + len);
        let cover = self.pools.buffers.device.alloc(to - from).await;
        let read = self.segments.read_from(location.segment, replica, from as u32, cover).await;
        let mut bytes = read.map_err(Fault::Store)?;
        // architecture: allows copy_within, because a map page is not host data
        bytes.copy_within(start - from..start - from + len, 0);
        bytes.truncate(len);
        if crc32c(&bytes) == entry.crc() { Ok(bytes) } else { Err(Fault::Checksum) }
    }

    /// Returns the smallest aligned byte range that contains `start..end`.
    pub(crate) fn aligned_range(&self, start: usize, end: usize) -> (usize, usize) {
        let align = self.align_bytes;
        (start / align * align, end.next_multiple_of(align))
    }

    /// Fills `buf` with the blocks of `entries`.
    async fn fetch(&self, entries: &[Entry], mut buf: BufMut, replica: usize) -> (BufMut, Option<Fault>) {
        let Some(runs) = self.contiguous_runs(entries) else {
            return (buf, Some(Fault::Store(StoreError::NotFound)));
        };
        if let [run] = &runs[..]
            && (replica == 0 || self.segments.stripes().of(run.segment).is_none())
            && run.count == entries.len()
            && run.end - run.start == buf.len()
            && self.aligned_range(run.start, run.end) == (run.start, run.end)
        {
            return self.fetch_into(entries, run, buf, replica).await;
        }
        for (entry, block) in entries.iter().zip(buf.chunks_exact_mut(BLOCK_BYTES)) {
            if entry.is_zero() {
                block.fill(0);
            }
        }
        for run in runs.iter() {
            let out = &mut buf[run.first * BLOCK_BYTES..(run.first + run.count) * BLOCK_BYTES];
            let entries = &entries[run.first..run.first + run.count];
            let mut fetched = self.fetch_run(entries, run, out, replica).await;
            // The intact replica may differ from run to run.
            for nth in 1..self.segments.read_attempts(run.segment) {
                if fetched.is_ok() {
                    break;
                }
                self.suspect(run.segment, replica + nth - 1);
                fetched = self.fetch_run(entries, run, out, replica + nth).await;
            }
            if let Err(fault) = fetched {
                return (buf, Some(fault));
            }
        }
        (buf, None)
    }

    /// Fills `out` with the blocks of one run, from one replica.
    async fn fetch_run(
        &self,
        entries: &[Entry],
        run: &Run,
        out: &mut [u8],
        replica: usize,
    ) -> Result<(), Fault> {
        let (from, to) = self.aligned_range(run.start, run.end);
        let cover = self.pools.buffers.device.alloc(to - from).await;
        let read = self.segments.read_from(run.segment, replica, from as u32, cover).await;
        let stored = read.map_err(Fault::Store)?;
        let stored = &stored[run.start - from..run.end - from];
        decode_blocks(entries, stored, out, &mut self.pools.zstd.borrow_mut(), self.skips_checksums())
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
        match self.segments.read_from(run.segment, replica, run.start as u32, buf).await {
            Ok(buf) => {
                let is_valid = |(entry, block): (&Entry, &[u8])| crc32c(block) == entry.crc();
                let all =
                    self.skips_checksums() || entries.iter().zip(buf.chunks_exact(BLOCK_BYTES)).all(is_valid);
                (buf, (!all).then_some(Fault::Checksum))
            }
            Err(error) => (self.pools.spare_buffer(len), Some(Fault::Store(error))),
        }
    }

    fn skips_checksums(&self) -> bool {
        self.config.planted.skip_checksums()
    }

    /// Groups the local `entries` into physically contiguous runs. Returns `None` if an address does not
    /// resolve.
    fn contiguous_runs(&self, entries: &[Entry]) -> Option<PooledVec<Run>> {
        let state = self.state();
        let mut runs = self.pools.runs.take();
        for (at, entry) in entries.iter().enumerate() {
            if !entry.is_local() {
                continue;
            }
            let location = state.table.resolve(entry.address())?;
            let start = location.position as usize * GRANULE_BYTES;
            let end = start + usize::from(entry.granules()) * GRANULE_BYTES;
            match runs.last_mut() {
                Some(run)
                    if run.segment == location.segment && run.end == start && run.first + run.count == at =>
                {
                    run.count += 1;
                    run.end = end;
                }
                _ => runs.push(Run { first: at, count: 1, segment: location.segment, start, end }),
            }
        }
        Some(runs)
    }
}

/// Verifies and decompresses the consecutive blocks in `stored` into `out`. Returns `None` on corruption.
fn decode_blocks(
    entries: &[Entry],
    mut stored: &[u8],
    out: &mut [u8],
    zstd: &mut Zstd,
    skip_checksums: bool,
) -> Option<()> {
    for (entry, block) in entries.iter().zip(out.chunks_exact_mut(BLOCK_BYTES)) {
        let (bytes, rest) = stored.split_at_checked(usize::from(entry.granules()) * GRANULE_BYTES)?;
        stored = rest;
        if crc32c(bytes) != entry.crc() && !skip_checksums {
            return None;
        }
        if entry.granules() == BLOCK_GRANULES {
            memcpy::copy(CopyPath::LogRead, block, bytes);
        } else if decompress(bytes, block, zstd).is_none() && !skip_checksums {
            return None;
        }
    }
    Some(())
}
