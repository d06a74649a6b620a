//! API views of rebuild progress, plans and placement. Those that run the planner take time in proportion to the
//! number of groups, so the control reactor must not build them.

use std::collections::BTreeSet;

use super::config::millis;
use super::health::{Redundancy, consequences_of_loss, group_findings, outlook};
use super::{ClusterStatus, HealingConfig, Live};
use ashlar_api::{
    ExplanationView, Health, MemberState, MoveView, NodePlanView, PlanView, PlannedChange, RebuildView,
    ReplicaRole, ReplicaView, RiskView, SubjectKind,
};
use ashlar_state::{
    Action, ApiErrorKind, FailureDomain, Group, MoveCause, Name, Node, NodeId, OperationKind,
    PlannerSettings, Reason, Scenario, State, Store, StoreKind, StoreRole,
};

/// The rate of a node that estimates assume without a limit, in bytes per second.
const UNLIMITED_BANDWIDTH_BYTES: u64 = 1 << 30;

/// Returns the progress of all rebuilds, moves and drains of devices, or `None` if there are none.
pub(super) fn rebuild_view(state: &State, live: &Live) -> Option<RebuildView> {
    let replicas = (state.membership().nodes().len() > 1).then(|| replica_view(state, live)).flatten();
    // A finished copy says nothing about the groups that still wait for a node.
    let replicas = replicas.filter(|it| it.done_bytes < it.total_bytes || live.storage.degraded.is_empty());
    let replicas = replicas.or_else(|| policy_view(state, live));
    let mut drains = state.operations().running().filter(|it| it.kind.drained_device().is_some()).peekable();
    if drains.peek().is_none() {
        return replicas;
    }
    let mut view = RebuildView { remaining_ms: None, ..replicas.unwrap_or_default() };
    view.causes.push("device drain".to_owned());
    for progress in drains.filter_map(|drain| live.storage.operations.get(&drain.id)) {
        view.done_bytes = view.done_bytes.saturating_add(progress.done_bytes);
        view.total_bytes = view.total_bytes.saturating_add(progress.total_bytes);
    }
    Some(view)
}

/// Returns the progress of the rebuilds and moves of replicas, or `None` if there are none.
fn replica_view(state: &State, live: &Live) -> Option<RebuildView> {
    let leader = live.healing.as_ref();
    let mut groups: BTreeSet<_> = live.storage.rebuilds.keys().copied().collect();
    let mut causes = Vec::new();
    let mut left_bytes = 0;
    for (_, group) in state.catalog().moving_groups() {
        groups.insert(group.id);
        left_bytes += bytes_left(live, group);
        for layout in group.layouts() {
            let moved_disks = layout.stores.iter().flat_map(|it| &it.other_nodes).map(|_| MoveCause::Drain);
            for cause in layout.moves.iter().map(|it| it.cause).chain(moved_disks) {
                causes.extend((!causes.contains(&cause)).then_some(cause));
            }
        }
    }
    let elapsed_ms = leader.and_then(|leader| leader.elapsed_ms);
    let is_moving = !causes.is_empty() || elapsed_ms.is_some();
    // A forecast skips grace periods, so it must not start a kind of move that the cluster has not started.
    let heal = causes.contains(&MoveCause::Heal);
    let balance = causes.contains(&MoveCause::Balance) || leader.is_some_and(|leader| leader.is_balance_due);
    let settings = PlannerSettings { heal, balance, ..PlannerSettings::default() };
    let forecast = (is_moving || balance).then(|| state.forecast_with(&Scenario::Current, &settings));
    let planned_bytes = forecast.and_then(Result::ok).map_or(0, |forecast| forecast.bytes);
    if !is_moving && planned_bytes == 0 {
        return catch_up_view(state, live);
    }
    let remaining_bytes = planned_bytes.saturating_add(left_bytes);
    let done_bytes = leader.map_or(0, |leader| leader.started_bytes.saturating_sub(left_bytes));
    Some(RebuildView {
        causes: causes.iter().map(|cause| cause.as_str().to_owned()).collect(),
        groups: groups.len() as u64,
        done_bytes,
        total_bytes: done_bytes + remaining_bytes,
        remaining_ms: elapsed_ms.and_then(|elapsed_ms| scale(elapsed_ms, remaining_bytes, done_bytes)),
    })
}

