//! Following the log from a position to its end.

use std::collections::VecDeque;

use ashlar_env::join::join;

use super::scan::{Chain, Scan, replay};
use super::{RecoverError, Recovery};
use crate::chunks::{Chunk, ChunkStat, Chunks, Seal, StoreError};
use crate::format::applied::{Event, Position};
use crate::format::record::verify_payload;
use crate::ids::{Epoch, ReplicaSet, SegmentId, SegmentKind};
use crate::segment::Replica;

/// A segment visited by the walk.
#[derive(Clone, Debug)]
pub(super) struct WalkedSegment {
    pub segment: SegmentId,
    /// The replicas that the segment was created with (`replica_set`), and those that are still valid
    /// (`members`).
    pub replica_set: ReplicaSet,
    pub members: ReplicaSet,
    /// The members that this recovery excludes: unreachable, missing or on a failed device.
    pub lost: ReplicaSet,
    /// The members that stay valid even if they are `lost`, because too few others have the segment.
    pub spared: ReplicaSet,
    /// True if a decision says that the log ends here, which the next one must revoke.
    pub is_provisional_end: bool,
    /// The chain state at the position where the walk entered the segment.
    pub entered: Chain,
    /// The chain state before the first record that is not known to have been acknowledged.
    pub unacknowledged: Chain,
    /// True if the last record is the empty one of an idle log.
    pub ends_with_empty_record: bool,
    /// The agreed end, in bytes.
    pub end: u32,
    /// True if `end` comes from a decision or a seal.
    pub is_sealed: bool,
    /// The epoch of the segment's records; `None` if it has none.
    pub epoch: Option<Epoch>,
    /// The next segment and its replicas.
    pub next: Option<(SegmentId, ReplicaSet)>,
}

impl WalkedSegment {
    /// Returns the seal for this segment.
    pub fn seal(&self) -> Seal {
        Seal { length: self.end, next: self.next.map(|(next, _)| next) }
    }

    /// Returns a chain that covers the segment from its start to the agreed end. If the walk entered in
    /// mid-segment, the first record's link is not checked: that record was acknowledged, and the rest chain
    /// to it.
    pub fn chain_from_start(&self) -> Chain {
        let previous = self.entered.previous.filter(|_| self.entered.offset == 0);
        Chain { offset: 0, limit: self.end, previous, ..self.entered }
    }
}

