//! Disk access on Linux. Every call that a disk can delay runs on a thread of its own.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_api::{DeviceBackend, SelectedBackend};
use ashlar_config::Device as ConfiguredDevice;
use ashlar_control::service::PathKind;
use ashlar_env::DiskInfo;
use ashlar_node::platform::{DiskAccess, DiskMetadata, OpenDisk, OpenError, OpenErrorKind, OpenMode};
use ashlar_runtime::{
    Backend, Device, DiskNames, DiskProbe, DiskStack, OpenDevice, OpenOptions, PciPath, ReactorEnv, Sysfs,
    spawn_blocking,
};
use ashlar_state::{DeviceClass, DiskIdentity};

use super::Linux;
use crate::paths;

/// The canonical paths of the devices for which the configuration allows NVMe passthrough.
#[derive(Clone)]
pub(super) struct PassthroughPaths(Arc<BTreeSet<PathBuf>>);

impl PassthroughPaths {
    /// Resolves the paths of `devices`. Blocks.
    pub fn new(devices: &[ConfiguredDevice]) -> Self {
        let paths = devices.iter().filter_map(|device| match device {
            // A missing disk may appear later under the configured path.
            ConfiguredDevice::Path { path, backend: ashlar_config::Backend::Auto, .. } => {
                Some(paths::canonical(path).unwrap_or_else(|_| path.clone()))
            }
            _ => None,
        });
        Self(Arc::new(paths.collect()))
    }

    /// Returns true if `path` leads to one of the devices. Blocks.
    fn contains(&self, path: &Path) -> bool {
        paths::canonical(path).is_ok_and(|path| self.0.contains(&path))
    }
}

impl DiskAccess for Linux {
    type Env = ReactorEnv;
    type Disk = Device;
    type OpenDisk = LinuxDisk;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<LinuxDisk, OpenError> {
        let passthrough_paths = self.passthrough_paths.clone();
        let open = move |path: &Path| {
            let options = OpenOptions {
                read_only: mode == OpenMode::ReadOnlyImage,
                passthrough: mode == OpenMode::Device && passthrough_paths.contains(path),
                ..OpenOptions::default()
            };
            OpenDevice::open(path, options)
        };
        with_path(path, open).await.map(LinuxDisk).map_err(open_error)
    }

    async fn create(&self, path: &str, size_bytes: u64) -> Result<LinuxDisk, OpenError> {
        let create = move |path: &Path| OpenDevice::create(path, size_bytes, OpenOptions::default());
        with_path(path, create).await.map(LinuxDisk).map_err(open_error)
    }

    async fn remove_file(&self, path: &str) {
        let _ = with_path(path, |path| std::fs::remove_file(path)).await;
    }

    async fn exists(&self, path: &str) -> io::Result<bool> {
        with_path(path, Path::try_exists).await
    }

    async fn metadata(&self, path: &str) -> io::Result<DiskMetadata> {
        let describe = |path: &Path| {
            let DiskProbe { target, is_block, size_bytes, names, stack } = DiskProbe::at(path)?;
            Ok(DiskMetadata {
                target,
                is_block,
                is_kernel_name: is_block && !path.is_symlink(),
                size_bytes,
                identity: identity_of(names),
                lower: stack.lower.into_iter().map(identity_of).collect(),
                is_volume: stack.has_volume,
            })
        };
        with_path(path, describe).await
    }

    async fn read_ends(&self, disk: &DiskMetadata) -> io::Result<[Vec<u8>; 2]> {
        let DiskMetadata { target, is_block, size_bytes, .. } = disk.clone();
        let probe = DiskProbe {
            target,
            is_block,
            size_bytes,
            names: DiskNames::default(),
            stack: DiskStack::default(),
        };
        run_blocking(move || probe.read_ends()).await
    }

    fn normalize_path(&self, path: &str) -> io::Result<String> {
        paths::normalize(path)
    }

    async fn resolve_paths(&self, paths: Vec<String>) -> Vec<String> {
        run_blocking(move || paths.iter().map(|path| paths::resolve(path)).collect()).await
    }

    async fn unclaimed_block_devices(&self) -> Vec<String> {
        let devices = run_blocking(ashlar_runtime::unclaimed_block_devices).await;
        devices.into_iter().filter_map(|path| path.into_os_string().into_string().ok()).collect()
    }

    async fn hardware(&self, path: &str) -> Option<ashlar_api::HardwareView> {
        let path = PathBuf::from(path);
        // Unlike `run_blocking`, this gives up without a thread: the figures are not worth a delay.
        spawn_blocking(move || super::hardware::read(&path)).await.ok()?
    }

    async fn detect_class(&self, path: &str) -> DeviceClass {
        with_path(path, super::hardware::detect_class).await
    }

