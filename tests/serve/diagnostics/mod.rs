//! Integrity checks, space reporting and monitoring.

mod debug;
mod online_check;
mod space_reporting;
mod top;
