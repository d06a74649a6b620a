//! Timed checkpoints. A checkpoint follows some time after any write, however small, to keep log replay
//! short. If the writers have gone idle it is a full checkpoint, which makes the reported space usage exact.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::SegmentKind;
use crate::lane::background::Request;
use crate::lane::{Inner, Lane};

/// Delay from the first write not covered by a full checkpoint to the start of the [`IDLE_PERIOD`] period.
const DELAY: Duration = Duration::from_secs(9);

/// Writers count as idle after this long without a write.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Makes a checkpoint if the log has empty sealed segments, which releases them. Each recovery starts a
    /// new segment, and an idle lane makes no checkpoints, so it would otherwise grow by a slot with every
    /// crash. Hosts wait for a shared lane, so its recovery requests that checkpoint in the background.
    pub(crate) async fn release_empty_log_segments(&self) {
        if !self.0.segments.is_shared() && self.0.should_release_empty_log_segments() {
            // The lane records a failure itself.
            let _ = self.0.request(Request::Checkpoint).await;
        }
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns true if a checkpoint should be requested to release empty sealed log segments.
    pub(crate) fn should_release_empty_log_segments(&self) -> bool {
        let state = self.state();
        let mut log = state.table.all().filter(|(_, segment)| segment.kind == SegmentKind::Log);
        // A pending deletion ends with a checkpoint, and may take too long to wait for.
        log.any(|(_, segment)| segment.sealed == Some(0))
            && !state.has_pending_deletions()
            && self.config.free_share_min > 0
    }

    /// Requests timed checkpoints until the lane is closed or has failed. Arms no timer while nothing is
    /// written.
    pub(crate) async fn run_timed_checkpoints(self: Rc<Self>) {
        loop {
            let is_behind = || self.shared.logged_bytes.get() > 0 || self.checkpointer.delta_bytes.get() > 0;
            self.shared.log_advanced.wait_until(|| is_behind() || self.check().is_err()).await;
            self.sleep_unless_stopped(DELAY).await;
            let position = self.log().position();
            self.sleep_unless_stopped(IDLE_PERIOD).await;
            if self.check().is_err() {
                return;
            }
            if is_behind() {
                let is_idle = self.log().position() == position;
                // The lane records a failure itself.
                let _ = self.request_optional(if is_idle { Request::Checkpoint } else { Request::Log }).await;
            }
        }
    }

    /// Sleeps for `time`, or until the lane is closed or has failed.
    async fn sleep_unless_stopped(&self, time: Duration) {
        self.unless_stopped(self.env.sleep_until(self.env.now().plus(time))).await;
    }
}
