//! Atomic operations across the lanes of a volume group. Each lane has its own log, yet the result must be
//! crash-consistent: no lane may contain a write that followed one missing from another lane.
//!
//! A *snapshot* has the same number in all lanes. Their writers are paused while it is taken, so it contains
//! every write that completed before and none that started after. After a crash, a snapshot may exist in only
//! some lanes. It was never acknowledged, and the owner of the snapshot list deletes it.
//!
//! A *restore* takes effect in all lanes or in none:
//!
//! | Crash | State at recovery |
//! |---|---|
//! | before the first lane logs the intent | nothing has changed |
//! | after that, with any lanes restored | the intent is found, and all lanes are restored ([`finish`]) |
//! | after the first lane, which goes last, is restored | all lanes are restored |
//!
//! Writers stay paused until all lanes are restored, so restoring a lane twice is harmless.

use std::future::Future;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::join::join;

use crate::chunks::Chunks;
use crate::ids::SnapshotNumber;
use crate::lane::snapshot::restore::RESTORE_ATTEMPTS_MAX;
use crate::lane::{Lane, LaneError, RestorePoint};

/// The time for which the first attempt to pause a lane waits for its writes in flight.
const DRAIN_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// A lane of a group, on this reactor or another.
pub trait SnapshotLane {
    /// Blocks new writes until [`Self::resume`] and drains those in flight. Returns the lowest available
    /// snapshot number, or `None` without blocking further writes if the drain takes longer than `timeout`.
    fn pause(&self, timeout: Duration) -> impl Future<Output = Result<Option<SnapshotNumber>, LaneError>>;

    /// Resumes writes.
    fn resume(&self) -> impl Future<Output = ()>;

    /// Takes snapshot `number` of a paused lane.
    fn take_snapshot(&self, number: SnapshotNumber) -> impl Future<Output = Result<(), LaneError>>;

    /// Reclaims space for a snapshot that was refused for lack of it. Writes continue.
    fn reclaim_space(&self) -> impl Future<Output = Result<(), LaneError>>;

    /// Deletes a snapshot.
    fn delete_snapshot(&self, number: SnapshotNumber) -> impl Future<Output = Result<(), LaneError>>;

    /// Prepares the lane so that a restore to `point` completes quickly.
    fn prepare_restore(&self, point: RestorePoint) -> impl Future<Output = Result<(), LaneError>>;

    /// Checks that a paused lane can be restored to `point`.
    fn check_restore(&self, point: RestorePoint) -> impl Future<Output = Result<(), LaneError>>;

    /// Logs the intent to restore all lanes to `point`. Called on the first lane, while it is paused.
    fn begin_restore(&self, point: RestorePoint) -> impl Future<Output = Result<(), LaneError>>;

    /// Restores a paused lane to `point`.
    fn restore(&self, point: RestorePoint) -> impl Future<Output = Result<(), LaneError>>;

    /// Returns the point of an unfinished group restore, if there is one. Called on the first lane.
    fn pending_restore(&self) -> impl Future<Output = Result<Option<RestorePoint>, LaneError>>;
}

/// Why a group restore failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// Nothing has changed, and writes continue.
    #[error("{0}")]
    NotStarted(LaneError),
    /// Some lanes may be restored, and all are paused. Close and reopen them, then call [`finish`].
    #[error("the restore was interrupted: {0}; it resumes when the group is reopened")]
    Incomplete(LaneError),
}

