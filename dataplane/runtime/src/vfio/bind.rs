//! Binds an NVMe controller to vfio-pci and back to the kernel's driver, through sysfs.
//!
//! Either direction can resume after any step. `driver_override` names the intended driver and is written
//! first, so rerunning the same command recovers from a crash at any step.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::PciAddress;

/// The PCI class of NVMe controllers: mass storage, non-volatile memory, NVM Express.
const NVME_CLASS: &str = "0x010802";

const VFIO: &str = "vfio-pci";

/// The parameter that lets VFIO accept devices without an IOMMU. Absent if the kernel was built without that
/// mode.
const NO_IOMMU_PARAMETER: &str = "/sys/module/vfio/parameters/enable_unsafe_noiommu_mode";

/// How long to wait for a node to close a controller that was removed from it. Controllers advertise up to a
/// few seconds, but take far less.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a controller could not be bound or unbound. Nothing was changed unless the variant says so.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// No PCI function exists at this address.
    #[error("no PCI device exists at {0}")]
    NotFound(PciAddress),
    /// The device is not an NVMe controller. Holds its PCI class.
    #[error("{0} is not an NVMe controller (PCI class {1})")]
    NotNvme(PciAddress, String),
    /// One of the controller's disks is in use.
    #[error("{disk} is in use: {by}")]
    InUse {
        /// The disk or partition.
        disk: String,
        /// A description of what is using it.
        by: String,
    },
    /// One of the controller's disks could not be opened to check whether it is in use.
    #[error("cannot determine whether {disk} is in use: {source}")]
    CheckFailed {
        /// The disk or partition.
        disk: String,
        /// The OS error.
        source: io::Error,
    },
    /// The vfio-pci module is not loaded.
    #[error("the vfio-pci kernel module is not loaded; run `modprobe vfio-pci`")]
    NoVfio,
    /// There is no IOMMU, and no-IOMMU mode is not enabled.
    #[error(
        "{0} has no IOMMU; enable it in the firmware and the kernel (intel_iommu=on), or accept \
         unprotected DMA by writing Y to {NO_IOMMU_PARAMETER}, if the kernel supports that"
    )]
    NoIommu(PciAddress),
    /// All steps succeeded, but the device has the wrong driver. Holds that driver's name.
    #[error("all steps succeeded, but {0} is bound to {1}; see the kernel log")]
    NoEffect(PciAddress, String),
    /// The kernel rejected a step. Earlier steps were applied, and rerunning the command resumes.
    #[error("cannot {step}: {source}")]
    Step {
        /// The step that failed.
        step: String,
        /// The OS error.
        source: io::Error,
    },
}

/// One write to a file of sysfs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindStep {
    /// The file.
    pub file: PathBuf,
    /// The text to write.
    pub text: String,
}

/// The machine's sysfs and procfs below a root directory, which is `/` except in tests.
#[derive(Clone, Debug)]
pub struct Sysfs {
    root: PathBuf,
}

impl Default for Sysfs {
    fn default() -> Self {
        Self::at("/")
    }
}

impl Sysfs {
    /// Uses the `/sys` and `/proc` trees below `root`.
    #[must_use]
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    fn device(&self, address: PciAddress) -> PathBuf {
        self.path(&format!("/sys/bus/pci/devices/{address}"))
    }

    /// Returns the driver that the device is bound to.
    #[must_use]
    pub fn driver(&self, address: PciAddress) -> Option<String> {
        let link = fs::read_link(self.device(address).join("driver")).ok()?;
        Some(link.file_name()?.to_str()?.to_owned())
    }

    /// Returns the steps that bind the controller to vfio-pci; empty if it is already bound.
    ///
    /// # Errors
    /// [`BindError`], most commonly because one of its disks is in use.
    pub fn bind_steps(&self, address: PciAddress) -> Result<Vec<BindStep>, BindError> {
        self.check_device(address)?;
        let driver = self.driver(address);
        if driver.as_deref() == Some(VFIO) && self.driver_override(address).as_deref() == Some(VFIO) {
            return Ok(Vec::new());
        }
        if !self.path("/sys/bus/pci/drivers").join(VFIO).exists() {
            return Err(BindError::NoVfio);
        }
        self.check_iommu(address)?;
        self.check_unused(self.disks(address))?;
        Ok(self.steps(address, VFIO, driver))
    }

