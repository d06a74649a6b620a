//! The lifecycle of the groups with lanes, on a single node as in a cluster.
//!
//! It is level-triggered. Each group that the control state gives this node has a task, which opens the group
//! under its current epoch and this process's incarnation, and closes it once either has changed. Changes only
//! wake that task. They come straight from Raft, so a takeover never waits for an intent or for another group.
//! `docs/design/failover.md` has the design.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `task` | the task of one group: opening, serving, retrying and closing |
//! | `lifecycle` | the state machine of one group: its phase, and the orders to keep it closed |
//! | `admission` | the order in which groups are recovered |
//! | `handover` | planned moves, changes that need a new epoch, and the evacuation at shutdown |
//! | `moves` | checkpointing and closing the groups of several moves concurrently |
//! | `locality` | following hosts to the node from which their I/O comes |
//! | `stalls` | handing over the groups that this node cannot open, or whose I/O is stuck |
//! | `resignation` | giving up the lease if a reactor hangs, the node is cut off, or no handover completes |

mod admission;
mod handover;
mod lifecycle;
mod locality;
mod moves;
mod resignation;
mod stalls;
mod task;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Placement;
use ashlar_control::service::{ControlHandle, OwnershipChanges};
use ashlar_env::join::join;
use ashlar_env::timeout::within;
use ashlar_env::{Instant, Spawn};
use ashlar_state::{Event, GroupId, Name, State};
use ashlar_volume::LeasePublisher;
use futures_lite::future::or;

use super::groups::moves::Moves;
use super::groups::task::{Host, Task};
use super::slices;
use super::storage::NodeStorage;
use super::volumes::Volumes;
use crate::data::Reactors;
use crate::ownership::lane_keys;
use crate::platform::Platform;
use crate::settings::Planted;

/// How long a committed change waits for its groups, so that its submitter can use them at once.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a startup waits for the lease, once the node's incarnation has had its time to begin.
const LEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a shutdown waits for the final checkpoints, which need a quorum.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves the groups that the control state gives this node. Lives on the control reactor.
pub(crate) struct Groups<P: Platform> {
    host: Rc<Host<P>>,
    tasks: Rc<RefCell<BTreeMap<GroupId, Rc<Task>>>>,
    moves: Rc<Moves<P>>,
    /// False until the pool is open.
    is_started: Cell<bool>,
    /// Set when stalled groups cannot be handed over, until the next decision on a resignation.
    are_handovers_blocked: Cell<bool>,
    /// True if the latest poll has found a group that is stuck, or that is not open yet.
    has_stalled_io: Cell<bool>,
    planted: Planted,
}

impl<P: Platform> Groups<P> {
    pub fn new(
        env: P::Env,
        control: ControlHandle,
        reactors: Reactors,
        storage: Rc<NodeStorage<P>>,
        volumes: Rc<Volumes<P>>,
        planted: Planted,
    ) -> Rc<Self> {
        let host = Rc::new(Host::new(env, control, reactors, storage, volumes));
        let (tasks, is_started, are_handovers_blocked, has_stalled_io) = Default::default();
        let moves = Moves::new(Rc::clone(&host));
        Rc::new(Self { host, tasks, moves, is_started, are_handovers_blocked, has_stalled_io, planted })
    }

    /// Starts to follow the lease and the control state. The devices must be open.
    pub fn start(self: &Rc<Self>, placement: Placement, routes: ashlar_peer::Routes) {
        self.is_started.set(true);
        self.host.env.spawn(Rc::clone(self).follow_lease());
        self.host.env.spawn(Rc::clone(self).follow_assignments());
        if !self.planted.never_hand_over() {
            self.host.env.spawn(Rc::clone(self).watch_stalls());
            self.host.env.spawn(Rc::clone(self).watch_fitness(routes));
        }
        if placement.follow_hosts {
            self.host.env.spawn(Rc::clone(self).follow_hosts(placement.follow_after));
        }
    }

