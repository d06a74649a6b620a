//! Amending the last whole checkpoint instead of making one.
//!
//! A whole checkpoint saves every page of a map that has changed: up to 8 KiB for a single block, and the whole segment table. An
//! amended one repeats what the last whole one says of the maps, and adds what has changed of the segment table and a digest of
//! what the log said since ([`super::digest`]); so the log before it is not needed any more, and its segments can be deleted or
//! compacted like all others.
//!
//! What the whole one refers to must be there as long as it is amended:
//!
//! * *Blocks* that have been overwritten since may go: the digest overwrites them again before anybody reads.
//! * *Pages* go with whole checkpoints only, once these are durable, and when something is let go of. After that, and after a whole
//!   checkpoint that failed half-way, there is nothing to amend ([`Inner::forget_base`]); while one is made there is ([`super::meanwhile`]).
//! * *Segments* stay in the table, without chunks where nothing in them is live, until a whole checkpoint knows nothing of them.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::{SegmentId, SegmentKind};
use crate::log::Position;
use crate::map::{Changes, Entry};
use crate::segment::ShardSet;

use super::checkpoint::{Place, segment_state};
use super::core::Core;
use super::state::{Spot, State};
use super::{Inner, LaneError};

/// Segments with checkpoints that amend the last whole one, beside the one that is written: they take slots until there is
/// another. So many at least, and one for so many slots.
const KEPT_MAX: usize = 2;
const SLOTS_PER_KEPT: u32 = 256;

/// What a leaf takes of memory beside its changes, in bytes.
const CHANGED_LEAF_BYTES: usize = 320;

/// What the digest says of a block that was written alone, in bytes.
pub(super) const DIGEST_BYTES: usize = 28;

