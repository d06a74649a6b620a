//! The engine on a reactor: its groups and volumes, and the devices where these are. The functions here run there, inside
//! [`ashlar_runtime::ReactorHandle::call`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_config::{Bytes, Space};
use ashlar_control::api::ScrubView;
use ashlar_control::service::{Diff, DiffQuery, LogVolume, Progress};
use ashlar_engine::chunks::{Chunks, StoreError};
use ashlar_engine::ids::{BLOCK_BYTES, LaneKey, SnapshotNumber};
use ashlar_engine::lane::{self, LaneConfig, LaneError, ReplicationStatus, SnapshotReport};
use ashlar_engine::lane_set::{LaneSet, UnwrittenLane};
use ashlar_engine::log::Inventory;
use ashlar_engine::remote::{PoolServer, RemotePool, StoreMessage};
use ashlar_engine::store::{ChunkStore, FormatOptions, OpenError, OpenOptions as StoreOptions};
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Disk, Instant, Spawn};
use ashlar_runtime::{Device, OpenDevice, ReactorEnv};
use ashlar_state::{self as state, ApiErrorKind, Compression, Reason};
use uuid::Uuid;

use super::inspect::{check_not_member, not_formatted};
use super::keep::KeptDecisions;
use super::scrub::Scrubs;
use super::seats::Seats;
use super::space::Gauge;
use super::watch::watch;
use crate::node::disk::{LogDisk, NodeDisk};
use crate::node::metrics::EngineCounts;
use crate::node::reactor::{Backing, NodeMesh, VolumeSpec};
use crate::node::reservations::Control;

/// Slots that a group takes at least: of its log, ahead of it, for its maps and for its checkpoints.
const GROUP_SLOTS: u64 = 4;

/// Most groups that a device is made for: each takes 48 bytes of memory there.
const GROUPS_MAX: u64 = 128 << 10;

const MIB: u64 = 1 << 20;

/// How often what scrubbing did and what space is taken is told to others.
const COUNT_EVERY: Duration = Duration::from_secs(5);

/// How long a device that was missing, or may be one that was being added, may take for an answer before it is taken for silent.
const RETURN_MAX: Duration = Duration::from_secs(5);

/// What the engine calls it.
pub(super) fn engine_compression(policy: Compression) -> lane::Compression {
    match policy {
        Compression::None => lane::Compression::None,
        Compression::Lz4 => lane::Compression::Lz4,
        Compression::Zstd => lane::Compression::Zstd,
    }
}

/// The engine's part on a reactor.
pub(super) struct Home {
    env: ReactorEnv,
    pub groups: LaneSet<ReactorEnv, Device>,
    /// All reactors.
    pub seats: Arc<Seats>,
    /// The control plane, once it runs.
    pub control: Control,
    way: Way,
    /// Drains, rebuilds and checks under way, by operation.
    pub drains: RefCell<BTreeMap<u64, Progress>>,
    /// Checks under way, and the last that ended.
    pub checks: super::check::Checks,
    /// Copies are being made.
    pub rebuilding: Cell<bool>,
    /// Copies are not made before, unless there are other devices than so many.
    pub rebuild_from: Cell<Instant>,
    pub rebuilt_on: Cell<usize>,
    /// The space that is left on all devices.
    pub gauge: Gauge,
    /// Warnings about the storage below the devices.
    pub backing: super::backing::BackingMonitor,
    /// What snapshots alone hold.
    pub alone: super::alone::Alone,
    /// What volumes share, as far as that was found out.
    pub shares: super::report::Shares,
    /// The volumes that are served here, or parts of volumes.
    served: RefCell<BTreeMap<VolumeId, Served>>,
}

/// A volume of the engine that is served.
struct Served {
    group: LaneKey,
    volume: VolumeId,
    block_bytes: u32,
    disk: Weak<RefCell<LogDisk>>,
}

/// How the devices are reached.
enum Way {
    /// They are here, and other reactors ask for them.
    Here(PoolServer<ReactorEnv, Device>),
    /// They are on another reactor.
    There(RemotePool),
}

/// What the engine is like.
#[derive(Clone)]
pub(super) struct SetUp {
    pub seats: Arc<Seats>,
    pub config: LaneConfig,
    pub space: Space,
    /// Where it is told what scrubbing and repairs do and what space is taken.
    pub counts: Arc<EngineCounts>,
    pub control: Control,
    /// See [`ashlar_engine::log::Coordinator::inventory`].
    pub inventory: Arc<Mutex<Inventory>>,
}

