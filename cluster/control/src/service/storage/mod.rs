//! The interface between the control task and the storage engine.
//!
//! | Action | Before the commit | If the commit fails | After the commit |
//! |---|---|---|---|
//! | add a device | `add_device` | `close_device` | `use_device` |
//! | bring a device online | `reopen_device` | | |
//! | hot removal of a device | `lose_device` | | |
//! | drain a device | `check_drain` | | `drain_device` |
//! | end of a drain, removal of a device | | | `close_device` |
//! | rebuild replicas | | | `rebuild_replicas` |
//! | verify groups | | | `check_groups` |
//! | create a volume | `create_volume` | `delete_volume` | |
//! | delete a volume | | | `delete_volume`, after the data plane has closed it |
//! | create a snapshot | `create_snapshot` | `delete_snapshot` | |
//! | delete a snapshot | | | `delete_snapshot` |
//! | restore a snapshot | `restore_snapshot` | | |
//! | clone a volume, attach a snapshot | `clone_volume` | `delete_volume` | |
//! | change a group's policy | | | `set_policy` |
//! | any change of the revision | | | `await_recorded`, first |
//!
//! The control state is authoritative. A crash between two columns can leave the engine with extra objects,
//! but never with missing ones. At startup, the node deletes the extra objects and reapplies policies, unless
//! the state was recovered and may lack them. A restore cannot be undone, so the error of its
//! failed commit says that it took effect.

pub(super) mod devices;
pub(super) mod faults;
pub(super) mod transfer;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::devices::{DeviceFault, DeviceSurvey, DiskSurvey, LiveRedundancy};
use self::transfer::{ChangesQuery, ImportWrite, SnapshotRead};
use super::CheckedGroup;
use ashlar_api::{DeviceSpaceView, ExtentView, ScrubView, SelectedBackend, SpaceView};
use ashlar_env::Env;
use ashlar_env::timeout::within;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, DeviceClass, DiskIdentity, Event, GroupId, NewClone, NewDevice,
    NewVolume, NodeId, NodeReport, OperationKind, Origin, Policy, Reason, State, Tombstone, Volume, VolumeId,
};

/// A boxed future that stays on its reactor.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// A log-structured volume to be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogVolume {
    /// UUID.
    pub volume: VolumeId,
    /// The group, which the control state lists already.
    pub group: GroupId,
    /// Whether the group has no other volume, so that its lanes must be created.
    pub is_first: bool,
    /// Whether the group is created with the volume and takes no space until it is written.
    pub is_lazy: bool,
    /// The group's epoch.
    pub epoch: u64,
    /// The storage policy, if the group is created.
    pub policy: Policy,
    /// The class of the group.
    pub class: DeviceClass,
    /// Size in bytes, a multiple of `block_size_bytes`.
    pub size_bytes: u64,
    /// Logical block size in bytes: 512 or 4096.
    pub block_size_bytes: u32,
    /// Whether its whole size is reserved at once. Fails with [`ApiErrorKind::NoSpace`] if it does not fit.
    pub thick: bool,
    /// The base whose blocks it inherits, if it is a clone of a volume in another group.
    pub parent: Option<VolumeId>,
}

/// A clone to be created in the group of its snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogClone {
    /// The group.
    pub group: GroupId,
    /// The source.
    pub origin: Origin,
    /// UUID.
    pub volume: VolumeId,
    /// Whether it is a [base](Volume::is_base), which later snapshots must not contain.
    pub is_base: bool,
}

/// A request for one page of the difference between two versions of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffQuery {
    /// The group.
    pub group: GroupId,
    /// The volume.
    pub volume: VolumeId,
    /// The earlier snapshot, which contains the volume.
    pub from: u64,
    /// A later snapshot that contains the volume, or `None` for the live volume.
    pub to: Option<u64>,
    /// Start offset in the volume, in bytes.
    pub offset_bytes: u64,
    /// Maximum number of extents, at least 1.
    pub extents_max: usize,
}

