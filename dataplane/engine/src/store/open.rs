//! Opening a store: reads the superblock, the fences, and the header of every slot that the saved table lacks.
//!
//! Opening writes nothing, but it flushes the device first. Writes of a crashed process may still be in the
//! device's cache, and state that the store relies on must survive the next power failure.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::{BufMut, BufPool, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::slots::Slots;
use ashlar_env::sync::{Detacher, WaitList};
use ashlar_env::{Disk, DiskError, DiskInfo, Env};
use uuid::Uuid;

use super::backing::Backing;
use super::chunk::{ChunkEntry, State};
use super::descriptions::Descriptions;
use super::device::{Device, Side};
use super::error::OpenError;
use super::fences::Fences;
use super::saved_table::{HeaderAccess, PAGES_PER_SLICE};
use super::table::Table;
use super::{ChunkStore, StoreInner};
use crate::chunks::Seal;
use crate::format::store::{
    Content, DecodeError, FencePage, Geometry, HEADER_BYTES, PAGE_BYTES, SUPERBLOCK_BYTES, SlotHeader,
    Superblock, TABLE_PAGE_ENTRIES, TableDirectory, TablePage,
};
use crate::slices::pace;
use crate::timeout::with_progress_timeout;

/// Response timeout while opening a device. A device that times out stays excluded until the next startup if
/// lanes are used without it.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of header reads in flight.
const READS_MAX: usize = 32;

const PAGE: usize = PAGE_BYTES as usize;

/// Size of both copies of a structure, in bytes.
const PAIR: usize = 2 * PAGE;

/// The number of slots that are read and registered together.
const SLICE_SLOTS: usize = PAGES_PER_SLICE * TABLE_PAGE_ENTRIES;

/// Sequence numbers skipped at each open, to stay above those of header copies that are currently unreadable.
const SEQUENCE_GAP: u64 = 1 << 32;

/// The expected identity of a device, and options for its use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenOptions {
    /// The expected cluster UUID.
    pub cluster: Option<Uuid>,
    /// The expected device UUID.
    pub device: Option<Uuid>,
    /// Slots that only [`Chunks::create_reserved`](crate::chunks::Chunks::create_reserved) may take.
    pub reserve_slots: u32,
    /// Overrides the default response timeout of 30 s.
    pub response_timeout: Option<Duration>,
    /// True if the size of the disk differs from that with which it was last used. Its last page may then hold bytes
    /// that a host has written, so only the first superblock counts.
    pub is_resized: bool,
    /// True to take the slot table from the device if [`ChunkStore::close`] has saved it. The [`OpenReport`] then lacks
    /// the damage in the headers of the saved slots.
    pub uses_saved_table: bool,
}

/// The defects found when a store was opened. Each is either repaired by the next update of the affected
/// structure, or listed by [`ChunkStore::lost`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// The reason, if one of the superblocks is unreadable.
    pub superblock: Option<String>,
    /// Slots with one unreadable header copy, due to corruption or a torn write.
    pub slots_degraded: Vec<u32>,
    /// Lost slots, each with the reason.
    pub slots_lost: Vec<(u32, String)>,
    /// Fence pages with one unreadable copy.
    pub fences_degraded: Vec<u32>,
    /// Fence pages with both copies unreadable.
    pub fences_lost: Vec<u32>,
}

impl OpenReport {
    /// Returns true if no defect was found.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        *self == Self::default()
    }
}

/// A decoded structure, or the reason it is unreadable.
type Read<T> = Result<T, String>;

/// The result of reading both copies of a structure.
struct Pair<T> {
    newest: Option<T>,
    /// The copy that is to be written first.
    first: Side,
    /// The defect, if either copy is unreadable.
    defect: Option<String>,
}

