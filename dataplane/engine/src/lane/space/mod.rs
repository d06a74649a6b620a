//! The watermarks of free space, space reservation, memory budgets and write throttling.

pub(super) mod budget;
mod gc_requests;
pub(super) mod reservation;
pub(super) mod watermarks;
pub(super) mod write_throttle;
