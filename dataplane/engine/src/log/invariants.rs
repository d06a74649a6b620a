//! The conditions under which the log may acknowledge a record, switch to a new run, and seal a segment.
//!
//! They hold whatever devices, peers and the coordinator do, so a violation is a bug. The node then stops before a host
//! can rely on a write that a recovery would not find. The assertions use what the stores and the coordinator have
//! confirmed, and not the state from which the driver has drawn its conclusion.

use ashlar_env::Env;

use super::op::Sink;
use super::state::InFlight;
use super::switch::NewRun;
use super::writer::Shared;
use crate::chunks::Chunks;
use crate::format::lane_record::{LaneRecord, RunEnd};
use crate::ids::SegmentId;

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Asserts that every recovery will find `record`, directly after the last acknowledged one.
    pub fn assert_may_acknowledge(&self, record: &InFlight) {
        if self.config.planted.skip_assertions() {
            return;
        }
        let state = self.state.borrow();
        let applied = state.applied;
        assert!(state.failed.is_none(), "a record is acknowledged after the log has failed");
        assert!(
            record.sequence == applied.sequence
                && record.segment == applied.segment
                && record.end > applied.offset,
            "record {} is acknowledged out of sequence, at {applied:?}",
            record.sequence
        );
        // A takeover may read any one replica of the open run.
        let run = state.record.last_run();
        assert!(
            run.epoch == self.epoch && matches!(run.end, RunEnd::Open { limit: None, .. }),
            "a record is acknowledged in {run:?}"
        );
        let valid = run.replicas;
        assert!(
            valid.without(record.durable).is_empty(),
            "a record is acknowledged before all valid replicas have it: {:?} of {valid:?}",
            record.durable
        );
        assert!(
            valid.len() >= state.min_replicas,
            "a record is acknowledged below the minimum of {} replicas: {valid:?}",
            state.min_replicas
        );
        self.segments.assert_fenced(self.epoch, valid);
    }

    /// Asserts that `run` follows the old runs, and is on enough replicas.
    pub fn assert_may_start(&self, run: &NewRun<C::Chunk>) {
        if self.config.planted.skip_assertions() {
            return;
        }
        let replicas = run.record.last_run().replicas;
        assert!(run.record.is_valid(), "{:?} continues the log in an older segment", run.record);
        assert!(
            replicas.len() >= run.min_replicas,
            "a switch continues the log below the minimum of {} replicas: {replicas:?}",
            run.min_replicas
        );
        self.segments.assert_fenced(self.epoch, replicas);
    }

    /// Asserts that `record` ends a run directly after the last acknowledged record.
    pub fn assert_ends_before_tail(&self, record: &LaneRecord) {
        assert!(
            self.ends_before_tail(record),
            "{record:?} does not end the log at its last acknowledged record"
        );
    }

    /// Asserts that a commit has ended a run directly after the last acknowledged record.
    pub fn assert_end_is_committed(&self) {
        assert!(
            self.ends_before_tail(&self.state.borrow().record),
            "the log relies on an end that is not committed"
        );
    }

    fn ends_before_tail(&self, record: &LaneRecord) -> bool {
        let applied = self.state.borrow().applied;
        let end = RunEnd::Ended { segment: applied.segment, length: applied.offset };
        record.runs.iter().any(|run| run.end == end) || self.config.planted.skip_assertions()
    }

    /// Asserts that all records of `segment` are acknowledged. A takeover concludes that from a seal.
    pub fn assert_may_seal(&self, segment: SegmentId) {
        if self.config.planted.skip_assertions() {
            return;
        }
        let state = self.state.borrow();
        assert!(
            segment < state.applied.segment,
            "{segment:?} is sealed while the log is at {:?}",
            state.applied
        );
        assert!(
            state.in_flight.iter().all(|record| record.segment != segment),
            "{segment:?} is sealed with a record in flight"
        );
    }
}
