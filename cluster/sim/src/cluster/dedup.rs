//! The cluster scenario with all tenants in one dedup domain.
//!
//! The hosts' checkers need every block to be distinct, so the nodes move unique blocks to the block store too.
//! Rounds are frequent, and keep freeing the blocks that hosts have overwritten. The nodes' integrity check reads
//! every block that a volume or snapshot refers to.

use std::time::Duration;

use ashlar_api::SpaceView;
use ashlar_control::service::{Scope, status_view};
use ashlar_env::Rng;
use ashlar_sim::{Failure, Report};
use ashlar_state::{Action, Name, OperationKind};

use super::plan::Plan;
use super::testbed::Testbed;
use super::{Scenario, run_plan};
use crate::nodes::Planted;

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "dedup: blocks shared",
    "dedup: optimized under faults",
    "dedup: the store has another owner",
    "nemesis: failover",
    "tenant: snapshot checked",
];

/// The pause between attempts in the audit.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the plan of `seed`. Every third one has clones in any group.
fn plan_of(seed: u64) -> Plan {
    let plan = Plan::with_tour(seed);
    if seed % 3 == 2 { plan.with_clones() } else { plan }.with_dedup(seed)
}

/// Runs one seed.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64) -> Result<Report, Failure> {
    run_plan("dedup_under_random_faults", seed, plan_of(seed), Planted::default())
}

/// Runs one seed without faults, in which hosts accept no error.
///
/// # Errors
/// Returns the first checker failure.
pub fn run_without_faults(seed: u64) -> Result<Report, Failure> {
    run_plan("dedup_without_faults", seed, plan_of(seed).without_faults(), Planted::default())
}

/// Optimizes a few groups at random times, if the plan has a domain. That may fail.
pub(super) async fn optimize_at_random(bed: &Testbed, plan: &Plan) {
    let count = if plan.agenda.is_tour { 3 } else { bed.env.random_below(4) };
    for _ in 0..if plan.has_dedup { count } else { 0 } {
        bed.sleep_below(Duration::from_secs(4)).await;
        let Some(group) = bed.state().and_then(|state| bed.choose(state.catalog().groups().keys().cloned()))
        else {
            continue;
        };
        if bed.submit(Action::OptimizeGroup { group }).await.is_some_and(|result| result.is_ok()) {
            bed.env.marks().hit("dedup: optimized under faults");
        }
    }
}

/// Optimizes `group` until that succeeds, or until the group has been deleted or renamed.
pub(super) async fn optimize(bed: &Testbed, group: &Name) {
    let latest = || {
        let state = bed.state()?;
        let mut operations = state.operations().all().values().rev();
        let is_this =
            |kind: &_| matches!(kind, OperationKind::OptimizeGroup { group: it, .. } if it == group);
        operations.find(|it| is_this(&it.kind)).cloned()
    };
    while bed.group(group).is_some() {
        if let Some(Ok(())) = bed.submit(Action::OptimizeGroup { group: group.clone() }).await {
            bed.wait_until(|| latest().is_some_and(|it| !it.is_running())).await;
            if latest().is_some_and(|it| it.failure().is_none()) {
                return;
            }
        }
        bed.sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the space of the cluster, followed by that of its domains and its groups, once it is known.
async fn known_space(bed: &Testbed) -> Vec<SpaceView> {
    loop {
        if let Some(machine) = bed.any_ready() {
            let spaces = machine.call(async |control| {
                let state = control.state();
                let live = control.live(&state, Scope::All).await;
                let status = status_view(&state, &live, None, control.phase());
                let domains = status.dedup_domains.iter().map(|domain| domain.space);
                let all =
                    [status.space].into_iter().chain(domains).chain(live.storage.groups.values().copied());
                all.collect::<Vec<_>>()
            });
            if let Some(spaces) = spaces.await.filter(|all| all.iter().all(|it| it.physical_bytes.is_some()))
            {
                return spaces;
            }
        }
        bed.sleep(RETRY_INTERVAL).await;
    }
}

impl Scenario<'_> {
    /// Checks that every group can be optimized, and that the space figures add up.
    pub(super) async fn audit_dedup(&self) {
        let (bed, marks) = (self.bed, self.bed.env.marks());
        let state = bed.state().expect("the cluster is healthy");
        for (name, group) in state.catalog().groups() {
            bed.in_time("optimizing", optimize(bed, name)).await;
            let is_remote =
                state.catalog().block_store_of(name).is_some_and(|(_, store)| store.owner != group.owner);
            ashlar_sim::sometimes!(marks, is_remote, "dedup: the store has another owner");
        }
        let spaces = bed.in_time("reporting the space", known_space(bed)).await;
        if let Some(space) = spaces.iter().find(|space| !space.adds_up()) {
            bed.env.fail("accounting", format!("{space:?}"));
        }
        let has_shared = spaces.iter().any(|space| space.deduplicated_bytes > Some(0));
        ashlar_sim::sometimes!(marks, has_shared, "dedup: blocks shared");
    }
}
