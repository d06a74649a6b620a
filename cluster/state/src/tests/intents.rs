//! Placement, intents, reports and tombstones.

use crate::testing::*;
use crate::*;

fn owner(state: &State, group: &str) -> NodeId {
    state.catalog().groups()[&name(group)].owner
}

fn create_snapshot(text: &str) -> Action {
    Action::CreateSnapshot { snapshot: snapshot_name(text), id: None }
}

fn delete(volume: &str) -> Action {
    Action::DeleteVolume { volume: volume_name(volume) }
}

fn tombstones(state: &State, node: NodeId) -> Vec<Tombstone> {
    state.tombstones().of(node).copied().collect()
}

/// Returns the kind of error with which the intent in `effects` has ended.
fn failure(effects: &Effects) -> Option<ApiErrorKind> {
    let Some(Event::IntentEnded { error, .. }) = effects.events.last() else { panic!("{effects:?}") };
    error.as_ref().map(|error| error.kind)
}

#[test]
fn new_group_goes_to_the_least_provisioned_node_with_enough_devices() {
    let mut state = cluster_of(3);
    for (node, path) in [(N1, "/a"), (N2, "/a"), (N2, "/b")] {
        state.begin_incarnation(node, 1);
        perform(&mut state, node, Action::AddDevice(device_on(node, path)));
    }
    // The requests are concurrent, and node 2 has twice the capacity.
    for number in 0..6 {
        submit(&mut state, N3, Action::CreateVolume(log_volume(&format!("v{number}")))).unwrap();
    }
    assert_eq!(Vec::from_iter(state.intents().all().values().map(|it| it.node)), [N1, N2, N2, N1, N2, N2]);
    finish_all(&mut state);

    let replicated =
        |text, replicas| Action::CreateVolume(NewVolume { replicas: Some(replicas), ..log_volume(text) });
    perform(&mut state, N1, replicated("two", 2));
    assert_eq!(owner(&state, "two"), N2);
    let error = submit(&mut state, N1, replicated("three", 3)).unwrap_err();
    assert!(error.cause.contains("on node n2") && error.cause.contains("2 available"), "{error}");
    let device = device_on(N1, "/a").id;
    assert_eq!(submit(&mut state, N2, Action::DrainDevice { device }).unwrap_err().kind, ApiErrorKind::InUse);
}

#[test]
fn new_group_stays_on_the_proposer_if_it_has_enough_devices() {
    let mut state = cluster_with_volumes();
    for volume in [log_volume("a"), log_volume("b"), new_volume("c")] {
        let group = volume.name.to_string();
        perform(&mut state, N2, Action::CreateVolume(volume));
        assert_eq!(owner(&state, &group), N2);
    }
}

#[test]
fn every_gateway_exports_a_target_with_volumes_of_several_nodes() {
    let mut state = cluster_with_volumes();
    let attach = |volume| Action::AttachVolume { target: name("t"), volume: volume_name(volume), nsid: None };
    let exporters = |state: &State| [N1, N2, N3].map(|node| state.seen_from(node).local_targets().count());
    let owner = |state: &State| state.catalog().node_of_target(&state.exports().targets()[&name("t")]);
    perform(&mut state, N3, Action::CreateTarget(new_target("t")));
    perform(&mut state, N3, attach("v2"));
    assert_eq!(owner(&state), Some(N2));
    perform(&mut state, N1, attach("v1"));
    assert_eq!((exporters(&state), owner(&state)), ([1, 1, 1], None));
    let roles = Some([NodeRole::Storage].into());
    let change = NodeChange { roles, ..Default::default() };
    perform(&mut state, N1, Action::UpdateNode { node: N3, change });
    assert_eq!(exporters(&state), [1, 1, 0]);
}

