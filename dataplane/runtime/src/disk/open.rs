//! Opens files and block devices exclusively, and determines their properties and backend.

use std::fs::{File, OpenOptions as FsOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use ashlar_env::disk::DiskInfo;

use super::backend::Backend;
use super::kernel::{KernelDisk, Shared};
use super::nvme::{NvmeDevice, OpenNamespace};
use super::passthrough::{self, OpenGeneric, PassthroughDisk, Unsuitable};
use super::probe::DiskNames;
use super::queues::DiskQueues;
use super::{Device, block};
use crate::sys;
use crate::vfio::controller::Controller;
use crate::vfio::{PciPath, VfioError};

/// The block size of files that use the page cache, in bytes.
const CACHED_BLOCK_BYTES: u32 = 512;

/// The largest supported block size, in bytes.
const BLOCK_MAX_BYTES: u32 = 4096;

/// How to open a file or block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenOptions {
    /// Open for reading only, with a lock that admits other readers.
    pub read_only: bool,
    /// Bypass the page cache if the device supports it (`O_DIRECT`).
    pub direct: bool,
    /// The largest block size that the caller supports, in bytes: 512 or 4096. A file with larger blocks is
    /// accessed through the page cache; a block device with larger blocks is rejected.
    pub block_bytes_max: u32,
    /// Access a kernel NVMe namespace by io_uring passthrough if possible, bypassing the block layer. Implied
    /// if the path names its generic device (`/dev/ng0n1`).
    pub passthrough: bool,
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self { read_only: false, direct: true, block_bytes_max: BLOCK_MAX_BYTES, passthrough: false }
    }
}

/// Why a file or block device cannot be opened or created. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The path does not exist.
    #[error("{path}: no such file or device; nothing was created")]
    NotFound {
        /// The device path.
        path: PathBuf,
    },
    /// The path is neither a regular file nor a block device.
    #[error("{path}: neither a regular file nor a block device")]
    NotADisk {
        /// The device path.
        path: PathBuf,
    },
    /// Another process, a mount or a volume is using the device.
    #[error("{path}: in use by another process, a mount or another volume; release it first")]
    InUse {
        /// The device path.
        path: PathBuf,
    },
    /// The device cannot be opened for writing.
    #[error("{path}: cannot be opened ({source}); {}", access_advice(source))]
    NotWritable {
        /// The device path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The device is smaller than one block.
    #[error("{path}: its size of {size_bytes} bytes is less than one {block_bytes}-byte block")]
    TooSmall {
        /// The device path.
        path: PathBuf,
        /// The device's size in bytes.
        size_bytes: u64,
        /// The device's block size in bytes.
        block_bytes: u32,
    },
    /// The device's block size exceeds [`OpenOptions::block_bytes_max`].
    #[error("{path}: has {block_bytes}-byte blocks; use a block size of at least {block_bytes}")]
    BlockTooLarge {
        /// The device path.
        path: PathBuf,
        /// The device's block size in bytes.
        block_bytes: u32,
    },
    /// The file to create already exists.
    #[error("{path}: already exists; it was not modified")]
    Exists {
        /// The device path.
        path: PathBuf,
    },
    /// The NVMe controller cannot be opened through VFIO.
    #[error("{path}: {source}")]
    Controller {
        /// The device path, `pci:ADDRESS[/NAMESPACE]`.
        path: PathBuf,
        /// The cause.
        source: VfioError,
    },
    /// Any other I/O error.
    #[error("{path}: {source}")]
    Io {
        /// The device path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
}

/// Returns what to do about the `source` of [`OpenError::NotWritable`].
fn access_advice(source: &io::Error) -> &'static str {
    match source.kind() {
        ErrorKind::PermissionDenied => {
            "give the node's user permission to read and write it. A disk needs a udev rule for that: see \
             \"Permissions\" in the manual's chapter on devices"
        }
        _ => "make it writable, or use another disk",
    }
}

