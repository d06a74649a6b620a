//! The interface to a reactor's engine and its lanes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, LocalBoxFuture};
use ashlar_engine::dedup::Domains;
use ashlar_engine::ids::{LaneKey, SnapshotNumber};
use ashlar_engine::lane::multi_lane::SnapshotLane;
use ashlar_engine::lane::{
    Compression, LaneError, LaneReport, RebuildBudget, Recovery, ReplicationStatus, RestorePoint,
    ScrubProgress, VerifyReport, VolumeNumber, VolumeReport,
};
use ashlar_engine::lane_set::{LanePlacement, LaneSet, PoolLane, UnwrittenLane};
use ashlar_engine::log::Coordinator;
use ashlar_engine::stripe::Code;
use ashlar_env::buf::PoolPlan;
use ashlar_env::disk::{DiskError, DiskInfo, Durability};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{Buf, BufPool, Clock, Disk, Env};
use ashlar_state::{GroupId, LaneCut, State};

use super::{DynDevices, DynPool};
use crate::counters::StorageCounters;
use crate::data::NodeDisk;
use crate::data::engine::verifier::Verifier;
use crate::data::engine::{Engine, ProgressTable};
use crate::platform::Platform;

type LaneResult<T = ()> = Result<T, LaneError>;
/// Ranges of blocks as (offset, length) pairs, and the first block that was not examined.
type Changes = (Vec<(u64, u64)>, Option<u64>);

interface! {
    /// The engine of one reactor.
    trait DynEngine for [P: Platform] Engine<P> {
        fn lanes(&self) -> &dyn DynLanes;
        fn lane_calls(&self) -> &dyn Domains;
        fn devices(&self) -> &dyn DynDevices;
        fn local_pool(&self) -> Option<&dyn DynPool> = Some(self.local_pool()?);
        fn pool(&self) -> &dyn DynPool;
        fn verifier(&self) -> &dyn DynVerifier;
        fn progress(&self) -> &ProgressTable;
        fn counters(&self) -> Arc<StorageCounters>;
        fn is_scrub_enabled(&self) -> bool;
        fn served_disk(&self, id: VolumeId) -> Option<Box<dyn DynDisk>>
            = Some(Box::new(self.served().disk(id)?));

        fn wall_ms(&self) -> u64 = self.env().wall_ms();
        fn new_buffers(&self, plan: PoolPlan) -> BufPool = self.env().pool(plan);
        fn new_coordinator(&self, control: ControlHandle, group_epoch: u64) -> Rc<dyn Coordinator>
            = Rc::new(self.coordinator(control, group_epoch));
        async fn check_cut(
            &self,
            control: ControlHandle,
            group_epoch: u64,
            lane: GroupId,
            cut: LaneCut,
            is_overdue: bool,
        ) -> Option<bool> = self.coordinator(control, group_epoch).check_cut(lane, cut, is_overdue);

        async fn exclusive_bytes(&self, key: LaneKey, snapshots: &'a BTreeSet<u64>) -> BTreeMap<u64, u64>;
        fn forget_exclusive_bytes(&self, key: LaneKey) = self.exclusive_space().forget(key);
        fn shared_bytes(&self, key: LaneKey, volume: &VolumeReport) -> Option<u64>
            = self.shared_space().shared_bytes(key, volume);
        fn refresh_shared_bytes(&self) = self.shared_space().refresh(self.env(), self.lanes());
    }
}

interface! {
    /// The lanes of one reactor.
    trait DynLanes for [E: Env, D: Disk] LaneSet<E, D> {
        fn open_lanes(&self) -> Vec<LaneKey>;
        fn is_open(&self, key: LaneKey) -> bool;
        fn lane(&self, key: LaneKey) -> Option<Box<dyn DynLane>> = Some(Box::new(self.lane(key)?));
        async fn written(&self, key: LaneKey) -> Option<Box<dyn DynLane>>
            = async move { Some(Box::new(self.written(key).await?) as _) };

