//! Nodes, their reactors, and the environment that each reactor's tasks receive.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::rc::Rc;

use ashlar_env::BufPool;

use crate::rng::Prng;
use crate::world::{TaskId, World};

/// The zero-based index of a simulated node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u16);

impl NodeId {
    /// Returns the node's address on network `path`. A node has one on each of 256 networks.
    #[must_use]
    pub fn ip(self, path: u8) -> IpAddr {
        let [high, low] = self.0.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(10, path, high, low))
    }

    /// Returns the node and network that `ip` belongs to. A loopback address belongs to `here`.
    pub(crate) fn from_ip(ip: IpAddr, here: Self) -> Option<(Self, u8)> {
        match ip {
            IpAddr::V4(v4) if v4.is_loopback() => Some((here, 0)),
            IpAddr::V4(v4) => match v4.octets() {
                [10, path, high, low] => Some((Self(u16::from_be_bytes([high, low])), path)),
                _ => None,
            },
            IpAddr::V6(v6) => v6.is_loopback().then_some((here, 0)),
        }
    }
}

pub(crate) struct Node {
    pub name: String,
    pub reactors: u16,
    pub alive: bool,
    /// Incremented by every crash, which invalidates everything from earlier incarnations.
    pub incarnation: u32,
    /// The end of the current pause, in nanoseconds.
    pub paused_until: u64,
    /// The reactors that run no task.
    pub hung_reactors: BTreeSet<u16>,
    /// Tasks that became runnable during the pause, or on a hung reactor.
    pub held: Vec<TaskId>,
    /// The node's clock at the start of the simulation, in nanoseconds. `clock_ppm` is its drift.
    clock_start: u64,
    clock_ppm: i64,
    /// The latest period in which the clock stands still, in nanoseconds of true time.
    frozen: Range<u64>,
    /// The total length of all earlier such periods.
    frozen_before_ns: u64,
    /// The reactors of this incarnation that have an environment.
    pub started: Vec<Rc<Reactor>>,
}

#[derive(Default)]
pub(crate) struct Nodes {
    pub all: Vec<Node>,
}

impl Nodes {
    pub fn add(&mut self, name: &str, reactors: u16, world: &World) -> NodeId {
        let id = NodeId(u16::try_from(self.all.len()).expect("fewer than 65536 nodes"));
        let mut rng = Prng::split(world.seed, "node clock", u64::from(id.0));
        let drift = u64::from(world.profile.schedule.clock_drift_ppm_max);
        let clock_ppm = rng.below(2 * drift + 1) as i64 - drift as i64;
        self.all.push(Node {
            name: name.to_owned(),
            reactors,
            alive: true,
            incarnation: 0,
            paused_until: 0,
            hung_reactors: BTreeSet::new(),
            held: Vec::new(),
            clock_start: rng.below(1 << 40),
            clock_ppm,
            frozen: 0..0,
            frozen_before_ns: 0,
            started: Vec::new(),
        });
        id
    }

    pub fn get(&self, id: NodeId) -> &Node {
        &self.all[usize::from(id.0)]
    }

    pub fn get_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.all[usize::from(id.0)]
    }

    pub fn is_alive(&self, id: NodeId, incarnation: u32) -> bool {
        self.all.get(usize::from(id.0)).is_some_and(|n| n.alive && n.incarnation == incarnation)
    }

    pub fn kill(&mut self, id: NodeId) -> u32 {
        let node = self.get_mut(id);
        node.alive = false;
        node.incarnation += 1;
        node.hung_reactors.clear();
        node.held.clear();
        node.started.clear();
        node.incarnation
    }

    pub fn kill_all(&mut self) {
        for node in 0..self.all.len() {
            self.kill(NodeId(node as u16));
        }
    }
}

impl Node {
    /// Returns true if `reactor` runs no task at true time `ns`.
    pub fn is_suspended(&self, reactor: u16, ns: u64) -> bool {
        self.paused_until > ns || self.hung_reactors.contains(&reactor)
    }

    /// Advances the clock by `ns` nanoseconds.
    pub fn jump(&mut self, ns: u64) {
        self.clock_start = self.clock_start.saturating_add(ns);
    }

    /// Stops the clock for `period` of true time, which begins now.
    pub fn freeze(&mut self, period: Range<u64>) {
        self.frozen_before_ns = self.frozen_ns_at(period.start);
        self.frozen = period.start..period.end.max(self.frozen.end);
    }

    /// Returns for how long the clock has stood still at true time `ns`.
    fn frozen_ns_at(&self, ns: u64) -> u64 {
        self.frozen_before_ns + ns.min(self.frozen.end).saturating_sub(self.frozen.start)
    }

    /// Returns the node's clock reading at true time `ns`.
    pub fn clock_at(&self, ns: u64) -> u64 {
        let ns = ns - self.frozen_ns_at(ns);
        let gained = i128::from(ns) * i128::from(self.clock_ppm) / 1_000_000;
        self.clock_start.saturating_add((i128::from(ns) + gained) as u64)
    }

    /// Returns a true time at which the node's clock reads at least `clock`.
    pub fn true_time_of(&self, clock: u64) -> u64 {
        let passed = i128::from(clock.saturating_sub(self.clock_start));
        let running_ns = (passed * 1_000_000 / (1_000_000 + i128::from(self.clock_ppm)) + 2) as u64;
        running_ns.saturating_add(self.frozen_ns_at(u64::MAX))
    }
}

/// One reactor in one incarnation of a node.
pub(crate) struct Reactor {
    pub world: Rc<World>,
    pub node: NodeId,
    pub reactor: u16,
    pub incarnation: u32,
    pub pool: BufPool,
    pub rng: RefCell<Prng>,
    /// The stream of [`ashlar_env::Rng::fill_key`].
    pub keys: RefCell<Prng>,
}

/// The kind of a node crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process dies. Completed disk writes remain, and the kernel closes its sockets.
    Process,
    /// The power fails. Volatile caches are lost, and peers are not notified.
    Power,
}
