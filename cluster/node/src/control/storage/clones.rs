//! The owner's background work for clones: it flattens them, and deletes the bases that are no longer used.
//!
//! Both follow from the control state alone, so the next owner continues after a crash or a failover.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneError;
use ashlar_env::{Clock, Instant, Spawn, units};
use ashlar_state::{
    Action, Group, NodeReport, Operation, OperationKind, OperationReport, OperationState, State, Tombstone,
    VolumeId,
};
use futures_lite::future::or;

use super::dispatch::Dispatcher;
use super::operations::released;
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

    /// Flattens a volume, and commits the outcome. Returns false if another attempt is needed. Dropping the future
    /// stops the lanes.
    async fn flatten(&self, operation: u64, epoch: u64, volume: VolumeId, group: &Group) -> bool {
        // The lanes of a group that is not open must not be placed.
        if !group.lanes().all(|lane| self.dispatcher.placement().reactor_of(LaneKey(lane.0)).is_some()) {
            return false;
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
        let Ok(results) = results.await else { return false };
        let action = match results.into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(lanes) if lanes.len() != usize::from(group.policy.lanes) => return false,
            Ok(lanes) if lanes.contains(&false) => {
                let (state, message) = (OperationState::Waiting, Some(AWAITING_SNAPSHOTS.to_owned()));
                let report = OperationReport { state, message, ..OperationReport::default() };
                Action::ReportOperation { operation, epoch, report }
            }
            Ok(_) => Action::Report(NodeReport::FinishOperation { operation, failure: None }),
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
}
