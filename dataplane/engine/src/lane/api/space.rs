//! The methods of a lane that report its contents and space usage, and that set its budgets.

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_env::units::VolumeId;
use ashlar_env::{Env, Instant};

use crate::chunks::Chunks;
use crate::format::compression::Compression;
use crate::ids::{BLOCK_BYTES, GRANULE_BYTES, SnapshotNumber};
use crate::lane::compaction::victims::Garbage;
use crate::lane::handle::components::Components;
use crate::lane::integrity::scrub::ScrubReport;
use crate::lane::space::budget::Usage;
use crate::lane::state::{VolumeNumber, blocks_of};
use crate::lane::{Lane, LaneError};
use crate::map::node::{Node, Slot};

/// The status of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeReport {
    /// The volume's number in the lane.
    pub number: VolumeNumber,
    /// The volume's UUID.
    pub id: VolumeId,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Logical bytes mapped.
    pub mapped_bytes: u64,
    /// Bytes stored after compression. Blocks shared with snapshots and clones are counted for each of them.
    pub stored_bytes: u64,
    /// The part of `mapped_bytes` that is in the block store of the dedup domain.
    pub deduplicated_bytes: u64,
    /// For a clone, the source snapshot and the source volume in it.
    pub origin: Option<(SnapshotNumber, VolumeNumber)>,
    /// True for a base volume, which later snapshots do not contain.
    pub is_base: bool,
    /// The base in another lane from which it has inherited blocks, even if it has copied them since.
    pub parent: Option<VolumeId>,
    /// True if the volume may share blocks with snapshots, its origin or reflinks.
    pub may_share: bool,
    /// True if space is reserved for the volume's full size.
    pub thick: bool,
    /// Bytes reserved but not yet used; 0 for a thin volume.
    pub reserved_bytes: u64,
}

/// The status of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotReport {
    /// The snapshot's number.
    pub number: SnapshotNumber,
    /// The volumes in the snapshot, with their sizes in bytes.
    pub volumes: Vec<(VolumeNumber, u64)>,
    /// Logical bytes mapped in those volumes.
    pub mapped_bytes: u64,
    /// Bytes stored after compression.
    pub stored_bytes: u64,
    /// True if the snapshot is deleted but not yet reclaimed.
    pub deleted: bool,
}

/// The status of a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneReport {
    /// The lane's volumes.
    pub volumes: Vec<VolumeReport>,
    /// The lane's snapshots.
    pub snapshots: Vec<SnapshotReport>,
    /// Live bytes in the lane's segments, including shared blocks and map pages.
    pub live_bytes: u64,
    /// Bytes that the lane's segments occupy on devices, over all replicas and shards.
    pub physical_bytes: u64,
    /// The part of `physical_bytes` beyond one copy of each segment.
    pub redundancy_bytes: u64,
    /// The part of `physical_bytes` that is in data and parity shards.
    pub shard_bytes: u64,
    /// The part of `shard_bytes` that is parity.
    pub parity_bytes: u64,
    /// The part of `physical_bytes` that compaction can release for other lanes.
    pub reclaimable_bytes: u64,
    /// The configured number of replicas.
    pub replicas: u8,
    /// Segments reserved on the stores for thick volumes. Each takes `replicas` chunks.
    pub reserved_segments: u32,
    /// Entries in the segment table: segments with chunks, and relocated segments that maps still refer to.
    pub known_segments: usize,
    /// Bytes logged since the last checkpoint.
    pub logged_bytes: u64,
    /// Log operations in flight.
    pub backlog: usize,
    /// The compression method for new blocks.
    pub compression: Compression,
    /// The progress and findings of scrubbing.
    pub scrub: ScrubReport,
}

/// The memory usage of the maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapMemory {
    /// Leaves in memory, either complete or as changes on top of an on-disk page.
    pub leaves: usize,
    /// Inner nodes in memory.
    pub inner: usize,
    /// The size of the entries of all these nodes, in bytes.
    pub bytes: usize,
    /// The size of the cached translations of relocated blocks, in bytes.
    pub translation_bytes: usize,
}

