//! The lanes of groups: opening and closing them on their owner.
//!
//! `crate::control::groups` decides when. It never opens and closes one group concurrently.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, DataFault, DataFaultKind, LocalBoxFuture};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneError;
use ashlar_engine::lane_set::{LanePlacement, UnwrittenLane};
use ashlar_env::Clock;
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::within;
use ashlar_env::units;
use ashlar_state::{Action, ApiErrorKind, Group, GroupId, Intent, Name, Reason, State, Volume, VolumeId};
use ashlar_state::{Backing, Policy};

use super::audit::audit_group;
use super::dispatch::Dispatcher;
use super::error::{detail, first_error};
use super::inventory::PoolInventory;
use super::multi_lane;
use super::placement::GroupLane;
use super::recorder::Recorder;
use crate::data::engine::{code_of, compression_of, engine_layout};
use crate::data::interface::DynLane;
use crate::platform::Platform;

/// How long a request waits for its group to open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

const OPENING: &str = "its owner is opening it";

/// Whether a group of this node is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// It is served under this epoch.
    Served(u64),
    /// Its lanes have failed for this cause. Host I/O waits for the attempt to open them again.
    Reopening(String),
    /// The last attempt to open it has failed for this cause.
    Offline(DataFault),
}

impl Status {
    pub fn is_offline(&self) -> bool {
        matches!(self, Self::Offline(_))
    }
}

/// How the lanes of a group are closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseMode {
    /// At once. The next owner replays the log.
    Abandon,
    /// With a checkpoint, if possible.
    Checkpoint,
}

/// Opens and closes the lanes of groups, and tracks which groups are served.
pub(crate) struct GroupLanes<P: Platform> {
    dispatcher: Rc<Dispatcher>,
    recorder: Rc<Recorder<P>>,
    control: ControlHandle,
    inventory: Rc<PoolInventory>,
    status: RefCell<BTreeMap<GroupId, Status>>,
    /// The numbers of the recoveries in progress.
    recoveries: RefCell<BTreeSet<u64>>,
    recovery_count: Cell<u64>,
    changed: WaitList,
    /// The groups whose lanes have refused a committed change, until their tasks are told.
    outdated: RefCell<BTreeSet<GroupId>>,
    became_outdated: WaitList,
}

impl<P: Platform> GroupLanes<P> {
    pub(super) fn new(
        dispatcher: Rc<Dispatcher>,
        recorder: Rc<Recorder<P>>,
        control: ControlHandle,
        inventory: Rc<PoolInventory>,
    ) -> Self {
        let (status, recoveries, recovery_count, changed, outdated, became_outdated) = Default::default();
        Self {
            dispatcher,
            recorder,
            control,
            inventory,
            status,
            recoveries,
            recovery_count,
            changed,
            outdated,
            became_outdated,
        }
    }

    /// Gives the closed lanes of a group their stores, and a coordinator that commits under `epoch`.
    pub(super) async fn declare(&self, id: GroupId, epoch: u64) -> Result<Group, Reason> {
        let state = self.control.state();
        let Some((_, group)) = state.catalog().group_by_id(id).filter(|(_, group)| group.epoch == epoch)
        else {
            return Err(Reason::new(ApiErrorKind::Unavailable, "the group was reassigned").hint("retry"));
        };
        self.dispatcher.set_lane_count(id, group.policy.lanes);
        let layout = engine_layout(&state, group);
        let control = self.control.clone();
        let declared = self.dispatcher.on_group(id, async move |engine, lane| {
            let coordinator = engine.new_coordinator(control, epoch);
            engine.lanes().declare(lane.key, LanePlacement { layout, coordinator });
        });
        declared.await?;
        Ok(group.clone())
    }

    /// Fences the earlier owners of a group, and recovers its lanes under `epoch`.
    ///
    /// # Errors
    /// The cause, for the operator. No lane is open then.
    pub async fn open(&self, id: GroupId, epoch: u64) -> Result<(), DataFault> {
        let number = self.recovery_count.replace(self.recovery_count.get() + 1);
        self.recoveries.borrow_mut().insert(number);
        let opened = self.recover(id, epoch).await;
        self.recoveries.borrow_mut().remove(&number);
        self.changed.notify();
        if opened.is_err() {
            self.close(id, CloseMode::Abandon).await;
        }
        opened
    }

