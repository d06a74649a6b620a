//! Reflink copies within a lane: the destination references the source's blocks, and no data moves.
//!
//! The source's map entries are logged, so the log alone determines what a copy references. Until the record
//! is applied the source must not release those blocks, so the copy holds an exclusive range lock on them
//! ([`super::range_guard`]) and the write lock that excludes restores. Only blocks visible in a
//! volume are copied, never those that only a snapshot references, so blocks under reclamation gain no new
//! references. `state::reflink_counts` has the reference counts.
//!
//! Partial blocks, and ranges whose source and destination are aligned differently within a block, are copied
//! as data. So are inherited blocks, and everything once the limit on reflinked blocks is reached.

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::sync::{LockMode, LockRange};
use ashlar_env::units::ByteRange;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT, Birth};
use crate::lane::LaneError;
use crate::lane::io::write::{Clear, Writer};
use crate::lane::state::VolumeNumber;
use crate::log::BlockNumbers;
use crate::map::Entry;

/// Maximum number of blocks reflinked by one log operation.
const REFLINK_BLOCKS_MAX: u64 = 256;

/// Maximum size of one data copy, in bytes.
const DATA_BYTES_MAX: u64 = 256 << 10;

/// A contiguous part of a copy. Offsets and length are in bytes.
#[derive(Clone, Copy)]
struct Piece {
    from: VolumeNumber,
    start: u64,
    to: VolumeNumber,
    at: u64,
    len: u64,
}

impl<E: Env, C: Chunks> Writer<E, C> {
    /// Copies the byte ranges `sources` of volume `from`, concatenated, to volume `to` starting at byte `at`.
    /// See [`crate::lane::Lane::copy`].
    pub(crate) async fn copy(
        &self,
        from: VolumeNumber,
        sources: &[ByteRange],
        to: VolumeNumber,
        at: u64,
    ) -> Result<(), LaneError> {
        let len = sources.iter().try_fold(0_u64, |sum, source| sum.checked_add(source.len));
        let target = len.filter(|len| at.checked_add(*len).is_some()).ok_or(LaneError::OutOfRange)?;
        let overlaps = |source: &&ByteRange| source.start < at + target && at < source.end();
        if from == to && sources.iter().any(|source| overlaps(&source)) {
            return Err(LaneError::OutOfRange);
        }
        let mut at = at;
        for source in sources {
            let piece = Piece { from, start: source.start, to, at, len: source.len };
            self.copy_range(piece).await?;
            at += source.len;
        }
        Ok(())
    }

    /// Reflinks the aligned whole blocks of `piece`, and copies the rest as data.
    async fn copy_range(&self, mut piece: Piece) -> Result<(), LaneError> {
        let block = BLOCK_BYTES as u64;
        if piece.start % block != piece.at % block {
            return self.copy_data(piece).await;
        }
        let head = (piece.start.next_multiple_of(block) - piece.start).min(piece.len);
        self.copy_data(Piece { len: head, ..piece }).await?;
        piece.advance(head);
        while piece.len >= block {
            let blocks = (piece.len / block).min(REFLINK_BLOCKS_MAX);
            self.copy_blocks(piece, blocks).await?;
            piece.advance(blocks * block);
        }
        self.copy_data(piece).await
    }

    /// Copies `blocks` whole blocks.
    async fn copy_blocks(&self, piece: Piece, blocks: u64) -> Result<(), LaneError> {
        if self.base.log().is_switch_postponed() {
            // Any operation makes that switch, which gives the blocks of the tail new addresses and cuts the old ones off.
            // The addresses must therefore be looked up after it.
            self.appender.log_control(Control::Noop).await?;
        }
        let source = piece.start >> BLOCK_SHIFT;
        let target = piece.at >> BLOCK_SHIFT;
        let ranges = [
            LockRange { volume: piece.from, first: source, end: source + blocks, mode: LockMode::Exclusive },
            LockRange { volume: piece.to, first: target, end: target + blocks, mode: LockMode::Shared },
        ];
        let guard = self.range_locks.lock_all(&ranges).await;
        let copied = self.copy_locked(piece, source, target, blocks).await;
        guard.end(copied)
    }

