//! The cluster scenario, and its directed runs.

use std::cell::Cell;
use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::{self, Loss, Measured, Victim};
use ashlar_cluster_sim::cluster::{MARKS, run, run_with_frozen_clocks, run_without_faults};
use ashlar_cluster_sim::nodes::Planted;

/// Default number of seeds.
const SEEDS: u64 = 40;
/// Default number of seeds of a directed run. Each way to lose a node gets one.
const DIRECTED_SEEDS: u64 = 4;
const FAILOVER_MAX: Duration = Duration::from_secs(2);

#[test]
fn random_faults_lose_nothing_and_service_returns() {
    crate::run_seeds(SEEDS, MARKS, |seed| run(seed, Planted::default()));
}

#[test]
fn without_faults_hosts_see_no_error() {
    crate::run_seeds(4, &[], run_without_faults);
}

#[test]
fn frozen_clocks_lose_no_acknowledged_write() {
    crate::run_seeds(6, &["nemesis: clock frozen"], run_with_frozen_clocks);
}

#[test]
fn one_seed_gives_one_trace() {
    let report = |seed| run(seed, Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
    let reports = [0, 1].map(report);
    assert_eq!(reports, [0, 1].map(report));
    assert_ne!(reports[0].event_hash, reports[1].event_hash);
}

/// Runs the seeds of a directed run, and asserts that none measures more than `limit`.
fn assert_within(limit: Duration, run: impl Fn(u64) -> Measured) {
    let slowest = Cell::new((Duration::ZERO, 0));
    crate::run_seeds(DIRECTED_SEEDS, &[], |seed| {
        let (report, time) = run(seed)?;
        slowest.update(|slowest| slowest.max((time, seed)));
        Ok(report)
    });
    let (time, seed) = slowest.get();
    println!("slowest: {time:?}, seed {seed}");
    assert!(time <= limit, "seed {seed} took {time:?}, more than {limit:?}");
}

fn assert_failover(test: &str, victim: Victim) {
    let losses = [Loss::Crash, Loss::Power, Loss::Pause, Loss::Partition];
    assert_within(FAILOVER_MAX, |seed| directed::node_loss(test, seed, victim, losses[(seed % 4) as usize]));
}

#[test]
fn directed_loss_of_the_owner() {
    assert_failover("directed_loss_of_the_owner", Victim::Owner);
}

#[test]
fn directed_loss_of_the_leading_owner() {
    assert_failover("directed_loss_of_the_leading_owner", Victim::LeadingOwner);
}

#[test]
fn directed_loss_of_a_replica() {
    assert_failover("directed_loss_of_a_replica", Victim::Replica);
}

#[test]
fn directed_loss_of_a_leading_replica() {
    assert_failover("directed_loss_of_a_leading_replica", Victim::LeadingReplica);
}

#[test]
fn directed_reset_of_a_replica() {
    assert_within(Duration::from_millis(200), |seed| directed::replica_reset("directed_reset", seed));
}

#[test]
fn directed_move() {
    assert_within(Duration::from_millis(200), |seed| directed::planned_move("directed_move", seed));
}

#[test]
fn directed_catch_up() {
    assert_within(Duration::MAX, |seed| directed::catch_up("directed_catch_up", seed));
}

#[test]
fn directed_too_few_replicas() {
    assert_within(Duration::MAX, |seed| directed::too_few_replicas("directed_too_few_replicas", seed));
}

#[test]
fn directed_fencing() {
    assert_within(Duration::MAX, |seed| directed::fencing("directed_fencing", seed));
}
