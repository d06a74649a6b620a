//! A token bucket: a rate per second plus a burst.
//!
//! The state is the total number of tokens taken since creation, raised to at least the number earned. The
//! fill level follows from the difference. Both are integers computed from the epoch, so there is no drift.
//! The total is one atomic, so reactors share a bucket without a lock.
//!
//! Taking tokens returns the time at which the request may start, and orders it before all later requests. A
//! request larger than the burst starts when the bucket is full and leaves it in debt.
//!
//! In any interval t, at most rate * t + burst is admitted, to within one operation or sector (a full bucket
//! may hold a fraction of one). Only a request larger than the burst exceeds this bound, and only once.

use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::Instant;

/// The granularity of byte accounting. No transfer is smaller.
pub(super) const SECTOR_BYTES: u64 = 512;
const NANOS: u128 = 1_000_000_000;

/// The unit that a bucket counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Operations.
    Ios,
    /// Bytes, in whole sectors of 512.
    Bytes,
}

impl Unit {
    /// Returns the number of units per token (granule).
    fn granule(self) -> u64 {
        match self {
            Self::Ios => 1,
            Self::Bytes => SECTOR_BYTES,
        }
    }
}

/// A lock-free token bucket; see the module documentation.
#[derive(Debug)]
pub struct Bucket {
    /// One granule is earned every `divisor / rate` nanoseconds.
    divisor: u128,
    rate: u64,
    /// In granules.
    burst: u64,
    epoch: Instant,
    /// Granules taken since the epoch. Each grant first raises it to the number earned so far.
    taken: AtomicU64,
}

/// Tokens taken from a bucket, and the time at which they may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenGrant {
    /// The earliest start time.
    pub ready: Instant,
    granules: u64,
}

impl Bucket {
    /// Creates a bucket that is full at `now`, refills at `rate` units per second and holds `burst` units.
    ///
    /// # Panics
    /// If the rate is zero.
    #[must_use]
    pub fn new(unit: Unit, rate: u64, burst: u64, now: Instant) -> Self {
        assert!(rate > 0, "the rate must be positive");
        Self {
            divisor: NANOS * u128::from(unit.granule()),
            rate,
            burst: (burst / unit.granule()).max(1),
            epoch: now,
            taken: AtomicU64::new(0),
        }
    }

    /// Caps the fill level at that of `before`, so that changing a limit grants no new burst.
    #[must_use]
    pub fn capped_at_level_of(self, before: &Self, now: Instant) -> Self {
        let level = before.level(now).min(self.burst);
        self.taken.store(self.burst - level, Ordering::Relaxed);
        self
    }

    /// Returns the fill level in granules.
    fn level(&self, now: Instant) -> u64 {
        let full = self.earned(now).saturating_add(self.burst);
        full.saturating_sub(self.taken.load(Ordering::Relaxed)).min(self.burst)
    }

    /// Granules earned by `now`.
    fn earned(&self, now: Instant) -> u64 {
        let nanos = now.0.saturating_sub(self.epoch.0);
        u64::try_from(u128::from(nanos) * u128::from(self.rate) / self.divisor).unwrap_or(u64::MAX)
    }

