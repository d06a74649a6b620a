//! The known damage of a lane's segments. Reads, compaction, scrubbing and verification record
//! their findings here, and repairs clear them. A read thus starts a repair without depending on it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::sync::WaitList;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::checkpoint::ScrubCursor;
use crate::ids::SegmentId;
use crate::lane::base::Base;
use crate::lane::state::VolumeNumber;

/// Maximum number of corruption records retained per lane.
const CORRUPTIONS_MAX: usize = 1000;

/// What is known about the other replicas or shards of corrupt data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherCopies {
    /// Another replica was read, and has the data intact.
    Intact,
    /// There are others, but they were not read at this location.
    Unverified,
    /// There is no other, or each is corrupt or unreachable.
    Unusable,
}

/// A corruption that scrubbing found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubCorruption {
    /// The volume's UUID, if the volume is known and still exists.
    pub volume: Option<VolumeId>,
    /// The volume's number in the lane, if known.
    pub number: Option<VolumeNumber>,
    /// The affected 4 KiB block of the volume, if the corrupt item is a data block.
    pub block: Option<u64>,
    /// The segment.
    pub segment: SegmentId,
    /// The number of the store that has the replica.
    pub replica: u8,
    /// The offset in the segment, in bytes.
    pub byte: u32,
    /// Whether the data can be read elsewhere.
    pub other_copies: OtherCopies,
    /// A description of the corruption.
    pub what: String,
}

/// Segment, store number and byte offset.
type CorruptionKey = (SegmentId, u8, u32);

/// The suspect replicas and corrupt segments of a lane.
pub(crate) struct Findings<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    /// Replicas that returned corrupt data or a read error, and await verification.
    suspects: RefCell<BTreeSet<(SegmentId, u8)>>,
    /// Wakes the repair task.
    suspected: Rc<WaitList>,
    /// Segments that compaction cannot read, each with the bit mask of the chunks that were tried.
    excluded: RefCell<BTreeMap<SegmentId, u128>>,
    /// The corruption that scrubbing or verification has found, and that is still present.
    corruptions: RefCell<BTreeMap<CorruptionKey, ScrubCorruption>>,
    /// The segments and stripes in which an earlier owner has found corruption, until this owner has scrubbed them.
    inherited: RefCell<BTreeSet<SegmentId>>,
    repaired: Cell<u64>,
    unrepaired: Cell<u64>,
}

