//! The handle for calls to one node, and the task that keeps it connected.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::net::NetError;
use ashlar_env::sync::WaitList;

use crate::calls::{Call, Calls, Outgoing, ReplySpace};
use crate::config::Encryption;
use crate::connection;
use crate::destination::Destination;
use crate::error::{CallError, ConnectionError};
use crate::handshake::introduce;
use crate::hello::{Hello, Purpose, Terms};
use crate::identity::{NodeId, PublicKey};
use crate::link::Link;
use crate::routes::{Route, RouteWatch};
use crate::shared::Shared;
use crate::timer::race;
use crate::tunnel::Path;

/// The interval at which a client without a connection checks its route.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a client holds back new requests, so that it can change its path without failing those in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The first and the longest pause between such attempts, while the old path still works.
const DRAIN_PAUSES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(32);

/// The age before which a connection is not left for its keys. A server that still presents its previous key must not
/// cause a tight loop.
const REKEY_AGE_MIN: Duration = Duration::from_millis(200);

/// The properties of an established connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// The address of the server, or of the relay.
    pub address: SocketAddr,
    /// The node that relays the connection.
    pub relay: Option<NodeId>,
    /// The negotiated protocol version.
    pub version: u16,
    /// False if frames are sent in the clear.
    pub is_encrypted: bool,
}

/// Makes calls to one node over one connection, which it re-establishes while it is in use. Dropping it
/// fails the remaining calls.
///
/// * **Use:** a client without a call for [`Config::unused_timeout`](crate::Config::unused_timeout) closes its
///   connection and sends nothing. The next call opens a new connection.
/// * **Order:** a service receives a client's requests in the order of submission, each at most once.
/// * **Failure:** calls wait while the client connects. When the connection is lost, or no address can be
///   reached, all calls fail at once. Nothing is sent twice.
/// * **Path:** the client follows [`Config::routes`](crate::Config::routes). Leaving a path that still works fails
///   no call. Neither does leaving a connection whose [key is retiring](crate::Membership::is_key_retiring).
pub struct Client<E> {
    inner: Rc<Inner<E>>,
}

struct Inner<E> {
    shared: Rc<Shared<E>>,
    peer: NodeId,
    destination: Option<Destination>,
    /// Lets the server recognise this client's earlier connection.
    id: u64,
    encryption: Encryption,
    addresses: RefCell<Vec<SocketAddr>>,
    calls: Rc<Calls>,
    unused_timeout: Cell<Duration>,
    /// `None` while the client is unused, and then until its first attempt ends.
    status: RefCell<Option<Result<ConnectionInfo, ConnectionError>>>,
    status_changed: WaitList,
    is_dropped: Cell<bool>,
    dropped: WaitList,
}

impl<E: Env> Client<E> {
    pub(crate) fn start(
        shared: Rc<Shared<E>>,
        peer: NodeId,
        destination: Option<Destination>,
        addresses: &[SocketAddr],
        encryption: Encryption,
    ) -> Self {
        let inner = Rc::new(Inner {
            peer,
            destination,
            id: shared.env.random_u64(),
            encryption,
            addresses: RefCell::new(addresses.into()),
            calls: Rc::new(Calls::new(shared.planted.get())),
            unused_timeout: Cell::new(shared.config.unused_timeout),
            status: RefCell::default(),
            status_changed: WaitList::default(),
            is_dropped: Cell::new(false),
            dropped: WaitList::default(),
            shared,
        });
        inner.calls.mark_used(inner.shared.env.now());
        let task = Rc::clone(&inner);
        inner.shared.env.spawn(async move {
            // Deadlines come first, so that an expired request is not sent.
            let work = race(task.calls.enforce_deadlines(&task.shared.env), task.connect_while_used());
            race(task.dropped.wait_until(|| task.is_dropped.get()), work).await;
        });
        Self { inner }
    }

    /// Submits a request and returns the future of its reply. The request is queued by this function, not by
    /// the first poll. The future fails with a [`CallError`], at the latest shortly after the deadline.
    pub fn call(&self, request: Outgoing<'_>, reply: ReplySpace) -> Call {
        let calls = &self.inner.calls;
        calls
            .submit(request, reply, self.inner.shared.env.now())
            .unwrap_or_else(|cause| calls.rejected(cause))
    }

    /// Submits a one-way message, without waiting. It is ordered and flow-controlled like a request, but its
    /// loss is not reported.
    ///
    /// # Errors
    /// [`CallError::NotSent`] if the message is too large, the queue is full or the deadline has passed.
    pub fn send(&self, message: Outgoing<'_>) -> Result<(), CallError> {
        let call = self.inner.calls.submit(message, ReplySpace::UpTo(0), self.inner.shared.env.now());
        call.map(Call::detach).map_err(CallError::NotSent)
    }

