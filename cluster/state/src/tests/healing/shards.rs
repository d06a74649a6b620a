//! The placement, conversion and healing of erasure-coded groups.

use super::planner::{GIB, World};
use crate::testing::*;
use crate::*;

fn code(text: &str) -> Option<ErasureCode> {
    Some(ErasureCode::parse(text).unwrap())
}

fn create(text: &str, domain: &str) -> Action {
    Action::CreateVolume(NewVolume { erasure_code: code(text), ..volume_in_domain("db", domain) })
}

fn convert(replicas: Option<u8>, erasure_code: Option<ErasureCode>) -> Action {
    let (compression, min_replicas, failure_domain) = Default::default();
    Action::SetGroupPolicy {
        group: name("db"),
        compression,
        replicas,
        erasure_code,
        min_replicas,
        failure_domain,
    }
}

fn refusal(world: &mut World, action: Action) -> String {
    submit(&mut world.state, N1, action).unwrap_err().cause
}

/// Returns the nodes of the first copyset of the shards.
fn shard_nodes(world: &World) -> Vec<NodeId> {
    world.group("db").shard_layout.copyset_nodes(0).collect()
}

fn leaving_count(world: &World) -> u32 {
    world.group("db").shard_layout.mask_of(Store::is_leaving).count_ones()
}

/// Returns a cluster with a 4+2 group that has 10 GiB in each shard.
fn filled(capacities: &[u64]) -> World {
    let mut world = World::of(capacities);
    world.run(create("4+2", "node"));
    world.report("db", GroupUsage { shard_bytes: 10 * GIB, ..GroupUsage::default() });
    world
}

#[test]
fn a_code_that_cannot_be_placed_is_refused_with_what_it_needs() {
    let mut world = World::of(&[100; 5]);
    assert!(refusal(&mut world, create("4+2", "node")).contains("4+2 needs 6 nodes with an active device"));
    assert!(refusal(&mut world, create("2+1", "device")).contains("3 active devices"));
    world.label("aabbc");
    assert!(refusal(&mut world, create("2+2", "site")).contains("needs 4 storage nodes"));
    world.run(create("2+1", "site"));
    assert!(refusal(&mut world, convert(None, code("3+1"))).contains("but the cluster has 3"));
    assert!(refusal(&mut world, convert(Some(3), code("2+1"))).contains("either"));
    assert!(refusal(&mut world, convert(Some(1), None)).contains("at least 2 replicas"));
    let thick = NewVolume { backing: Backing::Log { thick: true }, ..log_volume("db/thick") };
    assert!(refusal(&mut world, Action::CreateVolume(thick)).contains("thick"));
}

#[test]
fn a_shared_group_with_one_parity_shard_has_three_replicas() {
    let counts = |world: &World| {
        let group = world.group("db");
        (group.policy.replicas, group.policy.min_replicas, group.first_copyset().len())
    };
    let mut world = World::of(&[100; 3]);
    world.run(create("2+1", "node"));
    assert_eq!((counts(&world), world.group("db").policy.tolerated_failures()), ((3, 2, 3), 1));
    let second = NewVolume { erasure_code: code("2+1"), ..log_volume("db/second") };
    world.run(Action::CreateVolume(second));

    for policy in [("device", 1), ("node", 1), ("node", 2), ("node", 3)] {
        let mut world = World::of(&[100; 3]);
        world.create(N1, "db", policy, GIB);
        world.run(convert(None, code("2+1")));
        assert_eq!((counts(&world), world.state.check()), ((3, 2, 3), Ok(())), "{policy:?}");
    }
}

/// Checks whether the group `db` with `data_gib` fits with `replicas` or the code `text`.
fn fit(world: &World, data_gib: u64, replicas: Option<u8>, text: Option<&str>) -> Result<(), String> {
    let space = MeasuredSpace { data_bytes: data_gib * GIB, single_node: None };
    let checked = world.state.placer().check_conversion_space(
        world.group("db"),
        replicas,
        text.and_then(code),
        None,
        world.group("db").filter(),
        space,
    );
    checked.map_err(|reason| reason.cause)
}

#[test]
fn a_conversion_that_cannot_fit_is_refused_with_the_numbers() {
    // The group has 40 GiB of data, and each node has room for 17 GiB.
    let world = filled(&[20; 6]);
    let cause = fit(&world, 40, Some(3), None).unwrap_err();
    assert!(
        cause.contains("need 122880 MiB: 3 replicas of 40960 MiB") && cause.contains("only 104448 MiB"),
        "{cause}"
    );
    assert_eq!(fit(&world, 40, Some(2), None), Ok(()), "replicas span nodes");
    assert_eq!(fit(&world, 40, None, Some("2+1")), Ok(()), "so do shards");
    let cause = fit(&world, 70, None, Some("2+1")).unwrap_err();
    assert!(cause.contains("3 shards of 35840 MiB") && cause.contains("only 104448 MiB"), "{cause}");
    assert_eq!(fit(&world, 70, None, Some("4+1")), Ok(()));
}