    async fn recover(&self, id: GroupId, epoch: u64) -> Result<(), DataFault> {
        let group = self.declare(id, epoch).await.map_err(|reason| reason.cause)?;
        self.inventory.check_may_open(&group)?;
        self.inventory.check_unwritten(&group).await?;
        self.await_recorded(&self.control.state(), &group).await?;
        let policy = group.policy;
        let control = self.control.clone();
        let opened = self.dispatcher.on_group(id, async move |engine, lane| {
            let unwritten = unwritten_lane(&control.state(), &lane);
            match unwritten {
                Some(spec) => engine.lanes().open_unwritten(lane.key, spec).await.map(|()| 0),
                None => engine.lanes().open(lane.key).await.map(|it| it.replayed),
            }
        });
        let replayed: Result<Vec<_>, _> = opened.await?.into_iter().collect();
        if replayed == Err(LaneError::Full) {
            self.dispatcher.reclaim_space().await?;
        }
        let replayed = replayed.map_err(|error| open_fault(&self.control.state(), id, &error))?;
        let lanes = self.dispatcher.placement().lanes(id);
        for (lane, replayed) in lanes.iter().zip(replayed) {
            let reactor = self.dispatcher.placement().reactor_of(lane.key).map(|it| it.0);
            tracing::info!(group = ?LaneKey(id.0), lane = lane.index, epoch, reactor, replayed, "recovered lane");
        }
        // A snapshot writes all lanes, so a group with an unwritten one has none to restore.
        if policy.lanes > 1
            && self.on_lanes(id, async |_| ()).await.is_ok_and(|it| it.len() == usize::from(policy.lanes))
        {
            multi_lane::finish_restore(&self.dispatcher, id).await?.map_err(|error| error.to_string())?;
        }
        Ok(audit_group(&self.dispatcher, &self.control, id, epoch).await?)
    }

    /// See [`Recorder::await_group`].
    pub async fn await_recorded(&self, state: &State, group: &Group) -> Result<(), String> {
        self.recorder.await_group(state, group).await
    }

    /// Applies `policy` to future writes of an open group, and starts the conversion of its existing data.
    /// Returns false if a lane has refused that.
    pub async fn set_policy(&self, id: GroupId, policy: Policy) -> bool {
        let compression = compression_of(policy.compression);
        let results = self.dispatcher.on_group(id, async move |engine, lane| {
            engine.lanes().compress_unwritten(lane.key, compression).await;
            engine.lanes().set_erasure_code(lane.key, code_of(policy));
            match engine.lanes().lane(lane.key) {
                Some(lane) if lane.report().compression != compression => {
                    lane.set_compression(compression).await
                }
                _ => Ok(()),
            }
        });
        let Some(error) = first_error(results.await) else { return true };
        tracing::warn!(group = ?LaneKey(id.0), "cannot set the group policy, will retry: {error}");
        false
    }

    /// Waits for `change`, which applies a deletion or a policy to the lanes of group `id`, and returns whether that has
    /// succeeded. If it has not, the group's task repeats [`Self::clean_up`] until the lanes agree with the control state.
    pub(super) async fn retry_if_refused(&self, id: GroupId, change: impl Future<Output = bool>) {
        if !change.await {
            self.outdated.borrow_mut().insert(id);
            self.became_outdated.notify();
        }
    }

    /// Waits for a group that needs [`Self::clean_up`] again. Dropping the future loses none.
    pub async fn next_outdated(&self) -> GroupId {
        self.became_outdated.wait_until(|| !self.outdated.borrow().is_empty()).await;
        self.outdated.borrow_mut().pop_first().expect("the set is not empty")
    }

    /// Lets the lanes of a group answer the calls of other lanes under `lease`, or makes them stop that.
    pub fn serve_calls(&self, id: GroupId, lease: Option<&ashlar_volume::Lease>) {
        for lane in self.dispatcher.placement().lanes(id) {
            self.dispatcher.directory().set_lease(lane.key, lease.cloned());
        }
    }

    /// Waits for the recoveries that have begun. They assume that no device leaves the pool unannounced.
    pub(super) async fn wait_for_recoveries(&self) {
        let next = self.recovery_count.get();
        self.changed.wait_until(|| self.recoveries.borrow().first().is_none_or(|first| *first >= next)).await;
    }