impl OpenError {
    fn io(path: &Path) -> impl Fn(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { path: path.clone(), source }
    }
}

/// An open file or block device that no reactor owns yet.
#[derive(Clone, Debug)]
pub struct OpenDevice {
    opened: Opened,
    /// The fallback reason, if a faster backend than the block device was considered.
    fallback_reason: Option<String>,
}

#[derive(Clone, Debug)]
enum Opened {
    Kernel(Arc<Shared>),
    Generic(OpenGeneric),
    Namespace(OpenNamespace),
}

impl OpenDevice {
    /// Opens and locks the file or block device at `path`, the disk of a generic NVMe device (`/dev/ng0n1`),
    /// or a namespace of an NVMe controller (`pci:ADDRESS[/NAMESPACE]`). Blocks, so do not call it on a
    /// reactor.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(path: &Path, options: OpenOptions) -> Result<Self, OpenError> {
        if let Some(namespace) = path.to_str().and_then(|text| text.parse::<PciPath>().ok()) {
            return open_namespace(path, namespace, options);
        }
        let metadata = std::fs::metadata(path).map_err(|source| open_error(path, source))?;
        let kind = metadata.file_type();
        if let Some(disk) = passthrough::disk_of(&metadata) {
            Self::open(&disk, OpenOptions { passthrough: true, ..options })
        } else if kind.is_block_device() {
            let (opened, fallback_reason) = select_backend(path, block::open(path, options)?, options)?;
            Ok(Self { opened, fallback_reason })
        } else if kind.is_file() {
            let file = open_file(path, options, 0)?;
            file_device(path, file, options)
        } else {
            Err(OpenError::NotADisk { path: path.to_owned() })
        }
    }

    /// Durably creates a sparse file of `size_bytes` and opens it. Blocks.
    ///
    /// # Errors
    /// [`OpenError::Exists`] if `path` exists, or any other [`OpenError`]. A partly created file is removed.
    pub fn create(path: &Path, size_bytes: u64, options: OpenOptions) -> Result<Self, OpenError> {
        let io = OpenError::io(path);
        let file = FsOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path).map_err(
            |source| match source.kind() {
                ErrorKind::AlreadyExists => OpenError::Exists { path: path.to_owned() },
                _ => open_error(path, source),
            },
        )?;
        let finish = || {
            lock(path, &file, options)?;
            // Otherwise even an overwrite of a slot header needs free space.
            if let Err(error) = sys::fs::disable_copy_on_write(&file) {
                tracing::warn!(path = %path.display(), "cannot disable copy-on-write for the file: {error}");
            }
            file.set_len(size_bytes).and_then(|()| file.sync_all()).map_err(&io)?;
            let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
            File::open(parent.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all()).map_err(&io)
        };
        let finished = finish();
        match finished.and_then(|()| file_device(path, file, options)) {
            Ok(device) => Ok(device),
            Err(error) => {
                let _ = std::fs::remove_file(path);
                Err(error)
            }
        }
    }

    pub(crate) fn shared(shared: Arc<Shared>) -> Self {
        Self { opened: Opened::Kernel(shared), fallback_reason: None }
    }

    pub(crate) fn generic(generic: OpenGeneric) -> Self {
        Self { opened: Opened::Generic(generic), fallback_reason: None }
    }

    pub(crate) fn namespace(namespace: OpenNamespace) -> Self {
        Self { opened: Opened::Namespace(namespace), fallback_reason: None }
    }

    /// Returns the device's I/O backend.
    #[must_use]
    pub fn backend(&self) -> Backend {
        match &self.opened {
            Opened::Kernel(shared) if shared.is_block => Backend::Block,
            Opened::Kernel(_) => Backend::File,
            Opened::Generic(_) => Backend::Passthrough,
            Opened::Namespace(_) => Backend::Vfio,
        }
    }

    /// Returns a clause that explains why no faster backend is used, for devices that could have one.
    #[must_use]
    pub fn fallback_reason(&self) -> Option<&str> {
        match self.backend() {
            Backend::Passthrough => {
                Some("the controller is bound to the kernel driver (see `ashlar device bind`)")
            }
            _ => self.fallback_reason.as_deref(),
        }
    }

    /// Returns the device's size in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        match &self.opened {
            Opened::Generic(OpenGeneric { block: shared, .. }) | Opened::Kernel(shared) => {
                shared.size_bytes.load(Ordering::Relaxed)
            }
            Opened::Namespace(namespace) => namespace.size_bytes(),
        }
    }

    /// Restricts a kernel block device to its first `size_bytes`, for example after the disk has grown. Its
    /// contents are not modified. Has no effect on other devices.
    pub fn limit_size(&self, size_bytes: u64) {
        if let Opened::Generic(OpenGeneric { block: shared, .. }) | Opened::Kernel(shared) = &self.opened
            && shared.is_block
        {
            shared.size_bytes.fetch_min(size_bytes, Ordering::Relaxed);
        }
    }

    /// Returns the names by which the device can be recognised after a restart. Blocks.
    #[must_use]
    pub fn names(&self) -> DiskNames {
        match &self.opened {
            Opened::Generic(OpenGeneric { block: shared, .. }) | Opened::Kernel(shared) => {
                DiskNames::of_open(&shared.file)
            }
            Opened::Namespace(namespace) => {
                DiskNames { persistent: vec![format!("nvme {}", namespace.identity())], attachment: None }
            }
        }
    }

    /// Returns true if the device has been hot-removed since it was opened.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        match &self.opened {
            Opened::Generic(OpenGeneric { block: shared, .. }) | Opened::Kernel(shared) => shared.is_gone(),
            Opened::Namespace(namespace) => namespace.controller().gone.load(Ordering::Relaxed),
        }
    }

    /// Returns true if the device is one of several namespaces of a controller that this process drives. They
    /// must all be attached to the same reactor.
    #[must_use]
    pub fn shares_controller(&self) -> bool {
        matches!(&self.opened, Opened::Namespace(namespace) if namespace.controller().namespaces.has_several())
    }

    /// Returns the properties that the device will have once attached.
    #[must_use]
    pub fn info(&self) -> DiskInfo {
        match &self.opened {
            Opened::Kernel(shared) => shared.info(),
            Opened::Generic(generic) => generic.info(),
            Opened::Namespace(namespace) => namespace.info(),
        }
    }

    /// Attaches the device. For a VFIO namespace, `is_owner` makes this reactor the controller's owner.
    pub(crate) fn attach_as(self, queues: &DiskQueues, is_owner: bool) -> io::Result<Device> {
        match self.opened {
            Opened::Kernel(shared) => Ok(Device::kernel(KernelDisk::new(queues.ring()?, shared))),
            Opened::Generic(generic) => {
                let reactor = Rc::clone(queues.reactor());
                let ring = queues.passthrough_ring()?;
                Ok(Device::passthrough(PassthroughDisk::new(reactor, ring, generic)))
            }
            Opened::Namespace(namespace) => {
                let namespace = if is_owner { namespace } else { namespace.into_read_only() };
                let controller = namespace.controller();
                let take = if is_owner { NvmeDevice::new } else { NvmeDevice::reader };
                let device = queues.attach_device(
                    |device| device.is(controller),
                    |slabs| take(Arc::clone(controller), slabs),
                )?;
                Ok(Device::nvme(namespace.on(device)))
            }
        }
    }
}

