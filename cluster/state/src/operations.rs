//! Rules that start, end and retain operations.

use std::collections::BTreeSet;

use crate::catalog::Catalog;
use crate::devices::Devices;
use crate::error::{ensure, truncate_failure};
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::{ApiErrorKind, Event, Map, Name, NodeId, OPERATIONS_ENDED_MAX, Operation, OperationKind, Reason};

/// The running and the recently ended operations by number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Operations {
    operations: Map<u64, Operation>,
    last_operation: u64,
}

impl Operations {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(operations: Map<u64, Operation>, last_operation: u64) -> Self {
        Self { operations, last_operation }
    }

    /// Returns running and recently ended operations by number.
    pub(crate) fn all(&self) -> &Map<u64, Operation> {
        &self.operations
    }

    /// Returns the number of the most recently started operation.
    pub(crate) fn last_id(&self) -> u64 {
        self.last_operation
    }

    /// Looks up an operation by number. The error tells the operator how to find an existing one.
    pub(crate) fn find(&self, id: u64) -> Result<&Operation, Reason> {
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

    /// Returns the running operations whose part `node` has not finished.
    pub(crate) fn pending_on(&self, node: NodeId) -> impl Iterator<Item = &Operation> {
        self.operations.values().filter(move |operation| operation.pending.contains(&node))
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

    /// Starts an operation on `nodes` and returns its number.
    pub(crate) fn start(&mut self, kind: OperationKind, nodes: BTreeSet<NodeId>, time_ms: u64) -> u64 {
        assert!(!nodes.is_empty(), "an operation without nodes would never end");
        self.last_operation += 1;
        let (id, pending) = (self.last_operation, nodes.clone());
        let operation =
            Operation { id, kind, nodes, pending, started_ms: time_ms, ended_ms: None, failure: None };
        self.operations.insert(id, operation);
        id
    }

    /// Starts rebuilding missing replicas, unless `node` is already doing so.
    pub(crate) fn start_rebuild(&mut self, node: NodeId, time_ms: u64) -> Outcome {
        let kind = OperationKind::RebuildReplicas {};
        if self.pending_on(node).any(|operation| operation.kind == kind) {
            return Ok(Vec::new());
        }
        let operation = self.start(kind, [node].into(), time_ms);
        Ok(vec![Event::RebuildStarted { operation }])
    }

    /// Starts a check of one group or all groups, unless it is already running. A node runs only one check at
    /// a time, because concurrent checks would slow down each other and host I/O.
    pub(crate) fn start_check(
        &mut self,
        membership: &Membership,
        catalog: &Catalog,
        local: NodeId,
        group: Option<&Name>,
        time_ms: u64,
    ) -> Outcome {
        let id = match group {
            Some(name) => Some(catalog.find_group(name)?.id),
            None => None,
        };
        if let Some(name) = group
            && !catalog.has_log_volume(name)
        {
            let cause = "it has no log-structured volume, and other volumes have no checksums";
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        let kind = OperationKind::CheckGroups { group: group.cloned() };
        // A removed node would never report.
        membership.check_member(local)?;
        let is_involved = |node: &NodeId| group.is_none() && !membership.is_removed(*node);
        let mut nodes: BTreeSet<_> = catalog.log_owners().filter(is_involved).collect();
        if nodes.is_empty() {
            nodes.insert(local);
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
        let operation = self.start(kind, nodes, time_ms);
        Ok(vec![Event::CheckStarted { operation, group: id }])
    }

    /// Starts to optimize a group, unless that is in progress. The node `local` drives the operation, wherever the
    /// group is.
    pub(crate) fn start_optimization(
        &mut self,
        catalog: &Catalog,
        node: NodeId,
        name: &Name,
        time_ms: u64,
    ) -> Outcome {
        let id = catalog.find_group(name)?.id;
        catalog.require_log_volume(name)?;
        let kind = OperationKind::OptimizeGroup { group: name.clone(), id };
        if self.pending_on(node).any(|operation| operation.kind == kind) {
            return Ok(Vec::new());
        }
        let operation = self.start(kind, [node].into(), time_ms);
        Ok(vec![Event::OptimizationStarted { operation }])
    }

    /// Records the end of the part of `node` in an operation. The last part ends the operation.
    pub(crate) fn finish_part(
        &mut self,
        membership: &Membership,
        node: NodeId,
        id: u64,
        failure: Option<&str>,
        time_ms: u64,
    ) -> Outcome {
        let operation = self.find(id)?;
        if !operation.nodes.contains(&node) {
            let cause = format!("the operation does not run on node {}", membership.node_name(node));
            return Err(Reason::new(ApiErrorKind::Conflict, cause));
        }
        if !operation.pending.contains(&node) {
            return Ok(Vec::new());
        }
        let failure = failure.map(|cause| match operation.nodes.len() {
            1 => truncate_failure(cause),
            _ => truncate_failure(&format!("on node {}: {cause}", membership.node_name(node))),
        });
        let operation = self.operations.get_mut(&id).expect("found above");
        operation.pending.remove(&node);
        operation.failure = operation.failure.take().or(failure);
        if !operation.pending.is_empty() {
            return Ok(vec![Event::OperationReported { operation: id, node }]);
        }
        Ok(self.end(id, time_ms))
    }

    /// Fails the part of `node` in the running checks that cover `group`, whose lanes are being closed. Partial
    /// results could otherwise pass as healthy.
    pub(crate) fn interrupt_checks(
        &mut self,
        membership: &Membership,
        node: NodeId,
        group: &Name,
    ) -> Vec<Event> {
        let check = self.check_covering(node, group);
        // A change of owner has no timestamp.
        let Some((id, time_ms)) = check.map(|check| (check.id, check.started_ms)) else { return Vec::new() };
        let cause = format!("group {group} changed its owner or its replicas; repeat the check");
        self.finish_part(membership, node, id, Some(&cause), time_ms).expect("the check runs on the node")
    }

    /// Ends a check or an optimization without waiting for its nodes.
    pub(crate) fn stop(&mut self, id: u64, time_ms: u64) -> Outcome {
        let operation = self.find(id)?;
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
        Ok(self.end(id, time_ms))
    }

    fn end(&mut self, id: u64, time_ms: u64) -> Vec<Event> {
        let operation = self.operations.get_mut(&id).expect("the operation exists");
        assert!(operation.is_running() && operation.pending.is_empty());
        operation.ended_ms = Some(time_ms);
        let ended: Vec<u64> =
            self.operations.values().filter(|operation| !operation.is_running()).map(|o| o.id).collect();
        for old in ended.iter().rev().skip(OPERATIONS_ENDED_MAX) {
            self.operations.remove(old);
        }
        vec![Event::OperationEnded { operation: id }]
    }

    /// Gives the operations of node `from` to node `to`.
    pub(crate) fn reassign(&mut self, from: NodeId, to: NodeId) {
        let one = |node: NodeId| if node == from { to } else { node };
        let all = |nodes: &BTreeSet<NodeId>| nodes.iter().copied().map(one).collect();
        self.operations = self.operations.map_values(|it| Operation {
            nodes: all(&it.nodes),
            pending: all(&it.pending),
            ..it
        });
    }

    /// Checks the numbers and the nodes of the operations, and the devices that they drain.
    pub(crate) fn check(&self, devices: &Devices) -> Result<(), String> {
        for (id, operation) in &self.operations {
            ensure(*id == operation.id, || format!("operation {id} is stored under another number"))?;
            ensure((1..=self.last_operation).contains(id), || format!("operation {id} was never started"))?;
            let (nodes, pending) = (&operation.nodes, &operation.pending);
            ensure(pending.is_subset(nodes) && pending.is_empty() != operation.is_running(), || {
                format!("operation {id} waits for the wrong nodes")
            })?;
            ensure(operation.failure.is_none() || pending != nodes, || {
                format!("operation {id} is both running and failed")
            })?;
            let OperationKind::DrainDevice { device, path } = &operation.kind else { continue };
            let is_own = |device: &crate::Device| nodes.iter().eq([&device.node]);
            ensure(!operation.is_running() || devices.all().get(device).is_some_and(is_own), || {
                format!("operation {id} drains the unknown device {path}")
            })?;
        }
        let ended = self.operations.values().filter(|operation| !operation.is_running()).count();
        ensure(ended <= OPERATIONS_ENDED_MAX, || format!("too many ended operations are retained: {ended}"))
    }
}
