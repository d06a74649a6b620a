//! The groups that a recovered state lacks, and lists from their descriptions.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::testing::*;
use crate::*;

fn create(state: &mut State, new: NewVolume) {
    perform(state, N1, Action::CreateVolume(new));
}

/// Clones the volume `source` into the new volume `to` of another group.
fn create_clone(state: &mut State, source: &str, to: &str) {
    let (group, volume) = source.split_once('/').unwrap_or((source, source));
    let base = VolumeId(id_of(&format!("base of {to}")));
    let snapshot = format!("{group}@for-{}", to.replace('/', "-"));
    perform(state, N1, Action::CreateSnapshot { snapshot: snapshot_name(&snapshot), id: None });
    let from = format!("{snapshot}/{volume}").parse().unwrap();
    perform(state, N1, Action::CloneVolume(NewClone::base(base, from)));
    create(
        state,
        NewVolume { parent: Some(base), block_size_bytes: Some(512), ..volume_in_domain(to, "node") },
    );
}

fn describe(state: &State, group: &str) -> DescribedGroup {
    let description = state.describe_group(&name(group), &state.catalog().groups()[&name(group)]).unwrap();
    DescribedGroup::decode(&description.encode(), description.id()).unwrap()
}

fn step(state: &mut State, node: NodeId, step: RecoveryAction) {
    submit(state, node, Action::Recovery(step)).unwrap();
}

/// Reports that `node` has these `descriptions`, and the lanes of their groups.
fn report(state: &mut State, node: NodeId, descriptions: &[DescribedGroup]) {
    for description in descriptions {
        step(state, node, RecoveryAction::DescribeGroup(Box::new(description.clone())));
    }
    let unlisted = descriptions.iter().flat_map(|it| it.group.lanes()).collect();
    step(state, node, RecoveryAction::ConfirmPool { unlisted });
}

/// Recovers `old` on node 1, which has `descriptions`, and lists what can be listed.
fn recovered(old: &State, descriptions: &[DescribedGroup]) -> State {
    let mut state = old.clone();
    recover_alone(&mut state, N1);
    report(&mut state, N1, descriptions);
    step(&mut state, N1, RecoveryAction::ListFoundGroups);
    State::decode(&state.encode()).unwrap()
}

#[track_caller]
fn assert_obstacle(state: &State, text: &str) {
    let obstacles = state.obstacles_to_listing();
    assert!(obstacles[&N1].iter().any(|it| it.contains(text)), "{obstacles:?}");
    assert!(!state.can_list_found_groups());
}

fn id_of_former(state: &State, node: NodeId) -> NodeId {
    state.membership().find_node(&new_node(node).name).unwrap().node_id
}

#[test]
fn the_newest_description_is_listed_in_doubt_and_a_deleted_group_is_not() {
    let old = storage_cluster_of(3);
    let mut new = old.clone();
    create(&mut new, volume_in_domain("db", "node"));
    let first = describe(&new, "db");
    create(&mut new, NewVolume { block_size_bytes: Some(4096), ..log_volume("db/wal") });
    let second = describe(&new, "db");
    for descriptions in [[first.clone(), second.clone()], [second.clone(), first]] {
        let state = recovered(&old, &descriptions);
        let (found, group) = state.catalog().group_by_id(second.id()).unwrap();
        let wal = state.catalog().volume(&volume_name(&format!("{found}/wal"))).unwrap();
        assert_eq!((wal.block_size_bytes, group.is_unconfirmed), (4096, true));
        assert_eq!(group.first_copyset(), [N1, N2, N3].map(|node| id_of_former(&state, node)));
        let doubt = state.lanes().writer(group.id, 0).doubt;
        assert_eq!(doubt, Some(LaneDoubt::Outdated { min_replicas: 2, lost_replicas: 0 }));
        assert!(state.history().unlisted_lanes().is_empty() && !state.history().has_found_groups());
    }
    for volume in ["db", "db/wal"].map(volume_name) {
        perform(&mut new, N1, Action::DeleteVolume { volume });
    }
    assert_obstacle(&recovered(&new, &[second]), "deleted group");
}

