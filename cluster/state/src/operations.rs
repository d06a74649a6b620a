//! Rules that start, end and retain operations of all kinds. The machine chooses their runners, and applies their
//! results to the other domains.

use std::collections::BTreeSet;

use crate::catalog::Catalog;
use crate::error::{ensure, truncate_failure};
use crate::map::{MultiMap, Set};
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, BackupJob, Event, Map, Name, NodeId, OPERATIONS_ENDED_MAX, Operation, OperationKind,
    OperationReport, OperationState, Reason, VolumeId,
};

/// The number of running operations at which no further flattening starts. A failover visits all of them.
pub(crate) const RUNNING_MAX: usize = 4096;

/// An object that has at most one running operation, which must be found without a scan.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Clone(VolumeId),
    Mirror(Name),
}

/// The running and the recently ended operations by number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Operations {
    operations: Map<u64, Operation>,
    last_operation: u64,
    running: Set<u64>,
    pending: MultiMap<NodeId, u64>,
    subjects: Map<Subject, u64>,
    /// The time of the end and the number, by label.
    ended: MultiMap<&'static str, (u64, u64)>,
}

impl Operations {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(operations: Map<u64, Operation>, last_operation: u64) -> Self {
        let mut domain = Self { last_operation, ..Self::default() };
        operations.values().for_each(|operation| domain.index(operation, true));
        Self { operations, ..domain }
    }

    fn index(&mut self, operation: &Operation, present: bool) {
        let id = operation.id;
        if let Some(ended_ms) = operation.ended_ms {
            return self.ended.set(operation.kind.label(), (ended_ms, id), present);
        }
        self.running.set(id, present);
        operation.pending.iter().for_each(|node| self.pending.set(*node, id, present));
        let subject = match &operation.kind {
            OperationKind::FlattenVolume { id, .. } => Subject::Clone(*id),
            OperationKind::MirrorTransfer { group, .. } => Subject::Mirror(group.clone()),
            _ => return,
        };
        self.subjects.set(subject, id, present);
    }

    /// Changes a running operation.
    fn update(&mut self, id: u64, change: impl FnOnce(&mut Operation)) -> Event {
        let mut operation = self.operations[&id].clone();
        assert!(operation.is_running(), "an ended operation is immutable");
        self.index(&operation, false);
        change(&mut operation);
        self.index(&operation, true);
        self.operations.insert(id, operation);
        Event::OperationChanged { operation: id }
    }

    /// Returns running and recently ended operations by number.
    pub fn all(&self) -> &Map<u64, Operation> {
        &self.operations
    }

    /// Returns the number of the most recently started operation.
    pub(crate) fn last_id(&self) -> u64 {
        self.last_operation
    }

    /// Looks up an operation by number. The error tells the operator how to find an existing one.
    pub fn find(&self, id: u64) -> Result<&Operation, Reason> {
        self.operations.get(&id).ok_or_else(|| {
            let cause = if (1..=self.last_operation).contains(&id) {
                format!("operation {id} has expired; only the last {OPERATIONS_ENDED_MAX} of each kind are retained")
            } else {
                format!("there is no operation {id}")
            };
            Reason::new(ApiErrorKind::NotFound, cause)
                .hint("run `ashlar operation list` to see the recent operations")
        })
    }

    /// Returns the operations that have not ended.
    pub fn running(&self) -> impl Iterator<Item = &Operation> {
        self.running.iter().map(|id| &self.operations[id])
    }

    /// Returns the operations on backup repositories that have not ended.
    pub(crate) fn backups(&self) -> impl Iterator<Item = (&Operation, &BackupJob)> {
        self.running().filter_map(|operation| Some((operation, operation.kind.backup()?)))
    }

    /// Returns the running operations whose part `node` has not finished.
    pub(crate) fn pending_on(&self, node: NodeId) -> impl Iterator<Item = &Operation> {
        self.pending.get(&node).map(|id| &self.operations[id])
    }

    /// Returns the running operation of `subject`.
    pub(crate) fn of(&self, subject: &Subject) -> Option<&Operation> {
        self.subjects.get(subject).map(|id| &self.operations[id])
    }

    /// Returns a check of `group` that `node` is running.
    pub(crate) fn check_covering(&self, node: NodeId, group: &Name) -> Option<&Operation> {
        self.pending_on(node).find(|operation| match &operation.kind {
            OperationKind::CheckGroups { group: only } => only.as_ref().is_none_or(|only| only == group),
            _ => false,
        })
    }

