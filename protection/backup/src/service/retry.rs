//! Decides whether a job tries again after a failed attempt, and how persistently.

use std::time::Duration;

use ashlar_state::{ApiErrorKind, OperationProgress};

use crate::Error;

/// Attempts without progress after which an I/O error or denied access counts as permanent.
const FAILURES_MAX: u32 = 6;
/// Short, so that an outage is reported soon.
const RETRY_WINDOW_MIN: Duration = Duration::from_millis(500);
const DOUBLINGS_MAX: u32 = 5;

/// The failed attempts of a job on this node.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    failed: u32,
    /// The failed attempts since the last progress.
    stalled: u32,
    /// The stalled attempts whose error may be permanent.
    refused: u32,
    done_bytes_max: u64,
    transferred_bytes_max: u64,
}

impl Attempts {
    /// Returns for how long the next attempt repeats a failing request. An attempt needs many requests to get to where the
    /// previous one ended. The window therefore grows until it suits the store's error rate, and never shrinks.
    pub fn retry_window(&self) -> Duration {
        RETRY_WINDOW_MIN * (1 << self.failed.min(DOUBLINGS_MAX))
    }

    /// Records an attempt that ended at `progress` with `error`. Returns the pause before the next attempt, or `None` if
    /// the job has failed for good.
    pub fn record_failure(&mut self, error: &Error, progress: OperationProgress) -> Option<Duration> {
        if progress.done_bytes > self.done_bytes_max
            || progress.transferred_bytes > self.transferred_bytes_max
        {
            self.done_bytes_max = self.done_bytes_max.max(progress.done_bytes);
            self.transferred_bytes_max = self.transferred_bytes_max.max(progress.transferred_bytes);
            self.stalled = 0;
            self.refused = 0;
        }
        match error {
            Error::Unavailable(_) => {}
            Error::Refused(ApiErrorKind::Failed, _) => self.refused += 1,
            _ => return None,
        }
        let pause = Duration::from_secs(1 << self.stalled.min(DOUBLINGS_MAX));
        self.failed += 1;
        self.stalled += 1;
        (self.refused < FAILURES_MAX).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_denials_without_progress_end_a_job() {
        let denied = Error::Refused(ApiErrorKind::Failed, "denied".into());
        let at = |done_bytes| OperationProgress { done_bytes, ..OperationProgress::default() };
        let mut attempts = Attempts::default();
        for done_bytes in 1..=100 {
            assert_eq!(attempts.record_failure(&denied, at(done_bytes)), Some(Duration::from_secs(1)));
        }
        // Repeating earlier work is no progress.
        let is_retried = [0, 100, 0, 100, 0].map(|it| attempts.record_failure(&denied, at(it)).is_some());
        assert_eq!(is_retried, [true, true, true, true, false]);
    }
}
