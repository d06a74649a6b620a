//! Clusters of several processes: joining, requests through any node, failures and recovery.

mod backup;
mod classes;
mod clones;
mod credentials;
mod dedup;
mod erasure;
mod failover;
mod faults;
mod fencing;
mod gateways;
mod healing;
mod images;
mod intruder;
mod joining;
mod master_keys;
mod monitoring;
pub mod network;
mod nvme_keys;
mod operation;
mod recovery;
mod reshaping;
mod secrecy;
mod status;
mod stored_images;
mod testbed;
mod upgrade;
mod write_path;

use std::process::Command;
use std::time::{Duration, Instant};

use ashlar_api::{Health, MemberState};
use ashlar_load::client::{Data, io};
use ashlar_load::load::multipath::{HostPlan, Multipath, Paths, Plan};
use ashlar_nvmeof::wire::Sqe;

use crate::harness::node::{FIXED_PREFIX, Host, Node, NodeDir, TIMEOUT, cli_ok, nqn};

const BLOCK_BYTES: usize = 512;
/// The NVMe status code type of path errors.
const PATH_RELATED: u8 = 3;

/// Leaves replicas and owners where a test has put them.
const NO_AUTOMATIC_MOVES: &str =
    "[repair]\nautomatic = false\n[placement]\nrebalance = false\nfollow_hosts = false\n";

/// Returns a directory for a small node that listens for other nodes. All its ports change at each startup.
pub fn member(name: &str) -> NodeDir {
    let dir = NodeDir::new();
    configure(&dir, name, "");
    dir
}

/// Writes the configuration of a member. `node_keys` are further lines of its `[node]` table.
fn configure(dir: &NodeDir, name: &str, node_keys: &str) {
    configure_at(dir, name, node_keys, &["127.0.0.1:0"; 4].map(String::from));
}

/// Writes the configuration of a member with its listen addresses for NVMe/TCP, iSCSI, the API and its peers.
fn configure_at(dir: &NodeDir, name: &str, node_keys: &str, [nvme, iscsi, api, peers]: &[String; 4]) {
    let text = format!(
        "[node]\nname = {name:?}\ndata = {:?}\n{node_keys}\n[reactors]\ncores = 1\npin = false\nspin = \"0s\"\n\
         [memory]\nbuffers = \"16MiB\"\n{FIXED_PREFIX}[nvmeof]\nlisten = [{nvme:?}]\n[iscsi]\nlisten = [{iscsi:?}]\n\
         [api]\nlisten = {api:?}\n[cluster]\nlisten = {peers:?}\n{NO_AUTOMATIC_MOVES}",
        dir.data()
    );
    std::fs::write(dir.config(), text).unwrap();
}

/// Returns an address that survives a restart, and that no other test process uses. Each test has its own `host` numbers.
fn fixed_address(host: usize, port: u16) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{high}.{low}.{host}:{port}")
}

/// Adds `lines` to the table `[cluster]` of a member's configuration.
fn add_cluster_keys(dir: &NodeDir, lines: &str) {
    let config = std::fs::read_to_string(dir.config()).unwrap();
    std::fs::write(dir.config(), config.replace("[cluster]\n", &format!("[cluster]\n{lines}\n"))).unwrap();
}

/// Returns the `ashlar serve` command of `dir` with further `arguments`.
fn serve(dir: &NodeDir, arguments: &[&str]) -> Command {
    let mut command = dir.command();
    command.args(arguments);
    command
}

/// Runs a command line that must succeed. Its words contain no spaces.
#[track_caller]
pub fn run(node: &Node, line: &str) -> String {
    cli_ok(node, &line.split(' ').collect::<Vec<_>>())
}

/// Asserts that a command line exits with `code` and prints `text`.
#[track_caller]
fn assert_fails(node: &Node, line: &str, code: i32, text: &str) {
    let (actual, output) = node.cli(&line.split(' ').collect::<Vec<_>>());
    assert!(actual == code && output.contains(text), "{line}: {actual}: {output}");
}

fn join_token(node: &Node) -> String {
    run(node, "cluster join-token").trim_end().to_owned()
}

pub fn join(dir: &NodeDir, admitting_node: &Node) -> Node {
    let mut command = dir.command();
    command.env("ASHLAR_JOIN_TOKEN", join_token(admitting_node));
    dir.start_with(command)
}

/// Starts a cluster of the nodes `a`, `b` and `c`, and waits until all of them vote.
fn three_nodes() -> ([NodeDir; 3], [Node; 3]) {
    let dirs = ["a", "b", "c"].map(member);
    let a = dirs[0].start();
    let b = join(&dirs[1], &a);
    let c = join(&dirs[2], &b);
    let nodes = [a, b, c];
    nodes.iter().for_each(wait_until_healthy);
    (dirs, nodes)
}

/// Returns true if `node` sees a healthy cluster of three voters.
fn is_healthy(node: &Node) -> bool {
    node.client.status().is_ok_and(|status| {
        let voters = status.nodes.iter().filter(|node| node.voter && node.state == MemberState::Up);
        status.health == Health::Ok && voters.count() == 3
    })
}

