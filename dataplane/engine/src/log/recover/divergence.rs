//! Detects that a recovery has ended the log on a replica that was rolled back.
//!
//! Such a replica looks like one whose node has crashed. Only another replica can show that later records were
//! acknowledged, so a recovery that sees no other one leaves a [`Cut`] for them.

use super::scan::{Chain, Scan};
use super::{ReadLog, RecoverError};
use crate::chunks::{ChunkStat, Chunks, Inventory, select_chunks_from};
use crate::encryption::LaneCipher;
use crate::ids::{ChunkId, LaneId};
use crate::log::{Coordinator, Planted, RunEnd};
use crate::segment::{Cut, Replica, Replicas};
use crate::slices::SLICE_ITEMS;

impl<C: Chunks> ReadLog<C> {
    /// Commits a cut if the end of the log rests on one replica, although the open run has others.
    pub(super) async fn commit_cut(&self, coordinator: &dyn Coordinator) -> Result<(), RecoverError> {
        let run = self.record.last_run();
        let unseen = run.replicas.without(self.seen).and(self.segments.all());
        if !matches!(run.end, RunEnd::Open { limit: None, .. }) || self.seen.len() > 1 || unseen.is_empty() {
            return Ok(());
        }
        if self.planted.forget_unseen() {
            return Ok(());
        }
        let end = self.end;
        let cut = Cut {
            epoch: self.segments.epoch(),
            segment: end.segment,
            length: end.offset,
            sequence: end.sequence,
        };
        let in_use = unseen.and(self.segments.visible());
        let committed = coordinator.commit_cut(self.segments.lane(), cut, unseen, in_use).await;
        committed.map_err(|error| RecoverError::Commit(error.to_string()))
    }
}

/// The result of comparing a node's chunks with a [`Cut`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// All devices were read, and no readable record proves a divergence.
    Agrees,
    /// The devices that were read have no proof, but another is missing.
    Incomplete {
        /// The chunks that might have had a proof, and were read to their ends.
        examined: Vec<ChunkId>,
    },
    /// The node does not respond, or has no device that works.
    Unreachable,
    /// A record proves that the first record beyond the cut was acknowledged.
    Diverges,
}

/// Compares `store`, which is on one node, with `cut`. Only reads, and needs no fence.
pub(crate) async fn compare_with_cut<C: Chunks>(
    store: &C,
    lane: LaneId,
    cipher: &LaneCipher,
    cut: Cut,
) -> Comparison {
    let list = || store.refresh_range(lane.key, cut.segment.0..=u64::MAX);
    let Ok(mut before) = list().await else { return Comparison::Unreachable };
    let mut examined = Vec::new();
    // The second attempt tells a lost connection from a lost device.
    for _ in 0..2 {
        examined.clear();
        let found = search(store, lane, cipher, cut, &mut examined).await;
        if found == Comparison::Diverges {
            return found;
        }
        // A device that has left during the search has taken its chunks along.
        let Ok(after) = list().await else { return Comparison::Unreachable };
        match (found, before == Inventory::Partial, after == Inventory::Partial) {
            (Comparison::Agrees, false, false) => return Comparison::Agrees,
            (Comparison::Agrees, true, true) => break,
            _ => before = after,
        }
    }
    if store.can_hold(0) { Comparison::Incomplete { examined } } else { Comparison::Unreachable }
}

