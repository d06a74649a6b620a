//! Lanes that are open on different nodes share the pool of a third.

use std::rc::Rc;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::Compression;
use ashlar_engine::lane_set::LanePlacement;
use ashlar_engine::layout::Layout;
use ashlar_engine::log::LocalCoordinator;
use ashlar_env::buf::PoolPlan;
use ashlar_env::disk::{DiskError, Durability};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{BufPool, Disk};
use ashlar_sim::conformance::sleep;

use crate::cluster::{Cluster, ms, run_with_slots};

const PIECE_BYTES: u64 = 32 << 10;

/// Creates a volume that is open on node `owner` and stored on node 2.
async fn create(cluster: &Cluster, owner: usize) -> impl Disk + use<> {
    let (lanes, key) = (cluster.node(owner).lanes.clone(), LaneKey(owner as u64 + 1));
    let (volume, coordinator) = (VolumeId(uuid::Uuid::max()), Rc::new(LocalCoordinator::default()));
    lanes.declare(key, LanePlacement { layout: Layout::on_nodes([2]), coordinator });
    lanes.create_volume(key, volume, 64 << 20, Compression::None).await.unwrap();
    lanes.disk(key, volume, 4096).unwrap()
}

async fn write(disk: &impl Disk, piece: u64) -> Result<(), DiskError> {
    let mut data = BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(PIECE_BYTES as usize).await;
    data.fill(1);
    disk.write(piece * PIECE_BYTES, data.freeze(), Durability::Fua).await
}

#[test]
fn an_idle_lane_on_another_node_frees_its_garbage() {
    run_with_slots(1, 60, async |cluster| {
        let (idle, busy) = (create(cluster, 0).await, create(cluster, 1).await);
        let free = || cluster.node(2).pool().info().free;
        let (slots, mut pieces) = (free(), 0);
        while free() > slots / 4 {
            write(&idle, pieces).await.unwrap();
            pieces += 1;
        }
        // No segment becomes empty, so only compaction can free one.
        for start in (0..pieces).map(|piece| piece * PIECE_BYTES) {
            idle.discard(ByteRange { start, len: PIECE_BYTES - 4096 }).await.unwrap();
        }
        sleep(&cluster.env, ms(25_000)).await;
        assert!(free() < slots / 3, "there is no need to compact yet");

        for piece in 0..pieces / 4 * 3 {
            write(&busy, piece).await.unwrap();
        }
        let slots = cluster.node(2).pool().info().slots;
        cluster.until("the pool has headroom", || free() >= slots / 16).await;
    });
}
