//! The cluster scenario: groups that are replicated across 3 or 5 nodes, and hosts on all gateways.
//!
//! 1. **Safety.** Tenants change their groups through any node while hosts issue I/O and compete for a
//!    reservation. The administrator moves groups, changes replica counts and repairs disk faults. The nemesis
//!    injects process, clock and network faults.
//! 2. **Liveness.** Once the faults have stopped, all that work must finish, every volume must serve writes and
//!    reads, and the cluster must report that it is healthy.
//! 3. **Audit.** The snapshots and the control state are checked, and the nodes verify their own data. Then all
//!    nodes lose power, and as many as the groups tolerate never return. The others must serve all data.
//!
//! [`directed`] has scripted runs that measure how long a fault interrupts I/O, and [`races`] has others that
//! force rare interleavings. [`lifecycle`] and [`stores`] cover planned changes, and [`healing`] changes of
//! the nodes. [`clones`] adds clones in any group, and [`dedup`] a dedup domain. [`sites`] has two clusters.
//! [`encryption`] adds encrypted groups and faults of the master keys. [`recovery`] destroys data directories.
//! [`damage`] corrupts the disks in all runs with faults. [`locality`] has groups follow declared hosts.

pub(crate) mod admin;
pub mod classes;
pub mod clones;
pub mod damage;
pub mod dedup;
pub mod directed;
pub mod encryption;
pub mod healing;
pub mod layouts;
pub mod lifecycle;
pub mod locality;
pub mod many_groups;
pub mod many_nodes;
pub mod many_volumes;
pub mod messages;
pub(crate) mod nemesis;
pub mod partial;
pub mod paths;
mod plan;
mod probe;
pub mod races;
pub mod recovery;
pub mod refusals;
pub mod remedies;
mod reservations;
pub mod sites;
pub mod stores;
mod testbed;
pub mod transfer;
pub mod vhost;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskFaults, Failure, Rate, Report};
use ashlar_state::{FailureDomain, NodeRole};
use futures_lite::future::{or, zip};

use crate::agenda::row_of;
use crate::host::{Disruption, Tolerance};
use crate::nodes::Planted;
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::Machine;
use crate::nodes::tenant::Tenant;
use nemesis::{Fault, Nemesis};
pub use plan::MARKS;
use plan::{Agenda, Plan};
use reservations::Contest;
use testbed::{Testbed, simulate};

/// Time limit for the work that remains when the nemesis stops, which includes disk faults and their repair.
const WORK_TIMEOUT: Duration = Duration::from_secs(200);

/// Runs one seed, with the `planted` bugs enabled.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64, planted: Planted) -> Result<Report, Failure> {
    run_plan("random_faults", seed, Plan::with_opening(seed), planted)
}

/// Runs one seed without faults. Hosts then accept no error.
///
/// # Errors
/// Returns the first checker failure.
pub fn run_without_faults(seed: u64) -> Result<Report, Failure> {
    run_plan("without_faults", seed, Plan::random(seed).without_faults(), Planted::default())
}

/// Runs one seed in which clocks also stop. Reads may then be stale, and are checked only after the faults.
///
/// # Errors
/// Returns the first checker failure.
pub fn run_with_frozen_clocks(seed: u64) -> Result<Report, Failure> {
    let agenda = row_of(&[Agenda { faults: &[Fault::FrozenClock], ..Agenda::NONE }], seed);
    let plan = Plan { freezes_clocks: true, agenda, reserved_group: None, ..Plan::random(seed) };
    run_plan("frozen_clocks", seed, plan, Planted::default())
}

fn run_plan(test: &str, seed: u64, plan: Plan, planted: Planted) -> Result<Report, Failure> {
    tracing::info!(seed, ?plan);
    let profile = plan.profile;
    simulate(test, seed, &profile, plan.nodes.clone(), planted, async move |bed| {
        let mut scenario = Scenario::new(&bed, &plan).await;
        scenario.work_under_faults(async |_, disks| admin::run(&bed, &plan, disks).await).await;
        scenario.audit().await;
    })
}

struct Scenario<'a> {
    bed: &'a Testbed,
    plan: &'a Plan,
    disks: Vec<DiskAdmin>,
    tenants: Vec<Tenant>,
    contest: Option<Contest<'a>>,
    /// Present while the profile's network faults last, if it has any.
    lossy_network: Option<Disruption>,
}

