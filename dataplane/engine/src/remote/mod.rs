//! Access to a pool on another reactor or on another node, through the chunk [`protocol`](crate::protocol).
//!
//! The reactor that has the [`Pool`](crate::store::Pool) runs a [`PoolServer`]. Any other reactor, of the same node or
//! of another, has a [`Link`] to it, and its lanes have a [`RemoteStore`] on that link for each of their stores. The two
//! cases differ only in the link's [`Transport`](crate::protocol::Transport). [`AnyStore`] is any store of a lane.

mod any;
mod link;
mod server;
mod store;
mod union;

use std::rc::Rc;

pub use any::{AnyChunk, AnyPool, AnyStore};
pub use link::Link;
pub use server::PoolServer;
pub use store::{RemoteChunk, RemoteStore};
pub use union::UnionStore;

use crate::chunks::StoreNumbers;
use crate::ids::LaneId;

/// A reactor's access to the pools of the other nodes.
pub trait PeerPools {
    /// Returns the chunk size of every lane, in bytes.
    fn chunk_bytes(&self) -> u32;

    /// Returns the link to the pool of `node`, or `None` if that is the local node.
    fn link(&self, node: u64) -> Option<Rc<Link>>;

    /// Returns the store `store_number` of `lane` on `node`, or `None` if that is the local node.
    /// `store_numbers` are all those of `lane` on that node.
    fn store(
        &self,
        node: u64,
        lane: LaneId,
        store_number: u8,
        store_numbers: StoreNumbers,
    ) -> Option<RemoteStore> {
        Some(RemoteStore::new(&self.link(node)?, lane, store_number, store_numbers, Some(self.chunk_bytes())))
    }
}
