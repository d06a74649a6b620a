//! What the control plane needs from the storage engine, and when it asks.
//!
//! | Action | before it is kept | when it is not kept after all | once it is in force |
//! |---|---|---|---|
//! | add a device | `add_device` | `close_device` | `use_device` |
//! | take a device back | `reopen_device` | | |
//! | a device was taken away | `lose_device` | | |
//! | drain a device | `check_drain` | | `drain_device` |
//! | a drain has ended, a device is removed | | | `close_device` |
//! | make missing copies | | | `rebuild_copies` |
//! | verify groups | | | `check_groups` |
//! | create a volume | `create_volume` | `delete_volume` | |
//! | delete a volume | | | `delete_volume`, after [`Node::changed`](super::Node::changed) has closed it |
//! | create a snapshot | `create_snapshot` | `delete_snapshot` | |
//! | delete a snapshot | | | `delete_snapshot` |
//! | restore a snapshot | `restore_snapshot` | | |
//! | clone a volume | `clone_volume` | `delete_volume` | |
//! | change a group's policy | | | `set_policy` |
//! | whatever the state grows by | `expect_growth`, after all others | | `note_growth`, before all others |
//!
//! The control state decides what there is. A crash between two columns leaves the engine with more than the state
//! knows, never with less: what the state does not know is dropped when the node starts, and a policy that differs is
//! set again. Nothing is dropped by a state that is older than the one that the devices remember. A restore that was made
//! and not kept stands, and whoever asked is told so.

use std::collections::BTreeMap;
use std::sync::Arc;

use uuid::Uuid;

use super::{BoxFuture, CheckedGroup};
use crate::api::{DeviceSpaceView, ExtentView, ScrubView, SelectedBackend, SpaceView};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, DiskIdentity, Event, GroupId, NewDevice, Policy, Reason, State,
    StateGeneration, Volume, VolumeId,
};

/// A log-structured volume to be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogVolume {
    /// UUID.
    pub volume: VolumeId,
    /// The group; it is made with its first volume.
    pub group: GroupId,
    /// Whether the group has nothing yet, no other volume and no snapshot. Where it has something and cannot be served, as when
    /// a device is missing, it must not be made anew.
    pub is_first: bool,
    /// Whether the group is made with it. Otherwise the engine may have known the group before.
    pub is_new: bool,
    /// Whether the group is made with it and takes no space until it is written.
    pub is_lazy: bool,
    /// What the group's storage is to be like, if it is made.
    pub policy: Policy,
    /// Size in bytes, a multiple of `block_size_bytes`.
    pub size_bytes: u64,
    /// Logical block size in bytes: 512 or 4096.
    pub block_size_bytes: u32,
    /// Whether its whole size is reserved at once; refused with [`NoSpace`](ashlar_state::ApiErrorKind::NoSpace) where
    /// it does not fit.
    pub thick: bool,
}

/// A part of the difference between two moments of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiffQuery {
    /// The group.
    pub group: GroupId,
    /// The volume.
    pub volume: VolumeId,
    /// The earlier moment: a snapshot that holds the volume.
    pub from: u64,
    /// The later moment: a later snapshot that holds it; `None` for now.
    pub to: Option<u64>,
    /// Where to begin in the volume, in bytes.
    pub offset_bytes: u64,
    /// Most extents to answer with, at least 1.
    pub extents_max: usize,
}

/// Where a volume changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Diff {
    /// Extents in which it may differ, in order, not touching each other.
    pub extents: Vec<ExtentView>,
    /// Where to go on, in bytes, if there is more.
    pub next_offset_bytes: Option<u64>,
}

/// Whether a disk is a pool device, according to its superblock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskContents {
    /// The disk is absent or unreadable, or its superblocks are corrupt.
    Unknown,
    /// The disk has no superblock.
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

/// How far an operation is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes done.
    pub done_bytes: u64,
    /// Bytes to be done in all, as far as is known.
    pub total_bytes: u64,
}

