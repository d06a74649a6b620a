//! Compaction by stripe.
//!
//! A stripe is freed only with its last member, so its members are scored and chosen together. Their live data is
//! relocated to replicated segments, and encoded again later. A conversion does the same to every stripe whose code
//! is not the lane's.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::{GRANULE_BYTES, SegmentId};
use crate::lane::Inner;
use crate::lane::state::LaneState;
use crate::store::compaction_slots;
use crate::store::reserve_slots;
use crate::stripe::Stripe;

/// A conversion pauses while less than the slots of a replica's store divided by this are free.
const CONVERSION_FREE_DIVISOR: u32 = 16;

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns the average live granules of the k data shards of `stripe`, or `None` if it should not be compacted
    /// now.
    pub(crate) fn live_per_victim(&self, state: &LaneState, stripe: &Stripe<C::Chunk>) -> Option<i64> {
        // Data that stays replicated would only bring the time closer at which stripes must omit shards.
        let fills_replicas = |live: &i64| {
            live * (stripe.record().code.data() * GRANULE_BYTES) as i64
                > i64::from(self.segments.segment_bytes())
                && self.encoder.code().is_some()
                && self.writable_shards().is_none()
                && self.is_replica_store_fullest()
        };
        self.live_per_member(state, stripe).filter(|live| !fills_replicas(live))
    }

    /// Returns the average live granules of the k data shards of `stripe`, or `None` if compaction cannot free it.
    fn live_per_member(&self, state: &LaneState, stripe: &Stripe<C::Chunk>) -> Option<i64> {
        let live: i64 = stripe.members().iter().map(|member| state.table.live_in(*member).max(0)).sum();
        // Until it is encoded again, the live data takes more slots on each replica's store than the stripe did.
        let gains_space = live * GRANULE_BYTES as i64 <= i64::from(self.segments.segment_bytes())
            || self.available_shards().is_some() && self.can_relocate(live)
            || !self.is_low_on_space();
        (gains_space && self.can_dissolve(stripe)).then(|| live / stripe.record().code.data() as i64)
    }

    /// Returns true if `live` granules fit in the free slots and in compaction's share of the GC reserve. A stripe
    /// frees nothing until its last member has moved.
    fn can_relocate(&self, live: i64) -> bool {
        // Two slots remain for the log.
        let share = compaction_slots(reserve_slots(self.segments.slots())) - 2;
        live as u64 * GRANULE_BYTES as u64
            <= self.free_bytes() + u64::from(share) * u64::from(self.segments.segment_bytes())
    }

    fn can_dissolve(&self, stripe: &Stripe<C::Chunk>) -> bool {
        stripe.is_decodable()
            && !stripe.members().iter().any(|member| self.compactor.is_excluded(*member, &self.segments))
    }

    /// Returns a prefix of `victims` with the other members of their stripes, until that has `count` segments.
    pub(crate) fn with_whole_stripes(
        &self,
        victims: impl IntoIterator<Item = SegmentId>,
        count: usize,
    ) -> Vec<SegmentId> {
        let (state, mut victims, mut chosen) = (self.state(), victims.into_iter(), Vec::new());
        while chosen.len() < count
            && let Some(victim) = victims.next()
        {
            match self.segments.stripes().of(victim) {
                _ if chosen.contains(&victim) => {}
                Some((stripe, _)) => {
                    chosen.extend(stripe.members().iter().filter(|id| state.table.has_chunks(**id)))
                }
                None => chosen.push(victim),
            }
        }
        chosen
    }

    /// Returns the members of the stripes that await conversion, except those that cannot be compacted.
    pub(crate) fn outdated_victims(&self) -> Vec<SegmentId> {
        let mut stripes = self.segments.stripes().all();
        stripes.retain(|stripe| self.encoder.is_outdated(stripe.record().code) && self.can_dissolve(stripe));
        stripes.iter().flat_map(|stripe| stripe.members().to_vec()).collect()
    }

    pub(crate) fn outdated_members(&self) -> usize {
        self.outdated_victims().len()
    }

    /// Returns true if the replicas' stores can take the data of one more stripe without becoming short of space.
    pub(crate) fn has_room_to_convert(&self) -> bool {
        let widest =
            self.segments.stripes().all().iter().map(|it| it.members().len() as u32).max().unwrap_or(0);
        self.segments.infos().all(|info| info.free > widest + info.slots / CONVERSION_FREE_DIVISOR)
    }

    /// Returns by how many stripes, and by how many shards, compaction can shrink the lane.
    pub(crate) fn reclaimable_stripes(&self) -> (u64, u64) {
        let state = self.state();
        let capacity = i64::from(self.segments.segment_bytes()) / GRANULE_BYTES as i64;
        let (mut stripes, mut shards) = (0, 0);
        for stripe in self.segments.stripes().all() {
            let live = self.live_per_member(&state, &stripe);
            let garbage =
                live.and_then(|live| self.size_as_victim(live, None)).map_or(0, |size| capacity - size);
            stripes += garbage;
            shards += garbage * stripe.record().code.shards() as i64;
        }
        ((stripes / capacity) as u64, (shards / capacity) as u64)
    }
}
