//! Connections that carry plain bytes after their handshake: to a relay, which splices them to another node, and
//! to a peer that echoes probes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use ashlar_env::{Env, Stream};

use crate::destination::Destination;
use crate::error::{ConnectionError, Refusal};
use crate::handshake::{connect_socket, introduce};
use crate::hello::{Answer, Hello, Purpose, TunnelEnd};
use crate::identity::NodeId;
use crate::routes::RouteWatch;
use crate::shared::Shared;
use crate::timer::{Timer, within};

/// The most relays on a path. It also ends the loops that routes can form while they change.
const RELAYS_MAX: u8 = 4;
/// The buffer for each direction of a tunnel, in bytes.
const BUFFER_BYTES: usize = 32 << 10;
/// The reads per direction after which a tunnel yields to other tasks.
const READS_PER_SLICE: usize = 8;
/// The most echoes that an endpoint runs for one peer. The peer needs one, but may have abandoned others.
const ECHOES_PER_PEER_MAX: usize = 32;
/// A tunnel is closed after this many idle timeouts without traffic. Its ends notice a failure sooner.
const SILENT_TICKS_MAX: u32 = 3;

/// A way to reach the peer port of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    Direct(SocketAddr),
    Relayed(NodeId),
}

impl Path {
    /// Returns the paths to try for a node that has `addresses`.
    pub fn all(relay: Option<NodeId>, addresses: &[SocketAddr]) -> Vec<Self> {
        match relay {
            Some(relay) => vec![Self::Relayed(relay)],
            None => addresses.iter().copied().map(Self::Direct).collect(),
        }
    }

    /// Moves the address of a direct path to the front of `addresses`.
    pub fn promote(self, addresses: &mut Vec<SocketAddr>) {
        let (own, others) = self.split(addresses);
        *addresses = [own, others].concat();
    }

    /// Moves the address of a direct path to the end of `addresses`.
    pub fn demote(self, addresses: &mut Vec<SocketAddr>) {
        let (own, others) = self.split(addresses);
        *addresses = [others, own].concat();
    }

    fn split(self, addresses: &[SocketAddr]) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        addresses.iter().partition(|address| Self::Direct(**address) == self)
    }

    /// Returns a stream to the peer port of `peer`, on which nothing has been sent yet.
    pub async fn open<E: Env>(self, shared: &Shared<E>, peer: NodeId) -> Result<E::Stream, ConnectionError> {
        self.open_within(shared, peer, RELAYS_MAX).await
    }

    async fn open_within<E: Env>(
        self,
        shared: &Shared<E>,
        target: NodeId,
        relays_max: u8,
    ) -> Result<E::Stream, ConnectionError> {
        let Shared { env, config, .. } = shared;
        let relay = match self {
            Self::Direct(address) => return connect_socket(env, config, address).await,
            Self::Relayed(relay) => relay,
        };
        let opened = async {
            let relays_left = relays_max.checked_sub(1).ok_or(Refusal::Unavailable)?;
            let address = *config.routes.entry(relay).addresses.first().ok_or(Refusal::Unavailable)?;
            let stream = connect_socket(env, config, address).await?;
            // Any data reactor: the load spreads, and the next attempt avoids one that hangs.
            let reactor = Destination::Reactor(env.random_u64() as u16);
            request(shared, relay, (stream, Some(reactor)), TunnelEnd::Node { target, relays_left }).await
        };
        // Wrapped, because a refusal by the relay must not be mistaken for one by the target.
        let opened = Box::pin(within(env, 2 * config.connect_timeout, opened)).await;
        opened.map_err(|cause| ConnectionError::Relay { relay, cause: cause.to_string() })
    }
}

/// Authenticates this node and `peer` to each other, and returns the stream once it leads to `end`.
pub(super) async fn request<E: Env>(
    shared: &Shared<E>,
    peer: NodeId,
    to: (E::Stream, Option<Destination>),
    end: TunnelEnd,
) -> Result<E::Stream, ConnectionError> {
    let Shared { env, config, membership, node, .. } = shared;
    shared.authorize(peer)?;
    let purpose = Purpose::Tunnel { node: *node, end, endorsements: membership.endorsements() };
    let hello = Hello { versions: shared.versions(), purpose };
    let start_tls = || shared.tls().connect(peer);
    match introduce(env, config, to, start_tls, &|key| membership.is_key_of(peer, key), &hello).await? {
        (handshake, Answer::Opened) => Ok(handshake.into_stream()),
        (_, Answer::Refused(refusal)) => Err(refusal.into()),
        _ => Err(ConnectionError::Protocol("an unexpected answer to the request for a tunnel")),
    }
}

/// Counts an endpoint's tunnels, by client and by whether they are relayed. Each holds a clone of its entry.
#[derive(Default)]
pub(crate) struct Tunnels(RefCell<BTreeMap<(NodeId, bool), Rc<()>>>);

/// The server's side of a tunnel.
pub(crate) struct Tunnel<S> {
    client: NodeId,
    /// `None` for an echo.
    onward: Option<Onward<S>>,
    _permit: Rc<()>,
}

