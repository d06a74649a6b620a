//! The handle through which other tasks and threads reach the control task.

mod steps;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_channel::oneshot;
use uuid::Uuid;

pub use self::steps::CommittedSteps;
use super::message::{Request, Response, unexpected_response};
use super::ownership::{Fitness, OwnershipFeed, as_clause};
use super::{
    CheckedGroup, ControlMetrics, Diff, DiffQuery, HealingConfig, JoinToken, Live, PoolSpace, Scope,
    SnapshotSpace, SpaceHistory,
};
use crate::load_history::{LoadQuery, LoadSeries};
use crate::machine::Step;
use crate::state_copy::{Journal, Payload};
use ashlar_api::Phase;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Event, GroupId, KeyRing, LaneUpdate, LogAction, MoveCause, Name, NodeId,
    NodeReport, ProjectName, RESERVED_SEGMENTS, Reason, RecoveryAction, Severity, State, VolumeId,
};

/// Capacity of each queue to the control task. A submitter waits while its queue is full.
const QUEUE_MAX: usize = 256;

/// A placeholder that the state machine replaces by the successor of the saved reservation generation.
const NEXT_GENERATION: u64 = 0;

/// The impact of a request whose commit may or may not have happened.
pub(super) const OUTCOME_UNKNOWN: &str = "the change may still be applied; earlier changes are intact";

/// The result of a successful action.
#[derive(Debug, Clone)]
pub struct Applied {
    /// The state after the action.
    pub state: Arc<State>,
    /// The changes that concern the data plane.
    pub events: Arc<[Event]>,
    /// False if the state already was as requested.
    pub has_changed: bool,
}

/// The state of consensus, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The Raft leader, if known.
    pub leader: Option<NodeId>,
    /// The Raft term.
    pub term: u64,
    /// The highest log index that is known to be committed.
    pub commit_index: u64,
    /// The log index that the local state reflects.
    pub applied_index: u64,
    /// The members of the cluster.
    pub members: BTreeMap<NodeId, MemberStatus>,
}

impl ClusterStatus {
    /// Returns the number of votes that a change needs.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.members.values().filter(|member| member.is_voter).count() / 2 + 1
    }

    /// Returns the voters that can be reached, and that can write their control state as far as `live` tells.
    pub fn working_voters<'a>(&'a self, live: &'a Live) -> impl Iterator<Item = NodeId> + 'a {
        let reachable =
            self.members.iter().filter(|(_, member)| member.is_voter && member.unreachable.is_none());
        reachable.map(|(node, _)| *node).filter(|node| !live.hung_stores.contains(node))
    }
}

/// A member of the cluster, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// Whether it votes in Raft.
    pub is_voter: bool,
    /// The reason, if it cannot be reached.
    pub unreachable: Option<String>,
}

type Reply<T> = oneshot::Sender<T>;

/// A path, and the sender of the answer whether it exists.
type FileProbe = (String, Reply<bool>);

/// A submitted action.
pub(super) struct Job {
    pub action: Action,
    /// See [`ControlHandle::submit_on`].
    pub node: Option<NodeId>,
    /// See [`ControlHandle::submit_in_epoch`].
    pub epoch: Option<u64>,
    pub reply: Reply<Result<Applied, ApiError>>,
    /// See [`ControlHandle::for_startup`].
    pub for_startup: bool,
    /// See [`ControlHandle::acting_as`].
    pub actor: Option<Name>,
}

/// The object of a save. Saves of one object are committed in submission order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SaveKey {
    Reservation(VolumeId),
    Lane(GroupId, u16),
    /// The comparison of the devices with a recovered state, for which the opening of groups waits.
    Recovery(Option<GroupId>),
}

impl SaveKey {
    /// Returns `None` unless `action` is a reservation save, a lane update or a report after a recovery.
    pub fn of(action: &Action) -> Option<Self> {
        match action {
            Action::Report(NodeReport::SetReservation { volume, .. }) => Some(Self::Reservation(*volume)),
            Action::Report(NodeReport::UpdateLane { group, lane, .. }) => Some(Self::Lane(*group, *lane)),
            Action::Recovery(RecoveryAction::ConfirmGroup { group, .. }) => {
                Some(Self::Recovery(Some(*group)))
            }
            Action::Recovery(_) if action.is_report() => Some(Self::Recovery(None)),
            _ => None,
        }
    }
}

