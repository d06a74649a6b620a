//! Data protection and its audit trail.

pub mod retention;

mod holds;
pub(crate) mod import;
pub(crate) mod remote;
pub(crate) mod replication;
