//! The log under faults: crashes at any moment; a replica that fails, hangs, slows down, is corrupted or is
//! replaced; and takeovers from writers that are still alive.
//!
//! Recovery finds every acknowledged operation once and in order, followed by a possibly empty prefix of the
//! unacknowledged ones. Later recoveries find everything that an earlier one found. Data is at the location
//! reported to the sink, and replicas are identical.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{Epoch, SegmentId, SegmentKind, StoreSet};
use ashlar_engine::log::{
    Coordinator, LocalCoordinator, Log, LogConfig, LogError, Planted, Position, RecoverError,
};
use ashlar_engine::segment::Segments;
use ashlar_engine::testing::Medium;
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_sim::{Control, Crash, Failure, Marks, NodeId, Profile, Sim, SimEnv, sometimes};

use super::store::Store;
use super::support::{
    AnySink, LANE, Model, ROTTEN_BIT, Recording, RecordingSink, SlowCoordinator, TestLog, check_data,
    check_replicas, create_log, expect, operation, recover, root_at, take_over,
};
use crate::seeds::{assert_trips, reproducible, seeds};

const WRITERS: u64 = 5;
const SEGMENT_BYTES: u32 = 64 << 10;

/// A position from which recovery can start, and the operations applied up to it.
#[derive(Clone)]
struct Checkpoint {
    position: Position,
    sink: Recording,
}

/// State that outlives the writers.
#[derive(Clone)]
struct World {
    control: Control,
    media: Vec<Medium>,
    records: LocalCoordinator,
    model: Rc<Model>,
    /// The log's initial position.
    origin: Rc<Cell<Position>>,
    checkpoint: Rc<RefCell<Option<Checkpoint>>>,
    config: LogConfig,
    epoch: Rc<Cell<u64>>,
    /// The only replica that suffers faults other than crashes.
    victim: usize,
    blocks_max: u64,
    /// True if the victim was ever the only reachable replica.
    was_only_replica: Rc<Cell<bool>>,
    /// The segment and offset of each byte that was corrupted on the victim. Together with `was_only_replica`, that
    /// would exceed the redundancy.
    rotten: Rc<RefCell<Vec<(SegmentId, u32)>>>,
}

/// Why the log was not opened.
enum OpenFailure {
    /// A store has failed, so another attempt may succeed.
    Store(String),
    Other(String),
}

impl From<String> for OpenFailure {
    fn from(message: String) -> Self {
        Self::Other(message)
    }
}

impl World {
    fn coordinator(&self, env: &SimEnv) -> SlowCoordinator {
        SlowCoordinator { env: env.clone(), records: self.records.clone() }
    }

    /// Opens the log, retrying if a store fails during recovery.
    async fn open(&self, env: &SimEnv) -> Option<(TestLog, Segments<Store>, u64)> {
        for _ in 0..4 {
            match self.try_open(env).await {
                // The only complete replica may be unreachable, in which case no writer can continue.
                Err(_) if self.was_only_replica.get() && self.some_gone() => {
                    sometimes!(self.control.marks(), "only replica unreachable");
                    return None;
                }
                Err(OpenFailure::Store(_)) if self.media.len() > 1 => {
                    sometimes!(self.control.marks(), "recovery retried");
                }
                Err(OpenFailure::Store(error) | OpenFailure::Other(error)) => {
                    self.control.fail("log", error);
                    return None;
                }
                Ok(opened) => return opened,
            }
        }
        if self.model.owner.get() > 0 {
            self.control.fail("log", "one store fails four times");
        }
        None
    }

