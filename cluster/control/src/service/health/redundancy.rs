//! The replicas and shards of a group that can be used now, and what their absence means.

use super::{has_usable_replicas, listing};
use crate::service::Live;
use ashlar_state::{Group, NodeId, State};

/// Why a group cannot serve all reads and writes, as far as its nodes and devices tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::service) enum Outage {
    /// Every replica that can be used lacks data.
    NoCurrentReplica,
    TooFewShards,
    /// A current replica can be used, but writes need more replicas.
    BelowMinimum,
    NoOwner,
}

/// The state of the replicas and shards of a group. The masks have one bit per index.
pub(in crate::service) struct Redundancy<'a> {
    state: &'a State,
    live: &'a Live,
    group: &'a Group,
    /// The replicas that can be written.
    usable: u8,
    /// The replicas that have missed writes to the log.
    stale: u8,
    /// The replicas that lack any data.
    lacking: u8,
    is_open: bool,
}

impl<'a> Redundancy<'a> {
    pub fn of(state: &'a State, live: &'a Live, group: &'a Group) -> Self {
        let storage = &live.storage;
        let is_open = storage.groups.contains_key(&group.id);
        // The report of an owner is more recent than the control state.
        let is_complete = is_open
            && !storage.degraded.contains_key(&group.id)
            && !storage.unavailable.contains_key(&group.id);
        let stale = if is_complete { 0 } else { state.lanes().stale_replicas(group) };
        let lacking = if is_complete { 0 } else { stale | group.usage.incomplete };
        let is_usable =
            |index: &usize| group.writable_nodes(*index).all(|it| has_usable_replicas(state, live, it));
        let usable =
            (0..group.replica_nodes.len()).filter(is_usable).fold(0, |mask, index| mask | 1 << index);
        Self { state, live, group, usable, stale, lacking, is_open }
    }

    fn can_use(&self, node: NodeId) -> bool {
        has_usable_replicas(self.state, self.live, node)
    }

    /// Returns the replicas that can be written.
    pub fn usable_replicas(&self) -> impl Iterator<Item = usize> {
        (0..self.group.replica_nodes.len()).filter(|index| self.usable >> index & 1 == 1)
    }

    /// Returns the number of failure domains that can take writes: those of the usable replicas, and those of spares.
    fn writable_count(&self) -> usize {
        let add = |writable: u8, index: u8| {
            let is_apart = |node| self.state.placer().same_domain(self.group, node) & writable == 0;
            let counts =
                self.group.writable_nodes(index.into()).all(|node| self.can_use(node) && is_apart(node));
            writable | u8::from(counts) << index
        };
        self.group.spare_indexes().fold(self.usable, add).count_ones() as usize
    }

    /// Returns true if the replica `index` has missed writes.
    pub fn is_stale(&self, index: usize) -> bool {
        self.stale >> index & 1 == 1
    }

    /// Returns true unless the replica `index`, together with its draining holders, is known to lack data.
    pub fn is_complete(&self, index: usize) -> bool {
        self.lacking >> index & 1 == 0
    }

    /// Returns the replicas that have all data and can be read.
    pub fn current_replicas(&self) -> impl Iterator<Item = usize> {
        let is_readable = |index| self.group.draining_nodes(index).all(|node| self.can_use(node));
        self.usable_replicas().filter(move |index| self.is_complete(*index) && is_readable(*index))
    }

