//! A connection: two one-way pipes, with delivery, retransmission, reset and close.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Waker;

use crate::event::Kind;
use crate::rng::{Prng, Rate};
use crate::world::World;
use crate::world::net::{ConnId, LinkFault, NetState, NodeLink, Side, name};
use crate::world::node::{Crash, NodeId};

/// How long a sender retransmits before it aborts the connection, in nanoseconds.
const RETRANSMIT_TIMEOUT_NS: u64 = 60_000_000_000;

/// The payload of an Ethernet frame, which is the unit in which a crawling link delivers.
const PACKET_BYTES: usize = 1448;

/// The most that a connection sends over a limited link before the other connections of its nodes have a turn.
const TURN_BYTES: usize = 16 << 10;

/// The state of one side's socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketState {
    /// The socket is open.
    Open,
    /// The socket is closed, and its kernel answers with a reset.
    Closed,
    /// The node lost power, and nothing answers until it restarts.
    PoweredOff,
}

/// The state of the handshake, as seen by the connecting side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Setup {
    Waiting,
    Done,
    Failed(&'static str),
}

pub(crate) struct Conn {
    /// The network that the connection uses.
    pub path: u8,
    pub(crate) setup: Setup,
    pub ends: [End; 2],
    pub rng: Prng,
}

pub(crate) struct End {
    pub node: NodeId,
    pub addr: SocketAddr,
    pub state: SocketState,
    /// This side has seen a reset.
    pub broken: bool,
    /// This side shut the connection down.
    pub shut: bool,
    /// The outgoing direction.
    pub out: Pipe,
    pub receiver: Option<Waker>,
    pub sender: Option<Waker>,
}

/// One direction.
#[derive(Default)]
pub(crate) struct Pipe {
    /// Segments in flight with their arrival times, in ascending order. An empty segment is the FIN.
    pub in_flight: VecDeque<(u64, Vec<u8>)>,
    pub in_flight_bytes: usize,
    /// Bytes that have arrived but are unread.
    pub arrived: VecDeque<u8>,
    pub last_due: u64,
    pub stalled_until: u64,
    /// True if the first segment in flight has had its turn on the links of both nodes.
    pub has_had_turn: bool,
    /// The end of the last stall for which a delivery has been scheduled.
    pub resumes_at: u64,
    /// The time at which delivery started to fail.
    pub stuck_since: Option<u64>,
    pub fin_sent: bool,
    pub fin_arrived: bool,
}

impl End {
    pub fn new(node: NodeId, addr: SocketAddr) -> Self {
        Self {
            node,
            addr,
            state: SocketState::Open,
            broken: false,
            shut: false,
            out: Pipe::default(),
            receiver: None,
            sender: None,
        }
    }

    pub fn wake(&mut self) {
        self.wake_receiver();
        self.wake_sender();
    }

    pub fn wake_receiver(&mut self) {
        if let Some(waker) = self.receiver.take() {
            waker.wake();
        }
    }

    pub fn wake_sender(&mut self) {
        if let Some(waker) = self.sender.take() {
            waker.wake();
        }
    }
}

impl NetState {
    pub(crate) fn conn(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.conns.get_mut(&id)
    }

    /// Removes a connection that neither side has open.
    fn remove_if_closed(&mut self, id: ConnId) {
        if self.conns.get(&id).is_some_and(|conn| conn.ends.iter().all(|end| end.state != SocketState::Open))
        {
            self.conns.remove(&id);
        }
    }

    /// Returns true if a fault with probability `rate` occurs now.
    pub(crate) fn fault(&mut self, id: ConnId, rate: Rate) -> bool {
        let faults_disabled = self.faults_disabled;
        self.conn(id).is_some_and(|conn| conn.rng.hits(rate) && !faults_disabled)
    }
}

/// Returns a random one-way delay in nanoseconds.
pub(crate) fn delay(world: &World, rng: &mut Prng) -> u64 {
    rng.tail(world.profile.net.delay_mean.as_nanos() as u64)
}

/// Transmits a segment from `side`, or the FIN if `bytes` is empty.
pub(crate) fn transmit(world: &Rc<World>, net: &mut NetState, id: ConnId, side: Side, bytes: Vec<u8>) {
    let faults = world.profile.net;
    let (lost, broken, stalled) =
        (net.fault(id, faults.loss), net.fault(id, faults.reset), net.fault(id, faults.stall));
    let now = world.now.get();
    let Some(conn) = net.conn(id) else { return };
    let mut takes = delay(world, &mut conn.rng);
    if lost {
        takes = takes.saturating_add(conn.rng.between(200_000_000, 1_000_000_000));
    }
    let pipe = &mut conn.ends[side].out;
    pipe.last_due = pipe.last_due.max(now.saturating_add(takes));
    pipe.in_flight_bytes += bytes.len();
    pipe.in_flight.push_back((pipe.last_due, bytes));
    let due = pipe.last_due;
    if stalled {
        let time = conn.rng.between(1, faults.stall_max.as_nanos() as u64);
        conn.ends[side].out.stalled_until = due.saturating_add(time);
        world.log(Kind::Stall, name(id, side), time, 0);
        world.marks.hit("net: stall");
    }
    world.after(due - now, move |world| deliver(world, id, side));
    if broken {
        world.marks.hit("net: reset in mid-stream");
        world.after(due - now, move |world| reset_both(world, id));
    }
}

