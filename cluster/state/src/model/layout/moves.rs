//! The moves of a group's data that are in flight.

use serde::{Deserialize, Serialize};

/// Why a replica, a shard or the ownership of a group moves, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveCause {
    /// A node is down, or has no working device.
    Heal,
    /// A replaced node has returned before much of its data was rebuilt.
    Return,
    /// A node is being drained, or is in maintenance.
    Drain,
    /// A node is full.
    Full,
    /// A node does not suit the group's class or node selector.
    Policy,
    /// The group is pinned to a node, or follows a host.
    Locality,
    /// Utilisation or ownership is uneven.
    Balance,
    /// The group's new policy needs fewer replicas or shards, or its new failure domain excludes the node.
    Convert,
}

impl MoveCause {
    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Heal => "heal",
            Self::Return => "return",
            Self::Drain => "drain",
            Self::Full => "full",
            Self::Policy => "policy",
            Self::Locality => "locality",
            Self::Balance => "balance",
            Self::Convert => "convert",
        }
    }
}

/// The move of a store's data out of a copyset. It is a hint for the planner and the status: no safety rule depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreMove {
    /// The number of the store that has lost its place.
    pub from: u8,
    /// The number of the store that has taken the place, or `None` if the copyset has become smaller.
    pub to: Option<u8>,
    /// Why the data moves.
    pub cause: MoveCause,
    /// The estimated size of the data when the move began, in bytes.
    pub bytes: u64,
}