    /// Opens the log under a new epoch, as a new owner would. Returns `None` if another writer took over
    /// meanwhile.
    async fn try_open(&self, env: &SimEnv) -> Result<Option<(TestLog, Segments<Store>, u64)>, OpenFailure> {
        self.epoch.set(self.epoch.get() + 1);
        let epoch = Epoch(self.epoch.get());
        self.records.advance_epoch(LANE, epoch);
        if self.model.owner.get() == 0 {
            self.media.iter().for_each(Medium::erase);
        }
        let stores = Store::in_memory(env, &self.media);
        let segments = match take_over(env, stores, &self.records, epoch, &self.config).await {
            Ok(segments) => segments,
            Err(_) if self.epoch.get() > epoch.0 => return Ok(None),
            Err(error) => return Err(OpenFailure::Other(error.to_string())),
        };
        let coordinator = self.coordinator(env);
        if self.model.owner.get() == 0 {
            let sink = RecordingSink::default();
            let created = create_log(env, &segments, Rc::new(coordinator), self.config, AnySink::new(sink));
            let log = created.await.map_err(|error| OpenFailure::Store(error.to_string()))?;
            // The log may start without a store that has failed.
            self.origin.set(Position::origin(log.record().runs[0].first));
            self.model.owner.set(epoch.0);
            return Ok(Some((log, segments, epoch.0)));
        }
        let checkpoint = self.checkpoint.borrow().clone();
        let from = checkpoint.as_ref().map_or(self.origin.get(), |checkpoint| checkpoint.position);
        let sink = RecordingSink::default();
        *sink.inner.borrow_mut() = checkpoint.map_or_else(Recording::default, |checkpoint| checkpoint.sink);
        let found = recover(env, &segments, &coordinator, from, &self.config, &sink).await;
        if self.epoch.get() > epoch.0 {
            return Ok(None);
        }
        let recovered = found.map_err(|error| match error {
            RecoverError::Store(failed) => OpenFailure::Store(failed.to_string()),
            error @ RecoverError::Interrupted { .. } => OpenFailure::Store(error.to_string()),
            other => OpenFailure::Other(other.to_string()),
        })?;
        open_sealed(&segments, from.segment).await;
        let order = sink.inner.borrow().order.clone();
        self.model.recovered(epoch.0, &order)?;
        let recording = sink.inner.borrow().clone();
        let read =
            check_data(&segments, &recording, from.segment, |store_number| self.may_fail(store_number)).await;
        // A newer writer moves the tail, and checks the data at its new addresses.
        if self.epoch.get() > epoch.0 {
            return Ok(None);
        }
        read?;
        let compared =
            check_replicas(&self.media, &segments, &recording, from.segment, &self.rotten.borrow())?;
        let marks = self.control.marks();
        sometimes!(marks, compared > 1, "replicas compared");
        sometimes!(marks, !self.model.stable.borrow().is_empty(), "recovered something");
        let log = Log::resume(
            env.clone(),
            segments.clone(),
            Rc::new(coordinator),
            epoch,
            self.config,
            AnySink::new(sink),
            recovered,
        );
        Ok(Some((log, segments, epoch.0)))
    }

    /// Appends `operations` batches, or fewer if the log fails. Returns the number of acknowledged
    /// operations.
    async fn write(&self, env: SimEnv, log: TestLog, epoch: u64, operations: u64) -> u64 {
        let mut acknowledged = 0;
        for _ in 0..operations {
            let mut waiting = Vec::new();
            for _ in 0..1 + env.random_below(4) {
                let id = self.model.number();
                let op = operation(id, env.random_below(6), self.blocks_max, &mut |n| env.random_below(n));
                if self.model.owner.get() == epoch {
                    self.model.appended.borrow_mut().push(id);
                }
                let append = log.append(op);
                if env.random_below(8) > 0 {
                    waiting.push((id, append));
                }
            }
            for (id, append) in waiting {
                match append.await {
                    Ok(()) => {
                        if !log.sink().recording().has(id) {
                            self.control
                                .fail("log", format!("{id} was acknowledged before the sink was notified"));
                        }
                        self.model.acknowledged.borrow_mut().insert(id);
                        acknowledged += 1;
                    }
                    Err(error @ (LogError::Fenced { .. } | LogError::Commit(_))) => {
                        sometimes!(self.control.marks(), "fenced");
                        if self.epoch.get() == epoch {
                            self.control
                                .fail("log", format!("{epoch} fenced without a newer writer: {error}"));
                        }
                        return acknowledged;
                    }
                    Err(error) => {
                        self.control.fail("log", format!("operation {id}: {error}"));
                        return acknowledged;
                    }
                }
            }
            let pause = Duration::from_micros(env.random_below(200));
            env.sleep_until(env.now().plus(pause)).await;
        }
        acknowledged
    }

