//! The storage engine on one data reactor. The control reactor calls it through the `dispatch` module.

mod backing;
pub(crate) mod claim;
pub(crate) mod coordinator;
pub(crate) mod drivers;
mod exclusive_space;
mod lane_calls;
pub(crate) mod lane_record;
mod layout;
mod peers;
pub(super) mod pool;
mod served;
mod shared_space;

pub(crate) mod unseen;
pub(super) mod verifier;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_chunk_service::Clients;
use ashlar_control::service::{ControlHandle, Progress};
use ashlar_engine::format::store::SLOT_HEADERS_BYTES;
use ashlar_engine::ids::{LaneKey, SnapshotNumber};
use ashlar_engine::lane::{Compression, LaneConfig, RebuildBudget};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::puller::Puller;
use ashlar_engine::remote::AnyPool;
use ashlar_engine::store::{Driver, Pool, StoreMessage};
use ashlar_env::{Mesh, ReactorId, Spawn};
use uuid::Uuid;

use super::engine::coordinator::ControlCoordinator;
use super::engine::drivers::DrivenDevices;
use super::engine::exclusive_space::ExclusiveSpace;
use super::engine::lane_calls::LaneCalls;
use super::engine::peers::ControlCluster;
use super::engine::pool::DevicePool;
use super::engine::served::ServedDisks;
use super::engine::shared_space::SharedSpace;
use super::engine::verifier::Verifier;
use super::hangs::WatchedDisk;
use super::{Peers, Reactors};
use crate::counters::StorageCounters;
pub(crate) use crate::data::engine::coordinator::{SharedInventory, is_transient};
pub use crate::data::engine::drivers::check_offline;
pub(crate) use crate::data::engine::lane_calls::LaneDirectory;
pub(crate) use crate::data::engine::lane_calls::lane_call_services;
pub(crate) use crate::data::engine::pool::FENCES_MIN;
use crate::platform::{DiskAccess, Platform};
use crate::settings::Settings;
pub(crate) use layout::{engine_class, engine_layout};

/// Minimum latency at which a replicated lane continues without a device. Rebuilding the device's
/// replicas is expensive, so the limit is well above the stalls of a busy machine.
const SLOW_DEVICE_LATENCY: Duration = Duration::from_secs(2);

/// The disk of a device, as the engine sees it.
pub(super) type DeviceDisk<P> = WatchedDisk<<P as DiskAccess>::Disk>;
pub(super) type Lanes<P> = LaneSet<<P as DiskAccess>::Env, DeviceDisk<P>>;

/// The parameters of [`Engine::new`], which are the same for all reactors.
#[derive(Clone)]
pub(crate) struct EngineSetup {
    device_reactor: ReactorId,
    config: LaneConfig,
    slot_bytes: u32,
    warn_below_percent: u8,
    control: ControlHandle,
    inventory: SharedInventory,
    directory: LaneDirectory,
    reactors: Reactors,
    budget: RebuildBudget,
}

impl EngineSetup {
    pub(crate) fn new(
        reactors: Reactors,
        device_reactor: ReactorId,
        directory: LaneDirectory,
        settings: &Settings,
        control: ControlHandle,
        inventory: SharedInventory,
        budget: RebuildBudget,
    ) -> Self {
        let mut config = settings.lanes;
        config.scrub_bytes_per_second = settings.config.scrub.rate.get();
        config.scrub_period = settings.config.scrub.period;
        config.log.latency_floor = SLOW_DEVICE_LATENCY;
        config.log.response_timeout = SLOW_DEVICE_LATENCY;
        let slot_bytes = settings.slot_bytes;
        let warn_below_percent = settings.config.space.warn_below_percent;
        Self {
            device_reactor,
            config,
            slot_bytes,
            warn_below_percent,
            control,
            inventory,
            directory,
            reactors,
            budget,
        }
    }
}

