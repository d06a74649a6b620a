//! A volume exposed as a disk, which the upper layers serve to hosts.
//!
//! Every write is durable on completion, so a flush is a no-op. A write of up to 1 MiB of whole 4 KiB blocks
//! is atomic. A write that starts or ends inside a block does a read-modify-write under an exclusive range
//! lock.

use std::future::Future;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{Buf, BufMut, MAX_BYTES};
use ashlar_env::disk::{Disk, DiskError, DiskExtent, DiskInfo, Durability};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::units::ByteRange;

use crate::chunks::{Chunks, StoreError};
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT};
use crate::lane::io::object_pools::MaybeReady;
use crate::lane::io::range_guard::RangeGuard;
use crate::lane::io::read_fast_path::FastRead;
use crate::lane::io::write::Clear;
use crate::lane::state::VolumeNumber;
use crate::lane::{Inner, Lane, LaneError};
use crate::log::LogError;
use crate::segment::ReplicaError;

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

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Returns `volume` as a disk with a logical block size of `block_bytes`, which is 512 or 4096.
    #[must_use]
    pub fn disk(&self, volume: VolumeNumber, block_bytes: u32) -> VolumeDisk<E, C> {
        VolumeDisk { lane: self.clone(), volume, block_bytes }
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

/// Converts a lane error to the error that a disk's user sees.
pub(crate) fn disk_error(error: LaneError) -> DiskError {
    match error {
        LaneError::Full => DiskError::NoSpace,
        LaneError::OutOfRange => DiskError::OutOfRange,
        LaneError::Closed | LaneError::NoVolume | LaneError::Key(_) => DiskError::Gone,
        // A path error: the host retries, and reaches the new owner.
        error if error.is_fenced() => DiskError::Gone,
        LaneError::Store(StoreError::Disk(error)) => error,
        LaneError::Log(LogError::TooFewReplicas) => DiskError::Gone,
        LaneError::Log(LogError::Invalid) => DiskError::Unsupported,
        // The device may return, with all acknowledged writes intact.
        LaneError::Log(LogError::Failed(ReplicaError {
            error: StoreError::Disk(DiskError::Gone), ..
        })) => DiskError::Gone,
        LaneError::Log(LogError::Failed(ReplicaError {
            error: StoreError::Disk(DiskError::NoSpace),
            ..
        })) => DiskError::NoSpace,
        LaneError::Log(error) => DiskError::Latched(error.to_string()),
        error => DiskError::Medium(error.to_string()),
    }
}

impl<E: Env, C: Chunks> VolumeDisk<E, C> {
    fn size_bytes(&self) -> u64 {
        self.lane.0.state().volumes.get(&self.volume).map_or(0, |volume| volume.size_bytes)
    }

    fn check(&self, start: u64, len: u64) -> Result<(), LaneError> {
        self.lane.0.check_owner()?;
        let block = u64::from(self.block_bytes);
        let aligned = start.is_multiple_of(block) && len.is_multiple_of(block);
        let inside = start.checked_add(len).is_some_and(|end| end <= self.size_bytes());
        if aligned && inside { Ok(()) } else { Err(LaneError::OutOfRange) }
    }
}

const fn is_block_aligned(start: u64, len: usize) -> bool {
    start.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES)
}