        fn declare(&self, key: LaneKey, placement: LanePlacement);
        async fn open(&self, key: LaneKey) -> LaneResult<Recovery>;
        fn set_erasure_code(&self, key: LaneKey, code: Option<Code>);
        fn set_remote_lane_count(&self, count: usize);
        async fn close_lane(&self, key: LaneKey) -> LaneResult;
        async fn take_offline(&self, key: LaneKey);
        fn forget(&self, key: LaneKey);
        async fn close(&self);

        async fn open_unwritten(&self, key: LaneKey, spec: UnwrittenLane) -> LaneResult;
        fn has_unwritten(&self, key: LaneKey, id: VolumeId, block_bytes: u32) -> bool
            = self.unwritten_disk(key, id, block_bytes).is_some();
        async fn resize_unwritten(&self, key: LaneKey, id: VolumeId, resize: &'a dyn Fn(u64) -> u64)
            -> Option<u64>;
        async fn compress_unwritten(&self, key: LaneKey, method: Compression);
        async fn materialize(&self, key: LaneKey) -> LaneResult;

        async fn create_volume(&self, key: LaneKey, id: VolumeId, bytes: u64, method: Compression)
            -> LaneResult;
        async fn create_thick_volume(&self, key: LaneKey, id: VolumeId, bytes: u64, method: Compression)
            -> LaneResult;
        async fn create_inherited_volume(&self, key: LaneKey, id: VolumeId, bytes: u64, parent: VolumeId, method: Compression)
            -> LaneResult;
        async fn clone_volume(&self, key: LaneKey, snapshot: SnapshotNumber, from: VolumeId, to: VolumeId)
            -> LaneResult;
        async fn create_base(&self, key: LaneKey, snapshot: SnapshotNumber, from: VolumeId, to: VolumeId)
            -> LaneResult;
        async fn delete_volume(&self, key: LaneKey, id: VolumeId) -> LaneResult;

        async fn reclaim_space(&self, except: Option<LaneKey>);
        async fn rebuild_lane(
            &self,
            key: LaneKey,
            budget: &'a RebuildBudget,
            progress: &'a mut dyn FnMut(u64, u64),
        ) -> LaneResult<u64>;

        async fn update_lane(&self, key: LaneKey) = async move { drop(self.updated_lane(key).await) };
        fn report(&self, key: LaneKey) -> Option<LaneReport>;
        async fn reports(&self) -> BTreeMap<LaneKey, LaneReport>;
        async fn replication(&self) -> BTreeMap<LaneKey, ReplicationStatus>;
        fn scrub_totals(&self) -> (u64, u64);
        fn scrubs(&self) -> BTreeMap<LaneKey, ScrubProgress>;
    }
}

interface! {
    /// One opening of a lane.
    trait DynLane for [E: Env, D: Disk] PoolLane<E, D> {
        fn failure(&self) -> Option<LaneError>;
        async fn stopped(&self);
        async fn closed(&self);
        async fn prepare_close(&self);
        async fn set_compression(&self, method: Compression) -> LaneResult;
        async fn record_reservation(&self);

        fn number_of(&self, id: VolumeId) -> Option<VolumeNumber>;
        async fn resize_volume(&self, volume: VolumeNumber, size_bytes: u64) -> LaneResult;
        async fn delete_volume(&self, volume: VolumeNumber) -> LaneResult;
        async fn flatten(&self, volume: VolumeNumber) -> LaneResult;
        async fn shares_blocks(&self, volume: VolumeNumber) -> LaneResult<bool>;
        async fn detach(&self, volume: VolumeNumber) -> LaneResult<bool>;
        async fn reshare(&self, volume: VolumeNumber, has_parent: bool) -> LaneResult;
        async fn is_independent(&self, volume: VolumeNumber) -> LaneResult<bool>;

