//! Recovery after crashes and from corrupt checkpoints.

pub mod corrupt_checkpoints;
mod crash_points;
mod lost_records;
mod required_objects;
