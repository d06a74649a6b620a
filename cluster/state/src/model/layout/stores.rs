//! The stores of a group, and its copysets. `docs/design/placement.md` has the safety arguments.
//!
//! A *store* is the group's part of the pool of one node. It holds either replicas or shards. Its number names it in chunk IDs
//! and in lane records. A *copyset* has one store for each replica, or for each shard, in different failure domains. The owner
//! keeps each segment and each stripe on one copyset.

use serde::{Deserialize, Serialize};

use super::usage::is_default;
use crate::{DeviceClass, NodeId, StoreMove};

/// Maximum number of stores of one kind of a group. Their numbers are below this value, so that a `u64` can be a set of them.
pub const STORES_MAX: u8 = 64;

/// Maximum number of copysets of one kind of a group. With 3 replicas on 48 nodes, the data of each node then has about
/// 10 other sources besides the owner.
pub const COPYSETS_MAX: usize = 256;

/// What a store holds. The stores of each kind have a [`Layout`] of their own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreKind {
    /// The replicas of segments.
    #[default]
    Replicas,
    /// The shards of stripes.
    Shards,
}

impl StoreKind {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Replicas, Self::Shards];

    /// Returns `replica` or `shard`, for messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Replicas => "replica",
            Self::Shards => "shard",
        }
    }
}

/// The function of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum StoreRole {
    /// It is in a copyset.
    #[default]
    Regular,
    /// It takes new chunks only while too few regular stores work.
    Spare,
    /// It takes no new chunks, and is removed once the owner has moved its chunks away.
    Leaving {
        /// The [version](Layout::version) from which on it has had this role.
        since: u64,
    },
}

/// A group's part of the pool of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Store {
    /// Its number, below [`STORES_MAX`].
    pub number: u8,
    /// The node that takes its new chunks.
    pub node: NodeId,
    /// The nodes to which disks of `node` have been moved, and which may thus have some of its chunks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_nodes: Vec<NodeId>,
    /// The [version](Layout::version) in which it has joined the group.
    #[serde(default, skip_serializing_if = "is_default")]
    pub joined: u64,
    /// Its function.
    #[serde(default, skip_serializing_if = "is_default")]
    pub role: StoreRole,
    /// Set while its node does not suit the group's class or node selector, because the operator has changed one of these, the
    /// node's labels or the class of a device. The store uses the devices of this class until the planner has replaced it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misplaced: Option<DeviceClass>,
}

impl Store {
    /// Returns the nodes that may have its chunks, [`Self::node`] first.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + Clone {
        [self.node].into_iter().chain(self.other_nodes.iter().copied())
    }

    /// Returns true if it may have chunks on `node`.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.nodes().any(|other| other == node)
    }

    /// Returns true if its role is [`StoreRole::Leaving`].
    pub fn is_leaving(&self) -> bool {
        matches!(self.role, StoreRole::Leaving { .. })
    }
}

/// Where the replicas of a group are, or where its shards are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Layout {
    /// In the layout of the replicas, it increases with each change of either layout, of the replica counts or of the failure
    /// domain. The layout of the shards records the value that its own last change had.
    #[serde(skip_serializing_if = "is_default")]
    pub version: u64,
    /// The stores, in the order in which they have joined.
    pub stores: Vec<Store>,
    /// The numbers of the stores of each copyset. The owner is in the first copyset of the replicas. With the failure domain
    /// `device`, there is only one, and all its stores are on the owner.
    pub copysets: Vec<Vec<u8>>,
    /// The moves in flight.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<StoreMove>,
    /// The number that was given to a store last. Numbers are given in turn, so that one is reused as late as possible.
    pub last_number: u8,
}

/// Returns the bit mask of the store `numbers`. It ignores invalid ones, because the indexes of a decoded state are built
/// before that state is checked.
pub fn store_mask(numbers: impl IntoIterator<Item = u8>) -> u64 {
    numbers.into_iter().fold(0, |mask, number| mask | 1_u64.checked_shl(number.into()).unwrap_or(0))
}

impl Layout {
    /// Returns the layout of a new group, with one copyset on the `nodes` unless there are none.
    pub fn on_nodes(nodes: &[NodeId]) -> Self {
        let store = |(number, node): (u8, &NodeId)| Store {
            number,
            node: *node,
            other_nodes: Vec::new(),
            joined: 0,
            role: StoreRole::Regular,
            misplaced: None,
        };
        let stores: Vec<_> = (0..).zip(nodes).map(store).collect();
        let copyset = (!nodes.is_empty()).then(|| stores.iter().map(|store| store.number).collect());
        Self {
            last_number: (stores.len() as u8).saturating_sub(1),
            stores,
            copysets: Vec::from_iter(copyset),
            ..Self::default()
        }
    }

