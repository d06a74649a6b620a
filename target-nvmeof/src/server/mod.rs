//! Connects the sans-IO parts to the environment. It moves bytes and messages, and makes no protocol
//! decisions.
//!
//! There is one [`Server`] per reactor. One reactor accepts connections and distributes them round-robin. The
//! [`ControllerManager`](crate::controller_manager::ControllerManager) lives on one reactor; connections
//! reach it by messages. Each connection is one task that owns its socket or queue pair, its
//! [transport](crate::transport::QueueTransport) and its in-flight operations.

mod batch;
mod connection;
pub mod exports;
mod io_queue;
mod manager_task;
pub mod message;
mod rdma;
mod split;
mod tcp;
mod tls;
mod usage;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::Env;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::net::{Net, NetError};
use ashlar_env::rejection::RejectionCallback;
use ashlar_env::reservation::Notice;
use ashlar_env::time_slice::TimeSlicer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Volume;
use ashlar_target_common::admission::ConnectionLimiter;
pub use ashlar_target_common::confirmation::Confirmation;
use ashlar_target_common::dispatcher::{Dispatcher, NewConnection};
pub use ashlar_target_common::stats;

use crate::controller_manager::{ControllerReport, ManagerConfig};
use crate::limits::Limits;
use crate::view::Targets;
use exports::Exports;
use manager_task::ManagerTask;
use message::{Message, Reply, Request, Routed};
use stats::{IoStats, VolumeStats};
use tls::Handshakes;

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
    dispatcher: Rc<Dispatcher<E, M, X, Routed, Reply>>,
    limits: Limits,
    manager_reactor: ReactorId,
    manager: Option<ManagerTask>,
    exports: Exports<V>,
    handshakes: Handshakes,
    notice_forwarder: RefCell<Option<NoticeForwarder>>,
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
    /// Creates the target on the reactor of `env`. Pass `manager` only on reactor `manager_reactor`, which
    /// runs the controller manager.
    pub fn new(
        env: E,
        mesh: X,
        limits: Limits,
        manager_reactor: ReactorId,
        manager: Option<ManagerConfig>,
    ) -> Self {
        let limiter = ConnectionLimiter::new(limits.connections_max, limits.unauthenticated_per_address_max);
        let dispatcher = Dispatcher::new(env.clone(), mesh, limiter);
        let manager = manager.map(|config| ManagerTask::new(config, env.now()));
        let server = Self {
            inner: Rc::new(Inner {
                env: env.clone(),
                dispatcher,
                limits,
                manager_reactor,
                manager,
                exports: Exports::new(),
                handshakes: Handshakes::default(),
                notice_forwarder: RefCell::default(),
            }),
        };
        if server.inner.manager.is_some() {
            env.spawn(server.clone().run_timers());
        }
        server
    }

    /// Returns this reactor's I/O counters.
    #[must_use]
    pub fn stats(&self) -> Arc<IoStats> {
        Arc::clone(self.inner.dispatcher.stats())
    }

    /// Makes new connections share time slices with the connections of other servers that use the same
    /// `time_slicer`.
    pub fn set_time_slicer(&self, time_slicer: &TimeSlicer) {
        self.inner.dispatcher.set_time_slicer(time_slicer);
    }

    /// Sets the callback for rejected Connect commands on this reactor.
    pub fn on_rejection(&self, callback: RejectionCallback) {
        self.inner.dispatcher.on_rejection(callback);
    }

    /// Applies a configuration. `open` returns this reactor's handle for a volume. Other tasks run between
    /// slices of the volumes, but calls must not overlap.
    pub async fn set_targets(&self, targets: &Arc<Targets>, open: impl Fn(VolumeId) -> Option<V>) {
        self.inner.exports.update(targets, open).await;
        self.inner.handshakes.set_targets(targets);
        self.with_manager(|manager, now| manager.set_targets(Arc::clone(targets), now));
    }

    /// Returns the live controllers, or an empty list if the controller manager is on another reactor.
    #[must_use]
    pub fn controllers(&self) -> Vec<ControllerReport> {
        self.inner.manager.as_ref().map(ManagerTask::report).unwrap_or_default()
    }

    /// Returns the per-volume I/O counters of this reactor.
    #[must_use]
    pub fn volume_stats(&self) -> &VolumeStats {
        self.inner.exports.stats()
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
        self.inner.dispatcher.connections()
    }

    /// Listens for NVMe/TCP on `address`, starts accepting connections and returns the bound address.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, NetError> {
        let server = self.clone();
        self.inner.dispatcher.listen(address, move |new| server.spawn_connection(new))
    }

    /// Stops accepting, and closes each connection on this reactor once its in-flight commands have
    /// completed.
    pub fn drain(&self) {
        self.inner.dispatcher.stop_accepting();
        self.inner.dispatcher.broadcast(|| Reply::Close);
    }

    /// Handles a message for the target from the mesh.
    pub fn deliver(&self, message: Message<Accepted<E>>) {
        match self.inner.dispatcher.deliver(message, |new| self.spawn_connection(new)) {
            Some(Routed::Manager(request)) => self.handle_request(request),
            Some(Routed::Rdma(admitted, permit)) => self.adopt_rdma(admitted.0, admitted.1, permit),
            None => {}
        }
    }

    fn spawn_connection(&self, new: NewConnection<E::Stream, Reply>) {
        self.inner.env.spawn(tcp::serve(self.clone(), new));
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

    /// Sends a request to the controller manager.
    fn request(&self, request: Request) {
        if self.inner.manager.is_some() {
            self.handle_request(request);
        } else {
            self.inner.dispatcher.send_request(self.inner.manager_reactor, Routed::Manager(request));
        }
    }
}
