//! The moves that are needed: off nodes that are lost, leaving or full, and to the preferred owner.

use super::destination::{Request, Search};
use super::pass::{NodeView, Pass, Place};
use crate::{Action, FULL_PERCENT, Group, Intent, MoveCause, Name, NodeId, StoreKind};

/// The utilisation up to which a node takes replicas that could stay elsewhere, in percent. It is below
/// [`FULL_PERCENT`], so that the node does not become full and pass such a replica on at once.
pub(super) const SPARE_PERCENT: u64 = 80;

/// The utilisation up to which redundancy takes precedence over free space, in percent.
pub(super) const HEAL_PERCENT: u64 = 95;

/// Maximum number of queued handovers of a node that enters maintenance.
const HANDOVERS_MAX: usize = 32;

const NO_SOURCE: &str = "no other replica is available";

impl<'a> Pass<'a> {
    /// Replaces the nodes that are down or have no working device, the most endangered group first. Skips the groups that would
    /// survive more than `redundancy_max` further failures.
    pub fn heal(&mut self, redundancy_max: u8) {
        let state = self.state;
        // Collect the places of all lost nodes first, so that the urgency decides across nodes.
        let mut endangered = Vec::new();
        for node in self.nodes_where(|_, view| !view.is_working && view.stored > 0) {
            let Some(is_overdue) = self.is_lost(node) else { continue };
            for Place { name, group, kind, .. } in self.places_on(node) {
                // A misplaced store works on the devices of another class.
                if group
                    .layout_of(kind)
                    .regular_store(node)
                    .is_some_and(|store| self.is_present(group, store))
                {
                    continue;
                }
                let redundancy = state.placer().redundancy_left(group, kind);
                // A group that would not survive a further failure, or has lost too many stores already, does
                // not wait for the grace period.
                if redundancy.is_none_or(|left| left == 0 || (is_overdue && left <= redundancy_max)) {
                    endangered.push((redundancy, kind, name, node));
                }
            }
        }
        // `None` sorts first, so the groups that have lost too many stores get the first destinations.
        endangered.sort_unstable();
        for (_, kind, name, node) in endangered {
            let group = &state.catalog().groups()[name];
            let request = self.request(group, kind, node, MoveCause::Heal, FULL_PERCENT);
            // Without the first copyset, the group has no owner that could copy anything.
            if kind == StoreKind::Replicas && request.position() == 0 && self.present_count(request) == 0 {
                self.mark_stuck(name, NO_SOURCE);
                continue;
            }
            // Unlike other moves, healing does not wait until the group is idle: the group's requests may be
            // waiting for the repair. Only a repetition of the same replacement is avoided.
            let is_queued = |intent: &Intent| matches!(intent.action, Action::ReplaceStore { from, kind: queued, .. } if (from, queued) == (node, kind));
            if !self.may_change(name) || state.intents.of_group(name).any(is_queued) {
                continue;
            }
            self.evacuate(name, request, &self.loss_reason(node));
        }
    }

    /// Describes why `node` is not working.
    pub fn loss_reason(&self, node: NodeId) -> String {
        match self.state.membership().incarnation_of(node) {
            None => format!("node {} is down", self.state.membership().node_name(node)),
            Some(_) if self.state.placer().is_working(node) => {
                format!(
                    "node {} has no working device of class {}",
                    self.state.membership().node_name(node),
                    self.class
                )
            }
            Some(_) => format!("node {} has no working device", self.state.membership().node_name(node)),
        }
    }

