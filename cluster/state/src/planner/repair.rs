//! The moves that are needed: off nodes that are lost, leaving or full, and to the preferred owner.

use super::destination::{Request, Search};
use super::pass::{NodeView, Pass};
use crate::{Action, FULL_PERCENT, Group, Intent, MoveCause, Name, NodeId};

/// The utilisation up to which a node takes replicas that could stay elsewhere, in percent. The distance to
/// [`FULL_PERCENT`] keeps them from being moved on at once.
pub(super) const SPARE_PERCENT: u64 = 80;

/// The utilisation up to which redundancy takes precedence over free space, in percent.
pub(super) const HEAL_PERCENT: u64 = 95;

/// Maximum number of queued handovers of a node that enters maintenance.
const HANDOVERS_MAX: usize = 32;

impl<'a> Pass<'a> {
    /// Replaces the nodes that are down or have no working device, the most endangered group first.
    pub fn heal(&mut self) {
        let state = self.state;
        let mut endangered = Vec::new();
        for node in self.nodes_where(|_, view| !view.is_working && view.stored > 0) {
            let Some(is_overdue) = self.is_lost(node) else { continue };
            for (name, group) in self.movable_groups(node).filter(|(_, it)| it.writable_index(node).is_some())
            {
                let complete = state.placer().complete_replicas(group);
                if is_overdue || complete <= 1 {
                    endangered.push((complete, name, node));
                }
            }
        }
        endangered.sort_unstable();
        for (_, name, node) in endangered {
            let group = &state.catalog().groups()[name];
            let present =
                (0..group.replica_nodes.len()).filter(|index| self.is_present(group, *index)).count();
            if present == 0 {
                self.mark_stuck(name, "no other replica is available");
                continue;
            }
            let is_queued =
                |intent: &Intent| matches!(intent.action, Action::ReplaceHolder { from, .. } if from == node);
            if !self.may_change(name) || state.intents.of_group(name).any(is_queued) {
                continue;
            }
            // Writes are stalled until the group has its minimum again.
            let may_wait = present >= group.policy.min_replicas.into();
            let request = Request { may_wait, ..self.request(group, node, MoveCause::Heal, FULL_PERCENT) };
            self.evacuate(name, request, self.loss_reason(node));
        }
    }

    /// Gives up the empty extensions that do not work, in groups without redundancy.
    ///
    /// A replica takes no writes, and frees no space, while one of its extensions is down. Healing waits for a few
    /// seconds because it copies data. An empty extension has none to copy, so nothing is gained by that wait.
    pub fn give_up_empty_extensions(&mut self) {
        let state = self.state;
        for node in self.nodes_where(|_, view| !view.is_working && view.stored > 0) {
            for (name, group) in self.movable_groups(node) {
                let Some(index) = group.writable_index(node) else { continue };
                let primary = group.replica_nodes[index];
                let request = self.request(group, node, MoveCause::Heal, HEAL_PERCENT);
                if self.node(primary).is_working
                    && request.bytes == 0
                    && state.placer().complete_replicas(group) <= 1
                    && self.may_change(name)
                    && self.is_permitted(request, primary)
                {
                    self.replace_part(name, request, primary, self.loss_reason(node));
                }
            }
        }
    }

    /// Describes why `node` is not working.
    pub fn loss_reason(&self, node: NodeId) -> String {
        match self.state.membership().incarnation_of(node) {
            None => format!("node {} is down", self.state.membership().node_name(node)),
            Some(_) => format!("node {} has no working device", self.state.membership().node_name(node)),
        }
    }

    /// Returns whether all replicas of a node that is not working must be healed, or only those of groups without
    /// redundancy; or `None` if none may be healed yet.
    pub fn is_lost(&self, node: NodeId) -> Option<bool> {
        // The destination of a queued move may have left the cluster.
        let (record, settings) = (self.state.membership().nodes().get(&node)?, self.settings);
        let is_up = self.state.membership().incarnation_of(node).is_some();
        let durations = if is_up { &self.seen.deviceless_ms } else { &self.seen.down_ms };
        let elapsed_ms = durations.get(&node).copied().unwrap_or(0);
        let is_expected = record.maintenance_until_ms.is_some() && !record.removed;
        let is_enabled = (settings.heal && !is_expected) || record.draining;
        // Missing devices may return, but failed ones and removed nodes do not.
        let is_final = record.draining || record.removed || self.state.devices.capacity_bytes(node) == 0;
        (is_enabled && elapsed_ms >= settings.settle_ms.min(settings.grace_ms))
            .then_some(is_final || elapsed_ms >= settings.grace_ms)
    }