        async fn snapshot(&self) -> LaneResult<SnapshotNumber>;
        async fn persist_snapshot(&self, number: SnapshotNumber) -> LaneResult;
        async fn retire_snapshot(&self, number: SnapshotNumber) -> LaneResult;
        async fn prepare_restore(&self, point: RestorePoint) -> LaneResult;
        async fn restore(&self, point: RestorePoint) -> LaneResult;
        async fn read_snapshot(&self, volume: VolumeNumber, number: SnapshotNumber, ranges: &'a [ByteRange])
            -> LaneResult<Vec<u8>>;
        async fn snapshot_changes(
            &self,
            volume: VolumeNumber,
            from: Option<SnapshotNumber>,
            to: SnapshotNumber,
            start: u64,
            ranges_max: usize,
        ) -> LaneResult<Changes>;
        async fn diff(
            &self,
            volume: VolumeNumber,
            from: SnapshotNumber,
            to: Option<SnapshotNumber>,
            start: u64,
            ranges_max: usize,
        ) -> LaneResult<Changes>;

        // The steps of a snapshot or a restore of several lanes.
        async fn pause(&self, timeout: Duration) -> LaneResult<Option<SnapshotNumber>>
            = SnapshotLane::pause(self, timeout);
        async fn resume(&self) = SnapshotLane::resume(self);
        async fn take_snapshot(&self, number: SnapshotNumber) -> LaneResult
            = SnapshotLane::take_snapshot(self, number);
        async fn reclaim_for_snapshot(&self) -> LaneResult = SnapshotLane::reclaim_space(self);
        async fn delete_snapshot(&self, number: SnapshotNumber) -> LaneResult
            = SnapshotLane::delete_snapshot(self, number);
        async fn check_restore(&self, to: RestorePoint) -> LaneResult = SnapshotLane::check_restore(self, to);
        async fn begin_restore(&self, to: RestorePoint) -> LaneResult = SnapshotLane::begin_restore(self, to);
        async fn restore_paused(&self, to: RestorePoint) -> LaneResult = SnapshotLane::restore(self, to);
        async fn pending_restore(&self) -> LaneResult<Option<RestorePoint>>
            = SnapshotLane::pending_restore(self);

        async fn refresh_replicas(&self);
        fn notice_layout(&self);
        async fn await_layout(&self);
        fn copyset_counts(&self, kind: ashlar_engine::layout::StoreKind) -> Vec<u64>;
        #[cfg(feature = "testing")]
        async fn scrub(&self, bytes_per_second: u64);
        #[cfg(feature = "testing")]
        fn sealed_bytes(&self, segment: ashlar_engine::ids::SegmentId) -> Option<u32>;

        fn report(&self) -> LaneReport;
        fn snapshot_bytes(&self) -> u64;
        fn replication_status(&self) -> ReplicationStatus;
        fn lost_segments(&self) -> usize;
        fn unreachable_segments(&self) -> usize;
        fn scrub_progress(&self) -> ScrubProgress;
        fn scrub_totals(&self) -> (u64, u64);
    }
}

interface! {
    /// The checks of one reactor.
    trait DynVerifier for [P: Platform] Verifier<P> {
        fn prepare(&self, operation: u64, only: Option<&[LaneKey]>);
        async fn run(&self, operation: u64, only: Option<&'a [LaneKey]>, state: &'a State)
            -> Result<Vec<LaneKey>, String>;
        fn cancel(&self, operation: u64);
        fn findings(&self, operation: u64) -> Option<Vec<(LaneKey, VerifyReport)>>;
    }
}

interface! {
    /// The disk below a volume, for imports.
    trait DynDisk for [P: Platform] NodeDisk<P> {
        fn info(&self) -> DiskInfo = Disk::info(self);
        async fn write(&self, start: u64, data: Buf, durability: Durability) -> Result<(), DiskError>
            = Disk::write(self, start, data, durability);
        async fn discard(&self, range: ByteRange) -> Result<(), DiskError> = Disk::discard(self, range);
    }
}
