//! Unix stream sockets that carry descriptors.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::task::{Context, Poll};

use ashlar_env::ipc::{DESCRIPTORS_MAX, IpcError, LocalListener, LocalStream, RECEIVED_DESCRIPTORS_MAX};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::{ioctl_fionread, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown, SocketFlags,
};
use socket2::{Domain, SockAddr, SockRef, Socket, Type};

use super::{Descriptor, Watched, ipc_error};

const DIRECTORY_MODE: u32 = 0o750;
const SOCKET_MODE: u32 = 0o660;
/// Maximum number of connections that wait to be accepted.
const BACKLOG: libc::c_int = 16;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX));
const RECEIVED_CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(RECEIVED_DESCRIPTORS_MAX));

/// Creates the missing directories of `path`, whatever the umask. Existing ones retain their permissions.
fn create_directories(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    path.parent().map_or(Ok(()), create_directories)?;
    match fs::create_dir(path) {
        Ok(()) => fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE)),
        // Another reactor was first.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates a non-blocking socket that listens at `path`. Blocks.
pub(super) fn listen(path: &Path) -> io::Result<OwnedFd> {
    let address = SockAddr::unix(path)?;
    let open = || Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None);
    path.parent().map_or(Ok(()), create_directories)?;
    // A killed node leaves its sockets behind. Those of a running one must not be taken over.
    if open()?.connect(&address).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        remove(path)?;
    }
    let socket = open()?;
    socket.bind(&address)?;
    fs::set_permissions(path, Permissions::from_mode(SOCKET_MODE))?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Removes `path` if it is a socket. Blocks.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.file_type().is_socket() { fs::remove_file(path) } else { Ok(()) }
}

/// Sends `bytes` and at most [`DESCRIPTORS_MAX`] descriptors in one call that does not block.
///
/// # Errors
/// The kernel's, or [`ErrorKind::WriteZero`] if the socket took only a part.
///
/// # Panics
/// If there are too many descriptors.
pub fn send_with_descriptors(socket: BorrowedFd<'_>, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::<u8>::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(fds.is_empty() || control.push(SendAncillaryMessage::ScmRights(fds)), "too many descriptors");
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    let sent = retry_on_intr(|| rustix::net::sendmsg(socket, &[IoSlice::new(bytes)], &mut control, flags))?;
    if sent == bytes.len() { Ok(()) } else { Err(ErrorKind::WriteZero.into()) }
}

/// Receives into `bytes` without blocking, and appends the descriptors that accompany them. Returns the number of bytes.
///
/// # Errors
/// The kernel's, including [`ErrorKind::WouldBlock`], or that descriptors were lost.
pub fn receive_with_descriptors(
    socket: BorrowedFd<'_>,
    bytes: &mut [u8],
    descriptors: &mut Vec<OwnedFd>,
) -> io::Result<usize> {
    let mut space = [MaybeUninit::<u8>::uninit(); RECEIVED_CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut slices = [IoSliceMut::new(bytes)];
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let received = retry_on_intr(|| rustix::net::recvmsg(socket, &mut slices, &mut control, flags))?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(fds) = message {
            descriptors.extend(fds);
        }
    }
    if received.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::other("a message has descriptors, but the process has no free one"));
    }
    Ok(received.bytes)
}

/// Like [`receive_with_descriptors`], at the expense of the account of `socket`. If that cannot pay, the descriptors stay in
/// the socket, and are released with it.
fn receive(socket: &Descriptor, bytes: &mut [u8], descriptors: &mut Vec<Descriptor>) -> io::Result<usize> {
    let mut slices = [IoSliceMut::new(bytes)];
    let flags = RecvFlags::DONTWAIT | RecvFlags::PEEK;
    let mut no_room = RecvAncillaryBuffer::default();
    let next = retry_on_intr(|| rustix::net::recvmsg(socket, &mut slices, &mut no_room, flags))?;
    if next.bytes == 0 {
        return Ok(0);
    }
    let room = if next.flags.contains(ReturnFlags::CTRUNC) { RECEIVED_DESCRIPTORS_MAX } else { 0 };
    let mut charge = socket.account().charge_descriptors(room).map_err(io::Error::other)?;
    let mut fds = Vec::new();
    let result = receive_with_descriptors(socket.as_fd(), &mut bytes[..next.bytes], &mut fds);
    descriptors.extend(fds.into_iter().map(|fd| Descriptor::new(fd, charge.split_descriptor())));
    result
}

/// Accepts a connection without blocking, at the expense of the account of `listener`.
fn accept(listener: &Descriptor) -> io::Result<Descriptor> {
    let charge = listener.account().charge_descriptors(1).map_err(io::Error::other)?;
    let fd = retry_on_intr(|| rustix::net::accept_with(listener, SocketFlags::CLOEXEC))?;
    let socket = Descriptor::new(fd, charge);
    // Otherwise a receive skips urgent data, and closes its descriptors on the reactor.
    SockRef::from(&socket).set_out_of_band_inline(true)?;
    Ok(socket)
}

/// Ends the reception of a socket that a peer has passed. Fails if the socket is, or may hold, the peer's end of a
/// connection to this process, which would then outlast the peer.
pub(super) fn restrict_to_sending(fd: BorrowedFd<'_>) -> io::Result<()> {
    let socket = SockRef::from(&fd);
    if socket.domain()? != Domain::UNIX
        || socket.r#type()? != Type::STREAM
        || !socket.peer_addr()?.is_unnamed()
    {
        return Err(io::Error::other("a descriptor is not one of a pair of Unix stream sockets"));
    }
    rustix::net::shutdown(fd, Shutdown::Read)?;
    if ioctl_fionread(fd)? > 0 {
        return Err(io::Error::other("a socket has unread bytes"));
    }
    Ok(())
}

