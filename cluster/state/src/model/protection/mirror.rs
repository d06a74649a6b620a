//! This cluster's side of the asynchronous mirroring of a group. `docs/design/mirror.md` has the protocol.
//!
//! Operators set the role, and one *worker* at a time does the work and records its progress. Every change by an
//! operator and every claim by a worker starts a new *epoch*, which fences earlier workers. In all roles but the
//! primary the group is importing, and a new epoch is also a new import session.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::layout::usage::is_default;
use crate::{
    Compression, ExportChange, Name, OperationProgress, RemoteChange, Snapshot, VolumeId, VolumeName,
};

/// Maximum number of mirrored groups in a cluster.
pub const MIRRORS_MAX: usize = 1024;

/// Maximum number of volumes in a mirrored group.
pub const MIRRORED_VOLUMES_MAX: usize = 256;

/// Maximum number of recovery points of one side.
pub const RECOVERY_POINTS_MAX: usize = 8;

/// The role of one side of a mirror. Only a primary is open to hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MirrorRole {
    /// Takes snapshots for the other side.
    Primary,
    /// Receives snapshots. It has no data of its own, and is the only role that is overwritten.
    Replica,
    /// A former replica that is rolling back to its last complete snapshot.
    Promoting,
    /// A former primary that offers its final snapshot, with which the other side promotes itself.
    HandingOver,
    /// Becomes a replica once the other side is known to have its data, or that data is discarded.
    Demoting,
    /// The control state was rolled back, so the true role is unknown until an operator decides.
    Suspended,
}

impl MirrorRole {
    /// Returns the name used in JSON and in tables.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
            Self::Promoting => "promoting",
            Self::HandingOver => "handing_over",
            Self::Demoting => "demoting",
            Self::Suspended => "suspended",
        }
    }

    /// Returns true if the group has only data from the other side, possibly of an incomplete transfer.
    pub fn is_receiver(self) -> bool {
        matches!(self, Self::Replica | Self::Promoting)
    }

    pub(crate) fn may_become(self, next: Self) -> bool {
        use MirrorRole::{Demoting, HandingOver, Primary, Promoting, Replica, Suspended};
        matches!(
            (self, next),
            (Primary, HandingOver | Demoting)
                | (Replica, Promoting)
                | (Promoting, Primary)
                | (HandingOver | Demoting, Primary | Replica | Demoting)
                | (Suspended, Primary | Demoting)
        )
    }
}

/// A snapshot that a mirror uses. Points with the same name have the same contents on both sides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPoint {
    /// The snapshot's name.
    pub name: Name,
    /// Its sequence number on this side.
    pub snapshot: u64,
    /// When the primary took it, by this cluster's clock, in milliseconds since 1970 UTC.
    pub time_ms: u64,
    /// The number of volumes that the snapshot had at first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume_count: usize,
}

/// A volume in a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirroredVolume {
    /// Identifies it on both sides; see [`Mirror::volume_id`].
    pub key: Uuid,
    /// Its name within the group, or `None` if it has the name of the group.
    pub name: Option<Name>,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Logical block size in bytes.
    pub block_size_bytes: u32,
    /// Whether it is read-only for hosts.
    pub read_only: bool,
    /// Whether the base of the transfer contains it.
    pub is_incremental: bool,
}

impl MirroredVolume {
    /// Returns its full name in `group`.
    pub fn name_in(&self, group: &Name) -> VolumeName {
        let text = self.name.as_ref().map_or_else(|| group.to_string(), |name| format!("{group}/{name}"));
        VolumeName::parse(&text).expect("both parts are valid")
    }
}

/// The layout of a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PointLayout {
    /// At most [`MIRRORED_VOLUMES_MAX`] volumes.
    pub volumes: Vec<MirroredVolume>,
    /// The compression for a new group.
    pub compression: Compression,
    /// The lane count for a new group.
    pub lanes: u8,
    /// The number of replicas or shards that the primary may lose. A new group that tolerates fewer causes a warning.
    #[serde(default)]
    pub tolerated_failures: u8,
    /// Whether the group must be encrypted. A release without encryption rejects a layout that has this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
}

/// How much of a transfer is durable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferCursor {
    /// The number of complete volumes.
    pub volumes: usize,
    /// The offset up to which the next volume is complete.
    pub offset_bytes: u64,
    /// The data received so far.
    pub received_bytes: u64,
}

/// The transfer of a recovery point into a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IncomingPoint {
    /// The point's name.
    pub name: Name,
    /// See [`RecoveryPoint::time_ms`].
    pub time_ms: u64,
    /// The common point from which the difference is sent.
    pub base: Option<Name>,
    /// Its layout.
    pub layout: PointLayout,
    /// `None` until the volumes have been created, resized and cleared.
    pub cursor: Option<TransferCursor>,
}

