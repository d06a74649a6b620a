//! Stored data: devices, groups, volumes and snapshots.

pub(crate) mod clone;
pub(crate) mod dedup;
pub(crate) mod device;
pub(crate) mod erasure;
pub(crate) mod group;
pub(crate) mod lane;
pub(crate) mod location;
pub(crate) mod snapshot;
pub(crate) mod volume;
