//! The mount table of this process.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::disk::Disk;
use crate::{Error, Mount, Result};

/// A line of `/proc/self/mountinfo`.
pub struct Entry {
    /// The device number of the file system, as `MAJOR:MINOR`.
    pub number: String,
    /// The mounted path within the file system.
    root: String,
    pub target: PathBuf,
    pub read_only: bool,
    pub file_system: String,
    /// The volume, if this is the NFS mount of a share.
    pub share: Option<Uuid>,
}

impl Entry {
    pub fn all() -> Result<Vec<Self>> {
        let path = Path::new("/proc/self/mountinfo");
        let table = std::fs::read(path).map_err(|error| Error::io("read", path, error))?;
        Ok(String::from_utf8_lossy(&table).lines().filter_map(Self::parse).collect())
    }

    /// Returns the topmost mount at `target`.
    pub fn at(target: &Path) -> Result<Option<Self>> {
        // The root of a file system that has shut down cannot be examined, and that of a share without a server would block.
        let through_parent = || Some(target.parent()?.canonicalize().ok()?.join(target.file_name()?));
        let mut all = Self::all()?;
        let path = through_parent().unwrap_or_else(|| target.to_owned());
        let find = |path: &Path| all.iter().rposition(|entry| entry.target == path);
        let index = find(&path).or_else(|| find(&target.canonicalize().ok()?));
        Ok(index.map(|index| all.swap_remove(index)))
    }

    fn parse(line: &str) -> Option<Self> {
        const ESCAPES: [(&str, &str); 4] =
            [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
        let (mount, superblock) = line.split_once(" - ")?;
        let [_, _, number, root, target, options, ..] = mount.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let mut superblock = superblock.split(' ');
        let file_system = superblock.next()?;
        let source = superblock.next().unwrap_or_default();
        let export =
            source.split_once(":/").filter(|(server, _)| file_system == "nfs4" && server.starts_with("127."));
        Some(Self {
            share: export.and_then(|(_, path)| path.parse().ok()),
            number: number.to_owned(),
            root: root.to_owned(),
            target: ESCAPES.iter().fold(target.to_owned(), |text, (from, to)| text.replace(from, to)).into(),
            read_only: is_read_only(options),
            file_system: file_system.to_owned(),
        })
    }

    pub fn is_block(&self) -> bool {
        self.file_system == "devtmpfs"
    }

    /// Returns the mounted disk, unless it has been removed.
    pub fn disk(&self) -> Option<Disk> {
        match self.is_block() {
            // The number of a deleted device node may belong to another disk by now.
            true if self.root.ends_with("//deleted") => None,
            true => Disk::of_node(&self.target),
            false => Disk::of_number(&self.number),
        }
    }

    pub fn mount(&self) -> Mount {
        let volume_id = self.share.or_else(|| self.disk()?.volume_id());
        Mount { volume_id, is_block: self.is_block(), read_only: self.read_only }
    }
}

/// Returns true if comma-separated mount options select a read-only mount.
pub fn is_read_only(options: &str) -> bool {
    options.split(',').rfind(|option| ["ro", "rw"].contains(option)) == Some("ro")
}