    /// Counts as a use of the client, which therefore opens or keeps its connection without a call.
    pub fn keep_connected(&self) {
        self.inner.calls.mark_used(self.inner.shared.env.now());
    }

    /// Replaces [`Config::unused_timeout`](crate::Config::unused_timeout) for this client.
    pub fn set_unused_timeout(&self, timeout: Duration) {
        self.inner.unused_timeout.set(timeout);
    }

    /// Returns the current connection or the most recent failure. Returns `None` while the client is unused, and then
    /// during its first attempt.
    #[must_use]
    pub fn status(&self) -> Option<Result<ConnectionInfo, ConnectionError>> {
        self.inner.status.borrow().clone()
    }

    /// Waits until the client is connected, without a timeout. The wait counts as a use of the client.
    pub async fn connected(&self) -> ConnectionInfo {
        let is_connected = || {
            self.keep_connected();
            matches!(*self.inner.status.borrow(), Some(Ok(_)))
        };
        self.inner.status_changed.wait_until(is_connected).await;
        self.status().and_then(Result::ok).expect("no other task has run")
    }

    /// Replaces the addresses for future connections.
    pub fn set_addresses(&self, addresses: &[SocketAddr]) {
        self.inner.addresses.replace(addresses.into());
    }
}

impl<E> Drop for Client<E> {
    fn drop(&mut self) {
        self.inner.calls.disconnected(&ConnectionError::Closed);
        self.inner.is_dropped.set(true);
        self.inner.dropped.notify();
    }
}

impl<E: Env> Inner<E> {
    /// Keeps a connection during each period in which the client is in use. Never completes.
    async fn connect_while_used(&self) {
        let Shared { env, config, .. } = &*self.shared;
        loop {
            let usage = config.routes.begin_use(self.peer);
            // This needs no timer of its own. A connection wakes the task at each keepalive tick, and without a connection
            // the task polls the route.
            let unused = polled_until(|| self.calls.is_unused(env, self.unused_timeout.get()));
            // Boxed, so that an unused client does not keep the memory of a connection.
            race(unused, Box::pin(self.stay_connected())).await;
            drop(usage);
            self.status.take();
            self.status_changed.notify();
            self.calls.used(env, self.unused_timeout.get()).await;
        }
    }

    /// Connects and reconnects. Never completes.
    async fn stay_connected(&self) {
        let env = &self.shared.env;
        let limits = &self.shared.config.backoff;
        let mut backoff = *limits.start();
        loop {
            let route = self.watch_route().get();
            // Read first, so that a key which changes during the handshake counts as the previous one.
            let own_key = self.shared.tls().public_key;
            let connected = async { Some(self.connect_any(route).await) };
            let error = match race(connected, self.await_new_route(route)).await {
                None => continue,
                Some(Ok((link, terms, path))) => {
                    let since = env.now();
                    let Err(error) = self.run(link, terms, (route, path), own_key).await else { continue };
                    // A peer that accepts and then fails at once must not cause a tight loop.
                    if env.now().since(since) >= *limits.end() {
                        backoff = *limits.start();
                    }
                    // That network may be down, and trying it first would cost a connect timeout.
                    if error == ConnectionError::Unresponsive {
                        path.demote(&mut self.addresses.borrow_mut());
                    }
                    error
                }
                Some(Err(error)) => error,
            };
            self.calls.disconnected(&error);
            self.set_status(Err(error));
            let jitter = Duration::from_nanos(env.random_below((backoff / 2).as_nanos() as u64));
            let waited = async {
                env.sleep_until(env.now().plus(backoff - jitter)).await;
                Some(backoff.saturating_mul(2).min(*limits.end()))
            };
            let next = race(waited, self.await_new_route(route)).await;
            backoff = next.unwrap_or(*limits.start());
        }
    }

