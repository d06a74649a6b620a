//! Segments: the append-only storage units of a lane, replicated across chunk stores.
//!
//! [`Segments`] holds the lane's stores, allocates segment numbers, and keeps a handle to every replica of
//! every segment in use. [`SegmentWriter`] appends raw bytes to its own segment; the log ([`crate::log`])
//! appends records.
//!
//! Each store of the lane has a number, which is part of the IDs of its chunks. Each segment has a list of its chunks
//! (`lists.rs`). Chunks are append-only, so nothing is repaired in place: a sealed copy takes the place of a chunk in
//! that list.
//!
//! An *encoded* segment is stored in a [stripe](crate::stripe). Once its replicas are deleted it is no longer
//! registered here, and only the read methods know it.

mod availability;
mod create;
mod degraded;
mod delete;
mod failover;
mod fencing;
mod freeing;
mod lists;
mod placement;
mod redundancy;
mod reserved;
mod seal;
mod sites;
mod spread;
mod stores;
mod unseen;
mod writer;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::BufPool;
use ashlar_env::buf::{BufMut, PoolPlan};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;
pub(crate) use availability::StoreTimeouts;
use availability::Timeouts;
use degraded::DecodeBuffers;
use failover::ReadWatchdog;
use smallvec::SmallVec;

use self::freeing::Freeing;
use crate::chunks::{
    Chunk, ChunkStat, Chunks, StoreError, heap_buffer, revision_of, select_chunks_from, timeout_error,
};
use crate::encryption::LaneCipher;
use crate::format::chunk_list::ChunkList;
use crate::ids::{
    ChunkId, CreationNumber, LaneId, REPLICAS_MAX, SecretGenerator, SegmentId, SegmentKind, SegmentMap,
    SegmentSecret, StoreSet,
};
use crate::layout::Layout;
use crate::slices::{self, ChangedRanges, SLICE_ITEMS, SegmentRange};
use crate::stripe::Stripes;
pub(crate) use fencing::FenceBug;
pub use fencing::{FenceMode, Fencing, Listings};
pub(crate) use lists::Availability;
pub use sites::Sites;
pub(crate) use stores::ByLocality;
pub use stores::Connect;
pub(crate) use unseen::Unseen;
pub use unseen::{Cut, UnseenStore};
pub use writer::{Origin, SegmentWriter};

/// A store error and the number of that store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("store {store_number}: {error}")]
pub struct ReplicaError {
    /// The store's number.
    pub store_number: u8,
    /// The store's error.
    pub error: StoreError,
}

/// A replica of a segment.
#[derive(Clone)]
pub struct Replica<K> {
    /// The number of its store.
    pub store_number: u8,
    /// Its chunk.
    pub chunk: K,
}

/// The replicas of a segment, ordered by store number.
pub type Replicas<K> = SmallVec<Replica<K>, 2>;

/// A lane's segments. Clones share state.
pub struct Segments<C: Chunks> {
    inner: Rc<Inner<C>>,
}

struct Inner<C: Chunks> {
    lane: LaneId,
    cipher: LaneCipher,
    stores: stores::StoreTable<C>,
    /// The capacity of a segment that fits on every store, and the alignment that suits all stores, in bytes.
    segment_bytes: u32,
    align_bytes: u32,
    /// The division of the space reservation, if the lane has one and has several copysets.
    reserved: RefCell<Option<Box<reserved::Shares>>>,
    /// The stores that have failed or lagged, and have not been fenced and listed since.
    suspended: Cell<StoreSet>,
    /// Notified when the stores in use, or the minimum number of them, change.
    changed: WaitList,
    /// The number of replicas of the log's current run, once this owner has started one.
    run_replicas: Cell<Option<usize>>,
    site_rule: sites::SiteRule,
    below_minimum: RefCell<BTreeSet<SegmentId>>,
    timeouts: OnceCell<Timeouts>,
    fencing: Fencing,
    secrets: Cell<SecretGenerator>,
    next: Cell<u64>,

