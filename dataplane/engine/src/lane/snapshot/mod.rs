//! Snapshots, clones and restores, and the reclamation of deleted snapshots and volumes.

pub(super) mod deletion;
mod export;
mod flatten;
pub mod multi_lane;
mod operations;
mod restore;
