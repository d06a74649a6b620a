//! Concurrent writers with random interleaving and randomly cancelled operations, across power failures and
//! process crashes.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_engine::chunks::StoreError;
use ashlar_engine::ids::{ChunkId, Epoch};
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Control, Crash, DiskGeometry, DiskId, NodeId, Profile, Sim, SimEnv};

use super::model::{Model, id};
use super::recorder::{Handle, Recorder, Store};
use super::{SLOT_BYTES, geometry, options};
use crate::harness::faulty_disk::TestDisk;

const WRITERS: u64 = 3;
const STEPS: usize = 40;
const CAPACITY: u32 = SLOT_BYTES - 8192;

/// A writer with its own lane.
struct Writer {
    recorder: Recorder,
    control: Control,
    key: u64,
    epoch: u64,
    segment: u64,
    open: Option<(Handle, u64)>,
    sealed: Vec<ChunkId>,
}

impl Writer {
    async fn work(mut self) {
        for _ in 0..STEPS {
            match self.step().await {
                Ok(()) | Err(StoreError::Full) => {}
                Err(error) => self.control.fail("store", format!("lane {}: {error}", self.key)),
            }
        }
    }

    async fn step(&mut self) -> Result<(), StoreError> {
        let random = |below| self.recorder.env.random_below(below);
        match (random(10), self.open.take()) {
            (0..7, None) => self.create().await,
            (0..6, Some(open)) => self.append(open).await,
            (6 | 7, Some(open)) => self.seal(open).await,
            (8, Some(open)) => {
                // A newer writer takes over and seals the open chunk under its epoch.
                self.fence().await?;
                self.seal(open).await
            }
            (9, open) if !self.sealed.is_empty() => {
                self.open = open;
                let at = random(self.sealed.len() as u64) as usize;
                let id = self.sealed.swap_remove(at);
                self.delete(id).await
            }
            (_, Some(open)) => self.delete(open.0.stat().id).await,
            (_, None) => self.fence().await,
        }
    }

    async fn create(&mut self) -> Result<(), StoreError> {
        self.segment += 1;
        let create = self.recorder.create(id(self.key, self.segment), self.epoch);
        self.open = self.maybe_cancel(create).await.transpose()?;
        Ok(())
    }

    async fn append(&mut self, open: (Handle, u64)) -> Result<(), StoreError> {
        let end = open.0.end().expect("the chunk was created since the store was opened");
        let pieces: Vec<u32> = (0..=self.recorder.env.random_below(3))
            .map(|_| 1 + self.recorder.env.random_below(6) as u32)
            .collect();
        if end + pieces.iter().sum::<u32>() * 512 > CAPACITY {
            return self.seal(open).await;
        }
        self.maybe_cancel(self.recorder.append(&open, end, &pieces)).await.transpose()?;
        self.open = Some(open);
        Ok(())
    }

    async fn seal(&mut self, open: (Handle, u64)) -> Result<(), StoreError> {
        let end = open.0.end().expect("the chunk was created since the store was opened");
        self.sealed.push(open.0.stat().id);
        self.maybe_cancel(self.recorder.seal_as(Epoch(self.epoch), &open, end)).await.transpose()?;
        Ok(())
    }

    async fn delete(&self, id: ChunkId) -> Result<(), StoreError> {
        self.maybe_cancel(self.recorder.delete(id, self.epoch)).await.transpose()?;
        Ok(())
    }

    async fn fence(&mut self) -> Result<(), StoreError> {
        self.epoch += 1;
        self.maybe_cancel(self.recorder.fence(self.key, self.epoch)).await.transpose()?;
        Ok(())
    }

    /// Runs `operation`, but sometimes drops it after a random delay and returns `None`.
    async fn maybe_cancel<T>(&self, operation: impl Future<Output = T>) -> Option<T> {
        let env = &self.recorder.env;
        let runs_to_completion = env.random_below(6) > 0;
        let timeout =
            Duration::from_micros(env.random_below(300) + if runs_to_completion { 1 << 40 } else { 0 });
        let mut timer = pin!(env.sleep_until(env.now().plus(timeout)));
        let mut operation = pin!(operation);
        poll_fn(|cx| match operation.as_mut().poll(cx) {
            Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
            Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
        })
        .await
    }
}

