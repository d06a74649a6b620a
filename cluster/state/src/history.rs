//! The descent of the state, and the progress of a recovery.
//!
//! Every recovery starts a new *history*, which continues an earlier one from some revision. Comparing the
//! [`Position`] of a copy with that shows whether the copy is older than the state, or has changes that it lacks.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{conflict, ensure, truncate_failure};
use crate::{
    ApiErrorKind, ClusterSecret, DEVICES_MAX, DescribedGroup, Group, GroupId, Map, NodeId, Position, Reason,
    SecretHash,
};

/// Maximum size of a state that a node offers, in bytes.
pub const OFFER_BYTES_MAX: u64 = 1 << 30;

/// Maximum number of problems that are retained per node.
const PROBLEMS_MAX: usize = 16;

/// The descent of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct History {
    /// Nil until the cluster is created, or a recovery has found a state.
    cluster: Uuid,
    secret: ClusterSecret,
    /// The id of the quorum that has created the cluster, or has completed the last recovery.
    id: Uuid,
    revision: u64,
    /// The earlier histories, each with its last revision that this one includes.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    ancestors: Map<Uuid, u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recovery: Option<Box<Recovery>>,
    /// The nodes that have not compared their devices with the state since the last recovery.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    unconfirmed_pools: Map<NodeId, ()>,
    /// The lanes on each node that belong to no group.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    unlisted_lanes: Map<NodeId, BTreeSet<GroupId>>,
    /// The groups of those lanes that the devices describe.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    found_groups: Map<GroupId, FoundGroup>,
    /// The found groups that were listed. A node that returns late must not bring back one that was deleted since.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    listed_groups: Map<GroupId, ()>,
    /// The UUIDs of the nodes that have lost a device, or have deleted unlisted lanes, while groups may be unlisted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    lossy_nodes: BTreeSet<Uuid>,
    /// True if an operator has chosen this history although a device was ahead. If the state was rolled back, its
    /// revisions were then issued twice.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    has_overruled_devices: bool,
}

/// A group that the devices have, and that the state does not list yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FoundGroup {
    /// The newest description that was reported.
    pub description: DescribedGroup,
    /// The UUIDs of the nodes that have reported any description of the group.
    pub reporters: BTreeSet<Uuid>,
}

/// A recovery that is still looking for the newest state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Recovery {
    /// [`State::applied`](crate::State::applied) of the newest state so far, at the time when it was copied.
    pub applied: u64,
    /// Its last revision that is known to be committed.
    pub revision: u64,
    /// The key under which the copies of that state have tagged its plain secrets.
    pub tag_key: Option<SecretHash>,
    pub examined: BTreeSet<Uuid>,
    pub problems: Map<NodeId, Vec<String>>,
    /// The parts of the states that are being uploaded, by their offsets.
    offers: Map<NodeId, Map<u64, String>>,
}

impl Recovery {
    /// Adds a part to the upload of `node`.
    pub fn add_part(&mut self, node: NodeId, offset: u64, text: &str) -> Result<(), Reason> {
        let mut parts = self.offers.get(&node).filter(|_| offset > 0).cloned().unwrap_or_default();
        if parts.last_key_value().map_or(0, |(at, part)| at + part.len() as u64) != offset {
            return Err(conflict("an earlier part of the state is missing"));
        }
        if offset + text.len() as u64 > OFFER_BYTES_MAX {
            return Err(Reason::new(ApiErrorKind::Limit, "the state is too large"));
        }
        parts.insert(offset, text.into());
        self.offers.insert(node, parts);
        Ok(())
    }

    /// Ends the upload of `node`, and returns its text.
    pub fn take_offer(&mut self, node: NodeId) -> String {
        self.offers.remove(&node).unwrap_or_default().values().map(String::as_str).collect()
    }

    /// Records the report of `node`.
    pub fn examine(
        &mut self,
        node: NodeId,
        devices: &BTreeSet<Uuid>,
        problems: &[String],
    ) -> Result<(), Reason> {
        if self.examined.union(devices).count() > 2 * DEVICES_MAX {
            return Err(Reason::new(ApiErrorKind::Limit, "too many devices were reported"));
        }
        self.examined.extend(devices);
        let problems: Vec<_> = problems.iter().take(PROBLEMS_MAX).map(|it| truncate_failure(it)).collect();
        let is_present = !problems.is_empty();
        self.problems.set(node, problems, is_present);
        Ok(())
    }
}