/// The lanes of one reactor and their access to the node's devices.
pub(super) struct Engine<P: Platform> {
    env: P::Env,
    lanes: Lanes<P>,
    driver: Rc<Driver<P::Env, DeviceDisk<P>>>,
    devices: DrivenDevices<P>,
    /// `None` if another reactor has the pool.
    pool: Option<DevicePool<P>>,
    counters: Arc<StorageCounters>,
    clients: Rc<Clients<P::Env>>,
    lane_calls: LaneCalls<P>,
    is_scrub_enabled: bool,
    served: ServedDisks<P>,
    progress: ProgressTable,
    verifier: Verifier<P>,
    exclusive_space: ExclusiveSpace,
    shared_space: SharedSpace,
}

impl<P: Platform> Engine<P> {
    /// Creates the engine of the calling reactor.
    pub fn new(env: &P::Env, mesh: &P::Mesh, peers: &Rc<Peers<P::Env>>, setup: EngineSetup) -> Rc<Self> {
        let EngineSetup {
            device_reactor,
            config,
            slot_bytes,
            warn_below_percent,
            control,
            inventory,
            directory,
            reactors,
            budget,
        } = setup;
        let driver = Driver::new(env, mesh, device_reactor);
        let peer_sent_bytes = peers.endpoint().map(|endpoint| endpoint.sent_bytes()).unwrap_or_default();
        let counters = Arc::new(StorageCounters {
            messages: driver.counters(),
            peer_sent_bytes,
            ..StorageCounters::default()
        });
        let pool = (mesh.local_id() == device_reactor).then(|| {
            let pool = Pool::with_driver(Rc::clone(&driver), Uuid::nil());
            let source = inventory.clone();
            pool.set_inventory_source(move || source.known());
            let server = peers::start_server(env, pool.clone(), control.clone(), config.log.planted);
            DevicePool::<P>::new(env.clone(), pool, server, warn_below_percent)
        });
        let access = match &pool {
            Some(pool) => AnyPool::Local(pool.chunks().clone()),
            None => AnyPool::remote(env, &driver),
        };
        let lanes = LaneSet::with_pool(env.clone(), access, config);
        let cluster = ControlCluster::new(control.clone(), Rc::clone(peers));
        let clients = Rc::new(Clients::new(env.clone(), slot_bytes - SLOT_HEADERS_BYTES, cluster));
        lanes.set_peer_pools(clients.clone());
        if let Some(endpoint) = peers.endpoint().cloned() {
            let puller =
                Puller { env: env.clone(), driver: Rc::clone(&driver), pools: clients.clone(), budget };
            let pulls = endpoint.clone();
            env.spawn(async move { ashlar_chunk_service::serve_pulls(&pulls, &puller).await });
            let own_env = env.clone();
            let driver = Rc::clone(&driver);
            let counters = Arc::clone(&counters);
            env.spawn(async move {
                ashlar_chunk_service::serve(&own_env, &endpoint, &driver, &counters.replica_requests).await;
            });
        }
        let lane_calls = LaneCalls::start(env, mesh.local_id(), reactors, control.clone(), directory, peers);
        lanes.set_domains(Rc::new(lane_calls.clone()));
        let progress = ProgressTable::default();
        Rc::new(Self {
            env: env.clone(),
            pool,
            devices: DrivenDevices::new(env.clone(), Rc::clone(&driver), slot_bytes, Arc::clone(&counters)),
            driver,
            counters,
            clients,
            lane_calls,
            is_scrub_enabled: config.scrub_bytes_per_second > 0,
            served: ServedDisks::new(lanes.clone()),
            verifier: Verifier::new(env.clone(), lanes.clone(), progress.clone()),
            progress,
            exclusive_space: ExclusiveSpace::default(),
            shared_space: SharedSpace::default(),
            lanes,
        })
    }

    /// Handles a message from the engine of another reactor.
    pub fn receive(&self, message: StoreMessage) {
        self.driver.handle_message(message);
    }

    pub fn counters(&self) -> Arc<StorageCounters> {
        Arc::clone(&self.counters)
    }

    /// Fails the requests to nodes whose incarnation has ended, and gives the devices their classes. Must follow every change
    /// of the control state.
    pub fn apply_state(&self, state: &ashlar_state::State) {
        if let Some(pool) = &self.pool {
            pool.follow_classes(state);
        }
        self.clients.update_liveness();
        self.lane_calls.refresh_state();
    }

