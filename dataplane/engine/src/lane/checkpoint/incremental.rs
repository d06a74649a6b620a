//! Incremental checkpoints.
//!
//! A full checkpoint writes every dirty map page (up to 8 KiB for a single changed block) and the entire
//! segment table. An incremental checkpoint repeats the map roots of the last full checkpoint, its *base*,
//! and adds the changes to the segment table and a metadata delta of the operations logged since
//! ([`crate::format::delta`]). The log before it is then no longer needed for replay, and its segments can be
//! deleted or compacted like any other.
//!
//! While incremental checkpoints build on a base, the base's references are handled as follows:
//!
//! * *Blocks* overwritten since the base may be reclaimed: recovery applies the deltas before it serves
//!   reads.
//! * *Pages* are released only by a durable full checkpoint or by the reclamation of a snapshot or volume.
//!   Reclamation and a failed full checkpoint invalidate the base ([`Checkpointer::invalidate_base`]). The base
//!   stays valid while the next full checkpoint is in progress ([`super::interim`]).
//! * *Segments* stay in the table until a full checkpoint drops them, but lose their chunks once they have no
//!   live data.

use ashlar_env::Env;

use super::CheckpointSegments;
use crate::chunks::Chunks;
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::{SegmentId, StoreSet};
use crate::lane::LaneError;
use crate::lane::checkpoint::Checkpointer;
use crate::log::Position;
use crate::map::{Changes, Entry};

/// Limit on the segments with incremental checkpoints, excluding the open one. They occupy slots until the
/// next full checkpoint. The limit is `RETAINED_SEGMENTS_MAX` or 1 per `SLOTS_PER_RETAINED_SEGMENT` slots,
/// whichever is greater.
const RETAINED_SEGMENTS_MAX: usize = 2;
const SLOTS_PER_RETAINED_SEGMENT: u32 = 256;

/// A checkpoint is full once more entries of the segment table have changed since the base, as they do during a rebuild.
/// An incremental one repeats them all, and encodes them in one step.
const CHANGED_SEGMENTS_MAX: usize = 8192;

/// Memory overhead of a dirty leaf, excluding its changes, in bytes.
const CHANGED_LEAF_BYTES: usize = 320;

/// Size of a single-block write in a metadata delta, in bytes.
pub(super) const DELTA_BYTES_PER_WRITE: usize = 28;

/// Metadata deltas may grow to the size of the maps divided by this value.
const MAP_DIVISOR: usize = 32;

