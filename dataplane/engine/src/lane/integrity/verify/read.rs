//! Reads a version's data from every replica, and distinguishes corruption from concurrent changes.

use std::ops::RangeInclusive;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::buf::BufMut;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use smallvec::SmallVec;

use super::{ATTEMPTS_MAX, CORRUPTIONS_MAX, Corruption, CorruptionLocation, Pass, Reference, Version};
use crate::chunks::{Chunk, Chunks, StoreError};
use crate::ids::{GRANULE_BYTES, REPLICAS_MAX, SegmentId, StoreSet};
use crate::lane::LaneError;
use crate::lane::findings::{OtherCopies, ScrubCorruption};
use crate::lane::integrity::verify::Verifier;
use crate::map::{Address, Entry};

/// Maximum size of one read from a replica, in bytes.
const PIECE_BYTES: usize = 128 << 10;

/// Pieces read concurrently. Randomly written blocks are scattered, so each is a piece of its own.
const PIECES_READ_CONCURRENTLY: usize = 8;

/// Ratio of sleep time to read time, which leaves the devices and the reactor mostly to hosts.
const SLEEP_RATIO: u32 = 3;

/// Shorter delays are accumulated instead of slept.
const SLEEP_MIN: Duration = Duration::from_micros(200);

/// Failed reads at an unchanged location that confirm corruption.
const CONFIRMATIONS: usize = 2;

/// Items that are contiguous in a segment.
struct Piece {
    segment: SegmentId,
    /// The start and end offsets in the segment, in bytes.
    start: usize,
    end: usize,
    /// For each item, its index in the window and its byte offset in the segment.
    items: SmallVec<(usize, usize), 8>,
}

/// The result of reading an item from one replica.
enum ReadOutcome {
    Valid,
    Mismatch,
    Unreadable(StoreError),
}

