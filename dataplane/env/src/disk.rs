//! Block devices.

use std::future::{Future, ready};
use std::pin::Pin;

use crate::buf::{Buf, BufMut};
use crate::units::ByteRange;

/// Whether a write may complete from the device's volatile cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Durability {
    /// Durable by the next flush that follows.
    Cached,
    /// Durable before the write completes (force unit access).
    Fua,
}

/// The properties of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskInfo {
    /// Size in bytes.
    pub size_bytes: u64,
    /// Alignment and granule of every transfer, in bytes: a power of two, at most 4096.
    pub block_bytes: u32,
    /// The physical block size in bytes: the smallest write that needs no read-modify-write in the device.
    pub physical_block_bytes: u32,
    /// Whether completed writes may be lost on power failure until a flush. True where it cannot be known.
    pub volatile_cache: bool,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// Whether [`Disk::discard`] frees space, and in which granule (bytes); 0 where it does not.
    pub discard_granularity_bytes: u32,
    /// Whether a discarded range is certain to read as zeros.
    pub discard_zeroes: bool,
    /// The largest write that is power-fail atomic at any offset, in bytes; 0 if only single blocks are.
    pub atomic_write_bytes: u32,
}

/// Why a disk operation failed. Implementations of [`Disk`] do not retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// the range is not aligned to the device's block, or lies beyond its end
    #[error("the range is unaligned or extends beyond the end of the device")]
    OutOfRange,
    /// the underlying file system or thin pool is full
    #[error("no space left on the backing storage")]
    NoSpace,
    /// the device cannot be written
    #[error("the device is read-only")]
    ReadOnly,
    /// the medium failed to read or write the data
    #[error("medium error: {0}")]
    Medium(String),
    /// an earlier write or flush failed: the device is latched as failed, because its contents are unknown
    #[error("the device failed earlier: {0}")]
    Latched(String),
    /// the device is gone or was closed, or its node is unreachable
    #[error("the device or its node is unavailable")]
    Gone,
    /// the device does not support the operation
    #[error("not supported by the device")]
    Unsupported,
}

/// A byte range that is either allocated or a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskExtent {
    /// The range; never empty.
    pub range: ByteRange,
    /// True if the range is allocated or its status is unknown. Unallocated ranges read as zeros.
    pub allocated: bool,
}

/// The space of a sparse file and of the file system that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSpace {
    /// Bytes of the file system that are allocated to the file.
    pub allocated_bytes: u64,
    /// Bytes of the file system that are free. Quotas may allow less.
    pub free_bytes: u64,
    /// The size of the file system, in bytes.
    pub total_bytes: u64,
}

/// The current state of the storage below a device; see [`Disk::probe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskProbe {
    /// Its size in bytes. Less than [`DiskInfo::size_bytes`] if it has shrunk since it was opened.
    pub size_bytes: u64,
    /// `None` unless the device is a file on a file system that reports its free space.
    pub file: Option<FileSpace>,
}

/// The future of [`Disk::write_vectored`].
pub type VectoredWrite = Pin<Box<dyn Future<Output = Result<(), DiskError>>>>;

