//! The connections to the other members: Raft frames, probes, and the caller's requests.
//!
//! Every frame and probe names the sender's process and its address. That is how a node learns of a peer's
//! new address without a quorum, and how it tells two copies of a data directory apart.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_consensus::{LeaseState, MEMBERS_MAX, NodeId, ReceiveError, Transmit};
use ashlar_env::{Buf, Env, Instant};
use ashlar_peer::{
    CallError, Cause, Client, ConnectionError, Encryption, Endpoint, LinkMonitor, Message, Outgoing,
    PAYLOAD_BYTES_MAX, Refusal, ReplySpace, Routes, Service, ServiceId,
};
use futures_lite::future::or;

use crate::admission::Gate;
use crate::data_port::DataPort;
use crate::driver::Driver;
use crate::echo::EchoRounds;
use crate::error::Halt;
use crate::machine::{Machine, peer_id};
use crate::probed::unprobed_members;
use crate::records::{Contacts, NodeIds, PEERS_MAX, Process, Roster};

/// The payload is a Raft frame, or empty for a probe.
const RAFT: ServiceId = ServiceId::new(0).unwrap();
const CALLS: ServiceId = ServiceId::new(1).unwrap();
/// The request is empty, and the reply is a [`Roster`].
const ROSTER: ServiceId = ServiceId::new(2).unwrap();
/// The request has [`NodeIds`], and the reply those whose removal the receiver has applied.
const REMOVALS: ServiceId = ServiceId::new(3).unwrap();
/// The reply has the payload of the request.
const ECHO: ServiceId = ServiceId::new(4).unwrap();
/// More than a jumbo frame.
const ECHO_BYTES: usize = 16 << 10;
const ECHO_TIMEOUT: Duration = Duration::from_secs(5);
const WINDOW_BYTES: u32 = 32 << 20;
/// The arguments of a reply on [`RAFT`]: the sender's process is the one that the receiver listens to, or not.
const ACCEPTED: &[u8] = &[0];
const CONTESTED: &[u8] = &[1];
/// The arguments of a reply on [`REMOVALS`]: the receiver has a valid lease, and thus a current state, or not.
const CURRENT: &[u8] = &[1];
const MAYBE_STALE: &[u8] = &[0];

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which the connections to an unprobed member close. One request may go to every member, and must not
/// leave a full mesh behind for long.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);
/// For how many probe intervals a node without a leader probes one further member, before it tries the next.
const SEARCH_INTERVALS: usize = 4;
/// The interval at which a node without a lease asks each peer for removals.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which an unsent frame is discarded, and an unanswered probe fails.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The silence of a peer's process after which another process may take its place.
const PROCESS_TIMEOUT: Duration = Duration::from_millis(750);
/// A process that a peer contests for this long is a duplicate: a predecessor would have timed out.
const DUPLICATE_AFTER: Duration = Duration::from_secs(3);
/// The longest delay between attempts to record a changed address.
const ANNOUNCE_DELAY_MAX: Duration = Duration::from_secs(32);

/// Addresses at which members may be found. Clones share them, so that another thread can resolve names.
#[derive(Clone, Debug, Default)]
pub struct Seeds(Arc<Mutex<Vec<SocketAddr>>>);

impl Seeds {
    /// Replaces the addresses. At most one per possible member is retained.
    pub fn set(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        *self.0.lock().expect("no panic while held") = addresses.into_iter().take(MEMBERS_MAX).collect();
    }

    fn get(&self) -> Vec<SocketAddr> {
        self.0.lock().expect("no panic while held").clone()
    }
}

/// A request of [`Member::call`](crate::Member::call). Dropping it fails the call.
#[derive(Debug)]
pub struct Request(ashlar_peer::Request);

impl Request {
    /// Returns the authenticated caller.
    #[must_use]
    pub fn from(&self) -> NodeId {
        sender(&self.0)
    }

    /// Returns the payload.
    #[must_use]
    pub fn payload(&self) -> Vec<u8> {
        payload(&self.0.message)
    }

    /// Queues the reply. One of more than [`PAYLOAD_BYTES_MAX`] fails the call.
    pub fn reply(self, payload: &[u8]) {
        self.0.reply(&[], &[Buf::from_heap(payload.into())]);
    }
}

