//! One store of one lane in the pool of another reactor or node, with a cached listing of its chunks.
//!
//! Only the lane's owner changes its chunks, so the replies to its own requests keep the cache current. It is
//! reloaded when the pool's generation changes, and after a change with an unknown outcome.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, btree_map};
use std::future::{Future, pending};
use std::ops::Bound;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::sync::{Call, WaitList};
use uuid::Uuid;

use super::Link;
use crate::chunks::{
    ALL_NUMBERS, Chunk, ChunkAddress, ChunkStat, Chunks, CopyError, Gather, GcResponse, Inventory, Numbers,
    Pull, RepairRank, Reservation, Reserve, Seal, StoreError, StoreInfo, StoreNumbers,
};
use crate::ids::{ChunkId, DeviceClass, Epoch, LaneId, LaneKey, SegmentSecret};
use crate::protocol::{
    ChunkState, ClassSpace, Detail, FailedAt, GONE, GatherRequest, IoOperation, IoReply, IoRequest, NoReply,
    PAGE_CHUNKS_MAX, PoolReply, PoolRequest, PoolStatus, PullRequest,
};
use crate::slices::{self, dispose, drain};

/// The number of times that a listing starts, if the node's devices keep changing between its pages.
const LISTING_ATTEMPTS_MAX: usize = 3;

/// One store of a lane, on a [`Link`]. Clones refer to the same store.
#[derive(Clone)]
pub struct RemoteStore(Rc<Store>);

pub(super) struct Store {
    link: Rc<Link>,
    lane: LaneId,
    store_number: u8,
    /// All store numbers of the lane in the pool.
    store_numbers: Cell<StoreNumbers>,
    chunk_bytes: Option<u32>,
    chunks: RefCell<BTreeMap<ChunkId, Rc<Entry>>>,
    class: Cell<DeviceClass>,
    /// The number of cached chunks on devices that are being drained.
    leaving: Cell<usize>,
    /// The number of cached chunks, by the class of their device.
    by_class: RefCell<BTreeMap<DeviceClass, usize>>,
    /// Counts the changes of the cache that no request of the lane has caused.
    revision: Cell<u64>,
    /// The epoch of the last fence that succeeded.
    epoch: Cell<Epoch>,
    listing: Cell<Listing>,
    /// Counts the times that the listing has become outdated.
    doubts: Cell<u64>,
    /// The fence and the inventory with which all chunks were last listed.
    listed_under: Cell<Option<(Epoch, Inventory)>>,
    /// The inventory of the last page. A device can be invisible to this lane alone.
    inventory: Cell<Inventory>,
    /// The granted space reservation, which another node forgets when it restarts.
    reserved_segments: Cell<u32>,
    gc: SharedGc,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Listing {
    /// The lane has not asked for one.
    Unused,
    Outdated,
    AsOf {
        generation: u64,
    },
}

/// The GC request in flight to another node, which all writers that wait for space share.
#[derive(Default)]
struct SharedGc {
    is_running: Cell<bool>,
    /// The number of completed requests, and the result of the last one.
    completed: Cell<(u64, bool)>,
    ended: WaitList,
}

/// A cached chunk.
struct Entry {
    state: Cell<ChunkState>,
    /// True while its deletion is in flight, and after it has left the cache.
    is_deleted: Cell<bool>,
    /// True while the pool is being asked for its new place.
    is_locating: Cell<bool>,
    failed_at: FailedAt,
}

/// A page of a listing that has been applied to the cache.
struct Page {
    generation: u64,
    inventory: Inventory,
    fence: Epoch,
    last: Option<ChunkId>,
}

/// The reply of a pool that suits the lane, and its status.
type Response = Result<(PoolReply, PoolStatus), NoReply>;

impl RemoteStore {
    /// Creates the store of `store_number`, which is one of the `store_numbers` of `lane` in the pool behind `link`. It lists
    /// no chunk before [`Chunks::refresh_listing`]. See [`ReplicaStore::new`](crate::store::pool::ReplicaStore::new) for
    /// `chunk_bytes`.
    #[must_use]
    pub fn new(
        link: &Rc<Link>,
        lane: LaneId,
        store_number: u8,
        store_numbers: StoreNumbers,
        chunk_bytes: Option<u32>,
    ) -> Self {
        let store = Rc::new(Store {
            link: Rc::clone(link),
            lane,
            store_number,
            store_numbers: Cell::new(store_numbers),
            chunk_bytes,
            chunks: RefCell::default(),
            class: Cell::default(),
            leaving: Cell::new(0),
            by_class: RefCell::default(),
            revision: Cell::new(0),
            epoch: Cell::new(Epoch(0)),
            listing: Cell::new(Listing::Unused),
            doubts: Cell::new(0),
            listed_under: Cell::new(None),
            inventory: Cell::default(),
            reserved_segments: Cell::new(0),
            gc: SharedGc::default(),
        });
        link.register(&store);
        Self(store)
    }