/// Returns the progress of the rebuilds that move no replica, as after a node has returned.
fn catch_up_view(state: &State, live: &Live) -> Option<RebuildView> {
    let is_rebuild = |kind: &OperationKind| matches!(kind, OperationKind::RebuildReplicas {});
    let running = || state.operations().running().filter(|it| is_rebuild(&it.kind));
    let elapsed_ms = live.time_ms.saturating_sub(running().map(|operation| operation.started_ms).min()?);
    let progress = || running().filter_map(|operation| live.storage.operations.get(&operation.id));
    let done_bytes: u64 = progress().map(|progress| progress.done_bytes).sum();
    let total_bytes = done_bytes.max(progress().map(|progress| progress.total_bytes).sum());
    let is_converting =
        |id| state.catalog().group_by_id(id).is_some_and(|(_, it)| it.usage.converting_from.is_some());
    let is_policy =
        live.storage.degraded.is_empty() && live.storage.rebuilds.keys().copied().any(is_converting);
    Some(RebuildView {
        causes: vec![if is_policy { MoveCause::Policy.as_str() } else { "catch-up" }.to_owned()],
        groups: live.storage.rebuilds.len() as u64,
        done_bytes,
        total_bytes,
        remaining_ms: scale(elapsed_ms, total_bytes - done_bytes, done_bytes),
    })
}

/// Returns the copies that a change of policy still needs, or `None` if there are none. Those copies may stay within the nodes
/// of a group, so that no layout shows them, and the owner may not have begun them yet, or may wait for space.
fn policy_view(state: &State, live: &Live) -> Option<RebuildView> {
    let groups = || state.catalog().groups().values().filter(|it| it.usage.converting_from.is_some());
    groups().next()?;
    Some(RebuildView {
        causes: vec![MoveCause::Policy.as_str().to_owned()],
        groups: groups().count() as u64,
        total_bytes: groups().map(|group| bytes_left(live, group)).fold(0, u64::saturating_add),
        ..RebuildView::default()
    })
}

/// Returns the bytes that a group has left to copy. The owner's report is more recent than the state.
fn bytes_left(live: &Live, group: &Group) -> u64 {
    let reported = live.storage.rebuilds.get(&group.id);
    reported.map_or(group.usage.rebuild_bytes, |it| it.total_bytes.saturating_sub(it.done_bytes))
}

/// Returns `value * numerator / denominator`, if that exists.
fn scale(value: u64, numerator: u64, denominator: u64) -> Option<u64> {
    (u128::from(value) * u128::from(numerator)).checked_div(denominator.into())?.try_into().ok()
}