/// One page of the difference between two versions of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diff {
    /// Extents that may differ, in order and not adjacent.
    pub extents: Vec<ExtentView>,
    /// Start offset of the next page in bytes, if there is one.
    pub next_offset_bytes: Option<u64>,
}

/// Whether a disk is a pool device, according to its superblock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskContents {
    /// The disk is absent or unreadable, or its superblocks are corrupt.
    Unknown,
    /// The disk has no superblock, or one that a host may have written.
    Other,
    /// The disk is a device of this node or of another, or a copy of one.
    Device {
        /// The id in the superblock.
        device: Uuid,
        /// The disk's path in the form that the control state records.
        path: String,
        /// How the disk is recognised.
        identity: DiskIdentity,
    },
}

/// Progress of an operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Bytes done.
    pub done_bytes: u64,
    /// Estimated total, in bytes.
    pub total_bytes: u64,
}

impl Progress {
    /// Returns the bytes that remain.
    pub fn left_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.done_bytes)
    }
}

/// The runtime state of the engine. A missing entry means unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveStorage {
    /// Space by volume.
    pub volumes: BTreeMap<VolumeId, SpaceView>,
    /// Space by group, snapshots included.
    pub groups: BTreeMap<GroupId, SpaceView>,
    /// Space by device.
    pub devices: BTreeMap<Uuid, DeviceSpaceView>,
    /// The I/O backend of each open device and image, by device or volume id.
    pub backends: BTreeMap<Uuid, SelectedBackend>,
    /// What the disk of each device last reported about itself.
    pub hardware: BTreeMap<Uuid, ashlar_api::HardwareView>,
    /// The I/O of each open device.
    pub device_io: BTreeMap<Uuid, ashlar_api::DeviceIoView>,
    /// Why a device cannot be used, by device.
    pub faults: BTreeMap<Uuid, DeviceFault>,
    /// Progress by operation.
    pub operations: BTreeMap<u64, Progress>,
    /// Bytes with too few replicas, by group.
    pub degraded: BTreeMap<GroupId, u64>,
    /// The redundancy of each group that is open and has been written.
    pub redundancy: BTreeMap<GroupId, LiveRedundancy>,
    /// Why a group cannot be read or written, by group.
    pub unavailable: BTreeMap<GroupId, faults::DataFault>,
    /// A corruption without an intact replica, by group. The group serves all its other data.
    pub unreadable: BTreeMap<GroupId, faults::DataFault>,
    /// True if a reactor did not answer, so that groups may be missing from this report.
    pub is_incomplete: bool,
    /// Scrub progress by group.
    pub scrubs: BTreeMap<GroupId, ScrubView>,
    /// Bytes of garbage that compaction can reclaim.
    pub reclaimable_bytes: u64,
    /// The space for one copy of new data, by node and class. A node lists each class in which a device accepts data, also
    /// `flash` and `any`. Not for [`Scope::Objects`].
    ///
    /// [`Scope::Objects`]: super::Scope::Objects
    pub classes: BTreeMap<NodeId, BTreeMap<DeviceClass, PoolSpace>>,
    /// The number of known corruptions that have not been repaired, by group.
    pub corruptions: BTreeMap<GroupId, u64>,
    /// The space of each node's pool, for the class and the replica count that run out of space first.
    pub pools: BTreeMap<NodeId, PoolSpace>,
    /// Bytes that have all their replicas, but one of them on a node that it must leave, by group.
    pub moving: BTreeMap<GroupId, u64>,
    /// Stripes that await conversion to the group's erasure code or to replicas, by group.
    pub outdated_stripes: BTreeMap<GroupId, u64>,
    /// Stripes that were written with shards missing for lack of space, and still lack them, by group.
    pub undersized_stripes: BTreeMap<GroupId, u64>,
    /// One copy of the live data, snapshots and maps included, in bytes, by group.
    pub live_bytes: BTreeMap<GroupId, u64>,
    /// The progress of each group whose rebuild is running or queued.
    pub rebuilds: BTreeMap<GroupId, Progress>,
    /// Bytes that rebuilds and moves have copied since startup.
    pub rebuilt_bytes: u64,
}

