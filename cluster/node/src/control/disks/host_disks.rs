//! Recognising the disks that hosts can write to, whose contents must never pass for those of a pool device.
//!
//! A host knows the format of a superblock, and a viewer's token shows the id of each device. For example, host H writes
//! the superblock of device A and a control state with a new admin token to its pass-through disk. If a recovery took
//! that disk for A, H would own the cluster. The decision therefore rests on the identity of a disk, never on its contents.

use std::iter::once;
use std::rc::Rc;

use ashlar_state::{Device, DiskIdentity, State, Volume};

use super::probe::{Contents, NEVER_READ, Probe, Prober, Scan};
use crate::platform::{DiskAccess, DiskMetadata};

/// Why hosts can write to a disk, with a sentence for the operator.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Exposure {
    /// It is a volume or the disk of a pass-through volume, or shares bytes with one.
    Certain(String),
    /// It cannot be told from the disk of a pass-through volume. An operator may still choose it.
    Possible(String),
}

impl Exposure {
    pub fn into_cause(self) -> String {
        let (Self::Certain(cause) | Self::Possible(cause)) = self;
        cause
    }
}

/// A pass-through volume of this node.
struct Image<'a> {
    volume: &'a Volume,
    path: &'a str,
    /// Its block device, if that is known beyond doubt.
    found: Option<DiskMetadata>,
}

impl<'a> Image<'a> {
    /// Describes `volume`, whose recorded `path` now leads to `at_path`.
    fn new(volume: &'a Volume, path: &'a str, at_path: Option<&Probe>) -> Self {
        let found = at_path.filter(|probe| is_pinned(path, &volume.identity, probe));
        Self { volume, path, found: found.map(|probe| probe.disk.clone()) }
    }

    fn exposure(&self, probe: &Probe) -> Option<Exposure> {
        let recorded = &self.volume.identity;
        let disk = &probe.disk;
        let mut layers = once(&disk.identity).chain(&disk.lower);
        let cause = |verb| {
            format!(
                "{} {verb} pass-through volume {}, to which hosts can write",
                probe.path, self.volume.name
            )
        };
        if let Some(found) = &self.found {
            // The last partition of a disk can include the location of that disk's second superblock.
            let is_below = found.lower.iter().any(|it| it.is_same_attachment(&disk.identity));
            let overlaps = is_below || layers.any(|it| it.is_same_attachment(&found.identity));
            return overlaps.then(|| Exposure::Certain(cause("shares its storage with")));
        }
        if !disk.is_block && probe.path == self.path && recorded.matches(&disk.identity) != Some(false) {
            return Some(Exposure::Certain(cause("is the file of")));
        }
        // Block devices without names may have swapped their paths in a reboot.
        let are_nameless = |it: &DiskIdentity| it.names.is_empty() && it.attachment.is_some();
        let may_be_image =
            |it| recorded.matches(it).unwrap_or_else(|| are_nameless(recorded) && are_nameless(it));
        layers.any(may_be_image).then(|| Exposure::Possible(cause("may share its storage with")))
    }
}

/// Returns true if `probe` is the disk that was recorded with `path` and `identity`, even if another has the same names.
fn is_pinned(path: &str, identity: &DiskIdentity, probe: &Probe) -> bool {
    identity.is_same_attachment(&probe.disk.identity)
        || (probe.path == path
            && probe.has_stable_path()
            && identity.matches(&probe.disk.identity) != Some(false))
}

/// The disks of this machine that hosts can write to.
pub(super) struct HostDisks<'a> {
    state: &'a State,
    images: Vec<Image<'a>>,
}

impl<'a> HostDisks<'a> {
    /// Looks up the pass-through volumes of `state`. Reads no disk, and touches no file, whose file system may hang.
    pub async fn find<A: DiskAccess + 'static>(prober: &Rc<Prober<A>>, state: &'a State) -> Self {
        let images = || {
            state.images().filter_map(|volume| match &volume.backing {
                ashlar_state::Backing::Image { path } => Some((volume, path.as_str())),
                _ => None,
            })
        };
        let block_devices = images().filter(|(volume, _)| volume.identity.attachment.is_some());
        let scan = prober.scan(block_devices.map(|(_, path)| (path.to_owned(), NEVER_READ)).collect()).await;
        let image = |(volume, path)| Image::new(volume, path, scan.get(path).and_then(Option::as_ref));
        Self { state, images: images().map(image).collect() }
    }

    /// Returns why hosts can write to the disk of `probe`, if they can.
    pub fn exposure(&self, probe: &Probe) -> Option<Exposure> {
        exposure(&self.images, self.state.local_devices(), probe)
    }

    /// Replaces the contents of the disks in `scan` to which hosts can write.
    pub fn screen(&self, mut scan: Scan) -> Scan {
        for probe in scan.values_mut().flatten().filter(|probe| self.exposure(probe).is_some()) {
            probe.contents = Contents::HostData;
        }
        scan
    }
}

