//! The in-memory state of a lane, and how log operations change it. Nothing here blocks: operations are
//! applied synchronously, in log order.
//!
//! The fields of [`LaneState`] are private to this module. Components read them through `accessors`, and change
//! them through the operations that the other files define by topic.

mod accessors;
pub(super) mod barrier_counter;
pub(super) mod deletion;
mod load;
mod map_pages;
mod numbers;
pub(super) mod reflink_counts;
mod relocation;
mod retention;
pub(super) mod segment_table;
mod segments;
pub(super) mod thick;
mod translations;
pub(super) mod versions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ashlar_env::units::VolumeId;

use crate::format::checkpoint::{Root, ScrubCursor, SnapshotVolumeRecord, VolumeRecord};
use crate::format::compression::Compression;
use crate::format::control::Control;
use crate::format::lineage::Lineage;
use crate::ids::{BLOCK_BYTES, Birth, GRANULE_BYTES, Generation, SegmentId, SegmentKind, SnapshotNumber};
use crate::lane::state::barrier_counter::Counter;
use crate::lane::state::deletion::{PendingDeletions, Reclamation};
use crate::lane::state::segment_table::{Released, Table};
use crate::lane::state::thick::Thick;
use crate::map::{Address, Entry, MapAccounting, Missing, Shape, Tree};

/// A volume's number within its lane, starting at 1.
pub type VolumeNumber = u32;

/// A volume.
pub struct Volume {
    /// The volume's UUID.
    pub id: VolumeId,
    /// Size in bytes.
    pub size_bytes: u64,
    /// The block map.
    pub tree: Tree,
    /// For a clone, the source snapshot and the source volume in it.
    pub origin: Option<(SnapshotNumber, VolumeNumber)>,
    /// Space usage.
    pub space: Space,
    /// Space reservation state; `None` for a thin volume.
    pub thick: Option<Thick>,
}

/// The space usage of a volume.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    /// Mapped blocks.
    pub mapped: Counter,
    /// Granules that the mapped blocks occupy.
    pub stored: Counter,
    /// Mapped blocks whose data is in the block store of the dedup domain.
    pub deduplicated: Counter,
    /// Changes of generations up to this one are ignored: they belong to a version that a restore discarded.
    /// The restore reset the counters, but the entries those changes replaced may only be discovered later.
    pub since: Generation,
}

/// A volume's state within a snapshot.
#[derive(Clone)]
pub struct SnapshotVolume {
    /// For a clone, the source snapshot and the source volume in it.
    pub origin: Option<(SnapshotNumber, VolumeNumber)>,
    /// Size in bytes.
    pub size_bytes: u64,
    /// The block map.
    pub tree: Tree,
    /// Space usage.
    pub space: Space,
}

/// A snapshot.
pub struct Snapshot {
    /// The volumes that the snapshot contains.
    pub volumes: BTreeMap<VolumeNumber, SnapshotVolume>,
    /// The last generation that the snapshot includes. Changes up to this generation belong to the snapshot
    /// even if they are merged into the map later.
    pub generation: Generation,
    /// True once a full checkpoint has persisted the snapshot.
    pub is_checkpointed: bool,
    /// Whether it was deleted, and how far its reclamation is.
    pub phase: SnapshotPhase,
}

/// The life cycle of a snapshot.
pub enum SnapshotPhase {
    /// Not deleted.
    Live,
    /// Deleted, but other versions still need it: see [`LaneState::release_retained`].
    Retained,
    /// Deleted, and queued for the next reclamation batch. Space accounting and compaction treat it as live.
    Deleted,
    /// Part of the current reclamation batch.
    Reclaiming(Reclamation),
}

impl Snapshot {
    /// Returns true once the snapshot has been deleted, whether or not its reclamation has begun.
    #[must_use]
    pub const fn is_deleted(&self) -> bool {
        !matches!(self.phase, SnapshotPhase::Live)
    }

    /// Returns true if the snapshot is deleted and no other version needs it.
    #[must_use]
    pub const fn is_released(&self) -> bool {
        !matches!(self.phase, SnapshotPhase::Live | SnapshotPhase::Retained)
    }

    /// Returns the state of the snapshot's reclamation, if that has begun.
    #[must_use]
    pub const fn reclamation(&self) -> Option<&Reclamation> {
        match &self.phase {
            SnapshotPhase::Reclaiming(reclamation) => Some(reclamation),
            SnapshotPhase::Live | SnapshotPhase::Retained | SnapshotPhase::Deleted => None,
        }
    }
}

