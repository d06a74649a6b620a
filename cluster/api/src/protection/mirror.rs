//! Paired clusters, and the asynchronous mirroring of groups between them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Finding, Health};

/// The text of a pairing token. `Debug` redacts it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct PairingTokenText(pub String);

impl std::fmt::Debug for PairingTokenText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

/// Request to create a token with which one other cluster can pair with this one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreatePairingTokenRequest {
    /// The name that the other cluster gets here.
    pub name: String,
    /// API addresses of this cluster, as `HOST:PORT`. By default, its nodes with the port of this request.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Whether the other cluster takes the place of the remote with that name, including its mirrors.
    #[serde(default)]
    pub replace: bool,
    /// Limits the size of the volumes that the other cluster mirrors to this one; 0 for no limit. By default none, or
    /// that of the replaced remote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
}

/// A new pairing token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PairingTokenView {
    /// The token. It is not shown again.
    pub token: PairingTokenText,
    /// When it expires.
    pub expires_at_ms: u64,
}

/// Request to pair with the cluster that has issued a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddRemoteRequest {
    /// The name that the other cluster gets here.
    pub name: String,
    /// Its pairing token.
    pub token: PairingTokenText,
    /// API addresses of this cluster, as `HOST:PORT`. By default, its nodes with the port of this request.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Whether the other cluster takes the place of the remote with that name, including its mirrors.
    #[serde(default)]
    pub replace: bool,
    /// Limits the size of the volumes that the other cluster mirrors to this one; 0 for no limit. By default none, or
    /// that of the replaced remote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
}

/// Request to change a remote. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateRemoteRequest {
    /// API addresses of the remote cluster, as `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<String>>,
    /// Limits the size of the volumes that it mirrors to this cluster; 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// The projects of this cluster in which it may create replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projects: Option<Vec<String>>,
}

/// A paired cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemoteView {
    /// Its name in this cluster.
    pub name: String,
    /// Its API addresses.
    pub addresses: Vec<String>,
    /// Whether it answers this node.
    pub reachable: bool,
    /// The cause, if it does not.
    pub error: Option<String>,
    /// The health that it reports; absent if unknown.
    pub health: Option<Health>,
    /// The number of groups that are mirrored from or to it.
    pub mirrors: usize,
    /// The highest known lag of those groups.
    pub lag_ms: Option<u64>,
    /// The size of the volumes that it has mirrored to this cluster.
    #[serde(default)]
    pub provisioned_bytes: u64,
    /// The limit of that size; null if there is none.
    #[serde(default)]
    pub quota_bytes: Option<u64>,
    /// The projects of this cluster in which it may create replicas.
    #[serde(default)]
    pub projects: Vec<String>,
}

/// All paired clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemoteList {
    /// The remotes, ordered by name.
    pub remotes: Vec<RemoteView>,
}

/// Request to mirror a group, or to change the interval of its mirror.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EnableMirrorRequest {
    /// The group.
    pub group: String,
    /// The remote that receives it.
    pub remote: String,
    /// The name of the new group in the remote cluster; by default the same.
    #[serde(default)]
    pub remote_group: Option<String>,
    /// The time between snapshots: 1 s to 7 days.
    pub interval_ms: u64,
    /// Whether the remote gets the secrets of the group's hosts, so that they can connect there after a failover.
    /// Unchanged if omitted, and initially false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_secrets: Option<bool>,
}

/// A command for one side of a mirror. It completes in the background.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum MirrorCommand {
    /// On the primary: mirror the current contents now. Complete when `sync_pending` is false.
    Sync,
    /// Stop taking or receiving snapshots.
    Pause,
    /// Undo a pause.
    Resume,
    /// On the primary: exchange the roles without losing a write. Complete when the role is `replica`.
    Failover {
        /// Detach the group's volumes first. A later promotion of this side attaches them again.
        #[serde(default)]
        detach: bool,
    },
    /// Make this side a primary, and activate its targets and hosts. Complete when the role is `primary`; the
    /// `exports` of the mirror then list any conflicts. On a primary, activates what is still inactive.
    Promote {
        /// Proceed even though the remote side is reachable and has newer data.
        #[serde(default)]
        force: bool,
        /// Leave the targets and hosts inactive.
        #[serde(default)]
        data_only: bool,
    },
    /// Make this side the replica of the remote primary. Complete when the role is `replica`.
    Demote {
        /// Proceed even if this side has writes that the remote lacks. They are retained as a snapshot.
        #[serde(default)]
        discard: bool,
        /// Detach the group's volumes first. A later promotion of this side attaches them again.
        #[serde(default)]
        detach: bool,
    },
}