#[test]
fn placement_respects_the_named_node_the_group_and_reachability() {
    let mut state = cluster_with_volumes();
    let mut create = |new: NewVolume, node: Option<NodeId>, reachable: &[NodeId]| {
        let placement = Placement { node, reachable: reachable.iter().copied().collect(), spread: false };
        let change = Change::submit(&state, Action::CreateVolume(new), placement);
        propose(&mut state, N3, change)
            .map(|effects| Vec::from_iter(effects.nodes))
            .map_err(|error| error.kind)
    };
    assert_eq!(create(log_volume("a"), None, &[N2]), Ok(vec![N2]));
    assert_eq!(create(log_volume("b"), Some(N2), &[N1, N2]), Ok(vec![N2]));
    assert_eq!(create(log_volume("b/pending"), None, &[N1, N2]), Ok(vec![N2]));
    assert_eq!(create(log_volume("v2/x"), None, &[N1, N2]), Ok(vec![N2]));
    assert_eq!(create(log_volume("v2/y"), Some(N1), &[N1, N2]), Err(ApiErrorKind::Conflict));
    assert_eq!(create(log_volume("v2/y"), None, &[N1]), Err(ApiErrorKind::Unavailable));
    assert_eq!(create(log_volume("c"), Some(NodeId(9)), &[N1]), Err(ApiErrorKind::NotFound));
    let image = |text| NewVolume {
        backing: Backing::Image { path: "/i".into() },
        size_bytes: None,
        ..new_volume(text)
    };
    assert_eq!(create(image("i"), None, &[N1, N2]), Ok(vec![N3]));
    assert_eq!(create(image("v2/i"), None, &[N1, N2]), Err(ApiErrorKind::Conflict));
}

#[test]
fn reports_are_refused_from_other_nodes_and_old_epochs() {
    let mut state = cluster_with_volumes();
    let (group, volume) = (state.catalog().groups()[&name("v2")].id, VolumeId(id_of("v2")));
    let update = LaneUpdate::Commit { record: lane_record(1, 1, &[1]) };
    let of_group = [
        Action::Report(NodeReport::UpdateLane { group, lane: 0, update: update.clone() }),
        Action::Report(NodeReport::SetReservation { volume, generation: 0, blob: vec![1] }),
    ];
    let failed = Action::Report(NodeReport::FailDevice {
        device: device_on(N2, "/d").id,
        cause: "write error".into(),
    });
    let old = state.clone();
    state.catalog.update_group(&name("v2"), |group| group.epoch += 1);
    for action in &of_group {
        let error = propose(&mut state, N2, Change::submit(&old, action.clone(), Placement::default()));
        assert!(error.unwrap_err().cause.contains("epoch 2"));
    }
    for action in of_group.into_iter().chain([failed]) {
        assert!(submit(&mut state, N1, action.clone()).unwrap_err().cause.contains("belongs to node n2"));
        assert_eq!(submit(&mut state, N2, action).unwrap().events.len(), 1);
    }
    assert_eq!(state.catalog().volumes()[&volume].reservation.as_ref().unwrap().generation, 1);

    perform(&mut state, N1, delete("v2"));
    let late = submit(&mut state, N2, Action::Report(NodeReport::UpdateLane { group, lane: 0, update }));
    assert_eq!(late.unwrap_err().kind, ApiErrorKind::Conflict);
    assert!(state.lanes().records().is_empty());
}

#[test]
fn only_the_responsible_node_finishes_its_intents_and_in_order() {
    let mut state = cluster_with_volumes();
    let first = state.intents.last_id() + 1;
    for text in ["v2@a", "v2@b"] {
        submit(&mut state, N3, create_snapshot(text)).unwrap();
    }
    assert_eq!(state.catalog().total_usage().snapshots, 0);
    let result = Ok(Action::CreateSnapshot { snapshot: snapshot_name("v2@a"), id: Some(7) });
    let finish = |intent| Change::Finish { intent, epoch: 2, result: result.clone() };
    assert_eq!(propose(&mut state, N1, finish(first)).unwrap_err().kind, ApiErrorKind::Conflict);
    assert_eq!(propose(&mut state, N2, finish(first + 1)).unwrap_err().kind, ApiErrorKind::Conflict);
    assert_eq!(
        propose(&mut state, N2, finish(first)).unwrap().events,
        [
            Event::SnapshotCreated { group: name("v2"), snapshot: 7 },
            Event::IntentEnded { intent: first, origin: N3, node: N2, error: None, is_displaced: false }
        ]
    );
    assert_eq!(propose(&mut state, N2, finish(first)).unwrap_err().kind, ApiErrorKind::NotFound);

    let result = Err(ApiError::new(ApiErrorKind::NoSpace, "create snapshot", "full"));
    let effects = propose(&mut state, N2, Change::Finish { intent: first + 1, epoch: 1, result }).unwrap();
    assert_eq!((failure(&effects), tombstones(&state, N2)), (Some(ApiErrorKind::NoSpace), vec![]));
}

