//! The data keys of encrypted groups.
//!
//! A key lives as long as its group's record. That outlasts every reference to the group's data: the bases of clones
//! keep their group, and the shared blocks of a dedup domain are a group of their own.

use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use crate::{Group, KeyId, SecretValue};

/// The number of replica nodes that should be able to open an encrypted group, so that it can fail over.
pub(crate) const KEY_HOLDERS_MIN: usize = 2;

/// The random key from which the cipher of a group is derived. `Debug` redacts it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DataKey(#[serde(with = "hex")] [u8; 32]);

impl DataKey {
    /// Returns the key with these random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the key.
    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }
}

impl Drop for DataKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl SecretValue for DataKey {
    const PURPOSE: &'static str = "data key";
}

impl Group {
    /// Returns true if the group's data and metadata are encrypted on the devices. This never changes.
    pub fn is_encrypted(&self) -> bool {
        self.data_key.is_some()
    }

    /// Returns the master key that its owner needs.
    pub fn master_key(&self) -> Option<KeyId> {
        self.data_key.as_ref()?.master_key()
    }
}

pub(crate) fn adjective(is_encrypted: bool) -> &'static str {
    if is_encrypted { "encrypted" } else { "not encrypted" }
}