    /// The segments of which a chunk is being created, and so is not listed yet, each with the stores concerned.
    creating: RefCell<Vec<(SegmentId, StoreSet)>>,
    registry: RefCell<SegmentMap<SegmentEntry<C::Chunk>>>,
    /// The number of registered segments that have a replica or a fallback.
    count: Cell<usize>,
    changed_ranges: ChangedRanges,
    slice_items: Cell<usize>,
    stripes: Stripes<C>,
    decode_buffers: DecodeBuffers,
    watchdog: ReadWatchdog,
    /// One chunk for each newly unresponsive device that is not being probed yet.
    unprobed: RefCell<Vec<C::Chunk>>,
    freeing: Freeing,
}

impl<C: Chunks> Inner<C> {
    fn nth(&self, segment: SegmentId, nth: usize) -> Option<Replica<C::Chunk>> {
        let registry = self.registry.borrow();
        registry.get(&segment).and_then(|entry| entry.nth(nth, self)).cloned()
    }

    /// Replaces the entry of `segment`, and returns the previous one.
    fn set(
        &self,
        segment: SegmentId,
        entry: Option<SegmentEntry<C::Chunk>>,
    ) -> Option<SegmentEntry<C::Chunk>> {
        let weight =
            |it: &Option<SegmentEntry<_>>| usize::from(it.as_ref().is_some_and(|it| it.source_count() > 0));
        let added = weight(&entry);
        let mut registry = self.registry.borrow_mut();
        let stores = |it: &Option<SegmentEntry<_>>| it.as_ref().map_or(StoreSet::EMPTY, SegmentEntry::stores);
        let after = stores(&entry);
        let previous = match entry {
            Some(entry) => registry.insert(segment, entry),
            None => registry.remove(&segment),
        };
        self.count.update(|count| count + added - weight(&previous));
        self.stores.count_dependents(stores(&previous), after);
        self.changed_ranges.mark(segment);
        previous
    }

    /// Changes the entry of `segment`, if it is registered.
    fn update(&self, segment: SegmentId, change: impl FnOnce(&mut SegmentEntry<C::Chunk>)) {
        if let Some(entry) = self.registry.borrow_mut().get_mut(&segment) {
            let had_any = entry.source_count() > 0;
            let before = entry.stores();
            change(entry);
            self.stores.count_dependents(before, entry.stores());
            self.count.update(|count| count + usize::from(entry.source_count() > 0) - usize::from(had_any));
            self.changed_ranges.mark(segment);
        }
    }
}

type Timer = Pin<Box<dyn Future<Output = ()>>>;

/// Lists a segment as one with a chunk that is being created, until it is dropped.
pub(crate) struct Creation<'a>(&'a RefCell<Vec<(SegmentId, StoreSet)>>, (SegmentId, StoreSet));

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        let mut creating = self.0.borrow_mut();
        if let Some(at) = creating.iter().position(|creation| *creation == self.1) {
            creating.swap_remove(at);
        }
    }
}

/// A chunk that reads may use although it is no replica: see [`lists`].
struct Fallback<K> {
    replica: Replica<K>,
    creation: CreationNumber,
}

/// What is recorded about a segment, and the handles of those chunks that have been found.
struct SegmentEntry<K> {
    kind: SegmentKind,
    /// The length in bytes. `None` while the segment is being written, and for a checkpoint segment.
    length: Option<u32>,
    /// See [`Segments::ciphertext_checksum`].
    checksum: Option<u32>,
    list: ChunkList,
    /// The number of copies that this owner has begun.
    copies: Cell<u32>,
    /// The secret in the slot headers. `None` until a chunk has been seen; it is kept when the last handle is dropped.
    secret: Option<SegmentSecret>,
    /// Each store has a replica, a fallback or neither.
    replicas: Replicas<K>,
    fallbacks: Vec<Fallback<K>>,
}

impl<K: Chunk> SegmentEntry<K> {
    fn new(kind: SegmentKind, length: Option<u32>, list: ChunkList) -> Self {
        Self {
            kind,
            length,
            checksum: None,
            list,
            copies: Cell::new(0),
            secret: None,
            replicas: Replicas::new(),
            fallbacks: Vec::new(),
        }
    }