    /// Waits for the first attempt to open each group that no other node could serve.
    pub async fn await_first_attempts(&self) {
        let state = self.host.control.state();
        let groups: Vec<_> =
            state.log_groups().filter(|(_, it)| !it.can_fail_over()).map(|(_, it)| it.id).collect();
        if !groups.is_empty() {
            // Without a lease, the attempts end at once.
            within(&self.host.env, LEASE_TIMEOUT, self.host.has_lease()).await;
            let tasks: Vec<_> = groups.into_iter().filter_map(|id| self.wake(id)).collect();
            join(tasks.iter().map(|task| task.pass())).await;
        }
    }

    /// Closes all groups for good, with a checkpoint if that takes at most 3 s and the lease lasts.
    pub async fn stop(&self) {
        self.host.stop();
        let closed = async { _ = self.wake_and_wait(self.all_groups(), STOP_TIMEOUT).await };
        // Without a lease, the groups close at once and attempt no checkpoint.
        if self.host.has_valid_lease() { or(closed, self.lease_lapsed()).await } else { closed.await }
    }

    /// Waits until a group with an attached volume may have another owner than at the previous return, or has
    /// gone offline or come back.
    pub async fn paths_changed(&self) {
        self.host.paths_changed().await;
    }

    /// Applies committed `events`, which led to `state`. Waits at most 5 s for the groups that they concern.
    pub async fn apply(&self, state: &State, events: &[Event]) {
        let of_name = |name: &Name| state.catalog().groups().get(name).map(|group| group.id);
        let mut groups = BTreeSet::new();
        for event in events {
            match event {
                Event::VolumeCreated { volume } | Event::VolumeResized { volume, .. } => {
                    groups.extend(
                        state.catalog().volumes().get(volume).and_then(|volume| of_name(&volume.group())),
                    );
                }
                Event::VolumeDeleted { group_id, .. } => drop(groups.insert(*group_id)),
                Event::SnapshotRestored { group, .. } => groups.extend(of_name(group)),
                // A deleted group is closed before its tombstone is handled. No change waits for a takeover.
                Event::GroupsReassigned { groups: reassigned } => {
                    groups.extend(reassigned.iter().filter(|id| state.catalog().group_by_id(**id).is_none()));
                }
                Event::DeviceAdded { .. }
                | Event::DeviceClosed { .. }
                | Event::DeviceFailed { .. }
                | Event::DeviceLost { .. }
                | Event::DeviceRemoved { .. }
                | Event::DeviceReopened { .. } => self.devices_changed(),
                _ => {}
            }
        }
        self.wake_and_wait(groups, APPLY_TIMEOUT).await;
    }

    /// Catches up after events were skipped.
    pub async fn resync(&self) {
        self.devices_changed();
        self.wake_and_wait(self.all_groups(), APPLY_TIMEOUT).await;
    }

    /// Retries the groups that are closed, and has the others check their replicas.
    fn devices_changed(&self) {
        for task in self.tasks.borrow().values() {
            task.notify_replicas_changed();
        }
        self.host.storage.retry_rebuild();
    }

    /// Copies each renewal to the data reactors. Each incarnation has its own publisher.
    async fn follow_lease(self: Rc<Self>) {
        let mut leases = self.host.control.ownership().follow_lease();
        let mut publisher = None::<(u64, LeasePublisher)>;
        loop {
            let known = leases.next().await;
            let incarnation = known.map(|lease| lease.incarnation);
            if incarnation != publisher.as_ref().map(|(number, _)| *number) {
                publisher = incarnation.map(|number| (number, LeasePublisher::default()));
                self.host.set_lease(publisher.as_ref().map(|(number, it)| (*number, it.lease())));
                self.wake_all();
            }
            if let Some((lease, (_, publisher))) = known.zip(publisher.as_ref()) {
                publisher.publish(if self.planted.skip_lease_check() {
                    Instant::FAR_FUTURE
                } else {
                    lease.expires
                });
            }
        }
    }

