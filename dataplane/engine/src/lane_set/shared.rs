//! Shared lanes: each replica index is stored in the pool of one node, or [spans](crate::span) several.
//!
//! The owner never discards such a lane, because that would need all nodes. Each node deletes its own chunks
//! once the deletion is committed ([`Pool::discard_shared`](crate::store::pool::Pool::discard_shared)).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Disk, Env};

use super::{LANE_REPLICAS_MAX, LaneSet, PoolLane, lane_of};
use crate::chunks::{ChunkStat, Chunks, StoreError};
use crate::ids::LaneKey;
use crate::lane::{Lane, LaneConfig, LaneError, Recovery, Stores};
use crate::log::Coordinator;
use crate::remote::{AnyStore, PeerPools, UnblockDrain};
use crate::span::SpanStore;
use crate::stripe::{ShardRole, ShardStore};

/// The time for which a lane waits for a store that it needs, before it asks for a stand-in. A node that has died
/// loses its lease sooner, and a stand-in for one that is merely slow costs a copy of the replica.
const STAND_IN_TIMEOUT: Duration = Duration::from_secs(2);

/// The stores and the coordinator of a shared lane.
#[derive(Clone)]
pub struct SharedLane {
    /// The primary node of each replica index. The local node need not be among them.
    pub nodes: Vec<u64>,
    /// The further members of the replica indexes.
    pub members: Vec<SharedMember>,
    /// The nodes that store its shards.
    pub shards: Vec<ShardNode>,
    /// The number of replicas below which writes wait.
    pub min_replicas: usize,
    /// The coordinator of this opening of the lane. It must issue epochs.
    pub coordinator: Rc<dyn Coordinator>,
}

/// A node that holds chunks of a replica index besides its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedMember {
    /// The node.
    pub node: u64,
    /// The replica index.
    pub replica_index: u8,
    /// True if its chunks are to be rebuilt on the other members; false if it takes new chunks too.
    pub is_draining: bool,
}

/// A node that stores shards of a lane. It may store a replica too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardNode {
    /// The node.
    pub node: u64,
    /// The shards that belong on it.
    pub role: ShardRole,
}

