//! Stripes: the erasure-coded form of sealed segments.
//!
//! A stripe stores k segments, its *sources*, in k data shards, and adds m parity shards. Each shard is a
//! chunk. A source keeps its number and its offsets, so no map changes when it is encoded.
//!
//! `Stripes` knows the stripes of a lane and where their shards are. [`crate::segment`] reads through them, and the
//! lane decides when to write them. `docs/design/erasure-coding.md` has the design.

mod status;
mod stores;
mod write;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::join::join;
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;

use crate::chunks::{Chunk, ChunkStat, Chunks, Numbers, StoreError, StoreInfo, revision_of};
use crate::format::chunk_list::ChunkList;
use crate::format::stripe::{StripeRecord, StripeSource};
use crate::ids::{ChunkId, Epoch, LaneId, SegmentId, SegmentSecret};
use crate::slices::{self, ChangedRanges, SLICE_ITEMS, SegmentRange};
use crate::uncommitted::{ListChange, UncommittedLists};
pub use ashlar_erasure::{Code, SHARDS_MAX};
pub use status::ShardStatus;
pub use stores::ShardStore;
use stores::TrackedStore;
pub(crate) use stores::is_outage;

/// The number of items of a slice that a stripe counts as.
const STRIPE_ITEMS: usize = 4;

/// The chunk that stores a shard.
#[derive(Clone)]
pub(crate) struct Shard<K> {
    pub chunk: K,
    /// The position of its store in the lane's list.
    store: usize,
    pub id: ChunkId,
    /// True once it has failed verification. Its intact parts are still read as a last resort.
    pub is_corrupt: bool,
    /// True if it is corrupt, and the other shards are damaged in the same places. It is then as good as it can be.
    pub is_beyond_repair: bool,
    /// False if the stripe does not list it. It is then read in place of a chunk that cannot be reached, until a copy is listed.
    is_listed: bool,
}

impl<K: Chunk> Shard<K> {
    fn new(chunk: K, store: usize, id: ChunkId) -> Self {
        Self { chunk, store, id, is_corrupt: false, is_beyond_repair: false, is_listed: true }
    }

    /// Returns true if the shard is on a working device, and not known to be corrupt.
    pub fn is_healthy(&self) -> bool {
        !self.is_corrupt && !self.chunk.is_failing()
    }

    /// Returns true if the shard counts as redundancy. Damage beyond repair costs only its blocks.
    pub fn is_usable(&self) -> bool {
        self.is_listed && (!self.is_corrupt || self.is_beyond_repair) && !self.chunk.is_failing()
    }

    /// Returns true if nothing but damage could be a reason to replace the shard on its store.
    pub fn may_stay(&self) -> bool {
        self.is_listed && !self.chunk.is_failing()
    }

    fn is_same(&self, other: &Self) -> bool {
        (self.store, self.id) == (other.store, other.id)
    }
}

/// A segment that is stored in a stripe.
struct Source<K> {
    /// The data shard that stores it.
    shard: ShardRef<K>,
    secret: SegmentSecret,
}

/// A stripe and the current location of its shards.
pub(crate) struct Stripe<K> {
    record: Arc<StripeRecord>,
    /// The sources that have not been freed.
    sources: RefCell<Vec<SegmentId>>,
    list: RefCell<ChunkList>,
    /// The number of copies of shards that this owner has begun.
    pub copies: Cell<u32>,
    /// The chunks that have been found.
    shards: RefCell<Vec<Option<Shard<K>>>>,
    changed_ranges: Rc<ChangedRanges>,
}

impl<K: Chunk> Stripe<K> {
    pub fn record(&self) -> &StripeRecord {
        &self.record
    }

    /// Returns the list of the stripe's chunks.
    pub fn chunk_list(&self) -> ChunkList {
        self.list.borrow().clone()
    }

