//! The placement of a lane: each replica index is stored in the pool of one node, or [spans](crate::span) several. A
//! node may have any number of indexes, which its pool puts on distinct devices.
//!
//! The owner never discards a lane, because that would need all nodes. Each node deletes its own chunks once the
//! deletion is committed ([`Pool::discard`](crate::store::pool::Pool::discard)).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Disk, Env};

use super::{LANE_REPLICAS_MAX, LaneSet, lane_of};
use crate::chunks::{Chunks, Indexes};
use crate::ids::{LaneId, LaneKey};
use crate::lane::{LaneConfig, LaneError, Stores};
use crate::log::Coordinator;
use crate::remote::{AnyStore, PeerPools};
use crate::segment::{ConnectSpare, Spare};
use crate::span::SpanStore;
use crate::stripe::{SHARDS_MAX, ShardStore};

/// The time for which a lane waits for a store that it needs, before it asks for a spare. A node that has died loses its
/// lease sooner, and a spare for one that is merely slow costs a copy of the segments that are written meanwhile.
const NEEDED_STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The stores and the coordinator of a lane.
#[derive(Clone)]
pub struct LanePlacement {
    /// The primary node of each replica index. The local node need not be among them.
    pub nodes: Vec<u64>,
    /// The further holders of the replica indexes.
    pub holders: Vec<ReplicaHolder>,
    /// The nodes that store its shards.
    pub shards: Vec<ShardNode>,
    /// The number of replicas below which writes wait.
    pub min_replicas: usize,
    /// The coordinator of this opening of the lane.
    pub coordinator: Rc<dyn Coordinator>,
}

/// A node that holds chunks of a replica index besides its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaHolder {
    /// The node.
    pub node: u64,
    /// The replica index.
    pub replica_index: u8,
    /// True if its chunks are to be rebuilt on the other holders; false if it takes new chunks too.
    pub is_draining: bool,
}

/// The part of a node in storing the shards with one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardRole {
    /// New shards with this index go there.
    Home(u8),
    /// Its shards with this index remain readable until they have been moved, or their stripes freed.
    Draining(u8),
}

/// A node that stores shards of a lane. It may have several roles, and store replicas too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardNode {
    /// The node.
    pub node: u64,
    /// The shards that belong on it.
    pub role: ShardRole,
}

impl LanePlacement {
    /// Returns the placement of all `replicas` and any shards in the pool of a lane set that has no peers.
    #[must_use]
    pub fn in_one_pool(replicas: usize, coordinator: Rc<dyn Coordinator>) -> Self {
        let shards = 0..if replicas > 1 { SHARDS_MAX as u8 } else { 0 };
        let shards = shards.map(|index| ShardNode { node: 0, role: ShardRole::Home(index) }).collect();
        Self { nodes: vec![0; replicas], holders: Vec::new(), shards, min_replicas: 1, coordinator }
    }

    /// Returns the replica indexes of each node.
    fn replica_indexes(&self) -> BTreeMap<u64, Indexes> {
        let primaries = (0..).zip(&self.nodes).map(|(index, node)| (*node, index, false));
        by_node(primaries.chain(self.holders.iter().map(|it| (it.node, it.replica_index, it.is_draining))))
    }

    /// Returns the shard indexes of each node.
    fn shard_indexes(&self) -> BTreeMap<u64, Indexes> {
        by_node(self.shards.iter().map(|it| match it.role {
            ShardRole::Home(index) => (it.node, index, false),
            ShardRole::Draining(index) => (it.node, index, true),
        }))
    }
    /// Returns the active nodes of a replica index, the primary first, and its draining nodes.
    fn nodes_of(&self, replica_index: u8) -> (Vec<u64>, Vec<u64>) {
        let nodes = |is_draining| {
            let holders = self.holders.iter();
            holders
                .filter(move |it| it.replica_index == replica_index && it.is_draining == is_draining)
                .map(|it| it.node)
        };
        let primary = self.nodes[usize::from(replica_index)];
        ([primary].into_iter().chain(nodes(false)).collect(), nodes(true).collect())
    }
}

/// Merges roles, each a node, an index, and whether the node is draining it.
fn by_node(roles: impl Iterator<Item = (u64, u8, bool)>) -> BTreeMap<u64, Indexes> {
    let mut nodes = BTreeMap::<_, Indexes>::new();
    for (node, index, is_draining) in roles {
        let indexes = nodes.entry(node).or_default();
        *(if is_draining { &mut indexes.draining } else { &mut indexes.active }) |= 1 << index;
    }
    nodes
}

