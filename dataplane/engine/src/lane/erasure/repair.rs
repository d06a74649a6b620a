//! Verification and rebuild of shards.
//!
//! The checkpoint has the checksum of each whole shard. A shard is decoded in memory and compared with it before
//! anything is written, so a corrupt source never becomes a valid shard. If too many shards are damaged, one that must
//! move is copied with its damage. It stays corrupt, and reads of the affected blocks keep failing.

use std::future::pending;
use std::iter::once;
use std::rc::Rc;
use std::time::Duration;

use ashlar_codec::DataChecksum;
use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::spawn::yield_now;

use crate::chunks::{Chunk, Chunks, CopyError, CopySpec, RepairRank, StoreError, Verification, heap_buffer};
use crate::ids::{ChunkId, REPLICAS_MAX, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::copy::Copier;
use crate::lane::findings::Findings;
use crate::lane::pacing::rebuild_budget::{Direction, Queue, RebuildBudget};
use crate::lane::pools::Pools;
use crate::lane::requests::Requests;
use crate::lane::segment_reader::damage::READS;
use crate::segment::Replica;
use crate::stripe::{Shard, ShardRef, Stripe, is_outage};
use crate::timeout::pause_tolerant_sleep;

/// The pause after each round of listing, sweeping and verifying, in the log's retry intervals.
const PAUSE_INTERVALS: u32 = 3;

/// Verifies and rebuilds the shards of a lane's stripes.
pub(crate) struct ShardRepair<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    copier: Rc<Copier<E, C>>,
    requests: Rc<Requests<E, C>>,
    findings: Rc<Findings<E, C>>,
}