    /// Applies the committed policy to an open group, and deletes the volumes and snapshots that the control state
    /// does not list. Returns false if some must be looked at again.
    pub async fn clean_up(&self, id: GroupId) -> bool {
        self.dispatcher.publish_lane_counts().await;
        let state = self.control.state();
        let Some((_, group)) = state.catalog().group_by_id(id) else { return true };
        let has_policy = self.set_policy(id, group.policy).await;
        if group.is_unconfirmed {
            return has_policy;
        }
        let control = self.control.clone();
        let results = self.dispatcher.on_group(id, async move |engine, lane| {
            let Some(lane) = engine.lanes().lane(lane.key) else { return engine.lanes().is_open(lane.key) };
            let deleted = delete_orphans(&*lane, &control, id).await;
            deleted.unwrap_or_else(|error| {
                tracing::warn!(group = ?LaneKey(id.0), "cannot delete orphaned volumes and snapshots: {error}");
                false
            })
        });
        results.await.is_ok_and(|results| !results.contains(&false)) && has_policy
    }

    /// Returns true if `volume` of `group` may have been restored to another size: the restore is
    /// pending, or was committed after the caller read `volume`.
    pub(super) fn is_size_outdated(&self, volume: &Volume, group: &Group) -> bool {
        let state = self.control.state();
        let Some((name, _)) = state.catalog().group_by_id(group.id) else { return false };
        current_intent(&state, name).is_some_and(|it| matches!(it.action, Action::RestoreSnapshot { .. }))
            || state.catalog().volumes().get(&volume.id).is_none_or(|it| it.size_bytes != volume.size_bytes)
    }

