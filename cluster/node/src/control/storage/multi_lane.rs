//! Snapshots and restores of groups with several lanes.
//!
//! Each runs as a task on the reactor of the group's first lane. It therefore always resumes the writers that
//! it has paused, even if the caller is dropped, and a busy control reactor does not prolong the pause.

use std::time::Duration;

use ashlar_engine::ids::{LaneKey, SnapshotNumber};
use ashlar_engine::lane::multi_lane::{self, RestoreError, SnapshotLane};
use ashlar_engine::lane::{LaneError, RestorePoint};
use ashlar_env::ReactorId;
use ashlar_state::GroupId;

use super::dispatch::Dispatcher;
use crate::data::Reactors;
use crate::data::calls::Reply;
use crate::data::interface::DynLane;

/// Takes a crash-consistent snapshot of all lanes of `group`.
pub(super) fn snapshot(dispatcher: &Dispatcher, group: GroupId) -> Reply<Result<SnapshotNumber, LaneError>> {
    let parts = parts(dispatcher, group);
    dispatcher.on_engine(parts[0].reactor, async move |_| multi_lane::snapshot(&parts).await)
}

/// Restores all lanes of `group`, or none. After [`RestoreError::Incomplete`] they must be reopened.
pub(super) fn restore(
    dispatcher: &Dispatcher,
    group: GroupId,
    point: RestorePoint,
) -> Reply<Result<(), RestoreError>> {
    let parts = parts(dispatcher, group);
    dispatcher.on_engine(parts[0].reactor, async move |_| multi_lane::restore(&parts, point).await)
}

/// Completes a restore of `group` that a crash or a failure interrupted, if there is one.
pub(super) fn finish_restore(dispatcher: &Dispatcher, group: GroupId) -> Reply<Result<(), RestoreError>> {
    let parts = parts(dispatcher, group);
    dispatcher.on_engine(parts[0].reactor, async move |_| multi_lane::finish(&parts).await)
}

fn parts(dispatcher: &Dispatcher, group: GroupId) -> Vec<LaneHandle> {
    let lanes = dispatcher.placement().lanes(group);
    let part =
        |key| LaneHandle { reactors: dispatcher.reactors().clone(), reactor: dispatcher.place(key), key };
    lanes.iter().map(|lane| part(lane.key)).collect()
}

/// A lane on any reactor.
struct LaneHandle {
    reactors: Reactors,
    reactor: ReactorId,
    key: LaneKey,
}

impl LaneHandle {
    async fn call<T: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(&dyn DynLane) -> Result<T, LaneError> + Send + 'static,
    ) -> Result<T, LaneError> {
        let key = self.key;
        let reply = self.reactors.call(self.reactor, async move |reactor| {
            task(&*reactor.engine().lanes().lane(key).ok_or(LaneError::Closed)?).await
        });
        reply.await.unwrap_or_else(|stopped| Err(LaneError::Unavailable(stopped.to_string())))
    }
}

impl SnapshotLane for LaneHandle {
    async fn pause(&self, timeout: Duration) -> Result<Option<SnapshotNumber>, LaneError> {
        self.call(async move |lane| lane.pause(timeout).await).await
    }

    async fn resume(&self) {
        let resume = self.call(async |lane| {
            lane.resume().await;
            Ok(())
        });
        // This fails only if the lane is closed or its reactor has stopped, and then no writer is waiting.
        let _ = resume.await;
    }

    async fn take_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.call(async move |lane| lane.take_snapshot(number).await).await
    }

    async fn reclaim_space(&self) -> Result<(), LaneError> {
        self.call(async |lane| lane.reclaim_for_snapshot().await).await
    }

    async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.call(async move |lane| lane.delete_snapshot(number).await).await
    }

    async fn prepare_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.call(async move |lane| lane.prepare_restore(point).await).await
    }

    async fn check_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.call(async move |lane| lane.check_restore(point).await).await
    }

    async fn begin_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.call(async move |lane| lane.begin_restore(point).await).await
    }

    async fn restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.call(async move |lane| lane.restore_paused(point).await).await
    }

    async fn pending_restore(&self) -> Result<Option<RestorePoint>, LaneError> {
        self.call(async |lane| lane.pending_restore().await).await
    }
}
