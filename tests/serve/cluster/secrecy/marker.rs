//! A host writes a marker, and the test searches a packet capture and every file of the nodes for it.
//!
//! Nodes `a` and `b` hold the replicas. The host connects to `c`, which stores nothing. The addresses of a packet
//! therefore tell forwarding from replication, whichever node owns the group.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::fs::FileExt;
use std::process::Child;

use rustix::fs::{SeekFrom, seek};

use super::super::network::{HOSTS, Network, address};
use super::*;
use crate::harness::node::TRANSFER_BYTES;

const MARKER: &str = "Plaintext-Marker";
/// A partial block of the engine, data within a command capsule, and data after an R2T.
const WRITE_BYTES: [usize; 5] = [BLOCK_BYTES, 4096, TRANSFER_BYTES, TRANSFER_BYTES, TRANSFER_BYTES];

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

/// A run of tcpdump on the bridge between all nodes and hosts.
struct Capture {
    process: Child,
    dir: NodeDir,
}

impl Capture {
    fn start(node: &Node) -> Self {
        let (dir, mut command) = (NodeDir::new(), Command::new("tcpdump"));
        let [packets, log] = ["all.pcap", "log"].map(|name| File::create(dir.path(name)).unwrap());
        command.args(["-i", "hub", "-n", "-U", "-B", "65536", "-w", "-"]).stdout(packets).stderr(log);
        let mut capture = Self { process: command.spawn().expect("tcpdump is installed"), dir };
        node.wait_until("tcpdump listens", || capture.has_written("log", "listening on"));
        capture
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path("log")).unwrap()
    }

    fn has_written(&mut self, file: &str, text: &str) -> bool {
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(self.process.try_wait().unwrap(), None, "{}", self.log());
        contains(&fs::read(self.dir.path(file)).unwrap(), text)
    }

    /// Ends the capture, and asserts that it has every packet so far.
    fn finish(&mut self, node: &Node) {
        let last = "the last packet";
        UdpSocket::bind((HOSTS, 0)).unwrap().send_to(last.as_bytes(), (address(0), 9)).unwrap();
        node.wait_until("all packets are saved", || self.has_written("all.pcap", last));
        assert!(Command::new("kill").arg(self.process.id().to_string()).status().unwrap().success());
        self.process.wait().unwrap();
        assert!(self.log().ends_with("\n0 packets dropped by kernel\n"), "{}", self.log());
    }

    fn packets(&self, filter: &str) -> Vec<u8> {
        let all = File::open(self.dir.path("all.pcap")).unwrap();
        let output =
            Command::new("tcpdump").args(["-r", "-", "-w", "-", filter]).stdin(all).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the contents of a file, or of all files below a directory, without their holes.
fn stored_bytes(path: &Path) -> Vec<u8> {
    if path.is_dir() {
        return Vec::from_iter(fs::read_dir(path).unwrap().map(|it| stored_bytes(&it.unwrap().path())))
            .concat();
    }
    let (file, mut extents, mut end) = (File::open(path).unwrap(), Vec::new(), 0);
    // Reading ahead turns preallocated space into data, so find all extents first.
    loop {
        let start = match seek(&file, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => break,
            start => start.unwrap(),
        };
        end = seek(&file, SeekFrom::Hole(start)).unwrap();
        extents.push((start, vec![0; (end - start) as usize]));
    }
    let mut bytes = Vec::new();
    for (start, mut extent) in extents {
        file.read_exact_at(&mut extent, start).unwrap();
        bytes.append(&mut extent);
    }
    bytes
}

#[derive(Clone, Copy)]
struct Encryption {
    to_hosts: bool,
    between_nodes: bool,
    at_rest: bool,
}

fn start_cluster(network: &Network, encryption: Encryption) -> ([NodeDir; 3], Vec<Node>) {
    let (dirs, mut nodes) = ([(); 3].map(|()| NodeDir::new()), Vec::<Node>::new());
    for (index, (name, dir)) in ["a", "b", "c"].into_iter().zip(&dirs).enumerate() {
        let roles = if name == "c" { "roles = [\"gateway\", \"control\"]" } else { "" };
        configure_at(
            dir,
            name,
            roles,
            &[4420, 3260, 7070, 7071].map(|port| format!("{}:{port}", address(index))),
        );
        if !encryption.between_nodes {
            add_keys(dir, "cluster", "encrypt_data = false");
        }
        set_master_key(dir);
        let mut command = network.on_node(index, &dir.command());
        command.envs(nodes.first().map(|first| ("ASHLAR_JOIN_TOKEN", join_token(first))));
        nodes.push(dir.start_with(command));
        if name != "c" {
            add_device(&nodes[index], name, dir);
        }
    }
    wait_until_healthy(&nodes[0]);
    (dirs, nodes)
}

/// Writes and reads the marker, and returns the places that show it.
fn find_marker(network: &Network, encryption: Encryption) -> Vec<&'static str> {
    let (dirs, nodes) = start_cluster(network, encryption);
    let (gateway, encrypt) = (&nodes[2], if encryption.at_rest { " --encrypt" } else { "" });
    run_eventually(
        &nodes[0],
        &format!("volume create db --size 16MiB --compress none --replicas 2 --min-replicas 2{encrypt}"),
    );
    gateway.target("db", &["db"]);
    wait_until_exported(gateway, "db");
    let options =
        if encryption.to_hosts { rotate(gateway, &dirs[2], "--tls --yes") } else { gateway.host("db") };

    let mut capture = Capture::start(gateway);
    let (mut host, mut written_bytes) = (Host::connect(&options).unwrap(), 0);
    for bytes in WRITE_BYTES {
        let (lba, blocks) = ((written_bytes / BLOCK_BYTES) as u64, (bytes / BLOCK_BYTES) as u32);
        let mut data = noise(bytes);
        data.chunks_mut(64).for_each(|piece| piece[..MARKER.len()].copy_from_slice(MARKER.as_bytes()));
        retry(gateway, &mut host, io::write(1, lba, blocks, true), Data::ToController(bytes as u32), &data);
        let read =
            retry(gateway, &mut host, io::read(1, lba, blocks), Data::FromController(bytes as u32), &[]);
        assert!(read == data, "wrong data at block {lba}");
        written_bytes += bytes;
    }
    // The owner writes a checkpoint, and reads the other replica.
    run_eventually(gateway, "snapshot create db@marked");
    run_eventually(gateway, "debug check db");
    capture.finish(gateway);
    nodes.into_iter().for_each(Node::crash);

    let [a, b, c] = [0, 1, 2].map(address);
    let places = [
        ("host writes", capture.packets(&format!("src host {HOSTS}"))),
        ("host reads", capture.packets(&format!("dst host {HOSTS}"))),
        ("forwarded writes", capture.packets(&format!("src host {c} and not host {HOSTS}"))),
        ("forwarded reads", capture.packets(&format!("dst host {c} and not host {HOSTS}"))),
        ("replication", capture.packets(&format!("host {a} and host {b}"))),
        ("device a", stored_bytes(&dirs[0].path("disk"))),
        ("device b", stored_bytes(&dirs[1].path("disk"))),
    ];
    for (place, bytes) in &places {
        assert!(bytes.len() > written_bytes, "the data has bypassed the search of: {place}");
    }
    for path in dirs.iter().flat_map(|dir| [dir.data(), dir.path("log")]) {
        assert!(!contains(&stored_bytes(&path), MARKER), "{} has the marker", path.display());
    }
    places.into_iter().filter_map(|(place, bytes)| contains(&bytes, MARKER).then_some(place)).collect()
}

fn assert_visible_in(encryption: Encryption, places: &[&str]) {
    match Network::new() {
        Ok(network) => network.enter(|| assert_eq!(find_marker(&network, encryption), places)),
        Err(reason) => {
            assert!(std::env::var_os("ASHLAR_GATE").is_none(), "{reason}");
            eprintln!("skipped: {reason}");
        }
    }
}

#[test]
fn encryption_hides_the_marker_everywhere() {
    assert_visible_in(Encryption { to_hosts: true, between_nodes: true, at_rest: true }, &[]);
}

#[test]
fn the_marker_is_everywhere_without_encryption() {
    assert_visible_in(
        Encryption { to_hosts: false, between_nodes: false, at_rest: false },
        &[
            "host writes",
            "host reads",
            "forwarded writes",
            "forwarded reads",
            "replication",
            "device a",
            "device b",
        ],
    );
}

#[test]
fn the_owner_encrypts_before_it_replicates() {
    assert_visible_in(
        Encryption { to_hosts: true, between_nodes: false, at_rest: true },
        &["forwarded writes", "forwarded reads"],
    );
}
