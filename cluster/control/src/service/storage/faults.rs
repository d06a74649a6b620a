//! Why the owner of a group or a volume cannot serve all of its data.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The causes that an owner distinguishes. Each has its own remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataFaultKind {
    /// The owner waits for a node, a device, space or the control state, and retries by itself.
    Waiting,
    /// The reachable replicas of the group may lack acknowledged writes.
    Incomplete,
    /// No replica of the group has a state to continue from.
    Lost,
    /// The group is open, but some blocks have no intact replica.
    BlocksCorrupt,
    /// The group is open, but some metadata has no intact replica.
    MetadataCorrupt,
    /// The memory volume does not fit into the node's memory.
    NoMemory,
    /// The disk of the pass-through volume is absent, or is not known to be the one at its path.
    DiskMissing,
    /// The disk of the pass-through volume cannot be opened, or no longer suits the volume.
    DiskUnusable,
    /// The disk of the pass-through volume refuses writes.
    DiskReadOnly,
    /// The disk of the pass-through volume may have lost writes.
    DiskFailed,
}

impl DataFaultKind {
    /// Creates a fault of this kind.
    pub fn because(self, detail: impl Into<String>) -> DataFault {
        DataFault { kind: self, detail: detail.into() }
    }
}

/// Why a group or a volume cannot be read or written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataFault {
    /// Selects the finding.
    pub kind: DataFaultKind,
    /// A clause for the operator, without advice.
    pub detail: String,
}

impl fmt::Display for DataFault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.detail)
    }
}

/// An unclassified error must not lead to a remedy that gives up data.
impl From<String> for DataFault {
    fn from(detail: String) -> Self {
        DataFaultKind::Waiting.because(detail)
    }
}

impl From<&str> for DataFault {
    fn from(detail: &str) -> Self {
        detail.to_owned().into()
    }
}