struct Onward<S> {
    target: NodeId,
    stream: S,
    /// [`Route::failures`](super::Route::failures) when `stream` was opened.
    failures: u64,
}

impl Tunnels {
    /// Returns the number of relayed connections.
    pub fn relayed(&self) -> usize {
        let permits = self.0.borrow();
        let relayed = permits.iter().filter(|((_, is_relayed), _)| *is_relayed);
        relayed.map(|(_, permit)| Rc::strong_count(permit) - 1).sum()
    }

    /// Prepares a tunnel for the authenticated member `client`. Returns `None` if there are too many, or the
    /// target cannot be reached.
    pub async fn open<E: Env>(
        &self,
        shared: &Shared<E>,
        client: NodeId,
        end: TunnelEnd,
    ) -> Option<Tunnel<E::Stream>> {
        let config = &shared.config;
        let TunnelEnd::Node { target, relays_left } = end else {
            return Some(Tunnel {
                client,
                onward: None,
                _permit: self.permit((client, false), ECHOES_PER_PEER_MAX)?,
            });
        };
        // The address is never the client's choice. Refusing a target that fails this node's own probes keeps the
        // searches of all other nodes away from one that is down or paused.
        let entry = config.routes.entry(target);
        let is_useful = entry.is_working && target != client && entry.route.relay != Some(client);
        if !is_useful || shared.authorize(target).is_err() || self.relayed() >= config.relayed_connections_max
        {
            return None;
        }
        let permit = self.permit((client, true), config.connections_per_peer_max)?;
        let path = *Path::all(entry.route.relay, &entry.addresses).first()?;
        let stream = path.open_within(shared, target, relays_left.min(RELAYS_MAX - 1)).await.ok()?;
        let onward = Onward { target, stream, failures: entry.route.failures };
        Some(Tunnel { client, onward: Some(onward), _permit: permit })
    }

    fn permit(&self, key: (NodeId, bool), count_max: usize) -> Option<Rc<()>> {
        let mut permits = self.0.borrow_mut();
        permits.retain(|_, permit| Rc::strong_count(permit) > 1);
        let permit = permits.entry(key).or_default();
        (Rc::strong_count(permit) <= count_max).then(|| Rc::clone(permit))
    }
}

impl<S: Stream> Tunnel<S> {
    /// Copies bytes between the client's `stream` and the tunnel's end, until either fails or falls silent.
    pub async fn run<E: Env>(self, shared: &Shared<E>, stream: impl Stream) {
        let Shared { env, config, .. } = shared;
        let mut onward =
            self.onward.as_ref().map(|it| (it, RouteWatch::new(&config.routes, it.target), Pipe::new()));
        let mut replies = Pipe::new();
        let mut timer = Timer::default();
        let mut silent_ticks = 0;
        let mut tick_at = env.now().plus(config.idle_timeout);
        let mut poll = |cx: &mut Context<'_>| -> Result<(), ConnectionError> {
            shared.authorize(self.client)?;
            let has_more = match &mut onward {
                None => replies.poll(cx, &stream, &stream)?.is_ready(),
                Some((onward, route, requests)) => {
                    if route.get().failures != onward.failures {
                        return Err(ConnectionError::Rerouted);
                    }
                    let has_more = requests.poll(cx, &stream, &onward.stream)?.is_ready();
                    replies.poll(cx, &onward.stream, &stream)?.is_ready() || has_more
                }
            };
            // Keepalives flow in both directions, so watching one suffices.
            if std::mem::take(&mut replies.has_sent) {
                silent_ticks = 0;
            }
            while timer.poll_until(env, cx, tick_at).is_ready() {
                silent_ticks += 1;
                if silent_ticks > SILENT_TICKS_MAX {
                    return Err(ConnectionError::Unresponsive);
                }
                tick_at = env.now().plus(config.idle_timeout);
            }
            if has_more {
                env.yield_task(cx);
            }
            Ok(())
        };
        poll_fn(|cx| if poll(cx).is_ok() { Poll::Pending } else { Poll::Ready(()) }).await;
    }
}

/// One direction of a tunnel. It reads only when it has sent everything, which passes backpressure on.
struct Pipe {
    buffer: Box<[u8]>,
    unsent: Range<usize>,
    has_sent: bool,
}

impl Pipe {
    fn new() -> Self {
        Self { buffer: vec![0; BUFFER_BYTES].into(), unsent: 0..0, has_sent: false }
    }

    /// Returns `Ready` at the end of the time slice.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &impl Stream,
        to: &impl Stream,
    ) -> Poll<Result<(), ConnectionError>> {
        for _ in 0..READS_PER_SLICE {
            while !self.unsent.is_empty() {
                let len = ready!(to.poll_send(cx, &[IoSlice::new(&self.buffer[self.unsent.clone()])]))?;
                self.unsent.start += len;
                self.has_sent = true;
            }
            match ready!(from.poll_recv(cx, &mut [IoSliceMut::new(&mut self.buffer)]))? {
                0 => return Poll::Ready(Err(ConnectionError::ClosedByPeer)),
                len => self.unsent = 0..len,
            }
        }
        Poll::Ready(Ok(()))
    }
}
