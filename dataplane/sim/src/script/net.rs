//! Connections in memory, and the mesh of a single-reactor node.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{IoSlice, IoSliceMut, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use ashlar_env::net::NetError;
use ashlar_env::{Mesh, ReactorId, Stream};

/// The server's listening address, and the source address of all hosts.
pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4420);

pub(super) fn wake(waker: &RefCell<Option<Waker>>) {
    if let Some(waker) = waker.borrow_mut().take() {
        waker.wake();
    }
}

/// The host's end of a connection.
#[derive(Default)]
pub struct Pipe {
    to_server: RefCell<VecDeque<u8>>,
    /// Bytes that the server has sent.
    pub to_host: RefCell<Vec<u8>>,
    /// The pipe that receives these bytes instead, if the code under test has both ends.
    pub(super) peer: RefCell<Weak<Pipe>>,
    system_calls: Rc<Cell<u64>>,
    /// Maximum number of bytes per receive call of the server; 0 for no limit.
    pub piece: Cell<usize>,
    /// Bytes the server may still send.
    pub window: Cell<usize>,
    finished: Cell<bool>,
    broken: Cell<bool>,
    closed: Cell<bool>,
    receiver: RefCell<Option<Waker>>,
    sender: RefCell<Option<Waker>>,
    /// The largest buffer space, in bytes, that the server has passed to one receive call.
    pub recv_capacity_max: Cell<usize>,
}

impl Pipe {
    pub(super) fn new(system_calls: &Rc<Cell<u64>>, capacity_bytes: usize) -> Rc<Self> {
        Rc::new(Self {
            to_server: VecDeque::with_capacity(capacity_bytes).into(),
            to_host: Vec::with_capacity(capacity_bytes).into(),
            system_calls: Rc::clone(system_calls),
            window: Cell::new(usize::MAX),
            ..Self::default()
        })
    }

    /// Sends bytes to the server.
    pub fn send(&self, bytes: &[u8]) {
        if !self.finished.get() {
            self.to_server.borrow_mut().extend(bytes);
            wake(&self.receiver);
        }
    }

    /// Takes the bytes that the server has sent.
    pub fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.to_host.borrow_mut())
    }

    /// Opens the host's receive window by `bytes`.
    pub fn open(&self, bytes: usize) {
        self.window.set(self.window.get().saturating_add(bytes));
        wake(&self.sender);
    }

    /// Closes the host's sending direction (FIN).
    pub fn finish(&self) {
        self.finished.set(true);
        wake(&self.receiver);
    }

    /// Resets the connection (RST).
    pub fn reset(&self) {
        self.broken.set(true);
        wake(&self.receiver);
        wake(&self.sender);
    }

    /// Returns true if the server has closed or dropped the connection.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }
}

/// The server's end of a connection.
pub struct PipeEnd(pub(super) Rc<Pipe>);

impl Drop for PipeEnd {
    fn drop(&mut self) {
        self.0.closed.set(true);
    }
}

impl Stream for PipeEnd {
    fn peer_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn local_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        let pipe = &*self.0;
        if pipe.broken.get() || pipe.closed.get() {
            return Poll::Ready(Err(NetError::Reset));
        }
        let capacity: usize = bufs.iter().map(|buf| buf.len()).sum();
        pipe.recv_capacity_max.set(pipe.recv_capacity_max.get().max(capacity));
        let mut bytes = pipe.to_server.borrow_mut();
        if bytes.is_empty() && !pipe.finished.get() && capacity > 0 {
            *pipe.receiver.borrow_mut() = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let limit = if pipe.piece.get() == 0 { usize::MAX } else { pipe.piece.get() };
        let mut taken = 0;
        for buf in bufs {
            let len = buf.len().min(bytes.len()).min(limit - taken);
            bytes.read_exact(&mut buf[..len]).expect("the bytes are there");
            taken += len;
        }
        pipe.system_calls.update(|count| count + u64::from(taken > 0));
        Poll::Ready(Ok(taken))
    }

    fn poll_send(&self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        let pipe = &*self.0;
        if pipe.broken.get() || pipe.closed.get() {
            return Poll::Ready(Err(NetError::Reset));
        }
        let mut sent = 0;
        let peer = pipe.peer.borrow().upgrade();
        for buf in bufs {
            let len = buf.len().min(pipe.window.get() - sent);
            match &peer {
                Some(peer) => peer.send(&buf[..len]),
                None => pipe.to_host.borrow_mut().extend_from_slice(&buf[..len]),
            }
            sent += len;
        }
        pipe.system_calls.update(|count| count + 1);
        if sent == 0 && bufs.iter().any(|buf| !buf.is_empty()) {
            *pipe.sender.borrow_mut() = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if pipe.window.get() != usize::MAX {
            pipe.window.set(pipe.window.get() - sent);
        }
        Poll::Ready(Ok(sent))
    }

    fn shutdown(&self) {
        self.0.closed.set(true);
    }
}

/// The mesh of a single-reactor node. It is never used to send.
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
