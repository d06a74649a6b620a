//! Single points of failure: the nodes whose loss alone would make data unavailable.
//!
//! They do not affect the health, because most are deliberate. Finding them takes time in proportion to the number
//! of groups, so the control reactor must not do it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Redundancy, listing};
use crate::service::{ClusterStatus, Live};
use ashlar_api::RiskView;
use ashlar_state::{Dependency, Group, Name, NodeId, State};

/// How a group depends on one node, from the most to the least severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    LastCurrentReplica,
    LastShards,
    OneReplica,
    OneNode,
    NotLogStructured,
    Base,
    BlockStore,
    MasterKey,
    Minimum,
}

impl Exposure {
    /// Returns what the node has, to be followed by the names of groups.
    fn subject(self) -> &'static str {
        match self {
            Self::LastCurrentReplica => "the only current replica of",
            Self::LastShards => "indispensable shards of",
            Self::OneReplica => "the only replica of",
            Self::OneNode => "all replicas of",
            Self::NotLogStructured => "the pass-through, memory or null volumes of",
            Self::Base => "the inherited blocks of",
            Self::BlockStore => "the deduplicated blocks of",
            Self::MasterKey => "the only replica with the master key of",
            Self::Minimum => "a replica that is needed for writes to",
        }
    }

    /// Returns the consequence of the node's loss.
    fn risk(self) -> &'static str {
        match self {
            Self::LastCurrentReplica => "no complete replica is left",
            Self::LastShards => "too few complete shards are left",
            Self::OneReplica | Self::OneNode | Self::NotLogStructured => "all its data is on this node",
            Self::Base => "the blocks that its clones inherit become unreadable",
            Self::BlockStore => "its deduplicated blocks become unreadable",
            Self::MasterKey => "no other replica node has its master key",
            Self::Minimum => "writes wait until a replica has been replaced",
        }
    }
}

/// The nodes that a group cannot do without, each with the most severe reason.
type Exposures = BTreeMap<NodeId, Exposure>;

fn own_exposures(state: &State, live: &Live, name: &Name, group: &Group) -> Exposures {
    if group.is_only_on(group.owner) {
        let exposure = match group.policy.replicas {
            _ if !state.catalog().has_log_volume(name) => Exposure::NotLogStructured,
            1 => Exposure::OneReplica,
            _ => Exposure::OneNode,
        };
        return [(group.owner, exposure)].into();
    }
    let redundancy = Redundancy::of(state, live, group);
    let mut found = Vec::new();
    for copyset in group.layout.copyset_masks() {
        let current: Vec<_> = redundancy.current_stores(copyset).collect();
        let Some(first) = current.first() else { continue };
        let is_single = group.policy.replicas == 1;
        let exposure = if is_single { Exposure::OneReplica } else { Exposure::LastCurrentReplica };
        // After a change of the failure domain, one node may still have a part of each replica.
        let has_all =
            |node: &NodeId| current.iter().all(|it| redundancy.data_nodes(it).any(|it| it == *node));
        found.extend(redundancy.data_nodes(first).filter(has_all).map(|node| (node, exposure)));
    }
    for copyset in group.shard_layout.copyset_masks() {
        let current: Vec<_> = redundancy.current_shards(copyset).collect();
        let Some(spare) = redundancy.needed_shards().and_then(|needed| current.len().checked_sub(needed))
        else {
            continue;
        };
        // After a change of the failure domain, one node may still have a part of several shards.
        let nodes_of = |store| group.shard_layout.data_nodes(store);
        let has_too_many =
            |node: &NodeId| current.iter().filter(|it| nodes_of(it).any(|it| it == *node)).count() > spare;
        found.extend(
            current
                .iter()
                .flat_map(|it| nodes_of(it))
                .filter(has_too_many)
                .map(|node| (node, Exposure::LastShards)),
        );
    }
    let first_copyset = group.layout.copyset_masks().next().unwrap_or(0);
    let owners = redundancy.usable_stores(first_copyset).map(|store| store.node);
    if let [node] = owners.filter(|node| state.master_keys().can_open(*node, group)).collect::<Vec<_>>()[..]
        && group.is_encrypted()
    {
        found.push((node, Exposure::MasterKey));
    }
    found.extend(redundancy.nodes_needed_for_writes().map(|node| (node, Exposure::Minimum)));
    // The last entry of a node wins.
    found.into_iter().rev().collect()
}

/// Returns the exposures of all groups that have any, including those through the groups that they need.
fn exposures<'a>(state: &'a State, live: &Live) -> Vec<(&'a Name, Exposures)> {
    let own =
        state.catalog().groups().iter().map(|(name, group)| (name, own_exposures(state, live, name, group)));
    let own: BTreeMap<_, _> = own.collect();
    let with_dependencies = |(name, exposures): (&&'a Name, &Exposures)| {
        let mut all = exposures.clone();
        for (other, dependency) in state.catalog().dependencies(name) {
            let exposure = if dependency == Dependency::Base { Exposure::Base } else { Exposure::BlockStore };
            for node in own.get(&other).into_iter().flat_map(BTreeMap::keys) {
                all.entry(*node).and_modify(|it| *it = exposure.min(*it)).or_insert(exposure);
            }
        }
        (!all.is_empty()).then_some((*name, all))
    };
    own.iter().filter_map(with_dependencies).collect()
}

