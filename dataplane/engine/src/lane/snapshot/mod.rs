//! Snapshots, clones and restores, and the deletion of snapshots and volumes.

pub(super) mod deletion;
pub mod multi_lane;
pub(super) mod operations;
