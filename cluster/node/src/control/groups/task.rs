//! The task that makes this node serve one group exactly while the control state says so.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_control::service::{ControlHandle, DataFault, DataFaultKind};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::within;
use ashlar_env::{Clock, Instant, Spawn, units};
use ashlar_state::{GroupId, VolumeId};
use ashlar_volume::Lease;

use super::admission::Admission;
use super::lifecycle::{Event, Lifecycle, Ownership};
use super::stalls::Attempts;
use crate::control::storage::{CloseMode, NodeStorage, Status};
use crate::control::volumes::Volumes;
use crate::data::Reactors;
use crate::platform::Platform;

/// The delay after a failed attempt. It doubles with each further one, because each commits an epoch.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(25);

/// Returns the longest delay once attempts have failed for `outage`. A thousand groups that wait for an operator must not
/// keep the control plane and the devices busy, and the delay prolongs a long outage by at most 5 %.
fn retry_delay_max(outage: Duration) -> Duration {
    (outage / 20).clamp(Duration::from_secs(3), Duration::from_secs(60))
}

/// A group that fails within this time after opening is reopened with a delay.
const STABLE_TIME: Duration = Duration::from_secs(1);

/// How long a close waits for the operations in flight. It exceeds the timeout of a reservation save.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);

/// The parts of the node that all tasks use.
pub(super) struct Host<P: Platform> {
    pub env: P::Env,
    pub control: ControlHandle,
    pub reactors: Reactors,
    pub storage: Rc<NodeStorage<P>>,
    pub volumes: Rc<Volumes<P>>,
    /// The number and the lease of this process's incarnation.
    lease: RefCell<Option<(u64, Lease)>>,
    is_stopping: Cell<bool>,
    admission: Rc<Admission<P>>,
    last_opened: Cell<Instant>,
    have_paths_changed: Cell<bool>,
    changed: WaitList,
}

impl<P: Platform> Host<P> {
    pub fn new(
        env: P::Env,
        control: ControlHandle,
        reactors: Reactors,
        storage: Rc<NodeStorage<P>>,
        volumes: Rc<Volumes<P>>,
    ) -> Self {
        let (lease, is_stopping, have_paths_changed, changed) = Default::default();
        let admission = Admission::new(env.clone(), control.clone(), reactors.clone());
        let last_opened = Cell::new(env.now());
        Self {
            env,
            control,
            reactors,
            storage,
            volumes,
            lease,
            is_stopping,
            admission,
            last_opened,
            have_paths_changed,
            changed,
        }
    }

    pub fn set_lease(&self, lease: Option<(u64, Lease)>) {
        self.lease.replace(lease);
        self.changed.notify();
    }

    /// Waits until this process has an incarnation.
    pub async fn has_lease(&self) {
        self.changed.wait_until(|| self.lease.borrow().is_some()).await;
    }

    /// Requests an update of the path states.
    pub fn change_paths(&self) {
        self.have_paths_changed.set(true);
        self.changed.notify();
    }

    /// Waits for a call of [`Self::change_paths`] since the previous return.
    pub async fn paths_changed(&self) {
        self.changed.wait_until(|| self.have_paths_changed.take()).await;
    }

    /// Records the status of a group, and returns the previous one.
    fn set_status(&self, id: GroupId, status: Option<Status>) -> Option<Status> {
        let is_offline = status.as_ref().is_some_and(Status::is_offline);
        let previous = self.storage.lanes().set_status(id, status);
        let state = self.control.state();
        if is_offline != previous.as_ref().is_some_and(Status::is_offline)
            && state.catalog().group_by_id(id).is_some_and(|(_, group)| !group.can_fail_over())
            && super::is_attached(&state, id)
        {
            self.change_paths();
        }
        previous
    }

    pub fn has_valid_lease(&self) -> bool {
        self.lease.borrow().as_ref().is_some_and(|(_, lease)| lease.is_valid(&self.env))
    }

    /// Returns true if this node may propose to move its groups or to change their stores.
    pub fn may_reassign(&self) -> bool {
        self.control.phase() == Phase::Ready && self.has_valid_lease()
    }

    /// Returns when this node last opened a group.
    pub fn last_opened(&self) -> Instant {
        self.last_opened.get()
    }

    /// Makes every task close its group and end, once it is woken.
    pub fn stop(&self) {
        self.is_stopping.set(true);
    }

