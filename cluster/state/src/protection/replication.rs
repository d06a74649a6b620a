//! This cluster's side of the asynchronous replication of a group. `docs/design/mirror.md` has the protocol.
//!
//! Operators set the role, and one *worker* at a time does the work and records its progress. Every change by an
//! operator and every claim by a worker starts a new *epoch*, which fences earlier workers. In all roles but the
//! primary the group is importing, and a new epoch is also a new import session.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::remote::{PairingToken, Remote, RemoteChange};
use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::storage::device::truncate_failure;
use crate::{
    ApiErrorKind, Compression, Event, ImportPurpose, Map, Name, Reason, Snapshot, State, VolumeId, VolumeName,
};

/// Maximum number of replicated groups in a cluster.
pub const REPLICATIONS_MAX: usize = 1024;
/// Maximum number of volumes in a replicated group.
pub const REPLICATED_VOLUMES_MAX: usize = 256;
/// Maximum number of recovery points of one side.
pub const RECOVERY_POINTS_MAX: usize = 8;
const INTERVALS_MS: RangeInclusive<u64> = 1000..=7 * 24 * 3_600_000;

/// The remotes and replications of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MirrorState {
    pub remotes: Map<Name, Remote>,
    pub(super) tokens: Map<Name, PairingToken>,
    replications: Map<Name, Replication>,
    last_epoch: u64,
}

impl MirrorState {
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

/// The role of one side of a replication. Only a primary is open to hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationRole {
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

impl ReplicationRole {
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

    fn may_become(self, next: Self) -> bool {
        use ReplicationRole::{Demoting, HandingOver, Primary, Promoting, Replica, Suspended};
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

/// A snapshot that replication uses. Points with the same name have the same contents on both sides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPoint {
    /// The snapshot's name.
    pub name: Name,
    /// Its sequence number on this side.
    pub snapshot: u64,
    /// When the primary took it, by this cluster's clock, in milliseconds since 1970 UTC.
    pub time_ms: u64,
}

/// A volume in a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicatedVolume {
    /// Identifies it on both sides; see [`Replication::volume_id`].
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

impl ReplicatedVolume {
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
    /// At most [`REPLICATED_VOLUMES_MAX`] volumes.
    pub volumes: Vec<ReplicatedVolume>,
    /// The compression for a new group.
    pub compression: Compression,
    /// The lane count for a new group.
    pub lanes: u8,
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
}

/// The part of a replication that its worker records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicationProgress {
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

impl ReplicationProgress {
    /// Returns true if a receiver can be promoted.
    pub fn has_complete_point(&self) -> bool {
        !self.points.is_empty() || self.incoming.as_ref().is_some_and(IncomingPoint::is_complete)
    }
}

/// One side of the replication of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replication {
    /// Identifies it on both sides.
    pub id: Uuid,
    /// The only remote that may access it. That remote may have been removed.
    pub remote: Name,
    /// Random bits of this side, so that the remote cannot choose the UUID of a local volume.
    pub volume_mask: Uuid,
    /// The time between recovery points.
    pub interval_ms: u64,
    /// The role of this side.
    pub role: ReplicationRole,
    /// Whether it has no worker.
    pub is_paused: bool,
    /// Whether the current demotion may discard writes.
    pub may_discard: bool,
    /// The current epoch. No other replication has had it.
    pub epoch: u64,
    /// The last epoch that a claim did not start. The worker restarts when it changes.
    pub revision: u64,
    /// A snapshot that is being cloned, and the time until which the worker retains it.
    pub pin: Option<(Name, u64)>,
    /// The worker's records.
    pub progress: ReplicationProgress,
}

impl Replication {
    /// Returns the local id of the volume with `key`.
    pub fn volume_id(&self, key: Uuid) -> VolumeId {
        const VERSION_AND_VARIANT: u128 = 0xf000_c000 << 48;
        VolumeId(Uuid::from_u128(key.as_u128() ^ (self.volume_mask.as_u128() & !VERSION_AND_VARIANT)))
    }

    /// Reverses [`Replication::volume_id`].
    pub fn volume_key(&self, id: VolumeId) -> Uuid {
        self.volume_id(id.0).0
    }
}

/// A replication to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewReplication {
    /// See [`Replication::id`].
    pub id: Uuid,
    /// The other cluster.
    pub remote: Name,
    /// See [`Replication::volume_mask`].
    pub volume_mask: Uuid,
    /// The time between recovery points.
    pub interval_ms: u64,
    /// A primary needs an existing group, and a replica an unused name.
    pub is_primary: bool,
}

