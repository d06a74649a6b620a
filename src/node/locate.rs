//! Deciding which disk belongs to a device or to a pass-through volume.
//!
//! A pool device is the disk with its id in the superblock; the recorded [`DiskIdentity`] tells that disk
//! from a copy. A pass-through volume has no superblock, so the identity is all there is to go by.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_cluster::state::{Backing, Device, DiskIdentity, State, Volume};
use ashlar_runtime::{Machine, PCI_PREFIX, PciPath, unclaimed_block_devices};
use uuid::Uuid;

use super::probe::{Contents, Prober, Sighting, Survey};

/// The size from which a survey reads a disk that it need not read, in bytes.
const NEVER_READ: u64 = u64::MAX;

/// The outcome of a search for a disk.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Location {
    /// The disk is at `path`.
    At { path: String, identity: DiskIdentity },
    /// Something is at the recorded path that only opening can identify, or that opening reports an error for.
    Unverified,
    /// Nothing is at the recorded path, and the disk is nowhere else.
    Absent,
    /// No disk may be used, for the reason given. `displaced`: another disk is at the recorded path.
    Refused { why: String, displaced: bool },
}

/// A disk that is searched for.
#[derive(Clone, Copy)]
pub(super) enum Wanted<'a> {
    Device(&'a Device),
    Image(&'a Volume, &'a str),
}

impl<'a> Wanted<'a> {
    /// Returns the disk of `volume`, if that is a pass-through volume.
    pub fn image(volume: &'a Volume) -> Option<Self> {
        let Backing::Image { path } = &volume.backing else { return None };
        Some(Self::Image(volume, path))
    }

    /// Returns the open devices and the images of `state`.
    pub fn all(state: &'a State) -> impl Iterator<Item = Self> {
        let devices = state.devices().values().filter(|device| device.is_open()).map(Self::Device);
        devices.chain(state.volumes().values().filter_map(Self::image))
    }

    pub fn id(self) -> Uuid {
        match self {
            Self::Device(device) => device.id,
            Self::Image(volume, _) => volume.id.0,
        }
    }