impl LiveStorage {
    /// Returns the free and reclaimable bytes of `class` on `node` without reserves and thick reservations, if that node has
    /// reported.
    pub fn free_bytes(&self, node: NodeId, class: DeviceClass) -> Option<u64> {
        Some(self.classes.get(&node)?.get(&class).map_or(0, |pool| pool.free_bytes))
    }
}

/// The space of one class of a node's pool that is available to hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpace {
    /// The class.
    pub class: DeviceClass,
    /// The capacity, in bytes.
    pub total_bytes: u64,
    /// Free and reclaimable bytes.
    pub free_bytes: u64,
    /// The free bytes below which space is low.
    pub threshold_bytes: u64,
    /// Whether space is low.
    pub is_low: bool,
}

impl PoolSpace {
    /// The share of every pool that background work leaves to hosts and to repairs, in percent.
    pub const HOST_RESERVE_PERCENT: u64 = 10;

    /// Returns the free bytes beyond the [host reserve](Self::HOST_RESERVE_PERCENT).
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.total_bytes / 100 * Self::HOST_RESERVE_PERCENT)
    }

    /// Returns a pool that is low on space if there is one, and otherwise the one with the smallest free share.
    pub fn tightest(pools: impl IntoIterator<Item = Self>) -> Option<Self> {
        let free_share =
            |pool: &Self| (u128::from(pool.free_bytes) << 32) / u128::from(pool.total_bytes.max(1));
        pools.into_iter().min_by_key(|pool| (!pool.is_low, free_share(pool)))
    }
}

/// Space usage of a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSpace {
    /// Bytes that deleting it frees.
    pub exclusive_bytes: u64,
    /// Bytes that volumes or other snapshots hold as well.
    pub shared_bytes: u64,
}

/// The state area of a disk.
#[derive(Debug, Clone)]
pub struct FoundCopy {
    /// Where the disk is.
    pub path: String,
    /// True if the node's configuration lists it, or if it has the identity that the state records for the device.
    /// Any other disk may once have been a host's, which can forge all of its contents.
    pub is_identified: bool,
    /// The device that it is.
    pub device: Uuid,
    /// The payloads of its [copy](crate::state_copy); none if that is unreadable.
    pub payloads: Vec<Vec<u8>>,
    /// True if later payloads were lost to damage.
    pub is_cut_short: bool,
}

/// The storage engine of a node.
///
/// Mutating methods are called one at a time by the task that performs all actions, so they must not wait
/// for another action. Methods without a result report failures through [`Storage::report`], and their work
/// is retried at startup.
pub trait Storage {
    /// Waits until a device has a [copy](crate::state_copy) of the state with this `revision`, and the others have had a
    /// moment to follow. Returns false as soon as no device can get one.
    fn await_recorded(&self, _revision: u64) -> LocalBoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// Like [`Self::await_recorded`], for all changes so far that a recovery could not do without.
    fn record_state(&self) -> LocalBoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// Reads the copies of the state on the disks of this machine, before any is open. Looks wherever the state or the
    /// configuration names one. Also returns a sentence for each disk that cannot be read.
    fn find_state_copies<'a>(&'a self, _: &'a State) -> LocalBoxFuture<'a, (Vec<FoundCopy>, Vec<String>)> {
        Box::pin(async { Default::default() })
    }

