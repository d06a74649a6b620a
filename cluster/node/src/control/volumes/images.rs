//! The disks of pass-through volumes: opening and verifying them, and tracking which are present.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_control::service::DataFault;
use ashlar_control::service::DataFaultKind::{DiskFailed, DiskMissing, DiskReadOnly, DiskUnusable};
use ashlar_env::DiskInfo;
use ashlar_env::units::VolumeId;
use ashlar_state::{self as state, ApiErrorKind, Backing, NewVolume, Reason, State, Volume};

use crate::control::disks::{Disks, Wait};
use crate::platform::{OpenDisk, OpenErrorKind, Platform, is_pci_path};

/// The state of a pass-through volume's disk.
enum Image<D> {
    Open(D),
    /// The disk is absent. The volume comes back online when it returns.
    Missing,
    /// The disk has failed or lost writes. Only an operator can bring the volume back online.
    Failed,
}

/// The disks of a node's pass-through volumes.
pub(super) struct Images<P: Platform> {
    disks: Rc<Disks<P>>,
    table: RefCell<BTreeMap<VolumeId, Image<P::OpenDisk>>>,
    /// The disk of a volume that is being created. It stays locked until the volume is opened.
    prepared: RefCell<Option<(state::VolumeId, P::OpenDisk)>>,
}

impl<P: Platform> Images<P> {
    pub fn new(disks: Rc<Disks<P>>) -> Self {
        Self { disks, table: RefCell::default(), prepared: RefCell::default() }
    }

    /// Opens the disk of a new pass-through volume, and fills in its path, geometry and identity. Does nothing
    /// for other volumes.
    pub async fn prepare(&self, new: &mut NewVolume) -> Result<(), Reason> {
        let Backing::Image { path } = &mut new.backing else { return Ok(()) };
        *path = self.disks.find_image(path).await?;
        let path = path.clone();
        // A controller whose last volume was just deleted may still be shutting down.
        let wait = if is_pci_path(&path) { Wait::ForClose } else { Wait::No };
        let (disk, read_only) = self.disks.open_image(&path, new.read_only, wait).await?;
        new.read_only |= read_only;
        new.identity = disk.identity().await;
        if new.identity.names.is_empty() {
            tracing::warn!(
                path,
                "the disk has no serial number or WWID: unless its path is a link, such as those in \
                 /dev/disk/by-path, it needs `ashlar volume reopen --image` after a reboot"
            );
        }
        adopt_geometry(new, disk.info(), &path).map_err(|cause| Reason::new(ApiErrorKind::Invalid, cause))?;
        self.prepared.replace(Some((new.id, disk)));
        Ok(())
    }

    /// Closes the disk of a volume that was prepared but not created.
    pub fn discard_prepared(&self) {
        self.prepared.take();
    }

    /// Opens and verifies the disk of `volume` at `path`, or takes it over from [`Self::prepare`]. The caller
    /// reports the outcome by [`Self::set_open`] or [`Self::set_closed`].
    pub async fn open(&self, state: &State, volume: &Volume, path: &str) -> Result<P::OpenDisk, DataFault> {
        if let Some(cause) = &volume.failure {
            return Err(DiskFailed.because(cause));
        }
        let prepared = self.prepared.borrow_mut().take_if(|(id, _)| *id == volume.id);
        let Some((_, disk)) = prepared else {
            return self.open_verified(state, volume, path, Wait::ForPredecessor).await;
        };
        // The disk may end in a partial block.
        disk.limit_size(volume.size_bytes);
        Ok(disk)
    }

    /// Opens and verifies the disk of a volume that is still open, but whose disk was released.
    pub async fn reopen(&self, state: &State, volume: &Volume, path: &str) -> Result<P::OpenDisk, DataFault> {
        self.open_verified(state, volume, path, Wait::ForClose).await
    }

    async fn open_verified(
        &self,
        state: &State,
        volume: &Volume,
        path: &str,
        wait: Wait,
    ) -> Result<P::OpenDisk, DataFault> {
        let opened = self.disks.open_image(path, volume.read_only, wait).await;
        let (disk, read_only) = opened.map_err(|error| match error.kind {
            OpenErrorKind::NotFound => DiskMissing.because(error.to_string()),
            _ => DiskUnusable.because(error.to_string()),
        })?;
        self.disks.verify_image(state, volume, path, &disk).await.map_err(|it| DiskMissing.because(it))?;
        if (read_only || disk.info().read_only) && !volume.read_only {
            return Err(DiskReadOnly.because(format!("{path} is no longer writable")));
        }
        let size_bytes = disk.info().size_bytes;
        if size_bytes < volume.size_bytes {
            let detail = format!("{path} has {size_bytes} bytes, but the volume needs {}", volume.size_bytes);
            return Err(DiskUnusable.because(detail));
        }
        // The disk may end in a partial block, or the volume may have been shrunk.
        disk.limit_size(volume.size_bytes);
        Ok(disk)
    }

    /// Records that `volume` is served from `disk`.
    pub fn set_open(&self, volume: VolumeId, disk: P::OpenDisk) {
        self.disks.register(volume.0, &disk);
        self.table.borrow_mut().insert(volume, Image::Open(disk));
    }

