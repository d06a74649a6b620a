//! Compaction: what is still live of some segments moves together into another, and their chunks become free.
//!
//! Nothing in any map changes: the segment table says where what was in a victim is now. Whether a block is live is asked
//! of one version of its volume only. Between two snapshots a block's address is held by a run of versions without gaps,
//! from the first after its birth on; so if the earliest version that could hold it does not, none does.
//!
//! Victims are chosen by what they gain and how old they are, and what moves is divided by its own age ([`Streams`]): what is
//! overwritten often and what hardly ever is do not lie together, so that some segments empty by themselves and others are
//! left alone.
//!
//! A victim's chunks are deleted after the next checkpoint, which knows the new places.

use std::collections::BTreeMap;

use ashlar_codec::crc32c;
use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::ids::{BLOCK_BYTES, GRANULE_BYTES, SegmentId, SegmentKind};
use crate::map::{Address, Missing, Tree};

use super::batch::{ITEM_BYTES, Item, ItemKind};
use super::core::{Core, SnapshotNumber, VolumeNumber};
use super::runs::{Run, Runs};
use super::stream::Stream;
use super::table::Place;
use super::{Inner, LaneError};

/// Segments with less than this part (of 256) to gain are left alone.
const GAIN_MIN: i64 = 16;

/// Segments that are compacted together at least.
const VICTIMS_MIN: usize = 2;

/// Segments that are scored before others get their turn.
const SCORED: usize = 1024;

/// The best segments that are kept in mind for the next rounds.
const CANDIDATES: usize = 256;

/// Items that are looked at before others get their turn.
const TOGETHER: usize = 32;

/// What is done with a victim: it is read, looked through, verified, and moved; about as much work each.
const VICTIM_STEPS: usize = 4;

/// What the checkpoint after it is worth in such steps.
const CHECKPOINT_STEPS: usize = 2;

/// Most streams that what moves is divided over.
pub(super) const STREAMS_MAX: usize = 3;

/// Versions that have been looked into, so that their pages are read once for a victim.
pub(super) type Versions = BTreeMap<(VolumeNumber, Option<SnapshotNumber>, usize), Tree>;

/// Where what moves is written: a stream for each age, so that what is written again soon does not lie among what stays.
pub(super) type Streams<C> = [Option<Stream<C>>; STREAMS_MAX];

/// What is on its way out of a victim.
struct Moving<C: Chunks> {
    streams: Streams<C>,
    /// The bytes of a segment: memory that is used again.
    bytes: Vec<u8>,
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Moves what is live out of the segments where that gains most; `urgent`: soonest, whatever it costs later. Whether it moved
    /// any.
    pub(super) async fn compact(&self, urgent: bool) -> Result<bool, LaneError> {
        assert!(!self.core().is_reclaiming_snapshots(), "compaction runs between reclamation batches");
        let victims = self.victims(urgent).await;
        if victims.is_empty() {
            return Ok(false);
        }
        self.is_settled.set(false);
        self.pace.begin(self.free_bytes(), victims.len() * VICTIM_STEPS + CHECKPOINT_STEPS);
        let streams = std::mem::take(&mut *self.moved.borrow_mut());
        let mut moving = Moving { streams, bytes: Vec::new() };
        let moved = self.compact_all(&victims, &mut moving).await;
        // Also what a victim left behind that could not be emptied: a checkpoint takes all that was written for durable.
        let mut landed = Ok(());
        for stream in moving.streams.iter_mut().flatten() {
            landed = landed.and(self.finish_stream(stream).await);
        }
        *self.moved.borrow_mut() = moving.streams;
        landed.and(moved)
    }

    async fn compact_all(&self, victims: &[SegmentId], moving: &mut Moving<C>) -> Result<bool, LaneError> {
        let mut moved = false;
        for (at, victim) in victims.iter().enumerate() {
            self.pace.reach(at * VICTIM_STEPS);
            let live = match self.read_live(*victim, &mut moving.bytes).await {
                // What cannot be read stays where it is, and its segment with it; everything else goes on.
                Err(error) if error.is_of_data() => {
                    self.immovable.borrow_mut().insert(*victim);
                    continue;
                }
                live => live?,
            };
            // Where it fails, what has been moved so far counts.
            self.move_out(*victim, &live, moving).await?;
            moved = true;
        }
        Ok(moved)
    }

    /// Slots that are free, on the store that has least.
    fn free_slots(&self) -> u32 {
        self.segments.stores().iter().map(|store| store.info().free).min().unwrap_or(0)
    }

