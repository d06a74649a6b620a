//! Remotes: the clusters that this one is paired with.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{ApiErrorKind, ProjectName, Reason, Secret, SecretHash, SecretKey, SecretValue};

/// Maximum number of remotes, and of unused pairing tokens.
pub const REMOTES_MAX: usize = 32;

/// Maximum number of addresses of a remote.
pub const REMOTE_ADDRESSES_MAX: usize = 16;

const HOST_BYTES_MAX: usize = 253;

const CERTIFICATE_BYTES_MAX: usize = 8192;

/// The random secret of a pair of clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PairSecret(pub SecretKey);

impl SecretValue for PairSecret {
    const PURPOSE: &'static str = "pair secret";

    fn verifier(&self) -> Option<SecretHash> {
        Some(SecretHash::of(self.0.expose()))
    }
}

/// How to reach and authenticate another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remote {
    /// Its API addresses, as `HOST:PORT`.
    pub addresses: Vec<String>,
    /// The certificate of its authority, in DER encoding.
    #[serde(with = "hex")]
    pub ca_certificate: Vec<u8>,
    /// Authenticates the requests of both clusters to each other.
    pub secret: Secret<PairSecret>,
    /// The changes of either authority since the pairing.
    #[serde(default, skip_serializing_if = "RemoteTrust::is_unused")]
    pub trust: RemoteTrust,
}

/// The effect of rotations of their authorities on a pair of clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RemoteTrust {
    /// The certificate of the remote's second authority during its rotation, in DER encoding; otherwise empty.
    #[serde(with = "hex")]
    pub second_certificate: Vec<u8>,
    /// The [digest](Self::digest) of the authorities that the remote has confirmed that it trusts for this cluster.
    pub confirmed: Option<SecretHash>,
}

impl RemoteTrust {
    /// Returns a hash of certificates that does not depend on their order.
    pub fn digest<'a>(certificates: impl Iterator<Item = &'a [u8]>) -> SecretHash {
        let mut hashes: Vec<_> = certificates.map(|der| SecretHash::of(der).0).collect();
        hashes.sort_unstable();
        SecretHash::of(&hashes.concat())
    }

    fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl Remote {
    /// Returns the certificates of its authorities. No other is trusted for it.
    pub fn ca_certificates(&self) -> impl Iterator<Item = &[u8]> {
        let second = Some(self.trust.second_certificate.as_slice()).filter(|der| !der.is_empty());
        std::iter::once(self.ca_certificate.as_slice()).chain(second)
    }

    /// Checks the addresses and the size of the certificate.
    pub fn check(&self) -> Result<(), Reason> {
        let cause = if !(1..=REMOTE_ADDRESSES_MAX).contains(&self.addresses.len()) {
            format!("a cluster must have 1 to {REMOTE_ADDRESSES_MAX} addresses")
        } else if !self.addresses.iter().all(|address| is_address(address)) {
            "each address must look like HOST:PORT".to_owned()
        } else if !self.ca_certificates().all(|der| (1..=CERTIFICATE_BYTES_MAX).contains(&der.len())) {
            format!("the CA certificate must have 1 to {CERTIFICATE_BYTES_MAX} bytes")
        } else {
            return Ok(());
        };
        Err(Reason::new(ApiErrorKind::Invalid, cause))
    }
}

fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    (1..=HOST_BYTES_MAX).contains(&host.len())
        && port.parse::<u16>().is_ok_and(|number| number.to_string() == port)
        && (is_name || text.parse::<core::net::SocketAddr>().is_ok())
}

/// The storage limits of a remote. Unlike a [`Remote`], no part of them comes from the other cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteLimits {
    /// Limits the total size of the volumes that it mirrors to this cluster; `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// The projects in which it may create replicas. It needs no permission outside of projects.
    pub projects: BTreeSet<ProjectName>,
}

/// An unused token with which one cluster can pair with this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PairingToken {
    /// The hash of its secret.
    pub hash: SecretHash,
    /// When it expires, in milliseconds since 1970 UTC.
    pub expires_at_ms: u64,
    /// Whether its holder may take the place of an existing remote.
    pub replace: bool,
    /// The quota of the remote, as in [`RemoteChange::SetLimits`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
}

/// A change of a remote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RemoteChange {
    /// Issue its pairing token, in place of an earlier one.
    CreateToken(PairingToken),
    /// Add it, and consume its token.
    Redeem {
        /// The hash of the token's secret.
        token: SecretHash,
        /// The token's holder.
        remote: Remote,
    },
    /// Add it, after it has accepted this cluster.
    Add {
        /// The other cluster.
        remote: Remote,
        /// Whether it may take the place of an existing remote.
        replace: bool,
        /// The quota of the remote, as in [`RemoteChange::SetLimits`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quota_bytes: Option<u64>,
    },
    /// Replace its addresses.
    SetAddresses(Vec<String>),
    /// Change its [`RemoteLimits`]. Omitted fields are unchanged.
    SetLimits {
        /// Its quota; `Some(0)` for no limit.
        quota_bytes: Option<u64>,
        /// Its projects, which must exist.
        projects: Option<BTreeSet<ProjectName>>,
    },
    /// Replace the certificates of its authorities.
    SetAuthorities {
        /// The [digest](RemoteTrust::digest) of those that have authenticated the new ones.
        from: SecretHash,
        /// See [`Remote::ca_certificate`].
        #[serde(with = "hex")]
        first: Vec<u8>,
        /// See [`RemoteTrust::second_certificate`].
        #[serde(with = "hex")]
        second: Vec<u8>,
    },
    /// Set [`RemoteTrust::confirmed`].
    ConfirmAuthorities(SecretHash),
    /// Revoke its secret and its token.
    Remove {
        /// Proceed even if it has mirrors, which then stall.
        force: bool,
    },
}
