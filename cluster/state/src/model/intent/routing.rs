//! The properties of actions that decide which node performs them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Action, Name, NodeId, NodeReport};

/// The proposer's input to the choice of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    /// The node that the operator named for a new volume or device.
    pub node: Option<NodeId>,
    /// The nodes that the proposer can reach, apart from itself.
    pub reachable: BTreeSet<NodeId>,
    /// Whether the default failure domain of a new group is the node, once several nodes have devices.
    /// Otherwise it is the device.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub spread: bool,
}

impl Action {
    /// Returns true if only the node that the action is about may submit it.
    pub fn is_report(&self) -> bool {
        match self {
            Self::Report(_) => true,
            Self::Recovery(step) => step.is_report(),
            _ => false,
        }
    }

    /// Returns true if the responsible node must check or prepare the action before it is applied.
    pub fn needs_data_plane(&self) -> bool {
        matches!(
            self,
            Self::AddDevice(_)
                | Self::AttachSnapshot { .. }
                | Self::CloneVolume(_)
                | Self::CreateSnapshot { .. }
                | Self::CreateVolume(_)
                | Self::Report(NodeReport::DisplaceDisk { .. })
                | Self::DrainDevice { .. }
                | Self::Report(NodeReport::FinishOperation { .. })
                | Self::LocateDisk { .. }
                | Self::Report(NodeReport::LoseDevice { .. })
                | Self::Report(NodeReport::LoseVolume { .. })
                | Self::MoveGroup { .. }
                | Self::ReopenDevice { .. }
                | Self::ReopenVolume { .. }
                | Self::ReplaceStore { .. }
                | Self::ResizeVolume { .. }
                | Self::RestoreSnapshot { .. }
                | Self::SetGroupPolicy { replicas: Some(_), .. }
                | Self::SetGroupPolicy { erasure_code: Some(_), .. }
                | Self::SetGroupPolicy { failure_domain: Some(_), .. }
        )
    }

    /// Returns the group to which the action may give a new epoch while its owner is live. If the action is an
    /// intent, the owner closes the group first.
    pub fn reassigned_group(&self) -> Option<&Name> {
        match self {
            Self::MoveGroup { group, .. }
            | Self::ReplaceStore { group, .. }
            | Self::SetGroupPolicy { group, .. } => Some(group),
            _ => None,
        }
    }

    /// Returns the UUID of the volume or device that the action creates.
    pub(crate) fn created_id(&self) -> Option<Uuid> {
        match self {
            Self::AddDevice(new) => Some(new.id),
            Self::AttachSnapshot { id, .. } => Some(id.0),
            Self::CloneVolume(new) => Some(new.id.0),
            Self::CreateVolume(new) => Some(new.id.0),
            _ => None,
        }
    }
}
