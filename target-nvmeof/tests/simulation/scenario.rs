//! One simulation run: the configuration derived from the seed, the injected faults, and the final checks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_env::units::BlockSize;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, Crash, DiskGeometry, Failure, NodeId, Prng, Profile, Rate, Report, Sim, SimEnv};

use super::bugs::Bug;
use super::controller::ControllerConfig;
use super::host::{Host, PRIVATE_BLOCKS, WORKERS_MAX};
use super::model::Model;
use super::node::{NodePlan, PORT, Shared, SubsystemPlan, VolumePlan};
use super::queue::QueueConfig;
use crate::bytes::Digests;

/// Maximum number of hosts in a run.
pub const HOSTS_MAX: u64 = 3;
/// Total number of private blocks per volume.
const PRIVATE: u64 = HOSTS_MAX * WORKERS_MAX * PRIVATE_BLOCKS;

/// Coverage marks that the test gate's seeds must reach.
pub const MARKS: &[&str] = &[
    "disk: cached write lost at a crash",
    "net: reset in mid-stream",
    "net: stall",
    "mesh: link full",
    "host: abort answered",
    "host: reconnected before its old controller was terminated",
    "host: clean shutdown",
    "host: reused the CID of a lost command",
    "host: command timed out",
    "host: compare-and-write hit",
    "host: compare-and-write missed",
    "host: connection lost within a fused pair",
    "host: connection lost within the data of an R2T",
    "host: died",
    "host: dropped its connections",
    "host: media error",
    "host: keep-alive timeout ended the controller",
    "host: completion by the C2HData SUCCESS flag",
    "host: write of unknown outcome",
    "target: all connections ended while writes were in doubt",
    "target: partitioned",
    "target: paused",
    "target: power failure",
    "target: process crash",
];

/// The command that reproduces a seed.
const REPRODUCE: &str = "ASHLAR_SEED={seed} cargo test -p ashlar-nvmeof --test nvmeof -- \
                         --ignored --exact simulation::one_seed --nocapture";

/// State of the task that injects faults and runs the final checks.
struct Nemesis {
    env: SimEnv,
    control: Control,
    rng: Prng,
    plan: Rc<NodePlan>,
    target: Shared,
    model: Rc<RefCell<Model>>,
    hosts: Vec<(NodeId, Rc<Host>)>,
    healed: Rc<Cell<bool>>,
    incarnations: u64,
    crashes_left: u64,
    media_errors_expected: bool,
}

/// Returns true if this seed injects disk errors.
fn media_errors_expected(seed: u64) -> bool {
    seed % 8 == 7
}

fn profile(seed: u64) -> Profile {
    let mut profile = if media_errors_expected(seed) {
        Profile::swarm_with_disk_errors(seed)
    } else {
        Profile::swarm(seed)
    };
    // With a smaller window, a PDU would exceed the target's stall timeout.
    profile.net.window_bytes = profile.net.window_bytes.max(1024);
    // A disk-error profile must inject errors, or it would test nothing.
    if media_errors_expected(seed) && profile.disk.write_error == Rate::NEVER {
        profile.disk.write_error = Rate::percent(1);
    }
    profile.disk.write_error_persists = false;
    profile
}

/// Runs `seed` with `bug` planted into the target's volumes.
///
/// # Errors
/// The violation that a checker found.
pub fn run(seed: u64, bug: Bug) -> Result<Report, Failure> {
    let mut rng = Prng::split(seed, "plan", 0);
    let profile = profile(seed);
    let sim = Sim::new(seed, profile).reproduce_by(REPRODUCE);
    let control = sim.control();
    let plan = Rc::new(random_node(&control, &mut rng, bug));
    let nemesis_node = control.node("director", 1);
    let model = Rc::new(RefCell::new(Model::new(&plan)));
    let target: Shared = Rc::new(RefCell::new(Some(plan.start(&control, 0))));
    let healed = Rc::new(Cell::new(false));
    let count = rng.between(1, HOSTS_MAX);
    let hosts = (0..count as u16).map(|number| {
        let node = control.node(&format!("host {number}"), 1);
        let host = Host {
            number,
            plan: Rc::clone(&plan),
            target: Rc::clone(&target),
            config: random_controller_config(&mut rng, &plan, number),
            workers: rng.between(1, WORKERS_MAX),
            bytes_max: if profile.net.window_bytes < 16 << 10 { 16 << 10 } else { 128 << 10 },
            media_errors_expected: media_errors_expected(seed),
            model: Rc::clone(&model),
            budget: Cell::new(rng.between(20, 160) / count),
            healed: Rc::clone(&healed),
            uncertain: RefCell::default(),
            done: Cell::new(false),
        };
        (node, Rc::new(host))
    });
    let hosts: Vec<_> = hosts.collect();
    for (node, host) in &hosts {
        let host = Rc::clone(host);
        control.spawn_on(*node, 0, |env| host.run(env));
    }
    let crashes_left = rng.below(3);
    let env = control.env(nemesis_node, 0);
    let media_errors_expected = media_errors_expected(seed);
    let nemesis = Nemesis {
        env,
        control: control.clone(),
        rng,
        plan,
        target,
        model,
        hosts,
        healed,
        incarnations: 0,
        crashes_left,
        media_errors_expected,
    };
    control.goal_on(nemesis_node, 0, |_| nemesis.run_nemesis());
    sim.run()
}

