//! Rules for remotes and mirrors. `docs/design/mirror.md` has the protocol.
//!
//! A mirror is changed in two steps, between which the machine aligns the import of its group with the new role.

mod exports;
mod remote;

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::error::{ensure, truncate_failure};
use crate::imports::Imports;
use crate::intents::Intents;
use crate::{
    ApiErrorKind, MIRRORED_VOLUMES_MAX, MIRRORS_MAX, Map, Mirror, MirrorChange, MirrorExports,
    MirrorProgress, MirrorRole, Name, NewMirror, PairingToken, RECOVERY_POINTS_MAX, Reason, RecoveryPoint,
    Remote, RemoteLimits, Snapshot,
};

const INTERVALS_MS: RangeInclusive<u64> = 1000..=7 * 24 * 3_600_000;

const CHANGED: &str = "another request has changed its mirror";

/// The remotes and mirrors of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mirrors {
    remotes: Map<Name, Remote>,
    tokens: Map<Name, PairingToken>,
    /// The limits of the remotes that have any.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    limits: Map<Name, RemoteLimits>,
    /// See [`Self::pairing_of`]. Omits 0.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pairings: Map<Name, u64>,
    groups: Map<Name, Mirror>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    exports: Map<Name, MirrorExports>,
    last_epoch: u64,
}

impl Mirrors {
    /// Returns true if there is nothing to store.
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns all mirrors by the name of their group.
    pub fn all(&self) -> &Map<Name, Mirror> {
        &self.groups
    }

