//! The interface to the pool, and to the devices that a reactor drives.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_control::service::LocalBoxFuture;
use ashlar_engine::chunks::{ChunkStat, Chunks, StoreError, StoreInfo, StoreNumbers};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey};
use ashlar_engine::store::pool::{Capacity, Pool, PoolDevice, PoolError};
use ashlar_engine::store::{Attachment, BackingReport, OpenError, StateError, StoreStatus, StoredState};
use ashlar_env::{Disk, Env};
use ashlar_state::{Device, DeviceClass, History, Position, Reason, State};
use uuid::Uuid;

use super::{AnyDisk, unbox};
use crate::data::engine::claim::DeviceClaim;
use crate::data::engine::drivers::{DrivenDevices, LaneDescription};
use crate::data::engine::engine_class;
use crate::data::engine::pool::DevicePool;
use crate::platform::Platform;

/// The disk of a device on its driver, before the device is formatted or opened.
pub(crate) struct AttachedDisk(Box<dyn Any>);

interface! {
    /// The devices that one reactor drives.
    trait DynDevices for [P: Platform] DrivenDevices<P> {
        fn attach(&self, disk: AnyDisk, id: Uuid) -> std::io::Result<AttachedDisk>
            = Ok(AttachedDisk(Box::new(self.attach(unbox(disk.0), id)?)));
        async fn format(&self, disk: AttachedDisk, id: Uuid, force: bool, fences_min: usize, state: &'a State)
            -> Result<(Attachment, DeviceClaim), Reason>
            = self.format(unbox(disk.0), id, force, fences_min, state);
        async fn open(
            &self,
            disk: AttachedDisk,
            device: &'a Device,
            is_returning: bool,
            is_resized: bool,
            history: Option<&'a History>,
        ) -> Result<Option<(Attachment, Option<Position>)>, String>
            = self.open(unbox(disk.0), device, is_returning, is_resized, history);
        fn add_read_handle(&self, device: Uuid, disk: AnyDisk) = self.add_read_handle(device, unbox(disk.0));
        fn release(&self, device: Uuid);
        async fn close_all(&self);

        async fn read_claim(&self, disk: AnyDisk) -> Option<Result<DeviceClaim, OpenError>>
            = self.read_claim(unbox(disk.0));
        async fn read_state_area(&self, disk: AnyDisk) -> Result<StoredState, String>
            = self.read_state_area(unbox(disk.0));
        async fn write_state(&self, id: Uuid, payload: &'a [u8], is_first: bool)
            -> Option<Result<(), StateError>>;
        async fn describe(&self, device: Uuid, lanes: Vec<LaneDescription>);
        fn descriptions(&self, key: LaneKey) -> Vec<Arc<[u8]>>;

        fn measured_io(&self) -> Vec<(Uuid, ashlar_api::DeviceIoView)>;
        fn tick(&self);
        fn stalled_devices(&self) -> Vec<(Uuid, u64)>;
        fn abandon(&self, device: Uuid);
        fn hung_devices(&self) -> BTreeSet<Uuid>;
    }
}

interface! {
    /// The pool of open devices.
    trait DynPool for [P: Platform] DevicePool<P> {
        fn chunks(&self) -> &dyn DynChunks;
        fn devices(&self) -> Vec<Rc<dyn DynDevice>> = DynChunks::devices(self.chunks());

        async fn add(&self, attachment: Attachment, id: Uuid, class: DeviceClass, is_closed: bool)
            -> Result<(), String>;
        fn follow_classes(&self, state: &State);
        fn enable_writes(&self, device: Uuid) -> bool;
        fn enable_failed(&self, failed: &[Uuid], class: DeviceClass, writable_min: usize) -> Vec<Uuid>;
        async fn grow(&self, device: Uuid, size_bytes_min: u64) -> Option<u64>;
        async fn remove(&self, device: Uuid);
        fn start_refresh(&self);
        fn start_probes(&self);

        fn stored_lanes(&self) -> BTreeSet<LaneKey>;
        fn usable_bytes(&self, state: &State) -> BTreeMap<DeviceClass, u64>;
        fn fences_max(&self) -> usize;
        fn low_backings(&self) -> Vec<(Uuid, BackingReport)>;
    }
}

interface! {
    /// The engine's pool of chunk stores.
    trait DynChunks for [E: Env, D: Disk] Pool<E, D> {
        fn devices(&self) -> Vec<Rc<dyn DynDevice>> = self.devices().into_iter().map(|it| it as _).collect();
        fn open_devices(&self, class: DeviceClass) -> usize = self.open_devices(engine_class(class));
        fn writable_devices(&self, class: DeviceClass) -> usize = self.writable_devices(engine_class(class));
        fn accepts_chunks(&self, device: Uuid) -> bool;
        fn reserved_chunks(&self, class: DeviceClass) -> u64 = self.reserved_chunks(engine_class(class));
        fn restore_reservation(&self, lane: LaneId, class: DeviceClass, segments: u32, store_numbers: StoreNumbers)
            = self.restore_reservation(lane, engine_class(class), segments, store_numbers);
        fn capacity(&self, class: DeviceClass, replicas: u8, reclaimable_bytes: &BTreeMap<Uuid, u64>) -> Capacity
            = self.capacity(engine_class(class), replicas, reclaimable_bytes);
        async fn apportion(&self, bytes_by_lane: &'a BTreeMap<LaneKey, u64>) -> BTreeMap<Uuid, u64>;

        fn close(&self, device: Uuid) -> Result<(), PoolError>;
        fn set_leaving(&self, device: Uuid, is_leaving: bool) -> Result<(), PoolError>;
        fn chunks_on(&self, device: Uuid) -> usize;
        async fn has_unreadable_chunk(&self, device: Uuid) -> bool;

        fn chunk_count(&self, lane: LaneId) -> usize = Chunks::chunk_count(self, lane);
        fn fence_of(&self, key: LaneKey) -> Epoch;
        fn lanes_on(&self, device: Uuid) -> BTreeSet<LaneKey>;
        async fn parts(&self) -> BTreeMap<LaneKey, Vec<ChunkId>>;
        async fn chunks_of_lane(&self, key: LaneKey) -> Vec<ChunkId>;
        async fn chunks_of_lane_where(&self, key: LaneKey, condition: &'a dyn Fn(&ChunkStat) -> bool)
            -> Vec<ChunkId>;
        async fn discard_chunks(&self, ids: &'a [ChunkId], last_epoch: Epoch) -> Result<bool, StoreError>;
        async fn forget_lane(&self, key: LaneKey, last_epoch: Epoch) -> Result<(), StoreError>;
    }
}

interface! {
    /// A device in the pool.
    trait DynDevice for [E: Env, D: Disk] PoolDevice<E, D> {
        fn device(&self) -> Uuid;
        fn info(&self) -> StoreInfo;
        fn belongs_to(&self, class: DeviceClass) -> bool = engine_class(class).includes(self.class());
        fn status(&self) -> StoreStatus;
    }
}
