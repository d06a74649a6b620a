//! The further holders of a group. `docs/design/placement.md` has the safety arguments.

use serde::{Deserialize, Serialize};

use crate::{Group, NodeId};

/// Maximum number of further holders of a group.
pub const HOLDERS_MAX: usize = 32;

/// The function of a further holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HolderRole {
    /// It also takes new chunks, because the replica has outgrown its primary.
    Extension,
    /// It takes no new chunks. Its chunks stay readable until they have been rebuilt on the other holders.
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
    /// The group's new erasure code does not have the shard index, or its new failure domain excludes the node.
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
pub struct Holder {
    /// The node.
    pub node: NodeId,
    /// The replica index.
    pub index: u8,
    /// Its function.
    pub role: HolderRole,
    /// Why it has that role.
    pub cause: MoveCause,
    /// The estimated size of its data when it began to drain, in bytes; 0 for an extension.
    pub bytes: u64,
}

impl Group {
    /// Returns each node that stores chunks of the group once: those with a replica, then those with only shards, and then
    /// those that are only spares.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let shards = self.shard_holders().filter(|node| self.replica_index(*node).is_none());
        self.replica_holders().chain(shards).chain(self.spare_nodes().filter(|node| !self.is_holder(*node)))
    }

    /// Returns each node that stores replicas once: the primaries, then the further holders.
    pub fn replica_holders(&self) -> impl Iterator<Item = NodeId> {
        distinct(self.replica_places().map(|(node, _)| node))
    }

    /// Returns the first of the [`Self::replica_indexes`] of `node`. That is one of which it takes new chunks, if it has
    /// such an index.
    pub fn replica_index(&self, node: NodeId) -> Option<usize> {
        self.replica_places().find(|(other, _)| *other == node).map(|(_, index)| index)
    }

    /// Returns the bit mask of the replica indexes that `node` stores, as a primary or as a further holder.
    /// It has several if the failure domain is `device`, and until they have left it after a change of the
    /// failure domain.
    pub fn replica_indexes(&self, node: NodeId) -> u8 {
        self.replica_places()
            .filter(|(other, _)| *other == node)
            .fold(0, |mask, (_, index)| mask | 1 << index)
    }

    /// Returns the number of replica indexes of which `node` takes new chunks. Each needs its own device.
    pub fn writable_count(&self, node: NodeId) -> usize {
        let takes = |index: &usize| self.writable_nodes(*index).any(|other| other == node);
        (0..self.replica_nodes.len()).filter(takes).count()
    }

    /// Returns true until the data has left the places that the group's new failure domain does not allow. One failure
    /// may cost several replicas or shards meanwhile.
    pub fn is_spreading(&self) -> bool {
        let has_home = |it: &&Holder| usize::from(it.index) < self.shard_nodes.len();
        let mut draining = self.holders.iter().chain(self.draining_shards.iter().filter(has_home));
        self.spans_nodes() && draining.any(|it| it.cause == MoveCause::Convert)
    }

    /// Returns every pair of a node and a replica index that it stores, those of the primaries first.
    pub(crate) fn replica_places(&self) -> impl Iterator<Item = (NodeId, usize)> + Clone {
        let holders = self.holders.iter().map(|holder| (holder.node, holder.index.into()));
        self.replica_nodes.iter().copied().zip(0..).chain(holders)
    }

    /// Returns true if `node` is one of the [`Group::nodes`].
    pub fn is_stored_on(&self, node: NodeId) -> bool {
        self.is_holder(node) || self.spare_nodes().any(|other| other == node)
    }

    /// Returns true if `node` stores a replica or shards. Being a spare does not count.
    pub fn is_holder(&self, node: NodeId) -> bool {
        self.replica_index(node).or(self.shard_index(node)).is_some()
    }

    /// Returns the nodes that take new chunks of the replica `index`: its primary, then its extensions. For the index
    /// of a spare, returns the nodes of that spare.
    pub fn writable_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.replica_nodes
            .get(index)
            .copied()
            .into_iter()
            .chain(self.extensions(index))
            .chain(self.nodes_of_spare(index))
    }

    /// Returns the draining holders of the replica `index`.
    pub fn draining_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.holders_with(index, HolderRole::Draining)
    }

    /// Returns the bit mask of the replica indexes that have a draining holder.
    pub fn draining_indexes(&self) -> u8 {
        let draining = self.holders.iter().filter(|holder| holder.role == HolderRole::Draining);
        draining.fold(0, |mask, holder| mask | 1_u8.checked_shl(holder.index.into()).unwrap_or(0))
    }

    /// Returns the node that should own the group: the one that it is pinned to, or else that of its host.
    pub fn preferred_owner(&self) -> Option<NodeId> {
        self.pinned.or(self.follows)
    }

    /// Returns the record of `node` as a further holder of the replica `index`.
    pub(crate) fn holder(&self, node: NodeId, index: usize) -> Option<&Holder> {
        self.holders.iter().find(|holder| holder.node == node && usize::from(holder.index) == index)
    }

    /// Returns the first replica index of which `node` takes new chunks.
    pub(crate) fn writable_index(&self, node: NodeId) -> Option<usize> {
        (0..self.replica_nodes.len()).find(|index| self.writable_nodes(*index).any(|other| other == node))
    }

    pub(crate) fn extensions(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.holders_with(index, HolderRole::Extension)
    }

    fn holders_with(&self, index: usize, role: HolderRole) -> impl Iterator<Item = NodeId> {
        let matches = move |holder: &&Holder| usize::from(holder.index) == index && holder.role == role;
        self.holders.iter().filter(matches).map(|holder| holder.node)
    }

    /// Returns true if the owner must close the group before `from` is replaced. An urgent replacement of another
    /// node does not wait for that, because a checkpoint may be impossible without it.
    pub(crate) fn needs_handover(&self, from: NodeId, cause: MoveCause) -> bool {
        from == self.owner || !cause.is_urgent()
    }

    /// Removes the further holders that match. Returns false if there are none.
    pub(crate) fn remove_holders(&mut self, matches: impl Fn(&Holder) -> bool) -> bool {
        let count = self.holders.len();
        self.holders.retain(|holder| !matches(holder));
        let is_extension = |node: &NodeId| {
            self.holders.iter().any(|it| it.node == *node && it.role == HolderRole::Extension)
        };
        self.usage.extension_bytes.retain(|node, _| is_extension(node));
        self.holders.len() < count
    }

    /// Gives the place of the writable holder `from` of `index`, with its `bytes`, to `to`. `from` leaves the
    /// index.
    pub(crate) fn substitute(&mut self, index: usize, from: NodeId, to: NodeId, bytes: u64) {
        let cause = self.holder(from, index).map_or(MoveCause::Full, |holder| holder.cause);
        let own_bytes = self.usage.extension_bytes.get(&to).copied().unwrap_or(0);
        self.remove_holders(|it| usize::from(it.index) == index && (it.node == from || it.node == to));
        if self.replica_nodes[index] == from {
            self.replica_nodes[index] = to;
        } else if self.replica_nodes[index] != to {
            self.holders.push(Holder::extension(to, index, cause));
            self.usage.extension_bytes.insert(to, own_bytes.saturating_add(bytes));
        }
    }

    /// Returns the group in which `to` also stores every replica and shard index of `from`. It drains the new ones.
    pub(crate) fn with_draining_copy(&self, from: NodeId, to: NodeId) -> Self {
        let mut after = self.clone();
        let cause = if self.is_holder(to) { MoveCause::Convert } else { MoveCause::Drain };
        let replicas = u32::from(self.replica_indexes(from) & !self.replica_indexes(to));
        let shards = self.shard_indexes(from) & !self.shard_indexes(to);
        let draining = |mask: u32| {
            (0..u32::BITS as usize)
                .filter(move |at| mask >> at & 1 == 1)
                .map(move |at| Holder::draining(to, at, cause, 0))
        };
        after.holders.extend(draining(replicas));
        after.draining_shards.extend(draining(shards));
        after.share_spares(from, to);
        after
    }

    /// Returns the group after `to` has got the last device of `from`. `to` takes its places, except where it has
    /// another replica or shard already.
    pub(crate) fn with_heir(&self, from: NodeId, to: NodeId) -> Self {
        let mut after = self.with_draining_copy(from, to);
        after.remove_holders(|it| it.node == from && it.role == HolderRole::Draining);
        after.draining_shards.retain(|it| it.node != from);
        after.spares.retain(|it| it.node != from);
        for index in (0..self.replica_nodes.len()).filter(|at| self.writable_nodes(*at).any(|it| it == from))
        {
            if !self.spans_nodes() || self.writable_index(to).is_none_or(|own| own == index) {
                after.substitute(index, from, to, 0);
            }
        }
        for index in (0..self.shard_nodes.len()).filter(|at| self.shard_nodes[*at] == from) {
            if !self.spans_nodes() || !self.shard_nodes.contains(&to) {
                after.draining_shards.retain(|it| (it.node, usize::from(it.index)) != (to, index));
                after.shard_nodes[index] = to;
            }
        }
        if !after.replica_nodes.contains(&after.owner) {
            after.owner = to;
        }
        after
    }

    /// Makes `to` the only node that takes new chunks of the replica `index`, which has `replica_bytes`. The others drain.
    pub(crate) fn relocate(&mut self, index: usize, to: NodeId, replica_bytes: u64) {
        let leaving = self.writable_nodes(index).filter(|node| *node != to);
        let draining = |node| {
            Holder::draining(node, index, MoveCause::Convert, self.part_bytes(replica_bytes, node, index))
        };
        let leaving: Vec<_> = leaving.map(draining).collect();
        self.remove_holders(|it| {
            usize::from(it.index) == index && (it.node == to || it.role == HolderRole::Extension)
        });
        self.replica_nodes[index] = to;
        self.usage.rebuild_bytes =
            leaving.iter().fold(self.usage.rebuild_bytes, |sum, it| sum.saturating_add(it.bytes));
        self.holders.extend(leaving);
    }
}

impl Holder {
    pub(crate) fn draining(node: NodeId, index: usize, cause: MoveCause, bytes: u64) -> Self {
        Self { role: HolderRole::Draining, bytes, ..Self::extension(node, index, cause) }
    }

    pub(crate) fn extension(node: NodeId, index: usize, cause: MoveCause) -> Self {
        Self { node, index: index as u8, role: HolderRole::Extension, cause, bytes: 0 }
    }
}

/// Skips repeated items without allocating. A group has few nodes.
pub(crate) fn distinct<T: PartialEq>(items: impl Iterator<Item = T> + Clone) -> impl Iterator<Item = T> {
    let all = items.clone();
    items
        .enumerate()
        .filter(move |(at, item)| !all.clone().take(*at).any(|it| it == *item))
        .map(|(_, item)| item)
}
