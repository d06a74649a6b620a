//! Deciding which disk belongs to a device or to a pass-through volume.
//!
//! A pool device is the disk with its id and secret in the superblock; the recorded [`DiskIdentity`] tells that disk
//! from a copy. A pass-through volume has no superblock, so the identity is all there is to go by.
//!
//! Adopting a disk overwrites the recorded identity, so it takes positive evidence. Being the only
//! candidate is not enough: the real disk may not have appeared yet.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::service::{DeviceFault, DeviceFaultKind};
use ashlar_engine::format::store::PAGE_BYTES;
use ashlar_state::{Backing, Device, DiskIdentity, State, Volume};
use uuid::Uuid;

use super::host_disks::HostDisks;
use super::probe::{Contents, NEVER_READ, Probe, Prober, Scan};
use crate::platform::{Platform, is_pci_path};

/// Prefixes of the names that the kernel gives to plain disks in order of discovery. Replicated and cloned
/// volumes (`drbd`, `md`, `dm-`, `rbd`, `zd`) are left out: other block devices show their contents, too.
const PLAIN_DISK_PREFIXES: [&str; 6] = ["sd", "vd", "xvd", "nvme", "mmcblk", "loop"];

/// The outcome of a search for a disk.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Location {
    /// The disk is at `path`.
    At { path: String, identity: DiskIdentity },
    /// The recorded path exists, but only opening it can identify the disk or yield an error.
    Unverified,
    /// Nothing is at the recorded path, and the disk is nowhere else.
    Absent,
    /// No disk may be used, for the reason given. `displaced`: another disk is at the recorded path.
    Rejected { fault: DeviceFault, displaced: bool },
}

/// A disk that the control state records.
#[derive(Clone, Copy)]
pub(super) enum RecordedDisk<'a> {
    Device(&'a Device),
    Image(&'a Volume, &'a str),
}

impl<'a> RecordedDisk<'a> {
    /// Returns the disk of `volume`, if that is a pass-through volume.
    pub fn image(volume: &'a Volume) -> Option<Self> {
        let Backing::Image { path } = &volume.backing else { return None };
        Some(Self::Image(volume, path))
    }

