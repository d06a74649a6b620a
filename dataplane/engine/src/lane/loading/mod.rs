//! Loads the segment table of a recovered checkpoint, part by part.
//!
//! A part covers a range of segment numbers. Loading it lists the chunks in that range, and registers the replicas and
//! stripes of its segments. A read loads the parts that it needs, so a large lane serves hosts before it has them all.

pub(super) mod records;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;

use self::records::{open_record_segment, record_at};
use crate::chunks::{Chunks, Numbers};
use crate::format::checkpoint::{Checkpoint, SegmentRecord, TablePart};
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::state::segment_table::{Location, Segment};
use crate::protocol::PAGE_CHUNKS_MAX;
use crate::slices::pace;

/// Exclusive upper bound on a map's counters: the number of blocks in a volume of 2^63 bytes.
pub(super) const COUNT_END: u64 = 1 << 51;

/// The segment table of a checkpoint.
struct Source {
    sequence: u64,
    /// They cover all numbers, in ascending order.
    parts: Vec<Part>,
    /// The entries in the checkpoint and its base, in ascending order. They take precedence over those of the parts.
    recent: Vec<SegmentRecord>,
    /// In ascending order.
    removed: Vec<SegmentId>,
}

struct Part {
    numbers: Numbers,
    /// `None` for the last part, whose entries are all recent.
    stored: Option<TablePart>,
    is_loaded: Cell<bool>,
    is_claimed: Cell<bool>,
    released: WaitList,
}

/// The right to load a part. If its holder is cancelled, the next one continues.
struct Claim<'a>(&'a Part);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.is_claimed.set(false);
        self.0.released.notify();
    }
}

/// Fills a lane's segment table from its checkpoint.
pub(crate) struct TableLoader<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    /// `None` once the table is complete.
    source: RefCell<Option<Rc<Source>>>,
}