    async fn copy_locked(
        &self,
        piece: Piece,
        source: u64,
        target: u64,
        blocks: u64,
    ) -> Result<(), LaneError> {
        self.reader.await_other_lanes(piece.from, (source, source + blocks)).await?;
        let _admitted = self.appender.admit_write().await?;
        let len = blocks << BLOCK_SHIFT;
        self.check_bounds(piece.from, piece.start, len)?;
        self.check_bounds(piece.to, piece.at, len)?;
        // Nothing may wait between the lookup and the log, or the entries could be freed.
        self.maps.load_inner_pages(piece.to, target..target + blocks).await?;
        let entries = self.maps.lookup(piece.from, source, blocks as usize).await?;
        if entries.iter().all(|entry| entry.is_zero()) {
            return self.clear_blocks(piece.to, target, target + blocks, Clear::Unmap).await;
        }
        let thick = self.base.state().is_thick(piece.from) || self.base.state().is_thick(piece.to);
        // A readdressed block's new address is not yet durable, so the log must not refer to it. A reference to
        // the block store needs a grant.
        if thick
            || entries.iter().any(|entry| entry.store_block().is_some() || entry.is_inherited())
            || self.relocations.has_uncommitted_addresses()
            || self.base.state().table().reflinks.len() + entries.len() > self.base.config.shared_blocks_max
        {
            self.base.activity.update(|activity| activity.reflink_fallbacks += 1);
            return self.copy_blocks_as_data(piece, source, target, blocks).await;
        }
        self.base.activity.update(|activity| activity.reflinks += 1);
        let entries: Rc<[Entry]> = entries.iter().map(|entry| entry.reflinked(Birth::NONE)).collect();
        self.appender.log_control_locked(Control::Reflink { volume: piece.to, first: target, entries }).await
    }

    async fn copy_blocks_as_data(
        &self,
        piece: Piece,
        source: u64,
        target: u64,
        blocks: u64,
    ) -> Result<(), LaneError> {
        let mut done = 0;
        while done < blocks {
            let count = (self.data_bytes() >> BLOCK_SHIFT).min(blocks - done);
            let buf = self.pools.buffers.blocks.alloc((count << BLOCK_SHIFT) as usize).await;
            let data = self.reader.read_blocks(piece.from, source + done, buf).await?;
            self.write_blocks(piece.to, BlockNumbers::From(target + done), data.freeze()).await?;
            done += count;
        }
        Ok(())
    }

    /// Returns the size of one data copy in bytes, which fits in a log record even with a partial block at
    /// each end.
    pub(crate) fn data_bytes(&self) -> u64 {
        let half = (self.base.config.log.record_bytes_max / 2) as u64;
        (half.min(DATA_BYTES_MAX) & !(BLOCK_BYTES as u64 - 1)).max(BLOCK_BYTES as u64)
    }

    /// Copies by reading and writing.
    async fn copy_data(&self, mut piece: Piece) -> Result<(), LaneError> {
        while piece.len > 0 {
            let len = piece.len.min(self.data_bytes());
            self.check_bounds(piece.from, piece.start, len)?;
            let buf = self.pools.buffers.copies.alloc(len as usize).await;
            let data = self.reader.read_bytes(piece.from, piece.start, buf).await?;
            self.write_bytes(piece.to, piece.at, data.freeze()).await?;
            piece.advance(len);
        }
        Ok(())
    }
}

impl Piece {
    /// Skips the first `bytes` bytes.
    const fn advance(&mut self, bytes: u64) {
        self.start += bytes;
        self.at += bytes;
        self.len -= bytes;
    }
}
