//! The targets scenario: both targets serve pass-through volumes on several reactors, without a control
//! plane or the engine.
//!
//! Thorough hosts issue I/O while the nemesis crashes, pauses and partitions the node, and kills hosts. The
//! nemesis then ends all faults, audits all blocks and checks for leaks. A seed has hosts of one or both
//! protocols. Unlike a log-structured volume, these may have a volatile cache, so flush and FUA are checked too.

mod plan;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_iscsi::view::Access;
use ashlar_sim::check::volume::VolumeChecker;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, Crash, DiskFaults, Failure, NodeId, Planted, Prng, Rate, Report, Sim, SimEnv};

use crate::bugs::Bug;
use crate::host::thorough::{MEDIA_ERROR, Namespace, Target};
use crate::host::{Export, Host, ISCSI_PORT, Path, Protocol, Volume};
use crate::node::{DiskVolume, Instance, SUBSYSTEMS, Service, TARGETS};
pub use plan::{MARKS, RARE_MARKS, RDMA_MARKS};
use plan::{PRIVATE_BLOCKS, Plan, VolumePlan};

/// Time limit for each phase after the faults. It must exceed the 10 minutes of silence after which the iSCSI
/// target drops a vanished host.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1200);
/// Time after which a node that has only NVMe hosts must be idle: more than twice their longest keep-alive timeout.
const NVME_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The faults end after this many turns of the nemesis, even if hosts are still working.
const TURNS_MAX: u64 = 400;

/// Runs one seed, with the `planted` bugs in the simulated disk and network, and `bug` in the volumes.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64, planted: Planted, bug: Option<Bug>) -> Result<Report, Failure> {
    let mut rng = Prng::split(seed, "plan", 0);
    let plan = Plan::random(seed, &mut rng);
    let sim = Sim::with_bugs(seed, plan.profile, planted)
        .reproduce_by("ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test -p ashlar-target-sim hosts_of");
    run_plan(&sim, plan, rng, bug)
}

/// Runs one seed with only NVMe hosts, which use RDMA for most of their controllers.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run_over_rdma(seed: u64) -> Result<Report, Failure> {
    let mut rng = Prng::split(seed, "plan", 0);
    let plan = Plan::random(seed, &mut rng);
    let plan =
        Plan { offers_rdma: true, nvme_hosts: plan.nvme_hosts + plan.iscsi_hosts, iscsi_hosts: 0, ..plan };
    let sim = Sim::new(seed, plan.profile)
        .reproduce_by("ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test -p ashlar-target-sim rdma_hosts");
    run_plan(&sim, plan, rng, None)
}

fn run_plan(sim: &Sim, plan: Plan, rng: Prng, bug: Option<Bug>) -> Result<Report, Failure> {
    let on_disk = |(number, it): (usize, &VolumePlan)| DiskVolume {
        disk: sim.disk(&format!("disk {number}"), it.disk),
        block: it.block,
        home: it.home,
    };
    let service = Service {
        node: sim.node("node", plan.reactors),
        volumes: plan.volumes.iter().enumerate().map(on_disk).collect(),
        targets: plan.targets.clone(),
        limits: Default::default(),
        access: Access::any_host(),
        bug,
    };
    let namespaces: Vec<_> =
        plan.volumes.iter().zip(1..).map(|(it, id)| model(it, id, service.node)).collect();
    let target = |(number, indexes): (usize, &BTreeMap<u32, usize>)| Target {
        nqn: SUBSYSTEMS[number],
        iqn: TARGETS[number],
        namespaces: indexes.iter().map(|(&nsid, &at)| (nsid, Rc::clone(&namespaces[at]))).collect(),
        has_media_errors: plan.has_media_errors,
        offers_rdma: plan.offers_rdma,
        transfer_bytes_max: if plan.profile.net.window_bytes < 16 << 10 { 16 << 10 } else { 128 << 10 },
        is_calm: Cell::new(false),
    };
    let targets = plan.targets.iter().enumerate().map(target).map(Rc::new).collect();
    let (instance, control) = (Some(start(&service, &plan, sim, 0)), sim.control());
    sim.goal_on(sim.node("nemesis", 1), 0, |env| {
        let workers = Vec::new();
        Nemesis { env, control, rng, plan, service, instance, namespaces, targets, workers, restarts: 0 }
            .run()
    });
    sim.run()
}

fn start(service: &Service, plan: &Plan, control: &Control, incarnation: u64) -> Instance {
    let mut instance = service.start(control, incarnation);
    if plan.offers_rdma {
        instance.listen_rdma();
    }
    instance
}

/// Returns the hosts' model of a volume. Each host has the names from its own target.
fn model(plan: &VolumePlan, id: u64, node: NodeId) -> Rc<Namespace> {
    let export =
        Export { nqn: String::new(), iqn: String::new(), nsid: 0, paths: Path::all_to(node).to_vec() };
    let (block_bytes, has_cache, shared) = (plan.block.bytes(), plan.disk.volatile_cache, plan.shared_blocks);
    let checker = VolumeChecker::new(id, block_bytes, has_cache);
    let volume = Volume::new(export, block_bytes, has_cache, checker, std::iter::once(0..shared).collect());
    Rc::new(Namespace::new(volume, shared..shared + PRIVATE_BLOCKS))
}

