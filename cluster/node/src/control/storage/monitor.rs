//! The device monitor: records failures, removals and growth of devices in the control state, and triggers
//! the reopening of groups.
//!
//! On an idle node it wakes the device reactor once per poll, and the other reactors only if a group is
//! replicated or space is scarce.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_api::Phase;
use ashlar_control::service::ControlHandle;
use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::store::pool::Capacity;
use ashlar_env::Clock;
use ashlar_iscsi::scsi::space::Space;
use ashlar_state::{Action, DeviceState, KeyId, State};
use uuid::Uuid;

use super::dispatch::{Dispatcher, call};
use super::error::is_commit_failure;
use super::free_space::{FreeSpace, ReplicaCounts};
use super::operations::Rebuilder;
use crate::control::disks::{Backoff, POLL_INTERVAL};
use crate::data::engine::DevicePool;
use crate::data::{Reactor, Stopped};
use crate::ownership;
use crate::ownership::lane_keys;
use crate::platform::Platform;

/// The number of polls after which a node of a cluster reads from each of its devices.
const POLLS_PER_PROBE: u64 = 10;

/// The status of a device in the pool.
struct DeviceStatus {
    size_bytes: u64,
    failure: Option<String>,
    is_gone: bool,
    accepts_chunks: bool,
}

/// The status of the pool.
struct PoolStatus {
    devices: BTreeMap<Uuid, DeviceStatus>,
    writable_devices: usize,
    /// Changes when a device grows or the storage below it has space again.
    space_generation: u64,
    capacity: Capacity,
}

impl PoolStatus {
    fn read<P: Platform>(pool: &DevicePool<P>, counts: &ReplicaCounts) -> Self {
        let (stores, pool) = (pool.stores(), pool.chunks());
        let devices = stores.iter().map(|store| {
            let status = DeviceStatus {
                size_bytes: store.size_bytes(),
                failure: store.failure(),
                is_gone: store.is_gone(),
                accepts_chunks: pool.accepts_chunks(store.device()),
            };
            (store.device(), status)
        });
        let generations =
            stores.iter().map(|store| u64::from(store.info().slots) + store.backing().recoveries);
        Self {
            devices: devices.collect(),
            writable_devices: pool.writable_devices(),
            space_generation: generations.sum(),
            capacity: counts.tightest_capacity(pool, &BTreeMap::new()),
        }
    }

    fn accepts_chunks(&self, device: Uuid) -> bool {
        self.devices.get(&device).is_some_and(|status| status.accepts_chunks)
    }
}

/// The control state, and the status of the pool as read after it. In this order, a failure that an operator
/// clears between the two reads is not mistaken for a new one.
struct Observation {
    state: Arc<State>,
    replica_counts: ReplicaCounts,
    pool: PoolStatus,
}

/// The conditions whose change may allow an unavailable group to reopen.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ReopenConditions {
    writable_devices: usize,
    /// Abandoning a missing device releases the groups that waited for it.
    missing_devices: BTreeSet<Uuid>,
    space_generation: u64,
    /// The generation of the node's master keys, and the keys that encrypted groups may need.
    master_keys: (u64, Vec<KeyId>),
}

/// Polls the pool on behalf of the control plane.
pub(super) struct DeviceMonitor<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher<P>>,
    control: ControlHandle,
    free_space: Rc<FreeSpace<P>>,
    rebuilder: Rc<Rebuilder<P>>,
    /// The free space that the targets last received.
    published_space: Option<Space>,
    /// The conditions under which groups were last reopened, as far as possible.
    reopened_under: ReopenConditions,
    reopen_backoff: Backoff<ReopenConditions>,
    /// Lanes that failed because the control state was unwritable, until they are open again.
    commit_failures: BTreeSet<LaneKey>,
    /// The number of writable devices and the space generation at the last poll.
    rebuilt_under: (usize, u64),
}

impl<P: Platform> DeviceMonitor<P> {
    pub fn new(
        env: P::Env,
        dispatcher: Rc<Dispatcher<P>>,
        control: ControlHandle,
        free_space: Rc<FreeSpace<P>>,
        rebuilder: Rc<Rebuilder<P>>,
    ) -> Self {
        Self {
            env,
            dispatcher,
            control,
            free_space,
            rebuilder,
            published_space: None,
            reopened_under: ReopenConditions::default(),
            reopen_backoff: Backoff::default(),
            commit_failures: BTreeSet::new(),
            rebuilt_under: (0, 0),
        }
    }

