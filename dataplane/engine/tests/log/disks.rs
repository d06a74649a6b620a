//! The log on chunk stores on the simulator's disks, through power failures.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{Epoch, SegmentId};
use ashlar_engine::log::{LocalCoordinator, Log, LogConfig, Position};
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_sim::{Control, Crash, DiskGeometry, DiskId, NodeId, Profile, Sim, SimEnv};
use uuid::Uuid;

use super::store::Store;
use super::support::{
    AnySink, LANE, Model, RecordingSink, TestLog, create_log, expect, operation, recover, take_over,
};
use crate::harness::faulty_disk::TestDisk;
use crate::seeds::{reproducible, seeds};

const WRITERS: u64 = 4;

#[derive(Clone)]
struct World {
    control: Control,
    disks: Vec<DiskId>,
    model: Rc<Model>,
    records: LocalCoordinator,
    config: LogConfig,
    formatted: Rc<Cell<bool>>,
}

impl World {
    async fn stores(&self, env: &SimEnv) -> Vec<Store> {
        let mut stores = Vec::new();
        for (n, &disk) in (1u128..).zip(&self.disks) {
            let disk = TestDisk::open(env, disk);
            let store = if self.formatted.get() {
                ChunkStore::open(env.clone(), disk).await.expect("it was formatted")
            } else {
                let options = FormatOptions::new(Uuid::from_u128(n), Uuid::from_u128(9));
                let options =
                    FormatOptions { slot_bytes: 64 << 10, fence_entries: 10, overwrite: true, ..options };
                ChunkStore::format(env.clone(), disk, options).await.expect("it can be formatted")
            };
            stores.push(Store::Disk(store));
        }
        stores
    }

    async fn open(&self, env: &SimEnv, epoch: u64) -> TestLog {
        let stores = self.stores(env).await;
        let (coordinator, epoch, sink) =
            (Rc::new(self.records.clone()), Epoch(epoch), RecordingSink::default());
        self.records.advance_epoch(LANE, epoch);
        let segments = take_over(env, stores, &self.records, epoch, &self.config)
            .await
            .expect("there is no newer writer");
        if !self.formatted.get() {
            let log = create_log(env, &segments, coordinator, self.config, AnySink::new(sink)).await;
            self.formatted.set(true);
            self.model.owner.set(epoch.0);
            return log.expect("the stores are empty and healthy");
        }
        let from = Position::origin(SegmentId(1));
        let found = recover(env, &segments, &*coordinator, from, &self.config, &sink).await;
        let recovered = found.unwrap_or_else(|error| panic!("{error}"));
        let order = sink.inner.borrow().order.clone();
        expect(&self.control, self.model.recovered(epoch.0, &order));
        Log::resume(env.clone(), segments, coordinator, epoch, self.config, AnySink::new(sink), recovered)
    }

    async fn live(self, env: SimEnv, generation: u64, done: Rc<Cell<bool>>) {
        let log = self.open(&env, generation).await;
        for _ in 0..15 {
            let mut waiting = Vec::new();
            for _ in 0..1 + env.random_below(4) {
                let id = self.model.number();
                self.model.appended.borrow_mut().push(id);
                let op = operation(id, env.random_below(6), 3, &mut |n| env.random_below(n));
                waiting.push((id, log.append(op)));
            }
            for (id, append) in waiting {
                if let Err(error) = append.await {
                    self.control.fail("log", format!("operation {id}: {error}"));
                    return;
                }
                self.model.acknowledged.borrow_mut().insert(id);
            }
        }
        log.sealed_position().await.expect("the log is healthy");
        done.set(true);
    }

    async fn chaos(self, env: SimEnv, node: NodeId) {
        for generation in 1..=WRITERS {
            let done = Rc::new(Cell::new(false));
            let (world, flag) = (self.clone(), Rc::clone(&done));
            self.control.spawn_on(node, 0, |env| {
                let spawn = env.clone();
                async move { spawn.spawn(world.live(env, generation, flag)) }
            });
            if generation == WRITERS {
                while !done.get() {
                    env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
                }
                return;
            }
            let time = Duration::from_micros(env.random_below(40_000));
            env.sleep_until(env.now().plus(time)).await;
            while !self.formatted.get() {
                env.sleep_until(env.now().plus(Duration::from_micros(100))).await;
            }
            self.control.crash(node, Crash::Power);
            self.control.restart(node);
        }
    }
}

fn run(seed: u64, replicas: u64) {
    let sim = reproducible(Sim::new(seed, Profile::swarm(seed)));
    let control = sim.control();
    let geometry = DiskGeometry::of_bytes(8 << 20);
    let world = World {
        control: control.clone(),
        disks: (0..replicas).map(|n| control.disk(&format!("disk {n}"), geometry)).collect(),
        model: Rc::default(),
        records: LocalCoordinator::default(),
        config: LogConfig {
            window: 1 + (seed % 4) as usize,
            record_bytes_max: 16 << 10,
            zero_copy_bytes_min: 8 << 10,
            latency_floor: Duration::from_secs(100),
            response_timeout: Duration::from_secs(100),
            ..LogConfig::default()
        },
        formatted: Rc::default(),
    };
    let (node, chaos) = (control.node("node", 1), control.node("chaos", 1));
    control.goal_on(chaos, 0, |env| world.chaos(env, node));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn one_disk() {
    seeds(0..12).for_each(|seed| run(seed, 1));
}

#[test]
fn three_disks() {
    seeds(100..106).for_each(|seed| run(seed, 3));
}