/// A request other than an action. It is cancelled if its reply's receiver is dropped.
pub(super) enum Query {
    ReadBarrier(Reply<Result<(), Reason>>),
    Live {
        state: Arc<State>,
        scope: Scope,
        reply: Reply<Live>,
    },
    LocalLive {
        state: Arc<State>,
        scope: Scope,
        reply: Reply<Live>,
    },
    Ask {
        control: ControlHandle,
        node: NodeId,
        request: Request,
        reply: Reply<Result<Response, Reason>>,
    },
    Status(Reply<ClusterStatus>),
    RemoveNode {
        node: NodeId,
        force: bool,
        reply: Reply<Result<(), ApiError>>,
    },
    StateSnapshot(Reply<Option<Payload>>),
    Backup(Reply<Result<Vec<u8>, ApiError>>),
    JoinToken {
        control: ControlHandle,
        valid_for: Duration,
        reusable: bool,
        reply: Reply<Result<(JoinToken, u64), ApiError>>,
    },
}

/// The control task's ends of the queues.
pub(super) struct Queues {
    /// All actions except saves.
    pub jobs: async_channel::Receiver<Job>,
    /// Reservation saves and lane updates. Host I/O waits for them, so `jobs` must not crowd them out.
    pub saves: async_channel::Receiver<Job>,
    pub queries: async_channel::Receiver<Query>,
}

impl Drop for Queues {
    /// Drops the queued requests, so that their callers get an error instead of waiting forever.
    fn drop(&mut self) {
        fn discard<T>(queue: &async_channel::Receiver<T>) {
            queue.close();
            while queue.try_recv().is_ok() {}
        }
        discard(&self.jobs);
        discard(&self.saves);
        discard(&self.queries);
    }
}

struct Published {
    state: Arc<State>,
    /// The changes that have led to `state`.
    journal: Journal,
    phase: Phase,
    healing: HealingConfig,
    /// Whether the cluster has no other member.
    is_alone: bool,
    /// See [`ControlHandle::measured_fullest_pool`].
    fullest_pool: Option<PoolSpace>,
    /// The result of [`ControlHandle::wait_until_current`], once it is known.
    recovery: Option<Result<(), ApiError>>,
}

/// A handle to the control task, usable from any thread and any executor. Cheap to clone.
#[derive(Clone)]
pub struct ControlHandle {
    jobs: async_channel::Sender<Job>,
    saves: async_channel::Sender<Job>,
    queries: async_channel::Sender<Query>,
    pub(super) file_probes: Arc<(async_channel::Sender<FileProbe>, async_channel::Receiver<FileProbe>)>,
    published: Arc<Mutex<Published>>,
    /// Signals every change that a task of the control plane may wait for.
    changed: Arc<event_listener::Event>,
    ownership: Arc<OwnershipFeed>,
    metrics: ControlMetrics,
    keys: KeyRing,
    space_history: SpaceHistory,
    for_startup: bool,
    actor: Option<Name>,
    project: Option<ProjectName>,
    steps: Option<CommittedSteps>,
}

impl std::fmt::Debug for ControlHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlHandle").finish_non_exhaustive()
    }
}

impl ControlHandle {
    pub(super) fn new(metrics: ControlMetrics, healing: HealingConfig, keys: KeyRing) -> (Self, Queues) {
        let (to_jobs, jobs) = async_channel::bounded(QUEUE_MAX);
        let (to_saves, saves) = async_channel::bounded(QUEUE_MAX);
        let (to_queries, queries) = async_channel::bounded(QUEUE_MAX);
        let published = Published {
            state: Arc::default(),
            journal: Journal::default(),
            phase: Phase::Starting,
            healing,
            is_alone: false,
            fullest_pool: None,
            recovery: None,
        };
        let handle = Self {
            jobs: to_jobs,
            saves: to_saves,
            queries: to_queries,
            file_probes: Arc::new(async_channel::bounded(QUEUE_MAX)),
            published: Arc::new(Mutex::new(published)),
            changed: Arc::default(),
            ownership: Arc::default(),
            metrics,
            keys,
            space_history: SpaceHistory::default(),
            for_startup: false,
            actor: None,
            project: None,
            steps: None,
        };
        (handle, Queues { jobs, saves, queries })
    }

