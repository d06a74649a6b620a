//! Exponential backoff for retries, per disk or other key.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_env::Instant;

/// How often monitors check disks.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The first retry interval. It doubles with every attempt, because a disk may need a moment or an operator.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The time of each key's next attempt, and the interval that follows it.
pub(crate) struct Backoff<K>(BTreeMap<K, (Instant, Duration)>);

impl<K> Default for Backoff<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> Backoff<K> {
    /// Returns true if an attempt for `key` is due, and then schedules the next one.
    pub fn is_due(&mut self, key: K, now: Instant) -> bool {
        let (next, interval) = self.0.entry(key).or_insert((now, INTERVAL_MIN));
        if now < *next {
            return false;
        }
        *next = now.plus(*interval);
        *interval = (*interval * 2).min(INTERVAL_MAX);
        true
    }

    /// Forgets the keys for which `is_needed` does not hold.
    pub fn retain(&mut self, is_needed: impl Fn(&K) -> bool) {
        self.0.retain(|key, _| is_needed(key));
    }

    /// Returns true if the disk `key` is present and an attempt is due. Absence resets its backoff, because
    /// the disk that appears next may be a different one.
    pub fn is_due_if_present(&mut self, key: K, is_present: bool, now: Instant) -> bool {
        if !is_present {
            self.0.remove(&key);
            return false;
        }
        self.is_due(key, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_double_up_to_a_limit_and_absence_resets_them() {
        let (mut backoff, start) = (Backoff::default(), Instant(0));
        let mut is_due = |disk, is_present, at| backoff.is_due_if_present(disk, is_present, at);
        assert!(is_due(1, true, start) && is_due(2, true, start));
        let times = (0..300).filter(|&s| is_due(1, true, start.plus(Duration::from_secs(s))));
        assert_eq!(times.collect::<Vec<_>>(), [2, 6, 14, 30, 62, 122, 182, 242]);
        assert!(!is_due(2, false, start) && is_due(2, true, start));
    }
}
