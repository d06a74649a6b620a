//! The state generation, which devices record so that a rollback of the control state can be detected.

use serde::{Deserialize, Serialize};

/// Monotonic generation counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateGeneration {
    /// Advances when a log-structured volume, snapshot or device is added, or such a volume is resized or
    /// restored, on every node that stores it. Also advances when the node becomes a replica node of a group,
    /// and when an import ends.
    pub current: u64,
    /// The value of `current` when the last device was added.
    pub at_last_device: u64,
}
