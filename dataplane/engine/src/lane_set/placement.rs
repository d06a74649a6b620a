//! The placement of a lane: the nodes of its stores and of its shards. A node may have any number of stores, whose
//! chunks its pool puts on distinct devices.
//!
//! The owner never discards a lane, because that would need all nodes. Each node deletes its own chunks once the
//! deletion is committed ([`Pool::discard`](crate::store::pool::Pool::discard)).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Disk, Env};

use super::{LaneSet, lane_of};
use crate::chunks::{Chunks, Ordinals};
use crate::ids::{LaneId, LaneKey, REPLICAS_MAX, StoreSet};
use crate::lane::{LaneConfig, LaneError, Stores};
use crate::layout::{Layout, StoreRecord};
use crate::log::Coordinator;
use crate::remote::{AnyStore, PeerPools, UnionStore};
use crate::segment::Connect;
use crate::stripe::{SHARDS_MAX, ShardStore};

/// The time for which a lane waits for a store that it needs, before it asks for a spare. A node that has died loses its
/// lease sooner, and a spare for one that is merely slow costs a copy of the segments that are written meanwhile.
const NEEDED_STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The stores and the coordinator of a lane.
#[derive(Clone)]
pub struct LanePlacement {
    /// The stores of its replicas. The local node need not have one. The coordinator may have a later layout.
    pub layout: Layout,
    /// The nodes that store its shards.
    pub shards: Vec<ShardNode>,
    /// The number of replicas below which writes wait.
    pub min_replicas: usize,
    /// The coordinator of this opening of the lane.
    pub coordinator: Rc<dyn Coordinator>,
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
        Self::on_stores(StoreSet::first(replicas), coordinator)
    }

    /// Like [`Self::in_one_pool`], for stores with these numbers. The lowest [`REPLICAS_MAX`] of them are the copyset.
    #[must_use]
    pub fn on_stores(stores: StoreSet, coordinator: Rc<dyn Coordinator>) -> Self {
        let shards = 0..if stores.len() > 1 { SHARDS_MAX as u8 } else { 0 };
        let shards = shards.map(|index| ShardNode { node: 0, role: ShardRole::Home(index) }).collect();
        let layout = Layout {
            version: 0,
            stores: stores.iter().map(|number| StoreRecord::new(number, 0)).collect(),
            copysets: vec![stores.iter().take(REPLICAS_MAX).collect()],
        };
        Self { layout, shards, min_replicas: 1, coordinator }
    }

    /// Returns the shard indexes of each node.
    fn shard_indexes(&self) -> BTreeMap<u64, Ordinals> {
        let mut nodes = BTreeMap::<_, Ordinals>::new();
        for shard in &self.shards {
            let ordinals = nodes.entry(shard.node).or_default();
            match shard.role {
                ShardRole::Home(index) => ordinals.active |= 1 << index,
                ShardRole::Draining(index) => ordinals.retained |= 1 << index,
            }
        }
        nodes
    }
}

/// Returns what the pool of `node` must know about the other stores of a lane there, for the requests of `store`.
fn ordinals_on(node: u64, layout: &Layout, store: &StoreRecord) -> Ordinals {
    let own = StoreSet::single(store.number);
    let held = layout.stores_where(|other| other.nodes.contains(&node)).with(own);
    let regular = layout.stores_where(|other| other.nodes.first() == Some(&node)).and(layout.regular());
    let active = if regular.includes(own) { regular } else { own };
    Ordinals { active: active.0, retained: held.without(active).0 }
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
    /// If the layout is not well formed.
    pub fn declare(&self, key: LaneKey, placement: LanePlacement) {
        placement.layout.assert_valid();
        self.inner.placements.borrow_mut().insert(key, placement);
    }

    /// Reverts [`Self::declare`] for a lane that is closed.
    pub fn forget(&self, key: LaneKey) {
        self.inner.placements.borrow_mut().remove(&key);
    }

    pub(super) fn placement(&self, key: LaneKey) -> Result<LanePlacement, LaneError> {
        let placement = self.inner.placements.borrow().get(&key).cloned();
        placement.ok_or_else(|| LaneError::Unavailable("the group is not open on this node".into()))
    }

    /// Connects to the stores of a declared lane, and derives its configuration from their places.
    pub(super) async fn prepare(&self, key: LaneKey) -> Result<Opening<E, D>, LaneError> {
        let (placement, lane) = (self.placement(key)?, lane_of(key));
        let mut replicas = Vec::new();
        for record in &placement.layout.stores {
            replicas.push(self.connect(lane, &placement.layout, record).await);
        }
        let mut config = self.inner.config;
        config.defers_loading &= !self.inner.failed_loads.borrow().contains(&key);
        if !replicas.iter().all(Chunks::is_local) {
            config = config.across_nodes();
            config.log.needed_store_timeout = (placement.min_replicas > 1).then_some(NEEDED_STORE_TIMEOUT);
        }
        config.log.min_replicas = placement.min_replicas.min(REPLICAS_MAX) as u8;
        let mut shards = Vec::new();
        let shard_indexes = placement.shard_indexes();
        let with_home = shard_indexes.values().fold(0, |mask, indexes| mask | indexes.active);
        for (node, indexes) in shard_indexes {
            // The stripes of a wider code rely on the shards without a successor until they have been converted.
            let apart = Ordinals { active: indexes.active | indexes.retained & !with_home, ..indexes };
            let store = self.store_on(node, lane.shards(), 0, apart).await;
            let replicas = placement.layout.stores_where(|it| it.nodes.contains(&node));
            shards.push(ShardStore {
                store,
                indexes,
                has_replica: !replicas.and(placement.layout.regular()).is_empty(),
            });
        }
        let stores =
            Stores { layout: placement.layout, replicas, shards, connect: Some(self.connector(lane)) };
        Ok(Opening { stores, coordinator: placement.coordinator, config })
    }

    /// Returns the way of `lane` to the stores of its later layouts. It does not keep the set alive, which owns the lane.
    fn connector(&self, lane: LaneId) -> Connect<AnyStore<E, D>> {
        let inner = Rc::downgrade(&self.inner);
        Rc::new(move |layout, record| {
            let (lanes, layout, record) =
                (inner.upgrade().map(|inner| Self { inner }), layout.clone(), record.clone());
            Box::pin(async move { Some(lanes?.connect(lane, &layout, &record).await) })
        })
    }

    /// Returns the store of `lane` that has `record` in `layout`.
    async fn connect(&self, lane: LaneId, layout: &Layout, record: &StoreRecord) -> AnyStore<E, D> {
        let mut parts = Vec::new();
        for &node in &record.nodes {
            parts.push(self.store_on(node, lane, record.number, ordinals_on(node, layout, record)).await);
        }
        if parts.len() == 1 { parts.remove(0) } else { AnyStore::Union(UnionStore::new(parts)) }
    }

    /// Returns the store `store_number` of `lane` in the pool of `node`, which holds `ordinals`.
    async fn store_on(
        &self,
        node: u64,
        lane: LaneId,
        store_number: u8,
        ordinals: Ordinals,
    ) -> AnyStore<E, D> {
        let pools = self.inner.peer_pools.borrow().clone();
        match pools.as_ref().and_then(|pools| pools.store(node, lane, store_number, ordinals)) {
            Some(peer) => peer.into(),
            None => {
                self.inner.pool.store(lane, store_number, ordinals, pools.map(|it| it.chunk_bytes())).await
            }
        }
    }
}