/// Predicts the consequences of `scenario`, which concerns the node `name`.
///
/// # Errors
///
/// If the scenario is impossible.
pub fn plan_view(
    state: &State,
    config: HealingConfig,
    scenario: &Scenario,
    name: &Name,
) -> Result<PlanView, Reason> {
    let (change, warning) = match scenario {
        Scenario::Add { .. } => (
            PlannedChange::Add,
            (!config.rebalance).then_some("no data moves for balance while [placement] rebalance is false"),
        ),
        Scenario::Drain(_) => (PlannedChange::Drain, None),
        Scenario::Lose(_) => (
            PlannedChange::Lose,
            config.grace.is_none().then_some("a lost node is not replaced while [repair] automatic is false"),
        ),
        Scenario::Current => return Err(Reason::new(ApiErrorKind::Invalid, "nothing changes")),
    };
    let mut settings = config.planner_settings();
    settings.heal |= change == PlannedChange::Lose;
    settings.balance |= change == PlannedChange::Add;
    let forecast = state.forecast_with(scenario, &settings)?;
    let name_of = |node: NodeId| {
        if forecast.added == Some(node) { name.to_string() } else { state.membership().node_name(node) }
    };
    let copies = |it: &Action| matches!(it, Action::ReplaceStore { .. } | Action::AddCopyset { .. });
    let moves = forecast.moves.iter().filter(|planned| copies(&planned.action)).filter_map(|planned| {
        Some(MoveView {
            group: planned.group.as_ref()?.to_string(),
            from: planned.from.filter(|_| !matches!(planned.action, Action::AddCopyset { .. })).map(name_of),
            to: planned.to.map(name_of),
            bytes: planned.bytes,
            reason: planned.reason.clone(),
        })
    });
    let nodes = forecast.nodes.iter().map(|(node, it)| NodePlanView {
        name: name_of(*node),
        before_percent: it.before.percent(),
        after_percent: it.after.percent(),
        received_bytes: it.received_bytes,
        sent_bytes: it.sent_bytes,
    });
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let busiest_bytes = nodes.iter().map(|node| node.received_bytes.max(node.sent_bytes)).max().unwrap_or(0);
    let bandwidth_bytes = config.bandwidth_bytes.unwrap_or(UNLIMITED_BANDWIDTH_BYTES);
    let at_risk = forecast.at_risk.iter().map(|risk| RiskView {
        group: risk.group.to_string(),
        replicas_left: risk.replicas_left,
        reason: risk.reason.clone(),
    });
    Ok(PlanView {
        change,
        node: name.to_string(),
        bytes: forecast.bytes,
        delay_ms: config.grace.filter(|_| change == PlannedChange::Lose).map_or(0, millis),
        duration_ms: scale(busiest_bytes, 1000, bandwidth_bytes).unwrap_or(u64::MAX),
        bandwidth_bytes,
        moves: moves.collect(),
        nodes,
        at_risk: at_risk.collect(),
        warnings: warning.into_iter().map(str::to_owned).collect(),
    })
}

/// Adds to the `plan` for the loss of `node` what the planner does not consider: stale replicas, dependencies
/// between groups, keys, gateways and the quorum. `live` must cover all nodes.
pub fn add_loss_to_plan(
    plan: &mut PlanView,
    state: &State,
    live: &Live,
    cluster: Option<&ClusterStatus>,
    node: NodeId,
) {
    let (risks, warnings) = consequences_of_loss(state, live, cluster, node);
    let listed: BTreeSet<_> = risks.iter().map(|risk| risk.group.clone()).collect();
    plan.at_risk.retain(|risk| !listed.contains(&risk.group));
    plan.at_risk.splice(..0, risks);
    plan.warnings.extend(warnings);
}

/// Explains the placement and health of the group `name`. `live` must cover all nodes.
pub fn explanation_view(
    state: &State,
    live: &Live,
    cluster: Option<&ClusterStatus>,
    name: &Name,
) -> ExplanationView {
    let group = &state.catalog().groups()[name];
    let mut findings = group_findings(state, live, name, group);
    let reported = live.findings.iter().filter(|it| it.subject.kind == SubjectKind::Group);
    findings.extend(reported.filter(|it| it.subject.name == name.as_str()).cloned());
    let redundancy = Redundancy::of(state, live, group);
    let replicas = replica_views(state, cluster, group, &redundancy);
    let mut reasons = placement_reasons(state, name, group);
    reasons.extend(class_reasons(state, group));
    reasons.extend(group.store_kinds().filter_map(|kind| copyset_reason(state, group, kind)));
    reasons.extend(group.nodes().filter_map(|node| node_reason(state, live, group, node)));
    // The devices of a single node are not known here.
    if !group.is_only_on(group.owner) {
        reasons.push(format!(
            "{} of {} replicas are complete and reachable; writes need {}",
            redundancy.current_count(None),
            group.policy.replicas,
            group.policy.min_replicas
        ));
        reasons.extend(shard_reasons(state, group, redundancy.current_shard_count()));
    }
    if let Some(bytes) = live.storage.degraded.get(&group.id).filter(|bytes| **bytes > 0) {
        reasons.push(format!("{} MiB of its data lack a replica", bytes.div_ceil(1 << 20)));
    }
    if let bytes @ 1.. = bytes_left(live, group) {
        reasons.push(format!("{} MiB are left to copy", bytes.div_ceil(1 << 20)));
    }
    let failure = live.healing.as_ref().and_then(|leader| leader.failures.get(name));
    reasons.extend(failure.map(|cause| format!("its latest move failed: {cause}")));
    ExplanationView {
        volume: None,
        group: name.to_string(),
        health: Health::of(&findings),
        findings,
        owner: state.membership().node_name(group.owner),
        replicas,
        reasons,
    }
}

