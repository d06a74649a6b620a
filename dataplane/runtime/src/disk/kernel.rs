//! Files and kernel block devices, accessed through the reactor's io_uring.

use std::fs::File;
use std::future::Future;
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use ashlar_env::buf::{Buf, BufMut, BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::disk::{
    Disk, DiskError, DiskExtent, DiskInfo, DiskProbe, Durability, FileSpace, VectoredWrite,
};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::units::ByteRange;
use ashlar_env::volume::EXTENTS_MAX;

use super::blocking::BlockingThread;
use super::op::{Kind, Op};
use super::open::OpenDevice;
use super::{check_range, identity};
use crate::messaging::reply::spawn_blocking;
use crate::sys;
use crate::uring::{InFlight, OpBuffer, Ring, RingFuture};

/// The bounce buffers per size class that a device may use for misaligned data.
const BOUNCE: PoolPlan = PoolPlan { limits: [16, 8, 4, 4, 4] };

/// The failure of a file that has no name any more.
const DELETED: &str = "its file was deleted, and its data is lost when the node stops";

/// The state of an open file or device, shared by all reactors.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) file: File,
    /// The name used in messages.
    pub(crate) name: String,
    pub(crate) is_block: bool,
    /// True for a memory-backed file, which is read and written synchronously. io_uring would hand the I/O to
    /// kernel threads, whose wakeup takes longer than the copy and which may need the reactor's core.
    pub(crate) is_memory: bool,
    /// True if `ENOSPC` from a buffered write says nothing about earlier writes; see
    /// [`sys::fs::reserves_on_write`].
    pub(crate) reserves_on_write: bool,
    /// Alignment of transfers on the device, in bytes.
    pub(crate) block_bytes: u32,
    /// Alignment of transfers in memory, in bytes.
    pub(crate) memory_align_bytes: u32,
    pub(crate) physical_block_bytes: u32,
    pub(crate) volatile_cache: bool,
    /// True if FUA writes need a flush to be durable.
    pub(crate) ignores_fua: bool,
    pub(crate) read_only: bool,
    pub(crate) discard_granularity_bytes: u32,
    /// Whether punching a hole is certain to leave zeros.
    pub(crate) discard_zeroes: bool,
    pub(crate) size_bytes: AtomicU64,
    /// Operations found to be unsupported: [`NO_PUNCH`], [`NO_ZERO_RANGE`], [`NO_PREALLOCATE`].
    pub(crate) unsupported: AtomicU8,
    /// The first failure to write or flush.
    pub(crate) failure: OnceLock<String>,
}

const NO_PUNCH: u8 = 1;
const NO_ZERO_RANGE: u8 = 2;
const NO_PREALLOCATE: u8 = 4;

impl Shared {
    pub(crate) fn info(&self) -> DiskInfo {
        DiskInfo {
            size_bytes: self.size_bytes.load(Ordering::Relaxed),
            block_bytes: self.block_bytes,
            physical_block_bytes: self.physical_block_bytes,
            volatile_cache: self.volatile_cache,
            read_only: self.read_only,
            discard_granularity_bytes: self.discard_granularity_bytes,
            discard_zeroes: self.discard_zeroes,
            atomic_write_bytes: 0,
        }
    }

    /// Returns true if writes are buffered in the page cache until writeback.
    pub(crate) fn is_cached(&self) -> bool {
        self.memory_align_bytes == 1 && !self.is_memory
    }

    /// Returns true if the device is never flushed, so that every operation must be durable on completion. A
    /// block device can gain a volatile cache while in use, for example a logical volume moved to another
    /// disk. Only the kernel knows this, and it flushes only if needed.
    pub(crate) fn writes_through(&self) -> bool {
        self.is_block && !self.volatile_cache
    }

    /// Returns true for a block device that has been hot-removed since it was opened, or has no capacity any more.
    /// Linux does that to the disks of a dead NVMe controller, whose writes then fail with `ENOSPC`.
    pub(crate) fn is_gone(&self) -> bool {
        self.is_block
            && (identity::is_gone(&self.file)
                || super::block::size_bytes(&self.file).is_ok_and(|bytes| bytes == 0))
    }

