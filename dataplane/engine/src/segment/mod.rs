//! Segments: the append-only storage units of a lane, replicated across chunk stores.
//!
//! [`Segments`] holds the lane's stores, allocates segment numbers, and keeps a handle to every replica of
//! every segment in use. [`SegmentWriter`] appends raw bytes to its own segment; the log ([`crate::log`])
//! appends records.
//!
//! Each store of the lane has a replica index, which is part of the IDs of its chunks. Each segment has a list of its chunks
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
mod lists;
mod redundancy;
mod seal;
mod sites;
mod spares;
mod unseen;
mod writer;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::BufPool;
use ashlar_env::buf::{BufMut, PoolPlan};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;
use availability::LagTimeout;
use degraded::DecodeBuffers;
use failover::ReadWatchdog;
use smallvec::SmallVec;

use crate::chunks::{
    Chunk, ChunkStat, Chunks, StoreError, heap_buffer, revision_of, select_chunks_from, timeout_error,
};
use crate::encryption::LaneCipher;
use crate::format::chunk_list::ChunkList;
use crate::ids::{
    ChunkId, CreationNumber, LaneId, REPLICAS_MAX, ReplicaSet, SecretGenerator, SegmentId, SegmentKind,
    SegmentSecret,
};
use crate::slices::{self, ChangedRanges, SLICE_ITEMS, SegmentRange};
use crate::stripe::{ShardStore, Stripes};
pub(crate) use fencing::{FenceBug, probe};
pub use fencing::{FenceMode, Fencing, Listings};
pub(crate) use lists::Availability;
pub use sites::Sites;
pub use spares::{ConnectSpare, Spare};
pub(crate) use unseen::Unseen;
pub use unseen::{Cut, UnseenHolder};
pub use writer::SegmentWriter;

/// A store error and the replica index of that store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("store {replica_index}: {error}")]
pub struct ReplicaError {
    /// The store's replica index.
    pub replica_index: u8,
    /// The store's error.
    pub error: StoreError,
}

/// A replica of a segment.
#[derive(Clone)]
pub struct Replica<K> {
    /// The replica index, which identifies the store.
    pub replica_index: u8,
    /// Its chunk.
    pub chunk: K,
}

/// The replicas of a segment, ordered by replica index.
pub type Replicas<K> = SmallVec<[Replica<K>; 2]>;

/// A lane's segments. Clones share state.
pub struct Segments<C: Chunks> {
    inner: Rc<Inner<C>>,
}

struct Inner<C: Chunks> {
    lane: LaneId,
    cipher: LaneCipher,
    /// The homes, by replica index.
    stores: Vec<C>,
    spares: spares::SpareStores<C>,
    /// The homes and the spares.
    all: Cell<ReplicaSet>,
    /// The stores that have draining holders.
    draining: ReplicaSet,
    /// The stores in the pool of this node, if there are several.
    colocated: ReplicaSet,
    /// The stores that have failed or lagged, and have not been fenced and listed since.
    suspended: Cell<ReplicaSet>,
    /// Notified when the stores in use, or the minimum number of them, change.
    changed: WaitList,
    /// See [`Segments::configured_minimum`].
    min_replicas: Cell<usize>,
    /// The number of replicas of the log's current run, once this owner has started one.
    run_replicas: Cell<Option<usize>>,
    site_rule: sites::SiteRule,
    below_minimum: RefCell<BTreeSet<SegmentId>>,
    lag_timeout: RefCell<Option<LagTimeout>>,
    fencing: Fencing,
    secrets: Cell<SecretGenerator>,
    next: Cell<u64>,

