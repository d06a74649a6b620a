//! Scripted runs for the life cycle of a group: shutdowns, changes of its replicas, and its deletion.

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::Scope;
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{Crash, DiskFaults, Profile, Rate};
use ashlar_state::{Action, Compression, DiskIdentity, NewDevice, NodeRole, SnapshotName, VolumeName};
use futures_lite::future::or;

use super::admin::set_replicas;
use super::directed::{Loss, Measured, Script, Victim, run, run_adjusted};
use super::probe::Probes;
use super::stores::await_departure;
use crate::host::{Answer, Request, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::operator::{Operator, Site};
use crate::nodes::plan::{GroupPlan, NodePlan};
use crate::nodes::tenant::Tenant;

const SMALL_GROUP: GroupPlan = GroupPlan {
    replicas: 3,
    min_replicas: 2,
    erasure_code: None,
    label: None,
    is_thin: false,
    lanes: 1,
    compression: Compression::None,
    any_host: true,
    steps: 0,
};

/// Returns the bytes in use on the devices of `machine`.
async fn used_bytes(machine: &Machine) -> Option<u64> {
    let live = machine.call(async |control| control.live_without_timeout(&control.state(), Scope::All).await);
    live.await??.storage.devices.values().map(|space| space.used_bytes).sum()
}

pub(super) async fn await_empty(script: &Script, machine: &Machine) {
    let empty = async {
        while used_bytes(machine).await != Some(0) {
            script.bed.sleep(Duration::from_millis(300)).await;
        }
    };
    script.bed.in_time(&format!("deleting the chunks on {}", machine.name), empty).await;
}

pub(super) fn volume_name(script: &Script) -> VolumeName {
    VolumeName::parse(&format!("{}/v1", script.tenant.name())).expect("a valid name")
}

/// Shuts the owner down while hosts use the other nodes. They must not wait for its lease to end.
///
/// # Errors
/// Returns the first checker failure.
pub fn shutdown(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let owner = script.arrange(Victim::Owner).await;
        let probes = script.probes(&script.replicas()).await;
        let restart = async {
            owner.shut_down().await;
            owner.crash(Crash::Process);
            script.bed.sleep(Duration::from_secs(2)).await;
            owner.start();
            script.bed.await_health().await;
        };
        probes.during(restart).await
    })
}

/// Shuts all nodes down at once. No group may move, and no data may be lost. Measures the slowest shutdown.
///
/// # Errors
/// Returns the first checker failure.
pub fn shutdown_of_all_nodes(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let bed = &script.bed;
        let owner = script.owner();
        script.fill(&owner, 20).await;
        let _disruption = bed.disrupt();
        let epoch = script.group().epoch;
        let began = bed.now();
        join_all(bed.machines.iter().map(async |machine| {
            machine.shut_down().await;
            // With odd seeds, the quorum lasts long enough for a move.
            if machine.id != owner.id && seed % 2 == 1 {
                bed.sleep(Duration::from_millis(500)).await;
            }
            let state = machine.state().expect("the process has not ended yet");
            let has_stayed = state.catalog().groups()[script.tenant.name()].epoch == epoch;
            script.ensure("shutdown", has_stayed, "the group has moved to a node that is stopping").await;
            machine.crash(Crash::Process);
        }))
        .await;
        let took = bed.now().since(began);
        bed.machines.iter().for_each(|machine| machine.start());
        bed.await_health().await;
        script.audit().await;
        took
    })
}

/// Lowers the replica count to 1 and raises it again under load. The dropped nodes must free their space,
/// and the new replicas must survive the loss of the only original one.
///
/// # Errors
/// Returns the first checker failure.
pub fn replica_count(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, name) = (&script.bed, script.tenant.name());
        script.fill(&script.owner(), 100).await;
        // The owner keeps its store, even if that is the last one of the copyset.
        let owner = script.replicas().remove(1);
        script.move_to(&owner).await;
        let probes = script.probes(&bed.machines).await;
        let changes = async {
            bed.await_health().await;
            script.submit(set_replicas(name, 1, 1)).await;
            script.ensure("command", script.owner().id == owner.id, "the group has moved").await;
            for machine in script.all_but(&[script.owner()]) {
                await_departure(script, &machine).await;
            }
            script.submit(set_replicas(name, 3, 2)).await;
            bed.await_health().await;
        };
        let gap = probes.during(changes).await;
        script.owner().crash(Crash::Power);
        script.audit().await;
        gap
    })
}

/// Replicates a group of one node across the cluster under load, and then loses that node.
///
/// # Errors
/// Returns the first checker failure.
pub fn conversion(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, home, others) = (&script.bed, script.owner(), script.replicas());
        let operator = Operator::new(bed.env.clone(), Site::Node(Rc::clone(&home)));
        let plan = GroupPlan { replicas: 1, min_replicas: 1, ..SMALL_GROUP };
        let mut tenant = Tenant::new(operator, Rc::clone(&bed.clients), "local", plan, Tolerance::default());
        let volume = bed.in_time("creating a group on one node", tenant.set_up()).await;
        let is_spread = bed.group(tenant.name()).is_some_and(|group| !group.failure_domain.is_device());
        script.ensure("command", !is_spread, "the group spans nodes").await;
        let probes = Probes::new(bed, &tenant, &volume, &others).await;
        let convert = async {
            script.submit(set_replicas(tenant.name(), 3, 2)).await;
            bed.await_health().await;
            script.lose(&home, Loss::Power).await;
        };
        probes.during(convert).await
    })
}