    /// Returns true if the group has a log-structured volume, and belongs to this node.
    pub fn owns(&self, id: GroupId) -> bool {
        let state = self.control.state();
        !self.is_stopping.get()
            && state.catalog().group_by_id(id).is_some_and(|(name, group)| {
                group.owner == state.local_node() && state.catalog().has_log_volume(name)
            })
    }

    /// Returns this process's right to serve a group. An earlier process of this node may still have it.
    fn ownership(&self, id: GroupId) -> Option<(Ownership, Lease)> {
        let (state, (incarnation, lease)) = (self.control.state(), self.lease.borrow().clone()?);
        let (name, group) = state.catalog().group_by_id(id)?;
        let is_assigned = group.owner == state.local_node()
            && state.membership().incarnation_of(group.owner) == Some(incarnation)
            && !state.membership().awaits_reassignment(group);
        (is_assigned && state.catalog().has_log_volume(name))
            .then_some((Ownership { epoch: group.epoch, incarnation }, lease))
    }

    /// Stops the host I/O of `volumes`, and closes them with the lanes of their group. Hosts wait meanwhile.
    pub async fn close(&self, id: GroupId, volumes: &BTreeSet<VolumeId>, mode: CloseMode) {
        let ids: Vec<_> = volumes.iter().map(|id| units::VolumeId(id.0)).collect();
        self.reactors.withdraw(&ids).await;
        let drain = || within(&self.env, DRAIN_TIMEOUT, self.reactors.drain_volumes(&ids));
        if mode != CloseMode::Abandon {
            drain().await;
        }
        self.storage.lanes().serve_calls(id, None);
        self.storage.lanes().close(id, mode).await;
        if mode == CloseMode::Abandon {
            // If the group is reopened under the same epoch, it must load the reservations that these save.
            drain().await;
        }
        for volume in volumes {
            self.volumes.close(*volume).await;
        }
    }

    /// Fails if too few replica nodes are up, and no node can be a spare. A recovery would then only commit another
    /// epoch.
    fn check_nodes(&self, id: GroupId) -> Result<(), DataFault> {
        let state = self.control.state();
        let Some((_, group)) = state.catalog().group_by_id(id) else { return Ok(()) };
        let needed = usize::from(group.policy.min_replicas);
        let total = group.policy.replicas;
        let regular = group.layout.mask_of(|store| store.role == ashlar_state::StoreRole::Regular);
        let live = state.membership().live_stores(group) & regular;
        if live.count_ones() as usize >= needed || state.placer().find_spare(group, live, 0).is_some() {
            return Ok(());
        }
        let nodes = group.layout.stores_in(regular).flat_map(ashlar_state::Store::nodes);
        let down = nodes.filter(|node| state.membership().incarnation_of(*node).is_none());
        let down: Vec<_> = down.map(|node| state.membership().node_name(node)).collect();
        // After a recovery, only the absent nodes can tell whether the others have the latest writes.
        let kind = if group.is_unconfirmed { DataFaultKind::Incomplete } else { DataFaultKind::Waiting };
        let down = down.join(", ");
        Err(kind
            .because(format!("it needs {needed} of its {total} replica nodes, and these are down: {down}")))
    }

    /// Reports why a group cannot be opened, and logs the cause if it is new.
    fn record_outage(&self, id: GroupId, cause: DataFault) {
        let status = Some(Status::Offline(cause.clone()));
        if self.set_status(id, status.clone()) != status {
            tracing::warn!(group = %describe(self, id), "cannot open group, will retry: {cause}");
        }
    }

    async fn recover(&self, id: GroupId, epoch: u64) -> Result<(), DataFault> {
        let recovery = async {
            if self.is_stopping.get() {
                return Err("the node is shutting down".into());
            }
            self.storage.lanes().open(id, epoch).await
        };
        self.admission.run(id, recovery).await
    }
}

/// The resources of a group whose lanes are open. They are not part of the shared [`Lifecycle`], because the task
/// borrows them across awaits.
struct Opening {
    ownership: Ownership,
    lease: Lease,
    opened_at: Instant,
    /// The volumes that were opened, or have a fault.
    volumes: BTreeSet<VolumeId>,
    /// The version of the layout of which the lanes were last told.
    layout_version: u64,
    /// Why the lanes must be reopened.
    failure: Rc<RefCell<Option<String>>>,
}

