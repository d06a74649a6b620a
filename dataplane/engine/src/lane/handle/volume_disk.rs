//! A volume exposed as a disk, which the upper layers serve to hosts.
//!
//! Every write is durable on completion, so a flush is a no-op. A write of up to 1 MiB of whole 4 KiB blocks
//! is atomic. A write that starts or ends inside a block does a read-modify-write under an exclusive range
//! lock.

use std::future::Future;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{Buf, BufMut, MAX_BYTES};
use ashlar_env::disk::{Disk, DiskError, DiskExtent, DiskInfo, Durability, VectoredWrite};
use ashlar_env::units::ByteRange;

use crate::chunks::Chunks;
use crate::ids::BLOCK_BYTES;
use crate::lane::error::disk_error;
use crate::lane::fetch::fast_path::FastRead;
use crate::lane::io::write::Clear;
use crate::lane::io::{blocks, is_block_aligned};
use crate::lane::pools::objects::MaybeReady;
use crate::lane::state::VolumeNumber;
use crate::lane::{Lane, LaneError};

/// Returns the largest write, in bytes, that is guaranteed to be atomic on a volume with a logical block size
/// of `block_bytes`. It fits in one log record even if it starts and ends inside 4 KiB blocks.
const fn atomic_bytes(block_bytes: u32) -> u32 {
    let whole = MAX_BYTES as u32;
    if block_bytes == BLOCK_BYTES as u32 { whole } else { whole / 2 }
}

// An atomic write padded to whole blocks at both ends must still be a single log operation.
const _: () = assert!(atomic_bytes(512) as usize + 2 * BLOCK_BYTES <= MAX_BYTES);

/// A disk handle to a volume of a lane. Clones refer to the same volume.
pub struct VolumeDisk<E: Env, C: Chunks> {
    lane: Lane<E, C>,
    volume: VolumeNumber,
    block_bytes: u32,
}

impl<E: Env, C: Chunks> Clone for VolumeDisk<E, C> {
    fn clone(&self) -> Self {
        Self { lane: self.lane.clone(), volume: self.volume, block_bytes: self.block_bytes }
    }
}

/// Returns the properties of a volume of `size_bytes` with blocks of `block_bytes`.
#[must_use]
pub const fn disk_info(size_bytes: u64, block_bytes: u32) -> DiskInfo {
    DiskInfo {
        size_bytes,
        block_bytes,
        physical_block_bytes: BLOCK_BYTES as u32,
        volatile_cache: false,
        read_only: false,
        discard_granularity_bytes: BLOCK_BYTES as u32,
        discard_zeroes: true,
        atomic_write_bytes: atomic_bytes(block_bytes),
    }
}

impl<E: Env, C: Chunks> VolumeDisk<E, C> {
    pub(crate) const fn new(lane: Lane<E, C>, volume: VolumeNumber, block_bytes: u32) -> Self {
        Self { lane, volume, block_bytes }
    }

    fn size_bytes(&self) -> u64 {
        self.lane.0.base.state().volumes().get(&self.volume).map_or(0, |volume| volume.size_bytes)
    }

    fn check(&self, start: u64, len: u64) -> Result<(), LaneError> {
        self.lane.0.base.check_owner()?;
        // A block size is a power of two.
        let aligned = (start | len) & u64::from(self.block_bytes - 1) == 0;
        let inside = start.checked_add(len).is_some_and(|end| end <= self.size_bytes());
        if aligned && inside { Ok(()) } else { Err(LaneError::OutOfRange) }
    }

    /// Checks a range that is to be read. Blocks in doubt get a path error, because the lane's next opening can serve
    /// them.
    fn check_readable(&self, start: u64, len: u64) -> Result<(), DiskError> {
        self.check(start, len).map_err(disk_error)?;
        let is_in_doubt = self.lane.0.base.shared.is_in_doubt(self.volume, blocks(start, start + len));
        if is_in_doubt { Err(DiskError::Gone) } else { Ok(()) }
    }
}

impl<E: Env, C: Chunks> Disk for VolumeDisk<E, C> {
    fn info(&self) -> DiskInfo {
        disk_info(self.size_bytes(), self.block_bytes)
    }

