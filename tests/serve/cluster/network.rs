//! A private network for three nodes and their hosts, in which nftables drops packets.
//!
//! Each node has its own network namespace, linked to a bridge in the namespace of the test. The namespaces are
//! anonymous, so the kernel deletes them with their last process and the machine's network never changes.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The address of the test and its hosts.
pub const HOSTS: &str = "10.77.0.100";

/// Returns the address of node `index`.
pub fn address(index: usize) -> String {
    format!("10.77.0.{}", index + 1)
}

/// A network namespace, held by a process that exits when the test closes its input.
struct Namespace(Child);

impl Namespace {
    fn new() -> Option<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo ready; exec cat"]);
        let mut namespace = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().ok()?);
        let mut line = String::new();
        BufReader::new(namespace.0.stdout.take()?).read_line(&mut line).ok()?;
        (line == "ready\n").then_some(namespace)
    }

    fn path(&self) -> String {
        format!("/proc/{}/ns/net", self.0.id())
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path())).arg(program);
        command
    }

    fn shell(&self, script: &str) -> Result<(), String> {
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
        let output = self.command("sh").args(["-ec", &script]).output().map_err(|error| error.to_string())?;
        let error = String::from_utf8_lossy(&output.stderr);
        if output.status.success() { Ok(()) } else { Err(format!("{script}: {error}")) }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

pub struct Network {
    hub: Namespace,
    nodes: Vec<Namespace>,
}

impl Network {
    /// Creates the network, or explains why this machine or user cannot.
    pub fn new() -> Result<Self, String> {
        let namespace = || Namespace::new().ok_or("cannot create a network namespace without root");
        let mut network = Self { hub: namespace()?, nodes: Vec::new() };
        network.hub.shell(&format!(
            "ip link add name hub type bridge; ip address add {HOSTS}/24 dev hub; ip link set dev hub up"
        ))?;
        for index in 0..3 {
            let node = namespace()?;
            network.hub.shell(&format!(
                "ip link add name port{index} type veth peer name eth0 netns {}
                 ip link set dev port{index} master hub up",
                node.0.id()
            ))?;
            node.shell(&format!(
                "ip address add {}/24 dev eth0; ip link set dev eth0 up; ip link set dev lo up
                 nft add table ip faults
                 nft add chain ip faults input '{{ type filter hook input priority 0; }}'",
                address(index)
            ))?;
            network.nodes.push(node);
        }
        Ok(network)
    }

    /// Runs `test` on a thread that can reach the nodes, as can the threads and processes that it starts.
    pub fn enter(&self, test: impl FnOnce() + Send) {
        let namespace = File::open(self.hub.path()).unwrap();
        let run = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            test();
        };
        std::thread::scope(|scope| drop(scope.spawn(run)));
    }

    /// Returns a command that runs the program and arguments of `command` in the namespace of node `index`.
    pub fn on_node(&self, index: usize, command: &Command) -> Command {
        let mut wrapped = self.nodes[index].command(command.get_program().to_str().unwrap());
        wrapped.args(command.get_args()).stdin(Stdio::null());
        wrapped
    }

    /// Makes node `index` drop the incoming packets that match the nftables expression `matching`.
    pub fn drop_at(&self, index: usize, matching: &str) {
        self.nodes[index].shell(&format!("nft add rule ip faults input {matching} drop")).unwrap();
    }

    /// Removes all rules.
    pub fn heal(&self) {
        self.nodes.iter().for_each(|node| node.shell("nft flush chain ip faults input").unwrap());
    }
}
