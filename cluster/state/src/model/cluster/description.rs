//! The description of a group that its devices store. `docs/design/disaster-recovery.md` has the design.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::codec::{from_json, to_json};
use crate::model::storage::group::FIRST_EPOCH;
use crate::{
    Group, GroupId, GroupUsage, LANES_MAX, Labels, Layout, Map, Name, NodeId, REPLICAS_MAX, VolumeId,
};

/// Maximum length of an encoded [`DescribedGroup`], in bytes. A slot header has no space for more.
pub const DESCRIPTION_BYTES_MAX: usize = 3560;

/// Maximum length of the JSON of a [`DescribedGroup`], in bytes. It suffices for two layouts with all their stores.
const TEXT_BYTES_MAX: usize = 32 << 10;

/// The zstd level for the description of a wide group.
const COMPRESSION_LEVEL: i32 = 9;

/// What a recovery needs to list a group that its state lacks. The lanes themselves list the snapshots, and the volumes
/// that do not fit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DescribedGroup {
    /// The name of the group.
    pub(crate) name: Name,
    /// The history to which [`Group::revision`] belongs.
    pub(crate) history: Uuid,
    /// The [described part](Group::described_part) of the group's record.
    pub(crate) group: Group,
    /// The UUID of each node of the group. A recovery changes the ids of nodes, but not their UUIDs.
    pub(crate) nodes: BTreeMap<NodeId, Uuid>,
    /// The block store to which the group may refer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) block_store: Option<GroupId>,
    /// The number of volumes of the group.
    pub(crate) volume_count: usize,
    /// As many of those volumes as fit.
    pub(crate) volumes: Vec<VolumeDescription>,
}

/// A volume in a [`DescribedGroup`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VolumeDescription {
    pub id: VolumeId,
    /// Its name within the group, unless it is named like the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub size_bytes: u64,
    pub block_size_bytes: u32,
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_thick: bool,
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub read_only: bool,
    /// True for a base of clones, or the attachment of a snapshot.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_base: bool,
    /// The base from which it inherits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<VolumeId>,
}

impl DescribedGroup {
    /// Returns the id of the group.
    pub fn id(&self) -> GroupId {
        self.group.id
    }

    /// Returns the number of volumes that it describes.
    pub fn described_volumes(&self) -> usize {
        self.volumes.len()
    }

    /// Returns the serialized form. That is JSON, which is compressed with zstd if it exceeds [`DESCRIPTION_BYTES_MAX`], as
    /// it does for a group on more than about 30 nodes.
    #[inline(never)]
    pub fn encode(&self) -> Vec<u8> {
        let text = to_json(self);
        if text.len() <= DESCRIPTION_BYTES_MAX {
            return text;
        }
        let mut compressed = vec![0; zstd_safe::compress_bound(text.len())];
        let length = zstd_safe::compress(&mut compressed[..], &text, COMPRESSION_LEVEL);
        compressed.truncate(length.expect("the buffer has the size that zstd asks for"));
        compressed
    }

    /// Decodes the description that a device has for `lane`. Returns `None` unless it is one of that lane's group.
    #[inline(never)]
    pub fn decode(bytes: &[u8], lane: GroupId) -> Option<Self> {
        let description: Self = if bytes.starts_with(b"{") {
            from_json(bytes).ok()?
        } else {
            let mut text = vec![0; TEXT_BYTES_MAX];
            let length = zstd_safe::decompress(&mut text[..], bytes).ok()?;
            from_json(&text[..length]).ok()?
        };
        (description.is_valid() && description.group.lanes().any(|it| it == lane)).then_some(description)
    }

    /// Returns true if the description is within the bounds that the code for groups takes for granted. The invariants of
    /// the state are checked when the group is listed.
    pub(crate) fn is_valid(&self) -> bool {
        let group = &self.group;
        (1..=u64::MAX - u64::from(LANES_MAX)).contains(&group.id.0)
            && (1..=LANES_MAX).contains(&group.policy.lanes)
            && (1..=REPLICAS_MAX).contains(&group.policy.replicas)
            && group.has_well_formed_layouts()
            // A key that no master key wraps must never reach a device, nor be believed from one.
            && group.is_encrypted() == group.master_key().is_some()
            && group.described_part(Some).as_ref() == Some(group)
            && !self.volumes.is_empty()
            // All nodes must agree on this rule, so it does not depend on the output of a compressor.
 && to_json(self).len() <= TEXT_BYTES_MAX
    }
}

impl Group {
    /// Returns the part of the record that says how and where the data is stored, with the nodes that `translate`
    /// returns. A failover or a report does not change that part.
    pub(crate) fn described_part(&self, translate: impl Fn(NodeId) -> Option<NodeId>) -> Option<Self> {
        let described = |layout: &Layout| {
            let mut layout = Layout { moves: Vec::new(), ..layout.with_nodes(&translate)? };
            // A recovery marks the stores again, and the marks of a wide group might not fit.
            layout.stores.iter_mut().for_each(|store| store.misplaced = None);
            Some(layout)
        };
        Some(Self {
            id: self.id,
            ana_group_id: 1,
            owner: translate(self.replica_nodes().next()?)?,
            epoch: FIRST_EPOCH,
            failure_domain: self.failure_domain.clone(),
            class: self.class,
            node_selector: self.node_selector.clone(),
            layout: described(&self.layout)?,
            shard_layout: described(&self.shard_layout)?,
            pinned: None,
            follows: None,
            usage: GroupUsage::default(),
            policy: self.policy,
            labels: Labels::default(),
            is_protected: self.is_protected,
            dedup: self.dedup.clone(),
            data_key: self.data_key.clone(),
            snapshots: Map::default(),
            schedule: None,
            unwritten_lanes: self.unwritten_lanes.clone(),
            is_unconfirmed: false,
            is_salvaged: false,
            is_rolled_back: false,
            revision: self.revision,
        })
    }
}
