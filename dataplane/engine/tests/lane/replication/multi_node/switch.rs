//! Scripted switches of the log to a new run: interrupted, postponed and repeated ones, and the replicas that they leave
//! behind. Node A is the first owner.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use ashlar_engine::log::{Coordinator, LaneRecord};
use ashlar_env::join::join;
use ashlar_env::units::ByteRange;
use ashlar_sim::DiskImage;

use super::takeover::{read, write};
use super::*;
use crate::harness::helpers::pool;

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

/// A seed whose lane is not encrypted, so that its blocks can be found on the disks.
pub const SEED: u64 = 1;

/// The byte that fills the block which a test follows.
const TRACED: u8 = 0xA7;

/// Configures a minimum of 2 replicas, and keeps the writes of a test in the log.
pub fn without_checkpoints(config: &mut Setup) {
    as_on_a_node(config);
    config.checkpoint_bytes = 32 << 20;
    config.checkpoint_bytes_max = 32 << 20;
    config.free_share_min = 0;
}

/// Returns the failure of `body` on a lane that has the `planted` bug.
fn failure_with<F: Future<Output = ()> + 'static>(
    planted: Planted,
    body: impl FnOnce(Cluster) -> F,
) -> Failure {
    let configure = |config: &mut Setup| {
        without_checkpoints(config);
        config.log.planted = planted;
    };
    simulate(SEED, Profile::fault_free(), &mut Marks::default(), configure, body).unwrap_err()
}

/// Asserts that `body` passes, and that its own checks fail with `message` if the lane has the `planted` bug.
pub fn assert_detects<F: Future<Output = ()> + 'static>(
    planted: Planted,
    message: &str,
    body: impl Fn(Cluster) -> F,
) {
    script(SEED, without_checkpoints, &body);
    let failure = failure_with(planted, |cluster| {
        cluster.control_state.auditor.is_muted.set(true);
        body(cluster)
    });
    assert!(failure.message.contains(message), "{failure}");
}

/// The start of the message with which [`Cluster::expect_blocks`] fails.
pub const WRONG_BLOCKS: &str = "hosts get the wrong blocks";

impl Cluster {
    /// Fails the test unless the lane has been `opened`, and its first blocks are filled with `expected`.
    pub async fn expect_blocks(&self, opened: Result<SimLane, LaneError>, expected: [u8; 2]) {
        let found = match &opened {
            Ok(lane) => Ok(join([0, 1].map(|block| read(lane, block))).await),
            Err(error) => Err(error),
        };
        if !found.as_ref().is_ok_and(|found| *found == expected.map(Ok)) {
            self.fail(format!("{WRONG_BLOCKS}: {found:?}"));
        }
    }

    pub fn lane_record(&self) -> LaneRecord {
        self.control_state.commits.record(LANE).expect("the lane was created")
    }

    pub fn has_switched(&self, lane: &SimLane) -> bool {
        self.lane_record().last_run().epoch == lane.epoch()
    }

    /// Returns the byte offset of the traced block on the disk of node `at`, if it is durable there.
    fn find_traced(&self, at: usize) -> Option<u64> {
        let image = self.world.control.image(self.world.disks[at]);
        (0..image.size_bytes).step_by(512).find(|start| image.read(*start, 512) == [TRACED; 512])
    }

    /// Restarts the crashed node `at`, with the `earlier` contents in the slot that has the traced block.
    async fn restart_rolled_back(&self, at: usize, earlier: &DiskImage) {
        let slot_bytes = THREE_NODES.slot_bytes as usize;
        let traced_at = self.find_traced(at).unwrap();
        let start = traced_at - traced_at % slot_bytes as u64;
        let mut slot = pool().alloc(slot_bytes).await;
        slot.copy_from_slice(&earlier.read(start, slot_bytes));
        self.control_state.auditor.note_damage(at, traced_at);
        self.world.control.restart(self.nodes[at]);
        let disk = self.world.control.env(self.nodes[at], 0).open_disk(self.world.disks[at]);
        disk.write(start, slot.freeze(), Durability::Fua).await.unwrap();
        self.start(at);
    }

    /// Creates a lane on A and B that may continue on one of them, and fills block 0 with 1.
    pub async fn create_pair(&self) -> SimLane {
        self.planner().permit_one_replica(true);
        let lane = self.create_on(2).await;
        write(&lane, 0, 1).await.unwrap();
        lane
    }

