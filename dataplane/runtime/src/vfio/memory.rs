//! DMA memory, and its mapping from virtual to bus addresses.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ptr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use ashlar_env::buf::ALIGN_BYTES;
use ashlar_nvme::DmaRun;

use crate::memory;
use crate::uring::SlabRange;

/// The size of a hugepage in bytes.
pub(super) const HUGE_BYTES: usize = 2 << 20;

/// Control memory released by stopped drivers, saved for reuse.
static SPARE: Mutex<Vec<(SlabRange, bool)>> = Mutex::new(Vec::new());

/// Memory that both the process and a device may modify at any time. It is never borrowed, only copied to and
/// from.
#[derive(Debug)]
pub(super) struct SharedMemory {
    range: SlabRange,
    huge: bool,
    /// Set once no device can access it.
    is_free: AtomicBool,
}

impl SharedMemory {
    /// Allocates `bytes` zeroed bytes, in hugepages if there are enough.
    pub(super) fn new(bytes: usize) -> io::Result<Self> {
        let mut spare = SPARE.lock().expect("lock is not poisoned");
        let known = spare.iter().position(|(range, _)| range.bytes >= bytes);
        let (range, huge) = match known {
            Some(at) => spare.swap_remove(at),
            None => {
                let slab = memory::map(bytes)?;
                (slab.range(), slab.huge)
            }
        };
        drop(spare);
        let shared = Self { range, huge, is_free: AtomicBool::new(false) };
        (0..shared.bytes()).step_by(ALIGN_BYTES).for_each(|at| shared.store(at, &[0; ALIGN_BYTES]));
        Ok(shared)
    }

    /// Marks the memory as no longer accessible to any device, so that it is saved for reuse when dropped.
    pub(super) fn recycle(&self) {
        self.is_free.store(true, Ordering::Release);
    }

    pub(super) fn range(&self) -> SlabRange {
        self.range
    }

    pub(super) fn is_huge(&self) -> bool {
        self.huge
    }

    pub(super) fn bytes(&self) -> usize {
        self.range.bytes
    }

    fn at(&self, at: usize, len: usize) -> *mut u8 {
        let within = at <= self.range.bytes && len <= self.range.bytes - at;
        assert!(within, "{len} bytes at offset {at} are out of bounds");
        ptr::with_exposed_provenance_mut(self.range.address + at)
    }

    pub(super) fn load(&self, at: usize, out: &mut [u8]) {
        let from = self.at(at, out.len());
        for (index, byte) in out.iter_mut().enumerate() {
            // SAFETY: the byte lies in the mapping, which lasts as long as the process. It is read once, as
            // it may change.
            *byte = unsafe { from.add(index).read_volatile() };
        }
    }

    pub(super) fn load_u32(&self, at: usize) -> u32 {
        assert!(at.is_multiple_of(4), "a word is aligned");
        // SAFETY: the word lies in the mapping, is aligned, and is only accessed by atomic or volatile
        // operations while the device has it.
        let word = unsafe { AtomicU32::from_ptr(self.at(at, 4).cast()) };
        u32::from_le(word.load(Ordering::Acquire))
    }

    pub(super) fn store(&self, at: usize, bytes: &[u8]) {
        // SAFETY: the span lies in the mapping; `bytes` is no part of it, since nothing of it is ever
        // borrowed.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), self.at(at, bytes.len()), bytes.len()) };
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        if *self.is_free.get_mut() {
            SPARE.lock().expect("lock is not poisoned").push((self.range, self.huge));
        }
    }
}

/// A range of process memory that is mapped for DMA, or may be mapped on demand.
#[derive(Clone, Debug)]
struct Span {
    range: SlabRange,
    /// The bus address of each page; `None` if not mapped yet.
    pages: Vec<Option<u64>>,
    /// The hugepage size, or the whole length if the span is one contiguous mapping.
    page_bytes: usize,
    /// Set after a mapping failed: no further pages are mapped.
    is_closed: bool,
}

impl Span {
    fn has(&self, address: usize, len: usize) -> bool {
        let from = address.checked_sub(self.range.address);
        from.is_some_and(|from| from <= self.range.bytes && len <= self.range.bytes - from)
    }
}

