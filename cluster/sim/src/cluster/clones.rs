//! The cluster scenario with clones in any group.
//!
//! The hosts' checkers verify what the clones read. The nodes' own integrity check recomputes from the maps which
//! volumes inherit blocks, and compares that with the pins in the control state.

use ashlar_env::Rng;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Failure, Report};
use ashlar_state::{Operation, OperationKind, OperationState, State, Volume};

use super::plan::Plan;
use super::testbed::{SERVICE_TIMEOUT, simulate};
use super::{Scenario, run_plan};
use crate::nodes::Planted;
use crate::nodes::tenant::Tenant;

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "clones: all origins released",
    "clones: in a new group",
    "clones: in an existing group",
    "clones: of a clone",
    "clones: older snapshot restored",
    "clones: origin deleted",
    "clones: parent group deleted",
    "clones: with other lanes",
    "nemesis: failover",
    "operator: cancel_operation",
    "operator: flatten_volume",
];

/// Runs one seed.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64) -> Result<Report, Failure> {
    run_plan("clones_under_random_faults", seed, Plan::with_tour(seed).with_clones(), Planted::default())
}

/// Runs one seed without faults, in which hosts accept no error.
///
/// # Errors
/// Returns the first checker failure.
pub fn run_without_faults(seed: u64) -> Result<Report, Failure> {
    let plan = Plan::random(seed).with_clones().without_faults();
    run_plan("clones_without_faults", seed, plan, Planted::default())
}

/// Flattens a clone that has a snapshot. That snapshot must keep its parent pinned.
///
/// # Errors
/// Returns the first checker failure.
pub fn flatten_with_snapshot(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let plan = Plan::random(seed).with_clones().without_faults();
    let profile = plan.profile;
    simulate(test, seed, &profile, plan.nodes.clone(), planted, async move |bed| {
        let mut scenario = Scenario::new(&bed, &plan).await;
        bed.in_time("creating the clone", scenario.tenants[0].flatten_clone_with_snapshot()).await;
        scenario.await_none("flattening", is_unsettled).await;
        bed.in_time("the integrity check", scenario.disks[0].check()).await;
        scenario.audit().await;
    })
}

/// Returns true if the owner of `volume` has yet to flatten it, or to delete it as an unused base.
fn is_unsettled(state: &State, volume: &Volume) -> bool {
    let snapshots = &state.catalog().groups()[&volume.group()].snapshots;
    let is_needed = volume.origin.is_some_and(|origin| snapshots.contains_key(&origin.snapshot))
        || state.catalog().volumes().values().any(|other| other.parent == Some(volume.id));
    let awaits_snapshot = snapshots.values().any(|snapshot| snapshot.volumes.contains_key(&volume.id));
    match state.flattening_of(volume.id).map(Operation::state) {
        Some(OperationState::Waiting) => !awaits_snapshot,
        Some(_) => true,
        None => volume.is_base() && !is_needed,
    }
}

impl Scenario<'_> {
    /// Checks that the background work ends, and that nothing stays pinned without a need.
    pub(super) async fn audit_clones(&mut self) {
        let bed = self.bed;
        // A disk fault may have stopped a copy, if a group can have its only replica on that disk.
        let may_fail =
            self.plan.has_disk_events && self.plan.groups.iter().any(|group| group.min_replicas < 2);
        let state = bed.state().expect("the cluster is healthy");
        for operation in state.operations().all().values() {
            let (OperationKind::FlattenVolume { id, .. }, Some(cause)) =
                (&operation.kind, operation.failure())
            else {
                continue;
            };
            if !may_fail {
                bed.env.fail("flatten", format!("{}: {cause}", operation.kind.describe()));
            }
            let Some(volume) = state.catalog().volumes().get(id) else { continue };
            bed.in_time("flattening again", self.tenants[0].flatten(&volume.name)).await;
        }
        self.await_none("flattening and deleting bases", is_unsettled).await;
        if self.plan.agenda.is_tour || bed.env.random_below(2) == 0 {
            bed.in_time("the integrity check", self.disks[0].check()).await;
            let released = join_all(self.tenants.iter_mut().map(Tenant::release_origins));
            bed.in_time("deleting all snapshots", released).await;
            self.await_none("releasing all origins", |_, it| it.origin.is_some() || it.parent.is_some())
                .await;
            bed.env.marks().hit("clones: all origins released");
        }
    }

    /// Waits until no volume `is_pending`, and fails the run if that takes too long.
    async fn await_none(&self, what: &str, is_pending: impl Fn(&State, &Volume) -> bool) {
        let bed = self.bed;
        let pending = || {
            let state = bed.state()?;
            state.catalog().volumes().values().find(|volume| is_pending(&state, volume)).cloned()
        };
        let deadline = bed.now().plus(SERVICE_TIMEOUT);
        bed.wait_until(|| pending().is_none() || bed.now() > deadline).await;
        if let Some(volume) = pending() {
            bed.fail::<()>("liveness", format!("{what} does not end: {volume:?}")).await;
        }
    }
}