    pub fn path(self) -> &'a str {
        match self {
            Self::Device(device) => &device.path,
            Self::Image(_, path) => path,
        }
    }

    pub fn identity(self) -> &'a DiskIdentity {
        match self {
            Self::Device(device) => &device.identity,
            Self::Image(volume, _) => &volume.identity,
        }
    }

    pub fn is_displaced(self) -> bool {
        match self {
            Self::Device(device) => device.displaced,
            Self::Image(volume, _) => volume.displaced,
        }
    }

    fn was_block_device(self) -> bool {
        self.identity().attachment.is_some()
            || self.identity().is_unknown() && self.path().starts_with("/dev/")
    }

    /// Returns true if `seen`, at the recorded path, is the disk beyond doubt, so that no search is needed.
    fn is_certainly(self, seen: &Sighting) -> bool {
        let identity = self.identity();
        let name_is_reliable = !seen.is_kernel_name || identity.is_same_attachment(&seen.identity);
        let matches = identity.matches(&seen.identity) != Some(false) && name_is_reliable;
        match self {
            Self::Device(device) => matches && seen.contents == Contents::Device(device.id),
            Self::Image(..) => matches && !identity.is_unknown(),
        }
    }

    /// Decides from `survey`, which includes the recorded path unless that could not be examined.
    fn choose(self, survey: &Survey) -> Location {
        let here = survey.get(self.path());
        let sightings = here.into_iter().chain(survey.values()).flatten();
        let mut candidates: Vec<_> = match self {
            Self::Device(device) => {
                sightings.filter(|it| it.contents == Contents::Device(device.id)).collect()
            }
            Self::Image(..) => sightings.filter(|it| self.is_original(it)).collect(),
        };
        // Of several paths to one disk, the recorded one is preferred, then a link.
        candidates.sort_by_key(|seen| (seen.path != self.path(), seen.is_kernel_name));
        let mut targets = BTreeSet::new();
        candidates.retain(|seen| targets.insert(&seen.disk.target));
        prefer(&mut candidates, |seen| self.is_original(seen));
        prefer(&mut candidates, |seen| self.identity().is_same_attachment(&seen.identity));

        let refused = |why| {
            let is_candidate = |seen: &Sighting| candidates.iter().any(|it| it.path == seen.path);
            let displaced = here.is_some_and(|here| here.as_ref().is_some_and(|seen| !is_candidate(seen)));
            Location::Refused { why: format!("{why}. Nothing was changed; {}", self.advice()), displaced }
        };
        match (&candidates[..], here) {
            // A block device with other names is a clone or a snapshot, which may be stale. A file is only
            // seen at a path that the operator has named, and is a copy after every restore or migration.
            ([only], _) if only.disk.is_block && self.identity().matches(&only.identity) == Some(false) => {
                refused(format!(
                    "{} ({}) has its superblock but is not the disk that it was on ({}), so it may be an \
                     outdated copy",
                    only.path,
                    only.identity,
                    self.identity()
                ))
            }
            ([only], _) => self.at(only),
            ([_, _, ..], _) => {
                let paths: Vec<_> = candidates.iter().map(|seen| &*seen.path).collect();
                refused(format!("{} have the same identity and cannot be told apart", paths.join(" and ")))
            }
            ([], Some(None)) => Location::Absent,
            ([], Some(Some(seen))) => self.mismatch(seen).map_or_else(|| self.unverified(), refused),
            ([], None) => self.unverified(),
        }
    }

    fn is_original(self, seen: &Sighting) -> bool {
        self.identity().matches(&seen.identity) == Some(true)
    }

    fn at(self, seen: &Sighting) -> Location {
        // The generic name of an NVMe namespace selects the backend, so it is retained.
        let namespace = seen.path.strip_prefix("/dev/nvme").filter(|_| self.path().starts_with("/dev/ng"));
        let path = namespace.map_or_else(|| seen.path.clone(), |number| format!("/dev/ng{number}"));
        Location::At { path, identity: seen.identity.clone() }
    }

    fn unverified(self) -> Location {
        if !self.is_displaced() {
            return Location::Unverified;
        }
        let why = format!("another disk has taken its path, {}; {}", self.path(), self.advice());
        Location::Refused { why, displaced: true }
    }

    /// Returns why `seen`, at the recorded path, is not the disk; `None` if that is not known.
    fn mismatch(self, seen: &Sighting) -> Option<String> {
        let found = match (self, seen.contents) {
            // An earlier release recorded no identity. It is learnt once the image is open.
            (Self::Image(volume, _), _) if volume.identity.is_unknown() => return None,
            (Self::Image(..), _) => {
                return Some(image_mismatch(self.path(), self.identity(), &seen.identity));
            }
            (_, Contents::Unread | Contents::UnusableSuperblock) => return None,
            (_, Contents::Device(other)) => format!("device {other}"),
            (_, Contents::Container(_) | Contents::Other) => "it has no Ashlar superblock".to_owned(),
        };
        Some(format!("another disk is there now ({found}), and device {} was not found elsewhere", self.id()))
    }

    fn advice(self) -> String {
        match self {
            Self::Device(_) => {
                "reconnect the disk, or name it with `ashlar device add PATH`, which takes it back with its data"
                    .to_owned()
            }
            Self::Image(volume, _) => image_advice(volume),
        }
    }
}

/// Narrows `candidates` to those that `is_better` accepts, if there are any.
fn prefer(candidates: &mut Vec<&Sighting>, is_better: impl Fn(&Sighting) -> bool) {
    if candidates.iter().any(|seen| is_better(seen)) {
        candidates.retain(|seen| is_better(seen));
    }
}

/// Explains why the disk `found` at `path` is not served in place of the `recorded` one.
pub(super) fn image_mismatch(path: &str, recorded: &DiskIdentity, found: &DiskIdentity) -> String {
    if recorded.names.is_empty() && found.names.is_empty() {
        return format!(
            "{path} has no serial number or WWID, so it cannot be told from another disk after a reboot; a link \
             such as those in /dev/disk/by-path is trusted"
        );
    }
    format!("{path}: another disk is there now ({found}); the volume's disk is {recorded}")
}

