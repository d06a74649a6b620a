//! Seals the map and relocation segments that were being written at the recovered checkpoint, and the complete
//! replicas that have missed their seal.

use ashlar_env::Env;
use ashlar_env::join::join;

use super::unreachable_segments;
use crate::chunks::{Chunks, Inventory, Seal, StoreError};
use crate::format::checkpoint::Checkpoint;
use crate::ids::{ReplicaSet, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::recovery::recoverer::Recoverer;
use crate::lane::state::segment_table::{Segment, Table};

/// A sealed segment whose only reachable replicas are complete, but open.
pub(super) struct Unsealed {
    pub segment: SegmentId,
    length: u32,
}

impl<E: Env, C: Chunks> Recoverer<E, C> {
    /// Finds the sealed segments that have no sealed replica, but an open one that is intact up to
    /// their length, and unregisters their other replicas. A store that fails after its last append leaves such a
    /// replica. A segment has one writer, which writes each offset once, so it equals the sealed ones.
    pub(super) async fn find_complete_replicas(&self, record: &Checkpoint) -> Vec<Unsealed> {
        let segments = &self.base.segments;
        let mut found = Vec::new();
        if !segments.is_replicated() {
            return found;
        }
        let lacks_seal = |_: &Table, id, &Segment { kind, sealed, .. }: &Segment| {
            let is_replayed = kind == SegmentKind::Log && id >= record.position.segment;
            let replica_set = segments.replica_set(id);
            let length = sealed.filter(|_| !is_replayed && !replica_set.is_empty())?;
            let others: ReplicaSet =
                replica_set.iter().filter(|at| segments.sealed_on(id, kind, *at) < sealed).collect();
            if others != replica_set && !others.is_empty() {
                // The sealed replica was away when the entry was loaded.
                segments.drop_replicas(id, others);
            }
            (others == replica_set).then_some((id, kind, length))
        };
        for (segment, kind, length) in self.base.select_segments(lacks_seal).await {
            let replica_set = segments.replica_set(segment);
            let mut complete = ReplicaSet::EMPTY;
            for at in replica_set.iter().filter(|at| segments.sealed_on(segment, kind, *at).is_none()) {
                if self.segment_reader.verified_end(segment, kind, at, length).await == length {
                    complete = complete.with(ReplicaSet::single(at));
                }
            }
            if !complete.is_empty() {
                segments.drop_replicas(segment, replica_set.without(complete));
                found.push(Unsealed { segment, length });
            }
        }
        found
    }

    /// Seals the result of [`Self::find_complete_replicas`]. A replica that cannot be sealed stays readable.
    pub(super) async fn seal_complete_replicas(&self, unsealed: &[Unsealed]) -> Result<(), LaneError> {
        for &Unsealed { segment, length } in unsealed {
            for (_, sealed) in self.seal_replicas(segment, length).await {
                if let Err(fenced @ StoreError::Fenced { .. }) = sealed {
                    return Err(fenced.into());
                }
            }
        }
        Ok(())
    }

    /// Seals the batch segments that were open at the checkpoint.
    pub(super) async fn seal_open_segments(&self, record: &Checkpoint) -> Result<(), LaneError> {
        let durable =
            |id: SegmentId| record.open.iter().find(|(open, _)| *open == id).map(|(_, bytes)| *bytes);
        let open = |_: &Table, id, segment: &Segment| {
            let batches = matches!(segment.kind, SegmentKind::Map | SegmentKind::Relocated);
            (batches && segment.sealed.is_none() && segment.has_chunks()).then_some((id, segment.kind))
        };
        for (id, kind) in self.base.select_segments(open).await {
            // A corrupt segment would stay open, and could never be rebuilt or deleted.
            let length_min = durable(id).filter(|_| !self.is_dead(id)).unwrap_or(0);
            self.drop_corrupt_replicas(id, kind, length_min).await;
            self.seal_batches(id, kind, durable(id), length_min).await?;
        }
        Ok(())
    }

    /// Returns true if `segment` has no live data, and no relocation leads to it.
    fn is_dead(&self, segment: SegmentId) -> bool {
        let state = self.base.state();
        let table = state.table();
        table.is_empty(segment) && table.sources(segment).is_empty()
    }

    /// If the replicas of a batch segment have different seals, drops those that are corrupt within the first
    /// `length_min` bytes, unless all are. The longest seal would otherwise displace the only intact replica.
    async fn drop_corrupt_replicas(&self, segment: SegmentId, kind: SegmentKind, length_min: u32) {
        let segments = &self.base.segments;
        let replica_set = segments.replica_set(segment);
        let seals =
            || replica_set.iter().map(|replica_index| segments.sealed_on(segment, kind, replica_index));
        if seals().min() == seals().max() {
            return;
        }
        let ends = join(
            replica_set.iter().map(|at| self.segment_reader.verified_end(segment, kind, at, length_min)),
        )
        .await;
        let corrupt: ReplicaSet =
            replica_set.iter().zip(ends).filter(|(_, end)| *end < length_min).map(|(at, _)| at).collect();
        if corrupt != replica_set {
            segments.drop_replicas(segment, corrupt);
        }
    }

    /// Seals a batch segment whose writer is gone. At least `length_min` bytes are durable, and at most
    /// `durable` bytes count. If the segment is corrupt before `length_min`, the data after the corruption
    /// stays readable by address and compaction skips the segment.
    async fn seal_batches(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        durable: Option<u32>,
        length_min: u32,
    ) -> Result<(), LaneError> {
        let segments = &self.base.segments;
        let replica_set = segments.replica_set(segment);
        if replica_set == ReplicaSet::EMPTY {
            // Checkpoints drop only sealed segments, and this one would count as under-replicated for good.
            if self.is_dead(segment) {
                self.base.state_mut().seal_segment(segment, 0);
            }
            return Ok(());
        }
        // Its writer may have sealed it after the checkpoint. A recovery without that replica has sealed
        // the others at the checkpoint's length, which is shorter.
        let sealed = replica_set
            .iter()
            .filter_map(|replica_index| segments.sealed_on(segment, kind, replica_index))
            .max();
        let limit = sealed.or(durable).unwrap_or_else(|| segments.segment_bytes());
        let length = match segments.is_replicated() {
            true => self.keep_longest(segment, kind, length_min, limit).await,
            false => self.translator.each_batch(segment, limit, |_| {}).await.unwrap_or(0),
        };
        if length < length_min {
            if segments.recovery_inventory() == Inventory::Partial
                && !self.base.state().table().is_empty(segment)
            {
                return Err(unreachable_segments(1));
            }
            self.findings.exclude(segment, u32::MAX);
            if segments.is_replicated() {
                // A missing device may have an intact replica.
                self.checkpointer.keep_unsealed(segment, length_min);
                return Ok(());
            }
        }
        let length = sealed.unwrap_or(length.max(length_min));
        let (replica_set, mut failed, mut last) = (segments.replica_set(segment), ReplicaSet::EMPTY, Ok(()));
        for (replica_index, sealed) in self.seal_replicas(segment, length).await {
            match sealed {
                // This device rejects writes. Drop its replica, provided that another one remains.
                Err(error) if segments.is_replicated() && error.is_device_error() => {
                    failed = failed.with(ReplicaSet::single(replica_index));
                    last = Err(error);
                }
                sealed => sealed?,
            }
        }
        if failed == replica_set {
            last?;
        }
        segments.drop_replicas(segment, failed);
        self.base.state_mut().seal_segment(segment, length);
        self.require_minimum(segment, kind, length).await;
        Ok(())
    }

    /// Defers the next checkpoint until a batch segment that recovery has sealed has the minimum
    /// of replicas. The absent ones are valid only under the present checkpoint. A corrupt segment cannot be copied,
    /// and would defer it for good.
    async fn require_minimum(&self, segment: SegmentId, kind: SegmentKind, length: u32) {
        let segments = &self.base.segments;
        let replica_set = segments.replica_set(segment);
        if length == 0 || segments.suffices(replica_set) {
            return;
        }
        let ends =
            join(replica_set.iter().map(|at| self.segment_reader.verified_end(segment, kind, at, length)))
                .await;
        if ends.contains(&length) {
            segments.mark_below_minimum(segment);
        }
    }

    /// Seals the replicas of a batch segment at `length` bytes, and returns the result for each.
    async fn seal_replicas(&self, segment: SegmentId, length: u32) -> Vec<(u8, Result<(), StoreError>)> {
        let segments = &self.base.segments;
        segments.seal(segment, segments.all(), Seal { length }, segments.timer()).await
    }

    /// Drops the lagging replicas of a batch segment that was open, provided that the longest has at least
    /// `length_min` bytes. Scans up to `limit` bytes, and returns the length of the longest replica in bytes.
    async fn keep_longest(&self, segment: SegmentId, kind: SegmentKind, length_min: u32, limit: u32) -> u32 {
        let segments = &self.base.segments;
        let ends = join(segments.replica_set(segment).iter().map(|replica_index| async move {
            let end = match segments.sealed_on(segment, kind, replica_index) {
                Some(sealed) => sealed,
                None => self.segment_reader.verified_end(segment, kind, replica_index, limit).await,
            };
            (replica_index, end)
        }))
        .await;
        let longest = ends.iter().map(|(_, end)| *end).max().unwrap_or(0);
        if longest >= length_min {
            let shorter =
                ends.iter().filter(|(_, end)| *end < longest).map(|(replica_index, _)| *replica_index);
            segments.drop_replicas(segment, shorter.collect());
        }
        longest
    }
}
