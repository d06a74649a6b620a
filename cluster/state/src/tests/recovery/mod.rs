//! The recovery of a cluster from the copies of its state, and the return of nodes.

mod found_groups;

use std::collections::BTreeSet;

use crate::testing::*;
use crate::*;

/// The ids that a new quorum gives to the nodes 1 to 3.
const NEW: [NodeId; 3] = [NodeId(101), NodeId(102), NodeId(103)];

fn create(text: &str) -> Action {
    Action::CreateVolume(volume_in_domain(text, "node"))
}

fn cluster_with_db() -> State {
    let mut state = storage_cluster_of(3);
    perform(&mut state, N1, create("db"));
    state
}

fn db(state: &State) -> &Group {
    &state.catalog().groups()[&name("db")]
}

/// Returns the reinstalled machine of node `former`, with the id `id`.
fn reinstalled(former: NodeId, id: NodeId) -> NewNode {
    NewNode { name: new_node(former).name, ..new_node(id) }
}

/// Returns a recovery that node 1 has begun from `state`.
fn begin(mut state: State) -> State {
    state.bootstrap(new_cluster("recovered"), reinstalled(N1, NEW[0]), TIME_MS).unwrap();
    state.begin_incarnation(NEW[0], 1);
    state
}

fn join(state: &mut State, through: NodeId, node: NewNode) -> Result<Effects, ApiError> {
    let (token, id) = (SecretHash::of(&node.node_id.0.to_le_bytes()), node.node_id);
    perform(
        state,
        through,
        Action::CreateJoinToken { hash: token, expires_at_ms: TIME_MS + 1000, reusable: false },
    );
    let effects = submit(state, through, Action::JoinNode { token, node })?;
    state.begin_incarnation(id, 1);
    Ok(effects)
}

fn step(state: &mut State, node: NodeId, step: RecoveryAction) -> Result<Effects, ApiError> {
    submit(state, node, Action::Recovery(step))
}

/// Offers `copy` in two parts.
fn offer(state: &mut State, node: NodeId, copy: &State) {
    let text = String::from_utf8(copy.without_plain_secrets().encode()).unwrap();
    for (offset, text, is_last) in [(0, &text[..100], false), (100, &text[100..], true)] {
        step(state, node, RecoveryAction::Offer { offset, text: text.into(), is_last }).unwrap();
    }
}

fn examine(state: &mut State, node: NodeId, former: NodeId) {
    let devices = [device_on(former, "/d").id].into();
    step(state, node, RecoveryAction::Examine { devices, problems: Vec::new() }).unwrap();
}

#[test]
fn recovery_waits_for_all_devices_and_the_newest_copy_wins() {
    let old = cluster_with_db();
    let mut new = old.clone();
    perform(&mut new, N1, create("later"));
    let mut state = begin(State::lost());
    assert!(step(&mut state, NEW[0], RecoveryAction::Resume).unwrap_err().cause.contains("no copy"));
    for (former, id, copy) in [(N1, NEW[0], &old), (N2, NEW[1], &new), (N3, NEW[2], &old)] {
        assert!(state.history().is_recovering());
        assert!(submit(&mut state, NEW[0], create("early")).unwrap_err().cause.contains("being recovered"));
        if former != N1 {
            let name = format!("n{former}");
            assert!(state.awaited_devices().any(|it| state.membership().node_name(it.node) == name));
            join(&mut state, NEW[0], reinstalled(former, id)).unwrap();
        }
        offer(&mut state, id, copy);
        examine(&mut state, id, former);
    }
    let state = State::decode(&state.encode()).unwrap();
    assert!(!state.history().is_recovering() && state.history().includes(&new.position()));
    assert_eq!((&db(&state).first_copyset()[..], state.catalog().groups().len()), (&NEW[..], 2));
    assert_eq!(state.history().cluster(), old.history().cluster());
    let writer = state.lanes().writer(db(&state).id, 0);
    // The engine takes a lane with an epoch of 2^31 or more for corrupt.
    assert!((1 << 20..1 << 30).contains(&writer.epoch) && writer.segments_end > 1 << 20, "{writer:?}");
    assert_eq!(writer.doubt, Some(LaneDoubt::Outdated { min_replicas: 2, lost_replicas: 0 }));
}

