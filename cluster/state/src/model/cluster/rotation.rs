//! Rotations of the cluster's authority and of the nodes' keys. `docs/design/credentials.md` has the design.

use serde::{Deserialize, Serialize};

use crate::{Map, NodeId, PublicKey, Secret, SecretKey};

/// The rotations of a quorum. A recovery ends them, because it replaces the authority and all members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rotations {
    /// The rotation of the authority, while there is one.
    pub ca: Option<CaRotation>,
    /// The members whose key is being replaced.
    pub keys: Map<NodeId, KeyRotation>,
    /// Counts the changes that all members must confirm.
    pub step: u64,
    /// The latest step that each member has confirmed.
    pub confirmed: Map<NodeId, u64>,
    /// True once a rotation of the authority has begun. Until then, every remote knows the authority from its pairing.
    pub has_rotated_ca: bool,
    /// The key of the traces of withheld secrets, once the authority from which it was derived is being replaced.
    pub tag_key: Option<Secret<SecretKey>>,
    /// The issuers of the API's certificates.
    pub api: ApiIssuers,
}

/// The intermediate authorities for the API's certificates. Until the first removal of a node there is none, and the
/// cluster's authority issues those certificates itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiIssuers {
    /// The generation that the issuer must have. Each removal of a node raises it, as does each later switch of the
    /// cluster's authority.
    pub required_generation: u64,
    /// The issuer in use.
    pub current: Option<ApiIssuer>,
    /// The keys of up to [`Self::EARLIER_KEYS_MAX`] earlier issuers, the newest first. Each certifies the current one.
    pub earlier_keys: Vec<Secret<SecretKey>>,
}

impl ApiIssuers {
    /// The number of replacements that a client may miss. Each adds a certificate to the API's handshakes.
    pub const EARLIER_KEYS_MAX: usize = 32;

    /// Returns true if the cluster must create a new issuer.
    pub fn is_due(&self) -> bool {
        self.current.as_ref().map_or(0, |issuer| issuer.generation) < self.required_generation
    }
}

/// An intermediate authority for the API's certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiIssuer {
    /// The [`ApiIssuers::required_generation`] of the state that its creator had.
    pub generation: u64,
    /// Its certificate from the cluster's authority, in DER encoding.
    #[serde(with = "hex")]
    pub certificate: Vec<u8>,
    /// Its key.
    pub key: Secret<SecretKey>,
}

impl Rotations {
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

/// The phase of a rotation of the authority. Both authorities are trusted in each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum CaRotation {
    /// The next authority issues nothing yet.
    Prepared {
        /// Its certificate, in DER encoding.
        #[serde(with = "hex")]
        certificate: Vec<u8>,
        /// Its key.
        key: Secret<SecretKey>,
        /// The step that the members must confirm.
        step: u64,
    },
    /// The previous authority issues nothing any more.
    Switched {
        /// Its certificate, in DER encoding.
        #[serde(with = "hex")]
        certificate: Vec<u8>,
        /// The step that the members must confirm.
        step: u64,
    },
}

impl CaRotation {
    /// Returns the certificate of the authority that is trusted, but does not issue.
    pub fn certificate(&self) -> &[u8] {
        let (Self::Prepared { certificate, .. } | Self::Switched { certificate, .. }) = self;
        certificate
    }

    /// Returns the step that the members must confirm before the next phase.
    pub fn step(&self) -> u64 {
        let (Self::Prepared { step, .. } | Self::Switched { step, .. }) = self;
        *step
    }
}

/// The phase of a rotation of a node's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum KeyRotation {
    /// The node has yet to generate its next key.
    Requested,
    /// The next key is valid too. The node uses it once all members have confirmed that.
    Announced {
        /// The next key.
        key: PublicKey,
        /// The step that the members must confirm.
        step: u64,
    },
    /// The previous key is still valid, while the connections that use it are replaced.
    Retiring {
        /// The previous key.
        key: PublicKey,
    },
}

impl KeyRotation {
    /// Returns the key that is valid besides [`Node::public_key`](crate::Node::public_key).
    pub fn second_key(self) -> Option<PublicKey> {
        match self {
            Self::Requested => None,
            Self::Announced { key, .. } | Self::Retiring { key } => Some(key),
        }
    }
}

/// A step of a rotation. Those of a node apply to their proposer, and have no effect if they are outdated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RotationAction {
    /// Trust a next authority.
    PrepareCa {
        /// Its certificate, in DER encoding.
        #[serde(with = "hex")]
        certificate: Vec<u8>,
        /// Its key.
        key: Secret<SecretKey>,
    },
    /// Drop the next authority.
    CancelCa,
    /// Issue from the next authority, and drop the key of the previous one.
    SwitchCa {
        /// Proceed although some remotes do not trust it. They must then pair again.
        force: bool,
    },
    /// Stop trusting the previous authority.
    RetireCa,
    /// Issue the API's certificates from this issuer, if one of its generation is due.
    ReplaceApiIssuer(ApiIssuer),
    /// Make a node replace its key.
    RequestKey(NodeId),
    /// Record the next key of the proposer.
    AnnounceKey(PublicKey),
    /// Record that the proposer uses this announced key.
    SwitchKey(PublicKey),
    /// Refuse this previous key of the proposer.
    RetireKey(PublicKey),
    /// Record that the proposer has stored the state with this step, and a certificate from that state's authority.
    Confirm(u64),
}

impl RotationAction {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::PrepareCa { .. } => "prepare a new CA".to_owned(),
            Self::CancelCa => "cancel the rotation of the CA".to_owned(),
            Self::SwitchCa { .. } => "switch to the new CA".to_owned(),
            Self::RetireCa => "retire the previous CA".to_owned(),
            Self::ReplaceApiIssuer(_) => "replace the issuer of the API's certificates".to_owned(),
            Self::RequestKey(node) => format!("rotate the key of node {node}"),
            Self::AnnounceKey(_) | Self::SwitchKey(_) | Self::RetireKey(_) | Self::Confirm(_) => {
                "record the progress of a rotation".to_owned()
            }
        }
    }
}
