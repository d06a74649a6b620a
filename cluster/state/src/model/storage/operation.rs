//! Operations: numbered long-running tasks that report progress.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{GroupId, Name, NodeId};

/// Maximum number of ended operations that are retained.
pub const OPERATIONS_ENDED_MAX: usize = 100;

/// The type of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OperationKind {
    /// Migrates a device's data to other devices.
    DrainDevice {
        /// The device.
        device: Uuid,
        /// Its path, for display.
        path: String,
    },
    /// Rebuilds missing replicas.
    RebuildReplicas {},
    /// Reads and verifies the data of groups.
    CheckGroups {
        /// The group's name at the start of the check; `None` for all groups.
        group: Option<Name>,
    },
    /// Deduplicates, compacts and encodes a group.
    OptimizeGroup {
        /// The group's name at the start, for display.
        group: Name,
        /// The group.
        id: GroupId,
    },
}

impl OperationKind {
    /// Returns the device being drained, if this is a drain.
    pub fn drained_device(&self) -> Option<Uuid> {
        match self {
            Self::DrainDevice { device, .. } => Some(*device),
            Self::RebuildReplicas {} | Self::CheckGroups { .. } | Self::OptimizeGroup { .. } => None,
        }
    }

    /// Returns true if the operation can be cancelled at any time.
    pub fn is_cancellable(&self) -> bool {
        matches!(self, Self::CheckGroups { .. } | Self::OptimizeGroup { .. })
    }
}

/// A long-running task. Its progress is not part of the state; the node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Its number, from 1; never reused.
    pub id: u64,
    /// Its type.
    pub kind: OperationKind,
    /// The nodes that perform it. Only a check of all groups can have several.
    pub nodes: BTreeSet<NodeId>,
    /// The nodes that have yet to report the end of their part.
    pub pending: BTreeSet<NodeId>,
    /// When it began, in milliseconds since 1970 UTC.
    pub started_ms: u64,
    /// When it ended, in milliseconds since 1970 UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// The cause, if the operation failed on a node; the first one if it failed on several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl Operation {
    /// Returns true if the operation has not ended.
    pub fn is_running(&self) -> bool {
        self.ended_ms.is_none()
    }
}
