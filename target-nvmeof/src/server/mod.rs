//! Connects the sans-IO parts to the environment. It moves bytes and messages, and makes no protocol
//! decisions.
//!
//! There is one [`Server`] per reactor. One reactor accepts connections and distributes them round-robin. The
//! [`ControllerManager`](crate::controller_manager::ControllerManager) lives on one reactor; connections reach it by messages. Each connection is one
//! task that owns its socket, its [`Transport`](crate::transport::Transport) and its in-flight operations.

pub mod admission;
mod connection;
pub mod exports;
mod io_queue;
mod manager_task;
pub mod message;
mod outbox;
mod parts;
pub mod stats;
mod usage;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::counts::VolumeCounts;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::net::{Listener, Net, NetError};
use ashlar_env::rejection::{Rejection, RejectionCallback, RejectionReporter};
use ashlar_env::reservation::Notice;
use ashlar_env::time_slice::TimeSlicer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Volume;

use crate::controller_manager::{ConnectionId, ControllerReport, ManagerConfig};
use crate::limits::Limits;
use crate::view::Targets;
use admission::{Admission, Ticket};
use connection::Inbox;
use exports::Exports;
use manager_task::ManagerTask;
use message::{Message, Reply, Request};
use outbox::Outbox;
use stats::IoStats;

/// Backoff of the acceptor when the process is out of file descriptors.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(100);

/// The target on one reactor. Clones share the same state.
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
    manager_reactor: ReactorId,
    manager: Option<ManagerTask>,
    exports: Exports<V>,
    connections: RefCell<BTreeMap<u64, Rc<Inbox>>>,
    next_number: Cell<u64>,
    admission: RefCell<Admission>,
    next_reactor: Cell<u16>,
    draining: Cell<bool>,
    stats: Arc<IoStats>,
    notice_forwarder: RefCell<Option<NoticeForwarder>>,
    on_rejection: RejectionReporter,
    turns: RefCell<TimeSlicer>,
}

/// Forwards reservation notices to the targets of other protocols.
type NoticeForwarder = Rc<dyn Fn(&[Notice])>;

type Accepted<E> = <E as Net>::Accepted;

