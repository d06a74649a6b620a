//! The GC reserve: slots set aside for checkpoints, compaction and changes that free space.
//!
//! Only a log segment that lets its lane free slots at once may take the last slots. Checkpoints and other switches may use the rest
//! of the reserve, and other work only a part of it. `tests/models/space.pml` shows why. Slots taken by compaction are
//! *borrowed*: they count towards the reserve until as many slots have been freed, so that host writes keep
//! the free space they had. Slots taken by checkpoints shrink the reserve until other slots are freed, so
//! that compaction gets its share of the remainder even after a checkpoint has used most of it.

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
        let withheld = match self.last_log_grant.get().is_some_and(is_recent) {
            true => self.log_slots() + CHECKPOINT_SLOTS_MIN.min(self.reserve_slots_target.get() / 3),
            false if reserve == Reserve::Log => 0,
            false => self.log_slots(),
        };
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

    /// Returns the number of reserve slots that a chunk of `kind` may not use, unless it is for a switch or a marker.
    pub fn withheld_from(&self, kind: SegmentKind) -> u32 {
        let all = self.reserve_slots.get();
        match kind {
            // Compaction and changes that free space release no slots until the next checkpoint, so there
            // must always be space for one.
            SegmentKind::Relocated | SegmentKind::Shard | SegmentKind::Log => {
                let left = self.log_slots() + CHECKPOINT_SLOTS_MIN.min(all / 3);
                all.saturating_sub(compaction_slots(all)).max(left)
            }
            SegmentKind::Map | SegmentKind::Checkpoint => self.log_slots(),
        }
    }

    /// Returns the number of free slots plus those borrowed by compaction.
    fn free_with_borrowed(&self) -> u32 {
        self.table.borrow().available() as u32 + self.borrowed_slots.get()
    }

    /// Accounts for a chunk of `kind` created with access to the reserve.
    pub fn count_taken(&self, kind: SegmentKind) {
        let reserve = self.reserve_slots.get();
        match kind {
            SegmentKind::Log => {}
            SegmentKind::Relocated | SegmentKind::Shard => {
                self.borrowed_slots.set((self.borrowed_slots.get() + 1).min(reserve / 2))
            }
            SegmentKind::Map | SegmentKind::Checkpoint => {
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
