//! A running node: the reactors with their volumes and targets, and how the control plane reaches them.
//!
//! The control thread holds no part of the data path. It keeps the book of open volumes, and asks reactors to open,
//! resize and close them and to follow the configuration.

mod admit;
mod budget;
mod busy;
mod capacity;
mod devices;
mod disk;
mod image;
mod images;
mod listen;
mod live;
mod locate;
mod message;
mod metrics;
mod monitor;
mod paths;
mod placement;
mod probe;
mod qos;
mod reactor;
mod refusals;
mod reservations;
mod returning;
mod space_metrics;
mod storage;
mod view;
mod volume_metrics;
mod watchdog;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use ashlar_config::{Config, Cores, Device, Iscsi, Nvmeof, Reactors, Spin};
use ashlar_control::api::Phase;
use ashlar_control::service::{BoxFuture, ControlHandle, Live, Node, Storage, Unanswered};
use ashlar_env::stripes::{STRIPE_BYTES, Stripes};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::VolumeInfo;
use ashlar_iscsi::view::Portal;
use ashlar_nvmeof::controller_manager::ManagerConfig;
use ashlar_nvmeof::view::Port;
use ashlar_runtime::{
    OpenDevice, OpenError, ReactorHandle, Resources, Runtime, RuntimeConfig, Topology, spawn_blocking,
};
use ashlar_state::{Action, ApiError, ApiErrorKind, Backing as Stored, Event, Reason, State, Volume};
use ashlar_volume::SharedReservations;
use ashlar_volume::qos::Limits;
use ashlar_volume::striped::info_of;

use budget::Budget;
use busy::surely;
use images::Images;

pub(crate) use listen::{CannotListen, UnassignedAddress};
use message::NodeMessage;
pub(crate) use metrics::{EngineCounts, NodeMetrics, ReactorStats};
pub(crate) use monitor::Monitor;
pub(crate) use paths::pending_mount;
use qos::WaitsByName;
use reactor::{Backing, Common, MANAGER_REACTOR, Place, TargetLimits, VolumeSpec, here};
use reservations::{Control, restore};
use storage::NodeStorage;
use watchdog::Watchdog;

/// How long a node that stops waits for what its hosts have in flight.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(8);

/// How long a node that starts waits for disks that are in use. The kernel gives up those of a process that was killed
/// only when its last I/O has ended, which may be after the process is gone.
const PREDECESSOR_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a disk may take to be opened when a node starts, beside that.
const OPENING_TIME_MAX: Duration = Duration::from_secs(30);

/// A node of this process.
pub(crate) struct RunningNode {
    runtime: Mutex<Option<Runtime<NodeMessage>>>,
    reactors: Vec<ReactorHandle<NodeMessage>>,
    stats: Vec<ReactorStats>,
    budget: Budget,
    watchdog: Watchdog<NodeMessage>,
    book: Mutex<Book>,
    control: Control,
    images: Arc<Images>,
    storage: NodeStorage,
    phase: AtomicU8,
    started: Instant,
    nvmeof: Nvmeof,
    iscsi: Iscsi,
    open_to_all: bool,
    metrics: OnceLock<NodeMetrics>,
    waits: WaitsByName,
}

/// A volume that is served.
#[derive(Clone)]
struct OpenVolume {
    /// As hosts see it.
    info: VolumeInfo,
    /// Its parts, in their order; one in one piece is its only part.
    parts: Arc<[Place]>,
}

impl OpenVolume {
    /// What the parts of volume `id` are together.
    fn of(id: VolumeId, parts: Vec<Place>) -> Self {
        let infos: Vec<_> = parts.iter().map(|(_, part)| *part).collect();
        let stripe_blocks = STRIPE_BYTES >> infos[0].block_size.shift();
        Self { info: info_of(id, stripe_blocks, &infos), parts: parts.into() }
    }
}