thread_local! {
    static HOME: RefCell<Option<Rc<Home>>> = const { RefCell::new(None) };
}

/// The engine on this reactor.
pub(super) fn home() -> Rc<Home> {
    HOME.with_borrow(|home| home.clone().expect("the engine was set up when the node started"))
}

/// Takes in what another reactor has sent for the engine.
pub(crate) fn take_in(from: ReactorId, message: StoreMessage) {
    match &home().way {
        Way::Here(server) => server.handle_message(from, message),
        Way::There(pool) => pool.handle_message(message),
    }
}

/// Sets the engine up on this reactor; once.
pub(super) fn set_up(env: &ReactorEnv, mesh: &NodeMesh, engine: SetUp) {
    let SetUp { seats, config, space, counts, control, inventory } = engine;
    let at = seats.pool().id();
    let (groups, way) = if mesh.local_id() == at {
        let groups = LaneSet::new(env.clone(), Uuid::nil(), config);
        let server = PoolServer::start(env, mesh, groups.pool().clone());
        (groups, Way::Here(server))
    } else {
        let pool = RemotePool::new(env, mesh, at);
        (LaneSet::remote(env.clone(), pool.clone(), config), Way::There(pool))
    };
    let coordinator = KeptDecisions::new(env.clone(), Control::clone(&control), inventory);
    groups.set_coordinator(Rc::new(coordinator));
    let home = Rc::new(Home {
        env: env.clone(),
        groups,
        seats,
        control: Control::clone(&control),
        way,
        drains: RefCell::default(),
        checks: super::check::Checks::default(),
        rebuilding: Cell::new(false),
        rebuild_from: Cell::new(env.now()),
        rebuilt_on: Cell::new(0),
        gauge: Gauge::new(space.warn_below_percent),
        backing: super::backing::BackingMonitor::new(space.warn_below_percent),
        alone: super::alone::Alone::default(),
        shares: super::report::Shares::default(),
        served: RefCell::default(),
    });
    HOME.set(Some(Rc::clone(&home)));
    if home.has_devices() {
        env.spawn(count(env.clone(), Arc::clone(&home.seats), counts));
        env.spawn(watch(env.clone(), home, control));
    }
}

/// What the engine tells of its work now and then.
struct Tally {
    scrubbed: (u64, u64),
    scrubs: Scrubs,
    repaired: u64,
    unrepaired: u64,
}

impl Home {
    fn tally(&self) -> Tally {
        let copies = self.groups.replication();
        let sum = |count: fn(&ReplicationStatus) -> u64| copies.values().map(count).sum::<u64>();
        Tally {
            scrubbed: self.groups.scrub_totals(),
            scrubs: self.scrubs(),
            repaired: sum(|copies| copies.repaired),
            unrepaired: sum(|copies| copies.unrepaired),
        }
    }
}

/// Tells other threads now and then what scrubbing has done, for as long as the reactor runs.
async fn count(env: ReactorEnv, seats: Arc<Seats>, counts: Arc<EngineCounts>) {
    let (mut scrubbed, mut repaired, mut unrepaired) = (Sum::default(), Sum::default(), Sum::default());
    let mut any = false;
    loop {
        env.sleep_until(env.now().plus(COUNT_EVERY)).await;
        // What the last ones have left is counted once more.
        let before = std::mem::replace(&mut any, !seats.is_empty());
        if !any && !before {
            continue;
        }
        let Ok(tallies) = seats.run_on_all(|home| async move { home.tally() }).await else { continue };
        let sum = |count: fn(&Tally) -> u64| tallies.iter().map(count).sum::<u64>();
        scrubbed.add(sum(|tally| tally.scrubbed.0));
        repaired.add(sum(|tally| tally.repaired));
        unrepaired.add(sum(|tally| tally.unrepaired));
        let mut scrubs = Scrubs::new();
        tallies.iter().for_each(|tally| super::scrub::add(&mut scrubs, tally.scrubs.clone()));
        *counts.scrub.lock().expect("no panic while held") =
            scrubs.into_values().reduce(ScrubView::with_group);
        counts.bytes.store(scrubbed.all, Ordering::Relaxed);
        counts.damaged.store(sum(|tally| tally.scrubbed.1), Ordering::Relaxed);
        counts.repaired.store(repaired.all, Ordering::Relaxed);
        counts.unrepaired.store(unrepaired.all, Ordering::Relaxed);
    }
}

