//! Determines whether the kernel's disks are in use, and by what.
//!
//! Exclusive users hold a kernel claim on the disk: file systems (including those visible only in a
//! container), swap, ZFS, RAID, device mapper and Ashlar nodes. An exclusive open detects all of them; the
//! other checks only identify the user. Programs that open a disk without a claim, such as QEMU, are found by
//! scanning the open files of all processes.
//!
//! Not detected: loop devices and kernel targets (nvmet) on top of a disk, programs that use its generic
//! device (`/dev/ng0n1`), and, from within a container, processes outside it.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::bind::{BindError, Sysfs, entries};

/// How long to tolerate a brief open, such as udev's probe of a new disk.
const BRIEF_OPEN_MAX: Duration = Duration::from_secs(1);

/// A disk or partition.
struct SysfsDisk {
    /// Its sysfs directory.
    dir: PathBuf,
    /// `/dev/nvme0n1`.
    device: String,
    /// As MAJOR:MINOR.
    number: String,
}

impl SysfsDisk {
    fn from_sysfs(dir: PathBuf) -> Self {
        let name = dir.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
        let number = fs::read_to_string(dir.join("dev")).unwrap_or_default().trim().to_owned();
        Self { dir, device: format!("/dev/{name}"), number }
    }

    fn holder(&self) -> Option<String> {
        let holder = entries(&self.dir.join("holders")).into_iter().next()?;
        Some(format!("it is a member of {}", holder.file_name()?.to_string_lossy()))
    }
}

impl Sysfs {
    /// Fails if any of the disks and partitions, given as sysfs directories, is mounted, used as swap, a
    /// member of another device, or open.
    pub(super) fn check_unused(&self, dirs: Vec<PathBuf>) -> Result<(), BindError> {
        let disks: Vec<SysfsDisk> = dirs.into_iter().map(SysfsDisk::from_sysfs).collect();
        let until = Instant::now() + BRIEF_OPEN_MAX;
        loop {
            let opener = self.opener(&disks);
            // Check on every pass: the process that had it open may have been about to mount it.
            self.check_claims(&disks)?;
            match opener {
                None => return Ok(()),
                Some((disk, by)) if Instant::now() >= until => return Err(BindError::InUse { disk, by }),
                Some(_) => std::thread::sleep(BRIEF_OPEN_MAX / 20),
            }
        }
    }

    /// Fails if any of them is claimed exclusively.
    fn check_claims(&self, disks: &[SysfsDisk]) -> Result<(), BindError> {
        for entry in disks {
            let by = entry.holder().or_else(|| self.mount("self", entry)).or_else(|| self.swap(entry));
            let by = match by {
                None if self.is_claimed(entry)? => Some(self.claimant(entry)),
                by => by,
            };
            if let Some(by) = by {
                return Err(BindError::InUse { disk: entry.device.clone(), by });
            }
        }
        Ok(())
    }

    /// Describes the disk's mount as seen by `process` (a pid or `self`), if any.
    fn mount(&self, process: &str, entry: &SysfsDisk) -> Option<String> {
        let mounts = fs::read_to_string(self.path(&format!("/proc/{process}/mountinfo"))).ok()?;
        let mount = mounts.lines().find_map(|line| {
            let words: Vec<&str> = line.split(' ').collect();
            let source = words.iter().position(|word| *word == "-").and_then(|at| words.get(at + 2));
            let is_match =
                words.get(2) == Some(&entry.number.as_str()) || source == Some(&entry.device.as_str());
            if is_match { words.get(4).map(|at| (*at).to_owned()) } else { None }
        })?;
        Some(if mount == "/" {
            "it holds the root file system".into()
        } else {
            format!("it is mounted at {mount}")
        })
    }

    fn swap(&self, entry: &SysfsDisk) -> Option<String> {
        let swaps = fs::read_to_string(self.path("/proc/swaps")).unwrap_or_default();
        let used = swaps.lines().any(|line| line.split_whitespace().next() == Some(&entry.device));
        used.then(|| "it is used as swap".into())
    }

    /// Returns true if the disk is claimed exclusively. A disk that exists but cannot be accessed counts as
    /// unused.
    fn is_claimed(&self, entry: &SysfsDisk) -> Result<bool, BindError> {
        let exclusive = libc::O_EXCL | libc::O_NONBLOCK;
        match File::options().read(true).custom_flags(exclusive).open(self.path(&entry.device)) {
            Ok(_) => Ok(false),
            Err(error) => match error.raw_os_error() {
                Some(libc::EBUSY) => Ok(true),
                Some(libc::ENXIO | libc::ENODEV | libc::ENOMEDIUM) => Ok(false),
                _ => Err(BindError::CheckFailed { disk: entry.device.clone(), source: error }),
            },
        }
    }

    /// Describes the holder of a claim that the other checks did not identify.
    fn claimant(&self, entry: &SysfsDisk) -> String {
        let mount = self.processes().find_map(|process| {
            Some(format!(
                "{} in the mount namespace of {}",
                self.mount(&process, entry)?,
                self.name(&process)
            ))
        });
        mount.or_else(|| Some(self.opener(std::slice::from_ref(entry))?.1)).unwrap_or_else(|| {
            "the kernel has claimed it exclusively, for example for ZFS or a multi-device btrfs".into()
        })
    }

    /// Finds one of these disks that a process has open. Returns the disk and a description of the process.
    fn opener(&self, disks: &[SysfsDisk]) -> Option<(String, String)> {
        self.processes().find_map(|process| {
            let files = entries(&self.path(&format!("/proc/{process}/fd")));
            let open = files.iter().find_map(|file| {
                let target = fs::read_link(file).ok()?;
                disks.iter().find(|entry| target == Path::new(&entry.device))
            })?;
            Some((open.device.clone(), format!("{} has it open", self.name(&process))))
        })
    }

    fn processes(&self) -> impl Iterator<Item = String> {
        let names = entries(&self.path("/proc")).into_iter();
        let names = names.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        names.filter(|name| name.bytes().all(|byte| byte.is_ascii_digit()))
    }

    fn name(&self, process: &str) -> String {
        let name = fs::read_to_string(self.path(&format!("/proc/{process}/comm"))).unwrap_or_default();
        format!("process {process} ({})", name.trim())
    }
}
