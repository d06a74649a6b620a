//! This node's replica of the control state: proposals, read barriers, and the stream of applied changes.

mod audit;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub use self::audit::AUDIT_TARGET;
use self::audit::AuditTrail;
use super::handle::OUTCOME_UNKNOWN;
use super::{ClusterStatus, ControlHandle, MemberStatus, Storage};
use crate::machine::{ControlMachine, Step, Transition, member_id, node_id};
use crate::store;
use ashlar_api::{Finding, codes};
use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;
use ashlar_member::{Error, Member, Rejection, StorageErrorKind, StoreDelay};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Change, ErrorCode, ErrorEffect, Event, GroupId, Name, NodeId, Placement,
    Proposal, Reason, State,
};

/// Transitions that may wait for the reconciler. Beyond that, it resynchronizes from the latest state.
const BACKLOG_MAX: usize = 4096;

/// Results of intents that are retained for their submitters.
const RESULTS_MAX: usize = 1024;

/// The time within which a node that has joined or returned is known to be reachable.
pub(super) const REACHABILITY_DELAY: Duration = Duration::from_millis(600);

/// The time within which the incarnation of a lost node ends, with a margin for an election.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The time that a request waits for a new owner to open a group.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why a proposal did not succeed.
#[derive(Debug)]
pub(super) enum ProposeError {
    /// The state machine rejected it.
    Rejected(ApiError),
    /// It was not committed and never will be.
    NotCommitted(ApiError),
    /// It may have been committed, or may be committed until a later proposal of this node is.
    Unknown(ApiError),
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let (ProposeError::Rejected(error)
        | ProposeError::NotCommitted(error)
        | ProposeError::Unknown(error)) = error;
        error
    }
}

/// The result of an intent.
pub(super) struct IntentResult {
    /// The [`State::applied`] of the state in which the result became known.
    pub applied: u64,
    pub result: Result<Transition, ApiError>,
    /// See [`Event::IntentEnded`].
    pub is_displaced: bool,
}

/// The applied changes that the reconciler has not taken yet.
#[derive(Default)]
pub(super) struct Backlog {
    /// If set, the changes up to this state are not available as transitions.
    pub skipped_to: Option<Arc<State>>,
    /// The changes after that, in order.
    pub transitions: Vec<Transition>,
}

/// The Raft member of this node, and the bookkeeping that the control task's parts share.
pub(super) struct Replica<E: Env> {
    env: E,
    member: Member<E, ControlMachine>,
    handle: ControlHandle,
    backlog: RefCell<Backlog>,
    /// The results of intents that this node submitted.
    results: RefCell<BTreeMap<u64, IntentResult>>,
    /// The data plane reflects the state with this [`State::applied`].
    reconciled: Cell<u64>,
    audit: AuditTrail,
}

impl<E: Env> Replica<E> {
    /// Publishes the state of `member` through `handle`.
    pub fn new(env: E, member: Member<E, ControlMachine>, handle: ControlHandle) -> Self {
        let (backlog, results, reconciled) = Default::default();
        let audit = member.with_machine(|machine| AuditTrail::after(machine.state()));
        let replica = Self { env, member, handle, backlog, results, reconciled, audit };
        replica.refresh();
        replica
    }

    pub fn env(&self) -> &E {
        &self.env
    }

    pub fn member(&self) -> &Member<E, ControlMachine> {
        &self.member
    }

    pub fn handle(&self) -> &ControlHandle {
        &self.handle
    }

    pub fn id(&self) -> NodeId {
        node_id(self.member.id())
    }

    /// Returns the latest applied state, which may lag behind the cluster.
    pub fn state(&self) -> Arc<State> {
        self.handle.state()
    }

    /// Returns true if no other node votes. The local state is then always current.
    pub fn is_sole_voter(&self) -> bool {
        self.member.members().voters().eq([self.member.id()])
    }

    /// Returns the reason if `node` is not reachable.
    pub fn reachability(&self, node: NodeId) -> Result<(), String> {
        self.member.reachability(member_id(node))
    }

    /// Waits up to [`REACHABILITY_DELAY`] for `node` to become reachable.
    pub async fn await_reachable(&self, node: NodeId) {
        self.poll_until(REACHABILITY_DELAY, || self.reachability(node).is_ok()).await;
    }

