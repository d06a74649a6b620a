//! Provisioning, publication and the Docker plugin, against a real node. The guest suite covers the kernel's part.

mod docker;
mod keys;
mod provisioning;
mod publishing;

use ashlar_attach::{Cluster, Connection, ErrorKind, HostId, Owner, Result, VolumeOptions};
use ashlar_client::credentials::Credentials;
use ashlar_load::client::{Data, HostOptions, io};

use crate::harness::node::{Host, Node, NodeDir, TIMEOUT, cli_ok};

/// Starts a node with the volume `db`.
fn start() -> (NodeDir, Node, Cluster) {
    let dir = NodeDir::new();
    let node = dir.start();
    run(&node, &format!("device add {} --size 2GiB", dir.path("disk0").display()));
    let cluster = Cluster::new(node.client.clone());
    cluster
        .create("db", &Owner::new(cluster.clone(), "docker", "", "").mark(options("size=16MiB")), None)
        .unwrap();
    (dir, node, cluster)
}

#[track_caller]
fn run(node: &Node, line: &str) {
    cli_ok(node, &line.split(' ').collect::<Vec<_>>());
}

fn options(text: &str) -> VolumeOptions {
    VolumeOptions::parse(text.split_whitespace().map(|pair| pair.split_once('=').unwrap())).unwrap()
}

/// Returns the credentials of a new token. `options` are those of `token create`.
pub fn token(dir: &NodeDir, node: &Node, name: &str, options: &str) -> Credentials {
    let arguments: Vec<_> = ["token", "create", name].into_iter().chain(options.split(' ')).collect();
    let output = node.cli_command().args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    std::fs::write(dir.path(name), output.stdout).unwrap();
    Credentials::load(Some(&dir.path(name)), None, &[])
}

fn volume_names(node: &Node) -> Vec<String> {
    node.client.volumes().unwrap().volumes.into_iter().map(|volume| volume.name).collect()
}

fn target_count(node: &Node) -> usize {
    node.client.targets().unwrap().targets.len()
}

pub fn id(name: &str) -> HostId {
    name.parse().unwrap()
}

#[track_caller]
pub fn kind<T: std::fmt::Debug>(result: Result<T>) -> ErrorKind {
    result.unwrap_err().kind()
}

/// Connects the host `name` through `node`. Returns `None` if it is not admitted.
pub fn connect(node: &Node, connection: &Connection, name: &str) -> Option<Host> {
    let target = connection.nqn.rsplit(':').next().unwrap();
    Host::connect(&HostOptions { hostnqn: id(name).nqn(), ..node.host(target) }).ok()
}

/// Fills the first block, and returns true if that was acknowledged.
pub fn writes(host: &mut Host, fill: u8) -> bool {
    writes_block(host, 0, fill)
}

/// Fills block `lba`, and returns true if that was acknowledged.
pub fn writes_block(host: &mut Host, lba: u64, fill: u8) -> bool {
    let reply = host.queue.call(io::write(1, lba, 1, false), Data::ToController(512), &[fill; 512], TIMEOUT);
    reply.is_ok_and(|reply| reply.completion.status.is_success())
}
