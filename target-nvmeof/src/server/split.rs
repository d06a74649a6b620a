//! Splits operations on long ranges into parts. An operation that the host has abandoned stops after the
//! current part, because the remainder could overwrite data that the host has since written on another queue.

use std::cell::{Cell, OnceCell};
use std::iter::Peekable;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::disk::Durability;
use ashlar_env::spawn::yield_now;
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::{Issuer, Operation, Outcome, Volume, VolumeError, VolumeInfo};

use super::io_queue::OperationResult;
use crate::controller_manager::ConnectedQueue;

/// Bytes zeroed or deallocated per part. A volume executes this much as one operation, ordered before all
/// later ones.
const UNMAP_PART_BYTES: u64 = 64 << 20;
/// Bytes copied per part.
const COPY_PART_BYTES: u64 = 128 << 10;

/// Tracks whether a queue's commands may still take effect.
#[derive(Default)]
pub(super) struct QueueLiveness {
    /// The queue, once it is connected.
    pub queue: OnceCell<Arc<ConnectedQueue>>,
    /// True once the queue is closing and its throttled operations have been aborted.
    pub aborted: Cell<bool>,
}

impl QueueLiveness {
    pub fn has_ended(&self) -> bool {
        self.aborted.get() || self.queue.get().is_some_and(|queue| queue.has_ended())
    }
}

/// Executes a queue's operation, in parts if it is long.
pub(super) async fn execute<V: Volume>(
    volume: V,
    issuer: Issuer,
    operation: Operation,
    liveness: Rc<QueueLiveness>,
) -> OperationResult {
    match operation {
        Operation::Unmap { .. } | Operation::WriteZeroes { .. } => {
            let step = step(&volume.info());
            if is_long(&operation, step) {
                return Box::pin(execute_in_parts(volume, issuer, operation, step, &liveness)).await;
            }
        }
        Operation::Copy { sources, to, durability } => {
            return Box::pin(copy(volume, issuer, sources, to, durability, &liveness)).await;
        }
        _ => {}
    }
    volume.execute(issuer, operation).await
}

/// Returns the part size in blocks, a multiple of the volume's unmap granularity.
fn step(info: &VolumeInfo) -> u64 {
    let granule = u64::from(info.unmap_granularity_blocks.max(1));
    granule * ((UNMAP_PART_BYTES >> info.block_size.shift()) / granule).max(1)
}

fn is_long(operation: &Operation, step: u64) -> bool {
    match operation {
        Operation::Unmap { ranges } => ranges.iter().map(|range| range.blocks()).sum::<u64>() > step,
        Operation::WriteZeroes { range, .. } => range.blocks() > step,
        _ => false,
    }
}

async fn execute_in_parts<V: Volume>(
    volume: V,
    issuer: Issuer,
    operation: Operation,
    step: u64,
    liveness: &QueueLiveness,
) -> OperationResult {
    let (ranges, zeroes) = match operation {
        Operation::Unmap { ranges } => (ranges, None),
        Operation::WriteZeroes { range, free, durability } => (Box::from([range]), Some((free, durability))),
        _ => return Err(VolumeError::Invalid),
    };
    // Split at granule boundaries, so that every granule is deallocated.
    let mut pieces = ranges.iter().flat_map(|range| range.pieces(step)).peekable();
    while let Some(range) = pieces.next() {
        if liveness.has_ended() {
            return Err(VolumeError::Aborted);
        }
        let part = match zeroes {
            Some((free, durability)) => Operation::WriteZeroes { range, free, durability },
            None => Operation::Unmap { ranges: coalesce(range, &mut pieces, step) },
        };
        volume.execute(issuer, part).await?;
        yield_now().await;
    }
    Ok(Outcome::Done)
}

/// Executes a Copy in parts. The sources must not overlap the destination.
async fn copy<V: Volume>(
    volume: V,
    issuer: Issuer,
    sources: Box<[BlockRange]>,
    mut to: Lba,
    durability: Durability,
    liveness: &QueueLiveness,
) -> OperationResult {
    let step = COPY_PART_BYTES >> volume.info().block_size.shift();
    let mut pieces = sources.iter().flat_map(|range| range.pieces(step)).peekable();
    while let Some(first) = pieces.next() {
        if liveness.has_ended() {
            return Err(VolumeError::Aborted);
        }
        let sources = coalesce(first, &mut pieces, step);
        let blocks: u64 = sources.iter().map(|range| range.blocks()).sum();
        volume.execute(issuer, Operation::Copy { sources, to, durability }).await?;
        to = Lba(to.0 + blocks);
        yield_now().await;
    }
    Ok(Outcome::Done)
}

/// Returns `first` and the following ranges that fit into `step` blocks with it, so that a list of short
/// ranges needs few operations.
fn coalesce(
    first: BlockRange,
    others: &mut Peekable<impl Iterator<Item = BlockRange>>,
    step: u64,
) -> Box<[BlockRange]> {
    let mut part = vec![first];
    let mut blocks = first.blocks();
    while let Some(next) = others.next_if(|next| blocks + next.blocks() <= step) {
        blocks += next.blocks();
        part.push(next);
    }
    part.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_ranges_are_coalesced() {
        let range = |first, blocks| BlockRange::new(Lba(first), blocks).unwrap();
        let mut pieces = [range(0, 3), range(8, 5), range(16, 1), range(24, 8)].into_iter().peekable();
        let mut parts = Vec::new();
        while let Some(first) = pieces.next() {
            parts.push(coalesce(first, &mut pieces, 8).len());
        }
        assert_eq!(parts, [2, 1, 1]);
    }
}
