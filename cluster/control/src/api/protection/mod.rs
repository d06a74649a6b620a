//! The request and response types of data protection: snapshot schedules, backup and asynchronous replication.

pub(super) mod replication;
