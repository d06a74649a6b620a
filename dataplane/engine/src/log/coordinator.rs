//! The coordinator, which issues epochs and durably stores the record of each lane.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, ready};
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::units::VolumeId;

use super::Planted;
use crate::chunks::StoreError;
use crate::encryption::XtsKey;
use crate::format::lane_record::LaneRecord;
use crate::ids::{Epoch, LaneId, LaneKey, SegmentId, SnapshotNumber, StoreSet};
use crate::layout::Layout;
use crate::segment::{Cut, FenceBug, Fencing, Sites, Unseen, UnseenStore};

/// What a lane knows about its stores when it asks for a spare.
#[derive(Clone, Copy, Debug)]
pub struct SpareRequest {
    /// The stores that work. The spare must be in another failure domain than each of them.
    pub working: StoreSet,
    /// The stores that do not respond, or return errors.
    pub failed: StoreSet,
    /// The spares that respond, but have no space.
    pub full: StoreSet,
    /// For how long the lane has waited for the `failed` stores.
    pub waited: Duration,
}

/// The answer of the coordinator to a lane that asks for a spare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpareAnswer {
    /// [`Coordinator::layout`] now has a spare that suits the lane's working stores.
    Granted,
    /// The lane should ask again, unless its stores return.
    Later,
    /// No node can be a spare.
    Unavailable,
}

/// Why the record that a coordinator has for a lane cannot be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// It may have lost later records.
    Outdated {
        /// The number of replicas that have every acknowledged write.
        min_replicas: usize,
        /// The stores that have lost chunks since, and thus prove nothing.
        lost: StoreSet,
    },
    /// An operator has accepted whatever these stores have. They must all respond.
    Salvaged(StoreSet),
}

/// Volumes and snapshots of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Objects {
    /// The volumes.
    pub volumes: BTreeSet<VolumeId>,
    /// The snapshots.
    pub snapshots: BTreeSet<SnapshotNumber>,
}

/// The coordinator did not commit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CommitError(pub String);

/// Background work that changes the form in which a lane stores its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// Replaces replicas by stripes.
    Encode,
    /// Replaces stripes with an outdated code by replicas.
    Dissolve,
}

/// The future of a request to a [`Coordinator`].
pub type Commit<T> = Pin<Box<dyn Future<Output = Result<T, CommitError>>>>;

