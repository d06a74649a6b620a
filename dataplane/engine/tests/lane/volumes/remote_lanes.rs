//! Lanes on a different reactor than their pool. They must give the same guarantees as local lanes, also
//! when several share a pool through crashes and device faults.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::remote::AnyPool;
use ashlar_engine::store::pool::Pool;
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Failure, Marks, Profile, Sim, SimEnv};

use crate::devices::faults::Fault;
use crate::harness::faulty_disk::TestDisk;
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, on_reactor, stores_in, tiny};
use crate::replication::replicas;
use crate::seeds::{reproducible, seeds};
use crate::space::thick;
use crate::workload::random;
use crate::workload::random::{Operations, Stats};

/// The reactor of each lane: one is that of the pool, and three are on two other reactors.
const LANE_REACTORS: [u16; 4] = [0, 1, 2, 1];
const WRITERS: u32 = 2;
const ROUNDS: u32 = 4;
const FAULTS: [Fault; 5] = [Fault::Hangs, Fault::Slow, Fault::Failing, Fault::Gone, Fault::Corrupting];

type SimPool = Pool<SimEnv, TestDisk>;

/// A lane, its host, and their view of the node.
struct TestLane {
    world: World,
    id: LaneId,
    lane: Option<SimLane>,
    host: Host,
}

impl TestLane {
    fn new(world: &World, at: usize) -> Self {
        let world = world.on(LANE_REACTORS[at]);
        let host = Host::new(&world, 1, if at.is_multiple_of(2) { 512 } else { 4096 }, 40);
        host.first_writer.set(16 * at as u32);
        Self { world, id: LaneId { key: LaneKey(0x70 + at as u64), index: 0 }, lane: None, host }
    }

    fn pool(&self, pool: &SimPool) -> AnyPool<SimEnv, TestDisk> {
        if self.world.reactor == 0 { AnyPool::Local(pool.clone()) } else { self.world.remote() }
    }

    fn lane(&self) -> &SimLane {
        self.lane.as_ref().expect("it is open")
    }

    async fn create(&mut self, pool: &SimPool) {
        let stores = stores_in(&self.pool(pool), self.id, self.world.replicas).await;
        let lane = self.world.create_lane(&stores, self.id).await;
        let id = VolumeId(uuid::Uuid::from_u128(u128::from(self.id.key.0)));
        assert_eq!(lane.create_volume(id, self.host.size_bytes()).await, Ok(1));
        self.lane = Some(lane);
    }

    async fn open(&mut self, pool: &SimPool) {
        let stores = stores_in(&self.pool(pool), self.id, self.world.replicas).await;
        self.host.note_crash();
        self.host.active.set(0);
        match self.world.open_lane(&stores, self.id).await {
            Ok(lane) => self.lane = Some(lane),
            Err(error) => self.host.fail(format!("open: {error}")),
        }
    }

    /// Spawns the writers. `busy` counts those still running.
    fn work(&self, busy: &Rc<Cell<u32>>) {
        for writer in 0..WRITERS {
            busy.set(busy.get() + 1);
            let (host, lane, busy) = (self.host.clone(), self.lane().clone(), Rc::clone(busy));
            self.world.control.spawn_on(self.world.node, self.world.reactor, move |_| async move {
                for _ in 0..12 {
                    host.step(&lane, writer).await;
                }
                busy.set(busy.get() - 1);
            });
        }
    }

    async fn audit(&self) {
        self.host.read_all(self.lane()).await;
        match self.lane().check().await {
            Ok(report) if report.is_valid() => {}
            other => self.host.fail(format!("the lane check failed: {other:?}")),
        }
    }
}

