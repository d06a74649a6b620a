//! Formatting a device.
//!
//! Formatting first zeroes both superblocks durably. It then writes an empty table directory, the fence pages and a free
//! header for each slot, flushes, and writes the superblocks last. A crash leaves the device either
//! unformatted or fully formatted.

use std::cell::Cell;
use std::future::poll_fn;
use std::time::Duration;

use ashlar_env::buf::{BufMut, BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::disk::{DiskError, Durability};
use ashlar_env::slots::Slots;
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::ChunkStore;
use super::error::{FormatError, OpenError};
use super::open::{RESPONSE_TIMEOUT, superblock};
use super::saved_table::as_page;
use crate::format::store::{
    Content, DeviceSecret, FENCE_PAGE_ENTRIES, FencePage, Geometry, HEADER_BYTES, PAGE_BYTES,
    SLOT_HEADERS_BYTES, SUPERBLOCK_BYTES, SlotHeader, Superblock, TableDirectory,
};
use crate::slices::{SLICE_ITEMS, pace};
use crate::timeout::with_progress_timeout;

/// Maximum number of structure writes in flight.
pub(super) const WRITES_MAX: usize = 32;

/// Timeout for a device that has already responded. A rotating disk may need this long to flush the scattered
/// headers.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(600);

const PAGE: usize = PAGE_BYTES as usize;
const PAIR: usize = SLOT_HEADERS_BYTES as usize;

/// The parameters for formatting a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatOptions {
    /// The device's UUID. Generate a new one for each format.
    pub device: Uuid,
    /// The cluster it will belong to.
    pub cluster: Uuid,
    /// Slot size including headers, in bytes: a power of two, 16 KiB to 16 MiB.
    pub slot_bytes: u32,
    /// Minimum alignment of appends and reads, in bytes; the same for all devices of a pool. A larger
    /// physical block size takes precedence, up to 4096.
    pub align_bytes_min: u32,
    /// Minimum capacity of the fence table, in lanes.
    pub fence_entries: u32,
    /// The size of each half of the [state area](super::StateArea), in bytes: a multiple of 4096, at most 256 MiB.
    pub state_bytes: u32,
    /// True to format the device even if it is not blank.
    pub overwrite: bool,
}

impl FormatOptions {
    /// Returns the defaults: 16 MiB slots, fences for 4032 lanes (128 KiB), no state area, and no overwriting.
    #[must_use]
    pub const fn new(device: Uuid, cluster: Uuid) -> Self {
        Self {
            device,
            cluster,
            slot_bytes: 16 << 20,
            align_bytes_min: 512,
            fence_entries: 16 * FENCE_PAGE_ENTRIES as u32,
            state_bytes: 0,
            overwrite: false,
        }
    }
}

fn plan<D: Disk>(disk: &D, options: &FormatOptions, secret: DeviceSecret) -> Result<Superblock, FormatError> {
    let info = disk.info();
    let &FormatOptions { device, cluster, slot_bytes, align_bytes_min, .. } = options;
    let align_bytes =
        info.physical_block_bytes.clamp(512, PAGE_BYTES).max(info.block_bytes).max(align_bytes_min);
    let fence_pages = options.fence_entries.div_ceil(FENCE_PAGE_ENTRIES as u32).max(1);
    let plan =
        |size_bytes| Geometry::plan(size_bytes, slot_bytes, align_bytes, fence_pages, options.state_bytes);
    let Some(geometry) = plan(info.size_bytes) else {
        let fits_large_device = plan(1 << 40).is_some();
        return Err(if fits_large_device {
            FormatError::TooSmall { size_bytes: info.size_bytes, slot_bytes }
        } else {
            FormatError::Sizes { slot_bytes, align_bytes }
        });
    };
    Ok(Superblock { device, secret, cluster, compatible: 0, geometry })
}

/// Fails if the disk holds data that formatting would destroy.
async fn check_unused<D: Disk>(disk: &D) -> Result<(), FormatError> {
    match superblock(disk).await {
        Err(OpenError::NotFormatted) if is_blank(disk).await? => Ok(()),
        Err(OpenError::NotFormatted) => Err(FormatError::Occupied(OpenError::Foreign)),
        Err(other) => Err(FormatError::Occupied(other)),
        Ok((superblock, _)) => {
            Err(FormatError::AlreadyFormatted { device: superblock.device, cluster: superblock.cluster })
        }
    }
}