fn replica_views(
    state: &State,
    cluster: Option<&ClusterStatus>,
    group: &Group,
    redundancy: &Redundancy<'_>,
) -> Vec<ReplicaView> {
    let layout = &group.layout;
    let first = layout.copyset_masks().next().unwrap_or(0);
    let others = layout.stores_in(!first).filter(|store| store.role != StoreRole::Spare);
    let places =
        layout.copyset(0).chain(others).flat_map(|store| store.nodes().map(move |node| (store, node)));
    let views = places.map(|(store, node)| {
        let is_regular = !store.is_leaving() && store.node == node;
        let node = &state.membership().nodes()[&node];
        let domain = match &group.failure_domain {
            FailureDomain::Label(label) => node.profile.labels.get(label).cloned(),
            FailureDomain::Device | FailureDomain::Node => None,
        };
        // New data is only on the destination of a move, and old data may be only on its source.
        let is_moving = !is_regular || redundancy.data_nodes(store).nth(1).is_some();
        let complete = redundancy.is_complete(store) && !is_moving && !node.abandoned;
        ReplicaView {
            store: store.number,
            node: node.name.to_string(),
            role: if is_regular { ReplicaRole::Regular } else { ReplicaRole::Leaving },
            state: member_state(cluster, node),
            domain,
            complete,
            stale: redundancy.is_stale(store),
        }
    });
    views.collect()
}

/// Names the copysets of one `kind`, if the group has several.
fn copyset_reason(state: &State, group: &Group, kind: StoreKind) -> Option<String> {
    let layout = group.layout_of(kind);
    let names = |position| {
        let nodes = layout.copyset_nodes(position).map(|node| state.membership().node_name(node));
        format!("({})", nodes.collect::<Vec<_>>().join(", "))
    };
    let copysets: Vec<_> = (0..layout.copysets.len()).map(names).collect();
    let unit = if kind == StoreKind::Replicas { "part of its data" } else { "stripe" };
    (copysets.len() > 1).then(|| {
        format!("it has several copysets, and each {unit} belongs on one of {}", copysets.join(", "))
    })
}

/// Explains the policy and the owner of a group.
fn placement_reasons(state: &State, name: &Name, group: &Group) -> Vec<String> {
    let owner = state.membership().node_name(group.owner);
    let replicas = group.policy.replicas;
    let domain = &group.failure_domain;
    if domain.is_device() {
        let storage = match state.catalog().has_log_volume(name) {
            true => "its failure domain is device",
            false => "its volumes are not log-structured",
        };
        return vec![format!("all its data is on node {owner}, and it has no failover, because {storage}")];
    }
    let policy = match state.membership().site_masks(group).len() {
        0 => format!("its replica count is {replicas}, with at most one replica per {domain}"),
        sites => format!("its {replicas} replicas are spread over {sites} values of the label {domain}"),
    };
    let (preference, node) = match (group.pinned, group.follows) {
        (Some(node), _) => ("it is pinned to", node),
        (None, Some(node)) => ("it follows its hosts to", node),
        (None, None) => {
            return vec![policy, format!("node {owner} serves it; it is not pinned, and may move")];
        }
    };
    let outcome = match node == group.owner {
        true => "which serves it".to_owned(),
        false => format!("and moves there when that node can take it; until then node {owner} serves it"),
    };
    vec![policy, format!("{preference} node {}, {outcome}", state.membership().node_name(node))]
}

/// Explains which devices a group uses, unless it may use all, and which of its nodes do not suit it.
fn class_reasons(state: &State, group: &Group) -> Vec<String> {
    let is_restricted =
        group.node_selector.is_some() || state.devices().classes().any(|own| !group.class.includes(own));
    let filter = (is_restricted && group.has_lanes()).then(|| format!("it uses only {}", group.filter()));
    let misplaced: BTreeSet<_> =
        group.misplaced_stores().map(|store| (store.node, group.class_of(store))).collect();
    let misplaced = misplaced.into_iter().map(|(node, class)| {
        let name = state.membership().node_name(node);
        format!("node {name} does not suit the group, and keeps its data on devices of class {class} until that data can move")
    });
    filter.into_iter().chain(misplaced).collect()
}

