//! QoS limits of volumes and hosts, as hosts observe them. Rates are checked only against upper bounds, which
//! hold on machines of any speed.

use std::time::{Duration, Instant};

use ashlar_load::client::{Data, HostOptions, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use crate::harness::node::{Host, Node, NodeDir, volume};

const BLOCK: u32 = 4096;

/// Starts a node with a memory volume attached to a target.
fn serve(dir: &NodeDir) -> Node {
    let node = dir.start();
    let mut new = volume("db", Backing::Memory, Some(1 << 20));
    new.block_size_bytes = Some(BLOCK);
    node.client.create_volume(&new).unwrap();
    node.target("vm", &["db"]);
    node
}

/// Runs `hosts` concurrent hosts that read at queue depth 1 for `time`. Returns the number of reads and the
/// elapsed time.
fn read_for(node: &Node, hosts: u8, time: Duration) -> (u64, Duration) {
    let options = |n| HostOptions { host_id: [n + 1; 16], ..node.host("vm") };
    let connected: Vec<Host> = (0..hosts).map(|n| Host::connect(&options(n)).unwrap()).collect();
    let began = Instant::now();
    let readers: Vec<_> = connected
        .into_iter()
        .map(|mut host| {
            std::thread::spawn(move || {
                let mut reads = 0;
                while began.elapsed() < time {
                    host.read(1, reads % 8, BLOCK);
                    reads += 1;
                }
                reads
            })
        })
        .collect();
    let reads = readers.into_iter().map(|reader| reader.join().unwrap()).sum();
    (reads, began.elapsed())
}

/// Returns the value of counter `name` with `label` from `/metrics`.
fn counter(node: &Node, name: &str, label: &str) -> f64 {
    let metrics = node.metrics();
    let line = metrics.lines().find(|line| line.starts_with(&format!("{name}{{{label}}}")));
    let line = line.unwrap_or_else(|| panic!("no {name} of {label} in\n{metrics}"));
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

fn expect_cli(node: &Node, command: &str, expected: &str) {
    let (code, text) = node.cli(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{command}: {text}");
    assert!(text.contains(expected), "{command}: {text}");
}

#[test]
fn volume_and_host_limits_are_enforced() {
    let dir = NodeDir::new();
    let node = serve(&dir);
    expect_cli(&node, "volume set db --iops-max 200 --iops-burst 20", "limits of db: 200 IOPS (burst 20)");
    let (reads, took) = read_for(&node, 3, Duration::from_secs(2));
    let bound = (200.0 * took.as_secs_f64()) as u64 + 20 + 1;
    assert!(reads <= bound, "{reads} reads in {took:?}, at most {bound}");
    assert!(reads >= 20, "only {reads}");
    let waited = counter(&node, "ashlar_throttled_operations_total", "volume=\"db\"");
    assert!(waited >= 1.0 && waited <= reads as f64, "{waited} of {reads}");
    assert!(counter(&node, "ashlar_throttled_seconds_total", "volume=\"db\"") > 0.0);
    node.stop();

    // The limits survive a restart. Next, test a bandwidth limit on the host.
    let node = dir.start();
    expect_cli(&node, "volume show db", "200 IOPS (burst 20)");
    expect_cli(&node, "volume set db --iops-max none", "limits of db: -");
    expect_cli(&node, "host set host --bandwidth-max 1MiB --bandwidth-burst 64KiB", "1 MiB/s (burst 64 KiB)");
    let (reads, took) = read_for(&node, 2, Duration::from_secs(1));
    let bound = ((f64::from(1 << 20) * took.as_secs_f64()) as u64 + (64 << 10)) / u64::from(BLOCK) + 1;
    assert!(reads <= bound, "{reads} reads in {took:?}, at most {bound}");
    assert!(counter(&node, "ashlar_throttled_operations_total", "host=\"host\"") >= 1.0);
    expect_cli(&node, "host set host --bandwidth-max none", "limits of host: -");
    let (code, text) = node.cli(&["volume", "set", "db", "--iops-burst", "5"]);
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("requires a limit on IOPS"), "{text}");
    node.stop();
}

#[test]
fn throttled_io_never_reaches_a_detached_volume() {
    let dir = NodeDir::new();
    let node = serve(&dir);
    let ones = [1; BLOCK as usize];
    let mut host = node.connect("vm");
    (0..64).for_each(|block| assert_eq!(host.write(1, block, &ones), Status::SUCCESS));
    expect_cli(&node, "volume set db --iops-max 1 --iops-burst 1", "1 IOPS");
    let mut asked = 0;
    while host.queue.next_slot().is_some() {
        host.queue.submit(io::write_zeroes(1, asked, 1), Data::None);
        asked += 1;
    }
    host.queue.flush().unwrap();
    assert_eq!(node.connect("vm").flush(1), Status::SUCCESS);
    expect_cli(&node, "target detach vm db", "detached");
    expect_cli(&node, "volume set db --iops-max none", "limits of db: -");
    node.target("next", &["db"]);
    let mut next = node.connect("next");
    let zeroed = (0..asked).filter(|block| next.read(1, *block, BLOCK) != ones).count() as u64;
    // Some commands were admitted before the detach.
    assert!(zeroed < asked / 2, "{zeroed} of {asked}");
    node.stop();
}

#[test]
fn disconnect_and_shutdown_cancel_throttled_io() {
    let dir = NodeDir::new();
    let node = serve(&dir);
    expect_cli(&node, "volume set db --iops-max 1 --iops-burst 1", "1 IOPS");
    let mut host = node.connect("vm");
    let mut reads = 0;
    while host.queue.next_slot().is_some() {
        host.queue.submit(io::read(1, 0, 1), Data::FromController(BLOCK));
        reads += 1;
    }
    host.queue.flush().unwrap();
    assert!(reads > 12, "{reads}");
    // Flushes are not throttled. When this one completes, the reads have arrived.
    assert_eq!(node.connect("vm").flush(1), Status::SUCCESS);
    drop(host);
    let began = Instant::now();
    node.wait_until("the host is disconnected", || node.client.target("vm").unwrap().connections == 0);
    // Waiting for the throttled reads would take 1 s each.
    assert!(began.elapsed() < Duration::from_secs(reads - 4), "{:?}", began.elapsed());

    let mut host = node.connect("vm");
    while host.queue.next_slot().is_some() {
        host.queue.submit(io::read(1, 0, 1), Data::FromController(BLOCK));
    }
    host.queue.flush().unwrap();
    let took = node.stop();
    assert!(took < Duration::from_secs(reads - 4), "{took:?}");
}
