//! The task that drives this node's data plane from the replicated state.
//!
//! It does one thing at a time, in this order of priority: it applies committed changes, deletes the objects
//! that have tombstones, commits the node's own reports, and performs the node's next intent.
//! `docs/design/control-plane.md` explains why each failure leaves the data plane consistent with the state.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_lite::FutureExt;

use super::replica::{IntentResult, ProposeError, Replica};
use super::{DataPlane, storage};
use crate::machine::Transition;
use ashlar_api::Phase;
use ashlar_env::{Env, Instant};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, CLEARED_TOMBSTONES_MAX, Change, Event, Intent, KeyId, KeyRing, Reason,
    State, Tombstone,
};

/// Delay before a failed commit is retried.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A report of this node about its own disks. It needs no intent, because no other node can contradict it.
pub(super) struct Report {
    pub action: Action,
    /// Receives `None` if the report changes nothing.
    pub reply: oneshot::Sender<Result<Option<Transition>, ApiError>>,
}

/// An intent whose work this node has done or failed to do. It stays here until the node has seen the intent
/// end in the control state, because until then the work may have to be undone.
struct Unfinished {
    intent: Intent,
    /// The epoch of the intent's group when the work began. The state refuses the result under any other
    /// epoch.
    epoch: u64,
    /// The result to commit.
    result: Result<Prepared, ApiError>,
    /// Whether an attempt to commit a successful result has an unknown outcome.
    may_be_committed: bool,
}

/// The successful work of an intent.
struct Prepared {
    /// The action, as the data plane completed it.
    action: Action,
    /// The state that the action was expected to lead to. `None` if the data plane had nothing to do.
    expected: Option<State>,
}

/// A summary of the master keys. It changes whenever the node may have become able or unable to decrypt a
/// secret.
#[derive(PartialEq)]
struct KeyVersion {
    generation: u64,
    used: Vec<KeyId>,
    is_rewrapping: bool,
}

impl KeyVersion {
    fn new(keys: &KeyRing, state: &State) -> Self {
        Self {
            generation: keys.generation(),
            used: state.master_keys().used(),
            is_rewrapping: state.master_keys().is_rewrapping(),
        }
    }
}

pub(super) struct Reconciler<'a, E: Env> {
    replica: &'a Replica<E>,
    data_plane: &'a dyn DataPlane,
    reports: async_channel::Receiver<Report>,
    /// The state after the last change that was taken from the backlog.
    state: Arc<State>,
    /// The state before the first change that the data plane missed, until it is resynchronized.
    missed_since: Option<Arc<State>>,
    /// The keys with which the data plane was last synchronized.
    keys: KeyVersion,
    /// Intents from before this process started. They are cancelled, never performed.
    inherited_intents: BTreeSet<u64>,
    /// Tombstones whose objects are deleted, and which are not cleared yet.
    completed: BTreeSet<Tombstone>,
    unfinished: Option<Unfinished>,
    /// The earliest time of the next commit attempt, after a failed one.
    retry_at: Option<Instant>,
}

impl<'a, E: Env> Reconciler<'a, E> {
    /// Starts from the current state, from which the data plane then opens its storage.
    pub fn new(
        replica: &'a Replica<E>,
        data_plane: &'a dyn DataPlane,
        reports: async_channel::Receiver<Report>,
    ) -> Self {
        drop(replica.take_backlog());
        let state = replica.state();
        replica.set_reconciled(&state);
        Self {
            replica,
            data_plane,
            reports,
            keys: KeyVersion::new(replica.handle().keys(), &state),
            inherited_intents: own_intents(&state).map(|intent| intent.id).collect(),
            state,
            missed_since: None,
            completed: BTreeSet::new(),
            unfinished: None,
            retry_at: None,
        }
    }

