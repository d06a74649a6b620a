//! Whole nodes and devices that fail: what hosts experience, and what the status says.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::Health;
use ashlar_env::timeout::within;
use ashlar_sim::{Crash, DiskFaults, Profile, Rate};
use ashlar_state::{Action, SnapshotName};

use crate::cluster::directed::{Measured, Script, Victim, run, run_adjusted};
use crate::cluster::testbed::Cut;
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which the status remembers the errors and delays of a failover.
const SYMPTOM_TIME: Duration = Duration::from_secs(6);

impl Script {
    async fn expect_health(&self, machine: &Machine, expected: Health) {
        let status = machine.status().await.expect("the node is up");
        self.ensure(
            "health",
            status.health == expected,
            format!("{:?}: {:?}", status.health, status.findings),
        )
        .await;
    }
}

/// Loses one of 4 nodes, which consecutive seeds choose in turn. A host with a path to each must continue, and so must
/// commands. Measures the time until a command has succeeded.
///
/// # Errors
/// Returns the first checker failure.
pub fn one_node(test: &str, seed: u64) -> Measured {
    run(test, seed, 4, Planted::default(), async move |script| {
        let (bed, host) = (&script.bed, script.host().await);
        let victim = Rc::clone(&bed.machines[(seed % 4) as usize]);
        let survivor = script.all_but(std::slice::from_ref(&victim)).remove(0);
        script.volume.tolerance.set(Tolerance { path_errors: true, resent_writes: true, stale_reads: false });
        host.write_once().await;
        let (_disruption, began) = (bed.disrupt(), bed.now());
        victim.crash(Crash::Process);
        let command = async {
            for number in 0.. {
                let snapshot = SnapshotName::parse(&format!("{}@s{number}", script.tenant.name()));
                let action = Action::CreateSnapshot { snapshot: snapshot.expect("a valid name"), id: None };
                if survivor.call(async |control| control.submit(action).await.is_ok()).await == Some(true) {
                    break;
                }
                bed.sleep(POLL_INTERVAL).await;
            }
        };
        bed.in_time("a command", command).await;
        let took = bed.now().since(began);
        bed.in_time("writing", host.write_once()).await;
        bed.sleep(SYMPTOM_TIME).await;
        script.expect_health(&survivor, Health::Degraded).await;
        script.audit().await;
        took
    })
}

/// Makes every write to the device of `victim` fail. Hosts may see no error. Measures the slowest command.
///
/// # Errors
/// Returns the first checker failure.
pub fn failing_device(test: &str, seed: u64, victim: Victim) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, victim) = (&script.bed, script.arrange(victim).await);
        let probes = script.probes(&bed.machines).await;
        let fail = async {
            let faults = DiskFaults { write_error: Rate::percent(100), ..Profile::fault_free().disk };
            bed.control.set_disk_faults(victim.bays.disks()[0], Some(faults));
            bed.sleep(Duration::from_secs(3)).await;
            script.expect_health(&victim, Health::Degraded).await;
        };
        let gap = probes.during(fail).await;
        script.audit().await;
        gap
    })
}

/// Takes both other voters away from the owner, and brings one back. Measures the time until reads stop.
///
/// # Errors
/// Returns the first checker failure.
pub fn lost_majority(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, owner, others, host) =
            (&script.bed, script.owner(), script.replicas(), script.host().await);
        script.fill(&owner, 10).await;
        let (link, is_crash) = (script.link(&host, &owner).await, seed.is_multiple_of(2));
        let (_disruption, began) = (bed.disrupt(), bed.now());
        for other in others.chunks(1) {
            if is_crash { other[0].crash(Crash::Power) } else { bed.set_cut(other, Some(Cut::Both)) }
        }
        let reads = async {
            let mut took = Duration::ZERO;
            while link.read(0).await.is_ok() {
                took = bed.now().since(began);
                bed.sleep(POLL_INTERVAL).await;
            }
            took
        };
        let took = bed.in_time("the end of the reads", reads).await;
        drop(link);
        script.expect_health(&owner, Health::Unavailable).await;
        if is_crash {
            others[0].start()
        } else {
            bed.set_cut(&others[..1], None)
        }
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        script.audit().await;
        took
    })
}

/// Cuts the power of all 3 nodes, and starts any 2 of them. Measures the time from the second start until a write
/// has succeeded.
///
/// # Errors
/// Returns the first checker failure.
pub fn power_loss(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, host) = (&script.bed, script.host().await);
        script.fill(&script.owner(), 30).await;
        let _disruption = bed.disrupt();
        bed.machines.iter().for_each(|machine| machine.crash(Crash::Power));
        let mut order = bed.machines.clone();
        let (first, second) = (order.remove((seed % 3) as usize), order.remove((seed / 3 % 2) as usize));
        first.start();
        let early = within(&bed.env, Duration::from_secs(4), script.link(&host, &first)).await;
        script.ensure("quorum", early.is_none(), "a single node serves the volume").await;
        let began = bed.now();
        second.start();
        script.fill(&first, 1).await;
        let took = bed.now().since(began);
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        script.audit().await;
        took
    })
}

/// Deletes a snapshot while its lane has too few replicas for a write. The lane must delete the snapshot once the
/// replica has returned, although nothing reopens the group.
///
/// # Errors
/// Returns the first checker failure.
pub fn deletion_without_replicas(test: &str, seed: u64) -> Measured {
    let adjust = |_: &mut [NodePlan], group: &mut GroupPlan| {
        (group.replicas, group.min_replicas, group.lanes, group.is_thin) = (3, 3, 1, true);
    };
    run_adjusted(test, seed, 3, Planted::default(), adjust, async |script| {
        let (bed, snapshot) = (&script.bed, SnapshotName::parse("g@s").expect("a valid name"));
        let replica = script.arrange(Victim::Replica).await;
        let (owner, group) = (script.owner(), script.group().id);
        script.fill(&owner, 2).await;
        script.submit(Action::CreateSnapshot { snapshot: snapshot.clone(), id: None }).await;
        let epoch = || owner.state().expect("the owner is up").lanes().writer(group, 0).epoch;
        let has_snapshot = async || {
            let lanes = owner.objects().await.expect("the owner is up").open_lanes;
            lanes.into_values().flat_map(|lane| lane.snapshots).any(|snapshot| !snapshot.deleted)
        };
        let epoch_before = epoch();
        replica.crash(Crash::Power);
        // The command may report that the node has not confirmed the deletion.
        owner.call(async |control| drop(control.submit(Action::DeleteSnapshot { snapshot }).await)).await;
        bed.sleep(Duration::from_secs(15)).await;
        let is_refused = script.group().snapshots.is_empty() && has_snapshot().await;
        script.ensure("script", is_refused, "the lane has not refused a committed deletion").await;
        replica.start();
        let deleted = async {
            while has_snapshot().await {
                bed.sleep(POLL_INTERVAL).await;
            }
        };
        bed.in_time("deleting the snapshot", deleted).await;
        script.ensure("script", epoch() == epoch_before, "the group was reopened").await;
        bed.await_health().await;
        script.audit().await;
        Duration::ZERO
    })
}
