//! The write path of a volume.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::Env;
use ashlar_env::buf::{Buf, MAX_BYTES};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::{LockMode, LockRange};
use ashlar_env::volume::BATCH_WRITES_MAX;
use smallvec::SmallVec;

use crate::chunks::Chunks;
use crate::format::compression::Compression;
use crate::format::control::Control;
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::compression::{Compressor, checksums_of, count_zero_blocks};
use crate::lane::io::append::Appender;
use crate::lane::io::dedup_client::DedupClient;
use crate::lane::io::range_guard::RangeLocks;
use crate::lane::io::read::Reader;
use crate::lane::io::{blocks, is_block_aligned};
use crate::lane::maps::Maps;
use crate::lane::pools::Pools;
use crate::lane::relocations::Relocations;
use crate::lane::reservation::SpaceReservation;
use crate::lane::shared::OPERATION_BYTES;
use crate::lane::space::write_throttle::WriteThrottle;
use crate::lane::state::VolumeNumber;
use crate::log::{BlockNumbers, Op};

/// Maximum number of blocks cleared by one log operation, which bounds the time to apply it.
const CLEAR_BLOCKS_MAX: u64 = 1 << 16;

/// Blocks compressed between yields.
const COMPRESSED_BLOCKS_PER_YIELD: u64 = 16;

/// Minimum run of zero blocks for which an uncompressed write is split into data and holes. Splitting copies
/// the data once, and reading the range back takes several device reads; in return the holes are never
/// written, stored or compacted.
const HOLE_BLOCKS_MIN: usize = 4;

/// How blocks are cleared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clear {
    /// The host wrote zeros.
    Zero,
    /// The host unmapped the blocks.
    Unmap,
}

/// Turns writes, unmaps and copies into log operations.
pub(crate) struct Writer<E: Env, C: Chunks> {
    pub(super) base: Rc<Base<E, C>>,
    pub(super) pools: Rc<Pools>,
    throttle: Rc<WriteThrottle>,
    pub(super) range_locks: Rc<RangeLocks<E, C>>,
    pub(super) maps: Rc<Maps<E, C>>,
    dedup: Rc<DedupClient<E, C>>,
    pub(super) reader: Rc<Reader<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    pub(super) relocations: Rc<Relocations<E, C>>,
    pub(super) appender: Rc<Appender<E, C>>,
}

