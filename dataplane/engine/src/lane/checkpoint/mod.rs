//! Checkpoints, which bound the log that recovery must replay.
//!
//! A `full` checkpoint saves the dirty `map_pages`. An `incremental` one adds a metadata delta to the last
//! full one, also while the next is in progress (`interim`). Both end with a `commit`, which
//! [`super::committer`] records. They are due after enough writes, after a delay (`timer`), or before the dirty
//! pages outgrow the free space ([`super::space::headroom`]).

mod commit;
mod full;
mod incremental;
mod interim;
mod map_pages;
mod timer;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_env::Env;

use self::interim::Interim;
use crate::chunks::Chunks;
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::SegmentId;
use crate::lane::base::Base;
use crate::lane::batch_stream::{BatchWriter, Stream, StreamStatus};
use crate::lane::committer::Committer;
use crate::lane::erasure::Encoder;
use crate::lane::findings::Findings;
use crate::lane::maps::Maps;
use crate::lane::relocations::Relocations;
use crate::lane::requests::Requests;
use crate::lane::reservation::SpaceReservation;
use crate::lane::space::budget::Budget;
use crate::lane::space::headroom::Headroom;
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::space::write_throttle::WriteThrottle;
use crate::log::Root;
use crate::segment::SegmentWriter;
use crate::uncommitted::ListVersion;

/// The checkpoint segments of a lane: the one being appended to, and the older ones.
struct CheckpointSegments<C: Chunks> {
    writer: Option<SegmentWriter<C>>,
    /// Segments with older checkpoints. Each is deleted once the latest checkpoint no longer needs it.
    old: Vec<SegmentId>,
    /// The sequence number of the last checkpoint write that was started.
    sequence: u64,
    /// The address of the last record, if that is a durable checkpoint.
    root: Option<Root>,
    /// The addresses of the last full checkpoint and of its parts.
    parts: Vec<CheckpointAddress>,
    /// The addresses of the incremental checkpoints that carry metadata deltas on top of it.
    incrementals: Vec<CheckpointAddress>,
}

impl<C: Chunks> CheckpointSegments<C> {
    /// Returns the segments that the next incremental checkpoint would depend on.
    fn needed(&self) -> impl Iterator<Item = SegmentId> {
        self.parts.iter().chain(&self.incrementals).map(|(segment, _)| *segment)
    }
}

