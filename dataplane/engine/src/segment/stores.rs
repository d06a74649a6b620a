//! The stores of a lane, which join and leave while the lane is open.
//!
//! Suppose that a lane is on nodes A and B, and that the coordinator replaces B by C. The lane connects to C and fences it.
//! From then on it creates nothing on B, and its rebuild moves the segments of B to C. Once no committed checkpoint lists a
//! chunk on B, the store on B is *vacated*. Only then does the coordinator remove that store, and B delete what it has left.

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::future::Future;
use std::ops::Deref;
use std::rc::Rc;

use super::Segments;
use super::spread::Spread;
use crate::chunks::Chunks;
use crate::ids::{STORES_MAX, StoreSet};
use crate::layout::{Layout, StoreKind, StoreRecord};
use crate::protocol::BoxedFuture;
use crate::rw_lock::RwLock;

/// Returns a store of a layout, or `None` if the node is shutting down. For a record without nodes, returns a store that is
/// unreachable.
pub type Connect<C> = Rc<dyn Fn(&Layout, StoreKind, &StoreRecord) -> BoxedFuture<Option<C>>>;

/// One of two values, depending on whether the layout of a lane has a store for replicas on another node now.
#[derive(Clone)]
pub(crate) struct ByLocality<T> {
    /// The value without such a store, and the value with one.
    values: [T; 2],
    has_remote_store: Rc<Cell<bool>>,
}

impl<T> Deref for ByLocality<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.values[usize::from(self.has_remote_store.get())]
    }
}

/// The distance between two stores. Nearer is less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    SameNode,
    OtherNode,
    OtherSite,
}

/// The layout of a lane, and its connections.
pub(super) struct StoreTable<C> {
    layout: RefCell<Layout>,
    /// By number: the store, and its [`StoreRecord::joined`]. A store that has left is replaced by an unreachable one,
    /// because a task may still be about to use its number.
    connected: RefCell<Vec<Option<(C, u64)>>>,
    connect: OnceCell<Connect<C>>,
    /// Held while the layout changes.
    lock: RwLock,
    /// The stores that are connected. A new one is among them shortly before `layout` has it.
    all: Cell<StoreSet>,
    regular: Cell<StoreSet>,
    spares: Cell<StoreSet>,
    leaving: Cell<StoreSet>,
    /// The regular stores in the pool of this node, if there are several.
    colocated: Cell<StoreSet>,
    has_remote_store: Rc<Cell<bool>>,
    /// By number: how many segments list a chunk in the store, or read from one.
    dependents: RefCell<[u32; STORES_MAX]>,
    pub spread: Spread,
}

impl<C: Chunks> StoreTable<C> {
    /// Creates the table of `layout`. `stores` has one element for each of its records.
    pub fn new(layout: Layout, stores: Vec<C>) -> Self {
        assert_eq!(layout.stores.len(), stores.len(), "each record has a store");
        let (connected, connect, lock, all, regular, spares, leaving, colocated) = Default::default();
        let table = Self {
            layout: RefCell::new(layout.clone()),
            connected,
            connect,
            lock,
            all,
            regular,
            spares,
            leaving,
            colocated,
            has_remote_store: Rc::default(),
            dependents: RefCell::new([0; STORES_MAX]),
            spread: Spread::default(),
        };
        layout.stores.iter().zip(stores).for_each(|(record, store)| table.insert(record, store));
        table.set_layout(layout);
        table
    }

    fn insert(&self, record: &StoreRecord, store: C) {
        let mut connected = self.connected.borrow_mut();
        let at = usize::from(record.number);
        let len = connected.len().max(at + 1);
        connected.resize(len, None);
        store.set_class(record.class);
        connected[at] = Some((store, record.joined));
        self.all.update(|all| all.with(StoreSet::single(record.number)));
    }

    fn get(&self, store_number: u8) -> (C, u64) {
        let store = self.connected.borrow().get(usize::from(store_number)).cloned();
        store.flatten().expect("the lane has had that store")
    }

