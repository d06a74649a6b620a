//! The spares of a group. `docs/design/spares.md` has the design.

use serde::{Deserialize, Serialize};

use super::holders::distinct;
use crate::{Group, HOLDERS_MAX, NodeId, REPLICAS_MAX};

/// The replica indexes that spares can have. They follow those of the policy's replicas.
pub const SPARE_INDEXES: std::ops::Range<u8> = REPLICAS_MAX..8;

/// A node that takes the new segments of a group while too few of its replicas work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spare {
    /// The node. It may also store a replica or shards of the group.
    pub node: NodeId,
    /// The replica index of its chunks, which is one of [`SPARE_INDEXES`]. Two nodes have the same index only if a disk has
    /// been moved from one to the other.
    pub index: u8,
}

impl Group {
    /// Returns each node that is a spare once.
    pub fn spare_nodes(&self) -> impl Iterator<Item = NodeId> {
        distinct(self.spares.iter().map(|spare| spare.node))
    }

    /// Returns each replica index that a spare has once.
    pub fn spare_indexes(&self) -> impl Iterator<Item = u8> {
        distinct(self.spares.iter().map(|spare| spare.index))
    }

    /// Returns the bit mask of the replica indexes whose chunks `node` has, for a replica or as a spare.
    pub fn stored_indexes(&self, node: NodeId) -> u8 {
        let spares = self.spares.iter().filter(|spare| spare.node == node);
        spares.fold(self.replica_indexes(node), |mask, spare| mask | 1 << spare.index)
    }

    /// Returns the nodes of the spare with the replica `index`.
    pub(super) fn nodes_of_spare(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.spares.iter().filter(move |spare| usize::from(spare.index) == index).map(|spare| spare.node)
    }

    /// Gives node `to`, which has got a disk of node `from`, the spare indexes of that node too.
    pub(super) fn share_spares(&mut self, from: NodeId, to: NodeId) {
        let shared = self.spares.iter().filter(|it| it.node == from).map(|it| Spare { node: to, ..*it });
        let added: Vec<_> = shared.filter(|spare| !self.spares.contains(spare)).collect();
        self.spares.extend(added);
    }

    /// Returns true if the spares have possible indexes, and none is listed twice.
    pub(crate) fn has_valid_spares(&self) -> bool {
        self.spares.len() <= HOLDERS_MAX
            && self.spares.iter().all(|spare| SPARE_INDEXES.contains(&spare.index))
            && distinct(self.spares.iter()).count() == self.spares.len()
    }
}
