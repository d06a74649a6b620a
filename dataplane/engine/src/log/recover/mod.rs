//! The log's part of a takeover. `docs/design/takeover.md` has the safety argument.
//!
//! The new owner has fenced the stores that it reaches, so no older writer can get a further record acknowledged.
//!
//! 1. [`read_log`] replays the runs of the lane record (`walk.rs`). It changes nothing. The open run ends with the longest
//!    chain of records on its reachable replicas, unless something shows that the next record was acknowledged (`end.rs`).
//!    The last records are not known to be on every replica. They are the *tail*, and are not replayed yet.
//! 2. [`ReadLog::resume`] [switches](super::switch) to a new run with that tail, and seals the old segments (`resume.rs`).
//!
//! A record may be read from any chunk of its segment, because its tag, its sequence number and its link identify it.
//! Without a reliable lane record, `markers.rs` first finds one on the devices.

mod divergence;
mod end;
mod markers;
mod resume;
mod scan;
mod walk;

use ashlar_env::{DiskError, Env};

use super::config::LogConfig;
use super::coordinator::Coordinator;
use super::postponed::PostponedTail;
use crate::chunks::{Chunks, StoreError};
use crate::format::applied::{Event, Position};
use crate::format::lane_record::LaneRecord;
use crate::ids::SegmentId;
use crate::segment::{ReplicaError, Segments};

pub use divergence::Comparison;
pub(crate) use divergence::compare_with_cut;
pub(crate) use markers::MarkerSearch;
pub(crate) use walk::{ReadLog, read_log, salvage_log};

/// The result of recovery, to be passed to [`super::Log::resume`].
pub struct Recovered {
    /// The position after the last acknowledged record.
    pub position: Position,
    /// The encoded header of that record, or nothing if a checkpoint covers it.
    pub(super) previous_header: Vec<u8>,
    pub(super) record: LaneRecord,
    /// The segments after `position` that `record` still lists, because the switch is postponed.
    pub(super) abandoned: Vec<SegmentId>,
    pub(super) postponed: PostponedTail,
    /// True if the last records have operations, and nothing in the log shows yet that they are acknowledged.
    pub(super) has_tail: bool,
    /// False until the postponed switch, if a recovery from the disks could choose another checkpoint than the root.
    pub may_sweep: bool,
}

impl Recovered {
    /// Returns true if the log has reported `segment` as opened, and will report its seal.
    pub(crate) fn will_seal(&self, segment: SegmentId) -> bool {
        segment == self.position.segment || self.postponed.segments.contains(&segment)
    }
}

/// The reason recovery of a log failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// A newer writer has taken over the lane.
    #[error("another writer has taken over the lane at epoch {fence}")]
    Fenced {
        /// The newer writer's epoch.
        fence: u64,
    },
    /// No reachable store has a valid replica of the segment.
    #[error("no available device has segment {segment:?}")]
    Missing {
        /// The segment.
        segment: SegmentId,
    },
    /// On every replica, the valid records stop before the end of the segment.
    #[error("segment {segment:?} is corrupt at byte {at} of {length} on every available replica")]
    Corrupt {
        /// The segment.
        segment: SegmentId,
        /// The byte offset at which no replica has a valid record.
        at: u32,
        /// The expected length of the segment, in bytes.
        length: u32,
    },
    /// Records that were read earlier in this recovery have become unreadable, or no replica could be read.
    #[error("a store failed while segment {segment:?} was being recovered")]
    Interrupted {
        /// The segment.
        segment: SegmentId,
    },
    /// The devices show that the log has switched to a run which the lane record does not list.
    #[error("its log continues after segment {} in a place that no reachable replica names", segment.0)]
    Unlisted {
        /// The segment.
        segment: SegmentId,
    },
    /// There is no space for the new segment.
    #[error("no space is left for a log segment; no data was lost. Add a device")]
    Full,
    /// A store failed during recovery.
    #[error("log recovery failed without losing data: {0}")]
    Store(ReplicaError),
    /// The coordinator refused a commit.
    #[error("log recovery failed without losing data: {0}")]
    Commit(String),
}

impl From<ReplicaError> for RecoverError {
    fn from(failed: ReplicaError) -> Self {
        match failed.error {
            StoreError::Fenced { fence } => Self::Fenced { fence },
            StoreError::Full | StoreError::Disk(DiskError::NoSpace) => Self::Full,
            _ => Self::Store(failed),
        }
    }
}

/// Takes over a log that belongs to no lane. Calls `each` with every event of the runs of `record`, from position `from` on.
///
/// `from` must come from a writer: [`super::Log::sealed_position`], or [`super::Log::position`] right after the log was
/// created. Only the stores that `segments` has fenced are used.
///
/// # Errors
/// [`RecoverError`]. The call may be retried with a higher epoch.
pub async fn recover<E: Env, C: Chunks>(
    env: &E,
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    record: LaneRecord,
    from: Position,
    config: &LogConfig,
    mut each: impl FnMut(Event<'_>),
) -> Result<Recovered, RecoverError> {
    let log = read_log(segments, record, from, config.planted, &mut each).await?;
    log.resume(env, coordinator, &|_| false, &mut each).await
}
