//! The handle through which other tasks and threads reach the control task.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_channel::oneshot;
use futures_lite::FutureExt;
use uuid::Uuid;

use super::{
    CheckedGroup, ControlMetrics, DataPlane, Diff, DiffQuery, Live, LocalBoxFuture, Scope, SnapshotSpace,
};
use crate::api::Phase;
use ashlar_env::{Clock, Rng};
use ashlar_state::{Action, ApiError, ApiErrorKind, Event, GroupId, Reason, State, VolumeId};

/// Capacity of each queue to the control task. A submitter waits while its queue is full.
const QUEUE_MAX: usize = 256;

/// Timeout for the data plane's report, after which a response is built without it.
const LIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A placeholder that the control task replaces by the successor of the saved reservation generation.
pub(super) const NEXT_GENERATION: u64 = 0;

/// The result of a successful action.
#[derive(Debug, Clone)]
pub struct Applied {
    /// The state after the action.
    pub state: Arc<State>,
    /// The changes. Empty if the state already was as requested.
    pub events: Arc<[Event]>,
}

/// A submitted action.
pub(super) struct Job {
    pub action: Action,
    pub reply: oneshot::Sender<Result<Applied, ApiError>>,
    /// See [`ControlHandle::for_startup`].
    pub for_startup: bool,
}

/// The object-safe part of the environment that queries use.
pub(super) trait QueryEnv {
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()>;
    fn random_uuid(&self) -> Uuid;
}

impl<E: Clock + Rng> QueryEnv for E {
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()> {
        Box::pin(self.sleep_until(self.now().plus(duration)))
    }

    fn random_uuid(&self) -> Uuid {
        let bits = u128::from(self.random_u64()) << 64 | u128::from(self.random_u64());
        uuid::Builder::from_random_bytes(bits.to_le_bytes()).into_uuid()
    }
}

/// The control reactor's resources that a query can use.
#[derive(Clone)]
pub(super) struct QueryContext {
    pub env: Rc<dyn QueryEnv>,
    pub data_plane: Rc<dyn DataPlane>,
}

/// Work that runs on the control reactor, concurrently with actions.
pub(super) type Query = Box<dyn FnOnce(QueryContext) -> LocalBoxFuture<'static, ()> + Send>;

/// The control task's ends of the queues.
pub(super) struct Queues {
    /// Actions that involve the data plane. They run one at a time.
    pub jobs: async_channel::Receiver<Job>,
    /// Reservation saves and lane updates. Host I/O waits for them, so they overtake `jobs`.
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
    phase: Phase,
}

/// A handle to the control task, usable from any thread and any executor. Cheap to clone.
#[derive(Clone)]
pub struct ControlHandle {
    jobs: async_channel::Sender<Job>,
    saves: async_channel::Sender<Job>,
    queries: async_channel::Sender<Query>,
    published: Arc<Mutex<Published>>,
    metrics: ControlMetrics,
    for_startup: bool,
}

impl std::fmt::Debug for ControlHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlHandle").finish_non_exhaustive()
    }
}

impl ControlHandle {
    pub(super) fn new(state: State, metrics: ControlMetrics) -> (Self, Queues) {
        let (to_jobs, jobs) = async_channel::bounded(QUEUE_MAX);
        let (to_saves, saves) = async_channel::bounded(QUEUE_MAX);
        let (to_queries, queries) = async_channel::bounded(QUEUE_MAX);
        let published = Arc::new(Mutex::new(Published { state: Arc::new(state), phase: Phase::Starting }));
        let handle = Self {
            jobs: to_jobs,
            saves: to_saves,
            queries: to_queries,
            published,
            metrics,
            for_startup: false,
        };
        (handle, Queues { jobs, saves, queries })
    }

    /// Performs `action`, and waits until it is durable and the data plane has applied it.
    ///
    /// Dropping the future does not cancel an action that is already queued.
    pub async fn submit(&self, action: Action) -> Result<Applied, ApiError> {
        let request = action.describe();
        let (reply, answer) = oneshot::channel();
        let is_save = matches!(action, Action::SetReservation { .. } | Action::UpdateLane { .. });
        let queue = if is_save { &self.saves } else { &self.jobs };
        if queue.send(Job { action, reply, for_startup: self.for_startup }).await.is_err() {
            return Err(stopping().into_error(request));
        }
        answer.await.unwrap_or_else(|_| Err(stopping().into_error(request)))
    }

    /// Durably saves the persistent reservation state of a volume.
    ///
    /// Saves of one volume are persisted in submission order, even if the future of an earlier one was
    /// dropped. They do not wait for other actions, and are accepted in every phase.
    pub async fn save_reservation(&self, volume: VolumeId, blob: Vec<u8>) -> Result<(), ApiError> {
        self.submit(Action::SetReservation { volume, generation: NEXT_GENERATION, blob }).await.map(drop)
    }

