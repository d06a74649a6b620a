//! Virtual machines that use vhost-user-blk.

use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::Loss;
use ashlar_cluster_sim::cluster::vhost;

use crate::cluster::{FAILOVER_MAX, assert_within};

#[test]
fn vhost_guest_outlasts_its_node() {
    let cases = [(true, Loss::Crash), (false, Loss::Crash), (true, Loss::Pause), (false, Loss::Partition)];
    // The node is away for 4 s.
    assert_within(Duration::from_secs(10), |seed| {
        let (is_owner, loss) = cases[(seed % 4) as usize];
        vhost::loss_of_its_node("vhost_guest_outlasts_its_node", seed, is_owner, loss)
    });
}

#[test]
fn vhost_guest_outlasts_the_owner() {
    let losses = [Loss::Crash, Loss::Power, Loss::Pause, Loss::Partition];
    assert_within(FAILOVER_MAX, |seed| {
        vhost::loss_of_the_owner("vhost_guest_outlasts_the_owner", seed, losses[(seed % 4) as usize])
    });
}

#[test]
fn vhost_migration_draws_the_group() {
    assert_within(Duration::from_millis(500), |seed| vhost::migration("vhost_migration", seed));
}

#[test]
fn vhost_guest_migrates_from_a_dead_node() {
    assert_within(Duration::MAX, |seed| {
        vhost::evacuation("vhost_guest_migrates_from_a_dead_node", seed, seed.is_multiple_of(2))
    });
}

#[test]
fn vhost_guest_migrates_from_a_partitioned_node() {
    // The stop waits for 3 s.
    assert_within(Duration::from_secs(6), |seed| {
        vhost::escape("vhost_guest_migrates_from_a_partitioned_node", seed, seed.is_multiple_of(2))
    });
}

#[test]
fn vhost_write_of_a_dead_guest_is_fenced() {
    assert_within(Duration::MAX, |seed| vhost::late_write("vhost_write_of_a_dead_guest", seed));
}

#[test]
fn vhost_obeys_reservations_and_revocations() {
    assert_within(Duration::MAX, |seed| vhost::exclusion("vhost_obeys", seed));
}
