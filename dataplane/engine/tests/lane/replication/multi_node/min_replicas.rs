//! A lane that needs 2 of its 3 replicas, while it has fewer.

use ashlar_engine::log::Coordinator;
use ashlar_env::join::join;

use super::takeover::{read, write};
use super::*;

#[test]
fn writes_wait_for_a_second_store() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        let committed = cluster.control_state.commits.record(LANE).unwrap().root;
        [1, 2].into_iter().for_each(|at| cluster.crash(at));
        let (written, time) = cluster.timed(write(&lane, 1, 2)).await;
        assert_eq!(written, Err(DiskError::Gone));
        assert!(
            time >= cluster.world.config.log.replica_wait_max && time < 3 * FAULT_DURATION_MAX,
            "{time:?}"
        );
        assert!(lane.reclaim_space().await.is_err());
        assert_eq!(cluster.control_state.commits.record(LANE).unwrap().root, committed);
        assert_eq!((read(&lane, 0).await, lane.failure()), (Ok(1), None));
        assert_eq!(lane.replication_status().writable, 1);

        let steps = [true, false].map(async |is_writer| {
            if is_writer {
                return write(&lane, 2, 3).await.unwrap();
            }
            cluster.sleep(SHORT).await;
            cluster.restart(2);
        });
        let (_, time) = cluster.timed(join(steps)).await;
        assert!(time > SHORT && time < 2 * SHORT, "{time:?}");
        assert_eq!(read(&lane, 1).await, Ok(0), "a write that has failed is not applied later");

        // The write is on the node that returned, so the lane opens there without the first node.
        let mut cluster = cluster;
        cluster.crash(0);
        cluster.restart(1);
        cluster.set_owner(2);
        let lane = cluster.open(Some(0)).await.unwrap();
        assert_eq!(join([0, 1, 2].map(|block| read(&lane, block))).await, [Ok(1), Ok(0), Ok(3)]);
    });
}

impl Cluster {
    /// Lets a write reach only the owner's replica and fail, reads its block, and recovers the lane with both replicas.
    async fn fail_a_write_and_recover(self, can_commit: bool) {
        let lane = self.create_on(2).await;
        let host = &self.hosts[1];
        host.write(&lane, 0, 0, 2, 0..0).await;
        self.tolerate(true);
        self.crash(1);
        if !can_commit {
            self.control_state.cut_off.borrow_mut().insert(self.owner);
        }
        host.write(&lane, 0, 0, 1, 0..0).await;
        host.read(&lane, 1, 1).await;
        assert_eq!(host.errors.take(), 1, "the write fails, and another block stays readable");
        host.read(&lane, 0, 1).await;
        let is_readable = host.errors.take() == 0;

        drop(lane);
        self.crash(0);
        self.reset_ledgers();
        self.tolerate(false);
        self.control_state.cut_off.take();
        [0, 1].into_iter().for_each(|at| self.restart(at));
        self.audit(&self.open_on(2, None).await.unwrap()).await;
        assert_eq!(is_readable, can_commit, "the block is readable once the end of the log is committed");
    }
}

#[test]
fn failed_write_does_not_reappear_in_a_recovery() {
    for can_commit in [true, false] {
        let run = |planted| {
            let configure = |config: &mut Setup| {
                as_on_a_node(config);
                config.log.replica_wait_max = SHORT;
                config.log.planted = planted;
            };
            let body = |cluster: Cluster| cluster.fail_a_write_and_recover(can_commit);
            simulate(1, Profile::fault_free(), &mut Marks::default(), configure, body)
        };
        run(Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
        let planted = Planted { fail_uncommitted: true, ..Planted::default() };
        assert_trips(&run(planted).unwrap_err(), "an end that is not committed");
        let failure = run(Planted { skip_assertions: true, ..planted }).unwrap_err();
        assert_eq!(failure.check, "lane", "the host's checker finds the planted bug: {failure}");
    }
}

/// Returns the failure of `body` on a lane that has the `planted` bug.
fn failure_with(planted: Planted, body: impl AsyncFnOnce(Cluster) + 'static) -> Failure {
    let configure = |config: &mut Setup| {
        as_on_a_node(config);
        config.log.planted = planted;
    };
    simulate(1, Profile::fault_free(), &mut Marks::default(), configure, |cluster| body(cluster)).unwrap_err()
}

#[test]
fn continuing_on_too_few_replicas_is_detected() {
    let planted = Planted { continue_below_minimum: true, ..Planted::default() };
    let body = async |cluster: Cluster| {
        let lane = cluster.create_on(2).await;
        cluster.crash(1);
        let _ = write(&lane, 0, 1).await;
    };
    assert_trips(&failure_with(planted, body), "below the minimum");
    let failure = failure_with(Planted { skip_assertions: true, ..planted }, body);
    assert_violates(&failure, 4, "is acknowledged on 1 nodes");
}

#[test]
fn acknowledging_before_the_second_node_is_detected() {
    let planted = Planted { acknowledge_first: true, skip_assertions: true, ..Planted::default() };
    let failure = failure_with(planted, async |cluster| {
        let lane = cluster.create_on(2).await;
        cluster.world.control.set_disk_hung(cluster.world.disks[1], true);
        let _ = write(&lane, 0, 1).await;
    });
    assert_violates(&failure, 4, "is acknowledged on 1 nodes");
}

#[test]
fn replica_that_misses_a_takeover_still_serves_the_next() {
    script(1, as_on_a_node, |mut cluster| async move {
        let lane = cluster.create().await;
        cluster.crash(2);
        write(&lane, 0, 1).await.unwrap();
        // Only this write is in the tail, which the takeover moves.
        write(&lane, 1, 2).await.unwrap();
        lane.abandon().await;
        // The log's last segment is on nodes 0 and 1.
        cluster.restart(2);
        cluster.crash(1);
        cluster.notice_crashes().await;
        cluster.open(Some(1)).await.unwrap().abandon().await;

        cluster.crash(0);
        cluster.restart(1);
        cluster.set_owner(2);
        let lane = cluster.open(Some(0)).await.unwrap();
        assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Ok(2)));
    });
}

