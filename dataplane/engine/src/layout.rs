//! The layout of a lane: its stores, and the combinations of them that may hold a segment or a stripe.
//!
//! A *store* is the lane's part of the pool of one node. It holds either replicas or shards. A node has several stores of
//! one kind if it holds several chunks of each segment or stripe, which its pool then puts on different devices. A *copyset*
//! is a set of stores in different failure domains, with one store for each replica, or for each shard. The lane keeps each
//! segment and each stripe on one of its copysets.
//!
//! | Store | New chunks | Its chunks |
//! |---|---|---|
//! | regular: it is in a copyset | yes | stay |
//! | spare: it is in no copyset | only while too few regular stores work | move to a copyset |
//! | leaving | no | move to a copyset, and count as redundancy until then |
//!
//! The coordinator changes the layout while the lane is open. `docs/design/placement.md` has the design.

use crate::chunks::StoreNumbers;
use crate::ids::{DeviceClass, LaneId, REPLICAS_MAX, STORES_MAX, StoreSet};

/// What a store holds. The stores of each kind have numbers of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreKind {
    /// The replicas of segments.
    Replicas,
    /// The shards of stripes.
    Shards,
}

impl StoreKind {
    /// Returns the lane ID in the names of such chunks of `lane`.
    #[must_use]
    pub const fn lane_id(self, lane: LaneId) -> LaneId {
        match self {
            Self::Replicas => lane,
            Self::Shards => lane.shards(),
        }
    }
}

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
    /// The class of the devices that take its chunks. When the class changes, the lane moves the chunks within the store.
    pub class: DeviceClass,
}

impl StoreRecord {
    /// Returns the record of a store on `node`, in a failure domain of its own.
    #[must_use]
    pub fn new(number: u8, node: u64) -> Self {
        Self {
            number,
            joined: 0,
            nodes: vec![node],
            domain: number,
            is_leaving: false,
            class: DeviceClass::ANY,
        }
    }
}

/// The stores and the copysets of a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Orders the layouts of a lane.
    pub version: u64,
    /// The stores for replicas.
    pub stores: Vec<StoreRecord>,
    /// At least one copyset. All have the same size, which is the replica count. New segments go to the first one that
    /// works and has space.
    pub copysets: Vec<StoreSet>,
    /// The number of replicas below which the log asks for a spare, from 1 to the replica count.
    pub min_replicas: usize,
    /// True if the log may continue on one replica when no node can be a spare. Otherwise writes wait below `min_replicas`.
    pub permits_one_replica: bool,
    /// The stores for shards. A lane that has any must have at least 2 replicas.
    pub shard_stores: Vec<StoreRecord>,
    /// The copysets of `shard_stores`. There are none unless the lane has an erasure code.
    pub shard_copysets: Vec<StoreSet>,
}

impl Layout {
    /// Returns the layout with one copyset, whose stores are on the `nodes` and have the numbers from 0 on.
    #[must_use]
    pub fn on_nodes(nodes: impl IntoIterator<Item = u64>) -> Self {
        let stores: Vec<_> = (0..).zip(nodes).map(|(number, node)| StoreRecord::new(number, node)).collect();
        Self {
            version: 0,
            copysets: vec![StoreSet::first(stores.len())],
            stores,
            min_replicas: 1,
            permits_one_replica: false,
            shard_stores: Vec::new(),
            shard_copysets: Vec::new(),
        }
    }

    /// Returns this layout with one copyset for stripes, whose stores are on the `nodes` and have the numbers from 0 on.
    #[must_use]
    pub fn with_shards_on(self, nodes: impl IntoIterator<Item = u64>) -> Self {
        let Self { stores, copysets, .. } = Self::on_nodes(nodes);
        Self { shard_stores: stores, shard_copysets: copysets, ..self }
    }

    /// Returns the stores of one `kind`.
    #[must_use]
    pub fn stores_of(&self, kind: StoreKind) -> &[StoreRecord] {
        match kind {
            StoreKind::Replicas => &self.stores,
            StoreKind::Shards => &self.shard_stores,
        }
    }

    /// Returns the stores of one `kind` that are in a copyset.
    #[must_use]
    pub fn regular_of(&self, kind: StoreKind) -> StoreSet {
        let copysets = if kind == StoreKind::Replicas { &self.copysets } else { &self.shard_copysets };
        copysets.iter().copied().fold(StoreSet::EMPTY, StoreSet::with)
    }

    /// Returns what the pool of each node of `store` must know about the other stores of that `kind` on its node.
    #[must_use]
    pub fn store_numbers_of(&self, kind: StoreKind, store: &StoreRecord) -> Vec<StoreNumbers> {
        let own = StoreSet::single(store.number);
        let stores_where = |condition: &dyn Fn(&StoreRecord) -> bool| -> StoreSet {
            self.stores_of(kind).iter().filter(|it| condition(it)).map(|it| it.number).collect()
        };
        let on_node = |node: &u64| {
            let held = stores_where(&|other| other.nodes.contains(node)).with(own);
            let regular = stores_where(&|other| other.nodes.first() == Some(node)).and(self.regular_of(kind));
            let active = if regular.includes(own) { regular } else { own };
            StoreNumbers { active: active.0, retained: held.without(active).0 }
        };
        store.nodes.iter().map(on_node).collect()
    }

    /// Returns the number of replicas that each segment should have.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.copysets[0].len()
    }

    /// Returns the stores for replicas that satisfy `condition`.
    pub fn stores_where(&self, condition: impl Fn(&StoreRecord) -> bool) -> StoreSet {
        self.stores.iter().filter(|store| condition(store)).map(|store| store.number).collect()
    }

    /// Returns the stores for replicas that are in a copyset.
    #[must_use]
    pub fn regular(&self) -> StoreSet {
        self.regular_of(StoreKind::Replicas)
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
        let is_consistent = |stores: &[StoreRecord], copysets: &[StoreSet]| {
            let staying =
                || stores.iter().filter(|it| !it.is_leaving).map(|it| it.number).collect::<StoreSet>();
            stores.iter().all(is_in_range)
                && stores.iter().map(|it| it.number).collect::<StoreSet>().len() == stores.len()
                && copysets.iter().all(|it| it.len() == copysets[0].len() && staying().includes(*it))
        };
        let is_valid = is_consistent(&self.stores, &self.copysets)
            && is_consistent(&self.shard_stores, &self.shard_copysets)
            && self.copysets.first().is_some_and(|first| (1..=REPLICAS_MAX).contains(&first.len()))
            && (1..=self.replicas()).contains(&self.min_replicas);
        assert!(is_valid, "a lane has the invalid layout {self:?}");
    }
}
