//! Access to the maps of volumes and snapshots.

pub(super) mod diff;
