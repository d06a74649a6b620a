//! A minimal block store that tests the simulator itself.
//!
//! Hosts read, write and flush sectors over the network model. A server with several reactors executes the
//! requests on the disk model, crashes and restarts, while the checkers validate the history. The scenario
//! uses no production target, so a failure here is a bug in the simulator or the checkers. It also serves as
//! an example of how to simulate a real target.

mod host;
mod server;
mod wire;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::timeout::within;

use crate::check::volume::VolumeChecker;
use crate::conformance::sleep;
use crate::rng::{Prng, Rate};
use crate::{Control, Crash, DiskGeometry, DiskId, Failure, NodeId, Planted, Profile, Report, Sim};

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "disk: write in flight lost at a crash",
    "disk: write in flight kept at a crash",
    "disk: write in flight torn at a crash",
    "disk: cached write lost at a crash",
    "disk: write landed in two parts",
    "net: reset in mid-stream",
    "net: stall",
    "net: retransmission gave up",
    "net: backlog full",
    "scenario: unknown write",
    "scenario: request timed out",
    "scenario: process crash",
    "scenario: power failure",
    "scenario: server paused",
    "scenario: server partitioned",
];

/// The size of a run, derived from the seed.
#[derive(Clone, Copy, Debug)]
struct Plan {
    hosts: u64,
    requests: u64,
    sectors: u64,
    crashes: u64,
    reactors: u16,
    volatile_cache: bool,
}

/// The state shared by all hosts.
struct SharedState {
    checker: VolumeChecker,
    hosts_left: u64,
}

type Shared = Rc<RefCell<SharedState>>;

const VOLUME: u64 = 0x51;
const PORT: u16 = 4420;

/// Runs the scenario for `seed`.
///
/// # Errors
/// Returns the first checker failure.
pub fn run(seed: u64, planted: Planted) -> Result<Report, Failure> {
    let mut rng = Prng::split(seed, "plan", 0);
    let plan = Plan {
        hosts: rng.between(1, 6),
        requests: rng.between(20, 120),
        sectors: rng.between(1, 48),
        crashes: rng.below(4),
        reactors: rng.between(1, 3) as u16,
        volatile_cache: rng.hits(Rate::percent(60)),
    };
    let sim = Sim::with_bugs(seed, Profile::swarm(seed), planted);
    let mut geometry = DiskGeometry::of_bytes(plan.sectors * 512);
    geometry.volatile_cache = plan.volatile_cache;
    let disk = sim.disk("disk", geometry);
    let server = sim.node("server", plan.reactors);
    let nemesis = sim.node("nemesis", 1);
    server::start(&sim, server, disk);
    let checker = VolumeChecker::new(VOLUME, 512, plan.volatile_cache);
    let shared = Rc::new(RefCell::new(SharedState { checker, hosts_left: plan.hosts }));
    for number in 0..plan.hosts {
        let node = sim.node(&format!("host {number}"), 1);
        let shared = Rc::clone(&shared);
        let paths = addresses(server);
        sim.spawn_on(node, 0, |env| host::run(env, number as u32 + 1, plan, paths, shared));
    }
    let control = sim.control();
    sim.goal_on(nemesis, 0, |env| inject_faults(env, control, rng, plan, server, disk, shared));
    sim.run()
}

/// Returns the server's addresses on two networks.
fn addresses(server: NodeId) -> [SocketAddr; 2] {
    [0, 1].map(|path| SocketAddr::new(server.ip(path), PORT))
}

/// Crashes, pauses and partitions the server until the hosts finish, then heals the network and audits.
async fn inject_faults(
    env: crate::SimEnv,
    control: Control,
    mut rng: Prng,
    plan: Plan,
    server: NodeId,
    disk: DiskId,
    shared: Shared,
) {
    let mut crashes_left = plan.crashes;
    while shared.borrow().hosts_left > 0 {
        sleep(&env, Duration::from_micros(rng.tail(40_000))).await;
        match rng.below(16) {
            0..2 if crashes_left > 0 => {
                crashes_left -= 1;
                let how = if rng.hits(Rate::percent(60)) { Crash::Power } else { Crash::Process };
                crash(&control, server, how, &shared);
                sleep(&env, Duration::from_micros(rng.tail(2_000_000))).await;
                control.restart(server);
                server::start(&control, server, disk);
            }
            2 => {
                env.marks().hit("scenario: server paused");
                control.pause(server, Duration::from_micros(rng.tail(500_000)));
            }
            3 => partition_host(&env, &control, &mut rng, server).await,
            _ => {}
        }
    }
    control.heal_network();
    let audit = host::audit(env.clone(), plan, addresses(server), Rc::clone(&shared));
    if within(&env, Duration::from_secs(600), audit).await.is_none() {
        env.fail("liveness", "the audit did not finish after the network was healed");
    }
    let live = shared.borrow().checker.checker().live() as u64;
    // An unanswered write may still take effect, so the checker retains it: up to 8 sectors each.
    if live > 2 * plan.sectors + 8 * (plan.hosts + env.marks().count("scenario: unknown write")) {
        env.fail("checker memory", format!("{live} values are retained"));
    }
}

fn crash(control: &Control, server: NodeId, how: Crash, shared: &Shared) {
    let name = if how == Crash::Power { "scenario: power failure" } else { "scenario: process crash" };
    control.marks().hit(name);
    control.crash(server, how);
    let checker = &mut shared.borrow_mut().checker;
    match how {
        Crash::Process => checker.process_died(),
        Crash::Power => checker.power_failed(),
    }
}

async fn partition_host(env: &impl Clock, control: &Control, rng: &mut Prng, server: NodeId) {
    control.marks().hit("scenario: server partitioned");
    // Host node IDs follow those of the server and the nemesis.
    let (host, path) = (NodeId(2 + rng.below(6) as u16), Some(rng.below(2) as u8));
    let both = rng.hits(Rate::percent(50));
    control.set_path_down(host, server, path, true);
    control.set_path_down(server, host, path, both);
    let time = if rng.hits(Rate::percent(20)) { 90_000_000 } else { 300_000 };
    sleep(env, Duration::from_micros(rng.tail(time))).await;
    control.set_path_down(host, server, path, false);
    control.set_path_down(server, host, path, false);
}