/// A listening Unix socket of this reactor.
pub struct SocketListener(pub(super) Watched);

impl LocalListener for SocketListener {
    type Stream = LocalSocket;

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Result<LocalSocket, IpcError>> {
        let Watched { fd, state, reactor, .. } = &self.0;
        if state.readable() {
            match accept(fd).and_then(|socket| Watched::new(reactor, socket)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => state.drained(true),
                result => return Poll::Ready(result.map(LocalSocket).map_err(ipc_error)),
            }
        }
        state.wait_readable(cx);
        Poll::Pending
    }
}

/// A connected Unix socket of this reactor. Another process may share its flags, so each call asks not to block.
pub struct LocalSocket(pub(super) Watched);

impl LocalStream for LocalSocket {
    type Descriptor = Descriptor;

    fn poll_receive(
        &self,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
        descriptors: &mut Vec<Descriptor>,
    ) -> Poll<Result<usize, IpcError>> {
        let Watched { fd, state, .. } = &self.0;
        if state.readable() {
            match receive(fd, bytes, descriptors) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => state.drained(true),
                // The peer has left a message unread.
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return Poll::Ready(Ok(0)),
                result => return Poll::Ready(result.map_err(ipc_error)),
            }
        }
        state.wait_readable(cx);
        Poll::Pending
    }

    fn send(&self, bytes: &[u8]) -> Result<(), IpcError> {
        send_with_descriptors(self.0.fd.as_fd(), bytes, &[]).map_err(ipc_error)
    }

    fn is_open(&self) -> bool {
        let mut fds = [PollFd::new(&self.0.fd, PollFlags::RDHUP)];
        retry_on_intr(|| rustix::event::poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))) == Ok(0)
    }

    fn shutdown(&self) {
        // This fails harmlessly if the socket is no longer connected.
        let _ = rustix::net::shutdown(&self.0.fd, Shutdown::Both);
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        // The descriptor is closed later.
        self.shutdown();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use ashlar_env::ipc::Accounts;

    use super::*;

    /// Returns the peer's end of a connection, and the accepted one, in a node with `descriptors` descriptors.
    fn connection(descriptors: u64) -> (UnixStream, Descriptor) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let charge =
            Accounts::new(descriptors, u64::MAX).of("host", "sockets").charge_descriptors(1).unwrap();
        let listener = Descriptor::new(listen(&path).unwrap(), charge);
        (UnixStream::connect(&path).unwrap(), accept(&listener).unwrap())
    }

    /// Sends one byte with as many descriptors as possible.
    fn flood(sender: &UnixStream, flags: SendFlags) -> rustix::io::Result<usize> {
        let file = tempfile::tempfile().unwrap();
        let fds = [file.as_fd(); RECEIVED_DESCRIPTORS_MAX];
        let mut space = [MaybeUninit::<u8>::uninit(); RECEIVED_CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&fds)));
        rustix::net::sendmsg(sender, &[IoSlice::new(b"x")], &mut control, flags)
    }

    #[test]
    fn no_descriptor_is_left_to_the_kernel_or_exceeds_the_account() {
        let ((sender, receiver), mut received) = (connection(800), Vec::new());
        // Some kernels have no urgent data.
        flood(&sender, SendFlags::OOB).or_else(|_| flood(&sender, SendFlags::empty())).unwrap();
        assert_eq!(receive(&receiver, &mut [0], &mut received).unwrap(), 1);
        assert_eq!(received.len(), RECEIVED_DESCRIPTORS_MAX);

        send_with_descriptors(sender.as_fd(), b"x", &[]).unwrap();
        assert_eq!(receive(&receiver, &mut [0], &mut received).unwrap(), 1);
        flood(&sender, SendFlags::empty()).unwrap();
        let error = receive(&receiver, &mut [0], &mut received).unwrap_err();
        assert!(error.to_string().contains("share of the node's open files"), "{error}");
        assert_eq!((received.len(), ioctl_fionread(&receiver)), (RECEIVED_DESCRIPTORS_MAX, Ok(1)));
    }

    #[test]
    fn a_passed_socket_cannot_keep_a_connection_open() {
        let (own_end, _accepted) = connection(8);
        assert!(restrict_to_sending(own_end.as_fd()).is_err());
        let (kept, passed) = UnixStream::pair().unwrap();
        send_with_descriptors(kept.as_fd(), b"x", &[own_end.as_fd()]).unwrap();
        assert!(restrict_to_sending(passed.as_fd()).is_err());

        let (kept, passed) = UnixStream::pair().unwrap();
        restrict_to_sending(passed.as_fd()).unwrap();
        assert!(send_with_descriptors(kept.as_fd(), b"x", &[own_end.as_fd()]).is_err());
        send_with_descriptors(passed.as_fd(), b"x", &[]).unwrap();
    }

    #[test]
    fn only_an_abandoned_socket_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b/socket");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let first = listen(&path).unwrap();
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (SOCKET_MODE, DIRECTORY_MODE));
        assert_eq!(listen(&path).unwrap_err().kind(), ErrorKind::AddrInUse);
        drop(first);
        listen(&path).unwrap();

        let file = directory.path().join("file");
        fs::write(&file, "data").unwrap();
        assert_eq!(listen(&file).unwrap_err().kind(), ErrorKind::AddrInUse);
        assert_eq!(fs::read(&file).unwrap(), b"data");
    }
}