/// They stop growing with the maps at this size, in bytes, because a takeover applies them all.
const DELTA_BYTES_CEILING: usize = 32 << 20;

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Returns true if the next checkpoint may be incremental: there is a valid base, the deltas are within
    /// their limits, and nothing else requires a full checkpoint.
    pub(crate) fn may_be_incremental(&self) -> bool {
        let pending = self.base.shared.delta.borrow().len();
        self.delta_bytes.get() + pending <= self.delta_bytes_max()
            && self.incrementals_left(pending) > 0
            && self.base.state().table().changed_count() <= CHANGED_SEGMENTS_MAX
            && !self.must_roll.get()
            && !self.relocations.has_uncommitted_addresses()
            && !self.budget.is_leaf_cache_overfull()
            && !self.snapshots_hold_maps()
            && !self.headroom.needs_headroom()
            && !self.is_base_under_replicated()
    }

    /// Returns true if snapshots may pin more map memory than the leaf cache budget. A snapshot pins the old
    /// version of every node changed after it until a full checkpoint saves it, and recovery needs the same
    /// amount of memory again.
    fn snapshots_hold_maps(&self) -> bool {
        let state = self.base.state();
        let leaves_bytes = self.budget.leaves_max() * state.shape().fanout() * size_of::<Entry>();
        state.dirty_map_bytes() > leaves_bytes as u64
            && state.snapshots().values().next_back().is_some_and(|latest| !latest.is_checkpointed)
    }

    /// Returns a conservative estimate of how many more incremental checkpoints fit on the current base, if
    /// each has a delta of `delta_bytes` bytes.
    pub(super) fn incrementals_left(&self, delta_bytes: usize) -> usize {
        if self.base_record.borrow().is_none() || self.base.state().has_pending_deletions() {
            return 0;
        }
        // Each record holds the base and the delta, and is written twice with 1 replica. Leave a margin for
        // growth.
        let record_copies = 1 + usize::from(!self.base.segments.is_replicated());
        let usable_bytes = self.base.segments.segment_bytes() as usize / 4 * 3 / record_copies;
        let retained = self.records.borrow().as_ref().map_or(0, |segments| segments.old.len());
        let retained_max =
            RETAINED_SEGMENTS_MAX.max((self.base.segments.slots() / SLOTS_PER_RETAINED_SEGMENT) as usize);
        (retained_max + 1).saturating_sub(retained)
            * (usable_bytes / (self.base_bytes.get() + delta_bytes).max(1))
    }

    /// Returns the limit on the total size of the metadata deltas, in bytes.
    ///
    /// The cost of a full checkpoint is proportional to the number of dirty leaves, and on a large volume
    /// nearly every random write dirties another leaf. It then pays to wait until leaves have several changes
    /// each, provided that the changes fit in half of the leaf cache and that recovery reads fewer bytes of
    /// deltas than of maps.
    pub(super) fn delta_bytes_max(&self) -> usize {
        let state = self.base.state();
        let mapped: i64 = state.volumes().values().map(|volume| volume.space.mapped.now()).sum();
        let mapped = mapped.max(0) as usize;
        let fanout = state.shape().fanout();
        let memory = self.budget.leaves_max() * fanout * size_of::<Entry>() / 2;
        let sparse_changes = memory / (CHANGED_LEAF_BYTES + Changes::CHANGE_BYTES);
        let dense_changes =
            memory.saturating_sub(mapped / fanout * CHANGED_LEAF_BYTES) / Changes::CHANGE_BYTES;
        let fitting_bytes = sparse_changes.max(dense_changes) * DELTA_BYTES_PER_WRITE;
        let worthwhile_bytes = (mapped * size_of::<Entry>() / MAP_DIVISOR).min(DELTA_BYTES_CEILING);
        self.base.config.delta_bytes_max.max(fitting_bytes.min(worthwhile_bytes))
    }

    /// Returns true if a segment that the next incremental checkpoint would depend on has fewer replicas than
    /// could be placed now, for example because a device was briefly slow.
    fn is_base_under_replicated(&self) -> bool {
        if !self.base.segments.is_replicated() {
            return false;
        }
        let placeable = self.base.segments.placeable(StoreSet::EMPTY);
        let segments = self.records.borrow();
        let mut needed = segments.iter().flat_map(CheckpointSegments::needed);
        needed.any(|segment| {
            self.base.segments.is_improved_by(self.base.segments.healthy_replicas(segment), placeable)
        })
    }

    /// Invalidates the base, which forces the next checkpoint to be a full one.
    pub(crate) fn invalidate_base(&self) {
        *self.base_record.borrow_mut() = None;
        self.base.shared.delta.borrow_mut().end();
    }

    /// Checkpoints all operations applied so far, incrementally if possible, and deletes the segments that
    /// are no longer needed. Returns once the checkpoint is durable.
    pub(crate) async fn checkpoint_log(&self) -> Result<(), LaneError> {
        // This frees segments, which a running full checkpoint may still refer to.
        assert!(!self.base.state().is_checkpoint_running(), "two checkpoints overlap");
        let position = self.base.log().sealed_position().await?;
        // The state read below matches `position` until the next await.
        if !self.may_be_incremental() {
            return self.checkpoint().await;
        }
        let logged_bytes = self.base.shared.logged_bytes.get();
        self.base.state_mut().free_empty_chunks(position.segment);
        let delta = self.base.shared.delta.borrow_mut().take();
        self.write_incremental(position, delta, None).await?;
        self.base.shared.logged_bytes.set(self.base.shared.logged_bytes.get() - logged_bytes);
        self.base.activity.update(|activity| activity.incremental_checkpoints += 1);
        self.reservation.adjust(false).await;
        self.commit_and_free_segments().await
    }

    /// Durably writes an incremental checkpoint whose delta `delta` leads to log position `position`, and
    /// returns its address. `pages` is the map segment that a concurrent full checkpoint is writing, with its
    /// durable length in bytes.
    pub(super) async fn write_incremental(
        &self,
        position: Position,
        delta: Vec<u8>,
        pages: Option<(SegmentId, u32)>,
    ) -> Result<CheckpointAddress, LaneError> {
        let delta_bytes = delta.len();
        let mut open = self.unsealed_segments();
        open.extend(pages);
        let mut record = self.build_incremental(position, delta, &open);
        let (address, bytes) = match self.write_record(&mut record).await {
            Ok(written) => written,
            Err(error) => {
                // The delta is lost; its operations are now recorded only in the log.
                self.invalidate_base();
                return Err(error);
            }
        };
        if delta_bytes > 0 {
            self.records
                .borrow_mut()
                .as_mut()
                .expect("no checkpoint write is in flight")
                .incrementals
                .push(address);
        }
        self.base_bytes.set(bytes - delta_bytes);
        self.delta_bytes.set(self.delta_bytes.get() + delta_bytes);
        Ok(address)
    }

    /// Makes this and the following incremental checkpoints have the entries whose chunk lists are uncommitted.
    fn mark_changed_lists(&self) {
        let segments = &self.base.segments;
        let mut state = self.base.state_mut();
        self.recorded_lists.set(segments.uncommitted().version());
        for number in segments.uncommitted().numbers() {
            match segments.stripes().get(number) {
                Some(stripe) => {
                    stripe.sources().iter().for_each(|source| state.mark_segment_changed(*source))
                }
                None if state.table().get(number).is_some() => state.mark_segment_changed(number),
                None => {}
            }
        }
    }

    /// Builds the record of an incremental checkpoint: the base plus `delta`, which leads to `position`.
    /// `open` has the durable lengths of the map and relocation segments that are being written.
    fn build_incremental(&self, position: Position, delta: Vec<u8>, open: &[(SegmentId, u32)]) -> Checkpoint {
        self.encoder.checkpoint_built();
        self.mark_changed_lists();
        open.iter().for_each(|(id, _)| self.base.state_mut().mark_segment_changed(*id));
        let base = self.base_record.borrow();
        let written = self.records.borrow();
        let state = self.base.state();
        // Deltas omit readdressing. Only an interim checkpoint can follow it, and that frees no segment.
        let has_old_addresses = self.relocations.has_uncommitted_addresses();
        let mut segments = Vec::new();
        let mut removed_segments = Vec::new();
        for (id, segment) in state.table().changed() {
            match segment {
                // Record the base's live count: recovery accounts for the deltas when it applies them.
                Some(segment) => segments.push(self.segment_record((id, segment), open, has_old_addresses)),
                None => removed_segments.push(id),
            }
        }
        Checkpoint {
            epoch: self.base.epoch,
            position,
            next_segment: self.base.segments.next_number(),
            scrub: self.findings.saved_with(state.scrub_cursor()),
            segments,
            removed_segments,
            earlier_deltas: written.as_ref().expect("no checkpoint write is in flight").incrementals.clone(),
            delta,
            ..base.as_ref().expect("an incremental checkpoint has a base").clone()
        }
    }
}