/// Removes a replica node for good, in a cluster of 5. Its replacement must suffice for reading all data.
///
/// # Errors
/// Returns the first checker failure.
pub fn replacement(test: &str, seed: u64) -> Measured {
    run(test, seed, 5, Planted::default(), async |script| {
        let (owner, lost, before) = (script.owner(), script.replicas().remove(0), script.group());
        script.fill(&owner, 100).await;
        let node = lost.state().expect("the node is up").local_node();
        lost.crash(Crash::Power);
        let removed = owner.call(async move |control| control.remove_node(node, true).await).await;
        script.ensure("command", matches!(removed, Some(Ok(()))), format!("{removed:?}")).await;
        script.bed.machines.retain(|machine| machine.id != lost.id);
        let is_rebuilt = async {
            let group = script.group().id;
            loop {
                let live = owner
                    .call(async |control| control.live_without_timeout(&control.state(), Scope::All).await);
                let storage = live.await.flatten().expect("the owner is up").storage;
                if !storage.degraded.contains_key(&group) && !storage.unavailable.contains_key(&group) {
                    return;
                }
                script.bed.sleep(Duration::from_millis(300)).await;
            }
        };
        script.bed.in_time("the rebuild", is_rebuilt).await;
        let group = script.group();
        let added = group.replica_nodes().find(|node| !before.is_replica_node(*node));
        let added = added.and_then(|node| script.bed.machine_of(node)).expect("the group is not degraded");
        script.submit(set_replicas(script.tenant.name(), 3, 1)).await;
        // Without their disks, the other two nodes still vote.
        for machine in script.replicas().into_iter().chain([owner]).filter(|it| it.id != added.id) {
            machine.bays.unplug_all(&script.bed.control);
        }
        script.bed.sleep(Duration::from_secs(3)).await;
        script.audit().await;
        Duration::ZERO
    })
}

/// Restores a snapshot as soon as the group has a new owner, and deletes the group while the former owner is
/// down. All nodes must release their space.
///
/// # Errors
/// Returns the first checker failure.
pub fn restore_and_deletion(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, target, volume) = (&script.bed, script.tenant.name().clone(), volume_name(script));
        let (owner, gateway) = (script.arrange(Victim::Owner).await, script.replicas().remove(0));
        let snapshot = SnapshotName::parse(&format!("{target}@s")).expect("a valid name");
        let block = |byte| vec![byte; script.volume.block_bytes as usize];
        let expect = async |request: Request, expected: Answer| {
            let host = script.host().await;
            let answer = script.link(&host, &gateway).await.send(&request).await;
            script.ensure("data", answer == expected, format!("{request:?}: {answer:?}")).await;
        };
        let detach = || Action::DetachVolume { target: target.clone(), volume: volume.clone() };
        expect(Request::Write(1, block(1)), Answer::Done).await;
        script.submit(Action::CreateSnapshot { snapshot: snapshot.clone(), id: None }).await;
        expect(Request::Write(1, block(2)), Answer::Done).await;
        script.submit(detach()).await;

        owner.crash(Crash::Power);
        bed.wait_until(|| {
            gateway.state().is_some_and(|it| {
                it.membership().node_name(it.catalog().groups()[&target].owner) != owner.name.as_str()
            })
        })
        .await;
        script
            .submit(Action::RestoreSnapshot { snapshot: snapshot.clone(), volume: None, force: false })
            .await;
        script
            .submit(Action::AttachVolume { target: target.clone(), volume: volume.clone(), nsid: Some(1) })
            .await;
        expect(Request::Read(1), Answer::Data(block(1))).await;

        script.submit(detach()).await;
        script.submit(Action::DeleteSnapshot { snapshot }).await;
        script.submit(Action::DeleteVolume { volume }).await;
        owner.start();
        for machine in &bed.machines {
            await_empty(script, machine).await;
        }
        Duration::ZERO
    })
}

