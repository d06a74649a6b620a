//! What the storage engine must know about a lane regardless of which device is missing: where its checkpoint and its
//! log are, and who may write.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// Maximum number of runs in a [`LaneRecord`]. A checkpoint drops the runs that precede it.
pub const LANE_RUNS_MAX: usize = 1024;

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
    /// Bit mask of the stores that the log was last known to lack. Only a hint for the choice of an owner.
    pub stale_replicas: u64,
    /// Present while the next writer must take the [`LaneRecord`] from the markers on the devices.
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
        /// Bit mask of the stores that have lost a device or a node since, and thus prove nothing.
        lost_replicas: u64,
    },
    /// An operator has accepted whatever the stores in this bit mask have.
    Salvaged {
        /// The bit mask.
        replicas: u64,
    },
}

/// The place at which a recovery has ended the log on the evidence of one replica, without seeing that on `node`. If
/// the former was rolled back, the latter has acknowledged writes beyond it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneCut {
    /// The node whose chunks the owner has yet to compare with the cut.
    pub node: NodeId,
    /// The number of the store that it had.
    pub store: u8,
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
    /// True if the current history has used the node since, so that the node's own history cannot be continued. The node
    /// has taken writes while a device was missing, or has received the cut with a disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_mixed: bool,
    /// Present once the cut is *overdue*: a device of the node has been missing for the grace period. The node then retains only
    /// the chunks that may prove a rollback, except for those listed here, which the owner has read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub examined: Option<Vec<ExaminedChunk>>,
}

impl LaneCut {
    /// Maximum number of chunks in [`Self::examined`]. Further ones take their places once they have been deleted.
    pub const EXAMINED_MAX: usize = 16;
}

/// A log chunk in the store of a [`LaneCut`] that has no proof of a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExaminedChunk {
    /// The number of its segment.
    pub segment: u64,
    /// Its creation number.
    pub creation: u64,
}

/// Orders the records of a lane. No two of them have the same version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneVersion {
    /// The epoch of the writer that has made the record.
    pub epoch: u64,
    /// Counts the records that this writer has made, whether or not they were committed.
    pub revision: u64,
}

/// The address of the checkpoint from which a lane is recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneRoot {
    /// The checkpoint's sequence number.
    pub sequence: u64,
    /// The segment that contains the checkpoint.
    pub segment: u64,
    /// The checkpoint's offset in that segment, in bytes.
    pub offset: u32,
    /// The log segment in which the replay starts.
    pub replay_start: u64,
}

/// A stretch of a lane's log that one writer has written to fixed replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneRun {
    /// The epoch of its writer.
    pub epoch: u64,
    /// Its first segment.
    pub first: u64,
    /// Bit mask of its stores.
    pub replicas: u64,
    /// What is known about its end.
    pub end: LaneRunEnd,
}

/// The end of a [`LaneRun`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LaneRunEnd {
    /// The run ends after the last log record that a takeover finds.
    Open {
        /// Every replica has received the log records with lower sequence numbers.
        floor: u64,
        /// The log records from this sequence number on are never replayed.
        limit: Option<u64>,
    },
    /// The run has ended, and every replica has received all of it.
    Ended {
        /// Its last segment.
        segment: u64,
        /// The length of that segment, in bytes.
        length: u32,
    },
}

/// Where the checkpoint and the log of a lane are. A lane is a group's share on one reactor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneRecord {
    /// The record's version.
    pub version: LaneVersion,
    /// `None` until the creation of the lane has written its first checkpoint.
    pub root: Option<LaneRoot>,
    /// The runs since the root, in log order.
    pub runs: Vec<LaneRun>,
}

impl LaneRecord {
    /// Returns true if there are 1 to [`LANE_RUNS_MAX`] runs, and each has ended before the next.
    pub(crate) fn is_valid(&self) -> bool {
        let precedes = |pair: &[LaneRun]| match pair[0].end {
            LaneRunEnd::Open { .. } => false,
            LaneRunEnd::Ended { segment, .. } => (pair[0].first..pair[1].first).contains(&segment),
        };
        (1..=LANE_RUNS_MAX).contains(&self.runs.len()) && self.runs.windows(2).all(precedes)
    }

    /// Returns the run to which the writer of this record has switched the log since the `previous` record, if any.
    /// The first run of a new lane is not the result of a switch.
    pub(crate) fn switched_to(&self, previous: Option<&Self>) -> Option<&LaneRun> {
        let [.., _, run] = &self.runs[..] else { return None };
        let is_new = previous.and_then(|it| it.runs.last()).is_none_or(|known| known.first != run.first);
        let takes_writes =
            run.epoch == self.version.epoch && matches!(run.end, LaneRunEnd::Open { limit: None, .. });
        (is_new && takes_writes).then_some(run)
    }
}

/// An update of a lane's recovery metadata, submitted by the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LaneUpdate {
    /// Replace the lane's record, unless that has the same or a higher version.
    Commit {
        /// The new record, whose version has the writer's epoch.
        record: LaneRecord,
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
    /// Replace the record of the space that the lane has reserved for its thick volumes.
    ReserveSpace {
        /// The writer's epoch.
        epoch: u64,
        /// See [`Lanes::reservation`](crate::Lanes::reservation).
        chunks: BTreeMap<u8, u32>,
    },
    /// Make a node a [spare](crate::StoreRole::Spare) of the lane's group, unless it is one. The group's epoch continues.
    AddSpare {
        /// The node.
        node: NodeId,
    },
    /// The lane is on the devices and about to be written for the first time.
    Written,
    /// End the [`LaneDoubt`]. The writer has committed a record, or has found that the lane was never written.
    EndDoubt {
        /// The writer's epoch.
        epoch: u64,
    },
    /// Record a [`LaneCut`] for the nodes of some stores.
    Cut {
        /// The writer's epoch.
        epoch: u64,
        /// Bit mask of the stores that were not seen.
        replicas: u64,
        /// Bit mask of those among them that the writer has reached, and uses already.
        in_use: u64,
        /// See [`LaneCut::segment`].
        segment: u64,
        /// See [`LaneCut::length`].
        length: u32,
        /// See [`LaneCut::sequence`].
        sequence: u64,
    },
    /// The owner has compared a node with a [`LaneCut`], and has found no proof of a rollback.
    CutRead {
        /// See [`LaneCut::node`].
        node: NodeId,
        /// See [`LaneCut::epoch`].
        epoch: u64,
        /// True if the owner has read all devices, which ends the cut. Otherwise it is about to use the other devices.
        is_complete: bool,
    },
    /// A device of the node of a [`LaneCut`] has been missing for the grace period. The node need no longer retain its history.
    CutOverdue {
        /// See [`LaneCut::node`].
        node: NodeId,
        /// See [`LaneCut::epoch`].
        epoch: u64,
        /// Replaces [`LaneCut::examined`].
        examined: Vec<ExaminedChunk>,
    },
}