#[test]
fn flattening_continues_after_a_reinstallation_and_a_recovery() {
    let mut state = cluster_with_db();
    let (id, from, volume) = (VolumeId(id_of("clone")), "db@a/db".parse().unwrap(), volume_name("db/clone"));
    for action in [
        Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: None },
        Action::CloneVolume(NewClone { id, from, name: volume.clone(), is_base: false, read_only: false }),
        Action::FlattenVolume { volume },
    ] {
        perform(&mut state, N1, action);
    }
    let mut recovered = begin(state.clone());
    step(&mut recovered, NEW[0], RecoveryAction::Resume).unwrap();
    // The group keeps its owner, because no other node is live.
    for node in [N2, N3, N1] {
        state.end_incarnation(node);
    }
    join(&mut state, N2, reinstalled(N1, NEW[0])).unwrap();
    for state in [recovered, state] {
        assert_eq!(state.flattening_of(id).map(Operation::runner), Some(NEW[0]));
        assert_eq!(state.check(), Ok(()));
    }
}

#[test]
fn a_newer_copy_without_the_secret_of_the_cluster_is_not_adopted() {
    let genuine = cluster_with_db();
    let mut newer = genuine.clone();
    perform(&mut newer, N1, create("later"));
    let secret = genuine.position().secret.0.to_string();
    let text = String::from_utf8(newer.encode()).unwrap().replace(&secret, &id_of("guess").to_string());
    let forged = State::decode(text.as_bytes()).unwrap();
    let mut state = begin(genuine.clone());
    offer(&mut state, NEW[0], &forged);
    assert_eq!(state.position().revision, genuine.position().revision);
    offer(&mut state, NEW[0], &newer);
    assert_eq!(state.position().revision, newer.position().revision);
    // If a recovery from bare disks has taken the forgery first, the real devices stop that recovery.
    assert!(!forged.history().includes(&genuine.position()));
    assert!(!format!("{:?}", genuine.position()).contains(&secret));
}

#[test]
fn copies_of_other_clusters_and_histories_are_not_adopted() {
    let old = cluster_with_db();
    let mut foreign = State::default();
    foreign.bootstrap(new_cluster("foreign"), new_node(N1), TIME_MS).unwrap();
    let (mut recovered, mut abandoned) = (old.clone(), old.clone());
    recover_alone(&mut recovered, N1);
    for text in ["a", "b", "c"] {
        perform(&mut abandoned, N1, create(text));
    }
    let mut state = recovered.clone();
    state.bootstrap(new_cluster("again"), new_node(N1), TIME_MS).unwrap();
    for copy in [&foreign, &abandoned, &old] {
        offer(&mut state, N1, copy);
        assert_eq!(state.position(), recovered.position());
    }
    assert!(!recovered.history().includes(&abandoned.position()), "its devices are ahead");
    let torn = RecoveryAction::Offer { offset: 0, text: "{".into(), is_last: true };
    assert_eq!(step(&mut state, N1, torn).unwrap_err().kind, ApiErrorKind::Invalid);

    let mut state = begin(old);
    offer(&mut state, NEW[0], &recovered);
    assert_eq!(state.position().history, recovered.position().history);
}

