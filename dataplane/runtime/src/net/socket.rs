//! Non-blocking TCP sockets and their options.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Protocol, SockAddr, Socket, TcpKeepalive, Type};

/// Maximum number of connections that wait to be accepted. The kernel caps it at `net.core.somaxconn`.
const BACKLOG: libc::c_int = 4096;
/// TCP keepalive: idle time before the first probe, probe interval, and unanswered probes before the
/// connection is closed. The total is also the timeout for unacknowledged data. Without it, an unresponsive
/// host would hold its connections and their resources until the node stops.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

/// Creates a non-blocking, close-on-exec TCP socket for the address family of `address`.
pub(super) fn open(address: SocketAddr) -> io::Result<Socket> {
    Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), Some(Protocol::TCP))
}

/// Creates a socket that listens on `address`. `configure` sets further options before it is bound.
pub(super) fn listen(
    address: SocketAddr,
    configure: impl FnOnce(&Socket) -> io::Result<()>,
) -> io::Result<Socket> {
    let socket = open(address)?;
    socket.set_reuse_address(true)?;
    configure(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// Fixes the size of the send and the receive buffer. Accepted sockets inherit the sizes of their listener.
pub(super) fn set_buffer_bytes(socket: &Socket, bytes: u32) -> io::Result<()> {
    // The kernel doubles the value for its own bookkeeping.
    let half = bytes as usize / 2;
    socket.set_recv_buffer_size(half)?;
    socket.set_send_buffer_size(half)
}

/// Makes the kernel close the connection if the peer stops responding.
pub(super) fn enable_keepalive(socket: &Socket) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES))?;
    socket.set_tcp_user_timeout(Some(KEEPALIVE_IDLE + KEEPALIVE_PROBES * KEEPALIVE_INTERVAL))
}

/// Starts connecting to `address`. Returns false if the connection is still in progress.
pub(super) fn connect(socket: &Socket, address: SocketAddr) -> io::Result<bool> {
    match socket.connect(&address.into()) {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINPROGRESS | libc::EINTR)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Accepts a connection. Returns its non-blocking socket, and the peer's address if that is an IP address.
pub(super) fn accept(listener: &Socket) -> io::Result<(Socket, Option<SocketAddr>)> {
    let (socket, peer) = listener.accept4(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC)?;
    Ok((socket, peer.as_socket()))
}

/// Converts the local or peer address of a TCP socket.
pub(super) fn ip_address(address: SockAddr) -> io::Result<SocketAddr> {
    address.as_socket().ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// Receives into `bufs`, in order, and returns the number of bytes.
pub(super) fn receive(mut socket: &Socket, bufs: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
    match bufs {
        [buf] => socket.read(buf),
        bufs => Ok(rustix::io::readv(socket, bufs)?),
    }
}

/// Sends a prefix of `bufs` and returns its length in bytes. Never raises `SIGPIPE`.
pub(super) fn send(socket: &Socket, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
    match bufs {
        [buf] => socket.send_with_flags(buf, libc::MSG_NOSIGNAL),
        bufs => socket.send_vectored_with_flags(bufs, libc::MSG_NOSIGNAL),
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::{FdFlags, fcntl_getfd};

    use super::*;

    #[test]
    fn addresses_round_trip() {
        for text in ["127.0.0.1:4420", "[::1]:8009", "[fe80::1%7]:1", "255.1.2.3:65535"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(ip_address(address.into()).unwrap(), address);
        }
        assert!(ip_address(SockAddr::unix("/socket").unwrap()).is_err());
    }

    #[test]
    fn sockets_are_non_blocking_and_close_on_exec() {
        let listener = listen("127.0.0.1:0".parse().unwrap(), |_| Ok(())).unwrap();
        assert!(listener.reuse_address().unwrap());
        let address = listener.local_addr().and_then(ip_address).unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();
        let (accepted, peer) = loop {
            match accept(&listener) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::yield_now(),
                result => break result.unwrap(),
            }
        };
        assert_eq!(peer, client.local_addr().ok());
        for socket in [&listener, &accepted] {
            assert!(socket.nonblocking().unwrap());
            assert!(fcntl_getfd(socket).unwrap().contains(FdFlags::CLOEXEC));
        }
        enable_keepalive(&accepted).unwrap();
        assert_eq!(accepted.tcp_user_timeout().unwrap(), Some(Duration::from_secs(60)));
    }
}