    /// Starts an operation on `nodes` and returns its number.
    pub(crate) fn start(&mut self, kind: OperationKind, nodes: BTreeSet<NodeId>, time_ms: u64) -> u64 {
        assert!(!nodes.is_empty(), "an operation without nodes would never end");
        self.last_operation += 1;
        let id = self.last_operation;
        let pending = nodes.clone();
        let report = OperationReport::default();
        let operation =
            Operation { id, kind, nodes, pending, epoch: 1, report, started_ms: time_ms, ended_ms: None };
        self.index(&operation, true);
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
            let is_check = matches!(other.kind, OperationKind::CheckGroups { .. });
            is_check && (other.kind == kind || !other.pending.is_disjoint(&nodes))
        };
        if let Some(other) = self.running().find(is_obstacle) {
            let hint =
                format!("wait for it to finish, or cancel it with `ashlar operation cancel {}`", other.id);
            return match other.kind == kind {
                true => Ok(Vec::new()),
                false => Err(Reason::new(ApiErrorKind::Conflict, "another check is running").hint(hint)),
            };
        }
        let operation = self.start(kind, nodes, time_ms);
        Ok(vec![Event::CheckStarted { operation, group: id }])
    }

    /// Makes `node` the runner of an operation, in a new epoch, unless it already is.
    pub(crate) fn assign(&mut self, id: u64, node: NodeId) -> Option<Event> {
        (self.operations[&id].runner() != node).then(|| {
            self.update(id, |it| {
                (it.nodes, it.pending, it.epoch) = ([node].into(), [node].into(), it.epoch.saturating_add(1));
            })
        })
    }

    /// Replaces the report of an operation, unless that has an outcome or is the same.
    pub(crate) fn record(&mut self, id: u64, mut report: OperationReport) -> Option<Event> {
        report.message = report.message.as_deref().map(truncate_failure);
        let current = &self.operations[&id].report;
        (!current.state.is_outcome() && *current != report).then(|| self.update(id, |it| it.report = report))
    }

    /// Changes the state of an operation, unless it has an outcome.
    pub(crate) fn set_state(
        &mut self,
        id: u64,
        state: OperationState,
        message: Option<String>,
    ) -> Option<Event> {
        let progress = self.operations[&id].report.progress;
        self.record(id, OperationReport { state, message, progress, loss: None })
    }

    /// Records the end of the pending part of `node`. The first failure is the outcome, and the last part ends the
    /// operation.
    pub(crate) fn finish_part(
        &mut self,
        membership: &Membership,
        node: NodeId,
        id: u64,
        failure: Option<&str>,
        time_ms: u64,
    ) -> Event {
        let operation = &self.operations[&id];
        assert!(operation.pending.contains(&node), "only a runner finishes, and only once");
        let is_last = operation.pending.len() == 1;
        if let Some(cause) = failure {
            let cause = match operation.nodes.len() {
                1 => cause.to_owned(),
                _ => format!("on node {}: {cause}", membership.node_name(node)),
            };
            self.set_state(id, OperationState::Failed, Some(cause));
        }
        match is_last {
            true => self.end(id, OperationState::Done, None, time_ms),
            false => self.update(id, |it| _ = it.pending.remove(&node)),
        }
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
        let cause = format!("group {group} was reopened, after a restart or a move; repeat the check");
        vec![self.finish_part(membership, node, id, Some(&cause), time_ms)]
    }

    /// Ends an operation without waiting for its runners. An earlier outcome takes precedence over `outcome`.
    pub(crate) fn end(
        &mut self,
        id: u64,
        outcome: OperationState,
        remark: Option<&str>,
        time_ms: u64,
    ) -> Event {
        assert!(outcome.is_outcome());
        self.set_state(id, outcome, remark.map(str::to_owned));
        // The eviction goes first, so that a client finds this operation whatever the clocks say.
        let label = self.operations[&id].kind.label();
        if self.ended.count(&label) >= OPERATIONS_ENDED_MAX {
            let &(_, oldest) = self.ended.get(&label).next().expect("counted above");
            let oldest = self.operations.remove(&oldest).expect("it is indexed");
            self.index(&oldest, false);
        }
        self.update(id, |it| (it.pending, it.ended_ms) = (BTreeSet::new(), Some(time_ms.max(it.started_ms))));
        Event::OperationEnded { operation: id }
    }

    /// Gives the operations of node `from` to node `to`.
    pub(crate) fn reassign(&mut self, from: NodeId, to: NodeId) {
        let one = |node: NodeId| if node == from { to } else { node };
        let all = |nodes: &BTreeSet<NodeId>| nodes.iter().copied().map(one).collect();
        let operations = self.operations.map_values(|it| Operation {
            nodes: all(&it.nodes),
            pending: all(&it.pending),
            ..it
        });
        *self = Self::new(operations, self.last_operation);
    }

    /// Checks the numbers, the runners and the outcomes of the operations.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (id, operation) in &self.operations {
            ensure(*id == operation.id, || format!("operation {id} is stored under another number"))?;
            ensure((1..=self.last_operation).contains(id), || format!("operation {id} was never started"))?;
            let nodes = &operation.nodes;
            let pending = &operation.pending;
            let is_running = operation.is_running();
            ensure(
                !nodes.is_empty() && pending.is_subset(nodes) && pending.is_empty() != is_running,
                || format!("operation {id} waits for the wrong nodes"),
            )?;
            ensure(is_running || operation.report.state.is_outcome(), || {
                format!("operation {id} has ended without an outcome")
            })?;
        }
        let is_bounded = self.ended.keys().all(|label| self.ended.count(label) <= OPERATIONS_ENDED_MAX);
        ensure(is_bounded, || "too many ended operations are retained".into())
    }
}
