//! A checkpoint some time after writers have begun, even if they wrote little: then a restart replays little. Once they have
//! stopped it is a whole one: what is reported of space is exact then.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::SegmentKind;

use super::background::Want;
use super::{Inner, Lane};

/// How long after the first write that the last whole checkpoint has not seen, less [`QUIET`].
const AFTER: Duration = Duration::from_secs(9);

/// Writers have stopped when they have written nothing for so long.
const QUIET: Duration = Duration::from_secs(1);

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Makes a checkpoint if the log has empty sealed segments, which releases them. Each recovery starts a new
    /// segment, and an idle lane makes no checkpoints, so it would otherwise grow by a slot with every crash.
    pub(crate) async fn release_empty_log_segments(&self) {
        let is_due = {
            let core = self.0.core();
            let mut log = core.table.all().filter(|(_, segment)| segment.kind == SegmentKind::Log);
            // A pending deletion ends with a checkpoint, and may take too long to wait for.
            log.any(|(_, segment)| segment.sealed == Some(0)) && !core.has_pending_deletions()
        };
        if is_due && self.0.config.free_part > 0 {
            // If this fails, the lane reports the failure.
            let _ = self.0.turn(Want::Checkpoint).await;
        }
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Asks for checkpoints until the lane is closed or has failed. Sleeps without a timer while nothing is written.
    pub(super) async fn keep_short(self: Rc<Self>) {
        loop {
            let is_behind = || self.shared.logged_bytes.get() > 0 || self.digested_bytes.get() > 0;
            self.shared.grown.wait_until(|| is_behind() || self.check().is_err()).await;
            self.rest(AFTER).await;
            let position = self.log().position();
            self.rest(QUIET).await;
            if self.check().is_err() {
                return;
            }
            if is_behind() {
                let quiet = self.log().position() == position;
                // What it says, others are told as well.
                let _ = self.turn(if quiet { Want::Checkpoint } else { Want::Log }).await;
            }
        }
    }

    /// Waits for a time, or until the lane has ended.
    async fn rest(&self, time: Duration) {
        self.unless_ended(self.env.sleep_until(self.env.now().plus(time))).await;
    }
}