impl<T> Pair<T> {
    fn from_reads([a, b]: [Read<T>; 2], sequence: impl Fn(&T) -> u64) -> Self {
        match (a, b) {
            (Ok(a), Ok(b)) if sequence(&b) > sequence(&a) => {
                Self { newest: Some(b), first: Side::A, defect: None }
            }
            (Ok(a), Ok(b)) if sequence(&a) > sequence(&b) => {
                Self { newest: Some(a), first: Side::B, defect: None }
            }
            (Ok(a), Ok(_)) => Self { newest: Some(a), first: Side::A, defect: None },
            (Ok(a), Err(defect)) => Self { newest: Some(a), first: Side::B, defect: Some(defect) },
            (Err(defect), Ok(b)) => Self { newest: Some(b), first: Side::A, defect: Some(defect) },
            (Err(a), Err(b)) => {
                let defect = if a == b { format!("both copies: {a}") } else { format!("{a}; {b}") };
                Self { newest: None, first: Side::A, defect: Some(defect) }
            }
        }
    }
}

/// Reads pages.
struct Reader<'a, D> {
    disk: &'a D,
    pool: BufPool,
    /// Number of completed reads, used to detect an unresponsive device.
    completions: &'a Cell<u64>,
}

impl<D: Disk> Reader<'_, D> {
    async fn read(&self, at: u64, buf: BufMut) -> Result<BufMut, DiskError> {
        let read = self.disk.read(at, buf).await;
        self.completions.set(self.completions.get() + 1);
        read
    }

    /// Reads both copies of a structure with one I/O, falling back to one I/O per copy.
    async fn pair<T>(&self, start: u64, decode: impl Fn(&[u8]) -> Result<T, DecodeError>) -> [Read<T>; 2] {
        let buf = self.pool.alloc(PAIR).await;
        if let Ok(pages) = self.read(start, buf).await {
            let (a, b) = pages.split_at(PAGE);
            let both = [a, b].map(|page| decode(page).map_err(|error| error.to_string()));
            // If neither copy is valid, the device may have returned wrong data transiently. Read them again.
            if both.iter().any(Result::is_ok) {
                return both;
            }
        }
        [self.page(start, &decode).await, self.page(start + PAGE as u64, &decode).await]
    }

    async fn page<T>(&self, at: u64, decode: impl Fn(&[u8]) -> Result<T, DecodeError>) -> Read<T> {
        let buf = self.pool.alloc(PAGE).await;
        let page = self.read(at, buf).await.map_err(|error| error.to_string())?;
        decode(&page).map_err(|error| error.to_string())
    }

    async fn superblock(&self, at: Option<u64>) -> SuperblockRead {
        let Some(at) = at else { return SuperblockRead::Invalid(DecodeError::Blank) };
        let buf = self.pool.alloc(PAGE).await;
        let page = match self.read(at, buf).await {
            Ok(page) => page,
            Err(error) => return SuperblockRead::Unreadable(error.to_string()),
        };
        let bytes = page[..SUPERBLOCK_BYTES].try_into().expect("a page is larger than a superblock");
        match Superblock::decode(bytes) {
            Ok(superblock) => SuperblockRead::Superblock(superblock),
            Err(DecodeError::Blank) if page.iter().any(|&byte| byte != 0) => {
                SuperblockRead::Invalid(DecodeError::Magic)
            }
            Err(error) => SuperblockRead::Invalid(error),
        }
    }
}

/// The result of reading a superblock location.
#[derive(PartialEq, Eq)]
enum SuperblockRead {
    Superblock(Superblock),
    Invalid(DecodeError),
    Unreadable(String),
}

impl SuperblockRead {
    fn text(&self) -> String {
        match self {
            Self::Superblock(_) => "it differs from the other superblock".into(),
            Self::Invalid(error) => error.to_string(),
            Self::Unreadable(error) => error.clone(),
        }
    }
}