/// Explains where the shards of a group are, and which of them move.
fn shard_reasons(state: &State, group: &Group, intact: usize) -> Vec<String> {
    let layout = &group.shard_layout;
    let node_name = |node| state.membership().node_name(node);
    let placement = group.policy.erasure_code.map(|code| {
        let nodes: Vec<_> = layout.regular().map(|store| node_name(store.node)).collect();
        let nodes = nodes.join(", ");
        let needed = code.data();
        format!(
            "its {code} stripes belong on nodes {nodes}; {intact} shards are complete and reachable; \
             reads need {needed}"
        )
    });
    let moves = layout.moves.iter().filter_map(|moving| {
        let from = node_name(layout.store(moving.from)?.node);
        let cause = cause_text(moving.cause);
        Some(match moving.to.and_then(|to| layout.store(to)) {
            Some(to) => {
                format!("shards move from node {from} to node {}, because {cause}", node_name(to.node))
            }
            None => format!("node {from} gives up its shards, because {cause}"),
        })
    });
    placement.into_iter().chain(moves).collect()
}

fn cause_text(cause: MoveCause) -> &'static str {
    match cause {
        MoveCause::Heal => "that node was lost",
        MoveCause::Return => "the former node has returned",
        MoveCause::Drain => "that node is being drained, or lacks the master key",
        MoveCause::Full => "that node is nearly full",
        MoveCause::Policy => "that node does not suit the class or the node selector of the group",
        MoveCause::Locality => "the group is wanted there",
        MoveCause::Balance => "this evens out the utilization",
        MoveCause::Convert => "the group is being converted",
    }
}

/// Explains why a node of a group gives up its data or cannot be used, if that is so.
fn node_reason(state: &State, live: &Live, group: &Group, node: NodeId) -> Option<String> {
    let record = &state.membership().nodes()[&node];
    let name = state.membership().node_name(node);
    let layout = &group.layout;
    let is_down = state.membership().incarnation_of(node).is_none();
    let name_of = |store: &Store| state.membership().node_name(store.node);
    if let Some(moving) = layout.moves.iter().find(|it| layout.stores_on(node) >> it.from & 1 == 1) {
        Some(match moving.to.and_then(|to| layout.store(to)).map(name_of) {
            Some(to) => {
                format!("a replica moves from node {name} to node {to}, because {}", cause_text(moving.cause))
            }
            None => format!(
                "node {name} gives up a replica once the others are verified, because the replica count was lowered"
            ),
        })
    } else if let Some(from) = layout.stores.iter().find(|it| it.other_nodes.contains(&node)).map(name_of) {
        Some(format!("node {name} has a disk of node {from}, with a part of its replica"))
    } else if !is_down && layout.stores.iter().any(|it| it.node == node && it.is_leaving()) {
        Some(format!(
            "node {name} takes no new data, and leaves the group once the replicas have all its data"
        ))
    } else if !is_down && !group.is_placed_on(node) {
        Some(format!("node {name} is a spare: it takes new data while too few replicas work"))
    } else if is_down {
        Some(format!("node {name} is down. {}", outlook(state, live, node).unwrap_or_default()))
    } else if record.draining {
        Some(format!("node {name} is being drained, so its data will move"))
    } else {
        record.maintenance_until_ms.map(|_| format!("node {name} is in maintenance, and may be stopped"))
    }
}

pub(super) fn member_state(cluster: Option<&ClusterStatus>, node: &Node) -> MemberState {
    match cluster.and_then(|cluster| cluster.members.get(&node.node_id)) {
        _ if node.removed => MemberState::Removed,
        None => MemberState::Unknown,
        Some(member) if member.unreachable.is_some() => MemberState::Unreachable,
        Some(_) => MemberState::Up,
    }
}
