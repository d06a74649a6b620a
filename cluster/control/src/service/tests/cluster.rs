//! A cluster of 3 nodes under crashes and partitions.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::FutureExt;
use futures_lite::future::zip;

use super::model::{Cluster, FINDING_BYTES, Objects, simulate};
use super::{DISK_FULL, sleep_ms, wait_until};
use crate::service::*;
use ashlar_api::{Health, Phase};
use ashlar_env::join::join;
use ashlar_env::{Clock, Rng};
use ashlar_state::testing::{log_volume, name, new_host, snapshot_name, volume_name};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, ErrorEffect, FailureDomain, NewVolume, NodeChange, NodeId, NodeRole,
};

/// The time within which every request ends.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);

pub(super) fn node_id(cluster: &Cluster, index: usize) -> NodeId {
    cluster.process(index).control.state().local_node()
}

/// Returns an action that creates a volume in a group that stays on one node.
fn unshared(volume: &str) -> Action {
    Action::CreateVolume(NewVolume { failure_domain: Some(FailureDomain::Device), ..log_volume(volume) })
}

/// Creates a volume on the node `owner`, through the node `origin`.
async fn create(cluster: &Cluster, origin: usize, owner: usize, volume: &str) -> Result<Applied, ApiError> {
    let (control, owner) = (cluster.process(origin).control, node_id(cluster, owner));
    control.submit_on(unshared(volume), Some(owner)).await
}

pub(super) fn snapshot(text: &str) -> Action {
    Action::CreateSnapshot { snapshot: snapshot_name(text), id: None }
}

#[test]
fn any_node_accepts_commands_and_reports_for_all() {
    simulate(1, async |cluster| {
        let state = create(&cluster, 0, 1, "db").await.unwrap().state;
        let (volume, group) =
            (state.catalog().volume(&volume_name("db")).unwrap(), state.catalog().groups()[&name("db")].id);
        assert!(cluster.process(1).model.open.borrow().contains(&volume.id), "served before the response");
        let control = cluster.process(2).control;
        let state = control.submit(snapshot("db@a")).await.unwrap().state;
        let from = state.catalog().find_snapshot(&snapshot_name("db@a")).unwrap().1.id;
        let query = DiffQuery { group, volume: volume.id, from, to: None, offset_bytes: 0, extents_max: 1 };
        assert_eq!(control.diff(query).await.unwrap().next_offset_bytes, Some(7));

        let live = control.live(&state, Scope::volume(volume.id)).await;
        assert_eq!(volume_view(&state, &live, volume).io.unwrap().reads, 3);
        let status = status_view(&state, &control.live(&state, Scope::All).await, None, Phase::Ready);
        assert_eq!((status.health, status.counts.connections, status.counts.devices), (Health::Ok, 3, 3));

        // This report takes several pages, and its receiver bounds the findings.
        cluster.process(1).model.findings.set(250);
        let live = control.live(&state, Scope::volume(volume.id)).await;
        assert_eq!((live.findings.len(), live.omitted_findings[0].count), (20, 230));
        assert!(live.findings[0].cause.len() < FINDING_BYTES);

        control.submit(Action::DeleteSnapshot { snapshot: snapshot_name("db@a") }).await.unwrap();
        control.submit(Action::DeleteVolume { volume: volume_name("db") }).await.unwrap();
        assert_eq!(*cluster.machines[1].objects.borrow(), Objects::default());
    });
}