/// What the control thread knows of the volumes.
#[derive(Default)]
struct Book {
    open: BTreeMap<VolumeId, OpenVolume>,
    faults: BTreeMap<VolumeId, String>,
    ports: Vec<Port>,
    portals: Vec<Portal>,
    /// Configured devices and addresses that are not in use yet, one sentence each.
    pending: Vec<String>,
    next_home: u16,
    /// The image of a volume that is being made.
    prepared: Option<(VolumeId, OpenDevice)>,
    /// The limits that reactors follow.
    limits: Arc<Limits>,
}

impl RunningNode {
    /// Starts the reactors of `config`, beside the devices of `state` and `config`. `open_to_all`: targets let every host in,
    /// as long as this node runs: it is not kept, since the next may be reached from elsewhere.
    ///
    /// # Errors
    /// The node does not fit `resources`, or a reactor cannot be started.
    pub fn start(
        config: &Config,
        resources: &Resources,
        state: &State,
        open_to_all: bool,
        first_session: u64,
    ) -> Result<Arc<Self>, Reason> {
        let failed = |why: String| Reason::new(ApiErrorKind::Failed, why);
        let usable: Vec<u32> = ashlar_runtime::usable_cores().into_iter().map(|core| core as u32).collect();
        let known = state.devices().values().filter(|device| device.is_open());
        let disks =
            known.map(|device| Path::new(&device.path)).chain(config.devices.iter().map(Device::path));
        let topology = Topology::read(disks);
        let mut cores = placement::place(&config.reactors, &usable, &topology).map_err(failed)?;
        let is_new = |device: &&Device| state.device_at(&device.path().to_string_lossy()).is_none();
        let disks = state.disks().count() + config.devices.iter().filter(is_new).count();
        let budget = Budget::fit(config, resources, cores.len(), disks)?;
        if budget.reactors < cores.len() {
            let fewer = Reactors { cores: Cores::Count(budget.reactors as u32), ..config.reactors.clone() };
            cores = placement::place(&fewer, &usable, &topology).map_err(failed)?;
        }
        for sentence in &budget.reduced {
            tracing::warn!("reduced to fit resource limits: {sentence}");
        }
        let per_reactor = budget.buffer_bytes / cores.len() as u64;
        let runtime = Runtime::start(RuntimeConfig {
            cores: cores.iter().map(|&core| core as usize).collect(),
            spin: match config.reactors.spin {
                Spin::For(time) => ashlar_runtime::Spin::Adaptive(time),
                Spin::Always => ashlar_runtime::Spin::Always,
            },
            buffer_bytes: usize::try_from(per_reactor).unwrap_or(usize::MAX),
            ring_workers_max: budget.ring_workers_max,
            socket_buffer_bytes: budget.socket_buffer_bytes,
            ..RuntimeConfig::default()
        });
        let runtime = runtime.map_err(|error| failed(error.to_string()))?;
        let reactors = runtime.reactors().to_vec();
        let common = Common::default();
        let control = Control::clone(&common.control);
        let stats = reactors.iter().map(|handle| set_up(handle, &budget.targets, first_session, &common));
        let stats = stats.collect::<Result<_, String>>().map_err(failed)?;
        let storage = NodeStorage::new(reactors.clone(), Arc::clone(&control), config, budget.lane_config());
        let images = Arc::new(Images::default());
        let watched = (Arc::clone(&images), Control::clone(&control));
        let watch = move |env, _| async move { images::watch(&env, watched.0, watched.1) };
        let devices_at = usize::from(storage.devices_at().0);
        reactors[devices_at].call(watch).wait().map_err(|error| failed(error.to_string()))?;
        Ok(Arc::new(Self {
            runtime: Mutex::new(Some(runtime)),
            watchdog: Watchdog::new(&reactors),
            reactors,
            stats,
            budget,
            book: Mutex::default(),
            control,
            images,
            storage,
            phase: AtomicU8::new(Phase::Starting as u8),
            started: Instant::now(),
            nvmeof: config.nvmeof.clone(),
            iscsi: config.iscsi.clone(),
            open_to_all,
            metrics: OnceLock::new(),
            waits: WaitsByName::default(),
        }))
    }

