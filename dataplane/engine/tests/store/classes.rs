//! A pool whose devices have several classes.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Reservation, StoreError};
use ashlar_engine::ids::{ChunkId, DeviceClass, Epoch, SegmentSecret};
use ashlar_engine::store::pool::ReplicaStore;
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use uuid::Uuid;

use super::model::id;
use super::pool::{TestPool, device, with};
use super::{SLOTS, geometry, geometry_of};
use crate::harness::faulty_disk::TestDisk;

const HDD: DeviceClass = DeviceClass(100);

type Store = ReplicaStore<SimEnv, TestDisk>;

fn store_of(pool: &TestPool, class: DeviceClass) -> Store {
    let store = ReplicaStore::all(pool, 1).remove(0);
    store.set_class(class);
    store
}

fn chunk_id(lane: u64, segment: u64) -> ChunkId {
    ChunkId { store_number: 0, ..id(lane, segment) }
}

/// Creates chunks of `lane` until `store` is full, and returns their number on each device.
async fn fill(store: &Store, lane: u64) -> BTreeMap<Uuid, u64> {
    let mut counts = BTreeMap::new();
    for segment in 0.. {
        match store.create(chunk_id(lane, segment), Epoch(1), SegmentSecret::NONE).await {
            Ok(chunk) => *counts.entry(chunk.device()).or_default() += 1,
            Err(StoreError::Full) => break,
            Err(error) => panic!("{error}"),
        }
    }
    counts
}

async fn reserve(store: &Store, lane: u64, segments: u64) -> Result<(), u32> {
    store
        .reserve_space(chunk_id(lane, 0).lane, Reservation { segments: segments as u32, replicas: 1 }, false)
        .await
}

/// Runs `test` with an NVMe drive, another solid-state drive, and a hard disk of 4 times their size.
fn with_three_classes(test: impl AsyncFnOnce(SimEnv, TestPool) + 'static) {
    with(&[geometry(), geometry(), geometry_of(4 * SLOTS)], |env, pool, _| async move {
        pool.set_device_class(device(0), DeviceClass::NVME).unwrap();
        pool.set_device_class(device(2), HDD).unwrap();
        test(env, pool).await;
    });
}

#[test]
fn full_flash_is_full_beside_an_empty_hard_disk() {
    with_three_classes(async |_, pool| {
        let flash = store_of(&pool, DeviceClass::FLASH);
        assert_eq!(u64::from(flash.info().free), 2 * SLOTS);
        assert_eq!(fill(&flash, 1).await, [(device(0), SLOTS), (device(1), SLOTS)].into());
        let free_bytes = |class| pool.capacity(class, 1, &BTreeMap::new()).free_bytes;
        assert_eq!((flash.info().free, free_bytes(DeviceClass::FLASH)), (0, 0));
        assert!(free_bytes(HDD) > 0 && free_bytes(DeviceClass::ANY) == free_bytes(HDD));
        assert_eq!(reserve(&flash, 2, 1).await, Err(0));
    });
}

#[test]
fn a_class_without_working_devices_never_falls_back_on_another() {
    with_three_classes(async |_, pool| {
        let store = store_of(&pool, HDD);
        assert!(store.can_hold(0));
        pool.close(device(2)).unwrap();
        let created = store.create(chunk_id(1, 0), Epoch(1), SegmentSecret::NONE).await;
        assert_eq!((store.can_hold(0), created.err()), (false, Some(StoreError::NoDevice)));
        assert!(!store_of(&pool, DeviceClass(101)).can_hold(0));
    });
}

#[test]
fn a_reservation_binds_its_own_class_and_the_wider_ones() {
    with_three_classes(async |_, pool| {
        let [nvme, flash, hdd] =
            [DeviceClass::NVME, DeviceClass::FLASH, HDD].map(|class| store_of(&pool, class));
        assert_eq!(reserve(&nvme, 1, SLOTS + 1).await, Err(SLOTS as u32));
        reserve(&nvme, 1, SLOTS - 1).await.unwrap();
        assert_eq!(reserve(&flash, 2, 2 * SLOTS).await, Err(SLOTS as u32 + 1));
        reserve(&flash, 2, 2).await.unwrap();
        assert_eq!(fill(&hdd, 3).await, [(device(2), 4 * SLOTS)].into());
        assert_eq!(fill(&store_of(&pool, DeviceClass::ANY), 4).await.values().sum::<u64>(), SLOTS - 1);
        assert_eq!(fill(&flash, 2).await.values().sum::<u64>(), 2);
        assert_eq!(fill(&nvme, 1).await, [(device(0), SLOTS - 1)].into());
    });
}

#[test]
fn chunks_leave_when_the_store_or_the_device_changes_its_class() {
    with_three_classes(async |_, pool| {
        let (store, id) = (store_of(&pool, HDD), chunk_id(1, 0));
        let chunk = store.create(id, Epoch(1), SegmentSecret::NONE).await.unwrap();
        let is_leaving =
            || [chunk.is_leaving(), store.open(id).unwrap().is_leaving(), store.has_leaving_chunks(id.lane)];
        let revision = store.revision(id.lane.key);
        assert_eq!(is_leaving(), [false; 3]);
        store.set_class(DeviceClass::FLASH);
        assert!(is_leaving() == [true; 3] && store.revision(id.lane.key) != revision);
        pool.set_device_class(device(2), DeviceClass::SSD).unwrap();
        assert_eq!(is_leaving(), [false; 3]);
    });
}

#[test]
fn the_last_device_of_a_class_serves_that_class_until_the_owners_know() {
    with_three_classes(async |env, pool| {
        let store = store_of(&pool, HDD);
        pool.set_device_class(device(2), DeviceClass(101)).unwrap();
        let chunk = store.create(chunk_id(1, 0), Epoch(1), SegmentSecret::NONE).await.unwrap();
        assert_eq!(chunk.device(), device(2));
        sleep(&env, Duration::from_secs(31)).await;
        assert!(!store.can_hold(0));
    });
}