    /// Returns the open devices and the images of `state`.
    pub fn all(state: &'a State) -> impl Iterator<Item = Self> {
        let devices = state.local_devices().filter(|device| device.is_open()).map(Self::Device);
        devices.chain(state.images().filter_map(Self::image))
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

    /// Returns true if `probe`, at the recorded path, is the disk beyond doubt, so that no search is needed.
    /// `disks`: all recorded disks.
    fn is_certainly(self, probe: &Probe, disks: &[RecordedDisk<'_>]) -> bool {
        let identity = self.identity();
        let name_is_reliable =
            !probe.disk.is_kernel_name || identity.is_same_attachment(&probe.disk.identity);
        let matches = identity.matches(&probe.disk.identity) != Some(false) && name_is_reliable;
        match self {
            Self::Device(device) => matches && probe.contents.proves(device),
            Self::Image(..) => matches && !identity.is_unknown() && self.ambiguity(probe, disks).is_none(),
        }
    }

    /// Decides from `scan`, which includes the recorded path unless that could not be examined.
    /// `disks`: all recorded disks. `configured`: the paths of the configuration.
    fn choose(self, scan: &Scan, disks: &[RecordedDisk<'_>], configured: &[String]) -> Location {
        let at_recorded_path = scan.get(self.path());
        let probes = at_recorded_path.into_iter().chain(scan.values()).flatten();
        let mut candidates: Vec<_> = match self {
            Self::Device(device) => probes.filter(|it| it.contents.proves(device)).collect(),
            Self::Image(..) => probes.filter(|it| self.is_original(it)).collect(),
        };
        // Of several paths to one disk, the recorded one is preferred, then a link.
        candidates.sort_by_key(|probe| (probe.path != self.path(), probe.disk.is_kernel_name));
        let mut targets = BTreeSet::new();
        candidates.retain(|probe| targets.insert(&probe.disk.target));
        prefer(&mut candidates, |probe| self.is_original(probe));
        prefer(&mut candidates, |probe| self.identity().is_same_attachment(&probe.disk.identity));

        let rejected = |cause: String| {
            let is_candidate = |probe: &Probe| candidates.iter().any(|it| it.path == probe.path);
            let is_another = |probe: &Probe| !is_candidate(probe) && self.mismatch(probe).is_some();
            let displaced = at_recorded_path
                .is_some_and(|at_recorded_path| at_recorded_path.as_ref().is_some_and(is_another));
            let kind =
                if candidates.is_empty() { DeviceFaultKind::Missing } else { DeviceFaultKind::Unconfirmed };
            Location::Rejected { fault: DeviceFault::new(kind, cause), displaced }
        };
        match (&candidates[..], at_recorded_path) {
            ([only], _) => {
                let doubt = match self {
                    Self::Device(device) => possible_copy(device, only, configured),
                    Self::Image(..) => self.ambiguity(only, disks),
                };
                doubt.map_or_else(|| self.at(only), rejected)
            }
            ([_, _, ..], _) => {
                let paths: Vec<_> = candidates.iter().map(|probe| &*probe.path).collect();
                rejected(format!(
                    "{} have the same identity and cannot be distinguished",
                    paths.join(" and ")
                ))
            }
            ([], Some(None)) => Location::Absent,
            ([], Some(Some(probe))) => self.mismatch(probe).map_or_else(|| self.unverified(), rejected),
            ([], None) => self.unverified(),
        }
    }

    /// Returns why `probe`, which has the names of this image, may be another one of `disks`; `None` if it
    /// cannot be. Cheap USB bridges all report the same serial number.
    pub fn ambiguity(self, probe: &Probe, disks: &[RecordedDisk<'_>]) -> Option<String> {
        let is_named = probe.path == self.path() && probe.has_stable_path();
        if is_named || self.identity().is_same_attachment(&probe.disk.identity) {
            return None;
        }
        let other = match disks.iter().find(|other| other.id() != self.id() && other.is_original(probe))? {
            RecordedDisk::Device(device) => format!("device {}", device.id),
            RecordedDisk::Image(volume, _) => format!("volume {}", volume.name),
        };
        Some(format!(
            "{} ({}) may be the disk of {other}, which has the same identity",
            probe.path, probe.disk.identity
        ))
    }

    /// Returns true if `probe` has the recorded identity.
    pub fn is_original(self, probe: &Probe) -> bool {
        self.identity().matches(&probe.disk.identity) == Some(true)
    }

    fn at(self, probe: &Probe) -> Location {
        // The generic name of an NVMe namespace selects the backend, so it is retained.
        let namespace = probe.path.strip_prefix("/dev/nvme").filter(|_| self.path().starts_with("/dev/ng"));
        let path = namespace.map_or_else(|| probe.path.clone(), |number| format!("/dev/ng{number}"));
        Location::At { path, identity: probe.disk.identity.clone() }
    }

    fn unverified(self) -> Location {
        if !self.is_displaced() {
            return Location::Unverified;
        }
        let cause = format!("its path, {}, now belongs to another disk", self.path());
        Location::Rejected { fault: DeviceFault::new(DeviceFaultKind::Missing, cause), displaced: true }
    }

    /// Returns why `probe`, at the recorded path, is not the disk; `None` if that is not known.
    fn mismatch(self, probe: &Probe) -> Option<String> {
        let found = match (self, probe.contents) {
            // An image that could not be examined has no identity until it is open.
            (Self::Image(volume, _), _) if volume.identity.is_unknown() => return None,
            (Self::Image(..), _) => {
                return Some(image_mismatch(self.path(), self.identity(), &probe.disk.identity));
            }
            // Opening a disk checks only its superblock, which an outdated copy has too.
            (_, Contents::Unread | Contents::UnusableSuperblock) => {
                let is_other = self.identity().matches(&probe.disk.identity) == Some(false);
                let has_failed = matches!(self, Self::Device(device) if device.failure.is_some());
                ((probe.disk.is_block || has_failed) && is_other).then(|| probe.disk.identity.to_string())?
            }
            (Self::Device(device), Contents::Device(claim))
                if claim.id == device.id && !claim.proves(device) =>
            {
                claim.describe_imitation()
            }
            (_, Contents::Device(other)) => format!("device {}", other.id),
            (_, Contents::HostData) => "it is or may be a disk to which hosts can write".to_owned(),
            (_, Contents::Container(_) | Contents::Other) => "it has no Ashlar superblock".to_owned(),
        };
        Some(format!("a different disk is now at its path ({found})"))
    }
}

/// Returns why `probe`, which has the superblock of `device`, may be a copy of it; `None` if there is
/// evidence that it is the device.
pub(super) fn possible_copy(device: &Device, probe: &Probe, configured: &[String]) -> Option<String> {
    let is_at_recorded_path = probe.path == device.path;
    let is_device = match (device.identity.matches(&probe.disk.identity), probe.disk.is_block) {
        (Some(true), _) => true,
        (Some(false), true) => false,
        // A copy that was made while the node ran lacks the later writes, and nothing in the copy shows that. The node may
        // not have noticed that its file was replaced, so only an operator may accept the copy.
        (Some(false), false) if is_at_recorded_path || device.failure.is_some() => {
            return Some(format!(
                "{} is a copy of its file. A copy that was made while the node was running lacks the later writes",
                probe.path
            ));
        }
        (None, true) => is_at_recorded_path || is_renamed(device, probe),
        // A restore or migration changes a file's identity, so the operator's choice of path counts.
        (_, false) => {
            let replaces_recorded_path = configured.contains(&probe.path)
                && !configured.contains(&device.path)
                && !device.former_paths.contains(&probe.path);
            is_at_recorded_path || replaces_recorded_path
        }
    };
    (!is_device).then(|| {
        format!(
            "{} ({}) has its superblock but is not known to be the disk that was at {} ({}), so it may be an \
             outdated copy or an underlying disk",
            probe.path, probe.disk.identity, device.path, device.identity
        )
    })
}

/// Returns true if `probe` differs from `device`, which has no recorded names, only in discovery order.
fn is_renamed(device: &Device, probe: &Probe) -> bool {
    fn prefix(path: &str) -> Option<&'static str> {
        let name = path.strip_prefix("/dev/").filter(|name| !name.contains('/'))?;
        let name = if name.starts_with("ng") { "nvme" } else { name };
        PLAIN_DISK_PREFIXES.into_iter().find(|prefix| name.starts_with(prefix))
    }
    prefix(&device.path).is_some_and(|recorded| probe.disk.target.to_str().and_then(prefix) == Some(recorded))
        // The size of a device that has grown is recorded in whole pages.
        && probe.disk.size_bytes.abs_diff(device.size_bytes) < u64::from(PAGE_BYTES)
        && (probe.disk.identity.names.is_empty() || device.identity.is_unknown())
}

/// Narrows `candidates` to those that `is_better` accepts, if there are any.
fn prefer(candidates: &mut Vec<&Probe>, is_better: impl Fn(&Probe) -> bool) {
    if candidates.iter().any(|probe| is_better(probe)) {
        candidates.retain(|probe| is_better(probe));
    }
}

/// Explains why the disk `found` at `path` is not served in place of the `recorded` one.
pub(super) fn image_mismatch(path: &str, recorded: &DiskIdentity, found: &DiskIdentity) -> String {
    if recorded.names.is_empty() && found.names.is_empty() {
        return format!("{path} has no serial number or WWID, so it cannot be identified after a reboot");
    }
    format!("{path} is now a different disk ({found}); the volume's disk is {recorded}")
}

/// Searches for disks. Caches the contents of foreign block devices.
pub(super) struct Locator<P: Platform> {
    platform: Rc<P>,
    prober: Rc<Prober<P>>,
    configured: RefCell<Vec<String>>,
    /// The devices that have been searched for.
    searched: RefCell<BTreeSet<Uuid>>,
}

impl<P: Platform> Locator<P> {
    /// Creates a locator that also searches the `configured` paths.
    pub fn new(platform: Rc<P>, configured: Vec<String>) -> Self {
        Self {
            prober: Prober::new(platform.env().clone(), Rc::clone(&platform)),
            platform,
            configured: configured.into(),
            searched: RefCell::default(),
        }
    }

    /// Replaces the configured paths.
    pub fn set_configured(&self, paths: Vec<String>) {
        self.configured.replace(paths);
    }

    /// Examines and reads the disks at `paths`. Takes at most 5 s.
    pub async fn scan<'a>(&self, paths: impl Iterator<Item = &'a str>) -> Scan {
        let paths = paths.filter(|path| !is_pci_path(path));
        self.prober.scan(paths.map(|path| (path.to_owned(), 0)).collect()).await
    }

    /// Returns the disks to which hosts can write.
    pub async fn host_disks<'a>(&self, state: &'a State) -> HostDisks<'a> {
        HostDisks::find(&self.prober, state).await
    }

