//! The transitions of a group's stores, and the usage records.

use super::planner::{GIB, World};
use crate::testing::*;
use crate::*;

const N4: NodeId = NodeId(4);
const N5: NodeId = NodeId(5);

/// Returns a cluster of 5 in which node 1 owns the group `db`, on the nodes 1 to 3.
fn world() -> World {
    let mut world = World::of(&[100; 5]);
    world.create(N1, "db", ("node", 3), 10 * GIB);
    world
}

fn replace(from: NodeId, to: NodeId, cause: MoveCause) -> Action {
    Action::ReplaceStore { kind: StoreKind::Replicas, group: name("db"), from, skip: 0, to, cause }
}

fn add_copyset(nodes: &[NodeId]) -> Action {
    Action::AddCopyset { kind: StoreKind::Replicas, group: name("db"), nodes: nodes.into() }
}

fn set_replicas(count: u8) -> Action {
    Action::SetGroupPolicy {
        group: name("db"),
        compression: None,
        replicas: Some(count),
        erasure_code: None,
        min_replicas: None,
        failure_domain: None,
    }
}

fn update_lane(world: &World, update: LaneUpdate) -> Action {
    Action::Report(NodeReport::UpdateLane { group: world.group("db").id, lane: 0, update })
}

/// Returns a commit of a record with a run on each of the bit masks in `runs`.
fn commit(world: &World, revision: u64, runs: &[u64]) -> Action {
    update_lane(world, LaneUpdate::Commit { record: lane_record(1, revision, runs) })
}

/// Adds the device `path` of node `from` to node `to`.
fn move_disk(world: &mut World, from: NodeId, path: &str, to: NodeId) {
    let new = NewDevice { path: format!("/from{from}{path}"), ..device_on(from, path) };
    perform(&mut world.state, to, Action::AddDevice(new));
}

/// Returns the nodes of each store.
fn store_nodes(world: &World) -> Vec<Vec<NodeId>> {
    world.group("db").layout.stores.iter().map(|store| store.nodes().collect()).collect()
}

fn refusal(world: &mut World, action: Action) -> String {
    submit(&mut world.state, N1, action).unwrap_err().cause
}

#[test]
fn replaced_node_keeps_its_chunks_until_the_owner_has_vacated_it() {
    let mut world = world();
    let Group { id, epoch, .. } = *world.group("db");
    world.stop(N2, 0);
    submit(&mut world.state, N3, replace(N2, N4, MoveCause::Heal)).unwrap();
    assert_eq!((&world.group("db").first_copyset()[..], world.group("db").epoch), (&[N1, N4, N3][..], epoch));
    assert!([N2, N4].iter().all(|node| world.state.seen_from(*node).stores_lane(id)));
    assert_eq!(world.state.placer().node_load(N2).draining_bytes, world.state.placer().node_load(N4).bytes);
    assert_eq!(State::decode(&world.state.encode()).unwrap(), world.state);

    // The first report predates the change that made node 4 leave.
    let late = vacate(&world.state, "db", u64::MAX);
    submit(&mut world.state, N3, replace(N4, N5, MoveCause::Heal)).unwrap();
    assert!(submit(&mut world.state, N3, late.clone()).unwrap_err().cause.contains("belongs to node n1"));
    let outdated = Change::Submit { action: late.clone(), epoch: epoch - 1, placement: Placement::default() };
    assert!(propose(&mut world.state, N1, outdated).is_err());
    assert_eq!(world.state.tombstones().of(N2).count(), 0);
    world.run(late);
    assert_eq!((world.group("db").leaving(), world.state.tombstones().of(N4).count()), (vec![(N4, 3)], 0));

    world.run(vacate(&world.state, "db", u64::MAX));
    assert_eq!((world.group("db").epoch, world.group("db").is_moving()), (epoch, false));
    for node in [N2, N4] {
        assert!(
            !world.state.seen_from(node).stores_lane(id) && world.state.tombstones().of(node).count() == 1
        );
    }
    assert!(refusal(&mut world, replace(N5, N4, MoveCause::Balance)).contains("still deleting"));
}

#[test]
fn further_replica_goes_to_the_store_that_was_leaving() {
    let mut world = World::of(&[100; 3]);
    world.create(N1, "db", ("node", 2), 10 * GIB);
    world.run(replace(N2, N3, MoveCause::Balance));
    world.run(set_replicas(3));
    assert_eq!(
        (&world.group("db").layout.copysets[..], world.group("db").leaving()),
        (&[vec![0, 2, 1]][..], vec![])
    );
}

