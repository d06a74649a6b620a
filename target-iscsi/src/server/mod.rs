//! Connects the sans-IO parts to the environment. It moves bytes and messages and contains no protocol logic.
//!
//! There is one [`Server`] per reactor. One reactor accepts connections and distributes them round-robin. The
//! session [`Registry`] is owned by one reactor; connections exchange messages with it at login and logout,
//! for task management, and on configuration changes. Each connection is one task that owns its socket, its
//! [`Session`](crate::session::Session) and its operations in flight.

pub mod admission;
mod commands;
mod connection;
pub mod exports;
pub mod message;
mod outbox;
pub mod registry;
pub mod stats;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use ashlar_env::counts::VolumeCounts;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::net::{Listener, Net, NetError};
use ashlar_env::rejection::{Rejection, RejectionCallback, RejectionReporter};
use ashlar_env::time_slice::TimeSlicer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Volume;
use ashlar_env::{BufPool, Env};

use crate::limits::Limits;
use crate::scsi::Shared;
use crate::scsi::copy::env::CopyEnv;
use crate::scsi::units::ChangeGroup;
use crate::view::Targets;
use admission::{Admission, Ticket};
use exports::Exports;
use message::{ConnectionId, Message, Reply, Request};
use outbox::Outbox;
use registry::Registry;
pub use registry::SessionReport;
use stats::IoStats;

/// How long the acceptor waits when the process is out of descriptors.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(100);

/// The iSCSI target on one reactor. Clones share the same state.
///
/// `M` is the node's message type, which includes the target's messages; `X` is the mesh that carries it.
pub struct Server<E: Env, V: Volume, M, X> {
    inner: Rc<Inner<E, V, M, X>>,
}

impl<E: Env, V: Volume, M, X> Clone for Server<E, V, M, X> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<E: Env, V: Volume, M, X> {
    env: E,
    outbox: Outbox<M, X>,
    limits: Limits,
    /// The pool for the first bursts of writes that wait for an R2T.
    first_bursts: BufPool,
    registry_at: ReactorId,
    registry: Option<RefCell<Registry>>,
    exports: Exports<V>,
    connections: RefCell<BTreeMap<u64, Rc<Inbox>>>,
    next_number: Cell<u64>,
    admission: RefCell<Admission>,
    next_reactor: Cell<u16>,
    draining: Cell<bool>,
    stats: Arc<IoStats>,
    on_rejection: RejectionReporter,
    turns: RefCell<TimeSlicer>,
}

type Accepted<E> = <E as Net>::Accepted;

/// The queue of replies for a connection.
#[derive(Default)]
struct Inbox {
    replies: RefCell<VecDeque<Reply>>,
    waker: RefCell<Option<Waker>>,
}

impl Inbox {
    fn push(&self, reply: Reply) {
        self.replies.borrow_mut().push_back(reply);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    fn listen(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }

    fn pop(&self) -> Option<Reply> {
        self.replies.borrow_mut().pop_front()
    }
}

impl<E, V, M, X> Server<E, V, M, X>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    /// Creates the target on the reactor of `env`. Reactor `registry_at` owns the session registry. All
    /// reactors of the node must use the same `shared`. Session numbers start at `first_session`, which must
    /// exceed all numbers used before the node's last restart.
    pub fn new(
        env: E,
        mesh: X,
        limits: Limits,
        registry_at: ReactorId,
        shared: Arc<Shared>,
        first_session: u64,
    ) -> Self {
        let outbox = Outbox::new(mesh, &env);
        let here = outbox.local_id() == registry_at;
        let registry = here.then(|| RefCell::new(Registry::new(&limits, first_session)));
        let admission = RefCell::new(Admission::new(&limits));
        let exports = Exports::new(shared, CopyEnv::of(&env));
        Self {
            inner: Rc::new(Inner {
                first_bursts: env.pool(limits.first_burst_plan()),
                env,
                outbox,
                limits,
                registry_at,
                registry,
                exports,
                connections: RefCell::default(),
                next_number: Cell::new(1),
                admission,
                next_reactor: Cell::new(0),
                draining: Cell::new(false),
                stats: Arc::default(),
                on_rejection: RejectionReporter::default(),
                turns: RefCell::default(),
            }),
        }
    }

    /// Returns this reactor's I/O counters.
    #[must_use]
    pub fn stats(&self) -> Arc<IoStats> {
        Arc::clone(&self.inner.stats)
    }

    /// Sets the callback with which SET TARGET PORT GROUPS requests state changes. Call this before any
    /// target exists. Without it, only the current states can be requested.
    pub fn on_change_group(&self, callback: ChangeGroup) {
        self.inner.exports.on_change_group(callback);
    }

    /// Makes new connections share time slices with all other connections that use `turns`.
    pub fn set_time_slicer(&self, turns: &TimeSlicer) {
        self.inner.turns.replace(turns.clone());
    }

    /// Sets the callback for failed logins on this reactor.
    pub fn on_rejection(&self, callback: RejectionCallback) {
        self.inner.on_rejection.set(callback);
    }

