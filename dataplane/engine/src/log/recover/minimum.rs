//! Keeps a recovery that lacks replicas from making the log depend on fewer than the minimum.
//! `docs/design/stand-ins.md` has the safety argument.

use super::super::coordinator::Decision;
use super::walk::WalkedSegment;
use super::{RecoverError, Recovery};
use crate::chunks::Chunks;
use crate::format::applied::Position;
use crate::ids::{ReplicaSet, SegmentId, SegmentKind};
use crate::segment::{ReplicaError, Replicas};

impl<C: Chunks> Recovery<'_, C> {
    /// Creates the segment in which the log continues.
    pub async fn create_next(&self) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        let segments = self.segments;
        // The takeover has obtained the coordinator's permission.
        segments.set_minimum_waived(self.reachable.len() < segments.min_replicas());
        let created = segments.create_some(true, SegmentKind::Log, self.epoch, self.reachable).await;
        segments.set_minimum_waived(false);
        created
    }

    /// Ends the log before a final empty record if a replica is absent, and returns the new `end`. Suppose that node B
    /// fails just after the last write, so that only node A gets the empty record. If the committed end included that
    /// record, B could not recover the log after the loss of A, although B has every write.
    pub fn omit_empty_record(&self, walked: &mut [WalkedSegment], end: Position) -> Position {
        let last = walked.last_mut().expect("the walk has at least one segment");
        let has_all_replicas = self.segments.replica_set(last.segment) == last.members;
        if last.is_sealed || has_all_replicas || !last.ends_with_empty_record {
            return end;
        }
        // The empty record shows that all others were acknowledged.
        let before = last.unacknowledged;
        last.end = before.offset;
        let previous = before.previous.expect("the walk knows the link of each record");
        Position { offset: before.offset, sequence: before.sequence, previous, ..end }
    }

    /// If `visited` would have too few replicas without the lost ones, leaves those valid. In that case, or if a single
    /// copy would remain, copies it to the `working` stores that lack it. The copy must precede the commit of the end:
    /// the absent replicas may lack the unacknowledged records before that end.
    pub async fn retain_minimum(
        &self,
        visited: &mut WalkedSegment,
        working: ReplicaSet,
    ) -> Result<(), RecoverError> {
        let remaining = visited.members.without(visited.lost);
        let is_required = !self.segments.suffices(remaining);
        if (!is_required && remaining.len() > 1) || self.planted.exclude_below_minimum() {
            return Ok(());
        }
        if is_required {
            visited.spared = visited.lost;
        }
        let lacks_chunk = |at: &u8| self.stat(visited.segment, *at).is_none();
        let targets: ReplicaSet = visited.lost.and(working).iter().filter(lacks_chunk).collect();
        if targets.is_empty() || visited.end == 0 {
            return Ok(());
        }
        let contents = match self.read_segment(visited).await {
            // Damage before the start of the replay does not prevent a recovery.
            Err(_) if visited.entered.offset > 0 || !is_required => return Ok(()),
            contents => contents?,
        };
        for replica_index in targets.iter() {
            let copy = ReplicaSet::single(replica_index);
            match self.rebuild(visited, replica_index, &contents).await {
                // The end is still committed, because the former chunk may return with further records.
                Ok(()) => {
                    (visited.lost, visited.spared) = (visited.lost.without(copy), visited.spared.with(copy))
                }
                // Only an open lane can free space.
                Err(RecoverError::Full) => {}
                Err(RecoverError::Store(failed)) if !is_required && failed.error.is_device_error() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// If the new segment at `position` has too few replicas to be written, commits that it is empty and the last
    /// one. A later recovery then needs none of its replicas.
    pub async fn commit_provisional_end(&self, position: &Position) -> Result<(), RecoverError> {
        let segments = self.segments;
        if position.replica_set.len() >= segments.min_replicas() {
            return Ok(());
        }
        let decision = Decision {
            lane: segments.lane(),
            epoch: self.epoch,
            segment: position.segment,
            length: 0,
            without: ReplicaSet::EMPTY,
            next: position.segment,
            next_replica_set: ReplicaSet::EMPTY,
        };
        self.coordinator.commit_seal(decision).await.map_err(|error| RecoverError::Commit(error.to_string()))
    }
}
