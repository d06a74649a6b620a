//! One reactor's part of the target: its sockets and their connections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::buf::BufOwner;
use ashlar_env::ipc::{Accounts, Ipc, IpcError, LocalListener, LocalStream};
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;
use ashlar_env::time_slice::TimeSlicer;
use ashlar_env::timeout::{before, within};
use ashlar_env::units::VolumeId;
use ashlar_env::{Instant, Volume};
pub use ashlar_target_common::stats::{IoCounts, IoStats, VolumeStats};

use crate::connection::Connection;
use crate::device::{self, Common};
use crate::view::{Grant, Sockets};

/// Maximum number of connections to one socket, including closed ones whose operations have not ended. A migration
/// within one machine needs 2.
pub const CONNECTIONS_PER_SOCKET_MAX: usize = 4;
/// The time between two attempts to create a socket.
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The time for which a socket accepts no connection after an error.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long [`Server::publish`] waits for the file system.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of sockets that are compared in one step.
const SLICE_SOCKETS: usize = 128;

/// A connected front end.
#[derive(Clone, Debug)]
pub struct DeviceReport {
    /// Its access.
    pub grant: Grant,
    /// The number of queues in use.
    pub queues: usize,
    /// When it connected.
    pub since: Instant,
}

/// The target on one reactor. It has no task until it has a socket.
pub struct Server<E: Ipc, V>(Rc<Shared<E, V>>);

struct Shared<E: Ipc, V> {
    env: E,
    resolve: Box<dyn Fn(VolumeId) -> Option<V>>,
    slicer: TimeSlicer,
    accounts: Accounts,
    common: Rc<Common>,
    volume_stats: VolumeStats,
    next_session: Cell<u64>,
    /// The argument of the last [`Server::restrict`].
    allowed: RefCell<Arc<Sockets>>,
    /// The argument of the last [`Server::publish`].
    published: RefCell<Arc<Sockets>>,
    /// The sockets that the file system has, apart from `failures`.
    applied: RefCell<Arc<Sockets>>,
    has_task: Cell<bool>,
    /// The number of sockets that could not be created, and the first with its error.
    failures: RefCell<Option<(usize, String)>>,
    /// By the number of their first session, and so in the order of their arrival.
    connections: RefCell<BTreeMap<u64, Rc<Connection<E, V>>>>,
    /// Notified when `published` or `applied` changes, and when a connection is gone.
    changed: WaitList,
}

/// Tells the task that accepts at a socket to end.
#[derive(Default)]
struct Closing {
    is_closed: Cell<bool>,
    closed: WaitList,
}

/// A connection's entry in [`Shared::connections`].
struct Registration<E: Ipc, V> {
    server: Rc<Shared<E, V>>,
    id: u64,
}

impl<E: Ipc, V> Drop for Registration<E, V> {
    fn drop(&mut self) {
        let connection = self.server.connections.borrow_mut().remove(&self.id);
        drop(connection);
        self.server.changed.notify();
    }
}

impl<E: Ipc, V: Volume> Server<E, V> {
    /// Creates a target without sockets. `resolve` returns the handle of a volume for a new connection. Sessions are
    /// numbered consecutively from `first_session`. All reactors of a node must have the same `accounts`.
    pub fn new(
        env: E,
        slicer: TimeSlicer,
        accounts: Accounts,
        first_session: u64,
        resolve: impl Fn(VolumeId) -> Option<V> + 'static,
    ) -> Self {
        Self(Rc::new(Shared {
            env,
            resolve: Box::new(resolve),
            slicer,
            accounts,
            common: Rc::default(),
            volume_stats: VolumeStats::default(),
            next_session: Cell::new(first_session),
            allowed: RefCell::default(),
            published: RefCell::default(),
            applied: RefCell::default(),
            has_task: Cell::new(false),
            failures: RefCell::default(),
            connections: RefCell::default(),
            changed: WaitList::default(),
        }))
    }

    /// Revokes every grant that `sockets` lacks: its connections start no further operation, and new ones are refused.
    /// Call it before the handles of volumes change, and [`Self::publish`] afterwards.
    pub fn restrict(&self, sockets: Arc<Sockets>) {
        for connection in self.0.connection_list() {
            if sockets.get(&connection.path) != Some(&connection.grant) {
                connection.end();
            }
        }
        self.0.allowed.replace(sockets);
    }

