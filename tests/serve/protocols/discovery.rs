//! The discovery log, on I/O ports and on discovery-only ports.

use ashlar_load::client::{ClientError, Controller, HostOptions};
use ashlar_nvmeof::view::DISCOVERY_NQN;
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Host, Node, NodeDir, nqn};

/// LID of the discovery log.
const DISCOVERY_LOG: u8 = 0x70;

/// Starts a node with a discovery-only port. Returns the node and that port's address.
fn start(dir: &NodeDir, referrals: &[&str]) -> (Node, String) {
    let text = std::fs::read_to_string(dir.config()).unwrap();
    let more = format!("discovery = [\"127.0.0.1:0\"]\nreferrals = {referrals:?}");
    std::fs::write(dir.config(), text.replace("discovery = []", &more)).unwrap();
    let node = dir.start();
    let log = node.log();
    let (_, bound) = log.split_once("nvme=[").unwrap();
    let bound: Vec<&str> = bound.split_once(']').unwrap().0.split(", ").collect();
    assert_eq!((bound.len(), bound[0]), (2, node.nvme.as_str()), "{log}");
    let discovery = bound[1].to_owned();
    (node, discovery)
}

/// Returns the SUBTYPE, address and NQN of each record in the discovery log at `addr`.
fn discover(addr: &str) -> Vec<(u8, String, String)> {
    let mut controller = Controller::connect(&HostOptions::new(addr, DISCOVERY_NQN)).unwrap();
    let log = controller.log_page(DISCOVERY_LOG, 0, 4096).unwrap();
    let records = u64::from_le_bytes(log[8..16].try_into().unwrap()) as usize;
    let text = |field: &[u8]| {
        let end = field.iter().position(|&byte| byte == 0 || byte == b' ').unwrap_or(field.len());
        String::from_utf8(field[..end].to_vec()).unwrap()
    };
    let record = |record: &[u8; 1024]| {
        let address = format!("{}:{}", text(&record[512..768]), text(&record[32..64]));
        (record[2], address, text(&record[256..512]))
    };
    log[1024..].as_chunks::<1024>().0.iter().take(records).map(record).collect()
}

#[test]
fn discovery_log_lists_targets_and_referrals() {
    let dir = NodeDir::new();
    let (node, discovery) = start(&dir, &["10.1.2.3:8009", "10.1.2.4:4420"]);
    node.target("vm", &[]);
    let target = (2, node.nvme.clone(), nqn("vm"));
    let referral = |address: &str| (1, address.to_owned(), DISCOVERY_NQN.to_owned());
    let referrals = [referral("10.1.2.3:8009"), referral("10.1.2.4:4420")];
    for addr in [&node.nvme, &discovery] {
        let seen = discover(addr);
        assert_eq!(seen[0], target, "{addr}");
        assert_eq!(seen[1..3], referrals, "{addr}");
    }
}

#[test]
fn discovery_only_port_serves_no_volumes() {
    let dir = NodeDir::new();
    let (node, discovery) = start(&dir, &[]);
    node.target("vm", &[]);
    let refused = Host::connect(&HostOptions { addr: discovery.clone(), ..node.host("vm") });
    match refused.map(drop) {
        Err(ClientError::Status { status, .. }) => assert_eq!(status, Status::CONNECT_PARAMETER),
        other => panic!("{other:?}"),
    }
    node.connect("vm");
    assert_eq!(discover(&discovery)[0].2, nqn("vm"));
}
