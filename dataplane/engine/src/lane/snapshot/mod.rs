//! Snapshots, clones and restores, and the reclamation of deleted snapshots and volumes.

pub(super) mod deletion;
pub(super) mod export;
pub(super) mod flatten;
pub(super) mod operations;
pub(super) mod restore;
