//! Scrub status in responses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Progress of scrubbing, which reads and verifies the data at rest on the devices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ScrubView {
    /// Whether a pass is in progress.
    pub running: bool,
    /// Bytes scrubbed in the current pass; 0 if no pass is running.
    pub done_bytes: u64,
    /// Total bytes of the current pass; 0 if no pass is running.
    pub total_bytes: u64,
    /// Milliseconds since the last pass ended; null if none has ended yet.
    pub last_pass_age_ms: Option<u64>,
    /// Number of known corruptions that the current or previous pass found and that still exist.
    pub corruptions: u64,
}

impl ScrubView {
    /// Merges the status of another group. The more recently ended pass counts as the last one.
    #[must_use]
    pub fn with_group(self, other: Self) -> Self {
        let last_pass_age_ms = self.last_pass_age_ms.into_iter().chain(other.last_pass_age_ms).min();
        Self { last_pass_age_ms, ..self.with_lane(other) }
    }

    /// Merges the status of another lane of the same group. A pass is complete only once it has ended in all
    /// lanes.
    #[must_use]
    pub fn with_lane(self, other: Self) -> Self {
        Self {
            running: self.running || other.running,
            done_bytes: self.done_bytes + other.done_bytes,
            total_bytes: self.total_bytes + other.total_bytes,
            last_pass_age_ms: self
                .last_pass_age_ms
                .zip(other.last_pass_age_ms)
                .map(|(one, other)| one.min(other)),
            corruptions: self.corruptions + other.corruptions,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_progress_over_lanes_and_groups() {
        let idle = |last_pass_age_ms| ScrubView { last_pass_age_ms, corruptions: 1, ..ScrubView::default() };
        let running = ScrubView { running: true, done_bytes: 3, total_bytes: 9, ..idle(None) };
        let both = ScrubView { corruptions: 2, ..running };
        assert_eq!(idle(Some(5)).with_lane(running), both);
        assert_eq!(idle(Some(5)).with_lane(idle(Some(7))).last_pass_age_ms, Some(5));
        assert_eq!(idle(Some(5)).with_group(running), ScrubView { last_pass_age_ms: Some(5), ..both });
        assert_eq!(idle(Some(5)).with_group(idle(Some(7))).last_pass_age_ms, Some(5));
    }
}
