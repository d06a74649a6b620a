//! Thick volumes: their whole size has space from the beginning, so that writing to one never fails for want of it.
//!
//! What a lane can come to is all that lives in it now, less what only thick volumes hold, and the sizes of these: as much as if
//! all were written, each block as it is (what compression saves is never counted on). The lane has so many segments
//! promised by its stores that this takes no more than four fifths of them: then compaction always has something to gain, and
//! a thick volume is written, overwritten and unmapped without ever needing more.
//!
//! | What comes | What the lane can come to |
//! |---|---|
//! | a write to a thick volume, an unmap | stays the same |
//! | a thick volume is made, or grows | more by that: refused where it cannot be promised |
//! | a snapshot | more by what only thick volumes held: all of it may be overwritten now. Refused where it cannot be promised |
//! | a write to a thin volume of the group | more by that: refused as on a full device where it cannot be promised |
//! | a snapshot or a volume is let go of | less; it is counted again what thick volumes alone hold |
//!
//! A copy would let others hold what a thick volume holds; from and to thick volumes data are copied instead.

use std::cell::Cell;

use ashlar_env::Env;

use crate::chunks::{Chunks, Promise};
use crate::ids::{BLOCK_BYTES, BLOCK_GRANULES, GRANULE_BYTES};
use crate::map::Entry;

use super::background::Want;
use super::core::{Core, SnapshotNumber, VolumeNumber, blocks_of};
use super::{Inner, LaneError};
use crate::signal::Signal;

/// The part of promised segments that data may take, as a fraction.
const FILLED: (u64, u64) = (4, 5);

/// Segments promised beside those for data: of the log, pages and checkpoints those that are being written and those
/// that are about to be deleted.
const SEGMENTS_BESIDE: u32 = 8;

/// What makes a volume thick.
#[derive(Clone, Copy, Debug)]
pub struct Thick {
    /// Granules that it alone holds, as far as that is known: never more than it does.
    pub alone: i64,
    /// That is to be counted again.
    pub recount: bool,
    /// The generation from which on changes count on top of what was counted.
    since: u64,
}

impl Thick {
    /// Of a volume of which nothing is known to be its alone.
    pub const UNKNOWN: Self = Self { alone: 0, recount: true, since: 0 };
    /// Of a volume that alone holds nothing.
    pub const NOTHING: Self = Self { alone: 0, recount: false, since: 0 };

    /// Of a volume that alone holds nothing, whatever was changed in generations up to this one.
    pub const fn nothing_after(generation: u64) -> Self {
        Self { since: generation + 1, ..Self::NOTHING }
    }

    /// `old` gave way to `new` in the volume, in `generation`; what was born up to `floor` a snapshot holds as well.
    pub fn replaced(&mut self, old: Entry, new: Entry, floor: SnapshotNumber, generation: u64) {
        if generation < self.since {
            return;
        }
        let alone = |entry: Entry| {
            let is_own = !entry.is_empty() && !entry.is_copy() && entry.birth() > floor;
            if is_own { i64::from(entry.granules()) } else { 0 }
        };
        self.alone += alone(new) - alone(old);
    }
}

/// Bytes that the stores are to promise beside what the lane comes to.
#[must_use = "they are given up when this is dropped"]
pub(super) struct HeldBytes<'a>(&'a Cell<u64>, u64);

/// Why bytes are not held.
pub(super) enum Unheld {
    /// There is no space for all of them, but for so many.
    Full(u64),
    /// Making space failed.
    Failed(LaneError),
}

impl From<Unheld> for LaneError {
    fn from(why: Unheld) -> Self {
        match why {
            Unheld::Full(_) => Self::Full,
            Unheld::Failed(error) => error,
        }
    }
}

impl Unheld {
    /// Says what `bytes` were to be reserved for.
    pub(super) fn unreserved(self, what: &'static str, bytes: u64) -> LaneError {
        match self {
            Self::Full(bytes_max) => LaneError::Unreserved { what, bytes, bytes_max },
            Self::Failed(error) => error,
        }
    }
}

impl<'a> HeldBytes<'a> {
    fn new(all: &'a Cell<u64>, bytes: u64) -> Self {
        all.set(all.get() + bytes);
        Self(all, bytes)
    }
}

impl Drop for HeldBytes<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - self.1);
    }
}

/// The right to ask the stores for a promise.
struct Asking<'a>(&'a Cell<bool>, &'a Signal);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.set(false);
        self.1.notify();
    }
}

/// A snapshot is being cut: what thick volumes alone hold counts as the snapshot's as well.
#[must_use = "it is theirs alone again when this is dropped"]
pub(super) struct Cutting<'a>(&'a Cell<bool>);

