//! Decides when a transfer of unknown stored size may try again after it has run out of space.

/// The wait after the first failure, unless the spare space grows. Each further failure doubles the wait.
const WAIT_MS_MIN: u64 = 600_000;
const DOUBLINGS_MAX: u64 = 7;

/// The transfers that were admitted, and then ran out of space.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Shortage {
    /// The number of consecutive such transfers.
    pub failures: u64,
    /// When the last one failed.
    pub failed_ms: u64,
    /// The spare space with which the last transfer was admitted.
    pub admitted_spare_bytes: u64,
}

impl Shortage {
    /// Returns true if a transfer may start although its logical size does not fit. Only a try shows what discards,
    /// compression and deduplication save, but each failed try sends its data in vain.
    pub fn permits_try(&self, spare_bytes: u64, now_ms: u64) -> bool {
        self.failures == 0
            || spare_bytes.saturating_sub(self.admitted_spare_bytes) > self.admitted_spare_bytes / 4
            || now_ms.abs_diff(self.failed_ms) >= WAIT_MS_MIN << (self.failures - 1).min(DOUBLINGS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_try_needs_more_space_or_a_bounded_wait() {
        let after = |failures| Shortage { failures, failed_ms: 0, admitted_spare_bytes: 100 };
        assert!(!after(1).permits_try(110, WAIT_MS_MIN - 1));
        assert!(after(1).permits_try(130, 0));
        assert!(after(1).permits_try(100, WAIT_MS_MIN));
        assert!(!after(2).permits_try(100, WAIT_MS_MIN));
        assert!(after(1000).permits_try(100, 24 * 3_600_000));
    }
}