/// What goes on in the engine. What is missing is not known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LiveStorage {
    /// Space by volume.
    pub volumes: BTreeMap<VolumeId, SpaceView>,
    /// Space by group, snapshots included.
    pub groups: BTreeMap<GroupId, SpaceView>,
    /// Space by device.
    pub devices: BTreeMap<Uuid, DeviceSpaceView>,
    /// How a device or image that is open is reached, by the identity of the device or volume.
    pub routes: BTreeMap<Uuid, SelectedBackend>,
    /// Why a device cannot be used, by device.
    pub faults: BTreeMap<Uuid, String>,
    /// Progress by operation.
    pub operations: BTreeMap<u64, Progress>,
    /// What is on fewer devices than it should be, by group, in bytes.
    pub degraded: BTreeMap<GroupId, u64>,
    /// Why a group cannot be read or written, by group.
    pub unavailable: BTreeMap<GroupId, String>,
    /// True if a reactor did not answer, so that groups may be missing from this report.
    pub is_incomplete: bool,
    /// How far scrubbing has come, by group.
    pub scrubs: BTreeMap<GroupId, ScrubView>,
    /// What takes space on devices and is of no use any more, in bytes: compaction gives it back when it is needed.
    pub reclaimable_bytes: u64,
    /// What part of the devices' space hosts can still fill, in percent, where that is low.
    pub low_space_percent: Option<u8>,
}

/// What a snapshot takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// Bytes that come back when it is deleted.
    pub exclusive_bytes: u64,
    /// Bytes that volumes or other snapshots hold as well.
    pub shared_bytes: u64,
}

/// The storage engine of a node. Implemented by the binary.
///
/// Methods that change something are called by one task, one after the other; that task carries out every other change
/// as well, so they must not wait for one (an operation's end is submitted by a task of the engine's own). They say why they did not do it as the
/// state machine does; what was asked is added by the caller. Those without a result cannot fail: what goes wrong
/// shows in [`Storage::report`], and is tried again when the node starts.
pub trait Storage: Send + Sync {
    /// The state is about to grow. One that is older than what is on the devices goes another way than the newest from then on, and
    /// devices must know that before it does.
    fn expect_growth(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// The state has grown so far: devices remember that durably.
    fn note_growth(&self, growth: StateGeneration) -> BoxFuture<'_, ()> {
        let _ = growth;
        Box::pin(async {})
    }