impl<'a> Cutting<'a> {
    fn new(is_cutting: &'a Cell<bool>) -> Self {
        is_cutting.set(true);
        Self(is_cutting)
    }
}

impl Drop for Cutting<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

impl Core {
    /// Whether a volume is thick.
    pub fn is_thick(&self, volume: VolumeNumber) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| volume.thick.is_some())
    }

    /// What only thick volumes hold, in granules.
    pub fn thick_alone(&self) -> u64 {
        let thick = self.volumes.values().filter_map(|volume| volume.thick);
        thick.map(|thick| thick.alone.max(0) as u64).sum()
    }

    /// What lives in the lane, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.table.live().max(0) as u64 * GRANULE_BYTES as u64
    }

    /// What the lane can come to, in bytes, of which `alone` granules only thick volumes hold; `None` without thick volumes.
    fn comes_to_bytes(&self, alone: u64) -> Option<u64> {
        let thick = || self.volumes.values().filter(|volume| volume.thick.is_some());
        thick().next()?;
        let granules = |size_bytes: u64| blocks_of(size_bytes) * u64::from(BLOCK_GRANULES);
        let sizes = thick().map(|volume| granules(volume.size_bytes)).fold(0, u64::saturating_add);
        let live = self.table.live().max(0) as u64;
        let all = live.saturating_sub(alone).saturating_add(sizes);
        Some(all.saturating_mul(GRANULE_BYTES as u64))
    }

    /// Whether it has to be counted what thick volumes alone hold.
    pub fn wants_recount(&self) -> bool {
        self.volumes.values().any(|volume| volume.thick.is_some_and(|thick| thick.recount))
    }

    /// Something was let go of that thick volumes may have shared.
    pub fn want_recount(&mut self) {
        let thick = self.volumes.values_mut().filter_map(|volume| volume.thick.as_mut());
        thick.for_each(|thick| thick.recount = true);
    }

    /// Takes what thick volumes store for theirs alone where nobody else can hold anything of it; the others are to be
    /// counted.
    pub fn find_alone(&mut self) {
        let Self { volumes, snapshots, table, .. } = self;
        for (number, volume) in volumes.iter_mut() {
            let Some(thick) = volume.thick.as_mut().filter(|thick| thick.recount) else { continue };
            let held = snapshots.values().any(|snapshot| snapshot.volumes.contains_key(number));
            if !held && volume.origin.is_none() && table.shared.len() == 0 {
                *thick = Thick { alone: volume.space.stored.now(), ..Thick::NOTHING };
            }
        }
    }

    /// A volume to be counted again, and the generation. What is written to it from now on counts on top: the version that is
    /// counted is kept until a checkpoint has merged it, so that no change of before it is merged with one of after it.
    fn begin_recount(&mut self) -> Option<(VolumeNumber, u64)> {
        self.find_alone();
        let since = self.generation + 1;
        let (number, tree) = self.volumes.iter_mut().find_map(|(number, volume)| {
            let thick = volume.thick.as_mut().filter(|thick| thick.recount)?;
            *thick = Thick { since, ..Thick::NOTHING };
            Some((*number, volume.tree.clone()))
        })?;
        self.generation = since;
        self.counted.push((since, tree));
        Some((number, since))
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Segments that `bytes` of data take at worst.
    fn segments_for(&self, bytes: u64) -> u32 {
        let each = u64::from(self.segments.segment_bytes()) * FILLED.0 / FILLED.1;
        u32::try_from(bytes.div_ceil(each)).unwrap_or(u32::MAX / 8).saturating_add(SEGMENTS_BESIDE)
    }

    /// Waits until nobody else asks for a promise. The stores may be on another reactor, and what they have promised is
    /// known only between two answers.
    async fn asking(&self) -> Asking<'_> {
        self.asked.wait_until(|| !self.asking.replace(true)).await;
        Asking(&self.asking, &self.asked)
    }

    async fn promise(&self, segments: u32, force: bool, _turn: &Asking<'_>) -> Result<(), u32> {
        // What is given back is gone at once, what is asked for is there when it was promised.
        self.promised.set(segments.min(self.promised.get()));
        let copies = self.segments.stores().len() as u8;
        let promised = self.segments.store(0).promise(self.id, Promise { segments, copies }, force).await;
        if promised.is_ok() {
            self.promised.set(segments);
        }
        promised
    }

    /// How much data fits so many segments at worst, in bytes, beside what the lane comes to with what is held.
    fn room_in(&self, segments: u32) -> u64 {
        let each = u64::from(self.segments.segment_bytes()) * FILLED.0 / FILLED.1;
        let all = u64::from(segments.saturating_sub(SEGMENTS_BESIDE)) * each;
        let core = self.core();
        let taken = core.comes_to_bytes(core.thick_alone()).unwrap_or_else(|| core.live_bytes());
        let room = all.saturating_sub(taken.saturating_add(self.held_bytes.get()));
        room - room % BLOCK_BYTES as u64
    }

    /// Segments for what the lane comes to, with what is held beside it; none where nothing is reserved.
    fn wanted(&self) -> u32 {
        let more = self.held_bytes.get();
        let core = self.core();
        // Whatever a count or a merge finds out to be theirs alone before the cut: the snapshot will hold it as well.
        let alone = if self.is_cutting.get() { 0 } else { core.thick_alone() };
        let bytes = core.comes_to_bytes(alone).or_else(|| (more > 0).then(|| core.live_bytes()));
        bytes.map_or(0, |bytes| self.segments_for(bytes.saturating_add(more)))
    }

    /// Has the stores promise what the lane comes to now, as far as they can; all of it with `force`.
    pub(super) async fn adjust_promise(&self, force: bool) {
        let turn = self.asking().await;
        let wanted = self.wanted();
        if wanted != self.promised.get() {
            // What cannot be had is asked for again with the next change.
            let _ = self.promise(wanted, force, &turn).await;
        }
    }

    /// Has the stores promise all that is wanted now.
    ///
    /// # Errors
    /// How many segments they could promise.
    async fn promise_wanted(&self, turn: &Asking<'_>) -> Result<(), u32> {
        let wanted = self.wanted();
        if wanted <= self.promised.get() { Ok(()) } else { self.promise(wanted, false, turn).await }
    }

    /// Has the stores promise what the lane comes to when a snapshot holds what thick volumes alone hold now, until the result is
    /// dropped. For whoever has closed the gate: it makes no space, since hosts would wait for that.
    ///
    /// # Errors
    /// [`LaneError::Unreserved`]
    pub(super) async fn hold_for_cut(&self) -> Result<Cutting<'_>, LaneError> {
        let turn = self.asking().await;
        let cutting = Cutting::new(&self.is_cutting);
        let Err(segments) = self.promise_wanted(&turn).await else { return Ok(cutting) };
        drop(cutting);
        let bytes = self.core().thick_alone() * GRANULE_BYTES as u64;
        let what = "thick volumes could be overwritten while the snapshot keeps what they hold";
        Err(Unheld::Full(self.room_in(segments)).unreserved(what, bytes))
    }

    /// Has the stores promise `bytes` beside what the lane comes to, for as long as the result is held. Makes space where there
    /// is none.
    ///
    /// # Errors
    /// [`Unheld`]
    pub(super) async fn hold_bytes(&self, bytes: u64) -> Result<HeldBytes<'_>, Unheld> {
        let mut bytes_max = 0;
        for again in [false, true] {
            if again {
                self.turn(Want::Space).await.map_err(Unheld::Failed)?;
            }
            let turn = self.asking().await;
            // Not before its turn: those before it would ask for it as well, and might be refused for that.
            let held = HeldBytes::new(&self.held_bytes, bytes);
            match self.promise_wanted(&turn).await {
                Ok(()) => return Ok(held),
                Err(segments) => {
                    drop(held);
                    bytes_max = self.room_in(segments);
                }
            }
        }
        Err(Unheld::Full(bytes_max))
    }

    /// Sees to it that `bytes` for `volume` take nothing that thick volumes have reserved.
    ///
    /// # Errors
    /// [`LaneError::Full`]
    pub(super) async fn admit_bytes(
        &self,
        volume: VolumeNumber,
        bytes: u64,
    ) -> Result<Option<HeldBytes<'_>>, LaneError> {
        if self.promised.get() == 0 || self.core().is_thick(volume) {
            return Ok(None);
        }
        Ok(Some(self.hold_bytes(bytes).await?))
    }

    /// Counts what thick volumes alone hold where that has become more.
    pub(super) async fn recount_thick(&self) {
        let mut counted = false;
        // What is being let go of may still be held.
        while !self.core().has_pending_deletions() {
            counted |= self.core().wants_recount();
            let Some((number, generation)) = self.core().begin_recount() else { break };
            // A map that cannot be read: it stays at what is written from now on.
            let alone = self.alone_bytes(number).await.unwrap_or(0);
            let mut core = self.core();
            let same = core.generation == generation;
            if let Some(thick) = core.volumes.get_mut(&number).and_then(|volume| volume.thick.as_mut()) {
                if !same {
                    // A snapshot was cut meanwhile: with the next turn.
                    thick.recount = true;
                    break;
                }
                thick.alone += (alone / GRANULE_BYTES as u64) as i64;
            }
        }
        if counted {
            self.adjust_promise(false).await;
        }
    }
}
