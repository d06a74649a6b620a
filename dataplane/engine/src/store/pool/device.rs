//! The pool's view of one device, whose store lives on the reactor that drives it.
//!
//! The pool sends its commands there as jobs, which start in the order in which they were sent. Each reply brings the
//! store's status. The store of the pool's own reactor is called directly.

use std::cell::{Cell, RefCell};
use std::future::{Future, ready};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::mesh::ReactorId;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::{DetachOnDrop, Detacher, WaitList};
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Disk, Env, Instant};
use uuid::Uuid;

use crate::chunks::{Chunks, Reserve, Seal, StoreError, StoreInfo};
use crate::format::store::{FenceEntry, Label};
use crate::ids::{ChunkId, DeviceClass, Epoch, LaneKey};
use crate::protocol::{BoxedFuture, GONE, Place, one_shot};
use crate::store::driver::Attached;
use crate::store::status::ChunkRecord;
use crate::store::{Attachment, ChunkStore, Driver, StoreStatus, reserve_slots};
use crate::timeout::pause_tolerant_sleep;

/// Timeout for creating a chunk, after which new chunks are placed on other devices.
const CREATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The duration of a creation from which any other device is preferred. It is less than a lane waits for a replica.
const CREATION_LAG: Duration = Duration::from_millis(500);

type Outcome<T> = BoxedFuture<Result<T, StoreError>>;

/// A device of a pool.
pub struct PoolDevice<E, D> {
    /// That of the pool's reactor.
    driver: Rc<Driver<E, D>>,
    /// That of the pool.
    detacher: Rc<Detacher>,
    id: Uuid,
    reactor: ReactorId,
    number: u64,
    /// The store, while it is attached to the pool's reactor.
    local: RefCell<Option<ChunkStore<E, D>>>,
    /// The last reported status, if the store is not local.
    status: Rc<RefCell<StoreStatus>>,
    /// The value of `StoreStatus::creations` once all jobs have arrived.
    creations: Cell<u64>,
    /// The creations, seals and deletions whose results the pool has yet to record.
    changes: RefCell<Vec<Change>>,
    changed: WaitList,
    /// Number of chunk creations in flight that have exceeded `CREATION_TIMEOUT`.
    timed_out_creations: Cell<u32>,
    refreshes: Cell<u32>,
    class: Cell<DeviceClass>,
    /// The class before the last change, and the time until which the device may serve that class.
    former_class: Cell<Option<(DeviceClass, Instant)>>,
    is_closed: Cell<bool>,
    is_leaving: Cell<bool>,
    is_removed: Cell<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Change {
    key: LaneKey,
    epoch: Epoch,
    /// The start, if it is a creation.
    creating_since: Option<Instant>,
}

impl<E: Env, D: Disk> PoolDevice<E, D> {
    /// Returns the device's UUID.
    #[must_use]
    pub fn device(&self) -> Uuid {
        self.id
    }

    /// Returns the device's class.
    #[must_use]
    pub fn class(&self) -> DeviceClass {
        self.class.get()
    }

    /// Returns the store's geometry and last known state. A device that has left the pool counts as failed.
    #[must_use]
    pub fn info(&self) -> StoreInfo {
        if let Some(store) = &*self.local.borrow() {
            return store.info();
        }
        let info = self.status.borrow().info;
        let free = info.free.saturating_sub(self.unreported_creations());
        StoreInfo { free, failed: info.failed || self.is_removed.get(), ..info }
    }

    /// Returns the store's status, as of its last reply. [`Self::refresh`] gets a current one.
    #[must_use]
    pub fn status(&self) -> StoreStatus {
        self.local.borrow().as_ref().map_or_else(|| self.status.borrow().clone(), ChunkStore::status)
    }

