//! Data protection and its audit trail.

pub mod retention;

mod holds;
pub(crate) mod import;
