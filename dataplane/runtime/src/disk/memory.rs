//! Synthetic disks: a RAM disk and a null disk.

use std::cell::{Cell, RefCell};
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut, MAX_BYTES};
use ashlar_env::disk::{Disk, DiskError, DiskExtent, DiskInfo, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::volume::EXTENTS_MAX;

use super::check_range;
use crate::memory::mapping::{MAPPING_BYTES, Mapping};

const BLOCK_BYTES: u32 = 512;

/// The unit in which memory is allocated and freed, in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// Chunks in one region.
const REGION_CHUNKS: usize = MAPPING_BYTES / CHUNK_BYTES;

/// Regions in one table: 256 MiB.
const TABLE_REGIONS: usize = 128;

/// Maximum number of chunks (4 GiB) examined by one allocation query.
const ALLOCATION_CHUNKS_MAX: usize = 65536;

const TABLE_BYTES: u64 = TABLE_REGIONS as u64 * MAPPING_BYTES as u64;

const _: () = assert!(REGION_CHUNKS == u32::BITS as usize);

/// A run of contiguous chunks. A region whose first write is at its start, as with sequential writes, may be
/// backed by one hugepage, which doubles the speed of random access. Other regions are not, because one small
/// write would commit the whole hugepage.
struct Region {
    mapping: Mapping,
    /// Bitmap of allocated chunks.
    allocated: u32,
}

impl Region {
    fn has(&self, chunk: usize) -> bool {
        self.allocated >> chunk & 1 != 0
    }

    fn chunk_mut(&mut self, chunk: usize) -> &mut [u8] {
        &mut self.mapping[chunk * CHUNK_BYTES..(chunk + 1) * CHUNK_BYTES]
    }
}

/// The allocated chunks, in a two-level table so that a write at the end of a large disk needs little memory.
#[derive(Default)]
struct Chunks {
    tables: Vec<Option<Box<[Option<Region>]>>>,
}

impl Chunks {
    fn region(&self, chunk: usize) -> Option<&Region> {
        let region = chunk / REGION_CHUNKS;
        self.tables.get(region / TABLE_REGIONS)?.as_ref()?[region % TABLE_REGIONS].as_ref()
    }

    fn get(&self, at: usize) -> Option<&[u8]> {
        let region = self.region(at).filter(|region| region.has(at % REGION_CHUNKS))?;
        let start = at % REGION_CHUNKS * CHUNK_BYTES;
        Some(&region.mapping[start..start + CHUNK_BYTES])
    }

    fn get_mut(&mut self, at: usize) -> Option<&mut [u8]> {
        let region = at / REGION_CHUNKS;
        let table = self.tables.get_mut(region / TABLE_REGIONS)?.as_mut()?;
        let region =
            table[region % TABLE_REGIONS].as_mut().filter(|region| region.has(at % REGION_CHUNKS))?;
        Some(region.chunk_mut(at % REGION_CHUNKS))
    }

    /// Returns chunk `at` for a write at `offset`, allocating it zeroed if necessary.
    fn get_or_allocate(&mut self, at: usize, offset: usize) -> Result<&mut [u8], DiskError> {
        let region = at / REGION_CHUNKS;
        let chunk = at % REGION_CHUNKS;
        let table = region / TABLE_REGIONS;
        if table >= self.tables.len() {
            self.tables.resize_with(table + 1, || None);
        }
        let table = self.tables[table].get_or_insert_with(|| (0..TABLE_REGIONS).map(|_| None).collect());
        let slot = &mut table[region % TABLE_REGIONS];
        if slot.is_none() {
            let from_beginning = chunk == 0 && offset == 0;
            let mapping =
                Mapping::map(from_beginning).map_err(|error| DiskError::Medium(error.to_string()))?;
            *slot = Some(Region { mapping, allocated: 0 });
        }
        let region = slot.as_mut().expect("inserted above");
        region.allocated |= 1 << chunk;
        Ok(region.chunk_mut(chunk))
    }

    fn remove(&mut self, at: usize) {
        let region = at / REGION_CHUNKS;
        let chunk = at % REGION_CHUNKS;
        let Some(Some(table)) = self.tables.get_mut(region / TABLE_REGIONS) else { return };
        let slot = &mut table[region % TABLE_REGIONS];
        let Some(region) = slot.as_mut().filter(|region| region.has(chunk)) else { return };
        region.allocated &= !(1 << chunk);
        if region.allocated == 0 {
            *slot = None;
        } else {
            region.mapping.decommit(chunk * CHUNK_BYTES..(chunk + 1) * CHUNK_BYTES);
        }
    }

    fn remove_region(&mut self, region: usize) {
        if let Some(Some(table)) = self.tables.get_mut(region / TABLE_REGIONS) {
            table[region % TABLE_REGIONS] = None;
        }
    }

    /// Returns an offset beyond which no chunk is allocated.
    fn end_bytes(&self) -> u64 {
        self.tables.len() as u64 * TABLE_BYTES
    }
}

/// A RAM disk. Its contents are lost when the process exits, so a flush does nothing.
#[derive(Clone)]
pub(crate) struct MemoryDisk {
    inner: Rc<Memory>,
}

struct Memory {
    size_bytes: Cell<u64>,
    /// Unwritten chunks read as zeros and take no memory.
    chunks: RefCell<Chunks>,
}

/// Splits a byte range into (chunk, offset in the chunk, length) triples.
fn parts(start: u64, len: u64) -> impl Iterator<Item = (usize, usize, usize)> {
    let end = start + len;
    let mut at = start;
    std::iter::from_fn(move || {
        if at >= end {
            return None;
        }
        let offset = (at % CHUNK_BYTES as u64) as usize;
        let len = (CHUNK_BYTES - offset).min((end - at) as usize);
        let chunk = (at / CHUNK_BYTES as u64) as usize;
        at += len as u64;
        Some((chunk, offset, len))
    })
}

impl MemoryDisk {
    pub(crate) fn new(size_bytes: u64) -> Self {
        let size_bytes = size_bytes - size_bytes % u64::from(BLOCK_BYTES);
        Self { inner: Rc::new(Memory { size_bytes: Cell::new(size_bytes), chunks: RefCell::default() }) }
    }

    fn check(&self, start: u64, len: u64) -> Result<(), DiskError> {
        check_range(start, len, BLOCK_BYTES, self.inner.size_bytes.get())
    }

    fn fill(&self, start: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.check(start, buf.len() as u64)?;
        let chunks = self.inner.chunks.borrow();
        let mut rest = buf;
        for (chunk, offset, len) in parts(start, rest.len() as u64) {
            let (part, tail) = rest.split_at_mut(len);
            match chunks.get(chunk) {
                // architecture: allows copy_from_slice, because this memory is the device
                Some(bytes) => part.copy_from_slice(&bytes[offset..offset + len]),
                None => part.fill(0),
            }
            rest = tail;
        }
        Ok(())
    }

    fn store(&self, start: u64, data: &[u8]) -> Result<(), DiskError> {
        self.check(start, data.len() as u64)?;
        let mut chunks = self.inner.chunks.borrow_mut();
        let mut rest = data;
        for (chunk, offset, len) in parts(start, data.len() as u64) {
            let (part, tail) = rest.split_at(len);
            // architecture: allows copy_from_slice, because this memory is the device
            chunks.get_or_allocate(chunk, offset)?[offset..offset + len].copy_from_slice(part);
            rest = tail;
        }
        Ok(())
    }

    fn clear(&self, start: u64, len: u64) {
        let mut chunks = self.inner.chunks.borrow_mut();
        let end = (start + len).min(chunks.end_bytes());
        let mut at = start;
        while at < end {
            // A missing table has nothing to clear: skip to the next.
            if chunks.tables[(at / TABLE_BYTES) as usize].is_none() {
                at = (at / TABLE_BYTES + 1) * TABLE_BYTES;
                continue;
            }
            let region_start = at;
            at = ((region_start / MAPPING_BYTES as u64 + 1) * MAPPING_BYTES as u64).min(end);
            if at - region_start == MAPPING_BYTES as u64 {
                chunks.remove_region((region_start / MAPPING_BYTES as u64) as usize);
                continue;
            }
            for (chunk, offset, len) in parts(region_start, at - region_start) {
                if len == CHUNK_BYTES {
                    chunks.remove(chunk);
                } else if let Some(bytes) = chunks.get_mut(chunk) {
                    bytes[offset..offset + len].fill(0);
                }
            }
        }
    }

    fn zero(&self, range: ByteRange) -> Result<(), DiskError> {
        self.check(range.start, range.len)?;
        self.clear(range.start, range.len);
        Ok(())
    }

    fn extents(&self, range: ByteRange) -> Result<Box<[DiskExtent]>, DiskError> {
        self.check(range.start, range.len)?;
        let chunks = self.inner.chunks.borrow();
        let mut extents = Vec::<DiskExtent>::new();
        for (chunk, offset, len) in parts(range.start, range.len).take(ALLOCATION_CHUNKS_MAX) {
            let allocated = chunks.get(chunk).is_some();
            let len = len as u64;
            if let Some(last) = extents.last_mut().filter(|last| last.allocated == allocated) {
                last.range.len += len;
                continue;
            }
            if extents.len() == EXTENTS_MAX {
                break;
            }
            let start = chunk as u64 * CHUNK_BYTES as u64 + offset as u64;
            extents.push(DiskExtent { range: ByteRange { start, len }, allocated });
        }
        Ok(extents.into())
    }

    fn set_size(&self, size_bytes: u64) -> Result<(), DiskError> {
        if !size_bytes.is_multiple_of(u64::from(BLOCK_BYTES)) {
            return Err(DiskError::OutOfRange);
        }
        let old = self.inner.size_bytes.replace(size_bytes);
        if size_bytes < old {
            self.clear(size_bytes, old - size_bytes);
        }
        Ok(())
    }
}

fn info(size_bytes: u64) -> DiskInfo {
    DiskInfo {
        size_bytes,
        block_bytes: BLOCK_BYTES,
        physical_block_bytes: 4096,
        volatile_cache: false,
        read_only: false,
        discard_granularity_bytes: CHUNK_BYTES as u32,
        discard_zeroes: true,
        atomic_write_bytes: 0,
    }
}

impl Disk for MemoryDisk {
    fn info(&self) -> DiskInfo {
        info(self.inner.size_bytes.get())
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        ready(self.fill(start, &mut buf).map(|()| buf))
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        self.fill(start, out).is_ok()
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.store(start, &data))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Ok(()))
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.zero(range))
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        _: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.zero(range))
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        ready(self.extents(range))
    }

    fn allocated_bytes(&self) -> Option<u64> {
        let chunks = self.inner.chunks.borrow();
        let regions = chunks.tables.iter().flatten().flat_map(|table| table.iter().flatten());
        Some(regions.map(|region| u64::from(region.allocated.count_ones())).sum::<u64>() * CHUNK_BYTES as u64)
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.set_size(size_bytes))
    }
}

