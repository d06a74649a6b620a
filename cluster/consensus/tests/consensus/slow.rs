//! Slow and hung disks, and slow snapshots. None of them may cost a lease.

use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_consensus::{Bug, COMMAND_BYTES_MAX, Config, Incarnation, NodeId, StoreDelay};

use crate::checker::{Verdict, ensure};
use crate::for_seeds;
use crate::scenarios::pick;
use crate::world::{MS, World};

/// Returns a healthy cluster of 3 or 5 voters, and perhaps a learner.
fn cluster(seed: u64, config: Config) -> Verdict<World> {
    let mut world = World::new(seed, config, [3, 5][(seed % 2) as usize], seed / 2 % 2)?;
    world.run_with_load(1500 * MS, 40 * MS)?;
    Ok(world)
}

fn incarnations(world: &World, nodes: &[NodeId]) -> Vec<Option<Incarnation>> {
    nodes.iter().map(|node| world.serving(*node)).collect()
}

fn term(world: &World) -> Option<u64> {
    Some(world.node(world.leader()?)?.status().term)
}

/// Runs under load, and requires that the leases of `nodes` are valid throughout.
fn keep_leases(world: &mut World, nodes: &[NodeId], duration: u64) -> Verdict {
    let (before, end) = (incarnations(world, nodes), world.now + duration);
    while world.now < end {
        world.run_with_load(20 * MS, 40 * MS)?;
        let now = incarnations(world, nodes);
        ensure(now == before && !now.contains(&None), || format!("liveness: {before:?} became {now:?}"))?;
    }
    Ok(())
}

fn commit(world: &mut World, node: NodeId, size_bytes: usize, limit: u64) -> Verdict {
    let command = world.write(node, size_bytes)?;
    world.run_until(limit, "a write", |world| world.acknowledged().contains(&command))
}

/// Slows the disks of one node, of a majority of the voters, or of all nodes. Then the leader crashes. Returns
/// the time until the others have applied the end of its incarnation.
fn slow_disks(seed: u64, planted: Option<Bug>) -> Verdict<u64> {
    let mut world = cluster(seed, Config { planted, ..Config::default() })?;
    let (all, leader, first_term) = (world.ids(), world.leader().unwrap(), term(&world));
    let delay = [2000, 250, world.rng.between(250, 2000)][(seed / 12 % 3) as usize] * MS;
    let mut slow = all.clone();
    while slow.len() > [1, all.len() / 2 + 1, all.len()][(seed / 4 % 3) as usize] {
        slow.swap_remove(world.rng.index(slow.len()));
    }
    slow.iter().for_each(|node| world.slow_disk(*node, delay));
    keep_leases(&mut world, &all, 8000 * MS)?;
    for node in &all {
        let is_slow = matches!(world.store_delay(*node), Some(StoreDelay::Slow(_)));
        ensure(is_slow == slow.contains(node), || format!("status: node {node} is slow: {is_slow}"))?;
    }
    commit(&mut world, slow[0], 8, 2 * delay + 300 * MS)?;
    ensure(term(&world) == first_term, || "liveness: the leader has changed".to_owned())?;

    let others: Vec<NodeId> = all.into_iter().filter(|node| *node != leader).collect();
    let (lost, before, start) = (world.serving(leader).unwrap(), incarnations(&world, &others), world.now);
    world.crash(leader);
    while !others.iter().all(|node| world.node(*node).unwrap().machine().has_ended(lost)) {
        ensure(world.now - start < 30_000 * MS, || "liveness: no takeover".to_owned())?;
        world.run_with_load(20 * MS, 200 * MS)?;
    }
    let took = world.now - start;
    world.run_until(500 * MS, "keeping the other leases", |world| incarnations(world, &others) == before)?;

    slow.iter().for_each(|node| world.slow_disk(*node, 0));
    let is_fast = |world: &World| others.iter().all(|node| world.store_delay(*node).is_none());
    world.run_until(10_000 * MS, "noticing fast disks without load", is_fast)?;
    Ok(took)
}

