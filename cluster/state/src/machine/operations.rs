//! Rules that tie operations to the other domains: who runs them, and what their end changes.

use super::State;
use crate::error::ensure;
use crate::model::event::Outcome;
use crate::operations::{RUNNING_MAX, Subject};
use crate::{
    ApiErrorKind, BackupTask, Event, Group, MirrorRole, Name, NodeId, Operation, OperationKind,
    OperationProgress, OperationReport, OperationState, Reason, VolumeId, VolumeName,
};

impl State {
    /// Returns the running operations whose part the local node has not finished.
    pub fn local_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.pending_on(self.local_node())
    }

    /// Returns the operation that is flattening `volume`.
    pub fn flattening_of(&self, volume: VolumeId) -> Option<&Operation> {
        self.operations.of(&Subject::Clone(volume))
    }

    /// Returns the node that works on the mirror of `group`, and thus runs its transfers.
    pub fn mirror_runner(&self, group: &Name) -> NodeId {
        self.key_holder_for(self.portable_runner(self.catalog.groups().get(group), None))
    }

    /// Returns the node that must run `kind`, which `previous` has submitted or run so far.
    fn runner_of(&self, kind: &OperationKind, previous: NodeId) -> NodeId {
        let by_id = |id| self.catalog.group_by_id(id).map(|(_, group)| group);
        match kind {
            OperationKind::DrainDevice { .. }
            | OperationKind::DrainNode { .. }
            | OperationKind::RebuildReplicas {}
            | OperationKind::CheckGroups { .. } => previous,
            OperationKind::FlattenVolume { id, .. } => {
                self.catalog.volumes().get(id).map_or(previous, |it| self.catalog.groups()[&it.group()].owner)
            }
            OperationKind::OptimizeGroup { id, .. } => self.portable_runner(by_id(*id), Some(previous)),
            OperationKind::Backup(job) => {
                let group = match &job.task {
                    BackupTask::Restore { to, .. } => self.catalog.groups().get(to),
                    task => task.source().and_then(by_id),
                };
                self.key_holder_for(self.portable_runner(group, Some(previous)))
            }
            OperationKind::MirrorTransfer { group, .. } => self.mirror_runner(group),
        }
    }

    /// Returns the first live node among the owner of `group`, the `previous` runner, and all others.
    fn portable_runner(&self, group: Option<&Group>, previous: Option<NodeId>) -> NodeId {
        let preferred = group.map(|it| it.owner).into_iter().chain(previous);
        let members = || {
            let all = preferred.clone().chain(self.membership.nodes().keys().copied());
            all.filter(|node| self.membership.check_member(*node).is_ok())
        };
        let live = members().find(|node| self.membership.incarnation_of(*node).is_some());
        live.or_else(|| members().next()).or(previous).unwrap_or(NodeId::FIRST)
    }

    /// Starts an operation that the local node has submitted, and returns its number.
    pub(super) fn start_operation(&mut self, kind: OperationKind, time_ms: u64) -> u64 {
        let runner = self.runner_of(&kind, self.local_node());
        self.operations.start(kind, [runner].into(), time_ms)
    }

    /// Settles the operations if `events` may have changed a runner, or the object of an operation.
    pub(super) fn follow_operations(&mut self, events: &mut Vec<Event>, time_ms: u64) {
        let is_relevant = |event: &Event| {
            matches!(
                event,
                Event::GroupsReassigned { .. }
                    | Event::IncarnationChanged { .. }
                    | Event::MasterKeysChanged
                    | Event::NodeChanged { .. }
                    | Event::NodeRemoved { .. }
                    | Event::VolumeCreated { .. }
                    | Event::VolumeDeleted { .. }
            )
        };
        if events.iter().any(is_relevant) {
            events.extend(self.settle_operations(time_ms));
        }
    }

    /// Ends the operations that have nothing left to do, and gives each of the others to the node that must run it.
    pub(super) fn settle_operations(&mut self, time_ms: u64) -> Vec<Event> {
        let before = self.operations.clone();
        let mut events = Vec::new();
        for operation in before.running() {
            let id = operation.id;
            let node = operation.runner();
            let end = match &operation.kind {
                OperationKind::DrainNode { .. } if self.catalog.stored_group_count(node) == 0 => {
                    Some((OperationState::Done, None))
                }
                OperationKind::DrainNode { .. }
                    if !self.membership.nodes().get(&node).is_some_and(|it| it.draining) =>
                {
                    Some((OperationState::Cancelled, None))
                }
                OperationKind::FlattenVolume { id, .. } if !self.catalog.volumes().contains_key(id) => {
                    Some((OperationState::Cancelled, Some("the volume was deleted")))
                }
                _ => None,
            };
            events.extend(match end {
                Some((outcome, remark)) => Some(self.operations.end(id, outcome, remark, time_ms)),
                None => self.operations.assign(id, self.runner_of(&operation.kind, node)),
            });
        }
        events
    }

    /// Marks a node as draining, which starts an operation, or lets it take replicas again, which cancels that.
    pub(super) fn drain_node(&mut self, node: NodeId, draining: bool, time_ms: u64) -> Outcome {
        let mut events = self.membership.change_service(node, |it| it.draining = draining)?;
        if draining && !events.is_empty() {
            let kind = OperationKind::DrainNode { name: self.membership.node_name(node) };
            let operation = self.operations.start(kind, [node].into(), time_ms);
            let load = self.placer().node_load(node);
            let total_bytes = load.bytes.saturating_add(load.draining_bytes);
            let progress = OperationProgress { total_bytes, ..OperationProgress::default() };
            self.operations.record(operation, OperationReport { progress, ..OperationReport::default() });
            events.push(Event::OperationChanged { operation });
        }
        Ok(events)
    }

    /// Starts to optimize a group, unless that is in progress.
    pub(super) fn optimize_group(&mut self, name: &Name, time_ms: u64) -> Outcome {
        let id = self.catalog.find_group(name)?.id;
        self.catalog.require_log_volume(name)?;
        // The group may have been renamed.
        let is_its =
            |it: &Operation| matches!(it.kind, OperationKind::OptimizeGroup { id: of, .. } if of == id);
        if self.operations.running().any(is_its) {
            return Ok(Vec::new());
        }
        let kind = OperationKind::OptimizeGroup { group: name.clone(), id };
        Ok(vec![Event::OperationChanged { operation: self.start_operation(kind, time_ms) }])
    }

    /// Starts to flatten a clone. If that is waiting for the deletion of snapshots, has its runner look again.
    /// A stopped flattening that is still freeing its copies ends, and leaves them to the new one.
    pub(super) fn flatten_volume(&mut self, name: &VolumeName, time_ms: u64) -> Outcome {
        let volume = self.catalog.find_volume(name)?;
        let id = volume.id;
        let previous = self.flattening_of(id).map(|it| (it.id, it.is_cleaning_up()));
        if let Some((operation, false)) = previous {
            return Ok(Vec::from_iter(self.operations.set_state(operation, OperationState::Running, None)));
        }
        if volume.origin.is_none() && volume.parent.is_none() {
            return Ok(Vec::new());
        }
        if self.operations.running().count() >= RUNNING_MAX {
            return Err(Reason::new(ApiErrorKind::Limit, format!("{RUNNING_MAX} operations are running"))
                .hint("wait for some of those in `ashlar operation list --running`, or cancel them"));
        }
        let ended = previous.map(|(it, _)| self.operations.end(it, OperationState::Cancelled, None, time_ms));
        self.catalog.set_flattening_stopped(id, false);
        let operation =
            self.start_operation(OperationKind::FlattenVolume { volume: name.clone(), id }, time_ms);
        Ok(ended.into_iter().chain([Event::OperationChanged { operation }]).collect())
    }

    /// Starts, updates or ends the transfer into `group` after a change of its mirror, whose epoch fences the worker.
    pub(super) fn follow_transfer(&mut self, group: &Name, time_ms: u64) -> Vec<Event> {
        let subject = Subject::Mirror(group.clone());
        let runner = self.mirror_runner(group);
        let mirror = self.mirrors.all().get(group);
        let incoming = mirror.and_then(|it| it.progress.incoming.as_ref());
        let mut events = Vec::new();
        if let Some(Operation { id, kind: OperationKind::MirrorTransfer { point, .. }, .. }) =
            self.operations.of(&subject).cloned()
            && incoming.is_none_or(|it| it.name != point)
        {
            let has_arrived = mirror.is_some_and(|it| it.progress.points.iter().any(|it| it.name == point));
            let outcome = if has_arrived { OperationState::Done } else { OperationState::Cancelled };
            events.push(self.operations.end(id, outcome, None, time_ms));
        }
        let Some((mirror, incoming)) = mirror.zip(incoming) else { return events };
        let id = self.operations.of(&subject).map(|it| it.id).unwrap_or_else(|| {
            let group = group.clone();
            let remote = mirror.remote.clone();
            let point = incoming.name.clone();
            self.operations.start(
                OperationKind::MirrorTransfer { group, remote, point },
                [runner].into(),
                time_ms,
            )
        });
        let (state, message) = match mirror.is_paused || mirror.role == MirrorRole::Suspended {
            true => (OperationState::Waiting, Some("the mirror is paused or suspended".to_owned())),
            false => (OperationState::Running, mirror.progress.failure.clone()),
        };
        events.extend(
            self.operations
                .record(id, OperationReport { state, progress: incoming.progress(), message, loss: None }),
        );
        events
    }

    /// Records the report of the local node, unless it is a former runner or the operation has an outcome.
    pub(super) fn report_operation(&mut self, id: u64, epoch: u64, report: &OperationReport) -> Outcome {
        let operation = self.operations.find(id)?;
        // Only a backup job and a stopped flattening have a cleanup. The other kinds get their outcome when they finish.
        let is_expected = match operation.kind {
            OperationKind::Backup(_) => true,
            OperationKind::FlattenVolume { .. } => {
                !report.state.is_outcome() || report.state == OperationState::Failed
            }
            _ => false,
        };
        let is_current = operation.runner() == self.local_node() && operation.epoch == epoch;
        if !is_expected || !is_current || operation.report.state.is_outcome() {
            return Err(Reason::new(ApiErrorKind::Conflict, "the node no longer runs the operation"));
        }
        Ok(Vec::from_iter(self.operations.record(id, report.clone())))
    }

    /// Records the end of the local node's part of an operation, and applies its result.
    pub(super) fn finish_operation(&mut self, id: u64, failure: Option<&str>, time_ms: u64) -> Outcome {
        let node = self.local_node();
        let operation = self.operations.find(id)?.clone();
        // These end when the state shows that their work is done.
        let ends_by_itself = match operation.kind {
            OperationKind::MirrorTransfer { .. } => true,
            OperationKind::DrainNode { .. } => failure.is_none(),
            _ => false,
        };
        if ends_by_itself || !operation.nodes.contains(&node) {
            let cause = format!("the operation does not run on node {}", self.membership.node_name(node));
            return Err(Reason::new(ApiErrorKind::Conflict, cause));
        }
        let mut events = Vec::new();
        if !operation.pending.contains(&node) {
            return Ok(events);
        }
        match &operation.kind {
            OperationKind::DrainDevice { device, .. } => {
                events.extend(self.devices.finish_drain(*device, failure.is_some()));
                events.extend(self.follow_active_devices(node));
            }
            OperationKind::FlattenVolume { id, .. } if failure.is_some() => {
                self.catalog.set_flattening_stopped(*id, true)
            }
            // The cleanup may have made the clone depend on its source again.
            OperationKind::FlattenVolume { .. } if operation.is_cleaning_up() => {
                return Err(Reason::new(ApiErrorKind::Conflict, "the flattening has been stopped"));
            }
            OperationKind::FlattenVolume { id, .. } => self.catalog.release_source(*id),
            OperationKind::Backup(job) => events = self.end_backup_job(&operation, job)?,
            _ => {}
        }
        events.push(self.operations.finish_part(&self.membership, node, id, failure, time_ms));
        Ok(events)
    }

    /// Cancels an operation. It ends at once, unless its runner must clean up.
    pub(super) fn cancel_operation(&mut self, id: u64, time_ms: u64) -> Outcome {
        let operation = self.operations.find(id)?;
        let refusal = |cause| Reason::new(ApiErrorKind::Conflict, cause);
        match &operation.kind {
            _ if !operation.is_running() => Ok(Vec::new()),
            OperationKind::DrainDevice { .. } | OperationKind::RebuildReplicas {} => {
                Err(refusal("rebuilds and drains of devices run to completion"))
            }
            OperationKind::MirrorTransfer { group, .. } => Err(refusal("its mirror would start it again")
                .hint(format!("run `ashlar mirror pause {group}` instead"))),
            OperationKind::DrainNode { .. } => self.drain_node(operation.runner(), false, time_ms),
            // A second cancellation abandons the cleanup, which cannot end if the parent is gone.
            &OperationKind::FlattenVolume { id: volume, .. }
                if operation.report.state == OperationState::Cancelled =>
            {
                self.catalog.set_flattening_stopped(volume, true);
                Ok(vec![self.operations.end(id, OperationState::Cancelled, None, time_ms)])
            }
            OperationKind::Backup(_) | OperationKind::FlattenVolume { .. } => {
                Ok(Vec::from_iter(self.operations.set_state(id, OperationState::Cancelled, None)))
            }
            OperationKind::CheckGroups { .. } | OperationKind::OptimizeGroup { .. } => {
                Ok(vec![self.operations.end(id, OperationState::Cancelled, None, time_ms)])
            }
        }
    }

    /// Checks the operations, and that the objects and the runners of the running ones exist.
    pub(super) fn check_operations(&self) -> Result<(), String> {
        self.operations.check()?;
        for operation in self.operations.running() {
            let Operation { id, kind, nodes, pending, .. } = operation;
            let exists = match kind {
                OperationKind::DrainDevice { device, .. } => {
                    self.devices.all().get(device).is_some_and(|it| nodes.iter().eq([&it.node]))
                }
                OperationKind::FlattenVolume { id, .. } => {
                    self.catalog.volumes().get(id).is_some_and(|it| !it.is_base())
                        && self.flattening_of(*id) == Some(operation)
                }
                OperationKind::Backup(job) => self.backups.repositories().contains_key(&job.repository),
                _ => true,
            };
            ensure(exists, || format!("operation {id} ({}) has an unknown object", kind.describe()))?;
            // A state that was restored from a backup has no member until the bootstrap.
            let has_runners =
                kind.is_portable() || pending.iter().all(|node| self.membership.is_member(*node));
            ensure(has_runners, || format!("operation {id} belongs to an unknown node"))?;
        }
        Ok(())
    }
}
