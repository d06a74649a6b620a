//! The commands of data protection: snapshot schedules, backup and asynchronous mirroring.

pub(super) mod backup;
pub(super) mod context;
pub(super) mod events;
pub(super) mod mirror;
pub(super) mod remote;
pub(super) mod schedule;