#[test]
fn isolated_node_fails_requests_and_is_reported_as_unreachable() {
    simulate(2, async |cluster| {
        let state = create(&cluster, 0, 2, "db").await.unwrap().state;
        let volume = state.catalog().volume(&volume_name("db")).unwrap();
        let (majority, minority) = (cluster.process(0).control, cluster.process(2).control);
        cluster.isolate(2, true);
        let start = cluster.env.now();
        let error = minority.submit(Action::CreateHost(new_host("lost"))).await.unwrap_err();
        assert!(error.cause.contains("quorum") && error.is_refusal(), "{error:?}");
        assert!(cluster.env.now().since(start) < Duration::from_secs(6));
        assert_eq!(minority.read_barrier().await.unwrap_err().kind, ApiErrorKind::Unavailable);

        let error = majority.submit(snapshot("db@a")).await.unwrap_err();
        assert!(error.cause.contains("node c") && error.cause.contains("unreachable"), "{error:?}");
        let live = majority.live(&state, Scope::All).await;
        assert!(volume_view(&state, &live, volume).fault.unwrap().contains("node c is unreachable"));
        assert_eq!(
            group_view(&state, &live, &name("db"), &state.catalog().groups()[&name("db")]).health,
            Health::Unavailable
        );
        let status = status_view(&state, &live, None, Phase::Ready);
        assert_eq!((status.health, status.capacity.used_bytes), (Health::Unavailable, None));

        // The isolated node misses a deletion, and so many commands that it needs a snapshot.
        majority.submit(Action::DeleteVolume { volume: volume_name("db") }).await.unwrap();
        for number in 0..100 {
            majority.submit(Action::CreateHost(new_host(&format!("h{number}")))).await.unwrap();
            sleep_ms(&cluster.env, 200).await;
        }
        assert_eq!(cluster.machines[2].objects.borrow().volumes.len(), 1);
        cluster.isolate(2, false);
        assert_eq!(cluster.converge().await.exports().hosts().len(), 100);
        assert!(cluster.process(2).model.resyncs.get() > 0);
    });
}

#[test]
fn revocation_succeeds_only_if_no_gateway_can_still_admit_the_host() {
    use ashlar_state::testing::{name, new_target};
    simulate(11, async |cluster| {
        let control = cluster.process(0).control;
        let memory = Action::CreateVolume(ashlar_state::testing::new_volume("local"));
        control.submit_on(memory, Some(node_id(&cluster, 2))).await.unwrap();
        control.submit(Action::CreateVolume(log_volume("shared"))).await.unwrap();
        control.submit(Action::CreateHost(new_host("h"))).await.unwrap();
        for text in ["local", "shared"] {
            let attach = Action::AttachVolume { target: name(text), volume: volume_name(text), nsid: None };
            let allow = Action::AllowHosts { target: name(text), hosts: [name("h")].into() };
            for action in [Action::CreateTarget(new_target(text)), attach, allow] {
                control.submit(action).await.unwrap();
            }
        }
        let deny = |text| control.submit(Action::DenyHost { target: name(text), host: name("h") });
        let isolated = node_id(&cluster, 2);
        cluster.isolate(2, true);
        deny("shared").await.unwrap();
        assert_eq!(
            control.state().membership().incarnation_of(isolated),
            None,
            "it can no longer reach a group"
        );
        // The second changes nothing.
        let close = || control.submit(Action::SetAnyHost { target: name("local"), any_host: false });
        for error in [deny("local").await.unwrap_err(), close().await.unwrap_err()] {
            assert!(
                error.cause.ends_with("the change: c") && error.impact.contains("was committed"),
                "{error:?}"
            );
        }
        let state = control.state();
        let status = status_view(&state, &control.live(&state, Scope::Summary).await, None, Phase::Ready);
        assert!(status.findings[0].impact.concat().contains("hosts whose access was revoked"), "{status:?}");
        cluster.isolate(2, false);
        cluster.converge().await;
        close().await.unwrap();
    });
}

#[test]
fn intent_of_a_node_that_becomes_unreachable_is_cancelled_and_undone() {
    simulate(3, async |cluster| {
        create(&cluster, 0, 2, "db").await.unwrap();
        let (control, model) = (cluster.process(0).control, cluster.process(2).model);
        model.hangs.set(true);
        let isolate = async {
            let objects = &cluster.machines[2].objects;
            wait_until(&cluster.env, "the snapshot exists", || !objects.borrow().snapshots.is_empty()).await;
            // Neither a save nor another node's intent waits for the hung one.
            let volume = control.state().catalog().volume(&volume_name("db")).unwrap().id;
            let epoch = control.state().catalog().groups()[&name("db")].epoch;
            cluster.process(2).control.save_reservation_in_epoch(volume, vec![1], epoch).await.unwrap();
            create(&cluster, 0, 1, "other").await.unwrap();
            cluster.isolate(2, true);
            model.hangs.set(false);
        };
        let error = zip(control.submit(snapshot("db@a")), isolate).await.0.unwrap_err();
        assert!(error.cause == "node c lost its lease" && error.is_refusal(), "{error:?}");
        cluster.isolate(2, false);
        assert!(cluster.converge().await.catalog().groups()[&name("db")].snapshots.is_empty());
    });
}