/// Loses the owner of 8 groups while the intents of the other nodes wait for unresponsive disks. Measures the
/// time until all groups are open again.
///
/// # Errors
/// Returns the first checker failure.
pub fn busy_successors(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, owner) = (&script.bed, script.arrange(Victim::Owner).await);
        let to = script.group().owner;
        for number in 1..8 {
            let mut tenant = bed.tenant(&format!("g{number}"), SMALL_GROUP, Tolerance::default());
            bed.in_time("creating a group", tenant.set_up()).await;
            script.submit(Action::MoveGroup { group: tenant.name().clone(), to }).await;
        }
        let others = script.replicas();
        let add_disks = join_all(others.iter().map(async |machine| {
            let (path, disk) = ("/dev/slow".to_owned(), bed.control.disk("slow", machine.plan.disk));
            let slow = DiskFaults {
                slow: Rate::percent(100),
                slow_max: Duration::from_secs(25),
                ..Profile::fault_free().disk
            };
            bed.control.set_disk_faults(disk, Some(slow));
            machine.bays.plug(&path, disk);
            let id = script.tenant.operator().new_id();
            let new = NewDevice {
                id,
                path,
                size_bytes: None,
                class: None,
                force: false,
                identity: DiskIdentity::default(),
                secret_hash: None,
                replaces: None,
            };
            machine.call(async |control| control.submit(Action::AddDevice(new)).await.map(drop)).await
        }));
        let takeover = async {
            bed.wait_until(|| bed.state().is_some_and(|state| state.intents().all().len() == others.len()))
                .await;
            let began = bed.now();
            owner.crash(Crash::Power);
            while open_groups(&others).await < 8 {
                bed.sleep(Duration::from_millis(20)).await;
            }
            Duration::from_nanos(bed.now().0 - began.0)
        };
        let too_fast = async {
            let results = add_disks.await;
            bed.fail("command", format!("the slow disks were added before the takeover: {results:?}")).await
        };
        bed.in_time("the takeover", or(takeover, too_fast)).await
    })
}

/// Verifies a group while a replica node is down. Neither the check nor the scrub may report corruption.
///
/// # Errors
/// Returns the first checker failure.
pub fn check_while_degraded(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (victim, group) = (script.arrange(Victim::Replica).await, Some(script.tenant.name().clone()));
        let (owner, env) = (script.owner(), script.bed.env.clone());
        script.fill(&owner, 100).await;
        victim.crash(Crash::Power);
        // The first scrub starts 5 s after the node.
        script.bed.sleep(Duration::from_secs(8)).await;
        let checked = owner.call(async move |control| {
            control.submit(Action::CheckGroups { group }).await.ok()?;
            let operation = *control.state().operations().all().last_key_value()?.0;
            while control.state().operations().all()[&operation].is_running() {
                sleep(&env, Duration::from_millis(100)).await;
            }
            let scrubs = control.live_without_timeout(&control.state(), Scope::All).await?.storage.scrubs;
            Some((control.check_result(operation).await.ok()??, scrubs))
        });
        let found = script.bed.in_time("the check", checked).await.flatten();
        let is_clean = found.as_ref().is_some_and(|(groups, scrubs)| {
            matches!(&groups[..], [group] if group.blocks > 0 && group.corruptions.is_empty())
                && scrubs.values().all(|scrub| scrub.corruptions == 0 && scrub.last_pass_age_ms.is_some())
        });
        script.ensure("integrity", is_clean, format!("{found:?}")).await;
        Duration::ZERO
    })
}

/// Moves the group to a node that has a lease, but reaches no other replica node. Measures the time until another
/// node serves the group.
///
/// # Errors
/// Returns the first checker failure.
pub fn stalled_owner(test: &str, seed: u64) -> Measured {
    let separate_roles = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.roles = &[NodeRole::Storage, NodeRole::Gateway]);
        (nodes[0].roles, nodes[0].relays) = (&[NodeRole::Control], false);
    };
    run_adjusted(test, seed, 4, Planted::default(), separate_roles, async |script| {
        let (bed, group) = (&script.bed, script.tenant.name().clone());
        let (stalled, others) = (script.replicas().remove(0), [script.owner(), script.replicas().remove(1)]);
        script.fill(&script.owner(), 20).await;
        others.iter().for_each(|other| bed.control.set_partition(stalled.id, other.id, true));
        let (began, to) = (bed.now(), stalled.state().expect("the node is up").local_node());
        let epoch = script.group().epoch;
        // The command fails after its commit, because the group is not served.
        bed.machines[0]
            .call(async move |it| it.submit(Action::MoveGroup { group, to }).await.map(drop))
            .await;
        script.ensure("command", script.group().epoch > epoch, "the group has not moved").await;
        let served = async {
            while open_groups(&others).await == 0 {
                bed.sleep(Duration::from_millis(100)).await;
            }
        };
        bed.in_time("the handover", served).await;
        let took = Duration::from_nanos(bed.now().0 - began.0);
        others.iter().for_each(|other| bed.control.set_partition(stalled.id, other.id, false));
        bed.await_health().await;
        script.audit().await;
        took
    })
}

/// Returns the number of groups that `machines` serve.
async fn open_groups(machines: &[Rc<Machine>]) -> usize {
    let mut count = 0;
    for machine in machines {
        let live =
            machine.call(async |control| control.live_without_timeout(&control.state(), Scope::All).await);
        let storage = live.await.flatten().unwrap_or_default().storage;
        count += storage.groups.keys().filter(|group| !storage.unavailable.contains_key(group)).count();
    }
    count
}