impl<E: Env, C: Chunks> Findings<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>) -> Self {
        let inherited = base.state().scrub_cursor().corrupt.into_iter().filter(|number| *number != 0);
        Self {
            inherited: RefCell::new(inherited.map(SegmentId).collect()),
            base: Rc::clone(base),
            suspected: base.new_wait_list(),
            suspects: RefCell::default(),
            excluded: RefCell::default(),
            corruptions: RefCell::default(),
            repaired: Cell::default(),
            unrepaired: Cell::default(),
        }
    }

    /// Queues for verification and repair the replica that [`crate::segment::Segments::read_from`] reads as
    /// `nth`, after a failed or corrupt read.
    pub(crate) fn suspect(&self, segment: SegmentId, nth: usize) {
        let segments = &self.base.segments;
        if segments.is_replicated()
            && let Some(store_number) = segments.store_number_of(segment, nth)
        {
            self.suspect_replica(segment, store_number);
        } else if let Some((stripe, _)) = segments.stripes().of(segment).filter(|it| it.0.is_decodable()) {
            segments.stripes().suspect(&stripe);
        }
    }

    /// Records a corruption, unless [`CORRUPTIONS_MAX`] are known already.
    pub(super) fn record_corruption(&self, corruption: ScrubCorruption) {
        let corruptions = &mut self.corruptions.borrow_mut();
        if corruptions.len() < CORRUPTIONS_MAX {
            corruptions.insert((corruption.segment, corruption.replica, corruption.byte), corruption);
        }
    }

    /// Records that shard `index` of stripe `number` is corrupt.
    pub(crate) fn record_corrupt_shard(&self, number: SegmentId, index: u8) {
        self.record_corruption(ScrubCorruption {
            volume: None,
            number: None,
            block: None,
            segment: number,
            replica: index,
            byte: 0,
            other_copies: OtherCopies::Unverified,
            what: format!("shard {index} of stripe {} is corrupt", number.0),
        });
    }

    /// Removes the corruption records of a replica or a shard that has been rewritten or verified again.
    pub(crate) fn forget_corruptions(&self, segment: SegmentId, index: u8) {
        self.corruptions.borrow_mut().retain(|key, _| (key.0, key.1) != (segment, index));
    }

    /// Returns the locations of the known corrupt data blocks.
    pub(super) fn known_corruptions(&self) -> BTreeSet<CorruptionKey> {
        self.corruptions
            .borrow()
            .iter()
            .filter(|(_, corruption)| corruption.block.is_some())
            .map(|(key, _)| *key)
            .collect()
    }

    /// Removes the corruption records in `known` that are not in `found`.
    pub(super) fn clear_corruptions(&self, known: &BTreeSet<CorruptionKey>, found: &BTreeSet<CorruptionKey>) {
        self.corruptions.borrow_mut().retain(|key, _| !known.contains(key) || found.contains(key));
    }

    /// Returns the known corruptions, ordered by location.
    pub(super) fn corruptions(&self) -> Vec<ScrubCorruption> {
        self.corruptions.borrow().values().cloned().collect()
    }

    /// Returns the number of known corruptions.
    pub(super) fn corruption_count(&self) -> u64 {
        self.corruptions.borrow().len() as u64
    }

    /// Returns the lowest number of a segment or stripe with a known corruption.
    pub(super) fn first_corrupt(&self) -> Option<SegmentId> {
        self.corruptions.borrow().keys().next().map(|(segment, ..)| *segment)
    }

    /// Returns the segments and stripes in which an earlier owner has found corruption, and which this owner has not scrubbed.
    pub(super) fn inherited(&self) -> BTreeSet<SegmentId> {
        self.inherited.borrow().clone()
    }

    /// Records that this owner has scrubbed all replicas of the `verified` ones among [`Self::inherited`].
    pub(super) fn clear_inherited(&self, verified: &BTreeSet<SegmentId>) {
        self.inherited.borrow_mut().retain(|number| !verified.contains(number));
    }

    /// Returns `cursor` with the first corrupt segments, as a checkpoint saves it.
    pub(super) fn saved_with(&self, cursor: ScrubCursor) -> ScrubCursor {
        let mut segments = self.inherited();
        segments.extend(self.corruptions.borrow().keys().map(|(segment, ..)| *segment));
        let mut numbers = segments.into_iter().map(|segment| segment.0);
        ScrubCursor { corrupt: std::array::from_fn(|_| numbers.next().unwrap_or(0)), ..cursor }
    }

    /// Removes the corruption records of the segments and stripes for which `is_retained` returns false.
    pub(super) fn retain_corruptions(&self, is_retained: impl Fn(SegmentId) -> bool) {
        self.corruptions.borrow_mut().retain(|(segment, ..), _| is_retained(*segment));
    }

    /// Removes the corruption records of the segments and stripes that have been freed, and of the replicas that have left the
    /// list of their segment.
    ///
    /// Let a segment move from A and B to A and C. A corrupt chunk on B is not repaired, because B takes no new chunks. Its record
    /// ends with the move, unless A had no intact data either, so that the chunk on C lacks the same block.
    pub(crate) fn forget_freed(&self) {
        let segments = &self.base.segments;
        self.corruptions.borrow_mut().retain(|&(segment, store_number, _), corruption| {
            let still_applies = || {
                corruption.other_copies == OtherCopies::Unusable
                    || segments.stores_of(segment).contains(store_number)
                    || segments.stripes().of(segment).is_some()
            };
            segments.stripes().get(segment).is_some()
                || (self.base.state().table().has_chunks(segment) && still_applies())
        });
    }

    /// Queues a replica for verification and repair.
    pub(super) fn suspect_replica(&self, segment: SegmentId, store_number: u8) {
        self.suspects.borrow_mut().insert((segment, store_number));
        self.suspected.notify();
    }

    /// Waits until a replica is suspect, or the lane is closed or has failed.
    pub(super) async fn wait_for_suspect(&self) {
        self.suspected.wait_until(|| !self.suspects.borrow().is_empty() || self.base.check().is_err()).await;
    }

    /// Removes the next suspect replica from the queue.
    pub(super) fn take_suspect(&self) -> Option<(SegmentId, u8)> {
        self.suspects.borrow_mut().pop_first()
    }

    /// Keeps the corrupt `segment` from being a victim, until it is repaired or the lane is reopened, or
    /// [`crate::segment::Segments::reachable_chunks`] has one that was not `tried`.
    pub(crate) fn exclude(&self, segment: SegmentId, tried: u128) {
        self.excluded.borrow_mut().insert(segment, tried);
    }

    /// Returns true if `segment` is kept from being a victim.
    pub(crate) fn is_excluded(&self, segment: SegmentId) -> bool {
        self.excluded
            .borrow()
            .get(&segment)
            .is_some_and(|&tried| self.base.segments.reachable_chunks(segment) & !tried == 0)
    }

    /// Allows the repaired `segment` to be a victim again.
    pub(crate) fn include(&self, segment: SegmentId) {
        self.excluded.borrow_mut().remove(&segment);
    }

    /// Counts a replica or shard that has been rebuilt.
    pub(crate) fn count_repaired(&self) {
        self.repaired.update(|count| count + 1);
    }

    /// Counts a rebuild that failed because no source was intact.
    pub(crate) fn count_unrepaired(&self) {
        self.unrepaired.update(|count| count + 1);
    }

    /// Returns the number of replicas and shards rebuilt since the lane was opened.
    pub(super) fn repaired(&self) -> u64 {
        self.repaired.get()
    }

    /// Returns the number of rebuilds that failed because no source was intact.
    pub(super) fn unrepaired(&self) -> u64 {
        self.unrepaired.get()
    }
}
