//! Tells the operator what the salvage of a group gives up, and which actions it takes.

use std::collections::BTreeSet;

use ashlar_api::SalvageView;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Command, Device, Group, Name, NodeId, RecoveryAction, State, Store,
    StoreRole,
};

use super::Live;
use super::health::replica_count;

/// Returns the effects of salvaging the group `name`, and the actions to submit in order. `keep` chooses between the
/// histories of a group that has diverged.
///
/// # Errors
/// If the group is served, if none of its replica nodes is up, or if the state refuses the salvage.
pub fn plan_salvage(
    state: &State,
    live: &Live,
    name: &Name,
    keep: Option<NodeId>,
) -> Result<(SalvageView, Vec<Action>), ApiError> {
    let replicas = state.catalog().groups().get(name).map_or(0, |group| reachable_stores(state, live, group));
    let salvage = Action::Recovery(RecoveryAction::Salvage { group: name.clone(), keep, replicas });
    let refused = |cause: &str| ApiError::new(ApiErrorKind::Conflict, salvage.describe(), cause);
    state.clone().apply(&Command { time_ms: 0, action: salvage.clone() })?;
    let group = &state.catalog().groups()[name];
    let writable = replicas & group.layout.mask_of(|store| !store.is_leaving());
    let replicas_up = replica_count(state, group, writable).max(1) as u8;
    let cause = state
        .explain_divergence(group)
        .or_else(|| live.storage.unavailable.get(&group.id).map(ToString::to_string));
    let cause = cause.ok_or_else(|| refused("it is not known to be offline, so nothing was changed"))?;
    let mut effects = match state.divergence(group).map(|cut| (cut, state.membership().node_name(cut.node))) {
        Some((cut, other)) if keep == Some(cut.node) && state.can_return_to(group, cut) => {
            vec![format!(
                "The group returns to the data on node {other}. All writes since that node left it are lost."
            )]
        }
        Some((cut, other)) if !state.can_return_to(group, cut) => {
            vec![format!(
                "The acknowledged writes that only the returned or moved disk in node {other} has are lost."
            )]
        }
        Some((_, other)) => vec![format!("The acknowledged writes that only node {other} has are lost.")],
        None => stale_effects(state, live, group, replicas),
    };
    effects.extend(lane_effects(name, group));
    if !group.snapshots.is_empty() || state.catalog().volumes_of(name).nth(1).is_some() {
        effects.push(
            "Snapshots that this state lacks are deleted, and such volumes fail; `ashlar events` then names them."
                .to_owned(),
        );
    }
    let depends = |other: &&Name| state.catalog().dependencies(other).contains_key(name);
    let dependants: Vec<_> = state.catalog().groups().keys().filter(depends).map(Name::as_str).collect();
    if !dependants.is_empty() {
        effects.push(format!(
            "These groups share its blocks, and can lose some too: {}.",
            dependants.join(", ")
        ));
    }
    let mut actions = vec![salvage];
    if replicas_up < group.policy.min_replicas {
        effects.push(format!(
            "Its minimum replica count falls to {replicas_up}; raise it once the group is rebuilt."
        ));
        actions.push(Action::SetGroupPolicy {
            group: name.clone(),
            compression: None,
            replicas: None,
            erasure_code: None,
            min_replicas: Some(replicas_up),
            failure_domain: None,
        });
    }
    effects.push(
        "Hosts that have cached its data must be restarted, and should check their file systems.".to_owned(),
    );
    Ok((SalvageView { group: name.to_string(), cause, effects }, actions))
}

/// Returns the bit mask of the stores whose nodes are up, and have a working device.
fn reachable_stores(state: &State, live: &Live, group: &Group) -> u64 {
    let has_device = |node: NodeId| {
        state.devices().of_node(node).any(|it| it.is_open() && !live.storage.faults.contains_key(&it.id))
    };
    let reachable =
        state.membership().live_stores(group) & group.layout.mask_of(|it| it.nodes().any(has_device));
    // A spare or a leaving store has only a part of the data.
    let is_regular = |store: &Store| store.role == StoreRole::Regular;
    if reachable & group.layout.mask_of(is_regular) == 0 { 0 } else { reachable }
}