    /// Bytes of these, but for the one that the log takes ahead.
    pub(super) fn free_bytes(&self) -> u64 {
        u64::from(self.free_slots().saturating_sub(1)) * u64::from(self.segments.segment_bytes())
    }

    /// The segments to compact, best first. On a large store not all are looked at each time: what was good lately is good yet.
    async fn victims(&self, urgent: bool) -> Vec<SegmentId> {
        let is_large = self.segments.store(0).info().slots as usize > SCORED;
        let known = self.candidates.take();
        if !urgent && known.len() >= 2 * self.config.victims_max {
            let victims = self.best_of(known, urgent, is_large).await;
            if !victims.is_empty() {
                return victims;
            }
        }
        let all = self.core().table.all().map(|(id, _)| id).collect();
        self.best_of(all, urgent, is_large).await
    }

    /// The best of `segments`, as many as are compacted together; with `keeps` the next best are candidates.
    async fn best_of(&self, segments: Vec<SegmentId>, urgent: bool, keeps: bool) -> Vec<SegmentId> {
        let mut scored = Vec::new();
        for some in segments.chunks(SCORED) {
            self.score(some, urgent, &mut scored);
            if segments.len() > SCORED {
                yield_now().await;
            }
        }
        scored.sort_unstable_by(|one, other| other.0.total_cmp(&one.0).then(one.1.cmp(&other.1)));
        // What they take can be had when all are done: the fewer slots are free, the sooner.
        let together = self.config.victims_max.min(VICTIMS_MIN.max(self.free_slots() as usize));
        let mut best = scored.into_iter().map(|(_, id)| id);
        let victims = best.by_ref().take(together).collect();
        if keeps {
            self.candidates.replace(best.take(CANDIDATES).collect());
        }
        victims
    }

    /// Adds those of `segments` that can be compacted, and what that is worth. With `urgent`, the worth is
    /// the negated number of granules that the live data would take elsewhere.
    pub(super) fn score(&self, segments: &[SegmentId], urgent: bool, scored: &mut Vec<(f64, SegmentId)>) {
        let core = self.core();
        let position = self.log().position().segment;
        let pages = self.pages.borrow().as_ref().map(Stream::segment);
        let capacity = i64::from(self.segments.segment_bytes()) / GRANULE_BYTES as i64;
        let (batch, payload) = self.packing();
        for id in segments.iter().copied() {
            let Some(segment) = core.table.get(id) else { continue };
            let replayed = segment.kind == SegmentKind::Log && id >= position;
            if segment.sealed.is_none() || !core.table.is_here(id) || replayed || pages == Some(id) {
                continue;
            }
            if self.immovable.borrow().contains(&id) {
                continue;
            }
            // What it would take elsewhere: more, for the descriptions that go with it.
            let live = (core.table.live_in(id).max(0) * batch / payload).min(capacity);
            if (capacity - live) * 256 < capacity * GAIN_MIN {
                continue;
            }
            let age = self.segments.next_number() - id.0;
            scored.push((if urgent { -(live as f64) } else { worth(live, capacity, age) }, id));
        }
    }

    /// The bytes of a batch of moved blocks, and how many of them are blocks.
    fn packing(&self) -> (i64, i64) {
        let blocks = (self.config.batch_bytes - self.align_bytes) / (BLOCK_BYTES + ITEM_BYTES);
        (self.config.batch_bytes as i64, (blocks.max(1) * BLOCK_BYTES) as i64)
    }

    /// Which stream `item` goes to: the longer ago it was written, the longer it is likely to stay.
    fn stream_for(&self, item: &Item) -> usize {
        let slots = self.segments.store(0).info().slots;
        let streams = (slots / self.config.slots_per_stream.max(1)) as usize;
        let age = self.segments.next_number() - item.address.segment.0;
        let by_age = usize::from(age > slots / 2) + usize::from(age > slots * 2);
        by_age.min(streams).min(STREAMS_MAX - 1)
    }

    /// Reads `victim` into `bytes`, if anything in it may be live: what is, verified.
    async fn read_live(&self, victim: SegmentId, bytes: &mut Vec<u8>) -> Result<Vec<Item>, LaneError> {
        if self.core().table.live_in(victim) == 0 {
            return Ok(Vec::new());
        }
        self.segment_bytes(victim, bytes).await?;
        self.pace.step();
        let items = self.items(victim, bytes)?;
        let live = self.live_items(victim, &items).await?;
        self.pace.step();
        self.verify(victim, &live, bytes).await?;
        self.pace.step();
        Ok(live)
    }

