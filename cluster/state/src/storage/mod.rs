//! Rules for stored data: devices, groups, volumes, snapshots and the operations on them.

pub(super) mod clone;
pub(super) mod dedup;
pub(super) mod device;
pub(super) mod erasure;
pub(super) mod group;
pub(super) mod lane;
pub(super) mod location;
pub(super) mod operation;
pub(super) mod snapshot;
pub(super) mod volume;
