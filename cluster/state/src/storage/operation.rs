//! Operations: numbered long-running tasks that report progress.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::device::truncate_failure;
use crate::machine::apply::Outcome;
use crate::{ApiErrorKind, Event, GroupId, Name, NodeId, Reason, State};

/// Maximum number of ended operations that are retained.
pub const OPERATIONS_ENDED_MAX: usize = 100;

/// The type of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OperationKind {
    /// Migrates a device's data to other devices.
    DrainDevice {
        /// The device.
        device: Uuid,
        /// Its path, for display.
        path: String,
    },
    /// Rebuilds missing replicas.
    RebuildReplicas {},
    /// Reads and verifies the data of groups.
    CheckGroups {
        /// The group's name at the start of the check; `None` for all groups.
        group: Option<Name>,
    },
    /// Deduplicates, compacts and encodes a group.
    OptimizeGroup {
        /// The group's name at the start, for display.
        group: Name,
        /// The group.
        id: GroupId,
    },
}

impl OperationKind {
    /// Returns the device being drained, if this is a drain.
    pub fn drained_device(&self) -> Option<Uuid> {
        match self {
            Self::DrainDevice { device, .. } => Some(*device),
            Self::RebuildReplicas {} | Self::CheckGroups { .. } | Self::OptimizeGroup { .. } => None,
        }
    }

    /// Returns true if the operation can be cancelled at any time.
    pub fn is_cancellable(&self) -> bool {
        matches!(self, Self::CheckGroups { .. } | Self::OptimizeGroup { .. })
    }
}

/// A long-running task. Its progress is not part of the state; the node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Its number, from 1; never reused.
    pub id: u64,
    /// Its type.
    pub kind: OperationKind,
    /// The nodes that perform it. Only a check of all groups can have several.
    pub nodes: BTreeSet<NodeId>,
    /// The nodes that have yet to report the end of their part.
    pub pending: BTreeSet<NodeId>,
    /// When it began, in milliseconds since 1970 UTC.
    pub started_ms: u64,
    /// When it ended, in milliseconds since 1970 UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// The cause, if the operation failed on a node; the first one if it failed on several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl Operation {
    /// Returns true if the operation has not ended.
    pub fn is_running(&self) -> bool {
        self.ended_ms.is_none()
    }
}

impl State {
    /// Looks up an operation by number. The error tells the operator how to find an existing one.
    pub fn find_operation(&self, id: u64) -> Result<&Operation, Reason> {
        self.operations.get(&id).ok_or_else(|| {
            let cause = if (1..=self.last_operation).contains(&id) {
                format!("operation {id} has expired; only the last {OPERATIONS_ENDED_MAX} are retained")
            } else {
                format!("there is no operation {id}")
            };
            Reason::new(ApiErrorKind::NotFound, cause)
                .hint("run `ashlar operation list` to see the recent operations")
        })
    }

