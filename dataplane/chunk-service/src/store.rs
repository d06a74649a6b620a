//! One replica index of one lane on another node, with a cached listing of its chunks.
//!
//! Only the lane's owner changes its chunks, so the replies to its own requests keep the cache current. It is
//! reloaded when the pool's generation changes, and after a change with an unknown outcome.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Bound;
use std::rc::Rc;

use ashlar_engine::chunks::{ChunkStat, Indexes, Inventory, Seal, StoreError, StoreInfo};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId};
use ashlar_engine::remote::{PeerChunk, PeerFuture, PeerStore, UnblockDrain};
use ashlar_env::sync::{Call, WaitList};
use ashlar_env::{Buf, BufMut, Env};
use smallvec::SmallVec;
use uuid::Uuid;

use crate::GONE;
use crate::link::{FailedAt, Link, NoResponse, Response};
use crate::wire::{ChunkState, Detail, PADDED_BYTES_MAX, PADDING_END, PoolStatus, Request, decode_page};

/// The number of times that a listing starts, if the node's devices keep changing between its pages.
const LISTING_ATTEMPTS_MAX: usize = 3;

/// The granularity of omitted padding, and the least that is worth the server's copy, in bytes.
const PADDING_UNIT_BYTES: usize = 64;
const PADDING_BYTES_MIN: usize = 2048;

pub(crate) struct Store<E> {
    link: Rc<Link<E>>,
    lane: LaneId,
    replica_index: u8,
    /// All indexes of the lane on the node.
    indexes: Indexes,
    unblock: UnblockDrain,
    chunks: RefCell<BTreeMap<ChunkId, Rc<Entry>>>,
    /// The epoch of the last fence that succeeded.
    epoch: Cell<Epoch>,
    listing: Cell<Listing>,
    /// The granted space reservation, which the node forgets when it restarts.
    reserved_segments: Cell<u32>,
    gc: SharedGc,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Listing {
    /// The lane has not asked for one.
    Unused,
    Outdated,
    /// A listing has started, and has not completed.
    Loading,
    AsOf {
        generation: u64,
    },
}

/// The GC request in flight, which all writers that wait for space share.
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
    failed_at: FailedAt,
}

/// A page of a listing that has been applied to the cache.
struct Page {
    status: PoolStatus,
    inventory: Inventory,
    fence: Epoch,
    last: Option<ChunkId>,
    /// The chunks that block a drain.
    blocking: Vec<ChunkStat>,
}

impl<E: Env> Store<E> {
    pub fn new(
        link: Rc<Link<E>>,
        lane: LaneId,
        replica_index: u8,
        indexes: Indexes,
        unblock: UnblockDrain,
    ) -> Self {
        Self {
            link,
            lane,
            replica_index,
            indexes,
            unblock,
            chunks: RefCell::default(),
            epoch: Cell::new(Epoch(0)),
            listing: Cell::new(Listing::Unused),
            reserved_segments: Cell::new(0),
            gc: SharedGc::default(),
        }
    }

    /// Reloads the listing unless it is of `generation`, and restores what the node may have forgotten.
    pub async fn synchronize(self: &Rc<Self>, generation: u64) {
        if [Listing::Unused, Listing::AsOf { generation }].contains(&self.listing.get()) {
            return;
        }
        let Ok(Page { fence, .. }) = self.list().await else { return };
        // The fence is lost if all devices that had it were replaced.
        let mut is_restored = fence >= self.epoch.get() || self.fence(self.epoch.get()).await.is_ok();
        if self.reserved_segments.get() > 0 && fence <= self.epoch.get() {
            is_restored &= self.reserve(self.reserved_segments.get(), true).await.is_ok();
        }
        if !is_restored {
            self.listing.set(Listing::Outdated);
        }
    }