/// Returns the superblock of a device and the defect of the unused copy, if any.
pub(crate) async fn superblock<D: Disk>(disk: &D) -> Result<(Superblock, Option<String>), OpenError> {
    let pool = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] });
    let completions = &Cell::new(0);
    let reader = Reader { disk, pool, completions };
    let size_bytes = disk.info().size_bytes;
    let first = if size_bytes >= PAGE as u64 { Some(0) } else { None };
    let first = reader.superblock(first).await;
    let formatted = match &first {
        SuperblockRead::Superblock(superblock) if superblock.geometry.size_bytes <= size_bytes => {
            superblock.geometry.size_bytes
        }
        _ => size_bytes,
    };
    let second = reader.superblock(Geometry::second_superblock(formatted)).await;
    choose(first, second)
}

/// Reads the superblock of `disk`, and nothing else.
///
/// # Errors
/// If the disk has no usable superblock, or does not respond.
pub async fn read_superblock<E: Env, D: Disk>(env: E, disk: &D) -> Result<Superblock, OpenError> {
    let read = with_progress_timeout(env, RESPONSE_TIMEOUT, &Cell::new(0), superblock(disk)).await;
    Ok(read.ok_or(OpenError::Unresponsive)??.0)
}

/// Returns true if the first page of `disk` holds `superblock`.
pub(super) async fn is_first_superblock<D: Disk>(disk: &D, superblock: Superblock) -> bool {
    let pool = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] });
    let completions = &Cell::new(0);
    Reader { disk, pool, completions }.superblock(Some(0)).await == SuperblockRead::Superblock(superblock)
}

fn choose(first: SuperblockRead, second: SuperblockRead) -> Result<(Superblock, Option<String>), OpenError> {
    use SuperblockRead::{Invalid as Bad, Superblock as Good, Unreadable};
    match (&first, &second) {
        // A later release that converts the device may have crashed between the two copies. The other copy is then outdated.
        (&Bad(DecodeError::Newer(found)), _) | (_, &Bad(DecodeError::Newer(found))) => {
            Err(OpenError::Newer { found })
        }
        (&Bad(DecodeError::Features(bits)), _) | (_, &Bad(DecodeError::Features(bits))) => {
            Err(OpenError::UnknownFeatures { bits })
        }
        (Good(superblock), other) => Ok((*superblock, (*other != first).then(|| other.text()))),
        (other, Good(superblock)) => Ok((*superblock, Some(other.text()))),
        (&Bad(DecodeError::Older(found)), _) | (_, &Bad(DecodeError::Older(found))) => {
            Err(OpenError::Older { found })
        }
        (Bad(DecodeError::Blank), Bad(DecodeError::Blank)) => Err(OpenError::NotFormatted),
        (Bad(DecodeError::Blank | DecodeError::Magic), Bad(DecodeError::Blank | DecodeError::Magic)) => {
            Err(OpenError::Foreign)
        }
        (Bad(_) | Unreadable(_), _) => Err(OpenError::Corrupt { first: first.text(), second: second.text() }),
    }
}