    /// Runs the task. Each iteration catches up with the control state, and then does at most one further
    /// piece of work, so that no work starts from an outdated state.
    pub async fn run(mut self) -> Infallible {
        loop {
            let phase = self.phase();
            self.retry_at.take_if(|at| *at <= self.replica.env().now());
            self.apply_backlog().await;
            self.follow_keys().await;
            if phase == Phase::Ready {
                self.delete_tombstoned().await;
            }
            // Submitters wait for this before they answer their clients.
            self.replica.set_reconciled(&self.state);
            // Reports come first, so that a queue of intents cannot delay the news of a failed device. The
            // next intent starts only after the previous one has ended.
            if let Ok(report) = self.reports.try_recv() {
                self.report(report).await;
            } else if self.retry_at.is_none() && self.unfinished.is_some() {
                self.finish().await;
            } else if let Some(intent) = self.next_intent() {
                self.perform(intent).await;
            } else if let Some(report) = self.wait(phase).await {
                self.report(report).await;
            }
        }
    }

    fn phase(&self) -> Phase {
        self.replica.handle().phase()
    }

    /// Waits until there may be work, or the phase is no longer `phase`.
    async fn wait(&self, phase: Phase) -> Option<Report> {
        let has_work = || {
            let has_tombstones =
                phase == Phase::Ready && self.retry_at.is_none() && self.tombstones().next().is_some();
            let has_new_keys =
                self.may_follow_keys() && self.replica.handle().keys().generation() != self.keys.generation;
            (self.replica.has_backlog() || has_new_keys || self.phase() != phase || has_tombstones)
                .then_some(None)
        };
        let retry = async {
            self.replica.env().sleep_until(self.retry_at.unwrap_or(Instant::FAR_FUTURE)).await;
            None
        };
        let report = async { self.reports.recv().await.ok() };
        self.replica.handle().wait_for(has_work).or(report).or(retry).await
    }

    fn retry_later(&mut self) {
        self.retry_at = Some(self.replica.env().now().plus(RETRY_INTERVAL));
    }

    /// Applies the committed changes to the data plane.
    async fn apply_backlog(&mut self) {
        let backlog = self.replica.take_backlog();
        // Some changes are not available one by one, for example after a Raft snapshot. `missed_since` keeps
        // the oldest state that the data plane may still be in.
        if let Some(state) = backlog.skipped_to {
            let before = std::mem::replace(&mut self.state, state);
            self.missed_since.get_or_insert(before);
        }
        // The transitions describe changes from `self.state`, so the data plane must reach that state first.
        self.resync_if_needed().await;
        for transition in backlog.transitions {
            self.apply(&transition).await;
        }
        // `apply` may have skipped a transition while the node was starting, and the node may be ready by
        // now.
        self.resync_if_needed().await;
        // The intent may have ended in a change that was skipped, so that `apply` has not seen the event.
        if let Some(unfinished) =
            self.unfinished.take_if(|it| !self.state.intents().all().contains_key(&it.intent.id))
        {
            self.abandon(unfinished).await;
        }
    }

    /// Passes one committed change to the data plane, and notices if it ends the unfinished intent.
    async fn apply(&mut self, transition: &Transition) {
        let before = std::mem::replace(&mut self.state, transition.state.clone());
        let events: Vec<_> =
            transition.events.iter().filter(|event| is_for_data_plane(event)).cloned().collect();
        let id = self.replica.id();
        // While the node opens or closes its storage, it follows only the changes that it asked for.
        let is_wanted = transition.proposer == Some(id) || self.phase() == Phase::Ready;
        if !events.is_empty() && !is_wanted {
            self.missed_since.get_or_insert(before);
        } else if !events.is_empty() {
            self.data_plane.changed(&self.state, &events).await;
            let engine = self.data_plane.storage();
            let is_concerned = transition.nodes.contains(&id);
            // The devices should record a change before the engine acts on it, so that a recovery from their
            // copies of the state knows of the change.
            storage::follow_revision(self.replica.env(), engine, &before, &self.state).await;
            if is_concerned {
                storage::apply_events(engine, &self.state, &events).await;
            }
        }
        // The work of an ended intent stays only if the state has adopted it. If the intent has failed, or
        // has succeeded without changing anything, the work is undone.
        for event in transition.events.iter() {
            if let Event::IntentEnded { intent, error, .. } = event
                && let Some(unfinished) = self.unfinished.take_if(|it| it.intent.id == *intent)
                && (error.is_some() || events.is_empty())
            {
                self.abandon(unfinished).await;
            }
        }
    }

