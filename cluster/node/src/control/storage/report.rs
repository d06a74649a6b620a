//! The engine's status for the control plane. Each reactor reports its lanes, and the control reactor
//! combines them into groups and volumes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_api::{DeviceSpaceView, ScrubView, SpaceView};
use ashlar_control::service::{
    DataFault, DataFaultKind, DeviceFault, DeviceFaultKind, LiveRedundancy, LiveStorage, Progress,
};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{
    LaneError, LaneReport, OtherCopies, ReplicationStatus, ScrubProgress, VolumeReport,
};
use ashlar_engine::store::StoreStatus;
use ashlar_state::{GroupId, VolumeId};
use uuid::Uuid;

use super::devices::GONE;
use super::dispatch::Dispatcher;
use super::error::detail;
use crate::control::slices;
use crate::data::interface::{DynEngine, DynLane};

/// Returns the status of all devices and operations, and of the groups in `only` or of all groups.
pub(super) async fn collect(dispatcher: &Dispatcher, only: Option<&BTreeSet<GroupId>>) -> LiveStorage {
    let lanes_of = |group: &GroupId| dispatcher.placement().lanes(*group);
    let keys: Option<Vec<_>> = only.map(|only| only.iter().flat_map(lanes_of).map(|lane| lane.key).collect());
    let Ok(reactors) = dispatcher.on_all(async move |engine| EngineStatus::read(engine, keys).await).await
    else {
        return LiveStorage { is_incomplete: true, ..LiveStorage::default() };
    };
    let mut live = LiveStorage::default();
    // For each volume, the number of lanes that have not reported it.
    let mut unreported = BTreeMap::new();
    for status in reactors {
        slices::for_each(status.lanes, |lane| {
            let group = dispatcher.placement().lane(lane.key).group;
            for volume in &lane.report.volumes {
                let lanes = unreported.entry(VolumeId(volume.id.0)).or_insert_with(|| lanes_of(&group).len());
                *lanes = lanes.saturating_sub(1);
            }
            lane.add_to(&mut live, group);
        })
        .await;
        for device in status.devices {
            live.devices.insert(device.id, device.space);
            live.faults.extend(device.failure.map(|failure| (device.id, failure)));
        }
        live.device_io.extend(status.device_io);
        for (operation, progress) in status.operations {
            let sum = live.operations.entry(operation).or_default();
            sum.done_bytes += progress.done_bytes;
            sum.total_bytes += progress.total_bytes;
        }
    }
    live.volumes.retain(|volume, _| unreported.get(volume) == Some(&0));
    live
}

/// The status of one reactor's engine.
struct EngineStatus {
    lanes: Vec<LaneStatus>,
    devices: Vec<DeviceStatus>,
    device_io: Vec<(Uuid, ashlar_api::DeviceIoView)>,
    operations: BTreeMap<u64, Progress>,
}

struct DeviceStatus {
    id: Uuid,
    space: DeviceSpaceView,
    failure: Option<DeviceFault>,
}

impl EngineStatus {
    /// Reads the status of the reactor's lanes among `only`, or of all its lanes.
    async fn read(engine: &dyn DynEngine, only: Option<Vec<LaneKey>>) -> Self {
        let is_full_report = only.is_none();
        let keys = only.unwrap_or_else(|| engine.lanes().open_lanes());
        let mut lanes = Vec::new();
        for key in keys {
            engine.lanes().update_lane(key).await;
            lanes.extend(LaneStatus::read(engine, key));
        }
        // A refresh visits every lane, which a report on unshared volumes does not need.
        if is_full_report || lanes.iter().flat_map(|lane| &lane.report.volumes).any(|volume| volume.may_share)
        {
            engine.refresh_shared_bytes();
        }
        let stores = engine.local_pool().map(|pool| pool.devices()).unwrap_or_default();
        let devices = stores.iter().map(|store| {
            let StoreStatus { info, used_slots: used, failure, is_gone, .. } = store.status();
            let failure = failure.map(|cause| match is_gone {
                true => DeviceFault::new(DeviceFaultKind::Missing, GONE),
                false => DeviceFault::new(DeviceFaultKind::Failed, cause),
            });
            let bytes = |slots: u32| Some(u64::from(slots) * u64::from(info.chunk_bytes));
            // The reserve for checkpoints and compaction is neither used nor free for hosts.
            let space = DeviceSpaceView {
                used_bytes: bytes(used),
                reserved_bytes: bytes((info.slots - used).saturating_sub(info.free)),
                free_bytes: bytes(info.free),
            };
            DeviceStatus { id: info.device, space, failure }
        });
        Self {
            lanes,
            devices: devices.collect(),
            device_io: engine.devices().measured_io(),
            operations: engine.progress().all(),
        }
    }
}

