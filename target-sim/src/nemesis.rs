//! One simulation run. Hosts issue I/O while the nemesis crashes, pauses and partitions their node. The
//! nemesis then heals the network, audits all blocks and checks for leaks.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_sim::conformance::{sleep, within};
use ashlar_sim::{Control, Crash, Failure, NodeId, Planted, Prng, Profile, Rate, Report, Sim, SimEnv};

use crate::node::{Reactor, Service};
use crate::plan::{Plan, Run};
use crate::{iscsi, nvme};

/// Time limit for each phase after the network heals. It must exceed the 10 minutes of silence after which a
/// target drops a vanished host.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1200);

/// Runs one seed, with the `planted` bugs enabled in the simulated disk and network.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64, planted: Planted) -> Result<Report, Failure> {
    let mut rng = Prng::split(seed, "plan", 0);
    let plan = Plan::random(&mut rng);
    let mut profile = Profile::swarm(seed);
    // Each connection holds buffers for its lifetime, so a pool that is too small makes no progress.
    profile.pool = Profile::fault_free().pool;
    let sim = Sim::with_bugs(seed, profile, planted).reproduce_by(
        "ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test --profile sim -p ashlar-target-sim",
    );
    let service = Service {
        node: sim.node("node", plan.reactors),
        disk: sim.disk("disk", plan.disk()),
        block: plan.block(),
        home: plan.home,
    };
    let run = Rc::new(Run::new(plan));
    let nemesis = sim.node("nemesis", 1);
    let reactors = service.start(&sim, 0);
    // Host numbers identify the writers in the checker.
    for number in 1..=plan.nvme_hosts as u32 {
        let (host, run) = (sim.node(&format!("nvme host {number}"), 1), Rc::clone(&run));
        sim.spawn_on(host, 0, move |env| nvme_host(env, &run, number, service.node).work());
    }
    for number in 101..=100 + plan.iscsi_hosts as u32 {
        let (host, run) = (sim.node(&format!("iscsi host {number}"), 1), Rc::clone(&run));
        sim.spawn_on(host, 0, move |env| iscsi_host(env, &run, number, service.node).work());
    }
    let control = sim.control();
    sim.goal_on(nemesis, 0, |env| {
        Nemesis { env, control, rng, service, run, reactors, restarts: 0 }.inject_faults()
    });
    sim.run()
}

fn paths(node: NodeId, port: u16) -> [SocketAddr; 2] {
    [0, 1].map(|path| SocketAddr::new(node.ip(path), port))
}

fn nvme_host(env: SimEnv, run: &Rc<Run>, number: u32, node: NodeId) -> nvme::host::Host {
    nvme::host::Host::new(env, Rc::clone(run), number, paths(node, nvme::PORT))
}

fn iscsi_host(env: SimEnv, run: &Rc<Run>, number: u32, node: NodeId) -> iscsi::host::Host {
    iscsi::host::Host::new(env, Rc::clone(run), number, paths(node, iscsi::PORT))
}

struct Nemesis {
    env: SimEnv,
    control: Control,
    rng: Prng,
    service: Service,
    run: Rc<Run>,
    /// The targets of the node's current incarnation.
    reactors: Vec<Reactor>,
    /// Number of times the node has restarted.
    restarts: u64,
}

impl Nemesis {
    async fn inject_faults(mut self) {
        while self.run.hosts_left.get() > 0 {
            self.pause(60_000).await;
            match self.rng.below(16) {
                0..2 if self.restarts < self.run.plan.crashes => self.crash_and_restart().await,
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

    async fn crash_and_restart(&mut self) {
        let how = if self.rng.hits(Rate::percent(60)) { Crash::Power } else { Crash::Process };
        self.reactors.clear();
        self.control.crash(self.service.node, how);
        match how {
            Crash::Process => {
                self.control.marks().hit("node: process crash");
                self.run.checker.borrow_mut().process_died();
            }
            Crash::Power => {
                self.control.marks().hit("node: power failure");
                self.run.checker.borrow_mut().power_failed();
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
        let paths = paths(self.service.node, iscsi::PORT);
        let listen = paths.get(self.rng.below(3) as usize).copied().into_iter().collect();
        self.reactors.iter().for_each(|reactor| reactor.advertise_at(&listen));
    }

    /// Temporarily cuts one network path of a host, in one or both directions.
    async fn partition_host(&mut self) {
        // Host node IDs follow those of the target node and the nemesis.
        let host = NodeId(2 + self.rng.below(self.run.plan.hosts()) as u16);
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
        let by_nvme = nvme_host(self.env.clone(), &self.run, 0, self.service.node).audit();
        let by_iscsi = iscsi_host(self.env.clone(), &self.run, 100, self.service.node).audit();
        for ended in [
            within(&self.env, LIVENESS_TIMEOUT, by_nvme).await,
            within(&self.env, LIVENESS_TIMEOUT, by_iscsi).await,
        ] {
            if ended.is_none() {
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
        let held: usize = (0..self.run.plan.reactors).map(|reactor| all - free(reactor)).sum();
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
