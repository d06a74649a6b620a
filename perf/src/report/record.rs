//! The stored record of a comparison.

use serde::Serialize;

use super::{Machine, Suite};

/// A comparison and the machine it ran on.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    /// Time of the record, in seconds since the Unix epoch.
    pub at_unix_seconds: u64,
    /// The benchmark machine.
    pub machine: Machine,
    /// The results.
    pub suites: Vec<Suite>,
}
