//! The health of volumes, groups, nodes and clusters.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Whether data is accessible and fully replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// All data is accessible and has all its replicas.
    Ok,
    /// All data is accessible, but replicas or devices are missing, a part is impaired, or I/O was just disturbed.
    Degraded,
    /// Some data cannot be read or written, I/O is stuck or fails, or the state of some data is unknown.
    Unavailable,
}

impl Health {
    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Health::Ok => "ok",
            Health::Degraded => "degraded",
            Health::Unavailable => "unavailable",
        }
    }
}
