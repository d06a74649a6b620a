//! A simulated cluster, and the ways to inspect and disturb it.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_api::{ExplanationView, Health, StatusView};
use ashlar_control::service::{Live, Scope, explanation_view, status_view};
use ashlar_env::timeout::within;
use ashlar_env::{Instant, Rng};
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{Control, DiskFaults, Failure, Profile, Report, Sim, SimEnv};
use ashlar_state::{Action, ApiError, Group, Name, NodeId, NodeRole, State};

use super::damage::Ledger;
use crate::host::{Disruption, Tolerance};
use crate::nodes::Planted;
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::{Machine, form_cluster};
use crate::nodes::operator::{Operator, Site};
use crate::nodes::plan::{GroupPlan, NodePlan};
use crate::nodes::tenant::{Clients, Tenant};

/// Time limit for any phase without faults.
pub const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the status waits for a quorum, as in the API server.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct Testbed {
    /// The environment of the operators, and of the hosts that audit.
    pub env: SimEnv,
    pub control: Control,
    pub machines: Vec<Rc<Machine>>,
    pub clients: Rc<Clients>,
    pub damage: Ledger,
    disk_faults: DiskFaults,
}

/// The directions in which a partition drops packets, as seen from the nodes that it cuts off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    Both,
    Inbound,
    Outbound,
}

/// Runs `scenario` on machines that have not been started. `test` is the name of the test that calls this.
pub fn simulate(
    test: &str,
    seed: u64,
    profile: &Profile,
    nodes: Vec<NodePlan>,
    planted: Planted,
    scenario: impl AsyncFnOnce(Testbed) + 'static,
) -> Result<Report, Failure> {
    let sim = Sim::with_bugs(seed, *profile, planted.world).reproduce_by(&format!(
        "ASHLAR_FIRST_SEED={{seed}} ASHLAR_SEEDS=1 cargo test -p ashlar-cluster-sim {test}"
    ));
    let (control, disk_faults) = (sim.control(), profile.disk);
    let _log = crate::log::attach(&control);
    sim.goal_on(sim.node("operator", 1), 0, move |env| async move {
        // Created first, so that the address of node N ends in N.
        let machine = |(number, plan)| Machine::new(&control, &format!("node{number}"), plan, planted);
        let machines = (1..).zip(nodes).map(machine).collect();
        let clients =
            Clients::new(["client1", "client2"].map(|name| control.env(control.node(name, 1), 0)).into());
        scenario(Testbed { env, control, machines, clients, damage: Ledger::default(), disk_faults }).await;
    });
    sim.run()
}

impl Machine {
    /// Returns what `ashlar status` shows on this node, or `None` if it is down or goes down.
    pub async fn status(&self) -> Option<StatusView> {
        let env = self.control_env()?;
        self.call(async move |control| {
            let barrier = within(&env, QUORUM_TIMEOUT, control.read_barrier()).await;
            let state = control.state();
            let live = control.live(&state, Scope::Summary).await;
            let live = Live { lacks_quorum: !matches!(barrier, Some(Ok(()))), ..live };
            status_view(&state, &live, control.cluster_status().await.ok().as_ref(), control.phase())
        })
        .await
    }

    /// Returns what `ashlar why` shows for `group` on this node, or `None` if the node is down or goes down.
    pub async fn why(&self, group: &Name) -> Option<ExplanationView> {
        let group = group.clone();
        self.call(async move |control| {
            let state = control.state();
            let live = control.live(&state, Scope::Summary).await;
            explanation_view(&state, &live, control.cluster_status().await.ok().as_ref(), &group)
        })
        .await
    }
}

impl Testbed {
    /// Moves the machines from index `at` to a second cluster.
    pub fn split_off(&mut self, at: usize) -> Self {
        let (env, control, clients) = (self.env.clone(), self.control.clone(), Rc::clone(&self.clients));
        Self {
            env,
            control,
            machines: self.machines.split_off(at),
            clients,
            damage: Ledger::default(),
            disk_faults: self.disk_faults,
        }
    }

    /// Forms the cluster and adds its devices. Returns the disk administrators of the storage nodes.
    pub async fn form(&self) -> Vec<DiskAdmin> {
        self.form_with(form_cluster(&self.env, &self.members())).await
    }

