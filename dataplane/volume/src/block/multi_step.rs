//! Multi-step operations on long ranges. Each step is atomic with respect to other commands, takes its own
//! range lock and checks reservations again, so a preempted host stops at the next step.

use ashlar_env::buf::{Buf, MAX_BYTES};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::reservation::HostId;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::{LockGuard, LockMode};
use ashlar_env::units::{BlockRange, ByteRange, Lba};
use ashlar_env::volume::Issuer;
use ashlar_env::{Env, VolumeError};

use super::{Inner, SCRATCH_BYTES};
use crate::reservation::Access;
use crate::reservation::persist::ReservationStore;

/// Bytes zeroed or unmapped per step.
const ZERO_STEP_BYTES: u64 = 64 << 20;

/// Bytes copied per step. Fits in a scratch buffer with one extra disk block on each side.
const COPY_STEP_BYTES: u64 = 128 << 10;

const _: () = assert!(COPY_STEP_BYTES + 2 * 4096 <= SCRATCH_BYTES);

/// Returns the longest subrange whose ends are multiples of `granule`. It may be empty.
fn aligned_part(range: ByteRange, granule: u64) -> ByteRange {
    let start = range.start.next_multiple_of(granule);
    let end = range.end() - range.end() % granule;
    if start < end { ByteRange { start, len: end - start } } else { ByteRange { start: range.start, len: 0 } }
}

/// Returns the subranges of `range` before and after `part`.
fn edges(range: ByteRange, part: ByteRange) -> [ByteRange; 2] {
    if part.len == 0 {
        return [range, ByteRange { start: range.end(), len: 0 }];
    }
    [
        ByteRange { start: range.start, len: part.start - range.start },
        ByteRange { start: part.end(), len: range.end() - part.end() },
    ]
}

impl<E: Env, D: Disk, S: ReservationStore> Inner<E, D, S> {
    fn in_blocks(&self, bytes: u64) -> u64 {
        bytes >> self.info.get().block_size.shift()
    }

    pub(super) async fn verify(&self, issuer: Issuer, range: BlockRange) -> Result<(), VolumeError> {
        for piece in range.pieces(self.in_blocks(SCRATCH_BYTES)) {
            let guard = self.lock_range(issuer, piece, LockMode::Shared, Access::Read).await?;
            self.read_through(self.bytes(piece)).await?;
            drop(guard);
            yield_now().await;
        }
        Ok(())
    }

    pub(super) async fn write_zeroes(
        &self,
        issuer: Issuer,
        range: BlockRange,
        free: bool,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        let step = self.in_blocks(ZERO_STEP_BYTES);
        // A range no longer than one step is zeroed atomically, regardless of alignment.
        for piece in range.pieces(if range.blocks() <= step { u64::MAX } else { step }) {
            let guard = self.lock_range(issuer, piece, LockMode::Exclusive, Access::Write).await?;
            self.zero(self.bytes(piece), free, durability).await?;
            drop(guard);
            yield_now().await;
        }
        Ok(())
    }

    /// Unmaps the ranges in order. If none is longer than one step, all locks are requested up front: a host
    /// that aborts the command may write to the last range before it is unmapped, and that write must
    /// survive.
    pub(super) async fn unmap(&self, issuer: Issuer, ranges: &[BlockRange]) -> Result<(), VolumeError> {
        let disk = self.disk.info();
        let granule = u64::from(disk.discard_granularity_bytes);
        let discards =
            granule > 0 && disk.discard_zeroes && granule.is_multiple_of(u64::from(self.disk_block));
        // Steps end on granule boundaries, so that no granule is split and left allocated.
        let fits = discards && granule.is_multiple_of(u64::from(self.info.get().block_size.bytes()));
        let step = if fits { granule * (ZERO_STEP_BYTES / granule).max(1) } else { ZERO_STEP_BYTES };
        let step = self.in_blocks(step);
        let request_lock = |range| self.locks.request(self.widen(range), LockMode::Exclusive, issuer.host);
        let (step, requests) = if ranges.iter().all(|range| range.blocks() <= step) {
            (u64::MAX, ranges.iter().map(|range| request_lock(*range)).collect())
        } else {
            (step, Vec::new())
        };
        let mut requests = requests.into_iter();
        for piece in ranges.iter().flat_map(|range| range.pieces(step)) {
            // Earlier ranges are unlocked by now, including those that overlap this one.
            let guard = requests.next().unwrap_or_else(|| request_lock(piece)).granted().await;
            self.recheck(issuer, piece, Access::Write)?;
            let bytes = self.bytes(piece);
            if discards {
                self.discard(bytes, granule).await?;
            } else {
                // Discarded blocks are not guaranteed to read as zeros on this disk, so write zeroes.
                self.zero(bytes, granule > 0, Durability::Cached).await?;
            }
            drop(guard);
            yield_now().await;
        }
        Ok(())
    }