    /// Opens the devices and volumes of `state`; one that cannot be opened is a fault, and the others are served. `drop_newer`: what
    /// devices have beyond the state is deleted, though that was restored from a backup. `refused`: the devices and
    /// volumes whose paths must not be opened, each with the reason.
    pub fn open_all(&self, state: &State, refused: &BTreeMap<uuid::Uuid, String>, drop_newer: bool) {
        for (device, why) in refused.iter().filter(|(id, _)| state.devices().contains_key(id)) {
            tracing::error!(path = state.devices()[device].path, "cannot open device: {why}");
            self.storage.skip_device(*device, why.clone());
        }
        self.storage.start(state, self.started + PREDECESSOR_TIME_MAX, drop_newer);
        for volume in state.volumes().values() {
            let opened = match refused.get(&volume.id.0).filter(|_| volume.failure.is_none()) {
                Some(why) => Err(self.skip_image(volume, why)),
                None => futures_lite::future::block_on(self.open(state, volume)),
            };
            if let Err(why) = opened {
                tracing::error!(volume = %volume.name, "cannot open volume: {why}");
            }
        }
    }

    /// The control plane is there.
    pub fn connect_control(&self, control: ControlHandle) {
        assert!(self.control.set(control).is_ok(), "there is one control plane");
    }

    /// What scrubbing has done.
    pub fn scrub_counts(&self) -> Arc<EngineCounts> {
        self.storage.scrub_counts()
    }

    /// What waited for limits.
    pub fn waits(&self) -> WaitsByName {
        Arc::clone(&self.waits)
    }

    /// Where the metrics come from.
    pub fn set_metrics(&self, metrics: NodeMetrics) {
        assert!(self.metrics.set(metrics).is_ok(), "there is one registry");
    }

    /// Returns how many connections the API may serve at once.
    pub fn api_connections(&self) -> usize {
        self.budget.api_connections
    }

    /// The counters of each reactor.
    pub fn stats(&self) -> &[ReactorStats] {
        &self.stats
    }

