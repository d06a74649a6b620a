//! What is done to all lanes of a volume group at one moment: they have a log each, and no write may be seen in one of them
//! that was made after another that is missing in the next.
//!
//! A *snapshot* has one number in all lanes. Writers of all of them wait while it is cut, so that each write is in it that
//! completed before, and none that began after. After a crash some lanes may have one that others have not; nobody was told of it,
//! and whoever knows which snapshots there are deletes it.
//!
//! A *restore* is made in all lanes or in none:
//!
//! | Crash | What a start finds |
//! |---|---|
//! | before the first lane has logged that all are being restored | nothing has changed |
//! | after that, whichever lanes are restored | the first lane says so: all are restored, again or for the first time ([`finish`]) |
//! | after the first lane, which is the last one, is restored | all are |
//!
//! Nobody writes until all are, so restoring one twice changes nothing.

use std::future::Future;

use ashlar_env::Env;
use ashlar_env::join::join;

use crate::chunks::Chunks;

use super::control::Control;
use super::core::SnapshotNumber;
use super::{Lane, LaneError};

/// One of the lanes of a group, on this reactor or another.
pub trait Member {
    /// Makes writers wait, and waits for those that do not. They go on with [`Self::resume`]. The lowest number that a snapshot can
    /// have.
    fn pause(&self) -> impl Future<Output = Result<SnapshotNumber, LaneError>>;

    /// Lets writers go on.
    fn resume(&self) -> impl Future<Output = ()>;

    /// Cuts snapshot `number` of a lane that is paused.
    fn cut(&self, number: SnapshotNumber) -> impl Future<Output = Result<(), LaneError>>;

    /// Makes space for a snapshot that was refused for want of it, while writers go on.
    fn make_space(&self) -> impl Future<Output = Result<(), LaneError>>;

    /// Deletes a snapshot.
    fn delete_snapshot(&self, number: SnapshotNumber) -> impl Future<Output = Result<(), LaneError>>;

    /// Sees to it that the lane can be restored to snapshot `number` at once.
    fn settle(&self, number: SnapshotNumber) -> impl Future<Output = Result<(), LaneError>>;

    /// Whether a paused lane can be restored to snapshot `number`.
    fn may_restore(&self, number: SnapshotNumber) -> impl Future<Output = Result<(), LaneError>>;

    /// Says in a paused lane, the first, that all are being restored.
    fn begin_restore(&self) -> impl Future<Output = Result<(), LaneError>>;

    /// Restores a paused lane.
    fn restore(&self, number: SnapshotNumber) -> impl Future<Output = Result<(), LaneError>>;

    /// The snapshot to which all are being restored, if they are; asked of the first.
    fn restoring(&self) -> impl Future<Output = Result<Option<SnapshotNumber>, LaneError>>;
}

/// Why lanes were not restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unrestored {
    /// nothing has changed, and writers go on
    #[error("{0}")]
    Untouched(LaneError),
    /// some lanes may be restored. All are paused: they are to be closed, opened and finished
    #[error("restoring was begun and did not end: {0}; it goes on when the group can be opened again")]
    Halfway(LaneError),
}

/// Does the same to all lanes at once. The first lane's failure, once all have ended.
async fn all<'a, M, F, T>(lanes: &'a [M], act: impl Fn(&'a M) -> F) -> Result<Vec<T>, LaneError>
where
    F: Future<Output = Result<T, LaneError>>,
{
    join(lanes.iter().map(act)).await.into_iter().collect()
}

/// Pauses all lanes, or none. The lowest number that a snapshot of all can have.
async fn pause<M: Member>(lanes: &[M]) -> Result<SnapshotNumber, LaneError> {
    // One after the other, so that it is known which are.
    let mut number = 0;
    for (at, lane) in lanes.iter().enumerate() {
        match lane.pause().await {
            Ok(next) => number = number.max(next),
            Err(error) => {
                resume(&lanes[..at]).await;
                return Err(error);
            }
        }
    }
    Ok(number)
}

async fn resume<M: Member>(lanes: &[M]) {
    for lane in lanes {
        lane.resume().await;
    }
}

/// Cuts a snapshot of all lanes at one moment. Its number.
///
/// # Errors
/// The first lane's that could not; there is no snapshot then.
pub async fn snapshot<M: Member>(lanes: &[M]) -> Result<SnapshotNumber, LaneError> {
    match try_snapshot(lanes).await {
        Err(LaneError::Unreserved { .. }) => {
            all(lanes, M::make_space).await?;
            try_snapshot(lanes).await
        }
        made => made,
    }
}

async fn try_snapshot<M: Member>(lanes: &[M]) -> Result<SnapshotNumber, LaneError> {
    let number = pause(lanes).await?;
    let cut = all(lanes, |lane| lane.cut(number)).await;
    resume(lanes).await;
    if cut.is_err() {
        // One that has none says so, and one that failed is told again at the next start.
        let _ = all(lanes, |lane| lane.delete_snapshot(number)).await;
    }
    cut.map(|_| number)
}

/// Restores all lanes to snapshot `number`, the latest.
///
/// # Errors
/// [`Unrestored`]
pub async fn restore<M: Member>(lanes: &[M], number: SnapshotNumber) -> Result<(), Unrestored> {
    all(lanes, |lane| lane.settle(number)).await.map_err(Unrestored::Untouched)?;
    pause(lanes).await.map_err(Unrestored::Untouched)?;
    if let Err(error) = all(lanes, |lane| lane.may_restore(number)).await {
        resume(lanes).await;
        return Err(Unrestored::Untouched(error));
    }
    restore_paused(lanes, number).await.map_err(Unrestored::Halfway)?;
    resume(lanes).await;
    Ok(())
}

async fn restore_paused<M: Member>(lanes: &[M], number: SnapshotNumber) -> Result<(), LaneError> {
    let (first, others) = lanes.split_first().expect("a group has lanes");
    // Where this fails it may be known all the same.
    first.begin_restore().await?;
    all(others, |lane| lane.restore(number)).await?;
    first.restore(number).await
}

/// Ends a restore that was under way when the lanes were closed. Before anybody writes.
///
/// # Errors
/// As [`restore`].
pub async fn finish<M: Member>(lanes: &[M]) -> Result<(), Unrestored> {
    let first = lanes.first().expect("a group has lanes");
    match first.restoring().await.map_err(Unrestored::Halfway)? {
        None => Ok(()),
        Some(number) => restore(lanes, number).await,
    }
}

impl<E: Env, C: Chunks> Member for Lane<E, C> {
    async fn pause(&self) -> Result<SnapshotNumber, LaneError> {
        self.0.check()?;
        self.0.gate.close().await.stay();
        Ok(self.next_snapshot())
    }

    async fn resume(&self) {
        self.0.gate.reopen();
    }

    async fn cut(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        Self::cut(self, number).await
    }

    async fn make_space(&self) -> Result<(), LaneError> {
        self.make_space_for_cut().await
    }

    async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        Self::delete_snapshot(self, number).await
    }

    async fn settle(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.prepare_restore(number).await
    }

    async fn may_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        Self::may_restore(self, number)
    }

    async fn begin_restore(&self) -> Result<(), LaneError> {
        self.0.log_control_inside(Control::Restoring).await
    }

    async fn restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.restore_inside(number).await
    }

    async fn restoring(&self) -> Result<Option<SnapshotNumber>, LaneError> {
        let core = self.0.core();
        let there = core.snapshots.iter().rev().filter(|(_, snapshot)| !snapshot.is_deleted());
        let latest = there.map(|(number, _)| *number).next();
        Ok(latest.filter(|_| core.restoring))
    }
}