    /// Returns the sources that have not been freed. The stripe is deleted with the last one.
    pub fn sources(&self) -> Ref<'_, [SegmentId]> {
        Ref::map(self.sources.borrow(), Vec::as_slice)
    }

    /// Returns the indexes of all shards.
    pub fn indexes(&self) -> std::ops::Range<u8> {
        0..self.record.code.shards() as u8
    }

    /// Returns shard `index`, unless no listed store has it.
    pub fn shard(&self, index: u8) -> Option<Shard<K>> {
        self.shards.borrow()[usize::from(index)].clone()
    }

    /// Returns the number of shards that satisfy `condition`.
    pub fn count(&self, condition: impl Fn(&Shard<K>) -> bool) -> usize {
        self.shards.borrow().iter().flatten().filter(|shard| condition(shard)).count()
    }

    /// Returns true if at least k shards are on working devices. Some may be partly corrupt.
    pub fn is_decodable(&self) -> bool {
        self.count(|shard| !shard.chunk.is_failing()) >= self.record.code.data()
    }

    /// Records the result of verifying `shard`, unless it has been replaced since.
    pub fn set_corrupt(&self, shard: &Shard<K>, is_corrupt: bool) {
        self.update(shard.id, |it| {
            if it.is_same(shard) {
                (it.is_corrupt, it.is_beyond_repair) = (is_corrupt, is_corrupt && it.is_beyond_repair);
            }
        });
    }

    /// Records that the chunk `id` is corrupt, and that no rebuild can change that.
    pub fn set_beyond_repair(&self, id: ChunkId) {
        self.update(id, |it| (it.is_corrupt, it.is_beyond_repair) = (true, true));
    }

    fn update(&self, id: ChunkId, change: impl FnOnce(&mut Shard<K>)) {
        let mut shards = self.shards.borrow_mut();
        shards.iter_mut().flatten().find(|it| it.id == id).map(change);
        self.mark_changed();
    }

    fn mark_changed(&self) {
        self.changed_ranges.mark(self.record.number);
    }
}

/// A stripe, and the index of one of its shards.
pub(crate) type ShardRef<K> = (Rc<Stripe<K>>, u8);

/// The stripes of a lane.
pub(crate) struct Stripes<C: Chunks> {
    /// The lane ID in the names of the shards.
    lane: LaneId,
    stores: Vec<TrackedStore<C>>,
    all: RefCell<BTreeMap<SegmentId, Rc<Stripe<C::Chunk>>>>,
    by_source: RefCell<BTreeMap<SegmentId, Source<C::Chunk>>>,
    /// The codes in use, each with its number of stripes.
    codes: RefCell<Vec<(Code, u64)>>,
    changed_ranges: Rc<ChangedRanges>,
    slice_items: Cell<usize>,
    /// The shards that are being written, by stripe number and index. None of their chunks is garbage.
    claimed: RefCell<BTreeSet<(SegmentId, u8)>>,
    /// The stripes that have returned corrupt data or a read error, and await verification.
    suspects: RefCell<BTreeSet<SegmentId>>,
    /// Notified when there is a new suspect, or new garbage.
    work: WaitList,
    uncommitted: UncommittedLists,
}

impl<C: Chunks> Stripes<C> {
    /// Creates the empty set of the stripes of `lane`. No store is visible yet.
    pub fn new(lane: LaneId, stores: Vec<ShardStore<C>>) -> Self {
        let (all, by_source, codes, changed_ranges, claimed, suspects, work, uncommitted) =
            Default::default();
        let stores = stores.into_iter().map(TrackedStore::new).collect();
        let (lane, slice_items) = (lane.shards(), Cell::new(SLICE_ITEMS));
        Self {
            lane,
            stores,
            all,
            by_source,
            codes,
            changed_ranges,
            slice_items,
            claimed,
            suspects,
            work,
            uncommitted,
        }
    }

    /// Sets the number of stripes or chunks that a walk visits in one step.
    pub fn set_slice_items(&self, count: usize) {
        self.slice_items.set(count);
    }

    /// Returns the lists of the lane's stripes and segments that the committed checkpoint may lack.
    pub fn uncommitted(&self) -> &UncommittedLists {
        &self.uncommitted
    }

