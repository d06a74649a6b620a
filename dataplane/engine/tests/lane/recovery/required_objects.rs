//! A lane that lacks a volume or snapshot which its coordinator requires stays closed, and changes no chunk.

use ashlar_engine::chunks::{ChunkStat, Chunks};
use ashlar_engine::ids::{ChunkId, SegmentId, SegmentKind, SegmentSecret, SnapshotNumber};
use ashlar_engine::lane::LaneError;
use ashlar_engine::log::{Coordinator, Objects};
use ashlar_sim::Crash;

use crate::harness::helpers::{id, run_on_driver_node, write};
use crate::harness::world::{LANE, World};

fn objects(volumes: &[u128], snapshots: &[SnapshotNumber]) -> Objects {
    Objects {
        volumes: volumes.iter().copied().map(id).collect(),
        snapshots: snapshots.iter().copied().collect(),
    }
}

async fn chunks(world: &World) -> Vec<ChunkStat> {
    world.restart(Crash::Power);
    world.open_pool().await.stores()[0].list(None)
}

/// Checks that the lane refuses to open for the lack of `lacking`, and that its chunks stay as they are.
async fn assert_refused(world: &World, lacking: Objects) {
    let before = chunks(world).await;
    world.restart(Crash::Power);
    assert_eq!(world.open().await.err(), Some(LaneError::Lacks(Box::new(lacking))));
    assert_eq!(chunks(world).await, before);
}

#[test]
fn a_lane_without_a_required_object_deletes_nothing() {
    run_on_driver_node(|world| async move {
        let lane = world.create(&world.format().await).await;
        lane.create_volume(id(1), 1 << 20).await.unwrap();
        write(&lane, 1, 0, 4096, 1).await;
        let snapshot = lane.snapshot().await.unwrap();
        drop(lane);
        // This chunk stands for the map of a volume that the checkpoint has lost.
        world.restart(Crash::Power);
        let epoch = world.commits.newest_epoch(LANE).unwrap();
        let unknown = ChunkId::original(LANE, SegmentId(500), SegmentKind::Map, 0);
        world.open_pool().await.stores()[0].create(unknown, epoch, SegmentSecret::NONE).await.unwrap();

        let committed = world.commits.record(LANE);
        world.commits.require(LANE, objects(&[1, 2], &[snapshot]));
        assert_refused(&world, objects(&[2], &[])).await;
        world.commits.require(LANE, objects(&[1], &[snapshot, snapshot.next()]));
        assert_refused(&world, objects(&[], &[snapshot.next()])).await;
        assert_eq!(world.commits.record(LANE), committed);

        world.commits.require(LANE, objects(&[1], &[snapshot]));
        world.restart(Crash::Power);
        drop(world.open().await.unwrap());
        assert!(chunks(&world).await.iter().all(|stat| stat.id != unknown));
    });
}

#[test]
fn creations_and_deletions_since_the_checkpoint_count() {
    run_on_driver_node(|world| async move {
        let lane = world.create(&world.format().await).await;
        lane.create_volume(id(1), 1 << 20).await.unwrap();
        lane.optimize().await.unwrap();
        lane.create_volume(id(2), 1 << 20).await.unwrap();
        drop(lane);
        world.restart(Crash::Power);
        world.commits.require(LANE, objects(&[1, 2], &[]));
        let (lane, recovery) = world.open().await.unwrap();
        assert!(recovery.replayed > 0, "only the log has volume 2");

        lane.optimize().await.unwrap();
        lane.delete_volume(1).await.unwrap();
        drop(lane);
        world.restart(Crash::Power);
        assert_eq!(world.open().await.err(), Some(LaneError::Lacks(Box::new(objects(&[1], &[])))));
        // Further attempts must not fill the pool with log segments.
        assert_refused(&world, objects(&[1], &[])).await;
    });
}

#[test]
fn a_snapshot_counts_from_its_creation_to_its_deletion() {
    for (is_deleted, has_checkpoint) in [(false, false), (false, true), (true, false), (true, true)] {
        run_on_driver_node(|world| async move {
            let lane = world.create(&world.format().await).await;
            lane.create_volume(id(1), 1 << 20).await.unwrap();
            write(&lane, 1, 0, 4096, 1).await;
            let snapshot = lane.snapshot().await.unwrap();
            if is_deleted {
                lane.delete_snapshot(snapshot).await.unwrap();
            }
            if has_checkpoint {
                lane.roll().await.unwrap();
            }
            drop(lane);
            world.restart(Crash::Power);
            world.commits.require(LANE, objects(&[1], &[snapshot]));
            let lacking = is_deleted.then(|| LaneError::Lacks(Box::new(objects(&[], &[snapshot]))));
            assert_eq!(world.open().await.err(), lacking, "with a checkpoint: {has_checkpoint}");
        });
    }
}