    /// Returns the location of each disk of `wanted`, in order. Waits at most 10 s for disks.
    ///
    /// Examines the recorded path first. If that leaves a doubt, examines the other paths of `state` and of
    /// the configuration, and the machine's block devices unless the disk was a file.
    pub async fn locate(&self, state: &State, wanted: &[RecordedDisk<'_>]) -> Vec<Location> {
        if wanted.is_empty() {
            return Vec::new();
        }
        for disk in wanted {
            // The cache may have the disk of this device as it was before the node has formatted it.
            if matches!(disk, RecordedDisk::Device(device) if self.searched.borrow_mut().insert(device.id)) {
                self.prober.forget_contents();
            }
        }
        let read_from_bytes =
            |disk: &RecordedDisk<'_>| if matches!(disk, RecordedDisk::Device(_)) { 0 } else { NEVER_READ };
        let probed = wanted.iter().filter(|disk| !is_pci_path(disk.path()));
        // Images come first, so that a path which a device has as well is read.
        let mut recorded: Vec<_> =
            probed.clone().map(|disk| (disk.path().to_owned(), read_from_bytes(disk))).collect();
        recorded.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let host_disks = self.host_disks(state).await;
        let first = host_disks.screen(self.prober.scan(recorded.into_iter().collect()).await);
        let disks: Vec<_> = RecordedDisk::all(state).collect();
        let certain = |disk: &RecordedDisk<'_>| {
            first.get(disk.path())?.as_ref().filter(|probe| disk.is_certainly(probe, &disks))
        };

        let doubtful: Vec<_> = probed.filter(|disk| certain(disk).is_none()).collect();
        let mut paths = BTreeMap::new();
        if doubtful.iter().any(|disk| disk.was_block_device()) {
            let size_bytes = |disk: &&RecordedDisk<'_>| match disk {
                RecordedDisk::Device(device) => device.size_bytes,
                RecordedDisk::Image(..) => NEVER_READ,
            };
            let smallest_bytes = doubtful.iter().map(size_bytes).min().unwrap_or(NEVER_READ);
            let unclaimed = self.platform.unclaimed_block_devices().await;
            paths.extend(unclaimed.into_iter().map(|path| (path, smallest_bytes)));
        }
        if let Some(bytes) = doubtful.iter().map(|disk| read_from_bytes(disk)).min() {
            let configured = self.configured.borrow();
            let known =
                RecordedDisk::all(state).map(RecordedDisk::path).chain(configured.iter().map(String::as_str));
            let former = state.local_devices().flat_map(|device| &device.former_paths).map(String::as_str);
            let named = known.chain(former).filter(|path| !is_pci_path(path));
            paths.extend(named.map(|path| (path.to_owned(), bytes)));
        }
        let all = host_disks.screen(self.prober.scan(paths).await);

