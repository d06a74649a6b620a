//! The serialized forms of the state and the log: JSON with fields and keys in a fixed order.
//!
//! serde's derived code is large, and is compiled again for every crate, reader and writer that uses it. Other crates
//! therefore call these functions, which are neither generic nor inlined. For the same reason, only the enums that
//! the HTTP API shows are internally tagged or untagged.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Action, Command, Proposal};

/// Error from decoding a serialized state, proposal, command or action.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The state has a version that is no longer read.
    #[error(
        "it has format version {found}, which this release no longer reads; back up the volumes with the build that \
         wrote it (`ashlar backup create`), and restore them into a new cluster"
    )]
    Older {
        /// The version found.
        found: u16,
    },
    /// The state was written by a later release.
    #[error("it has format version {found}, which needs a later release")]
    Newer {
        /// The version found.
        found: u16,
    },
    /// The bytes are corrupt or have another type.
    #[error("it cannot be parsed: {0}")]
    Malformed(String),
    /// The state can be parsed but violates an invariant.
    #[error("it is inconsistent: {0}")]
    Inconsistent(String),
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all keys are strings or numbers, and no value is fallible")
}

pub(crate) fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    serde_json::from_slice(bytes).map_err(|error| DecodeError::Malformed(error.to_string()))
}

impl Proposal {
    /// Returns the serialized form.
    #[inline(never)]
    pub fn encode(&self) -> Vec<u8> {
        to_json(self)
    }

    /// Decodes the output of [`Proposal::encode`].
    #[inline(never)]
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        from_json(bytes)
    }
}

impl Command {
    /// Returns the serialized form.
    #[inline(never)]
    pub fn encode(&self) -> Vec<u8> {
        to_json(self)
    }

    /// Decodes the output of [`Command::encode`].
    #[inline(never)]
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        from_json(bytes)
    }
}

impl Action {
    /// Returns the serialized form.
    #[inline(never)]
    pub fn encode(&self) -> Vec<u8> {
        to_json(self)
    }

    /// Decodes the output of [`Action::encode`].
    #[inline(never)]
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        from_json(bytes)
    }
}