    /// Creates and removes sockets, and tells guests the sizes of their volumes. Waits up to 2 s for the file system.
    pub async fn publish(&self, sockets: Arc<Sockets>) {
        let shared = &self.0;
        if !shared.common.is_draining.get() {
            shared.set_published(sockets);
        }
        let is_applied = || !shared.has_task.get() || !shared.is_outdated();
        within(&shared.env, PUBLISH_TIMEOUT, shared.changed.wait_until(is_applied)).await;
    }

    /// Removes the sockets, and closes each connection once the requests that it has taken have completed.
    pub fn drain(&self) {
        self.0.common.is_draining.set(true);
        self.0.set_published(Arc::default());
    }

    /// Returns true if a front end uses `session` at this moment. One that has exited, or has closed the connection,
    /// has abandoned all its requests, also if the reactor has yet to notice.
    #[must_use]
    pub fn confirm(&self, session: u64) -> bool {
        self.0.with_session(session).is_some_and(|it| !it.has_ended() && it.stream.is_open())
    }

    /// Ends `session`, because one of its writes may still take effect. Its connection continues in a new one.
    pub fn end_session(&self, session: u64) {
        if let Some(connection) = self.0.with_session(session) {
            connection.replace_session(self.0.new_session());
        }
    }

    /// Returns the number of connections, including closed ones whose operations have not ended.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.0.connections.borrow().len()
    }

    /// Returns the connected front ends.
    #[must_use]
    pub fn devices(&self) -> Vec<DeviceReport> {
        let connections = self.0.connection_list().into_iter();
        connections
            .map(|it| DeviceReport { grant: it.grant.clone(), queues: it.queues.get(), since: it.since })
            .collect()
    }

    /// Returns the number of sockets that could not be created, and the path and the error of one.
    #[must_use]
    pub fn failures(&self) -> Option<(usize, String)> {
        self.0.failures.borrow().clone()
    }

    /// Returns the counters of this reactor.
    #[must_use]
    pub fn stats(&self) -> Arc<IoStats> {
        Arc::clone(&self.0.common.stats)
    }

    /// Returns the per-volume counters of this reactor.
    #[must_use]
    pub fn volume_stats(&self) -> &VolumeStats {
        &self.0.volume_stats
    }
}

impl<E: Ipc, V: Volume> Shared<E, V> {
    fn connection_list(&self) -> Vec<Rc<Connection<E, V>>> {
        self.connections.borrow().values().cloned().collect()
    }

    fn with_session(&self, session: u64) -> Option<Rc<Connection<E, V>>> {
        self.connections.borrow().values().find(|it| it.issuer().session == session).cloned()
    }

    fn new_session(&self) -> u64 {
        self.next_session.replace(self.next_session.get() + 1)
    }

    fn is_outdated(&self) -> bool {
        !Arc::ptr_eq(&self.published.borrow(), &self.applied.borrow())
    }

    fn set_published(self: &Rc<Self>, sockets: Arc<Sockets>) {
        if !sockets.is_empty() && !self.has_task.replace(true) {
            self.env.spawn(Rc::clone(self).maintain_sockets());
        }
        self.published.replace(sockets);
        self.changed.notify();
        self.connections.borrow().values().for_each(|connection| connection.changed.notify());
    }

