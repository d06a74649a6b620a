//! The master keys that one node has. They are not replicated, and no rule of the state uses them.

use std::sync::{Arc, Mutex, MutexGuard};

use ashlar_crypto::wrap::MasterKey;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::value::{KeyId, Secret, SecretValue};
use crate::error::truncate_failure;
use crate::{ApiErrorKind, Reason};

pub(crate) const SEE_STATUS: &str = "`ashlar master-key status` shows the keys that each node has";

/// The master keys that a node has reported. All fields are empty if it has no key source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeKeys {
    /// The keys that its source last yielded, newest last.
    pub listed: Vec<KeyId>,
    /// The keys that it has only in memory, and loses at a restart.
    pub retained: Vec<KeyId>,
    /// Why its source cannot be read.
    pub failure: Option<String>,
}

impl NodeKeys {
    /// Returns true if the node can use `key` now.
    pub fn has(&self, key: KeyId) -> bool {
        self.listed.contains(&key) || self.retained.contains(&key)
    }
}

/// Maximum number of keys that a node's key source lists, and that a cluster uses at one time.
pub const MASTER_KEYS_MAX: usize = 8;

/// Parses a list of master keys: one per line as 64 hexadecimal digits, with comments after `#`.
///
/// # Errors
/// If a line is invalid, or the number of keys is out of range. The message quotes nothing.
pub fn parse_master_keys(text: &[u8]) -> Result<Vec<MasterKey>, String> {
    let mut keys = Vec::new();
    for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let digits = line.split(|byte| *byte == b'#').next().unwrap_or_default().trim_ascii();
        if digits.is_empty() {
            continue;
        }
        if keys.len() == MASTER_KEYS_MAX {
            return Err(format!("it has more than {MASTER_KEYS_MAX} keys"));
        }
        let mut bytes = Zeroizing::new([0_u8; 32]);
        hex::decode_to_slice(digits, bytes.as_mut_slice())
            .map_err(|_| format!("line {} is not a key of 64 hexadecimal digits", index + 1))?;
        keys.push(MasterKey::new(*bytes));
    }
    if keys.is_empty() { Err("it has no key".to_owned()) } else { Ok(keys) }
}

/// A handle to the master keys of a node, usable from any thread. By default, the node has no key source.
#[derive(Debug, Clone, Default)]
pub struct KeyRing(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    keys: Mutex<Keys>,
    changed: event_listener::Event,
}

#[derive(Debug, Default)]
struct Keys {
    listed: Vec<MasterKey>,
    retained: Vec<MasterKey>,
    failure: Option<String>,
    generation: u64,
}

impl Keys {
    fn report(&self) -> NodeKeys {
        let ids = |keys: &[MasterKey]| -> Vec<KeyId> { keys.iter().map(KeyId::of).collect() };
        NodeKeys { listed: ids(&self.listed), retained: ids(&self.retained), failure: self.failure.clone() }
    }
}

impl KeyRing {
    /// Records the result of reading the key source. A key that the source no longer yields is retained until
    /// [`KeyRing::forget_unused`], so that neither an outage of the source nor a mistake interrupts I/O.
    pub fn set(&self, read: Result<Vec<MasterKey>, String>) {
        self.change(|keys| match read {
            Ok(listed) => {
                keys.retained.append(&mut keys.listed);
                keys.retained.retain(|old| listed.iter().all(|new| new.fingerprint() != old.fingerprint()));
                keys.retained.truncate(2 * MASTER_KEYS_MAX);
                (keys.listed, keys.failure) = (listed, None);
            }
            Err(cause) => keys.failure = Some(truncate_failure(&cause)),
        });
    }

    /// Drops the keys that the source no longer lists, unless they are among `used`.
    pub fn forget_unused(&self, used: &[KeyId]) {
        self.change(|keys| keys.retained.retain(|key| used.contains(&KeyId::of(key))));
    }

    fn change(&self, change: impl FnOnce(&mut Keys)) {
        let mut keys = self.keys();
        let before = keys.report();
        change(&mut keys);
        if keys.report() != before {
            keys.generation += 1;
            drop(keys);
            self.0.changed.notify(usize::MAX);
        }
    }

    /// Returns the fingerprints of the keys.
    pub fn report(&self) -> NodeKeys {
        self.keys().report()
    }

    /// Returns a number that increases whenever [`KeyRing::report`] changes.
    pub fn generation(&self) -> u64 {
        self.keys().generation
    }

    /// Waits until the generation is not `seen`.
    pub async fn changed(&self, seen: u64) {
        let listener = self.0.changed.listen();
        if self.generation() == seen {
            listener.await;
        }
    }

    /// Returns the value of `secret`.
    ///
    /// # Errors
    /// [`ApiErrorKind::Unavailable`] if this node lacks the master key.
    pub fn reveal<T: SecretValue>(&self, secret: &Secret<T>) -> Result<T, Reason> {
        match secret {
            Secret::Plain(value) => Ok(value.clone()),
            Secret::Wrapped(wrapped) => wrapped.open(&self.key(wrapped.master_key)?),
            Secret::Withheld(_) => {
                let cause = "the secret was not recovered, because no master key wrapped it";
                Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("set a new one"))
            }
        }
    }

    pub(crate) fn key(&self, id: KeyId) -> Result<MasterKey, Reason> {
        let keys = self.keys();
        keys.listed.iter().chain(&keys.retained).find(|key| KeyId::of(key) == id).cloned().ok_or_else(|| {
            Reason::new(ApiErrorKind::Unavailable, format!("this node does not have master key {id}"))
                .hint(SEE_STATUS)
        })
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.0.keys.lock().expect("no panic while held")
    }
}
