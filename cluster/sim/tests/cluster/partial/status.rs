//! The status during faults.

use std::ops::RangeBounds;
use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::Measured;
use ashlar_cluster_sim::cluster::partial::status;

/// The time for which a symptom is remembered, and some more for the repair.
const RECOVERY_MAX: Duration = Duration::from_secs(8);

fn assert_takes(seeds: u64, range: impl RangeBounds<Duration>, run: impl Fn(u64) -> Measured) {
    crate::run_seeds(seeds, &[], |seed| {
        let (report, time) = run(seed)?;
        assert!(range.contains(&time), "seed {seed} took {time:?}");
        Ok(report)
    });
}

#[test]
fn stuck_write_makes_the_health_unavailable() {
    assert_takes(2, ..RECOVERY_MAX, |seed| status::stuck_write("stuck_write_makes", seed));
}

#[test]
fn throttled_reads_leave_the_health_ok() {
    let long_enough = Duration::from_secs(9);
    assert_takes(1, long_enough.., |seed| status::throttled_reads("throttled_reads_leave", seed));
}

#[test]
fn status_answers_and_names_a_hung_reactor() {
    assert_takes(2, ..RECOVERY_MAX, |seed| status::hung_reactor("status_answers_and_names", seed));
}

#[test]
fn clone_is_unavailable_without_its_base() {
    assert_takes(2, ..RECOVERY_MAX, |seed| status::lost_base("clone_is_unavailable_without", seed));
}

#[test]
fn lower_minimum_is_advised_only_if_it_works() {
    assert_takes(2, .., |seed| {
        status::last_replica("lower_minimum_is_advised", seed, seed.is_multiple_of(2))
    });
}

#[test]
fn lower_minimum_is_advised_while_a_replica_moves() {
    assert_takes(1, ..RECOVERY_MAX, |seed| status::loss_during_a_move("advised_while_a_replica_moves", seed));
}
