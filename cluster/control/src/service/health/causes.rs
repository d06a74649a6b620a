//! The warnings about faults: one for each cause, with a summary of its consequences.
//!
//! Nodes that are down, faulty devices and a lack of space come first, and claim the groups and the I/O whose state
//! they explain. The remaining faults get one warning for each distinct reason.

use std::collections::{BTreeMap, BTreeSet};

use super::dependencies::dependents_warning;
use super::redundancy::{Outage, Redundancy};
use super::symptoms::{io_warning, volumes_by_symptom};
use super::{
    CUT_OFF_WARNING, NO_LEASE_WARNING, has_failed_replicas, listing, node_health, own_health,
    placement_health, spreading_groups,
};
use crate::service::{IoSymptom, Live};
use ashlar_api::Health;
use ashlar_state::{Group, GroupId, Name, NodeId, State, Volume};

/// Maximum number of nodes that are down and get a warning of their own. More of them probably have one cause.
const NODE_WARNINGS_MAX: usize = 2;
/// Maximum number of warnings about the groups, and about the volumes, that no cause explains.
const REASONS_MAX: usize = 20;
/// Maximum number of reasons that the warning about a cause quotes for its unavailable groups.
const CLAIMED_REASONS_MAX: usize = 3;
/// A node with low space and less than this is full, in bytes: its groups cannot open their next segments.
const FULL_BYTES: u64 = 64 << 20;

/// The advice for a node that cannot be used although it has a lease.
const LEASE_REMEDY: &str = "the node still has its lease; check its links and its devices";

/// Removes what misleads without a quorum: no lease can begin or end then, and nodes that are down answer no probes.
pub fn omit_effects_of_lost_quorum(warnings: &mut Vec<String>) {
    warnings.retain(|warning| warning != NO_LEASE_WARNING && !warning.ends_with(CUT_OFF_WARNING));
    let remedy = sentences([String::new(), LEASE_REMEDY.to_owned()]);
    for warning in warnings {
        *warning = warning.replace(&remedy, "");
    }
}

/// Returns the warnings about nodes, devices, space, groups and I/O, and those that the nodes have reported.
pub(in crate::service) fn fault_warnings(state: &State, live: &Live) -> Vec<String> {
    let mut faults =
        Faults { state, live, warnings: Vec::new(), affected: BTreeSet::new(), blocked: BTreeSet::new() };
    let mut symptoms = volumes_by_symptom(state, live);
    faults.add_nodes();
    faults.add_devices();
    faults.add_space(&mut symptoms);
    faults.add_groups();
    if node_health(state, live) == Health::Unavailable
        && let Some(dependents) = dependents_warning(state, live)
    {
        match faults.warnings.as_mut_slice() {
            [cause] => *cause = format!("{cause}. The {dependents}"),
            _ => faults.warnings.push(dependents),
        }
    }
    faults.add_volumes();
    faults.add_symptoms(symptoms);
    let reported =
        live.warnings.iter().filter(|warning| !live.unknown.values().any(|cause| cause == *warning));
    faults.warnings.extend(live.impairments.iter().chain(reported).cloned());
    faults.warnings
}

/// The groups that a cause affects.
#[derive(Default)]
struct Consequences<'a> {
    unavailable: BTreeMap<&'a Name, &'a Group>,
    degraded: BTreeMap<&'a Name, &'a Group>,
}

struct Faults<'a> {
    state: &'a State,
    live: &'a Live,
    warnings: Vec<String>,
    /// The groups that a warning lists as degraded or unavailable.
    affected: BTreeSet<GroupId>,
    /// The groups whose outage a warning explains.
    blocked: BTreeSet<GroupId>,
}

/// Joins the parts of a warning into sentences.
fn sentences(parts: impl IntoIterator<Item = String>) -> String {
    let parts = parts.into_iter().enumerate().map(|(index, mut part)| {
        if let Some(first) = part.get_mut(..1).filter(|_| index > 0) {
            first.make_ascii_uppercase();
        }
        part
    });
    parts.collect::<Vec<_>>().join(". ")
}

