//! Space accounting and memory bounds. Deleting a volume or snapshot frees the space reported for it, and
//! maps stay within their memory limit.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::Epoch;
use ashlar_engine::lane::{Compression, LaneConfig, LaneError};
use ashlar_engine::map::Shape;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim};

use crate::body::{Body, boxed};
use crate::harness::helpers::{filled, id, read, run, write};
use crate::harness::world::{SimLane, World, take_all_slots, tiny};
use crate::seeds::reproducible;

const KIB: u64 = 1 << 10;

/// Returns the lane's live bytes after pending reclamation has finished.
async fn live(lane: &SimLane) -> u64 {
    let report = lane.check().await.unwrap();
    assert!(report.is_valid(), "{report:?}");
    lane.report().live_bytes
}

/// Asserts that the freed bytes match the expectation within 6 KiB, which allows for changes in map pages.
fn assert_close(got: u64, expected: u64) {
    assert!(got.abs_diff(expected) <= 6 * KIB, "{got} is not about {expected}");
}

#[test]
fn deletion_frees_the_exclusive_bytes() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        let other = lane.create_volume(id(2), 1 << 20).await.unwrap();
        write(&lane, volume, 0, 64 << 10, 1).await;
        assert_eq!(lane.exclusive_bytes_of(volume).await.unwrap(), 64 * KIB);
        let snapshot = lane.snapshot().await.unwrap();
        assert_eq!(lane.exclusive_bytes_of(volume).await.unwrap(), 0);
        write(&lane, volume, 0, 16 << 10, 2).await;
        write(&lane, other, 0, 32 << 10, 3).await;
        let clone = lane.clone_volume(id(3), snapshot, volume).await.unwrap();
        write(&lane, clone, 32 * KIB, 8 << 10, 4).await;
        // Blocks copied between volumes are exclusive to neither, unless only the copies still reference
        // them.
        lane.copy(other, &[ByteRange { start: 0, len: 16 * KIB }], volume, 512 * KIB).await.unwrap();
        lane.copy(volume, &[ByteRange { start: 0, len: 8 * KIB }], volume, 640 * KIB).await.unwrap();
        live(&lane).await;
        assert_eq!(lane.exclusive_bytes_of(volume).await.unwrap(), 16 * KIB);
        assert_eq!(lane.exclusive_bytes_of(other).await.unwrap(), 16 * KIB);
        assert_eq!(lane.exclusive_bytes_of(clone).await.unwrap(), 8 * KIB);
        assert_eq!(lane.exclusive_bytes(snapshot).await.unwrap(), 16 * KIB);
        // The total: the exclusive data, the copied 16 KiB, and the data that the snapshot shares with the
        // volume and the clone.
        let all = live(&lane).await;
        let held = (16 + 16 + 8 + 16 + 16 + 48) * KIB;
        assert!((held..held + 16 * KIB).contains(&all), "{all}");

        for (deleted, exclusive) in [(clone, 8 * KIB), (other, 16 * KIB)] {
            let before = live(&lane).await;
            lane.delete_volume(deleted).await.unwrap();
            assert_close(before - live(&lane).await, exclusive);
        }
        // With the other volume deleted, only the copies reference its first blocks.
        assert_eq!(lane.exclusive_bytes_of(volume).await.unwrap(), 32 * KIB);
        let before = live(&lane).await;
        lane.delete_snapshot(snapshot).await.unwrap();
        assert_close(before - live(&lane).await, 16 * KIB);
        assert_eq!(lane.exclusive_bytes_of(volume).await.unwrap(), 80 * KIB);
        let before = live(&lane).await;
        lane.delete_volume(volume).await.unwrap();
        assert_close(before - live(&lane).await, 80 * KIB);
        assert!(live(&lane).await < 4 * KIB);
    });
}

/// At this utilization a compaction round gains less than one segment, and its new streams initially take
/// more than that.
#[test]
fn overwrites_succeed_at_80_percent_utilization() {
    overwrite(256 << 10, 125);
}

/// With this many slots, compaction does not examine every segment in each round. Slots this small lose much space to
/// metadata: the device must have about 160 % of the volume's size.
#[test]
fn overwrites_succeed_on_a_device_with_many_slots() {
    overwrite(64 << 10, 161);
}