    /// Returns a handle whose actions are also accepted while the node is starting. The node uses it for the
    /// changes that must precede readiness, such as adding the configured devices.
    #[must_use]
    pub fn for_startup(&self) -> Self {
        Self { for_startup: true, ..self.clone() }
    }

    /// Returns the current state.
    pub fn state(&self) -> Arc<State> {
        self.published().state.clone()
    }

    /// Returns the node's lifecycle phase, initially [`Phase::Starting`].
    pub fn phase(&self) -> Phase {
        self.published().phase
    }

    /// Sets the node's lifecycle phase. Operators' actions are accepted only in [`Phase::Ready`].
    pub fn set_phase(&self, phase: Phase) {
        self.published().phase = phase;
    }

    /// Returns the control plane's counters.
    pub fn metrics(&self) -> &ControlMetrics {
        &self.metrics
    }

    /// Returns the data plane's report, or [`Live::unknown`] if it takes longer than 2 s.
    pub async fn live(&self, state: &Arc<State>, scope: Scope) -> Live {
        let state = state.clone();
        let report = self.query(move |context| async move {
            let timeout = async {
                context.env.sleep(LIVE_TIMEOUT).await;
                Live::unknown(format!("the data path did not answer within {} s", LIVE_TIMEOUT.as_secs()))
            };
            context.data_plane.live(&state, &scope).or(timeout).await
        });
        report.await.unwrap_or_else(|_| Live::unknown("the node is stopping".into()))
    }

    /// Returns the data plane's report, however long it takes. Returns `None` if the node is stopping.
    pub async fn live_without_timeout(&self, state: &Arc<State>, scope: Scope) -> Option<Live> {
        let state = state.clone();
        self.query(move |context| async move { context.data_plane.live(&state, &scope).await }).await.ok()
    }

    /// Returns the extents in which two versions of a volume differ.
    pub async fn diff(&self, query: DiffQuery) -> Result<Diff, Reason> {
        self.query(move |context| async move { context.data_plane.storage().diff(query).await }).await?
    }

    /// Returns the space usage of `snapshots`. Snapshots whose usage is not known yet are omitted.
    pub async fn snapshot_space(&self, group: GroupId, snapshots: Vec<u64>) -> BTreeMap<u64, SnapshotSpace> {
        self.query(move |context| async move {
            context.data_plane.storage().snapshot_space(group, snapshots).await
        })
        .await
        .unwrap_or_default()
    }

    /// Waits until a snapshot can be cloned without delay. May take minutes, and does not block actions.
    pub async fn persist_snapshot(&self, group: GroupId, snapshot: u64) -> Result<(), Reason> {
        self.query(move |context| async move {
            context.data_plane.storage().persist_snapshot(group, snapshot).await
        })
        .await?
    }

    /// Waits until a snapshot can be restored without delay. May take minutes, and does not block actions.
    pub async fn prepare_restore(&self, group: GroupId, snapshot: u64) -> Result<(), Reason> {
        self.query(move |context| async move {
            context.data_plane.storage().prepare_restore(group, snapshot).await
        })
        .await?
    }

    /// Returns the results of a check so far, or `None` if they are no longer retained.
    pub async fn check_result(&self, operation: u64) -> Result<Option<Vec<CheckedGroup>>, Reason> {
        self.query(move |context| async move { context.data_plane.storage().check_result(operation).await })
            .await
    }

    /// Cancels a check.
    pub async fn stop_check(&self, operation: u64) -> Result<(), Reason> {
        self.query(move |context| async move { context.data_plane.storage().stop_check(operation).await })
            .await
    }

    /// Runs `work` on the control reactor. Dropping the future cancels the work.
    pub(super) async fn query<T, F>(
        &self,
        work: impl FnOnce(QueryContext) -> F + Send + 'static,
    ) -> Result<T, Reason>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let (mut reply, answer) = oneshot::channel();
        let query: Query = Box::new(move |context| {
            Box::pin(async move {
                let cancelled = async {
                    reply.cancellation().await;
                    None
                };
                let output = cancelled.or(async { Some(work(context).await) }).await;
                if let Some(output) = output {
                    let _ = reply.send(output);
                }
            })
        });
        self.queries.send(query).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    pub(super) fn publish(&self, state: Arc<State>) {
        // Drop the previous state outside the lock.
        let _previous = std::mem::replace(&mut self.published().state, state);
    }

    fn published(&self) -> MutexGuard<'_, Published> {
        self.published.lock().expect("no panic while held")
    }
}

fn stopping() -> Reason {
    Reason::new(ApiErrorKind::Unavailable, "the node is stopping").hint("retry after the node has restarted")
}
