//! The interface to a machine's initiators and mounts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::{Connection, Error, ErrorKind, FileSystem, HostId, HostKeys, Result, Transport};

/// A machine that uses volumes. All methods are idempotent. The caller serialises the calls for one volume.
pub trait Host: Send + Sync {
    /// Returns the identity to which volumes must be published.
    fn id(&self) -> &HostId;

    /// Returns the current NVMe keys of the machine.
    fn keys(&self) -> Result<HostKeys>;

    /// Connects the missing paths, and returns the block device. One working path suffices.
    ///
    /// Removes the dead device of an earlier publication. Its mounts remain, and fail all I/O.
    fn connect(&self, connection: &Connection, transport: Transport) -> Result<PathBuf>;

    /// Returns the volumes that have sessions, live or not.
    fn volumes(&self) -> Result<BTreeSet<Uuid>>;

    /// Returns the block device of a connected volume.
    fn device(&self, volume_id: Uuid) -> Result<Option<PathBuf>>;

    /// Returns true if a path to the volume is up.
    fn is_live(&self, volume_id: Uuid) -> Result<bool>;

    /// Flushes and removes the volume's device. Fails with [`ErrorKind::InUse`] while it is mounted, and
    /// with [`ErrorKind::Unavailable`] while all paths are down.
    ///
    /// With `force`, neither checks nor flushes, and fails all queued I/O. A fenced host must do that before
    /// it unmounts, because the unmount would wait for a path.
    fn disconnect(&self, volume_id: Uuid, force: bool) -> Result<()>;

    /// Ends the volume's dead sessions if `is_fenced`, which is called after they have been listed.
    ///
    /// It may run concurrently with other calls, and unblocks those that wait for I/O.
    fn disconnect_if_fenced(&self, volume_id: Uuid, is_fenced: &dyn Fn() -> Result<bool>) -> Result<()>;

    /// Returns the file system of `device`, after creating `wanted` or ext4 if the device contains only zeros.
    /// Fails with [`ErrorKind::Conflict`] if it contains anything but the wanted file system.
    ///
    /// The whole device is read before it is formatted, unless `is_unwritten` returns true; see
    /// [`Cluster::is_unwritten`](crate::Cluster::is_unwritten). The host must have exclusive access.
    fn ensure_file_system(
        &self,
        device: &Path,
        wanted: Option<FileSystem>,
        is_unwritten: &dyn Fn() -> Result<bool>,
    ) -> Result<FileSystem>;

    /// Creates the directory `target` and mounts `device`. Fails with [`ErrorKind::Exists`] if another device
    /// is mounted there.
    fn mount(&self, device: &Path, target: &Path, file_system: FileSystem, options: &[String]) -> Result<()>;

    /// Creates `target`, and bind-mounts a volume's mount point or device on it. Fails with
    /// [`ErrorKind::Exists`] if a different mount is there.
    ///
    /// Linux does not enforce `read_only` for a device. The container runtime does, through the device cgroup.
    fn bind(&self, source: &Path, target: &Path, read_only: bool) -> Result<()>;

    /// Unmounts `target`, and removes it if it is empty.
    fn unmount(&self, target: &Path) -> Result<()>;

    /// Returns the topmost mount at `target`.
    fn mount_at(&self, target: &Path) -> Result<Option<Mount>>;

    /// Waits until the device mounted at `target` has `min_bytes`, and grows its file system, if that is
    /// mounted. Returns the device's size.
    fn grow(&self, target: &Path, min_bytes: u64) -> Result<u64>;

    /// Returns the usage of the volume that is mounted at `target`.
    fn usage(&self, target: &Path) -> Result<Usage>;

    /// Fails with [`ErrorKind::Conflict`] if the machine has no NFS client.
    fn check_share_client(&self) -> Result<()>;

    /// Creates the directory `target`, and mounts the share that `proxy` leads to. Ignores the `options` that do not suit a
    /// share. Fails with [`ErrorKind::Exists`] if something else is mounted there.
    fn mount_share(
        &self,
        volume_id: Uuid,
        proxy: SocketAddrV4,
        target: &Path,
        options: &[String],
    ) -> Result<()>;

