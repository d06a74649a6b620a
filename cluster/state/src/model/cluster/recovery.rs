//! The records and actions of a recovery. `docs/design/disaster-recovery.md` has the design.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{DescribedGroup, GroupId, Name, NodeId, VolumeId};

/// Tells the copies of a cluster's state from forgeries. The identity of a cluster is public, but only its nodes and devices have this
/// value. No recovery changes it, and `Debug` redacts it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterSecret(pub Uuid);

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecret(..)")
    }
}

/// Identifies one version of the control state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The cluster. No recovery changes it.
    pub cluster: Uuid,
    /// The secret of that cluster.
    pub secret: ClusterSecret,
    /// The history, which is new after each recovery.
    pub history: Uuid,
    /// The number of changes of what the devices store, or of where they store it.
    pub revision: u64,
    /// [`State::applied`](crate::State::applied).
    pub applied: u64,
}

/// The volumes and snapshots that an owner has found in a group, and that the state lacks or lists as smaller, and
/// the reverse.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unlisted {
    /// The size of each volume, in bytes.
    pub volumes: BTreeMap<VolumeId, u64>,
    /// Those of the volumes that are bases or attachments of snapshots.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub bases: BTreeSet<VolumeId>,
    /// The base from which each of those volumes has inherited blocks, if it has.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parents: BTreeMap<VolumeId, VolumeId>,
    /// The volumes of each snapshot with their sizes in bytes, by its number.
    pub snapshots: BTreeMap<u64, BTreeMap<VolumeId, u64>>,
    /// The listed volumes that the group lacks.
    pub absent_volumes: BTreeSet<VolumeId>,
    /// The listed snapshots that the group lacks. The engine may give their numbers to new ones.
    pub absent_snapshots: BTreeSet<u64>,
}

/// A node's finding about one of its devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceFinding {
    /// The device was abandoned with its node, but has returned with it.
    Returned,
    /// The device was abandoned with its node, which has returned without it.
    Absent,
    /// Its copy of the control state has changes that this state lacks.
    Ahead,
}

/// A step of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RecoveryAction {
    /// Upload a part of a state from the node's devices. After the last part, it replaces an older one.
    Offer {
        /// The offset of the part in the encoded state, in bytes. 0 starts another upload.
        offset: u64,
        /// The part.
        text: String,
        /// Whether the state is complete.
        is_last: bool,
    },
    /// Report the devices whose copies the node has read and offered. The recovery ends once that covers all devices.
    Examine {
        /// The devices.
        devices: BTreeSet<Uuid>,
        /// A sentence for each disk that was of no use.
        problems: Vec<String>,
    },
    /// End the recovery although some devices were not examined.
    Resume,
    /// Report a finding about a device of the node.
    ReportDevice {
        /// The device.
        device: Uuid,
        /// The finding.
        finding: DeviceFinding,
    },
    /// Use the devices of the node that are ahead of the state.
    OverruleDevices,
    /// Give up the lanes of the node that the state does not list.
    DropUnlisted,
    /// Report the description of a group that the state lacks, before [`Self::ConfirmPool`].
    DescribeGroup(Box<DescribedGroup>),
    /// List the described groups to which there is no obstacle.
    ListFoundGroups,
    /// Report that the node has compared all its devices with the state.
    ConfirmPool {
        /// The lanes that belong to no group.
        unlisted: BTreeSet<GroupId>,
    },
    /// Report that the owner has compared the lanes of a group with the state.
    ConfirmGroup {
        /// The group.
        group: GroupId,
        /// The objects to list from now on.
        unlisted: Unlisted,
    },
    /// Stop a group, because its owner has found acknowledged writes beyond a [cut](crate::LaneCut).
    ReportDivergence {
        /// The lane.
        lane: GroupId,
        /// The node that has those writes.
        node: NodeId,
        /// The epoch of the cut.
        epoch: u64,
    },
    /// Open a group from the replicas that are reachable, even if they lack acknowledged writes.
    Salvage {
        /// The group.
        group: Name,
        /// For a group that has diverged, a node of the history to continue.
        keep: Option<NodeId>,
        /// For any other, the bit mask of the stores to continue from. It waits for them all.
        replicas: u64,
    },
}

impl RecoveryAction {
    /// Returns true if the action is a node's report of what it has found.
    pub(crate) fn is_report(&self) -> bool {
        !matches!(self, Self::Resume | Self::Salvage { .. })
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Offer { .. } => "offer the control state on the devices".to_owned(),
            Self::Examine { .. } => "report the devices that were found".to_owned(),
            Self::Resume => "end the recovery without the missing devices".to_owned(),
            Self::ReportDevice { device, .. } => format!("report the condition of device {device}"),
            Self::OverruleDevices => "discard the newer control state on the devices".to_owned(),
            Self::DropUnlisted => "discard the data that the control state does not list".to_owned(),
            Self::DescribeGroup(_) => "report a group that the control state lacks".to_owned(),
            Self::ListFoundGroups => "list the groups that were found on the devices".to_owned(),
            Self::ConfirmPool { .. } => "confirm that the control state lists the stored groups".to_owned(),
            Self::ConfirmGroup { .. } => "confirm that the control state lists the stored volumes".to_owned(),
            Self::ReportDivergence { .. } => "stop a group whose replicas have diverged".to_owned(),
            Self::Salvage { group, .. } => format!("salvage group {group}"),
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Offer { .. } => "offer_state",
            Self::Examine { .. } => "examine_devices",
            Self::Resume => "resume_cluster",
            Self::ReportDevice { .. } => "report_device",
            Self::OverruleDevices => "overrule_devices",
            Self::DropUnlisted => "drop_unlisted",
            Self::DescribeGroup(_) => "describe_group",
            Self::ListFoundGroups => "list_found_groups",
            Self::ConfirmPool { .. } => "confirm_pool",
            Self::ConfirmGroup { .. } => "confirm_group",
            Self::ReportDivergence { .. } => "report_divergence",
            Self::Salvage { .. } => "salvage_group",
        }
    }
}
