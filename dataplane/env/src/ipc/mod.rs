//! Communication with other processes on the same machine: sockets that carry descriptors, shared memory and events.
//!
//! The other process is not trusted. It may change shared memory at any time, and pass a descriptor of any kind.
//!
//! Each listener has an [`Account`]. That also pays for its connections, for the descriptors that they receive and for the
//! mappings of those, each until the kernel has released it. An operation fails if the account cannot pay.

mod account;

use std::future::Future;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll};

use vm_memory::{Bytes, VolatileMemory, VolatileMemoryResult, VolatileSlice};

pub use self::account::{Account, Accounts, Charge, MissingPages, ShareExceeded};
use crate::Env;

/// Maximum number of descriptors that accompany one transfer.
pub const DESCRIPTORS_MAX: usize = 8;
/// The number of descriptors that a hostile peer can attach to a transfer, which is `SCM_MAX_FD` of Linux. An account must
/// have room for all of them to receive any, because the kernel would close the others on the reactor.
pub const RECEIVED_DESCRIPTORS_MAX: usize = 253;

/// Why an operation failed. The text is for the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct IpcError(pub String);

impl From<ShareExceeded> for IpcError {
    fn from(error: ShareExceeded) -> Self {
        Self(error.to_string())
    }
}

/// An access to shared memory was out of bounds or misaligned, or the memory is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryFault;

/// An environment that can reach other processes.
pub trait Ipc: Env {
    /// A handle to a kernel object of unknown kind.
    type Descriptor: 'static;
    /// A listening socket that belongs to this reactor.
    type LocalListener: LocalListener<Stream = Self::LocalStream>;
    /// A connection that belongs to this reactor.
    type LocalStream: LocalStream<Descriptor = Self::Descriptor>;
    /// A mapping of shared memory.
    type SharedMemory: SharedMemory;
    /// An event that another process signals.
    type EventReceiver: EventReceiver;
    /// An event that another process awaits.
    type EventSender: EventSender;

    /// Listens at the absolute `path`, which only this process's user and group may use. Creates missing directories,
    /// and replaces a socket at which nothing listens.
    fn listen_at(
        &self,
        path: &str,
        account: &Account,
    ) -> impl Future<Output = Result<Self::LocalListener, IpcError>>;

    /// Removes the socket at `path`, if there is one. Its connections are unaffected.
    fn remove_socket(&self, path: &str) -> impl Future<Output = ()>;

    /// Uses `descriptor` as a connection on which this process only sends.
    ///
    /// # Errors
    /// It is not one of a pair of local sockets, or has received something.
    fn open_stream(&self, descriptor: Self::Descriptor) -> Result<Self::LocalStream, IpcError>;

    /// Uses `descriptor` as an event to wait for.
    ///
    /// # Errors
    /// It is not an event.
    fn open_receiver(&self, descriptor: Self::Descriptor) -> Result<Self::EventReceiver, IpcError>;

    /// Uses `descriptor` as an event to signal.
    ///
    /// # Errors
    /// It is not an event.
    fn open_sender(&self, descriptor: Self::Descriptor) -> Result<Self::EventSender, IpcError>;

    /// Maps `bytes` bytes of the memory of `descriptor`, from `offset`.
    ///
    /// # Errors
    /// It is not memory, is too small, is not sealed against shrinking, or has [`MissingPages`] that would fail.
    fn map_memory(
        &self,
        descriptor: &Self::Descriptor,
        offset: u64,
        bytes: u64,
    ) -> Result<Self::SharedMemory, IpcError>;
}

/// A listening socket in the file system.
pub trait LocalListener: 'static {
    /// See [`Ipc::LocalStream`].
    type Stream;

    /// Accepts the next connection. After an error, the caller should back off before retrying.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Result<Self::Stream, IpcError>>;
}

/// A byte stream that also receives descriptors.
pub trait LocalStream: 'static {
    /// See [`Ipc::Descriptor`].
    type Descriptor;

    /// Receives into `bytes`, which must not be empty, and appends the descriptors that were sent with them.
    /// `Ready(Ok(0))` means that the connection has ended.
    fn poll_receive(
        &self,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
        descriptors: &mut Vec<Self::Descriptor>,
    ) -> Poll<Result<usize, IpcError>>;

    /// Sends a short message without waiting.
    ///
    /// # Errors
    /// The connection has ended, or the peer has left too many earlier messages unread.
    fn send(&self, bytes: &[u8]) -> Result<(), IpcError>;

    /// Returns true if neither side has ended the connection at the time of the call. Unlike
    /// [`Self::poll_receive`], this does not depend on what the reactor has noticed, or on unread bytes.
    fn is_open(&self) -> bool;

    /// Ends the connection both ways.
    fn shutdown(&self);
}

/// Memory that another process may change at any time, and that is therefore never borrowed. Integers are little
/// endian, and must be aligned. Every method fails if its range is not accessible.
pub trait SharedMemory: 'static {
    /// Returns the whole memory. An access through it counts only if [`Self::has_failed`] is false afterwards.
    fn slice(&self) -> VolatileSlice<'_>;

    /// Returns true if an access has found a page missing. Every later access fails too.
    fn has_failed(&self) -> bool;

    /// Copies the bytes at `offset` into `to`.
    #[inline]
    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MemoryFault> {
        let part = self.slice().subslice(offset as usize, to.len());
        checked(self, part.map(|part| part.copy_to(to))).map(drop)
    }

    /// Copies `from` to `offset`.
    #[inline]
    fn write(&self, offset: u64, from: &[u8]) -> Result<(), MemoryFault> {
        let part = self.slice().subslice(offset as usize, from.len());
        checked(self, part.map(|part| part.copy_from(from)))
    }

    /// Reads an integer atomically, before any later access.
    #[inline]
    fn load(&self, offset: u64) -> Result<u16, MemoryFault> {
        checked(self, self.slice().load::<u16>(offset as usize, Ordering::Acquire)).map(u16::from_le)
    }

    /// Writes an integer atomically, after all earlier accesses.
    #[inline]
    fn store(&self, offset: u64, value: u16) -> Result<(), MemoryFault> {
        checked(self, self.slice().store(value.to_le(), offset as usize, Ordering::Release))
    }

    /// Sets `bits` in one byte atomically, after all earlier accesses.
    #[inline]
    fn set_bits(&self, offset: u64, bits: u8) -> Result<(), MemoryFault> {
        let slice = self.slice();
        let byte = slice.get_atomic_ref::<AtomicU8>(offset as usize);
        checked(self, byte.map(|byte| byte.fetch_or(bits, Ordering::Release))).map(drop)
    }
}

/// Returns the result of an access to `memory`, unless that has failed.
#[inline]
fn checked<T>(
    memory: &(impl SharedMemory + ?Sized),
    result: VolatileMemoryResult<T>,
) -> Result<T, MemoryFault> {
    if memory.has_failed() { Err(MemoryFault) } else { result.map_err(|_| MemoryFault) }
}

/// The waiting side of an event. It has no state: a woken task must look for the cause itself.
pub trait EventReceiver: 'static {
    /// Wakes the task of `cx` at the next signal.
    fn register(&self, cx: &Context<'_>);
}

/// The signalling side of an event.
pub trait EventSender: 'static {
    /// Signals the event without waiting.
    fn signal(&self);
}
