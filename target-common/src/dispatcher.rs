//! Accepts connections, distributes them across the reactors, and routes messages to them.
//!
//! Each target has one [`Dispatcher`] per reactor. One reactor accepts connections and assigns them
//! round-robin; a connection then stays on its reactor. Connections send requests to the reactor that owns
//! the protocol's node-wide state, and receive the replies through their [`Inbox`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::net::{Listener, NetError};
use ashlar_env::rejection::{Rejection, RejectionCallback, RejectionReporter};
use ashlar_env::time_slice::{SliceHandle, TimeSlicer};

use crate::admission::{ConnectionLimiter, ConnectionPermit};
use crate::inbox::Inbox;
use crate::outbox::Outbox;
use crate::stats::{IoCounts, IoStats};

/// Delay after a failed accept, typically because the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Identifies a connection of one target; unique until the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId {
    /// The reactor that serves the connection.
    pub reactor: ReactorId,
    /// Sequence number on that reactor, never reused.
    pub number: u64,
}

/// A message between two reactors. `A` is an accepted socket; `Q` and `R` are the protocol's request and
/// reply types.
pub enum Message<A, Q, R> {
    /// Hands an accepted connection to the reactor that will serve it.
    Adopt {
        /// The accepted socket.
        accepted: A,
        /// Its share of the connection limits.
        permit: ConnectionPermit,
    },
    /// A request to the reactor that owns the protocol's node-wide state.
    Request(Q),
    /// A reply to a connection, addressed by [`ConnectionId::number`].
    Reply(u64, R),
}

/// A connection that this reactor must now serve. Call [`Dispatcher::remove`] when it has closed.
pub struct NewConnection<S, R> {
    /// The connection's identifier.
    pub id: ConnectionId,
    /// The socket.
    pub stream: S,
    /// The connection's share of the connection limits.
    pub permit: ConnectionPermit,
    /// Receives the replies addressed to `id`, and broadcasts.
    pub inbox: Rc<Inbox<R>>,
}

/// The connections of one target on one reactor.
///
/// `M` is the node's message type, which includes [`Message`]; `X` is the mesh that carries it. `Q` and `R`
/// are the protocol's request and reply types.
pub struct Dispatcher<E, M, X, Q, R> {
    env: E,
    outbox: Outbox<M, X>,
    limiter: RefCell<ConnectionLimiter>,
    inboxes: RefCell<BTreeMap<u64, Rc<Inbox<R>>>>,
    next_number: Cell<u64>,
    next_reactor: Cell<u16>,
    accepting: Cell<bool>,
    stats: Arc<IoStats>,
    rejections: RejectionReporter,
    time_slicer: RefCell<TimeSlicer>,
    request_type: PhantomData<fn(Q)>,
}

