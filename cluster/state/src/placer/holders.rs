//! Changes of the owner and of the holders of a group.

use super::Placer;
use crate::error::{conflict, unavailable};
use crate::{
    ApiErrorKind, Group, HOLDERS_MAX, Holder, HolderRole, MoveCause, Name, NodeId, Reason, Tombstone,
};

/// Maximum number of extensions of a group. The rest of [`HOLDERS_MAX`] keeps replacements possible.
const EXTENSIONS_MAX: usize = 24;

impl Placer<'_> {
    /// Checks that the owner of the group `name` can hand it over to the other node `to`.
    pub(crate) fn check_move(&self, name: &Name, to: NodeId) -> Result<(), Reason> {
        let (group, node) = (&self.catalog.groups()[name], self.membership.node_name(to));
        group.check_spans_nodes(name, self.membership.node_name(group.owner))?;
        if !group.replica_nodes.contains(&to) {
            let nodes: Vec<_> =
                group.replica_nodes.iter().map(|node| self.membership.node_name(*node)).collect();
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

    /// Checks that `node` can take new chunks of the replica `index`.
    fn check_newcomer(&self, group: &Group, index: usize, node: NodeId) -> Result<(), Reason> {
        self.membership.check_member(node)?;
        self.check_may_leave(group)?;
        if group.replica_indexes(node) & !(1 << index) != 0 {
            return Err(conflict(format!(
                "node {} stores another replica of it",
                self.membership.node_name(node)
            )));
        }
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

    pub(super) fn check_holders(&self, group: &Group) -> Result<(), Reason> {
        let extensions = group.holders.iter().filter(|holder| holder.role == HolderRole::Extension);
        if group.holders.len() > HOLDERS_MAX || extensions.count() > EXTENSIONS_MAX {
            let cause = format!(
                "a group has at most {HOLDERS_MAX} further holders, of which {EXTENSIONS_MAX} are extensions"
            );
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        group.check_domains(|node| &self.membership.nodes()[&node]).map_err(|rule| {
            conflict(format!("its replicas would not be in distinct failure domains: {rule}"))
        })
    }

    /// Returns `group` as it would be after [`Action::ReplaceHolder`](crate::Action::ReplaceHolder).
    pub(crate) fn with_replacement(
        &self,
        group: &Group,
        from: NodeId,
        to: NodeId,
        cause: MoveCause,
    ) -> Result<Group, Reason> {
        let Some(index) = group.writable_index(from).filter(|_| from != to) else {
            return Err(conflict(format!(
                "node {} has no replica to hand over",
                self.membership.node_name(from)
            )));
        };
        // After the loss of a quorum, an empty replica must not be the reason that a stale one is served.
        if self.membership.is_removed(from)
            && self.membership.live_replicas(group).count_ones() < group.policy.min_replicas.into()
        {
            return Err(conflict(format!("fewer than {} of its replicas are up", group.policy.min_replicas)));
        }
        self.check_newcomer(group, index, to)?;
        let (bytes, mut after) = (self.catalog.share_bytes(group, from), group.clone());
        let returned_bytes = group.holder(to, index).map_or(0, |holder| holder.bytes);
        after.substitute(index, from, to, bytes);
        after.holders.push(Holder {
            node: from,
            index: index as u8,
            role: HolderRole::Draining,
            cause,
            bytes,
        });
        after.usage.rebuild_bytes =
            after.usage.rebuild_bytes.saturating_add(bytes).saturating_sub(2 * returned_bytes.min(bytes));
        if self.membership.incarnation_of(from).is_none() {
            after.usage.incomplete |= 1 << index;
        }
        self.check_holders(&after)?;
        if cause == MoveCause::Locality && after.replica_nodes[index] == to {
            // As after any planned move. The planner would otherwise undo that of an operator at once.
            (after.owner, after.follows) = (to, group.follows.filter(|node| *node == to));
        } else if from == group.owner {
            after.owner = self.successor(&after).expect("the new primary is up");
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

    /// Returns `group` as it would be after [`Action::ExtendReplica`](crate::Action::ExtendReplica).
    pub(crate) fn with_extension(&self, group: &Group, index: usize, node: NodeId) -> Result<Group, Reason> {
        if index >= group.replica_nodes.len() {
            return Err(conflict(format!("it has no replica {index}")));
        }
        if group.replica_index(node).is_some() {
            return Err(conflict(format!(
                "node {} already stores a replica of it",
                self.membership.node_name(node)
            )));
        }
        self.check_newcomer(group, index, node)?;
        let mut after = group.clone();
        after.holders.push(Holder::extension(node, index, MoveCause::Full));
        self.check_holders(&after)?;
        Ok(after)
    }

    /// Returns true if too few replicas of a group are up, not counting those that are moving. It then gets no
    /// replica without a draining holder, because an empty one must not be the reason that it opens.
    pub(super) fn lacks_minimum(&self, group: &Group) -> bool {
        let counts = self.membership.live_replicas(group) & !group.draining_indexes();
        counts.count_ones() < u32::from(group.policy.min_replicas)
    }

    /// Returns `group` without the abandoned node `lost`, unless the group lacks its minimum, or no live node can take
    /// the place of a primary. Unlike a draining holder, `lost` is not waited for: its chunks count as lost.
    pub(crate) fn without_abandoned(&self, group: &Group, lost: NodeId) -> Option<Group> {
        let is_up = |node| self.membership.incarnation_of(node).is_some();
        if self.lacks_minimum(group) {
            return None;
        }
        let mut after = group.clone();
        after.spares.retain(|spare| spare.node != lost);
        let was_holder = after.remove_holders(|holder| holder.node == lost) || after.spares != group.spares;
        let Some(index) = group.replica_nodes.iter().position(|node| *node == lost) else {
            return was_holder.then_some(after);
        };
        let node = group.extensions(index).find(|node| is_up(*node)).or_else(|| {
            let mut nodes: Vec<_> =
                group.replica_nodes.iter().copied().filter(|node| *node != lost).collect();
            self.add_replica_nodes(
                &mut nodes,
                group.policy.replicas,
                &group.failure_domain,
                Some(group),
                is_up,
            )
            .ok()?;
            nodes.pop().filter(|node| is_up(*node))
        })?;
        after.substitute(index, lost, node, 0);
        after.check_domains(|node| &self.membership.nodes()[&node]).is_ok().then_some(after)
    }
}