    /// Returns the steps that bind the controller back to the kernel's driver; empty if it is already bound.
    /// Waits briefly for a process that has it open and may be about to close it.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn unbind_steps(&self, address: PciAddress) -> Result<Vec<BindStep>, BindError> {
        self.check_device(address)?;
        let driver = self.driver(address);
        let ours = driver.as_deref() == Some(VFIO) || self.driver_override(address).is_some();
        if !ours && driver.is_some() {
            return Ok(Vec::new());
        }
        // The kernel's unbind would block until the process that has the device closes it.
        let until = Instant::now() + CLOSE_TIMEOUT;
        while driver.as_deref() == Some(VFIO) && self.is_group_open(address) {
            if Instant::now() >= until {
                return Err(BindError::InUse {
                    disk: address.to_string(),
                    by: "a process has it open through VFIO".into(),
                });
            }
            std::thread::sleep(CLOSE_TIMEOUT / 100);
        }
        Ok(self.steps(address, "\n", driver.filter(|driver| driver == VFIO)))
    }

    /// Executes the steps in order and verifies that the controller has the intended driver.
    ///
    /// # Errors
    /// [`BindError::Step`], [`BindError::NoEffect`].
    pub fn apply(&self, address: PciAddress, steps: &[BindStep]) -> Result<(), BindError> {
        for BindStep { file, text } in steps {
            fs::write(file, text).map_err(|source| {
                let step = format!("write {} to {}", text.trim(), file.display());
                BindError::Step { step, source }
            })?;
        }
        let Some(first) = steps.first() else { return Ok(()) };
        let driver = self.driver(address);
        let has_vfio = driver.as_deref() == Some(VFIO);
        if has_vfio == (first.text == VFIO) {
            Ok(())
        } else {
            Err(BindError::NoEffect(address, driver.unwrap_or_else(|| "no driver".into())))
        }
    }

    /// Returns the steps that set the driver override, unbind the current driver, and make the kernel probe
    /// again.
    fn steps(&self, address: PciAddress, target_driver: &str, driver: Option<String>) -> Vec<BindStep> {
        let device = self.device(address);
        let mut steps =
            vec![BindStep { file: device.join("driver_override"), text: target_driver.to_owned() }];
        if driver.is_some_and(|driver| driver != target_driver) {
            steps.push(BindStep { file: device.join("driver/unbind"), text: address.to_string() });
        }
        steps.push(BindStep { file: self.path("/sys/bus/pci/drivers_probe"), text: address.to_string() });
        steps
    }

    /// Whether a process has its IOMMU group open.
    fn is_group_open(&self, address: PciAddress) -> bool {
        let Ok(link) = fs::read_link(self.device(address).join("iommu_group")) else { return false };
        let Some(number) = link.file_name().and_then(|name| name.to_str()) else { return false };
        ["", "noiommu-"].iter().any(|kind| {
            let group = self.path(&format!("/dev/vfio/{kind}{number}"));
            let opened = fs::File::options().read(true).write(true).open(group);
            opened.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
        })
    }

    /// Returns the device's driver override, if set.
    fn driver_override(&self, address: PciAddress) -> Option<String> {
        let text = fs::read_to_string(self.device(address).join("driver_override")).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty() && text != "(null)")
    }

    fn check_device(&self, address: PciAddress) -> Result<(), BindError> {
        let class = fs::read_to_string(self.device(address).join("class"));
        let class = class.map_err(|_| BindError::NotFound(address))?.trim().to_owned();
        if class == NVME_CLASS { Ok(()) } else { Err(BindError::NotNvme(address, class)) }
    }

    /// Fails early for a device that vfio-pci would reject after the kernel's driver has been unbound.
    fn check_iommu(&self, address: PciAddress) -> Result<(), BindError> {
        let accepted =
            || fs::read_to_string(self.path(NO_IOMMU_PARAMETER)).is_ok_and(|mode| mode.trim() == "Y");
        let protected = self.device(address).join("iommu_group").exists();
        if protected || accepted() { Ok(()) } else { Err(BindError::NoIommu(address)) }
    }

    /// Returns the sysfs directories of the controller's disks and their partitions. With native multipath,
    /// a disk belongs to the subsystem, and the controller has only a differently named path to it.
    fn disks(&self, address: PciAddress) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for controller in entries(&self.device(address).join("nvme")) {
            for entry in entries(&controller) {
                let name =
                    entry.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
                if !name.starts_with("nvme") || !entry.join("dev").exists() && !entry.join("size").exists() {
                    continue;
                }
                // nvme0c1n1 is controller 1's path to the disk nvme0n1.
                let shared = match (name.find('c'), name.rfind('n')) {
                    (Some(from), Some(to)) if from < to => format!("{}{}", &name[..from], &name[to..]),
                    _ => name,
                };
                let disk = self.path("/sys/class/block").join(shared);
                let disk = if disk.exists() { disk } else { entry };
                found.extend(entries(&disk).into_iter().filter(|part| part.join("partition").exists()));
                found.push(disk);
            }
        }
        found
    }
}

