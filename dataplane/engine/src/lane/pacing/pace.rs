//! The pace at which background I/O yields to other users of a device.

use std::time::Duration;

/// Background I/O keeps at least this fraction of the time, so that busy hosts cannot starve it.
const SHARE_DIVISOR_MAX: u32 = 8;

/// The longest interval. It keeps one stall of a device from delaying the I/O that follows.
const INTERVAL_MAX: Duration = Duration::from_millis(50);

/// The fastest response ages by this fraction with each I/O, so that it follows a device that has become slower.
const AGING_DIVISOR: u32 = 64;

/// Paces a sequence of similar I/Os. A device that takes n times as long as at its fastest has other work, or the
/// network or a reactor on the way has. The sequence then uses it only 1/n of the time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    /// The size of the largest I/O so far. Smaller ones are faster, and do not count towards `fastest`.
    bytes: usize,
    fastest: Duration,
}

impl Pace {
    /// Returns the time from the start of an I/O of `bytes`, which `took` so long, to the start of the next. On a device
    /// without other work, `depth` of the I/Os are then in flight.
    pub(crate) fn interval(&mut self, bytes: usize, took: Duration, depth: u32) -> Duration {
        if bytes > self.bytes {
            *self = Self { bytes, fastest: took };
        } else if bytes == self.bytes {
            self.fastest = took.min(self.fastest + self.fastest / AGING_DIVISOR);
        }
        let took = took.min(INTERVAL_MAX);
        let stretched =
            Duration::from_nanos((took.as_nanos().pow(2) / self.fastest.as_nanos().max(1)) as u64);
        (stretched / depth).clamp(took / depth, took * SHARE_DIVISOR_MAX).min(INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slower_response_gets_a_smaller_share_of_the_time() {
        let mut pace = Pace::default();
        let mut interval_us =
            |bytes, took_us| pace.interval(bytes, Duration::from_micros(took_us), 1).as_micros();
        assert_eq!([interval_us(8, 100), interval_us(1, 10), interval_us(8, 100)], [100, 10, 100]);
        assert!((390..=400).contains(&interval_us(8, 200)));
        assert_eq!([interval_us(8, 2000), interval_us(8, 9_000_000)], [16_000, 50_000]);
        assert_eq!((0..200).map(|_| interval_us(8, 1000)).last(), Some(1000), "it is simply slower now");
        assert_eq!(pace.interval(8, Duration::from_millis(1), 2), Duration::from_micros(500));
    }
}