/// A durable register with one [`LaneRecord`] per lane.
///
/// Once an epoch has been issued or has committed, commits of older epochs are refused, and no earlier commit
/// becomes visible later. Otherwise a writer that was superseded during its recovery could refer to a segment
/// that its successor has deleted.
pub trait Coordinator: 'static {
    /// Durably issues an epoch for `lane` that exceeds `above` and all epochs issued before.
    ///
    /// # Errors
    /// [`CommitError`] if the caller does not own the lane, or the commit failed.
    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch>;

    /// Durably reserves segment numbers for the writer with the issued `epoch`. The range starts at `first`
    /// or above, and after all ranges reserved before.
    ///
    /// # Errors
    /// [`CommitError`]; the numbers may have been reserved nevertheless.
    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>>;

    /// Returns the highest epoch of `lane` that is known to have been issued or to have committed.
    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch>;

    /// Durably replaces the record of `lane`, unless that has the same or a higher version already. A request that is
    /// repeated or overtaken within its epoch thus succeeds, and changes nothing.
    ///
    /// # Errors
    /// [`CommitError`]; the record may have been committed nevertheless.
    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()>;

    /// Returns the committed record of `lane`. A takeover calls this after obtaining its epoch, when no older writer
    /// can commit.
    fn record(&self, lane: LaneId) -> Option<LaneRecord>;

    /// Returns false if `conversion` must leave the remaining space to hosts. A lane cannot tell by itself, because it does
    /// not see the garbage of other lanes.
    fn has_space_for(&self, _lane: LaneId, _conversion: Conversion) -> Pin<Box<dyn Future<Output = bool>>> {
        Box::pin(ready(true))
    }

    /// Durably records the space reservation of the writer with `epoch`: the number of chunks in each store, by its number.
    /// A node that restarts takes the reservation from that record. Returns true if a store has less than was recorded before.
    ///
    /// # Errors
    /// [`CommitError`]; the reservation may have been recorded nevertheless.
    fn record_reservation(&self, lane: LaneId, epoch: Epoch, chunks: BTreeMap<u8, u32>) -> Commit<bool> {
        let _ = (lane, epoch, chunks);
        Box::pin(ready(Ok(false)))
    }

    /// Commits that a previously unwritten lane now has data, so that it is not mistaken for an empty one
    /// while its devices are missing. Completes when the commit is durable.
    ///
    /// # Errors
    /// [`CommitError`]; the change may have been committed nevertheless.
    fn commit_written(&self, lane: LaneId) -> Commit<()> {
        let _ = lane;
        Box::pin(ready(Ok(())))
    }

    /// Returns the volumes and snapshots without which `lane` must not be opened. The creation of each was
    /// acknowledged by the lane, and its deletion has not been requested.
    fn required_objects(&self, lane: LaneId) -> Objects {
        let _ = lane;
        Objects::default()
    }

    /// Returns why the record of `lane` must be taken from its stores, if it must.
    fn doubt(&self, lane: LaneId) -> Option<Doubt> {
        let _ = lane;
        None
    }

    /// Durably ends the [`Doubt`] about `lane`. The writer with `epoch` has committed a record, or has found that the lane
    /// was never written.
    ///
    /// # Errors
    /// [`CommitError`]; the change may have been committed nevertheless.
    fn end_doubt(&self, lane: LaneId, epoch: Epoch) -> Commit<()> {
        let _ = (lane, epoch);
        Box::pin(ready(Ok(())))
    }

    /// Commits that the `unseen` stores must be compared with `cut`. The writer has already taken the stores
    /// `in_use` among them into use.
    ///
    /// # Errors
    /// [`CommitError`]; the cut may have been committed nevertheless.
    fn commit_cut(&self, lane: LaneId, cut: Cut, unseen: StoreSet, in_use: StoreSet) -> Commit<()> {
        let _ = (lane, cut, unseen, in_use);
        Box::pin(ready(Ok(())))
    }

    /// Returns the stores of `lane` that have a cut.
    fn unseen_stores(&self, lane: LaneId) -> Vec<UnseenStore> {
        let _ = lane;
        Vec::new()
    }

    /// Compares a store with its cuts, and commits the outcome. A missing device does not delay that.
    ///
    /// # Errors
    /// [`CommitError`] if the store proves a rollback, or cannot be read.
    fn read_unseen(&self, lane: LaneId, store_number: u8) -> Commit<()> {
        let _ = (lane, store_number);
        Box::pin(ready(Ok(())))
    }

    /// Returns the sites of the stores of `lane`, or `None` if no two of them share a site.
    fn sites(&self, lane: LaneId) -> Option<Sites> {
        let _ = lane;
        None
    }

    /// Returns the [version](Layout::version) of the current layout of `lane`. It is 0 if the layout never changes.
    fn layout_version(&self, lane: LaneId) -> u64 {
        let _ = lane;
        0
    }

    /// Returns the current layout of `lane`. Completes only when a recovery from the disks would know all its stores too.
    ///
    /// # Errors
    /// [`CommitError`] if that takes too long, or if the caller no longer owns the lane.
    fn layout(&self, lane: LaneId) -> Commit<Layout> {
        Box::pin(ready(Err(CommitError(format!("{:?} has a fixed layout", lane.key)))))
    }

    /// Asks for a spare. If the future is dropped, the spare may be committed nevertheless.
    fn request_spare(
        &self,
        lane: LaneId,
        request: SpareRequest,
    ) -> Pin<Box<dyn Future<Output = SpareAnswer>>> {
        let _ = (lane, request);
        Box::pin(ready(SpareAnswer::Unavailable))
    }

    /// Returns the key of `lane`, or `None` if it is not encrypted. Called before the lane is created or opened.
    ///
    /// # Errors
    /// Why the key is unavailable, for the operator.
    fn data_key(&self, lane: LaneId) -> Result<Option<XtsKey>, String> {
        let _ = lane;
        Ok(None)
    }
}

/// Returns the state of the writer of `lane` to which `coordinator` has issued `epoch`.
#[must_use]
pub fn fencing(coordinator: &Rc<dyn Coordinator>, lane: LaneId, epoch: Epoch, planted: Planted) -> Fencing {
    let source = Rc::clone(coordinator);
    let reader = Rc::clone(coordinator);
    let unseen = Unseen {
        stores: Box::new(move || source.unseen_stores(lane)),
        read: Box::new(move |store_number| {
            let read = reader.read_unseen(lane, store_number);
            Box::pin(async move { read.await.is_ok() })
        }),
    };
    let coordinator = Rc::clone(coordinator);
    let reserve = move |first| -> Pin<Box<dyn Future<Output = _>>> {
        let coordinator = Rc::clone(&coordinator);
        Box::pin(async move {
            let reserved = coordinator.reserve_segments(lane, epoch, first).await;
            reserved.map_err(|_| match coordinator.newest_epoch(lane) {
                Some(newer) if newer > epoch => StoreError::Fenced { fence: newer.0 },
                _ => StoreError::NoSegmentNumber,
            })
        })
    };
    let bug = planted.list_before_fence().then_some(FenceBug::ListsFirst);
    let bug = bug.or(planted.skip_fence().then_some(FenceBug::OnlyLists));
    let mut fencing = Fencing::new(epoch, Box::new(reserve), bug, planted.skip_assertions());
    fencing.unseen = Some(unseen);
    fencing
}

/// Size of the ranges that [`LocalCoordinator`] reserves. Small, so that tests often need another.
const RESERVED_SEGMENTS: u64 = 16;

