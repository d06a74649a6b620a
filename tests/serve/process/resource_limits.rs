//! A node under resource limits either adapts to them or refuses to start and gives the reason.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use ashlar_api::codes;
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};

use crate::harness::initiator::Initiator;
use crate::harness::node::{Host, Node, NodeDir, TIMEOUT, cli_ok, expect_startup_error, volume};

const MIB: u64 = 1 << 20;

/// Returns `ashlar serve` under a limit in the syntax of `prlimit`.
fn limited(dir: &NodeDir, limit: &str) -> Command {
    let (plain, mut command) = (dir.command(), Command::new("prlimit"));
    command.arg(limit).arg(plain.get_program()).args(plain.get_args()).env_remove("ASHLAR_LOG");
    command
}

fn serve_memory_volume(node: &Node) {
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    node.target("vm", &["ram"]);
}

fn flood(address: &str, count: usize) -> Vec<TcpStream> {
    (0..count).map(|_| TcpStream::connect(address).unwrap()).collect()
}

fn pid(id: u32) -> Pid {
    Pid::from_raw(id.cast_signed()).unwrap()
}

#[test]
fn the_api_and_the_targets_cannot_take_each_others_descriptors() {
    let dir = NodeDir::new();
    let node = dir.start_with(limited(&dir, "--nofile=32:200"));
    let (code, status) = node.cli(&["status"]);
    assert!(code == 0 && status.contains("open files is 200"), "the soft limit was not raised: {status}");
    serve_memory_volume(&node);

    let idle = (flood(&node.api, 200), flood(&node.iscsi, 200));
    let mut hosts = vec![node.connect("vm")];
    assert_eq!(hosts[0].write(1, 0, &[7; 512]), Status::SUCCESS);
    cli_ok(&node, &["status"]);
    drop(idle);

    while let Ok(host) = Host::connect(&node.host("vm")) {
        hosts.push(host);
    }
    let remedy = node.await_remedy(&codes::node::CONNECTIONS_NEAR_LIMIT, 1);
    assert_eq!(hosts[0].read(1, 0, 512), [7; 512]);
    node.image("disk", &dir.image("disk.raw", MIB));
    let log = node.log();
    assert!(log.contains("too many connections") && !log.contains("cannot accept"), "{log}");

    let host_count = hosts.len();
    drop(hosts);
    node.stop();
    let node = dir.start_with(limited(&dir, "--nofile=2000"));
    let _hosts: Vec<_> = (0..=host_count).map(|_| node.connect("vm")).collect();
    remedy.follow(&node, &[]);
}

#[test]
fn listeners_survive_running_out_of_descriptors() {
    let dir = NodeDir::new();
    let node = dir.start();
    serve_memory_volume(&node);
    let maximum = getrlimit(Resource::Nofile).maximum;
    let set_limit =
        |current| prlimit(Some(pid(node.id())), Resource::Nofile, Rlimit { current, maximum }).unwrap();
    set_limit(Some(0));
    let waiting = [&node.api, &node.nvme, &node.iscsi].map(|address| flood(address, 1));
    node.wait_until("all 3 listeners warn", || node.log().matches("cannot accept").count() >= 3);
    set_limit(maximum);
    drop(waiting);
    assert_eq!(node.connect("vm").write(1, 0, &[7; 512]), Status::SUCCESS);
    Initiator::login(&node.iscsi, "iqn.2020-01.test:a", None).unwrap();
    node.client.status().unwrap();
    node.stop();
}

#[test]
fn insufficient_limits_are_reported_at_startup() {
    let dir = NodeDir::new();
    let output = expect_startup_error(limited(&dir, "--nofile=48"), 4);
    assert!(output.contains("open files is 48") && output.contains("LimitNOFILE"), "{output}");
    let config = std::fs::read_to_string(dir.config()).unwrap();
    std::fs::write(dir.config(), config + "[memory]\nbuffers = \"512MiB\"\n").unwrap();
    let output = expect_startup_error(limited(&dir, &format!("--as={}", 512 * MIB)), 4);
    assert!(
        output.contains("address space limit") && output.contains("memory.buffers = 512 MiB"),
        "{output}"
    );
}

#[test]
fn buffers_and_memory_volumes_fit_a_memory_limit() {
    let dir = NodeDir::new();
    let node = dir.start();
    node.client.create_volume(&volume("old", Backing::Memory, Some(256 * MIB))).unwrap();
    node.stop();

    let node = dir.start_with(limited(&dir, &format!("--as={}", 512 * MIB)));
    let status = node.client.status().unwrap();
    assert!(status.node.reduced_limits.iter().any(|line| line.contains("memory.buffers is")), "{status:?}");
    let remedy = node.await_remedy(&codes::data::MEMORY_VOLUME_TOO_LARGE, 1);
    assert_eq!(remedy.finding.subject.name, "old");
    remedy.follow(&node, &[]);
    serve_memory_volume(&node);
    assert_eq!(node.connect("vm").write(1, 0, &[7; 512]), Status::SUCCESS);
    for arguments in
        [&["create", "large", "--memory", "--size", "400MiB"][..], &["resize", "ram", "--size", "400MiB"]]
    {
        let (code, output) = node.cli(&[&["volume"], arguments].concat());
        assert!(code == 4 && output.contains("400 MiB does not fit"), "{output}");
    }
    node.stop();
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_stalled_log_reader_blocks_neither_reactors_nor_changes_nor_shutdown() {
    let dir = NodeDir::new();
    let (reader, writer) = std::io::pipe().unwrap();
    let child = dir.command().stdout(Stdio::null()).stderr(writer).spawn();
    let mut child = KillOnDrop(child.unwrap());
    let mut reader = BufReader::new(reader);
    let ready = reader.by_ref().lines().map(Result::unwrap).find(|line| line.contains(" ready ")).unwrap();
    let api = ready.split_once("api=").unwrap().1.split_whitespace().next().unwrap();
    let client = Client::new(api, Credentials::of_node(&dir.data()));

    // The control thread logs about 150 bytes per error, in total more than a pipe holds.
    for _ in 0..600 {
        assert_eq!(client.delete_volume("nothing").unwrap_err().exit_code, 3);
    }
    // A reactor logs the rejected login.
    let iscsi = client.status().unwrap().node.iscsi_listen[0].to_string();
    assert!(Initiator::login(&iscsi, "iqn.2020-01.test:a", Some("iqn.2020-01.test:none")).is_err());
    client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    assert_eq!(client.status().unwrap().findings, []);

    kill_process(pid(child.0.id()), Signal::TERM).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while child.0.try_wait().unwrap().is_none() {
        assert!(Instant::now() < deadline, "the node does not stop");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(child.0.wait().unwrap().success());
}