#[test]
fn intent_of_a_node_with_a_full_disk_fails_in_bounded_time() {
    simulate(9, async |cluster| {
        cluster.machines[2].disk.borrow().set_fault(DISK_FULL);
        let start = cluster.env.now();
        let error = create(&cluster, 0, 2, "db").await.unwrap_err();
        assert!(error.cause.contains("node c") && error.is_refusal(), "{error:?}");
        assert!(cluster.env.now().since(start) < ANSWER_TIME_MAX);
        cluster.machines[2].disk.borrow().set_fault(None);
        assert!(cluster.converge().await.catalog().volumes().is_empty());
    });
}

#[test]
fn removed_node_is_replaced_and_cannot_return() {
    simulate(10, async |cluster| {
        create(&cluster, 0, 2, "db").await.unwrap();
        let (control, lost) = (cluster.process(0).control, node_id(&cluster, 2));
        cluster.crash(2);
        cluster.start(3, Startup::Join(cluster.token(0).await));
        cluster.ready(3).await;
        assert_eq!(control.remove_node(lost, false).await.unwrap_err().kind, ApiErrorKind::Conflict);
        control.remove_node(lost, true).await.unwrap();
        let members = control.cluster_status().await.unwrap().members;
        assert!(members.len() == 3 && members.values().all(|member| member.is_voter), "{members:?}");
        cluster.start(2, Startup::Normal);
        assert!(cluster.error(2).await.cause.contains("removed"));
        assert_eq!(cluster.machines[2].objects.borrow().volumes.len(), 1);
        assert_eq!(control.submit(snapshot("db@a")).await.unwrap_err().kind, ApiErrorKind::Unavailable);
    });
}

#[test]
fn interrupted_restore_is_not_repeated() {
    simulate(4, async |cluster| {
        create(&cluster, 0, 1, "db").await.unwrap();
        let (control, model) = (cluster.process(0).control, cluster.process(1).model);
        control.submit(snapshot("db@a")).await.unwrap();
        model.hangs.set(true);
        let restart = async {
            wait_until(&cluster.env, "the restore has taken effect", || model.restores.get() == 1).await;
            cluster.crash(1);
            cluster.start(1, Startup::Normal);
        };
        let restore = Action::RestoreSnapshot { snapshot: snapshot_name("db@a"), volume: None, force: false };
        let error = zip(control.submit(restore), restart).await.0.unwrap_err();
        assert!(error.impact.contains("may have been restored"), "{error:?}");
        cluster.converge().await;
        assert_eq!(cluster.process(1).model.restores.get(), 0);
    });
}

#[test]
fn node_without_a_quorum_does_not_open_its_storage() {
    simulate(5, async |cluster| {
        create(&cluster, 0, 2, "db").await.unwrap();
        (0..3).for_each(|index| cluster.crash(index));
        cluster.start(2, Startup::Normal);
        sleep_ms(&cluster.env, 30_000).await;
        assert_eq!(cluster.process(2).control.phase(), Phase::Starting);
        (0..2).for_each(|index| cluster.start(index, Startup::Normal));
        assert_eq!(cluster.converge().await.catalog().volumes().len(), 1);
    });
}

#[test]
fn a_join_that_reaches_no_member_suggests_the_firewall() {
    simulate(1, async |cluster| {
        let token = cluster.token(0).await;
        let address = token.addresses().next().unwrap().to_string();
        (0..3).for_each(|node| cluster.crash(node));
        cluster.start(3, Startup::Join(token));
        let error = cluster.error(3).await;
        assert!(error.hint.contains(&address) && error.hint.contains("firewall"), "{error:?}");
    });
}

