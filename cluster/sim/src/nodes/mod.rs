//! The nodes scenario: whole nodes on a simulated platform.
//!
//! 1. **Safety.** Tenants change their volume groups while hosts issue I/O. Meanwhile the nemesis injects
//!    process and network faults, and each node's disk administrator injects and repairs disk faults.
//! 2. **Liveness.** Once the faults have stopped, all that work must finish, and every volume must serve
//!    writes and reads.
//! 3. **Audit.** All nodes lose power and restart. The control state, all volumes and all snapshots are
//!    checked, and the nodes verify their own data.

pub(crate) mod disks;
pub(crate) mod keys;
pub(crate) mod machine;
mod nemesis;
pub(crate) mod operator;
pub(crate) mod plan;
mod platform;
pub(crate) mod tenant;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{Control, Crash, DiskFaults, Failure, Prng, Profile, Report, Sim, SimEnv};
use futures_lite::future::{or, zip};

use crate::host::Tolerance;
use disks::DiskAdmin;
use machine::{Machine, form_cluster};
use nemesis::Nemesis;
use operator::{Operator, Site};
pub use plan::MARKS;
use plan::Plan;
use tenant::{Clients, Tenant};

/// Time limit for the work that remains when the nemesis stops, which includes disk faults and their repair.
const WORK_TIMEOUT: Duration = Duration::from_secs(600);
/// Time limit for each later phase. There are no faults by then, apart from the profile's slow disk
/// operations.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);

/// Deliberate bugs that the scenario must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Planted {
    /// Bugs in the simulated disks and network.
    pub world: ashlar_sim::Planted,
    /// Bugs in the storage engine.
    pub engine: ashlar_engine::lane::Planted,
    /// Bugs in the log of a lane.
    pub log: ashlar_engine::log::Planted,
    /// Bugs in the node.
    pub node: ashlar_node::Planted,
    /// The control store acknowledges a command before it is durable.
    pub control_store_syncs_late: bool,
}

/// Runs one seed, with the `planted` bugs enabled.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64, planted: Planted) -> Result<Report, Failure> {
    let mut rng = Prng::split(seed, "plan", 0);
    let plan = Plan::random(seed, &mut rng);
    let mut profile = Profile::swarm(seed);
    // Each connection holds buffers for its lifetime, so a pool that is too small makes no progress.
    profile.pool = Profile::fault_free().pool;
    // The targets scenario covers tiny windows, which take many steps per byte.
    profile.net.window_bytes = profile.net.window_bytes.max(4096);
    tracing::info!(seed, ?plan, ?profile);
    let sim = Sim::with_bugs(seed, profile, planted.world).reproduce_by(
        "ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test -p ashlar-cluster-sim nodes::nodes",
    );
    let control = sim.control();
    let _log = crate::log::attach(&control);
    sim.goal_on(sim.node("operator", 1), 0, |env| async move {
        Scenario::new(env, control, &plan, profile.disk, planted).run(rng, &plan).await;
    });
    sim.run()
}

struct Scenario {
    env: SimEnv,
    control: Control,
    clients: Rc<Clients>,
    operators: Vec<Rc<Operator>>,
    /// The disk administrator and the tenants of each node.
    users: Vec<(DiskAdmin, Vec<Tenant>)>,
}

