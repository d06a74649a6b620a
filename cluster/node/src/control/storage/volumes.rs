//! Creating, cloning, opening, growing and deleting log-structured volumes.
//!
//! Each lane of a group holds one part of every volume. An operation that fails in one lane is undone in the
//! others.

use std::rc::Rc;

use ashlar_control::service::{LogClone, LogVolume};
use ashlar_engine::chunks::StoreError;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneError;
use ashlar_env::units::VolumeId;
use ashlar_state::{ApiErrorKind, GroupId, Reason};

use super::dispatch::Dispatcher;
use super::error::{first_error, growth_reason, reason};
use super::placement::GroupLane;
use crate::data::engine::{code_of, compression_of, snapshot_number};
use crate::data::interface::DynEngine;
use crate::data::{Part, VolumeSpec};
use crate::settings::Planted;

/// The operations on log-structured volumes.
pub(super) struct LogVolumes {
    dispatcher: Rc<Dispatcher>,
    planted: Planted,
}

impl LogVolumes {
    pub fn new(dispatcher: Rc<Dispatcher>, planted: Planted) -> Self {
        Self { dispatcher, planted }
    }

    /// Checks that the group of `new`, whose lanes are created by their first writes, has enough devices. A device that
    /// is slow at this moment counts, because nothing is written yet.
    pub async fn check_lazy(&self, new: &LogVolume) -> Result<(), Reason> {
        let class = new.class;
        let devices = self.dispatcher.on_pool(async move |pool| pool.chunks().open_devices(class)).await?;
        if devices < new.policy.width().into() { Err(reason(StoreError::NoDevice.into())) } else { Ok(()) }
    }

    /// Creates a volume, and the lanes of its group with the first one.
    pub async fn create(&self, new: LogVolume) -> Result<(), Reason> {
        let created = self.create_parts(new.clone()).await;
        if new.thick && created.as_ref().is_err_and(|reason| reason.kind == ApiErrorKind::NoSpace) {
            // The engine has reclaimed space only from the lanes on the same reactor.
            self.dispatcher.reclaim_space().await?;
            return self.create_parts(new).await;
        }
        created
    }

    async fn create_parts(&self, new: LogVolume) -> Result<(), Reason> {
        let group = new.group;
        let volume = VolumeId(new.volume.0);
        let is_thick = new.thick;
        let results =
            self.dispatcher.on_group(group, async move |engine, lane| create_part(engine, lane, &new).await);
        self.undo_if_partial(group, volume, results.await?).await?;
        if is_thick {
            super::reservations::record(&self.dispatcher, group).await;
        }
        Ok(())
    }

    /// Creates a clone within the group of its snapshot.
    pub async fn create_clone(&self, new: LogClone) -> Result<(), Reason> {
        let group = new.group;
        let to = VolumeId(new.volume.0);
        let snapshot = snapshot_number(new.origin.snapshot);
        let from = VolumeId(new.origin.volume.0);
        let results = self.dispatcher.on_group(group, async move |engine, lane| {
            let lanes = engine.lanes();
            match new.is_base {
                true => lanes.create_base(lane.key, snapshot, from, to).await.map_err(reason),
                false => lanes.clone_volume(lane.key, snapshot, from, to).await.map_err(reason),
            }
        });
        self.undo_if_partial(group, to, results.await?).await
    }

    /// Returns the first error in the lanes' `results`, after deleting the parts that other lanes created.
    async fn undo_if_partial(
        &self,
        group: GroupId,
        volume: VolumeId,
        results: Vec<Result<(), Reason>>,
    ) -> Result<(), Reason> {
        let is_created: Vec<_> = results.iter().map(Result::is_ok).collect();
        let result: Result<(), Reason> = results.into_iter().collect();
        if result.is_err() && is_created.contains(&true) && !self.planted.keep_refused_parts() {
            let deleted = self.dispatcher.on_group(group, async move |engine, lane| {
                if is_created[lane.index] {
                    engine.lanes().delete_volume(lane.key, volume).await
                } else {
                    Ok(())
                }
            });
            if let Some(error) = first_error(deleted.await) {
                tracing::error!(
                    group = ?LaneKey(group.0),
                    "cannot delete a partially created volume, will retry when the group is reopened: {error}"
                );
            }
        }
        result
    }

    /// Deletes a volume, also from the snapshots that contain it. Returns false if a lane has refused that.
    pub async fn delete(&self, group: GroupId, volume: VolumeId) -> bool {
        let deleted = self
            .dispatcher
            .on_group(group, async move |engine, lane| {
                let deleted = engine.lanes().delete_volume(lane.key, volume).await;
                engine.forget_exclusive_bytes(lane.key);
                deleted
            })
            .await;
        let Some(error) = first_error(deleted) else { return true };
        tracing::warn!(group = ?LaneKey(group.0), ?volume, "cannot delete volume, will retry: {error}");
        false
    }

