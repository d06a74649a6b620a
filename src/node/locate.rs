//! Deciding which disk belongs to a device or to a pass-through volume.
//!
//! A pool device is the disk with its id in the superblock; the recorded [`DiskIdentity`] tells that disk
//! from a copy. A pass-through volume has no superblock, so the identity is all there is to go by.
//!
//! Adopting a disk overwrites the recorded identity, so it takes positive evidence. Being the only candidate is
//! none: the real disk may merely be late.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_engine::format::store::PAGE_BYTES;
use ashlar_runtime::{PCI_PREFIX, PciPath, Sysfs, unclaimed_block_devices};
use ashlar_state::{Backing, Device, DiskIdentity, State, Volume};
use uuid::Uuid;

use super::probe::{Contents, Prober, Sighting, Survey};

/// The size from which a survey reads a disk that it need not read, in bytes.
const NEVER_READ: u64 = u64::MAX;

/// Prefixes of the names that the kernel gives to plain disks in order of discovery. Replicated and cloned
/// volumes (`drbd`, `md`, `dm-`, `rbd`, `zd`) are left out: other block devices show their contents, too.
const PLAIN_DISK_PREFIXES: [&str; 6] = ["sd", "vd", "xvd", "nvme", "mmcblk", "loop"];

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
    /// `disks`: all recorded disks.
    fn is_certainly(self, seen: &Sighting, disks: &[Wanted<'_>]) -> bool {
        let identity = self.identity();
        let name_is_reliable = !seen.is_kernel_name || identity.is_same_attachment(&seen.identity);
        let matches = identity.matches(&seen.identity) != Some(false) && name_is_reliable;
        match self {
            Self::Device(device) => matches && seen.contents == Contents::Device(device.id),
            Self::Image(..) => matches && !identity.is_unknown() && self.ambiguity(seen, disks).is_none(),
        }
    }

    /// Decides from `survey`, which includes the recorded path unless that could not be examined.
    /// `disks`: all recorded disks. `configured`: the paths of the configuration.
    fn choose(self, survey: &Survey, disks: &[Wanted<'_>], configured: &[String]) -> Location {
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
            let is_another = |seen: &Sighting| !is_candidate(seen) && self.mismatch(seen).is_some();
            let displaced = here.is_some_and(|here| here.as_ref().is_some_and(is_another));
            Location::Refused { why: format!("{why}. Nothing was changed; {}", self.advice()), displaced }
        };
        match (&candidates[..], here) {
            ([only], _) => {
                let doubt = match self {
                    Self::Device(device) => possible_copy(device, only, configured),
                    Self::Image(..) => self.ambiguity(only, disks),
                };
                doubt.map_or_else(|| self.at(only), refused)
            }
            ([_, _, ..], _) => {
                let paths: Vec<_> = candidates.iter().map(|seen| &*seen.path).collect();
                refused(format!("{} have the same identity and cannot be distinguished", paths.join(" and ")))
            }
            ([], Some(None)) => Location::Absent,
            ([], Some(Some(seen))) => self.mismatch(seen).map_or_else(|| self.unverified(), refused),
            ([], None) => self.unverified(),
        }
    }

    /// Returns why `seen`, which has the names of this image, may be another one of `disks`; `None` if it
    /// cannot be. Cheap USB bridges all report the same serial number.
    pub fn ambiguity(self, seen: &Sighting, disks: &[Wanted<'_>]) -> Option<String> {
        // The links in `by-id` are made from the serial number, so they add no evidence to it.
        let is_named =
            seen.path == self.path() && !seen.is_kernel_name && !seen.path.starts_with("/dev/disk/by-id/");
        if is_named || self.identity().is_same_attachment(&seen.identity) {
            return None;
        }
        let other = match disks.iter().find(|other| other.id() != self.id() && other.is_original(seen))? {
            Wanted::Device(device) => format!("device {}", device.id),
            Wanted::Image(volume, _) => format!("volume {}", volume.name),
        };
        Some(format!(
            "{} ({}) may be the disk of {other}, which has the same identity",
            seen.path, seen.identity
        ))
    }

    /// Returns true if `seen` has the recorded identity.
    pub fn is_original(self, seen: &Sighting) -> bool {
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
        let why = format!("its path, {}, now belongs to another disk; {}", self.path(), self.advice());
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
        Some(format!(
            "a different disk is now at its path ({found}), and device {} was not found elsewhere",
            self.id()
        ))
    }

    fn advice(self) -> String {
        match self {
            Self::Device(_) => {
                "reconnect the disk, or run `ashlar device add PATH`, which brings it back online with its \
                 data"
                    .to_owned()
            }
            Self::Image(volume, _) => image_advice(volume),
        }
    }
}

/// Returns why `seen`, which has the superblock of `device`, may be a copy of it; `None` if there is evidence
/// that it is the device.
fn possible_copy(device: &Device, seen: &Sighting, configured: &[String]) -> Option<String> {
    let is_at_recorded_path = seen.path == device.path;
    let is_device = match (device.identity.matches(&seen.identity), seen.disk.is_block) {
        (Some(true), _) => true,
        (Some(false), true) => false,
        (None, true) => is_at_recorded_path || is_renamed(device, seen),
        // A file has a new identity after every restore or migration, so the operator's choice of path counts.
        (_, false) => {
            let replaces_recorded_path = configured.contains(&seen.path)
                && !configured.contains(&device.path)
                && !device.former_paths.contains(&seen.path);
            is_at_recorded_path || replaces_recorded_path
        }
    };
    (!is_device).then(|| {
        format!(
            "{} ({}) has its superblock but is not known to be the disk that was at {} ({}), so it may be an \
             outdated copy or an underlying disk",
            seen.path, seen.identity, device.path, device.identity
        )
    })
}

/// Returns true if `seen` differs from `device`, which has no recorded names, only in the order of discovery.
fn is_renamed(device: &Device, seen: &Sighting) -> bool {
    fn prefix(path: &str) -> Option<&'static str> {
        let name = path.strip_prefix("/dev/").filter(|name| !name.contains('/'))?;
        let name = if name.starts_with("ng") { "nvme" } else { name };
        PLAIN_DISK_PREFIXES.into_iter().find(|prefix| name.starts_with(prefix))
    }
    prefix(&device.path).is_some_and(|recorded| seen.disk.target.to_str().and_then(prefix) == Some(recorded))
        // The size of a device that has grown is recorded in whole pages.
        && seen.disk.size_bytes.abs_diff(device.size_bytes) < u64::from(PAGE_BYTES)
        && (seen.identity.names.is_empty() || device.identity.is_unknown())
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
            "{path} has no serial number or WWID, so it cannot be identified after a reboot; use a stable \
             link such as those in /dev/disk/by-path"
        );
    }
    format!("{path} is now a different disk ({found}); the volume's disk is {recorded}")
}

