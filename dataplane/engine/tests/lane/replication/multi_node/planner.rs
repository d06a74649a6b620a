//! The layout of the lane, as the coordinator has it. Each node is a failure domain.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use ashlar_engine::ids::{STORES_MAX, StoreSet};
use ashlar_engine::layout::{Layout, StoreKind, StoreRecord};

/// Changes the stores of one kind in the layout. Each change raises its version, except before the lane has a copyset.
pub struct Planner {
    layout: RefCell<Layout>,
    /// The unused store numbers, in the order in which they are handed out.
    pub numbers: RefCell<VecDeque<u8>>,
    /// The node of the store that was last removed, by its number.
    removed: RefCell<BTreeMap<u8, u64>>,
    /// The minimum of the policy. The layout has the replica count instead, if that is lower.
    min_replicas: Cell<usize>,
    /// The planner of the shards, unless this is that planner. It keeps its stores where this one keeps those of the replicas.
    shards: Option<Box<Planner>>,
}

impl Planner {
    pub fn new() -> Self {
        let with_shards = |shards| Self {
            layout: RefCell::new(Layout { copysets: Vec::new(), ..Layout::on_nodes([]) }),
            numbers: RefCell::new((0..STORES_MAX as u8).collect()),
            removed: RefCell::default(),
            min_replicas: Cell::new(1),
            shards,
        };
        with_shards(Some(Box::new(with_shards(None))))
    }

    /// Returns the planner of the stores of one `kind`.
    pub fn of(&self, kind: StoreKind) -> &Self {
        self.shards.as_deref().filter(|_| kind == StoreKind::Shards).unwrap_or(self)
    }

    pub fn layout(&self) -> Layout {
        let mut layout = Layout { version: self.version(), ..self.layout.borrow().clone() };
        layout.min_replicas = self.min_replicas.get().min(layout.copysets.first().map_or(1, |it| it.len()));
        if let Some(Layout { stores, copysets, .. }) = self.shards.as_ref().map(|it| it.layout()) {
            (layout.shard_stores, layout.shard_copysets) = (stores, copysets);
        }
        layout
    }

    pub fn version(&self) -> u64 {
        self.layout.borrow().version + self.shards.as_ref().map_or(0, |it| it.version())
    }

    /// Sets the number of replicas that writes need, and returns the former number.
    pub fn set_min_replicas(&self, count: usize) -> usize {
        self.change(|_| {});
        self.min_replicas.replace(count)
    }

    /// Sets whether a lane that lacks stores may continue on one replica.
    pub fn permit_one_replica(&self, is_permitted: bool) {
        self.change(|layout| layout.permits_one_replica = is_permitted);
    }

    /// Returns the stores whose first node is `node`.
    pub fn stores_on(&self, node: usize) -> StoreSet {
        self.layout.borrow().stores_where(|store| store.nodes[0] == node as u64)
    }

    /// Returns the first nodes of `stores`.
    pub fn nodes_of(&self, stores: StoreSet) -> Vec<usize> {
        let layout = self.layout.borrow();
        layout.stores.iter().filter(|it| stores.contains(it.number)).map(|it| it.nodes[0] as usize).collect()
    }

    /// Returns the nodes that have a store.
    pub fn nodes(&self) -> Vec<usize> {
        self.nodes_of(StoreSet::first(STORES_MAX))
    }

    /// Returns true if a store has the number of a removed one that was on another node.
    pub fn has_reused_number(&self) -> bool {
        let is_reused =
            |it: &StoreRecord| self.removed.borrow().get(&it.number).is_some_and(|node| *node != it.nodes[0]);
        self.layout.borrow().stores.iter().any(is_reused)
    }

    fn change(&self, change: impl FnOnce(&mut Layout)) {
        let layout = &mut *self.layout.borrow_mut();
        layout.version += u64::from(!layout.copysets.is_empty() || self.shards.is_none());
        change(layout);
    }

    /// Changes the record of each of `stores`.
    pub fn change_stores(&self, stores: StoreSet, change: impl Fn(&mut StoreRecord)) {
        self.change(|layout| {
            layout.stores.iter_mut().filter(|it| stores.contains(it.number)).for_each(change)
        });
    }

    /// Adds a spare on `node`, even if that node has a store. Returns its number.
    pub fn add_spare(&self, node: usize) -> u8 {
        let number = self.numbers.borrow_mut().pop_front().expect("a number is free");
        let record = StoreRecord { domain: node as u8, ..StoreRecord::new(number, node as u64) };
        self.change(|layout| layout.stores.push(StoreRecord { joined: layout.version, ..record }));
        number
    }

    /// Returns the number of a store on `node` that is not leaving. Keeps a leaving store, or adds a spare, if necessary.
    pub fn join(&self, node: usize) -> u8 {
        let Some(number) = self.stores_on(node).iter().next() else { return self.add_spare(node) };
        if self.layout().leaving().contains(number) {
            self.change_stores(StoreSet::single(number), |store| store.is_leaving = false);
        }
        number
    }

    /// Replaces the copysets by those with the given nodes. The stores that are then no longer regular leave.
    pub fn set_copysets(&self, nodes: &[impl AsRef<[usize]>]) {
        let join_all = |nodes: &[usize]| nodes.iter().map(|node| self.join(*node)).collect();
        let copysets: Vec<StoreSet> = nodes.iter().map(|nodes| join_all(nodes.as_ref())).collect();
        if copysets != self.layout().copysets {
            self.change(|layout| {
                let before = layout.regular();
                layout.copysets = copysets;
                let leaving = before.without(layout.regular());
                layout.stores.iter_mut().for_each(|store| store.is_leaving |= leaving.contains(store.number));
            });
        }
    }

    /// Adds a store on `node` to the first copyset, as a failure domain of its own. Each such store needs its own device.
    pub fn add_device_replica(&self, node: usize) {
        let number = self.add_spare(node);
        self.change_stores(StoreSet::single(number), |store| store.domain = 32 + number);
        self.change(|layout| layout.copysets[0] = layout.copysets[0].with(StoreSet::single(number)));
    }

    /// Makes the first `count` nodes the only copyset.
    pub fn set_replica_count(&self, count: usize) {
        self.set_copysets(&[Vec::from_iter(0..count)]);
    }

    /// Returns the nodes of each copyset.
    pub fn copysets(&self) -> Vec<Vec<usize>> {
        self.layout().copysets.into_iter().map(|stores| self.nodes_of(stores)).collect()
    }

    /// Gives the place of node `from` in all copysets to node `to`.
    pub fn replace(&self, from: usize, to: usize) {
        let mut copysets = self.copysets();
        copysets.iter_mut().flatten().filter(|node| **node == from).for_each(|node| *node = to);
        self.set_copysets(&copysets);
    }

    /// Removes a store that is in no copyset.
    pub fn remove(&self, number: u8) {
        self.removed.borrow_mut().insert(number, self.nodes_of(StoreSet::single(number))[0] as u64);
        self.change(|layout| layout.stores.retain(|store| store.number != number));
        self.numbers.borrow_mut().push_back(number);
    }
}
