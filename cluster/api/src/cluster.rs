//! Request and response bodies for nodes and the cluster.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use ashlar_state::NodeRole;

/// The state of a node, as the responding node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// It answers probes.
    Up,
    /// It does not answer probes.
    Unreachable,
    /// It has left the cluster, and is listed because it had devices or volumes.
    Removed,
    /// The responding node could not determine the state.
    Unknown,
}

impl MemberState {
    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Unreachable => "unreachable",
            Self::Removed => "removed",
            Self::Unknown => "unknown",
        }
    }
}

/// A node of the cluster. A wildcard in a listen address is replaced by the node's peer address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// UUID.
    pub id: Uuid,
    /// Name.
    pub name: String,
    /// Whether it is reachable.
    pub state: MemberState,
    /// Whether it is being drained, or has been.
    #[serde(default)]
    pub draining: bool,
    /// When its maintenance expires, in milliseconds since 1970 UTC; absent if it is not in maintenance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance_until_ms: Option<u64>,
    /// Why it is unreachable; absent otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// When its lease ended, in milliseconds since 1970 UTC; absent while it has one, or if the event log no longer
    /// tells. Its figures are the last known ones, and may be that old.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_since_ms: Option<u64>,
    /// Whether it votes on changes to the control state.
    pub voter: bool,
    /// Whether it leads the control plane.
    pub leader: bool,
    /// Roles.
    pub roles: BTreeSet<NodeRole>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Software version at its last startup.
    pub version: String,
    /// The latest cluster version that it supported at its last startup.
    pub max_cluster_version: u16,
    /// The address at which other nodes reach it; null if it does not listen for them.
    #[schema(value_type = Option<String>)]
    pub peer_address: Option<SocketAddr>,
    /// The address of its API; null if unknown.
    #[schema(value_type = Option<String>)]
    pub api_address: Option<SocketAddr>,
    /// The addresses at which hosts reach it over NVMe/TCP.
    #[schema(value_type = Vec<String>)]
    pub nvme_addresses: Vec<SocketAddr>,
    /// The addresses at which hosts reach it over NVMe/RDMA.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub rdma_addresses: Vec<SocketAddr>,
    /// The addresses at which hosts reach it over iSCSI.
    #[schema(value_type = Vec<String>)]
    pub iscsi_addresses: Vec<SocketAddr>,
    /// Number of its devices.
    pub devices: u64,
    /// Total size of its devices, in bytes.
    pub device_bytes: u64,
    /// The live data that its devices can hold, in bytes.
    #[serde(default)]
    pub usable_bytes: u64,
    /// The approximate live data that is assigned to it, in bytes. A replica that moves counts on both nodes.
    #[serde(default)]
    pub data_bytes: u64,
    /// The highest utilization among its `classes`, in percent; null without a usable device.
    #[serde(default)]
    pub utilization_percent: Option<u64>,
    /// The figures of each class of its devices.
    #[serde(default)]
    pub classes: BTreeMap<String, NodeClassView>,
    /// Number of its volumes.
    pub volumes: u64,
    /// Number of groups with replicas on several nodes of which it stores data.
    #[serde(default)]
    pub replicas: u64,
    /// Number of these groups that it serves.
    #[serde(default)]
    pub owned_groups: u64,
    /// When it created or joined the cluster, in milliseconds since 1970 UTC.
    pub created_ms: u64,
}

/// The devices of one class on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeClassView {
    /// Number of the devices.
    pub devices: u64,
    /// The live data that they can hold, in bytes.
    pub usable_bytes: u64,
    /// The approximate live data that is assigned to them, in bytes.
    pub data_bytes: u64,
    /// `data_bytes` in percent of `usable_bytes`; null without a usable device.
    pub utilization_percent: Option<u64>,
}

/// All nodes, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberList {
    /// The nodes.
    pub nodes: Vec<MemberView>,
}

/// An update of a node. Omitted fields are unchanged. At its next startup, the node reapplies the roles and
/// labels that its configuration file sets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateNodeRequest {
    /// New set of roles; at least one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roles: Option<BTreeSet<NodeRole>>,
    /// Labels to set, or to remove where the value is null. Other labels are unchanged.
    #[serde(default)]
    pub labels: BTreeMap<String, Option<String>>,
}

/// A join token to create.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateJoinTokenRequest {
    /// Lifetime of the token in milliseconds, from 1 s to 7 days; by default 1 hour. A reusable token may last up
    /// to 365 days; by default 24 hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_for_ms: Option<u64>,
    /// Whether the token admits any number of nodes instead of one.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub reusable: bool,
}

/// A join token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenSummary {
    /// Public identifier, with which the token is revoked.
    pub id: String,
    /// Whether it admits any number of nodes instead of one.
    pub reusable: bool,
    /// When it expires, in milliseconds since 1970 UTC.
    pub expires_at_ms: u64,
    /// Names of the nodes that have joined with it.
    pub nodes: Vec<String>,
}

/// The join tokens that have not expired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenList {
    /// The tokens, ordered by expiry.
    pub tokens: Vec<JoinTokenSummary>,
}

/// A new join token.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenView {
    /// Public identifier, with which the token is revoked.
    #[serde(default)]
    pub id: String,
    /// The token. It is a secret, and cannot be shown again.
    pub token: String,
    /// When it expires, in milliseconds since 1970 UTC.
    pub expires_at_ms: u64,
}

impl std::fmt::Debug for JoinTokenView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinTokenView").field("expires_at_ms", &self.expires_at_ms).finish_non_exhaustive()
    }
}

/// What a removed node could still do if it were in the hands of an intruder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovalView {
    /// The members that have not confirmed the removal. Each trusts the removed node until it reaches another member.
    pub unconfirmed_nodes: Vec<String>,
    /// Whether the node could read the key of the CA. Clients that verify with that CA alone then trust the node
    /// until the CA is rotated.
    pub has_ca_key: bool,
    /// Whether the cluster has yet to replace the issuer of the API's certificates. Until then, all clients trust the node.
    pub is_issuer_due: bool,
}
