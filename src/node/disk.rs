//! What a volume's data lie on: a device as it is, or a volume of the engine.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;

use ashlar_engine::lane::VolumeDisk;
use ashlar_engine::lane_set::UnwrittenDisk;
use ashlar_engine::remote::AnyStore;
use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskExtent, DiskInfo, Durability};
use ashlar_env::units::ByteRange;
use ashlar_runtime::{Device, ReactorEnv};
use ashlar_volume::Replaceable;

type LaneDisk = VolumeDisk<ReactorEnv, AnyStore<ReactorEnv, Device>>;

/// A volume of the engine.
pub(crate) enum LogDisk {
    Lane(LaneDisk),
    /// Its group had never been written when the disk was last used.
    Unwritten(UnwrittenDisk<ReactorEnv, Device>),
}

impl LogDisk {
    /// Returns the disk for the next operation, and switches to the lane once there is one.
    fn now(&mut self) -> Now {
        if let Self::Unwritten(disk) = self
            && let Some(disk) = disk.materialized()
        {
            *self = Self::Lane(disk);
        }
        match self {
            Self::Lane(disk) => Now::Log(disk.clone()),
            Self::Unwritten(disk) => Now::Unwritten(disk.clone()),
        }
    }
}

/// A disk of either kind.
#[derive(Clone)]
pub(crate) enum NodeDisk {
    Device(Device),
    /// One of the machine, which may be taken out and put in again.
    Image(Replaceable<Device>),
    /// One that is exchanged when its group was closed and is open again.
    Log(Rc<RefCell<LogDisk>>),
}

/// The disk that an operation goes to.
enum Now {
    Device(Device),
    Image(Replaceable<Device>),
    Log(LaneDisk),
    Unwritten(UnwrittenDisk<ReactorEnv, Device>),
}

impl NodeDisk {
    fn now(&self) -> Now {
        match self {
            Self::Device(device) => Now::Device(device.clone()),
            Self::Image(disk) => Now::Image(disk.clone()),
            Self::Log(disk) => disk.borrow_mut().now(),
        }
    }
}

/// Passes an operation to the disk of the kind at hand. What is rare is boxed, where the engine's futures are large: every
/// command under way has room for the larger of the two.
macro_rules! pass {
    ($disk:expr, $it:ident => $operation:expr) => {{
        let disk = $disk.now();
        async move {
            match &disk {
                Now::Device($it) => $operation.await,
                Now::Image($it) => $operation.await,
                Now::Log($it) => Box::pin($operation).await,
                Now::Unwritten($it) => Box::pin($operation).await,
            }
        }
    }};
}

/// The same without a box, for reads and writes: the engine keeps the large parts of these elsewhere.
macro_rules! pass_flat {
    ($disk:expr, $it:ident => $operation:expr) => {{
        let disk = $disk.now();
        async move {
            match &disk {
                Now::Device($it) => $operation.await,
                Now::Image($it) => $operation.await,
                Now::Log($it) => $operation.await,
                Now::Unwritten($it) => Box::pin($operation).await,
            }
        }
    }};
}

impl Disk for NodeDisk {
    fn info(&self) -> DiskInfo {
        match self {
            Self::Device(device) => device.info(),
            Self::Image(disk) => disk.info(),
            Self::Log(volume) => match &*volume.borrow() {
                LogDisk::Lane(disk) => disk.info(),
                LogDisk::Unwritten(disk) => disk.info(),
            },
        }
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        pass_flat!(self, disk => disk.read(start, buf))
    }

    fn peek(&self, start: u64, len: usize) -> Option<Buf> {
        match self {
            Self::Device(device) => device.peek(start, len),
            Self::Image(_) | Self::Log(_) => None,
        }
    }

    fn is_memory(&self) -> bool {
        matches!(self, Self::Device(device) if device.is_memory())
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        match self {
            Self::Device(device) => device.read_now(start, out),
            Self::Image(_) | Self::Log(_) => false,
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        pass_flat!(self, disk => disk.write(start, data, durability))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        pass!(self, disk => disk.flush())
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        pass!(self, disk => disk.discard(range))
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        pass!(self, disk => disk.write_zeroes(range, free, durability))
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        pass!(self, disk => disk.allocation(range))
    }

    fn allocated_bytes(&self) -> Option<u64> {
        match self.now() {
            Now::Device(device) => device.allocated_bytes(),
            Now::Image(_) => None,
            Now::Log(disk) => disk.allocated_bytes(),
            Now::Unwritten(_) => Some(0),
        }
    }

    fn copy(&self, from: ByteRange, to: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        pass!(self, disk => disk.copy(from, to))
    }

    fn copy_from(
        &self,
        other: &Self,
        from: ByteRange,
        to: u64,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disks = (self.now(), other.now());
        async move {
            match &disks {
                (Now::Log(this), Now::Log(other)) => Box::pin(this.copy_from(other, from, to)).await,
                _ => Err(DiskError::Unsupported),
            }
        }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        pass!(self, disk => disk.resize(size_bytes))
    }
}
