//! The GC reserve: slots set aside for checkpoints, compaction and changes that free space.
//!
//! Each kind of work must leave enough slots for the steps that follow it, or several lanes could each hold some slots and wait for
//! more. With a reserve of 12, the work may take slots until this many are free:
//!
//! | Step | Any lane | A freeing lane |
//! |---|---|---|
//! | a switch, or the log segment of an operation without data | 7 | 3 |
//! | compaction | 7 | up to 4 |
//! | map pages | 6 | 2 |
//! | the record of a checkpoint | 5 | 1 |
//! | a log segment that lets its lane free slots at once | 0 | 0 |
//!
//! A lane keeps the segments that it has opened, and opens new ones after each takeover. Enough lanes thus use up all that they
//! may take. The lower limits are therefore only for a [freeing lane](Reserve::FreeingGc), which returns more than it takes.
//!
//! Slots taken by compaction are *borrowed*: they count towards the reserve until as many slots have been freed, so that host
//! writes keep the free space they had. Slots taken by checkpoints and switches shrink the reserve until other slots are freed, so
//! that compaction gets its share of the remainder even after they have used most of it.

use std::time::Duration;

use ashlar_env::{Env, Instant};

use super::StoreInner;
use crate::chunks::Reserve;
use crate::ids::{ChunkId, SegmentKind};

/// Minimum number of reserve slots available to compaction: enough for one round.
const COMPACTED_SLOTS_MIN: u32 = 8;

/// Reserve slots that compaction never takes, capped at 1/3 of the reserve. The checkpoint that frees the
/// compacted segments needs them.
const CHECKPOINT_SLOTS_MIN: u32 = 3;

/// The log has 1 in this many slots of the reserve to itself, and at most `LOG_SLOTS_MAX`.
const SLOTS_PER_LOG_SLOT: u32 = 12;
const LOG_SLOTS_MAX: u32 = 3;

/// The segments that a lane opens to free space: for its log, its map pages, its checkpoints and its compaction.
pub(crate) const SEGMENTS_TO_FREE_SPACE: u32 = 4;

/// Besides [`SEGMENTS_TO_FREE_SPACE`], 1 in this many slots of the reserve is kept for freeing lanes.
const SLOTS_PER_FREEING_SLOT: u32 = 16;

/// The time that a lane gets for the checkpoint after a switch or a marker, before other lanes may take the last slots.
const CHECKPOINT_TIME: Duration = Duration::from_secs(5);

/// Returns the number of slots that compaction may use of a reserve of `reserve_slots`.
pub(crate) fn compaction_slots(reserve_slots: u32) -> u32 {
    COMPACTED_SLOTS_MIN.max(reserve_slots / 3)
}

impl<E: Env, D> StoreInner<E, D> {
    /// Returns the number of slots that `id`, the log segment of a switch or a marker, may not use.
    ///
    /// The last slots are only for [`Reserve::Log`]. Suppose that an interrupted checkpoint of lane X has taken all other slots, and
    /// that X may delete those chunks only after its switch. If lane Y took the last slot, Y would find no slot for the checkpoint
    /// that returns it, and X would never switch.
    ///
    /// A lane frees its previous segment only with a checkpoint, for which the logs of other lanes must leave room for a while.
    /// A lane that has failed to create its segment on all replicas has deleted it, and needs no checkpoint.
    pub fn admit_log(&self, id: ChunkId, reserve: Reserve) -> u32 {
        let now = self.env.now();
        let table = self.table.borrow();
        let is_recent = |(other, at): (ChunkId, Instant)| {
            other.lane != id.lane
                && now.since(at) < CHECKPOINT_TIME
                && (table.chunks.contains_key(&other) || table.creating.contains_key(&other))
        };
        let mut withheld =
            if reserve == Reserve::Log { 0 } else { self.slots_after(SegmentKind::Log, reserve) };
        if self.last_log_grant.get().is_some_and(is_recent) {
            withheld = withheld
                .max(self.log_slots() + CHECKPOINT_SLOTS_MIN.min(self.reserve_slots_target.get() / 3));
        }
        if table.available() as u32 > withheld {
            self.last_log_grant.set(Some((id, now)));
        }
        withheld
    }
}