    /// Returns true for a block device that has shrunk to `offset` bytes or fewer.
    pub(crate) fn ends_before(&self, offset: u64) -> bool {
        self.is_block && super::block::size_bytes(&self.file).is_ok_and(|bytes| bytes <= offset)
    }

    /// Permanently fails all further writes, because the device's contents are unknown.
    pub(crate) fn latch(&self, cause: String) -> DiskError {
        if self.failure.set(cause.clone()).is_ok() {
            tracing::error!(device = self.name, failure = cause, "device failed; rejecting further writes");
        }
        DiskError::Medium(cause)
    }

    pub(crate) fn check_writable(&self) -> Result<(), DiskError> {
        if let Some(cause) = self.failure.get() {
            return Err(DiskError::Latched(cause.clone()));
        }
        if self.read_only { Err(DiskError::ReadOnly) } else { Ok(()) }
    }

    /// Returns true if the kernel knows that the path of the file was unlinked.
    fn is_unlinked(&self) -> bool {
        let path = std::fs::read_link(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        path.is_ok_and(|path| path.as_os_str().as_encoded_bytes().ends_with(b" (deleted)"))
    }

    /// Implements [`Disk::probe`]. May block on a network file system. Fails with [`DiskError::Latched`] if the file
    /// was deleted.
    fn probe(&self) -> Result<DiskProbe, DiskError> {
        let failed = |error| disk_error(self, &error);
        let (bytes, file) = if self.is_block {
            (super::block::size_bytes(&self.file).map_err(failed)?, None)
        } else {
            let metadata = self.file.metadata().map_err(failed)?;
            // Some FUSE and network file systems report 0 links for every file.
            if metadata.nlink() == 0 && self.is_unlinked() {
                return Err(DiskError::Latched(DELETED.to_owned()));
            }
            let (free_bytes, total_bytes) = sys::fs::free_and_total_bytes(&self.file).map_err(failed)?;
            let space = FileSpace { allocated_bytes: metadata.blocks() * 512, free_bytes, total_bytes };
            // A file system without a limit (ramfs, some FUSE drivers) reports a size of 0.
            (metadata.len(), (total_bytes > 0).then_some(space))
        };
        let size_bytes = bytes - bytes % u64::from(self.block_bytes);
        self.size_bytes.fetch_max(size_bytes, Ordering::Relaxed);
        Ok(DiskProbe { size_bytes, file })
    }

    pub(crate) fn check_range(&self, start: u64, len: u64) -> Result<(), DiskError> {
        check_range(start, len, self.block_bytes, self.size_bytes.load(Ordering::Relaxed))
    }

    /// Runs [`Disk::probe`].
    pub(crate) fn start_probe(
        self: &Arc<Self>,
    ) -> impl Future<Output = Result<DiskProbe, DiskError>> + use<> {
        let shared = Arc::clone(self);
        // The kernel answers from memory for block devices and local file systems. A network file system may
        // hang, so it gets its own thread: on the helper thread it would delay discards.
        let is_local = shared.is_block || shared.is_memory || shared.reserves_on_write;
        let probe = move || shared.probe();
        async move {
            if is_local {
                return probe();
            }
            spawn_blocking(probe)
                .await
                .unwrap_or_else(|_| Err(DiskError::Medium("cannot start a thread".into())))
        }
    }
}

#[cfg(test)]
impl Shared {
    /// Creates the state of a 1 MiB file, for tests.
    pub(crate) fn for_test(file: File) -> Self {
        Self {
            file,
            name: "disk".into(),
            is_block: false,
            is_memory: false,
            reserves_on_write: false,
            block_bytes: 512,
            memory_align_bytes: 512,
            physical_block_bytes: 4096,
            volatile_cache: true,
            ignores_fua: false,
            read_only: false,
            discard_granularity_bytes: 4096,
            discard_zeroes: true,
            size_bytes: AtomicU64::new(1 << 20),
            unsupported: AtomicU8::new(0),
            failure: OnceLock::new(),
        }
    }
}

/// A reactor-local reference to the device, so that the per-operation reference count needs no atomics.
#[derive(Debug)]
pub(crate) struct Target {
    shared: Arc<Shared>,
    in_flight: InFlight,
    helper: BlockingThread,
}

impl Target {
    pub(crate) fn new(shared: Arc<Shared>) -> Rc<Self> {
        Rc::new(Self { shared, in_flight: InFlight::default(), helper: BlockingThread::default() })
    }