    /// Waits until [`ControlHandle::state`] has caught up with the cluster after startup, which takes as long
    /// as there is no quorum. The node must not open its storage earlier, because it deletes the objects that
    /// the state does not list.
    ///
    /// # Errors
    ///
    /// Fails if the control task has ended first.
    pub async fn wait_until_current(&self) -> Result<(), ApiError> {
        self.wait_for(|| self.published().recovery.clone()).await
    }

    /// Waits until [`ControlHandle::state`] contains every change that any node had acknowledged before the
    /// call.
    ///
    /// # Errors
    ///
    /// Fails after about 5 s without a quorum.
    pub async fn read_barrier(&self) -> Result<(), Reason> {
        if self.is_alone() {
            return Ok(());
        }
        self.query(Query::ReadBarrier).await?
    }

    /// Performs `action` on the responsible node, and waits until it is committed and the data planes have
    /// applied it. Dropping the future does not cancel an action that is already queued.
    ///
    /// # Errors
    ///
    /// The error's effect says whether the action may still take effect. Without a quorum, or if the
    /// responsible node is unreachable, the call fails within about 10 s.
    pub async fn submit(&self, action: Action) -> Result<Applied, ApiError> {
        self.submit_on(action, None).await
    }

    /// Like [`ControlHandle::submit`]. If the action creates a group, `node` is its owner.
    pub async fn submit_on(&self, action: Action, node: Option<NodeId>) -> Result<Applied, ApiError> {
        self.submit_job(action, node, None).await
    }

    /// Submits a lane update or a reservation save of a writer that opened its group under `epoch`. They
    /// are accepted in no other way.
    ///
    /// # Errors
    ///
    /// [`ApiErrorKind::Conflict`] if that is no longer the group's epoch.
    pub async fn submit_in_epoch(&self, action: Action, epoch: u64) -> Result<Applied, ApiError> {
        self.submit_job(action, None, Some(epoch)).await
    }

    /// Issues an epoch of a lane that exceeds `above` and all earlier ones. `epoch` is the group's.
    pub async fn issue_lane_epoch(
        &self,
        lane: GroupId,
        index: u16,
        above: u64,
        epoch: u64,
    ) -> Result<u64, ApiError> {
        let action = Action::Report(NodeReport::UpdateLane {
            group: lane,
            lane: index,
            update: LaneUpdate::IssueEpoch { above },
        });
        Ok(self.submit_in_epoch(action, epoch).await?.state.lanes().writer(lane, index).epoch)
    }

    /// Reserves segment numbers from `first` or above for the writer with `lane_epoch`. `epoch` is the group's.
    pub async fn reserve_segments(
        &self,
        lane: GroupId,
        index: u16,
        lane_epoch: u64,
        first: u64,
        epoch: u64,
    ) -> Result<Range<u64>, ApiError> {
        let update = LaneUpdate::ReserveSegments { epoch: lane_epoch, first };
        let applied = self
            .submit_in_epoch(
                Action::Report(NodeReport::UpdateLane { group: lane, lane: index, update }),
                epoch,
            )
            .await?;
        let end = applied.state.lanes().writer(lane, index).segments_end;
        Ok(end - RESERVED_SEGMENTS..end)
    }

    async fn submit_job(
        &self,
        action: Action,
        node: Option<NodeId>,
        epoch: Option<u64>,
    ) -> Result<Applied, ApiError> {
        let request_by_id = action.describe();
        let request = action.describe_with(|node| self.state().membership().node_name(node));
        self.confine(&action)?;
        let is_log_entry = matches!(action, Action::Log(_));
        let (reply, answer) = oneshot::channel();
        let queue = if SaveKey::of(&action).is_some() { &self.saves } else { &self.jobs };
        let job =
            Job { action, node, epoch, reply, for_startup: self.for_startup, actor: self.actor.clone() };
        if queue.send(job).await.is_err() {
            return Err(stopping().into_error(request));
        }
        let applied =
            answer.await.map_err(|_| stopping().into_error(&request).outcome_unknown(OUTCOME_UNKNOWN))?;
        let applied = applied.map_err(|mut error| {
            if error.request == request_by_id {
                error.request.clone_from(&request);
            }
            error
        })?;
        if applied.has_changed && !is_log_entry {
            self.record_step(&request);
        }
        Ok(applied)
    }

