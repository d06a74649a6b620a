//! The actions that manage master keys.

use serde::{Deserialize, Serialize};

use crate::{KeyId, NodeKeys, Rewrap};

/// Maximum number of holders in one [`KeyAction::Rewrap`].
pub const REWRAPS_MAX: usize = 64;

/// A step in the management of master keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum KeyAction {
    /// Record the keys of the proposer.
    Report(NodeKeys),
    /// Make a key current.
    Rotate {
        /// The key that must be current so far.
        from: Option<KeyId>,
        /// The new key.
        to: KeyId,
        /// Proceed even if some nodes that need the key lack it.
        force: bool,
    },
    /// Replace secrets by the same ones under the current key. Outdated entries are skipped.
    Rewrap(Vec<Rewrap>),
    /// Retire the earlier keys, if the current one wraps every secret. Takes linear time.
    Finish,
    /// Give up the secrets that an earlier key wraps, because no node has it. Takes linear time.
    Abandon(KeyId),
}

impl KeyAction {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Report(_) => "record the master keys of a node".to_owned(),
            Self::Rotate { to, .. } => format!("rotate to master key {to}"),
            Self::Rewrap(_) => "rewrap secrets".to_owned(),
            Self::Abandon(key) => format!("abandon master key {key}"),
            Self::Finish => "finish the rotation of the master key".to_owned(),
        }
    }
}
