//! The changes that components make to the segment table. Live counts are not among them: those follow the maps.

use crate::format::translation::Runs;
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::state::LaneState;
use crate::lane::state::segment_table::{Segment, Table};

impl LaneState {
    /// Adds an empty, unsealed segment with the current birth.
    pub fn add_segment(&mut self, id: SegmentId, kind: SegmentKind) {
        self.table.add(id, kind, self.birth);
    }

    /// Records that segment `id`, if it exists, is sealed at `length` bytes.
    pub fn seal_segment(&mut self, id: SegmentId, length: u32) {
        self.table.seal(id, length);
    }

    /// Makes the next incremental checkpoint list segment `id`.
    pub fn mark_segment_changed(&mut self, id: SegmentId) {
        self.table.mark_changed(id);
    }

    /// Announces that table entries with `live` granules in total have yet to be loaded from a checkpoint.
    pub fn begin_table_load(&mut self, live: i64) {
        self.table.begin_loading(live);
    }

    /// Adds a segment loaded from a checkpoint, which must not be in the table.
    pub fn load_segment(&mut self, id: SegmentId, segment: Segment) {
        assert!(self.table.get(id).is_none(), "segment {} is loaded twice", id.0);
        self.table.restore(id, segment);
    }

    /// Records that announced table entries with `live` granules have been loaded.
    pub const fn note_table_part_loaded(&mut self, live: i64) {
        self.table.note_loaded(live);
    }

    /// Records that the segment table is complete.
    pub fn finish_table_load(&mut self) {
        self.table.end_loading();
    }

    /// Begins to capture the segment table for the running full checkpoint.
    pub fn begin_table_save(&mut self) {
        assert!(self.is_checkpoint_running(), "the segment table is saved outside a full checkpoint");
        self.table.begin_save();
    }

    /// Captures the first segment after `last` for the running full checkpoint. Returns its entry, or `None` at the
    /// end of the table.
    pub fn save_segment_after(&mut self, last: Option<SegmentId>) -> Option<(SegmentId, &Segment)> {
        assert!(self.is_checkpoint_running(), "a segment is saved outside a full checkpoint");
        let (id, _) = self.table.after(last).next()?;
        self.table.save(id);
        Some((id, self.table.get(id).expect("it was just found")))
    }

    /// Caches the address translations in `index`, which lists the contents of `target` up to position `end`.
    pub fn cache_translations(&mut self, target: SegmentId, index: Vec<(SegmentId, Runs)>, end: u32) {
        self.table.cache_index(target, index, end);
    }

    /// Evicts some address translations if they take more than `bytes_max`.
    pub fn evict_translations(&mut self, bytes_max: usize) {
        self.table.evict_translations(bytes_max);
    }

    /// Removes the segment table of a lane that is gone, and returns it.
    pub fn take_table(&mut self) -> Table {
        std::mem::take(&mut self.table)
    }

    /// Plants a bug: adds `granules` to the live count of the first sealed segment, and returns that segment.
    #[cfg(feature = "testing")]
    pub fn miscount(&mut self, granules: i64) -> Option<SegmentId> {
        let sealed = self.table.after(None).find(|(_, segment)| segment.sealed.is_some())?.0;
        self.table.count(sealed, granules, true);
        Some(sealed)
    }
}
