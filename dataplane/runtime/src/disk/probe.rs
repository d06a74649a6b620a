//! Finding out which disk is at a path without claiming it: no lock, no exclusive open, no write.
//!
//! Every function here may block for as long as the disk or its file system does.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::passthrough;
use crate::sys;

/// The unit in which [`DiskProbe::read_ends`] reads, in bytes: a multiple of every supported block size.
const PAGE_BYTES: usize = 4096;

/// Kinds of name and the sysfs attributes that hold them, most specific first. The namespaces of an NVMe
/// controller share `device/serial`, for example, and differ in `wwid`.
const NAME_ATTRIBUTES: [(&str, &str); 7] = [
    ("dm-uuid", "dm/uuid"),
    ("md-uuid", "md/uuid"),
    ("wwid", "wwid"),
    ("wwid", "device/wwid"),
    ("serial", "serial"),
    ("serial", "device/serial"),
    ("dm-name", "dm/name"),
];

/// The NVMe model and the SCSI vendor that Ashlar's targets report, apart from case.
const OWN_PRODUCT: &str = "ashlar";

/// Maximum number of block devices that are examined for one [`DiskStack`].
const STACK_DEVICES_MAX: usize = 1024;

/// The names under which a disk or file can be recognised again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskNames {
    /// Names that survive a reboot, most specific first. The first word of each is its kind, as in
    /// `wwid naa.5000c500a1b2c3d4`. Empty for a disk that reports none.
    pub persistent: Vec<String>,
    /// Identifies a block device until it is removed or the machine reboots. `None` for other disks.
    pub attachment: Option<String>,
}

impl DiskNames {
    /// Returns the names of an open file or block device.
    pub(super) fn of_open(file: &File) -> Self {
        match file.metadata() {
            Ok(metadata) if metadata.file_type().is_block_device() => Self::of_block(metadata.rdev()),
            Ok(metadata) => Self::of_file(&metadata, sys::fs::has_stable_inodes(file)),
            Err(_) => Self::default(),
        }
    }

    /// The device number of the file system is left out: it changes when disks are enumerated differently.
    fn of_file(metadata: &Metadata, has_stable_inodes: bool) -> Self {
        let inode = has_stable_inodes.then(|| format!(" inode {}", metadata.ino()));
        // File systems reuse inode numbers, so the number alone would match a file that was recreated.
        let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let created = created.map(|time| format!(" created {}.{:09}", time.as_secs(), time.subsec_nanos()));
        let parts: String = inode.into_iter().chain(created).collect();
        let name = (!parts.is_empty()).then(|| format!("file{parts}"));
        Self { persistent: name.into_iter().collect(), attachment: None }
    }

    fn of_block(number: u64) -> Self {
        fs::canonicalize(sysfs(number)).map(|dir| Self::from_sysfs(&dir)).unwrap_or_default()
    }

    /// Returns the names of the disk or partition that sysfs describes in `dir`.
    fn from_sysfs(dir: &Path) -> Self {
        let start_sectors = number(&dir.join("start"));
        let disk = if start_sectors.is_some() { dir.parent().unwrap_or(dir) } else { dir };
        let named = |(kind, file): &(&str, &str)| Some(format!("{kind} {}", text(&disk.join(file))?));
        let mut persistent: Vec<_> = NAME_ATTRIBUTES.iter().filter_map(named).collect();
        if let Some(backing) = text(&disk.join("loop/backing_file")) {
            // The file may be out of reach: deleted, or in another mount namespace.
            persistent.extend(
                DiskProbe::of_file(Path::new(&backing)).into_iter().flat_map(|names| names.persistent),
            );
            persistent.push(format!("loop {backing}"));
        }
        let offset_bytes = start_sectors.unwrap_or(0) * 512 + number(&disk.join("loop/offset")).unwrap_or(0);
        if offset_bytes > 0 {
            persistent.iter_mut().for_each(|name| name.push_str(&format!(" at byte {offset_bytes}")));
        }
        // The sysfs inode changes when a disk is added again, `diskseq` (Linux 5.15) also with its medium.
        let boot = text(Path::new("/proc/sys/kernel/random/boot_id"));
        let attachment = boot.zip(fs::metadata(dir).ok()).map(|(boot, metadata)| {
            format!("{boot}/{}/{}", metadata.ino(), number(&disk.join("diskseq")).unwrap_or(0))
        });
        Self { persistent, attachment }
    }
}

/// The disks and files from which a block device gets its contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskStack {
    /// The disk of a partition, the members of a mapped or RAID device, the file of a loop device and the device of its
    /// file system, and so on downwards.
    pub lower: Vec<DiskNames>,
    /// True if the block device or one of those is a volume of any Ashlar cluster that this machine has connected.
    pub has_volume: bool,
}

