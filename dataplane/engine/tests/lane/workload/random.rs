//! Random I/O on several volumes, with concurrent snapshots, clones, restores, resizes and crashes.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::lane::{LaneConfig, LaneError, VerifyReport};
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Env, Rng};
use ashlar_sim::{Crash, DiskGeometry, Failure, Marks, Planted, Prng, Profile, Report, Sim, SimEnv};

use crate::harness::admin::{Admin, Mirror, Model, Pending};
use crate::harness::cold_start::{self, MapHashes};
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny, tiny_defragmenting};
use crate::seeds::{reproducible, seeds};

const WRITERS: u32 = 3;
const ROUNDS: u32 = 5;

/// A workload: the environment, the hosts and administrator, and the number of steps per writer.
pub struct Workload {
    pub world: World,
    pub admin: Admin,
    pub steps: u64,
}

impl Workload {
    /// Spawns writers on every volume, and the administrator. Returns a counter of the tasks still running.
    pub fn work(&self, lane: &SimLane) -> Rc<Cell<u32>> {
        let busy = Rc::new(Cell::new(1));
        let steps = self.steps;
        if self.world.verifies {
            self.verify(lane, &busy);
        }
        for host in self.admin.hosts() {
            for writer in 0..WRITERS {
                busy.set(busy.get() + 1);
                let (host, lane, busy) = (host.clone(), lane.clone(), Rc::clone(&busy));
                self.world.control.spawn_on(self.world.node, self.world.reactor, move |_| async move {
                    for _ in 0..steps {
                        host.step(&lane, writer).await;
                    }
                    busy.set(busy.get() - 1);
                });
            }
        }
        let (admin, lane, ended) = (self.admin.clone(), lane.clone(), Rc::clone(&busy));
        self.world.control.spawn_on(self.world.node, self.world.reactor, move |env| async move {
            for _ in 0..4 {
                let pause = Duration::from_micros(env.random_below(10_000));
                env.sleep_until(env.now().plus(pause)).await;
                admin.act(&lane, &env).await;
            }
            ended.set(ended.get() - 1);
        });
        busy
    }

    /// Verifies the lane repeatedly, concurrently with the workload.
    fn verify(&self, lane: &SimLane, busy: &Rc<Cell<u32>>) {
        let (admin, lane, busy) = (self.admin.clone(), lane.clone(), Rc::clone(busy));
        let marks = self.world.control.clone();
        self.world.control.spawn_on(self.world.node, 0, move |_| async move {
            while busy.get() > 0 {
                let report = RefCell::<VerifyReport>::default();
                match lane.verify(u64::MAX, &report).await {
                    Ok(()) => {}
                    Err(LaneError::Closed) => return,
                    Err(error) => return admin.fail(format!("verify: {error}")),
                }
                let report = report.into_inner();
                if !report.is_valid() || !report.corruptions.is_empty() {
                    return admin.fail(format!("false corruption report: {report:?}"));
                }
                if report.blocks > 0 && busy.get() > 0 {
                    marks.marks().hit("verified during writes");
                }
                if report.counted > 0 && busy.get() > 0 {
                    marks.marks().hit("counts were verified during writes");
                }
            }
        });
    }