    fn begin_create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> Call<Result<RemoteChunk, StoreError>> {
        let class = self.0.class.get();
        let request = PoolRequest::Create {
            id,
            epoch,
            secret,
            reserve,
            store_numbers: self.0.store_numbers.get(),
            class,
        };
        self.0.request(request, move |store, response| {
            store.apply_change(id, response)?;
            store.open(id).ok_or(GONE)
        })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        dispose(&self.link.detacher, drain(self.chunks.take()));
    }
}

impl Store {
    /// Reloads the listing unless it is of `generation`, and restores what the node may have forgotten.
    pub async fn synchronize(self: &Rc<Self>, generation: u64) {
        if [Listing::Unused, Listing::AsOf { generation }].contains(&self.listing.get()) {
            return;
        }
        let Ok(Page { fence, .. }) = self.list().await else { return };
        if self.link.is_local() {
            return;
        }
        // The fence is lost if all devices that had it were replaced.
        let mut is_restored = fence >= self.epoch.get() || self.fence(self.epoch.get()).await.is_ok();
        if self.reserved_segments.get() > 0 && fence <= self.epoch.get() {
            is_restored &= self.reserve(self.reserved_segments.get(), true).await.is_ok();
        }
        if !is_restored {
            self.outdate();
        }
    }

    /// Returns the info of a pool with `status`, in its own geometry. One that is unreachable has failed and has no slots.
    fn info_of(&self, status: Option<PoolStatus>) -> StoreInfo {
        let at = self.store_numbers.get().replicas() - 1;
        let space = status.and_then(|_| self.link.space(self.class.get()));
        // The lane of another node has no use for a pool that takes no chunks.
        let is_usable = |it: ClassSpace| !it.has_failed && (it.writable_devices > 0 || self.link.is_local());
        StoreInfo {
            device: Uuid::nil(),
            chunk_bytes: status.map_or(0, |status| status.chunk_bytes),
            align_bytes: status.map_or(0, |status| status.align_bytes),
            slots: space.map_or(0, |space| space.slots[at]),
            free: space.map_or(0, |space| space.free[at]),
            failed: !space.is_some_and(is_usable),
        }
    }

    fn suits(&self, status: &PoolStatus) -> bool {
        self.chunk_bytes.map_or(status.chunk_bytes > 0, |bytes| self.info_of(Some(*status)).suits(bytes))
    }

    /// Returns the status of the pool, if it is reachable and suits the lane.
    fn status(&self) -> Option<PoolStatus> {
        self.link.status().filter(|status| self.suits(status))
    }

    /// Sends a request like [`Link::request`].
    fn request<T: 'static>(
        self: &Rc<Self>,
        request: PoolRequest,
        apply: impl FnOnce(&Rc<Self>, Response) -> T + 'static,
    ) -> Call<T> {
        let store = Rc::clone(self);
        self.link.request(request, move |reply| {
            let response = reply.and_then(|reply| {
                let status = reply.status.filter(|status| store.suits(status));
                Ok((reply, status.ok_or(NoReply::OutcomeUnknown)?))
            });
            apply(&store, response)
        })
    }