/// The status of an open lane.
struct LaneStatus {
    key: LaneKey,
    report: LaneReport,
    /// For each volume of `report`, the bytes that it shares, if they are known.
    shared_bytes: Vec<Option<u64>>,
    scrub: Option<ScrubView>,
    /// The bytes that lack replicas, if any segment does.
    degraded_bytes: Option<u64>,
    /// The bytes that have all replicas, but one of them on a leaving store.
    moving_bytes: u64,
    redundancy: Option<LiveRedundancy>,
    outdated_stripes: u64,
    undersized_stripes: u64,
    outage: Option<DataFault>,
}

impl LaneStatus {
    fn read(engine: &dyn DynEngine, key: LaneKey) -> Option<Self> {
        let report = engine.lanes().report(key)?;
        let lane = engine.lanes().lane(key);
        let lane = lane.as_deref();
        let scrub = lane.filter(|_| engine.is_scrub_enabled()).map(|lane| lane.scrub_progress());
        let replication = lane.map(|lane| lane.replication_status());
        let too_few = replication.filter(|it| it.writable < it.min_replicas);
        let too_few = too_few.map(|it| {
            format!("writes wait: they need {} replicas, and {} are available", it.min_replicas, it.writable)
        });
        let too_few = too_few.or_else(|| {
            let cause = "writes wait for a replica in another site, whose nodes are up but do not respond";
            replication.filter(|it| it.lacks_site).map(|_| cause.to_owned())
        });
        let unreadable = replication.map(|it| it.shards.unreadable_stripes).filter(|count| *count > 0);
        let unreadable = unreadable.map(|count| {
            format!("{count} of its stripes have too few shards. Some reads fail until their nodes or devices return")
        });
        let unreachable = replication.filter(|it| it.replicas_min == 0 && !it.absent.is_empty()).map(|_| {
            "some of its data is only on nodes that do not respond. Reads of it fail until they return"
                .to_owned()
        });
        let is_degraded = |it: &ReplicationStatus| it.degraded_segments > 0 || !it.absent.is_empty();
        Some(Self {
            key,
            shared_bytes: report.volumes.iter().map(|it| engine.shared_bytes(key, it)).collect(),
            report,
            scrub: scrub.map(|scrub| scrub_view(scrub, engine.wall_ms())),
            degraded_bytes: replication.filter(is_degraded).map(|it| it.degraded_bytes),
            moving_bytes: replication.map_or(0, |it| it.moving_bytes),
            redundancy: replication.filter(|it| !it.is_unknown).map(|it| LiveRedundancy {
                lanes: 1,
                replicas_min: it.replicas_min,
                incomplete: it.incomplete.0,
                incomplete_shards: it.shards.incomplete.0,
                has_stripes: it.shards.stripes > 0,
            }),
            outdated_stripes: replication.map_or(0, |it| it.shards.outdated_stripes),
            undersized_stripes: replication.map_or(0, |it| it.shards.undersized_stripes),
            outage: lane.and_then(outage).or(too_few.or(unreadable).or(unreachable).map(DataFault::from)),
        })
    }

    fn add_to(self, live: &mut LiveStorage, group: GroupId) {
        let lane = &self.report;
        let mut exclusive_bytes = Some(0);
        for (volume, &shared) in lane.volumes.iter().zip(&self.shared_bytes) {
            exclusive_bytes =
                exclusive_bytes.zip(shared).map(|(sum, shared)| sum + volume.stored_bytes - shared);
            add_space(&mut live.volumes, VolumeId(volume.id.0), volume_space(volume, shared, lane));
        }
        let sum = |field: fn(&VolumeReport) -> u64| lane.volumes.iter().map(field).sum::<u64>();
        let logical_bytes = sum(|volume| volume.mapped_bytes);
        let stored_bytes = sum(|volume| volume.stored_bytes);
        let deduplicated_bytes = sum(|volume| volume.deduplicated_bytes).min(logical_bytes);
        // The counters are inexact between checkpoints. Each term is capped so that they still add up.
        let compressed_bytes = stored_bytes.min(logical_bytes - deduplicated_bytes);
        let one_copy_bytes = lane.physical_bytes - lane.redundancy_bytes;
        let data_bytes = compressed_bytes.min(lane.live_bytes).min(one_copy_bytes);
        let space = SpaceView {
            logical_bytes: Some(logical_bytes),
            deduplicated_bytes: Some(deduplicated_bytes),
            stored_bytes: Some(exclusive_bytes.unwrap_or(stored_bytes)),
            // All live data that no volume holds exclusively: shared blocks, snapshots and map pages.
            shared_bytes: exclusive_bytes.map(|exclusive| lane.live_bytes.saturating_sub(exclusive)),
            compression_saved_bytes: Some(logical_bytes - deduplicated_bytes - compressed_bytes),
            clone_saved_bytes: Some(compressed_bytes - data_bytes),
            overhead_bytes: Some(one_copy_bytes - data_bytes),
            redundancy_bytes: Some(lane.redundancy_bytes),
            physical_bytes: Some(lane.physical_bytes),
            reserved_bytes: Some(sum(|volume| volume.reserved_bytes)),
        };
        add_space(&mut live.groups, group, space);
        *live.live_bytes.entry(group).or_default() += lane.live_bytes;
        live.reclaimable_bytes += lane.reclaimable_bytes;
        if !lane.scrub.corruptions.is_empty() {
            *live.corruptions.entry(group).or_default() += lane.scrub.corruptions.len() as u64;
        }
        if let Some(corruption) =
            lane.scrub.corruptions.iter().find(|it| matches!(it.other_copies, OtherCopies::Unusable))
        {
            let kind = match corruption.block {
                Some(_) => DataFaultKind::BlocksCorrupt,
                None => DataFaultKind::MetadataCorrupt,
            };
            live.unreadable.insert(group, kind.because("no intact replica is reachable"));
        }
        if let Some(scrub) = self.scrub {
            add_scrub(&mut live.scrubs, group, scrub);
        }
        if let Some(bytes) = self.degraded_bytes {
            *live.degraded.entry(group).or_default() += bytes;
        }
        if let Some(lane) = self.redundancy {
            live.redundancy.entry(group).and_modify(|total| *total = total.with(lane)).or_insert(lane);
        }
        if self.moving_bytes > 0 {
            *live.moving.entry(group).or_default() += self.moving_bytes;
        }
        if self.outdated_stripes > 0 {
            *live.outdated_stripes.entry(group).or_default() += self.outdated_stripes;
        }
        if self.undersized_stripes > 0 {
            *live.undersized_stripes.entry(group).or_default() += self.undersized_stripes;
        }
        if let Some(cause) = self.outage {
            live.unavailable.insert(group, cause);
        }
    }
}