#[test]
fn recovered_state_orders_no_deletion_and_lists_what_it_lacked() {
    let mut state = cluster_with_db();
    // The lost part of the log may have the results of these.
    submit(&mut state, N1, create("db/second")).unwrap();
    submit(&mut state, N2, create("unfinished")).unwrap();
    for node in [N1, N3] {
        state.remove_node(node, TIME_MS);
    }
    state.end_incarnation(N2);
    assert_ne!(state.tombstones().of(N2).count(), 0);
    recover_alone(&mut state, N2);
    assert_eq!((state.tombstones().of(N2).count(), state.check()), (0, Ok(())));
    let (lane, volume) = (GroupId(1 << 40), VolumeId(id_of("db/second")));
    assert!(db(&state).is_unconfirmed && state.history().retains_unlisted(N2, lane));

    step(&mut state, N2, RecoveryAction::ConfirmPool { unlisted: BTreeSet::from([lane]) }).unwrap();
    assert!(
        state.history().retains_unlisted(N2, lane) && !state.history().retains_unlisted(N2, db(&state).id)
    );
    step(&mut state, N2, RecoveryAction::DropUnlisted).unwrap();
    assert!(!state.history().retains_unlisted(N2, lane));

    state.catalog.update_group(&name("db"), |group| group.owner = N2);
    let unlisted = Unlisted { volumes: [(volume, 1 << 20)].into(), ..Unlisted::default() };
    let confirm = RecoveryAction::ConfirmGroup { group: db(&state).id, unlisted };
    step(&mut state, N2, confirm).unwrap();
    assert!(
        state.catalog().volumes()[&volume].name.as_str().starts_with("db/lost-found-")
            && !db(&state).is_unconfirmed
    );
}

#[test]
fn reinstalled_node_takes_its_place_once_that_has_no_lease() {
    let mut state = cluster_with_db();
    assert!(join(&mut state.clone(), N1, reinstalled(N2, NEW[1])).is_err());
    state.end_incarnation(N2);
    let foreign = NewNode { former_cluster: Some(id_of("foreign")), ..reinstalled(N2, NEW[1]) };
    assert!(join(&mut state.clone(), N1, foreign).is_err());
    join(&mut state, N1, reinstalled(N2, NEW[1])).unwrap();
    assert_eq!(
        (&db(&state).first_copyset()[..], state.lanes().stale_replicas(db(&state))),
        (&[N1, NEW[1], N3][..], 0)
    );
    assert_eq!((state.devices().of_node(NEW[1]).count(), state.membership().nodes().len()), (1, 3));
    assert_eq!(state.membership().nodes()[&NEW[1]].id, new_node(N2).id);
}

#[test]
fn operation_that_a_recovery_or_a_reinstallation_ends_does_not_blame_a_removal() {
    let mut state = cluster_with_db();
    let device = device_on(N1, "/other");
    perform(&mut state, N1, Action::AddDevice(device.clone()));
    perform(&mut state, N1, Action::DrainDevice { device: device.id });
    let mut reinstalled_first = state.clone();
    reinstalled_first.end_incarnation(N1);
    join(&mut reinstalled_first, N2, reinstalled(N1, NEW[1])).unwrap();
    for (state, cause) in [(begin(state), "was recovered"), (reinstalled_first, "was reinstalled")] {
        let operations = format!("{:?}", state.operations().all());
        assert!(operations.contains(cause), "{operations}");
    }
}

#[test]
fn recovery_without_a_state_does_not_replace_that_of_a_joiner() {
    let survivor =
        NewNode { former_cluster: cluster_with_db().history().cluster(), ..reinstalled(N2, NEW[1]) };
    let refusal = join(&mut begin(State::lost()), NEW[0], survivor).unwrap_err();
    assert!(format!("{refusal:?}").contains("--rebuild-quorum"), "{refusal:?}");
}

#[test]
fn moved_disk_keeps_its_secret() {
    let mut state = storage_cluster_of(2);
    let new = NewDevice { secret_hash: Some(SecretHash::of(b"formatted")), ..device_on(N1, "/e") };
    perform(&mut state, N1, Action::AddDevice(new.clone()));
    perform(&mut state, N2, Action::AddDevice(NewDevice { secret_hash: None, ..new.clone() }));
    let device = &state.devices().all()[&new.id];
    assert_eq!((device.node, device.secret_hash), (N2, new.secret_hash));
}