    /// Opens a new device, creating its file if needed, and writes its superblock, unless it is a device of another
    /// node. Fills in the canonical
    /// `path` and `size_bytes`. `after` is the state after the action.
    ///
    /// Refuses a disk that holds data unless `force` is set or an interrupted addition wrote that data. The
    /// device stores nothing until [`Storage::use_device`].
    fn add_device<'a>(
        &'a self,
        after: &'a State,
        new: &'a mut NewDevice,
    ) -> LocalBoxFuture<'a, Result<(), Reason>>;

    /// Reads the superblock of the disk at `path`, within a bounded time. May be called at any time.
    fn inspect<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, DiskContents> {
        let _ = path;
        Box::pin(async { DiskContents::Unknown })
    }

    /// Examines the disk at `path` and reads its superblock, within a bounded time. May be called at any time.
    fn survey_disk<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, (DiskSurvey, DiskContents)> {
        Box::pin(async move {
            (DiskSurvey { path: path.to_owned(), ..DiskSurvey::default() }, self.inspect(path).await)
        })
    }

    /// Returns whether the node has the disk of a device, and which groups use it. May be called at any time.
    fn survey_device(&self, _device: Uuid) -> LocalBoxFuture<'_, Result<DeviceSurvey, Reason>> {
        Box::pin(async { Ok(DeviceSurvey::default()) })
    }

    /// Starts storing data on an added device.
    fn use_device(&self, device: Uuid) -> LocalBoxFuture<'_, ()>;

    /// Closes a device that holds no live data, and clears its superblock. Idempotent.
    fn close_device(&self, device: Uuid) -> LocalBoxFuture<'_, ()>;

    /// Closes a hot-removed device and continues without it.
    fn lose_device<'a>(&'a self, state: &'a State, device: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        let _ = (state, device);
        Box::pin(async { Ok(()) })
    }

    /// Brings a missing or failed device online, and opens the groups that become available. A device that
    /// is already online is not changed.
    fn reopen_device<'a>(&'a self, state: &'a State, device: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        let _ = (state, device);
        Box::pin(async { Err(Reason::new(ApiErrorKind::Conflict, "it is in use")) })
    }

    /// Verifies that the other devices can take the data of `device`.
    fn check_drain<'a>(&'a self, state: &'a State, device: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>>;

    /// Starts draining `device`, and submits [`NodeReport::FinishOperation`] at the end. The engine resumes
    /// running drains at startup by itself.
    fn drain_device(&self, device: Uuid, operation: u64) -> LocalBoxFuture<'_, ()>;

    /// Starts rebuilding missing replicas, and submits [`NodeReport::FinishOperation`] at the end. The engine
    /// resumes a running rebuild at startup by itself.
    fn rebuild_replicas(&self, operation: u64) -> LocalBoxFuture<'_, ()> {
        let _ = operation;
        Box::pin(async {})
    }

    /// Starts verifying one group or all groups, and submits [`NodeReport::FinishOperation`] at the end. A check
    /// that was running before a restart ends as failed. One that ends in the state stops by itself.
    fn check_groups(&self, operation: u64, group: Option<GroupId>) -> LocalBoxFuture<'_, ()> {
        let _ = (operation, group);
        Box::pin(async {})
    }

    /// Returns the results of a check so far, or `None` if they are no longer retained. May be called at any
    /// time.
    fn check_result(&self, operation: u64) -> LocalBoxFuture<'_, Option<Vec<CheckedGroup>>> {
        let _ = operation;
        Box::pin(async { None })
    }

    /// Durably creates a volume that reads as zeros.
    fn create_volume(&self, new: LogVolume) -> LocalBoxFuture<'_, Result<(), Reason>>;

    /// Deletes a volume of a group that remains, also from its snapshots. Idempotent.
    fn delete_volume(&self, group: GroupId, volume: VolumeId) -> LocalBoxFuture<'_, ()>;

    /// Deletes the chunks and fences of a group with `lanes` lanes that no longer belong on this node. Idempotent.
    fn delete_replicas(&self, group: GroupId, lanes: u8) -> LocalBoxFuture<'_, ()> {
        let _ = (group, lanes);
        Box::pin(async {})
    }

    /// Waits until this node serves a group under `epoch` or a later one. May be called at any time, and
    /// may be cancelled.
    fn await_group(&self, group: GroupId, epoch: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        let _ = (group, epoch);
        Box::pin(async { Ok(()) })
    }

    /// Sets the storage policy for future writes to a group.
    fn set_policy(&self, group: GroupId, policy: Policy) -> LocalBoxFuture<'_, ()>;

    /// Durably creates a snapshot of a group. Returns its sequence number, which exceeds all earlier ones.
    fn create_snapshot(&self, group: GroupId) -> LocalBoxFuture<'_, Result<u64, Reason>>;

    /// Deletes a snapshot. Idempotent.
    fn delete_snapshot(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, ()>;

    /// Waits until a snapshot's maps are checkpointed, so that it can be cloned without delay. May be called
    /// at any time, and may be cancelled.
    fn persist_snapshot(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, Result<(), Reason>>;

    /// Waits until a snapshot is checkpointed and later, deleted snapshots are reclaimed, so that a restore
    /// does not block other actions for that long. May be called at any time, and may be cancelled.
    fn prepare_restore(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.persist_snapshot(group, snapshot)
    }

    /// Durably restores the contents and sizes of the volumes in a snapshot, or of `only` one.
    fn restore_snapshot(
        &self,
        group: GroupId,
        snapshot: u64,
        only: Option<VolumeId>,
    ) -> LocalBoxFuture<'_, Result<(), Reason>>;

    /// Durably creates a clone.
    fn clone_volume(&self, new: LogClone) -> LocalBoxFuture<'_, Result<(), Reason>>;

    /// Returns the extents in which two versions of a volume differ. May be called at any time.
    fn diff(&self, query: DiffQuery) -> LocalBoxFuture<'_, Result<Diff, Reason>>;

    /// Returns the access to the contents of snapshots and importing groups, if the engine stores any.
    fn transfers(&self) -> Option<&dyn Transfers> {
        None
    }

    /// Returns the space usage of `snapshots` within a few seconds. This may scan maps: unfinished results
    /// are omitted, and their scans continue in the background. May be called at any time.
    fn snapshot_space(
        &self,
        group: GroupId,
        snapshots: Vec<u64>,
    ) -> LocalBoxFuture<'_, BTreeMap<u64, SnapshotSpace>>;

    /// Measures the pool for data that needs a copy on each of `devices` devices of `class`. Returns `None` if no such device
    /// accepts data. May be called at any time.
    fn pool_space(&self, _class: DeviceClass, _devices: u8) -> LocalBoxFuture<'_, Option<PoolSpace>> {
        Box::pin(async { None })
    }

    /// Reports the engine's runtime state, without device I/O. May be called at any time.
    fn report(&self) -> LocalBoxFuture<'_, LiveStorage>;
}

