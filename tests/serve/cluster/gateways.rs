//! One target on several gateways: identifiers, path states, discovery and reservations.

use std::collections::BTreeSet;

use ashlar_attach::{Access, Cluster, Takeover};

use super::failover::{name_of, owner_of, replicated, run_eventually};
use super::*;
use crate::harness::initiator::{GOOD, Initiator, RESERVATION_CONFLICT, Response};

const UNIT_ATTENTION: u8 = 6;
const NOT_READY: u8 = 2;
const RESERVE_6: [u8; 6] = [0x16, 0, 0, 0, 0, 0];
const WRITE_10: [u8; 10] = [0x2A, 0, 0, 0, 0, 0, 0, 0, 1, 0];

pub fn login(node: &Node, host: &str) -> Initiator {
    wait_until_exported(node, "db");
    Initiator::login(&node.iscsi, &format!("iqn.2026-11.test:{host}"), Some("iqn.2026-11.io.ashlar:db"))
        .unwrap()
}

/// Runs a command on LUN 1, and repeats it after unit attentions and path errors, as hosts do.
pub fn retried(node: &Node, initiator: &mut Initiator, cdb: &[u8], out: &[u8], take: u32) -> Response {
    with_retries(node, || initiator.command(1, cdb, out, take))
}

/// Repeats `command` after unit attentions and path errors.
pub fn with_retries(node: &Node, mut command: impl FnMut() -> Response) -> Response {
    let mut last = None;
    node.wait_until("the command completes", || {
        let response = last.insert(command());
        !matches!(response.sense, Some((UNIT_ATTENTION | NOT_READY, _)))
    });
    last.unwrap()
}

pub fn write(node: &Node, initiator: &mut Initiator) -> u8 {
    retried(node, initiator, &WRITE_10, &[7; BLOCK_BYTES], 0).status
}

/// Returns the relative target port of the session, and the state of every port that it reports.
fn port_states(node: &Node, initiator: &mut Initiator) -> (u16, Vec<(u16, u8)>) {
    let word = |bytes: &[u8]| u16::from_be_bytes([bytes[0], bytes[1]]);
    let page = retried(node, initiator, &[0x12, 1, 0x83, 4, 0, 0], &[], 1024).data;
    let mut designators = &page[4..];
    while designators[1] & 0x0F != 4 {
        designators = &designators[4 + usize::from(designators[3])..];
    }
    let groups = retried(node, initiator, &[0xA3, 0x0A, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0], &[], 1024).data;
    // Each node has one port.
    let states = groups[4..].chunks(12).map(|group| (word(&group[10..]), group[0] & 0x0F));
    (word(&designators[6..]), states.collect())
}

#[test]
fn every_gateway_lists_all_paths_and_only_the_owner_is_optimized() {
    let (_dirs, nodes) = replicated();
    let mut sessions = nodes.each_ref().map(|node| login(node, "h"));
    let _hosts = nodes.each_ref().map(|node| node.connect("db"));
    let controllers = nodes[0].client.target("db").unwrap().controllers;
    let ranges: BTreeSet<_> = controllers.iter().map(|it| (it.controller_id - 1) / 4096).collect();
    assert_eq!(ranges.len(), 3, "{controllers:?}");

    let listed = Initiator::login(&nodes[1].iscsi, "iqn.2026-11.test:h", None).unwrap().send_targets();
    let tags: BTreeSet<_> = (nodes.iter())
        .filter_map(|node| {
            listed.iter().find_map(|it| it.strip_prefix(&format!("TargetAddress={},", node.iscsi)))
        })
        .collect();
    assert_eq!(tags.len(), 3, "{listed:?}");

    for to in [1, 2] {
        run_eventually(&nodes[0], &format!("group move db --to {}", name_of(&nodes[to])));
        nodes[0].wait_until("all gateways report only the owner's port as optimized", || {
            let reports = [0, 1, 2].map(|at| port_states(&nodes[at], &mut sessions[at]));
            let owner = owner_of(&nodes[0], "db");
            let state = |at: usize| (reports[at].0, u8::from(name_of(&nodes[at]) != owner));
            let expected = BTreeSet::from([0, 1, 2].map(state));
            reports
                .iter()
                .all(|(_, states)| states.len() == 3 && BTreeSet::from_iter(states.clone()) == expected)
        });
    }
}

