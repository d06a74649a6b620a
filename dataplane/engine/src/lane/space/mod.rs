//! Space reservation, memory budgets, write throttling and usage reports.

pub(super) mod budget;
pub(super) mod report;
pub(super) mod reservation;
pub(super) mod write_throttle;