    /// Waits until a group neither has an unreachable owner nor awaits its reassignment, or until its failover is overdue.
    pub async fn await_failover(&self, group: GroupId) {
        let has_owner = || {
            let state = self.state();
            state.catalog().group_by_id(group).is_none_or(|(_, group)| {
                !state.membership().awaits_reassignment(group)
                    && (!state.membership().has_live_owner(group) || self.reachability(group.owner).is_ok())
            })
        };
        self.poll_until(FAILOVER_TIMEOUT, has_owner).await;
    }

    /// Waits until the state has the incarnation of this process and its groups, or until that is overdue. Before that, the
    /// end of the previous incarnation would fail the intents of this node's groups.
    pub async fn await_incarnation(&self) {
        let has_begun = || {
            let number = self.member.lease().map(|lease| lease.incarnation.number);
            let cannot_begin = self.handle.is_alone() && self.member.status().storage_error.is_some();
            let state = self.state();
            let has_groups = !state.membership().reassignments().contains_key(&self.id());
            cannot_begin
                || (number.is_some() && number == state.membership().incarnation_of(self.id()) && has_groups)
        };
        // The only member has its lease as soon as the state has changed, and need not wait for the next poll.
        let changed = self.handle.wait_for(|| has_begun().then_some(()));
        futures_lite::future::or(changed, self.poll_until(FAILOVER_TIMEOUT, &has_begun)).await;
    }

    async fn poll_until(&self, timeout: Duration, mut condition: impl FnMut() -> bool) {
        let holds = async {
            while !condition() {
                self.sleep(REACHABILITY_DELAY / 16).await;
            }
        };
        self.timeout(timeout, holds).await;
    }

    /// Waits until this node serves a group under `epoch` or a later one.
    pub async fn await_group(&self, storage: &dyn Storage, group: GroupId, epoch: u64) -> Result<(), Reason> {
        self.timeout(OPEN_TIMEOUT, storage.await_group(group, epoch)).await.unwrap_or_else(|| {
            let node = self.state().membership().node_name(self.id());
            let seconds = OPEN_TIMEOUT.as_secs();
            Err(Reason::new(
                ApiErrorKind::Unavailable,
                format!("node {node} has not opened the group within {seconds} s"),
            )
            .hint("`ashlar status` shows why"))
        })
    }

    /// Returns the reachable nodes, including this one.
    pub fn reachable_nodes(&self) -> BTreeSet<NodeId> {
        let state = self.state();
        state
            .membership()
            .nodes()
            .keys()
            .copied()
            .filter(|node| self.member.is_reachable(member_id(*node)))
            .collect()
    }

    pub fn status(&self) -> ClusterStatus {
        let status = self.member.status();
        let members = self.member.members();
        let members = members.iter().map(|(id, member)| {
            let unreachable = self.member.reachability(id).err();
            (node_id(id), MemberStatus { is_voter: member.voter, unreachable })
        });
        ClusterStatus {
            leader: status.leader.map(node_id),
            term: status.term,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            members: members.collect(),
        }
    }

    /// Returns true if the disk of this node's data directory hangs.
    pub fn is_store_hung(&self) -> bool {
        matches!(self.member.status().store_delay, Some(StoreDelay::Hung(_)))
    }

    /// Returns a finding if the disk of this node's data directory is slow, hangs, or is full.
    pub fn store_finding(&self) -> Option<Finding> {
        let status = self.member.status();
        let (definition, symptom) = match status.store_delay {
            Some(StoreDelay::Slow(time)) => {
                (&codes::node::STATE_DISK_SLOW, format!("takes {} ms for a write", time.as_millis()))
            }
            Some(StoreDelay::Hung(age)) => {
                (&codes::node::STATE_DISK_HUNG, format!("has not completed a write for {} s", age.as_secs()))
            }
            None => {
                status.reserve_error.filter(|error| error.kind == StorageErrorKind::NoSpace)?;
                (&codes::node::STATE_DISK_FULL, "is full".to_owned())
            }
        };
        let node = self.state().membership().node_name(self.id());
        Some(Finding::new(
            definition,
            &node,
            format!("The disk with the data directory of node {node} {symptom}."),
        ))
    }

    /// Publishes the member's changes as they are applied. Never returns.
    pub async fn publish_changes(&self) -> std::convert::Infallible {
        loop {
            self.member.changed().await;
            self.refresh();
        }
    }

