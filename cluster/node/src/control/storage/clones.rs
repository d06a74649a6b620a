//! The owner's background work for clones: it chooses clones to flatten, flattens them, and deletes unused bases.
//!
//! All of that follows from the control state alone, so the next owner continues after a crash or a failover.

use std::cell::{Cell, RefCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneError;
use ashlar_env::{Clock, Instant, Spawn, units};
use ashlar_state::{
    Action, Group, NodeReport, Operation, OperationKind, OperationReport, OperationState, State, Tombstone,
    Volume, VolumeId,
};
use futures_lite::future::or;

use super::dispatch::Dispatcher;
use super::operations::{outside_host_reserve, released};
use crate::control::slices;
use crate::platform::Platform;
use crate::settings::Planted;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of volumes that a node flattens at a time. Each has one request per lane in flight.
const RUNNING_MAX: usize = 4;

/// The delay after an attempt that may succeed later, such as when the parent is unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The interval at which a volume that awaits the deletion of snapshots is examined although none was deleted. It
/// may depend on one that the engine has failed to delete.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The shortest time between two searches for clones to flatten. A search visits all volumes of the node.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before the node considers a clone again that it should flatten, but could not.
const ADMISSION_RETRY_DELAY: Duration = Duration::from_secs(20);

const AWAITING_SNAPSHOTS: &str = "copied; its earlier snapshots depend on the origin until they are deleted";

/// The last attempt to flatten a volume.
#[derive(Clone, Copy)]
struct Attempt {
    /// `None` while it is running.
    ended_at: Option<Instant>,
    /// If it has copied everything: the group's latest snapshot at its start, and the number of its snapshots.
    snapshots: Option<(u64, usize)>,
}

/// Returns the operations that flatten a volume on this node, with that volume and its group.
fn flattenings(state: &State) -> impl Iterator<Item = (&Operation, VolumeId, &Group)> {
    state.local_operations().filter_map(|operation| match operation.kind {
        OperationKind::FlattenVolume { id, .. } => {
            Some((operation, id, &state.catalog().groups()[&state.catalog().volumes()[&id].group()]))
        }
        _ => None,
    })
}

/// Returns the node's clones that may be flattened without a request. A clone with `true` is worth a copy of its shared
/// blocks. The others only release their parent once they inherit nothing.
async fn candidates(state: &State) -> Vec<(&Volume, bool)> {
    let catalog = state.catalog();
    let groups =
        state.log_groups().filter(|(name, it)| !it.is_unconfirmed && state.imports().get(name).is_none());
    let mut found = Vec::new();
    slices::for_each(groups.flat_map(|(name, _)| catalog.visible_volumes_of(name)), |volume| {
        let is_worth_copying = catalog.should_flatten(volume);
        if is_worth_copying || catalog.pins_deleted_snapshot(volume) {
            found.push((volume, is_worth_copying));
        }
    })
    .await;
    if !found.is_empty() {
        // The node does not repeat a flattening that has failed, or that an operator has cancelled.
        let tried = state.operations().all().values().filter_map(|operation| match operation.kind {
            OperationKind::FlattenVolume { id, .. } => Some(id),
            _ => None,
        });
        let tried: BTreeSet<_> = tried.collect();
        found.retain(|(volume, _)| !tried.contains(&volume.id));
    }
    found
}

pub(super) struct CloneMonitor<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    planted: Planted,
    /// By operation.
    attempts: RefCell<BTreeMap<u64, Attempt>>,
    is_deleting: Cell<bool>,
}

impl<P: Platform> CloneMonitor<P> {
    pub fn new(
        env: P::Env,
        dispatcher: Rc<Dispatcher>,
        control: ControlHandle,
        planted: Planted,
    ) -> Rc<Self> {
        let (attempts, is_deleting) = Default::default();
        Rc::new(Self { env, dispatcher, control, planted, attempts, is_deleting })
    }

    /// Runs for as long as the node does.
    pub async fn run(self: Rc<Self>) {
        loop {
            let has_work = |state: &State| {
                state.catalog().has_bases(state.local_node()) || flattenings(state).next().is_some()
            };
            self.control.wait_for_state(|state| has_work(state).then_some(())).await;
            let state = self.control.state();
            if self.control.phase() == Phase::Ready {
                self.start_flattening(&state);
                if state.unused_bases().next().is_some() && !self.is_deleting.replace(true) {
                    self.env.spawn(Rc::clone(&self).delete_bases());
                }
            }
            self.env.sleep_until(self.env.now().plus(POLL_INTERVAL)).await;
        }
    }