/// The engine's side of transfers. The arguments have been validated. Every method may be called at any time, and may
/// be cancelled.
pub trait Transfers {
    /// Returns a page of changes, in whole 4 KiB blocks.
    fn changes(&self, group: GroupId, query: ChangesQuery) -> LocalBoxFuture<'_, Result<Diff, Reason>>;

    /// Returns the concatenated contents of the extents.
    fn read(&self, group: GroupId, read: SnapshotRead) -> LocalBoxFuture<'_, Result<Vec<u8>, Reason>>;

    /// Writes durably, after all writes of hosts and of earlier sessions, and before those of later ones.
    fn write(&self, group: GroupId, write: ImportWrite) -> LocalBoxFuture<'_, Result<(), Reason>>;
}

/// Performs the engine's part of `action` that precedes the commit. `after` is the expected next state, with
/// placeholders for the values that the engine supplies.
pub(super) async fn prepare(
    storage: &dyn Storage,
    after: &State,
    action: &mut Action,
) -> Result<(), ApiError> {
    let what = action.describe();
    let done = match action {
        Action::AddDevice(new) => storage.add_device(after, new).await,
        Action::ReopenDevice { device, .. } => storage.reopen_device(after, *device).await,
        Action::DrainDevice { device } => storage.check_drain(after, *device).await,
        Action::CreateVolume(new) => match log_volume(after, new.id) {
            Some(volume) => storage.create_volume(volume).await,
            None => Ok(()),
        },
        Action::CreateSnapshot { snapshot, id } => {
            let group = after.catalog().groups()[&snapshot.group].id;
            storage.create_snapshot(group).await.map(|made| *id = Some(made))
        }
        Action::RestoreSnapshot { snapshot, volume, .. } => {
            match after.catalog().find_restored(snapshot, volume.as_ref()) {
                Ok((found, only)) => {
                    storage
                        .restore_snapshot(after.catalog().groups()[&snapshot.group].id, found.id, only)
                        .await
                }
                Err(reason) => Err(reason),
            }
        }
        Action::CloneVolume(NewClone { id, .. }) | Action::AttachSnapshot { id, .. } => {
            let clone = &after.catalog().volumes()[id];
            let origin = clone.origin.expect("a clone has an origin");
            let group = after.catalog().groups()[&clone.group()].id;
            storage.clone_volume(LogClone { group, origin, volume: *id, is_base: clone.is_base() }).await
        }
        _ => Ok(()),
    };
    done.map_err(|reason| reason.into_error(what))
}