impl DiskStack {
    /// Returns the stack of the disk or partition that sysfs describes in `dir`.
    fn from_sysfs(dir: &Path) -> Self {
        let mut stack = Self::default();
        let mut dirs: Vec<_> = fs::canonicalize(dir).into_iter().collect();
        let mut examined = 0;
        while let Some(dir) = dirs.get(examined).filter(|_| examined < STACK_DEVICES_MAX).cloned() {
            if examined > 0 {
                stack.lower.push(DiskNames::from_sysfs(&dir));
            }
            examined += 1;
            let is_own = |file| text(&dir.join(file)).is_some_and(|it| it.eq_ignore_ascii_case(OWN_PRODUCT));
            stack.has_volume |= is_own("device/model") || is_own("device/vendor");
            let members = fs::read_dir(dir.join("slaves")).into_iter().flatten().flatten();
            let mut below: Vec<_> = members.map(|entry| entry.path()).collect();
            below.extend(dir.join("start").exists().then(|| dir.join("..")));
            if let Some(backing) = text(&dir.join("loop/backing_file")).map(PathBuf::from)
                && let Ok(metadata) = fs::metadata(&backing)
            {
                if metadata.file_type().is_block_device() {
                    below.push(sysfs(metadata.rdev()));
                } else {
                    stack.lower.extend(DiskProbe::of_file(&backing));
                    below.push(sysfs(metadata.dev()));
                }
            }
            for lower in below.iter().filter_map(|path| fs::canonicalize(path).ok()) {
                if !dirs.contains(&lower) {
                    dirs.push(lower);
                }
            }
        }
        stack
    }
}

/// A regular file or block device, as far as it is known without reading it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskProbe {
    /// The file or block device itself, with all links resolved.
    pub target: PathBuf,
    /// Whether the disk is a block device.
    pub is_block: bool,
    /// The disk's size in bytes; 0 for a block device without a medium.
    pub size_bytes: u64,
    /// The names by which the disk can be recognised after a restart.
    pub names: DiskNames,
    /// What a block device is built from; nothing for a file.
    pub stack: DiskStack,
}

impl DiskProbe {
    /// Describes the disk at `path`. Sends no command to a block device.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the path does not exist; another kind if it is not a readable disk.
    pub fn at(path: &Path) -> io::Result<Self> {
        let target = fs::canonicalize(path)?;
        let metadata = fs::metadata(&target)?;
        if let Some(disk) = passthrough::disk_of(&metadata) {
            return Self::at(&disk);
        }
        if metadata.file_type().is_block_device() {
            let sectors = number(&sysfs(metadata.rdev()).join("size"));
            let sectors = sectors.ok_or_else(|| io::Error::other("sysfs does not describe the device"))?;
            let names = DiskNames::of_block(metadata.rdev());
            let stack = DiskStack::from_sysfs(&sysfs(metadata.rdev()));
            return Ok(Self { target, is_block: true, size_bytes: sectors * 512, names, stack });
        }
        if !metadata.is_file() {
            return Err(io::Error::other("neither a regular file nor a block device"));
        }
        let names = Self::of_file(&target)?;
        Ok(Self { target, is_block: false, size_bytes: metadata.len(), names, stack: DiskStack::default() })
    }

    fn of_file(path: &Path) -> io::Result<DiskNames> {
        let file = File::options().read(true).custom_flags(libc::O_PATH).open(path)?;
        Ok(DiskNames::of_open(&file))
    }

    /// Reads the first and the last whole 4096 bytes. A shorter file is padded with zeros.
    ///
    /// # Errors
    /// The disk cannot be opened for reading, or one of the reads fails.
    pub fn read_ends(&self) -> io::Result<[Vec<u8>; 2]> {
        // The page cache of a block device may be stale, and belongs to the device's other users.
        let flags = libc::O_NONBLOCK | if self.is_block { libc::O_DIRECT } else { 0 };
        let file = File::options().read(true).custom_flags(flags).open(&self.target)?;
        let read = |offset| {
            let mut memory = vec![0; 2 * PAGE_BYTES];
            let aligned = memory.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
            let page = &mut memory[aligned..aligned + PAGE_BYTES];
            let len = self.size_bytes.min(PAGE_BYTES as u64) as usize;
            // architecture: allows to_vec, because a probe reads no data for hosts
            file.read_exact_at(&mut page[..len], offset).map(|()| page.to_vec())
        };
        let last = (self.size_bytes / PAGE_BYTES as u64).saturating_sub(1) * PAGE_BYTES as u64;
        Ok([read(0)?, read(last)?])
    }
}

/// Lists the machine's disks and partitions that could be a missing disk under another name.
///
/// Leaves out those that have no medium or are mounted, and the members of a RAID array or multipath
/// device, which show the contents of the device that is built from them.
#[must_use]
pub fn unclaimed_block_devices() -> Vec<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    unclaimed_in(Path::new("/sys/class/block"), &mounts)
}

