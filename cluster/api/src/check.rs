//! Request and response bodies for integrity checks of groups.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use super::OperationState;

/// Request to start an integrity check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckRequest {
    /// The group to verify. All groups are verified if it is omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// Results of an integrity check so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckView {
    /// Number of the check's operation.
    pub operation: u64,
    /// State of that operation.
    pub state: OperationState,
    /// True if no unrepaired corruption was found and the check has not failed.
    pub healthy: bool,
    /// Statistics per group.
    pub groups: Vec<CheckedGroupView>,
    /// The corruptions found.
    pub corruptions: Vec<CorruptionView>,
    /// Number of further corruptions that are not listed.
    pub unlisted_corruptions: u64,
}

/// Check statistics of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckedGroupView {
    /// The group.
    pub group: String,
    /// Number of 4 KiB blocks verified. A block counts once, however many volumes, snapshots and replicas
    /// hold it.
    pub blocks: u64,
    /// Number of volume map pages verified.
    pub pages: u64,
    /// Bytes read, summed over all replicas.
    pub read_bytes: u64,
    /// Number of segments whose live-data count was verified. Segments that changed during the check are
    /// skipped.
    pub verified_segments: u64,
}

/// One corruption found by a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CorruptionView {
    /// Human-readable description and suggested action.
    pub description: String,
    /// The group.
    pub group: String,
    /// The affected volume; null if only its snapshots remain or the data belongs to no volume.
    pub volume: Option<String>,
    /// The earliest snapshot that references the data; null if only the live volume does.
    pub snapshot: Option<String>,
    /// Whether the live volume references the data.
    pub in_volume: bool,
    /// First affected 4 KiB block of the volume.
    pub first_block: Option<u64>,
    /// Last affected block. Equals `first_block` unless a page of the volume's map is corrupt.
    pub last_block: Option<u64>,
    /// The device that stores the data.
    pub device: Option<Uuid>,
    /// The slot on that device.
    pub slot: Option<u32>,
    /// The segment.
    pub segment: Option<u64>,
    /// Offset in the segment, in bytes.
    pub offset_bytes: Option<u32>,
    /// Whether the data was repaired from another replica.
    pub repaired: bool,
}
