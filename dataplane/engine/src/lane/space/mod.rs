//! Space reservation, memory budgets, write throttling and usage reports.

pub(super) mod budget;
mod gc_requests;
pub(super) mod reservation;
pub(super) mod watermarks;
pub(super) mod write_throttle;