impl History {
    /// Returns the identity of the cluster, unless a recovery has found no state yet.
    pub fn cluster(&self) -> Option<Uuid> {
        (!self.cluster.is_nil()).then_some(self.cluster)
    }

    /// Returns [`Position::revision`].
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns true while a recovery looks for the newest state. Nothing is served then, and no device is written.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Returns true if `history` was replaced by a recovery that this one descends from.
    pub fn is_ancestor(&self, history: Uuid) -> bool {
        self.ancestors.contains_key(&history)
    }

    /// Returns true if this history has every revision that led to `position`.
    pub fn includes(&self, position: &Position) -> bool {
        let own = (position.history == self.id).then_some(self.revision);
        let last = own.or_else(|| self.ancestors.get(&position.history).copied());
        (position.cluster, position.secret) == (self.cluster, self.secret)
            && last.is_some_and(|last| position.revision <= last)
    }

    /// Returns true if the devices of `node` may have lanes that the state should list, but does not.
    pub fn is_pool_unconfirmed(&self, node: NodeId) -> bool {
        self.unconfirmed_pools.contains_key(&node)
    }

    /// Returns true if `node` must retain `lane`, although it belongs to no group.
    pub fn retains_unlisted(&self, node: NodeId, lane: GroupId) -> bool {
        self.is_pool_unconfirmed(node) || self.unlisted_lanes.get(&node).is_some_and(|it| it.contains(&lane))
    }

    /// Returns the lanes on each node that belong to no group.
    pub fn unlisted_lanes(&self) -> &Map<NodeId, BTreeSet<GroupId>> {
        &self.unlisted_lanes
    }

    /// Returns the nodes that may store a group that the state does not list.
    pub(crate) fn nodes_in_doubt(&self) -> impl Iterator<Item = NodeId> {
        self.unconfirmed_pools.keys().chain(self.unlisted_lanes.keys()).copied()
    }

    /// Returns the position of a state that has applied `applied` commands. During a recovery, returns that of
    /// the newest state so far.
    pub(crate) fn position(&self, applied: u64) -> Position {
        let (revision, applied) =
            self.recovery().map_or((self.revision, applied), |it| (it.revision, it.applied));
        Position { cluster: self.cluster, secret: self.secret, history: self.id, revision, applied }
    }

    /// Starts the first history, of the cluster that the quorum `id` creates. Its secret derives from the secret `key`.
    pub(crate) fn create(&mut self, id: Uuid, key: SecretHash) {
        let hash = SecretHash::of(&[&b"ashlar cluster secret "[..], &key.0].concat());
        self.secret = ClusterSecret(Uuid::from_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes")));
        (self.cluster, self.id) = (id, id);
    }

    /// Counts a change of what the devices store, and returns the new revision. A recovery changes nothing there.
    pub(crate) fn revise(&mut self) -> u64 {
        self.revision = self.revision.saturating_add((!self.is_recovering()).into());
        self.revision
    }

    pub(crate) fn recovery(&self) -> Option<&Recovery> {
        self.recovery.as_deref()
    }

    /// Returns the recovery in progress for a change.
    pub(crate) fn recovery_mut(&mut self) -> Result<&mut Recovery, Reason> {
        self.recovery.as_deref_mut().ok_or_else(|| conflict("the cluster is not being recovered"))
    }

    /// Starts to look for a state that is newer than `position`.
    pub(crate) fn begin_recovery(&mut self, position: Position, tag_key: Option<SecretHash>) {
        let Position { revision, applied, .. } = position;
        let tag_key = self.recovery().map_or(tag_key, |it| it.tag_key);
        self.recovery = Some(Box::new(Recovery { applied, revision, tag_key, ..Recovery::default() }));
    }

    /// Takes over the recovery of `former`, whose state this one has replaced after `applied` commands.
    pub(crate) fn continue_recovery(&mut self, former: &Self, applied: u64) {
        let revision = self.revision;
        self.recovery = former.recovery().map(|it| Box::new(Recovery { applied, revision, ..it.clone() }));
    }

    /// Starts the history of the quorum `id`. The `pools` have yet to be compared with it.
    pub(crate) fn end_recovery(&mut self, id: Uuid, pools: impl Iterator<Item = NodeId>) {
        self.ancestors.insert(self.id, self.revision);
        (self.id, self.recovery, self.has_overruled_devices) = (id, None, false);
        self.reset_lossy_nodes();
        pools.for_each(|node| self.unconfirmed_pools.insert(node, ()));
    }

    /// Records the lanes of `node` that belong to no group. Returns false unless its pool was unconfirmed.
    pub(crate) fn confirm_pool(&mut self, node: NodeId, unlisted: &BTreeSet<GroupId>) -> bool {
        let was_unconfirmed = self.unconfirmed_pools.remove(&node).is_some();
        if was_unconfirmed {
            self.unlisted_lanes.set(node, unlisted.clone(), !unlisted.is_empty());
        }
        was_unconfirmed
    }

    /// Gives up the unlisted lanes of `node`, and the found groups of which no other node has a lane.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.unconfirmed_pools.remove(&node);
        let Some(forgotten) = self.unlisted_lanes.remove(&node) else { return };
        for (id, found) in &self.found_groups.clone() {
            let is_in =
                |lanes: &BTreeSet<GroupId>| found.description.group.lanes().any(|it| lanes.contains(&it));
            if is_in(&forgotten) && !self.unlisted_lanes.values().any(is_in) {
                self.found_groups.remove(id);
            }
        }
    }

