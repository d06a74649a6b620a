//! Placement: which node performs an action, and which nodes own and store a group.
//!
//! The placer only reads. It returns a node, a plan, or a group as it would be after a change, and the machine commits
//! that. The planner asks the same questions, so it proposes only moves that the rules accept.
//! `docs/design/placement.md` has the safety arguments.

mod classes;
pub(crate) mod conversion;
pub(crate) mod demand;

pub(crate) mod new_group;
pub(crate) mod policy;
mod routing;
mod spares;
mod stores;

use crate::catalog::Catalog;
use crate::devices::Devices;
use crate::intents::Intents;
use crate::lanes::Lanes;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::tombstones::Tombstones;
use crate::{DeviceClass, Group, NodeId, NodeLoad, Store, StoreKind, Tombstone};

/// A read-only view of the domains that placement depends on.
#[derive(Clone, Copy)]
pub struct Placer<'a> {
    pub(crate) membership: &'a Membership,
    pub(crate) master_keys: &'a MasterKeys,
    pub(crate) tombstones: &'a Tombstones,
    pub(crate) intents: &'a Intents,
    pub(crate) devices: &'a Devices,
    pub(crate) catalog: &'a Catalog,
    pub(crate) lanes: &'a Lanes,
}

impl Placer<'_> {
    /// Returns the capacity of all devices of `node` and the data that is assigned to it.
    pub fn node_load(&self, node: NodeId) -> NodeLoad {
        self.class_load(node, DeviceClass::ANY)
    }

    /// Returns true if `node` is up and has a working device.
    pub fn is_working(&self, node: NodeId) -> bool {
        self.works_for(node, DeviceClass::ANY)
    }

    /// Returns the load of the devices of `class` on `node`, if that node has reported its capacity.
    fn reported_load(&self, node: NodeId, class: DeviceClass) -> Option<NodeLoad> {
        self.membership.reported_capacity(node).map(|_| self.class_load(node, class))
    }

    /// Returns true if `node` gets a new group of `class` only for lack of an alternative: it is draining or in maintenance, or
    /// its devices of that class are full.
    fn is_avoided(&self, node: NodeId, class: DeviceClass) -> bool {
        let is_full = |load: NodeLoad| load.capacity_bytes == 0 || load.is_full();
        self.membership.is_leaving(node) || self.reported_load(node, class).is_some_and(is_full)
    }

    /// Returns the bit mask of the stores of one `kind` that [work](Self::store_works).
    pub fn working_stores(&self, group: &Group, kind: StoreKind) -> u64 {
        group.layout_of(kind).mask_of(|store| self.store_works(group, store))
    }

    /// Returns the bit mask of the stores of one `kind` that work and that, as far as the state knows, have all their data or
    /// get it from stores that work.
    pub fn complete_stores(&self, group: &Group, kind: StoreKind) -> u64 {
        let layout = group.layout_of(kind);
        let working = self.working_stores(group, kind);
        let has_sources = |number| layout.moves_to(number).all(|(it, _)| working >> it.from & 1 == 1);
        working & !group.usage.incomplete_of(kind) & layout.mask_of(|store| has_sources(store.number))
    }

    /// Returns the lowest number of [complete stores](Self::complete_stores) in any copyset of one `kind`, or 0 without copysets.
    pub(crate) fn complete_count(&self, group: &Group, kind: StoreKind) -> u8 {
        let complete = self.complete_stores(group, kind);
        group
            .layout_of(kind)
            .copyset_masks()
            .map(|copyset| (copyset & complete).count_ones() as u8)
            .min()
            .unwrap_or(0)
    }

    /// Returns [`Self::complete_count`] of the replicas.
    pub(crate) fn complete_replicas(&self, group: &Group) -> u8 {
        self.complete_count(group, StoreKind::Replicas)
    }

    /// Returns the number of further stores that each copyset of one `kind` can lose, or `None` if one has lost too many already.
    /// The result is `u8::MAX` for the shards of a group that has none.
    pub(crate) fn redundancy_left(&self, group: &Group, kind: StoreKind) -> Option<u8> {
        let left = match group.copyset_size(kind) {
            0 => u8::MAX,
            _ => self.complete_count(group, kind).checked_sub(group.stores_needed_for_reads(kind))?,
        };
        let Some(parity) = group.usage.outdated_parity.filter(|_| kind == StoreKind::Shards) else {
            return Some(left);
        };
        // The stripes of an earlier code may be on any of the stores, and the stores that have joined since are no help to them.
        let lost = group.shard_layout.mask_of(|store| !self.store_works(group, store))
            | group.usage.incomplete_shards;
        Some(parity.checked_sub(lost.count_ones() as u8)?.min(left))
    }

    /// Returns the bit mask of the stores that are being rebuilt, so that an owner on their node would read remotely.
    pub(crate) fn lagging_stores(&self, group: &Group) -> u64 {
        self.lanes.stale_replicas(group) | group.layout.receiving_stores() | group.usage.incomplete
    }

    /// Returns true if a node that is up cannot store `group` only until it has deleted its former replica.
    pub fn is_deleting_replica_of(&self, group: &Group) -> bool {
        let tombstone = Tombstone::of_replicas(group);
        self.membership
            .nodes()
            .keys()
            .any(|node| self.works_for(*node, group.class) && self.tombstones.contains(node, &tombstone))
    }

    /// Returns the best owner among the live replica nodes of `group`: one that has its key, then one that is in service,
    /// then one whose replica is
    /// not known to lack data, so that it reads locally, then one that is not misplaced, then the preferred one, then the one with the fewest groups.
    pub(crate) fn successor(&self, group: &Group) -> Option<NodeId> {
        let stale = self.lagging_stores(group);
        let live =
            group.layout.copyset(0).filter(|store| self.membership.incarnations().contains_key(&store.node));
        let rank = |store: &&Store| {
            let Store { number, node, misplaced, .. } = **store;
            let is_deviceless =
                self.reported_load(node, group.class_of(store)).is_some_and(|it| it.capacity_bytes == 0);
            let is_unfit = self.membership.is_leaving(node) || is_deviceless;
            let is_other = group.preferred_owner() != Some(node);
            (
                !self.master_keys.can_open(node, group),
                is_unfit,
                stale >> number & 1,
                misplaced.is_some(),
                is_other,
                self.catalog.owned_count(node),
                node,
            )
        };
        live.min_by_key(rank).map(|store| store.node)
    }
}
