//! Disk paths: their recorded form, what they currently resolve to, and pending mounts.

use std::io;
use std::path::{Path, PathBuf};

use ashlar_control::service::PathKind;
use ashlar_runtime::{PCI_PREFIX, PciPath};

/// The types that statfs(2) reports for tmpfs and ramfs. A devtmpfs has one of them.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Returns the full form of `path` if it names an NVMe namespace by its PCI address.
fn pci(path: &Path) -> Option<io::Result<PathBuf>> {
    let text = path.to_str().filter(|text| text.starts_with(PCI_PREFIX))?;
    Some(text.parse::<PciPath>().map_err(io::Error::other).map(|pci| PathBuf::from(pci.to_string())))
}

/// Makes `path` absolute without resolving its links. Does not access the file system.
pub(super) fn normalize(path: &str) -> io::Result<String> {
    let path = Path::new(path);
    let absolute = pci(path).unwrap_or_else(|| std::path::absolute(path))?.into_os_string();
    absolute.into_string().map_err(|path| io::Error::other(format!("{} is not UTF-8", path.display())))
}

/// Resolves the links in `path`. For a file that does not exist yet, resolves those of its directory. Blocks.
pub(super) fn canonical(path: &Path) -> io::Result<PathBuf> {
    if let Some(pci) = pci(path) {
        return pci;
    }
    match std::fs::canonicalize(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let absolute = std::path::absolute(path)?;
            let (Some(directory), Some(name)) = (absolute.parent(), absolute.file_name()) else {
                return Err(error);
            };
            Ok(std::fs::canonicalize(directory)?.join(name))
        }
        found => found,
    }
}

/// Returns the [`canonical`] form of `path`, or `path` itself if it has none. Blocks.
pub(super) fn resolve(path: &str) -> String {
    let resolved = canonical(Path::new(path)).ok().and_then(|path| path.into_os_string().into_string().ok());
    resolved.unwrap_or_else(|| path.to_owned())
}

/// Returns how suitable `path` is for a new device. Blocks.
pub(super) fn kind(path: &Path) -> PathKind {
    let path = resolve_existing(path).components().collect::<PathBuf>();
    match std::fs::metadata(&path) {
        Ok(found) if found.is_dir() => return PathKind::Directory,
        Ok(found) if !found.is_file() => return PathKind::Ordinary,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return PathKind::Ordinary,
        _ => {}
    }
    let file_system = path.ancestors().find_map(|part| rustix::fs::statfs(part).ok());
    if !file_system.is_some_and(|it| MEMORY_FILE_SYSTEMS.contains(&(it.f_type as u32))) {
        PathKind::Ordinary
    } else if path.starts_with("/dev") && !path.starts_with("/dev/shm") {
        // The path decides, because the /dev of a container is a plain tmpfs.
        PathKind::NoSuchDisk
    } else {
        PathKind::InMemory
    }
}

/// Returns the mount point above `path` that `/etc/fstab` lists and that is not mounted yet, if there is one.
/// A file that is created there now ends up on the wrong file system, hidden by the mount.
pub fn pending_mount(path: &Path) -> Option<PathBuf> {
    let [fstab, mounts] = ["/etc/fstab", "/proc/self/mounts"].map(std::fs::read_to_string);
    pending_mount_in(&resolve_existing(path), &fstab.ok()?, &mounts.ok()?)
}

fn pending_mount_in(path: &Path, fstab: &str, mounts: &str) -> Option<PathBuf> {
    // Both tables have the format of fstab(5).
    let deepest_above = |table: &str| {
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let points = entries.filter_map(|line| line.split_whitespace().nth(1));
        let points = points.map(|point| PathBuf::from(point.replace("\\040", " ")));
        points.filter(|point| path.starts_with(point)).max()
    };
    // The root is missing from the mounts of a chroot.
    let mounted = deepest_above(mounts).unwrap_or_else(|| "/".into());
    deepest_above(fstab).filter(|listed| *listed > mounted)
}

/// Resolves the links in the part of `path` that exists.
fn resolve_existing(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
    let resolve = |part: &Path| Some(std::fs::canonicalize(part).ok()?.join(path.strip_prefix(part).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_listed_file_system_is_pending_until_it_is_mounted() {
        let fstab =
            "/dev/a / ext4\n# /dev/b /srv xfs\n/dev/c none swap\nLABEL=d /srv/my\\040pool/ xfs nofail\n";
        let pending = |path: &str, mounts| pending_mount_in(Path::new(path), fstab, mounts);
        assert_eq!(pending("/srv/my pool/disk0", "/dev/a / ext4\n"), Some("/srv/my pool".into()));
        assert_eq!(pending("/srv/my pool/disk0", "/dev/a / ext4\n/dev/d /srv/my\\040pool xfs\n"), None);
        assert_eq!(pending("/srv/my pool2/disk0", ""), None);
    }

    #[test]
    fn links_are_recorded_unresolved_and_resolved_on_demand() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path().canonicalize().unwrap();
        let at = |name: &str| directory.join(name).to_str().unwrap().to_owned();
        std::fs::write(at("disk"), b"").unwrap();
        symlink(at("disk"), at("link")).unwrap();
        assert_eq!(normalize(&at(".//link")).unwrap(), at("link"));
        assert_eq!(resolve(&at("link")), at("disk"));
        assert_eq!(resolve(&at(".//new")), at("new"));
        assert!(canonical(&directory.join("none/new")).is_err());
        assert_eq!(resolve("/none/by-id/x"), "/none/by-id/x");
        for path in [normalize("pci:01:00.0/2").unwrap(), resolve("pci:01:00.0/2")] {
            assert_eq!(path, "pci:0000:01:00.0/2");
        }
        assert!(normalize("pci:x").is_err());
    }
}
