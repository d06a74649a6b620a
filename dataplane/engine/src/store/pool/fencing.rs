//! The fences of a pool's lanes, whose previous owners may still be running.
//!
//! A fence is complete on a device once it is durable there, and no change of an older epoch is in flight. An
//! older append on a slow device could otherwise be acknowledged after the new owner has read the log.
//!
//! A pool with one store of a lane waits for every device that has chunks of it, so the store is absent while
//! one hangs. A pool with several must not lose them all that way. It leaves the device behind instead: to that
//! lane the device is missing, until it has completed the fence and responded to a read.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::disk::DiskError;
use ashlar_env::join::{join, join_until};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::timeouts::DeviceTimeouts;
use super::{ChunkLocation, Pool, PoolChunk, PoolDevice, PoolInner, first_of};
use crate::chunks::{Chunk, Inventory, StoreError, heap_buffer};
use crate::format::store::FenceEntry;
use crate::ids::{Epoch, LaneKey};
use crate::slices::SLICE_ITEMS;
use crate::timeout::pause_tolerant_sleep;

/// Time to wait for the remaining devices once a fence is durable on one. Much shorter than recovery's
/// timeout for the whole fence.
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The time that a device gets if the lane may be unable to do without it: another device is missing, or this one has
/// completed the lane's previous fence late, and so is slow and not hung.
const SLOW_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The highest fences that were requested, or found on any device. They outlive the devices that store them.
#[derive(Default)]
pub(super) struct LaneFences {
    lanes: RefCell<BTreeMap<LaneKey, LaneFence>>,
    /// The devices that a fence has left behind, and that have not completed it since. Usually empty.
    behind: RefCell<Vec<(LaneKey, Epoch, Uuid)>>,
}

#[derive(Clone, Copy)]
struct LaneFence {
    epoch: Epoch,
    grace_period: Duration,
    is_complete: bool,
    /// True if a device has caught up with this fence.
    was_late: bool,
}

impl LaneFences {
    /// Returns the fence of lane `key`, or epoch 0 if it has none.
    pub fn epoch_of(&self, key: LaneKey) -> Epoch {
        self.lanes.borrow().get(&key).map_or(Epoch(0), |fence| fence.epoch)
    }

    fn all(&self) -> Vec<FenceEntry> {
        self.lanes.borrow().iter().map(|(&key, fence)| FenceEntry { key, epoch: fence.epoch }).collect()
    }

    /// Returns true if the chunks of lane `key` on `device` are invisible.
    pub fn hides(&self, key: LaneKey, device: Uuid) -> bool {
        self.behind.borrow().iter().any(|it| (it.0, it.2) == (key, device))
    }

    /// Returns true if any device is invisible to lane `key`.
    pub fn hides_any(&self, key: LaneKey) -> bool {
        self.behind.borrow().iter().any(|it| it.0 == key)
    }

    /// Returns true if `device` has yet to complete the fence of any lane.
    pub fn is_behind(&self, device: Uuid) -> bool {
        self.behind.borrow().iter().any(|it| it.2 == device)
    }

    pub fn forget_lane(&self, key: LaneKey) {
        self.lanes.borrow_mut().remove(&key);
        self.behind.borrow_mut().retain(|it| it.0 != key);
    }

    pub fn forget_device(&self, device: Uuid) {
        self.behind.borrow_mut().retain(|it| it.2 != device);
    }

    /// Raises the fence of lane `key` in memory, and returns it.
    fn raise(&self, key: LaneKey, epoch: Epoch) -> Result<LaneFence, StoreError> {
        let mut lanes = self.lanes.borrow_mut();
        let was_late = match lanes.get(&key) {
            Some(fence) if fence.epoch > epoch => return Err(StoreError::Fenced { fence: fence.epoch.0 }),
            Some(fence) if fence.epoch == epoch => return Ok(*fence),
            previous => previous.is_some_and(|fence| fence.was_late),
        };
        let grace_period = if was_late { SLOW_GRACE_PERIOD } else { GRACE_PERIOD };
        let fence = LaneFence { epoch, grace_period, is_complete: false, was_late: false };
        lanes.insert(key, fence);
        Ok(fence)
    }

