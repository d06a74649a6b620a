//! The only replica of an open segment is on a device that has failed. It can be read, but not sealed.

use std::time::Duration;

use ashlar_engine::chunks::{Chunks, Inventory};
use ashlar_engine::format::lane_record::RunEnd;
use ashlar_engine::ids::SegmentKind;
use ashlar_engine::log::Coordinator;
use ashlar_engine::store::pool::Pool;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::timeout::within;
use ashlar_env::{Clock, Spawn};
use ashlar_sim::{Crash, SimEnv};

use super::device_loss::{check, fail, fill, rebuild_all, run};
use super::drain::{drain, drain_and_remove};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{filled, write};
use crate::harness::world::{LANE, SimLane, World};

type TestPool = Pool<SimEnv, TestDisk>;

/// Creates and fills a lane. Returns it with its pool and its volume.
async fn create(world: &World) -> (TestPool, SimLane, u32) {
    let pool = world.format_pool().await;
    let lane = world.create(&world.lane_stores(pool.clone()).await).await;
    let volume = fill(&lane).await;
    (pool, lane, volume)
}

/// Returns the devices of the oldest open log segment.
fn log_devices(pool: &TestPool) -> Vec<usize> {
    let mut open = pool.list(None);
    open.retain(|stat| stat.id.kind == SegmentKind::Log && stat.sealed.is_none());
    let replicas = open.iter().filter(|stat| stat.id.segment == open[0].id.segment);
    let devices = replicas.map(|stat| pool.open(stat.id).unwrap().device());
    devices.map(|device| pool.stores().iter().position(|it| it.device() == device).unwrap()).collect()
}

/// Checks the data after a restart with only the device `survivor`.
async fn check_on(world: &World, survivor: usize, volume: u32) {
    world.restart(Crash::Power);
    world.absent.borrow_mut().extend((0..world.disks.len()).filter(|device| *device != survivor));
    let pool = world.open_pool().await;
    // The others were drained.
    pool.set_inventory_source(|| Some(Inventory::Complete));
    check(&world.open_on(&pool).await.unwrap().0, volume).await;
}

#[test]
fn an_unreplicated_lane_continues_on_another_device() {
    for (device, is_idle) in [(0, false), (0, true), (1, false), (1, true)] {
        run(2, move |mut world, env| async move {
            world.replicas = 1;
            let (pool, lane, volume) = create(&world).await;
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            fail(&world, &pool, device).await;
            if !is_idle {
                write(&lane, volume, 0, 4096, 0).await;
            }
            check(&lane, volume).await;
            drain_and_remove(&env, &pool, &lane, device).await;
            write(&lane, volume, 4096, 4096, 1).await;
            check(&lane, volume).await;
            assert_eq!(lane.failure(), None);
            drop((lane, pool));
            check_on(&world, 1 - device, volume).await;
        });
    }
}

#[test]
fn an_unreplicated_lane_opens_although_its_device_has_failed() {
    for device in 0..2 {
        run(2, move |mut world, env| async move {
            world.replicas = 1;
            let (_, _, volume) = create(&world).await;
            world.restart(Crash::Power);
            let pool = world.open_pool().await;
            world.disk_states[device].failing.set(true);
            let (lane, _) = world.open_on(&pool).await.unwrap();
            check(&lane, volume).await;
            drain_and_remove(&env, &pool, &lane, device).await;
            drop((lane, pool));
            check_on(&world, 1 - device, volume).await;
        });
    }
}

/// A failed device cannot delete its chunks. It may accept writes again after a restart in the middle of its drain.
#[test]
fn chunks_drained_from_a_failed_device_stay_moved_after_a_restart() {
    run(2, |mut world, env| async move {
        world.replicas = 1;
        let (pool, lane, volume) = create(&world).await;
        fail(&world, &pool, 0).await;
        assert!(drain(&env, &pool, &lane, 0).await);
        drop((lane, pool));
        world.restart(Crash::Power);
        world.disk_states[0].failing.set(false);
        let pool = world.open_pool().await;
        assert!(pool.stores()[0].has_chunks());
        pool.set_leaving(pool.stores()[0].device(), true).unwrap();
        let (lane, _) = world.open_on(&pool).await.unwrap();
        drain_and_remove(&env, &pool, &lane, 0).await;
        assert_eq!(lane.replication_status().repaired, 0, "nothing is copied again");
        drop((lane, pool));
        check_on(&world, 1, volume).await;
    });
}

