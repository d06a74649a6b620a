//! Tests of data protection: snapshot schedules, backup and asynchronous mirroring.

mod contexts;
pub mod mirror;
mod monitoring;