/// The state that the task of a group shares with its callers.
pub(super) struct Task {
    id: GroupId,
    /// The number of calls of [`Self::wake`], and how many of them preceded the last complete pass.
    requested: Cell<u64>,
    served: Cell<u64>,
    /// True if the next pass that serves the group must refresh its replicas.
    have_replicas_changed: Cell<bool>,
    /// True if the open lanes may lack the group's policy, or have a volume or snapshot that the control state lacks.
    needs_clean_up: Cell<bool>,
    /// Changed only by [`Self::apply`].
    lifecycle: RefCell<Lifecycle>,
    changed: WaitList,
}

impl Task {
    pub fn new(id: GroupId) -> Self {
        let (requested, served, have_replicas_changed, needs_clean_up, lifecycle, changed) =
            Default::default();
        Self { id, requested, served, have_replicas_changed, needs_clean_up, lifecycle, changed }
    }

    /// Advances the state machine, without requesting a pass.
    ///
    /// # Panics
    /// If `event` is impossible in the group's phase.
    fn apply(&self, event: Event) {
        self.lifecycle.replace_with(|state| {
            state.after(&event).unwrap_or_else(|| panic!("{event:?} is impossible in {state:?}"))
        });
    }

    /// Returns false if no host can use the group. That remains so while it is held.
    pub fn is_open(&self) -> bool {
        self.lifecycle.borrow().open_epoch().is_some()
    }

    /// Returns the unsuccessful attempts to open the group, if it should be open and enough of its nodes are up.
    pub fn attempts<P: Platform>(&self, host: &Host<P>) -> Option<Attempts> {
        let (ownership, attempts) = self.lifecycle.borrow().attempts()?;
        let attempts = attempts.observe(&host.control.state(), self.id, host.env.now());
        self.apply(Event::ProgressObserved(attempts));
        (self.wanted(host)?.0 == ownership && host.check_nodes(self.id).is_ok()).then_some(attempts)
    }

    /// Returns true if no checkpoint can be expected to complete.
    pub fn is_stalled(&self) -> bool {
        self.lifecycle.borrow().is_stalled()
    }

    pub fn set_stalled(&self, is_stalled: bool) {
        self.apply(Event::StalledSet(is_stalled));
    }

    /// Requests another pass.
    pub fn wake(&self) {
        self.requested.update(|count| count + 1);
        self.changed.notify();
    }

    /// Waits for the end of a pass that began after the last [`Self::wake`].
    pub fn pass(&self) -> impl Future<Output = ()> {
        let request = self.requested.get();
        self.changed.wait_until(move || self.served.get() >= request)
    }

    /// Reports that a replica node may have lost or regained chunks.
    pub fn notify_replicas_changed(&self) {
        self.have_replicas_changed.set(true);
        self.wake();
    }

    /// Reports that a lane has refused a deletion or a policy.
    pub fn request_clean_up(&self) {
        self.needs_clean_up.set(true);
        self.wake();
    }

    /// Has the next pass close the group. It stays closed until its epoch changes or [`Self::resume`].
    pub fn hold(&self, epoch: u64, mode: CloseMode) {
        self.apply(Event::HoldPlaced { epoch, mode });
    }

    pub fn resume(&self) {
        self.apply(Event::HoldsLifted);
    }

    /// Has the group closed with a checkpoint while it has `epoch`, or ends that. No commit may rely on it.
    pub fn set_early_hold(&self, epoch: Option<u64>) {
        let previous = self.lifecycle.borrow().early_hold();
        self.apply(Event::EarlyHoldSet(epoch));
        if previous != epoch {
            self.wake();
        }
    }

    /// Returns how the group must be closed, if it is held under `epoch`.
    fn held_mode(&self, epoch: u64) -> Option<CloseMode> {
        self.lifecycle.borrow().held_mode(epoch)
    }