impl<'a> Scenario<'a> {
    async fn new(bed: &'a Testbed, plan: &'a Plan) -> Self {
        let disks = bed.form().await;
        let marks = bed.env.marks();
        ashlar_sim::sometimes!(marks, plan.nodes.len() == 5, "cluster: 5 nodes");
        let has_separate_roles = plan.nodes.iter().any(|node| node.roles != NodeRole::ALL);
        ashlar_sim::sometimes!(marks, has_separate_roles, "cluster: separate roles");
        let net = plan.profile.net;
        let lossy_network = ([net.loss, net.reset, net.stall] != [Rate::NEVER; 3]).then(|| bed.disrupt());
        let has_faults = !plan.faults.is_empty();
        let tolerance = Tolerance {
            path_errors: has_faults,
            resent_writes: has_faults,
            stale_reads: plan.freezes_clocks,
        };
        let tenants =
            (1..).zip(&plan.groups).map(|(index, it)| bed.tenant(&format!("g{index}"), *it, tolerance));
        let tenants = tenants.map(|tenant| if plan.has_clones { tenant.with_clones() } else { tenant });
        let tenants = tenants.map(|tenant| if plan.has_dedup { tenant.with_dedup() } else { tenant });
        let tenants =
            tenants.map(|tenant| tenant.with_encryption(plan.encrypts).with_tour(plan.agenda.is_tour));
        let contest = match plan.reserved_group {
            Some(group) => Some(
                bed.in_time("creating a group", Contest::new(bed, group, tolerance, plan.encrypts)).await,
            ),
            None => None,
        };
        Self { bed, plan, disks, tenants: tenants.collect(), contest, lossy_network }
    }

    async fn audit(mut self) {
        let bed = self.bed;
        self.calm_disks();
        encryption::check_devices(bed);
        if !self.plan.faults.is_empty() {
            Box::pin(self.audit_damage()).await;
        }
        bed.await_health().await;
        self.tenants.iter_mut().for_each(Tenant::expect_current_reads);
        bed.in_time("writing and reading after the faults", join_all(self.tenants.iter().map(Tenant::probe)))
            .await;
        bed.in_time("reading the snapshots", join_all(self.tenants.iter_mut().map(Tenant::audit_snapshots)))
            .await;
        if self.plan.has_clones {
            self.audit_clones().await;
        }
        if self.plan.has_dedup {
            self.audit_dedup().await;
        }
        bed.in_time("the integrity check", self.disks[0].check()).await;
        bed.await_health().await;
        for tenant in &self.tenants {
            tenant.operator().verify_refusals().await;
        }
        self.cold_start_with_losses().await;
        bed.in_time("reading after a cold start", join_all(self.tenants.iter().map(Tenant::audit))).await;
        if let Some(contest) = &self.contest {
            bed.in_time("reading the reservation", contest.audit()).await;
        }
        if !self.plan.faults.is_empty() {
            Box::pin(self.audit_watch()).await;
        }
        self.tenants.iter().for_each(|tenant| tenant.operator().verify());
        encryption::check_devices(bed);
    }

    /// Lets the nodes that the cold start has left out miss writes. Then starts them, and checks `status --watch`.
    async fn audit_watch(&self) {
        let bed = self.bed;
        let _disruption = bed.disrupt();
        bed.in_time("writing after a cold start", join_all(self.tenants.iter().map(Tenant::write_once)))
            .await;
        bed.members().iter().filter(|machine| !machine.is_running()).for_each(Machine::start);
        healing::watch::check_watch(bed, ashlar_api::StatusView::is_settled).await;
    }

    /// Ends slow disk operations, which would leave a replica behind again and again.
    fn calm_disks(&self) {
        let faults = DiskFaults { slow: Rate::NEVER, ..self.plan.profile.disk };
        self.disks.iter().for_each(|admin| admin.set_faults(faults));
    }

