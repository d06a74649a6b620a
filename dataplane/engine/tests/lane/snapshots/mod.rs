//! Snapshots, clones and restores.

mod branches;
mod concurrent_changes;
mod deletion;
mod multi_lane;
mod scale;
