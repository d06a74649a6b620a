//! Clusters of several processes: joining, requests through any node, failures and recovery.

mod joining;
mod operation;
mod recovery;

use std::process::Command;

use ashlar_control::api::{Health, MemberState};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Node, NodeDir, cli_ok};

const BLOCK_BYTES: usize = 512;

/// Returns a directory for a small node that listens for other nodes. All its ports change at each startup.
fn member(name: &str) -> NodeDir {
    let dir = NodeDir::new();
    configure(&dir, name, "");
    dir
}

/// Writes the configuration of a member. `node_keys` are further lines of its `[node]` table.
fn configure(dir: &NodeDir, name: &str, node_keys: &str) {
    let text = format!(
        "[node]\nname = {name:?}\ndata = {:?}\n{node_keys}\n[reactors]\ncores = 1\nspin = \"0s\"\n\
         [memory]\nbuffers = \"16MiB\"\n[nvmeof]\nlisten = [\"127.0.0.1:0\"]\n[iscsi]\nlisten = [\"127.0.0.1:0\"]\n\
         [api]\nlisten = \"127.0.0.1:0\"\n[cluster]\nlisten = \"127.0.0.1:0\"\n",
        dir.data()
    );
    std::fs::write(dir.config(), text).unwrap();
}

/// Returns the `ashlar serve` command of `dir` with further `arguments`.
fn serve(dir: &NodeDir, arguments: &[&str]) -> Command {
    let mut command = dir.command();
    command.args(arguments);
    command
}

/// Runs a command line that must succeed. Its words contain no spaces.
#[track_caller]
fn run(node: &Node, line: &str) -> String {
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

fn join(dir: &NodeDir, sponsor: &Node) -> Node {
    let mut command = dir.command();
    command.env("ASHLAR_JOIN_TOKEN", join_token(sponsor));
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

/// Waits until `node` sees a healthy cluster of three voters.
fn wait_until_healthy(node: &Node) {
    node.wait_until("the cluster is healthy", || {
        let status = node.client.status().unwrap();
        let voters = status.nodes.iter().filter(|node| node.voter && node.state == MemberState::Up);
        status.health == Health::Ok && voters.count() == 3
    });
}

fn node_names(node: &Node) -> Vec<String> {
    node.client.nodes().unwrap().nodes.into_iter().map(|node| node.name).collect()
}

/// Adds a device to the node `name`, through the API of `through`.
fn add_device(through: &Node, name: &str, dir: &NodeDir) {
    run(through, &format!("device add {} --size 1GiB --node {name}", dir.path("disk").display()));
}

/// Creates the volume and target `name` on `owner`, and fills the first block with `fill`.
fn write_new_volume(owner: &Node, name: &str, fill: u8) {
    run(owner, &format!("volume create {name} --size 16MiB"));
    owner.target(name, &[name]);
    assert_eq!(owner.connect(name).write(1, 0, &[fill; BLOCK_BYTES]), Status::SUCCESS);
}

#[track_caller]
fn assert_holds(owner: &Node, target: &str, fill: u8) {
    assert_eq!(owner.connect(target).read(1, 0, BLOCK_BYTES as u32), [fill; BLOCK_BYTES]);
}