    /// Replaces the handle on the store `store_number` by a `replica` or a `fallback`.
    fn set(&mut self, store_number: u8, replica: Option<K>, fallback: Option<(CreationNumber, K)>) {
        assert!(replica.is_none() || fallback.is_none(), "a store has one source of a segment");
        assert!(replica.is_none() || self.list.get(store_number).is_some(), "a replica is not listed");
        self.replicas.retain(|other| other.store_number != store_number);
        self.fallbacks.retain(|other| other.replica.store_number != store_number);
        self.replicas.extend(replica.map(|chunk| Replica { store_number, chunk }));
        self.replicas.sort_by_key(|replica| replica.store_number);
        self.fallbacks.extend(
            fallback.map(|(creation, chunk)| Fallback { replica: Replica { store_number, chunk }, creation }),
        );
        let secret = self.sources().next().map(|source| source.chunk.secret());
        self.secret = secret.or(self.secret);
    }

    /// Takes `stores` off the list, and drops their handles.
    fn remove(&mut self, stores: StoreSet) {
        self.list.remove(stores.0);
        self.replicas.retain(|it| !stores.contains(it.store_number));
        self.fallbacks.retain(|it| !stores.contains(it.replica.store_number));
    }

    /// Returns the stores that are listed, or that have a fallback.
    fn stores(&self) -> StoreSet {
        self.list.store_set().with(self.fallbacks.iter().map(|it| it.replica.store_number).collect())
    }

    fn is_listed(&self, fallback: &Fallback<K>) -> bool {
        self.list.get(fallback.replica.store_number) == Some(fallback.creation)
    }

    /// Returns the replicas, and then the fallbacks.
    fn sources(&self) -> impl Iterator<Item = &Replica<K>> {
        self.replicas.iter().chain(self.fallbacks.iter().map(|fallback| &fallback.replica))
    }

    fn source_count(&self) -> usize {
        self.replicas.len() + self.fallbacks.len()
    }

    fn replica(&self, store_number: u8) -> Option<&K> {
        self.replicas.iter().find(|it| it.store_number == store_number).map(|it| &it.chunk)
    }

    fn source(&self, store_number: u8) -> Option<&K> {
        self.sources().find(|it| it.store_number == store_number).map(|it| &it.chunk)
    }

    /// Returns the `nth` source in read order. Those on healthy, responsive devices come first: the local replicas, the
    /// other replicas, and then the fallbacks.
    fn nth<C: Chunks<Chunk = K>>(&self, nth: usize, lane: &Inner<C>) -> Option<&Replica<K>> {
        if self.fallbacks.is_empty() && self.replicas.len() < 2 {
            return self.replicas.first();
        }
        let is_healthy = |replica: &&Replica<K>| {
            !replica.chunk.is_failing()
                && !lane.watchdog.is_unresponsive(replica.chunk.device())
                && !lane.suspended.get().contains(replica.store_number)
        };
        let on = |is_local| self.replicas.iter().filter(move |replica| replica.chunk.is_local() == is_local);
        let fallbacks = self.fallbacks.iter().map(|fallback| &fallback.replica);
        let healthy = on(true).chain(on(false)).chain(fallbacks).filter(is_healthy);
        let others = self.sources().filter(|replica| !is_healthy(replica));
        healthy.chain(others).nth(nth % self.source_count())
    }
}

impl<C: Chunks> Clone for Segments<C> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

impl<C: Chunks> Segments<C> {
    /// Creates an empty segment table for `lane` on `stores`. No store is visible until
    /// [`Self::fence`] has reached it. New segments get their secrets from `secrets`.
    ///
    /// # Panics
    /// If there is no store, or more than [`REPLICAS_MAX`].
    #[must_use]
    pub fn new(lane: LaneId, stores: Vec<C>, fencing: Fencing, secrets: SecretGenerator) -> Self {
        let layout = Layout::on_nodes(stores.iter().map(|_| 0));
        Self::with_shards(
            lane,
            (layout, stores),
            Vec::new(),
            fencing,
            secrets,
            LaneCipher::default(),
            BufPool::on_heap,
        )
    }

