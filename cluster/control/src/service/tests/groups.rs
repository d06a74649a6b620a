//! Groups that span a cluster of 3 nodes.

use std::time::Duration;

use futures_lite::future::zip;

use super::cluster::{node_id, snapshot};
use super::model::{Cluster, simulate};
use super::{sleep_ms, wait_until};
use crate::service::*;
use ashlar_api::{Health, Phase};
use ashlar_env::Clock;
use ashlar_env::join::join;
use ashlar_state::testing::{log_volume, name, new_target, snapshot_name, volume_name};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Group, LaneUpdate, NodeReport, REASSIGNED_GROUPS_MAX, RESERVED_SEGMENTS,
};

/// Creates the group `db`, which the node `owner` owns.
async fn create(cluster: &Cluster, owner: usize) -> Group {
    let applied = cluster.process(owner).control.submit(Action::CreateVolume(log_volume("db"))).await;
    let group = applied.unwrap().state.catalog().groups()[&name("db")].clone();
    assert_eq!((group.owner, group.replica_nodes().count()), (node_id(cluster, owner), 3));
    group
}

fn group(control: &ControlHandle) -> Group {
    control.state().catalog().groups()[&name("db")].clone()
}

/// Returns the health of `db` and of the cluster.
async fn health(control: &ControlHandle) -> [Health; 2] {
    let (state, group) = (control.state(), group(control));
    let live = control.live(&state, Scope::Objects { volumes: Vec::new(), groups: vec![group.id] }).await;
    let status = status_view(&state, &control.live(&state, Scope::Summary).await, None, Phase::Ready);
    [group_view(&state, &live, &name("db"), &group).health, status.health]
}

#[test]
fn group_of_a_dead_owner_is_degraded_and_accepts_commands() {
    simulate(1, async |cluster| {
        let before = create(&cluster, 2).await;
        let control = cluster.process(0).control;
        assert_eq!(health(&control).await, [Health::Ok; 2]);
        let (version, start) = (control.state().assignment_version(), cluster.env.now());
        cluster.crash(2);
        control.next_assignment(version).await;
        assert!(cluster.env.now().since(start) < Duration::from_millis(1600));
        assert_ne!(group(&control).owner, before.owner);
        assert_eq!(health(&control).await, [Health::Degraded; 2]);
        control.submit(snapshot("db@a")).await.unwrap();

        cluster.start(2, Startup::Normal);
        cluster.ready(2).await;
        sleep_ms(&cluster.env, 1000).await;
        assert_eq!(health(&control).await, [Health::Ok; 2]);
    });
}

#[test]
fn deposed_writer_is_refused_on_the_same_node_too() {
    simulate(2, async |cluster| {
        let Group { id, epoch, owner, .. } = create(&cluster, 0).await;
        let control = cluster.process(0).control;
        let volume = control.state().catalog().volume(&volume_name("db")).unwrap().id;
        assert_eq!(control.issue_lane_epoch(id, 0, 6, epoch).await, Ok(7));
        assert_eq!(control.reserve_segments(id, 0, 7, 5, epoch).await, Ok(5..5 + RESERVED_SEGMENTS));
        control.save_reservation_in_epoch(volume, vec![1], epoch).await.unwrap();

        for to in [node_id(&cluster, 1), owner] {
            control.submit(Action::MoveGroup { group: name("db"), to }).await.unwrap();
        }
        let written =
            Action::Report(NodeReport::UpdateLane { group: id, lane: 0, update: LaneUpdate::Written });
        let errors = [
            control.issue_lane_epoch(id, 0, 0, epoch).await.unwrap_err(),
            control.save_reservation_in_epoch(volume, vec![2], epoch).await.unwrap_err(),
            control.save_reservation(volume, vec![2]).await.unwrap_err(),
            control.submit(written).await.unwrap_err(),
        ];
        assert!(errors.iter().all(|error| error.kind == ApiErrorKind::Conflict), "{errors:?}");
        assert_eq!(control.issue_lane_epoch(id, 0, 0, epoch + 2).await, Ok(8));
    });
}