fn sender(request: &ashlar_peer::Request) -> NodeId {
    NodeId::new(request.peer().0).expect("only members are admitted")
}

fn payload(message: &Message) -> Vec<u8> {
    message.payload.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat()
}

/// The state for one other node.
struct Peer<E> {
    /// Separate connections, so that a large reply does not delay heartbeats and leases.
    raft: Client<E>,
    calls: Client<E>,
    /// A lost echo blocks its connection.
    echoes: Client<E>,
    addresses: Vec<SocketAddr>,
    /// The process that this node listens to, and the time of its last message.
    process: Option<(Process, Instant)>,
    is_probing: bool,
    /// The earliest time at which to ask the peer for removals again.
    next_inquiry: Instant,
    /// The result of the latest probe.
    reachability: Result<(), String>,
    /// Since when the peer has listened to another process of this node.
    contested_since: Option<Instant>,
    /// The latest invalid frame, so that a repetition is not logged.
    last_error: Option<ReceiveError>,
}

impl<E> Peer<E> {
    /// Returns the peer's process, unless it has been silent.
    fn live_process(&self, now: Instant) -> Option<Process> {
        self.process.filter(|(_, heard)| now.since(*heard) < PROCESS_TIMEOUT).map(|(process, _)| process)
    }
}

pub(crate) struct Peers<E, M: Machine> {
    driver: Rc<Driver<E, M>>,
    gate: Rc<Gate<E, M>>,
    endpoint: Endpoint<E>,
    id: NodeId,
    version_max: u16,
    process: Process,
    contacts: BTreeMap<NodeId, SocketAddr>,
    seeds: Seeds,
    routes: Routes,
    /// The nodes that have been contacted, or have made contact.
    peers: RefCell<BTreeMap<NodeId, Peer<E>>>,
    /// See [`unprobed_members`].
    unprobed: RefCell<BTreeSet<NodeId>>,
    pub echo_rounds: EchoRounds,
}

impl<E: Env, M: Machine> Peers<E, M> {
    /// Serves `listener`, which peers reach at `address`, until the member halts.
    pub fn start(
        driver: &Rc<Driver<E, M>>,
        gate: &Rc<Gate<E, M>>,
        port: &DataPort<E>,
        (listener, address): (E::Listener, SocketAddr),
        contacts: Contacts,
        seeds: Seeds,
    ) -> Rc<Self> {
        let env = driver.env();
        let service = |id| Service { id, window_bytes: WINDOW_BYTES, encryption: Encryption::Required };
        let config = ashlar_peer::Config {
            services: [RAFT, CALLS, ROSTER, REMOVALS, ECHO].map(service).into(),
            unused_timeout: UNUSED_TIMEOUT,
            ..port.transport().clone()
        };
        let this = Rc::new(Self {
            driver: Rc::clone(driver),
            endpoint: Endpoint::new(env.clone(), port.identity(), gate.clone(), config),
            gate: Rc::clone(gate),
            id: driver.with_node(|node| node.id()),
            version_max: *port.transport().versions.end(),
            process: Process { nonce: env.random_u64(), address },
            contacts: contacts.0.into_iter().collect(),
            seeds,
            routes: port.transport().routes.clone(),
            peers: RefCell::default(),
            unprobed: RefCell::default(),
            echo_rounds: EchoRounds::default(),
        });
        let task = Rc::clone(&this);
        let hand_over = port.hand_over();
        env.spawn(async move {
            let frames = or(task.receive_frames(), task.send_frames());
            let upkeep = or(
                or(task.probe_peers(), or(task.send_echoes(), task.serve_echoes())),
                or(task.announce_addresses(), or(task.serve_roster(), task.serve_removals())),
            );
            let halted = async { _ = task.driver.halted().await };
            or(halted, or(task.endpoint.serve_or_hand_over(listener, hand_over), or(frames, upkeep))).await;
            task.endpoint.close();
            drop(task.peers.take());
        });
        this
    }

    pub fn address(&self) -> SocketAddr {
        self.process.address
    }

