//! NUMA topology, for reactor placement: which cores, disks and network cards share a node.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::vfio::PciPath;

/// The NUMA nodes of a machine's cores, disks and network cards, numbered as by the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// The node of each core.
    pub cores: BTreeMap<u32, u32>,
    /// The node with the most disks; `None` if unknown.
    pub disks: Option<u32>,
    /// The node with the most of the fastest network cards that are up; `None` if unknown.
    pub network: Option<u32>,
}

impl Topology {
    /// Reads this machine's topology for the given `disks`: block devices, files, or `pci:ADDRESS`.
    #[must_use]
    pub fn read<'a>(disks: impl IntoIterator<Item = &'a Path>) -> Self {
        Self::from_sysfs(Path::new("/sys"), disks)
    }

    /// Reads the topology from the sysfs tree at `sys`.
    fn from_sysfs<'a>(sys: &Path, disks: impl IntoIterator<Item = &'a Path>) -> Self {
        let disks = disks.into_iter().filter_map(|disk| numa_node(&sysfs_dir(sys, disk)?));
        Self { cores: cores(sys), disks: most_common(disks), network: network(sys) }
    }
}

/// The node of each core, as `sys` describes it.
pub(crate) fn cores(sys: &Path) -> BTreeMap<u32, u32> {
    let mut cores = BTreeMap::new();
    for (name, dir) in entries(&sys.join("devices/system/node")) {
        let Some(node) = name.strip_prefix("node").and_then(|number| number.parse().ok()) else { continue };
        let of_node = entries(&dir).filter_map(|(name, _)| name.strip_prefix("cpu")?.parse::<u32>().ok());
        cores.extend(of_node.map(|core| (core, node)));
    }
    cores
}

/// The node of most of the fastest cards that are up.
fn network(sys: &Path) -> Option<u32> {
    let text = |dir: &Path, name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let cards = entries(&sys.join("class/net")).filter_map(|(_, card)| {
        let node = numa_node(&card).filter(|_| text(&card, "operstate").trim() == "up")?;
        Some((text(&card, "speed").trim().parse::<i64>().unwrap_or(0), node))
    });
    let cards: Vec<_> = cards.collect();
    let fastest = cards.iter().map(|(speed, _)| *speed).max()?;
    most_common(cards.into_iter().filter(|(speed, _)| *speed == fastest).map(|(_, node)| node))
}

/// Returns the sysfs directory of a disk, or of the disk that holds a file.
fn sysfs_dir(sys: &Path, disk: &Path) -> Option<PathBuf> {
    if let Some(Ok(pci)) = disk.to_str().map(str::parse::<PciPath>) {
        return Some(sys.join("bus/pci/devices").join(pci.address.to_string()));
    }
    let metadata = fs::metadata(disk).ok()?;
    let number = if metadata.file_type().is_block_device() { metadata.rdev() } else { metadata.dev() };
    Some(sys.join(format!("dev/block/{}:{}", libc::major(number), libc::minor(number))))
}

/// Returns a device's NUMA node, from the nearest sysfs ancestor that has one.
fn numa_node(device: &Path) -> Option<u32> {
    let device = fs::canonicalize(device).ok()?;
    let named = device.ancestors().find_map(|dir| fs::read_to_string(dir.join("numa_node")).ok())?;
    // -1 if the firmware does not report it.
    named.trim().parse().ok()
}

/// Returns the most frequent node; the lowest one in a tie.
fn most_common(nodes: impl Iterator<Item = u32>) -> Option<u32> {
    let mut counts = BTreeMap::new();
    nodes.for_each(|node| *counts.entry(node).or_insert(0) += 1);
    counts.into_iter().rev().max_by_key(|(_, count)| *count).map(|(node, _)| node)
}

/// Lists the names and paths in a directory; empty if it does not exist.
fn entries(dir: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Two nodes with two cores each, controllers on the second, and network cards on both.
    fn create_sysfs(sys: &Path) {
        let write = |path: &str, text: &str| {
            let path = sys.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for (node, core) in [(0, 0), (0, 2), (1, 1), (1, 3)] {
            write(&format!("devices/system/node/node{node}/cpu{core}/online"), "1\n");
        }
        write("devices/system/node/node0/cpulist", "0,2\n");
        fs::create_dir_all(sys.join("bus/pci/devices")).unwrap();
        fs::create_dir_all(sys.join("class/net")).unwrap();
        for (address, node) in
            [("0000:3b:00.0", 1), ("0000:3c:00.0", 1), ("0000:01:00.0", 0), ("0000:02:00.0", -1)]
        {
            write(&format!("devices/pci0/{address}/numa_node"), &format!("{node}\n"));
            symlink(sys.join("devices/pci0").join(address), sys.join("bus/pci/devices").join(address))
                .unwrap();
        }
        for (card, at, state, speed) in [
            ("slow", "pci0/0000:3b:00.0", "up", "1000"),
            ("fast", "pci0/0000:01:00.0", "up", "100000"),
            ("down", "pci0/0000:3c:00.0", "down", "200000"),
            ("lo", "virtual", "up", ""),
        ] {
            write(&format!("devices/{at}/net/{card}/operstate"), &format!("{state}\n"));
            write(&format!("devices/{at}/net/{card}/speed"), &format!("{speed}\n"));
            symlink(sys.join("devices").join(at).join("net").join(card), sys.join("class/net").join(card))
                .unwrap();
        }
    }

    #[test]
    fn topology_is_read_from_sysfs() {
        let sys = tempfile::tempdir().unwrap();
        create_sysfs(sys.path());
        let disks =
            ["pci:0000:3b:00.0", "pci:0000:3c:00.0/2", "pci:0000:01:00.0", "/not/there"].map(Path::new);
        let machine = Topology::from_sysfs(sys.path(), disks);
        assert_eq!(machine.cores, BTreeMap::from([(0, 0), (1, 1), (2, 0), (3, 1)]));
        assert_eq!((machine.disks, machine.network), (Some(1), Some(0)));
        // The firmware reports no node.
        assert_eq!(Topology::from_sysfs(sys.path(), [Path::new("pci:0000:02:00.0")]).disks, None);
        assert_eq!(Topology::from_sysfs(&sys.path().join("none"), disks), Topology::default());
    }

    #[test]
    fn the_disk_of_a_file_is_found() {
        let sys = tempfile::tempdir().unwrap();
        let number = fs::metadata(sys.path()).unwrap().dev();
        let disk = sys.path().join(format!("dev/block/{}:{}", libc::major(number), libc::minor(number)));
        fs::create_dir_all(&disk).unwrap();
        fs::write(disk.join("numa_node"), "3\n").unwrap();
        assert_eq!(Topology::from_sysfs(sys.path(), [sys.path()]).disks, Some(3));
    }
}
