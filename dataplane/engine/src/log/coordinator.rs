//! The coordinator, which durably records the decisions that invalidate a replica.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, ready};
use std::pin::Pin;
use std::rc::Rc;

use crate::ids::{Epoch, LaneId, SegmentId};
use crate::segment::ReplicaSet;

/// A decision on where a segment ends, which of its replicas are valid, and where the log continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The lane.
    pub lane: LaneId,
    /// The writer's epoch.
    pub epoch: Epoch,
    /// The segment that ends.
    pub segment: SegmentId,
    /// The segment's final length, in bytes.
    pub length: u32,
    /// The replicas that are no longer valid, because they may lack acknowledged records.
    pub without: ReplicaSet,
    /// The segment in which the log continues.
    pub next: SegmentId,
    /// The replicas of the next segment.
    pub next_replica_set: ReplicaSet,
}

/// The coordinator did not commit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CommitError(pub String);

/// A durable register of decisions, one for each segment that ended with a failure. The last decision for a
/// segment is authoritative.
///
/// The coordinator also issues epochs, by an implementation-specific mechanism. Once an epoch is issued,
/// decisions of older epochs are refused, and no earlier commit becomes visible later. Otherwise a writer
/// that was superseded during its recovery could refer to a segment that its successor has deleted.
pub trait Coordinator: 'static {
    /// Commits `decision`. Completes when the commit is durable.
    ///
    /// # Errors
    /// [`CommitError`]; the decision may have been committed nevertheless.
    fn commit_seal(&self, decision: Decision) -> Pin<Box<dyn Future<Output = Result<(), CommitError>>>>;

    /// Returns the committed decision for `segment`. Recovery calls this after obtaining its epoch, when no
    /// older writer can commit.
    fn decision(&self, lane: LaneId, segment: SegmentId) -> Option<Decision>;

    /// Commits that a lane's checkpoints numbered below `sequence` are invalid on every device, because the
    /// data they refer to may now be deleted. Recovery never starts before `segment` again, so decisions for
    /// earlier segments may be dropped. Completes when the commit is durable.
    ///
    /// # Errors
    /// [`CommitError`]; the checkpoint may have been committed nevertheless.
    fn commit_checkpoint(
        &self,
        checkpoint: CheckpointMin,
    ) -> Pin<Box<dyn Future<Output = Result<(), CommitError>>>> {
        let _ = checkpoint;
        Box::pin(ready(Ok(())))
    }

    /// Commits that a previously unwritten lane now has data, so that it is not mistaken for an empty one
    /// while its devices are missing. Completes when the commit is durable.
    ///
    /// # Errors
    /// [`CommitError`]; the change may have been committed nevertheless.
    fn commit_written(&self, lane: LaneId) -> Pin<Box<dyn Future<Output = Result<(), CommitError>>>> {
        let _ = lane;
        Box::pin(ready(Ok(())))
    }

    /// Drops all state of a permanently deleted lane.
    fn forget(&self, lane: LaneId) {
        let _ = lane;
    }

    /// Returns the last value committed by `commit_checkpoint` for `lane`, if any.
    fn checkpoint(&self, lane: LaneId) -> Option<CheckpointMin> {
        let _ = lane;
        None
    }

    /// Returns whether recovery sees every chunk that still exists.
    fn inventory(&self) -> Inventory {
        Inventory::Partial
    }
}

/// Whether the stores list every chunk that still exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Inventory {
    /// Every device is present or was declared lost by an operator. An absent chunk is lost.
    #[default]
    Complete,
    /// Every device is present, but some slot headers cannot be read. Lanes open and serve what they can
    /// read. An absent chunk may reappear, so nothing that refers to it is dropped.
    UnidentifiedSlots,
    /// Devices are missing. A lane opens only if it can read all of its data.
    Partial,
}

/// The oldest valid checkpoint of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointMin {
    /// The lane.
    pub lane: LaneId,
    /// The writer's epoch. The next writer must use a higher one.
    pub epoch: Epoch,
    /// The checkpoint's number.
    pub sequence: u64,
    /// The log segment at which recovery from this checkpoint starts.
    pub segment: SegmentId,
}

