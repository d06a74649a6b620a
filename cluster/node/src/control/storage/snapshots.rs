//! Creating, deleting, restoring and measuring the snapshots of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, SnapshotSpace};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::multi_lane::RestoreError;
use ashlar_engine::lane::{LaneError, RestorePoint};
use ashlar_env::timeout::within;
use ashlar_env::units::VolumeId;
use ashlar_state::{ApiErrorKind, ErrorCode, ErrorEffect, GroupId, Reason};

use super::dispatch::Dispatcher;
use super::error::{first_error, is_disk_error, reason};
use super::multi_lane;
use crate::data::Writer;
use crate::data::engine::snapshot_number;
use crate::data::interface::{DynEngine, DynLane};
use crate::platform::Platform;

/// How long a request waits for the writes of a group's former writers. The node's other requests wait meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The snapshot operations of [`ashlar_control::service::Storage`].
pub(super) struct Snapshots<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
}

impl<P: Platform> Snapshots<P> {
    pub fn new(env: P::Env, dispatcher: Rc<Dispatcher>, control: ControlHandle) -> Self {
        Self { env, dispatcher, control }
    }

    /// Takes a snapshot of all lanes, and returns its id. Lanes that were never written are materialized.
    pub async fn create(&self, group: GroupId) -> Result<u64, Reason> {
        if self.has_import(group) {
            // No write of a host or of an earlier session may follow the snapshot.
            self.drain_writers(group).await?;
        }
        let materialized =
            self.dispatcher.on_group(group, async |engine, lane| engine.lanes().materialize(lane.key).await);
        materialized.await?.into_iter().collect::<Result<(), _>>().map_err(reason)?;
        let number = if self.is_striped(group) {
            multi_lane::snapshot(&self.dispatcher, group)
        } else {
            let key = LaneKey(group.0);
            self.dispatcher.on_lane(key, async move |engine| {
                engine.lanes().lane(key).ok_or(LaneError::Closed)?.snapshot().await
            })
        };
        let number = number.await?.map_err(reason)?;
        super::reservations::record(&self.dispatcher, group).await;
        Ok(number.into())
    }

    /// Deletes a snapshot from the lanes that have it. Returns false if a lane has refused that.
    pub async fn delete(&self, group: GroupId, snapshot: u64) -> bool {
        let deleted = self.dispatcher.on_group(group, async move |engine, lane| {
            let Some(lane) = engine.lanes().lane(lane.key) else { return Ok(()) };
            match lane.retire_snapshot(snapshot_number(snapshot)).await {
                Err(LaneError::NoSnapshot) => Ok(()),
                result => result,
            }
        });
        let Some(error) = first_error(deleted.await) else { return true };
        tracing::warn!(group = ?LaneKey(group.0), snapshot, "cannot delete snapshot, will retry: {error}");
        false
    }

    /// Waits until the maps of a snapshot are checkpointed.
    pub async fn persist(&self, group: GroupId, snapshot: u64) -> Result<(), Reason> {
        self.on_lanes(group, async move |lane| lane.persist_snapshot(snapshot_number(snapshot)).await).await
    }

    /// Waits until a restore to `snapshot` would complete quickly.
    pub async fn prepare_restore(&self, group: GroupId, snapshot: u64) -> Result<(), Reason> {
        self.drain_writers(group).await?;
        self.on_lanes(group, async move |lane| lane.prepare_restore(snapshot_number(snapshot).into()).await)
            .await
    }

    /// Returns true if a group is importing, or a write of an import has outlived it.
    fn has_import(&self, group: GroupId) -> bool {
        let state = self.control.state();
        let claims = self.dispatcher.reactors().claims();
        state.catalog().group_by_id(group).is_some_and(|(name, _)| {
            state.imports().get(name).is_some()
                || state.catalog().volumes_of(name).any(|it| claims.imports(VolumeId(it.id.0)) > 0)
        })
    }

    /// Waits for the writes of detached hosts and of imports. One that waits for a lock, a parent or a block store
    /// would otherwise change the restored volume.
    async fn drain_writers(&self, group: GroupId) -> Result<(), Reason> {
        let state = self.control.state();
        let reactors = self.dispatcher.reactors();
        let volumes = state
            .catalog()
            .group_by_id(group)
            .into_iter()
            .flat_map(|(name, _)| state.catalog().visible_volumes_of(name));
        let drain = async {
            for volume in volumes {
                let id = VolumeId(volume.id.0);
                if state.exports().attachments(volume.id).is_empty() {
                    reactors.drain_gates(&[id]).await;
                }
                reactors.claims().add(id, Writer::Hosts).turn().await;
            }
        };
        within(&self.env, DRAIN_TIMEOUT, drain).await.ok_or_else(|| {
            let cause =
                format!("earlier writes to the group have not completed in {} s", DRAIN_TIMEOUT.as_secs());
            Reason::new(ErrorCode::WritesPending, cause).hint("see `ashlar status`, then retry")
        })
    }

    /// Restores all lanes of a group to `snapshot`, or none. With a `volume`, the others are left unchanged.
    pub async fn restore(
        &self,
        group: GroupId,
        snapshot: u64,
        volume: Option<VolumeId>,
    ) -> Result<(), Reason> {
        let point = RestorePoint { snapshot: snapshot_number(snapshot), volume };
        self.drain_writers(group).await?;
        if self.is_striped(group) {
            return self.restore_striped(group, point).await;
        }
        let restored = self.on_lanes(group, async move |lane| lane.restore(point).await).await;
        restored.map_err(|reason| match reason.kind {
            // The record of the restore may be durable although its write has failed.
            ApiErrorKind::Failed | ApiErrorKind::Unavailable => reason.effect(ErrorEffect::Unknown),
            _ => retry_deletion(reason),
        })
    }

