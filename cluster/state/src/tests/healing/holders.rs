//! The transitions of a group's holders, and the usage records.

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
    Action::ReplaceHolder { group: name("db"), from, to, cause }
}

fn release(index: u8) -> Action {
    Action::ReleaseDraining { group: name("db"), index }
}

fn refusal(world: &mut World, action: Action) -> String {
    submit(&mut world.state, N1, action).unwrap_err().cause
}

#[test]
fn replaced_node_keeps_its_chunks_until_the_owner_releases_it() {
    let mut world = world();
    let Group { id, epoch, .. } = *world.group("db");
    world.stop(N2, 0);
    submit(&mut world.state, N3, replace(N2, N4, MoveCause::Heal)).unwrap();
    assert_eq!(
        (&world.group("db").replica_nodes[..], world.group("db").epoch),
        (&[N1, N4, N3][..], epoch + 1)
    );
    assert!([N2, N4].iter().all(|node| world.state.seen_from(*node).stores_lane(id)));
    assert_eq!(world.state.placer().node_load(N2).draining_bytes, world.state.placer().node_load(N4).bytes);
    assert_eq!(State::decode(&world.state.encode()).unwrap(), world.state);

    // A release that was verified in an earlier epoch is not committed.
    submit(&mut world.state, N1, release(1)).unwrap();
    let late = result_of(&world.state, world.state.intents().next_of(N1).unwrap());
    submit(&mut world.state, N3, replace(N4, N5, MoveCause::Heal)).unwrap();
    assert!(propose(&mut world.state, N1, late).is_err());
    assert_eq!(world.state.tombstones().of(N2).count(), 0);

    world.run(release(1));
    for node in [N2, N4] {
        assert!(
            !world.state.seen_from(node).stores_lane(id) && world.state.tombstones().of(node).count() == 1
        );
    }
    assert!(refusal(&mut world, replace(N5, N4, MoveCause::Balance)).contains("still deleting"));
}

#[test]
fn further_replica_waits_for_the_only_free_node_to_drain() {
    let mut world = World::of(&[100; 3]);
    world.create(N1, "db", ("node", 2), 10 * GIB);
    world.run(replace(N2, N3, MoveCause::Balance));
    let grow = Action::SetGroupPolicy {
        group: name("db"),
        compression: None,
        replicas: Some(3),
        erasure_code: None,
        min_replicas: None,
        failure_domain: None,
    };
    assert!(refusal(&mut world, grow).contains("is still handing over its former replica"));
}

#[test]
fn owner_closes_the_group_before_it_is_replaced() {
    let mut world = world();
    submit(&mut world.state, N2, replace(N1, N4, MoveCause::Full)).unwrap();
    assert!(world.state.intents().next_of(N1).is_some() && world.group("db").owner == N1);
    finish_all(&mut world.state);
    assert_eq!(world.group("db").owner, N2, "the new primary has no data yet");
    [N2, N3, N4, N1].iter().for_each(|node| world.stop(*node, 0));
    world.state.begin_incarnation(N1, 2);
    assert!(
        !world.state.membership().has_live_owner(world.group("db")),
        "a draining holder cannot own the group"
    );
}

#[test]
fn move_in_the_background_does_not_fail_a_waiting_request() {
    let mut world = world();
    submit(&mut world.state, N1, replace(N2, N4, MoveCause::Balance)).unwrap();
    world.run(Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: None });
    assert_eq!((world.group("db").snapshots.len(), world.group("db").holders.len()), (1, 1));
}

#[test]
fn unsuitable_holders_are_refused() {
    let mut world = World::of(&[100, 100, 100, 100, 0, 100]);
    world.label("abaabb");
    world.create(N1, "db", ("site", 2), GIB);
    world.run(Action::DrainNode { node: NodeId(6), draining: true });
    for (to, cause) in
        [(N1, "another replica"), (N3, "same site"), (N5, "no working"), (NodeId(6), "draining")]
    {
        assert!(refusal(&mut world, replace(N2, to, MoveCause::Heal)).contains(cause), "{cause}");
    }
    let extend = |index| Action::ExtendReplica { group: name("db"), index, node: N3 };
    assert!(refusal(&mut world, extend(1)).contains("same site"));
    assert!(refusal(&mut world, extend(200)).contains("no replica 200"));
    world.state.catalog.update_group(&name("db"), |group| group.is_unconfirmed = true);
    assert!(refusal(&mut world, extend(0)).contains("recovered control state"));
}

#[test]
fn abandoned_holder_is_dropped_without_letting_an_empty_replica_count() {
    let mut world = world();
    [N2, N3].iter().for_each(|node| world.stop(*node, 0));
    world.run(replace(N2, N4, MoveCause::Heal));
    world.state.remove_node(N2, TIME_MS);
    world.run(Action::ReplaceNode { node: N2 });
    assert_eq!(world.group("db").holders.len(), 1);
    world.state.begin_incarnation(N3, 2);
    assert!(world.group("db").holders.is_empty() && !world.state.membership().nodes().contains_key(&N2));
}

#[test]
fn usage_changes_only_the_load_and_only_in_its_epoch() {
    let mut world = world();
    world.run(Action::ExtendReplica { group: name("db"), index: 1, node: N4 });
    let (before, extension_bytes) = (world.state.clone(), [(N4, 5 * GIB), (N5, GIB)].into());
    let usage = GroupUsage { bytes: 20 * GIB, extension_bytes, ..GroupUsage::default() };
    let Group { id, epoch, .. } = *world.group("db");
    let report = |epoch| {
        Action::Report(NodeReport::ReportUsage {
            capacity_bytes: None,
            groups: vec![UsageReport { group: id, epoch, revision: 0, usage: usage.clone() }],
        })
    };
    assert_eq!(perform(&mut world.state, N1, report(epoch - 1)), []);
    assert_eq!(perform(&mut world.state, N2, report(epoch)), []);
    let proposal = Proposal {
        time_ms: 0,
        actor: None,
        change: Change::submit(&before, report(epoch), Placement::default()),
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
