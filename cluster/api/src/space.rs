//! Space accounting of volumes, groups, dedup domains and the cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Space usage in bytes. A field is null if unknown, as for pass-through volumes.
///
/// For a group, a dedup domain and the cluster: physical = logical - deduplicated - compression saved - clone
/// saved + overhead + redundancy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SpaceView {
    /// Data written and not deallocated, as seen by hosts.
    pub logical_bytes: Option<u64>,
    /// For a volume or group: the logical data that is in the block store of its dedup domain. For a domain or the
    /// cluster: the space saved by deduplication, which is that amount less the contents of the stores.
    pub deduplicated_bytes: Option<u64>,
    /// Stored size of the other logical data after compression, excluding shared data.
    pub stored_bytes: Option<u64>,
    /// Stored data that snapshots or clones also reference.
    pub shared_bytes: Option<u64>,
    /// Space saved by compression.
    pub compression_saved_bytes: Option<u64>,
    /// Space saved because clones and offloaded copies share blocks within a group. Null for a volume.
    pub clone_saved_bytes: Option<u64>,
    /// The rest of one copy: snapshots, metadata, garbage and the unused part of slots. Null for a volume.
    pub overhead_bytes: Option<u64>,
    /// Further replicas and parity. Null for a volume.
    pub redundancy_bytes: Option<u64>,
    /// Device space used. For a group: all replicas, including headers and space that compaction has not yet
    /// reclaimed. For a volume: all replicas of its exclusive data.
    pub physical_bytes: Option<u64>,
    /// Space reserved exclusively for thick volumes, in addition to their exclusive stored data.
    pub reserved_bytes: Option<u64>,
}

impl SpaceView {
    /// The space of nothing.
    pub const ZERO: Self = Self {
        logical_bytes: Some(0),
        deduplicated_bytes: Some(0),
        stored_bytes: Some(0),
        shared_bytes: Some(0),
        compression_saved_bytes: Some(0),
        clone_saved_bytes: Some(0),
        overhead_bytes: Some(0),
        redundancy_bytes: Some(0),
        physical_bytes: Some(0),
        reserved_bytes: Some(0),
    };

    /// Returns the sum. A figure that is unknown in either part is unknown in the sum.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let sum = |field: fn(&Self) -> Option<u64>| Some(field(&self)?.saturating_add(field(&other)?));
        Self {
            logical_bytes: sum(|it| it.logical_bytes),
            deduplicated_bytes: sum(|it| it.deduplicated_bytes),
            stored_bytes: sum(|it| it.stored_bytes),
            shared_bytes: sum(|it| it.shared_bytes),
            compression_saved_bytes: sum(|it| it.compression_saved_bytes),
            clone_saved_bytes: sum(|it| it.clone_saved_bytes),
            overhead_bytes: sum(|it| it.overhead_bytes),
            redundancy_bytes: sum(|it| it.redundancy_bytes),
            physical_bytes: sum(|it| it.physical_bytes),
            reserved_bytes: sum(|it| it.reserved_bytes),
        }
    }

    /// Returns the space of a dedup domain from the sum of its participants, `self`, and the space of its
    /// `store`.
    #[must_use]
    pub fn with_block_store(self, store: Self) -> Self {
        let total = self.plus(store);
        let referenced = self.deduplicated_bytes;
        let stored = store.logical_bytes;
        // The store may have more than the volumes refer to: the blocks of snapshots, and dead ones.
        let excess = stored.zip(referenced).map(|(stored, referenced)| stored.saturating_sub(referenced));
        Self {
            logical_bytes: self.logical_bytes,
            deduplicated_bytes: referenced
                .zip(stored)
                .map(|(referenced, stored)| referenced.saturating_sub(stored)),
            overhead_bytes: total.overhead_bytes.zip(excess).map(|(sum, excess)| sum.saturating_add(excess)),
            ..total
        }
    }

    /// Returns true if all terms of the equation for the physical space are known, and it holds.
    pub fn adds_up(&self) -> bool {
        let sum = |terms: &[Option<u64>]| terms.iter().map(|term| term.map(u128::from)).sum::<Option<u128>>();
        let added = sum(&[self.logical_bytes, self.overhead_bytes, self.redundancy_bytes]);
        let saved = [self.deduplicated_bytes, self.compression_saved_bytes, self.clone_saved_bytes];
        added.is_some()
            && added == sum(&saved).zip(sum(&[self.physical_bytes])).map(|(saved, used)| saved + used)
    }
}

/// The space of a volume or group whose present figures are unknown, as it was last known. It is for display only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastKnownSpaceView {
    /// Age of the figures in milliseconds; null if that is unknown too.
    pub age_ms: Option<u64>,
    /// The figures.
    pub space: SpaceView,
}

