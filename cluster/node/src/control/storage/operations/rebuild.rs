//! Rebuilds the replicas that lanes lack, and moves those on leaving stores.
//!
//! A node has one rebuild operation at a time, which lasts while its [`RebuildQueue`] has a lane that is due. Its
//! lanes share one budget, with each other and with the pulls that the node executes for other owners.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_control::service::{ControlHandle, LiveStorage, Progress};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{LaneError, RebuildBudget, ReplicationStatus};
use ashlar_env::sync::WaitList;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_state::{OperationKind, SpaceDemand};
use futures_channel::oneshot;
use futures_lite::future::or;

use super::rebuild_queue::RebuildQueue;
use super::{finish, outside_host_reserve};
use crate::control::storage::dispatch::Dispatcher;
use crate::data::Stopped;
use crate::platform::Platform;

/// Lanes that have shown no [activity](RebuildBudget::activity) for this time have failed. They may be waiting for a
/// checkpoint, and must not hold up the others.
const STALL_TIME: Duration = Duration::from_secs(30);

/// The running operation.
struct Run {
    operation: u64,
    /// The value of [`Rebuilder::rebuilt_bytes`] at its start.
    first_byte: u64,
    /// The budget's activity when that last changed or a lane started, and the time of that.
    last_progress: (u64, Instant),
    /// The running lanes. Dropping a sender preempts its lane, and sending fails it.
    jobs: BTreeMap<LaneKey, Option<oneshot::Sender<()>>>,
    /// The lanes whose last rebuild has failed.
    failures: BTreeMap<LaneKey, String>,
}

/// Runs the node's rebuilds.
pub(crate) struct Rebuilder<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    budget: RebuildBudget,
    queue: RefCell<RebuildQueue>,
    run: RefCell<Option<Run>>,
    /// The bytes copied since startup.
    rebuilt_bytes: Arc<AtomicU64>,
    has_changed: Cell<bool>,
    changed: WaitList,
}

impl<P: Platform> Rebuilder<P> {
    pub fn new(
        env: P::Env,
        dispatcher: Rc<Dispatcher>,
        control: ControlHandle,
        budget: RebuildBudget,
    ) -> Self {
        let (queue, run, rebuilt_bytes, has_changed, changed) = Default::default();
        Self { env, dispatcher, control, budget, queue, run, rebuilt_bytes, has_changed, changed }
    }

    /// Changes the bandwidth, also for running rebuilds; 0 is unlimited.
    pub fn set_bandwidth(&self, bytes_per_second: u64) {
        self.budget.set_rate(bytes_per_second);
    }

    /// Cancels the delays after unsuccessful rebuilds of the lanes for which `is_concerned` holds, because they may
    /// have more space or another node now.
    pub fn reset_delays(&self, is_concerned: impl Fn(LaneKey) -> bool) {
        self.queue.borrow_mut().reset_delays(is_concerned);
    }

    /// Schedules the open `lanes`. Returns true if that takes a new operation.
    pub fn update(&self, lanes: &BTreeMap<LaneKey, ReplicationStatus>) -> bool {
        self.queue.borrow_mut().update(lanes);
        self.budget.set_devices(self.control.state().local_devices().filter(|it| it.is_open()).count());
        self.notify();
        self.run.borrow().is_none() && !self.queue.borrow().select(self.env.now(), 1).is_empty()
    }

    /// Adds the progress of the operation and of each group to `live`.
    pub fn report(&self, live: &mut LiveStorage) {
        live.rebuilt_bytes = self.rebuilt_bytes.load(Ordering::Relaxed);
        let mut left_bytes = 0;
        for (key, lane) in self.queue.borrow().progress() {
            let group = live.rebuilds.entry(self.dispatcher.placement().lane(key).group).or_default();
            group.done_bytes += lane.done_bytes;
            group.total_bytes += lane.total_bytes;
            left_bytes += lane.left_bytes();
        }
        if let Some(run) = &*self.run.borrow() {
            let done_bytes = live.rebuilt_bytes - run.first_byte;
            live.operations
                .insert(run.operation, Progress { done_bytes, total_bytes: done_bytes + left_bytes });
        }
    }

    /// Performs the node's rebuild operation in the background. Returns false if the control state has none.
    pub fn resume(self: &Rc<Self>) -> bool {
        let state = self.control.state();
        let pending = state.local_operations().find(|it| it.kind == OperationKind::RebuildReplicas {});
        let Some(operation) = pending.map(|it| it.id).filter(|_| self.run.borrow().is_none()) else {
            return pending.is_some();
        };
        let first_byte = self.rebuilt_bytes.load(Ordering::Relaxed);
        let (last_progress, (jobs, failures)) =
            ((self.budget.activity(), self.env.now()), Default::default());
        self.run.replace(Some(Run { operation, first_byte, last_progress, jobs, failures }));
        let rebuilder = Rc::clone(self);
        self.env.spawn(async move {
            let _ = rebuilder.run(operation).await;
            rebuilder.run.take();
        });
        true
    }