/// Says how a pass-through volume whose disk was not recognised is served again.
pub(super) fn image_advice(volume: &Volume) -> String {
    format!(
        "reconnect the volume's disk, or accept a disk deliberately: `ashlar volume reopen {} --image PATH`",
        volume.name
    )
}

/// Returns false if `path` names an NVMe controller that is absent or not bound to VFIO.
pub(super) fn may_be_there(path: &str) -> bool {
    let is_bound = |pci: PciPath| Machine::default().driver(pci.address).as_deref() == Some("vfio-pci");
    path.parse().ok().is_none_or(is_bound)
}

/// Searches for disks. Remembers which block devices need not be read again.
pub(super) struct Locator {
    prober: Prober,
    configured: Vec<String>,
}

impl Locator {
    /// Creates a locator that also looks at the `configured` paths.
    pub fn new(configured: Vec<String>) -> Self {
        Self { prober: Prober::default(), configured }
    }

    /// Examines and reads the disks at `paths`. Blocks for at most 5 s.
    pub fn survey<'a>(&self, paths: impl Iterator<Item = &'a str>) -> Survey {
        let paths = paths.filter(|path| !path.starts_with(PCI_PREFIX));
        self.prober.survey(paths.map(|path| (path.to_owned(), 0)).collect())
    }

    /// Returns the location of each disk of `wanted`, in order. Blocks for at most 10 s.
    ///
    /// Looks at the recorded path first. If that leaves a doubt, looks at the other paths of `state` and of
    /// the configuration, and at the machine's block devices unless the disk was a file.
    pub fn locate(&self, state: &State, wanted: &[Wanted<'_>]) -> Vec<Location> {
        let is_controller = |path: &str| path.starts_with(PCI_PREFIX);
        let read_from_bytes =
            |disk: &Wanted<'_>| if matches!(disk, Wanted::Device(_)) { 0 } else { NEVER_READ };
        let probed = wanted.iter().filter(|disk| !is_controller(disk.path()));
        // Images come first, so that a path which a device has as well is read.
        let mut recorded: Vec<_> =
            probed.clone().map(|disk| (disk.path().to_owned(), read_from_bytes(disk))).collect();
        recorded.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let first = self.prober.survey(recorded.into_iter().collect());
        let seen = |disk: &Wanted<'_>| first.get(disk.path())?.as_ref();
        let certain = |disk: &Wanted<'_>| seen(disk).filter(|seen| disk.is_certainly(seen));

        let doubtful: Vec<_> = probed.filter(|disk| certain(disk).is_none()).collect();
        let mut paths = BTreeMap::new();
        if doubtful.iter().any(|disk| disk.was_block_device()) {
            let size_bytes = |disk: &&Wanted<'_>| match disk {
                Wanted::Device(device) => device.size_bytes,
                Wanted::Image(..) => NEVER_READ,
            };
            let smallest_bytes = doubtful.iter().map(size_bytes).min().unwrap_or(NEVER_READ);
            let disks = unclaimed_block_devices().into_iter();
            paths.extend(disks.filter_map(|path| Some((path.to_str()?.to_owned(), smallest_bytes))));
        }
        if let Some(bytes) = doubtful.iter().map(|disk| read_from_bytes(disk)).min() {
            let known =
                Wanted::all(state).map(Wanted::path).chain(self.configured.iter().map(String::as_str));
            let former = state.devices().values().flat_map(|device| &device.former_paths).map(String::as_str);
            let named = known.chain(former).filter(|path| !is_controller(path));
            paths.extend(named.map(|path| (path.to_owned(), bytes)));
        }
        let all = self.prober.survey(paths);

        let locate = |disk: &Wanted<'_>| match certain(disk) {
            Some(seen) => disk.at(seen),
            None if !is_controller(disk.path()) => disk.choose(&all),
            // A controller cannot be read without taking it over. It is not followed to the kernel's block
            // device either: claiming that would make `ashlar device bind` fail.
            None if may_be_there(disk.path()) => disk.unverified(),
            None => Location::Absent,
        };
        wanted.iter().map(locate).collect()
    }
}

