//! Changes of the owner and of the stores of a group.

use std::collections::BTreeMap;

use super::Placer;
use crate::error::{conflict, unavailable};
use crate::{
    ApiErrorKind, COPYSETS_MAX, Group, MoveCause, Name, NodeId, Reason, STORES_MAX, Store, StoreKind,
    StoreMove, StoreRole, Tombstone,
};

/// Maximum number of regular stores that further copysets may lead to. The other numbers keep replacements possible.
const REGULAR_STORES_MAX: usize = 48;

pub(super) fn too_many_stores() -> Reason {
    Reason::new(ApiErrorKind::Limit, format!("a group has at most {STORES_MAX} stores"))
        .hint("retry when its moves have ended")
}

impl Placer<'_> {
    /// Checks that the owner of the group `name` can hand it over to the other node `to`.
    pub(crate) fn check_move(&self, name: &Name, to: NodeId) -> Result<(), Reason> {
        let group = &self.catalog.groups()[name];
        let node = self.membership.node_name(to);
        self.check_admits(group, to)?;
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

    /// Checks that the failure domain of `group` lets `node` have data.
    fn check_admits(&self, group: &Group, node: NodeId) -> Result<(), Reason> {
        if group.admits(node) {
            return Ok(());
        }
        let (name, _) = self.catalog.group_by_id(group.id).expect("the group exists");
        Err(group.admits_only(name, self.membership.node_name(group.owner)))
    }

    /// Checks that `node` can take a new store of `group`.
    pub(super) fn check_newcomer(&self, group: &Group, kind: StoreKind, node: NodeId) -> Result<(), Reason> {
        self.membership.check_member(node)?;
        self.check_admits(group, node)?;
        let name = || self.membership.node_name(node);
        if self.node_load(node).capacity_bytes == 0 {
            return Err(conflict(format!("node {} has no working device", name())));
        }
        self.devices.check_suits(&self.membership.nodes()[&node], group.filter())?;
        if self.class_load(node, group.class).capacity_bytes == 0 {
            return Err(conflict(format!("node {} has no working device of class {}", name(), group.class)));
        }
        if self.membership.incarnation_of(node).is_none() {
            return Err(unavailable(format!("node {} is down", name())));
        }
        if self.membership.is_leaving(node) {
            return Err(conflict(format!("node {} is draining or in maintenance", name())));
        }
        self.check_not_deleting(group, kind, node)
    }

    /// Checks that `node` has no order to delete former stores of `group`. It would delete a new store together with those.
    pub(super) fn check_not_deleting(
        &self,
        group: &Group,
        kind: StoreKind,
        node: NodeId,
    ) -> Result<(), Reason> {
        if !self.tombstones.contains(&node, &Tombstone::of_stores(group, kind)) {
            return Ok(());
        }
        let name = self.membership.node_name(node);
        Err(unavailable(format!("node {name} is still deleting its former {}", kind.noun()))
            .hint("retry later"))
    }

    pub(super) fn check_copysets(&self, group: &Group, kind: StoreKind) -> Result<(), Reason> {
        group.check_domains(kind, |node| &self.membership.nodes()[&node]).map_err(|rule| {
            conflict(format!("its {}s would not be in distinct failure domains: {rule}", kind.noun()))
        })
    }

    /// Returns `group` as it would be after [`Action::ReplaceStore`](crate::Action::ReplaceStore).
    pub(crate) fn with_replacement(
        &self,
        group: &Group,
        kind: StoreKind,
        (from, skip): (NodeId, u8),
        to: NodeId,
        cause: MoveCause,
    ) -> Result<Group, Reason> {
        let name = |node| self.membership.node_name(node);
        let layout = group.layout_of(kind);
        let noun = kind.noun();
        let position = layout.copysets_with(from).nth(skip.into());
        let (Some(store), Some(position)) = (layout.regular_store(from), position) else {
            return Err(conflict(format!("node {} has no {noun} to hand over", name(from))));
        };
        if from == to {
            return self.with_gathered_stores(group, kind, from, cause);
        }
        // After the loss of a quorum, an empty replica must not be the reason that a stale one is served.
        if kind == StoreKind::Replicas
            && self.membership.is_removed(from)
            && self.live_replicas(group, 0) < group.policy.min_replicas.into()
        {
            return Err(conflict(format!("fewer than {} of its replicas are up", group.policy.min_replicas)));
        }
        self.check_newcomer(group, kind, to)?;
        if layout.copyset_nodes(position).any(|node| node == to) {
            return Err(conflict(format!("node {} stores another {noun} of it", name(to))));
        }
        let mut after = group.revised();
        let number = after.layout_mut(kind).find_or_add_store(to, &[]).ok_or_else(too_many_stores)?;
        self.move_store(&mut after, kind, position, store, number, cause);
        after.settle_copysets(kind);
        self.check_copysets(&after, kind)?;
        if kind == StoreKind::Shards {
            return Ok(after);
        }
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
    fn move_store(
        &self,
        group: &mut Group,
        kind: StoreKind,
        position: usize,
        from: &Store,
        to: u8,
        cause: MoveCause,
    ) {
        let bytes = self.catalog.copyset_bytes(group, kind, position);
        let returned_bytes =
            group.layout_of(kind).moves.iter().find(|it| it.from == to).map_or(0, |it| it.bytes.min(bytes));
        group.substitute(kind, position, from.number, to);
        group.layout_mut(kind).record_move(StoreMove { from: from.number, to: Some(to), cause, bytes });
        group.usage.rebuild_bytes =
            group.usage.rebuild_bytes.saturating_add(bytes).saturating_sub(returned_bytes.saturating_mul(2));
        if from.nodes().any(|node| self.membership.incarnation_of(node).is_none()) {
            *group.usage.incomplete_mut(kind) |= 1 << to;
        }
    }

    /// Gives all places of the store `from` to a new store on `node`.
    fn renew_store(
        &self,
        group: &mut Group,
        kind: StoreKind,
        from: &Store,
        node: NodeId,
        cause: MoveCause,
    ) -> Option<()> {
        let to = group.layout_mut(kind).add_store(node)?;
        for position in 0..group.layout_of(kind).copysets.len() {
            if group.layout_of(kind).copysets[position].contains(&from.number) {
                self.move_store(group, kind, position, from, to, cause);
            }
        }
        group.settle_copysets(kind);
        Some(())
    }

    /// Returns `group` with a new store on `node` in place of each regular one that has chunks on a disk which `node` has
    /// given away.
    fn with_gathered_stores(
        &self,
        group: &Group,
        kind: StoreKind,
        node: NodeId,
        cause: MoveCause,
    ) -> Result<Group, Reason> {
        let split =
            group.layout_of(kind).regular().filter(|it| it.node == node && !it.other_nodes.is_empty());
        if split.clone().next().is_none() {
            return Err(conflict(format!(
                "node {} has its {} already",
                self.membership.node_name(node),
                kind.noun()
            )));
        }
        self.check_newcomer(group, kind, node)?;
        let mut after = group.revised();
        for store in split {
            self.renew_store(&mut after, kind, store, node, cause).ok_or_else(too_many_stores)?;
        }
        Ok(after)
    }

    /// Returns `group` after the nodes that have got disks of `from` have taken its part in each store on those disks, or
    /// `None` if it has no such store. `from` has no device left.
    ///
    /// If such a node may not have the store's place in a copyset, the store leaves. Its place then goes to an empty store on
    /// `from`, which the planner replaces like any store without a device.
    pub(crate) fn with_heirs(&self, group: &Group, from: NodeId) -> Option<Group> {
        let is_shared = |store: &Store| store.is_on(from) && !store.other_nodes.is_empty();
        if !group.layouts().iter().any(|layout| layout.stores.iter().any(is_shared)) {
            return None;
        }
        let mut after = group.revised();
        for kind in group.store_kinds() {
            for store in after.layout_mut(kind).stores.iter_mut().filter(|store| is_shared(store)) {
                store.other_nodes.retain(|node| *node != from);
                if store.node == from {
                    store.node = store.other_nodes.remove(0);
                }
            }
            for before in group.layout_of(kind).regular().filter(|it| it.node == from && is_shared(it)) {
                let store = after.layout_of(kind).store(before.number).expect("no store was removed").clone();
                let fits = after.layout_of(kind).regular_count(store.node) <= after.stores_per_node(kind)
                    && self.check_copysets(&after, kind).is_ok();
                if !fits {
                    self.renew_store(&mut after, kind, &store, from, MoveCause::Drain)?;
                } else if kind == StoreKind::Replicas
                    && after.owner == from
                    && after.is_replica_node(store.node)
                {
                    after.owner = store.node;
                }
            }
        }
        for kind in group.store_kinds() {
            let excluded = after.layout_of(kind).mask_of(|store| !after.admits(store.node));
            let owner = after.owner;
            for store in after.layout_mut(kind).stores.iter_mut().filter(|it| excluded >> it.number & 1 == 1)
            {
                if store.node == from {
                    // It has joined since the disk was moved, so it is empty or has lost its chunks with the last device.
                    store.other_nodes.retain(|node| *node != owner);
                    store.node = owner;
                } else if store.role == StoreRole::Regular {
                    // The disks have gone to several nodes, and only one of those can own the group.
                    store.other_nodes.retain(|node| *node != owner);
                    store.other_nodes.push(std::mem::replace(&mut store.node, owner));
                }
            }
        }
        self.mark_stores(&mut after, |_, _| None);
        // No failover follows, because no incarnation has changed.
        let is_up = self.membership.incarnation_of(after.owner).is_some();
        if !is_up || (after.owner != group.owner && !self.master_keys.can_open(after.owner, group)) {
            after.owner = self.successor(&after).unwrap_or(after.owner);
        }
        Some(after)
    }

    /// Returns `group` as it would be after [`Action::AddCopyset`](crate::Action::AddCopyset).
    pub(crate) fn with_copyset(
        &self,
        group: &Group,
        kind: StoreKind,
        nodes: &[NodeId],
    ) -> Result<Group, Reason> {
        let before = group.layout_of(kind);
        let size = group.copyset_size(kind);
        if before.copysets.is_empty() {
            return Err(conflict(format!("it stores no {}s", kind.noun())));
        }
        if nodes.len() != usize::from(size) {
            return Err(conflict(format!("a copyset of it needs {size} nodes")));
        }
        let mut after = group.revised();
        let mut copyset = Vec::new();
        for &node in nodes {
            self.membership.check_member(node)?;
            if before.regular_store(node).is_none_or(|store| store.misplaced.is_some()) {
                self.check_newcomer(group, kind, node)?;
            }
            copyset
                .push(after.layout_mut(kind).find_or_add_store(node, &copyset).ok_or_else(too_many_stores)?);
        }
        after.layout_mut(kind).copysets.push(copyset);
        after.settle_copysets(kind);
        self.check_copysets(&after, kind)?;
        let layout = after.layout_of(kind);
        if layout.copysets.len() == before.copysets.len() {
            return Err(conflict("it has that copyset already"));
        }
        if layout.copysets.len() > COPYSETS_MAX || layout.regular().count() > REGULAR_STORES_MAX {
            let cause = format!("a group has at most {COPYSETS_MAX} copysets, on {REGULAR_STORES_MAX} nodes");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        Ok(after)
    }

    /// Returns `group` with the store `number` of `node` in its first copyset, even if that store has been removed. Returns
    /// `None` if another node has the number by now, or if no place suits the node.
    pub(crate) fn with_returned_store(&self, group: &Group, number: u8, node: NodeId) -> Option<Group> {
        let mut before = group.revised();
        match group.layout.store(number) {
            _ if number >= STORES_MAX || group.layout.stores_on(node) & !(1 << number) != 0 => return None,
            Some(store) if store.node != node => return None,
            Some(_) if group.layout.copysets[0].contains(&number) => return Some(before),
            Some(_) => {}
            None => before.layout.restore_store(number, node),
        }
        self.mark_stores(&mut before, |_, _| None);
        // The store that has joined last is most likely the one that has taken the place.
        let mut candidates: Vec<_> = group.layout.copyset(0).collect();
        candidates.sort_by_key(|store| std::cmp::Reverse(store.joined));
        candidates.into_iter().find_map(|store| {
            let mut after = before.clone();
            self.move_store(&mut after, StoreKind::Replicas, 0, store, number, MoveCause::Return);
            after.settle_copysets(StoreKind::Replicas);
            if after.owner == store.node {
                after.owner = node;
            }
            self.check_copysets(&after, StoreKind::Replicas).is_ok().then_some(after)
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

    /// Returns `group` without as many stores of one `kind` on the abandoned node `lost` as possible, or `None` if that changes
    /// nothing. A regular store stays while no live node can take its place, and one of replicas also while the group has neither its
    /// minimum nor a complete replica. Unlike a leaving store, one on `lost` is not waited for: its chunks count as lost.
    pub(crate) fn without_abandoned(&self, group: &Group, kind: StoreKind, lost: NodeId) -> Option<Group> {
        let is_up = |node| self.membership.incarnation_of(node).is_some();
        // An empty store may make up the minimum only beside a replica that is known to have all data. Otherwise the group would
        // open, and give up data that a node which is merely down may still have.
        let current = self.complete_stores(group, StoreKind::Replicas) & !self.lanes.stale_replicas(group);
        let has_current_replica =
            !group.is_unconfirmed && group.layout.copyset_masks().all(|it| it & current != 0);
        if kind == StoreKind::Replicas && self.lacks_minimum(group) && !has_current_replica {
            return None;
        }
        let before = group.layout_of(kind);
        let mut after = group.revised();
        let mut given = BTreeMap::new();
        for position in 0..before.copysets.len() {
            let Some(store) = before.copyset(position).find(|store| store.node == lost) else { continue };
            let mut nodes: Vec<_> = before.copyset_nodes(position).filter(|node| *node != lost).collect();
            let found = self.complete_copyset(&mut nodes, &mut given, group, kind, is_up);
            let node = nodes.pop().filter(|node| found.is_ok() && is_up(*node));
            if let Some(to) = node.and_then(|node| after.layout_mut(kind).find_or_add_store(node, &[])) {
                after.substitute(kind, position, store.number, to);
                *after.usage.incomplete_mut(kind) |= 1 << to;
            }
        }
        after.settle_copysets(kind);
        let layout = after.layout_mut(kind);
        layout.remove_stores(layout.mask_of(|it| it.node == lost && it.role != StoreRole::Regular));
        if !after.is_replica_node(after.owner) {
            after.owner = self.successor(&after)?;
        }
        (!after.layout_of(kind).has_stores_of(before) && self.check_copysets(&after, kind).is_ok())
            .then_some(after)
    }
}
