//! The pools in which background work on a group needs space.

use super::Placer;
use crate::{Compression, DeviceClass, FULL_PERCENT, Group, GroupId, MoveCause, NodeId, Store, StoreKind};

/// The space that background work needs for one replica, or for one shard of each stripe.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SpaceDemand {
    /// The nodes that can provide the space between them.
    pub nodes: Vec<NodeId>,
    /// The class of the devices.
    pub class: DeviceClass,
    /// The number of distinct devices of a node that each need the space.
    pub devices: u8,
    /// The space in bytes. With 0, the work needs some space, but the amount is unknown.
    pub bytes: u64,
}

impl Group {
    /// Returns true if the group compresses or deduplicates, so that the size of new data does not tell its space.
    pub fn reduces_data(&self) -> bool {
        self.policy.compression != Compression::None || self.dedup.is_some()
    }

    /// Returns the demands of the copies that a change of the group's policy has yet to make. Returns none while a
    /// replica moves for another cause, because one rebuild makes all copies, and a repair or a drain must not wait.
    pub fn conversion_demands(&self) -> Vec<SpaceDemand> {
        if self.usage.converting_from.is_none() || self.has_other_move() {
            return Vec::new();
        }
        let new = self.usage.incomplete | self.layout.receiving_stores();
        if new == 0 {
            // After a change of class, each store moves its chunks between the devices of its own node.
            return self.write_demands(0).filter(|demand| demand.class == self.class).collect();
        }
        self.layout.stores_in(new).map(|store| self.store_demand(StoreKind::Replicas, store, 0)).collect()
    }

    /// Returns the demands of a conversion between replicas and stripes: those for replicas, and those for shards. Returns
    /// none during a repair or a drain, which may depend on that conversion.
    pub fn erasure_demands(&self) -> (Vec<SpaceDemand>, Vec<SpaceDemand>) {
        if self.has_other_move() || self.usage.incomplete_shards != 0 {
            return Default::default();
        }
        let mut replicas: Vec<_> = self.write_demands(0).collect();
        let shards = replicas.split_off(self.replica_nodes().count());
        (replicas, shards)
    }

    /// Returns true if a replica or shard moves for another cause than a change of policy.
    fn has_other_move(&self) -> bool {
        self.layouts().into_iter().flat_map(|layout| &layout.moves).any(|it| it.cause != MoveCause::Convert)
    }

    /// Returns the demand of `store`. The stores that take its place in other copysets can meet it too.
    fn store_demand(&self, kind: StoreKind, store: &Store, bytes: u64) -> SpaceDemand {
        let layout = self.layout_of(kind);
        let own = layout.copyset_masks().find(|copyset| copyset >> store.number & 1 == 1).unwrap_or(0);
        let others = layout.copyset_masks().filter(|copyset| copyset >> store.number & 1 == 0);
        let stores =
            layout.stores_in(others.fold(0, |all, copyset| all | copyset & !own) | 1 << store.number);
        SpaceDemand {
            nodes: stores.map(|it| it.node).collect(),
            class: self.class_of(store),
            devices: layout.regular_count(store.node) as u8,
            bytes,
        }
    }

    fn write_demands(&self, bytes: u64) -> impl Iterator<Item = SpaceDemand> {
        // Erasure-coded data only passes through the replicas.
        let (replica_bytes, shard_bytes) =
            self.policy.erasure_code.map_or((bytes, 0), |code| (0, bytes.div_ceil(code.data().into())));
        let of_kind = move |kind, bytes| {
            self.layout_of(kind).copyset(0).map(move |store| self.store_demand(kind, store, bytes))
        };
        of_kind(StoreKind::Replicas, replica_bytes).chain(of_kind(StoreKind::Shards, shard_bytes))
    }
}

impl Placer<'_> {
    /// Returns the demands of work that adds `bytes` to one copy of the data of a group. A deleted group has none.
    pub fn space_demands(&self, id: GroupId, mut bytes: u64) -> Vec<SpaceDemand> {
        let Some((name, group)) = self.catalog.group_by_id(id) else { return Vec::new() };
        // The planner gives a group that outgrows its nodes a further copyset.
        if bytes > 0 {
            let others = self.suitable_nodes(group.filter()).filter(|node| {
                group.admits(node.node_id)
                    && !node.draining
                    && self.works_for(node.node_id, group.class)
                    && !group.is_placed_on(node.node_id)
            });
            let loads = others.map(|node| self.class_load(node.node_id, group.class));
            let rooms = loads.map(|load| load.bytes_at(FULL_PERCENT).saturating_sub(load.bytes));
            let part_bytes = rooms.fold(0, u64::saturating_add) / u64::from(group.policy.width());
            let data_parts = group.policy.erasure_code.map_or(1, crate::ErasureCode::data);
            bytes = bytes.saturating_sub(part_bytes.saturating_mul(data_parts.into()));
        }
        let of_store =
            self.catalog.block_store_of(name).into_iter().flat_map(|(_, store)| store.write_demands(0));
        let mut demands: Vec<_> = group.write_demands(bytes).chain(of_store).collect();
        demands.sort();
        demands.dedup();
        demands
    }
}