    /// Creates a segment table like [`Self::new`], with a store for each record of a layout. `shards` are the stores for
    /// shards. `make_pool` provides the buffers for degraded reads, once there is such a read.
    pub(crate) fn with_shards(
        lane: LaneId,
        (layout, stores): (Layout, Vec<C>),
        shards: Vec<C>,
        fencing: Fencing,
        secrets: SecretGenerator,
        cipher: LaneCipher,
        make_pool: impl FnOnce(PoolPlan) -> BufPool + 'static,
    ) -> Self {
        let stripes = Stripes::new(lane, &layout, shards);
        let next = Cell::new(1);
        let registry = RefCell::default();
        let infos = || stores.iter().map(C::info);
        let inner = Inner {
            lane,
            cipher,
            segment_bytes: infos().map(|info| info.chunk_bytes).min().expect("there is a store"),
            align_bytes: infos().map(|info| info.align_bytes).max().expect("there is a store"),
            stores: stores::StoreTable::new(layout, stores),
            reserved: RefCell::default(),
            suspended: Cell::default(),
            changed: WaitList::default(),
            run_replicas: Cell::new(None),
            site_rule: sites::SiteRule::default(),
            below_minimum: RefCell::default(),
            timeouts: OnceCell::new(),
            fencing,
            secrets: Cell::new(secrets),
            next,

            creating: RefCell::default(),
            registry,
            count: Cell::new(0),
            changed_ranges: ChangedRanges::default(),
            slice_items: Cell::new(SLICE_ITEMS),
            stripes,
            decode_buffers: DecodeBuffers::new(make_pool),
            watchdog: ReadWatchdog::default(),
            unprobed: RefCell::default(),
            freeing: Freeing::default(),
        };
        Self { inner: Rc::new(inner) }
    }

    /// Awaits the store operation `change`. On timeout it returns an error, and the operation continues in
    /// the background.
    pub(crate) async fn with_timeout<T>(
        &self,
        change: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        with_deadline(self.timer(), change).await.unwrap_or_else(|| Err(timeout_error()))
    }

    /// Returns the lane's ID.
    #[must_use]
    pub fn lane(&self) -> LaneId {
        self.inner.lane
    }

    /// Returns the lane's cipher, for direct accesses to chunks. The read methods of this type return plaintext.
    pub(crate) fn cipher(&self) -> &LaneCipher {
        &self.inner.cipher
    }

    /// Returns the lane's stripes.
    pub(crate) fn stripes(&self) -> &Stripes<C> {
        &self.inner.stripes
    }

    /// Returns the capacity of a segment that fits on every store, in bytes.
    #[must_use]
    pub fn segment_bytes(&self) -> u32 {
        self.inner.segment_bytes
    }

    /// Returns the alignment of appends and reads that suits all stores, in bytes.
    #[must_use]
    pub fn align_bytes(&self) -> u32 {
        self.inner.align_bytes
    }

    /// Returns the number of the next segment.
    #[must_use]
    pub fn next_number(&self) -> u64 {
        self.inner.next.get()
    }

    /// Ensures that new segment numbers are above `number`. A checkpoint may refer to numbers whose chunks
    /// are deleted.
    pub fn skip_to(&self, number: u64) {
        self.inner.next.set(self.inner.next.get().max(number.saturating_add(1)));
    }

    /// Allocates a segment number. Fails with [`StoreError::Full`] if they are exhausted, which takes 8 EiB
    /// of writes to one lane or a device that reports such a number.
    pub(crate) async fn allocate_number(&self) -> Result<SegmentId, StoreError> {
        self.reserve_number().await?;
        let segment = SegmentId::checked(self.inner.next.get()).ok_or(StoreError::Full)?;
        self.inner.next.set(segment.0 + 1);
        Ok(segment)
    }

    /// Returns the ID of the original chunk of a replica.
    #[must_use]
    pub fn chunk_id(&self, segment: SegmentId, kind: SegmentKind, store_number: u8) -> ChunkId {
        ChunkId::original(self.inner.lane, segment, kind, store_number)
    }