    /// Runs until the group is closed and no longer belongs to this node. Must be called only once, because a
    /// cancelled call leaves the [`Lifecycle`] in an arbitrary phase.
    pub async fn run<P: Platform>(self: &Rc<Self>, host: &Host<P>) {
        let mut opening = None;
        let mut delay = RETRY_DELAY_MIN;
        let mut failing_since = None;
        loop {
            let request = self.requested.get();
            let is_settled = self.reconcile(host, &mut opening).await;
            let is_over = || opening.is_none() && !host.owns(self.id);
            if is_over() {
                host.storage.lanes().forget(self.id).await;
            }
            if is_over() {
                self.served.set(u64::MAX);
                return self.changed.notify();
            }
            self.served.set(request);
            self.changed.notify();
            let woken = self.changed.wait_until(|| self.requested.get() != request);
            if is_settled {
                failing_since = None;
                woken.await;
            } else if within(&host.env, delay, woken).await.is_none() {
                let now = host.env.now();
                delay = (delay * 2).min(retry_delay_max(now.since(*failing_since.get_or_insert(now))));
                continue;
            }
            // The backoff continues if the group fails again soon after it has opened.
            let is_flapping = opening.as_ref().is_some_and(|it: &Opening| it.is_flapping(host.env.now()));
            if !is_flapping {
                delay = RETRY_DELAY_MIN;
            }
        }
    }

    /// Makes one pass. Returns false if another is needed even without a change.
    async fn reconcile<P: Platform>(self: &Rc<Self>, host: &Host<P>, opening: &mut Option<Opening>) -> bool {
        let id = self.id;
        let lanes = host.storage.lanes();
        if let Some(open) = opening.as_ref()
            && self.cannot_reopen(host, open).await
        {
            return false;
        }
        if let Some(mode) = opening.as_ref().and_then(|open| self.close_mode(host, open))
            && let Some(open) = opening.take()
        {
            let epoch = open.ownership.epoch;
            let failure = open.failure.borrow().clone();
            let is_flapping = open.is_flapping(host.env.now())
                && self.wanted(host).is_some_and(|it| it.0 == open.ownership);
            tracing::info!(group = %describe(host, id), epoch, ?mode, failure, "closing group");
            host.set_status(id, failure.map(Status::Reopening));
            self.apply(Event::CloseStarted);
            host.close(id, &open.volumes, mode).await;
            self.apply(Event::CloseEnded);
            if is_flapping {
                return false;
            }
        }
        if opening.is_none() {
            let Some((ownership, lease)) = self.wanted(host) else { return true };
            self.have_replicas_changed.set(false);
            if let Err(cause) = host.check_nodes(id) {
                // The return of a node requests another pass.
                self.apply(Event::NodesMissing);
                host.record_outage(id, cause);
                return true;
            }
            if !self.recover(host, ownership).await {
                return false;
            }
            tracing::info!(group = %describe(host, id), epoch = ownership.epoch, "opened group");
            let failure = self.watch_lanes(host);
            let opened_at = host.env.now();
            self.needs_clean_up.set(true);
            *opening = Some(Opening {
                ownership,
                lease,
                opened_at,
                volumes: BTreeSet::new(),
                layout_version: 0,
                failure,
            });
        }
        // Whatever has changed during the recovery has also requested another pass.
        let Some(open) = opening.as_mut().filter(|open| self.close_mode(host, open).is_none()) else {
            return false;
        };
        lanes.serve_calls(id, Some(&open.lease));
        let version =
            host.control.state().catalog().group_by_id(id).map_or(0, |(_, group)| group.layout.version);
        if std::mem::replace(&mut open.layout_version, version) != version {
            lanes.notice_layout(id).await;
        }
        let has_all_volumes = open.update_volumes(host, id).await;
        if self.needs_clean_up.take() && !lanes.clean_up(id).await {
            self.needs_clean_up.set(true);
        }
        host.set_status(id, Some(Status::Served(open.ownership.epoch)));
        if self.have_replicas_changed.take() {
            let storage = Rc::clone(&host.storage);
            host.env.spawn(async move { storage.lanes().refresh_replicas(id).await });
        }
        has_all_volumes && !self.needs_clean_up.get()
    }

    /// Returns true if a lane has failed, and closing the group would only make its data unreadable.
    async fn cannot_reopen<P: Platform>(&self, host: &Host<P>, open: &Opening) -> bool {
        let is_wanted = || self.wanted(host).is_some_and(|(ownership, _)| ownership == open.ownership);
        let has_failed = open.failure.borrow().is_some();
        has_failed
            && is_wanted()
            && host.storage.lanes().must_stay_open(self.id, open.ownership.epoch).await
            && is_wanted()
    }

