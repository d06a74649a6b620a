//! Damage in the same place on all replicas costs only its blocks, and blocks neither an opening, a rebuild nor a drain.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::StoreSet;
use ashlar_engine::lane::LaneConfig;
use ashlar_engine::log::{Doubt, Inventory};
use ashlar_env::disk::Durability;
use ashlar_env::{Clock, Disk, Env};
use ashlar_sim::Crash;
use futures_lite::future::zip;

use super::device_loss::{rebuild_all, run};
use super::drain::drain_and_remove;
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{LANE, SimLane, World};

/// Writes a volume to the first two devices, and cuts the power. Without `is_closed`, recovery replays the last writes.
async fn prepare(world: &mut World, is_closed: bool) -> u32 {
    prepare_blocks(world, 100, is_closed).await
}

async fn prepare_blocks(world: &mut World, blocks: u8, is_closed: bool) -> u32 {
    world.config = LaneConfig { checkpoint_bytes: 1 << 20, checkpoint_bytes_max: 4 << 20, ..world.config };
    drop(world.format().await);
    world.absent.borrow_mut().insert(2);
    let lane = world.create(&world.stores().await).await;
    let volume = lane.create_volume(id(1), 100 * 4096).await.unwrap();
    for block in 0..blocks {
        write(&lane, volume, u64::from(block) * 4096, 4096, block).await;
    }
    if is_closed {
        lane.close().await.unwrap();
    }
    drop(lane);
    world.restart(Crash::Power);
    volume
}

/// Returns the byte offset on `disk` of the data of `block`.
fn find_block(world: &World, disk: usize, block: u8) -> Option<u64> {
    let (image, data) = (world.control.image(world.disks[disk]), filled(4096, block));
    let sectors = image.read(0, image.size_bytes as usize);
    sectors.windows(4096).step_by(512).position(|bytes| bytes == &data[..]).map(|at| at as u64 * 512)
}

/// Makes a sector of the log on `disk` unreadable: the one that is `offset` bytes after the start of block `block`.
fn break_block(world: &World, disk: usize, block: u8, offset: i64) {
    let start = find_block(world, disk, block).expect("the disk has the block").saturating_add_signed(offset);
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
fn one_verification_repairs_the_segments_that_are_still_open() {
    run(2, |world, _| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 4096).await.unwrap();
        // Opens a map segment.
        write(&lane, volume, 0, 4096, 0x11).await;
        lane.check().await.unwrap();
        let earlier = world.control.image(world.disks[0]);
        write(&lane, volume, 0, 4096, 0xA7).await;
        lane.check().await.unwrap();
        // The first disk loses the block, and the page that maps it.
        let (now, disk) = (world.control.image(world.disks[0]), world.env().open_disk(world.disks[0]));
        for start in (0..now.size_bytes).step_by(512) {
            if now.read(start, 512) != earlier.read(start, 512) {
                disk.write(start, filled(512, 0), Durability::Fua).await.unwrap();
            }
        }
        for expected in [&[(false, true), (true, true)][..], &[]] {
            let report = RefCell::default();
            lane.verify(u64::MAX, &report).await.unwrap();
            let mut found: Vec<_> =
                report.take().corruptions.iter().map(|it| (it.is_page, it.repaired)).collect();
            found.sort_unstable();
            assert_eq!(found, expected);
        }
    });
}

/// Returns the disks that have the written `block`.
fn disks_with(world: &World, block: u8) -> Vec<usize> {
    (0..2).filter(|disk| find_block(world, *disk, block).is_some()).collect()
}

#[test]
fn damage_to_the_last_write_of_an_idle_lane_does_not_bring_back_the_former_data() {
    for (replicas, is_idle) in [(1, true), (2, true), (1, false)] {
        run(2, move |mut world, env| async move {
            world.replicas = replicas;
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), 4096).await.unwrap();
            for with in [0x11, 0xA7] {
                write(&lane, volume, 0, 4096, with).await;
            }
            if is_idle {
                env.sleep_until(env.now().plus(2 * world.config.log.idle_delay)).await;
            }
            drop(lane);
            world.restart(Crash::Power);
            for at in disks_with(&world, 0xA7) {
                let start = find_block(&world, at, 0xA7).expect("the disk has the block");
                let disk = world.env().open_disk(world.disks[at]);
                disk.write(start, filled(512, 0xEE), Durability::Fua).await.unwrap();
            }
            if replicas > 1 {
                assert!(
                    open_without(&world, &[1], Inventory::Partial).await.is_none(),
                    "device 1 may be intact"
                );
            }
            let lane = open_without(&world, &[], Inventory::Complete).await.unwrap();
            let buf = world.env().buffers().alloc(4096).await;
            let found = lane.disk(volume, 512).read(0, buf).await.ok().map(|data| data[0]);
            // Directly after the write, nothing tells the damage from a torn record.
            assert_eq!(found, (!is_idle).then_some(0x11));
        });
    }
}