/// Selects the fastest usable backend for an open block device. Returns it with the fallback reason, if any.
fn select_backend(
    path: &Path,
    block: Arc<Shared>,
    options: OpenOptions,
) -> Result<(Opened, Option<String>), OpenError> {
    let found = match options {
        // The requested backend is no fallback.
        OpenOptions { passthrough: false, .. } => return Ok((Opened::Kernel(block), None)),
        // Other processes may write to it through the page cache.
        OpenOptions { read_only: true, .. } => {
            Err(Unsuitable::Reason("the device is opened read-only".into()))
        }
        OpenOptions { direct: false, .. } => Err(Unsuitable::Reason("direct I/O is disabled".into())),
        _ => passthrough::find(&block),
    };
    match found {
        Ok(generic) => {
            tracing::info!(device = block.name, "using io_uring NVMe passthrough");
            Ok((Opened::Generic(generic), None))
        }
        Err(Unsuitable::InUse) => Err(OpenError::InUse { path: path.to_owned() }),
        Err(Unsuitable::Reason(reason)) => {
            tracing::info!(device = block.name, reason, "using the block layer instead of NVMe passthrough");
            Ok((Opened::Kernel(block), Some(reason)))
        }
    }
}

/// Opens a namespace of a controller that this process drives itself.
fn open_namespace(path: &Path, namespace: PciPath, options: OpenOptions) -> Result<OpenDevice, OpenError> {
    let controller = Controller::open(namespace.address).map_err(|failure| match failure {
        VfioError::InUse => OpenError::InUse { path: path.to_owned() },
        source => OpenError::Controller { path: path.to_owned(), source },
    })?;
    let (nsid, info) = controller.namespaces.find(namespace.namespace).map_err(|reason| {
        OpenError::Controller { path: path.to_owned(), source: VfioError::Unusable(reason) }
    })?;
    let block_bytes = 1 << info.block_shift;
    if block_bytes > options.block_bytes_max {
        return Err(OpenError::BlockTooLarge { path: path.to_owned(), block_bytes });
    }
    if info.read_only && !options.read_only {
        let source = io::Error::from_raw_os_error(libc::EROFS);
        return Err(OpenError::NotWritable { path: path.to_owned(), source });
    }
    let namespace = OpenNamespace::take(controller, nsid, info, options.read_only);
    namespace.map(OpenDevice::namespace).ok_or_else(|| OpenError::InUse { path: path.to_owned() })
}

