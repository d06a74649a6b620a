//! Coarse usage of groups and nodes, which the planner works from. It is a hint: no safety rule depends on it.
//! Quotas depend on [`GroupUsage::held_bytes`], which errs only upwards.

use serde::{Deserialize, Serialize};

use crate::{Group, GroupId, NodeId, Snapshot, StoreKind};

/// Maximum number of groups in one [`NodeReport::ReportUsage`](crate::NodeReport::ReportUsage).
pub const USAGE_REPORTS_MAX: usize = 1024;

/// The utilisation above which a node is full, in percent. The rest absorbs writes while data moves away.
pub const FULL_PERCENT: u64 = 85;

/// The smallest change that is worth a log entry, in bytes.
const CHANGE_BYTES_MIN: u64 = 256 << 10;

/// The usage of a group, as its owner last reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GroupUsage {
    /// The space that one replica needs after compaction, in bytes.
    pub bytes: u64,
    /// One copy of the live data, with snapshots and maps, in bytes. Unlike `bytes`, it is not rounded to segments, and
    /// includes erasure-coded data. It is 0 in a cluster without projects.
    #[serde(skip_serializing_if = "is_default")]
    pub live_bytes: u64,
    /// An upper bound on one copy of the data that stays when all volumes are overwritten, in bytes: that of snapshots, and
    /// of the deleted snapshots that clones or restores still need. Only a snapshot raises it, and reports lower it. `None`
    /// until it is first known, and in a cluster without projects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_bytes: Option<u64>,
    /// Bit mask of the regular stores of replicas that lack data. A chunk that a reachable leaving store has is not lacking.
    #[serde(skip_serializing_if = "is_default")]
    pub incomplete: u64,
    /// The data that has yet to be copied, over all replicas, in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub rebuild_bytes: u64,
    /// The part of `bytes` that belongs on each copyset after the first. The first copyset has the rest.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub further_copyset_bytes: Vec<u64>,
    /// The space that one shard of every stripe needs after compaction, in bytes. It is not part of `bytes`.
    #[serde(skip_serializing_if = "is_default")]
    pub shard_bytes: u64,
    /// Like `incomplete`, for the stores of shards.
    #[serde(skip_serializing_if = "is_default")]
    pub incomplete_shards: u64,
    /// Like `further_copyset_bytes`, for `shard_bytes` and the copysets of shards.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub further_shard_bytes: Vec<u64>,
    /// The space that compaction can free of one replica, in bytes. It is 0 while only the owner has data.
    #[serde(skip_serializing_if = "is_default")]
    pub reclaimable_bytes: u64,
    /// The space that compaction can free of one shard of every stripe, in bytes. It is 0 while only the owner has data.
    #[serde(skip_serializing_if = "is_default")]
    pub reclaimable_shard_bytes: u64,
    /// The replica count before a change of policy whose copies are not complete yet. A rebuild up to this count is a
    /// repair, and a rebuild beyond this count is background work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub converting_from: Option<u8>,
    /// The fewest parity shards of an earlier erasure code, until all stripes with such a code have been converted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outdated_parity: Option<u8>,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl GroupUsage {
    /// Returns the bit mask of the regular stores of one `kind` that lack data.
    pub fn incomplete_of(&self, kind: StoreKind) -> u64 {
        match kind {
            StoreKind::Replicas => self.incomplete,
            StoreKind::Shards => self.incomplete_shards,
        }
    }

    pub(crate) fn incomplete_mut(&mut self, kind: StoreKind) -> &mut u64 {
        match kind {
            StoreKind::Replicas => &mut self.incomplete,
            StoreKind::Shards => &mut self.incomplete_shards,
        }
    }

    /// Returns the bytes that belong on each copyset of one `kind` after the first.
    pub fn further_bytes(&self, kind: StoreKind) -> &[u64] {
        match kind {
            StoreKind::Replicas => &self.further_copyset_bytes,
            StoreKind::Shards => &self.further_shard_bytes,
        }
    }

    /// Returns [`Self::further_bytes`] for a change.
    pub fn further_bytes_mut(&mut self, kind: StoreKind) -> &mut Vec<u64> {
        match kind {
            StoreKind::Replicas => &mut self.further_copyset_bytes,
            StoreKind::Shards => &mut self.further_shard_bytes,
        }
    }

    /// Returns true if other replicas or shards are incomplete than in `other`.
    pub fn lacks_other_data_than(&self, other: &Self) -> bool {
        (self.incomplete, self.incomplete_shards) != (other.incomplete, other.incomplete_shards)
    }

    /// Returns true if the difference to the `committed` usage is worth a report.
    pub fn differs_from(&self, committed: &Self) -> bool {
        let exceeds = |one: u64, other: u64, fraction: u64| {
            one.abs_diff(other) > CHANGE_BYTES_MIN.max(committed.bytes.max(committed.shard_bytes) / fraction)
        };
        let of_kind = |kind| self.further_bytes(kind).iter().zip(committed.further_bytes(kind));
        let mut copysets = StoreKind::ALL.into_iter().flat_map(of_kind);
        let holds_less = match (self.held_bytes, committed.held_bytes) {
            (Some(0), Some(before)) => before > 0,
            (Some(now), Some(before)) => before.saturating_sub(now) > CHANGE_BYTES_MIN.max(before / 32),
            (now, before) => now != before,
        };
        self.lacks_other_data_than(committed)
            || holds_less
            || (self.converting_from, self.outdated_parity)
                != (committed.converting_from, committed.outdated_parity)
            || exceeds(self.reclaimable_bytes, committed.reclaimable_bytes, 32)
            || exceeds(self.reclaimable_shard_bytes, committed.reclaimable_shard_bytes, 32)
            || exceeds(self.shard_bytes, committed.shard_bytes, 32)
            || (self.rebuild_bytes == 0) != (committed.rebuild_bytes == 0)
            || exceeds(self.bytes, committed.bytes, 32)
            || self.live_bytes.abs_diff(committed.live_bytes)
                > CHANGE_BYTES_MIN.max(committed.live_bytes / 32)
            || exceeds(self.rebuild_bytes, committed.rebuild_bytes, 8)
            || (self.rebuild_bytes == 0 && copysets.any(|(now, before)| exceeds(*now, *before, 32)))
    }
}