/// Says how a pass-through volume whose disk was not recognised is served again.
pub(super) fn image_advice(volume: &Volume) -> String {
    format!(
        "reconnect the volume's disk, or explicitly accept a disk with `ashlar volume reopen {} --image \
         PATH`",
        volume.name
    )
}

/// Returns false if `path` names an NVMe controller that is absent or not bound to VFIO.
pub(super) fn may_be_there(path: &str) -> bool {
    let is_bound = |pci: PciPath| Sysfs::default().driver(pci.address).as_deref() == Some("vfio-pci");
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
        let disks: Vec<_> = Wanted::all(state).collect();
        let certain = |disk: &Wanted<'_>| seen(disk).filter(|seen| disk.is_certainly(seen, &disks));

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
            None if !is_controller(disk.path()) => disk.choose(&all, &disks, &self.configured),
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
    use ashlar_runtime::{DiskNames, DiskProbe};
    use ashlar_state::{DeviceState, QosLimits, VolumeId, VolumeName};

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

    fn device(path: &str, serial: &str) -> Device {
        Device {
            id: ID,
            node: ashlar_state::NodeId::FIRST,
            path: path.into(),
            size_bytes: 1,
            added_ms: 0,
            state: DeviceState::Active,
            failure: None,
            identity: identity(serial, "before"),
            displaced: false,
            former_paths: Vec::new(),
        }
    }

    fn volume(name: &str, path: &str, identity: DiskIdentity) -> Volume {
        Volume {
            id: VolumeId(Uuid::new_v4()),
            name: VolumeName::parse(name).unwrap(),
            size_bytes: 512,
            block_size_bytes: 512,
            backing: Backing::Image { path: path.into() },
            read_only: false,
            created_ms: 0,
            reservation: None,
            origin: None,
            limits: QosLimits::default(),
            failure: None,
            identity,
            displaced: false,
        }
    }

    fn changed(mut survey: Survey, change: impl Fn(&mut Sighting)) -> Survey {
        survey.values_mut().flatten().for_each(change);
        survey
    }

    /// Locates the first of `disks` as [`Locator::locate`] does.
    fn decide(disks: &[Wanted<'_>], survey: &Survey, configured: &[&str]) -> String {
        let configured: Vec<_> = configured.iter().map(|&path| path.to_owned()).collect();
        let location = match survey.get(disks[0].path()) {
            Some(Some(seen)) if disks[0].is_certainly(seen, disks) => disks[0].at(seen),
            _ => disks[0].choose(survey, disks, &configured),
        };
        match location {
            Location::At { path, .. } => format!("at {path}"),
            other => format!("{other:?}"),
        }
    }

    #[track_caller]
    fn assert_needs_device_add(outcome: &str) {
        assert!(outcome.contains("outdated copy") && outcome.contains("device add PATH"), "{outcome}");
    }

    #[test]
    fn a_device_is_told_from_its_clone_by_the_disk_that_it_was_on() {
        let locate =
            |serial, disks: &[_]| decide(&[Wanted::Device(&device("/dev/sda", serial))], &survey(disks), &[]);
        assert_eq!(locate("A", &[("/dev/sda", "B", OURS), ("/dev/sdb", "A", OURS)]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B", OURS)]).contains("outdated copy"));
        assert!(
            locate("", &[("/dev/sda", "", OURS), ("/dev/sdb", "", OURS)]).contains("cannot be distinguished")
        );
        assert_eq!(locate("", &[("/dev/sda", "", Contents::Other), ("/dev/sdb", "", OURS)]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B", Contents::Other)]).contains("displaced: true"));
        assert_eq!(locate("A", &[("/dev/sda", "A", Contents::Unread)]), "Unverified");
        assert_eq!(locate("A", &[("/dev/sdb", "B", Contents::Other)]), "Absent");
    }

    #[test]
    fn an_image_needs_a_name_that_no_other_disk_has() {
        let locate = |serial, disks: &[(&str, &str)]| {
            let volume = volume("lab", "/dev/sda", identity(serial, "before"));
            let disks: Vec<_> =
                disks.iter().map(|&(path, serial)| (path, serial, Contents::Unread)).collect();
            decide(&[Wanted::image(&volume).unwrap()], &survey(&disks), &[])
        };
        assert_eq!(locate("A", &[("/dev/sda", "A"), ("/dev/sdb", "B")]), "at /dev/sda");
        assert_eq!(locate("A", &[("/dev/sda", "B"), ("/dev/sdb", "A")]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B")]).contains("volume reopen lab --image"));
        assert!(locate("A", &[("/dev/sda", "A"), ("/dev/sdb", "A")]).contains("cannot be distinguished"));
        assert!(locate("", &[("/dev/sda", "")]).contains("no serial number"));
    }

    #[test]
    fn an_image_does_not_get_a_disk_whose_serial_number_another_has_recorded() {
        let (twin, pool) = (volume("twin", "/dev/sdb", identity("A", "other")), device("/dev/sdb", "A"));
        for other in [Wanted::image(&twin).unwrap(), Wanted::Device(&pool)] {
            let locate = |recorded, attachment, found: &str| {
                let lab = volume("lab", recorded, identity("A", attachment));
                let is_kernel_name = !found.starts_with("/dev/disk/");
                let survey = survey(&[(found, "A", Contents::Unread)]);
                let survey = changed(survey, |seen| seen.is_kernel_name = is_kernel_name);
                decide(&[Wanted::image(&lab).unwrap(), other], &survey, &[])
            };
            let (by_id, by_path) = ("/dev/disk/by-id/usb-A", "/dev/disk/by-path/usb-1");
            for (recorded, found) in
                [("/dev/sda", "/dev/sda"), ("/dev/sda", "/dev/sdb"), (by_id, by_id), (by_path, "/dev/sdb")]
            {
                let outcome = locate(recorded, "before", found);
                assert!(
                    outcome.contains("may be the disk of") && outcome.contains("lab --image"),
                    "{outcome}"
                );
            }
            assert_eq!(locate("/dev/sda", "/dev/sda", "/dev/sda"), "at /dev/sda");
            assert_eq!(locate(by_path, "before", by_path), format!("at {by_path}"));
        }
    }

    #[test]
    fn a_copy_of_a_file_is_adopted_only_where_the_operator_has_put_the_device() {
        let device = Device { former_paths: vec!["/old".into()], ..device("/new", "A") };
        let locate = |path, name, configured: &[&str]| {
            let files = changed(survey(&[(path, name, OURS)]), |seen| {
                (seen.disk.is_block, seen.is_kernel_name) = (false, false);
            });
            decide(&[Wanted::Device(&device)], &files, configured)
        };
        assert_needs_device_add(&locate("/old", "B", &[]));
        assert_needs_device_add(&locate("/old", "B", &["/old"]));
        assert_needs_device_add(&locate("/third", "B", &[]));
        assert_needs_device_add(&locate("/third", "B", &["/new", "/third"]));
        assert_eq!(locate("/third", "B", &["/third"]), "at /third");
        assert_eq!(locate("/new", "B", &[]), "at /new");
        assert_eq!(locate("/old", "A", &[]), "at /old");
    }

    #[test]
    fn a_device_without_names_is_followed_only_to_an_equal_plain_disk() {
        let locate = |device: &Device, path, serial, size_bytes| {
            let survey = changed(survey(&[(path, serial, OURS)]), |seen| seen.disk.size_bytes = size_bytes);
            decide(&[Wanted::Device(device)], &survey, &[])
        };
        let plain = device("/dev/sdb", "");
        assert_eq!(locate(&plain, "/dev/sdc", "", 1), "at /dev/sdc");
        assert_eq!(locate(&plain, "/dev/sdb", "", 1 << 20), "at /dev/sdb");
        assert_needs_device_add(&locate(&plain, "/dev/sdc", "", 1 << 20));
        assert_needs_device_add(&locate(&plain, "/dev/sdc", "A", 1));
        for (recorded, found) in [
            ("/dev/drbd0", "/dev/sdc"),
            ("/dev/sdb", "/dev/nbd0"),
            ("/dev/rbd0", "/dev/rbd1"),
            ("/dev/zvol/tank/a", "/dev/zd16"),
            ("/dev/disk/by-path/pci-1", "/dev/sdc"),
        ] {
            assert_needs_device_add(&locate(&device(recorded, ""), found, "", 1));
            assert_eq!(locate(&device(recorded, ""), recorded, "", 1), format!("at {recorded}"));
        }
        // An earlier release recorded no identity.
        let upgraded = Device { identity: DiskIdentity::default(), ..device("/dev/ng0n1", "") };
        assert_eq!(locate(&upgraded, "/dev/nvme1n1", "A", 1), "at /dev/ng1n1");
    }

    #[test]
    fn an_unreadable_device_is_not_displaced_by_its_underlying_disk() {
        let survey = survey(&[("/dev/drbd0", "", Contents::Unread), ("/dev/sdb", "", OURS)]);
        let outcome = decide(&[Wanted::Device(&device("/dev/drbd0", ""))], &survey, &[]);
        assert!(outcome.contains("displaced: false"), "{outcome}");
    }
}
