//! Detects that a recovery has ended the log on a replica that was rolled back.
//!
//! Such a replica looks like one whose node has crashed. Only another replica can show that later records were
//! acknowledged, so a recovery that sees no other one leaves a [`Cut`] for them.

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;

use super::scan::{Chain, Scan};
use super::{ReadLog, RecoverError};
use crate::chunks::Chunks;
use crate::chunks::{ChunkStat, select_chunks_from};
use crate::encryption::{LaneCipher, XtsKey};
use crate::ids::{LaneId, ReplicaSet, SegmentKind};
use crate::log::{Coordinator, Cut, Planted, RunEnd};
use crate::segment::{Replica, Replicas};
use crate::slices::SLICE_ITEMS;

impl<C: Chunks> ReadLog<C> {
    /// Commits a cut if the end of the log rests on one replica, although the open run has others.
    pub(super) async fn commit_cut(&self, coordinator: &dyn Coordinator) -> Result<(), RecoverError> {
        let run = self.record.last_run();
        let unseen = run.replicas.without(self.seen).and(self.segments.all());
        if !matches!(run.end, RunEnd::Open { limit: None, .. }) || self.seen.len() > 1 || unseen.is_empty() {
            return Ok(());
        }
        let end = self.end;
        let cut = Cut {
            epoch: self.segments.epoch(),
            segment: end.segment,
            length: end.offset,
            sequence: end.sequence,
        };
        // A node refuses all changes while it has a cut, and this recovery is about to write to those that it has
        // reached, such as a stand-in. It therefore does their comparison itself.
        let (segments, mut compared) = (&self.segments, ReplicaSet::EMPTY);
        for at in unseen.and(segments.with_all_devices()).iter() {
            let comparison =
                compare(segments.store(at), segments.lane(), segments.cipher(), segments.align_bytes(), cut);
            if with_deadline(segments.timer(), Box::pin(comparison)).await == Some(Comparison::Agrees) {
                compared = compared.with(ReplicaSet::single(at));
            }
        }
        let committed = coordinator.commit_cut(segments.lane(), cut, unseen, compared).await;
        committed.map_err(|error| RecoverError::Commit(error.to_string()))
    }
}

/// The result of comparing a store with a [`Cut`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// No readable record proves a divergence.
    Agrees,
    /// None has been found, but a chunk was unreachable.
    Interrupted,
    Diverges,
}

/// Returns true if a record on `store` proves that the first record beyond `cut` was acknowledged. A record proves
/// nothing about those that were in flight with it. Reads only, and needs no epoch.
///
/// `key` is that of an encrypted lane, and `align_bytes` its alignment. Unreadable records prove nothing.
pub async fn has_diverged<E: Env, C: Chunks>(
    env: &E,
    store: &C,
    lane: LaneId,
    key: Option<XtsKey>,
    align_bytes: u32,
    cut: Cut,
) -> bool {
    let Ok(cipher) = LaneCipher::of(env, lane, key) else { return false };
    compare(store, lane, &cipher, align_bytes, cut).await == Comparison::Diverges
}

/// Searches `store` for the proof of [`has_diverged`]. Skips draining holders, which always compare their own chunks.
async fn compare<C: Chunks>(
    store: &C,
    lane: LaneId,
    cipher: &LaneCipher,
    align_bytes: u32,
    cut: Cut,
) -> Comparison {
    let mut is_candidate = |stat: &ChunkStat| {
        stat.id.kind == SegmentKind::Log && stat.epoch < cut.epoch && !store.is_draining(stat.id)
    };
    let mut result = Comparison::Agrees;
    for stat @ ChunkStat { id, .. } in
        select_chunks_from(store, lane, cut.segment.0, SLICE_ITEMS, &mut is_candidate).await
    {
        let Some(chunk) = store.open(id) else {
            result = Comparison::Interrupted;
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
            align_shift: align_bytes.trailing_zeros() as u8,
            planted: Planted::default(),
        };
        let mut scan = Scan::new(Replicas::from_iter([Replica { replica_index: 0, chunk }]), cipher, true);
        let mut is_proven = false;
        scan.run(&mut chain, |record, _| is_proven |= record.acknowledged_below() > cut.sequence).await;
        if is_proven {
            return Comparison::Diverges;
        }
        if scan.is_interrupted() {
            result = Comparison::Interrupted;
        }
    }
    result
}