    /// Returns the mount points of a share that this process sees.
    fn share_mounts(&self, volume_id: Uuid) -> Result<Vec<PathBuf>>;

    /// Returns true while any mount namespace has the share behind `proxy`.
    fn is_share_in_use(&self, proxy: SocketAddrV4) -> Result<bool>;

    /// Fails the I/O of a share that will never have a server again, and detaches its mounts.
    fn abort_share(&self, volume_id: Uuid) -> Result<()>;
}

/// A mounted file system or a bind-mounted device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The volume; `None` if the device is not a volume, or has been removed.
    pub volume_id: Option<Uuid>,
    /// True for a bind-mounted device.
    pub is_block: bool,
    /// True for a read-only mount.
    pub read_only: bool,
}

/// Space and inode usage. A raw device reports only `total_bytes`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The capacity.
    pub total_bytes: u64,
    /// The allocated space.
    pub used_bytes: u64,
    /// The space that unprivileged users can allocate.
    pub available_bytes: u64,
    /// The number of inodes.
    pub total_inodes: u64,
    /// The allocated inodes.
    pub used_inodes: u64,
    /// The free inodes.
    pub available_inodes: u64,
}

/// Creates the mount point for `wanted`. Returns false if `wanted` is already mounted.
pub(crate) fn prepare_mount(target: &Path, present: Option<Mount>, wanted: Mount) -> Result<bool> {
    let request = format!("mount on {}", target.display());
    let created = match present {
        _ if wanted.volume_id.is_none() => {
            return Err(Error::new(ErrorKind::Conflict, request, "the source is not a connected volume"));
        }
        Some(present) if present == wanted => return Ok(false),
        Some(_) => return Err(Error::new(ErrorKind::Exists, request, "a different mount is there")),
        None if wanted.is_block => (target.parent().map_or(Ok(()), fs::create_dir_all))
            .and_then(|()| File::options().append(true).create(true).open(target).map(drop)),
        None => fs::create_dir_all(target),
    };
    created.map(|()| true).map_err(|error| Error::io("create", target, error))
}

/// Removes an empty directory or file. Anything else contains data, and stays.
pub(crate) fn remove_mount_point(target: &Path) -> Result<()> {
    let removed = fs::symlink_metadata(target).and_then(|metadata| match metadata.len() {
        _ if metadata.is_dir() => fs::remove_dir(target),
        0 if metadata.is_file() => fs::remove_file(target),
        _ => Ok(()),
    });
    match removed {
        Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => {
            Err(Error::io("remove", target, error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn not_mounted(target: &Path) -> Error {
    Error::new(
        ErrorKind::NotFound,
        format!("find the volume at {}", target.display()),
        "none is mounted there",
    )
}

pub(crate) fn still_mounted(device: &Path) -> Error {
    Error::new(
        ErrorKind::InUse,
        format!("disconnect {}", device.display()),
        "it is mounted or otherwise in use",
    )
    .hint("unmount it first")
}

pub(crate) fn cannot_flush(device: &Path) -> Error {
    Error::new(ErrorKind::Unavailable, format!("flush {}", device.display()), "all paths are down")
        .impact("it stays connected, with its queued writes")
}

/// Accepts the file system `found` of a device that is not blank. `None` stands for unrecognised data.
pub(crate) fn accept_contents(
    device: &Path,
    found: Option<FileSystem>,
    wanted: Option<FileSystem>,
) -> Result<FileSystem> {
    let cause = match (found, wanted) {
        (Some(found), Some(wanted)) if found != wanted => format!("it contains {found}, not {wanted}"),
        (Some(found), _) => return Ok(found),
        (None, _) => "it contains data, but neither ext4 nor xfs".to_owned(),
    };
    Err(Error::new(ErrorKind::Conflict, format!("mount {}", device.display()), cause)
        .impact("the volume was not formatted")
        .hint("inspect it with `ashlar volume connect`, or use another volume"))
}