    async fn is_controller_bound(&self, path: &str) -> bool {
        let Ok(PciPath { address, .. }) = path.parse() else { return false };
        run_blocking(move || Sysfs::default().driver(address).as_deref() == Some("vfio-pci")).await
    }

    async fn path_kind(&self, path: &str) -> PathKind {
        with_path(path, paths::kind).await
    }

    async fn pending_mount(&self, path: &str) -> Option<String> {
        with_path(path, paths::pending_mount).await.map(|mount_point| mount_point.display().to_string())
    }

    async fn free_bytes(&self, directory: &str) -> io::Result<u64> {
        with_path(directory, ashlar_runtime::free_bytes).await
    }
}

/// An open file, block device or NVMe namespace.
#[derive(Clone)]
pub struct LinuxDisk(OpenDevice);

impl OpenDisk for LinuxDisk {
    type Env = ReactorEnv;
    type Disk = Device;

    fn info(&self) -> DiskInfo {
        self.0.info()
    }

    fn backend(&self) -> SelectedBackend {
        let backend = match self.0.backend() {
            Backend::File => DeviceBackend::File,
            Backend::Block => DeviceBackend::Block,
            Backend::Passthrough => DeviceBackend::Passthrough,
            Backend::Vfio => DeviceBackend::Vfio,
        };
        SelectedBackend { backend, fallback_reason: self.0.fallback_reason().map(str::to_owned) }
    }

    async fn identity(&self) -> DiskIdentity {
        let device = self.0.clone();
        identity_of(run_blocking(move || device.names()).await)
    }

    fn is_gone(&self) -> bool {
        self.0.is_gone()
    }

    fn shares_controller(&self) -> bool {
        self.0.shares_controller()
    }

    fn limit_size(&self, size_bytes: u64) {
        self.0.limit_size(size_bytes);
    }

    fn attach(self, env: &ReactorEnv) -> io::Result<Device> {
        self.0.attach(env)
    }

    fn attach_read_only(self, env: &ReactorEnv) -> io::Result<Device> {
        self.0.attach_read_only(env)
    }
}

/// Runs `call` on a new thread. If the thread limit prevents that, runs it on this one: a control plane that
/// is delayed is better than a disk that is reported as faulty.
async fn run_blocking<T: Send + 'static>(call: impl FnOnce() -> T + Clone + Send + 'static) -> T {
    spawn_blocking(call.clone()).await.unwrap_or_else(|_| call())
}

/// Runs `call` with `path` through [`run_blocking`].
async fn with_path<T: Send + 'static>(
    path: &str,
    call: impl FnOnce(&Path) -> T + Clone + Send + 'static,
) -> T {
    let path = PathBuf::from(path);
    run_blocking(move || call(&path)).await
}

fn identity_of(names: DiskNames) -> DiskIdentity {
    DiskIdentity { names: names.persistent, attachment: names.attachment }
}

fn open_error(error: ashlar_runtime::OpenError) -> OpenError {
    use ashlar_runtime::OpenError as Cause;
    let kind = match error {
        Cause::NotFound { .. } => OpenErrorKind::NotFound,
        Cause::InUse { .. } => OpenErrorKind::InUse,
        Cause::NotWritable { .. } => OpenErrorKind::NotWritable,
        Cause::NotADisk { .. } | Cause::TooSmall { .. } | Cause::BlockTooLarge { .. } => {
            OpenErrorKind::Unsuitable
        }
        Cause::Exists { .. } | Cause::Controller { .. } | Cause::Io { .. } => OpenErrorKind::Other,
    };
    OpenError { kind, message: error.to_string() }
}

#[cfg(test)]
mod tests {
    use ashlar_config::Backend::{Auto, Block};

    use super::*;

    #[test]
    fn the_configured_backend_applies_to_every_path_of_a_disk() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        std::fs::write(at("disk"), b"").unwrap();
        std::os::unix::fs::symlink(at("disk"), at("link")).unwrap();
        let device = |name, backend| ConfiguredDevice::Path { path: at(name), backend, class: None };
        let paths = PassthroughPaths::new(&[device("link", Auto), device("other", Block)]);
        assert_eq!(["disk", "link", "other"].map(|name| paths.contains(&at(name))), [true, true, false]);
    }

    #[test]
    fn a_file_uses_the_file_backend_and_is_locked_while_open() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        std::fs::write(&path, [0; 8192]).unwrap();
        let open = || OpenDevice::open(&path, OpenOptions::default()).map(LinuxDisk).map_err(open_error);
        let disk = open().unwrap();
        assert_eq!(disk.backend(), SelectedBackend { backend: DeviceBackend::File, fallback_reason: None });
        assert_eq!(open().err().map(|error| error.kind), Some(OpenErrorKind::InUse));
    }
}
