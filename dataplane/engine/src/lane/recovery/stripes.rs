//! The stripes' part in the recovery of a lane.

use ashlar_env::Env;

use crate::chunks::{Chunks, Inventory};
use crate::ids::SegmentId;
use crate::lane::LaneError;
use crate::lane::recovery::recoverer::Recoverer;

impl<E: Env, C: Chunks> Recoverer<E, C> {
    /// Fails if live data cannot be decoded, but may be once other stores or devices are available.
    pub(super) async fn check_stripes_reachable(&self) -> Result<(), LaneError> {
        let segments = &self.base.segments;
        let is_needed =
            |id: &SegmentId| segments.is_undecodable(*id) && !self.base.state().table().is_empty(*id);
        let unreachable =
            segments.stripes().select(|stripe| stripe.sources().iter().any(is_needed).then_some(()));
        match unreachable.await.len() {
            count if count == 0 || segments.shard_inventory() != Inventory::Partial => Ok(()),
            count => {
                Err(LaneError::Unavailable(format!("too few shards of {count} of its stripes are reachable")))
            }
        }
    }

    /// Returns true if a stripe has no live data. The previous owner may have deleted some of its shards, so a
    /// checkpoint should free it before it is rebuilt.
    pub(super) async fn has_dead_stripe(&self) -> bool {
        let is_empty = |source: &SegmentId| self.base.state().table().is_empty(*source);
        let dead =
            self.base.segments.stripes().select(|stripe| stripe.sources().iter().all(is_empty).then_some(()));
        !dead.await.is_empty()
    }
}