    fn allocated_bytes(&self) -> Option<u64> {
        let (mapped_bytes, _) = self.lane.0.base.state().volumes().get(&self.volume)?.space.bytes();
        Some(mapped_bytes)
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let lane = &self.lane.0;
        let volume = self.volume;
        let len = buf.len();
        if let Err(error) = self.check_readable(start, len as u64) {
            return MaybeReady::Ready(Some(Err(error)));
        }
        let found = if is_block_aligned(start, len) {
            lane.fetcher.try_fast_read(volume, start, &mut buf)
        } else {
            None
        };
        let (first, end) = blocks(start, start + len as u64);
        lane.defragmenter.note_read(volume, first..end, found.as_ref().map(FastRead::runs));
        let direct = match found {
            Some(FastRead::Done { .. }) => return MaybeReady::Ready(Some(Ok(buf))),
            Some(FastRead::Contiguous(direct)) => Some(direct),
            None => None,
        };
        let (lane, pool) = (Rc::clone(lane), &lane.pools.direct_reads);
        MaybeReady::Pending(pool.store_future(|| async move {
            let buf = match direct {
                None => buf,
                Some(direct) => match lane.fetcher.read_direct(direct, buf).await {
                    Ok(buf) => return lane.base.check_owner().map(|()| buf).map_err(disk_error),
                    Err(Some(buf)) => buf,
                    Err(None) => lane.pools.spare_buffer(len),
                },
            };
            let pool = Rc::clone(&lane.pools.reads);
            let read = || async move {
                let read = lane.reader.read_bytes(volume, start, buf).await;
                lane.base.check_owner().and(read).map_err(|error| lane.base.host_error(error))
            };
            pool.store_future(read).await
        }))
    }

    fn is_memory(&self) -> bool {
        self.lane.0.fetcher.reads_from_memory()
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        let lane = &self.lane.0;
        let len = out.len();
        if !is_block_aligned(start, len) || self.check_readable(start, len as u64).is_err() {
            return false;
        }
        let Some(FastRead::Done { runs }) = lane.fetcher.try_fast_read(self.volume, start, out) else {
            return false;
        };
        let (first, end) = blocks(start, start + len as u64);
        lane.defragmenter.note_read(self.volume, first..end, Some(runs));
        true
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let lane = Rc::clone(&self.lane.0);
        let volume = self.volume;
        let checked = self.check(start, data.len() as u64);
        let may_split = data.len() > atomic_bytes(self.block_bytes) as usize && lane.encoder.code().is_some();
        let write = || async move {
            checked.map_err(disk_error)?;
            let written = match may_split {
                true => Box::pin(lane.writer.write_halves(volume, start, data)).await,
                false => lane.writer.write_bytes(volume, start, data).await,
            };
            written.map_err(|error| lane.base.host_error(error))
        };
        self.lane.0.pools.writes.store_future(write)
    }

    fn write_scattered(&self, ranges: &[ByteRange], data: &Buf) -> Option<VectoredWrite> {
        let is_whole = |range: &ByteRange| is_block_aligned(range.start, range.len as usize);
        if !ranges.iter().all(is_whole) || data.len() > atomic_bytes(512) as usize {
            return None;
        }
        let mut numbers = Vec::with_capacity(data.len() / BLOCK_BYTES);
        for range in ranges {
            let (first, end) = blocks(range.start, range.end());
            numbers.extend(first..end);
        }
        assert!(numbers.len() * BLOCK_BYTES == data.len(), "the ranges are as long as the data");
        let lane = Rc::clone(&self.lane.0);
        let volume = self.volume;
        let data = data.clone();
        Some(Box::pin(async move {
            lane.base.check_owner().map_err(disk_error)?;
            let written = lane.writer.write_scattered(volume, numbers.into(), data).await;
            written.map_err(|error| lane.base.host_error(error))
        }))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move { this.lane.0.base.check().map_err(|error| this.lane.0.base.host_error(error)) }
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.check(range.start, range.len).map_err(disk_error)?;
            let cleared = this.lane.0.writer.clear_bytes(this.volume, range.start, range.end(), Clear::Unmap);
            cleared.await.map_err(|error| this.lane.0.base.host_error(error))
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        _free: bool,
        _durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.check(range.start, range.len).map_err(disk_error)?;
            let cleared = this.lane.0.writer.clear_bytes(this.volume, range.start, range.end(), Clear::Zero);
            cleared.await.map_err(|error| this.lane.0.base.host_error(error))
        }
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.check_readable(range.start, range.len)?;
            this.lane
                .0
                .reader
                .extents(this.volume, range)
                .await
                .map_err(|error| this.lane.0.base.host_error(error))
        }
    }

    fn copy(&self, from: ByteRange, to: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.check(from.start, from.len).map_err(disk_error)?;
            this.check(to, from.len).map_err(disk_error)?;
            this.lane
                .copy(this.volume, &[from], this.volume, to)
                .await
                .map_err(|error| this.lane.0.base.host_error(error))
        }
    }

    fn copy_from(
        &self,
        other: &Self,
        from: ByteRange,
        to: u64,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        let other = other.clone();
        async move {
            if !Rc::ptr_eq(&this.lane.0, &other.lane.0) {
                return Err(DiskError::Unsupported);
            }
            other.check(from.start, from.len).map_err(disk_error)?;
            this.check(to, from.len).map_err(disk_error)?;
            this.lane
                .copy(other.volume, &[from], this.volume, to)
                .await
                .map_err(|error| this.lane.0.base.host_error(error))
        }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.lane
                .resize_volume(this.volume, size_bytes)
                .await
                .map_err(|error| this.lane.0.base.host_error(error))
        }
    }
}
