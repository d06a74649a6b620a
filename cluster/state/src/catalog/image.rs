//! Pass-through volumes and their disks.

use uuid::Uuid;

use super::Catalog;
use crate::devices::Devices;
use crate::error::truncate_failure;
use crate::model::event::Outcome;
use crate::model::storage::device::disk_key;
use crate::model::storage::location::Location;
use crate::{ApiErrorKind, Backing, Device, Event, NodeId, Reason, Volume, VolumeId};

impl Catalog {
    /// Returns the pass-through volumes of `node`.
    pub fn images(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        self.index.images.get(&node).map(|id| &self.volumes[id])
    }

    /// Returns the pass-through volume at `path` on `node`, unless it is displaced.
    pub fn image_on(&self, node: NodeId, path: &str) -> Option<&Volume> {
        self.index.image_paths.get(&(node, disk_key(path))).next().map(|id| &self.volumes[id])
    }

    /// Returns the pass-through volume `id`. Fails if it does not exist or has another backing store.
    fn find_image(&self, id: VolumeId) -> Result<&Volume, Reason> {
        let volume = self.volumes.get(&id).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no volume with the UUID {id}"))
        })?;
        match volume.backing {
            Backing::Image { .. } => Ok(volume),
            _ => Err(Reason::new(ApiErrorKind::Conflict, "it is not a pass-through volume").hint(
                "if a device with its data is missing, bring it back online with `ashlar device reopen`",
            )),
        }
    }

    /// Returns the paths of all disks that `node` uses: open devices and images.
    pub(crate) fn disks<'a>(&'a self, devices: &'a Devices, node: NodeId) -> impl Iterator<Item = &'a str> {
        let devices = devices.of_node(node).filter(|device| device.claims_path()).map(|device| &*device.path);
        let images = self.images(node).filter_map(|volume| match &volume.backing {
            Backing::Image { path } if !volume.displaced => Some(&**path),
            _ => None,
        });
        devices.chain(images)
    }

    /// Checks that no open device and no volume of `node` uses the disk at `path`.
    pub(crate) fn check_unused(&self, devices: &Devices, node: NodeId, path: &str) -> Result<(), Reason> {
        if devices.at(node, path).is_some_and(Device::claims_path) {
            return Err(Reason::new(ApiErrorKind::InUse, format!("{path} is a device of this node"))
                .hint("omit --image to store the volume on the node's devices"));
        }
        if let Some(volume) = self.image_on(node, path) {
            return Err(Reason::new(
                ApiErrorKind::InUse,
                format!("volume {} already uses {path}", volume.name),
            )
            .hint("two volumes on one disk would overwrite each other's data; attach that volume, or choose another disk"));
        }
        Ok(())
    }

    /// Records the hot removal of a volume's disk. With `failure`, the volume stays offline until an operator
    /// reopens it.
    pub(crate) fn lose_volume(&mut self, id: VolumeId, failure: Option<&str>) -> Outcome {
        self.find_image(id)?;
        if let Some(cause) = failure {
            self.update_volume(id, |volume| volume.failure = Some(truncate_failure(cause)));
        }
        Ok(vec![Event::VolumeLost { volume: id }])
    }

    /// Clears the failure of a pass-through volume.
    pub(crate) fn reopen_volume(&mut self, id: VolumeId) -> Outcome {
        self.find_image(id)?;
        self.update_volume(id, |volume| volume.failure = None);
        Ok(vec![Event::VolumeReopened { volume: id }])
    }

    /// Changes the location of the pass-through volume `disk`, and returns the result of `change`.
    pub(crate) fn update_image_location<T>(
        &mut self,
        disk: Uuid,
        change: impl FnOnce(Location<'_>) -> T,
    ) -> Result<T, Reason> {
        if !self.volumes.contains_key(&VolumeId(disk)) {
            let cause = format!("there is no device or volume with the UUID {disk}");
            return Err(Reason::new(ApiErrorKind::NotFound, cause));
        }
        self.find_image(VolumeId(disk))?;
        let mut volume = self.remove_volume(VolumeId(disk));
        let Volume { backing: Backing::Image { path }, identity, displaced, .. } = &mut volume else {
            unreachable!("it was found as an image");
        };
        let result = change(Location { path, identity, displaced });
        self.insert_volume(volume);
        Ok(result)
    }

    /// Marks the images of `node` at `path` as displaced, except for the one that was `found` there.
    pub(crate) fn displace_images(&mut self, node: NodeId, path: &str, found: Option<VolumeId>) {
        let images = self.index.image_paths.get(&(node, disk_key(path)));
        for other in images.copied().filter(|other| Some(*other) != found).collect::<Vec<_>>() {
            self.update_volume(other, |volume| volume.displaced = true);
        }
    }
}
