//! Connects the sans-IO parts to the environment. It moves bytes and messages and contains no protocol logic.
//!
//! There is one [`Server`] per reactor. One reactor accepts connections and distributes them round-robin. The
//! session [`Registry`] is owned by one reactor; connections exchange messages with it at login and logout,
//! for task management, and on configuration changes. Each connection is one task that owns its socket, its
//! [`Session`](crate::session::Session) and its operations in flight.

mod commands;
mod connection;
pub mod exports;
pub mod message;
pub mod registry;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::net::{Net, NetError};
use ashlar_env::rejection::RejectionCallback;
use ashlar_env::sync::WaitList;
use ashlar_env::time_slice::TimeSlicer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Volume;
use ashlar_env::{BufPool, Env};
use ashlar_target_common::admission::ConnectionLimiter;
use ashlar_target_common::confirmation::{self, Confirmation};
use ashlar_target_common::dispatcher::{Dispatcher, NewConnection};
pub use ashlar_target_common::stats;

use crate::limits::Limits;
use crate::scsi::Shared;
use crate::scsi::copy::env::CopyEnv;
use crate::scsi::units::ChangeGroup;
use crate::view::Targets;
use exports::Exports;
use message::{ConnectionId, Message, Reply, Request, RoutedRequest};
use registry::Registry;
pub use registry::SessionReport;
use stats::{IoStats, VolumeStats};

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
    dispatcher: Rc<Dispatcher<E, M, X, RoutedRequest, Reply>>,
    limits: Limits,
    /// The pool for the first bursts of writes that wait for an R2T.
    first_bursts: BufPool,
    registry_reactor: ReactorId,
    registry: Option<RefCell<Registry>>,
    /// The tasks that wait for a confirmation.
    confirmations: WaitList,
    exports: Exports<V>,
}

type Accepted<E> = <E as Net>::Accepted;