#[test]
fn owner_closes_the_group_before_it_is_replaced() {
    let mut world = world();
    submit(&mut world.state, N2, replace(N1, N4, MoveCause::Full)).unwrap();
    assert!(world.state.intents().next_of(N1).is_some() && world.group("db").owner == N1);
    finish_all(&mut world.state);
    assert_eq!(world.group("db").owner, N2, "the new store has no data yet");
    [N2, N3, N4, N1].iter().for_each(|node| world.stop(*node, 0));
    world.state.begin_incarnation(N1, 2);
    assert!(
        !world.state.membership().has_live_owner(world.group("db")),
        "a node whose store is leaving cannot own the group"
    );
}

#[test]
fn changes_of_the_layout_keep_the_epoch_and_the_pending_requests() {
    let mut world = world();
    let snapshot = Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: None };
    submit(&mut world.state, N1, snapshot).unwrap();
    let prepared = result_of(&world.state, world.state.intents().next_of(N1).unwrap());
    let before = world.group("db").clone();
    submit(&mut world.state, N1, replace(N2, N4, MoveCause::Balance)).unwrap();
    submit(&mut world.state, N1, add_copyset(&[N5, N4, N3])).unwrap();
    let vacated = vacate(&world.state, "db", 0b10);
    submit(&mut world.state, N1, vacated).unwrap();
    let group = world.group("db");
    assert_eq!(group.all_copysets(), [[N1, N4, N3], [N5, N4, N3]]);
    assert!(group.epoch == before.epoch && group.revision > before.revision && !group.is_stored_on(N2));
    propose(&mut world.state, N1, prepared).unwrap();
    assert_eq!(world.group("db").snapshots.len(), 1);
}

#[test]
fn store_stays_while_a_run_names_it_or_a_lane_was_not_examined() {
    let mut world = world();
    world.run(commit(&world, 1, &[0b111]));
    world.run(replace(N2, N4, MoveCause::Balance));
    world.run(commit(&world, 2, &[0b111, 0b1101]));
    let vacated = vacate(&world.state, "db", 0b10);
    assert!(refusal(&mut world, vacated.clone()).contains("may still have data"));
    world.run(commit(&world, 3, &[0b1101]));
    let unexamined = NodeReport::VacateStores {
        kind: StoreKind::Replicas,
        group: name("db"),
        layout_version: 1,
        stores: 0b10,
        lanes: 0b10,
    };
    assert!(refusal(&mut world, Action::Report(unexamined)).contains("may still have data"));
    world.run(vacated);
    let late = commit(&world, 4, &[0b1101, 0b111]);
    assert!(refusal(&mut world, late).contains("has left the group"));
}

#[test]
fn interrupted_creation_of_a_lane_does_not_keep_a_store() {
    let mut world = world();
    world.run(update_lane(&world, LaneUpdate::IssueEpoch { above: 0 }));
    let record = LaneRecord { root: None, ..lane_record(1, 1, &[0b111]) };
    world.run(update_lane(&world, LaneUpdate::Commit { record }));
    world.run(replace(N2, N4, MoveCause::Balance));
    world.run(Action::Report(NodeReport::VacateStores {
        kind: StoreKind::Replicas,
        group: name("db"),
        layout_version: 1,
        stores: 0b10,
        lanes: 0,
    }));
    assert!(world.group("db").leaving().is_empty());
    let late = commit(&world, 2, &[0b111]);
    assert!(refusal(&mut world, late).contains("is fenced"));
    assert_eq!(world.state.check(), Ok(()));
}

#[test]
fn lane_is_not_created_in_a_store_that_was_removed() {
    for (has_epoch, cause) in [(true, "is fenced"), (false, "has left the group")] {
        let mut world = world();
        let issue = update_lane(&world, LaneUpdate::IssueEpoch { above: 0 });
        world.run(replace(N2, N4, MoveCause::Balance));
        if has_epoch {
            world.run(issue.clone());
        }
        world.run(Action::Report(NodeReport::VacateStores {
            kind: StoreKind::Replicas,
            group: name("db"),
            layout_version: 1,
            stores: 0b10,
            lanes: 0,
        }));
        if !has_epoch {
            world.run(issue);
        }
        let creation = commit(&world, 1, &[0b111]);
        assert!(refusal(&mut world, creation).contains(cause), "{cause}");
    }
}