    /// Applies a configuration. `open` returns this reactor's handle for a volume.
    pub fn set_targets(&self, targets: &Arc<Targets>, open: impl Fn(VolumeId) -> Option<V>) {
        self.inner.exports.update(targets, open);
        if let Some(registry) = &self.inner.registry {
            registry.borrow_mut().set_targets(Arc::clone(targets));
        }
        self.deliver_replies();
        self.broadcast(|| Reply::Configured);
    }

    /// Returns the node's sessions if this reactor owns the registry, else an empty list.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionReport> {
        self.inner.registry.as_ref().map(|registry| registry.borrow().report()).unwrap_or_default()
    }

    /// Returns the per-volume I/O counts of this reactor's sessions.
    #[must_use]
    pub fn volume_counts(&self) -> Vec<(VolumeId, VolumeCounts)> {
        self.inner.exports.counts()
    }

    /// Drops the counters of a deleted volume that no target exports any more.
    pub fn forget_volume(&self, volume: VolumeId) {
        self.inner.exports.forget(volume);
    }

    /// Returns the number of connections that this reactor serves.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.inner.connections.borrow().len()
    }

    /// Listens at `address` and starts accepting connections. Returns the bound address.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, NetError> {
        let listener = self.inner.env.listen(address)?;
        let address = listener.local_addr();
        self.inner.env.spawn(self.clone().accept(listener));
        Ok(address)
    }

    /// Stops accepting and asks initiators to log out. Each connection on this reactor closes once its
    /// operations in flight have completed.
    pub fn drain(&self) {
        self.inner.draining.set(true);
        self.broadcast(|| Reply::Drain);
    }

    fn broadcast(&self, what: impl Fn() -> Reply) {
        for inbox in self.inner.connections.borrow().values() {
            inbox.push(what());
        }
    }

    /// Handles a message that the mesh delivered for the target.
    pub fn deliver(&self, message: Message<Accepted<E>>) {
        match message {
            Message::Adopt { accepted, ticket } => self.adopt(accepted, ticket),
            Message::Request(from, request) => self.request(from, request),
            Message::Reply(number, reply) => self.reply_here(number, reply),
        }
    }

    fn reply_here(&self, number: u64, reply: Reply) {
        if let Some(inbox) = self.inner.connections.borrow().get(&number) {
            inbox.push(reply);
        }
    }

    async fn accept(self, listener: E::Listener) {
        while !self.inner.draining.get() {
            match listener.accept().await {
                Ok((accepted, peer)) => self.place(accepted, peer, listener.local_addr()),
                Err(_) => {
                    let pause = self.inner.env.now().plus(EXHAUSTED_PAUSE);
                    self.inner.env.sleep_until(pause).await;
                }
            }
        }
    }

    /// Assigns an accepted connection to the next reactor round-robin, or drops it if a limit has been
    /// reached.
    fn place(&self, accepted: Accepted<E>, peer: SocketAddr, at: SocketAddr) {
        let address: IpAddr = peer.ip().to_canonical();
        let Some(ticket) = self.inner.admission.borrow_mut().admit(address) else {
            self.inner.stats.refused_connections(1);
            let why = "too many connections: in all, or from its address before login";
            let (host, target) = (String::new(), String::new());
            self.inner.on_rejection.report(&Rejection { host, target, peer, local: at, reason: why });
            return;
        };
        let to = ReactorId(self.inner.next_reactor.get() % self.inner.outbox.reactors());
        self.inner.next_reactor.set(to.0 + 1);
        if to == self.inner.outbox.local_id() {
            self.adopt(accepted, ticket);
        } else {
            self.inner.outbox.send(to, Message::Adopt { accepted, ticket }.into());
        }
    }

    fn adopt(&self, accepted: Accepted<E>, ticket: Ticket) {
        if self.inner.draining.get() {
            return;
        }
        let Ok(stream) = self.inner.env.adopt(accepted) else { return };
        let number = self.inner.next_number.get();
        self.inner.next_number.set(number + 1);
        let inbox = Rc::new(Inbox::default());
        self.inner.connections.borrow_mut().insert(number, Rc::clone(&inbox));
        self.inner.stats.accepted_connections(1);
        let id = ConnectionId { reactor: self.inner.outbox.local_id(), number };
        self.inner.env.spawn(connection::serve(self.clone(), stream, id, ticket, inbox));
    }

    fn forget(&self, id: ConnectionId) {
        self.inner.connections.borrow_mut().remove(&id.number);
    }

    /// Sends a request to the registry.
    fn request(&self, from: ConnectionId, request: Request) {
        match &self.inner.registry {
            Some(registry) => {
                registry.borrow_mut().request(from, request, self.inner.env.now());
                self.deliver_replies();
            }
            None => self.inner.outbox.send(self.inner.registry_at, Message::Request(from, request).into()),
        }
    }

    /// Delivers the registry's pending replies to their connections.
    fn deliver_replies(&self) {
        let Some(registry) = &self.inner.registry else { return };
        while let Some((to, reply)) = registry.borrow_mut().poll_effect() {
            if to.reactor == self.inner.outbox.local_id() {
                self.reply_here(to.number, reply);
            } else {
                self.inner.outbox.send(to.reactor, Message::Reply(to.number, reply).into());
            }
        }
    }
}