async fn live(world: World, env: SimEnv) {
    let pool = world.format_pool().await;
    let mut test_lanes: Vec<_> = (0..LANE_REACTORS.len()).map(|at| TestLane::new(&world, at)).collect();
    for test_lane in &mut test_lanes {
        test_lane.create(&pool).await;
    }
    drop(pool);
    for _ in 0..ROUNDS {
        let fault = FAULTS[env.random_below(FAULTS.len() as u64) as usize];
        let faulty = env.random_below(2) == 0;
        let tolerance =
            Tolerance { full: true, faults: faulty && fault.is_visible_to_hosts(), ..Tolerance::default() };
        let busy = Rc::new(Cell::new(0));
        for test_lane in &test_lanes {
            test_lane.host.tolerance.set(tolerance);
            test_lane.work(&busy);
        }
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(60_000)))).await;
        if faulty {
            fault.begin(&world.disk_states[0], &env);
            world.control.marks().hit(&format!("{fault:?}"));
            env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(3_000_000)))).await;
        }
        if env.random_below(2) == 0 {
            if !fault.is_visible_to_hosts() {
                Fault::end(&world.disk_states[0]);
            }
            wait_idle(&env, &test_lanes, &busy).await;
        }
        Fault::end(&world.disk_states[0]);
        for test_lane in &mut test_lanes {
            test_lane.lane = None;
        }
        world.restart(if env.random_below(2) == 0 { Crash::Power } else { Crash::Process });
        let pool = world.open_pool().await;
        for test_lane in &mut test_lanes {
            test_lane.host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
            test_lane.open(&pool).await;
            if test_lane.lane.is_none() {
                return;
            }
            test_lane.audit().await;
        }
        if test_lanes.len() == LANE_REACTORS.len() && env.random_below(3) == 0 {
            remove(&env, &pool, test_lanes.remove(1 + env.random_below(3) as usize)).await;
            world.control.marks().hit("a lane was deleted");
        }
    }
}

/// Waits for all writers to finish, and fails the test if any hangs.
async fn wait_idle(env: &SimEnv, test_lanes: &[TestLane], busy: &Cell<u32>) {
    let end = env.now().plus(Duration::from_secs(600));
    while busy.get() > 0 {
        if env.now() > end {
            return test_lanes[0].host.fail(format!("{} tasks are stuck", busy.get()));
        }
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
    }
}

/// Closes a lane on its own reactor, discards it, and checks that none of its chunks remain.
async fn remove(env: &SimEnv, pool: &SimPool, test_lane: TestLane) {
    test_lane.lane().abandon().await;
    let (world, key, epoch) = (test_lane.world.clone(), test_lane.id.key, test_lane.lane().epoch());
    drop(test_lane);
    // A node repeats its sweep, which finds a segment that was being created.
    for _ in 0..2 {
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        if let Err(error) = pool.discard(key, epoch).await {
            world.control.fail("remote", format!("discard: {error}"));
        }
    }
    if !pool.list(Some(key)).is_empty() {
        world.control.fail("remote", "chunks of a deleted lane remain");
    }
}

fn run(seed: u64, marks: &mut Marks) -> Result<(), Failure> {
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = reproducible(Sim::new(seed, profile));
    let control = sim.control();
    let geometry = DiskGeometry {
        volatile_cache: !seed.is_multiple_of(3),
        ..DiskGeometry::of_bytes(((220 * 64) << 10) + (64 << 10))
    };
    let mut world = World::new(&control, tiny(seed), geometry);
    world.is_spread = true;
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| live(world, env));
    sim.run()?;
    marks.merge(control.marks());
    Ok(())
}

#[test]
fn lanes_on_several_reactors_share_a_pool() {
    let (seeds, mut marks) = (seeds(0..20), Marks::default());
    for seed in seeds.clone() {
        run(seed, &mut marks).unwrap_or_else(|failure| panic!("{failure}"));
    }
    if seeds.end - seeds.start >= 20 {
        let wanted = ["a lane was deleted", "Failing", "Gone", "Hangs", "Slow", "Corrupting"];
        assert_eq!(marks.missing(&wanted), [""; 0], "never reached");
    }
}

#[test]
fn remote_lane_passes_the_model_workload() {
    let mut stats = Stats::default();
    for seed in seeds(0..6) {
        let ran = on_reactor(1, || random::run(seed, Operations::All, |_| {}, &mut stats));
        ran.unwrap_or_else(|failure| panic!("{failure}"));
    }
    assert!(stats.checked > 1000, "only {} reads were checked", stats.checked);
}

#[test]
fn remote_lane_with_replicas() {
    let mut marks = Marks::default();
    // In the last seed, two slow operations in sequence made a takeover leave a needed device behind.
    for seed in seeds(0..4).chain([0x59aa_55fc_c261]) {
        for (devices, replicas) in [(2, 2), (3, 2), (3, 3)] {
            let ran = on_reactor(1, || replicas::run(seed, devices, replicas, &mut marks));
            ran.unwrap_or_else(|failure| panic!("{failure}"));
        }
    }
    assert_eq!(marks.missing(&["a device was missing", "replicas were rebuilt"]), [""; 0]);
}

/// Regression seed: a write failed for lack of space while the log repeatedly requested space.
const REGRESSION_SEED: u64 = 0x7536;

#[test]
fn remote_lane_with_thick_volumes() {
    let mut marks = Marks::default();
    for seed in seeds(0..4).chain([REGRESSION_SEED]) {
        on_reactor(1, || thick::random(seed, &mut marks));
    }
}
