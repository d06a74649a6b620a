//! The choice of the node that takes a replica or a shard.

use super::pass::{NodeView, POINT, Pass};
use crate::{FailureDomain, Group, MoveCause, Name, NodeId, NodeSelector, StoreKind, StoreRole};

/// The failure domains in which a new store may be, and the labels that its node must have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Domains<'a> {
    /// `None` if every node is its own domain.
    label: Option<&'a Name>,
    /// The domains that have no place for another store.
    taken: Vec<&'a str>,
    selector: Option<&'a NodeSelector>,
}

/// A place in a copyset that needs another node.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub group: &'a Group,
    pub kind: StoreKind,
    /// The node that is replaced.
    pub from: NodeId,
    /// Selects the copyset that changes, if `from` is in several: 0 is the first copyset with `from`.
    pub skip: u8,
    pub cause: MoveCause,
    /// The size of the data, in bytes.
    pub bytes: u64,
    /// The highest utilisation that the destination may have afterwards, in percent.
    pub percent_max: u64,
    /// The utilisation that the destination must be below before the move, in parts per million.
    pub level_max: u64,
    /// Whether the limit of moves in flight applies.
    pub may_wait: bool,
    /// Whether the destination must have the master key of the group.
    pub needs_key: bool,
    /// Nodes that must not be the destination.
    pub avoided: &'a [NodeId],
}

impl Request<'_> {
    /// Returns the position of the copyset that changes.
    pub fn position(&self) -> usize {
        self.group.layout_of(self.kind).copysets_with(self.from).nth(self.skip.into()).unwrap_or(0)
    }

    /// Returns the size of the group's data that `node` still has from a store that it is giving up, in
    /// bytes.
    pub fn kept_bytes(&self, node: NodeId) -> u64 {
        match self.group.layout_of(self.kind).regular_store(node) {
            Some(_) => 0,
            None => self.group.share_bytes(self.kind, 0, node),
        }
    }
}

/// The result of a search for a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    Found(NodeId),
    /// A node will be suitable once moves in flight have ended.
    Busy,
    /// Some nodes are in a permitted failure domain, but lack the space or were not accepted by the caller.
    NoSpace,
    /// No eligible node is permitted, whatever its free space.
    NoDomain,
}

/// If the best destination is busy, a search accepts a node that is at most this much fuller, and otherwise
/// waits. Data on a much fuller node would have to be moved again for balance.
const EXCESS_LEVEL_MAX: u64 = 4 * POINT;