    /// See [`Member::reachability`](crate::Member::reachability). Returns `None` before the first contact with a probed node.
    pub fn reachability(&self, node: NodeId) -> Option<Result<(), String>> {
        let peers = self.peers.borrow();
        let peer = peers.get(&node);
        if !self.is_unprobed(node) {
            return peer.map(|peer| peer.reachability.clone());
        }
        if let Some(connection) = peer.and_then(|peer| peer.calls.status()) {
            return Some(connection.map(drop).map_err(|error| error.to_string()));
        }
        let has_lease = self
            .driver
            .with_node(|own| own.members().get(node).is_some_and(|it| it.lease == LeaseState::Active));
        Some(match (self.has_leader(), has_lease) {
            (true, true) => Ok(()),
            (true, false) => Err("it has no lease".to_owned()),
            (false, _) => Err("this node has no leader, and no connection to that node".to_owned()),
        })
    }

    pub fn is_unprobed(&self, node: NodeId) -> bool {
        self.unprobed.borrow().contains(&node)
    }

    pub async fn call(&self, to: NodeId, request: &[u8], deadline: Instant) -> Result<Vec<u8>, CallError> {
        let outgoing =
            Outgoing { service: CALLS, args: &[], payload: &[Buf::from_heap(request.into())], deadline };
        let call = self.with_peer(to, |peer| peer.calls.call(outgoing, ReplySpace::UpTo(PAYLOAD_BYTES_MAX)));
        Ok(payload(&call.ok_or_else(|| not_a_peer(to))?.await?))
    }

    pub async fn next_request(&self) -> Request {
        Request(self.endpoint.receive(CALLS).await)
    }

    /// Runs `action` on the state for `node`, which it creates if necessary. Returns `None` if `node` cannot
    /// be a peer.
    fn with_peer<T>(&self, node: NodeId, action: impl FnOnce(&mut Peer<E>) -> T) -> Option<T> {
        let mut peers = self.peers.borrow_mut();
        if !peers.contains_key(&node) {
            let is_excluded = node == self.id || self.is_removed(node) || peers.len() >= PEERS_MAX;
            if is_excluded || self.driver.check_running().is_err() {
                return None;
            }
            peers.insert(node, self.connect(node, None));
        }
        peers.get_mut(&node).map(action)
    }

    fn connect(&self, node: NodeId, process: Option<(Process, Instant)>) -> Peer<E> {
        let addresses = self.addresses(node, process);
        let client = || self.endpoint.client(peer_id(node), &addresses, Encryption::Required);
        Peer {
            raft: client(),
            calls: client(),
            echoes: client(),
            addresses,
            process,
            is_probing: false,
            next_inquiry: Instant(0),
            reachability: Err("not contacted yet".to_owned()),
            contested_since: None,
            last_error: None,
        }
    }

    /// Returns the addresses to try: the one that the peer has stated, and the recorded one.
    fn addresses(&self, node: NodeId, process: Option<(Process, Instant)>) -> Vec<SocketAddr> {
        let recorded = self.driver.with_machine(|machine| machine.peer_address(node));
        let recorded = recorded.or_else(|| self.contacts.get(&node).copied());
        let stated = process.map(|(process, _)| process.address).filter(|stated| Some(*stated) != recorded);
        stated.into_iter().chain(recorded).collect()
    }

    /// Returns the seeds at which no node is known to be.
    fn unclaimed_seeds(&self) -> Vec<SocketAddr> {
        let peers = self.peers.borrow();
        let now = self.driver.env().now();
        let mut seeds = self.seeds.get();
        let is_claimed =
            |seed| peers.values().any(|it| it.live_process(now).is_some_and(|it| it.address == seed));
        seeds.retain(|seed| *seed != self.address() && !is_claimed(*seed));
        seeds
    }

    fn is_removed(&self, node: NodeId) -> bool {
        self.driver.with_node(|own| own.members().is_removed(node))
    }

    fn has_valid_lease(&self) -> bool {
        self.driver.lease().is_some_and(|lease| lease.is_valid(self.driver.env().now()))
    }

    fn has_leader(&self) -> bool {
        self.driver.with_node(|node| node.status().leader.is_some())
    }

    fn is_alone(&self) -> bool {
        self.driver.with_node(|node| node.members().iter().len() == 1)
    }

    async fn send_frames(&self) {
        let args = self.process.encode();
        loop {
            let Transmit { to, frame } = self.driver.next_transmit().await;
            let deadline = self.driver.env().now().plus(SEND_TIMEOUT);
            let outgoing =
                Outgoing { service: RAFT, args: &args, payload: &[Buf::from_heap(frame.into())], deadline };
            // Raft repeats what is lost.
            let _ = self.with_peer(to, |peer| peer.raft.send(outgoing));
        }
    }