    /// Makes the file system follow `published`. One task does it all, so that the changes of a path stay in order.
    async fn maintain_sockets(self: Rc<Self>) {
        let mut listening = BTreeMap::<String, Rc<Closing>>::new();
        let mut sockets_created = 0;
        loop {
            let wanted = Arc::clone(&self.published.borrow());
            let mut unwanted = Vec::new();
            for (count, path) in (1_usize..).zip(listening.keys()) {
                unwanted.extend((!wanted.contains_key(path)).then(|| path.clone()));
                end_slice(count).await;
            }
            for path in unwanted {
                let closing = listening.remove(&path).expect("it was found above");
                closing.is_closed.set(true);
                closing.closed.notify();
                self.env.remove_socket(&path).await;
            }
            let mut failures: Option<(usize, String)> = None;
            for (count, (path, grant)) in (1_usize..).zip(wanted.iter()) {
                if !listening.contains_key(path) {
                    let account = self.accounts.of(&grant.host, path).in_project(grant.project);
                    match self.env.listen_at(path, &account).await {
                        Ok(listener) => {
                            let closing = Rc::<Closing>::default();
                            listening.insert(path.clone(), Rc::clone(&closing));
                            // Each socket has its own quota, because the guests of one host do not trust each other.
                            sockets_created += 1;
                            let owner = BufOwner::for_socket(sockets_created).in_project(grant.project);
                            self.env.spawn(Rc::clone(&self).accept(path.clone(), owner, listener, closing));
                        }
                        Err(error) => failures.get_or_insert_with(|| (0, format!("{path}: {error}"))).0 += 1,
                    }
                }
                end_slice(count).await;
            }
            let retry_at = failures.as_ref().map(|_| self.env.now().plus(LISTEN_RETRY_DELAY));
            self.failures.replace(failures);
            self.applied.replace(wanted);
            self.changed.notify();
            let outdated = self.changed.wait_until(|| self.is_outdated());
            match retry_at {
                Some(deadline) => _ = before(&self.env, deadline, outdated).await,
                None => outdated.await,
            }
        }
    }

    /// Accepts connections at one socket until it is closed.
    async fn accept(
        self: Rc<Self>,
        path: String,
        owner: BufOwner,
        listener: E::LocalListener,
        closing: Rc<Closing>,
    ) {
        loop {
            let accepted: Option<Result<E::LocalStream, IpcError>> = poll_fn(|cx| {
                if closing.is_closed.get() {
                    return Poll::Ready(None);
                }
                closing.closed.register(cx.waker());
                listener.poll_accept(cx).map(Some)
            })
            .await;
            match accepted {
                Some(Ok(stream)) => {
                    let is_admitted = self.admit(&path, owner, stream).is_some();
                    let connections = is_admitted.into();
                    let refused = (!is_admitted).into();
                    self.common.stats.add(&IoCounts { connections, refused, ..IoCounts::default() });
                    yield_now().await;
                }
                Some(Err(error)) => {
                    if self.common.may_warn(self.env.now()) {
                        tracing::warn!(socket = path.as_str(), %error, "cannot accept connections; retrying");
                    }
                    self.env.sleep_until(self.env.now().plus(ACCEPT_RETRY_DELAY)).await;
                }
                None => return,
            }
        }
    }

    /// Starts to serve a connection. Returns `None`, and closes it, if it is refused.
    fn admit(self: &Rc<Self>, path: &str, owner: BufOwner, stream: E::LocalStream) -> Option<()> {
        // The two differ while the handles of volumes change.
        let grant = self.published.borrow().get(path)?.clone();
        let others = self.connections.borrow().values().filter(|it| it.path == path).count();
        if self.allowed.borrow().get(path) != Some(&grant) || others >= CONNECTIONS_PER_SOCKET_MAX {
            return None;
        }
        let volume = ((self.resolve)(grant.volume)?, self.volume_stats.counter(grant.volume));
        // Without peers, nothing else orders the writes of a closed connection before their resubmission.
        let is_closed = |it: &Connection<E, V>| it.grant.volume == grant.volume && !it.stream.is_open();
        let closed: Vec<u64> =
            self.connections.borrow().iter().filter(|(_, it)| is_closed(it)).map(|(id, _)| *id).collect();
        let id = self.new_session();
        let connection =
            Rc::new(Connection::new(self.env.clone(), (path.to_owned(), grant), stream, volume, id, owner));
        self.connections.borrow_mut().insert(id, Rc::clone(&connection));
        let registration = Registration { server: Rc::clone(self), id };
        self.env.spawn(async move {
            let server = Rc::clone(&registration.server);
            let are_gone = || closed.iter().all(|id| !server.connections.borrow().contains_key(id));
            server.changed.wait_until(are_gone).await;
            device::serve(connection, Rc::clone(&server.common), server.slicer.register()).await;
            drop(registration);
        });
        Some(())
    }
}

/// Lets other tasks run if `count` items complete a slice.
async fn end_slice(count: usize) {
    if count.is_multiple_of(SLICE_SOCKETS) {
        yield_now().await;
    }
}
