//! Compaction, the garbage collection of segments.
//!
//! `garbage_collection` chooses victims and relocates the live items that `segment_scan` finds in them.
//! `address_rewrite` keeps the resulting address translations from growing without bound. `gc_requests` runs
//! compaction on behalf of other lanes. `watermarks` decides when to compact.

mod address_rewrite;
mod garbage_collection;
mod stripe_victims;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use self::address_rewrite::Cursor;
use crate::chunks::Chunks;
use crate::ids::SegmentId;
use crate::lane::io::batch_stream::{Stream, StreamStatus};
use crate::lane::space::watermarks::Pressure;
use crate::segment::Segments;

pub(crate) use self::garbage_collection::Victims;

/// Maximum number of relocation streams.
pub(crate) const STREAMS_MAX: usize = 3;

/// The relocation streams, one per age class, which keep hot data apart from cold data.
type Streams<C> = [Option<Stream<C>>; STREAMS_MAX];

/// The compaction state of a lane.
pub(crate) struct Compactor<C: Chunks> {
    /// The streams that relocated data is written to. A running round takes them.
    streams: RefCell<Streams<C>>,
    /// Cached victim candidates for the next rounds, on a large store.
    candidates: RefCell<Vec<SegmentId>>,
    /// Segments in which corruption was found, each with the bit mask of the chunks that were tried.
    excluded: RefCell<BTreeMap<SegmentId, u32>>,
    /// Net space reclaimed: bytes of deleted segments minus bytes written to streams. Counted in bytes
    /// because a round may reclaim less than a segment.
    reclaimed_bytes: Cell<i64>,
    pub(super) pressure: Pressure,
    /// True if the last committed checkpoint records every relocation.
    are_relocations_committed: Cell<bool>,
    /// True if maps contain rewritten block addresses that no committed checkpoint has yet.
    has_uncommitted_addresses: Cell<bool>,
    /// Where the next readdressing pass resumes.
    readdress_cursor: Cell<Cursor>,
}

impl<C: Chunks> Compactor<C> {
    /// Creates the state of a lane that has not compacted anything since it was opened.
    pub(crate) fn new() -> Self {
        Self {
            streams: RefCell::default(),
            candidates: RefCell::default(),
            excluded: RefCell::default(),
            reclaimed_bytes: Cell::new(0),
            pressure: Pressure::default(),
            are_relocations_committed: Cell::new(false),
            has_uncommitted_addresses: Cell::new(false),
            readdress_cursor: Cell::default(),
        }
    }

    /// Returns the status of the open relocation streams; none while a round is writing to them.
    pub(crate) fn streams(&self) -> Vec<StreamStatus> {
        self.streams.borrow().iter().flatten().map(Stream::status).collect()
    }

    /// Keeps the corrupt `segment` from being a victim, until it is repaired or the lane is reopened, or
    /// [`Segments::reachable_chunks`] has one that was not `tried`.
    pub(crate) fn exclude(&self, segment: SegmentId, tried: u32) {
        self.excluded.borrow_mut().insert(segment, tried);
    }

    /// Returns true if `segment` is kept from being a victim.
    pub(crate) fn is_excluded(&self, segment: SegmentId, segments: &Segments<C>) -> bool {
        self.excluded
            .borrow()
            .get(&segment)
            .is_some_and(|&tried| segments.reachable_chunks(segment) & !tried == 0)
    }

    /// Allows the repaired `segment` to be a victim again.
    pub(crate) fn include(&self, segment: SegmentId) {
        self.excluded.borrow_mut().remove(&segment);
    }

    /// Returns the net space reclaimed since the lane was opened, in bytes.
    pub(crate) fn reclaimed_bytes(&self) -> i64 {
        self.reclaimed_bytes.get()
    }

    /// Adds `bytes` to the net space reclaimed. A negative value records space consumed.
    pub(crate) fn add_reclaimed(&self, bytes: i64) {
        self.reclaimed_bytes.set(self.reclaimed_bytes.get() + bytes);
    }

    /// Returns true if a crash would revert readdressed blocks. The log must not refer to their new
    /// addresses, and only a full checkpoint can persist them.
    pub(crate) fn has_uncommitted_addresses(&self) -> bool {
        self.has_uncommitted_addresses.get()
    }

    /// Records that a committed checkpoint has all relocations and rewritten addresses so far.
    pub(crate) fn checkpoint_committed(&self) {
        self.are_relocations_committed.set(true);
        self.has_uncommitted_addresses.set(false);
    }
}
