//! The placement of a lane: the nodes of its stores. A node may have any number of stores, whose
//! chunks its pool puts on distinct devices.
//!
//! The owner never discards a lane, because that would need all nodes. Each node deletes its own chunks once the
//! deletion is committed ([`Pool::discard`](crate::store::pool::Pool::discard)).

use std::rc::Rc;

use ashlar_env::{Disk, Env};

use super::{LaneSet, lane_of};
use crate::chunks::StoreNumbers;
use crate::ids::{LaneId, LaneKey, REPLICAS_MAX, StoreSet};
use crate::lane::{LaneConfig, LaneError, Stores};
use crate::layout::{Layout, StoreKind, StoreRecord};
use crate::log::Coordinator;
use crate::remote::{AnyStore, PeerPools, UnionStore};
use crate::segment::Connect;

/// The stores and the coordinator of a lane.
#[derive(Clone)]
pub struct LanePlacement {
    /// Its stores. The local node need not have one. The coordinator may have a later layout.
    pub layout: Layout,
    /// The coordinator of this opening of the lane.
    pub coordinator: Rc<dyn Coordinator>,
}

impl LanePlacement {
    /// Returns the placement of all `replicas` in the pool of a lane set that has no peers.
    #[must_use]
    pub fn in_one_pool(replicas: usize, coordinator: Rc<dyn Coordinator>) -> Self {
        Self { layout: Layout::on_nodes(vec![0; replicas]), coordinator }
    }

    /// Like [`Self::in_one_pool`], for stores with these numbers. The lowest [`REPLICAS_MAX`] of `stores` are the copyset of the
    /// replicas, and all `shard_stores` are that of the stripes.
    #[must_use]
    pub fn on_stores(stores: StoreSet, shard_stores: StoreSet, coordinator: Rc<dyn Coordinator>) -> Self {
        let records = |stores: StoreSet| stores.iter().map(|number| StoreRecord::new(number, 0)).collect();
        let layout = Layout {
            stores: records(stores),
            copysets: vec![stores.iter().take(REPLICAS_MAX).collect()],
            shard_stores: records(shard_stores),
            shard_copysets: Vec::from_iter((!shard_stores.is_empty()).then_some(shard_stores)),
            ..Layout::on_nodes([0])
        };
        Self { layout, coordinator }
    }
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

    /// Connects to the stores of a declared lane.
    pub(super) async fn prepare(&self, key: LaneKey) -> Result<Opening<E, D>, LaneError> {
        let (LanePlacement { layout, coordinator }, lane) = (self.placement(key)?, lane_of(key));
        let mut replicas = Vec::new();
        let mut shards = Vec::new();
        for (kind, stores) in [(StoreKind::Replicas, &mut replicas), (StoreKind::Shards, &mut shards)] {
            for record in layout.stores_of(kind) {
                stores.push(self.connect(lane, &layout, kind, record).await);
            }
        }
        let mut config = self.inner.config;
        config.defers_loading &= !self.inner.failed_loads.borrow().contains(&key);
        config.log.follows_layout = true;
        let stores = Stores { layout, replicas, shards, connect: Some(self.connector(lane)) };
        Ok(Opening { stores, coordinator, config })
    }

    /// Returns the way of `lane` to the stores of its later layouts. It does not keep the set alive, which owns the lane.
    fn connector(&self, lane: LaneId) -> Connect<AnyStore<E, D>> {
        let inner = Rc::downgrade(&self.inner);
        Rc::new(move |layout, kind, record| {
            let lanes = inner.upgrade().map(|inner| Self { inner });
            let layout = layout.clone();
            let record = record.clone();
            Box::pin(async move { Some(lanes?.connect(lane, &layout, kind, &record).await) })
        })
    }

    /// Returns the store of `lane` that has `record` among the stores of one `kind` in `layout`.
    async fn connect(
        &self,
        lane: LaneId,
        layout: &Layout,
        kind: StoreKind,
        record: &StoreRecord,
    ) -> AnyStore<E, D> {
        let mut parts = Vec::new();
        for (&node, store_numbers) in record.nodes.iter().zip(layout.store_numbers_of(kind, record)) {
            parts.push(self.store_on(node, kind.lane_id(lane), record.number, store_numbers).await);
        }
        if parts.len() == 1 { parts.remove(0) } else { AnyStore::Union(UnionStore::new(parts)) }
    }

    /// Returns the store `store_number` of `lane` in the pool of `node`, which holds `store_numbers`.
    async fn store_on(
        &self,
        node: u64,
        lane: LaneId,
        store_number: u8,
        store_numbers: StoreNumbers,
    ) -> AnyStore<E, D> {
        let pools = self.inner.peer_pools.borrow().clone();
        match pools.as_ref().and_then(|pools| pools.store(node, lane, store_number, store_numbers)) {
            Some(peer) => peer.into(),
            None => {
                self.inner
                    .pool
                    .store(lane, store_number, store_numbers, pools.map(|it| it.chunk_bytes()))
                    .await
            }
        }
    }
}
