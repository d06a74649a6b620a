//! Connections backed by two preallocated vectors each, and the mesh of a single-reactor node.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::net::NetError;
use ashlar_env::{Listener, Mesh, ReactorId, Stream};

use super::NoAllocEnv;

/// The address of both the server and its hosts.
pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4420);
/// Maximum number of bytes buffered in each direction.
const DIRECTION_BYTES: usize = 16 << 20;

/// The host's end of a connection.
pub struct Pipe {
    /// Bytes that the host has sent.
    pub to_server: RefCell<Vec<u8>>,
    /// Length of the prefix of `to_server` that the server has received.
    taken: Cell<usize>,
    /// Bytes that the server has sent.
    pub to_host: RefCell<Vec<u8>>,
}

impl Pipe {
    pub(super) fn new() -> Self {
        let direction = || RefCell::new(Vec::with_capacity(DIRECTION_BYTES));
        Self { to_server: direction(), taken: Cell::new(0), to_host: direction() }
    }
}

/// The listener of a [`NoAllocEnv`].
pub struct NoAllocListener(pub(super) NoAllocEnv);

impl Listener for NoAllocListener {
    type Accepted = usize;

    fn local_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn accept(&self) -> impl Future<Output = Result<(usize, SocketAddr), NetError>> {
        poll_fn(|_| {
            let accepted = self.0.accept();
            accepted.map_or(Poll::Pending, |number| Poll::Ready(Ok((number, ADDRESS))))
        })
    }
}

/// The server's end of a connection.
pub struct PipeEnd(pub(super) Rc<Pipe>);

impl Stream for PipeEnd {
    fn peer_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn local_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn poll_recv(&self, _: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        let (mut bytes, start) = (self.0.to_server.borrow_mut(), self.0.taken.get());
        let mut at = start;
        for buf in bufs {
            let len = buf.len().min(bytes.len() - at);
            buf[..len].copy_from_slice(&bytes[at..at + len]);
            at += len;
        }
        if at == bytes.len() {
            bytes.clear();
            self.0.taken.set(0);
        } else {
            self.0.taken.set(at);
        }
        if at == start { Poll::Pending } else { Poll::Ready(Ok(at - start)) }
    }

    fn poll_send(&self, _: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        let mut bytes = self.0.to_host.borrow_mut();
        let before = bytes.len();
        for buf in bufs {
            // Never grow the vector: that allocation would be attributed to the server.
            let free_bytes = bytes.capacity() - bytes.len();
            bytes.extend_from_slice(&buf[..buf.len().min(free_bytes)]);
        }
        if bytes.len() == before { Poll::Pending } else { Poll::Ready(Ok(bytes.len() - before)) }
    }

    fn shutdown(&self) {}
}

/// The mesh of a single-reactor node, which never carries a message.
#[derive(Clone)]
pub struct SingleReactorMesh;

impl SingleReactorMesh {
    /// The only reactor.
    pub const HERE: ReactorId = ReactorId(0);
}

impl<M: Send + 'static> Mesh<M> for SingleReactorMesh {
    fn local_id(&self) -> ReactorId {
        Self::HERE
    }

    fn reactors(&self) -> u16 {
        1
    }

    fn try_send(&self, _: ReactorId, message: M) -> Result<(), M> {
        Err(message)
    }

    fn poll_capacity(&self, _: &mut Context<'_>, _: ReactorId) -> Poll<()> {
        Poll::Pending
    }

    fn poll_recv(&self, _: &mut Context<'_>) -> Poll<(ReactorId, M)> {
        Poll::Pending
    }
}