    /// Publishes each grant, renewal and revocation of the member's lease, and tells the member of resignations.
    pub async fn publish_lease(&self) -> std::convert::Infallible {
        let member = self.member();
        let handle = self.handle();
        loop {
            let has_resigned = handle.fitness().has_resigned;
            member.set_resigned(has_resigned);
            let lease = member.lease();
            handle.ownership().set_lease(&lease);
            let resignation =
                handle.wait_for(|| (handle.fitness().has_resigned != has_resigned).then_some(()));
            futures_lite::future::or(member.lease_changed(lease), resignation).await;
        }
    }

    /// Publishes the member's state, and distributes the transitions that led to it.
    fn refresh(&self) {
        let id = self.id();
        let ((state, transitions), steps) =
            self.member.with_machine_mut(|it| (it.collect(id), it.take_steps()));
        let steps = if transitions.is_some() { steps } else { vec![Step::Break] };
        let state = Arc::new(state);
        for transition in transitions.iter().flatten() {
            // A later transition may evict the entries of this one.
            self.audit.advance(&transition.state);
            for event in transition.events.iter() {
                if let Event::IntentEnded { intent, origin, error, is_displaced, .. } = event
                    && *origin == id
                {
                    let result = error.clone().map_or_else(|| Ok(transition.clone()), Err);
                    let applied = transition.state.applied();
                    self.set_result(*intent, IntentResult { applied, result, is_displaced: *is_displaced });
                }
            }
        }
        self.audit.advance(&state);
        self.handle.publish(state.clone(), &steps, self.member.members().iter().len() == 1);
        self.handle.ownership().record(transitions.as_deref());
        let mut backlog = self.backlog.borrow_mut();
        match transitions {
            Some(new) if backlog.transitions.len() + new.len() <= BACKLOG_MAX => {
                backlog.transitions.extend(new)
            }
            _ => *backlog = Backlog { skipped_to: Some(state), transitions: Vec::new() },
        }
    }

    /// Waits until the local state contains every change that was committed before the call.
    pub async fn read_barrier(&self) -> Result<Arc<State>, Reason> {
        self.member.read_barrier().await.map_err(|error| {
            // A barrier changes nothing, even if its outcome is unknown.
            explain(&error, "").into_reason().effect(ErrorEffect::None)
        })?;
        self.refresh();
        Ok(self.state())
    }

    /// Wraps `action` for a proposal. `node` is the node that the operator chose for a new object.
    pub fn submission(&self, action: Action, node: Option<NodeId>) -> Change {
        // Reports are frequent and place nothing, so their size must not grow with the cluster.
        let reachable = if action.is_report() { BTreeSet::new() } else { self.reachable_nodes() };
        Change::submit(&self.state(), action, Placement { node, reachable, spread: true })
    }

    /// Returns the effect that `change` would have on the local state.
    pub fn preview(&self, change: &Change) -> Result<(State, Vec<Event>), ApiError> {
        let mut state = State::clone(&self.state());
        let proposal = Proposal { time_ms: self.env.wall_ms(), actor: None, change: change.clone() };
        let effects = state.apply_proposal(self.id(), &proposal)?;
        Ok((state, effects.events))
    }

    /// Commits `change` and applies it to the local state, within about 5 s. Errors name `request`.
    pub async fn propose(&self, change: Change, request: &str) -> Result<Transition, ProposeError> {
        self.propose_as(None, change, request).await
    }

    /// Commits `change` like [`Replica::propose`], and attributes it to `actor` in the event log.
    pub async fn propose_as(
        &self,
        actor: Option<Name>,
        change: Change,
        request: &str,
    ) -> Result<Transition, ProposeError> {
        self.state()
            .membership()
            .check_version_of(&change)
            .map_err(|reason| ProposeError::Rejected(reason.into_error(request)))?;
        // An operator's command must leave the store's reserve to the changes that I/O and repairs depend on.
        if actor.is_some() {
            let reserve = self.member.check_reserve().await;
            reserve.map_err(|error| ProposeError::NotCommitted(explain(&error, request)))?;
        }
        let proposal = Proposal { time_ms: self.env.wall_ms(), actor, change };
        let output = self.member.propose(proposal.encode().into()).await;
        self.refresh();
        match output {
            Ok(output) => output.map_err(ProposeError::Rejected),
            // Repeating it cannot help.
            Err(error @ Error::Rejected(Rejection::Undecodable)) => {
                Err(ProposeError::Rejected(explain(&error, request)))
            }
            Err(error) if error.is_outcome_known() => {
                Err(ProposeError::NotCommitted(explain(&error, request)))
            }
            Err(error) => Err(ProposeError::Unknown(explain(&error, request))),
        }
    }

