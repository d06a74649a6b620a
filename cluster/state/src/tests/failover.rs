//! Placement, failover and changes of the replication of groups.

use crate::testing::*;
use crate::*;

const N4: NodeId = NodeId(4);

fn create(text: &str) -> Action {
    Action::CreateVolume(volume_in_domain(text, "node"))
}

fn group<'a>(state: &'a State, text: &str) -> &'a Group {
    &state.catalog().groups()[&name(text)]
}

/// Returns a cluster in which node 1 owns the group `db`, on the nodes 1 to 3.
fn cluster_with_db(nodes: u64) -> State {
    let mut state = storage_cluster_of(nodes);
    perform(&mut state, N1, create("db"));
    assert_eq!(group(&state, "db").first_copyset(), [N1, N2, N3]);
    state
}

fn set(replicas: Option<u8>, min_replicas: Option<u8>, domain: Option<&str>) -> Action {
    let failure_domain = domain.map(|domain| domain.parse().unwrap());
    Action::SetGroupPolicy {
        group: name("db"),
        compression: None,
        replicas,
        erasure_code: None,
        min_replicas,
        failure_domain,
    }
}

fn label(node: NodeId, rack: Option<&str>) -> Action {
    let labels = [(name("rack"), rack.map(str::to_owned))].into();
    Action::UpdateNode { node, change: NodeChange { labels, ..NodeChange::default() } }
}

fn update_lane(state: &mut State, node: NodeId, epoch: u64, update: LaneUpdate) -> Result<(), ApiErrorKind> {
    let action = Action::Report(NodeReport::UpdateLane {
        group: GroupId::from_first_volume(VolumeId(id_of("db"))),
        lane: 0,
        update,
    });
    let change = Change::Submit { action, epoch, placement: Placement::default() };
    propose(state, node, change).map(drop).map_err(|error| error.kind)
}

fn refusal(state: &mut State, action: Action) -> String {
    let before = state.clone();
    let error = submit(state, N1, action).unwrap_err();
    assert_eq!(*state, before);
    error.cause
}

fn tombstones(state: &State, node: NodeId) -> Vec<Tombstone> {
    state.tombstones().of(node).copied().collect()
}

#[test]
fn defaults_follow_the_number_of_storage_nodes() {
    for (nodes, expected) in [(1, (false, 1, 1)), (2, (true, 2, 1)), (3, (true, 3, 2)), (5, (true, 3, 2))] {
        let mut state = storage_cluster_of(nodes);
        let placement = Placement { node: None, reachable: (1..=nodes).map(NodeId).collect(), spread: true };
        let change = Change::submit(&state, Action::CreateVolume(log_volume("db")), placement);
        propose(&mut state, NodeId(nodes), change).unwrap();
        finish_all(&mut state);
        let db = group(&state, "db");
        assert_eq!((!db.failure_domain.is_device(), db.policy.replicas, db.policy.min_replicas), expected);
        assert_eq!(db.owner, NodeId(nodes));
    }
}

#[test]
fn placement_follows_capacity_and_avoids_nodes_that_are_down() {
    let mut state = storage_cluster_of(4);
    perform(&mut state, N4, Action::AddDevice(device_on(N4, "/e")));
    let pair =
        |text: &str| Action::CreateVolume(NewVolume { replicas: Some(2), ..volume_in_domain(text, "node") });
    for number in 0..40 {
        submit(&mut state, N1, pair(&format!("g{number}"))).unwrap();
    }
    finish_all(&mut state);
    assert_eq!([N1, N2, N3, N4].map(|node| state.catalog().stored_group_count(node)), [40, 10, 10, 20]);
    state.end_incarnation(N2);
    perform(&mut state, N1, create("db"));
    assert!(!group(&state, "db").first_copyset().contains(&N2));
    state.end_incarnation(N3);
    state.end_incarnation(N4);
    assert!(refusal(&mut state, create("late")).contains("only 1 suitable nodes are up"));
}