/// Returns the half-open range of blocks that covers the bytes `start..end`.
const fn blocks(start: u64, end: u64) -> (u64, u64) {
    (start >> BLOCK_SHIFT, end.div_ceil(BLOCK_BYTES as u64))
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Converts the error of an operation like [`disk_error`]. Once a shared lane has failed, hosts get a
    /// path error instead of a fault, because its next owner can serve them.
    pub(crate) fn host_error(&self, error: LaneError) -> DiskError {
        let has_stopped = self.shared.failed.borrow().as_ref().is_some_and(|failure| {
            failure.is_fenced() || (self.segments.is_shared() && !matches!(failure, LaneError::Corrupt(_)))
        });
        match disk_error(error) {
            DiskError::Medium(_) | DiskError::Latched(_) if has_stopped => DiskError::Gone,
            error => error,
        }
    }

    pub(super) async fn read_bytes(
        &self,
        volume: VolumeNumber,
        start: u64,
        mut buf: BufMut,
    ) -> Result<BufMut, LaneError> {
        if is_block_aligned(start, buf.len()) {
            return self.read_blocks(volume, start >> BLOCK_SHIFT, buf).await;
        }
        let mut done = 0;
        while done < buf.len() {
            let from = start + done as u64;
            let (first, end) = blocks(from, from + (buf.len() - done).min(MAX_BYTES / 2) as u64);
            let len = ((end - first) as usize) << BLOCK_SHIFT;
            let cover = self.read_blocks(volume, first, self.pools.spare_buffer(len)).await?;
            let skip = (from - (first << BLOCK_SHIFT)) as usize;
            let piece_bytes = (len - skip).min(buf.len() - done);
            memcpy::copy(
                CopyPath::PartialBlock,
                &mut buf[done..done + piece_bytes],
                &cover[skip..skip + piece_bytes],
            );
            done += piece_bytes;
        }
        Ok(buf)
    }

    /// Writes `data` at byte `start`. Takes a shared range lock for whole blocks, and an exclusive one
    /// otherwise.
    pub(super) async fn write_bytes(
        this: &Rc<Self>,
        volume: VolumeNumber,
        start: u64,
        data: Buf,
    ) -> Result<(), LaneError> {
        let (first, end) = blocks(start, start + data.len() as u64);
        if (end - first) << BLOCK_SHIFT > MAX_BYTES as u64 {
            // Padded to whole blocks, the write exceeds one log operation, so split it.
            let half = (((first + 1) << BLOCK_SHIFT) - start) as usize;
            let (head, tail) = (data.slice(0, half), data.slice(half, data.len() - half));
            Box::pin(Self::write_bytes(this, volume, start, head)).await?;
            return Box::pin(Self::write_bytes(this, volume, start + half as u64, tail)).await;
        }
        let part = !is_block_aligned(start, data.len());
        let guard = RangeGuard::lock(this, volume, (first, end), part).await;
        let written = this.write_locked(volume, start, data).await;
        guard.end(written)
    }

    /// Writes `data` as two operations. A record never spans segments, so 1 MiB records would leave 1/16 of every
    /// shard unused.
    async fn write_halves(
        this: &Rc<Self>,
        volume: VolumeNumber,
        start: u64,
        data: Buf,
    ) -> Result<(), LaneError> {
        let middle = (start + data.len() as u64 / 2).next_multiple_of(BLOCK_BYTES as u64);
        let half = (middle - start) as usize;
        let halves = [(start, data.slice(0, half)), (middle, data.slice(half, data.len() - half))];
        let writes = halves.map(|(start, data)| Self::write_bytes(this, volume, start, data));
        ashlar_env::join::join(writes).await.into_iter().collect()
    }

    /// Writes at most [`MAX_BYTES`] bytes of blocks. The caller must hold their range lock.
    async fn write_locked(&self, volume: VolumeNumber, start: u64, data: Buf) -> Result<(), LaneError> {
        let is_aligned = is_block_aligned(start, data.len());
        if !is_aligned {
            Box::pin(self.await_other_lanes(volume, blocks(start, start + data.len() as u64))).await?;
        }
        let _admitted = self.admit_write().await?;
        self.check_bounds(volume, start, data.len() as u64)?;
        if is_aligned {
            return self.write_blocks(volume, start >> BLOCK_SHIFT, data).await;
        }
        // Boxed because this future is large and rare; it would otherwise enlarge that of every whole-block
        // write.
        Box::pin(self.read_modify_write(volume, start, &data)).await
    }

    /// Does a read-modify-write for data that starts or ends inside a block. The caller must be admitted and
    /// hold an exclusive range lock.
    async fn read_modify_write(
        &self,
        volume: VolumeNumber,
        start: u64,
        data: &[u8],
    ) -> Result<(), LaneError> {
        let (first, end) = blocks(start, start + data.len() as u64);
        let cover = self.pools.buffers.partial_writes.alloc(((end - first) as usize) << BLOCK_SHIFT).await;
        let mut cover = self.read_blocks(volume, first, cover).await?;
        let skip = (start - (first << BLOCK_SHIFT)) as usize;
        memcpy::copy(CopyPath::PartialBlock, &mut cover[skip..skip + data.len()], data);
        self.write_blocks(volume, first, cover.freeze()).await
    }

    /// Checks that the `len` bytes at `start` lie within the current size of `volume`.
    pub(super) fn check_bounds(&self, volume: VolumeNumber, start: u64, len: u64) -> Result<(), LaneError> {
        let state = self.state();
        let size_bytes = state.volumes.get(&volume).ok_or(LaneError::NoVolume)?.size_bytes;
        let inside = start.checked_add(len).is_some_and(|end| end <= size_bytes);
        if inside { Ok(()) } else { Err(LaneError::OutOfRange) }
    }

    /// Zeroes the bytes `start..end`.
    async fn clear_bytes(
        this: &Rc<Self>,
        volume: VolumeNumber,
        start: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        // Lock the partial blocks separately, because only they need an exclusive lock.
        let (whole, whole_end) = whole_blocks(start, end);
        for (start, end) in [(start, whole), (whole, whole_end), (whole_end, end)] {
            if start < end {
                let part = (start, end) != (whole, whole_end);
                let guard = RangeGuard::lock(this, volume, blocks(start, end), part).await;
                let cleared = this.clear_admitted(volume, start, end, how).await;
                guard.end(cleared)?;
            }
        }
        Ok(())
    }

    async fn clear_admitted(
        &self,
        volume: VolumeNumber,
        start: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        if whole_blocks(start, end) != (start, end) {
            self.await_other_lanes(volume, blocks(start, end)).await?;
        }
        let _admitted = self.admit_write().await?;
        self.check_bounds(volume, start, end - start)?;
        self.clear_locked(volume, start, end, how).await
    }

    /// Zeroes the bytes `start..end`. The caller must be admitted and hold an exclusive range lock.
    pub(crate) async fn clear_locked(
        &self,
        volume: VolumeNumber,
        start: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        let (whole, whole_end) = whole_blocks(start, end);
        for (start, end) in [(start, whole), (whole_end, end)] {
            if start < end {
                self.read_modify_write(volume, start, &Buf::zeroes((end - start) as usize)).await?;
            }
        }
        self.clear_blocks(volume, whole >> BLOCK_SHIFT, whole_end >> BLOCK_SHIFT, how).await
    }
}