    /// Runs a connection until it fails, or has been left for another route or key without failing a call.
    async fn run(
        &self,
        link: Link<E::Stream>,
        Terms { version, is_encrypted, windows }: Terms,
        (route, path): (Route, Path),
        own_key: PublicKey,
    ) -> Result<(), ConnectionError> {
        self.calls.connected(&windows);
        let (address, relay) = match path {
            Path::Direct(address) => (address, None),
            Path::Relayed(relay) => (link.peer_addr(), Some(relay)),
        };
        self.set_status(Ok(ConnectionInfo { address, relay, version, is_encrypted }));
        let outdated = poll_fn(|_| match self.shared.versions().contains(&version) {
            // The connection polls this again before it sends anything.
            true => Poll::Pending,
            false => Poll::Ready(ConnectionError::Protocol("an outdated protocol version")),
        });
        let Shared { env, membership, node, .. } = &*self.shared;
        let peer_key = link.peer_key;
        let since = env.now();
        let has_retiring_key = || {
            let is_retiring = membership.is_key_retiring(*node, &own_key)
                || peer_key.is_some_and(|key| membership.is_key_retiring(self.peer, &key));
            is_retiring && env.now().since(since) >= REKEY_AGE_MIN
        };
        let failed =
            async { Err(race(outdated, connection::run(&self.shared, self.peer, link, &*self.calls)).await) };
        race(failed, self.leave(route, &has_retiring_key)).await
    }

    /// Waits until `route` or a key is outdated and the connection has drained. If the path has failed, gives up after
    /// one attempt. Relies on being polled after the connection, which wakes the task at each keepalive tick.
    async fn leave(&self, route: Route, has_retiring_key: &dyn Fn() -> bool) -> Result<(), ConnectionError> {
        let env = &self.shared.env;
        let mut watch = self.watch_route();
        let mut pause = *DRAIN_PAUSES.start();
        polled_until(|| watch.get() != route || has_retiring_key()).await;
        loop {
            self.calls.set_paused(true);
            let timeout = env.sleep_until(env.now().plus(DRAIN_TIMEOUT));
            race(polled_until(|| self.calls.is_drained()), timeout).await;
            if self.calls.is_drained() {
                return Ok(());
            }
            if watch.get().failures != route.failures {
                return Err(ConnectionError::Rerouted);
            }
            self.calls.set_paused(false);
            let timeout = env.sleep_until(env.now().plus(pause));
            race(polled_until(|| watch.get().failures != route.failures), timeout).await;
            pause = (2 * pause).min(*DRAIN_PAUSES.end());
        }
    }

    fn watch_route(&self) -> RouteWatch {
        RouteWatch::new(&self.shared.config.routes, self.peer)
    }

    /// Returns `None` once `route` is outdated. The monitor runs on another reactor, so this has to poll.
    async fn await_new_route<T>(&self, route: Route) -> Option<T> {
        let env = &self.shared.env;
        let mut watch = self.watch_route();
        while watch.get() == route {
            env.sleep_until(env.now().plus(ROUTE_POLL_INTERVAL)).await;
        }
        None
    }

    /// Tries the route's relay, or else each address once, in order. Moves an address that works to the front.
    async fn connect_any(&self, route: Route) -> Result<(Link<E::Stream>, Terms, Path), ConnectionError> {
        let mut error = NetError::Unreachable("the node has no address".into()).into();
        let paths = Path::all(route.relay, &self.addresses.borrow());
        // A relay must be unable to read or alter what it carries.
        let encryption = if route.relay.is_some() { Encryption::Required } else { self.encryption };
        for path in paths {
            self.shared.authorize(self.peer)?;
            let to = (path, self.destination);
            match connect(&self.shared, self.peer, to, self.shared.node, self.id, encryption).await {
                Ok((link, terms)) => {
                    path.promote(&mut self.addresses.borrow_mut());
                    return Ok((link, terms, path));
                }
                Err(latest) => error = latest,
            }
        }
        Err(error)
    }

    fn set_status(&self, status: Result<ConnectionInfo, ConnectionError>) {
        self.status.replace(Some(status));
        self.status_changed.notify();
    }
}

/// Waits until `condition` holds, without arranging to be woken.
async fn polled_until(mut condition: impl FnMut() -> bool) {
    poll_fn(|_| if condition() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Establishes a connection to `peer` as client `client` of node `node`.
pub(crate) async fn connect<E: Env>(
    shared: &Shared<E>,
    peer: NodeId,
    (path, destination): (Path, Option<Destination>),
    node: NodeId,
    client: u64,
    encryption: Encryption,
) -> Result<(Link<E::Stream>, Terms), ConnectionError> {
    let Shared { env, config, membership, .. } = shared;
    let allows_plaintext = encryption == Encryption::Optional;
    let purpose =
        Purpose::Connect { node, client, allows_plaintext, endorsements: membership.endorsements() };
    let hello = Hello { versions: shared.versions(), purpose };
    let to = (path.open(shared, peer).await?, destination);
    let (handshake, answer) = introduce(
        env,
        config,
        to,
        || shared.tls().connect(peer),
        &|key| membership.is_key_of(peer, key),
        &hello,
    )
    .await?;
    let terms = Terms::from_answer(answer, &hello.versions, allows_plaintext)?;
    Ok((handshake.into_link(terms.is_encrypted), terms))
}