    /// Records that `volume` has no disk, and closes the one that it had.
    pub fn set_closed(&self, volume: VolumeId, has_failed: bool) {
        self.disks.unregister(volume.0);
        self.table.borrow_mut().insert(volume, if has_failed { Image::Failed } else { Image::Missing });
    }

    /// Removes a deleted volume.
    pub fn remove(&self, volume: VolumeId) {
        self.disks.unregister(volume.0);
        self.table.borrow_mut().remove(&volume);
    }

    fn is(&self, volume: VolumeId, predicate: impl FnOnce(&Image<P::OpenDisk>) -> bool) -> bool {
        self.table.borrow().get(&volume).is_some_and(predicate)
    }

    fn select(&self, predicate: impl Fn(&Image<P::OpenDisk>) -> bool) -> Vec<VolumeId> {
        self.table.borrow().iter().filter(|(_, image)| predicate(image)).map(|(id, _)| *id).collect()
    }

    /// Returns true if the volume's disk is open, even if it was hot-removed since.
    pub fn is_open(&self, volume: VolumeId) -> bool {
        self.is(volume, |image| matches!(image, Image::Open(_)))
    }

    /// Returns true if the volume's disk is open and was not hot-removed.
    pub fn is_present(&self, volume: VolumeId) -> bool {
        self.is(volume, |image| matches!(image, Image::Open(disk) if !disk.is_gone()))
    }

    /// Returns true if the volume comes back online as soon as its disk returns.
    pub fn is_awaited(&self, volume: VolumeId) -> bool {
        self.is(volume, |image| matches!(image, Image::Missing))
    }

    /// Returns true if the volume's disk is open and is not a file.
    pub fn is_block_device(&self, volume: VolumeId) -> bool {
        self.disks.is_block_device(volume.0)
    }

    /// Returns the volumes whose disks are not open.
    pub fn closed(&self) -> Vec<VolumeId> {
        self.select(|image| !matches!(image, Image::Open(_)))
    }

    /// Returns the volumes whose disks were hot-removed and are still open.
    pub fn hot_removed(&self) -> Vec<VolumeId> {
        self.select(|image| matches!(image, Image::Open(disk) if disk.is_gone()))
    }

    /// Returns the volumes whose failure `state` does not record. A restart would serve them again.
    pub fn unrecorded_failures(&self, state: &State) -> Vec<VolumeId> {
        unrecorded_failures(&self.table.borrow(), state)
    }

    /// Returns the volumes of `state` that are served from a disk whose identity it does not record.
    pub fn unidentified<'a>(&self, state: &'a State) -> Vec<(&'a Volume, P::OpenDisk)> {
        let unidentified = |(id, image): (&VolumeId, &Image<P::OpenDisk>)| {
            let Image::Open(disk) = image else { return None };
            let volume = state
                .catalog()
                .volumes()
                .get(&state::VolumeId(id.0))
                .filter(|it| it.identity.is_unknown())?;
            Some((volume, disk.clone()))
        };
        self.table.borrow().iter().filter_map(unidentified).collect()
    }
}

fn unrecorded_failures<D>(table: &BTreeMap<VolumeId, Image<D>>, state: &State) -> Vec<VolumeId> {
    let failed = table.iter().filter(|(_, image)| matches!(image, Image::Failed)).map(|(id, _)| *id);
    failed
        .filter(|id| {
            state.catalog().volumes().get(&state::VolumeId(id.0)).is_some_and(|it| it.failure.is_none())
        })
        .collect()
}

/// Gives a new volume the size of its disk, and the disk's block size unless another was requested.
fn adopt_geometry(new: &mut NewVolume, disk: DiskInfo, path: &str) -> Result<(), String> {
    let block_size_bytes = u64::from(*new.block_size_bytes.get_or_insert(disk.block_bytes.clamp(512, 4096)));
    let size_bytes = disk.size_bytes / block_size_bytes * block_size_bytes;
    if size_bytes == 0 {
        return Err(format!("{path} has {} bytes, less than one block", disk.size_bytes));
    }
    if *new.size_bytes.get_or_insert(size_bytes) != size_bytes {
        return Err(format!(
            "{path} has {size_bytes} bytes, and a pass-through volume exports all of them; omit the size"
        ));
    }
    new.read_only |= disk.read_only;
    Ok(())
}

#[cfg(test)]
mod tests {
    use ashlar_state::testing::{new_volume, run};
    use ashlar_state::{Action, NodeReport};

    use super::*;

    #[test]
    fn a_failure_is_reported_until_the_control_state_records_it() {
        let new = NewVolume { backing: Backing::Image { path: "/dev/sdb".into() }, ..new_volume("lab") };
        let (volume, id) = (new.id, VolumeId(new.id.0));
        let mut state = State::default();
        run(&mut state, [Action::CreateVolume(new)]);
        assert!(unrecorded_failures(&BTreeMap::from([(id, Image::<()>::Missing)]), &state).is_empty());
        let failed = BTreeMap::from([(id, Image::<()>::Failed)]);
        assert_eq!(unrecorded_failures(&failed, &state), [id]);
        run(
            &mut state,
            [Action::Report(NodeReport::LoseVolume { volume, failure: Some("writes are lost".into()) })],
        );
        assert!(unrecorded_failures(&failed, &state).is_empty());
    }
}
