//! The oldest checkpoint that a recovery may use. Segments are deleted, encoded and rebuilt according to it.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::{LaneId, SegmentId};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::log::{Coordinator, LogError, Root};

/// Commits checkpoints, and remembers the last commit.
pub(crate) struct Committer<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    /// True if the last attempt to commit a checkpoint has succeeded.
    is_committed: Cell<bool>,
    /// The log segment in which replay from the last committed checkpoint starts.
    replay_start: Cell<SegmentId>,
}

impl<E: Env, C: Chunks> Committer<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>) -> Self {
        Self { base: Rc::clone(base), is_committed: Cell::default(), replay_start: Cell::default() }
    }

    /// Commits the checkpoint at `root` as the one that recovery uses. Returns false if the coordinator has not committed
    /// it; the segments of older checkpoints must then be retained.
    ///
    /// # Errors
    /// The log has not taken the marker, or a newer writer has taken over.
    pub(crate) async fn commit_checkpoint(&self, root: Root) -> Result<bool, LaneError> {
        let log = self.base.log();
        assert!(
            (self.replay_start()..=log.position().segment).contains(&root.replay_start),
            "{root:?} starts the replay before its predecessor, or beyond the log"
        );
        self.is_committed.set(false);
        match log.commit_root(root).await {
            Ok(()) => self.note_committed(root.replay_start),
            Err(LogError::Commit(_)) if log.failure().is_none() => {}
            Err(error) => return Err(error.into()),
        }
        Ok(self.is_committed())
    }

    /// Records that a checkpoint is committed whose replay starts in segment `replay_start`.
    pub(crate) fn note_committed(&self, replay_start: SegmentId) {
        self.is_committed.set(true);
        self.replay_start.set(replay_start);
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

/// Returns the address of the last committed checkpoint of `lane`.
pub(crate) fn committed_checkpoint(coordinator: &dyn Coordinator, lane: LaneId) -> Option<Root> {
    coordinator.record(lane)?.root
}