impl<E, V, M, X> Server<E, V, M, X>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    /// Creates the target on the reactor of `env`. Reactor `registry_reactor` owns the session registry. All
    /// reactors of the node must use the same `shared`. Session numbers start at `first_session`, which must
    /// exceed all numbers used before the node's last restart.
    pub fn new(
        env: E,
        mesh: X,
        limits: Limits,
        registry_reactor: ReactorId,
        shared: Arc<Shared>,
        first_session: u64,
    ) -> Self {
        let limiter = ConnectionLimiter::new(limits.connections_max, limits.unauthenticated_per_address_max);
        let dispatcher = Dispatcher::new(env.clone(), mesh, limiter);
        let is_local = dispatcher.local_id() == registry_reactor;
        let registry = is_local.then(|| RefCell::new(Registry::new(&limits, first_session)));
        let exports = Exports::new(shared, CopyEnv::from_env(&env));
        Self {
            inner: Rc::new(Inner {
                first_bursts: env.pool(limits.first_burst_plan()),
                env,
                dispatcher,
                limits,
                registry_reactor,
                registry,
                confirmations: WaitList::default(),
                exports,
            }),
        }
    }

    /// Returns this reactor's I/O counters.
    #[must_use]
    pub fn stats(&self) -> Arc<IoStats> {
        Arc::clone(self.inner.dispatcher.stats())
    }

    /// Sets the callback with which SET TARGET PORT GROUPS requests state changes. Call this before any
    /// target exists. Without it, only the current states can be requested.
    pub fn on_change_group(&self, callback: ChangeGroup) {
        self.inner.exports.on_change_group(callback);
    }

    /// Makes new connections share time slices with all other connections that use `time_slicer`.
    pub fn set_time_slicer(&self, time_slicer: &TimeSlicer) {
        self.inner.dispatcher.set_time_slicer(time_slicer);
    }

    /// Counts sessions in `count`, which other targets may share. The number of a session is `first_session` plus the count
    /// before it. Call this before the first session begins.
    pub fn share_session_count(&self, count: Arc<AtomicU64>) {
        if let Some(registry) = &self.inner.registry {
            registry.borrow_mut().share_session_count(count);
        }
    }

    /// Sets the callback for failed logins on this reactor.
    pub fn on_rejection(&self, callback: RejectionCallback) {
        self.inner.dispatcher.on_rejection(callback);
    }

    /// Applies a configuration. `open` returns this reactor's handle for a volume. Other tasks run between
    /// slices of the volumes, but calls must not overlap.
    pub async fn set_targets(&self, targets: &Arc<Targets>, open: impl Fn(VolumeId) -> Option<V>) {
        self.inner.exports.update(targets, open).await;
        if let Some(registry) = &self.inner.registry {
            registry.borrow_mut().set_targets(Arc::clone(targets));
        }
        self.deliver_replies();
        self.inner.exports.shared().announce(targets).await;
    }

    /// Returns the node's sessions if this reactor owns the registry, else an empty list.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionReport> {
        self.inner.registry.as_ref().map(|registry| registry.borrow().report()).unwrap_or_default()
    }

    /// Finds out whether the initiator still used `session` at some moment after this call. An initiator that
    /// ignores pings cannot prove that. Only the reactor of the registry knows any session.
    pub async fn confirm(&self, session: u64) -> Confirmation {
        let Some(registry) = &self.inner.registry else { return Confirmation::Ended };
        let Some(ticket) = registry.borrow_mut().confirm(session) else { return Confirmation::Ended };
        self.deliver_replies();
        let state = || registry.borrow().confirmation(ticket);
        confirmation::outcome(&self.inner.env, &self.inner.confirmations, state).await
    }

    /// Ends `session` without completing its commands. Does nothing on any reactor but that of the registry.
    pub fn end_session(&self, session: u64) {
        if let Some(registry) = &self.inner.registry {
            registry.borrow_mut().end_session(session);
        }
        self.deliver_replies();
    }

    /// Returns the per-volume I/O counts of this reactor's sessions.
    #[must_use]
    pub fn volume_stats(&self) -> &VolumeStats {
        self.inner.exports.stats()
    }

    /// Drops the counters of a deleted volume that no target exports any more.
    pub fn forget_volume(&self, volume: VolumeId) {
        self.inner.exports.forget(volume);
    }

    /// Returns the number of connections that this reactor serves.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.inner.dispatcher.connections()
    }

    /// Listens at `address` and starts accepting connections. Returns the bound address.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, NetError> {
        let server = self.clone();
        self.inner.dispatcher.listen(address, move |new| server.spawn_connection(new))
    }

    /// Stops accepting and asks initiators to log out. Each connection on this reactor closes once its
    /// operations in flight have completed.
    pub fn drain(&self) {
        self.inner.dispatcher.stop_accepting();
        self.inner.dispatcher.broadcast(|| Reply::Drain);
    }

    /// Handles a message that the mesh delivered for the target.
    pub fn deliver(&self, message: Message<Accepted<E>>) {
        if let Some((from, request)) =
            self.inner.dispatcher.deliver(message, |new| self.spawn_connection(new))
        {
            self.request(from, request);
        }
    }

    fn spawn_connection(&self, new: NewConnection<E::Stream, Reply>) {
        self.inner.env.spawn(connection::serve(self.clone(), new));
    }

    /// Sends a request to the registry.
    fn request(&self, from: ConnectionId, request: Request) {
        match &self.inner.registry {
            Some(registry) => {
                registry.borrow_mut().request(from, request, self.inner.env.now());
                self.deliver_replies();
            }
            None => self.inner.dispatcher.send_request(self.inner.registry_reactor, (from, request)),
        }
    }

    /// Delivers the registry's pending replies to their connections.
    fn deliver_replies(&self) {
        let Some(registry) = &self.inner.registry else { return };
        while let Some((to, reply)) = registry.borrow_mut().poll_effect() {
            self.inner.dispatcher.reply(to, reply);
        }
        self.inner.confirmations.notify();
    }
}