    /// Returns one future for each lane of an open group. It returns the cause once the lane must be reopened,
    /// and `None` if reopening cannot help. It ends when the lane is closed, at the latest.
    pub fn failures(&self, id: GroupId) -> Vec<LocalBoxFuture<'static, Option<String>>> {
        let lanes = self.dispatcher.placement().lanes(id);
        let watch = |key: LaneKey| -> LocalBoxFuture<'static, _> {
            let stopped = self.dispatcher.on_lane(key, async move |engine| {
                let Some(lane) = engine.lanes().written(key).await else { return LaneError::Closed };
                lane.stopped().await;
                match lane.failure() {
                    // A corrupt lane stays open, so that its intact data can be read.
                    Some(LaneError::Corrupt(_)) => {
                        lane.closed().await;
                        LaneError::Closed
                    }
                    failure => failure.unwrap_or(LaneError::Closed),
                }
            });
            Box::pin(async move { Some(detail(&stopped.await.ok()?)) })
        };
        lanes.iter().map(|lane| watch(lane.key)).collect()
    }

    /// Returns true if the failed lanes of a group still serve reads, and could not be opened again under `epoch`.
    pub async fn must_stay_open(&self, id: GroupId, epoch: u64) -> bool {
        let Ok(failures) = self.on_lanes(id, async |lane| lane.failure()).await else { return false };
        let Some(failures) = failures.into_iter().collect::<Option<Vec<_>>>() else { return false };
        let state = self.control.state();
        let Some((_, group)) = state.catalog().group_by_id(id) else { return false };
        // Elsewhere it might open, but only a closed group is handed over.
        if !group.can_fail_over() && self.inventory.check_may_open(group).is_err() {
            return true;
        }
        // A recovery begins with the same commit.
        failures.iter().flatten().any(super::error::is_commit_failure)
            && self.control.issue_lane_epoch(id, 0, 0, epoch).await.is_err()
    }

    /// Has the lanes of an open group list their stores again, after a device of a replica node has changed.
    pub async fn refresh_replicas(&self, id: GroupId) {
        let _ = self.on_lanes(id, async |lane| lane.refresh_replicas().await).await;
    }

    /// Has the lanes of an open group adopt its changed layout.
    pub async fn notice_layout(&self, id: GroupId) {
        let _ = self.on_lanes(id, async |lane| lane.notice_layout()).await;
    }

    /// Does most of the work of [`Self::close`] while hosts still use the group.
    pub async fn prepare_close(&self, id: GroupId) {
        let _ = self.on_lanes(id, async |lane| lane.prepare_close().await).await;
    }

    /// Checks that this node could open a group whose only replica is here.
    ///
    /// # Errors
    /// If a device is missing.
    pub fn check_single_replica(&self) -> Result<(), Reason> {
        if self.inventory.has_all_devices() {
            return Ok(());
        }
        let cause = "a device is missing, and a group with 1 replica opens only with all devices of its node";
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint("first reconnect the device, or give it up with `ashlar device remove --force`"))
    }

    /// Closes the lanes of a group.
    pub async fn close(&self, id: GroupId, mode: CloseMode) {
        let closed = self.dispatcher.on_group(id, async move |engine, lane| {
            if mode == CloseMode::Checkpoint {
                // Acknowledged writes are in the log, so a failed checkpoint only lengthens the next recovery.
                let _ = engine.lanes().close_lane(lane.key).await;
            }
            engine.lanes().take_offline(lane.key).await;
        });
        // A reactor that has stopped has no open lane.
        let _ = closed.await;
    }

    /// Drops all records of a closed group.
    pub async fn forget(&self, id: GroupId) {
        self.set_status(id, None);
        let lanes = self.dispatcher.on_group(id, async |engine, lane| {
            engine.lanes().forget(lane.key);
            lane.key
        });
        lanes.await.unwrap_or_default().into_iter().for_each(|key| self.dispatcher.remove_lane(key));
        self.dispatcher.publish_lane_counts().await;
    }

    /// Records the status of a group, and returns the previous one.
    pub fn set_status(&self, id: GroupId, status: Option<Status>) -> Option<Status> {
        let previous = match status {
            Some(status) => self.status.borrow_mut().insert(id, status),
            None => self.status.borrow_mut().remove(&id),
        };
        self.changed.notify();
        previous
    }

    /// Returns the epoch under which a group is served.
    pub(super) fn served_epoch(&self, id: GroupId) -> Option<u64> {
        match self.status.borrow().get(&id)? {
            Status::Served(epoch) => Some(*epoch),
            Status::Reopening(_) | Status::Offline(_) => None,
        }
    }

    /// Returns why a group is not served under `epoch` or a later one.
    fn outage(&self, id: GroupId, epoch: u64) -> Option<DataFault> {
        match self.status.borrow().get(&id) {
            Some(Status::Served(served)) if *served >= epoch => None,
            Some(Status::Reopening(cause)) => Some(cause.as_str().into()),
            Some(Status::Offline(fault)) => Some(fault.clone()),
            Some(Status::Served(_)) | None => Some(OPENING.into()),
        }
    }

    /// Returns the cause for each group that this node owns but does not serve, among `only` or all.
    pub(super) fn outages(&self, only: Option<&BTreeSet<GroupId>>) -> BTreeMap<GroupId, DataFault> {
        let state = self.control.state();
        let outage = |(_, group): (&Name, &Group)| Some((group.id, self.outage(group.id, group.epoch)?));
        let Some(only) = only else { return state.log_groups().filter_map(outage).collect() };
        let groups = only.iter().filter_map(|id| state.catalog().group_by_id(*id));
        groups.filter(|(_, it)| it.has_lanes() && it.owner == state.local_node()).filter_map(outage).collect()
    }

    /// Returns the groups that this node has failed to open, and that no other node could serve.
    pub fn offline(&self) -> BTreeSet<GroupId> {
        let state = self.control.state();
        let is_alone =
            |id: &GroupId| state.catalog().group_by_id(*id).is_some_and(|(_, group)| !group.can_fail_over());
        self.status
            .borrow()
            .iter()
            .filter(|(_, status)| status.is_offline())
            .map(|(id, _)| *id)
            .filter(is_alone)
            .collect()
    }

    /// Waits up to 5 s until a group is served under `epoch` or a later one, and its lanes have its present layout.
    pub(super) async fn wait_until_served(
        &self,
        clock: &impl Clock,
        id: GroupId,
        epoch: u64,
    ) -> Result<(), Reason> {
        let served = async {
            self.changed.wait_until(|| self.outage(id, epoch).is_none()).await;
            self.on_lanes(id, async |lane| lane.await_layout().await).await
        };
        let has_layout = within(clock, OPEN_TIMEOUT, served).await.is_some();
        let cause = match self.outage(id, epoch) {
            Some(cause) => format!("the group is not open: {cause}"),
            None if has_layout => return Ok(()),
            None => "the group still uses its former nodes and replica counts".to_owned(),
        };
        Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("see `ashlar status`, then retry"))
    }

    /// Runs `task` on the lanes of a group. The result is `None` for a lane that is closed. There is none for a lane
    /// that was never written, which any set of stores holds completely.
    async fn on_lanes<T: Send + 'static>(
        &self,
        id: GroupId,
        task: impl AsyncFnOnce(&dyn DynLane) -> T + Clone + Send + 'static,
    ) -> Result<Vec<Option<T>>, Reason> {
        let results =
            self.dispatcher.on_group(id, async move |engine, lane| match engine.lanes().lane(lane.key) {
                Some(lane) => Some(Some(task(&*lane).await)),
                None => (!engine.lanes().is_open(lane.key)).then_some(None),
            });
        Ok(results.await?.into_iter().flatten().collect())
    }
}