    /// Runs one writer: opens the log, appends from several tasks and takes occasional checkpoints. Sets
    /// `done` when all appends have finished.
    async fn live(self, env: SimEnv, operations: u64, done: Rc<Cell<bool>>) {
        let Some((log, segments, epoch)) = self.open(&env).await else { return };
        let running = Rc::new(Cell::new(3));
        for _ in 0..3 {
            let (world, log, running, writer) = (self.clone(), log.clone(), Rc::clone(&running), env.clone());
            env.spawn(async move {
                world.write(writer.clone(), log, epoch, operations).await;
                running.set(running.get() - 1);
            });
        }
        while running.get() > 0 {
            let pause = Duration::from_micros(1 + env.random_below(2000));
            env.sleep_until(env.now().plus(pause)).await;
            if env.random_below(3) == 0 {
                let Ok(position) = log.sealed_position().await else { break };
                if self.epoch.get() == epoch {
                    let sink = log.sink().recording().inner.borrow().clone();
                    *self.checkpoint.borrow_mut() = Some(Checkpoint { position, sink });
                    sometimes!(self.control.marks(), "checkpoint");
                }
            }
            // This root keeps all runs, because a recovery may start at the origin.
            if env.random_below(6) == 0 && log.commit_root(root_at(self.origin.get())).await.is_err() {
                break;
            }
            if env.random_below(6) == 0 && log.roll().await.is_err() {
                break;
            }
        }
        if log.failure().is_none() {
            let sink = log.sink().recording().inner.borrow().clone();
            if log.sealed_position().await.is_ok() {
                let first = self.checkpoint.borrow().as_ref().map_or(SegmentId(1), |c| c.position.segment);
                let read = check_data(&segments, &sink, SegmentId(1), |at| self.may_fail(at)).await;
                if self.epoch.get() == epoch {
                    // No newer writer is moving the tail or sealing the replicas.
                    expect(&self.control, read);
                    expect(
                        &self.control,
                        check_replicas(&self.media, &segments, &sink, first, &self.rotten.borrow()),
                    );
                }
            }
        }
        done.set(true);
    }

    fn may_fail(&self, store_number: usize) -> bool {
        store_number == self.victim || self.media[store_number].is_gone()
    }

    fn some_gone(&self) -> bool {
        self.media.iter().any(Medium::is_gone)
    }

    /// Injects a random fault into the victim.
    fn inject_fault(&self, env: &SimEnv) {
        if self.media.len() == 1 || self.was_only_replica.get() {
            return;
        }
        let victim = &self.media[self.victim];
        match env.random_below(6) {
            0 => victim.set_faults(|faults| faults.fail_after = Some(env.random_below(40))),
            1 => victim.set_faults(|faults| faults.hangs = true),
            2 => victim.set_faults(|faults| {
                faults.delay_min = Duration::from_millis(30);
                faults.delay_max = Duration::from_millis(90);
            }),
            3 => victim.set_faults(|faults| faults.gone = true),
            _ => {}
        }
    }

    /// Between two writers, randomly heals, replaces or corrupts the victim.
    fn heal_or_corrupt(&self, env: &SimEnv) {
        for medium in &self.media {
            medium.set_faults(|faults| {
                *faults = Default::default();
                faults.delay_min = Duration::from_micros(5);
                faults.delay_max = Duration::from_micros(5 + env.random_below(900));
            });
        }
        if self.media.len() == 1 {
            return;
        }
        let victim = &self.media[self.victim];
        match env.random_below(6) {
            5 if self.rotten.borrow().is_empty() => {
                // From now on the victim may be the only complete replica.
                self.was_only_replica.set(true);
                for other in self.media.iter().filter(|medium| !medium.is(victim)) {
                    other.set_faults(|faults| faults.gone = true);
                }
            }
            0 | 1 if self.was_only_replica.get() => {}
            0 => {
                // With a checkpoint, recovery would skip segments that only a scrub restores.
                *self.checkpoint.borrow_mut() = None;
                victim.erase();
                sometimes!(self.control.marks(), "replaced");
            }
            // During an unfinished recovery, the victim may hold the only replica of records that recovery
            // decided to keep.
            1 if self.model.owner.get() == self.epoch.get() => {
                let open: Vec<_> = victim.list().into_iter().filter(|stat| stat.sealed.is_none()).collect();
                // Prefer the last run: nothing sweeps the unused segments of earlier writers here.
                let first = self.records.record(LANE).map(|record| record.last_run().first);
                if let Some(stat) = open.iter().find(|stat| Some(stat.id.segment) >= first).or(open.first()) {
                    let at = env.random_below(u64::from(SEGMENT_BYTES)) as u32;
                    victim.corrupt(stat.id, at, ROTTEN_BIT);
                    self.rotten.borrow_mut().push((stat.id.segment, at));
                    sometimes!(self.control.marks(), "corrupted");
                }
            }
            2 => victim.set_faults(|faults| faults.gone = true),
            _ => {}
        }
    }