#[test]
fn labels_separate_replicas_and_cannot_be_changed_to_join_them() {
    let mut state = storage_cluster_of(5);
    for (node, rack) in [(N1, "a"), (N2, "a"), (N3, "b"), (N4, "b")] {
        perform(&mut state, N1, label(node, Some(rack)));
    }
    let three = NewVolume { replicas: Some(3), ..volume_in_domain("db", "rack") };
    assert!(refusal(&mut state, Action::CreateVolume(three)).ends_with("3 requested, 2 available"));
    perform(&mut state, N1, Action::CreateVolume(volume_in_domain("db", "rack")));
    assert_eq!(group(&state, "db").first_copyset(), [N1, N3]);
    assert!(refusal(&mut state, label(N3, Some("a"))).contains("have the same rack"));
    assert!(refusal(&mut state, label(N3, None)).contains("has no label rack"));
    perform(&mut state, N1, label(N3, Some("c")));
    perform(&mut state, N1, set(Some(3), None, None));
    assert_eq!(group(&state, "db").first_copyset(), [N1, N3, N4]);
}

#[test]
fn nodes_are_committed_before_the_first_volume_and_released_if_it_fails() {
    let mut state = storage_cluster_of(3);
    submit(&mut state, N1, create("db")).unwrap();
    submit(&mut state, N2, create("db/second")).unwrap();
    let Group { id, epoch, .. } = *group(&state, "db");
    assert!(state.seen_from(N3).stores_lane(id) && State::decode(&state.encode()).is_ok());
    assert_eq!(update_lane(&mut state, N1, epoch, LaneUpdate::IssueEpoch { above: 0 }), Ok(()));

    let intent = state.intents().next_of(N1).unwrap().id;
    propose(&mut state, N2, Change::Cancel { intent }).unwrap();
    assert!(state.catalog().groups().is_empty() && state.intents().all().is_empty());
    for node in [N1, N2, N3] {
        assert_eq!(tombstones(&state, node), [Tombstone::Replicas { group: id, lanes: 1 }]);
    }
    let late = LaneUpdate::Commit { record: lane_record(1, 1, &[1]) };
    assert_eq!(update_lane(&mut state, N1, epoch, late), Err(ApiErrorKind::Conflict));
}

/// Returns a cluster of 3 in which node 1 owns groups for two full slices and a third one.
fn cluster_with_many_groups() -> State {
    let mut state = storage_cluster_of(3);
    for number in 0..2 * REASSIGNED_GROUPS_MAX + 10 {
        perform(&mut state, N1, create(&format!("g{number}")));
    }
    state
}

/// Proposes the next slice, and checks that no group is served under its epoch of `before` with node 1 as its owner.
fn reassign_slice(state: &mut State, before: &State) -> Vec<Event> {
    let events = propose(state, N2, Change::ReassignGroups).unwrap().events;
    for group in state.catalog().groups().values().filter(|it| state.membership().has_live_owner(it)) {
        assert!(group.epoch > before.catalog().group_by_id(group.id).unwrap().1.epoch);
    }
    events
}

#[test]
fn many_groups_fail_over_in_slices() {
    let before = cluster_with_many_groups();
    let mut state = before.clone();
    state.end_incarnation(N1);
    assert_eq!(state.catalog().groups_of(N1).count(), REASSIGNED_GROUPS_MAX + 10);
    assert_eq!(State::decode(&state.encode()).unwrap(), state);

    // A group that waits takes no intents, and does not escape the reassignment under another name.
    let waiting = state.catalog().groups_of(N1).next().unwrap().0.clone();
    let error = submit(&mut state, N2, create(&format!("{waiting}/second"))).unwrap_err();
    assert_eq!(error.kind, ApiErrorKind::Unavailable);
    state.catalog.rename_group(&waiting, &name("a"));

    reassign_slice(&mut state, &before);
    assert_eq!(state.catalog().groups_of(N1).count(), 10);
    reassign_slice(&mut state, &before);
    assert_eq!(state.catalog().groups_of(N1).count(), 0);
    let finished = state.clone();
    assert_eq!((reassign_slice(&mut state, &before), &state), (vec![], &finished));
    assert_eq!(state.check(), Ok(()));
}

#[test]
fn an_owner_that_returns_during_its_failover_serves_no_group_under_an_old_epoch() {
    let before = cluster_with_many_groups();
    let mut state = before.clone();
    for node in [N3, N2, N1] {
        state.end_incarnation(node);
    }
    state.begin_incarnation(N2, 2);
    state.begin_incarnation(N1, 2);
    let served = |state: &State| {
        state.catalog().groups().values().filter(|group| state.membership().has_live_owner(group)).count()
    };
    assert!(served(&state) <= REASSIGNED_GROUPS_MAX);
    while !reassign_slice(&mut state, &before).is_empty() {}
    assert_eq!((served(&state), state.check()), (before.catalog().groups().len(), Ok(())));
}

