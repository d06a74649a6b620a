//! The refusals scenario: an error with the effect `none` must leave the control state and every node as they were.
//!
//! An idle cluster gets requests that it must refuse, in random order and through random nodes. An inventory is taken
//! around each. The operators of the other scenarios check the refusals that faults cause.

mod inventory;
mod requests;

use std::time::Duration;

use ashlar_env::Rng;
use ashlar_sim::{DiskGeometry, Failure, Report};
use ashlar_state::testing::{name, volume_name};
use ashlar_state::{Action, ApiError, ApiErrorKind, Backing, NewVolume};

use self::inventory::Inventory;
use self::requests::{MIB, Request, Requests};
use super::directed::{Script, run_adjusted};
use super::testbed::Testbed;
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The coverage marks: the stages at which requests are refused.
pub const MARKS: &[&str] = &["refusals: by the rules", "refusals: by a node", "refusals: for lack of space"];

/// Runs the scenario.
///
/// # Errors
/// Returns the first checker failure.
pub fn run(seed: u64, planted: Planted) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        for node in nodes {
            node.reactors = 2;
            // Only requests may change the cluster.
            node.placement.rebalance = false;
        }
        group.is_thin = true;
    };
    let measured = run_adjusted("refused_requests", seed, 3, planted, adjust, async |script| {
        let bed = &script.bed;
        let requests = Requests::new(script);
        plug_disks(script);
        script.fill(&script.owner(), 10).await;
        for action in requests.set_up() {
            script.submit(action).await;
        }
        // A restore that happens despite its error would lose these writes.
        script.fill(&script.owner(), 10).await;
        bed.await_health().await;

        let mut violations = Vec::new();
        let mut refused = requests.refused();
        while !refused.is_empty() {
            let request = refused.swap_remove(bed.env.random_below(refused.len() as u64) as usize);
            if attempt(bed, request.clone(), &mut violations).await.is_ok() {
                violations.push(format!("{request:?} was accepted"));
            }
        }
        exhaust_space(script, &requests, &mut violations).await;
        script.ensure("refusal", violations.is_empty(), violations.join("\n")).await;
        script.audit().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Gives every node a blank disk, one that is too small for a device, and a copy of its device.
fn plug_disks(script: &Script) {
    let control = &script.bed.control;
    for machine in &script.bed.machines {
        let geometry = machine.plan.disk;
        let device = control.image(machine.bays.disks()[0]);
        machine.bays.plug("/dev/copy", control.disk_from("copy", geometry, &device));
        machine.bays.plug("/dev/blank", control.disk("blank", geometry));
        machine
            .bays
            .plug("/dev/tiny", control.disk("tiny", DiskGeometry { size_bytes: 64 << 10, ..geometry }));
    }
}

/// Asks for ever less thick space, until a request fits. The last refusals come after one of two lanes has reserved
/// its half.
async fn exhaust_space(script: &Script, requests: &Requests<'_>, violations: &mut Vec<String>) {
    let bed = &script.bed;
    for (volume, is_growth) in [("striped/thick", false), ("new/thick", false), ("striped/grown", true)] {
        let create = |size_bytes| {
            Action::CreateVolume(NewVolume {
                backing: Backing::Log { thick: true },
                size_bytes: Some(size_bytes),
                ..requests.striped(volume)
            })
        };
        let grow = |size_bytes| Action::ResizeVolume {
            volume: volume_name(volume),
            size_bytes,
            allow_shrink: false,
        };
        if is_growth {
            script.submit(create(4 * MIB)).await;
        }
        let mut size_mib = 100 + bed.env.random_below(50);
        loop {
            let action = if is_growth { grow(size_mib * MIB) } else { create(size_mib * MIB) };
            match attempt(bed, Request::Actions(vec![action]), violations).await {
                Ok(()) => break,
                Err(error) if error.kind == ApiErrorKind::NoSpace => {
                    bed.env.marks().hit("refusals: for lack of space")
                }
                Err(error) => return violations.push(format!("{size_mib} MiB: {error:?}")),
            }
            size_mib = size_mib * 2 / 3;
        }
        script.submit(Action::DeleteVolume { volume: volume_name(volume) }).await;
    }
}

/// Sends `request` through any node. Adds to `violations` if the request fails and has an effect, or reports one.
async fn attempt(bed: &Testbed, request: Request, violations: &mut Vec<String>) -> Result<(), ApiError> {
    let before = Inventory::take(bed).await;
    let applied = || bed.state().map(|state| state.applied());
    let applied_before = applied();
    let machine = bed.any_ready().expect("the nodes are up");
    let sent = machine.call(async move |control| request.send(&control.acting_as(name("admin"))).await);
    let Err(error) = bed.in_time("a request", sent).await.expect("the node stays up") else { return Ok(()) };
    machine.log(format_args!("{}: {error}", error.code));
    // Only a request that has passed the rules enters the log.
    bed.env.marks().hit(if applied() == applied_before {
        "refusals: by the rules"
    } else {
        "refusals: by a node"
    });
    let changes = before.lasting_changes(bed).await;
    if !changes.is_empty() || !error.is_refusal() {
        violations.push(format!("{error:?} has changed {changes:#?}"));
    }
    Err(error)
}