/// A change of a replication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ReplicationChange {
    /// Create it.
    Create(NewReplication),
    /// Set [`Replication::interval_ms`].
    SetInterval(u64),
    /// Set [`Replication::is_paused`].
    SetPaused(bool),
    /// Set [`Replication::pin`].
    SetPin(Option<(Name, u64)>),
    /// Request a recovery point.
    Sync,
    /// Change the role, and end a pause.
    SetRole {
        /// The revision on which the decision was based.
        revision: u64,
        /// The new role.
        role: ReplicationRole,
        /// See [`Replication::may_discard`].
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
        role: ReplicationRole,
        /// The progress.
        progress: Box<ReplicationProgress>,
    },
    /// Delete it, and leave an ordinary group.
    Remove {
        /// The revision on which the decision was based.
        revision: u64,
    },
}

/// A change of a remote or of a replication.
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
    /// Change a replication.
    Replication {
        /// Its group.
        group: Name,
        /// The change.
        change: ReplicationChange,
    },
}

impl MirrorAction {
    pub(crate) fn describe(&self) -> String {
        use ReplicationChange as Change;
        match self {
            Self::Remote { name, change } => match change {
                RemoteChange::CreateToken(_) => format!("create a pairing token for remote {name}"),
                RemoteChange::Redeem { .. } | RemoteChange::Add { .. } => format!("add remote {name}"),
                RemoteChange::SetAddresses(_) => format!("change the addresses of remote {name}"),
                RemoteChange::Remove { .. } => format!("remove remote {name}"),
            },
            Self::Replication { group, change } => {
                let verb = match change {
                    Change::Create(new) => {
                        return format!("replicate group {group} with remote {}", new.remote);
                    }
                    Change::SetInterval(_) => "change the replication interval of",
                    Change::SetPaused(true) => "pause the replication of",
                    Change::SetPaused(false) => "resume the replication of",
                    Change::SetPin(Some(_)) => "begin a test failover of",
                    Change::SetPin(None) => "complete a test failover of",
                    Change::Sync => "synchronize",
                    Change::SetRole { may_discard: true, .. } => "discard the unreplicated writes of",
                    Change::SetRole { role: ReplicationRole::HandingOver, .. } => "fail over",
                    Change::SetRole { role: ReplicationRole::Demoting, .. } => "demote",
                    Change::SetRole { .. } => "promote",
                    Change::Claim { .. } | Change::Record { .. } => "record the replication progress of",
                    Change::Remove { .. } => "disable the replication of",
                };
                format!("{verb} group {group}")
            }
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Remote { .. } => "remote",
            Self::Replication {
                change: ReplicationChange::Claim { .. } | ReplicationChange::Record { .. },
                ..
            } => "replication_step",
            Self::Replication { .. } => "replication",
        }
    }
}

/// Holds the recovery points. A paused primary releases them, because they prevent the deletion of its volumes.
pub(super) fn holder(state: &State, group: &Name, snapshot: &Snapshot) -> Option<String> {
    let replication = state.replications().get(group)?;
    let is_released = replication.is_paused && replication.role == ReplicationRole::Primary;
    let is_point = replication.progress.points.iter().any(|point| point.snapshot == snapshot.id);
    (is_point && !is_released).then(|| {
        format!("the replication with remote {} (see `ashlar replication pause --help`)", replication.remote)
    })
}

impl State {
    /// Returns all replications by the name of their group.
    pub fn replications(&self) -> &Map<Name, Replication> {
        &self.mirror.replications
    }