    pub(crate) fn env(&self) -> &P::Env {
        &self.env
    }

    pub(crate) fn lanes(&self) -> &Lanes<P> {
        &self.lanes
    }

    /// Returns the coordinator for one opening of a group under `group_epoch`.
    pub(super) fn coordinator(&self, control: ControlHandle, group_epoch: u64) -> ControlCoordinator<P::Env> {
        ControlCoordinator::new(self.env.clone(), control, group_epoch, self.lanes.unseen_reader())
    }

    pub(crate) fn lane_calls(&self) -> &LaneCalls<P> {
        &self.lane_calls
    }

    /// Returns the devices that this reactor drives.
    pub(crate) fn devices(&self) -> &DrivenDevices<P> {
        &self.devices
    }

    /// Returns the pool, if this reactor has it.
    pub(crate) fn local_pool(&self) -> Option<&DevicePool<P>> {
        self.pool.as_ref()
    }

    /// Returns the pool.
    ///
    /// # Panics
    /// If another reactor has the pool.
    pub(crate) fn pool(&self) -> &DevicePool<P> {
        self.local_pool().expect("this reactor has the pool")
    }

    pub(crate) fn is_scrub_enabled(&self) -> bool {
        self.is_scrub_enabled
    }

    pub(crate) fn served(&self) -> &ServedDisks<P> {
        &self.served
    }

    pub(crate) fn progress(&self) -> &ProgressTable {
        &self.progress
    }

    pub(crate) fn verifier(&self) -> &Verifier<P> {
        &self.verifier
    }

    /// Returns the exclusive bytes of those `snapshots` of a lane that are known within a few seconds.
    pub(crate) async fn exclusive_bytes(
        &self,
        key: LaneKey,
        snapshots: &BTreeSet<u64>,
    ) -> BTreeMap<u64, u64> {
        let Some(lane) = self.lanes.lane(key) else { return BTreeMap::new() };
        self.exclusive_space.query(&self.env, key, lane, snapshots).await
    }

    pub(crate) fn exclusive_space(&self) -> &ExclusiveSpace {
        &self.exclusive_space
    }

    pub(crate) fn shared_space(&self) -> &SharedSpace {
        &self.shared_space
    }
}

/// One reactor's share of the progress of drains, rebuilds and checks, by operation. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct ProgressTable(Rc<RefCell<BTreeMap<u64, Progress>>>);

impl ProgressTable {
    pub fn set(&self, operation: u64, done_bytes: u64, total_bytes: u64) {
        self.0.borrow_mut().insert(operation, Progress { done_bytes, total_bytes });
    }

    /// Updates the bytes done of an existing entry, and raises its total if that was too low.
    pub fn advance(&self, operation: u64, done_bytes: u64) {
        if let Some(progress) = self.0.borrow_mut().get_mut(&operation) {
            *progress = Progress { done_bytes, total_bytes: progress.total_bytes.max(done_bytes) };
        }
    }

    pub fn remove(&self, operation: u64) {
        self.0.borrow_mut().remove(&operation);
    }

    pub fn all(&self) -> BTreeMap<u64, Progress> {
        self.0.borrow().clone()
    }
}

/// Returns the engine's erasure code for `policy`.
pub(crate) fn code_of(policy: ashlar_state::Policy) -> Option<ashlar_engine::stripe::Code> {
    policy.erasure_code.and_then(|code| ashlar_engine::stripe::Code::new(code.data(), code.parity()))
}

/// Converts a group's compression policy to the engine's type.
pub(crate) fn compression_of(policy: ashlar_state::Compression) -> Compression {
    match policy {
        ashlar_state::Compression::None => Compression::None,
        ashlar_state::Compression::Lz4 => Compression::Lz4,
        ashlar_state::Compression::Zstd => Compression::Zstd,
    }
}

/// Converts a snapshot id to the engine's 32-bit number. An id that is out of range matches no snapshot.
pub(crate) fn snapshot_number(id: u64) -> SnapshotNumber {
    u32::try_from(id).map_or(SnapshotNumber::MAX, SnapshotNumber)
}
