//! The further members of a shared group, and the transitions that replace, add and release them.
//! `docs/design/placement.md` has the safety arguments.

use serde::{Deserialize, Serialize};

use crate::machine::apply::Outcome;
use crate::{Action, ApiErrorKind, Event, Group, Name, NodeId, Reason, State, Tombstone};

/// Maximum number of further members of a group.
pub const MEMBERS_MAX: usize = 32;
/// Maximum number of extensions of a group. The rest of [`MEMBERS_MAX`] keeps replacements possible.
const EXTENSIONS_MAX: usize = 24;

/// The function of a further member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// It also takes new chunks, because the replica has outgrown its primary.
    Extension,
    /// It takes no new chunks. Its chunks stay readable until they have been rebuilt on the other members.
    Draining,
}

/// Why a replica or the ownership of a group moves, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveCause {
    /// A node is down, or has no working device.
    Heal,
    /// A replaced node has returned before much of its data was rebuilt.
    Return,
    /// A node is being drained, or is in maintenance.
    Drain,
    /// A node is full.
    Full,
    /// The group is pinned to a node, or follows a host.
    Locality,
    /// Utilisation or ownership is uneven.
    Balance,
    /// The group's new erasure code, if any, does not have the shard index.
    Convert,
}

impl MoveCause {
    /// Returns true if the move does not wait for a checkpoint, which may be impossible without it.
    pub(crate) fn is_urgent(self) -> bool {
        matches!(self, Self::Heal | Self::Full)
    }

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Heal => "heal",
            Self::Return => "return",
            Self::Drain => "drain",
            Self::Full => "full",
            Self::Locality => "locality",
            Self::Balance => "balance",
            Self::Convert => "convert",
        }
    }
}

/// A node that stores chunks of a replica, but is not its primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// The replica index.
    pub index: u8,
    /// Its function.
    pub role: MemberRole,
    /// Why it has that role.
    pub cause: MoveCause,
    /// The estimated size of its data when it began to drain, in bytes; 0 for an extension.
    pub bytes: u64,
    /// The incarnation in which it was replaced because it did not respond, although it was up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unresponsive_in: Option<u64>,
}

impl Group {
    /// Returns all nodes that store chunks of a shared group: those with a replica, then those with only shards.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.replica_holders().chain(self.shard_holders().filter(|node| self.replica_index(*node).is_none()))
    }

    /// Returns true if `node` is one of the [`Group::nodes`].
    pub fn is_stored_on(&self, node: NodeId) -> bool {
        self.replica_index(node).or(self.shard_index(node)).is_some()
    }

    /// Returns the nodes that store replicas: the primaries, then the further members.
    pub fn replica_holders(&self) -> impl Iterator<Item = NodeId> {
        self.replica_nodes.iter().copied().chain(self.members.iter().map(|member| member.node))
    }

    /// Returns the replica index that `node` stores, as a primary or as a further member.
    pub fn replica_index(&self, node: NodeId) -> Option<usize> {
        let primary = self.replica_nodes.iter().position(|other| *other == node);
        primary.or_else(|| self.member(node).map(|member| member.index.into()))
    }

    /// Returns the nodes that take new chunks of the replica `index`: its primary, then its extensions.
    pub fn writable_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.replica_nodes.get(index).copied().into_iter().chain(self.extensions(index))
    }

    /// Returns the draining members of the replica `index`.
    pub fn draining_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.members_with(index, MemberRole::Draining)
    }

    /// Returns the bit mask of the replica indexes that have a draining member.
    pub fn draining_indexes(&self) -> u8 {
        let draining = self.members.iter().filter(|member| member.role == MemberRole::Draining);
        draining.fold(0, |mask, member| mask | 1_u8.checked_shl(member.index.into()).unwrap_or(0))
    }

    /// Returns the node that should own the group: the one that it is pinned to, or else that of its host.
    pub fn preferred_owner(&self) -> Option<NodeId> {
        self.pinned.or(self.follows)
    }

    pub(crate) fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    pub(crate) fn extensions(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.members_with(index, MemberRole::Extension)
    }

    /// Returns the replica index of which `node` takes new chunks.
    pub(crate) fn writable_index(&self, node: NodeId) -> Option<usize> {
        self.replica_index(node).filter(|index| self.writable_nodes(*index).any(|other| other == node))
    }

    fn members_with(&self, index: usize, role: MemberRole) -> impl Iterator<Item = NodeId> {
        let matches = move |member: &&Member| usize::from(member.index) == index && member.role == role;
        self.members.iter().filter(matches).map(|member| member.node)
    }

    /// Returns true if the owner must close the group before `from` is replaced. An urgent replacement of another
    /// node does not wait for that, because a checkpoint may be impossible without it.
    pub(crate) fn needs_handover(&self, from: NodeId, cause: MoveCause) -> bool {
        from == self.owner || !cause.is_urgent()
    }

    /// Removes the further members that match, and returns their nodes.
    pub(crate) fn remove_members(&mut self, matches: impl Fn(&Member) -> bool) -> Vec<NodeId> {
        let removed: Vec<_> = self.members.iter().filter(|it| matches(it)).map(|it| it.node).collect();
        self.members.retain(|member| !removed.contains(&member.node));
        self.usage.extension_bytes.retain(|node, _| !removed.contains(node));
        removed
    }

    /// Gives the place of the writable member `from` of `index`, with its `bytes`, to `to`. `from` leaves the group.
    pub(crate) fn substitute(&mut self, index: usize, from: NodeId, to: NodeId, bytes: u64) {
        let cause = self.member(from).map_or(MoveCause::Full, |member| member.cause);
        let own_bytes = self.usage.extension_bytes.get(&to).copied().unwrap_or(0);
        self.remove_members(|member| member.node == from || member.node == to);
        if self.replica_nodes[index] == from {
            self.replica_nodes[index] = to;
        } else if self.replica_nodes[index] != to {
            self.members.push(Member::extension(to, index, cause));
            self.usage.extension_bytes.insert(to, own_bytes.saturating_add(bytes));
        }
    }
}

