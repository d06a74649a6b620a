//! Recovery may ignore a checkpoint that the coordinator has not committed, so nothing may depend on one.
//!
//! A clone used to be logged as soon as a checkpoint with its snapshot was durable. If that checkpoint was
//! not committed and its stores were missing, recovery could not replay the clone, and the lane did not open.

use ashlar_engine::log::Coordinator;

use super::switch::{C, SEED, without_checkpoints};
use super::takeover::{read, write};
use super::*;

#[test]
fn clones_and_restores_wait_for_the_commit_of_their_snapshot() {
    let configure = |config: &mut Setup| config.free_share_min = 0;
    script(1, configure, |mut cluster| async move {
        let lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        let snapshot = lane.snapshot().await.unwrap();
        write(&lane, 0, 2).await.unwrap();
        let clone = VolumeId(Uuid::from_u128(9));
        cluster.control_state.refuses_checkpoints.set(true);
        assert!(matches!(lane.clone_volume(clone, snapshot, 2).await, Err(LaneError::Unavailable(_))));
        assert!(matches!(lane.restore(snapshot).await, Err(LaneError::Unavailable(_))));
        cluster.control_state.refuses_checkpoints.set(false);
        let number = lane.clone_volume(clone, snapshot, 2).await.unwrap();

        // The next owner reads only the root that the coordinator has.
        lane.abandon().await;
        let commits = &cluster.control_state.commits;
        commits.advance_epoch(LANE, commits.issue_epoch(LANE, lane.epoch()).await.unwrap());
        cluster.set_owner(1);
        let lane = cluster.open(None).await.unwrap();
        assert_eq!((lane.number_of(clone), read(&lane, 0).await), (Some(number), Ok(2)));
    });
}

/// A checkpoint takes an emptied segment out of the table. Until its commit, a takeover still replays that segment.
#[test]
fn lane_is_degraded_while_its_committed_run_lacks_a_replica() {
    script(SEED, without_checkpoints, |cluster| async move {
        let lane = cluster.create().await;
        let is_on_all = || cluster.lane_record().last_run().replicas.len() == 3;
        cluster.wire.hung.borrow_mut().insert(cluster.nodes[C]);
        write(&lane, 0, 1).await.unwrap();
        assert!(!is_on_all());
        cluster.control_state.refuses_checkpoints.set(true);
        cluster.wire.hung.take();
        for _ in 0..10 {
            lane.refresh_replicas().await;
            write(&lane, 0, 2).await.unwrap();
            cluster.sleep(SHORT).await;
        }
        assert!(is_on_all());
        lane.check().await.unwrap();
        let status = lane.replication_status();
        assert!(
            status.absent.is_empty() && status.degraded_segments > 0 && status.rebuildable_segments > 0,
            "{status:?}"
        );

        cluster.control_state.refuses_checkpoints.set(false);
        cluster.rebuild_all(&lane).await;
        assert!(cluster.lane_record().runs.iter().all(|run| run.replicas.len() == 3));
    });
}

#[test]
fn creation_is_repeated_after_an_owner_change_at_any_point() {
    for step in 0..12 {
        script(step, as_on_a_node, |mut cluster| async move {
            cluster.format().await;
            (0..3).for_each(|at| cluster.start(at));
            #[expect(clippy::async_yields_async, reason = "the caller interrupts the open")]
            let open = async |cluster: &Cluster, offline| {
                let (env, stores) = (cluster.world.env(), cluster.stores(offline).await);
                Lane::open_or_create(
                    env,
                    stores,
                    LANE,
                    cluster.coordinator(cluster.owner),
                    cluster.world.config,
                )
            };
            let first_write = async |lane: SimLane, with| {
                for number in [1, 2].into_iter().filter(|at| lane.report().volumes.len() < *at) {
                    lane.create_volume(VolumeId(Uuid::from_u128(number as u128)), 4096).await.ok()?;
                }
                write(&lane, 0, with).await.ok()
            };
            let (opened, is_done) = (open(&cluster, None).await, Rc::new(Cell::new(false)));
            let done = Rc::clone(&is_done);
            cluster.world.control.spawn_on(cluster.nodes[0], 0, move |_| async move {
                if let Ok(lane) = opened.await {
                    first_write(lane, 1).await;
                }
                done.set(true);
            });
            cluster.sleep(Duration::from_millis(2 * step)).await;
            let offline = (step % 2 == 0).then_some(0);
            cluster.set_partitioned(0, offline.is_some());
            cluster.set_owner(1);
            let lane = open(&cluster, offline).await.await.unwrap();
            first_write(lane.clone(), 2).await.unwrap();
            cluster.set_partitioned(0, false);
            cluster.wait_for("the first owner has given up", || is_done.get()).await;
            lane.abandon().await;
            cluster.set_owner(2);
            assert_eq!(read(&open(&cluster, None).await.await.unwrap(), 0).await, Ok(2));
        });
    }
}
