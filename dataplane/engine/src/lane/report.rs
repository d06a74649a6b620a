//! What is in a lane, for people.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::ids::{BLOCK_BYTES, GRANULE_BYTES};
use crate::map::node::{Node, Slot};
use crate::map::{Address, Entry, Tree};

use super::core::{Core, SnapshotNumber, Space, VolumeNumber, blocks_of};
use super::pack::Compression;
use super::scrub::ScrubReport;
use super::walk::Met;
use super::{Inner, Lane, LaneError};

/// A volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeReport {
    /// Its number in the lane.
    pub number: VolumeNumber,
    /// Its identity.
    pub id: VolumeId,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// What of it is mapped, in bytes: logical.
    pub mapped_bytes: u64,
    /// What that takes, after compression, in bytes. What it shares with snapshots and clones is counted for each.
    pub stored_bytes: u64,
    /// The snapshot and volume that it is a clone of.
    pub origin: Option<(SnapshotNumber, VolumeNumber)>,
    /// Whether anything else could hold what it holds: snapshots, what it is a clone of, copies.
    pub may_share: bool,
    /// Whether its whole size has space.
    pub thick: bool,
    /// What of its size it has space for and does not take yet, in bytes; 0 for a thin one.
    pub reserved_bytes: u64,
}

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotReport {
    /// Its number.
    pub number: SnapshotNumber,
    /// The volumes it holds, with their sizes in bytes.
    pub volumes: Vec<(VolumeNumber, u64)>,
    /// What of these was mapped, in bytes.
    pub mapped_bytes: u64,
    /// What that takes, in bytes.
    pub stored_bytes: u64,
    /// It is being deleted.
    pub leaving: bool,
}

/// A lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneReport {
    /// Its volumes.
    pub volumes: Vec<VolumeReport>,
    /// Its snapshots.
    pub snapshots: Vec<SnapshotReport>,
    /// What lives in its segments, shared or not, maps included, in bytes.
    pub live_bytes: u64,
    /// What its segments take on devices, all replicas together, in bytes.
    pub physical_bytes: u64,
    /// The part of `physical_bytes` that compaction can release for other lanes.
    pub reclaimable_bytes: u64,
    /// How many replicas everything has when all is well.
    pub copies: u8,
    /// Segments that the stores have promised it in all, for thick volumes; each has `copies` chunks.
    pub promised_segments: u32,
    /// Segments that its table knows: those with chunks, and those whose blocks have been moved but are still named by where they were.
    pub known_segments: usize,
    /// Bytes logged since the last checkpoint.
    pub logged_bytes: u64,
    /// Operations of the log that have not ended.
    pub backlog: usize,
    /// How blocks are compressed.
    pub compression: Compression,
    /// How far scrubbing has come, and what it found.
    pub scrub: ScrubReport,
}

/// What maps take of memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapMemory {
    /// Leaves that are there, whole or as changes over what is on disk.
    pub leaves: usize,
    /// Inner nodes.
    pub inner: usize,
    /// The entries of all of these, in bytes.
    pub bytes: usize,
}

impl MapMemory {
    /// Adds what `slot` leads to, but for what was `seen` in another version.
    fn add(&mut self, slot: &Slot, level: u32, seen: &mut BTreeSet<*const Node>) {
        let Slot::Loaded(node) = slot else { return };
        if !seen.insert(Rc::as_ptr(node)) {
            return;
        }
        if level == 0 {
            let leaf = node.leaf().borrow();
            self.leaves += 1;
            self.bytes += leaf.whole_bytes() + leaf.changes.bytes();
            return;
        }
        self.inner += 1;
        let children = node.children().borrow();
        self.bytes += size_of_val(&**children);
        children.iter().for_each(|child| self.add(child, level - 1, seen));
    }
}