    /// Returns true if the data plane may be resynchronized for a change of the master keys. It may not
    /// during an unfinished intent: the state does not list what that intent has opened, so that would be
    /// closed.
    fn may_follow_keys(&self) -> bool {
        self.phase() == Phase::Ready && self.unfinished.is_none()
    }

    /// Resynchronizes the data plane if the master keys have changed, so that it decrypts its secrets again.
    async fn follow_keys(&mut self) {
        let keys = KeyVersion::new(self.replica.handle().keys(), &self.state);
        if self.may_follow_keys() && self.keys != keys {
            self.keys = keys;
            self.data_plane.resync(&self.state).await;
        }
    }

    /// Brings the data plane to `self.state` if it has missed changes, once the node is ready.
    async fn resync_if_needed(&mut self) {
        if self.phase() == Phase::Ready
            && let Some(before) = self.missed_since.take()
        {
            tracing::info!(
                change = self.state.applied(),
                "resynchronizing the data plane with the control state"
            );
            self.data_plane.resync(&self.state).await;
            storage::follow_revision(self.replica.env(), self.data_plane.storage(), &before, &self.state)
                .await;
            storage::resync(self.data_plane.storage(), &before, &self.state).await;
        }
    }

    /// Releases what was prepared for an intent that has ended, unless the state has adopted it.
    async fn abandon(&self, unfinished: Unfinished) {
        let Ok(Prepared { action, expected: Some(expected) }) = unfinished.result else { return };
        storage::undo(self.data_plane.storage(), &self.state, &expected, &action).await;
        self.data_plane.abandoned(&self.state, &action).await;
    }

    /// Returns this node's tombstones in the state that the data plane has applied. A newer state could have
    /// the tombstone of a volume that the data plane has not closed yet.
    fn tombstones(&self) -> impl Iterator<Item = &Tombstone> {
        self.state.tombstones().of(self.replica.id())
    }

    /// Deletes the objects that have tombstones, and then proposes to clear the tombstones. After a crash in
    /// between, the tombstones are still there, and the deletion is repeated.
    async fn delete_tombstoned(&mut self) {
        let engine = self.data_plane.storage();
        let tombstones: Vec<_> = self.tombstones().copied().collect();
        // A tombstone stays in the state until the proposal below commits, which may take many attempts. Its
        // object is deleted only on the first.
        let previous = std::mem::replace(&mut self.completed, tombstones.iter().copied().collect());
        for tombstone in tombstones.iter().filter(|tombstone| !previous.contains(tombstone)) {
            storage::delete(engine, tombstone).await;
        }
        if self.retry_at.is_some() {
            return;
        }
        for chunk in tombstones.chunks(CLEARED_TOMBSTONES_MAX) {
            let change = Change::ClearTombstones { tombstones: chunk.to_vec() };
            if self.replica.propose(change, "clear tombstones").await.is_err() {
                return self.retry_later();
            }
        }
    }

    /// Returns the intent to perform now.
    fn next_intent(&self) -> Option<Intent> {
        let intent = self.state.intents().next_of(self.replica.id())?;
        // `self.state` may lag. If the intent has ended in the newest state, its work would only be undone.
        let is_due =
            self.unfinished.is_none() && self.replica.state().intents().all().contains_key(&intent.id);
        is_due.then(|| intent.clone())
    }

    /// Performs the data plane's part of `intent`. The next iterations commit the result.
    async fn perform(&mut self, intent: Intent) {
        let epoch = self.state.epoch_of(&intent.action);
        let result = self.prepare_intent(&intent).await;
        self.unfinished = Some(Unfinished { intent, epoch, result, may_be_committed: false });
    }

