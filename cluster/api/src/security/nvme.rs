//! The NVMe keys of hosts, and the TLS policies of targets.

use ashlar_state::{DhchapGroup, DhchapHash, DhchapSecret, TlsPolicy, TlsSecret};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// New NVMe keys or algorithms for a host. Omitted fields are unchanged. No response contains a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NvmeKeysRequest {
    /// The DH-HMAC-CHAP key that authenticates the host, as `DHHC-1:...`.
    #[schema(value_type = Option<String>, write_only)]
    pub dhchap_key: Option<DhchapSecret>,
    /// The DH-HMAC-CHAP key that authenticates the controller. Requires a new `dhchap_key`.
    #[schema(value_type = Option<String>, write_only)]
    pub dhchap_ctrl_key: Option<DhchapSecret>,
    /// The weakest hash function to accept; initially `sha256`.
    pub dhchap_hash: Option<DhchapHash>,
    /// The weakest Diffie-Hellman group to accept; initially `ffdhe2048`.
    pub dhchap_group: Option<DhchapGroup>,
    /// The pre-shared key for TLS, as `NVMeTLSkey-1:...`.
    #[schema(value_type = Option<String>, write_only)]
    pub tls_key: Option<TlsSecret>,
    /// Whether to revoke the replaced keys at once, and close the connections that use them.
    #[serde(default)]
    pub compromised: bool,
}

/// The new TLS policy of a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TlsPolicyRequest {
    /// The policy.
    pub policy: TlsPolicy,
}

/// The DH-HMAC-CHAP settings of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DhchapView {
    /// Whether there is a key that authenticates the controller.
    pub bidirectional: bool,
    /// The weakest hash function that is accepted.
    pub hash: DhchapHash,
    /// The weakest Diffie-Hellman group that is accepted.
    pub group: DhchapGroup,
}
