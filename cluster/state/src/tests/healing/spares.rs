//! The default minimum of groups with 2 replicas, and the choice of spares.

use super::planner::{GIB, World};
use crate::testing::{name, propose, vacate};
use crate::{Action, Change, LaneUpdate, NodeId, NodeReport, Placement, StoreKind, StoreRole, Tombstone};

/// Returns a cluster with the group `db`, whose replicas are on the nodes 1 and 2.
fn world(capacities: &[u64]) -> World {
    let mut world = World::of(capacities);
    world.create(NodeId(1), "db", ("node", 2), 10 * GIB);
    assert_eq!(world.group("db").first_copyset(), [NodeId(1), NodeId(2)]);
    world
}

/// Commits a spare for a lane with the bit masks of `working` and `failed` stores, if there is one, and returns it.
fn add_spare(world: &mut World, working: u64, failed: u64) -> Option<NodeId> {
    let group = world.group("db").clone();
    let node = world.state.placer().find_spare(&group, working, failed)?;
    let update = LaneUpdate::AddSpare { node };
    let report = Action::Report(NodeReport::UpdateLane { group: group.id, lane: 0, update });
    let change = Change::Submit { action: report, epoch: group.epoch, placement: Placement::default() };
    propose(&mut world.state, group.owner, change).unwrap();
    Some(node)
}

#[test]
fn only_an_explicit_minimum_permits_a_single_copy() {
    let mut world = world(&[100; 3]);
    let mut set = |replicas, min_replicas| {
        let (group, compression, erasure_code, failure_domain) = (name("db"), None, None, None);
        world.run(Action::SetGroupPolicy {
            group,
            compression,
            replicas,
            erasure_code,
            min_replicas,
            failure_domain,
        });
        let policy = world.group("db").policy;
        (policy.min_replicas, policy.usual_min_replicas())
    };
    assert_eq!(set(Some(2), None), (1, 2));
    assert_eq!(set(None, Some(1)), (1, 1));
    assert_eq!(set(Some(3), None), (2, 2));
    assert_eq!(set(Some(2), None), (1, 2));
}

#[test]
fn a_spare_joins_within_the_epoch_and_leaves_with_a_tombstone() {
    let mut world = world(&[100; 3]);
    world.stop(NodeId(2), 0);
    let before = world.group("db").clone();
    assert_eq!(add_spare(&mut world, 0b01, 0b10), Some(NodeId(3)));
    // A second lane gets the same spare.
    assert_eq!(add_spare(&mut world, 0b01, 0b10), Some(NodeId(3)));
    let group = world.group("db").clone();
    assert!(group.layout.spares().map(|it| (it.node, it.number)).eq([(NodeId(3), 2)]));
    assert!(group.epoch == before.epoch && group.revision > before.revision);
    assert!(world.state.check_removal(NodeId(3)).is_err());
    assert_eq!(world.state.check(), Ok(()));

    world.run(vacate(&world.state, "db", 0b100));
    assert_eq!(
        (world.group("db").leaving(), world.state.tombstones().of(NodeId(3)).count()),
        (vec![(NodeId(3), 2)], 0)
    );
    world.run(vacate(&world.state, "db", 0b100));
    assert_eq!(world.group("db").epoch, before.epoch);
    assert!(world.state.tombstones.contains(&NodeId(3), &Tombstone::of_replicas(&group)));
    assert_eq!(add_spare(&mut world, 0b01, 0b10), None, "the node would delete its new chunks");
}

#[test]
fn a_spare_needs_a_working_store_and_at_most_one_that_does_not_respond() {
    let mut world = World::of(&[100; 5]);
    world.create(NodeId(1), "db", ("node", 3), GIB);
    assert_eq!(add_spare(&mut world, 0, 0b111), None);
    assert_eq!(add_spare(&mut world, 0b001, 0b110), None);
    world.stop(world.group("db").first_copyset()[1], 0);
    let first = add_spare(&mut world, 0b001, 0b110);
    let second = add_spare(&mut world, 0b001, 0b1110);
    assert!(first.is_some() && second.is_some() && first != second);
}

#[test]
fn a_spare_is_in_another_failure_domain_than_the_working_stores() {
    for (racks, spare) in [("aba", None), ("abb", Some(NodeId(3))), ("abac", Some(NodeId(4)))] {
        let mut world = World::of(&vec![100; racks.len()]);
        world.label(racks);
        let nodes = [NodeId(1), NodeId(2)];
        (3..=racks.len() as u64).for_each(|node| world.stop(NodeId(node), 0));
        world.create(NodeId(1), "db", ("site", 2), GIB);
        assert_eq!(world.group("db").first_copyset(), nodes);
        (3..=racks.len() as u64).for_each(|node| drop(world.state.begin_incarnation(NodeId(node), 2)));
        assert_eq!(add_spare(&mut world, 0b01, 0b10), spare, "{racks}");
    }
}

#[test]
fn a_store_that_has_been_a_spare_since_it_was_vacated_stays() {
    let mut world = world(&[100; 3]);
    let (from, to, cause) = (NodeId(2), NodeId(3), crate::MoveCause::Drain);
    world.run(Action::ReplaceStore {
        kind: StoreKind::Replicas,
        group: name("db"),
        from,
        skip: 0,
        to,
        cause,
    });
    let late = vacate(&world.state, "db", 0b10);
    assert_eq!(add_spare(&mut world, 0b1, 0b100), Some(from));
    assert_eq!(world.group("db").layout.stores_on(from), 0b10);
    assert_eq!(world.group("db").layout.store(1).unwrap().role, StoreRole::Spare);
    // The first delivery finds a spare, and the second a store that has begun to leave after the report was made.
    for _ in 0..2 {
        world.run(late.clone());
        assert_eq!(
            (world.group("db").leaving(), world.state.tombstones().of(from).count()),
            (vec![(from, 1)], 0)
        );
    }
    world.run(vacate(&world.state, "db", 0b10));
    assert!(!world.group("db").is_stored_on(from) && !world.group("db").is_moving());
}
