//! Hosts: the initiators that may be allowed to connect.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Chap, Dhchap, Iqn, Name, NodeId, Nqn, Provenance, QosLimits, Rotating, Secret, TlsSecret};

/// Maximum number of hosts in a cluster.
pub const HOSTS_MAX: usize = 100_000;

/// An initiator that may be allowed to connect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// UUID.
    pub id: Uuid,
    /// Name.
    pub name: Name,
    /// NVMe host NQN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nqn: Option<Nqn>,
    /// iSCSI initiator name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iqn: Option<Iqn>,
    /// CHAP credentials for iSCSI login; `None` if no authentication is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chap: Option<Chap>,
    /// DH-HMAC-CHAP settings for NVMe/TCP; `None` if it is not required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dhchap: Option<Dhchap>,
    /// Pre-shared keys for NVMe/TCP over TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Rotating<Secret<TlsSecret>>>,
    /// QoS limits of the host, across all volumes.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// The node on whose machine it is declared to run. That node may have left the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Its origin, if a failover has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Provenance>,
    /// When it was added, in milliseconds since 1970 UTC.
    pub created_ms: u64,
}