const fn bytes_of(entry: Entry) -> usize {
    entry.granules() as usize * GRANULE_BYTES
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Verifies `items`, the items of one window of `version`.
    pub(super) async fn verify_items(
        &mut self,
        version: Version,
        items: &[Reference],
    ) -> Result<(), LaneError> {
        let (pieces, lost) = self.pieces(version, items).await;
        let mut suspects: Vec<(usize, u8)> = lost.into_iter().map(|at| (at, 0)).collect();
        for group in pieces.chunks(PIECES_READ_CONCURRENTLY) {
            let began = self.verifier.base.env.now();
            let verifier = self.verifier;
            let reads = group.iter().flat_map(|piece| {
                let store_set = verifier.copies_of(piece.segment);
                store_set.into_iter().map(move |store_number| async move {
                    (store_number, verifier.read_piece(piece, store_number, items).await)
                })
            });
            for (store_number, wrong) in join(reads).await {
                suspects.extend(wrong.into_iter().map(|at| (at, store_number)));
            }
            let bytes = group.iter().map(|piece| {
                (piece.end - piece.start) as u64 * verifier.copies_of(piece.segment).len() as u64
            });
            self.throttle(began, bytes.sum()).await;
            self.verifier.base.check()?;
        }
        for (at, store_number) in suspects {
            self.recheck(version, items[at], store_number).await?;
        }
        self.verify_deduplicated(version, items).await?;
        let mut report = self.report.borrow_mut();
        let pages = items.iter().filter(|item| item.level.is_some()).count() as u64;
        report.pages += pages;
        report.blocks += items.len() as u64 - pages;
        Ok(())
    }

    /// Groups `items` into contiguous pieces, sorted by address. Also returns the items whose address does
    /// not resolve.
    async fn pieces(&self, version: Version, items: &[Reference]) -> (Vec<Piece>, Vec<usize>) {
        let volatile_from = self.verifier.base.state().volatile_from();
        let mut locations = Vec::with_capacity(items.len());
        let mut lost = Vec::new();
        for (at, item) in items.iter().enumerate().filter(|(_, item)| item.entry.store_block().is_none()) {
            // Skip pages that a checkpoint is still writing, and a snapshot's dirty pages, which it will
            // save.
            let is_coming = volatile_from.is_some_and(|from| item.entry.address() >= from);
            if item.level.is_some() && (is_coming || !(item.saved || version.snapshot.is_none())) {
                continue;
            }
            match self.verifier.fetcher.locate(item.entry).await {
                Some(place) => locations.push((place, at)),
                None => lost.push(at),
            }
        }
        locations.sort_unstable();
        let mut pieces: Vec<Piece> = Vec::new();
        for (Address { segment, position }, at) in locations {
            let start = position as usize * GRANULE_BYTES;
            let end = start + bytes_of(items[at].entry);
            match pieces.last_mut() {
                Some(piece)
                    if piece.segment == segment && piece.end == start && end - piece.start <= PIECE_BYTES =>
                {
                    piece.end = end;
                    piece.items.push((at, start));
                }
                _ => pieces.push(Piece { segment, start, end, items: SmallVec::from([(at, start)]) }),
            }
        }
        (pieces, lost)
    }

    /// Accounts for a read of `bytes`, and returns the delay that the duty cycle and the rate limit require.
    pub(super) fn account_read(&self, bytes: u64, took: Duration) -> Duration {
        self.report.borrow_mut().bytes += bytes;
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let least = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)).saturating_sub(took);
        least.max(took * SLEEP_RATIO)
    }

    /// Accounts for `bytes` read since `began`, and sleeps as the duty cycle and the rate limit require.
    pub(super) async fn throttle(&mut self, began: ashlar_env::Instant, bytes: u64) {
        let env = &self.verifier.base.env;
        let delay = self.account_read(bytes, env.now().since(began));
        self.pending_delay += delay;
        if self.pending_delay >= SLEEP_MIN {
            env.sleep_until(env.now().plus(std::mem::take(&mut self.pending_delay))).await;
        } else {
            yield_now().await;
        }
    }

    /// Rechecks an item that failed verification on one replica. It may have been released or relocated
    /// since.
    async fn recheck(
        &mut self,
        version: Version,
        item: Reference,
        store_number: u8,
    ) -> Result<(), LaneError> {
        let mut confirmations = 0;
        let mut last = (None, ReadOutcome::Mismatch);
        for _ in 0..ATTEMPTS_MAX {
            self.verifier.base.check()?;
            let place = self.verifier.fetcher.locate(item.entry).await;
            let outcome = match place {
                Some(place) => self.verifier.read_and_verify(item.entry, place, store_number).await,
                None => ReadOutcome::Unreadable(StoreError::NotFound),
            };
            if matches!(outcome, ReadOutcome::Valid) || !self.verifier.still_references(version, item).await?
            {
                return Ok(());
            }
            let segments = &self.verifier.base.segments;
            if let (Some(place), ReadOutcome::Unreadable(error)) = (place, &outcome) {
                if *error == StoreError::Disk(DiskError::Gone) {
                    self.unreachable.insert((place.segment, store_number));
                }
                // A replica that is unreachable, or whose device has left its pool, is not corrupt. But some
                // replica must be verified.
                let mut working = segments.sources(place.segment);
                working.retain(|replica| !replica.chunk.is_failing());
                working.retain(|replica| !self.unreachable.contains(&(place.segment, replica.store_number)));
                let has_other = working.iter().any(|replica| replica.store_number != store_number);
                let has_left = working.iter().all(|replica| replica.store_number != store_number);
                match error {
                    StoreError::Disk(DiskError::Gone) if has_other => return Ok(()),
                    StoreError::NotFound if has_other && has_left => return Ok(()),
                    StoreError::Disk(DiskError::Gone) => {
                        return Err(LaneError::Unavailable("no replica of a segment is reachable".into()));
                    }
                    _ => {}
                }
            }
            let is_unmoved = place.is_some() && self.verifier.fetcher.locate(item.entry).await == place;
            // A replica is briefly missing while it is rebuilt, and permanently once it is dropped.
            let exists = !matches!(outcome, ReadOutcome::Unreadable(StoreError::NotFound));
            last = (place, outcome);
            // Waiting again for each block of a lost segment would take minutes.
            let is_known_lost = place.is_some_and(|place| {
                self.unrepairable.contains(&(place.segment, store_number))
                    && self.verifier.has_no_copy(place.segment)
            });
            if is_unmoved && (exists || is_known_lost) {
                confirmations += 1;
                if confirmations == CONFIRMATIONS {
                    break;
                }
            } else {
                self.wait_before_retry().await?;
            }
        }
        let (place, outcome) = last;
        if let Some(place) = place
            && !self.verifier.base.segments.store_set(place.segment).contains(store_number)
            && !self.verifier.base.segments.store_set(place.segment).is_empty()
        {
            return Ok(());
        }
        if let Some(place) = place.filter(|place| self.verifier.has_no_copy(place.segment)) {
            let segments = &self.verifier.base.segments;
            if segments.has_unreachable_source(place.segment) {
                return Err(LaneError::Unavailable("no replica of a segment is reachable".into()));
            }
            self.unrepairable.insert((place.segment, store_number));
        }
        self.repair_and_report(version, item, store_number, place, &outcome).await;
        Ok(())
    }

    /// Repairs confirmed corruption if possible, and reports it.
    async fn repair_and_report(
        &mut self,
        version: Version,
        item: Reference,
        store_number: u8,
        place: Option<Address>,
        outcome: &ReadOutcome,
    ) {
        let verifier = self.verifier;
        let replica = place.map(|place| (place.segment, store_number));
        let was_tried = replica.is_some_and(|replica| self.unrepairable.contains(&replica));
        let place = match place {
            Some(place) => {
                let replicas = verifier.base.segments.replicas(place.segment);
                let replica = replicas.iter().find(|replica| replica.store_number == store_number);
                if was_tried && replica.is_some_and(|replica| replica.chunk.is_failing()) {
                    // The whole replica is lost with its device, which is reported only once.
                    return;
                }
                let slot = match replica {
                    Some(replica) => replica.chunk.device_slot().await,
                    None => None,
                };
                let byte = place.position * GRANULE_BYTES as u32;
                Some(CorruptionLocation { slot, segment: place.segment, replica: store_number, byte })
            }
            None => None,
        };
        if place.is_some_and(|place| !self.locations.insert((place.segment, store_number, place.byte))) {
            return;
        }
        let repaired = match replica {
            Some((segment, store_number)) if !was_tried => {
                verifier.repair.repair_replica(segment, store_number).await
            }
            _ => false,
        };
        if !repaired {
            self.unrepairable.extend(replica);
        }
        let others = verifier.base.segments.all().without(StoreSet::single(store_number));
        let mut has_intact_replica = false;
        if let Some(place) = place.filter(|_| !repaired) {
            let at = Address { segment: place.segment, position: place.byte / GRANULE_BYTES as u32 };
            for other in others.iter() {
                has_intact_replica |=
                    matches!(verifier.read_and_verify(item.entry, at, other).await, ReadOutcome::Valid);
            }
        }
        let what = match outcome {
            ReadOutcome::Unreadable(StoreError::NotFound) => "no replica on any device".to_owned(),
            ReadOutcome::Unreadable(error) => format!("read failed: {error}"),
            ReadOutcome::Mismatch | ReadOutcome::Valid => "checksum mismatch".to_owned(),
        };
        let span = item.level.map_or(1, |level| verifier.base.state().shape().span(level));
        let in_volume = version.snapshot.is_none()
            || matches!(
                verifier.still_references(Version { snapshot: None, ..version }, item).await,
                Ok(true)
            );
        let blocks = item.first..=item.first.saturating_add(span - 1);
        let is_page = item.level.is_some();
        self.record(Corruption {
            in_volume,
            blocks,
            is_page,
            location: place,
            repaired,
            has_intact_replica,
            what,
            ..verifier.corruption_of(version)
        });
    }

    /// Reports `blocks` as unreachable because a map page above them is unreadable.
    pub(super) fn report_unreadable(&self, version: Version, blocks: RangeInclusive<u64>, error: &LaneError) {
        let is_reported = self.report.borrow().corruptions.iter().any(|corruption| {
            corruption.is_page
                && corruption.number == version.volume
                && corruption.blocks.end() >= blocks.start()
                && corruption.blocks.start() <= blocks.end()
        });
        if !is_reported {
            let what = format!("read failed: {error}");
            self.record(Corruption { blocks, is_page: true, what, ..self.verifier.corruption_of(version) });
        }
    }

    pub(super) fn record(&self, corruption: Corruption) {
        if let Some(place) = corruption.location.filter(|_| !corruption.repaired) {
            self.verifier.findings.record_corruption(ScrubCorruption {
                volume: corruption.volume,
                number: Some(corruption.number),
                block: (!corruption.is_page).then_some(*corruption.blocks.start()),
                segment: place.segment,
                replica: place.replica,
                byte: place.byte,
                other_copies: match corruption.has_intact_replica {
                    true => OtherCopies::Intact,
                    false => OtherCopies::Unusable,
                },
                what: corruption.what.clone(),
            });
        }
        let mut report = self.report.borrow_mut();
        if report.corruptions.len() < CORRUPTIONS_MAX {
            report.corruptions.push(corruption);
        } else {
            report.more_corruptions += u64::from(!corruption.repaired);
        }
    }
}

