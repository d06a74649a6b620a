//! Changed-block queries: the extents in which a volume differs between two points in time.

use ashlar_api::ExtentView;
use ashlar_control::service::{Diff, DiffQuery};
use ashlar_engine::lane::LaneError;
use ashlar_env::units::VolumeId;
use ashlar_state::Reason;

use super::dispatch::Dispatcher;
use super::error::reason;
use super::placement::GroupLane;
use crate::data::engine::snapshot_number;
use crate::data::interface::DynEngine;

pub(super) const BLOCK_BYTES: u64 = ashlar_engine::ids::BLOCK_BYTES as u64;

/// Returns the page of changed extents that `query` asks for.
pub(super) async fn query(dispatcher: &Dispatcher, query: DiffQuery) -> Result<Diff, Reason> {
    let pages = dispatcher.on_group(query.group, async move |engine, lane| {
        query_part(engine, lane, &query).await.map(|page| (lane, page))
    });
    let pages = pages.await?.into_iter().collect::<Result<Vec<_>, _>>().map_err(reason)?;
    Ok(merge(pages, query.extents_max))
}

/// Returns a page of one lane's changes, with offsets in its part of the volume.
async fn query_part(engine: &dyn DynEngine, part: GroupLane, query: &DiffQuery) -> Result<Diff, LaneError> {
    let lane = engine.lanes().lane(part.key).ok_or(LaneError::Closed)?;
    let volume = lane.number_of(VolumeId(query.volume.0)).ok_or(LaneError::NoVolume)?;
    let offset_bytes = part.part_bytes(query.offset_bytes);
    let from = snapshot_number(query.from);
    let to = query.to.map(snapshot_number);
    let (ranges, next) = lane.diff(volume, from, to, offset_bytes / BLOCK_BYTES, query.extents_max).await?;
    Ok(page(&ranges, next, offset_bytes, query.extents_max))
}

/// Converts `ranges` of blocks, as (offset, length) pairs, to at most `extents_max` extents from
/// `offset_bytes` on. `next_block` is the first block that was not examined.
pub(super) fn page(
    ranges: &[(u64, u64)],
    next_block: Option<u64>,
    offset_bytes: u64,
    extents_max: usize,
) -> Diff {
    let mut diff = Diff { next_offset_bytes: next_block.map(|block| block * BLOCK_BYTES), ..Diff::default() };
    for &(first, count) in ranges {
        let start = first * BLOCK_BYTES;
        let end = (first + count) * BLOCK_BYTES;
        if end <= offset_bytes {
            continue;
        }
        if diff.extents.len() >= extents_max {
            diff.next_offset_bytes = Some(start);
            break;
        }
        let offset_bytes = start.max(offset_bytes);
        diff.extents.push(ExtentView { offset_bytes, length_bytes: end - offset_bytes });
    }
    diff
}

/// Merges the pages of a group's lanes into one page with volume offsets.
pub(super) fn merge(pages: Vec<(GroupLane, Diff)>, extents_max: usize) -> Diff {
    // The result is complete only up to the first offset that some lane has not examined.
    let limit =
        pages.iter().filter_map(|(lane, page)| Some(lane.volume_offset(page.next_offset_bytes?))).min();
    let mut remaining: Vec<_> =
        pages.into_iter().map(|(lane, page)| (lane, page.extents.into_iter().peekable())).collect();
    let mut diff = Diff { next_offset_bytes: limit, ..Diff::default() };
    loop {
        let starts = remaining.iter_mut().enumerate().filter_map(|(index, (lane, extents))| {
            Some((lane.volume_offset(extents.peek()?.offset_bytes), index))
        });
        let Some((start, index)) = starts.min() else { return diff };
        if limit.is_some_and(|limit| start >= limit) {
            return diff;
        }
        let (lane, extents) = &mut remaining[index];
        let extent = extents.peek_mut().expect("the lane has the first extent");
        // An extent of a part is contiguous in the volume only up to the end of its stripe.
        let stripe_bytes = lane.stripes.stripe_len();
        let length = extent.length_bytes.min(stripe_bytes - extent.offset_bytes % stripe_bytes);
        extent.offset_bytes += length;
        extent.length_bytes -= length;
        if extent.length_bytes == 0 {
            extents.next();
        }
        let is_full = diff.extents.len() >= extents_max;
        match diff.extents.last_mut() {
            Some(last) if last.offset_bytes + last.length_bytes == start => last.length_bytes += length,
            _ if is_full => {
                diff.next_offset_bytes = Some(start);
                return diff;
            }
            _ => diff.extents.push(ExtentView { offset_bytes: start, length_bytes: length }),
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_state::GroupId;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn diff(extents: &[(u64, u64)], next_offset_bytes: Option<u64>) -> Diff {
        let extent = |&(offset_bytes, length_bytes): &(u64, u64)| ExtentView { offset_bytes, length_bytes };
        Diff { extents: extents.iter().map(extent).collect(), next_offset_bytes }
    }

    #[test]
    fn a_diff_is_paginated() {
        let ranges = [(0, 2), (5, 1), (9, 3)];
        assert_eq!(page(&ranges, None, 0, 2), diff(&[(0, 2 * 4096), (5 * 4096, 4096)], Some(9 * 4096)));
        assert_eq!(page(&ranges, None, 10 * 4096, 2), diff(&[(10 * 4096, 2 * 4096)], None));
    }

    #[test]
    fn the_diffs_of_lanes_are_merged() {
        // With stripes of 2 MiB, the first lane has 0..2, 4..6 and 8..10 MiB, and the second 2..4 and 6..8.
        let [first, second] = [0, 1].map(|index| GroupLane::new(GroupId(7), index, 2));
        let pages = vec![
            (first, diff(&[(MIB, 3 * MIB)], None)),
            (second, diff(&[(0, 2 * MIB), (3 * MIB, MIB)], None)),
        ];
        assert_eq!(merge(pages.clone(), 9), diff(&[(MIB, 5 * MIB), (7 * MIB, MIB)], None));
        assert_eq!(merge(pages, 1), diff(&[(MIB, 5 * MIB)], Some(7 * MIB)));
        // The second lane has not examined the volume beyond 6 MiB.
        let partial =
            vec![(first, diff(&[(0, 6 * MIB)], None)), (second, diff(&[(0, 2 * MIB)], Some(2 * MIB)))];
        assert_eq!(merge(partial, 9), diff(&[(0, 6 * MIB)], Some(6 * MIB)));
        assert_eq!(second.part_bytes(7 * MIB), 3 * MIB);
    }
}
