//! The store of a replica index that spans several nodes.
//!
//! The *active* holders, a primary and its extensions, take new chunks, and the index is present only if all
//! of them are reachable. A *draining* holder only retains its chunks until the lane has rebuilt them on the
//! active ones. Like a missing device, it is invisible until it has been fenced and listed, and its failure
//! is not a failure of the index. `docs/design/replication.md` has the safety argument.
//!
//! Chunk handles are those of the holders, so reads and appends do not pass through this store.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use crate::chunks::{
    ALL_NUMBERS, Chunk, ChunkStat, Chunks, GcResponse, Inventory, Numbers, Reservation, Reserve, StoreError,
    StoreInfo, revision_of,
};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentSecret};
use crate::segment::probe;

/// The time for which a deletion waits for a draining holder. Half of the lag timeout of a lane, so
/// that the index does not become absent.
const DRAINING_DELETE_TIMEOUT: Duration = Duration::from_millis(75);

/// The time after such a timeout in which no deletion waits for that holder. A checkpoint deletes its segments in
/// sequence, and writes may be waiting for it.
const DRAINING_DELETE_BACKOFF: Duration = Duration::from_secs(1);

/// The primary is short of space when less than its slots divided by this are free. The remainder is left
/// to lanes that have no extension.
const SHORT_DIVISOR: u32 = 8;

/// The futures are boxed because the type of a holder may itself have a variant for this store.
type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

fn boxed<T>(future: impl Future<Output = T> + 'static) -> Boxed<T> {
    Box::pin(future)
}

/// The union of the stores of one replica index of a lane. Clones refer to the same store.
#[derive(Clone)]
pub struct SpanStore<C>(Rc<Inner<C>>);

struct Inner<C> {
    /// The primary, the extensions, and then the draining holders.
    holders: Vec<Holder<C>>,
    /// The epoch of the last fence that was requested.
    epoch: Cell<Epoch>,
}

struct Holder<C> {
    store: C,
    is_draining: bool,
    /// The epoch under which a draining holder was fenced and then listed.
    listed_under: Cell<Option<Epoch>>,
    /// The result of the last listing of a draining holder.
    inventory: Cell<Inventory>,
    /// True while a draining holder is visible, but only some of its chunks have been listed.
    is_partly_listed: Cell<bool>,
    delete_timer: Box<dyn Fn() -> Boxed<()>>,
}

/// Returns the source of the deadlines for the deletions on one draining holder.
fn delete_timer(clock: impl Clock + 'static) -> Box<dyn Fn() -> Boxed<()>> {
    let shared = Rc::new((clock, Cell::new(None)));
    Box::new(move || {
        let shared = Rc::clone(&shared);
        boxed(async move {
            let (clock, expired_at) = &*shared;
            if expired_at.get().is_none_or(|at| clock.now().since(at) >= DRAINING_DELETE_BACKOFF) {
                clock.sleep_until(clock.now().plus(DRAINING_DELETE_TIMEOUT)).await;
                expired_at.set(Some(clock.now()));
            }
        })
    })
}

impl<C: Chunks> Holder<C> {
    async fn refresh(&self, key: LaneKey, numbers: Numbers) -> Result<Inventory, StoreError> {
        self.inventory.set(self.store.refresh_range(key, numbers.clone()).await?);
        self.is_partly_listed.update(|is_partly_listed| is_partly_listed && numbers != ALL_NUMBERS);
        Ok(self.inventory.get())
    }

    fn is_failing(&self, id: ChunkId) -> bool {
        self.store.open(id).is_none_or(|chunk| chunk.is_failing())
    }
}

impl<C: Chunks> SpanStore<C> {
    /// Creates the store from its `active` holders, of which the first is the primary, and its `draining`
    /// ones.
    ///
    /// # Panics
    /// If there is no active holder.
    pub fn new(clock: impl Clock + Clone + 'static, active: Vec<C>, draining: Vec<C>) -> Self {
        assert!(!active.is_empty(), "a replica index has a primary");
        let stores =
            active.into_iter().map(|it| (it, false)).chain(draining.into_iter().map(|it| (it, true)));
        let holders = stores.map(move |(store, is_draining)| Holder {
            store,
            is_draining,
            listed_under: Cell::new(None),
            inventory: Cell::default(),
            is_partly_listed: Cell::new(false),
            delete_timer: delete_timer(clock.clone()),
        });
        Self(Rc::new(Inner { holders: holders.collect(), epoch: Cell::new(Epoch(0)) }))
    }

    /// Returns the number of chunks of `lane` on each holder, in the order of [`Self::new`]. An invisible
    /// holder has none.
    #[must_use]
    pub fn chunk_counts(&self, lane: LaneId) -> Vec<usize> {
        let count = |holder| if self.is_visible(holder) { holder.store.chunk_count(lane) } else { 0 };
        self.0.holders.iter().map(count).collect()
    }

