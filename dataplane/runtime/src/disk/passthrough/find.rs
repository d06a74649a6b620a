//! Determines whether an open block device supports io_uring NVMe passthrough, and if not, why.

use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ashlar_env::buf::BufMut;
use ashlar_nvme::{ControllerInfo, NamespaceInfo, Operation, PassthroughCommand};

use super::command::PAGE_BYTES;
use super::{Limits, OpenGeneric, ioctl};
use crate::disk::kernel::Shared;

/// CNS of Identify: a namespace, the controller, the controller's limits.
const NAMESPACE: u8 = 0;
const CONTROLLER: u8 = 1;
const LIMITS: u8 = 6;

/// Skips the kernel version check. Set by tests, whose guests have few commands in flight.
const ANY_KERNEL: &str = "ASHLAR_TEST_PASSTHROUGH";

/// How long to wait for the outstanding commands of an exited process.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Why passthrough cannot be used for a block device.
#[derive(Debug)]
pub(in crate::disk) enum Unsuitable {
    /// The reason, as a clause. The block device itself is usable.
    Reason(String),
    /// Another process's commands may still reach the disk, even though the block device is locked.
    InUse,
}

impl From<String> for Unsuitable {
    fn from(reason: String) -> Self {
        Self::Reason(reason)
    }
}

/// A namespace's location in sysfs.
#[derive(Debug, PartialEq, Eq)]
struct SysfsNamespace {
    /// The sysfs directory of its block device.
    disk: PathBuf,
    /// The name of its generic device: `ng0n1`.
    generic: String,
}

/// Returns the block device of a generic device: `/dev/nvme0n1` for `/dev/ng0n1`.
pub(in crate::disk) fn disk_of(generic: &Metadata) -> Option<PathBuf> {
    if !generic.file_type().is_char_device() {
        return None;
    }
    let number = format!("{}:{}", libc::major(generic.rdev()), libc::minor(generic.rdev()));
    disk_named(&std::fs::canonicalize(Path::new("/sys/dev/char").join(number)).ok()?)
}

/// Returns the block device of the generic device whose sysfs directory is `generic`.
fn disk_named(generic: &Path) -> Option<PathBuf> {
    let number = generic.file_name()?.to_str()?.strip_prefix("ng")?;
    Some(Path::new("/dev").join(format!("nvme{number}")))
}

/// Opens the generic device of the namespace behind `block`, or returns why passthrough is unusable. Blocks.
pub(in crate::disk) fn find(block: &Arc<Shared>) -> Result<OpenGeneric, Unsuitable> {
    let release = text("/proc/sys/kernel/osrelease".into()).unwrap_or_default();
    if has_command_reuse_bug(&release) && crate::test_variable(ANY_KERNEL).is_none() {
        return Err(Unsuitable::Reason(format!(
            "passthrough is unsafe on Linux {release} (CVE-2025-21837); use 6.14 or later"
        )));
    }
    let metadata = block.file.metadata().map_err(|error| error.to_string())?;
    let number = |rdev: u64| format!("{}:{}", libc::major(rdev), libc::minor(rdev));
    let dir = Path::new("/sys/dev/block").join(number(metadata.rdev()));
    let namespace =
        SysfsNamespace::from_sysfs(&std::fs::canonicalize(dir).map_err(|error| error.to_string())?)?;
    let path = Path::new("/dev").join(&namespace.generic);
    let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
    let generic = OpenOptions::new().read(true).write(true).open(&path).map_err(with_path)?;
    let found = generic.metadata().map_err(with_path)?;
    if !found.file_type().is_char_device() || namespace.generic_number() != Some(number(found.rdev())) {
        return Err(Unsuitable::Reason(format!(
            "{} is not the generic device of this namespace",
            path.display()
        )));
    }
    lock(&generic, LOCK_TIMEOUT)?;
    let nsid = ioctl::nsid(&generic).map_err(with_path)?;
    if ioctl::nsid(&block.file).ok() != Some(nsid) {
        return Err(Unsuitable::Reason(format!("{} belongs to a different namespace", path.display())));
    }
    let (info, controller) =
        identify(&generic, nsid).map_err(|reason| format!("{}: {reason}", path.display()))?;
    let size_bytes = block.size_bytes.load(Ordering::Relaxed);
    if (info.size_bytes(), 1 << info.block_shift) != (size_bytes, block.block_bytes) {
        return Err(Unsuitable::Reason("the kernel and the controller report different sizes".into()));
    }
    let limits = namespace.limits(&info, &controller)?;
    // Otherwise, writeback of dirty pages could overwrite later passthrough writes.
    block.file.sync_data().map_err(|error| error.to_string())?;
    let read = PassthroughCommand::new(&info, nsid, Operation::Read, 0, 1);
    let read = ioctl::try_read(&generic, read, block.block_bytes);
    read.map_err(|error| format!("{}: a passthrough test read failed: {error}", path.display()))?;
    Ok(OpenGeneric { block: Arc::clone(block), generic: Arc::new(generic), nsid, info, limits })
}