/// Overwrites a volume on a device whose size is `percent` % of the volume size.
fn overwrite(slot_bytes: u32, percent: u64) {
    const BLOCKS: u64 = 25_600;
    const WRITERS: u64 = 16;
    const WRITES: u64 = BLOCKS / 2 / WRITERS;
    let sim = reproducible(Sim::new(0, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig {
        checkpoint_bytes: 2 << 20,
        checkpoint_bytes_max: 8 << 20,
        batch_bytes: slot_bytes as usize / 4,
        slots_per_stream: 32,
        ..LaneConfig::default()
    };
    let mut world =
        World::new(&control, config, DiskGeometry::of_bytes(BLOCKS * 4096 * percent / 100 + (1 << 20)));
    world.slot_bytes = slot_bytes;
    let node = world.node;
    control.goal_on(node, 0, |_| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
        for block in (0..BLOCKS).step_by(4) {
            write(&lane, volume, block * 4096, 16 << 10, 1).await;
        }
        let (env, left) = (world.env(), Rc::new(Cell::new(WRITERS)));
        for with in 0..WRITERS {
            let (lane, env, left) = (lane.clone(), env.clone(), Rc::clone(&left));
            world.control.spawn_on(world.node, world.reactor, move |_| async move {
                for _ in 0..WRITES {
                    write(&lane, volume, env.random_below(BLOCKS) * 4096, 4096, with as u8).await;
                }
                left.set(left.get() - 1);
            });
        }
        while left.get() > 0 {
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
        assert!(lane.activity().victims > 0, "there was something to compact");
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Each log segment gets one block that is never overwritten, so every segment has data to relocate.
#[test]
fn segment_table_stays_bounded_under_overwrites() {
    const HOT: u64 = 64;
    const COLD: u64 = 600;
    let config = LaneConfig {
        checkpoint_bytes: 256 << 10,
        checkpoint_bytes_max: 1 << 20,
        batch_bytes: 64 << 10,
        slots_per_stream: 32,
        relocated_ratio_max: LaneConfig::default().relocated_ratio_max,
        ..tiny(7)
    };
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(8 << 20));
    world.slot_bytes = 128 << 10;
    let node = world.node;
    control.goal_on(node, 0, |_| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), (HOT + COLD) * 4096).await.unwrap();
        let mut most = 0;
        for cold in 0..COLD {
            write(&lane, volume, (HOT + cold) * 4096, 4096, cold as u8).await;
            for hot in 0..HOT / 2 {
                write(&lane, volume, (cold % 2 * HOT / 2 + hot) * 4096, 4096, cold as u8).await;
            }
            most = most.max(lane.report().known_segments);
        }
        assert!(
            most <= 64 * 3,
            "{most} segments in the table for a device of 64 slots: {:?}",
            lane.activity()
        );
        assert!(lane.activity().readdressed > 0);
        for cold in 0..COLD {
            assert_eq!(read(&lane, volume, (HOT + cold) * 4096, 4096).await, &filled(4096, cold as u8)[..]);
        }
        println!("{most} segments at most, {:?}", lane.activity());
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// The block is written, relocated and readdressed between two full checkpoints, so its first segment has live data
/// at neither. A recovery from an interim checkpoint still refers to that segment.
#[test]
fn a_readdressed_block_survives_a_crash_after_an_interim_checkpoint() {
    const HOT: u64 = 63 * 4096;
    let config = LaneConfig { relocated_ratio_max: 0, delta_bytes_max: 4 << 10, ..tiny(7) };
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(8 << 20));
    world.slot_bytes = 128 << 10;
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), HOT + 4096).await.unwrap();
        write(&lane, volume, 0, 4096, 7).await;
        let full_checkpoints = lane.activity().checkpoints;
        for _ in 0..40 {
            write(&lane, volume, HOT, 4096, 1).await;
        }
        lane.reclaim_space().await.unwrap();
        // The deltas outgrow their limit, so a full checkpoint starts while an interim one is due.
        let writer = lane.clone();
        world.control.spawn_on(world.node, world.reactor, move |_| async move {
            loop {
                write(&writer, volume, HOT, 4096, 2).await;
            }
        });
        while lane.activity().interim_checkpoints == 0 {
            env.sleep_until(env.now().plus(Duration::from_micros(2))).await;
            assert_eq!(lane.activity().checkpoints, full_checkpoints);
        }
        assert!(lane.activity().readdressed > 0);
        drop(lane);
        world.restart(Crash::Power);
        let (lane, _) = world.open().await.unwrap();
        assert_eq!(read(&lane, volume, 0, 4096).await, &filled(4096, 7)[..]);
        assert!(lane.check().await.unwrap().is_valid());
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// The segment table of 1 TB does not fit into one checkpoint segment. Neither does that of 1000 tiny
/// segments.
#[test]
fn a_segment_table_may_be_longer_than_a_segment() {
    const WRITES: u64 = 1500;
    const BYTES: usize = 20 << 10;
    let config = LaneConfig { checkpoint_bytes: 4 << 20, checkpoint_bytes_max: 16 << 20, ..tiny(7) };
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(64 << 20));
    world.slot_bytes = 32 << 10;
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |_| async move {
        let mut lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), WRITES * BYTES as u64).await.unwrap();
        for nth in 0..WRITES {
            write(&lane, volume, nth * BYTES as u64, BYTES, nth as u8).await;
        }
        // Recover from a full checkpoint, an incremental checkpoint, and the log after them.
        for round in 0..3 {
            let known = lane.report().known_segments as u32;
            assert!(known * 22 > world.slot_bytes, "{known} segments fit");
            if round == 0 {
                lane.close().await.unwrap();
            }
            drop(lane);
            world.restart(Crash::Process);
            lane = world.open().await.unwrap().0;
            for nth in 0..WRITES {
                assert_eq!(read(&lane, volume, nth * BYTES as u64, 4096).await, &filled(4096, nth as u8)[..]);
            }
            for nth in 0..250 {
                write(&lane, volume, nth * BYTES as u64, BYTES, nth as u8).await;
            }
        }
        assert!(lane.activity().incremental_checkpoints > 0, "{:?}", lane.activity());
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Number of leaves in a volume whose map does not fit into memory.
const LEAVES: u64 = 600;

/// Returns a configuration for volumes whose maps do not fit into memory.
fn large(leaves_max: usize) -> LaneConfig {
    LaneConfig {
        shape: Shape::DEFAULT,
        leaves_max,
        checkpoint_bytes: 512 << 10,
        checkpoint_bytes_max: 1 << 20,
        batch_bytes: 512 << 10,
        ..tiny(7)
    }
}

fn run_large<F: Future<Output = ()> + 'static>(config: LaneConfig, body: impl FnOnce(World) -> F) {
    run_on(192 << 20, 2 << 20, config, body);
}

