//! Data protection and its audit trail.

pub mod retention;
