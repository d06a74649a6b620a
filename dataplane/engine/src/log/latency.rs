//! Tracks the recent append latency of a replica.

use std::time::Duration;

use crate::ids::StoreSet;

/// 4 buckets per power of two of microseconds, up to about 1 hour.
const BUCKETS: usize = 128;

/// Sample count at which all buckets are halved, so that old samples decay.
const SAMPLES_MAX: u32 = 8192;

/// With fewer samples than this, the timeout is the configured floor.
const SAMPLES_MIN: u32 = 256;

/// A latency histogram with exponential decay.
#[derive(Clone)]
pub(super) struct Latency {
    counts: [u32; BUCKETS],
    total: u32,
}

impl Default for Latency {
    fn default() -> Self {
        Self { counts: [0; BUCKETS], total: 0 }
    }
}

/// The latency of each store of the log, with its number.
#[derive(Default)]
pub(super) struct Latencies(Vec<(u8, Latency)>);

impl Latencies {
    /// Returns the latency of a store, unless it has no sample yet.
    pub fn of(&self, store_number: u8) -> Option<&Latency> {
        self.0.iter().find(|(number, _)| *number == store_number).map(|(_, latency)| latency)
    }

    pub fn add(&mut self, store_number: u8, time: Duration) {
        let at = self.0.iter().position(|(number, _)| *number == store_number).unwrap_or_else(|| {
            self.0.push((store_number, Latency::default()));
            self.0.len() - 1
        });
        self.0[at].1.add(time);
    }

    /// Forgets the samples of all but `stores`.
    pub fn retain(&mut self, stores: StoreSet) {
        self.0.retain(|(number, _)| stores.contains(*number));
    }
}

fn bucket(time: Duration) -> usize {
    let micros = (time.as_micros() as u64).max(4);
    let power = 63 - micros.leading_zeros();
    let quarter = (micros >> (power - 2)) & 3;
    (((power - 2) * 4) as usize + quarter as usize).min(BUCKETS - 1)
}

/// Returns the exclusive upper bound of `bucket`.
fn upper(bucket: usize) -> Duration {
    let power = bucket / 4;
    let quarter = bucket % 4;
    Duration::from_micros(((5 + quarter) as u64) << power)
}

impl Latency {
    pub fn add(&mut self, time: Duration) {
        self.counts[bucket(time)] += 1;
        self.total += 1;
        if self.total >= SAMPLES_MAX {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.total = self.counts.iter().sum();
        }
    }

    /// Returns the append timeout: `multiple` times the p99.9 latency, but at least `floor`.
    pub fn timeout(&self, multiple: u32, floor: Duration) -> Duration {
        if self.total < SAMPLES_MIN {
            return floor;
        }
        // Find the p99.9 bucket, scanning from the slowest.
        let mut above = self.total / 1000;
        for (bucket, &count) in self.counts.iter().enumerate().rev() {
            if count > above {
                return floor.max(upper(bucket) * multiple);
            }
            above -= count;
        }
        floor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_below_their_bucket_upper_bound() {
        for micros in [0, 1, 4, 5, 7, 8, 9, 100, 1000, 12_345, 10_000_000] {
            let time = Duration::from_micros(micros);
            assert!(time < upper(bucket(time)), "{micros}");
            assert!(upper(bucket(time)) <= time * 2 + Duration::from_micros(8), "{micros}");
        }
    }

    #[test]
    fn timeout_tracks_p999_and_ignores_outliers() {
        let mut latency = Latency::default();
        let floor = Duration::from_micros(100);
        assert_eq!(latency.timeout(10, floor), floor);
        for n in 0..2000 {
            latency.add(Duration::from_micros(if n == 7 { 1_000_000 } else { 50 }));
        }
        let timeout = latency.timeout(10, floor);
        assert!((500..=700).contains(&timeout.as_micros()), "{timeout:?}");
        for _ in 0..100_000 {
            latency.add(Duration::from_millis(3));
        }
        assert!(latency.timeout(10, floor) > Duration::from_millis(30));
    }
}