fn check(superblock: &Superblock, info: &DiskInfo, options: &OpenOptions) -> Result<(), OpenError> {
    if let Some(wanted) = options.device.filter(|&wanted| wanted != superblock.device) {
        return Err(OpenError::OtherDevice { found: superblock.device, wanted });
    }
    if let Some(wanted) = options.cluster.filter(|&wanted| wanted != superblock.cluster) {
        return Err(OpenError::OtherCluster { device: superblock.device, found: superblock.cluster, wanted });
    }
    if info.size_bytes < superblock.geometry.size_bytes {
        let formatted_bytes = superblock.geometry.size_bytes;
        return Err(OpenError::Truncated { size_bytes: info.size_bytes, formatted_bytes });
    }
    if info.block_bytes > superblock.geometry.align_bytes {
        let align_bytes = superblock.geometry.align_bytes;
        return Err(OpenError::Block { block_bytes: info.block_bytes, align_bytes });
    }
    Ok(())
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Opens the store on `disk` without checking its identity and without a reserve.
    ///
    /// # Errors
    /// [`OpenError`]; nothing was written.
    pub async fn open(env: E, disk: D) -> Result<Self, OpenError> {
        Self::open_with(env, disk, OpenOptions::default()).await
    }

    /// Opens the store on `disk`. [`Self::report`] lists any corruption that does not prevent its use.
    ///
    /// # Errors
    /// [`OpenError`]; nothing was written.
    pub async fn open_with(env: E, disk: D, options: OpenOptions) -> Result<Self, OpenError> {
        let completions = Cell::new(0);
        let response_timeout = options.response_timeout.unwrap_or(RESPONSE_TIMEOUT);
        let opened = Self::read_all(env.clone(), disk, options, &completions);
        with_progress_timeout(env, response_timeout, &completions, opened)
            .await
            .unwrap_or(Err(OpenError::Unresponsive))
    }

    async fn read_all(
        env: E,
        disk: D,
        options: OpenOptions,
        completions: &Cell<u64>,
    ) -> Result<Self, OpenError> {
        let (superblock, defect) = superblock(&disk).await?;
        if options.is_resized && defect.is_some() && !is_first_superblock(&disk, superblock).await {
            return Err(OpenError::UnprovenSuperblock);
        }
        check(&superblock, &disk.info(), &options)?;
        let device = Device::new(&env, disk);
        device.flush().await;
        let mut report = OpenReport { superblock: defect, ..OpenReport::default() };
        let reader = Reader {
            disk: &device.disk,
            pool: BufPool::on_heap(PoolPlan { limits: [0, READS_MAX, 0, 0, 0] }),
            completions,
        };
        let fences = read_fences(&reader, &superblock, &mut report).await;
        let descriptions = RefCell::default();
        let directory = read_directory(&reader, &superblock).await;
        let is_erased = directory.as_ref().is_some_and(|directory| directory.slots.is_empty());
        let source = HeaderSource {
            reader: &reader,
            superblock: &superblock,
            directory: directory.filter(|_| options.uses_saved_table),
            descriptions: &descriptions,
            headers_read: Cell::new(0),
        };
        let (table, sequence) = read_table(&source, &fences, &mut report).await;
        let headers_read = source.headers_read.get();
        if !table.lost.is_empty() {
            // Do not declare slots lost if the whole device has become unreadable.
            self::superblock(&device.disk).await?;
        }
        if let Some(page) = report.fences_lost.first() {
            device.latch(format!(
                "both copies of fence page {page} are unreadable: stale writers cannot be fenced"
            ));
        }

        let detacher = Detacher::start(&env);
        let inner = StoreInner {
            env,
            device,
            superblock: Cell::new(superblock),
            backing: Backing::default(),
            refreshing: Cell::new(false),
            is_patrolling: Cell::new(false),
            last_patrolled: Cell::new(None),
            restored_superblocks: Cell::new(0),
            report,
            reserve_slots: Cell::new(options.reserve_slots),
            reserve_slots_target: Cell::new(options.reserve_slots),
            last_log_grant: Cell::default(),
            borrowed_slots: Cell::new(0),
            creations: Cell::new(0),
            sequence: Cell::new(sequence.saturating_add(SEQUENCE_GAP)),
            header_access: Cell::new(if is_erased {
                HeaderAccess::Writable
            } else {
                HeaderAccess::AfterErasure
            }),
            headers_read,
            table: RefCell::new(table),
            fences,
            descriptions,
            detacher,
            released: WaitList::default(),
        };
        // The next refresh repeats a probe that fails.
        let _ = inner.probe().await;
        Ok(Self::from_inner(Rc::new(inner)))
    }
}