    /// Restores a striped group. If that is interrupted, the group is reopened, which completes it.
    async fn restore_striped(&self, group: GroupId, point: RestorePoint) -> Result<(), Reason> {
        let result = multi_lane::restore(&self.dispatcher, group, point).await?;
        if let Err(error @ RestoreError::Incomplete(_)) = &result {
            tracing::error!(group = ?LaneKey(group.0), "{error}");
            self.dispatcher.abandon(group).await;
        }
        result.map_err(restore_reason)
    }

    /// Returns the space of those `snapshots` that all lanes can measure within a few seconds.
    pub async fn space(&self, group: GroupId, snapshots: BTreeSet<u64>) -> BTreeMap<u64, SnapshotSpace> {
        let lanes = self
            .dispatcher
            .on_group(group, async move |engine, lane| lane_space(engine, lane.key, &snapshots).await);
        let add = |mut sum: BTreeMap<u64, SnapshotSpace>, lane: BTreeMap<u64, SnapshotSpace>| {
            sum.retain(|snapshot, sum| {
                let Some(space) = lane.get(snapshot) else { return false };
                sum.exclusive_bytes += space.exclusive_bytes;
                sum.shared_bytes += space.shared_bytes;
                true
            });
            sum
        };
        lanes.await.unwrap_or_default().into_iter().reduce(add).unwrap_or_default()
    }

    fn is_striped(&self, group: GroupId) -> bool {
        self.dispatcher.placement().lanes(group).len() > 1
    }

    /// Runs `task` on all lanes of `group` concurrently, and returns the first error.
    async fn on_lanes(
        &self,
        group: GroupId,
        task: impl AsyncFnOnce(&dyn DynLane) -> Result<(), LaneError> + Clone + Send + 'static,
    ) -> Result<(), Reason> {
        let results = self.dispatcher.on_group(group, async move |engine, lane| {
            task(&*engine.lanes().lane(lane.key).ok_or(LaneError::Closed)?).await
        });
        results.await?.into_iter().collect::<Result<(), _>>().map_err(reason)
    }
}

async fn lane_space(
    engine: &dyn DynEngine,
    key: LaneKey,
    snapshots: &BTreeSet<u64>,
) -> BTreeMap<u64, SnapshotSpace> {
    let Some(lane) = engine.lanes().lane(key) else { return BTreeMap::new() };
    let exclusive = engine.exclusive_bytes(key, snapshots).await;
    let existing = lane.report().snapshots.into_iter().filter(|snapshot| !snapshot.deleted);
    let space = existing.filter_map(|snapshot| {
        let id = u64::from(snapshot.number);
        let exclusive_bytes = *exclusive.get(&id)?;
        let shared_bytes = snapshot.stored_bytes.saturating_sub(exclusive_bytes);
        Some((id, SnapshotSpace { exclusive_bytes, shared_bytes }))
    });
    space.collect()
}

/// Lets clients retry a restore that a lane has refused. Only the deletion of a later snapshot causes that, and it ends
/// by itself.
fn retry_deletion(reason: Reason) -> Reason {
    if reason.kind == ApiErrorKind::InUse {
        return Reason::new(ApiErrorKind::Unavailable, reason.cause).hint(reason.hint);
    }
    reason
}

fn restore_reason(error: RestoreError) -> Reason {
    let code_of = |cause| if is_disk_error(cause) { ErrorCode::DiskIoError } else { ErrorCode::Failed };
    match error {
        RestoreError::NotStarted(error) => retry_deletion(reason(error)),
        // Whether the restore has begun is unknown, and it may be repeated.
        RestoreError::Incomplete(ref cause) if cause.is_outage() => {
            Reason::new(ApiErrorKind::Unavailable, error.to_string())
                .effect(ErrorEffect::Unknown)
                .hint("see `ashlar status`, then retry")
        }
        RestoreError::Incomplete(ref cause) => Reason::new(code_of(cause), error.to_string())
            .effect(ErrorEffect::Unknown)
            .hint("see `ashlar status` for the cause; host I/O waits until the restore completes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_that_a_takeover_interrupts_may_be_retried() {
        let kind = |cause| restore_reason(RestoreError::Incomplete(cause)).into_error("restore").kind;
        assert_eq!(kind(LaneError::Closed), ApiErrorKind::Unavailable);
        assert_eq!(kind(LaneError::NoSnapshot), ApiErrorKind::Failed);
    }

    #[test]
    fn interrupted_restore_does_not_claim_that_nothing_was_changed() {
        for cause in [LaneError::Closed, LaneError::NoSnapshot] {
            assert_eq!(restore_reason(RestoreError::NotStarted(cause.clone())).effect, ErrorEffect::None);
            assert_eq!(restore_reason(RestoreError::Incomplete(cause)).effect, ErrorEffect::Unknown);
        }
    }

    #[test]
    fn restore_that_meets_the_deletion_of_a_later_snapshot_may_be_retried() {
        let refused = RestoreError::NotStarted(LaneError::InUse("snapshot 3 is being deleted".into()));
        assert_eq!(restore_reason(refused).kind, ApiErrorKind::Unavailable);
    }
}