/// The in-memory metadata of a lane: volumes, snapshots and the segment table.
pub struct LaneState {
    /// The shape of all maps.
    shape: Shape,
    /// The volumes by number.
    volumes: BTreeMap<VolumeNumber, Volume>,
    /// The snapshots by number.
    snapshots: BTreeMap<SnapshotNumber, Snapshot>,
    /// The state of snapshot and volume deletion.
    deletions: PendingDeletions,
    /// The segment table.
    table: Table,
    /// The origin snapshot of each clone, including deleted and flattened clones. A clone does not own blocks
    /// with a birth up to its origin.
    origins: BTreeMap<VolumeNumber, SnapshotNumber>,
    /// Branches, base volumes and retained snapshots.
    lineage: Lineage,
    /// Changes whenever a volume or a snapshot is created, deleted or restored.
    versions: versions::Versions,
    /// The birth assigned to new writes; greater than every snapshot number.
    birth: Birth,
    /// The lowest snapshot number not yet assigned.
    next_snapshot: SnapshotNumber,
    /// Dirty map bytes: what a full checkpoint must write for the changes since the last one's barrier.
    dirty_map_bytes: u64,
    /// Incremented at every barrier: checkpoint, snapshot, restore or deletion.
    generation: Generation,
    /// The barrier of the running full checkpoint; `None` if none is running.
    barrier: Option<Barrier>,
    /// The last generation that a durable full checkpoint includes.
    checkpointed: Generation,
    /// The last generation that a committed checkpoint includes.
    committed: Generation,
    /// The number of the next volume.
    next_volume: VolumeNumber,
    /// The compression method for new blocks.
    compression: Compression,
    /// True while a restore of all lanes of the group is in progress: see [`crate::lane::multi_lane`].
    restoring: bool,
    /// The progress of scrubbing, which every checkpoint saves.
    scrub: ScrubCursor,
    /// Map pages at or after this address may not be durable yet, so they cannot be read back.
    volatile_from: Option<Address>,
    /// Versions of thick volumes whose exclusive blocks have been counted, each with the generation that
    /// follows it.
    counted: Vec<(Generation, Tree)>,
    /// Segments whose chunks await deletion.
    dead: BTreeSet<SegmentId>,
    /// Segments that have left the table, and whose chunks the last durable full checkpoint may still need.
    dropped: BTreeSet<SegmentId>,
    /// Map leaves cached in memory, oldest first.
    leaves: VecDeque<(VolumeNumber, u64)>,
    /// True if the last eviction pass left more leaves cached than the limit allows.
    is_leaf_cache_over_limit: bool,
}

/// The point up to which a full checkpoint includes changes.
#[derive(Clone, Copy)]
struct Barrier {
    /// The last generation that the checkpoint includes.
    generation: Generation,
    /// The checkpoint includes the writes at lower log addresses.
    address: Address,
}

/// Space accounting for changes to one volume's map.
pub struct Accounting<'a> {
    number: VolumeNumber,
    floor: Birth,
    barrier: Option<Barrier>,
    table: &'a mut Table,
    space: Option<&'a mut Space>,
    thick: Option<&'a mut Thick>,
    snapshots: &'a mut BTreeMap<SnapshotNumber, Snapshot>,
    /// The eviction queue for cached leaves; `None` for versions that are only loaded temporarily.
    leaves: Option<&'a mut VecDeque<(VolumeNumber, u64)>>,
    /// Under memory pressure: a leaf whose page lies before this address keeps only its changes in memory.
    evictable_before: Option<Address>,
}