/// Returns the byte range of the whole blocks within `start..end`, or `(end, end)` if there are none.
const fn whole_blocks(start: u64, end: u64) -> (u64, u64) {
    let block = BLOCK_BYTES as u64;
    let (whole, whole_end) = (start.next_multiple_of(block), end / block * block);
    if whole < whole_end { (whole, whole_end) } else { (end, end) }
}

impl<E: Env, C: Chunks> Disk for VolumeDisk<E, C> {
    fn info(&self) -> DiskInfo {
        disk_info(self.size_bytes(), self.block_bytes)
    }

    fn allocated_bytes(&self) -> Option<u64> {
        let (mapped_bytes, _) = self.lane.0.state().volumes.get(&self.volume)?.space.bytes();
        Some(mapped_bytes)
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let (inner, volume, len) = (&self.lane.0, self.volume, buf.len());
        if let Err(error) = self.check(start, len as u64) {
            return MaybeReady::Ready(Some(Err(disk_error(error))));
        }
        let found =
            if is_block_aligned(start, len) { inner.try_fast_read(volume, start, &mut buf) } else { None };
        let direct = match found {
            Some(FastRead::Done) => return MaybeReady::Ready(Some(Ok(buf))),
            Some(FastRead::Contiguous(direct)) => Some(direct),
            None => None,
        };
        let (inner, pool) = (Rc::clone(inner), &inner.pools.direct_reads);
        MaybeReady::Pending(pool.store_future(async move {
            let buf = match direct {
                None => buf,
                Some(direct) => match inner.read_direct(direct, buf).await {
                    Ok(buf) => return inner.check_owner().map(|()| buf).map_err(disk_error),
                    Err(Some(buf)) => buf,
                    Err(None) => inner.pools.spare_buffer(len),
                },
            };
            let pool = Rc::clone(&inner.pools.reads);
            let read = async move {
                let read = inner.read_bytes(volume, start, buf).await;
                inner.check_owner().and(read).map_err(|error| inner.host_error(error))
            };
            pool.store_future(read).await
        }))
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let (inner, volume) = (Rc::clone(&self.lane.0), self.volume);
        let checked = self.check(start, data.len() as u64);
        let may_split =
            data.len() > atomic_bytes(self.block_bytes) as usize && inner.encoder.code().is_some();
        let write = async move {
            checked.map_err(disk_error)?;
            let written = match may_split {
                true => Box::pin(Inner::write_halves(&inner, volume, start, data)).await,
                false => Inner::write_bytes(&inner, volume, start, data).await,
            };
            written.map_err(|error| inner.host_error(error))
        };
        self.lane.0.pools.writes.store_future(write)
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move { this.lane.0.check().map_err(|error| this.lane.0.host_error(error)) }
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.check(range.start, range.len).map_err(disk_error)?;
            let cleared =
                Inner::clear_bytes(&this.lane.0, this.volume, range.start, range.end(), Clear::Unmap);
            cleared.await.map_err(|error| this.lane.0.host_error(error))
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
            let cleared =
                Inner::clear_bytes(&this.lane.0, this.volume, range.start, range.end(), Clear::Zero);
            cleared.await.map_err(|error| this.lane.0.host_error(error))
        }
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.check(range.start, range.len).map_err(disk_error)?;
            this.lane.0.extents(this.volume, range).await.map_err(|error| this.lane.0.host_error(error))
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
                .map_err(|error| this.lane.0.host_error(error))
        }
    }

    fn copy_from(
        &self,
        other: &Self,
        from: ByteRange,
        to: u64,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let (this, other) = (self.clone(), other.clone());
        async move {
            if !Rc::ptr_eq(&this.lane.0, &other.lane.0) {
                return Err(DiskError::Unsupported);
            }
            other.check(from.start, from.len).map_err(disk_error)?;
            this.check(to, from.len).map_err(disk_error)?;
            this.lane
                .copy(other.volume, &[from], this.volume, to)
                .await
                .map_err(|error| this.lane.0.host_error(error))
        }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            this.lane
                .resize_volume(this.volume, size_bytes)
                .await
                .map_err(|error| this.lane.0.host_error(error))
        }
    }
}
