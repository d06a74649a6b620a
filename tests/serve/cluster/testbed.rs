//! A cluster of any shape that repairs and balances itself, with volumes whose contents are known.

use std::collections::BTreeMap;

use ashlar_api::{NodeRole, StatusView};
use ashlar_control::store::{FILE_NAME, read_state};
use ashlar_state::{GroupId, Name};

use super::failover::run_eventually;
use super::*;
use crate::harness::binary;
use crate::harness::node::TRANSFER_BYTES;
use crate::harness::random::Random;

pub const ALL_ROLES: &str = "\"storage\", \"gateway\", \"control\"";

/// The start of each volume is left to the load.
const LOAD_BYTES: u64 = 4 << 20;
/// Number of volumes that get a load, and that are filled or verified concurrently.
const CONCURRENCY: usize = 3;
/// The cluster may take this long to settle without copying anything.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

pub struct Testbed {
    grace: Duration,
    loads: Vec<Multipath>,
    /// The running nodes. The first by name stays up, and answers the requests.
    nodes: BTreeMap<String, (Node, NodeDir)>,
    /// The volumes are `v0`, `v1` and so on, each with a group and a target of its own.
    volumes: u64,
    volume_bytes: u64,
    /// The size of the requests that fill and verify the volumes.
    pub request_bytes: usize,
}

impl Testbed {
    pub fn new(grace: Duration) -> Self {
        Self {
            grace,
            loads: Vec::new(),
            nodes: BTreeMap::new(),
            volumes: 0,
            volume_bytes: 0,
            request_bytes: TRANSFER_BYTES,
        }
    }

    pub fn api(&self) -> &Node {
        &self.nodes.values().next().expect("a node is running").0
    }

    /// Starts a node, with a device unless `device_mib` is 0.
    pub fn join(&mut self, name: &str, roles: &str, device_mib: u64) {
        let dir = NodeDir::new();
        configure(&dir, name, &format!("roles = [{roles}]"));
        let repair = format!("[repair]\ngrace = \"{}s\"\n", self.grace.as_secs());
        let config = std::fs::read_to_string(dir.config()).unwrap();
        std::fs::write(dir.config(), config.replace(NO_AUTOMATIC_MOVES, &repair)).unwrap();
        let node = if self.nodes.is_empty() { dir.start() } else { join(&dir, self.api()) };
        if device_mib > 0 {
            run_eventually(
                &node,
                &format!("device add {} --size {device_mib}MiB", dir.path("disk").display()),
            );
        }
        self.nodes.insert(name.to_owned(), (node, dir));
    }

    /// Gives a node a second device, of the class `hdd`.
    pub fn add_hard_disk(&self, name: &str, device_mib: u64) {
        let (node, dir) = &self.nodes[name];
        run_eventually(
            node,
            &format!("device add {} --size {device_mib}MiB --class hdd", dir.path("hdd").display()),
        );
    }

    /// Kills a node, and deletes its data.
    pub fn kill(&mut self, name: &str) {
        self.nodes.remove(name).unwrap().0.crash();
    }

    /// Kills a node, and returns its directory.
    pub fn stop(&mut self, name: &str) -> NodeDir {
        let (node, dir) = self.nodes.remove(name).unwrap();
        node.crash();
        dir
    }

    /// Starts a node that was stopped.
    pub fn restart(&mut self, name: &str, dir: NodeDir) {
        self.nodes.insert(name.to_owned(), (dir.start(), dir));
    }

    /// Drains and removes a node.
    pub fn remove(&mut self, name: &str) {
        run_eventually(self.api(), &format!("node remove {name} --yes --watch"));
        self.nodes.remove(name);
    }

    fn status(&self) -> StatusView {
        self.api().client.status().unwrap()
    }

    /// Returns the running nodes that have `role`.
    fn nodes_with(&self, role: NodeRole) -> Vec<&Node> {
        let members = self.status().nodes.into_iter().filter(|node| node.roles.contains(&role));
        members.filter_map(|node| Some(&self.nodes.get(&node.name)?.0)).collect()
    }

    /// Creates and fills volumes with 3 replicas.
    pub fn fill(&mut self, volumes: u64, volume_bytes: u64) {
        self.fill_with(volumes, volume_bytes, "--replicas 3");
    }

