//! The cluster's identity and certificate authority.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{ApiErrorKind, CaRotation, Reason, Rotations, Secret, SecretHash, SecretKey};

/// Maximum size of the CA certificate, in bytes.
const CERTIFICATE_BYTES_MAX: usize = 8192;

/// The identity of a quorum. A recovery replaces it; [`History::cluster`](crate::History::cluster) stays.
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
    /// The rotations of the authority and of the nodes' keys.
    #[serde(default, skip_serializing_if = "Rotations::is_unused")]
    pub rotations: Rotations,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Cluster {
    /// Returns the certificates of the trusted authorities, beginning with the one that issues.
    pub fn ca_certificates(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(self.ca_certificate.as_slice())
            .chain(self.rotations.ca.as_ref().map(CaRotation::certificate))
    }

    /// Returns the certificate of the authority that issues the API's certificates.
    pub fn api_issuer_certificate(&self) -> &[u8] {
        self.rotations.api.current.as_ref().map_or(&self.ca_certificate, |issuer| &issuer.certificate)
    }

    /// Returns the certificates that paired clusters should trust. An issuer for the API takes the place of all
    /// authorities, because a removed node may have their keys.
    pub fn certificates_for_remotes(&self) -> impl Iterator<Item = &[u8]> {
        let second = self.rotations.ca.as_ref().filter(|_| self.rotations.api.current.is_none());
        std::iter::once(self.api_issuer_certificate()).chain(second.map(CaRotation::certificate))
    }

    /// Returns the key of the traces of withheld secrets, unless a master key wraps it. No device has it. A rotation
    /// does not change it, so that an earlier backup still recognizes its secrets.
    pub(crate) fn tag_key(&self) -> Option<SecretHash> {
        match &self.rotations.tag_key {
            Some(key) => Some(SecretHash(*key.plain()?.expose())),
            None => Some(SecretHash::of(&[&b"ashlar withheld "[..], self.ca_key.plain()?.expose()].concat())),
        }
    }

    pub(crate) fn check(&self) -> Result<(), Reason> {
        self.ca_certificates().chain([self.api_issuer_certificate()]).try_for_each(check_certificate)
    }
}

pub(crate) fn check_certificate(der: &[u8]) -> Result<(), Reason> {
    let length = der.len();
    if (1..=CERTIFICATE_BYTES_MAX).contains(&length) {
        return Ok(());
    }
    let cause = format!("the CA certificate must have 1 to {CERTIFICATE_BYTES_MAX} bytes, not {length}");
    Err(Reason::new(ApiErrorKind::Invalid, cause))
}
