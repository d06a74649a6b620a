//! The findings of the cluster about faults: one for each cause, with a summary of its consequences.
//!
//! Nodes that are down, faulty devices and a lack of space come first, and claim the groups and the I/O whose state
//! they explain. The remaining faults get one finding for each distinct reason.

use std::collections::{BTreeMap, BTreeSet};

use super::dependencies::dependents_finding;
use super::devices::{device_finding, undrained_finding};
use super::groups::{
    closed_volume_finding, decision_finding, degraded_finding, is_rebuilding, outage_finding,
    undersized_finding,
};
use super::nodes::{self, is_node_down, node_listing};
use super::space::space_findings;
use super::symptoms::{io_finding, volumes_by_symptom};
use super::{listing, own_health, placement_health, sentence};
use crate::service::{ClusterStatus, IoSymptom, Live};
use ashlar_api::codes::{self, cluster};
use ashlar_api::{Definition, Finding, Health, Severity};
use ashlar_state::{Group, GroupId, Name, NodeId, State, Volume};

/// Maximum number of nodes that are down and get a finding of their own. More of them probably have one cause.
const NODE_FINDINGS_MAX: usize = 2;
/// Maximum number of reasons that the finding about a cause quotes for its unavailable groups.
const CLAIMED_REASONS_MAX: usize = 3;
/// A node with low space and less than this is full, in bytes: its groups cannot open their next segments.
const FULL_BYTES: u64 = 64 << 20;

/// The findings with which a node itself explains why it has no lease or no complete report, the most specific first.
static SELF_DIAGNOSES: &[&Definition] =
    &[&codes::node::REACTOR_HUNG, &codes::node::NODE_CUT_OFF, &codes::node::NODE_WITHOUT_LEASE];
/// The findings that mislead without a quorum: no lease can begin then, and nodes that are down answer no probes.
static EFFECTS_OF_NO_QUORUM: &[&Definition] =
    &[&codes::node::NODE_WITHOUT_LEASE, &codes::node::NODE_CUT_OFF, &codes::node::LINK_DOWN];

/// Returns the findings about the quorum, nodes, devices, space, groups and I/O, and those that the nodes have reported.
/// `status` is `None` if the control task did not answer.
pub(in crate::service) fn fault_findings(
    state: &State,
    live: &Live,
    status: Option<&ClusterStatus>,
) -> Vec<Finding> {
    let mut faults = Faults {
        state,
        live,
        findings: Vec::new(),
        // Several nodes can make the same finding, such as that about a target.
        reported: Vec::from_iter(BTreeSet::from_iter(&live.findings).into_iter().cloned()),
        affected: BTreeSet::new(),
        blocked: BTreeSet::new(),
    };
    let mut symptoms = volumes_by_symptom(state, live);
    faults.add_nodes();
    faults.add_devices();
    faults.add_space(&mut symptoms);
    faults.add_unavailable_groups();
    faults.add_dependents();
    faults.add_degraded_groups();
    faults.add_volumes();
    faults.add_misplaced_groups();
    faults.add_symptoms(symptoms);
    let mut findings = faults.findings;
    findings.extend(status.and_then(|status| nodes::stalled_quorum_finding(state, live, status)));
    findings.extend(faults.reported);
    // Their remedies are commands, which need a quorum.
    if !live.lacks_quorum && state.membership().nodes().len() > 1 {
        findings.extend(nodes::membership_findings(state, live));
    }
    findings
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
    findings: Vec<Finding>,
    /// The nodes' own findings, except those that have moved to `findings` as a cause.
    reported: Vec<Finding>,
    /// The groups that a finding lists as degraded or unavailable.
    affected: BTreeSet<GroupId>,
    /// The groups whose outage a finding explains.
    blocked: BTreeSet<GroupId>,
}