    /// Has `node` compare its pool with the state, because it now uses devices that are ahead.
    pub(crate) fn overrule_devices(&mut self, node: NodeId) {
        self.reset_lossy_nodes();
        self.has_overruled_devices = true;
        self.unconfirmed_pools.insert(node, ());
    }

    /// Returns the nodes that have yet to compare their devices with the state.
    pub(crate) fn unconfirmed_pools(&self) -> impl Iterator<Item = NodeId> {
        self.unconfirmed_pools.keys().copied()
    }

    /// Returns true if the devices describe a group that the state does not list yet.
    pub fn has_found_groups(&self) -> bool {
        !self.found_groups.is_empty()
    }

    pub(crate) fn found_groups(&self) -> &Map<GroupId, FoundGroup> {
        &self.found_groups
    }

    pub(crate) fn set_found(&mut self, found: FoundGroup) {
        self.found_groups.insert(found.description.id(), found);
    }

    /// Records that the found `group` is listed.
    pub(crate) fn list_found(&mut self, group: &Group) {
        self.found_groups.remove(&group.id);
        self.listed_groups.insert(group.id, ());
        for node in self.unlisted_lanes.keys().copied().collect::<Vec<_>>() {
            self.unlisted_lanes.update(node, |lanes| group.lanes().for_each(|lane| _ = lanes.remove(&lane)));
        }
    }

    /// Returns true if this history has listed the group as `description` has it. If the state now lacks that group, it
    /// was deleted.
    pub(crate) fn has_seen(&self, description: &DescribedGroup) -> bool {
        let history = description.history;
        let revision = description.group.revision;
        let is_included = !(self.has_overruled_devices && history == self.id)
            && self.includes(&Position { history, revision, ..self.position(0) });
        is_included || self.listed_groups.contains_key(&description.id())
    }

    /// Records that the node with the UUID `node` has lost data, if that can matter to a group that is listed later.
    pub(crate) fn note_lost_data(&mut self, node: Uuid) {
        if self.nodes_in_doubt().next().is_some() {
            self.lossy_nodes.insert(node);
        }
    }

    /// Returns true if the node with the UUID `node` may lack writes to an unlisted group that it has acknowledged.
    pub(crate) fn has_lost_data(&self, node: Uuid) -> bool {
        self.lossy_nodes.contains(&node)
    }

    /// Forgets the losses that concerned the unlisted groups of an earlier recovery, if none of those is left.
    fn reset_lossy_nodes(&mut self) {
        if self.nodes_in_doubt().next().is_none() {
            self.lossy_nodes.clear();
        }
    }

    /// Checks the descriptions of the found groups.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_valid =
            |(id, it): (&GroupId, &FoundGroup)| *id == it.description.id() && it.description.is_valid();
        ensure(self.found_groups.iter().all(is_valid), || "a found group has an invalid description".into())
    }

    /// Has node `to` compare its pool again, if a device that it gets from node `from` may have unlisted lanes.
    pub(crate) fn share_doubt(&mut self, from: NodeId, to: NodeId) {
        if self.nodes_in_doubt().any(|node| node == from) {
            self.unconfirmed_pools.insert(to, ());
        }
    }

    /// Gives the records of node `from` to node `to`.
    pub(crate) fn reassign(&mut self, from: NodeId, to: NodeId) {
        if self.unconfirmed_pools.remove(&from).is_some() {
            self.unconfirmed_pools.insert(to, ());
        }
        if let Some(lanes) = self.unlisted_lanes.remove(&from) {
            self.unlisted_lanes.insert(to, lanes);
        }
    }
}
