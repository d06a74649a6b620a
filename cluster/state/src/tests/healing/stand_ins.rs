//! The default minimum of groups with 2 replicas, and the choice of stand-ins.

use super::planner::{GIB, World};
use crate::testing::name;
use crate::{Action, NodeId, Observations, PlannerSettings};

/// Returns a cluster with the group `db`, whose replicas are on the nodes 1 and 2.
fn world(capacities: &[u64]) -> World {
    let mut world = World::of(capacities);
    world.create(NodeId(1), "db", ("node", 2), 10 * GIB);
    assert_eq!(world.group("db").replica_nodes, [NodeId(1), NodeId(2)]);
    world
}

/// Commits the stand-in for replica 1, if there is one, and returns it.
fn replace(world: &mut World) -> Option<NodeId> {
    let step = world.state.stand_in(&name("db"), 0b10)?;
    world.run(step.action);
    step.to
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
fn a_stand_in_needs_space_and_a_remaining_replica() {
    let mut small = world(&[100, 100, 5]);
    small.stop(NodeId(2), 0);
    assert_eq!(replace(&mut small), None);
    let mut world = world(&[100; 3]);
    world.stop(NodeId(2), 0);
    assert_eq!(world.state.stand_in(&name("db"), 0b11), None);
    assert_eq!(replace(&mut world), Some(NodeId(3)));
}

#[test]
fn an_unresponsive_node_gets_its_replica_back_only_in_a_later_incarnation() {
    let mut world = world(&[100; 3]);
    assert_eq!(replace(&mut world), Some(NodeId(3)));
    let destinations = |world: &World| -> Vec<_> {
        let moves = world.state.plan(&Observations::default(), &PlannerSettings::default());
        moves.into_iter().map(|step| step.to).collect()
    };
    assert_eq!(destinations(&world), []);
    world.state.begin_incarnation(NodeId(2), 2);
    assert_eq!(destinations(&world), [Some(NodeId(2))]);
}

#[test]
fn an_unresponsive_node_stands_in_only_if_no_other_can() {
    for (nodes, second) in [(3, NodeId(2)), (4, NodeId(4))] {
        let mut world = world(&vec![100; nodes]);
        assert_eq!([(); 2].map(|()| replace(&mut world)), [Some(NodeId(3)), Some(second)]);
    }
}