/// Opens and locks `path`, read-write unless `options.read_only` is set.
pub(super) fn open_file(path: &Path, options: OpenOptions, flags: i32) -> Result<File, OpenError> {
    let file = FsOptions::new()
        .read(true)
        .write(!options.read_only)
        .custom_flags(flags)
        .open(path)
        .map_err(|source| open_error(path, source))?;
    lock(path, &file, options)?;
    Ok(file)
}

fn open_error(path: &Path, source: io::Error) -> OpenError {
    let path = path.to_owned();
    match source.raw_os_error() {
        Some(libc::ENOENT | libc::ENOTDIR) => OpenError::NotFound { path },
        Some(libc::EACCES | libc::EROFS | libc::EPERM | libc::ETXTBSY) => {
            OpenError::NotWritable { path, source }
        }
        Some(libc::EBUSY) => OpenError::InUse { path },
        _ => OpenError::Io { path, source },
    }
}

/// Takes the advisory lock, exclusive for writing and shared for reading. It lasts until the file is closed.
fn lock(path: &Path, file: &File, options: OpenOptions) -> Result<(), OpenError> {
    let locked = if options.read_only { file.try_lock_shared() } else { file.try_lock() };
    locked.map_err(|error| match error {
        std::fs::TryLockError::WouldBlock => OpenError::InUse { path: path.to_owned() },
        std::fs::TryLockError::Error(source) => OpenError::Io { path: path.to_owned(), source },
    })
}