    /// Runs [`Disk::resize`].
    pub(crate) fn start_resize(
        self: &Rc<Self>,
        size_bytes: u64,
    ) -> impl Future<Output = Result<(), DiskError>> + use<> {
        let disk = Rc::clone(self);
        async move {
            disk.check_writable()?;
            check_range(0, size_bytes, disk.block_bytes, u64::MAX)?;
            let shared = Arc::clone(&disk.shared);
            let done = disk.helper.run(move || {
                let failed = |error: std::io::Error| disk_error(&shared, &error);
                if shared.is_block {
                    let device_bytes = super::block::size_bytes(&shared.file).map_err(failed)?;
                    if size_bytes > device_bytes {
                        return Err(DiskError::OutOfRange);
                    }
                } else {
                    shared.file.set_len(size_bytes).map_err(failed)?;
                    shared.file.sync_all().map_err(|error| {
                        shared.latch(format!("flushing {} after a resize: {error}", shared.name))
                    })?;
                }
                shared.size_bytes.store(size_bytes, Ordering::Relaxed);
                Ok(())
            });
            done.await
        }
    }

    pub(crate) fn in_flight(&self) -> &InFlight {
        &self.in_flight
    }
}

impl Deref for Target {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

/// One reactor's handle to a file or block device.
#[derive(Clone)]
pub(crate) struct KernelDisk {
    ring: Rc<Ring<Op>>,
    shared: Rc<Target>,
    bounce: BufPool,
}

impl KernelDisk {
    pub(crate) fn new(ring: Rc<Ring<Op>>, shared: Arc<Shared>) -> Self {
        Self { ring, shared: Target::new(shared), bounce: BufPool::on_heap(BOUNCE) }
    }

    pub(crate) fn share(&self) -> OpenDevice {
        OpenDevice::shared(Arc::clone(&self.shared.shared))
    }

    fn run(&self, kind: Kind, start: u64, buffer: OpBuffer) -> RingFuture<Op> {
        RingFuture::new(Rc::clone(&self.ring), Op::new(Rc::clone(&self.shared), kind, start, buffer))
    }

    /// Writes synchronously to a memory-backed file. On false, the caller retries through the ring, which
    /// reports the error, or completes a short write.
    fn write_now(&self, start: u64, data: &[u8]) -> bool {
        self.shared.is_memory && rustix::io::pwrite(&self.shared.file, data, start) == Ok(data.len())
    }

    fn begin_write(&self, start: u64, data: Buf, durability: Durability) -> Transfer<()> {
        if durability == Durability::Fua && self.shared.ignores_fua {
            let disk = self.clone();
            return Transfer::Boxed(Box::pin(async move {
                disk.begin_write(start, data, Durability::Cached).await?;
                disk.sync().await
            }));
        }
        let kind = Kind::Write(durability);
        if data.as_ptr().addr().is_multiple_of(self.shared.memory_align_bytes as usize) {
            return Transfer::InFlight(self.run(kind, start, OpBuffer::Write(data)), drop);
        }
        let disk = self.clone();
        Transfer::Boxed(Box::pin(async move {
            // Waiting here while holding `data` cannot deadlock: holders of bounce buffers wait only for the
            // device.
            let mut copy = disk.bounce.alloc(data.len()).await;
            memcpy::copy(CopyPath::Bounce, &mut copy, &data);
            drop(data);
            disk.run(kind, start, OpBuffer::Write(copy.freeze())).await.1
        }))
    }