    /// Returns the replications with `remote`.
    pub fn replications_with<'a>(
        &'a self,
        remote: &'a Name,
    ) -> impl Iterator<Item = (&'a Name, &'a Replication)> {
        self.replications().iter().filter(move |(_, replication)| replication.remote == *remote)
    }

    /// Looks up the replication of `group`.
    pub fn find_replication(&self, group: &Name) -> Result<&Replication, Reason> {
        self.replications().get(group).ok_or_else(|| {
            Reason::new(
                ApiErrorKind::NotFound,
                format!("group {group} is not replicated to or from a remote"),
            )
            .hint("run `ashlar replication list` to see the replicated groups")
        })
    }

    /// Returns the snapshot of a recovery point of `group`, unless it has been deleted.
    pub fn snapshot_of_point(&self, group: &Name, point: &RecoveryPoint) -> Option<&Snapshot> {
        self.groups.get(group)?.snapshots.get(&point.snapshot).filter(|snapshot| snapshot.name == point.name)
    }

    /// Checks that `group` may lose its name. Another group with that name would overwrite the replica.
    pub(crate) fn check_not_primary(&self, group: &Name) -> Result<(), Reason> {
        let primary = self.replications().get(group).filter(|it| it.role == ReplicationRole::Primary);
        let Some(Replication { remote, .. }) = primary else { return Ok(()) };
        Err(Reason::new(ApiErrorKind::InUse, format!("group {group} is replicated to remote {remote}"))
            .hint(format!("run `ashlar replication disable {group}` first")))
    }

    pub(crate) fn apply_mirror(&mut self, action: &MirrorAction, time_ms: u64) -> Outcome {
        match action {
            MirrorAction::Remote { name, change } => self.change_remote(name, change, time_ms),
            MirrorAction::Replication { group, change } => self.change_replication(group, change),
        }
    }

    fn change_replication(&mut self, group: &Name, change: &ReplicationChange) -> Outcome {
        let mut next = match change {
            ReplicationChange::Create(new) => self.new_replication(group, new)?,
            _ => self.find_replication(group)?.clone(),
        };
        let new_epoch = self.mirror.last_epoch.saturating_add(1);
        match change {
            ReplicationChange::Create(_) => next.revision = new_epoch,
            ReplicationChange::SetInterval(interval_ms) => next.interval_ms = *interval_ms,
            ReplicationChange::SetPaused(is_paused) => {
                (next.is_paused, next.revision) = (*is_paused, new_epoch)
            }
            ReplicationChange::SetPin(pin) => next.pin.clone_from(pin),
            ReplicationChange::Sync => {
                require(next.role == ReplicationRole::Primary, "this side is not the primary")?;
                require(!next.is_paused, "its replication is paused")?;
                (next.progress.is_due, next.progress.is_sync_pending, next.revision) =
                    (true, true, new_epoch);
            }
            ReplicationChange::SetRole { revision, role, may_discard } => {
                require(*revision == next.revision, CHANGED)?;
                self.set_role(group, &mut next, *role)?;
                (next.may_discard, next.revision) = (*may_discard, new_epoch);
            }
            ReplicationChange::Claim { epoch } => {
                require(*epoch == next.epoch && next.role != ReplicationRole::Suspended, CHANGED)?;
                next.epoch = new_epoch;
            }
            ReplicationChange::Record { epoch, role, progress } => {
                require(*epoch == next.epoch && next.role != ReplicationRole::Suspended, CHANGED)?;
                self.check_progress(group, progress)?;
                next.progress = ReplicationProgress::clone(progress);
                next.progress.failure = progress.failure.as_deref().map(truncate_failure);
                if *role != next.role {
                    self.set_role(group, &mut next, *role)?;
                    next.revision = new_epoch;
                }
            }
            ReplicationChange::Remove { revision } => {
                require(*revision == next.revision, CHANGED)?;
                check_consistent(&next)?;
                let events = self.align_import(group, ReplicationRole::Primary)?;
                self.mirror.replications.remove(group);
                return Ok([events, vec![Event::MirrorChanged]].concat());
            }
        }
        if !INTERVALS_MS.contains(&next.interval_ms) {
            return Err(Reason::new(ApiErrorKind::Invalid, "the interval must be between 1 s and 7 days"));
        }
        let mut events = vec![Event::MirrorChanged];
        if next.epoch.max(next.revision) == new_epoch {
            events.extend(self.align_import(group, next.role)?);
            (next.epoch, self.mirror.last_epoch) = (new_epoch, new_epoch);
            let exists = |point: &RecoveryPoint| self.snapshot_of_point(group, point).is_some();
            next.progress.is_confirmed &= next.progress.points.first().is_some_and(exists);
            next.progress.points.retain(exists);
        }
        self.mirror.replications.insert(group.clone(), next);
        Ok(events)
    }

    fn new_replication(&self, group: &Name, new: &NewReplication) -> Result<Replication, Reason> {
        self.find_remote(&new.remote)?;
        let is_taken = self.groups.contains_key(group) || self.has_intents(group);
        if self.replications().contains_key(group) || (is_taken && !new.is_primary) {
            return Err(Reason::new(ApiErrorKind::Exists, format!("the name {group} is in use")));
        }
        self.check_not_importing(group)?;
        require(self.replications_with(&new.remote).all(|(_, it)| it.id != new.id), "its id is in use")?;
        if self.replications().len() >= REPLICATIONS_MAX {
            let cause = format!("the limit of {REPLICATIONS_MAX} replicated groups has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        if new.is_primary {
            self.find_group(group)?;
            let volumes: Vec<_> = self.visible_volumes_of(group).collect();
            let have_snapshots = volumes.iter().all(|it| it.backing.is_log() && self.is_listed(it));
            require(have_snapshots, "only log-structured volumes can be replicated")?;
            let cause = format!("a replicated group must have 1 to {REPLICATED_VOLUMES_MAX} volumes");
            require((1..=REPLICATED_VOLUMES_MAX).contains(&volumes.len()), &cause)?;
        }
        Ok(Replication {
            id: new.id,
            remote: new.remote.clone(),
            volume_mask: new.volume_mask,
            interval_ms: new.interval_ms,
            role: if new.is_primary { ReplicationRole::Primary } else { ReplicationRole::Replica },
            is_paused: false,
            may_discard: false,
            epoch: 0,
            revision: 0,
            pin: None,
            progress: ReplicationProgress::default(),
        })
    }

    fn set_role(&self, group: &Name, next: &mut Replication, role: ReplicationRole) -> Result<(), Reason> {
        require(next.role.may_become(role), &format!("this side has the role {}", next.role.as_str()))?;
        const INCOMPLETE: &str = "the replica has not received a complete snapshot yet";
        require(role != ReplicationRole::Promoting || next.progress.has_complete_point(), INCOMPLETE)?;
        if role == ReplicationRole::Primary {
            require(self.visible_volumes_of(group).next().is_some(), INCOMPLETE)?;
            check_consistent(next)?;
        }
        (next.role, next.is_paused, next.may_discard) = (role, false, false);
        let progress = &mut next.progress;
        (progress.is_final, progress.has_diverged, progress.failure) = (false, false, None);
        // A requested point is still owed if a failover is aborted.
        progress.is_sync_pending &= !role.is_receiver();
        progress.is_due = progress.is_sync_pending;
        if !role.is_receiver() {
            (progress.is_dirty, progress.incoming) = (false, None);
        }
        Ok(())
    }

    fn check_progress(&self, group: &Name, progress: &ReplicationProgress) -> Result<(), Reason> {
        let volumes = progress.incoming.as_ref().map_or(0, |incoming| incoming.layout.volumes.len());
        let is_bounded = progress.points.len() <= RECOVERY_POINTS_MAX && volumes <= REPLICATED_VOLUMES_MAX;
        require(is_bounded, "it has too many recovery points or volumes")?;
        let exist = progress.points.iter().all(|point| self.snapshot_of_point(group, point).is_some());
        require(exist, "one of its snapshots has been deleted")
    }

    /// Begins, renews or ends the import of `group` for a new epoch in `role`.
    fn align_import(&mut self, group: &Name, role: ReplicationRole) -> Outcome {
        match (role, self.import(group).map(|import| import.is_suspended)) {
            (ReplicationRole::Primary, None) | (ReplicationRole::Suspended, _) => Ok(Vec::new()),
            (ReplicationRole::Primary, Some(_)) => self.end_import(group),
            (_, None) => self.begin_import(group, ImportPurpose::Replica),
            (ReplicationRole::Demoting, Some(true)) => self.resume_import(group),
            (_, Some(_)) => self.renew_import(group),
        }
    }

    /// Reacts to a rollback of the control state. The lost history may have promoted any side, deleted the points of
    /// a primary, and consumed tokens.
    pub(super) fn suspend_replications(&mut self) {
        self.mirror.tokens = Map::default();
        for group in self.replications().keys().cloned().collect::<Vec<_>>() {
            let epoch = self.mirror.last_epoch.saturating_add(1);
            self.mirror.last_epoch = epoch;
            let replication = self.mirror.replications.get_mut(&group).expect("listed above");
            (replication.epoch, replication.revision) = (epoch, epoch);
            match replication.role {
                ReplicationRole::Primary => replication.progress.is_due = true,
                _ => replication.role = ReplicationRole::Suspended,
            }
        }
    }

    pub(crate) fn check_mirror(&self) -> Result<(), String> {
        for (group, it) in self.replications() {
            let is_valid = it.revision <= it.epoch && it.epoch <= self.mirror.last_epoch;
            ensure(is_valid, || format!("the replication of group {group} has an invalid epoch"))?;
        }
        self.check_remotes()
    }
}

const CHANGED: &str = "another request has changed its replication";

/// Checks that hosts would not see a part of a transfer.
fn check_consistent(replication: &Replication) -> Result<(), Reason> {
    require(!(replication.role.is_receiver() && replication.progress.is_dirty), "a transfer is incomplete")
}

fn require(holds: bool, cause: &str) -> Result<(), Reason> {
    if holds { Ok(()) } else { Err(Reason::new(ApiErrorKind::Conflict, cause)) }
}