/// A sum over groups, which keeps what those that are gone have brought.
#[derive(Default)]
struct Sum {
    before: u64,
    all: u64,
}

impl Sum {
    fn add(&mut self, now: u64) {
        self.all += now.saturating_sub(self.before);
        self.before = now;
    }
}

/// What a lane's error means for whoever asked.
pub(super) fn reason(error: &LaneError) -> Reason {
    if *error == LaneError::Store(StoreError::NoDevice) {
        return Reason::new(ApiErrorKind::Conflict, "there are fewer usable devices than replicas")
            .hint("check `ashlar device list`, or add a device with `ashlar device add PATH`");
    }
    if let LaneError::ReservationRefused { what, bytes, bytes_max } = error {
        let (bytes, most) = (Bytes::new(*bytes).rounded(), Bytes::new(*bytes_max).rounded());
        let message = format!(
            "{bytes} must be reserved {what}, but only {most} is available outside the compaction \
             reserve"
        );
        return Reason::new(ApiErrorKind::NoSpace, message)
            .hint("delete or unmap data, or add a device with `ashlar device add PATH`");
    }
    let kind = match error {
        LaneError::NoVolume | LaneError::NoSnapshot => ApiErrorKind::NotFound,
        LaneError::InUse(_) => ApiErrorKind::InUse,
        LaneError::Exists => ApiErrorKind::Exists,
        LaneError::Full => ApiErrorKind::NoSpace,
        LaneError::OutOfRange => ApiErrorKind::Invalid,
        _ => ApiErrorKind::Failed,
    };
    Reason::new(kind, error.to_string())
}

/// The same for a volume of the group's `lanes` that has `before` bytes and was to be larger: with the size that it can have.
fn reason_of_size(error: &LaneError, lanes: usize, before: u64) -> Reason {
    let reason = reason(error);
    match error {
        // Of several lanes each knows its own share only.
        LaneError::ReservationRefused { bytes_max, .. } if lanes == 1 && *bytes_max >= MIB => {
            // Exact, so that it can be asked for as it stands.
            let largest = Bytes::new((before + bytes_max) / MIB * MIB);
            let others = reason.hint.clone();
            reason.hint(format!("request a size of at most {largest}; or {others}"))
        }
        _ => reason,
    }
}

fn failed(error: impl std::fmt::Display) -> Reason {
    Reason::new(ApiErrorKind::Failed, error.to_string())
}

impl Home {
    /// Writes an empty store on a new device and takes it into the pool, where it gets nothing yet: until the control state
    /// has it, a restart would not find what is on it. `known`: the devices that it has, of which none is lost by this. `node`: whose
    /// device it will be; a node that stands alone is a cluster of its own.
    pub async fn format(
        &self,
        device: OpenDevice,
        id: Uuid,
        force: bool,
        node: Uuid,
        known: &state::Map<Uuid, state::Device>,
    ) -> Result<(), Reason> {
        let device = device.attach(&self.env).map_err(failed)?;
        if force {
            match self.read_device_id(device.clone()).await {
                Ok(found) => check_not_member(known, found)?,
                Err(error @ OpenError::Unresponsive) => return Err(failed(error)),
                Err(_) => {}
            }
        }
        let like = FormatOptions::new(id, node);
        let groups = device.info().size_bytes / (GROUP_SLOTS * u64::from(like.slot_bytes));
        let options = FormatOptions {
            overwrite: force || self.was_being_added(&device, node, known).await,
            // One granule for all, so that any device can join the pool later.
            align_bytes_min: 4096,
            // A small device must not lower the node's limit on lanes.
            fence_entries: (groups.min(GROUPS_MAX) as u32).max(self.fences_max() as u32),
            ..like
        };
        let store = ChunkStore::format(self.env.clone(), device, options).await;
        let store = store.map_err(|error| not_formatted(&error, known))?;
        self.groups.add(store).await.map_err(failed)?;
        self.groups.pool().close(id).map_err(failed)
    }

    /// Whether `node` ended between the formatting of a device and its being kept: it has nothing then. One that another node has
    /// formatted may be in use there.
    async fn was_being_added(
        &self,
        device: &Device,
        node: Uuid,
        known: &state::Map<Uuid, state::Device>,
    ) -> bool {
        let options = StoreOptions {
            cluster: Some(node),
            response_timeout: Some(RETURN_MAX),
            ..StoreOptions::default()
        };
        let store = ChunkStore::open_with(self.env.clone(), device.clone(), options).await;
        store.is_ok_and(|store| !known.contains_key(&store.device()) && store.list(None).is_empty())
    }

