//! Random operations on the participants in a domain, while rounds run without pause, messages are delayed
//! and lost, the store fails over, and the node crashes.
//!
//! Each participant has one client, so its contents are known exactly, except for the operation that a crash
//! interrupts. Contents are drawn from a small set, so that blocks keep dying and coming back.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::dedup::DedupConfig;
use ashlar_engine::ids::SnapshotNumber;
use ashlar_engine::lane::{Compression, LaneConfig, Planted};
use ashlar_env::disk::Disk;
use ashlar_env::{Rng, Spawn};
use ashlar_sim::{Crash, DiskGeometry, Failure, Profile, Sim, SimEnv};

use super::{BLOCK, Content, Domain, STORE, range, read, sleep, write};
use crate::harness::helpers::id;
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::{reproducible, seeds};

const PARTICIPANTS: u64 = 2;
const BLOCKS: u64 = 24;
const CONTENTS: u64 = 40;
const LIVES: u32 = 3;
const STEPS_PER_LIFE: u32 = 150;

/// The client of one participant.
struct Client {
    domain: Rc<Domain>,
    participant: u64,
    volume: RefCell<Vec<Content>>,
    /// The volume's contents if the operation in flight takes effect.
    pending: RefCell<Option<Vec<Content>>>,
    snapshots: RefCell<Vec<(SnapshotNumber, Vec<Content>)>>,
    steps: Cell<u32>,
}

impl Client {
    fn lane(&self) -> SimLane {
        self.domain.lane(self.participant)
    }

    /// Runs `operation`, which atomically replaces the blocks from `first` by `contents`.
    async fn change<E: std::fmt::Debug>(
        &self,
        first: u64,
        contents: &[Content],
        operation: impl Future<Output = Result<(), E>>,
    ) {
        let mut changed = self.volume.borrow().clone();
        changed[first as usize..][..contents.len()].copy_from_slice(contents);
        self.pending.replace(Some(changed));
        operation.await.unwrap();
        self.volume.replace(self.pending.take().unwrap());
    }

    /// Checks that `volume` has one of the `expected` contents, and returns that.
    async fn verify(&self, volume: u32, expected: &[Vec<Content>]) -> Vec<Content> {
        let found = read(&self.lane(), volume, 0, BLOCKS as usize).await;
        if !found.as_ref().is_ok_and(|found| expected.contains(found)) {
            let what = format!(
                "participant {}, volume {volume}: {found:?}, expected {expected:?}",
                self.participant
            );
            self.domain.world.control.fail("contents", what);
            std::future::pending::<()>().await;
        }
        found.unwrap()
    }

    async fn verify_volume(&self) {
        let expected: Vec<_> =
            self.pending.borrow().iter().chain([&*self.volume.borrow()]).cloned().collect();
        let found = self.verify(1, &expected).await;
        self.volume.replace(found);
        self.pending.take();
    }

    async fn verify_snapshots(&self) {
        let (lane, snapshots) = (self.lane(), self.snapshots.borrow().clone());
        for (number, contents) in snapshots {
            let clone = lane.clone_volume(id(2), number, 1).await.unwrap();
            self.verify(clone, &[contents]).await;
            lane.delete_volume(clone).await.unwrap();
        }
    }

    /// Finds the outcome of the operation that a crash has interrupted.
    async fn recover(&self) {
        let lane = self.lane();
        if let Some(clone) = lane.number_of(id(2)) {
            lane.delete_volume(clone).await.unwrap();
        }
        for found in lane.report().snapshots.iter().filter(|found| !found.deleted) {
            if !self.snapshots.borrow().iter().any(|(number, _)| *number == found.number) {
                lane.delete_snapshot(found.number).await.unwrap();
            }
        }
        self.verify_volume().await;
    }

    async fn step(&self, env: &SimEnv) {
        let lane = self.lane();
        let count = 1 + env.random_below(6);
        let first = env.random_below(BLOCKS - count + 1);
        let latest = self.snapshots.borrow().last().cloned();
        match env.random_below(40) {
            0..3 => {
                self.change(first, &vec![0; count as usize], lane.disk(1, 4096).discard(range(first, count)))
                    .await
            }
            3..5 => {
                let to = (first + BLOCKS / 2) % BLOCKS;
                let content = self.volume.borrow()[first as usize];
                self.change(to, &[content], lane.copy(1, &[range(first, 1)], 1, to * BLOCK as u64)).await;
            }
            5 if self.snapshots.borrow().len() < 2 => {
                let number = lane.snapshot().await.unwrap();
                self.snapshots.borrow_mut().push((number, self.volume.borrow().clone()));
            }
            6..9 if latest.is_some() => {
                let at = env.random_below(self.snapshots.borrow().len() as u64);
                let (number, _) = self.snapshots.borrow_mut().remove(at as usize);
                lane.delete_snapshot(number).await.unwrap();
            }
            9 if let Some((number, contents)) = latest => {
                self.change(0, &contents, lane.restore(number)).await;
            }
            10 => self.verify_snapshots().await,
            11 => lane.set_compression(Compression::ALL[env.random_below(2) as usize]).await.unwrap(),
            12..16 => self.verify_volume().await,
            16..20 => sleep(env, Duration::from_micros(env.random_below(200_000))).await,
            _ => {
                let contents: Vec<_> = (0..count).map(|_| env.random_below(CONTENTS)).collect();
                self.change(first, &contents, write(&lane, 1, first, &contents)).await;
            }
        }
        self.steps.set(self.steps.get() + 1);
    }
}

