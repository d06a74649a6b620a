//! Damage in the same place on all replicas costs only its blocks, and blocks neither an opening, a rebuild nor a drain.

use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::lane::LaneConfig;
use ashlar_engine::log::Inventory;
use ashlar_env::{Clock, Disk, Env};
use ashlar_sim::Crash;

use super::device_loss::{fill, rebuild_all, run};
use crate::harness::cold_start::sealed;
use crate::harness::helpers::filled;
use crate::harness::world::{SimLane, World};

/// Writes a volume to the first two devices, and cuts the power. Without `is_closed`, recovery replays the last writes.
async fn prepare(world: &mut World, is_closed: bool) -> u32 {
    world.config = LaneConfig { checkpoint_bytes: 1 << 20, checkpoint_bytes_max: 4 << 20, ..world.config };
    drop(world.format().await);
    world.absent.borrow_mut().insert(2);
    let lane = world.create(&world.stores().await).await;
    let volume = fill(&lane).await;
    if is_closed {
        lane.close().await.unwrap();
    }
    drop(lane);
    world.restart(Crash::Power);
    volume
}

/// Makes a sector of the log on `disk` unreadable: the one that is `offset` bytes after the start of block `block`.
fn break_block(world: &World, disk: usize, block: u8, offset: i64) {
    let (image, data) = (world.control.image(world.disks[disk]), filled(4096, block));
    let at = image.read(0, image.size_bytes as usize).windows(4096).position(|bytes| bytes == &data[..]);
    let start = (at.expect("the disk has the block") as u64).saturating_add_signed(offset);
    world.control.break_sectors(world.disks[disk], start / 512 * 512, 512);
}

/// Returns the blocks that cannot be read. The others must be right.
async fn lost_blocks(world: &World, lane: &SimLane, volume: u32) -> Vec<u8> {
    let mut lost = Vec::new();
    for block in 0..100 {
        let buf = world.env().buffers().alloc(4096).await;
        match lane.disk(volume, 512).read(u64::from(block) * 4096, buf).await {
            Ok(data) => assert_eq!(data[..], filled(4096, block)[..], "block {block}"),
            Err(_) => lost.push(block),
        }
    }
    lost
}

/// Opens the lane without the devices `gone`, which are known to be lost if `inventory` is complete.
async fn open_without(world: &World, gone: &[usize], inventory: Inventory) -> Option<SimLane> {
    world.restart(Crash::Power);
    *world.absent.borrow_mut() = gone.iter().copied().collect();
    let pool = world.open_pool().await;
    pool.set_inventory_source(move || Some(inventory));
    world.open_on(&pool).await.ok().map(|(lane, _)| lane)
}

#[test]
fn replay_loses_only_the_blocks_that_no_replica_has() {
    run(3, |mut world, _| async move {
        let volume = prepare(&mut world, false).await;
        for (disk, block) in [(0, 97), (1, 97), (0, 96)] {
            break_block(&world, disk, block, 1024);
        }
        assert!(open_without(&world, &[1, 2], Inventory::Partial).await.is_none(), "device 1 may be intact");
        let lane = open_without(&world, &[2], Inventory::Complete).await.unwrap();
        assert_eq!(lost_blocks(&world, &lane, volume).await, [97]);
    });
}

#[test]
fn rebuild_copies_around_damaged_blocks_and_headers() {
    run(3, |mut world, env| async move {
        let volume = prepare(&mut world, true).await;
        break_block(&world, 0, 7, 1024);
        break_block(&world, 0, 30, -1);
        let lane = open_without(&world, &[1], Inventory::Complete).await.unwrap();
        let lost = lost_blocks(&world, &lane, volume).await;
        assert!(lost == [7] || lost == [7, 30], "{lost:?}");
        rebuild_all(&env, &lane).await;
        lane.close().await.unwrap();
        drop(lane);
        let lane = open_without(&world, &[0, 1], Inventory::Complete).await.unwrap();
        assert_eq!(lost_blocks(&world, &lane, volume).await, lost);
    });
}

#[test]
fn damage_is_not_copied_while_an_intact_replica_may_return() {
    run(3, |mut world, _| async move {
        let volume = prepare(&mut world, true).await;
        break_block(&world, 0, 7, 1024);
        let lane = open_without(&world, &[1], Inventory::Partial).await.unwrap();
        lane.rebuild(|_, _| {}).await.unwrap();
        assert_eq!(lane.replication_status().degraded_segments, 1);
        drop(lane);
        let lane = open_without(&world, &[], Inventory::Complete).await.unwrap();
        assert_eq!(lost_blocks(&world, &lane, volume).await, []);
    });
}

#[test]
fn drain_moves_a_segment_that_is_unreadable_in_all_replicas() {
    for replicas in [1, 2] {
        run(3, move |mut world, env| async move {
            world.replicas = replicas;
            let volume = prepare(&mut world, true).await;
            let has_block = |disk: &usize| {
                let chunks = sealed(&world.control.image(world.disks[*disk]));
                chunks.iter().any(|chunk| chunk.bytes.windows(4096).any(|it| it == &filled(4096, 7)[..]))
            };
            let damaged: Vec<_> = (0..2).filter(has_block).collect();
            damaged.iter().for_each(|disk| break_block(&world, *disk, 7, 1024));
            world.absent.borrow_mut().clear();
            let pool = world.open_pool().await;
            let (lane, _) = world.open_on(&pool).await.unwrap();
            let device = pool.stores()[damaged[0]].device();
            for _ in 0..4 {
                let drained = pool.drain(device, |_| ()).await.unwrap();
                let left = drained.open.iter().chain(&drained.unreadable).filter_map(|id| pool.stat(*id));
                lane.unblock_drain(&left.collect::<Vec<_>>());
                env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
            }
            assert_eq!(pool.remove(device, false), Ok(vec![]));
            assert_eq!(lost_blocks(&world, &lane, volume).await, [7]);
        });
    }
}
