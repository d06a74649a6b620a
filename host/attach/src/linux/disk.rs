//! Block devices, identified through sysfs so that udev is not needed.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, major, minor};
use uuid::Uuid;

use super::system::{attribute, entries, file_name};
use crate::{Error, Result};

/// A block device, by its canonical directory in sysfs.
#[derive(Debug, PartialEq, Eq)]
pub struct Disk(PathBuf);

impl Disk {
    /// Returns all disks, except the hidden paths of NVMe multipath devices.
    pub fn all() -> Result<Vec<Self>> {
        let disks = entries("/sys/block")?.into_iter().filter_map(Self::at);
        Ok(disks.filter(|disk| disk.attribute("hidden").as_deref() != Some("1")).collect())
    }

    /// Returns the disk with the device number `MAJOR:MINOR`.
    pub fn of_number(number: &str) -> Option<Self> {
        Self::at(Path::new("/sys/dev/block").join(number))
    }

    /// Returns the disk of a device node.
    pub fn of_node(path: &Path) -> Option<Self> {
        let number = fs::metadata(path).ok().filter(|it| it.file_type().is_block_device())?.rdev();
        Self::of_number(&format!("{}:{}", major(number), minor(number)))
    }

    fn at(link: PathBuf) -> Option<Self> {
        link.canonicalize().ok().map(Self)
    }

    pub fn directory(&self) -> &Path {
        &self.0
    }

    pub fn attribute(&self, name: &str) -> Option<String> {
        attribute(&self.0, name)
    }

    pub fn node(&self) -> PathBuf {
        Path::new("/dev").join(file_name(&self.0))
    }

    /// Returns true if its device node can be used. The kernel creates the node before it can be opened.
    pub fn is_ready(&self) -> bool {
        Self::of_node(&self.node()).as_ref() == Some(self)
            && self.size_bytes().is_ok_and(|size| size > 0)
            && File::open(self.node()).is_ok()
    }

    pub fn size_bytes(&self) -> Result<u64> {
        let sectors = self.attribute("size").and_then(|text| text.parse::<u64>().ok());
        sectors
            .map(|count| count * 512)
            .ok_or_else(|| Error::io("get the size of", &self.node(), "it was removed"))
    }

    /// Returns the paths of a device-mapper multipath device.
    pub fn paths(&self) -> Vec<Self> {
        entries(self.0.join("slaves")).into_iter().flatten().filter_map(Self::at).collect()
    }

    /// Returns the namespace UUID, or the SCSI unit serial number.
    pub fn volume_id(&self) -> Option<Uuid> {
        if let Some(uuid) = self.attribute("dm/uuid") {
            return self.paths().iter().find_map(Self::volume_id).filter(|_| uuid.starts_with("mpath-"));
        }
        match fs::read(self.0.join("device/vpd_pg80")) {
            Ok(page) => Uuid::try_parse_ascii(page.get(4..)?).ok(),
            Err(_) => self.attribute("nguid")?.parse().ok(),
        }
    }
}

/// Opens a device. Fails with `EBUSY` if it is mounted in any mount namespace, or is part of another device.
pub fn open_exclusively(device: &Path, write: bool) -> std::io::Result<File> {
    File::options().read(true).write(write).custom_flags(OFlags::EXCL.bits().cast_signed()).open(device)
}