/// Digests take no more than this part of the maps.
const MAP_PART: usize = 32;

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Whether there is a whole checkpoint that can be amended, and its digest has not become too long.
    pub(super) fn may_amend(&self) -> bool {
        let pending = self.shared.digest.borrow().len();
        self.digested_bytes.get() + pending <= self.digest_bytes_max()
            && self.amendments_left(pending) > 0
            && !self.renew.get()
            && !self.is_readdressing.get()
            && !self.has_leaves_to_spare()
            && !self.snapshots_hold_maps()
            && !self.needs_room()
            && !self.is_amending_narrow()
    }

    /// Whether more of maps may be in memory for snapshots alone than is to be for leaves. Each keeps what of the maps was
    /// written after it as it was, until a whole checkpoint has that; and a start needs the same memory again.
    fn snapshots_hold_maps(&self) -> bool {
        let core = self.core();
        let leaves_bytes = self.leaves_max.get() * core.shape.fanout() * size_of::<Entry>();
        core.unsaved_bytes > leaves_bytes as u64
            && core.snapshots.values().next_back().is_some_and(|latest| !latest.settled)
    }

    /// How often the last whole checkpoint can be amended by digests of so many bytes, at least about.
    pub(super) fn amendments_left(&self, digest_bytes: usize) -> usize {
        if self.base.borrow().is_none() || self.core().has_pending_deletions() {
            return 0;
        }
        // A segment takes both, twice with one copy; a little more may have changed since.
        let twice = 1 + usize::from(!self.segments.is_replicated());
        let room = self.segments.segment_bytes() as usize / 4 * 3 / twice;
        let kept = self.checkpoints.borrow().as_ref().map_or(0, |place| place.old.len());
        let kept_max = KEPT_MAX.max((self.segments.store(0).info().slots / SLOTS_PER_KEPT) as usize);
        (kept_max + 1).saturating_sub(kept) * (room / (self.base_bytes.get() + digest_bytes).max(1))
    }

    /// What digests may take, in bytes. A whole checkpoint costs by how many leaves have changed, and on a large volume that is one for
    /// nearly each block that is written at random. There it pays to wait until leaves have several: as long as half the memory for
    /// leaves holds the changes, and a start, which applies the digests, reads more of the maps than of these.
    pub(super) fn digest_bytes_max(&self) -> usize {
        let core = self.core();
        let mapped: i64 = core.volumes.values().map(|volume| volume.space.mapped.now()).sum();
        let (mapped, fanout) = (mapped.max(0) as usize, core.shape.fanout());
        let memory = self.leaves_max.get() * fanout * size_of::<Entry>() / 2;
        let apart = memory / (CHANGED_LEAF_BYTES + Changes::EACH_BYTES);
        let together = memory.saturating_sub(mapped / fanout * CHANGED_LEAF_BYTES) / Changes::EACH_BYTES;
        let held = apart.max(together) * DIGEST_BYTES;
        self.config.digest_bytes_max.max(held.min(mapped * size_of::<Entry>() / MAP_PART))
    }

    /// Whether a part of it is on fewer devices than there are for it: a device may have been slow for a moment.
    fn is_amending_narrow(&self) -> bool {
        if !self.segments.is_replicated() {
            return false;
        }
        let could = self.segments.placeable(ShardSet::EMPTY).len();
        let place = self.checkpoints.borrow();
        let mut needed = place.iter().flat_map(Place::needed);
        needed.any(|segment| self.segments.shards(segment).len() < could)
    }

    /// The next checkpoint is a whole one.
    pub(super) fn forget_base(&self) {
        *self.base.borrow_mut() = None;
        self.shared.digest.borrow_mut().end();
    }

    /// Makes what is applied now part of a checkpoint, and deletes what that does not need: by amending the last whole one if
    /// it can be, else by another whole one. Ready when durable.
    pub(super) async fn save_log(&self) -> Result<(), LaneError> {
        let position = self.log().settled().await?;
        // What follows sees the same moment, up to the first await.
        if !self.may_amend() {
            return self.checkpoint().await;
        }
        let logged_bytes = self.shared.logged_bytes.get();
        self.core().empty_out(position.segment);
        let digest = self.shared.digest.borrow_mut().take();
        self.amend_by(position, digest, None).await?;
        self.shared.logged_bytes.set(self.shared.logged_bytes.get() - logged_bytes);
        self.activity.note(|activity| activity.amended += 1);
        self.adjust_promise(false).await;
        self.settle_space(position.segment).await
    }

    /// Amends the last whole checkpoint durably by `digest`, which leads to `position`. Where the checkpoint lies that has it. `pages`:
    /// the segment that a whole one is writing pages to, and how many bytes of it are durable.
    pub(super) async fn amend_by(
        &self,
        position: Position,
        digest: Vec<u8>,
        pages: Option<(SegmentId, u32)>,
    ) -> Result<Spot, LaneError> {
        let digest_bytes = digest.len();
        let mut state = self.amended(position, digest);
        state.open.extend(pages);
        let (spot, bytes) = match self.write_state(&mut state).await {
            Ok(written) => written,
            Err(error) => {
                // What the digest said is in the log only.
                self.forget_base();
                return Err(error);
            }
        };
        if digest_bytes > 0 {
            self.checkpoints.borrow_mut().as_mut().expect("none is being written").amending.push(spot);
        }
        self.base_bytes.set(bytes - digest_bytes);
        self.digested_bytes.set(self.digested_bytes.get() + digest_bytes);
        Ok(spot)
    }

    /// The last whole checkpoint with `digest` on top, which leads to `position`.
    fn amended(&self, position: Position, digest: Vec<u8>) -> State {
        let lost = self.lost_now();
        let base = self.base.borrow();
        let place = self.checkpoints.borrow();
        let core = self.core();
        let (mut segments, mut gone) = (Vec::new(), Vec::new());
        for (id, segment) in core.table.changed() {
            match segment {
                // What the digest says is counted again when it is applied.
                Some(segment) => segments.push(segment_state((id, segment))),
                None => gone.push(id),
            }
        }
        State {
            lost,
            epoch: self.epoch,
            position,
            next_segment: self.segments.next_number(),
            segments,
            gone,
            open: self.open_streams(),
            earlier: place.as_ref().expect("one checkpoint at a time").amending.clone(),
            digest,
            ..base.as_ref().expect("there is one to amend").clone()
        }
    }
}

impl Core {
    /// Takes the segments out of their chunks of which nothing is live and that lie before `position`, where the log will be
    /// replayed from.
    fn empty_out(&mut self, position: SegmentId) {
        let is_empty = |id: SegmentId, segment: &super::table::Segment| {
            let replayed = segment.kind == SegmentKind::Log && id >= position;
            segment.sealed.is_some() && !replayed && self.table.is_here(id) && self.table.is_empty(id)
        };
        let empty = self.table.all().filter(|(id, segment)| is_empty(*id, segment));
        let empty: BTreeSet<_> = empty.map(|(id, _)| id).collect();
        for id in empty {
            self.moved_out(id, BTreeMap::new());
        }
    }
}