#[cfg(test)]
mod tests {
    use ashlar_cluster::state::{DeviceState, QosLimits, VolumeId, VolumeName};
    use ashlar_runtime::{DiskNames, DiskProbe};

    use super::*;

    const ID: Uuid = Uuid::from_u128(7);
    const OURS: Contents = Contents::Device(ID);

    fn identity(serial: &str, attachment: &str) -> DiskIdentity {
        let names = (!serial.is_empty()).then(|| format!("serial {serial}")).into_iter().collect();
        DiskIdentity { names, attachment: Some(attachment.into()) }
    }

    /// Block devices after a reboot, by path, serial number and contents. `/dev/sda` is absent unless listed.
    fn survey(disks: &[(&str, &str, Contents)]) -> Survey {
        let seen = |&(path, serial, contents): &(&str, &str, Contents)| {
            let disk =
                DiskProbe { target: path.into(), is_block: true, size_bytes: 1, names: DiskNames::default() };
            let identity = identity(serial, path);
            (
                path.to_owned(),
                Some(Sighting { path: path.into(), disk, is_kernel_name: true, identity, contents }),
            )
        };
        [("/dev/sda".to_owned(), None)].into_iter().chain(disks.iter().map(seen)).collect()
    }

    fn outcome(wanted: Wanted<'_>, disks: &[(&str, &str, Contents)]) -> String {
        let survey = survey(disks);
        assert!(survey["/dev/sda"].as_ref().is_none_or(|seen| !wanted.is_certainly(seen)));
        match wanted.choose(&survey) {
            Location::At { path, .. } => format!("at {path}"),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn a_device_is_told_from_its_clone_by_the_disk_that_it_was_on() {
        let locate = |serial, disks: &[_]| {
            let device = Device {
                id: ID,
                path: "/dev/sda".into(),
                size_bytes: 1,
                added_ms: 0,
                state: DeviceState::Active,
                failure: None,
                identity: identity(serial, "before"),
                displaced: false,
                former_paths: Vec::new(),
            };
            outcome(Wanted::Device(&device), disks)
        };
        assert_eq!(locate("A", &[("/dev/sda", "B", OURS), ("/dev/sdb", "A", OURS)]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B", OURS)]).contains("outdated copy"));
        assert!(
            locate("", &[("/dev/sda", "", OURS), ("/dev/sdb", "", OURS)]).contains("cannot be told apart")
        );
        assert_eq!(locate("", &[("/dev/sda", "", Contents::Other), ("/dev/sdb", "", OURS)]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B", Contents::Other)]).contains("displaced: true"));
        assert_eq!(locate("A", &[("/dev/sda", "A", Contents::Unread)]), "Unverified");
        assert_eq!(locate("A", &[("/dev/sdb", "B", Contents::Other)]), "Absent");
    }

    #[test]
    fn an_image_needs_a_name_that_no_other_disk_has() {
        let locate = |serial, disks: &[(&str, &str)]| {
            let volume = Volume {
                id: VolumeId(ID),
                name: VolumeName::parse("lab").unwrap(),
                size_bytes: 512,
                block_size_bytes: 512,
                backing: Backing::Image { path: "/dev/sda".into() },
                read_only: false,
                created_ms: 0,
                reservation: None,
                origin: None,
                limits: QosLimits::default(),
                failure: None,
                identity: identity(serial, "before"),
                displaced: false,
            };
            let disks: Vec<_> =
                disks.iter().map(|&(path, serial)| (path, serial, Contents::Unread)).collect();
            outcome(Wanted::image(&volume).unwrap(), &disks)
        };
        assert_eq!(locate("A", &[("/dev/sda", "A"), ("/dev/sdb", "B")]), "at /dev/sda");
        assert_eq!(locate("A", &[("/dev/sda", "B"), ("/dev/sdb", "A")]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B")]).contains("volume reopen lab --image"));
        assert!(locate("A", &[("/dev/sda", "A"), ("/dev/sdb", "A")]).contains("cannot be told apart"));
        assert!(locate("", &[("/dev/sda", "")]).contains("no serial number"));
    }
}