    /// Polls until the data reactors stop.
    pub async fn run(mut self) {
        for polls in 1_u64.. {
            self.env.sleep_until(self.env.now().plus(POLL_INTERVAL)).await;
            // Other nodes can take over the data of a lost device, but only once it is known to be lost. Until
            // then, the planner also counts an empty one as free space.
            if polls.is_multiple_of(POLLS_PER_PROBE) && self.control.state().nodes().len() > 1 {
                let _ = self.dispatcher.on_pool(async |pool| pool.start_probes()).await;
            }
            if self.poll().await.is_err() {
                return;
            }
        }
    }

    async fn poll(&mut self) -> Result<(), Stopped> {
        let mut seen = self.observe().await?;
        self.publish_space(&seen).await?;
        if seen.pool.devices.is_empty() && ownership::devices(&seen.state).next().is_none() {
            return Ok(());
        }
        // An action may wait behind others for a long time, so each step after one needs a new observation.
        for step in [grown_devices, failed_devices, lost_devices, recovered_devices] {
            let actions = step(&seen);
            if !actions.is_empty() {
                self.record(actions).await;
                seen = self.observe().await?;
            }
        }
        let space = (seen.pool.writable_devices, seen.pool.space_generation);
        if std::mem::replace(&mut self.rebuilt_under, space) != space {
            self.rebuilder.reset_delays(|_| true);
        }
        self.reopen_groups(&seen).await
    }

    /// Reads the control state and the pool, and starts the probes whose results the next poll sees.
    async fn observe(&self) -> Result<Observation, Stopped> {
        let state = self.control.state();
        let replica_counts = ReplicaCounts::of(&state);
        let counts = replica_counts.clone();
        let pool = self.dispatcher.on_pool(async move |pool| {
            pool.start_refresh();
            pool.chunks().sweep_shadowed();
            PoolStatus::read(pool, &counts)
        });
        Ok(Observation { pool: pool.await?, state, replica_counts })
    }

    async fn publish_space(&mut self, seen: &Observation) -> Result<(), Stopped> {
        self.free_space.update(seen.replica_counts.clone(), seen.pool.capacity).await?;
        let space = self.free_space.for_hosts();
        if self.published_space.replace(space) != Some(space) {
            // The targets of all reactors share this value.
            let publish = async move |reactor: &Reactor<P>| reactor.set_space(space);
            call(self.dispatcher.reactors(), self.dispatcher.device_reactor(), publish).await?;
        }
        Ok(())
    }

    /// Submits `actions`. The next poll repeats those that fail.
    async fn record(&self, actions: Vec<Action>) {
        for action in actions {
            let Err(error) = self.control.submit(action.clone()).await else { continue };
            let cause = error.cause;
            match action {
                Action::FailDevice { device, .. } => {
                    tracing::warn!(%device, "cannot record a device failure: {cause}");
                }
                Action::LoseDevice { device } => {
                    tracing::warn!(%device, "cannot record the removal of a device, will retry: {cause}");
                }
                Action::ReopenDevice { device, .. } => {
                    tracing::warn!(%device, "cannot record that a device has recovered: {cause}");
                }
                // The control plane logs the outcome.
                _ => {}
            }
        }
    }

    /// Has the control plane reopen the groups that are closed or reject writes, if that may succeed now.
    async fn reopen_groups(&mut self, seen: &Observation) -> Result<(), Stopped> {
        let missing = ownership::devices(&seen.state)
            .filter(|device| device.is_open() && !seen.pool.devices.contains_key(&device.id));
        let conditions = ReopenConditions {
            writable_devices: seen.pool.writable_devices,
            missing_devices: missing.map(|device| device.id).collect(),
            space_generation: seen.pool.space_generation,
            master_keys: (self.control.keys().generation(), seen.state.master_keys().used()),
        };
        self.update_commit_failures(&seen.state).await?;
        if conditions == self.reopened_under && self.commit_failures.is_empty() {
            self.reopen_backoff = Backoff::default();
            return Ok(());
        }
        if self.control.phase() != Phase::Ready
            || !self.reopen_backoff.is_due(conditions.clone(), self.env.now())
        {
            return Ok(());
        }
        // Reopening a device that is in use has no effect other than reopening the groups.
        let state = self.control.state();
        let writable = ownership::devices(&state)
            .find(|device| device.state == DeviceState::Active && seen.pool.accepts_chunks(device.id));
        if let Some(device) = writable.map(|device| device.id)
            && self.has_group_to_reopen(&state).await?
            && let Err(error) =
                self.control.submit(Action::ReopenDevice { device, clear_failure: false }).await
        {
            tracing::warn!("cannot bring groups back online, will retry: {}", error.cause);
            return Ok(());
        }
        self.reopened_under = conditions;
        Ok(())
    }

