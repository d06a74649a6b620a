//! The control state as a pure state machine.
//!
//! [`State::apply`] turns a state and a [`Command`] into the next state and the [`Event`]s that describe the
//! change, or returns a [`ApiError`] and leaves the state unchanged. This module uses no clock, randomness,
//! I/O or unordered map, so the same command sequence gives the same state on every machine. [`State::hash`]
//! can verify that.
//!
//! The serialized forms of [`State`] and [`Command`] are stored and hashed. A `#[serde(rename)]` in this
//! module preserves a stored name and must not be removed.

mod error;
mod export;
mod generation;
mod machine;
mod model;
mod names;
mod qos;
mod storage;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use core::net::SocketAddr;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;

pub use error::{ApiError, ApiErrorKind, Reason};
pub use export::ana::ANA_GROUP_ID_MAX;
pub use export::chap::{
    CHAP_SECRET_CHARS_MAX, CHAP_SECRET_CHARS_MIN, CHAP_SECRET_CHARS_USUAL_MAX, Chap, ChapSecret,
    ChapSecretError, ChapUser,
};
pub use export::port::ScsiPortIds;
use export::target::DeletedTarget;
pub use generation::StateGeneration;
pub use machine::command::{Action, Command, NewClone, NewDevice, NewHost, NewTarget, NewVolume};
pub use machine::event::Event;
pub use model::{
    Access, AnaState, Backing, FORMAT_VERSION, FORMAT_VERSION_MIN, HOSTS_MAX, Host, IMAGE_PATH_BYTES_MAX,
    LISTEN_PER_TARGET_MAX, NAMESPACES_PER_TARGET_MAX, NodeIdentity, RESERVATION_BYTES_MAX, Reservation,
    SERIAL_CHARS, TARGETS_MAX, Target, VOLUME_BYTES_MAX, VOLUMES_MAX, Volume, VolumeId,
};
pub use names::object::{
    DISCOVERY_NQN, IQN_BYTES_MAX, IQN_PREFIX, Iqn, NAME_CHARS_MAX, NQN_BYTES_MAX, NQN_PREFIX, Name,
    NameError, Nqn, VolumeName,
};
pub use names::snapshot::{SnapshotName, SnapshotVolumeName};
pub use qos::{LIMIT_BYTES_MAX, LIMIT_BYTES_MIN, LIMIT_IOPS_MAX, QosChange, QosLimits};
pub use storage::device::{
    DEVICE_BYTES_MIN, DEVICES_MAX, Device, DeviceState, FAILURE_BYTES_MAX, is_same_disk,
};
pub use storage::group::{Compression, Group, GroupId, LANES_MAX, Policy, REPLICAS_MAX};
pub use storage::lane::{LANE_SEALS_MAX, LaneRecord, LaneSeal, LaneUpdate};
pub use storage::location::DiskIdentity;
pub use storage::operation::{OPERATIONS_ENDED_MAX, Operation, OperationKind};
pub use storage::snapshot::{Origin, SNAPSHOTS_PER_GROUP_MAX, Snapshot, name_in_group};
pub use storage::volume::{no_device, round_up_to_block};

/// SHA-256 over the canonical serialized form of a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StateHash(pub [u8; 32]);

impl std::fmt::Display for StateHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// All control-plane metadata of a node or cluster.
///
/// The maps are read-only to callers. Only [`State::apply`] changes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    format_version: u32,
    applied: u64,
    node: Option<NodeIdentity>,
    volumes: BTreeMap<VolumeId, Volume>,
    groups: BTreeMap<Name, Group>,
    targets: BTreeMap<Name, Target>,
    hosts: BTreeMap<Name, Host>,
    discovery_generation: u64,
    #[serde(default)]
    devices: BTreeMap<Uuid, Device>,
    #[serde(default)]
    operations: BTreeMap<u64, Operation>,
    /// The number of the most recently started operation.
    #[serde(default)]
    last_operation: u64,
    /// The state generation, for rollback detection.
    #[serde(rename = "growth", default, skip_serializing_if = "StateGeneration::is_none")]
    generation: StateGeneration,
    /// Log recovery metadata that the engine needs regardless of which device is missing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    lanes: BTreeMap<GroupId, BTreeMap<u16, LaneRecord>>,
    /// Recently deleted targets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    deleted_targets: BTreeMap<Name, DeletedTarget>,
    /// iSCSI portal groups by tag, each with the address that is or was its only portal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    portals: BTreeMap<u16, SocketAddr>,
    /// Derived from `volumes`.
    #[serde(skip)]
    volume_names: BTreeMap<VolumeName, VolumeId>,
}

impl Default for State {
    fn default() -> Self {
        State {
            format_version: FORMAT_VERSION,
            applied: 0,
            node: None,
            volumes: BTreeMap::new(),
            groups: BTreeMap::new(),
            targets: BTreeMap::new(),
            hosts: BTreeMap::new(),
            discovery_generation: 0,
            devices: BTreeMap::new(),
            operations: BTreeMap::new(),
            last_operation: 0,
            generation: StateGeneration::default(),
            lanes: BTreeMap::new(),
            deleted_targets: BTreeMap::new(),
            portals: BTreeMap::new(),
            volume_names: BTreeMap::new(),
        }
    }
}

