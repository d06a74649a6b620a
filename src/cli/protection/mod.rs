//! The commands of data protection: snapshot schedules, backup and asynchronous replication.

pub(super) mod backup;
pub(super) mod context;
pub(super) mod events;
pub(super) mod remote;
pub(super) mod replication;
pub(super) mod schedule;
