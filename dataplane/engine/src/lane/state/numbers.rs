//! The assignment of volume and snapshot numbers. A number is taken before its operation is logged.

use ashlar_env::units::VolumeId;

use crate::ids::SnapshotNumber;
use crate::lane::state::{LaneState, VolumeNumber};

impl LaneState {
    /// Allocates a number for a new volume with UUID `id`. Returns `None` if that volume exists.
    pub fn allocate_volume_number(&mut self, id: VolumeId) -> Option<VolumeNumber> {
        if self.number_of(id).is_some() {
            return None;
        }
        self.next_volume += 1;
        Some(self.next_volume - 1)
    }

    /// Returns the lowest number available for a new snapshot.
    #[must_use]
    pub fn next_snapshot(&self) -> SnapshotNumber {
        self.next_snapshot.max(self.birth.first_snapshot())
    }

    /// Assigns `number` to a snapshot that is about to be logged.
    pub fn use_snapshot_number(&mut self, number: SnapshotNumber) {
        assert!(number <= SnapshotNumber::LAST, "snapshot number {number} is out of range");
        self.next_snapshot = number.next();
    }

    /// Records that log replay has found snapshot `number`. The log may have snapshots out of order.
    pub fn note_replayed_snapshot(&mut self, number: SnapshotNumber) {
        self.next_snapshot = self.next_snapshot.max(number.next());
    }
}