    pub fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Release);
    }

    /// Closes all connections once what they have in flight is done, and makes the volumes durable.
    pub fn drain(&self) {
        self.set_phase(Phase::Draining);
        let end = Instant::now() + DRAIN_TIME_MAX;
        self.on_all(|| here().drain());
        while self.connections() > 0 && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(10));
        }
        for handle in &self.reactors {
            let _ = handle.call(|_, _| async { here().flush().await }).wait();
        }
        self.storage.stop();
    }

    /// Stops the reactors.
    pub fn stop(&self) {
        drop(self.runtime.lock().expect("no panic while held").take());
    }

    fn connections(&self) -> usize {
        let count = |handle: &ReactorHandle<NodeMessage>| {
            handle.call(|_, _| async { here().connections() }).wait().unwrap_or(0)
        };
        self.reactors.iter().map(count).sum()
    }

    fn on_all(&self, act: impl Fn() + Clone + Send + 'static) {
        for handle in &self.reactors {
            let act = act.clone();
            let _ = handle.call(move |_, _| async move { act() }).wait();
        }
    }

    /// Opens `volume` of `state`, and makes it known to all reactors.
    async fn open(&self, state: &State, volume: &Volume) -> Result<(), String> {
        let id = VolumeId(volume.id.0);
        let opened = if volume.backing.is_log() {
            self.storage.open_volume(volume, &state.groups()[&volume.group()]).await
        } else if let Err(why) = self.check_capacity_to_open(state, volume) {
            Err(why)
        } else {
            self.open_as_is(volume).await
        };
        match opened {
            Ok(parts) => {
                let open = OpenVolume::of(id, parts);
                self.know(&open).await;
                let mut book = self.book.lock().expect("no panic while held");
                book.faults.remove(&id);
                book.open.insert(id, open);
                Ok(())
            }
            Err(why) => {
                self.storage.roads().forget(id.0);
                self.book.lock().expect("no panic while held").faults.insert(id, why.clone());
                Err(why)
            }
        }
    }

    /// Opens a volume that needs no engine.
    async fn open_as_is(&self, volume: &Volume) -> Result<Vec<Place>, String> {
        let opened = self.open_backing(volume).await;
        if opened.is_err() && matches!(volume.backing, Stored::Image { .. }) {
            self.images.miss(VolumeId(volume.id.0), volume.failure.is_some());
        }
        opened
    }

    async fn open_backing(&self, volume: &Volume) -> Result<Vec<Place>, String> {
        let backing = match &volume.backing {
            Stored::Image { path } => self.image_of(volume, path).await?,
            Stored::Memory => Backing::Memory,
            Stored::Null => Backing::Null,
            Stored::Log { .. } => return Err("it is not a pass-through volume".into()),
        };
        if let Backing::Device(device) = &backing {
            self.storage.roads().note(volume.id.0, device);
            self.images.note(VolumeId(volume.id.0), device);
        }
        let home = self.home_of(&backing);
        let spec = spec_of(volume, backing)?;
        let control = Arc::clone(&self.control);
        let open = move |_, _| async move { here().open(spec, control) };
        let opened = self.reactors[usize::from(home.0)].call(open).await;
        Ok(vec![(home, opened.unwrap_or_else(|error| Err(error.to_string()))?)])
    }

    /// Makes a volume known to the reactors that have not opened it themselves.
    async fn know(&self, open: &OpenVolume) {
        for handle in &self.reactors {
            let (info, parts) = (open.info, Arc::clone(&open.parts));
            if matches!(parts[..], [(home, _)] if home == handle.id()) {
                continue;
            }
            let know = move || async move {
                match parts[..] {
                    [(home, info)] => here().know(home, info),
                    _ => here().know_parts(info, &parts),
                }
            };
            let _ = surely(handle, know).await;
        }
    }

    async fn close(&self, id: VolumeId) {
        let open = self.book.lock().expect("no panic while held").open.get(&id).cloned();
        let parts = open.iter().flat_map(|open| open.parts.iter()).map(|(_, part)| part.id);
        // What hosts reach goes first.
        let all: Vec<_> = std::iter::once(id).chain(parts).collect();
        for handle in &self.reactors {
            let all = all.clone();
            let close = move || async move { all.into_iter().for_each(|id| here().close(id)) };
            let _ = surely(handle, close).await;
        }
        self.storage.roads().forget(id.0);
        self.images.forget(id);
        let mut book = self.book.lock().expect("no panic while held");
        book.open.remove(&id);
        book.faults.remove(&id);
    }

    /// Makes room for `volume` to be larger. Hosts see it once the state says so.
    async fn grow(&self, state: &State, volume: &Volume, size_bytes: u64) -> Result<(), Reason> {
        if volume.backing.is_log() {
            let group = state.groups()[&volume.group()].id;
            return self.storage.grow_volume(group, volume.id, size_bytes).await;
        }
        let failed = |why| Reason::new(ApiErrorKind::Failed, why);
        let id = VolumeId(volume.id.0);
        let open = self.book.lock().expect("no panic while held").open.get(&id).cloned();
        let open = open.ok_or_else(|| failed("the volume is offline".into()))?;
        for &(home, part) in open.parts.iter() {
            let grow = move |_, _| async move { here().grow_disk(part.id, size_bytes).await };
            let grown = self.reactors[usize::from(home.0)].call(grow).await;
            grown.map_err(|error| failed(error.to_string()))?.map_err(failed)?;
        }
        Ok(())
    }

    /// How large a volume is to hosts, in bytes, if it is served.
    fn served_bytes(&self, id: VolumeId) -> Option<u64> {
        let book = self.book.lock().expect("no panic while held");
        book.open.get(&id).map(|open| open.info.blocks << open.info.block_size.shift())
    }

    async fn resize(&self, id: VolumeId, size_bytes: u64) -> Result<(), String> {
        let open = self.book.lock().expect("no panic while held").open.get(&id).cloned();
        let open = open.ok_or("the volume is offline")?;
        let stripes = Stripes::of_bytes(open.parts.len());
        let mut parts = Vec::with_capacity(open.parts.len());
        for (at, &(home, part)) in open.parts.iter().enumerate() {
            let size_bytes = stripes.len_in_part(at, size_bytes);
            let resize = move |_, _| async move { here().resize(part.id, size_bytes).await };
            let resized = self.reactors[usize::from(home.0)].call(resize).await;
            parts.push((home, resized.map_err(|error| error.to_string())??));
        }
        let open = OpenVolume::of(id, parts);
        self.know(&open).await;
        self.book.lock().expect("no panic while held").open.insert(id, open);
        Ok(())
    }

    /// Makes all reactors follow `state`.
    async fn follow(&self, state: &State) {
        let mut away = self.storage.away();
        away.extend(self.images.away(state));
        let (nvmeof, iscsi) = {
            let book = self.book.lock().expect("no panic while held");
            let volumes = book.open.iter().map(|(&id, open)| (id, open.info)).collect();
            let open = self.open_to_all;
            let nvmeof =
                view::nvmeof::targets(state, &volumes, &away, open, &book.ports, &self.nvmeof.referrals);
            (Arc::new(nvmeof), Arc::new(view::iscsi::targets(state, &volumes, &away, open, &book.portals)))
        };
        // The controller manager goes last: what it tells hosts of is served everywhere by then.
        self.follow_limits(state).await;
        for handle in self.reactors.iter().rev() {
            let (nvmeof, iscsi) = (Arc::clone(&nvmeof), Arc::clone(&iscsi));
            // Hosts that may not reach a volume any more would go on there.
            let _ = surely(handle, move || async move { here().set_targets(&nvmeof, &iscsi) }).await;
        }
    }

    /// Makes all reactors follow the limits of `state`, with what waits already.
    async fn follow_limits(&self, state: &State) {
        let Ok(now) = surely(&self.reactors[0], || async { here().now() }).await else { return };
        let before = Arc::clone(&self.book.lock().expect("no panic while held").limits);
        let (limits, waits) = qos::limits(state, &before, now);
        *self.waits.lock().expect("no panic while held") = waits;
        if qos::same(&before, &limits) {
            return;
        }
        let limits = Arc::new(limits);
        self.book.lock().expect("no panic while held").limits = Arc::clone(&limits);
        for handle in &self.reactors {
            let limits = Arc::clone(&limits);
            let _ = surely(handle, move || async move { here().set_limits(limits) }).await;
        }
    }
}