    /// Finds a place for a replica that must leave its node.
    pub fn evacuate(&mut self, name: &'a Name, request: Request<'a>, reason: String) {
        let Request { group, from, cause, .. } = request;
        let index = group.replica_index(from).expect("the node is a holder");
        // A former holder still has most of the data.
        let former = group.draining_nodes(index).find(|node| self.can_take_back(request, *node));
        let needs_key = self.state.master_keys.needs_key_holder(group, from);
        let mut search =
            former.map_or_else(|| self.search(Request { needs_key, ..request }, |_| true), Search::Found);
        if needs_key && matches!(search, Search::NoDomain | Search::NoSpace) {
            search = self.search(request, |_| true);
        }
        if search == Search::NoSpace && cause == MoveCause::Heal {
            search = self.search(Request { percent_max: HEAL_PERCENT, ..request }, |_| true);
        }
        if search == Search::NoSpace {
            search = self.search_spanning(request);
        }
        match search {
            Search::Found(to) => self.replace(name, (from, to), cause, reason),
            Search::Busy => {}
            Search::NoSpace => self.mark_stuck(name, "no suitable node has enough free space"),
            Search::NoDomain => {
                self.mark_stuck(name, "no further node is available in a suitable failure domain")
            }
        }
    }

    pub fn can_take_back(&self, request: Request<'_>, node: NodeId) -> bool {
        let view = self.node(node);
        view.is_eligible && view.free_bytes(HEAL_PERCENT) >= request.bytes && self.is_permitted(request, node)
    }