/// Returns true if both ends of the disk are blank. Not every format starts in the first page: Linux RAID and
/// bcache skip 4 KiB, btrfs skips 64 KiB, and ZFS also has labels in the last 512 KiB.
async fn is_blank<D: Disk>(disk: &D) -> Result<bool, FormatError> {
    let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
    let size_bytes = disk.info().size_bytes;
    let len = size_bytes.min(MAX_BYTES as u64);
    for at in [0, size_bytes - len] {
        let read = disk.read(at, pool.alloc(len as usize).await).await?;
        if !read.chunks(PAGE).all(|page| page.iter().all(|&byte| byte == 0) || is_partial_format(page)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns true if `page` is left over from an interrupted format.
fn is_partial_format(page: &[u8]) -> bool {
    let Ok(page) = <&[u8; PAGE]>::try_from(page) else { return false };
    let header = page.first_chunk().expect("a page is larger than a header");
    let is_free = |header: SlotHeader| header.content == Content::Free;
    let is_empty = |page: FencePage| page.entries.iter().all(Option::is_none);
    SlotHeader::decode(header).is_ok_and(is_free)
        || FencePage::decode(page).is_ok_and(is_empty)
        || TableDirectory::decode(page).is_ok_and(|directory| directory.slots.is_empty())
}

/// Writes the metadata of a device that is being formatted, grown or closed.
pub(super) struct Writer<'a, D> {
    disk: &'a D,
    pool: BufPool,
    /// Number of completed writes, used to detect an unresponsive device.
    completions: &'a Cell<u64>,
}

impl<'a, D: Disk> Writer<'a, D> {
    pub fn new(disk: &'a D, completions: &'a Cell<u64>) -> Self {
        Self {
            disk,
            pool: BufPool::on_heap(PoolPlan { limits: [WRITES_MAX, WRITES_MAX, 0, 0, 0] }),
            completions,
        }
    }

    async fn zeroed(&self, len: usize) -> BufMut {
        let mut buf = self.pool.alloc(len).await;
        buf.fill(0);
        buf
    }

    /// Writes a structure into a page of its own, durably.
    async fn write_durable(&self, at: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut page = self.zeroed(PAGE).await;
        page[..bytes.len()].copy_from_slice(bytes);
        self.write(at, page, Durability::Fua).await
    }

    /// Writes both copies of a structure of `len` bytes at once, to be flushed later.
    async fn write_pair(&self, at: u64, len: usize, fill: impl FnOnce(&mut [u8])) -> Result<(), DiskError> {
        let mut pages = self.zeroed(PAIR).await;
        fill(&mut pages[..len]);
        pages.copy_within(..len, PAGE);
        self.write(at, pages, Durability::Cached).await
    }

    /// Writes the page that `fill` encodes, to be flushed later.
    pub async fn write_page(&self, at: u64, fill: impl FnOnce(&mut [u8; PAGE])) -> Result<(), DiskError> {
        let mut page = self.zeroed(PAGE).await;
        fill(as_page(&mut page));
        self.write(at, page, Durability::Cached).await
    }

    /// Writes both copies of `directory`, to be flushed later.
    pub async fn write_directory(
        &self,
        geometry: &Geometry,
        directory: &TableDirectory,
    ) -> Result<(), DiskError> {
        self.write_pair(geometry.directory_start(), PAGE, |bytes| directory.encode(as_page(bytes))).await
    }

    async fn write(&self, at: u64, data: BufMut, durability: Durability) -> Result<(), DiskError> {
        let written = self.disk.write(at, data.freeze(), durability).await;
        self.completions.set(self.completions.get() + 1);
        written
    }

    /// Writes the initial contents of structure `index`. Fence pages are numbered first, then slot headers.
    async fn write_structure(&self, superblock: &Superblock, index: u64) -> Result<(), DiskError> {
        let device = superblock.device;
        let pages = u64::from(superblock.geometry.fence_pages);
        if index < pages {
            let entries = vec![None; FENCE_PAGE_ENTRIES];
            let page = FencePage { device, page: index as u32, sequence: 1, entries };
            let fill = |bytes: &mut [u8]| page.encode(as_page(bytes));
            return self.write_pair(superblock.geometry.fence_page_start(page.page), PAGE, fill).await;
        }
        let slot = (index - pages) as u32;
        let header = SlotHeader { device, slot, sequence: 1, content: Content::Free }.encode();
        let fill = |bytes: &mut [u8]| bytes.copy_from_slice(&header);
        self.write_pair(superblock.geometry.slot_start(slot), HEADER_BYTES, fill).await
    }

    /// Writes the structures from number `first` on.
    async fn write_structures(&self, superblock: &Superblock, first: u64) -> Result<(), DiskError> {
        let count = u64::from(superblock.geometry.fence_pages) + u64::from(superblock.geometry.slots);
        let mut in_flight = Slots::new(WRITES_MAX);
        let mut next = first;
        let mut done = 0;
        loop {
            while next < count && !in_flight.is_full() {
                let _ = in_flight.insert(self.write_structure(superblock, next));
                next += 1;
            }
            let Some((_, written)) = poll_fn(|cx| in_flight.poll_next(cx)).await else { return Ok(()) };
            written?;
            done += 1;
            pace(done, SLICE_ITEMS).await;
        }
    }

    /// Zeroes both superblocks.
    async fn zero_superblocks(&self, superblock: &Superblock) -> Result<(), DiskError> {
        self.write_durable(0, &[]).await?;
        self.write_durable(superblock.geometry.size_bytes - PAGE as u64, &[]).await
    }

    /// Extends the store described by `old` to `new`; see [`super::grow`].
    pub async fn extend(&self, old: &Superblock, new: &Superblock) -> Result<(), DiskError> {
        // A new slot header may overwrite the old second superblock, so the first one has to be valid.
        let first = self.disk.read(0, self.pool.alloc(PAGE).await).await;
        let is_valid =
            |page: BufMut| page.first_chunk().is_some_and(|bytes| Superblock::decode(bytes).is_ok());
        if !first.is_ok_and(is_valid) {
            self.write_durable(0, &old.encode()).await?;
        }
        self.fill(new, u64::from(old.geometry.fence_pages) + u64::from(old.geometry.slots)).await
    }

    /// Writes the structures from number `first` on, then the superblocks.
    async fn fill(&self, superblock: &Superblock, first: u64) -> Result<(), DiskError> {
        let last = superblock.geometry.size_bytes - PAGE as u64;
        self.write_structures(superblock, first).await?;
        self.disk.flush().await?;
        let bytes: [u8; SUPERBLOCK_BYTES] = superblock.encode();
        self.write_durable(last, &bytes).await?;
        self.write_durable(0, &bytes).await
    }
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Formats `disk` as an empty store and opens it.
    ///
    /// # Errors
    /// [`FormatError`]
    pub async fn format(env: E, disk: D, options: FormatOptions) -> Result<Self, FormatError> {
        let superblock = plan(&disk, &options, DeviceSecret::random(&env))?;
        let completions = &Cell::new(0);
        let writer = Writer::new(&disk, completions);
        let started = async {
            if !options.overwrite {
                check_unused(&disk).await?;
            }
            writer.zero_superblocks(&superblock).await?;
            let directory = TableDirectory::empty(superblock.device);
            writer.write_directory(&superblock.geometry, &directory).await.map_err(FormatError::Disk)
        };
        let started = with_progress_timeout(env.clone(), RESPONSE_TIMEOUT, completions, started).await;
        started.unwrap_or(Err(FormatError::Unresponsive))?;
        let filled =
            with_progress_timeout(env.clone(), FLUSH_TIMEOUT, completions, writer.fill(&superblock, 0)).await;
        filled.ok_or(FormatError::Unresponsive)??;
        Self::open(env, disk).await.map_err(FormatError::Reopen)
    }
}