fn run_on<F: Future<Output = ()> + 'static>(
    size_bytes: u64,
    slot_bytes: u32,
    config: LaneConfig,
    body: impl FnOnce(World) -> F,
) {
    run_with(Profile::fault_free(), &[size_bytes], slot_bytes, config, body);
}

/// Runs `body` on a node with one disk per entry of `disks_bytes`, and one replica on each.
fn run_with<F: Future<Output = ()> + 'static>(
    profile: Profile,
    disks_bytes: &[u64],
    slot_bytes: u32,
    config: LaneConfig,
    body: impl FnOnce(World) -> F,
) {
    run_boxed(profile, disks_bytes, slot_bytes, config, boxed(body));
}

fn run_boxed(
    profile: Profile,
    disks_bytes: &[u64],
    slot_bytes: u32,
    config: LaneConfig,
    body: Body<'_, World>,
) {
    let sim = reproducible(Sim::new(7, profile));
    let control = sim.control();
    let disks: Vec<_> = disks_bytes.iter().map(|bytes| DiskGeometry::of_bytes(*bytes)).collect();
    let mut world = World::with_disks(&control, config, &disks);
    world.replicas = disks.len();
    world.slot_bytes = slot_bytes;
    let node = world.node;
    control.goal_on(node, 0, |_| body(world));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn map_of_a_10_tib_volume_stays_within_its_memory_limit() {
    let config = large(64);
    run_large(config, move |world| async move {
        let lane = world.create(&world.format().await).await;
        let size = 10_u64 << 40;
        let volume = lane.create_volume(id(1), size).await.unwrap();
        let env = world.env();
        // Dirty leaves cannot be evicted. Their number is bounded by the bytes logged between two
        // checkpoints.
        let unsaved_max = (config.checkpoint_bytes_max / 4096) as usize;
        let (mut starts, mut most) = (Vec::new(), 0);
        for round in 0..1200 {
            let start = env.random_below(size >> 12) << 12;
            write(&lane, volume, start, 4096, round as u8).await;
            starts.push((start, round as u8));
            if round % 16 == 0 {
                let memory = lane.map_memory();
                most = most.max(memory.leaves);
                let leaves_bound = config.leaves_max * 5 / 4 + unsaved_max;
                assert!(memory.leaves <= leaves_bound, "{memory:?}");
                // Each leaf takes 8 KiB. There is at most one inner node per GiB.
                assert!(memory.inner <= (size >> 30) as usize + 21, "{memory:?}");
                assert!(memory.bytes <= memory.leaves * (8 << 10) + memory.inner * (16 << 10), "{memory:?}");
            }
        }
        // More leaves were written than the cache may hold, and all are readable.
        assert!(most < starts.len() / 2, "{most}");
        for (start, with) in starts.into_iter().step_by(40) {
            assert_eq!(read(&lane, volume, start, 4096).await, &filled(4096, with)[..]);
        }
        let memory = lane.map_memory();
        assert!(memory.leaves <= config.leaves_max * 5 / 4 + unsaved_max, "{memory:?}");
        println!("{most} leaves at most, {memory:?}");
    });
}

/// Each snapshot keeps the old inner nodes in memory until they are checkpointed.
#[test]
fn snapshots_keep_map_memory_bounded() {
    let config = LaneConfig { delta_bytes_max: 1 << 20, ..large(80) };
    run_on(4 << 30, 2 << 20, config, move |world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 64 << 30).await.unwrap();
        let mut most = 0;
        for round in 0..60 {
            for start in (0..64_u64).map(|nth| nth << 30) {
                write(&lane, volume, start, 4096, round).await;
            }
            most = most.max(lane.map_memory().bytes);
            lane.snapshot().await.unwrap();
        }
        println!("{most} bytes");
        assert!(most < 8 << 20, "{most} bytes");
    });
}