    /// The segments that are being created, and so are not registered yet.
    creating: RefCell<Vec<SegmentId>>,
    registry: RefCell<BTreeMap<SegmentId, SegmentEntry<C::Chunk>>>,
    /// The number of registered segments that have a replica or a fallback.
    count: Cell<usize>,
    changed_ranges: ChangedRanges,
    slice_items: Cell<usize>,
    stripes: Stripes<C>,
    decode_buffers: DecodeBuffers,
    timer_factory: RefCell<Option<TimerFactory>>,
    /// Creates timers for the timeout that applies although no other store has responded.
    last_store_timer: RefCell<Option<Box<dyn Fn() -> Timer>>>,
    watchdog: ReadWatchdog,
    /// One chunk for each newly unresponsive device that is not being probed yet.
    unprobed: RefCell<Vec<C::Chunk>>,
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
        let (added, mut registry) = (weight(&entry), self.registry.borrow_mut());
        let previous = match entry {
            Some(entry) => registry.insert(segment, entry),
            None => registry.remove(&segment),
        };
        self.count.update(|count| count + added - weight(&previous));
        self.changed_ranges.mark(segment);
        previous
    }

    /// Changes the entry of `segment`, if it is registered.
    fn update(&self, segment: SegmentId, change: impl FnOnce(&mut SegmentEntry<C::Chunk>)) {
        if let Some(entry) = self.registry.borrow_mut().get_mut(&segment) {
            let had_any = entry.source_count() > 0;
            change(entry);
            self.count.update(|count| count + usize::from(entry.source_count() > 0) - usize::from(had_any));
            self.changed_ranges.mark(segment);
        }
    }
}

type Timer = Pin<Box<dyn Future<Output = ()>>>;

/// Creates timers for the store timeout, which applies once another store has responded.
type TimerFactory = Rc<dyn Fn(u32) -> Timer>;