    /// Runs [`ChunkStore::refresh`], and scales the store's GC reserve if it has grown.
    ///
    /// # Errors
    /// Those of [`ChunkStore::refresh`].
    pub async fn refresh(&self, size_bytes_min: u64) -> Result<(), StoreError> {
        self.refreshes.update(|count| count + 1);
        let refreshed = self.call(move |it| {
            Box::pin(async move {
                let slots = it.store.info().slots;
                let refreshed = it.store.refresh(size_bytes_min).await;
                if it.store.info().slots != slots {
                    it.store.set_reserve(reserve_slots(it.store.info().slots));
                }
                refreshed
            })
        });
        let refreshed = refreshed.await;
        self.refreshes.update(|count| count - 1);
        refreshed
    }

    /// Returns true while [`Self::refresh`] runs.
    #[must_use]
    pub fn is_refreshing(&self) -> bool {
        self.refreshes.get() > 0
    }

    /// Starts [`ChunkStore::probe`].
    pub fn start_probe(&self) {
        drop(self.call(|it| {
            drop(it.store.probe());
            Box::pin(ready(Ok(())))
        }));
    }

    /// Returns the device of `attachment`, closed to new chunks.
    pub(super) fn new(
        driver: &Rc<Driver<E, D>>,
        detacher: &Rc<Detacher>,
        attachment: Attachment,
        class: DeviceClass,
    ) -> Rc<Self> {
        let Attachment { reactor, number, status, .. } = attachment;
        let local = driver.attached(number).filter(|_| reactor == driver.local_id());
        Rc::new(Self {
            driver: Rc::clone(driver),
            detacher: Rc::clone(detacher),
            id: status.info.device,
            reactor,
            number,
            local: RefCell::new(local.map(|attached| attached.store.clone())),
            creations: Cell::new(status.creations),
            status: Rc::new(RefCell::new(status)),
            changes: RefCell::default(),
            changed: WaitList::default(),
            timed_out_creations: Cell::new(0),
            refreshes: Cell::new(0),
            class: Cell::new(class),
            former_class: Cell::new(None),
            is_closed: Cell::new(true),
            is_leaving: Cell::new(false),
            is_removed: Cell::new(false),
        })
    }

    /// Returns the driver of the pool's reactor.
    pub(crate) fn driver(&self) -> &Driver<E, D> {
        &self.driver
    }

    /// Returns the store, if the pool's reactor drives it.
    pub(super) fn local(&self) -> Option<ChunkStore<E, D>> {
        self.local.borrow().clone()
    }

    pub(super) fn place(&self, slot: u32) -> Place {
        Place { device: self.id, driver: self.reactor, slot }
    }

    /// Returns the number of free slots, including the reserve.
    pub(super) fn free_with_reserve(&self) -> u32 {
        match &*self.local.borrow() {
            Some(store) => store.free_with_reserve(),
            None => self.status.borrow().free_with_reserve.saturating_sub(self.unreported_creations()),
        }
    }

    /// Returns the number of creations that the last status does not reflect. Each takes a slot, which placement must
    /// not promise again.
    fn unreported_creations(&self) -> u32 {
        self.creations.get().saturating_sub(self.status.borrow().creations) as u32
    }

    /// Records that the store has failed, before its status says so.
    pub(super) fn note_failure(&self) {
        self.status.borrow_mut().info.failed = true;
    }

    /// Closes the device to new chunks, or opens it.
    pub(super) fn set_closed(&self, is_closed: bool) {
        self.is_closed.set(is_closed);
    }

    /// Returns true if the device is closed to new chunks or leaving, or if its store has closed because the node stops.
    pub(super) fn is_closed(&self) -> bool {
        let is_store_closed = self
            .local
            .borrow()
            .as_ref()
            .map_or_else(|| self.status.borrow().is_closed, ChunkStore::is_closed);
        self.is_closed.get() || self.is_leaving() || is_store_closed
    }

    /// Sets the class, and remembers the previous one `until` then. Returns false if the device has that class already.
    pub(super) fn change_class(&self, class: DeviceClass, until: Instant) -> bool {
        let former = self.class.replace(class);
        if former != class {
            self.former_class.set(Some((former, until)));
        }
        former != class
    }

