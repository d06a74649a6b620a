//! The rule that tells a device from an imitation: a disk is a known device only if it has that device's secret.
//!
//! Everything else in a superblock is public. For example, host H reads the id of device A with a viewer's token, and writes
//! A's superblock to its pass-through disk. The volume is deleted, so nothing records any more that H could write to that disk.
//! When A goes missing, only the secret keeps H's disk from taking A's place.

use ashlar_engine::format::store::Superblock;
use ashlar_state::{Device, SecretHash, State};
use uuid::Uuid;

/// The device that a disk claims to be, according to its superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeviceClaim {
    pub id: Uuid,
    pub secret_hash: SecretHash,
}

impl DeviceClaim {
    pub fn of(superblock: &Superblock) -> Self {
        Self { id: superblock.device, secret_hash: SecretHash::of(&superblock.secret.0) }
    }

    /// Returns true if the disk is `device`, or a copy of it.
    pub fn proves(self, device: &Device) -> bool {
        self.id == device.id && Some(self.secret_hash) == device.secret_hash
    }

    /// Returns the device of `state` that the disk is, or is a copy of.
    pub fn device_in(self, state: &State) -> Option<&Device> {
        state.devices().all().get(&self.id).filter(|device| self.proves(device))
    }

    /// Returns true if the disk has the id of a device of `state`, but not its secret.
    pub fn is_imitation_in(self, state: &State) -> bool {
        state.devices().all().get(&self.id).is_some_and(|device| !self.proves(device))
    }

    /// Describes a disk that is an imitation to the operator.
    pub fn describe_imitation(self) -> String {
        format!("it imitates device {} but lacks its secret, so a host may have written it", self.id)
    }
}
