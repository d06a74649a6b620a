//! The stripes' part in the recovery of a lane.

use ashlar_env::Env;

use crate::chunks::{Chunks, Inventory};
use crate::format::checkpoint::Checkpoint;
use crate::ids::SegmentId;
use crate::lane::{Inner, LaneError};

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Registers the stripes that `record` names. `inventory` is that of the replicas.
    pub(crate) fn load_stripes(&self, record: &Checkpoint, inventory: Inventory) -> Result<(), LaneError> {
        let stripes = self.segments.stripes();
        if !self.segments.is_shared() {
            stripes.reveal_stores(inventory);
        }
        // An interrupted encoding may have used a number after the checkpoint.
        self.segments.skip_to(stripes.last_number());
        for segment in &record.segments {
            let Some(member) = &segment.stripe else { continue };
            let length = member.stripe.length;
            let fits = segment.sealed.is_some_and(|len| len <= length)
                && length <= self.segments.segment_bytes()
                && length.is_multiple_of(self.segments.align_bytes());
            if !fits || !stripes.restore(segment.id, member) {
                return Err(LaneError::Corrupt(format!("segment {} has an invalid stripe", segment.id.0)));
            }
        }
        Ok(())
    }

    /// Fails if live data cannot be decoded, but may be once other stores or devices are available.
    pub(crate) fn check_stripes_reachable(&self) -> Result<(), LaneError> {
        let is_needed =
            |id: &SegmentId| self.segments.is_undecodable(*id) && !self.state().table.is_empty(*id);
        let stripes = self.segments.stripes().all();
        match stripes.iter().filter(|stripe| stripe.members().iter().any(is_needed)).count() {
            count if count == 0 || self.segments.shard_inventory() != Inventory::Partial => Ok(()),
            count => {
                Err(LaneError::Unavailable(format!("too few shards of {count} of its stripes are reachable")))
            }
        }
    }

    /// Returns true if a stripe has no live data. The previous owner may have deleted some of its shards, so a
    /// checkpoint should free it before it is rebuilt.
    pub(crate) fn has_dead_stripe(&self) -> bool {
        let state = self.state();
        let stripes = self.segments.stripes().all();
        stripes.iter().any(|stripe| stripe.members().iter().all(|member| state.table.is_empty(*member)))
    }
}
