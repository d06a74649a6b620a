//! Draining a store: moves its chunks to the other stores.
//!
//! Several chunks move at a time. A chunk in state *copying* is created on another store, whose driver copies the data.
//! Source and target are read back and compared, the target is sealed, and handles switch to it. The source
//! is deleted once its last read has completed. After a crash before the seal, the target slot is free. A
//! crash after the seal leaves two identical chunks, one of which is deleted when its store is added to the
//! pool.

use std::future::poll_fn;
use std::rc::Rc;

use ashlar_env::slots::Slots;
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{ChunkLocation, Creation, PlacementHint, Pool, PoolDevice, PoolError, PoolInner};
use crate::chunks::StoreError;
use crate::ids::ChunkId;
use crate::slices::{SLICE_ITEMS, pace};
use crate::store::copy::{COPIES_MAX, CopyError, Source};
use crate::store::status::ChunkRecord;

/// Maximum number of attempts to copy a chunk whose read-back does not match.
const COPY_ATTEMPTS_MAX: u32 = 3;

/// The number of concurrent copies per target device: one can write while the other reads.
const COPIES_PER_TARGET: usize = 2;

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
    /// another replica. In ascending order.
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
        let mut drained =
            self.move_sealed(&store, &mut progress).await.inspect_err(|_| self.inner.note_change())?;
        self.inner.select_on(device, |location| self.inner.forget_if_abandoned(location)).await;
        // Owners on other reactors and nodes list their chunks again, and replace those that are still here.
        self.inner.note_change();
        let is_readable = |id: &ChunkId| drained.unreadable.binary_search(id).is_err();
        drained.open = self.inner.select_on(device, |location| Some(location.id).filter(is_readable)).await;
        if store.is_removed() {
            return Err(PoolError::Unknown { device });
        }
        Ok(drained)
    }

    /// Moves the sealed chunks of `store`. Starts no further move once one has found no target.
    async fn move_sealed(
        &self,
        store: &PoolDevice<E, D>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Drained, PoolError> {
        let device = store.device();
        let sealed = self.inner.select_on(device, |it| it.is_sealed().then_some(it.id)).await;
        let mut drained = Drained::default();
        drained.progress.chunks_total = sealed.len();
        let (mut waiting, mut moves) = (sealed.iter().copied(), Slots::new(COPIES_MAX));
        let (mut done, mut failure) = (0, None);
        loop {
            // Ramp up, so that a drain that cannot succeed takes few slots from the hosts.
            let window = (COPIES_PER_TARGET * self.writable_devices()).clamp(1, COPIES_MAX).min(done + 1);
            while moves.len() < window
                && failure.is_none()
                && !store.is_removed()
                && let Some(id) = waiting.next()
            {
                let (inner, location) =
                    (Rc::clone(&self.inner), self.inner.locations.borrow().get(&id).cloned());
                let relocate = async move {
                    let Some(location) = location else { return (id, MoveResult::Skipped) };
                    (id, inner.relocate(&location, device).await)
                };
                // A move runs to completion even if this future is dropped.
                moves.insert_with(|| self.inner.detacher.run(relocate));
            }
            let Some((_, (id, moved))) = poll_fn(|cx| moves.poll_next(cx)).await else { break };
            match moved {
                MoveResult::Bytes(bytes) => {
                    drained.progress.chunks_moved += 1;
                    drained.progress.bytes_moved += u64::from(bytes);
                }
                MoveResult::Skipped => {}
                MoveResult::Unreadable => {
                    drained.unreadable.insert(drained.unreadable.partition_point(|other| *other < id), id);
                }
                MoveResult::NoTarget(error) => {
                    failure.get_or_insert(error);
                    continue;
                }
            }
            done += 1;
            progress(drained.progress);
            pace(done, SLICE_ITEMS).await;
        }
        failure.map_or(Ok(drained), |error| {
            Err(PoolError::NoTarget { device, left: sealed.len() - done, error })
        })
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
        let is_sealed = location.is_sealed();
        let moved = self.relocate_locked(location, from).await;
        location.is_unreadable.set(matches!(moved, MoveResult::Unreadable));
        // A new chunk may have taken the ID since the drain has listed it. Its pending device is not this move's.
        if is_sealed {
            self.locations.borrow_mut().set_pending(location, None);
        }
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