    async fn receive_frames(&self) {
        loop {
            let request = self.endpoint.receive(RAFT).await;
            let Ok(process) = Process::decode(&request.message.args) else { continue };
            let from = sender(&request);
            let Some(is_accepted) = self.with_peer(from, |peer| self.accept(from, peer, process)) else {
                continue;
            };
            let frame = payload(&request.message);
            request.reply(if is_accepted { ACCEPTED } else { CONTESTED }, &[]);
            if is_accepted
                && !frame.is_empty()
                && let Err(error) = self.driver.receive(from, &frame)
                && self.with_peer(from, |peer| peer.last_error.replace(error.clone())).flatten().as_ref()
                    != Some(&error)
            {
                tracing::warn!(node = %from, %error, "discarded a Raft frame");
            }
        }
    }

    /// Records a message from `process`. Returns false while another process of the node is alive.
    fn accept(&self, node: NodeId, peer: &mut Peer<E>, process: Process) -> bool {
        let now = self.driver.env().now();
        if peer.live_process(now).is_some_and(|live| live != process) {
            return false;
        }
        let previous = peer.process.replace((process, now)).map(|(previous, _)| previous);
        let is_current = match previous {
            Some(previous) => previous == process,
            None => peer.addresses == [process.address] && !matches!(peer.raft.status(), Some(Err(_))),
        };
        // The clients may be connected to the previous process, or waiting out a long backoff.
        if !is_current {
            *peer = Peer { is_probing: peer.is_probing, ..self.connect(node, peer.process) };
        }
        true
    }

    /// Returns every other node that this node knows of, and that has not been removed.
    fn known_nodes(&self) -> BTreeSet<NodeId> {
        let mut known: BTreeSet<_> =
            self.peers.borrow().keys().chain(self.contacts.keys()).copied().collect();
        self.driver.with_node(|own| known.extend(own.members().iter().map(|(node, _)| node)));
        known.retain(|node| *node != self.id && !self.is_removed(*node));
        known
    }

    /// Keeps the table and the link monitor in line with the membership, and probes the peers.
    async fn probe_peers(self: &Rc<Self>) {
        let mut links = LinkMonitor::new(&self.endpoint);
        // Each node starts its search at another member.
        for round in self.id.get() as usize * SEARCH_INTERVALS..usize::MAX {
            self.peers.borrow_mut().retain(|node, _| !self.is_removed(*node));
            if self.has_valid_lease() {
                self.gate.settle_removals();
            }
            let addresses =
                self.known_nodes().into_iter().map(|node| (peer_id(node), self.update_addresses(node)));
            links.set_peers(&addresses.collect(), |peer| self.routes.is_used(peer));
            let voters: Vec<_> = self.driver.with_node(|node| node.members().voters().collect());
            let unreachable = voters.iter().filter(|voter| self.routes.has_no_path(peer_id(**voter))).count();
            self.driver.set_cut_off(unreachable > 0 && 2 * unreachable >= voters.len());
            self.driver.wait_for(|| (!self.is_alone()).then_some(())).await;
            self.choose_unprobed(round);
            let mut probed = self.known_nodes();
            probed.retain(|node| !self.is_unprobed(*node));
            let needs_roster = self.gate.take_has_refused_unknown();
            for node in probed {
                if needs_roster {
                    let this = Rc::clone(self);
                    self.driver.spawn(async move { this.fetch_roster(node).await });
                }
                if self.with_peer(node, |peer| std::mem::replace(&mut peer.is_probing, true)) == Some(false) {
                    let this = Rc::clone(self);
                    self.driver.spawn(async move {
                        this.probe(node).await;
                        this.fetch_removals(node).await;
                    });
                }
            }
            self.driver.sleep(PROBE_INTERVAL).await;
        }
    }

