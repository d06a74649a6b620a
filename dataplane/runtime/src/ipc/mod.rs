//! Unix sockets, shared memory and eventfds of other processes, which must be unable to crash or block a reactor.

mod disposal;
mod event;
mod memory;
mod missing_pages;
mod socket;

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ashlar_env::ipc::{Account, Charge, Ipc, IpcError};

use self::disposal::Disposable;
pub use self::event::{EventFdReceiver, EventFdSender};
pub use self::memory::{SharedMapping, sealed_memory};
pub use self::socket::{LocalSocket, SocketListener, receive_with_descriptors, send_with_descriptors};
use crate::env::ReactorEnv;
use crate::messaging::reply::spawn_blocking;
use crate::reactor::Reactor;
use crate::reactor::readiness::Readiness;
use crate::sys;

/// A file descriptor that another process has passed, or will receive.
pub struct Descriptor(Disposable<OwnedFd>);

impl Descriptor {
    fn new(fd: OwnedFd, charge: Charge) -> Self {
        Self(Disposable::new(fd, charge))
    }

    fn account(&self) -> &Account {
        self.0.account()
    }
}

impl AsFd for Descriptor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        OwnedFd::as_fd(&self.0)
    }
}

/// A descriptor in the epoll set of its reactor.
struct Watched {
    fd: Descriptor,
    token: u64,
    state: Rc<Readiness>,
    reactor: Rc<Reactor>,
}

impl Watched {
    fn new(reactor: &Rc<Reactor>, fd: Descriptor) -> io::Result<Self> {
        let state = Rc::new(Readiness::new());
        let token = reactor.watch(fd.as_fd(), Rc::clone(&state))?;
        Ok(Self { fd, token, state, reactor: Rc::clone(reactor) })
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        // Closing the descriptor would not end the watch while another process has the file open.
        let _ = self.reactor.ignore(self.fd.as_fd());
        self.reactor.unwatch(self.token);
    }
}

fn ipc_error(error: impl std::fmt::Display) -> IpcError {
    IpcError(error.to_string())
}

/// Fails unless the kernel's name for the object of `descriptor` starts with `prefix`. Unlike a query of the object
/// itself, this cannot wait for a file system.
fn check_kind(descriptor: &Descriptor, prefix: &str, kind: &str) -> Result<(), IpcError> {
    let link = format!("/proc/self/fd/{}", descriptor.as_fd().as_raw_fd());
    let name = std::fs::read_link(&link).map_err(|error| IpcError(format!("cannot read {link}: {error}")))?;
    match name.to_string_lossy().starts_with(prefix) {
        true => Ok(()),
        false => Err(IpcError(format!("a descriptor is not {kind}"))),
    }
}

fn check_eventfd(descriptor: &Descriptor) -> Result<(), IpcError> {
    check_kind(descriptor, "anon_inode:[eventfd]", "an eventfd")
}

/// Runs `call` for `path` on another thread, because a file system may block.
async fn in_file_system<T: Send + 'static>(
    path: &str,
    call: fn(&Path) -> io::Result<T>,
) -> Result<T, IpcError> {
    let path = PathBuf::from(path);
    let result = spawn_blocking(move || {
        sys::unpin_thread();
        call(&path)
    });
    result.await.map_err(|_| ipc_error("cannot start a thread"))?.map_err(ipc_error)
}

impl Ipc for ReactorEnv {
    type Descriptor = Descriptor;
    type LocalListener = SocketListener;
    type LocalStream = LocalSocket;
    type SharedMemory = SharedMapping;
    type EventReceiver = EventFdReceiver;
    type EventSender = EventFdSender;

    async fn listen_at(&self, path: &str, account: &Account) -> Result<SocketListener, IpcError> {
        let charge = account.charge_descriptors(1)?;
        let fd = in_file_system(path, socket::listen).await?;
        Watched::new(self.reactor(), Descriptor::new(fd, charge)).map(SocketListener).map_err(ipc_error)
    }

    async fn remove_socket(&self, path: &str) {
        // A socket that remains only refuses connections.
        let _ = in_file_system(path, socket::remove).await;
    }

    fn open_stream(&self, descriptor: Descriptor) -> Result<LocalSocket, IpcError> {
        check_kind(&descriptor, "socket:", "a socket")?;
        socket::restrict_to_sending(descriptor.as_fd()).map_err(ipc_error)?;
        Watched::new(self.reactor(), descriptor).map(LocalSocket).map_err(ipc_error)
    }

    fn open_receiver(&self, descriptor: Descriptor) -> Result<EventFdReceiver, IpcError> {
        check_eventfd(&descriptor)?;
        Watched::new(self.reactor(), descriptor).map(EventFdReceiver).map_err(ipc_error)
    }

    fn open_sender(&self, descriptor: Descriptor) -> Result<EventFdSender, IpcError> {
        check_eventfd(&descriptor)?;
        Ok(EventFdSender(descriptor))
    }

    fn map_memory(
        &self,
        descriptor: &Descriptor,
        offset: u64,
        bytes: u64,
    ) -> Result<SharedMapping, IpcError> {
        SharedMapping::charged(descriptor.as_fd(), offset, bytes, descriptor.account()).map_err(ipc_error)
    }
}