/// Writes the checkpoints of a lane, and frees the segments that they make unnecessary.
pub(crate) struct Checkpointer<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    throttle: Rc<WriteThrottle>,
    requests: Rc<Requests<E, C>>,
    budget: Rc<Budget<E, C>>,
    space: Rc<FreeSpace<E, C>>,
    committer: Rc<Committer<E, C>>,
    maps: Rc<Maps<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    headroom: Rc<Headroom<E, C>>,
    batches: Rc<BatchWriter<E, C>>,
    relocations: Rc<Relocations<E, C>>,
    encoder: Rc<Encoder<E, C>>,
    findings: Rc<Findings<E, C>>,

    /// The segments with checkpoint records; `None` while a record is being written.
    records: RefCell<Option<CheckpointSegments<C>>>,
    /// The stream that map pages are written to.
    pages: RefCell<Option<Stream<C>>>,
    /// True if the next full checkpoint must start new segments.
    must_roll: Cell<bool>,
    /// The base of incremental checkpoints: the last full checkpoint without its segment table, or `None` if
    /// the next checkpoint must be full.
    base_record: RefCell<Option<Checkpoint>>,
    /// The size of an incremental checkpoint excluding its metadata delta, in bytes.
    base_bytes: Cell<usize>,
    /// The total size of the deltas written on top of the base, in bytes.
    delta_bytes: Cell<usize>,
    interim: RefCell<Interim>,
    /// The changes of chunk lists that the last checkpoint record has.
    recorded_lists: Cell<ListVersion>,
}

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Creates the checkpointer of a lane whose checkpoints are numbered up to `sequence`.
    /// The first checkpoint will be a full one.
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        throttle: &Rc<WriteThrottle>,
        requests: &Rc<Requests<E, C>>,
        budget: &Rc<Budget<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        committer: &Rc<Committer<E, C>>,
        maps: &Rc<Maps<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        headroom: &Rc<Headroom<E, C>>,
        batches: &Rc<BatchWriter<E, C>>,
        relocations: &Rc<Relocations<E, C>>,
        encoder: &Rc<Encoder<E, C>>,
        findings: &Rc<Findings<E, C>>,
        sequence: u64,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            throttle: Rc::clone(throttle),
            requests: Rc::clone(requests),
            budget: Rc::clone(budget),
            space: Rc::clone(space),
            committer: Rc::clone(committer),
            maps: Rc::clone(maps),
            reservation: Rc::clone(reservation),
            headroom: Rc::clone(headroom),
            batches: Rc::clone(batches),
            relocations: Rc::clone(relocations),
            encoder: Rc::clone(encoder),
            findings: Rc::clone(findings),
            records: RefCell::new(Some(CheckpointSegments {
                writer: None,
                old: Vec::new(),
                sequence,
                root: None,
                parts: Vec::new(),
                incrementals: Vec::new(),
            })),
            pages: RefCell::default(),
            must_roll: Cell::default(),
            base_record: RefCell::default(),
            base_bytes: Cell::default(),
            delta_bytes: Cell::default(),
            interim: RefCell::default(),
            recorded_lists: Cell::default(),
        }
    }

    /// Takes over the checkpoint segments of earlier owners, which the first checkpoint frees.
    pub(super) fn adopt_record_segments(&self, old: Vec<SegmentId>) {
        self.records.borrow_mut().as_mut().expect("no checkpoint write is in flight").old = old;
    }

    /// Makes the next checkpoint a full one that leaves all open checkpoint, map and relocation segments.
    pub(super) fn request_roll(&self) {
        self.must_roll.set(true);
    }

    /// Makes the next checkpoint record start a new segment. If it is a full one, the older segments are then
    /// deleted.
    pub(super) fn close_record_segment(&self) {
        if let Some(segments) = &mut *self.records.borrow_mut()
            && let Some(writer) = segments.writer.take()
        {
            segments.old.push(writer.segment());
        }
    }

    /// Returns the segments with checkpoint records; none while a record is being written. From recovery
    /// until the next checkpoint, these are all that were found.
    pub(super) fn record_segments(&self) -> Vec<SegmentId> {
        let Some(segments) = &*self.records.borrow() else { return Vec::new() };
        let open = segments.writer.as_ref().map(SegmentWriter::segment);
        segments.old.iter().copied().chain(open).collect()
    }

    /// Returns the status of the map page stream, unless there is none or a checkpoint is writing to it.
    pub(super) fn page_stream(&self) -> Option<StreamStatus> {
        self.pages.borrow().as_ref().map(Stream::status)
    }

    /// Returns the address of the checkpoint that has just been written.
    fn root(&self) -> Root {
        self.records
            .borrow()
            .as_ref()
            .and_then(|segments| segments.root)
            .expect("the last record is a checkpoint")
    }

    /// Takes the checkpoint segments that the last checkpoint does not need, for deletion.
    fn take_obsolete_segments(&self) -> Vec<SegmentId> {
        let Some(segments) = &mut *self.records.borrow_mut() else { return Vec::new() };
        let needed: BTreeSet<_> = segments.needed().collect();
        let obsolete: Vec<_> = segments.old.extract_if(.., |old| !needed.contains(old)).collect();
        let open = segments.writer.as_ref().map(SegmentWriter::segment);
        assert!(open.is_none_or(|open| !obsolete.contains(&open)), "the last checkpoint's segment is freed");
        obsolete
    }

    /// Returns the map page and relocation streams, except those that a checkpoint or compaction round is
    /// writing to right now.
    pub(super) fn open_streams(&self) -> Vec<StreamStatus> {
        self.page_stream().into_iter().chain(self.relocations.streams()).collect()
    }
}
