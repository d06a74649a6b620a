//! TCP on the reactor's epoll set.
//!
//! Each socket is registered once, edge-triggered, for both directions. A short read has drained the socket,
//! so the reactor waits for the next edge without reading again (`EAGAIN` costs as much as a read).

mod socket;

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use ashlar_env::net::NetError;
use ashlar_env::{Listener, Net, Stream};
use socket2::Socket;

use crate::env::ReactorEnv;
use crate::reactor::Reactor;
use crate::reactor::readiness::Readiness;

/// Calls of `accept` after which a listener yields, so that a flood of connections does not stall I/O.
const ACCEPT_BATCH: u32 = 32;

/// Least time between two warnings that a listener cannot accept.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The kernel's limit on iovecs per call.
const IOVECS_MAX: usize = libc::UIO_MAXIOV as usize;

/// A connection that no reactor owns yet. Sent to another reactor, it is adopted there.
#[derive(Debug)]
pub struct Accepted {
    fd: Socket,
    peer: SocketAddr,
}

impl Accepted {
    /// The peer's address.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.peer
    }
}

/// A descriptor in the epoll set of its reactor.
struct Registered {
    fd: Socket,
    token: u64,
    state: Rc<Readiness>,
    reactor: Rc<Reactor>,
}

impl Registered {
    fn new(reactor: &Rc<Reactor>, fd: Socket, state: Readiness) -> io::Result<Self> {
        let state = Rc::new(state);
        let token = reactor.watch(fd.as_fd(), Rc::clone(&state))?;
        Ok(Self { fd, token, state, reactor: Rc::clone(reactor) })
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.reactor.unwatch(self.token);
    }
}

/// A connected TCP stream of this reactor.
pub struct TcpStream {
    socket: Registered,
    peer: SocketAddr,
    local: SocketAddr,
    closed: Cell<bool>,
}

impl TcpStream {
    /// Detaches the connection from this reactor, so that another can adopt it. Unread bytes are retained.
    ///
    /// # Errors
    /// [`NetError::Exhausted`] if the process has no free descriptor. The connection is then closed.
    pub fn release(self) -> Result<Accepted, NetError> {
        let Registered { fd, reactor, .. } = &self.socket;
        let fd = reactor.ignore(fd.as_fd()).and_then(|()| fd.try_clone());
        Ok(Accepted { fd: fd.map_err(|error| net_error(&error))?, peer: self.peer })
    }
}

/// A listening TCP socket of this reactor. One task accepts at a time.
pub struct TcpListener {
    socket: Registered,
    local: SocketAddr,
    /// Calls of `accept` since the last yield.
    accepts: Cell<u32>,
    warned: Cell<Option<Instant>>,
}

/// Listens on an address that no interface has yet (`IP_FREEBIND`), for use outside the reactors.
/// Connections arrive once the address is assigned. The socket does not block.
///
/// # Errors
/// The kernel's, such as a port that is in use.
pub fn listen_freebind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    // Linux honours the IPv4 option on IPv6 sockets, too.
    socket::listen(address, |fd| fd.set_freebind_v4(true)).map(Into::into)
}

impl Net for ReactorEnv {
    type Stream = TcpStream;
    type Listener = TcpListener;
    type Accepted = Accepted;

    fn listen(&self, address: SocketAddr) -> Result<TcpListener, NetError> {
        let listen_error = |error: io::Error| match is_exhausted(&error) {
            true => NetError::Exhausted(error.to_string()),
            false => NetError::CannotListen(format!("{address}: {error}")),
        };
        let buffer_bytes = self.socket_buffer_bytes();
        let configure =
            |fd: &Socket| buffer_bytes.map_or(Ok(()), |bytes| socket::set_buffer_bytes(fd, bytes));
        let fd = socket::listen(address, configure).map_err(listen_error)?;
        let local = fd.local_addr().and_then(socket::ip_address).map_err(listen_error)?;
        let socket = Registered::new(self.reactor(), fd, Readiness::new()).map_err(listen_error)?;
        Ok(TcpListener { socket, local, accepts: Cell::new(0), warned: Cell::new(None) })
    }

    fn adopt(&self, accepted: Accepted) -> Result<TcpStream, NetError> {
        let Accepted { fd, peer } = accepted;
        stream(self.reactor(), fd, peer, Readiness::new()).map_err(|error| net_error(&error))
    }

    async fn connect(&self, address: SocketAddr) -> Result<TcpStream, NetError> {
        let unreachable = |error: io::Error| match is_exhausted(&error) {
            true => NetError::Exhausted(error.to_string()),
            false => NetError::Unreachable(format!("{address}: {error}")),
        };
        let fd = socket::open(address).map_err(unreachable)?;
        let state = Readiness::new();
        state.await_connection();
        let socket = Registered::new(self.reactor(), fd, state).map_err(unreachable)?;
        if !socket::connect(&socket.fd, address).map_err(unreachable)? {
            poll_fn(|cx| {
                if socket.state.writable() {
                    return Poll::Ready(());
                }
                socket.state.wait_writable(cx);
                Poll::Pending
            })
            .await;
        }
        let connected = &socket.fd;
        if let Some(error) = connected.take_error().map_err(unreachable)? {
            return Err(unreachable(error));
        }
        connected.set_tcp_nodelay(true).map_err(unreachable)?;
        let local = connected.local_addr().and_then(socket::ip_address).map_err(unreachable)?;
        let peer = connected.peer_addr().and_then(socket::ip_address).map_err(unreachable)?;
        Ok(TcpStream { socket, peer, local, closed: false.into() })
    }
}

