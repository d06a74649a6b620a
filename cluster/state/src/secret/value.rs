//! Secrets that are stored either plain or wrapped by a master key.

use std::fmt;
use std::str::FromStr;

use ashlar_crypto::wrap::MasterKey;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use zeroize::Zeroizing;

use super::key_ring::KeyRing;
use super::keys::SecretHash;
use crate::{ApiErrorKind, Reason};

/// A secret is padded to a multiple of this size, which hides its exact length.
const PADDING_BYTES: usize = 32;

/// The fingerprint of a master key. It is not secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyId(#[serde(with = "hex")] [u8; 8]);

impl KeyId {
    /// Returns the fingerprint of `key`.
    pub fn of(key: &MasterKey) -> Self {
        Self(key.fingerprint())
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for KeyId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; 8];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| "a key fingerprint has 16 hexadecimal digits")?;
        Ok(Self(bytes))
    }
}

/// A value that a [`Secret`] can hold.
pub trait SecretValue: Clone + Serialize + DeserializeOwned {
    /// Selects the wrapping key. It must be unique to the type, and can never change.
    const PURPOSE: &'static str;

    /// Returns a hash that lets a node without the master key verify the value. Only for random values.
    fn verifier(&self) -> Option<SecretHash> {
        None
    }
}

/// The JSON of a secret, wrapped by a master key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wrapped {
    pub(crate) master_key: KeyId,
    #[serde(with = "hex")]
    ciphertext: Vec<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    verifier: Option<SecretHash>,
}

impl Wrapped {
    fn new<T: SecretValue>(value: &T, key: &MasterKey) -> Self {
        let mut json = Zeroizing::new(serde_json::to_vec(value).expect("a secret has no fallible values"));
        let padded_bytes = json.len().next_multiple_of(PADDING_BYTES);
        json.resize(padded_bytes, b' ');
        Self {
            master_key: KeyId::of(key),
            ciphertext: key.wrap(T::PURPOSE, &json),
            verifier: value.verifier(),
        }
    }

    pub(crate) fn open<T: SecretValue>(&self, key: &MasterKey) -> Result<T, Reason> {
        let json = key.unwrap(T::PURPOSE, &self.ciphertext);
        json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(|| {
            Reason::new(ApiErrorKind::Failed, format!("the wrapped {} is corrupt", T::PURPOSE))
        })
    }
}

/// A secret in the state or in an action. [`KeyRing::reveal`] returns its value, and `Debug` redacts it.
///
/// Under one master key, two secrets are equal exactly if their values are.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Secret<T> {
    /// Not wrapped, or not yet. It is serialized like the value itself.
    Plain(T),
    /// Wrapped.
    Wrapped(Box<Wrapped>),
    /// It was plain, and therefore left out of the copy from which the state was recovered; or its master key was lost.
    Withheld(Withheld),
}

/// The trace of a plain secret in a copy of the state. It reveals nothing, but lets an older state with the secret
/// recognize it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Withheld {
    withheld: SecretHash,
}

impl Withheld {
    /// Returns the trace of the encoded secret `encoded` under `key`.
    pub(crate) fn new(key: &SecretHash, encoded: &[u8]) -> Self {
        let inner = SecretHash::of(&Zeroizing::new([&key.0[..], encoded].concat()));
        Self { withheld: SecretHash::of(&[key.0, inner.0].concat()) }
    }
}

impl<T> Secret<T> {
    /// Returns the value unless it is wrapped.
    pub fn plain(&self) -> Option<&T> {
        match self {
            Self::Plain(value) => Some(value),
            Self::Wrapped(_) | Self::Withheld(_) => None,
        }
    }

    /// Returns true if the value was lost in a recovery.
    pub(crate) fn is_withheld(&self) -> bool {
        matches!(self, Self::Withheld(_))
    }

    /// Returns the value of a secret that a client has supplied.
    ///
    /// # Errors
    /// If it is wrapped. Unwrapping it would let the client use a secret that it does not know.
    pub fn supplied(&self) -> Result<&T, Reason> {
        self.plain().ok_or_else(not_plain)
    }

    /// Returns the master key that wraps it.
    pub fn master_key(&self) -> Option<KeyId> {
        match self {
            Self::Plain(_) | Self::Withheld(_) => None,
            Self::Wrapped(wrapped) => Some(wrapped.master_key),
        }
    }
}

pub(crate) fn not_plain() -> Reason {
    Reason::new(ApiErrorKind::Invalid, "a request cannot contain a wrapped secret")
}

impl<T: SecretValue> Secret<T> {
    /// Returns the [`SecretValue::verifier`] of the value.
    pub fn verifier(&self) -> Option<SecretHash> {
        match self {
            Self::Plain(value) => value.verifier(),
            Self::Wrapped(wrapped) => wrapped.verifier,
            Self::Withheld(_) => None,
        }
    }
}

impl<T> From<T> for Secret<T> {
    fn from(value: T) -> Self {
        Self::Plain(value)
    }
}

impl<T> fmt::Debug for Secret<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// An untagged enum would discard the error message of `T`.
impl<'de, T: DeserializeOwned> Deserialize<'de> for Secret<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        match value.get("master_key").is_some() {
            true => serde_json::from_value(value).map(Self::Wrapped),
            false if value.get("withheld").is_some() => serde_json::from_value(value).map(Self::Withheld),
            false => serde_json::from_value(value).map(Self::Plain),
        }
        .map_err(D::Error::custom)
    }
}

/// A [`Secret`] of any type.
pub(crate) trait AnySecret {
    fn wrapped_by(&self) -> Option<KeyId>;
    fn encode(&self) -> Vec<u8>;
    /// Returns the value, wrapped by the master key `to`.
    fn rewrapped(&self, keys: &KeyRing, to: KeyId) -> Result<Wrapped, Reason>;
    fn set_wrapped(&mut self, wrapped: Wrapped);
    fn make_plain(&mut self, keys: &KeyRing) -> Result<(), Reason>;
    fn withheld(&self) -> Option<Withheld>;
    fn withhold(&mut self, trace: Withheld);
    /// Replaces the secret by the output of [`Self::encode`], unless that has another type.
    fn decode(&mut self, encoded: &[u8]);
}

impl<T: SecretValue> AnySecret for Secret<T> {
    fn wrapped_by(&self) -> Option<KeyId> {
        self.master_key()
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a secret has no fallible values")
    }

    fn rewrapped(&self, keys: &KeyRing, to: KeyId) -> Result<Wrapped, Reason> {
        Ok(Wrapped::new(&keys.reveal(self)?, &keys.key(to)?))
    }

    fn set_wrapped(&mut self, wrapped: Wrapped) {
        *self = Self::Wrapped(Box::new(wrapped));
    }

    fn make_plain(&mut self, keys: &KeyRing) -> Result<(), Reason> {
        *self = Self::Plain(keys.reveal(self)?);
        Ok(())
    }

    fn withheld(&self) -> Option<Withheld> {
        if let Self::Withheld(trace) = self { Some(*trace) } else { None }
    }

    fn withhold(&mut self, trace: Withheld) {
        *self = Self::Withheld(trace);
    }

    fn decode(&mut self, encoded: &[u8]) {
        if let Ok(secret) = serde_json::from_slice(encoded) {
            *self = secret;
        }
    }
}

/// Erases the type of `secret`.
pub(crate) fn erase<T: SecretValue>(secret: &mut Secret<T>) -> &mut dyn AnySecret {
    secret
}

/// The secrets of one holder.
pub(crate) type Secrets<'a> = Vec<&'a mut dyn AnySecret>;