/// Probes the capabilities of a regular file.
fn file_device(path: &Path, file: File, options: OpenOptions) -> Result<OpenDevice, OpenError> {
    let metadata = file.metadata().map_err(OpenError::io(path))?;
    let direct = if options.direct { direct_alignment(&file, &metadata) } else { None };
    let direct = direct.filter(|align| align.offset_bytes <= options.block_bytes_max);
    let direct = direct.filter(|_| sys::fs::set_direct(&file).is_ok());
    let (block_bytes, memory_align_bytes) = match direct {
        Some(align) => (align.offset_bytes, align.memory_bytes),
        None => (CACHED_BLOCK_BYTES, 1),
    };
    if direct.is_none() && options.direct {
        tracing::info!(path = %path.display(), "direct I/O is unavailable; using the page cache");
    }
    let size_bytes = metadata.len() - metadata.len() % u64::from(block_bytes);
    if size_bytes == 0 {
        return Err(OpenError::TooSmall { path: path.to_owned(), size_bytes: metadata.len(), block_bytes });
    }
    let unit = u32::try_from(metadata.blksize()).unwrap_or(BLOCK_MAX_BYTES).clamp(block_bytes, 1 << 20);
    // Punching a hole beyond the end changes nothing and shows whether holes are supported.
    let is_memory = sys::fs::is_in_memory(&file);
    let reserves_on_write = sys::fs::reserves_on_write(&file);
    let can_discard =
        !options.read_only && sys::fs::punch_hole(&file, metadata.len(), u64::from(unit)).is_ok();
    Ok(OpenDevice::shared(Arc::new(Shared {
        file,
        name: path.display().to_string(),
        is_block: false,
        is_memory,
        reserves_on_write,
        block_bytes,
        memory_align_bytes,
        physical_block_bytes: unit.min(BLOCK_MAX_BYTES).max(block_bytes),
        // File system metadata stays in memory until a flush, whatever the disk's cache mode.
        volatile_cache: true,
        // A buffered write with `RWF_DSYNC` can fail for itself or for the writeback of earlier ones. A
        // separate flush tells the two apart, so that a full file system does not latch the device.
        ignores_fua: direct.is_none() && reserves_on_write,
        read_only: options.read_only,
        discard_granularity_bytes: if can_discard { unit } else { 0 },
        discard_zeroes: can_discard,
        size_bytes: AtomicU64::new(size_bytes),
        unsupported: AtomicU8::new(0),
        failure: OnceLock::new(),
    })))
}

/// The alignment that direct I/O requires.
#[derive(Clone, Copy, Debug)]
struct Alignment {
    memory_bytes: u32,
    offset_bytes: u32,
}

/// Returns the direct I/O alignment of `file`, or `None` if Ashlar's buffers and blocks cannot satisfy it.
fn direct_alignment(file: &File, metadata: &std::fs::Metadata) -> Option<Alignment> {
    let fits = |bytes: u32| bytes.is_power_of_two() && bytes <= BLOCK_MAX_BYTES;
    match sys::fs::direct_alignment(file) {
        Ok(Some((memory_bytes, offset_bytes))) => {
            let align = Alignment { memory_bytes, offset_bytes: offset_bytes.max(CACHED_BLOCK_BYTES) };
            (memory_bytes > 0 && offset_bytes > 0 && fits(memory_bytes) && fits(offset_bytes))
                .then_some(align)
        }
        // Kernels before 6.1 do not report the alignment; the file system's block size is safe.
        Ok(None) | Err(_) => {
            let block = u32::try_from(metadata.blksize()).ok().filter(|&bytes| fits(bytes))?;
            Some(Alignment { memory_bytes: block, offset_bytes: block.max(CACHED_BLOCK_BYTES) })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_permission_is_blamed_on_udev() {
        let message = |code| open_error("/dev/sdb".as_ref(), io::Error::from_raw_os_error(code)).to_string();
        let (denied, protected) = (message(libc::EACCES), message(libc::EROFS));
        assert!(denied.contains("udev rule") && !denied.contains("read-only"), "{denied}");
        assert!(protected.contains("make it writable") && !protected.contains("udev"), "{protected}");
    }
}