    /// Registers a new segment, whose list is the original chunks `replicas`.
    fn insert(&self, segment: SegmentId, kind: SegmentKind, replicas: Replicas<C::Chunk>) {
        let stores: StoreSet = replicas.iter().map(|replica| replica.store_number).collect();
        let mut entry = SegmentEntry::new(kind, None, ChunkList::originals(stores.0));
        replicas.into_iter().for_each(|replica| entry.set(replica.store_number, Some(replica.chunk), None));
        self.inner.set(segment, Some(entry));
    }

    /// Returns the secret that verifies the structures of `segment`. Returns `None` if the segment has been freed, or if
    /// no replica of it has been found, in which case nothing can be read from it either.
    #[must_use]
    pub fn secret(&self, segment: SegmentId) -> Option<SegmentSecret> {
        self.inner.stripes.secret(segment).or_else(|| self.inner.registry.borrow().get(&segment)?.secret)
    }

    /// Returns the number of items that a walk visits in one step.
    pub(crate) fn slice_items(&self) -> usize {
        self.inner.slice_items.get()
    }

    /// Sets [`Self::slice_items`].
    pub(crate) fn set_slice_items(&self, count: usize) {
        self.inner.slice_items.set(count.max(1));
        self.inner.stripes.set_slice_items(count.max(1));
    }

    /// Returns what `select` makes of the registered segments, which it gets in ascending order and in slices.
    pub(crate) async fn select<T>(&self, mut select: impl FnMut(SegmentId) -> Option<T>) -> Vec<T> {
        let following = |last: Option<&SegmentId>, count| {
            let registry = self.inner.registry.borrow();
            registry.range(slices::after(last.copied())).map(|(segment, _)| segment).take(count).collect()
        };
        slices::walk(self.slice_items(), &following, &mut |segment| select(*segment)).await
    }

    /// Returns true if a registered segment satisfies `condition`.
    pub(crate) async fn any(&self, condition: impl Fn(SegmentId) -> bool) -> bool {
        !self.select(|segment| condition(segment).then_some(())).await.is_empty()
    }

    /// Returns the registered segments in `range`.
    pub(crate) fn in_range(&self, range: SegmentRange) -> Vec<SegmentId> {
        self.inner.registry.borrow().range(range.ids()).map(|(segment, _)| segment).collect()
    }

    /// Returns the ranges in which replicas or stripes have changed since the last call.
    pub(crate) fn take_changed_ranges(&self) -> impl Iterator<Item = SegmentRange> + use<C> {
        self.inner.changed_ranges.take().into_iter().chain(self.inner.stripes.take_changed_ranges())
    }

    /// Returns a number that changes whenever the state of any number of replicas or shards may have.
    pub(crate) fn revision(&self) -> u64 {
        let key = self.lane().key;
        let stores = self.all().iter().map(|store_number| self.store(store_number));
        let stores = stores.flat_map(|store| [store.revision(key), store.may_hide_chunks(key).into()]);
        let usable = self
            .layout()
            .copysets
            .iter()
            .map(|it| self.placeable_around(*it, self.all(), StoreSet::EMPTY))
            .fold(StoreSet::EMPTY, StoreSet::with);
        let sets = [self.absent().0, usable.0, self.layout().version];
        revision_of(stores.chain(sets).chain([self.inner.stripes.revision()]))
    }

    /// Forgets all segments and stripes. The future frees their memory.
    pub(crate) fn clear(&self) -> impl Future<Output = ()> + use<C> {
        self.inner.count.set(0);
        self.inner.stores.clear_dependents();
        let registry = self.inner.registry.take();
        let stripes = self.inner.stripes.clear();
        async move {
            slices::drain(registry.into_values()).await;
            stripes.await;
        }
    }

    /// Returns the number of segments that have a replica or a fallback.
    pub(crate) fn count(&self) -> usize {
        self.inner.count.get()
    }

    /// Returns the number of the lane's chunks on the visible stores, including unlisted ones.
    pub(crate) fn chunk_count(&self) -> usize {
        self.visible().iter().map(|store_number| self.store(store_number).chunk_count(self.lane())).sum()
    }