    /// Returns the nodes that store the replica `index`.
    pub fn replica_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        self.group.writable_nodes(index).chain(self.group.draining_nodes(index))
    }

    /// Returns the shards that have all data and can be read.
    pub fn current_shards(&self) -> impl Iterator<Item = usize> {
        (0..self.group.shard_nodes.len()).filter(|index| {
            self.group.usage.incomplete_shards >> index & 1 == 0
                && self.shard_nodes(*index).all(|node| self.can_use(node))
        })
    }

    /// Returns the nodes that store the shards with `index`.
    pub fn shard_nodes(&self, index: usize) -> impl Iterator<Item = NodeId> {
        let draining = self.group.draining_shards.iter().filter(move |it| usize::from(it.index) == index);
        draining.map(|holder| holder.node).chain([self.group.shard_nodes[index]])
    }

    /// Returns the number of shards that a read needs, if the group has stripes.
    pub fn needed_shards(&self) -> Option<usize> {
        let code = self.group.policy.erasure_code.filter(|_| self.group.usage.shard_bytes > 0)?;
        Some(code.data().into())
    }

    /// Returns true if every replica and shard can be written.
    pub fn is_full(&self) -> bool {
        self.usable_replicas().count() >= self.group.policy.replicas.into()
            && self.group.shard_nodes.iter().all(|node| self.can_use(*node))
    }

    pub fn outage(&self) -> Option<Outage> {
        let usable = self.usable_replicas().count();
        let is_below_minimum = self.writable_count() < self.group.policy.min_replicas.into();
        // Incomplete replicas may complement each other. The owner of an open group knows, and reports it.
        let may_lack_data = is_below_minimum || !self.is_open && usable < self.group.replica_nodes.len();
        let has_node = |index: &usize| self.shard_nodes(*index).any(|node| self.can_use(node));
        let shards = (0..self.group.shard_nodes.len()).filter(has_node).count();
        // A replica that is being rebuilt counts as incomplete, although its draining holders have the rest.
        let is_moving = |index: usize| {
            let mut draining = self.group.draining_nodes(index).peekable();
            !self.is_stale(index) && draining.peek().is_some() && draining.all(|node| self.can_use(node))
        };
        if may_lack_data && self.current_replicas().next().is_none() && !self.usable_replicas().any(is_moving)
        {
            Some(Outage::NoCurrentReplica)
        } else if self.needed_shards().is_some_and(|needed| shards < needed) {
            Some(Outage::TooFewShards)
        } else if is_below_minimum {
            Some(Outage::BelowMinimum)
        } else {
            (!self.state.membership().has_live_owner(self.group)).then_some(Outage::NoOwner)
        }
    }

    /// Explains `outage` in whole sentences, and names the nodes whose return would end it.
    pub fn explain(&self, outage: Outage) -> String {
        let Self { state, group, .. } = *self;
        let missing = |nodes: Vec<NodeId>| {
            let can_return =
                nodes.into_iter().filter(|it| !self.can_use(*it) && !state.membership().is_removed(*it));
            match can_return.map(|node| state.membership().node_name(node)).collect::<Vec<_>>() {
                names if names.is_empty() => "The missing nodes have left the cluster.".into(),
                names => format!("The group waits for {}.", listing("node", names)),
            }
        };
        let replicas = 0..group.replica_nodes.len();
        match outage {
            Outage::NoCurrentReplica => {
                let has_complete = replicas.clone().any(|index| self.is_complete(index));
                let needed = replicas.filter(|index| self.is_complete(*index) || !has_complete);
                let missing = missing(needed.flat_map(|index| self.replica_nodes(index)).collect());
                format!("No reachable replica has all its data. {missing}")
            }
            Outage::TooFewShards => {
                let nodes = (0..group.shard_nodes.len()).flat_map(|index| self.shard_nodes(index));
                format!("Too few of its shards are reachable. {}", missing(nodes.collect()))
            }
            Outage::BelowMinimum if group.is_unconfirmed => {
                "Too few of its nodes have returned with their devices since the recovery.".to_owned()
            }
            Outage::BelowMinimum => format!(
                "Writes need {} replicas, and can reach {}. {}",
                group.policy.min_replicas,
                self.writable_count(),
                missing(replicas.flat_map(|index| group.writable_nodes(index)).collect())
            ),
            Outage::NoOwner => "No node with a lease has taken it over.".to_owned(),
        }
    }
}
