//! A test fixture: a node with one device file, a group `db` with one volume of that name, and the volume's
//! model.

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_api::{AttachVolumeRequest, CreateVolumeRequest};
use ashlar_state::Backing;

use super::load::{Load, Shared, verify, verify_snapshot_data};
use super::model::{BLOCK_BYTES, Model, SnapshotModel};
use crate::harness::node::{Node, NodeDir, volume};
use crate::harness::random::Random;

/// The minimum device size.
pub const DEVICE_BYTES: u64 = 1 << 30;
/// The target of all volumes.
pub const TARGET: &str = "vm";

/// A node's directory and the expected contents of its volume.
pub struct Fixture {
    pub dir: NodeDir,
    pub model: Shared,
    pub random: Random,
    /// Environment variables for the node process.
    environment: Vec<(&'static str, String)>,
    /// Number of lanes over which the volume is striped.
    lanes: Option<u8>,
}

impl Fixture {
    /// Creates a directory whose node creates its own device file, `disk0`.
    pub fn new(seed: u64, blocks: u64) -> Self {
        let dir = NodeDir::new();
        let disk = dir.path("disk0");
        Self::with_disk(seed, blocks, dir, &disk)
    }

    /// Creates a fixture in `dir` with its device file at `disk`.
    pub fn with_disk(seed: u64, blocks: u64, dir: NodeDir, disk: &Path) -> Self {
        let text = std::fs::read_to_string(dir.config()).unwrap();
        let device = format!("[[device]]\nfile = {disk:?}\nsize = \"{DEVICE_BYTES}\"\n");
        std::fs::write(dir.config(), format!("{text}[memory]\nbuffers = \"128MiB\"\n{device}")).unwrap();
        let model = Arc::new(Mutex::new(Model::new(blocks, seed)));
        Self { dir, model, random: Random::new(seed), environment: Vec::new(), lanes: None }
    }

    /// Makes the node write a checkpoint every `bytes` bytes.
    pub fn with_checkpoints_of(mut self, bytes: u64) -> Self {
        self.environment.push(("ASHLAR_TEST_CHECKPOINT_BYTES", bytes.to_string()));
        self
    }

    /// Stripes the volume over `lanes` lanes. With several reactors, most lanes are remote from the devices.
    pub fn striped(mut self, lanes: u8) -> Self {
        self.lanes = Some(lanes);
        self.model.lock().unwrap().striped();
        self
    }

    /// Returns the command that starts the node.
    pub fn command(&self) -> Command {
        let mut command = self.dir.command();
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Starts the node.
    pub fn start(&self) -> Node {
        self.dir.start_with(self.command())
    }

    /// Starts the node for the first time, and creates the volume and a target for it.
    pub fn create(&self) -> Node {
        let node = self.start();
        wait_for_devices(&node, 1);
        let blocks = self.model.lock().unwrap().blocks();
        let size_bytes = blocks * BLOCK_BYTES as u64;
        let log = Backing::Log { thick: false };
        let request = CreateVolumeRequest { lanes: self.lanes, ..volume("db", log, Some(size_bytes)) };
        node.client.create_volume(&request).unwrap();
        node.target(TARGET, &["db"]);
        node
    }

    /// Starts a load on the volume.
    pub fn load(&mut self, node: &Node) -> Load {
        Load::start(node.host(TARGET), 1, &self.model, self.random.next_u64())
    }

    /// Checks the whole volume against the model.
    pub fn verify(&self, node: &Node) {
        verify(node, TARGET, 1, &self.model);
    }

    /// Takes a snapshot, possibly under load. Returns its permitted contents and whether the request
    /// succeeded.
    pub fn snapshot(&self, node: &Node, name: &str) -> (SnapshotModel, bool) {
        self.model.lock().unwrap().begin_snapshot();
        let created = node.client.create_snapshot(name);
        (self.model.lock().unwrap().end_snapshot(), created.is_ok())
    }

    /// Checks a whole snapshot through a temporary clone.
    pub fn verify_snapshot(&self, node: &Node, name: &str, expected: &SnapshotModel) {
        node.client.clone_volume(name, "db/look").unwrap();
        let request = AttachVolumeRequest { volume: "db/look".into(), nsid: Some(2) };
        node.client.attach_volume(TARGET, &request).unwrap();
        verify_snapshot_data(node, TARGET, 2, &self.model, expected);
        node.client.detach_volume(TARGET, "db/look").unwrap();
        node.client.delete_volume("db/look").unwrap();
    }
}

/// Waits until `count` configured devices have been added, which continues after the node is ready.
pub fn wait_for_devices(node: &Node, count: usize) {
    let deadline = std::time::Instant::now() + crate::harness::node::TIMEOUT;
    while node.client.devices().unwrap().devices.len() < count {
        assert!(std::time::Instant::now() < deadline, "{}", node.log());
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A delayed `kill -9`.
pub struct Killer(std::thread::JoinHandle<()>);

impl Killer {
    /// Kills `node` after `wait`.
    pub fn after(node: &Node, wait: Duration) -> Self {
        let id = node.id().to_string();
        Self(std::thread::spawn(move || {
            std::thread::sleep(wait);
            assert!(Command::new("kill").args(["-9", &id]).status().unwrap().success());
        }))
    }

    /// Waits until the signal has been sent.
    pub fn join(self) {
        self.0.join().expect("the node was killed");
    }
}
