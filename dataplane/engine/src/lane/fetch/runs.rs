//! Groups the blocks of a read into as few device reads as their locations allow.

use std::ops::Range;

use ashlar_env::buf::{ALIGN_BYTES, MAX_BYTES};

use crate::ids::{BLOCK_BYTES, GRANULE_BYTES, SegmentId};
use crate::map::{Address, Entry};

/// The largest gap between two runs that one device read covers. Transferring a record header or an overwritten
/// page costs less than another request.
const GAP_BYTES_MAX: usize = 8 << 10;

/// Runs are merged up to this size, so that they fit in a buffer after alignment.
const FRAGMENT_BYTES_MAX: usize = MAX_BYTES - 2 * ALIGN_BYTES;

/// Consecutive blocks that are contiguous within one segment.
pub(super) struct Run {
    /// The indexes of the blocks within the read.
    pub blocks: Range<usize>,
    pub segment: SegmentId,
    /// The start and end offsets in the segment, in bytes.
    pub start: usize,
    pub end: usize,
    /// True once the blocks have been read and verified.
    pub is_done: bool,
}

impl Run {
    /// Returns the run's part of the `entries` and of the buffer of its read.
    pub fn select<'a>(&self, entries: &'a [Entry], buf: &'a mut [u8]) -> (&'a [Entry], &'a mut [u8]) {
        let Range { start, end } = self.blocks;
        (&entries[start..end], &mut buf[start * BLOCK_BYTES..end * BLOCK_BYTES])
    }
}

/// Adds block `at` of a read to `runs`. Its `entry` is stored at `location`.
pub(super) fn extend_runs(runs: &mut Vec<Run>, at: usize, entry: Entry, location: Address) {
    let start = location.position as usize * GRANULE_BYTES;
    let end = start + usize::from(entry.granules()) * GRANULE_BYTES;
    match runs.last_mut() {
        Some(run) if run.segment == location.segment && run.end == start && run.blocks.end == at => {
            run.blocks.end += 1;
            run.end = end;
        }
        _ => runs.push(Run { blocks: at..at + 1, segment: location.segment, start, end, is_done: false }),
    }
}

/// Sorts `runs` into storage order.
pub(super) fn sort_runs(runs: &mut [Run]) {
    runs.sort_unstable_by_key(|run| (run.segment, run.start));
}

/// Runs that are stored so close to each other that one device read covers them.
pub(super) struct Fragment {
    /// The indexes of the runs.
    pub runs: Range<usize>,
    pub segment: SegmentId,
    /// The offsets in the segment.
    pub bytes: Range<usize>,
}

impl Fragment {
    /// Returns the fragment that begins with run `first`, if there is one. The `runs` must be in storage order.
    pub fn at(runs: &[Run], first: usize) -> Option<Self> {
        let &Run { segment, start, mut end, .. } = runs.get(first)?;
        let mut next = first + 1;
        while let Some(run) = runs.get(next)
            && run.segment == segment
            && run.start <= end + GAP_BYTES_MAX
            && run.end - start <= FRAGMENT_BYTES_MAX
        {
            // Reflinks make runs overlap.
            end = end.max(run.end);
            next += 1;
        }
        Some(Self { runs: first..next, segment, bytes: start..end })
    }
}
