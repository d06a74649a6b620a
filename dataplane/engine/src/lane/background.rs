//! When a lane checkpoints, lets go of what is deleted, and compacts. One task does all of it, one thing at a time.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::Chunks;

use super::{Inner, LaneError};

/// Compaction begins when fewer slots are free, of a store that is large enough.
const FREE_SLOTS_MIN: u32 = 5;

/// How long to rest when there was not even space for a checkpoint.
const FULL_PAUSE: Duration = Duration::from_millis(10);

/// What somebody waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Want {
    /// A whole checkpoint of all that was applied before: maps are saved, and counts exact.
    Checkpoint,
    /// Any checkpoint of all that was applied before: a start replays little.
    Log,
    /// Space, as much as there is to be had.
    Space,
}

/// Turns of the background task.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turns {
    /// How many were asked for.
    asked: u64,
    /// How many were begun, and ended.
    pub ended: u64,
    /// Whether one of those asked for wants a whole checkpoint, and whether one wants space.
    whole: bool,
    space: bool,
    /// Whether the last one ended for want of space.
    pub is_full: bool,
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Asks for a turn and waits for its end.
    pub(super) async fn turn(&self, want: Want) -> Result<(), LaneError> {
        let mine = self.ask(want);
        self.worked.wait_until(|| self.background.get().ended >= mine || self.check().is_err()).await;
        self.check()
    }

    /// Asks for a turn: its number.
    pub(super) fn ask(&self, want: Want) -> u64 {
        let mut turns = self.background.get();
        turns.asked += 1;
        turns.whole |= want == Want::Checkpoint;
        turns.space |= want == Want::Space;
        self.background.set(turns);
        self.shared.work.notify();
        turns.asked
    }

    /// The background task.
    pub(super) async fn run(self: Rc<Self>) {
        loop {
            self.shared.work.wait_until(|| self.is_due() || self.check().is_err()).await;
            if self.check().is_err() {
                self.running.set(false);
                self.worked.notify();
                return;
            }
            let mut turns = self.background.get();
            let (asked, whole, space) = (turns.asked, turns.whole, turns.space);
            (turns.whole, turns.space) = (false, false);
            self.background.set(turns);
            let ended = self.round(whole, space).await;
            let is_full = ended == Err(LaneError::Full);
            match ended {
                // Full: those who wait find out by themselves.
                Ok(()) | Err(LaneError::Full | LaneError::Closed) => {}
                Err(error) => {
                    self.fail(error);
                }
            }
            let mut turns = self.background.get();
            (turns.ended, turns.is_full) = (asked, is_full);
            self.background.set(turns);
            self.worked.notify();
            if is_full {
                // Only others can change that now.
                self.env.sleep_until(self.env.now().plus(FULL_PAUSE)).await;
            }
        }
    }

    fn is_due(&self) -> bool {
        let turns = self.background.get();
        turns.asked > turns.ended
            || self.shared.logged_bytes.get() >= self.config.checkpoint_bytes
            || self.core().has_pending_deletions()
            || self.core().wants_recount()
            || (self.is_short() && self.segments.next_number() != self.fruitless.get())
            || self.has_leaves_to_spare()
            || self.needs_room()
    }

    /// Whether so many leaves are in memory that some should be saved and go.
    pub(super) fn has_leaves_to_spare(&self) -> bool {
        self.core().leaves.len() > self.leaves_max.get() + self.leaves_max.get() / 4
    }

    async fn round(&self, whole: bool, space: bool) -> Result<(), LaneError> {
        let whole = whole || self.core().wants_recount() || !self.may_amend();
        if whole {
            self.readdress().await?;
            self.save_whole().await?;
        } else if !space && !self.is_short() {
            self.save_log().await?;
        }
        if !space && !self.is_short() {
            return Ok(());
        }
        let before = self.gained_bytes.get();
        let made = self.make_room(false).await;
        if made == Err(LaneError::Full) {
            // Until something has changed it would be so again.
            self.fruitless.set(self.segments.next_number());
        }
        made?;
        if space && self.gained_bytes.get() <= before {
            // What has been overwritten is known for certain once maps are merged.
            self.save_whole().await?;
            self.make_room(true).await?;
        }
        if self.gained_bytes.get() <= before {
            self.fruitless.set(self.segments.next_number());
        }
        Ok(())
    }

    /// Writes a full checkpoint and reclaims one batch of deleted snapshots and volumes.
    async fn save_whole(&self) -> Result<(), LaneError> {
        self.core().begin_reclamation();
        self.checkpoint().await?;
        if self.reclaim_batch().await? {
            self.checkpoint().await?;
        }
        self.recount_thick().await;
        Ok(())
    }

    /// Compacts, and deletes what that has emptied.
    async fn make_room(&self, urgent: bool) -> Result<(), LaneError> {
        let moved = self.compact(urgent).await;
        // What has been moved counts, whatever came then.
        let saved = self.save_log().await;
        // Writers wait for this alone, not for what else the round may do.
        self.pace.end();
        saved.and(moved.map(drop))
    }

    /// Whether so few slots are free that compaction is due: a small part of them, since what is free is of no other use, but
    /// some, since writers live on them while it runs.
    fn is_short(&self) -> bool {
        let part = self.config.free_part;
        part > 0
            && self.segments.stores().iter().any(|store| {
                let info = store.info();
                let some = (info.slots / 16).min(FREE_SLOTS_MIN);
                info.free < some || u64::from(info.free) * 256 < u64::from(info.slots) * u64::from(part)
            })
    }
}