impl SharedLane {
    /// Returns the active nodes of a replica index, the primary first, and its draining nodes.
    fn nodes_of(&self, replica_index: u8) -> (Vec<u64>, Vec<u64>) {
        let nodes = |is_draining| {
            let members = self.members.iter();
            members
                .filter(move |it| it.replica_index == replica_index && it.is_draining == is_draining)
                .map(|it| it.node)
        };
        let primary = self.nodes[usize::from(replica_index)];
        ([primary].into_iter().chain(nodes(false)).collect(), nodes(true).collect())
    }
}

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Provides the access to other nodes, which shared lanes require.
    pub fn set_peer_pools(&self, pools: Rc<dyn PeerPools>) {
        self.inner.peer_pools.replace(Some(pools));
    }

    /// Declares lane `key` shared, for every later call that opens or creates it. Those calls ignore their
    /// replica count.
    ///
    /// # Panics
    /// If the lane has no node, or more than [`LANE_REPLICAS_MAX`].
    pub fn share(&self, key: LaneKey, lane: SharedLane) {
        assert!((1..=LANE_REPLICAS_MAX).contains(&lane.nodes.len()), "{} replicas", lane.nodes.len());
        self.inner.shared.borrow_mut().insert(key, lane);
    }

    /// Reverts [`Self::share`] for a lane that is closed.
    pub fn unshare(&self, key: LaneKey) {
        self.inner.shared.borrow_mut().remove(&key);
    }

    /// Returns true if lane `key` is declared shared.
    #[must_use]
    pub fn is_shared(&self, key: LaneKey) -> bool {
        self.inner.shared.borrow().contains_key(&key)
    }

    /// Returns the space that an open shared lane occupies on each of its nodes, in bytes, as far as it is
    /// known.
    #[must_use]
    pub fn member_bytes(&self, key: LaneKey) -> BTreeMap<u64, u64> {
        let mut bytes = BTreeMap::new();
        let Some((shared, lane)) = self.shared(key).zip(self.lane(key)) else { return bytes };
        for (replica_index, store) in (0..shared.nodes.len() as u8).zip(lane.stores()) {
            let counts = match store {
                AnyStore::Span(store) => store.chunk_counts(key),
                store => vec![store.list(Some(key)).len()],
            };
            let (active, draining) = shared.nodes_of(replica_index);
            let sizes = counts.into_iter().map(|count| count as u64 * u64::from(store.info().chunk_bytes));
            bytes.extend(active.into_iter().chain(draining).zip(sizes));
        }
        bytes
    }

    /// Checkpoints and closes a lane, if it is open.
    ///
    /// # Errors
    /// The checkpoint's error. The lane is closed nevertheless, and no acknowledged write is lost.
    pub async fn close_lane(&self, key: LaneKey) -> Result<(), LaneError> {
        let Some(lane) = self.remove(key).await else { return Ok(()) };
        lane.close().await
    }

    pub(super) fn shared(&self, key: LaneKey) -> Option<SharedLane> {
        self.inner.shared.borrow().get(&key).cloned()
    }

    pub(super) async fn open_shared(&self, key: LaneKey, shared: SharedLane) -> Result<Recovery, LaneError> {
        let (env, config) = (self.inner.env.clone(), self.config_of(&shared));
        let stores = self.shared_stores(key, &shared).await?;
        let (lane, recovery) = Lane::open_with(env, stores, lane_of(key), shared.coordinator, config).await?;
        self.insert(key, &lane);
        Ok(recovery)
    }

    /// Creates a shared lane, or opens what an interrupted creation has left.
    pub(super) async fn create_shared(
        &self,
        key: LaneKey,
        shared: SharedLane,
    ) -> Result<PoolLane<E, D>, LaneError> {
        let (env, config) = (self.inner.env.clone(), self.config_of(&shared));
        let stores = self.shared_stores(key, &shared).await?;
        let lane = match Lane::open_or_create(env, stores, lane_of(key), shared.coordinator, config).await {
            // Here the stores are nodes, and one may be missing only until it has reconnected.
            Err(LaneError::Store(StoreError::NoDevice)) => {
                return Err(LaneError::Unavailable("too few replicas are reachable".into()));
            }
            lane => lane?,
        };
        self.insert(key, &lane);
        Ok(lane)
    }

    fn config_of(&self, shared: &SharedLane) -> LaneConfig {
        let mut config = self.inner.config.shared();
        config.log.min_replicas = shared.min_replicas.min(LANE_REPLICAS_MAX) as u8;
        config.log.stand_in_timeout = (shared.min_replicas > 1).then_some(STAND_IN_TIMEOUT);
        config
    }

    async fn shared_stores(
        &self,
        key: LaneKey,
        shared: &SharedLane,
    ) -> Result<Stores<AnyStore<E, D>>, LaneError> {
        let pools = self.inner.peer_pools.borrow().clone();
        let pools = pools.ok_or_else(|| LaneError::Unavailable("other nodes are not accessible".into()))?;
        let local =
            self.inner.pool.register_shared(lane_of(key), shared.nodes.len(), pools.chunk_bytes()).await;
        let inner = Rc::downgrade(&self.inner);
        let unblock: UnblockDrain = Rc::new(move |chunks: &[ChunkStat]| {
            let Some(inner) = inner.upgrade() else { return };
            let Some(lane) = inner.lanes.borrow().get(&key).cloned() else { return };
            lane.unblock_drain(chunks);
        });
        let store = |(replica_index, local): (u8, AnyStore<E, D>)| {
            let member = |node| {
                let peer = pools.store(node, lane_of(key), replica_index, Rc::clone(&unblock));
                peer.map_or_else(|| local.clone(), AnyStore::Peer)
            };
            let (active, draining) = shared.nodes_of(replica_index);
            if active.len() + draining.len() == 1 {
                return member(active[0]);
            }
            let stores = |nodes: Vec<u64>| nodes.into_iter().map(member).collect();
            AnyStore::Span(SpanStore::new(self.inner.env.clone(), stores(active), stores(draining)))
        };
        let (replicas, mut shards) = ((0..).zip(local).map(store).collect(), Vec::new());
        for &ShardNode { node, role } in &shared.shards {
            let lane = lane_of(key).shards();
            let store = match pools.store(node, lane, 0, Rc::clone(&unblock)) {
                Some(peer) => AnyStore::Peer(peer),
                None => self.inner.pool.register_shared(lane, 1, pools.chunk_bytes()).await.swap_remove(0),
            };
            shards.push(ShardStore { store, role, has_replica: shared.nodes.contains(&node) });
        }
        Ok(Stores { replicas, shards })
    }
}
