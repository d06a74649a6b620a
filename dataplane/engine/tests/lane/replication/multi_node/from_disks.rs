//! Scripted recoveries from the disks, with a control state whose lane record is outdated. Node A is the first owner.

use ashlar_engine::format::record::decode_header;
use ashlar_engine::ids::SegmentId;

use super::switch::{A, B, C, SEED, WRONG_BLOCKS, assert_detects, without_checkpoints};
use super::takeover::write;
use super::*;
use crate::harness::cold_start::slots;

impl Cluster {
    /// Opens a lane on A alone whose last checkpoint has a marker, but was not committed. Its map pages and its record are in
    /// new segments if `is_unlisted`, and otherwise at the ends of open ones. Also returns the segments of A before the takeover.
    async fn postpone_after_marker(&mut self, is_unlisted: bool) -> (SimLane, Vec<SegmentId>) {
        let mut lane = self.create_pair().await;
        lane.maps().await.unwrap();
        if is_unlisted {
            lane.abandon().await;
            lane = self.open_on(2, None).await.unwrap();
        }
        write(&lane, 1, 2).await.unwrap();
        self.control_state.refuses_checkpoints.set(true);
        let _ = lane.maps().await;
        let segments = self.chunks_on(A).iter().map(|stat| stat.id.segment).collect();
        self.crash(A);
        self.crash(B);
        self.control_state.refuses_checkpoints.set(false);
        let lane = self.open_alone(A).await;
        assert!(!self.has_switched(&lane));
        (lane, segments)
    }

    /// Loses the control state during a postponed switch, and recovers the lane from A.
    async fn lose_control_state_before_switch(mut self, is_unlisted: bool) {
        self.postpone_after_marker(is_unlisted).await;
        let mut copy = self.lane_record();
        // The copy on the devices is older than the marker.
        (copy.version.epoch, copy.version.revision) = (copy.last_run().epoch, 0);
        // The periodic sweep must wait too.
        self.sleep(Duration::from_secs(120)).await;
        self.crash(A);
        self.control_state.recover(Some(copy), 2);
        self.restart(A);
        self.expect_blocks(self.open_on(2, Some(B)).await, [1, 2]).await;
    }
}

#[test]
fn postponed_switch_leaves_the_checkpoint_of_the_newest_marker_intact() {
    for is_unlisted in [true, false] {
        let planted = Planted { sweep_before_switch: true, ..Planted::default() };
        assert_detects(planted, WRONG_BLOCKS, |cluster| {
            cluster.lose_control_state_before_switch(is_unlisted)
        });
    }
}

#[test]
fn uncommitted_checkpoint_is_swept_after_the_postponed_switch() {
    script(SEED, without_checkpoints, |mut cluster| async move {
        let (lane, segments) = cluster.postpone_after_marker(true).await;
        let newest = *segments.iter().max().unwrap();
        let has_newest = || cluster.chunks_on(A).iter().any(|stat| stat.id.segment == newest);
        assert!(has_newest());
        cluster.restart(B);
        cluster.wait_for("the lane has switched", || cluster.has_switched(&lane)).await;
        cluster.wait_for("the record segment is swept", || !has_newest()).await;
        cluster.rebuild_all(&lane).await;
        assert!(lane.check().await.unwrap().is_valid());
        cluster.expect_blocks(Ok(lane), [1, 2]).await;
    });
}

#[test]
fn older_marker_does_not_win_if_that_of_the_newest_run_is_damaged() {
    let body = |mut cluster: Cluster| async move {
        let lane = cluster.create().await;
        let copy = cluster.lane_record();
        cluster.crash(C);
        write(&lane, 0, 1).await.unwrap();
        // The log moves from A and B to A and C.
        cluster.crash(B);
        cluster.restart(C);
        write(&lane, 1, 2).await.unwrap();
        write(&lane, 1, 3).await.unwrap();
        cluster.crash(A);

        let (control, disk) = (cluster.world.control.clone(), cluster.world.disks[C]);
        let (image, first) = (control.image(disk), cluster.lane_record().last_run().first);
        let slot = slots(&image).into_iter().find(|slot| slot.label.id.segment == first).unwrap();
        let bytes = image.read(slot.start, THREE_NODES.slot_bytes as usize / 2);
        for at in (0..bytes.len()).step_by(512) {
            if decode_header(&bytes[at..], slot.label.secret.at(at as u32))
                .is_ok_and(|it| it.marker().is_some())
            {
                control.break_sectors(disk, slot.start + at as u64, 512);
            }
        }
        cluster.restart(B);
        cluster.set_owner(B);
        cluster.control_state.recover(Some(copy), 2);
        // A refusal is correct.
        if let Ok(lane) = cluster.open(Some(A)).await {
            cluster.expect_blocks(Ok(lane), [1, 3]).await;
        }
    };
    // In a segment this small, the search for the end of the old run finds the proof too.
    let planted = Planted { ignore_next_segment: true, ..Planted::default() };
    let configure = |config: &mut Setup| {
        without_checkpoints(config);
        config.log.planted = planted;
    };
    script(SEED, configure, body);
    assert_detects(Planted { ignore_newer_run: true, ..planted }, WRONG_BLOCKS, body);
}
