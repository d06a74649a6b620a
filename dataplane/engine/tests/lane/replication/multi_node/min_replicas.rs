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
        let committed = cluster.control_state.commits.checkpoint(LANE).unwrap().sequence;
        [1, 2].into_iter().for_each(|at| cluster.crash(at));
        let (written, time) = cluster.timed(write(&lane, 1, 2)).await;
        assert_eq!(written, Err(DiskError::Gone));
        assert!(
            time >= cluster.world.config.log.replica_wait_max && time < 3 * FAULT_DURATION_MAX,
            "{time:?}"
        );
        assert!(lane.reclaim_space().await.is_err());
        assert_eq!(cluster.control_state.commits.checkpoint(LANE).unwrap().sequence, committed);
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

#[test]
fn minimum_changes_on_an_open_lane_and_applies_to_recovery() {
    script(2, as_on_a_node, |mut cluster| async move {
        let lane = cluster.create().await;
        [1, 2].into_iter().for_each(|at| cluster.crash(at));
        let steps = [true, false].map(async |is_writer| {
            if is_writer {
                return write(&lane, 0, 1).await.unwrap();
            }
            cluster.sleep(SHORT).await;
            lane.set_min_replicas(1);
        });
        join(steps).await;
        lane.set_min_replicas(2);
        assert_eq!(write(&lane, 0, 2).await, Err(DiskError::Gone));
        lane.abandon().await;

        let open = |cluster: &Cluster| {
            let (stores, config) = (cluster.clients(), cluster.world.config);
            Lane::open_with(cluster.world.env(), stores, LANE, cluster.coordinator(0), config)
        };
        assert!(matches!(open(&cluster).await, Err(LaneError::Unavailable(_))));
        cluster.world.config.log.min_replicas = 1;
        assert_eq!(read(&open(&cluster).await.unwrap().0, 0).await, Ok(1));
    });
}

#[test]
fn map_segment_with_one_replica_is_rebuilt_before_a_checkpoint_needs_it() {
    let configure = |config: &mut LaneConfig| {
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
    let configure = |config: &mut LaneConfig| *config = config.across_nodes();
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
    }
}

#[test]
fn hosts_see_no_errors_while_both_other_nodes_are_down() {
    scenario::all(crate::seeds::seeds(0..4), |seed, marks| {
        simulate(seed, Profile::fault_free(), marks, as_on_a_node, Cluster::lose_both_peers)
    });
}