    fn set_layout(&self, layout: Layout) {
        layout.assert_valid();
        layout.stores.iter().for_each(|record| self.get(record.number).0.set_class(record.class));
        let local: StoreSet = layout.regular().iter().filter(|at| self.get(*at).0.is_local()).collect();
        self.colocated.set(if local.len() > 1 { local } else { StoreSet::EMPTY });
        self.has_remote_store.set(layout.stores.iter().any(|it| !self.get(it.number).0.is_local()));
        self.regular.set(layout.regular());
        self.spares.set(layout.spares());
        self.leaving.set(layout.leaving());
        self.layout.replace(layout);
    }

    /// Records that a segment which depended on the stores `before` now depends on the stores `after`.
    pub fn count_dependents(&self, before: StoreSet, after: StoreSet) {
        if before == after {
            return;
        }
        self.spread.count(before, after);
        let mut counts = self.dependents.borrow_mut();
        before.without(after).iter().for_each(|at| counts[usize::from(at)] -= 1);
        after.without(before).iter().for_each(|at| counts[usize::from(at)] += 1);
    }

    /// Records that no segment is registered.
    pub fn clear_dependents(&self) {
        self.dependents.replace([0; STORES_MAX]);
        self.spread.clear();
    }
}

impl<C: Chunks> Segments<C> {
    /// Lets the lane follow changes of its layout.
    pub(crate) fn set_connector(&self, connect: Connect<C>) {
        assert!(self.inner.stores.connect.set(connect).is_ok(), "a lane reaches its stores in one way");
    }

    /// Returns a value that is `local` while all stores for replicas are on this node, and `remote` otherwise.
    pub(crate) fn by_locality<T>(&self, local: T, remote: T) -> ByLocality<T> {
        ByLocality {
            values: [local, remote],
            has_remote_store: Rc::clone(&self.inner.stores.has_remote_store),
        }
    }

