//! Data protection and its audit trail.

mod audit;
pub(super) mod event_log;
pub mod retention;
pub(super) mod schedule;
pub(super) mod time;

pub(crate) mod backup;
mod holds;
pub(crate) mod import;
pub(crate) mod remote;
pub(crate) mod replication;