    /// Runs the whole scenario: successive writers, with faults and crashes.
    async fn chaos(self, env: SimEnv, nodes: [NodeId; 2]) {
        let control = self.control.clone();
        self.heal_or_corrupt(&env);
        for generation in 0..WRITERS {
            let node = nodes[(generation % 2) as usize];
            let done = Rc::new(Cell::new(false));
            let (world, flag) = (self.clone(), Rc::clone(&done));
            control.spawn_on(node, 0, |env| world.live(env, 60, flag));
            let time = Duration::from_micros(env.random_below(6000));
            env.sleep_until(env.now().plus(time)).await;
            self.inject_fault(&env);
            let time = Duration::from_micros(env.random_below(6000));
            env.sleep_until(env.now().plus(time)).await;
            if env.random_below(3) == 0 && generation + 1 < WRITERS && self.model.owner.get() > 0 {
                // The next writer takes over while this one is still alive.
                sometimes!(control.marks(), "takeover from a live writer");
                self.media[self.victim].set_faults(|faults| faults.hangs = false);
                continue;
            }
            for node in nodes {
                control.crash(node, Crash::Power);
            }
            for medium in &self.media {
                let torn = medium.crash(|below| env.random_below(below));
                sometimes!(control.marks(), torn > 0, "torn");
            }
            self.heal_or_corrupt(&env);
            nodes.iter().for_each(|&node| control.restart(node));
        }
        self.end(&env, nodes[0]).await;
    }