    /// Returns a stripe without sources, which is not registered yet.
    fn new_stripe(
        &self,
        record: Arc<StripeRecord>,
        list: ChunkList,
        shards: Vec<Option<Shard<C::Chunk>>>,
    ) -> Rc<Stripe<C::Chunk>> {
        let (shards, changed_ranges) = (RefCell::new(shards), Rc::clone(&self.changed_ranges));
        Rc::new(Stripe {
            record,
            sources: RefCell::default(),
            list: RefCell::new(list),
            copies: Cell::new(0),
            shards,
            changed_ranges,
        })
    }

    /// Returns the ranges of stripe and segment numbers in which something has changed since the last call.
    pub fn take_changed_ranges(&self) -> BTreeSet<SegmentRange> {
        self.changed_ranges.take()
    }

    /// Returns a number that changes whenever the state of any number of shards may have.
    pub fn revision(&self) -> u64 {
        let key = self.lane.key;
        revision_of(self.stores.iter().map(|it| {
            (it.is_visible(), it.store.can_hold(0), it.store.may_hide_chunks(key), it.store.revision(key))
        }))
    }

    /// Forgets all stripes. The future frees their memory.
    pub fn clear(&self) -> impl Future<Output = ()> + use<C> {
        self.codes.take();
        let (by_source, all) = (self.by_source.take(), self.all.take());
        async move {
            slices::drain(by_source).await;
            slices::drain(all).await;
        }
    }

    /// Returns true if the lane has stores for shards.
    pub fn has_stores(&self) -> bool {
        !self.stores.is_empty()
    }

    /// Returns the bit mask of the indexes whose home is also that of another.
    pub fn colocated(&self) -> u32 {
        self.stores
            .iter()
            .filter(|store| store.is_colocated())
            .fold(0, |mask, store| mask | store.indexes.active as u32)
    }