impl<E: Env, C: Chunks> Verifier<E, C> {
    /// Returns the stores of `segment` in read order. An encoded segment counts as replica 0. So does
    /// a lost one, so that reading its items fails.
    fn copies_of(&self, segment: SegmentId) -> SmallVec<u8, REPLICAS_MAX> {
        let segments = &self.base.segments;
        if self.has_no_copy(segment) {
            return SmallVec::from([0]);
        }
        match segments.contains(segment) || segments.stripes().of(segment).is_none() {
            true => {
                // A fallback need not have all of the segment, so it is verified only if there is no replica.
                let replicas = segments.store_set(segment);
                let mut order = segments.read_order(segment);
                order.retain(|index| replicas.is_empty() || replicas.contains(*index));
                order
            }
            false => SmallVec::from([0]),
        }
    }

    /// Returns true if `segment` stores live data, but has neither a replica nor a stripe.
    fn has_no_copy(&self, segment: SegmentId) -> bool {
        if self.base.segments.chunks_found(segment) > 0 || self.base.segments.stripes().of(segment).is_some()
        {
            return false;
        }
        let state = self.base.state();
        state.table().has_chunks(segment) && !state.table().is_empty(segment)
    }

    /// Reads from a replica of `segment`, or from its stripe if it has none any more.
    async fn read_copy(
        &self,
        segment: SegmentId,
        store_number: u8,
        offset: u32,
        buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        let segments = &self.base.segments;
        match segments.contains(segment) {
            true => segments.read_replica(segment, store_number, offset, buf).await,
            false => segments.read_from(segment, 0, offset, buf).await,
        }
    }

