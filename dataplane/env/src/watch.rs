//! Write detection for block ranges, for code that depends on their contents staying unchanged.
//!
//! While nothing is watched, the cost per operation is one atomic load.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use crate::clock::Instant;
use crate::stripes::Stripes;
use crate::units::{BlockRange, VolumeId};
use crate::volume::Operation;

/// The interval between sweeps for expired and dropped watches.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The watched block ranges of a node, shared by all reactors.
#[derive(Debug, Default)]
pub struct WriteWatch {
    /// The number of volumes with watched ranges.
    volumes: AtomicUsize,
    table: Mutex<Watches>,
}

#[derive(Debug, Default)]
struct Watches {
    /// Never empty for a volume.
    watches: BTreeMap<VolumeId, Vec<Weak<WatchedRanges>>>,
    sweep_at: Instant,
}

/// A watch on ranges of one volume. Active until it is dropped or expires.
#[derive(Debug)]
pub struct WatchedRanges {
    ranges: Box<[BlockRange]>,
    /// The bounding range of `ranges`, which rules out most unrelated writes with one comparison.
    bounds: Option<BlockRange>,
    until: AtomicU64,
    changed: AtomicBool,
}

impl WatchedRanges {
    /// Returns the watched ranges.
    #[must_use]
    pub fn ranges(&self) -> &[BlockRange] {
        &self.ranges
    }

    /// Returns true if a write to any of the ranges has started since the watch began.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.changed.load(Ordering::Acquire)
    }

    /// Extends the watch to at least `until`. Must be called before the watch expires.
    pub fn extend(&self, until: Instant) {
        self.until.fetch_max(until.0, Ordering::Relaxed);
    }

    fn is_expired(&self, now: Instant) -> bool {
        now.0 > self.until.load(Ordering::Relaxed)
    }
}

impl WriteWatch {
    /// Starts watching `ranges` of `volume` until `until`. Writes already in flight count as earlier than the
    /// watch.
    #[must_use]
    pub fn watch(&self, volume: VolumeId, ranges: Box<[BlockRange]>, until: Instant) -> Arc<WatchedRanges> {
        let until = AtomicU64::new(until.0);
        let changed = AtomicBool::new(false);
        let bounds = bounding_range(&ranges);
        let watched = Arc::new(WatchedRanges { ranges, bounds, until, changed });
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let watches = table.watches.entry(volume).or_default();
        if watches.len() == watches.capacity() {
            // Watches are otherwise pruned only on writes, which may not come for a long time.
            watches.retain(|watched| watched.strong_count() > 0);
        }
        watches.push(Arc::downgrade(&watched));
        self.volumes.store(table.watches.len(), Ordering::Release);
        watched
    }

    /// Returns true if anything is watched.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.volumes.load(Ordering::Acquire) > 0
    }

    /// Records that `operation` is about to start on `volume`.
    pub fn record(&self, volume: VolumeId, operation: &Operation, now: impl FnOnce() -> Instant) {
        self.record_in_part(volume, (Stripes::of_bytes(1), 0), operation, now);
    }

    /// Records that `operation` is about to start on one part of `volume`, in whose blocks it is expressed. `part` is
    /// the layout in blocks, and the index.
    pub fn record_in_part(
        &self,
        volume: VolumeId,
        part: (Stripes, usize),
        operation: &Operation,
        now: impl FnOnce() -> Instant,
    ) {
        if self.is_active() && operation.is_write() {
            self.mark_overlapping(volume, part, operation, now());
        }
    }

    #[cold]
    fn mark_overlapping(
        &self,
        volume: VolumeId,
        part: (Stripes, usize),
        operation: &Operation,
        now: Instant,
    ) {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(watches) = table.watches.get_mut(&volume) {
            watches.retain(|watched| {
                let Some(watched) = watched.upgrade().filter(|watched| !watched.is_expired(now)) else {
                    return false;
                };
                let changes = changes(operation, part, &watched);
                if changes {
                    watched.changed.store(true, Ordering::Release);
                }
                // Only the first write matters, so drop the watch after it.
                !changes
            });
        }
        if now >= table.sweep_at {
            table.sweep_at = now.plus(SWEEP_INTERVAL);
            let is_needed = |watched: &Weak<WatchedRanges>| {
                watched.upgrade().is_some_and(|watched| !watched.is_expired(now))
            };
            table.watches.values_mut().for_each(|watches| watches.retain(is_needed));
        }
        table.watches.retain(|_, watches| !watches.is_empty());
        self.volumes.store(table.watches.len(), Ordering::Release);
    }
}

fn bounding_range(ranges: &[BlockRange]) -> Option<BlockRange> {
    let first = ranges.iter().map(|range| range.first()).min()?;
    let end = ranges.iter().map(|range| range.end()).max()?;
    BlockRange::new(first, end.0 - first.0)
}