/// The last epoch and the end of the last segment range that were issued for a lane.
#[derive(Clone, Copy, Default)]
struct Issued {
    epoch: u64,
    segments_end: u64,
}

/// An in-memory coordinator for tests and offline tools. It issues an epoch to every caller. Clones share state.
#[derive(Clone, Default)]
pub struct LocalCoordinator {
    records: Rc<RefCell<BTreeMap<LaneId, LaneRecord>>>,
    epochs: Rc<RefCell<BTreeMap<LaneId, Epoch>>>,
    keys: Rc<RefCell<BTreeMap<LaneKey, XtsKey>>>,
    issued: Rc<RefCell<BTreeMap<LaneId, Issued>>>,
    doubts: Rc<RefCell<BTreeMap<LaneId, Doubt>>>,
    required: Rc<RefCell<BTreeMap<LaneId, Objects>>>,
}

impl LocalCoordinator {
    /// Creates a coordinator with the `records` of another one.
    #[must_use]
    pub fn with_records(records: BTreeMap<LaneId, LaneRecord>) -> Self {
        let known = Self::default();
        records.iter().for_each(|(lane, record)| known.advance_epoch(*lane, record.version.epoch));
        known.records.replace(records);
        known
    }

    /// Refuses further commits from writers of `lane` with an epoch below `epoch`.
    pub fn advance_epoch(&self, lane: LaneId, epoch: Epoch) {
        let mut epochs = self.epochs.borrow_mut();
        let current = epochs.entry(lane).or_insert(epoch);
        *current = epoch.max(*current);
    }

    /// Fails if a writer of `lane` with an epoch above `epoch` has taken over.
    fn check_epoch(&self, lane: LaneId, epoch: Epoch) -> Result<(), CommitError> {
        let newer = self.newest_epoch(lane).filter(|newest| *newest > epoch);
        newer.map_or(Ok(()), |newer| Err(CommitError(format!("superseded by epoch {}", newer.0))))
    }

    /// Admits a commit by the writer of `lane` with `epoch`, unless a newer writer has taken over.
    fn admit(&self, lane: LaneId, epoch: Epoch) -> Result<(), CommitError> {
        self.check_epoch(lane, epoch)?;
        self.advance_epoch(lane, epoch);
        Ok(())
    }

    /// Sets the keys of the lanes that are encrypted.
    pub fn set_keys(&self, keys: BTreeMap<LaneKey, XtsKey>) {
        self.keys.replace(keys);
    }

    /// Has the next recovery of `lane` take its record from the stores.
    pub fn set_doubt(&self, lane: LaneId, doubt: Doubt) {
        self.doubts.borrow_mut().insert(lane, doubt);
    }

    /// Sets the [`Coordinator::required_objects`] of `lane`.
    pub fn require(&self, lane: LaneId, objects: Objects) {
        self.required.borrow_mut().insert(lane, objects);
    }

    /// Returns the records of all lanes.
    #[must_use]
    pub fn records(&self) -> BTreeMap<LaneId, LaneRecord> {
        self.records.borrow().clone()
    }
}

impl Coordinator for LocalCoordinator {
    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch> {
        let epoch = Epoch(self.newest_epoch(lane).map_or(above, |newest| newest.max(above)).0 + 1);
        self.issued.borrow_mut().entry(lane).or_default().epoch = epoch.0;
        Box::pin(ready(Ok(epoch)))
    }

    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>> {
        let reserved = self.check_epoch(lane, epoch).map(|()| {
            let mut issued = self.issued.borrow_mut();
            let end = &mut issued.entry(lane).or_default().segments_end;
            let start = first.0.max(*end);
            *end = start.saturating_add(RESERVED_SEGMENTS);
            start..*end
        });
        Box::pin(ready(reserved))
    }

    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch> {
        let issued = self.issued.borrow().get(&lane).copied();
        self.epochs.borrow().get(&lane).copied().max(issued.map(|issued| Epoch(issued.epoch)))
    }

    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()> {
        let admitted = self.admit(lane, record.version.epoch);
        if admitted.is_ok() && self.record(lane).is_none_or(|known| known.version < record.version) {
            self.records.borrow_mut().insert(lane, record);
        }
        Box::pin(ready(admitted))
    }

    fn record(&self, lane: LaneId) -> Option<LaneRecord> {
        self.records.borrow().get(&lane).cloned()
    }

    fn required_objects(&self, lane: LaneId) -> Objects {
        self.required.borrow().get(&lane).cloned().unwrap_or_default()
    }

    fn doubt(&self, lane: LaneId) -> Option<Doubt> {
        self.doubts.borrow().get(&lane).copied()
    }

    fn end_doubt(&self, lane: LaneId, epoch: Epoch) -> Commit<()> {
        Box::pin(ready(self.admit(lane, epoch).inspect(|()| _ = self.doubts.borrow_mut().remove(&lane))))
    }

    fn data_key(&self, lane: LaneId) -> Result<Option<XtsKey>, String> {
        Ok(self.keys.borrow().get(&lane.key).cloned())
    }
}
