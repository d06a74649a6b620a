//! A protocol-independent connection for the load generator.

use std::fmt;
use std::os::fd::{AsFd, BorrowedFd};

use ashlar_nvmeof::wire::{Sqe, Status};

use super::connections::{Extent, Kind, Op};
use super::vhost_port::VhostPort;
use crate::client::{self, ClientError, Queue, Result, io};
use crate::iscsi::{self, Outcome, Session, cdb};

/// Why a command failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Status of an NVMe completion.
    Nvme(Status),
    /// Outcome of a SCSI command.
    Scsi(Outcome),
    /// Status of a virtio-blk request.
    Virtio(u8),
}

impl Failure {
    /// Converts the failure of the command `what` into a client error.
    pub(super) fn into_client_error(self, what: &'static str) -> ClientError {
        match self {
            Self::Nvme(status) => ClientError::Status { what, status, dw0: 0 },
            Self::Scsi(outcome) => ClientError::Scsi { what, outcome },
            Self::Virtio(_) => ClientError::Setup(format!("{what} failed with {self}")),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nvme(status) => write!(f, "status {status:?}"),
            Self::Scsi(outcome) => outcome.fmt(f),
            Self::Virtio(status) => write!(f, "virtio status {status}"),
        }
    }
}

/// A finished command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Finished {
    /// The command's slot, which is now free.
    pub(super) slot: u16,
    pub(super) failure: Option<Failure>,
}

/// The I/O size of a load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unit {
    /// The size in bytes.
    bytes: u32,
    /// The size in logical blocks.
    blocks: u32,
    /// The logical block size in bytes.
    block_bytes: u32,
}

impl Unit {
    pub(super) fn new(bytes: u64, extent: Extent) -> Self {
        let (bytes, block_bytes) = (bytes as u32, extent.block_bytes);
        Self { bytes, blocks: bytes / block_bytes, block_bytes }
    }
}

/// A connection.
pub(super) enum Port {
    Nvme(Box<NvmePort>),
    Iscsi(Box<IscsiPort>),
    Vhost(Box<VhostPort>),
}

impl Port {
    /// Returns how many commands can be issued now.
    #[inline]
    pub(super) fn available_slots(&self) -> usize {
        match self {
            Self::Nvme(port) => port.queue.free_slots(),
            Self::Iscsi(port) => port.session.available_slots(),
            Self::Vhost(port) => port.free.len(),
        }
    }

    /// Returns the number of outstanding commands.
    pub(super) fn in_flight(&self) -> usize {
        match self {
            Self::Nvme(port) => usize::from(port.depth) - port.queue.free_slots(),
            Self::Iscsi(port) => port.session.in_flight(),
            Self::Vhost(port) => port.in_flight(),
        }
    }

    /// Returns the slot that the next command will use, if one is free.
    #[inline]
    pub(super) fn next_slot(&self) -> Option<u16> {
        match self {
            Self::Nvme(port) => port.queue.next_slot(),
            Self::Iscsi(port) => port.session.next_slot(),
            Self::Vhost(port) => port.free.last().copied(),
        }
    }

    pub(super) fn payload(&self, slot: u16) -> &[u8] {
        match self {
            Self::Nvme(port) => port.queue.payload(slot),
            Self::Iscsi(port) => port.session.payload(slot),
            Self::Vhost(port) => &port.payloads[usize::from(slot)],
        }
    }

    pub(super) fn payload_mut(&mut self, slot: u16) -> &mut [u8] {
        match self {
            Self::Nvme(port) => port.queue.payload_mut(slot),
            Self::Iscsi(port) => port.session.payload_mut(slot),
            Self::Vhost(port) => &mut port.payloads[usize::from(slot)],
        }
    }

    /// Queues `op` for sending. Returns its slot, or `None` if the connection is at its limit.
    #[inline]
    pub(super) fn issue(&mut self, op: &Op) -> Option<u16> {
        match self {
            Self::Nvme(port) => port.issue(op),
            Self::Iscsi(port) => port.issue(op),
            Self::Vhost(port) => port.issue(op),
        }
    }

    /// Sends queued output. Returns true if all of it was sent.
    #[inline]
    pub(super) fn flush(&mut self) -> Result<bool> {
        match self {
            Self::Nvme(port) => port.queue.flush(),
            Self::Iscsi(port) => port.session.flush(),
            Self::Vhost(port) => port.flush(),
        }
    }

