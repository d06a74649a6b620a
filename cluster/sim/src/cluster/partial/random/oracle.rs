//! Decides from the faults and the placement alone which hosts the cluster must serve.

use std::collections::BTreeSet;

use ashlar_sim::NodeId;
use ashlar_state::{Group, Name, State};

use super::faults::Fault;
use crate::cluster::testbed::Testbed;

/// A set of nodes.
type Nodes = BTreeSet<NodeId>;

pub struct Oracle<'a> {
    bed: &'a Testbed,
    /// The state before the faults, in which every replica and shard was complete.
    state: &'a State,
    /// The sets of healthy nodes that all reach each other, and that include a majority of the voters.
    quorums: Vec<Nodes>,
    /// The nodes with a hung or slow device.
    without_storage: Nodes,
    is_one_node_hit: bool,
}

impl<'a> Oracle<'a> {
    pub fn new(bed: &'a Testbed, state: &'a State, voters: &Nodes, faults: &[Fault]) -> Self {
        let (mut healthy, mut without_storage, mut bad_links) = (Nodes::new(), Nodes::new(), Vec::new());
        healthy.extend(bed.members().iter().map(|machine| machine.id));
        for fault in faults {
            match *fault {
                Fault::Link { from, to, .. } => bad_links.push([from, to]),
                Fault::Device { node, .. } => drop(without_storage.insert(node)),
                // A slow state disk is no excuse.
                Fault::StateDisk { latency: Some(_), .. } => {}
                Fault::Reactor { node, .. } | Fault::StateDisk { node, .. } | Fault::Crash { node, .. } => {
                    healthy.remove(&node);
                }
            }
        }
        let subset = |mask: u32| -> Nodes {
            healthy.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1).map(|(_, it)| *it).collect()
        };
        let is_quorum = |nodes: &Nodes| {
            nodes.intersection(voters).count() > voters.len() / 2
                && !bad_links.iter().any(|ends| ends.iter().all(|end| nodes.contains(end)))
        };
        let quorums = (0..1 << healthy.len()).map(subset).filter(is_quorum).collect();
        let is_one_node_hit = bed.members().iter().any(|it| faults.iter().all(|fault| hits(fault, it.id)));
        Self { bed, state, quorums, without_storage, is_one_node_hit }
    }

    /// Returns true if `node` is healthy and reaches a quorum.
    pub fn has_quorum(&self, node: NodeId) -> bool {
        self.quorums.iter().any(|nodes| nodes.contains(&node))
    }

    /// Returns true if the reads and writes of `group` through `gateway` must complete.
    pub fn must_serve(&self, gateway: NodeId, group: &Name) -> bool {
        let state = self.state;
        let needed: Vec<Name> =
            state.catalog().dependencies(group).into_keys().chain([group.clone()]).collect();
        let suffices =
            |nodes| needed.iter().all(|name| self.has_enough(nodes, &state.catalog().groups()[name]));
        self.quorums.iter().any(|nodes| nodes.contains(&gateway) && suffices(nodes))
    }

    /// Returns true if `nodes` have enough healthy replicas and shards of `group`.
    fn has_enough(&self, nodes: &Nodes, group: &Group) -> bool {
        let count = |places: &[ashlar_state::NodeId]| {
            let machines = places.iter().filter_map(|node| self.bed.machine_of(*node));
            machines.filter(|it| nodes.contains(&it.id) && !self.without_storage.contains(&it.id)).count()
        };
        // With faults on both its nodes, either of 2 replicas may be the one that is left behind first.
        let replicas = if group.policy.replicas == 2 && self.is_one_node_hit { 1 } else { 2 };
        let shards = group.policy.erasure_code.map_or(0, |code| code.data().into());
        count(&group.replica_nodes().collect::<Vec<_>>()) >= replicas
            && count(&Vec::from_iter(group.shard_layout.copyset_nodes(0))) >= shards
    }
}

fn hits(fault: &Fault, victim: NodeId) -> bool {
    match *fault {
        Fault::Link { from, to, .. } => from == victim || to == victim,
        Fault::Reactor { node, .. }
        | Fault::Device { node, .. }
        | Fault::StateDisk { node, .. }
        | Fault::Crash { node, .. } => node == victim,
    }
}
