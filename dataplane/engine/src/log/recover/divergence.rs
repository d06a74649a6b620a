//! Detects that a recovery has ended the log on a replica that was rolled back.
//!
//! Such a replica looks like one whose node has crashed. Only another replica can show that later records were
//! acknowledged, so a recovery that sees no other one leaves a [`Cut`] for them.

use ashlar_env::Env;

use super::scan::{Chain, Scan};
use super::walk::WalkedSegment;
use super::{RecoverError, Recovery};
use crate::chunks::Chunks;
use crate::chunks::{ChunkStat, select_chunks};
use crate::encryption::{LaneCipher, XtsKey};
use crate::format::applied::Position;
use crate::ids::{LaneId, SegmentKind};
use crate::log::{Cut, Planted};
use crate::segment::{Replica, Replicas};
use crate::slices::SLICE_ITEMS;

impl<C: Chunks> Recovery<'_, C> {
    /// Commits a cut if the `end` of the log rests on one replica, although the last segment has others.
    pub async fn commit_cut(&self, walked: &[WalkedSegment], end: &Position) -> Result<(), RecoverError> {
        let last = walked.last().expect("the walk has at least one segment");
        let seen = self.segments.replica_set(last.segment);
        let unseen = last.members.without(seen);
        if last.is_sealed || seen.len() > 1 || unseen.is_empty() {
            return Ok(());
        }
        let cut = Cut { epoch: self.epoch, segment: last.segment, length: last.end, sequence: end.sequence };
        let committed = self.coordinator.commit_cut(self.segments.lane(), cut, unseen).await;
        committed.map_err(|error| RecoverError::Commit(error.to_string()))
    }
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
    let is_candidate = |stat: &ChunkStat| {
        stat.id.kind == SegmentKind::Log && stat.id.segment >= cut.segment && stat.epoch < cut.epoch
    };
    for stat @ ChunkStat { id, .. } in select_chunks(store, lane, SLICE_ITEMS, is_candidate).await {
        let Some(chunk) = store.open(id) else { continue };
        let limit = stat.sealed.map_or(store.info().chunk_bytes, |seal| seal.length);
        let mut chain = Chain {
            lane,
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
        let mut scan = Scan::new(Replicas::from_iter([Replica { replica_index: 0, chunk }]), &cipher, true);
        let mut is_proven = false;
        scan.run(&mut chain, |record, _| is_proven |= record.acknowledged_below() > cut.sequence).await;
        if is_proven {
            return true;
        }
    }
    false
}
