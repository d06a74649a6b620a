//! Read access to the fields of [`LaneState`].

use std::collections::BTreeMap;

use crate::format::checkpoint::ScrubCursor;
use crate::format::compression::Compression;
use crate::format::lineage::Lineage;
use crate::ids::{Birth, Generation, SnapshotNumber};
use crate::lane::state::deletion::PendingDeletions;
use crate::lane::state::segment_table::Table;
use crate::lane::state::{LaneState, Snapshot, Volume, VolumeNumber};
use crate::map::{Address, Shape};

impl LaneState {
    /// Returns the shape of all maps.
    #[must_use]
    pub const fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the volumes by number.
    #[must_use]
    pub const fn volumes(&self) -> &BTreeMap<VolumeNumber, Volume> {
        &self.volumes
    }

    /// Returns the snapshots by number, including deleted ones that have not been reclaimed.
    #[must_use]
    pub const fn snapshots(&self) -> &BTreeMap<SnapshotNumber, Snapshot> {
        &self.snapshots
    }

    /// Returns the volume versions that await reclamation.
    #[must_use]
    pub const fn deletions(&self) -> &PendingDeletions {
        &self.deletions
    }

    /// Returns the segment table.
    #[must_use]
    pub const fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the branches, base volumes and retained snapshots.
    #[must_use]
    pub const fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Returns the birth assigned to new writes, which is greater than every snapshot number.
    #[must_use]
    pub const fn birth(&self) -> Birth {
        self.birth
    }

    /// Returns the bytes of map pages that the next full checkpoint must write.
    #[must_use]
    pub const fn dirty_map_bytes(&self) -> u64 {
        self.dirty_map_bytes
    }

    /// Returns the current generation. Every checkpoint barrier, snapshot, restore or deletion starts a new one.
    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the number of the next volume.
    #[must_use]
    pub const fn next_volume(&self) -> VolumeNumber {
        self.next_volume
    }

    /// Returns the compression method for new blocks.
    #[must_use]
    pub const fn compression(&self) -> Compression {
        self.compression
    }

    /// Returns true while a restore of all lanes of the group is in progress.
    #[must_use]
    pub const fn is_restoring(&self) -> bool {
        self.restoring
    }

    /// Returns the progress of scrubbing that the next checkpoint saves.
    #[must_use]
    pub const fn scrub_cursor(&self) -> ScrubCursor {
        self.scrub
    }

    /// Returns the address from which map pages may not be durable yet; `None` if all are durable.
    #[must_use]
    pub const fn volatile_from(&self) -> Option<Address> {
        self.volatile_from
    }

    /// Returns true if the last eviction pass left more leaves cached than the limit allows.
    #[must_use]
    pub const fn is_leaf_cache_over_limit(&self) -> bool {
        self.is_leaf_cache_over_limit
    }

    /// Returns the number of map leaves in the cache's eviction queue.
    #[must_use]
    pub fn cached_leaf_count(&self) -> usize {
        self.leaves.len()
    }

    /// Returns the number of segments whose chunks await deletion.
    #[must_use]
    pub fn dead_segment_count(&self) -> usize {
        self.dead.len() + self.dropped.len()
    }
}
