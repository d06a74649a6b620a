//! The cluster scenario, and its directed runs.

use std::cell::Cell;
use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::{self, Loss, Measured, Victim};
use ashlar_cluster_sim::cluster::healing::regressions::{self, Case};
use ashlar_cluster_sim::cluster::races::Unshared;
use ashlar_cluster_sim::cluster::{
    MARKS, messages, paths, races, run, run_with_frozen_clocks, run_without_faults,
};
use ashlar_cluster_sim::nodes::Planted;
use ashlar_sim::{Failure, Report};
use ashlar_target_sim::host::Protocol;

/// Default number of seeds: one for each scripted opening.
const SEEDS: u64 = 6;
/// Default number of seeds of a directed run. Each way to lose a node gets one.
const DIRECTED_SEEDS: u64 = 4;
/// Number of seeds within which a race must detect its planted bug.
const DETECTION_SEEDS: u64 = 8;
pub const FAILOVER_MAX: Duration = Duration::from_secs(2);

#[test]
fn random_faults_lose_nothing_and_service_returns() {
    crate::run_seeds(SEEDS, &crate::damage::with_marks(MARKS), |seed| run(seed, Planted::default()));
}

#[test]
fn seeds_that_once_failed_pass() {
    let cases = [
        Case::InterruptedCreation,
        Case::SnapshotWithoutLease,
        Case::CheckOfRemovedDisk,
        Case::DrainOfReturnedDisk,
    ];
    run_cases("seeds_that_once_failed_pass", &cases);
}

/// Runs the scripts of `cases` in turn, by default twice each.
pub fn run_cases(test: &str, cases: &[Case]) {
    crate::run_seeds(2 * cases.len() as u64, &[], |seed| {
        regressions::run(test, seed, cases[seed as usize % cases.len()])
    });
}

#[test]
fn without_faults_hosts_see_no_error() {
    crate::run_seeds(2, &[], run_without_faults);
}

#[test]
fn frozen_clocks_lose_no_acknowledged_write() {
    crate::run_seeds(2, &["nemesis: clock frozen"], run_with_frozen_clocks);
}

