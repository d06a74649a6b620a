//! Compaction (garbage collection): relocates the live data of victim segments, so that their chunks can be
//! freed.
//!
//! Maps do not change; the segment table records where a victim's data is now. [`crate::lane::maps`] decides
//! which of its items are live.
//!
//! Victims are chosen by reclaimable space and age, and relocated data is separated by its own age
//! ([`Streams`]). Hot and cold data thus end up in different segments: hot segments empty on their own, and
//! cold ones are rarely compacted again.
//!
//! A victim's chunks are deleted after the next checkpoint, which records the new locations.

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;
use futures_lite::future::zip;

use crate::chunks::Chunks;
use crate::format::batch::Item;
use crate::format::translation::Run;
use crate::ids::{GRANULE_BYTES, SegmentId, SegmentKind};
use crate::lane::base::Base;
use crate::lane::batch_stream::BatchWriter;
use crate::lane::compaction::victims::{VictimSelector, Victims};
use crate::lane::config::RELOCATION_STREAMS_MAX;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::findings::Findings;
use crate::lane::maps::Maps;
use crate::lane::maps::liveness::Versions;
use crate::lane::pools::Pools;
use crate::lane::relocations::{Relocations, Streams};
use crate::lane::segment_reader::SegmentReader;
use crate::lane::space::budget::Budget;
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::space::write_throttle::{Work, WriteThrottle};
use crate::lane::{LaneError, RebuildBudget};
use crate::protocol::GONE;
use crate::stripe::ShardRef;

/// Items processed between yields.
const ITEMS_PER_YIELD: usize = 32;

/// Write throttle steps, of about equal cost, for reading and verifying a victim, for finding its live items, and for
/// relocating them.
const READ_STEPS: usize = 2;
const LIVENESS_STEPS: usize = 1;
const RELOCATION_STEPS: usize = 2;
const VICTIM_STEPS: usize = READ_STEPS + LIVENESS_STEPS + RELOCATION_STEPS;

/// Write throttle steps for the checkpoint that ends a round.
const CHECKPOINT_STEPS: usize = 2;

/// A victim that has been read.
struct Victim {
    segment: SegmentId,
    bytes: Vec<u8>,
    /// All of its live items, in storage order. Their checksums have been verified.
    live: Vec<Item>,
}

/// Whether the checksums of the items of a segment have been verified while it was read.
#[derive(PartialEq, Eq)]
enum Checksums {
    Verified,
    Unverified,
}

/// Relocates the live data of victim segments.
pub(crate) struct Compactor<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    throttle: Rc<WriteThrottle>,
    budget: Rc<Budget<E, C>>,
    findings: Rc<Findings<E, C>>,
    space: Rc<FreeSpace<E, C>>,
    maps: Rc<Maps<E, C>>,
    segment_reader: Rc<SegmentReader<E, C>>,
    batches: Rc<BatchWriter<E, C>>,
    relocations: Rc<Relocations<E, C>>,
    shards: Rc<ShardRepair<E, C>>,
    victims: Rc<VictimSelector<E, C>>,
}