    /// Durably saves the persistent reservation state of a volume.
    ///
    /// Saves of one volume are persisted in submission order, even if the future of an earlier one was
    /// dropped. They do not wait for other actions, and are accepted in every phase.
    pub async fn save_reservation(&self, volume: VolumeId, blob: Vec<u8>) -> Result<(), ApiError> {
        self.submit(Action::Report(NodeReport::SetReservation { volume, generation: NEXT_GENERATION, blob }))
            .await
            .map(drop)
    }

    /// Saves the reservation state of a volume that was opened under the group epoch `epoch`. See
    /// [`ControlHandle::save_reservation`] and [`ControlHandle::submit_in_epoch`].
    pub async fn save_reservation_in_epoch(
        &self,
        volume: VolumeId,
        blob: Vec<u8>,
        epoch: u64,
    ) -> Result<(), ApiError> {
        let action = Action::Report(NodeReport::SetReservation { volume, generation: NEXT_GENERATION, blob });
        self.submit_in_epoch(action, epoch).await.map(drop)
    }

    /// Waits until `condition` returns a value for the latest state. It sees a change as soon as Raft has
    /// applied it, regardless of the progress of the data plane.
    pub async fn wait_for_state<T>(&self, mut condition: impl FnMut(&Arc<State>) -> Option<T>) -> T {
        self.wait_for(|| condition(&self.state())).await
    }

    /// Waits for a state whose [`State::assignment_version`] differs from `seen`.
    pub async fn next_assignment(&self, seen: u64) -> Arc<State> {
        self.wait_for_state(|state| (state.assignment_version() != seen).then(|| state.clone())).await
    }

    /// Returns a handle whose actions are also accepted while the node is starting. The node uses it for the
    /// changes that must precede readiness, such as adding the configured devices.
    #[must_use]
    pub fn for_startup(&self) -> Self {
        Self { for_startup: true, ..self.clone() }
    }

    /// Returns a handle whose actions appear in the event log, attributed to the API token `actor`.
    #[must_use]
    pub fn acting_as(&self, actor: Name) -> Self {
        Self { actor: Some(actor), ..self.clone() }
    }

    /// Returns a handle that refuses every action that a token of `project` may not submit.
    #[must_use]
    pub fn confined_to(&self, project: ProjectName) -> Self {
        Self { project: Some(project), ..self.clone() }
    }

    /// Returns a handle whose actions do not appear in the event log, for the internal steps of a request.
    #[must_use]
    pub fn without_actor(&self) -> Self {
        Self { actor: None, ..self.clone() }
    }

    /// Appends an entry to the event log, if the cluster can commit it. `message` must have no secret.
    pub async fn log_event(&self, severity: Severity, kind: &str, message: String) {
        let entry = LogAction::Append { severity, kind: kind.into(), actor: self.actor.clone(), message };
        // The submitter writes a failure to the node's own log.
        let _ = self.submit(Action::Log(entry)).await;
    }

    /// Logs a request of this handle's actor that succeeded without an action of this handle.
    async fn log_request(&self, kind: &str, request: String) {
        if self.actor.is_some() {
            self.log_event(Severity::Info, kind, request).await;
        }
    }

    /// Returns the latest state on this node. It may lag; see [`ControlHandle::read_barrier`].
    pub fn state(&self) -> Arc<State> {
        self.published().state.clone()
    }

    /// Returns the first payload for a [copy](crate::state_copy) of the latest state, or `None` if the control task has
    /// stopped.
    pub async fn state_snapshot(&self) -> Option<Payload> {
        self.query(Query::StateSnapshot).await.ok()?
    }

    /// Returns the payload that continues a copy from `cursor` to the latest state, or `None` if that takes a snapshot.
    pub fn state_changes(&self, cursor: u64) -> Option<Payload> {
        let published = self.published();
        published.journal.since(cursor, published.state.position())
    }

    /// Returns the cursor from which a copy has every change so far that a recovery needs.
    pub fn urgent_cursor(&self) -> u64 {
        self.published().journal.cursors().1
    }