/// Request to clone the last complete snapshot of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TestFailoverRequest {
    /// The name of the new group.
    pub group: String,
}

/// The result of a test failover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TestFailoverView {
    /// The snapshot that was cloned, as `GROUP@SNAPSHOT`.
    pub snapshot: String,
    /// The names of the clones.
    pub volumes: Vec<String>,
}

/// The condition of a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MirrorState {
    /// The remote answers, and the lag is within its limit.
    Ok,
    /// The replica has no complete snapshot yet.
    Initializing,
    /// The lag exceeds its limit.
    Lagging,
    /// One side is paused.
    Paused,
    /// One side is changing its role.
    Switching,
    /// The remote does not answer, so its side is unknown.
    Unreachable,
    /// Both sides are primaries, but at most one is known to have been written.
    BothPrimary,
    /// Both sides were written. Neither is overwritten.
    SplitBrain,
    /// An error prevents mirroring.
    Failed,
}

impl MirrorState {
    /// Returns the name used in JSON and in tables.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Initializing => "initializing",
            Self::Lagging => "lagging",
            Self::Paused => "paused",
            Self::Switching => "switching",
            Self::Unreachable => "unreachable",
            Self::BothPrimary => "both_primary",
            Self::SplitBrain => "split_brain",
            Self::Failed => "failed",
        }
    }
}

/// This cluster's side of the mirror of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorView {
    /// The group.
    pub group: String,
    /// The other cluster.
    pub remote: String,
    /// The role of this side.
    pub role: ashlar_state::MirrorRole,
    /// The role of the other side; absent if unknown.
    pub remote_role: Option<ashlar_state::MirrorRole>,
    /// The condition.
    pub state: MirrorState,
    /// The cause of the condition and its remedies, unless the condition is `ok`.
    pub finding: Option<Finding>,
    /// The time between snapshots.
    pub interval_ms: u64,
    /// The name, within the group, of the newest snapshot that is known to be complete on the replica.
    pub snapshot: Option<String>,
    /// The age of that snapshot. A promotion loses the writes of this period.
    pub lag_ms: Option<u64>,
    /// The lag above which the status has a warning.
    pub lag_limit_ms: u64,
    /// Whether a requested synchronization has yet to complete.
    pub sync_pending: bool,
    /// The data received so far, if a transfer is in progress.
    pub transfer_bytes: Option<u64>,
    /// The data of the last transfer that this side has received.
    pub last_transfer_bytes: u64,
    /// The data of all complete transfers that this side has received.
    pub received_bytes: u64,
    /// The labels of the group. A replica has those of its primary.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The targets and hosts that a promotion activates.
    #[serde(default)]
    pub exports: MirrorExportsView,
}

/// What one side of a mirror has for exporting its group. It never contains a secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorExportsView {
    /// Whether the remote gets the secrets of this side's hosts.
    pub copy_secrets: bool,
    /// The targets of the other side that are not active here.
    pub inactive_targets: Vec<InactiveTargetView>,
    /// Their hosts that need a secret which was not copied. These are refused until an operator sets it.
    pub hosts_without_secrets: Vec<String>,
    /// The targets of this cluster from which the volumes were detached when this side stepped down.
    pub detached_from: Vec<String>,
    /// Why the inactive targets are outdated or missing.
    pub failure: Option<String>,
    /// The activation failures of the last promotion. The next one retries.
    pub conflicts: Vec<String>,
    /// How the result of the last promotion differs from the other side.
    pub notes: Vec<String>,
}

/// A target of the other side of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InactiveTargetView {
    /// Its name.
    pub name: String,
    /// Its subsystem NQN in this cluster.
    pub nqn: String,
    /// Its iSCSI name in this cluster.
    pub iqn: String,
    /// The namespace ids and LUNs of the group's volumes.
    pub nsids: Vec<u32>,
    /// The names of the hosts that it allows.
    pub hosts: Vec<String>,
}

/// All mirrors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorList {
    /// The mirrors, ordered by group.
    pub mirrors: Vec<MirrorView>,
}
