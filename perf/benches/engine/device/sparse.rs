//! A memory device for volumes that are larger than memory.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::spawn::yield_now;
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, BufMut};

const PAGE_BYTES: usize = 4096;
const GRANULE_BYTES: usize = 64;

/// Bytes written between yields.
const YIELD_BYTES: usize = 32 << 10;

/// The 64-byte pattern that the benchmark repeats as host data.
pub const FILL_PATTERN: [u8; GRANULE_BYTES] =
    *b"Host data of the benchmark: this pattern is never stored at all\n";

/// A sparse device that stores, for each 4 KiB page, only the 64-byte granules that differ from [`FILL_PATTERN`].
/// Unwritten space reads as that pattern.
#[derive(Clone)]
pub struct SparseDisk {
    size_bytes: u64,
    pages: Rc<RefCell<HashMap<u64, Page>>>,
    reads: Rc<Cell<Reads>>,
}

/// Read statistics.
#[derive(Clone, Copy, Default)]
pub struct Reads {
    pub count: u64,
    pub bytes: u64,
}

/// A bitmap of the stored granules, and their contents.
struct Page {
    stored: u64,
    granules: Box<[[u8; GRANULE_BYTES]]>,
}

impl SparseDisk {
    pub fn new(size_bytes: u64) -> Self {
        Self { size_bytes, pages: Rc::default(), reads: Rc::default() }
    }

    /// Returns and resets the read statistics.
    pub fn take_reads(&self) -> Reads {
        self.reads.take()
    }

    /// Returns the number of bytes stored.
    pub fn stored_bytes(&self) -> usize {
        self.pages.borrow().values().map(|page| size_of_val(&*page.granules)).sum()
    }

    fn store(&self, start: u64, data: &[u8]) {
        let mut pages = self.pages.borrow_mut();
        for (number, data) in (start / PAGE_BYTES as u64..).zip(data.chunks(PAGE_BYTES)) {
            let granules = data.as_chunks::<GRANULE_BYTES>().0;
            let others = |(_, granule): &(usize, &[u8; GRANULE_BYTES])| **granule != FILL_PATTERN;
            let stored =
                granules.iter().enumerate().filter(others).fold(0, |stored, (at, _)| stored | 1 << at);
            if stored == 0 {
                pages.remove(&number);
            } else {
                let granules = granules.iter().enumerate().filter(others).map(|(_, granule)| *granule);
                pages.insert(number, Page { stored, granules: granules.collect() });
            }
        }
    }

    fn load(&self, start: u64, out: &mut [u8]) {
        let pages = self.pages.borrow();
        for (number, out) in (start / PAGE_BYTES as u64..).zip(out.chunks_mut(PAGE_BYTES)) {
            let page = pages.get(&number);
            let mut granules = page.iter().flat_map(|page| page.granules.iter());
            for (at, out) in out.as_chunks_mut::<GRANULE_BYTES>().0.iter_mut().enumerate() {
                let stored = page.is_some_and(|page| page.stored >> at & 1 == 1);
                *out = if stored { *granules.next().expect("one granule per set bit") } else { FILL_PATTERN };
            }
        }
    }
}

impl Disk for SparseDisk {
    fn info(&self) -> DiskInfo {
        DiskInfo {
            size_bytes: self.size_bytes,
            block_bytes: PAGE_BYTES as u32,
            physical_block_bytes: PAGE_BYTES as u32,
            volatile_cache: false,
            read_only: false,
            discard_granularity_bytes: PAGE_BYTES as u32,
            discard_zeroes: false,
            atomic_write_bytes: 0,
        }
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        self.load(start, &mut buf);
        let Reads { count, bytes } = self.reads.get();
        self.reads.set(Reads { count: count + 1, bytes: bytes + buf.len() as u64 });
        ready(Ok(buf))
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            // A real disk would write asynchronously, so let other tasks run.
            for (at, piece) in (start..).step_by(YIELD_BYTES).zip(data.chunks(YIELD_BYTES)) {
                if at > start {
                    yield_now().await;
                }
                disk.store(at, piece);
            }
            Ok(())
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Ok(()))
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let page = PAGE_BYTES as u64;
        let mut pages = self.pages.borrow_mut();
        for number in range.start.div_ceil(page)..range.end() / page {
            pages.remove(&number);
        }
        // Discards come in long runs, and no real device completes them immediately.
        async {
            yield_now().await;
            Ok(())
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        _: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        for start in (range.start..range.end()).step_by(PAGE_BYTES) {
            self.store(start, &[0; PAGE_BYTES]);
        }
        ready(Ok(()))
    }

    fn resize(&self, _: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }
}