    /// Serves each part of a volume on the reactor of its lane. A volume whose stored size differs from
    /// `spec` is resized if `may_resize`, and is not served otherwise.
    pub async fn open(
        &self,
        group: GroupId,
        spec: VolumeSpec,
        may_resize: bool,
    ) -> Result<Vec<Part>, String> {
        let volume = spec.id;
        let results = self.dispatcher.on_group_reactors(group, async move |reactor, lane| {
            // All parts share the volume's reservations.
            let part =
                VolumeSpec { id: lane.part_id(volume), size_bytes: lane.part_bytes(spec.size_bytes), ..spec };
            let parent = spec.parent.map(|base| reactor.parent(base, lane.stripes, lane.index));
            reactor.open_log(lane.key, volume, &part, parent, may_resize).await.map(|info| (lane.key, info))
        });
        let results = results.await?;
        let is_open: Vec<_> = results.iter().map(Result::is_ok).collect();
        let parts: Result<Vec<_>, String> = results.into_iter().collect();
        if parts.is_err() && is_open.contains(&true) {
            let closed = self.dispatcher.on_group_reactors(group, async move |reactor, lane| {
                if is_open[lane.index] {
                    reactor.close(lane.part_id(volume));
                }
            });
            let _ = closed.await;
        }
        Ok(parts?.into_iter().map(|(key, info)| (self.dispatcher.place(key), info)).collect())
    }

    /// Grows a volume to `size_bytes`, if it is smaller.
    pub async fn grow(&self, group: GroupId, volume: VolumeId, size_bytes: u64) -> Result<(), Reason> {
        let results = self
            .dispatcher
            .on_group(group, async move |engine, lane| grow_part(engine, lane, volume, size_bytes).await)
            .await?;
        let old_sizes: Vec<_> = results.iter().map(|result| *result.as_ref().ok()?).collect();
        let Some(reason) = results.into_iter().find_map(Result::err) else {
            super::reservations::record(&self.dispatcher, group).await;
            return Ok(());
        };
        // Release the space that the other lanes have reserved.
        let undone = self.dispatcher.on_group(group, async move |engine, lane| match old_sizes[lane.index] {
            Some(size_bytes) => resize_part(engine, lane.key, volume, size_bytes).await,
            None => Ok(()),
        });
        if let Some(error) = first_error(undone.await) {
            tracing::error!(
                group = ?LaneKey(group.0),
                "cannot roll back the resize of a lane, will retry when the group is reopened: {error}"
            );
        }
        Err(reason)
    }
}

async fn create_part(engine: &dyn DynEngine, lane: GroupLane, new: &LogVolume) -> Result<(), Reason> {
    let lanes = engine.lanes();
    let id = VolumeId(new.volume.0);
    let size_bytes = lane.part_bytes(new.size_bytes);
    let compression = compression_of(new.policy.compression);
    if !new.is_first && !lanes.is_open(lane.key) {
        return Err(Reason::new(ApiErrorKind::Unavailable, "its group is offline; no data was changed")
            .hint("see `ashlar status`, then retry"));
    }
    // A lane that was opened during this intent, and is still unwritten, has the volume already.
    if lanes.has_unwritten(lane.key, id, new.block_size_bytes) {
        return Ok(());
    }
    let created = if new.thick {
        lanes.create_thick_volume(lane.key, id, size_bytes, compression).await
    } else if let Some(parent) = new.parent {
        lanes.create_inherited_volume(lane.key, id, size_bytes, VolumeId(parent.0), compression).await
    } else {
        lanes.create_volume(lane.key, id, size_bytes, compression).await
    };
    lanes.set_erasure_code(lane.key, code_of(new.policy));
    created.map_err(|error| growth_reason(error, lane.stripes.parts(), 0))
}

/// Grows a lane's part of a volume to its share of `volume_bytes`. Returns the part's previous size in bytes,
/// if it was smaller.
async fn grow_part(
    engine: &dyn DynEngine,
    part: GroupLane,
    volume: VolumeId,
    volume_bytes: u64,
) -> Result<Option<u64>, Reason> {
    let size_bytes = part.part_bytes(volume_bytes);
    if let Some(old_bytes) =
        engine.lanes().resize_unwritten(part.key, volume, &|old| old.max(size_bytes)).await
    {
        return Ok((old_bytes < size_bytes).then_some(old_bytes));
    }
    let lane = engine.lanes().lane(part.key).ok_or_else(|| reason(LaneError::Closed))?;
    let number = lane.number_of(volume).ok_or_else(|| reason(LaneError::NoVolume))?;
    let found = lane.report().volumes.into_iter().find(|volume| volume.number == number);
    let old_bytes = found.map(|volume| volume.size_bytes).filter(|old| *old < size_bytes);
    if let Some(old_bytes) = old_bytes {
        let resized = lane.resize_volume(number, size_bytes).await;
        resized.map_err(|error| growth_reason(error, part.stripes.parts(), old_bytes))?;
    }
    Ok(old_bytes)
}

async fn resize_part(
    engine: &dyn DynEngine,
    key: LaneKey,
    volume: VolumeId,
    size_bytes: u64,
) -> Result<(), LaneError> {
    if engine.lanes().resize_unwritten(key, volume, &|_| size_bytes).await.is_some() {
        return Ok(());
    }
    let lane = engine.lanes().lane(key).ok_or(LaneError::Closed)?;
    lane.resize_volume(lane.number_of(volume).ok_or(LaneError::NoVolume)?, size_bytes).await
}