    /// Returns the mirrors with `remote`.
    pub fn with_remote<'a>(&'a self, remote: &'a Name) -> impl Iterator<Item = (&'a Name, &'a Mirror)> {
        self.all().iter().filter(move |(_, mirror)| mirror.remote == *remote)
    }

    /// Looks up the mirror of `group`.
    pub fn find(&self, group: &Name) -> Result<&Mirror, Reason> {
        self.all().get(group).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("group {group} is not mirrored to or from a remote"))
                .hint("run `ashlar mirror list` to see the mirrored groups")
        })
    }

    /// Names the mirror that has `snapshot` as a recovery point.
    /// A paused primary releases them, so that an operator can free their space.
    pub(crate) fn holder_of(&self, group: &Name, snapshot: &Snapshot) -> Option<String> {
        let mirror = self.all().get(group)?;
        let is_released = mirror.is_paused && mirror.role == MirrorRole::Primary;
        let is_point = mirror.progress.points.iter().any(|point| point.snapshot == snapshot.id);
        (is_point && !is_released)
            .then(|| format!("the mirror with remote {} (see `ashlar mirror pause --help`)", mirror.remote))
    }

    /// Checks that `group` may lose its name. Another group with that name would overwrite the replica.
    pub(crate) fn check_not_primary(&self, group: &Name) -> Result<(), Reason> {
        let primary = self.all().get(group).filter(|it| it.role == MirrorRole::Primary);
        let Some(Mirror { remote, .. }) = primary else { return Ok(()) };
        Err(Reason::new(ApiErrorKind::InUse, format!("group {group} is mirrored to remote {remote}"))
            .hint(format!("run `ashlar mirror disable {group}` first")))
    }

    /// Returns the mirror of `group` after `change`, or `None` if that removes it. It takes effect by
    /// [`Self::store`] or [`Self::remove`].
    pub(crate) fn changed(
        &self,
        intents: &Intents,
        catalog: &Catalog,
        imports: &Imports,
        group: &Name,
        change: &MirrorChange,
    ) -> Result<Option<Mirror>, Reason> {
        let mut next = match change {
            MirrorChange::Create(new) => self.new_mirror(intents, catalog, imports, group, new)?,
            _ => self.find(group)?.clone(),
        };
        let new_epoch = self.next_epoch();
        match change {
            MirrorChange::Create(_) => next.revision = new_epoch,
            MirrorChange::SetInterval(interval_ms) => next.interval_ms = *interval_ms,
            MirrorChange::SetPaused(is_paused) => (next.is_paused, next.revision) = (*is_paused, new_epoch),
            MirrorChange::SetPin(pin) => next.pin.clone_from(pin),
            MirrorChange::Sync => {
                require(next.role == MirrorRole::Primary, "this side is not the primary")?;
                require(!next.is_paused, "its mirror is paused")?;
                (next.progress.is_due, next.progress.is_sync_pending, next.revision) =
                    (true, true, new_epoch);
            }
            MirrorChange::SetRole { revision, role, may_discard } => {
                require(*revision == next.revision, CHANGED)?;
                Self::set_role(catalog, group, &mut next, *role)?;
                (next.may_discard, next.revision) = (*may_discard, new_epoch);
            }
            MirrorChange::Claim { epoch } => {
                require(*epoch == next.epoch && next.role != MirrorRole::Suspended, CHANGED)?;
                next.epoch = new_epoch;
            }
            MirrorChange::Record { epoch, role, progress } => {
                require(*epoch == next.epoch && next.role != MirrorRole::Suspended, CHANGED)?;
                Self::check_progress(catalog, group, progress)?;
                next.progress = MirrorProgress::clone(progress);
                next.progress.failure = progress.failure.as_deref().map(truncate_failure);
                if *role != next.role {
                    Self::set_role(catalog, group, &mut next, *role)?;
                    next.revision = new_epoch;
                }
            }
            MirrorChange::Remove { revision } => {
                require(*revision == next.revision, CHANGED)?;
                check_consistent(&next)?;
                return Ok(None);
            }
        }
        if !INTERVALS_MS.contains(&next.interval_ms) {
            return Err(Reason::new(ApiErrorKind::Invalid, "the interval must be between 1 s and 7 days"));
        }
        Ok(Some(next))
    }

    fn next_epoch(&self) -> u64 {
        self.last_epoch.saturating_add(1)
    }

    /// Returns true if storing `next` starts an epoch.
    pub(crate) fn starts_epoch(&self, next: &Mirror) -> bool {
        next.epoch.max(next.revision) == self.next_epoch()
    }

    /// Stores a [changed](Self::changed) mirror. A new epoch drops the points whose snapshots were deleted.
    pub(crate) fn store(&mut self, catalog: &Catalog, group: &Name, mut next: Mirror) {
        if self.starts_epoch(&next) {
            self.last_epoch = self.next_epoch();
            next.epoch = self.last_epoch;
            let exists = |point: &RecoveryPoint| catalog.snapshot_of_point(group, point).is_some();
            next.progress.is_confirmed &= next.progress.points.first().is_some_and(exists);
            next.progress.points.retain(exists);
        }
        assert!(next.revision <= next.epoch && next.epoch <= self.last_epoch);
        self.groups.insert(group.clone(), next);
    }

    /// Deletes the mirror of `group`, which must exist.
    pub(crate) fn remove(&mut self, group: &Name) {
        self.groups.remove(group).expect("the mirror exists");
        self.exports.remove(group);
    }

    fn new_mirror(
        &self,
        intents: &Intents,
        catalog: &Catalog,
        imports: &Imports,
        group: &Name,
        new: &NewMirror,
    ) -> Result<Mirror, Reason> {
        self.find_remote(&new.remote)?;
        let is_taken = catalog.groups().contains_key(group) || intents.has_any(group);
        if self.all().contains_key(group) || (is_taken && !new.is_primary) {
            return Err(Reason::new(ApiErrorKind::Exists, format!("the name {group} is in use")));
        }
        imports.check_not_importing(group)?;
        require(self.with_remote(&new.remote).all(|(_, it)| it.id != new.id), "its id is in use")?;
        if self.all().len() >= MIRRORS_MAX {
            let cause = format!("the limit of {MIRRORS_MAX} mirrored groups has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        if new.is_primary {
            catalog.find_group(group)?;
            let volumes: Vec<_> = catalog.visible_volumes_of(group).collect();
            let have_snapshots = volumes.iter().all(|it| it.backing.is_log() && catalog.is_listed(it));
            require(have_snapshots, "only log-structured volumes can be mirrored")?;
            let cause = format!("a mirrored group must have 1 to {MIRRORED_VOLUMES_MAX} volumes");
            require((1..=MIRRORED_VOLUMES_MAX).contains(&volumes.len()), &cause)?;
        }
        Ok(Mirror {
            id: new.id,
            remote: new.remote.clone(),
            volume_mask: new.volume_mask,
            interval_ms: new.interval_ms,
            role: if new.is_primary { MirrorRole::Primary } else { MirrorRole::Replica },
            is_invited: !new.is_primary,
            is_paused: false,
            may_discard: false,
            epoch: 0,
            revision: 0,
            pin: None,
            progress: MirrorProgress::default(),
        })
    }

    fn set_role(catalog: &Catalog, group: &Name, next: &mut Mirror, role: MirrorRole) -> Result<(), Reason> {
        require(next.role.may_become(role), &format!("this side has the role {}", next.role.as_str()))?;
        const INCOMPLETE: &str = "the replica has not received a complete snapshot yet";
        require(role != MirrorRole::Promoting || next.progress.has_complete_point(), INCOMPLETE)?;
        if role == MirrorRole::Primary {
            require(catalog.visible_volumes_of(group).next().is_some(), INCOMPLETE)?;
            check_consistent(next)?;
        }
        (next.role, next.is_paused, next.may_discard) = (role, false, false);
        let progress = &mut next.progress;
        (progress.is_final, progress.has_diverged, progress.failure) = (false, false, None);
        progress.is_split &= role != MirrorRole::Replica;
        // A requested point is still owed if a failover is aborted.
        progress.is_sync_pending &= !role.is_receiver();
        progress.is_due = progress.is_sync_pending;
        if !role.is_receiver() {
            (progress.is_dirty, progress.incoming) = (false, None);
        }
        Ok(())
    }

    fn check_progress(catalog: &Catalog, group: &Name, progress: &MirrorProgress) -> Result<(), Reason> {
        let volumes = progress.incoming.as_ref().map_or(0, |incoming| incoming.layout.volumes.len());
        let is_bounded = progress.points.len() <= RECOVERY_POINTS_MAX && volumes <= MIRRORED_VOLUMES_MAX;
        require(is_bounded, "it has too many recovery points or volumes")?;
        let exist = progress.points.iter().all(|point| catalog.snapshot_of_point(group, point).is_some());
        require(exist, "one of its snapshots has been deleted")
    }

    /// Reacts to a rollback of the control state. The lost history may have promoted any side, deleted the points of
    /// a primary, and consumed tokens.
    pub(crate) fn suspend_all(&mut self) {
        self.tokens = Map::default();
        for group in self.all().keys().cloned().collect::<Vec<_>>() {
            let epoch = self.last_epoch.saturating_add(1);
            self.last_epoch = epoch;
            let mirror = self.groups.get_mut(&group).expect("listed above");
            (mirror.epoch, mirror.revision) = (epoch, epoch);
            match mirror.role {
                MirrorRole::Primary => mirror.progress.is_due = true,
                _ => mirror.role = MirrorRole::Suspended,
            }
        }
    }

    /// Checks the epochs of the mirrors, and the remotes.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (group, it) in self.all() {
            let is_valid = it.revision <= it.epoch && it.epoch <= self.last_epoch;
            ensure(is_valid, || format!("the mirror of group {group} has an invalid epoch"))?;
        }
        let is_mirrored = self.exports.keys().all(|group| self.groups.contains_key(group));
        ensure(is_mirrored, || "a copy of targets and hosts has no mirror".to_owned())?;
        self.check_remotes()
    }
}

/// Checks that hosts would not see a part of a transfer.
fn check_consistent(mirror: &Mirror) -> Result<(), Reason> {
    require(!(mirror.role.is_receiver() && mirror.progress.is_dirty), "a transfer is incomplete")
}

fn require(holds: bool, cause: &str) -> Result<(), Reason> {
    if holds { Ok(()) } else { Err(Reason::new(ApiErrorKind::Conflict, cause)) }
}
