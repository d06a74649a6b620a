//! The status during faults.

use std::ops::RangeBounds;
use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::Measured;
use ashlar_cluster_sim::cluster::healing::watch;
use ashlar_cluster_sim::cluster::partial::status;
use ashlar_cluster_sim::cluster::remedies::membership;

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
fn remedies_of_outages() {
    assert_takes(1, .., |seed| membership::outages("remedies_of_outages", seed));
}

#[test]
fn remedies_of_stalled_quorum() {
    assert_takes(1, .., |seed| membership::stalled_quorum("remedies_of_stalled_quorum", seed));
}

#[test]
fn remedies_of_partitions() {
    assert_takes(1, .., |seed| membership::partitions("remedies_of_partitions", seed));
}

#[test]
fn remedies_of_loss() {
    assert_takes(1, .., |seed| membership::loss("remedies_of_loss", seed));
}

#[test]
fn remedies_of_shrinking() {
    assert_takes(1, .., |seed| membership::shrinking("remedies_of_shrinking", seed));
}

#[test]
fn remedies_of_maintenance() {
    assert_takes(1, .., |seed| membership::maintenance("remedies_of_maintenance", seed));
}

#[test]
fn remedies_of_small_spare() {
    assert_takes(1, .., |seed| membership::small_spare("remedies_of_small_spare", seed));
}

#[test]
fn watch_ends_only_with_full_redundancy() {
    let is_done = ashlar_api::StatusView::is_settled;
    assert_takes(1, .., |seed| watch::rolling_maintenance("watch_ends_only_with", seed, is_done));
}

#[test]
fn watch_that_ends_once_all_nodes_are_up_is_detected() {
    let is_done =
        |status: &ashlar_api::StatusView| status.nodes.iter().all(|node| node.down_since_ms.is_none());
    let Err(failure) = watch::rolling_maintenance("watch_that_ends_once", 0, is_done) else {
        panic!("the early end was not detected");
    };
    assert_eq!(failure.check, "watch", "{failure}");
}

#[test]
fn pass_through_disk_that_lost_its_cache_is_reopened() {
    assert_takes(1, ..RECOVERY_MAX, |seed| {
        status::removed_pass_through_disk("pass_through_disk_that_lost", seed)
    });
}
