//! Submission of actions, on the node that received them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_lite::future::{or, zip};

use super::Applied;
use super::handle::{Job, OUTCOME_UNKNOWN, SaveKey, stopping};
use super::lane_batches::LaneBatches;
use super::message::{Request, Response, unexpected_response};
use super::peer::Peers;
use super::reconciler::{Report, is_for_data_plane};
use super::replica::{IntentResult, Replica};
use super::revocation::Revocation;
use super::security::master_keys::wrap;
use crate::machine::Transition;
use ashlar_api::Phase;
use ashlar_env::Env;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Change, Event, Group, LaneReport, MoveCause, Name, NodeId, NodeReport,
    Placement, Reason, State,
};

/// Interval at which a submitter verifies that its intent can still complete.
const INTENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Consecutive failed checks of the responsible node after which an intent is cancelled.
const FAILED_CHECKS_MAX: u32 = 3;

/// Maximum number of times that a command is submitted again because its group has moved while it waited.
const RESUBMISSIONS_MAX: u32 = 3;

/// Maximum number of peers that a node without the master key asks to wrap an action.
const HELPERS_MAX: usize = 3;

/// Takes actions from submission to their result.
pub(super) struct Submitter<'a, E: Env> {
    replica: &'a Replica<E>,
    peers: &'a Peers<'a, E>,
    lanes: &'a LaneBatches<'a, E>,
    reports: async_channel::Sender<Report>,
    /// The saves in progress, each with its position in the submission order.
    saves: RefCell<BTreeSet<(SaveKey, u64)>>,
    save_count: Cell<u64>,
}

impl<'a, E: Env> Submitter<'a, E> {
    pub fn new(
        replica: &'a Replica<E>,
        peers: &'a Peers<'a, E>,
        lanes: &'a LaneBatches<'a, E>,
        reports: async_channel::Sender<Report>,
    ) -> Self {
        Self { replica, peers, lanes, reports, saves: RefCell::default(), save_count: Cell::new(0) }
    }

    /// Performs `job` and answers it. The order of saves is the order of the calls.
    pub fn start(
        &self,
        Job { action, node, epoch, reply, for_startup, actor }: Job,
    ) -> impl Future<Output = ()> {
        let ticket =
            SaveKey::of(&action).map(|key| (key, self.save_count.replace(self.save_count.get() + 1)));
        self.saves.borrow_mut().extend(ticket);
        async move {
            let request = action.describe();
            let label = action.label();
            let performed = async {
                match ticket {
                    Some(ticket) => self.save(ticket, action, epoch, &request).await,
                    None => self.perform(action, node, actor, for_startup, &request).await,
                }
            };
            let abandoned = async {
                self.stopping_without_lease().await;
                self.saves.borrow_mut().retain(|other| Some(other) != ticket.as_ref());
                Err(super::replica::explain(&ashlar_member::Error::Unknown, &request))
            };
            let result = or(performed, abandoned).await;
            self.record(&request, label, &result);
            // The action stands even if the submitter is gone.
            let _ = reply.send(result);
        }
    }

    /// Waits until the node is shutting down and has lost its lease, as when the whole cluster stops. Each request
    /// would otherwise delay the shutdown by its timeout.
    async fn stopping_without_lease(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(100);
        let replica = self.replica;
        let control = replica.handle();
        control.wait_for(|| (control.phase() == Phase::Draining).then_some(())).await;
        loop {
            replica.sleep(POLL_INTERVAL).await;
            if !replica.is_sole_voter() && !control.ownership().has_valid_lease(replica.env().now()) {
                return;
            }
        }
    }

    /// Records the result of an action in the metrics and the log.
    fn record(&self, request: &str, label: &'static str, result: &Result<Applied, ApiError>) {
        self.replica.handle().metrics().count_action(label, result.as_ref().err().map(|error| error.kind));
        match result {
            Ok(applied) if applied.events.is_empty() => tracing::debug!(request, "nothing to change"),
            // Every checkpoint submits a lane update, and usage reports may follow.
            Ok(applied)
                if ["update_lane", "report_usage", "mirror_step", "report_operation", "temporaries"]
                    .contains(&label) =>
            {
                tracing::debug!(request, change = applied.state.applied(), "control state changed");
            }
            Ok(applied) => tracing::info!(request, change = applied.state.applied(), "control state changed"),
            Err(error) => {
                let code = error.code.as_str();
                let effect = error.effect.as_str();
                tracing::warn!(request, code, effect, cause = error.cause, "request failed");
            }
        }
    }