    /// Calls `fallocate`. If the device does not support `mode`, this and all later such calls return
    /// [`DiskError::Unsupported`].
    async fn allocate(&self, mode: i32, flag: u8, range: ByteRange) -> Result<(), DiskError> {
        if self.shared.unsupported.load(Ordering::Relaxed) & flag != 0 {
            return Err(DiskError::Unsupported);
        }
        let mode = mode | libc::FALLOC_FL_KEEP_SIZE;
        let kind = Kind::Allocate { mode, len: range.len };
        let (_, result) = self.run(kind, range.start, OpBuffer::None).await;
        if result == Err(DiskError::Unsupported) {
            self.shared.unsupported.fetch_or(flag, Ordering::Relaxed);
        }
        if result.is_ok() && self.shared.writes_through() {
            return self.sync().await;
        }
        result
    }

    async fn punch(&self, range: ByteRange) -> Result<(), DiskError> {
        self.allocate(libc::FALLOC_FL_PUNCH_HOLE, NO_PUNCH, range).await
    }

    /// Zeroes a range by the cheapest method that the device supports.
    async fn zero(&self, range: ByteRange, free: bool) -> Result<(), DiskError> {
        if free {
            match self.punch(range).await {
                Err(DiskError::Unsupported) => {}
                result => return result,
            }
        }
        match self.allocate(libc::FALLOC_FL_ZERO_RANGE, NO_ZERO_RANGE, range).await {
            Err(DiskError::Unsupported) => {}
            result => return result,
        }
        let end = range.end();
        let mut at = range.start;
        while at < end {
            let len = (end - at).min(MAX_BYTES as u64);
            self.begin_write(at, Buf::zeroes(len as usize), Durability::Cached).await?;
            at += len;
        }
        Ok(())
    }

    async fn sync(&self) -> Result<(), DiskError> {
        self.shared.check_writable()?;
        self.run(Kind::Sync, 0, OpBuffer::None).await.1
    }
}

/// Converts a file's data and hole runs to extents. Without any runs, reports the whole range as allocated.
fn extents(range: ByteRange, runs: &[(u64, u64, bool)]) -> Box<[DiskExtent]> {
    if runs.is_empty() {
        return Box::from([DiskExtent { range, allocated: true }]);
    }
    let extent = |&(start, end, allocated): &(u64, u64, bool)| DiskExtent {
        range: ByteRange { start, len: end - start },
        allocated,
    };
    runs.iter().map(extent).collect()
}

/// Maps the error of a blocking system call to a [`DiskError`].
fn disk_error(shared: &Shared, error: &std::io::Error) -> DiskError {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG) => DiskError::NoSpace,
        Some(libc::EROFS | libc::EPERM | libc::EACCES) => DiskError::ReadOnly,
        Some(libc::EOPNOTSUPP | libc::ENOTTY | libc::EINVAL) => DiskError::Unsupported,
        _ => DiskError::Medium(format!("{}: {error}", shared.name)),
    }
}

/// The future of a read or write. Hand-written to be small, because it is moved with every enclosing future;
/// an async block would reserve space for all its arguments.
enum Transfer<T> {
    /// Completed synchronously; `None` once the result has been returned.
    Ready(Option<Result<T, DiskError>>),
    /// Submitted to the ring. The function converts the buffer into the output.
    InFlight(RingFuture<Op>, fn(OpBuffer) -> T),
    /// A boxed multi-step operation, such as a bounce copy followed by a write.
    Boxed(Pin<Box<dyn Future<Output = Result<T, DiskError>>>>),
}

impl<T: Unpin> Future for Transfer<T> {
    type Output = Result<T, DiskError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Ready(result) => {
                Poll::Ready(result.take().expect("a future is not polled after completion"))
            }
            Self::InFlight(run, convert) => {
                let (buffer, result) = ready!(Pin::new(run).poll(cx));
                Poll::Ready(result.map(|()| convert(buffer)))
            }
            Self::Boxed(future) => future.as_mut().poll(cx),
        }
    }
}

fn into_read_buffer(buffer: OpBuffer) -> BufMut {
    let OpBuffer::Read(buf) = buffer else { panic!("a read returns its buffer") };
    buf
}

impl Disk for KernelDisk {
    fn info(&self) -> DiskInfo {
        self.shared.info()
    }