/// A device's DMA mappings.
#[derive(Clone, Debug, Default)]
pub(super) struct DmaMappings {
    /// Sorted by address.
    spans: Vec<Span>,
}

impl DmaMappings {
    fn add(&mut self, range: SlabRange, pages: Vec<Option<u64>>, page_bytes: usize) {
        let at = self.spans.partition_point(|span| span.range.address < range.address);
        self.spans.insert(at, Span { range, pages, page_bytes, is_closed: false });
    }

    /// Adds `range`, mapped contiguously at bus address `bus`.
    pub(super) fn add_mapped(&mut self, range: SlabRange, bus: u64) {
        self.add(range, vec![Some(bus)], range.bytes);
    }

    /// Adds `range` unmapped. [`Self::record_mapping`] records each page once it is mapped.
    pub(super) fn add_on_demand(&mut self, range: SlabRange) {
        self.add(range, vec![None; range.bytes.div_ceil(HUGE_BYTES)], HUGE_BYTES);
    }

    /// Adds `range` with the physical address of each hugepage.
    ///
    /// # Errors
    /// The physical addresses cannot be determined.
    pub(super) fn add_physical(&mut self, range: SlabRange) -> io::Result<()> {
        let count = range.bytes.div_ceil(HUGE_BYTES);
        let pages = (0..count).map(|page| physical(range.address + page * HUGE_BYTES).map(Some));
        self.add(range, pages.collect::<io::Result<_>>()?, HUGE_BYTES);
        Ok(())
    }

    /// Returns the index of the span that contains the range.
    fn find(&self, address: usize, len: usize) -> Option<usize> {
        let at = self.spans.partition_point(|span| span.range.address <= address).checked_sub(1)?;
        self.spans[at].has(address, len).then_some(at)
    }

    /// Returns the first page of the range that can be mapped on demand and is not mapped yet.
    pub(super) fn missing(&self, address: usize, len: usize) -> Option<SlabRange> {
        let span = self.find(address, len).map(|at| &self.spans[at]).filter(|span| !span.is_closed)?;
        let from = address - span.range.address;
        let mut pages = from / span.page_bytes..(from + len).div_ceil(span.page_bytes);
        let start = pages.find(|&page| span.pages[page].is_none())? * span.page_bytes;
        let bytes = span.page_bytes.min(span.range.bytes - start);
        Some(SlabRange { address: span.range.address + start, bytes })
    }

    /// Records the bus address of `page`. `None` means that mapping failed, and stops on-demand mapping for
    /// its span.
    pub(super) fn record_mapping(&mut self, page: SlabRange, bus: Option<u64>) {
        let at = self.find(page.address, page.bytes).expect("the page is in a registered span");
        let span = &mut self.spans[at];
        span.pages[(page.address - span.range.address) / span.page_bytes] = bus;
        span.is_closed = bus.is_none();
    }

    /// Translates `len` bytes at `address` into contiguous bus address runs. Returns `None` if any part is
    /// unmapped.
    pub(super) fn runs(&self, address: usize, len: usize, runs: &mut Vec<DmaRun>) -> Option<()> {
        runs.clear();
        let span = &self.spans[self.find(address, len)?];
        let mut at = address - span.range.address;
        let mut left = len;
        while left > 0 {
            let within = at % span.page_bytes;
            let run_len = left.min(span.page_bytes - within);
            let bus = span.pages[at / span.page_bytes]? + within as u64;
            match runs.last_mut() {
                Some(last) if last.bus + last.len as u64 == bus => last.len += run_len,
                _ => runs.push(DmaRun { bus, len: run_len }),
            }
            (at, left) = (at + run_len, left - run_len);
        }
        Some(())
    }

    /// The bus address of one byte.
    pub(super) fn bus(&self, address: usize) -> Option<u64> {
        let mut runs = Vec::new();
        self.runs(address, 1, &mut runs)?;
        runs.first().map(|run| run.bus)
    }
}

