//! Changes in a cluster, where the node that proposes an action is not always the one that must perform it.
//!
//! An action that needs the data plane is first stored as an intent of the responsible node. That node
//! performs it and proposes the result. Data that must be deleted is recorded as a tombstone.
//! `docs/design/cluster-state.md` has the safety arguments.

use std::mem::discriminant;

use super::State;
use crate::error::ensure;
use crate::model::event::Outcome;
use crate::tombstones::Tombstones;
use crate::{
    Action, ApiError, ApiErrorKind, Backing, DEVICE_BYTES_MIN, Event, Group, Intent, Name, NodeId, Placement,
    Reason, Tombstone,
};

/// The hint of an intent that failed only because its group changed.
const RETRY: &str = "retry";

/// The expected result of an intent, with provisional values where its node has yet to supply the real ones.
#[derive(Debug, Clone)]
pub struct Preview {
    /// The state after the action. Its local node is the intent's.
    pub after: State,
    /// The action's events; empty if there is nothing to do.
    pub events: Vec<Event>,
    /// The epoch for the intent's [`Change::Finish`](crate::Change::Finish).
    pub epoch: u64,
}

impl Intent {
    /// Returns the error for an intent that ends for `reason` after its node may have begun the work. The error names
    /// the work that cannot be undone.
    pub fn interrupted(&self, reason: Reason) -> ApiError {
        let error = reason.into_error(self.action.describe());
        match &self.action {
            Action::RestoreSnapshot { snapshot, .. } => error.outcome_unknown(format!(
                "the volumes may have been restored to {snapshot}, but their sizes are unchanged"
            )),
            Action::AddDevice(new) => {
                error.partial(format!("no device was added, but {} may have been formatted", new.path))
            }
            _ => error,
        }
    }
}

impl State {
    /// Validates `intent` against this state, and returns its expected result.
    ///
    /// # Errors
    /// If the action is no longer valid. Its node must then finish the intent with that error.
    pub fn preview(&self, intent: &Intent) -> Result<Preview, ApiError> {
        let action = &intent.action;
        let epoch = self.catalog.epoch_of(&self.devices, &intent.action);
        self.placer()
            .check_authority(intent.node, action, epoch)
            .and_then(|()| self.seen_from(intent.node).rehearse(action, intent.created_ms))
            .map(|(after, events)| Preview { after, events, epoch })
            .map_err(|reason| reason.into_error(action.describe()))
    }

    /// Applies `action` with provisional values to a copy of the state.
    fn rehearse(&self, action: &Action, time_ms: u64) -> Result<(State, Vec<Event>), Reason> {
        let mut after = self.clone();
        let action = self.provisional(action.clone());
        let events = after.transition(self.local_node(), time_ms, |state| state.execute(&action, time_ms))?;
        Ok((after, events))
    }

    /// Fills in valid values where the responsible node has yet to supply the real ones.
    pub(crate) fn provisional(&self, mut action: Action) -> Action {
        match &mut action {
            Action::CreateVolume(new) if matches!(new.backing, Backing::Image { .. }) => {
                let block_size_bytes = *new.block_size_bytes.get_or_insert(512);
                new.size_bytes.get_or_insert(u64::from(block_size_bytes));
            }
            Action::AddDevice(new) => {
                new.size_bytes.get_or_insert(DEVICE_BYTES_MIN);
            }
            Action::CreateSnapshot { snapshot, id } => {
                *id = self.catalog.groups().get(&snapshot.group).and_then(|group| {
                    // Clones outlive their snapshots.
                    let origins =
                        self.catalog.volumes_of(&snapshot.group).filter_map(|it| Some(it.origin?.snapshot));
                    let last =
                        origins.fold(group.snapshots.last_key_value().map_or(0, |(last, _)| *last), u64::max);
                    (last.saturating_add(1)..=u64::MAX)
                        .find(|id| !self.tombstones.is_deleted_snapshot(group, *id))
                });
            }
            _ => {}
        }
        action
    }

