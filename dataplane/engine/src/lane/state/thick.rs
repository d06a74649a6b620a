//! The space that thick volumes own exclusively, from which [`crate::lane::reservation`] derives the
//! space to reserve.

use crate::ids::{BLOCK_GRANULES, Birth, GRANULE_BYTES, Generation};
use crate::lane::state::{LaneState, VolumeNumber, blocks_of};
use crate::map::Entry;

/// The space reservation state of a thick volume.
#[derive(Clone, Copy, Debug)]
pub struct Thick {
    /// A lower bound on the granules that the volume owns exclusively.
    pub exclusive: i64,
    /// True if that number must be recounted.
    pub recount: bool,
    /// The first generation whose changes are added on top of the last count.
    since: Generation,
}

impl Thick {
    /// The state of a volume whose exclusive space has not been counted.
    pub const UNKNOWN: Self = Self { exclusive: 0, recount: true, since: Generation::LOADED };
    /// The state of a volume that owns nothing exclusively.
    pub const NONE_EXCLUSIVE: Self = Self { exclusive: 0, recount: false, since: Generation::LOADED };

    /// Returns the state of a volume that owns nothing exclusively, ignoring changes up to `generation`.
    pub const fn none_exclusive_after(generation: Generation) -> Self {
        Self { since: generation.next(), ..Self::NONE_EXCLUSIVE }
    }

    /// Accounts for `new` replacing `old` in `generation`. Entries with a birth up to `floor` are shared with
    /// a snapshot.
    pub fn replaced(&mut self, old: Entry, new: Entry, floor: Birth, generation: Generation) {
        if generation < self.since {
            return;
        }
        let exclusive = |entry: Entry| {
            let is_own = !entry.is_empty() && !entry.is_reflink() && entry.birth() > floor;
            if is_own { i64::from(entry.granules()) } else { 0 }
        };
        self.exclusive += exclusive(new) - exclusive(old);
    }
}

impl LaneState {
    /// Returns true if `volume` exists and is thick.
    pub fn is_thick(&self, volume: VolumeNumber) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| volume.thick.is_some())
    }

    /// Returns the granules that thick volumes own exclusively.
    pub fn thick_exclusive(&self) -> u64 {
        let thick = self.volumes.values().filter_map(|volume| volume.thick);
        thick.map(|thick| thick.exclusive.max(0) as u64).sum()
    }

    /// Returns the lane's live data, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.table.live().max(0) as u64 * GRANULE_BYTES as u64
    }

    /// Returns the lane's worst-case usage in bytes, given that thick volumes own `exclusive` granules
    /// exclusively. Returns `None` if there are no thick volumes.
    pub fn worst_case_bytes(&self, exclusive: u64) -> Option<u64> {
        let thick = || self.volumes.values().filter(|volume| volume.thick.is_some());
        thick().next()?;
        let granules = |size_bytes: u64| blocks_of(size_bytes) * u64::from(BLOCK_GRANULES);
        let sizes = thick().map(|volume| granules(volume.size_bytes)).fold(0, u64::saturating_add);
        let live = self.table.live().max(0) as u64;
        let all = live.saturating_sub(exclusive).saturating_add(sizes);
        Some(all.saturating_mul(GRANULE_BYTES as u64))
    }

    /// Returns true if the exclusive space of a thick volume must be recounted.
    pub fn needs_recount(&self) -> bool {
        self.volumes.values().any(|volume| volume.thick.is_some_and(|thick| thick.recount))
    }

    /// Marks all thick volumes for a recount, after the reclamation of a version that they may have shared
    /// blocks with.
    pub fn request_recount(&mut self) {
        let thick = self.volumes.values_mut().filter_map(|volume| volume.thick.as_mut());
        thick.for_each(|thick| thick.recount = true);
    }

    /// Completes the recount of thick volumes that cannot share any block: all of their stored data is
    /// exclusive. The others stay marked for a recount.
    pub fn count_unshared(&mut self) {
        let Self { volumes, snapshots, table, .. } = self;
        for (number, volume) in volumes.iter_mut() {
            let Some(thick) = volume.thick.as_mut().filter(|thick| thick.recount) else { continue };
            let in_snapshot = snapshots.values().any(|snapshot| snapshot.volumes.contains_key(number));
            if !in_snapshot && volume.origin.is_none() && table.reflinks.len() == 0 {
                *thick = Thick { exclusive: volume.space.stored.now(), ..Thick::NONE_EXCLUSIVE };
            }
        }
    }

    /// Starts the recount of the next marked volume, and returns its number and the new generation. Later
    /// writes are added on top of the count. The counted version is retained until a checkpoint has merged
    /// it, so that changes before and after this point are never merged with each other.
    pub fn begin_recount(&mut self) -> Option<(VolumeNumber, Generation)> {
        self.count_unshared();
        let since = self.generation.next();
        let (number, tree) = self.volumes.iter_mut().find_map(|(number, volume)| {
            let thick = volume.thick.as_mut().filter(|thick| thick.recount)?;
            *thick = Thick { since, ..Thick::NONE_EXCLUSIVE };
            Some((*number, volume.tree.clone()))
        })?;
        self.generation = since;
        self.counted.push((since, tree));
        Some((number, since))
    }

    /// Ends the recount of volume `number` that began in `generation` and found `exclusive` granules. Returns false,
    /// and marks the volume again, if a barrier such as a snapshot has invalidated the count.
    pub fn finish_recount(&mut self, number: VolumeNumber, generation: Generation, exclusive: i64) -> bool {
        assert!(generation <= self.generation, "a recount ends before it began");
        let Some(thick) = self.volumes.get_mut(&number).and_then(|volume| volume.thick.as_mut()) else {
            return true;
        };
        if self.generation != generation {
            thick.recount = true;
            return false;
        }
        thick.exclusive += exclusive;
        true
    }
}