#[test]
fn a_node_that_returns_late_does_not_bring_a_deleted_found_group_back() {
    let old = storage_cluster_of(3);
    let mut new = old.clone();
    create(&mut new, volume_in_domain("db", "node"));
    let description = describe(&new, "db");
    let mut state = recovered(&old, std::slice::from_ref(&description));
    let volume = state.catalog().volumes()[&VolumeId(id_of("db"))].name.clone();
    perform(&mut state, N1, Action::DeleteVolume { volume });
    assert!(state.catalog().groups().is_empty());
    state.history.end_recovery(state.position().history, [N1].into_iter());
    report(&mut state, N1, &[description]);
    assert!(!state.has_found_objects());
}

#[test]
fn a_node_that_has_lost_a_device_since_the_recovery_proves_nothing() {
    let mut state = storage_cluster_of(3);
    let mut new = state.clone();
    create(&mut new, volume_in_domain("db", "node"));
    recover_alone(&mut state, N1);
    let (device, description) = (device_on(N1, "/d").id, describe(&new, "db"));
    step(&mut state, N1, RecoveryAction::DescribeGroup(Box::new(description.clone())));
    assert!(!state.can_list_found_groups(), "a missing device may have a newer description");
    perform(&mut state, N1, Action::Report(NodeReport::FailDevice { device, cause: "gone".into() }));
    perform(&mut state, N1, Action::RemoveDevice { device, force: true });
    report(&mut state, N1, std::slice::from_ref(&description));
    step(&mut state, N1, RecoveryAction::ListFoundGroups);
    let doubt = state.lanes().writer(description.id(), 0).doubt;
    assert_eq!(doubt, Some(LaneDoubt::Outdated { min_replicas: 2, lost_replicas: 0b001 }));
}

#[test]
fn a_group_is_not_listed_from_a_description_that_omits_a_node_with_its_data() {
    let old = storage_cluster_of(3);
    let mut new = old.clone();
    create(&mut new, NewVolume { replicas: Some(2), ..volume_in_domain("db", "node") });
    let description = describe(&new, "db");
    let other = [N2, N3].into_iter().find(|node| !description.nodes.contains_key(node)).unwrap();
    let mut state = old.clone();
    recover_alone(&mut state, N1);
    let former = id_of_former(&state, other);
    state.history.confirm_pool(former, &BTreeSet::from([description.id()]));
    report(&mut state, N1, std::slice::from_ref(&description));
    assert_obstacle(&state, "no description names that node");

    let mut unknown = description;
    unknown.nodes.values_mut().for_each(|uuid| *uuid = Uuid::nil());
    assert_obstacle(&recovered(&old, &[unknown]), "does not know");
}

#[test]
fn a_group_on_a_node_that_the_state_lacks_is_listed_without_the_evidence_of_that_node() {
    let mut new = storage_cluster_of(3);
    create(&mut new, volume_in_domain("db", "node"));
    let description = describe(&new, "db");
    let mut state = recovered(&storage_cluster_of(2), std::slice::from_ref(&description));
    let group = state.catalog().group_by_id(description.id()).unwrap().1.clone();
    let unknown = &state.membership().nodes()[&group.first_copyset()[2]];
    assert!(unknown.removed && !unknown.abandoned && unknown.name.as_str().starts_with("lost-found-"));
    let doubt = state.lanes().writer(group.id, 0).doubt;
    assert_eq!(doubt, Some(LaneDoubt::Outdated { min_replicas: 2, lost_replicas: 0b100 }));
    recover_alone(&mut state, N1);
    assert_eq!(state.check(), Ok(()));
}