    /// Restarts node `at`, and opens the lane there. A and B must both have crashed.
    pub async fn open_alone(&mut self, at: usize) -> SimLane {
        self.restart(at);
        self.set_owner(at);
        self.open_on(2, Some(if at == A { B } else { A })).await.unwrap()
    }

    /// Crashes A and B during a traced write to `block` that has reached only node `at`.
    async fn crash_during_write(&self, lane: SimLane, block: u64, at: usize) {
        let others = [A, B, C].into_iter().filter(|other| *other != at);
        self.wire.hung.replace(others.map(|other| self.nodes[other]).collect());
        self.world.control.spawn_on(self.nodes[A], 0, move |_| async move {
            let written = write(&lane, block, TRACED).await;
            panic!("the write returned {written:?} before the crash");
        });
        self.wait_for("one replica has the write", || self.find_traced(at).is_some()).await;
        self.crash(A);
        self.crash(B);
        self.wire.hung.take();
    }

    /// Drives a takeover without B until its run is committed. It never gets the coordinator's response.
    async fn take_over_until_commit(&self) {
        let old_epoch = self.lane_record().last_run().epoch;
        let mut opening = pin!(self.open(Some(B)));
        poll_fn(|cx| match opening.as_mut().poll(cx) {
            Poll::Ready(opened) => panic!("the takeover was not interrupted: {:?}", opened.err()),
            Poll::Pending if self.lane_record().last_run().epoch > old_epoch => Poll::Ready(()),
            Poll::Pending => Poll::Pending,
        })
        .await;
    }

    /// Loses A right after a takeover has adopted a write that only A had. The old run has `replicas` replicas.
    async fn lose_the_source_of_the_tail(mut self, replicas: usize) {
        let lane = self.create().await;
        if replicas == 2 {
            self.crash(C);
        }
        write(&lane, 0, 1).await.unwrap();
        write(&lane, 1, 2).await.unwrap();
        assert_eq!(self.lane_record().last_run().replicas.len(), replicas);
        self.crash_during_write(lane, 2, A).await;
        if replicas == 2 {
            self.restart(C);
        }
        self.restart(A);
        self.take_over_until_commit().await;

        self.crash(A);
        self.restart(B);
        self.set_owner(C);
        let lane = match self.open(Some(A)).await {
            Ok(lane) => lane,
            Err(error) => return self.fail(format!("B and C do not suffice: {error}")),
        };
        assert_eq!(join([0, 1, 2].map(|block| read(&lane, block))).await, [Ok(1), Ok(2), Ok(TRACED)]);
    }

    /// Returns a lane on A alone, whose tail is a traced write to block 1 that B lacks. Block 1 had 2 before. `fillers`
    /// earlier writes move the tail through the log's segment.
    async fn open_with_a_tail_that_b_lacks(&mut self, fillers: u64) -> SimLane {
        let old = self.create_pair().await;
        for _ in 0..=fillers {
            write(&old, 1, 2).await.unwrap();
        }
        self.crash_during_write(old, 1, A).await;
        let lane = self.open_alone(A).await;
        assert!(!self.has_switched(&lane));
        lane
    }

    /// Loses A, and opens the lane on B alone.
    async fn lose_a(&mut self) -> Result<SimLane, LaneError> {
        self.crash(A);
        self.restart(B);
        self.set_owner(B);
        self.open_on(2, Some(A)).await
    }

    /// Returns a lane on A alone, whose tail is an acknowledged, traced write to block 1.
    async fn open_without_switch(&mut self) -> SimLane {
        let old = self.create_pair().await;
        write(&old, 1, 2).await.unwrap();
        write(&old, 1, TRACED).await.unwrap();
        self.crash(A);
        self.crash(B);
        let lane = self.open_alone(A).await;
        assert!(!self.has_switched(&lane));
        lane
    }
}

#[test]
fn tail_survives_the_loss_of_its_source_right_after_the_commit() {
    for replicas in [2, 3] {
        script(SEED, without_checkpoints, |cluster| cluster.lose_the_source_of_the_tail(replicas));
    }
}

#[test]
fn keeping_the_tail_in_place_is_detected() {
    let planted = Planted { keep_tail_in_place: true, skip_assertions: true, ..Planted::default() };
    let body = |cluster: Cluster| cluster.lose_the_source_of_the_tail(2);
    assert_detects(planted, "B and C do not suffice", body);
    assert_violates(&failure_with(planted, body), 1, "differs from");
}

