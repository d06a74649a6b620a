//! The NVMe keys of a host on all gateways.

use ashlar_load::client::HostOptions;

use super::failover::replicated;
use super::*;
use crate::attach::writes;
use crate::protocols::nvme_keys::{assert_finish_is_refused, is_admitted, rotate};

#[test]
fn every_gateway_keeps_a_rotated_key_and_drops_a_compromised_one() {
    let (dirs, nodes) = replicated();
    let through = |node: &Node, keys: &HostOptions| HostOptions {
        dhchap: keys.dhchap.clone(),
        tls: keys.tls.clone(),
        ..node.host("db")
    };
    nodes.iter().for_each(|node| wait_until_exported(node, "db"));
    run(&nodes[0], &format!("host add host --nqn {}", nodes[0].host("db").hostnqn));
    let first = rotate(&nodes[1], &dirs[0], "--bidirectional --tls --yes");
    // A rotation does not wait for a gateway that has lost its lease.
    for node in &nodes {
        node.wait_until("the first keys work", || is_admitted(&through(node, &first)));
    }
    let mut hosts = nodes.each_ref().map(|node| Host::connect(&through(node, &first)).unwrap());
    let second = rotate(&nodes[2], &dirs[0], "");
    for (node, host) in nodes.iter().zip(&mut hosts) {
        retry(node, host, io::write(1, 0, 1, false), Data::ToController(512), &[1; BLOCK_BYTES]);
        node.wait_until("the new keys work", || is_admitted(&through(node, &second)));
    }
    assert_finish_is_refused(&nodes[0], "still in use");

    let third = rotate(&nodes[1], &dirs[0], "--compromised");
    for (node, host) in nodes.iter().zip(&mut hosts) {
        assert!(!writes(host, 2));
        for keys in [&first, &second, &node.host("db")] {
            assert!(!is_admitted(&through(node, keys)));
        }
        node.wait_until("the replacement works", || is_admitted(&through(node, &third)));
    }
}