    /// Reloads the cache. Returns the last page.
    ///
    /// If only this writer can have changed the chunks since they were last listed, it skips all but the oldest and the
    /// newest, among which a creation may have arrived late. Writes can be waiting for a listing.
    async fn list(self: &Rc<Self>) -> Result<Page, StoreError> {
        for _ in 0..LISTING_ATTEMPTS_MAX {
            let doubts = self.doubts.get();
            let mut page = self.page(None).await?;
            let listing = Listing::AsOf { generation: page.generation };
            let under = (page.fence == self.epoch.get()).then_some((page.fence, page.inventory));
            if under.is_some() && (self.listing.get(), self.listed_under.get()) == (listing, under) {
                let newest = || self.chunks.borrow().keys().nth_back(PAGE_CHUNKS_MAX).copied();
                page.last = page.last.and_then(|last| newest().max(Some(last)));
            }
            if let Some(page) = self.following_pages(page, u64::MAX).await? {
                if self.doubts.get() == doubts {
                    self.listing.set(listing);
                    self.listed_under.set(under);
                }
                return Ok(page);
            }
        }
        self.outdate();
        Err(GONE)
    }

    /// Reloads the cached chunks with these `numbers`. Returns the last page.
    async fn list_range(self: &Rc<Self>, numbers: Numbers) -> Result<Page, StoreError> {
        if numbers == ALL_NUMBERS {
            return self.list().await;
        }
        for _ in 0..LISTING_ATTEMPTS_MAX {
            let page = self.page(ChunkId::before(self.lane, *numbers.start())).await?;
            if self.listing.get() == Listing::Unused {
                self.listing.set(Listing::AsOf { generation: page.generation });
            }
            if let Some(page) = self.following_pages(page, *numbers.end()).await? {
                return Ok(page);
            }
        }
        Err(GONE)
    }

    /// Continues a listing after `page`, up to segment `last`. Returns the last page, or `None` if the pool's
    /// generation has changed.
    async fn following_pages(self: &Rc<Self>, mut page: Page, last: u64) -> Result<Option<Page>, StoreError> {
        let generation = page.generation;
        while page.last.is_some_and(|id| id.segment.0 <= last) {
            page = self.page(page.last).await?;
            if page.generation != generation {
                return Ok(None);
            }
        }
        Ok(Some(page))
    }

    /// Has the link's task reload the cache, even if a listing is in progress.
    fn outdate(&self) {
        self.listing.set(Listing::Outdated);
        self.doubts.update(|doubts| doubts + 1);
    }

    fn page(self: &Rc<Self>, after: Option<ChunkId>) -> Call<Result<Page, StoreError>> {
        self.request(PoolRequest::List { lane: self.lane, after }, move |store, response| {
            let Ok((PoolReply { detail: Detail::Page { fence, last, inventory }, mut chunks, .. }, status)) =
                response
            else {
                store.outdate();
                // A pool of this node that no longer suits the lane has lost its last device.
                if store.link.is_local() && store.link.status().is_some() {
                    store.apply_page(after, None, &[], Inventory::Partial);
                }
                return Err(GONE);
            };
            chunks.retain(|state| state.stat.id.store_number == store.store_number);
            store.apply_page(after, last, &chunks, inventory);
            Ok(Page { generation: status.generation, inventory, fence, last })
        })
    }

    /// Replaces the cached chunks after `after`, and up to `last`, with those that are `listed`.
    fn apply_page(
        &self,
        after: Option<ChunkId>,
        last: Option<ChunkId>,
        listed: &[ChunkState],
        inventory: Inventory,
    ) {
        let range =
            (after.map_or(Bound::Unbounded, Bound::Excluded), last.map_or(Bound::Unbounded, Bound::Included));
        let is_unlisted = |id: &ChunkId| listed.binary_search_by_key(id, |state| state.stat.id).is_err();
        let unlisted: Vec<_> =
            self.chunks.borrow().range(range).map(|(id, _)| *id).filter(is_unlisted).collect();
        let mut has_changed = self.inventory.replace(inventory) != inventory || !unlisted.is_empty();
        unlisted.into_iter().for_each(|id| self.note_absent(id, inventory));
        listed.iter().for_each(|state| has_changed |= self.note_present(*state));
        self.note_change(has_changed);
    }