#[test]
fn a_further_replica_that_cannot_fit_is_refused() {
    let mut world = World::of(&[100, 100, 10]);
    world.create(N1, "db", ("node", 2), 0);
    world.report("db", GroupUsage { bytes: 40 * GIB, ..GroupUsage::default() });
    assert!(fit(&world, 40, Some(3), None).unwrap_err().contains("3 replicas of 40960 MiB"));
    assert_eq!((fit(&world, 4, Some(3), None), fit(&world, 400, Some(1), None)), (Ok(()), Ok(())));
}

#[test]
fn a_conversion_may_relieve_full_nodes() {
    let mut world = World::of(&[100, 100, 100, 10]);
    world.create(N1, "db", ("node", 3), 0);
    world.report("db", GroupUsage { bytes: 96 * GIB, ..GroupUsage::default() });
    assert_eq!(fit(&world, 96, None, Some("2+1")), Ok(()));
    assert!(fit(&world, 96, None, Some("3+1")).is_err(), "the small node cannot take a shard");
    assert_eq!(fit(&world, 96, None, Some("4+1")), Ok(()), "it is refused for the number of nodes");
}

#[test]
fn a_conversion_keeps_the_epoch_and_the_stores_that_it_can_use() {
    let mut world = filled(&[100; 6]);
    let (wide, nodes) = (world.group("db").clone(), shard_nodes(&world));
    assert_eq!((wide.policy.replicas, wide.policy.min_replicas, nodes.len()), (3, 2, 6));
    assert_eq!(
        State::decode(&world.state.encode()).unwrap().catalog().groups(),
        world.state.catalog().groups()
    );

    world.run(convert(None, code("2+1")));
    assert_eq!((&shard_nodes(&world)[..], leaving_count(&world)), (&nodes[..3], 3));
    assert_eq!(world.group("db").first_copyset(), wide.first_copyset());
    world.run(convert(Some(2), None));
    world.run(vacate(&world.state, "db", u64::MAX));
    // It has lost its replica, but keeps its shards.
    let tombstones: Vec<_> = world.state.tombstones().of(wide.first_copyset()[2]).copied().collect();
    assert!(tombstones.iter().all(|it| matches!(it, Tombstone::Replicas { .. })));
    world.run(convert(None, code("4+2")));
    assert_eq!(world.group("db").shard_layout.stores, wide.shard_layout.stores);
    assert_eq!((world.group("db").epoch, world.group("db").is_moving()), (wide.epoch, false));

    world.run(convert(Some(3), None));
    assert_eq!(leaving_count(&world), 6);
    assert_eq!(world.settle(), 0);
    assert_eq!(world.group("db").nodes().count(), 3);
}

#[test]
fn stripes_of_an_earlier_code_count_until_they_are_converted() {
    let mut world = World::of(&[100; 7]);
    world.run(create("2+1", "node"));
    world.report("db", GroupUsage { shard_bytes: 10 * GIB, ..GroupUsage::default() });
    let lost = *shard_nodes(&world).last().unwrap();
    world.run(convert(None, code("4+2")));
    let is_at_risk = |world: &World| {
        let forecast = world.state.forecast_with(&Scenario::Lose(lost), &PlannerSettings::default());
        format!("{:?}", forecast.unwrap().at_risk).contains("its stripes have no redundancy")
    };
    assert!(is_at_risk(&world));
    world.report("db", GroupUsage { shard_bytes: 5 * GIB, ..GroupUsage::default() });
    assert!(!is_at_risk(&world));
}

#[test]
fn a_seventh_node_takes_over_the_shards_of_a_lost_one() {
    let mut world = filled(&[100; 7]);
    let lost = shard_nodes(&world)[5];
    world.stop(lost, 60_000);
    assert_eq!(world.settle(), 0);
    world.stop(lost, 600_000);
    assert_eq!(world.settle(), 10 * GIB);
    assert!(!world.group("db").is_stored_on(lost));
    assert_eq!(world.state.placer().complete_count(world.group("db"), StoreKind::Shards), 6);
}

