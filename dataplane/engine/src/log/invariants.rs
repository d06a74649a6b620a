//! The conditions under which the log may acknowledge a record, commit a decision, and leave or seal a segment.
//!
//! They hold whatever devices, peers and the coordinator do, so a violation is a bug. The node then stops before a host
//! can rely on a write that a recovery would not find. The assertions use what the stores and the coordinator have
//! confirmed, and not the state from which the driver has drawn its conclusion.

use ashlar_env::Env;

use super::coordinator::Decision;
use super::op::Sink;
use super::state::InFlight;
use super::writer::Shared;
use crate::chunks::{Chunks, Seal};
use crate::ids::{ReplicaSet, SegmentId};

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
        // A recovery may read any one replica that no commit has excluded.
        let decision = state.committed.iter().rfind(|decision| decision.segment == record.segment);
        let valid = applied.replica_set.without(decision.map_or(ReplicaSet::EMPTY, |it| it.without));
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

    /// Asserts that `decision` cuts off no acknowledged record, and leaves the log on enough replicas.
    pub fn assert_may_commit(&self, decision: &Decision) {
        if self.config.planted.skip_assertions() {
            return;
        }
        let state = self.state.borrow();
        let applied = state.applied;
        assert!(
            (decision.segment, decision.length) >= (applied.segment, applied.offset),
            "{decision:?} ends the log before {applied:?}"
        );
        self.segments.assert_fenced(decision.epoch, decision.next_replica_set);
        if decision.is_provisional() {
            assert!(
                decision.without.is_empty(),
                "{decision:?} excludes a replica without continuing the log"
            );
            return;
        }
        assert!(decision.next > decision.segment, "{decision:?} continues the log in an older segment");
        assert!(
            decision.next_replica_set.len() >= state.min_replicas,
            "{decision:?} continues the log below the minimum of {} replicas",
            state.min_replicas
        );
    }

    /// Asserts that a commit has ended the log after its last applied record, and names `next` as the successor. A
    /// provisional end names its own segment.
    pub fn assert_end_is_committed(&self, next: SegmentId) {
        if self.config.planted.skip_assertions() {
            return;
        }
        let state = self.state.borrow();
        let end = (state.applied.segment, state.applied.offset, next);
        let committed = state.committed.last().map(|it| (it.segment, it.length, it.next));
        assert_eq!(committed, Some(end), "the log relies on an end that is not committed");
    }

    /// Asserts that all records of `segment` are applied, and that the log continues where `seal` says.
    pub fn assert_may_seal(&self, segment: SegmentId, seal: Seal) {
        if self.config.planted.skip_assertions() {
            return;
        }
        let state = self.state.borrow();
        let applied = state.applied;
        assert!(
            segment < applied.segment && seal.next == Some(applied.segment) && applied.offset == 0,
            "{segment:?} gets {seal:?} while the log is at {applied:?}"
        );
        assert!(
            state.in_flight.iter().all(|record| record.segment != segment),
            "{segment:?} is sealed with a record in flight"
        );
    }
}
