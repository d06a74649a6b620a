//! Multi-part checkpoints: lists that are too long for one record are written before it, in separate records.
//!
//! The segment table grows with the number of segments, and the snapshot list by 53 bytes per volume per
//! snapshot.

use std::collections::BTreeMap;

use crate::format::checkpoint::{
    Checkpoint, SNAPSHOT_VOLUME_BYTES, SegmentRecord, SnapshotRecord, VOLUME_BYTES,
};
use crate::format::lineage::Lineage;
use crate::slices::{SLICE_ITEMS, pace};

impl Checkpoint {
    /// Splits off all volumes and snapshots as parts to write before this record, if together they exceed
    /// `bytes_max`. Each part's list takes at most `bytes_max` bytes, unless it has a single element.
    pub fn split_parts(&mut self, bytes_max: usize) -> Vec<Self> {
        let member: usize = self.snapshots.iter().map(SnapshotRecord::bytes).sum();
        let lists = self.volumes.len() * VOLUME_BYTES + member;
        if lists > bytes_max { self.take_lists(bytes_max) } else { Vec::new() }
    }

    /// Moves the volume and snapshot lists out into parts.
    fn take_lists(&mut self, bytes_max: usize) -> Vec<Self> {
        self.lists_in_parts = true;
        let volumes = split(std::mem::take(&mut self.volumes), bytes_max, |_| VOLUME_BYTES);
        let pieces = std::mem::take(&mut self.snapshots).into_iter();
        let pieces =
            pieces.flat_map(|snapshot| pieces_of(snapshot, (bytes_max / SNAPSHOT_VOLUME_BYTES).max(1)));
        let snapshots = split(pieces.collect(), bytes_max, SnapshotRecord::bytes);
        let volumes = volumes.into_iter().map(|volumes| Self { volumes, ..self.part(Vec::new()) });
        let snapshots = snapshots.into_iter().map(|snapshots| Self { snapshots, ..self.part(Vec::new()) });
        volumes.chain(snapshots).collect()
    }

    /// Returns a part of this checkpoint that contains only `segments`.
    #[must_use]
    pub fn part(&self, segments: Vec<SegmentRecord>) -> Self {
        Self {
            is_part: true,
            volumes: Vec::new(),
            snapshots: Vec::new(),
            discarded: Vec::new(),
            segments,
            reflinks: Vec::new(),
            thick: Vec::new(),
            earlier_deltas: Vec::new(),
            parts: Vec::new(),
            table_parts: Vec::new(),
            removed_segments: Vec::new(),
            delta: Vec::new(),
            lineage: Lineage::default(),
            ..*self
        }
    }

    /// Merges `parts` into this record. For each segment, the record's own entry takes precedence over the
    /// parts, and a later part over an earlier one.
    pub async fn merge_parts(&mut self, mut parts: Vec<Self>) {
        // Otherwise the lists are inline, and those of the base checkpoint among the parts are duplicates.
        if std::mem::take(&mut self.lists_in_parts) {
            for part in &mut parts {
                self.volumes.append(&mut part.volumes);
                part.snapshots.drain(..).for_each(|snapshot| self.add_piece(snapshot));
            }
        }
        let own = std::mem::take(&mut self.segments);
        let all = parts.into_iter().flat_map(|part| part.segments).chain(own);
        let mut merged = BTreeMap::new();
        for (at, segment) in all.enumerate() {
            merged.insert(segment.id, segment);
            pace(at, SLICE_ITEMS).await;
        }
        self.removed_segments.iter().for_each(|removed| drop(merged.remove(removed)));
        self.segments.reserve_exact(merged.len());
        for (at, segment) in merged.into_values().enumerate() {
            self.segments.push(segment);
            pace(at, SLICE_ITEMS).await;
        }
        self.parts.clear();
    }

    /// Appends `snapshot`, or extends the last snapshot if it has the same number.
    fn add_piece(&mut self, snapshot: SnapshotRecord) {
        match self.snapshots.last_mut().filter(|last| last.number == snapshot.number) {
            Some(last) => last.volumes.extend(snapshot.volumes),
            None => self.snapshots.push(snapshot),
        }
    }
}

/// Splits `snapshot` into pieces of at most `volumes_max` volumes.
fn pieces_of(snapshot: SnapshotRecord, volumes_max: usize) -> Vec<SnapshotRecord> {
    if snapshot.volumes.len() <= volumes_max {
        return vec![snapshot];
    }
    let pieces = snapshot.volumes.chunks(volumes_max);
    pieces.map(|volumes| SnapshotRecord { volumes: volumes.to_vec(), ..snapshot }).collect()
}

