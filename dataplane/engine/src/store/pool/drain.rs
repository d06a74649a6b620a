//! Draining a store: moves its chunks to the other stores.
//!
//! Chunks move one at a time. A chunk in state *copying* is created on another store and the data is copied.
//! Source and target are read back and compared, the target is sealed, and handles switch to it. The source
//! is deleted once its last read has completed. After a crash before the seal, the target slot is free. A
//! crash after the seal leaves two identical chunks, one of which is deleted when its store is added to the
//! pool.

use std::rc::Rc;

use ashlar_codec::crc32c_append;
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{ChunkLocation, PlacementHint, Pool, PoolError, PoolInner};
use crate::chunks::{Chunk, ChunkStat, Chunks, Seal, StoreError};
use crate::ids::ChunkId;
use crate::store::{ChunkStore, LocalChunk};

/// Bytes copied per I/O. A pool uses a single buffer of this size class for copying.
const PIECE_BYTES: u32 = 256 << 10;

/// Maximum number of attempts to copy a chunk whose read-back does not match.
const COPY_ATTEMPTS_MAX: u32 = 3;

/// The progress of a drain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Chunks moved.
    pub chunks_moved: usize,
    /// Sealed chunks on the store when the drain started.
    pub chunks_total: usize,
    /// Bytes moved.
    pub bytes_moved: u64,
}

/// The result of a drain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drained {
    /// The chunks and bytes moved.
    pub progress: Progress,
    /// Chunks that are still open or being created. Drain again once their writers have sealed them.
    pub open: Vec<ChunkId>,
    /// Chunks that could not be read or failed verification. They stay on the store and must be repaired from
    /// another replica.
    pub unreadable: Vec<ChunkId>,
}

/// The result of moving one chunk.
enum MoveResult {
    /// The chunk was moved; holds its length in bytes.
    Bytes(u32),
    /// The chunk is not sealed, or is no longer on this store.
    Skipped,
    Unreadable,
    NoTarget(StoreError),
}

/// The reason a chunk copy failed.
enum CopyError {
    Source,
    /// Reading back the source or the target returned data other than what was copied.
    Mismatch,
    Target(StoreError),
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Closes a store to new chunks and moves all its sealed chunks to the other stores. Once it is empty,
    /// the device can be removed. The future may be dropped, and the drain restarted, at any time.
    ///
    /// # Errors
    /// * [`PoolError::Unknown`] if the store is not in the pool or was removed during the drain. Its
    ///   remaining chunks were then not moved, although the pool no longer lists them.
    /// * [`PoolError::NoTarget`] if no other store accepts a chunk.
    pub async fn drain(
        &self,
        device: Uuid,
        mut progress: impl FnMut(Progress),
    ) -> Result<Drained, PoolError> {
        let member = self.inner.member(device)?;
        member.closed.set(true);
        let sealed: Vec<_> =
            self.inner.on(device).into_iter().filter(|location| is_sealed(location)).collect();
        let mut drained = Drained::default();
        drained.progress.chunks_total = sealed.len();
        for (index, location) in sealed.iter().enumerate() {
            let inner = Rc::clone(&self.inner);
            let at = Rc::clone(location);
            // A move runs to completion even if this future is dropped.
            let moved = self.inner.detacher.run(async move { inner.relocate(&at, device).await });
            match moved.await {
                MoveResult::Bytes(bytes) => {
                    drained.progress.chunks_moved += 1;
                    drained.progress.bytes_moved += u64::from(bytes);
                }
                MoveResult::Skipped => {}
                MoveResult::Unreadable => drained.unreadable.push(location.id),
                MoveResult::NoTarget(error) => {
                    return Err(PoolError::NoTarget { device, left: sealed.len() - index, error });
                }
            }
            progress(drained.progress);
        }
        if !self.inner.member(device).is_ok_and(|now| Rc::ptr_eq(&now, &member)) {
            return Err(PoolError::Unknown { device });
        }
        self.inner.forget_abandoned(device);
        // Owners on other nodes list their chunks again, and replace those that are still here.
        self.inner.note_change();
        let left = self.inner.on(device).into_iter().map(|location| location.id);
        drained.open = left.filter(|id| !drained.unreadable.contains(id)).collect();
        Ok(drained)
    }

    /// Lets a store accept new chunks again after an aborted drain.
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub fn reopen(&self, device: Uuid) -> Result<(), PoolError> {
        self.inner.member(device)?.closed.set(false);
        Ok(())
    }
}

