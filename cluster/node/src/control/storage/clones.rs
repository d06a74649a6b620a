//! The owner's background work for clones: it chooses clones to flatten, flattens them, and deletes unused bases.
//!
//! All of that follows from the control state alone, so the next owner continues after a crash or a failover.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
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
use super::operations::outside_host_reserve;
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
    volume: VolumeId,
    /// True if it frees the copies of a stopped flattening.
    is_cleanup: bool,
    /// `None` while it is running.
    ended_at: Option<Instant>,
    /// If it has copied everything: the group's latest snapshot at its start, and the number of its snapshots.
    snapshots: Option<(u64, usize)>,
}

/// A call to all lanes of a clone.
#[derive(Clone, Copy)]
enum Step {
    Copy,
    /// Returns true if nothing is left to copy.
    IsCopied,
    /// Returns false if something is left to copy.
    Detach,
    /// Returns true if no version of the clone depends on its source.
    IsIndependent,
    Reshare {
        has_parent: bool,
    },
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
        let is_worth_copying = !volume.is_flattening_stopped && catalog.should_flatten(volume);
        if (is_worth_copying || catalog.pins_deleted_snapshot(volume))
            && state.flattening_of(volume.id).is_none()
        {
            found.push((volume, is_worth_copying));
        }
    })
    .await;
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
            let mut pacer = slices::pacer();
            // An admission would be outdated by the time that its operation leaves a queue. The end of an operation
            // changes the state, and thus starts the next search.
            let mut is_busy = self.is_busy().await;
            for (volume, is_worth_copying) in candidates(&state).await {
                if is_busy {
                    break;
                }
                if let Entry::Vacant(entry) = not_before.entry((volume.id, is_worth_copying)) {
                    let delay = self.consider(&state, volume, is_worth_copying).await;
                    entry.insert(self.env.now().plus(delay));
                    is_busy = self.control.state().flattening_of(volume.id).is_some() && self.is_busy().await;
                }
                pacer.step().await;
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

    /// Returns true if another flattening would have to wait for its turn.
    async fn is_busy(&self) -> bool {
        let state = self.control.state();
        let mut copying = 0;
        slices::for_each(flattenings(&state), |(it, ..)| {
            copying += usize::from(it.report.state == OperationState::Running)
        })
        .await;
        copying >= RUNNING_MAX
    }

    /// Starts to flatten `volume` if that copies nothing, or is worth the copy and fits. Returns the delay before the next try.
    async fn consider(&self, state: &State, volume: &Volume, is_worth_copying: bool) -> Duration {
        match self
            .on_lanes(Step::IsIndependent, volume.id, &state.catalog().groups()[&volume.group()])
            .await
            .ok()
        {
            None => return RETRY_DELAY,
            Some(false) if !is_worth_copying => return RECHECK_INTERVAL,
            Some(false) if self.control.admit_flattening(volume).await.is_err() => {
                return ADMISSION_RETRY_DELAY;
            }
            Some(_) => {}
        }
        // Drivers rename a clone right after its creation.
        let state = self.control.state();
        let name = state
            .catalog()
            .volumes()
            .get(&volume.id)
            .filter(|it| {
                it.is_flattening_stopped == volume.is_flattening_stopped
                    && state.flattening_of(it.id).is_none()
            })
            .map(|it| it.name.clone());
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
        let running: Vec<_> = attempts.values().filter(|it| it.ended_at.is_none()).copied().collect();
        let mut due: Vec<_> = flattenings(state)
            // The cleanup of an earlier operation must not reshare blocks after this one has found none.
            .filter(|(_, volume, _)| running.iter().all(|it| it.volume != *volume))
            .filter(|(it, _, group)| self.is_due(state, it, group, attempts.get(&it.id)))
            .collect();
        // Volumes whose parents are unreachable must not starve the others.
        due.sort_by_key(|(it, ..)| attempts.get(&it.id).and_then(|attempt| attempt.ended_at));
        // Cleanups have their own limit, so that they do not wait for long copies.
        let next = |is_cleanup: bool| {
            let count = running.iter().filter(|it| it.is_cleanup == is_cleanup).count();
            due.iter()
                .filter(move |(it, ..)| it.is_cleaning_up() == is_cleanup)
                .take(RUNNING_MAX.saturating_sub(count))
        };
        for &(operation, volume, group) in next(true).chain(next(false)) {
            let &Operation { id, epoch, .. } = operation;
            let is_cleanup = operation.is_cleaning_up();
            let has_parent = state.catalog().volumes()[&volume].parent.is_some();
            attempts.insert(id, Attempt { volume, is_cleanup, ended_at: None, snapshots: None });
            let this = Rc::clone(self);
            let group = group.clone();
            self.env.spawn(async move {
                let latest = group.snapshots.last_key_value().map_or(0, |(latest, _)| *latest);
                let is_current =
                    |it: &Operation| (it.id, it.epoch, it.is_cleaning_up()) == (id, epoch, is_cleanup);
                let stopped = this.control.wait_for_state(|state| {
                    (!state.flattening_of(volume).is_some_and(is_current)).then_some(false)
                });
                let work = async {
                    if is_cleanup {
                        this.free_copies(id, volume, has_parent, &group).await;
                        return false;
                    }
                    this.flatten(id, epoch, volume, &group).await
                };
                let is_copied = or(stopped, work).await;
                let snapshots = is_copied.then_some((latest, group.snapshots.len()));
                this.attempts
                    .borrow_mut()
                    .insert(id, Attempt { volume, is_cleanup, ended_at: Some(this.env.now()), snapshots });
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
        let Some(&Attempt { is_cleanup, ended_at, snapshots, .. }) = last else { return true };
        let Some(waited) = ended_at.map(|at| self.env.now().since(at)) else { return false };
        match snapshots {
            None => waited >= RETRY_DELAY || is_cleanup != operation.is_cleaning_up(),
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

    /// Performs `step` on all lanes of `volume`, and returns true if all of them do. Dropping the future stops the lanes.
    async fn on_lanes(&self, step: Step, volume: VolumeId, group: &Group) -> Result<bool, LaneError> {
        if !self.is_placed(group) {
            return Err(LaneError::Closed);
        }
        let (_attempt, dropped) = async_channel::bounded::<()>(1);
        let results = self.dispatcher.on_group(group.id, async move |engine, part| {
            let lane = engine.lanes().lane(part.key).ok_or(LaneError::Closed)?;
            let number = lane.number_of(units::VolumeId(volume.0)).ok_or(LaneError::NoVolume)?;
            let work = async {
                match step {
                    Step::Copy => lane.flatten(number).await.map(|()| true),
                    Step::IsCopied => lane.shares_blocks(number).await.map(|shares| !shares),
                    Step::Detach => lane.detach(number).await,
                    // A page that a concurrent checkpoint has freed reads as corrupt, so an error proves nothing.
                    Step::IsIndependent => lane.is_independent(number).await.map_err(|_| LaneError::Closed),
                    Step::Reshare { has_parent } => lane.reshare(number, has_parent).await.map(|()| true),
                }
            };
            // Polled first, so that a dropped step cannot start after a later one.
            let stopped = async { dropped.recv().await.map(|()| false).map_err(|_| LaneError::Closed) };
            or(stopped, work).await
        });
        let lanes =
            results.await.map_err(|_| LaneError::Closed)?.into_iter().collect::<Result<Vec<_>, _>>()?;
        if lanes.len() == usize::from(group.policy.lanes) {
            Ok(!lanes.contains(&false))
        } else {
            Err(LaneError::Closed)
        }
    }

    /// Copies the shared blocks of `volume`, and returns the next state of its operation with the message.
    async fn copy(
        &self,
        volume: VolumeId,
        group: &Group,
    ) -> Result<(OperationState, Option<String>), LaneError> {
        let on_lanes = |step| self.on_lanes(step, volume, group);
        let demands = || self.control.state().placer().space_demands(group.id, 0);
        let shortage =
            match outside_host_reserve(&self.env, &self.control, &demands, on_lanes(Step::Copy)).await {
                Ok(Ok(_)) => None,
                Ok(Err(LaneError::Full)) => Some(LaneError::Full.to_string()),
                Ok(Err(error)) => return Err(error),
                Err(shortage) => Some(shortage.cause),
            };
        // A release without a copy only frees space.
        if shortage.is_some() && !on_lanes(Step::IsCopied).await? {
            return Ok((OperationState::Failed, shortage));
        }
        // A lane that has released its origin cannot free its copies, so all lanes copy first.
        if !on_lanes(Step::Detach).await? {
            return Err(LaneError::InUse("the volume has been restored".to_owned()));
        }
        Ok(match on_lanes(Step::IsIndependent).await? || self.planted.release_pin_early() {
            true => (OperationState::Done, None),
            false => (OperationState::Waiting, Some(AWAITING_SNAPSHOTS.to_owned())),
        })
    }

    /// Flattens a volume, and commits the outcome. Returns false if another attempt is needed. Dropping the future
    /// stops the lanes.
    async fn flatten(&self, operation: u64, epoch: u64, volume: VolumeId, group: &Group) -> bool {
        let (state, message) = match self.copy(volume, group).await {
            Ok(next) => next,
            // The source may be on a dying disk, so the clone retains what it has rescued.
            Err(error) if error.is_data_error() => {
                let report = NodeReport::FinishOperation { operation, failure: Some(error.to_string()) };
                return self.control.submit(Action::Report(report)).await.is_ok();
            }
            Err(error) => {
                tracing::debug!(%volume, "cannot flatten the volume, will retry: {error}");
                return false;
            }
        };
        let action = if state == OperationState::Done {
            Action::Report(NodeReport::FinishOperation { operation, failure: None })
        } else {
            let report = OperationReport { state, message, ..OperationReport::default() };
            Action::ReportOperation { operation, epoch, report }
        };
        self.control.submit(action).await.is_ok()
    }

    /// Frees the copies of a flattening that has failed or was cancelled, and then ends its operation.
    async fn free_copies(&self, operation: u64, volume: VolumeId, has_parent: bool, group: &Group) {
        match self.on_lanes(Step::Reshare { has_parent }, volume, group).await {
            Ok(_) => {}
            Err(error) if error.is_data_error() => {
                tracing::warn!(%volume, "cannot free all copies of a stopped flattening: {error}");
            }
            Err(error) => {
                tracing::debug!(%volume, "cannot free the copies of a stopped flattening, will retry: {error}");
                return;
            }
        }
        // The operation retains its outcome and message. If this report is lost, the next attempt repeats it.
        let failure = Some("the flattening was stopped".to_owned());
        let _ = self.control.submit(Action::Report(NodeReport::FinishOperation { operation, failure })).await;
    }
}