#[test]
fn numbers_are_given_in_turn() {
    let mut world = world();
    for (step, number) in (3..STORES_MAX).chain([1, 3]).enumerate() {
        let (from, to) = if step % 2 == 0 { (N2, N4) } else { (N4, N2) };
        world.run(replace(from, to, MoveCause::Balance));
        assert_eq!(world.group("db").layout.copysets, [[0, number, 2]]);
        assert!(world.state.complete_rebuilds());
    }
    let mut layout = world.group("db").layout.clone();
    assert_eq!(std::iter::from_fn(|| layout.add_store(N5)).count(), usize::from(STORES_MAX) - 3);
}

#[test]
fn further_replicas_of_a_wide_group_go_to_different_nodes() {
    let mut world = World::of(&[100; 7]);
    world.create(N1, "db", ("node", 2), 10 * GIB);
    (3..=7).for_each(|node| _ = world.run(add_copyset(&[N1, NodeId(node)])));
    world.run(set_replicas(3));
    let layout = &world.group("db").layout;
    assert!((2..=7).all(|node| layout.copysets_with(NodeId(node)).count() <= 3), "{layout:?}");
}

#[test]
fn copysets_that_become_equal_are_merged() {
    let mut world = world();
    world.run(add_copyset(&[N1, N2, N4]));
    world.run(add_copyset(&[N5, N2, N1]));
    assert!(refusal(&mut world, add_copyset(&[N4, N1, N2])).contains("has that copyset already"));
    let further_copyset_bytes = vec![2 * GIB, 3 * GIB];
    world.report("db", GroupUsage { bytes: 10 * GIB, further_copyset_bytes, ..GroupUsage::default() });
    for (from, to, further) in [(N5, N4, vec![5 * GIB]), (N3, N4, vec![])] {
        world.run(replace(from, to, MoveCause::Drain));
        assert_eq!(world.group("db").usage.further_copyset_bytes, further);
    }
    assert_eq!(world.group("db").all_copysets(), [[N1, N2, N4]]);
    assert_eq!((world.group("db").leaving(), world.state.check()), (vec![(N3, 2), (N5, 4)], Ok(())));
}

#[test]
fn move_out_of_a_store_that_stays_ends_with_a_report() {
    let mut world = world();
    world.report("db", GroupUsage::default());
    world.run(add_copyset(&[N1, N2, N4]));
    world.run(replace(N2, N5, MoveCause::Drain));
    assert!(world.group("db").is_moving() && world.group("db").leaving().is_empty());
    assert!(GroupUsage::default().differs_from(&world.group("db").usage), "the owner would not report");
    world.report("db", GroupUsage::default());
    assert_eq!((world.state.catalog().moving_groups().count(), world.state.check()), (0, Ok(())));
}

#[test]
fn forecast_needs_no_report_about_the_copysets() {
    let mut world = world();
    world.run(add_copyset(&[N1, N2, N4]));
    world.run(add_copyset(&[N1, N2, N5]));
    world.run(replace(N5, N4, MoveCause::Drain));
    world.state.catalog.update_group(&name("db"), |group| group.usage = GroupUsage::default());
    assert!(world.state.complete_rebuilds());
}

#[test]
fn lower_count_keeps_the_owner_and_the_complete_stores() {
    for (down, incomplete, surplus) in [(None, 0, N3), (Some(N2), 0, N2), (None, 0b10, N2), (None, 0b1, N3)] {
        let mut world = world();
        world.report("db", GroupUsage { bytes: GIB, incomplete, ..GroupUsage::default() });
        down.into_iter().for_each(|node| world.stop(node, 0));
        let epoch = world.group("db").epoch;
        world.run(set_replicas(2));
        let group = world.group("db");
        assert_eq!(
            (group.owner, group.epoch, group.leaving()),
            (N1, epoch, vec![(surplus, surplus.0 as u8 - 1)])
        );
        assert_eq!(world.state.tombstones().of(surplus).count(), 0);
        world.run(vacate(&world.state, "db", u64::MAX));
        assert_eq!((world.state.tombstones().of(surplus).count(), world.group("db").is_moving()), (1, false));
    }
    let mut world = world();
    world.run(add_copyset(&[N1, N2, N4]));
    world.run(set_replicas(2));
    assert_eq!(
        (world.group("db").all_copysets(), world.group("db").leaving().len()),
        (vec![vec![N1, N2]], 2)
    );
}

