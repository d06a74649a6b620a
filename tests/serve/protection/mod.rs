//! Tests of data protection: snapshot schedules, backup and asynchronous replication.

mod contexts;
mod monitoring;
mod replication;
