//! The steps of a large lane's recovery that take time in proportion to its size. They run while it serves hosts.

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;

use super::recoverer::Recoverer;
use crate::chunks::{Chunks, timeout_error};
use crate::ids::SegmentId;
use crate::lane::LaneError;
use crate::lane::handle::components::Components;

/// The part of a recovery that runs after the lane has opened: loading the whole segment table, and the
/// cleanup.
pub(crate) struct Deferred {
    /// The lowest number of a segment that this owner can have created.
    pub(super) new_segment: SegmentId,
}

impl Deferred {
    /// Completes the recovery of `lane`, or fails the lane. After a failure, the lane set opens the lane
    /// again, and then defers nothing.
    pub(crate) async fn run<E: Env, C: Chunks>(&self, lane: &Components<E, C>) {
        let base = &lane.base;
        base.segments.begin_serving();
        let attempt = async {
            let result = with_deadline(base.segments.local_device_hung(), self.reconcile(lane)).await;
            match result.unwrap_or_else(|| Err(timeout_error().into())) {
                Ok(()) => {
                    // No checkpoint could run during the loading, so the log may be far beyond its limit. Cap
                    // the count, or the writers would stall until the first checkpoint has ended.
                    base.shared.logged_bytes.update(|bytes| bytes.min(base.config.checkpoint_bytes));
                    base.set_loaded(true);
                }
                Err(error) if error.is_fenced() || matches!(error, LaneError::Unavailable(_)) => {
                    _ = base.fail(error)
                }
                Err(error) => {
                    _ = base.fail(LaneError::Unavailable(format!("its recovery was interrupted ({error})")))
                }
            }
        };
        base.unless_stopped(attempt).await;
    }

    /// Loads the whole segment table, finds the chunks of every segment, and deletes the chunks that none
    /// needs.
    async fn reconcile<E: Env, C: Chunks>(&self, lane: &Components<E, C>) -> Result<(), LaneError> {
        let recoverer = Recoverer::new(lane);
        let segments = &lane.base.segments;
        recoverer.load_segment_table().await?;
        // Devices may have left or returned since a part was loaded.
        segments.list_range(self.new_segment.0..=u64::MAX).await?;
        segments.list_stripes(self.new_segment.0..=u64::MAX).await?;
        segments.locate_all(segments.all()).await;
        segments.stripes().locate_all().await;

        recoverer.clean_up().await.map(drop)
    }
}