    /// Moves `live`, which is all that is live in `victim`, out of it.
    async fn move_out(
        &self,
        victim: SegmentId,
        live: &[Item],
        moving: &mut Moving<C>,
    ) -> Result<(), LaneError> {
        let Moving { streams, bytes } = moving;
        let mut moves: BTreeMap<SegmentId, Vec<Run>> = BTreeMap::new();
        for (at, item) in live.iter().enumerate() {
            if at % TOGETHER == 0 {
                self.pace.within_step(at, live.len());
                yield_now().await;
            }
            let start = item.position as usize * GRANULE_BYTES;
            let stored = &bytes[start..start + usize::from(item.granules) * GRANULE_BYTES];
            let stream = &mut streams[self.stream_for(item)];
            if stream.is_none() {
                *stream = Some(self.stream(SegmentKind::Moved).await?);
            }
            let to = self.push(stream.as_mut().expect("made above"), *item, stored).await?;
            let (from, granules) = (item.address.position, u32::from(item.granules));
            let run = Run { from, granules, host: to.segment, to: to.position };
            moves.entry(item.address.segment).or_default().push(run);
        }
        for stream in streams.iter_mut().flatten() {
            self.finish_stream(stream).await?;
        }
        let hosted = !self.core().table.guests(victim).is_empty();
        self.activity.note(|activity| {
            activity.moved += live.len() as u64;
            activity.victims += u64::from(!live.is_empty());
            activity.empty_victims += u64::from(live.is_empty());
            activity.moved_again += u64::from(hosted && !live.is_empty());
        });
        self.core().moved_out(victim, moves);
        if self.config.planted.delete_early {
            self.core().dead.retain(|segment| *segment != victim);
            self.segments.delete(victim, self.epoch).await?;
        }
        yield_now().await;
        Ok(())
    }