impl<E: Env, C: Chunks> Compactor<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        throttle: &Rc<WriteThrottle>,
        budget: &Rc<Budget<E, C>>,
        findings: &Rc<Findings<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        maps: &Rc<Maps<E, C>>,
        segment_reader: &Rc<SegmentReader<E, C>>,
        batches: &Rc<BatchWriter<E, C>>,
        relocations: &Rc<Relocations<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
        victims: &Rc<VictimSelector<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            throttle: Rc::clone(throttle),
            budget: Rc::clone(budget),
            findings: Rc::clone(findings),
            space: Rc::clone(space),
            maps: Rc::clone(maps),
            segment_reader: Rc::clone(segment_reader),
            batches: Rc::clone(batches),
            relocations: Rc::clone(relocations),
            shards: Rc::clone(shards),
            victims: Rc::clone(victims),
        }
    }

    /// Runs one compaction round and returns true if it emptied a victim.
    pub(crate) async fn compact(&self, choice: Victims) -> Result<bool, LaneError> {
        assert!(!self.base.state().is_reclaiming_snapshots(), "compaction runs during snapshot reclamation");
        assert!(!self.base.state().is_checkpoint_running(), "compaction runs during a full checkpoint");
        let victims = self.victims.choose_victims(choice).await;
        if victims.len() < self.victims.victims_per_round() && !self.space.is_low_on_space() {
            self.space.mark_stalled();
        }
        if victims.is_empty() {
            return Ok(false);
        }
        let gain_bytes = |victim: &SegmentId| {
            let live_bytes = self.base.state().table().live_in(*victim).max(0) as u64 * GRANULE_BYTES as u64;
            u64::from(self.base.segments.segment_bytes()).saturating_sub(live_bytes)
        };
        if let Some(budget) = self.space.round_budget(victims.iter().map(gain_bytes).sum()) {
            self.throttle.begin(budget, victims.len() * VICTIM_STEPS + CHECKPOINT_STEPS);
        }
        let mut streams = self.relocations.begin_round();
        let moved = self.compact_all(&victims, &mut streams).await;
        // Flush even after a victim failed part-way: a checkpoint assumes that all stream data is durable.
        let mut flushed = Ok(());
        for stream in streams.iter_mut().flatten() {
            flushed = flushed.and(self.batches.finish_stream(stream).await);
        }
        self.relocations.end_round(streams);
        flushed.and(moved)
    }

    /// Returns true if it emptied a victim. On failure, the relocations completed so far remain valid.
    async fn compact_all(&self, victims: &[SegmentId], streams: &mut Streams<C>) -> Result<bool, LaneError> {
        // The buffers are reused, because a segment is large and fresh memory is expensive.
        let mut victims = victims.iter().copied();
        let mut spare = Vec::new();
        let mut next = self.read_next(&mut victims, Vec::new()).await?;
        let moved = next.is_some();
        while let Some(victim) = next {
            if self.throttle.has_delayed() {
                // Reading occupies this node, and relocating mostly the other replicas. While hosts wait for compaction, doing
                // both at once is worth the memory of a second victim. Relocating one victim changes no item of another.
                let reading = self.read_next(&mut victims, spare);
                let (relocated, read) = zip(self.relocate(&victim, streams), reading).await;
                (next, spare) = (relocated.and(read)?, victim.bytes);
            } else {
                self.relocate(&victim, streams).await?;
                next = self.read_next(&mut victims, victim.bytes).await?;
            }
        }
        Ok(moved)
    }

    /// Reads the first of `victims` that is readable, into the memory of `bytes`.
    async fn read_next(
        &self,
        victims: &mut impl Iterator<Item = SegmentId>,
        mut bytes: Vec<u8>,
    ) -> Result<Option<Victim>, LaneError> {
        for segment in victims {
            let reachable = self.base.segments.reachable_chunks(segment);
            match self.read_live(segment, &mut bytes).await {
                // Unreadable data stays in place and pins its segment. Continue with the other victims.
                Err(error) if error.is_data_error() || error == GONE.into() => {
                    self.findings.exclude(segment, reachable & self.base.segments.reachable_chunks(segment));
                    drop(self.throttle.work(RELOCATION_STEPS));
                }
                live => return Ok(Some(Victim { segment, live: live?, bytes })),
            }
        }
        Ok(None)
    }

    /// Returns the age class of `item` on stores of `slots`. The older the data, the longer it is likely to stay live.
    fn age_class(&self, item: &Item, slots: u32) -> usize {
        let streams = (slots / self.base.config.slots_per_stream.max(1)) as usize;
        let age = self.base.segments.next_number() - item.address.segment.0;
        let by_age = usize::from(age > u64::from(slots) / 2) + usize::from(age > u64::from(slots) * 2);
        by_age.min(streams).min(RELOCATION_STREAMS_MAX - 1)
    }

    /// Returns the index of the stream among `open` for the age class `wanted`.
    fn stream_for(&self, wanted: usize, open: &Streams<C>) -> usize {
        // A stream stays open after the round. With one stream, a round frees at least as many slots as it takes. Each further
        // stream could keep a slot of the reserve for good, and all lanes of a device share that reserve.
        if open[wanted].is_none() && self.space.free_bytes() == 0 {
            return open.iter().position(Option::is_some).unwrap_or(wanted);
        }
        wanted
    }

    /// Reads `victim` into `bytes` and returns its live items, with checksums verified. Skips the read if the
    /// segment has no live data.
    async fn read_live(&self, victim: SegmentId, bytes: &mut Vec<u8>) -> Result<Vec<Item>, LaneError> {
        let reading = self.throttle.work(READ_STEPS);
        let liveness = self.throttle.work(LIVENESS_STEPS);
        if self.base.state().table().live_in(victim) == 0 {
            return Ok(Vec::new());
        }
        let checksums = self.read_segment(victim, bytes, &reading).await?;
        let items = self.segment_reader.parse_items(victim, bytes)?;
        let live = self.live_items(victim, &items, liveness).await?;
        if checksums == Checksums::Unverified {
            self.verify_live_items(victim, &live, bytes, &reading).await?;
        }
        Ok(live)
    }

    /// Relocates the live items of a victim, and queues the victim for deletion.
    async fn relocate(&self, victim: &Victim, streams: &mut Streams<C>) -> Result<(), LaneError> {
        let (Victim { segment: victim, bytes, live }, work) = (victim, self.throttle.work(RELOCATION_STEPS));
        // The state of all stores takes longer to collect than an item takes to copy, so it is not asked for each item.
        let victim = *victim;
        let slots = self.base.segments.slots();
        let mut stream_of_class = [None; RELOCATION_STREAMS_MAX];
        let mut moves: BTreeMap<SegmentId, Vec<Run>> = BTreeMap::new();
        for (at, item) in live.iter().enumerate() {
            if at % ITEMS_PER_YIELD == 0 {
                work.reach(at, live.len());
                yield_now().await;
            }
            let start = item.position as usize * GRANULE_BYTES;
            let stored = &bytes[start..start + usize::from(item.granules) * GRANULE_BYTES];
            let class = self.age_class(item, slots);
            let stream =
                &mut streams[*stream_of_class[class].get_or_insert_with(|| self.stream_for(class, streams))];
            if stream.is_none() {
                *stream = Some(self.batches.open_stream(SegmentKind::Relocated).await?);
            }
            let stream = stream.as_mut().expect("the stream is open");
            let to = self.batches.push_relocated(stream, victim, *item, stored).await?;
            let (from, granules) = (item.address.position, u32::from(item.granules));
            let run = Run { from, granules, target: to.segment, to: to.position };
            moves.entry(item.address.segment).or_default().push(run);
        }
        // Reads follow the table as soon as it changes, so the data must be at its new location first.
        for stream in streams.iter_mut().flatten() {
            self.batches.finish_stream(stream).await?;
        }
        let relocated = !self.base.state().table().sources(victim).is_empty();
        self.base.activity.update(|activity| {
            activity.relocated += live.len() as u64;
            activity.victims += u64::from(!live.is_empty());
            activity.empty_victims += u64::from(live.is_empty());
            activity.relocated_again += u64::from(relocated && !live.is_empty());
        });
        self.base.state_mut().record_relocation(victim, moves);
        self.budget.limit_translations();
        if self.base.config.planted.delete_early() {
            self.base.state_mut().forget_dead_segment(victim);
            self.base.segments.delete(victim, self.base.epoch).await?;
        }
        yield_now().await;
        Ok(())
    }

    /// Verifies the checksums of the items `live` of `victim`. That is the second half of `reading`.
    async fn verify_live_items(
        &self,
        victim: SegmentId,
        live: &[Item],
        bytes: &[u8],
        reading: &Work<'_>,
    ) -> Result<(), LaneError> {
        for (at, item) in live.iter().enumerate() {
            if at % ITEMS_PER_YIELD == 0 {
                reading.reach(live.len() + at, 2 * live.len());
                yield_now().await;
            }
            let start = item.position as usize * GRANULE_BYTES;
            let stored = bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES);
            if stored.is_none_or(|stored| self.base.checksum_seed().checksum(stored) != item.checksum) {
                return Err(LaneError::Corrupt(format!(
                    "segment {} at byte {start}, block {} of volume {}: checksum mismatch",
                    victim.0, item.block, item.volume
                )));
            }
        }
        Ok(())
    }

    /// Returns the `items` of `victim` that some version still references, in storage order.
    async fn live_items(
        &self,
        victim: SegmentId,
        items: &[Item],
        work: Work<'_>,
    ) -> Result<Vec<Item>, LaneError> {
        // In this order, each map page is read once. Of two copies of a block, the first suffices.
        let mut sorted: Vec<_> = items.iter().collect();
        sorted.sort_by_key(|item| (item.volume, item.block, item.address));
        let is_direct = self.base.state().table().get(victim).is_some_and(|segment| segment.live > 0);
        sorted.dedup_by(|next, last| !is_direct && next.address == last.address);
        let mut live = Vec::new();
        let mut versions = Versions::new();
        let count = self.maps.prefetch_items();
        for (at, group) in sorted.chunks(count).enumerate() {
            work.reach(at * count, sorted.len());
            let uncertain: Vec<_> = {
                let state = self.base.state();
                group.iter().copied().filter(|item| !state.is_dead(victim, item)).collect()
            };
            self.maps.prefetch(&uncertain, &mut versions).await;
            for item in uncertain {
                live.extend(self.maps.live_item(victim, item, &mut versions).await?);
            }
            yield_now().await;
        }
        live.sort_unstable_by_key(|item| item.position);
        Ok(live)
    }

    /// Reads an entire segment into `bytes`; for an unsealed segment, its full capacity.
    async fn read_segment(
        &self,
        segment: SegmentId,
        bytes: &mut Vec<u8>,
        reading: &Work<'_>,
    ) -> Result<Checksums, LaneError> {
        let segments = &self.base.segments;
        let sealed = self.base.state().table().get(segment).and_then(|segment| segment.sealed);
        let len = sealed.unwrap_or_else(|| segments.segment_bytes()) as usize;
        // Segments differ a little in length, and growing the buffer for the next one would copy it.
        if bytes.capacity() < len {
            *bytes = Vec::with_capacity(segments.segment_bytes() as usize);
        }
        let progress = |done| reading.reach(done, len);
        let (intact, checksums) = match segments.stripes().of(segment) {
            // A shard has one checksum, which says nothing about the blocks from which it was encoded.
            Some(shard) => (self.read_encoded_segment(segment, &shard).await, Checksums::Unverified),
            None => (
                self.segment_reader.read_from_any_replica(segment, bytes, &progress).await,
                Checksums::Verified,
            ),
        };
        if let Some(intact) = intact {
            *bytes = intact;
            bytes.truncate(len);
            return Ok(checksums);
        }
        bytes.truncate(len);
        bytes.reserve_exact(len - bytes.len());
        for start in (0..len).step_by(PIECE_BYTES) {
            let end = len.min(start + PIECE_BYTES);
            // Grow piecewise: zeroing the whole buffer at once takes milliseconds.
            bytes.resize(bytes.len().max(end), 0);
            let out = &mut bytes[start..end];
            if !segments.read_now(segment, start as u32, out) {
                let piece = self.pools.device().alloc(out.len()).await;
                out.copy_from_slice(&segments.read(segment, start as u32, piece).await?);
            }
            reading.reach(end, 2 * len);
            yield_now().await;
        }
        Ok(Checksums::Unverified)
    }

    /// Returns the plaintext of the data shard of `segment`, if it can be verified.
    async fn read_encoded_segment(&self, segment: SegmentId, shard: &ShardRef<C::Chunk>) -> Option<Vec<u8>> {
        let mut bytes = self.shards.read_whole_shard(shard, &RebuildBudget::default()).await?;
        if self.base.segments.cipher().has_key() {
            for (nth, piece) in bytes.chunks_mut(PIECE_BYTES).enumerate() {
                self.base.segments.cipher().decrypt(segment, (nth * PIECE_BYTES) as u32, piece);
                yield_now().await;
            }
        }
        Some(bytes)
    }
}

/// Bytes read between yields.
const PIECE_BYTES: usize = 128 << 10;