#[test]
fn refused_result_leaves_a_tombstone() {
    let mut base = cluster_with_volumes();
    let (group, action) = (base.catalog().groups()[&name("v2")].id, Action::CreateVolume(log_volume("v2/x")));
    submit(&mut base, N1, action.clone()).unwrap();
    let intent = base.intents.last_id();
    let mut failed = base.clone();
    submit(
        &mut failed,
        N2,
        Action::Report(NodeReport::FailDevice { device: device_on(N2, "/d").id, cause: "error".into() }),
    )
    .unwrap();
    for (mut state, epoch, result, kind) in [
        (base.clone(), 0, action.clone(), ApiErrorKind::Conflict),
        (base.clone(), 1, Action::CreateVolume(log_volume("v2/y")), ApiErrorKind::Failed),
        (failed, 1, action, ApiErrorKind::Conflict),
    ] {
        let effects = propose(&mut state, N2, Change::Finish { intent, epoch, result: Ok(result) }).unwrap();
        assert_eq!((failure(&effects), state.catalog().volumes().len()), (Some(kind), 2));
        assert_eq!(tombstones(&state, N2), [Tombstone::Volume { group, volume: VolumeId(id_of("v2/x")) }]);
    }
}

#[test]
fn cancellation_leaves_a_tombstone_only_if_work_may_have_started() {
    let base = cluster_with_volumes();
    let (group, volume) = (base.catalog().groups()[&name("v2")].id, VolumeId(id_of("v2")));
    let resize =
        |size_bytes| Action::ResizeVolume { volume: volume_name("v2"), size_bytes, allow_shrink: true };
    for (action, tombstone) in [
        (create_snapshot("v2@a"), Some(Tombstone::UnlistedSnapshots { group })),
        (resize(2 << 20), Some(Tombstone::Growth { volume })),
        (resize(512), None),
        (Action::AddDevice(new_device("/e")), Some(Tombstone::Device { device: id_of("/e") })),
    ] {
        let mut state = base.clone();
        submit(&mut state, N2, action).unwrap();
        submit(&mut state, N2, Action::CreateVolume(log_volume("v2/later"))).unwrap();
        for intent in [state.intents.last_id(), state.intents.last_id() - 1] {
            let effects = propose(&mut state, N3, Change::Cancel { intent }).unwrap();
            assert_eq!(failure(&effects), Some(ApiErrorKind::Unavailable));
        }
        assert_eq!(tombstones(&state, N2), Vec::from_iter(tombstone));
    }
}

#[test]
fn nothing_invalidates_a_restore_that_may_have_started() {
    let mut state = cluster_with_volumes();
    let snapshot = snapshot_name("v2@a");
    perform(&mut state, N1, Action::CreateTarget(new_target("t")));
    perform(&mut state, N1, create_snapshot("v2@a"));
    submit(
        &mut state,
        N1,
        Action::RestoreSnapshot { snapshot: snapshot.clone(), volume: None, force: false },
    )
    .unwrap();
    let cancel = Change::Cancel { intent: state.intents.last_id() };
    assert_eq!(propose(&mut state, N1, cancel).unwrap_err().kind, ApiErrorKind::Conflict);
    for action in [
        Action::AttachVolume { target: name("t"), volume: volume_name("v2"), nsid: None },
        Action::DeleteSnapshot { snapshot },
        Action::RenameVolume { volume: volume_name("v2"), to: volume_name("w") },
    ] {
        let events = submit(&mut state, N1, action).unwrap().events;
        assert!(matches!(events[..], [Event::IntentQueued { node: N2, .. }]), "{events:?}");
    }
    let events = finish_all(&mut state);
    assert!(matches!(events[0], Event::SnapshotRestored { .. }));
    assert_eq!(
        events.iter().filter(|event| matches!(event, Event::IntentEnded { error: None, .. })).count(),
        4
    );
    assert_eq!(owner(&state, "w"), N2);
}

