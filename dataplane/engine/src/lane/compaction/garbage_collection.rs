//! Compaction (garbage collection): relocates the live data of victim segments, so that their chunks can be
//! freed.
//!
//! Maps do not change; the segment table records where a victim's data is now. Liveness is decided by one
//! version of the block's volume. The versions that reference an address form a contiguous range starting
//! with the first one after the block's birth, so if that version does not reference it, none does.
//!
//! Victims are chosen by reclaimable space and age, and relocated data is separated by its own age
//! ([`Streams`]). Hot and cold data thus end up in different segments: hot segments empty on their own, and
//! cold ones are rarely compacted again.
//!
//! A victim's chunks are deleted after the next checkpoint, which records the new locations.

use std::collections::BTreeMap;

use ashlar_codec::crc32c;
use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use super::{STREAMS_MAX, Streams};
use crate::chunks::Chunks;
use crate::format::batch::{ITEM_BYTES, Item, ItemKind};
use crate::format::translation::Run;
use crate::ids::{BLOCK_BYTES, Birth, GRANULE_BYTES, SegmentId, SegmentKind, SnapshotNumber};
use crate::lane::space::watermarks::{GARBAGE_SHARE_MIN, WHOLE};
use crate::lane::state::{LaneState, VolumeNumber};
use crate::lane::{Inner, LaneError};
use crate::map::{Address, Missing, Tree};

/// Lower bound on a round's victim limit when few slots are free.
const VICTIMS_MIN: usize = 2;

/// Segments scored between yields.
const SCORED_PER_YIELD: usize = 1024;

/// Number of runner-up segments cached for the following rounds.
const CANDIDATES_MAX: usize = 256;

/// Items processed between yields.
const ITEMS_PER_YIELD: usize = 32;

/// Write throttle steps per victim, of about equal cost: read, check liveness, verify, relocate.
const VICTIM_STEPS: usize = 4;

/// Write throttle steps for the checkpoint that ends a round.
const CHECKPOINT_STEPS: usize = 2;

/// Cache of the map versions consulted so far, so that their pages are read only once per victim.
pub(crate) type Versions = BTreeMap<(VolumeNumber, Option<SnapshotNumber>, usize), Tree>;

/// How a round chooses its victims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victims {
    /// By cost and benefit, among the segments with as much garbage as the watermarks require.
    Due,
    /// By cost and benefit, however much space is free.
    Best,
    /// Those that free space soonest, regardless of long-term write amplification.
    Emptiest,
    /// The members of stripes whose erasure code is not the lane's, however little garbage they have.
    Outdated,
}

/// The working state of a compaction round.
struct Relocation<C: Chunks> {
    streams: Streams<C>,
    /// Buffer for the contents of one victim, reused for the next.
    bytes: Vec<u8>,
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns true if a round that the watermarks call for would find a victim.
    pub(crate) async fn has_victims(&self) -> bool {
        let victims = self.choose_victims(Victims::Due).await;
        self.compactor.candidates.borrow_mut().extend(&victims);
        !victims.is_empty()
    }

    /// Runs one compaction round and returns true if it emptied a victim.
    pub(crate) async fn compact(&self, choice: Victims) -> Result<bool, LaneError> {
        assert!(!self.state().is_reclaiming_snapshots(), "compaction runs during snapshot reclamation");
        assert!(!self.state().is_checkpoint_running(), "compaction runs during a full checkpoint");
        let victims = self.choose_victims(choice).await;
        if victims.len() < self.config.victims_max && !self.is_low_on_space() {
            self.mark_stalled();
        }
        if victims.is_empty() {
            return Ok(false);
        }
        self.compactor.are_relocations_committed.set(false);
        let gain_bytes = |victim: &SegmentId| {
            let live_bytes = self.state().table.live_in(*victim).max(0) as u64 * GRANULE_BYTES as u64;
            u64::from(self.segments.segment_bytes()).saturating_sub(live_bytes)
        };
        if let Some(budget) = self.round_budget(victims.iter().map(gain_bytes).sum()) {
            self.throttle.begin(budget, victims.len() * VICTIM_STEPS + CHECKPOINT_STEPS);
        }
        let streams = self.compactor.streams.take();
        let mut relocation = Relocation { streams, bytes: Vec::new() };
        let moved = self.compact_all(&victims, &mut relocation).await;
        // Flush even after a victim failed part-way: a checkpoint assumes that all stream data is durable.
        let mut flushed = Ok(());
        for stream in relocation.streams.iter_mut().flatten() {
            flushed = flushed.and(self.finish_stream(stream).await);
        }
        *self.compactor.streams.borrow_mut() = relocation.streams;
        flushed.and(moved)
    }

