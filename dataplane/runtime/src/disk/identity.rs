//! A disk's self-reported identity, used to detect that it was replaced by another disk.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ashlar_nvme::{ControllerInfo, NamespaceInfo};

/// The identifying attributes in a disk's sysfs directory.
const ATTRIBUTES: [&str; 8] = [
    "wwid",
    "serial",
    "device/wwid",
    "device/serial",
    "device/model",
    "dm/uuid",
    "md/uuid",
    "loop/backing_file",
];

/// The sysfs directory of block devices.
const BLOCK_DEVICES: &str = "/sys/dev/block";

/// Returns the sysfs directory of an open block device.
fn sysfs_dir(block: &File) -> Option<PathBuf> {
    let number = block.metadata().ok()?.rdev();
    Some(Path::new(BLOCK_DEVICES).join(format!("{}:{}", libc::major(number), libc::minor(number))))
}

/// Returns true if an open block device has been removed from the kernel.
pub(super) fn is_gone(block: &File) -> bool {
    // Without sysfs mounted, a missing directory proves nothing.
    Path::new(BLOCK_DEVICES).exists() && sysfs_dir(block).is_some_and(|dir| !dir.exists())
}

/// Returns a block device's identity; empty if it reports none.
pub(super) fn of_block(block: &File) -> String {
    let dir = sysfs_dir(block).and_then(|dir| std::fs::canonicalize(dir).ok());
    dir.map_or(String::new(), |dir| from_sysfs(&dir))
}

fn from_sysfs(dir: &Path) -> String {
    let text = |path: PathBuf| std::fs::read_to_string(path).ok();
    let part = text(dir.join("partition"));
    // A partition is identified by its disk, in the parent directory.
    let disk = if part.is_some() { dir.parent().unwrap_or(dir) } else { dir };
    let names = ATTRIBUTES.iter().filter_map(|name| text(disk.join(name)));
    let part = part.map(|number| format!("partition {number}"));
    let names: Vec<_> = names.chain(part).map(|name| name.trim().to_owned()).collect();
    names.into_iter().filter(|name| !name.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Returns the identity of a namespace on a VFIO controller.
pub(super) fn of_namespace(controller: &ControllerInfo, nsid: u32, info: &NamespaceInfo) -> String {
    let mut names = vec![format!("{} {}", controller.model, controller.serial), format!("namespace {nsid}")];
    for (name, bytes) in [("NGUID", &info.nguid[..]), ("EUI-64", &info.eui64[..])] {
        if bytes.iter().any(|byte| *byte != 0) {
            names.push(format!("{name} {}", hex::encode(bytes)));
        }
    }
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_and_partition_identities_come_from_sysfs() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, part) = (dir.path().join("sda"), dir.path().join("sda/sda2"));
        std::fs::create_dir_all(disk.join("device")).unwrap();
        std::fs::create_dir(&part).unwrap();
        assert_eq!(from_sysfs(&disk), "");
        std::fs::write(disk.join("device/wwid"), "naa.5000c500a1b2c3d4\n").unwrap();
        std::fs::write(disk.join("device/model"), "DISK  \n").unwrap();
        std::fs::write(part.join("partition"), "2\n").unwrap();
        assert_eq!(from_sysfs(&disk), "naa.5000c500a1b2c3d4, DISK");
        assert_eq!(from_sysfs(&part), "naa.5000c500a1b2c3d4, DISK, partition 2");
    }

    #[test]
    fn a_namespace_identity_includes_its_controller_and_unique_ids() {
        let mut page = [0; 4096];
        (page[0], page[130], page[104], page[127]) = (8, 9, 0xAB, 1);
        let info = NamespaceInfo::parse(&page).unwrap();
        let mut controller = ControllerInfo::default();
        (controller.serial, controller.model) = ("S1".into(), "Fast".into());
        let nguid = format!("ab{}", "0".repeat(30));
        let name = of_namespace(&controller, 2, &info);
        assert_eq!(name, format!("Fast S1, namespace 2, NGUID {nguid}, EUI-64 0000000000000001"));
    }
}
