//! Scripted recoveries from a control state that lacks groups. The descriptions on the devices must bring those back.

use std::time::Duration;

use ashlar_api::codes;
use ashlar_control::service::Startup;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, Failure, Report};
use ashlar_state::{Action, ErasureCode, KeyId, NewTarget, State};

use super::procedure::{await_ready, join};
use super::scripts::{break_state_areas, forgiving, with_master_key};
use crate::cluster::dedup::optimize;
use crate::cluster::directed::{Script, group_plan, run, run_adjusted};
use crate::cluster::encryption::{FIRST_KEY, rotate};
use crate::cluster::healing::filler::Filler;
use crate::nodes::Planted;
use crate::nodes::keys::master_key;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The coverage marks that the first seeds of [`lost_state`] must hit.
pub const MARKS: &[&str] =
    &["found: encrypted", "found: erasure-coded", "found: deduplicated", "found: without one of its nodes"];

impl Script {
    /// Waits until all groups of the state `before` are listed, and gives them their former names and namespaces.
    async fn export_again(&self, before: &State) {
        let bed = &self.bed;
        let is_listed = |state: &State| {
            let found = |id| state.catalog().group_by_id(id).is_some_and(|(_, group)| !group.is_unconfirmed);
            before.catalog().groups().values().all(|group| found(group.id)) && !state.has_found_objects()
        };
        let are_listed = || bed.members().iter().all(|it| it.state().is_some_and(|state| is_listed(&state)));
        bed.in_time("listing the groups", bed.wait_until(are_listed)).await;
        let state = bed.members()[0].state().expect("the node is up");
        for (name, former) in before.catalog().groups().iter().filter(|(_, it)| !it.is_block_store()) {
            let (found, group) = state.catalog().group_by_id(former.id).expect("it is listed");
            let is_same = (group.policy, group.is_encrypted()) == (former.policy, former.is_encrypted());
            self.ensure("policy", is_same, format!("{former:?} has become {group:?}")).await;
            self.submit(Action::RenameGroup { group: found.clone(), to: name.clone() }).await;
        }
        for (name, target) in before.exports().targets() {
            let listed = state.exports().targets().get(name);
            if listed.is_none() {
                self.submit(Action::CreateTarget(NewTarget {
                    id: target.id,
                    name: name.clone(),
                    nqn: Some(target.nqn.clone()),
                    iqn: Some(target.iqn.clone()),
                    listen: Default::default(),
                    any_host: true,
                    read_only: false,
                }))
                .await;
            }
            for (nsid, id) in &target.namespaces {
                if listed.is_none_or(|it| it.nsid_of(*id).is_none()) {
                    let state = bed.state().expect("a node is up");
                    let volume = state.catalog().volumes()[id].name.clone();
                    self.submit(Action::AttachVolume { target: name.clone(), volume, nsid: Some(*nsid) })
                        .await;
                }
            }
        }
    }
}

/// Restores a backup that lacks three groups, while no device has a readable copy of the state: a group with two lanes,
/// a clone of that group, and a clone of a listed group. All their acknowledged writes must be readable again.
///
/// # Errors
/// Returns the first checker failure.
pub fn lost_state(test: &str, seed: u64) -> Result<Report, Failure> {
    let [encrypts, is_coded, has_dedup, lacks_node] = [0, 1, 2, 3].map(|variant| seed % 4 == variant);
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        if encrypts {
            with_master_key(nodes, group);
        }
    };
    let measured = run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let backup = script.backup().await;
        let (_, clone) = script.bed.in_time("cloning", script.tenant.clone_into_new_group()).await;
        clone.tolerance.set(forgiving());
        let (bed, first) = (&script.bed, &script.bed.machines[0]);
        let code = is_coded.then(|| ErasureCode::parse("2+1").expect("a valid code"));
        let plan = GroupPlan { erasure_code: code, is_thin: true, ..group_plan(3, 2, 2) };
        let late = bed.tenant("late", plan, forgiving()).with_encryption(encrypts);
        let mut late = if has_dedup { late.with_dedup() } else { late };
        let volume = bed.in_time("creating the group", late.set_up()).await;
        bed.in_time("writing", late.write_once()).await;
        bed.in_time("cloning", late.clone_into_new_group()).await;
        let filler = bed.in_time("filling", Filler::write(bed, &late, &volume, 2 << 20)).await;
        if is_coded {
            let is_encoded = || bed.group(late.name()).is_some_and(|it| it.usage.shard_bytes > 0);
            bed.in_time("encoding", bed.wait_until(is_encoded)).await;
            bed.env.marks().hit("found: erasure-coded");
        }
        if has_dedup {
            bed.in_time("optimizing", optimize(bed, late.name())).await;
            bed.env.marks().hit("found: deduplicated");
        }
        if encrypts {
            bed.in_time("rotating", rotate(bed, FIRST_KEY, false)).await;
        }
        bed.await_health().await;
        bed.in_time("writing", script.tenant.write_once()).await;
        bed.in_time("writing", late.write_once()).await;

        let (before, _disruption) = (first.state().expect("the node is up"), bed.disrupt());
        script.lose_data_directories();
        break_state_areas(script, &bed.machines);
        if encrypts {
            bed.machines.iter().for_each(|machine| machine.keys.list(&[FIRST_KEY, FIRST_KEY + 1]));
        }
        script.recover_on(&bed.machines[..3 - usize::from(lacks_node)], Startup::Restore(backup)).await;
        if encrypts {
            // The backup predates the key with which the descriptions were rewritten.
            let key = KeyId::of(&master_key(FIRST_KEY + 1));
            let needs_key = || first.state().is_some_and(|state| state.has_found_group_under(key));
            bed.in_time("reading the descriptions", bed.wait_until(needs_key)).await;
            bed.await_finding(first, &codes::protection::RECOVERY_LEFT_UNKNOWN_GROUPS).await;
            bed.in_time("rotating", rotate(bed, FIRST_KEY, false)).await;
            bed.env.marks().hit("found: encrypted");
        }
        script.export_again(&before).await;
        script.audit().await;
        bed.in_time("reading the found groups", late.audit()).await;
        filler.verify().await;
        bed.in_time("writing the found groups", late.probe()).await;
        if lacks_node {
            bed.in_time("joining", join(bed, first, &bed.machines[2..], 0)).await;
            bed.in_time("starting", await_ready(bed, &bed.machines[2..])).await;
            bed.env.marks().hit("found: without one of its nodes");
        }
        bed.await_health().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Restores a backup that lists two groups, but lacks a clone of one in the other. Only the lanes know the clone's parent.