/// Makes a call that a disk may keep waiting for minutes, and lets the control plane go on meanwhile: hosts' reservations, and what logs
/// must know, are kept by the same thread.
async fn run_blocking<T: Send + 'static>(call: impl Fn() -> T + Clone + Send + 'static) -> T {
    match spawn_blocking(call.clone()).await {
        Ok(done) => done,
        Err(_) => call(),
    }
}

/// Opens a disk, and tries again until `deadline` while it is in use.
fn once_free<T>(deadline: Instant, open: impl Fn() -> Result<T, OpenError>) -> Result<T, OpenError> {
    loop {
        match open() {
            Err(OpenError::InUse { .. }) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(5));
            }
            opened => return opened,
        }
    }
}

/// The same for a node that starts: it goes on without a disk that does not answer, which is closed when it does.
fn once_free_in_time<T: Send + 'static>(
    deadline: Instant,
    open: impl Fn() -> Result<T, OpenError> + Clone + Send + 'static,
) -> Result<T, String> {
    let time = deadline.saturating_duration_since(Instant::now()) + OPENING_TIME_MAX;
    let again = open.clone();
    let opened = match spawn_blocking(move || once_free(deadline, open)).wait_timeout(time) {
        Some(Ok(opened)) => opened,
        // There was no thread to be had.
        Some(Err(_)) => once_free(deadline, again),
        None => {
            return Err(format!(
                "the disk does not respond: opening it timed out after {} s",
                time.as_secs()
            ));
        }
    };
    opened.map_err(|error| error.to_string())
}

