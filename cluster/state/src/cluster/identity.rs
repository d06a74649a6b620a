//! The cluster's identity and certificate authority, and the types of keys and hashes.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::machine::apply::Outcome;
use crate::{ApiErrorKind, Event, Reason, Secret, SecretValue, State};

/// Maximum size of the CA certificate, in bytes.
const CERTIFICATE_BYTES_MAX: usize = 8192;

/// The SHA-256 of a token's secret. It does not reveal the secret, so comparisons need not take constant time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretHash(#[serde(with = "hex")] pub [u8; 32]);

impl SecretHash {
    /// Returns the hash of `secret`.
    pub fn of(secret: &[u8]) -> Self {
        Self(Sha256::digest(secret).into())
    }
}

/// An Ed25519 public key (RFC 8032).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PublicKey(#[serde(with = "hex")] pub [u8; 32]);

/// An Ed25519 private key. `Debug` redacts it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretKey(#[serde(with = "hex")] [u8; 32]);

impl SecretKey {
    /// Wraps the bytes of a key.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the key, for signing.
    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }
}

impl SecretValue for SecretKey {
    const PURPOSE: &'static str = "CA key";
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The identity of a cluster. It never changes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// UUID.
    pub id: Uuid,
    /// The self-signed certificate of the cluster's authority, in DER encoding; 1 to 8192 bytes.
    #[serde(with = "hex")]
    pub ca_certificate: Vec<u8>,
    /// The authority's key. Its holder can impersonate every node.
    pub ca_key: Secret<SecretKey>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Cluster {
    pub(crate) fn check(&self) -> Result<(), Reason> {
        let length = self.ca_certificate.len();
        if (1..=CERTIFICATE_BYTES_MAX).contains(&length) {
            return Ok(());
        }
        let cause = format!("the CA certificate must have 1 to {CERTIFICATE_BYTES_MAX} bytes, not {length}");
        Err(Reason::new(ApiErrorKind::Invalid, cause))
    }
}

impl State {
    /// Returns the cluster's identity, once it is initialized.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    pub(crate) fn init_cluster(&mut self, cluster: &Cluster) -> Outcome {
        match &self.cluster {
            Some(existing) if existing == cluster => return Ok(Vec::new()),
            Some(existing) => {
                let cause = format!("the cluster is already initialized with the UUID {}", existing.id);
                return Err(Reason::new(ApiErrorKind::Exists, cause));
            }
            None => cluster.check()?,
        }
        self.cluster = Some(cluster.clone());
        Ok(vec![Event::ClusterInitialized])
    }
}