    /// Decides how much of the data on `node`, which is not working, may be healed now.
    ///
    /// Returns `None` if nothing may be healed yet, and `Some(false)` if only the groups without redundancy
    /// may. Returns `Some(true)` if all groups may, because the grace period is over or the node will not
    /// recover.
    pub fn is_lost(&self, node: NodeId) -> Option<bool> {
        // The destination of a queued move may have left the cluster.
        let record = self.state.membership().nodes().get(&node)?;
        let settings = self.settings;
        let is_up = self.state.membership().incarnation_of(node).is_some();
        let durations = if is_up { &self.seen.deviceless_ms } else { &self.seen.down_ms };
        let elapsed_ms = durations.get(&node).copied().unwrap_or(0);
        let is_expected = record.maintenance_until_ms.is_some() && !record.removed;
        let is_enabled = (settings.heal && !is_expected) || record.draining;
        // Missing devices may return, but failed ones and removed nodes do not.
        let is_final =
            record.draining || record.removed || self.state.devices.active_count(node, self.class) == 0;
        (is_enabled && elapsed_ms >= settings.settle_ms.min(settings.grace_ms))
            .then_some(is_final || elapsed_ms >= settings.grace_ms)
    }

    /// Returns the number of working stores in the copyset of `request`.
    fn present_count(&self, request: Request<'_>) -> usize {
        let stores = request.group.layout_of(request.kind).copyset(request.position());
        stores.filter(|store| self.is_present(request.group, store)).count()
    }

    /// Replaces the node `request.from` in one copyset, and returns the destination. Returns `None` if all
    /// suitable nodes are busy, or if there is none, in which case the group is marked as stuck.
    pub fn evacuate_copyset(
        &mut self,
        name: &'a Name,
        mut request: Request<'_>,
        reason: &str,
    ) -> Option<NodeId> {
        let Request { group, kind, from, cause, .. } = request;
        if (kind, cause) == (StoreKind::Replicas, MoveCause::Heal) {
            let present = self.present_count(request);
            // The replica of a copyset without data needs no source.
            if present == 0 && request.bytes > 0 {
                self.mark_stuck(name, NO_SOURCE);
                return None;
            }
            // Writes are stalled until the group has its minimum again.
            request.may_wait = present >= group.policy.min_replicas.into();
        }
        let layout = group.layout_of(kind);
        let store = layout.regular_store(from).expect("the node has a regular store");
        // Try the destinations from the best to the least desirable. The best is a node from which this
        // replica is still moving, because that node has most of the data.
        let mut sources = layout.moves_to(store.number).map(|(_, source)| source.node);
        let former = sources.find(|node| *node != from && self.can_take_back(request, *node));
        // An encrypted group should keep enough replica nodes with its master key, because only those can
        // take the group over.
        let needs_key = kind == StoreKind::Replicas && self.state.master_keys.needs_key_holder(group, from);
        let mut search = former.map_or_else(
            || self.search_least_involved(name, Request { needs_key, ..request }),
            Search::Found,
        );
        // A replica on a node without the key is better than none.
        if needs_key && matches!(search, Search::NoDomain | Search::NoSpace) {
            search = self.search(request, |_| true);
        }
        // Redundancy is worth making a node full. A drain is not.
        if search == Search::NoSpace && cause == MoveCause::Heal {
            search = self.search(Request { percent_max: HEAL_PERCENT, ..request }, |_| true);
        }
        // The replica fits on no single node. Begin with the emptiest node; `relieve` adds copysets for the
        // rest.
        if search == Search::NoSpace {
            search = self.search_spanning(request);
        }
        let obstacle = match (search, kind) {
            (Search::Found(to), _) => {
                self.replace(name, request, to, reason.to_owned());
                return Some(to);
            }
            (Search::Busy, _) => return None,
            (Search::NoSpace, StoreKind::Replicas) => "no suitable node has enough free space",
            (Search::NoSpace, StoreKind::Shards) => "no suitable node has enough free space for its shard",
            (Search::NoDomain, StoreKind::Replicas) => {
                "no further node is available in a suitable failure domain"
            }
            (Search::NoDomain, StoreKind::Shards) => "no further failure domain is available for its shard",
        };
        self.mark_stuck(name, obstacle);
        None
    }

