//! The tombstones of each node, and the ids that they reserve.

use uuid::Uuid;

use crate::map::{MultiMap, count};
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, CLEARED_TOMBSTONES_MAX, ErrorCode, Event, Group, GroupId, Map, NodeId, Reason, Tombstone,
    VolumeId,
};

/// The tombstones that the nodes have yet to clear.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tombstones {
    tombstones: MultiMap<NodeId, Tombstone>,
    index: Index,
}

/// Lookup tables that are derived from the records. Each method adds the entries of a record if it is `present`,
/// and otherwise removes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Index {
    /// The number of tombstones of each volume and device.
    reserved_ids: Map<Uuid, usize>,
    /// The number of volume and replica tombstones of each group and node.
    reserved_groups: Map<(GroupId, NodeId), usize>,
}

impl Index {
    fn tombstone(&mut self, node: NodeId, tombstone: &Tombstone, present: bool) {
        match *tombstone {
            Tombstone::Volume { group, volume } => {
                self.reserved_ids.update(volume.0, |total| count(total, 1, present));
                self.reserved_groups.update((group, node), |total| count(total, 1, present));
            }
            Tombstone::Replicas { group, .. } | Tombstone::Shards { group, .. } => {
                self.reserved_groups.update((group, node), |total| count(total, 1, present));
            }
            Tombstone::Device { device } => {
                self.reserved_ids.update(device, |total| count(total, 1, present))
            }
            Tombstone::Snapshot { .. } | Tombstone::UnlistedSnapshots { .. } | Tombstone::Growth { .. } => {}
        }
    }
}

impl Tombstones {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(tombstones: MultiMap<NodeId, Tombstone>) -> Self {
        let mut index = Index::default();
        for &node in tombstones.keys() {
            tombstones.get(&node).for_each(|tombstone| index.tombstone(node, tombstone, true));
        }
        Self { tombstones, index }
    }

    /// Returns the tombstones of all nodes.
    pub(crate) fn all(&self) -> &MultiMap<NodeId, Tombstone> {
        &self.tombstones
    }

    /// Returns the tombstones of `node`, in the order in which it must act on them.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = &Tombstone> {
        self.tombstones.get(&node)
    }

    /// Returns true if `node` has yet to clear `tombstone`.
    pub(crate) fn contains(&self, node: &NodeId, tombstone: &Tombstone) -> bool {
        self.tombstones.contains(node, tombstone)
    }

    /// Returns true if the owner of `group` has yet to delete the snapshot with this number.
    pub(crate) fn is_deleted_snapshot(&self, group: &Group, snapshot: u64) -> bool {
        self.tombstones.contains(&group.owner, &Tombstone::Snapshot { group: group.id, snapshot })
    }

    /// Checks that no volume or device with this UUID is pending deletion.
    pub(crate) fn check_not_deleted(&self, id: Uuid) -> Result<(), Reason> {
        if !self.index.reserved_ids.contains_key(&id) {
            return Ok(());
        }
        Err(Reason::new(
            ErrorCode::DeletionPending,
            format!("an object with the UUID {id} is pending deletion"),
        ))
    }

    /// Returns true if `node` has a volume or replica tombstone for `group`.
    pub(crate) fn reserves_group(&self, group: GroupId, node: NodeId) -> bool {
        self.index.reserved_groups.contains_key(&(group, node))
    }

    /// Returns a node that has a volume or replica tombstone for a group with an id from `first` to `last`.
    pub(crate) fn node_with_tombstone(&self, first: u64, last: u64) -> Option<NodeId> {
        let keys = (GroupId(first), NodeId(0))..=(GroupId(last), NodeId(u64::MAX));
        self.index.reserved_groups.range(keys).next().map(|((_, node), _)| *node)
    }

    /// Adds a tombstone for `node`.
    pub(crate) fn add(&mut self, node: NodeId, tombstone: Tombstone) -> Event {
        self.set(node, tombstone, true);
        Event::TombstoneAdded { node }
    }

    /// Adds a tombstone for `node`, unless it was removed and could never clear it.
    pub(crate) fn add_unless_removed(
        &mut self,
        membership: &Membership,
        node: NodeId,
        tombstone: Tombstone,
    ) -> Option<Event> {
        (!membership.is_removed(node) && self.set(node, tombstone, true))
            .then_some(Event::TombstoneAdded { node })
    }

    /// Removes and returns the tombstones that `node` has as the owner of `group`, which has `volumes`.
    pub(crate) fn take(
        &mut self,
        node: NodeId,
        group: GroupId,
        volumes: impl IntoIterator<Item = VolumeId>,
    ) -> Vec<Tombstone> {
        let first = VolumeId(Uuid::nil());
        let last = VolumeId(Uuid::max());
        let ranges = [
            (Tombstone::Snapshot { group, snapshot: 0 }, Tombstone::Snapshot { group, snapshot: u64::MAX }),
            (Tombstone::UnlistedSnapshots { group }, Tombstone::UnlistedSnapshots { group }),
            (Tombstone::Volume { group, volume: first }, Tombstone::Volume { group, volume: last }),
        ];
        let growths =
            volumes.into_iter().map(|volume| (Tombstone::Growth { volume }, Tombstone::Growth { volume }));
        let mut taken = Vec::new();
        for (first, last) in ranges.into_iter().chain(growths) {
            taken.extend(self.tombstones.get_from(&node, first).copied().take_while(|it| *it <= last));
        }
        for tombstone in &taken {
            self.set(node, *tombstone, false);
        }
        taken
    }

    /// Removes tombstones of `node`. Ignores those that it does not have, so that it can retry.
    pub(crate) fn clear(&mut self, node: NodeId, tombstones: &[Tombstone]) -> Outcome {
        if tombstones.len() > CLEARED_TOMBSTONES_MAX {
            let cause = format!("at most {CLEARED_TOMBSTONES_MAX} tombstones can be cleared at once");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let mut changed = false;
        for tombstone in tombstones {
            changed |= self.set(node, *tombstone, false);
        }
        Ok(Vec::from_iter(changed.then_some(Event::TombstonesCleared { node })))
    }

    /// Drops all tombstones of `node`, which will never act again.
    pub(crate) fn drop_all(&mut self, node: NodeId) {
        for tombstone in self.of(node).copied().collect::<Vec<_>>() {
            self.set(node, tombstone, false);
        }
    }

    /// Adds or removes a tombstone of `node`. Returns false if there was nothing to change.
    fn set(&mut self, node: NodeId, tombstone: Tombstone, present: bool) -> bool {
        let changes = self.tombstones.contains(&node, &tombstone) != present;
        if changes {
            self.index.tombstone(node, &tombstone, present);
            self.tombstones.set(node, tombstone, present);
        }
        changes
    }
}
