//! Timed checkpoints. A checkpoint follows some time after any write, however small, to keep log replay
//! short. If the writers have gone idle it is a full checkpoint, which makes the reported space usage exact.

use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::SegmentKind;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::requests::Request;

/// Delay from the first write not covered by a full checkpoint to the start of the [`IDLE_PERIOD`] period.
const DELAY: Duration = Duration::from_secs(9);

/// Writers count as idle after this long without a write.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Returns true if a checkpoint should be requested to release empty sealed log segments. Each recovery
    /// starts a new segment, so an idle lane would otherwise grow by a slot with every restart.
    pub(crate) fn should_release_empty_log_segments(&self) -> bool {
        let state = self.base.state();
        // The markers of a takeover and of one checkpoint.
        let markers_bytes = 2 * self.base.align_bytes;
        let mut log = state.table().emptied().filter(|(_, segment)| segment.kind == SegmentKind::Log);
        // A pending deletion ends with a checkpoint, and may take too long to wait for.
        log.any(|(_, segment)| segment.sealed.is_some_and(|length| length as usize <= markers_bytes))
            && !state.has_pending_deletions()
            && self.base.config.free_share_min > 0
    }

    /// Requests timed checkpoints until the lane is closed or has failed. Arms no timer while nothing is
    /// written.
    pub(crate) async fn run_timed_checkpoints(&self) {
        loop {
            let is_behind = || self.base.shared.logged_bytes.get() > 0 || self.delta_bytes.get() > 0;
            self.base.shared.log_advanced.wait_until(|| is_behind() || self.base.check().is_err()).await;
            self.base.sleep_unless_stopped(DELAY).await;
            let changes = self.base.shared.changes.get();
            self.base.sleep_unless_stopped(IDLE_PERIOD).await;
            if self.base.check().is_err() {
                return;
            }
            if is_behind() {
                let is_idle = self.base.shared.changes.get() == changes;
                // The lane records a failure itself.
                let _ = self
                    .requests
                    .execute_optional(if is_idle { Request::Checkpoint } else { Request::Log })
                    .await;
            }
        }
    }
}
