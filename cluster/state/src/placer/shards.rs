//! The choice and the replacement of the nodes that store shards.

use std::collections::BTreeSet;

use super::Placer;
use crate::error::{conflict, unavailable};
use crate::model::layout::shards::DRAINING_SHARDS_MAX;
use crate::{
    ApiErrorKind, ErasureCode, FailureDomain, Group, MoveCause, NodeId, Reason, SHARDS_MAX, Tombstone,
};

impl Placer<'_> {
    /// Gives `group` one home for each shard of its code. Existing homes keep their indexes if the failure domain
    /// allows that. The others drain, those beyond the code until the stripes have been converted.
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
        let mut taken = BTreeSet::new();
        for index in 0..count {
            let may_stay = |home: &NodeId| {
                let record = &self.membership.nodes()[home];
                record.removed || group.failure_domain.of(record).is_some_and(|own| taken.insert(own))
            };
            let home = match group.spans_nodes() {
                true => group.shard_nodes.get(index).copied().filter(may_stay),
                false => Some(group.owner),
            };
            let Some(home) = home.or_else(|| self.best_shard_node(group, index, &is_up)) else {
                self.check_domain_count(code, &group.failure_domain)?;
                return Err(unavailable("a suitable node still has shards of its former erasure code"));
            };
            let tombstone = Tombstone::of_shards(group);
            if group.shard_nodes.get(index) != Some(&home) && self.tombstones.contains(&home, &tombstone) {
                let name = self.membership.node_name(home);
                return Err(unavailable(format!("node {name} is still deleting its former shards")));
            }
            group.set_shard_home(index, home, MoveCause::Convert);
        }
        if group.draining_shards.len() > DRAINING_SHARDS_MAX {
            return Err(unavailable("too many of its shards are still being moved"));
        }
        Ok(())
    }

    /// Chooses a new home for shard `index`. Prefers nodes that are up, then those that are not avoided, then one
    /// that still has these shards, then the replica nodes, which gain space by encoding, then the lowest provisioned
    /// share of the capacity, then the fewest groups.
    fn best_shard_node(&self, group: &Group, index: usize, is_up: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let domain_of = |node: &NodeId| {
            group.failure_domain.of(self.membership.nodes().get(node).filter(|it| !it.removed)?)
        };
        let taken: BTreeSet<_> = group.shard_nodes.iter().filter_map(domain_of).collect();
        let is_free = |node: &NodeId| {
            domain_of(node).is_some_and(|domain| !taken.contains(domain))
                && group.shard_indexes(*node) & !(1 << index) == 0
                && !self.tombstones.contains(node, &Tombstone::of_shards(group))
        };
        let rank = |&node: &NodeId| {
            let replica = group.store_nodes().position(|other| other == node).unwrap_or(usize::MAX);
            (!is_up(node), self.is_avoided(node), group.shard_index(node).is_none(), replica)
        };
        self.catalog.ranked_nodes().map(|(.., node)| *node).filter(is_free).min_by_key(rank)
    }

    /// Checks that the cluster has a failure domain for each shard of `code`.
    pub(super) fn check_domain_count(&self, code: ErasureCode, domain: &FailureDomain) -> Result<(), Reason> {
        let available = self
            .devices
            .storage_nodes(self.membership)
            .filter_map(|node| domain.of(node))
            .collect::<BTreeSet<_>>()
            .len();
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
        Err(Reason::new(super::new_group::shortage_code(domain), cause)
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
            return Err(conflict(format!(
                "node {} has no shard to hand over",
                self.membership.node_name(from)
            )));
        };
        self.membership.check_member(to)?;
        self.check_may_leave(group)?;
        if group.shard_indexes(to) & !(1 << index) != 0 {
            return Err(conflict(format!(
                "node {} stores another shard of it",
                self.membership.node_name(to)
            )));
        }
        self.check_destination(to, Tombstone::of_shards(group))?;
        let mut after = group.clone();
        after.set_shard_home(index, to, cause);
        after.usage.rebuild_bytes = after.usage.rebuild_bytes.saturating_add(group.usage.shard_bytes);
        after.usage.incomplete_shards |= u32::from(!self.is_working(from)) << index;
        if after.draining_shards.len()
            > DRAINING_SHARDS_MAX + usize::from(SHARDS_MAX) - after.shard_nodes.len()
        {
            return Err(Reason::new(ApiErrorKind::Limit, "too many of its shards are still being moved"));
        }
        let checked = after.check_shard_domains(|node| &self.membership.nodes()[&node]);
        checked.map_err(|rule| {
            conflict(format!("its shards would not be in distinct failure domains: {rule}"))
        })?;
        Ok(after)
    }

    /// Returns `group` without the shards on the abandoned node `lost`, unless it has none, or no live node can take
    /// its place.
    pub(crate) fn without_abandoned_shards(&self, group: &Group, lost: NodeId) -> Option<Group> {
        let mut after = group.shard_index(lost).map(|_| group.clone())?;
        if let Some(index) = group.shard_nodes.iter().position(|node| *node == lost) {
            let is_up = |node| self.membership.incarnation_of(node).is_some();
            let home = self
                .best_shard_node(group, index, is_up)
                .filter(|node| is_up(*node) && group.spans_nodes())?;
            after.set_shard_home(index, home, MoveCause::Heal);
            after.usage.incomplete_shards |= 1 << index;
        }
        after.draining_shards.retain(|it| it.node != lost);
        Some(after)
    }
}