/// Searches the listed chunks of `store` for a record that was sent after the first one beyond `cut` had been acknowledged.
/// A record proves nothing about those that were in flight with it, and a corrupt one proves nothing at all. Adds the chunks
/// without such a record to `examined`.
async fn search<C: Chunks>(
    store: &C,
    lane: LaneId,
    cipher: &LaneCipher,
    cut: Cut,
    examined: &mut Vec<ChunkId>,
) -> Comparison {
    let mut is_candidate = |stat: &ChunkStat| cut.may_be_exceeded_by(stat);
    let mut is_complete = true;
    for stat @ ChunkStat { id, .. } in
        select_chunks_from(store, lane, cut.segment.0, SLICE_ITEMS, &mut is_candidate).await
    {
        let Some(chunk) = store.open(id) else {
            is_complete = false;
            continue;
        };
        let limit = stat.sealed.map_or(store.info().chunk_bytes, |seal| seal.length);
        let mut chain = Chain {
            segment: id.segment,
            offset: if id.segment == cut.segment { cut.length.min(limit) } else { 0 },
            sequence: 0,
            previous: None,
            epoch: None,
            epoch_max: cut.epoch,
            limit,
            align_shift: store.info().align_bytes.trailing_zeros() as u8,
            planted: Planted::default(),
        };
        let mut scan = Scan::new(Replicas::from_iter([Replica { store_number: 0, chunk }]), cipher, true);
        while let Some((record, _)) = scan.next(&chain).await {
            if record.acknowledged_below() > cut.sequence {
                return Comparison::Diverges;
            }
            chain.advance(&record);
        }
        if scan.is_interrupted() {
            is_complete = false;
        } else {
            examined.push(id);
        }
    }
    if is_complete { Comparison::Agrees } else { Comparison::Unreachable }
}

#[cfg(test)]
mod tests {
    use ashlar_env::Buf;

    use super::*;
    use crate::chunks::Chunk;
    use crate::format::record::{Header, encode_header};
    use crate::ids::{Epoch, SegmentId, SegmentKind, SegmentSecret};
    use crate::store::testing::{EPOCH, LANE, TestStore, with_store};

    /// For each record: its sequence number, and the number of earlier records that were in flight.
    type Records<'a> = &'a [(u64, u16)];

    /// Writes a log segment with these empty `records`. Returns the size of a record in bytes.
    async fn write(store: &TestStore, segment: u64, records: Records<'_>) -> u32 {
        let id = ChunkId::original(LANE, SegmentId(segment), SegmentKind::Log, 0);
        let chunk = store.create(id, EPOCH, SegmentSecret([7; 16])).await.unwrap();
        let (align_bytes, mut previous) = (store.info().align_bytes, 0);
        let align_shift = align_bytes.trailing_zeros() as u8;
        for (at, &(sequence, in_flight)) in (0..).step_by(align_bytes as usize).zip(records) {
            let header = Header {
                epoch: EPOCH,
                sequence,
                previous,
                copy_bytes: 0,
                in_flight,
                payload_bytes: 0,
                align_shift,
            };
            let mut bytes = Vec::new();
            previous = encode_header(&header, std::iter::empty(), chunk.secret().at(at), &mut bytes);
            let mut buf = crate::chunks::heap_buffer(align_bytes as usize).await;
            buf.fill(0);
            buf[..bytes.len()].copy_from_slice(&bytes);
            let data: [Buf; 1] = [buf.freeze()];
            chunk.append(EPOCH, at, &data).await.unwrap();
        }
        align_bytes
    }

    #[test]
    fn only_a_record_that_was_sent_after_the_acknowledgement_of_the_missing_one_proves_a_rollback() {
        use Comparison::{Agrees, Diverges};
        // The takeover has found record 10 in segment 1, and lacks record 11. Each case has the records that follow record 10 in
        // that segment, and those of segment 2.
        let cases: [([Records<'_>; 2], Comparison); _] = [
            ([&[], &[]], Agrees),
            ([&[(11, 0)], &[]], Agrees),
            ([&[(11, 0), (12, 1)], &[(13, 2)]], Agrees),
            ([&[(11, 0), (12, 0)], &[]], Diverges),
            ([&[(11, 0), (12, 1), (13, 0)], &[]], Diverges),
            ([&[(11, 0)], &[(12, 0)]], Diverges),
        ];
        for ([same, next], expected) in cases {
            let compared = with_store(async move |store| {
                let length = write(&store, 1, &[&[(10, 0)], same].concat()).await;
                write(&store, 2, next).await;
                let cut = Cut { epoch: Epoch(2), segment: SegmentId(1), length, sequence: 11 };
                let cipher = LaneCipher::default();
                assert_eq!(compare_with_cut(&store, LANE, &cipher, cut).await, expected, "{same:?} {next:?}");
                let own = Cut { epoch: EPOCH, ..cut };
                assert_eq!(
                    compare_with_cut(&store, LANE, &cipher, own).await,
                    Agrees,
                    "the new owner has written these records"
                );
            });
            compared.unwrap();
        }
    }
}