    fn primary(&self) -> &C {
        &self.0.holders[0].store
    }

    fn active(&self) -> impl Iterator<Item = &C> {
        self.0.holders.iter().filter(|holder| !holder.is_draining).map(|holder| &holder.store)
    }

    fn is_visible(&self, holder: &Holder<C>) -> bool {
        !holder.is_draining || holder.listed_under.get() == Some(self.0.epoch.get())
    }

    fn visible(&self) -> impl Iterator<Item = &Holder<C>> {
        self.0.holders.iter().filter(|holder| self.is_visible(holder))
    }

    /// Returns the visible holders that have chunk `id`.
    fn holders_of(&self, id: ChunkId) -> impl Iterator<Item = (&Holder<C>, ChunkStat)> {
        self.visible().filter_map(move |holder| Some((holder, holder.store.stat(id)?)))
    }

    /// Returns the holder of chunk `id`. Two holders have the chunk only if a disk with a duplicate has moved between them.
    fn holder_of(&self, id: ChunkId) -> Option<(&Holder<C>, ChunkStat)> {
        self.holders_of(id)
            .max_by_key(|(holder, stat)| (stat.sealed.is_some(), !holder.is_failing(id), !holder.is_draining))
    }

    /// Creates a chunk on the primary, or on the holder with the most free slots if the primary is short of
    /// space. Tries the others if that one is full: a space reservation may be on any of them.
    fn place(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> Boxed<Result<C::Chunk, StoreError>> {
        let mut order: Vec<C> = self.active().cloned().collect();
        let primary = self.primary().info();
        let first_sorted = usize::from(primary.free > primary.slots / SHORT_DIVISOR);
        order[first_sorted..].sort_by_key(|store| Reverse(store.info().free));
        boxed(async move {
            for store in order {
                let created = store.create_reserved(id, epoch, secret, reserve).await;
                if !matches!(created, Err(StoreError::Full)) {
                    return created;
                }
            }
            Err(StoreError::Full)
        })
    }

    /// Lists a draining holder, after fencing it unless it is visible already.
    async fn list_holder(
        &self,
        holder: &Holder<C>,
        key: LaneKey,
        first: u64,
    ) -> Result<Inventory, StoreError> {
        let epoch = self.0.epoch.get();
        if self.is_visible(holder) {
            return holder.refresh(key, first..=u64::MAX).await;
        }
        holder.store.fence(key, epoch).await?;
        let inventory = holder.store.refresh_range(key, first..=u64::MAX).await?;
        // Recovery would wait for a hung device.
        probe(&holder.store, LaneId { key, index: 0 }, first).await?;
        holder.is_partly_listed.set(first > 0);
        holder.listed_under.set(holder.listed_under.get().max(Some(epoch)));
        holder.inventory.set(inventory);
        Ok(inventory)
    }
}

/// Returns the outputs of all `results`, or an error. [`StoreError::Fenced`] takes precedence.
fn all_ok<T>(mut results: Vec<Result<T, StoreError>>) -> Result<Vec<T>, StoreError> {
    if let Some(fenced) = results.iter().position(|result| matches!(result, Err(StoreError::Fenced { .. }))) {
        results.swap(0, fenced);
    }
    results.into_iter().collect()
}

fn least_complete(inventories: Vec<Inventory>) -> Inventory {
    inventories.into_iter().max().unwrap_or_default()
}

impl<C: Chunks> Chunks for SpanStore<C> {
    type Chunk = C::Chunk;

    fn info(&self) -> StoreInfo {
        self.active().skip(1).map(C::info).fold(self.primary().info(), |sum, info| StoreInfo {
            slots: sum.slots.saturating_add(info.slots),
            free: sum.free.saturating_add(info.free),
            failed: sum.failed || info.failed,
            ..sum
        })
    }

    fn is_local(&self) -> bool {
        self.active().any(C::is_local)
    }

    fn can_hold(&self, existing: u32) -> bool {
        self.active().all(|store| store.can_hold(existing))
    }