/// Creates a lane with a checkpointed volume of `LEAVES` leaves, each mapping 8 KiB.
async fn spread(world: &World) -> (SimLane, u32) {
    let lane = world.create(&world.format().await).await;
    let volume = lane.create_volume(id(1), LEAVES << 21).await.unwrap();
    for leaf in 0..LEAVES {
        write(&lane, volume, leaf << 21, 8192, 1).await;
    }
    lane.roll().await.unwrap();
    (lane, volume)
}

/// Each write changes a different leaf, and far more leaves change than fit into memory. The changes must
/// stay buffered, even when neighbouring blocks are read, instead of being saved leaf by leaf.
#[test]
fn scattered_map_changes_stay_buffered() {
    let config = LaneConfig { delta_bytes_max: 1 << 20, ..large(32) };
    run_large(config, move |world| async move {
        let (lane, volume) = spread(&world).await;
        let before = lane.activity();
        for leaf in 0..LEAVES {
            write(&lane, volume, leaf << 21, 4096, 2).await;
            // Read the changed block and an unchanged block of a modified leaf.
            let other = world.env().random_below(leaf + 1);
            assert_eq!(read(&lane, volume, other << 21, 4096).await, &filled(4096, 2)[..]);
            assert_eq!(read(&lane, volume, (other << 21) + 4096, 4096).await, &filled(8192, 1)[4096..]);
            let memory = lane.map_memory();
            let changed = leaf as usize * 128;
            assert!(
                memory.bytes <= config.leaves_max * 5 / 4 * (8 << 10) + changed + 4 * (16 << 10),
                "{memory:?}"
            );
        }
        let after = lane.activity();
        assert!(after.incremental_checkpoints > before.incremental_checkpoints, "{after:?}");
        assert!(
            after.checkpoints <= before.checkpoints + 1,
            "{} full checkpoints",
            after.checkpoints - before.checkpoints
        );
        lane.roll().await.unwrap();
        assert!(lane.map_memory().bytes <= config.leaves_max * 5 / 4 * (8 << 10) + 4 * (16 << 10));
    });
}

/// Discarding a large volume whose map is not cached costs a few bytes of memory per leaf rather than per
/// block, also during crash recovery.
#[test]
fn clearing_a_large_volume_takes_little_memory() {
    let config = large(16);
    run_large(config, move |world| async move {
        let (lane, volume) = spread(&world).await;
        let size = LEAVES << 21;
        let full = lane.report().volumes[0].mapped_bytes;
        assert_eq!(full, LEAVES * 8192);
        let disk = lane.disk(volume, 4096);
        for leaf in 0..LEAVES / 2 {
            // Discard half of each leaf, as file systems do for deleted files.
            disk.discard(ByteRange { start: leaf << 21, len: 1 << 20 }).await.unwrap();
        }
        disk.discard(ByteRange { start: size / 2, len: size / 2 }).await.unwrap();
        let bound = (config.leaves_max * 5 / 4 + 4) * (8 << 10) + LEAVES as usize * 128 + 4 * (16 << 10);
        let memory = lane.map_memory();
        assert!(memory.bytes <= bound, "{memory:?}, {bound}");
        drop(lane);
        world.restart(Crash::Process);
        let lane = world.open().await.unwrap().0;
        let memory = lane.map_memory();
        assert!(memory.bytes <= bound, "{memory:?}, {bound}");
        for leaf in 0..LEAVES {
            assert_eq!(read(&lane, volume, leaf << 21, 8192).await, &filled(8192, 0)[..]);
        }
        write(&lane, volume, 7 << 21, 4096, 2).await;
        lane.roll().await.unwrap();
        assert_eq!(lane.report().volumes[0].mapped_bytes, 4096);
    });
}