#[test]
fn stripes_without_redundancy_are_healed_at_once() {
    let mut world = filled(&[100; 7]);
    let nodes = shard_nodes(&world);
    world.stop(nodes[4], 10_000);
    assert!(world.state.check_maintenance(nodes[5]).is_ok());
    world.stop(nodes[5], 10_000);
    assert!(world.state.check_maintenance(nodes[3]).unwrap_err().cause.contains("3 complete shards"));
    assert_eq!(world.settle(), 10 * GIB);
}

#[test]
fn a_drain_moves_shards_or_is_refused() {
    let world = filled(&[100; 6]);
    assert!(world.state.check_drain(shard_nodes(&world)[5]).unwrap_err().cause.contains("shard"));
    let mut world = filled(&[100; 7]);
    let node = shard_nodes(&world)[1];
    world.state.check_drain(node).unwrap();
    world.run(Action::DrainNode { node, draining: true });
    assert_eq!(world.settle(), 10 * GIB);
    assert_eq!(world.state.catalog().stored_group_count(node), 0);
}

#[test]
fn shards_leave_full_and_uneven_nodes() {
    for small_gib in [11, 20] {
        let mut world = filled(&[small_gib, 100, 100, 100, 100, 100, 100]);
        world.report("db", GroupUsage { bytes: 2 * GIB, shard_bytes: 10 * GIB, ..GroupUsage::default() });
        assert!(shard_nodes(&world).contains(&N1));
        assert_eq!(world.settle(), 10 * GIB);
        assert_eq!(world.group("db").shard_layout.stores_on(N1), 0);
    }
}

#[test]
fn an_abandoned_node_is_replaced_without_a_move() {
    let mut world = filled(&[100; 7]);
    let lost = shard_nodes(&world)[2];
    world.state.remove_node(lost, TIME_MS);
    world.run(Action::ReplaceNode { node: lost });
    assert!(!world.state.membership().nodes().contains_key(&lost) && !world.group("db").is_moving());
    assert_eq!((world.group("db").usage.incomplete_shards, world.state.check()), (1 << 6, Ok(())));
}

#[test]
fn stripes_that_outgrow_their_nodes_get_further_copysets() {
    let mut world = World::of(&[100; 7]);
    world.run(create("2+1", "node"));
    world.report("db", GroupUsage { shard_bytes: 90 * GIB, ..GroupUsage::default() });
    world.settle();
    let layout = &world.group("db").shard_layout;
    let has_space = |node| !world.state.placer().node_load(node).is_full();
    assert!((0..layout.copysets.len()).any(|at| layout.copyset_nodes(at).all(has_space)), "{layout:?}");
    assert_eq!(world.state.check(), Ok(()));
}

#[test]
fn stripes_get_a_copyset_for_each_spread_size_and_a_loss_concerns_only_some() {
    let mut world = World::of(&[10_000; 9]);
    world.run(create("2+1", "node"));
    // With the default of 1 TiB, shards of 2.5 TiB need 3 copysets.
    world.report("db", GroupUsage { shard_bytes: 2560 * GIB, ..GroupUsage::default() });
    world.settle();
    let usage =
        GroupUsage { further_shard_bytes: vec![400 * GIB, 300 * GIB], ..world.group("db").usage.clone() };
    world.report("db", usage);
    let (group, layout) = (world.group("db"), &world.group("db").shard_layout);
    assert_eq!((layout.copysets.len(), layout.nodes().count(), group.layout.copysets.len()), (3, 9, 1));
    let lost = layout.copyset_nodes(2).next().unwrap();
    let settings = PlannerSettings { balance: false, ..PlannerSettings::default() };
    assert_eq!(world.state.forecast_with(&Scenario::Lose(lost), &settings).unwrap().bytes, 300 * GIB);
}

#[test]
fn the_description_of_the_widest_group_fits_into_a_slot_header() {
    let mut world = World::of(&[100_000; 60]);
    world.run(create("4+2", "node"));
    world
        .report("db", GroupUsage { bytes: 30_000 * GIB, shard_bytes: 30_000 * GIB, ..GroupUsage::default() });
    world.settle();
    let group = world.group("db");
    assert!(group.layouts().iter().all(|layout| layout.regular().count() >= 45), "{group:?}");
    let mut description = world.state.describe_group(&name("db"), group).unwrap();
    // The UUIDs of real nodes cannot be compressed.
    description.nodes.iter_mut().for_each(|(node, uuid)| *uuid = id_of(&node.to_string()));
    let encoded = description.encode();
    assert!(encoded.len() <= DESCRIPTION_BYTES_MAX, "{} bytes", encoded.len());
    assert_eq!(DescribedGroup::decode(&encoded, group.id), Some(description));
    assert_eq!(DescribedGroup::decode(&encoded[..encoded.len() - 1], group.id), None);
}
