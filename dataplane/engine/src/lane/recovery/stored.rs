//! Reads the checkpoint and the log that a lane record names. Changes no chunk.

use ashlar_env::join::join;

use crate::chunks::{Chunk, Chunks};
use crate::format::applied::Event;
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::format::delta::DeltaEvent;
use crate::ids::StoreSet;
use crate::lane::LaneError;
use crate::lane::loading::records::{open_record_segment, read_record, record_at};
use crate::log::recover::{ReadLog, read_log};
use crate::log::{LaneRecord, Planted, Root};
use crate::segment::Segments;

/// A lane's checkpoint and log, as read from the devices.
pub(super) struct StoredLane<C: Chunks> {
    pub checkpoint: Checkpoint,
    /// The metadata deltas that lead from the checkpoint's maps to its log position, oldest first.
    pub deltas: Vec<Vec<u8>>,
    /// The events from that position to the tail of `log`.
    pub events: Vec<DeltaEvent>,
    pub log: ReadLog<C>,
}

impl<C: Chunks> StoredLane<C> {
    /// Reads the checkpoint and the log that `record` names. Afterwards, `segments` knows only their
    /// segments, so the call can be repeated with another record.
    pub async fn read(
        segments: &Segments<C>,
        record: LaneRecord,
        planted: Planted,
    ) -> Result<Self, LaneError> {
        segments.clear().await;
        let root = record.root.ok_or_else(no_checkpoint)?;
        // The takeover has listed only the chunks that the coordinator's record needs. A record from a marker
        // may start its replay at an older segment.
        segments.lower_horizon(root.replay_start.0).await?;
        let (checkpoint, deltas) = read_checkpoint(segments, root).await?;
        let mut events = Vec::new();
        let mut each = |event: Event<'_>| events.push(DeltaEvent::from_event(event));
        let log = read_log(segments, record, checkpoint.position, planted, &mut each).await?;
        Ok(Self { checkpoint, deltas, events, log })
    }
}

pub(super) fn no_checkpoint() -> LaneError {
    LaneError::Corrupt("the group has no valid checkpoint on this node".into())
}

/// Returns the checkpoint at `root`, merged with its parts, and its metadata deltas.
pub(super) async fn read_checkpoint<C: Chunks>(
    segments: &Segments<C>,
    root: Root,
) -> Result<(Checkpoint, Vec<Vec<u8>>), LaneError> {
    let mut checkpoint = read_root(segments, root).await?;
    let parts = read_dependencies(segments, &checkpoint.parts, root.sequence, |part| part).await?;
    checkpoint.merge_parts(parts).await;
    let mut deltas =
        read_dependencies(segments, &checkpoint.earlier_deltas, root.sequence, |it| it.delta).await?;
    deltas.push(std::mem::take(&mut checkpoint.delta));
    Ok((checkpoint, deltas))
}

/// Reads the record at `root` from every replica, and sets aside those that lack it, so that they count as missing.
async fn read_root<C: Chunks>(segments: &Segments<C>, root: Root) -> Result<Checkpoint, LaneError> {
    let replicas = open_record_segment(segments, root.segment).await?;
    let address = (root.segment, root.offset);
    let reads =
        replicas.iter().map(|replica| read_record(segments, &replica.chunk, address, replicas.len() == 1));
    let mut found = None;
    let mut failure = None;
    for (replica, read) in replicas.iter().zip(join(reads).await) {
        match read {
            Ok(Some(record)) if record.sequence == root.sequence && !record.is_part => {
                segments.adopt_checksum_seed(replica.chunk.secret().checksum_seed());
                found = Some(record);
            }
            other => {
                // A replica that is unreachable may be intact, so its error comes before corruption.
                failure = failure
                    .into_iter()
                    .chain(other.err())
                    .min_by_key(|it| matches!(it, LaneError::Corrupt(_)));
                segments.set_aside(root.segment, StoreSet::single(replica.store_number));
            }
        }
    }
    let cause = format!("checkpoint {} was committed, but no reachable replica has it intact", root.sequence);
    found.ok_or(failure.unwrap_or(LaneError::Incomplete(cause)))
}

/// Reads the earlier checkpoint records at `addresses`, on which the checkpoint with the number `successor`
/// depends. Returns the result of `keep` for each, oldest first.
async fn read_dependencies<C: Chunks, T>(
    segments: &Segments<C>,
    addresses: &[CheckpointAddress],
    mut successor: u64,
    keep: impl Fn(Checkpoint) -> T,
) -> Result<Vec<T>, LaneError> {
    let mut kept = Vec::new();
    // Go from the newest to the oldest, so that each record can be checked to precede the one after it.
    for address in addresses.iter().rev() {
        let record = record_at(segments, *address, successor).await?;
        successor = record.sequence;
        kept.push(keep(record));
    }
    kept.reverse();
    Ok(kept)
}
