//! The rebuild empties a device that the pool has marked as leaving.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use ashlar_engine::chunks::{Chunks, Inventory};
use ashlar_engine::ids::{ChunkId, Epoch, SegmentId, SegmentKind};
use ashlar_engine::lane::LaneError;
use ashlar_engine::store::pool::Pool;
use ashlar_env::Clock;
use ashlar_env::timeout::{with_deadline, within};
use ashlar_sim::{Crash, DiskFaults, DiskGeometry, Profile, Rate, SimEnv};

use super::device_loss::{check, fill, run};
use crate::harness::faulty_disk::{InjectedFault, TestDisk};
use crate::harness::helpers::write;
use crate::harness::world::{SimLane, World, take_all_slots};

type TestPool = Pool<SimEnv, TestDisk>;

/// Drains the device at `position` in `pool` as a node does: the lane rebuilds only if its status asks for that. Returns
/// true if the device has become empty.
pub async fn drain(env: &SimEnv, pool: &TestPool, lane: &SimLane, position: usize) -> bool {
    let device = pool.devices()[position].device();
    pool.set_leaving(device, true).unwrap();
    for _ in 0..4 {
        env.sleep_until(env.now().plus(Duration::from_secs(2))).await;
        lane.update_status().await;
        if lane.replication_status().rebuildable_segments > 0 {
            let _ = lane.rebuild(|_, _| {}).await;
        }
        if pool.chunks_on(device) == 0 {
            return true;
        }
    }
    false
}

/// Runs [`drain`], and removes the empty device.
pub async fn drain_and_remove(env: &SimEnv, pool: &TestPool, lane: &SimLane, position: usize) {
    let device = pool.devices()[position].device();
    let is_empty = drain(env, pool, lane, position).await;
    let left = pool.list(None).into_iter().filter(|it| pool.open(it.id).unwrap().device() == device);
    assert!(is_empty, "{:?} are left: {:?}", left.collect::<Vec<_>>(), lane.replication_status());
    assert_eq!(pool.remove(device, false), Ok(0));
}

/// Creates and fills a lane on all devices but the last, which stays empty.
async fn create(world: &World) -> (TestPool, SimLane, u32) {
    let pool = world.format_pool().await;
    let last = pool.devices().pop().unwrap().device();
    pool.close(last).unwrap();
    let lane = world.create(&world.lane_stores(pool.clone()).await).await;
    let volume = fill(&lane).await;
    pool.reopen(last).unwrap();
    (pool, lane, volume)
}

/// Checks the data after a restart without the first device.
async fn check_without_first(world: &World, volume: u32) {
    world.restart(Crash::Power);
    world.absent.borrow_mut().insert(0);
    let pool = world.open_pool().await;
    pool.set_inventory_source(|| Some(Inventory::Complete));
    let (lane, _) = world.open_on(&pool).await.unwrap();
    check(&lane, volume).await;
    lane.update_status().await;
    assert_eq!(lane.replication_status().degraded_segments, 0);
}

/// Runs `body` on a lane with 1 replica, all of which is on the first of 2 devices. Then completes the drain of that device.
fn run_unreplicated(body: impl AsyncFnOnce(&World, &SimEnv, &TestPool, &SimLane) + 'static) {
    run(2, async move |mut world, env| {
        world.replicas = 1;
        let (pool, lane, volume) = create(&world).await;
        body(&world, &env, &pool, &lane).await;
        check(&lane, volume).await;
        drain_and_remove(&env, &pool, &lane, 0).await;
        drop((lane, pool));
        check_without_first(&world, volume).await;
    });
}

#[test]
fn a_device_is_drained_while_it_is_used_and_then_removed() {
    for (replicas, reactor, seed) in [(1, 0, 0), (1, 1, 3), (2, 0, 3), (2, 1, 0)] {
        run(replicas + 1, async move |mut world, env| {
            world.replicas = replicas;
            world.encrypt_some_seeds(seed);
            let world = world.on(reactor);
            let (pool, lane, volume) = create(&world).await;
            pool.set_leaving(pool.devices()[0].device(), true).unwrap();
            let writes = async {
                for block in (0..100).cycle() {
                    write(&lane, volume, u64::from(block) * 4096, 4096, block).await;
                    lane.update_status().await;
                    assert_eq!(
                        lane.replication_status().replicas_min,
                        replicas,
                        "a move costs no redundancy"
                    );
                    env.sleep_until(env.now().plus(Duration::from_millis(20))).await;
                }
            };
            with_deadline(writes, drain_and_remove(&env, &pool, &lane, 0)).await;
            drop((lane, pool));
            check_without_first(&world, volume).await;
        });
    }
}

#[test]
fn chunks_move_to_a_device_with_a_larger_alignment() {
    run(1, async |mut world, env| {
        let geometry = DiskGeometry::of_bytes(8 << 20);
        let disks = [DiskGeometry { block_bytes: 4096, ..geometry }, geometry];
        world = World::with_disks(&world.control, world.config, &disks);
        world.replicas = 1;
        let pool = world.format_pool().await;
        let lane = world.create(&world.lane_stores(pool.clone()).await).await;
        let volume = fill(&lane).await;
        assert!(pool.stores()[1].has_chunks());
        drain_and_remove(&env, &pool, &lane, 1).await;
        check(&lane, volume).await;
    });
}

