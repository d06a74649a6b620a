//! Shared harness for lanes on faulty disks: setup, the steps of each round, and the loop over seeds.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_env::units::VolumeId;
use ashlar_sim::{Crash, DiskFaults, DiskGeometry, Failure, Marks, Prng, Profile, Sim, SimEnv};

use crate::harness::admin::{Admin, Model, Pending};
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny_defragmenting};
use crate::seeds::reproducible;
use crate::workload::random::Workload;

/// Number of times the lane is reopened.
pub const ROUNDS: u32 = 4;

pub struct Scenario {
    pub workload: Workload,
    pub env: SimEnv,
    /// The faults of the faulty disk.
    pub faults: DiskFaults,
}

impl Scenario {
    pub fn mark(&self, what: &str) {
        self.workload.world.control.marks().hit(what);
    }

    /// Sets whether hosts may see disk errors.
    pub fn tolerate(&self, faults: bool) {
        for host in self.workload.admin.hosts() {
            host.tolerance.set(Tolerance { full: true, faults, ..Tolerance::default() });
        }
    }

    pub async fn create(&self) -> SimLane {
        let world = &self.workload.world;
        let lane = world.create(&world.format().await).await;
        for host in self.workload.admin.hosts() {
            let id = VolumeId(uuid::Uuid::from_u128(u128::from(host.number)));
            assert_eq!(lane.create_volume(id, host.size_bytes()).await, Ok(host.number));
        }
        lane
    }

    pub fn restart(&self) {
        let power = self.env.random_below(2) == 0;
        self.workload.world.restart(if power { Crash::Power } else { Crash::Process });
        for host in self.workload.admin.hosts() {
            host.note_crash();
            host.active.set(0);
        }
    }

    pub async fn read_all(&self, lane: &SimLane) {
        for host in self.workload.admin.hosts() {
            host.read_all(lane).await;
        }
    }
}

/// Parameters of a scenario.
#[derive(Clone, Copy, Debug)]
pub struct ScenarioConfig {
    /// Scenario name. Selects the random stream derived from the seed.
    pub name: &'static str,
    pub disks: usize,
    pub replicas: usize,
    /// The threshold at which a device counts as slow and as unresponsive.
    pub timeout: Duration,
}

/// Runs one seed and returns the number of errors that hosts saw. `draw` chooses the faulty disk's faults.
pub fn run<F: Future<Output = ()> + 'static>(
    seed: u64,
    kind: ScenarioConfig,
    marks: &mut Marks,
    draw: impl FnOnce(&mut Prng, DiskFaults) -> DiskFaults,
    live: impl FnOnce(Scenario) -> F + 'static,
) -> Result<u64, Failure> {
    let ScenarioConfig { name, disks, replicas, timeout } = kind;
    let mut rng = Prng::split(seed, name, 0);
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = reproducible(Sim::new(seed, profile));
    let geometry = DiskGeometry {
        volatile_cache: rng.below(2) == 0,
        ..DiskGeometry::of_bytes(((120 * 64) << 10) + (64 << 10))
    };
    let mut config = tiny_defragmenting(seed);
    config.free_share_min = [64, 256][rng.below(2) as usize];
    config.log.latency_floor = timeout;
    config.log.response_timeout = timeout;
    let control = sim.control();
    let mut world = World::with_disks(&control, config, &vec![geometry; disks]);
    world.encrypt_some_seeds(seed);
    world.replicas = replicas;
    world.may_be_unreadable = true;
    let hosts = vec![Host::new(&world, 1, 512, 8 * 30), Host::new(&world, 2, 4096, 40)];
    for host in &hosts {
        host.first_writer.set(u32::from(host.number == 2) * 16);
        host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let errors: Vec<_> = hosts.iter().map(|host| Rc::clone(&host.errors)).collect();
    let model = Model {
        hosts,
        snapshots: Vec::new(),
        next_id: 1000,
        pending: Pending::None,
        may_fill: true,
        may_fail: replicas == 1,
        snapshots_max: if replicas == 1 { 0 } else { 3 },
        resizes: false,
        mirror: None,
    };
    let admin = Admin { world: world.clone(), model: Rc::new(RefCell::new(model)) };
    let workload = Workload { world, admin, steps: 10 };
    let faults = draw(&mut rng, profile.disk);
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, move |env| live(Scenario { workload, env, faults }));
    sim.run()?;
    marks.merge(control.marks());
    Ok(errors.iter().map(|errors| errors.get()).sum())
}

/// Runs all `seeds`. Returns the number of errors that hosts saw, and the coverage marks. With
/// `ASHLAR_KEEP_GOING`, failing seeds are printed instead of causing a panic.
pub fn all(
    seeds: impl Iterator<Item = u64>,
    run: impl Fn(u64, &mut Marks) -> Result<u64, Failure>,
) -> (u64, Marks) {
    let (mut errors, mut marks) = (0, Marks::default());
    let keep_going = std::env::var("ASHLAR_KEEP_GOING").is_ok();
    for seed in seeds {
        match run(seed, &mut marks) {
            Ok(more) => errors += more,
            Err(failure) if keep_going => {
                let text = failure.to_string();
                println!("{seed}: {}", text.lines().nth(1).unwrap_or(&text));
            }
            Err(failure) => panic!("{failure}"),
        }
    }
    for (name, count) in marks.all() {
        println!("{count:6} {name}");
    }
    (errors, marks)
}