/// The usage of one group in a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UsageReport {
    /// The group.
    pub group: GroupId,
    /// The epoch in which it was measured.
    pub epoch: u64,
    /// The [revision](Group::revision) that the group had before it was measured.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: u64,
    /// The [version](crate::Layout::version) of the layout that all lanes had.
    #[serde(default, skip_serializing_if = "is_default")]
    pub layout_version: u64,
    /// The usage.
    pub usage: GroupUsage,
}

/// The capacity of a node and the data that is assigned to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The live data that its working devices can hold, in bytes.
    pub capacity_bytes: u64,
    /// The live data that it has once the moves in flight have ended, in bytes. Thick volumes count in full.
    pub bytes: u64,
    /// The data that is moving away from it, in bytes.
    pub draining_bytes: u64,
}

impl NodeLoad {
    /// Returns the utilisation in percent, or 0 without capacity. It exceeds 100 if the data does not fit.
    pub fn percent(&self) -> u64 {
        (u128::from(self.bytes) * 100).checked_div(self.capacity_bytes.into()).map_or(0, saturate)
    }

    /// Returns true if the utilisation exceeds [`FULL_PERCENT`].
    pub fn is_full(&self) -> bool {
        self.bytes > self.bytes_at(FULL_PERCENT)
    }

    /// Returns `percent` of the capacity, in bytes.
    pub(crate) fn bytes_at(&self, percent: u64) -> u64 {
        saturate(u128::from(self.capacity_bytes) * u128::from(percent) / 100)
    }
}

pub(crate) fn saturate(bytes: u128) -> u64 {
    bytes.try_into().unwrap_or(u64::MAX)
}

impl Group {
    /// Returns [`GroupUsage::held_bytes`], or while that is unknown, the full size of all snapshots.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.usage
            .held_bytes
            .unwrap_or_else(|| saturate(self.snapshots.values().map(Snapshot::size_bytes).sum()))
    }

    /// Returns the size of one replica of the data, or of one shard of each stripe, in bytes.
    pub(crate) const fn used_bytes(&self, kind: StoreKind) -> u64 {
        match kind {
            StoreKind::Replicas => self.usage.bytes,
            StoreKind::Shards => self.usage.shard_bytes,
        }
    }

    /// Clears the estimate of the data to copy, if nothing is moving or incomplete.
    pub(crate) fn settle_usage(&mut self) {
        if !self.is_moving() && !self.usage.lacks_other_data_than(&GroupUsage::default()) {
            self.usage.rebuild_bytes = 0;
        }
    }

    /// Returns the part of a replica, or of one shard of every stripe, that belongs on the copyset at `position`. All copysets
    /// of that `kind` together have `total_bytes`.
    pub(crate) fn copyset_bytes(&self, kind: StoreKind, total_bytes: u64, position: usize) -> u64 {
        let further = self.usage.further_bytes(kind);
        match position.checked_sub(1) {
            Some(at) => further.get(at).copied().unwrap_or(0),
            None => further.iter().copied().fold(total_bytes, u64::saturating_sub),
        }
    }

    /// Returns the part of `total_bytes` that belongs on a store of `node`, or else the part that is leaving `node`.
    pub(crate) fn share_bytes(&self, kind: StoreKind, total_bytes: u64, node: NodeId) -> u64 {
        let layout = self.layout_of(kind);
        let Some(store) = layout.regular_store(node) else {
            let is_own = |number: u8| layout.store(number).is_some_and(|store| store.node == node);
            return layout.moves.iter().filter(|it| is_own(it.from)).map(|it| it.bytes).max().unwrap_or(0);
        };
        let positions = (0..layout.copysets.len()).filter(|at| layout.copysets[*at].contains(&store.number));
        positions.map(|position| self.copyset_bytes(kind, total_bytes, position)).fold(0, u64::saturating_add)
    }
}