#[test]
fn each_update_of_a_batch_succeeds_or_fails_by_itself() {
    let mut state = cluster_with_db(3);
    let Group { id, epoch, .. } = *group(&state, "db");
    let issue =
        |epoch, above| LaneReport { group: id, lane: 0, epoch, update: LaneUpdate::IssueEpoch { above } };
    let mut apply = |node, reports: Vec<_>| {
        let parts =
            propose(&mut state, node, Change::UpdateLanes { reports }).map_err(|error| error.kind)?.parts;
        Ok((parts.iter().map(Result::is_ok).collect(), state.lanes().writer(id, 0).epoch))
    };
    assert_eq!(
        apply(N1, vec![issue(epoch, 4), issue(epoch - 1, 50), issue(epoch, 0)]),
        Ok((vec![true, false, true], 6))
    );
    assert_eq!(apply(N2, vec![issue(epoch, 50)]), Ok((vec![false], 6)));
    assert_eq!(apply(N1, vec![issue(epoch, 0); LANE_REPORTS_MAX + 1]), Err(ApiErrorKind::Limit));
}

#[test]
fn failover_spreads_the_groups_in_one_event() {
    let mut state = storage_cluster_of(3);
    for number in 0..6 {
        perform(&mut state, N1, create(&format!("g{number}")));
    }
    perform(&mut state, N1, Action::CreateVolume(volume_in_domain("local", "device")));
    let events = state.end_incarnation(N1);
    assert!(
        matches!(&events[..], [_, Event::GroupsReassigned { groups }] if groups.len() == 7),
        "{events:?}"
    );
    assert_eq!([N1, N2, N3].map(|node| state.catalog().usage_of(node).volumes), [1, 3, 3]);
    let groups = vec![group(&state, "local").id];
    assert_eq!(
        state.begin_incarnation(N1, 2),
        [Event::IncarnationChanged { node: N1 }, Event::GroupsReassigned { groups }]
    );
}

#[test]
fn failover_avoids_a_stale_replica_and_fences_the_former_owner() {
    let mut state = cluster_with_db(3);
    let Group { id, epoch, .. } = *group(&state, "db");
    update_lane(&mut state, N1, epoch, LaneUpdate::IssueEpoch { above: 4 }).unwrap();
    let switch = |revision| LaneUpdate::Commit { record: lane_record(5, revision, &[0b111, 0b101]) };
    update_lane(&mut state, N1, epoch, switch(1)).unwrap();
    state.end_incarnation(N1);
    assert_eq!((group(&state, "db").owner, group(&state, "db").epoch), (N3, epoch + 1));
    for (node, epoch) in [(N1, epoch), (N1, epoch + 1), (N3, epoch)] {
        assert_eq!(update_lane(&mut state, node, epoch, LaneUpdate::Written), Err(ApiErrorKind::Conflict));
    }
    update_lane(&mut state, N3, epoch + 1, LaneUpdate::IssueEpoch { above: 0 }).unwrap();
    assert_eq!((state.lanes().writer(id, 0).epoch, state.lanes().records()[&id][&0].version.epoch), (6, 5));
    for update in [switch(2), LaneUpdate::ReserveSegments { epoch: 5, first: 0 }] {
        assert_eq!(update_lane(&mut state, N3, epoch + 1, update), Err(ApiErrorKind::Conflict));
    }
}

#[test]
fn group_without_a_candidate_goes_to_the_first_node_that_returns() {
    let mut state = cluster_with_db(4);
    for node in [N2, N3, N1] {
        state.end_incarnation(node);
    }
    assert!(group(&state, "db").owner == N1 && !state.membership().has_live_owner(group(&state, "db")));
    let snapshot = Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: None };
    assert!(refusal(&mut state, snapshot).contains("are down"));
    let epoch = group(&state, "db").epoch;
    for (first, owner) in [(N1, N1), (N3, N3)] {
        let mut state = state.clone();
        state.begin_incarnation(first, 2);
        state.begin_incarnation(N2, 2);
        assert_eq!((group(&state, "db").owner, group(&state, "db").epoch), (owner, epoch + 1));
    }
}

#[test]
fn restart_of_a_single_node_is_not_a_change() {
    let mut state = storage_cluster_of(1);
    let applied = state.applied();
    assert_eq!((state.end_incarnation(N1), state.begin_incarnation(N1, 2)), (vec![], vec![]));
    assert_eq!((state.applied(), state.membership().incarnation_of(N1)), (applied, Some(2)));
}