/// Returns why an open lane cannot serve all reads and writes, if that is so.
fn outage(lane: &dyn DynLane) -> Option<DataFault> {
    match (lane.failure(), lane.lost_segments()) {
        (Some(LaneError::Corrupt(defect)), _) => Some(DataFaultKind::MetadataCorrupt.because(defect)),
        (Some(failure), _) => Some(format!("writes fail: {}", detail(&failure)).into()),
        (None, 0) => Some(lane.unreachable_segments()).filter(|count| *count > 0).map(|count| {
            format!("live data in {count} of its segments has no replica on the devices that are present")
                .into()
        }),
        (None, lost) => {
            Some(DataFaultKind::BlocksCorrupt.because(format!("{lost} of its segments have no replica left")))
        }
    }
}

fn volume_space(volume: &VolumeReport, shared_bytes: Option<u64>, lane: &LaneReport) -> SpaceView {
    let exclusive_bytes = volume.stored_bytes - shared_bytes.unwrap_or(0);
    SpaceView {
        logical_bytes: Some(volume.mapped_bytes),
        deduplicated_bytes: Some(volume.deduplicated_bytes),
        stored_bytes: Some(exclusive_bytes),
        shared_bytes,
        compression_saved_bytes: Some(
            volume.mapped_bytes.saturating_sub(volume.deduplicated_bytes + volume.stored_bytes),
        ),
        physical_bytes: shared_bytes.map(|_| with_redundancy(exclusive_bytes, lane)),
        reserved_bytes: Some(volume.reserved_bytes),
        ..SpaceView::default()
    }
}

/// Returns the device space of `bytes` of a lane's data. With stripes, that is the average over the lane.
fn with_redundancy(bytes: u64, lane: &LaneReport) -> u64 {
    if lane.shard_bytes == 0 {
        return bytes * u64::from(lane.replicas);
    }
    let one_copy_bytes = (lane.physical_bytes - lane.redundancy_bytes).max(1);
    (u128::from(bytes) * u128::from(lane.physical_bytes) / u128::from(one_copy_bytes)) as u64
}

/// Adds one lane's share to the space of `key`.
fn add_space<K: Ord>(totals: &mut BTreeMap<K, SpaceView>, key: K, part: SpaceView) {
    totals.entry(key).and_modify(|total| *total = total.plus(part)).or_insert(part);
}

/// Converts a lane's scrub progress. `now_ms` is the wall-clock time.
pub(super) fn scrub_view(scrub: ScrubProgress, now_ms: u64) -> ScrubView {
    ScrubView {
        running: scrub.running,
        done_bytes: scrub.done_bytes,
        total_bytes: scrub.total_bytes,
        last_pass_age_ms: scrub.ended_ms.map(|ended_ms| now_ms.saturating_sub(ended_ms)),
        corruptions: scrub.corruptions,
    }
}

/// Adds one lane's scrub progress to that of its group.
pub(super) fn add_scrub(groups: &mut BTreeMap<GroupId, ScrubView>, group: GroupId, lane: ScrubView) {
    groups.entry(group).and_modify(|total| *total = total.with_lane(lane)).or_insert(lane);
}
