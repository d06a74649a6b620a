//! IDs and names. Orchestrators and clusters persist them, so their derivation must not change.
//!
//! A volume's ID is its UUID. A delayed call therefore cannot reach a later volume of the same name.

use std::fmt;

use ashlar_api::{SnapshotView, VolumeView};
use ashlar_attach::{Cluster, is_automatic_snapshot, object_name};
use uuid::Uuid;

use crate::error::{Error, Result};
use crate::request::required;

/// Prefix of a deleted volume that is retained for its snapshots.
const RETAINED_PREFIX: &str = "csi_deleted-";
/// Precedes the cutoff in the name of such a volume. See [`with_cutoff`].
const CUTOFF_SEPARATOR: &str = "-t";
/// Prefix of a snapshot that exists only while its volume is being cloned.
const TEMPORARY_PREFIX: &str = "csi-clone-";
/// Prefix of a snapshot that the orchestrator has taken of several volumes at once.
const GROUP_PREFIX: &str = "csi-group-";
/// Precedes the UUID of the source in the cluster's name for the snapshot of one volume in a shared group.
const SOURCE_SEPARATOR: &str = ".of-";
/// The longest name with which a [`SnapshotId`] fits into the specification's 128 bytes.
const SNAPSHOT_NAME_BYTES_MAX: usize = 91;

/// Parses a volume ID. A malformed one yields `None`, because it names no volume.
pub fn volume_id(text: &str) -> Result<Option<Uuid>> {
    Ok(required("volume_id", text)?.parse().ok())
}

/// Parses the ID of a volume that must exist.
pub fn existing_volume_id(text: &str) -> Result<Uuid> {
    volume_id(text)?.ok_or_else(|| Error::not_found("volume", text))
}

/// Looks up a volume that must not have been deleted.
pub fn live_volume(cluster: &Cluster, id: Uuid) -> Result<VolumeView> {
    let volume = cluster.volume_by_id(id)?.filter(|volume| !is_retained(volume));
    volume.ok_or_else(|| Error::not_found("volume", &id.to_string()))
}

/// Returns the name of a new volume, without the prefix of a project.
pub fn volume_name(prefix: &str, requested: &str) -> Result<String> {
    unreserved_name(&format!("{prefix}{}", required("name", requested)?), RETAINED_PREFIX)
}

/// Returns the name under which a deleted volume is retained, without the prefix of its project or group.
pub fn retained_name(id: Uuid) -> String {
    format!("{RETAINED_PREFIX}{id}")
}

/// Returns true if the orchestrator has deleted the volume, but not all its snapshots.
pub fn is_retained(volume: &VolumeView) -> bool {
    split_cutoff(&volume.name).0.ends_with(&retained_name(volume.id))
}

/// Returns the name of a retained volume with its *cutoff*: the creation time of the newest snapshot that has the volume's
/// data. Later snapshots of the group also contain the volume, but nobody has asked for that.
pub fn with_cutoff(name: &str, cutoff_ms: u64) -> String {
    format!("{name}{CUTOFF_SEPARATOR}{cutoff_ms:x}")
}

/// Returns the two arguments of [`with_cutoff`], or else `name` itself.
pub fn split_cutoff(name: &str) -> (&str, Option<u64>) {
    let parts = name.rsplit_once(CUTOFF_SEPARATOR).filter(|(start, _)| start.contains(RETAINED_PREFIX));
    parts
        .and_then(|(start, cutoff)| Some((start, Some(u64::from_str_radix(cutoff, 16).ok()?))))
        .unwrap_or((name, None))
}

/// Returns true if `name` is that of a [retained](is_retained) volume, or of a group that has only such volumes.
pub fn is_retained_name(name: &str) -> bool {
    split_cutoff(name).0.rsplit_once(RETAINED_PREFIX).is_some_and(|(_, id)| Uuid::try_parse(id).is_ok())
}