impl<E, V, M, X> Server<E, V, M, X>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    /// Creates the target on the reactor of `env`. Pass `manager` only on reactor `manager_reactor`, which runs the controller manager.
    pub fn new(
        env: E,
        mesh: X,
        limits: Limits,
        manager_reactor: ReactorId,
        manager: Option<ManagerConfig>,
    ) -> Self {
        let outbox = Outbox::new(mesh, &env);
        let manager = manager.map(|config| ManagerTask::new(config, env.now()));
        let admission = RefCell::new(Admission::new(&limits));
        let server = Self {
            inner: Rc::new(Inner {
                env: env.clone(),
                outbox,
                limits,
                manager_reactor,
                manager,
                exports: Exports::new(),
                connections: RefCell::default(),
                next_number: Cell::new(1),
                admission,
                next_reactor: Cell::new(0),
                draining: Cell::new(false),
                stats: Arc::default(),
                notice_forwarder: RefCell::default(),
                on_rejection: RejectionReporter::default(),
                turns: RefCell::default(),
            }),
        };
        if server.inner.manager.is_some() {
            env.spawn(server.clone().tick());
        }
        server
    }

    /// Returns this reactor's I/O counters.
    #[must_use]
    pub fn stats(&self) -> Arc<IoStats> {
        Arc::clone(&self.inner.stats)
    }

    /// Makes new connections share time slices with the connections of other servers that use the same
    /// `turns`.
    pub fn set_time_slicer(&self, turns: &TimeSlicer) {
        self.inner.turns.replace(turns.clone());
    }

    /// Sets the callback for rejected Connect commands on this reactor.
    pub fn on_rejection(&self, callback: RejectionCallback) {
        self.inner.on_rejection.set(callback);
    }

    /// Applies a configuration. `open` returns this reactor's handle for a volume.
    pub fn set_targets(&self, targets: &Arc<Targets>, open: impl Fn(VolumeId) -> Option<V>) {
        self.inner.exports.update(targets, open);
        self.with_manager(|manager, now| manager.set_targets(Arc::clone(targets), now));
    }

    /// Returns the live controllers, or an empty list if the controller manager is on another reactor.
    #[must_use]
    pub fn controllers(&self) -> Vec<ControllerReport> {
        self.inner.manager.as_ref().map(ManagerTask::report).unwrap_or_default()
    }

    /// Returns the per-volume I/O counters of this reactor.
    #[must_use]
    pub fn volume_counts(&self) -> Vec<(VolumeId, VolumeCounts)> {
        self.inner.exports.counts()
    }

    /// Drops the counters of a deleted volume that no subsystem exports any more.
    pub fn forget_volume(&self, volume: VolumeId) {
        self.inner.exports.forget(volume);
        self.with_manager(|manager, _| manager.forget_volume(volume));
    }

    /// Sets the callback that forwards this reactor's reservation notices to the hosts of other protocols. It
    /// must not block.
    pub fn set_notice_forwarder(&self, notice_forwarder: impl Fn(&[Notice]) + 'static) {
        self.inner.notice_forwarder.replace(Some(Rc::new(notice_forwarder)));
    }

    /// Notifies NVMe hosts of reservation changes made through another protocol. Ignores notices for unknown
    /// hosts.
    pub fn notify(&self, notices: &[Notice]) {
        self.request(Request::Notices(notices.into()));
    }

    /// Returns the number of connections on this reactor.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.inner.connections.borrow().len()
    }

    /// Listens on `address`, starts accepting connections and returns the bound address.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, NetError> {
        let listener = self.inner.env.listen(address)?;
        let address = listener.local_addr();
        self.inner.env.spawn(self.clone().accept(listener));
        Ok(address)
    }

    /// Stops accepting, and closes each connection on this reactor once its in-flight commands have
    /// completed.
    pub fn drain(&self) {
        self.inner.draining.set(true);
        for inbox in self.inner.connections.borrow().values() {
            inbox.push(Reply::Close);
        }
    }

    /// Handles a message for the target from the mesh.
    pub fn deliver(&self, message: Message<Accepted<E>>) {
        match message {
            Message::Adopt { accepted, ticket } => self.adopt(accepted, ticket),
            Message::Request(request) => self.request_arrived(request),
            Message::Reply(number, reply) => {
                if let Some(inbox) = self.inner.connections.borrow().get(&number) {
                    inbox.push(reply);
                }
            }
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

    /// Assigns an accepted connection to a reactor round-robin, or drops it if a connection limit is reached.
    fn place(&self, accepted: Accepted<E>, peer: SocketAddr, at: SocketAddr) {
        let address: IpAddr = peer.ip().to_canonical();
        let Some(ticket) = self.inner.admission.borrow_mut().admit(address) else {
            self.inner.stats.refused_connections(1);
            let why = "too many connections: in all, or from its address before Connect";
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
        let id = ConnectionId { reactor: self.inner.outbox.local_id(), number };
        let task = connection::serve(self.clone(), stream, id, ticket, inbox);
        self.inner.env.spawn(task);
    }

    /// Notifies the hosts of all protocols of reservation changes.
    fn notify_all(&self, notices: Box<[Notice]>) {
        self.forward_notices(&notices);
        self.request(Request::Notices(notices));
    }

    fn forward_notices(&self, notices: &[Notice]) {
        let notice_forwarder = self.inner.notice_forwarder.borrow().clone();
        if let Some(notice_forwarder) = notice_forwarder.filter(|_| !notices.is_empty()) {
            notice_forwarder(notices);
        }
    }

    fn forget(&self, id: ConnectionId) {
        self.inner.connections.borrow_mut().remove(&id.number);
    }

    /// Sends a request to the controller manager.
    fn request(&self, request: Request) {
        if self.inner.manager.is_some() {
            self.request_arrived(request);
        } else {
            self.inner.outbox.send(self.inner.manager_reactor, Message::Request(request).into());
        }
    }
}
