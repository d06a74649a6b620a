//! Changes of the owner and of the stores of a group.

use super::Placer;
use crate::error::{conflict, unavailable};
use crate::{
    ApiErrorKind, COPYSETS_MAX, Group, MoveCause, Name, NodeId, Reason, STORES_MAX, Store, StoreMove,
    StoreRole, Tombstone,
};

/// Maximum number of regular stores that further copysets may lead to. The other numbers keep replacements possible.
const REGULAR_STORES_MAX: u32 = 48;

pub(super) fn too_many_stores() -> Reason {
    Reason::new(ApiErrorKind::Limit, format!("a group has at most {STORES_MAX} stores"))
        .hint("retry when its moves have ended")
}

impl Placer<'_> {
    /// Checks that the owner of the group `name` can hand it over to the other node `to`.
    pub(crate) fn check_move(&self, name: &Name, to: NodeId) -> Result<(), Reason> {
        let (group, node) = (&self.catalog.groups()[name], self.membership.node_name(to));
        group.check_spans_nodes(name, self.membership.node_name(group.owner))?;
        if !group.is_replica_node(to) {
            let nodes: Vec<_> = group.replica_nodes().map(|node| self.membership.node_name(node)).collect();
            return Err(Reason::new(ApiErrorKind::Conflict, format!("node {node} has no replica of it"))
                .hint(format!("choose one of {}", nodes.join(", "))));
        }
        if self.membership.incarnation_of(to).is_none() {
            return Err(Reason::new(ApiErrorKind::Unavailable, format!("node {node} is down"))
                .hint("run `ashlar node list` to see the state of the nodes"));
        }
        if !self.master_keys.can_open(to, group) {
            return Err(self.membership.lacks_master_key(to));
        }
        self.catalog.check_created(name)
    }

    /// Checks that `node` can take new replicas of `group`.
    fn check_newcomer(&self, group: &Group, node: NodeId) -> Result<(), Reason> {
        self.membership.check_member(node)?;
        self.check_may_leave(group)?;
        self.check_destination(node, Tombstone::of_replicas(group))
    }

    /// Checks that the failure domain of `group` lets a replica or a shard go to another node.
    pub(super) fn check_may_leave(&self, group: &Group) -> Result<(), Reason> {
        let (name, _) = self.catalog.group_by_id(group.id).expect("the group exists");
        group.check_spans_nodes(name, self.membership.node_name(group.owner))
    }

    /// Checks that the member `node` can take the data that `tombstone` would delete.
    pub(super) fn check_destination(&self, node: NodeId, tombstone: Tombstone) -> Result<(), Reason> {
        let name = || self.membership.node_name(node);
        if self.node_load(node).capacity_bytes == 0 {
            return Err(conflict(format!("node {} has no working device", name())));
        }
        if self.membership.incarnation_of(node).is_none() {
            return Err(unavailable(format!("node {} is down", name())));
        }
        if self.membership.is_leaving(node) {
            return Err(conflict(format!("node {} is draining or in maintenance", name())));
        }
        // The node would delete its new replica together with its former one.
        if self.tombstones.contains(&node, &tombstone) {
            return Err(unavailable(format!("node {} is still deleting its former replica", name())));
        }
        Ok(())
    }

    pub(super) fn check_copysets(&self, group: &Group) -> Result<(), Reason> {
        group.check_domains(|node| &self.membership.nodes()[&node]).map_err(|rule| {
            conflict(format!("its replicas would not be in distinct failure domains: {rule}"))
        })
    }

    /// Returns `group` as it would be after [`Action::ReplaceStore`](crate::Action::ReplaceStore).
    pub(crate) fn with_replacement(
        &self,
        group: &Group,
        from: NodeId,
        to: NodeId,
        cause: MoveCause,
    ) -> Result<Group, Reason> {
        let name = |node| self.membership.node_name(node);
        let (Some(store), Some(position)) =
            (group.layout.regular_store(from), group.layout.copyset_with(from))
        else {
            return Err(conflict(format!("node {} has no replica to hand over", name(from))));
        };
        if from == to {
            return self.with_gathered_stores(group, from, cause);
        }
        // After the loss of a quorum, an empty replica must not be the reason that a stale one is served.
        if self.membership.is_removed(from) && self.live_replicas(group, 0) < group.policy.min_replicas.into()
        {
            return Err(conflict(format!("fewer than {} of its replicas are up", group.policy.min_replicas)));
        }
        self.check_newcomer(group, to)?;
        if group.layout.copyset_nodes(position).any(|node| node == to) {
            return Err(conflict(format!("node {} stores another replica of it", name(to))));
        }
        let mut after = Group { layout: group.layout.next(), ..group.clone() };
        let number = after.layout.find_or_add_store(to, &[]).ok_or_else(too_many_stores)?;
        self.move_store(&mut after, position, store, number, cause);
        after.settle_copysets();
        self.check_copysets(&after)?;
        if cause == MoveCause::Locality && position == 0 {
            // As after any planned move. The planner would otherwise undo that of an operator at once.
            (after.owner, after.follows) = (to, group.follows.filter(|node| *node == to));
        } else if from == group.owner {
            after.owner = self.successor(&after).expect("the new replica node is up");
        }
        self.master_keys.check_new_owner(self.membership, group, &after)?;
        let is_optional = matches!(cause, MoveCause::Balance | MoveCause::Full | MoveCause::Locality);
        // A node with a key source may lack the key only until that is repaired.
        if is_optional
            && self.master_keys.keys_of(from).is_some()
            && !self.master_keys.can_open(to, group)
            && self.master_keys.needs_key_holder(group, from)
        {
            return Err(self.membership.lacks_master_key(to));
        }
        Ok(after)
    }

    /// Gives the place of `from` in the copyset at `position` to the store `to`, and records the move of its data.
    fn move_store(&self, group: &mut Group, position: usize, from: &Store, to: u8, cause: MoveCause) {
        let bytes = group.copyset_bytes(self.catalog.replica_bytes(group), position);
        let returned_bytes =
            group.layout.moves.iter().find(|it| it.from == to).map_or(0, |it| it.bytes.min(bytes));
        group.substitute(position, from.number, to);
        group.layout.record_move(StoreMove { from: from.number, to: Some(to), cause, bytes });
        group.usage.rebuild_bytes =
            group.usage.rebuild_bytes.saturating_add(bytes).saturating_sub(returned_bytes.saturating_mul(2));
        if from.nodes().any(|node| self.membership.incarnation_of(node).is_none()) {
            group.usage.incomplete |= 1 << to;
        }
    }

    /// Gives all places of the store `from` to a new store on `node`.
    fn renew_store(&self, group: &mut Group, from: &Store, node: NodeId, cause: MoveCause) -> Option<()> {
        let to = group.layout.add_store(node)?;
        for position in 0..group.layout.copysets.len() {
            if group.layout.copysets[position].contains(&from.number) {
                self.move_store(group, position, from, to, cause);
            }
        }
        group.settle_copysets();
        Some(())
    }

    /// Returns `group` with a new store on `node` in place of each regular one that has chunks on a disk which `node` has
    /// given away.
    fn with_gathered_stores(&self, group: &Group, node: NodeId, cause: MoveCause) -> Result<Group, Reason> {
        let is_split =
            |it: &&Store| it.node == node && it.role == StoreRole::Regular && !it.other_nodes.is_empty();
        if !group.layout.stores.iter().any(|store| is_split(&store)) {
            return Err(conflict(format!(
                "node {} has its replica already",
                self.membership.node_name(node)
            )));
        }
        self.check_destination(node, Tombstone::of_replicas(group))?;
        let mut after = Group { layout: group.layout.next(), ..group.clone() };
        for store in group.layout.stores.iter().filter(is_split) {
            self.renew_store(&mut after, store, node, cause).ok_or_else(too_many_stores)?;
        }
        Ok(after)
    }

    /// Returns `group` after the nodes that have got disks of `from` have taken its part in each store on those disks, or
    /// `None` if it has no such store. `from` has no device left.
    ///
    /// If such a node may not have the store's place in a copyset, the store leaves. Its place then goes to an empty store on
    /// `from`, which the planner replaces like any store without a device.
    pub(crate) fn with_heirs(&self, group: &Group, from: NodeId) -> Option<Group> {
        let shared = group.layout.mask_of(|store| store.is_on(from) && !store.other_nodes.is_empty());
        let mut after = Group { layout: group.layout.next(), ..group.clone() };
        for store in after.layout.stores.iter_mut().filter(|store| shared >> store.number & 1 == 1) {
            store.other_nodes.retain(|node| *node != from);
            if store.node == from {
                store.node = store.other_nodes.remove(0);
            }
        }
        let inherited = shared & group.layout.mask_of(|it| it.node == from && it.role == StoreRole::Regular);
        for store in after.layout.stores_in(inherited).cloned().collect::<Vec<_>>() {
            let fits = !after.spans_nodes()
                || (after.replicas_on(store.node) == 1 && self.check_copysets(&after).is_ok());
            if !fits {
                self.renew_store(&mut after, &store, from, MoveCause::Drain)?;
            } else if after.owner == from && after.is_replica_node(store.node) {
                after.owner = store.node;
            }
        }
        if !after.spans_nodes() {
            let owner = after.owner;
            for store in &mut after.layout.stores {
                if store.node == from {
                    // It has joined since the disk was moved, so it is empty or has lost its chunks with the last device.
                    store.node = owner;
                } else if store.node != owner && store.role == StoreRole::Regular {
                    // The disks have gone to several nodes, and only one of those can own the group.
                    store.other_nodes.retain(|node| *node != owner);
                    store.other_nodes.push(std::mem::replace(&mut store.node, owner));
                }
            }
            if after.shard_nodes.contains(&from) && owner != from {
                after = after.with_shard_heir(from, owner);
            }
        }
        // No failover follows, because no incarnation has changed.
        let is_up = self.membership.incarnation_of(after.owner).is_some();
        if !is_up || (after.owner != group.owner && !self.master_keys.can_open(after.owner, group)) {
            after.owner = self.successor(&after).unwrap_or(after.owner);
        }
        (shared != 0).then_some(after)
    }

    /// Returns `group` as it would be after [`Action::AddCopyset`](crate::Action::AddCopyset).
    pub(crate) fn with_copyset(&self, group: &Group, nodes: &[NodeId]) -> Result<Group, Reason> {
        if nodes.len() != usize::from(group.policy.replicas) {
            return Err(conflict(format!("a copyset of it needs {} nodes", group.policy.replicas)));
        }
        self.check_may_leave(group)?;
        let (mut after, mut copyset) = (Group { layout: group.layout.next(), ..group.clone() }, Vec::new());
        for &node in nodes {
            self.membership.check_member(node)?;
            if group.layout.regular_store(node).is_none() {
                self.check_newcomer(group, node)?;
            }
            copyset.push(after.layout.find_or_add_store(node, &copyset).ok_or_else(too_many_stores)?);
        }
        after.layout.copysets.push(copyset);
        after.settle_copysets();
        self.check_copysets(&after)?;
        if after.layout.copysets.len() == group.layout.copysets.len() {
            return Err(conflict("it has that copyset already"));
        }
        let regular = after.layout.mask_of(|store| store.role == StoreRole::Regular);
        if after.layout.copysets.len() > COPYSETS_MAX || regular.count_ones() > REGULAR_STORES_MAX {
            let cause = format!("a group has at most {COPYSETS_MAX} copysets, on {REGULAR_STORES_MAX} nodes");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        Ok(after)
    }

    /// Returns `group` with the store `number` of `node` in its first copyset, even if that store has been removed. Returns
    /// `None` if another node has the number by now, or if no place suits the node.
    pub(crate) fn with_returned_store(&self, group: &Group, number: u8, node: NodeId) -> Option<Group> {
        let mut before = Group { layout: group.layout.next(), ..group.clone() };
        match group.layout.store(number) {
            _ if number >= STORES_MAX || group.layout.stores_on(node) & !(1 << number) != 0 => return None,
            Some(store) if store.node != node => return None,
            Some(_) if group.layout.copysets[0].contains(&number) => return Some(before),
            Some(_) => {}
            None => before.layout.restore_store(number, node),
        }
        // The store that has joined last is most likely the one that has taken the place.
        let mut candidates: Vec<_> = group.layout.copyset(0).collect();
        candidates.sort_by_key(|store| std::cmp::Reverse(store.joined));
        candidates.into_iter().find_map(|store| {
            let mut after = before.clone();
            self.move_store(&mut after, 0, store, number, MoveCause::Return);
            after.settle_copysets();
            if after.owner == store.node {
                after.owner = node;
            }
            self.check_copysets(&after).is_ok().then_some(after)
        })
    }

    /// Returns the number of stores in the first copyset whose nodes are up, apart from those in the bit mask `excluded`.
    fn live_replicas(&self, group: &Group, excluded: u64) -> u32 {
        let first = group.layout.copyset_masks().next().unwrap_or(0);
        (first & self.membership.live_stores(group) & !excluded).count_ones()
    }

    /// Returns true if too few replicas of a group are up, not counting those that are moving. It then gets no store without
    /// a source, because an empty one must not be the reason that the group opens.
    pub(super) fn lacks_minimum(&self, group: &Group) -> bool {
        self.live_replicas(group, group.layout.receiving_stores()) < group.policy.min_replicas.into()
    }

    /// Returns `group` without as many stores on the abandoned node `lost` as possible, or `None` if that changes nothing. A
    /// regular store stays while the group lacks its minimum, or no live node can take its place. Unlike a leaving store, one
    /// on `lost` is not waited for: its chunks count as lost.
    pub(crate) fn without_abandoned(&self, group: &Group, lost: NodeId) -> Option<Group> {
        let is_up = |node| self.membership.incarnation_of(node).is_some();
        if self.lacks_minimum(group) {
            return None;
        }
        let mut after = Group { layout: group.layout.next(), ..group.clone() };
        for position in (0..group.layout.copysets.len()).filter(|_| group.spans_nodes()) {
            let Some(store) = group.layout.copyset(position).find(|store| store.node == lost) else {
                continue;
            };
            let mut nodes: Vec<_> =
                group.layout.copyset_nodes(position).filter(|node| *node != lost).collect();
            let found = self.add_replica_nodes(
                &mut nodes,
                group.policy.replicas,
                &group.failure_domain,
                Some(group),
                is_up,
            );
            let node = nodes.pop().filter(|node| found.is_ok() && is_up(*node));
            if let Some(to) = node.and_then(|node| after.layout.find_or_add_store(node, &[])) {
                after.substitute(position, store.number, to);
                after.usage.incomplete |= 1 << to;
            }
        }
        after.settle_copysets();
        after
            .layout
            .remove_stores(after.layout.mask_of(|it| it.node == lost && it.role != StoreRole::Regular));
        if !after.is_replica_node(after.owner) {
            after.owner = self.successor(&after)?;
        }
        (!after.layout.has_stores_of(&group.layout) && self.check_copysets(&after).is_ok()).then_some(after)
    }
}
