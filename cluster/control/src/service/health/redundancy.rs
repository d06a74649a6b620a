//! The replicas and shards of a group that can be used now, and what their absence means.

use super::{has_usable_replicas, listing};
use crate::service::Live;
use ashlar_state::{Group, NodeId, State, Store, StoreKind, StoreRole, store_mask};

/// Why a group cannot serve all reads and writes, as far as its nodes and devices tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::service) enum Outage {
    /// In some copyset, every store that can be used lacks data.
    NoCurrentReplica,
    TooFewShards,
    /// A current replica can be used, but writes need more replicas.
    BelowMinimum,
    NoOwner,
}

/// The state of the replicas and shards of a group. The masks, and the copysets that the methods take, have one bit
/// per store number.
pub(in crate::service) struct Redundancy<'a> {
    state: &'a State,
    live: &'a Live,
    group: &'a Group,
    /// The regular stores that can be written.
    usable: u64,
    /// The stores that have missed writes to the log.
    stale: u64,
    /// The stores that lack any data.
    lacking: u64,
    is_open: bool,
}

impl<'a> Redundancy<'a> {
    pub fn of(state: &'a State, live: &'a Live, group: &'a Group) -> Self {
        let storage = &live.storage;
        let is_open = storage.groups.contains_key(&group.id);
        // The report of an owner is more recent than the control state.
        let is_complete = is_open
            && !storage.degraded.contains_key(&group.id)
            && !storage.unavailable.contains_key(&group.id);
        let stale = if is_complete { 0 } else { state.lanes().stale_replicas(group) };
        let lacking = if is_complete { 0 } else { stale | group.usage.incomplete };
        let usable = group.layout.mask_of(|it| {
            it.role == StoreRole::Regular && has_usable_replicas(state, live, it.node, group.class_of(it))
        });
        Self { state, live, group, usable, stale, lacking, is_open }
    }

    fn can_use(&self, node: NodeId) -> bool {
        has_usable_replicas(self.state, self.live, node, self.group.class_on(node))
    }