impl IncomingPoint {
    /// Returns true if the volumes equal the point, so that only local work remains.
    pub fn is_complete(&self) -> bool {
        self.cursor.is_some_and(|cursor| cursor.volumes >= self.layout.volumes.len())
    }

    /// Drops the volumes that are not wanted, and leaves the cursor at the same data of the others.
    pub fn retain_volumes(&mut self, is_wanted: impl Fn(&MirroredVolume) -> bool) {
        let volumes = &mut self.layout.volumes;
        if let Some(cursor) = &mut self.cursor {
            if !volumes.get(cursor.volumes).is_some_and(&is_wanted) {
                cursor.offset_bytes = 0;
            }
            cursor.volumes = volumes.iter().take(cursor.volumes).filter(|it| is_wanted(it)).count();
        }
        volumes.retain(is_wanted);
    }

    /// Returns the position of the cursor in the address ranges of all volumes.
    pub(crate) fn progress(&self) -> OperationProgress {
        let cursor = self.cursor.unwrap_or_default();
        let sizes = self.layout.volumes.iter().map(|volume| volume.size_bytes);
        OperationProgress {
            done_bytes: sizes.clone().take(cursor.volumes).fold(cursor.offset_bytes, u64::saturating_add),
            total_bytes: sizes.fold(0, u64::saturating_add),
            transferred_bytes: cursor.received_bytes,
            steps: 0,
        }
    }
}

/// The part of a mirror that its worker records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorProgress {
    /// The recovery points, oldest first. A replica has at most one.
    pub points: Vec<RecoveryPoint>,
    /// Whether the first point is known to have reached the other side, or has come from it.
    pub is_confirmed: bool,
    /// Whether the last point was taken after the group was closed to hosts.
    pub is_final: bool,
    /// Whether the volumes of a receiver may differ from its point.
    pub is_dirty: bool,
    /// Whether this side has writes that the other side, which is no replica, lacks.
    pub has_diverged: bool,
    /// Whether this side has seen a split brain, and has not seen its end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_split: bool,
    /// Whether the primary must take a point regardless of the interval.
    pub is_due: bool,
    /// Whether the replica has yet to confirm a point that was requested.
    pub is_sync_pending: bool,
    /// The transfer in progress.
    pub incoming: Option<IncomingPoint>,
    /// The error with which the worker keeps failing.
    pub failure: Option<String>,
    /// The data of the last complete transfer to this side.
    pub last_transfer_bytes: u64,
    /// The data of all complete transfers to this side.
    pub received_bytes: u64,
}

impl MirrorProgress {
    /// Returns true if a receiver can be promoted.
    pub fn has_complete_point(&self) -> bool {
        !self.points.is_empty() || self.incoming.as_ref().is_some_and(IncomingPoint::is_complete)
    }
}

/// One side of the mirror of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mirror {
    /// Identifies it on both sides.
    pub id: Uuid,
    /// The only remote that may access it. That remote may have been removed.
    pub remote: Name,
    /// Random bits of this side, so that the remote cannot choose the UUID of a local volume.
    pub volume_mask: Uuid,
    /// The time between recovery points.
    pub interval_ms: u64,
    /// The role of this side.
    pub role: MirrorRole,
    /// Whether the remote has created this side. The group then counts for its quota in every role.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_invited: bool,
    /// Whether it has no worker.
    pub is_paused: bool,
    /// Whether the current demotion may discard writes.
    pub may_discard: bool,
    /// The current epoch. No other mirror has had it.
    pub epoch: u64,
    /// The last epoch that a claim did not start. The worker restarts when it changes.
    pub revision: u64,
    /// A snapshot that is being cloned, and the time until which the worker retains it.
    pub pin: Option<(Name, u64)>,
    /// The worker's records.
    pub progress: MirrorProgress,
}

impl RecoveryPoint {
    /// The names of recovery points start with this.
    pub const NAME_PREFIX: &str = "mirror-";

    /// Returns the point for the new `snapshot`.
    pub fn new(snapshot: &Snapshot, time_ms: u64) -> Self {
        Self {
            name: snapshot.name.clone(),
            snapshot: snapshot.id,
            time_ms,
            volume_count: snapshot.volumes.len(),
        }
    }

    /// Returns true if no volume was deleted from the point's `snapshot`. The other side may still have such a volume.
    pub fn has_all_volumes(&self, snapshot: &Snapshot) -> bool {
        snapshot.volumes.len() >= self.volume_count
    }
}