fn log_volume(after: &State, id: VolumeId) -> Option<LogVolume> {
    let volume: &Volume = &after.catalog().volumes()[&id];
    let ashlar_state::Backing::Log { thick } = volume.backing else { return None };
    let group = &after.catalog().groups()[&volume.group()];
    let is_first = after.catalog().volumes_of(&volume.group()).nth(1).is_none();
    Some(LogVolume {
        volume: id,
        group: group.id,
        is_first,
        is_lazy: is_first && !group.unwritten_lanes.is_empty(),
        epoch: group.epoch,
        policy: group.policy,
        class: group.class,
        size_bytes: volume.size_bytes,
        block_size_bytes: volume.block_size_bytes,
        thick,
        parent: volume.parent,
    })
}

/// Performs the engine's part of a report that precedes the commit. `after` is the expected next state.
pub(super) async fn prepare_report(
    storage: &dyn Storage,
    after: &State,
    action: &Action,
) -> Result<(), ApiError> {
    let Action::Report(NodeReport::LoseDevice { device }) = action else { return Ok(()) };
    storage.lose_device(after, *device).await.map_err(|reason| reason.into_error(action.describe()))
}

/// Deletes the object that [`prepare`] created for `action`, unless `state` lists it. `expected` is the state
/// that was passed to [`prepare`]. The action must have no chance left of being committed.
pub(super) async fn undo(storage: &dyn Storage, state: &State, expected: &State, action: &Action) {
    match action {
        Action::AddDevice(new) if state.local_devices().all(|device| device.id != new.id) => {
            storage.close_device(new.id).await
        }
        Action::CreateVolume(NewVolume { id, .. })
        | Action::CloneVolume(NewClone { id, .. })
        | Action::AttachSnapshot { id, .. } => {
            let volume = &expected.catalog().volumes()[id];
            let group = &expected.catalog().groups()[&volume.group()];
            // The tombstones of a group also stand for its first volume.
            let is_covered = expected.catalog().volumes_of(&volume.group()).nth(1).is_none();
            if volume.backing.is_log() && !is_covered && !state.catalog().volumes().contains_key(id) {
                storage.delete_volume(group.id, *id).await;
            }
        }
        Action::CreateSnapshot { snapshot, id: Some(id) } => {
            let group = expected.catalog().groups()[&snapshot.group].id;
            if state.catalog().group_by_id(group).is_none_or(|(_, group)| !group.snapshots.contains_key(id)) {
                storage.delete_snapshot(group, *id).await;
            }
        }
        _ => {}
    }
}

