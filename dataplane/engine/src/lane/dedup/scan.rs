//! Background deduplication: offers private blocks to the store, and replaces the duplicates by references.
//!
//! A replacement is logged like a write of the same contents. The blocks of snapshots are offered but not
//! replaced, because a snapshot's map never changes.

use std::ops::ControlFlow;
use std::time::Duration;

use ashlar_env::disk::Disk;
use ashlar_env::{Buf, Env};

use crate::chunks::Chunks;
use crate::dedup::message::{Cursor, INSERT_BLOCKS_MAX, Offered, Reply, Request, Verdict};
use crate::dedup::{CallError, fingerprints_of};
use crate::format::control::{Control, StoreReference};
use crate::ids::{BLOCK_BYTES, Birth, SegmentId};
use crate::lane::LaneError;
use crate::lane::compression::is_zero;
use crate::lane::dedup::DedupService;
use crate::lane::fetch::Form;
use crate::lane::maps::diff::Visit;
use crate::lane::state::VolumeNumber;
use crate::map::{Entry, Tree};

/// A step ends with the leaf at which it has selected this many blocks, or visited this many leaves.
const STEP_BLOCKS: usize = 512;
const STEP_LEAVES: usize = 64;

/// How long an offer or an insertion may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// A block of a volume, and its entry when it was selected.
type Selected = (u64, Entry);

impl<E: Env, C: Chunks, D: Disk> DedupService<E, C, D> {
    /// Deduplicates the next private blocks at or after `from` whose segments are selected.
    pub(crate) async fn scan(
        &self,
        from: Cursor,
        is_selected: impl Fn(SegmentId) -> bool,
    ) -> Result<Reply, CallError> {
        let next = {
            let state = self.base.state();
            let mut thin = state.volumes().range(from.0..).filter(|(_, volume)| volume.thick.is_none());
            thin.next().map(|(number, volume)| (*number, volume.tree.clone()))
        };
        let Some((volume, tree)) = next else { return Ok(Reply::Scanned { next: None, replaced: 0 }) };
        let mut selected = Vec::new();
        let mut leaves = 0;
        let mut visit = |visited: Visit<'_>| {
            let Visit::Leaf { first, this, .. } = visited else { return ControlFlow::Continue(()) };
            let is_wanted = |(_, entry): &Selected| entry.is_local() && is_selected(entry.address().segment);
            selected.extend((first..).zip(this.iter().copied()).filter(is_wanted));
            leaves += 1;
            let is_done = selected.len() >= STEP_BLOCKS || leaves >= STEP_LEAVES;
            if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let first = if volume == from.0 { from.1 } else { 0 };
        let empty = Tree::at_level(tree.shape(), 0, Entry::EMPTY);
        let end = self.maps.walk_from(first, volume, &tree, &empty, Birth::NONE, &mut visit).await;
        drop(tree);
        // An unreadable page is skipped. The operations that need it report the error.
        let end = end.unwrap_or_else(|unreadable| Some(unreadable.end)).filter(|end| *end < u64::MAX);
        let mut replaced = 0;
        for batch in selected.chunks(INSERT_BLOCKS_MAX) {
            replaced += self.deduplicate(volume, batch).await?;
        }
        Ok(Reply::Scanned { next: Some(end.map_or((volume + 1, 0), |end| (volume, end))), replaced })
    }

    /// Offers the blocks of `batch`, and returns how many of them references have replaced.
    async fn deduplicate(&self, volume: VolumeNumber, batch: &[Selected]) -> Result<u32, CallError> {
        let (caller, store) = self.dedup.sharing_store().ok_or(CallError::Unavailable)?;
        let entries: Vec<Entry> = batch.iter().map(|(_, entry)| *entry).collect();
        // The blocks may have been overwritten and freed since they were selected.
        let Some(data) = self.fetcher.read_entries(&entries, Form::Plain).await else { return Ok(0) };
        let fingerprints = fingerprints_of(store, &data).await;
        let floor = self.base.state().snapshot_floor(volume);
        let bytes_of = |at: usize| &data[at * BLOCK_BYTES..][..BLOCK_BYTES];
        // The store would make a hole of a zero block, and could then never tell that it is unreferenced.
        let nonzero: Vec<usize> = (0..batch.len()).filter(|at| !is_zero(bytes_of(*at))).collect();
        let is_replaceable = |at: usize| entries[at].birth() > floor;
        let offered = |&at: &usize| Offered {
            fingerprint: fingerprints[at],
            address: entries[at].address(),
            is_replaceable: is_replaceable(at),
        };
        let ask =
            async |request, asked: &[usize]| match caller.call_once(store, &request, CALL_TIMEOUT).await? {
                Reply::Verdicts(verdicts) => Ok(asked.iter().copied().zip(verdicts).collect::<Vec<_>>()),
                _ => Err(CallError::invalid()),
            };

        let _grant = self.dedup.begin_grant();
        let lane = self.base.id.key;
        let mut verdicts =
            ask(Request::Offer { lane, blocks: nonzero.iter().map(offered).collect() }, &nonzero).await?;
        verdicts.retain(|(at, _)| is_replaceable(*at));
        let duplicates = verdicts.extract_if(.., |(_, verdict)| *verdict == Verdict::Duplicate);
        let duplicates: Vec<usize> = duplicates.map(|(at, _)| at).collect();
        if !duplicates.is_empty() {
            let blocks: Vec<&[u8]> = duplicates.iter().map(|at| bytes_of(*at)).collect();
            verdicts.extend(
                ask(Request::Insert { lane, data: Buf::from_heap(blocks.concat().into()) }, &duplicates)
                    .await?,
            );
            verdicts.sort_unstable_by_key(|(at, _)| *at);
        }
        let replacement = |(at, verdict): (usize, Verdict)| {
            let Verdict::Stored(store_block) = verdict else { return None };
            Some((
                entries[at],
                StoreReference {
                    block: batch[at].0,
                    store_block,
                    checksum: self.base.checksum_seed().checksum(bytes_of(at)),
                },
            ))
        };
        let replacements: Vec<_> = verdicts.into_iter().filter_map(replacement).collect();
        drop(data);
        let Some(((_, first), (_, last))) = replacements.first().zip(replacements.last()) else {
            return Ok(0);
        };
        let guard = self.range_locks.lock(volume, (first.block, last.block + 1), true).await;
        let replaced = self.replace_locked(volume, &replacements).await;
        Ok(guard.end(replaced)?)
    }

    /// Logs the references of `replacements` whose blocks still have the given entries, and returns their number.
    /// The caller must hold an exclusive range lock.
    async fn replace_locked(
        &self,
        volume: VolumeNumber,
        replacements: &[(Entry, StoreReference)],
    ) -> Result<u32, LaneError> {
        let _admitted = self.appender.admit_write().await?;
        let mut unchanged = Vec::new();
        for (entry, reference) in replacements {
            match self.maps.lookup(volume, reference.block, 1).await {
                Ok(now) if now[0] == *entry || self.base.config.planted.replace_blindly() => {
                    unchanged.push(*reference)
                }
                Ok(_) | Err(LaneError::NoVolume | LaneError::OutOfRange) => {}
                Err(error) => return Err(error),
            }
        }
        let count = unchanged.len() as u32;
        if count > 0 {
            self.appender
                .log_control_locked(Control::Deduplicate { volume, references: unchanged.into() })
                .await?;
        }
        Ok(count)
    }
}
