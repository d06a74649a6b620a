//! The write path of a volume.

use ashlar_env::Env;
use ashlar_env::buf::Buf;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::format::compression::Compression;
use crate::format::control::Control;
use crate::ids::BLOCK_BYTES;
use crate::lane::io::compression::{Compressor, checksums_of, count_zero_blocks};
use crate::lane::state::VolumeNumber;
use crate::lane::{Inner, LaneError, OPERATION_BYTES};
use crate::log::{LogError, Op};
use crate::rw_lock::SharedGuard;

/// Maximum number of blocks cleared by one log operation, which bounds the time to apply it.
const CLEAR_BLOCKS_MAX: u64 = 1 << 16;

/// Consecutive GC rounds without progress after which a write asks other lanes for space. The write fails if
/// they reclaim none either.
const STALLED_ROUNDS_MAX: u32 = 2;

/// The limit on GC rounds without progress for a lane that has a space reservation.
const STALLED_ROUNDS_MAX_RESERVED: u32 = 16;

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

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Atomically writes whole blocks starting at `first`, and returns once they are durable. The caller must
    /// hold the guard from [`Self::admit_write`].
    pub(crate) async fn write_blocks(
        &self,
        volume: VolumeNumber,
        first: u64,
        data: Buf,
    ) -> Result<(), LaneError> {
        let count = data.len() / BLOCK_BYTES;
        let (zeros, longest_zero_run) = count_zero_blocks(&data);
        if zeros == count {
            return self.append_locked(|| Op::Zero { volume, first, count: count as u32 }).await;
        }
        let duplicates = self.find_duplicates(volume, first, &data).await;
        let references = duplicates.as_ref().map_or(&[][..], |duplicates| &duplicates.references);
        let compression = self.state().compression;
        let should_compress =
            compression != Compression::None || longest_zero_run >= HOLE_BLOCKS_MIN || !references.is_empty();
        let omitted = if should_compress { zeros + references.len() } else { 0 };
        let data_bytes = (count - omitted) * BLOCK_BYTES;
        self.throttle.acquire(data_bytes as u64 + OPERATION_BYTES).await;
        let _thin = self.admit_bytes(volume, data_bytes as u64).await?;
        let compressed = if !should_compress {
            None
        } else {
            let mut compressor =
                Compressor::new(self.pools.buffers.compressed.alloc(data_bytes.max(1)).await);
            let mut references = references.iter().peekable();
            for (nth, block) in (0_u64..).zip(data.chunks_exact(BLOCK_BYTES)) {
                if nth > 0 && nth.is_multiple_of(COMPRESSED_BLOCKS_PER_YIELD) {
                    // Compressing 1 MiB takes milliseconds, so let other tasks run.
                    yield_now().await;
                }
                match references.next_if(|reference| reference.block == first + nth) {
                    Some(_) => compressor.skip(),
                    None => compressor.add(compression, block, &mut self.pools.zstd.borrow_mut()),
                }
            }
            compressor.finish()
        };
        let (payload, checksums) = compressed.unwrap_or_else(|| {
            let checksums = checksums_of(&data);
            (data, checksums)
        });
        let control = (!references.is_empty())
            .then(|| Control::Deduplicate { volume, references: references.into() }.encode().into());
        self.append_locked(|| Op::Data {
            volume,
            first,
            payload: payload.clone(),
            checksums: checksums.clone(),
            control: control.clone(),
        })
        .await
    }

    /// Deallocates the blocks `first..end`, which then read as zeros. The caller must hold the guard from
    /// [`Self::admit_write`].
    pub(crate) async fn clear_blocks(
        &self,
        volume: VolumeNumber,
        mut first: u64,
        end: u64,
        how: Clear,
    ) -> Result<(), LaneError> {
        loop {
            // Skip unmapped ranges: a thin volume may be far larger than the data ever written to it.
            first =
                self.state().volumes.get(&volume).map_or(end, |found| found.tree.empty_subtree_end(first));
            if first >= end {
                return Ok(());
            }
            let count = (end - first).min(CLEAR_BLOCKS_MAX) as u32;
            self.append_locked(|| match how {
                Clear::Zero => Op::Zero { volume, first, count },
                Clear::Unmap => Op::Unmap { volume, first, count },
            })
            .await?;
            first += u64::from(count);
        }
    }

    /// Logs a control operation on volumes or snapshots. Returns once it is durable and applied.
    pub(crate) async fn log_control(&self, control: Control) -> Result<(), LaneError> {
        let bytes: std::sync::Arc<[u8]> = control.encode().into();
        self.append(|| Op::Control(Buf::from_heap(bytes.clone()))).await
    }

    /// Logs a control operation for a caller that already holds the write lock.
    pub(crate) async fn log_control_locked(&self, control: Control) -> Result<(), LaneError> {
        let bytes: std::sync::Arc<[u8]> = control.encode().into();
        self.append_locked(|| Op::Control(Buf::from_heap(bytes.clone()))).await
    }

    async fn append(&self, op: impl Fn() -> Op) -> Result<(), LaneError> {
        let _admitted = self.admit_write().await?;
        self.append_locked(op).await
    }

    /// Waits until a write is admitted. No restore can run while the returned guard is held.
    pub(crate) async fn admit_write(&self) -> Result<SharedGuard<'_>, LaneError> {
        self.wait_for_backpressure().await?;
        let guard = self.write_lock.shared().await;
        // The lane may have been closed during the wait for the write lock.
        self.check()?;
        Ok(guard)
    }

    /// Appends the operation that `op` builds. If the log is out of space, reclaims space and retries.
    async fn append_locked(&self, op: impl Fn() -> Op) -> Result<(), LaneError> {
        let (mut stalled_rounds, mut has_waited) = (0, false);
        loop {
            match self.log().append(op()).await {
                Ok(()) => {
                    if has_waited {
                        self.end_remote_gc_wait();
                    }
                    if self.shared.logged_bytes.get() >= self.budget.checkpoint_bytes()
                        || self.may_need_headroom()
                    {
                        self.shared.work.notify();
                    }
                    return self.check();
                }
                Err(LogError::Full) if stalled_rounds < self.stalled_rounds_max() => {
                    // While GC makes progress, delay the write instead of failing it.
                    stalled_rounds =
                        if Box::pin(self.try_reclaim_space()).await { 0 } else { stalled_rounds + 1 };
                    self.check()?;
                }
                Err(LogError::Full) if Box::pin(self.segments.request_gc()).await => stalled_rounds = 0,
                Err(LogError::Full) if Box::pin(self.wait_for_remote_gc()).await => has_waited = true,
                Err(LogError::Full) => return self.check().and(Err(LaneError::Full)),
                Err(error @ (LogError::Failed(_) | LogError::Fenced { .. } | LogError::Commit(_))) => {
                    return Err(self.fail(error.into()));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the limit on GC rounds without progress. Reserved space is guaranteed to exist, but may take
    /// more rounds to reclaim.
    fn stalled_rounds_max(&self) -> u32 {
        if self.reservation.is_active() { STALLED_ROUNDS_MAX_RESERVED } else { STALLED_ROUNDS_MAX }
    }

    /// Applies backpressure: waits while the log to replay or the dirty map pages exceed their limits.
    async fn wait_for_backpressure(&self) -> Result<(), LaneError> {
        let is_admitted =
            || self.shared.logged_bytes.get() < self.config.checkpoint_bytes_max || self.check().is_err();
        if !is_admitted() {
            self.shared.work.notify();
            self.scheduler.wait_for_replicas_until(is_admitted).await?;
        }
        self.wait_for_headroom().await?;
        self.check()
    }
}