fn unclaimed_in(class: &Path, mounts: &str) -> Vec<PathBuf> {
    let mounted: BTreeSet<_> = mounts.lines().filter_map(|line| line.split(' ').nth(2)).collect();
    let is_unclaimed = |dir: &PathBuf| {
        let is_set = |name| number(&dir.join(name)).is_some_and(|value| value > 0);
        is_set("size")
            && !is_set("hidden")
            && !is_set("dm/suspended")
            && !fs::read_dir(dir.join("holders")).is_ok_and(|mut holders| holders.next().is_some())
            && text(&dir.join("dev")).is_some_and(|number| !mounted.contains(&*number))
    };
    let dirs = fs::read_dir(class).into_iter().flatten().flatten().map(|entry| entry.path());
    // sysfs writes `!` for the `/` of a name such as `cciss/c0d0`.
    let path = |dir: PathBuf| Some(Path::new("/dev").join(dir.file_name()?.to_str()?.replace('!', "/")));
    let mut paths: Vec<_> = dirs.filter(is_unclaimed).filter_map(path).collect();
    paths.sort();
    paths
}

fn sysfs(number: u64) -> PathBuf {
    PathBuf::from(format!("/sys/dev/block/{}:{}", libc::major(number), libc::minor(number)))
}

fn text(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned()).filter(|text| !text.is_empty())
}

fn number(path: &Path) -> Option<u64> {
    text(path)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, files: &[(&str, &str)]) {
        for (name, text) in files {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(root.join(name), text).unwrap();
        }
    }

    #[test]
    fn a_partition_is_named_by_its_disk_and_its_offset() {
        let root = tempfile::tempdir().unwrap();
        let files = [("sda/device/wwid", "naa.5\n"), ("sda/serial", "\n"), ("sda/sda2/start", "2048\n")];
        write(root.path(), &files);
        let [disk, part] = ["sda", "sda/sda2"].map(|name| DiskNames::from_sysfs(&root.path().join(name)));
        assert_eq!(disk.persistent, ["wwid naa.5"]);
        assert_eq!(part.persistent, ["wwid naa.5 at byte 1048576"]);
        assert_ne!(disk.attachment, part.attachment);
    }

    #[test]
    fn a_volume_is_found_below_partitions_and_mapped_devices() {
        let root = tempfile::tempdir().unwrap();
        let image = root.path().join("image");
        let files = [
            ("nvme1n1/device/model", "Ashlar      \n"),
            ("nvme1n1/nvme1n1p1/start", "2048\n"),
            ("sda/device/vendor", "ASHLAR  \n"),
            ("sdb/device/vendor", "ATA\n"),
            ("sdb/device/wwid", "naa.5\n"),
            ("sdb/sdb1/start", "2048\n"),
            ("image", ""),
            ("loop0/loop/backing_file", image.to_str().unwrap()),
        ];
        write(root.path(), &files);
        for (upper, lower) in
            [("dm-0", "nvme1n1/nvme1n1p1"), ("md0", "dm-0"), ("md0", "sdb"), ("dm-1", "sdb/sdb1")]
        {
            let members = root.path().join(upper).join("slaves");
            fs::create_dir_all(&members).unwrap();
            std::os::unix::fs::symlink(root.path().join(lower), members.join(lower.replace('/', "-")))
                .unwrap();
        }
        let stack = |name| DiskStack::from_sysfs(&root.path().join(name));
        assert!(
            ["nvme1n1", "nvme1n1/nvme1n1p1", "sda", "dm-0", "md0"].iter().all(|it| stack(*it).has_volume)
        );
        assert!(!stack("sdb").has_volume && !stack("dm-1").has_volume);
        let lower: Vec<_> = stack("dm-1").lower.into_iter().flat_map(|it| it.persistent).collect();
        assert_eq!(lower, ["wwid naa.5 at byte 1048576", "wwid naa.5"]);
        assert_eq!(stack("loop0").lower[0], DiskProbe::at(&image).unwrap().names);
    }

    #[test]
    fn claimed_disks_are_not_listed() {
        let root = tempfile::tempdir().unwrap();
        for (minor, name) in ["free", "empty", "mounted", "member", "hidden"].into_iter().enumerate() {
            write(&root.path().join(name), &[("size", "8\n"), ("dev", &format!("8:{minor}\n"))]);
        }
        write(root.path(), &[("empty/size", "0\n"), ("member/holders/md0", ""), ("hidden/hidden", "1\n")]);
        let listed = unclaimed_in(root.path(), "22 1 8:2 / / rw - ext4 /dev/mounted rw\n");
        assert_eq!(listed, [Path::new("/dev/free")]);
    }
}