#[test]
fn stores_follow_a_moved_disk() {
    const N4: NodeId = NodeId(4);
    let mut state = storage_cluster_of(4);
    perform(&mut state, N1, create("db"));
    perform(&mut state, N1, Action::CreateVolume(volume_in_domain("local", "device")));
    perform(&mut state, N1, Action::AddDevice(device_on(N1, "/e")));
    let moved =
        |path: &str| Action::AddDevice(NewDevice { path: format!("/moved{path}"), ..device_on(N1, path) });
    let places = |state: &State, text: &str| {
        let group = &state.catalog().groups()[&name(text)];
        (
            group.owner,
            group.first_copyset(),
            Vec::from_iter(
                group
                    .layout
                    .stores
                    .iter()
                    .flat_map(|it| it.other_nodes.iter().map(|node| (*node, it.number)))
                    .chain(group.leaving()),
            ),
        )
    };
    for (to, owner, first, others) in [(N4, N4, N4, vec![]), (N2, N1, N1, vec![(N2, 0)])] {
        let mut state = state.clone();
        perform(&mut state, to, moved("/d"));
        assert_eq!(places(&state, "db"), (N1, vec![N1, N2, N3], vec![(to, 0)]));
        assert_eq!(places(&state, "local"), (N1, vec![N1], vec![(to, 0)]));
        perform(&mut state, to, moved("/e"));
        assert_eq!(places(&state, "db"), (owner, vec![first, N2, N3], others));
        assert_eq!(places(&state, "local"), (to, vec![to], vec![]));
        assert_eq!((state.devices().of_node(to).count(), state.lanes().stale_replicas(db(&state))), (3, 0));
    }
}

#[test]
fn volume_that_is_deleted_before_its_group_opens_is_not_found_again() {
    let mut state = storage_cluster_of(1);
    for text in ["db/a", "db/b"] {
        perform(&mut state, N1, Action::CreateVolume(log_volume(text)));
    }
    recover_alone(&mut state, N1);
    submit(&mut state, N1, Action::DeleteVolume { volume: volume_name("db/b") }).unwrap();
    let unlisted = Unlisted { volumes: [(VolumeId(id_of("db/b")), 1 << 20)].into(), ..Unlisted::default() };
    let confirm = RecoveryAction::ConfirmGroup { group: db(&state).id, unlisted };
    step(&mut state, N1, confirm).unwrap();
    assert_eq!((state.catalog().volumes().len(), db(&state).is_unconfirmed), (1, false));
}

#[test]
fn found_attachment_is_listed_but_joins_no_snapshot() {
    let mut state = storage_cluster_of(1);
    perform(&mut state, N1, Action::CreateVolume(log_volume("db/a")));
    recover_alone(&mut state, N1);
    let id = VolumeId(id_of("attachment"));
    let unlisted = Unlisted { volumes: [(id, 1 << 20)].into(), bases: [id].into(), ..Unlisted::default() };
    let confirm = RecoveryAction::ConfirmGroup { group: db(&state).id, unlisted };
    step(&mut state, N1, confirm).unwrap();
    let snapshot = snapshot_name("db@next");
    state.catalog.add_snapshot(&snapshot, 1, false, false, TIME_MS);
    let members = &state.catalog().find_snapshot(&snapshot).unwrap().1.volumes;
    assert!(state.catalog().volumes()[&id].read_only && members.keys().eq([&VolumeId(id_of("db/a"))]));
}