    /// Fences and lists the stores from stripe `first` on: `all`, or only the invisible ones. Waits until `deadline`, or
    /// until `lag` completes, which starts once most stores are visible. Returns true if a store has not
    /// responded by then.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub async fn refresh_stores(
        &self,
        epoch: Epoch,
        first: u64,
        all: bool,
        lag: impl Future<Output = ()>,
        deadline: impl Future<Output = ()>,
    ) -> Result<bool, StoreError> {
        let (fenced, responded) = (RefCell::new(None), WaitList::default());
        let visible = || self.stores.iter().filter(|store| store.is_visible()).count();
        let visible_before = visible();
        let refresh = async |store: &TrackedStore<C>| {
            if let Err(error @ StoreError::Fenced { .. }) = store.refresh(self.lane, epoch, first).await {
                fenced.replace(Some(error));
            }
            responded.notify();
        };
        let lagging = async {
            responded.wait_until(|| visible() * 2 > self.stores.len()).await;
            lag.await;
        };
        let expiry = async { _ = with_deadline(deadline, lagging).await };
        let stores: Vec<_> = self.stores.iter().filter(|store| all || !store.is_visible()).collect();
        if stores.is_empty() {
            return Ok(false);
        }
        let has_timed_out = with_deadline(expiry, join(stores.into_iter().map(refresh))).await.is_none();
        if all || visible() > visible_before {
            self.locate_all().await;
            self.work.notify();
        }
        fenced.take().map_or(Ok(has_timed_out), Err)
    }

    /// Lists the shards of the stripes with these `numbers` on the visible stores. Fails if one of those is unreachable,
    /// which becomes invisible.
    pub async fn list_range(&self, numbers: Numbers) -> Result<(), StoreError> {
        let visible = self.stores.iter().filter(|store| store.is_visible());
        join(visible.map(|store| store.refresh_range(self.lane, numbers.clone()))).await.into_iter().collect()
    }

    /// Returns true if a store has not been fenced and listed yet.
    pub fn has_invisible_store(&self) -> bool {
        self.stores.iter().any(|store| !store.is_visible())
    }

    /// Returns the highest stripe number on any visible store, or 0 if all are below `first`.
    pub async fn last_number(&self, first: u64) -> u64 {
        let mut last = 0;
        for store in &self.stores {
            let note = |stat: &ChunkStat| {
                last = last.max(stat.id.segment.0);
                false
            };
            store.list(self.lane, first, self.slice_items.get(), note).await;
        }
        last
    }

    /// Returns the number of chunks on the visible stores.
    pub fn chunk_count(&self) -> usize {
        self.stores.iter().filter(|it| it.is_visible()).map(|it| it.store.chunk_count(self.lane)).sum()
    }

    /// Returns true if a leaving device of a visible store has a chunk, whether or not a stripe lists it.
    pub fn has_leaving_chunks(&self) -> bool {
        self.stores.iter().any(|it| it.is_visible() && it.store.has_leaving_chunks(self.lane))
    }

    /// Returns the state of the working stores on which compaction of the stripes would free space.
    pub fn infos(&self) -> impl Iterator<Item = StoreInfo> {
        let stores = if self.is_empty() { &[] } else { &self.stores[..] };
        // The store of a replica already tells the state of a pool that has both.
        let homes =
            stores.iter().filter(|it| it.indexes.active != 0 && !(it.is_colocated() && it.has_replica));
        let homes = homes.filter(|it| it.store.can_hold(0));
        homes.map(|it| it.store.info())
    }

    pub fn is_empty(&self) -> bool {
        self.all.borrow().is_empty()
    }

    /// Returns the number of stripes.
    pub fn count(&self) -> usize {
        self.all.borrow().len()
    }

    /// Returns the codes in use, each with its number of stripes.
    pub fn codes(&self) -> Vec<(Code, u64)> {
        self.codes.borrow().clone()
    }

    fn count_code(&self, code: Code, change: i64) {
        let mut codes = self.codes.borrow_mut();
        let before = codes.extract_if(.., |(other, _)| *other == code).next().map_or(0, |(_, count)| count);
        codes.extend(Some((code, before.saturating_add_signed(change))).filter(|(_, count)| *count > 0));
    }

    /// Returns what `select` makes of the stripes, which it gets in ascending order and in slices.
    pub async fn select<T>(&self, mut select: impl FnMut(&Rc<Stripe<C::Chunk>>) -> Option<T>) -> Vec<T> {
        let following = |last: Option<&Rc<Stripe<_>>>, count| {
            let range = slices::after(last.map(|stripe| stripe.record.number));
            self.all.borrow().range(range).map(|(_, stripe)| Rc::clone(stripe)).take(count).collect()
        };
        slices::walk(self.slice_items.get().div_ceil(STRIPE_ITEMS), &following, &mut select).await
    }

    /// Returns the stripes, in ascending order.
    pub async fn all(&self) -> Vec<Rc<Stripe<C::Chunk>>> {
        self.select(|stripe| Some(Rc::clone(stripe))).await
    }

    /// Returns the stripes whose numbers are in `range`.
    pub fn in_range(&self, range: SegmentRange) -> Vec<Rc<Stripe<C::Chunk>>> {
        self.all.borrow().range(range.ids()).map(|(_, stripe)| Rc::clone(stripe)).collect()
    }

    /// Returns stripe `number`, unless it has been freed.
    pub fn get(&self, number: SegmentId) -> Option<Rc<Stripe<C::Chunk>>> {
        self.all.borrow().get(&number).cloned()
    }

    /// Returns the data shard that stores `segment`, if it is encoded.
    pub fn of(&self, segment: SegmentId) -> Option<ShardRef<C::Chunk>> {
        self.by_source.borrow().get(&segment).map(|source| source.shard.clone())
    }

    /// Returns the secret of `segment`, if it is encoded.
    pub fn secret(&self, segment: SegmentId) -> Option<SegmentSecret> {
        self.by_source.borrow().get(&segment).map(|source| source.secret)
    }

    /// Returns the checkpoint's description of `segment`, if it is encoded.
    pub fn source(&self, segment: SegmentId) -> Option<StripeSource> {
        let sources = self.by_source.borrow();
        let Source { shard: (stripe, index), secret } = sources.get(&segment)?;
        Some(StripeSource { stripe: Arc::clone(&stripe.record), index: *index, secret: *secret })
    }

    /// Registers a source that a checkpoint has saved with the `list` of its stripe, and locates the shards. Returns false
    /// if it contradicts another source.
    pub fn restore(&self, segment: SegmentId, source: &StripeSource, list: &ChunkList) -> bool {
        let code = source.stripe.code;
        let known = self.get(source.stripe.number);
        let must_locate = known.as_ref().is_none_or(|known| *known.list.borrow() != *list);
        let stripe = known.unwrap_or_else(|| {
            self.new_stripe(Arc::clone(&source.stripe), list.clone(), vec![None; code.shards()])
        });
        let has_valid_indexes = list.iter().all(|(index, _)| usize::from(index) < code.shards());
        if stripe.record != source.stripe || self.of(segment).is_some() || !has_valid_indexes {
            return false;
        }
        if *stripe.list.borrow() != *list {
            // A shard was copied while the checkpoint saved the sources. The next checkpoint saves the newer list with all.
            let mut merged = stripe.list.borrow_mut();
            for (index, creation) in list.iter() {
                if merged.get(index) < Some(creation) {
                    merged.insert(index, creation);
                }
            }
            self.uncommitted.note(stripe.record.number, ListChange::Correction);
        }
        if must_locate {
            self.locate(&stripe);
        }
        self.add_source(&stripe, source.index, segment, source.secret);
        true
    }

    /// Returns true if `segment` is encoded, and its data shard or k others are on working devices.
    pub fn can_read(&self, segment: SegmentId) -> bool {
        self.of(segment).is_some_and(|(stripe, index)| {
            stripe.is_decodable() || stripe.shard(index).is_some_and(|shard| !shard.chunk.is_failing())
        })
    }

    /// Returns true if a node or a device that may return can have a shard of `stripe` that reads cannot use now.
    pub fn may_regain_shard(&self, stripe: &Stripe<C::Chunk>) -> bool {
        stripe.chunk_list().iter().any(|(index, creation)| {
            let id = ChunkId::shard(self.lane, stripe.record.number, index, creation);
            let may_have = |it: &TrackedStore<C>| {
                // The chunk may not have been located since its device has returned.
                let is_pending =
                    || it.store.open(id).is_some_and(|chunk| !chunk.is_failing() || !chunk.is_local());
                !it.is_visible() || it.store.may_hide_chunks(self.lane.key) || is_pending()
            };
            stripe.shard(index).is_none_or(|shard| shard.chunk.is_failing())
                && self.stores.iter().filter(|it| it.indexes.held() >> index & 1 == 1).any(may_have)
        })
    }

    fn add_source(
        &self,
        stripe: &Rc<Stripe<C::Chunk>>,
        index: u8,
        segment: SegmentId,
        secret: SegmentSecret,
    ) {
        stripe.sources.borrow_mut().push(segment);
        if self.all.borrow_mut().insert(stripe.record.number, Rc::clone(stripe)).is_none() {
            self.count_code(stripe.record.code, 1);
        }
        stripe.mark_changed();
        self.changed_ranges.mark(segment);
        let previous =
            self.by_source.borrow_mut().insert(segment, Source { shard: (Rc::clone(stripe), index), secret });
        assert!(previous.is_none(), "segment {} is encoded twice", segment.0);
    }

    /// Looks for all shards again, which finds those on stores and devices that have returned.
    pub async fn locate_all(&self) {
        self.select(|stripe| {
            self.locate(stripe);
            None::<()>
        })
        .await;
    }

    /// Finds the listed chunk of each shard of `stripe`. If that is on no working device, takes any other complete chunk
    /// of the shard. Retains the last handle of a shard that no store shows.
    pub fn locate(&self, stripe: &Stripe<C::Chunk>) {
        let StripeRecord { number, length, .. } = *stripe.record;
        for (index, current) in (0..).zip(stripe.shards.borrow_mut().iter_mut()) {
            let stores = self.stores.iter().enumerate().filter(|(_, store)| store.may_have(index));
            let chunks = stores.flat_map(|store| {
                store.1.store.chunks_of(self.lane, number).into_iter().map(move |stat| (store, stat))
            });
            let found = chunks.filter_map(|((at, it), ChunkStat { id, sealed, .. })| {
                sealed.filter(|seal| seal.length == length && id.ordinal == index)?;
                let mut shard = Shard::new(it.store.open(id)?, at, id);
                if let Some(same) = current.as_ref().filter(|current| current.is_same(&shard)) {
                    shard = Shard { chunk: shard.chunk, ..*same };
                }
                shard.is_listed = stripe.list.borrow().get(index) == Some(id.creation);
                Some(((!shard.chunk.is_failing(), shard.is_listed, id.creation), shard))
            });
            // The writer of a claimed shard decides which chunk is used.
            if let Some((_, best)) = found.max_by_key(|(rank, _)| *rank)
                && !self.claimed.borrow().contains(&(number, index))
            {
                if current.as_ref().is_none_or(|it| !it.is_same(&best) || it.is_usable() != best.is_usable())
                {
                    stripe.mark_changed();
                }
                *current = Some(best);
            }
        }
    }

    /// Returns true if shard `index` of `stripe` needs no rebuild: it is usable, and on the store where it belongs.
    pub fn is_placed(&self, stripe: &Stripe<C::Chunk>, index: u8) -> bool {
        self.is_at_home(stripe, index, Shard::is_usable)
    }

    /// Returns true if shard `index` of `stripe` is on the store where it belongs, is not leaving, and satisfies `condition`.
    pub fn is_at_home(
        &self,
        stripe: &Stripe<C::Chunk>,
        index: u8,
        condition: impl Fn(&Shard<C::Chunk>) -> bool,
    ) -> bool {
        let shard = &stripe.shards.borrow()[usize::from(index)];
        shard.as_ref().is_some_and(|shard| {
            condition(shard) && self.stores[shard.store].is_home_of(index) && !shard.chunk.is_leaving()
        })
    }

    /// Returns the position of the visible store for new shards with `index`.
    fn home(&self, index: u8) -> Option<usize> {
        self.stores.iter().position(|store| store.is_home_of(index) && store.is_visible())
    }

    /// Returns true if a device is available for shard `index` of a stripe that has the shards in the bit mask `others`.
    fn has_device(&self, index: u8, others: u32) -> bool {
        self.home(index).is_some_and(|home| self.stores[home].store.can_hold(others.into()))
    }

    /// Returns the bit mask of the shards of a new stripe for which there is a device. Ignores free space.
    pub fn placeable(&self, code: Code) -> u32 {
        let add = |mask: u32, index: u8| mask | u32::from(self.has_device(index, mask)) << index;
        (0..code.shards() as u8).fold(0, add)
    }

    /// Returns true if shard `index` of `stripe` is not healthy at its home, and a source and a device are available.
    pub fn is_rebuildable(&self, stripe: &Stripe<C::Chunk>, index: u8) -> bool {
        if self.is_at_home(stripe, index, |shard| shard.is_listed && shard.is_healthy()) {
            return false;
        }
        let is_working = |shard: &Shard<C::Chunk>| !shard.chunk.is_failing();
        // A failed device is drained because it is still readable.
        let own = stripe.shard(index).filter(|shard| is_working(shard) || shard.chunk.is_leaving());
        let others = stripe
            .indexes()
            .filter(|other| *other != index && stripe.shard(*other).is_some_and(|it| is_working(&it)));
        let others = others.fold(0u32, |mask, other| mask | 1 << other);
        let has_source = others.count_ones() as usize >= stripe.record.code.data()
            || own.is_some_and(|shard| !shard.is_corrupt);
        has_source && self.has_device(index, others)
    }

    /// Queues `stripe` for verification and repair.
    pub fn suspect(&self, stripe: &Stripe<C::Chunk>) {
        self.suspects.borrow_mut().insert(stripe.record.number);
        self.work.notify();
    }

    /// Takes the next stripe that awaits verification.
    pub fn next_suspect(&self) -> Option<Rc<Stripe<C::Chunk>>> {
        std::iter::from_fn(|| self.suspects.borrow_mut().pop_first()).find_map(|number| self.get(number))
    }

    /// Waits until a stripe awaits verification, or a store must be listed or swept.
    pub async fn wait_for_work(&self) {
        let needs_care = |store: &TrackedStore<C>| !store.is_visible() || store.may_have_garbage.get();
        self.work
            .wait_until(|| !self.suspects.borrow().is_empty() || self.stores.iter().any(needs_care))
            .await;
    }
}