    fn notify(&self) {
        self.has_changed.set(true);
        self.changed.notify();
    }

    async fn run(self: &Rc<Self>, operation: u64) -> Result<(), Stopped> {
        // After a restart, the operation may resume before the first poll.
        self.update(&self.dispatcher.replication().await?);
        while self.schedule() {
            self.changed.wait_until(|| self.has_changed.take()).await;
        }
        let failure = self.run.borrow_mut().as_mut().and_then(|run| run.failures.pop_first());
        finish(&self.env, &self.control, operation, failure.map(|(_, cause)| cause)).await;
        Ok(())
    }

    /// Starts and preempts lanes as the queue demands. Returns false if none is running.
    fn schedule(self: &Rc<Self>) -> bool {
        let mut queue = self.queue.borrow_mut();
        let mut run = self.run.borrow_mut();
        let Run { jobs, last_progress, .. } = run.as_mut().expect("an operation is running");
        let activity = self.budget.activity();
        let now = self.env.now();
        if activity != last_progress.0 {
            *last_progress = (activity, now);
        } else if now.since(last_progress.1) > STALL_TIME {
            jobs.values_mut().filter_map(Option::take).for_each(|job| _ = job.send(()));
        }
        let selected = queue.select(now, self.budget.lanes_max());
        jobs.iter_mut().filter(|(key, _)| !selected.contains(key)).for_each(|(_, job)| *job = None);
        for key in selected {
            let Some(done_bytes) = queue.start(key) else { continue };
            let (sender, preempted) = oneshot::channel();
            jobs.insert(key, Some(sender));
            *last_progress = (activity, now);
            self.env.spawn(Rc::clone(self).rebuild(key, done_bytes, preempted));
        }
        !jobs.is_empty()
    }

    async fn rebuild(
        self: Rc<Self>,
        key: LaneKey,
        done_bytes: Arc<AtomicU64>,
        preempted: oneshot::Receiver<()>,
    ) {
        let copy = self.copy(key, done_bytes, preempted);
        let rebuilt =
            outside_host_reserve(&self.env, &self.control, &|| self.conversion_demands(key), copy).await;
        let was_unsuccessful = !matches!(rebuilt, Ok(Ok(1..) | Err(LaneError::Closed)));
        self.queue.borrow_mut().end(key, was_unsuccessful, self.env.now());
        if let Some(run) = &mut *self.run.borrow_mut() {
            run.jobs.remove(&key);
            match rebuilt {
                Ok(Ok(_) | Err(LaneError::Closed)) => run.failures.remove(&key),
                Ok(Err(error)) => run.failures.insert(key, error.to_string()),
                Err(shortage) => run.failures.insert(key, shortage.cause),
            };
        }
        self.notify();
    }

    /// Returns the demands of a rebuild that only follows a change of policy. A repair has none: it may use the host reserve.
    fn conversion_demands(&self, key: LaneKey) -> Vec<SpaceDemand> {
        let state = self.control.state();
        let Some((_, group)) = state.catalog().group_by_id(self.dispatcher.placement().lane(key).group)
        else {
            return Vec::new();
        };
        let is_conversion =
            group.usage.converting_from.is_some_and(|count| self.queue.borrow().has_replicas(key, count));
        if is_conversion { group.conversion_demands() } else { Vec::new() }
    }

    /// Rebuilds a lane on its reactor, and returns the number of new chunks. Dropping the future stops the lane.
    async fn copy(
        &self,
        key: LaneKey,
        done_bytes: Arc<AtomicU64>,
        preempted: oneshot::Receiver<()>,
    ) -> Result<u64, LaneError> {
        let (_running, dropped) = oneshot::channel();
        let budget = self.budget.clone();
        let counters = [done_bytes, Arc::clone(&self.rebuilt_bytes)];
        // The lane may have left the node since the last poll, and must not be placed again.
        let reactor = self.dispatcher.placement().reactor_of(key).unwrap_or(self.dispatcher.device_reactor());
        let rebuilt = self.dispatcher.on_engine(reactor, async move |engine| {
            let mut counted = 0;
            let mut count = |done: u64, _| {
                let bytes = done.saturating_sub(std::mem::replace(&mut counted, done));
                for counter in &counters {
                    counter.fetch_add(bytes, Ordering::Relaxed);
                }
            };
            let preempted = async {
                let stalled = |()| LaneError::Unavailable("the rebuild makes no progress".to_owned());
                Err(or(preempted, dropped).await.map_or(LaneError::Closed, stalled))
            };
            or(preempted, engine.lanes().rebuild_lane(key, &budget, &mut count)).await
        });
        rebuilt.await.unwrap_or(Err(LaneError::Closed))
    }
}