#[test]
fn store_on_a_moved_disk_is_gathered_on_its_node() {
    for domain in ["node", "device"] {
        let mut world = World::of(&[100; 2]);
        world.create(N1, "db", (domain, 1), GIB);
        perform(&mut world.state, N1, Action::AddDevice(device_on(N1, "/e")));
        assert!(refusal(&mut world, replace(N1, N1, MoveCause::Drain)).contains("has its replica already"));
        move_disk(&mut world, N1, "/d", N2);
        let [step] = &world.plan()[..] else { panic!("{:?}", world.plan()) };
        assert_eq!(step.action, replace(N1, N1, MoveCause::Drain));
        world.run(step.action.clone());
        assert_eq!(
            (store_nodes(&world), world.group("db").leaving()),
            (vec![vec![N1, N2], vec![N1]], vec![(N1, 0)])
        );
        assert_eq!(world.plan(), []);
        world.run(vacate(&world.state, "db", 0b1));
        assert_eq!([N1, N2].map(|node| world.state.tombstones().of(node).count()), [1, 1]);
        assert_eq!((store_nodes(&world), world.state.check()), (vec![vec![N1]], Ok(())));
    }
}

#[test]
fn heir_takes_the_store_of_a_node_that_has_lost_its_last_device() {
    // An heir that is down does not get the ownership, and one with another replica does not get the place.
    for (heir, is_up, owner, first, leaving) in
        [(N4, true, N4, N4, vec![]), (N4, false, N2, N4, vec![]), (N2, true, N1, N1, vec![(N2, 0)])]
    {
        let mut world = world();
        let device = device_on(N1, "/e").id;
        perform(&mut world.state, N1, Action::AddDevice(device_on(N1, "/e")));
        move_disk(&mut world, N1, "/d", heir);
        if !is_up {
            world.stop(heir, 0);
        }
        world.run(Action::Report(NodeReport::FailDevice { device, cause: "EIO".into() }));
        world.run(Action::RemoveDevice { device, force: true });
        let group = world.group("db");
        assert_eq!(
            (group.owner, group.first_copyset(), group.leaving()),
            (owner, vec![first, N2, N3], leaving)
        );
        assert_eq!((&store_nodes(&world)[0], world.state.check()), (&vec![heir], Ok(())));
    }
}

#[test]
fn group_on_one_node_follows_disks_that_go_to_several() {
    for erasure_code in [None, "2+1".parse().ok()] {
        let mut world = World::of(&[100; 3]);
        for path in ["/e", "/f", "/g"] {
            perform(&mut world.state, N1, Action::AddDevice(device_on(N1, path)));
        }
        world.run(Action::CreateVolume(NewVolume { erasure_code, ..volume_in_domain("db", "device") }));
        move_disk(&mut world, N1, "/d", N2);
        if erasure_code.is_none() {
            world.run(Action::SetGroupPolicy {
                group: name("db"),
                compression: None,
                replicas: Some(2),
                erasure_code: None,
                min_replicas: None,
                failure_domain: Some(FailureDomain::Device),
            });
        }
        ["/e", "/f", "/g"].iter().for_each(|path| move_disk(&mut world, N1, path, N3));
        assert_eq!((world.group("db").owner, store_nodes(&world)), (N2, vec![vec![N2, N3]; 2]));
        assert_eq!(world.state.check(), Ok(()));
    }
}

#[test]
fn removed_store_returns_in_place_of_its_successor() {
    let mut world = world();
    world.run(replace(N2, N4, MoveCause::Heal));
    let leaving = world.group("db").clone();
    world.run(vacate(&world.state, "db", 0b10));
    let placer = world.state.placer();
    for group in [&leaving, world.group("db")] {
        let after = placer.with_returned_store(group, 1, N2).unwrap();
        assert_eq!((after.first_copyset(), after.leaving()), (vec![N1, N2, N3], vec![(N4, 3)]));
        assert!(after.layout.is_well_formed(3));
        for (number, node) in [(3, N5), (1, N3), (STORES_MAX, N5)] {
            assert_eq!(placer.with_returned_store(group, number, node), None, "store {number}");
        }
    }
}

#[test]
fn unsuitable_nodes_are_refused() {
    let mut world = World::of(&[100, 100, 100, 100, 0, 100]);
    world.label("abaabb");
    world.create(N1, "db", ("site", 2), GIB);
    world.run(Action::DrainNode { node: NodeId(6), draining: true });
    for (to, cause) in
        [(N1, "another replica"), (N3, "same site"), (N5, "no working"), (NodeId(6), "draining")]
    {
        assert!(refusal(&mut world, replace(N2, to, MoveCause::Heal)).contains(cause), "{cause}");
    }
    for (nodes, cause) in [
        (&[N1, N3][..], "same site"),
        (&[N1, N1], "same site"),
        (&[N3], "needs 2 nodes"),
        (&[N3, N5], "no working"),
    ] {
        assert!(refusal(&mut world, add_copyset(nodes)).contains(cause), "{cause}");
    }
    world.state.catalog.update_group(&name("db"), |group| group.is_unconfirmed = true);
    assert!(refusal(&mut world, add_copyset(&[N3, N2])).contains("recovered control state"));
}