/// Returns the nodes that alone can relay the traffic of a faulty link, each with a description of one such link.
/// Nodes in maintenance are no alternative.
pub fn sole_relays(state: &State, live: &Live) -> BTreeMap<NodeId, String> {
    let is_up = |node: NodeId| state.membership().incarnation_of(node).is_some();
    let is_bad = |a, b| a == b || live.bad_links.contains(&(a, b)) || live.bad_links.contains(&(b, a));
    let sole_relay = |&(from, to): &(NodeId, NodeId)| {
        let nodes = state
            .membership()
            .nodes()
            .values()
            .filter(|it| is_up(it.node_id) && it.maintenance_until_ms.is_none());
        let mut relays = nodes.map(|it| it.node_id).filter(|node| !is_bad(from, *node) && !is_bad(*node, to));
        let relay = relays.next().filter(|_| relays.next().is_none())?;
        let [from, to] = [from.min(to), from.max(to)].map(|node| state.membership().node_name(node));
        Some((relay, format!("the only path between nodes {from} and {to}")))
    };
    live.bad_links.iter().filter(|(from, to)| is_up(*from) && is_up(*to)).filter_map(sole_relay).collect()
}

/// Returns the roles that the cluster cannot lose, each with the nodes that have it.
fn critical_roles(state: &State, live: &Live, cluster: Option<&ClusterStatus>) -> Vec<(String, Vec<NodeId>)> {
    let members =
        || state.membership().nodes().values().filter(|node| !node.removed).map(|node| node.node_id);
    if members().count() == 1 {
        return vec![("the only node".to_owned(), members().collect())];
    }
    let mut roles = Vec::new();
    if let Some(cluster) = cluster {
        let up: Vec<_> = cluster.working_voters(live).collect();
        if up.len() == cluster.majority() {
            roles.push(("a vote that the quorum needs".to_owned(), up));
        }
    }
    roles.extend(sole_relays(state, live).into_iter().map(|(node, path)| (path, vec![node])));
    let is_up = |node: &NodeId| state.membership().incarnation_of(*node).is_some();
    let gateways: Vec<_> = state.membership().gateways().map(|node| node.node_id).filter(is_up).collect();
    if gateways.len() == 1 {
        roles.push(("the only gateway that is up".to_owned(), gateways));
    }
    for key in state.master_keys().used() {
        let holders: Vec<_> =
            members().filter(|it| is_up(it) && state.master_keys().has_key(*it, Some(key))).collect();
        if holders.len() == 1 {
            roles.push((format!("the only available copy of master key {key}"), holders));
        }
    }
    roles
}

/// Returns one line for each kind of single point of failure, which names the first few nodes and groups. `live`
/// must cover all nodes, and `cluster` is `None` if the control task did not answer.
pub fn single_points_of_failure(state: &State, live: &Live, cluster: Option<&ClusterStatus>) -> Vec<String> {
    let mut kinds: BTreeMap<Exposure, (BTreeSet<NodeId>, BTreeSet<&Name>)> = BTreeMap::new();
    for (name, exposures) in exposures(state, live) {
        for (node, exposure) in exposures {
            let (nodes, groups) = kinds.entry(exposure).or_default();
            nodes.insert(node);
            groups.insert(name);
        }
    }
    let of_groups = kinds.into_iter().map(|(exposure, (nodes, groups))| {
        (format!("{} {}", exposure.subject(), listing("group", groups)), Vec::from_iter(nodes))
    });
    let line = |(subject, nodes): (String, Vec<NodeId>)| {
        format!(
            "{}: {subject}",
            listing("node", nodes.into_iter().map(|node| state.membership().node_name(node)))
        )
    };
    critical_roles(state, live, cluster).into_iter().chain(of_groups).map(line).collect()
}

/// Returns the groups that the loss of `node` would make unavailable, and a sentence for each role that the
/// cluster would lose.
pub(in crate::service) fn consequences_of_loss(
    state: &State,
    live: &Live,
    cluster: Option<&ClusterStatus>,
    node: NodeId,
) -> (Vec<RiskView>, Vec<String>) {
    let risk = |(name, exposures): (&Name, Exposures)| {
        let group = &state.catalog().groups()[name];
        let reason = exposures.get(&node)?.risk().to_owned();
        let replicas_left = Redundancy::of(state, live, group).current_count(Some(node)) as u8;
        Some(RiskView { group: name.to_string(), replicas_left, reason })
    };
    let roles = critical_roles(state, live, cluster).into_iter().filter(|(_, nodes)| nodes.contains(&node));
    let roles = roles.map(|(role, _)| format!("the cluster would lose {role}"));
    (exposures(state, live).into_iter().filter_map(risk).collect(), roles.collect())
}
