//! The queue of intents of each node.

use std::mem::discriminant;

use serde::{Deserialize, Serialize};

use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::{
    Action, ApiError, ApiErrorKind, Backing, DEVICE_BYTES_MIN, Event, Group, Map, Name, NodeId, Placement,
    Reason, State, TOMBSTONES_PER_NODE_MAX, Tombstone,
};

/// Maximum number of intents of one node.
pub const INTENTS_PER_NODE_MAX: usize = 256;
/// Maximum size of an intent's serialized action, in bytes.
const ACTION_BYTES_MAX: usize = 32 << 10;

/// The hint of an intent that failed only because its group changed.
const RETRY: &str = "retry";

/// A validated action that waits for its node. A node performs its intents one at a time, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Intent {
    /// Its number, from 1; never reused.
    pub id: u64,
    /// The node that submitted it and waits for the outcome.
    pub origin: NodeId,
    /// The node that must perform it.
    pub node: NodeId,
    /// The name of the group that it is about.
    pub group: Option<Name>,
    /// The action as it was submitted.
    pub action: Action,
    /// When it was submitted, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// The name of the API token that requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Name>,
}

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

impl State {
    /// Returns the intents of all nodes by number.
    pub fn intents(&self) -> &Map<u64, Intent> {
        &self.intents
    }

    /// Returns the oldest intent of `node`, which is the only one that it may work on.
    pub fn next_intent(&self, node: NodeId) -> Option<&Intent> {
        self.index.node_intents.get(&node).next().map(|id| &self.intents[id])
    }

    /// Validates `intent` against this state, and returns its expected result.
    ///
    /// # Errors
    /// If the action is no longer valid. Its node must then finish the intent with that error.
    pub fn preview(&self, intent: &Intent) -> Result<Preview, ApiError> {
        let (action, epoch) = (&intent.action, self.epoch_of(&intent.action));
        self.check_authority(intent.node, action, epoch)
            .and_then(|()| self.seen_from(intent.node).rehearse(action, intent.created_ms))
            .map(|(after, events)| Preview { after, events, epoch })
            .map_err(|reason| reason.into_error(action.describe()))
    }