/// Returns true if an operation on part `index` may change any of the blocks of `watched`.
fn changes(operation: &Operation, (stripes, index): (Stripes, usize), watched: &WatchedRanges) -> bool {
    let overlaps_watched = |range: &BlockRange| {
        let overlaps =
            |own: &BlockRange| stripes.range_in_part(index, *own).is_some_and(|it| it.overlaps(*range));
        watched.bounds.as_ref().is_none_or(overlaps) && watched.ranges.iter().any(overlaps)
    };
    match operation {
        Operation::Write { range, .. }
        | Operation::WriteZeroes { range, .. }
        | Operation::CompareAndWrite { range, .. }
        | Operation::CompareAndWritePart { range, .. } => overlaps_watched(range),
        Operation::WriteBatch { ranges, .. } => ranges.iter().any(overlaps_watched),
        Operation::Unmap { ranges } => ranges.iter().any(overlaps_watched),
        Operation::Copy { sources, to, .. } => {
            let sum = sources.iter().try_fold(0_u64, |sum, range| sum.checked_add(range.blocks()));
            // The volume rejects a range that overflows.
            sum.and_then(|blocks| BlockRange::new(*to, blocks)).is_some_and(|range| overlaps_watched(&range))
        }
        Operation::CopyFrom { source, to, .. } => {
            BlockRange::new(*to, source.blocks()).is_some_and(|range| overlaps_watched(&range))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buf::Buf;
    use crate::disk::Durability;
    use crate::units::Lba;

    const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
    const OTHER: VolumeId = VolumeId(uuid::Uuid::from_u128(2));

    fn range(first: u64, blocks: u64) -> BlockRange {
        BlockRange::new(Lba(first), blocks).unwrap()
    }

    fn writes_at(at: u64) -> [Operation; 6] {
        let (range, durability) = (range(at, 2), Durability::Cached);
        let data = Buf::zeroes(1024);
        let expected = data.clone();
        [
            Operation::Write { range, data: data.clone(), durability },
            Operation::WriteZeroes { range, free: true, durability },
            Operation::Unmap { ranges: Box::from([self::range(0, 1), range]) },
            Operation::CompareAndWrite { range, expected, data, durability },
            Operation::Copy { sources: Box::from([self::range(50, 1); 2]), to: Lba(at), durability },
            Operation::CopyFrom { volume: OTHER, source: self::range(50, 2), to: Lba(at) },
        ]
    }

    #[test]
    fn only_writes_to_watched_blocks_are_detected() {
        for (volume, at, seen) in [
            (VOLUME, 8, false),
            (VOLUME, 9, true),
            (VOLUME, 14, true),
            (VOLUME, 15, false),
            (VOLUME, 31, true),
            (OTHER, 10, false),
        ] {
            for operation in writes_at(at) {
                let watch = WriteWatch::default();
                let watched = watch.watch(VOLUME, Box::from([range(10, 5), range(30, 5)]), Instant(100));
                watch.record(VOLUME, &Operation::Read { range: range(10, 1) }, || unreachable!("no change"));
                watch.record(volume, &operation, || Instant(5));
                assert_eq!(watched.is_changed(), seen, "{operation:?}");
                assert_eq!(watch.volumes.load(Ordering::Relaxed), usize::from(!seen));
            }
        }
    }

    #[test]
    fn expired_and_dropped_watches_are_removed() {
        let watch = WriteWatch::default();
        let [write, ..] = writes_at(0);
        watch.record(VOLUME, &write, || unreachable!("nothing is watched"));
        let (late, kept) = (Instant(0).plus(SWEEP_INTERVAL), Instant(0).plus(SWEEP_INTERVAL * 3));
        let expired = watch.watch(VOLUME, Box::from([range(0, 1)]), Instant(5));
        let dropped = watch.watch(OTHER, Box::from([range(0, 1)]), kept);
        watch.record(VOLUME, &writes_at(7)[0], || Instant(1));
        assert_eq!(watch.volumes.load(Ordering::Relaxed), 2);
        drop(dropped);
        watch.record(VOLUME, &write, || late.plus(Duration::from_secs(1)));
        assert!(!expired.is_changed());
        watch.record(VOLUME, &write, || unreachable!("nothing is watched any more"));
    }

    #[test]
    fn a_write_to_a_part_changes_only_the_blocks_that_it_stores() {
        // Block 13 is in the fourth stripe of 4 blocks, which is the second stripe of part 1.
        for (index, first, is_changed) in [(1, 5, true), (0, 5, false), (1, 13, false), (1, 4, false)] {
            let watch = WriteWatch::default();
            let watched = watch.watch(VOLUME, [range(13, 1)].into(), Instant(9));
            let unmap = Operation::Unmap { ranges: [range(first, 1)].into() };
            watch.record_in_part(VOLUME, (Stripes::new(2, 2), index), &unmap, || Instant(1));
            assert_eq!(watched.is_changed(), is_changed, "block {first} of part {index}");
        }
    }
}
