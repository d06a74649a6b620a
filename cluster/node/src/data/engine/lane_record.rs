//! Converts a lane record between the types of the engine and of the control state, which do not know each other.

use ashlar_engine::format::lane_record::{LaneRecord, RUNS_MAX, Root, Run, RunEnd, Version};
use ashlar_engine::ids::{Epoch, SegmentId, StoreSet};
use ashlar_state::{LANE_RUNS_MAX, LaneRoot, LaneRun, LaneRunEnd, LaneVersion};

// Each side must accept every record of the other.
const _: () = assert!(RUNS_MAX == LANE_RUNS_MAX);

/// Returns the engine's form of a lane record in the control state.
#[must_use]
pub fn engine_lane_record(record: &ashlar_state::LaneRecord) -> LaneRecord {
    let LaneVersion { epoch, revision } = record.version;
    let root = record.root.map(|LaneRoot { sequence, segment, offset, replay_start }| Root {
        sequence,
        segment: SegmentId(segment),
        offset,
        replay_start: SegmentId(replay_start),
    });
    let runs = record.runs.iter().map(|run| Run {
        epoch: Epoch(run.epoch),
        first: SegmentId(run.first),
        replicas: StoreSet(run.replicas),
        end: match run.end {
            LaneRunEnd::Open { floor, limit } => RunEnd::Open { floor, limit },
            LaneRunEnd::Ended { segment, length } => RunEnd::Ended { segment: SegmentId(segment), length },
        },
    });
    LaneRecord { version: Version { epoch: Epoch(epoch), revision }, root, runs: runs.collect() }
}

/// Returns the form in which the control state stores `record`.
pub(super) fn state_lane_record(record: &LaneRecord) -> ashlar_state::LaneRecord {
    let Version { epoch: Epoch(epoch), revision } = record.version;
    let root = record.root.map(|Root { sequence, segment, offset, replay_start }| LaneRoot {
        sequence,
        segment: segment.0,
        offset,
        replay_start: replay_start.0,
    });
    let runs = record.runs.iter().map(|run| LaneRun {
        epoch: run.epoch.0,
        first: run.first.0,
        replicas: run.replicas.0,
        end: match run.end {
            RunEnd::Open { floor, limit } => LaneRunEnd::Open { floor, limit },
            RunEnd::Ended { segment, length } => LaneRunEnd::Ended { segment: segment.0, length },
        },
    });
    ashlar_state::LaneRecord { version: LaneVersion { epoch, revision }, root, runs: runs.collect() }
}
