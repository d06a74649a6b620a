//! The interface to a machine's disks and paths.
//!
//! A path names a file, a block device or an NVMe namespace (`pci:ADDRESS[/NAMESPACE]`). An asynchronous call
//! may take as long as the disk or its file system hangs, but does not block the reactor. Callers apply
//! timeouts by dropping the future.

use std::future::Future;
use std::io;
use std::path::PathBuf;

use ashlar_api::SelectedBackend;
use ashlar_control::service::PathKind;
use ashlar_env::ipc::Ipc;
use ashlar_env::{Disk, DiskInfo, Env};
use ashlar_state::{ApiErrorKind, DeviceClass, DiskIdentity, Reason};

/// Returns true if `path` names a namespace of an NVMe controller that the userspace driver operates.
pub(crate) fn is_pci_path(path: &str) -> bool {
    path.starts_with("pci:")
}

/// Access to a machine's disks, from the control reactor.
///
/// The provided methods describe a machine without links, mounts, NVMe controllers or unconfigured disks.
pub trait DiskAccess {
    /// The environment of a reactor.
    type Env: Env + Ipc;
    /// A disk that is attached to a reactor.
    type Disk: Disk + Clone;
    /// A disk that is open and locked.
    type OpenDisk: OpenDisk<Env = Self::Env, Disk = Self::Disk>;

    /// Opens and locks the disk at `path`. If the future is dropped, the disk is closed once it has opened.
    ///
    /// # Errors
    /// [`OpenError`].
    fn open(&self, path: &str, mode: OpenMode) -> impl Future<Output = Result<Self::OpenDisk, OpenError>>;

    /// Durably creates a sparse file of `size_bytes` at `path`, and opens it as a pool device.
    ///
    /// # Errors
    /// `path` exists, or any other [`OpenError`]. A partly created file is removed.
    fn create(&self, path: &str, size_bytes: u64) -> impl Future<Output = Result<Self::OpenDisk, OpenError>>;

    /// Removes a file that [`Self::create`] created, if possible.
    fn remove_file(&self, path: &str) -> impl Future<Output = ()>;

    /// Returns whether anything exists at `path`, which may be a directory.
    ///
    /// # Errors
    /// The answer is unknown, for example for lack of permission.
    fn exists(&self, path: &str) -> impl Future<Output = io::Result<bool>>;

    /// Describes the file or block device at `path` without locking or reading it.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if nothing is there; another kind if it is not an accessible disk.
    fn metadata(&self, path: &str) -> impl Future<Output = io::Result<DiskMetadata>>;

    /// Reads the first and the last whole 4096 bytes of `disk` without locking it. A shorter disk is padded
    /// with zeros.
    ///
    /// # Errors
    /// The disk is unreadable.
    fn read_ends(&self, disk: &DiskMetadata) -> impl Future<Output = io::Result<[Vec<u8>; 2]>>;

    /// Returns `path` as the control state records it: absolute, with its links unresolved. A link such as
    /// those in `/dev/disk/by-id` is stable across reboots, and its target is not.
    ///
    /// # Errors
    /// The path is malformed.
    fn normalize_path(&self, path: &str) -> io::Result<String> {
        Ok(path.to_owned())
    }

    /// Resolves the links in each of `paths`. A path that cannot be resolved is returned unchanged.
    fn resolve_paths(&self, paths: Vec<String>) -> impl Future<Output = Vec<String>> {
        async { paths }
    }

    /// Lists the block devices that could be a missing disk under another name.
    fn unclaimed_block_devices(&self) -> impl Future<Output = Vec<String>> {
        async { Vec::new() }
    }

    /// Returns what the disk at the path reports about itself, or `None` if the path is no disk.
    fn hardware(&self, _path: &str) -> impl Future<Output = Option<ashlar_api::HardwareView>> {
        async { None }
    }

    /// Returns the class of the disk at the path: `nvme`, `ssd` or `hdd`. A file, and a disk that does not tell, is `ssd`.
    fn detect_class(&self, _path: &str) -> impl Future<Output = DeviceClass> {
        async { DeviceClass::SSD }
    }

    /// Returns true if the NVMe controller at the PCI path is present and bound to the userspace driver.
    fn is_controller_bound(&self, _path: &str) -> impl Future<Output = bool> {
        async { false }
    }

