//! Interim checkpoints: incremental checkpoints written while a full checkpoint is in progress.
//!
//! A full checkpoint of a large volume takes minutes, and recovery should not have to replay everything
//! logged in that time. Incremental checkpoints therefore continue on top of the previous full checkpoint.
//!
//! The metadata delta is split at the new checkpoint's barrier. Operations before the barrier apply to the
//! previous base only. Operations after it apply to both: to the previous base until the new checkpoint is
//! durable, and to the new one from then on.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::format::checkpoint::CheckpointAddress;
use crate::ids::BLOCK_BYTES;
use crate::lane::LaneError;
use crate::lane::batch_stream::Stream;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::checkpoint::incremental::DELTA_BYTES_PER_WRITE;
use crate::log::Position;

/// Tracks the interim checkpoints written since the barrier of the running full checkpoint.
#[derive(Default)]
pub(super) struct Interim {
    /// The log position of the barrier, and the delta before it that no checkpoint contains yet.
    barrier: Position,
    before: Vec<u8>,
    /// The checkpoints with deltas after the barrier, the log position that they lead to, and the total size
    /// of those deltas in bytes.
    pub since: Vec<CheckpointAddress>,
    pub position: Position,
    pub delta_bytes: usize,
}

impl Interim {
    /// Starts tracking at the barrier `barrier`. `before` is the delta up to it that has not been
    /// checkpointed.
    pub const fn after(barrier: Position, before: Vec<u8>) -> Self {
        Self { barrier, before, since: Vec::new(), position: barrier, delta_bytes: 0 }
    }
}

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Returns how many bytes may be logged during a full checkpoint, given `logged` bytes awaiting it.
    pub(super) fn log_budget_during_checkpoint(&self, logged: u64) -> u64 {
        // Stay below the limit that stalls writers, so that they continue while the checkpoint finishes.
        let unsaved = self.base.config.checkpoint_bytes_max.saturating_sub(logged) / 8 * 7;
        let delta_bytes = (self.base.config.checkpoint_bytes as usize / BLOCK_BYTES * DELTA_BYTES_PER_WRITE)
            .max(DELTA_BYTES_PER_WRITE);
        // Use only half of the delta budget, so that the next full checkpoint is not due immediately.
        let wanted = self.delta_bytes_max() / 2 / delta_bytes;
        let incremental_count = self.incrementals_left(delta_bytes).min(wanted) as u64;
        unsaved.max(incremental_count * self.base.config.checkpoint_bytes)
    }

    /// Writes an interim checkpoint if enough has been logged to make one due. `pages` is the stream that the
    /// running full checkpoint writes its map pages to.
    pub(super) async fn write_interim_if_due(&self, pages: &mut Stream<C>) -> Result<(), LaneError> {
        let pending = self.base.shared.delta.borrow().len().max(self.interim.borrow().before.len());
        let is_due = self.base.shared.logged_bytes.get() >= self.base.config.checkpoint_bytes;
        if !is_due || self.incrementals_left(pending) == 0 {
            return Ok(());
        }
        self.batches.finish_stream(pages).await?;
        let pages = pages.durable();
        let (barrier, before) = {
            let mut interim = self.interim.borrow_mut();
            (interim.barrier, std::mem::take(&mut interim.before))
        };
        if !before.is_empty() {
            self.write_incremental(barrier, before, Some(pages)).await?;
        }
        let position = self.base.log().sealed_position().await?;
        // The state read below matches `position` until the next await.
        let logged = self.base.shared.logged_bytes.get();
        let delta = self.base.shared.delta.borrow_mut().take();
        let delta_bytes = delta.len();
        let address = self.write_incremental(position, delta, Some(pages)).await?;
        // This frees no segment, because the full checkpoint may refer to any.
        self.committer.commit_checkpoint(self.root()).await?;
        self.base.shared.logged_bytes.set(self.base.shared.logged_bytes.get() - logged);
        self.base.activity.update(|activity| activity.interim_checkpoints += 1);
        let mut interim = self.interim.borrow_mut();
        interim.since.push(address);
        interim.position = position;
        interim.delta_bytes += delta_bytes;
        Ok(())
    }
}
