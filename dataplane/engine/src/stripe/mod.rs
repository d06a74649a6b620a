//! Stripes: the erasure-coded form of sealed segments.
//!
//! A stripe stores k segments, its *sources*, in k data shards, and adds m parity shards. Each shard is a
//! chunk. A source keeps its number and its offsets, so no map changes when it is encoded.
//!
//! `Stripes` knows the stripes of a lane and where their shards are. [`crate::segment`] reads through them, and the
//! lane decides when to write them. `docs/design/erasure-coding.md` has the design.

mod placement;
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

use crate::chunks::{Chunk, ChunkStat, Chunks, Numbers, StoreError, revision_of};
use crate::format::chunk_list::ChunkList;
use crate::format::stripe::{StripeRecord, StripeSource};
use crate::ids::{ChunkId, CreationNumber, Epoch, LaneId, SegmentId, SegmentSecret, StoreSet};
use crate::layout::Layout;
use crate::slices::{self, ChangedRanges, SLICE_ITEMS, SegmentRange};
use crate::uncommitted::{ListChange, UncommittedLists};
pub use ashlar_erasure::{Code, SHARDS_MAX};
pub(crate) use placement::NewStripe;
pub use status::ShardStatus;
pub(crate) use stores::is_outage;
use stores::{ShardStores, TrackedStore};

/// The number of items of a slice that a stripe counts as.
const STRIPE_ITEMS: usize = 4;

/// The chunk that stores a shard.
#[derive(Clone)]
pub(crate) struct Shard<K> {
    pub chunk: K,
    pub id: ChunkId,
    /// True once it has failed verification. Its intact parts are still read as a last resort.
    pub is_corrupt: bool,
    /// True if it is corrupt, and the other shards are damaged in the same places. It is then as good as it can be.
    pub is_beyond_repair: bool,
    /// False if the stripe does not list it. It is then read in place of a chunk that cannot be reached, until a copy is listed.
    is_listed: bool,
}

