//! The order in which a copy replaces a chunk: copy, seal, list, commit, and only then delete the old chunk.
//!
//! Each script runs once as it is, and once with a bug that `tests/models/table.pml` also has.

use ashlar_engine::ids::CreationNumber;
use ashlar_engine::lane::Planted;

use super::rebuild::{LARGE_SEGMENTS, unique, with_default_sizes};
use super::takeover::read;
use super::*;

/// Runs `body` without a bug, which must pass, and with `planted`. Returns the failure of the second run.
fn failure_with<F: Future<Output = ()> + 'static>(planted: Planted, body: impl Fn(Cluster) -> F) -> Failure {
    let run = |planted| {
        let configure = |config: &mut Setup| {
            with_default_sizes(config);
            config.planted = planted;
        };
        simulate_on(LARGE_SEGMENTS, 1, Profile::fault_free(), &mut Marks::default(), configure, &body)
    };
    run(Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
    run(planted).expect_err("the planted bug was not detected")
}

impl Cluster {
    /// Creates a lane on `count` nodes whose block 0 is in a sealed segment that the committed checkpoint lists.
    async fn create_with_listed_block(&self, count: usize) -> SimLane {
        let lane = self.create_on(count).await;
        lane.disk(2, 4096).write(0, unique(3), Durability::Fua).await.unwrap();
        lane.roll().await.unwrap();
        lane
    }

    fn copies_on(&self, at: usize) -> Vec<ChunkStat> {
        let is_copy =
            |stat: &ChunkStat| stat.id.creation != CreationNumber::ORIGINAL && stat.sealed.is_some();
        self.chunks_on(at).into_iter().filter(is_copy).collect()
    }
}

/// A read finds the replica on node 0 corrupt, and the repair replaces it while the control state refuses checkpoints.
async fn repair_without_commits(cluster: Cluster) {
    let lane = cluster.create_with_listed_block(3).await;
    cluster.corrupt(0, &unique(3)).await;
    cluster.control_state.refuses_checkpoints.set(true);
    assert_eq!(read(&lane, 0).await, Ok(3));
    cluster.wait_for("the replica is copied", || lane.replication_status().repaired == 1).await;
    cluster.sleep(FAULT_DURATION_MAX).await;
    cluster.control_state.refuses_checkpoints.set(false);
    let chunks_before = cluster.chunks_on(0);
    lane.roll().await.unwrap();

    let segment = cluster.copies_on(0)[0].id.segment;
    let count = |chunks: &[ChunkStat]| chunks.iter().filter(|stat| stat.id.segment == segment).count();
    assert_eq!((count(&chunks_before), count(&cluster.chunks_on(0))), (2, 1));
}

#[test]
fn the_old_chunk_outlives_the_copy_until_the_commit() {
    let planted = Planted { sweep_before_commit: true, ..Planted::default() };
    assert_violates(&failure_with(planted, repair_without_commits), 5, "is deleted while");
}

#[test]
fn a_checkpoint_that_is_durable_but_not_committed_frees_no_chunk() {
    let planted = Planted { lists_without_commit: true, ..Planted::default() };
    assert_violates(&failure_with(planted, repair_without_commits), 5, "is deleted while");
}

#[test]
fn a_copy_is_listed_only_when_it_is_complete() {
    let planted = Planted { list_before_copy: true, ..Planted::default() };
    assert_violates(&failure_with(planted, repair_without_commits), 1, "is listed before");
}

#[test]
fn a_copy_that_no_list_has_survives_the_loss_of_its_source() {
    let planted = Planted { sweep_last_copy: true, ..Planted::default() };
    let failure = failure_with(planted, async |mut cluster: Cluster| {
        cluster.create_with_listed_block(2).await.close().await.unwrap();
        cluster.replace_node(1).await;
        cluster.notice_crashes().await;
        // The log and the checkpoints continue on both nodes. Only node 0 has the older segments.
        let lane = cluster.open_on(2, None).await.unwrap();
        lane.roll().await.unwrap();
        cluster.control_state.refuses_checkpoints.set(true);
        assert!(matches!(lane.rebuild(|_, _| {}).await, Err(LaneError::Unavailable(_))));
        assert_ne!(cluster.copies_on(1), []);
        lane.abandon().await;

        cluster.control_state.refuses_checkpoints.set(false);
        cluster.replace_node(0).await;
        cluster.set_owner(2);
        let lane = cluster.open_on(2, None).await.unwrap();
        lane.loaded().await.unwrap();
        if read(&lane, 0).await != Ok(3) {
            return cluster.fail("the last copy is lost");
        }
        cluster.rebuild_all(&lane).await;
        cluster.replace_node(1).await;
        assert_eq!(read(&lane, 0).await, Ok(3));
    });
    assert!(failure.message.contains("the last copy is lost"), "{failure}");
}

#[test]
fn a_last_copy_that_no_list_has_keeps_its_leaving_store_while_its_node_is_down() {
    script_on(LARGE_SEGMENTS, 1, with_default_sizes, async |cluster: Cluster| {
        cluster.create_with_listed_block(2).await.close().await.unwrap();
        cluster.replace_node(1).await;
        let lane = cluster.reopen_with(1, 2).await;
        lane.roll().await.unwrap();
        cluster.control_state.refuses_checkpoints.set(true);
        assert!(matches!(lane.rebuild(|_, _| {}).await, Err(LaneError::Unavailable(_))));
        assert_ne!(cluster.copies_on(2), []);
        lane.abandon().await;

        // Only node 2 has the block now, and its store is leaving.
        cluster.control_state.refuses_checkpoints.set(false);
        cluster.replace_node(0).await;
        let lane = cluster.reopen_with(2, 1).await;
        lane.loaded().await.unwrap();
        assert_eq!(read(&lane, 0).await, Ok(3));
        lane.roll().await.unwrap();
        cluster.crash(2);
        cluster.notice_crashes().await;
        let _ = lane.rebuild(|_, _| {}).await;
        assert_eq!(lane.replication_status().vacated, StoreSet::EMPTY);
        assert_eq!(read(&lane, 0).await, Err(DiskError::Gone), "the block is unreachable, and not lost");

        cluster.restart(2);
        cluster.notice_crashes().await;
        cluster.vacate(&lane).await;
        assert_eq!(cluster.release().await, [2]);
        assert_eq!(read(&lane, 0).await, Ok(3));
    });
}