    /// Seals the relocation targets that are open. The next round starts new ones.
    pub(crate) async fn seal_relocation_streams(&self) -> Result<(), LaneError> {
        for stream in self.compactor.streams.take().into_iter().flatten() {
            self.seal_stream(stream).await?;
        }
        Ok(())
    }

    async fn compact_all(
        &self,
        victims: &[SegmentId],
        relocation: &mut Relocation<C>,
    ) -> Result<bool, LaneError> {
        let mut moved = false;
        for (at, victim) in victims.iter().enumerate() {
            self.throttle.reach(at * VICTIM_STEPS);
            let reachable = self.segments.reachable_chunks(*victim);
            let live = match self.read_live(*victim, &mut relocation.bytes).await {
                // Unreadable data stays in place and pins its segment. Continue with the other victims.
                Err(error) if error.is_data_error() => {
                    self.compactor.exclude(*victim, reachable & self.segments.reachable_chunks(*victim));
                    continue;
                }
                live => live?,
            };
            // On failure, the relocations completed so far remain valid.
            self.relocate(*victim, &live, relocation).await?;
            moved = true;
        }
        Ok(moved)
    }

    /// Returns the number of free slots on the fullest store.
    fn free_slots(&self) -> u32 {
        self.segments.infos().map(|info| info.free).min().unwrap_or(0)
    }

    /// Returns the free bytes on the fullest store, excluding the slot that the log preallocates.
    pub(crate) fn free_bytes(&self) -> u64 {
        u64::from(self.free_slots().saturating_sub(1)) * u64::from(self.segments.segment_bytes())
    }

    /// Returns the segments to compact, best first. On a large store, tries the cached candidates before it
    /// scores all segments, because a recent good candidate is still a good one.
    async fn choose_victims(&self, choice: Victims) -> Vec<SegmentId> {
        if choice == Victims::Outdated {
            return self.with_whole_stripes(self.outdated_victims(), self.victims_per_round());
        }
        let is_large = self.segments.slots() as usize > SCORED_PER_YIELD;
        let known = self.compactor.candidates.take();
        if choice != Victims::Emptiest && known.len() >= 2 * self.config.victims_max {
            let victims = self.best_of(known, choice, is_large).await;
            if !victims.is_empty() {
                return victims;
            }
        }
        let all = self.state().table.all().map(|(id, _)| id).collect();
        self.best_of(all, choice, is_large).await
    }

    /// Returns the best of `segments`, as many as one round compacts. With `cache_candidates`, caches the
    /// runners-up.
    async fn best_of(
        &self,
        segments: Vec<SegmentId>,
        choice: Victims,
        cache_candidates: bool,
    ) -> Vec<SegmentId> {
        let mut scored = Vec::new();
        for group in segments.chunks(SCORED_PER_YIELD) {
            self.score_victims(group, choice, &mut scored);
            if segments.len() > SCORED_PER_YIELD {
                yield_now().await;
            }
        }
        scored.sort_unstable_by(|one, other| other.0.total_cmp(&one.0).then(one.1.cmp(&other.1)));
        let mut best = scored.into_iter().map(|(_, id)| id);
        let victims = self.with_whole_stripes(best.by_ref(), self.victims_per_round());
        if cache_candidates {
            self.compactor.candidates.replace(best.take(CANDIDATES_MAX).collect());
        }
        victims
    }

    /// Returns the number of victims of a round. Space is freed only at its end, so it is short when few slots are
    /// free.
    fn victims_per_round(&self) -> usize {
        self.config.victims_max.min(VICTIMS_MIN.max(self.free_slots() as usize))
    }