#[test]
fn group_cannot_be_renamed_to_one_that_is_being_created() {
    let mut state = cluster_with_volumes();
    submit(&mut state, N1, Action::CreateVolume(log_volume("new"))).unwrap();
    let rename = Action::RenameVolume { volume: volume_name("v2"), to: volume_name("new") };
    assert_eq!(submit(&mut state, N1, rename).unwrap_err().kind, ApiErrorKind::Exists);
}

#[test]
fn ids_under_a_tombstone_are_not_reused() {
    let mut state = cluster_with_volumes();
    let (group, volume) = (state.catalog().groups()[&name("v2")].id, VolumeId(id_of("v2")));
    perform(&mut state, N1, create_snapshot("v2@a"));
    perform(&mut state, N1, Action::DeleteSnapshot { snapshot: snapshot_name("v2@a") });
    let reuse = Action::CreateSnapshot { snapshot: snapshot_name("v2@b"), id: Some(1) };
    assert!(expect_error(&mut state, reuse).cause.contains("pending deletion"));
    assert!(submit(&mut state.clone(), N1, create_snapshot("v2@b")).is_ok());

    // A deletion does not need the owner.
    perform(&mut state, N1, Action::CreateVolume(log_volume("v2/other")));
    let change = Change::submit(&state, delete("v2"), Placement::default());
    assert_eq!(propose(&mut state, N1, change).unwrap().nodes, [N2].into());
    let all = vec![Tombstone::Snapshot { group, snapshot: 1 }, Tombstone::Volume { group, volume }];
    assert_eq!(tombstones(&State::decode(&state.encode()).unwrap(), N2), all);
    let create = Action::CreateVolume(log_volume("v2"));
    assert!(submit(&mut state, N1, create.clone()).unwrap_err().cause.contains("pending deletion"));
    let mut deleted = state.clone();
    perform(&mut deleted, N1, delete("v2/other"));
    assert_ne!(deleted.catalog.free_group_id(&deleted.tombstones, volume), group);

    let (clear, applied) = (Change::ClearTombstones { tombstones: all }, state.applied());
    assert_eq!((propose(&mut state, N1, clear.clone()).unwrap().events, state.applied()), (vec![], applied));
    assert_eq!(propose(&mut state, N2, clear).unwrap().events, [Event::TombstonesCleared { node: N2 }]);
    submit(&mut state, N1, create.clone()).unwrap();
    assert!(submit(&mut state, N1, create).unwrap_err().cause.contains("already being created"));
}

#[test]
fn queues_are_bounded_per_node() {
    let mut state = cluster_with_volumes();
    let mut snapshot = |text: &str| submit(&mut state, N1, create_snapshot(text)).map_err(|error| error.kind);
    for _ in 0..INTENTS_PER_NODE_MAX {
        snapshot("v2@a").unwrap();
    }
    assert_eq!(snapshot("v2@a"), Err(ApiErrorKind::Limit));
    snapshot("v1@a").unwrap();
    let device = device_on(N2, "/d").id;
    assert_eq!(
        submit(&mut state, N2, Action::Report(NodeReport::LoseDevice { device })).unwrap().events,
        [Event::DeviceLost { device }]
    );
    let identity = DiskIdentity { names: vec!["x".repeat(1 << 16)], attachment: None };
    let error =
        submit(&mut state, N1, Action::AddDevice(NewDevice { identity, ..new_device("/e") })).unwrap_err();
    assert_eq!(error.kind, ApiErrorKind::Invalid);
    state.discard_pending_work();
    assert_eq!((state.intents().next_of(N2), state.check()), (None, Ok(())));
}