#[test]
fn minimum_changes_on_an_open_lane_and_applies_to_recovery() {
    script(2, as_on_a_node, |cluster| async move {
        let lane = cluster.create().await;
        [1, 2].into_iter().for_each(|at| cluster.crash(at));
        let steps = [true, false].map(async |is_writer| {
            if is_writer {
                return write(&lane, 0, 1).await.unwrap();
            }
            cluster.sleep(SHORT).await;
            cluster.set_min_replicas(&lane, 1).await;
        });
        join(steps).await;
        cluster.set_min_replicas(&lane, 2).await;
        assert_eq!(write(&lane, 0, 2).await, Err(DiskError::Gone));
        lane.abandon().await;

        assert!(matches!(cluster.open_now().await, Err(LaneError::Unavailable(_))));
        cluster.planner().set_min_replicas(1);
        assert_eq!(read(&cluster.open_now().await.unwrap(), 0).await, Ok(1));
    });
}

#[test]
fn map_segment_with_one_replica_is_rebuilt_before_a_checkpoint_needs_it() {
    let configure = |config: &mut Setup| {
        as_on_a_node(config);
        config.free_share_min = 0;
    };
    script(4, configure, |mut cluster| async move {
        let lane = cluster.create().await;
        cluster.crash(2);
        write(&lane, 0, 1).await.unwrap();
        // Starts a map segment on the first two nodes.
        lane.roll().await.unwrap();
        cluster.restart(2);
        cluster.wait_for("the store is back", || lane.replication_status().absent.is_empty()).await;
        cluster.crash(1);
        write(&lane, 1, 2).await.unwrap();
        lane.close().await.unwrap();
        assert!(lane.replication_status().repaired > 0);

        cluster.crash(0);
        cluster.restart(1);
        cluster.set_owner(2);
        let lane = cluster.open(Some(0)).await.unwrap();
        assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Ok(2)));
    });
}

#[test]
fn recovery_uses_a_store_whose_old_chunks_are_on_a_failed_device() {
    script(5, as_on_a_node, |cluster| async move {
        let lane = cluster.create_on(2).await;
        write(&lane, 0, 1).await.unwrap();
        lane.roll().await.unwrap();
        write(&lane, 1, 2).await.unwrap();
        lane.abandon().await;
        let chunks = cluster.clients()[1].list(None);
        cluster.wire.read_only.borrow_mut().extend(chunks.iter().map(|stat| stat.id));

        let lane = cluster.open_on(2, None).await.unwrap();
        write(&lane, 2, 3).await.unwrap();
        assert_eq!(join([0, 1, 2].map(|block| read(&lane, block))).await, [Ok(1), Ok(2), Ok(3)]);
    });
}

#[test]
fn lane_with_one_remote_replica_survives_its_restart() {
    let configure = |config: &mut Setup| **config = config.across_nodes();
    script(3, configure, |mut cluster| async move {
        cluster.set_owner(1);
        let lane = cluster.create_on(1).await;
        write(&lane, 0, 1).await.unwrap();
        cluster.crash(0);
        cluster.restart(0);
        write(&lane, 1, 2).await.unwrap();
        lane.abandon().await;
        let lane = cluster.open_on(1, None).await.unwrap();
        assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Ok(2)));
    });
}

impl Cluster {
    /// Crashes both other nodes at random times under load, and brings them back one at a time. The owner's
    /// node then loses its disk.
    async fn lose_both_peers(mut self) {
        let mut lane = self.create().await;
        for _ in 0..3 {
            let busy = self.work(&lane);
            let first = self.random_node_except(Some(self.owner));
            let peers = [first, 3 - first - self.owner];
            for at in peers {
                self.pause(Duration::from_millis(40)).await;
                self.crash(at);
            }
            for at in peers {
                self.pause(SHORT / 2).await;
                self.restart(at);
            }
            self.wait_idle(&busy).await;
            if let Some(failure) = lane.failure() {
                return self.fail(format!("the lane has failed: {failure}"));
            }
            self.audit(&lane).await;
            self.rebuild_all(&lane).await;
            drop(lane);
            self.replace_node(self.owner).await;
            self.set_owner(first);
            lane = self.open(None).await.expect("two nodes have all data");
            self.audit(&lane).await;
            self.rebuild_all(&lane).await;
        }
        self.end_seed(lane, &Members::first(3)).await;
    }
}

#[test]
fn hosts_see_no_errors_while_both_other_nodes_are_down() {
    scenario::all(crate::seeds::seeds(0..4), |seed, marks| {
        simulate(seed, Profile::fault_free(), marks, as_on_a_node, Cluster::lose_both_peers)
    });
}
