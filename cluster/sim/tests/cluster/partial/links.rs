//! Links that are broken, or that work only partly. Each test has one seed for each kind of fault.

use std::time::Duration;

use ashlar_cluster_sim::cluster::partial::links::{Links, bad_link_to_shared_blocks, bad_links};

use crate::cluster::assert_within;

const PAUSE_MAX: Duration = Duration::from_secs(3);

#[test]
fn bad_link_between_leader_and_owner() {
    assert_within(PAUSE_MAX, |seed| bad_links("bad_link_between_leader", seed, Links::LeaderToOwner, true));
}

#[test]
fn bad_link_between_gateway_and_owner() {
    assert_within(PAUSE_MAX, |seed| bad_links("bad_link_between_gateway", seed, Links::GatewayToOwner, true));
}

#[test]
fn bad_links_between_owner_and_replicas() {
    assert_within(PAUSE_MAX, |seed| bad_links("bad_links_between_owner", seed, Links::OwnerToReplicas, true));
}

#[test]
fn bad_link_to_a_base_and_a_block_store() {
    assert_within(PAUSE_MAX, |seed| bad_link_to_shared_blocks("bad_link_to_a_base", seed, true));
}

#[test]
fn bad_link_stops_io_without_relays() {
    let test = "bad_link_stops_io";
    for run in [bad_links(test, 0, Links::GatewayToOwner, false), bad_link_to_shared_blocks(test, 0, false)] {
        match run {
            Ok((_, pause)) => assert!(pause > PAUSE_MAX, "the hosts do not depend on the link: {pause:?}"),
            Err(failure) => assert_eq!(failure.check, "status", "{failure}"),
        }
    }
}
