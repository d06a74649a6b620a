//! Checks on a disk that an operator names for a new device or a pass-through volume.

use ashlar_control::service::{DiskContents, Storage};
use ashlar_runtime::PCI_PREFIX;
use ashlar_state::{Action, ApiErrorKind, Backing, DiskIdentity, Reason, State, Volume, VolumeId};
use uuid::Uuid;

use super::locate::Wanted;
use super::probe::{Contents, Sighting};
use super::storage::check_not_member;
use super::{RunningNode, image, paths, run_blocking};

impl RunningNode {
    /// Checks the disk that `action` names, if it names one, for what the control state cannot see.
    pub(super) async fn admit_disk(&self, state: &State, action: &mut Action) -> Result<(), Reason> {
        match action {
            Action::AddDevice(new) => self.check_free(state, &new.path, new.id).await.map(drop),
            Action::CreateVolume(new) => match &new.backing {
                Backing::Image { path } => self.check_image(state, path, new.id.0, new.force).await.map(drop),
                _ => Ok(()),
            },
            Action::DisplaceDisk { disk } => self.check_not_in_use(state, *disk),
            Action::LocateDisk { disk, path, identity } => {
                let volume = state.volumes().get(&VolumeId(*disk));
                let is_learnt =
                    identity.is_some() && volume.is_some_and(|volume| volume.identity.is_unknown());
                if !is_learnt {
                    self.check_not_in_use(state, *disk)?;
                }
                if let (Some(volume), None) = (volume, &identity) {
                    *identity = Some(self.check_replacement(state, volume, path).await?);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// A disk that is open is where it is; the result of a search may be out of date by now.
    fn check_not_in_use(&self, state: &State, disk: Uuid) -> Result<(), Reason> {
        if !self.storage.roads().is_open(disk) || self.storage.missing_devices().contains(&disk) {
            return Ok(());
        }
        let path = Wanted::all(state).find(|it| it.id() == disk).map_or("", Wanted::path);
        Err(Reason::new(ApiErrorKind::Conflict, format!("its disk is in use at {path}")))
    }

    /// Checks that `path` is not the disk of a device or volume other than `own`, under any name.
    async fn check_free(&self, state: &State, path: &str, own: Uuid) -> Result<Option<Sighting>, Reason> {
        let seen = self.storage.examine(path).await;
        let own_disk = Wanted::all(state).find(|disk| disk.id() == own);
        // Of disks with one serial number that are not open, only the operator can say which is whose.
        let is_undecided = |other: Wanted<'_>| {
            seen.as_ref().is_some_and(|seen| {
                own_disk.is_some_and(|own| own.is_original(seen))
                    && other.is_original(seen)
                    && !other.identity().is_same_attachment(&seen.identity)
                    && !self.storage.roads().is_open(other.id())
            })
        };
        let others = || Wanted::all(state).filter(|disk| disk.id() != own && !is_undecided(*disk));
        let claimed = others().filter(|disk| !disk.is_displaced()).map(|disk| disk.path().to_owned());
        let (claimed, asked): (Vec<_>, _) = (claimed.collect(), path.to_owned());
        let known = move || paths::known_as(claimed.iter().map(String::as_str), &asked).map(str::to_owned);
        if let Some(known) = run_blocking(known).await {
            state.check_unused(&known)?;
        }
        // An open disk is locked. Another with its serial number, as cheap USB bridges have, is another disk.
        let closed = others().filter(|disk| !self.storage.roads().is_open(disk.id()));
        for disk in closed {
            if let (Wanted::Image(volume, _), Some(seen)) = (disk, &seen)
                && volume.identity.matches(&seen.identity) == Some(true)
            {
                let why = format!("{path} is the disk of volume {} under another name", volume.name);
                let next = format!(
                    "`ashlar volume reopen {} --image {path}` reopens the volume at that path",
                    volume.name
                );
                return Err(Reason::new(ApiErrorKind::InUse, why).hint(next));
            }
        }
        Ok(seen)
    }

    /// Checks that the disk at `path` may be served byte for byte by volume `own`.
    async fn check_image(
        &self,
        state: &State,
        path: &str,
        own: Uuid,
        force: bool,
    ) -> Result<Option<Sighting>, Reason> {
        let seen = self.check_free(state, path, own).await?;
        // Reading a controller means resetting it, which is only worth it if it could be a missing device.
        if path.starts_with(PCI_PREFIX)
            && !self.storage.missing_devices().is_empty()
            && let DiskContents::Device { device, .. } = self.storage.inspect(path).await
        {
            check_not_member(state.devices(), device)?;
        }
        let contents = seen.as_ref().map_or(Contents::Unread, |seen| seen.contents);
        if let Contents::Device(device) = contents {
            check_not_member(state.devices(), device)?;
        }
        let (why, next) = match contents {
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
            _ => return Ok(seen),
        };
        let next = format!("{next}. To export it byte for byte anyway, use `volume create --force`");
        Err(Reason::new(ApiErrorKind::Invalid, why).hint(next))
    }

    /// Checks the disk that an operator assigns to `volume`, normalises `path`, and returns its identity.
    async fn check_replacement(
        &self,
        state: &State,
        volume: &Volume,
        path: &mut String,
    ) -> Result<DiskIdentity, Reason> {
        let asked = path.clone();
        *path =
            run_blocking(move || image::find(&asked)).await.map_err(|(kind, why)| Reason::new(kind, why))?;
        // Hosts may have written anything to the volume's own disk.
        let seen = self.storage.examine(path).await;
        let is_own = seen.is_some_and(|seen| volume.identity.matches(&seen.identity) == Some(true));
        match self.check_image(state, path, volume.id.0, is_own).await? {
            Some(seen) if seen.disk.size_bytes >= volume.size_bytes => Ok(seen.identity),
            Some(seen) => {
                let (has, needs) = (seen.disk.size_bytes, volume.size_bytes);
                Err(Reason::new(
                    ApiErrorKind::Invalid,
                    format!("{path} has {has} bytes, but the volume needs {needs}"),
                ))
            }
            // The identity of a controller is recorded once it is open.
            None if path.starts_with(PCI_PREFIX) => Ok(DiskIdentity::default()),
            None => {
                Err(Reason::new(ApiErrorKind::Invalid, format!("{path} is not a disk, or does not respond")))
            }
        }
    }
}