    /// Decides which members this node does not probe in the probe interval with the number `round`.
    fn choose_unprobed(&self, round: usize) {
        let members: Vec<_> =
            self.driver.with_node(|own| own.members().iter().map(|(node, it)| (node, it.voter)).collect());
        let mut unprobed = unprobed_members(&members, self.id);
        // After a long absence, the voters and the neighbours that this node knows may all have left. The node therefore
        // tries the other members in turn.
        if !self.has_leader()
            && let Some(position) = (round / SEARCH_INTERVALS).checked_rem(unprobed.len())
            && let Some(&further) = unprobed.iter().nth(position)
        {
            unprobed.remove(&further);
        }
        self.unprobed.replace(unprobed);
    }

    /// Returns the addresses at which `node` may be, and passes them to its clients if it has any.
    fn update_addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        let (process, is_silent) = match self.peers.borrow().get(&node) {
            Some(peer) => (peer.process, peer.live_process(self.driver.env().now()).is_none()),
            None => (None, true),
        };
        let mut addresses = self.addresses(node, process);
        // The handshake shows which node is at a seed. The silence of an unprobed member means nothing.
        if is_silent && !self.is_unprobed(node) {
            let mut seeds = self.unclaimed_seeds();
            seeds.retain(|seed| !addresses.contains(seed));
            addresses.append(&mut seeds);
        }
        if let Some(peer) = self.peers.borrow_mut().get_mut(&node).filter(|peer| peer.addresses != addresses)
        {
            peer.raft.set_addresses(&addresses);
            peer.calls.set_addresses(&addresses);
            peer.echoes.set_addresses(&addresses);
            peer.addresses.clone_from(&addresses);
        }
        addresses
    }

    async fn send_echoes(&self) {
        loop {
            self.echo_rounds.wanted().await;
            let voters: Vec<_> = self.driver.with_node(|node| node.members().voters().collect());
            if !self.echo_rounds.run(voters.into_iter().map(|voter| self.echo(voter)).collect()).await {
                self.driver.sleep(PROBE_INTERVAL).await;
            }
        }
    }

    /// Returns true if full-size packets pass to `node` and back.
    async fn echo(&self, node: NodeId) -> bool {
        let payload = &[Buf::from_heap(vec![0; ECHO_BYTES].into())];
        let deadline = self.driver.env().now().plus(ECHO_TIMEOUT);
        let outgoing = Outgoing { service: ECHO, args: &[], payload, deadline };
        match self.with_peer(node, |peer| peer.echoes.call(outgoing, ReplySpace::UpTo(ECHO_BYTES))) {
            Some(call) => call.await.is_ok(),
            None => node == self.id,
        }
    }

    async fn serve_echoes(&self) {
        loop {
            let request = Request(self.endpoint.receive(ECHO).await);
            let payload = request.payload();
            request.reply(&payload);
        }
    }

    async fn serve_roster(&self) {
        loop {
            let request = Request(self.endpoint.receive(ROSTER).await);
            request.reply(&self.gate.roster().encode());
        }
    }

    /// Asks `node` for the members that have joined after the applied index. One of them may be the leader.
    async fn fetch_roster(&self, node: NodeId) {
        let deadline = self.driver.env().now().plus(SEND_TIMEOUT);
        let outgoing = Outgoing { service: ROSTER, args: &[], payload: &[], deadline };
        if let Some(call) =
            self.with_peer(node, |peer| peer.raft.call(outgoing, ReplySpace::UpTo(Roster::BYTES_MAX)))
            && let Ok(reply) = call.await
            && let Ok(roster) = Roster::decode(&payload(&reply))
        {
            self.gate.introduce(node, roster);
        }
    }

    async fn serve_removals(&self) {
        loop {
            let request = Request(self.endpoint.receive(REMOVALS).await);
            let Ok(NodeIds(mut nodes)) = NodeIds::decode(&request.payload()) else { continue };
            nodes.retain(|node| self.is_removed(*node));
            let args = if self.has_valid_lease() { CURRENT } else { MAYBE_STALE };
            request.0.reply(args, &[Buf::from_heap(NodeIds(nodes).encode().into())]);
        }
    }

    /// Asks `node` which peers were removed, if this node's state may be stale. A valid lease shows that it is not: a
    /// grant counts only once its voter's commit index is applied.
    async fn fetch_removals(&self, node: NodeId) {
        if self.has_valid_lease() {
            return;
        }
        let now = self.driver.env().now();
        let asked = NodeIds(self.known_nodes().into_iter().take(PEERS_MAX).collect());
        let call = self.with_peer(node, |peer| {
            (peer.reachability.is_ok() && now >= peer.next_inquiry).then(|| {
                peer.next_inquiry = now.plus(INQUIRY_INTERVAL);
                let payload = &[Buf::from_heap(asked.encode().into())];
                let outgoing =
                    Outgoing { service: REMOVALS, args: &[], payload, deadline: now.plus(SEND_TIMEOUT) };
                peer.raft.call(outgoing, ReplySpace::UpTo(NodeIds::BYTES_MAX))
            })
        });
        if let Some(call) = call.flatten()
            && let Ok(reply) = call.await
            && let Ok(NodeIds(answer)) = NodeIds::decode(&payload(&reply))
        {
            let (removed, others): (Vec<_>, Vec<_>) = asked.0.iter().partition(|it| answer.contains(it));
            self.gate.report_removals(node, &removed);
            if *reply.args == *CURRENT {
                self.gate.refute_removals(node, &others, now);
            }
        }
    }

    async fn probe(&self, node: NodeId) {
        let args = self.process.encode();
        let deadline = self.driver.env().now().plus(SEND_TIMEOUT);
        self.update_addresses(node);
        let call = self.with_peer(node, |peer| {
            // A request during a fault must not wait for a handshake, whose large packets may not pass.
            peer.calls.keep_connected();
            peer.raft
                .call(Outgoing { service: RAFT, args: &args, payload: &[], deadline }, ReplySpace::UpTo(0))
        });
        let Some(call) = call else { return };
        let result = call.await;
        let now = self.driver.env().now();
        let halt = self.with_peer(node, |peer| {
            peer.is_probing = false;
            let is_contested = result.as_ref().is_ok_and(|reply| *reply.args == *CONTESTED);
            peer.contested_since = is_contested.then(|| peer.contested_since.unwrap_or(now));
            let failure = peer.raft.status().and_then(Result::err);
            peer.reachability = result.map(drop).map_err(|error| match (&failure, error) {
                (Some(failure), _) => failure.to_string(),
                (None, CallError::NotSent(cause) | CallError::OutcomeUnknown(cause)) => cause.to_string(),
            });
            // A member refuses only the nodes whose removal it has applied.
            if failure == Some(Refusal::NotMember.into()) {
                return Some(Halt::Removed);
            }
            if matches!(failure, Some(ConnectionError::Refused(Refusal::Version { min, .. })) if min > self.version_max) {
                return Some(Halt::Outdated);
            }
            peer.contested_since.filter(|since| now.since(*since) >= DUPLICATE_AFTER).map(|_| Halt::Duplicate)
        });
        if let Some(reason) = halt.flatten() {
            self.driver.halt(reason);
        }
    }

    /// Returns a member whose process, as this node knows it, is not at its recorded address.
    fn moved_member(&self) -> Option<(NodeId, SocketAddr)> {
        let peers = self.peers.borrow();
        let now = self.driver.env().now();
        let live = peers.iter().filter_map(|(node, peer)| Some((*node, peer.live_process(now)?.address)));
        self.driver.with_node(|own| {
            [(self.id, self.address())].into_iter().chain(live).find(|(node, address)| {
                own.members().get(*node).is_some() && own.machine().0.peer_address(*node) != Some(*address)
            })
        })
    }

    /// Records changed addresses. Also those of peers, which may not know the leader's address.
    async fn announce_addresses(&self) {
        let mut delay = PROBE_INTERVAL;
        loop {
            if let Some((node, address)) = self.moved_member() {
                let time_ms = self.driver.env().wall_ms();
                let command =
                    self.driver.with_machine(|machine| machine.address_command(node, address, time_ms));
                let _ = self.driver.propose(ashlar_consensus::Request::Command(command)).await;
                delay = (2 * delay).min(ANNOUNCE_DELAY_MAX);
            } else {
                self.driver.wait_for(|| (!self.is_alone()).then_some(())).await;
                delay = PROBE_INTERVAL;
            }
            self.driver.sleep(delay).await;
        }
    }
}

/// Returns the error of a call to a node that cannot be called.
pub(crate) fn not_a_peer(node: NodeId) -> CallError {
    CallError::NotSent(Cause::Connection(ConnectionError::NotMember(peer_id(node))))
}