#[test]
fn slow_disks_cost_neither_leases_nor_the_quorum() {
    let worst = AtomicU64::new(0);
    for_seeds(16, |seed| slow_disks(seed, None).map(|took| _ = worst.fetch_max(took, Ordering::Relaxed)));
    println!("slowest takeover: {} ms", worst.into_inner() / MS);
}

#[test]
fn planted_loss_of_late_votes_is_found() {
    let found = (8..12).find_map(|seed| slow_disks(seed, Some(Bug::LateVotesAreLost)).err());
    assert_eq!(found.as_deref(), Some("liveness: no takeover"));
}

#[test]
fn a_node_with_a_hung_disk_keeps_serving_but_not_leading() {
    for_seeds(8, |seed| {
        let config = if seed / 4 % 2 == 0 { Config::default() } else { World::small_config() };
        let mut world = cluster(seed, config)?;
        let (all, victim) = (world.ids(), pick(&mut world));
        world.stall_disk(victim, 12_000 * MS);
        keep_leases(&mut world, &all, 10_000 * MS)?;
        commit(&mut world, victim, 8, 500 * MS)?;
        assert!(matches!(world.store_delay(victim), Some(StoreDelay::Hung(_))));
        assert_ne!(world.leader(), Some(victim));
        keep_leases(&mut world, &all, 4000 * MS)?;
        assert_eq!(world.store_delay(victim), None);
        world.converge(1000 * MS)
    });
}

#[test]
fn a_hung_disk_bounds_its_backlog_and_the_node_returns_without_a_restart() -> Verdict {
    let mut world = World::new(1, Config::default(), 3, 0)?;
    let leader = world.leader().unwrap();
    let victim = world.ids().into_iter().find(|node| *node != leader).unwrap();
    let (lost, first) = (world.serving(victim).unwrap(), world.node(victim).unwrap().status().last_index);
    world.stall_disk(victim, 20_000 * MS);
    for _ in 0..70 {
        commit(&mut world, leader, COMMAND_BYTES_MAX, 500 * MS)?;
        world.run(100 * MS)?;
    }
    world
        .run_until(5000 * MS, "a takeover", |world| world.node(leader).unwrap().machine().has_ended(lost))?;
    assert!(world.node(victim).unwrap().status().last_index <= first + 66);
    world.converge(20_000 * MS)
}

#[test]
fn a_leader_that_reaches_only_a_hung_voter_steps_down() -> Verdict {
    let mut world = World::new(1, Config::default(), 3, 0)?;
    let leader = world.leader().unwrap();
    let others: Vec<NodeId> = world.ids().into_iter().filter(|node| *node != leader).collect();
    world.stall_disk(others[0], 60_000 * MS);
    world.crash(others[1]);
    world.write(leader, 8)?;
    world.run_until(35_000 * MS, "stepping down", |world| world.leader().is_none())?;
    assert!(world.serving(leader).is_some() && world.serving(others[0]).is_some());
    Ok(())
}

#[test]
fn snapshots_that_outlast_a_lease_cost_none() {
    for_seeds(2, |seed| {
        let mut world = cluster(seed, World::small_config())?;
        world.conditions.job_time = 6000 * MS;
        let (leader, first_term) = (world.leader().unwrap(), term(&world));
        let mut others = world.ids();
        let absent = others.remove(others.iter().position(|node| *node != leader).unwrap());
        let last_index = world.node(absent).unwrap().status().last_index;
        world.crash(absent);
        while world.node(leader).unwrap().status().first_index <= last_index + 1 {
            keep_leases(&mut world, &others, 1000 * MS)?;
        }
        world.marks.clear();
        world.start(absent)?;
        keep_leases(&mut world, &others, 11_000 * MS)?;
        assert!(!world.marks.contains_key("snapshot installed"), "encoding and decoding are jobs");
        world.converge(40_000 * MS)?;
        assert!(world.marks.contains_key("snapshot installed") && term(&world) == first_term);
        Ok(())
    });
}