#[test]
fn a_lane_whose_only_device_has_failed_serves_reads() {
    run(1, |mut world, env| async move {
        world.replicas = 1;
        let (pool, lane, volume) = create(&world).await;
        fail(&world, &pool, 0).await;
        assert!(lane.disk(volume, 512).write(0, filled(4096, 9), Durability::Fua).await.is_err());
        assert_eq!(
            within(&env, Duration::from_secs(60), lane.stopped()).await,
            None,
            "it cannot be reopened"
        );
        check(&lane, volume).await;
        drop((lane, pool));
        world.disk_states[0].failing.set(false);
        check_on(&world, 0, volume).await;
    });
}

#[test]
fn a_mirrored_lane_continues_from_a_failed_device_when_the_other_is_gone() {
    for is_restarted in [false, true] {
        run(3, move |world, env| async move {
            let (mut pool, mut lane, volume) = create(&world).await;
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            let [failed, gone] = log_devices(&pool)[..] else { panic!("the log has two replicas") };
            if is_restarted {
                world.restart(Crash::Power);
                pool = world.open_pool().await;
            }
            world.disk_states[failed].failing.set(true);
            world.disk_states[gone].gone.set(true);
            if is_restarted {
                lane = world.open_on(&pool).await.unwrap().0;
            }
            write(&lane, volume, 0, 4096, 0).await;
            lane.roll().await.unwrap();
            check(&lane, volume).await;
        });
    }
}

#[test]
fn a_mirrored_lane_opens_while_a_device_hangs() {
    for device in 0..2 {
        run(2, move |world, env| async move {
            let (_, _, volume) = create(&world).await;
            world.restart(Crash::Power);
            let pool = world.open_pool().await;
            world.disk_states[device].hangs.set(true);
            let opened = within(&env, Duration::from_secs(10), world.open_on(&pool)).await;
            let (lane, _) = opened.expect("the other device suffices").unwrap();
            write(&lane, volume, 0, 4096, 0).await;
            check(&lane, volume).await;

            world.disk_states[device].hangs.set(false);
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            rebuild_all(&env, &lane).await;
            drop((lane, pool));
            world.restart(Crash::Power);
            world.absent.borrow_mut().insert(1 - device);
            check(&world.open().await.unwrap().0, volume).await;
        });
    }
}

/// Lets `device` hang for longer than a takeover waits for it.
fn delay(world: &World, env: &SimEnv, device: usize) {
    let (disk, clock) = (world.disk_states[device].clone(), env.clone());
    disk.hangs.set(true);
    env.spawn(async move {
        clock.sleep_until(clock.now().plus(Duration::from_millis(1500))).await;
        disk.hangs.set(false);
    });
}

/// Some segments have their replicas on the missing device and on the slow one. The takeover must not leave both behind.
#[test]
fn a_takeover_waits_for_a_slow_device_while_another_is_missing() {
    for (missing, slow) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        run(3, move |world, env| async move {
            let (_, _, volume) = create(&world).await;
            world.restart(Crash::Power);
            world.absent.borrow_mut().insert(missing);
            let pool = world.open_pool().await;
            delay(&world, &env, slow);
            check(&world.open_on(&pool).await.unwrap().0, volume).await;
        });
    }
}

/// A lane record with a limit makes the takeover search the markers. One of the devices that it searches has been unplugged,
/// but the node has not taken that device out of the pool yet.
#[test]
fn a_device_that_leaves_during_the_search_for_markers_does_not_keep_the_lane_closed() {
    run(3, |world, _| async move {
        let (pool, _, volume) = create(&world).await;
        let gone = log_devices(&pool)[0];
        world.restart(Crash::Power);
        let mut record = world.commits.record(LANE).unwrap();
        record.version.revision += 1;
        let RunEnd::Open { limit, .. } = &mut record.runs.last_mut().unwrap().end else {
            panic!("the last run is open")
        };
        *limit = Some(u64::MAX);
        world.commits.commit(LANE, record).await.unwrap();
        let pool = world.open_pool().await;
        world.disk_states[gone].gone.set(true);
        check(&world.open_on(&pool).await.unwrap().0, volume).await;
    });
}

/// The new device has the log and the map, so the lane opens without the slow device, which has the only replica of the data.
#[test]
fn reads_wait_for_a_slow_device_that_the_takeover_has_left_behind() {
    for (replaced, slow) in [(0, 1), (1, 0)] {
        run(2, move |world, env| async move {
            let (_, _, volume) = create(&world).await;
            world.replace(replaced);
            world.restart(Crash::Power);
            let (lane, _) = world.open().await.unwrap();
            write(&lane, volume, 0, 4096, 0).await;
            lane.close().await.unwrap();
            drop(lane);
            world.restart(Crash::Power);
            let pool = world.open_pool().await;
            delay(&world, &env, slow);
            let (lane, _) = world.open_on(&pool).await.unwrap();
            assert!(pool.may_hide_chunks(LANE.key), "the takeover has waited for the slow device");
            check(&lane, volume).await;
        });
    }
}