    /// Reloads the cache. Returns the last page.
    async fn list(self: &Rc<Self>) -> Result<Page, StoreError> {
        for _ in 0..LISTING_ATTEMPTS_MAX {
            // A change with an unknown outcome during the listing outdates it again.
            self.listing.set(Listing::Loading);
            let mut page = self.page(None).await?;
            let (generation, mut blocking) = (page.status.generation, std::mem::take(&mut page.blocking));
            while page.last.is_some() && page.status.generation == generation {
                page = self.page(page.last).await?;
                blocking.append(&mut page.blocking);
            }
            if page.status.generation == generation {
                if self.listing.get() != Listing::Outdated {
                    self.listing.set(Listing::AsOf { generation });
                }
                if !blocking.is_empty() {
                    (self.unblock)(&blocking);
                }
                return Ok(page);
            }
        }
        Err(GONE)
    }

    fn page(self: &Rc<Self>, after: Option<ChunkId>) -> PeerFuture<Result<Page, StoreError>> {
        let store = Rc::clone(self);
        self.link.request(Request::List { lane: self.lane, after }, move |response| {
            let Ok(Response { status, detail: Detail::Page { fence, last, inventory }, payload, .. }) =
                response
            else {
                return Err(GONE);
            };
            let payload: &[u8] = payload.first().map_or(&[], |buf| buf);
            let mut listed = decode_page(payload, store.lane, after, last).ok_or(GONE)?;
            listed.retain(|state| state.stat.id.store_index() == store.replica_index);
            let range = (
                after.map_or(Bound::Unbounded, Bound::Excluded),
                last.map_or(Bound::Unbounded, Bound::Included),
            );
            let is_unlisted = |id: &ChunkId| listed.binary_search_by_key(id, |state| state.stat.id).is_err();
            let unlisted: Vec<_> =
                store.chunks.borrow().range(range).map(|(id, _)| *id).filter(is_unlisted).collect();
            unlisted.into_iter().for_each(|id| store.note_absent(id, inventory));
            listed.iter().for_each(|state| store.note_present(*state));
            let blocking = listed.iter().filter(|state| state.blocks_drain).map(|state| state.stat).collect();
            Ok(Page { status, inventory, fence, last, blocking })
        })
    }

    fn note_present(&self, state: ChunkState) {
        let entry = self.chunks.borrow().get(&state.stat.id).cloned();
        // A returning device may have an older chunk of this ID, which the existing handles must not pass for.
        let is_same = |old: ChunkStat| old == state.stat || old == ChunkStat { sealed: None, ..state.stat };
        if let Some(entry) = entry.filter(|entry| is_same(entry.state.get().stat)) {
            return entry.state.set(state);
        }
        self.remove(state.stat.id);
        let entry = Entry { state: Cell::new(state), is_deleted: Cell::new(false), failed_at: Rc::default() };
        self.chunks.borrow_mut().insert(state.stat.id, Rc::new(entry));
    }

    /// Records that the pool does not list chunk `id`. While a device is missing the chunk stays, as a failing
    /// one: a recovery that saw a complete inventory would otherwise take it for lost.
    fn note_absent(&self, id: ChunkId, inventory: Inventory) {
        if inventory == Inventory::Complete {
            self.remove(id);
        } else if let Some(entry) = self.chunks.borrow().get(&id) {
            entry.state.update(|state| ChunkState { is_failing: true, ..state });
        }
    }

    fn remove(&self, id: ChunkId) {
        if let Some(entry) = self.chunks.borrow_mut().remove(&id) {
            entry.is_deleted.set(true);
        }
    }

    fn find(&self, id: ChunkId) -> Option<Rc<Entry>> {
        self.chunks.borrow().get(&id).filter(|entry| !entry.is_deleted.get()).cloned()
    }

    fn open(self: &Rc<Self>, id: ChunkId) -> Option<Rc<dyn PeerChunk>> {
        Some(Rc::new(ChunkHandle { store: Rc::clone(self), entry: self.find(id)? }))
    }

    /// Applies the response to a create, seal or delete of chunk `id`, and returns its result.
    fn apply_change(&self, id: ChunkId, response: Result<Response, NoResponse>) -> Result<(), StoreError> {
        match response {
            Ok(Response { result, status, detail: Detail::Chunk { state }, .. }) => {
                match state.filter(|state| state.stat.id == id) {
                    Some(state) => self.note_present(state),
                    None => self.note_absent(id, status.inventory),
                }
                result
            }
            Err(NoResponse::NotSent) => Err(GONE),
            _ => {
                self.listing.set(Listing::Outdated);
                self.link.request_update();
                Err(GONE)
            }
        }
    }