fn random_node(control: &Control, rng: &mut Prng, bug: Bug) -> NodePlan {
    let reactors = rng.between(1, 3) as u16;
    let node = control.node("target", reactors);
    let volumes: Vec<VolumePlan> =
        (0..rng.between(1, 3)).map(|number| random_volume(control, rng, number, reactors)).collect();
    let mut subsystems: Vec<SubsystemPlan> = vec![BTreeMap::new(); rng.between(1, 2) as usize];
    // Each volume is in at least one subsystem, and sometimes in both.
    for volume in 0..volumes.len() {
        let home = rng.index(subsystems.len());
        for (number, subsystem) in subsystems.iter_mut().enumerate() {
            if number == home || rng.hits(Rate::percent(40)) {
                let nsid = subsystem.len() as u32 * 3 + rng.between(1, 3) as u32;
                subsystem.insert(nsid, volume);
            }
        }
    }
    subsystems.retain(|subsystem| !subsystem.is_empty());
    NodePlan { node, reactors, volumes, subsystems, bug }
}

fn random_volume(control: &Control, rng: &mut Prng, number: u64, reactors: u16) -> VolumePlan {
    // (volume block size, disk block size, disk sector size). A volume's block is never larger than a sector,
    // because a power failure could tear it, and block volumes do not protect against that.
    let shapes = [(BlockSize::B512, 512, 512), (BlockSize::B512, 4096, 512), (BlockSize::B4096, 4096, 4096)];
    let (block, block_bytes, sector_bytes) = shapes[rng.index(shapes.len())];
    let blocks = PRIVATE + 8 * rng.between(1, 16);
    let size_bytes = (blocks << block.shift()).next_multiple_of(4096);
    let geometry = DiskGeometry {
        block_bytes,
        sector_bytes,
        volatile_cache: rng.hits(Rate::percent(60)),
        discard_zeroes: rng.hits(Rate::percent(50)),
        ..DiskGeometry::of_bytes(size_bytes)
    };
    let disk = control.disk(&format!("disk {number}"), geometry);
    let home = rng.below(u64::from(reactors)) as u16;
    let blocks = size_bytes >> block.shift();
    VolumePlan { disk, block, blocks, volatile_cache: geometry.volatile_cache, home }
}

fn random_controller_config(rng: &mut Prng, plan: &NodePlan, host: u16) -> ControllerConfig {
    let digests = Digests { header: rng.hits(Rate::percent(50)), data: rng.hits(Rate::percent(50)) };
    let slow = rng.hits(Rate::percent(25));
    let read_pause_ms = if slow { [5, 200, 40_000][rng.index(3)] } else { 0 };
    let queue_config = QueueConfig {
        digests,
        alignment: if rng.hits(Rate::percent(50)) { rng.below(32) as u8 } else { 0 },
        entries: rng.between(16, 128) as u16,
        no_flow_control: rng.hits(Rate::percent(50)),
        read_pause_max: Duration::from_millis(read_pause_ms),
    };
    ControllerConfig {
        address: (plan.node.ip(0), PORT).into(),
        subsystem: 0,
        host,
        queues: 1,
        kato_ms: if rng.hits(Rate::percent(70)) { 1000 * rng.between(1, 6) as u32 } else { 0 },
        identifies: true,
        queue_config,
    }
}

impl Nemesis {
    async fn run_nemesis(mut self) {
        let mut attempts = 60;
        while !self.hosts.iter().all(|(_, host)| host.done.get()) && attempts > 0 {
            attempts -= 1;
            let time = Duration::from_micros(self.rng.tail(60_000));
            sleep(&self.env, time).await;
            self.inject_fault().await;
            self.fence_if_idle();
        }
        self.heal().await;
        self.audit("after the hosts stopped").await;
        let how = if self.rng.hits(Rate::percent(70)) { Crash::Power } else { Crash::Process };
        self.crash(how).await;
        self.audit("after a cold restart").await;
    }

    /// Fences all open writes if the target has no connections, because none can take effect after that.
    fn fence_if_idle(&self) {
        let idle = self.target.borrow().as_ref().is_some_and(|incarnation| incarnation.connections() == 0);
        if idle {
            if self.model.borrow().unresolved_writes() > 0 {
                self.env.marks().hit("target: all connections ended while writes were in doubt");
            }
            self.model.borrow_mut().fence(&self.env);
        }
    }