impl<E, M, X, Q, R> Dispatcher<E, M, X, Q, R>
where
    E: Env,
    M: From<Message<E::Accepted, Q, R>> + Send + 'static,
    X: Mesh<M>,
    Q: 'static,
    R: 'static,
{
    /// Creates the dispatcher for the reactor of `env`.
    pub fn new(env: E, mesh: X, limiter: ConnectionLimiter) -> Rc<Self> {
        Rc::new(Self {
            outbox: Outbox::new(mesh, &env),
            env,
            limiter: RefCell::new(limiter),
            inboxes: RefCell::default(),
            next_number: Cell::new(1),
            next_reactor: Cell::new(0),
            accepting: Cell::new(true),
            stats: Arc::default(),
            rejections: RejectionReporter::default(),
            time_slicer: RefCell::default(),
            request_type: PhantomData,
        })
    }

    /// Returns the local reactor's ID.
    pub fn local_id(&self) -> ReactorId {
        self.outbox.local_id()
    }

    /// Returns this reactor's I/O counters.
    pub fn stats(&self) -> &Arc<IoStats> {
        &self.stats
    }

    /// Returns the number of connections on this reactor.
    pub fn connections(&self) -> usize {
        self.inboxes.borrow().len()
    }

    /// Makes new connections share time slices with all other connections that use `time_slicer`.
    pub fn set_time_slicer(&self, time_slicer: &TimeSlicer) {
        self.time_slicer.replace(time_slicer.clone());
    }

    /// Registers a connection with the time slicer.
    pub fn slice_handle(&self) -> SliceHandle {
        self.time_slicer.borrow().register()
    }

    /// Sets the callback for hosts that this reactor rejects.
    pub fn on_rejection(&self, callback: RejectionCallback) {
        self.rejections.set(callback);
    }

    /// Reports a rejected host to the callback, if one is set.
    pub fn report_rejection(&self, rejection: &Rejection) {
        self.rejections.report(rejection);
    }

    /// Listens on `address` and spawns the accept loop, which calls `serve` with each connection that it
    /// assigns to this reactor. Returns the bound address.
    ///
    /// # Errors
    /// [`NetError::CannotListen`] if the address cannot be bound.
    pub fn listen(
        self: &Rc<Self>,
        address: SocketAddr,
        serve: impl Fn(NewConnection<E::Stream, R>) + 'static,
    ) -> Result<SocketAddr, NetError> {
        let listener = self.env.listen(address)?;
        let address = listener.local_addr();
        self.env.spawn(Rc::clone(self).accept(listener, serve));
        Ok(address)
    }

    /// Stops accepting connections, and drops those that other reactors still hand over.
    pub fn stop_accepting(&self) {
        self.accepting.set(false);
    }

    /// Returns false after [`Self::stop_accepting`].
    pub fn is_accepting(&self) -> bool {
        self.accepting.get()
    }

    /// Handles a message from the mesh. Calls `serve` with a connection that is handed over, and returns a
    /// request for the caller to execute.
    pub fn deliver(
        &self,
        message: Message<E::Accepted, Q, R>,
        serve: impl Fn(NewConnection<E::Stream, R>),
    ) -> Option<Q> {
        match message {
            Message::Adopt { accepted, permit } => self.adopt(accepted, permit, &serve),
            Message::Request(request) => return Some(request),
            Message::Reply(number, reply) => self.reply_locally(number, reply),
        }
        None
    }

    /// Sends a request to another reactor.
    pub fn send_request(&self, to: ReactorId, request: Q) {
        self.outbox.send(to, Message::Request(request).into());
    }

    /// Sends a reply to a connection on any reactor. The reply is dropped if the connection has closed.
    pub fn reply(&self, to: ConnectionId, reply: R) {
        if to.reactor == self.local_id() {
            self.reply_locally(to.number, reply);
        } else {
            self.outbox.send(to.reactor, Message::Reply(to.number, reply).into());
        }
    }

    /// Sends the result of `reply` to each connection on this reactor.
    pub fn broadcast(&self, reply: impl Fn() -> R) {
        for inbox in self.inboxes.borrow().values() {
            inbox.push(reply());
        }
    }

    /// Removes a closed connection of this reactor.
    pub fn remove(&self, id: ConnectionId) {
        self.inboxes.borrow_mut().remove(&id.number);
    }

    fn reply_locally(&self, number: u64, reply: R) {
        if let Some(inbox) = self.inboxes.borrow().get(&number) {
            inbox.push(reply);
        }
    }

    async fn accept(self: Rc<Self>, listener: E::Listener, serve: impl Fn(NewConnection<E::Stream, R>)) {
        while self.accepting.get() {
            match listener.accept().await {
                Ok((accepted, peer)) => self.assign(accepted, peer, listener.local_addr(), &serve),
                Err(_) => self.env.sleep_until(self.env.now().plus(ACCEPT_BACKOFF)).await,
            }
        }
    }

    /// Assigns an accepted connection to the next reactor, or drops it if a limit has been reached.
    fn assign(
        &self,
        accepted: E::Accepted,
        peer: SocketAddr,
        local: SocketAddr,
        serve: &impl Fn(NewConnection<E::Stream, R>),
    ) {
        let Some((to, permit)) = self.admit(peer, local, false) else { return };
        if to == self.local_id() {
            self.adopt(accepted, permit, serve);
        } else {
            self.outbox.send(to, Message::Adopt { accepted, permit }.into());
        }
    }

    /// Returns the reactor that is to serve a new connection, and the connection's share of the limits. Reports the
    /// connection as rejected if a limit has been reached.
    pub fn admit(
        &self,
        peer: SocketAddr,
        local: SocketAddr,
        is_rdma: bool,
    ) -> Option<(ReactorId, ConnectionPermit)> {
        let (permit, reason) = if is_rdma {
            let reason = "too many connections in total, or too many unauthenticated ones over RDMA";
            (self.limiter.borrow_mut().admit_rdma(self.env.now()), reason)
        } else {
            let reason = "too many connections in total, or too many unauthenticated ones from this address";
            (self.limiter.borrow_mut().admit(peer.ip().to_canonical()), reason)
        };
        let Some(permit) = permit else {
            self.stats.add(&IoCounts { refused: 1, ..IoCounts::default() });
            let host = String::new();
            let target = String::new();
            self.report_rejection(&Rejection { host, target, peer, local, is_rdma, reason });
            return None;
        };
        let to = ReactorId(self.next_reactor.get() % self.outbox.reactors());
        self.next_reactor.set(to.0 + 1);
        Some((to, permit))
    }

    fn adopt(
        &self,
        accepted: E::Accepted,
        permit: ConnectionPermit,
        serve: &impl Fn(NewConnection<E::Stream, R>),
    ) {
        if self.accepting.get()
            && let Ok(stream) = self.env.adopt(accepted)
        {
            serve(self.register(stream, permit));
        }
    }

    /// Adds an admitted connection to those of this reactor.
    pub fn register<S>(&self, stream: S, permit: ConnectionPermit) -> NewConnection<S, R> {
        let number = self.next_number.get();
        self.next_number.set(number + 1);
        let inbox = Rc::new(Inbox::default());
        self.inboxes.borrow_mut().insert(number, Rc::clone(&inbox));
        self.stats.add(&IoCounts { connections: 1, ..IoCounts::default() });
        NewConnection { id: ConnectionId { reactor: self.local_id(), number }, stream, permit, inbox }
    }
}