/// An in-memory coordinator for tests and for unreplicated lanes, which never need a decision. Clones share
/// state.
#[derive(Clone, Default)]
pub struct LocalCoordinator {
    decisions: Rc<RefCell<Vec<Decision>>>,
    checkpoints: Rc<RefCell<BTreeMap<LaneId, CheckpointMin>>>,
    epochs: Rc<RefCell<BTreeMap<LaneId, Epoch>>>,
    inventory: Rc<Cell<Inventory>>,
}

impl LocalCoordinator {
    /// Creates a coordinator preloaded with the commits of another one.
    #[must_use]
    pub fn with_commits(decisions: Vec<Decision>, checkpoints: Vec<CheckpointMin>) -> Self {
        let known = Self::default();
        *known.decisions.borrow_mut() = decisions;
        *known.checkpoints.borrow_mut() = checkpoints.into_iter().map(|known| (known.lane, known)).collect();
        known
    }

    /// Refuses further commits from writers of `lane` with an epoch below `epoch`.
    pub fn advance_epoch(&self, lane: LaneId, epoch: Epoch) {
        let mut epochs = self.epochs.borrow_mut();
        let current = epochs.entry(lane).or_insert(epoch);
        *current = epoch.max(*current);
    }

    /// Admits a commit by the writer of `lane` with `epoch`, unless a newer writer has taken over.
    fn admit(&self, lane: LaneId, epoch: Epoch) -> Result<(), CommitError> {
        self.advance_epoch(lane, epoch);
        let current = self.epochs.borrow()[&lane];
        if epoch < current { Err(CommitError(format!("superseded by epoch {}", current.0))) } else { Ok(()) }
    }

    /// Sets the answer of [`Coordinator::inventory`], which is [`Inventory::Complete`] by default.
    pub fn set_inventory(&self, inventory: Inventory) {
        self.inventory.set(inventory);
    }

    /// Returns all decisions, in commit order.
    #[must_use]
    pub fn decisions(&self) -> Vec<Decision> {
        self.decisions.borrow().clone()
    }
}

impl Coordinator for LocalCoordinator {
    fn commit_seal(&self, decision: Decision) -> Pin<Box<dyn Future<Output = Result<(), CommitError>>>> {
        let admitted = self.admit(decision.lane, decision.epoch);
        if admitted.is_ok() {
            self.decisions.borrow_mut().push(decision);
        }
        Box::pin(ready(admitted))
    }

    fn decision(&self, lane: LaneId, segment: SegmentId) -> Option<Decision> {
        let decisions = self.decisions.borrow();
        decisions.iter().rev().find(|d| d.lane == lane && d.segment == segment).copied()
    }
    fn commit_checkpoint(
        &self,
        checkpoint: CheckpointMin,
    ) -> Pin<Box<dyn Future<Output = Result<(), CommitError>>>> {
        if let Err(error) = self.admit(checkpoint.lane, checkpoint.epoch) {
            return Box::pin(ready(Err(error)));
        }
        self.checkpoints.borrow_mut().insert(checkpoint.lane, checkpoint);
        let is_needed =
            |decision: &Decision| decision.lane != checkpoint.lane || decision.segment >= checkpoint.segment;
        self.decisions.borrow_mut().retain(is_needed);
        Box::pin(ready(Ok(())))
    }

    fn forget(&self, lane: LaneId) {
        self.decisions.borrow_mut().retain(|decision| decision.lane != lane);
        self.checkpoints.borrow_mut().remove(&lane);
        self.epochs.borrow_mut().remove(&lane);
    }

    fn checkpoint(&self, lane: LaneId) -> Option<CheckpointMin> {
        let known = self.checkpoints.borrow().get(&lane).copied()?;
        let current = self.epochs.borrow().get(&lane).copied();
        Some(CheckpointMin { epoch: current.unwrap_or(known.epoch), ..known })
    }

    fn inventory(&self) -> Inventory {
        self.inventory.get()
    }
}
