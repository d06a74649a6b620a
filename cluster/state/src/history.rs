//! The descent of the state, and the progress of a recovery.
//!
//! Every recovery starts a new *history*, which continues an earlier one from some revision. Comparing the
//! [`Position`] of a copy with that shows whether the copy is older than the state, or has changes that it lacks.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{conflict, truncate_failure};
use crate::{ApiErrorKind, DEVICES_MAX, GroupId, Map, NodeId, Position, Reason, SecretHash};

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
        position.cluster == self.cluster && last.is_some_and(|last| position.revision <= last)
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
        Position { cluster: self.cluster, history: self.id, revision, applied }
    }

    /// Starts the first history, of the cluster that the quorum `id` creates.
    pub(crate) fn create(&mut self, id: Uuid) {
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
        (self.id, self.recovery) = (id, None);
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

    /// Gives up the unlisted lanes of `node`, and returns true if it may have had any.
    pub(crate) fn forget(&mut self, node: NodeId) -> bool {
        self.unconfirmed_pools.remove(&node).is_some() | self.unlisted_lanes.remove(&node).is_some()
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