impl Accounting<'_> {
    fn is_before_barrier(&self, generation: Generation) -> bool {
        self.barrier.is_none_or(|barrier| generation <= barrier.generation)
    }

    /// Returns the highest birth up to which the volume shares its blocks with a snapshot or its origin.
    fn shared_up_to(&self) -> Birth {
        let mut containing = self.snapshots.iter().rev();
        let latest = containing.find(|(_, snapshot)| snapshot.volumes.contains_key(&self.number));
        latest.map_or(self.floor, |(number, _)| self.floor.max(number.birth()))
    }

    /// Returns a birth that follows exactly those snapshots that precede the changes of `generation`.
    fn birth_in(&self, generation: Generation) -> Birth {
        let latest = self.snapshots.iter().rev().find(|(_, snapshot)| snapshot.generation < generation);
        latest.map_or(Birth::FIRST, |(number, _)| number.next().birth())
    }

    /// Releases `old`, which an entry born at `birth` has replaced, unless a snapshot still references it.
    pub fn release(&mut self, old: Entry, birth: Birth, generation: Generation) {
        if old.is_empty() || old.birth() <= self.floor {
            return;
        }
        let before_barrier = self.is_before_barrier(generation);
        let number = self.number;
        let mut last = None;
        if old.birth() < birth {
            for (_, snapshot) in
                self.snapshots.range_mut(old.birth().first_snapshot()..birth.first_snapshot())
            {
                if !snapshot.volumes.contains_key(&number) {
                    continue;
                }
                match &mut snapshot.phase {
                    // Defer to the snapshot that is reclaimed last: crash recovery needs the entry until
                    // then.
                    SnapshotPhase::Reclaiming(reclamation) if generation > reclamation.generation() => {
                        let later = |last: &&mut Reclamation| last.generation() > reclamation.generation();
                        if !last.as_ref().is_some_and(later) {
                            last = Some(reclamation);
                        }
                    }
                    _ => return,
                }
            }
        }
        match last {
            Some(reclamation) => reclamation.defer_release(self.table, old),
            None => self.table.release(old, before_barrier),
        }
    }
}

impl MapAccounting for Accounting<'_> {
    fn replaced(&mut self, old: Entry, new: Entry, generation: Generation) {
        let before_barrier = self.is_before_barrier(generation);
        if let Some(space) = &mut self.space {
            space.replace(old, new, generation, before_barrier);
        }
        for snapshot in self.snapshots.values_mut().rev().take_while(|snapshot| !snapshot.is_checkpointed) {
            if snapshot.generation >= generation
                && let Some(member) = snapshot.volumes.get_mut(&self.number)
            {
                member.space.replace(old, new, generation, before_barrier);
            }
        }
        if self.thick.is_some() {
            let floor = self.shared_up_to();
            self.thick.iter_mut().for_each(|thick| thick.replaced(old, new, floor, generation));
        }
        // A reshared entry does not have the birth of its change.
        let birth = if new.birth() > self.floor { new.birth() } else { self.birth_in(generation) };
        self.release(old, birth, generation);
    }

    fn dropped(&mut self, old: Entry, generation: Generation) {
        let before_barrier = self.is_before_barrier(generation);
        if old.birth() > self.floor {
            self.table.release(old, before_barrier);
        }
    }

    fn leaf_in_memory(&mut self, block: u64) {
        if let Some(leaves) = &mut self.leaves {
            leaves.push_back((self.number, block));
        }
    }

    fn should_evict(&self, page: Entry) -> bool {
        self.evictable_before.is_some_and(|from| page.address() < from)
    }
}

/// Returns the number of blocks that cover `size_bytes` bytes, rounded up.
#[must_use]
pub const fn blocks_of(size_bytes: u64) -> u64 {
    size_bytes.div_ceil(BLOCK_BYTES as u64)
}

impl LaneState {
    /// Creates the state of an empty lane.
    #[must_use]
    pub fn new(shape: Shape) -> Self {
        Self {
            shape,
            volumes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            deletions: PendingDeletions::default(),
            table: Table::default(),
            origins: BTreeMap::new(),
            lineage: Lineage::default(),
            versions: versions::Versions::default(),
            birth: Birth::FIRST,
            next_snapshot: Birth::FIRST.first_snapshot(),
            dirty_map_bytes: 0,
            generation: Generation::FIRST,
            barrier: None,
            checkpointed: Generation::LOADED,
            committed: Generation::LOADED,
            next_volume: 1,
            compression: Compression::None,
            restoring: false,
            scrub: ScrubCursor::default(),
            volatile_from: None,
            counted: Vec::new(),
            dead: BTreeSet::new(),
            dropped: BTreeSet::new(),
            leaves: VecDeque::new(),
            is_leaf_cache_over_limit: false,
        }
    }