impl MapMemory {
    /// Adds the subtree at `slot`, skipping nodes already `seen` in another version.
    fn add(&mut self, slot: &Slot, level: u32, seen: &mut BTreeSet<*const Node>) {
        let Slot::Loaded(node) = slot else { return };
        if !seen.insert(Rc::as_ptr(node)) {
            return;
        }
        if level == 0 {
            let leaf = node.leaf().borrow();
            self.leaves += 1;
            self.bytes += leaf.entry_array_bytes() + leaf.changes.bytes();
            return;
        }
        self.inner += 1;
        let children = node.children().borrow();
        self.bytes += children.bytes();
        children.listed().for_each(|(_, child)| self.add(child, level - 1, seen));
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Sets the leaf cache limit to `leaves`. Dirty leaves cannot be evicted and may exceed it.
    pub fn set_leaves_max(&self, leaves: usize) {
        self.0.budget.set_leaves_max(leaves);
    }

    /// Returns the size of all volumes in all snapshots, in bytes. Deleted ones count until their blocks are released.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        let state = self.0.base.state();
        let members = state.snapshots().values().flat_map(|snapshot| snapshot.volumes.values());
        members.map(|member| member.size_bytes).fold(0, u64::saturating_add)
    }

    /// Returns the memory usage of the maps of all volumes and snapshots. Visits every node in memory.
    #[must_use]
    pub fn map_memory(&self) -> MapMemory {
        let state = self.0.base.state();
        let member = state.snapshots().values().flat_map(|snapshot| snapshot.volumes.values());
        let trees =
            state.volumes().values().map(|volume| &volume.tree).chain(member.map(|member| &member.tree));
        let mut memory = MapMemory::default();
        let mut seen = BTreeSet::new();
        trees.for_each(|tree| memory.add(tree.root(), tree.level(), &mut seen));
        MapMemory { translation_bytes: state.table().translation_bytes(), ..memory }
    }

    /// Returns the lane's current status. Counts reflect only changes that are merged into the maps, so a
    /// block overwritten since the last checkpoint may be counted twice until the next one.
    #[must_use]
    pub fn report(&self) -> LaneReport {
        let Components { base, census, reservation, scrubber, .. } = &*self.0;
        let segment_bytes = u64::from(base.segments.segment_bytes());
        let garbage = census.garbage();
        let chunks = base.segments.chunk_count() as u64;
        let segments = chunks.min(base.segments.count() as u64);
        let reclaimable_chunks =
            self.reclaimable_chunks(chunks, garbage) + garbage.stripe_bytes / segment_bytes;
        let shards = base.segments.stripes().chunk_count() as u64;
        let codes = base.segments.stripes().codes();
        let parity = shards.min(codes.iter().map(|(code, stripes)| code.parity() as u64 * stripes).sum());
        let state = base.state();
        let volumes = state.volumes().iter().map(|(&number, volume)| {
            let (mapped_bytes, stored_bytes) = volume.space.bytes();
            let id = volume.id;
            let size_bytes = volume.size_bytes;
            let origin = volume.origin;
            let in_snapshot =
                state.snapshots().values().any(|snapshot| snapshot.volumes.contains_key(&number));
            let may_share = in_snapshot || origin.is_some() || state.table().reflinks.len() > 0;
            let reserved_bytes = volume.thick.map_or(0, |thick| {
                let exclusive = thick.exclusive.max(0) as u64 * GRANULE_BYTES as u64;
                (blocks_of(size_bytes) * BLOCK_BYTES as u64).saturating_sub(exclusive)
            });
            VolumeReport {
                number,
                id,
                size_bytes,
                mapped_bytes,
                stored_bytes,
                deduplicated_bytes: volume.space.deduplicated.now().max(0) as u64 * BLOCK_BYTES as u64,
                origin,
                is_base: state.lineage().bases.contains(&number),
                parent: state.lineage().parents.get(&number).copied(),
                may_share,
                thick: volume.thick.is_some(),
                reserved_bytes,
            }
        });
        let snapshots = state.snapshots().iter().map(|(&number, snapshot)| {
            let spaces = || snapshot.volumes.values().map(|member| member.space.bytes());
            SnapshotReport {
                number,
                volumes: snapshot
                    .volumes
                    .iter()
                    .map(|(volume, member)| (*volume, member.size_bytes))
                    .collect(),
                mapped_bytes: spaces().map(|(mapped, _)| mapped).sum(),
                stored_bytes: spaces().map(|(_, stored)| stored).sum(),
                deleted: snapshot.is_deleted(),
            }
        });
        LaneReport {
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            live_bytes: state.table().live().max(0) as u64 * GRANULE_BYTES as u64,
            redundancy_bytes: (chunks - segments + parity) * segment_bytes,
            physical_bytes: (chunks + shards) * segment_bytes,
            shard_bytes: shards * segment_bytes,
            parity_bytes: parity * segment_bytes,
            reclaimable_bytes: reclaimable_chunks * segment_bytes,
            replicas: base.segments.replica_count() as u8,
            reserved_segments: reservation.segments(),
            known_segments: state.table().len(),
            logged_bytes: base.shared.logged_bytes.get(),
            backlog: base.log().backlog(),
            compression: state.compression(),
            scrub: scrubber.report(),
        }
    }

