//! The path to each peer, shared by all reactors of a node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::identity::NodeId;

/// How a link fails. Later variants got further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// No TCP connection is established.
    Unreachable,
    /// A connection is established, but its handshake does not complete.
    Silent,
    /// The small packets of a handshake pass, but full-size ones do not.
    DropsLargePackets,
    /// Data passes, but far too slowly.
    Slow,
}

impl fmt::Display for Symptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "is down",
            Self::Silent => "accepts connections but carries no data",
            Self::DropsLargePackets => "drops large packets",
            Self::Slow => "is very slow",
        })
    }
}

/// A direct link from this node that is known to be faulty, although the node at its other end runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadLink {
    /// The other end.
    pub peer: NodeId,
    /// The result of the latest probes. The cause may be in either direction.
    pub symptom: Symptom,
    /// The node that relays the traffic, or `None` if no path is better.
    pub relay: Option<NodeId>,
}

/// The path that new connections to a peer take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    pub relay: Option<NodeId>,
    /// The number of paths that were given up as faulty. A connection from before an increment must end.
    pub failures: u64,
}

/// The monitor's record of one peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Entry {
    /// The one that has last worked comes first.
    pub addresses: Vec<SocketAddr>,
    pub route: Route,
    /// True while the monitor probes `route`. The fields below have their defaults otherwise.
    pub is_probed: bool,
    /// True if the latest probe along `route` has passed.
    pub is_working: bool,
    /// True if every other path has failed since then too.
    pub has_no_path: bool,
    /// True from a late probe along `route` until a trial is fast.
    pub is_slow: bool,
    /// The fault of the direct link.
    pub symptom: Option<Symptom>,
}

/// The routes of one node. Clones share the table. Without a [`LinkMonitor`](crate::LinkMonitor), every route is
/// direct.
#[derive(Clone, Debug, Default)]
pub struct Routes(Arc<Table>);

#[derive(Debug, Default)]
struct Table {
    entries: Mutex<BTreeMap<NodeId, Entry>>,
    /// The number of clients in use on all reactors, for each peer that has any.
    used_clients: Mutex<BTreeMap<NodeId, usize>>,
    /// Incremented after a change of any route, so that connections need no lock to notice it.
    version: AtomicU64,
}

impl Routes {
    /// Returns the faulty links, by peer. A peer that is merely down or paused has none.
    #[must_use]
    pub fn bad_links(&self) -> Vec<BadLink> {
        let bad_link = |(&peer, entry): (&NodeId, &Entry)| {
            let relay = entry.route.relay.filter(|_| !entry.has_no_path);
            let symptom = entry.symptom.filter(|symptom| relay.is_some() || *symptom > Symptom::Silent)?;
            Some(BadLink { peer, symptom, relay })
        };
        self.entries().iter().filter_map(bad_link).collect()
    }

    /// Returns true if the monitor probes the path to `peer`. Nothing is known about any other path.
    #[must_use]
    pub fn is_probed(&self, peer: NodeId) -> bool {
        self.entries().get(&peer).is_some_and(|entry| entry.is_probed)
    }

    /// Returns true if a client of `peer` is in use on any reactor of this node.
    #[must_use]
    pub fn is_used(&self, peer: NodeId) -> bool {
        self.used_clients().contains_key(&peer)
    }

    /// Counts one client of `peer` as in use, until the result is dropped.
    pub(super) fn begin_use(&self, peer: NodeId) -> Usage<'_> {
        *self.used_clients().entry(peer).or_default() += 1;
        Usage { routes: self, peer }
    }

    fn used_clients(&self) -> MutexGuard<'_, BTreeMap<NodeId, usize>> {
        self.0.used_clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if full-size probes reach `peer` neither directly nor through any relay. That is also the case
    /// if `peer` is down.
    #[must_use]
    pub fn has_no_path(&self, peer: NodeId) -> bool {
        self.entries().get(&peer).is_some_and(|entry| entry.has_no_path)
    }

    /// Returns true if the path to `peer` carries less than about 1 MB/s right now, or nothing. Load has that effect too.
    #[must_use]
    pub fn is_slow(&self, peer: NodeId) -> bool {
        self.entries().get(&peer).is_some_and(|entry| entry.is_slow)
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<NodeId, Entry>> {
        self.0.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a copy of the entry of `peer`, or an empty one.
    pub(super) fn entry(&self, peer: NodeId) -> Entry {
        self.entries().get(&peer).cloned().unwrap_or_default()
    }

    pub(super) fn update(&self, peer: NodeId, change: impl FnOnce(&mut Entry)) {
        let mut entries = self.entries();
        let entry = entries.entry(peer).or_default();
        let before = entry.route;
        change(entry);
        if entry.route != before {
            self.0.version.fetch_add(1, Ordering::Release);
        }
    }

    pub(super) fn remove(&self, peer: NodeId) {
        self.entries().remove(&peer);
        self.0.version.fetch_add(1, Ordering::Release);
    }

    pub(super) fn peer_count(&self) -> usize {
        self.entries().len()
    }

    /// Returns the peers whose direct links work.
    pub(super) fn neighbours(&self) -> Vec<NodeId> {
        let entries = self.entries();
        let working = entries.iter().filter(|(_, entry)| entry.is_working && entry.route.relay.is_none());
        working.map(|(peer, _)| *peer).collect()
    }
}

/// One client that is in use.
pub(super) struct Usage<'a> {
    routes: &'a Routes,
    peer: NodeId,
}

impl Drop for Usage<'_> {
    fn drop(&mut self) {
        let mut clients = self.routes.used_clients();
        let count = clients.get_mut(&self.peer).expect("the client was counted");
        *count -= 1;
        if *count == 0 {
            clients.remove(&self.peer);
        }
    }
}

/// A cached copy of one route.
pub(crate) struct RouteWatch {
    routes: Routes,
    peer: NodeId,
    version: u64,
    route: Route,
}

impl RouteWatch {
    pub fn new(routes: &Routes, peer: NodeId) -> Self {
        Self { routes: routes.clone(), peer, version: 0, route: Route::default() }
    }

    /// Returns the current route. Costs one atomic load unless a route has changed.
    pub fn get(&mut self) -> Route {
        let version = self.routes.0.version.load(Ordering::Acquire);
        if std::mem::replace(&mut self.version, version) != version {
            self.route = self.routes.entry(self.peer).route;
        }
        self.route
    }
}