    /// Returns how suitable the path of a file or a block device is for a new device.
    fn path_kind(&self, _path: &str) -> impl Future<Output = PathKind> {
        async { PathKind::Ordinary }
    }

    /// Returns the mount point above the path that is configured but not mounted yet, if there is one.
    fn pending_mount(&self, _path: &str) -> impl Future<Output = Option<String>> {
        async { None }
    }

    /// Returns the free space of the file system that holds the directory, in bytes.
    ///
    /// # Errors
    /// The directory is inaccessible.
    fn free_bytes(&self, _directory: &str) -> impl Future<Output = io::Result<u64>> {
        async { Ok(u64::MAX) }
    }
}

/// An open, locked disk that can be sent to any reactor. It is closed when all clones and all attached disks
/// have been dropped.
pub trait OpenDisk: Clone + Send + 'static {
    /// The environment of a reactor.
    type Env: Env;
    /// The disk once it is attached to a reactor.
    type Disk: Disk + Clone;

    /// Returns the properties that the disk has once attached.
    fn info(&self) -> DiskInfo;

    /// Returns the I/O backend, and why no faster one is used.
    fn backend(&self) -> SelectedBackend;

    /// Returns the names by which the disk can be recognised after a restart.
    fn identity(&self) -> impl Future<Output = DiskIdentity>;

    /// Returns true if the disk has been hot-removed since it was opened.
    fn is_gone(&self) -> bool;

    /// Returns true if other disks must be attached to the same reactor as this one: it is one of several
    /// namespaces of an NVMe controller that the userspace driver operates.
    fn shares_controller(&self) -> bool {
        false
    }

    /// Restricts a block device to its first `size_bytes`, without modifying it. Has no effect on files.
    fn limit_size(&self, size_bytes: u64);

    /// Attaches the disk to the reactor of `env`, which must be the calling one.
    ///
    /// # Errors
    /// The reactor lacks the resources, or another reactor owns the disk's controller.
    fn attach(self, env: &Self::Env) -> io::Result<Self::Disk>;

    /// Attaches the disk to the reactor of `env` for reads, while another reactor owns it.
    ///
    /// # Errors
    /// The disk cannot be shared with this reactor.
    fn attach_read_only(self, env: &Self::Env) -> io::Result<Self::Disk>;
}

/// The purpose for which a disk is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// A pool device: exclusive, with the backend that the configuration selects.
    Device,
    /// The disk of a pass-through volume: exclusive.
    Image,
    /// The disk of a read-only pass-through volume: shared with other readers.
    ReadOnlyImage,
}

/// Why a disk cannot be opened or created. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct OpenError {
    /// The class of the error.
    pub kind: OpenErrorKind,
    /// The path and the cause, for the operator.
    pub message: String,
}

/// The class of an [`OpenError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenErrorKind {
    /// The path does not exist.
    NotFound,
    /// Another process, a mount or a volume is using the disk.
    InUse,
    /// The disk cannot be opened for writing.
    NotWritable,
    /// It is not a disk, or its size or block size is unsupported.
    Unsuitable,
    /// Any other error, including a timeout.
    Other,
}

impl From<OpenError> for Reason {
    fn from(error: OpenError) -> Self {
        let kind = match error.kind {
            OpenErrorKind::NotFound => ApiErrorKind::NotFound,
            OpenErrorKind::InUse => ApiErrorKind::InUse,
            OpenErrorKind::Unsuitable => ApiErrorKind::Invalid,
            OpenErrorKind::NotWritable | OpenErrorKind::Other => ApiErrorKind::Failed,
        };
        Self::new(kind, error.message)
    }
}

/// The properties of a file or block device that are known without reading it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskMetadata {
    /// The path of the disk itself, with all links resolved.
    pub target: PathBuf,
    /// Whether the disk is a block device.
    pub is_block: bool,
    /// Whether the path is a name that the kernel assigns in order of discovery, such as `/dev/sdb`, and not
    /// a file or a link.
    pub is_kernel_name: bool,
    /// The disk's size in bytes; 0 for a block device without a medium.
    pub size_bytes: u64,
    /// The names by which the disk can be recognised after a restart.
    pub identity: DiskIdentity,
    /// The disks and files from which a partition, or a mapped, RAID or loop device, gets its contents.
    pub lower: Vec<DiskIdentity>,
    /// Whether the disk, or one of the lower ones, is a volume of any Ashlar cluster that this machine has connected.
    pub is_volume: bool,
}