    fn note_change(&self, has_changed: bool) {
        self.revision.update(|revision| revision + u64::from(has_changed));
    }

    /// Caches the `state` of a chunk. Returns true if the chunk is new.
    fn note_present(&self, state: ChunkState) -> bool {
        let (mut chunks, (is_deleted, is_locating, failed_at)) =
            (self.chunks.borrow_mut(), Default::default());
        let new = || Rc::new(Entry { state: Cell::new(state), is_deleted, is_locating, failed_at });
        // A returning device may have an older chunk of this ID, which the existing handles must not pass for.
        let is_same = |old: ChunkStat| old == state.stat || old == ChunkStat { sealed: None, ..state.stat };
        match chunks.entry(state.stat.id) {
            btree_map::Entry::Occupied(entry) if is_same(entry.get().state.get().stat) => {
                self.set_state(entry.get(), state);
                return false;
            }
            btree_map::Entry::Occupied(mut entry) => self.retire(&entry.insert(new())),
            btree_map::Entry::Vacant(entry) => _ = entry.insert(new()),
        }
        self.count(state, 1);
        true
    }

    /// Replaces the state of `entry`. Only that of a cached entry may differ in `is_leaving` or `class`.
    fn set_state(&self, entry: &Entry, state: ChunkState) {
        let old = entry.state.replace(state);
        let has_moved = (old.is_leaving, old.class) != (state.is_leaving, state.class);
        if has_moved {
            self.count(state, 1);
            self.count(old, -1);
        }
        self.note_change(has_moved || old.is_failing != state.is_failing);
    }

    /// Adds `change` to the counts that include a chunk with `state`.
    fn count(&self, state: ChunkState, change: isize) {
        let add = |count: usize| count.checked_add_signed(change).expect("each cached chunk is counted");
        if state.is_leaving {
            self.leaving.update(add);
        }
        let mut by_class = self.by_class.borrow_mut();
        match add(by_class.get(&state.class).copied().unwrap_or(0)) {
            0 => by_class.remove(&state.class),
            count => by_class.insert(state.class, count),
        };
    }

    /// Records that `entry` has left the cache.
    fn retire(&self, entry: &Entry) {
        entry.is_deleted.set(true);
        self.count(entry.state.get(), -1);
    }

    /// Records that the pool does not list chunk `id`. While a device of another node is missing the chunk stays, as a
    /// failing one: a recovery that saw a complete inventory would otherwise take it for lost. The lane's own node
    /// removes no device during a recovery.
    fn note_absent(&self, id: ChunkId, inventory: Inventory) {
        if inventory == Inventory::Complete || self.link.is_local() {
            self.remove(id);
        } else if let Some(entry) = self.chunks.borrow().get(&id) {
            let class = self.class.get();
            let old = entry.state.get();
            self.set_state(entry, ChunkState { is_failing: true, is_leaving: false, class, ..old });
        }
    }

    fn remove(&self, id: ChunkId) {
        if let Some(entry) = self.chunks.borrow_mut().remove(&id) {
            self.retire(&entry);
        }
    }

    fn find(&self, id: ChunkId) -> Option<Rc<Entry>> {
        self.chunks.borrow().get(&id).filter(|entry| !entry.is_deleted.get()).cloned()
    }

    fn open(self: &Rc<Self>, id: ChunkId) -> Option<RemoteChunk> {
        Some(RemoteChunk { store: Rc::clone(self), entry: self.find(id)? })
    }

