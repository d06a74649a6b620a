//! A completely full pool with more lanes than its reserve has slots. Each lane opens new segments after a takeover.

use std::time::Duration;

use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::LaneError;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::join::join;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim};

use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::{reproducible, seeds};

const SLOT_BYTES: u64 = 128 << 10;
const PIECE_BYTES: u64 = 16 << 10;

const LANES_MAX: u64 = 21;

/// The size of each of the two volumes of the first lane. Freed slots first refill the reserve, and give each lane the segments
/// that it has not opened yet. Hosts get only the rest.
const LARGE_BYTES: u64 = (16 + 3 * LANES_MAX) * SLOT_BYTES;

async fn sleep(world: &World, time: Duration) {
    let env = world.env();
    env.sleep_until(env.now().plus(time)).await;
}

async fn try_write(lane: &SimLane, piece: u64) -> bool {
    lane.disk(1, 4096)
        .write(piece * PIECE_BYTES, filled(PIECE_BYTES as usize, 1), Durability::Fua)
        .await
        .is_ok()
}

/// Creates the lanes `ids` with 2 volumes each, and fills the pool. Only the first lane writes its second volume.
async fn fill(world: &World, ids: &[LaneId]) -> Vec<SimLane> {
    let stores = world.format().await;
    let mut lanes = Vec::new();
    for lane in ids {
        let lane = world.create_lane(&stores, *lane).await;
        for volume in [1, 2] {
            lane.create_volume(id(volume), 1 << 30).await.unwrap();
        }
        lanes.push(lane);
    }
    // If the volumes alternate, the deletion of one empties no segment, and only compaction frees its space.
    let mut pieces: Vec<_> =
        (0..LARGE_BYTES / PIECE_BYTES).flat_map(|piece| [(1, piece), (2, piece)]).collect();
    if world.env().random_below(2) == 0 {
        pieces.sort_unstable();
    }
    for (volume, piece) in pieces {
        write(&lanes[0], volume, piece * PIECE_BYTES, PIECE_BYTES as usize, 1).await;
    }
    for piece in LARGE_BYTES / PIECE_BYTES.. {
        if !join(lanes.iter().map(|lane| try_write(lane, piece))).await.contains(&true) {
            break;
        }
    }
    lanes
}

/// Lets the hosts of some or all `lanes` unmap a block, which frees no slot. An unmap may find no space.
async fn unmap_blocks(world: &World, lanes: &[SimLane], nth: u64) {
    let percent = [0, 50, 100][world.env().random_below(3) as usize];
    let unmap = async |lane: &SimLane| {
        if world.env().random_below(100) < percent {
            let _ =
                lane.disk(1, 4096).discard(ByteRange { start: LARGE_BYTES + nth * 4096, len: 4096 }).await;
        }
    };
    join(lanes.iter().map(unmap)).await;
}

async fn pause(world: &World) {
    let millis = [0, 2, 20, 200, 6000, 12_000][world.env().random_below(6) as usize];
    sleep(world, Duration::from_millis(millis)).await;
}

async fn crash_and_delete(world: World) {
    let env = world.env();
    let ids: Vec<_> = (0..2 + env.random_below(LANES_MAX - 1))
        .map(|at| LaneId { key: LaneKey(0x70 + at), index: 0 })
        .collect();
    let mut lanes = fill(&world, &ids).await;
    let mut is_deleted = false;
    let crashes = env.random_below(4);
    for nth in 0..=crashes {
        unmap_blocks(&world, &lanes, nth).await;
        pause(&world).await;
        if !is_deleted && (nth == crashes || env.random_below(4) == 0) {
            // Logs take turns for some seconds, and an operator would repeat the command.
            let mut attempts = 0..20;
            while lanes[0].delete_volume(2).await == Err(LaneError::Full) {
                attempts.next().expect("the deletion is logged");
                sleep(&world, Duration::from_secs(1)).await;
            }
            is_deleted = true;
        }
        if nth < crashes {
            world.restart(Crash::Power);
            let stores = world.stores().await;
            lanes = join(ids.iter().map(async |id| world.open_lane(&stores, *id).await.unwrap())).await;
        }
    }
    // This exceeds a segment.
    let mut attempts = 0..60;
    for piece in 0..10 {
        while !try_write(&lanes[0], 10_000 + piece).await {
            attempts.next().expect("writes resume");
            sleep(&world, Duration::from_secs(1)).await;
        }
    }
    assert_eq!(read(&lanes[0], 1, 0, 4096).await, filled(4096, 1)[..]);
}

#[test]
fn deleting_a_volume_of_one_lane_frees_a_full_pool_after_crashes() {
    for seed in seeds(3..8) {
        let sim = reproducible(Sim::new(seed, Profile::fault_free()));
        let control = sim.control();
        let mut world = World::new(&control, tiny(seed), DiskGeometry::of_bytes(40 << 20));
        world.slot_bytes = SLOT_BYTES as u32;
        control.goal_on(control.node("chaos", 1), 0, |_| crash_and_delete(world));
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}