    /// Applies `action` with provisional values to a copy of the state.
    fn rehearse(&self, action: &Action, time_ms: u64) -> Result<(State, Vec<Event>), Reason> {
        let (mut after, action) = (self.clone(), self.provisional(action.clone()));
        let events = after.transition(self.local_node(), |state| state.execute(&action, time_ms))?;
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
                *id = self.groups.get(&snapshot.group).and_then(|group| {
                    let last = group.snapshots.last_key_value().map_or(0, |(last, _)| *last);
                    (last.saturating_add(1)..=u64::MAX).find(|id| !self.is_deleted_snapshot(group, *id))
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
        if let Action::ReplaceMember { group, from, cause, .. } = action {
            return self.groups.get(group).is_some_and(|group| group.needs_handover(*from, *cause));
        }
        if let Action::ReplaceShard { cause, .. } = action {
            return !cause.is_urgent();
        }
        let may_invalidate = matches!(
            action,
            Action::AttachVolume { .. }
                | Action::DeleteSnapshot { .. }
                | Action::DeleteVolume { .. }
                | Action::RenameGroup { .. }
                | Action::RenameVolume { .. }
        );
        let is_busy = || self.group_of_action(action).is_some_and(|group| self.has_intents(&group));
        (action.needs_data_plane() && !action.is_report()) || (may_invalidate && is_busy())
    }

    pub(crate) fn has_intents(&self, group: &Name) -> bool {
        self.index.group_intents.count(group) > 0
    }

    pub(super) fn find_intent(&self, id: u64) -> Result<&Intent, Reason> {
        let cause = || format!("request {id} does not exist or has already ended");
        self.intents.get(&id).ok_or_else(|| Reason::new(ApiErrorKind::NotFound, cause()))
    }

    /// Validates `action` and queues it for the local node. Creates its group if that is new and shared.
    pub(super) fn queue_intent(
        &mut self,
        origin: NodeId,
        action: &Action,
        placement: &Placement,
        time_ms: u64,
    ) -> Outcome {
        if let Action::CreateVolume(new) = action
            && let Some(plan) = self.plan_group(new, origin, Some(self.local_node()), placement)?
        {
            let mut after = self.clone();
            let created = after.create_shared_group(new.name.group(), new, plan);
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
        let (node, group) = (self.local_node(), self.group_of_action(action));
        let (_, events) = self.rehearse(action, time_ms).map_err(|mut reason| {
            if node != origin {
                reason.cause = format!("on node {}, {}", self.node_name(node), reason.cause);
            }
            reason
        })?;
        if events.is_empty() {
            return Ok(events);
        }
        if self.is_removed(node) || (node != origin && !placement.reachable.contains(&node)) {
            let cause = format!("node {} must perform it, but is unreachable", self.node_name(node));
            return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry when the node is back"));
        }
        if self.group_of(action).is_some_and(|group| !self.has_live_owner(group)) {
            return Err(Reason::new(ApiErrorKind::Unavailable, "all replica nodes of its group are down")
                .hint("retry when `ashlar node list` shows that one is up"));
        }
        self.check_queue(action)?;
        self.last_intent += 1;
        let id = self.last_intent;
        let intent =
            Intent { id, origin, node, group, action: action.clone(), created_ms: time_ms, actor: None };
        self.index.intent(&intent, true);
        self.intents.insert(id, intent);
        Ok(vec![Event::IntentQueued { intent: id, node }])
    }

    /// Checks that the local node's queue can take `action`.
    fn check_queue(&self, action: &Action) -> Result<(), Reason> {
        let node = self.local_node();
        let limit = |what: String| {
            let cause = format!("node {} has reached the limit of {what}", self.node_name(node));
            Err(Reason::new(ApiErrorKind::Limit, cause).hint("retry later, and check `ashlar status`"))
        };
        if self.index.node_intents.count(&node) >= INTENTS_PER_NODE_MAX {
            return limit(format!("{INTENTS_PER_NODE_MAX} pending requests"));
        }
        // Only these lead to further tombstones. A device must be able to return, so that they can be cleared.
        let creates = action.created_id().is_some() || matches!(action, Action::CreateSnapshot { .. });
        if creates && self.tombstones.count(&node) >= TOMBSTONES_PER_NODE_MAX {
            return limit(format!("{TOMBSTONES_PER_NODE_MAX} pending deletions"));
        }
        if let Some(id) = action.created_id().filter(|id| self.index.creating_intents.count(id) > 0) {
            let cause = format!("an object with the UUID {id} is already being created");
            return Err(Reason::new(ApiErrorKind::Exists, cause));
        }
        if action.encode().len() > ACTION_BYTES_MAX {
            let cause = format!("the request is larger than {ACTION_BYTES_MAX} bytes");
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        Ok(())
    }

    /// Ends the local node's oldest intent with the `result` that the node reports.
    pub(super) fn finish_intent(
        &mut self,
        id: u64,
        epoch: u64,
        result: Result<&Action, &ApiError>,
        time_ms: u64,
    ) -> Outcome {
        let node = self.local_node();
        let intent = self.find_intent(id)?;
        if self.next_intent(node).is_none_or(|next| next.id != id) {
            let cause = format!("request {id} is not the next one of node {}", self.node_name(node));
            return Err(Reason::new(ApiErrorKind::Conflict, cause));
        }
        let action = match result {
            Ok(action) => action,
            Err(error) => return Ok(self.end_intent(id, Vec::new(), Some(error.clone()))),
        };
        let applied = if self.completes(action, &intent.action) {
            self.check_authority(node, action, epoch).and_then(|()| self.execute(action, time_ms))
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
            && self.group_of_action(result) == self.group_of_action(intended)
    }

    /// Cancels an intent of the local node, which may be working on it or start to do so later.
    pub(super) fn cancel_intent(&mut self, id: u64) -> Outcome {
        let name = self.node_name(self.local_node());
        let reason =
            Reason::new(ApiErrorKind::Unavailable, format!("node {name} did not complete it in time"))
                .hint("run `ashlar node list` to see the state of the nodes, then retry");
        let Some(next) = self.next_intent(self.local_node()).filter(|next| next.id == id) else {
            let error = reason.into_error(self.intents[&id].action.describe());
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
        let action = &self.intents[&id].action;
        let mut error = reason.into_error(action.describe());
        if let Action::RestoreSnapshot { .. } = action {
            error = error.impact("the volumes may have been restored, but their sizes were not recorded");
        }
        let events = Tombstone::of_abandoned(self, action).map(|tombstone| self.add_tombstone(tombstone));
        self.end_intent(id, events.into_iter().collect(), Some(error))
    }

    /// Fails all intents of the local node, which will never act again.
    pub(crate) fn fail_intents(&mut self, reason: &Reason) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some(intent) = self.next_intent(self.local_node()) {
            let (id, error) = (intent.id, reason.clone().into_error(intent.action.describe()));
            events = self.end_intent(id, events, Some(error));
        }
        events
    }

    /// Fails the intents of a group whose epoch ends. `started` is the oldest intent of its owner, which the owner
    /// may have performed. A group without volumes is deleted.
    pub(crate) fn fail_group_intents(
        &mut self,
        group: &Name,
        started: Option<u64>,
        cause: &str,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        loop {
            let Some(&id) = self.index.group_intents.get(group).next() else { return events };
            if Some(id) != started {
                events = self.fail_unstarted(id, events, cause);
                continue;
            }
            let local = self.local_node();
            self.set_local_node(self.intents[&id].node);
            events.extend(self.abandon_intent(id, Reason::new(ApiErrorKind::Unavailable, cause).hint(RETRY)));
            self.set_local_node(local);
        }
    }

    /// Fails the intents of a group that wait behind its oldest one, whose result is being applied.
    pub(crate) fn fail_waiting_intents(&mut self, group: &Name, cause: &str) -> Vec<Event> {
        let waiting: Vec<_> = self.index.group_intents.get(group).skip(1).copied().collect();
        waiting.into_iter().fold(Vec::new(), |events, id| self.fail_unstarted(id, events, cause))
    }

    fn fail_unstarted(&mut self, id: u64, events: Vec<Event>, cause: &str) -> Vec<Event> {
        let error = ApiError::new(ApiErrorKind::Unavailable, self.intents[&id].action.describe(), cause);
        self.end_intent(id, events, Some(error.hint(RETRY)))
    }

    fn end_intent(&mut self, id: u64, mut events: Vec<Event>, error: Option<ApiError>) -> Vec<Event> {
        let intent = self.intents.remove(&id).expect("the intent exists");
        self.index.intent(&intent, false);
        events.push(Event::IntentEnded { intent: id, origin: intent.origin, node: intent.node, error });
        // A shared group does not outlive the failure of the intent that it was created for.
        if let Some(name) = &intent.group
            && self.groups.get(name).is_some_and(Group::is_shared)
            && !self.has_log_volume(name)
            && self.index.group_intents.get(name).next().is_none_or(|next| *next > id)
        {
            events.extend(self.delete_shared_group(name));
            events.extend(self.fail_group_intents(name, None, "the creation of its group has failed"));
        }
        events
    }

    pub(crate) fn check_intents(&self) -> Result<(), String> {
        for (id, intent) in &self.intents {
            ensure(*id == intent.id && (1..=self.last_intent).contains(id), || {
                format!("intent {id} has an invalid number")
            })?;
            ensure(self.is_member(intent.node), || format!("intent {id} refers to an unknown node"))?;
            ensure(self.index.node_intents.count(&intent.node) <= INTENTS_PER_NODE_MAX, || {
                format!("node {} has too many intents", intent.node)
            })?;
        }
        Ok(())
    }
}