    /// Appends each of `segments` that can be compacted to `scored`, with its score; higher is better. For
    /// [`Victims::Emptiest`], the score is the negated number of granules that the live data would occupy after
    /// relocation.
    pub(crate) fn score_victims(
        &self,
        segments: &[SegmentId],
        choice: Victims,
        scored: &mut Vec<(f64, SegmentId)>,
    ) {
        let share_min =
            if choice == Victims::Due { self.garbage_share_min() } else { Some(GARBAGE_SHARE_MIN) };
        let Some(share_min) = share_min else { return };
        let state = self.state();
        let position = self.log().position().segment;
        let pages = self.checkpointer.page_stream().map(|stream| stream.segment);
        let capacity = i64::from(self.segments.segment_bytes()) / GRANULE_BYTES as i64;
        for id in segments.iter().copied() {
            let Some(segment) = state.table.get(id) else { continue };
            let replayed = segment.kind == SegmentKind::Log && id >= position;
            if segment.sealed.is_none() || !state.table.has_chunks(id) || replayed || pages == Some(id) {
                continue;
            }
            let live = match self.segments.stripes().of(id) {
                Some((stripe, _)) => self.live_per_victim(&state, &stripe),
                None => {
                    (!self.compactor.is_excluded(id, &self.segments)).then(|| state.table.live_in(id).max(0))
                }
            };
            let Some(live) = live.and_then(|live| self.size_as_victim(live, Some(share_min))) else {
                continue;
            };
            let age = self.segments.next_number() - id.0;
            let score =
                if choice == Victims::Emptiest { -(live as f64) } else { cost_benefit(live, capacity, age) };
            scored.push((score, id));
        }
    }

    /// Returns the granules that `live` ones take after relocation, including batch headers and items. Returns `None`
    /// if a segment with them has less garbage than `share_min`, or than any victim must have.
    pub(crate) fn size_as_victim(&self, live: i64, share_min: Option<u32>) -> Option<i64> {
        let capacity = i64::from(self.segments.segment_bytes()) / GRANULE_BYTES as i64;
        let (batch, payload) = self.batch_capacity();
        let size = (live * batch / payload).min(capacity);
        let share_min = share_min.unwrap_or(GARBAGE_SHARE_MIN);
        ((capacity - size) * i64::from(WHOLE) >= capacity * i64::from(share_min)).then_some(size)
    }

    /// Returns the size of a relocation batch and the size of its block payload, both in bytes.
    fn batch_capacity(&self) -> (i64, i64) {
        let blocks = (self.config.batch_bytes - self.align_bytes) / (BLOCK_BYTES + ITEM_BYTES);
        (self.config.batch_bytes as i64, (blocks.max(1) * BLOCK_BYTES) as i64)
    }

    /// Returns the index of the stream for `item`. The older the data, the longer it is likely to stay live.
    fn stream_for(&self, item: &Item) -> usize {
        let slots = self.segments.slots();
        let streams = (slots / self.config.slots_per_stream.max(1)) as usize;
        let age = self.segments.next_number() - item.address.segment.0;
        let by_age = usize::from(age > slots / 2) + usize::from(age > slots * 2);
        by_age.min(streams).min(STREAMS_MAX - 1)
    }

    /// Reads `victim` into `bytes` and returns its live items, with checksums verified. Skips the read if the
    /// segment has no live data.
    async fn read_live(&self, victim: SegmentId, bytes: &mut Vec<u8>) -> Result<Vec<Item>, LaneError> {
        if self.state().table.live_in(victim) == 0 {
            return Ok(Vec::new());
        }
        if self.state().table.is_unindexed(victim) {
            // Without the index, its live blocks would pass for dead.
            return Err(LaneError::Corrupt(format!(
                "the relocation index of segment {} is not loaded",
                victim.0
            )));
        }
        self.read_segment(victim, bytes).await?;
        self.throttle.step();
        let items = self.parse_items(victim, bytes)?;
        let live = self.live_items(victim, &items).await?;
        self.throttle.step();
        self.verify_live_items(victim, &live, bytes).await?;
        self.throttle.step();
        Ok(live)
    }

