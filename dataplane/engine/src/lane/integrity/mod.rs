//! Detection and repair of corruption.

pub(super) mod budget;
mod minimum;
pub(super) mod offline_check;
pub(super) mod rebuild;
pub(super) mod remaining;
pub(super) mod repair;
pub(super) mod scrub;
mod segment_items;
mod stale;
pub(super) mod verify;