#[test]
fn a_clone_that_only_the_lanes_list_gets_its_parent() {
    let mut old = storage_cluster_of(3);
    create(&mut old, volume_in_domain("a", "node"));
    create_clone(&mut old, "a", "b");
    create(&mut old, volume_in_domain("c", "node"));
    let mut state = recovered(&old, &[]);
    let [clone, base] = ["c/clone", "base of b"].map(|it| VolumeId(id_of(it)));
    let unlisted = Unlisted {
        volumes: [(clone, 1 << 20)].into(),
        parents: [(clone, base)].into(),
        ..Unlisted::default()
    };
    let Group { id: group, owner, epoch, .. } = state.catalog().groups()[&name("c")];
    step(&mut state, owner, RecoveryAction::ConfirmGroup { group, unlisted });
    step(&mut state, N1, RecoveryAction::ListFoundGroups);
    assert_eq!(state.catalog().volumes()[&clone].parent, Some(base));
    assert!(state.catalog().groups()[&name("c")].epoch > epoch && !state.has_found_objects());
}

#[test]
fn clones_are_listed_with_their_bases_even_if_two_groups_inherit_from_each_other() {
    let old = storage_cluster_of(3);
    let mut new = old.clone();
    create(&mut new, volume_in_domain("a", "node"));
    create_clone(&mut new, "a", "b");
    create_clone(&mut new, "b", "a/nested");
    let [a, b] = ["a", "b"].map(|group| describe(&new, group));
    let alone = recovered(&old, std::slice::from_ref(&b));
    let clone = &alone.catalog().volumes()[&VolumeId(id_of("b"))];
    assert_eq!((clone.parent, clone.awaited_parent), (None, Some(VolumeId(id_of("base of b")))));
    let state = recovered(&old, &[a, b]);
    let ancestors = |state: &State| {
        let nested = &state.catalog().volumes()[&VolumeId(id_of("a/nested"))];
        state.catalog().ancestors_of(nested).map(|base| base.id).collect::<Vec<_>>()
    };
    assert_eq!((ancestors(&state), ancestors(&state).len()), (ancestors(&new), 2));
}

#[test]
fn a_clone_waits_for_the_owner_of_a_listed_group_to_find_its_base() {
    let mut old = storage_cluster_of(3);
    create(&mut old, volume_in_domain("a", "node"));
    create_clone(&mut old, "a", "b");
    let mut new = old.clone();
    create_clone(&mut new, "b", "c");
    let mut state = recovered(&old, &[describe(&new, "c")]);
    assert!(state.has_found_objects() && !state.can_list_found_groups());
    let [first, second] = ["base of c", "base of b"].map(|it| VolumeId(id_of(it)));
    let (volumes, parents) = ([(first, 1 << 20)].into(), [(first, second)].into());
    let unlisted = Unlisted { volumes, parents, bases: [first].into(), ..Unlisted::default() };
    let Group { id: group, owner, .. } = state.catalog().groups()[&name("b")];
    step(&mut state, owner, RecoveryAction::ConfirmGroup { group, unlisted });
    step(&mut state, N1, RecoveryAction::ListFoundGroups);
    let ancestors = state.catalog().ancestors_of(&state.catalog().volumes()[&VolumeId(id_of("c"))]);
    assert_eq!(ancestors.map(|base| base.id).collect::<Vec<_>>(), [first, second]);
}

#[test]
fn a_description_cannot_claim_a_lane_of_a_listed_group() {
    let mut old = storage_cluster_of(3);
    create(&mut old, volume_in_domain("listed", "node"));
    let mut new = old.clone();
    create(
        &mut new,
        NewVolume { lanes: Some(2), size_bytes: Some(1 << 30), ..volume_in_domain("db", "node") },
    );
    let mut forged = describe(&new, "db");
    forged.group.id = GroupId(old.catalog().groups()[&name("listed")].id.0 - 1);
    assert_obstacle(&recovered(&old, &[forged]), "another group has its id");
}

