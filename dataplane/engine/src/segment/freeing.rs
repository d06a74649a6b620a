//! Tracks whether a lane is *freeing*, and so may take the slots that the stores keep for such lanes (`store/reserve.rs`).

use std::cell::Cell;

use super::Segments;
use crate::chunks::{Chunks, Reserve};

/// The reasons for which a lane is about to free more slots than it takes.
#[derive(Default)]
pub(super) struct Freeing {
    /// The deletions of volumes and snapshots that wait to be logged.
    unlogged_deletions: Cell<usize>,
    /// True if the lane has deletions to complete, or much garbage.
    has_space_to_free: Cell<bool>,
}

impl Freeing {
    /// Returns the part of the stores' reserve that the lane gets if it asks for `reserve`.
    pub fn grant(&self, reserve: Reserve) -> Reserve {
        let is_freeing = self.unlogged_deletions.get() > 0 || self.has_space_to_free.get();
        if is_freeing { reserve.for_freeing_lane() } else { reserve }
    }
}

/// Makes a lane freeing until it is dropped.
pub(crate) struct UnloggedDeletion<'a>(&'a Freeing);

impl Drop for UnloggedDeletion<'_> {
    fn drop(&mut self) {
        self.0.unlogged_deletions.update(|count| count - 1);
    }
}

impl<C: Chunks> Segments<C> {
    /// Records that the deletion of a volume or a snapshot waits for the log.
    pub(crate) fn begin_deletion(&self) -> UnloggedDeletion<'_> {
        self.inner.freeing.unlogged_deletions.update(|count| count + 1);
        UnloggedDeletion(&self.inner.freeing)
    }

    /// Records whether the lane's background work can free more slots than it takes.
    pub(crate) fn set_space_to_free(&self, has_space_to_free: bool) {
        self.inner.freeing.has_space_to_free.set(has_space_to_free);
    }
}