    /// Waits until the state has changed since `cursor`: in any way, or `urgently` in one that a recovery needs.
    pub async fn state_changed(&self, cursor: u64, urgently: bool) {
        let has_changed = || {
            let (any, urgent) = self.published().journal.cursors();
            (if urgently { urgent } else { any } > cursor).then_some(())
        };
        self.wait_for(has_changed).await;
    }

    /// Waits until a device of `node` has a copy of the state with this `revision`, or until none can get one. Returns
    /// false in the latter case.
    ///
    /// # Errors
    /// If the node is unreachable, or does not answer within 2 s.
    pub async fn await_recorded(&self, node: NodeId, revision: u64) -> Result<bool, Reason> {
        let control = self.clone();
        let request = Request::Record { revision };
        match self.query(|reply| Query::Ask { control, node, request, reply }).await?? {
            Response::Recorded(is_recorded) => Ok(is_recorded),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns the latest state with its cursor in the journal.
    pub(super) fn state_with_cursor(&self) -> (Arc<State>, u64) {
        let published = self.published();
        (published.state.clone(), published.journal.cursors().0)
    }

    /// Returns the node's lifecycle phase, initially [`Phase::Starting`].
    pub fn phase(&self) -> Phase {
        self.published().phase
    }

    /// Sets the node's lifecycle phase. Operators' actions are accepted only in [`Phase::Ready`].
    pub fn set_phase(&self, phase: Phase) {
        self.published().phase = phase;
        self.notify();
    }

    /// Returns the node's lease and the reassignments of groups, neither of which waits for an action.
    pub fn ownership(&self) -> &OwnershipFeed {
        &self.ownership
    }

    /// Returns the value of the last [`ControlHandle::set_fitness`].
    pub fn fitness(&self) -> Fitness {
        self.ownership.fitness()
    }

    /// Publishes the fitness of this node's data plane.
    pub fn set_fitness(&self, fitness: Fitness) {
        if self.fitness() != fitness {
            self.ownership.set_fitness(fitness);
            self.notify();
        }
    }

    /// Returns whether `node` knows of no problem of its own, or `None` if it does not answer or is not ready.
    pub async fn is_fit(&self, node: NodeId) -> Option<bool> {
        let Ok(Response::IsFit(is_fit)) = self.ask(node, Request::IsFit).await else {
            return None;
        };
        Some(is_fit)
    }

    /// Waits until this node's data plane hangs, and returns the error for the requests that wait for it.
    pub(super) async fn hung(&self) -> Reason {
        let problem = self.wait_for(|| Some(self.fitness()).filter(|it| it.is_hung)?.problem).await;
        Reason::new(ApiErrorKind::Unavailable, as_clause(&problem.cause))
    }

    /// Returns the error for a request that fails because of `problem`.
    pub(super) fn local_problem(&self, problem: &str) -> Reason {
        let state = self.state();
        let name = state.membership().node_name(state.local_node());
        Reason::new(ApiErrorKind::Unavailable, format!("on node {name}, {problem}"))
    }

    /// Returns this node's master keys.
    pub fn keys(&self) -> &KeyRing {
        &self.keys
    }

    /// Returns the latest space figures that this node has seen.
    pub fn space_history(&self) -> &SpaceHistory {
        &self.space_history
    }

    /// Returns the control plane's counters.
    pub fn metrics(&self) -> &ControlMetrics {
        &self.metrics
    }

    /// Returns this node's rules for automatic moves.
    pub fn healing_config(&self) -> HealingConfig {
        self.published().healing
    }

    /// Replaces this node's rules for automatic moves, from the planner's next pass on.
    pub fn set_healing_config(&self, config: HealingConfig) {
        self.published().healing = config;
    }

    /// Makes `to` the owner of a group, and waits until it serves it. If it has no replica, it takes that of the
    /// owner, or else another that the failure domains permit; the data follows in the background.
    pub async fn move_group(&self, group: &Name, to: NodeId) -> Result<Applied, ApiError> {
        let state = self.state();
        let action = Action::MoveGroup { group: group.clone(), to };
        let Some(current) = state.catalog().groups().get(group).filter(|it| it.admits(to)) else {
            return self.submit(action).await;
        };
        if let Some(pinned) = current.pinned.filter(|pinned| *pinned != to) {
            let cause = format!("it is pinned to node {}", state.membership().node_name(pinned));
            return Err(ApiError::new(ApiErrorKind::Conflict, action.describe(), cause)
                .hint(format!("run `ashlar group pin {group} --to NODE`, or unpin it first")));
        }
        let mut sources: Vec<_> = current.replica_nodes().collect();
        sources.sort_by_key(|node| *node != current.owner);
        let mut refusal = None;
        for from in sources.into_iter().filter(|_| !current.is_replica_node(to)) {
            let kind = ashlar_state::StoreKind::Replicas;
            let cause = MoveCause::Locality;
            let replace = Action::ReplaceStore { group: group.clone(), kind, from, skip: 0, to, cause };
            match self.submit(replace).await {
                Ok(_) => {
                    let impact = "a replica of the group is moving to the node";
                    return self.submit(action).await.map_err(|error| error.partial(impact));
                }
                Err(error) if error.kind == ApiErrorKind::Unavailable || !error.is_refusal() => {
                    return Err(error);
                }
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        match refusal {
            Some(error) => Err(error),
            None => self.submit(action).await,
        }
    }

    /// Returns the state of consensus without contacting other nodes.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, Reason> {
        self.query(Query::Status).await
    }

    /// Creates a token with which one node, or any number if it is `reusable`, can join the cluster within
    /// `valid_for`. Also returns its expiry, in milliseconds since 1970 UTC.
    pub async fn create_join_token(
        &self,
        valid_for: Duration,
        reusable: bool,
    ) -> Result<(JoinToken, u64), ApiError> {
        let created =
            self.query(|reply| Query::JoinToken { control: self.clone(), valid_for, reusable, reply }).await;
        created.map_err(|reason| reason.into_error("create a join token").outcome_unknown(OUTCOME_UNKNOWN))?
    }

    /// Removes `node` from the cluster for good, and waits until it has left. Another node then takes its
    /// place as a voter.
    ///
    /// # Errors
    ///
    /// Refuses this node itself. Without `force`, also refuses a node that has data or is not drained; with it,
    /// other nodes take its place in groups that have other nodes, and its other groups stay listed as unavailable.
    /// An operator's forced removal uses [`Self::abandon_node`], which checks the loss first.
    pub async fn remove_node(&self, node: NodeId, force: bool) -> Result<(), ApiError> {
        let request = format!("remove node {}", self.state().membership().node_name(node));
        let removed = self.query(|reply| Query::RemoveNode { node, force, reply }).await;
        removed.map_err(|reason| reason.into_error("remove a node").outcome_unknown(OUTCOME_UNKNOWN))??;
        self.log_request("remove_node", request).await;
        Ok(())
    }

    /// Returns a backup of the current control state, for [`Startup::Restore`](super::Startup::Restore). It
    /// contains the cluster's private key and the CHAP secrets.
    pub async fn backup(&self) -> Result<Vec<u8>, ApiError> {
        let request = "back up the control state";
        let backup = self.query(Query::Backup).await.map_err(|reason| reason.into_error(request))??;
        self.log_request("back_up_cluster", request.to_owned()).await;
        Ok(backup)
    }

    /// Gathers the reports of the nodes that `scope` concerns, within about 2 s. Nodes that do not answer are
    /// listed in [`Live::unknown`].
    pub async fn live(&self, state: &Arc<State>, scope: Scope) -> Live {
        let scope = scope.with_dependencies(state);
        let report = self.query(|reply| Query::Live { state: state.clone(), scope, reply }).await;
        report.unwrap_or_else(|reason| Live::all_unknown(state, &reason.cause))
    }

    /// Returns the fullest pool of the cluster, or `None` if no figure is available, as during an election.
    ///
    /// The leader asks all nodes. Any other node gets the leader's latest result, so that a call on every node costs each
    /// node one report, and not one report per node. Every node must therefore call this regularly.
    pub async fn poll_fullest_pool(&self) -> Option<PoolSpace> {
        let leader = self.cluster_status().await.ok()?.leader?;
        let state = self.state();
        if leader == state.local_node() {
            let fullest =
                PoolSpace::tightest(self.live(&state, Scope::NONE).await.storage.pools.into_values());
            self.published().fullest_pool = fullest;
            return fullest;
        }
        // This node may be the leader again later, and must not pass on an old figure then.
        self.published().fullest_pool = None;
        let Ok(Response::PoolSpace(fullest)) = self.ask(leader, Request::FullestPool).await else {
            return None;
        };
        fullest
    }

    /// Returns the latest result of [`Self::poll_fullest_pool`], if this node was the leader at that call.
    pub(super) fn measured_fullest_pool(&self) -> Option<PoolSpace> {
        self.published().fullest_pool
    }

    /// Returns this node's own report, however long it takes. Returns `None` if the node is stopping.
    pub async fn live_without_timeout(&self, state: &Arc<State>, scope: Scope) -> Option<Live> {
        self.query(|reply| Query::LocalLive { state: state.clone(), scope, reply }).await.ok()
    }

    /// Returns a part of the load history of `node`, which is empty if that does not answer within about 2 s.
    pub async fn load_series(&self, node: NodeId, query: LoadQuery) -> LoadSeries {
        match self.ask(node, Request::LoadSeries(query)).await {
            Ok(Response::LoadSeries(series)) => series,
            _ => LoadSeries::new(),
        }
    }

    /// Adds the disk at `path` on this node, and returns the id of its device with the resulting state.
    ///
    /// A disk that carries the superblock of a missing device is brought back online, regardless of its path
    /// and of `force`; that of another node moves here with its data. Any other disk becomes a new device; see [`NewDevice`](ashlar_state::NewDevice) for
    /// the arguments.
    pub async fn add_device(
        &self,
        path: String,
        size_bytes: Option<u64>,
        force: bool,
    ) -> Result<(Uuid, Arc<State>), ApiError> {
        self.add_device_on(None, path, size_bytes, None, force).await
    }

    /// Like [`ControlHandle::add_device`], for a disk of `node` and with a `class`. `None` is this node.
    pub async fn add_device_on(
        &self,
        node: Option<NodeId>,
        path: String,
        size_bytes: Option<u64>,
        class: Option<ashlar_state::DeviceClass>,
        force: bool,
    ) -> Result<(Uuid, Arc<State>), ApiError> {
        let node = node.unwrap_or(self.state().local_node());
        let request = format!("add device {path}");
        let added =
            self.change_device(node, Request::AddDevice { path, size_bytes, class, force }, &request).await?;
        let state = self.state();
        if node != state.local_node() {
            self.log_request(
                "add_device",
                format!("{request} on node {}", state.membership().node_name(node)),
            )
            .await;
        }
        match added.filter(|device| state.devices().all().contains_key(device)) {
            Some(device) => Ok((device, state)),
            None => {
                Err(ApiError::new(ApiErrorKind::Conflict, request, "another request has removed it again"))
            }
        }
    }

    /// Marks `device` as failed if its node reports it as missing or undrainable. Returns true in that case.
    pub(super) async fn fail_missing_device(&self, device: Uuid) -> Result<bool, ApiError> {
        let request = format!("mark device {device} as failed");
        let node = self.state().devices().find(device).map_err(|reason| reason.into_error(&request))?.node;
        Ok(self.change_device(node, Request::FailMissingDevice { device }, &request).await?.is_some())
    }

    async fn change_device(
        &self,
        node: NodeId,
        change: Request,
        request: &str,
    ) -> Result<Option<Uuid>, ApiError> {
        let unknown = |reason: Reason| reason.into_error(request).outcome_unknown(OUTCOME_UNKNOWN);
        let Response::Device(result) = self.ask(node, change).await.map_err(unknown)? else {
            return Err(unknown(unexpected_response()));
        };
        let device = result?;
        if device.is_some() {
            self.record_step(request);
        }
        self.read_barrier().await.map_err(unknown)?;
        Ok(device)
    }

    /// Returns the extents in which two versions of a volume differ.
    pub async fn diff(&self, query: DiffQuery) -> Result<Diff, Reason> {
        match self.ask_owner(query.group, Request::Diff(query)).await? {
            Response::Diff(diff) => Ok(diff),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns the space usage of `snapshots`. Snapshots whose usage is not known are omitted.
    pub async fn snapshot_space(&self, group: GroupId, snapshots: Vec<u64>) -> BTreeMap<u64, SnapshotSpace> {
        match self.ask_owner(group, Request::SnapshotSpace { group, snapshots }).await {
            Ok(Response::SnapshotSpace(space)) => space,
            _ => BTreeMap::new(),
        }
    }

    /// Waits until a snapshot can be cloned without delay. May take minutes, and does not block actions.
    pub async fn persist_snapshot(&self, group: GroupId, snapshot: u64) -> Result<(), Reason> {
        self.ask_owner(group, Request::PersistSnapshot { group, snapshot }).await.map(drop)
    }

    /// Waits until a snapshot can be restored without delay. May take minutes, and does not block actions.
    pub async fn prepare_restore(&self, group: GroupId, snapshot: u64) -> Result<(), Reason> {
        self.ask_owner(group, Request::PrepareRestore { group, snapshot }).await.map(drop)
    }

    /// Returns the results of a check so far, or `None` if a node no longer retains its part.
    ///
    /// # Errors
    ///
    /// Fails if one of the check's nodes is unreachable, because partial results could pass as healthy.
    pub async fn check_result(&self, operation: u64) -> Result<Option<Vec<CheckedGroup>>, Reason> {
        let state = self.state();
        let mut groups = Vec::new();
        for node in &state.operations().find(operation)?.nodes {
            match self.ask(*node, Request::CheckResult { operation }).await? {
                Response::CheckResult(Some(part)) => groups.extend(part),
                Response::CheckResult(None) => return Ok(None),
                _ => return Err(unexpected_response()),
            }
        }
        Ok(Some(groups))
    }

    pub(super) async fn ask_owner(&self, group: GroupId, request: Request) -> Result<Response, Reason> {
        let owner = self.state().catalog().group_by_id(group).map(|(_, group)| group.owner);
        self.ask(owner.ok_or_else(|| Reason::new(ApiErrorKind::NotFound, "the group was deleted"))?, request)
            .await
    }

    pub(super) async fn ask(&self, node: NodeId, request: Request) -> Result<Response, Reason> {
        self.query(|reply| Query::Ask { control: self.clone(), node, request, reply }).await?
    }

    /// Queues a [`Request::Probe`], and returns the receiver of its answer.
    pub(super) async fn start_probe(&self, node: NodeId) -> oneshot::Receiver<Result<Response, Reason>> {
        let (reply, answer) = oneshot::channel();
        // If the control task is gone, this drops `reply`.
        drop(
            self.queries
                .send(Query::Ask { control: self.clone(), node, request: Request::Probe, reply })
                .await,
        );
        answer
    }

    async fn query<T>(&self, query: impl FnOnce(Reply<T>) -> Query) -> Result<T, Reason> {
        let (reply, answer) = oneshot::channel();
        self.queries.send(query(reply)).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    pub(super) fn publish(&self, state: Arc<State>, steps: &[Step], is_alone: bool) {
        let mut published = self.published();
        steps.iter().for_each(|step| published.journal.push(step));
        published.is_alone = is_alone;
        // Drop the previous state outside the lock.
        let _previous = std::mem::replace(&mut published.state, state);
        drop(published);
        self.notify();
    }

    /// Returns true if the cluster has no other member.
    pub(super) fn is_alone(&self) -> bool {
        self.published().is_alone
    }

    /// Completes [`ControlHandle::wait_until_current`].
    pub(super) fn set_current(&self) {
        self.published().recovery = Some(Ok(()));
        self.notify();
    }

    /// Records that the control task has ended, with `error` if it failed.
    pub(super) fn set_ended(&self, error: Option<ApiError>) {
        let error = error.unwrap_or_else(|| stopping().into_error("start the node"));
        self.published().recovery = Some(Err(error));
        self.notify();
    }

    /// Makes all callers of [`ControlHandle::wait_for`] check their conditions.
    pub(super) fn notify(&self) {
        self.changed.notify(usize::MAX);
    }

    /// Waits until `condition` returns a value. It is called again whenever the state or the phase changes.
    pub async fn wait_for<T>(&self, mut condition: impl FnMut() -> Option<T>) -> T {
        loop {
            let listener = self.changed.listen();
            if let Some(value) = condition() {
                return value;
            }
            listener.await;
        }
    }

    fn published(&self) -> MutexGuard<'_, Published> {
        self.published.lock().expect("no panic while held")
    }
}

pub(super) fn stopping() -> Reason {
    Reason::new(ApiErrorKind::Unavailable, "the node is stopping").hint("retry after the node has restarted")
}