/// A create that completes after its timeout leaves a chunk of no segment.
#[test]
fn garbage_does_not_block_a_drain() {
    run_unreplicated(async |_, env, pool, lane| {
        assert!(drain(env, pool, lane, 0).await);
        let ([first, second], used) = ([0, 1].map(|at| pool.devices()[at].device()), pool.list(None)[0]);
        pool.set_leaving(first, false).unwrap();
        pool.close(second).unwrap();
        let late = ChunkId { segment: SegmentId(1000), kind: SegmentKind::Map, ..used.id };
        assert_eq!(pool.create(late, used.epoch, used.secret).await.unwrap().device(), first);
        pool.reopen(second).unwrap();
    });
}

#[test]
fn a_drain_without_space_loses_nothing_and_continues_later() {
    run_unreplicated(async |_, env, pool, lane| {
        pool.set_leaving(pool.devices()[0].device(), true).unwrap();
        let mut taken = take_all_slots(pool).await;
        assert!(!drain(env, pool, lane, 0).await);
        assert_eq!(lane.rebuild(|_, _| {}).await, Err(LaneError::Full));
        // Exactly the slots that the device's chunks need, and the reserve.
        let reserve = ashlar_engine::store::reserve_slots(pool.devices()[1].info().slots) as usize;
        for id in taken.split_off(taken.len() - pool.chunks_on(pool.devices()[0].device()) - reserve) {
            pool.delete(id, Epoch(1)).await.unwrap();
        }
    });
}

/// A failed device may be removed and reopened while it is being drained.
#[test]
fn a_drain_continues_after_its_device_has_left_and_returned() {
    run(3, async |world, env| {
        let (pool, lane, volume) = create(&world).await;
        let (store, is_removed) = (pool.stores().remove(0), Cell::new(false));
        pool.set_leaving(store.device(), true).unwrap();
        let remove = |_, _| is_removed.update(|was| was || pool.remove(store.device(), true).unwrap() > 0);
        let _ = lane.rebuild(remove).await;
        assert!(is_removed.get());
        assert_eq!(pool.add(store).await, Ok(vec![]));
        drain_and_remove(&env, &pool, &lane, 2).await;
        drop((lane, pool));
        check_without_first(&world, volume).await;
    });
}

#[test]
fn a_drain_rejects_a_copy_that_fails_read_back() {
    run_unreplicated(async |world, env, pool, lane| {
        // The open segments move first, because nothing reads a checkpoint back.
        pool.close(pool.devices()[0].device()).unwrap();
        lane.roll().await.unwrap();
        lane.roll().await.unwrap();
        let used_slots = pool.stores()[1].used_slots();
        world.disk_states[1].corrupts_data.set(true);
        assert!(!drain(env, pool, lane, 0).await);
        assert_eq!((lane.replication_status().repaired, pool.stores()[1].used_slots()), (0, used_slots));
        world.disk_states[1].corrupts_data.set(false);
    });
}

/// A device may return wrong data without an error, although it still holds the correct data.
#[test]
fn a_drain_does_not_copy_what_a_device_returns_by_mistake() {
    run_unreplicated(async |world, env, pool, lane| {
        pool.close(pool.devices()[0].device()).unwrap();
        lane.roll().await.unwrap();
        let faults = DiskFaults { misdirected_read: Rate::ALWAYS, ..Profile::fault_free().disk };
        world.control.set_disk_faults(world.disks[0], Some(faults));
        drain(env, pool, lane, 0).await;
        world.control.set_disk_faults(world.disks[0], None);
    });
}

#[test]
fn a_drain_keeps_data_that_a_failing_device_returned_once() {
    run_unreplicated(async |world, _, pool, lane| {
        pool.set_leaving(pool.devices()[0].device(), true).unwrap();
        let faults = DiskFaults { latent_read_error: Rate::ALWAYS, ..Profile::fault_free().disk };
        let break_disk =
            |done, total| world.control.set_disk_faults(world.disks[0], (done == total).then_some(faults));
        assert!(lane.rebuild(break_disk).await.unwrap() > 0);
    });
}

/// Drains a device with a fault at one of the disk operations, cuts the power, and drains it again. Returns false if the first
/// drain had fewer operations.
fn drain_with(at: u64, fault: InjectedFault) -> bool {
    let is_reached = std::rc::Rc::new(Cell::new(false));
    let result = std::rc::Rc::clone(&is_reached);
    run(2, async move |mut world, env| {
        world.replicas = 1;
        let (pool, lane, volume) = create(&world).await;
        let (schedule, at) = (&world.fault_schedule, world.fault_schedule.issued.get() + at);
        schedule.arm(Some((at, fault)));
        let crashed =
            poll_fn(|_| if world.control.is_up(world.node) { Poll::Pending } else { Poll::Ready(()) });
        within(&env, Duration::from_secs(60), with_deadline(crashed, drain(&env, &pool, &lane, 0))).await;
        result.set(schedule.issued.get() >= at);
        world.restart(Crash::Power);
        drop((lane, pool));
        let pool = world.open_pool().await;
        let (lane, _) = world.open_on(&pool).await.unwrap();
        check(&lane, volume).await;
        drain_and_remove(&env, &pool, &lane, 0).await;
        drop((lane, pool));
        check_without_first(&world, volume).await;
    });
    is_reached.get()
}

#[test]
fn a_drain_survives_a_crash_and_a_failure_at_any_operation() {
    let survives = |at: &u64| {
        drain_with(*at, InjectedFault::Crash(Crash::Power))
            && drain_with(*at, InjectedFault::Fail { done: at.is_multiple_of(2) })
    };
    let operations = (1..1000).take_while(survives).count();
    assert!((50..999).contains(&operations), "{operations}");
}