    /// Removes the volumes and snapshots of a lane that is gone, and returns their maps.
    pub fn take_trees(&mut self) -> Vec<Tree> {
        let members =
            std::mem::take(&mut self.snapshots).into_values().flat_map(|it| it.volumes.into_values());
        let volumes = std::mem::take(&mut self.volumes).into_values();
        volumes.map(|volume| volume.tree).chain(members.map(|member| member.tree)).collect()
    }

    /// Returns the number of the volume with UUID `id`, if it exists.
    #[must_use]
    pub fn number_of(&self, id: VolumeId) -> Option<VolumeNumber> {
        self.volumes.iter().find(|(_, volume)| volume.id == id).map(|(number, _)| *number)
    }

    /// Maps the blocks of `volume` starting at `first` to `entries`, and counts their granules as live.
    /// Entries beyond the end of the volume (it shrank after the write was submitted) are dropped.
    ///
    /// # Errors
    /// [`Missing`] if an inner page is not in memory. The preceding leaves have been updated by then.
    pub fn write(&mut self, volume: VolumeNumber, first: u64, entries: &[Entry]) -> Result<(), Missing> {
        let fanout = self.shape.fanout() as u64;
        let mut done = 0;
        while done < entries.len() {
            let block = first + done as u64;
            let leaf_remaining = (fanout - block % fanout) as usize;
            let end = entries.len().min(done + leaf_remaining);
            let part = &entries[done..end];
            self.set(volume, block, part.iter().copied())?;
            done = end;
        }
        Ok(())
    }

    /// Maps the blocks of `volume` starting at `first` to the data of `entries`, by reference (reflink).
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub fn copy(&mut self, volume: VolumeNumber, first: u64, entries: &[Entry]) -> Result<(), Missing> {
        let Some(blocks) = self.volumes.get(&volume).map(|volume| blocks_of(volume.size_bytes)) else {
            return Ok(());
        };
        let inside = blocks.saturating_sub(first).min(entries.len() as u64) as usize;
        let before_barrier = self.barrier.is_none_or(|barrier| self.generation <= barrier.generation);
        let mut reflinks = Vec::with_capacity(inside);
        for &entry in &entries[..inside] {
            // Take the reference before the old entry is released: both may point to the same block.
            let written_before_barrier = self.precedes_barrier(entry.address());
            self.table.add_reflink(entry, before_barrier, written_before_barrier);
            reflinks.push(entry.reflinked(self.birth));
        }
        self.write(volume, first, &reflinks)
    }

    /// Returns true if the data at `address` was written before the running checkpoint's barrier, or if none
    /// is running. Blocks are never readdressed while a checkpoint runs.
    fn precedes_barrier(&self, address: Address) -> bool {
        let Some(barrier) = self.barrier else { return true };
        let is_log = self.table.get(address.segment).is_none_or(|segment| segment.kind == SegmentKind::Log);
        !is_log || address < barrier.address
    }