    async fn inject_fault(&mut self) {
        match self.rng.below(24) {
            0 | 1 if self.crashes_left > 0 => {
                self.crashes_left -= 1;
                let how = if self.rng.hits(Rate::percent(60)) { Crash::Power } else { Crash::Process };
                self.await_writes().await;
                self.crash(how).await;
            }
            2 => {
                self.env.marks().hit("target: paused");
                let time = Duration::from_micros(self.rng.tail(500_000));
                self.control.pause(self.plan.node, time);
            }
            3 | 4 => self.partition_target().await,
            5 => self.control.reset_connections(self.plan.node),
            6 => self.kill_host().await,
            // Further errors from an already failing disk add no coverage.
            _ if self.model.borrow().media_errors > 20 => {
                self.model.borrow_mut().media_errors = 0;
                self.crash(Crash::Process).await;
            }
            _ => {}
        }
    }

    /// Waits briefly for a moment just after a write was sent, when a crash is most likely to expose a bug.
    async fn await_writes(&mut self) {
        let open = self.model.borrow().unresolved_writes();
        for _ in 0..300 {
            if self.model.borrow().unresolved_writes() > open {
                break;
            }
            sleep(&self.env, Duration::from_micros(100)).await;
        }
        let time = Duration::from_micros(self.rng.below(4_000));
        sleep(&self.env, time).await;
    }

    async fn crash(&mut self, how: Crash) {
        let name = if how == Crash::Power { "target: power failure" } else { "target: process crash" };
        self.env.marks().hit(name);
        self.target.borrow_mut().take();
        self.control.crash(self.plan.node, how);
        self.model.borrow_mut().crashed(how);
        let time = Duration::from_micros(self.rng.tail(1_000_000));
        sleep(&self.env, time).await;
        self.control.restart(self.plan.node);
        self.incarnations += 1;
        *self.target.borrow_mut() = Some(self.plan.start(&self.control, self.incarnations));
    }

    async fn partition_target(&mut self) {
        self.env.marks().hit("target: partitioned");
        let (host, target) = (self.hosts[self.rng.index(self.hosts.len())].0, self.plan.node);
        let both = self.rng.hits(Rate::percent(50));
        self.control.set_path_down(host, target, None, true);
        self.control.set_path_down(target, host, None, both);
        let time = if self.rng.hits(Rate::percent(20)) { 40_000_000 } else { 400_000 };
        let time = Duration::from_micros(self.rng.tail(time));
        sleep(&self.env, time).await;
        self.control.set_partition(host, target, false);
    }

    /// Crashes a host, which loses its state, and restarts it.
    async fn kill_host(&mut self) {
        let (node, host) = self.hosts[self.rng.index(self.hosts.len())].clone();
        if host.done.get() {
            return;
        }
        self.env.marks().hit("host: died");
        let how = if self.rng.hits(Rate::percent(50)) { Crash::Power } else { Crash::Process };
        self.control.crash(node, how);
        let time = Duration::from_micros(self.rng.tail(2_000_000));
        sleep(&self.env, time).await;
        self.control.restart(node);
        self.control.spawn_on(node, 0, |env| host.run(env));
    }

    /// Stops fault injection and checks that all commands complete.
    async fn heal(&mut self) {
        self.healed.set(true);
        self.control.heal_network();
        let all_done = async {
            while !self.hosts.iter().all(|(_, host)| host.done.get()) {
                sleep(&self.env, Duration::from_millis(100)).await;
                let broken = self.media_errors_expected && self.model.borrow().media_errors > 20;
                if broken {
                    self.hosts.iter().for_each(|(_, host)| host.budget.set(0));
                }
            }
        };
        if within(&self.env, Duration::from_secs(900), all_done).await.is_none() {
            self.env.fail("liveness", "commands still hang after fault injection has ended");
        }
    }

    /// Waits until the target is idle, checks for leaks, and reads every block.
    async fn audit(&mut self, when: &str) {
        self.settle(when).await;
        self.model.borrow_mut().fence(&self.env);
        let host = Rc::clone(&self.hosts[0].1);
        let reader = self.control.env(self.hosts[0].0, 0);
        let disks: Vec<_> = self.plan.volumes.iter().map(|volume| volume.disk).collect();
        let heal = || disks.iter().for_each(|&disk| self.control.heal_disk(disk));
        let audit = host.audit(&reader, heal);
        if within(&self.env, Duration::from_secs(600), audit).await.is_none() {
            self.env.fail("liveness", format!("the audit did not finish {when}"));
        }
        self.settle(when).await;
    }

    async fn settle(&self, when: &str) {
        let left = || self.target.borrow().as_ref().and_then(|incarnation| incarnation.leaks());
        let no_keep_alive = self.hosts.iter().any(|(_, host)| host.config.kato_ms == 0);
        for round in 0..3000 {
            if left().is_none() {
                return;
            }
            if round == 1500 && no_keep_alive {
                // Only TCP keepalive would detect a dead host without a KATO, and it is not simulated.
                self.env.marks().hit("target: connection of a dead host without keep-alive");
                self.control.reset_connections(self.plan.node);
            }
            sleep(&self.env, Duration::from_millis(100)).await;
        }
        if let Some(left) = left() {
            self.env.fail("leak", format!("{left}: {when}"));
        }
    }
}
