//! The nodes that store the shards of a shared group, and the transitions that replace and release them.
//!
//! They are independent of the replica nodes, and a node may be both. No node stores two shard indexes.
//! `docs/design/erasure-coding.md` has the safety arguments.

use std::collections::{BTreeMap, BTreeSet};

use super::members::{conflict, unavailable};
use crate::machine::apply::Outcome;
use crate::{
    ApiErrorKind, ErasureCode, FailureDomain, Group, MEMBERS_MAX, Member, MemberRole, MoveCause, Name, Node,
    NodeId, Reason, SHARDS_MAX, State, Tombstone,
};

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
    fn drain_shard(&mut self, node: NodeId, index: usize, cause: MoveCause) {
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
    pub(super) fn check_shard_domains<'a>(&self, record: impl Fn(NodeId) -> &'a Node) -> Result<(), String> {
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
    pub(super) fn has_valid_shard_nodes(&self) -> bool {
        let homes = self.policy.erasure_code.filter(|_| self.is_shared()).map_or(0, ErasureCode::shards);
        self.shard_nodes.len() == usize::from(homes)
            && self.shard_holders().collect::<BTreeSet<_>>().len() == self.shard_holders().count()
            && self.draining_shards.len() <= MEMBERS_MAX + usize::from(SHARDS_MAX)
            && self.draining_shards.iter().all(|it| it.index < SHARDS_MAX && it.role == MemberRole::Draining)
    }
}

impl State {
    /// Returns the number of shard indexes of `group` that are complete as far as the state knows, and whose nodes
    /// are all up and have a working device.
    pub fn complete_shards(&self, group: &Group) -> u8 {
        let is_complete = |(index, home): &(usize, &NodeId)| {
            group.usage.incomplete_shards >> index & 1 == 0
                && group.draining_shard_nodes(*index).chain([**home]).all(|node| self.is_working(node))
        };
        group.shard_nodes.iter().enumerate().filter(is_complete).count() as u8
    }

    /// Gives the shared `group` one home for each shard of its code. Existing homes keep their indexes, and those
    /// beyond the code drain until the stripes have been converted.
    pub(super) fn assign_shard_nodes(
        &self,
        group: &mut Group,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), Reason> {
        let count = group.policy.erasure_code.map_or(0, |code| code.shards().into());
        for index in count..group.shard_nodes.len() {
            group.drain_shard(group.shard_nodes[index], index, MoveCause::Convert);
        }
        group.shard_nodes.truncate(count);
        let Some(code) = group.policy.erasure_code else { return Ok(()) };
        while group.shard_nodes.len() < count {
            let Some(node) = self.best_shard_node(group, group.shard_nodes.len(), &is_up) else {
                self.check_domain_count(code, &group.failure_domain)?;
                return Err(unavailable("a suitable node still has shards of its former erasure code"));
            };
            group.draining_shards.retain(|member| member.node != node);
            group.shard_nodes.push(node);
        }
        if group.draining_shards.len() > MEMBERS_MAX {
            return Err(unavailable("too many of its shards are still being moved"));
        }
        Ok(())
    }

    /// Chooses a new home for shard `index`. Prefers nodes that are up, then those that are not avoided, then one
    /// that still has these shards, then the replica nodes, which gain space by encoding, then the lowest provisioned
    /// share of the capacity, then the fewest groups.
    fn best_shard_node(&self, group: &Group, index: usize, is_up: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let domain_of =
            |node: &NodeId| group.failure_domain.of(self.nodes.get(node).filter(|it| !it.removed)?);
        let taken: BTreeSet<_> = group.shard_nodes.iter().filter_map(domain_of).collect();
        let is_free = |node: &NodeId| {
            domain_of(node).is_some_and(|domain| !taken.contains(domain))
                && group.shard_index(*node).is_none_or(|own| own == index)
                && !self.tombstones.contains(node, &Tombstone::of_shards(group))
        };
        let rank = |&node: &NodeId| {
            let replica = group.replica_index(node).unwrap_or(usize::MAX);
            (!is_up(node), self.is_avoided(node), group.shard_index(node).is_none(), replica)
        };
        self.index.ranked_nodes.iter().map(|(.., node)| *node).filter(is_free).min_by_key(rank)
    }