impl<E: Env, C: Chunks> ShardRepair<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        copier: &Rc<Copier<E, C>>,
        requests: &Rc<Requests<E, C>>,
        findings: &Rc<Findings<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            copier: Rc::clone(copier),
            requests: Rc::clone(requests),
            findings: Rc::clone(findings),
        }
    }

    /// Takes returning stores into use, deletes garbage and repairs suspect stripes, until the lane is closed or has
    /// failed.
    pub(crate) async fn maintain(&self) {
        let stripes = self.base.segments.stripes();
        let maintain = async || {
            stripes.wait_for_work().await;
            if stripes.has_invisible_store() {
                self.refresh_stores(false).await;
            }
            if self.base.may_sweep() {
                let _ = self
                    .base
                    .check_fence(stripes.sweep(self.base.epoch, || self.base.segments.timer()).await);
            }
            if let Some(stripe) = stripes.next_suspect() {
                self.verify_and_repair_stripe(&stripe, async |_, _| {}).await;
            }
            let pause = self.base.config.log.create_retry_interval * PAUSE_INTERVALS;
            self.base.sleep(pause).await;
        };
        while self.base.unless_stopped(maintain()).await {}
    }

    /// Lists the stores for shards at intervals, until the lane is closed or has failed. A create that completes after
    /// its timeout leaves a chunk that no earlier listing shows.
    pub(crate) async fn list_periodically(&self) {
        let segments = &self.base.segments;
        while self.base.unless_stopped(self.base.sleep(segments.sweep_interval())).await {
            self.base.unless_stopped(self.refresh_stores(true)).await;
        }
    }

    /// Lists `all` stores for shards again, or only those that are not in use, and locates the shards.
    pub(crate) async fn refresh_stores(&self, all: bool) {
        let segments = &self.base.segments;
        let stripes = segments.stripes();
        let lag = async {
            match all {
                true => pause_tolerant_sleep(self.base.env.clone(), self.base.config.log.fence_timeout).await,
                // Nothing waits for a returning store.
                false => pending().await,
            }
        };
        let deadline = self.base.listing_deadline(|| segments.timer());
        let _ = self.base.check_fence(stripes.refresh_stores(self.base.epoch, 0, all, lag, deadline).await);
    }

    /// Returns the shards that can be rebuilt now. Each ranks like a replica: by the number of failures that would
    /// destroy its stripe before it is written. Moves come last.
    pub(crate) async fn shards_to_rebuild(&self) -> Vec<(usize, ShardRef<C::Chunk>)> {
        let stripes = self.base.segments.stripes();
        let mut shards = Vec::new();
        let collect = |stripe: &Rc<Stripe<_>>| {
            let copies = (stripe.count(Shard::is_usable) + 1).saturating_sub(stripe.record().code.data());
            let (moving, lacking): (Vec<u8>, Vec<u8>) = stripe
                .indexes()
                .filter(|index| {
                    !stripes.is_in_place(stripe, *index, Shard::is_usable)
                        && stripes.target_of(stripe, *index).is_some()
                })
                .partition(|index| stripe.shard(*index).is_some_and(|shard| shard.is_usable()));
            let ranked = (copies..).zip(lacking).chain(moving.into_iter().map(|index| (REPLICAS_MAX, index)));
            shards.extend(ranked.map(|(rank, index)| (rank, (Rc::clone(stripe), index))));
            None::<()>
        };
        stripes.select(collect).await;
        shards
    }

    /// Moves a shard off a leaving store or device: from device to device if the shard is intact, and otherwise through this
    /// node. Returns true if it has done so.
    pub(crate) async fn move_shard(
        &self,
        shard: &ShardRef<C::Chunk>,
        rank: RepairRank,
        budget: &RebuildBudget,
    ) -> Result<bool, LaneError> {
        let (stripe, index) = shard;
        self.base.segments.stripes().locate(stripe);
        if let Some(old) = stripe.shard(*index).filter(|old| old.is_usable() && old.is_healthy()) {
            let verification =
                Verification::Checksum { value: stripe.record().checksums[usize::from(*index)] };
            let spec = CopySpec { length: stripe.record().length, verification, reads_back: true, rank };
            let sources = [Replica { store_number: old.id.store_number, chunk: old.chunk }];
            let fill = async |target: &Replica<C::Chunk>| match self
                .copier
                .fill(target, SegmentKind::Shard, &sources, spec, budget)
                .await
            {
                Ok(()) => Ok(true),
                Err(CopyError::NotIntact | CopyError::SourceUnreachable) => Ok(false),
                Err(CopyError::Target(error)) => Err(error),
            };
            if self.replace_shard(shard, fill).await?.is_some() {
                self.note_repair(shard);
                return Ok(true);
            }
        }
        let _permit = budget.admit(Queue::Owner, rank).await;
        Box::pin(self.rebuild_shard(shard, budget)).await
    }

    /// Writes a shard that is missing, corrupt, on a leaving store or on a leaving device. Returns true if it has done so.
    pub(crate) async fn rebuild_shard(
        &self,
        shard: &ShardRef<C::Chunk>,
        budget: &RebuildBudget,
    ) -> Result<bool, LaneError> {
        let (segments, (stripe, index)) = (&self.base.segments, shard);
        let is_due = || self.target_of(shard).is_some();
        segments.stripes().locate(stripe);
        if !is_due() {
            return Ok(false);
        }
        let had_all_shards = !segments.stripes().may_regain_shard(stripe);
        let bytes = match self.read_whole_shard(shard, budget).await {
            None if is_due() && self.base.check().is_ok() => {
                self.findings.count_unrepaired();
                // A shard that has returned during the read may lack the damage. The next attempt uses that shard.
                if had_all_shards { Box::pin(self.accept_damage(shard, budget)).await } else { None }
            }
            verified => verified.map(|bytes| (bytes, true)),
        };
        let Some((bytes, is_intact)) = bytes else { return Ok(false) };
        let fill = async |Replica { chunk, .. }: &Replica<C::Chunk>| {
            let mut checksum = DataChecksum::default();
            for (piece, offset) in bytes.chunks(budget.piece_bytes()).zip((0..).step_by(budget.piece_bytes()))
            {
                let append =
                    segments.append_all(self.pools.device(), chunk, self.base.epoch, None, offset, piece);
                budget.paced(&self.base.env, (chunk.device(), Direction::Write), piece.len(), append).await?;
                checksum.update(piece);
            }
            // A move must not trade a good shard for one that its new device has corrupted.
            Ok(!stripe.shard(*index).is_some_and(|old| old.is_usable() || old.chunk.is_leaving())
                || segments.read_back(chunk, None, stripe.record().length).await? == checksum.value())
        };
        let Some(id) = self.replace_shard(shard, fill).await? else { return Ok(false) };
        if is_intact {
            self.note_repair(shard);
        } else {
            self.give_up(stripe, id);
        }
        Ok(true)
    }

    /// Returns the store for a new chunk of `shard`, unless its stripe has been freed.
    fn target_of(&self, (stripe, index): &ShardRef<C::Chunk>) -> Option<u8> {
        self.base.segments.stripes().target_of(stripe, *index).filter(|_| !stripe.sources().is_empty())
    }

    /// Creates a chunk for `shard`, and calls `fill` with it. If that returns true, seals the chunk, lists it, and returns its ID.
    async fn replace_shard(
        &self,
        shard: &ShardRef<C::Chunk>,
        fill: impl AsyncFnOnce(&Replica<C::Chunk>) -> Result<bool, StoreError>,
    ) -> Result<Option<ChunkId>, LaneError> {
        let (segments, (stripe, index)) = (&self.base.segments, shard);
        let number = stripe.record().number;
        let length = stripe.record().length;
        let claim =
            |at| Some((at, segments.stripes().claim(number, *index, at, self.base.new_creation(number)?)?));
        let Some((store_number, claim)) = self.target_of(shard).and_then(claim) else { return Ok(None) };
        self.base.check()?;
        let written = async {
            let chunk = segments.with_timeout(claim.create(self.base.epoch, false)).await?;
            let target = Replica { store_number, chunk };
            if !fill(&target).await? {
                return Ok(None);
            }
            segments.with_timeout(claim.seal(&target.chunk, self.base.epoch, length)).await?;
            Ok(Some(target.chunk))
        };
        let chunk = match written.await {
            Err(StoreError::NoDevice | StoreError::Exists | StoreError::NotFound) => None,
            // The stripe has been freed meanwhile.
            Err(StoreError::Disk(_)) if stripe.sources().is_empty() => None,
            written => self.base.check_fence(written)?,
        };
        Ok(chunk.map(|chunk| claim.replace(stripe, chunk)))
    }

    /// Records that `shard` has a new chunk, which is intact.
    fn note_repair(&self, (stripe, index): &ShardRef<C::Chunk>) {
        self.findings.forget_corruptions(stripe.record().number, *index);
        stripe.sources().iter().for_each(|source| self.findings.include(*source));
        self.findings.count_repaired();
    }

    /// Handles a shard that could not be read intact. If it must move, returns what is left of it, and whether that is
    /// intact after all. Changes nothing while a shard that may lack the damage is unreachable.
    async fn accept_damage(
        &self,
        shard: &ShardRef<C::Chunk>,
        budget: &RebuildBudget,
    ) -> Option<(Vec<u8>, bool)> {
        let (segments, (stripe, index)) = (&self.base.segments, shard);
        let is_complete = || !segments.stripes().may_regain_shard(stripe) && self.base.check().is_ok();
        is_complete().then_some(())?;
        if segments.stripes().is_in_place(stripe, *index, Shard::may_stay) {
            self.give_up(stripe, stripe.shard(*index)?.id);
            return None;
        }
        let length = stripe.record().length as usize;
        let sector_bytes = segments.align_bytes() as usize;
        let mut bytes = Vec::with_capacity(length);
        let mut checksum = DataChecksum::default();
        let mut damaged_end = 0;
        while bytes.len() < length {
            let at = bytes.len();
            let len = if at < damaged_end { sector_bytes } else { self.base.shard_piece_bytes() };
            let len = len.min(length - at);
            budget.acquire(&self.base.env, len as u32).await;
            let mut read = Err(StoreError::NotFound);
            for _ in 0..READS {
                read = segments.read_shard_as_is(shard, at as u32, heap_buffer(len).await).await;
                if read.is_ok() {
                    break;
                }
            }
            match read {
                Ok(piece) => bytes.extend_from_slice(&piece),
                Err(StoreError::Disk(DiskError::Medium(_))) if len > sector_bytes => damaged_end = at + len,
                Err(StoreError::Disk(DiskError::Medium(_))) => bytes.resize(at + len, 0),
                Err(_) => return None,
            }
            checksum.update(&bytes[at..]);
            is_complete().then_some(())?;
            yield_now().await;
        }
        Some((bytes, checksum.value() == stripe.record().checksums[usize::from(*index)]))
    }

    fn give_up(&self, stripe: &Stripe<C::Chunk>, id: ChunkId) {
        stripe.set_beyond_repair(id);
        self.findings.record_corrupt_shard(id.segment, id.shard_index());
    }

    /// Returns the verified contents of a shard, decoded from the others if necessary.
    pub(crate) async fn read_whole_shard(
        &self,
        shard: &ShardRef<C::Chunk>,
        budget: &RebuildBudget,
    ) -> Option<Vec<u8>> {
        let stripe = &shard.0;
        let record = shard.0.record();
        let read = async || {
            let mut bytes = Vec::with_capacity(record.length as usize);
            let mut checksum = DataChecksum::default();
            while bytes.len() < record.length as usize {
                let len = self.base.shard_piece_bytes().min(budget.piece_bytes());
                let len = len.min(record.length as usize - bytes.len());
                budget.acquire(&self.base.env, len as u32).await;
                // One source stands for all: the devices of their nodes share the load alike.
                let source = once(shard.1).chain(stripe.indexes()).filter_map(|index| stripe.shard(index));
                let device = source.filter(Shard::is_usable).find_map(|source| source.chunk.device());
                let buf = heap_buffer(len).await;
                let offset = bytes.len() as u32;
                let read = async { self.base.segments.read_shard(shard, 0, offset, buf).await };
                let piece = budget.paced(&self.base.env, (device, Direction::Read), len, read).await;
                let piece = piece.ok().filter(|_| self.base.check().is_ok())?;
                checksum.update(&piece);
                bytes.extend_from_slice(&piece);
                yield_now().await;
            }
            Some((checksum.value() == record.checksums[usize::from(shard.1)]).then_some(bytes))
        };
        if let Some(bytes) = read().await? {
            return Some(bytes);
        }
        // The next attempt avoids the shards that turn out to be corrupt.
        self.verify_stripe(stripe, async |_, _| {}).await;
        read().await?
    }

    /// Verifies every reachable shard of `stripe`, and rebuilds the corrupt ones. Calls `pace` with the size and the
    /// duration of each read. Returns the indexes of the shards that remain corrupt.
    pub(crate) async fn verify_and_repair_stripe(
        &self,
        stripe: &Rc<Stripe<C::Chunk>>,
        pace: impl AsyncFn(usize, Duration),
    ) -> Vec<u8> {
        self.verify_stripe(stripe, pace).await;
        let is_corrupt = |index: &u8| stripe.shard(*index).is_some_and(|shard| shard.is_corrupt);
        for index in stripe.indexes().filter(is_corrupt) {
            // The rebuild retries.
            let _ = self.rebuild_shard(&(Rc::clone(stripe), index), &RebuildBudget::default()).await;
            self.requests.submit_copies();
        }
        stripe.indexes().filter(|index| is_corrupt(index) && !stripe.sources().is_empty()).collect()
    }

    /// Has the stores verify and repair the slot headers of the shards of `stripe`.
    pub(crate) async fn restore_headers(&self, stripe: &Stripe<C::Chunk>) {
        let segments = &self.base.segments;
        for index in stripe.indexes().take_while(|_| self.base.check().is_ok()) {
            // After a failure, the next pass retries.
            let _ = segments.with_timeout(segments.stripes().reseal(stripe, index, self.base.epoch)).await;
        }
    }

    /// Verifies the stripe of the encoded `segment`. Returns true if its data shard is healthy afterwards.
    pub(crate) async fn repair_encoded(&self, segment: SegmentId) -> bool {
        let Some((stripe, index)) = self.base.segments.stripes().of(segment) else { return false };
        self.verify_and_repair_stripe(&stripe, async |_, _| {}).await;
        stripe.shard(index).is_some_and(|shard| shard.is_healthy())
    }

    /// Verifies all stripes without repairing them, and describes each corrupt shard.
    pub(crate) async fn find_corrupt_shards(&self) -> Vec<String> {
        let mut found = Vec::new();
        for stripe in self.base.segments.stripes().all().await {
            self.verify_stripe(&stripe, async |_, _| {}).await;
            let corrupt =
                stripe.indexes().filter(|index| stripe.shard(*index).is_some_and(|it| it.is_corrupt));
            // A stripe that was freed meanwhile may have been overwritten.
            let corrupt = corrupt.filter(|_| !stripe.sources().is_empty());
            let number = stripe.record().number.0;
            found.extend(
                corrupt.map(|index| format!("shard {index} of stripe {number} has a checksum mismatch")),
            );
        }
        found
    }

    /// Compares each shard on a working device with its checksum, and marks it accordingly.
    pub(crate) async fn verify_stripe(&self, stripe: &Stripe<C::Chunk>, pace: impl AsyncFn(usize, Duration)) {
        let record = stripe.record();
        for (index, expected) in stripe.indexes().zip(&record.checksums) {
            let Some(shard) = stripe.shard(index).filter(|shard| !shard.chunk.is_failing()) else { continue };
            let is_corrupt = match self.checksum_of(&shard.chunk, record.length, &pace).await {
                Ok(checksum) => checksum != *expected,
                Err(error @ StoreError::Disk(_)) if !is_outage(&error) => true,
                Err(_) => continue,
            };
            stripe.set_corrupt(&shard, is_corrupt);
        }
    }

    async fn checksum_of(
        &self,
        chunk: &C::Chunk,
        length: u32,
        pace: &impl AsyncFn(usize, Duration),
    ) -> Result<u32, StoreError> {
        let mut checksum = DataChecksum::default();
        for offset in (0..length).step_by(self.base.shard_piece_bytes()) {
            if self.base.check().is_err() {
                return Err(StoreError::NotFound);
            }
            let len = self.base.shard_piece_bytes().min((length - offset) as usize);
            let began = self.base.env.now();
            let piece = self.base.segments.with_timeout(chunk.read(offset, heap_buffer(len).await)).await?;
            checksum.update(&piece);
            pace(len, self.base.env.now().since(began)).await;
            yield_now().await;
        }
        Ok(checksum.value())
    }
}