    /// Commits a reservation save or a lane update. Host I/O waits for these, so they wait neither for the
    /// reconciler nor for a read barrier.
    async fn save(
        &self,
        ticket: (SaveKey, u64),
        action: Action,
        epoch: Option<u64>,
        request: &str,
    ) -> Result<Applied, ApiError> {
        let is_next = || (self.saves.borrow().range((ticket.0, 0)..).next() == Some(&ticket)).then_some(());
        self.replica.handle().wait_for(is_next).await;
        let state = self.replica.state();
        // No group has epoch 0. The current epoch would let a deposed writer act for its successor on this node.
        let has_lanes = state.group_of(&action).is_some_and(Group::has_lanes);
        let epoch = epoch.unwrap_or_else(|| if has_lanes { 0 } else { state.epoch_of(&action) });
        let change = Change::Submit { action, epoch, placement: Placement::default() };
        // With other voters, an earlier save that timed out may still be committed until this one is.
        let is_no_op = self.replica.is_sole_voter()
            && self.replica.preview(&change).is_ok_and(|(_, events)| events.is_empty());
        let result = match change {
            _ if is_no_op => Ok(self.unchanged()),
            Change::Submit {
                action: Action::Report(NodeReport::UpdateLane { group, lane, update }), ..
            } => {
                let committed = self.lanes.commit(LaneReport { group, lane, epoch, update }, request).await;
                committed.map(|(state, events)| applied(state, &events))
            }
            _ => match self.replica.propose(change, request).await {
                Ok(transition) => Ok(applied(transition.state, &transition.events)),
                Err(error) => Err(error.into()),
            },
        };
        self.saves.borrow_mut().remove(&ticket);
        self.replica.handle().notify();
        result
    }

    async fn perform(
        &self,
        action: Action,
        node: Option<NodeId>,
        actor: Option<Name>,
        for_startup: bool,
        request: &str,
    ) -> Result<Applied, ApiError> {
        self.check_phase(&action, for_startup)?;
        let is_report = action.is_report();
        let reopened = match &action {
            Action::MoveGroup { group, .. }
            | Action::SetGroupPolicy { group, .. }
            | Action::ReplaceStore { group, cause: MoveCause::Locality, .. } => Some(group.clone()),
            _ => None,
        };
        let mut revocation = None;
        let transition = if is_report {
            self.report(action, request).await?
        } else {
            // Without a quorum, the barrier fails with a definite error, whereas a proposal may end as unknown.
            let state = self.replica.read_barrier().await.map_err(|reason| reason.into_error(request))?;
            revocation = Revocation::of(&state, &action);
            self.command(&state, action, node, actor, request).await?
        };
        // A repeated revocation changes nothing, but the first one may not have been confirmed.
        if let Some(revocation) = &revocation {
            revocation.confirm(self.replica, self.peers, request).await?;
        }
        let Some(transition) = transition else { return Ok(self.unchanged()) };
        // A client can use a new volume as soon as it has the response. A node that does not answer in time catches
        // up later.
        let nodes = if is_report { BTreeSet::new() } else { self.replica.reachable_nodes() };
        let nodes = self.peers.ask_all(nodes, Request::Reconcile);
        let (reconciled, _) = zip(self.reconciled(transition.state.applied()), nodes).await;
        if let (Err(reason), Some(_)) = (reconciled, revocation) {
            let impact = "the change was committed, but this node may still admit hosts as before";
            return Err(reason.into_error(request).partial(impact));
        }
        if transition.events.iter().any(|event| matches!(event, Event::GroupsReassigned { .. }))
            && let Some(group) = reopened.and_then(|name| transition.state.catalog().groups().get(&name))
        {
            let served =
                self.peers.ask(group.owner, Request::AwaitGroup { group: group.id, epoch: group.epoch });
            let impact = "the change was committed, but the group is not known to be served yet";
            served.await.map_err(|reason| reason.into_error(request).partial(impact))?;
        }
        Ok(applied(transition.state, &transition.events))
    }