impl Mirror {
    /// Returns the local id of the volume with `key`.
    pub fn volume_id(&self, key: Uuid) -> VolumeId {
        const VERSION_AND_VARIANT: u128 = 0xf000_c000 << 48;
        VolumeId(Uuid::from_u128(key.as_u128() ^ (self.volume_mask.as_u128() & !VERSION_AND_VARIANT)))
    }

    /// Reverses [`Mirror::volume_id`].
    pub fn volume_key(&self, id: VolumeId) -> Uuid {
        self.volume_id(id.0).0
    }
}

/// A mirror to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewMirror {
    /// See [`Mirror::id`].
    pub id: Uuid,
    /// The other cluster.
    pub remote: Name,
    /// See [`Mirror::volume_mask`].
    pub volume_mask: Uuid,
    /// The time between recovery points.
    pub interval_ms: u64,
    /// A primary needs an existing group, and a replica an unused name.
    pub is_primary: bool,
}

/// A change of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MirrorChange {
    /// Create it.
    Create(NewMirror),
    /// Set [`Mirror::interval_ms`].
    SetInterval(u64),
    /// Set [`Mirror::is_paused`].
    SetPaused(bool),
    /// Set [`Mirror::pin`].
    SetPin(Option<(Name, u64)>),
    /// Request a recovery point.
    Sync,
    /// Change the role, and end a pause.
    SetRole {
        /// The revision on which the decision was based.
        revision: u64,
        /// The new role.
        role: MirrorRole,
        /// See [`Mirror::may_discard`].
        may_discard: bool,
    },
    /// Become its worker, in a new epoch.
    Claim {
        /// The current epoch.
        epoch: u64,
    },
    /// Record the worker's progress.
    Record {
        /// The worker's epoch.
        epoch: u64,
        /// The current role, or the next.
        role: MirrorRole,
        /// The progress.
        progress: Box<MirrorProgress>,
    },
    /// Delete it, and leave an ordinary group.
    Remove {
        /// The revision on which the decision was based.
        revision: u64,
    },
}

/// A change of a remote or of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MirrorAction {
    /// Change a remote.
    Remote {
        /// Its name.
        name: Name,
        /// The change.
        change: RemoteChange,
    },
    /// Change a mirror.
    Group {
        /// Its group.
        group: Name,
        /// The change.
        change: MirrorChange,
    },
    /// Change the inactive targets and hosts of a mirror.
    Exports {
        /// Its group.
        group: Name,
        /// The change.
        change: ExportChange,
    },
}

impl MirrorAction {
    pub(crate) fn describe(&self) -> String {
        use MirrorChange as Change;
        match self {
            Self::Remote { name, change } => match change {
                RemoteChange::CreateToken(_) => format!("create a pairing token for remote {name}"),
                RemoteChange::Redeem { .. } | RemoteChange::Add { .. } => format!("add remote {name}"),
                RemoteChange::SetAddresses(_) => format!("change the addresses of remote {name}"),
                RemoteChange::SetLimits { .. } => format!("change the limits of remote {name}"),
                RemoteChange::SetAuthorities { .. } => format!("update the CA of remote {name}"),
                RemoteChange::ConfirmAuthorities(_) => format!("record the CA that remote {name} trusts"),
                RemoteChange::Remove { .. } => format!("remove remote {name}"),
            },
            Self::Exports { group, change } => change.describe(group),
            Self::Group { group, change } => {
                let verb = match change {
                    Change::Create(new) => {
                        return format!("mirror group {group} with remote {}", new.remote);
                    }
                    Change::SetInterval(_) => "change the mirror interval of",
                    Change::SetPaused(true) => "pause the mirror of",
                    Change::SetPaused(false) => "resume the mirror of",
                    Change::SetPin(Some(_)) => "begin a test failover of",
                    Change::SetPin(None) => "complete a test failover of",
                    Change::Sync => "synchronize",
                    Change::SetRole { may_discard: true, .. } => "discard the unmirrored writes of",
                    Change::SetRole { role: MirrorRole::HandingOver, .. } => "fail over",
                    Change::SetRole { role: MirrorRole::Demoting, .. } => "demote",
                    Change::SetRole { .. } => "promote",
                    Change::Claim { .. } | Change::Record { .. } => "record the mirror progress of",
                    Change::Remove { .. } => "disable the mirror of",
                };
                format!("{verb} group {group}")
            }
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Remote { .. } => "remote",
            Self::Group { change: MirrorChange::Claim { .. } | MirrorChange::Record { .. }, .. } => {
                "mirror_step"
            }
            Self::Group { .. } | Self::Exports { .. } => "mirror",
        }
    }
}