/// Error from decoding a serialized state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// It was written by another release.
    #[error(
        "it has format version {found}, but this release reads versions {FORMAT_VERSION_MIN} to {FORMAT_VERSION}"
    )]
    Version {
        /// The version found.
        found: u64,
    },
    /// The bytes are corrupt or are not a serialized state.
    #[error("it cannot be parsed: {0}")]
    Malformed(String),
    /// The state can be parsed but violates an invariant.
    #[error("it is inconsistent: {0}")]
    Inconsistent(String),
}

impl State {
    /// Returns the number of commands applied to reach this state.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns this node's identity, once it is initialized.
    pub fn node(&self) -> Option<&NodeIdentity> {
        self.node.as_ref()
    }

    /// Returns all volumes by id.
    pub fn volumes(&self) -> &BTreeMap<VolumeId, Volume> {
        &self.volumes
    }

    /// Returns the ids of all volumes, ordered by name.
    pub fn volume_names(&self) -> &BTreeMap<VolumeName, VolumeId> {
        &self.volume_names
    }

    /// Looks up a volume by name.
    pub fn volume(&self, name: &VolumeName) -> Option<&Volume> {
        self.volumes.get(self.volume_names.get(name)?)
    }

    /// Returns all volume groups by name.
    pub fn groups(&self) -> &BTreeMap<Name, Group> {
        &self.groups
    }

    /// Returns all targets by name.
    pub fn targets(&self) -> &BTreeMap<Name, Target> {
        &self.targets
    }

    /// Returns all hosts by name.
    pub fn hosts(&self) -> &BTreeMap<Name, Host> {
        &self.hosts
    }

    /// Returns all devices by UUID.
    pub fn devices(&self) -> &BTreeMap<Uuid, Device> {
        &self.devices
    }

    /// Returns running and recently ended operations by number.
    pub fn operations(&self) -> &BTreeMap<u64, Operation> {
        &self.operations
    }

    /// Returns the discovery log's generation counter, which advances whenever the log may change for a host.
    pub fn discovery_generation(&self) -> u64 {
        self.discovery_generation
    }

    /// Returns the hosts on the allow list of `target`.
    pub fn hosts_of<'a>(&'a self, target: &'a Target) -> impl Iterator<Item = &'a Host> {
        target.access.hosts.iter().map(|name| &self.hosts[name])
    }

    /// Returns true if a host with this NQN may connect to `target`.
    pub fn may_connect(&self, target: &Target, host_nqn: &str) -> bool {
        let listed = |host: &Host| host.nqn.as_ref().is_some_and(|nqn| nqn.as_str() == host_nqn);
        target.access.any_host || self.hosts_of(target).any(listed)
    }

    /// Returns true if the initiator `iqn`, given in lower case, may log in to `target`.
    pub fn may_log_in(&self, target: &Target, iqn: &str) -> bool {
        let listed = |host: &Host| host.iqn.as_ref().is_some_and(|own| own.as_str() == iqn);
        target.access.any_host || self.hosts_of(target).any(listed)
    }

    /// Returns the targets and namespace ids through which `volume` is exported.
    pub fn attachments(&self, volume: VolumeId) -> Vec<(&Name, u32)> {
        self.targets.values().filter_map(|target| Some((&target.name, target.nsid_of(volume)?))).collect()
    }

    /// Returns the canonical serialized form: JSON with fields and keys in a fixed order.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the state has string keys and no fallible values")
    }

    /// Decodes the output of [`State::encode`] and checks every invariant. Upgrades a state of an earlier
    /// format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let malformed = |e: serde_json::Error| DecodeError::Malformed(e.to_string());
        let format_version = version_of(bytes).map_err(malformed)?;
        if !(u64::from(FORMAT_VERSION_MIN)..=u64::from(FORMAT_VERSION)).contains(&format_version) {
            return Err(DecodeError::Version { found: format_version });
        }
        let mut state: State = serde_json::from_slice(bytes).map_err(malformed)?;
        // Index by map key. The check below verifies that the keys match the volumes' ids.
        state.volume_names = state.volumes.iter().map(|(id, volume)| (volume.name.clone(), *id)).collect();
        if format_version == 1 {
            state.assign_group_ids();
        }
        state.allocate_missing_ana_group_ids();
        state.format_version = FORMAT_VERSION;
        state.check().map_err(DecodeError::Inconsistent)?;
        Ok(state)
    }

    /// Returns true if `bytes`, which must be decodable, have an earlier format version.
    pub fn is_outdated(bytes: &[u8]) -> bool {
        version_of(bytes).is_ok_and(|version| version < u64::from(FORMAT_VERSION))
    }

    /// Returns a hash that is equal for equal states on every machine and in every process.
    pub fn hash(&self) -> StateHash {
        StateHash(Sha256::digest(self.encode()).into())
    }
}

/// Returns the format version of a serialized state, ignoring all other fields.
fn version_of(bytes: &[u8]) -> serde_json::Result<u64> {
    #[derive(Deserialize)]
    struct Versioned {
        format_version: u64,
    }
    serde_json::from_slice::<Versioned>(bytes).map(|versioned| versioned.format_version)
}