    /// Returns the time at which `granules` will have been earned.
    fn time_when_earned(&self, granules: u64) -> Instant {
        let nanos = (u128::from(granules) * self.divisor).div_ceil(u128::from(self.rate));
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX);
        Instant(self.epoch.0.saturating_add(nanos))
    }

    /// Takes `amount` units, which may be used from the returned grant's `ready` time.
    pub fn reserve(&self, amount: u64, now: Instant) -> TokenGrant {
        let granules = if self.divisor == NANOS { amount } else { amount.div_ceil(SECTOR_BYTES) };
        let earned = self.earned(now);
        let take = |taken: u64| Some(taken.max(earned).saturating_add(granules));
        let before = self.taken.try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        let before = before.unwrap_or_else(|taken| taken).max(earned);
        // The bucket must hold the whole request, or be full if the request exceeds the burst.
        let needed = before.saturating_add(granules.min(self.burst)).saturating_sub(self.burst);
        TokenGrant { ready: if needed <= earned { now } else { self.time_when_earned(needed) }, granules }
    }

    /// Refunds an unused grant, unless it is already due. The bucket may have been full since then, and
    /// tokens that overflowed must not be restored.
    pub fn refund(&self, grant: TokenGrant, now: Instant) {
        if grant.ready > now {
            self.taken.fetch_sub(grant.granules, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn the_rate_applies_after_the_burst() {
        let bucket = Bucket::new(Unit::Ios, 10, 3, Instant(7));
        let ready: Vec<u64> = (0..6).map(|_| bucket.reserve(1, Instant(7)).ready.0 - 7).collect();
        assert_eq!(ready, [0, 0, 0, SECOND / 10, SECOND / 5, SECOND * 3 / 10]);
        // After a long idle period the bucket holds exactly the burst.
        let later = Instant(7 + 1000 * SECOND);
        let ready: Vec<u64> = (0..4).map(|_| bucket.reserve(1, later).ready.0 - later.0).collect();
        assert_eq!(ready, [0, 0, 0, SECOND / 10]);
    }

    #[test]
    fn a_request_larger_than_the_burst_goes_into_debt() {
        let bucket = Bucket::new(Unit::Bytes, 1 << 20, 64 << 10, Instant(0));
        assert_eq!(bucket.reserve(1 << 20, Instant(0)).ready, Instant(0));
        // The excess over the burst is repaid first, then another 512 bytes must be earned.
        let ready = bucket.reserve(512, Instant(0)).ready.0;
        let owed = u128::from((1_u64 << 20) - (64 << 10) + 512) * NANOS;
        assert_eq!(u128::from(ready), owed.div_ceil(1 << 20));
    }

    #[test]
    fn refunded_tokens_can_be_taken_again() {
        let bucket = Bucket::new(Unit::Ios, 1, 1, Instant(0));
        bucket.reserve(1, Instant(0));
        let waits = bucket.reserve(1, Instant(0));
        assert_eq!(waits.ready, Instant(SECOND));
        bucket.refund(waits, Instant(5));
        assert_eq!(bucket.reserve(1, Instant(5)).ready, Instant(SECOND));
    }

    #[test]
    fn a_new_limit_gives_no_new_burst() {
        let now = Instant(3);
        let empty = Bucket::new(Unit::Ios, 100, 100, now);
        empty.reserve(100, now);
        let changed = Bucket::new(Unit::Ios, 10, 1000, now).capped_at_level_of(&empty, now);
        assert_eq!(changed.reserve(1, now).ready, Instant(3 + SECOND / 10));
        let full = Bucket::new(Unit::Ios, 100, 100, now);
        let smaller = Bucket::new(Unit::Ios, 10, 10, now).capped_at_level_of(&full, now);
        assert_eq!(smaller.reserve(10, now).ready, now);
        assert!(smaller.reserve(1, now).ready > now);
    }

    #[test]
    fn the_rate_does_not_drift_in_a_year() {
        let bucket = Bucket::new(Unit::Ios, 3, 1, Instant(0));
        let year = 365 * 86_400 * SECOND;
        let mut now = Instant(0);
        for _ in 0..1000 {
            now = bucket.reserve(1, now).ready.max(now);
        }
        assert_eq!(now, Instant(333 * SECOND));
        assert_eq!(bucket.earned(Instant(year)), 3 * 365 * 86_400);
        // The maximum byte rate does not overflow in 100 years.
        let fast = Bucket::new(Unit::Bytes, 1 << 40, 1 << 40, Instant(0));
        assert!(fast.earned(Instant(100 * year)) < u64::MAX);
    }

    proptest! {
        /// No window admits more than rate * t + burst (plus the excess of one oversized request) if clients
        /// start when permitted. Under constant load, throughput is at least the rate.
        #[test]
        fn the_rate_holds_in_every_window(
            rate in 1_u64..5_000_000,
            burst in 1_u64..5000,
            steps in prop::collection::vec((0_u64..2_000_000_000, 1_u64..300, any::<bool>()), 1..60),
        ) {
            let bucket = Bucket::new(Unit::Ios, rate, burst, Instant(0));
            let mut now = 0;
            let mut begun: Vec<(u64, u64)> = Vec::new();
            let largest = steps.iter().map(|step| step.1).max().unwrap_or(0).max(burst);
            for (gap, cost, idle) in &steps {
                now += if *idle { gap } else { &0 };
                let ready = bucket.reserve(*cost, Instant(now)).ready.0;
                prop_assert!(ready >= now);
                now = ready;
                begun.push((now, *cost));
            }
            for from in 0..begun.len() {
                let mut sum = 0_u128;
                for to in from..begun.len() {
                    sum += u128::from(begun[to].1);
                    let span = u128::from(begun[to].0 - begun[from].0);
                    prop_assert!(sum * NANOS <= span * u128::from(rate) + u128::from(largest + 1) * NANOS);
                }
            }
            if steps.iter().all(|step| !step.2) {
                // The requests took no longer than the rate requires.
                let sum: u64 = steps.iter().map(|step| step.1).sum();
                prop_assert!(u128::from(now) * u128::from(rate) <= u128::from(sum) * NANOS + u128::from(rate));
            }
        }

        /// Refunds never create extra tokens.
        #[test]
        fn refunds_create_no_extra_tokens(tries in 1_usize..50, cost in 1_u64..20, gap in 0_u64..200_000_000) {
            let bucket = Bucket::new(Unit::Ios, 100, 10, Instant(0));
            bucket.reserve(10, Instant(0));
            let (mut now, mut used) = (0, 0_u64);
            for _ in 0..tries {
                let grant = bucket.reserve(cost, Instant(now));
                if grant.ready.0 <= now { used += cost } else { bucket.refund(grant, Instant(now)) }
                now += gap;
            }
            prop_assert!(u128::from(used) * NANOS <= u128::from(now) * 100 + u128::from(10.max(cost)) * NANOS);
        }
    }
}