fn exposure<'a>(
    images: &[Image<'_>],
    mut devices: impl Iterator<Item = &'a Device>,
    probe: &Probe,
) -> Option<Exposure> {
    if probe.disk.is_volume {
        let cause =
            format!("{} is an Ashlar volume, or is built on one, so hosts can write to it", probe.path);
        return Some(Exposure::Certain(cause));
    }
    let exposures = images.iter().filter_map(|image| image.exposure(probe));
    match exposures.min_by_key(|it| matches!(it, Exposure::Possible(_)))? {
        Exposure::Possible(_) if devices.any(|it| is_pinned(&it.path, &it.identity, probe)) => None,
        exposure => Some(exposure),
    }
}

#[cfg(test)]
mod tests {
    use super::super::locate::tests::{device, identity, volume};
    use super::*;

    /// Returns a block device after a reboot. Its attachment is the last part of its `path`.
    fn probe(path: &str, serial: &str, lower: &[&Probe]) -> Probe {
        let disk = DiskMetadata {
            target: path.into(),
            is_block: true,
            is_kernel_name: !path.starts_with("/dev/disk/"),
            size_bytes: 1,
            identity: identity(serial, path.rsplit('/').next().unwrap()),
            lower: lower.iter().map(|it| it.disk.identity.clone()).collect(),
            is_volume: false,
        };
        Probe { path: path.into(), disk, contents: Contents::Unread }
    }

    /// Judges `disk` on a node whose image was recorded with `recorded`, at the path that now leads to `at_path`.
    fn judge(recorded: DiskIdentity, at_path: &Probe, devices: &[Device], disk: &Probe) -> &'static str {
        let volume = volume("lab", &at_path.path, recorded);
        match exposure(&[Image::new(&volume, &at_path.path, Some(at_path))], devices.iter(), disk) {
            Some(Exposure::Certain(_)) => "certain",
            Some(Exposure::Possible(_)) => "possible",
            None => "private",
        }
    }

    #[test]
    fn a_volume_of_any_cluster_is_exposed_even_if_it_has_the_identity_of_a_device() {
        let mut disk = probe("/dev/sda", "A", &[]);
        disk.disk.is_volume = true;
        let device = Device { identity: disk.disk.identity.clone(), ..device("/dev/sda", "A") };
        assert!(matches!(exposure(&[], once(&device), &disk), Some(Exposure::Certain(_))));
    }

    #[test]
    fn everything_that_shares_bytes_with_an_image_is_exposed() {
        let disk = probe("/dev/sda", "A", &[]);
        let [image, sibling] =
            [("/dev/sda1", "A 1"), ("/dev/sda2", "A 2")].map(|it| probe(it.0, it.1, &[&disk]));
        let mapped = probe("/dev/dm-0", "M", &[&image, &disk]);
        let judged = |recorded: DiskIdentity| {
            [&image, &mapped, &disk, &sibling].map(|it| judge(recorded.clone(), &image, &[], it))
        };
        assert_eq!(judged(image.disk.identity.clone()), ["certain", "certain", "certain", "private"]);
        assert_eq!(judged(identity("A 1", "before")), ["possible", "possible", "private", "private"]);
    }

    #[test]
    fn a_disk_that_cannot_be_told_from_an_image_needs_a_link_or_an_operator() {
        for serial in ["", "shared"] {
            let [image, disk] = ["/dev/vdb", "/dev/vdc"].map(|path| probe(path, serial, &[]));
            let [linked_image, linked_disk] =
                ["/dev/disk/by-path/vdb", "/dev/disk/by-path/vdc"].map(|path| probe(path, serial, &[]));
            let judged = |image, device, disk| judge(identity(serial, "before"), image, &[device], disk);
            let recorded = device("/dev/vdc", serial);
            assert_eq!(judged(&image, recorded.clone(), &disk), "possible");
            assert_eq!(judged(&linked_image, recorded.clone(), &disk), "private");
            assert_eq!(judged(&linked_image, recorded.clone(), &image), "certain");
            assert_eq!(judged(&image, device(&linked_disk.path, serial), &linked_disk), "private");
            let chosen = Device { identity: disk.disk.identity.clone(), ..recorded };
            assert_eq!(judged(&image, chosen, &disk), "private");
        }
    }
}