    /// Returns the layout that the lane follows now.
    pub(crate) fn layout(&self) -> Ref<'_, Layout> {
        self.inner.stores.layout.borrow()
    }

    /// Changes the layout, unless the lane has the same or a later version. A new store is absent until it has been fenced.
    /// `prepare` receives the new stores before the lane depends on them, and may fence them.
    pub(crate) async fn adopt_layout<F: Future<Output = ()>>(
        &self,
        layout: Layout,
        prepare: impl FnOnce(StoreSet) -> F,
    ) {
        let table = &self.inner.stores;
        let _guard = table.lock.exclusive().await;
        let Some(connect) = table.connect.get().filter(|_| layout.version > self.layout().version) else {
            return;
        };
        let is_known =
            |it: &StoreRecord| self.all().contains(it.number) && table.get(it.number).1 == it.joined;
        let known = layout.stores_where(is_known);
        for number in self.all().without(known).iter() {
            let record = StoreRecord { nodes: Vec::new(), ..StoreRecord::new(number, 0) };
            let Some(unreachable) = connect(&layout, StoreKind::Replicas, &record).await else { return };
            table.insert(&record, unreachable);
            table.all.update(|all| all.without(StoreSet::single(number)));
            self.forget_fence(StoreSet::single(number));
        }
        self.forget_chunks_outside(known).await;
        for record in layout.stores.iter().filter(|it| !known.contains(it.number)) {
            let Some(store) = connect(&layout, StoreKind::Replicas, record).await else { return };
            table.insert(record, store);
        }
        let mut shard_stores = Vec::new();
        for record in &layout.shard_stores {
            shard_stores.push(match self.stripes().known_store(record) {
                Some(store) => store,
                None => {
                    let Some(store) = connect(&layout, StoreKind::Shards, record).await else { return };
                    store
                }
            });
        }
        prepare(self.all().without(known)).await;
        for record in &layout.stores {
            self.store(record.number)
                .set_store_numbers(&layout.store_numbers_of(StoreKind::Replicas, record));
        }
        for (record, store) in layout.shard_stores.iter().zip(&shard_stores) {
            store.set_store_numbers(&layout.store_numbers_of(StoreKind::Shards, record));
        }
        self.stripes().set_layout(&layout, shard_stores);
        table.set_layout(layout);
        self.inner.site_rule.refresh();
        self.notify_change();
    }

    /// Takes all stores but `retained` off the lists, so that a later store with the same number starts empty.
    ///
    /// A store is removed only once it is vacated. But an opening that follows cannot tell whether a store which it has not
    /// reached has a chunk of a checkpoint segment, and lists that store.
    async fn forget_chunks_outside(&self, retained: StoreSet) {
        let removed = self.needed_stores().without(retained);
        let forget = |segment| {
            self.inner.update(segment, |entry| entry.remove(removed));
            None::<()>
        };
        if !removed.is_empty() {
            self.select(forget).await;
        }
    }

    /// Returns the store with the number `store_number`.
    ///
    /// # Panics
    /// If the lane has never had such a store.
    #[must_use]
    pub fn store(&self, store_number: u8) -> C {
        self.inner.stores.get(store_number).0
    }

    /// Returns the node of a store, unless that store has left the layout or has chunks on several nodes.
    pub(crate) fn node_of(&self, kind: StoreKind, store_number: u8) -> Option<u64> {
        let layout = self.layout();
        let record = layout.stores_of(kind).iter().find(|it| it.number == store_number)?;
        record.nodes.first().copied().filter(|_| record.nodes.len() == 1)
    }

    /// Returns how far a copy between two stores of one `kind` travels.
    pub(crate) fn distance(&self, kind: StoreKind, from: u8, to: u8) -> Distance {
        let both = [from, to].into_iter().collect();
        if self.node_of(kind, from).is_some_and(|node| self.node_of(kind, to) == Some(node)) {
            Distance::SameNode
        } else if kind == StoreKind::Replicas && self.inner.site_rule.spans_sites(both) {
            Distance::OtherSite
        } else {
            Distance::OtherNode
        }
    }

    /// Returns all stores.
    #[must_use]
    pub fn all(&self) -> StoreSet {
        self.inner.stores.all.get()
    }

    /// Returns the stores that are in a copyset.
    pub(crate) fn regular(&self) -> StoreSet {
        self.inner.stores.regular.get().and(self.all())
    }

    /// Returns the spares.
    pub(crate) fn spares(&self) -> StoreSet {
        self.inner.stores.spares.get().and(self.all())
    }

    /// Returns the stores that are leaving.
    pub(crate) fn leaving_stores(&self) -> StoreSet {
        self.inner.stores.leaving.get().and(self.all())
    }

    /// Returns the regular stores in the pool of this node, if there are several.
    pub(super) fn colocated(&self) -> StoreSet {
        self.inner.stores.colocated.get()
    }

    /// Returns the number of replicas that each segment should have.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.layout().replicas()
    }

    /// Returns true if the lane is configured with more than one replica.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.replica_count() > 1
    }

    /// Returns true if a segment can have a second chunk. That includes a lane with 1 replica while its data moves.
    pub(crate) fn has_several_stores(&self) -> bool {
        self.all().len() > 1
    }

    /// Returns true if all stores are on this node.
    pub(crate) fn is_local(&self) -> bool {
        self.all().iter().all(|at| self.store(at).is_local())
    }

    /// Returns the stores on which a registered segment depends, or in which a chunk is being created.
    pub(crate) fn needed_stores(&self) -> StoreSet {
        let counts = self.inner.stores.dependents.borrow();
        let listed: StoreSet =
            (0..).zip(&*counts).filter(|(_, count)| **count > 0).map(|(at, _)| at).collect();
        self.inner.creating.borrow().iter().fold(listed, |all, (_, stores)| all.with(*stores))
    }

    /// Returns the stores of which a recovery needs nothing. The whole segment table must be loaded.
    ///
    /// The lane creates nothing in a leaving store, so such a store stays vacated until its role changes.
    pub(crate) fn vacated_stores(&self) -> StoreSet {
        match self.uncommitted().is_committed(self.uncommitted().version()) {
            true => self.all().without(self.regular()).without(self.needed_stores()),
            // The committed checkpoint may still list a chunk that the lane has taken off its list.
            false => StoreSet::EMPTY,
        }
    }
}