/// A block device, owned by one reactor.
///
/// The operation owns the buffer until it completes: a future dropped early does not stop a write. Operations
/// issued together may take effect in any order. Ranges must be multiples of [`DiskInfo::block_bytes`].
pub trait Disk: 'static {
    /// The device's present properties. The size changes by [`Self::resize`] and [`Self::probe`].
    fn info(&self) -> DiskInfo;

    /// Fills `buf` (its whole length) from `start`.
    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static;

    /// Returns an immutable view of `len` bytes at `start` without copying, if the disk holds them in
    /// contiguous memory. Later writes do not affect the view. Returns `None` if the data must be read or the
    /// range is invalid.
    fn peek(&self, start: u64, len: usize) -> Option<Buf> {
        let _ = (start, len);
        None
    }

    /// Returns true if the disk keeps its data in memory, so that [`Self::read_now`] is likely to succeed.
    fn is_memory(&self) -> bool {
        false
    }

    /// Fills `out` from `start` synchronously, if the disk has the data in memory. On false, the contents of
    /// `out` are unspecified and the caller must use [`Self::read`], which also reports any error.
    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        let _ = (start, out);
        false
    }

    /// Writes `data` at `start`.
    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static;

    /// Returns true if [`Self::write_vectored`] supports `pieces`.
    fn can_gather(&self, pieces: &[Buf]) -> bool {
        let _ = pieces;
        false
    }

    /// Writes `pieces` back to back from `start`, with one operation and at most one flush.
    ///
    /// # Errors
    /// [`DiskError::Unsupported`] unless [`Self::can_gather`] accepts them. Otherwise as for [`Self::write`].
    fn write_vectored(&self, start: u64, pieces: Vec<Buf>, durability: Durability) -> VectoredWrite {
        let _ = (start, pieces, durability);
        Box::pin(ready(Err(DiskError::Unsupported)))
    }

    /// Writes consecutive parts of `data` to `ranges` with one operation, which is atomic and durable on completion. No
    /// two ranges may overlap, and their lengths must add up to that of `data`.
    ///
    /// Returns `None` if the disk cannot do that for these ranges. The caller must then write each range separately.
    fn write_scattered(&self, ranges: &[ByteRange], data: &Buf) -> Option<VectoredWrite> {
        let _ = (ranges, data);
        None
    }

    /// Makes every write that completed before this call durable.
    ///
    /// # Errors
    /// A failure is final: the device latches, and this and all later writes and flushes fail.
    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static;

    /// Deallocates the range if the device supports it. The range then reads as zeros if
    /// [`DiskInfo::discard_zeroes`] is set; otherwise its contents are unspecified.
    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static;

    /// Makes the range read as zeros, freeing it where `free` is set and the device can.
    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static;

    /// Allocates space for `range` without changing its contents, so that the next write to each of its
    /// blocks does not run out of space. Succeeds without allocating if the device cannot preallocate.
    ///
    /// # Errors
    /// [`DiskError::NoSpace`] if the file system is full or a quota is reached. Part of the range may be
    /// allocated then.
    fn preallocate(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let _ = range;
        ready(Ok(()))
    }

    /// Queries the storage below the device. If it has grown, [`Self::info`] reports the new size afterwards.
    ///
    /// # Errors
    /// The query failed. The device is not latched.
    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        ready(Ok(DiskProbe { size_bytes: self.info().size_bytes, file: None }))
    }

    /// Returns the allocation status of `range` as consecutive extents from its start: at least 1, at most
    /// [`crate::volume::EXTENTS_MAX`]. They may end early if a full scan would take too long. A device that
    /// cannot tell reports the whole range as allocated.
    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        ready(Ok(Box::from([DiskExtent { range, allocated: true }])))
    }

    /// Returns the allocated bytes of the whole disk if the disk can count them without I/O. With `None` the
    /// caller has to add up the extents of [`Self::allocation`].
    fn allocated_bytes(&self) -> Option<u64> {
        None
    }

    /// Copies the range to offset `to` without moving data (reflink). The copy is durable on completion. The
    /// ranges must not overlap or be written concurrently.
    ///
    /// # Errors
    /// [`DiskError::Unsupported`] if the device cannot reflink. The caller must then read and write the data.
    fn copy(&self, from: ByteRange, to: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let _ = (from, to);
        async { Err(DiskError::Unsupported) }
    }

    /// Reflinks range `from` of `other` to offset `to` of this device; see [`Self::copy`].
    ///
    /// # Errors
    /// [`DiskError::Unsupported`] if the two devices do not share their storage.
    fn copy_from(
        &self,
        other: &Self,
        from: ByteRange,
        to: u64,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static
    where
        Self: Sized,
    {
        let _ = (other, from, to);
        async { Err(DiskError::Unsupported) }
    }

    /// Resizes a file or memory disk. For a block device, only reads its current size.
    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static;
}