#[test]
fn reads_before_a_postponed_switch_leave_the_absent_replica_sufficient() {
    let planted = Planted { end_by_successor: true, ..Planted::default() };
    assert_detects(planted, WRONG_BLOCKS, |mut cluster| async move {
        let lane = cluster.open_without_switch().await;
        cluster.expect_blocks(Ok(lane.clone()), [1, TRACED]).await;
        cluster.sleep(FAULT_DURATION_MAX).await;
        assert!(!cluster.has_switched(&lane));

        cluster.crash(A);
        let lane = cluster.open_alone(B).await;
        assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Ok(TRACED)));
    });
}

#[test]
fn replica_that_lacks_a_tail_which_was_read_does_not_open_the_lane() {
    let planted = Planted { no_floor: true, ..Planted::default() };
    assert_detects(planted, WRONG_BLOCKS, |mut cluster| async move {
        let old = cluster.create_pair().await;
        cluster.crash_during_write(old, 1, A).await;
        assert_eq!(read(&cluster.open_alone(A).await, 1).await, Ok(TRACED));

        let opened = cluster.lose_a().await;
        if !matches!(opened, Err(LaneError::Unavailable(_))) {
            cluster.expect_blocks(opened, [1, TRACED]).await;
        }
    });
}

/// Enough writes to fill a log segment, so that one of the tails begins with a *next* record.
const FILLERS_MAX: u64 = 12;

#[test]
fn replica_that_lacks_a_tail_which_was_not_read_opens_the_lane() {
    for fillers in 0..FILLERS_MAX {
        script(SEED, without_checkpoints, |mut cluster| async move {
            let lane = cluster.open_with_a_tail_that_b_lacks(fillers).await;
            assert_eq!((read(&lane, 0).await, read(&lane, 2).await), (Ok(1), Ok(0)));
            cluster.sleep(FAULT_DURATION_MAX).await;
            let opened = cluster.lose_a().await;
            cluster.expect_blocks(opened, [1, 2]).await;

            // The write stays undone when A returns.
            cluster.crash(B);
            let lane = cluster.open_alone(A).await;
            cluster.expect_blocks(Ok(lane), [1, 2]).await;
        });
    }
}

#[test]
fn every_reader_of_the_tail_makes_it_binding() {
    for reader in ["read", "partial read", "allocation", "diff"] {
        let planted = Planted { read_provisional_tail: true, ..Planted::default() };
        assert_detects(planted, "B opens the lane", |mut cluster| async move {
            let old = cluster.create_pair().await;
            let snapshot = old.snapshot().await.unwrap();
            write(&old, 1, 2).await.unwrap();
            cluster.crash_during_write(old, 1, A).await;
            let lane = cluster.open_alone(A).await;
            let (disk, range) = (lane.disk(2, 512), ByteRange { start: 4096, len: 4096 });
            match reader {
                "partial read" => drop(disk.read(4096, pool().alloc(512).await).await.unwrap()),
                "allocation" => drop(disk.allocation(range).await.unwrap()),
                "diff" => drop(lane.diff(2, snapshot, None, 0, 9).await.unwrap()),
                _ => assert_eq!(read(&lane, 1).await, Ok(TRACED)),
            }
            assert!(cluster.lose_a().await.is_err(), "B opens the lane after a {reader}");
        });
    }
}

#[test]
fn tail_is_not_read_while_its_floor_cannot_be_committed() {
    script(SEED, without_checkpoints, |mut cluster| async move {
        let lane = cluster.open_with_a_tail_that_b_lacks(0).await;
        cluster.control_state.cut_off.borrow_mut().insert(A);
        assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Err(DiskError::Gone)));
        cluster.control_state.cut_off.take();
        assert_eq!(read(&lane, 1).await, Ok(TRACED));
    });
}