/// A host on a machine of its own.
struct Worker {
    node: NodeId,
    host: Rc<Host>,
    is_done: Rc<Cell<bool>>,
}

struct Nemesis {
    env: SimEnv,
    control: Control,
    rng: Prng,
    plan: Plan,
    service: Service,
    /// `None` while the node is down.
    instance: Option<Instance>,
    namespaces: Vec<Rc<Namespace>>,
    targets: Vec<Rc<Target>>,
    workers: Vec<Worker>,
    /// Number of times the node has restarted.
    restarts: u64,
}

impl Nemesis {
    async fn run(mut self) {
        for index in 0..self.plan.nvme_hosts + self.plan.iscsi_hosts {
            let node = self.control.node(&format!("host {}", index + 1), 1);
            let worker = self.start_host(node, index, self.plan.commands);
            self.workers.push(worker);
        }
        for how in self.plan.opening {
            within(&self.env, LIVENESS_TIMEOUT, self.namespaces[0].volume.commands.wait(50)).await;
            self.crash_and_restart(*how).await;
            self.move_targets();
        }
        self.inject_faults().await;
        self.heal().await;
        self.audit("after the hosts stopped").await;
        let how = self.random_crash();
        self.crash_and_restart(how).await;
        self.audit("after a cold restart").await;
    }

    fn instance(&self) -> &Instance {
        self.instance.as_ref().expect("the node is up")
    }

    fn start_host(&mut self, node: NodeId, index: u64, commands: u64) -> Worker {
        let protocol = if index < self.plan.nvme_hosts { Protocol::Nvme } else { Protocol::Iscsi };
        let target = &self.targets[self.rng.index(self.targets.len())];
        let nsid = *target.namespaces.keys().nth(self.rng.index(target.namespaces.len())).expect("in range");
        let host = Host::thorough(&self.control.env(node, 0), protocol, index as u32 + 1, target, nsid);
        host.commands_left().set(commands);
        let worker = Worker { node, host: Rc::new(host), is_done: Rc::default() };
        let (host, is_done) = (Rc::clone(&worker.host), Rc::clone(&worker.is_done));
        self.control.spawn_on(node, 0, move |_| async move {
            host.work(host.commands_left().get()).await;
            is_done.set(true);
        });
        worker
    }

    fn are_hosts_done(&self) -> bool {
        self.workers.iter().all(|worker| worker.is_done.get())
    }

    async fn inject_faults(&mut self) {
        let mut media_errors = 0;
        for _ in 0..TURNS_MAX {
            self.pause(60_000).await;
            self.observe();
            match self.rng.below(20) {
                _ if self.are_hosts_done() => break,
                0..3 if self.restarts < self.plan.crashes => {
                    // A crash shortly after a command is the most likely to expose a bug.
                    let volume = &self.namespaces[self.rng.index(self.namespaces.len())].volume;
                    within(&self.env, Duration::from_millis(30), volume.commands.wait(1)).await;
                    self.pause(2_000).await;
                    let how = self.random_crash();
                    self.crash_and_restart(how).await;
                }
                3 => {
                    self.control.marks().hit("node: paused");
                    self.control.pause(self.service.node, Duration::from_micros(self.rng.tail(500_000)));
                }
                4 | 5 => self.partition_host().await,
                6 => self.move_targets(),
                7 => self.control.reset_connections(self.service.node),
                8 => self.kill_host().await,
                // A disk that has failed a write rejects all others until it is opened again.
                _ if self.control.marks().count(MEDIA_ERROR) > media_errors + 20 => {
                    media_errors = self.control.marks().count(MEDIA_ERROR);
                    self.crash_and_restart(Crash::Process).await;
                }
                _ => {}
            }
        }
    }

    /// Fences all unanswered writes if the targets have no connection, because none can take effect after that.
    fn observe(&self) {
        if self.instance().has_replaced_controller() {
            self.control.marks().hit("node: a host has reconnected before its old controller ended");
        }
        if self.instance().connections() > 0 {
            return;
        }
        for namespace in &self.namespaces {
            let mut checker = namespace.volume.checker();
            let outstanding = checker.checker().outstanding();
            checker.process_died();
            if checker.checker().outstanding() < outstanding {
                self.control.marks().hit("node: all connections ended while commands were in doubt");
            }
        }
    }

    async fn pause(&mut self, scale_us: u64) {
        sleep(&self.env, Duration::from_micros(self.rng.tail(scale_us))).await;
    }

    fn random_crash(&mut self) -> Crash {
        if self.rng.hits(Rate::percent(60)) { Crash::Power } else { Crash::Process }
    }

    async fn crash_and_restart(&mut self, how: Crash) {
        self.instance = None;
        self.control.crash(self.service.node, how);
        self.control.marks().hit(if how == Crash::Power {
            "node: power failure"
        } else {
            "node: process crash"
        });
        self.namespaces.iter().for_each(|namespace| namespace.record_crash(how));
        self.pause(2_000_000).await;
        self.control.restart(self.service.node);
        self.restarts += 1;
        self.instance = Some(start(&self.service, &self.plan, &self.control, self.restarts));
    }