impl<E: Env, C: Chunks> TableLoader<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>) -> Self {
        Self { base: Rc::clone(base), source: RefCell::default() }
    }

    /// Takes the segment table out of `record`, whose numbers have been checked. Loads nothing yet.
    pub(crate) fn begin(&self, record: &mut Checkpoint) {
        self.base.state_mut().begin_table_load(record.table_parts.iter().map(|part| part.live).sum());
        let mut next = 0;
        let parts = record.table_parts.drain(..).map(Some).chain([None]).map(|stored| {
            let last = stored.map_or(u64::MAX, |part| part.last.0);
            let numbers = std::mem::replace(&mut next, last.saturating_add(1))..=last;
            let (is_loaded, is_claimed, released) = Default::default();
            Part { numbers, stored, is_loaded, is_claimed, released }
        });
        let recent = std::mem::take(&mut record.segments);
        let mut removed = std::mem::take(&mut record.removed_segments);
        removed.sort_unstable();
        self.source.replace(Some(Rc::new(Source {
            sequence: record.sequence,
            parts: parts.collect(),
            recent,
            removed,
        })));
    }

    /// Makes the table complete for segment `id`: afterwards it has the entry, or there is none.
    pub(crate) async fn load_entry(&self, id: SegmentId) -> Result<(), LaneError> {
        if self.source.borrow().is_none() || self.base.state().table().get(id).is_some() {
            return Ok(());
        }
        Box::pin(self.load(id.0..=id.0)).await
    }

    /// Loads the entries of all segments that [`crate::segment::Segments::list`] shows.
    pub(crate) async fn load_listed(&self) -> Result<(), LaneError> {
        self.load(self.base.segments.horizon()..=u64::MAX).await
    }

    /// Fails if no device that is present has the checkpoint segment of some part. Reads no part.
    pub(crate) async fn check_parts_are_reachable(&self) -> Result<(), LaneError> {
        let Some(source) = self.source.borrow().clone() else { return Ok(()) };
        let segments = &self.base.segments;
        let mut ids: Vec<_> = source.parts.iter().filter_map(|part| Some(part.stored?.address.0)).collect();
        ids.dedup();
        for id in ids {
            open_record_segment(segments, id).await?;
            if segments.sources(id).is_empty() {
                return Err(LaneError::Unreachable);
            }
        }
        Ok(())
    }

    /// Lists all chunks, and completes the table.
    pub(crate) async fn load_all(&self) -> Result<(), LaneError> {
        self.base.segments.lower_horizon(0).await?;
        self.load_listed().await?;
        self.base.state_mut().finish_table_load();
        self.source.take();
        Ok(())
    }

    async fn load(&self, numbers: Numbers) -> Result<(), LaneError> {
        let Some(source) = self.source.borrow().clone() else { return Ok(()) };
        let skipped = source.parts.partition_point(|part| part.numbers.end() < numbers.start());
        for part in source.parts[skipped..].iter().take_while(|part| part.numbers.start() <= numbers.end()) {
            part.released.wait_until(|| !part.is_claimed.replace(true)).await;
            let _claim = Claim(part);
            if part.is_loaded.get() {
                continue;
            }
            let stored = self.read(&source, part).await?;
            let start = source.recent.partition_point(|it| it.id.0 < *part.numbers.start());
            let end = source.recent.partition_point(|it| it.id.0 <= *part.numbers.end());
            let entries = source.recent[start..end].iter().chain(&stored);
            self.list_chunks(part, entries.clone()).await?;
            for (at, entry) in entries.enumerate() {
                pace(at, self.base.segments.slice_items()).await;
                self.restore(entry)?;
            }
            self.base.state_mut().note_table_part_loaded(part.stored.map_or(0, |stored| stored.live));
            part.is_loaded.set(true);
        }
        Ok(())
    }

    /// Returns the stored entries of `part` that have not been removed.
    async fn read(&self, source: &Source, part: &Part) -> Result<Vec<SegmentRecord>, LaneError> {
        let Some(stored) = part.stored else { return Ok(Vec::new()) };
        let mut record = record_at(&self.base.segments, stored.address, source.sequence).await?;
        yield_now().await;
        let is_valid =
            |it: &SegmentRecord| part.numbers.contains(&it.id.0) && it.live.unsigned_abs() < COUNT_END;
        if !record.segments.iter().all(is_valid) {
            return Err(LaneError::Corrupt("a part of the segment table has an out-of-range value".into()));
        }
        record.segments.retain(|it| source.removed.binary_search(&it.id).is_err());
        Ok(record.segments)
    }

    /// Lists the replicas and shards of the `entries` of `part`, as far as they are below the horizon.
    async fn list_chunks(
        &self,
        part: &Part,
        entries: impl Iterator<Item = &SegmentRecord>,
    ) -> Result<(), LaneError> {
        let segments = &self.base.segments;
        if *part.numbers.start() < segments.horizon() {
            segments.list_range(*part.numbers.start()..=segments.horizon().min(*part.numbers.end())).await?;
        }
        let stripes = entries.filter_map(|it| Some(it.stripe.as_ref()?.stripe.number.0));
        let mut stripes: Vec<_> = stripes.filter(|number| *number < segments.horizon()).collect();
        stripes.sort_unstable();
        for run in stripes.chunk_by(|one, next| next - one < PAGE_CHUNKS_MAX as u64) {
            segments.list_stripes(run[0]..=run[run.len() - 1]).await?;
        }
        Ok(())
    }

    /// Adds `entry` to the table, and registers its replicas or its stripe, unless the table has that segment.
    fn restore(&self, entry: &SegmentRecord) -> Result<(), LaneError> {
        let (segments, &SegmentRecord { id, kind, sealed, birth, live, .. }) = (&self.base.segments, entry);
        if self.base.state().table().get(id).is_some() {
            return Ok(());
        }
        if sealed.is_none() && kind != SegmentKind::Log {
            return Err(LaneError::Corrupt(format!("segment {} has no length", id.0)));
        }
        if let Some(source) = &entry.stripe {
            let length = source.stripe.length;
            let fits = sealed.is_some_and(|len| len <= length)
                && length <= segments.segment_bytes()
                && length.is_multiple_of(segments.align_bytes());
            if !fits || !segments.stripes().restore(id, source, &entry.chunks) {
                return Err(LaneError::Corrupt(format!("segment {} has an invalid stripe", id.0)));
            }
        } else if entry.targets.is_none() && !segments.contains(id) {
            // Only the segments that the replay has read are registered already, with the lists of their runs.
            // If no chunk is found, the reads of this segment fail, and the rest of the group stays available.
            segments.register(id, kind, sealed, entry.chunks.clone());
            segments.set_ciphertext_checksum(id, entry.checksum);
        }
        let location =
            entry.targets.clone().map_or(Location::OwnChunks, |targets| Location::Relocated { targets });
        self.base.state_mut().load_segment(id, Segment { kind, sealed, birth, live, saved: live, location });
        self.base.activity.update(|activity| activity.entries_loaded += 1);
        Ok(())
    }
}