    /// Runs a final writer with all replicas reachable. It must make progress and leak nothing.
    async fn end(&self, env: &SimEnv, node: NodeId) {
        for medium in &self.media {
            medium.set_faults(|faults| {
                faults.gone = false;
                faults.hangs = false;
            });
        }
        let done = Rc::new(Cell::new(false));
        let (world, flag) = (self.clone(), Rc::clone(&done));
        let before = self.model.acknowledged.borrow().len();
        self.control.spawn_on(node, 0, |env| world.live(env, 10, flag));
        while !done.get() {
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
        env.sleep_until(env.now().plus(Duration::from_secs(5))).await;
        if self.model.acknowledged.borrow().len() <= before {
            self.control.fail("log", "the final writer made no progress");
        }
        let runs = self.records.record(LANE).expect("the log was created").runs;
        let has_narrow_run = runs.iter().any(|run| run.replicas.len() < self.media.len());
        sometimes!(self.control.marks(), has_narrow_run, "replica dropped");
        let left = self.control.task_count(node);
        if left > 0 {
            self.control.fail("log", format!("{left} tasks were leaked"));
        }
    }
}

/// Opens the sealed segments before the `start` of the replay, as a lane would from its checkpoint.
async fn open_sealed(segments: &Segments<Store>, start: SegmentId) {
    let mut store_set: BTreeMap<SegmentId, StoreSet> = BTreeMap::new();
    for (store_number, stat) in segments.list(|_, stat| stat.id.segment < start).await {
        if stat.sealed.is_some() && !segments.contains(stat.id.segment) {
            let set = store_set.entry(stat.id.segment).or_default();
            *set = set.with(StoreSet::single(store_number));
        }
    }
    for (segment, store_set) in store_set {
        segments.open(segment, SegmentKind::Log, store_set);
    }
}

fn run(seed: u64, replicas: usize, planted: Planted) -> Result<Marks, Failure> {
    let mut profile = Profile::swarm(seed);
    profile.schedule.time_max = Duration::from_secs(600);
    let sim = reproducible(Sim::new(seed, profile));
    let control = sim.control();
    let rng = control.rng("shape");
    let draw = |below: u64| rng.borrow_mut().below(below);
    let align = if draw(2) == 0 { 512 } else { 4096 };
    let media = (0..replicas).map(|n| Medium::new(n as u128, SEGMENT_BYTES, align, 1000)).collect();
    let config = LogConfig {
        window: 1 + draw(4) as usize,
        record_bytes_max: 4096 << draw(4),
        zero_copy_bytes_min: 4096 << draw(3),
        segment_bytes_max: SEGMENT_BYTES >> draw(2),
        latency_floor: Duration::from_millis(2),
        response_timeout: Duration::from_millis(20),
        planted,
        ..LogConfig::default()
    };
    let world = World {
        control: control.clone(),
        media,
        records: LocalCoordinator::default(),
        model: Rc::default(),
        origin: Rc::default(),
        checkpoint: Rc::default(),
        config,
        epoch: Rc::default(),
        victim: draw(replicas as u64) as usize,
        blocks_max: 1 + draw(3),
        was_only_replica: Rc::default(),
        rotten: Rc::default(),
    };
    let (nodes, chaos) = ([control.node("a", 1), control.node("b", 1)], control.node("chaos", 1));
    control.goal_on(chaos, 0, |env| world.chaos(env, nodes));
    sim.run().map(|report| report.marks)
}

/// Runs the `usual` seeds, which must reach all `wanted` marks, or the seeds set in the environment.
fn run_seeds(usual: std::ops::Range<u64>, replicas: usize, wanted: &[&str]) {
    let marks = Marks::default();
    let seeds = seeds(usual.clone());
    for seed in seeds.clone() {
        marks.merge(&run(seed, replicas, Planted::default()).unwrap_or_else(|failure| panic!("{failure}")));
    }
    assert!(seeds != usual || marks.missing(wanted).is_empty(), "{:?}", marks.all());
}

/// Asserts that the planted bug trips the `assertion`, before the model notices anything, and that the model finds the
/// bug without the assertions. Each takes one of `seeds`.
fn assert_detected(seeds: std::ops::Range<u64>, replicas: usize, planted: Planted, assertion: &str) {
    let first_failure = |planted| {
        let failure = seeds.clone().find_map(|seed| run(seed, replicas, planted).err());
        failure.unwrap_or_else(|| panic!("{planted:?} was not found by {seeds:?}"))
    };
    assert_trips(&first_failure(planted), assertion);
    first_failure(Planted { skip_assertions: true, ..planted });
}

#[test]
fn planted_bugs_are_detected() {
    let none = Planted::default();
    assert_detected(0..20, 1, Planted { acknowledge_unordered: true, ..none }, "out of sequence");
    assert_detected(0..20, 1, Planted { skip_payload: true, ..none }, "a torn record is replayed");
    assert_detected(0..20, 1, Planted { skip_fence: true, ..none }, "before it is fenced");
    assert_detected(2000..2030, 3, Planted { acknowledge_first: true, ..none }, "before all valid replicas");
    assert_detected(1000..1060, 2, Planted { drop_uncommitted: true, ..none }, "is not committed");
}

/// No assertion can know that the previous writer has acknowledged the tail.
#[test]
fn the_model_detects_a_dropped_tail() {
    let planted = Planted { drop_tail: true, ..Planted::default() };
    for replicas in 1..=2 {
        let mut failures = (0..20).filter_map(|seed| run(seed, replicas, planted).err());
        assert!(failures.any(|it| it.to_string().contains("acknowledged and lost")), "{replicas} replicas");
    }
}

#[test]
fn one_replica() {
    run_seeds(
        0..40,
        1,
        &["recovered something", "checkpoint", "fenced", "takeover from a live writer", "torn"],
    );
}

#[test]
fn two_replicas() {
    run_seeds(
        1000..1030,
        2,
        &["replicas compared", "replaced", "replica dropped", "only replica unreachable"],
    );
}

#[test]
fn three_replicas() {
    let wanted = [
        "recovered something",
        "checkpoint",
        "fenced",
        "takeover from a live writer",
        "replaced",
        "replica dropped",
    ];
    run_seeds(2000..2030, 3, &wanted);
}