    /// Has the coordinator record the lane's space reservation now. The lane would otherwise do that within seconds.
    pub async fn record_reservation(&self) {
        self.0.reservation.record().await;
    }

    /// Returns how many of the lane's `chunks` compaction can release. Slots that would only return to the
    /// lane's own reservation do not count.
    fn reclaimable_chunks(&self, chunks: u64, garbage: Garbage) -> u64 {
        let released = self.0.health.reclaimable_segments(garbage);
        let reserved = u64::from(self.0.reservation.segments()) * self.0.base.segments.replica_count() as u64;
        (released * self.0.base.log().store_set().len() as u64).min(chunks.saturating_sub(reserved))
    }

    /// Returns the snapshot numbers in ascending order, and whether their exclusive space may change although their
    /// neighbours do not: blocks are reflinked, or a deleted volume is about to leave them.
    #[must_use]
    pub fn snapshot_numbers(&self) -> (Vec<SnapshotNumber>, bool) {
        let state = self.0.base.state();
        let may_change = state.table().reflinks.len() > 0 || !state.deletions().members().is_empty();
        (state.snapshots().keys().copied().collect(), may_change)
    }

    /// Returns the bytes that deleting snapshot `number` would free. Reads the map pages in which it differs
    /// from its successor. While its neighbours stay the same, the result changes only if it is the latest
    /// snapshot or blocks are reflinked.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], or any error from reading the maps.
    pub async fn exclusive_bytes(&self, number: SnapshotNumber) -> Result<u64, LaneError> {
        self.0.maps.snapshot_exclusive_bytes(number).await
    }

    /// Returns the bytes that deleting `volume` would free if its snapshots were retained. Needs no I/O if
    /// the volume cannot share blocks; otherwise reads the map pages in which it differs from its latest
    /// snapshot.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from reading the maps.
    pub async fn exclusive_bytes_of(&self, volume: VolumeNumber) -> Result<u64, LaneError> {
        self.0.maps.volume_exclusive_bytes(volume).await
    }

    /// Returns the lane's usage, and starts the next sampling period.
    pub(crate) fn sample_usage(&self) -> Usage {
        self.0.budget.sample_usage()
    }

    /// Makes the lane checkpoint after `bytes` of log, as far as its configuration allows.
    pub(crate) fn limit_replay(&self, bytes: u64) {
        self.0.budget.limit_replay(bytes);
    }

    /// Has the lane compact if one of its stores is short of space, and waits for that until `deadline`. An
    /// idle lane does not notice by itself that others have filled a store.
    pub(crate) async fn relieve_stores(&self, deadline: Instant) {
        self.0.space.relieve_stores(deadline).await;
    }
}
