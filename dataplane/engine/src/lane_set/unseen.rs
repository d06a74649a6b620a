//! Reads a node that a takeover has not seen, whether or not the lane is open, and whether or not it still uses that node.

use std::rc::Rc;

use ashlar_env::{Disk, Env};

use super::LaneSet;
use crate::chunks::Indexes;
use crate::encryption::{LaneCipher, XtsKey};
use crate::ids::LaneId;
use crate::log::recover::{Comparison, compare_with_cut};
use crate::protocol::BoxedFuture;
use crate::remote::AnyStore;
use crate::segment::Cut;

/// The chunks of one replica index on one node, and the cut with which to compare them.
pub struct UnseenReplica {
    /// The lane.
    pub lane: LaneId,
    /// The key of an encrypted lane.
    pub key: Option<XtsKey>,
    /// The node.
    pub node: u64,
    /// The replica index that the node had at the time of the cut.
    pub replica_index: u8,
    /// The cut.
    pub cut: Cut,
}

/// Compares an [`UnseenReplica`] with its cut.
pub type UnseenReader = Rc<dyn Fn(UnseenReplica) -> BoxedFuture<Comparison>>;

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Returns a reader for the coordinators of this set's lanes. It does not keep the set alive, which owns them.
    #[must_use]
    pub fn unseen_reader(&self) -> UnseenReader {
        let inner = Rc::downgrade(&self.inner);
        Rc::new(move |replica| {
            let lanes = inner.upgrade().map(|inner| Self { inner });
            Box::pin(async move {
                let Some(lanes) = lanes else { return Comparison::Unreachable };
                lanes.compare(replica).await.unwrap_or(Comparison::Unreachable)
            })
        })
    }

    async fn compare(&self, replica: UnseenReplica) -> Option<Comparison> {
        let UnseenReplica { lane, key, node, replica_index, cut } = replica;
        let cipher = LaneCipher::of(&self.inner.env, lane, key).ok()?;
        let pools = self.inner.peer_pools.borrow().clone()?;
        let indexes = Indexes { active: 1_u32.checked_shl(replica_index.into())?, draining: 0 };
        // The lane's own store of that index hides a chunk of this node behind another holder's copy.
        let store: AnyStore<E, D> = match pools.store(node, lane, replica_index, indexes) {
            Some(store) => store.into(),
            None => self.inner.pool.register_lane(lane, indexes, Some(pools.chunk_bytes())).await.pop()?,
        };
        Some(compare_with_cut(&store, lane, &cipher, cut).await)
    }
}