#[test]
fn duplicate_names_foreign_nodes_and_copied_directories_are_refused() {
    simulate(6, async |cluster| {
        // This is also how a node with a wiped data directory appears.
        cluster.start_as(3, name("b"), Startup::Join(cluster.token(0).await));
        assert!(cluster.error(3).await.cause.contains("name"));

        cluster.crash(3);
        cluster.machines[3].disk.take();
        cluster.start(3, Startup::Normal);
        cluster.ready(3).await;
        cluster.crash(3);
        cluster.start(3, Startup::Join(cluster.token(0).await));
        assert!(cluster.error(3).await.cause.contains("another cluster"));

        cluster.crash(3);
        cluster.machines[3].disk.replace(cluster.machines[1].disk.borrow().duplicate());
        cluster.start_as(3, name("b"), Startup::Normal);
        assert!(cluster.error(3).await.cause.contains("copied"));
        assert_eq!(cluster.process(3).control.phase(), Phase::Starting);
        create(&cluster, 0, 1, "db").await.unwrap();
        assert_eq!(cluster.converge().await.membership().nodes().len(), 3);
    });
}

#[test]
fn voters_follow_the_control_role() {
    simulate(7, async |cluster| {
        cluster.start(3, Startup::Join(cluster.token(1).await));
        let (control, demoted) = (cluster.ready(3).await.control, node_id(&cluster, 0));
        let change = NodeChange { roles: Some([NodeRole::Storage].into()), ..NodeChange::default() };
        control.submit(Action::UpdateNode { node: demoted, change }).await.unwrap();
        for _ in 0..100 {
            let members = control.cluster_status().await.unwrap().members;
            if members.iter().all(|(node, member)| member.is_voter == (*node != demoted)) {
                return;
            }
            sleep_ms(&cluster.env, 100).await;
        }
        panic!("the voters did not change");
    });
}

#[test]
fn lost_quorum_is_rebuilt_from_a_survivor_or_a_backup() {
    for from_backup in [false, true] {
        simulate(8, async move |cluster| {
            create(&cluster, 0, 1, "kept").await.unwrap();
            create(&cluster, 0, 2, "offline").await.unwrap();
            let backup = cluster.process(0).control.backup().await.unwrap();
            sleep_ms(&cluster.env, 1000).await;
            let applied = cluster.process(1).control.state().applied();
            (0..3).for_each(|index| cluster.crash(index));
            if from_backup {
                cluster.machines[1].disk.take();
            }
            cluster.start(1, if from_backup { Startup::Restore(backup) } else { Startup::Rebuild });
            let process = || cluster.machines[1].process.borrow().clone();
            while process().is_none_or(|it| it.control.phase() != Phase::Recovering) {
                sleep_ms(&cluster.env, 50).await;
            }
            assert!(
                cluster.process(1).control.state().position().applied <= applied,
                "a later copy would not win"
            );
            let resume = Action::Recovery(ashlar_state::RecoveryAction::Resume);
            cluster.process(1).control.submit(resume).await.unwrap();
            let control = cluster.ready(1).await.control;
            let state = control.submit(snapshot("kept@a")).await.unwrap().state;
            assert_eq!(cluster.machines[1].objects.borrow().volumes.len(), 1);
            let live = control.live(&state, Scope::All).await;
            let fault =
                |text| volume_view(&state, &live, state.catalog().volume(&volume_name(text)).unwrap()).fault;
            assert!(fault("kept").is_none() && fault("offline").is_some());
            cluster.start(3, Startup::Join(cluster.token(1).await));
            cluster.ready(3).await;
        });
    }
}

/// For each volume and snapshot name, whether it must exist. `None` if that is unknown.
type Ledger = RefCell<BTreeMap<String, Option<bool>>>;

/// Submits `action` to a random node. Returns whether it took effect, or `None` if that is unknown.
async fn attempt(cluster: &Cluster, action: Action) -> Option<bool> {
    let machine = &cluster.machines[cluster.env.random_below(3) as usize];
    let Some(process) = machine.process.borrow().clone() else { return Some(false) };
    let (crashes, start) = (machine.crashes.get(), cluster.env.now());
    let crashed = async {
        while machine.crashes.get() == crashes {
            assert!(cluster.env.now().since(start) < ANSWER_TIME_MAX, "no answer to {action:?}");
            sleep_ms(&cluster.env, 50).await;
        }
        None
    };
    let answered = async {
        match process.control.submit(action.clone()).await {
            Ok(_) => Some(true),
            Err(error) => (error.effect != ErrorEffect::Unknown).then_some(false),
        }
    };
    crashed.or(answered).await
}

