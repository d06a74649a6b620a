//! The targets scenario: both targets serve one pass-through volume on several reactors, without a control
//! plane or the engine.
//!
//! Hosts issue I/O while the nemesis crashes, pauses and partitions the node. The nemesis then heals the
//! network, audits all blocks and checks for leaks. A seed has hosts of one or both protocols. Unlike a
//! log-structured volume, this one may have a volatile cache, so flush and FUA are checked too.

mod plan;

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::timeout::within;
use ashlar_sim::check::volume::VolumeChecker;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, Crash, Failure, NodeId, Planted, Prng, Profile, Rate, Report, Sim, SimEnv};

use crate::host::{Export, Host, ISCSI_PORT, Path, Protocol, Volume};
use crate::node::{Reactor, SUBSYSTEM, Service, TARGET};
pub use plan::MARKS;
use plan::Plan;

/// Time limit for each phase after the network heals. It must exceed the 10 minutes of silence after which a
/// target drops a vanished host.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1200);

/// The crashes with which the first seeds begin. These seeds also have both protocols, a cache and network faults.
const OPENINGS: [&[Crash]; 2] = [&[Crash::Power, Crash::Process], &[Crash::Process, Crash::Power]];

/// Runs one seed, with the `planted` bugs enabled in the simulated disk and network.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64, planted: Planted) -> Result<Report, Failure> {
    let mut rng = Prng::split(seed, "plan", 0);
    let mut plan = Plan::random(&mut rng);
    let mut profile = Profile::swarm(seed);
    // Each connection holds buffers for its lifetime, so a pool that is too small makes no progress.
    profile.pool = Profile::fault_free().pool;
    let crashes = OPENINGS.get(seed as usize).copied().unwrap_or_default();
    if !crashes.is_empty() {
        (plan.nvme_hosts, plan.iscsi_hosts, plan.commands, plan.volatile_cache) = (2, 2, 150, true);
        (profile.net.reset, profile.net.stall) = (Rate(500), Rate(500));
    }
    let sim = Sim::with_bugs(seed, profile, planted)
        .reproduce_by("ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test -p ashlar-target-sim hosts_of");
    let service = Service {
        node: sim.node("node", plan.reactors),
        disk: sim.disk("disk", plan.disk()),
        block: plan.block(),
        home: plan.home,
    };
    let paths = Path::all_to(service.node).to_vec();
    let export = Export { nqn: SUBSYSTEM.into(), iqn: TARGET.into(), nsid: 1, paths };
    let checker = VolumeChecker::new(0x51, plan.block_bytes, plan.volatile_cache);
    let extents = std::iter::once(0..plan.blocks).collect();
    let volume = Rc::new(Volume::new(export, plan.block_bytes, plan.volatile_cache, checker, extents));
    let hosts_left = Rc::new(Cell::new(plan.hosts()));
    let nemesis = sim.node("nemesis", 1);
    let reactors = service.start(&sim, 0);
    for number in 1..=plan.hosts() {
        let protocol = if number <= plan.nvme_hosts { Protocol::Nvme } else { Protocol::Iscsi };
        let (volume, hosts_left) = (Rc::clone(&volume), Rc::clone(&hosts_left));
        sim.spawn_on(sim.node(&format!("host {number}"), 1), 0, move |env| async move {
            Host::new(env, protocol, number as u32, volume).work(plan.commands).await;
            hosts_left.set(hosts_left.get() - 1);
        });
    }
    let control = sim.control();
    sim.goal_on(nemesis, 0, |env| {
        Nemesis { env, control, rng, service, plan, volume, hosts_left, reactors, restarts: 0 }
            .inject_faults(crashes)
    });
    sim.run()
}

struct Nemesis {
    env: SimEnv,
    control: Control,
    rng: Prng,
    service: Service,
    plan: Plan,
    volume: Rc<Volume>,
    hosts_left: Rc<Cell<u64>>,
    /// The targets of the node's current incarnation.
    reactors: Vec<Reactor>,
    /// Number of times the node has restarted.
    restarts: u64,
}