    /// Returns true if the segment is registered.
    #[must_use]
    pub fn contains(&self, segment: SegmentId) -> bool {
        self.inner.registry.borrow().contains_key(&segment)
    }

    /// Returns the kind of a registered segment.
    pub(crate) fn kind(&self, segment: SegmentId) -> Option<SegmentKind> {
        self.inner.registry.borrow().get(&segment).map(|entry| entry.kind)
    }

    /// Keeps the chunks of `segment` from counting as garbage, and `stores` from counting as vacated, until the result is
    /// dropped.
    pub(crate) fn begin_creation(&self, segment: SegmentId, stores: StoreSet) -> Creation<'_> {
        self.inner.creating.borrow_mut().push((segment, stores));
        Creation(&self.inner.creating, (segment, stores))
    }

    /// Returns the stores that have a replica of the segment.
    #[must_use]
    pub fn store_set(&self, segment: SegmentId) -> StoreSet {
        let registry = self.inner.registry.borrow();
        registry.get(&segment).map_or(StoreSet::EMPTY, |entry| {
            entry.replicas.iter().map(|replica| replica.store_number).collect()
        })
    }

    /// Returns the replicas of the segment; none if it is not registered.
    #[must_use]
    pub fn replicas(&self, segment: SegmentId) -> Replicas<C::Chunk> {
        self.inner.registry.borrow().get(&segment).map(|entry| entry.replicas.clone()).unwrap_or_default()
    }

    /// Returns the replicas of the segment, and then its fallbacks.
    pub(crate) fn sources(&self, segment: SegmentId) -> Replicas<C::Chunk> {
        self.inner
            .registry
            .borrow()
            .get(&segment)
            .into_iter()
            .flat_map(SegmentEntry::sources)
            .cloned()
            .collect()
    }

    /// Returns the number of the replicas and fallbacks of the segment.
    pub(crate) fn chunks_found(&self, segment: SegmentId) -> usize {
        self.inner.registry.borrow().get(&segment).map_or(0, SegmentEntry::source_count)
    }

    /// Returns the replicas of the segment like [`Self::replicas`], but those on this node first.
    pub(crate) fn nearest_replicas(&self, segment: SegmentId) -> Replicas<C::Chunk> {
        let mut replicas = self.replicas(segment);
        replicas.sort_by_key(|replica| !replica.chunk.is_local());
        replicas
    }

    /// Returns the lane's chunks on the visible stores that satisfy `condition`, each with its store's
    /// number. Visits them in slices, and omits those below the horizon of a lane that is not loaded yet.
    pub async fn list(&self, mut condition: impl FnMut(u8, &ChunkStat) -> bool) -> Vec<(u8, ChunkStat)> {
        self.list_on(self.all(), &mut condition).await
    }

    /// Returns what [`Self::list`] would if the lane had only `stores`.
    pub(crate) async fn list_on(
        &self,
        stores: StoreSet,
        condition: &mut dyn FnMut(u8, &ChunkStat) -> bool,
    ) -> Vec<(u8, ChunkStat)> {
        let mut all = Vec::new();
        for at in self.visible().and(stores).iter() {
            let store = self.store(at);
            let mut condition = |stat: &ChunkStat| condition(at, stat);
            let chunks =
                select_chunks_from(&store, self.lane(), self.horizon(), self.slice_items(), &mut condition);
            all.extend(chunks.await.into_iter().map(|stat| (at, stat)));
        }
        all
    }

    /// Fills `buf` from byte `offset` of the segment, trying each replica in turn. After a failed read, the
    /// returned buffer is a new allocation.
    ///
    /// # Errors
    /// The error of the last replica tried; [`StoreError::NotFound`] if there is no replica.
    pub async fn read(&self, segment: SegmentId, offset: u32, buf: BufMut) -> Result<BufMut, StoreError> {
        let len = buf.len();
        let mut read = self.read_from(segment, 0, offset, buf).await;
        for nth in 1..self.chunks_found(segment) {
            if read.is_ok() {
                break;
            }
            let again = heap_buffer(len).await;
            read = self.read_from(segment, nth, offset, again).await;
        }
        read
    }

    /// Fills `buf` from byte `offset` of the segment's `nth` replica in read order, wrapping around after the
    /// last. Callers increment `nth` after a read error or a checksum mismatch.
    ///
    /// An encoded segment is read from its source `nth`. Fails with [`StoreError::NotFound`] if there is neither a
    /// replica nor a stripe.
    pub fn read_from(
        &self,
        segment: SegmentId,
        nth: usize,
        offset: u32,
        buf: BufMut,
    ) -> impl Future<Output = Result<BufMut, StoreError>> + use<C> {
        let replica = self.inner.nth(segment, nth);
        let others = (self.is_replicated() || replica.is_none()).then(|| self.clone());
        let cipher = self.cipher().clone();
        async move {
            let read = match (replica, others) {
                (Some(replica), None) => replica.chunk.read(offset, buf).await,
                (Some(replica), Some(others)) => {
                    others.read_with_failover(segment, nth, replica, offset, buf).await
                }
                // Boxed, so that it does not enlarge the future of every read.
                (None, Some(segments)) => Box::pin(segments.read_encoded(segment, nth, offset, buf)).await,
                (None, None) => Err(StoreError::NotFound),
            };
            Ok(cipher.decrypted(segment, offset, read?))
        }
    }

    /// Returns the number of values of `nth` with which a caller must try [`Self::read_from`] before it gives up.
    #[must_use]
    pub fn read_attempts(&self, segment: SegmentId) -> usize {
        self.source_count(segment).max(self.replica_count())
    }

    /// Returns the chunk of the first replica in read order, or the healthy data shard of an encoded segment.
    #[must_use]
    pub fn first(&self, segment: SegmentId) -> Option<C::Chunk> {
        self.inner.nth(segment, 0).map(|replica| replica.chunk).or_else(|| self.inner.data_shard(segment))
    }

    /// Synchronously fills `out` from byte `offset` of the first replica in read order. Returns false unless
    /// its store has the bytes in memory.
    #[must_use]
    pub fn read_now(&self, segment: SegmentId, offset: u32, out: &mut [u8]) -> bool {
        let registry = self.inner.registry.borrow();
        let first = registry.get(&segment).and_then(|entry| entry.nth(0, &self.inner));
        let is_read = match first {
            Some(replica) => replica.chunk.read_now(offset, out),
            None => self.inner.data_shard(segment).is_some_and(|chunk| chunk.read_now(offset, out)),
        };
        if is_read {
            self.cipher().decrypt(segment, offset, out);
        }
        is_read
    }

    /// Returns the store that [`Self::read_from`] uses for `nth`.
    #[must_use]
    pub fn store_number_of(&self, segment: SegmentId, nth: usize) -> Option<u8> {
        self.inner.nth(segment, nth).map(|replica| replica.store_number)
    }

    /// Returns the stores with a replica or a fallback of a segment, in read order.
    #[must_use]
    pub fn read_order(&self, segment: SegmentId) -> SmallVec<u8, REPLICAS_MAX> {
        (0..self.chunks_found(segment)).filter_map(|nth| self.store_number_of(segment, nth)).collect()
    }

    /// Fills `buf` from byte `offset` of the segment's replica on store `store_number`.
    ///
    /// Fails with [`StoreError::NotFound`] if there is no such replica.
    pub fn read_replica(
        &self,
        segment: SegmentId,
        store_number: u8,
        offset: u32,
        buf: BufMut,
    ) -> impl Future<Output = Result<BufMut, StoreError>> + use<C> {
        let chunk = self.chunk_on(segment, store_number);
        let cipher = self.cipher().clone();
        async move {
            match chunk {
                Some(chunk) => Ok(cipher.decrypted(segment, offset, chunk.read(offset, buf).await?)),
                None => Err(StoreError::NotFound),
            }
        }
    }

    /// Returns the segment's replica or fallback on store `store_number`, if there is one.
    pub(crate) fn chunk_on(&self, segment: SegmentId, store_number: u8) -> Option<C::Chunk> {
        self.inner.registry.borrow().get(&segment)?.source(store_number).cloned()
    }
}
