//! The device monitor: records failures, removals and growth of devices in the control state.
//!
//! On an idle node it wakes the device reactor once per poll, and the other reactors only if space is scarce.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_control::service::ControlHandle;
use ashlar_engine::store::StoreStatus;
use ashlar_engine::store::pool::Capacity;
use ashlar_env::Clock;
use ashlar_iscsi::scsi::space::Space;
use ashlar_state::{Action, DeviceClass, DeviceState, NodeReport, State};
use uuid::Uuid;

use super::dispatch::Dispatcher;
use super::free_space::{FreeSpace, PoolUses};
use super::operations::Rebuilder;
use crate::control::disks::POLL_INTERVAL;
use crate::data::Stopped;
use crate::data::interface::{DynPool, DynReactor};
use crate::ownership;
use crate::platform::Platform;

/// The number of polls after which the node verifies the superblocks of its devices. That also reveals the removal of
/// an idle device, whose data other nodes can then take over.
const POLLS_PER_PROBE: u64 = 10;

/// The status of a device in the pool.
struct DeviceStatus {
    size_bytes: u64,
    failure: Option<String>,
    is_gone: bool,
    accepts_chunks: bool,
    restored_superblocks: u64,
}

/// The status of the pool.
struct PoolStatus {
    devices: BTreeMap<Uuid, DeviceStatus>,
    writable_devices: usize,
    /// Changes when a device grows or the storage below it has space again.
    space_generation: u64,
    capacity: (DeviceClass, Capacity),
}

impl PoolStatus {
    fn read(pool: &dyn DynPool, uses: &PoolUses) -> Self {
        let stores = pool.devices();
        let pool = pool.chunks();
        let devices = stores.iter().map(|store| {
            let StoreStatus { size_bytes, failure, is_gone, restored_superblocks, .. } = store.status();
            let status = DeviceStatus {
                size_bytes,
                failure,
                is_gone,
                accepts_chunks: pool.accepts_chunks(store.device()),
                restored_superblocks,
            };
            (store.device(), status)
        });
        let generations =
            stores.iter().map(|store| u64::from(store.info().slots) + store.status().backing.recoveries);
        Self {
            devices: devices.collect(),
            writable_devices: pool.writable_devices(DeviceClass::ANY),
            space_generation: generations.sum(),
            capacity: uses.tightest_capacity(pool, &BTreeMap::new()),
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
    uses: PoolUses,
    pool: PoolStatus,
}

/// Polls the pool on behalf of the control plane.
pub(super) struct DeviceMonitor<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    free_space: Rc<FreeSpace<P>>,
    rebuilder: Rc<Rebuilder<P>>,
    /// The free space that the targets last received.
    published_space: Option<Space>,
    /// The number of writable devices and the space generation at the last poll.
    rebuilt_under: (usize, u64),
    /// The number of superblocks that each device had rewritten at the last poll.
    restored_superblocks: BTreeMap<Uuid, u64>,
}

impl<P: Platform> DeviceMonitor<P> {
    pub fn new(
        env: P::Env,
        dispatcher: Rc<Dispatcher>,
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
            rebuilt_under: (0, 0),
            restored_superblocks: BTreeMap::new(),
        }
    }

    /// Polls until the data reactors stop.
    pub async fn run(mut self) {
        for polls in 1_u64.. {
            self.env.sleep_until(P::next_poll(self.env.now(), POLL_INTERVAL)).await;
            if polls.is_multiple_of(POLLS_PER_PROBE)
                && ownership::devices(&self.control.state()).next().is_some()
            {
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
        self.log_restored_superblocks(&seen.pool);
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
        Ok(())
    }

    fn log_restored_superblocks(&mut self, pool: &PoolStatus) {
        let counts = pool.devices.iter().map(|(device, status)| (*device, status.restored_superblocks));
        let before =
            std::mem::replace(&mut self.restored_superblocks, counts.filter(|it| it.1 > 0).collect());
        for (device, _) in
            self.restored_superblocks.iter().filter(|(id, count)| before.get(id) != Some(count))
        {
            tracing::warn!(
                %device,
                "rewrote a damaged superblock; check that no other program writes to the disk, and run `ashlar debug check`"
            );
        }
    }

    /// Reads the control state and the pool, and starts the probes whose results the next poll sees.
    async fn observe(&self) -> Result<Observation, Stopped> {
        let state = self.control.state();
        let uses = PoolUses::of(&state);
        let measured = uses.clone();
        let pool = self.dispatcher.on_pool(async move |pool| {
            pool.start_refresh();
            PoolStatus::read(pool, &measured)
        });
        Ok(Observation { pool: pool.await?, state, uses })
    }

    async fn publish_space(&mut self, seen: &Observation) -> Result<(), Stopped> {
        self.free_space.update(seen.uses.clone(), seen.pool.capacity).await?;
        let space = self.free_space.for_hosts();
        if self.published_space.replace(space) != Some(space) {
            // The targets of all reactors share this value.
            let publish = async move |reactor: &dyn DynReactor| reactor.set_space(space);
            self.dispatcher.reactors().call(self.dispatcher.device_reactor(), publish).await?;
        }
        Ok(())
    }

    /// Submits `actions`. The next poll repeats those that fail.
    async fn record(&self, actions: Vec<Action>) {
        for action in actions {
            let Err(error) = self.control.submit(action.clone()).await else { continue };
            let cause = error.cause;
            match action {
                Action::Report(NodeReport::FailDevice { device, .. }) => {
                    tracing::warn!(%device, "cannot record a device failure: {cause}");
                }
                Action::Report(NodeReport::LoseDevice { device }) => {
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
}

/// Returns the actions that record the new size of devices.
fn grown_devices(seen: &Observation) -> Vec<Action> {
    let grown = ownership::devices(&seen.state).filter_map(|device| {
        let size_bytes = seen.pool.devices.get(&device.id)?.size_bytes;
        (size_bytes > device.size_bytes)
            .then_some(Action::Report(NodeReport::GrowDevice { device: device.id, size_bytes }))
    });
    grown.collect()
}

/// Returns the actions that record new failures of devices that are still present.
fn failed_devices(seen: &Observation) -> Vec<Action> {
    let failed =
        ownership::devices(&seen.state).filter(|device| device.failure.is_none()).filter_map(|device| {
            let status = seen.pool.devices.get(&device.id).filter(|status| !status.is_gone)?;
            Some(Action::Report(NodeReport::FailDevice { device: device.id, cause: status.failure.clone()? }))
        });
    failed.collect()
}

/// Returns the actions that release hot-removed devices.
fn lost_devices(seen: &Observation) -> Vec<Action> {
    let gone = seen.pool.devices.iter().filter(|(_, status)| status.is_gone);
    gone.map(|(device, _)| Action::Report(NodeReport::LoseDevice { device: *device })).collect()
}

/// Returns the actions that clear the failure of devices that take writes again.
fn recovered_devices(seen: &Observation) -> Vec<Action> {
    let recovered = ownership::devices(&seen.state)
        .filter(|device| device.state == DeviceState::Failed && seen.pool.accepts_chunks(device.id));
    recovered.map(|device| Action::ReopenDevice { device: device.id, clear_failure: true }).collect()
}