    async fn follow_assignments(self: Rc<Self>) {
        loop {
            let changes = self.host.control.ownership().next_changes();
            let OwnershipChanges { all, groups } = or(changes, self.forward_clean_ups()).await;
            let state = self.host.control.state();
            let mut affects_paths = all && state.membership().nodes().len() > 1;
            let mut lanes = BTreeSet::new();
            slices::for_each(groups, |id| {
                self.wake(id);
                let Some((_, group)) = state.catalog().group_by_id(id) else { return };
                affects_paths = affects_paths || is_attached(&state, id);
                if group.is_stored_on(state.local_node()) {
                    self.host.storage.count_replicas(group);
                    lanes.extend(lane_keys(group));
                }
            })
            .await;
            self.host.storage.retry_rebuild_of(&lanes);
            if all {
                slices::for_each(self.all_groups(), |id| drop(self.wake(id))).await;
                self.refresh_draining(&state);
                self.host.storage.retry_rebuild();
            }
            if affects_paths {
                self.host.change_paths();
            }
        }
    }

    /// Passes each request for a clean-up to the task of its group. Never completes, and may be dropped.
    async fn forward_clean_ups<T>(&self) -> T {
        loop {
            let id = self.host.storage.lanes().next_outdated().await;
            // A group without a task is cleaned up when it is opened.
            self.tasks.borrow().get(&id).inspect(|task| task.request_clean_up());
        }
    }

    /// Has the groups with leaving stores look for those that have returned, which count as redundancy
    /// again.
    fn refresh_draining(&self, state: &State) {
        let moving = state.log_groups().filter(|(_, group)| group.is_moving());
        moving.filter_map(|(_, group)| self.wake(group.id)).for_each(|task| task.notify_replicas_changed());
    }

    /// Returns the groups that have a task or need one.
    fn all_groups(&self) -> BTreeSet<GroupId> {
        let state = self.host.control.state();
        state.log_groups().map(|(_, group)| group.id).chain(self.tasks.borrow().keys().copied()).collect()
    }

    fn wake_all(&self) {
        for id in self.all_groups() {
            self.wake(id);
        }
    }

    /// Has the task of a group compare it with the control state. Returns `None` if the group needs no task.
    fn wake(&self, id: GroupId) -> Option<Rc<Task>> {
        let existing = self.tasks.borrow().get(&id).cloned();
        let task =
            existing.or_else(|| (self.is_started.get() && self.host.owns(id)).then(|| self.spawn(id)))?;
        task.wake();
        Some(task)
    }

    fn spawn(&self, id: GroupId) -> Rc<Task> {
        let task = Rc::new(Task::new(id));
        self.tasks.borrow_mut().insert(id, Rc::clone(&task));
        let host = Rc::clone(&self.host);
        let tasks = Rc::clone(&self.tasks);
        let running = Rc::clone(&task);
        self.host.env.spawn(async move {
            running.run(&host).await;
            tasks.borrow_mut().remove(&id);
        });
        task
    }

    /// Wakes the tasks of `groups`, and waits until each has made one pass. Returns false after `timeout`.
    async fn wake_and_wait(&self, groups: impl IntoIterator<Item = GroupId>, timeout: Duration) -> bool {
        let tasks: Vec<_> = groups.into_iter().filter_map(|id| self.wake(id)).collect();
        tasks.is_empty()
            || within(&self.host.env, timeout, join(tasks.iter().map(|task| task.pass()))).await.is_some()
    }
}

/// Returns true if a target exports a volume of the group.
pub(crate) fn is_attached(state: &State, id: GroupId) -> bool {
    let mut volumes =
        state.catalog().group_by_id(id).into_iter().flat_map(|(name, _)| state.catalog().volumes_of(name));
    volumes.any(|volume| !state.exports().attachments(volume.id).is_empty())
}
