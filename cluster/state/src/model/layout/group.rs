//! What the two layouts of a group, that of its replicas and that of its shards, say about the group.

use crate::{ErasureCode, Group, Layout, MoveCause, NodeId, StoreKind, StoreRole};

impl Group {
    /// Returns the layout of the stores of one `kind`.
    pub fn layout_of(&self, kind: StoreKind) -> &Layout {
        match kind {
            StoreKind::Replicas => &self.layout,
            StoreKind::Shards => &self.shard_layout,
        }
    }

    /// Returns both layouts.
    pub fn layouts(&self) -> [&Layout; 2] {
        [&self.layout, &self.shard_layout]
    }

    /// Returns a copy with the next layout version, which the caller then changes through [`Self::layout_mut`].
    pub(crate) fn revised(&self) -> Self {
        let mut after = self.clone();
        after.layout.version = self.layout.version.saturating_add(1);
        after
    }

    /// Returns the layout of one `kind` for a change, with the version that the change gets.
    pub(crate) fn layout_mut(&mut self, kind: StoreKind) -> &mut Layout {
        match kind {
            StoreKind::Replicas => &mut self.layout,
            StoreKind::Shards => {
                self.shard_layout.version = self.layout.version;
                &mut self.shard_layout
            }
        }
    }

    /// Returns the kinds of store that the group has.
    pub fn store_kinds(&self) -> impl Iterator<Item = StoreKind> {
        StoreKind::ALL.into_iter().filter(|kind| !self.layout_of(*kind).stores.is_empty())
    }

    /// Returns the number of stores that the policy demands of each copyset of one `kind`. That is 0 for the shards of a group
    /// without an erasure code.
    pub fn copyset_size(&self, kind: StoreKind) -> u8 {
        match kind {
            StoreKind::Replicas => self.policy.replicas,
            StoreKind::Shards => self.policy.erasure_code.map_or(0, ErasureCode::shards),
        }
    }

    /// Returns the number of stores of a copyset of one `kind` that together have all data of that copyset.
    pub fn stores_needed_for_reads(&self, kind: StoreKind) -> u8 {
        match kind {
            StoreKind::Replicas => 1,
            StoreKind::Shards => self.policy.erasure_code.map_or(0, ErasureCode::data),
        }
    }