#[test]
fn uncommitted_changes_do_not_outrank_a_copy() {
    let committed = cluster_with_db();
    let (mut deposed, mut copy) = (committed.clone(), committed.clone());
    ["a", "b"].into_iter().for_each(|text| drop(perform(&mut deposed, N1, create(text))));
    perform(&mut copy, N1, create("acknowledged"));
    deposed.begin_recovery(Some(committed.position()));
    let mut state = begin(deposed);
    offer(&mut state, NEW[0], &committed);
    assert!(state.catalog().find_group(&name("b")).is_ok(), "the changes may have been committed");
    offer(&mut state, NEW[0], &copy);
    assert!(
        state.catalog().find_group(&name("acknowledged")).is_ok()
            && state.catalog().find_group(&name("b")).is_err()
    );
}

#[test]
fn disk_that_was_passed_over_leaves_the_end_to_the_operator() {
    let mut state = begin(storage_cluster_of(1));
    let (devices, problems) = ([device_on(N1, "/d").id].into(), vec!["/e was passed over".to_owned()]);
    step(&mut state, NEW[0], RecoveryAction::Examine { devices, problems }).unwrap();
    assert!(state.history().is_recovering() && state.awaited_devices().next().is_none());
    examine(&mut state, NEW[0], N1);
    assert!(!state.history().is_recovering());
}

#[test]
fn salvage_is_bound_to_its_replicas_and_drops_the_snapshots_that_they_lack() {
    let mut state = cluster_with_db();
    perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name("db@late"), id: Some(7) });
    let salvage = |replicas| RecoveryAction::Salvage { group: name("db"), keep: None, replicas };
    assert!(step(&mut state, N1, salvage(0)).is_err());
    step(&mut state, N1, salvage(0b101)).unwrap();
    assert_eq!(state.lanes().writer(db(&state).id, 0).doubt, Some(LaneDoubt::Salvaged { replicas: 0b101 }));
    let absent_snapshots = db(&state).snapshots.keys().copied().collect();
    let unlisted = Unlisted { absent_snapshots, ..Unlisted::default() };
    let confirm = RecoveryAction::ConfirmGroup { group: db(&state).id, unlisted };
    step(&mut state, N1, confirm).unwrap();
    assert!(db(&state).snapshots.is_empty() && !db(&state).is_unconfirmed);
}

#[test]
fn a_lane_must_have_what_the_state_lists_until_its_loss_is_accepted() {
    let mut state = cluster_with_db();
    perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name("db@s"), id: None });
    let lane = db(&state).id;
    let volumes: Vec<_> = state.catalog().volumes().keys().copied().collect();
    let snapshots: Vec<_> = db(&state).snapshots.keys().copied().collect();
    assert_eq!(state.required_in_lane(lane), (volumes.clone(), snapshots.clone()));
    step(&mut state, N1, RecoveryAction::Salvage { group: name("db"), keep: None, replicas: 1 }).unwrap();
    assert_eq!(state.required_in_lane(lane), (vec![], vec![]));
    let unlisted = Unlisted { absent_volumes: volumes.into_iter().collect(), ..Unlisted::default() };
    step(&mut state, N1, RecoveryAction::ConfirmGroup { group: lane, unlisted }).unwrap();
    assert_eq!(state.required_in_lane(lane), (vec![], snapshots));

    perform(&mut state, N1, Action::CreateVolume(NewVolume { lazy: true, ..log_volume("new") }));
    assert_eq!(state.required_in_lane(state.catalog().groups()[&name("new")].id), (vec![], vec![]));
}

#[test]
fn salvage_of_several_lanes_names_the_newest_snapshot_that_all_have() {
    let mut state = storage_cluster_of(3);
    let new = NewVolume { lanes: Some(2), size_bytes: Some(1 << 30), ..volume_in_domain("db", "node") };
    perform(&mut state, N1, Action::CreateVolume(new));
    for snapshot in ["db@first", "db@second", "db@third"] {
        perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name(snapshot), id: None });
    }
    step(&mut state, N1, RecoveryAction::Salvage { group: name("db"), keep: None, replicas: 1 }).unwrap();
    let absent_snapshots = db(&state).snapshots.keys().copied().skip(2).collect();
    let unlisted = Unlisted { absent_snapshots, ..Unlisted::default() };
    let confirm = RecoveryAction::ConfirmGroup { group: db(&state).id, unlisted };
    step(&mut state, N1, confirm).unwrap();
    assert!(String::from_utf8(state.encode()).unwrap().contains("`ashlar snapshot restore db@second`"));
    assert!(!db(&state).is_salvaged);
}