fn stream(reactor: &Rc<Reactor>, fd: Socket, peer: SocketAddr, state: Readiness) -> io::Result<TcpStream> {
    fd.set_tcp_nodelay(true)?;
    socket::enable_keepalive(&fd)?;
    let local = fd.local_addr().and_then(socket::ip_address)?;
    let socket = Registered::new(reactor, fd, state)?;
    Ok(TcpStream { socket, peer, local, closed: false.into() })
}

fn is_exhausted(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOMEM | libc::ENOSPC)
    )
}

fn net_error(error: &io::Error) -> NetError {
    if is_exhausted(error) {
        return NetError::Exhausted(error.to_string());
    }
    match error.raw_os_error() {
        Some(libc::ECONNRESET | libc::EPIPE | libc::ETIMEDOUT | libc::ENOTCONN | libc::ECONNABORTED) => {
            NetError::Reset
        }
        _ => NetError::Other(error.to_string()),
    }
}

/// Returns true if `accept` failed for one waiting connection, not for the listener (see `accept(2)`).
fn is_connection_error(error: &io::Error) -> bool {
    use libc::{
        ECONNABORTED, ECONNRESET, EHOSTDOWN, EHOSTUNREACH, EINTR, ENETDOWN, ENETUNREACH, EPROTO, ETIMEDOUT,
    };
    matches!(
        error.raw_os_error(),
        Some(
            ECONNABORTED
                | ECONNRESET
                | EHOSTDOWN
                | EHOSTUNREACH
                | EINTR
                | ENETDOWN
                | ENETUNREACH
                | EPROTO
                | ETIMEDOUT
        )
    )
}

impl TcpListener {
    fn poll_accept(&self, cx: &Context<'_>) -> Poll<Result<(Accepted, SocketAddr), NetError>> {
        let state = &self.socket.state;
        loop {
            if !state.readable() {
                state.wait_readable(cx);
                return Poll::Pending;
            }
            if self.accepts.replace(self.accepts.get() + 1) == ACCEPT_BATCH {
                self.accepts.set(0);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            match socket::accept(&self.socket.fd) {
                Ok((fd, Some(peer))) => return Poll::Ready(Ok((Accepted { fd, peer }, peer))),
                // Not an IP address family. This cannot happen; the socket is closed.
                Ok((_, None)) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => state.drained(true),
                Err(error) if is_connection_error(&error) => {}
                // The error may last. The caller pauses, and connections wait in the backlog meanwhile.
                Err(error) => {
                    if self.warned.get().is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                        self.warned.set(Some(Instant::now()));
                        tracing::warn!(address = %self.local, %error, "cannot accept connections; retrying");
                    }
                    return Poll::Ready(Err(net_error(&error)));
                }
            }
        }
    }
}

impl Listener for TcpListener {
    type Accepted = Accepted;

    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn accept(&self) -> impl Future<Output = Result<(Accepted, SocketAddr), NetError>> {
        poll_fn(|cx| self.poll_accept(cx))
    }
}

impl Stream for TcpStream {
    fn peer_addr(&self) -> SocketAddr {
        self.peer
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        let count = bufs.len().min(IOVECS_MAX);
        let bufs = &mut bufs[..count];
        let wanted: usize = bufs.iter().map(|buf| buf.len()).sum();
        if wanted == 0 || self.closed.get() {
            return Poll::Ready(Ok(0));
        }
        let state = &self.socket.state;
        loop {
            if !state.readable() {
                state.wait_readable(cx);
                return Poll::Pending;
            }
            match socket::receive(&self.socket.fd, bufs) {
                Ok(n) => {
                    if n > 0 && n < wanted {
                        state.drained(false);
                    }
                    return Poll::Ready(Ok(n));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => state.drained(true),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(net_error(&error))),
            }
        }
    }

    fn poll_send(&self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        let empty = bufs.iter().take_while(|buf| buf.is_empty()).count();
        let bufs = &bufs[empty..bufs.len().min(empty + IOVECS_MAX)];
        let total_bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        if self.closed.get() {
            return Poll::Ready(Err(NetError::Reset));
        }
        if total_bytes == 0 {
            return Poll::Ready(Ok(0));
        }
        let state = &self.socket.state;
        loop {
            if !state.writable() {
                state.wait_writable(cx);
                return Poll::Pending;
            }
            match socket::send(&self.socket.fd, bufs) {
                Ok(n) => {
                    if n < total_bytes {
                        state.filled();
                    }
                    return Poll::Ready(Ok(n));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => state.filled(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(net_error(&error))),
            }
        }
    }

    fn shutdown(&self) {
        if !self.closed.replace(true) {
            // This fails harmlessly if the socket is no longer connected.
            let _ = self.socket.fd.shutdown(Shutdown::Both);
            self.socket.state.wake_all();
        }
    }
}