    /// Starts the flattenings that release the ancestors of clones. Runs for as long as the node does.
    pub async fn release_ancestors(self: Rc<Self>) {
        let mut not_before = BTreeMap::new();
        loop {
            self.env.sleep_until(self.env.now().plus(SEARCH_INTERVAL)).await;
            if self.control.phase() != Phase::Ready {
                continue;
            }
            let state = self.control.state();
            not_before.retain(|_, time: &mut Instant| self.env.now() < *time);
            for (volume, is_worth_copying) in candidates(&state).await {
                if let Entry::Vacant(entry) = not_before.entry((volume.id, is_worth_copying)) {
                    let delay = self.consider(&state, volume, is_worth_copying).await;
                    entry.insert(self.env.now().plus(delay));
                }
            }
            let seen = state.applied();
            drop(state);
            let changed = self.control.wait_for_state(|state| (state.applied() != seen).then_some(()));
            match not_before.values().min() {
                Some(next) => or(changed, self.env.sleep_until(*next)).await,
                None => changed.await,
            }
        }
    }

    /// Starts to flatten `volume` if that copies nothing, or is worth the copy and fits. Returns the delay before the next try.
    async fn consider(&self, state: &State, volume: &Volume, is_worth_copying: bool) -> Duration {
        let is_copying = |it: &Operation| it.state() == OperationState::Running && it.failure().is_none();
        // An admission would be outdated by the time that its operation leaves a queue.
        if flattenings(&self.control.state()).filter(|(it, ..)| is_copying(it)).count() >= RUNNING_MAX {
            return RETRY_DELAY;
        }
        match self.is_independent(volume.id, &state.catalog().groups()[&volume.group()]).await {
            None => return RETRY_DELAY,
            Some(false) if !is_worth_copying => return RECHECK_INTERVAL,
            Some(false) if self.control.admit_flattening(volume).await.is_err() => {
                return ADMISSION_RETRY_DELAY;
            }
            Some(_) => {}
        }
        // Drivers rename a clone right after its creation.
        let name = self.control.state().catalog().volumes().get(&volume.id).map(|it| it.name.clone());
        if let Some(volume) = name {
            // The control plane logs a failure.
            let _ = self.control.submit(Action::FlattenVolume { volume }).await;
        }
        ADMISSION_RETRY_DELAY
    }

    async fn delete_bases(self: Rc<Self>) {
        let unused: Vec<_> = self.control.state().unused_bases().map(|base| base.name.clone()).collect();
        for volume in unused {
            // The control plane logs a failure.
            if self.control.submit(Action::DeleteVolume { volume }).await.is_err() {
                self.env.sleep_until(self.env.now().plus(RETRY_DELAY)).await;
            }
        }
        self.is_deleting.set(false);
    }

    fn start_flattening(self: &Rc<Self>, state: &State) {
        let mut attempts = self.attempts.borrow_mut();
        let is_wanted = |id: &u64| {
            state.operations().all().get(id).is_some_and(|it| it.pending.contains(&state.local_node()))
        };
        attempts.retain(|id, attempt| attempt.ended_at.is_none() || is_wanted(id));
        let running = attempts.values().filter(|attempt| attempt.ended_at.is_none()).count();
        let mut due: Vec<_> = flattenings(state)
            .filter(|(it, _, group)| self.is_due(state, it, group, attempts.get(&it.id)))
            .collect();
        // Volumes whose parents are unreachable must not starve the others.
        due.sort_by_key(|(it, ..)| attempts.get(&it.id).and_then(|attempt| attempt.ended_at));
        for (&Operation { id, epoch, .. }, volume, group) in
            due.into_iter().take(RUNNING_MAX.saturating_sub(running))
        {
            attempts.insert(id, Attempt { ended_at: None, snapshots: None });
            let (this, group) = (Rc::clone(self), group.clone());
            self.env.spawn(async move {
                let latest = group.snapshots.last_key_value().map_or(0, |(latest, _)| *latest);
                let stopped = async {
                    released(&this.control, id).await;
                    false
                };
                let is_copied = or(stopped, this.flatten(id, epoch, volume, &group)).await;
                let snapshots = is_copied.then_some((latest, group.snapshots.len()));
                this.attempts.borrow_mut().insert(id, Attempt { ended_at: Some(this.env.now()), snapshots });
            });
        }
    }

    fn is_due(&self, state: &State, operation: &Operation, group: &Group, last: Option<&Attempt>) -> bool {
        // The engine must have seen the deletion of every snapshot that the state no longer lists.
        let is_pending =
            |it: &Tombstone| matches!(it, Tombstone::Snapshot { group: id, .. } if *id == group.id);
        // After a recovery, the state may not yet list all snapshots that depend on the origin.
        if group.is_unconfirmed || state.tombstones().of(state.local_node()).any(is_pending) {
            return false;
        }
        let Some(&Attempt { ended_at, snapshots }) = last else { return true };
        let Some(waited) = ended_at.map(|at| self.env.now().since(at)) else { return false };
        match snapshots {
            None => waited >= RETRY_DELAY,
            Some((latest, count)) => {
                operation.state() == OperationState::Running
                    || group.snapshots.range(..=latest).count() < count
                    || waited >= RECHECK_INTERVAL
            }
        }
    }