#[test]
fn a_declared_host_connects_to_its_own_node_first() {
    let (_dirs, [a, b, c]) = three_nodes();
    run(&a, "volume create db --memory --size 16MiB");
    let (cluster, host) = (Cluster::new(a.client.clone()), crate::attach::id("kvm"));
    for node in [&b, &c] {
        a.wait_until("the path to the node is the first", || {
            let located = cluster.locate(&host, &name_of(node));
            let published =
                located.and_then(|()| cluster.publish("db", &host, Access::Exclusive, Takeover::Never));
            published.is_ok_and(|it| it.nvme_gateways[0][0].to_string() == node.nvme)
        });
    }
}

#[test]
fn load_history_sums_all_gateways_and_names_a_lost_one() {
    let (_dirs, [a, b, c]) = replicated();
    run(&a, "volume create idle --size 16MiB");
    let rates = |node: &Node, volume| {
        let points = node.client.load_history(volume).map(|it| it.points).unwrap_or_default();
        points.into_iter().filter_map(|point| point.rates).collect::<Vec<_>>()
    };
    let (mut reader, mut writer) = (login(&b, "reader"), c.connect("db"));
    a.wait_until("a third node has the reads of one gateway and the writes of another", || {
        retried(&b, &mut reader, &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], &[], BLOCK_BYTES as u32);
        retry(&c, &mut writer, io::write(1, 0, 1, false), Data::ToController(512), &[7; BLOCK_BYTES]);
        std::thread::sleep(Duration::from_millis(100));
        [None, Some("db")].into_iter().all(|volume| {
            rates(&a, volume).iter().any(|it| it.read_iops > 0.0 && it.write_latency_us.is_some())
        })
    });
    assert!(rates(&a, Some("idle")).iter().all(|it| it.read_iops + it.write_iops == 0.0));

    let lost = name_of(&c);
    c.crash();
    a.wait_until("the history names the gateway that it lacks", || {
        std::thread::sleep(Duration::from_millis(100));
        let history = a.client.load_history(None).unwrap();
        assert!(history.points.iter().filter_map(|point| point.rates).all(|it| it.write_iops == 0.0));
        history.gaps.iter().any(|gap| gap.node == lost)
    });
}

#[test]
fn a_reservation_without_aptpl_survives_replication_and_the_owner() {
    let (dirs, [a, b, c]) = three_nodes();
    add_device(&a, "a", &dirs[0]);
    for line in ["volume create db --size 16MiB", "target create db --any-host", "target attach db db"] {
        run(&a, line);
    }
    let (mut holder, mut fenced) = (login(&b, "holder"), login(&c, "fenced"));
    // REGISTER AND IGNORE EXISTING KEY, and RESERVE as Write Exclusive.
    for (action, keys) in [(6, [0, 0x11]), (1, [0x11, 0])] {
        let list = [keys[0], keys[1], 0].map(u64::to_be_bytes).concat();
        assert_eq!(retried(&b, &mut holder, &[0x5F, action, 1, 0, 0, 0, 0, 0, 24, 0], &list, 0).status, GOOD);
    }
    let mut assert_fenced =
        || assert_eq!((write(&b, &mut holder), write(&c, &mut fenced)), (GOOD, RESERVATION_CONFLICT));
    assert_fenced();

    add_device(&a, "b", &dirs[1]);
    add_device(&a, "c", &dirs[2]);
    run_eventually(&a, "group set db --failure-domain node --replicas 3 --yes");
    assert_fenced();
    wait_until_healthy(&a);
    a.crash();
    assert_fenced();
}

#[test]
fn reserve_excludes_other_gateways_until_a_reset_or_the_death_of_its_own() {
    let (_dirs, [owner, second, third]) = replicated();
    let (mut holder, mut other) = (login(&third, "holder"), login(&second, "other"));
    // A change of owner, which a busy machine can cause at any time, also releases the reservation.
    let reserve = |holder: &mut Initiator, other: &mut Initiator| {
        owner.wait_until("the other host is excluded", || {
            retried(&third, holder, &RESERVE_6, &[], 0).status == GOOD
                && write(&second, other) == RESERVATION_CONFLICT
        });
    };
    reserve(&mut holder, &mut other);
    let mut bystander = login(&owner, "bystander");
    retried(&owner, &mut bystander, &[0; 6], &[], 0);
    other.reset(1);
    owner.wait_until("other nodes report the reset", || {
        bystander.command(1, &[0; 6], &[], 0).sense == Some((UNIT_ATTENTION, 0x2903))
    });
    assert_eq!(write(&second, &mut other), GOOD);
    third.wait_until("the holder sees a reset", || {
        holder.command(1, &[0; 6], &[], 0).sense == Some((UNIT_ATTENTION, 0x2900))
    });

    reserve(&mut holder, &mut other);
    third.crash();
    second.wait_until("the reservation is released", || write(&second, &mut other) == GOOD);
}
