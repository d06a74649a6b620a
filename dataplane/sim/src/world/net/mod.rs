//! A model of TCP.
//!
//! The model exposes its users to the following behaviour, all of it legal for TCP:
//!
//! * a connection takes time to establish, is refused, or times out if a path is cut or a node has no power;
//! * each direction buffers a bounded number of bytes, so a stalled reader blocks the writer;
//! * sends and receives are short, and split at arbitrary bytes;
//! * segments are delayed with a long tail but stay in order, and loss appears as a longer delay;
//! * a direction stalls for seconds;
//! * a link passes only small packets, or crawls ([`LinkFault`]);
//! * the connections of a node share the bandwidth of its link, in each direction, if a test limits that;
//! * a connection is reset at any point, and the two sides notice at different times, with or without the
//!   bytes that were in flight;
//! * after a power failure the peer gets no response until its retransmissions time out or the node restarts
//!   and answers with a reset; after a process crash the kernel closes the sockets.
//!
//! Delivered bytes are always correct and in order. Corruption that TCP's checksum misses is modelled as a
//! `Planted` bug, not as a fault.

pub(crate) mod conn;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use super::World;
use super::net::conn::{Conn, SocketState};
use super::node::{Crash, NodeId};

/// A connection ID, never reused.
pub(crate) type ConnId = u64;

/// One side of a connection: 0 is the client and 1 the server.
pub(crate) type Side = usize;

pub(crate) const CLIENT: Side = 0;
pub(crate) const SERVER: Side = 1;

/// Returns the ID of one side of a connection in the event log.
pub(crate) fn name(id: ConnId, side: Side) -> u64 {
    id << 1 | side as u64
}

/// A way in which one direction of a link works only partly. Connections can still be established.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// Larger segments are lost, as after an MTU mismatch. The first one blocks its connection.
    DropsAbove {
        /// The largest segment that passes.
        bytes: usize,
    },
    /// The throughput is limited, as by heavy packet loss.
    Crawls {
        /// The rate of each connection; not 0.
        bytes_per_second: u64,
    },
}

/// The link of a node whose bandwidth is limited.
#[derive(Clone, Copy, Default)]
pub(crate) struct NodeLink {
    /// The rate of each direction; not 0.
    pub bytes_per_second: u64,
    /// The times in nanoseconds until which it is sending and receiving.
    pub busy_until: [u64; 2],
    pub received_bytes: u64,
}

/// All connections and listeners.
pub(crate) struct NetState {
    pub seed: u64,
    pub conns: BTreeMap<ConnId, Conn>,
    pub listeners: BTreeMap<u64, ListenerState>,
    /// The number of successful sends on TCP connections, by sender and receiver.
    pub sends: BTreeMap<NodeId, BTreeMap<NodeId, u64>>,
    pub links: BTreeMap<NodeId, NodeLink>,
    down_paths: BTreeSet<(NodeId, NodeId, Option<u8>)>,
    link_faults: BTreeMap<(NodeId, NodeId), LinkFault>,
    faults_disabled: bool,
    next_id: u64,
    next_port: u16,
    /// Accepted connections that were dropped before a reactor adopted them.
    pub orphans: Arc<Mutex<Vec<ConnId>>>,
}

pub(crate) struct ListenerState {
    pub node: NodeId,
    pub ip: IpAddr,
    pub port: u16,
    pub backlog: Vec<ConnId>,
    pub waker: Option<Waker>,
}

impl NetState {
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            conns: BTreeMap::new(),
            listeners: BTreeMap::new(),
            sends: BTreeMap::new(),
            links: BTreeMap::new(),
            down_paths: BTreeSet::new(),
            link_faults: BTreeMap::new(),
            faults_disabled: false,
            next_id: 1,
            next_port: 49_152,
            orphans: Arc::default(),
        }
    }

    pub fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Returns the next port of the dynamic range. The range wraps, so at most 16,384 ports can be in use.
    pub fn allocate_port(&mut self) -> u16 {
        let port = self.next_port;
        self.next_port = if port == u16::MAX { 49_152 } else { port + 1 };
        port
    }

    pub fn set_path_down(&mut self, from: NodeId, to: NodeId, path: Option<u8>, is_down: bool) {
        if is_down {
            self.down_paths.insert((from, to, path));
        } else if path.is_none() {
            self.down_paths.retain(|&(f, t, _)| (f, t) != (from, to));
        } else {
            self.down_paths.remove(&(from, to, path));
        }
    }

    pub fn set_link_fault(&mut self, from: NodeId, to: NodeId, fault: Option<LinkFault>) {
        match fault {
            Some(fault) => self.link_faults.insert((from, to), fault),
            None => self.link_faults.remove(&(from, to)),
        };
    }

    pub fn is_path_down(&self, from: NodeId, to: NodeId, path: u8) -> bool {
        self.down_paths.contains(&(from, to, None)) || self.down_paths.contains(&(from, to, Some(path)))
    }

    pub fn heal(&mut self) {
        self.faults_disabled = true;
        self.down_paths.clear();
        self.link_faults.clear();
    }

    pub fn open_sides(&self, node: NodeId) -> usize {
        let open = |conn: &Conn| {
            conn.ends.iter().filter(|end| end.node == node && end.state == SocketState::Open).count()
        };
        self.conns.values().map(open).sum()
    }

    pub fn listener_at(&self, node: NodeId, ip: IpAddr, port: u16) -> Option<u64> {
        self.listeners
            .iter()
            .find(|(_, l)| l.node == node && l.port == port && (l.ip == ip || l.ip.is_unspecified()))
            .map(|(&id, _)| id)
    }
}

/// Closes accepted connections that were dropped without being adopted.
pub(crate) fn close_orphans(world: &Rc<World>) {
    let orphans = {
        let net = world.net.borrow();
        let mut orphans = net.orphans.lock().expect("the orphan list is not poisoned");
        std::mem::take(&mut *orphans)
    };
    for id in orphans {
        conn::close(world, id, SERVER);
    }
}

/// Applies a node's crash to its sockets.
pub(crate) fn crash(world: &Rc<World>, node: NodeId, how: Crash) {
    let sides: Vec<(ConnId, Side)> = {
        let mut net = world.net.borrow_mut();
        net.listeners.retain(|_, listener| listener.node != node);
        net.sides_of(node)
    };
    for (id, side) in sides {
        conn::end_by_crash(world, id, side, how);
    }
}

/// Resets every connection of `node`.
pub(crate) fn reset_all(world: &Rc<World>, node: NodeId) {
    let sides = world.net.borrow().sides_of(node);
    for (id, _) in sides {
        conn::reset_both(world, id);
    }
}

impl NetState {
    fn sides_of(&self, node: NodeId) -> Vec<(ConnId, Side)> {
        let mut sides = Vec::new();
        for (&id, conn) in &self.conns {
            for (side, end) in conn.ends.iter().enumerate() {
                if end.node == node && end.state == SocketState::Open {
                    sides.push((id, side));
                }
            }
        }
        sides
    }
}
