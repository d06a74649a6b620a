//! Groups that follow declared hosts. `placement.follow_after` is 1.2 s.

use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::Loss;
use ashlar_cluster_sim::cluster::locality::{self, Absence};

use crate::cluster::{assert_pair_within, assert_within};

/// The streak, a pass of the planner and the move, with a margin.
const FOLLOW_MAX: Duration = Duration::from_secs(5);

/// A node that has given up a group gets none for 15 s.
const RETURN_MAX: Duration = Duration::from_secs(25);

#[test]
fn locality_follows_a_live_migration_once() {
    assert_pair_within(FOLLOW_MAX, |seed| locality::live_migration("locality_follows", seed));
}

#[test]
fn locality_respects_failure_domains() {
    assert_pair_within(FOLLOW_MAX, |seed| locality::other_rack("locality_respects", seed));
}

#[test]
fn locality_yields_to_maintenance_drains_and_failures() {
    let absences =
        [Absence::Maintenance, Absence::Drain, Absence::Failure(Loss::Crash), Absence::Failure(Loss::Power)];
    assert_within(RETURN_MAX, |seed| {
        locality::absent_node("locality_yields", seed, absences[(seed % 4) as usize])
    });
}

#[test]
fn locality_prevails_over_the_balancer() {
    assert_pair_within(RETURN_MAX, |seed| locality::against_the_balancer("locality_prevails", seed));
}