/// Classifies the `error` with which a lane of group `id` was not opened.
fn open_fault(state: &State, id: GroupId, error: &LaneError) -> DataFault {
    const NAMES_MAX: usize = 5;
    let (LaneError::Lacks(lacking), Some((name, group))) = (error, state.catalog().group_by_id(id)) else {
        let kind = match error {
            LaneError::Incomplete(_) | LaneError::Corrupt(_) => DataFaultKind::Incomplete,
            LaneError::Lost => DataFaultKind::Lost,
            _ => DataFaultKind::Waiting,
        };
        return kind.because(detail(error));
    };
    let volumes = lacking.volumes.iter().filter_map(|id| state.catalog().volumes().get(&VolumeId(id.0)));
    let snapshots = lacking.snapshots.iter().filter_map(|number| group.snapshots.get(&u64::from(*number)));
    let names =
        volumes.map(|it| it.name.to_string()).chain(snapshots.map(|it| format!("{name}@{}", it.name)));
    let names = names.take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    DataFaultKind::Incomplete.because(format!("{error}. They include {names}"))
}

/// Returns the contents of `lane` if the control state records it as never written.
fn unwritten_lane(state: &State, lane: &GroupLane) -> Option<UnwrittenLane> {
    let (name, group) = state.catalog().group_by_id(lane.group)?;
    group.unwritten_lanes.get(&(lane.index as u8))?;
    // The lane keeps a new volume only in memory, so one that is about to be committed must survive a reopening.
    let pending = current_intent(state, name).and_then(|intent| match &intent.action {
        Action::CreateVolume(new)
            if new.backing == (Backing::Log { thick: false }) && new.parent.is_none() =>
        {
            Some((new.id, new.size_bytes?))
        }
        _ => None,
    });
    let volumes =
        state.catalog().volumes_of(name).map(|volume| (volume.id, volume.size_bytes)).chain(pending);
    Some(UnwrittenLane {
        replicas: group.policy.replicas.into(),
        compression: compression_of(group.policy.compression),
        volumes: volumes.map(|(id, bytes)| (units::VolumeId(id.0), lane.part_bytes(bytes))).collect(),
    })
}

/// Deletes the volumes and snapshots of `lane` that the control state does not list. Returns false if it has left
/// them, because an intent may still commit one.
async fn delete_orphans(lane: &dyn DynLane, control: &ControlHandle, id: GroupId) -> Result<bool, LaneError> {
    // In this order, every object in the report has a pending intent or a final outcome in the state.
    let report = lane.report();
    let state = control.state();
    let Some((name, group)) = state.catalog().group_by_id(id) else { return Ok(true) };
    let mut snapshots = report.snapshots;
    snapshots
        .retain(|snapshot| !snapshot.deleted && !group.snapshots.contains_key(&u64::from(snapshot.number)));
    let mut volumes = report.volumes;
    volumes.retain(|volume| !state.catalog().volumes().contains_key(&VolumeId(volume.id.0)));
    if current_intent(&state, name).is_some() {
        return Ok(snapshots.is_empty() && volumes.is_empty());
    }
    let mut result = Ok(true);
    for snapshot in snapshots {
        result = lane.retire_snapshot(snapshot.number).await.and(result);
    }
    for volume in volumes {
        result = lane.delete_volume(volume.number).await.and(result);
    }
    result
}

/// Returns the intent that this node may be performing, if it is about the group `name`.
fn current_intent<'a>(state: &'a State, name: &Name) -> Option<&'a Intent> {
    state.intents().next_of(state.local_node()).filter(|intent| intent.group.as_ref() == Some(name))
}