    /// Takes a device that is known into the pool; one that `failed` before is read only.
    pub async fn open(&self, device: OpenDevice, id: Uuid, failed: bool) -> Result<(), String> {
        let device = device.attach(&self.env).map_err(|error| error.to_string())?;
        let store = ChunkStore::open(self.env.clone(), device).await.map_err(|error| error.to_string())?;
        self.take_in(store, id, failed).await
    }

    async fn take_in(
        &self,
        store: ChunkStore<ReactorEnv, Device>,
        id: Uuid,
        failed: bool,
    ) -> Result<(), String> {
        if store.device() != id {
            return Err(format!(
                "a different disk is now at its path (device {}, not {id}). Nothing was changed; `ashlar \
                 device add PATH` brings each disk back online with its data",
                store.device()
            ));
        }
        self.groups.add(store).await.map_err(|error| error.to_string())?;
        if failed {
            self.groups.pool().close(id).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Takes a device that is known and was missing into the pool. `open`: the groups that are in use, on any reactor.
    pub async fn reopen(
        &self,
        device: OpenDevice,
        id: Uuid,
        failed: bool,
        open: &BTreeSet<LaneKey>,
    ) -> Result<(), String> {
        let device = device.attach(&self.env).map_err(|error| error.to_string())?;
        // It is tried again if it does not answer, and others wait to be served meanwhile.
        let options = StoreOptions { response_timeout: Some(RETURN_MAX), ..StoreOptions::default() };
        let store = ChunkStore::open_with(self.env.clone(), device, options).await;
        let store = store.map_err(|error| error.to_string())?;
        // Another device is refused below, and must not be changed.
        if store.device() == id {
            if self.knows_newer_history(&store, open) {
                return Err("it holds newer data than the open groups, probably because the control state \
                     was restored from a backup"
                    .into());
            }
            let deleted = self.groups.pool().delete_obsolete(&store, open).await;
            deleted.map_err(|error| format!("its obsolete segments cannot be deleted: {error}"))?;
        }
        self.take_in(store, id, failed).await
    }

    /// Has devices that failed before take data until `needed` do. Which.
    pub fn use_failed(&self, failed: &[Uuid], needed: usize) -> Vec<Uuid> {
        let pool = self.groups.pool();
        let is_wanted = |device: &&Uuid| pool.writable_devices() < needed && pool.reopen(**device).is_ok();
        failed.iter().filter(is_wanted).copied().collect()
    }

    /// The groups with something on a device that takes no writes.
    pub fn groups_on_failed_devices(&self) -> BTreeSet<LaneKey> {
        let pool = self.groups.pool();
        let failed = pool.stores().into_iter().filter(|store| store.failure().is_some());
        failed.flat_map(|store| pool.lanes_on(store.device())).collect()
    }

    /// Waits for a while.
    pub async fn rest(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    /// Has a device take data again. False where it has failed since it was opened.
    pub fn use_again(&self, device: Uuid) -> bool {
        let _ = self.groups.pool().reopen(device);
        self.groups.pool().accepts_chunks(device)
    }

    /// Reads a device that another reactor has, as well. Where that cannot be, it is asked for what is read.
    pub fn lend(&self, id: Uuid, device: OpenDevice) {
        let Some(near) = self.groups.read_handles() else { return };
        match device.attach_read_only(&self.env) {
            Ok(disk) => near.insert(id, disk),
            Err(error) => {
                tracing::debug!(
                    device = %id,
                    "cannot share a read handle; only the device's own reactor will read it: {error}"
                )
            }
        }
    }

    /// Leaves a device alone that another reactor has.
    pub fn take_back(&self, id: Uuid) {
        if let Some(near) = self.groups.read_handles() {
            near.remove(id);
        }
    }

    /// Takes a device out that holds nothing any more, and makes it unknown to who opens it next.
    pub async fn close(&self, device: Uuid) {
        // What is on it is not needed any more, or is lost with it.
        if let Err(error) = self.groups.pool().remove(device, true) {
            tracing::warn!(%device, "cannot close device: {error}");
        }
    }

    pub(super) fn env(&self) -> &ReactorEnv {
        &self.env
    }

    /// Whether this reactor has the devices.
    pub fn has_devices(&self) -> bool {
        matches!(self.way, Way::Here(_))
    }

    pub async fn create_volume(&self, new: &LogVolume) -> Result<(), Reason> {
        let compression = engine_compression(new.policy.compression);
        let (group, id) = (LaneKey(new.group.0), VolumeId(new.volume.0));
        let copies = usize::from(new.policy.replicas);
        if new.is_lazy {
            let volumes = BTreeMap::from([(id, new.size_bytes)]);
            self.groups.declare_unwritten(group, UnwrittenLane { replicas: copies, compression, volumes });
            return Ok(());
        }
        if !new.is_first && !self.groups.is_open(group) {
            return Err(Reason::new(ApiErrorKind::Unavailable, "its group is offline; no data was changed")
                .hint("reconnect the missing device; see `ashlar status` for details"));
        }
        let made = if new.thick {
            self.groups.create_thick_volume(group, copies, id, new.size_bytes, compression).await
        } else {
            self.groups.create_replicated_volume(group, copies, id, new.size_bytes, compression).await
        };
        made.map_err(|error| reason_of_size(&error, self.lanes_beside(group), 0))
    }

    /// How many lanes the volume group of this one has.
    fn lanes_beside(&self, group: LaneKey) -> usize {
        self.seats.lane(group).stripes.parts()
    }

    /// Makes a volume larger, if it is smaller than this. Its size before, in bytes, if it was.
    pub async fn grow_volume(
        &self,
        group: LaneKey,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<Option<u64>, Reason> {
        if let Some(before) = self.groups.resize_unwritten(group, id, |before| before.max(size_bytes)).await {
            return Ok((before < size_bytes).then_some(before));
        }
        let lane = self.groups.lane(group).ok_or_else(|| reason(&LaneError::NoVolume))?;
        let number = lane.number_of(id).ok_or_else(|| reason(&LaneError::NoVolume))?;
        let report = lane.report();
        let found = report.volumes.iter().find(|it| it.number == number);
        let before = found.map(|it| it.size_bytes).filter(|before| *before < size_bytes);
        if let Some(before) = before {
            let grown = lane.resize_volume(number, size_bytes).await;
            grown.map_err(|error| reason_of_size(&error, self.lanes_beside(group), before))?;
        }
        Ok(before)
    }

    pub async fn resize_volume(
        &self,
        group: LaneKey,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<(), LaneError> {
        if self.groups.resize_unwritten(group, id, |_| size_bytes).await.is_some() {
            return Ok(());
        }
        let lane = self.groups.lane(group).ok_or(LaneError::NoVolume)?;
        lane.resize_volume(lane.number_of(id).ok_or(LaneError::NoVolume)?, size_bytes).await
    }

    /// A volume for whoever serves it, of the size that the control plane knows. One that has another is not served unless it
    /// `may_change`.
    pub async fn sized_disk(&self, spec: &VolumeSpec, may_change: bool) -> Result<NodeDisk, String> {
        let Backing::Log(group, volume) = spec.backing else {
            return Err("it is not log-structured".into());
        };
        let block_bytes = spec.block_size.bytes();
        let slot = self
            .log_disk(group, volume, block_bytes)
            .ok_or("its group is offline; no data was changed. See the node's log for the cause")?;
        let slot = Rc::new(RefCell::new(slot));
        let disk = NodeDisk::Log(Rc::clone(&slot));
        let (has_bytes, wanted_bytes) = (disk.info().size_bytes, spec.size_bytes);
        if has_bytes != wanted_bytes {
            if !may_change {
                return Err(format!(
                    "its size is {has_bytes} bytes on the devices, but {wanted_bytes} bytes in the outdated \
                     control state"
                ));
            }
            disk.resize(wanted_bytes).await.map_err(|error| error.to_string())?;
        }
        let served = Served { group, volume, block_bytes, disk: Rc::downgrade(&slot) };
        self.served.borrow_mut().insert(spec.id, served);
        Ok(disk)
    }

    fn log_disk(&self, group: LaneKey, volume: VolumeId, block_bytes: u32) -> Option<LogDisk> {
        let unwritten = self.groups.unwritten_disk(group, volume, block_bytes).map(LogDisk::Unwritten);
        unwritten.or_else(|| self.groups.disk(group, volume, block_bytes).map(LogDisk::Lane))
    }

    /// Serves the volumes of groups that were closed and are open again from what these are now.
    pub fn renew_disks(&self) {
        self.served.borrow_mut().retain(|_, served| {
            let Some(disk) = served.disk.upgrade() else { return false };
            if let Some(now) = self.log_disk(served.group, served.volume, served.block_bytes) {
                *disk.borrow_mut() = now;
            }
            true
        });
    }

    /// Deletes volumes and snapshots of a group other than these.
    pub async fn drop_unknown(
        &self,
        group: LaneKey,
        volumes: &BTreeSet<VolumeId>,
        snapshots: &BTreeSet<u64>,
    ) -> Result<(), LaneError> {
        let Some(lane) = self.groups.lane(group) else { return Ok(()) };
        let report = lane.report();
        for volume in report.volumes.iter().filter(|volume| !volumes.contains(&volume.id)) {
            self.groups.delete_volume(group, volume.id).await?;
        }
        let unknown = |snapshot: &&SnapshotReport| {
            !snapshot.deleted && !snapshots.contains(&u64::from(snapshot.number))
        };
        for snapshot in report.snapshots.iter().filter(unknown) {
            lane.delete_snapshot(snapshot.number).await?;
        }
        Ok(())
    }

    pub async fn set_compression(&self, group: LaneKey, policy: Compression) -> Result<(), LaneError> {
        let wanted = engine_compression(policy);
        self.groups.compress_unwritten(group, wanted).await;
        match self.groups.lane(group) {
            Some(lane) if lane.report().compression != wanted => lane.set_compression(wanted).await,
            _ => Ok(()),
        }
    }

    pub async fn snapshot(&self, group: LaneKey) -> Result<u64, Reason> {
        let lane = self.groups.lane(group).ok_or_else(|| reason(&LaneError::NoVolume))?;
        lane.snapshot().await.map(u64::from).map_err(|error| reason(&error))
    }

    pub async fn delete_snapshot(&self, group: LaneKey, snapshot: u64) -> Result<(), LaneError> {
        match self.groups.lane(group) {
            Some(lane) => match lane.delete_snapshot(number(snapshot)).await {
                Err(LaneError::NoSnapshot) => Ok(()),
                result => result,
            },
            None => Ok(()),
        }
    }

    pub async fn settle(&self, group: LaneKey, snapshot: u64) -> Result<(), Reason> {
        let lane = self.groups.lane(group).ok_or_else(|| reason(&LaneError::NoSnapshot))?;
        lane.persist_snapshot(number(snapshot)).await.map_err(|error| reason(&error))
    }

    pub async fn prepare_restore(&self, group: LaneKey, snapshot: u64) -> Result<(), Reason> {
        let lane = self.groups.lane(group).ok_or_else(|| reason(&LaneError::NoSnapshot))?;
        lane.prepare_restore(number(snapshot)).await.map_err(|error| reason(&error))
    }

    pub async fn restore(&self, group: LaneKey, snapshot: u64) -> Result<(), Reason> {
        let lane = self.groups.lane(group).ok_or_else(|| reason(&LaneError::NoSnapshot))?;
        lane.restore(number(snapshot)).await.map_err(|error| reason(&error))
    }

    pub async fn clone_volume(
        &self,
        group: LaneKey,
        snapshot: u64,
        from: VolumeId,
        to: VolumeId,
    ) -> Result<(), Reason> {
        let cloned = self.groups.clone_volume(group, number(snapshot), from, to).await;
        cloned.map_err(|error| reason(&error))
    }

    pub async fn diff(&self, query: DiffQuery) -> Result<Diff, Reason> {
        let lane = self.groups.lane(LaneKey(query.group.0)).ok_or_else(|| reason(&LaneError::NoVolume))?;
        let volume = lane.number_of(VolumeId(query.volume.0)).ok_or_else(|| reason(&LaneError::NoVolume))?;
        let start = query.offset_bytes / BLOCK_BYTES as u64;
        let (from, to) = (number(query.from), query.to.map(number));
        let diff = lane.diff(volume, from, to, start, query.extents_max).await;
        let (ranges, next) = diff.map_err(|error| reason(&error))?;
        Ok(super::report::page_of(&ranges, next, &query))
    }
}

/// Numbers of snapshots are the engine's own, which have 32 bits.
fn number(snapshot: u64) -> SnapshotNumber {
    u32::try_from(snapshot).map_or(SnapshotNumber::MAX, SnapshotNumber)
}