pub(super) fn bytes(space: Space) -> (u64, u64) {
    // A block that is written again may be counted as gone before it is counted as there.
    let mapped = space.mapped.now().max(0) as u64 * BLOCK_BYTES as u64;
    (mapped, space.stored.now().max(0) as u64 * GRANULE_BYTES as u64)
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Why it takes no more writes, if so: it is to be opened anew.
    #[must_use]
    pub fn failure(&self) -> Option<LaneError> {
        self.0.shared.failed.borrow().clone()
    }

    /// From now on holds so many leaves of maps in memory; those that are not saved come on top.
    pub fn set_leaves_max(&self, leaves: usize) {
        self.0.leaves_max.set(leaves);
        self.0.core().shrink(leaves, usize::MAX);
    }

    /// What the maps of the volumes and their snapshots take of memory now: goes through all nodes that are there.
    #[must_use]
    pub fn map_memory(&self) -> MapMemory {
        let core = self.0.core();
        let held = core.snapshots.values().flat_map(|snapshot| snapshot.volumes.values());
        let trees = core.volumes.values().map(|volume| &volume.tree).chain(held.map(|held| &held.tree));
        let (mut memory, mut seen) = (MapMemory::default(), BTreeSet::new());
        trees.for_each(|tree| memory.add(tree.root(), tree.level(), &mut seen));
        memory
    }

    /// What is in it now. Counts include what is merged into the maps: a block written twice since the last checkpoint may
    /// be counted twice until the next.
    #[must_use]
    pub fn report(&self) -> LaneReport {
        let chunks = self.0.segments.list().len() as u64;
        let reclaimable_chunks = self.0.reclaimable_chunks(chunks);
        let core = self.0.core();
        let volumes = core.volumes.iter().map(|(&number, volume)| {
            let (mapped_bytes, stored_bytes) = bytes(volume.space);
            let (id, size_bytes, origin) = (volume.id, volume.size_bytes, volume.origin);
            let held = core.snapshots.values().any(|snapshot| snapshot.volumes.contains_key(&number));
            let may_share = held || origin.is_some() || core.table.shared.len() > 0;
            let reserved_bytes = volume.thick.map_or(0, |thick| {
                let alone = thick.alone.max(0) as u64 * GRANULE_BYTES as u64;
                (blocks_of(size_bytes) * BLOCK_BYTES as u64).saturating_sub(alone)
            });
            VolumeReport {
                number,
                id,
                size_bytes,
                mapped_bytes,
                stored_bytes,
                origin,
                may_share,
                thick: volume.thick.is_some(),
                reserved_bytes,
            }
        });
        let snapshots = core.snapshots.iter().map(|(&number, snapshot)| {
            let spaces = || snapshot.volumes.values().map(|held| bytes(held.space));
            SnapshotReport {
                number,
                volumes: snapshot.volumes.iter().map(|(volume, held)| (*volume, held.size_bytes)).collect(),
                mapped_bytes: spaces().map(|(mapped, _)| mapped).sum(),
                stored_bytes: spaces().map(|(_, stored)| stored).sum(),
                leaving: snapshot.is_deleted(),
            }
        });
        LaneReport {
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            live_bytes: core.table.live().max(0) as u64 * GRANULE_BYTES as u64,
            physical_bytes: chunks * u64::from(self.0.segments.segment_bytes()),
            reclaimable_bytes: reclaimable_chunks * u64::from(self.0.segments.segment_bytes()),
            copies: self.0.segments.stores().len() as u8,
            promised_segments: self.0.promised.get(),
            known_segments: core.table.all().count(),
            logged_bytes: self.0.shared.logged_bytes.get(),
            backlog: self.0.log().backlog(),
            compression: core.compression,
            scrub: self.0.scrub_report(),
        }
    }

    /// The numbers of its snapshots, ascending, and whether copies refer to blocks.
    #[must_use]
    pub fn snapshot_numbers(&self) -> (Vec<SnapshotNumber>, bool) {
        let core = self.0.core();
        (core.snapshots.keys().copied().collect(), core.table.shared.len() > 0)
    }

    /// What would be free if snapshot `number` were deleted, in bytes. Reads the maps of what differs. As long as the snapshots before
    /// and after it are the same, that changes only where there is none after it, or where copies refer to blocks.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], or what a read says.
    pub async fn exclusive_bytes(&self, number: SnapshotNumber) -> Result<u64, LaneError> {
        let neighbours = self.0.core().neighbours_of(number).ok_or(LaneError::NoSnapshot)?;
        let mut alone = Alone::default();
        for (volume, this, next, floor) in neighbours {
            self.0.walk(volume, &this, &next, floor, |met| alone.meet(met, floor, &self.0.core())).await?;
        }
        Ok(alone.bytes(&self.0.core()))
    }

    /// What would be free if the volume were deleted and its snapshots stayed, in bytes. Known at once where nothing could
    /// hold anything of it as well; else reads the maps of what differs from its latest snapshot.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or what a read says.
    pub async fn exclusive_bytes_of(&self, volume: VolumeNumber) -> Result<u64, LaneError> {
        self.0.alone_bytes(volume).await
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns how many of the lane's `chunks` compaction can release. Open segments do not count however empty
    /// they are, nor do slots that would only return to the lane's own reservation.
    fn reclaimable_chunks(&self, chunks: u64) -> u64 {
        let segments: Vec<_> = self.core().table.all().map(|(id, _)| id).collect();
        let mut victims = Vec::new();
        self.score(&segments, true, &mut victims);
        let live_bytes = victims.iter().map(|(worth, _)| -worth as u64).sum::<u64>() * GRANULE_BYTES as u64;
        let needed = live_bytes.div_ceil(self.segments.segment_bytes().into());
        let released = ((victims.len() + self.core().dead.len()) as u64).saturating_sub(needed);
        let reserved = u64::from(self.promised.get()) * self.segments.stores().len() as u64;
        (released * self.log().shards().len() as u64).min(chunks.saturating_sub(reserved))
    }

    /// See [`Lane::exclusive_bytes_of`].
    pub(super) async fn alone_bytes(&self, volume: VolumeNumber) -> Result<u64, LaneError> {
        let (this, before, floor) = {
            let core = self.core();
            let found = core.volumes.get(&volume).ok_or(LaneError::NoVolume)?;
            let held = core.snapshots.iter().rev().filter_map(|(number, snapshot)| {
                let held = snapshot.volumes.get(&volume).filter(|_| !snapshot.is_deleted())?;
                Some((*number, held.tree.clone()))
            });
            let origin = found.origin.and_then(|(number, of)| {
                Some((number, core.snapshots.get(&number)?.volumes.get(&of)?.tree.clone()))
            });
            match held.chain(origin).next() {
                None if core.table.shared.len() == 0 => return Ok(bytes(found.space).1),
                None => (found.tree.clone(), Tree::at_level(core.shape, 0, Entry::EMPTY), 0),
                Some((floor, before)) => (found.tree.clone(), before, floor),
            }
        };
        let mut alone = Alone::default();
        self.walk(volume, &this, &before, floor, |met| alone.meet(met, floor, &self.core())).await?;
        Ok(alone.bytes(&self.core()))
    }
}

/// What one version alone holds.
#[derive(Default)]
struct Alone {
    granules: u64,
    /// Of stored blocks with copies: how often it holds them, and their granules.
    shared: BTreeMap<Address, (i64, u64)>,
}

impl Alone {
    fn meet(&mut self, met: Met, floor: u32, core: &Core) {
        let Met::Block { this, .. } = met else { return };
        if this.is_empty() || this.birth() <= floor {
            return;
        }
        let granules = u64::from(this.granules());
        if core.table.shared.contains(this.address()) {
            self.shared.entry(this.address()).or_insert((0, granules)).0 += 1;
        } else {
            self.granules += granules;
        }
    }

    /// What nobody else holds, in bytes: of a block with copies all who hold it must have been met.
    fn bytes(self, core: &Core) -> u64 {
        let all = |(address, (met, _)): &(Address, (i64, u64))| core.table.shared.holders(*address) <= *met;
        let shared: u64 = self.shared.into_iter().filter(all).map(|(_, (_, granules))| granules).sum();
        (self.granules + shared) * GRANULE_BYTES as u64
    }
}