    /// Receives once into `buffer` and appends completions to `done`. Returns the number of bytes received.
    #[inline]
    pub(super) fn poll(&mut self, buffer: &mut [u8], done: &mut Vec<Finished>) -> Result<usize> {
        match self {
            Self::Nvme(port) => port.poll(buffer, done),
            Self::Iscsi(port) => port.poll(buffer, done),
            Self::Vhost(port) => port.poll(done),
        }
    }

    /// Closes the connection, with a logout for iSCSI.
    pub(super) fn close(self) {
        if let Self::Iscsi(port) = self {
            // A failed logout is harmless: the connection closes anyway.
            let _ = port.session.log_out();
        }
    }
}

impl AsFd for Port {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Nvme(port) => port.queue.as_fd(),
            Self::Iscsi(port) => port.session.as_fd(),
            Self::Vhost(port) => port.as_fd(),
        }
    }
}

/// An NVMe/TCP queue.
pub(super) struct NvmePort {
    queue: Queue,
    depth: u16,
    unit: Unit,
    templates: [Sqe; 4],
    done: Vec<client::Completion>,
}

impl NvmePort {
    pub(super) fn new(queue: Queue, depth: u16, nsid: u32, unit: Unit) -> Self {
        let templates = [
            io::read(nsid, 0, unit.blocks),
            io::write(nsid, 0, unit.blocks, false),
            io::write_zeroes(nsid, 0, unit.blocks),
            io::flush(nsid),
        ];
        Self { queue, depth, unit, templates, done: Vec::with_capacity(usize::from(depth)) }
    }

    #[inline]
    fn issue(&mut self, op: &Op) -> Option<u16> {
        let mut sqe = self.templates[op.kind as usize];
        let data = match op.kind {
            Kind::Read => client::Data::FromController(self.unit.bytes),
            Kind::Write => client::Data::ToController(self.unit.bytes),
            Kind::Zero | Kind::Flush => client::Data::None,
        };
        if op.kind != Kind::Flush {
            io::set_range(&mut sqe, op.unit * u64::from(self.unit.blocks), self.unit.blocks);
        }
        self.queue.submit(sqe, data)
    }

    #[inline]
    fn poll(&mut self, buffer: &mut [u8], done: &mut Vec<Finished>) -> Result<usize> {
        let received = self.queue.poll(buffer, &mut self.done)?;
        done.extend(self.done.drain(..).map(|ended| Finished {
            slot: ended.slot,
            failure: (!ended.status.is_success()).then_some(Failure::Nvme(ended.status)),
        }));
        Ok(received)
    }
}

/// An iSCSI session.
pub(super) struct IscsiPort {
    session: Session,
    unit: Unit,
    done: Vec<iscsi::Completion>,
}

impl IscsiPort {
    pub(super) fn new(session: Session, depth: u16, unit: Unit) -> Self {
        Self { session, unit, done: Vec::with_capacity(usize::from(depth)) }
    }

    #[inline]
    fn issue(&mut self, op: &Op) -> Option<u16> {
        let (lba, blocks) = (op.unit * u64::from(self.unit.blocks), self.unit.blocks);
        match op.kind {
            Kind::Read => self.session.submit(&cdb::read(lba, blocks), iscsi::Data::In(self.unit.bytes)),
            Kind::Write => self.session.submit(&cdb::write(lba, blocks), iscsi::Data::Out(self.unit.bytes)),
            Kind::Zero => self.zero(lba, blocks),
            Kind::Flush => self.session.submit(&cdb::synchronize_cache(), iscsi::Data::None),
        }
    }

    fn zero(&mut self, lba: u64, blocks: u32) -> Option<u16> {
        let block = self.unit.block_bytes;
        let slot = self.session.next_slot()?;
        self.session.payload_mut(slot)[..block as usize].fill(0);
        self.session.submit(&cdb::write_same(lba, blocks), iscsi::Data::Out(block))
    }

    #[inline]
    fn poll(&mut self, buffer: &mut [u8], done: &mut Vec<Finished>) -> Result<usize> {
        let received = self.session.poll(buffer, &mut self.done)?;
        done.extend(self.done.drain(..).map(|ended| Finished {
            slot: ended.slot,
            failure: (ended.outcome != Outcome::SUCCESS).then_some(Failure::Scsi(ended.outcome)),
        }));
        Ok(received)
    }
}
