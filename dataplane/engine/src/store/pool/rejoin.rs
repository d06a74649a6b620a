//! A device returns while lanes that have chunks on it are open.
//!
//! Those lanes continued without the device, so some of its chunks are obsolete. Recovery would sort them
//! out, but an open lane must not be interrupted. The obsolete chunks are therefore deleted before the device
//! rejoins the pool. The others stay as they are: recovery validates them, and until then the rebuild
//! replaces them one by one.

use std::collections::BTreeSet;

use ashlar_env::{Disk, Env};

use super::Pool;
use crate::chunks::{ChunkStat, Chunks, StoreError};
use crate::ids::{ChunkId, LaneKey};
use crate::store::ChunkStore;

impl<E: Env, D: Disk> Pool<E, D> {
    /// Deletes the obsolete chunks of the `open` lanes from `store`, which is about to rejoin the pool.
    /// Skips shared lanes, whose chunks only their owner can judge.
    ///
    /// No lane in `open` may have unreachable data ([`crate::lane::Lane::has_unreachable_data`]), because
    /// the pool's chunks are taken as the complete list of its segments.
    ///
    /// # Errors
    /// The store's error. The call can be repeated.
    pub async fn delete_obsolete(
        &self,
        store: &ChunkStore<E, D>,
        open: &BTreeSet<LaneKey>,
    ) -> Result<(), StoreError> {
        for stat in store.list(None) {
            let key = stat.id.lane.key;
            if open.contains(&key) && !self.is_shared(key) && self.is_obsolete(&stat) {
                store.evict(stat.id).await?;
            }
        }
        Ok(())
    }

    /// Returns true if the chunk missed appends, if its segment was deleted, or if it has been replaced.
    fn is_obsolete(&self, stat: &ChunkStat) -> bool {
        let locations = self.inner.locations.borrow();
        let segment = ChunkId { replica_index: 0, ..stat.id }..=ChunkId { replica_index: u8::MAX, ..stat.id };
        let present: Vec<_> = locations.range(segment).map(|(id, _)| id.position()).collect();
        stat.sealed.is_none() || present.is_empty() || present.contains(&stat.id.position())
    }
}