    /// Creates volumes with the command line `options`, and fills them.
    pub fn fill_with(&mut self, volumes: u64, volume_bytes: u64, options: &str) {
        (self.volumes, self.volume_bytes) = (volumes, volume_bytes >> 20 << 20);
        for (number, node) in (0..volumes).zip(self.nodes_with(NodeRole::Storage).into_iter().cycle()) {
            run_eventually(node, &format!("volume create v{number} --size {}B {options}", self.volume_bytes));
            run(node, &format!("target create v{number} --any-host"));
            run(node, &format!("target attach v{number} v{number}"));
        }
        self.for_each_piece(|call, lba, piece| {
            let blocks = (piece.len() / BLOCK_BYTES) as u32;
            call(io::write(1, lba, blocks, false), Data::ToController(piece.len() as u32), piece);
        });
    }

    /// Calls `visit` with a function that runs a command, and the address and expected contents of each piece of
    /// each volume.
    fn for_each_piece(&self, visit: impl Fn(&mut dyn FnMut(Sqe, Data, &[u8]) -> Vec<u8>, u64, &[u8]) + Sync) {
        let gateways = self.nodes_with(NodeRole::Gateway);
        let visit_volume = |number: u64, gateway: &Node| {
            let target = format!("v{number}");
            wait_until_exported(gateway, &target);
            let (mut host, mut random, mut piece) = (
                Host::connect_for(&gateway.host(&target), self.request_bytes).unwrap(),
                Random::new(number),
                Vec::new(),
            );
            for offset in (LOAD_BYTES..self.volume_bytes).step_by(self.request_bytes) {
                piece.clear();
                while piece.len() < self.request_bytes {
                    piece.extend_from_slice(&random.next_u64().to_le_bytes().repeat(BLOCK_BYTES / 8));
                }
                let mut call = |sqe, data, payload: &[u8]| retry(gateway, &mut host, sqe, data, payload);
                visit(&mut call, offset / BLOCK_BYTES as u64, &piece);
            }
        };
        std::thread::scope(|scope| {
            for first in 0..CONCURRENCY {
                let (gateway, visit_volume) = (gateways[first % gateways.len()], &visit_volume);
                let numbers = (first as u64..self.volumes).step_by(CONCURRENCY);
                scope.spawn(move || numbers.for_each(|number| visit_volume(number, gateway)));
            }
        });
    }

    /// Starts a verifying load on the first volumes, through `gateways`.
    pub fn start_load(&mut self, gateways: &[&str]) {
        let gateways: Vec<_> = gateways.iter().map(|name| &self.nodes[*name].0).collect();
        let numbers = (0..self.volumes).take(CONCURRENCY);
        self.loads = numbers.map(|number| start_load(&gateways, &format!("v{number}"), number)).collect();
    }

    /// Asserts that the load makes progress, has seen no error, and finds all its writes.
    pub fn verify_load(&self) {
        for load in &self.loads {
            load.wait_for_hosts(10, TIMEOUT).unwrap();
            load.verify_all(TIMEOUT).unwrap();
        }
    }

    /// Returns the utilization in percent of each running node that takes replicas.
    pub fn utilization(&self) -> BTreeMap<String, u64> {
        let nodes = self.api().client.nodes().unwrap().nodes.into_iter();
        let nodes = nodes.filter(|node| self.nodes.contains_key(&node.name) && !node.draining);
        nodes.filter_map(|node| Some((node.name, node.utilization_percent?))).collect()
    }

    /// Returns the space in use on the device of a node.
    pub fn used_bytes(&self, name: &str) -> Option<u64> {
        let devices = self.api().client.devices().unwrap().devices;
        devices.into_iter().find(|device| device.node == name)?.space.used_bytes
    }

    /// Returns the bytes that each running node has copied.
    pub fn rebuilt_bytes(&self) -> BTreeMap<String, u64> {
        let read = |node: &Node| {
            let mut bytes = None;
            node.wait_until("the data path reports its metrics", || {
                let metrics = node.metrics();
                let value = metrics.lines().find_map(|line| line.strip_prefix("ashlar_rebuilt_bytes_total "));
                bytes = value.map(|value| value.parse().unwrap());
                bytes.is_some()
            });
            bytes.unwrap()
        };
        self.nodes.iter().map(|(name, (node, _))| (name.clone(), read(node))).collect()
    }

