//! The disk below a volume: memory, a pass-through disk, or a log-structured volume of the engine.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;

use ashlar_engine::lane::VolumeDisk;
use ashlar_engine::lane_set::UnwrittenDisk;
use ashlar_engine::remote::AnyStore;
use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskExtent, DiskInfo, Durability, VectoredWrite};
use ashlar_env::units::ByteRange;
use ashlar_volume::Replaceable;

use super::engine::DeviceDisk;
use super::hangs::WatchedDisk;
use crate::platform::{DiskAccess, Platform};

type LaneDisk<P> = VolumeDisk<<P as DiskAccess>::Env, AnyStore<<P as DiskAccess>::Env, DeviceDisk<P>>>;

/// A volume of the engine.
pub(crate) enum LogDisk<P: Platform> {
    Lane(LaneDisk<P>),
    /// The volume's lane had never been written when the disk was last used.
    Unwritten(UnwrittenDisk<P::Env, DeviceDisk<P>>),
}

impl<P: Platform> LogDisk<P> {
    /// Returns the disk for the next operation, and switches to the lane once there is one.
    fn current(&mut self) -> Current<P> {
        if let Self::Unwritten(disk) = self
            && let Some(disk) = disk.materialized()
        {
            *self = Self::Lane(disk);
        }
        match self {
            Self::Lane(disk) => Current::Log(disk.clone()),
            Self::Unwritten(disk) => Current::Unwritten(disk.clone()),
        }
    }
}

/// The disk below a volume of any kind.
pub(crate) enum NodeDisk<P: Platform> {
    Memory(P::Disk),
    /// A pass-through disk, which can hang, or be hot-removed and reinserted.
    Image(WatchedDisk<Replaceable<P::Disk>>),
    /// A log-structured volume. The cell's contents are replaced when its lane is reopened.
    Log(Rc<RefCell<LogDisk<P>>>),
}

impl<P: Platform> Clone for NodeDisk<P> {
    fn clone(&self) -> Self {
        match self {
            Self::Memory(disk) => Self::Memory(disk.clone()),
            Self::Image(disk) => Self::Image(disk.clone()),
            Self::Log(disk) => Self::Log(Rc::clone(disk)),
        }
    }
}

/// The disk that one operation uses.
enum Current<P: Platform> {
    Memory(P::Disk),
    Image(WatchedDisk<Replaceable<P::Disk>>),
    Log(LaneDisk<P>),
    Unwritten(UnwrittenDisk<P::Env, DeviceDisk<P>>),
}

impl<P: Platform> NodeDisk<P> {
    fn current(&self) -> Current<P> {
        match self {
            Self::Memory(disk) => Current::Memory(disk.clone()),
            Self::Image(disk) => Current::Image(disk.clone()),
            Self::Log(disk) => disk.borrow_mut().current(),
        }
    }
}

/// Runs a rare operation on the current disk. The engine's large futures are boxed, because every command in
/// flight has space for the largest future that it may await.
macro_rules! dispatch {
    ($disk:expr, $it:ident => $operation:expr) => {{
        let disk = $disk.current();
        async move {
            match &disk {
                Current::Memory($it) => $operation.await,
                Current::Image($it) => $operation.await,
                Current::Log($it) => Box::pin($operation).await,
                Current::Unwritten($it) => Box::pin($operation).await,
            }
        }
    }};
}

/// Runs a read or a write on the current disk without allocating. The engine pools the large parts of these
/// futures.
macro_rules! dispatch_unboxed {
    ($disk:expr, $it:ident => $operation:expr) => {{
        let disk = $disk.current();
        async move {
            match &disk {
                Current::Memory($it) => $operation.await,
                Current::Image($it) => $operation.await,
                Current::Log($it) => $operation.await,
                Current::Unwritten($it) => Box::pin($operation).await,
            }
        }
    }};
}

impl<P: Platform> Disk for NodeDisk<P> {
    fn info(&self) -> DiskInfo {
        match self {
            Self::Memory(device) => device.info(),
            Self::Image(disk) => disk.info(),
            Self::Log(volume) => match &*volume.borrow() {
                LogDisk::Lane(disk) => disk.info(),
                LogDisk::Unwritten(disk) => disk.info(),
            },
        }
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        dispatch_unboxed!(self, disk => disk.read(start, buf))
    }

    fn peek(&self, start: u64, len: usize) -> Option<Buf> {
        match self {
            Self::Memory(device) => device.peek(start, len),
            Self::Image(_) | Self::Log(_) => None,
        }
    }

    fn is_memory(&self) -> bool {
        match self {
            Self::Memory(device) => device.is_memory(),
            Self::Image(_) => false,
            Self::Log(volume) => matches!(&*volume.borrow(), LogDisk::Lane(disk) if disk.is_memory()),
        }
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        match self {
            Self::Memory(device) => device.read_now(start, out),
            Self::Image(_) => false,
            Self::Log(volume) => {
                matches!(&*volume.borrow(), LogDisk::Lane(disk) if disk.read_now(start, out))
            }
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        dispatch_unboxed!(self, disk => disk.write(start, data, durability))
    }

    fn write_scattered(&self, ranges: &[ByteRange], data: &Buf) -> Option<VectoredWrite> {
        let Current::Log(disk) = self.current() else { return None };
        disk.write_scattered(ranges, data)
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        dispatch!(self, disk => disk.flush())
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        dispatch!(self, disk => disk.discard(range))
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        dispatch!(self, disk => disk.write_zeroes(range, free, durability))
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        dispatch!(self, disk => disk.allocation(range))
    }

    fn allocated_bytes(&self) -> Option<u64> {
        match self.current() {
            Current::Memory(device) => device.allocated_bytes(),
            Current::Image(_) => None,
            Current::Log(disk) => disk.allocated_bytes(),
            Current::Unwritten(_) => Some(0),
        }
    }

    fn copy(&self, from: ByteRange, to: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        dispatch!(self, disk => disk.copy(from, to))
    }

    fn copy_from(
        &self,
        other: &Self,
        from: ByteRange,
        to: u64,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disks = (self.current(), other.current());
        async move {
            match &disks {
                (Current::Log(this), Current::Log(other)) => Box::pin(this.copy_from(other, from, to)).await,
                _ => Err(DiskError::Unsupported),
            }
        }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        dispatch!(self, disk => disk.resize(size_bytes))
    }
}