fn wait_until_healthy(node: &Node) {
    node.wait_until("the cluster is healthy", || is_healthy(node));
}

/// Waits until the cluster is healthy. On an overloaded machine, replicas keep falling behind while hosts
/// write, so `load` is suspended if that takes long.
fn wait_until_rebuilt(node: &Node, load: &Multipath) {
    let began = Instant::now();
    node.wait_until("all replicas are rebuilt", || {
        load.set_suspended(began.elapsed() > Duration::from_secs(8));
        std::thread::sleep(Duration::from_millis(50));
        is_healthy(node)
    });
    load.set_suspended(false);
}

fn node_names(node: &Node) -> Vec<String> {
    node.client.nodes().unwrap().nodes.into_iter().map(|node| node.name).collect()
}

/// Adds a device to the node `name`, through the API of `through`.
pub fn add_device(through: &Node, name: &str, dir: &NodeDir) {
    run(through, &format!("device add {} --size 1GiB --node {name}", dir.path("disk").display()));
}

/// Creates the volume and target `name` on `owner`, and fills the first block with `fill`.
pub fn write_new_volume(owner: &Node, name: &str, fill: u8) {
    run(owner, &format!("volume create {name} --size 16MiB"));
    owner.target(name, &[name]);
    write_block(owner, name, fill);
}

/// Creates the volume `name` with the default of 3 replicas, and a target of that name for any host.
fn export_replicated(node: &Node, name: &str) {
    run(node, &format!("volume create {name} --size 16MiB"));
    assert_eq!(node.client.group(name).unwrap().replicas, 3);
    run(node, &format!("target create {name} --any-host"));
    run(node, &format!("target attach {name} {name}"));
}

/// Waits until `node` exports `target` with its first namespace. Another node may have committed it.
fn wait_until_exported(node: &Node, target: &str) {
    node.wait_until("the target is exported", || {
        Host::connect(&node.host(target)).is_ok_and(|mut host| host.controller.namespace(1).is_ok())
    });
}

/// Runs a command on the first block of `target` through `node`, retrying after path errors. Returns its data.
fn transfer(node: &Node, target: &str, sqe: Sqe, data: Data, payload: &[u8]) -> Vec<u8> {
    wait_until_exported(node, target);
    retry(node, &mut node.connect(target), sqe, data, payload)
}

/// Runs a command of a host that is connected to `node`, retrying after path errors. Returns its data. The host
/// answers probes, so it keeps its session when the owner changes.
fn retry(node: &Node, host: &mut Host, sqe: Sqe, data: Data, payload: &[u8]) -> Vec<u8> {
    let mut received = Vec::new();
    node.wait_until("the command succeeds", || {
        let reply = host.controller.call_io(&mut host.queue, sqe, data, payload).unwrap();
        let status = reply.completion.status;
        received = reply.data;
        assert!(status.is_success() || status.sct() == PATH_RELATED, "{status:?}: {}", node.log());
        status.is_success()
    });
    received
}

pub fn write_block(node: &Node, target: &str, fill: u8) {
    let data = Data::ToController(BLOCK_BYTES as u32);
    transfer(node, target, io::write(1, 0, 1, false), data, &[fill; BLOCK_BYTES]);
}

#[track_caller]
pub fn assert_holds(node: &Node, target: &str, fill: u8) {
    let data = Data::FromController(BLOCK_BYTES as u32);
    assert_eq!(transfer(node, target, io::read(1, 0, 1), data, &[]), [fill; BLOCK_BYTES]);
}

/// Starts a verifying load on `target` through all of `nodes`: a writer for each protocol, and a reader that
/// keeps using unresponsive paths.
fn start_load(nodes: &[&Node], target: &str, seed: u64) -> Multipath {
    nodes.iter().for_each(|node| wait_until_exported(node, target));
    let nvme =
        Paths::Nvme { nqn: nqn(target), addresses: nodes.iter().map(|node| node.nvme.clone()).collect() };
    let iscsi = Paths::Iscsi {
        iqn: format!("iqn.2026-11.io.ashlar:{target}"),
        addresses: nodes.iter().map(|node| node.iscsi.clone()).collect(),
    };
    // Shorter than a failover, so that writers abandon sessions whose writes are still pending.
    let timeout = Duration::from_millis(600);
    let hosts = vec![
        HostPlan { paths: nvme.clone(), writes: true, timeout },
        HostPlan { paths: iscsi, writes: true, timeout },
        HostPlan { paths: nvme, writes: false, timeout: Duration::from_secs(10) },
    ];
    Multipath::start(&Plan { hosts, blocks: 600, pause: Duration::from_millis(15), seed })
}

/// Asserts that a consistency check of the group finds no problem.
fn assert_replicas_are_valid(node: &Node, group: &str) {
    run(node, &format!("debug check {group}"));
}