    /// Relocates `live`, which must be all live items of `victim`, and queues the victim for deletion.
    async fn relocate(
        &self,
        victim: SegmentId,
        live: &[Item],
        relocation: &mut Relocation<C>,
    ) -> Result<(), LaneError> {
        let Relocation { streams, bytes } = relocation;
        let mut moves: BTreeMap<SegmentId, Vec<Run>> = BTreeMap::new();
        for (at, item) in live.iter().enumerate() {
            if at % ITEMS_PER_YIELD == 0 {
                self.throttle.within_step(at, live.len());
                yield_now().await;
            }
            let start = item.position as usize * GRANULE_BYTES;
            let stored = &bytes[start..start + usize::from(item.granules) * GRANULE_BYTES];
            let stream = &mut streams[self.stream_for(item)];
            if stream.is_none() {
                *stream = Some(self.open_stream(SegmentKind::Relocated).await?);
            }
            let to = self.push_item(stream.as_mut().expect("the stream is open"), *item, stored).await?;
            let (from, granules) = (item.address.position, u32::from(item.granules));
            let run = Run { from, granules, target: to.segment, to: to.position };
            moves.entry(item.address.segment).or_default().push(run);
        }
        for stream in streams.iter_mut().flatten() {
            self.finish_stream(stream).await?;
        }
        let relocated = !self.state().table.sources(victim).is_empty();
        self.activity.update(|activity| {
            activity.relocated += live.len() as u64;
            activity.victims += u64::from(!live.is_empty());
            activity.empty_victims += u64::from(live.is_empty());
            activity.relocated_again += u64::from(relocated && !live.is_empty());
        });
        self.state().record_relocation(victim, moves);
        if self.config.planted.delete_early() {
            self.state().dead.retain(|segment| *segment != victim);
            self.segments.delete(victim, self.epoch).await?;
        }
        yield_now().await;
        Ok(())
    }