#[test]
fn many_groups_share_log_entries_for_their_lanes_and_all_fail_over() {
    simulate(4, async |cluster| {
        let (control, survivor) = (cluster.process(2).control, cluster.process(0).control);
        let owner = node_id(&cluster, 2);
        for number in 0..REASSIGNED_GROUPS_MAX + 10 {
            let create = Action::CreateVolume(log_volume(&format!("g{number}")));
            control.without_actor().submit_on(create, Some(owner)).await.unwrap();
        }
        let state = control.state();
        let groups: Vec<_> = state.catalog().groups_of(owner).map(|(_, it)| (it.id, it.epoch)).collect();
        assert!(groups.len() > REASSIGNED_GROUPS_MAX);

        let log_index = async || control.cluster_status().await.unwrap().applied_index;
        let start = log_index().await;
        // Every tenth writer has been deposed.
        let issue = async |(&(id, epoch), number): (&(_, u64), u64)| {
            let issued =
                control.issue_lane_epoch(id, 0, number, epoch - u64::from(number.is_multiple_of(10))).await;
            assert_eq!(issued.ok(), (!number.is_multiple_of(10)).then_some(number + 1));
        };
        join(groups.iter().zip(0..).map(&issue)).await;
        let entries = log_index().await - start;
        assert!(entries < 30, "{entries} log entries");

        cluster.crash(2);
        let has_groups = || survivor.state().catalog().groups_of(owner).next().is_some();
        wait_until(&cluster.env, "all groups have failed over", || !has_groups()).await;
        assert!(survivor.state().membership().reassignments().is_empty());
    });
}

#[test]
fn move_returns_when_the_new_owner_serves() {
    simulate(3, async |cluster| {
        create(&cluster, 0).await;
        let (control, model, to) =
            (cluster.process(2).control, cluster.process(1).model, node_id(&cluster, 1));
        model.is_opening.set(true);
        let moved = async {
            control.submit(Action::MoveGroup { group: name("db"), to }).await.unwrap();
            assert!(!model.is_opening.get());
        };
        let open = async {
            wait_until(&cluster.env, "the move is committed", || group(&control).owner == to).await;
            sleep_ms(&cluster.env, 5000).await;
            model.is_opening.set(false);
        };
        zip(moved, open).await;
    });
}

/// Submits `action` once `position` intents are queued.
async fn submit_at(
    cluster: &Cluster,
    position: usize,
    control: &ControlHandle,
    action: Action,
) -> Option<ApiError> {
    wait_until(&cluster.env, "its turn has come", || control.state().intents().all().len() >= position).await;
    control.submit(action).await.err()
}

/// Queues `requests` in order while the `owner` of `db` hangs in a snapshot. Returns their errors.
async fn queue(
    cluster: &Cluster,
    owner: usize,
    requests: Vec<(&ControlHandle, Action)>,
) -> Vec<Option<ApiError>> {
    let (process, count) = (cluster.process(owner), requests.len());
    process.model.hangs.set(true);
    let hung = submit_at(cluster, 0, &process.control, snapshot(&format!("db@hung{owner}")));
    let release = async {
        wait_until(&cluster.env, "all are queued", || process.control.state().intents().all().len() > count)
            .await;
        process.model.hangs.set(false);
    };
    let requests = requests.into_iter().enumerate();
    let errors = join(requests.map(|(at, (control, action))| submit_at(cluster, at + 1, control, action)));
    let ((hung, ()), errors) = zip(zip(hung, release), errors).await;
    assert_eq!(hung, None);
    errors
}

#[test]
fn commands_that_wait_behind_a_move_reach_the_new_owner() {
    // The former owner, the new owner and a third node each receive the commands.
    for origin in 0..3 {
        simulate(8, async move |cluster| {
            create(&cluster, 0).await;
            let (control, to) = (cluster.process(origin).control, node_id(&cluster, 1));
            let operator = control.acting_as(name("alice"));
            control.submit(Action::CreateTarget(new_target("t"))).await.unwrap();
            let requests = vec![
                (&control, Action::MoveGroup { group: name("db"), to }),
                (
                    &operator,
                    Action::AttachVolume { target: name("t"), volume: volume_name("db"), nsid: None },
                ),
                (&operator, Action::CreateVolume(log_volume("db/second"))),
                (&operator, snapshot("db@a")),
            ];
            assert_eq!(queue(&cluster, 0, requests).await, [None, None, None, None]);

            let state = control.state();
            assert_eq!((group(&control).owner, state.catalog().volumes().len()), (to, 2));
            assert!(
                state.exports().targets()[&name("t")]
                    .nsid_of(state.catalog().volume(&volume_name("db")).unwrap().id)
                    .is_some()
            );
            assert!(state.catalog().find_snapshot(&snapshot_name("db@a")).is_ok());
            let logged = state.event_log().before(u64::MAX).filter(|(_, entry)| entry.actor.is_some());
            let mut kinds: Vec<_> = logged.map(|(_, entry)| entry.kind.as_str()).collect();
            kinds.sort_unstable();
            assert_eq!(kinds, ["attach_volume", "create_snapshot", "create_volume"]);
        });
    }
}