/// Formats a sentence such as `Groups a, b are degraded.`
fn groups_are(groups: &BTreeMap<&Name, &Group>, condition: &str) -> String {
    let verb = if groups.len() == 1 { "is" } else { "are" };
    sentence(&format!("{} {verb} {condition}", listing("group", groups.keys())))
}

fn volume_listing(volumes: &[&Volume]) -> String {
    listing("volume", volumes.iter().map(|volume| &volume.name))
}

/// Makes the finding about one object stand for the `others` too.
fn with_others(
    finding: Finding,
    noun: &str,
    others: impl ExactSizeIterator<Item: std::fmt::Display>,
) -> Finding {
    match others.len() {
        0 => finding,
        _ => finding.impact(format!("The same holds for {}.", listing(noun, others))),
    }
}

impl<'a> Faults<'a> {
    /// Claims the groups whose state a fault of `nodes`, or only of their storage, explains.
    fn claim(&mut self, nodes: &[NodeId], is_storage: bool) -> Consequences<'a> {
        let Self { state, live, .. } = *self;
        let mut found = Consequences::default();
        for &node in nodes {
            let owned = state
                .catalog()
                .groups_of(node)
                .filter(|(name, _)| !is_storage || state.catalog().has_log_volume(name));
            for (name, group) in state.catalog().stored_groups_of(node).chain(owned) {
                let health = own_health(state, live, name, group);
                let placement = placement_health(state, live, name, group);
                let depends_on_node = group.owner == node && (!is_storage || !group.can_fail_over());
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
    fn reported_reasons(&self, groups: &BTreeMap<&Name, &Group>) -> Vec<String> {
        let mut by_reason = BTreeMap::<&String, (usize, &Name)>::new();
        for (name, group) in groups {
            if let Some(fault) = self.live.storage.unavailable.get(&group.id) {
                by_reason.entry(&fault.detail).or_insert((0, *name)).0 += 1;
            }
        }
        let mut reasons: Vec<_> = by_reason.into_iter().collect();
        reasons.sort_by_key(|(_, rank)| *rank);
        reasons.truncate(CLAIMED_REASONS_MAX);
        reasons.into_iter().map(|(reason, (_, name))| format!("Group {name}: {}", sentence(reason))).collect()
    }

    /// Adds the finding about a cause, with the impact and at least the severity of its consequences.
    fn add_cause(&mut self, mut finding: Finding, Consequences { unavailable, degraded }: Consequences<'_>) {
        let Self { state, live, .. } = *self;
        if !unavailable.is_empty() {
            finding = finding.at_least(Severity::Unavailable).impact(groups_are(&unavailable, "unavailable"));
            finding.impact.extend(self.reported_reasons(&unavailable));
            let volumes = unavailable.keys().flat_map(|name| state.catalog().volumes_of(name));
            let closed: Vec<_> = volumes
                .filter(|it| live.faults.contains_key(&it.id) && state.catalog().is_listed(it))
                .collect();
            if !closed.is_empty() {
                finding = finding.impact(sentence(&format!("{} cannot be served", volume_listing(&closed))));
            }
        }
        if !degraded.is_empty() {
            finding = finding.at_least(Severity::Degraded).impact(groups_are(&degraded, "degraded"));
        }
        let mut single = degraded;
        single.retain(|_, group| writes_single_copy(state, group));
        finding.impact.extend((!single.is_empty()).then(|| groups_are(&single, "writing a single copy")));
        self.findings.push(finding);
    }

    /// Adds `finding` as the cause of everything that follows from the absence of `down`.
    fn add_absence(&mut self, mut finding: Finding, down: &[NodeId]) {
        let Self { state, live, .. } = *self;
        let silent = down.iter().filter(|it| **it != state.local_node() && live.unknown.contains_key(*it));
        finding
            .impact
            .extend(silent.filter_map(|node| nodes::stale_access(state, *node)).take(NODE_FINDINGS_MAX));
        let consequences = self.claim(down, false);
        self.add_cause(finding.at_least(Severity::Degraded), consequences);
    }

    fn add_nodes(&mut self) {
        let Self { state, live, .. } = *self;
        let all = || state.membership().nodes().keys().copied();
        if live.lacks_quorum {
            self.reported.retain(|finding| !EFFECTS_OF_NO_QUORUM.iter().any(|effect| finding.is(effect)));
            // The leases of all nodes that this node can reach expire too.
            return self.add_absence(nodes::no_quorum_finding(state, live), &all().collect::<Vec<_>>());
        }
        // The leader's report can be older or newer than the state.
        let is_replaced =
            |node: NodeId| live.is_replaced(node) && state.catalog().usage_of(node).volumes == 0;
        let down = all().filter(|node| is_node_down(state, live, *node) && !is_replaced(*node));
        let (abandoned, mut down): (Vec<_>, Vec<_>) =
            down.partition(|it| state.membership().nodes()[it].abandoned);
        let is_only = down.len() == 1;
        down.retain(|node| !self.add_self_diagnosis(*node));
        if down.len() > 1
            && down.contains(&state.local_node())
            && all().all(|it| live.unknown.contains_key(&it))
        {
            // The local node has failed to ask the others.
            self.add_absence(nodes::down_finding(state, live, state.local_node(), false), &down);
        } else if down.len() > NODE_FINDINGS_MAX {
            let cause = sentence(&format!("{} are down or unreachable", node_listing(state, &down)));
            self.add_absence(Finding::of_cluster(&cluster::MANY_NODES_DOWN, cause), &down);
        } else {
            for node in down {
                self.add_absence(nodes::down_finding(state, live, node, is_only), &[node]);
            }
        }
        abandoned.into_iter().for_each(|node| self.add_abandoned_node(node));
    }

    /// Adds the finding with which `node` explains its own outage. Returns false if there is none.
    fn add_self_diagnosis(&mut self, node: NodeId) -> bool {
        let name = self.state.membership().node_name(node);
        let position =
            |code: &&Definition| self.reported.iter().position(|it| it.is(code) && it.subject.name == name);
        let Some(index) = SELF_DIAGNOSES.iter().find_map(position) else { return false };
        let finding = self.reported.remove(index);
        self.add_absence(finding, &[node]);
        true
    }

    fn add_abandoned_node(&mut self, node: NodeId) {
        let Self { state, live, .. } = *self;
        let explained = self.blocked.clone();
        let Consequences { unavailable, degraded } = self.claim(&[node], false);
        // A new node does not help these groups, and the removed node cannot return.
        let unexplained = unavailable.into_iter().filter(|(_, group)| !explained.contains(&group.id));
        self.findings.extend(unexplained.map(|(name, group)| outage_finding(state, live, name, group)));
        if !degraded.is_empty() {
            let name = state.membership().node_name(node);
            let cause = format!("Node {name} was removed, and some of its replicas have no new node.");
            let finding = Finding::new(&cluster::NODE_NOT_REPLACED, name, cause);
            self.add_cause(finding, Consequences { degraded, ..Consequences::default() });
        }
    }

    fn add_devices(&mut self) {
        let Self { state, live, .. } = *self;
        for node in state.membership().nodes().keys().copied().filter(|node| !live.is_replaced(*node)) {
            let devices = || state.devices().of_node(node).filter(|device| device.is_open());
            // The report does not tell which device of a node has the data of a group, so the first claims all.
            let mut is_claimed = is_node_down(state, live, node);
            if !is_claimed {
                self.findings.extend(devices().filter_map(|device| undrained_finding(state, live, device)));
            }
            for finding in devices().filter_map(|device| device_finding(state, live, device)) {
                let consequences =
                    if is_claimed { Consequences::default() } else { self.claim(&[node], true) };
                is_claimed = true;
                self.add_cause(finding, consequences);
            }
            let lacking = state
                .catalog()
                .store_classes(node)
                .find(|class| !devices().any(|it| class.includes(it.class)));
            let has_none = devices().next().is_none() && state.catalog().stored_group_count(node) > 0;
            if !is_claimed && (has_none || lacking.is_some()) {
                let of_class = lacking
                    .filter(|_| !has_none)
                    .map(|class| format!(" of class {class}"))
                    .unwrap_or_default();
                let name = state.membership().node_name(node);
                let cause = format!("Node {name} has no device{of_class} for its replicas.");
                let consequences = self.claim(&[node], true);
                self.add_cause(Finding::new(&cluster::NODE_WITHOUT_DEVICES, name, cause), consequences);
            }
        }
    }

    fn add_space(&mut self, symptoms: &mut BTreeMap<IoSymptom, Vec<&Volume>>) {
        let Self { state, live, .. } = *self;
        for (node, mut finding) in space_findings(state, live) {
            let class = live.storage.pools[&node].class;
            let is_stored_here = |it: &mut &Volume| {
                let group = &state.catalog().groups()[&it.group()];
                it.backing.is_log() && group.is_stored_on(node) && group.class_on(node).overlaps(class)
            };
            let failing: Vec<_> =
                symptoms.entry(IoSymptom::NoSpace).or_default().extract_if(.., is_stored_here).collect();
            if !failing.is_empty() {
                let impact = format!("Writes to {} fail for lack of space.", volume_listing(&failing));
                finding = finding.at_least(Severity::Unavailable).impact(impact);
            }
            let mut consequences = Consequences::default();
            if live.storage.free_bytes(node, class).is_some_and(|bytes| bytes < FULL_BYTES) {
                let affected = self.affected.clone();
                let blocked = self.blocked.clone();
                consequences = self.claim(&[node], true);
                consequences.unavailable.retain(|_, group| !blocked.contains(&group.id));
                consequences.degraded.retain(|_, group| !affected.contains(&group.id));
            }
            self.add_cause(finding, consequences);
        }
    }

    fn add_misplaced_groups(&mut self) {
        let mut groups = self.state.catalog().misplaced_groups();
        let Some(finding) =
            groups.next().and_then(|(name, group)| super::groups::misplaced_finding(self.state, name, group))
        else {
            return;
        };
        self.findings.push(with_others(
            finding,
            "group",
            Vec::from_iter(groups.map(|(name, _)| name)).into_iter(),
        ));
    }

    fn add_unavailable_groups(&mut self) {
        let Self { state, live, .. } = *self;
        // An owner has its own findings about corruption, and the groups of an abandoned node were added with that node.
        let key = |it: &Finding| (it.code.clone(), it.subject.clone());
        let listed: BTreeSet<_> = self.findings.iter().chain(&self.reported).map(key).collect();
        let mut by_reason = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (id, reason) in &live.storage.unavailable {
            let Some((name, group)) = state.catalog().group_by_id(*id) else { continue };
            let is_unclaimed = self.blocked.insert(*id);
            if let Some(finding) = decision_finding(state, live, name, group) {
                self.findings.extend(Some(finding).filter(|it| !listed.contains(&key(it))));
                continue;
            }
            // `upkeep` has the finding about a missing key.
            if is_unclaimed && state.master_keys().can_open(group.owner, group) {
                by_reason.entry(reason).or_default().insert(name, group);
            }
        }
        for mut groups in by_reason.into_values() {
            let (name, group) = groups.pop_first().expect("each reason has a group");
            self.findings.push(with_others(outage_finding(state, live, name, group), "group", groups.keys()));
        }
    }

    fn add_dependents(&mut self) {
        if self.blocked.is_empty() {
            return;
        }
        let Some(dependents) = dependents_finding(self.state, self.live) else { return };
        match self.findings.as_mut_slice() {
            [cause] if cause.severity == Severity::Unavailable => cause.impact.push(dependents.cause),
            _ => self.findings.push(dependents),
        }
    }

    fn add_degraded_groups(&mut self) {
        let Self { state, live, .. } = *self;
        let storage = &live.storage;
        let reported = storage.degraded.keys().filter_map(|id| state.catalog().group_by_id(*id));
        let spreading = state.catalog().moving_groups().filter(|(_, group)| group.is_spreading());
        let mut by_reason = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (name, group) in reported.chain(spreading) {
            if !self.affected.contains(&group.id) && !self.blocked.contains(&group.id) {
                let reason = (group.is_spreading(), group.is_spreading() || is_rebuilding(live, group));
                by_reason.entry(reason).or_default().insert(name, group);
            }
        }
        for mut groups in by_reason.into_values() {
            let bytes = groups.values().filter_map(|group| storage.degraded.get(&group.id));
            let mib = bytes.copied().fold(0, u64::saturating_add).div_ceil(1 << 20);
            let (name, group) = groups.pop_first().expect("each reason has a group");
            let mut finding = with_others(degraded_finding(live, name, group), "group", groups.keys());
            finding.impact.extend((mib > 0).then(|| format!("{mib} MiB lack a replica or a shard.")));
            self.findings.push(finding);
        }
        let undersized = storage.undersized_stripes.keys().filter_map(|id| state.catalog().group_by_id(*id));
        self.findings
            .extend(undersized.filter_map(|(name, group)| undersized_finding(state, live, name, group)));
    }

    fn add_volumes(&mut self) {
        let Self { state, live, .. } = *self;
        let mut by_fault = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (id, fault) in &live.faults {
            let Some(volume) = state.catalog().volumes().get(id) else { continue };
            let is_explained = volume.backing.is_log() && self.blocked.contains(&self.group_of(volume));
            if !is_explained {
                by_fault.entry((fault, &volume.failure)).or_default().insert(&volume.name, volume);
            }
        }
        for ((fault, _), mut volumes) in by_fault {
            let (_, first) = volumes.pop_first().expect("each fault has a volume");
            self.findings.push(with_others(
                closed_volume_finding(state, first, fault),
                "volume",
                volumes.keys(),
            ));
        }
    }

    fn add_symptoms(&mut self, symptoms: BTreeMap<IoSymptom, Vec<&Volume>>) {
        let Self { state, live, .. } = *self;
        for (symptom, mut volumes) in symptoms.into_iter().rev() {
            // A failover disturbs the I/O of a degraded group, but does not stop it.
            let has_ended = symptom < IoSymptom::Stuck;
            volumes.retain(|volume| {
                let needed = state.catalog().dependencies(&volume.group()).into_keys();
                let mut groups =
                    needed.map(|name| state.catalog().groups()[&name].id).chain([self.group_of(volume)]);
                !live.faults.contains_key(&volume.id)
                    && !groups
                        .any(|id| self.blocked.contains(&id) || has_ended && self.affected.contains(&id))
            });
            let Some((first, others)) = volumes.split_first() else { continue };
            let others = others.iter().map(|volume| &volume.name);
            self.findings.extend(io_finding(state, live, first).map(|it| with_others(it, "volume", others)));
        }
    }

    fn group_of(&self, volume: &Volume) -> GroupId {
        self.state.catalog().groups()[&volume.group()].id
    }
}

/// Returns true if only one replica node of `group` works, and its writes do not go to a spare as well.
fn writes_single_copy(state: &State, group: &Group) -> bool {
    let regular = group.layout.mask_of(|store| store.role == ashlar_state::StoreRole::Regular);
    let working = state.placer().working_stores(group, ashlar_state::StoreKind::Replicas) & regular;
    let mut last_runs = group.lanes().filter_map(|lane| state.lanes().record(lane, 0)?.runs.last());
    group.can_fail_over()
        && group.policy.min_replicas == 1
        && working.count_ones() == 1
        && (last_runs.any(|run| run.replicas.count_ones() == 1)
            || !group.policy.avoids_single_copy
            || state.placer().find_spare(group, working, 0).is_none())
}