#[test]
fn one_seed_gives_one_trace() {
    let report = |seed| run(seed, Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
    let reports = [0, 1].map(report);
    assert_eq!(reports, [0, 1].map(report));
    assert_ne!(reports[0].event_hash, reports[1].event_hash);
}

/// Runs the seeds of a directed run, and asserts that none measures more than `limit`.
pub fn assert_within(limit: Duration, run: impl Fn(u64) -> Measured) {
    assert_seeds_within(limit, DIRECTED_SEEDS, 1, &run);
}

/// Like [`assert_within`], for a script that has at most two variants, which the parity of the seed selects. By default
/// it runs only the seeds 0 and 3. The numbers of reactors and lanes and the host's protocol are random, so the test
/// needs a campaign in `scripts/scenarios` for their other combinations.
pub fn assert_pair_within(limit: Duration, run: impl Fn(u64) -> Measured) {
    assert_seeds_within(limit, 2, if crate::are_seeds_selected() { 1 } else { 3 }, &run);
}

fn assert_seeds_within(limit: Duration, count: u64, stride: u64, run: &dyn Fn(u64) -> Measured) {
    let slowest = Cell::new((Duration::ZERO, 0));
    crate::run_seeds(count, &[], |index| {
        let seed = index * stride;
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
fn directed_command_behind_a_move() {
    assert_pair_within(Duration::ZERO, |seed| {
        directed::command_behind_a_move("directed_command_behind_a_move", seed)
    });
}

#[test]
fn directed_first_devices_at_once() {
    assert_pair_within(Duration::from_millis(900), |seed| {
        directed::first_devices_at_once("directed_first_devices_at_once", seed)
    });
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
fn directed_two_nodes_and_a_witness() {
    crate::run_seeds(1, &[], |seed| {
        let (report, gap) = directed::two_nodes_and_a_witness("directed_two_nodes_and_a_witness", seed)?;
        // The victim returns after 4 s, so a shorter pause shows that I/O has resumed without it.
        assert!(gap < Duration::from_secs(4), "seed {seed}: I/O paused for {gap:?}");
        Ok(report)
    });
}

#[test]
fn directed_loss_of_a_leading_replica() {
    assert_failover("directed_loss_of_a_leading_replica", Victim::LeadingReplica);
}

#[test]
fn directed_reset_of_a_replica() {
    assert_pair_within(Duration::from_millis(200), |seed| directed::replica_reset("directed_reset", seed));
}

#[test]
fn directed_move() {
    assert_pair_within(Duration::from_millis(200), |seed| directed::planned_move("directed_move", seed));
}

#[test]
fn directed_isolation_of_the_owner() {
    assert_within(FAILOVER_MAX, |seed| paths::isolated_owner("directed_isolation_of_the_owner", seed));
}

#[test]
fn directed_isolation_only_after_a_join() {
    let test = "directed_isolation_only_after_a_join";
    assert_within(2 * FAILOVER_MAX, |seed| paths::isolated_bootstrap_node(test, seed));
}

#[test]
fn directed_rate_limit() {
    assert_pair_within(Duration::from_millis(500), |seed| paths::rate_limit("directed_rate_limit", seed));
}

#[test]
fn directed_detach_with_throttled_writes() {
    assert_pair_within(Duration::MAX, |seed| paths::detach("directed_detach_with_throttled_writes", seed));
}

#[test]
fn directed_detach_with_a_paused_gateway() {
    let test = "directed_detach_with_a_paused_gateway";
    assert_pair_within(Duration::MAX, |seed| paths::detach_while_paused(test, seed));
}

#[test]
fn directed_revocation_on_a_busy_node() {
    assert_pair_within(Duration::MAX, |seed| paths::revocation("directed_revocation_on_a_busy_node", seed));
}

#[test]
fn directed_joining() {
    assert_within(Duration::from_millis(200), |seed| paths::joining("directed_joining", seed));
}

#[test]
fn directed_joining_during_a_write() {
    assert_within(Duration::MAX, |seed| {
        paths::joining_during_a_write("directed_joining_during_a_write", seed)
    });
}

#[test]
fn directed_catch_up() {
    assert_pair_within(Duration::MAX, |seed| directed::catch_up("directed_catch_up", seed));
}

#[test]
fn directed_too_few_replicas() {
    assert_pair_within(Duration::MAX, |seed| directed::too_few_replicas("directed_too_few_replicas", seed));
}

#[test]
fn directed_fencing() {
    assert_pair_within(Duration::MAX, |seed| directed::fencing("directed_fencing", seed));
}

pub type Race = fn(&str, u64, Planted) -> Result<Report, Failure>;

/// Asserts that correct nodes pass `race`, and that one of `checks` detects the bug that `plant` enables.
pub fn assert_race_detects(test: &str, race: Race, checks: &[&str], plant: fn(&mut Planted)) {
    let mut planted = Planted::default();
    crate::run_seeds(2, &[], |seed| race(test, seed, planted));
    plant(&mut planted);
    let failures = (0..DETECTION_SEEDS).filter_map(|seed| race(test, seed, planted).err());
    let mut failures = failures.inspect(|it| println!("check={} seed={}: {}", it.check, it.seed, it.message));
    let is_found = failures.any(|failure| checks.contains(&failure.check.as_str()));
    assert!(is_found, "not found by {checks:?} within {DETECTION_SEEDS} seeds: {planted:?}");
}

#[test]
fn planted_read_without_the_lease_check_is_found() {
    assert_race_detects("planted_read", races::read_at_deposed_owner, &["register"], |planted| {
        planted.node.skip_lease_check = true;
    });
}

#[test]
fn planted_acknowledgement_before_the_last_replica_is_found() {
    assert_race_detects("planted_ack", races::write_at_isolated_owner, &["register"], |planted| {
        planted.log.acknowledge_first = true;
        planted.log.skip_assertions = true;
    });
}

#[test]
fn planted_loss_of_the_tail_is_found() {
    assert_race_detects(
        "planted_loss_of_the_tail",
        races::takeover_from_active_owner,
        // The first tail has the creation of the volume, without which the group stays closed.
        &["liveness"],
        |planted| {
            planted.log.drop_tail = true;
            planted.log.skip_assertions = true;
        },
    );
}

#[test]
fn planted_listing_before_fencing_is_found() {
    // Recovery cannot follow the log with a stale listing. Its next attempt succeeds.
    assert_race_detects("planted_listing", races::takeover_from_active_owner, &["integrity"], |planted| {
        planted.log.list_before_fence = true;
        planted.log.skip_assertions = true;
    });
}

#[test]
fn planted_late_forwarded_write_is_found() {
    assert_race_detects("planted_late", races::late_forwarded_write, &["late write"], |planted| {
        planted.node.skip_confirmation = true;
    });
}

#[test]
fn planted_trust_without_probes_is_found_over_nvme() {
    let race: Race =
        |test, seed, planted| races::late_write_without_probes(test, seed, planted, Protocol::Nvme);
    assert_race_detects("planted_trust", race, &["late write"], |planted| {
        planted.node.trust_unprovable_sessions = true;
    });
}

#[test]
fn planted_trust_without_probes_is_found_over_iscsi() {
    let race: Race =
        |test, seed, planted| races::late_write_without_probes(test, seed, planted, Protocol::Iscsi);
    assert_race_detects("planted_trust", race, &["late write"], |planted| {
        planted.node.trust_unprovable_sessions = true;
    });
}

fn assert_late_write_is_found(race: Race) {
    assert_race_detects("planted_late_write_to", race, &["late write"], |planted| {
        planted.node.skip_confirmation = true;
    });
}

#[test]
fn planted_late_write_to_a_single_node_is_found_over_nvme() {
    assert_late_write_is_found(|test, seed, planted| {
        races::late_write_to_a_single_node(test, seed, planted, Protocol::Nvme, Unshared::Log)
    });
}

#[test]
fn planted_late_write_to_a_single_node_is_found_over_iscsi() {
    assert_late_write_is_found(|test, seed, planted| {
        races::late_write_to_a_single_node(test, seed, planted, Protocol::Iscsi, Unshared::Log)
    });
}

#[test]
fn planted_late_write_to_a_pass_through_volume_is_found_over_nvme() {
    assert_late_write_is_found(|test, seed, planted| {
        races::late_write_to_a_single_node(test, seed, planted, Protocol::Nvme, Unshared::PassThrough)
    });
}

#[test]
fn planted_late_write_to_a_pass_through_volume_is_found_over_iscsi() {
    assert_late_write_is_found(|test, seed, planted| {
        races::late_write_to_a_single_node(test, seed, planted, Protocol::Iscsi, Unshared::PassThrough)
    });
}

#[test]
fn planted_loss_of_reservations_is_found_over_nvme() {
    let race: Race =
        |test, seed, planted| races::restart_with_a_reservation(test, seed, planted, Protocol::Nvme);
    assert_race_detects("planted_loss_of_reservations", race, &["reservation"], |planted| {
        planted.node.drop_reservations_at_startup = true;
    });
}

#[test]
fn planted_loss_of_reservations_is_found_over_iscsi() {
    let race: Race =
        |test, seed, planted| races::restart_with_a_reservation(test, seed, planted, Protocol::Iscsi);
    assert_race_detects("planted_loss_of_reservations", race, &["reservation"], |planted| {
        planted.node.drop_reservations_at_startup = true;
    });
}

#[test]
fn planted_deletion_on_a_lagging_state_is_found() {
    // The engine notices that the data is gone, and does not open the group.
    assert_race_detects("planted_deletion", races::restart_on_lagging_state, &["liveness"], |planted| {
        planted.node.delete_on_lagging_state = true;
    });
}

#[test]
fn each_lane_of_a_volume_receives_its_operations_directly() {
    let test = "each_lane_of_a_volume_receives_its_operations_directly";
    assert_within(Duration::MAX, |seed| paths::lanes(test, seed));
}

#[test]
fn no_append_or_read_passes_through_the_reactor_of_the_pool() {
    let test = "no_append_or_read_passes_through_the_reactor_of_the_pool";
    crate::run_seeds(2, &[], |seed| Ok(messages::shared_nothing(test, seed)?.0));
}

#[test]
fn devices_and_replica_traffic_are_spread_over_the_reactors() {
    let test = "devices_and_replica_traffic_are_spread_over_the_reactors";
    assert_within(Duration::from_millis(500), |seed| paths::reactors(test, seed));
}