/// Deletes the object of `tombstone`.
pub(super) async fn delete(storage: &dyn Storage, tombstone: &Tombstone) {
    match *tombstone {
        Tombstone::Volume { group, volume } => storage.delete_volume(group, volume).await,
        Tombstone::Snapshot { group, snapshot } => storage.delete_snapshot(group, snapshot).await,
        Tombstone::Replicas { group, lanes } | Tombstone::Shards { group, lanes } => {
            storage.delete_replicas(group, lanes).await
        }
        Tombstone::Device { device } => storage.close_device(device).await,
        // The process that prepared the intent has undone it. If that process crashed, startup has.
        Tombstone::UnlistedSnapshots { .. } | Tombstone::Growth { .. } => {}
    }
}

/// Waits a limited time until the devices have recorded `state`, if its revision differs from that of `before`. So they
/// know of a change before its client does, and before the data that it deletes is gone.
pub(super) async fn follow_revision(env: &impl Env, storage: &dyn Storage, before: &State, state: &State) {
    const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
    if state.history().revision() != before.history().revision() {
        within(env, RECORD_TIMEOUT, storage.await_recorded(state.history().revision())).await;
    }
}

/// Applies to the engine the `events` that led to `state`. Volumes and snapshots are deleted through their
/// tombstones instead.
pub(super) async fn apply_events(storage: &dyn Storage, state: &State, events: &[Event]) {
    for event in events {
        match event {
            Event::DeviceMoved { device, from } if *from == state.local_node() => {
                storage.close_device(*device).await
            }
            Event::DeviceAdded { device } => storage.use_device(*device).await,
            Event::DeviceClosed { device } => storage.close_device(*device).await,
            Event::DeviceDraining { device, operation } => storage.drain_device(*device, *operation).await,
            Event::CheckStarted { operation, group } => storage.check_groups(*operation, *group).await,
            Event::RebuildStarted { operation } => storage.rebuild_replicas(*operation).await,
            Event::GroupPolicyChanged { group } => {
                let group = &state.catalog().groups()[group];
                storage.set_policy(group.id, group.policy).await;
            }
            _ => {}
        }
    }
}

/// Brings the engine from `before` to `state` when the events in between are not available.
pub(super) async fn resync(storage: &dyn Storage, before: &State, state: &State) {
    let mut events = Vec::new();
    let is_open_in = |state: &State, id| state.local_devices().any(|it| it.id == id && it.is_open());
    for device in state.active_devices().filter(|device| !is_open_in(before, device.id)) {
        events.push(Event::DeviceAdded { device: device.id });
    }
    for device in before.local_devices().filter(|device| device.is_open()) {
        if !is_open_in(state, device.id) {
            events.push(Event::DeviceClosed { device: device.id });
        }
    }
    for (name, group) in state.log_groups() {
        let previous = before.catalog().group_by_id(group.id).map(|(_, group)| group.policy);
        if previous != Some(group.policy) {
            events.push(Event::GroupPolicyChanged { group: name.clone() });
        }
    }
    for new in
        state.local_operations().filter(|operation| !before.operations().all().contains_key(&operation.id))
    {
        let operation = new.id;
        events.push(match &new.kind {
            OperationKind::DrainDevice { device, .. } => Event::DeviceDraining { device: *device, operation },
            OperationKind::RebuildReplicas {} => Event::RebuildStarted { operation },
            OperationKind::CheckGroups { group } => {
                // If the group was renamed or deleted, checking all groups still ends the operation.
                let group = group.as_ref().and_then(|name| state.catalog().groups().get(name));
                Event::CheckStarted { operation, group: group.map(|group| group.id) }
            }
            // The runners of the other kinds watch the state.
            _ => continue,
        });
    }
    apply_events(storage, state, &events).await;
}