fn kind_of(error: &OpenError) -> ApiErrorKind {
    match error {
        OpenError::NotFound { .. } => ApiErrorKind::NotFound,
        OpenError::InUse { .. } => ApiErrorKind::InUse,
        OpenError::NotADisk { .. } | OpenError::TooSmall { .. } | OpenError::BlockTooLarge { .. } => {
            ApiErrorKind::Invalid
        }
        _ => ApiErrorKind::Failed,
    }
}

fn set_up(
    handle: &ReactorHandle<NodeMessage>,
    limits: &TargetLimits,
    first_session: u64,
    common: &Common,
) -> Result<ReactorStats, String> {
    let (limits, common) = (limits.clone(), common.clone());
    let manager = (handle.id() == MANAGER_REACTOR).then(|| ManagerConfig {
        limits: limits.nvmeof.clone(),
        cntlid_min: 1,
        cntlid_max: 0xFFEF,
        model: "Ashlar".into(),
        firmware: env!("CARGO_PKG_VERSION").into(),
        first_session,
    });
    let set_up =
        move |env, mesh| async move { reactor::set_up(&env, &mesh, &limits, manager, first_session, common) };
    handle.call(set_up).wait().map_err(|error| error.to_string())
}

fn limits(config: &Config) -> TargetLimits {
    let (nvmeof, iscsi) = (&config.nvmeof.limits, &config.iscsi.limits);
    TargetLimits {
        nvmeof: ashlar_nvmeof::limits::Limits {
            max_transfer_bytes: u32::try_from(nvmeof.max_transfer.get()).unwrap_or(u32::MAX),
            io_queue_entries_max: nvmeof.queue_depth,
            io_queues_max: nvmeof.io_queues,
            controllers_max: nvmeof.max_controllers,
            connections_max: nvmeof.max_connections,
            connections_per_host_max: nvmeof.max_connections_per_host,
            unauthenticated_per_address_max: nvmeof.max_handshakes_per_address,
            handshake_timeout: nvmeof.handshake_timeout,
        },
        iscsi: ashlar_iscsi::limits::Limits {
            connections_max: iscsi.max_connections,
            unauthenticated_per_address_max: iscsi.max_logins_per_address,
            sessions_max: iscsi.max_sessions.into(),
            sessions_per_initiator_max: iscsi.max_sessions_per_host.into(),
            queue_depth: iscsi.queue_depth,
            login_timeout: iscsi.login_timeout,
            ..ashlar_iscsi::limits::Limits::default()
        },
    }
}

/// What a reactor needs to serve `volume` from `backing`.
fn spec_of(volume: &Volume, backing: Backing) -> Result<VolumeSpec, String> {
    Ok(VolumeSpec {
        id: VolumeId(volume.id.0),
        backing,
        block_size: BlockSize::new(volume.block_size_bytes).unwrap_or(BlockSize::B4096),
        size_bytes: volume.size_bytes,
        read_only: volume.read_only,
        reservations: SharedReservations::of_parts(
            VolumeId(volume.id.0),
            restore(volume.reservation.as_ref())?,
        ),
    })
}