    /// Returns the stores of `copyset` that can be written.
    pub fn usable_stores(&self, copyset: u64) -> impl Iterator<Item = &'a Store> {
        self.group.layout.stores_in(copyset & self.usable)
    }

    /// Returns the lowest number of stores that can be written in any copyset.
    pub fn usable_count(&self) -> usize {
        self.group
            .layout
            .copyset_masks()
            .map(|copyset| self.usable_stores(copyset).count())
            .min()
            .unwrap_or(0)
    }

    /// Returns the number of failure domains that can take writes: those of the usable stores, and those of spares.
    fn writable_count(&self) -> usize {
        let is_usable = |it: &Store| it.role == StoreRole::Spare && it.nodes().all(|node| self.can_use(node));
        replica_count(self.state, self.group, self.usable | self.group.layout.mask_of(is_usable))
    }

    /// Returns the nodes without which the regular stores could no longer take writes.
    pub fn nodes_needed_for_writes(&self) -> impl Iterator<Item = NodeId> {
        let suffice =
            |stores| replica_count(self.state, self.group, stores) >= self.group.policy.min_replicas.into();
        let nodes = self.usable_stores(self.usable).map(|store| store.node);
        nodes.filter(move |node| {
            suffice(self.usable) && !suffice(self.usable & self.group.layout.mask_of(|it| it.node != *node))
        })
    }

    /// Returns true if `store` has missed writes.
    pub fn is_stale(&self, store: &Store) -> bool {
        self.stale >> store.number & 1 == 1
    }

    /// Returns true unless `store`, together with the stores whose data moves to it, is known to lack data.
    pub fn is_complete(&self, store: &Store) -> bool {
        self.lacking >> store.number & 1 == 0
    }

    /// Returns the stores of `copyset` that are [complete](Self::is_complete), whether or not they can be reached.
    pub fn complete_stores(&self, copyset: u64) -> impl Iterator<Item = &'a Store> {
        self.group.layout.stores_in(copyset & !self.lacking)
    }

    /// Returns the stores of `copyset` that have all data and can be read.
    pub fn current_stores(&self, copyset: u64) -> impl Iterator<Item = &'a Store> {
        self.complete_stores(copyset & self.usable).filter(|store| self.is_readable(store))
    }

    /// Returns the lowest number of [current stores](Self::current_stores) in any copyset, if `without` were lost.
    pub fn current_count(&self, without: Option<NodeId>) -> usize {
        let survives = |store: &&Store| self.data_nodes(store).all(|node| Some(node) != without);
        let count = |copyset| self.current_stores(copyset).filter(survives).count();
        self.group.layout.copyset_masks().map(count).min().unwrap_or(0)
    }

    /// Returns the nodes that have the data of `store`: its own, and those from which data moves to it.
    pub fn data_nodes(&self, store: &Store) -> impl Iterator<Item = NodeId> {
        self.group.layout.data_nodes(store)
    }

    fn is_readable(&self, store: &Store) -> bool {
        self.data_nodes(store).all(|node| self.can_use(node))
    }

    /// Returns the copysets of which some data may be on no store that can be read.
    pub fn unreadable_copysets(&self) -> impl Iterator<Item = u64> {
        let is_below_minimum = self.writable_count() < self.group.policy.min_replicas.into();
        // A store that is being rebuilt counts as incomplete, although the sources of its move have the rest.
        let is_moving = |store: &Store| {
            !self.is_stale(store) && self.data_nodes(store).nth(1).is_some() && self.is_readable(store)
        };
        self.group.layout.copyset_masks().filter(move |&copyset| {
            let usable = copyset & self.usable;
            // Incomplete replicas may complement each other. The owner of an open group knows, and reports it.
            let may_lack_data = is_below_minimum || usable == 0 || !self.is_open && usable != copyset;
            may_lack_data
                && self.current_stores(copyset).next().is_none()
                && !self.usable_stores(copyset).any(is_moving)
        })
    }

    /// Returns the stores of a `copyset` of shards that have all data and can be read.
    pub fn current_shards(&self, copyset: u64) -> impl Iterator<Item = &'a Store> {
        let complete = self.group.shard_layout.stores_in(copyset & !self.group.usage.incomplete_shards);
        complete.filter(|store| self.group.shard_layout.data_nodes(store).all(|node| self.can_use(node)))
    }

    /// Returns the lowest number of [current shards](Self::current_shards) in any copyset.
    pub fn current_shard_count(&self) -> usize {
        self.group.shard_layout.copyset_masks().map(|it| self.current_shards(it).count()).min().unwrap_or(0)
    }

    /// Returns the copysets of shards of which too few stores have a node that can be read.
    fn undecodable_copysets(&self) -> impl Iterator<Item = u64> {
        let layout = &self.group.shard_layout;
        let readable = layout.mask_of(|store| layout.data_nodes(store).any(|node| self.can_use(node)));
        let needed = self.needed_shards().unwrap_or(0);
        layout.copyset_masks().filter(move |copyset| ((copyset & readable).count_ones() as usize) < needed)
    }

    /// Returns the number of shards that a read needs, if the group has stripes.
    pub fn needed_shards(&self) -> Option<usize> {
        let code = self.group.policy.erasure_code.filter(|_| self.group.usage.shard_bytes > 0)?;
        Some(code.data().into())
    }

    /// Returns true if every replica and shard can be written.
    pub fn is_full(&self) -> bool {
        self.usable_count() >= self.group.policy.replicas.into()
            && self.group.shard_layout.regular().all(|store| self.can_use(store.node))
    }

    pub fn outage(&self) -> Option<Outage> {
        let is_below_minimum = self.writable_count() < self.group.policy.min_replicas.into();
        if self.unreadable_copysets().next().is_some() {
            Some(Outage::NoCurrentReplica)
        } else if self.undecodable_copysets().next().is_some() {
            Some(Outage::TooFewShards)
        } else if is_below_minimum {
            Some(Outage::BelowMinimum)
        } else {
            (!self.state.membership().has_live_owner(self.group)).then_some(Outage::NoOwner)
        }
    }

    /// Explains `outage` in whole sentences, and names the nodes whose return would end it.
    pub fn explain(&self, outage: Outage) -> String {
        let Self { state, group, .. } = *self;
        let missing = |mut nodes: Vec<NodeId>| {
            let mut seen = std::collections::BTreeSet::new();
            nodes.retain(|node| seen.insert(*node));
            let can_return =
                nodes.into_iter().filter(|it| !self.can_use(*it) && !state.membership().is_removed(*it));
            match can_return.map(|node| state.membership().node_name(node)).collect::<Vec<_>>() {
                names if names.is_empty() => "The missing nodes have left the cluster.".into(),
                names => format!("The group waits for {}.", listing("node", names)),
            }
        };

        match outage {
            Outage::NoCurrentReplica => {
                let needed =
                    |copyset: u64| Some(copyset & !self.lacking).filter(|it| *it != 0).unwrap_or(copyset);
                let needed = self.unreadable_copysets().map(needed).fold(0, |all, stores| all | stores);
                let missing =
                    missing(group.layout.stores_in(needed).flat_map(|it| self.data_nodes(it)).collect());
                format!("No reachable replica has all its data. {missing}")
            }
            Outage::TooFewShards => {
                let stores = self.undecodable_copysets().flat_map(|it| group.shard_layout.stores_in(it));
                let nodes = stores.flat_map(|store| group.shard_layout.data_nodes(store));
                format!("Too few of its shards are reachable. {}", missing(nodes.collect()))
            }
            Outage::BelowMinimum if group.is_unconfirmed => {
                "Too few of its nodes have returned with their devices since the recovery.".to_owned()
            }
            Outage::BelowMinimum => format!(
                "Writes need {} replicas, and can reach {}. {}",
                group.policy.min_replicas,
                self.writable_count(),
                missing(group.layout.regular().map(|it| it.node).collect())
            ),
            Outage::NoOwner => "No node with a lease has taken it over.".to_owned(),
        }
    }
}

/// Returns the number of replicas that new data of `group` can have on the stores in the bit mask `stores`.
pub(in crate::service) fn replica_count(state: &State, group: &Group, stores: u64) -> usize {
    let domains = group
        .layout
        .stores_in(stores)
        .map(|store| state.placer().domain_number(group, StoreKind::Replicas, store));
    let in_copysets = group.layout.copyset_masks().map(|copyset| copyset & stores);
    in_copysets.chain([store_mask(domains)]).map(|mask| mask.count_ones() as usize).max().unwrap_or(0)
}
