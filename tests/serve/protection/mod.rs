//! Tests of data protection: snapshot schedules, backup and asynchronous mirroring.

mod contexts;
mod mirror;
mod monitoring;