    /// Divides the reservation among the active holders. Any division guarantees the total, because a chunk
    /// is created on whichever holder has space. After a refusal, the caller must repeat its previous
    /// reservation.
    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        let holders: Vec<C> = self.active().cloned().collect();
        boxed(async move {
            let held: Vec<_> = holders.iter().map(|store| store.chunk_count(lane) as u32).collect();
            let mut granted = 0u32;
            for (at, store) in holders.iter().enumerate() {
                let reserve = |segments, force| {
                    store.reserve_space(lane, Reservation { segments, ..reservation }, force)
                };
                let is_last = at + 1 == holders.len();
                let wanted = (reservation.segments - granted).saturating_sub(held[at + 1..].iter().sum());
                granted += match reserve(wanted, force && is_last).await {
                    Ok(()) => wanted,
                    Err(most) if is_last => return Err(granted.saturating_add(most)),
                    Err(most) => reserve(most.min(wanted), true).await.map(|()| most.min(wanted))?,
                };
            }
            Ok(())
        })
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        let holders: Vec<C> = self.active().cloned().collect();
        boxed(async move {
            for store in holders {
                if store.request_gc(lane).await {
                    return true;
                }
            }
            false
        })
    }

    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        // A lane receives requests through the pool of its own node.
        let local = self.0.holders.iter().map(|holder| &holder.store).find(|store| store.is_local());
        boxed(local.unwrap_or(self.primary()).next_gc_request(lane, response))
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<C::Chunk, StoreError>> + 'static {
        self.place(id, epoch, secret, Reserve::None)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<C::Chunk, StoreError>> + 'static {
        self.place(id, epoch, secret, reserve)
    }

    fn open(&self, id: ChunkId) -> Option<C::Chunk> {
        self.holder_of(id)?.0.store.open(id)
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.holder_of(id).map(|(_, stat)| stat)
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let ids: BTreeSet<_> =
            self.visible().flat_map(|holder| holder.store.list(key)).map(|stat| stat.id).collect();
        ids.into_iter().filter_map(|id| self.stat(id)).collect()
    }

    fn list_after(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkStat> {
        let listed = self.visible().flat_map(|holder| holder.store.list_after(lane, after, count));
        let ids: BTreeSet<_> = listed.map(|stat| stat.id).collect();
        ids.into_iter().take(count).filter_map(|id| self.stat(id)).collect()
    }

    fn chunks_of(&self, lane: LaneId, segment: SegmentId) -> Vec<ChunkStat> {
        let listed = self.visible().flat_map(|holder| holder.store.chunks_of(lane, segment));
        let ids: BTreeSet<_> = listed.map(|stat| stat.id).collect();
        ids.into_iter().filter_map(|id| self.stat(id)).collect()
    }

    fn may_hide_chunks(&self, key: LaneKey) -> bool {
        self.0.holders.iter().any(|holder| !self.is_visible(holder) || holder.store.may_hide_chunks(key))
    }

    fn chunk_count(&self, lane: LaneId) -> usize {
        self.chunk_counts(lane).into_iter().sum()
    }

    fn has_leaving_chunks(&self, lane: LaneId) -> bool {
        self.visible().any(|holder| holder.store.has_leaving_chunks(lane))
    }

    fn revision(&self, key: LaneKey) -> u64 {
        revision_of(self.0.holders.iter().map(|it| (self.is_visible(it), it.store.revision(key))))
    }

    /// Deletes the chunk on every visible holder that has it. It may remain on a draining holder.
    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let delete = |(holder, _): (&Holder<C>, _)| {
            let deleted = boxed(holder.store.delete(id, epoch));
            if !holder.is_draining {
                return deleted;
            }
            let deadline = (holder.delete_timer)();
            boxed(async move {
                match with_deadline(deadline, deleted).await {
                    Some(Err(fenced @ StoreError::Fenced { .. })) => Err(fenced),
                    _ => Ok(()),
                }
            })
        };
        let deletes: Vec<_> = self.holders_of(id).map(delete).collect();
        boxed(async move {
            let mut results = join(deletes).await;
            results.retain(|result| *result != Err(StoreError::NotFound));
            if results.is_empty() { Err(StoreError::NotFound) } else { all_ok(results).map(drop) }
        })
    }

    /// Fences the active holders. A new epoch hides the draining ones until [`Chunks::list_draining`].
    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.0.epoch.set(epoch);
        let fences: Vec<_> = self.active().map(|store| store.fence(key, epoch)).collect();
        boxed(async move { all_ok(join(fences).await).map(drop) })
    }

    /// Lists the active holders, and the draining ones whose unlisted chunks would otherwise look absent.
    fn refresh_range(
        &self,
        key: LaneKey,
        numbers: Numbers,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        let span = self.clone();
        boxed(async move {
            let holders =
                span.visible().filter(|holder| !holder.is_draining || holder.is_partly_listed.get());
            all_ok(join(holders.map(|holder| holder.refresh(key, numbers.clone()))).await).map(least_complete)
        })
    }

    fn has_draining_holders(&self) -> bool {
        self.0.holders.iter().any(|holder| holder.is_draining)
    }

    fn has_unlisted_holders(&self) -> bool {
        self.0.holders.iter().any(|holder| {
            !self.is_visible(holder) || (holder.is_draining && holder.inventory.get() == Inventory::Partial)
        })
    }

    fn is_draining(&self, id: ChunkId) -> bool {
        self.holder_of(id).is_some_and(|(holder, _)| holder.is_draining)
    }

    fn list_draining(
        &self,
        key: LaneKey,
        first: u64,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        let span = self.clone();
        boxed(async move {
            let draining = span.0.holders.iter().filter(|holder| holder.is_draining);
            all_ok(join(draining.map(|holder| span.list_holder(holder, key, first))).await)
                .map(least_complete)
        })
    }
}