    fn is_memory(&self) -> bool {
        self.shared.is_memory
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        let shared = &self.shared;
        shared.is_memory
            && shared.check_range(start, out.len() as u64).is_ok()
            && rustix::io::pread(&shared.file, &mut *out, start) == Ok(out.len())
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let checked = self.shared.check_range(start, buf.len() as u64);
        if checked.is_err() || buf.is_empty() || self.read_now(start, &mut buf) {
            return Transfer::Ready(Some(checked.map(|()| buf)));
        }
        Transfer::InFlight(self.run(Kind::Read, start, OpBuffer::Read(buf)), into_read_buffer)
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let shared = &self.shared;
        let checked = shared.check_writable().and_then(|()| shared.check_range(start, data.len() as u64));
        if checked.is_err() || data.is_empty() || self.write_now(start, &data) {
            return Transfer::Ready(Some(checked));
        }
        self.begin_write(start, data, durability)
    }

    fn can_gather(&self, pieces: &[Buf]) -> bool {
        let shared = &self.shared;
        let is_aligned = |piece: &Buf| {
            piece.as_ptr().addr().is_multiple_of(shared.memory_align_bytes as usize)
                && piece.len().is_multiple_of(shared.block_bytes as usize)
        };
        !shared.is_memory
            && !shared.ignores_fua
            && pieces.len() <= libc::UIO_MAXIOV as usize
            && pieces.iter().all(is_aligned)
    }

    fn write_vectored(&self, start: u64, pieces: Vec<Buf>, durability: Durability) -> VectoredWrite {
        let shared = &self.shared;
        let len = pieces.iter().map(|piece| piece.len() as u64).sum();
        if let Err(error) = shared.check_writable().and_then(|()| shared.check_range(start, len)) {
            return Box::pin(std::future::ready(Err(error)));
        }
        if !self.can_gather(&pieces) {
            return Box::pin(std::future::ready(Err(DiskError::Unsupported)));
        }
        let op = Op::vectored(Rc::clone(shared), start, pieces, durability);
        Box::pin(Transfer::InFlight(RingFuture::new(Rc::clone(&self.ring), op), drop))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            // Nothing was ever written through a read-only device.
            if disk.shared.read_only {
                return Ok(());
            }
            // Without a volatile cache, as determined at open, completed writes are already durable.
            if !disk.shared.volatile_cache {
                return disk.shared.check_writable();
            }
            disk.sync().await
        }
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.shared.check_writable()?;
            disk.shared.check_range(range.start, range.len)?;
            if range.len == 0 || disk.shared.discard_granularity_bytes == 0 {
                return Ok(());
            }
            if disk.shared.discard_zeroes {
                return disk.zero(range, true).await;
            }
            let shared = Arc::clone(&disk.shared.shared);
            let done = disk.shared.helper.run(move || {
                sys::fs::block_discard(&shared.file, range.start, range.len)
                    .map_err(|error| disk_error(&shared, &error))
            });
            done.await
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.shared.check_writable()?;
            disk.shared.check_range(range.start, range.len)?;
            if range.len == 0 {
                return Ok(());
            }
            disk.zero(range, free).await?;
            if durability == Durability::Fua { disk.sync().await } else { Ok(()) }
        }
    }

    fn preallocate(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.shared.check_writable()?;
            disk.shared.check_range(range.start, range.len)?;
            // On tmpfs, preallocation would take memory for data that may never be written.
            if range.len == 0 || disk.shared.is_block || disk.shared.is_memory {
                return Ok(());
            }
            match disk.allocate(0, NO_PREALLOCATE, range).await {
                Err(DiskError::Unsupported) => Ok(()),
                result => result,
            }
        }
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.shared.check_range(range.start, range.len)?;
            let shared = Arc::clone(&disk.shared.shared);
            if shared.is_block {
                return Ok(Box::from([DiskExtent { range, allocated: true }]));
            }
            let found = disk.shared.helper.run(move || {
                sys::fs::runs(&shared.file, range.start, range.end(), EXTENTS_MAX)
                    .map_err(|error| disk_error(&shared, &error))
            });
            Ok(extents(range, &found.await?))
        }
    }

    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        self.shared.shared.start_probe()
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.shared.start_resize(size_bytes)
    }
}
