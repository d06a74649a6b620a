//! The handle for calls to one node, and the task that keeps it connected.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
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
use crate::endpoint::Shared;
use crate::error::{CallError, ConnectionError};
use crate::handshake::dial;
use crate::hello::{Hello, Purpose, Terms};
use crate::identity::NodeId;
use crate::link::Link;
use crate::timer::race;

/// The properties of an established connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// The server's address.
    pub address: SocketAddr,
    /// The negotiated protocol version.
    pub version: u16,
    /// False if frames are sent in the clear.
    pub is_encrypted: bool,
}

/// Makes calls to one node over one connection, which it re-establishes until it is dropped. Dropping it
/// fails the remaining calls.
///
/// * **Order:** a service receives a client's requests in the order of submission, each at most once.
/// * **Failure:** calls wait while the client connects. When the connection is lost, or no address can be
///   reached, all calls fail at once. Nothing is sent twice.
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
    /// `None` until the first attempt ends.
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
            status: RefCell::default(),
            status_changed: WaitList::default(),
            is_dropped: Cell::new(false),
            dropped: WaitList::default(),
            shared,
        });
        let task = Rc::clone(&inner);
        inner.shared.env.spawn(async move {
            // Deadlines come first, so that an expired request is not sent.
            let work = race(task.calls.enforce_deadlines(&task.shared.env), task.stay_connected());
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

    /// Returns the current connection or the most recent failure, or `None` during the first attempt.
    #[must_use]
    pub fn status(&self) -> Option<Result<ConnectionInfo, ConnectionError>> {
        self.inner.status.borrow().clone()
    }

    /// Waits until the client is connected, without a timeout.
    pub async fn connected(&self) -> ConnectionInfo {
        self.inner.status_changed.wait_until(|| matches!(*self.inner.status.borrow(), Some(Ok(_)))).await;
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
    /// Connects and reconnects. Never completes.
    async fn stay_connected(&self) {
        let (env, limits) = (&self.shared.env, &self.shared.config.backoff);
        let mut backoff = *limits.start();
        loop {
            let error = match self.connect_any().await {
                Ok((link, terms, address)) => {
                    let since = env.now();
                    self.calls.connected(&terms.windows);
                    let Terms { version, is_encrypted, .. } = terms;
                    self.set_status(Ok(ConnectionInfo { address, version, is_encrypted }));
                    let outdated = poll_fn(|_| match self.shared.versions().contains(&version) {
                        // The connection polls this again before it sends anything.
                        true => Poll::Pending,
                        false => Poll::Ready(ConnectionError::Protocol("an outdated protocol version")),
                    });
                    let error =
                        race(outdated, connection::run(&self.shared, self.peer, link, &*self.calls)).await;
                    // A peer that accepts and then fails at once must not cause a tight loop.
                    if env.now().since(since) >= *limits.end() {
                        backoff = *limits.start();
                    }
                    // That network may be down, and trying it first would cost a connect timeout.
                    if error == ConnectionError::Unresponsive {
                        self.addresses.borrow_mut().sort_by_key(|other| *other == address);
                    }
                    error
                }
                Err(error) => error,
            };
            self.calls.disconnected(&error);
            self.set_status(Err(error));
            let jitter = Duration::from_nanos(env.random_below((backoff / 2).as_nanos() as u64));
            env.sleep_until(env.now().plus(backoff - jitter)).await;
            backoff = backoff.saturating_mul(2).min(*limits.end());
        }
    }

    /// Tries each address once, in order, and moves the one that works to the front.
    async fn connect_any(&self) -> Result<(Link<E::Stream>, Terms, SocketAddr), ConnectionError> {
        let mut error = NetError::Unreachable("the node has no address".into()).into();
        let addresses = self.addresses.borrow().clone();
        for address in addresses {
            self.shared.authorize(self.peer)?;
            let to = (address, self.destination);
            match connect(&self.shared, self.peer, to, self.shared.node, self.id, self.encryption).await {
                Ok((link, terms)) => {
                    self.addresses.borrow_mut().sort_by_key(|other| *other != address);
                    return Ok((link, terms, address));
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

/// Establishes a connection to `peer` as client `client` of node `node`.
pub(crate) async fn connect<E: Env>(
    shared: &Shared<E>,
    peer: NodeId,
    to: (SocketAddr, Option<Destination>),
    node: NodeId,
    client: u64,
    encryption: Encryption,
) -> Result<(Link<E::Stream>, Terms), ConnectionError> {
    let Shared { env, config, membership, .. } = shared;
    let allows_plaintext = encryption == Encryption::Optional;
    let purpose =
        Purpose::Connect { node, client, allows_plaintext, endorsements: membership.endorsements() };
    let hello = Hello { versions: shared.versions(), purpose };
    let (handshake, answer) =
        dial(env, config, to, || shared.tls().connect(peer), &|key| membership.is_key_of(peer, key), &hello)
            .await?;
    let terms = Terms::from_answer(answer, &hello.versions, allows_plaintext)?;
    Ok((handshake.into_link(terms.is_encrypted), terms))
}