#[test]
fn postponed_switch_takes_the_tail_along() {
    for fillers in 0..FILLERS_MAX {
        script(SEED, without_checkpoints, |mut cluster| async move {
            let lane = cluster.open_with_a_tail_that_b_lacks(fillers).await;
            if fillers % 3 == 0 {
                assert_eq!(read(&lane, 1).await, Ok(TRACED));
            }
            cluster.restart(B);
            cluster.wait_for("the lane has switched", || cluster.has_switched(&lane)).await;
            assert_eq!(cluster.lane_record().last_run().replicas.len(), 2);
            cluster.crash(B);
            let opened = cluster.lose_a().await;
            cluster.expect_blocks(opened, [1, TRACED]).await;
        });
    }
}

#[test]
fn copy_of_the_tail_survives_the_postponed_switch() {
    for is_read in [false, true] {
        script(SEED, without_checkpoints, |mut cluster| async move {
            let lane = cluster.open_with_a_tail_that_b_lacks(0).await;
            if is_read {
                assert_eq!(read(&lane, 1).await, Ok(TRACED));
            }
            lane.copy(2, &[ByteRange { start: 4096, len: 4096 }], 2, 0).await.unwrap();
            assert_eq!(lane.activity().reflinks, 1);
            assert!(lane.check().await.unwrap().is_valid());
            cluster.restart(B);
            cluster.rebuild_all(&lane).await;
            lane.abandon().await;
            cluster.crash(B);
            let opened = cluster.lose_a().await;
            cluster.expect_blocks(opened, [TRACED, TRACED]).await;
        });
    }
}

#[test]
fn lane_is_consistent_after_its_postponed_switch_has_moved_the_tail() {
    for fillers in 0..FILLERS_MAX {
        script(SEED, without_checkpoints, |mut cluster| async move {
            let lane = cluster.open_with_a_tail_that_b_lacks(fillers).await;
            cluster.restart(B);
            cluster.wait_for("the lane has switched", || cluster.has_switched(&lane)).await;
            cluster.rebuild_all(&lane).await;
            cluster.expect_blocks(Ok(lane.clone()), [1, TRACED]).await;
            assert!(lane.check().await.unwrap().is_valid());
            assert_eq!(lane.maps().await.unwrap().miscounted, []);
            lane.abandon().await;
            cluster.expect_blocks(cluster.open_on(2, None).await, [1, TRACED]).await;
        });
    }
}

#[test]
fn run_is_retained_if_the_response_to_its_commit_is_lost() {
    let planted = Planted { lost_reply_is_refusal: true, ..Planted::default() };
    let body = |cluster: Cluster| async move {
        let lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        cluster.control_state.loses_responses.set(true);
        cluster.crash(C);
        assert_eq!(write(&lane, 1, 2).await, Err(DiskError::Gone));
        assert_eq!(cluster.lane_record().last_run().replicas.len(), 2, "the switch has taken effect");
        cluster.sleep(SHORT).await;

        cluster.control_state.loses_responses.set(false);
        cluster.expect_blocks(cluster.open(Some(C)).await, [1, 2]).await;
    };
    assert_detects(planted, WRONG_BLOCKS, body);
    assert_violates(&failure_with(planted, body), 5, "is deleted while");
}

#[test]
fn partial_write_makes_the_postponed_switch() {
    script(SEED, without_checkpoints, |mut cluster| async move {
        let lane = cluster.open_without_switch().await;
        lane.disk(2, 512).write(4096 + 512, filled(512, 3), Durability::Fua).await.unwrap();
        assert!(cluster.has_switched(&lane));
        let mut expected = filled(4096, TRACED).to_vec();
        expected[512..1024].fill(3);
        let check = async |lane: &SimLane| {
            assert_eq!(lane.disk(2, 512).read(4096, pool().alloc(4096).await).await.unwrap()[..], expected);
        };
        check(&lane).await;
        cluster.crash(A);
        check(&cluster.open_alone(A).await).await;
    });
}

#[test]
fn write_on_the_absent_replica_is_not_replayed_after_the_old_block_was_read() {
    for offline in [None, Some(A)] {
        let planted = Planted { no_limit: true, ..Planted::default() };
        assert_detects(planted, WRONG_BLOCKS, |mut cluster| async move {
            let old = cluster.create_pair().await;
            // Keeps block 0 out of the tail on A.
            write(&old, 1, 2).await.unwrap();
            cluster.crash_during_write(old, 0, B).await;
            let lane = cluster.open_alone(A).await;
            assert_eq!(read(&lane, 0).await, Ok(1));
            assert!(!cluster.has_switched(&lane), "only the limit of the run excludes the write");

            cluster.crash(A);
            [A, B].into_iter().filter(|at| Some(*at) != offline).for_each(|at| cluster.restart(at));
            cluster.set_owner(B);
            cluster.expect_blocks(cluster.open_on(2, offline).await, [1, 2]).await;
        });
    }
}

