//! The cluster's administrator: planned moves, changes of replica counts, and disk faults with their repair.
//!
//! These run one after the other, so that disk faults stay within the replica count. Process and network
//! faults continue meanwhile.

use std::time::Duration;

use ashlar_env::Rng;
use ashlar_state::{Action, Group, Name, NodeRole, REPLICAS_MAX};

use super::damage;
use super::plan::Plan;
use super::testbed::Testbed;
use crate::agenda::turns;
use crate::nodes::disks::DiskAdmin;

/// Something that the administrator does.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    Disk,
    Move,
    ReplicaCount,
}

/// Performs the planned events. A random move or change of policy may fail, unless the plan has no faults. A scripted
/// one is repeated until it succeeds.
pub async fn run(bed: &Testbed, plan: &Plan, disks: &mut [DiskAdmin]) {
    for scripted in turns(plan.agenda.admin, plan.admin_events) {
        let event = scripted.unwrap_or_else(|| match bed.env.random_below(6) {
            0..3 if plan.has_disk_events => Event::Disk,
            1 | 3 | 4 => Event::Move,
            _ => Event::ReplicaCount,
        });
        while perform(bed, plan, disks, event).await.is_none() && scripted.is_some() {}
    }
}

/// Returns `None` if the event is impossible at present, or fails.
async fn perform(bed: &Testbed, plan: &Plan, disks: &mut [DiskAdmin], event: Event) -> Option<()> {
    bed.sleep_below(Duration::from_secs(3)).await;
    let state = bed.state()?;
    let groups =
        state.catalog().groups().iter().filter(|(name, _)| state.catalog().volumes_of(name).next().is_some());
    let (name, group) = bed.choose(groups)?;
    let (action, mark) = match event {
        Event::Disk => {
            let admin = bed.choose(disks.iter_mut()).expect("there is a storage node");
            let event = admin.any_event();
            let _suspension = damage::prepare_disk_event(bed, event).await;
            while bed.problem().await.is_some() {
                bed.sleep(Duration::from_millis(500)).await;
            }
            admin.run_event(Some(event)).await;
            bed.env.marks().hit("admin: disk event");
            return Some(());
        }
        Event::Move => {
            let to = bed.choose(group.replica_nodes().filter(|node| *node != group.owner))?;
            (Action::MoveGroup { group: name.clone(), to }, "admin: group moved")
        }
        Event::ReplicaCount => change_replicas(bed, name, group)?,
    };
    if plan.faults.is_empty() {
        bed.await_health().await;
    }
    let result = bed.submit(action).await;
    match result {
        Some(Ok(())) => bed.env.marks().hit(mark),
        // A tenant with clones deletes groups.
        _ if plan.faults.is_empty() && !plan.has_clones => bed.env.fail("command", format!("{result:?}")),
        _ => bed.env.marks().hit("admin: command failed"),
    }
    result?.ok()
}

fn change_replicas(bed: &Testbed, name: &Name, group: &Group) -> Option<(Action, &'static str)> {
    let most = REPLICAS_MAX.min(bed.with_role(NodeRole::Storage).len() as u8);
    // The leader adapts a block store to its domain.
    if group.is_block_store() {
        return None;
    }
    let replicas =
        bed.choose((group.policy.min_replicas..=most).filter(|count| *count != group.policy.replicas))?;
    let mark =
        if replicas > group.policy.replicas { "admin: replicas raised" } else { "admin: replicas lowered" };
    Some((set_replicas(name, replicas, group.policy.min_replicas), mark))
}

/// Returns the command that changes the replica counts of `group`.
pub fn set_replicas(group: &Name, replicas: u8, min_replicas: u8) -> Action {
    Action::SetGroupPolicy {
        group: group.clone(),
        compression: None,
        replicas: Some(replicas),
        erasure_code: None,
        min_replicas: Some(min_replicas),
        failure_domain: None,
    }
}