/// Formats groups as the subject of a sentence, as in `groups a, b are`.
fn groups_are(names: &[&Name]) -> String {
    format!("{} {}", listing("group", names), if names.len() == 1 { "is" } else { "are" })
}

fn volume_listing(volumes: &[&Volume]) -> String {
    listing("volume", volumes.iter().map(|volume| &volume.name))
}

impl<'a> Faults<'a> {
    /// Claims the groups whose state a fault of `nodes`, or only of their storage, explains.
    fn claim(&mut self, nodes: &[NodeId], is_storage: bool) -> Consequences<'a> {
        let (state, live, mut found) = (self.state, self.live, Consequences::default());
        for &node in nodes {
            let owned = state
                .catalog()
                .groups_of(node)
                .filter(|(name, _)| !is_storage || state.catalog().has_log_volume(name));
            for (name, group) in state.catalog().stored_groups_of(node).chain(owned) {
                let (health, placement) =
                    (own_health(state, live, name, group), placement_health(state, live, name, group));
                let depends_on_node = group.owner == node && (!is_storage || !group.spans_nodes());
                if health == Health::Unavailable && (placement == Health::Unavailable || depends_on_node) {
                    found.unavailable.insert(name, group);
                    self.blocked.insert(group.id);
                } else if health == Health::Degraded || placement == Health::Degraded {
                    found.degraded.insert(name, group);
                } else {
                    continue;
                }
                self.affected.insert(group.id);
            }
        }
        found
    }

    /// Formats the distinct reasons that the owners of the unavailable `groups` report, each with one group. The rarest
    /// come first, because they are the most likely to have a second cause.
    fn reported_reasons(&self, groups: &BTreeMap<&Name, &Group>) -> String {
        let mut by_reason = BTreeMap::<&String, (usize, &Name)>::new();
        for (name, group) in groups {
            if let Some(reason) = self.live.storage.unavailable.get(&group.id) {
                by_reason.entry(reason).or_insert((0, *name)).0 += 1;
            }
        }
        let mut reasons: Vec<_> = by_reason.into_iter().collect();
        reasons.sort_by_key(|(_, rank)| *rank);
        match reasons.as_slice() {
            [] => String::new(),
            [(reason, _)] if groups.len() == 1 => format!(": {reason}"),
            all => {
                let listed = all.iter().take(CLAIMED_REASONS_MAX);
                let listed: Vec<_> = listed.map(|(reason, (_, name))| format!("{name}: {reason}")).collect();
                format!(" ({})", listed.join("; "))
            }
        }
    }

    fn describe(&self, consequences: &Consequences<'_>) -> Vec<String> {
        let (state, live, mut parts) = (self.state, self.live, Vec::new());
        let names: Vec<_> = consequences.unavailable.keys().copied().collect();
        if !names.is_empty() {
            let reason = self.reported_reasons(&consequences.unavailable);
            parts.push(format!("{} unavailable{reason}", groups_are(&names)));
            let volumes = names.iter().flat_map(|name| state.catalog().volumes_of(name));
            let closed: Vec<_> = volumes
                .filter(|it| live.faults.contains_key(&it.id) && state.catalog().is_listed(it))
                .collect();
            parts.extend(
                (!closed.is_empty()).then(|| format!("{} cannot be served", volume_listing(&closed))),
            );
        }
        let names: Vec<_> = consequences.degraded.keys().copied().collect();
        let has_one_copy = |it: &&&Group| {
            it.spans_nodes()
                && it.policy.min_replicas == 1
                && state.placer().working_replicas(it).count_ones() == 1
        };
        let single = match consequences.degraded.values().filter(has_one_copy).count() {
            0 => String::new(),
            single => format!(" (writing a single copy: {single})"),
        };
        parts.extend((!names.is_empty()).then(|| format!("{} degraded{single}", groups_are(&names))));
        parts
    }

    fn add_nodes(&mut self) {
        let (state, live) = (self.state, self.live);
        let has_faulty_device =
            |node| state.devices().of_node(node).any(|it| it.is_open() && live.device_fault(it).is_some());
        let is_down = |node: &NodeId| {
            live.unknown.contains_key(node)
                || has_failed_replicas(state, live, *node) && !has_faulty_device(*node)
        };
        let down: Vec<_> = state.membership().nodes().keys().copied().filter(is_down).collect();
        let is_local_fault = live.unknown.len() > 1
            && live.unknown.values().all(|it| Some(it) == live.unknown.get(&state.local_node()));
        let together = if down.len() > NODE_WARNINGS_MAX || is_local_fault { down.len() } else { 1 };
        for nodes in down.chunks(together) {
            let (node, name) = (nodes[0], state.membership().node_name(nodes[0]));
            let cause = live.unknown.get(&node).cloned();
            let mut cause = cause.unwrap_or_else(|| format!("the replicas on node {name} cannot be used"));
            if nodes.len() > 1 {
                let names = listing("node", nodes.iter().map(|node| state.membership().node_name(*node)));
                cause = format!("{names} cannot be used; for example, {cause}");
            }
            let consequences = self.claim(nodes, false);
            let mut parts = vec![cause];
            parts.extend(self.describe(&consequences));
            let others =
                nodes.iter().filter(|it| **it != state.local_node() && live.unknown.contains_key(*it));
            parts
                .extend(others.filter_map(|node| stale_access_warning(state, *node)).take(NODE_WARNINGS_MAX));
            if state.membership().nodes().len() > 1 {
                parts.push(self.node_remedy(nodes, &consequences));
            }
            self.warnings.push(sentences(parts));
        }
    }

    fn node_remedy(&self, nodes: &[NodeId], consequences: &Consequences<'_>) -> String {
        let (state, live) = (self.state, self.live);
        // Neither a lower minimum nor the removal of a node brings such data back.
        let unreadable =
            consequences.unavailable.iter().filter(|it| it.1.spans_nodes()).find_map(|(name, group)| {
                let redundancy = Redundancy::of(state, live, group);
                redundancy
                    .outage()
                    .filter(|it| matches!(it, Outage::NoCurrentReplica | Outage::TooFewShards))?;
                Some(format!("group {name} cannot be read: {}", redundancy.explain_outage(name)?))
            });
        if let Some(unreadable) = unreadable {
            return unreadable;
        }
        let &[node] = nodes else { return "restore the nodes and the network between them".to_owned() };
        let record = &state.membership().nodes()[&node];
        let name = &record.name;
        if record.abandoned && consequences.unavailable.values().any(|it| it.spans_nodes()) {
            "a group gets a new replica only while it has its minimum; see `ashlar group set --min-replicas`"
                .into()
        } else if record.abandoned {
            "add a storage node in another failure domain to take its place".into()
        } else if record.removed {
            format!("if its data is lost for good, run `ashlar node remove --force {name}`")
        } else if live.is_replaced(node) {
            format!(
                "node {name} is lost, and no data depends on it any more. Restore it, or run `ashlar node remove {name}`"
            )
        } else if record.maintenance_until_ms.is_some() {
            format!("the node is in maintenance; when it is back, run `ashlar node maintenance {name} --end`")
        } else if consequences.unavailable.values().any(|it| !it.spans_nodes()) {
            format!("restore node {name}: no other node has all that data")
        } else if live.healing.as_ref().is_some_and(|leader| leader.lost_in_ms.contains_key(&node)) {
            format!("the node is down; {}", live.outlook(node))
        } else if state.membership().incarnation_of(node).is_some() {
            LEASE_REMEDY.into()
        } else {
            format!(
                "restore the node and its devices; if it is lost for good, run `ashlar node remove --force {name}`"
            )
        }
    }

    fn add_devices(&mut self) {
        let (state, live, mut seen) = (self.state, self.live, BTreeSet::new());
        for device in state.devices().all().values().filter(|device| device.is_open()) {
            // If a failed device has gone missing since, the current fault has the remedy that still applies.
            let Some(fault) =
                live.storage.faults.get(&device.id).map(|it| &it.cause).or(device.failure.as_ref())
            else {
                continue;
            };
            let node = match state.membership().nodes().len() {
                1 => String::new(),
                _ => format!("node {}: ", state.membership().node_name(device.node)),
            };
            let mut parts = vec![format!("{node}device {} cannot be used: {fault}", device.path)];
            // The report does not tell which device of a node has the data of a group.
            if seen.insert(device.node) && !live.unknown.contains_key(&device.node) {
                let consequences = self.claim(&[device.node], true);
                parts.extend(self.describe(&consequences));
                let unchecked = state.groups_with_unchecked_cuts(device.node);
                if !consequences.unavailable.is_empty() {
                    parts.push("reconnect the device, if that is possible".into());
                } else if !unchecked.is_empty() {
                    parts.push(format!(
                        "the node takes no writes for {}, because the device may have writes that the other \
                         replicas lack. Reconnect it, or if it is lost for good, run `ashlar device remove {} --force`",
                        listing("group", &unchecked),
                        device.id
                    ));
                } else if !consequences.degraded.is_empty() {
                    parts.push("reconnect the device, or add another: `ashlar device add PATH`".into());
                }
            }
            self.warnings.push(sentences(parts));
        }
    }

    fn add_space(&mut self, symptoms: &mut BTreeMap<IoSymptom, Vec<&Volume>>) {
        let (state, storage) = (self.state, &self.live.storage);
        let Some(percent) = storage.low_space_percent else { return };
        let low = &storage.low_space_nodes;
        let place = match state.membership().nodes().len() > 1 && !low.is_empty() {
            true => {
                format!(" on {}", listing("node", low.iter().map(|node| state.membership().node_name(*node))))
            }
            false => String::new(),
        };
        let mut parts = vec![format!("space is low{place}: {percent} % of the capacity is free")];
        parts.push(match symptoms.remove(&IoSymptom::NoSpace) {
            Some(volumes) => format!("writes to {} fail for lack of space", volume_listing(&volumes)),
            None => "writes to thin volumes fail when the pool is full".into(),
        });
        let is_full = |node: &NodeId| storage.free_bytes.get(node).is_some_and(|bytes| *bytes < FULL_BYTES);
        let earlier = self.affected.clone();
        let mut consequences = self.claim(&low.iter().copied().filter(is_full).collect::<Vec<_>>(), true);
        consequences.unavailable.retain(|_, group| !earlier.contains(&group.id));
        consequences.degraded.retain(|_, group| !earlier.contains(&group.id));
        parts.extend(self.describe(&consequences));
        parts.push(
            "add a device with `ashlar device add PATH`, or delete unused snapshots and volumes".into(),
        );
        self.warnings.push(sentences(parts));
    }

    fn add_groups(&mut self) {
        let (state, live, storage) = (self.state, self.live, &self.live.storage);
        if storage.is_incomplete && !live.unknown.contains_key(&state.local_node()) {
            self.warnings
                .push("the storage engine did not report its state: the health of groups is unknown".into());
        }
        let spreading: BTreeSet<_> = spreading_groups(state).collect();
        if !spreading.is_empty() {
            self.warnings.push(format!(
                "the data of {} is still being copied into the new failure domain. One failure can cost several \
                 replicas until that has ended",
                listing("group", &spreading)
            ));
        }

        let mut unavailable = BTreeMap::<_, Vec<_>>::new();
        for (id, reason) in &storage.unavailable {
            if let Some((name, _)) = state.catalog().group_by_id(*id).filter(|_| self.blocked.insert(*id)) {
                unavailable.entry(reason).or_default().push(name);
            }
        }
        let warnings = unavailable.into_iter().map(|(reason, mut names)| {
            names.sort();
            format!("{} unavailable: {reason}", groups_are(&names))
        });
        self.add_bounded(warnings.collect(), "groups are unavailable; see `ashlar group list`");

        let mut degraded = BTreeMap::<_, (Vec<_>, u64)>::new();
        for (id, bytes) in &storage.degraded {
            let Some((name, group)) = state.catalog().group_by_id(*id) else { continue };
            if self.affected.contains(id) || self.blocked.contains(id) || spreading.contains(name) {
                continue;
            }
            let outlook = match (group.spans_nodes(), bytes) {
                (true, 0) => None,
                (true, _) if storage.rebuilds.contains_key(id) => Some("They are being rebuilt"),
                (true, _) => Some("They are rebuilt while the replica nodes have free space"),
                (false, _) => Some("Reconnect the missing device, or add another: `ashlar device add PATH`"),
            };
            let (names, sum) = degraded.entry(outlook).or_default();
            names.push(name);
            *sum = sum.saturating_add(*bytes);
        }
        for (outlook, (mut names, bytes)) in degraded {
            names.sort();
            let reason = outlook.map_or_else(
                || "a replica does not receive the writes".to_owned(),
                |outlook| format!("{} MiB lack a replica or a shard. {outlook}", bytes.div_ceil(1 << 20)),
            );
            self.warnings.push(format!("{} degraded: {reason}", groups_are(&names)));
        }
    }

    fn add_volumes(&mut self) {
        let (state, live, mut by_fault) = (self.state, self.live, BTreeMap::<_, Vec<_>>::new());
        for (id, fault) in &live.faults {
            let is_explained =
                |it: &&Volume| it.backing.is_log() && self.blocked.contains(&self.group_of(it));
            if let Some(volume) = state.catalog().volumes().get(id).filter(|it| !is_explained(it)) {
                by_fault.entry(fault).or_default().push(volume);
            }
        }
        let warnings = by_fault.into_iter().map(|(fault, mut volumes)| {
            volumes.sort_by(|a, b| a.name.cmp(&b.name));
            format!("{} cannot be served: {fault}", volume_listing(&volumes))
        });
        self.add_bounded(warnings.collect(), "volumes cannot be served; see `ashlar volume list`");
    }

    fn add_symptoms(&mut self, symptoms: BTreeMap<IoSymptom, Vec<&Volume>>) {
        let (state, live) = (self.state, self.live);
        for (symptom, mut volumes) in symptoms.into_iter().rev() {
            // A failover disturbs the I/O of a degraded group, but does not stop it.
            let has_ended = symptom < IoSymptom::Stuck;
            volumes.retain(|volume| {
                let needed = state.catalog().dependencies(&volume.group()).into_keys();
                let mut groups =
                    needed.map(|name| state.catalog().groups()[&name].id).chain([self.group_of(volume)]);
                !groups.any(|id| self.blocked.contains(&id) || has_ended && self.affected.contains(&id))
            });
            let Some((first, others)) = volumes.split_first() else { continue };
            let others =
                (!others.is_empty()).then(|| format!("this also affects {}", volume_listing(others)));
            self.warnings.push(sentences(io_warning(state, live, first).into_iter().chain(others)));
        }
    }

    fn group_of(&self, volume: &Volume) -> GroupId {
        self.state.catalog().groups()[&volume.group()].id
    }

    fn add_bounded(&mut self, warnings: Vec<String>, rest: &str) {
        let has_more = warnings.len() > REASONS_MAX;
        self.warnings.extend(warnings.into_iter().take(REASONS_MAX));
        self.warnings.extend(has_more.then(|| format!("further {rest}")));
    }
}

/// Returns a warning if `node`, which does not answer, may be serving hosts by an outdated state.
fn stale_access_warning(state: &State, node: NodeId) -> Option<String> {
    let gateway = state.membership().gateways().find(|gateway| gateway.node_id == node)?;
    let mut bound = state.catalog().groups_of(node).filter(|(_, group)| !group.has_lanes());
    bound.next().map(|_| {
        format!(
            "node {} may not have the latest access rules: if it is running, it still serves its own volumes to \
             hosts whose access has been revoked since it was last reachable",
            gateway.name
        )
    })
}