/// Lists a directory, sorted; empty if it does not exist.
pub(super) fn entries(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    struct Fake {
        dir: TempDir,
        address: PciAddress,
    }

    impl Fake {
        /// Creates a machine with an NVMe controller bound to the kernel's driver.
        fn new() -> Self {
            let fake = Self { dir: tempfile::tempdir().unwrap(), address: "0000:01:00.0".parse().unwrap() };
            fake.put("sys/bus/pci/devices/0000:01:00.0/class", "0x010802\n");
            fake.put("sys/bus/pci/devices/0000:01:00.0/driver_override", "(null)\n");
            fake.put("sys/bus/pci/devices/0000:01:00.0/iommu_group/type", "DMA\n");
            fake.put("sys/bus/pci/devices/0000:01:00.0/nvme/nvme0/nvme0n1/dev", "259:0\n");
            fake.put("sys/class/block/nvme0n1/dev", "259:0\n");
            fake.put("sys/class/block/nvme0n1/nvme0n1p1/dev", "259:1\n");
            fake.put("sys/class/block/nvme0n1/nvme0n1p1/partition", "1\n");
            fake.put("dev/nvme0n1", "");
            fake.put("dev/nvme0n1p1", "");
            fake.put("proc/self/mountinfo", "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n");
            fake.put("proc/swaps", "Filename Type\n/dev/sda2 partition\n");
            fake.put("sys/bus/pci/drivers_probe", "");
            fs::create_dir_all(fake.dir.path().join("sys/bus/pci/drivers/vfio-pci")).unwrap();
            fs::create_dir_all(fake.dir.path().join("sys/bus/pci/drivers/nvme")).unwrap();
            fake.set_driver(Some("nvme"));
            fake
        }

        fn put(&self, path: &str, text: &str) {
            let path = self.dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        /// Simulates the kernel binding the device to `driver`.
        fn set_driver(&self, driver: Option<&str>) {
            let link = self.dir.path().join("sys/bus/pci/devices/0000:01:00.0/driver");
            let _ = fs::remove_file(&link);
            if let Some(driver) = driver {
                symlink(self.dir.path().join("sys/bus/pci/drivers").join(driver), link).unwrap();
            }
        }

        fn sysfs(&self) -> Sysfs {
            Sysfs::at(self.dir.path())
        }

        fn texts(steps: &[BindStep]) -> Vec<(String, String)> {
            let name = |step: &BindStep| step.file.file_name().unwrap().to_string_lossy().into_owned();
            steps.iter().map(|step| (name(step), step.text.clone())).collect()
        }
    }

    fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
    }

    const ADDRESS: &str = "0000:01:00.0";

    #[test]
    fn bind_and_unbind_are_idempotent() {
        let fake = Fake::new();
        let sysfs = fake.sysfs();
        let steps = sysfs.bind_steps(fake.address).unwrap();
        let expected =
            owned(&[("driver_override", "vfio-pci"), ("unbind", ADDRESS), ("drivers_probe", ADDRESS)]);
        assert_eq!(Fake::texts(&steps), expected);
        // The kernel would have changed the driver.
        assert!(matches!(sysfs.apply(fake.address, &steps), Err(BindError::NoEffect(..))));
        fake.set_driver(Some("vfio-pci"));
        assert_eq!(sysfs.bind_steps(fake.address).unwrap(), []);
        let back = sysfs.unbind_steps(fake.address).unwrap();
        let expected = owned(&[("driver_override", "\n"), ("unbind", ADDRESS), ("drivers_probe", ADDRESS)]);
        assert_eq!(Fake::texts(&back), expected);
        fake.put("sys/bus/pci/devices/0000:01:00.0/driver_override", "\n");
        fake.set_driver(Some("nvme"));
        assert_eq!(sysfs.unbind_steps(fake.address).unwrap(), []);
    }

    #[test]
    fn both_directions_resume_after_a_crash_at_any_step() {
        let fake = Fake::new();
        let sysfs = fake.sysfs();
        // After the first step.
        fake.put("sys/bus/pci/devices/0000:01:00.0/driver_override", "vfio-pci\n");
        assert_eq!(sysfs.bind_steps(fake.address).unwrap().len(), 3);
        let back = sysfs.unbind_steps(fake.address).unwrap();
        assert_eq!(Fake::texts(&back), owned(&[("driver_override", "\n"), ("drivers_probe", ADDRESS)]));
        // After the second step: no driver is bound.
        fake.set_driver(None);
        let on = sysfs.bind_steps(fake.address).unwrap();
        assert_eq!(Fake::texts(&on), owned(&[("driver_override", "vfio-pci"), ("drivers_probe", ADDRESS)]));
        let back = sysfs.unbind_steps(fake.address).unwrap();
        assert_eq!(Fake::texts(&back), owned(&[("driver_override", "\n"), ("drivers_probe", ADDRESS)]));
    }

    #[test]
    fn a_controller_in_use_is_not_bound() {
        let bind_error = |prepare: &dyn Fn(&Fake)| {
            let fake = Fake::new();
            prepare(&fake);
            fake.sysfs().bind_steps(fake.address).unwrap_err().to_string()
        };
        let root = "22 1 259:1 / / rw - ext4 /dev/root rw\n";
        let text = bind_error(&|fake| fake.put("proc/self/mountinfo", root));
        assert_eq!(text, "/dev/nvme0n1p1 is in use: it holds the root file system");
        let data = "22 1 0:40 / /srv rw - btrfs /dev/nvme0n1 rw\n";
        let text = bind_error(&|fake| fake.put("proc/self/mountinfo", data));
        assert_eq!(text, "/dev/nvme0n1 is in use: it is mounted at /srv");
        let text = bind_error(&|fake| fake.put("proc/swaps", "Filename\n/dev/nvme0n1p1 partition\n"));
        assert!(text.contains("used as swap"), "{text}");
        let text = bind_error(&|fake| fake.put("sys/class/block/nvme0n1/holders/dm-0/dev", "253:0\n"));
        assert!(text.contains("dm-0"), "{text}");
        let text = bind_error(&|fake| {
            fake.put("proc/77/comm", "qemu\n");
            fake.put("proc/77/fd/0", "");
            symlink("/dev/nvme0n1p1", fake.dir.path().join("proc/77/fd/9")).unwrap();
        });
        assert_eq!(text, "/dev/nvme0n1p1 is in use: process 77 (qemu) has it open");
        let text = bind_error(&|fake| fs::remove_file(fake.dir.path().join("dev/nvme0n1")).unwrap());
        assert!(text.contains("cannot determine whether /dev/nvme0n1 is in use"), "{text}");
        let text = bind_error(&|fake| fake.put("sys/bus/pci/devices/0000:01:00.0/class", "0x020000\n"));
        assert!(text.contains("not an NVMe controller"), "{text}");
        let other = Fake::new().sysfs().bind_steps("0000:02:00.0".parse().unwrap());
        assert!(matches!(other, Err(BindError::NotFound(_))));
    }

    #[test]
    fn a_disk_mounted_during_the_check_is_in_use() {
        let fake = Fake::new();
        fake.put("proc/77/fd/0", "");
        let open = fake.dir.path().join("proc/77/fd/9");
        symlink("/dev/nvme0n1", &open).unwrap();
        let error = std::thread::scope(|threads| {
            threads.spawn(|| {
                std::thread::sleep(Duration::from_millis(200));
                fake.put("proc/self/mountinfo", "22 1 259:0 / /srv rw - xfs /dev/nvme0n1 rw\n");
                fs::remove_file(&open).unwrap();
            });
            fake.sysfs().bind_steps(fake.address).unwrap_err()
        });
        assert_eq!(error.to_string(), "/dev/nvme0n1 is in use: it is mounted at /srv");
    }

    #[test]
    fn binding_without_an_iommu_requires_noiommu_mode() {
        let fake = Fake::new();
        fs::remove_dir_all(fake.dir.path().join("sys/bus/pci/devices/0000:01:00.0/iommu_group")).unwrap();
        let bind_error = |fake: &Fake| fake.sysfs().bind_steps(fake.address).unwrap_err().to_string();
        assert!(bind_error(&fake).contains("has no IOMMU"));
        fake.put(NO_IOMMU_PARAMETER.trim_start_matches('/'), "N\n");
        assert!(bind_error(&fake).contains(NO_IOMMU_PARAMETER));
        fake.put(NO_IOMMU_PARAMETER.trim_start_matches('/'), "Y\n");
        assert_eq!(fake.sysfs().bind_steps(fake.address).unwrap().len(), 3);
    }

    #[test]
    fn a_multipath_path_resolves_to_its_shared_disk() {
        let fake = Fake::new();
        let nvme = fake.dir.path().join("sys/bus/pci/devices/0000:01:00.0/nvme/nvme0");
        fs::rename(nvme.join("nvme0n1"), nvme.join("nvme0c0n1")).unwrap();
        fake.put("sys/class/block/nvme0n1/holders/md0/dev", "9:0\n");
        let error = fake.sysfs().bind_steps(fake.address).unwrap_err();
        assert_eq!(error.to_string(), "/dev/nvme0n1 is in use: it is a member of md0");
    }
}
