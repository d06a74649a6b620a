//! An unreadable page in a snapshot's map: the snapshot cannot be restored or cloned, but the lane keeps
//! working.

use ashlar_engine::ids::SnapshotNumber;
use ashlar_engine::lane::LaneError;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::VolumeId;
use uuid::Uuid;

use super::{KEY, World, run, volume};

const SNAPSHOT: SnapshotNumber = SnapshotNumber(2);

/// Creates a store with a snapshot whose root map page is unreadable and no longer shared with the volume.
async fn break_map_of_snapshot(world: &World) {
    world.fill(true).await;
    let lane_set = world.opened().await.unwrap();
    let lane = lane_set.lane(KEY).unwrap();
    assert_eq!(lane.snapshot().await, Ok(SNAPSHOT));
    let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
    disk.write(5 * 4096, world.block(99), Durability::Fua).await.unwrap();
    lane_set.close().await;
    let (_, state) = world.checkpoint();
    let root = state.snapshots.last().unwrap().volumes[0].root;
    assert!(root.level > 0 && root.page != state.volumes[0].root.page);
    let page = root.page.address();
    let at = world.data_start(page.segment.0).await + u64::from(page.position) * 64;
    world.control.break_sectors(world.disk, at / 512 * 512, 512);
}

#[test]
fn a_snapshot_whose_map_cannot_be_read_is_neither_restored_nor_cloned() {
    run(|world| async move {
        break_map_of_snapshot(&world).await;
        for _ in 0..2 {
            let lane_set = world.opened().await.unwrap();
            let lane = lane_set.lane(KEY).unwrap();
            let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
            let restored = lane.restore(SNAPSHOT).await;
            assert!(matches!(restored, Err(LaneError::Store(_))), "{restored:?}");
            let clone = VolumeId(Uuid::from_u128(6));
            let cloned = lane.clone_volume(clone, SNAPSHOT, 1).await;
            assert!(matches!(cloned, Err(LaneError::Store(_))), "{cloned:?}");
            assert_eq!(lane.number_of(clone), None);
            assert_eq!(world.read(&disk, 5).await, world.block(99)[..]);
            disk.write(7 * 4096, world.block(98), Durability::Fua).await.unwrap();
            // Skip the clean shutdown, so that the next open replays the log.
            lane.abandon().await;
        }
    });
}

#[test]
fn a_snapshot_whose_map_cannot_be_read_can_be_deleted() {
    run(|world| async move {
        break_map_of_snapshot(&world).await;
        let lane_set = world.opened().await.unwrap();
        let lane = lane_set.lane(KEY).unwrap();
        lane.delete_snapshot(SNAPSHOT).await.unwrap();
        world.churn(&lane_set).await;
        assert_eq!(lane.snapshot_numbers().0, [SnapshotNumber(1)]);
        let report = lane.check().await.unwrap();
        assert!(report.corruptions.is_empty() && report.corrupt_blocks.is_empty(), "{report:?}");
    });
}
