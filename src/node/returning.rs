//! When a disk that was missing is tried again.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_env::Instant;

/// How often disks are looked at.
pub(super) const LOOK: Duration = Duration::from_secs(1);

/// How long after a disk that is there could not be taken back it is tried again: it may need a moment, or a person. Each time
/// twice as long as before.
const AGAIN_MIN: Duration = Duration::from_secs(2);
const AGAIN_MAX: Duration = Duration::from_secs(60);

/// When each disk may be tried again, and how long after that if it is in vain.
pub(super) struct Tries<K>(BTreeMap<K, (Instant, Duration)>);

impl<K> Default for Tries<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> Tries<K> {
    /// Whether a disk that is missing seems to be there, and is to be tried now; then not again for a while, unless it goes and
    /// comes.
    pub fn is_due(&mut self, disk: K, is_there: bool, now: Instant) -> bool {
        if !is_there {
            self.0.remove(&disk);
            return false;
        }
        self.is_time(disk, now)
    }

    /// Whether something is to be tried now; then not again for a while.
    pub fn is_time(&mut self, what: K, now: Instant) -> bool {
        let (next, wait) = self.0.entry(what).or_insert((now, AGAIN_MIN));
        if now < *next {
            return false;
        }
        *next = now.plus(*wait);
        *wait = (*wait * 2).min(AGAIN_MAX);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_not_tried_without_end() {
        let (mut tries, start) = (Tries::default(), Instant(0));
        let mut is_due = |disk, is_there, at| tries.is_due(disk, is_there, at);
        assert!(is_due(1, true, start) && is_due(2, true, start));
        let times = (0..300).filter(|&s| is_due(1, true, start.plus(Duration::from_secs(s))));
        assert_eq!(times.collect::<Vec<_>>(), [2, 6, 14, 30, 62, 122, 182, 242]);
        // One that went and came is another one, perhaps.
        assert!(!is_due(2, false, start) && is_due(2, true, start));
    }
}