async fn read_fences<D: Disk>(
    reader: &Reader<'_, D>,
    superblock: &Superblock,
    report: &mut OpenReport,
) -> Fences {
    let fences = Fences::new(superblock.geometry.fence_pages);
    let read = |number: u32| async move {
        let decode = |bytes: &[u8]| {
            let page = FencePage::decode(bytes.try_into().expect("the buffer is one page long"))?;
            check_identity(page.device == superblock.device && page.page == number).map(|()| page)
        };
        let copies = reader.pair(superblock.geometry.fence_page_start(number), decode).await;
        (number, Pair::from_reads(copies, |page| page.sequence))
    };
    let pages = superblock.geometry.fence_pages;
    for first in (0..pages).step_by(READS_MAX) {
        for (number, pair) in join((first..pages).take(READS_MAX).map(read)).await {
            match pair.newest {
                Some(page) => {
                    if pair.defect.is_some() {
                        report.fences_degraded.push(number);
                    }
                    fences.load(page, pair.first);
                }
                None => report.fences_lost.push(number),
            }
        }
    }
    fences
}

/// Returns the table directory if its copies are equal. One copy alone may be outdated, because it has missed the erasure.
async fn read_directory<D: Disk>(reader: &Reader<'_, D>, superblock: &Superblock) -> Option<TableDirectory> {
    let decode = |bytes: &[u8]| {
        let directory = TableDirectory::decode(bytes.try_into().expect("the buffer is one page long"))?;
        check_identity(directory.device == superblock.device).map(|()| directory)
    };
    let [first, second] = reader.pair(superblock.geometry.directory_start(), decode).await;
    first.ok().filter(|first| second.as_ref() == Ok(first))
}

/// Provides the header of each slot: from the saved table if that has the slot, and otherwise from the slot itself.
struct HeaderSource<'a, D> {
    reader: &'a Reader<'a, D>,
    superblock: &'a Superblock,
    directory: Option<TableDirectory>,
    descriptions: &'a RefCell<Descriptions>,
    headers_read: Cell<u32>,
}

impl<D: Disk> HeaderSource<'_, D> {
    /// Returns the headers of `slots`, in slot order. The first slot must be the first of a table page.
    async fn headers(&self, slots: Range<u32>) -> Vec<Pair<SlotHeader>> {
        let page_slots = TABLE_PAGE_ENTRIES as u32;
        let numbers = slots.start / page_slots..slots.end.div_ceil(page_slots);
        let saved = join(numbers.map(|number| self.saved_contents(number))).await;
        let device = self.superblock.device;
        let sequence = self.directory.as_ref().map_or(0, |it| it.sequence);
        let pair_of = |(slot, content): (u32, Option<Content>)| {
            let content = content.filter(|content| self.fits(*content))?;
            Some(Pair {
                newest: Some(SlotHeader { device, slot, sequence, content }),
                first: Side::A,
                defect: None,
            })
        };
        let mut pairs: Vec<_> = slots.clone().zip(saved.into_iter().flatten()).map(pair_of).collect();

        let unsaved: Vec<_> =
            slots.clone().filter(|slot| pairs[(slot - slots.start) as usize].is_none()).collect();
        self.headers_read.update(|count| count + unsaved.len() as u32);
        let mut unsaved = unsaved.into_iter();
        let mut in_flight = Slots::new(READS_MAX);
        loop {
            while !in_flight.is_full()
                && let Some(slot) = unsaved.next()
            {
                let _ = in_flight.insert(async move { (slot, self.read_header(slot).await) });
            }
            let Some((_, (slot, pair))) = poll_fn(|cx| in_flight.poll_next(cx)).await else { break };
            pairs[(slot - slots.start) as usize] = Some(pair);
        }
        pairs.into_iter().map(|pair| pair.expect("each slot was saved or read")).collect()
    }

    /// Returns the entries of table page `number`. All are `None` if that page is absent or damaged.
    async fn saved_contents(&self, number: u32) -> Vec<Option<Content>> {
        let read = async {
            let directory = self.directory.as_ref()?;
            let start = directory.page_start(&self.superblock.geometry, number)?;
            let decode =
                |bytes: &[u8]| TablePage::decode(bytes.try_into().expect("the buffer is one page long"));
            let page = self.reader.page(start, decode).await.ok()?;
            (page.nonce == directory.nonce && page.number == number).then(|| page.entries.to_vec())
        };
        read.await.unwrap_or_else(|| vec![None; TABLE_PAGE_ENTRIES])
    }

    async fn read_header(&self, slot: u32) -> Pair<SlotHeader> {
        let decode = |page: &[u8]| {
            let bytes = page[..HEADER_BYTES].try_into().expect("a page is larger than a header");
            let header = SlotHeader::decode(bytes)?;
            check_identity(header.device == self.superblock.device && header.slot == slot)?;
            if !self.fits(header.content) {
                return Err(DecodeError::Field("length"));
            }
            self.descriptions.borrow_mut().load(&header, page);
            Ok(header)
        };
        let copies = self.reader.pair(self.superblock.geometry.slot_start(slot), decode).await;
        Pair::from_reads(copies, |header| header.sequence)
    }

    /// Returns false for a chunk that is longer than a slot.
    fn fits(&self, content: Content) -> bool {
        !matches!(content, Content::Sealed(_, seal) if seal.length > self.superblock.geometry.chunk_bytes())
    }
}