    /// Runs the tenants and `admin` to their end.
    async fn work_under_faults(&mut self, admin: impl AsyncFnOnce(&Nemesis<'_>, &mut Vec<DiskAdmin>)) {
        let (bed, plan) = (self.bed, self.plan);
        let operators = self.tenants.iter().map(|tenant| Rc::clone(tenant.operator())).collect();
        let nemesis = Nemesis::new(bed, operators, plan.freezes_clocks);
        let (is_idle, is_calm, is_done) = (Cell::new(false), Cell::new(false), Cell::new(false));
        let work = async {
            let tenants = async {
                join_all(self.tenants.iter_mut().map(Tenant::run)).await;
                is_idle.set(true);
            };
            let contest = join_all(self.contest.iter().map(|contest| contest.run(&is_calm)));
            let admin = zip(admin(&nemesis, &mut self.disks), dedup::optimize_at_random(bed, plan));
            let admin = zip(admin, Box::pin(encryption::disturb_keys(bed, plan, &nemesis)));
            let damage = async {
                if !plan.faults.is_empty() {
                    damage::inject_at_random(bed, &is_calm).await;
                }
                std::future::pending().await
            };
            or(zip(zip(tenants, contest), admin), damage).await;
            is_done.set(true);
            std::future::pending().await
        };
        let supervise = async {
            let sequences = plan.faults.iter().zip([plan.agenda.faults, &[]]);
            join_all(sequences.map(|(faults, scripted)| nemesis.run(scripted, *faults, &is_idle))).await;
            // The profile's network faults continue for a while.
            within(&bed.env, Duration::from_secs(3), bed.wait_until(|| is_idle.get())).await;
            tracing::info!("the faults stop");
            bed.control.heal_network();
            self.lossy_network = None;
            is_calm.set(true);
            within(&bed.env, WORK_TIMEOUT, bed.wait_until(|| is_done.get())).await;
        };
        or(work, supervise).await;
        if !is_done.get() {
            let commands: Vec<_> =
                self.tenants.iter().flat_map(|tenant| tenant.operator().pending()).collect();
            let disks: Vec<_> = self.disks.iter().map(DiskAdmin::problem).collect();
            let status = bed.problem().await;
            let who = if is_idle.get() { "the administrator or the contest" } else { "the tenants" };
            let message = format!(
                "work of {who} remains; commands: {commands:?}; disks: {disks:?}; status: {status:?}; {:?}",
                bed.damage
            );
            bed.fail::<()>("liveness", message).await;
        }
    }

    /// Cuts the power of all nodes, and starts in any order all but as many as the cluster can lose.
    async fn cold_start_with_losses(&self) {
        let bed = self.bed;
        let state = bed.state().expect("the cluster is healthy");
        let group_losses = state.catalog().groups().values().map(|group| {
            // One of the remaining replica nodes must be able to own the group.
            let keyless =
                group.replica_nodes().filter(|node| !state.master_keys().can_open(*node, group)).count()
                    as u8;
            // Further nodes can make up the minimum as spares.
            let candidates = match group.failure_domain {
                FailureDomain::Node => bed.with_role(NodeRole::Storage).len() as u8,
                _ => group.policy.replicas,
            };
            let can_open = group.policy.replicas.saturating_sub(keyless + 1);
            let can_write = candidates.saturating_sub(group.policy.min_replicas);
            can_open.min(can_write).min(group.policy.tolerated_failures())
        });
        let spare_gateways = bed.with_role(NodeRole::Gateway).len() - 1;
        let losses =
            usize::from(group_losses.min().unwrap_or(0)).min(bed.planned_voters() / 2).min(spare_gateways);
        let is_owner = |it: &Machine| {
            state
                .catalog()
                .groups()
                .values()
                .any(|group| state.membership().node_name(group.owner) == it.name.as_str())
        };
        let mut survivors = bed.members();
        for _ in 0..losses {
            let owner = survivors.iter().position(|it| is_owner(it)).filter(|_| self.plan.agenda.is_tour);
            let index = owner.unwrap_or_else(|| bed.env.random_below(survivors.len() as u64) as usize);
            if is_owner(&survivors.swap_remove(index)) {
                bed.env.marks().hit("audit: owner lost");
            }
        }
        let _disruption = bed.disrupt();
        bed.members().iter().for_each(|machine| machine.crash(Crash::Power));
        join_all(survivors.iter().map(async |machine| {
            bed.sleep_below(Duration::from_millis(500)).await;
            machine.start();
        }))
        .await;
    }
}
