//! Memory copies of host data between real sockets and files, as counted by `/metrics`, under loads that
//! verify their reads.

use ashlar_load::load::{Options, run};
use ashlar_state::Backing;
use clap::Parser;

use crate::harness::node::{Node, NodeDir, nqn, volume};

const MIB: u64 = 1 << 20;

/// Data carried by the Connect commands of the admin queue and one I/O queue, in bytes.
const CONNECT_BYTES: u64 = 2 * 1024;

/// Maximum bytes that a session stages.
const STAGED_BYTES_MAX: u64 = 128 << 10;

#[derive(Parser)]
struct Load {
    #[command(flatten)]
    options: Options,
}

/// The node's counter increments during a load.
#[derive(Debug)]
struct LoadResult {
    /// Bytes copied per copy path. Paths without copies are omitted.
    copied: Vec<(String, u64)>,
    written: u64,
}

/// Returns the counters whose names start with `begin`, as the rest of the name and the value.
fn counters(metrics: &str, begin: &str) -> Vec<(String, u64)> {
    let lines = metrics.lines().filter_map(|line| line.strip_prefix(begin)?.split_once(' '));
    lines.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

/// Runs a load and returns the node's counter increments.
fn load(node: &Node, protocol: &str, arguments: &str) -> LoadResult {
    let target = match protocol {
        "nvme" => format!("--addr {} --nqn {}", node.nvme, nqn("vm")),
        _ => format!("--addr {} --iqn iqn.2026-11.io.ashlar:vm --lun 1", node.iscsi),
    };
    let arguments = format!("load {target} --seconds 0.3 --warm-up 0 --verify {arguments}");
    let Load { options } = Load::parse_from(arguments.split(' '));
    let before = node.metrics();
    run(&options).unwrap();
    let after = node.metrics();
    let since = |begin: &str| {
        let pairs = counters(&after, begin).into_iter().zip(counters(&before, begin));
        pairs.map(|((name, after), (_, before))| (name, after - before)).collect::<Vec<_>>()
    };
    let mut copied = since("ashlar_copied_bytes_total");
    for (path, bytes) in &mut copied {
        *path = path.trim_start_matches("{path=\"").trim_end_matches("\"}").to_owned();
        *bytes -= if path == "nvme_receive" && protocol == "nvme" { CONNECT_BYTES } else { 0 };
    }
    copied.retain(|(_, bytes)| *bytes > 0);
    let written = since(&format!("ashlar_{protocol}_written_bytes_total"))[0].1;
    let result = LoadResult { copied, written };
    println!("{arguments}: {result:?}");
    assert!(result.written > 0 || arguments.contains("--mix 100"), "{result:?}");
    result
}

/// Starts a node with the target "vm", open to any host. Its volume is log-structured if `log` is true, and a
/// pass-through file otherwise.
fn serve(dir: &NodeDir, log: bool) -> Node {
    let node = dir.start();
    if log {
        let disk = dir.path("disk0");
        let (code, output) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
        assert_eq!(code, 0, "{output}");
        node.client.create_volume(&volume("db", Backing::Log { thick: false }, Some(32 * MIB))).unwrap();
    } else {
        node.image("db", &dir.image("db.raw", 32 * MIB));
    }
    node.target("vm", &["db"]);
    node.client.set_any_host("vm", true).unwrap();
    node
}

fn of(path: &str, bytes: u64) -> (String, u64) {
    (path.to_owned(), bytes)
}

#[test]
fn large_transfers_are_not_copied() {
    let dir = NodeDir::new();
    let node = serve(&dir, false);
    for kind in ["--depth 1 --mix 0", "--depth 16 --mix 0", "--depth 16 --mix 50", "--depth 16 --mix 100"] {
        let kind = format!("--block-size 64KiB {kind}");
        assert_eq!(load(&node, "nvme", &kind).copied, []);
        let asked = format!("{kind} --initial-r2t --no-immediate-data");
        assert_eq!(load(&node, "iscsi", &asked).copied, []);
    }
}

/// An iSCSI session cannot know that large unsolicited data is coming until the first of it has arrived.
#[test]
fn only_the_start_of_large_unsolicited_data_is_copied() {
    let dir = NodeDir::new();
    let node = serve(&dir, false);
    let result = load(&node, "iscsi", "--block-size 64KiB --depth 16 --mix 0");
    let copied: u64 = result.copied.iter().map(|(_, bytes)| bytes).sum();
    assert!(copied <= STAGED_BYTES_MAX && result.written > 4 * STAGED_BYTES_MAX, "{result:?}");
}

#[test]
fn small_writes_are_copied_once() {
    let dir = NodeDir::new();
    let node = serve(&dir, false);
    for (protocol, path) in [("nvme", "nvme_receive"), ("iscsi", "iscsi_receive")] {
        let result = load(&node, protocol, "--depth 1 --mix 0");
        assert_eq!(result.copied, [of(path, result.written)]);
    }
}

/// The log copies small writes into one buffer with the record header, and writes large ones in place.
#[test]
fn small_writes_to_a_log_are_copied_twice_and_large_ones_are_not() {
    let dir = NodeDir::new();
    let node = serve(&dir, true);
    assert_eq!(load(&node, "nvme", "--block-size 64KiB --depth 16 --mix 50").copied, []);
    let result = load(&node, "nvme", "--depth 1 --mix 0");
    assert_eq!(result.copied, [of("nvme_receive", result.written), of("log_write", result.written)]);
}