fn stale_effects(state: &State, live: &Live, group: &Group, replicas: u64) -> Vec<String> {
    let mut used = Vec::new();
    let mut absent = Vec::new();
    let nodes: BTreeSet<_> = group.layout.nodes().collect();
    for node in nodes {
        let name = state.membership().node_name(node);
        if state.membership().incarnation_of(node).is_none() || group.layout.stores_on(node) & replicas == 0 {
            absent.push(format!("node {name}"));
            continue;
        }
        let is_stale = group.layout.stores_on(node) & state.lanes().stale_replicas(group) != 0;
        let is_missing = |device: &&Device| live.storage.faults.contains_key(&device.id);
        if !state.devices().of_node(node).all(|it| is_missing(&it)) {
            used.push(format!("node {name}{}", if is_stale { " (known to have missed writes)" } else { "" }));
        }
        let missing = state.devices().of_node(node).filter(is_missing);
        absent.extend(missing.map(|device| format!("device {} of node {name}", device.path)));
    }
    let lost = match absent.is_empty() {
        true => "Writes that they lack, or that follow a corrupt log record, are lost for good.".to_owned(),
        false => format!(
            "Writes that are only on {} are lost for good, even if that returns.",
            absent.join(" or ")
        ),
    };
    let subject = if group.policy.lanes > 1 { "Each lane" } else { "The group" };
    let mut effects = vec![
        format!("{subject} continues from its latest consistent state on {}.", used.join(" and ")),
        lost,
    ];
    for copyset in group.layout.copyset_masks().filter(|copyset| replicas != 0 && copyset & replicas == 0) {
        let nodes: Vec<_> =
            group.layout.stores_in(copyset).map(|it| state.membership().node_name(it.node)).collect();
        effects.push(format!(
            "No store of its copyset on {} is reachable, so that part of its data is lost.",
            nodes.join(", ")
        ));
    }
    effects
}

/// Warns that the salvage of a group with several lanes keeps no order among their writes. Nothing records that order.
fn lane_effects(name: &Name, group: &Group) -> Vec<String> {
    if group.policy.lanes == 1 {
        return Vec::new();
    }
    let warning = format!(
        "Its {} lanes have separate logs, which may end at different times. A volume may then keep a later write and \
         lose an earlier one, which no power failure can cause, and which a journal or database cannot repair.",
        group.policy.lanes
    );
    let remedy = match group.snapshots.values().last() {
        Some(snapshot) => format!(
            "For a state that once existed, restore the newest snapshot that all lanes have, at best {name}@{}. \
             `ashlar events` names it once the group is served.",
            snapshot.name
        ),
        None => "The group has no snapshot, so only a backup or a mirror has a state that once existed."
            .to_owned(),
    };
    vec![warning, remedy]
}

#[cfg(test)]
mod tests {
    use ashlar_state::NewVolume;
    use ashlar_state::testing::*;

    use super::*;

    #[test]
    fn a_salvage_of_several_lanes_promises_no_order_and_offers_a_snapshot() {
        let mut state = storage_cluster_of(1);
        for (group, lanes) in [("one", 1), ("two", 2)] {
            let new = NewVolume { lanes: Some(lanes), size_bytes: Some(1 << 30), ..log_volume(group) };
            perform(&mut state, N1, Action::CreateVolume(new));
        }
        let effects = |state: &State, group| {
            let mut live = Live::default();
            live.storage
                .unavailable
                .insert(state.catalog().groups()[&name(group)].id, "its log is corrupt".into());
            plan_salvage(state, &live, &name(group), None).unwrap().0.effects.join(" ")
        };
        assert!(!effects(&state, "one").contains("lane"));
        assert!(
            effects(&state, "two").contains("different times")
                && effects(&state, "two").contains("no snapshot")
        );
        for snapshot in ["two@old", "two@new"] {
            perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name(snapshot), id: None });
        }
        assert!(effects(&state, "two").contains("at best two@new"));
    }
}
