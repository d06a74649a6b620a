//! The disks through which a reactor serves log-structured volumes.
//!
//! A disk refers to one opening of its lane. When a lane is reopened, its disks are replaced in place, so
//! that hosts keep their volumes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::Parent;
use ashlar_env::Disk;
use ashlar_env::units::VolumeId;

use super::Lanes;
use crate::data::{LogDisk, NodeDisk, VolumeSpec};
use crate::platform::Platform;

/// The disks in use on one reactor, by the id of the volume or of its part.
pub(crate) struct ServedDisks<P: Platform> {
    lanes: Lanes<P>,
    disks: RefCell<BTreeMap<VolumeId, Entry<P>>>,
}

struct Entry<P: Platform> {
    lane: LaneKey,
    volume: VolumeId,
    block_bytes: u32,
    parent: Option<Rc<dyn Parent>>,
    disk: Weak<RefCell<LogDisk<P>>>,
}

impl<P: Platform> ServedDisks<P> {
    pub(super) fn new(lanes: Lanes<P>) -> Self {
        Self { lanes, disks: RefCell::default() }
    }

    /// Returns the disk of `volume` in `lane`, to be served as `spec` over its `parent`. A volume of a different size is
    /// resized if `may_resize`.
    ///
    /// # Errors
    /// The lane is not open, or the volume does not have the size of `spec` and cannot be resized.
    pub async fn open(
        &self,
        lane: LaneKey,
        volume: VolumeId,
        spec: &VolumeSpec,
        parent: Option<Rc<dyn Parent>>,
        may_resize: bool,
    ) -> Result<NodeDisk<P>, String> {
        let mut entry =
            Entry { lane, volume, block_bytes: spec.block_size.bytes(), parent, disk: Weak::new() };
        let current = self.current_disk(&entry).ok_or_else(|| match self.lanes.lane(lane) {
            Some(open) if open.number_of(volume).is_none() => {
                "its group has continued from a state without it, as after a salvage. Delete it, or the clones that need it"
            }
            _ => "its group is offline; no data was changed. See the node's log for the cause",
        })?;
        let shared = Rc::new(RefCell::new(current));
        let disk = NodeDisk::Log(Rc::clone(&shared));
        let stored_bytes = disk.info().size_bytes;
        let expected_bytes = spec.size_bytes;
        if stored_bytes != expected_bytes {
            if !may_resize {
                return Err(format!(
                    "its size is {stored_bytes} bytes on the devices, but {expected_bytes} bytes in the \
                     outdated control state"
                ));
            }
            disk.resize(expected_bytes).await.map_err(|error| error.to_string())?;
        }
        entry.disk = Rc::downgrade(&shared);
        self.disks.borrow_mut().insert(spec.id, entry);
        Ok(disk)
    }

    /// Returns the disk of a volume or part that is being served.
    pub fn disk(&self, id: VolumeId) -> Option<NodeDisk<P>> {
        self.disks.borrow().get(&id)?.disk.upgrade().map(NodeDisk::Log)
    }

    /// Returns the disk of `entry` in the current opening of its lane, which also receives the parent.
    fn current_disk(&self, entry: &Entry<P>) -> Option<LogDisk<P>> {
        let Entry { lane, volume, block_bytes, .. } = *entry;
        if let Some((parent, open)) = entry.parent.as_ref().zip(self.lanes.lane(lane)) {
            open.set_parent(open.number_of(volume)?, Rc::clone(parent));
        }
        let unwritten = self.lanes.unwritten_disk(lane, volume, block_bytes).map(LogDisk::Unwritten);
        unwritten.or_else(|| self.lanes.disk(lane, volume, block_bytes).map(LogDisk::Lane))
    }
}