    /// Returns the running operations whose part the local node has not finished.
    pub fn local_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.values().filter(|operation| operation.pending.contains(&self.local_node()))
    }

    /// Starts an operation on `nodes` and returns its number.
    pub(crate) fn start_operation(
        &mut self,
        kind: OperationKind,
        nodes: BTreeSet<NodeId>,
        time_ms: u64,
    ) -> u64 {
        self.last_operation += 1;
        let (id, pending) = (self.last_operation, nodes.clone());
        let operation =
            Operation { id, kind, nodes, pending, started_ms: time_ms, ended_ms: None, failure: None };
        self.operations.insert(id, operation);
        id
    }

    /// Starts rebuilding missing replicas, unless the local node is already doing so.
    pub(crate) fn rebuild_replicas(&mut self, time_ms: u64) -> Outcome {
        let kind = OperationKind::RebuildReplicas {};
        if self.local_operations().any(|operation| operation.kind == kind) {
            return Ok(Vec::new());
        }
        let operation = self.start_operation(kind, [self.local_node()].into(), time_ms);
        Ok(vec![Event::RebuildStarted { operation }])
    }

    /// Starts a check of one group or all groups, unless it is already running. A node runs only one check at
    /// a time, because concurrent checks would slow down each other and host I/O.
    pub(crate) fn start_check(&mut self, group: Option<&Name>, time_ms: u64) -> Outcome {
        let id = match group {
            Some(name) => Some(self.find_group(name)?.id),
            None => None,
        };
        if let Some(name) = group
            && !self.has_log_volume(name)
        {
            let cause = "it has no log-structured volume, and other volumes have no checksums";
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        let kind = OperationKind::CheckGroups { group: group.cloned() };
        // A removed node would never report.
        self.check_member(self.local_node())?;
        let is_involved = |node: &NodeId| group.is_none() && !self.is_removed(*node);
        let mut nodes: BTreeSet<_> = self.index.log_groups.keys().copied().filter(is_involved).collect();
        if nodes.is_empty() {
            nodes.insert(self.local_node());
        }
        let is_obstacle = |other: &&Operation| {
            let is_check = other.is_running() && matches!(other.kind, OperationKind::CheckGroups { .. });
            is_check && (other.kind == kind || !other.pending.is_disjoint(&nodes))
        };
        if let Some(other) = self.operations.values().find(is_obstacle) {
            let hint =
                format!("wait for it to finish, or cancel it with `ashlar operation stop {}`", other.id);
            return match other.kind == kind {
                true => Ok(Vec::new()),
                false => Err(Reason::new(ApiErrorKind::Conflict, "another check is running").hint(hint)),
            };
        }
        let operation = self.start_operation(kind, nodes, time_ms);
        Ok(vec![Event::CheckStarted { operation, group: id }])
    }

    /// Records the end of the local node's part of an operation. The last part ends the operation.
    pub(crate) fn finish_operation(&mut self, id: u64, failure: Option<&str>, time_ms: u64) -> Outcome {
        let (operation, node) = (self.find_operation(id)?, self.local_node());
        if !operation.nodes.contains(&node) {
            let cause = format!("the operation does not run on node {}", self.node_name(node));
            return Err(Reason::new(ApiErrorKind::Conflict, cause));
        }
        if !operation.pending.contains(&node) {
            return Ok(Vec::new());
        }
        let failure = failure.map(|cause| match operation.nodes.len() {
            1 => truncate_failure(cause),
            _ => truncate_failure(&format!("on node {}: {cause}", self.node_name(node))),
        });
        let operation = self.operations.get_mut(&id).expect("found above");
        operation.pending.remove(&node);
        operation.failure = operation.failure.take().or(failure);
        if !operation.pending.is_empty() {
            return Ok(vec![Event::OperationReported { operation: id, node }]);
        }
        Ok(self.end_operation(id, time_ms))
    }

    /// Fails the part of `node` in the running checks that cover `group`, whose lanes are being closed. Partial
    /// results could otherwise pass as healthy.
    pub(crate) fn interrupt_checks(&mut self, node: NodeId, group: &Name) -> Vec<Event> {
        let check = self.check_covering(node, group);
        // A change of owner has no timestamp.
        let Some((id, time_ms)) = check.map(|check| (check.id, check.started_ms)) else { return Vec::new() };
        let cause = format!("group {group} changed its owner or its replicas; repeat the check");
        let local = self.local_node();
        self.set_local_node(node);
        let events = self.finish_operation(id, Some(&cause), time_ms).expect("the check runs on the node");
        self.set_local_node(local);
        events
    }

    /// Returns a check of `group` that `node` is running.
    pub(crate) fn check_covering(&self, node: NodeId, group: &Name) -> Option<&Operation> {
        let covers = |operation: &&Operation| match &operation.kind {
            OperationKind::CheckGroups { group: only } => only.as_ref().is_none_or(|only| only == group),
            OperationKind::DrainDevice { .. }
            | OperationKind::RebuildReplicas {}
            | OperationKind::OptimizeGroup { .. } => false,
        };
        self.operations.values().filter(|it| it.pending.contains(&node)).find(covers)
    }

    pub(crate) fn stop_check(&mut self, id: u64, time_ms: u64) -> Outcome {
        let operation = self.find_operation(id)?;
        if !operation.kind.is_cancellable() {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                "only a check or an optimization can be stopped",
            ));
        }
        if !operation.is_running() {
            return Ok(Vec::new());
        }
        let operation = self.operations.get_mut(&id).expect("found above");
        operation.pending.clear();
        let is_check = matches!(operation.kind, OperationKind::CheckGroups { .. });
        let cause = if is_check { "it was stopped before all nodes had reported" } else { "it was stopped" };
        operation.failure.get_or_insert_with(|| cause.to_owned());
        Ok(self.end_operation(id, time_ms))
    }

    fn end_operation(&mut self, id: u64, time_ms: u64) -> Vec<Event> {
        let operation = self.operations.get_mut(&id).expect("the operation exists");
        operation.ended_ms = Some(time_ms);
        let (drained, failed) = (operation.kind.drained_device(), operation.failure.is_some());
        let closed = drained.and_then(|device| self.finish_drain(device, failed));
        let mut events: Vec<Event> = closed.into_iter().collect();
        events.push(Event::OperationEnded { operation: id });
        let ended: Vec<u64> =
            self.operations.values().filter(|operation| !operation.is_running()).map(|o| o.id).collect();
        for old in ended.iter().rev().skip(OPERATIONS_ENDED_MAX) {
            self.operations.remove(old);
        }
        events
    }
}