/// Rejects a structure that is misplaced or left over from an earlier format.
fn check_identity(matches: bool) -> Result<(), DecodeError> {
    if matches { Ok(()) } else { Err(DecodeError::Field("location or device UUID")) }
}

/// Reads the slot table. Also returns the highest sequence number seen.
async fn read_table<D: Disk>(
    source: &HeaderSource<'_, D>,
    fences: &Fences,
    report: &mut OpenReport,
) -> (Table, u64) {
    let superblock = source.superblock;
    let slots = superblock.geometry.slots;
    let mut table = Table::default();
    let mut sequence = 0;
    let mut sequences = vec![0; slots as usize];
    let mut headers = Vec::new().into_iter();
    for slot in 0..slots {
        if headers.len() == 0 {
            pace(slot as usize, SLICE_SLOTS).await;
            let end = slots.min(slot.saturating_add(SLICE_SLOTS as u32));
            headers = source.headers(slot..end).await.into_iter();
        }
        let pair = headers.next().expect("the slot was read");
        if pair.first == Side::B {
            table.second_first.insert(slot);
        }
        let Some(header) = pair.newest else {
            let defect = pair.defect.unwrap_or_default();
            mark_lost(&mut table, report, slot, defect);
            continue;
        };
        if pair.defect.is_some() {
            report.slots_degraded.push(slot);
        }
        sequence = sequence.max(header.sequence);
        sequences[slot as usize] = header.sequence;
        let (label, state) = match header.content {
            Content::Open(label) => (label, State::Open),
            Content::Sealed(label, seal) => (label, State::Sealed(seal)),
            Content::Free => {
                table.free.push(Reverse(slot));
                continue;
            }
        };
        let data_start = superblock.geometry.data_start(slot);
        let key = label.id.lane.key;
        let fence = table.fence_of(key, fences.get(key));
        let entry = Rc::new(ChunkEntry::new(label, slot, data_start, state, fence, None));
        register_chunk(&mut table, report, &sequences, entry);
    }
    (table, sequence)
}

/// Registers a chunk. Of two chunks with the same ID, the sealed one wins, or else the one with the newer
/// header.
fn register_chunk(table: &mut Table, report: &mut OpenReport, sequences: &[u64], entry: Rc<ChunkEntry>) {
    let rank = |entry: &ChunkEntry| {
        let sealed: Option<Seal> = entry.stat().sealed;
        (sealed.is_some(), sequences[entry.slot as usize])
    };
    let id = entry.label.id;
    let loser = match table.chunks.get(&id) {
        Some(other) if rank(other) > rank(&entry) => Some(entry),
        _ => table.insert(entry),
    };
    if let Some(loser) = loser {
        mark_lost(table, report, loser.slot, format!("duplicate of chunk {id:?}"));
    }
}