    /// Returns true if `action` must become an intent. A report never does: its node has already acted, because a
    /// hot-removed disk must be closed even without a quorum.
    ///
    /// An action that could invalidate an intent of its group waits behind it. Otherwise a restore, which
    /// cannot be undone, could be performed and then refused.
    pub(super) fn must_queue(&self, action: &Action) -> bool {
        if let Action::ReplaceStore { group, kind, from, to, cause, .. } = action {
            return self
                .catalog
                .groups()
                .get(group)
                .is_some_and(|group| group.needs_handover(*kind, *from, *to, *cause));
        }
        let may_invalidate = matches!(
            action,
            Action::AttachVolume { .. }
                | Action::DeleteGroup { .. }
                | Action::DeleteSnapshot { .. }
                | Action::DeleteVolume { .. }
                | Action::ProtectGroup { .. }
                | Action::RenameGroup { .. }
                | Action::RenameVolume { .. }
                | Action::Temporaries { .. }
        );
        let is_busy = || {
            self.catalog
                .group_of_action(&self.devices, action)
                .is_some_and(|group| self.intents.has_any(&group))
        };
        (action.needs_data_plane() && !action.is_report()) || (may_invalidate && is_busy())
    }

    /// Validates `action` and queues it for the local node. Creates the group of a first log-structured volume.
    pub(super) fn queue_intent(
        &mut self,
        origin: NodeId,
        action: &Action,
        placement: &Placement,
        time_ms: u64,
    ) -> Outcome {
        if let Action::CreateVolume(new) = action
            && let Some(plan) = self.placer().plan_group(new, origin, Some(self.local_node()), placement)?
        {
            // The intent is validated against its group. On a copy, a refusal leaves no group behind.
            let mut after = self.clone();
            let created = after.create_group(new, plan);
            let mut events = after.push_intent(origin, action, placement, time_ms)?;
            events.push(created);
            *self = after;
            return Ok(events);
        }
        self.push_intent(origin, action, placement, time_ms)
    }

    fn push_intent(
        &mut self,
        origin: NodeId,
        action: &Action,
        placement: &Placement,
        time_ms: u64,
    ) -> Outcome {
        let node = self.local_node();
        let group = self.catalog.group_of_action(&self.devices, action);
        // A request that would be refused, or would change nothing, is answered without involving its node.
        let (_, events) = self.rehearse(action, time_ms).map_err(|mut reason| {
            if node != origin {
                reason.cause = format!("on node {}, {}", self.membership.node_name(node), reason.cause);
            }
            reason
        })?;
        if events.is_empty() {
            return Ok(events);
        }
        if self.membership.is_removed(node) || (node != origin && !placement.reachable.contains(&node)) {
            let cause =
                format!("node {} must perform it, but is unreachable", self.membership.node_name(node));
            return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry when the node is back"));
        }
        if let Some(group) = self.catalog.group_of(&self.devices, action) {
            self.membership.check_live_owner(group)?;
        }
        self.intents.check_queue(&self.membership, &self.tombstones, self.local_node(), action)?;
        group.iter().try_for_each(|group| self.tenancy().check_intent_share(node, group))?;
        let project = group.as_ref().and_then(|it| Some(self.tenancy().project_of(it.as_str())?.0.clone()));
        Ok(vec![self.intents.enqueue(node, origin, group, project.as_ref(), action, time_ms)])
    }

    /// Ends the local node's first intent with the `result` that the node reports.
    pub(super) fn finish_intent(
        &mut self,
        id: u64,
        epoch: u64,
        result: Result<&Action, &ApiError>,
        time_ms: u64,
    ) -> Outcome {
        let node = self.local_node();
        let intent = self.intents.find(id)?;
        if self.intents.next_of(node).is_none_or(|next| next.id != id) {
            let cause =
                format!("request {id} is not the next one of node {}", self.membership.node_name(node));
            return Err(Reason::new(ApiErrorKind::Conflict, cause));
        }
        let action = match result {
            Ok(action) => action,
            Err(error) => return Ok(self.end_intent(id, Vec::new(), Some(error.clone()))),
        };
        let applied = if self.completes(action, &intent.action) {
            self.placer().check_authority(node, action, epoch).and_then(|()| self.execute(action, time_ms))
        } else {
            Err(Reason::new(ApiErrorKind::Failed, "the node reported the result of another request"))
        };
        Ok(match applied {
            Ok(events) => self.end_intent(id, events, None),
            Err(reason) => self.abandon_intent(id, reason),
        })
    }