///
/// # Errors
/// Returns the first checker failure.
pub fn lost_clone(test: &str, seed: u64) -> Result<Report, Failure> {
    let measured = run(test, seed, 3, Planted::default(), async move |script| {
        let bed = &script.bed;
        // A found volume has blocks of 512 bytes.
        let mut tenant = bed.tenant("source", group_plan(3, 2, 1), forgiving()).with_block_bytes(512);
        bed.in_time("creating the group", tenant.set_up()).await;
        let (group, _) = bed.in_time("cloning", tenant.clone_into_new_group()).await;
        let backup = script.backup().await;
        bed.in_time("writing", tenant.probe()).await;
        bed.in_time("cloning", tenant.clone_into_group(&group)).await;
        bed.await_health().await;

        let (before, _disruption) = (bed.state().expect("a node is up"), bed.disrupt());
        script.lose_data_directories();
        break_state_areas(script, &bed.machines);
        script.recover_on(&bed.machines, Startup::Restore(backup)).await;
        script.export_again(&before).await;
        bed.in_time("reading the clones", tenant.audit()).await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Recovers the cluster from an old backup, and without the only node of a later group. That node returns with a newer
/// state, which the operator overrules. Its group must then be listed.
///
/// # Errors
/// Returns the first checker failure.
pub fn returning_node(test: &str, seed: u64) -> Result<Report, Failure> {
    let measured = run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, backup) = (&script.bed, script.backup().await);
        let mut late = bed.tenant("late", group_plan(1, 1, 1), forgiving());
        bed.in_time("creating the group", late.set_up()).await;
        bed.in_time("writing", late.probe()).await;
        let absent = [bed.owner_of(late.name()).expect("the group exists")];
        let (before, others) = (absent[0].state().expect("the node is up"), script.all_but(&absent));
        let _disruption = bed.disrupt();
        script.lose_data_directories();
        break_state_areas(script, &others);
        script.recover_on(&others, Startup::Restore(backup)).await;
        script.audit().await;

        bed.in_time("joining", join(bed, &others[0], &absent, 0)).await;
        bed.in_time("starting", await_ready(bed, &absent)).await;
        let remedy = bed.await_remedy(&others[0], &codes::devices::DEVICE_AHEAD, 2).await;
        absent[0].crash(Crash::Process);
        absent[0].drop_newer_once();
        absent[0].start();
        bed.follow(&others[0], remedy, &[]).await;
        script.export_again(&before).await;
        bed.in_time("using the found group", late.probe()).await;
        bed.await_health().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Recovers one node from a backup that lacks the groups of the two other nodes, and moves both their disks to that node. The
/// second disk arrives while the node reports the groups of the first. The node must retain the groups of both.
///
/// # Errors
/// Returns the first checker failure.
pub fn disk_moved_during_audit(test: &str, seed: u64) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| nodes.iter_mut().for_each(|it| it.devices = 1);
    let measured = run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let (bed, backup) = (&script.bed, script.backup().await);
        // Each node gets about two of these groups.
        for name in ["a", "b", "c", "d", "e", "f"] {
            let mut tenant = bed.tenant(name, group_plan(1, 1, 1), forgiving());
            bed.in_time("creating a group", tenant.set_up()).await;
            bed.in_time("writing", tenant.write_once()).await;
        }
        let (before, _disruption) = (bed.state().expect("a node is up"), bed.disrupt());
        script.lose_data_directories();
        break_state_areas(script, &bed.machines);
        script.recover_on(&bed.machines[..1], Startup::Restore(backup)).await;

        let receiver = &bed.machines[0];
        let node = script.id_of(receiver);
        let moves = bed.machines[1..].iter().map(|absent| {
            let (disk, path) = (absent.bays.disks()[0], format!("/dev/{}", absent.name));
            absent.bays.unplug(&bed.control, disk);
            receiver.bays.plug(&path, disk);
            script.add_devices(receiver, vec![path])
        });
        bed.in_time("moving the disks", join_all(moves)).await;
        let is_confirmed = || receiver.state().is_some_and(|it| !it.history().is_pool_unconfirmed(node));
        bed.in_time("the audit", bed.wait_until(is_confirmed)).await;
        let state = receiver.state().expect("the node is up");
        for (name, group) in before.catalog().groups().iter().filter(|(_, it)| it.unwritten_lanes.is_empty())
        {
            let is_retained = state.catalog().group_by_id(group.id).is_some()
                || state.history().retains_unlisted(node, group.id);
            script.ensure("audit", is_retained, format!("group {name} counts as garbage")).await;
        }
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}
