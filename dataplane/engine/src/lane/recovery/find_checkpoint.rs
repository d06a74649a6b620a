//! Locates the newest valid checkpoint during recovery.

use std::collections::BTreeMap;

use ashlar_env::Env;
use ashlar_env::join::join;

use crate::chunks::{Chunk, Chunks, StoreError};
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::{ChecksumSeed, ReplicaSet, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::loading::records::{CheckpointList, FindError, Last, UNREACHABLE, record_at};
use crate::lane::recovery::recoverer::Recoverer;
use crate::log::CheckpointMin;
use crate::segment::Segments;

/// The factor by which a takeover widens its listings if they do not reach back to the last checkpoint.
const WIDENING: u64 = 4;

/// The result of scanning the checkpoint segments.
pub(super) struct Found {
    /// The newest valid checkpoint.
    pub record: Checkpoint,
    /// The lane's seed, from a chunk that has the record. Another chunk may be left from an interrupted creation of the
    /// lane, which had another seed.
    pub checksum_seed: ChecksumSeed,
    /// True if a newer checkpoint was started but is torn by a crash or corrupt.
    pub is_torn: bool,
    /// The replicas of the newest checkpoint's segment that lack the record, because of a device failure or a
    /// crash.
    pub lagging: ReplicaSet,
    /// The stores that have the record.
    replicas: ReplicaSet,
}

impl<E: Env, C: Chunks> Recoverer<E, C> {
    /// Rejects a superseded checkpoint: a newer one is unreadable, and segments that this one needs are gone.
    /// `applied` is the result of loading its maps. With 1 replica, a segment is deleted only after a
    /// checkpoint that does not need it is durable, so the unreadable one must have been committed.
    pub(super) async fn reject_superseded(
        &self,
        found: &Found,
        applied: Result<(), LaneError>,
    ) -> Result<(), LaneError> {
        if !found.is_torn || self.base.segments.is_replicated() {
            return applied;
        }
        self.checkpointer.find_lost_segments().await;
        let is_complete = self.checkpointer.lost_segment_count() <= found.record.lost
            && self.has_log_from(found.record.position.segment).await;
        match applied {
            Ok(()) if is_complete => return Ok(()),
            Ok(()) | Err(LaneError::Store(StoreError::NotFound)) => {}
            failed => return failed,
        }
        Err(LaneError::Corrupt(format!(
            "the successor of checkpoint {} is unreadable, and segments needed to fall back have been freed",
            found.record.sequence
        )))
    }

    /// Returns true if the chain of log segments that starts at `segment` has no missing link.
    async fn has_log_from(&self, mut segment: SegmentId) -> bool {
        let log =
            self.base.segments.list(|_, it| it.id.kind == SegmentKind::Log && it.id.segment >= segment).await;
        let seals: BTreeMap<_, _> = log.iter().map(|(_, stat)| (stat.id.segment, stat.sealed)).collect();
        while let Some(seal) = seals.get(&segment) {
            match seal.and_then(|seal| seal.next).filter(|next| *next > segment) {
                Some(next) => segment = next,
                None => return true,
            }
        }
        false
    }
}

/// Finds the newest valid checkpoint. `committed` is the coordinator's record of the lane. A later checkpoint
/// counts only if it has the minimum number of replicas, because recovery deletes what its choice does not
/// need.
///
/// # Errors
/// [`LaneError::Corrupt`] if there is none, or the error of a store that might hold the newest one.
pub(super) async fn newest<C: Chunks>(
    segments: &Segments<C>,
    committed: Option<CheckpointMin>,
) -> Result<Found, LaneError> {
    let enough = committed.map_or(u64::MAX, |committed| committed.sequence);
    loop {
        let mut found = search(segments, committed, enough, u64::MAX).await;
        if found.as_ref().is_ok_and(|it| it.record.sequence > enough && !segments.suffices(it.replicas)) {
            found = search(segments, committed, enough, enough).await;
        }
        let horizon = segments.horizon();
        if horizon == 0 || found.as_ref().is_ok_and(|found| found.record.sequence >= enough) {
            return found;
        }
        let listed = segments.next_number().saturating_sub(horizon).max(1);
        segments
            .lower_horizon(
                horizon.saturating_sub(listed.saturating_mul(WIDENING - 1)).min(segments.next_number()),
            )
            .await?;
    }
}

/// Returns the newest valid checkpoint whose number is at most `sequence_max`, with its whole segment table.
pub(super) async fn newest_up_to<C: Chunks>(
    segments: &Segments<C>,
    committed: Option<CheckpointMin>,
    sequence_max: u64,
) -> Result<Checkpoint, LaneError> {
    let mut record = search(segments, committed, u64::MAX, sequence_max).await?.record;
    let addresses: Vec<_> = record.table_parts.drain(..).map(|part| part.address).collect();
    let mut parts = Vec::new();
    each_dependency(segments, &addresses, record.sequence, |part| parts.insert(0, part)).await?;
    record.merge_parts(parts).await;
    Ok(record)
}

/// Finds the newest valid checkpoint whose number is at most `sequence_max`. Reads the listed segments from the newest
/// backwards, until one has a checkpoint whose number is `enough`.
async fn search<C: Chunks>(
    segments: &Segments<C>,
    committed: Option<CheckpointMin>,
    enough: u64,
    sequence_max: u64,
) -> Result<Found, LaneError> {
    let mut chunks = segments.list(|_, stat| stat.id.kind == SegmentKind::Checkpoint).await;
    chunks.sort_by_key(|(_, stat)| stat.id.segment);
    let sequence = |last: &Last| last.record.as_ref().map(|record| record.sequence);
    let (mut found, mut ends) = (Last::default(), Vec::new());
    let mut found_seed = None;
    let mut missing = LaneError::Corrupt("the group has no valid checkpoint on this node".into());
    for replicas in chunks.chunk_by(|one, next| one.1.id.segment == next.1.id.segment).rev() {
        let segment = replicas[0].1.id.segment;
        segments.open(segment, SegmentKind::Checkpoint, segments.all());
        let reads = replicas.iter().map(|(replica_index, stat)| async move {
            let chunk = segments.store(*replica_index).open(stat.id)?;
            // A segment that was written with 1 replica still relies on its duplicates once the lane has more.
            let is_only_copy = replicas.iter().all(|(at, _)| at == replica_index);
            let list = CheckpointList::new(segments, segment, &chunk, is_only_copy);
            let last = list.last(committed, sequence_max).await;
            Some((*replica_index, last, chunk.secret().checksum_seed(), list.has_other_key.get()))
        });
        for (replica_index, last, seed, has_other_key) in join(reads).await.into_iter().flatten() {
            if has_other_key {
                missing = LaneError::Key(segments.cipher().mismatch());
            }
            let last = match last {
                Ok(last) => last,
                // Rely on the other replicas.
                Err(FindError::Store(error)) if segments.is_replicated() => {
                    if error == UNREACHABLE {
                        missing = error.into();
                    }
                    Last::default()
                }
                // This segment might hold the newest checkpoint, and the segments that only older ones need are
                // gone.
                Err(error) => return Err(error.into()),
            };
            ends.push((segment, replica_index, sequence(&last)));
            let started_sequence = found.started_sequence.max(last.started_sequence);
            if sequence(&last) > sequence(&found) {
                found = last;
                found_seed = Some(seed);
            }
            found.started_sequence = started_sequence;
        }
        if sequence(&found) >= Some(enough) {
            break;
        }
    }
    let (Last { record: Some(mut record), started_sequence }, Some(checksum_seed)) = (found, found_seed)
    else {
        return Err(missing);
    };
    let mut parts = Vec::new();
    each_dependency(segments, &record.parts, record.sequence, |part| parts.insert(0, part)).await?;
    record.merge_parts(parts).await;
    let is_lagging = |(segment, _, last): &&(SegmentId, u8, Option<u64>)| {
        *segment == record.segment && *last != Some(record.sequence)
    };
    let lagging = ends.iter().filter(is_lagging).map(|(_, replica_index, _)| *replica_index).collect();
    let complete = ends.iter().filter(|(.., last)| *last == Some(record.sequence));
    Ok(Found {
        replicas: complete.map(|(_, replica_index, _)| *replica_index).collect(),
        is_torn: started_sequence > record.sequence,
        record,
        checksum_seed,
        lagging,
    })
}

/// Reads the metadata deltas that `record` depends on, followed by its own, oldest first.
pub(super) async fn read_deltas<C: Chunks>(
    segments: &Segments<C>,
    record: &Checkpoint,
) -> Result<Vec<Vec<u8>>, LaneError> {
    let mut all = Vec::new();
    each_dependency(segments, &record.earlier_deltas, record.sequence, |it| all.insert(0, it.delta)).await?;
    all.push(record.delta.clone());
    Ok(all)
}

/// Calls `each` with the records at `addresses`, newest first. They were written in order before checkpoint
/// `successor`, which exposes a later checkpoint that was misdirected onto one of them.
async fn each_dependency<C: Chunks>(
    segments: &Segments<C>,
    addresses: &[CheckpointAddress],
    mut successor: u64,
    mut each: impl FnMut(Checkpoint),
) -> Result<(), LaneError> {
    for address in addresses.iter().rev() {
        let record = record_at(segments, *address, successor).await?;
        successor = record.sequence;
        each(record);
    }
    Ok(())
}
