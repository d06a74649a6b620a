//! The request and response types of data protection: snapshot schedules, backup and asynchronous mirroring.

pub(super) mod backups;
pub(super) mod events;
pub(super) mod mirror;
pub(super) mod schedules;
