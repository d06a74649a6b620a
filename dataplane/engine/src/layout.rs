//! The layout of a lane: its stores, and the combinations of them that may hold a segment.
//!
//! A *store* is the lane's part of the pool of one node. A node has several stores of a lane if it holds several replicas,
//! which its pool then puts on different devices. A *copyset* is a set of stores in different failure domains, with one
//! store for each replica. The lane keeps each segment on one of its copysets.
//!
//! | Store | New chunks | Its chunks |
//! |---|---|---|
//! | regular: it is in a copyset | yes | stay |
//! | spare: it is in no copyset | only while too few regular stores work | move to a copyset |
//! | leaving | no | move to a copyset, and count as redundancy until then |
//!
//! The coordinator changes the layout while the lane is open. `docs/design/placement.md` has the design.

use crate::ids::{REPLICAS_MAX, STORES_MAX, StoreSet};

/// A store, as the coordinator has recorded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreRecord {
    /// The number by which chunk IDs, chunk lists and runs name the store. It is below [`STORES_MAX`].
    pub number: u8,
    /// The [version](Layout::version) in which the store has joined. It tells the store from an earlier one with its number.
    pub joined: u64,
    /// Its node, followed by the nodes to which some of that node's disks have been moved.
    pub nodes: Vec<u64>,
    /// A number below [`STORES_MAX`] that the stores in one failure domain have in common.
    pub domain: u8,
    /// True if the lane must create no further chunk in the store.
    pub is_leaving: bool,
}

impl StoreRecord {
    /// Returns the record of a store on `node`, in a failure domain of its own.
    #[must_use]
    pub fn new(number: u8, node: u64) -> Self {
        Self { number, joined: 0, nodes: vec![node], domain: number, is_leaving: false }
    }
}

/// The stores and the copysets of a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Orders the layouts of a lane.
    pub version: u64,
    /// The stores.
    pub stores: Vec<StoreRecord>,
    /// At least one copyset. All have the same size, which is the replica count. New segments go to the first one that
    /// works and has space.
    pub copysets: Vec<StoreSet>,
}

impl Layout {
    /// Returns the layout with one copyset, whose stores are on the `nodes` and have the numbers from 0 on.
    #[must_use]
    pub fn on_nodes(nodes: impl IntoIterator<Item = u64>) -> Self {
        let stores: Vec<_> = (0..).zip(nodes).map(|(number, node)| StoreRecord::new(number, node)).collect();
        Self { version: 0, copysets: vec![StoreSet::first(stores.len())], stores }
    }

    /// Returns the number of replicas that each segment should have.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.copysets[0].len()
    }

    /// Returns the stores that satisfy `condition`.
    pub fn stores_where(&self, condition: impl Fn(&StoreRecord) -> bool) -> StoreSet {
        self.stores.iter().filter(|store| condition(store)).map(|store| store.number).collect()
    }

    /// Returns the stores that are in a copyset.
    #[must_use]
    pub fn regular(&self) -> StoreSet {
        self.copysets.iter().copied().fold(StoreSet::EMPTY, StoreSet::with)
    }

    /// Returns the spares.
    #[must_use]
    pub fn spares(&self) -> StoreSet {
        self.stores_where(|store| !store.is_leaving).without(self.regular())
    }

    /// Returns the stores that are leaving.
    #[must_use]
    pub fn leaving(&self) -> StoreSet {
        self.stores_where(|store| store.is_leaving)
    }

    /// Returns the number of failure domains that `stores` are in.
    #[must_use]
    pub fn domain_count(&self, stores: StoreSet) -> usize {
        let records = self.stores.iter().filter(|store| stores.contains(store.number));
        records.map(|store| store.domain).collect::<StoreSet>().len()
    }

    /// Asserts that the layout is well formed. The coordinator has checked that, so a violation is a bug.
    pub(crate) fn assert_valid(&self) {
        let is_in_range = |store: &StoreRecord| usize::from(store.number.max(store.domain)) < STORES_MAX;
        let staying = || self.stores_where(|store| !store.is_leaving);
        let is_valid = self.stores.iter().all(is_in_range)
            && self.stores_where(|_| true).len() == self.stores.len()
            && self.copysets.first().is_some_and(|first| (1..=REPLICAS_MAX).contains(&first.len()))
            && self.copysets.iter().all(|it| it.len() == self.replicas() && staying().includes(*it));
        assert!(is_valid, "a lane has the invalid layout {self:?}");
    }
}