    /// Makes one attempt to open the lanes, and records its outcome.
    async fn recover<P: Platform>(&self, host: &Host<P>, ownership: Ownership) -> bool {
        self.apply(Event::RecoveryStarted { ownership, now: host.env.now() });
        if let Err(cause) = host.recover(self.id, ownership.epoch).await {
            self.apply(Event::RecoveryFailed { now: host.env.now() });
            host.record_outage(self.id, cause);
            return false;
        }
        self.apply(Event::RecoverySucceeded);
        host.last_opened.set(host.env.now());
        true
    }

    /// Returns the ownership under which the group should be open now.
    fn wanted<P: Platform>(&self, host: &Host<P>) -> Option<(Ownership, Lease)> {
        let is_held = |ownership: &Ownership| self.held_mode(ownership.epoch).is_some();
        host.ownership(self.id).filter(|(ownership, _)| !host.is_stopping.get() && !is_held(ownership))
    }

    /// Returns how `open` must be closed, unless it can stay open.
    fn close_mode<P: Platform>(&self, host: &Host<P>, open: &Opening) -> Option<CloseMode> {
        if host.ownership(self.id).is_none_or(|(ownership, _)| ownership != open.ownership)
            || open.failure.borrow().is_some()
        {
            Some(CloseMode::Abandon)
        } else if host.is_stopping.get() {
            Some(if host.has_valid_lease() { CloseMode::Checkpoint } else { CloseMode::Abandon })
        } else {
            self.held_mode(open.ownership.epoch)
        }
    }

    /// Returns a cell that receives the first failure of the lanes that are open now.
    fn watch_lanes<P: Platform>(self: &Rc<Self>, host: &Host<P>) -> Rc<RefCell<Option<String>>> {
        let first = Rc::<RefCell<Option<String>>>::default();
        for failure in host.storage.lanes().failures(self.id) {
            let task = Rc::clone(self);
            let first = Rc::downgrade(&first);
            host.env.spawn(async move {
                if let Some((failure, first)) = failure.await.zip(first.upgrade())
                    && first.borrow().is_none()
                {
                    first.replace(Some(failure));
                    task.wake();
                }
            });
        }
        first
    }
}

impl Opening {
    fn is_flapping(&self, now: Instant) -> bool {
        self.failure.borrow().is_some() && now.since(self.opened_at) < STABLE_TIME
    }

    /// Opens, resizes and closes the group's volumes as the control state lists them. Returns false if one could
    /// not be.
    async fn update_volumes<P: Platform>(&mut self, host: &Host<P>, id: GroupId) -> bool {
        // This state follows the issue of the lanes' epochs, so it has every reservation of earlier owners.
        let state = host.control.state();
        let Some((name, group)) =
            state.catalog().group_by_id(id).filter(|(_, it)| it.epoch == self.ownership.epoch)
        else {
            return false;
        };
        if host.storage.lanes().await_recorded(&state, group).await.is_err() {
            return false;
        }
        let listed: BTreeSet<_> = state.catalog().volumes_of(name).map(|volume| volume.id).collect();
        for deleted in self.volumes.difference(&listed) {
            host.volumes.close(*deleted).await;
        }
        self.volumes = listed;
        let mut opened = Vec::new();
        let mut is_complete = true;
        for volume in state.catalog().volumes_of(name) {
            let result = match host.volumes.info(volume.id) {
                None => host
                    .volumes
                    .open(&state, volume)
                    .await
                    .map(|()| opened.push(units::VolumeId(volume.id.0))),
                Some(info) if info.blocks << info.block_size.shift() == volume.size_bytes => Ok(()),
                Some(_) => host.volumes.resize(volume.id, volume.size_bytes).await,
            };
            if let Err(cause) = result {
                tracing::error!(volume = %volume.name, "cannot open or resize volume, will retry: {cause}");
                is_complete = false;
            }
        }
        if !opened.is_empty() {
            host.reactors.serve(&opened, self.ownership.epoch, self.lease.clone()).await;
        }
        is_complete
    }
}

/// Returns the name of a group for the log, or its id if it was deleted.
fn describe<P: Platform>(host: &Host<P>, id: GroupId) -> String {
    host.control
        .state()
        .catalog()
        .group_by_id(id)
        .map_or_else(|| format!("{:016x}", id.0), |(name, _)| name.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_become_rare_only_in_a_long_outage() {
        let delays =
            [0, 60, 600, 86_400].map(|seconds| retry_delay_max(Duration::from_secs(seconds)).as_secs());
        assert_eq!(delays, [3, 3, 30, 60]);
    }
}