impl Nemesis {
    async fn inject_faults(mut self, crashes: &[Crash]) {
        for how in crashes {
            self.volume.commands.wait(50).await;
            self.crash_and_restart(*how).await;
            self.move_target();
        }
        while self.hosts_left.get() > 0 {
            self.pause(60_000).await;
            match self.rng.below(16) {
                0..2 if self.restarts < self.plan.crashes => {
                    let how = if self.rng.hits(Rate::percent(60)) { Crash::Power } else { Crash::Process };
                    self.crash_and_restart(how).await;
                }
                2 => {
                    let time = Duration::from_micros(self.rng.tail(500_000));
                    self.control.pause(self.service.node, time);
                }
                3 => self.partition_host().await,
                4 => self.move_target(),
                _ => {}
            }
        }
        self.control.heal_network();
        self.audit().await;
        self.wait_until_idle().await;
    }

    async fn pause(&mut self, scale_us: u64) {
        sleep(&self.env, Duration::from_micros(self.rng.tail(scale_us))).await;
    }

    async fn crash_and_restart(&mut self, how: Crash) {
        self.reactors.clear();
        self.control.crash(self.service.node, how);
        match how {
            Crash::Process => {
                self.control.marks().hit("node: process crash");
                self.volume.checker().process_died();
            }
            Crash::Power => {
                self.control.marks().hit("node: power failure");
                self.volume.checker().power_failed();
            }
        }
        self.pause(2_000_000).await;
        self.control.restart(self.service.node);
        self.restarts += 1;
        self.reactors = self.service.start(&self.control, self.restarts);
    }

    /// Restricts the iSCSI target to one of the node's two addresses, which redirects hosts, or lifts the
    /// restriction.
    fn move_target(&mut self) {
        let paths = [0, 1].map(|network| SocketAddr::new(self.service.node.ip(network), ISCSI_PORT));
        let listen = paths.get(self.rng.below(3) as usize).copied().into_iter().collect();
        self.reactors.iter().for_each(|reactor| reactor.advertise_at(&listen));
    }

    /// Temporarily cuts one network path of a host, in one or both directions.
    async fn partition_host(&mut self) {
        // Host node IDs follow those of the target node and the nemesis.
        let host = NodeId(2 + self.rng.below(self.plan.hosts()) as u16);
        let (node, path) = (self.service.node, Some(self.rng.below(2) as u8));
        let both = self.rng.hits(Rate::percent(50));
        self.control.set_path_down(host, node, path, true);
        self.control.set_path_down(node, host, path, both);
        let long = self.rng.hits(Rate::percent(20));
        self.pause(if long { 90_000_000 } else { 300_000 }).await;
        self.control.set_path_down(host, node, path, false);
        self.control.set_path_down(node, host, path, false);
    }

    /// Reads every block over both protocols.
    async fn audit(&self) {
        for protocol in [Protocol::Nvme, Protocol::Iscsi] {
            let host = Host::new(self.env.clone(), protocol, 0, Rc::clone(&self.volume));
            if within(&self.env, LIVENESS_TIMEOUT, host.audit()).await.is_none() {
                self.env.fail("liveness", "the audit did not finish after the network was healed");
            }
        }
    }

    async fn wait_until_idle(&self) {
        let idle = async {
            while let Some(left) = self.leaked() {
                self.env.note(left as u64, 0, 0);
                sleep(&self.env, Duration::from_secs(1)).await;
            }
        };
        if within(&self.env, LIVENESS_TIMEOUT, idle).await.is_none() && !self.half_open() {
            self.env.fail("leak", format!("{:?}", self.leaked()));
        }
    }

    /// Returns the number of connections, sessions and buffers that the idle node still holds, if any.
    fn leaked(&self) -> Option<usize> {
        let (node, all) = (self.service.node, Profile::fault_free().pool.limits.iter().sum::<usize>());
        let free = |reactor| self.control.env(node, reactor).buffers().free_count();
        let held: usize = (0..self.plan.reactors).map(|reactor| all - free(reactor)).sum();
        let busy: usize = self.reactors.iter().map(Reactor::busy).sum();
        Some(held + busy + self.control.connection_count(node)).filter(|&left| left > 0)
    }

    /// Returns true if an NVMe host without keep-alive may have vanished behind a partition. NVMe/TCP gives
    /// the target no way to notice that, and the network model has no TCP keep-alive.
    fn half_open(&self) -> bool {
        let marks = self.control.marks();
        marks.count("net: retransmission gave up") > 0 && marks.count("host: keep-alive disabled") > 0
    }
}