    /// Restricts the iSCSI targets to one of the node's two addresses, which redirects hosts, or lifts the
    /// restriction.
    fn move_targets(&mut self) {
        let paths = [0, 1].map(|network| SocketAddr::new(self.service.node.ip(network), ISCSI_PORT));
        let mut targets = self.service.iscsi_targets(self.instance());
        for target in targets.targets.values_mut() {
            target.listen.extend(paths.get(self.rng.index(3)));
        }
        self.instance().set_iscsi_targets(targets);
    }

    /// Temporarily cuts one or both network paths of a host, in one or both directions.
    async fn partition_host(&mut self) {
        self.control.marks().hit("node: partitioned");
        let (host, node) = (self.workers[self.rng.index(self.workers.len())].node, self.service.node);
        let path = [None, Some(0), Some(1)][self.rng.index(3)];
        self.control.set_path_down(host, node, path, true);
        self.control.set_path_down(node, host, path, self.rng.hits(Rate::percent(50)));
        let long = self.rng.hits(Rate::percent(20));
        self.pause(if long { 90_000_000 } else { 300_000 }).await;
        self.control.set_path_down(host, node, path, false);
        self.control.set_path_down(node, host, path, false);
    }

    /// Crashes a host. After its restart, it knows nothing of its earlier commands.
    async fn kill_host(&mut self) {
        let index = self.rng.index(self.workers.len());
        let (node, how) = (self.workers[index].node, self.random_crash());
        if self.workers[index].is_done.get() {
            return;
        }
        self.control.marks().hit("host: died");
        self.control.crash(node, how);
        self.pause(2_000_000).await;
        self.control.restart(node);
        let commands = self.workers[index].host.commands_left().get();
        self.workers[index] = self.start_host(node, index as u64, commands);
    }

    /// Ends all faults, and waits until the hosts have finished a few more commands.
    async fn heal(&mut self) {
        self.control.heal_network();
        self.targets.iter().for_each(|target| target.is_calm.set(true));
        self.workers.iter().for_each(|worker| worker.host.commands_left().update(|left| left.min(8)));
        let finished = async {
            while !self.are_hosts_done() {
                sleep(&self.env, Duration::from_millis(100)).await;
            }
        };
        if within(&self.env, LIVENESS_TIMEOUT, finished).await.is_none() {
            self.env.fail("liveness", "commands still hang after the faults have ended");
        }
        for (volume, namespace) in self.service.volumes.iter().zip(&self.namespaces) {
            let faults = DiskFaults { latent_read_error: Rate::NEVER, ..self.plan.profile.disk };
            self.control.set_disk_faults(volume.disk, Some(faults));
            namespace.volume.add_extent(namespace.private.clone());
        }
    }

    /// Reads every block of every volume over both protocols, and checks for leaks before and afterwards.
    async fn audit(&self, when: &str) {
        self.await_idle(when).await;
        self.observe();
        self.service.volumes.iter().for_each(|volume| self.control.heal_disk(volume.disk));
        let protocols = [Some(Protocol::Nvme), self.plan.can_serve_iscsi().then_some(Protocol::Iscsi)];
        for volume in 0..self.namespaces.len() {
            let exported = self.targets.iter().zip(&self.plan.targets).find_map(|(target, indexes)| {
                indexes.iter().find(|(_, at)| **at == volume).map(|(&nsid, _)| (target, nsid))
            });
            let (target, nsid) = exported.expect("every volume is in a target");
            for protocol in protocols.into_iter().flatten() {
                let host = Host::thorough(&self.env, protocol, 0, target, nsid);
                if within(&self.env, LIVENESS_TIMEOUT, host.audit()).await.is_none() {
                    self.env.fail("liveness", format!("the audit did not finish {when}"));
                }
            }
        }
        self.await_idle(when).await;
    }

    async fn await_idle(&self, when: &str) {
        let timeout = if self.plan.iscsi_hosts == 0 { NVME_IDLE_TIMEOUT } else { LIVENESS_TIMEOUT };
        let idle = || async {
            while !self.instance().held(&self.control).is_empty() {
                sleep(&self.env, Duration::from_secs(1)).await;
            }
        };
        if within(&self.env, timeout, idle()).await.is_none() && self.may_be_half_open() {
            self.control.reset_connections(self.service.node);
            within(&self.env, timeout, idle()).await;
        }
        let held = self.instance().held(&self.control);
        if !held.is_empty() {
            self.env.fail("leak", format!("{held:?} {when}"));
        }
    }

    /// Returns true if an NVMe host without keep-alive may have vanished. NVMe/TCP gives the target no way to
    /// notice that, and the network model has no TCP keep-alive.
    fn may_be_half_open(&self) -> bool {
        let count = |mark| self.control.marks().count(mark);
        count("host: keep-alive disabled") > 0
            && count("net: retransmission gave up") + count("host: died") > 0
    }
}