/// Lists a segment as one with a chunk that is being created, until it is dropped.
pub(crate) struct Creation<'a>(&'a RefCell<Vec<SegmentId>>, SegmentId);

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        let mut creating = self.0.borrow_mut();
        if let Some(at) = creating.iter().position(|segment| *segment == self.1) {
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
            list,
            copies: Cell::new(0),
            secret: None,
            replicas: Replicas::new(),
            fallbacks: Vec::new(),
        }
    }

    /// Replaces the handle on the store `replica_index` by a `replica` or a `fallback`.
    fn set(&mut self, replica_index: u8, replica: Option<K>, fallback: Option<(CreationNumber, K)>) {
        assert!(replica.is_none() || fallback.is_none(), "a store has one source of a segment");
        assert!(replica.is_none() || self.list.get(replica_index).is_some(), "a replica is not listed");
        self.replicas.retain(|other| other.replica_index != replica_index);
        self.fallbacks.retain(|other| other.replica.replica_index != replica_index);
        self.replicas.extend(replica.map(|chunk| Replica { replica_index, chunk }));
        self.replicas.sort_by_key(|replica| replica.replica_index);
        self.fallbacks.extend(
            fallback
                .map(|(creation, chunk)| Fallback { replica: Replica { replica_index, chunk }, creation }),
        );
        let secret = self.sources().next().map(|source| source.chunk.secret());
        self.secret = secret.or(self.secret);
    }

    fn is_listed(&self, fallback: &Fallback<K>) -> bool {
        self.list.get(fallback.replica.replica_index) == Some(fallback.creation)
    }

    /// Returns the replicas, and then the fallbacks.
    fn sources(&self) -> impl Iterator<Item = &Replica<K>> {
        self.replicas.iter().chain(self.fallbacks.iter().map(|fallback| &fallback.replica))
    }

    fn source_count(&self) -> usize {
        self.replicas.len() + self.fallbacks.len()
    }

    fn replica(&self, replica_index: u8) -> Option<&K> {
        self.replicas.iter().find(|it| it.replica_index == replica_index).map(|it| &it.chunk)
    }

    fn source(&self, replica_index: u8) -> Option<&K> {
        self.sources().find(|it| it.replica_index == replica_index).map(|it| &it.chunk)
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
                && !lane.suspended.get().contains(replica.replica_index)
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
        Self::with_shards(lane, stores, Vec::new(), fencing, secrets, LaneCipher::default(), BufPool::on_heap)
    }

    /// Creates a segment table like [`Self::new`], with stores for shards. `make_pool` provides the buffers for
    /// degraded reads.
    pub(crate) fn with_shards(
        lane: LaneId,
        stores: Vec<C>,
        shards: Vec<ShardStore<C>>,
        fencing: Fencing,
        secrets: SecretGenerator,
        cipher: LaneCipher,
        make_pool: impl FnOnce(PoolPlan) -> BufPool,
    ) -> Self {
        let plan = if shards.is_empty() { PoolPlan { limits: [0; 5] } } else { DecodeBuffers::PLAN };
        assert!((1..=REPLICAS_MAX).contains(&stores.len()), "{} replicas", stores.len());
        let (next, registry) = (Cell::new(1), RefCell::default());
        let local: ReplicaSet =
            (0..).zip(&stores).filter(|(_, store)| store.is_local()).map(|(at, _)| at).collect();
        let draining =
            (0..).zip(&stores).filter(|(_, store)| store.has_draining_holders()).map(|(at, _)| at).collect();
        let inner = Inner {
            lane,
            cipher,
            all: Cell::new(ReplicaSet::first(stores.len())),
            stores,
            spares: Default::default(),
            draining,
            colocated: if local.len() > 1 { local } else { ReplicaSet::EMPTY },
            suspended: Cell::default(),
            changed: WaitList::default(),
            min_replicas: Cell::new(1),
            run_replicas: Cell::new(None),
            site_rule: sites::SiteRule::default(),
            below_minimum: RefCell::default(),
            lag_timeout: RefCell::default(),
            fencing,
            secrets: Cell::new(secrets),
            next,

            creating: RefCell::default(),
            registry,
            count: Cell::new(0),
            changed_ranges: ChangedRanges::default(),
            slice_items: Cell::new(SLICE_ITEMS),
            stripes: Stripes::new(lane, shards),
            decode_buffers: DecodeBuffers::new(make_pool(plan)),
            timer_factory: RefCell::default(),
            last_store_timer: RefCell::default(),
            watchdog: ReadWatchdog::default(),
            unprobed: RefCell::default(),
        };
        Self { inner: Rc::new(inner) }
    }

    /// Sets the store timeout. A store that has not responded within it is treated as failed, provided that
    /// another store has responded. `make_timer` returns a timer for the timeout divided by its argument.
    pub fn set_timeout<F: Future<Output = ()> + 'static>(&self, make_timer: impl Fn(u32) -> F + 'static) {
        let timer_factory: TimerFactory = Rc::new(move |divisor| Box::pin(make_timer(divisor)));
        *self.inner.timer_factory.borrow_mut() = Some(timer_factory);
    }

    /// Makes a store time out although no other has responded. Otherwise the lane waits for it, until its node
    /// abandons the device.
    pub(crate) fn set_last_store_timeout<F: Future<Output = ()> + 'static>(
        &self,
        make_timer: impl Fn() -> F + 'static,
    ) {
        *self.inner.last_store_timer.borrow_mut() = Some(Box::new(move || Box::pin(make_timer())));
    }

    /// Returns a timer for the store timeout, or for that of the last store if the lane has only one.
    pub(crate) fn timer(&self) -> Timer {
        match &*self.inner.last_store_timer.borrow() {
            _ if self.is_replicated() => self.divided_timer(1),
            Some(make_timer) => make_timer(),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Returns a timer for the store timeout divided by `divisor`, if the lane has one.
    pub(super) fn divided_timer(&self, divisor: u32) -> Timer {
        match &*self.inner.timer_factory.borrow() {
            Some(make_timer) => make_timer(divisor),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Awaits the store operation `change`. On timeout it returns an error, and the operation continues in
    /// the background.
    pub(crate) async fn with_timeout<T>(
        &self,
        change: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        with_deadline(self.timer(), change).await.unwrap_or_else(|| Err(timeout_error()))
    }

    /// Returns true if the lane is configured with more than one replica.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.inner.stores.len() > 1
    }

    /// Returns the stores for a new segment: the homes that have a device, and as many spares as it then takes to reach
    /// the [configured minimum](Self::configured_minimum). Prefers those in `first`. Ignores the free space of
    /// homes.
    #[must_use]
    pub fn placeable(&self, first: ReplicaSet) -> ReplicaSet {
        self.placeable_among(self.all(), first)
    }

    /// Returns what [`Self::placeable`] would if the lane had only `stores`. One of them may then get the device that
    /// another index of its pool would have taken.
    pub(crate) fn placeable_among(&self, stores: ReplicaSet, first: ReplicaSet) -> ReplicaSet {
        let (stores, mut found) = (stores.without(self.unusable()), ReplicaSet::EMPTY);
        let in_order = |stores: ReplicaSet| stores.and(first).iter().chain(stores.without(first).iter());
        for replica_index in in_order(stores.and(self.homes())).chain(in_order(stores.and(self.spares()))) {
            let is_wanted = self.homes().contains(replica_index)
                || (found.len() < self.configured_minimum() && self.is_apart(replica_index, found));
            if is_wanted && self.store(replica_index).can_hold(found.0.into()) {
                found = found.with(ReplicaSet::single(replica_index));
            }
        }
        found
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

    /// Returns the homes, by replica index.
    #[must_use]
    pub fn stores(&self) -> &[C] {
        &self.inner.stores
    }

    /// Returns the lane's stripes.
    pub(crate) fn stripes(&self) -> &Stripes<C> {
        &self.inner.stripes
    }

    /// Returns the set of all stores: the homes and the spares.
    #[must_use]
    pub fn all(&self) -> ReplicaSet {
        self.inner.all.get()
    }

    /// Returns the capacity of a segment that fits on every store, in bytes.
    #[must_use]
    pub fn segment_bytes(&self) -> u32 {
        self.inner.stores.iter().map(|store| store.info().chunk_bytes).min().expect("there is a store")
    }

    /// Returns the alignment of appends and reads that suits all stores, in bytes.
    #[must_use]
    pub fn align_bytes(&self) -> u32 {
        self.inner.stores.iter().map(|store| store.info().align_bytes).max().expect("there is a store")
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
    pub fn chunk_id(&self, segment: SegmentId, kind: SegmentKind, replica_index: u8) -> ChunkId {
        ChunkId::original(self.inner.lane, segment, kind, replica_index)
    }

    /// Returns the stores that have draining holders.
    pub(crate) fn with_draining_holders(&self) -> ReplicaSet {
        self.inner.draining
    }

    /// Returns the stores whose replica of the segment is on a draining holder or on a leaving device.
    pub(crate) fn draining_replicas(&self, segment: SegmentId) -> ReplicaSet {
        let is_draining =
            |at: &u8| self.listed_id(segment, *at).is_some_and(|id| self.store(*at).is_draining(id));
        self.leaving_replicas(segment).with(self.inner.draining.iter().filter(is_draining).collect())
    }

    /// Returns the store with replica index `replica_index`.
    ///
    /// # Panics
    /// If there is no such store.
    #[must_use]
    pub fn store(&self, replica_index: u8) -> &C {
        let spare = || self.inner.spares.get(replica_index).map(|(store, _)| store);
        self.inner.stores.get(usize::from(replica_index)).or_else(spare).expect("the lane has that store")
    }

    /// Registers a new segment, whose list is the original chunks `replicas`.
    fn insert(&self, segment: SegmentId, kind: SegmentKind, replicas: Replicas<C::Chunk>) {
        let stores: ReplicaSet = replicas.iter().map(|replica| replica.replica_index).collect();
        let mut entry = SegmentEntry::new(kind, None, ChunkList::originals(stores.0.into()));
        replicas.into_iter().for_each(|replica| entry.set(replica.replica_index, Some(replica.chunk), None));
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
        let following =
            |last: Option<&_>, count| slices::keys_after(&self.inner.registry.borrow(), last, count);
        slices::walk(self.slice_items(), &following, &mut |segment| select(*segment)).await
    }

    /// Returns true if a registered segment satisfies `condition`.
    pub(crate) async fn any(&self, condition: impl Fn(SegmentId) -> bool) -> bool {
        !self.select(|segment| condition(segment).then_some(())).await.is_empty()
    }

    /// Returns the registered segments in `range`.
    pub(crate) fn in_range(&self, range: SegmentRange) -> Vec<SegmentId> {
        self.inner.registry.borrow().range(range.ids()).map(|(segment, _)| *segment).collect()
    }

    /// Returns the ranges in which replicas or stripes have changed since the last call.
    pub(crate) fn take_changed_ranges(&self) -> impl Iterator<Item = SegmentRange> + use<C> {
        self.inner.changed_ranges.take().into_iter().chain(self.inner.stripes.take_changed_ranges())
    }

    /// Returns a number that changes whenever the state of any number of replicas or shards may have.
    pub(crate) fn revision(&self) -> u64 {
        let key = self.lane().key;
        let stores = self.all().iter().map(|replica_index| self.store(replica_index));
        let stores = stores.flat_map(|store| [store.revision(key), store.may_hide_chunks(key).into()]);
        let sets = [self.absent(), self.placeable(ReplicaSet::EMPTY)].map(|set| u64::from(set.0));
        revision_of(stores.chain(sets).chain([self.inner.stripes.revision()]))
    }

    /// Forgets all segments and stripes. The future frees their memory.
    pub(crate) fn clear(&self) -> impl Future<Output = ()> + use<C> {
        self.inner.count.set(0);
        let (registry, stripes) = (self.inner.registry.take(), self.inner.stripes.clear());
        async move {
            slices::drain(registry).await;
            stripes.await;
        }
    }

    /// Returns the number of segments that have a replica or a fallback.
    pub(crate) fn count(&self) -> usize {
        self.inner.count.get()
    }

    /// Returns the number of the lane's chunks on the visible stores, including unlisted ones.
    pub(crate) fn chunk_count(&self) -> usize {
        self.visible().iter().map(|replica_index| self.store(replica_index).chunk_count(self.lane())).sum()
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

    /// Keeps the chunks of `segment` from counting as garbage until the result is dropped.
    pub(crate) fn begin_creation(&self, segment: SegmentId) -> Creation<'_> {
        self.inner.creating.borrow_mut().push(segment);
        Creation(&self.inner.creating, segment)
    }

    /// Returns the stores that have a replica of the segment.
    #[must_use]
    pub fn replica_set(&self, segment: SegmentId) -> ReplicaSet {
        let registry = self.inner.registry.borrow();
        registry.get(&segment).map_or(ReplicaSet::EMPTY, |entry| {
            entry.replicas.iter().map(|replica| replica.replica_index).collect()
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

    /// Returns the lane's chunks on the visible stores that satisfy `condition`, each with its store's replica
    /// index. Visits them in slices, and omits those below the horizon of a lane that is not loaded yet.
    pub async fn list(&self, mut condition: impl FnMut(u8, &ChunkStat) -> bool) -> Vec<(u8, ChunkStat)> {
        self.list_on(self.all(), &mut condition).await
    }

    /// Returns what [`Self::list`] would if the lane had only `stores`.
    pub(crate) async fn list_on(
        &self,
        stores: ReplicaSet,
        condition: &mut dyn FnMut(u8, &ChunkStat) -> bool,
    ) -> Vec<(u8, ChunkStat)> {
        let mut all = Vec::new();
        for at in self.visible().and(stores).iter() {
            let mut condition = |stat: &ChunkStat| condition(at, stat);
            let chunks = select_chunks_from(
                self.store(at),
                self.lane(),
                self.horizon(),
                self.slice_items(),
                &mut condition,
            );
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
        self.source_count(segment).max(self.stores().len())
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

    /// Returns the replica index that [`Self::read_from`] uses for `nth`.
    #[must_use]
    pub fn replica_index_of(&self, segment: SegmentId, nth: usize) -> Option<u8> {
        self.inner.nth(segment, nth).map(|replica| replica.replica_index)
    }

    /// Returns the stores with a replica or a fallback of a segment, in read order.
    #[must_use]
    pub fn read_order(&self, segment: SegmentId) -> SmallVec<[u8; REPLICAS_MAX]> {
        (0..self.chunks_found(segment)).filter_map(|nth| self.replica_index_of(segment, nth)).collect()
    }

    /// Fills `buf` from byte `offset` of the segment's replica on store `replica_index`.
    ///
    /// Fails with [`StoreError::NotFound`] if there is no such replica.
    pub fn read_replica(
        &self,
        segment: SegmentId,
        replica_index: u8,
        offset: u32,
        buf: BufMut,
    ) -> impl Future<Output = Result<BufMut, StoreError>> + use<C> {
        let (chunk, cipher) = (self.chunk_on(segment, replica_index), self.cipher().clone());
        async move {
            match chunk {
                Some(chunk) => Ok(cipher.decrypted(segment, offset, chunk.read(offset, buf).await?)),
                None => Err(StoreError::NotFound),
            }
        }
    }

    /// Returns the segment's replica or fallback on store `replica_index`, if there is one.
    pub(crate) fn chunk_on(&self, segment: SegmentId, replica_index: u8) -> Option<C::Chunk> {
        self.inner.registry.borrow().get(&segment)?.source(replica_index).cloned()
    }
}