    async fn update_commit_failures(&mut self, state: &State) -> Result<(), Stopped> {
        let replicated = ownership::log_groups(state).filter(|(_, group)| group.policy.replicas > 1);
        let replicated: BTreeSet<_> = replicated.flat_map(|(_, group)| lane_keys(group)).collect();
        self.commit_failures.retain(|key| replicated.contains(key));
        if replicated.is_empty() {
            return Ok(());
        }
        let lanes = self.dispatcher.on_all(async |engine| {
            let failure = |key| Some((key, engine.lanes().lane(key)?.failure()));
            engine.lanes().open_lanes().into_iter().filter_map(failure).collect::<Vec<_>>()
        });
        for (key, failure) in lanes.await?.into_iter().flatten() {
            if failure.as_ref().is_some_and(is_commit_failure) {
                self.commit_failures.insert(key);
            } else {
                self.commit_failures.remove(&key);
            }
        }
        Ok(())
    }

    /// Returns true if a group has a lane that is closed or has failed, other than with its device.
    async fn has_group_to_reopen(&self, state: &State) -> Result<bool, Stopped> {
        let healthy = self.dispatcher.on_all(async |engine| {
            let mut open = engine.lanes().open_lanes();
            open.retain(|key| engine.lanes().lane(*key).is_none_or(|lane| lane.failure().is_none()));
            open
        });
        let healthy: BTreeSet<_> = healthy.await?.into_iter().flatten().collect();
        // Reopening does not help a lane on a failed device, unless the control state caused its failure.
        let on_failed = self.dispatcher.on_pool(async |pool| pool.lanes_on_failed_devices()).await?;
        let is_left_as_is = |key: &LaneKey| {
            healthy.contains(key) || (on_failed.contains(key) && !self.commit_failures.contains(key))
        };
        Ok(ownership::log_groups(state)
            .flat_map(|(_, group)| lane_keys(group))
            .any(|key| !is_left_as_is(&key)))
    }
}

/// Returns the actions that record the new size of devices.
fn grown_devices(seen: &Observation) -> Vec<Action> {
    let grown = ownership::devices(&seen.state).filter_map(|device| {
        let size_bytes = seen.pool.devices.get(&device.id)?.size_bytes;
        (size_bytes > device.size_bytes).then_some(Action::GrowDevice { device: device.id, size_bytes })
    });
    grown.collect()
}

/// Returns the actions that record new failures of devices that are still present.
fn failed_devices(seen: &Observation) -> Vec<Action> {
    let failed =
        ownership::devices(&seen.state).filter(|device| device.failure.is_none()).filter_map(|device| {
            let status = seen.pool.devices.get(&device.id).filter(|status| !status.is_gone)?;
            Some(Action::FailDevice { device: device.id, cause: status.failure.clone()? })
        });
    failed.collect()
}

/// Returns the actions that release hot-removed devices.
fn lost_devices(seen: &Observation) -> Vec<Action> {
    let gone = seen.pool.devices.iter().filter(|(_, status)| status.is_gone);
    gone.map(|(device, _)| Action::LoseDevice { device: *device }).collect()
}

/// Returns the actions that clear the failure of devices that take writes again.
fn recovered_devices(seen: &Observation) -> Vec<Action> {
    let recovered = ownership::devices(&seen.state)
        .filter(|device| device.state == DeviceState::Failed && seen.pool.accepts_chunks(device.id));
    recovered.map(|device| Action::ReopenDevice { device: device.id, clear_failure: true }).collect()
}