/// Returns the physical address of `address`. It is stable for hugepages.
pub(super) fn physical(address: usize) -> io::Result<u64> {
    // Touch the page so that it is resident.
    // SAFETY: the caller's memory is mapped for as long as the process lives, and holds bytes of any value.
    let _ = unsafe { ptr::with_exposed_provenance::<u8>(address).read_volatile() };
    let mut pagemap = File::open("/proc/self/pagemap")?;
    pagemap.seek(SeekFrom::Start((address / ALIGN_BYTES * 8) as u64))?;
    let mut entry = [0; 8];
    pagemap.read_exact(&mut entry)?;
    let entry = u64::from_le_bytes(entry);
    let frame = entry & ((1 << 55) - 1);
    if entry >> 63 == 0 || frame == 0 {
        return Err(io::Error::other("reading physical addresses requires CAP_SYS_ADMIN"));
    }
    Ok(frame * ALIGN_BYTES as u64 + (address % ALIGN_BYTES) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_round_trips_and_is_zeroed_on_reuse() {
        let shared = SharedMemory::new(3 * ALIGN_BYTES).unwrap();
        shared.store(4092, &[1, 2, 3, 4, 5]);
        let mut out = [0; 6];
        shared.load(4092, &mut out);
        assert_eq!(out, [1, 2, 3, 4, 5, 0]);
        assert_eq!(shared.load_u32(4092), 0x0403_0201);
        let address = shared.range().address;
        shared.recycle();
        drop(shared);
        let again = SharedMemory::new(ALIGN_BYTES).unwrap();
        assert_eq!(again.range().address, address);
        assert_eq!(again.load_u32(4092), 0, "reused memory is zeroed");
    }

    #[test]
    fn runs_split_at_discontiguous_pages() {
        let mut dma = DmaMappings::default();
        let range = SlabRange { address: 0x1000_0000, bytes: 3 * HUGE_BYTES };
        let pages = [0x40_0000, 0x60_0000, 0x20_0000].map(Some).to_vec();
        dma.add(range, pages, HUGE_BYTES);
        dma.add_mapped(SlabRange { address: 0x9000_0000, bytes: 8192 }, 0x1_0000_0000);
        let mut runs = Vec::new();
        let mut at = |address, len| dma.runs(address, len, &mut runs).map(|()| runs.clone());
        let all = at(0x1000_0000 + 0x1000, 3 * HUGE_BYTES - 0x1000).unwrap();
        let two = 2 * HUGE_BYTES - 0x1000;
        assert_eq!(all, [DmaRun { bus: 0x40_1000, len: two }, DmaRun { bus: 0x20_0000, len: HUGE_BYTES }]);
        assert_eq!(at(0x9000_0FFF, 2).unwrap(), [DmaRun { bus: 0x1_0000_0FFF, len: 2 }]);
        assert!(at(0x9000_1FFF, 2).is_none() && at(0x8000_0000, 1).is_none());
    }

    #[test]
    fn pages_are_mapped_on_demand_until_one_fails() {
        let mut dma = DmaMappings::default();
        let (start, bytes) = (0x1000_0000, 3 * HUGE_BYTES + ALIGN_BYTES);
        dma.add_on_demand(SlabRange { address: start, bytes });
        let mut runs = Vec::new();
        // A range that crosses a page boundary needs both pages, which need not be adjacent on the bus.
        let across = start + HUGE_BYTES - 8192;
        for (nth, bus) in [(0, 0x20_0000), (1, 0x80_0000)] {
            assert!(dma.runs(across, 65536, &mut runs).is_none());
            let page = dma.missing(across, 65536).unwrap();
            assert_eq!((page.address, page.bytes), (start + nth * HUGE_BYTES, HUGE_BYTES));
            dma.record_mapping(page, Some(bus));
        }
        assert!(dma.missing(across, 65536).is_none());
        dma.runs(across, 65536, &mut runs).unwrap();
        assert_eq!(runs, [DmaRun { bus: 0x3F_E000, len: 8192 }, DmaRun { bus: 0x80_0000, len: 57344 }]);
        let last = dma.missing(start + 3 * HUGE_BYTES, 1).unwrap();
        assert_eq!((last.address, last.bytes), (start + 3 * HUGE_BYTES, ALIGN_BYTES));
        dma.record_mapping(last, None);
        assert!(dma.missing(start + 2 * HUGE_BYTES, 1).is_none(), "no further page is mapped");
        assert!(dma.runs(start, 1, &mut runs).is_some(), "existing mappings remain");
        assert!(dma.missing(start - 1, 1).is_none() && dma.missing(start + bytes, 1).is_none());
    }
}