    /// Returns each layout of the groups whose data is moving.
    fn moving_layouts(&self) -> impl Iterator<Item = (&'a Name, &'a Group, StoreKind)> + use<'a> {
        let groups = self.state.catalog().moving_groups();
        groups.flat_map(|(name, group)| group.store_kinds().map(move |kind| (name, group, kind)))
    }

    /// Returns true if `node`, which had the replica of `request` before, may get it again.
    fn can_take_back(&self, request: Request<'_>, node: NodeId) -> bool {
        let view = self.node(node);
        view.is_eligible && view.free_bytes(HEAL_PERCENT) >= request.bytes && self.is_permitted(request, node)
    }

    /// Gives its place back to a node that was replaced, if it has returned before half of its data was rebuilt.
    pub fn swap_back(&mut self) {
        let state = self.state;
        for (name, group, kind) in self.moving_layouts() {
            let layout = group.layout_of(kind);
            for store in layout.copyset(0).filter(|_| layout.copysets.len() == 1) {
                let from = store.node;
                let mut moves = layout.moves_to(store.number);
                // A second source means that the replica has moved twice, so the first may have little.
                let (Some((earlier, former)), None) = (moves.next(), moves.next()) else { continue };
                let request = self.request(group, kind, from, MoveCause::Return, FULL_PERCENT);
                // Only healing is undone: the reason for a drain or a balancing move still holds. With more
                // than half of the data rebuilt, finishing is cheaper than going back.
                if earlier.cause == MoveCause::Heal
                    && group.usage.rebuild_bytes >= earlier.bytes.div_ceil(2)
                    && former.other_nodes.is_empty()
                    && self.node(from).is_working
                    && self.is_idle(name)
                    && self.can_take_back(request, former.node)
                {
                    let reason = format!("node {} has returned", state.membership().node_name(former.node));
                    self.replace(name, request, former.node, reason);
                }
            }
        }
    }

    /// Replaces each store that extends over several nodes, because a disk was moved, by a new store on its
    /// original node. The rebuild then copies the chunks of the moved disk back.
    pub fn gather_stores(&mut self) {
        let state = self.state;
        for (name, group, kind) in self.moving_layouts() {
            let split = group.layout_of(kind).regular().filter(|it| !it.other_nodes.is_empty());
            for node in split.map(|store| store.node) {
                let request = self.request(group, kind, node, MoveCause::Drain, HEAL_PERCENT);
                if self.node(node).is_eligible && self.is_idle(name) && self.is_permitted(request, node) {
                    let reason = format!("node {} has given a disk away", state.membership().node_name(node));
                    self.replace(name, request, node, reason);
                }
            }
        }
    }

    /// Moves the ownership of groups off the nodes that are in maintenance.
    pub fn hand_over(&mut self) {
        let state = self.state;
        let is_leaving =
            |node| state.membership().nodes().get(&node).is_some_and(|it| it.maintenance_until_ms.is_some());
        for node in self.nodes_where(|node, view| view.owned > 0 && is_leaving(node)) {
            for (name, group) in state.catalog().groups_of(node) {
                if self.node(node).intents >= HANDOVERS_MAX {
                    break;
                }
                // Prefer an owner that can read locally, and then spread the groups evenly.
                let rank = |to: &NodeId| (self.lacks_data(group, *to), self.node(*to).owned);
                let working = group
                    .layout
                    .copyset(0)
                    .filter(|it| state.placer().works_for(it.node, group.class_of(it)));
                let others = working
                    .map(|store| store.node)
                    .filter(|to| self.node(*to).is_in_service && state.master_keys().can_open(*to, group));
                if let Some(to) = others.min_by_key(rank).filter(|_| self.is_idle(name)) {
                    let reason = format!("node {} is in maintenance", state.membership().node_name(node));
                    self.move_owner(name, to, MoveCause::Drain, reason);
                }
            }
        }
    }

    /// Moves the ownership of encrypted groups off the nodes that lack their master key.
    pub fn follow_keys(&mut self) {
        let state = self.state;
        let used = self.state.master_keys().used();
        let lacks_key = |node| used.iter().any(|key| !state.master_keys().has_key(node, Some(*key)));
        for node in self.nodes_where(|node, view| view.owned > 0 && lacks_key(node)) {
            for (name, group) in state
                .catalog()
                .groups_of(node)
                .filter(|(_, group)| !state.master_keys().can_open(node, group))
            {
                if self.node(node).intents >= HANDOVERS_MAX || !self.is_idle(name) {
                    continue;
                }
                let reason = format!("node {} lacks its master key", state.membership().node_name(node));
                match state.placer().successor(group).filter(|to| state.master_keys().can_open(*to, group)) {
                    Some(to) => self.move_owner(name, to, MoveCause::Drain, reason),
                    None if self.settings.heal => self.move_replica_to_key(name, group, reason),
                    None => {}
                }
            }
        }
    }

    /// Moves a replica of `group` to a node with its master key, which can then own the group. Tries to
    /// replace each replica node, because the failure domains may permit the node with the key in only one
    /// place.
    fn move_replica_to_key(&mut self, name: &'a Name, group: &'a Group, reason: String) {
        // While nodes start or stop one after the other, the key may be about to return.
        let down_ms = group.replica_nodes().filter_map(|node| self.seen.down_ms.get(&node));
        if down_ms.chain(self.seen.up_ms.get(&group.owner)).any(|ms| *ms < self.settings.settle_ms) {
            return;
        }
        let mut replica_nodes: Vec<_> = group.replica_nodes().collect();
        // Give up a replica that does not work if possible, and otherwise that of the owner, which lacks the
        // key.
        replica_nodes.sort_by_key(|node| (self.node(*node).is_working, *node != group.owner));
        for from in replica_nodes {
            let cause = if self.node(from).is_working { MoveCause::Drain } else { MoveCause::Heal };
            let request = self.request(group, StoreKind::Replicas, from, cause, HEAL_PERCENT);
            let request = Request { needs_key: true, may_wait: false, ..request };
            if let Search::Found(to) = self.search(request, |_| true) {
                self.update(group.owner, |it| it.intents += 1);
                return self.replace(name, request, to, reason);
            }
        }
    }

    /// Returns true if the replica of `node` is being rebuilt, so that an owner there would read remotely.
    pub fn lacks_data(&self, group: &Group, node: NodeId) -> bool {
        let lagging = self.state.placer().lagging_stores(group);
        group.layout.regular_store(node).is_none_or(|store| lagging >> store.number & 1 == 1)
    }

    /// Moves the replicas and shards off the nodes that are being drained.
    pub fn drain(&mut self) {
        let state = self.state;
        for node in
            self.nodes_where(|node, view| view.is_working && view.stored > 0 && self.is_draining(node))
        {
            let reason = format!("node {} is being drained", state.membership().node_name(node));
            // The largest first, while there is still a node on which it fits.
            for Place { name, group, kind, .. } in self.places_on(node).into_iter().rev() {
                if self.is_idle(name) {
                    self.evacuate(
                        name,
                        self.request(group, kind, node, MoveCause::Drain, FULL_PERCENT),
                        &reason,
                    );
                }
            }
        }
    }

    /// Replaces the stores on nodes that do not suit the class or the node selector of their group.
    ///
    /// The owner's replica goes last, when the other stores have their data. The group then changes its owner only once.
    pub fn replace_misplaced(&mut self) {
        let state = self.state;
        let class = self.class;
        let is_movable = |it: &Group| it.class == class && !it.failure_domain.is_device();
        for (name, group) in state.catalog().misplaced_groups().filter(|(_, it)| is_movable(it)) {
            let stores = group
                .store_kinds()
                .flat_map(|kind| group.layout_of(kind).regular().map(move |it| (kind, it)));
            // A store that does not work is left to the healing, unless its node works for the group's class.
            let misplaced = stores.filter(|(_, it)| {
                it.misplaced.is_some() && (self.is_present(group, it) || self.node(it.node).is_working)
            });
            let mut places: Vec<_> = misplaced.map(|(kind, store)| (kind, store.node)).collect();
            let is_owner = |place| place == (StoreKind::Replicas, group.owner);
            places.sort_by_key(|place| is_owner(*place));
            for place @ (kind, node) in places {
                if !self.is_idle(name)
                    || (is_owner(place) && (group.is_moving() || !self.may_optimise(name, group)))
                {
                    break;
                }
                let reason = format!(
                    "it is for {}, and so not for node {}",
                    group.filter(),
                    state.membership().node_name(node)
                );
                self.evacuate(
                    name,
                    self.request(group, kind, node, MoveCause::Policy, FULL_PERCENT),
                    &reason,
                );
            }
        }
    }

    /// Moves replicas and shards off full nodes, and gives the groups that fit nowhere else a further copyset.
    pub fn relieve(&mut self) {
        let state = self.state;
        // A full node is left alone unless some other node is clearly emptier. In a cluster that is full
        // everywhere, moves would gain nothing.
        let lowest = self.eligible().next().map(|(_, view)| view.load.percent());
        let is_full = |node, view: &NodeView| {
            view.is_working
                && view.load.is_full()
                && lowest.is_some_and(|lowest| lowest < relief_percent(view.load.percent()))
                && !state.membership().is_leaving(node)
        };
        let full = self.nodes_where(is_full);
        for &node in self.window(&full) {
            let load = self.node(node).load;
            let reason = format!("node {} is {} % full", state.membership().node_name(node), load.percent());
            let mut excess_bytes = load.bytes.saturating_sub(load.bytes_at(FULL_PERCENT));
            let mut places = self.places_on(node);
            // Moving a replica that is still being copied to this node would copy its data twice. With a
            // further copyset, the rest of that data goes straight to other nodes.
            let is_arriving = |place: &mut Place<'_>| {
                let layout = place.group.layout_of(place.kind);
                layout.stores_on(node) & layout.receiving_stores() != 0
            };
            for place in places.extract_if(.., is_arriving).collect::<Vec<_>>() {
                excess_bytes = excess_bytes.saturating_sub(place.bytes);
                self.add_copyset_if_needed(place, node, &reason);
            }
            order_by_fit(&mut places, excess_bytes);
            // Empty replicas free nothing, and a group should stay on its preferred node, so both come last.
            // The sort is stable, and keeps the order by fit among the other places.
            places.sort_by_key(|it| {
                (it.bytes == 0, it.kind == StoreKind::Replicas && it.group.preferred_owner() == Some(node))
            });
            let mut immovable = Vec::new();
            for place @ Place { name, group, kind, bytes } in places {
                if excess_bytes == 0 {
                    break;
                }
                let request = self.request(group, kind, node, MoveCause::Full, SPARE_PERCENT);
                match self.search(request, |_| true) {
                    Search::Found(to) if self.is_idle(name) => {
                        self.replace(name, request, to, reason.clone())
                    }
                    // A later pass will move this replica. It counts against the excess now, so that no
                    // further replica leaves in its place.
                    Search::Found(_) | Search::Busy => {}
                    Search::NoSpace | Search::NoDomain => {
                        immovable.push(place);
                        continue;
                    }
                }
                excess_bytes = excess_bytes.saturating_sub(bytes);
            }
            // A further copyset is the last resort, because it adds a set of nodes whose loss destroys data.
            for place in immovable.into_iter().filter(|_| excess_bytes > 0) {
                self.add_copyset_if_needed(place, node, &reason);
            }
        }
    }

    /// Gives the group of `place` a further copyset that lacks the full `node`. Does nothing if the group's
    /// existing copysets without `node` have space for new chunks and for the data that does not fit on
    /// `node`.
    fn add_copyset_if_needed(&mut self, place: Place<'a>, node: NodeId, reason: &str) {
        let Place { name, group, kind, .. } = place;
        let layout = group.layout_of(kind);
        let load = self.node(node).load;
        let percent_max = relief_percent(load.percent());
        let copysets: Vec<Vec<_>> =
            (0..layout.copysets.len()).map(|at| layout.copyset_nodes(at).collect()).collect();
        let (with, without): (Vec<_>, Vec<_>) = copysets.iter().partition(|nodes| nodes.contains(&node));
        // The new copyset is derived from one with `node`, so that a segment needs only one new replica to
        // move there. Take the copyset whose other nodes have the most space.
        let Some(base) =
            with.into_iter().max_by_key(|nodes| self.room_bytes(nodes.iter().filter(|it| **it != node), 100))
        else {
            return;
        };
        // Data that moves from `base` to another copyset needs space only on the nodes that `base` lacks.
        let relief =
            |nodes: &&Vec<NodeId>| self.room_bytes(nodes.iter().filter(|it| !base.contains(it)), percent_max);
        let overflow_bytes = load.bytes.saturating_sub(load.bytes_at(HEAL_PERCENT));
        let needed_bytes = overflow_bytes.min(self.state.catalog().share_bytes(group, kind, node));
        if without.iter().map(relief).fold(0, u64::saturating_add) > needed_bytes || !self.may_change(name) {
            return;
        }
        // A copyset that only recombines the group's present nodes gains no space. It is worth having only if
        // no existing copyset can take new chunks. Otherwise the planner would add one combination after the
        // other.
        let is_open = |nodes: &Vec<NodeId>| nodes.iter().all(|it| self.takes_new_data(*it));
        let is_new = |other: NodeId| layout.regular_store(other).is_none();
        let first_open = match copysets.iter().any(is_open) {
            true => None,
            false => self.copyset_without(place, base, node, |_| true).filter(is_open),
        };
        if let Some(nodes) = first_open.or_else(|| self.copyset_without(place, base, node, is_new)) {
            let to = nodes[base.iter().position(|other| *other == node).expect("the copyset has the node")];
            self.add_copyset(name, kind, nodes, MoveCause::Full, (Some(node), Some(to)), reason.to_owned());
        }
    }

    /// Returns true if `node` works, is not full, and is not being drained.
    ///
    /// The last condition keeps two rules from undoing each other. Suppose that a group has the copysets (A, B) and (A, C), that A
    /// is full, and that B is being drained. If the group got the copyset (B, C), the drain would turn that into (A, C) at once.
    fn takes_new_data(&self, node: NodeId) -> bool {
        let view = self.node(node);
        view.is_working && !view.load.is_full() && !self.is_draining(node)
    }

    fn is_draining(&self, node: NodeId) -> bool {
        self.state.membership().nodes().get(&node).is_some_and(|it| it.draining)
    }

    /// Returns a copy of the copyset `base` in which the full `node` is replaced by a node that `accepts`
    /// agrees to, or `None` if there is no such node.
    ///
    /// The other nodes that are full or being drained are replaced too, if possible, because a copyset takes
    /// only as much data as its fullest node.
    fn copyset_without(
        &self,
        Place { group, kind, .. }: Place<'_>,
        base: &[NodeId],
        node: NodeId,
        accepts: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<NodeId>> {
        let percent_max = relief_percent(self.node(node).load.percent());
        let mut nodes = base.to_vec();
        let mut positions = Vec::from_iter(0..base.len());
        positions.retain(|at| self.node(base[*at]).load.is_full() || self.is_draining(base[*at]));
        // `node` must be replaced, so it gets the first choice. The other replacements are optional.
        positions.sort_by_key(|at| base[*at] != node);
        for at in positions {
            let fits = |(other, view): &(NodeId, &NodeView)| {
                let mut changed = nodes.clone();
                changed[at] = *other;
                view.free_bytes(percent_max) > 0
                    && (base[at] != node || accepts(*other))
                    && self.state.placer().with_copyset(group, kind, &changed).is_ok()
            };
            let found = self.eligible().find(fits).map(|(other, _)| other);
            match found {
                Some(other) => nodes[at] = other,
                None if base[at] == node => return None,
                None => {}
            }
        }
        Some(nodes).filter(|nodes| !nodes.contains(&node))
    }

    /// Returns the data that fits on every one of `nodes` up to a utilisation of `percent`, in bytes.
    fn room_bytes<'n>(&self, nodes: impl Iterator<Item = &'n NodeId>, percent: u64) -> u64 {
        let room = |view: NodeView| if view.is_working { view.free_bytes(percent) } else { 0 };
        nodes.map(|node| room(self.node(*node))).min().unwrap_or(u64::MAX)
    }

    /// Moves each group to the node that it is pinned to or that it follows. If that node has no replica, it
    /// gets one in the same move.
    pub fn follow_preferences(&mut self) {
        let state = self.state;
        for name in state.catalog.displaced_groups() {
            let group = &state.catalog().groups()[name];
            let Some(to) = group.preferred_owner().filter(|to| {
                self.may_own(*to)
                    && state.placer().suits(*to, group.filter())
                    && state.master_keys().can_open(*to, group)
            }) else {
                continue;
            };
            if !group.admits(to)
                || !self.may_optimise(name, group)
                || self.node(group.owner).intents >= self.settings.moves_per_node
            {
                continue;
            }
            let reason = match group.pinned {
                Some(_) => format!("it is pinned to node {}", state.membership().node_name(to)),
                None => format!("its I/O comes from node {}", state.membership().node_name(to)),
            };
            if let Some(store) = group.layout.copyset(0).find(|store| store.node == to) {
                // A replica that is incomplete because it is being moved here will catch up. Any other
                // incomplete replica may have a fault, for which its node has just handed the group over.
                if (group.usage.incomplete & !group.layout.receiving_stores()) >> store.number & 1 == 0 {
                    self.move_owner(name, to, MoveCause::Locality, reason);
                }
                continue;
            }
            // The preferred node has no replica, so it must replace a replica node. The owner is tried first,
            // because it is the node that the group is leaving.
            let view = self.node(to);
            let is_busy = view.receiving.ahead_of(MoveCause::Locality) >= self.settings.moves_per_node;
            let free_bytes = view.free_bytes(SPARE_PERCENT).saturating_sub(view.load.draining_bytes);
            let request =
                |from| self.request(group, StoreKind::Replicas, from, MoveCause::Locality, SPARE_PERCENT);
            let is_possible =
                |request: &Request<'_>| request.bytes < free_bytes && self.is_permitted(*request, to);
            let possible =
                [group.owner].into_iter().chain(group.replica_nodes()).map(request).find(is_possible);
            if let Some(request) = possible.filter(|_| !is_busy && self.is_at_rest(group)) {
                self.replace(name, request, to, reason);
            }
        }
    }

    /// Returns true if `node` may be given the ownership of a group that could stay where it is.
    pub fn may_own(&self, node: NodeId) -> bool {
        let elapsed_ms = self.seen.handed_over_ms.get(&node);
        self.node(node).is_eligible && elapsed_ms.is_none_or(|it| *it >= self.settings.balance_delay_ms)
    }
}

/// Returns the utilisation that a node must be below to take data from a full node that is at `percent`.
fn relief_percent(percent: u64) -> u64 {
    percent.saturating_sub(5).clamp(SPARE_PERCENT, HEAL_PERCENT)
}

/// Orders `places`, which are sorted by size, for a node that should get rid of `bytes`. The places of at
/// most that size come first, the largest first. The larger places follow, the smallest first. All shards
/// come before the replicas, because moving a shard never changes the owner.
pub(super) fn order_by_fit(places: &mut [Place<'_>], bytes: u64) {
    let fitting = places.partition_point(|place| place.bytes <= bytes);
    places[..fitting].reverse();
    places.sort_by_key(|place| place.kind == StoreKind::Replicas);
}
