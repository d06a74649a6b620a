//! Devices fail permanently one after another, with time to rebuild replicas in between. The lane must stay
//! complete on the remaining devices. It must not open from a stale device alone.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::lane::LaneError;
use ashlar_engine::store::pool::Pool;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::body::{Body, boxed};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{SimLane, World, take_all_slots, tiny};
use crate::seeds::reproducible;

const BLOCKS: u64 = 100;

/// Runs `body` on a separate node, against a `World` with two replicas on `devices` devices.
pub fn run<F: Future<Output = ()> + 'static>(devices: usize, body: impl FnOnce(World, SimEnv) -> F) {
    run_boxed(devices, boxed(|(world, env)| body(world, env)));
}

fn run_boxed(devices: usize, body: Body<'_, (World, SimEnv)>) {
    let sim = reproducible(Sim::new(3, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::with_disks(&control, tiny(1), &vec![DiskGeometry::of_bytes(8 << 20); devices]);
    world.replicas = 2;
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| body((world, env)));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Restarts the node without the given devices and opens the lane.
async fn restart(world: &World, without: &[usize]) -> Result<SimLane, LaneError> {
    world.restart(Crash::Power);
    *world.absent.borrow_mut() = without.iter().copied().collect::<BTreeSet<_>>();
    world.open().await.map(|(lane, _)| lane)
}

/// Makes all writes to the device fail. On return its store has detected the failure, but the lane has not.
pub async fn fail(world: &World, pool: &Pool<SimEnv, TestDisk>, device: usize) {
    world.disk_states[device].failing.set(true);
    assert!(pool.stores()[device].fence(LaneKey(0x99), Epoch(1)).await.is_err());
}

/// Rebuilds replicas until none is missing, as a node does.
pub async fn rebuild_all(env: &SimEnv, lane: &SimLane) {
    for _ in 0..4 {
        lane.rebuild(|_, _| {}).await.unwrap();
        env.sleep_until(env.now().plus(Duration::from_millis(50))).await;
        if lane.replication_status().rebuildable_segments == 0 {
            break;
        }
    }
    let copies = lane.replication_status();
    assert_eq!((copies.degraded_segments, copies.rebuildable_segments), (0, 0));
}

pub async fn fill(lane: &SimLane) -> u32 {
    let volume = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
    for block in 0..BLOCKS {
        write(lane, volume, block * 4096, 4096, block as u8).await;
    }
    volume
}

pub async fn check(lane: &SimLane, volume: u32) {
    for block in 0..BLOCKS {
        assert_eq!(read(lane, volume, block * 4096, 4096).await, &filled(4096, block as u8)[..], "{block}");
    }
}

#[test]
fn replicas_are_rebuilt_after_a_startup_without_a_device() {
    run(3, |world, env| async move {
        drop(world.format().await);
        world.absent.borrow_mut().insert(2);
        let lane = world.create(&world.stores().await).await;
        let volume = fill(&lane).await;
        drop(lane);
        let lane = restart(&world, &[1]).await.unwrap();
        rebuild_all(&env, &lane).await;
        drop(lane);
        let lane = restart(&world, &[0, 1]).await.unwrap();
        check(&lane, volume).await;
    });
}

#[test]
fn idle_lane_is_rebuilt_when_a_device_fails() {
    for (first, second) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        run(3, move |world, env| async move {
            let pool = world.format_pool().await;
            let lane = world.create(&world.lane_stores(pool.clone()).await).await;
            let volume = fill(&lane).await;
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            fail(&world, &pool, first).await;
            rebuild_all(&env, &lane).await;
            drop((lane, pool));
            let lane = restart(&world, &[first, second]).await.unwrap();
            check(&lane, volume).await;
        });
    }
}

#[test]
fn last_checkpoint_is_rebuilt_on_a_device_that_missed_it() {
    run(2, |world, env| async move {
        let pool = world.format_pool().await;
        let lane = world.create(&world.lane_stores(pool.clone()).await).await;
        let volume = fill(&lane).await;
        fail(&world, &pool, 1).await;
        // Closing writes nothing to the log.
        lane.close().await.unwrap();
        drop((lane, pool));
        world.disk_states[1].failing.set(false);
        let lane = restart(&world, &[]).await.unwrap();
        rebuild_all(&env, &lane).await;
        drop(lane);
        let lane = restart(&world, &[0]).await.unwrap();
        check(&lane, volume).await;
    });
}

#[test]
fn replicas_are_rebuilt_while_failed_devices_remain_in_the_pool() {
    for first in 0..4 {
        for second in (0..4).filter(|second| *second != first) {
            run(4, move |world, env| async move {
                let pool = world.format_pool().await;
                let lane = world.create(&world.lane_stores(pool.clone()).await).await;
                let volume = fill(&lane).await;
                for device in [first, second] {
                    fail(&world, &pool, device).await;
                    rebuild_all(&env, &lane).await;
                }
                check(&lane, volume).await;
                drop((lane, pool));
                let third = (0..4).find(|third| ![first, second].contains(third)).unwrap();
                let lane = restart(&world, &[first, second, third]).await.unwrap();
                check(&lane, volume).await;
            });
        }
    }
}

#[test]
fn lane_does_not_open_from_a_stale_device_only() {
    run(3, |world, _| async move {
        drop(world.format().await);
        world.absent.borrow_mut().insert(2);
        let lane = world.create(&world.stores().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        write(&lane, volume, 0, 4096, 1).await;
        drop(lane);
        let lane = restart(&world, &[1]).await.unwrap();
        write(&lane, volume, 0, 4096, 2).await;
        drop(lane);
        let rejected = restart(&world, &[0, 2]).await.err();
        assert!(matches!(rejected, Some(LaneError::Unavailable(_))), "{rejected:?}");
        for without in [0, 1, 2] {
            let lane = restart(&world, &[without]).await.unwrap();
            assert_eq!(read(&lane, volume, 0, 4096).await, &filled(4096, 2)[..]);
        }
    });
}

/// The repair of the segment would take longer than the attempts of the read.
#[test]
fn a_read_takes_a_damaged_block_from_a_stale_replica() {
    run(2, |world, _| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        write(&lane, volume, 4096, 4096, 8).await;
        drop(lane);
        restart(&world, &[1]).await.unwrap().close().await.unwrap();

        let bytes = world.control.image(world.disks[0]).read(0, 8 << 20);
        let at =
            bytes.as_chunks::<512>().0.iter().position(|sector| *sector == [8; 512]).expect("it is there")
                * 512;
        world.disk(0).write(at as u64, filled(512, 9), Durability::Fua).await.unwrap();
        let lane = restart(&world, &[]).await.unwrap();
        world.disk_states.iter().for_each(|disk| disk.holds_data.set(true));
        assert_eq!(read(&lane, volume, 4096, 4096).await, &filled(4096, 8)[..]);
    });
}

/// After the power failure one replica of the open log segment may be shorter, and only the reserve has a
/// slot for its replacement.
#[test]
fn full_lane_opens_after_a_power_failure_during_unmaps() {
    const PIECE: u64 = 16 << 10;
    const WRITERS: u64 = 4;
    run(2, |world, env| async move {
        let mut lane = world.create(&world.format().await).await;
        let volume = fill(&lane).await;
        let large = lane.create_volume(id(2), 1 << 40).await.unwrap();
        let (mut first, mut end) = (0, 0);
        for _ in 0..30 {
            let disk = lane.disk(large, 4096);
            loop {
                match disk.write(end * PIECE, filled(PIECE as usize, 1), Durability::Fua).await {
                    Ok(()) => end += 1,
                    Err(DiskError::NoSpace) => break,
                    Err(error) => panic!("{error}"),
                }
            }
            for writer in 0..WRITERS {
                let disk = lane.disk(large, 4096);
                world.control.spawn_on(world.node, world.reactor, move |_| async move {
                    for piece in (first + writer..end).step_by(WRITERS as usize) {
                        let range = ByteRange { start: piece * PIECE, len: PIECE };
                        if disk.discard(range).await.is_err() {
                            return;
                        }
                    }
                });
            }
            first += 20;
            drop((disk, lane));
            env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(3000)))).await;
            lane = restart(&world, &[]).await.unwrap();
            check(&lane, volume).await;
        }
    });
}

#[test]
fn a_write_that_reached_one_device_needs_no_slot_for_a_rebuild() {
    run(2, |world, env| async move {
        let pool = world.format_pool().await;
        let lane = world.create(&world.lane_stores(pool.clone()).await).await;
        let volume = fill(&lane).await;
        let taken = take_all_slots(&pool).await;
        // This write reaches only the first device before the power fails.
        world.disk_states[1].slow.set(Duration::from_secs(1));
        world.control.spawn_on(world.node, world.reactor, move |_| async move {
            write(&lane, volume, 0, 4096, 0).await;
        });
        env.sleep_until(env.now().plus(Duration::from_millis(100))).await;
        world.disk_states[1].slow.set(Duration::ZERO);
        world.restart(Crash::Power);
        let pool = world.open_pool().await;
        let lane = world.open_on(&pool).await.unwrap().0;
        check(&lane, volume).await;
        assert_eq!(lane.replication_status().degraded_segments, 0);
        for id in taken {
            pool.delete(id, Epoch(1)).await.unwrap();
        }
        rebuild_all(&env, &lane).await;
        drop((lane, pool));
        let lane = restart(&world, &[0]).await.unwrap();
        check(&lane, volume).await;
    });
}