impl<K: Chunk> Shard<K> {
    fn new(chunk: K, id: ChunkId) -> Self {
        Self { chunk, id, is_corrupt: false, is_beyond_repair: false, is_listed: true }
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
    /// The creation of the listed chunk of each shard, and the store of that chunk.
    list: RefCell<ChunkList>,
    stores: RefCell<Vec<u8>>,
    /// The stores for which [`Stripes::count_dependents`] has counted the stripe.
    counted: Cell<StoreSet>,
    /// The counter from which this owner takes the creations of its copies.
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

    /// Returns the store with the listed chunk of shard `index`, if the stripe lists one.
    fn listed_store(&self, index: u8) -> Option<u8> {
        self.list.borrow().get(index).map(|_| self.stores.borrow()[usize::from(index)])
    }

    /// Returns the stores with a listed chunk.
    fn listed_stores(&self) -> StoreSet {
        self.indexes().filter_map(|index| self.listed_store(index)).collect()
    }

    /// Returns the ID of the listed chunk of shard `index`, if the stripe lists one. `lane` is a [`LaneId::shards`].
    fn listed_id(&self, lane: LaneId, index: u8) -> Option<ChunkId> {
        let creation = self.list.borrow().get(index)?;
        Some(ChunkId::shard(lane, self.record.number, index, self.listed_store(index)?, creation))
    }

    /// Lists the chunk with `creation` in the store `store_number` as shard `index`, in place of any other.
    fn set_listed(&self, index: u8, store_number: u8, creation: CreationNumber) {
        self.list.borrow_mut().insert(index, creation);
        self.stores.borrow_mut()[usize::from(index)] = store_number;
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
            (it.is_corrupt, it.is_beyond_repair) = (is_corrupt, is_corrupt && it.is_beyond_repair);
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
    stores: RefCell<Rc<ShardStores<C>>>,
    /// By the number of a store: see [`Self::dependent_count`].
    dependents: RefCell<BTreeMap<u8, u32>>,
    all: RefCell<BTreeMap<SegmentId, Rc<Stripe<C::Chunk>>>>,
    by_source: RefCell<BTreeMap<SegmentId, Source<C::Chunk>>>,
    /// The codes in use, each with its number of stripes.
    codes: RefCell<Vec<(Code, u64)>>,
    changed_ranges: Rc<ChangedRanges>,
    slice_items: Cell<usize>,
    /// The shards that are being written, by stripe number and index, each with its store. None of their chunks is garbage.
    claimed: RefCell<BTreeMap<(SegmentId, u8), u8>>,
    /// The stripes that have returned corrupt data or a read error, and await verification.
    suspects: RefCell<BTreeSet<SegmentId>>,
    /// Notified when there is a new suspect, or new garbage.
    work: WaitList,
    uncommitted: UncommittedLists,
}

impl<C: Chunks> Stripes<C> {
    /// Creates the empty set of the stripes of `lane`, with `stores` as in [`Self::set_layout`]. No store is visible yet.
    pub fn new(lane: LaneId, layout: &Layout, stores: Vec<C>) -> Self {
        let (all, by_source, codes, changed_ranges, claimed, suspects, work, uncommitted) =
            Default::default();
        let stripes = Self {
            lane: lane.shards(),
            stores: RefCell::default(),
            dependents: RefCell::default(),
            all,
            by_source,
            codes,
            changed_ranges,
            slice_items: Cell::new(SLICE_ITEMS),
            claimed,
            suspects,
            work,
            uncommitted,
        };
        stripes.set_layout(layout, stores);
        stripes
    }

    /// Sets the number of stripes or chunks that a walk visits in one step.
    pub fn set_slice_items(&self, count: usize) {
        self.slice_items.set(count);
    }

    /// Returns the lists of the lane's stripes and segments that the committed checkpoint may lack.
    pub fn uncommitted(&self) -> &UncommittedLists {
        &self.uncommitted
    }

    /// Returns a stripe without sources and without shards, which is not registered yet.
    fn new_stripe(&self, record: Arc<StripeRecord>) -> Rc<Stripe<C::Chunk>> {
        Rc::new(Stripe {
            sources: RefCell::default(),
            list: RefCell::default(),
            stores: RefCell::new(vec![0; record.code.shards()]),
            counted: Cell::default(),
            copies: Cell::new(0),
            shards: RefCell::new(vec![None; record.code.shards()]),
            changed_ranges: Rc::clone(&self.changed_ranges),
            record,
        })
    }

    /// Returns the ranges of stripe and segment numbers in which something has changed since the last call.
    pub fn take_changed_ranges(&self) -> BTreeSet<SegmentRange> {
        self.changed_ranges.take()
    }

    /// Returns a number that changes whenever the state of any number of shards may have.
    pub fn revision(&self) -> u64 {
        let key = self.lane.key;
        revision_of(self.stores().iter().map(|it| {
            (it.is_visible(), it.store.can_hold(0), it.store.may_hide_chunks(key), it.store.revision(key))
        }))
    }

    /// Forgets all stripes. The future frees their memory.
    pub fn clear(&self) -> impl Future<Output = ()> + use<C> {
        self.codes.take();
        self.dependents.take();
        let by_source = self.by_source.take();
        let all = self.all.take();
        async move {
            slices::drain(by_source).await;
            slices::drain(all).await;
        }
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
        let fenced = RefCell::new(None);
        let responded = WaitList::default();
        let stores = self.stores();
        let visible = || stores.iter().filter(|store| store.is_visible()).count();
        let visible_before = visible();
        let refresh = async |store: &Rc<TrackedStore<C>>| {
            if let Err(error @ StoreError::Fenced { .. }) = store.refresh(self.lane, epoch, first).await {
                fenced.replace(Some(error));
            }
            responded.notify();
        };
        let lagging = async {
            responded.wait_until(|| visible() * 2 > stores.iter().count()).await;
            lag.await;
        };
        let expiry = async { _ = with_deadline(deadline, lagging).await };
        let asked: Vec<_> = stores.iter().filter(|store| all || !store.is_visible()).collect();
        if asked.is_empty() {
            return Ok(false);
        }
        let has_timed_out = with_deadline(expiry, join(asked.into_iter().map(refresh))).await.is_none();
        if all || visible() > visible_before {
            self.locate_all().await;
            self.work.notify();
        }
        fenced.take().map_or(Ok(has_timed_out), Err)
    }

    /// Lists the shards of the stripes with these `numbers` on the visible stores. Fails if one of those is unreachable,
    /// which becomes invisible.
    pub async fn list_range(&self, numbers: Numbers) -> Result<(), StoreError> {
        let stores = self.stores();
        let visible = stores.iter().filter(|store| store.is_visible());
        join(visible.map(|store| store.refresh_range(self.lane, numbers.clone()))).await.into_iter().collect()
    }

    /// Returns true if a store has not been fenced and listed yet.
    pub fn has_invisible_store(&self) -> bool {
        self.stores().iter().any(|store| !store.is_visible())
    }

    /// Returns the highest stripe number on any visible store, or 0 if all are below `first`.
    pub async fn last_number(&self, first: u64) -> u64 {
        let mut last = 0;
        for store in self.stores().iter() {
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
        self.stores().iter().filter(|it| it.is_visible()).map(|it| it.store.chunk_count(self.lane)).sum()
    }

    /// Returns true if a leaving device of a visible store has a chunk, whether or not a stripe lists it.
    pub fn has_leaving_chunks(&self) -> bool {
        self.stores().iter().any(|it| it.is_visible() && it.store.has_leaving_chunks(self.lane))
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
        Some(StripeSource {
            stripe: Arc::clone(&stripe.record),
            index: *index,
            secret: *secret,
            stores: stripe.stores.borrow().clone(),
        })
    }

    /// Registers a source that a checkpoint has saved with the `list` of its stripe, and locates the shards. Returns false
    /// if it contradicts another source.
    pub fn restore(&self, segment: SegmentId, source: &StripeSource, list: &ChunkList) -> bool {
        let known = self.get(source.stripe.number);
        let differs = known.as_ref().is_some_and(|known| *known.list.borrow() != *list);
        let must_locate = known.is_none() || differs;
        let stripe = known.unwrap_or_else(|| self.new_stripe(Arc::clone(&source.stripe)));
        let has_valid_indexes =
            list.iter().all(|(index, _)| usize::from(index) < source.stripe.code.shards());
        if stripe.record != source.stripe || self.of(segment).is_some() || !has_valid_indexes {
            return false;
        }
        for (index, creation) in list.iter() {
            if stripe.list.borrow().get(index) < Some(creation) {
                stripe.set_listed(index, source.stores[usize::from(index)], creation);
            }
        }
        if differs {
            // A shard was copied while the checkpoint saved the sources. The next checkpoint saves the newer list with all.
            self.uncommitted.note(stripe.record.number, ListChange::Correction);
        }
        self.add_source(&stripe, source.index, segment, source.secret);
        if must_locate {
            self.locate(&stripe);
        }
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
        let stores = self.stores();
        // A further store of its copyset may have a copy that an earlier owner has not committed.
        let further = self.copyset_of(stripe).without(stripe.listed_stores());
        let lacking =
            stripe.indexes().filter(|index| stripe.shard(*index).is_none_or(|it| it.chunk.is_failing()));
        // The chunk that was last in use may be such a copy too, and its store may have left the copyset since.
        let ids_of = |index| [stripe.listed_id(self.lane, index), stripe.shard(index).map(|it| it.id)];
        lacking.flat_map(ids_of).flatten().any(|id| {
            let may_have = |it: &Rc<TrackedStore<C>>| {
                // The chunk may not have been located since its device has returned.
                let is_pending = || {
                    let chunk = it.store.open(id).filter(|_| it.number == id.store_number);
                    chunk.is_some_and(|chunk| !chunk.is_failing() || !chunk.is_local())
                };
                !it.is_visible() || it.store.may_hide_chunks(self.lane.key) || is_pending()
            };
            stores
                .iter()
                .filter(|it| it.number == id.store_number || further.contains(it.number))
                .any(may_have)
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
        self.count_dependents(stripe);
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
        let (stores, StripeRecord { number, length, .. }) = (self.stores(), &*stripe.record);
        let open = |store: &TrackedStore<C>, ChunkStat { id, sealed, .. }| {
            sealed.filter(|seal| seal.length == *length && store.is_visible())?;
            Some(Shard::new(store.store.open(id)?, id))
        };
        let mut all_chunks = None;
        // The writer of a claimed shard decides which chunk is used.
        for index in stripe.indexes().filter(|index| !self.claimed.borrow().contains_key(&(*number, *index)))
        {
            let listed_id = stripe.listed_id(self.lane, index);
            let listed = listed_id.and_then(|id| {
                let store = stores.get(id.store_number)?;
                open(store, store.store.stat(id)?).filter(|shard| !shard.chunk.is_failing())
            });
            let found = listed.or_else(|| {
                let chunks = all_chunks.get_or_insert_with(|| self.chunks_of(*number));
                let chunks = chunks.iter().filter(|(_, stat)| stat.id.shard_index() == index);
                let shards = chunks.filter_map(|(store, stat)| open(store, *stat));
                shards.max_by_key(|it| (!it.chunk.is_failing(), Some(it.id) == listed_id, it.id.creation))
            });
            let Some(mut found) = found else { continue };
            let current = &mut stripe.shards.borrow_mut()[usize::from(index)];
            if let Some(same) = current.as_ref().filter(|current| current.id == found.id) {
                found = Shard { chunk: found.chunk, ..*same };
            }
            found.is_listed = Some(found.id) == listed_id;
            if current.as_ref().is_none_or(|it| it.id != found.id || it.is_usable() != found.is_usable()) {
                stripe.mark_changed();
            }
            *current = Some(found);
        }
        self.count_dependents(stripe);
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
        let needs_care = |store: &Rc<TrackedStore<C>>| !store.is_visible() || store.may_have_garbage.get();
        self.work
            .wait_until(|| !self.suspects.borrow().is_empty() || self.stores().iter().any(needs_care))
            .await;
    }
}