#[test]
fn abandoned_store_is_dropped_without_letting_an_empty_replica_count() {
    let mut world = world();
    world
        .state
        .catalog
        .update_group(&name("db"), |group| group.usage.incomplete = group.layout.stores_on(N1));
    [N2, N3].iter().for_each(|node| world.stop(*node, 0));
    world.run(replace(N2, N4, MoveCause::Heal));
    world.state.remove_node(N2, TIME_MS);
    world.run(Action::ReplaceNode { node: N2 });
    assert_eq!(world.group("db").leaving(), [(N2, 1)]);
    world.state.begin_incarnation(N3, 2);
    assert!(world.group("db").leaving().is_empty() && !world.state.membership().nodes().contains_key(&N2));
}

#[test]
fn abandoned_node_is_replaced_once_the_remaining_replica_is_reported_as_complete() {
    let mut world = world();
    let incomplete = world.group("db").layout.stores_on(N1);
    world.report("db", GroupUsage { incomplete, ..GroupUsage::default() });
    [N2, N3].iter().for_each(|node| world.stop(*node, 0));
    world.state.remove_node(N2, TIME_MS);
    world.run(Action::ReplaceNode { node: N2 });
    assert!(world.group("db").is_replica_node(N2));
    world.report("db", GroupUsage::default());
    assert!(!world.group("db").is_replica_node(N2) && !world.state.membership().nodes().contains_key(&N2));
}

#[test]
fn usage_changes_only_the_load_and_only_in_its_epoch_and_layout() {
    let mut world = world();
    world.run(add_copyset(&[N1, N4, N3]));
    let (before, further_copyset_bytes) = (world.state.clone(), vec![5 * GIB, GIB]);
    let usage = GroupUsage { bytes: 20 * GIB, further_copyset_bytes, ..GroupUsage::default() };
    let Group { id, epoch, .. } = *world.group("db");
    let report = |epoch, layout_version| {
        Action::Report(NodeReport::ReportUsage {
            capacity_bytes: None,
            groups: vec![UsageReport { group: id, epoch, revision: 0, layout_version, usage: usage.clone() }],
        })
    };
    assert_eq!(perform(&mut world.state, N1, report(epoch - 1, 1)), []);
    assert_eq!(perform(&mut world.state, N1, report(epoch, 0)), []);
    assert_eq!(perform(&mut world.state, N2, report(epoch, 1)), []);
    let proposal = Proposal {
        time_ms: 0,
        actor: None,
        change: Change::submit(&before, report(epoch, 1), Placement::default()),
    };
    let effects = world.state.apply_proposal(N1, &Proposal::decode(&proposal.encode()).unwrap()).unwrap();
    assert_eq!(effects.events, [Event::UsageReported { node: N1 }]);
    assert_eq!([N1, N2, N4, N5].map(|node| world.state.placer().node_load(node).bytes / GIB), [20, 15, 5, 0]);
    assert_eq!((world.state.history(), world.group("db").epoch), (before.history(), epoch));
    assert!(usage.differs_from(&before.catalog().groups()[&name("db")].usage));
    assert!(!GroupUsage { bytes: usage.bytes + GIB / 2, ..usage.clone() }.differs_from(&usage));
}

#[test]
fn thick_volumes_and_local_groups_count_for_the_load() {
    let mut world = world();
    let thick = |text| NewVolume {
        backing: Backing::Log { thick: true },
        size_bytes: Some(30 * GIB),
        ..log_volume(text)
    };
    world.run(Action::CreateVolume(thick("db/thick")));
    world.run(Action::CreateVolume(thick("local")));
    assert_eq!([N1, N2].map(|node| world.state.placer().node_load(node).percent()), [60, 30]);
    assert_eq!(world.state.check(), Ok(()));
}

#[test]
fn four_replicas_need_two_sites() {
    let create = || Action::CreateVolume(NewVolume { replicas: Some(4), ..volume_in_domain("db", "site") });
    let mut world = World::of(&[100; 4]);
    world.label("aaab");
    assert!(refusal(&mut world, create()).contains("at most 2 may have the same site"));
    world.label("aabb");
    world.run(create());
    assert_eq!(world.group("db").policy.min_replicas, 2);
    let change = NodeChange { labels: [(name("site"), Some("c".into()))].into(), ..NodeChange::default() };
    assert!(refusal(&mut world, Action::UpdateNode { node: N1, change }).contains("sites would change"));
}