    /// Turns `count` blocks of `volume`, starting at `first`, into holes.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub fn clear(&mut self, volume: VolumeNumber, first: u64, count: u64) -> Result<(), Missing> {
        let fanout = self.shape.fanout() as u64;
        let hole = Entry::hole(self.birth);
        let mut block = first;
        while let Some(found) = self.volumes.get(&volume) {
            let end = blocks_of(found.size_bytes).min(first.saturating_add(count));
            // Skip unmapped subtrees: a large volume has millions of leaves, most of them never written.
            block = found.tree.empty_subtree_end(block);
            if block >= end {
                break;
            }
            let run = (fanout - block % fanout).min(end - block);
            let holes = std::iter::repeat_n(hole, run as usize);
            self.set(volume, block, holes)?;
            block += run;
        }
        Ok(())
    }

    fn set(
        &mut self,
        number: VolumeNumber,
        block: u64,
        entries: impl ExactSizeIterator<Item = Entry> + Clone,
    ) -> Result<(), Missing> {
        let floor = self.origin_floor(number);
        let evictable_before = self.is_leaf_cache_over_limit.then_some(self.durable_before());
        let Self { volumes, snapshots, table, leaves, generation, barrier, birth, dirty_map_bytes, .. } =
            self;
        let Some(volume) = volumes.get_mut(&number) else { return Ok(()) };
        let before_barrier = barrier.is_none_or(|barrier| *generation <= barrier.generation);
        let beyond = blocks_of(volume.size_bytes);
        if block >= beyond {
            return Ok(());
        }
        let entries = entries.take((beyond - block) as usize);
        let mut accounting = Accounting {
            number,
            floor,
            barrier: *barrier,
            table,
            space: Some(&mut volume.space),
            thick: volume.thick.as_mut(),
            snapshots,
            leaves: Some(leaves),
            evictable_before,
        };
        *dirty_map_bytes += volume.tree.set(block, entries.clone(), *birth, *generation, &mut accounting)?;
        table.add_references(
            entries.filter(|entry| !entry.is_reflink() && entry.birth() > floor),
            before_barrier,
        );
        Ok(())
    }

    /// Applies a control operation. The caller has already met its preconditions (pages, log positions).
    ///
    /// # Errors
    /// [`Missing`] if a copy needs an inner page that is not in memory.
    pub fn apply_control(&mut self, control: &Control) -> Result<(), Missing> {
        self.versions.note(control);
        match *control {
            // Two concurrent requests used the same UUID; the first one wins.
            Control::Create { volume, id, .. }
            | Control::CreateInherited { volume, id, .. }
            | Control::Clone { volume, id, .. }
                if self.number_of(id).is_some() =>
            {
                self.next_volume = self.next_volume.max(volume + 1);
            }
            Control::Create { volume, id, size_bytes, thick } => {
                let tree = Tree::new(self.shape, blocks_of(size_bytes), Entry::EMPTY);
                let origin = None;
                let space = Space::default();
                let thick = thick.then_some(Thick::NONE_EXCLUSIVE);
                self.add(volume, Volume { id, size_bytes, tree, origin, space, thick });
            }
            Control::CreateInherited { volume, id, size_bytes, parent } => {
                self.lineage.parents.insert(volume, parent);
                let tree = Tree::inherited(self.shape, blocks_of(size_bytes), self.birth, self.generation);
                self.add(
                    volume,
                    Volume { id, size_bytes, tree, origin: None, space: Space::default(), thick: None },
                );
            }
            Control::Clone { volume, id, snapshot, of, is_base } => {
                self.clone_volume(volume, id, snapshot, of);
                if self.volumes.contains_key(&volume) {
                    self.lineage.bases.extend(is_base.then_some(volume));
                    let parent = self.lineage.parents.get(&of).copied();
                    self.lineage.parents.extend(parent.map(|parent| (volume, parent)));
                }
            }
            Control::Detach { volume } => {
                self.volumes.get_mut(&volume).into_iter().for_each(|volume| volume.origin = None);
                self.release_retained();
            }
            Control::Resize { volume, size_bytes } => {
                let birth = self.birth;
                let generation = self.generation;
                if let Some(volume) = self.volumes.get_mut(&volume) {
                    volume.size_bytes = size_bytes;
                    volume.tree.grow(blocks_of(size_bytes), birth, generation);
                }
            }
            Control::Delete { volume } => {
                if let Some(removed) = self.volumes.remove(&volume) {
                    self.discard(volume, removed);
                    self.lineage.bases.remove(&volume);
                    self.lineage.parents.remove(&volume);
                    self.release_retained();
                }
            }
            Control::Snapshot { number } => self.snapshot(number),
            // A clone was created after the deletion was validated, and it depends on the snapshot.
            Control::DeleteSnapshot { number } if self.has_clones(number) => {}
            Control::DeleteSnapshot { number } | Control::RetireSnapshot { number } => self.retire(number),
            Control::Restore { number } => self.restore(number, None),
            Control::RestoreVolume { number, volume } => self.restore(number, Some(volume)),
            Control::RestoreIntent => self.restoring = true,
            Control::RestoreIntentFor { number } => {
                (self.restoring, self.lineage.restore_target) = (true, Some(number));
            }
            Control::RestoreVolumeIntent { number, volume } => {
                (self.restoring, self.lineage.restore_target) = (true, Some(number));
                self.lineage.restored_volume = Some(volume);
            }
            Control::Compress { method } => self.compression = method,
            Control::Reflink { volume, first, ref entries } => self.copy(volume, first, entries)?,
            Control::Deduplicate { volume, ref references } => {
                for run in references.chunk_by(|one, next| one.block + 1 == next.block) {
                    let entries =
                        run.iter().map(|it| Entry::deduplicated(it.store_block, it.checksum, self.birth));
                    self.write(volume, run[0].block, &entries.collect::<Vec<_>>())?;
                }
            }
            Control::Reshare { volume, first, ref entries } => self.write(volume, first, entries)?,
            Control::Noop => {}
        }
        Ok(())
    }

    fn add(&mut self, number: VolumeNumber, volume: Volume) {
        self.next_volume = self.next_volume.max(number + 1);
        self.volumes.insert(number, volume);
    }

    fn clone_volume(
        &mut self,
        number: VolumeNumber,
        id: VolumeId,
        snapshot: SnapshotNumber,
        of: VolumeNumber,
    ) {
        // A deleted snapshot or volume cannot be cloned: its reclamation releases blocks that the clone would need.
        let live =
            self.snapshots.get(&snapshot).filter(|it| !it.is_deleted() && self.volumes.contains_key(&of));
        let Some(member) = live.and_then(|snapshot| snapshot.volumes.get(&of)) else { return };
        self.origins.insert(number, snapshot);
        let volume = Volume {
            id,
            size_bytes: member.size_bytes,
            tree: unshared_tree(self.shape, member),
            origin: Some((snapshot, of)),
            space: member.space,
            thick: None,
        };
        self.add(number, volume);
    }

    /// Returns true if snapshot `number` was logged after a higher-numbered one and can alias its successor.
    ///
    /// A snapshot keeps its number while its append waits for space and retries, so a later request can
    /// be logged first. Aliasing is correct because the snapshot was requested before its successor, and so
    /// need not contain the writes between the two log records.
    #[must_use]
    pub fn is_out_of_order(&self, number: SnapshotNumber) -> bool {
        number > SnapshotNumber::NONE
            && self.snapshots.range(number..).next().is_some_and(|(next, _)| *next > number)
    }

    /// Creates snapshot `number` with the same contents as its successor.
    fn alias_successor(&mut self, number: SnapshotNumber) {
        let Some((_, next)) = self.snapshots.range(number..).next() else { return };
        // The blocks of a deleted volume may be about to be released.
        let existing = next.volumes.iter().filter(|(volume, _)| self.volumes.contains_key(volume));
        let volumes = existing.map(|(volume, member)| (*volume, member.clone())).collect();
        let generation = next.generation;
        let is_checkpointed = next.is_checkpointed;
        self.snapshots
            .insert(number, Snapshot { volumes, generation, is_checkpointed, phase: SnapshotPhase::Live });
    }

    fn snapshot(&mut self, number: SnapshotNumber) {
        if number.birth() < self.birth {
            return self.alias_successor(number);
        }
        // Liveness checks find the snapshots that can share a block by its birth.
        assert!(
            self.snapshots
                .last_key_value()
                .is_none_or(|(latest, snapshot)| *latest < number && snapshot.generation < self.generation),
            "snapshot {number} must follow all others in birth and generation"
        );
        let member = |volume: &Volume| SnapshotVolume {
            origin: volume.origin,
            size_bytes: volume.size_bytes,
            tree: volume.tree.clone(),
            space: volume.space,
        };
        let volumes = self.volumes.iter().filter(|(number, _)| !self.lineage.bases.contains(number));
        let volumes = volumes.map(|(number, volume)| (*number, member(volume))).collect();
        let snapshot = Snapshot {
            volumes,
            generation: self.generation,
            is_checkpointed: false,
            phase: SnapshotPhase::Live,
        };
        self.snapshots.insert(number, snapshot);
        // Every block is now shared with the snapshot, so overwriting it frees no space.
        for volume in self.volumes.values_mut().filter(|volume| volume.thick.is_some()) {
            volume.thick = Some(Thick::NONE_EXCLUSIVE);
        }
        self.birth = number.next().birth();
        self.generation = self.generation.next();
    }

    /// Restores the volumes of snapshot `number`, or `only` one of them.
    fn restore(&mut self, number: SnapshotNumber, only: Option<VolumeNumber>) {
        (self.restoring, self.lineage.restore_target, self.lineage.restored_volume) = (false, None, None);
        let Some(snapshot) = self.snapshots.get(&number) else { return };
        let shape = self.shape;
        let restored: Vec<_> = snapshot
            .volumes
            .iter()
            .filter(|(number, _)| {
                self.volumes.contains_key(number) && only.is_none_or(|only| only == **number)
            })
            .map(|(number, member)| {
                let space = Space { since: self.generation, ..member.space };
                (*number, member.size_bytes, unshared_tree(shape, member), member.origin, space)
            })
            .collect();
        for (number, size_bytes, tree, origin, space) in restored {
            let before = self.volumes.remove(&number).expect("only existing volumes are restored");
            let id = before.id;
            let thick = before.thick.map(|_| Thick::none_exclusive_after(self.generation));
            self.discard(number, before);
            self.volumes.insert(number, Volume { id, size_bytes, tree, origin, space, thick });
        }
        self.generation = self.generation.next();
        self.note_restore(number);
    }

    /// Installs a page that the map of volume `number` was missing. Returns false if the page is invalid.
    pub fn install(&mut self, number: VolumeNumber, missing: Missing, bytes: &[u8]) -> bool {
        let floor = self.origin_floor(number);
        let Self { volumes, snapshots, table, leaves, barrier, .. } = self;
        let Some(volume) = volumes.get_mut(&number) else { return true };
        let mut accounting = Accounting {
            number,
            floor,
            barrier: *barrier,
            table,
            space: Some(&mut volume.space),
            thick: volume.thick.as_mut(),
            snapshots,
            leaves: Some(leaves),
            evictable_before: None,
        };
        volume.tree.install(missing, bytes, &mut accounting).is_ok()
    }

    /// Returns the space accounting for a temporarily loaded version of volume `number`, whose leaves are not
    /// queued for eviction. The volume may already be deleted.
    pub fn accounting_for(&mut self, number: VolumeNumber) -> Accounting<'_> {
        let floor = self.origin_floor(number);
        let Self { volumes, snapshots, table, barrier, .. } = self;
        let volume = volumes.get_mut(&number);
        let (space, thick) = match volume {
            Some(volume) => (Some(&mut volume.space), volume.thick.as_mut()),
            None => (None, None),
        };
        Accounting {
            number,
            floor,
            barrier: *barrier,
            table,
            space,
            thick,
            snapshots,
            leaves: None,
            evictable_before: None,
        }
    }

    /// Returns the address below which map pages are durable and can be read back.
    fn durable_before(&self) -> Address {
        self.volatile_from.unwrap_or(Address::LAST)
    }

    /// Evicts saved leaves until at most `leaves_max` are cached or `attempts_max` have been examined.
    pub fn evict_leaves(&mut self, leaves_max: usize, attempts_max: usize) {
        let mut attempts = attempts_max.min(self.leaves.len() * 2);
        while self.leaves.len() > leaves_max && attempts > 0 {
            attempts -= 1;
            let Some((number, block)) = self.leaves.pop_front() else { return };
            let durable = self.durable_before();
            let is_evictable = |page: Entry| page.is_empty() || page.address() < durable;
            let is_retained = self
                .volumes
                .get_mut(&number)
                .is_some_and(|volume| volume.tree.unload_leaf(block, is_evictable));
            if is_retained {
                self.leaves.push_back((number, block));
            }
        }
        self.is_leaf_cache_over_limit = self.leaves.len() > leaves_max;
    }

    /// Releases the entries collected in `released`.
    pub fn release_all(&mut self, released: &Released) {
        assert!(self.barrier.is_none(), "reclamation releases blocks during a full checkpoint");
        self.table.release_all(released, true);
    }

    /// Returns true from the barrier of a full checkpoint until it is durable or aborted.
    #[must_use]
    pub const fn is_checkpoint_running(&self) -> bool {
        self.barrier.is_some()
    }

    /// Sets the barrier of a full checkpoint at log address `address` and starts a new generation. Returns
    /// the dirty map bytes that the checkpoint takes over.
    pub fn begin_checkpoint(&mut self, address: Address) -> u64 {
        assert!(self.barrier.is_none(), "a full checkpoint began while another was running");
        self.barrier = Some(Barrier { generation: self.generation, address });
        self.generation = self.generation.next();
        std::mem::take(&mut self.dirty_map_bytes)
    }

    /// Updates the state after the running full checkpoint has become durable.
    pub fn finish_checkpoint(&mut self) {
        let barrier = self.barrier.take().expect("a checkpoint is running").generation;
        assert!(barrier > self.checkpointed, "the generations of full checkpoints must increase");
        self.checkpointed = barrier;
        self.dead.append(&mut self.dropped);
        self.fold_counters();
        self.counted.retain(|(since, _)| *since > barrier);
        self.mark_deletions_checkpointed(barrier);
        for snapshot in self.snapshots.values_mut() {
            if !snapshot.is_checkpointed && snapshot.generation <= barrier {
                snapshot.is_checkpointed = true;
                for member in snapshot.volumes.values_mut() {
                    member.tree.unload();
                }
            }
        }
    }

    /// Records the progress of scrubbing, for the next checkpoint to save.
    pub const fn record_scrub_progress(&mut self, cursor: ScrubCursor) {
        self.scrub = cursor;
    }

    /// Records that the last checkpoint is committed, so that recovery never uses an older one.
    pub fn checkpoint_committed(&mut self) {
        self.committed = self.checkpointed;
        self.deletions.checkpoint_committed();
    }

    /// Returns true if snapshot `number` exists, but no committed checkpoint has its maps.
    #[must_use]
    pub fn awaits_commit(&self, number: SnapshotNumber) -> bool {
        self.snapshots.get(&number).is_some_and(|snapshot| snapshot.generation > self.committed)
    }

    /// Removes the barrier of a failed checkpoint, so that the next one includes its changes.
    /// `dirty_map_bytes` is the result of [`Self::begin_checkpoint`].
    pub fn abort_checkpoint(&mut self, dirty_map_bytes: u64) {
        self.barrier = None;
        self.dirty_map_bytes += dirty_map_bytes;
        self.fold_counters();
    }

    /// Folds the changes made after the checkpoint barrier into the base value of every counter.
    fn fold_counters(&mut self) {
        self.table.fold();
        self.volumes.values_mut().for_each(|volume| volume.space.fold());
        for snapshot in self.snapshots.values_mut() {
            snapshot.volumes.values_mut().for_each(|member| member.space.fold());
        }
    }
}