/// Runs `act` on all lanes concurrently and waits for all of them. Returns the first error in lane order.
async fn all<'a, M, F, T>(lanes: &'a [M], act: impl Fn(&'a M) -> F) -> Result<Vec<T>, LaneError>
where
    F: Future<Output = Result<T, LaneError>>,
{
    join(lanes.iter().map(act)).await.into_iter().collect()
}

/// Pauses all lanes or none. Returns the lowest snapshot number that is available in all of them.
///
/// A lane that waits for a hung device must not hold back the writes of the others, which may have to wait for
/// that device themselves afterwards. The timeout grows, so that slow lanes are paused eventually.
async fn pause<M: SnapshotLane>(lanes: &[M]) -> Result<SnapshotNumber, LaneError> {
    let mut timeout = DRAIN_TIMEOUT_MIN;
    loop {
        if let Some(number) = try_pause(lanes, timeout).await? {
            return Ok(number);
        }
        timeout += timeout / 8;
    }
}

async fn try_pause<M: SnapshotLane>(
    lanes: &[M],
    timeout: Duration,
) -> Result<Option<SnapshotNumber>, LaneError> {
    // Pause sequentially, so that a failure leaves a known set of lanes to resume.
    let mut number = SnapshotNumber::NONE;
    for (at, lane) in lanes.iter().enumerate() {
        match lane.pause(timeout).await {
            Ok(Some(next)) => number = number.max(next),
            not_paused => {
                resume(&lanes[..at]).await;
                return not_paused;
            }
        }
    }
    Ok(Some(number))
}

async fn resume<M: SnapshotLane>(lanes: &[M]) {
    for lane in lanes {
        lane.resume().await;
    }
}

/// Takes a crash-consistent snapshot of all lanes, and returns its number.
///
/// # Errors
/// The error of the first lane that failed. No snapshot exists then.
pub async fn snapshot<M: SnapshotLane>(lanes: &[M]) -> Result<SnapshotNumber, LaneError> {
    match try_snapshot(lanes).await {
        Err(LaneError::ReservationRefused { .. }) => {
            all(lanes, M::reclaim_space).await?;
            try_snapshot(lanes).await
        }
        result => result,
    }
}

async fn try_snapshot<M: SnapshotLane>(lanes: &[M]) -> Result<SnapshotNumber, LaneError> {
    let number = pause(lanes).await?;
    let taken = all(lanes, |lane| lane.take_snapshot(number)).await;
    resume(lanes).await;
    if taken.is_err() {
        // Ignore errors: a lane may not have the snapshot, and a failed lane is cleaned up at the next
        // startup.
        let _ = all(lanes, |lane| lane.delete_snapshot(number)).await;
    }
    taken.map(|_| number)
}

/// Restores all lanes to `point`.
///
/// # Errors
/// [`RestoreError`], which says whether any lane may have changed.
pub async fn restore<M: SnapshotLane>(lanes: &[M], point: RestorePoint) -> Result<(), RestoreError> {
    for attempt in 1.. {
        all(lanes, |lane| lane.prepare_restore(point)).await.map_err(RestoreError::NotStarted)?;
        pause(lanes).await.map_err(RestoreError::NotStarted)?;
        let Err(error) = all(lanes, |lane| lane.check_restore(point)).await else { break };
        resume(lanes).await;
        if attempt == RESTORE_ATTEMPTS_MAX || !matches!(error, LaneError::InUse(_)) {
            return Err(RestoreError::NotStarted(error));
        }
    }
    restore_paused(lanes, point).await.map_err(RestoreError::Incomplete)?;
    resume(lanes).await;
    Ok(())
}

async fn restore_paused<M: SnapshotLane>(lanes: &[M], point: RestorePoint) -> Result<(), LaneError> {
    let (first, others) = lanes.split_first().expect("a group has lanes");
    // The intent may be durable even if this fails.
    first.begin_restore(point).await?;
    all(others, |lane| lane.restore(point)).await?;
    first.restore(point).await
}

/// Completes a restore that was in progress when the lanes were closed. Must run before any write.
///
/// # Errors
/// As for [`restore`].
pub async fn finish<M: SnapshotLane>(lanes: &[M]) -> Result<(), RestoreError> {
    let first = lanes.first().expect("a group has lanes");
    match first.pending_restore().await.map_err(RestoreError::Incomplete)? {
        None => Ok(()),
        Some(point) => restore(lanes, point).await,
    }
}

impl<E: Env, C: Chunks> SnapshotLane for Lane<E, C> {
    async fn pause(&self, timeout: Duration) -> Result<Option<SnapshotNumber>, LaneError> {
        self.0.snapshots.pause(timeout).await
    }

    async fn resume(&self) {
        self.0.snapshots.resume();
    }

    async fn take_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.0.snapshots.take_snapshot(number).await
    }

    async fn reclaim_space(&self) -> Result<(), LaneError> {
        self.0.snapshots.reclaim_space_for_snapshot().await
    }

    async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.0.snapshots.delete_snapshot(number).await
    }

    async fn prepare_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.0.snapshots.prepare_restore(point).await
    }

    async fn check_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.0.snapshots.check_restore(point)
    }

    async fn begin_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.0.snapshots.begin_restore(point).await
    }

    async fn restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.0.snapshots.restore_locked(point).await
    }

    async fn pending_restore(&self) -> Result<Option<RestorePoint>, LaneError> {
        Ok(self.0.snapshots.pending_restore())
    }
}