/// A disk that reads as zeros and discards writes.
#[derive(Clone)]
pub(crate) struct NullDisk {
    size_bytes: Rc<Cell<u64>>,
}

impl NullDisk {
    pub(crate) fn new(size_bytes: u64) -> Self {
        Self { size_bytes: Rc::new(Cell::new(size_bytes - size_bytes % u64::from(BLOCK_BYTES))) }
    }

    fn check(&self, start: u64, len: u64) -> Result<(), DiskError> {
        check_range(start, len, BLOCK_BYTES, self.size_bytes.get())
    }
}

impl Disk for NullDisk {
    fn info(&self) -> DiskInfo {
        info(self.size_bytes.get())
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        ready(self.check(start, buf.len() as u64).map(|()| {
            buf.fill(0);
            buf
        }))
    }

    fn peek(&self, start: u64, len: usize) -> Option<Buf> {
        self.check(start, len as u64).ok().filter(|()| len <= MAX_BYTES).map(|()| Buf::zeroes(len))
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        out.fill(0);
        self.check(start, out.len() as u64).is_ok()
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.check(start, data.len() as u64))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Ok(()))
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.check(range.start, range.len))
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        _: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.check(range.start, range.len))
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if size_bytes.is_multiple_of(u64::from(BLOCK_BYTES)) {
            self.size_bytes.set(size_bytes);
            return ready(Ok(()));
        }
        ready(Err(DiskError::OutOfRange))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = CHUNK_BYTES as u64;

    #[test]
    fn writes_span_chunks_and_the_rest_reads_as_zeros() {
        let disk = MemoryDisk::new(4 * CHUNK + 100);
        assert_eq!(disk.info().size_bytes, 4 * CHUNK);
        let data: Vec<u8> = (0..2048).map(|at| at as u8 | 1).collect();
        disk.store(CHUNK - 1024, &data).unwrap();
        let mut got = vec![9; 4096];
        disk.fill(CHUNK - 2048, &mut got).unwrap();
        assert!(got[..1024].iter().chain(&got[3072..]).all(|&byte| byte == 0));
        assert_eq!(&got[1024..3072], &data);
        assert_eq!(disk.store(4 * CHUNK - 512, &data[..1024]), Err(DiskError::OutOfRange));
        assert_eq!(disk.store(100, &data[..512]), Err(DiskError::OutOfRange));
    }

    #[test]
    fn freed_and_truncated_space_reads_as_zeros_and_takes_no_memory() {
        let disk = MemoryDisk::new(4 * CHUNK);
        let ones = vec![1; 3 * CHUNK_BYTES];
        disk.store(0, &ones).unwrap();
        disk.zero(ByteRange { start: 512, len: 2 * CHUNK }).unwrap();
        let mut got = vec![9; 3 * CHUNK_BYTES];
        disk.fill(0, &mut got).unwrap();
        assert!(got[..512].iter().all(|&byte| byte == 1));
        assert!(got[512..512 + 2 * CHUNK_BYTES].iter().all(|&byte| byte == 0));
        assert!(got[512 + 2 * CHUNK_BYTES..].iter().all(|&byte| byte == 1));
        assert!(disk.inner.chunks.borrow().get(1).is_none());
        disk.set_size(512).unwrap();
        disk.set_size(4 * CHUNK).unwrap();
        disk.fill(0, &mut got).unwrap();
        assert!(got[512..].iter().all(|&byte| byte == 0));
        let remaining = disk
            .inner
            .chunks
            .borrow()
            .tables
            .iter()
            .flatten()
            .flatten()
            .flatten()
            .map(|region| region.allocated.count_ones())
            .sum::<u32>();
        assert_eq!(remaining, 1);
    }

    #[test]
    fn only_written_chunks_are_allocated() {
        let disk = MemoryDisk::new(8 * CHUNK);
        disk.store(2 * CHUNK, &[1; 512]).unwrap();
        let extent = |start, len, allocated| DiskExtent { range: ByteRange { start, len }, allocated };
        let all = disk.extents(ByteRange { start: 512, len: 8 * CHUNK - 512 }).unwrap();
        let want = [
            extent(512, 2 * CHUNK - 512, false),
            extent(2 * CHUNK, CHUNK, true),
            extent(3 * CHUNK, 5 * CHUNK, false),
        ];
        assert_eq!(&all[..], &want);
        assert!(disk.extents(ByteRange { start: 8 * CHUNK, len: 512 }).is_err());
    }

    #[test]
    fn regions_are_allocated_on_write_and_freed_when_empty() {
        const REGION: u64 = MAPPING_BYTES as u64;
        let disk = MemoryDisk::new(4 * REGION);
        let regions = |disk: &MemoryDisk| {
            disk.inner
                .chunks
                .borrow()
                .tables
                .iter()
                .flatten()
                .flat_map(|table| table.iter())
                .flatten()
                .count()
        };
        disk.store(REGION - 512, &[1; 1024]).unwrap();
        disk.store(3 * REGION - 512, &[1; 512]).unwrap();
        assert_eq!(regions(&disk), 3);
        disk.zero(ByteRange { start: REGION, len: 2 * REGION }).unwrap();
        assert_eq!(regions(&disk), 1);
        disk.zero(ByteRange { start: REGION - CHUNK, len: CHUNK }).unwrap();
        assert_eq!(regions(&disk), 0, "a region is freed with its last chunk");
        let mut got = vec![9; 3 * MAPPING_BYTES];
        disk.fill(0, &mut got).unwrap();
        assert!(got.iter().all(|&byte| byte == 0));
    }

    #[test]
    fn the_end_of_a_huge_disk_takes_little_memory() {
        let disk = MemoryDisk::new(1 << 50);
        disk.store((1 << 50) - 512, &[1; 512]).unwrap();
        let mut got = [0; 1024];
        disk.fill((1 << 50) - 1024, &mut got).unwrap();
        assert_eq!((got[511], got[512]), (0, 1));
        // Clearing the whole disk is fast, too.
        disk.zero(ByteRange { start: 512, len: (1 << 50) - 1024 }).unwrap();
        disk.fill((1 << 50) - 1024, &mut got).unwrap();
        assert_eq!((got[511], got[512]), (0, 1));
    }
}