    /// Returns the store with this `number`.
    pub fn store(&self, number: u8) -> Option<&Store> {
        self.stores.iter().find(|store| store.number == number)
    }

    /// Returns the bit mask of the stores that satisfy `condition`.
    pub fn mask_of(&self, condition: impl Fn(&Store) -> bool) -> u64 {
        store_mask(self.stores.iter().filter(|store| condition(store)).map(|store| store.number))
    }

    /// Returns the stores in the bit mask `mask`.
    pub fn stores_in(&self, mask: u64) -> impl Iterator<Item = &Store> + Clone {
        self.stores.iter().filter(move |store| mask & store_mask([store.number]) != 0)
    }

    /// Returns the bit mask of the stores that may have chunks on `node`.
    pub fn stores_on(&self, node: NodeId) -> u64 {
        self.mask_of(|store| store.is_on(node))
    }

    /// Returns each node that may have chunks once, those of the first copyset first.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        distinct(self.copyset_nodes(0).chain(self.stores.iter().flat_map(Store::nodes)))
    }

    /// Returns the stores that are in a copyset.
    pub fn regular(&self) -> impl Iterator<Item = &Store> + Clone {
        self.stores.iter().filter(|store| store.role == StoreRole::Regular)
    }

    /// Returns the number of regular stores of `node`. Each needs a device of its own for a segment or a stripe.
    pub fn regular_count(&self, node: NodeId) -> usize {
        self.regular().filter(|store| store.node == node).count()
    }

    /// Returns the spares.
    pub fn spares(&self) -> impl Iterator<Item = &Store> + Clone {
        self.stores.iter().filter(|store| store.role == StoreRole::Spare)
    }

    /// Returns the first regular store of `node`.
    pub fn regular_store(&self, node: NodeId) -> Option<&Store> {
        self.regular().find(|store| store.node == node)
    }

    /// Returns the stores of the copyset at `position`.
    pub fn copyset(&self, position: usize) -> impl Iterator<Item = &Store> + Clone {
        self.copysets.get(position).into_iter().flatten().filter_map(|number| self.store(*number))
    }

    /// Returns the nodes of the copyset at `position`, one for each store.
    pub fn copyset_nodes(&self, position: usize) -> impl Iterator<Item = NodeId> + Clone {
        self.copyset(position).map(|store| store.node)
    }

    /// Returns the bit mask of the stores of each copyset.
    pub fn copyset_masks(&self) -> impl Iterator<Item = u64> + Clone {
        self.copysets.iter().map(|copyset| store_mask(copyset.iter().copied()))
    }

    /// Returns the position of the first copyset with a store on `node`.
    pub fn copyset_with(&self, node: NodeId) -> Option<usize> {
        self.copysets_with(node).next()
    }

    /// Returns the positions of the copysets with a store on `node`.
    pub fn copysets_with(&self, node: NodeId) -> impl Iterator<Item = usize> {
        let stores = self.mask_of(|store| store.node == node);
        self.copyset_masks()
            .enumerate()
            .filter(move |(_, mask)| mask & stores != 0)
            .map(|(position, _)| position)
    }

    /// Returns the moves whose destination is the store `number`, each with its source.
    pub fn moves_to(&self, number: u8) -> impl Iterator<Item = (&StoreMove, &Store)> + Clone {
        let moves = self.moves.iter().filter(move |it| it.to == Some(number));
        moves.filter_map(|it| Some((it, self.store(it.from)?)))
    }

    /// Returns the nodes that have the data of `store`: its own, and those from which data moves to it.
    pub fn data_nodes(&self, store: &Store) -> impl Iterator<Item = NodeId> {
        store.nodes().chain(self.moves_to(store.number).flat_map(|(_, source)| source.nodes()))
    }

    /// Returns the bit mask of the stores that are the destination of a move.
    pub fn receiving_stores(&self) -> u64 {
        store_mask(self.moves.iter().filter_map(|it| it.to))
    }

    /// Returns true if a store has chunks that must go to another store or node.
    pub fn is_moving(&self) -> bool {
        !self.moves.is_empty() || self.stores.iter().any(|it| it.is_leaving() || !it.other_nodes.is_empty())
    }

    /// Returns true if `other` has the same stores, with the same roles, in the same copysets.
    pub(crate) fn has_stores_of(&self, other: &Self) -> bool {
        (&self.stores, &self.copysets) == (&other.stores, &other.copysets)
    }

    /// Adds an empty store on `node`, as a spare. Returns its number, or `None` if all numbers are in use.
    pub(crate) fn add_store(&mut self, node: NodeId) -> Option<u8> {
        let mut numbers = (1..=STORES_MAX).map(|step| (self.last_number + step) % STORES_MAX);
        self.last_number = numbers.find(|number| self.store(*number).is_none())?;
        self.restore_store(self.last_number, node);
        Some(self.last_number)
    }

    /// Adds the store with the unused `number` on `node`, as a spare.
    pub(crate) fn restore_store(&mut self, number: u8, node: NodeId) {
        self.stores.push(Store {
            number,
            node,
            other_nodes: Vec::new(),
            joined: self.version,
            role: StoreRole::Spare,
            misplaced: None,
        });
    }

    /// Returns the number of a store on `node` that is not among `excluded`, and adds a store if there is none. A store that
    /// was leaving is preferred to a new one, because it still has data.
    pub(crate) fn find_or_add_store(&mut self, node: NodeId, excluded: &[u8]) -> Option<u8> {
        let is_usable =
            |it: &Store| it.node == node && it.other_nodes.is_empty() && !excluded.contains(&it.number);
        let regular = self.regular_store(node).filter(|store| !excluded.contains(&store.number));
        let existing = regular.or_else(|| self.stores.iter().find(|store| is_usable(store)));
        existing.map(|store| store.number).or_else(|| self.add_store(node))
    }

    /// Sets the role of the stores in the bit mask `mask`.
    pub(crate) fn set_role(&mut self, mask: u64, role: StoreRole) {
        self.stores.iter_mut().filter(|it| mask >> it.number & 1 == 1).for_each(|store| store.role = role);
    }

    /// Records that the data of a store moves. Earlier moves to that store continue to its successor.
    pub(crate) fn record_move(&mut self, new: StoreMove) {
        self.moves.retain(|it| Some(it.from) != new.to && (it.from, it.to) != (new.from, new.to));
        self.moves.iter_mut().filter(|it| it.to == Some(new.from)).for_each(|it| it.to = new.to);
        self.moves.push(new);
    }

    /// Makes the stores in the copysets regular, and has the other regular ones leave.
    pub(super) fn settle_roles(&mut self) {
        let used = self.copyset_masks().fold(0, |all, mask| all | mask);
        let unused = self.mask_of(|store| store.role == StoreRole::Regular) & !used;
        self.set_role(unused, StoreRole::Leaving { since: self.version });
        self.set_role(used, StoreRole::Regular);
    }

    /// Removes the stores in the bit mask `mask`, which must be in no copyset.
    pub(crate) fn remove_stores(&mut self, mask: u64) {
        let is_removed = |number: u8| mask >> number & 1 == 1;
        self.stores.retain(|store| !is_removed(store.number));
        self.moves.retain(|it| !is_removed(it.from) && !it.to.is_some_and(is_removed));
    }

    /// Returns the layout with the nodes that `translate` returns, or `None` if it lacks one.
    pub(crate) fn with_nodes(&self, translate: impl Fn(NodeId) -> Option<NodeId>) -> Option<Self> {
        let store = |it: &Store| {
            let other_nodes = it.other_nodes.iter().map(|node| translate(*node)).collect::<Option<_>>()?;
            Some(Store { node: translate(it.node)?, other_nodes, ..*it })
        };
        Some(Self { stores: self.stores.iter().map(store).collect::<Option<_>>()?, ..self.clone() })
    }

    /// Returns true if the numbers and the roles are consistent, and each copyset has `size` stores. With a `size` of 0,
    /// there must be no copyset.
    pub(crate) fn is_well_formed(&self, size: u8) -> bool {
        let numbers = || self.stores.iter().map(|store| store.number);
        let is_known = |number: &u8| self.store(*number).is_some();
        let is_copyset = |it: &Vec<u8>| {
            it.len() == usize::from(size)
                && it.iter().all(is_known)
                && distinct(it.iter()).count() == it.len()
        };
        numbers().chain([self.last_number]).all(|number| number < STORES_MAX)
            && store_mask(numbers()).count_ones() as usize == self.stores.len()
            && self.stores.iter().all(|it| distinct(it.nodes()).count() == it.nodes().count())
            && self.copysets.len() <= COPYSETS_MAX
            && self.copysets.is_empty() == (size == 0)
            && self.copysets.iter().all(is_copyset)
            && self.copyset_masks().fold(0, |all, mask| all | mask)
                == self.mask_of(|it| it.role == StoreRole::Regular)
            && self.moves.iter().all(|it| is_known(&it.from) && it.to.iter().all(is_known))
    }
}

/// Skips repeated items without allocating. A group has few nodes.
pub(crate) fn distinct<T: PartialEq>(items: impl Iterator<Item = T> + Clone) -> impl Iterator<Item = T> {
    let all = items.clone();
    items
        .enumerate()
        .filter(move |(at, item)| !all.clone().take(*at).any(|it| it == *item))
        .map(|(_, item)| item)
}
