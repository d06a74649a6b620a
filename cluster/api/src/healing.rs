//! Request and response bodies for drains, maintenance, rebuild progress, plans and explanations.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Health, MemberState};

/// The start of a node's maintenance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceRequest {
    /// Duration in milliseconds, from 1 s to 7 days; by default 1 hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    /// Whether to proceed although stopping the node would interrupt I/O.
    #[serde(default)]
    pub force: bool,
}

/// The hosts that would lose access to volumes if a node stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SolePathList {
    /// Name of the node.
    pub node: String,
    /// The hosts that are connected through it and have no other known path, by target.
    pub paths: Vec<SolePathView>,
    /// The gateways that did not answer. Their connections are unknown, and do not count as paths. If the node itself
    /// is among them, `paths` is empty whether or not it has hosts.
    pub unreported_nodes: Vec<String>,
}

/// A host whose access to a target depends on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SolePathView {
    /// Name of the target.
    pub target: String,
    /// The NQN or iSCSI name that the host has presented, or its name for vhost-user-blk.
    pub initiator: String,
    /// Name of the host; null if it is not a known one.
    pub host: Option<String>,
    /// Why it has no other path.
    pub reason: String,
}

/// The node on which a group stays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PinGroupRequest {
    /// Name of the node; by default the present owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The progress of all rebuilds and moves of replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RebuildView {
    /// Why data is copied: `catch-up` of replicas that stay on their nodes, `device drain`, or the causes of the moves.
    pub causes: Vec<String>,
    /// Number of groups that are being rebuilt or moved.
    pub groups: u64,
    /// Bytes copied. Restarts from 0 when the cluster's leader changes.
    pub done_bytes: u64,
    /// Estimated total in bytes, including the moves that have not started.
    pub total_bytes: u64,
    /// Estimated time to completion in milliseconds; null until a rate is known.
    pub remaining_ms: Option<u64>,
}

/// A hypothetical change of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PlannedChange {
    /// A storage node joins.
    Add,
    /// A node is drained.
    Drain,
    /// A node is lost for good.
    Lose,
}

impl PlannedChange {
    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Drain => "drain",
            Self::Lose => "lose",
        }
    }
}

/// The predicted consequences of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanView {
    /// The change.
    pub change: PlannedChange,
    /// Name of the node that it concerns.
    pub node: String,
    /// Bytes to copy.
    pub bytes: u64,
    /// The time before the first move, in milliseconds: the grace period of a lost node.
    pub delay_ms: u64,
    /// The time that copying takes if each node reaches `bandwidth_bytes`, in milliseconds.
    pub duration_ms: u64,
    /// The assumed rate of one node, in bytes per second.
    pub bandwidth_bytes: u64,
    /// The moves of replicas, in their order.
    pub moves: Vec<MoveView>,
    /// The storage nodes, in the order of their names.
    pub nodes: Vec<NodePlanView>,
    /// The groups that would lack redundancy or be unavailable.
    pub at_risk: Vec<RiskView>,
    /// Settings that keep the cluster from following the plan, and what else it would lose with the node: its
    /// quorum, its only gateway, or the only copy of a master key. One sentence each.
    pub warnings: Vec<String>,
}

/// A predicted move of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveView {
    /// The group.
    pub group: String,
    /// The node that gives up the replica; null if the group gets a further copyset.
    pub from: Option<String>,
    /// The node that receives it.
    pub to: Option<String>,
    /// Bytes to copy.
    pub bytes: u64,
    /// Why it moves.
    pub reason: String,
}

/// The predicted effect of a change on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodePlanView {
    /// Name.
    pub name: String,
    /// Its utilization now, in percent.
    pub before_percent: u64,
    /// Its utilization afterwards, in percent.
    pub after_percent: u64,
    /// Bytes that it receives.
    pub received_bytes: u64,
    /// Bytes that it sends.
    pub sent_bytes: u64,
}

/// A group that a change endangers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RiskView {
    /// The group.
    pub group: String,
    /// Number of replicas that it has left.
    pub replicas_left: u8,
    /// The danger.
    pub reason: String,
}

/// The placement and health of a group, with the reasons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExplanationView {
    /// The volume; null if the request has named a group.
    pub volume: Option<String>,
    /// The group, which is the unit of placement.
    pub group: String,
    /// The group's health.
    pub health: Health,
    /// The findings about the group and its volumes. `health` follows from them.
    pub findings: Vec<crate::Finding>,
    /// Name of the node that serves the group.
    pub owner: String,
    /// The stores of its replicas, without spares. Those of the first copyset come first.
    pub replicas: Vec<ReplicaView>,
    /// Why the group is where it is, what it survives, and what happens next; one sentence each.
    pub reasons: Vec<String>,
}

/// The function of a node that stores replicas of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// It is in a copyset, and takes new data.
    Regular,
    /// It takes no new data, and leaves the group once the copysets have all its data.
    Leaving,
}

impl ReplicaRole {
    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Regular => "regular",
            Self::Leaving => "leaving",
        }
    }
}

/// A store, which is the part of a group's replicas that is on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaView {
    /// The number of the store within its group.
    pub store: u8,
    /// Name of the node.
    pub node: String,
    /// Its function.
    pub role: ReplicaRole,
    /// Whether it is reachable.
    pub state: MemberState,
    /// Its value of the label that is the group's failure domain; null if that is not a label.
    pub domain: Option<String>,
    /// Whether the node has all data of its part, as far as the cluster knows. Never true for a stale replica.
    pub complete: bool,
    /// Whether the replica has missed writes, so that the group cannot continue on it alone.
    #[serde(default)]
    pub stale: bool,
}