#[test]
fn failover_ends_intents_and_checks_and_hands_over_tombstones() {
    let mut state = cluster_with_db(3);
    let id = group(&state, "db").id;
    perform(&mut state, N1, create("db/old"));
    perform(&mut state, N1, Action::DeleteVolume { volume: volume_name("db/old") });
    perform(&mut state, N2, Action::CheckGroups { group: None });
    submit(&mut state, N2, create("db/started")).unwrap();
    submit(&mut state, N2, create("db/waiting")).unwrap();
    let finish = result_of(&state, state.intents().next_of(N1).unwrap());
    state.end_incarnation(N1);
    assert!(state.intents().all().is_empty() && propose(&mut state, N1, finish).is_err());
    assert!(state.operations().all()[&1].failure().is_some_and(|cause| cause.contains("repeat the check")));
    let mut expected =
        ["db/old", "db/started"].map(|it| Tombstone::Volume { group: id, volume: VolumeId(id_of(it)) });
    expected.sort();
    assert_eq!((tombstones(&state, N1), tombstones(&state, N2)), (vec![], expected.to_vec()));
}

#[test]
fn move_needs_a_live_replica_node_when_it_commits() {
    let mut state = cluster_with_db(4);
    let to = |to| Action::MoveGroup { group: name("db"), to };
    assert!(refusal(&mut state, to(N4)).contains("has no replica"));
    assert_eq!(submit(&mut state, N2, to(N1)).unwrap().events, []);
    submit(&mut state, N2, to(N3)).unwrap();
    let finish = result_of(&state, state.intents().next_of(N1).unwrap());
    let mut failed = state.clone();
    failed.end_incarnation(N3);
    propose(&mut failed, N1, finish.clone()).unwrap();
    assert_eq!((group(&failed, "db"), failed.intents().all().len()), (group(&state, "db"), 0));

    submit(&mut state, N2, create("db/waiting")).unwrap();
    propose(&mut state, N1, finish).unwrap();
    assert_eq!(
        (group(&state, "db").owner, state.intents().all().len(), state.catalog().volumes().len()),
        (N3, 0, 1)
    );
}

#[test]
fn only_a_change_of_the_owner_displaces_waiting_intents() {
    let changes = [
        (Action::MoveGroup { group: name("db"), to: N3 }, 1, 2),
        (set(Some(2), None, None), 0, 3),
        (Action::RenameGroup { group: name("db"), to: name("other") }, 0, 2),
    ];
    for (change, displaced_count, volumes) in changes {
        let mut state = cluster_with_db(3);
        for action in [create("db/first"), change, create("db/waiting")] {
            submit(&mut state, N2, action).unwrap();
        }
        let events = finish_all(&mut state);
        let displaced =
            events.iter().filter(|it| matches!(it, Event::IntentEnded { is_displaced: true, .. }));
        assert_eq!(
            (displaced.count(), state.catalog().volumes().len()),
            (displaced_count, volumes),
            "{events:?}"
        );
    }
}

#[test]
fn former_single_node_group_is_replicated_and_lowered_again() {
    let mut state = storage_cluster_of(3);
    perform(&mut state, N2, Action::CreateVolume(volume_in_domain("db", "device")));
    let revision = state.history().revision();
    perform(&mut state, N1, set(Some(3), None, None));
    let db = group(&state, "db").clone();
    assert_eq!((&db.first_copyset()[..], db.policy.min_replicas, db.epoch), (&[N2, N1, N3][..], 2, 2));
    assert!(db.revision > revision);

    perform(&mut state, N1, Action::MoveGroup { group: name("db"), to: N3 });
    perform(&mut state, N1, set(Some(2), None, None));
    assert_eq!((group(&state, "db").owner, &group(&state, "db").first_copyset()[..]), (N3, &[N2, N3][..]));
    assert_eq!((group(&state, "db").leaving(), tombstones(&state, N1)), (vec![(N1, 1)], vec![]));
    let vacated = vacate(&state, "db", 0b10);
    perform(&mut state, N3, vacated);
    let deletion = vec![Tombstone::Replicas { group: db.id, lanes: 1 }];
    assert_eq!(tombstones(&state, N1), deletion);
    assert!(refusal(&mut state, set(Some(3), None, None)).contains("still deleting"));
    propose(&mut state, N1, Change::ClearTombstones { tombstones: deletion }).unwrap();
    perform(&mut state, N1, set(Some(3), None, None));
}