impl<E: Env, C: Chunks> Writer<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        throttle: &Rc<WriteThrottle>,
        range_locks: &Rc<RangeLocks<E, C>>,
        maps: &Rc<Maps<E, C>>,
        dedup: &Rc<DedupClient<E, C>>,
        reader: &Rc<Reader<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        relocations: &Rc<Relocations<E, C>>,
        appender: &Rc<Appender<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            throttle: Rc::clone(throttle),
            range_locks: Rc::clone(range_locks),
            maps: Rc::clone(maps),
            dedup: Rc::clone(dedup),
            reader: Rc::clone(reader),
            reservation: Rc::clone(reservation),
            relocations: Rc::clone(relocations),
            appender: Rc::clone(appender),
        }
    }

    /// Atomically writes the whole blocks of `data` to `blocks`, and returns once they are durable. The caller must
    /// hold the guard from [`Appender::admit_write`].
    pub(crate) async fn write_blocks(
        &self,
        volume: VolumeNumber,
        blocks: BlockNumbers,
        data: Buf,
    ) -> Result<(), LaneError> {
        assert!(data.len().is_multiple_of(BLOCK_BYTES), "the log takes only whole blocks");
        let count = data.len() / BLOCK_BYTES;
        for run in blocks.runs(count) {
            self.maps.load_inner_pages(volume, run).await?;
        }
        let (zeros, longest_zero_run) = count_zero_blocks(&data);
        if let BlockNumbers::From(first) = blocks
            && zeros == count
        {
            return self.appender.append_locked(|| Op::Zero { volume, first, count: count as u32 }).await;
        }
        // Held until the write is logged, so that the block store cannot free these blocks before a map has them.
        let duplicates = self.dedup.find_duplicates(volume, &blocks, &data).await;
        let references = duplicates.as_ref().map_or(&[][..], |duplicates| &duplicates.references);
        let compression = self.base.state().compression();
        // A block of zeros in a batch may be a whole write, which would take no space if it had arrived alone.
        let hole_blocks_min = if matches!(blocks, BlockNumbers::From(_)) { HOLE_BLOCKS_MIN } else { 1 };
        let should_compress =
            compression != Compression::None || longest_zero_run >= hole_blocks_min || !references.is_empty();
        let omitted = if should_compress { zeros + references.len() } else { 0 };
        let data_bytes = (count - omitted) * BLOCK_BYTES;
        // A throttled write waits for the progress of a round, so the log must get a spare if that round needs one.
        let waiter = Rc::clone(&self.base.shared.round_waiters);
        self.throttle.acquire(data_bytes as u64 + OPERATION_BYTES).await;
        drop(waiter);
        // Held until the write is applied, from when its bytes count as live data instead.
        let _thin = self.reservation.admit_bytes(volume, data_bytes as u64).await?;
        let seed = self.base.checksum_seed();
        let (payload, checksums) = if !should_compress {
            let checksums = checksums_of(seed, &data);
            (data, checksums)
        } else {
            let mut compressor =
                Compressor::new(seed, self.pools.buffers.compressed.alloc(data_bytes.max(1)).await);
            let mut references = references.iter().peekable();
            for (nth, block) in (0_u64..).zip(data.as_chunks::<BLOCK_BYTES>().0) {
                if nth > 0 && nth.is_multiple_of(COMPRESSED_BLOCKS_PER_YIELD) {
                    // Compressing 1 MiB takes milliseconds, so let other tasks run.
                    yield_now().await;
                }
                match references.next_if(|reference| reference.block == blocks.get(nth as usize)) {
                    Some(_) => compressor.skip(),
                    None => compressor.add(compression, block, &mut self.pools.zstd.borrow_mut()),
                }
            }
            compressor.finish(data)
        };
        let control = (!references.is_empty())
            .then(|| Control::Deduplicate { volume, references: references.into() }.encode().into());
        self.appender
            .append_locked(|| Op::Data {
                volume,
                blocks: blocks.clone(),
                payload: payload.clone(),
                checksums: checksums.clone(),
                control: control.clone(),
            })
            .await
    }

    /// Deallocates the blocks `first..end`, which then read as zeros. The caller must hold the guard from
    /// [`Appender::admit_write`].
    pub(crate) async fn clear_blocks(
        &self,
        volume: VolumeNumber,
        mut first: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        // A range that is unmapped already is not logged.
        self.base.bind(volume, first..end).await?;
        loop {
            let count = end.saturating_sub(first).min(CLEAR_BLOCKS_MAX) as u32;
            self.maps.load_inner_pages(volume, first..first + u64::from(count)).await?;
            // Skip unmapped ranges: a thin volume may be far larger than the data ever written to it.
            let mapped =
                self.base.state().volumes().get(&volume).map(|found| found.tree.empty_subtree_end(first));
            match mapped.filter(|mapped| *mapped < end) {
                None => return Ok(()),
                Some(mapped) if mapped > first => {
                    first = mapped;
                    continue;
                }
                Some(_) => {}
            }
            self.appender
                .append_locked(|| match how {
                    Clear::Zero => Op::Zero { volume, first, count },
                    Clear::Unmap => Op::Unmap { volume, first, count },
                })
                .await?;
            first += u64::from(count);
        }
    }

    /// Writes `data` at byte `start`. Takes a shared range lock for whole blocks, and an exclusive one
    /// otherwise.
    pub(crate) async fn write_bytes(
        &self,
        volume: VolumeNumber,
        start: u64,
        data: Buf,
    ) -> Result<(), LaneError> {
        let (first, end) = blocks(start, start + data.len() as u64);
        if (end - first) << BLOCK_SHIFT > MAX_BYTES as u64 {
            // Padded to whole blocks, the write exceeds one log operation, so split it.
            let half = (((first + 1) << BLOCK_SHIFT) - start) as usize;
            let head = data.slice(0, half);
            let tail = data.slice(half, data.len() - half);
            Box::pin(self.write_bytes(volume, start, head)).await?;
            return Box::pin(self.write_bytes(volume, start + half as u64, tail)).await;
        }
        let part = !is_block_aligned(start, data.len());
        let guard = self.range_locks.lock(volume, (first, end), part).await;
        let written = self.write_locked(volume, start, data).await;
        guard.end(written)
    }

    /// Atomically writes block `n` of `data` to block `numbers[n]`. No number may occur twice.
    pub(crate) async fn write_scattered(
        &self,
        volume: VolumeNumber,
        numbers: Arc<[u64]>,
        data: Buf,
    ) -> Result<(), LaneError> {
        let bounds = |(first, end): (u64, u64), number: &u64| (first.min(*number), end.max(number + 1));
        let (first, end) = numbers.iter().fold((u64::MAX, 0), bounds);
        let blocks = BlockNumbers::Each(numbers);
        let to_lock =
            |run: Range<u64>| LockRange { volume, first: run.start, end: run.end, mode: LockMode::Shared };
        let ranges: SmallVec<_, BATCH_WRITES_MAX> =
            blocks.runs(data.len() / BLOCK_BYTES).map(to_lock).collect();
        let guard = self.range_locks.lock_all(&ranges).await;
        let write = async {
            let _admitted = self.appender.admit_write().await?;
            self.check_bounds(volume, first << BLOCK_SHIFT, (end - first) << BLOCK_SHIFT)?;
            self.write_blocks(volume, blocks, data).await
        };
        guard.end(write.await)
    }

    /// Writes `data` as two operations. A record never spans segments, so 1 MiB records would leave 1/16 of every
    /// shard unused.
    pub(crate) async fn write_halves(
        &self,
        volume: VolumeNumber,
        start: u64,
        data: Buf,
    ) -> Result<(), LaneError> {
        let middle = (start + data.len() as u64 / 2).next_multiple_of(BLOCK_BYTES as u64);
        let half = (middle - start) as usize;
        let halves = [(start, data.slice(0, half)), (middle, data.slice(half, data.len() - half))];
        let writes = halves.map(|(start, data)| self.write_bytes(volume, start, data));
        ashlar_env::join::join(writes).await.into_iter().collect()
    }

    /// Writes at most [`MAX_BYTES`] bytes of blocks. The caller must hold their range lock.
    async fn write_locked(&self, volume: VolumeNumber, start: u64, data: Buf) -> Result<(), LaneError> {
        let is_aligned = is_block_aligned(start, data.len());
        if !is_aligned {
            Box::pin(self.reader.await_other_lanes(volume, blocks(start, start + data.len() as u64))).await?;
        }
        let _admitted = self.appender.admit_write().await?;
        self.check_bounds(volume, start, data.len() as u64)?;
        if is_aligned {
            return self.write_blocks(volume, BlockNumbers::From(start >> BLOCK_SHIFT), data).await;
        }
        // Boxed because this future is large and rare; it would otherwise enlarge that of every whole-block
        // write.
        Box::pin(self.read_modify_write(volume, start, &data)).await
    }

    /// Does a read-modify-write for data that starts or ends inside a block. The caller must be admitted and
    /// hold an exclusive range lock.
    async fn read_modify_write(
        &self,
        volume: VolumeNumber,
        start: u64,
        data: &[u8],
    ) -> Result<(), LaneError> {
        let (first, end) = blocks(start, start + data.len() as u64);
        let cover = self.pools.buffers.partial_writes.alloc(((end - first) as usize) << BLOCK_SHIFT).await;
        let mut cover = self.reader.read_blocks(volume, first, cover).await?;
        let skip = (start - (first << BLOCK_SHIFT)) as usize;
        memcpy::copy(CopyPath::PartialBlock, &mut cover[skip..skip + data.len()], data);
        self.write_blocks(volume, BlockNumbers::From(first), cover.freeze()).await
    }

    /// Checks that the `len` bytes at `start` lie within the current size of `volume`.
    pub(super) fn check_bounds(&self, volume: VolumeNumber, start: u64, len: u64) -> Result<(), LaneError> {
        let state = self.base.state();
        let size_bytes = state.volumes().get(&volume).ok_or(LaneError::NoVolume)?.size_bytes;
        let inside = start.checked_add(len).is_some_and(|end| end <= size_bytes);
        if inside { Ok(()) } else { Err(LaneError::OutOfRange) }
    }

    /// Zeroes the bytes `start..end`.
    pub(crate) async fn clear_bytes(
        &self,
        volume: VolumeNumber,
        start: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        // Lock the partial blocks separately, because only they need an exclusive lock.
        let (whole, whole_end) = whole_blocks(start, end);
        for (start, end) in [(start, whole), (whole, whole_end), (whole_end, end)] {
            if start < end {
                let part = (start, end) != (whole, whole_end);
                let guard = self.range_locks.lock(volume, blocks(start, end), part).await;
                let cleared = self.clear_admitted(volume, start, end, how).await;
                guard.end(cleared)?;
            }
        }
        Ok(())
    }

    async fn clear_admitted(
        &self,
        volume: VolumeNumber,
        start: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        if whole_blocks(start, end) != (start, end) {
            self.reader.await_other_lanes(volume, blocks(start, end)).await?;
        }
        let _admitted = self.appender.admit_write().await?;
        self.check_bounds(volume, start, end - start)?;
        self.clear_locked(volume, start, end, how).await
    }

    /// Zeroes the bytes `start..end`. The caller must be admitted and hold an exclusive range lock.
    pub(crate) async fn clear_locked(
        &self,
        volume: VolumeNumber,
        start: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        let (whole, whole_end) = whole_blocks(start, end);
        for (start, end) in [(start, whole), (whole_end, end)] {
            if start < end {
                self.read_modify_write(volume, start, &Buf::zeroes((end - start) as usize)).await?;
            }
        }
        self.clear_blocks(volume, whole >> BLOCK_SHIFT, whole_end >> BLOCK_SHIFT, how).await
    }
}

/// Returns the byte range of the whole blocks within `start..end`, or `(end, end)` if there are none.
const fn whole_blocks(start: u64, end: u64) -> (u64, u64) {
    let block = BLOCK_BYTES as u64;
    let whole = start.next_multiple_of(block);
    let whole_end = end / block * block;
    if whole < whole_end { (whole, whole_end) } else { (end, end) }
}
