//! io_uring NVMe passthrough: submits commands directly to the kernel's NVMe driver, bypassing the block
//! layer.
//!
//! The block device stays open exclusively and locked, so that it cannot be mounted; it also provides the
//! size. This module takes over two jobs of the block layer: splitting commands at the controller's limits,
//! and retrying transient failures.

mod command;
mod find;
mod ioctl;

use std::cell::Cell;
use std::fs::File;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::buf::{Buf, BufMut, MAX_BYTES};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, DiskProbe, Durability};
use ashlar_env::units::ByteRange;
use ashlar_nvme::{NamespaceInfo, Operation, PassthroughCommand, pieces};

use super::kernel::Shared;
use super::open::OpenDevice;
use super::{kernel, make_durable};
use crate::reactor::Reactor;
use crate::reactor::timers::sleep_until;
use crate::uring::{InFlight, OpBuffer, Ring, RingFuture};

pub(crate) use command::Command;
pub(super) use find::{Unsuitable, disk_of, find};

/// An open namespace, not yet attached to a reactor.
#[derive(Clone, Debug)]
pub(crate) struct OpenGeneric {
    /// Its block device.
    pub(crate) block: Arc<Shared>,
    /// Its generic character device.
    generic: Arc<File>,
    nsid: u32,
    info: NamespaceInfo,
    limits: Limits,
}

impl OpenGeneric {
    pub(crate) fn info(&self) -> DiskInfo {
        let (block, Self { info, limits, .. }) = (self.block.info(), self);
        DiskInfo {
            discard_zeroes: block.discard_granularity_bytes > 0
                && limits.zeroes_blocks > 0
                && info.deallocated_zeroes
                && info.zeroes_deallocate,
            atomic_write_bytes: limits.atomic_bytes,
            ..block
        }
    }
}

/// The per-command limits of the controller and the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limits {
    transfer_bytes: usize,
    /// Maximum number of scatter-gather segments.
    segments: usize,
    /// The atomic write size in bytes; 0 if only single blocks are atomic.
    atomic_bytes: u32,
    /// Maximum blocks per Write Zeroes; 0 if the command is unsupported or broken.
    zeroes_blocks: u32,
    /// Maximum blocks per deallocation.
    deallocate_blocks: u32,
    /// The controller's 3 command retry delays, in milliseconds.
    retry_delays_ms: [u32; 3],
}

/// A reactor's state for one namespace.
#[derive(Debug)]
pub(crate) struct Target {
    open: OpenGeneric,
    /// Whether the kernel accepts registered buffers in passthrough commands. Requires Linux 6.1, and not
    /// every buffer is accepted.
    fixed: Cell<bool>,
    in_flight: InFlight,
}

/// One reactor's handle to a namespace.
#[derive(Clone)]
pub(crate) struct PassthroughDisk {
    reactor: Rc<Reactor>,
    ring: Rc<Ring<Command>>,
    target: Rc<Target>,
    /// Handles the operations that are not NVMe commands.
    block: Rc<kernel::Target>,
}

impl PassthroughDisk {
    pub(crate) fn new(reactor: Rc<Reactor>, ring: Rc<Ring<Command>>, open: OpenGeneric) -> Self {
        Self {
            block: kernel::Target::new(Arc::clone(&open.block)),
            reactor,
            ring,
            target: Rc::new(Target { open, fixed: Cell::new(true), in_flight: InFlight::default() }),
        }
    }

    pub(crate) fn share(&self) -> OpenDevice {
        OpenDevice::generic(self.target.open.clone())
    }

    fn shared(&self) -> &Shared {
        &self.target.open.block
    }