/// Creates and deletes volumes and snapshots until `is_done`.
async fn run_client(cluster: &Cluster, client: u32, ledger: &Ledger, is_done: &Cell<bool>) {
    let record = |name: &str, exists| _ = ledger.borrow_mut().insert(name.to_owned(), exists);
    for number in (0..).take_while(|_| !is_done.get()) {
        sleep_ms(&cluster.env, 100).await;
        let volume = format!("v{client}-{number}");
        let exists = attempt(cluster, unshared(&volume)).await;
        record(&volume, exists);
        if exists != Some(true) {
            continue;
        }
        let reader = cluster.machines[cluster.env.random_below(3) as usize].process.borrow().clone();
        if let Some(reader) = reader {
            let crashed = async {
                sleep_ms(&cluster.env, 6000).await;
                false
            };
            if async { reader.control.read_barrier().await.is_ok() }.or(crashed).await {
                assert!(
                    reader.control.state().catalog().volume(&volume_name(&volume)).is_some(),
                    "stale read of {volume}"
                );
            }
        }
        if cluster.env.random_below(2) == 0 {
            let name = format!("{volume}@a");
            record(&name, attempt(cluster, snapshot(&name)).await);
        } else {
            let is_deleted = attempt(cluster, Action::DeleteVolume { volume: volume_name(&volume) }).await;
            record(&volume, is_deleted.map(|is_deleted| !is_deleted));
        }
    }
}

async fn inject_faults(cluster: &Cluster) {
    let env = &cluster.env;
    for _ in 0..8 {
        sleep_ms(env, env.random_below(1500)).await;
        let (index, kind) = (env.random_below(3) as usize, env.random_below(5));
        let (machine, duration_ms) = (&cluster.machines[index], 1 << env.random_below(14));
        let crashed = match kind {
            0 => index..index + 1,
            1 => 0..3,
            _ => 0..0,
        };
        crashed.clone().for_each(|index| cluster.crash(index));
        match kind {
            2 => cluster.isolate(index, true),
            3 => machine.disk.borrow().set_fault(DISK_FULL),
            4 => cluster.sim.pause(machine.node, Duration::from_millis(duration_ms)),
            _ => {}
        }
        sleep_ms(env, duration_ms).await;
        cluster.isolate(index, false);
        machine.disk.borrow().set_fault(None);
        crashed.for_each(|index| cluster.start(index, Startup::Normal));
    }
}

/// `ASHLAR_SEEDS` sets the number of seeds, and `ASHLAR_FIRST_SEED` the first.
#[test]
fn answers_hold_and_data_planes_converge_under_random_faults() {
    let (seeds, acknowledged) = (ashlar_sim::selection::seeds(0..3), Rc::new(Cell::new(0)));
    for seed in seeds.clone() {
        let acknowledged = acknowledged.clone();
        simulate(seed, async move |cluster| {
            cluster
                .machines
                .iter()
                .for_each(|machine| machine.disk.borrow().set_latency(Duration::from_millis(3)));
            let (ledger, is_done) = (Ledger::default(), Cell::new(false));
            let faults = async {
                inject_faults(&cluster).await;
                is_done.set(true);
            };
            zip(faults, join((0..3).map(|client| run_client(&cluster, client, &ledger, &is_done)))).await;
            let state = cluster.converge().await;
            for (name, expected) in ledger.take() {
                let exists = match name.contains('@') {
                    true => state.catalog().find_snapshot(&snapshot_name(&name)).is_ok(),
                    false => state.catalog().volume(&volume_name(&name)).is_some(),
                };
                assert!(expected.is_none_or(|expected| expected == exists), "{name}: expected {expected:?}");
                acknowledged.set(acknowledged.get() + u64::from(expected == Some(true)));
            }
        });
    }
    assert!(acknowledged.get() > 10 * (seeds.end - seeds.start), "the cluster made little progress");
}