    /// Validates `intent` against the current state, and does its work on the data plane.
    async fn prepare_intent(&self, intent: &Intent) -> Result<Prepared, ApiError> {
        // The previous process may have done the work already. Repeating a restore would discard later
        // writes.
        if self.inherited_intents.contains(&intent.id) {
            return Err(interrupted(&self.state, intent));
        }
        let activity = match self.phase() {
            Phase::Ready => None,
            Phase::Starting if intent.origin == self.replica.id() => None,
            Phase::Starting | Phase::Recovering => Some("starting"),
            Phase::Draining => Some("stopping"),
        };
        if let Some(activity) = activity {
            let cause = format!("node {} is {activity}", self.state.membership().node_name(intent.node));
            return Err(ApiError::new(ApiErrorKind::Unavailable, intent.action.describe(), cause)
                .hint("retry when the node is ready"));
        }
        // The state may have changed since the intent was queued, and the action may now be invalid or
        // redundant.
        let preview = self.state.preview(intent)?;
        let mut action = intent.action.clone();
        if preview.events.is_empty() {
            return Ok(Prepared { action, expected: None });
        }
        self.await_group(intent).await.map_err(|reason| reason.into_error(action.describe()))?;
        self.prepare(&preview.after, &mut action).await?;
        Ok(Prepared { action, expected: Some(preview.after) })
    }

    /// Waits until the group whose data `intent` changes is open, as it may not be after a failover.
    async fn await_group(&self, intent: &Intent) -> Result<(), Reason> {
        // These actions must not wait for the group to open, because they are the remedies for a group that
        // this node cannot open.
        let is_remedy = matches!(
            intent.action,
            Action::MoveGroup { .. } | Action::ReplaceStore { .. } | Action::SetGroupPolicy { .. }
        );
        let has_lanes = intent.group.as_ref().is_some_and(|name| self.state.catalog().has_log_volume(name));
        let needs_lanes = has_lanes && intent.action.needs_data_plane() && !is_remedy;
        let Some(group) = self.state.group_of(&intent.action).filter(|_| needs_lanes) else {
            return Ok(());
        };
        // A new epoch ends the intent, and may also open the group. `ended` is polled first, so that the
        // intent is not performed under that later epoch.
        let ended = self.replica.handle().wait_for_state(|state| {
            let ended = || Err(Reason::new(ApiErrorKind::Unavailable, "the request has ended"));
            (!state.intents().all().contains_key(&intent.id)).then(ended)
        });
        ended.or(self.replica.await_group(self.data_plane.storage(), group.id, group.epoch)).await
    }

    /// Runs the steps of `action` that precede its commit.
    async fn prepare(&self, expected: &State, action: &mut Action) -> Result<(), ApiError> {
        self.data_plane.prepare(&self.state, action).await?;
        let prepared = storage::prepare(self.data_plane.storage(), expected, action).await;
        if prepared.is_err() {
            self.data_plane.abandoned(&self.state, action).await;
        }
        prepared
    }

    /// Makes one attempt to commit the result of the unfinished intent.
    async fn finish(&mut self) {
        let Some(mut unfinished) = self.unfinished.take() else { return };
        let intent = unfinished.intent.id;
        let request = unfinished.intent.action.describe();
        let result = unfinished.result.as_ref().map(|prepared| prepared.action.clone()).map_err(Clone::clone);
        let change = Change::Finish { intent, epoch: unfinished.epoch, result };
        let finished = self.replica.propose(change, &request).await;
        let is_pending = self.replica.state().intents().all().contains_key(&intent);
        if is_pending {
            self.retry_later();
        }
        // The work may be undone only if no attempt can ever commit. After an attempt with an unknown
        // outcome, the state might list an object that this node has deleted. The node then keeps the work,
        // and repeats the proposal until the intent has ended.
        match finished {
            Err(ProposeError::Unknown(_)) => unfinished.may_be_committed |= unfinished.result.is_ok(),
            Err(ProposeError::NotCommitted(error) | ProposeError::Rejected(error))
                if is_pending && !unfinished.may_be_committed =>
            {
                unfinished = self.fail(unfinished, error).await;
            }
            _ => {}
        }
        // Even after a commit, the intent stays unfinished until `apply` sees its end.
        self.unfinished = Some(unfinished);
    }