    /// Applies the response to a create, seal or delete of chunk `id`, and returns its result.
    fn apply_change(&self, id: ChunkId, response: Response) -> Result<(), StoreError> {
        match response {
            Ok((reply, status)) => {
                match reply.chunks.first() {
                    Some(state) => _ = self.note_present(*state),
                    None => self.note_absent(id, status.inventory),
                }
                reply.error.map_or(Ok(()), Err)
            }
            Err(NoReply::NotSent) => Err(GONE),
            Err(NoReply::OutcomeUnknown) => {
                self.outdate();
                self.link.request_update();
                Err(GONE)
            }
        }
    }

    fn fence(self: &Rc<Self>, epoch: Epoch) -> Call<Result<(), StoreError>> {
        let request =
            PoolRequest::Fence { key: self.lane.key, epoch, store_numbers: self.store_numbers.get() };
        self.request(request, move |store, response| {
            response.map_err(|_| GONE)?.0.error.map_or(Ok(()), Err).inspect(|()| store.epoch.set(epoch))
        })
    }

    fn reserve(self: &Rc<Self>, segments: u32, force: bool) -> Call<Result<(), u32>> {
        if force || segments < self.reserved_segments.get() {
            // It cannot be refused, so an unreachable node receives it when it returns.
            self.reserved_segments.set(segments);
        }
        let lane = self.lane;
        let epoch = self.epoch.get();
        let store_numbers = self.store_numbers.get();
        let request =
            PoolRequest::Reserve { lane, epoch, segments, force, store_numbers, class: self.class.get() };
        self.request(request, move |store, response| match response.map_err(|_| 0_u32)?.0 {
            PoolReply { detail: Detail::Refused { segments }, .. } => Err(segments),
            PoolReply { error: None, .. } => {
                store.reserved_segments.set(segments);
                Ok(())
            }
            PoolReply { .. } => Err(0),
        })
    }
}

impl Chunks for RemoteStore {
    type Chunk = RemoteChunk;

    fn info(&self) -> StoreInfo {
        let info = self.0.info_of(self.0.status());
        self.0.chunk_bytes.map_or(info, |bytes| info.for_lane(bytes))
    }

    fn set_class(&self, class: DeviceClass) {
        self.0.note_change(self.0.class.replace(class) != class);
    }

    fn is_local(&self) -> bool {
        self.0.link.is_local()
    }

    fn can_hold(&self, existing: u64) -> bool {
        self.0.status().and_then(|_| self.0.link.space(self.0.class.get())).is_some_and(|space| {
            self.0.store_numbers.get().has_device(space.writable_devices.into(), existing)
        })
    }

    fn set_store_numbers(&self, store_numbers: &[StoreNumbers]) {
        self.0.store_numbers.set(store_numbers[0]);
    }

    fn device_count(&self) -> usize {
        self.0
            .status()
            .and_then(|_| self.0.link.space(self.0.class.get()))
            .map_or(0, |space| space.writable_devices.into())
    }

