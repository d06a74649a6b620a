//! The entries of the replicated log, and the entry point that applies them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::machine::apply::Outcome;
use crate::{Action, ApiError, Event, Name, NodeId, Placement, Reason, State, Target, Tombstone};

/// A change and its timestamp. With its proposer, it carries every input that is not in the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    /// The proposer's clock, in milliseconds since 1970 UTC.
    pub time_ms: u64,
    /// The name of the API token that requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Name>,
    /// The change to apply.
    pub change: Change,
}

/// A change that a node proposes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Apply an action, or queue it as an intent if it needs the data plane.
    Submit {
        /// The action.
        action: Action,
        /// The group epoch under which the proposer acts, by default [`State::epoch_of`] the action. Checked
        /// only for a report.
        epoch: u64,
        /// Where a new group or device may be placed.
        placement: Placement,
    },
    /// End the proposer's oldest intent.
    Finish {
        /// The intent.
        intent: u64,
        /// [`State::epoch_of`] its action, as the proposer knows it.
        epoch: u64,
        /// The action with the values that the node has filled in; or an error, after which the node has
        /// undone its work.
        result: Result<Action, ApiError>,
    },
    /// End an intent without waiting for its node.
    Cancel {
        /// The intent.
        intent: u64,
    },
    /// Record that the proposer has deleted the data of its tombstones.
    ClearTombstones {
        /// At most [`CLEARED_TOMBSTONES_MAX`](crate::CLEARED_TOMBSTONES_MAX) tombstones.
        tombstones: Vec<Tombstone>,
    },
}

impl Change {
    /// Builds a [`Change::Submit`] under the epoch that `state` has.
    pub fn submit(state: &State, action: Action, placement: Placement) -> Self {
        Self::Submit { epoch: state.epoch_of(&action), action, placement }
    }

    /// Returns a human-readable description of the change, used as the `request` of an error.
    pub fn describe(&self) -> String {
        match self {
            Self::Submit { action, .. } | Self::Finish { result: Ok(action), .. } => action.describe(),
            Self::Finish { result: Err(error), .. } => error.request.clone(),
            Self::Cancel { intent } => format!("cancel request {intent}"),
            Self::ClearTombstones { .. } => "record that deleted data was released".to_owned(),
        }
    }
}

/// The effects of a proposal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effects {
    /// The events, in order.
    pub events: Vec<Event>,
    /// The nodes whose storage must act on the events. Events about targets and hosts concern all nodes.
    pub nodes: BTreeSet<NodeId>,
}

impl State {
    /// Applies a proposal of the node `proposer`. The result does not depend on the local node. A
    /// proposal without events changes nothing, not even [`State::applied`].
    ///
    /// # Errors
    /// If the proposal is refused; the state is then unchanged. An intent that fails is not an error here,
    /// but is reported by [`Event::IntentEnded`].
    pub fn apply_proposal(&mut self, proposer: NodeId, proposal: &Proposal) -> Result<Effects, ApiError> {
        let Proposal { time_ms, change, .. } = proposal;
        let to_error = |reason: Reason| reason.into_error(change.describe());
        // A joiner is authorized by its token.
        if !matches!(change, Change::Submit { action: Action::JoinNode { .. }, .. }) {
            self.check_member(proposer).map_err(to_error)?;
        }
        self.check_version_of(change).map_err(to_error)?;
        let applied = self.applied;
        let node = match change {
            Change::Submit { action, epoch, placement } => self
                .check_import_access(action)
                .and_then(|()| self.check_wrapping(action))
                .and_then(|()| self.route(proposer, action.without_session(), *epoch, placement)),
            Change::Cancel { intent } => self.find_intent(*intent).map(|intent| intent.node),
            Change::Finish { .. } | Change::ClearTombstones { .. } => Ok(proposer),
        }
        .map_err(to_error)?;
        let events = self
            .transition(node, |state| match change {
                Change::Submit { action, placement, .. } if state.must_queue(action.without_session()) => {
                    state.queue_intent(proposer, action.without_session(), placement, *time_ms)
                }
                Change::Submit { action, .. } => state.execute(action.without_session(), *time_ms),
                Change::Finish { intent, epoch, result } => {
                    state.finish_intent(*intent, *epoch, result.as_ref(), *time_ms)
                }
                Change::Cancel { intent } => state.cancel_intent(*intent),
                Change::ClearTombstones { tombstones } => state.clear_tombstones(tombstones),
            })
            .map_err(to_error)?;
        if events.is_empty() {
            self.applied = applied;
        }
        let operation = events.iter().find_map(|event| match event {
            Event::CheckStarted { operation, .. } | Event::OperationEnded { operation } => {
                self.operations.get(operation)
            }
            _ => None,
        });
        let mut nodes = operation.map(|operation| operation.nodes.clone()).unwrap_or_default();
        if !events.iter().any(|event| matches!(event, Event::CheckStarted { .. })) {
            nodes.insert(node);
        }
        Ok(Effects { events, nodes })
    }

    /// Applies `action` on behalf of the local node, and records tombstones for the data that it deletes.
    pub(super) fn execute(&mut self, action: &Action, time_ms: u64) -> Outcome {
        let action = self.with_defaults(action.clone());
        self.admit(&action)?;
        let mut events = self.dispatch(&action, time_ms)?;
        // The tombstones of a shared group also stand for its last volume.
        let is_covered = events.iter().any(|event| matches!(event, Event::GroupsReassigned { .. }));
        let is_needed = !is_covered && !self.is_removed(self.local_node());
        let tombstones: Vec<_> =
            events.iter().filter_map(Tombstone::of_event).filter(|_| is_needed).collect();
        events.extend(tombstones.into_iter().map(|tombstone| self.add_tombstone(tombstone)));
        Ok(events)
    }

    /// Fills in the values that depend on the order of commands, which a proposer cannot know.
    fn with_defaults(&self, mut action: Action) -> Action {
        match &mut action {
            Action::AttachVolume { target, volume, nsid: nsid @ None } => {
                // Repeating an attachment must not look like a request for another namespace id.
                let volume = self.volume(volume).map(|volume| volume.id);
                let is_new = |target: &&Target| volume.is_some_and(|id| target.nsid_of(id).is_none());
                *nsid = self.targets.get(target).filter(is_new).and_then(Target::next_nsid);
            }
            Action::SetReservation { volume, generation: generation @ 0, .. } => {
                let saved = self.volumes.get(volume).and_then(|volume| volume.reservation.as_ref());
                *generation = saved.map_or(0, |saved| saved.generation).saturating_add(1);
            }
            _ => {}
        }
        action
    }
}
