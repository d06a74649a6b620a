//! A reactor's end of the transport: it accepts connections, and creates clients.

mod admission;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use admission::{Admission, Permit};
use ashlar_env::net::NetError;
use ashlar_env::spawn::yield_now;
use ashlar_env::{Env, Listener, Stream};

use crate::client::Client;
use crate::config::{Config, Encryption, Planted, Windows};
use crate::connection;
use crate::destination::{Destination, PREAMBLE_BYTES};
use crate::error::{ConnectionError, Refusal};
use crate::handshake::{Handshake, read_socket};
use crate::hello::{Answer, DETAILS_BYTES_MAX, Hello, Purpose, Terms, join_statement};
use crate::identity::{Credentials, Identity, NodeId};
use crate::ids::ServiceId;
use crate::join::{JoinGrant, JoinRequest};
use crate::link::Link;
use crate::session::{Inboxes, Request, Server, Session};
use crate::shared::{Membership, Shared};
use crate::succession::ConnectionToken;
use crate::timer::{race, within};
use crate::tunnel::{Tunnel, Tunnels};

/// The pause after a failed `accept`, which usually means that the process has no free descriptor.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The state of an endpoint's incoming connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The handshakes in progress, including those that failed less than 500 ms after their start.
    pub handshakes: usize,
    /// The authenticated connections.
    pub connections: usize,
    /// The connections that the endpoint relays between other nodes.
    pub relayed: usize,
    /// The total number of connections that were rejected or have ended, except successful joins.
    pub failures: u64,
    /// The source and the cause of the latest of them.
    pub last_failure: Option<(SocketAddr, ConnectionError)>,
}

/// A reactor's end of the transport. Clones share it.
#[derive(Clone)]
pub struct Endpoint<E> {
    pub(crate) shared: Rc<Shared<E>>,
    incoming: Rc<Incoming>,
}

#[derive(Default)]
struct Incoming {
    admission: Admission,
    inboxes: Inboxes,
    tunnels: Tunnels,
    /// The open sessions, by node and client id.
    sessions: RefCell<BTreeMap<(NodeId, u64), Rc<Session>>>,
    sessions_opened: Cell<u64>,
    failures: Cell<u64>,
    last_failure: RefCell<Option<(SocketAddr, ConnectionError)>>,
}

/// Keeps a session in the endpoint's table, and closes it when dropped.
pub(crate) struct Registration {
    incoming: Rc<Incoming>,
    key: (NodeId, u64),
    session: Rc<Session>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.session.close(&self.incoming.inboxes);
        let mut sessions = self.incoming.sessions.borrow_mut();
        if sessions.get(&self.key).is_some_and(|current| Rc::ptr_eq(current, &self.session)) {
            sessions.remove(&self.key);
        }
    }
}

/// What an accepted client is served with. `T` is the type of outgoing streams.
enum Admitted<T> {
    Session(Registration, Terms),
    Tunnel(Tunnel<T>),
}

/// An authenticated connection, or `None` if nothing follows the handshake on this endpoint.
type Greeted<S, T> = Option<(Handshake<S>, Admitted<T>)>;

impl<E: Env> Endpoint<E> {
    /// Creates an endpoint.
    ///
    /// # Panics
    /// If `config` violates the constraints documented on its fields.
    pub fn new(env: E, identity: &Identity, membership: Rc<dyn Membership>, config: Config) -> Self {
        config.assert_valid();
        let shared = Shared::new(env, identity, membership, config);
        Self { shared: Rc::new(shared), incoming: Rc::default() }
    }

