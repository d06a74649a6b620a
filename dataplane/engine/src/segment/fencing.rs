//! The epoch of a lane, which the coordinator has issued because the previous owner may still be running.
//!
//! That owner can change a store until it is fenced there, so the chunks of a store are visible only once it
//! has been fenced and then listed. It can also create segments on the stores that are never reached, so
//! segment numbers come from the coordinator. See `docs/design/takeover.md`.
//!
//! A store that fails or lags later is *suspended*: the lane treats it like one that was never reached.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::pin::{Pin, pin};

use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use super::availability::holds;
use super::{Segments, Unseen};
use crate::chunks::{Chunk, Chunks, Inventory, StoreError, heap_buffer, timeout_error};
use crate::chunks::{ChunkStat, Numbers, select_chunks_from};
use crate::format::lane_record::Version;
use crate::ids::{Epoch, LaneId, STORES_MAX, SegmentId, StoreSet};
use crate::slices::SLICE_ITEMS;
use crate::stripe::is_outage;

/// Reserves a range of segment numbers that starts at the given one or above.
pub(crate) type ReserveNumbers =
    Box<dyn Fn(SegmentId) -> Pin<Box<dyn Future<Output = Result<Range<u64>, StoreError>>>>>;

/// Maximum number of chunks per store that [`FenceMode::Probe`] reads.
const PROBED_CHUNKS_MAX: usize = 16;

/// The number of lag timeouts after which a recovery checks the local devices, and for which it then waits for them.
const HANG_LAG_TIMEOUTS: u64 = 6;

/// The condition for using a store, in addition to being fenced and listed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FenceMode {
    /// None.
    List,
    /// It responds to a read of each open chunk. A pool completes a fence even if one of its devices hangs,
    /// and recovery would then wait for that device. A pool with several stores probes its devices itself: with
    /// a store left out instead of the device, that device could get the only replica of a new segment.
    Probe,
}

/// The result of [`Segments::fence`].
#[derive(Clone, Default)]
pub struct Listings {
    /// How complete the listings are together.
    pub inventory: Inventory,
    /// True if a store has not responded in time, rather than with an error.
    pub has_timed_out: bool,
    /// The error of a store that was reachable, but has failed.
    pub failure: Option<StoreError>,
}

/// A writer's epoch, its source of segment numbers, and the stores that it has fenced.
pub struct Fencing {
    epoch: Epoch,
    /// The number of lane records that the writer has made.
    revision: Cell<u64>,
    /// The stores that have ever confirmed the fence of `epoch`. Only [`Segments::assert_fenced`] uses this.
    confirmed: Cell<StoreSet>,
    /// The stores that have been fenced and then listed.
    fenced: Cell<StoreSet>,
    /// See [`Segments::with_all_devices`].
    with_all_devices: Cell<StoreSet>,
    /// See [`Segments::horizon`].
    horizon: Cell<u64>,
    inventory: Cell<Inventory>,
    /// See [`Segments::lacks_device`].
    lacks_device: Cell<bool>,
    /// True once the lane serves hosts, which must not depend on every store that the takeover has reached.
    is_serving: Cell<bool>,
    reserve: ReserveNumbers,
    /// The end of the reserved segment numbers.
    numbers_end: Cell<u64>,
    bug: Option<FenceBug>,
    /// `None` for a writer without a coordinator.
    pub(crate) unseen: Option<Unseen>,
}

/// A bug that is planted in [`Segments::fence`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FenceBug {
    ListsFirst,
    OnlyLists,
}

impl Fencing {
    /// Creates the state of the writer with the issued `epoch`, which has fenced no store yet.
    pub(crate) fn new(
        epoch: Epoch,
        reserve: ReserveNumbers,
        bug: Option<FenceBug>,
        skips_assertions: bool,
    ) -> Self {
        Self {
            epoch,
            revision: Cell::new(0),
            confirmed: Cell::new(StoreSet::first(if skips_assertions { STORES_MAX } else { 0 })),
            fenced: Cell::default(),
            with_all_devices: Cell::default(),
            horizon: Cell::new(0),
            inventory: Cell::default(),
            lacks_device: Cell::new(false),
            is_serving: Cell::new(false),
            reserve,
            numbers_end: Cell::default(),
            bug,
            unseen: None,
        }
    }
}

