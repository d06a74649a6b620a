//! Checkpoints, which bound the log that recovery must replay.

pub(super) mod full;
pub(super) mod headroom;
pub(super) mod incremental;
pub(super) mod interim;
pub(super) mod map_pages;
pub(super) mod timer;