impl Node for RunningNode {
    fn prepare<'a>(
        &'a self,
        state: &'a Arc<State>,
        action: &'a mut Action,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            self.check_capacity(state, action).map_err(|reason| reason.into_error(action.describe()))?;
            if let Action::ResizeVolume { volume, size_bytes, .. } = &*action
                && let Some(found) = state.volume(volume)
                && *size_bytes > found.size_bytes
            {
                let grown = self.grow(state, found, *size_bytes).await;
                return grown.map_err(|reason| reason.into_error(action.describe()));
            }
            match action {
                Action::LoseVolume { volume, failure } => {
                    let id = VolumeId(volume.0);
                    // Somebody may have had it served again since it was missed.
                    if !self.images.is_there(id) {
                        *failure = self.lose_image(id).await;
                    }
                    return Ok(());
                }
                Action::ReopenVolume { volume } => {
                    let reopened = self.reopen_image(state, &state.volumes()[volume]).await;
                    return reopened.map_err(|reason| reason.into_error(action.describe()));
                }
                Action::FinishOperation { operation, failure: failure @ None } => {
                    *failure = self.storage.not_drained(state, *operation).await;
                    return Ok(());
                }
                _ => {}
            }
            let what = action.describe();
            if let Action::CreateVolume(new) = &*action {
                self.storage.check_lane_limit(state, new).await.map_err(|reason| reason.into_error(&what))?;
            }
            self.admit_disk(state, action).await.map_err(|reason| reason.into_error(what))?;
            self.prepare_image(action).await
        })
    }

    fn abandoned<'a>(&'a self, state: &'a Arc<State>, action: &'a Action) -> BoxFuture<'a, ()> {
        tracing::warn!(action = action.describe(), "change was prepared but not committed; rolling back");
        Box::pin(async move {
            self.forget_prepared();
            // What grew for it is again as large as hosts know it: a start would serve all of an image. A disk has the size that it has.
            if let Action::ResizeVolume { volume, .. } = action
                && let Some(found) = state.volume(volume)
                && !self.storage.roads().is_disk(found.id.0)
                && let Some(served) = self.served_bytes(VolumeId(found.id.0))
                && let Err(why) = self.resize(VolumeId(found.id.0), served).await
            {
                tracing::error!(
                    volume = %found.name,
                    "cannot roll back a resize; the backing store remains larger than the volume: {why}"
                );
            }
        })
    }

    fn changed<'a>(&'a self, state: &'a Arc<State>, events: &'a [Event]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut follow = false;
            let mut closing = Vec::new();
            for event in events {
                follow |= !matches!(event, Event::ReservationSaved { .. } | Event::DiskLocated { .. });
                match event {
                    Event::VolumeCreated { volume } => {
                        if let Some(volume) = state.volumes().get(volume)
                            && let Err(why) = self.open(state, volume).await
                        {
                            tracing::error!(volume = %volume.name, "cannot open volume: {why}");
                        }
                    }
                    Event::DeviceReopened { .. } => {
                        let is_closed =
                            |id| !self.book.lock().expect("no panic while held").open.contains_key(&id);
                        for volume in state.log_volumes().filter(|volume| is_closed(VolumeId(volume.id.0))) {
                            if let Err(why) = self.open(state, volume).await {
                                tracing::error!(volume = %volume.name, "cannot open volume yet: {why}");
                            }
                        }
                    }
                    Event::VolumeDeleted { volume, .. } => closing.push(VolumeId(volume.id.0)),
                    // The engine has the sizes that the snapshot holds; hosts are told of them.
                    Event::SnapshotRestored { volumes, .. } => {
                        for volume in volumes.iter().filter_map(|id| state.volumes().get(id)) {
                            let resized = self.resize(VolumeId(volume.id.0), volume.size_bytes).await;
                            if let Err(why) = resized {
                                tracing::error!(
                                    volume = %volume.name,
                                    "cannot resize a restored volume: {why}"
                                );
                            }
                        }
                    }
                    Event::VolumeResized { volume, size_bytes, .. } => {
                        if let Err(why) = self.resize(VolumeId(volume.0), *size_bytes).await {
                            tracing::error!(volume = %volume, "cannot apply the new volume size: {why}");
                        }
                    }
                    _ => {}
                }
            }
            if follow {
                self.follow(state).await;
            }
            for id in closing {
                self.close(id).await;
            }
        })
    }

    fn storage(&self) -> &dyn Storage {
        &self.storage
    }

    fn live<'a>(&'a self, state: &'a Arc<State>) -> BoxFuture<'a, Live> {
        Box::pin(self.gather(state))
    }

    fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Acquire) {
            phase if phase == Phase::Ready as u8 => Phase::Ready,
            phase if phase == Phase::Draining as u8 => Phase::Draining,
            _ => Phase::Starting,
        }
    }

    fn probe(&self, since: Instant) -> Option<Unanswered> {
        self.watchdog.probe(since)
    }

    fn metrics(&self, state: &State, live: Option<&Live>) -> String {
        self.metrics.get().map(|metrics| metrics.render(state, live)).unwrap_or_default()
    }
}
