//! Who decides that a replica no longer counts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, ready};
use std::pin::Pin;
use std::rc::Rc;

use crate::ids::{Epoch, LaneId, SegmentId};
use crate::segment::ShardSet;

/// That a segment ends, on which replicas, and where the log continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The lane.
    pub lane: LaneId,
    /// The writer's epoch.
    pub epoch: Epoch,
    /// The segment that ends.
    pub segment: SegmentId,
    /// At which byte.
    pub length: u32,
    /// The replicas that do not count any more: they may lack acknowledged records.
    pub without: ShardSet,
    /// The segment in which the log continues.
    pub next: SegmentId,
    /// The replicas of the next segment.
    pub next_shards: ShardSet,
}

/// The coordinator did not commit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refused(pub String);

/// A durable register of decisions, one for each segment that ended with a failure. Of one segment the last decision
/// counts.
///
/// Epochs are taken from it, too, in whatever way it has: once an epoch is taken, decisions of older ones are refused, and
/// none that was not refused appears any more. Otherwise a writer that was overtaken in the middle of its recovery could
/// name a segment that its successor has deleted.
pub trait Coordinator: 'static {
    /// Commits `decision`. Ready when it survives any crash.
    ///
    /// # Errors
    /// [`Refused`]: it may have been committed all the same.
    fn commit_seal(&self, decision: Decision) -> Pin<Box<dyn Future<Output = Result<(), Refused>>>>;

    /// What was committed for a segment. A recovery asks after it has got its epoch, so that no older writer commits
    /// any more.
    fn decision(&self, lane: LaneId, segment: SegmentId) -> Option<Decision>;

    /// Commits that checkpoints of a lane before number `sequence` do not count any more, whatever device one turns up on:
    /// what they need may be gone from now on. Recovery never begins before `segment` again, so decisions of segments
    /// before it may be forgotten. Ready when it survives any crash.
    ///
    /// # Errors
    /// [`Refused`]: it may have been committed all the same.
    fn commit_checkpoint(
        &self,
        checkpoint: CheckpointMin,
    ) -> Pin<Box<dyn Future<Output = Result<(), Refused>>>> {
        let _ = checkpoint;
        Box::pin(ready(Ok(())))
    }

    /// Commits that a lane which was never written has data from now on, so that it is not taken for an empty
    /// one while its devices are missing. Ready when the commit is durable.
    ///
    /// # Errors
    /// [`Refused`]: it may have been committed all the same.
    fn commit_written(&self, lane: LaneId) -> Pin<Box<dyn Future<Output = Result<(), Refused>>>> {
        let _ = lane;
        Box::pin(ready(Ok(())))
    }

    /// The lane is gone for good: nothing of it is asked for again.
    fn forget(&self, lane: LaneId) {
        let _ = lane;
    }

    /// The last that was committed so, if any was.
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

/// The first checkpoint of a lane that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointMin {
    /// The lane.
    pub lane: LaneId,
    /// The writer's epoch: the next writer's is above it.
    pub epoch: Epoch,
    /// The checkpoint's number.
    pub sequence: u64,
    /// The segment of the log at which recovery from it begins.
    pub segment: SegmentId,
}

/// A coordinator in memory, for one replica (which never needs a decision) and for tests. Cloning shares it.
#[derive(Clone, Default)]
pub struct LocalCoordinator {
    decisions: Rc<RefCell<Vec<Decision>>>,
    checkpoints: Rc<RefCell<BTreeMap<LaneId, CheckpointMin>>>,
    epochs: Rc<RefCell<BTreeMap<LaneId, Epoch>>>,
    inventory: Rc<Cell<Inventory>>,
}

impl LocalCoordinator {
    /// One that knows what was committed to another.
    #[must_use]
    pub fn knowing(decisions: Vec<Decision>, checkpoints: Vec<CheckpointMin>) -> Self {
        let known = Self::default();
        *known.decisions.borrow_mut() = decisions;
        *known.checkpoints.borrow_mut() = checkpoints.into_iter().map(|known| (known.lane, known)).collect();
        known
    }

    /// From now on refuses what writers of `lane` with an epoch below `epoch` commit.
    pub fn take(&self, lane: LaneId, epoch: Epoch) {
        let mut epochs = self.epochs.borrow_mut();
        let taken = epochs.entry(lane).or_insert(epoch);
        *taken = epoch.max(*taken);
    }

    /// Lets the writer of `lane` with `epoch` commit something, unless another has taken over.
    fn admit(&self, lane: LaneId, epoch: Epoch) -> Result<(), Refused> {
        self.take(lane, epoch);
        let taken = self.epochs.borrow()[&lane];
        if epoch < taken { Err(Refused(format!("epoch {} has taken over", taken.0))) } else { Ok(()) }
    }

    /// Sets the answer of [`Coordinator::inventory`], which is [`Inventory::Complete`] by default.
    pub fn set_inventory(&self, inventory: Inventory) {
        self.inventory.set(inventory);
    }

    /// All decisions, in the order of their commits.
    #[must_use]
    pub fn decisions(&self) -> Vec<Decision> {
        self.decisions.borrow().clone()
    }
}

impl Coordinator for LocalCoordinator {
    fn commit_seal(&self, decision: Decision) -> Pin<Box<dyn Future<Output = Result<(), Refused>>>> {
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
    ) -> Pin<Box<dyn Future<Output = Result<(), Refused>>>> {
        if let Err(refused) = self.admit(checkpoint.lane, checkpoint.epoch) {
            return Box::pin(ready(Err(refused)));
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
        let taken = self.epochs.borrow().get(&lane).copied();
        Some(CheckpointMin { epoch: taken.unwrap_or(known.epoch), ..known })
    }

    fn inventory(&self) -> Inventory {
        self.inventory.get()
    }
}
