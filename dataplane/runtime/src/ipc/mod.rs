//! Unix sockets, shared memory and eventfds of other processes, which must be unable to crash or block a reactor.

mod event;
mod memory;
mod socket;

use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};

use ashlar_env::ipc::{Ipc, IpcError};

pub use self::event::{EventFdReceiver, EventFdSender};
pub use self::memory::{SharedMapping, sealed_memory};
pub use self::socket::{LocalSocket, SocketListener, receive_with_descriptors, send_with_descriptors};
use crate::env::ReactorEnv;
use crate::messaging::reply::spawn_blocking;
use crate::reactor::Reactor;
use crate::reactor::readiness::Readiness;
use crate::sys;

/// The number of [`DISPOSALS`] beyond which no connections or descriptors are accepted.
const DISPOSALS_MAX: usize = 4096;

/// The number of objects that wait for [`DISPOSER`].
static DISPOSALS: AtomicUsize = AtomicUsize::new(0);

/// The queue of a thread that drops what it receives.
static DISPOSER: LazyLock<Sender<Box<dyn Send>>> = LazyLock::new(|| {
    let (sender, objects) = channel::<Box<dyn Send>>();
    // Without the thread, every send fails.
    let _ = std::thread::Builder::new().name("disposer".into()).spawn(move || {
        sys::unpin_thread();
        for object in objects {
            drop(object);
            DISPOSALS.fetch_sub(1, Ordering::Relaxed);
        }
    });
    sender
});

/// Fails while [`DISPOSER`] is far behind. This bounds its queue, whose objects a reactor must not drop instead.
fn check_disposals() -> Result<(), IpcError> {
    match DISPOSALS.load(Ordering::Relaxed) <= DISPOSALS_MAX {
        true => Ok(()),
        false => Err(ipc_error("too many descriptors of other processes wait to be closed")),
    }
}

/// An object that is dropped on another thread. The last reference to the memory of a dead guest takes seconds to
/// release, and a descriptor of unknown kind may take any time.
struct Disposable<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Disposable<T> {
    fn new(object: T) -> Self {
        Self(Some(object))
    }
}

impl<T: Send + 'static> Deref for Disposable<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.0.as_ref().expect("it is present until it is dropped")
    }
}

impl<T: Send + 'static> Drop for Disposable<T> {
    fn drop(&mut self) {
        DISPOSALS.fetch_add(1, Ordering::Relaxed);
        if DISPOSER.send(Box::new(self.0.take())).is_err() {
            DISPOSALS.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// A file descriptor that another process has passed, or will receive.
pub struct Descriptor(Disposable<OwnedFd>);

impl From<OwnedFd> for Descriptor {
    fn from(fd: OwnedFd) -> Self {
        Self(Disposable::new(fd))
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

    async fn listen_at(&self, path: &str) -> Result<SocketListener, IpcError> {
        let fd = in_file_system(path, socket::listen).await?;
        Watched::new(self.reactor(), fd.into()).map(SocketListener).map_err(ipc_error)
    }

    async fn remove_socket(&self, path: &str) {
        // A socket that remains only refuses connections.
        let _ = in_file_system(path, socket::remove).await;
    }

    fn open_stream(&self, descriptor: Descriptor) -> Result<LocalSocket, IpcError> {
        check_kind(&descriptor, "socket:", "a socket")?;
        if rustix::net::sockopt::socket_domain(&descriptor) != Ok(rustix::net::AddressFamily::UNIX) {
            return Err(ipc_error("a descriptor is not a Unix socket"));
        }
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
        SharedMapping::new(descriptor.as_fd(), offset, bytes).map_err(ipc_error)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::Receiver;

    use super::*;

    /// An object whose release lasts until the sender is gone, like that of a lingering socket.
    struct Lingering(Receiver<()>);

    impl Drop for Lingering {
        fn drop(&mut self) {
            let _ = self.0.recv();
        }
    }

    #[test]
    fn a_stalled_disposer_refuses_descriptors_and_leaves_no_release_to_the_caller() {
        let ((stall, stalled), (last, ended)) = (channel::<()>(), channel::<()>());
        drop(Disposable::new(Lingering(stalled)));
        let object = Arc::new(());
        for _ in 0..2 * DISPOSALS_MAX {
            drop(Disposable::new(Arc::clone(&object)));
        }
        assert_eq!(Arc::strong_count(&object), 2 * DISPOSALS_MAX + 1);
        assert!(check_disposals().is_err());
        drop(Disposable::new(last));
        drop(stall);
        assert!(ended.recv().is_err());
        assert!(check_disposals().is_ok());
    }
}