impl Scenario {
    fn new(env: SimEnv, control: Control, plan: &Plan, disk_faults: DiskFaults, planted: Planted) -> Self {
        let clients =
            Clients::new(["client1", "client2"].map(|name| control.env(control.node(name, 1), 0)).into());
        // In a cluster, a write fails with a path error if its session cannot be confirmed in time.
        let path_errors = plan.nodes.len() > 1;
        // A node that has lost its lease reopens its groups, and resends the writes that were in flight.
        let tolerance = Tolerance { path_errors, resent_writes: path_errors, stale_reads: false };
        let (mut operators, mut users) = (Vec::new(), Vec::new());
        let is_tour = plan.opening.is_some_and(|it| it.disk_events.is_empty());
        for (number, plan) in (1..).zip(&plan.nodes) {
            let machine = Machine::new(&control, &format!("node{number}"), plan.clone(), planted);
            let operator = Operator::new(env.clone(), Site::Node(machine));
            let tenants = (1..).zip(&plan.groups).map(|(index, group)| {
                Tenant::new(
                    Rc::clone(&operator),
                    Rc::clone(&clients),
                    &format!("n{number}g{index}"),
                    *group,
                    tolerance,
                )
                .with_tour(is_tour)
            });
            users.push((
                DiskAdmin::new(control.clone(), Rc::clone(&operator), disk_faults),
                tenants.collect(),
            ));
            operators.push(operator);
        }
        Self { env, control, clients, operators, users }
    }

    async fn run(mut self, rng: Prng, plan: &Plan) {
        let machines: Vec<_> = self.operators.iter().map(|operator| Rc::clone(operator.machine())).collect();
        self.in_time("forming the cluster", form_cluster(&self.env, &machines)).await;
        self.work_under_faults(rng, plan).await;
        self.in_time("writing and reading after the faults", join_all(self.tenants().map(Tenant::probe)))
            .await;
        for operator in &self.operators {
            operator.verify_refusals().await;
        }
        for operator in &self.operators {
            let _disruption = self.clients.disruptions.begin(&self.env);
            operator.machine().crash(Crash::Power);
            operator.machine().start();
        }
        self.in_time("reading after a cold start", join_all(self.tenants().map(Tenant::audit))).await;
        self.operators.iter().for_each(|operator| operator.verify());
        let mut users = std::mem::take(&mut self.users);
        let tenants = users.iter_mut().flat_map(|(_, tenants)| tenants);
        self.in_time("reading the snapshots", join_all(tenants.map(Tenant::audit_snapshots))).await;
        self.in_time("the integrity check", join_all(users.iter_mut().map(|(admin, _)| admin.check()))).await;
    }

    fn tenants(&self) -> impl Iterator<Item = &Tenant> {
        self.users.iter().flat_map(|(_, tenants)| tenants)
    }

    async fn work_under_faults(&mut self, rng: Prng, plan: &Plan) {
        let (faults, disk_events) = plan.opening.map(|it| (it.faults, it.disk_events)).unwrap_or_default();
        let nemesis = Nemesis {
            env: self.env.clone(),
            control: self.control.clone(),
            rng,
            operators: self.operators.clone(),
            clients: self.clients.envs.iter().map(SimEnv::node).collect(),
        };
        let is_done = Cell::new(false);
        let work = join_all(self.users.iter_mut().map(async |(admin, tenants)| {
            admin.add_initial_devices().await;
            zip(admin.run(disk_events), join_all(tenants.iter_mut().map(Tenant::run))).await;
        }));
        let work = async {
            work.await;
            is_done.set(true);
            std::future::pending().await
        };
        let supervise = async {
            let disruption = self.clients.disruptions.begin(&self.env);
            nemesis.run(faults, plan.faults, &is_done).await;
            drop(disruption);
            let finished = async {
                while !is_done.get() {
                    sleep(&self.env, Duration::from_millis(500)).await;
                }
            };
            within(&self.env, WORK_TIMEOUT, finished).await;
        };
        or(work, supervise).await;
        if !is_done.get() {
            let commands: Vec<_> = self.operators.iter().flat_map(|operator| operator.pending()).collect();
            let disks: Vec<_> = self.users.iter().map(|(admin, _)| admin.problem()).collect();
            let message = format!("work remains after the faults; commands: {commands:?}; disks: {disks:?}");
            self.env.fail("liveness", message);
        }
    }

    async fn in_time(&self, what: &str, work: impl Future) {
        if within(&self.env, SERVICE_TIMEOUT, work).await.is_none() {
            self.env.fail("liveness", format!("{what} took more than {SERVICE_TIMEOUT:?}"));
        }
    }
}