/// The arguments with which a lane is opened or created.
pub(super) struct Opening<E, D> {
    pub stores: Stores<AnyStore<E, D>>,
    pub coordinator: Rc<dyn Coordinator>,
    pub config: LaneConfig,
}

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Provides the access to other nodes, and the geometry of all lanes. Without it, every node of a placement is this
    /// one, and lanes have the geometry of its devices.
    pub fn set_peer_pools(&self, pools: Rc<dyn PeerPools>) {
        self.inner.peer_pools.replace(Some(pools));
    }

    /// Sets the placement of lane `key`, for every later call that opens or creates it.
    ///
    /// # Panics
    /// If the lane has no replica, or more than [`LANE_REPLICAS_MAX`].
    pub fn declare(&self, key: LaneKey, placement: LanePlacement) {
        assert!(
            (1..=LANE_REPLICAS_MAX).contains(&placement.nodes.len()),
            "{} replicas",
            placement.nodes.len()
        );
        self.inner.placements.borrow_mut().insert(key, placement);
    }

    /// Reverts [`Self::declare`] for a lane that is closed.
    pub fn forget(&self, key: LaneKey) {
        self.inner.placements.borrow_mut().remove(&key);
    }

    /// Returns the space that an open lane occupies on each of its nodes, in bytes, as far as it is known.
    #[must_use]
    pub fn holder_bytes(&self, key: LaneKey) -> BTreeMap<u64, u64> {
        let mut bytes = BTreeMap::new();
        let Some((placement, lane)) = self.placement(key).ok().zip(self.lane(key)) else { return bytes };
        for (replica_index, store) in (0..placement.nodes.len() as u8).zip(lane.stores()) {
            let counts = match store {
                AnyStore::Span(store) => store.chunk_counts(lane_of(key)),
                store => vec![store.chunk_count(lane_of(key))],
            };
            let (active, draining) = placement.nodes_of(replica_index);
            for (node, count) in active.into_iter().chain(draining).zip(counts) {
                *bytes.entry(node).or_default() += count as u64 * u64::from(store.info().chunk_bytes);
            }
        }
        bytes
    }

    pub(super) fn placement(&self, key: LaneKey) -> Result<LanePlacement, LaneError> {
        let placement = self.inner.placements.borrow().get(&key).cloned();
        placement.ok_or_else(|| LaneError::Unavailable("the group is not open on this node".into()))
    }

    /// Connects to the stores of a declared lane, and derives its configuration from their places.
    pub(super) async fn prepare(&self, key: LaneKey) -> Result<Opening<E, D>, LaneError> {
        let (placement, lane) = (self.placement(key)?, lane_of(key));
        let mut by_holder = BTreeMap::new();
        for (node, indexes) in placement.replica_indexes() {
            let held = (0..placement.nodes.len() as u8).filter(|index| indexes.held() >> index & 1 == 1);
            let stores = self.stores_on(node, lane, indexes, held).await;
            by_holder.extend(stores.into_iter().map(|(index, store)| ((node, index), store)));
        }
        let mut config = self.inner.config;
        config.defers_loading &= !self.inner.failed_loads.borrow().contains(&key);
        if (0..).zip(&placement.nodes).any(|(index, node)| !by_holder[&(*node, index)].is_local()) {
            config = config.across_nodes();
            config.log.needed_store_timeout = (placement.min_replicas > 1).then_some(NEEDED_STORE_TIMEOUT);
        }
        config.log.min_replicas = placement.min_replicas.min(LANE_REPLICAS_MAX) as u8;
        let store = |index| {
            let stores = |nodes: Vec<u64>| -> Vec<_> {
                nodes.into_iter().map(|node| by_holder[&(node, index)].clone()).collect()
            };
            let (active, draining) = placement.nodes_of(index);
            match (stores(active), stores(draining)) {
                (mut active, draining) if active.len() + draining.len() == 1 => active.remove(0),
                (active, draining) => {
                    AnyStore::Span(SpanStore::new(self.inner.env.clone(), active, draining))
                }
            }
        };
        let (replicas, mut shards) = ((0..placement.nodes.len() as u8).map(store).collect(), Vec::new());
        let shard_indexes = placement.shard_indexes();
        let with_home = shard_indexes.values().fold(0, |mask, indexes| mask | indexes.active);
        for (node, indexes) in shard_indexes {
            // The stripes of a wider code rely on the shards without a successor until they have been converted.
            let apart = Indexes { active: indexes.active | indexes.draining & !with_home, ..indexes };
            let (_, store) = self.stores_on(node, lane.shards(), apart, 0..1).await.remove(0);
            shards.push(ShardStore { store, indexes, has_replica: placement.nodes.contains(&node) });
        }
        let stores = Stores { replicas, shards, connect_spare: Some(self.spare_connector(lane)) };
        Ok(Opening { stores, coordinator: placement.coordinator, config })
    }

    /// Returns the way of `lane` to its spares. It does not keep the set alive, which owns the lane.
    fn spare_connector(&self, lane: LaneId) -> ConnectSpare<AnyStore<E, D>> {
        let inner = Rc::downgrade(&self.inner);
        Rc::new(move |Spare { replica_index, nodes, .. }| {
            let lanes = inner.upgrade().map(|inner| Self { inner });
            Box::pin(async move {
                let (lanes, indexes) = (lanes?, Indexes { active: 1 << replica_index, draining: 0 });
                let mut stores = Vec::new();
                for node in nodes {
                    stores.push(
                        lanes.stores_on(node, lane, indexes, [replica_index].into_iter()).await.pop()?.1,
                    );
                }
                match stores.len() {
                    0 | 1 => stores.pop(),
                    _ => Some(AnyStore::Span(SpanStore::new(lanes.inner.env.clone(), stores, Vec::new()))),
                }
            })
        })
    }

    /// Returns the stores `wanted` of `lane` on `node`, which holds `indexes`. Each comes with its replica index.
    async fn stores_on(
        &self,
        node: u64,
        lane: LaneId,
        indexes: Indexes,
        wanted: impl Iterator<Item = u8> + Clone,
    ) -> Vec<(u8, AnyStore<E, D>)> {
        let pools = self.inner.peer_pools.borrow().clone();
        let peer = |index| Some((index, pools.as_ref()?.store(node, lane, index, indexes)?.into()));
        if let Some(peers) = wanted.clone().map(peer).collect() {
            return peers;
        }
        let local =
            self.inner.pool.register_lane(lane, indexes, pools.map(|pools| pools.chunk_bytes())).await;
        wanted.map(|index| (index, local[usize::from(index)].clone())).collect()
    }
}