    fn announce_repair(&self, lane: LaneId, rank: RepairRank) -> impl Future<Output = bool> + 'static {
        self.0.request(PoolRequest::AnnounceRepair { lane, rank }, |_, response| {
            !response.is_ok_and(|(reply, _)| reply.detail == Detail::Outranked)
        })
    }

    fn reserve_space(
        &self,
        _: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        self.0.reserve(reservation.segments, force)
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        let (store, (before, _)) = (Rc::clone(&self.0), self.0.gc.completed.get());
        let request = PoolRequest::Gc { lane, class: store.class.get() };
        let has_reclaimed =
            |response: Response| response.is_ok_and(|(reply, _)| reply.detail == Detail::Reclaimed);
        let own = self.is_local().then(|| store.request(request, move |_, it| has_reclaimed(it)));
        if own.is_none() && !store.gc.is_running.replace(true) {
            drop(store.request(request, move |store, response| {
                store.gc.completed.set((before + 1, has_reclaimed(response)));
                store.gc.is_running.set(false);
                store.gc.ended.notify();
            }));
        }
        async move {
            if let Some(own) = own {
                return own.await;
            }
            store.gc.ended.wait_until(|| store.gc.completed.get().0 > before).await;
            store.gc.completed.get().1
        }
    }

    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        // A lane receives requests through the pool of its own node.
        let request =
            self.is_local().then(|| self.0.link.request(PoolRequest::ListenForGc { lane, response }, drop));
        async move {
            match request {
                Some(request) => request.await,
                None if response == GcResponse::Closed => {}
                None => pending().await,
            }
        }
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        self.begin_create(id, epoch, secret, Reserve::None)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        self.begin_create(id, epoch, secret, reserve)
    }

    fn open(&self, id: ChunkId) -> Option<RemoteChunk> {
        self.0.open(id)
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.0.find(id).map(|entry| entry.state.get().stat)
    }

    /// Lists only the lane's own chunks, because no others are cached.
    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        if key.is_some_and(|key| key != self.0.lane.key) {
            return Vec::new();
        }
        let chunks = self.0.chunks.borrow();
        chunks.values().filter(|entry| !entry.is_deleted.get()).map(|entry| entry.state.get().stat).collect()
    }

    fn list_after(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkStat> {
        let chunks = self.0.chunks.borrow();
        let entries =
            chunks.range(slices::after(after)).take_while(|_| lane == self.0.lane).map(|(_, it)| it);
        entries.filter(|it| !it.is_deleted.get()).map(|it| it.state.get().stat).take(count).collect()
    }

    fn may_hide_chunks(&self, _: LaneKey) -> bool {
        self.0.status().is_none_or(|status| {
            self.0.listing.get() != Listing::AsOf { generation: status.generation }
                || [status.inventory, self.0.inventory.get()].contains(&Inventory::Partial)
        })
    }

    fn chunk_count(&self, lane: LaneId) -> usize {
        if lane == self.0.lane { self.0.chunks.borrow().len() } else { 0 }
    }

    fn has_leaving_chunks(&self, lane: LaneId) -> bool {
        let has_other_class = || self.0.by_class.borrow().keys().any(|it| !self.0.class.get().includes(*it));
        lane == self.0.lane && (self.0.leaving.get() > 0 || has_other_class())
    }

    fn revision(&self, _: LaneKey) -> u64 {
        self.0.revision.get() << 1 | u64::from(self.0.link.status().is_some())
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        if let Some(entry) = self.0.find(id) {
            entry.is_deleted.set(true);
        }
        self.0.request(PoolRequest::Delete { id, epoch }, move |store, response| {
            let result = store.apply_change(id, response);
            if matches!(result, Ok(()) | Err(StoreError::NotFound)) {
                // If it is on a missing device, it is listed again when that returns.
                store.remove(id);
            } else if let Some(entry) = store.chunks.borrow().get(&id) {
                entry.is_deleted.set(false);
            }
            result
        })
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        assert_eq!(key, self.0.lane.key, "a store belongs to one lane");
        self.0.fence(epoch)
    }

    fn refresh_range(
        &self,
        _: LaneKey,
        numbers: Numbers,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        let store = Rc::clone(&self.0);
        Box::pin(async move {
            let inventory = store.list_range(numbers).await?.inventory;
            // This listing hides a restart of the node from `synchronize`.
            if store.reserved_segments.get() > 0 && !store.link.is_local() {
                drop(store.reserve(store.reserved_segments.get(), true));
            }
            Ok(inventory)
        })
    }
}

/// A handle to a chunk of a [`RemoteStore`]. It outlives connections, and follows the chunk to a new driver.
#[derive(Clone)]
pub struct RemoteChunk {
    store: Rc<Store>,
    entry: Rc<Entry>,
}

impl RemoteChunk {
    /// Returns the chunk's last known state.
    pub(super) fn state(&self) -> ChunkState {
        self.entry.state.get()
    }

    /// Records that an append or a read has failed. The cause may be a device that has failed or left.
    pub(super) fn note_error(&self, is_failing: bool) {
        let state = self.state();
        self.store.set_state(&self.entry, ChunkState { is_failing: state.is_failing || is_failing, ..state });
        self.store.link.request_update();
    }