    /// Returns the class that the device has had until a moment ago.
    pub(super) fn former_class(&self) -> Option<DeviceClass> {
        self.former_class.get().filter(|(_, until)| self.driver.env().now() < *until).map(|(class, _)| class)
    }

    /// Sets the mark of a device that is being drained, and returns the previous one.
    pub(super) fn replace_leaving(&self, is_leaving: bool) -> bool {
        self.is_leaving.replace(is_leaving)
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.get()
    }

    /// Returns true if the device is neither closed nor failed. It may still be unresponsive.
    pub(super) fn is_open(&self) -> bool {
        !self.is_closed() && !self.info().failed
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.get()
    }

    /// Returns true while a chunk is being created. On an unresponsive device this stays true.
    pub(super) fn is_creating(&self) -> bool {
        self.changes.borrow().iter().any(|change| change.creating_since.is_some())
    }

    /// Returns true if a chunk creation in flight has taken longer than [`CREATION_LAG`].
    pub(super) fn is_lagging(&self) -> bool {
        let changes = self.changes.borrow();
        let env = self.driver.env();
        changes.iter().filter_map(|it| it.creating_since).any(|start| env.now().since(start) >= CREATION_LAG)
    }

    /// Returns true if a chunk creation in flight has timed out, which suggests that the device or its driver hangs.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.timed_out_creations.get() > 0
    }

    /// Lets appends and reads reach the store, which must have been sent the pool's fences. From then on it reports its
    /// failure at once.
    pub(super) fn start_serving(&self) {
        drop(self.call(|it| {
            it.start_serving();
            Box::pin(async move {
                it.failed().await;
                Ok(())
            })
        }));
    }

    /// Releases the store. The future completes once its driver starts no further request on it.
    pub(super) fn detach(&self) -> Option<impl Future<Output = ()> + use<E, D>> {
        self.is_removed.set(true);
        let number = self.number;
        if let Some(store) = self.local.take() {
            self.status.replace(store.status());
            self.driver.detach(number);
            return None;
        }
        let (complete, detached) = one_shot();
        let detach = move |driver: &Driver<E, D>| -> BoxedFuture<()> {
            driver.detach(number);
            // The idle tasks of the store end first, which releases its disk.
            Box::pin(yield_now())
        };
        self.driver.call(self.reactor, None, detach, complete);
        Some(detached)
    }

    /// Returns the next page of the store's chunks.
    pub(super) fn page(&self, after: Option<ChunkId>) -> Outcome<Vec<ChunkRecord>> {
        self.call(move |it| Box::pin(ready(Ok(it.store.page(after)))))
    }

    /// Creates a chunk. The future must run to completion.
    pub(super) async fn create(
        self: &Rc<Self>,
        label: Label,
        reserve: Reserve,
    ) -> Result<ChunkRecord, StoreError> {
        let Label { id, epoch, secret } = label;
        let env = self.driver.env();
        self.creations.update(|count| count + 1);
        let change = Change { key: id.lane.key, epoch, creating_since: Some(env.now()) };
        let mut created = pin!(self.change(change, move |it| {
            let started = it.store.begin_create(id, epoch, secret, reserve);
            Box::pin(async move { Ok(started.await?.record()) })
        }));
        let mut result =
            with_deadline(pause_tolerant_sleep(env.clone(), CREATION_TIMEOUT), created.as_mut()).await;
        if result.is_none() {
            self.timed_out_creations.update(|count| count + 1);
            result = Some(created.await);
            self.timed_out_creations.update(|count| count - 1);
        }
        result.filter(|_| !self.is_removed()).unwrap_or(Err(GONE))
    }

