//! Recovery after crashes and from corrupt checkpoints.

mod corrupt_checkpoints;
mod crash_points;
