//! Volume groups: their identity and their policy.

use std::collections::BTreeSet;

use ashlar_env::stripes::{PARTS_MAX, STRIPE_BYTES};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::layout::usage::is_default;
use crate::{
    ApiErrorKind, Backing, DataKey, DedupRole, DeviceClass, DeviceFilter, ErasureCode, FailureDomain,
    GroupUsage, Labels, Layout, Map, Name, NodeId, NodeSelector, Reason, Schedule, Secret, Snapshot, Store,
    VolumeId,
};

/// Identifies a group in the storage engine. Unchanged by a rename, and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(pub u64);

impl GroupId {
    /// Derives a group id from the group's first volume: 64 bits of a UUID computed from `volume`.
    pub(crate) fn from_first_volume(volume: VolumeId) -> Self {
        // A fixed random namespace that separates these ids from others derived from a volume's UUID.
        const NAMESPACE: Uuid = Uuid::from_u128(0x6b1f_93d6_0c52_4ed4_9a35_c1f6_5c3b_7a10);
        GroupId(Uuid::new_v5(&NAMESPACE, volume.0.as_bytes()).as_u64_pair().1)
    }
}

/// How the blocks of a group are compressed.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// LZ4 per block, used if it saves at least 12.5 %.
    Lz4,
    /// zstd per block, under the same rule. 12.5 to 20 % smaller than LZ4, at 2x the CPU cost and with more
    /// expensive reads.
    Zstd,
}

impl Compression {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::None, Self::Lz4, Self::Zstd];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Compression::None => "none",
            Compression::Lz4 => "lz4",
            Compression::Zstd => "zstd",
        }
    }
}

/// Storage policy of a group. Changes apply to future writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// How blocks are compressed.
    pub compression: Compression,
    /// Number of replicas, 1 to [`REPLICAS_MAX`].
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub replicas: u8,
    /// Writes wait while fewer replicas than this accept them. From 1 to `replicas`.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub min_replicas: u8,
    /// True if writes need a second replica whenever a node can take one, although `min_replicas` is 1. That is the
    /// default of a group with replicas on 2 nodes.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub avoids_single_copy: bool,
    /// Number of reactors that log-structured volumes are striped over, 1 to [`LANES_MAX`]. Fixed when the
    /// group is created.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub lanes: u8,
    /// The erasure code of data that is no longer recent. `replicas` then applies to the log and the metadata, and is
    /// [`ErasureCode::replicas`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure_code: Option<ErasureCode>,
}

impl Policy {
    /// Returns the number of failure domains that the group needs for full redundancy.
    pub fn width(&self) -> u8 {
        self.erasure_code.map_or(self.replicas, ErasureCode::shards)
    }

    /// Returns the number of failure domains that the group can lose without losing data.
    pub fn tolerated_failures(&self) -> u8 {
        self.erasure_code.map_or(self.replicas.saturating_sub(1), ErasureCode::parity)
    }

    /// Returns the number of replicas that writes need while there are enough nodes.
    pub fn usual_min_replicas(&self) -> u8 {
        self.min_replicas.max(1 + u8::from(self.avoids_single_copy))
    }
}

/// Maximum replica count of a group.
pub const REPLICAS_MAX: u8 = 4;

/// Maximum number of lanes in a group.
pub const LANES_MAX: u8 = PARTS_MAX as u8;

/// The size in bytes from which a volume fits into a group with any number of lanes.
pub const STRIPED_BYTES_MIN: u64 = STRIPE_BYTES * LANES_MAX as u64;

/// The epoch of a new group.
pub(crate) const FIRST_EPOCH: u64 = 1;

fn one() -> u8 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_one(number: &u8) -> bool {
    *number == 1
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            compression: Compression::default(),
            replicas: 1,
            min_replicas: 1,
            avoids_single_copy: false,
            lanes: 1,
            erasure_code: None,
        }
    }
}

/// Returns the default of [`Policy::min_replicas`].
pub(crate) fn default_min_replicas(domain: &FailureDomain, replicas: u8) -> u8 {
    if replicas >= 3 && !domain.is_device() { 2 } else { 1 }
}

/// Returns [`Policy::avoids_single_copy`] for a group whose minimum is the default.
pub(crate) fn avoids_single_copy(domain: &FailureDomain, replicas: u8) -> bool {
    replicas == 2 && !domain.is_device()
}

/// Checks the ranges of [`Policy::replicas`] and [`Policy::min_replicas`].
pub(crate) fn check_replica_counts(replicas: u8, min_replicas: u8) -> Result<(), Reason> {
    let cause = if !(1..=REPLICAS_MAX).contains(&replicas) {
        format!("the replica count must be 1 to {REPLICAS_MAX}, not {replicas}")
    } else if !(1..=replicas).contains(&min_replicas) {
        format!("the minimum replica count must be 1 to {replicas}, not {min_replicas}")
    } else {
        return Ok(());
    };
    Err(Reason::new(ApiErrorKind::Invalid, cause))
}

