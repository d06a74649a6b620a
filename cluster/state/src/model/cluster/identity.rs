//! The cluster's identity and certificate authority.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{ApiErrorKind, Reason, Secret, SecretKey};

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
