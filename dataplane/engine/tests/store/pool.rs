//! A pool of several devices, including the removal and failure of a device.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Reservation, Seal, StoreError};
use ashlar_engine::ids::{
    ChunkId, CreationNumber, Epoch, LaneKey, SecretGenerator, SegmentKind, SegmentSecret,
};
use ashlar_engine::log::{Coordinator, LocalCoordinator, Planted, fencing};
use ashlar_engine::remote::AnyStore;
use ashlar_engine::segment::{FenceMode, Segments};
use ashlar_engine::store::pool::{PoolError, ReplicaStore};
use ashlar_engine::store::{ChunkStore, FormatOptions, Pool};
use ashlar_env::{Clock, DiskError, Env, Spawn};
use ashlar_sim::{DiskGeometry, DiskId, NodeId, Profile, Sim, SimEnv};
use uuid::Uuid;

use super::model::{fill, id};
use super::{SLOTS, geometry, options};
use crate::body::{Body, boxed};
use crate::harness::faulty_disk::{FaultSchedule, InjectedFault, TestDisk};

pub(super) type Store = ChunkStore<SimEnv, TestDisk>;
pub(super) type TestPool = Pool<SimEnv, TestDisk>;

pub(super) fn device(number: usize) -> Uuid {
    Uuid::from_u128(100 + number as u128)
}

fn chunk_id(segment: u64, store_number: u8) -> ChunkId {
    ChunkId { store_number, ..id(1, segment) }
}

/// A node with several disks that share one operation counter.
#[derive(Clone)]
struct Bench {
    node: NodeId,
    disks: Vec<DiskId>,
    count: Rc<FaultSchedule>,
}

impl Bench {
    fn new(sim: &Sim, geometries: &[DiskGeometry]) -> Self {
        let disks = geometries
            .iter()
            .enumerate()
            .map(|(n, result)| sim.disk(&format!("disk {n}"), *result))
            .collect();
        Self { node: sim.node("node", 1), disks, count: Rc::default() }
    }

    fn faulty_disks(&self, env: &SimEnv, injected: Option<(u64, InjectedFault)>) -> Vec<TestDisk> {
        self.count.arm(injected);
        let faulty = |&disk: &DiskId| TestDisk::open(env, disk).scheduled(&self.count);
        self.disks.iter().map(faulty).collect()
    }

    async fn format(&self, env: &SimEnv) -> Vec<Store> {
        let mut stores = Vec::new();
        for (number, faulty) in self.faulty_disks(env, None).into_iter().enumerate() {
            let options = FormatOptions { device: device(number), ..options() };
            stores.push(Store::format(env.clone(), faulty, options).await.unwrap());
        }
        stores
    }

    /// Opens the existing stores and adds them to a new pool.
    async fn pool(&self, env: &SimEnv, injected: Option<(u64, InjectedFault)>) -> TestPool {
        pool_of(env, self.faulty_disks(env, injected)).await
    }

    /// Opens a pool whose first disk fails at its operation `at`. Also returns that disk's operation counter.
    async fn pool_on_failing(&self, env: &SimEnv, at: u64, done: bool) -> (TestPool, Rc<FaultSchedule>) {
        let (mut faulty_disks, count) = (self.faulty_disks(env, None), Rc::<FaultSchedule>::default());
        count.arm(Some((at, InjectedFault::Fail { done })));
        faulty_disks[0].fault_schedule = Rc::clone(&count);
        (pool_of(env, faulty_disks).await, count)
    }
}

async fn pool_of(env: &SimEnv, faulty_disks: Vec<TestDisk>) -> TestPool {
    let pool = Pool::new(env, Uuid::nil());
    for faulty in faulty_disks {
        pool.add(Store::open(env.clone(), faulty).await.unwrap()).await.unwrap();
    }
    pool
}