    /// Runs an operation to completion, retrying transient failures.
    async fn run(
        &self,
        operation: Operation,
        range: ByteRange,
        buffer: OpBuffer,
    ) -> (OpBuffer, Result<(), DiskError>) {
        let mut buffer = buffer;
        let mut attempt = 0;
        loop {
            let command = Command::new(Rc::clone(&self.target), operation, range, buffer, attempt);
            let (returned, result) = RingFuture::new(Rc::clone(&self.ring), command).await;
            match result {
                Ok(()) => return (returned, Ok(())),
                Err(command::Failure::Final(error)) => return (returned, Err(error)),
                Err(command::Failure::Transient { wait_ns }) => {
                    buffer = returned;
                    attempt += 1;
                    sleep_until(&self.reactor, crate::sys::monotonic_ns() + wait_ns).await;
                }
            }
        }
    }

    /// Zeroes a range by the cheapest method that the controller supports.
    async fn zero(&self, range: ByteRange, free: bool, durability: Durability) -> Result<(), DiskError> {
        let fua = durability == Durability::Fua;
        if self.target.open.limits.zeroes_blocks > 0 {
            let operation = Operation::WriteZeroes { fua, deallocate: free };
            match self.run(operation, range, OpBuffer::None).await.1 {
                Err(DiskError::Unsupported) => {}
                result => return result,
            }
        }
        let end = range.end();
        let mut at = range.start;
        while at < end {
            let len = (end - at).min(MAX_BYTES as u64);
            let zeroes = OpBuffer::Write(Buf::zeroes(len as usize));
            self.run(Operation::Write { fua }, ByteRange { start: at, len }, zeroes).await.1?;
            at += len;
        }
        Ok(())
    }

    async fn deallocate(&self, range: ByteRange) -> Result<(), DiskError> {
        let shift = self.target.open.info.block_shift;
        let max = self.target.open.limits.deallocate_blocks;
        for piece in pieces(range.start >> shift, range.len >> shift, max, 0) {
            let table = Buf::from_heap(PassthroughCommand::range(piece.lba, piece.blocks).into());
            let range = ByteRange { start: piece.lba << shift, len: u64::from(piece.blocks) << shift };
            self.run(Operation::Deallocate, range, OpBuffer::Write(table)).await.1?;
        }
        Ok(())
    }
}

impl Disk for PassthroughDisk {
    fn info(&self) -> DiskInfo {
        self.target.open.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let disk = self.clone();
        async move {
            let range = ByteRange { start, len: buf.len() as u64 };
            disk.shared().check_range(range.start, range.len)?;
            if buf.is_empty() {
                return Ok(buf);
            }
            let (buffer, result) = disk.run(Operation::Read, range, OpBuffer::Read(buf)).await;
            result?;
            let OpBuffer::Read(buf) = buffer else { panic!("a read returns its buffer") };
            Ok(buf)
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            let range = ByteRange { start, len: data.len() as u64 };
            disk.shared().check_writable()?;
            disk.shared().check_range(range.start, range.len)?;
            if data.is_empty() {
                return Ok(());
            }
            let operation = Operation::Write { fua: durability == Durability::Fua };
            disk.run(operation, range, OpBuffer::Write(data)).await.1?;
            make_durable(&disk, disk.shared().ignores_fua, durability).await
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.shared().check_writable()?;
            // Without a volatile cache, completed writes are already durable.
            if !disk.shared().volatile_cache {
                return Ok(());
            }
            disk.run(Operation::Flush, ByteRange { start: 0, len: 0 }, OpBuffer::None).await.1
        }
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.shared().check_writable()?;
            disk.shared().check_range(range.start, range.len)?;
            let info = disk.info();
            if range.len == 0 || info.discard_granularity_bytes == 0 {
                return Ok(());
            }
            if info.discard_zeroes {
                return disk.zero(range, true, Durability::Cached).await;
            }
            disk.deallocate(range).await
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
            disk.shared().check_writable()?;
            disk.shared().check_range(range.start, range.len)?;
            if range.len == 0 {
                return Ok(());
            }
            disk.zero(range, free, durability).await?;
            make_durable(&disk, disk.shared().ignores_fua, durability).await
        }
    }

    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        self.target.open.block.start_probe()
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.block.start_resize(size_bytes)
    }
}