    fn fence(self: &Rc<Self>, epoch: Epoch) -> PeerFuture<Result<(), StoreError>> {
        let store = Rc::clone(self);
        self.link
            .request(Request::Fence { key: self.lane.key, epoch, indexes: self.indexes }, move |response| {
                response.map_err(|_| GONE)?.result.inspect(|()| store.epoch.set(epoch))
            })
    }

    fn reserve(self: &Rc<Self>, segments: u32, force: bool) -> PeerFuture<Result<(), u32>> {
        if force || segments < self.reserved_segments.get() {
            // It cannot be refused, so an unreachable node receives it when it returns.
            self.reserved_segments.set(segments);
        }
        let (store, lane, epoch) = (Rc::clone(self), self.lane, self.epoch.get());
        let request = Request::Reserve { lane, epoch, segments, force, indexes: self.indexes };
        self.link.request(request, move |response| match response {
            Ok(Response { detail: Detail::Refused { segments }, .. }) => Err(segments),
            Ok(Response { result: Ok(()), .. }) => {
                store.reserved_segments.set(segments);
                Ok(())
            }
            _ => Err(0),
        })
    }
}

/// A [`Store`] as the lane holds it.
pub(crate) struct StoreHandle<E>(pub Rc<Store<E>>);

impl<E: Env> PeerStore for StoreHandle<E> {
    fn info(&self) -> StoreInfo {
        self.0.link.info(self.0.indexes.replicas())
    }

    fn can_hold(&self, existing: u32) -> bool {
        self.0
            .link
            .status()
            .is_some_and(|status| self.0.indexes.has_device(status.writable_devices.into(), existing))
    }

    fn reserve_space(&self, segments: u32, force: bool) -> PeerFuture<Result<(), u32>> {
        self.0.reserve(segments, force)
    }

    fn request_gc(&self) -> PeerFuture<bool> {
        let (store, (before, _)) = (Rc::clone(&self.0), self.0.gc.completed.get());
        if !store.gc.is_running.replace(true) {
            let store = Rc::clone(&store);
            drop(self.0.link.request(Request::Gc { lane: store.lane }, move |response| {
                let has_reclaimed = response.is_ok_and(|response| response.detail == Detail::Reclaimed);
                store.gc.completed.set((before + 1, has_reclaimed));
                store.gc.is_running.set(false);
                store.gc.ended.notify();
            }));
        }
        Box::pin(async move {
            store.gc.ended.wait_until(|| store.gc.completed.get().0 > before).await;
            store.gc.completed.get().1
        })
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
    ) -> PeerFuture<Result<Rc<dyn PeerChunk>, StoreError>> {
        let store = Rc::clone(&self.0);
        self.0.link.request(
            Request::Create { id, epoch, from_reserve, indexes: self.0.indexes },
            move |response| {
                if response.as_ref().is_ok_and(|response| response.result.is_ok()) {
                    // The cache may retain a chunk of this ID that is on a missing device.
                    store.remove(id);
                }
                store.apply_change(id, response)?;
                store.open(id).ok_or(GONE)
            },
        )
    }

    fn open(&self, id: ChunkId) -> Option<Rc<dyn PeerChunk>> {
        self.0.open(id)
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.0.find(id).map(|entry| entry.state.get().stat)
    }