    /// Holds `live`, which lies in `victim`, against its checksums. Nothing has moved yet when that fails.
    async fn verify(&self, victim: SegmentId, live: &[Item], bytes: &[u8]) -> Result<(), LaneError> {
        for (at, item) in live.iter().enumerate() {
            if at % TOGETHER == 0 {
                self.pace.within_step(at, live.len());
                yield_now().await;
            }
            let start = item.position as usize * GRANULE_BYTES;
            let stored = bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES);
            if stored.is_none_or(|stored| crc32c(stored) != item.crc) {
                return Err(LaneError::Damaged(format!(
                    "segment {} at byte {start}, block {} of volume {}: wrong checksum",
                    victim.0, item.block, item.volume
                )));
            }
        }
        Ok(())
    }

    /// Those of `items` of `victim` that some version still holds.
    async fn live_items(&self, victim: SegmentId, items: &[Item]) -> Result<Vec<Item>, LaneError> {
        let mut live = Vec::new();
        let mut versions = Versions::new();
        for (at, some) in items.chunks(TOGETHER).enumerate() {
            self.pace.within_step(at * TOGETHER, items.len());
            let unsure: Vec<_> = {
                let core = self.core();
                some.iter().filter(|item| !core.is_dead(victim, item)).collect()
            };
            for item in unsure {
                live.extend(self.live_item(victim, item, &mut versions).await?);
            }
            yield_now().await;
        }
        Ok(live)
    }

    /// `item`, which lies in `segment`, under the address that some version still holds it by.
    pub(super) async fn live_item(
        &self,
        segment: SegmentId,
        item: &Item,
        versions: &mut Versions,
    ) -> Result<Option<Item>, LaneError> {
        let here = Address { segment, position: item.position };
        // A move that was given up half-way leaves copies of what is elsewhere.
        let is_here = self.core().table.resolve(item.address) == Some(here);
        if is_here && self.is_live(item, versions).await? {
            return Ok(Some(*item));
        }
        let is_named_here = self.core().table.get(segment).is_some_and(|segment| segment.live.now() > 0);
        if item.address == here || !is_named_here {
            return Ok(None);
        }
        let readdressed = Item { address: here, ..*item };
        Ok(self.is_live(&readdressed, versions).await?.then_some(readdressed))
    }

    /// Whether some version still holds `item`.
    pub(super) async fn is_live(&self, item: &Item, versions: &mut Versions) -> Result<bool, LaneError> {
        loop {
            let generation = self.core().generation;
            if self.is_held(item, versions).await? {
                return Ok(true);
            }
            if self.core().table.shared.has_copies(item.address) && !self.config.planted.forget_copies {
                self.activity.note(|activity| activity.moved_for_copies += 1);
                return Ok(true);
            }
            // While a page was read, a snapshot may have been cut that holds it, and the volume have been written again.
            if self.core().generation == generation {
                return Ok(false);
            }
        }
    }

    /// Whether a version of those that there are at the call holds it.
    async fn is_held(&self, item: &Item, versions: &mut Versions) -> Result<bool, LaneError> {
        let candidates = self.core().candidates(item, self.config.planted.forget_snapshots);
        for candidate in candidates {
            match candidate {
                Candidate::Head => loop {
                    let found = {
                        let core = self.core();
                        let Some(volume) = core.volumes.get(&item.volume) else { break };
                        look(&volume.tree, item)
                    };
                    match found {
                        Ok(true) => return Ok(true),
                        Ok(false) => break,
                        Err(missing) => self.load(item.volume, missing).await?,
                    }
                },
                Candidate::Version(key, tree) => {
                    let mut tree = versions.remove(&key).unwrap_or(tree);
                    let found = loop {
                        match look(&tree, item) {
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

/// How much it is worth to compact a segment that is `age` segments old: space gained for bytes read and written, and more
/// where little is likely to be overwritten soon. By the root of the age: by the age itself (as in Rosenblum and Ousterhout's LFS)
/// old segments with little to gain go too early.
fn worth(live: i64, capacity: i64, age: u32) -> f64 {
    let used = live as f64 / capacity as f64;
    (1.0 - used) / (1.0 + used) * f64::from(age).sqrt()
}

/// A version that could hold an item.
pub(super) enum Candidate {
    /// The volume as it is.
    Head,
    /// A snapshot's or a leaving version, with a key to know it by.
    Version((VolumeNumber, Option<SnapshotNumber>, usize), Tree),
}

/// Whether `tree` holds `item` at its address.
fn look(tree: &Tree, item: &Item) -> Result<bool, Missing> {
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

impl Core {
    /// Whether it takes but one look to say that no version holds `item`, which lies in `segment`. So it is with most of what
    /// was overwritten.
    fn is_dead(&self, segment: SegmentId, item: &Item) -> bool {
        let here = Address { segment, position: item.position };
        let is_head_only = matches!(item.kind, ItemKind::Block)
            && self.leaving.is_empty()
            && self.snapshots.range(item.birth..).next().is_none()
            && ![item.address, here].into_iter().any(|address| self.table.shared.has_copies(address));
        let Some(volume) = self.volumes.get(&item.volume).filter(|_| is_head_only) else { return false };
        if item.block >= volume.tree.shape().span(volume.tree.level()) {
            return true;
        }
        volume.tree.find(item.block).is_ok_and(|found| {
            found.is_empty() || (found.address() != item.address && found.address() != here)
        })
    }

    /// The versions that could hold `item`: if none of these does, no version does. What leaves after a restore is beside the
    /// line of versions: a later snapshot tells nothing of it.
    fn candidates(&self, item: &Item, forget: bool) -> Vec<Candidate> {
        let volume = item.volume;
        let first_from = |birth: u32| {
            let mut later = self.snapshots.range(birth..).filter(|_| !forget);
            let held = later.find_map(|(number, held)| Some((*number, held.volumes.get(&volume)?)));
            held.map_or(Candidate::Head, |(number, held)| {
                Candidate::Version((volume, Some(number), 0), held.tree.clone())
            })
        };
        let mut all = vec![first_from(item.birth)];
        if matches!(item.kind, ItemKind::Page(_)) {
            // Where snapshots were cut in another order (see `is_late`), earlier versions gave what they wrote next the birth of one that
            // has not got it. Of blocks the log tells; pages are few.
            all.push(first_from(item.birth.saturating_add(1)));
        }
        let leaving = self.leaving.iter().enumerate().filter(|(_, version)| version.volume == volume);
        let leaving =
            leaving.map(|(at, version)| Candidate::Version((volume, None, at), version.tree.clone()));
        all.extend(leaving);
        all
    }

    /// All that is live of `victim` is where `moves` say now, for each segment whose contents it held.
    pub(super) fn moved_out(&mut self, victim: SegmentId, mut moves: BTreeMap<SegmentId, Vec<Run>>) {
        let mut guests = self.table.guests(victim).to_vec();
        guests.push(victim);
        for guest in guests {
            let mut runs = moves.remove(&guest).unwrap_or_default();
            // What moved nowhere is live no more; what is in other hosts stays there.
            if let Some(Place::Hosted { runs: before, .. }) =
                self.table.get(guest).map(|segment| &segment.place)
            {
                runs.extend(before.elsewhere(victim));
            }
            self.table.move_to(guest, Runs::of(runs));
        }
        debug_assert!(moves.is_empty(), "all that moved was in the victim");
        self.dead.push(victim);
    }
}