    /// Gives up on committing a successful result, and tells a local submitter the `error`.
    ///
    /// The client must be able to rely on that error. The work is therefore undone if possible, and only a
    /// failure is proposed from now on. A restart cancels the intent, so the work cannot take effect later.
    async fn fail(&self, unfinished: Unfinished, error: ApiError) -> Unfinished {
        let intent = unfinished.intent.clone();
        let (error, unfinished) = match (&unfinished.result, &intent.action) {
            (Err(first), _) => (first.clone(), unfinished),
            // A restore cannot be undone, so its result is still proposed, and the client learns of the
            // effect.
            (Ok(_), Action::RestoreSnapshot { snapshot, .. }) => {
                let impact = format!(
                    "the volumes were restored to {snapshot} and later writes are lost, but the restored sizes \
                     are not recorded yet"
                );
                (error.partial(impact), unfinished)
            }
            (Ok(_), _) => {
                let epoch = unfinished.epoch;
                self.abandon(unfinished).await;
                let interrupted = intent.interrupted(error.clone().into_reason());
                let error = if interrupted.is_refusal() { error } else { interrupted };
                let result = Err(error.clone());
                (error, Unfinished { intent: intent.clone(), epoch, result, may_be_committed: false })
            }
        };
        // The submitter would otherwise wait for a commit that may be impossible, as on a full disk.
        if intent.origin == self.replica.id() {
            let result =
                IntentResult { applied: self.state.applied(), result: Err(error), is_displaced: false };
            self.replica.set_result(intent.id, result);
        }
        unfinished
    }

    /// Does the data plane's part of a report, commits the report, and answers its sender.
    async fn report(&self, Report { mut action, reply }: Report) {
        let request = action.describe();
        let committed = async {
            let (expected, events) = self.replica.preview(&self.replica.submission(action.clone(), None))?;
            if events.is_empty() {
                return Ok(None);
            }
            self.data_plane.prepare(&self.state, &mut action).await?;
            storage::prepare_report(self.data_plane.storage(), &expected, &action).await?;
            Ok(Some(self.replica.propose(self.replica.submission(action, None), &request).await?))
        };
        let _ = reply.send(committed.await);
    }
}

/// Returns false for the events that only the control plane needs, and for those that the data plane
/// submitted itself.
pub(super) fn is_for_data_plane(event: &Event) -> bool {
    !matches!(
        event,
        Event::IntentQueued { .. }
            | Event::IntentEnded { .. }
            | Event::TombstoneAdded { .. }
            | Event::TombstonesCleared { .. }
            | Event::ReservationSaved { .. }
            | Event::LaneUpdated { .. }
            | Event::OperationChanged { .. }
            | Event::BackupsChanged
            | Event::MasterKeysChanged
            | Event::RotationChanged
            | Event::MirrorChanged
            | Event::RecoveryAdvanced
            | Event::Logged
            | Event::ScheduleChanged { .. }
            | Event::GroupLabelsChanged { .. }
            | Event::GroupPreferenceChanged { .. }
            | Event::HostLocated { .. }
            | Event::SafeguardChanged
            | Event::ShareChanged
            | Event::TargetPrefixChanged
            | Event::TemporariesChanged
            | Event::UsageReported { .. }
    )
}

/// Returns the intents that the local node of `state` is responsible for, oldest first.
pub(super) fn own_intents(state: &State) -> impl Iterator<Item = &Intent> {
    state.intents().all().values().filter(|intent| intent.node == state.local_node())
}

/// Returns the error of an intent that was pending when its node restarted.
pub(super) fn interrupted(state: &State, intent: &Intent) -> ApiError {
    let cause = format!(
        "node {} restarted before it completed the request",
        state.membership().node_name(intent.node)
    );
    let hint =
        if matches!(intent.action, Action::RestoreSnapshot { .. }) { "repeat the restore" } else { "retry" };
    intent.interrupted(Reason::new(ApiErrorKind::Unavailable, cause).hint(hint))
}
