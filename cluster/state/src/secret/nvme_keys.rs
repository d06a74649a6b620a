//! The values of NVMe credentials: keys in the text formats of nvme-cli, and the names of algorithms and policies.

use ashlar_crypto::interchange::{DhchapKey, Hash, TlsKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::value::SecretValue;

/// A DH-HMAC-CHAP key, serialised as `DHHC-1:...`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhchapSecret(pub DhchapKey);

/// A pre-shared key for TLS, serialised as `NVMeTLSkey-1:...`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSecret(pub TlsKey);

/// The operations that both kinds of NVMe key have.
pub trait NvmeKey: Sized {
    /// Creates a key for SHA-256, which every host supports, from the output of a secure random number generator.
    fn from_random(bytes: &[u8; 32]) -> Self;

    /// Parses a key. The error contains no part of `text`.
    fn parse(text: &str) -> Result<Self, String>;

    /// Returns the key's text, which is secret.
    fn expose(&self) -> String;
}

macro_rules! key_impls {
    ($name:ident, $key:ident, $purpose:literal) => {
        impl NvmeKey for $name {
            fn from_random(bytes: &[u8; 32]) -> Self {
                Self($key::new(Some(Hash::Sha256), bytes).expect("both formats allow 32 bytes"))
            }

            fn parse(text: &str) -> Result<Self, String> {
                let key = $key::parse(text).map_err(|error| error.to_string())?;
                // nvme-cli generates no such key, and implementations derive different secrets from one.
                if key.hash().is_some_and(|hash| hash.digest_bytes() != key.bytes().len()) {
                    return Err("the key's length does not match its hash function".into());
                }
                Ok(Self(key))
            }

            fn expose(&self) -> String {
                self.0.to_text().as_str().to_owned()
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0.to_text())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::parse(&String::deserialize(deserializer)?).map_err(de::Error::custom)
            }
        }

        impl SecretValue for $name {
            const PURPOSE: &'static str = $purpose;
        }
    };
}

key_impls!(DhchapSecret, DhchapKey, "DH-HMAC-CHAP key");

key_impls!(TlsSecret, TlsKey, "TLS key");

/// Returns true if `text` appears to contain an NVMe key, so that an error must not quote it.
pub fn contains_nvme_key(text: &str) -> bool {
    text.contains("DHHC-1:0") || text.contains("NVMeTLSkey-1:0")
}

/// The hash function of a DH-HMAC-CHAP exchange.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DhchapHash {
    /// SHA-256.
    #[default]
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

impl DhchapHash {
    /// All hash functions.
    pub const ALL: [Self; 3] = [Self::Sha256, Self::Sha384, Self::Sha512];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Sha256 => "sha256",
            Self::Sha384 => "sha384",
            Self::Sha512 => "sha512",
        }
    }
}

/// The Diffie-Hellman group of a DH-HMAC-CHAP exchange (RFC 7919).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DhchapGroup {
    /// No Diffie-Hellman exchange.
    Null,
    /// 2048 bits.
    #[default]
    Ffdhe2048,
    /// 3072 bits.
    Ffdhe3072,
    /// 4096 bits.
    Ffdhe4096,
    /// 6144 bits.
    Ffdhe6144,
    /// 8192 bits.
    Ffdhe8192,
}

impl DhchapGroup {
    /// All groups.
    pub const ALL: [Self; 6] =
        [Self::Null, Self::Ffdhe2048, Self::Ffdhe3072, Self::Ffdhe4096, Self::Ffdhe6144, Self::Ffdhe8192];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Ffdhe2048 => "ffdhe2048",
            Self::Ffdhe3072 => "ffdhe3072",
            Self::Ffdhe4096 => "ffdhe4096",
            Self::Ffdhe6144 => "ffdhe6144",
            Self::Ffdhe8192 => "ffdhe8192",
        }
    }
}

/// Which connections to a target use TLS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TlsPolicy {
    /// No connection does.
    Off,
    /// The NVMe/TCP connections of hosts that have a TLS key.
    #[default]
    Optional,
    /// All connections do, so the target admits no host over iSCSI.
    Required,
}

impl TlsPolicy {
    /// All policies.
    pub const ALL: [Self; 3] = [Self::Off, Self::Optional, Self::Required];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Optional => "optional",
            Self::Required => "required",
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