pub(super) fn is_sealed<E: Env, D: Disk>(location: &ChunkLocation<E, D>) -> bool {
    PoolInner::stat(location).is_some_and(|stat| stat.sealed.is_some())
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Forgets the chunks that their lanes have deleted, but that stay on `device` because it rejects writes.
    /// An unsealed one can be neither sealed nor moved, so it would keep a drain from ever finishing.
    fn forget_abandoned(&self, device: Uuid) {
        for location in self.on(device) {
            if location.is_abandoned.get() && !location.busy.get() {
                location.chunk.take();
                self.locations.borrow_mut().remove(&location.id);
            }
        }
    }

    async fn relocate(&self, location: &ChunkLocation<E, D>, from: Uuid) -> MoveResult {
        self.detacher.wait_until(&self.chunk_idle, || !location.busy.replace(true)).await;
        let moved = self.relocate_locked(location, from).await;
        location.is_unreadable.set(matches!(moved, MoveResult::Unreadable));
        location.pending_device.set(None);
        location.busy.set(false);
        self.chunk_idle.notify();
        moved
    }

    async fn relocate_locked(&self, location: &ChunkLocation<E, D>, from: Uuid) -> MoveResult {
        let (Some(chunk), Some(stat)) = (location.chunk(), Self::stat(location)) else {
            return MoveResult::Skipped;
        };
        let Some(seal) = stat.sealed.filter(|_| location.device.get() == from) else {
            return MoveResult::Skipped;
        };
        let begin = |store: ChunkStore<E, D>| store.begin_copy(stat);
        let mut tries = 0;
        loop {
            tries += 1;
            let copy =
                match self.try_stores(location, Some(from), false, &PlacementHint::default(), begin).await {
                    Ok(copy) => copy,
                    Err(error) => return MoveResult::NoTarget(error),
                };
            match self.copy(&chunk, &copy, stat, seal).await {
                // The source store was removed during the copy. When it returns, the chunk would exist twice.
                Ok(()) if location.chunk.borrow().is_none() => {
                    let _ = copy.store().evict(stat.id).await;
                    return MoveResult::Skipped;
                }
                Ok(()) => {
                    location.device.set(copy.store().device());
                    *location.chunk.borrow_mut() = Some(copy);
                    // An error means that the store has failed. The leftover is found when it is added again.
                    let _ = chunk.store().evict(stat.id).await;
                    return MoveResult::Bytes(seal.length);
                }
                Err(error @ (CopyError::Source | CopyError::Mismatch)) => {
                    let _ = copy.store().evict(stat.id).await;
                    if matches!(error, CopyError::Source) || tries == COPY_ATTEMPTS_MAX {
                        return MoveResult::Unreadable;
                    }
                }
                // The target store has failed and will not be chosen again.
                Err(CopyError::Target(_)) if copy.store().info().failed => {}
                Err(CopyError::Target(error)) => {
                    let _ = copy.store().evict(stat.id).await;
                    return MoveResult::NoTarget(error);
                }
            }
        }
    }

    /// Copies `chunk` to `copy`, verifies the data, and seals `copy`.
    async fn copy(
        &self,
        chunk: &LocalChunk<E, D>,
        copy: &LocalChunk<E, D>,
        stat: ChunkStat,
        seal: Seal,
    ) -> Result<(), CopyError> {
        let written = self.transfer(chunk, copy, stat, seal).await?;
        let copied = self.checksum(copy, seal).await.map_err(CopyError::Target)?;
        // Read the source again: a device may return wrong data transiently, and the source is deleted next.
        // A read error now does not invalidate the data read before.
        let read = self.checksum(chunk, seal).await;
        if copied != written || read.is_ok_and(|read| read != written) {
            return Err(CopyError::Mismatch);
        }
        copy.seal_now(Ok(()), seal).await.map_err(CopyError::Target)
    }

    /// Copies the data and returns its CRC32C.
    async fn transfer(
        &self,
        chunk: &LocalChunk<E, D>,
        copy: &LocalChunk<E, D>,
        stat: ChunkStat,
        seal: Seal,
    ) -> Result<u32, CopyError> {
        let (from_align, to_align) = (chunk.align_bytes(), copy.align_bytes());
        let mut crc = 0;
        for at in (0..seal.length).step_by(PIECE_BYTES as usize) {
            let len = PIECE_BYTES.min(seal.length - at);
            let (source_bytes, target_bytes) =
                (len.next_multiple_of(from_align), len.next_multiple_of(to_align));
            let buf = self.scratch.alloc(source_bytes as usize).await;
            let data = chunk.read(at, buf).await.map_err(|_| CopyError::Source)?;
            crc = crc32c_append(crc, &data[..len as usize]);
            let data = data.freeze();
            // Pad with zeros if the target has a larger alignment. The tail buffer is of another size class
            // and only the holder of the main buffer allocates it, so that allocation never waits.
            let pieces = if target_bytes <= source_bytes {
                vec![data.slice(0, target_bytes as usize)]
            } else {
                let aligned_bytes = source_bytes / to_align * to_align;
                let mut tail = self.scratch.alloc((target_bytes - aligned_bytes) as usize).await;
                tail.fill(0);
                tail[..(source_bytes - aligned_bytes) as usize]
                    .copy_from_slice(&data[aligned_bytes as usize..]);
                vec![data.slice(0, aligned_bytes as usize), tail.freeze()]
            };
            copy.append_now(stat.epoch, at, &pieces).await.map_err(CopyError::Target)?;
        }
        Ok(crc)
    }

    async fn checksum(&self, chunk: &LocalChunk<E, D>, seal: Seal) -> Result<u32, StoreError> {
        let align = chunk.align_bytes();
        let mut crc = 0;
        for at in (0..seal.length).step_by(PIECE_BYTES as usize) {
            let len = PIECE_BYTES.min(seal.length - at);
            let buf = self.scratch.alloc(len.next_multiple_of(align) as usize).await;
            let data = chunk.read(at, buf).await?;
            crc = crc32c_append(crc, &data[..len as usize]);
        }
        Ok(crc)
    }
}