    /// Returns each node that stores chunks of the group once: those with replicas, and then those with only shards.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.layout.nodes().chain(self.shard_layout.nodes().filter(|node| self.layout.stores_on(*node) == 0))
    }

    /// Returns the node of each store of the first copyset of the replicas. These are the nodes that can own the group.
    pub fn replica_nodes(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.layout.copyset_nodes(0)
    }

    /// Returns true if `node` is one of the [`Self::replica_nodes`].
    pub fn is_replica_node(&self, node: NodeId) -> bool {
        self.replica_nodes().any(|other| other == node)
    }

    /// Returns true if no other node than `node` has data of the group now.
    pub fn is_only_on(&self, node: NodeId) -> bool {
        self.owner == node && self.nodes().all(|other| other == node)
    }

    /// Returns true if `node` is one of the [`Group::nodes`].
    pub fn is_stored_on(&self, node: NodeId) -> bool {
        self.layouts().iter().any(|layout| layout.stores_on(node) != 0)
    }

    /// Returns true if `node` stores replicas or shards. Being a spare does not count.
    pub fn is_placed_on(&self, node: NodeId) -> bool {
        let mut stores = self.layouts().into_iter().flat_map(|layout| &layout.stores);
        stores.any(|it| it.is_on(node) && it.role != StoreRole::Spare)
    }

    /// Returns true if replicas or shards must go to another store or node.
    pub fn is_moving(&self) -> bool {
        self.layouts().iter().any(|layout| layout.is_moving())
    }

    /// Returns true until the data has left the places that the group's failure domain does not allow, after a change of that
    /// domain or the move of a disk. The failure of one node may cost several replicas or shards meanwhile.
    pub fn is_spreading(&self) -> bool {
        let mut moves = self.layouts().into_iter().flat_map(|layout| &layout.moves);
        self.can_fail_over()
            && (self.has_moved_disk() || moves.any(|it| it.to.is_some() && it.cause == MoveCause::Convert))
    }

    /// Returns true if a store may have chunks on a disk that its node has given to another node.
    pub fn has_moved_disk(&self) -> bool {
        self.layouts()
            .into_iter()
            .flat_map(|layout| &layout.stores)
            .any(|store| !store.other_nodes.is_empty())
    }

    /// Returns the node that should own the group: the one that it is pinned to, or else that of its host.
    pub fn preferred_owner(&self) -> Option<NodeId> {
        self.pinned.or(self.follows)
    }

    /// Returns true if the owner may change when the store on `from` is replaced by one on `to`. The owner must then close the
    /// group first.
    pub(crate) fn needs_handover(&self, kind: StoreKind, from: NodeId, to: NodeId, cause: MoveCause) -> bool {
        kind == StoreKind::Replicas && from != to && (from == self.owner || cause == MoveCause::Locality)
    }

    /// Brings the roles and the usage in line with changed copysets, and merges the copysets that have become equal.
    pub(crate) fn settle_copysets(&mut self, kind: StoreKind) {
        let mut further_bytes = std::mem::take(self.usage.further_bytes_mut(kind));
        let layout = self.layout_mut(kind);
        further_bytes.resize(layout.copysets.len().saturating_sub(1), 0);
        let masks: Vec<_> = layout.copyset_masks().collect();
        for position in (1..masks.len()).rev() {
            let Some(equal) = masks[..position].iter().position(|mask| *mask == masks[position]) else {
                continue;
            };
            layout.copysets.remove(position);
            let bytes = further_bytes.remove(position - 1);
            // The first copyset has whatever the others do not.
            if let Some(total) = equal.checked_sub(1).map(|at| &mut further_bytes[at]) {
                *total = total.saturating_add(bytes);
            }
        }
        layout.settle_roles();
        // A move out of a store that stays ends with the report that nothing is left to copy. The owner sends that report only
        // if it differs from the estimate.
        let regular = layout.mask_of(|store| store.role == StoreRole::Regular);
        if layout.moves.iter().any(|it| regular >> it.from & 1 == 1) {
            self.usage.rebuild_bytes = self.usage.rebuild_bytes.max(1);
        }
        *self.usage.further_bytes_mut(kind) = further_bytes;
        *self.usage.incomplete_mut(kind) &= regular;
    }

    /// Gives the place of the store `from` in the copyset at `position` to the store `to`.
    pub(crate) fn substitute(&mut self, kind: StoreKind, position: usize, from: u8, to: u8) {
        self.layout_mut(kind).copysets[position].iter_mut().filter(|it| **it == from).for_each(|it| *it = to);
        let incomplete = self.usage.incomplete_mut(kind);
        *incomplete |= (*incomplete >> from & 1) << to;
    }

    /// Returns the group after a disk has been moved from node `from` to node `to`, which may now have chunks of every store
    /// of `from`.
    pub(crate) fn with_moved_disk(&self, from: NodeId, to: NodeId) -> Self {
        let mut after = self.revised();
        for kind in self.store_kinds() {
            for store in after.layout_mut(kind).stores.iter_mut().filter(|it| it.is_on(from) && !it.is_on(to))
            {
                store.other_nodes.push(to);
            }
        }
        after
    }

    /// Returns true if both layouts are consistent, and their copysets have the size that the policy demands.
    pub(crate) fn has_well_formed_layouts(&self) -> bool {
        StoreKind::ALL.into_iter().all(|kind| self.layout_of(kind).is_well_formed(self.copyset_size(kind)))
            && self.shard_layout.spares().next().is_none()
    }
}
