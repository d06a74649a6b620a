//! The oldest checkpoint that a recovery may use. Segments are deleted, encoded and rebuilt according to it.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::{Chunks, StoreError};
use crate::ids::{LaneId, SegmentId};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::log::{CheckpointMin, Coordinator};

/// Commits checkpoints, and remembers the last commit.
pub(crate) struct Committer<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    /// Commits the decision that recovery may no longer use an older checkpoint.
    coordinator: Rc<dyn Coordinator>,
    /// The sequence number of the last checkpoint whose commit was attempted.
    committed: Cell<Option<u64>>,
    /// True if that commit succeeded.
    is_committed: Cell<bool>,
    /// The log segment in which replay from the last committed checkpoint starts.
    replay_start: Cell<SegmentId>,
}

impl<E: Env, C: Chunks> Committer<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>, coordinator: Rc<dyn Coordinator>) -> Self {
        Self {
            base: Rc::clone(base),
            coordinator,
            committed: Cell::default(),
            is_committed: Cell::default(),
            replay_start: Cell::default(),
        }
    }

    /// Commits checkpoint `sequence` as the oldest that recovery may use. `replay_start` is the log segment
    /// in which replay starts. Returns false if the commit failed; the segments of older checkpoints must
    /// then be retained.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub(crate) async fn commit_checkpoint(
        &self,
        sequence: u64,
        replay_start: SegmentId,
    ) -> Result<bool, LaneError> {
        let coordinator = &self.coordinator;
        let previous = self.committed.replace(Some(sequence));
        assert!(previous < Some(sequence), "checkpoint {sequence} is committed after {previous:?}");
        self.is_committed.set(false);
        let checkpoint =
            CheckpointMin { lane: self.base.id, epoch: self.base.epoch, sequence, segment: replay_start };
        if coordinator.commit_checkpoint(checkpoint).await.is_err() {
            return match coordinator.newest_epoch(self.base.id) {
                Some(newer) if newer > self.base.epoch => Err(StoreError::Fenced { fence: newer.0 }.into()),
                _ => Ok(false),
            };
        }
        self.is_committed.set(true);
        self.replay_start.set(replay_start);
        Ok(true)
    }

    /// Returns true if the last attempt to commit a checkpoint has succeeded.
    pub(crate) fn is_committed(&self) -> bool {
        self.is_committed.get()
    }

    /// Returns the oldest log segment that a recovery may replay.
    pub(crate) fn replay_start(&self) -> SegmentId {
        self.replay_start.get()
    }
}

pub(crate) fn commit_failed() -> LaneError {
    LaneError::Unavailable("the control state cannot be written".into())
}

/// Returns the last committed checkpoint of `lane`. A coordinator that holds only decisions reports number 0.
pub(crate) fn committed_checkpoint(coordinator: &dyn Coordinator, lane: LaneId) -> Option<CheckpointMin> {
    coordinator.checkpoint(lane).filter(|committed| committed.sequence > 0)
}