/// Delivers the segments from `side` that are due.
fn deliver(world: &Rc<World>, id: ConnId, side: Side) {
    let now = world.now.get();
    let mut net = world.net.borrow_mut();
    let Some(conn) = net.conns.get(&id) else { return };
    let (from, to, path) = (conn.ends[side].node, conn.ends[1 - side].node, conn.path);
    let cut = net.is_path_down(from, to, path);
    let fault = net.link_faults.get(&(from, to)).copied();
    let NetState { conns, links, .. } = &mut *net;
    let conn = conns.get_mut(&id).expect("the connection was just looked up");
    let is_limited = from != to && [from, to].iter().any(|node| links.contains_key(node));
    loop {
        let [near, far] = if side == 0 { [0, 1] } else { [1, 0] };
        let pipe = &mut conn.ends[near].out;
        let Some((_, segment)) = pipe.in_flight.front().filter(|(due, _)| *due <= now) else { return };
        let is_too_large = matches!(fault, Some(LinkFault::DropsAbove { bytes }) if segment.len() > bytes);
        if pipe.stalled_until > now {
            // One event resumes the pipe. With one for each segment, a crawling link would take quadratic time.
            if std::mem::replace(&mut pipe.resumes_at, pipe.stalled_until) != pipe.stalled_until {
                world.after(pipe.stalled_until - now, move |world| deliver(world, id, side));
            }
            return;
        }
        let silent = conn.ends[far].state == SocketState::PoweredOff && !world.nodes.borrow().get(to).alive;
        if cut || silent || is_too_large {
            retransmit_later(world, conn, id, side);
            return;
        }
        if conn.ends[far].state != SocketState::Open {
            reply_with_reset(world, conn, id, side);
            return;
        }
        let pipe = &mut conn.ends[near].out;
        pipe.stuck_since = None;
        let (due, mut bytes) = pipe.in_flight.pop_front().expect("the front segment was just checked");
        if is_limited && !std::mem::take(&mut pipe.has_had_turn) {
            if bytes.len() > TURN_BYTES {
                pipe.in_flight.push_front((due, bytes.split_off(TURN_BYTES)));
            }
            pipe.stalled_until = take_turn(links, [from, to], bytes.len() as u64, now);
            pipe.has_had_turn = true;
            pipe.in_flight.push_front((due, bytes));
            continue;
        }
        if let Some(LinkFault::Crawls { bytes_per_second }) = fault {
            if bytes.len() > PACKET_BYTES {
                pipe.in_flight.push_front((due, bytes.split_off(PACKET_BYTES)));
            }
            pipe.stalled_until = now + bytes.len() as u64 * 1_000_000_000 / bytes_per_second;
        }
        pipe.in_flight_bytes -= bytes.len();
        world.log(Kind::Arrive, name(id, far), bytes.len() as u64, 0);
        if bytes.is_empty() {
            pipe.fin_arrived = true;
        } else if conn.ends[far].shut || conn.ends[far].broken {
            conn.ends[near].wake_sender();
        } else {
            conn.ends[near].out.arrived.extend(bytes);
        }
        conn.ends[far].wake_receiver();
    }
}

/// Queues `bytes` on the links of the sender and of the receiver. Returns the time at which they have passed both.
fn take_turn(links: &mut BTreeMap<NodeId, NodeLink>, nodes: [NodeId; 2], bytes: u64, now: u64) -> u64 {
    let mut end = now;
    for (direction, node) in nodes.iter().enumerate() {
        let Some(link) = links.get_mut(node) else { continue };
        link.busy_until[direction] =
            link.busy_until[direction].max(now) + bytes * 1_000_000_000 / link.bytes_per_second;
        link.received_bytes += bytes * direction as u64;
        end = end.max(link.busy_until[direction]);
    }
    end
}

