//! The nodes that store the shards of a shared group.
//!
//! They are independent of the replica nodes, and a node may be both. No node stores two shard indexes.
//! `docs/design/erasure-coding.md` has the safety arguments.

use std::collections::{BTreeMap, BTreeSet};

use crate::{ErasureCode, Group, MEMBERS_MAX, Member, MemberRole, MoveCause, Node, NodeId, SHARDS_MAX};

impl Group {
    /// Returns the nodes that store shards: the homes by index, then the draining ones.
    pub fn shard_holders(&self) -> impl Iterator<Item = NodeId> {
        self.shard_nodes.iter().copied().chain(self.draining_shards.iter().map(|member| member.node))
    }

    /// Returns the index of the shards on `node`, which may be draining.
    pub fn shard_index(&self, node: NodeId) -> Option<usize> {
        let home = self.shard_nodes.iter().position(|other| *other == node);
        home.or_else(|| self.draining_shard(node).map(|member| member.index.into()))
    }

    /// Returns the draining nodes of shard `index`.
    pub fn draining_shard_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.draining_shards.iter().filter(move |it| usize::from(it.index) == index).map(|it| it.node)
    }

    /// Returns the bit mask of the shard indexes that have a draining node.
    pub fn draining_shard_indexes(&self) -> u32 {
        self.draining_shards.iter().fold(0, |mask, it| mask | 1_u32.checked_shl(it.index.into()).unwrap_or(0))
    }

    /// Returns true if a replica or a shard has a draining node.
    pub fn is_moving(&self) -> bool {
        self.draining_indexes() != 0 || !self.draining_shards.is_empty()
    }

    pub(crate) fn draining_shard(&self, node: NodeId) -> Option<&Member> {
        self.draining_shards.iter().find(|member| member.node == node)
    }

    /// Records that `node`, which was the home of shard `index`, is draining.
    pub(crate) fn drain_shard(&mut self, node: NodeId, index: usize, cause: MoveCause) {
        let (role, bytes) = (MemberRole::Draining, self.usage.shard_bytes);
        self.draining_shards.push(Member {
            node,
            index: index as u8,
            role,
            cause,
            bytes,
            unresponsive_in: None,
        });
    }

    /// Checks that the homes of the shards, apart from removed nodes, are in distinct failure domains.
    pub(crate) fn check_shard_domains<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Result<(), String> {
        let (domain, mut seen) = (&self.failure_domain, BTreeMap::new());
        for node in self.shard_nodes.iter().map(|node| record(*node)).filter(|node| !node.removed) {
            let own = domain.of(node).ok_or_else(|| format!("node {} has no label {domain}", node.name))?;
            if let Some(other) = seen.insert(own, &node.name) {
                return Err(format!("nodes {other} and {} have the same {domain}", node.name));
            }
        }
        Ok(())
    }

    /// Returns true if the shard nodes suit the policy.
    pub(crate) fn has_valid_shard_nodes(&self) -> bool {
        let homes = self.policy.erasure_code.filter(|_| self.is_shared()).map_or(0, ErasureCode::shards);
        self.shard_nodes.len() == usize::from(homes)
            && self.shard_holders().collect::<BTreeSet<_>>().len() == self.shard_holders().count()
            && self.draining_shards.len() <= MEMBERS_MAX + usize::from(SHARDS_MAX)
            && self.draining_shards.iter().all(|it| it.index < SHARDS_MAX && it.role == MemberRole::Draining)
    }
}
