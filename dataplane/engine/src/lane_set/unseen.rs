//! Reads a node that a takeover has not seen, whether or not the lane is open, and whether or not it still uses that node.

use std::rc::Rc;

use ashlar_env::{Disk, Env};

use super::LaneSet;
use crate::chunks::StoreNumbers;
use crate::encryption::{LaneCipher, XtsKey};
use crate::ids::LaneId;
use crate::log::recover::{Comparison, compare_with_cut};
use crate::protocol::BoxedFuture;
use crate::remote::AnyStore;
use crate::segment::Cut;

/// The chunks of one store on one node, and the cut with which to compare them.
pub struct UnseenReplica {
    /// The lane.
    pub lane: LaneId,
    /// The key of an encrypted lane.
    pub key: Option<XtsKey>,
    /// The node.
    pub node: u64,
    /// The number of the store that the node had at the time of the cut.
    pub store_number: u8,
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
        let UnseenReplica { lane, key, node, store_number, cut } = replica;
        let cipher = LaneCipher::of(&self.inner.env, lane, key).ok()?;
        let pools = self.inner.peer_pools.borrow().clone()?;
        let store_numbers = StoreNumbers { active: 1_u64.checked_shl(store_number.into())?, retained: 0 };
        // The lane may not be open, or may no longer have that store.
        let store: AnyStore<E, D> = match pools.store(node, lane, store_number, store_numbers) {
            Some(store) => store.into(),
            None => self.inner.pool.store(lane, store_number, store_numbers, Some(pools.chunk_bytes())).await,
        };
        Some(compare_with_cut(&store, lane, &cipher, cut).await)
    }
}