impl<E, D> StoreInner<E, D> {
    /// Returns the number of free slots currently withheld from host writes.
    pub fn withheld_slots(&self) -> u32 {
        self.reserve_slots.get().saturating_sub(self.borrowed_slots.get())
    }

    /// Returns the number of slots that only the log may take. It does not shrink with the reserve.
    fn log_slots(&self) -> u32 {
        LOG_SLOTS_MAX.min(self.reserve_slots_target.get() / SLOTS_PER_LOG_SLOT)
    }

    /// Returns the number of slots that a chunk of `kind` must leave to the later steps of freeing space, and to freeing lanes.
    fn slots_after(&self, kind: SegmentKind, reserve: Reserve) -> u32 {
        let target = self.reserve_slots_target.get();
        let later_steps = match kind {
            SegmentKind::Checkpoint => 0,
            SegmentKind::Map => 1,
            SegmentKind::Log | SegmentKind::Relocated | SegmentKind::Shard => 2,
        };
        let for_freeing_lanes = match reserve {
            Reserve::FreeingGc | Reserve::FreeingSwitch => 0,
            _ => SEGMENTS_TO_FREE_SPACE + target / SLOTS_PER_FREEING_SLOT,
        };
        // A reserve that has no slot for the log is too small to be divided.
        if self.log_slots() == 0 { 0 } else { self.log_slots() + later_steps + for_freeing_lanes }
    }

    /// Returns the number of reserve slots that a chunk of `kind` may not use, unless it is for a switch or a marker.
    pub fn withheld_from(&self, kind: SegmentKind, reserve: Reserve) -> u32 {
        let all = self.reserve_slots.get();
        let left = self.log_slots() + CHECKPOINT_SLOTS_MIN.min(all / 3);
        let beyond_share = all.saturating_sub(compaction_slots(all)).max(left);
        match (kind, reserve == Reserve::FreeingGc) {
            (SegmentKind::Map | SegmentKind::Checkpoint, _) | (SegmentKind::Log, true) => {
                self.slots_after(kind, reserve)
            }
            // The checkpoint after a round may need no new segment, so this limit can sink with the reserve.
            (SegmentKind::Relocated | SegmentKind::Shard, true) => beyond_share,
            (_, false) => beyond_share.max(self.slots_after(kind, reserve)),
        }
    }

    /// Returns the number of free slots plus those borrowed by compaction.
    fn free_with_borrowed(&self) -> u32 {
        self.table.borrow().available() as u32 + self.borrowed_slots.get()
    }

    /// Accounts for a chunk of `kind` created with access to the part `used` of the reserve.
    pub fn count_taken(&self, kind: SegmentKind, used: Reserve) {
        let reserve = self.reserve_slots.get();
        match kind {
            SegmentKind::Log if used == Reserve::Gc => {}
            SegmentKind::Relocated | SegmentKind::Shard => {
                self.borrowed_slots.set((self.borrowed_slots.get() + 1).min(reserve / 2))
            }
            SegmentKind::Log | SegmentKind::Map | SegmentKind::Checkpoint => {
                if self.free_with_borrowed() < reserve {
                    self.reserve_slots.set(reserve - 1);
                }
            }
        }
    }

    /// Accounts for a freed slot. It first repays a slot borrowed by compaction, then refills the reserve.
    pub fn count_freed(&self) {
        self.borrowed_slots.set(self.borrowed_slots.get().saturating_sub(1));
        let reserve = self.reserve_slots.get();
        if self.free_with_borrowed() > reserve {
            self.reserve_slots.set((reserve + 1).min(self.reserve_slots_target.get()));
        }
    }
}

/// Returns the GC reserve, in slots, of a store with `slots` slots. 12 slots cover one round of compaction
/// and checkpointing before it frees space; 1/128 of the store covers the maps, which grow with the data. See
/// `lane/space/headroom.rs`.
#[must_use]
pub fn reserve_slots(slots: u32) -> u32 {
    12 + slots / 128
}