    /// Waits until `holds`, the cluster is healthy, and nothing moves. Fails if the load does.
    pub fn wait_until_settled(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let (mut done_bytes, mut last_progress, mut last_print) = (None, Instant::now(), Instant::now());
        loop {
            let status = self.status();
            if status.health == Health::Ok && status.rebuild.is_none() && holds(self) {
                return;
            }
            self.loads.iter().for_each(|load| load.wait_for_hosts(0, TIMEOUT).unwrap());
            let now_done = status.rebuild.as_ref().map(|rebuild| rebuild.done_bytes);
            if now_done > done_bytes {
                (done_bytes, last_progress) = (now_done, Instant::now());
            }
            if last_print.elapsed() > Duration::from_secs(10) {
                println!("{what}: {:?}, {:?}, {:?}", status.rebuild, self.utilization(), status.findings);
                last_print = Instant::now();
            }
            assert!(last_progress.elapsed() < STALL_TIMEOUT, "no progress towards: {what}");
            std::thread::sleep(Duration::from_millis(250));
        }
    }

    /// Reads and compares every block that the volumes were filled with.
    pub fn verify_data(&self) {
        self.for_each_piece(|call, lba, piece| {
            let blocks = (piece.len() / BLOCK_BYTES) as u32;
            let data = call(io::read(1, lba, blocks), Data::FromController(piece.len() as u32), &[]);
            assert!(data == piece, "wrong data at block {lba}");
        });
    }

    /// Verifies all data on all replicas, and that no device has a chunk that does not belong there.
    pub fn finish(mut self) {
        self.verify_load();
        self.loads.clear();
        self.verify_data();
        self.wait_until_settled("the cluster is at rest", |_| true);
        run_eventually(self.api(), "debug check");
        // No node must notice that the others die.
        self.nodes.values().for_each(|(node, _)| node.signal("STOP"));
        let stop = |(name, (node, dir)): (String, (Node, NodeDir))| {
            node.crash();
            (name, dir)
        };
        assert_no_orphans(&self.nodes.into_iter().map(stop).collect::<Vec<_>>());
    }
}

/// Asserts that each chunk on the stopped nodes is in a regular store of its node, and that its segment is on one
/// copyset.
fn assert_no_orphans(nodes: &[(String, NodeDir)]) {
    let states = nodes.iter().map(|(_, dir)| read_state(&dir.data().join(FILE_NAME)).unwrap());
    let state = states.max_by_key(ashlar_state::State::applied).unwrap();
    let layout_of = |lane| state.catalog().group_of_lane(lane).map(|(_, group)| &group.layout);
    let mut segments: BTreeMap<(GroupId, String), u64> = BTreeMap::new();
    let disks = nodes.iter().flat_map(|(name, dir)| ["disk", "hdd"].map(|file| (name, dir.path(file))));
    for (name, path) in disks.filter(|(_, path)| path.exists()) {
        let node = state.membership().find_node(&Name::parse(name).unwrap()).unwrap().node_id;
        let mut dump = Command::new(binary::path());
        let output = dump.args(["debug", "dump", "--device"]).arg(path).arg("slots").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        for line in String::from_utf8(output.stdout).unwrap().lines().filter(|line| line.starts_with("slot"))
        {
            let segment = line.split_whitespace().nth(2).unwrap();
            let lane = GroupId(u64::from_str_radix(segment.split('/').next().unwrap(), 16).unwrap());
            let number = line
                .split(", ")
                .find_map(|part| part.strip_prefix("store ")?.split(' ').next()?.parse::<u8>().ok());
            let number = number.unwrap();
            let expected = layout_of(lane).and_then(|layout| layout.regular_store(node));
            assert_eq!(expected.map(|store| store.number), Some(number), "an orphan on node {name}: {line}");
            let stores = segments.entry((lane, segment.to_owned())).or_default();
            assert_eq!(*stores >> number & 1, 0, "a duplicate: {line}");
            *stores |= 1 << number;
        }
    }
    assert!(!segments.is_empty());
    segments.retain(|(lane, _), stores| {
        stores.count_ones() != 3
            || layout_of(*lane).unwrap().copyset_masks().all(|copyset| copyset != *stores)
    });
    assert!(segments.is_empty(), "segments that are not on a copyset of 3 stores: {segments:x?}");
}