    /// Reads `piece` from one replica, and returns the indexes of its corrupt or unreadable items.
    async fn read_piece(&self, piece: &Piece, store_number: u8, items: &[Reference]) -> Vec<usize> {
        let (from, to) = self.base.aligned_range(piece.start, piece.end);
        let buf = self.pools.device().alloc(to - from).await;
        let Ok(bytes) = self.read_copy(piece.segment, store_number, from as u32, buf).await else {
            return piece.items.iter().map(|(at, _)| *at).collect();
        };
        let is_wrong = |(at, start): &&(usize, usize)| {
            let entry = items[*at].entry;
            self.base.checksum_seed().checksum(&bytes[start - from..][..bytes_of(entry)]) != entry.checksum()
        };
        piece.items.iter().filter(is_wrong).map(|(at, _)| *at).collect()
    }

    /// Reads and verifies `entry` at `place` on one replica.
    async fn read_and_verify(&self, entry: Entry, place: Address, store_number: u8) -> ReadOutcome {
        let start = place.position as usize * GRANULE_BYTES;
        let (from, to) = self.base.aligned_range(start, start + bytes_of(entry));
        let buf = self.pools.device().alloc(to - from).await;
        match self.read_copy(place.segment, store_number, from as u32, buf).await {
            Ok(bytes)
                if self.base.checksum_seed().checksum(&bytes[start - from..][..bytes_of(entry)])
                    == entry.checksum() =>
            {
                ReadOutcome::Valid
            }
            Ok(_) => ReadOutcome::Mismatch,
            Err(error) => ReadOutcome::Unreadable(error),
        }
    }

    /// Returns true if `version` still references `items`. An existing snapshot always does.
    pub(super) async fn still_references(
        &self,
        version: Version,
        item: Reference,
    ) -> Result<bool, LaneError> {
        let Version { volume, snapshot } = version;
        let page = {
            let state = self.base.state();
            let Some(tree) = state.tree_of(version) else { return Ok(false) };
            item.level.map(|level| tree.page_at(level, item.first))
        };
        match page {
            _ if snapshot.is_some() => Ok(true),
            Some(page) => Ok(page == Ok(item.entry)),
            None => match self.maps.lookup(volume, item.first, 1).await {
                Ok(entries) => Ok(entries[0] == item.entry),
                Err(LaneError::NoVolume | LaneError::OutOfRange) => Ok(false),
                // The lookup is inconclusive, so assume that it does, unless the lane has failed.
                Err(_) => self.base.check().map(|()| true),
            },
        }
    }

    /// Returns a corruption record for `version`, with the details left at their defaults.
    pub(super) fn corruption_of(&self, Version { volume, snapshot }: Version) -> Corruption {
        Corruption {
            volume: self.base.state().volumes().get(&volume).map(|volume| volume.id),
            number: volume,
            snapshot,
            in_volume: snapshot.is_none(),
            blocks: 0..=0,
            is_page: false,
            location: None,
            repaired: false,
            has_intact_replica: false,
            what: String::new(),
        }
    }
}