    /// Waits until this node's data plane reflects the state with this [`State::applied`]. Fails if it hangs.
    async fn reconciled(&self, applied: u64) -> Result<(), Reason> {
        let reconciled = async {
            self.replica.reconciled(applied).await;
            Ok(())
        };
        or(reconciled, async { Err(self.replica.handle().hung().await) }).await
    }

    /// Passes a report about this node's own disks to the reconciler. Returns `None` if it changes nothing.
    async fn report(&self, action: Action, request: &str) -> Result<Option<Transition>, ApiError> {
        let (reply, answer) = oneshot::channel();
        // If the reconciler is gone, this drops `reply`.
        drop(self.reports.send(Report { action, reply }).await);
        answer.await.unwrap_or_else(|_| Err(stopping().into_error(request).outcome_unknown(OUTCOME_UNKNOWN)))
    }

    /// Commits a command, and waits for its intent if it has one. Returns `None` if it changes nothing.
    ///
    /// A command of an `actor` that has waited behind a move of its group is submitted again, for the new owner.
    async fn command(
        &self,
        state: &State,
        action: Action,
        node: Option<NodeId>,
        actor: Option<Name>,
        request: &str,
    ) -> Result<Option<Transition>, ApiError> {
        let performed = action.without_session();
        if performed.needs_data_plane() {
            if let Some(group) = state.group_of(performed).filter(|group| group.has_lanes()) {
                self.replica.await_failover(group.id).await;
            } else if let Some(responsible) = state.placer().node_of(performed).or(node) {
                self.replica.await_reachable(responsible).await;
            }
        }
        let action =
            protect(self.replica, self.peers, action).await.map_err(|reason| reason.into_error(request))?;
        // The cluster's own tasks have planned for the former placement, and a new owner may have taken them over.
        let mut resubmissions_left = if actor.is_some() { RESUBMISSIONS_MAX } else { 0 };
        loop {
            let change = self.replica.submission(action.clone(), node);
            // Invalid and redundant commands stay out of the log, so they are answered on a full disk too.
            if self.replica.preview(&change)?.1.is_empty() {
                return Ok(None);
            }
            let transition = self.replica.propose_as(actor.clone(), change, request).await?;
            let Some(&Event::IntentQueued { intent, node: responsible }) = transition.events.first() else {
                return Ok(Some(transition));
            };
            let IntentResult { applied, result, is_displaced } =
                self.await_intent(intent, responsible, request).await?;
            if is_displaced && resubmissions_left > 0 {
                resubmissions_left -= 1;
                tracing::info!(request, "submitting the request again, because its group was reassigned");
                continue;
            }
            // After a failure too, so that a disk which this node opened for the action is closed again.
            if responsible == self.replica.id() {
                let _ = self.reconciled(applied).await;
            }
            return result.map(Some);
        }
    }

    /// Waits for the result of `intent`, as long as `node` can work on it and the result can be committed.
    async fn await_intent(&self, intent: u64, node: NodeId, request: &str) -> Result<IntentResult, ApiError> {
        let replica = self.replica;
        let unknown = |error: ApiError| {
            ApiError { request: request.to_owned(), ..error }.outcome_unknown(OUTCOME_UNKNOWN)
        };
        let mut failed_checks = 0;
        loop {
            let result = replica.handle().wait_for(|| replica.take_result(intent));
            if let Some(result) = replica.timeout(INTENT_CHECK_INTERVAL, result).await {
                return Ok(result);
            }
            let current = replica.read_barrier().await;
            if let Some(result) = replica.take_result(intent) {
                return Ok(result);
            }
            let state = current.map_err(|reason| unknown(reason.into_error(request)))?;
            if !state.intents().all().contains_key(&intent) {
                let cause = "it has ended, but this node fell behind and missed the result";
                let error = ApiError::new(ApiErrorKind::Unavailable, request, cause);
                return Err(unknown(error.hint("check the current state before you retry")));
            }
            if let Some(error) = replica.member().status().storage_error {
                return Err(unknown(crate::store::to_api_error(&error, request)));
            }
            let Err(reason) = self.probe(node).await else {
                failed_checks = 0;
                continue;
            };
            failed_checks += 1;
            if failed_checks < FAILED_CHECKS_MAX {
                continue;
            }
            let error = reason.into_error(request);
            let cancelled = replica.propose(Change::Cancel { intent }, request).await;
            let result = replica.take_result(intent);
            return match cancelled {
                Ok(transition) if !transition.events.is_empty() => Err(match result {
                    // The state machine knows whether the node may have done work that cannot be undone.
                    Some(IntentResult { result: Err(ApiError { effect, impact, .. }), .. }) => {
                        ApiError { effect, impact, ..error }
                    }
                    _ => error,
                }),
                // The node may have finished just before the cancellation.
                _ => result.ok_or_else(|| unknown(error)),
            };
        }
    }