    /// Gives a replica back to a node that was replaced, if it has returned before half of it was rebuilt.
    pub fn swap_back(&mut self) {
        let state = self.state;
        for (name, group) in state.catalog().moving_groups() {
            for (index, &from) in group.replica_nodes.iter().enumerate() {
                let mut draining = group.draining_nodes(index).filter_map(|node| group.holder(node, index));
                // A second draining holder means that the replica has moved twice, so the first may have
                // little.
                let (Some(former), None) = (draining.next(), draining.next()) else { continue };
                let request = self.request(group, from, MoveCause::Return, FULL_PERCENT);
                if former.cause == MoveCause::Heal
                    && group.usage.rebuild_bytes >= former.bytes.div_ceil(2)
                    && group.extensions(index).next().is_none()
                    && self.node(from).is_working
                    && self.is_idle(name)
                    && self.can_take_back(request, former.node)
                {
                    let reason = format!("node {} has returned", state.membership().node_name(former.node));
                    self.replace(name, (from, former.node), MoveCause::Return, reason);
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
                let rank = |to: &NodeId| (self.lacks_data(group, *to), self.node(*to).owned);
                let others = group
                    .replica_nodes
                    .iter()
                    .copied()
                    .filter(|to| self.node(*to).is_eligible && state.master_keys().can_open(*to, group));
                if let Some(to) = others.min_by_key(rank).filter(|_| self.is_idle(name)) {
                    let reason = format!("node {} is in maintenance", state.membership().node_name(node));
                    self.move_owner(name, to, MoveCause::Drain, reason);
                }
            }
        }
    }

    /// Moves the ownership of encrypted groups off the nodes that lack their master key.
    pub fn follow_keys(&mut self) {
        let (state, used) = (self.state, self.state.master_keys().used());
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

    /// Moves a replica of `group` to a node with its master key, which can then own it. Any primary may give way,
    /// because the failure domains can restrict that node to the place of one of them.
    fn move_replica_to_key(&mut self, name: &'a Name, group: &'a Group, reason: String) {
        // While nodes start or stop one after the other, the key may be about to return.
        let down_ms = group.replica_nodes.iter().filter_map(|node| self.seen.down_ms.get(node));
        if down_ms.chain(self.seen.up_ms.get(&group.owner)).any(|ms| *ms < self.settings.settle_ms) {
            return;
        }
        let mut primaries = group.replica_nodes.clone();
        primaries.sort_by_key(|node| (self.node(*node).is_working, *node != group.owner));
        for from in primaries {
            let cause = if self.node(from).is_working { MoveCause::Drain } else { MoveCause::Heal };
            let request = self.request(group, from, cause, HEAL_PERCENT);
            let request = Request { needs_key: true, may_wait: false, ..request };
            if let Search::Found(to) = self.search(request, |_| true) {
                self.update(group.owner, |it| it.intents += 1);
                return self.replace(name, (from, to), cause, reason);
            }
        }
    }

    /// Returns true if the replica of `node` is being rebuilt, so that an owner there would read remotely.
    pub fn lacks_data(&self, group: &Group, node: NodeId) -> bool {
        let lacking =
            group.draining_indexes() | group.usage.incomplete | self.state.lanes().stale_replicas(group);
        group.replica_index(node).is_none_or(|index| lacking >> index & 1 == 1)
    }

    /// Moves the replicas off the nodes that are being drained.
    pub fn drain(&mut self) {
        let state = self.state;
        let is_draining = |node| state.membership().nodes().get(&node).is_some_and(|it| it.draining);
        for node in self.nodes_where(|node, view| view.is_working && view.stored > 0 && is_draining(node)) {
            let reason = format!("node {} is being drained", state.membership().node_name(node));
            // The largest first, while there is still a node on which it fits.
            for (_, name, group) in self.replicas_on(node).into_iter().rev() {
                if self.is_idle(name) {
                    self.evacuate(
                        name,
                        self.request(group, node, MoveCause::Drain, FULL_PERCENT),
                        reason.clone(),
                    );
                }
            }
            self.drain_shards(node, &reason);
        }
    }

    /// Returns the groups of which `node` takes new chunks, with their size on it in bytes, the smallest first.
    pub fn replicas_on(&self, node: NodeId) -> Vec<(u64, &'a Name, &'a Group)> {
        let state = self.state;
        let writable = self.movable_groups(node).filter(|(_, group)| group.writable_index(node).is_some());
        let mut replicas: Vec<_> =
            writable.map(|(name, it)| (state.catalog().share_bytes(it, node), name, it)).collect();
        replicas.sort_by_key(|(bytes, ..)| *bytes);
        replicas
    }

    /// Moves replicas off full nodes, and extends those that fit nowhere else.
    pub fn relieve(&mut self) {
        let state = self.state;
        let lowest = self.eligible().next().map(|(_, view)| view.load.percent());
        let is_full = |node, view: &NodeView| {
            view.is_working
                && view.load.is_full()
                && lowest.is_some_and(|lowest| lowest < extension_percent(view.load.percent()))
                && !state.membership().is_leaving(node)
        };
        let full = self.nodes_where(is_full);
        for &node in self.window(&full) {
            let load = self.node(node).load;
            let reason = format!("node {} is {} % full", state.membership().node_name(node), load.percent());
            let mut excess_bytes = load.bytes.saturating_sub(load.bytes_at(FULL_PERCENT));
            let mut replicas = self.replicas_on(node);
            // A replica that is still arriving spills to extensions, which moves no data twice.
            let is_arriving = |(_, _, group): &mut (u64, &Name, &Group)| {
                group.replica_index(node).is_some_and(|index| group.draining_indexes() >> index & 1 == 1)
            };
            for (bytes, name, group) in replicas.extract_if(.., is_arriving).collect::<Vec<_>>() {
                excess_bytes = excess_bytes.saturating_sub(bytes);
                self.extend_if_needed(name, group, node, &reason);
            }
            excess_bytes = self.relieve_shards(node, excess_bytes, &reason);
            order_by_fit(&mut replicas, excess_bytes);
            replicas.sort_by_key(|(bytes, _, group)| (*bytes == 0, group.preferred_owner() == Some(node)));
            let mut immovable = Vec::new();
            for (bytes, name, group) in replicas {
                if excess_bytes == 0 {
                    break;
                }
                match self.search(self.request(group, node, MoveCause::Full, SPARE_PERCENT), |_| true) {
                    Search::Found(to) if self.is_idle(name) => {
                        self.replace(name, (node, to), MoveCause::Full, reason.clone());
                    }
                    Search::Found(_) | Search::Busy => {}
                    Search::NoSpace | Search::NoDomain => {
                        immovable.push((name, group));
                        continue;
                    }
                }
                excess_bytes = excess_bytes.saturating_sub(bytes);
            }
            for (name, group) in immovable.into_iter().filter(|_| excess_bytes > 0) {
                self.extend_if_needed(name, group, node, &reason);
            }
        }
    }

    /// Extends the replica on the full `node`, unless its other holders have space for new chunks and for the
    /// data that does not fit on `node`.
    fn extend_if_needed(&mut self, name: &'a Name, group: &'a Group, node: NodeId, reason: &str) {
        let index = group.replica_index(node).expect("the node is a holder");
        let load = self.node(node).load;
        let percent_max = extension_percent(load.percent());
        let others = group.writable_nodes(index).filter(|other| *other != node);
        let free_bytes =
            others.map(|other| self.node(other).free_bytes(percent_max)).fold(0, u64::saturating_add);
        let overflow_bytes = load.bytes.saturating_sub(load.bytes_at(HEAL_PERCENT));
        if free_bytes > overflow_bytes.min(self.state.catalog().share_bytes(group, node))
            || !self.may_change(name)
        {
            return;
        }
        let request = self.request(group, node, MoveCause::Full, percent_max);
        let request = Request { extends: true, bytes: 0, may_wait: false, ..request };
        if let Search::Found(to) = self.search(request, |_| true)
            && (overflow_bytes > 0 || !self.would_prevent_healing(group, index, to))
        {
            self.extend(name, index, (node, to), reason.to_owned());
        }
    }

    /// Returns true if extending replica `index` to `node` would take the last place of a replica whose primary does not work.
    ///
    /// Suppose that a group is on A, B and C, that A is down but still within its grace period, and that D is the only other
    /// node. If D became an extension of B, no node could ever replace A, because a node holds only one replica of a group.
    fn would_prevent_healing(&self, group: &Group, index: usize, node: NodeId) -> bool {
        let placer = self.state.placer();
        let Ok(extended) = placer.with_extension(group, index, node) else { return false };
        group.replica_nodes.iter().filter(|primary| !self.node(**primary).is_working).any(|primary| {
            let can_heal =
                |group: &Group, to| placer.with_replacement(group, *primary, to, MoveCause::Heal).is_ok();
            can_heal(group, node) && !self.eligible().any(|(other, _)| can_heal(&extended, other))
        })
    }

    /// Moves each group to the node that it is pinned to or that it follows, with a replica if that has none.
    pub fn follow_preferences(&mut self) {
        let state = self.state;
        for name in state.catalog.displaced_groups() {
            let group = &state.catalog().groups()[name];
            let Some(to) = group
                .preferred_owner()
                .filter(|to| self.may_own(*to) && state.master_keys().can_open(*to, group))
            else {
                continue;
            };
            if !self.may_optimise(name, group)
                || self.node(group.owner).intents >= self.settings.moves_per_node
            {
                continue;
            }
            let reason = match group.pinned {
                Some(_) => format!("it is pinned to node {}", state.membership().node_name(to)),
                None => format!("its I/O comes from node {}", state.membership().node_name(to)),
            };
            if let Some(index) = group.replica_nodes.iter().position(|node| *node == to) {
                // A node whose replica does not catch up may have handed the group over for the same reason.
                if (group.usage.incomplete & !group.draining_indexes()) >> index & 1 == 0 {
                    self.move_owner(name, to, MoveCause::Locality, reason);
                }
                continue;
            }
            let view = self.node(to);
            let is_busy = view.receiving.ahead_of(MoveCause::Locality) >= self.settings.moves_per_node;
            let free_bytes = view.free_bytes(SPARE_PERCENT).saturating_sub(view.load.draining_bytes);
            let is_possible = |from: &NodeId| {
                let request = self.request(group, *from, MoveCause::Locality, SPARE_PERCENT);
                request.bytes < free_bytes && self.is_permitted(request, to)
            };
            let mut primaries = [group.owner].into_iter().chain(group.replica_nodes.iter().copied());
            if let Some(from) = primaries.find(is_possible).filter(|_| !is_busy && self.is_at_rest(group)) {
                self.replace(name, (from, to), MoveCause::Locality, reason);
            }
        }
    }

    /// Returns true if `node` may be given the ownership of a group that could stay where it is.
    pub fn may_own(&self, node: NodeId) -> bool {
        let elapsed_ms = self.seen.handed_over_ms.get(&node);
        self.node(node).is_eligible && elapsed_ms.is_none_or(|it| *it >= self.settings.balance_delay_ms)
    }
}

/// Returns the utilisation below which a node is a useful extension of a node with `percent`.
fn extension_percent(percent: u64) -> u64 {
    percent.saturating_sub(5).clamp(SPARE_PERCENT, HEAL_PERCENT)
}

/// Orders `replicas`, which are sorted by size, by how well they shed `bytes`: first those that do not exceed it,
/// the largest first, then the others.
pub(super) fn order_by_fit(replicas: &mut [(u64, &Name, &Group)], bytes: u64) {
    let fitting = replicas.partition_point(|(size, ..)| *size <= bytes);
    replicas[..fitting].reverse();
}