    /// Returns true if `result` is about the same objects as `intended`, so that the routing still holds.
    fn completes(&self, result: &Action, intended: &Action) -> bool {
        discriminant(result) == discriminant(intended)
            && result.created_id() == intended.created_id()
            && self.catalog.group_of_action(&self.devices, result)
                == self.catalog.group_of_action(&self.devices, intended)
    }

    /// Cancels an intent of the local node, which may be working on it or start to do so later.
    pub(super) fn cancel_intent(&mut self, id: u64) -> Outcome {
        let name = self.membership.node_name(self.local_node());
        let reason =
            Reason::new(ApiErrorKind::Unavailable, format!("node {name} did not complete it in time"))
                .hint("run `ashlar node list` to see the state of the nodes, then retry");
        let Some(next) = self.intents.next_of(self.local_node()).filter(|next| next.id == id) else {
            let error = reason.into_error(self.intents.all()[&id].action.describe());
            return Ok(self.end_intent(id, Vec::new(), Some(error)));
        };
        if let Action::RestoreSnapshot { .. } = next.action {
            let cause = format!("node {name} may have started the restore, which cannot be undone");
            return Err(Reason::new(ApiErrorKind::Conflict, cause)
                .hint("the restore completes when the node is back"));
        }
        Ok(self.abandon_intent(id, reason))
    }

    /// Fails an intent whose work may have been done, and leaves a tombstone for that work.
    fn abandon_intent(&mut self, id: u64, reason: Reason) -> Vec<Event> {
        let action = &self.intents.all()[&id].action;
        let error = self.intents.all()[&id].interrupted(reason);
        let events = self
            .tombstone_of_abandoned(action)
            .map(|tombstone| self.tombstones.add(self.local_node(), tombstone));
        self.end_intent(id, events.into_iter().collect(), Some(error))
    }