    fn list(&self) -> Vec<ChunkStat> {
        let chunks = self.0.chunks.borrow();
        chunks.values().filter(|entry| !entry.is_deleted.get()).map(|entry| entry.state.get().stat).collect()
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> PeerFuture<Result<(), StoreError>> {
        let store = Rc::clone(&self.0);
        if let Some(entry) = store.find(id) {
            entry.is_deleted.set(true);
        }
        self.0.link.request(Request::Delete { id, epoch }, move |response| {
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

    fn fence(&self, epoch: Epoch) -> PeerFuture<Result<(), StoreError>> {
        self.0.fence(epoch)
    }

    fn refresh_listing(&self) -> PeerFuture<Result<Inventory, StoreError>> {
        let store = Rc::clone(&self.0);
        Box::pin(async move {
            let inventory = store.list().await?.inventory;
            // This listing hides a restart of the node from `synchronize`.
            if store.reserved_segments.get() > 0 {
                drop(store.reserve(store.reserved_segments.get(), true));
            }
            Ok(inventory)
        })
    }
}

struct ChunkHandle<E> {
    store: Rc<Store<E>>,
    entry: Rc<Entry>,
}

impl<E> ChunkHandle<E> {
    fn id(&self) -> ChunkId {
        self.entry.state.get().stat.id
    }
}

impl<E: Env> PeerChunk for ChunkHandle<E> {
    fn append(&self, epoch: Epoch, offset: u32, data: &[Buf]) -> Call<Result<(), StoreError>> {
        let (link, failed_at, padding) = (&self.store.link, &self.entry.failed_at, padding_bytes(data));
        let request = Request::Append { id: self.id(), epoch, offset, padding_bytes: padding as u16 };
        let Some((first, others)) = data.split_first().filter(|_| padding > 0) else {
            return link.append(request, offset, data, failed_at);
        };
        let around =
            [first.slice(0, PADDING_END - padding), first.slice(PADDING_END, first.len() - PADDING_END)];
        let payload: SmallVec<[Buf; 4]> = around.into_iter().chain(others.iter().cloned()).collect();
        link.append(request, offset, &payload, failed_at)
    }

    fn read(&self, offset: u32, buf: BufMut) -> Call<Result<BufMut, StoreError>> {
        self.store.link.read(Request::Read { id: self.id(), offset }, buf)
    }

    fn is_failing(&self) -> bool {
        self.entry.is_deleted.get() || self.entry.state.get().is_failing || self.store.link.status().is_none()
    }

    fn device(&self) -> Uuid {
        self.entry.state.get().device
    }

    fn device_slot(&self) -> PeerFuture<Option<(Uuid, u32)>> {
        self.store.link.request(Request::Slot { id: self.id() }, |response| match response.ok()?.detail {
            Detail::Slot { device, slot } => Some((device, slot)),
            _ => None,
        })
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> PeerFuture<Result<(), StoreError>> {
        // A node that has restarted no longer knows where the chunk ends, and would accept any length.
        if self.entry.failed_at.get().is_some_and(|failed| failed < seal.length) {
            return Box::pin(ready(Err(GONE)));
        }
        let (store, id) = (Rc::clone(&self.store), self.id());
        self.store
            .link
            .request(Request::Seal { id, epoch, seal }, move |response| store.apply_change(id, response))
    }
}

/// Returns the number of zeros before [`PADDING_END`] that an append of `data` omits. They are half of the
/// log record of a 4 KiB write.
fn padding_bytes(data: &[Buf]) -> usize {
    let is_small = data.iter().map(|buf| buf.len()).sum::<usize>() <= PADDED_BYTES_MAX;
    let Some(head) = data.first().and_then(|first| first.get(..PADDING_END)).filter(|_| is_small) else {
        return 0;
    };
    let units = head.as_chunks::<PADDING_UNIT_BYTES>().0.iter().rev();
    let bytes = units.take_while(|unit| **unit == [0; PADDING_UNIT_BYTES]).count() * PADDING_UNIT_BYTES;
    if bytes >= PADDING_BYTES_MIN { bytes } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_append_omits_its_padding() {
        let header = Buf::from_heap([&[1; 100][..], &[0; 3996]].concat().into());
        let data = |len| Buf::from_heap(vec![1; len].into());
        assert_eq!(padding_bytes(&[header.clone(), data(4096)]), 4096 - 128);
        assert_eq!(padding_bytes(&[header, data(PADDED_BYTES_MAX)]), 0);
        assert_eq!([padding_bytes(&[data(8192)]), padding_bytes(&[])], [0, 0]);
    }
}