        let mut locations = Vec::with_capacity(wanted.len());
        for disk in wanted {
            locations.push(match certain(disk) {
                Some(probe) => disk.at(probe),
                None if !is_pci_path(disk.path()) => disk.choose(&all, &disks, &self.configured.borrow()),
                // A controller cannot be read without taking it over. It is not followed to the kernel's
                // block device either: claiming that would make `ashlar device bind` fail.
                None if self.platform.is_controller_bound(disk.path()).await => disk.unverified(),
                None => Location::Absent,
            });
        }
        locations
    }
}

#[cfg(test)]
pub(super) mod tests {
    use ashlar_state::{DeviceState, QosLimits, SecretHash, VolumeId, VolumeName};

    use super::*;
    use crate::data::engine::claim::DeviceClaim;
    use crate::platform::DiskMetadata;

    const ID: Uuid = Uuid::from_u128(7);
    const SECRET_HASH: SecretHash = SecretHash([1; 32]);
    const OURS: Contents = Contents::Device(DeviceClaim { id: ID, secret_hash: SECRET_HASH });

    pub fn identity(serial: &str, attachment: &str) -> DiskIdentity {
        let names = (!serial.is_empty()).then(|| format!("serial {serial}")).into_iter().collect();
        DiskIdentity { names, attachment: Some(attachment.into()) }
    }

