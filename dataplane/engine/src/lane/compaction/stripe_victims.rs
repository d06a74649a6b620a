//! Compaction by stripe.
//!
//! A stripe is freed only with its last segment, so its segments are scored and chosen together. Their live
//! data is relocated to replicated segments, and encoded again later. A conversion does the same to every
//! stripe whose code is not the lane's.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::{GRANULE_BYTES, SegmentId};
use crate::lane::compaction::victims::VictimSelector;
use crate::lane::state::LaneState;
use crate::store::{compaction_slots, reserve_slots};
use crate::stripe::Stripe;

impl<E: Env, C: Chunks> VictimSelector<E, C> {
    /// Returns the average live granules of the k data shards of `stripe`, or `None` if it should not be compacted
    /// now.
    pub(super) fn live_per_victim(&self, state: &LaneState, stripe: &Stripe<C::Chunk>) -> Option<i64> {
        // Data that stays replicated would only bring the time closer at which stripes must omit shards.
        let fills_replicas = |live: &i64| {
            live * (stripe.record().code.data() * GRANULE_BYTES) as i64
                > i64::from(self.base.segments.segment_bytes())
                && self.encoder.code().is_some()
                && self.encoder.writable_shards().is_none()
                && self.space.is_replica_store_fullest()
        };
        self.live_per_source(state, stripe).filter(|live| !fills_replicas(live))
    }

    /// Returns the average live granules of the k data shards of `stripe`, or `None` if compaction cannot free it.
    pub(super) fn live_per_source(&self, state: &LaneState, stripe: &Stripe<C::Chunk>) -> Option<i64> {
        let live: i64 = stripe.sources().iter().map(|source| state.table().live_in(*source).max(0)).sum();
        // Until it is encoded again, the live data takes more slots on each replica's store than the stripe did.
        let gains_space = live * GRANULE_BYTES as i64 <= i64::from(self.base.segments.segment_bytes())
            || self.encoder.available_shards().is_some() && self.can_relocate(live)
            || !self.space.is_low_on_space();
        (gains_space && self.encoder.can_dissolve(stripe)).then(|| live / stripe.record().code.data() as i64)
    }

    /// Returns true if `live` granules fit in the free slots and in compaction's share of the GC reserve. A stripe
    /// frees nothing until its last segment has moved.
    fn can_relocate(&self, live: i64) -> bool {
        // A lane that is not freeing gets 3 slots less of the smallest reserve.
        let share = compaction_slots(reserve_slots(self.base.segments.slots())) - 3;
        live as u64 * GRANULE_BYTES as u64
            <= self.space.free_bytes() + u64::from(share) * u64::from(self.base.segments.segment_bytes())
    }

    /// Returns a prefix of `victims` with the other segments of their stripes, until that has `count`
    /// segments.
    pub(super) fn with_whole_stripes(
        &self,
        victims: impl IntoIterator<Item = SegmentId>,
        count: usize,
    ) -> Vec<SegmentId> {
        let state = self.base.state();
        let mut victims = victims.into_iter();
        let mut chosen = Vec::new();
        while chosen.len() < count
            && let Some(victim) = victims.next()
        {
            match self.base.segments.stripes().of(victim) {
                _ if chosen.contains(&victim) => {}
                Some((stripe, _)) => {
                    chosen.extend(stripe.sources().iter().filter(|id| state.table().has_chunks(**id)))
                }
                None => chosen.push(victim),
            }
        }
        chosen
    }
}