#[test]
fn a_recovered_state_binds_the_lanes_unless_the_operator_drops_a_newer_one() {
    let mut state = cluster_with_db();
    perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name("db@s"), id: None });
    let lane = db(&state).id;
    let listed = state.required_in_lane(lane);
    assert_eq!((listed.0.len(), listed.1.len()), (1, 1));
    recover_alone(&mut state, N1);
    assert!(db(&state).is_unconfirmed);
    assert_eq!(state.required_in_lane(lane), listed);

    let device = state.devices().of_node(N1).next().unwrap().id;
    step(&mut state, N1, RecoveryAction::ReportDevice { device, finding: DeviceFinding::Ahead }).unwrap();
    step(&mut state, N1, RecoveryAction::OverruleDevices).unwrap();
    assert_eq!(state.required_in_lane(lane), (vec![], vec![]));
    step(&mut state, N1, RecoveryAction::ConfirmGroup { group: lane, unlisted: Unlisted::default() })
        .unwrap();
    assert_eq!(state.required_in_lane(lane), listed);
}

/// Applies `update` to the first lane of `db`. Returns the node and the epoch of each cut, and whether it is mixed.
fn cuts_after(state: &mut State, update: LaneUpdate) -> Vec<(NodeId, u64, bool)> {
    let lane = db(state).id;
    perform(state, N1, Action::Report(NodeReport::UpdateLane { group: lane, lane: 0, update }));
    state.unchecked_cuts().map(|(_, cut)| (cut.node, cut.epoch, cut.is_mixed)).collect()
}

fn cut(epoch: u64, replicas: u64, in_use: u64) -> LaneUpdate {
    LaneUpdate::Cut { epoch, replicas, in_use, segment: 3, length: 512, sequence: 9 }
}

#[test]
fn cut_stays_for_each_store_until_that_is_read() {
    const N4: NodeId = NodeId(4);
    let mut state = storage_cluster_of(4);
    perform(&mut state, N1, create("db"));
    let replace = Action::ReplaceStore {
        kind: StoreKind::Replicas,
        group: name("db"),
        from: N2,
        skip: 0,
        to: N4,
        cause: MoveCause::Drain,
    };
    perform(&mut state, N1, replace);
    assert_eq!(
        cuts_after(&mut state, cut(5, 0b1110, 0b1010)),
        [(N2, 5, false), (N3, 5, false), (N4, 5, true)]
    );
    let read = |node, epoch| LaneUpdate::CutRead { node, epoch, is_complete: true };
    assert_eq!(cuts_after(&mut state, read(N4, 4)).len(), 3);
    assert_eq!(cuts_after(&mut state, read(N4, 5)), [(N2, 5, false), (N3, 5, false)]);
    let vacated = vacate(&state, "db", 0b10);
    perform(&mut state, N1, vacated);
    state.set_local_node(N2);
    assert!(!db(&state).is_stored_on(N2) && state.retains_local_history(db(&state).id));
}

#[test]
fn only_a_node_that_has_taken_writes_gets_further_cuts() {
    let mut state = storage_cluster_of(3);
    perform(&mut state, N1, create("db"));
    cuts_after(&mut state, cut(5, 0b010, 0));
    assert_eq!(cuts_after(&mut state, cut(6, 0b010, 0)), [(N2, 5, false)]);
    cuts_after(&mut state, LaneUpdate::CutRead { node: N2, epoch: 5, is_complete: false });
    for epoch in [7, 7, 8, 9, 10] {
        cuts_after(&mut state, cut(epoch, 0b010, 0b010));
    }
    let expected = [(N2, 5, true), (N2, 9, true), (N2, 10, true), (N2, 11, false)];
    assert_eq!(cuts_after(&mut state, cut(11, 0b010, 0)), expected);
}