    /// Like [`Self::form`], but `joining` starts the nodes and lets them join.
    pub async fn form_with(&self, joining: impl Future<Output = ()>) -> Vec<DiskAdmin> {
        let mut admins: Vec<_> =
            self.with_role(NodeRole::Storage).iter().map(|it| self.disk_admin(it)).collect();
        let form = async {
            joining.await;
            join_all(admins.iter_mut().map(DiskAdmin::add_initial_devices)).await;
            while self.voters().await.map(|voters| voters.len()) != Some(self.planned_voters()) {
                self.sleep(POLL_INTERVAL).await;
            }
            // A bootstrap node without a master key adopts that of the other nodes.
            for machine in self.members().iter().filter(|_| self.has_master_keys()) {
                self.wait_until(|| {
                    machine.state().is_some_and(|state| state.master_keys().current().is_some())
                })
                .await;
            }
        };
        self.in_time("forming the cluster", form).await;
        admins
    }

    pub fn has_master_keys(&self) -> bool {
        self.machines.iter().any(|machine| machine.plan.master_key.is_some())
    }

    pub fn disk_admin(&self, machine: &Rc<Machine>) -> DiskAdmin {
        let operator = Operator::new(self.env.clone(), Site::Node(Rc::clone(machine)));
        DiskAdmin::new(self.control.clone(), operator, self.disk_faults)
    }

    /// Returns the number of voters that the cluster chooses.
    pub fn planned_voters(&self) -> usize {
        ((self.with_role(NodeRole::Control).len() - 1) | 1).min(5)
    }

    /// Returns the voters, as the first node that is ready sees them.
    pub async fn voters(&self) -> Option<Vec<Rc<Machine>>> {
        let machine = self.machines.iter().find(|machine| machine.is_member() && machine.is_ready())?;
        let status = machine.call(async |control| control.cluster_status().await).await?.ok()?;
        status.members.iter().filter(|(_, it)| it.is_voter).map(|(node, _)| self.machine_of(*node)).collect()
    }

    /// Returns a tenant of a group, whose commands go through any node.
    pub fn tenant(&self, name: &str, plan: GroupPlan, tolerance: Tolerance) -> Tenant {
        let operator = Operator::new(self.env.clone(), Site::Cluster(self.machines.clone()));
        Tenant::new(operator, Rc::clone(&self.clients), name, plan, tolerance)
    }

    /// Returns the machines that have joined, and have been neither lost nor removed.
    pub fn members(&self) -> Vec<Rc<Machine>> {
        self.machines.iter().filter(|machine| machine.is_member()).cloned().collect()
    }

    pub fn with_role(&self, role: NodeRole) -> Vec<Rc<Machine>> {
        self.members().into_iter().filter(|machine| machine.plan.roles.contains(&role)).collect()
    }

    /// Returns one of `candidates`, unless there is none.
    pub fn choose<T>(&self, candidates: impl IntoIterator<Item = T>) -> Option<T> {
        let mut candidates: Vec<T> = candidates.into_iter().collect();
        let count = candidates.len() as u64;
        (count > 0).then(|| candidates.swap_remove(self.env.random_below(count) as usize))
    }

    /// Returns the most recent control state of any running node.
    pub fn state(&self) -> Option<Arc<State>> {
        self.machines.iter().filter_map(|machine| machine.state()).max_by_key(|state| state.applied())
    }

    pub fn group(&self, name: &Name) -> Option<Group> {
        self.state()?.catalog().groups().get(name).cloned()
    }

    pub fn machine_of(&self, node: NodeId) -> Option<Rc<Machine>> {
        let name = self.state()?.membership().node_name(node);
        self.machines.iter().find(|machine| machine.name.as_str() == name).cloned()
    }

    pub fn owner_of(&self, group: &Name) -> Option<Rc<Machine>> {
        self.machine_of(self.group(group)?.owner)
    }

    /// Returns the Raft leader, as any node that is ready sees it.
    pub async fn leader(&self) -> Option<Rc<Machine>> {
        let machine = self.any_ready()?;
        let status = machine.call(async |control| control.cluster_status().await);
        self.machine_of(within(&self.env, POLL_INTERVAL, status).await??.ok()?.leader?)
    }

