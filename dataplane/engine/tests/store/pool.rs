//! A pool of several devices, including the removal and failure of a device.

use std::cell::RefCell;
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
use ashlar_sim::{Control, Crash, DiskFaults, DiskGeometry, DiskId, NodeId, Profile, Rate, Sim, SimEnv};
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

fn chunk_id(segment: u64, replica_index: u8) -> ChunkId {
    ChunkId { replica_index, ..id(1, segment) }
}

/// A node with several disks that share one operation counter.
#[derive(Clone)]
struct Bench {
    control: Control,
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
        Self { control: sim.control(), node: sim.node("node", 1), disks, count: Rc::default() }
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
fn copy_id(segment: u64, replica_index: u8) -> ChunkId {
    ChunkId { creation: CreationNumber::of_copy(Epoch(1), 1).unwrap(), ..chunk_id(segment, replica_index) }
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

#[test]
fn a_device_is_drained_while_it_is_used_and_then_removed() {
    with(&[geometry(), geometry(), larger()], |env, pool, stores| async move {
        for segment in 0..6 {
            write(&env, &pool, chunk_id(segment.into(), 0), 8192, Some(8192 - segment * 700)).await.unwrap();
        }
        // Put an open chunk on the device that will be removed.
        let mut open = 10;
        loop {
            write(&env, &pool, chunk_id(open, 0), 512, None).await.unwrap();
            if pool.open(chunk_id(open, 0)).unwrap().device() == device(2) {
                break;
            }
            open += 1;
        }
        assert!(stores[2].list(None).len() >= 3);
        let moving = stores[2].list(None).into_iter().find(|stat| stat.sealed.is_some()).unwrap();
        let handle = pool.open(moving.id).unwrap();
        let reading = handle.read(0, env.buffers().alloc(512).await);
        assert!(matches!(pool.remove(device(2), false), Err(PoolError::NotEmpty { .. })));
        let mut steps = Vec::new();
        // The read has not started yet, so it follows the chunk to its new device.
        let drained = pool.drain(device(2), |progress| steps.push(progress.chunks_moved)).await.unwrap();
        assert!(reading.await.is_ok());
        assert_ne!(handle.device(), device(2));
        assert_eq!(drained.open, [chunk_id(open, 0)]);
        assert_eq!((drained.unreadable.len(), steps.len()), (0, drained.progress.chunks_total));
        assert_eq!(stores[2].list(None).len(), 1);
        for segment in 0..6 {
            assert!(
                is_intact(&env, &pool, chunk_id(segment.into(), 0), 8192 - segment * 700).await,
                "{segment}"
            );
        }
        // The writer continues and seals its chunk. New chunks go to other devices.
        let chunk = pool.open(chunk_id(open, 0)).unwrap();
        chunk.append(Epoch(1), 512, &[ashlar_env::Buf::zeroes(512)]).await.unwrap();
        chunk.seal(Epoch(1), Seal { length: 512 }).await.unwrap();
        assert_ne!(
            pool.create(chunk_id(99, 0), Epoch(1), SegmentSecret::NONE).await.unwrap().device(),
            device(2)
        );
        let drained = pool.drain(device(2), |_| ()).await.unwrap();
        assert!(drained.open.is_empty() && is_intact(&env, &pool, chunk_id(open, 0), 512).await);
        assert_eq!(pool.remove(device(2), false), Ok(0));
        assert_eq!(stores[2].info().free, stores[2].info().slots);
        assert_eq!(pool.delete(moving.id, Epoch(1)).await, Ok(()));
        assert!(matches!(pool.drain(device(2), |_| ()).await, Err(PoolError::Unknown { .. })));
    });
}

#[test]
fn drain_without_space_fails_and_loses_nothing() {
    with(&[geometry(), larger()], |env, pool, _| async move {
        let count = SLOTS + 3;
        for segment in 0..count {
            write(&env, &pool, chunk_id(segment, 0), 512, Some(512)).await.unwrap();
        }
        let on_it = (0..count).filter(|&n| pool.open(chunk_id(n, 0)).unwrap().device() == device(1)).count();
        let generation = pool.generation();
        let error = pool.drain(device(1), |_| ()).await.unwrap_err();
        let PoolError::NoTarget { left, .. } = error else { panic!("{error}") };
        assert!(left > 0 && left < on_it, "{left} of {on_it}");
        assert_ne!(pool.generation(), generation, "owners must look up the chunks that have moved");
        for segment in 0..count {
            assert!(is_intact(&env, &pool, chunk_id(segment, 0), 512).await);
        }
        pool.reopen(device(1)).unwrap();
        assert!(pool.create(chunk_id(99, 0), Epoch(1), SegmentSecret::NONE).await.is_ok());
    });
}

/// A failed device may be removed and reopened while it is being drained.
#[test]
fn drain_fails_if_the_device_is_removed() {
    with(&[geometry(), geometry()], |env, pool, stores| async move {
        for segment in 0..6 {
            write(&env, &pool, chunk_id(segment, 0), 8192, Some(8192)).await.unwrap();
        }
        let (held, free) = (stores[0].list(None), stores[1].info().free);
        assert!(held.len() > 1);
        let drained = pool.clone();
        let drain = async move { drained.drain(device(0), |_| ()).await.map(drop) };
        let (clock, taken, first, second) = (env.clone(), pool.clone(), stores[0].clone(), stores[1].clone());
        let remove_device = async move {
            // Wait until the first chunk is being copied.
            while second.info().free == free {
                clock.sleep_until(clock.now().plus(Duration::from_micros(1))).await;
            }
            taken.remove(device(0), true)?;
            taken.add(first).await.map(drop)
        };
        let both = super::join(vec![Box::pin(drain) as super::Boxed<_>, Box::pin(remove_device)]).await;
        assert_eq!(both, [Err(PoolError::Unknown { device: device(0) }), Ok(())]);
        assert_eq!(stores[0].list(None), held);
        // The aborted drain leaves nothing that blocks the next one.
        assert_eq!(pool.drain(device(0), |_| ()).await.unwrap().progress.chunks_moved, held.len());
        assert_eq!(pool.remove(device(0), false), Ok(0));
        for segment in 0..6 {
            assert!(is_intact(&env, &pool, chunk_id(segment, 0), 8192).await, "{segment}");
        }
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
        // In the opposite order the pool has the larger alignment, and chunks move from the smaller alignment
        // to the larger.
        let pool = Pool::new(&env, Uuid::nil());
        pool.add(stores[2].clone()).await.unwrap();
        write(&env, &pool, chunk_id(9, 0), 4096, None).await.unwrap();
        pool.add(stores[0].clone()).await.unwrap();
        assert_eq!(pool.info().align_bytes, 4096);
        write(&env, &pool, chunk_id(1, 0), 8192, Some(4700)).await.unwrap();
        assert_eq!(pool.open(chunk_id(1, 0)).unwrap().device(), device(0));
        pool.drain(device(0), |_| ()).await.unwrap();
        let chunk = pool.open(chunk_id(1, 0)).unwrap();
        let data = chunk.read(0, env.buffers().alloc(8192).await).await.unwrap();
        let mut wanted = vec![0; 4700];
        fill(chunk_id(1, 0), 0, 0, &mut wanted);
        assert!(data[..4700] == wanted[..] && chunk.device() == device(2));
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn failed_device_is_skipped_and_can_be_drained_and_removed() {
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
        let drained = pool.drain(device(0), |_| ()).await.unwrap();
        assert_eq!((drained.progress.chunks_moved, drained.open.len()), (1, 0));
        assert_eq!(pool.remove(device(0), false), Ok(0));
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
        assert_eq!(pool.drain(device(0), |_| ()).await.unwrap().open, []);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// A failed device may accept writes again after a restart. The node still knows of the failure, and closes
/// the device.
#[test]
fn chunk_drained_from_a_failed_device_stays_moved_after_a_restart() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[geometry(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        // The flush on open and five operations for the chunk succeed. The fence write fails.
        let (pool, _) = bench.pool_on_failing(&env, 7, false).await;
        write(&env, &pool, chunk_id(1, 0), 512, Some(512)).await.unwrap();
        pool.fence(LaneKey(1), Epoch(1)).await.unwrap();
        assert!(pool.stores()[0].info().failed);
        assert_eq!(pool.drain(device(0), |_| ()).await.unwrap().progress.chunks_moved, 1);
        let pool: TestPool = Pool::new(&env, Uuid::nil());
        let mut deleted = Vec::new();
        for faulty in bench.faulty_disks(&env, None) {
            deleted.extend(pool.add(Store::open(env.clone(), faulty).await.unwrap()).await.unwrap().deleted);
            pool.close(device(0)).unwrap();
        }
        assert_eq!(deleted, [(device(0), chunk_id(1, 0))]);
        assert_eq!(pool.open(chunk_id(1, 0)).unwrap().device(), device(1));
        assert!(pool.stores()[0].list(None).is_empty() && is_intact(&env, &pool, chunk_id(1, 0), 512).await);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// A device may return wrong data without an error, although it still holds the correct data.
///
/// This is the number of mutating operations that a drain has issued once it has read a whole chunk: the
/// headers and data of the copy.
const READ_ONCE: u64 = 3;

/// Drains one chunk from device 0. After `issued` more operations, its disk starts to have `faults` if
/// `begins` is true, and stops having them otherwise.
fn drain_under(faults: DiskFaults, begins: bool, issued: u64) {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[geometry(), geometry()]);
    sim.goal_on(bench.node, 0, move |env| async move {
        drop(bench.format(&env).await);
        let pool = bench.pool(&env, None).await;
        write(&env, &pool, chunk_id(1, 0), 8192, Some(8192)).await.unwrap();
        assert_eq!(pool.open(chunk_id(1, 0)).unwrap().device(), device(0));
        let set = move |disks: &Bench, has: bool| {
            disks.control.set_disk_faults(disks.disks[0], has.then_some(faults));
        };
        set(&bench, !begins);
        let (clock, disks, until) = (env.clone(), bench.clone(), bench.count.issued.get() + issued);
        env.spawn(async move {
            while disks.count.issued.get() < until {
                clock.sleep_until(clock.now().plus(Duration::from_micros(1))).await;
            }
            set(&disks, begins);
        });
        assert_eq!(pool.drain(device(0), |_| ()).await.unwrap().progress.chunks_moved, 1);
        assert!(is_intact(&env, &pool, chunk_id(1, 0), 8192).await);
        let used: Vec<_> = pool.stores().iter().map(|store| store.info().slots - store.info().free).collect();
        assert_eq!(used, [0, 1]);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_drain_does_not_rely_on_a_single_read() {
    let misdirecting = DiskFaults { misdirected_read: Rate::ALWAYS, ..Profile::fault_free().disk };
    drain_under(misdirecting, false, READ_ONCE);
}

#[test]
fn drain_keeps_data_that_a_failing_device_returned_once() {
    let broken = DiskFaults { latent_read_error: Rate::ALWAYS, ..Profile::fault_free().disk };
    drain_under(broken, true, READ_ONCE);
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

/// If a device is removed while a replica is being rebuilt on it, the replica is created on another device,
/// and a drain of that device finds it.
#[test]
fn rebuild_moves_to_another_device_if_its_target_is_removed() {
    let sim = Sim::new(3, Profile::fault_free());
    let bench = Bench::new(&sim, &[larger(), geometry()]);
    sim.goal_on(bench.node, 0, |env| async move {
        drop(bench.format(&env).await);
        let again = copy_id(1, 0);
        // Operation 1 is the flush on open, and 2 is the first header.
        let (pool, count) = bench.pool_on_failing(&env, 2, true).await;
        let creating = pool.create(again, Epoch(1), SegmentSecret::NONE);
        let create = async move { creating.await.unwrap().device() };
        let taken = pool.clone();
        let remove_device = async move {
            while count.issued.get() < 2 {
                env.sleep_until(env.now().plus(Duration::from_micros(1))).await;
            }
            assert_eq!(taken.remove(device(0), true), Ok(0));
            device(0)
        };
        let both = super::join(vec![Box::pin(create) as super::Boxed<_>, Box::pin(remove_device)]).await;
        assert_eq!(both, [device(1), device(0)]);
        assert_eq!(pool.drain(device(1), |_| ()).await.unwrap().open, [again]);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// The script of the crash test: writes chunks to two devices and drains the first. Returns the number of
/// disk operations.
fn drained_with(seed: u64, injected: Option<(u64, InjectedFault)>) -> u64 {
    let sim = Sim::new(seed, Profile::fault_free());
    let bench = Bench::new(&sim, &[geometry(), geometry()]);
    let (control, disks) = (sim.control(), bench.clone());
    let maker = sim.node("maker", 1);
    let failure = Rc::new(RefCell::new(String::new()));
    let result = Rc::clone(&failure);
    sim.goal_on(maker, 0, |env| async move {
        drop(disks.format(&env).await);
        let pool = disks.pool(&env, None).await;
        for segment in 0..4 {
            write(&env, &pool, chunk_id(segment, 0), 4096, Some(3000)).await.unwrap();
        }
        drop(pool);
        disks.count.issued.set(0);
        let first = disks.clone();
        control.spawn_on(disks.node, 0, |env| async move {
            let pool = first.pool(&env, injected).await;
            let _ = pool.drain(device(0), |_| ()).await;
        });
        env.sleep_until(env.now().plus(Duration::from_secs(2))).await;
        if control.is_up(disks.node) {
            control.crash(disks.node, Crash::Power);
        }
        control.restart(disks.node);
        let (again, result) = (disks.clone(), Rc::clone(&result));
        let count = disks.count.issued.get();
        control.spawn_on(disks.node, 0, |env| async move {
            let pool = again.pool(&env, None).await;
            for segment in 0..4 {
                if !is_intact(&env, &pool, chunk_id(segment, 0), 3000).await {
                    result.borrow_mut().push_str("a chunk is corrupt; ");
                }
            }
            let on_both: u32 = pool.stores().iter().map(|store| store.info().slots - store.info().free).sum();
            if on_both != 4 {
                result.borrow_mut().push_str(&format!("{on_both} slots are used for 4 chunks; "));
            }
            let drained = pool.drain(device(0), |_| ()).await.unwrap();
            let ended = drained.open.is_empty() && pool.remove(device(0), false).is_ok();
            if !ended {
                result.borrow_mut().push_str("not drained; ");
            }
            result.borrow_mut().push_str("end");
        });
        env.sleep_until(env.now().plus(Duration::from_secs(2))).await;
        disks.count.issued.set(count);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(*failure.borrow(), "end", "seed {seed}, {injected:?}");
    bench.count.issued.get()
}

#[test]
fn a_drain_survives_a_crash_and_a_failure_at_any_operation() {
    let operations = drained_with(0, None);
    // Two flushes on open, then three pairs of headers and the data for each of two chunks.
    assert_eq!(operations, 2 + 2 * 7);
    for at in 1..=operations {
        drained_with(at, Some((at, InjectedFault::Crash(Crash::Power))));
        drained_with(at, Some((at, InjectedFault::Fail { done: at % 2 == 0 })));
    }
}

/// Replaces an open chunk while its device is offline, and brings that device back. Returns its store.
async fn shadow_a_chunk(env: &SimEnv, pool: &TestPool, id: ChunkId) -> Store {
    write(env, pool, id, 4096, None).await.unwrap();
    let first = pool.stores().into_iter().find(|store| store.stat(id).is_some()).unwrap();
    pool.remove(first.device(), true).unwrap();
    write(env, pool, id, 8192, None).await.unwrap();
    assert_eq!(pool.add(first.clone()).await.unwrap().differing, [id]);
    first
}

#[test]
fn an_open_chunk_on_a_closed_device_is_not_displaced_by_a_duplicate() {
    with(&[geometry(), geometry()], |env, pool, _| async move {
        let id = chunk_id(1, 0);
        write(&env, &pool, id, 4096, None).await.unwrap();
        let first = pool.stores().into_iter().find(|store| store.stat(id).is_some()).unwrap();
        pool.remove(first.device(), true).unwrap();
        write(&env, &pool, id, 8192, None).await.unwrap();
        let second = pool.open(id).unwrap().device();
        pool.close(second).unwrap();
        pool.add(first).await.unwrap();
        assert_eq!(pool.open(id).unwrap().device(), second);
    });
}

#[test]
fn a_shadowed_chunk_is_swept_once_its_replacement_is_sealed() {
    with(&[geometry(), geometry()], |env, pool, _| async move {
        let id = chunk_id(1, 0);
        let returned = shadow_a_chunk(&env, &pool, id).await;
        let survives_a_sweep = async || {
            pool.sweep_shadowed();
            env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
            returned.stat(id).is_some()
        };
        assert!(survives_a_sweep().await);
        pool.open(id).unwrap().seal(Epoch(1), Seal { length: 8192 }).await.unwrap();
        assert!(!survives_a_sweep().await);
        assert!(is_intact(&env, &pool, id, 8192).await);
    });
}

#[test]
fn a_formerly_shadowed_chunk_is_retained_if_it_returns_as_the_only_one() {
    with(&[geometry(), geometry()], |env, pool, stores| async move {
        let id = chunk_id(1, 0);
        let returned = shadow_a_chunk(&env, &pool, id).await;
        stores.iter().for_each(|store| drop(pool.remove(store.device(), true)));
        pool.add(returned).await.unwrap();
        pool.open(id).unwrap().seal(Epoch(1), Seal { length: 4096 }).await.unwrap();
        pool.sweep_shadowed();
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        assert!(is_intact(&env, &pool, id, 4096).await);
    });
}
