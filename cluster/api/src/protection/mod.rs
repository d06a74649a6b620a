//! The request and response types of data protection: snapshot schedules, backup and asynchronous replication.

pub(super) mod backups;
pub(super) mod events;
pub(super) mod replication;
pub(super) mod schedules;