impl<'a> Pass<'a> {
    /// Returns a request to replace `from` in its first copyset of one `kind`.
    pub fn request<'g>(
        &self,
        group: &'g Group,
        kind: StoreKind,
        from: NodeId,
        cause: MoveCause,
        percent_max: u64,
    ) -> Request<'g> {
        let request = Request {
            group,
            kind,
            from,
            skip: 0,
            cause,
            bytes: 0,
            percent_max,
            level_max: u64::MAX,
            may_wait: true,
            needs_key: false,
            avoided: &[],
        };
        self.skipping(request, 0)
    }

    /// Returns `request` with another [`Request::skip`], and with the size of the copyset that this selects.
    pub fn skipping<'g>(&self, request: Request<'g>, skip: u8) -> Request<'g> {
        let position = Request { skip, ..request }.position();
        Request {
            skip,
            bytes: self.state.catalog().copyset_bytes(request.group, request.kind, position),
            ..request
        }
    }

    /// Returns the least utilised node that can serve `request` and that `accepts` agrees to.
    pub fn search(&mut self, request: Request<'_>, accepts: impl Fn(&NodeView) -> bool) -> Search {
        let Request { cause, bytes, percent_max, may_wait, .. } = request;
        let limit = self.settings.moves_per_node;
        let domains = self.domains(request);
        // Without this, the loss of a whole rack would cost a scan of all nodes for each of its groups.
        if self.unsatisfiable.get(&domains).is_some_and(|level| *level >= request.level_max) {
            return Search::NoDomain;
        }
        let mut result = Search::NoDomain;
        let mut has_domain = false;
        let mut level_max = request.level_max;
        // The emptiest node comes first, so the first node that passes all tests is the best. Until then,
        // `result` has the most hopeful reason for a failure, by which the caller waits or relaxes its
        // request.
        for (node, view) in self.eligible() {
            if view.level() >= level_max {
                break;
            }
            if !self.is_in(&domains, node) {
                continue;
            }
            has_domain = true;
            if !self.may_join(request, node)
                || request.avoided.contains(&node)
                || (request.needs_key && !self.state.master_keys().can_open(node, request.group))
            {
                continue;
            }
            // A destination needs at least one free byte, even for a copyset without data. The exception is a
            // node that already has a complete store of the group, and so takes its new chunks anyway. If
            // that store still lacks data, the owner may have to put some of that data on this copyset.
            let store = request.group.layout_of(request.kind).regular_store(node);
            let usage = &request.group.usage;
            let is_in_use = store.is_some_and(|it| usage.incomplete_of(request.kind) >> it.number & 1 == 0);
            if view.free_bytes(percent_max) < bytes.max(u64::from(!is_in_use)) || !accepts(view) {
                result = if result == Search::Busy { result } else { Search::NoSpace };
                continue;
            }
            // This test builds the changed group, so it comes after the cheap tests.
            if !self.is_permitted(request, node) {
                continue;
            }
            let is_busy = may_wait && view.receiving.ahead_of(cause) >= limit;
            let kept_bytes = request.kept_bytes(node);
            // Data that is leaving the node no longer counts in its load, but still occupies its disks. A
            // node that has the space only after that data has left is busy, not full.
            let draining_bytes = view.load.draining_bytes.saturating_sub(kept_bytes);
            if !is_busy && view.free_bytes(percent_max) >= bytes.saturating_add(draining_bytes) {
                return Search::Found(node);
            }
            result = Search::Busy;
            // Healing takes any node rather than wait. Other moves wait unless a similar node is free.
            if cause != MoveCause::Heal {
                level_max = level_max.min(view.level() + EXCESS_LEVEL_MAX);
            }
        }
        if !has_domain {
            self.unsatisfiable.insert(domains, request.level_max);
        }
        result
    }

    /// Searches for a destination of data that fits on no single node. Returns the node with the most free
    /// space, provided that all suitable nodes together have enough. The rest of the data goes to later
    /// copysets.
    pub fn search_spanning(&mut self, request: Request<'_>) -> Search {
        let domains = self.domains(request);
        let candidates =
            self.eligible().filter(|(node, _)| self.is_in(&domains, *node) && self.may_join(request, *node));
        let free: Vec<_> = candidates.map(|(_, view)| view.free_bytes(request.percent_max)).collect();
        if free.iter().copied().fold(0, u64::saturating_add) < request.bytes {
            return Search::NoSpace;
        }
        let most = free.into_iter().max().unwrap_or(0);
        self.search(Request { bytes: most, ..request }, |_| true)
    }

    /// Returns true if the state machine would accept `node` as the destination.
    pub fn is_permitted(&self, request: Request<'_>, node: NodeId) -> bool {
        let Request { group, kind, from, skip, cause, .. } = request;
        self.state.placer().with_replacement(group, kind, (from, skip), node, cause).is_ok()
    }

    /// Returns true if `node` may enter the copyset of `request`, given the stores that it has already.
    ///
    /// Data that must move may go to any node outside that copyset. An optional move goes only to a node that
    /// has no store of this layout, other than a spare.
    fn may_join(&self, request: Request<'_>, node: NodeId) -> bool {
        let layout = request.group.layout_of(request.kind);
        match request.cause {
            MoveCause::Heal | MoveCause::Drain | MoveCause::Policy => {
                layout.copyset_nodes(request.position()).all(|other| other != node)
            }
            _ => layout.stores.iter().all(|it| !it.is_on(node) || it.role == StoreRole::Spare),
        }
    }

    /// Returns true if `node` is in a failure domain that is not taken, and matches the node selector.
    fn is_in(&self, domains: &Domains<'_>, node: NodeId) -> bool {
        let record = || &self.state.membership().nodes()[&node];
        let is_free = |label| {
            record()
                .profile
                .labels
                .get(label)
                .is_some_and(|own: &String| !domains.taken.contains(&own.as_str()))
        };
        domains.label.is_none_or(is_free)
            && domains.selector.is_none_or(|selector| selector.matches(&record().profile.labels))
    }

    /// Returns the constraints that the remaining nodes of the copyset put on the destination of `request`.
    fn domains(&self, request: Request<'_>) -> Domains<'a> {
        let state = self.state;
        let group = request.group;
        // The result outlives the group of the request, which may be a copy.
        let (_, committed) = state.catalog().group_by_id(group.id).expect("the group exists");
        let selector = committed.node_selector.as_ref();
        let FailureDomain::Label(label) = &committed.failure_domain else {
            return Domains { label: None, taken: Vec::new(), selector };
        };
        let of = |node: NodeId| {
            Some(&state.membership().nodes()[&node])
                .filter(|it| !it.removed)
                .and_then(|it| group.failure_domain.of(it))
        };
        let layout = group.layout_of(request.kind);
        let limit = group.stores_per_domain(request.kind);
        let others = layout.copyset_nodes(request.position());
        let used: Vec<_> = others.filter(|node| *node != request.from).filter_map(of).collect();
        let is_taken = |domain: &&str| used.iter().filter(|other| *other == domain).count() >= limit;
        let mut taken: Vec<_> = used.iter().copied().filter(is_taken).collect();
        // The result is a key of `unsatisfiable`, so equal constraints must compare equal.
        taken.sort_unstable();
        taken.dedup();
        Domains { label: Some(label), taken, selector }
    }
}