async fn live(world: World, driver: SimEnv) {
    let domain = Domain::create(world, PARTICIPANTS, BLOCKS).await;
    let client = |participant| {
        let (domain, volume) = (Rc::clone(&domain), RefCell::new(vec![0; BLOCKS as usize]));
        let (pending, snapshots, steps) = Default::default();
        Rc::new(Client { domain, participant, volume, pending, snapshots, steps })
    };
    let clients: Vec<_> = (1..=PARTICIPANTS).map(client).collect();
    for life in 1..=LIVES {
        domain.is_unreliable.set(true);
        for client in &clients {
            let (client, env) = (client.clone(), domain.world.env());
            domain.world.env().spawn(async move {
                loop {
                    client.step(&env).await;
                }
            });
        }
        while clients.iter().any(|client| client.steps.get() < life * STEPS_PER_LIFE) {
            sleep(&driver, Duration::from_micros(driver.random_below(100_000))).await;
            if driver.random_below(100) == 0 {
                domain.reopen(STORE).await;
            }
        }
        domain.crash(if driver.random_below(2) == 0 { Crash::Power } else { Crash::Process }).await;
        domain.is_unreliable.set(false);
        for client in &clients {
            client.recover().await;
            client.verify_snapshots().await;
        }
    }
    assert_only_referenced_blocks_remain(&domain, &clients).await;
}

async fn assert_only_referenced_blocks_remain(domain: &Domain, clients: &[Rc<Client>]) {
    let marks = domain.world.control.marks();
    for client in clients {
        for (number, _) in client.snapshots.take() {
            client.lane().delete_snapshot(number).await.unwrap();
        }
    }
    domain.optimize().await.unwrap();
    let mut references = 0;
    for client in clients {
        client.verify_volume().await;
        references += domain.deduplicated_blocks(client.participant).await;
    }
    let contents: BTreeSet<_> = clients.iter().flat_map(|client| client.volume.borrow().clone()).collect();
    let stored = domain.stored_blocks().await;
    assert!(stored <= references, "{stored} blocks for {references} references to {contents:?}");
    (stored..references).for_each(|_| marks.hit("a block was saved"));
    for client in clients {
        client.lane().disk(1, 4096).discard(range(0, BLOCKS)).await.unwrap();
    }
    domain.optimize().await.unwrap();
    assert_eq!(domain.lane(STORE.0).report().volumes[0].mapped_bytes, 0);
    domain.check().await;
}

/// Returns the number of blocks that were saved at the end.
fn run(seed: u64, planted: Planted) -> Result<u64, Failure> {
    let sim =
        reproducible(Sim::new(seed, Profile { pool: Profile::fault_free().pool, ..Profile::swarm(seed) }));
    let control = sim.control();
    let dedup = DedupConfig {
        index_bytes: [1 << 10, 1 << 20][seed as usize % 2],
        interval: Duration::from_millis(20),
        ..DedupConfig::default()
    };
    let config = LaneConfig { dedup, planted, ..tiny(seed) };
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(12 << 20));
    world.encrypt_some_seeds(seed);
    world.slot_bytes = 128 << 10;
    let driver = control.node("driver", 1);
    control.goal_on(driver, 0, |env| live(world, env));
    sim.run().map(|_| control.marks().count("a block was saved"))
}

#[test]
fn volumes_and_snapshots_keep_their_contents_and_dead_blocks_are_freed() {
    let saved =
        seeds(0..6).map(|seed| run(seed, Planted::default()).unwrap_or_else(|failure| panic!("{failure}")));
    assert!(saved.sum::<u64>() > 0);
}

#[test]
fn planted_bugs_are_detected() {
    let none = Planted::default();
    // Each bug with the seed at which its search starts.
    for (planted, first) in [
        (Planted { ignore_grants: true, ..none }, 2),
        (Planted { ignore_pending_grants: true, ..none }, 37),
        (Planted { replace_blindly: true, ..none }, 0),
    ] {
        let found = (first..200).chain(0..first).find(|seed| run(*seed, planted).is_err());
        println!("{planted:?}: {found:?}");
        assert!(found.is_some(), "{planted:?}");
    }
}