    /// Opens a new device and writes its identity to it; makes a file that is not there. Sets `path` to the canonical
    /// one and `size_bytes` to what the device has. Refuses a disk that holds something unless `force`, but not one that was
    /// being added when the node ended: `after`, the state that this leads to, does not know it. Nothing is stored on it yet.
    fn add_device<'a>(
        &'a self,
        after: &'a State,
        new: &'a mut NewDevice,
    ) -> BoxFuture<'a, Result<(), Reason>>;

    /// Reads the superblock of the disk at `path`, within a bounded time. May be called at any time.
    fn inspect<'a>(&'a self, path: &'a str) -> BoxFuture<'a, DiskContents> {
        let _ = path;
        Box::pin(async { DiskContents::Unknown })
    }

    /// From now on stores data on a device that was added.
    fn use_device(&self, device: Uuid) -> BoxFuture<'_, ()>;

    /// Closes a device that holds nothing that is needed; whoever opens it next must not take it for one of this node.
    fn close_device(&self, device: Uuid) -> BoxFuture<'_, ()>;

    /// Goes on without a device that was taken away: closes what it holds and gives the device back to the machine.
    fn lose_device<'a>(&'a self, state: &'a State, device: Uuid) -> BoxFuture<'a, Result<(), Reason>> {
        let _ = (state, device);
        Box::pin(async { Ok(()) })
    }

    /// Takes a device into use that could not be opened when the node started, or was taken away, or had failed and is
    /// active again in `state`; and the groups that can be served now. One that is in use stays so.
    fn reopen_device<'a>(&'a self, state: &'a State, device: Uuid) -> BoxFuture<'a, Result<(), Reason>> {
        let _ = (state, device);
        Box::pin(async { Err(Reason::new(ApiErrorKind::Conflict, "it is in use")) })
    }

    /// Whether the other devices can take what `device` holds of the groups of `state`.
    fn check_drain<'a>(&'a self, state: &'a State, device: Uuid) -> BoxFuture<'a, Result<(), Reason>>;

    /// Begins to move what `device` holds; at its end submits [`Action::FinishOperation`]. Drains that the state knows
    /// when the node starts go on without being asked for.
    fn drain_device(&self, device: Uuid, operation: u64) -> BoxFuture<'_, ()>;

    /// Begins to make copies that are missing; at its end submits [`Action::FinishOperation`]. What the state knows as under
    /// way when the node starts goes on without being asked for.
    fn rebuild_copies(&self, operation: u64) -> BoxFuture<'_, ()> {
        let _ = operation;
        Box::pin(async {})
    }

    /// Begins to verify a group, or all, beside the hosts; at its end submits [`Action::FinishOperation`]. What the state
    /// knows as under way when the node starts is ended as failed.
    fn check_groups(&self, operation: u64, group: Option<GroupId>) -> BoxFuture<'_, ()> {
        let _ = (operation, group);
        Box::pin(async {})
    }

    /// Ends an operation early that verifies groups. May be called at any time.
    fn stop_check(&self, operation: u64) -> BoxFuture<'_, ()> {
        let _ = operation;
        Box::pin(async {})
    }

    /// What an operation that verifies groups has found so far; `None` where that is not known any more. May be called at
    /// any time.
    fn checked(&self, operation: u64) -> BoxFuture<'_, Option<Vec<CheckedGroup>>> {
        let _ = operation;
        Box::pin(async { None })
    }

    /// Makes a volume of zeros, durably.
    fn create_volume(&self, new: LogVolume) -> BoxFuture<'_, Result<(), Reason>>;

    /// Deletes a volume, and its group with the last one. One that is not there is deleted already.
    fn delete_volume(&self, group: GroupId, volume: VolumeId) -> BoxFuture<'_, ()>;

    /// From now on stores what is written to a group in this way.
    fn set_policy(&self, group: GroupId, policy: Policy) -> BoxFuture<'_, ()>;

    /// Cuts a group, durably; yields the snapshot's sequence number, larger than those before.
    fn create_snapshot(&self, group: GroupId) -> BoxFuture<'_, Result<u64, Reason>>;

    /// Deletes a snapshot. One that is not there is deleted already.
    fn delete_snapshot(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, ()>;

    /// Waits until a snapshot can be cloned and restored at once: the maps of a large group are saved before. May be called at
    /// any time, and given up.
    fn settle_snapshot(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, Result<(), Reason>>;

    /// Like [`Self::settle_snapshot`], and also waits until later snapshots that were deleted are reclaimed,
    /// so that a restore does not block other changes for that long.
    fn prepare_restore(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, Result<(), Reason>> {
        self.settle_snapshot(group, snapshot)
    }

    /// Puts the volumes that the group's latest snapshot holds back to it, contents and sizes, durably.
    fn restore_snapshot(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, Result<(), Reason>>;

    /// Makes volume `to` of what `snapshot` holds of volume `from`, durably.
    fn clone_volume(
        &self,
        group: GroupId,
        snapshot: u64,
        from: VolumeId,
        to: VolumeId,
    ) -> BoxFuture<'_, Result<(), Reason>>;

    /// Where a volume changed between two moments. May be called at any time.
    fn diff(&self, query: DiffQuery) -> BoxFuture<'_, Result<Diff, Reason>>;

    /// What snapshots of a group take, as far as it is known within some seconds. It may have to look through maps, so it is asked for
    /// only when somebody looks at snapshots; what is not known by then is looked for further. May be called at any time.
    fn snapshot_space(
        &self,
        group: GroupId,
        snapshots: Vec<u64>,
    ) -> BoxFuture<'_, BTreeMap<u64, SnapshotSpace>>;

    /// What goes on now: asked for with almost every request, so it looks nothing up. May be called at any time.
    fn report(&self) -> BoxFuture<'_, LiveStorage>;
}

/// Has the engine do what must come before `action` is kept. `after` is the state that it would lead to from `before`, with
/// provisional values where the engine's are not known yet.
pub(super) async fn prepare(
    storage: &dyn Storage,
    before: &State,
    after: &State,
    action: &mut Action,
) -> Result<(), ApiError> {
    let what = action.describe();
    let done = match action {
        Action::AddDevice(new) => storage.add_device(after, new).await,
        Action::LoseDevice { device } => storage.lose_device(after, *device).await,
        Action::ReopenDevice { device, .. } => storage.reopen_device(after, *device).await,
        Action::DrainDevice { device } => storage.check_drain(after, *device).await,
        Action::CreateVolume(new) => match log_volume(after, new.id) {
            Some(volume) => storage.create_volume(volume).await,
            None => Ok(()),
        },
        Action::CreateSnapshot { snapshot, id } => {
            let group = after.groups()[&snapshot.group].id;
            storage.create_snapshot(group).await.map(|made| *id = Some(made))
        }
        Action::RestoreSnapshot { snapshot, .. } => match after.find_snapshot(snapshot) {
            Ok((group, found)) => storage.restore_snapshot(group.id, found.id).await,
            Err(reason) => Err(reason),
        },
        Action::CloneVolume(new) => {
            let clone = &after.volumes()[&new.id];
            let origin = clone.origin.expect("a clone has an origin");
            let group = after.groups()[&clone.group()].id;
            storage.clone_volume(group, origin.snapshot, origin.volume, new.id).await
        }
        _ => Ok(()),
    };
    if done.is_ok() && after.generation() != before.generation() {
        storage.expect_growth().await;
    }
    done.map_err(|reason| reason.into_error(what))
}

fn log_volume(after: &State, id: VolumeId) -> Option<LogVolume> {
    let volume: &Volume = &after.volumes()[&id];
    let ashlar_state::Backing::Log { thick } = volume.backing else { return None };
    let group = &after.groups()[&volume.group()];
    let is_other = |(other, it): (&VolumeId, &Volume)| {
        *other != id
            && it.group() == volume.group()
            && matches!(it.backing, ashlar_state::Backing::Log { .. })
    };
    Some(LogVolume {
        volume: id,
        group: group.id,
        is_first: group.snapshots.is_empty() && !after.volumes().iter().any(is_other),
        is_new: after.volumes_of(&volume.group()).count() == 1 && group.snapshots.is_empty(),
        is_lazy: !group.unwritten_lanes.is_empty() && after.volumes_of(&volume.group()).count() == 1,
        policy: group.policy,
        size_bytes: volume.size_bytes,
        block_size_bytes: volume.block_size_bytes,
        thick,
    })
}

/// Has the engine take back what [`prepare`] had it do for an action that is not kept.
pub(super) async fn abandon(storage: &dyn Storage, after: &State, action: &Action) {
    match action {
        Action::AddDevice(new) => storage.close_device(new.id).await,
        Action::CreateVolume(new) => {
            if let Some(volume) = log_volume(after, new.id) {
                storage.delete_volume(volume.group, new.id).await;
            }
        }
        Action::CreateSnapshot { snapshot, id: Some(id) } => {
            storage.delete_snapshot(after.groups()[&snapshot.group].id, *id).await;
        }
        Action::CloneVolume(new) => {
            let group = after.volumes()[&new.id].group();
            storage.delete_volume(after.groups()[&group].id, new.id).await;
        }
        _ => {}
    }
}

/// Why `action` was not kept, with what the engine cannot take back.
pub(super) fn tell(refusal: ApiError, action: &Action) -> ApiError {
    match action {
        Action::RestoreSnapshot { snapshot, .. } => refusal
            .impact(format!(
                "the volumes were restored to {snapshot} and later writes are lost, but the restored sizes are not recorded yet"
            ))
            .hint("make the node's data directory writable, then repeat the restore"),
        _ => refusal,
    }
}

/// Has the engine do what follows from `events`, which led from `before` to `state`, after the node has.
pub(super) async fn follow(storage: &dyn Storage, before: &State, state: &Arc<State>, events: &[Event]) {
    if state.generation() != before.generation() {
        storage.note_growth(state.generation()).await;
    }
    for event in events {
        match event {
            Event::DeviceAdded { device } => storage.use_device(*device).await,
            Event::DeviceClosed { device } => storage.close_device(*device).await,
            Event::DeviceDraining { device, operation } => storage.drain_device(*device, *operation).await,
            Event::CheckStarted { operation, group } => storage.check_groups(*operation, *group).await,
            Event::RebuildStarted { operation } => storage.rebuild_copies(*operation).await,
            Event::GroupPolicyChanged { group } => {
                let group = &state.groups()[group];
                storage.set_policy(group.id, group.policy).await;
            }
            Event::SnapshotDeleted { group_id, snapshot, .. } => {
                storage.delete_snapshot(*group_id, *snapshot).await;
            }
            Event::VolumeDeleted { volume, group_id } if volume.backing.is_log() => {
                storage.delete_volume(*group_id, volume.id).await;
            }
            _ => {}
        }
    }
}