    /// Fails if a submitter should no longer wait for `node`.
    async fn probe(&self, node: NodeId) -> Result<(), Reason> {
        match self.replica.handle().phase() {
            // Another node must not delay this one's shutdown.
            Phase::Draining if node != self.replica.id() => Err(stopping()),
            _ => self.peers.ask(node, Request::Probe).await.map(drop),
        }
    }

    /// Refuses operators' actions during startup and shutdown.
    fn check_phase(&self, action: &Action, for_startup: bool) -> Result<(), ApiError> {
        let is_always_accepted = matches!(
            action,
            Action::Report(NodeReport::FailDevice { .. })
                | Action::Report(NodeReport::GrowDevice { .. })
                | Action::Report(NodeReport::FinishOperation { .. })
                | Action::Report(NodeReport::RebuildReplicas)
        );
        let cause = match self.replica.handle().phase() {
            _ if is_always_accepted => return Ok(()),
            // The state refuses most actions during a recovery.
            Phase::Ready | Phase::Recovering => return Ok(()),
            Phase::Starting if for_startup => return Ok(()),
            Phase::Starting => "the node is starting",
            Phase::Draining => "the node is stopping",
        };
        Err(ApiError::new(ApiErrorKind::Unavailable, action.describe(), cause)
            .hint("retry when `ashlar status` reports that the node is ready"))
    }

    fn unchanged(&self) -> Applied {
        Applied { state: self.replica.state(), events: [].into(), has_changed: false }
    }
}

fn applied(state: Arc<State>, events: &[Event]) -> Applied {
    let is_visible = |event: &&Event| {
        is_for_data_plane(event)
            || matches!(event, Event::ReservationSaved { .. } | Event::LaneUpdated { .. })
    };
    Applied {
        events: events.iter().filter(is_visible).cloned().collect(),
        has_changed: !events.is_empty(),
        state,
    }
}

/// Returns `action` as it may enter the log: with a data key if it needs one, and with wrapped secrets. A node that
/// lacks the master key has a peer do that, so it never sees a data key.
async fn protect<E: Env>(
    replica: &Replica<E>,
    peers: &Peers<'_, E>,
    action: Action,
) -> Result<Action, Reason> {
    let state = replica.state();
    let Some(key) = state.master_keys().current() else { return Ok(action) };
    let needs_data_key = matches!(action.without_session(), Action::CreateVolume(new) if new.encrypt);
    if !needs_data_key && action.wrapping_keys().is_empty() {
        return Ok(action);
    }
    if replica.handle().keys().report().has(key) {
        return wrap(replica, action).await;
    }
    let mut failure =
        Reason::new(ApiErrorKind::Unavailable, format!("no reachable node has master key {key}"))
            .hint("see `ashlar master-key status`");
    let helpers =
        replica.reachable_nodes().into_iter().filter(|node| state.master_keys().has_key(*node, Some(key)));
    for node in helpers.take(HELPERS_MAX) {
        match peers.ask(node, Request::Wrap(Box::new(action.clone()))).await {
            Ok(Response::Wrapped(wrapped)) => return Ok(*wrapped),
            Ok(_) => return Err(unexpected_response()),
            Err(reason) if reason.kind == ApiErrorKind::Unavailable => failure = reason,
            Err(reason) => return Err(reason),
        }
    }
    Err(failure)
}