/// Returns the ID of a new group snapshot. It is also the name of the cluster's snapshot.
pub fn group_snapshot_id(requested_name: &str) -> Result<String> {
    Ok(shortened(format!("{GROUP_PREFIX}{}", object_name(required("name", requested_name)?)?)))
}

/// Returns true if the snapshot with this name is a group snapshot.
pub fn is_group_snapshot(name: &str) -> bool {
    name.starts_with(GROUP_PREFIX)
}

/// Splits the cluster's name of a snapshot into the orchestrator's name and, if the name records one, the only volume that the
/// orchestrator has asked for.
pub fn split_source(name: &str) -> (&str, Option<Uuid>) {
    let split = name.rsplit_once(SOURCE_SEPARATOR);
    split.and_then(|(name, source)| Some((name, Some(Uuid::try_parse(source).ok()?)))).unwrap_or((name, None))
}

fn shortened(name: String) -> String {
    if name.len() <= SNAPSHOT_NAME_BYTES_MAX {
        return name;
    }
    format!("{name:.48}--{}", Uuid::new_v5(&Uuid::nil(), name.as_bytes()).simple())
}

fn unreserved_name(requested: &str, reserved: &str) -> Result<String> {
    let name = object_name(requested)?;
    if name.starts_with(reserved) {
        return Err(Error::invalid(format!("names that start with `{reserved}` are reserved")));
    }
    Ok(name)
}

/// A snapshot's ID: `VOLUME-UUID@NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotId {
    pub volume: Uuid,
    pub name: String,
}

impl SnapshotId {
    /// Returns the ID of a new snapshot.
    pub fn new(volume: Uuid, requested_name: &str) -> Result<Self> {
        let name = unreserved_name(requested_name, TEMPORARY_PREFIX)?;
        if is_automatic_snapshot(&name) || is_group_snapshot(&name) || split_source(&name).1.is_some() {
            return Err(Error::invalid(format!(
                "the name {name} is reserved for automatic snapshots and those of groups"
            )));
        }
        Ok(Self { volume, name: shortened(name) })
    }

    /// Returns the ID of the snapshot through which `volume` is cloned to the volume named `clone`.
    pub fn temporary(volume: Uuid, clone: &str) -> Self {
        Self { volume, name: format!("{TEMPORARY_PREFIX}{}", Uuid::new_v5(&volume, clone.as_bytes())) }
    }

    /// Returns the ID of `volume` in `snapshot`, or `None` if the orchestrator has taken that snapshot of another volume.
    pub fn of(snapshot: &SnapshotView, volume: Uuid) -> Option<Self> {
        let (name, source) = split_source(snapshot.name.rsplit('@').next().unwrap_or_default());
        source.is_none_or(|source| source == volume).then(|| Self { volume, name: name.to_owned() })
    }

    /// Returns `GROUP@SNAPSHOT` for a new snapshot of `volume`. The cluster can only snapshot a whole group, so in a shared
    /// group the name records which volume was meant.
    pub fn cluster_name(&self, volume: &VolumeView) -> String {
        let name = format!("{}@{}", volume.group, self.name);
        if volume.name == volume.group || is_group_snapshot(&self.name) {
            return name;
        }
        format!("{name}{SOURCE_SEPARATOR}{}", self.volume.simple())
    }

    /// Parses an ID. A malformed one yields `None`, because it names no snapshot.
    pub fn parse(text: &str) -> Result<Option<Self>> {
        let parts = required("snapshot_id", text)?.split_once('@');
        Ok(parts
            .and_then(|(volume, name)| Some(Self { volume: volume.parse().ok()?, name: name.to_owned() })))
    }

    pub fn is_temporary(&self) -> bool {
        self.name.starts_with(TEMPORARY_PREFIX)
    }

    /// Returns true if the snapshot outlives its volume, because the orchestrator or a person has taken it.
    pub fn is_permanent(&self) -> bool {
        !self.is_temporary() && !is_automatic_snapshot(&self.name)
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}
