//! Checks on a disk that an operator names for a new device or a pass-through volume.

use ashlar_control::service::{DiskContents, Storage};
use ashlar_state::{
    Action, ApiErrorKind, Backing, DiskIdentity, NodeReport, Reason, State, Volume, VolumeId,
};
use uuid::Uuid;

use super::Disks;
use super::locate::RecordedDisk;
use super::probe::{Contents, Probe};
use crate::control::storage::NodeStorage;
use crate::data::engine::drivers::check_not_member;
use crate::platform::{Platform, is_pci_path};

/// Checks the disk that `action` names, if any, for conflicts that the control state cannot detect.
pub(crate) async fn admit<P: Platform>(
    disks: &Disks<P>,
    storage: &NodeStorage<P>,
    state: &State,
    action: &mut Action,
) -> Result<(), Reason> {
    let admission = Admission { disks, storage, state };
    match action {
        Action::AddDevice(new) => {
            // A replacement may take the path of the old device, whose lock and superblock still protect the old disk.
            let Some(probe) = admission.check_free(&new.path, new.replaces.unwrap_or(new.id)).await? else {
                return Ok(());
            };
            let Some(cause) = disks.certain_exposure(state, &probe).await else { return Ok(()) };
            Err(Reason::new(ApiErrorKind::InUse, cause)
                .hint("choose another disk; this one was not modified"))
        }
        Action::CreateVolume(new) => match &new.backing {
            Backing::Image { path } => admission.check_image(path, new.id.0, new.force).await.map(drop),
            _ => Ok(()),
        },
        Action::Report(NodeReport::DisplaceDisk { disk }) => admission.check_not_in_use(*disk),
        Action::LocateDisk { disk, path, identity } => {
            let volume = state.catalog().volumes().get(&VolumeId(*disk));
            let is_first_identity =
                identity.is_some() && volume.is_some_and(|volume| volume.identity.is_unknown());
            if !is_first_identity {
                admission.check_not_in_use(*disk)?;
            }
            if let (Some(volume), None) = (volume, &identity) {
                *identity = Some(admission.check_replacement(volume, path).await?);
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

struct Admission<'a, P: Platform> {
    disks: &'a Disks<P>,
    storage: &'a NodeStorage<P>,
    state: &'a State,
}

impl<P: Platform> Admission<'_, P> {
    /// Rejects a new location for a disk that is open: the search that found it is outdated.
    fn check_not_in_use(&self, disk: Uuid) -> Result<(), Reason> {
        if !self.disks.is_open(disk) || self.storage.missing_devices().contains(&disk) {
            return Ok(());
        }
        let path = RecordedDisk::all(self.state).find(|it| it.id() == disk).map_or("", RecordedDisk::path);
        Err(Reason::new(ApiErrorKind::Conflict, format!("its disk is in use at {path}")))
    }

    /// Checks that `path` is not the disk of a device or volume other than `own_id`, under any name.
    async fn check_free(&self, path: &str, own_id: Uuid) -> Result<Option<Probe>, Reason> {
        let probe = self.disks.examine(path).await;
        let own_disk = RecordedDisk::all(self.state).find(|disk| disk.id() == own_id);
        // Only the operator can assign closed disks that share a serial number.
        let is_undecided = |other: RecordedDisk<'_>| {
            probe.as_ref().is_some_and(|probe| {
                own_disk.is_some_and(|own_id| own_id.is_original(probe))
                    && other.is_original(probe)
                    && !other.identity().is_same_attachment(&probe.disk.identity)
                    && !self.disks.is_open(other.id())
            })
        };
        let others =
            || RecordedDisk::all(self.state).filter(|disk| disk.id() != own_id && !is_undecided(*disk));
        let claimed = others().filter(|disk| !disk.is_displaced()).map(RecordedDisk::path);
        if let Some(known) = self.disks.find_alias(claimed, path).await {
            self.state.check_unused(known)?;
        }
        // An open disk is locked, so a disk with the same serial number, as cheap USB bridges report, is a
        // different one.
        let closed = others().filter(|disk| !self.disks.is_open(disk.id()));
        for disk in closed {
            if let (RecordedDisk::Image(volume, _), Some(probe)) = (disk, &probe)
                && volume.identity.matches(&probe.disk.identity) == Some(true)
            {
                let cause = format!("{path} is the disk of volume {} under another name", volume.name);
                let hint = format!(
                    "`ashlar volume reopen {} --image {path}` reopens the volume at that path",
                    volume.name
                );
                return Err(Reason::new(ApiErrorKind::InUse, cause).hint(hint));
            }
        }
        Ok(probe)
    }

    /// Checks that the disk at `path` may be exported byte for byte by volume `own_id`.
    async fn check_image(&self, path: &str, own_id: Uuid, force: bool) -> Result<Option<Probe>, Reason> {
        let probe = self.check_free(path, own_id).await?;
        // Reading a controller means resetting it, which is only worth it if it could be a missing device.
        if is_pci_path(path)
            && !self.storage.missing_devices().is_empty()
            && let DiskContents::Device { device, .. } = self.storage.inspect(path).await
        {
            check_not_member(self.state.devices().all().get(&device))?;
        }
        let contents = probe.as_ref().map_or(Contents::Unread, |probe| probe.contents);
        if let Contents::Device(claim) = contents {
            check_not_member(claim.device_in(self.state))?;
        }
        let (cause, hint) = match contents {
            Contents::Device(_) | Contents::UnusableSuperblock if !force => (
                format!(
                    "{path} is a pool device of an Ashlar node; a host that writes to it destroys its volumes"
                ),
                "check that this is the right disk, because device names can change between boots",
            ),
            Contents::Container(format) if !force => (
                format!(
                    "{path} is in {format} format, not a raw image; a host that writes to it corrupts it"
                ),
                "convert or unpack it first, for example with `qemu-img convert -O raw FILE NEW.raw`",
            ),
            _ => return Ok(probe),
        };
        let hint = format!("{hint}. To export it byte for byte anyway, use `volume create --force`");
        Err(Reason::new(ApiErrorKind::Invalid, cause).hint(hint))
    }

    /// Checks the disk that an operator assigns to `volume`, normalizes `path`, and returns its identity.
    async fn check_replacement(&self, volume: &Volume, path: &mut String) -> Result<DiskIdentity, Reason> {
        *path = self.disks.find_image(path).await?;
        // Hosts may have written anything to the volume's own disk.
        let probe = self.disks.examine(path).await;
        let is_own = probe.is_some_and(|probe| volume.identity.matches(&probe.disk.identity) == Some(true));
        match self.check_image(path, volume.id.0, is_own).await? {
            Some(probe) if probe.disk.size_bytes >= volume.size_bytes => Ok(probe.disk.identity),
            Some(probe) => {
                let has = probe.disk.size_bytes;
                let needs = volume.size_bytes;
                Err(Reason::new(
                    ApiErrorKind::Invalid,
                    format!("{path} has {has} bytes, but the volume needs {needs}"),
                ))
            }
            // The identity of a controller is recorded once it is open.
            None if is_pci_path(path) => Ok(DiskIdentity::default()),
            None => {
                Err(Reason::new(ApiErrorKind::Invalid, format!("{path} is not a disk, or does not respond")))
            }
        }
    }
}