impl<C: Chunks> Recovery<'_, C> {
    /// Follows the log from `from`, reporting every event to `each`. Returns the visited segments and the end
    /// position.
    pub async fn walk(
        &self,
        from: Position,
        each: &mut dyn FnMut(Event<'_>),
    ) -> Result<(Vec<WalkedSegment>, Position), RecoverError> {
        let mut walked: Vec<WalkedSegment> = Vec::new();
        let mut at = from;
        loop {
            each(Event::Opened(at.segment));
            let (visited, end) = self.segment(at, each).await?;
            let next = visited.next;
            walked.push(visited);
            let Some((segment, replica_set)) = next else { return Ok((walked, end)) };
            if walked.iter().any(|visited| visited.segment == segment) {
                let corrupt = walked.last().expect("a segment was pushed above");
                let (segment, length) = (corrupt.segment, corrupt.end);
                return Err(RecoverError::Corrupt { segment, at: length, length });
            }
            at = Position { segment, offset: 0, replica_set, ..end };
        }
    }

    /// Reads one segment from `at` to its end.
    async fn segment(
        &self,
        at: Position,
        each: &mut dyn FnMut(Event<'_>),
    ) -> Result<(WalkedSegment, Position), RecoverError> {
        let segment = at.segment;
        let decision = self.coordinator.decision(self.segments.lane(), segment);
        let members = at.replica_set.without(decision.map_or(ReplicaSet::EMPTY, |decision| decision.without));
        let available = members.and(self.reachable);
        let decided = decision.map(|decision| Seal {
            length: decision.length,
            next: (!decision.next_replica_set.is_empty()).then_some(decision.next),
        });
        let available = available.without(self.sealed_short(segment, available, decided));
        let present = self.segments.open(segment, SegmentKind::Log, available);
        if present == 0 && decided.is_none_or(|seal| seal.length > 0) {
            return Err(RecoverError::Missing { segment });
        }
        let available = self.without_failing(segment, available);
        let seal = if decided.is_some() { decided } else { self.seal(segment, available)? };
        let mut chain = self.chain(at, seal);
        let entered = chain;
        let mut next = None;
        let mut ends_with_empty_record = false;
        let mut scan = self.scan(segment, members, seal.map_or(0, |seal| seal.length));
        let (mut recent, mut before) = (VecDeque::new(), chain);
        let mut checksums = Vec::new();
        let mut offset = at.offset;
        let is_asserted = !self.planted.skip_assertions();
        let mut has_replayed_damage = false;
        let scanned = scan.run(&mut chain, |record, bytes| {
            assert!(
                record.header.sequence == before.sequence || !is_asserted,
                "a record is replayed out of sequence"
            );
            // Only a segment without a seal can have a torn record.
            has_replayed_damage |= seal.is_none() && verify_payload(record, bytes).is_err();
            replay(record, bytes, segment, offset, &mut checksums, |op| each(Event::Applied(op)));
            offset += record.total_bytes() as u32;
            next = record.next();
            ends_with_empty_record = record.extents_bytes() == 0 && record.header.in_flight == 0;
            recent.push_back(before);
            before.advance(record);
            while recent.pop_front_if(|chain| chain.sequence < record.acknowledged_below()).is_some() {}
        });
        // A segment that was decided to be empty needs no replica.
        if present > 0 {
            scanned.await;
        } else {
            drop(scanned);
        }
        assert!(!has_replayed_damage || scan.has_damage() || !is_asserted, "a torn record is replayed");
        if present > 0 && scan.is_interrupted() {
            return Err(RecoverError::Interrupted { segment });
        }
        // The end is committed for good, although an absent replica may have the record that is unreadable here.
        if self.segments.is_replicated()
            && seal.is_none()
            && next.is_none()
            && (!scan.is_end_proven(&chain).await || self.hides_record(segment, members, chain.offset).await)
        {
            return Err(RecoverError::Interrupted { segment });
        }
        if let Some(Seal { length, .. }) = seal
            && chain.offset != length
        {
            // The replica that has the seal, and the missing record, may have failed during the scan.
            if scan.has_failed_replica() {
                return Err(RecoverError::Interrupted { segment });
            }
            return Err(RecoverError::Corrupt { segment, at: chain.offset, length });
        }
        let next = seal.and_then(|seal| seal.next).or(next);
        let replica_set = decision.map_or(at.replica_set, |decision| decision.next_replica_set);
        let walked = WalkedSegment {
            segment,
            replica_set: at.replica_set,
            members,
            lost: ReplicaSet::EMPTY,
            spared: ReplicaSet::EMPTY,
            is_provisional_end: decided.is_some_and(|seal| seal.next.is_none()),
            entered,
            unacknowledged: recent.front().copied().unwrap_or(entered),
            ends_with_empty_record,
            end: chain.offset,
            is_sealed: seal.is_some(),
            epoch: chain.epoch,
            next: next.map(|next| (next, replica_set)),
        };
        let (sequence, previous) = (chain.sequence, chain.previous.unwrap_or(at.previous));
        Ok((walked, Position { offset: chain.offset, sequence, previous, ..at }))
    }

    /// Returns true if one of the `members` of `segment` is absent, and a present one has written beyond `end`. Its last
    /// record then looks torn, but is damaged, and may have been acknowledged.
    async fn hides_record(&self, segment: SegmentId, members: ReplicaSet, end: u32) -> bool {
        if self.segments.replica_set(segment) == members {
            return false;
        }
        let probe = async |replica: Replica<C::Chunk>| {
            self.segments.with_timeout(replica.chunk.append(self.epoch, end, &[])).await
        };
        let answers = join(self.segments.replicas(segment).into_iter().map(probe)).await;
        answers.iter().any(|answer| matches!(answer, Err(StoreError::NotAtEnd { .. })))
    }

    /// Returns the replicas of `segment` that a superseded recovery has sealed before the end that was `decided` later.
    fn sealed_short(&self, segment: SegmentId, available: ReplicaSet, decided: Option<Seal>) -> ReplicaSet {
        let Some(decided) = decided else { return ReplicaSet::EMPTY };
        let is_short = |at: &u8| {
            self.stat(segment, *at).and_then(|stat| stat.sealed).is_some_and(|it| it.length < decided.length)
        };
        available.iter().filter(is_short).collect()
    }

    /// Returns a scan of the registered replicas of `segment`, which has at least `complete_bytes`. It accepts damaged
    /// blocks if it has all `members`.
    pub fn scan(&self, segment: SegmentId, members: ReplicaSet, complete_bytes: u32) -> Scan<C::Chunk> {
        let replicas = self.segments.nearest_replicas(segment);
        let mut scan = Scan::new(replicas, self.segments.cipher(), !self.segments.is_replicated());
        let has_all = members.without(self.segments.replica_set(segment)).is_empty();
        if has_all && !members.iter().any(|at| self.segments.store(at).has_unlisted_holders()) {
            scan.accept_damage(complete_bytes);
        }
        scan
    }

    /// Unregisters the replicas of `segment` that cannot be sealed, if there are others,
    /// and returns the rest of `available`. They will be excluded, so the end must not depend on their
    /// records.
    fn without_failing(&self, segment: SegmentId, available: ReplicaSet) -> ReplicaSet {
        let replicas = self.segments.replicas(segment);
        let failing = replicas.iter().filter(|replica| replica.chunk.is_failing());
        let failing: ReplicaSet = failing.map(|replica| replica.replica_index).collect();
        if failing.len() == replicas.len() {
            return available;
        }
        self.segments.drop_replicas(segment, failing);
        available.without(failing)
    }

    /// Returns the chain state at position `at`, in a segment with this `seal`.
    pub fn chain(&self, at: Position, seal: Option<Seal>) -> Chain {
        let stores = self.segments.stores().iter();
        let limit = stores.map(|store| store.info().chunk_bytes).min().expect("there is a store");
        Chain {
            segment: at.segment,
            offset: at.offset,
            sequence: at.sequence,
            previous: Some(at.previous),
            epoch: None,
            epoch_max: self.epoch,
            limit: seal.map_or(limit, |seal| seal.length),
            align_shift: self.segments.align_bytes().trailing_zeros() as u8,
            planted: self.planted,
        }
    }

    /// Returns the segment's seal if any replica in `replica_set` is sealed. Fails if their seals differ.
    fn seal(&self, segment: SegmentId, replica_set: ReplicaSet) -> Result<Option<Seal>, RecoverError> {
        let mut agreed: Option<Seal> = None;
        for replica_index in replica_set.iter() {
            let Some(seal) = self.stat(segment, replica_index).and_then(|stat| stat.sealed) else { continue };
            if agreed.is_some_and(|agreed| agreed != seal) {
                return Err(RecoverError::Conflict { segment });
            }
            agreed = Some(seal);
        }
        Ok(agreed)
    }

    /// Returns the status of the segment's replica on store `replica_index`.
    pub fn stat(&self, segment: SegmentId, replica_index: u8) -> Option<ChunkStat> {
        let id = self.segments.find(segment, SegmentKind::Log, replica_index);
        self.segments.store(replica_index).stat(id)
    }
}