    /// Block devices after a reboot, by path, serial number and contents. `/dev/sda` is absent unless listed.
    fn scan(disks: &[(&str, &str, Contents)]) -> Scan {
        let probe = |&(path, serial, contents): &(&str, &str, Contents)| {
            let disk = DiskMetadata {
                target: path.into(),
                is_block: true,
                is_kernel_name: true,
                size_bytes: 1,
                identity: identity(serial, path),
                lower: Vec::new(),
                is_volume: false,
            };
            (path.to_owned(), Some(Probe { path: path.into(), disk, contents }))
        };
        [("/dev/sda".to_owned(), None)].into_iter().chain(disks.iter().map(probe)).collect()
    }

    pub fn device(path: &str, serial: &str) -> Device {
        Device {
            id: ID,
            secret_hash: Some(SECRET_HASH),
            node: ashlar_state::NodeId::FIRST,
            path: path.into(),
            size_bytes: 1,
            class: ashlar_state::DeviceClass::SSD,
            added_ms: 0,
            state: DeviceState::Active,
            failure: None,
            identity: identity(serial, "before"),
            displaced: false,
            former_paths: Vec::new(),
            is_abandoned: false,
            is_ahead: false,
            is_leaving: false,
            replaces: None,
        }
    }

    pub fn volume(name: &str, path: &str, identity: DiskIdentity) -> Volume {
        Volume {
            id: VolumeId(Uuid::new_v5(&Uuid::nil(), name.as_bytes())),
            name: VolumeName::parse(name).unwrap(),
            size_bytes: 512,
            block_size_bytes: 512,
            backing: Backing::Image { path: path.into() },
            read_only: false,
            created_ms: 0,
            reservation: None,
            origin: None,
            parent: None,
            base_of: None,
            is_attachment: false,
            flattened_from: None,
            is_flattening_stopped: false,
            is_found_base: false,
            awaited_parent: None,
            limits: QosLimits::default(),
            failure: None,
            identity,
            displaced: false,
        }
    }

    fn changed(mut scan: Scan, change: impl Fn(&mut Probe)) -> Scan {
        scan.values_mut().flatten().for_each(change);
        scan
    }