fn retransmit_later(world: &Rc<World>, conn: &mut Conn, id: ConnId, side: Side) {
    let now = world.now.get();
    let since = *conn.ends[side].out.stuck_since.get_or_insert(now);
    if now - since > RETRANSMIT_TIMEOUT_NS {
        world.marks.hit("net: retransmission gave up");
        reset_side(world, conn, id, side);
        return;
    }
    let wait = conn.rng.between(200_000_000, 1_000_000_000);
    world.after(wait, move |world| deliver(world, id, side));
}

/// Discards the segments that `side` sent to a closed socket, and schedules the reset in response.
fn reply_with_reset(world: &Rc<World>, conn: &mut Conn, id: ConnId, side: Side) {
    let pipe = &mut conn.ends[side].out;
    let only_fin = pipe.in_flight.iter().all(|(_, bytes)| bytes.is_empty());
    pipe.in_flight.clear();
    pipe.in_flight_bytes = 0;
    if !only_fin {
        let wait = delay(world, &mut conn.rng);
        world.after(wait, move |world| reset_one(world, id, side));
    }
}

/// Resets the connection for `side`, which may lose its unread data.
fn reset_side(world: &World, conn: &mut Conn, id: ConnId, side: Side) {
    if conn.ends[side].broken {
        return;
    }
    let lose = conn.rng.hits(Rate::percent(50));
    conn.ends[side].broken = true;
    conn.ends[side].out.in_flight.clear();
    conn.ends[side].out.in_flight_bytes = 0;
    if lose {
        conn.ends[1 - side].out.arrived.clear();
    }
    conn.ends[side].wake();
    world.log(Kind::Reset, name(id, side), 0, 0);
}

pub(crate) fn reset_one(world: &Rc<World>, id: ConnId, side: Side) {
    if let Some(conn) = world.net.borrow_mut().conn(id) {
        reset_side(world, conn, id, side);
    }
}

/// Resets the connection for both sides, the second one after a delay.
pub(crate) fn reset_both(world: &Rc<World>, id: ConnId) {
    let mut net = world.net.borrow_mut();
    let Some(conn) = net.conn(id) else { return };
    let first = conn.rng.index(2);
    let wait = delay(world, &mut conn.rng);
    reset_side(world, conn, id, first);
    drop(net);
    world.after(wait, move |world| reset_one(world, id, 1 - first));
}

/// Sends the FIN of `side`, once.
pub(crate) fn send_fin(world: &Rc<World>, net: &mut NetState, id: ConnId, side: Side) {
    let Some(conn) = net.conn(id) else { return };
    let end = &mut conn.ends[side];
    if end.broken || std::mem::replace(&mut end.out.fin_sent, true) {
        return;
    }
    world.log(Kind::Fin, name(id, side), 0, 0);
    transmit(world, net, id, side, Vec::new());
}

/// Closes the socket of `side`. Sends a FIN, or a reset if unread data remains.
pub(crate) fn close(world: &Rc<World>, id: ConnId, side: Side) {
    let mut net = world.net.borrow_mut();
    let Some(conn) = net.conn(id) else { return };
    if conn.ends[side].state != SocketState::Open {
        return;
    }
    conn.ends[side].state = SocketState::Closed;
    conn.ends[side].receiver = None;
    conn.ends[side].sender = None;
    let unread = !conn.ends[1 - side].out.arrived.is_empty();
    conn.ends[1 - side].out.arrived.clear();
    // The peer may be blocked on a full window.
    conn.ends[1 - side].wake_sender();
    if unread && !conn.ends[side].broken {
        conn.ends[side].out.in_flight.clear();
        conn.ends[side].out.in_flight_bytes = 0;
        let wait = delay(world, &mut conn.rng);
        world.after(wait, move |world| reset_one(world, id, 1 - side));
    } else {
        send_fin(world, &mut net, id, side);
    }
    net.remove_if_closed(id);
}

/// Handles a crash of the node of `side`.
pub(crate) fn end_by_crash(world: &Rc<World>, id: ConnId, side: Side, how: Crash) {
    if how == Crash::Process {
        let reset = {
            let mut net = world.net.borrow_mut();
            net.conn(id).is_some_and(|conn| conn.rng.hits(Rate::percent(50)))
        };
        if reset {
            reset_both(world, id);
        }
        close(world, id, side);
        return;
    }
    let mut net = world.net.borrow_mut();
    let Some(conn) = net.conn(id) else { return };
    conn.ends[side].state = SocketState::PoweredOff;
    // A random suffix of the segments in flight is lost with the sender's memory.
    let keep = conn.rng.index(conn.ends[side].out.in_flight.len() + 1);
    let out = &mut conn.ends[side].out;
    out.in_flight.truncate(keep);
    out.in_flight_bytes = out.in_flight.iter().map(|(_, bytes)| bytes.len()).sum();
    conn.ends[1 - side].out.arrived.clear();
    net.remove_if_closed(id);
}
