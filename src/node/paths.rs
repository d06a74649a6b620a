//! The paths of disks: what the control state keeps, and where that leads now.
//!
//! Links are kept as they were given. Some are names that last, such as those in `/dev/disk/by-id`; what they lead to, such as
//! `/dev/sdb`, may be another disk after the next start.

use std::io;
use std::path::{Path, PathBuf};

use ashlar_runtime::{PCI_PREFIX, PciPath};
use ashlar_state::is_same_disk;

/// A namespace of a controller, by its path in full.
fn pci(path: &Path) -> Option<io::Result<PathBuf>> {
    let text = path.to_str().filter(|text| text.starts_with(PCI_PREFIX))?;
    Some(text.parse::<PciPath>().map_err(io::Error::other).map(|pci| PathBuf::from(pci.to_string())))
}

/// A disk's path as the control state keeps it: absolute, with its links.
///
/// # Errors
/// Why it is none.
pub(super) fn kept(path: &Path) -> io::Result<PathBuf> {
    pci(path).unwrap_or_else(|| std::path::absolute(path))
}

/// Where a disk's path leads now. A file that is not there yet is named by the directory it will lie in.
///
/// # Errors
/// Why it leads nowhere.
pub(super) fn canonical(path: &Path) -> io::Result<PathBuf> {
    if let Some(pci) = pci(path) {
        return pci;
    }
    match std::fs::canonicalize(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let absolute = std::path::absolute(path)?;
            let (Some(folder), Some(name)) = (absolute.parent(), absolute.file_name()) else {
                return Err(error);
            };
            Ok(std::fs::canonicalize(folder)?.join(name))
        }
        found => found,
    }
}

/// Which of the `known` paths is the disk that `path` leads to.
pub(super) fn known_as<'a>(mut known: impl Iterator<Item = &'a str>, path: &str) -> Option<&'a str> {
    let followed = |path: &str| canonical(Path::new(path)).ok()?.into_os_string().into_string().ok();
    // One that leads nowhere now is still known by its name.
    let leads_to = |path: &str| followed(path).unwrap_or_else(|| path.to_owned());
    let there = leads_to(path);
    known.find(|known| *known == path || is_same_disk(&leads_to(known), &there))
}

/// Returns the mount point above `path` that `/etc/fstab` lists and that is not mounted yet, if there is one.
/// A file that is created there now ends up on the wrong file system, hidden by the mount.
pub(crate) fn pending_mount(path: &Path) -> Option<PathBuf> {
    let [fstab, mounts] = ["/etc/fstab", "/proc/self/mounts"].map(std::fs::read_to_string);
    pending_mount_in(&resolved(path), &fstab.ok()?, &mounts.ok()?)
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
fn resolved(path: &Path) -> PathBuf {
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
    fn links_are_kept_and_followed() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().canonicalize().unwrap();
        std::fs::write(folder.join("disk"), b"").unwrap();
        symlink(folder.join("disk"), folder.join("link")).unwrap();
        assert_eq!(kept(&folder.join(".//link")).unwrap(), folder.join("link"));
        assert_eq!(canonical(&folder.join("link")).unwrap(), folder.join("disk"));
        assert_eq!(canonical(&folder.join(".//new")).unwrap(), folder.join("new"));
        assert!(canonical(&folder.join("none/new")).is_err());
        for path in [kept(Path::new("pci:01:00.0/2")), canonical(Path::new("pci:01:00.0/2"))] {
            assert_eq!(path.unwrap(), Path::new("pci:0000:01:00.0/2"));
        }
        assert!(kept(Path::new("pci:x")).is_err());
        let [disk, link] = ["disk", "link"].map(|name| folder.join(name).to_str().unwrap().to_owned());
        assert_eq!(known_as(["/dev/null", &disk].into_iter(), &link), Some(&*disk));
        assert_eq!(known_as(["/dev/null", &link].into_iter(), &disk), Some(&*link));
        assert_eq!(known_as(["/dev/null"].into_iter(), &disk), None);
        let nowhere = "/none/by-id/x";
        assert_eq!(known_as(["/dev/null", nowhere].into_iter(), nowhere), Some(nowhere));
    }
}
