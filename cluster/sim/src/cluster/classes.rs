//! Scripted runs in which the classes of groups and devices change, or the labels that a node selector reads.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::codes;
use ashlar_state::{Action, DeviceClass, ErasureCode, Name, NodeChange, NodeId};

use super::directed::{Measured, Script, Victim, run, run_adjusted};
use super::healing::checks::{await_exact_chunks, await_repair, class_problem};
use super::stores::{node_of, spares};
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// A selector that matches all nodes, except those that [`shun`] has labelled.
pub(super) const SHUNNED: &str = "!shunned";

/// Returns the action that replaces the node selector of `group`, and gives the group `class` if there is one.
pub(super) fn set_devices(group: &Name, class: Option<DeviceClass>, selector: Option<&str>) -> Action {
    let node_selector = selector.map(|text| text.parse().expect("a valid selector"));
    Action::SetGroupDevices { group: group.clone(), class, node_selector, any_node: true }
}

/// Returns the action that sets or removes the label by which [`SHUNNED`] excludes `node`.
pub(super) fn shun(node: NodeId, is_shunned: bool) -> Action {
    let labels =
        [(Name::parse("shunned").expect("a valid name"), is_shunned.then(|| "yes".to_owned()))].into();
    Action::UpdateNode { node, change: NodeChange { labels, ..NodeChange::default() } }
}

/// Gives the devices of `node` that have the class `from` the class `to`.
async fn reclassify(script: &Script, node: NodeId, from: DeviceClass, to: DeviceClass) {
    let state = script.bed.state().expect("the nodes are running");
    for device in state.devices().of_node(node).filter(|device| device.class == from) {
        script.submit(Action::SetDeviceClass { device: device.id, class: to }).await;
    }
}

/// Changes the class of a group, of its devices and its selector under load, on nodes with flash and hard disks. After each
/// change, all chunks must reach devices that suit the group, while the group and its lanes stay open.
///
/// # Errors
/// Returns the first checker failure.
pub fn changes_under_load(test: &str, seed: u64, code: Option<ErasureCode>) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.is_thin, group.erasure_code) = (true, code);
        for node in nodes {
            (node.devices, node.has_hard_disk, node.placement.rebalance) = (2, true, false);
        }
    };
    let nodes = code.map_or(3, |code| code.shards()) + 1;
    run_adjusted(test, seed, nodes.into(), Planted::default(), adjust, async move |script| {
        let mut swap = script.take_disks(&script.owner());
        let (bed, name, owner) = (&script.bed, script.tenant.name(), script.owner());
        let (old, new) = (node_of(&script.replicas()[0]), node_of(&spares(script)[0]));
        let filler = script.filler(2 << 20).await;
        script.fill(&owner, 100).await;
        let problem = class_problem(bed).await.filter(|_| script.group().class == DeviceClass::FLASH);
        script.ensure("classes", problem.is_none(), format!("by default: {problem:?}")).await;
        let epochs = || {
            let (state, group) = (bed.state().expect("the owner is up"), script.group());
            (group.epoch, Vec::from_iter(group.lanes().map(|lane| state.lanes().writer(lane, 0).epoch)))
        };
        let (before, probes) = (epochs(), script.probes(&[Rc::clone(&owner)]).await);
        let settle = async |what: &str, absent: NodeId| {
            bed.in_time(what, bed.wait_until(|| !script.group().is_stored_on(absent))).await;
            let moved = async {
                while class_problem(bed).await.is_some() || script.group().usage.converting_from.is_some() {
                    bed.sleep(Duration::from_millis(500)).await;
                }
            };
            bed.in_time(what, moved).await;
        };
        let changes = async {
            reclassify(script, old, DeviceClass::HDD, DeviceClass::NVME).await;
            script.submit(set_devices(name, Some(DeviceClass::HDD), Some(SHUNNED))).await;
            settle("the move to the hard disks", old).await;
            for action in swap.swap_classes() {
                script.submit(action).await;
            }
            settle("the move between the owner's devices", old).await;
            script.submit(set_devices(name, Some(DeviceClass::FLASH), Some(SHUNNED))).await;
            script.submit(shun(new, true)).await;
            settle("the move back to flash", new).await;
        };
        let gap = probes.during(changes).await;
        await_repair(bed).await;
        await_exact_chunks(bed).await;
        let after = epochs();
        script.ensure("epochs", after == before, format!("the epochs {before:?} became {after:?}")).await;
        script.audit().await;
        filler.verify().await;
        gap
    })
}

/// Follows both remedies for a replica on a node that no longer matches, in a cluster without another node for it.
///
/// # Errors
/// Returns the first checker failure.
pub fn misplaced_replica(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let node = node_of(&*script.arrange(Victim::Replica).await);
        let (bed, owner) = (&script.bed, script.owner());
        script.submit(set_devices(script.tenant.name(), None, Some(SHUNNED))).await;
        let probes = script.probes(&[Rc::clone(&owner)]).await;
        let remedies = async {
            script.submit(shun(node, true)).await;
            let remedy = bed.await_remedy(&owner, &codes::data::GROUP_MISPLACED, 1).await;
            // The detail is the reason why the data cannot move.
            let finding = &remedy.finding;
            script.ensure("status", finding.detail.is_some(), finding.to_string()).await;
            bed.await_health().await;
            script.submit(shun(node, false)).await;
            bed.follow(&owner, remedy, &[]).await;

            reclassify(script, node, DeviceClass::SSD, DeviceClass::HDD).await;
            let remedy = bed.await_remedy(&owner, &codes::data::GROUP_MISPLACED, 2).await;
            // The pool of that node then no longer serves the former class.
            bed.sleep(Duration::from_secs(31)).await;
            script.filler(1 << 20).await.verify().await;
            bed.await_health().await;
            bed.follow(&owner, remedy, &[]).await;
        };
        let gap = probes.during(remedies).await;
        script.audit().await;
        gap
    })
}