impl<C: Chunks> Segments<C> {
    /// Returns the epoch under which the lane is written.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.inner.fencing.epoch
    }

    /// Returns the version of a new lane record, which exceeds that of all earlier ones.
    pub(crate) fn next_version(&self) -> Version {
        let fencing = &self.inner.fencing;
        fencing.revision.update(|revision| revision + 1);
        Version { epoch: fencing.epoch, revision: fencing.revision.get() }
    }

    /// Asserts that `epoch` is this writer's, and that `stores` have confirmed its fence. An older writer could
    /// otherwise still change the chunks that this writer lists, acknowledges, seals or deletes.
    #[track_caller]
    pub(crate) fn assert_fenced(&self, epoch: Epoch, stores: StoreSet) {
        let fencing = &self.inner.fencing;
        assert_eq!(epoch, fencing.epoch, "a store is used under the epoch of another writer");
        let unfenced = stores.without(fencing.confirmed.get());
        assert!(unfenced.is_empty(), "a store is used before it is fenced: {unfenced:?}");
    }

    /// Returns the stores whose chunks may be relied on.
    pub(crate) fn visible(&self) -> StoreSet {
        self.inner.fencing.fenced.get()
    }

    /// Returns the visible stores that may take new chunks.
    pub(crate) fn writable(&self) -> StoreSet {
        self.visible().without(self.leaving_stores())
    }

    /// Returns the visible stores that lacked no device when [`Self::fence`] listed them.
    pub(crate) fn with_all_devices(&self) -> StoreSet {
        self.inner.fencing.with_all_devices.get().and(self.visible())
    }

    /// Returns the lowest segment number from which on the visible stores have been listed. Below it, a chunk that a
    /// store does not show is unknown, unless [`Self::list_range`] has covered it. It is 0 once a lane is loaded.
    pub(crate) fn horizon(&self) -> u64 {
        self.inner.fencing.horizon.get()
    }

    /// Sets the [horizon](Self::horizon) of a takeover that has listed no store yet.
    pub(crate) fn set_horizon(&self, first: u64) {
        assert!(self.visible().is_empty(), "a store has been listed with another horizon");
        self.inner.fencing.horizon.set(first);
    }

    /// Lowers the [horizon](Self::horizon) to `first`.
    pub(crate) async fn lower_horizon(&self, first: u64) -> Result<(), StoreError> {
        if first < self.horizon() {
            self.list_range(first..=u64::MAX).await?;
            self.list_stripes(first..=u64::MAX).await?;
            self.inner.fencing.horizon.set(first);
        }
        Ok(())
    }

    /// Has a store whose listing fails from now on become invisible, as if the takeover had not reached it.
    pub(crate) fn begin_serving(&self) {
        self.inner.fencing.is_serving.set(true);
    }

    /// Lists the replicas with these `numbers` on the visible stores. Fails if one of those is unreachable before
    /// [`Self::begin_serving`], or is the last.
    pub(crate) async fn list_range(&self, numbers: Numbers) -> Result<(), StoreError> {
        let stores = self.visible();
        let key = self.lane().key;
        let list = async |at| self.store(at).refresh_range(key, numbers.clone()).await;
        let listings = join(stores.iter().map(&list)).await;
        for (at, listed) in stores.iter().zip(listings) {
            let others = self.visible().without(StoreSet::single(at));
            if listed.is_err() && self.inner.fencing.is_serving.get() && !others.is_empty() {
                self.restrict_to(others);
                self.note_inventory(Inventory::Partial);
                self.notify_change();
            } else {
                let listed = listed?;
                self.note_devices(at, listed);
                self.note_inventory(listed);
            }
        }
        Ok(())
    }

    /// Lists the shards of the stripes with these `numbers`, like [`Self::list_range`].
    pub(crate) async fn list_stripes(&self, numbers: Numbers) -> Result<(), StoreError> {
        let listed = self.stripes().list_range(numbers).await;
        if self.inner.fencing.is_serving.get() { Ok(()) } else { listed }
    }

    /// Returns how complete the least complete listing of the lane's recovery was.
    pub(crate) fn recovery_inventory(&self) -> Inventory {
        self.inner.fencing.inventory.get()
    }

    /// Adds a listing to [`Self::recovery_inventory`].
    pub(crate) fn note_inventory(&self, inventory: Inventory) {
        self.inner.fencing.inventory.update(|earlier| earlier.max(inventory));
    }

    /// Adds the listing of a store to [`Self::lacks_device`]. A leaving store does not count: a lane whose replica count was
    /// lowered to 1 must open even if a dropped replica lacks a device.
    fn note_devices(&self, store_number: u8, listed: Inventory) {
        if listed == Inventory::Partial && !self.leaving_stores().contains(store_number) {
            self.inner.fencing.lacks_device.set(true);
        }
    }

    /// Returns true if a store that was reached, and is not leaving, has reported a missing device to the lane's recovery.
    pub(crate) fn lacks_device(&self) -> bool {
        self.inner.fencing.lacks_device.get()
    }

    /// Records that `stores` have left the lane. A later store with one of their numbers must be fenced again.
    pub(super) fn forget_fence(&self, stores: StoreSet) {
        self.restrict_to(self.visible().without(stores));
        self.inner.suspended.update(|suspended| suspended.without(stores));
    }

    /// Treats all stores but `retained` as if they had not been reached.
    pub(crate) fn restrict_to(&self, retained: StoreSet) {
        self.inner.fencing.fenced.set(self.visible().and(retained));
    }

    /// Returns the stores that are not used until [`Self::fence`] has reached them.
    pub(crate) fn absent(&self) -> StoreSet {
        self.all().without(self.visible()).with(self.inner.suspended.get())
    }

    /// Makes `stores` absent. Their replicas are read only as a last resort.
    ///
    /// Stores that share the pool of this node stay in use. Their errors are those of one device, which says nothing
    /// about the other chunks of that store, and which the pool avoids by itself.
    pub(crate) fn suspend(&self, stores: StoreSet) {
        let stores = stores.and(self.all()).without(self.colocated());
        self.inner.suspended.set(self.inner.suspended.get().with(stores));
        self.notify_change();
    }

    /// Takes the suspended stores into use again if the others do not suffice. Returns them.
    pub(crate) fn resume_if_needed(&self) -> StoreSet {
        if self.lacks_stores() { self.inner.suspended.replace(StoreSet::EMPTY) } else { StoreSet::EMPTY }
    }

    /// Waits until `condition` holds. It is evaluated whenever the stores in use change.
    pub(crate) async fn wait_until(&self, condition: impl FnMut() -> bool) {
        self.inner.changed.wait_until(condition).await;
    }

    /// Wakes the tasks in [`Self::wait_until`].
    pub(crate) fn notify_change(&self) {
        self.inner.changed.notify();
    }

    /// Fences and then lists `stores`, and takes those into use that respond before `deadline`. `lag` starts
    /// once [`Self::min_replicas`] stores have responded, and ends the wait earlier. One of those stores must not be a
    /// spare, unless all other stores have failed.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub async fn fence(
        &self,
        stores: StoreSet,
        mode: FenceMode,
        lag: impl Future<Output = ()>,
        deadline: impl Future<Output = ()>,
    ) -> Result<Listings, StoreError> {
        self.fence_until(stores, mode, pin!(lag), pin!(deadline)).await
    }

    /// The body of [`Self::fence`], which is compiled once for all types of timers.
    async fn fence_until(
        &self,
        stores: StoreSet,
        mode: FenceMode,
        lag: Pin<&mut (dyn Future<Output = ()> + '_)>,
        deadline: Pin<&mut (dyn Future<Output = ()> + '_)>,
    ) -> Result<Listings, StoreError> {
        let fencing = &self.inner.fencing;
        let key = self.lane().key;
        let fence = |store_number| async move {
            let store = self.store(store_number);
            let list = || {
                self.assert_fenced(fencing.epoch, StoreSet::single(store_number));
                store.refresh_range(key, self.horizon()..=u64::MAX)
            };
            self.read_if_unseen(store_number).await?;
            if let Some(bug) = fencing.bug.filter(|_| cfg!(feature = "testing")) {
                let inventory = list().await?;
                if bug == FenceBug::OnlyLists {
                    return Ok(inventory);
                }
                return store.fence(key, fencing.epoch).await.map(|()| inventory);
            }
            store.fence(key, fencing.epoch).await?;
            fencing.confirmed.update(|others| others.with(StoreSet::single(store_number)));
            let inventory = list().await?;
            if mode == FenceMode::Probe && !self.colocated().contains(store_number) {
                probe(&store, self.lane(), self.horizon()).await?;
            }
            Ok(inventory)
        };
        // Two spares suffice for new writes, but they lack the older segments.
        let pending_others = &Cell::new(stores.without(self.spares()));
        let has_other = &Cell::new(false);
        let fence = |store_number| async move {
            let listed = fence(store_number).await;
            has_other.update(|has| has || (listed.is_ok() && !self.spares().contains(store_number)));
            pending_others.update(|others| others.without(StoreSet::single(store_number)));
            listed
        };
        let lag = async {
            holds(|| has_other.get() || pending_others.get().is_empty()).await;
            lag.await;
        };
        let fences = stores.iter().map(|store_number| (store_number, fence(store_number)));
        let mut listings = Listings::default();
        let visible_before = self.visible();
        for (store_number, listed) in self.join_with_lag(lag, deadline, fences).await {
            let store = StoreSet::single(store_number);
            match listed {
                // Its listing may lack the range that has failed meanwhile.
                Ok(_) if visible_before.without(self.visible()).contains(store_number) => {}
                // It has left the lane meanwhile.
                Ok(_) if !self.all().contains(store_number) => {}
                Ok(listed) => {
                    fencing.fenced.set(fencing.fenced.get().with(store));
                    self.inner.suspended.set(self.inner.suspended.get().without(store));
                    listings.inventory = listings.inventory.max(listed);
                    self.note_devices(store_number, listed);
                    let others = fencing.with_all_devices.get().without(store);
                    fencing.with_all_devices.set(if listed == Inventory::Partial {
                        others
                    } else {
                        others.with(store)
                    });
                }
                Err(fenced @ StoreError::Fenced { .. }) => return Err(fenced),
                Err(error) => {
                    listings.inventory = Inventory::Partial;
                    listings.has_timed_out |= error == timeout_error();
                    listings.failure = listings.failure.or(Some(error).filter(|error| !is_outage(error)));
                }
            }
        }
        self.notify_change();
        Ok(listings)
    }

    /// Completes once a device of the owner's own node has stopped responding, unless the lane cannot
    /// do without that store. Unlike requests to other nodes, those to local devices have no deadline.
    pub(crate) async fn local_device_hung(&self) {
        let timeout = || async {
            for _ in 0..HANG_LAG_TIMEOUTS {
                self.lag_timer(1).unwrap_or_else(|| self.timer()).await;
            }
        };
        loop {
            timeout().await;
            let can_spare_one = self.visible().len() > self.min_replicas();
            let stores = self.visible().iter().filter(|at| can_spare_one && self.store(*at).is_local());
            let mut by_device = BTreeMap::new();
            let mut note_device = |at, stat: &ChunkStat| {
                by_device.extend(self.store(at).open(stat.id).map(|chunk| (chunk.device(), chunk)));
                false
            };
            self.list_on(stores.collect(), &mut note_device).await;
            let reads = by_device.into_values().map(|chunk| async move {
                drop(chunk.read(0, heap_buffer(self.align_bytes() as usize).await).await);
            });
            if with_deadline(timeout(), join(reads)).await.is_none() {
                return;
            }
        }
    }

    /// Ensures that no other writer can use the next segment number.
    pub(super) async fn reserve_number(&self) -> Result<(), StoreError> {
        let fencing = &self.inner.fencing;
        while self.next_number() >= fencing.numbers_end.get() {
            let range = (fencing.reserve)(SegmentId(self.next_number())).await?;
            if range.is_empty() {
                return Err(StoreError::NoSegmentNumber);
            }
            // A concurrent call may have obtained a later range.
            if range.end > fencing.numbers_end.get() {
                self.inner.next.set(self.next_number().max(range.start));
                fencing.numbers_end.set(range.end);
            }
        }
        Ok(())
    }
}

/// Reads the start of the newest open chunks of `lane` on `store`, from segment `first` on. Fails only if the store is
/// unreachable.
async fn probe<C: Chunks>(store: &C, lane: LaneId, first: u64) -> Result<(), StoreError> {
    let open = select_chunks_from(store, lane, first, SLICE_ITEMS, &mut |stat| stat.sealed.is_none())
        .await
        .into_iter()
        .rev();
    let chunks = open.filter_map(|stat| store.open(stat.id)).filter(|chunk| !chunk.is_failing());
    let reads = chunks.take(PROBED_CHUNKS_MAX).map(|chunk| async move {
        chunk.read(0, heap_buffer(store.info().align_bytes as usize).await).await.err()
    });
    let unreachable = StoreError::Disk(DiskError::Gone);
    if join(reads).await.contains(&Some(unreachable.clone())) { Err(unreachable) } else { Ok(()) }
}
