//! The watermarks of free space, checkpoint headroom, memory budgets and write throttling.

pub(super) mod budget;
mod gc_requests;
pub(super) mod headroom;
pub(super) mod watermarks;
pub(super) mod write_throttle;