    /// Seals a chunk, and calls `on_sealed` if that succeeds.
    pub(super) fn seal(
        self: &Rc<Self>,
        id: ChunkId,
        epoch: Epoch,
        seal: Seal,
        on_sealed: impl FnOnce() + 'static,
    ) -> DetachOnDrop<Result<(), StoreError>> {
        let sealed = self.change(Change { key: id.lane.key, epoch, creating_since: None }, move |it| {
            let started = it.store.open(id).map(|chunk| chunk.begin_seal(epoch, seal));
            Box::pin(async move { started.ok_or(StoreError::NotFound)?.await })
        });
        self.detacher.run(async move { sealed.await.map(|()| on_sealed()) })
    }

    /// Deletes a chunk for the writer of `epoch`. The future must run to completion.
    pub(super) fn delete(self: &Rc<Self>, id: ChunkId, epoch: Epoch) -> Outcome<()> {
        let change = Change { key: id.lane.key, epoch, creating_since: None };
        self.change(change, move |it| Box::pin(it.store.begin_delete(id, epoch)))
    }

    /// Raises the store's fences to those in `fences`.
    pub(super) fn merge_fences(&self, fences: Vec<FenceEntry>) -> Outcome<()> {
        self.call(move |it| Box::pin(it.store.merge_fences(&fences)))
    }

    /// Runs [`Chunks::fence`].
    pub(super) fn fence(&self, key: LaneKey, epoch: Epoch) -> Outcome<()> {
        self.call(move |it| Box::pin(it.store.begin_fence(key, epoch)))
    }

    /// Waits until a fence is durable, no change of an older epoch is in flight, and the pool has recorded the results
    /// of those changes.
    pub(super) async fn complete_fence(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        let completed = self.call(move |it| {
            Box::pin(async move {
                match it.store.begin_fence(key, epoch).await {
                    // A failed store accepts no further changes.
                    Err(StoreError::Disk(_)) if it.store.info().failed => {}
                    fenced => fenced?,
                }
                it.store.wait_for_changes(key, epoch).await;
                Ok(())
            })
        });
        completed.await?;
        let is_recorded = || !self.changes.borrow().iter().any(|it| it.key == key && it.epoch < epoch);
        self.detacher.wait_until(&self.changed, is_recorded).await;
        Ok(())
    }

    /// Runs [`ChunkStore::forget_fence`].
    pub(super) fn forget_fence(&self, key: LaneKey) -> Outcome<bool> {
        self.call(move |it| Box::pin(it.store.forget_fence(key)))
    }

    /// Starts a job that [`Self::complete_fence`] waits for. The caller must record its result before it awaits
    /// anything else.
    fn change<T: Send + 'static>(
        self: &Rc<Self>,
        change: Change,
        job: impl FnOnce(Rc<Attached<E, D>>) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        self.changes.borrow_mut().push(change);
        let started = self.call(job);
        let this = Rc::clone(self);
        Box::pin(async move {
            let result = started.await;
            let at = this.changes.borrow().iter().position(|other| *other == change);
            this.changes.borrow_mut().swap_remove(at.expect("the change was in flight"));
            this.changed.notify();
            result
        })
    }

    /// Starts `job` on the store's reactor. It fails with [`GONE`] once the store is detached.
    fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce(Rc<Attached<E, D>>) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let number = self.number;
        if self.reactor == self.driver.local_id() {
            let Some(attached) = self.driver.attached(number) else { return Box::pin(ready(Err(GONE))) };
            return job(attached);
        }
        let run = move |driver: &Driver<E, D>| -> BoxedFuture<_> {
            let started = driver.attached(number).map(|it| (it.store.clone(), job(it)));
            Box::pin(async move {
                let Some((store, started)) = started else { return (Err(GONE), None) };
                (started.await, Some(store.status()))
            })
        };
        let ((complete, result), status) = (one_shot(), Rc::clone(&self.status));
        self.driver.call(self.reactor, None, run, move |(output, reported): (_, Option<StoreStatus>)| {
            if let Some(reported) = reported {
                status.replace(reported);
            }
            complete(output);
        });
        Box::pin(result)
    }
}
