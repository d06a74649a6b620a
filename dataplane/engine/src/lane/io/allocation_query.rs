//! Allocation queries: which ranges of a volume are mapped.

use ashlar_env::Env;
use ashlar_env::disk::DiskExtent;
use ashlar_env::units::ByteRange;
use ashlar_env::volume::EXTENTS_MAX;

use crate::chunks::Chunks;
use crate::ids::BLOCK_SHIFT;
use crate::lane::LaneError;
use crate::lane::io::parent::parent_error;
use crate::lane::io::read::Reader;
use crate::lane::state::VolumeNumber;

/// Maximum map lookups per query. They cover 64 MiB of a fully mapped volume, and far more of a sparse one.
const LOOKUPS_MAX: usize = 16384;

impl<E: Env, C: Chunks> Reader<E, C> {
    /// Returns the allocation extents of `range`, which must be non-empty and within the volume. The result
    /// covers only a prefix of the range if the limit on lookups or extents is reached.
    pub(crate) async fn extents(
        &self,
        volume: VolumeNumber,
        range: ByteRange,
    ) -> Result<Box<[DiskExtent]>, LaneError> {
        let mut extents = Vec::<DiskExtent>::new();
        let mut inherited = Vec::new();
        let mut at = range.start;
        for _ in 0..LOOKUPS_MAX {
            if at >= range.end() {
                break;
            }
            let (entry, end) = self.maps.extent(volume, at >> BLOCK_SHIFT).await?;
            let end = if end > u64::MAX >> BLOCK_SHIFT { u64::MAX } else { end << BLOCK_SHIFT };
            let piece = ByteRange { start: at, len: end.min(range.end()) - at };
            let list = if entry.is_inherited() { &mut inherited } else { &mut extents };
            if !append(list, DiskExtent { range: piece, allocated: !entry.is_empty() }) {
                break;
            }
            at = piece.end();
        }
        let Some((first, last)) = inherited.first().zip(inherited.last()) else { return Ok(extents.into()) };
        let asked = ByteRange { start: first.range.start, len: last.range.end() - first.range.start };
        let of_parent = self.parents.get(volume)?.allocation(asked).await.map_err(parent_error)?;
        Ok(overlay(extents, &inherited, &of_parent).into())
    }
}

/// Appends `extent`, or extends the last one. Returns false if the list is full.
fn append(extents: &mut Vec<DiskExtent>, extent: DiskExtent) -> bool {
    let continues =
        |last: &&mut DiskExtent| last.allocated == extent.allocated && last.range.end() == extent.range.start;
    if let Some(last) = extents.last_mut().filter(continues) {
        last.range.len += extent.range.len;
    } else if extents.len() < EXTENTS_MAX {
        extents.push(extent);
    } else {
        return false;
    }
    true
}

/// Fills the `inherited` gaps between a volume's `own` extents from those `of_parent`, as far as these reach.
fn overlay(mut own: Vec<DiskExtent>, inherited: &[DiskExtent], of_parent: &[DiskExtent]) -> Vec<DiskExtent> {
    for gap in inherited {
        let from = of_parent.partition_point(|it| it.range.end() <= gap.range.start);
        let overlapping = of_parent[from..].iter().take_while(|it| it.range.start < gap.range.end());
        own.extend(overlapping.map(|it| {
            let start = it.range.start.max(gap.range.start);
            let end = it.range.end().min(gap.range.end());
            DiskExtent { range: ByteRange { start, len: end - start }, allocated: it.allocated }
        }));
    }
    own.sort_unstable_by_key(|extent| extent.range.start);
    let mut all = Vec::<DiskExtent>::new();
    for extent in own {
        if all.last().is_some_and(|last| last.range.end() != extent.range.start) || !append(&mut all, extent)
        {
            break;
        }
    }
    all
}
