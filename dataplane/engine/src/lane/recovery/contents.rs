//! Compares the volumes and snapshots that a recovery finds with those that the coordinator requires.
//!
//! A recovery deletes every chunk that its checkpoint and log do not refer to. If a device has lost writes, or if
//! the recovery has a wrong checkpoint for any other reason, that would destroy the last copy of a volume. For example,
//! the control state lists volumes A and B, and the checkpoint has only A. The chunks of B then look like garbage.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::units::VolumeId;

use crate::format::control::Control;
use crate::ids::SnapshotNumber;
use crate::lane::LaneError;
use crate::lane::state::{LaneState, VolumeNumber};
use crate::log::Objects;

/// The volumes and snapshots of a lane. The tail of the log can be applied to this before the switch, whereas
/// [`LaneState`] needs the addresses that the switch gives the tail.
pub(super) struct Contents {
    volumes: BTreeMap<VolumeNumber, VolumeId>,
    snapshots: BTreeSet<SnapshotNumber>,
}

impl Contents {
    /// Returns the contents of `state`.
    pub fn of(state: &LaneState) -> Self {
        let live = state.snapshots().iter().filter(|(_, snapshot)| !snapshot.is_deleted());
        Self {
            volumes: state.volumes().iter().map(|(number, volume)| (*number, volume.id)).collect(),
            snapshots: live.map(|(number, _)| *number).collect(),
        }
    }

    /// Applies the creation or deletion in `control`, if there is one.
    pub fn apply(&mut self, control: &Control) {
        match *control {
            Control::Create { volume, id, .. }
            | Control::CreateInherited { volume, id, .. }
            | Control::Clone { volume, id, .. } => _ = self.volumes.insert(volume, id),
            Control::Delete { volume } => _ = self.volumes.remove(&volume),
            Control::Snapshot { number } => _ = self.snapshots.insert(number),
            Control::DeleteSnapshot { number } | Control::RetireSnapshot { number } => {
                self.snapshots.remove(&number);
            }
            _ => {}
        }
    }

    /// Fails with [`LaneError::Lacks`] unless all `required` objects are present.
    pub fn check(&self, mut required: Objects) -> Result<(), LaneError> {
        self.volumes.values().for_each(|id| _ = required.volumes.remove(id));
        required.snapshots.retain(|number| !self.snapshots.contains(number));
        if required == Objects::default() { Ok(()) } else { Err(LaneError::Lacks(Box::new(required))) }
    }
}
