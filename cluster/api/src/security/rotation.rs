//! Rotations of the cluster's CA and of the nodes' keys.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use ashlar_state::{CaRotation, KeyRotation, Node, SecretHash, State};

/// The certificates that clients should trust.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CaBundleView {
    /// The contents of `ca.pem`: one certificate, or two during a rotation.
    pub pem: String,
}

/// Returns the value of the [`ISSUER_HEADER`](crate::ISSUER_HEADER), unless the CA issues the API's certificates.
pub fn issuer_header(state: &State) -> Option<String> {
    let issuer = state.membership().cluster()?.rotations.api.current.as_ref()?;
    Some(format!("{} {}", issuer.generation, hex::encode(&issuer.certificate)))
}

/// A step in the rotation of the CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CaStep {
    /// Create a new CA, and trust both.
    Prepare,
    /// Issue all certificates from the new CA.
    Switch,
    /// Stop trusting the previous CA.
    Retire,
    /// Drop a new CA that is not in use yet.
    Cancel,
}

/// A request for one step in the rotation of the CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateCaRequest {
    /// The step.
    pub step: CaStep,
    /// Switch although some paired clusters do not trust the new CA. They must then pair again.
    #[serde(default)]
    pub force: bool,
}

/// The phase of the CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CaPhase {
    /// There is one CA.
    Stable,
    /// A new CA is trusted too, but issues nothing yet.
    Prepared,
    /// The new CA issues, and the previous one is still trusted.
    Switched,
}

/// The CA, the nodes' keys, and their rotations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RotationView {
    /// The phase of the CA.
    pub phase: CaPhase,
    /// The SHA-256 of each trusted CA certificate, beginning with the one that issues.
    pub ca_fingerprints: Vec<String>,
    /// The nodes that have not confirmed the phase of the CA.
    pub waiting_for_nodes: Vec<String>,
    /// The paired clusters that have not confirmed that they trust exactly these certificates.
    pub waiting_for_remotes: Vec<String>,
    /// The members.
    pub nodes: Vec<NodeKeyView>,
}

/// The key with which a node authenticates to its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeKeyView {
    /// The node.
    pub name: String,
    /// The first 8 bytes of the SHA-256 of its public key.
    pub fingerprint: Option<String>,
    /// True from the request for a rotation until the previous key is refused.
    pub rotating: bool,
    /// The nodes that the rotation waits for.
    pub waiting_for_nodes: Vec<String>,
}

impl RotationView {
    /// Returns the view of `state`.
    pub fn of(state: &State) -> Self {
        let membership = state.membership();
        let unconfirmed = |step: u64| -> Vec<String> {
            membership.unconfirmed_nodes(step).map(|it| it.name.to_string()).collect()
        };
        let key_view = |node: &Node| {
            let rotation = membership.key_rotation(node.node_id);
            let waiting_for_nodes = match rotation {
                None => Vec::new(),
                Some(KeyRotation::Announced { step, .. }) if !unconfirmed(step).is_empty() => {
                    unconfirmed(step)
                }
                Some(_) => vec![node.name.to_string()],
            };
            NodeKeyView {
                name: node.name.to_string(),
                fingerprint: node.public_key.map(|key| hex::encode(&SecretHash::of(&key.0).0[..8])),
                rotating: rotation.is_some(),
                waiting_for_nodes,
            }
        };
        let ca = state.membership().cluster().and_then(|cluster| cluster.rotations.ca.as_ref());
        let certificates =
            state.membership().cluster().into_iter().flat_map(|cluster| cluster.ca_certificates());
        Self {
            phase: match ca {
                None => CaPhase::Stable,
                Some(CaRotation::Prepared { .. }) => CaPhase::Prepared,
                Some(CaRotation::Switched { .. }) => CaPhase::Switched,
            },
            ca_fingerprints: certificates.map(|der| hex::encode(SecretHash::of(der).0)).collect(),
            waiting_for_nodes: unconfirmed(ca.map_or(0, CaRotation::step)),
            waiting_for_remotes: state
                .mirrors()
                .unaware_remotes(membership)
                .map(ToString::to_string)
                .collect(),
            nodes: state.membership().nodes().values().filter(|node| !node.removed).map(key_view).collect(),
        }
    }
}