    fn request(&self, offset: u32, operation: IoOperation) -> IoRequest {
        let state = self.state();
        IoRequest { id: state.stat.id, place: state.place, offset, operation }
    }

    fn conclude(&self, reply: IoReply) -> Result<Option<BufMut>, StoreError> {
        if reply.has_moved && !self.entry.is_locating.replace(true) {
            drop(self.locate());
        }
        reply.result.inspect_err(|_| self.note_error(reply.is_failing))
    }

    /// Asks the pool for the chunk's state, and caches it.
    fn locate(&self) -> Call<Option<ChunkState>> {
        let entry = Rc::clone(&self.entry);
        self.store.request(PoolRequest::Locate { id: self.state().stat.id }, move |store, response| {
            entry.is_locating.set(false);
            let state = *response.ok()?.0.chunks.first()?;
            if state.stat == entry.state.get().stat {
                let ChunkState { is_leaving, class, .. } = entry.state.get();
                store.set_state(&entry, ChunkState { is_leaving, class, ..state });
            }
            Some(state)
        })
    }
}

impl Chunk for RemoteChunk {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let request = self.request(offset, IoOperation::Append(epoch, data.iter().cloned().collect()));
        // An empty append only asks for the end. It leaves no gap, and the answer must not depend on earlier ones.
        let failed_at = (!data.is_empty()).then_some(&self.entry.failed_at);
        let reply = self.store.link.append(request, failed_at);
        let chunk = self.clone();
        async move { chunk.conclude(reply.await).map(drop) }
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let reply = self.store.link.read(self.request(offset, IoOperation::Read(buf)));
        let chunk = self.clone();
        async move { chunk.conclude(reply.await)?.ok_or(GONE) }
    }

    fn is_failing(&self) -> bool {
        self.entry.is_deleted.get() || self.state().is_failing || self.store.link.status().is_none()
    }

    fn is_local(&self) -> bool {
        self.store.link.is_local()
    }

    fn is_leaving(&self) -> bool {
        let state = self.state();
        state.is_leaving || !self.store.class.get().includes(state.class)
    }

    fn secret(&self) -> SegmentSecret {
        self.state().stat.secret
    }

    fn device(&self) -> Option<Uuid> {
        Some(self.state().place.device)
    }

    fn address(&self) -> Option<ChunkAddress> {
        let state = self.state();
        Some(ChunkAddress { id: state.stat.id, place: state.place })
    }

    fn pull(&self, epoch: Epoch, pull: Pull) -> impl Future<Output = Result<(), CopyError>> + 'static {
        let state = self.state();
        let chunk = self.clone();
        let target = ChunkAddress { id: state.stat.id, place: state.place };
        let pulled = self.store.link.pull(PullRequest { target, epoch, pull });
        async move {
            let result = pulled.await;
            if let Err(CopyError::Target(_)) = result {
                chunk.note_error(false);
            }
            result
        }
    }

    fn gather(
        &self,
        epoch: Epoch,
        offset: u32,
        source: ChunkAddress,
        gather: Gather,
    ) -> impl Future<Output = Result<(), CopyError>> + 'static {
        let ChunkState { stat, place, .. } = self.state();
        let request =
            GatherRequest { target: ChunkAddress { id: stat.id, place }, epoch, offset, source, gather };
        // No append may succeed after one that has failed.
        let sent = self.entry.failed_at.get().is_none().then(|| self.store.link.gather(request));
        async move { sent.ok_or(GONE)?.await }
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        let located = self.locate();
        async move { located.await.map(|state| (state.place.device, state.place.slot)) }
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        // A node that has restarted no longer knows where the chunk ends, and would accept any length.
        let is_written = self.entry.failed_at.get().is_none_or(|failed| failed >= seal.length);
        let id = self.state().stat.id;
        let apply = move |store: &Rc<Store>, response| store.apply_change(id, response);
        let sealed = is_written.then(|| self.store.request(PoolRequest::Seal { id, epoch, seal }, apply));
        async move { sealed.ok_or(GONE)?.await }
    }
}
