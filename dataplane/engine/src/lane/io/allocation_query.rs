//! Allocation queries: which ranges of a volume are mapped.

use ashlar_env::Env;
use ashlar_env::disk::DiskExtent;
use ashlar_env::units::ByteRange;
use ashlar_env::volume::EXTENTS_MAX;

use crate::chunks::Chunks;
use crate::ids::BLOCK_SHIFT;
use crate::lane::state::VolumeNumber;
use crate::lane::{Inner, LaneError};

/// Maximum map lookups per query. They cover 64 MiB of a fully mapped volume, and far more of a sparse one.
const LOOKUPS_MAX: usize = 16384;

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns the allocation extents of `range`, which must be non-empty and within the volume. The result
    /// covers only a prefix of the range if the limit on lookups or extents is reached.
    pub(super) async fn extents(
        &self,
        volume: VolumeNumber,
        range: ByteRange,
    ) -> Result<Box<[DiskExtent]>, LaneError> {
        let mut extents = Vec::<DiskExtent>::new();
        let mut at = range.start;
        for _ in 0..LOOKUPS_MAX {
            if at >= range.end() {
                break;
            }
            let (allocated, end) = self.extent(volume, at >> BLOCK_SHIFT).await?;
            let end = if end > u64::MAX >> BLOCK_SHIFT { u64::MAX } else { end << BLOCK_SHIFT };
            let piece = ByteRange { start: at, len: end.min(range.end()) - at };
            if let Some(last) = extents.last_mut().filter(|last| last.allocated == allocated) {
                last.range.len += piece.len;
            } else if extents.len() < EXTENTS_MAX {
                extents.push(DiskExtent { range: piece, allocated });
            } else {
                break;
            }
            at = piece.end();
        }
        Ok(extents.into())
    }

    async fn extent(&self, volume: VolumeNumber, block: u64) -> Result<(bool, u64), LaneError> {
        loop {
            let found = {
                let state = self.state();
                state.volumes.get(&volume).ok_or(LaneError::NoVolume)?.tree.extent(block)
            };
            match found {
                Ok(found) => return Ok(found),
                Err(missing) => self.load_page(volume, missing).await?,
            }
        }
    }
}