    /// Verifies the checksums of the items `live` of `victim`. Runs before any of them is relocated.
    async fn verify_live_items(
        &self,
        victim: SegmentId,
        live: &[Item],
        bytes: &[u8],
    ) -> Result<(), LaneError> {
        for (at, item) in live.iter().enumerate() {
            if at % ITEMS_PER_YIELD == 0 {
                self.throttle.within_step(at, live.len());
                yield_now().await;
            }
            let start = item.position as usize * GRANULE_BYTES;
            let stored = bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES);
            if stored.is_none_or(|stored| crc32c(stored) != item.crc) {
                return Err(LaneError::Corrupt(format!(
                    "segment {} at byte {start}, block {} of volume {}: checksum mismatch",
                    victim.0, item.block, item.volume
                )));
            }
        }
        Ok(())
    }

    /// Returns the `items` of `victim` that some version still references.
    async fn live_items(&self, victim: SegmentId, items: &[Item]) -> Result<Vec<Item>, LaneError> {
        let mut live = Vec::new();
        let mut versions = Versions::new();
        for (at, group) in items.chunks(ITEMS_PER_YIELD).enumerate() {
            self.throttle.within_step(at * ITEMS_PER_YIELD, items.len());
            let uncertain: Vec<_> = {
                let state = self.state();
                group.iter().filter(|item| !state.is_dead(victim, item)).collect()
            };
            for item in uncertain {
                live.extend(self.live_item(victim, item, &mut versions).await?);
            }
            yield_now().await;
        }
        Ok(live)
    }

    /// Returns `item`, which is stored in `segment`, with the address by which a version references it, or
    /// `None` if it is dead.
    pub(crate) async fn live_item(
        &self,
        segment: SegmentId,
        item: &Item,
        versions: &mut Versions,
    ) -> Result<Option<Item>, LaneError> {
        let here = Address { segment, position: item.position };
        // An aborted relocation leaves stale duplicates of data that is stored elsewhere.
        let has_chunks = self.state().table.resolve(item.address) == Some(here);
        if has_chunks && self.is_live(item, versions).await? {
            return Ok(Some(*item));
        }
        let is_addressed_directly =
            self.state().table.get(segment).is_some_and(|segment| segment.live.now() > 0);
        if item.address == here || !is_addressed_directly {
            return Ok(None);
        }
        let readdressed = Item { address: here, ..*item };
        Ok(self.is_live(&readdressed, versions).await?.then_some(readdressed))
    }

    /// Returns true if a version or a reflink still references `item`.
    async fn is_live(&self, item: &Item, versions: &mut Versions) -> Result<bool, LaneError> {
        loop {
            let generation = self.state().generation;
            if self.is_referenced(item, versions).await? {
                return Ok(true);
            }
            if self.state().table.reflinks.has_reflinks(item.address)
                && !self.config.planted.ignore_reflinks()
            {
                self.activity.update(|activity| activity.relocated_for_reflinks += 1);
                return Ok(true);
            }
            // Retry if, during a page read, a snapshot may have captured the item before the volume overwrote
            // it.
            if self.state().generation == generation {
                return Ok(false);
            }
        }
    }

    /// Returns true if one of the versions that exist at the time of the call references `item`.
    async fn is_referenced(&self, item: &Item, versions: &mut Versions) -> Result<bool, LaneError> {
        let candidates = self.state().candidates(item, self.config.planted.ignore_snapshots());
        for candidate in candidates {
            match candidate {
                Candidate::Head => loop {
                    let found = {
                        let state = self.state();
                        let Some(volume) = state.volumes.get(&item.volume) else { break };
                        references(&volume.tree, item)
                    };
                    match found {
                        Ok(true) => return Ok(true),
                        Ok(false) => break,
                        Err(missing) => self.load_page(item.volume, missing).await?,
                    }
                },
                Candidate::Version(key, tree) => {
                    let mut tree = versions.remove(&key).unwrap_or(tree);
                    let found = loop {
                        match references(&tree, item) {
                            Ok(found) => break found,
                            Err(missing) => self.load_version(item.volume, &mut tree, missing).await?,
                        }
                    };
                    versions.insert(key, tree);
                    if found {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }
}

/// Returns the cost-benefit score of compacting a segment that is `age` segments old: space reclaimed per
/// byte read and written, weighted towards cold data. The weight is the square root of the age; with the age
/// itself (as in Rosenblum and Ousterhout's LFS), old segments with little garbage are compacted too early.
fn cost_benefit(live: i64, capacity: i64, age: u32) -> f64 {
    let used = live as f64 / capacity as f64;
    (1.0 - used) / (1.0 + used) * f64::from(age).sqrt()
}

/// A version that could reference an item.
enum Candidate {
    /// The current version of the volume.
    Head,
    /// A version in a snapshot or awaiting reclamation, with its key in [`Versions`].
    Version((VolumeNumber, Option<SnapshotNumber>, usize), Tree),
}

/// Returns true if `tree` references `item` at the item's address.
fn references(tree: &Tree, item: &Item) -> Result<bool, Missing> {
    let found = match item.kind {
        ItemKind::Block => {
            if item.block >= tree.shape().span(tree.level()) {
                return Ok(false);
            }
            tree.find(item.block)?
        }
        ItemKind::Page(level) => tree.page_at(u32::from(level), item.block)?,
    };
    Ok(!found.is_empty() && found.address() == item.address)
}

impl LaneState {
    /// Returns true if a single in-memory lookup proves that `item`, stored in `segment`, is dead. This fast
    /// path covers most overwritten blocks.
    fn is_dead(&self, segment: SegmentId, item: &Item) -> bool {
        let here = Address { segment, position: item.position };
        let is_head_only = matches!(item.kind, ItemKind::Block)
            && self.deletions.versions().next().is_none()
            && self.snapshots.range(item.birth.first_snapshot()..).next().is_none()
            && ![item.address, here].into_iter().any(|address| self.table.reflinks.has_reflinks(address));
        let Some(volume) = self.volumes.get(&item.volume).filter(|_| is_head_only) else { return false };
        if item.block >= volume.tree.shape().span(volume.tree.level()) {
            return true;
        }
        volume.tree.find(item.block).is_ok_and(|found| {
            found.is_empty() || (found.address() != item.address && found.address() != here)
        })
    }

    /// Returns the versions that decide whether `item` is live: if none of them references it, no version
    /// does. Versions discarded by a restore are always included, because they branch off the snapshot chain
    /// and later snapshots say nothing about them.
    fn candidates(&self, item: &Item, ignore_snapshots: bool) -> Vec<Candidate> {
        let volume = item.volume;
        let first_from = |birth: Birth| {
            let mut later = self.snapshots.range(birth.first_snapshot()..).filter(|_| !ignore_snapshots);
            let member = later.find_map(|(number, member)| Some((*number, member.volumes.get(&volume)?)));
            member.map_or(Candidate::Head, |(number, member)| {
                Candidate::Version((volume, Some(number), 0), member.tree.clone())
            })
        };
        let mut all = vec![first_from(item.birth)];
        let discarded = self.deletions.versions().enumerate().filter(|(_, (of, _))| *of == volume);
        let discarded = discarded.map(|(at, (_, tree))| Candidate::Version((volume, None, at), tree.clone()));
        all.extend(discarded);
        all
    }
}
