//! Repeated `kill -9` under load.

use std::process::Stdio;
use std::time::{Duration, Instant};

use super::fixture::{Fixture, Killer, TARGET};
use super::load::verify_restored;
use super::model::SnapshotModel;
use crate::harness::node::Node;
use crate::harness::random::setting;

/// Maximum number of snapshots retained.
const SNAPSHOTS_MAX: usize = 4;
/// Volume size in blocks: 8 MiB, so that most blocks are overwritten many times.
const BLOCKS: u64 = 2048;

/// The state carried from one kill cycle to the next.
struct Cycles {
    fixture: Fixture,
    snapshots: Vec<(String, SnapshotModel)>,
    created: u32,
}

impl Cycles {
    fn new(fixture: Fixture) -> Self {
        Self { fixture, snapshots: Vec::new(), created: 0 }
    }

    /// Runs a load for a while and kills the node. Returns the number of completed commands.
    fn load_and_kill(&mut self, node: Node) -> u64 {
        let load = self.fixture.load(&node);
        let pause = |ms| std::thread::sleep(Duration::from_millis(ms));
        load.wait_for(1);
        pause(self.fixture.random.below(200));
        let name = format!("db@s{}", self.created);
        match self.fixture.random.below(4) {
            // A snapshot under load.
            0 | 1 => {
                let (expected, done) = self.fixture.snapshot(&node, &name);
                assert!(done, "{}", node.log());
                self.created += 1;
                self.snapshots.push((name, expected));
                if self.snapshots.len() > SNAPSHOTS_MAX {
                    let victim = self.fixture.random.below(SNAPSHOTS_MAX as u64) as usize;
                    node.client.delete_snapshot(&self.snapshots.remove(victim).0).unwrap();
                }
                pause(self.fixture.random.below(150));
                node.crash();
            }
            // A snapshot that races with the kill.
            2 => {
                self.created += 1;
                let wait = Duration::from_micros(self.fixture.random.below(20_000));
                let killer = Killer::after(&node, wait);
                let (expected, _) = self.fixture.snapshot(&node, &name);
                killer.join();
                node.crash();
                self.snapshots.push((name, expected));
            }
            _ => {
                pause(self.fixture.random.below(150));
                node.crash();
            }
        }
        load.join()
    }

    /// Starts a node and kills it shortly afterwards, during recovery.
    fn kill_at_start(&mut self) {
        let mut child = self.fixture.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        std::thread::sleep(Duration::from_micros(self.fixture.random.below(120_000)));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Starts a node and verifies that no data was lost.
    fn start(&mut self) -> Node {
        let node = self.fixture.start();
        let listed = node.client.snapshots(Some("db")).unwrap().snapshots;
        self.snapshots.retain(|(name, _)| listed.iter().any(|snapshot| snapshot.name == *name));
        assert_eq!(self.snapshots.len(), listed.len(), "{listed:?}");
        self.fixture.verify(&node);
        node
    }

    /// Runs `kills` cycles. Returns the number of completed commands.
    fn run(&mut self, kills: u64) -> u64 {
        let mut node = self.fixture.create();
        let mut commands = 0;
        for kill in 0..kills {
            commands += self.load_and_kill(node);
            if self.fixture.random.below(5) == 0 {
                self.kill_at_start();
            }
            node = self.start();
            if kill % 8 == 7
                && let Some((name, expected)) = self.snapshots.last()
            {
                node.client.restore_snapshot(name, true).unwrap();
                // The restore must survive a crash.
                if self.fixture.random.below(2) == 0 {
                    node.crash();
                    node = self.fixture.start();
                }
                verify_restored(&node, TARGET, 1, &self.fixture.model, expected);
            }
        }
        for (name, expected) in &self.snapshots {
            self.fixture.verify_snapshot(&node, name, expected);
        }
        node.stop();
        commands
    }
}

/// Runs the kill cycles on the node of `fixture` and prints a summary, visible with `--nocapture`.
fn kill_repeatedly(fixture: impl Fn(u64) -> Fixture, seed: u64) {
    let (kills, seed) = (setting("ASHLAR_KILLS", 28), setting("ASHLAR_FIRST_SEED", 0) + seed);
    let began = Instant::now();
    let commands = Cycles::new(fixture(seed)).run(kills);
    let took = began.elapsed().as_secs_f64();
    println!("seed {seed}: {kills} kills, {commands} commands completed, {took:.1} s");
    assert!(commands > kills * 20, "too few commands completed: {commands}");
}

#[test]
fn acknowledged_writes_survive_kills() {
    kill_repeatedly(|seed| Fixture::new(seed, BLOCKS), 1);
}

#[test]
fn acknowledged_writes_survive_kills_during_checkpoints() {
    // The interval is smaller than the data in flight, so checkpoints run back to back.
    kill_repeatedly(|seed| Fixture::new(seed, BLOCKS).with_checkpoints_of(256 << 10), 2);
}

#[test]
fn acknowledged_writes_survive_kills_on_striped_volumes() {
    kill_repeatedly(|seed| Fixture::new(seed, BLOCKS).with_checkpoints_of(1 << 20).striped(3), 3);
}