/// Locks the generic device. A command in flight holds the device open, and thus the lock, even after its
/// process has exited; without waiting for it, it could overwrite the next process's writes. The lock on the
/// block device does not cover such commands.
fn lock(generic: &File, timeout: Duration) -> Result<(), Unsuitable> {
    let until = Instant::now() + timeout;
    while let Err(error) = generic.try_lock() {
        match error {
            TryLockError::WouldBlock if Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(10));
            }
            TryLockError::WouldBlock => return Err(Unsuitable::InUse),
            TryLockError::Error(error) => return Err(Unsuitable::Reason(error.to_string())),
        }
    }
    Ok(())
}

/// Returns true if this Linux release may re-read a deferred command from a ring entry that has since been
/// reused (CVE-2025-21837): 6.10 up to but excluding 6.14. Some point releases are fixed, but the version
/// number does not show that reliably.
fn has_command_reuse_bug(release: &str) -> bool {
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0_u32));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    ((6, 10)..(6, 14)).contains(&version)
}

/// Identifies the namespace and its controller.
fn identify(generic: &File, nsid: u32) -> Result<(NamespaceInfo, ControllerInfo), String> {
    let run_identify = |nsid, cns| {
        ioctl::admin(generic, PassthroughCommand::identify(nsid, cns)).map_err(|error| error.to_string())
    };
    let page = |page: &BufMut| page[..].try_into().expect("Identify returns one page");
    let info =
        NamespaceInfo::parse(&page(&run_identify(nsid, NAMESPACE)?)).map_err(|error| error.to_string())?;
    if info.protected {
        return Err("the namespace uses protection information, which the block layer generates".into());
    }
    let controller = ControllerInfo::parse(&page(&run_identify(0, CONTROLLER)?));
    let mut controller = controller.map_err(|error| error.to_string())?;
    if controller.reports_limits()
        && let Ok(limits) = run_identify(0, LIMITS)
    {
        controller.apply_limits(&page(&limits));
    }
    Ok((info, controller))
}

fn text(path: PathBuf) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

impl SysfsNamespace {
    /// Reads a block device's sysfs directory and checks that it qualifies for passthrough.
    fn from_sysfs(disk: &Path) -> Result<Self, String> {
        if disk.join("partition").exists() {
            return Err("the device is a partition, and passthrough would bypass its bounds".into());
        }
        let name = disk.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(number) = name.strip_prefix("nvme") else {
            return Err("the device is not an NVMe namespace".into());
        };
        let device = disk.join("device");
        let transport = text(device.join("transport"));
        match transport.as_deref() {
            Some("pcie") => {}
            // Only the block device waits for a path to recover, or fails over.
            Some(other) => {
                return Err(format!(
                    "the namespace is attached over {other}, and only the block layer waits for reconnects"
                ));
            }
            None => {
                return Err("the namespace uses native NVMe multipath, which requires the block layer".into());
            }
        }
        if text(disk.join("queue/zoned")).is_some_and(|zoned| zoned != "none") {
            return Err("the namespace is zoned".into());
        }
        let generic = format!("ng{number}");
        if !device.join(&generic).exists() {
            return Err("the namespace has no generic device (requires Linux 5.19 or later)".into());
        }
        Ok(Self { disk: disk.to_owned(), generic })
    }

    /// The generic device's number, as MAJOR:MINOR.
    fn generic_number(&self) -> Option<String> {
        text(self.disk.join("device").join(&self.generic).join("dev"))
    }

