//! The interface between a member and the replicated state.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_consensus::{ClusterId, Committed, NodeId, StateMachine};
use ashlar_peer::{Certificate, ClusterCa, PrivateKey, PublicKey, Refusal, TokenRecord};
use bytes::Bytes;

use crate::records::Admission;

/// A replicated state that also holds the cluster's authority, its join tokens and its peer addresses. All
/// methods must be deterministic.
///
/// On [`Notice::Removed`](crate::Notice::Removed), drop all tokens: a token trusts the nodes that it names.
pub trait Machine: StateMachine<Output: Send + 'static> + Default {
    /// Records a new cluster whose only member is `bootstrap_node`. Called at a bootstrap, a rebuild and a restore,
    /// after the notices about the former members. Must replace the authority and drop all tokens. After a
    /// rebuild, the bootstrap node already has a record.
    fn bootstrap(&mut self, authority: Authority, bootstrap_node: &NewNode);

    /// Returns the authority that [`Self::found`] recorded.
    fn authority(&self) -> Option<Authority>;

    /// Returns the certificate of [`Self::authority`], and that of the other trusted authority during a rotation.
    fn ca_certificates(&self) -> [Option<&[u8]>; 2];

    /// Returns the public key of a member.
    fn public_key(&self, node: NodeId) -> Option<[u8; 32]>;

    /// Returns the progress of the rotation of a member's key, if there is one.
    fn key_rotation(&self, node: NodeId) -> Option<KeyRotation>;

    /// Returns the value for [`RotationStep::Confirm`] if a rotation waits for `node`.
    fn unconfirmed_step(&self, node: NodeId) -> Option<u64>;

    /// Returns a command that records a step of its proposer. One that is outdated must have no effect.
    fn rotation_command(&self, step: RotationStep, time_ms: u64) -> Bytes;

    /// Returns false if `node` is not expected to have the authority's key. Join tokens name such nodes last.
    fn can_certify(&self, node: NodeId) -> bool;

    /// Returns the join token with this hash, as it applies to a joiner with `key`. A reusable token counts as
    /// unused unless that key has used it.
    fn token(&self, hash: &[u8; 32], key: &[u8; 32]) -> Option<Token>;

    /// Records a node, and binds `token` to its key and id. [`Self::token`] reports it as unused and valid.
    /// [`Notice::Joined`](crate::Notice::Joined) follows. Returns the member whose place it has taken, if any. That one
    /// must have no lease, and then leaves.
    ///
    /// # Errors
    /// The reason to give to the joiner, such as a duplicate name. The state must then be unchanged.
    fn add_node(&mut self, token: &[u8; 32], node: &NewNode) -> Result<Option<NodeId>, String>;

    /// Returns true if a joiner with these `details` could take the place of a member, but for that member's lease.
    fn has_live_namesake(&self, details: &[u8]) -> bool;

    /// Decides what a node with this state and these `details` does with a join token of another `quorum`.
    fn succession(&self, quorum: ClusterId, details: &[u8]) -> Succession;

    /// Returns true if the state is that of a recovery which has not ended. Repeating the start then resumes it.
    fn is_recovering(&self) -> bool;

    /// Returns the recorded peer address of a node.
    fn peer_address(&self, node: NodeId) -> Option<SocketAddr>;

    /// Returns a command that records a peer address. Any member may propose it.
    fn address_command(&self, node: NodeId, address: SocketAddr, time_ms: u64) -> Bytes;
}

/// The progress of the rotation of a member's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRotation {
    /// The member is to generate a key.
    Requested,
    /// Its peers accept this key too, but some have not confirmed that.
    Announced([u8; 32]),
    /// All members have confirmed this key, so it may be used.
    Confirmed([u8; 32]),
    /// The member uses its new key. Its peers still accept this previous one.
    Retiring([u8; 32]),
}

impl KeyRotation {
    /// Returns the key that is valid besides [`Machine::public_key`].
    pub(crate) fn second_key(self) -> Option<[u8; 32]> {
        match self {
            Self::Requested => None,
            Self::Announced(key) | Self::Confirmed(key) | Self::Retiring(key) => Some(key),
        }
    }
}

/// A member's contribution to a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationStep {
    /// It has stored the state with this step, and a certificate from that state's authority.
    Confirm(u64),
    /// It has stored the secret of this next key.
    Announce([u8; 32]),
    /// It uses this announced key, also after a restart. All join tokens must be dropped, because they pin keys.
    Switch([u8; 32]),
    /// This previous key is to be refused.
    Retire([u8; 32]),
}