#[derive(Clone)]
struct Bench {
    control: Control,
    node: NodeId,
    disk: DiskId,
    model: Rc<RefCell<Model>>,
}

impl Bench {
    fn faulty(&self, env: &SimEnv) -> TestDisk {
        TestDisk::open(env, self.disk)
    }

    /// Opens the store, compares it with the model and, if `starts_writers`, starts the writers. Returns a
    /// counter of finished tasks.
    fn live(&self, incarnation: u64, starts_writers: bool) -> Rc<Cell<u64>> {
        let ended = Rc::new(Cell::new(0));
        let (bench, count) = (self.clone(), Rc::clone(&ended));
        self.control.spawn_on(self.node, 0, |env| async move {
            let store = Store::open(env.clone(), bench.faulty(&env)).await.unwrap();
            // Check a clone of the model, because the node may crash before everything has been read.
            let mut model = bench.model.borrow().clone();
            let checked = model.check(&env, &store).await;
            bench.model.replace(model);
            if let Err(mismatch) = checked {
                bench.control.fail("store", format!("incarnation {incarnation}: {mismatch}"));
            }
            count.set(count.get() + 1);
            if !starts_writers {
                return;
            }
            let recorder = Recorder { env, store, model: Rc::clone(&bench.model) };
            for key in 1..=WRITERS {
                recorder.fence(key, incarnation * 1000).await.unwrap();
            }
            recorder.clear(incarnation * 1000).await.unwrap();
            for key in 1..=WRITERS {
                let (recorder, control, count) = (recorder.clone(), bench.control.clone(), Rc::clone(&count));
                let (epoch, segment) = (incarnation * 1000, incarnation * 1000);
                let writer = Writer { recorder, control, key, epoch, segment, open: None, sealed: vec![] };
                bench.control.spawn_on(bench.node, 0, |_| async move {
                    writer.work().await;
                    count.set(count.get() + 1);
                });
            }
        });
        ended
    }

    fn crash(&self, how: Crash) {
        self.control.crash(self.node, how);
        self.control.restart(self.node);
    }
}

async fn through_crashes(bench: Bench, env: SimEnv) {
    let sleep = async |ns| env.sleep_until(env.now().plus(Duration::from_nanos(ns))).await;
    for incarnation in 1..=3 {
        let ended = bench.live(incarnation, true);
        match env.random_below(3) {
            0 => {
                while ended.get() < 1 + WRITERS {
                    sleep(1_000_000).await;
                }
                // Cancelled operations finish in the background. After that, no task may remain.
                sleep(100_000_000_000).await;
                let left = bench.control.task_count(bench.node);
                if left > 0 {
                    bench.control.fail("store", format!("{left} tasks were leaked"));
                }
                bench.crash(Crash::Power);
            }
            how => {
                sleep(env.random_below(120_000_000)).await;
                bench.crash(if how == 1 { Crash::Power } else { Crash::Process });
            }
        }
    }
    let ended = bench.live(4, false);
    while ended.get() < 1 {
        sleep(1_000_000).await;
    }
}

/// Runs one seed. Returns the number of acknowledgements checked.
fn run(seed: u64) -> u64 {
    let profile = Profile { pool: Profile::fault_free().pool, ..Profile::swarm(seed) };
    let sim = Sim::new(seed, profile)
        .reproduce_by("cargo test -p ashlar-engine --test engine concurrent_writers (seed {seed})");
    let geometry = DiskGeometry {
        volatile_cache: !seed.is_multiple_of(4),
        discard_zeroes: seed.is_multiple_of(2),
        discard_granularity_bytes: [0, 4096, 16384][(seed % 3) as usize],
        ..geometry()
    };
    let bench = Bench {
        control: sim.control(),
        node: sim.node("node", 1),
        disk: sim.disk("disk", geometry),
        model: Rc::default(),
    };
    let (maker, chaos) = (sim.node("maker", 1), bench.clone());
    sim.goal_on(maker, 0, |env| async move {
        drop(Store::format(env.clone(), chaos.faulty(&env), options()).await.unwrap());
        through_crashes(chaos, env).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    bench.model.borrow().checked
}

#[test]
fn concurrent_writers_lose_nothing_in_crashes() {
    let checked: u64 = (0..80).map(run).sum();
    assert!(checked > 2000, "only {checked} acknowledgements were checked");
}