    /// Checks that the cluster has a failure domain for each shard of `code`.
    pub(super) fn check_domain_count(&self, code: ErasureCode, domain: &FailureDomain) -> Result<(), Reason> {
        let available =
            self.storage_nodes().filter_map(|node| domain.of(node)).collect::<BTreeSet<_>>().len();
        let needed = code.shards();
        let (unit, hint) = match domain {
            _ if available >= needed.into() => return Ok(()),
            FailureDomain::Label(label) => (
                format!("storage nodes with different values of the label {label}"),
                "set labels with `ashlar node set`",
            ),
            FailureDomain::Device | FailureDomain::Node => {
                ("nodes with an active device".into(), "add nodes")
            }
        };
        let cause = format!("the erasure code {code} needs {needed} {unit}, but the cluster has {available}");
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint(format!("{hint}, or choose a code with fewer shards")))
    }

    /// Returns `group` as it would be after [`Action::ReplaceShard`](crate::Action::ReplaceShard).
    pub(crate) fn with_shard_replacement(
        &self,
        group: &Group,
        from: NodeId,
        to: NodeId,
        cause: MoveCause,
    ) -> Result<Group, Reason> {
        let Some(index) = group.shard_nodes.iter().position(|node| *node == from && from != to) else {
            return Err(conflict(format!("node {} has no shard to hand over", self.node_name(from))));
        };
        self.check_member(to)?;
        if group.shard_index(to).is_some_and(|own| own != index) {
            return Err(conflict(format!("node {} stores another shard of it", self.node_name(to))));
        }
        self.check_destination(to, Tombstone::of_shards(group))?;
        let mut after = group.clone();
        after.draining_shards.retain(|member| member.node != to);
        after.drain_shard(from, index, cause);
        after.shard_nodes[index] = to;
        after.usage.rebuild_bytes = after.usage.rebuild_bytes.saturating_add(group.usage.shard_bytes);
        after.usage.incomplete_shards |= u32::from(!self.is_working(from)) << index;
        if after.draining_shards.len() > MEMBERS_MAX + usize::from(SHARDS_MAX) - after.shard_nodes.len() {
            return Err(Reason::new(ApiErrorKind::Limit, "too many of its shards are still being moved"));
        }
        let checked = after.check_shard_domains(|node| &self.nodes[&node]);
        checked.map_err(|rule| {
            conflict(format!("its shards would not be in distinct failure domains: {rule}"))
        })?;
        Ok(after)
    }

    pub(crate) fn replace_shard(
        &mut self,
        name: &Name,
        from: NodeId,
        to: NodeId,
        cause: MoveCause,
    ) -> Outcome {
        let after = self.with_shard_replacement(self.changeable_group(name)?, from, to, cause)?;
        self.commit_members(name, after, !cause.is_urgent())
    }

    /// Drops the draining nodes of the shards in the bit mask `indexes`. It is an intent, so the owner has verified
    /// that they are not needed.
    pub(crate) fn release_shards(&mut self, name: &Name, indexes: u32) -> Outcome {
        let mut after = self.changeable_group(name)?.clone();
        if after.draining_shard_indexes() & indexes == 0 {
            return Ok(Vec::new());
        }
        after.draining_shards.retain(|member| indexes >> member.index & 1 == 0);
        after.usage.incomplete_shards &= !indexes;
        after.settle_usage();
        self.commit_members(name, after, true)
    }

    /// Returns `group` without the shards on the abandoned node `lost`, unless it has none, or no live node can take
    /// its place.
    pub(super) fn without_abandoned_shards(&self, group: &Group, lost: NodeId) -> Option<Group> {
        let (index, mut after) = (group.shard_index(lost)?, group.clone());
        if group.draining_shard(lost).is_none() {
            let is_up = |node| self.incarnation_of(node).is_some();
            after.shard_nodes[index] =
                self.best_shard_node(group, index, is_up).filter(|node| is_up(*node))?;
            after.usage.incomplete_shards |= 1 << index;
        }
        after
            .draining_shards
            .retain(|member| member.node != lost && !after.shard_nodes.contains(&member.node));
        Some(after)
    }
}