/// A volume group. It is created with its first volume and deleted with its last. A group with lanes already
/// exists while the creation of its first volume is an intent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// The id of the group in the storage engine.
    pub id: GroupId,
    /// Its cluster-wide number, from 1. ALUA target port groups derive from it, and it is the preferred ANA
    /// group id in each target: see [`Target::ana_group_id`](crate::Target::ana_group_id).
    pub ana_group_id: u32,
    /// The node that serves its volumes.
    pub owner: NodeId,
    /// Identifies one period of ownership, from 1. Reports from another epoch are refused.
    pub epoch: u64,
    /// The unit of failure that no two replicas have in common.
    #[serde(default, skip_serializing_if = "FailureDomain::is_device")]
    pub failure_domain: FailureDomain,
    /// The class of the devices that store it. It changes without a new epoch.
    #[serde(default, skip_serializing_if = "is_default")]
    pub class: DeviceClass,
    /// The nodes that may store it; by default all. It changes without a new epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<NodeSelector>,
    /// The stores and the copysets of its replicas. They change without a new epoch. It is empty unless the group
    /// [has lanes](Group::has_lanes).
    #[serde(default, skip_serializing_if = "is_default")]
    pub layout: Layout,
    /// The stores and the copysets of its shards. It has copysets only if the group has an erasure code, and keeps leaving
    /// stores until the stripes of an earlier code have been converted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shard_layout: Layout,
    /// The node that an operator wants to own it. It may have left the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<NodeId>,
    /// The node from which its I/O comes. It may have left the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<NodeId>,
    /// Its last reported usage.
    #[serde(default, skip_serializing_if = "is_default")]
    pub usage: GroupUsage,
    /// Storage policy.
    pub policy: Policy,
    /// The labels by which selectors find it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// True if its volumes cannot be deleted, shrunk or restored to a snapshot.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_protected: bool,
    /// Its part in a dedup domain. It never changes once it is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup: Option<DedupRole>,
    /// The key of its data, if it is encrypted. Only its wrapping ever changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_key: Option<Secret<DataKey>>,
    /// Snapshots by the sequence number that the engine assigned. Later snapshots have larger numbers.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub snapshots: Map<u64, Snapshot>,
    /// Its snapshot schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Box<Schedule>>,
    /// The numbers of its lanes that were never written. They take no space and read as zeros. Every other
    /// lane has data on the devices, and is unavailable if that cannot be reached.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unwritten_lanes: BTreeSet<u8>,
    /// True from a recovery of the cluster until the state lists everything that an owner has found in its lanes.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_unconfirmed: bool,
    /// True from a salvage until the group is confirmed.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_salvaged: bool,
    /// True until the group is confirmed, if the operator has chosen this state although a device had a newer one.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_rolled_back: bool,
    /// The last [revision](crate::Position::revision) that has changed its placement or added to its contents. Hosts
    /// must not write to it before the devices have a copy of that state.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: u64,
}

impl Group {
    /// Returns the name whose project this group counts for: its own `name`, or for a block store that of its domain.
    pub fn charged_name<'a>(&'a self, name: &'a Name) -> &'a Name {
        if let Some(DedupRole::Store(domain)) = &self.dedup { domain } else { name }
    }

    /// Returns true if the group has log-structured volumes, or is being created with one. Any other group has
    /// pass-through, memory or null volumes, which have no replicas and stay on their node.
    pub fn has_lanes(&self) -> bool {
        !self.layout.stores.is_empty()
    }

    /// Returns the devices that the group may use.
    pub fn filter(&self) -> DeviceFilter<'_> {
        DeviceFilter { class: self.class, nodes: self.node_selector.as_ref() }
    }

    /// Returns the class of the devices that take the new chunks of `store`.
    pub fn class_of(&self, store: &Store) -> DeviceClass {
        store.misplaced.unwrap_or(self.class)
    }

    /// Returns the class of the devices of `node` that take the group's new chunks.
    pub fn class_on(&self, node: NodeId) -> DeviceClass {
        self.misplaced_stores()
            .find(|store| store.node == node)
            .map_or(self.class, |store| self.class_of(store))
    }

    /// Returns the stores of both kinds that are [misplaced](Store::misplaced).
    pub fn misplaced_stores(&self) -> impl Iterator<Item = &Store> {
        self.layouts().into_iter().flat_map(|layout| &layout.stores).filter(|store| store.misplaced.is_some())
    }

    /// Returns true if a node other than the owner has a replica with which it could serve the group.
    pub fn can_fail_over(&self) -> bool {
        self.replica_nodes().any(|node| node != self.owner)
    }

    /// Returns true if both groups write their data to the same nodes, under the same rules.
    pub(crate) fn has_placement_of(&self, other: &Self) -> bool {
        self.layout.has_stores_of(&other.layout)
            && self.policy == other.policy
            && self.filter() == other.filter()
            && self.shard_layout.has_stores_of(&other.shard_layout)
    }

    /// Returns the engine's ids for the group's lanes. The engine treats each lane as a separate
    /// single-writer group. The first lane has the group's own id.
    pub fn lanes(&self) -> impl Iterator<Item = GroupId> + use<> {
        let first = self.id.0;
        (0..u64::from(self.policy.lanes)).map(move |lane| GroupId(first + lane))
    }
}

/// Checks that a volume is large enough to have a stripe in every lane.
pub(crate) fn check_stripes(backing: &Backing, size_bytes: u64, lanes: u8) -> Result<(), Reason> {
    let min_bytes = STRIPE_BYTES * u64::from(lanes);
    if !backing.is_log() || lanes == 1 || size_bytes >= min_bytes {
        return Ok(());
    }
    let cause =
        format!("its group is striped over {lanes} lanes, so each volume needs at least {min_bytes} bytes");
    Err(Reason::new(ApiErrorKind::Invalid, cause).hint("choose a larger size or another group"))
}