/// Splits `all` into groups of at most `bytes_max` bytes, or of a single element. `bytes` gives an element's
/// size.
fn split<T>(all: Vec<T>, bytes_max: usize, bytes: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut parts = Vec::<Vec<T>>::new();
    let mut taken = bytes_max;
    for element in all {
        taken += bytes(&element);
        match parts.last_mut().filter(|_| taken <= bytes_max) {
            Some(part) => part.push(element),
            None => {
                taken = bytes(&element);
                parts.push(vec![element]);
            }
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::checkpoint::tests::{SECRET, sample};
    use crate::format::checkpoint::{SnapshotVolumeRecord, VolumeRecord};
    use crate::ids::SegmentId;
    use crate::ids::SnapshotNumber;

    fn merge(record: &mut Checkpoint, parts: Vec<Checkpoint>) {
        let merged = std::pin::pin!(record.merge_parts(parts));
        assert!(merged.poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_ready());
    }

    /// Builds a state with `snapshots` snapshots, each of all `volumes` volumes.
    fn with_snapshots(volumes: u32, snapshots: u32) -> Checkpoint {
        let (volume, member) = (sample().volumes.remove(0), sample().snapshots.remove(0).volumes.remove(0));
        let all = || 1..=volumes;
        let snapshot = |number| SnapshotRecord {
            number,
            deleted: number == SnapshotNumber(2),
            volumes: all().map(|volume| SnapshotVolumeRecord { volume, ..member }).collect(),
        };
        Checkpoint {
            is_part: false,
            volumes: all().map(|number| VolumeRecord { number, ..volume }).collect(),
            snapshots: (1..=snapshots).map(SnapshotNumber).map(snapshot).collect(),
            parts: Vec::new(),
            removed_segments: Vec::new(),
            ..sample()
        }
    }

    #[test]
    fn parts_round_trip() {
        for (volumes, snapshots, bytes_max) in [
            (0, 0, 1),
            (0, 3, 20),
            (1, 1, 1),
            (1, 1, 122),
            (1, 1, 200),
            (9, 40, 300),
            (9, 40, 1000),
            (9, 40, 1 << 20),
        ] {
            let original = with_snapshots(volumes, snapshots);
            let (mut record, case) = (original.clone(), format!("{volumes} {snapshots} {bytes_max}"));
            let parts = record.split_parts(bytes_max);
            let overhead = record.part(Vec::new()).encode(SECRET).len();
            for part in &parts {
                let elements = part.volumes.len() + part.snapshots.len() + part.segments.len();
                assert!(
                    part.is_part && (elements == 1 || part.encode(SECRET).len() <= overhead + bytes_max),
                    "{case}"
                );
            }
            assert_eq!(
                record.lists_in_parts,
                (volumes * 69 + snapshots * (9 + 53 * volumes)) as usize > bytes_max,
                "{case}"
            );
            merge(&mut record, parts);
            assert_eq!(record, original, "{case}");
        }
    }

    #[test]
    fn an_incremental_checkpoint_does_not_duplicate_lists() {
        for bytes_max in [300, 1 << 20] {
            let original = with_snapshots(3, 5);
            let mut base = original.clone();
            let mut parts = base.split_parts(bytes_max);
            let mut incrementals = Checkpoint { segments: Vec::new(), ..base.clone() };
            parts.push(base);
            merge(&mut incrementals, parts);
            assert_eq!(incrementals, original);
        }
    }

    #[test]
    fn the_latest_entry_for_a_segment_wins() {
        let segment = |id, live| SegmentRecord { id: SegmentId(id), live, ..sample().segments.remove(1) };
        let record = |segments, removed_segments: &[u64]| Checkpoint {
            segments,
            removed_segments: removed_segments.iter().copied().map(SegmentId).collect(),
            ..sample()
        };
        let mut last = record(vec![segment(2, 30), segment(9, 31)], &[3, 8]);
        merge(
            &mut last,
            vec![
                record(vec![segment(1, 10), segment(2, 11)], &[]),
                record(vec![segment(1, 20), segment(3, 21), segment(4, 22)], &[]),
            ],
        );
        assert_eq!(
            last,
            Checkpoint {
                parts: Vec::new(),
                ..record(vec![segment(1, 20), segment(2, 30), segment(4, 22), segment(9, 31)], &[3, 8])
            }
        );
    }
}