/// Runs `test` with a pool of new stores, one on each disk.
pub(super) fn with<F: Future<Output = ()> + 'static>(
    geometries: &[DiskGeometry],
    test: impl FnOnce(SimEnv, TestPool, Vec<Store>) -> F + 'static,
) {
    with_boxed(geometries, boxed(|(env, pool, stores)| test(env, pool, stores)));
}

fn with_boxed(geometries: &[DiskGeometry], test: Body<'static, (SimEnv, TestPool, Vec<Store>)>) {
    let sim = Sim::new(1, Profile::fault_free());
    let bench = Bench::new(&sim, geometries);
    sim.goal_on(bench.node, 0, |env| async move {
        let stores = bench.format(&env).await;
        let pool = Pool::new(&env, Uuid::nil());
        for store in &stores {
            pool.add(store.clone()).await.unwrap();
        }
        test((env, pool, stores)).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

fn larger() -> DiskGeometry {
    DiskGeometry { size_bytes: geometry().size_bytes * 2, ..geometry() }
}

pub(super) async fn write(
    env: &SimEnv,
    pool: &TestPool,
    id: ChunkId,
    len: u32,
    seal: Option<u32>,
) -> Result<(), StoreError> {
    let chunk = pool.create(id, Epoch(1), SegmentSecret::NONE).await?;
    let mut buf = env.buffers().alloc(len as usize).await;
    fill(id, 0, 0, &mut buf);
    chunk.append(Epoch(1), 0, &[buf.freeze()]).await?;
    match seal {
        Some(length) => chunk.seal(Epoch(1), Seal { length }).await,
        None => Ok(()),
    }
}

pub(super) async fn is_intact(env: &SimEnv, pool: &TestPool, id: ChunkId, len: u32) -> bool {
    let Some(chunk) = pool.open(id) else { return false };
    let padded = len.next_multiple_of(pool.info().align_bytes.min(512));
    let buf = env.buffers().alloc(padded as usize).await;
    let mut wanted = vec![0; len as usize];
    fill(id, 0, 0, &mut wanted);
    chunk.read(0, buf).await.is_ok_and(|data| data[..len as usize] == wanted[..])
}

/// A stopping node closes its stores while lanes may still create segments. Those lanes must learn that no device is left.
#[test]
fn a_closed_store_is_not_asked_for_new_chunks() {
    with(&[geometry(), larger()], |_, pool, stores| async move {
        let create = |segment| pool.create(chunk_id(segment, 0), Epoch(1), SegmentSecret::NONE);
        stores[1].close().await.unwrap();
        assert_eq!(create(1).await.map(|chunk| chunk.device()), Ok(device(0)));
        stores[0].close().await.unwrap();
        assert_eq!(create(2).await.err(), Some(StoreError::NoDevice));
    });
}

#[test]
fn replicas_are_on_different_devices_and_space_is_used_evenly() {
    with(&[geometry(), larger(), geometry()], |_, pool, stores| async move {
        let slots: u32 = stores.iter().map(|store| store.info().slots).sum();
        assert_eq!((pool.info().slots, pool.info().free), (slots, slots));
        let first = pool.create(chunk_id(1, 0), Epoch(1), SegmentSecret::NONE).await.unwrap();
        assert_eq!(first.device(), device(1), "the largest");
        for segment in 2..6 {
            // Request both replicas concurrently, as a writer does.
            let (a, b) = (
                pool.create(chunk_id(segment, 0), Epoch(1), SegmentSecret::NONE),
                pool.create(chunk_id(segment, 1), Epoch(1), SegmentSecret::NONE),
            );
            let both = super::join(vec![Box::pin(a) as super::Boxed<_>, Box::pin(b)]).await;
            let devices: Vec<_> = both.into_iter().map(|chunk| chunk.unwrap().device()).collect();
            assert_ne!(devices[0], devices[1]);
        }
        assert_eq!(
            pool.create(chunk_id(2, 1), Epoch(1), SegmentSecret::NONE).await.err(),
            Some(StoreError::Exists)
        );
        for number in 0..pool.info().free {
            pool.create(chunk_id(100 + u64::from(number), 0), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        assert_eq!(
            pool.create(chunk_id(99, 0), Epoch(1), SegmentSecret::NONE).await.err(),
            Some(StoreError::Full)
        );
        assert_eq!(pool.list(Some(LaneKey(1))).len(), slots as usize);
        pool.delete(chunk_id(2, 1), Epoch(1)).await.unwrap();
        assert!(pool.open(chunk_id(2, 1)).is_none() && pool.stat(chunk_id(2, 1)).is_none());
        // Only one device has space. It is used even if it holds the other replica, which is better than
        // failing.
        pool.create(chunk_id(2, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
    });
}

#[test]
fn a_reservation_with_more_replicas_than_devices_leaves_space_for_other_lanes() {
    with(&[geometry(), geometry(), geometry()], |_, pool, _| async move {
        let thick = id(2, 0).lane;
        pool.reserve_space(thick, Reservation { segments: 2, replicas: 3 }, false).await.unwrap();
        pool.close(device(0)).unwrap();
        for segment in 0..2 * (SLOTS - 2) {
            pool.create(chunk_id(segment, 0), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        assert_eq!(
            pool.create(chunk_id(99, 0), Epoch(1), SegmentSecret::NONE).await.err(),
            Some(StoreError::Full)
        );
    });
}

/// Recovery may find both replicas of the last log segment incomplete, and the next segment's replicas on the
/// opposite devices.
fn copy_id(segment: u64, store_number: u8) -> ChunkId {
    ChunkId { creation: CreationNumber::of_copy(Epoch(1), 1).unwrap(), ..chunk_id(segment, store_number) }
}

#[test]
fn both_replicas_are_rebuilt_on_their_original_devices() {
    with(&[geometry(), geometry()], |_, pool, _| async move {
        let devices_of = |segment| {
            let device = |at| pool.open(chunk_id(segment, at)).unwrap().device();
            [device(0), device(1)]
        };
        for (segment, first) in [(1, 0), (2, 1)] {
            let stores = ReplicaStore::all(&pool, 2);
            for at in [first, 1 - first] {
                stores[usize::from(at)]
                    .create(chunk_id(segment, at), Epoch(segment), SegmentSecret::NONE)
                    .await
                    .unwrap();
            }
            if segment == 1 {
                continue;
            }
            assert!(devices_of(1)[0] == devices_of(2)[1] && devices_of(1)[1] == devices_of(2)[0]);
            for at in 0..2 {
                let again = stores[usize::from(at)]
                    .create(copy_id(1, at), Epoch(2), SegmentSecret::NONE)
                    .await
                    .unwrap();
                assert_eq!(again.device(), devices_of(1)[usize::from(at)]);
            }
        }
    });
}

#[test]
fn fence_applies_to_current_and_future_devices() {
    with(&[geometry(), geometry()], |env, pool, stores| async move {
        pool.fence(LaneKey(1), Epoch(5)).await.unwrap();
        assert!(stores.iter().all(|store| store.fence_of(LaneKey(1)) == Epoch(5)));
        let late = pool.create(chunk_id(1, 0), Epoch(4), SegmentSecret::NONE).await.err();
        assert_eq!(late, Some(StoreError::Fenced { fence: 5 }));
        // Two stores with different fences are merged into one pool.
        let one = Pool::new(&env, Uuid::nil());
        pool.remove(device(0), false).unwrap();
        pool.remove(device(1), false).unwrap();
        assert_eq!(
            pool.fence(LaneKey(1), Epoch(9)).await,
            Err(StoreError::Disk(DiskError::Gone)),
            "the pool is empty"
        );
        stores[0].fence(LaneKey(7), Epoch(70)).await.unwrap();
        stores[1].fence(LaneKey(8), Epoch(80)).await.unwrap();
        stores[1].fence(LaneKey(1), Epoch(6)).await.unwrap();
        one.add(stores[0].clone()).await.unwrap();
        one.add(stores[1].clone()).await.unwrap();
        assert_eq!(stores[0].fences(), stores[1].fences());
        let fences: Vec<_> = stores[0].fences().iter().map(|fence| (fence.key.0, fence.epoch.0)).collect();
        assert_eq!(fences, [(1, 6), (7, 70), (8, 80)]);
        assert_eq!(one.fence(LaneKey(8), Epoch(79)).await, Err(StoreError::Fenced { fence: 80 }));
    });
}

/// Lanes compare the free slots with all slots. A pool must not seem full to them while the devices that take chunks are empty.
#[test]
fn the_slots_of_a_leaving_device_do_not_count_while_another_device_takes_chunks() {
    with(&[larger(), geometry()], |_, pool, _| async move {
        let (all, staying) = (pool.info().slots, pool.devices()[1].info().slots);
        pool.set_leaving(device(0), true).unwrap();
        for replicas in [1, 2] {
            let info = pool.info_for(ashlar_engine::ids::DeviceClass::ANY, replicas);
            assert_eq!((info.slots, info.free), (staying, staying));
        }
        pool.set_leaving(device(1), true).unwrap();
        assert_eq!((pool.info().slots, pool.info().free), (all, 0));
    });
}

#[test]
fn a_leaving_device_takes_no_new_chunk_and_keeps_its_own_until_they_are_deleted() {
    with(&[larger(), geometry()], |env, pool, _| async move {
        let (id, other) = (chunk_id(1, 0), chunk_id(2, 0));
        write(&env, &pool, id, 512, None).await.unwrap();
        let (chunk, revision) = (pool.open(id).unwrap(), pool.revision(id.lane.key));
        pool.set_leaving(device(0), true).unwrap();
        assert!(chunk.is_leaving() && pool.has_leaving_chunks(id.lane));
        assert_ne!(pool.revision(id.lane.key), revision);
        chunk.append(Epoch(1), 512, &[ashlar_env::Buf::zeroes(512)]).await.unwrap();
        write(&env, &pool, other, 512, None).await.unwrap();
        assert!(!pool.open(other).unwrap().is_leaving());
        assert!(matches!(pool.remove(device(0), false), Err(PoolError::NotEmpty { chunks: 1, .. })));

        pool.set_leaving(device(0), false).unwrap();
        assert!(!chunk.is_leaving() && !pool.has_leaving_chunks(id.lane) && pool.accepts_chunks(device(0)));
        pool.set_leaving(device(0), true).unwrap();
        pool.delete(id, Epoch(1)).await.unwrap();
        assert!(!pool.has_leaving_chunks(id.lane));
        assert_eq!(pool.remove(device(0), false), Ok(0));
        assert!(matches!(pool.set_leaving(device(0), true), Err(PoolError::Unknown { .. })));
    });
}

#[test]
fn incompatible_devices_are_rejected() {
    let sim = Sim::new(1, Profile::fault_free());
    let coarse = DiskGeometry { block_bytes: 4096, ..geometry() };
    let bench = Bench::new(&sim, &[geometry(), larger(), coarse, coarse]);
    sim.goal_on(bench.node, 0, |env| async move {
        let faulty_disks = bench.faulty_disks(&env, None);
        let mut stores = Vec::new();
        for (number, faulty) in faulty_disks.into_iter().enumerate() {
            let mut options = FormatOptions { device: device(number), ..options() };
            match number {
                1 => options.slot_bytes *= 2,
                3 => options.align_bytes_min = 512,
                _ => {}
            }
            stores.push(Store::format(env.clone(), faulty, options).await.unwrap());
        }
        let pool = Pool::new(&env, Uuid::nil());
        pool.add(stores[0].clone()).await.unwrap();
        let error = |result: Result<_, PoolError>| result.map(|_| ()).unwrap_err();
        assert!(matches!(error(pool.add(stores[0].clone()).await), PoolError::Present { .. }));
        assert!(matches!(error(pool.add(stores[1].clone()).await), PoolError::ChunkSize { .. }));
        let alignment = error(pool.add(stores[2].clone()).await);
        assert!(matches!(alignment, PoolError::Alignment { align_bytes: 4096, pool: 512, .. }));
        // In the opposite order the pool has the larger alignment.
        let pool = Pool::new(&env, Uuid::nil());
        pool.add(stores[2].clone()).await.unwrap();
        pool.add(stores[0].clone()).await.unwrap();
        assert_eq!(pool.info().align_bytes, 4096);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn failed_device_is_skipped_and_stays_readable() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[geometry(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        let (pool, _) = bench.pool_on_failing(&env, 8, false).await;
        // A flush, two headers, data and two headers make six operations. The seventh and eighth write the
        // headers of the next chunk on that disk.
        write(&env, &pool, chunk_id(1, 0), 512, Some(512)).await.unwrap();
        assert_eq!(pool.open(chunk_id(1, 0)).unwrap().device(), device(0));
        write(&env, &pool, chunk_id(2, 0), 512, Some(512)).await.unwrap();
        let rejected = write(&env, &pool, chunk_id(3, 0), 512, Some(512)).await;
        assert_eq!(rejected, Err(StoreError::Exists), "the failed one may have it");
        for segment in 4..7 {
            write(&env, &pool, chunk_id(segment, 0), 512, Some(512)).await.unwrap();
        }
        assert!(pool.stores()[0].info().failed && !pool.info().failed);
        assert_eq!(pool.fence(LaneKey(1), Epoch(1)).await, Ok(()), "the failed one cannot be written anyway");
        for segment in [1, 2, 4, 5, 6] {
            assert!(is_intact(&env, &pool, chunk_id(segment, 0), 512).await);
        }
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn discard_continues_past_a_failed_device() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[geometry(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        let (pool, _) = bench.pool_on_failing(&env, 8, false).await;
        for segment in 1..7 {
            let _ = write(&env, &pool, chunk_id(segment, 0), 512, Some(512)).await;
        }
        let (failed, working) = (&pool.stores()[0], &pool.stores()[1]);
        assert!(failed.info().failed && failed.list(None)[0].id < working.list(None)[0].id);
        pool.discard(chunk_id(1, 0).lane.key, Epoch(1)).await.unwrap();
        assert!(!failed.list(None).is_empty());
        assert_eq!(working.list(None), []);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// The failed device may hold an open, empty chunk, which recovery could not distinguish from the written
/// chunk with the same id.
#[test]
fn segment_gets_a_new_number_if_its_device_fails_during_creation() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[geometry(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        bench.pool(&env, None).await.fence(chunk_id(0, 0).lane.key, Epoch(1)).await.unwrap();
        // Operation 1 is the flush on open, 2 is the first header, and 3, the second header, fails.
        let (pool, _) = bench.pool_on_failing(&env, 3, false).await;
        let (lane, coordinator): (_, Rc<dyn Coordinator>) =
            (chunk_id(0, 0).lane, Rc::new(LocalCoordinator::default()));
        let segments = Segments::new(
            lane,
            vec![AnyStore::Local(ReplicaStore::all(&pool, 1).remove(0))],
            fencing(&coordinator, lane, Epoch(1), Planted::default()),
            SecretGenerator::random(&env),
        );
        segments.fence(segments.all(), FenceMode::List, pending(), pending()).await.unwrap();
        let created = segments.create(SegmentKind::Log, Epoch(1), segments.all()).await;
        let (segment, replicas) = created.unwrap();
        let (id, chunk) = (chunk_id(segment.0, 0), &replicas[0].chunk);
        assert_eq!(chunk.device(), Some(device(1)));
        let mut buf = env.buffers().alloc(512).await;
        fill(id, 0, 0, &mut buf);
        chunk.append(Epoch(1), 0, &[buf.freeze()]).await.unwrap();
        // The failed device works again and is opened first.
        let pool = bench.pool(&env, None).await;
        assert!(is_intact(&env, &pool, id, 512).await);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_deleted_open_chunk_does_not_block_the_drain_of_a_failed_device() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[geometry(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        // The flush on open and two headers succeed. The append fails.
        let (pool, _) = bench.pool_on_failing(&env, 4, false).await;
        assert!(write(&env, &pool, chunk_id(1, 0), 512, None).await.is_err());
        assert!(pool.delete(chunk_id(1, 0), Epoch(1)).await.is_err());
        assert_eq!(pool.remove(device(0), false), Ok(0));
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// All devices reject older writers as soon as the call is made, so one durable copy of the fence suffices.
#[test]
fn a_fence_does_not_wait_for_a_device_that_hangs() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[larger(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        let mut faulty_disks = bench.faulty_disks(&env, None);
        let count = Rc::<FaultSchedule>::default();
        let hanging = faulty_disks.remove(0).scheduled(&count);
        let pool: TestPool = Pool::new(&env, Uuid::nil());
        for faulty in [hanging, faulty_disks.remove(0)] {
            pool.add(Store::open(env.clone(), faulty).await.unwrap()).await.unwrap();
        }
        count.hangs.set(true);
        let (clock, timer) = (env.clone(), Rc::clone(&count));
        env.spawn(async move {
            clock.sleep_until(clock.now().plus(Duration::from_secs(600))).await;
            timer.hangs.set(false);
        });
        let started = env.now();
        assert_eq!(pool.fence(LaneKey(1), Epoch(2)).await, Ok(()));
        let took = env.now().since(started);
        assert!(took < Duration::from_secs(10), "{took:?}");
        let rejected = pool.create(chunk_id(1, 0), Epoch(1), SegmentSecret::NONE).await.err();
        assert_eq!(rejected, Some(StoreError::Fenced { fence: 2 }));
        count.hangs.set(false);
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        for faulty in bench.faulty_disks(&env, None) {
            assert_eq!(Store::open(env.clone(), faulty).await.unwrap().fence_of(LaneKey(1)), Epoch(2));
        }
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// The removed device may have the chunk, so no other may get its ID. The rebuild takes the next creation number.
#[test]
fn a_copy_is_not_created_twice_if_its_device_is_removed() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[larger(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        let again = copy_id(1, 0);
        // Operation 1 is the flush on open, and 2 is the first header.
        let (pool, count) = bench.pool_on_failing(&env, 2, true).await;
        let creating = pool.create(again, Epoch(1), SegmentSecret::NONE);
        let create = async move { creating.await.err() };
        let taken = pool.clone();
        let remove_device = async move {
            while count.issued.get() < 2 {
                env.sleep_until(env.now().plus(Duration::from_micros(1))).await;
            }
            assert_eq!(taken.remove(device(0), true), Ok(0));
            None
        };
        let both = super::join(vec![Box::pin(create) as super::Boxed<_>, Box::pin(remove_device)]).await;
        assert_eq!(both, [Some(StoreError::Exists), None]);
        assert_eq!(pool.list(None), []);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// A group that is created again while a device is missing uses the IDs of its predecessor.
#[test]
fn of_two_chunks_with_one_id_the_later_is_used_and_neither_is_deleted() {
    with(&[geometry(), geometry()], |env, pool, stores| async move {
        let id = chunk_id(1, 0);
        write(&env, &pool, id, 4096, Some(4096)).await.unwrap();
        pool.remove(device(0), true).unwrap();
        pool.create(id, Epoch(2), SegmentSecret::NONE).await.unwrap();
        for (first, second) in [(0, 1), (1, 0)] {
            stores.iter().for_each(|store| drop(pool.remove(store.device(), true)));
            pool.add(stores[first].clone()).await.unwrap();
            assert_eq!(pool.add(stores[second].clone()).await, Ok(vec![id]));
            assert_eq!((pool.open(id).unwrap().device(), pool.chunk_count(id.lane)), (device(1), 1));
            assert!(stores.iter().all(|store| store.stat(id).is_some()));
        }
    });
}