    /// Returns true if all lanes of `group` have a reactor. A call to the lanes of any other group would place them.
    fn is_placed(&self, group: &Group) -> bool {
        group.lanes().all(|lane| self.dispatcher.placement().reactor_of(LaneKey(lane.0)).is_some())
    }

    /// Returns whether no version of `volume` depends on its source, or `None` if a lane cannot tell.
    async fn is_independent(&self, volume: VolumeId, group: &Group) -> Option<bool> {
        if !self.is_placed(group) {
            return None;
        }
        let lanes = self.dispatcher.on_group(group.id, async move |engine, part| {
            let lane = engine.lanes().lane(part.key)?;
            lane.is_independent(lane.number_of(units::VolumeId(volume.0))?).await.ok()
        });
        let lanes: Vec<_> = lanes.await.ok()?.into_iter().collect::<Option<_>>()?;
        (lanes.len() == usize::from(group.policy.lanes)).then(|| !lanes.contains(&false))
    }

    /// Copies the shared blocks of `volume`, and returns whether the volume is independent then. Dropping the future stops
    /// the lanes.
    async fn copy(&self, volume: VolumeId, group: &Group) -> Result<bool, LaneError> {
        if !self.is_placed(group) {
            return Err(LaneError::Closed);
        }
        let ignores_snapshots = self.planted.release_pin_early();
        let (_attempt, dropped) = async_channel::bounded::<()>(1);
        let results = self.dispatcher.on_group(group.id, async move |engine, part| {
            let lane = engine.lanes().lane(part.key).ok_or(LaneError::Closed)?;
            let number = lane.number_of(units::VolumeId(volume.0)).ok_or(LaneError::NoVolume)?;
            or(lane.flatten(number), async { dropped.recv().await.map_err(|_| LaneError::Closed) }).await?;
            // A page that a concurrent checkpoint has freed reads as corrupt, so an error proves nothing.
            let is_independent = lane.is_independent(number).await.map_err(|_| LaneError::Closed)?;
            Ok::<_, LaneError>(is_independent || ignores_snapshots)
        });
        let lanes =
            results.await.map_err(|_| LaneError::Closed)?.into_iter().collect::<Result<Vec<_>, _>>()?;
        if lanes.len() == usize::from(group.policy.lanes) {
            Ok(!lanes.contains(&false))
        } else {
            Err(LaneError::Closed)
        }
    }

    /// Flattens a volume, and commits the outcome. Returns false if another attempt is needed. Dropping the future
    /// stops the lanes.
    async fn flatten(&self, operation: u64, epoch: u64, volume: VolumeId, group: &Group) -> bool {
        let demands = || self.control.state().placer().space_demands(group.id, 0);
        let copy = async {
            self.report_shortage(operation, epoch, None).await;
            self.copy(volume, group).await
        };
        let copied = match outside_host_reserve(&self.env, &self.control, &demands, copy).await {
            Ok(copied) => copied,
            // A release without a copy only frees space.
            Err(_) if self.is_independent(volume, group).await == Some(true) => Ok(true),
            Err(shortage) => {
                self.report_shortage(operation, epoch, Some(shortage.cause)).await;
                return false;
            }
        };
        let action = match copied {
            Ok(false) => {
                let (state, message) = (OperationState::Waiting, Some(AWAITING_SNAPSHOTS.to_owned()));
                let report = OperationReport { state, message, ..OperationReport::default() };
                Action::ReportOperation { operation, epoch, report }
            }
            Ok(true) => Action::Report(NodeReport::FinishOperation { operation, failure: None }),
            Err(error) if error.is_data_error() || error == LaneError::Full => {
                Action::Report(NodeReport::FinishOperation { operation, failure: Some(error.to_string()) })
            }
            Err(error) => {
                tracing::debug!(%volume, "cannot flatten the volume, will retry: {error}");
                return false;
            }
        };
        self.control.submit(action).await.is_ok()
    }

    /// Records that a running operation has started or stopped to wait for space.
    async fn report_shortage(&self, operation: u64, epoch: u64, message: Option<String>) {
        let is_news = |it: &Operation| {
            it.state() == OperationState::Running && it.failure().is_some() != message.is_some()
        };
        if self.control.state().operations().all().get(&operation).is_some_and(is_news) {
            let report = OperationReport { message, ..OperationReport::default() };
            // The next attempt reports again.
            let _ = self.control.submit(Action::ReportOperation { operation, epoch, report }).await;
        }
    }
}