    fn limits(&self, info: &NamespaceInfo, controller: &ControllerInfo) -> Result<Limits, String> {
        let queue = |name: &str| text(self.disk.join("queue").join(name)).and_then(|text| text.parse().ok());
        let (Some(kib), Some(segments)) = (queue("max_hw_sectors_kb"), queue("max_segments")) else {
            return Err("the kernel does not report the maximum transfer size".into());
        };
        let kib: usize = kib;
        // Also 0 if the kernel knows that the controller's Write Zeroes is broken.
        let zeroes_bytes: usize = queue("write_zeroes_max_bytes").unwrap_or(0);
        let zeroes_blocks = u32::try_from(zeroes_bytes >> info.block_shift).unwrap_or(u32::MAX);
        let transfer_bytes = controller.transfer_max_bytes.min(kib.saturating_mul(1024));
        // A buffer that starts within a page needs one more segment.
        let whole_bytes = transfer_bytes.min((segments.max(1) - 1).saturating_mul(PAGE_BYTES));
        Ok(Limits {
            transfer_bytes,
            segments: segments.max(1),
            atomic_bytes: info.atomic_bytes(controller, whole_bytes),
            zeroes_blocks: if controller.write_zeroes { zeroes_blocks } else { 0 },
            deallocate_blocks: controller.blocks_max(Operation::Deallocate, info.block_shift),
            retry_delays_ms: controller.retry_delays_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn a_locked_generic_device_is_in_use() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (old, new) = (file.reopen().unwrap(), file.reopen().unwrap());
        lock(&old, Duration::ZERO).unwrap();
        let waiter = std::thread::spawn(move || lock(&new, LOCK_TIMEOUT).map(|()| new));
        std::thread::sleep(Duration::from_millis(50));
        drop(old);
        let _new = waiter.join().unwrap().unwrap();
        assert!(matches!(lock(file.as_file(), Duration::ZERO), Err(Unsuitable::InUse)));
    }

    #[test]
    fn releases_with_the_command_reuse_bug_are_recognised() {
        for release in ["6.10.0", "6.12.43+deb13-cloud-amd64", "6.13.2-arch1"] {
            assert!(has_command_reuse_bug(release), "{release}");
        }
        for release in ["5.19", "6.1.0-40-amd64", "6.9.12", "6.14.0-rc3", "7.0", ""] {
            assert!(!has_command_reuse_bug(release), "{release}");
        }
    }

    #[test]
    fn a_generic_device_maps_to_its_block_device() {
        let with_path = |name: &str| disk_named(&Path::new("/sys/devices/pci0000:00/nvme/nvme0").join(name));
        assert_eq!(with_path("ng0n2"), Some("/dev/nvme0n2".into()));
        assert_eq!(with_path("nvme0"), None);
        assert_eq!(disk_of(&std::fs::metadata("/dev/null").unwrap()), None);
        assert_eq!(disk_of(&std::fs::metadata("/").unwrap()), None);
    }

    #[test]
    fn only_a_whole_namespace_of_one_local_controller_is_used() {
        let local = ("nvme0n1/device/transport", "pcie\n");
        let generic = ("nvme0n1/device/ng0n1/dev", "244:1\n");
        let reason = |files: &[(&str, &str)]| {
            SysfsNamespace::from_sysfs(&dir(files).path().join("nvme0n1")).unwrap_err()
        };
        assert!(reason(&[local, generic, ("nvme0n1/partition", "1")]).contains("partition"));
        assert!(reason(&[local]).contains("no generic device"));
        assert!(reason(&[generic, ("nvme0n1/device/transport", "tcp\n")]).contains("over tcp"));
        assert!(reason(&[generic]).contains("multipath"));
        assert!(reason(&[local, generic, ("nvme0n1/queue/zoned", "host-managed\n")]).contains("zoned"));
        assert!(SysfsNamespace::from_sysfs(Path::new("/sys/block/sda")).unwrap_err().contains("not an NVMe"));
        let root = dir(&[local, generic, ("nvme0n1/queue/zoned", "none\n")]);
        let namespace = SysfsNamespace::from_sysfs(&root.path().join("nvme0n1")).unwrap();
        assert_eq!(
            (namespace.generic.as_str(), namespace.generic_number().as_deref()),
            ("ng0n1", Some("244:1"))
        );
    }
}
