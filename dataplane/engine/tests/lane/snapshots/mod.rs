//! Snapshots, clones and restores.

mod concurrent_changes;
mod deletion;
mod multi_lane;
mod scale;
