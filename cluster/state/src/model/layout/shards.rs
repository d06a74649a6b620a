//! The nodes that store the shards of a group.
//!
//! They are independent of the replica nodes, and a node may be both. A node stores several shard indexes only if
//! the failure domain is `device`, or was until recently.
//! `docs/design/erasure-coding.md` has the safety arguments.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::stores::distinct;
use crate::{ErasureCode, Group, MoveCause, Node, NodeId, SHARDS_MAX};

/// Maximum number of former homes of a group, apart from those that a narrower code has left without a successor.
pub(crate) const DRAINING_SHARDS_MAX: usize = 32;

/// A node that retains the shards with one index until they have been rebuilt on their home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainingShard {
    /// The node.
    pub node: NodeId,
    /// The shard index.
    pub index: u8,
    /// Why the shards move.
    pub cause: MoveCause,
    /// Their estimated size when they began to move, in bytes.
    pub bytes: u64,
}

impl Group {
    /// Returns each node that stores shards once: the homes by index, then the draining ones.
    pub fn shard_holders(&self) -> impl Iterator<Item = NodeId> {
        distinct(self.shard_places().map(|(node, _)| node))
    }

    /// Returns the first of the [`Self::shard_indexes`] of `node`. That is one whose home it is, if it has such an index.
    pub fn shard_index(&self, node: NodeId) -> Option<usize> {
        self.shard_places().find(|(other, _)| *other == node).map(|(_, index)| index)
    }

    /// Returns the bit mask of the shard indexes that `node` stores, as their home or while it drains.
    pub fn shard_indexes(&self, node: NodeId) -> u32 {
        self.shard_places().filter(|(other, _)| *other == node).fold(0, |mask, (_, index)| mask | 1 << index)
    }

    /// Returns the draining nodes of shard `index`.
    pub fn draining_shard_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.draining_shards.iter().filter(move |it| usize::from(it.index) == index).map(|it| it.node)
    }

    /// Returns the bit mask of the shard indexes that have a draining node.
    pub fn draining_shard_indexes(&self) -> u32 {
        self.draining_shards.iter().fold(0, |mask, it| mask | 1_u32.checked_shl(it.index.into()).unwrap_or(0))
    }

    /// Returns true if replicas or shards must go to another node.
    pub fn is_moving(&self) -> bool {
        self.layout.is_moving() || !self.draining_shards.is_empty()
    }

    /// Returns every pair of a node and a shard index that it stores, those of the homes first.
    fn shard_places(&self) -> impl Iterator<Item = (NodeId, usize)> + Clone {
        let draining = self.draining_shards.iter().map(|it| (it.node, it.index.into()));
        self.shard_nodes.iter().copied().zip(0..).chain(draining)
    }

    /// Makes `to` the home of shard `index`, which may be the first one without a home. A former home drains.
    pub(crate) fn set_shard_home(&mut self, index: usize, to: NodeId, cause: MoveCause) {
        self.draining_shards.retain(|it| it.node != to || usize::from(it.index) != index);
        match self.shard_nodes.get_mut(index).map(|home| std::mem::replace(home, to)) {
            Some(from) if from != to => self.drain_shard(from, index, cause),
            Some(_) => {}
            None => self.shard_nodes.push(to),
        }
    }

    /// Records that `node`, which was the home of shard `index`, is draining.
    pub(crate) fn drain_shard(&mut self, node: NodeId, index: usize, cause: MoveCause) {
        self.draining_shards.push(DrainingShard {
            node,
            index: index as u8,
            cause,
            bytes: self.usage.shard_bytes,
        });
    }

    /// Has node `to`, which has got a disk of node `from`, drain each shard index of `from` that it does not store yet.
    pub(super) fn share_shards(&mut self, from: NodeId, to: NodeId) {
        let cause = if self.shard_index(to).is_some() { MoveCause::Convert } else { MoveCause::Drain };
        let shared = self.shard_indexes(from) & !self.shard_indexes(to);
        let indexes = (0..SHARDS_MAX).filter(|index| shared >> index & 1 == 1);
        self.draining_shards.extend(indexes.map(|index| DrainingShard { node: to, index, cause, bytes: 0 }));
    }

    /// Returns the group after node `to` has got the last device of node `from`. `to` becomes the home of the shards of
    /// `from`, unless it is the home of others already.
    pub(crate) fn with_shard_heir(&self, from: NodeId, to: NodeId) -> Self {
        let mut after = self.clone();
        after.draining_shards.retain(|it| it.node != from);
        for index in (0..self.shard_nodes.len()).filter(|at| self.shard_nodes[*at] == from) {
            if !self.spans_nodes() || !self.shard_nodes.contains(&to) {
                after.draining_shards.retain(|it| (it.node, usize::from(it.index)) != (to, index));
                after.shard_nodes[index] = to;
            }
        }
        after
    }

    /// Returns true if the shard nodes suit the policy.
    pub(crate) fn has_valid_shard_nodes(&self) -> bool {
        let is_placed = match self.spans_nodes() {
            true => distinct(self.shard_nodes.iter()).count() == self.shard_nodes.len(),
            false => self.shard_nodes.iter().all(|node| *node == self.owner),
        };
        self.shard_nodes.len() == usize::from(self.policy.erasure_code.map_or(0, ErasureCode::shards))
            && is_placed
            && self.draining_shards.len() <= DRAINING_SHARDS_MAX + usize::from(SHARDS_MAX)
            && self.draining_shards.iter().all(|it| it.index < SHARDS_MAX)
            && distinct(self.shard_places()).count() == self.shard_places().count()
    }

    /// Checks that the homes of the shards, apart from removed nodes, are in distinct failure domains.
    pub(crate) fn check_shard_domains<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Result<(), String> {
        if !self.spans_nodes() {
            return Ok(());
        }
        let (domain, mut seen) = (&self.failure_domain, BTreeMap::new());
        for node in self.shard_nodes.iter().map(|node| record(*node)).filter(|node| !node.removed) {
            let own = domain.of(node).ok_or_else(|| format!("node {} has no label {domain}", node.name))?;
            if let Some(other) = seen.insert(own, &node.name) {
                return Err(format!("nodes {other} and {} have the same {domain}", node.name));
            }
        }
        Ok(())
    }
}
