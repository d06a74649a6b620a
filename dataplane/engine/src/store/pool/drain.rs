//! Draining a store: moves its chunks to the other stores.
//!
//! Chunks move one at a time. A chunk in state *copying* is created on another store, whose driver copies the data.
//! Source and target are read back and compared, the target is sealed, and handles switch to it. The source
//! is deleted once its last read has completed. After a crash before the seal, the target slot is free. A
//! crash after the seal leaves two identical chunks, one of which is deleted when its store is added to the
//! pool.

use std::rc::Rc;

use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{ChunkLocation, Creation, PlacementHint, Pool, PoolError, PoolInner};
use crate::chunks::StoreError;
use crate::ids::ChunkId;
use crate::slices::drain;
use crate::store::copy::{CopyError, Source};
use crate::store::status::ChunkRecord;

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
        let store = self.inner.store(device)?;
        store.set_closed(true);
        let sealed = self.inner.select_on(device, |it| it.is_sealed().then(|| Rc::clone(it))).await;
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
                    self.inner.note_change();
                    return Err(PoolError::NoTarget { device, left: sealed.len() - index, error });
                }
            }
            progress(drained.progress);
        }
        drain(sealed).await;
        self.inner.select_on(device, |location| self.inner.forget_if_abandoned(location)).await;
        // Owners on other reactors and nodes list their chunks again, and replace those that are still here.
        self.inner.note_change();
        let is_readable = |id: &ChunkId| !drained.unreadable.contains(id);
        drained.open = self.inner.select_on(device, |location| Some(location.id).filter(is_readable)).await;
        if store.is_removed() {
            return Err(PoolError::Unknown { device });
        }
        Ok(drained)
    }

    /// Closes a store to new chunks if it has none. Otherwise returns the number of lanes that have some.
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub async fn close_if_empty(&self, device: Uuid) -> Result<usize, PoolError> {
        let store = self.inner.store(device)?;
        let was_open = store.is_open();
        // First, because a lane that the walk has passed could create a chunk.
        store.set_closed(true);
        let lanes = self.lanes_on(device).await.len();
        if lanes > 0 && was_open {
            store.set_closed(false);
        }
        Ok(lanes)
    }

    /// Lets a store accept new chunks again after an aborted drain.
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub fn reopen(&self, device: Uuid) -> Result<(), PoolError> {
        self.inner.store(device)?.set_closed(false);
        Ok(())
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Forgets a chunk that its lane has deleted, but that stays on its device because that rejects writes.
    /// An unsealed one can be neither sealed nor moved, so it would keep a drain from ever finishing.
    fn forget_if_abandoned(&self, location: &ChunkLocation<E, D>) -> Option<()> {
        (location.is_abandoned.get() && !location.busy.get()).then(|| {
            self.locations.borrow_mut().remove(location);
        })
    }

    async fn relocate(&self, location: &ChunkLocation<E, D>, from: Uuid) -> MoveResult {
        self.detacher.wait_until(&self.chunk_idle, || !location.busy.replace(true)).await;
        let moved = self.relocate_locked(location, from).await;
        location.is_unreadable.set(matches!(moved, MoveResult::Unreadable));
        self.locations.borrow_mut().set_pending(location, None);
        location.busy.set(false);
        self.chunk_idle.notify();
        moved
    }

    async fn relocate_locked(&self, location: &ChunkLocation<E, D>, from: Uuid) -> MoveResult {
        let Some((device, ChunkRecord { stat, slot, .. })) = location.get() else {
            return MoveResult::Skipped;
        };
        let Some(seal) = stat.sealed.filter(|_| device.device() == from) else { return MoveResult::Skipped };
        let source = Source { stat, seal, place: device.place(slot), align_bytes: device.info().align_bytes };
        let mut tries = 0;
        loop {
            tries += 1;
            let (target, record) =
                match self.try_stores(location, Creation::Copy(stat), &PlacementHint::default()).await {
                    Ok(created) => created,
                    Err(error) => return MoveResult::NoTarget(error),
                };
            let result = match target.copy(source).await {
                // The source store was removed during the copy. When it returns, the chunk would exist twice.
                _ if device.is_removed() => Some(MoveResult::Skipped),
                Ok(()) => {
                    self.locations.borrow_mut().set_device(location, &target, ChunkRecord { stat, ..record });
                    device.evict(stat.id).await;
                    return MoveResult::Bytes(seal.length);
                }
                Err(CopyError::Mismatch) if tries < COPY_ATTEMPTS_MAX => None,
                Err(CopyError::Source | CopyError::Mismatch) => Some(MoveResult::Unreadable),
                // The target store has failed and will not be chosen again.
                Err(CopyError::Target(_)) if target.info().failed => continue,
                Err(CopyError::Target(error)) => Some(MoveResult::NoTarget(error)),
            };
            target.evict(stat.id).await;
            if let Some(result) = result {
                return result;
            }
        }
    }
}