    /// Discards the granules fully inside `range` and zeroes the rest.
    async fn discard(&self, range: ByteRange, granule: u64) -> Result<(), VolumeError> {
        let part = aligned_part(range, granule);
        if part.len > 0 {
            match self.disk.discard(part).await {
                Ok(()) => {}
                Err(DiskError::Unsupported) => return self.zero(range, false, Durability::Cached).await,
                Err(error) => return Err(VolumeError::from_write(&error)),
            }
        }
        for edge in edges(range, part) {
            if edge.len > 0 {
                self.zero(edge, false, Durability::Cached).await?;
            }
        }
        Ok(())
    }

    /// Makes `range` read as zeros.
    async fn zero(&self, range: ByteRange, free: bool, durability: Durability) -> Result<(), VolumeError> {
        let part = aligned_part(range, u64::from(self.disk_block));
        if part.len > 0 {
            match self.disk.write_zeroes(part, free, durability).await {
                Ok(()) => {}
                Err(DiskError::Unsupported) => self.write_zero_data(part, durability).await?,
                Err(error) => return Err(VolumeError::from_write(&error)),
            }
        }
        for edge in edges(range, part) {
            if edge.len > 0 {
                self.read_modify_write(edge, None, durability).await?;
            }
        }
        Ok(())
    }

    /// Writes buffers of zeros, for disks without a write-zeroes command.
    async fn write_zero_data(&self, range: ByteRange, durability: Durability) -> Result<(), VolumeError> {
        let mut at = range.start;
        while at < range.end() {
            let len = (range.end() - at).min(MAX_BYTES as u64);
            self.write_disk(at, Buf::zeroes(len as usize), durability).await?;
            at += len;
            yield_now().await;
        }
        Ok(())
    }

    pub(super) async fn copy(
        &self,
        issuer: Issuer,
        sources: &[BlockRange],
        to: Lba,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        let mut target = to.0;
        for source in sources {
            for from in source.pieces(self.in_blocks(COPY_STEP_BYTES)) {
                let to = BlockRange::new(Lba(target), from.blocks()).ok_or(VolumeError::OutOfRange)?;
                let guard = self.lock_both(issuer, from, to).await?;
                self.copy_piece(from, to, durability).await?;
                drop(guard);
                target = to.end().0;
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Locks both ranges. They are requested without yielding, so that two copies cannot deadlock.
    async fn lock_both(
        &self,
        issuer: Issuer,
        from: BlockRange,
        to: BlockRange,
    ) -> Result<(LockGuard<'_, HostId>, Option<LockGuard<'_, HostId>>), VolumeError> {
        let wide_from = self.widen(from);
        let wide_to = self.widen(to);
        let (write, read) = if wide_from.overlaps(wide_to) {
            // The ranges share a disk block: two separate locks would self-deadlock.
            let first = wide_from.first().min(wide_to.first());
            let end = wide_from.end().max(wide_to.end());
            let both = BlockRange::new(first, end.0 - first.0).expect("both ranges are within the volume");
            (self.locks.request(both, LockMode::Exclusive, issuer.host), None)
        } else {
            let write = self.locks.request(wide_to, LockMode::Exclusive, issuer.host);
            (write, Some(self.locks.request(wide_from, LockMode::Shared, issuer.host)))
        };
        let write = write.granted().await;
        let read = match read {
            Some(read) => Some(read.granted().await),
            None => None,
        };
        self.recheck(issuer, from, Access::Read)?;
        self.recheck(issuer, to, Access::Write)?;
        Ok((write, read))
    }

    async fn copy_piece(
        &self,
        from: BlockRange,
        to: BlockRange,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        if self.is_aligned(from) && self.is_aligned(to) {
            match self.disk.copy(self.bytes(from), self.byte_start(to)).await {
                Err(DiskError::Unsupported) => {}
                copied => return copied.map_err(|error| VolumeError::from_write(&error)),
            }
        }
        let wanted = self.bytes(from);
        let wide = self.bytes(self.widen(from));
        let buf = self.scratch.alloc(wide.len as usize).await;
        let buf = self.read_disk(wide.start, buf).await?;
        if self.is_aligned(from) && self.is_aligned(to) {
            return self.write_disk(self.byte_start(to), buf.freeze(), durability).await;
        }
        // Hold one scratch buffer at a time: copy the data out before the write allocates another.
        let skip = (wanted.start - wide.start) as usize;
        let mut data = vec![0; wanted.len as usize];
        memcpy::copy(CopyPath::PartialBlock, &mut data, &buf[skip..][..wanted.len as usize]);
        drop(buf);
        self.read_modify_write(self.bytes(to), Some(&data), durability).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_splits_into_an_aligned_part_and_edges() {
        for (start, len) in [(0, 8192), (100, 5000), (4000, 200), (4096, 4096), (1, 4095)] {
            let range = ByteRange { start, len };
            let part = aligned_part(range, 4096);
            let [head, tail] = edges(range, part);
            assert!(part.len == 0 || (part.start | part.end()).is_multiple_of(4096));
            assert_eq!(head.len + part.len + tail.len, len);
            assert_eq!(head.start, start);
            assert!(tail.end() == range.end());
        }
    }
}