#[test]
fn timed_checkpoint_reveals_the_loss_of_the_whole_end_of_the_log() {
    run(2, |mut world, env| async move {
        world.replicas = 1;
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 4096).await.unwrap();
        write(&lane, volume, 0, 4096, 0x11).await;
        write(&lane, volume, 0, 4096, 0xA7).await;
        env.sleep_until(env.now().plus(Duration::from_secs(11))).await;
        drop(lane);
        world.restart(Crash::Power);
        // The damage covers the last write and the empty record behind it.
        let at_disk = disks_with(&world, 0xA7)[0];
        let start = find_block(&world, at_disk, 0xA7).expect("the disk has the block");
        let disk = world.env().open_disk(world.disks[at_disk]);
        disk.write(start, filled(8192, 0xEE), Durability::Fua).await.unwrap();
        if let Some(lane) = open_without(&world, &[], Inventory::Complete).await {
            let buf = world.env().buffers().alloc(4096).await;
            assert!(lane.disk(volume, 512).read(0, buf).await.is_err(), "the read returns former data");
        }
    });
}

#[test]
fn salvage_ends_the_log_before_a_header_that_is_lost_with_its_copy() {
    // These blocks cover each position in a sealed segment, and one in the open segment.
    for (replicas, first_lost) in
        [1, 2].into_iter().flat_map(|it| (4..20).chain([21]).map(move |at| (it, at)))
    {
        run(3, move |mut world, _| async move {
            world.replicas = replicas;
            // Too few blocks for a checkpoint.
            let volume = prepare_blocks(&mut world, 24, false).await;
            for disk in disks_with(&world, first_lost) {
                break_block(&world, disk, first_lost, -1);
                break_block(&world, disk, first_lost, 4096);
            }
            let opened = open_without(&world, &[2], Inventory::Complete).await;
            assert!(opened.is_none(), "{replicas} replicas without the header of block {first_lost}");
            world.commits.set_doubt(LANE, Doubt::Salvaged(StoreSet::first(replicas)));
            for _ in 0..2 {
                let lane = open_without(&world, &[2], Inventory::Complete).await.unwrap();
                for block in 0..24 {
                    let expected = if block < first_lost { &filled(4096, block)[..] } else { &[0; 4096] };
                    let data = read(&lane, volume, u64::from(block) * 4096, 4096).await;
                    assert!(data[..] == *expected, "block {block} after the loss of {first_lost}");
                }
                write(&lane, volume, 99 * 4096, 4096, 99).await;
                assert_eq!(lane.check().await.unwrap().corruptions, Vec::<String>::new());
            }
        });
    }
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

/// The device with the intact replica returns at each moment of a rebuild, also while the damaged replica is being read.
#[test]
fn damage_is_not_copied_if_the_intact_replica_returns_during_the_rebuild() {
    const REBUILD_START: Duration = Duration::from_millis(10);
    const STEP: Duration = Duration::from_micros(250);
    let outcomes = Rc::new(RefCell::new(BTreeSet::new()));
    for step in 32..96 {
        let outcomes = Rc::clone(&outcomes);
        run(3, move |mut world, env| async move {
            let volume = prepare(&mut world, true).await;
            break_block(&world, 0, 7, 1024);
            *world.absent.borrow_mut() = [1].into();
            let pool = world.open_pool().await;
            let (lane, _) = world.open_on(&pool).await.unwrap();
            let rebuild = async {
                env.sleep_until(env.now().plus(REBUILD_START)).await;
                lane.rebuild(|_, _| {}).await.unwrap();
                world.absent.borrow().is_empty()
            };
            let come_back = async {
                env.sleep_until(env.now().plus(STEP * step)).await;
                world.rejoin(&pool, 1).await;
                env.sleep_until(env.now().plus(2 * STEP)).await;
                lane.update_status().await;
            };
            let (has_returned, ()) = zip(rebuild, come_back).await;
            outcomes.borrow_mut().insert(has_returned);
            rebuild_all(&env, &lane).await;
            assert_eq!(lost_blocks(&world, &lane, volume).await, [], "after a return at step {step}");
        });
    }
    assert_eq!(outcomes.borrow().len(), 2, "the device must return during some rebuilds, and after others");
}

#[test]
fn an_owner_that_cannot_read_a_corrupt_replica_passes_the_finding_on() {
    run(3, |mut world, _| async move {
        prepare(&mut world, true).await;
        break_block(&world, 0, 7, 1024);
        let lane = open_without(&world, &[1], Inventory::Partial).await.unwrap();
        lane.scrub(u64::MAX).await;
        let found = lane.report().scrub.corruptions.len();
        assert!(found > 0);
        drop(lane);
        for (missing, expected) in [(0, 0), (1, found)] {
            let lane = open_without(&world, &[missing], Inventory::Partial).await.unwrap();
            world.env().sleep_until(world.env().now().plus(Duration::from_secs(3))).await;
            assert_eq!(lane.report().scrub.corruptions.len(), expected);
            lane.close().await.unwrap();
        }
    });
}

#[test]
fn drain_moves_a_segment_that_is_unreadable_in_all_replicas() {
    for replicas in [1, 2] {
        run(3, move |mut world, env| async move {
            world.replicas = replicas;
            let volume = prepare(&mut world, true).await;
            let damaged = disks_with(&world, 7);
            damaged.iter().for_each(|disk| break_block(&world, *disk, 7, 1024));
            world.absent.borrow_mut().clear();
            let pool = world.open_pool().await;
            let (lane, _) = world.open_on(&pool).await.unwrap();
            drain_and_remove(&env, &pool, &lane, damaged[0]).await;
            assert_eq!(lost_blocks(&world, &lane, volume).await, [7]);
        });
    }
}