    pub fn any_ready(&self) -> Option<&Rc<Machine>> {
        self.choose(self.machines.iter().filter(|machine| machine.is_member() && machine.is_ready()))
    }

    /// Submits `action` once, through any node. Returns `None` if that node is down or goes down.
    ///
    /// The action has an actor, as every request to the API has. The control plane would otherwise take it for a step of
    /// one of the cluster's own tasks, which it neither logs nor submits again after a move of the group.
    pub async fn submit(&self, action: Action) -> Option<Result<(), ApiError>> {
        let machine = self.any_ready()?;
        machine.log(action.describe());
        let actor = Name::parse("admin").expect("a valid name");
        let result =
            machine.call(async |control| control.acting_as(actor).submit(action).await.map(drop)).await;
        machine
            .log(format_args!("result: {:?}", result.as_ref().map(|it| it.as_ref().map_err(|it| &it.cause))));
        result
    }

    /// Returns why `ashlar status` on any node does not report that the cluster is healthy.
    pub async fn problem(&self) -> Option<String> {
        if let Some(machine) = self.machines.iter().find(|machine| machine.is_member() && !machine.is_ready())
        {
            return Some(format!("{} is not ready", machine.name));
        }
        let Some(status) = self.any_ready()?.status().await else { return Some("a node went down".into()) };
        let findings = status.findings.iter().map(ToString::to_string);
        (status.health != Health::Ok).then(|| findings.collect::<Vec<_>>().join("\n"))
    }

    /// Waits until the cluster reports that it is healthy, and fails the run if that takes too long.
    pub async fn await_health(&self) {
        let deadline = self.now().plus(SERVICE_TIMEOUT);
        while let Some(problem) = self.problem().await {
            if self.now() > deadline {
                self.env.fail("liveness", format!("the cluster does not become healthy: {problem}"));
            }
            self.sleep(3 * POLL_INTERVAL).await;
        }
    }

    /// Records a fault, during which hosts may get path errors.
    pub fn disrupt(&self) -> Disruption {
        self.clients.disruptions.begin(&self.env)
    }

    /// Cuts `inside` off from the other nodes, or heals that partition. Hosts still reach all nodes.
    pub fn set_cut(&self, inside: &[Rc<Machine>], cut: Option<Cut>) {
        for machine in inside {
            machine.log(format_args!("partition: {cut:?}"));
            for other in self.machines.iter().filter(|other| inside.iter().all(|it| it.id != other.id)) {
                self.control.set_path_down(
                    other.id,
                    machine.id,
                    None,
                    cut.is_some_and(|it| it != Cut::Outbound),
                );
                self.control.set_path_down(
                    machine.id,
                    other.id,
                    None,
                    cut.is_some_and(|it| it != Cut::Inbound),
                );
            }
        }
    }

    /// Suspends the process on `machine`, and returns at once.
    pub fn pause(&self, machine: &Machine, time: Duration) {
        machine.log(format_args!("pause for {time:?}"));
        self.control.pause(machine.id, time);
    }

    /// Returns the true time.
    pub fn now(&self) -> Instant {
        self.env.true_time()
    }

    pub async fn sleep(&self, time: Duration) {
        sleep(&self.env, time).await;
    }

    /// Sleeps for a random time below `max`.
    pub async fn sleep_below(&self, max: Duration) {
        self.sleep(Duration::from_micros(self.env.random_below(max.as_micros() as u64))).await;
    }

    pub async fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        while !condition() {
            self.sleep(POLL_INTERVAL / 5).await;
        }
    }

    /// Runs `work`, and fails the run if it takes longer than [`SERVICE_TIMEOUT`].
    pub async fn in_time<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        tracing::info!("{what}");
        if let Some(output) = within(&self.env, SERVICE_TIMEOUT, work).await {
            return output;
        }
        let problem = within(&self.env, SERVICE_TIMEOUT, self.problem()).await.flatten();
        self.fail("liveness", format!("{what} took more than {SERVICE_TIMEOUT:?}; status: {problem:?}")).await
    }

    /// Fails the run, which ends before this returns.
    pub async fn fail<T>(&self, check: &str, message: impl Into<String>) -> T {
        self.env.fail(check, message);
        std::future::pending().await
    }
}
