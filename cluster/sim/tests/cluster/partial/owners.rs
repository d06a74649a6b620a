//! Hung reactors, hung or slow devices, and owners that cannot complete I/O.

use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::Victim;
use ashlar_cluster_sim::cluster::partial::owners::{self, DeviceFault, Drops, RESUMPTION_MAX};
use ashlar_cluster_sim::nodes::Planted;

use super::assert_within;

/// The time within which I/O must resume after one reactor or device has hung.
const HANG_PAUSE_MAX: Duration = Duration::from_secs(5);

#[test]
fn a_node_with_a_hung_reactor_resigns() {
    let victims = [Victim::Owner, Victim::LeadingOwner, Victim::Replica];
    assert_within(HANG_PAUSE_MAX, 3, |seed| {
        owners::hung_reactor("a_node_with_a_hung_reactor_resigns", seed, victims[seed as usize % 3])
    });
}

#[test]
fn a_hung_owner_resigns_if_its_successor_can_get_a_spare() {
    assert_within(RESUMPTION_MAX, 1, |seed| {
        owners::hung_owner_without_a_replica("a_hung_owner_resigns", seed)
    });
}

#[test]
fn a_hung_owner_resigns_despite_bad_links() {
    assert_within(RESUMPTION_MAX, 2, |seed| owners::hung_owner_with_bad_links("despite_bad_links", seed));
}

#[test]
fn nodes_that_stall_together_keep_their_leases() {
    crate::run_seeds(1, &[], |seed| {
        Ok(owners::all_reactors_stall("nodes_that_stall_together_keep_their_leases", seed)?.0)
    });
}

#[test]
fn a_hung_or_slow_device_is_left_behind_and_replaced() {
    let cases = [
        (Victim::Owner, DeviceFault::Hang),
        (Victim::Replica, DeviceFault::HangInTakeover),
        (Victim::Replica, DeviceFault::Hang),
        (Victim::Owner, DeviceFault::Crawl),
    ];
    assert_within(HANG_PAUSE_MAX, 4, |seed| {
        let (victim, fault) = cases[seed as usize % cases.len()];
        owners::faulty_device("a_hung_or_slow_device_is_left_behind_and_replaced", seed, victim, fault)
    });
}

#[test]
fn a_group_on_one_node_continues_without_a_hung_device() {
    assert_within(HANG_PAUSE_MAX, 1, |seed| {
        owners::hung_mirror("a_group_on_one_node_continues_without_a_hung_device", seed)
    });
}

#[test]
fn a_hung_driver_does_not_hide_the_hang_of_another_device() {
    assert_within(HANG_PAUSE_MAX, 1, |seed| owners::hung_device_beside_a_hung_driver("a_hung_driver", seed));
}

#[test]
fn an_only_device_returns_after_a_hang() {
    assert_within(HANG_PAUSE_MAX, 2, |seed| {
        owners::hung_only_device("an_only_device_returns_after_a_hang", seed)
    });
}

#[test]
fn reads_of_a_failed_lane_end_when_its_device_hangs() {
    // The device gets 30 s. Each attempt first waits 8 s for its direct read.
    assert_within(Duration::from_secs(60), 1, |seed| {
        owners::hung_failed_device("reads_of_a_failed_lane", seed)
    });
}

#[test]
fn an_owner_without_large_packets_loses_its_group() {
    assert_within(RESUMPTION_MAX, 2, |seed| {
        let (test, drops) =
            ("an_owner_without_large_packets", [Drops::Outbound, Drops::Both][seed as usize % 2]);
        owners::owner_drops_large_packets(test, seed, drops, Planted::default())
    });
}

#[test]
fn a_split_into_halves_makes_one_half_resign() {
    assert_within(RESUMPTION_MAX, 2, |seed| {
        owners::halves_drop_large_packets("a_split_into_halves", seed, 1)
    });
}

#[test]
fn the_half_with_two_of_three_replicas_resigns_if_the_other_has_a_spare() {
    assert_within(RESUMPTION_MAX, 2, |seed| owners::halves_drop_large_packets("the_half_with_two", seed, 2));
}

#[test]
fn an_owner_continues_alone_if_all_links_lose_large_packets() {
    assert_within(RESUMPTION_MAX, 2, |seed| {
        owners::all_links_drop_large_packets("an_owner_continues_alone", seed)
    });
}

#[test]
fn a_leader_without_large_packets_loses_its_office() {
    assert_within(RESUMPTION_MAX, 2, |seed| {
        owners::leader_drops_large_packets("a_leader_without_large_packets", seed)
    });
}

#[test]
fn planted_owner_that_never_hands_over_is_found() {
    let mut planted = Planted::default();
    planted.node.never_hand_over = true;
    let result = owners::owner_drops_large_packets("planted_owner", 0, Drops::Outbound, planted);
    let failure = result.expect_err("the owner keeps its group");
    assert_eq!(failure.message, "writes do not resume", "{failure}");
}

#[test]
fn an_owner_that_cannot_hand_over_resigns() {
    // The intent that blocks the handover times out after 30 s.
    assert_within(Duration::from_secs(29), 1, |seed| {
        owners::blocked_handover("an_owner_that_cannot_hand_over", seed)
    });
}