    /// Records that a fence is complete, except on the devices `behind`.
    fn complete(&self, key: LaneKey, epoch: Epoch, behind: &[Uuid]) -> Result<(), StoreError> {
        match self.lanes.borrow_mut().get_mut(&key) {
            // Each store in the pool requests the fence. The first may have listed the devices already.
            Some(fence) if fence.epoch == epoch && fence.is_complete => return Ok(()),
            Some(fence) if fence.epoch == epoch => fence.is_complete = true,
            Some(fence) => return Err(StoreError::Fenced { fence: fence.epoch.0 }),
            // The lane was discarded meanwhile.
            None => return Err(DiskError::Gone.into()),
        }
        let mut all = self.behind.borrow_mut();
        all.retain(|it| it.0 != key);
        all.extend(behind.iter().map(|device| (key, epoch, *device)));
        Ok(())
    }

    fn catch_up(&self, key: LaneKey, epoch: Epoch, device: Uuid) {
        if self.behind.borrow_mut().extract_if(.., |it| *it == (key, epoch, device)).count() > 0
            && let Some(fence) = self.lanes.borrow_mut().get_mut(&key)
        {
            fence.was_late = true;
        }
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Returns the highest fence of lane `key`, or epoch 0 if it has none.
    #[must_use]
    pub fn fence_of(&self, key: LaneKey) -> Epoch {
        self.inner.fences.epoch_of(key)
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Adds the fences of a new device to the pool's, and raises those on all writable stores. An unresponsive store
    /// enforces them before any later job, and persists them when it responds.
    pub(super) async fn share_fences(&self, found: &[FenceEntry]) -> Result<(), StoreError> {
        for fence in found {
            // It fails if the pool has a higher one.
            let _ = self.fences.raise(fence.key, fence.epoch);
        }
        let stores = self.stores.borrow().clone();
        let mut timeouts = DeviceTimeouts::new(&self.env);
        let merges: Vec<_> = stores.iter().map(|store| store.merge_fences(self.fences.all())).collect();
        for (store, merge) in stores.iter().zip(merges) {
            match timeouts.wait(store.device(), merge).await {
                None | Some(Ok(())) => {}
                Some(Err(StoreError::Disk(_))) if store.info().failed => {}
                Some(Err(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns one of the first chunks of lane `key` on `store`.
    pub(super) async fn any_chunk_on(
        &self,
        store: &PoolDevice<E, D>,
        key: LaneKey,
    ) -> Option<PoolChunk<E, D>> {
        let open = |it: &Rc<ChunkLocation<E, D>>| {
            let matches = it.id.lane.key == key && it.stat().is_some() && it.device() == store.device();
            matches.then(|| PoolChunk { location: Rc::clone(it), store_class: None })
        };
        let open_id = |id| self.locations.borrow().get(&id).and_then(open);
        let slice = self.locations.borrow().slice(Some(first_of(key)), SLICE_ITEMS);
        if let Some(chunk) = open_id(first_of(key)).or_else(|| slice.iter().find_map(open)) {
            return Some(chunk);
        }
        // The store's own table leads past the chunks of the other devices.
        let last = slice.get(SLICE_ITEMS - 1).filter(|last| last.id.lane.key == key)?;
        store.page(Some(last.id)).await.ok()?.iter().find_map(|record| open_id(record.stat.id))
    }

    /// Waits until a fence is complete on `store`. With `must_read`, also until the device has responded to a read of
    /// one of the lane's chunks: recovery would wait for a device on which only reads hang.
    async fn complete_fence_on(
        &self,
        store: &PoolDevice<E, D>,
        key: LaneKey,
        epoch: Epoch,
        must_read: bool,
    ) -> Result<(), StoreError> {
        let read = async {
            if must_read && let Some(chunk) = self.any_chunk_on(store, key).await {
                drop(chunk.read(0, heap_buffer(store.info().align_bytes as usize).await).await);
            }
            Ok(())
        };
        // Concurrently, so that the grace period need not cover two slow operations.
        let both: [Pin<Box<dyn Future<Output = _>>>; 2] =
            [Box::pin(store.complete_fence(key, epoch)), Box::pin(read)];
        join(both).await.into_iter().collect()
    }

    /// Fences lane `key`, and leaves up to `spare` unresponsive devices behind. Repeating a complete fence waits
    /// for no device.
    pub(super) async fn fence(
        self: Rc<Self>,
        key: LaneKey,
        epoch: Epoch,
        spare: usize,
    ) -> Result<(), StoreError> {
        let fence = self.fences.raise(key, epoch)?;
        let started = self.env.now();
        if fence.is_complete {
            return Ok(());
        }
        self.persist_fence(key, epoch).await?;
        // Any other device receives the fence before the lane's next chunk, because its jobs start in order.
        let mut stores = self.stores.borrow().clone();
        stores.retain(|store| self.locations.borrow().has_lane_on(key, store.device()));
        let pending = RefCell::new(stores.iter().map(|store| store.device()).collect::<Vec<_>>());
        let progressed = WaitList::default();
        let all = join(stores.iter().map(async |store| {
            let completed = self.complete_fence_on(store, key, epoch, spare > 0).await;
            pending.borrow_mut().retain(|device| *device != store.device());
            progressed.notify();
            completed
        }));
        let can_leave = async {
            let is_partial = self.inventory() == Some(Inventory::Partial);
            let grace_period = if is_partial { SLOW_GRACE_PERIOD } else { fence.grace_period };
            let left = grace_period.saturating_sub(self.env.now().since(started));
            pause_tolerant_sleep(self.env.clone(), left.max(GRACE_PERIOD / 10)).await;
            progressed.wait_until(|| (1..=spare).contains(&pending.borrow().len())).await;
        };
        with_deadline(can_leave, all).await.into_iter().flatten().collect::<Result<(), _>>()?;
        // A device that has left the pool meanwhile accepts no changes, once its driver knows that.
        self.detached.wait_until(|| !self.detaching.borrow().iter().any(|lanes| lanes.contains(&key))).await;
        let mut behind = pending.take();
        behind.retain(|device| self.store(*device).is_ok());
        self.fences.complete(key, epoch, &behind)?;
        for store in stores.into_iter().filter(|store| behind.contains(&store.device())) {
            let pool = Rc::clone(&self);
            self.env.spawn(async move {
                // After an error, the device has failed or a later fence has taken over.
                let _ = pool.complete_fence_on(&store, key, epoch, true).await;
                pool.fences.catch_up(key, epoch, store.device());
                pool.note_change();
            });
        }
        Ok(())
    }

    /// Raises a fence on every writable store. A store rejects older writers as soon as its driver has the request, so it suffices
    /// that one persists the fence. The others then get [`GRACE_PERIOD`]; a slower store persists it when it
    /// responds.
    async fn persist_fence(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        let stores = self.stores.borrow().clone();
        // Start the fence on every store before waiting for any.
        let started: Vec<_> = stores.iter().map(|store| store.fence(key, epoch)).collect();
        let is_raised = &Cell::new(false);
        let raised = &WaitList::default();
        let fences = started.into_iter().map(|fence| async move {
            let outcome = fence.await;
            if outcome.is_ok() {
                is_raised.set(true);
                raised.notify();
            }
            outcome
        });
        let deadline = async {
            raised.wait_until(|| is_raised.get()).await;
            pause_tolerant_sleep(self.env.clone(), GRACE_PERIOD).await;
        };
        let mut failure = Ok(());
        for (fence, store) in join_until(deadline, fences).await.into_iter().zip(&stores) {
            match fence {
                None | Some(Ok(())) => {}
                // A failed store rejects appends anyway, and adopts the pool's fences when it returns.
                Some(Err(error @ StoreError::Disk(_))) if store.info().failed => {
                    failure = failure.and(Err(error));
                }
                Some(Err(error)) => return Err(error),
            }
        }
        // A pool without devices is unavailable, as it was while its last one was being removed.
        if is_raised.get() { Ok(()) } else { failure.and(Err(DiskError::Gone.into())) }
    }
}