impl Member {
    fn extension(node: NodeId, index: usize, cause: MoveCause) -> Self {
        Self { node, index: index as u8, role: MemberRole::Extension, cause, bytes: 0, unresponsive_in: None }
    }
}

pub(super) fn conflict(cause: String) -> Reason {
    Reason::new(ApiErrorKind::Conflict, cause)
}

pub(super) fn unavailable(cause: impl Into<String>) -> Reason {
    Reason::new(ApiErrorKind::Unavailable, cause).hint("retry later")
}

impl State {
    /// Returns the groups that have a draining member, ordered by name.
    pub fn moving_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.moving_groups.iter().map(|name| (name, &self.groups[name]))
    }

    /// Returns the bit mask of the replica indexes whose writable nodes all have a live incarnation.
    pub fn live_replicas(&self, group: &Group) -> u8 {
        let is_live =
            |index: &usize| group.writable_nodes(*index).all(|it| self.incarnation_of(it).is_some());
        (0..group.replica_nodes.len()).filter(is_live).fold(0, |mask, index| mask | 1 << index)
    }

    /// Returns true if `member` was replaced because it did not respond, and still has the same incarnation.
    pub(crate) fn is_unresponsive(&self, member: &Member) -> bool {
        member.unresponsive_in.is_some_and(|number| self.incarnation_of(member.node) == Some(number))
    }

    /// Returns the group `name` if its members may change now.
    pub(crate) fn changeable_group(&self, name: &Name) -> Result<&Group, Reason> {
        let group = self.find_group(name)?;
        if !group.is_shared() {
            return Err(conflict(format!("all its data is on node {}", self.node_name(group.owner))));
        }
        self.check_created(name)?;
        if group.is_unconfirmed {
            return Err(unavailable("its data has not been compared with the recovered control state yet"));
        }
        if !self.has_live_owner(group) {
            return Err(unavailable("all replica nodes of its group are down"));
        }
        Ok(group)
    }

    /// Checks that `node` can take new chunks of the replica `index`.
    fn check_newcomer(&self, group: &Group, index: usize, node: NodeId) -> Result<(), Reason> {
        self.check_member(node)?;
        if group.replica_index(node).is_some_and(|own| own != index) {
            return Err(conflict(format!("node {} stores another replica of it", self.node_name(node))));
        }
        self.check_destination(node, Tombstone::of_replicas(group))
    }

    /// Checks that the member `node` can take the data that `tombstone` would delete.
    pub(super) fn check_destination(&self, node: NodeId, tombstone: Tombstone) -> Result<(), Reason> {
        let name = || self.node_name(node);
        if self.node_load(node).capacity_bytes == 0 {
            return Err(conflict(format!("node {} has no working device", name())));
        }
        if self.incarnation_of(node).is_none() {
            return Err(unavailable(format!("node {} is down", name())));
        }
        if self.is_leaving(node) {
            return Err(conflict(format!("node {} is draining or in maintenance", name())));
        }
        // The node would delete its new replica together with its former one.
        if self.tombstones.contains(&node, &tombstone) {
            return Err(unavailable(format!("node {} is still deleting its former replica", name())));
        }
        Ok(())
    }

    fn check_members(&self, group: &Group) -> Result<(), Reason> {
        let extensions = group.members.iter().filter(|member| member.role == MemberRole::Extension);
        if group.members.len() > MEMBERS_MAX || extensions.count() > EXTENSIONS_MAX {
            let cause = format!(
                "a group has at most {MEMBERS_MAX} further members, of which {EXTENSIONS_MAX} are extensions"
            );
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        group.check_domains(|node| &self.nodes[&node]).map_err(|rule| {
            conflict(format!("its replicas would not be in distinct failure domains: {rule}"))
        })
    }

    /// Returns `group` as it would be after [`Action::ReplaceMember`].
    pub(crate) fn with_replacement(
        &self,
        group: &Group,
        from: NodeId,
        to: NodeId,
        cause: MoveCause,
    ) -> Result<Group, Reason> {
        let Some(index) = group.writable_index(from).filter(|_| from != to) else {
            return Err(conflict(format!("node {} has no replica to hand over", self.node_name(from))));
        };
        // After the loss of a quorum, an empty replica must not be the reason that a stale one is served.
        if self.is_removed(from) && self.live_replicas(group).count_ones() < group.policy.min_replicas.into()
        {
            return Err(conflict(format!("fewer than {} of its replicas are up", group.policy.min_replicas)));
        }
        self.check_newcomer(group, index, to)?;
        let (bytes, mut after) = (self.share_bytes(group, from), group.clone());
        let returned_bytes = group.member(to).map_or(0, |member| member.bytes);
        after.substitute(index, from, to, bytes);
        after.members.push(Member {
            node: from,
            index: index as u8,
            role: MemberRole::Draining,
            cause,
            bytes,
            unresponsive_in: self
                .incarnation_of(from)
                .filter(|_| cause == MoveCause::Heal && self.is_working(from)),
        });
        after.usage.rebuild_bytes =
            after.usage.rebuild_bytes.saturating_add(bytes).saturating_sub(2 * returned_bytes.min(bytes));
        if self.incarnation_of(from).is_none() {
            after.usage.incomplete |= 1 << index;
        }
        self.check_members(&after)?;
        if cause == MoveCause::Locality && after.replica_nodes[index] == to {
            after.owner = to;
        } else if from == group.owner {
            after.owner = self.successor(&after).expect("the new primary is up");
        }
        self.check_new_owner(group, &after)?;
        let is_optional = matches!(cause, MoveCause::Balance | MoveCause::Full | MoveCause::Locality);
        if is_optional
            && self.can_open(from, group)
            && !self.can_open(to, group)
            && self.needs_key_holder(group, from)
        {
            return Err(self.lacks_master_key(to));
        }
        Ok(after)
    }

    /// Returns `group` as it would be after [`Action::ExtendReplica`].
    pub(crate) fn with_extension(&self, group: &Group, index: usize, node: NodeId) -> Result<Group, Reason> {
        if index >= group.replica_nodes.len() {
            return Err(conflict(format!("it has no replica {index}")));
        }
        if group.replica_index(node).is_some() {
            return Err(conflict(format!("node {} already stores a replica of it", self.node_name(node))));
        }
        self.check_newcomer(group, index, node)?;
        let mut after = group.clone();
        after.members.push(Member::extension(node, index, MoveCause::Full));
        self.check_members(&after)?;
        Ok(after)
    }

    pub(crate) fn replace_member(
        &mut self,
        name: &Name,
        from: NodeId,
        to: NodeId,
        cause: MoveCause,
    ) -> Outcome {
        let group = self.changeable_group(name)?;
        let after = self.with_replacement(group, from, to, cause)?;
        self.commit_members(name, after, group.needs_handover(from, cause))
    }

    pub(crate) fn extend_replica(&mut self, name: &Name, index: u8, node: NodeId) -> Outcome {
        let after = self.with_extension(self.changeable_group(name)?, index.into(), node)?;
        self.commit_members(name, after, false)
    }

    /// Drops the draining members of a replica. It is an intent, so the owner has verified that they are not needed.
    pub(crate) fn release_draining(&mut self, name: &Name, index: u8) -> Outcome {
        let mut after = self.changeable_group(name)?.clone();
        if after.remove_members(|it| it.index == index && it.role == MemberRole::Draining).is_empty() {
            return Ok(Vec::new());
        }
        after.usage.incomplete &= !(1 << index);
        after.settle_usage();
        self.commit_members(name, after, true)
    }

    /// Starts an epoch in which the group `name` is `after`. `is_intent` is true if its owner has closed it.
    pub(super) fn commit_members(&mut self, name: &Name, after: Group, is_intent: bool) -> Outcome {
        const CAUSE: &str = "the replication of its group has changed";
        let before = self.groups[name].clone();
        let started = self.next_intent(before.owner).filter(|intent| intent.group.as_ref() == Some(name));
        if !is_intent && started.is_some_and(|it| matches!(it.action, Action::RestoreSnapshot { .. })) {
            return Err(unavailable("a snapshot of it is being restored").hint("retry"));
        }
        let mut events = match is_intent {
            false => self.fail_group_intents(name, started.map(|intent| intent.id), CAUSE),
            // Requests that wait behind a move in the background are still valid for the same owner.
            true if (after.owner, after.policy) == (before.owner, before.policy)
                && after.failure_domain == before.failure_domain =>
            {
                Vec::new()
            }
            true => self.fail_waiting_intents(name, CAUSE),
        };
        for node in before.replica_holders().filter(|node| after.replica_index(*node).is_none()) {
            events.extend(self.add_tombstone_of(node, Tombstone::of_replicas(&after)));
        }
        for node in before.shard_holders().filter(|node| after.shard_index(*node).is_none()) {
            events.extend(self.add_tombstone_of(node, Tombstone::of_shards(&after)));
        }
        let is_new = |node: &NodeId| !before.is_stored_on(*node) && *node != before.owner;
        for node in after.nodes().filter(is_new) {
            self.advance_generation_of(node);
        }
        let group = self.start_epoch(name, |group| *group = after, &mut events);
        events.push(self.groups_reassigned(vec![group]));
        Ok(events)
    }

    /// Sets the node that a group is pinned to, or that it follows. The planner moves the group.
    pub(crate) fn set_preference(
        &mut self,
        name: &Name,
        node: Option<NodeId>,
        field: fn(&mut Group) -> &mut Option<NodeId>,
    ) -> Outcome {
        let mut group = self.find_group(name)?.clone();
        if *field(&mut group) == node {
            return Ok(Vec::new());
        }
        if !group.is_shared() {
            return Err(conflict(format!("all its data is on node {}", self.node_name(group.owner)))
                .hint(format!("replicate it first: ashlar group set {name} --replicas 3")));
        }
        if let Some(node) = node {
            self.check_member(node)?;
            let record = &self.nodes[&node];
            if self.capacity_bytes(node) == 0 {
                return Err(conflict(format!(
                    "node {} has no device for log-structured volumes",
                    record.name
                )));
            }
            if group.failure_domain.of(record).is_none() {
                return Err(conflict(format!("node {} has no label {}", record.name, group.failure_domain)));
            }
        }
        self.update_group(name, |group| *field(group) = node);
        Ok(vec![Event::GroupPreferenceChanged { group: name.clone() }])
    }
}