#[test]
fn overdue_cut_releases_the_history_but_still_stops_the_group() {
    let mut state = storage_cluster_of(3);
    perform(&mut state, N1, create("db"));
    let lane = db(&state).id;
    cuts_after(&mut state, cut(5, 0b010, 0));
    let examined = vec![ExaminedChunk { segment: 3, creation: 0 }; 100];
    assert_eq!(cuts_after(&mut state, LaneUpdate::CutOverdue { node: N2, epoch: 5, examined }).len(), 1);
    state.set_local_node(N2);
    assert!(!state.retains_local_history(lane));
    let lengths = state.local_cuts(lane).map(|cut| cut.examined.as_ref().map(Vec::len));
    assert!(lengths.eq([Some(LaneCut::EXAMINED_MAX)]));
    step(&mut state, N1, RecoveryAction::ReportDivergence { lane, node: N2, epoch: 5 }).unwrap();
    let salvage = |node| RecoveryAction::Salvage { group: name("db"), keep: Some(node), replicas: 0b111 };
    assert_eq!([N2, N1].map(|node| step(&mut state, N1, salvage(node)).is_ok()), [false, true]);
}

#[test]
fn the_history_of_a_node_is_retained_and_chosen_in_all_lanes_or_in_none() {
    let mut state = storage_cluster_of(3);
    let new = NewVolume { lanes: Some(2), size_bytes: Some(1 << 30), ..volume_in_domain("db", "node") };
    perform(&mut state, N1, Action::CreateVolume(new));
    let lanes: Vec<_> = db(&state).lanes().collect();
    let update = |state: &mut State, group, update| {
        perform(state, N1, Action::Report(NodeReport::UpdateLane { group, lane: 0, update }));
    };
    lanes.iter().for_each(|lane| update(&mut state, *lane, cut(5, 0b010, 0)));
    step(&mut state, N1, RecoveryAction::ReportDivergence { lane: lanes[1], node: N2, epoch: 5 }).unwrap();
    let overdue = LaneUpdate::CutOverdue { node: N2, epoch: 5, examined: Vec::new() };
    let complete = LaneUpdate::CutRead { node: N2, epoch: 5, is_complete: true };
    for (change, can_return) in [(complete, true), (overdue, false)] {
        let mut state = state.clone();
        update(&mut state, lanes[0], change);
        state.set_local_node(N2);
        assert!(state.retains_local_history(lanes[0]));
        let salvage = RecoveryAction::Salvage { group: name("db"), keep: Some(N2), replicas: 0b111 };
        assert_eq!(step(&mut state, N1, salvage).is_ok(), can_return);
    }
}

#[test]
fn cut_follows_a_moved_disk() {
    const N4: NodeId = NodeId(4);
    let mut before = storage_cluster_of(4);
    perform(&mut before, N1, create("db"));
    let lane = db(&before).id;
    cuts_after(&mut before, cut(5, 0b010, 0));
    for (to, keeps_disk) in [(N4, true), (N3, false)] {
        let mut state = before.clone();
        perform(
            &mut state,
            to,
            Action::AddDevice(NewDevice { path: "/moved".into(), ..device_on(N2, "/d") }),
        );
        state.set_local_node(to);
        assert!(state.retains_local_history(lane));
        step(&mut state, N1, RecoveryAction::ReportDivergence { lane, node: to, epoch: 5 }).unwrap();
        assert_eq!(state.divergence(db(&state)).map(|cut| cut.node), Some(to));
        let salvage = RecoveryAction::Salvage { group: name("db"), keep: Some(to), replicas: 0b111 };
        assert_eq!(step(&mut state, N1, salvage).is_ok(), keeps_disk);
    }
}
