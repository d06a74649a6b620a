//! Snapshot schedules and the event log in a cluster of 3 nodes.

use super::cluster::{node_id, snapshot};
use super::model::{Cluster, simulate};
use super::{sleep_ms, wait_until};
use crate::service::*;
use ashlar_state::testing::{id_of, log_volume, name, snapshot_name};
use ashlar_state::{
    Action, BackupAction, BackupLocation, BackupTask, Group, Retention, ScheduleAction, State,
    TemporariesStep,
};

const INTERVAL_MS: u64 = 20_000;

fn schedule(last: u32) -> Action {
    let retention = Retention { last, ..Retention::default() };
    Action::Schedule {
        group: name("db"),
        step: ScheduleAction::Set { interval_seconds: INTERVAL_MS / 1000, retention },
    }
}

/// Creates the group `db` on the first node, with a manual snapshot and a schedule.
async fn create(cluster: &Cluster, retained: u32) -> ControlHandle {
    let control = cluster.process(0).control.acting_as(name("alice"));
    for action in [Action::CreateVolume(log_volume("db")), snapshot("db@manual"), schedule(retained)] {
        control.submit(action).await.unwrap();
    }
    control
}

fn group(control: &ControlHandle) -> Group {
    control.state().catalog().groups()[&name("db")].clone()
}

/// Returns the period of each scheduled snapshot.
fn periods(control: &ControlHandle) -> Vec<u64> {
    group(control).scheduled_snapshots().map(|it| it.created_ms / INTERVAL_MS).collect()
}

fn logged(state: &State, kind: &str) -> usize {
    state.event_log().before(u64::MAX).filter(|(_, entry)| entry.kind == kind).count()
}

#[test]
fn every_period_gets_one_snapshot_while_owners_and_leaders_fail() {
    for seed in 1..=2 {
        simulate(seed, async |cluster| {
            let mut control = create(&cluster, 100).await;
            for round in 0..4 {
                let leader = control.cluster_status().await.unwrap().leader.unwrap();
                let victim = if round % 2 == 0 { group(&control).owner } else { leader };
                let victim = (0..3).find(|index| node_id(&cluster, *index) == victim).unwrap();
                control = cluster.process((victim + 1) % 3).control;
                control.wait_for_state(|state| (!state.intents().all().is_empty()).then_some(())).await;
                let count = periods(&control).len();
                if round < 2 {
                    cluster.crash(victim)
                } else {
                    cluster.isolate(victim, true)
                }
                wait_until(&cluster.env, "the schedule continues", || periods(&control).len() > count + 1)
                    .await;
                if round < 2 {
                    cluster.start(victim, Startup::Normal)
                } else {
                    cluster.isolate(victim, false)
                }
                // Not `converge`: the model does not open the volumes of a group that it takes over.
                let returned = cluster.ready(victim).await.control;
                while returned.read_barrier().await.is_err() {}
                let has_lease =
                    || control.state().membership().incarnation_of(node_id(&cluster, victim)).is_some();
                wait_until(&cluster.env, "the node has a lease again", has_lease).await;
            }
            let all = periods(&control);
            assert!(all.windows(2).all(|pair| pair[1] == pair[0] + 1), "{all:?}");

            control.submit(schedule(2)).await.unwrap();
            wait_until(&cluster.env, "the oldest are pruned", || periods(&control).len() == 2).await;
            assert!(periods(&control)[0] >= all[all.len() - 2]);
            assert!(group(&control).snapshot(&name("manual")).is_some());
            let state = control.state();
            assert!(logged(&state, "node_down") >= 4 && logged(&state, "failover") >= 2);
            assert_eq!(["create_snapshot", "prune_snapshots"].map(|kind| logged(&state, kind)), [1, 0]);
        });
    }
}

#[test]
fn full_pool_is_reported_once_and_does_not_stop_pruning() {
    simulate(1, async |cluster| {
        let (control, env) = (create(&cluster, 3).await, &cluster.env);
        let failure = || group(&control).schedule.unwrap().failure;
        wait_until(env, "there are 3 snapshots", || periods(&control).len() == 3).await;
        let taken = periods(&control);
        cluster.process(0).model.is_full.set(true);
        sleep_ms(env, 4 * INTERVAL_MS).await;
        assert_eq!(periods(&control), taken, "age alone expires nothing");
        assert!(failure().unwrap().contains("the devices are full"));

        control.submit(schedule(1)).await.unwrap();
        wait_until(env, "the oldest are pruned", || periods(&control) == taken[2..]).await;
        cluster.process(0).model.is_full.set(false);
        sleep_ms(env, INTERVAL_MS).await;
        wait_until(env, "the schedule recovers", || failure().is_none()).await;
        assert_eq!(
            ["schedule_failed", "schedule_recovered"].map(|kind| logged(&control.state(), kind)),
            [1, 1]
        );
    });
}

#[test]
fn held_snapshot_expires_only_after_its_release() {
    simulate(1, async |cluster| {
        let (control, env) = (create(&cluster, 2).await, &cluster.env);
        wait_until(env, "there is a snapshot", || !periods(&control).is_empty()).await;
        let (db, first) = (group(&control), periods(&control)[0]);
        let snapshot = db.scheduled_snapshots().next().map(|it| it.name.clone());
        let task = BackupTask::Create {
            backup: snapshot_name("db@b"),
            group: db.id,
            snapshot,
            full: false,
            scheduled: false,
        };
        let location =
            Box::new(BackupLocation { url: "file:///backups".into(), ..BackupLocation::default() });
        let submit = async |action| drop(control.submit(Action::Backup(action)).await.unwrap());
        submit(BackupAction::SetRepository { repository: name("r"), id: id_of("r"), location }).await;
        submit(BackupAction::Start { id: id_of("job"), repository: name("r"), task }).await;
        sleep_ms(env, INTERVAL_MS).await;
        wait_until(env, "a later one is pruned", || periods(&control) == [first, first + 2, first + 3]).await;
        let operation =
            control.state().operations().all().values().rfind(|it| it.kind.backup().is_some()).unwrap().id;
        control.submit(Action::CancelOperation { operation }).await.unwrap();
        wait_until(env, "it is pruned", || periods(&control) == [first + 2, first + 3]).await;
    });
}

#[test]
fn temporary_objects_last_while_they_are_renewed_and_expire_under_another_leader() {
    simulate(1, async |cluster| {
        let leader = cluster.process(0).control.cluster_status().await.unwrap().leader.unwrap();
        let leader = (0..3).find(|index| node_id(&cluster, *index) == leader).unwrap();
        let control = cluster.process((leader + 1) % 3).control;
        let submit = async |step| {
            control.submit(Action::Temporaries { group: name("db"), tag: name("t"), step }).await
        };
        submit(TemporariesStep::Begin { lifetime_seconds: 10 }).await.unwrap();
        control.submit(Action::CreateVolume(log_volume("db/t.partial"))).await.unwrap();
        for _ in 0..5 {
            sleep_ms(&cluster.env, 8000).await;
            submit(TemporariesStep::Renew).await.unwrap();
        }
        assert_eq!(control.state().catalog().volumes().len(), 1);
        cluster.crash(leader);
        control.wait_for_state(|state| state.catalog().volumes().is_empty().then_some(())).await;
        assert_eq!(logged(&control.state(), "temporaries_expired"), 1);
    });
}
