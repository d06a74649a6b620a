//! The order of the repairs that use a node, whichever nodes own their lanes.
//!
//! A lane announces the rank of its copies to the nodes that it copies from and to, and repeats that while it copies. Suppose
//! that owner A restores the last replica of a segment onto node C, while owner B moves a healthy group off C. C answers B's
//! next announcement with a refusal, and B starts no copy from C until A's announcements have ended. Nothing waits here, and
//! no safety rule depends on it.

use std::cell::RefCell;

use ashlar_env::Instant;

use crate::chunks::{ANNOUNCEMENT_LIFETIME, RepairRank};
use crate::ids::{LaneId, REPLICAS_MAX};

/// For each rank: the lane that has announced it last, and the time at which that announcement expires.
#[derive(Default)]
pub(super) struct AnnouncedRepairs(RefCell<[Option<(LaneId, Instant)>; REPLICAS_MAX + 1]>);

impl AnnouncedRepairs {
    /// Implements [`Chunks::announce_repair`](crate::chunks::Chunks::announce_repair).
    pub fn announce(&self, lane: LaneId, rank: RepairRank, now: Instant) -> bool {
        let mut by_rank = self.0.borrow_mut();
        let rank = usize::from(rank.get());
        by_rank[rank] = Some((lane, now.plus(ANNOUNCEMENT_LIFETIME)));
        // A lane announces a higher rank only when it is done with the lower ones.
        by_rank[..rank].iter().flatten().all(|(other, expiry)| *other == lane || *expiry <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::LaneKey;

    #[test]
    fn only_a_lower_rank_of_another_lane_holds_a_repair_back_and_only_for_a_while() {
        let repairs = AnnouncedRepairs::default();
        let announce = |key, rank, now| {
            repairs.announce(LaneId { key: LaneKey(key), index: 0 }, RepairRank::of(rank), now)
        };
        let (start, expiry) = (Instant(0), Instant(0).plus(ANNOUNCEMENT_LIFETIME));
        assert!(announce(1, 2, start) && announce(2, 2, start) && announce(2, 1, start));
        assert!(!announce(1, 2, start) && !announce(3, 9, start));
        assert!(announce(1, 2, expiry) && announce(1, 9, expiry) && !announce(3, 9, expiry));
    }
}