/// A member's response to a join token of another quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Succession {
    /// It restarts as usual, because its own quorum has replaced that one.
    Ignore,
    /// It asks to join with these [`NewNode::details`], and replaces its store if it is admitted.
    Join(Vec<u8>),
}

/// The cluster's certificate authority. `Debug` does not print the key.
#[derive(Clone, PartialEq, Eq)]
pub struct Authority {
    /// The cluster.
    pub cluster: ClusterId,
    /// The secret Ed25519 key, or `None` if the state has it only in wrapped form.
    pub key: Option<[u8; 32]>,
    /// The self-signed certificate, in DER encoding.
    pub certificate: Vec<u8>,
}

impl Authority {
    pub(crate) fn of(ca: &ClusterCa) -> Self {
        let key = Some(*ca.key().secret_bytes());
        let certificate = ca.certificate().0.clone();
        Self { cluster: ClusterId(ca.cluster().0), key, certificate }
    }

    /// Returns `None` if the key is missing, or if the parts do not belong together.
    #[must_use]
    pub fn into_ca(self) -> Option<ClusterCa> {
        let cluster = ashlar_peer::ClusterId(self.cluster.0);
        let key = PrivateKey::from_secret_bytes(self.key?);
        ClusterCa::restore(cluster, key, Certificate(self.certificate)).ok()
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// The record of a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// The time from which the token is refused, in milliseconds since 1970.
    pub expires_at_ms: u64,
    /// The public key and the id of the node that has used the token.
    pub used_by: Option<([u8; 32], NodeId)>,
}

/// A node that creates or joins a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewNode {
    /// The id that the cluster has assigned.
    pub id: NodeId,
    /// The node's public Ed25519 key.
    pub key: [u8; 32],
    /// The address at which peers reach the node. Only a bootstrap node may lack one.
    pub address: Option<SocketAddr>,
    /// The node's [`Config::details`](crate::Config::details). Those of a joiner are untrusted input.
    pub details: Vec<u8>,
    /// The time of the request, in milliseconds since 1970.
    pub time_ms: u64,
}

/// Returns the node that has joined with this token and key, or `None` if the token is still unused.
pub(crate) fn check_token(machine: &impl Machine, admission: &Admission) -> Result<Option<NodeId>, Refusal> {
    let Token { expires_at_ms, used_by } =
        machine.token(&admission.token, &admission.key).ok_or(Refusal::UnknownToken)?;
    let used_by = used_by.map(|(key, node)| (PublicKey(key), peer_id(node)));
    // No node has id 0.
    let unused = ashlar_peer::NodeId(0);
    let node =
        TokenRecord { expires_at_ms, used_by }.redeem(PublicKey(admission.key), admission.time_ms, unused)?;
    Ok(NodeId::new(node.0))
}

/// Returns the expiry of a new member's certificate.
pub(crate) fn certificate_expiry_ms(now_ms: u64, lifetime: Duration) -> u64 {
    now_ms.saturating_add(u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX))
}

pub(crate) fn peer_id(node: NodeId) -> ashlar_peer::NodeId {
    ashlar_peer::NodeId(node.get())
}

/// Adds the redemption of tokens to a [`Machine`].
#[derive(Clone, Default)]
pub(crate) struct Replicated<M>(pub M);

impl<M: Machine> StateMachine for Replicated<M> {
    type Output = M::Output;

    fn apply(&mut self, batch: &[Committed]) -> Vec<M::Output> {
        self.0.apply(batch)
    }

    fn check_command(data: &[u8]) -> Result<(), String> {
        M::check_command(data)
    }

    fn check_admission(data: &[u8]) -> Result<(), String> {
        Admission::decode(data).map(drop).map_err(|error| error.to_string())
    }

    fn can_all_members_decode(&self, command: &[u8]) -> bool {
        self.0.can_all_members_decode(command)
    }

    fn leave_committed(&mut self) {
        self.0.leave_committed();
    }

    fn leave_quorum(&mut self) {
        self.0.leave_quorum();
    }

    fn admit(&mut self, id: NodeId, data: &[u8]) -> Result<Option<NodeId>, String> {
        let admission = Admission::decode(data).map_err(|error| error.to_string())?;
        if check_token(&self.0, &admission) != Ok(None) {
            return Err("the token is not valid".to_owned());
        }
        let Admission { token, key, time_ms, application } = admission;
        let address = Some(application.address);
        let details = application.details;
        self.0.add_node(&token, &NewNode { id, key, address, details, time_ms })
    }

    fn version(&self) -> u16 {
        self.0.version()
    }

    fn purges(&self) -> u64 {
        self.0.purges()
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        self.0.snapshot(out);
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        M::restore(bytes).map(Self)
    }
}