    /// Returns the counter of the bytes that this endpoint has sent in frames, without those of TLS and TCP.
    #[must_use]
    pub fn sent_bytes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.shared.sent_bytes)
    }

    /// Returns a client that connects to `peer` at any of `addresses`. Each client has its own connection.
    #[must_use]
    pub fn client(&self, peer: NodeId, addresses: &[SocketAddr], encryption: Encryption) -> Client<E> {
        Client::start(Rc::clone(&self.shared), peer, None, addresses, encryption)
    }

    /// Returns a client like [`Self::client`], for the endpoint of one of the peer's data reactors.
    #[must_use]
    pub fn client_of(
        &self,
        peer: NodeId,
        destination: Destination,
        addresses: &[SocketAddr],
        encryption: Encryption,
    ) -> Client<E> {
        Client::start(Rc::clone(&self.shared), peer, Some(destination), addresses, encryption)
    }

    /// Waits for the next request to `service`, from any member. Dropping the future loses no request.
    pub async fn receive(&self, service: ServiceId) -> Request {
        loop {
            let request = self.incoming.inboxes.pop(service).await;
            if self.shared.authorize(request.peer()).is_ok() && !request.is_superseded() {
                return request;
            }
        }
    }

    /// Accepts connections from `listener` until the future is dropped.
    pub async fn serve(&self, listener: E::Listener) {
        self.serve_or_hand_over(listener, |_, _| {}).await;
    }

    /// Accepts connections like [`Self::serve`], but passes those that name a [`Destination`] to `hand_over`,
    /// which must have another endpoint [accept](Self::accept) them. Their clients are not authenticated yet.
    pub async fn serve_or_hand_over(
        &self,
        listener: E::Listener,
        hand_over: impl Fn(Destination, E::Stream) + Clone + 'static,
    ) {
        let env = &self.shared.env;
        loop {
            match listener.accept().await.and_then(|(accepted, _)| env.adopt(accepted)) {
                Ok(stream) => self.admit(stream, hand_over.clone()),
                Err(NetError::Reset) => {}
                Err(_) => env.sleep_until(env.now().plus(ACCEPT_BACKOFF)).await,
            }
            yield_now().await;
        }
    }

    /// Serves one accepted connection in a new task. For callers that distribute connections over reactors.
    pub fn accept(&self, stream: impl Stream) {
        self.admit(stream, |_, _| {});
    }

    fn admit<S: Stream>(&self, stream: S, hand_over: impl FnOnce(Destination, S) + 'static) {
        let Shared { env, config, .. } = &*self.shared;
        let source = stream.peer_addr();
        let Some(permit) = self.incoming.admission.admit(config, source.ip(), env.now()) else {
            return self.record_failed_handshake(source, ConnectionError::Overloaded);
        };
        let this = self.clone();
        env.spawn(async move { this.serve_connection(stream, &permit, hand_over).await });
    }

    /// Stops all communication at once. The connections close within one keepalive interval, and the calls of
    /// the endpoint's clients fail from then on.
    pub fn close(&self) {
        self.shared.close();
    }

    /// Returns the state of the incoming connections.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            handshakes: self.incoming.admission.len(),
            connections: self.incoming.sessions.borrow().len(),
            relayed: self.incoming.tunnels.relayed(),
            failures: self.incoming.failures.get(),
            last_failure: self.incoming.last_failure.borrow().clone(),
        }
    }

    async fn serve_connection<S: Stream>(
        &self,
        stream: S,
        permit: &Rc<Permit>,
        hand_over: impl FnOnce(Destination, S),
    ) {
        let Shared { env, config, .. } = &*self.shared;
        let source = stream.peer_addr();
        let evicted = async {
            permit.evicted().await;
            Err(ConnectionError::Overloaded)
        };
        // Boxed, so that an established connection does not keep the handshake's memory.
        let greeted =
            Box::pin(race(evicted, within(env, config.handshake_timeout, self.greet(stream, hand_over))))
                .await;
        if let Err(error) = &greeted {
            self.record_failed_handshake(source, error.clone());
            race(permit.evicted(), env.sleep_until(permit.grace_end)).await;
        }
        self.incoming.admission.release(permit);
        match greeted {
            Ok(Some((handshake, Admitted::Session(registration, terms)))) => {
                let link = handshake.into_link(terms.is_encrypted);
                self.record_failure(source, self.run_session(link, registration).await);
            }
            Ok(Some((handshake, Admitted::Tunnel(tunnel)))) => {
                tunnel.run(&self.shared, handshake.into_stream()).await;
            }
            Ok(None) | Err(_) => {}
        }
    }

    pub(crate) async fn run_session(
        &self,
        link: Link<impl Stream>,
        registration: Registration,
    ) -> ConnectionError {
        let role = Server { session: &registration.session, inboxes: &self.incoming.inboxes };
        connection::run(&self.shared, registration.key.0, link, &role).await
    }

    /// Runs the handshake, and tells the client of a refusal.
    async fn greet<S: Stream>(
        &self,
        stream: S,
        hand_over: impl FnOnce(Destination, S),
    ) -> Result<Greeted<S, E::Stream>, ConnectionError> {
        let source = stream.peer_addr();
        let mut first = [0; PREAMBLE_BYTES];
        read_socket(&stream, &mut first).await?;
        if let Some(destination) = Destination::decode(first) {
            hand_over(destination, stream);
            return Ok(None);
        }
        let tls = self.shared.tls().accept()?;
        let mut handshake = Handshake::complete(stream, tls, Some(first)).await?;
        match self.decide(&mut handshake, source).await {
            Ok((answer, admitted)) => {
                handshake.send(&answer.encode()).await?;
                Ok(admitted.map(|admitted| (handshake, admitted)))
            }
            Err(ConnectionError::Refused(refusal)) => {
                // The refusal is the cause to report, even if the client has gone.
                let _ = handshake.send(&Answer::Refused(refusal.clone()).encode()).await;
                Err(refusal.into())
            }
            Err(error) => Err(error),
        }
    }

    async fn decide(
        &self,
        handshake: &mut Handshake<impl Stream>,
        source: SocketAddr,
    ) -> Result<(Answer, Option<Admitted<E::Stream>>), ConnectionError> {
        let shared = &*self.shared;
        let (hello, version) = Hello::decode(&handshake.receive().await?, &shared.versions())?;
        if shared.is_closed() {
            return Err(Refusal::Unavailable.into());
        }
        match hello.purpose {
            Purpose::Join { secret, key, signature, details } => {
                // A used token still answers its key, and anyone can learn a node's public key.
                if !key.has_signed(&join_statement(&secret, &details), &signature) {
                    return Err(Refusal::NotAuthenticated.into());
                }
                let request = JoinRequest { token: secret.hash(), key, details, source };
                let JoinGrant { credentials, details } = shared.membership.join(request).await?;
                if details.len() > DETAILS_BYTES_MAX {
                    return Err(
                        Refusal::Rejected("the cluster's answer to the join is too large".into()).into()
                    );
                }
                let Credentials { node, certificate, .. } = credentials;
                // The node may have been removed since it first used the token.
                if !shared.membership.is_member(node) {
                    return Err(Refusal::NotMember.into());
                }
                Ok((Answer::Joined { node, certificate, details }, None))
            }
            Purpose::Connect { node, client, allows_plaintext, endorsements } => {
                self.authenticate(handshake, node, &endorsements)?;
                let is_encrypted = !allows_plaintext || shared.config.windows(false) == Windows::default();
                let terms = Terms { version, is_encrypted, windows: shared.config.windows(is_encrypted) };
                let registration = self.register(node, client, &terms.windows)?;
                Ok((Answer::Accepted(terms), Some(Admitted::Session(registration, terms))))
            }
            Purpose::Tunnel { node, end, endorsements } => {
                self.authenticate(handshake, node, &endorsements)?;
                Ok(match self.incoming.tunnels.open(shared, node, end).await {
                    Some(tunnel) => (Answer::Opened, Some(Admitted::Tunnel(tunnel))),
                    // Not a failed handshake, which would count against the member's other connections.
                    None => (Answer::Refused(Refusal::Unavailable), None),
                })
            }
        }
    }

    /// Verifies that the client is the member `node`.
    fn authenticate(
        &self,
        handshake: &Handshake<impl Stream>,
        node: NodeId,
        endorsements: &[u8],
    ) -> Result<(), Refusal> {
        let shared = &*self.shared;
        if !shared.tls().is_node(handshake.peer_chain(), node) && !shared.has_bug(Planted::ClaimUnchecked) {
            return Err(Refusal::NotAuthenticated);
        }
        shared.authorize(node).map_err(|_| Refusal::NotMember)?;
        shared.membership.receive_endorsements(endorsements);
        if !handshake.peer_key().is_some_and(|key| shared.membership.is_key_of(node, &key))
            && !shared.has_bug(Planted::ClaimUnchecked)
        {
            return Err(Refusal::NotAuthenticated);
        }
        Ok(())
    }

    /// Opens a session. It first closes the client's previous one, whose requests may still be in the network
    /// and must not be delivered after newer ones.
    pub(crate) fn register(
        &self,
        node: NodeId,
        client: u64,
        windows: &Windows,
    ) -> Result<Registration, Refusal> {
        let incoming = &self.incoming;
        let key = (node, client);
        let mut sessions = incoming.sessions.borrow_mut();
        if let Some(previous) = sessions.remove(&key)
            && !self.shared.has_bug(Planted::OldConnectionKept)
        {
            previous.close(&incoming.inboxes);
        }
        if sessions.range((node, 0)..=(node, u64::MAX)).count() >= self.shared.config.connections_per_peer_max
        {
            return Err(Refusal::Unavailable);
        }
        incoming.sessions_opened.update(|count| count + 1);
        let token = match self.shared.has_bug(Planted::OldConnectionKept) {
            true => ConnectionToken::default(),
            false => self.shared.config.latest_connections.replace(key),
        };
        let session = Session::new(node, incoming.sessions_opened.get(), token, windows);
        sessions.insert(key, Rc::clone(&session));
        Ok(Registration { incoming: Rc::clone(incoming), key, session })
    }

    fn record_failed_handshake(&self, source: SocketAddr, error: ConnectionError) {
        if let Some(observer) = &self.shared.config.observer {
            observer.handshake_failed(source, &error, self.shared.env.wall_ms());
        }
        self.record_failure(source, error);
    }

    fn record_failure(&self, source: SocketAddr, error: ConnectionError) {
        self.incoming.failures.update(|count| count + 1);
        self.incoming.last_failure.replace(Some((source, error)));
    }
}