#[test]
fn unsafe_changes_are_refused() {
    let mut state = cluster_with_db(3);
    assert!(refusal(&mut state, set(None, None, Some("device"))).contains("3 requested, 1 available"));
    assert!(refusal(&mut state, set(None, None, Some("rack"))).contains("value of the label rack"));
    assert!(refusal(&mut state, set(Some(2), Some(3), None)).contains("must be 1 to 2"));
    assert!(refusal(&mut state, Action::CreateVolume(new_volume("db/ram"))).contains("log-structured"));
    state.end_incarnation(N2);
    state.end_incarnation(N3);
    assert!(refusal(&mut state, set(Some(2), None, None)).contains("n2 would keep its replica"));
    submit(&mut state, N1, set(None, Some(1), None)).unwrap();
    assert_eq!(group(&state, "db").policy.min_replicas, 1, "it takes no intent");
}

#[test]
fn replica_node_keeps_its_role_and_its_last_device() {
    let mut state = cluster_with_db(3);
    let device = device_on(N3, "/d").id;
    assert!(refusal(&mut state, Action::DrainDevice { device }).contains("no other device"));
    perform(&mut state, N3, Action::Report(NodeReport::FailDevice { device, cause: "broken".into() }));
    perform(&mut state, N3, Action::RemoveDevice { device, force: true });
    let change = NodeChange { roles: Some([NodeRole::Gateway].into()), ..NodeChange::default() };
    assert!(refusal(&mut state, Action::UpdateNode { node: N3, change }).contains("groups: 1"));
}

#[test]
fn removed_node_is_replaced_only_on_request() {
    let mut state = cluster_with_db(4);
    assert!(refusal(&mut state, Action::ReplaceNode { node: N2 }).contains("still a member"));
    state.remove_node(N1, TIME_MS);
    assert_eq!((group(&state, "db").owner, group(&state, "db").first_copyset()[0]), (N2, N1));
    let epoch = group(&state, "db").epoch;
    perform(&mut state, N2, Action::ReplaceNode { node: N1 });
    assert_eq!(
        (&group(&state, "db").first_copyset()[..], group(&state, "db").epoch),
        (&[N4, N2, N3][..], epoch + 1)
    );
    assert!(!state.membership().nodes().contains_key(&N1) && state.devices().all().len() == 3);
}

#[test]
fn abandoned_node_is_replaced_below_the_minimum_if_a_complete_replica_remains() {
    for (is_unconfirmed, third) in [(false, N4), (true, N3)] {
        let mut state = cluster_with_db(4);
        state.catalog.update_group(&name("db"), |group| group.is_unconfirmed = is_unconfirmed);
        state.end_incarnation(N2);
        state.remove_node(N3, TIME_MS);
        perform(&mut state, N1, Action::ReplaceNode { node: N3 });
        assert_eq!(group(&state, "db").first_copyset(), [N1, N2, third]);
    }
}

#[test]
fn empty_replica_does_not_make_up_the_minimum_beside_an_incomplete_one() {
    let mut state = cluster_with_db(4);
    state.catalog.update_group(&name("db"), |group| group.usage.incomplete = group.layout.stores_on(N1));
    state.end_incarnation(N2);
    state.remove_node(N3, TIME_MS);
    perform(&mut state, N1, Action::ReplaceNode { node: N3 });
    assert_eq!(group(&state, "db").first_copyset(), [N1, N2, N3]);
    perform(&mut state, N1, set(None, Some(1), None));
    assert_eq!(group(&state, "db").first_copyset(), [N1, N2, N4]);
}

#[test]
fn replica_count_is_not_raised_while_the_group_lacks_its_minimum() {
    let mut state = storage_cluster_of(3);
    let pair = NewVolume { replicas: Some(2), ..volume_in_domain("db", "node") };
    perform(&mut state, N1, Action::CreateVolume(pair));
    perform(&mut state, N1, set(None, Some(2), None));
    state.end_incarnation(group(&state, "db").first_copyset()[1]);
    assert!(refusal(&mut state, set(Some(3), None, None)).contains("fewer than 2"));
    perform(&mut state, N1, set(None, Some(1), None));
    perform(&mut state, N1, set(Some(3), None, None));
    assert_eq!(group(&state, "db").first_copyset().len(), 3);
}