#[test]
fn replica_that_was_left_behind_supplies_a_damaged_record() {
    script(SEED, without_checkpoints, |cluster| async move {
        let old = cluster.create_pair().await;
        let root = cluster.lane_record().root;
        write(&old, 1, TRACED).await.unwrap();
        cluster.crash(B);
        write(&old, 2, 3).await.unwrap();
        cluster.corrupt(A, &[TRACED; 512]).await;
        cluster.crash(A);
        assert_eq!(cluster.lane_record().root, root, "the record must be replayed");

        cluster.restart(A);
        cluster.restart(B);
        let lane = cluster.open_on(2, None).await.unwrap();
        assert_eq!(join([0, 1, 2].map(|block| read(&lane, block))).await, [Ok(1), Ok(TRACED), Ok(3)]);
    });
}

#[test]
fn replica_that_has_lost_flushed_writes_is_degraded_and_rebuilt() {
    // After a checkpoint, the replay does not pass the lost records.
    for has_checkpoint in [false, true] {
        script(SEED, without_checkpoints, |mut cluster| async move {
            let old = cluster.create_pair().await;
            let (control, disk) = (cluster.world.control.clone(), cluster.world.disks[B]);
            let (earlier, root) = (control.image(disk), cluster.lane_record().root);
            write(&old, 1, TRACED).await.unwrap();
            write(&old, 2, 3).await.unwrap();
            if has_checkpoint {
                old.check().await.unwrap();
            }
            assert_eq!(cluster.lane_record().root != root, has_checkpoint);
            cluster.crash(A);
            cluster.crash(B);

            cluster.restart_rolled_back(B, &earlier).await;
            cluster.restart(A);

            let lane = cluster.open_on(2, None).await.unwrap();
            assert!(lane.replication_status().degraded_segments > 0);
            cluster.rebuild_all(&lane).await;
            cluster.crash(A);
            cluster.crash(B);
            let lane = cluster.open_alone(B).await;
            assert_eq!(join([0, 1, 2].map(|block| read(&lane, block))).await, [Ok(1), Ok(TRACED), Ok(3)]);
        });
    }
}

/// The node compares B with the cut when B returns, which the cluster simulator tests.
#[test]
fn takeover_from_a_rolled_back_replica_leaves_a_cut_for_the_other() {
    let planted = Planted { forget_unseen: true, ..Planted::default() };
    assert_detects(planted, "nothing will reveal the loss", |cluster| async move {
        let old = cluster.create_pair().await;
        let earlier = cluster.world.control.image(cluster.world.disks[A]);
        write(&old, 1, TRACED).await.unwrap();
        write(&old, 2, 3).await.unwrap();
        cluster.crash(A);
        cluster.crash(B);
        cluster.restart_rolled_back(A, &earlier).await;

        let lane = cluster.open_on(2, Some(B)).await.unwrap();
        assert_eq!(read(&lane, 1).await, Ok(0), "A alone cannot show that it was rolled back");
        if !cluster.control_state.cut.get().is_some_and(|(_, unseen)| unseen.contains(B as u8)) {
            cluster.fail("nothing will reveal the loss of an acknowledged write");
        }
    });
}

#[test]
fn repeated_takeovers_accumulate_neither_chunks_nor_runs() {
    script(SEED, without_checkpoints, |cluster| async move {
        let mut lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        write(&lane, 1, 2).await.unwrap();
        let root = cluster.lane_record().root;
        let mut first = None;
        for nth in 0..20 {
            lane.abandon().await;
            lane = cluster.open(None).await.unwrap();
            // The log preallocates a segment, but writes no record after the tail, so every takeover moves that again.
            cluster.sleep(cluster.world.config.log.idle_delay / 2).await;
            assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Ok(2)));
            let record = cluster.lane_record();
            assert_eq!(record.root, root, "a checkpoint would hide any growth");
            let counts = (record.runs.len(), [A, B, C].map(|at| cluster.chunks_on(at).len()));
            assert_eq!(counts, *first.get_or_insert(counts), "runs and chunks after takeover {nth}");
        }
    });
}