#[test]
fn move_that_waits_behind_another_is_repeated_only_for_an_operator() {
    simulate(9, async |cluster| {
        create(&cluster, 0).await;
        let control = cluster.process(2).control;
        let operator = control.acting_as(name("alice"));
        let move_to = |index| Action::MoveGroup { group: name("db"), to: node_id(&cluster, index) };
        let errors = queue(&cluster, 0, vec![(&operator, move_to(1)), (&control, move_to(2))]).await;
        assert!(matches!(&errors[..], [None, Some(it)] if it.cause.contains("has moved")), "{errors:?}");
        assert_eq!(group(&control).owner, node_id(&cluster, 1));

        let errors = queue(&cluster, 1, vec![(&control, move_to(0)), (&operator, move_to(2))]).await;
        assert_eq!((errors, group(&control).owner), (vec![None, None], node_id(&cluster, 2)));
    });
}

#[test]
fn restore_is_not_repeated_by_the_next_owner() {
    simulate(4, async |cluster| {
        create(&cluster, 2).await;
        let (control, model) = (cluster.process(0).control, cluster.process(2).model);
        control.submit(snapshot("db@a")).await.unwrap();
        let crash = async {
            while model.restores.get() == 0 {
                cluster.env.sleep_until(cluster.env.now().plus(Duration::from_micros(20))).await;
            }
            cluster.crash(2);
        };
        let restore = Action::RestoreSnapshot { snapshot: snapshot_name("db@a"), volume: None, force: false };
        let error = zip(control.submit(restore), crash).await.0.unwrap_err();
        assert!(error.impact.contains("may have been restored"), "{error:?}");
        control.submit(snapshot("db@b")).await.unwrap();
        assert_eq!([0, 1].map(|index| cluster.process(index).model.restores.get()), [0, 0]);
    });
}

#[test]
fn deletion_reaches_a_replica_node_that_was_down() {
    simulate(5, async |cluster| {
        let id = create(&cluster, 0).await.id;
        cluster.crash(2);
        cluster.process(1).control.submit(Action::DeleteVolume { volume: volume_name("db") }).await.unwrap();
        cluster.start(2, Startup::Normal);
        cluster.converge().await;
        assert!((0..3).all(|index| *cluster.process(index).model.deleted_replicas.borrow() == [id]));
    });
}

#[test]
fn forced_removal_gives_the_replica_to_the_next_node_with_a_device() {
    simulate(6, async |cluster| {
        create(&cluster, 2).await;
        let (control, lost) = (cluster.process(0).control, node_id(&cluster, 2));
        cluster.crash(2);
        assert_eq!(control.remove_node(lost, false).await.unwrap_err().kind, ApiErrorKind::InUse);
        cluster.start(3, Startup::Join(cluster.token(0).await));
        let new = cluster.ready(3).await.control;
        control.remove_node(lost, true).await.unwrap();
        assert_eq!(health(&control).await, [Health::Degraded; 2]);
        new.add_device("/dev/x".into(), None, false).await.unwrap();
        assert_eq!(group(&control).replica_nodes().next(), Some(node_id(&cluster, 3)));
        assert_eq!(health(&control).await, [Health::Ok; 2]);
    });
}

#[test]
fn io_statistics_are_summed_over_the_gateways() {
    simulate(7, async |cluster| {
        create(&cluster, 0).await;
        let control = cluster.process(1).control;
        let state = control.state();
        let volume = state.catalog().volume(&volume_name("db")).unwrap();
        (1..3).for_each(|index| _ = cluster.process(index).model.open.borrow_mut().insert(volume.id));
        let live = control.live(&state, Scope::All).await;
        assert_eq!(load_view(&state, &live).volumes[0].io.reads, 9);
    });
}