    /// Fails all intents of the local node, which will never act again.
    pub(super) fn fail_intents(&mut self, reason: &Reason) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some(intent) = self.intents.next_of(self.local_node()) {
            // The node can have started only its first intent.
            let error = match events.is_empty() {
                true => intent.interrupted(reason.clone()),
                false => reason.clone().into_error(intent.action.describe()),
            };
            events = self.end_intent(intent.id, events, Some(error));
        }
        events
    }

    /// Fails the intents of a group whose epoch ends. `started` is the first intent of its owner, which the owner
    /// may have performed. A group without volumes is deleted.
    pub(super) fn fail_group_intents(
        &mut self,
        group: &Name,
        started: Option<u64>,
        cause: &str,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        loop {
            // Ending one intent may end others, so the queue is read again each time.
            let Some(&Intent { id, .. }) = self.intents.of_group(group).next() else { return events };
            if Some(id) != started {
                events = self.fail_unstarted(id, events, cause);
                continue;
            }
            let local = self.local_node();
            self.set_local_node(self.intents.all()[&id].node);
            events.extend(self.abandon_intent(id, Reason::new(ApiErrorKind::Unavailable, cause).hint(RETRY)));
            self.set_local_node(local);
        }
    }

    /// Fails the intents of a group that wait behind its oldest one, whose result is being applied.
    pub(super) fn fail_waiting_intents(&mut self, group: &Name, cause: &str) -> Vec<Event> {
        let waiting: Vec<_> = self.intents.of_group(group).skip(1).map(|intent| intent.id).collect();
        waiting.into_iter().fold(Vec::new(), |events, id| self.fail_unstarted(id, events, cause))
    }

    /// Like [`Self::fail_waiting_intents`], for a change after which the requests still mean the same.
    ///
    /// They cannot move to the queue of a new owner: it is ordered by number, so they would overtake an intent that
    /// has started.
    pub(super) fn displace_waiting_intents(&mut self, group: &Name, cause: &str) -> Vec<Event> {
        let mut events = self.fail_waiting_intents(group, cause);
        for event in &mut events {
            if let Event::IntentEnded { is_displaced, .. } = event {
                *is_displaced = true;
            }
        }
        events
    }

    fn fail_unstarted(&mut self, id: u64, events: Vec<Event>, cause: &str) -> Vec<Event> {
        let error =
            ApiError::new(ApiErrorKind::Unavailable, self.intents.all()[&id].action.describe(), cause);
        self.end_intent(id, events, Some(error.hint(RETRY)))
    }

    fn end_intent(&mut self, id: u64, mut events: Vec<Event>, error: Option<ApiError>) -> Vec<Event> {
        let intent = self.intents.dequeue(id);
        events.push(Event::IntentEnded {
            intent: id,
            origin: intent.origin,
            node: intent.node,
            error,
            is_displaced: false,
        });
        // A group does not outlive the failure of the intent that it was created for.
        if let Some(name) = &intent.group
            && self.catalog.groups().get(name).is_some_and(Group::has_lanes)
            && !self.catalog.has_log_volume(name)
            && self.intents.of_group(name).next().is_none_or(|next| next.id > id)
        {
            events.extend(self.delete_group(name));
            events.extend(self.fail_group_intents(name, None, "the creation of its group has failed"));
        }
        events
    }

    /// Drops all intents and tombstones. Required after a restore or a rebuild: the nodes may have completed
    /// them, and repeating them could destroy newer data.
    pub fn discard_pending_work(&mut self) {
        let is_empty = |name: &&Name| self.catalog.volumes_of(name).next().is_none();
        for name in self.catalog.groups().keys().filter(is_empty).cloned().collect::<Vec<_>>() {
            self.delete_group(&name);
        }
        self.complete_pending_work();
    }

    /// Drops the intents and tombstones without acting on them.
    pub(crate) fn complete_pending_work(&mut self) {
        self.intents.clear();
        self.tombstones = Tombstones::default();
    }

    /// Returns the tombstone of the durable work that a node may have done for `action`.
    fn tombstone_of_abandoned(&self, action: &Action) -> Option<Tombstone> {
        let group = self
            .catalog
            .group_of_action(&self.devices, action)
            .and_then(|name| self.catalog.groups().get(&name))
            .map(|it| it.id);
        let tombstone = match action {
            Action::AddDevice(new) => Tombstone::Device { device: new.id },
            Action::AttachSnapshot { id, .. } => Tombstone::Volume { group: group?, volume: *id },
            Action::CloneVolume(new) => Tombstone::Volume { group: group?, volume: new.id },
            Action::CreateSnapshot { .. } => Tombstone::UnlistedSnapshots { group: group? },
            Action::CreateVolume(new) if new.backing.is_log() => {
                Tombstone::Volume { group: group?, volume: new.id }
            }
            Action::ResizeVolume { volume, size_bytes, .. } => Tombstone::Growth {
                volume: self.catalog.volume(volume).filter(|it| it.size_bytes < *size_bytes)?.id,
            },
            _ => return None,
        };
        (!self.names_live_data(&tombstone)).then_some(tombstone)
    }

    /// Returns true if `tombstone` would make its node delete data that the state lists.
    fn names_live_data(&self, tombstone: &Tombstone) -> bool {
        match tombstone {
            Tombstone::Snapshot { group, snapshot } => self
                .catalog
                .group_by_id(*group)
                .is_some_and(|(_, group)| group.snapshots.contains_key(snapshot)),
            Tombstone::Volume { volume, .. } => self.catalog.volumes().contains_key(volume),
            Tombstone::Device { device } => self.devices.all().contains_key(device),
            // These delete only what the state does not list.
            Tombstone::Replicas { .. }
            | Tombstone::Shards { .. }
            | Tombstone::UnlistedSnapshots { .. }
            | Tombstone::Growth { .. } => false,
        }
    }

    pub(super) fn check_tombstones(&self) -> Result<(), String> {
        for &node in self.tombstones.all().keys() {
            ensure(self.membership.is_member(node), || format!("the unknown node {node} has tombstones"))?;
            for tombstone in self.tombstones.of(node) {
                ensure(!self.names_live_data(tombstone), || {
                    format!("node {node} has a tombstone for an existing object: {tombstone:?}")
                })?;
            }
        }
        Ok(())
    }
}