    /// Takes the changes that were applied since the previous call.
    pub fn take_backlog(&self) -> Backlog {
        self.backlog.take()
    }

    pub fn has_backlog(&self) -> bool {
        let backlog = self.backlog.borrow();
        backlog.skipped_to.is_some() || !backlog.transitions.is_empty()
    }

    /// Records the result of an intent for its submitter on this node. The first result stands.
    pub fn set_result(&self, intent: u64, result: IntentResult) {
        let mut results = self.results.borrow_mut();
        results.entry(intent).or_insert(result);
        // Submitters that timed out leave their results behind.
        if results.len() > RESULTS_MAX {
            results.pop_first();
        }
        self.handle.notify();
    }

    pub fn take_result(&self, intent: u64) -> Option<IntentResult> {
        self.results.borrow_mut().remove(&intent)
    }

    /// Records that the data plane reflects `state`.
    pub fn set_reconciled(&self, state: &State) {
        if self.reconciled.replace(state.applied()) != state.applied() {
            self.handle.notify();
        }
    }

    /// Waits until the data plane reflects the state with this [`State::applied`].
    pub async fn reconciled(&self, applied: u64) {
        self.handle.wait_for(|| (self.reconciled.get() >= applied).then_some(())).await;
    }

    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + use<E> {
        let env = self.env.clone();
        let deadline = self.env.now().plus(duration);
        async move { env.sleep_until(deadline).await }
    }

    /// Returns the output of `work`, or `None` after `duration`.
    pub async fn timeout<T>(&self, duration: Duration, work: impl Future<Output = T>) -> Option<T> {
        with_deadline(self.sleep(duration), work).await
    }
}

/// Converts an error of the Raft member to an error for `request`.
pub(super) fn explain(error: &Error, request: &str) -> ApiError {
    let unavailable = |cause: &str| ApiError::new(ApiErrorKind::Unavailable, request, cause);
    let explained = match error {
        Error::Storage { error, .. } => store::to_api_error(error, request)
            .impact("the change was not applied; all earlier changes are intact"),
        Error::Rejected(Rejection::Unavailable) | Error::Unknown => {
            let cause = "this node has no quorum: it cannot reach a majority of the voting nodes";
            ApiError::new(ErrorCode::QuorumUnreachable, request, cause)
                .hint("use another node, or restore the unreachable nodes; `ashlar status` lists them")
        }
        Error::Rejected(Rejection::Busy) => {
            unavailable("too many requests are pending on this node").hint("retry later")
        }
        Error::Rejected(Rejection::WriteFailed) => unavailable("this node cannot write its control state")
            .hint("check the disk of its data directory, then retry"),
        Error::Rejected(Rejection::TooLarge) => {
            ApiError::new(ApiErrorKind::Limit, request, "the request is too large")
        }
        Error::Rejected(Rejection::Undecodable) => {
            ApiError::new(ApiErrorKind::Invalid, request, "not every node could decode the request")
        }
        Error::Rejected(Rejection::Removed) => {
            unavailable("this node was removed from the cluster").hint("use another node")
        }
        Error::NoListener => {
            ApiError::new(ApiErrorKind::Conflict, request, "this node does not listen for other nodes")
                .hint("set [cluster] listen in its configuration, and restart it")
        }
        Error::Membership(error) => ApiError::new(ApiErrorKind::Conflict, request, error.to_string()),
        Error::Halted(halt) => unavailable(&halt.to_string()),
    };
    if error.is_outcome_known() { explained } else { explained.outcome_unknown(OUTCOME_UNKNOWN) }
}

/// Returns the reason for a request that needs `node` while it is unreachable.
pub(super) fn unreachable(state: &State, node: NodeId, cause: &str) -> Reason {
    Reason::new(
        ApiErrorKind::Unavailable,
        format!("node {} is unreachable: {cause}", state.membership().node_name(node)),
    )
    .hint("retry when `ashlar node list` shows that the node is up")
}