/// The space that a new group takes before it holds any data, in bytes per replica.
const GROUP_OVERHEAD_BYTES: u64 = 64 << 20;

/// Maps, record headers and the unused ends of slots take about this fraction of the space.
const METADATA_DIVISOR: u64 = 64;

/// Returns the bytes that hosts can write to a new thin volume, without compression or deduplication.
///
/// `free_bytes` has one entry for each failure domain: its free and reclaimable space, without reserves and
/// reservations. Data is stored in `width` domains, and takes `width / data` times its size: `data` is 1 for replicas.
pub fn usable_bytes(free_bytes: &[u64], data: u8, width: u8) -> u64 {
    let column_bytes = column_bytes(free_bytes, width).saturating_sub(GROUP_OVERHEAD_BYTES);
    (column_bytes - column_bytes / METADATA_DIVISOR).saturating_mul(data.into())
}

/// Returns the largest amount that can be stored `width` times, each byte in distinct domains.
///
/// A domain holds at most one copy. The `large` largest domains thus leave `width - large` copies to the others, and
/// the tightest of these bounds is attained.
fn column_bytes(free_bytes: &[u64], width: u8) -> u64 {
    let mut sorted = free_bytes.to_vec();
    sorted.sort_unstable_by(|a, b| b.cmp(a));
    let bound = |large: u8| {
        let others: u128 = sorted.iter().skip(large.into()).copied().map(u128::from).sum();
        others / u128::from(width - large)
    };
    (0..width).map(bound).min().map_or(0, |bytes| bytes.try_into().unwrap_or(u64::MAX))
}

/// A dedup domain: a set of groups that store identical blocks only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DedupDomainView {
    /// Name.
    pub name: String,
    /// Number of its groups, excluding the block store.
    pub groups: u64,
    /// Name of the group that stores the shared blocks; null until it has been created.
    pub store: Option<String>,
    /// Space of its groups and its block store.
    pub space: SpaceView,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_column_is_what_a_greedy_placement_stores(
            free in prop::collection::vec(0..60_u64, 0..9),
            width in 1..7_u8,
        ) {
            let (mut left, mut stored) = (free.clone(), 0);
            loop {
                left.sort_unstable_by(|a, b| b.cmp(a));
                let Some(chosen) = left.get_mut(..usize::from(width)).filter(|it| !it.contains(&0)) else { break };
                chosen.iter_mut().for_each(|bytes| *bytes -= 1);
                stored += 1;
            }
            prop_assert_eq!(column_bytes(&free, width), stored);
        }

        #[test]
        fn usable_space_fits_and_grows_with_the_free_space(
            free in prop::collection::vec(any::<u64>(), 0..30),
            added in any::<u64>(),
            (data, parity) in (1..9_u8, 0..4_u8),
        ) {
            let usable = usable_bytes(&free, data, data + parity);
            let total: u128 = free.iter().copied().map(u128::from).sum();
            prop_assert!(u128::from(usable) * u128::from(data + parity) <= total * u128::from(data));
            prop_assert!(usable <= usable_bytes(&[free, vec![added]].concat(), data, data + parity));
        }
    }

    #[test]
    fn the_smallest_domain_limits_full_replication() {
        let usable_gib = |data, width| usable_bytes(&[65 << 30, 650 << 30, 650 << 30], data, width) >> 30;
        assert_eq!(
            [usable_gib(1, 3), usable_gib(2, 3), usable_gib(1, 2), usable_gib(1, 4)],
            [63, 127, 671, 0]
        );
    }

    fn group(logical: u64, deduplicated: u64) -> SpaceView {
        SpaceView {
            logical_bytes: Some(logical),
            deduplicated_bytes: Some(deduplicated),
            compression_saved_bytes: Some(1),
            overhead_bytes: Some(2),
            redundancy_bytes: Some(3),
            physical_bytes: Some(logical - deduplicated + 4),
            ..SpaceView::ZERO
        }
    }

    #[test]
    fn a_domain_adds_up_whether_its_store_saves_space_or_not() {
        let participants = group(100, 60).plus(group(50, 20));
        for (stored, saved) in [(30, 50), (90, 0)] {
            let domain = participants.with_block_store(group(stored, 0));
            assert!(domain.adds_up(), "{domain:?}");
            assert_eq!((domain.logical_bytes, domain.deduplicated_bytes), (Some(150), Some(saved)));
        }
        let unknown = participants.with_block_store(SpaceView::default());
        assert_eq!(
            (unknown.deduplicated_bytes, unknown.physical_bytes, unknown.adds_up()),
            (None, None, false)
        );
    }
}
