//! Log recovery metadata that the storage engine needs regardless of which device is missing: the stale
//! replicas, and the oldest valid checkpoint.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// Maximum number of seal records per lane. A checkpoint drops the records that precede it.
pub const LANE_SEALS_MAX: usize = 4096;

/// The number of segment numbers that one [`LaneUpdate::ReserveSegments`] reserves.
pub const RESERVED_SEGMENTS: u64 = 1024;

/// The values that were issued to the writers of a lane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneWriter {
    /// The last epoch that was issued.
    pub epoch: u64,
    /// The end of the last range of segment numbers that was reserved.
    pub segments_end: u64,
    /// Bit mask of the replicas that the log was last known to lack. Only a hint for the choice of an owner.
    pub stale_replicas: u8,
    /// Present while the next writer must derive the [`LaneRecord`] from the devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<LaneDoubt>,
}

/// Why the [`LaneRecord`] of a lane cannot be relied on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LaneDoubt {
    /// The state was recovered, so the lane may have moved on.
    Outdated {
        /// The number of replicas that have every acknowledged write.
        min_replicas: u8,
        /// Bit mask of the replicas that have lost a device or a node since, and thus prove nothing.
        lost_replicas: u8,
    },
    /// An operator has accepted whatever the replicas in this bit mask have.
    Salvaged {
        /// The bit mask.
        replicas: u8,
    },
}

/// The place at which a recovery has ended the log on the evidence of one replica, without seeing that on `node`. If
/// the former was rolled back, the latter has acknowledged writes beyond it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneCut {
    /// The node that has yet to compare its chunks with the cut.
    pub node: NodeId,
    /// The replica index that it had.
    pub index: u8,
    /// The epoch of the recovery.
    pub epoch: u64,
    /// The last segment of the log.
    pub segment: u64,
    /// Its length in bytes.
    pub length: u32,
    /// The sequence number of the first record that the log lacked.
    pub sequence: u64,
    /// True if the node has proven that this record was acknowledged.
    pub has_diverged: bool,
    /// True if the node has received the cut with a disk, and also has chunks of the current history.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_mixed: bool,
}

/// A seal record: where a log segment ends, which replicas are stale, and where the log continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneSeal {
    /// The writer's epoch.
    pub epoch: u64,
    /// Length of the segment in bytes.
    pub length: u32,
    /// Bit mask of the stale replicas.
    pub stale_replicas: u8,
    /// The segment in which the log continues.
    pub next: u64,
    /// Bit mask of the next segment's replicas.
    pub next_replicas: u8,
}

/// Recovery metadata of a lane, which is a group's share on one reactor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneRecord {
    /// The epoch of the last writer that updated this record.
    pub epoch: u64,
    /// The oldest valid checkpoint. Checkpoints with lower numbers are obsolete.
    pub checkpoint: u64,
    /// The segment at which recovery from that checkpoint begins.
    pub start_segment: u64,
    /// Seal records from that segment on, by segment.
    pub seals: BTreeMap<u64, LaneSeal>,
}

/// An update of a lane's recovery metadata, submitted by the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LaneUpdate {
    /// A segment was sealed.
    Seal {
        /// The segment.
        segment: u64,
        /// The seal record.
        seal: LaneSeal,
    },
    /// Checkpoints before this one are obsolete.
    Checkpoint {
        /// The writer's epoch.
        epoch: u64,
        /// The checkpoint's number.
        checkpoint: u64,
        /// The segment at which recovery from it begins.
        start_segment: u64,
    },
    /// Issue an epoch to a new writer of the lane, and refuse older writers from now on. The result is
    /// [`LaneWriter::epoch`].
    IssueEpoch {
        /// An epoch that the new one must exceed.
        above: u64,
    },
    /// Reserve the [`RESERVED_SEGMENTS`] numbers before the resulting [`LaneWriter::segments_end`].
    ReserveSegments {
        /// The writer's epoch.
        epoch: u64,
        /// The lowest acceptable number.
        first: u64,
    },
    /// The lane is on the devices and about to be written for the first time.
    Written,
    /// Resolve the [`LaneDoubt`] with a record that was derived from the devices.
    Derived {
        /// The writer's epoch.
        epoch: u64,
        /// `None` if the lane has no checkpoint.
        record: Option<LaneRecord>,
    },
    /// Record a [`LaneCut`] for the nodes of some replicas.
    Cut {
        /// The writer's epoch.
        epoch: u64,
        /// Bit mask of the replicas that were not seen.
        replicas: u8,
        /// Bit mask of those among them whose primary and extensions the writer has compared with the cut. Only their
        /// draining holders get it.
        #[serde(default)]
        compared: u8,
        /// See [`LaneCut::segment`].
        segment: u64,
        /// See [`LaneCut::length`].
        length: u32,
        /// See [`LaneCut::sequence`].
        sequence: u64,
    },
}