    pub async fn wait_idle(&self, env: &SimEnv, lane: &SimLane, busy: &Cell<u32>) {
        let end = env.now().plus(Duration::from_secs(600));
        while busy.get() > 0 {
            if env.now() > end {
                return self.fail(format!("{} tasks are stuck: {:?}", busy.get(), lane.report()));
            }
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
    }

    pub fn fail(&self, what: impl std::fmt::Display) {
        self.admin.fail(what);
    }

    /// Checks an idle lane against the ledgers and the expected snapshot contents, and runs its own checks.
    pub async fn audit(&self, lane: &SimLane, env: &SimEnv) {
        // A rewrite may change births, which the hashes of the maps include.
        let _paused = lane.pause_defragmentation();
        self.assert_no_resources_held(lane, env).await;
        for host in self.admin.hosts() {
            host.read_all(lane).await;
        }
        // Do this before `check` writes a checkpoint, so that recovery has log records to replay.
        let recovered = self.cold_start_hashes();
        match lane.check().await {
            Ok(report) if report.is_valid() => {}
            Ok(report) => self.fail(format!("the lane check failed: {report:?}")),
            Err(error) => self.fail(format!("check: {error}")),
        }
        match lane.maps().await {
            Ok(maps) if !maps.miscounted.is_empty() => {
                self.fail(format!("volume usage is miscounted: {:?}", maps.miscounted));
            }
            Ok(maps) if recovered.as_ref().is_some_and(|recovered| *recovered != maps.hashes) => {
                self.fail(format!(
                    "recovery would produce different maps: {recovered:?}, not {:?}",
                    maps.hashes
                ));
            }
            Ok(_) => {}
            Err(error) => self.fail(format!("count: {error}")),
        }
        self.assert_no_resources_held(lane, env).await;
        self.admin.compare(lane, env).await;
    }

    /// Returns the map checksums that recovery would produce now, or `None` if cancelled writes may still
    /// take effect.
    fn cold_start_hashes(&self) -> Option<MapHashes> {
        if self.admin.hosts().iter().any(|host| host.cancel_one_in > 0) {
            return None;
        }
        cold_start::start(&self.world).map_err(|error| self.fail(format!("cold start: {error}"))).ok()
    }

    /// Checks that a closed lane and its stores leave no tasks running.
    async fn assert_no_tasks(&self, env: &SimEnv) {
        let World { control, node, reactor, .. } = &self.world;
        let end = env.now().plus(Duration::from_secs(10));
        // If the lane is on a different reactor than the disks, the node's messaging tasks never exit.
        while *reactor == 0 && control.task_count(*node) > 0 {
            if env.now() > end {
                return self.fail(format!("{} tasks were leaked", control.task_count(*node)));
            }
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
    }

    /// Checks that operations hold no buffers or other resources once all hosts are idle.
    async fn assert_no_resources_held(&self, lane: &SimLane, env: &SimEnv) {
        let end = env.now().plus(Duration::from_secs(10));
        let buffers: usize = Profile::fault_free().pool.limits.iter().sum();
        loop {
            let taken = buffers - self.world.env().buffers().free_count();
            if lane.held_resources().is_empty() && taken == 0 {
                return;
            }
            if env.now() > end {
                return self.fail(format!("{:?} and {taken} buffers were leaked", lane.held_resources()));
            }
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
    }

    /// Crashes the node during the workload and returns the recovered lane.
    async fn crash(&self, env: &SimEnv) -> Option<SimLane> {
        let power = env.random_below(2) == 0;
        let how = if power { Crash::Power } else { Crash::Process };
        self.world.restart(how);
        for host in self.admin.hosts() {
            host.note_crash();
        }
        let lane = self.open().await?;
        self.admin.reconcile(&lane).await;
        Some(lane)
    }

    pub async fn open(&self) -> Option<SimLane> {
        let pool = self.world.open_pool().await;
        let mut opened = self.world.open_on(&pool).await;
        // A takeover leaves a slow device behind, even if it needs it. A node then tries again.
        if matches!(opened, Err(LaneError::Unavailable(_))) {
            let env = self.world.env();
            env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
            opened = self.world.open_on(&pool).await;
        }
        match opened {
            Ok((lane, _)) => Some(lane),
            Err(error) => {
                self.fail(format!("open: {error}"));
                None
            }
        }
    }

    pub fn record_activity(&self, lane: &SimLane) {
        for (name, count) in lane.activity().named() {
            if count > 0 {
                self.world.control.marks().hit(name);
            }
        }
    }

    async fn run(self, env: SimEnv) {
        let stores = self.world.format().await;
        let mut lane = self.world.create(&stores).await;
        drop(stores);
        for host in self.admin.hosts() {
            let id = VolumeId(uuid::Uuid::from_u128(u128::from(host.number)));
            match lane.create_volume(id, host.size_bytes()).await {
                Ok(number) if number == host.number => {}
                other => self.fail(format!("create: {other:?}")),
            }
        }
        let mirror = self
            .admin
            .model
            .borrow()
            .mirror
            .as_ref()
            .map(|mirror| (mirror.number, mirror.bytes.len() as u64));
        if let Some((number, size_bytes)) = mirror {
            match lane.create_volume(VolumeId(uuid::Uuid::from_u128(3)), size_bytes).await {
                Ok(created) if created == number => {}
                other => self.fail(format!("create: {other:?}")),
            }
        }
        for _ in 0..ROUNDS {
            let busy = self.work(&lane);
            if env.random_below(2) == 0 {
                let time = Duration::from_micros(env.random_below(60_000));
                env.sleep_until(env.now().plus(time)).await;
                self.record_activity(&lane);
                drop(lane);
                let Some(found) = self.crash(&env).await else { return };
                lane = found;
            } else {
                self.wait_idle(&env, &lane, &busy).await;
                self.record_activity(&lane);
            }
            self.audit(&lane, &env).await;
        }
        if lane.close().await.is_err() {
            self.fail("close");
        }
        self.record_activity(&lane);
        drop(lane);
        self.assert_no_tasks(&env).await;
        // Restart the process, so that the old store does not trim slots concurrently with the new one.
        self.world.restart(Crash::Process);
        let Some(lane) = self.open().await else { return };
        self.audit(&lane, &env).await;
    }
}

/// Statistics and coverage marks accumulated over runs.
#[derive(Default)]
pub struct Stats {
    /// Number of reads checked against a ledger.
    pub checked: u64,
    /// Number of blocks checked for atomicity in writes that were in flight at a crash.
    pub atomicity_checks: u64,
    pub marks: Marks,
}

/// Selects the operations that a run adds to the original workload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operations {
    /// No additions, so that older regression seeds still reproduce the same runs.
    Basic,
    /// Adds copies, resizes concurrent with writes, and partial-block writes that are cancelled in flight.
    All,
    /// Also restores older snapshots, deletes snapshots that have clones, and flattens.
    Branches,
}

/// Options for a run.
#[derive(Clone, Copy)]
pub struct RunOptions {
    pub operations: Operations,
    /// True if the lane is verified concurrently with its writers.
    pub verifies: bool,
    /// Bugs planted in the disks.
    pub planted: Planted,
}

impl From<Operations> for RunOptions {
    fn from(operations: Operations) -> Self {
        Self { operations, verifies: false, planted: Planted::default() }
    }
}

/// Runs one seed and returns the simulator's report.
pub fn run(
    seed: u64,
    options: impl Into<RunOptions>,
    change: impl Fn(&mut LaneConfig),
    stats: &mut Stats,
) -> Result<Report, Failure> {
    let RunOptions { operations, verifies, planted } = options.into();
    let mut rng = Prng::split(seed, "lane", 0);
    let mut profile = Profile::swarm(seed);
    // Several hosts hold buffers at once in this test.
    profile.pool = Profile::fault_free().pool;
    let sim = reproducible(Sim::with_bugs(seed, profile, planted));
    let slots = [40, 56, 96, 128, 200][rng.below(5) as usize];
    let small_slots = rng.below(2) == 0;
    let slot_bytes = if small_slots { 32 << 10 } else { 64 << 10 };
    let geometry = DiskGeometry {
        block_bytes: if seed.is_multiple_of(2) { 512 } else { 4096 },
        volatile_cache: !seed.is_multiple_of(3),
        discard_zeroes: seed.is_multiple_of(5),
        ..DiskGeometry::of_bytes((slots * slot_bytes as u64) + (64 << 10))
    };
    let mut config = if operations == Operations::Basic { tiny(seed) } else { tiny_defragmenting(seed) };
    config.free_share_min = [32, 128, 256][rng.below(3) as usize];
    config.victims_max = 1 + rng.below(6) as usize;
    config.checkpoint_bytes = [16 << 10, 48 << 10, 96 << 10][rng.below(3) as usize];
    config.shared_blocks_max = if seed.is_multiple_of(4) { 12 } else { 1000 };
    if operations != Operations::Basic {
        // Each part of the segment table is padded to whole blocks. Parts of a tenth of a block would make a checkpoint
        // take 8 % of these small stores, whereas the reserve is sized for the real table, which takes far below 1 %.
        config.table_bytes_max = config.table_bytes_max.max(geometry.block_bytes as usize * 3 / 4);
    }
    change(&mut config);
    let control = sim.control();
    let mut world = World::new(&control, config, geometry);
    world.encrypt_some_seeds(seed);
    world.slot_bytes = slot_bytes;
    world.verifies = verifies;
    world.branches = operations == Operations::Branches;
    let chaos = control.node("chaos", 1);
    let mut hosts = vec![Host::new(&world, 1, 512, 8 * 40), Host::new(&world, 2, 4096, 60)];
    let drops = if rng.below(3) == 0 { 6 } else { 0 };
    for host in &mut hosts {
        host.first_writer.set(u32::from(host.number == 2) * 16);
        host.io_bytes_max = if small_slots { 8 << 10 } else { 32 << 10 };
        host.cancel_one_in = if host.block == 4096 || operations != Operations::Basic { drops } else { 0 };
        host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let ledgers: Vec<_> = hosts.iter().map(|host| Rc::clone(&host.ledger)).collect();
    let snapshots_max = (slots / 24) as usize;
    let model = Model {
        hosts,
        snapshots: Vec::new(),
        next_id: 1000,
        pending: Pending::None,
        may_fill: true,
        may_fail: false,
        snapshots_max,
        resizes: operations != Operations::Basic,
        mirror: (operations != Operations::Basic).then(|| Mirror {
            number: 3,
            bytes: vec![0; 100 << 10],
            pending: None,
        }),
    };
    let admin = Admin { world: world.clone(), model: Rc::new(RefCell::new(model)) };
    let workload = Workload { world, admin, steps: 12 };
    control.goal_on(chaos, 0, |env| workload.run(env));
    let report = sim.run()?;
    stats.checked += ledgers.iter().map(|ledger| ledger.borrow().checker().checked()).sum::<u64>();
    stats.atomicity_checks += ledgers.iter().map(|ledger| ledger.borrow().atomicity_checks()).sum::<u64>();
    stats.marks.merge(control.marks());
    Ok(report)
}

/// Regression seeds.
const REGRESSION_SEEDS: &[u64] = &[7, 47, 58, 67, 73, 94, 182, 220, 229, 1947];

/// Coverage marks that the seeds must reach.
const REQUIRED_MARKS: &[&str] = &[
    "a snapshot in flight survived a crash",
    "a snapshot was taken during writes",
    "a volume was copied to another",
    "a volume was copied to itself",
    "a write was cancelled in flight",
    "block defragmented",
    "blocks reflinked",
    "incremental checkpoint written",
    "interim checkpoint written",
    "checkpoint written during reclamation",
    "victim with live data compacted",
    "relocation target compacted",
    "hosts wrote to a clone",
    "recovery applied a metadata delta",
    "recovery replayed a clone",
    "recovery replayed a volume deletion",
    "snapshot reclaimed while its blocks were overwritten",
    "volume version reclaimed",
    "empty victim compacted",
    "volumes were restored",
];

/// Additional coverage marks that a larger number of seeds must reach.
const RARE_MARKS: &[&str] = &[
    "reflink fell back to a data copy",
    "block relocated only for its reflinks",
    "recovery replayed a reflink",
];

#[test]
fn volumes_are_linearizable_and_snapshots_are_immutable() {
    let seeds = seeds(0..12);
    let count = seeds.end - seeds.start;
    // A single seed that is being reproduced may be a regression seed.
    let regressions = REGRESSION_SEEDS.iter().filter(|seed| count > 1 || seeds.contains(seed));
    let mut stats = Stats::default();
    let keep_going = std::env::var("ASHLAR_KEEP_GOING").is_ok();
    let regressions = regressions.map(|seed| (*seed, Operations::Basic));
    let fresh = seeds.clone().map(|seed| (seed, Operations::All));
    for (seed, operations) in regressions.chain(fresh) {
        match run(seed, operations, |_| {}, &mut stats) {
            Ok(_) => {}
            Err(failure) if keep_going => {
                let text = failure.to_string();
                println!("{seed}: {}", text.lines().nth(1).unwrap_or(&text));
            }
            Err(failure) => panic!("{failure}"),
        }
    }
    for (name, count) in stats.marks.all() {
        println!("{count:6} {name}");
    }
    println!("{:6} blocks of writes in flight at a crash were checked for atomicity", stats.atomicity_checks);
    if count >= 40 {
        assert!(stats.atomicity_checks > 0, "no multi-block write was in flight at a crash");
        assert_eq!(stats.marks.missing(REQUIRED_MARKS), [""; 0], "never reached");
    }
    if count >= 400 {
        assert_eq!(stats.marks.missing(RARE_MARKS), [""; 0], "never reached");
    }
    assert!(stats.checked > count * 100, "only {} reads were checked", stats.checked);
}