    /// Locates the first of `disks` as [`Locator::locate`] does.
    fn decide(disks: &[RecordedDisk<'_>], scan: &Scan, configured: &[&str]) -> String {
        let configured: Vec<_> = configured.iter().map(|&path| path.to_owned()).collect();
        let location = match scan.get(disks[0].path()) {
            Some(Some(probe)) if disks[0].is_certainly(probe, disks) => disks[0].at(probe),
            _ => disks[0].choose(scan, disks, &configured),
        };
        match location {
            Location::At { path, .. } => format!("at {path}"),
            other => format!("{other:?}"),
        }
    }

    #[track_caller]
    fn assert_unconfirmed(outcome: &str) {
        assert!(outcome.contains("kind: Unconfirmed"), "{outcome}");
    }

    #[test]
    fn a_device_is_distinguished_from_its_clone_by_the_recorded_identity() {
        let locate = |serial, disks: &[_]| {
            decide(&[RecordedDisk::Device(&device("/dev/sda", serial))], &scan(disks), &[])
        };
        assert_eq!(locate("A", &[("/dev/sda", "B", OURS), ("/dev/sdb", "A", OURS)]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B", OURS)]).contains("outdated copy"));
        assert!(
            locate("", &[("/dev/sda", "", OURS), ("/dev/sdb", "", OURS)]).contains("cannot be distinguished")
        );
        assert_eq!(locate("", &[("/dev/sda", "", Contents::Other), ("/dev/sdb", "", OURS)]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B", Contents::Other)]).contains("displaced: true"));
        assert_eq!(locate("A", &[("/dev/sda", "A", Contents::Unread)]), "Unverified");
        assert!(locate("A", &[("/dev/sda", "B", Contents::UnusableSuperblock)]).contains("different disk"));
        assert!(locate("", &[("/dev/sda", "", Contents::HostData)]).contains("hosts can write"));
        assert_eq!(locate("A", &[("/dev/sdb", "B", Contents::Other)]), "Absent");
    }

    #[test]
    fn a_disk_without_the_secret_never_takes_the_place_of_a_device() {
        let forged = Contents::Device(DeviceClaim { id: ID, secret_hash: SecretHash([2; 32]) });
        for serial in ["", "shared"] {
            let locate =
                |disks: &[_]| decide(&[RecordedDisk::Device(&device("/dev/sda", serial))], &scan(disks), &[]);
            let outcome = locate(&[("/dev/sda", serial, forged)]);
            assert!(outcome.contains("lacks its secret") && outcome.contains("displaced: true"), "{outcome}");
            assert_eq!(locate(&[("/dev/sdb", serial, forged)]), "Absent");
            assert_eq!(locate(&[("/dev/sda", serial, forged), ("/dev/sdb", serial, OURS)]), "at /dev/sdb");
        }
    }

    #[test]
    fn an_image_needs_a_name_that_no_other_disk_has() {
        let locate = |serial, disks: &[(&str, &str)]| {
            let volume = volume("lab", "/dev/sda", identity(serial, "before"));
            let disks: Vec<_> =
                disks.iter().map(|&(path, serial)| (path, serial, Contents::Unread)).collect();
            decide(&[RecordedDisk::image(&volume).unwrap()], &scan(&disks), &[])
        };
        assert_eq!(locate("A", &[("/dev/sda", "A"), ("/dev/sdb", "B")]), "at /dev/sda");
        assert_eq!(locate("A", &[("/dev/sda", "B"), ("/dev/sdb", "A")]), "at /dev/sdb");
        assert!(locate("A", &[("/dev/sda", "B")]).contains("kind: Missing"));
        assert!(locate("A", &[("/dev/sda", "A"), ("/dev/sdb", "A")]).contains("cannot be distinguished"));
        assert!(locate("", &[("/dev/sda", "")]).contains("no serial number"));
    }

    #[test]
    fn an_image_does_not_get_a_disk_whose_serial_number_another_has_recorded() {
        let (twin, pool) = (volume("twin", "/dev/sdb", identity("A", "other")), device("/dev/sdb", "A"));
        for other in [RecordedDisk::image(&twin).unwrap(), RecordedDisk::Device(&pool)] {
            let locate = |recorded, attachment, found: &str| {
                let lab = volume("lab", recorded, identity("A", attachment));
                let is_kernel_name = !found.starts_with("/dev/disk/");
                let scan = scan(&[(found, "A", Contents::Unread)]);
                let scan = changed(scan, |probe| probe.disk.is_kernel_name = is_kernel_name);
                decide(&[RecordedDisk::image(&lab).unwrap(), other], &scan, &[])
            };
            let (by_id, by_path) = ("/dev/disk/by-id/usb-A", "/dev/disk/by-path/usb-1");
            for (recorded, found) in
                [("/dev/sda", "/dev/sda"), ("/dev/sda", "/dev/sdb"), (by_id, by_id), (by_path, "/dev/sdb")]
            {
                let outcome = locate(recorded, "before", found);
                assert!(
                    outcome.contains("may be the disk of") && outcome.contains("kind: Unconfirmed"),
                    "{outcome}"
                );
            }
            assert_eq!(locate("/dev/sda", "/dev/sda", "/dev/sda"), "at /dev/sda");
            assert_eq!(locate(by_path, "before", by_path), format!("at {by_path}"));
        }
    }

    #[test]
    fn a_copy_of_a_file_is_adopted_only_at_a_path_that_the_operator_has_newly_configured() {
        let device = Device { former_paths: vec!["/old".into()], ..device("/new", "A") };
        let locate = |path, name, configured: &[&str]| {
            let files = changed(scan(&[(path, name, OURS)]), |probe| {
                (probe.disk.is_block, probe.disk.is_kernel_name) = (false, false);
            });
            decide(&[RecordedDisk::Device(&device)], &files, configured)
        };
        assert_unconfirmed(&locate("/old", "B", &[]));
        assert_unconfirmed(&locate("/old", "B", &["/old"]));
        assert_unconfirmed(&locate("/third", "B", &[]));
        assert_unconfirmed(&locate("/third", "B", &["/new", "/third"]));
        assert_eq!(locate("/third", "B", &["/third"]), "at /third");
        assert_unconfirmed(&locate("/new", "B", &["/new"]));
        assert_eq!(locate("/old", "A", &[]), "at /old");
    }

    #[test]
    fn a_device_without_names_is_followed_only_to_an_equal_plain_disk() {
        let locate = |device: &Device, path, serial, size_bytes| {
            let scan = changed(scan(&[(path, serial, OURS)]), |probe| probe.disk.size_bytes = size_bytes);
            decide(&[RecordedDisk::Device(device)], &scan, &[])
        };
        let plain = device("/dev/sdb", "");
        assert_eq!(locate(&plain, "/dev/sdc", "", 1), "at /dev/sdc");
        assert_eq!(locate(&plain, "/dev/sdb", "", 1 << 20), "at /dev/sdb");
        assert_unconfirmed(&locate(&plain, "/dev/sdc", "", 1 << 20));
        assert_unconfirmed(&locate(&plain, "/dev/sdc", "A", 1));
        for (recorded, found) in [
            ("/dev/drbd0", "/dev/sdc"),
            ("/dev/sdb", "/dev/nbd0"),
            ("/dev/rbd0", "/dev/rbd1"),
            ("/dev/zvol/tank/a", "/dev/zd16"),
            ("/dev/disk/by-path/pci-1", "/dev/sdc"),
        ] {
            assert_unconfirmed(&locate(&device(recorded, ""), found, "", 1));
            assert_eq!(locate(&device(recorded, ""), recorded, "", 1), format!("at {recorded}"));
        }
        // A disk that could not be examined has no recorded identity.
        let unknown = Device { identity: DiskIdentity::default(), ..device("/dev/ng0n1", "") };
        assert_eq!(locate(&unknown, "/dev/nvme1n1", "A", 1), "at /dev/ng1n1");
    }

    #[test]
    fn an_unreadable_device_is_not_displaced_by_its_underlying_disk() {
        let scan = scan(&[("/dev/drbd0", "", Contents::Unread), ("/dev/sdb", "", OURS)]);
        let outcome = decide(&[RecordedDisk::Device(&device("/dev/drbd0", ""))], &scan, &[]);
        assert!(outcome.contains("displaced: false"), "{outcome}");
    }
}