/// With highly compressible data, maps take a large share of the device. Saving all their changes at once
/// needs more space than is reserved for checkpoints.
#[test]
fn full_device_with_many_dirty_map_pages_accepts_writes_again() {
    change_maps_of_full_devices(&[13 << 20]);
}

/// The free space on the larger device cannot be used.
#[test]
fn full_devices_of_different_sizes_accept_writes_again() {
    change_maps_of_full_devices(&[13 << 20, 52 << 20]);
}

fn change_maps_of_full_devices(disks_bytes: &[u64]) {
    const PIECE: u64 = 512 << 10;
    const OTHER_PIECES: u64 = 200;
    let config =
        LaneConfig { shape: Shape::DEFAULT, leaves_max: 64 << 10, delta_bytes_max: 1 << 30, ..tiny(7) };
    run_with(Profile::fault_free(), disks_bytes, 64 << 10, config, |world| async move {
        let lane = world.create(&world.format().await).await;
        lane.set_compression(Compression::Lz4).await.unwrap();
        let other = lane.create_volume(id(1), OTHER_PIECES * PIECE).await.unwrap();
        let volume = lane.create_volume(id(2), 1 << 40).await.unwrap();
        let data = filled(PIECE as usize, 1);
        let write = async |volume, piece| {
            lane.disk(volume, 4096).write(piece * PIECE, data.clone(), Durability::Fua).await
        };
        for piece in 0..OTHER_PIECES {
            write(other, piece).await.unwrap();
        }
        let mut pieces = 0;
        while write(volume, pieces).await.is_ok() {
            pieces += 1;
        }
        assert_eq!(write(volume, pieces).await, Err(DiskError::NoSpace));
        let leaves = (pieces * PIECE) >> 21;
        assert!(leaves > 100, "{leaves} leaves");
        for leaf in 0..leaves {
            let block = ByteRange { start: leaf << 21, len: 4096 };
            lane.disk(volume, 4096).discard(block).await.unwrap();
        }
        lane.delete_volume(other).await.unwrap();
        let (env, mut rejected) = (world.env(), 0);
        for piece in pieces..pieces + OTHER_PIECES / 2 {
            while let Err(error) = write(volume, piece).await {
                rejected += 1;
                assert!(rejected < 100, "{error}, {} pieces later: {:?}", piece - pieces, lane.activity());
                env.sleep_until(env.now().plus(Duration::from_millis(100))).await;
            }
        }
        println!("{leaves} leaves, refused {rejected} times, {:?}", lane.activity());
    });
}

/// Another lane has taken all slots, including the reserve.
#[test]
fn waiting_for_a_snapshot_checkpoint_fails_on_a_full_pool() {
    let config = LaneConfig {
        leaves_max: 64 << 10,
        checkpoint_bytes: 8 << 20,
        checkpoint_bytes_max: 16 << 20,
        ..tiny(7)
    };
    run_on(13 << 20, 64 << 10, config, |world| async move {
        let stores = world.format().await;
        let lane = world.create(&stores).await;
        let volume = lane.create_volume(id(1), 64 << 20).await.unwrap();
        // Write one block per leaf, which dirties more pages than a slot holds.
        for block in (0..8000).step_by(8) {
            write(&lane, volume, block * 4096, 4096, 1).await;
        }
        let number = lane.snapshot().await.unwrap();
        let taken = take_all_slots(&stores[0]).await;
        assert_eq!(lane.persist_snapshot(number).await, Err(LaneError::Full));
        assert_eq!(lane.clone_volume(id(2), number, volume).await, Err(LaneError::Full));
        for id in taken {
            stores[0].delete(id, Epoch(1)).await.unwrap();
        }
        lane.clone_volume(id(2), number, volume).await.unwrap();
    });
}