fn mark_lost(table: &mut Table, report: &mut OpenReport, slot: u32, why: String) {
    table.lost.insert(slot);
    report.slots_lost.push((slot, why));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks, for each combination of copies, which one is authoritative and which is written first.
    #[test]
    fn newest_copy_wins_and_is_never_overwritten_first() {
        let bad = || Err(String::from("corrupt"));
        let rows = [
            (Ok(1), Ok(1), Some(1), Side::A, false),
            (Ok(2), Ok(1), Some(2), Side::B, false),
            (Ok(1), Ok(2), Some(2), Side::A, false),
            (Ok(1), bad(), Some(1), Side::B, true),
            (bad(), Ok(1), Some(1), Side::A, true),
            (bad(), bad(), None, Side::A, true),
        ];
        for (a, b, newest, first, defect) in rows {
            let pair = Pair::from_reads([a.clone(), b.clone()], |&sequence: &u64| sequence);
            assert_eq!(
                (pair.newest, pair.first, pair.defect.is_some()),
                (newest, first, defect),
                "{a:?} {b:?}"
            );
        }
    }

    #[test]
    fn choose_handles_every_combination_of_superblocks() {
        let geometry = Geometry::plan(10 << 20, 64 << 10, 512, 1, 0).unwrap();
        let secret = crate::format::store::DeviceSecret([1; 16]);
        let superblock =
            Superblock { device: Uuid::nil(), secret, cluster: Uuid::nil(), compatible: 0, geometry };
        let bad = SuperblockRead::Invalid;
        let good = || SuperblockRead::Superblock(superblock);
        assert_eq!(choose(good(), good()), Ok((superblock, None)));
        for other in [
            DecodeError::Blank,
            DecodeError::Magic,
            DecodeError::Checksum,
            DecodeError::Older(9),
            DecodeError::Field("x"),
        ] {
            assert_eq!(choose(good(), bad(other)), Ok((superblock, Some(other.to_string()))));
            assert_eq!(choose(bad(other), good()), Ok((superblock, Some(other.to_string()))));
        }
        let error = |a, b| choose(a, b).unwrap_err();
        for (later, refusal) in [
            (DecodeError::Newer(101), OpenError::Newer { found: 101 }),
            (DecodeError::Features(8), OpenError::UnknownFeatures { bits: 8 }),
        ] {
            assert_eq!([error(good(), bad(later)), error(bad(later), good())], [refusal.clone(), refusal]);
        }
        assert_eq!(error(bad(DecodeError::Blank), bad(DecodeError::Blank)), OpenError::NotFormatted);
        assert_eq!(error(bad(DecodeError::Magic), bad(DecodeError::Blank)), OpenError::Foreign);
        assert_eq!(error(bad(DecodeError::Blank), bad(DecodeError::Magic)), OpenError::Foreign);
        assert_eq!(
            error(bad(DecodeError::Checksum), bad(DecodeError::Newer(2))),
            OpenError::Newer { found: 2 }
        );
        assert_eq!(
            error(bad(DecodeError::Features(8)), bad(DecodeError::Magic)),
            OpenError::UnknownFeatures { bits: 8 }
        );
        for (a, b) in [
            (bad(DecodeError::Checksum), bad(DecodeError::Checksum)),
            (bad(DecodeError::Blank), bad(DecodeError::Checksum)),
            (bad(DecodeError::Field("size")), bad(DecodeError::Magic)),
            (SuperblockRead::Unreadable("medium".into()), bad(DecodeError::Blank)),
            (bad(DecodeError::Magic), SuperblockRead::Unreadable("medium".into())),
        ] {
            assert!(matches!(error(a, b), OpenError::Corrupt { .. }));
        }
    }
}