#[test]
fn a_participant_is_listed_only_with_its_own_block_store() {
    let old = storage_cluster_of(3);
    let mut new = old.clone();
    let dedup = Some(DedupRole::Participant(name("vms")));
    create(&mut new, NewVolume { dedup, ..volume_in_domain("vm", "node") });
    let (action, _) = new.block_store_changes(|| VolumeId(id_of("store"))).remove(0);
    perform(&mut new, N1, action);
    let [vm, store] = ["vm", "dedup.vms"].map(|group| describe(&new, group));
    assert_obstacle(&recovered(&old, std::slice::from_ref(&vm)), "block store");
    let state = recovered(&old, &[vm.clone(), store.clone()]);
    let (found, _) = state.catalog().group_by_id(vm.id()).unwrap();
    assert_eq!(state.catalog().block_store_of(found).unwrap().1.id, store.id());
}

#[test]
fn a_description_has_the_volumes_that_fit_and_no_plain_key() {
    let mut state = storage_cluster_of(3);
    create(&mut state, volume_in_domain("a", "node"));
    (0..50).for_each(|number| create(&mut state, volume_in_domain(&format!("b/{number}"), "node")));

    let description = describe(&state, "b");
    assert_eq!(description.volume_count, 50);
    assert!((15..50).contains(&description.volumes.len()), "{}", description.volumes.len());

    let data_key = Some(DataKey::new([1; 32]).into());
    let group = Group { data_key, ..state.catalog().groups()[&name("a")].clone() };
    assert_eq!(state.describe_group(&name("a"), &group), None);
}

/// Returns the JSON pointers of all values in `value`.
fn pointers(value: &Value, prefix: &str) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(key, it)| (key.clone(), it)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(at, it)| (at.to_string(), it)).collect(),
        _ => Vec::new(),
    };
    let nested = children.into_iter().flat_map(|(key, it)| pointers(it, &format!("{prefix}/{key}")));
    nested.chain([prefix.to_owned()]).collect()
}

#[test]
fn a_forged_description_is_refused_or_leaves_a_valid_state() {
    let mut old = storage_cluster_of(3);
    create(&mut old, volume_in_domain("listed", "node"));
    let mut new = old.clone();
    let erasure_code = Some(ErasureCode::parse("2+1").unwrap());
    create(&mut new, NewVolume { erasure_code, ..volume_in_domain("a", "node") });
    create_clone(&mut new, "a", "b");
    create_clone(&mut new, "b", "a/nested");
    let (a, b) = (describe(&new, "a"), describe(&new, "b"));
    let listed = old.catalog().groups()[&name("listed")].clone();
    let original: Value = serde_json::from_slice(&a.encode()).unwrap();
    let numbers = [0, 1, 2, 200, listed.id.0, b.id().0, u64::MAX].map(Value::from);
    let ids = ["listed", "a", "a/nested", "b", "base of b", "base of a/nested"]
        .map(|it| id_of(it).to_string().into());
    let mut outcomes = BTreeSet::new();
    for pointer in pointers(&original, "") {
        for value in numbers.iter().chain(&ids).chain(&["a/b".into(), Value::Array(Vec::new()), true.into()])
        {
            let mut forged = original.clone();
            *forged.pointer_mut(&pointer).unwrap() = value.clone();
            let lane = GroupId(forged["group"]["id"].as_u64().unwrap_or(0));
            let Some(forged) = DescribedGroup::decode(forged.to_string().as_bytes(), lane) else {
                continue;
            };
            let state = recovered(&old, &[forged, b.clone()]);
            assert_eq!(state.catalog().groups()[&name("listed")].id, listed.id, "{pointer}: {value}");
            outcomes.insert(state.catalog().groups().len());
        }
    }
    assert!(outcomes.contains(&2) && outcomes.contains(&3), "{outcomes:?}");
}