/// Returns the map of `member` with no in-memory nodes shared, so that changes do not affect the snapshot.
fn unshared_tree(shape: Shape, member: &SnapshotVolume) -> Tree {
    let root = member.tree.root().saved().expect("a checkpointed snapshot has a saved root");
    Tree::at_level(shape, member.tree.level(), root)
}

impl From<&VolumeRecord> for Space {
    fn from(record: &VolumeRecord) -> Self {
        Self {
            mapped: Counter::new(record.mapped),
            stored: Counter::new(record.stored),
            deduplicated: Counter::new(record.deduplicated),
            since: Generation::LOADED,
        }
    }
}

impl From<&SnapshotVolumeRecord> for Space {
    fn from(record: &SnapshotVolumeRecord) -> Self {
        Self {
            mapped: Counter::new(record.mapped),
            stored: Counter::new(record.stored),
            deduplicated: Counter::new(record.deduplicated),
            since: Generation::LOADED,
        }
    }
}

impl Space {
    /// Accounts for a change made in `generation`, unless it belongs to a version that a restore discarded.
    fn replace(&mut self, old: Entry, new: Entry, generation: Generation, before_barrier: bool) {
        if generation > self.since {
            let change = |count: fn(Entry) -> i64| count(new) - count(old);
            self.mapped.add(change(|entry| (!entry.is_empty()).into()), before_barrier);
            self.stored.add(change(|entry| entry.granules().into()), before_barrier);
            self.deduplicated.add(change(|entry| entry.store_block().is_some().into()), before_barrier);
        }
    }

    /// Returns the logical bytes mapped, and the bytes stored after compression.
    #[must_use]
    pub fn bytes(self) -> (u64, u64) {
        // Clamp at 0: an overwrite may subtract the old block before it adds the new one.
        let mapped = self.mapped.now().max(0) as u64 * BLOCK_BYTES as u64;
        (mapped, self.stored.now().max(0) as u64 * GRANULE_BYTES as u64)
    }

    /// Returns the generation of the volume's last restore.
    #[must_use]
    pub const fn restored_in(&self) -> Generation {
        self.since
    }

    /// Folds the changes made after the checkpoint barrier into the counters' base values.
    pub const fn fold(&mut self) {
        self.mapped.fold();
        self.stored.fold();
        self.deduplicated.fold();
    }
}

/// Returns the map rooted at `root`, with no pages loaded.
#[must_use]
pub fn tree_of(shape: Shape, root: Root) -> Tree {
    Tree::at_level(shape, u32::from(root.level), root.page)
}
