//! The *charge* of a project: the pool space that it can take without another request. Its quota limits the charge.
//!
//! A write is never refused, so the charge assumes the worst: every volume is overwritten completely, and everything that
//! a snapshot holds stays. Queued requests count as if they had succeeded, unless they free space. Only a submission can
//! therefore raise the charge, and one comparison of the charge before and after a submission enforces the quota.
//!
//! Computing a charge takes time in proportion to the project's groups and queued requests.

use std::collections::BTreeMap;

use super::quota::size_text;
use super::{Tenancy, within};
use crate::{
    Action, BackupAction, BackupRepository, BackupTask, DedupRole, ErasureCode, ErrorCode, Group, Name,
    ProjectName, Reason, RecoveryPoint, SnapshotName, VolumeId,
};

/// The charge for each replica or shard of a lane, in bytes: its 8 open segments for the log, maps, checkpoints and
/// compaction. The engine reserves as much for a lane with thick volumes.
const LANE_BYTES: u64 = 128 << 20;

/// The charge for one copy of data, in percent of its size. The excess covers maps, headers, and the garbage that is too
/// scattered for compaction. The engine reserves as much for a thick volume.
const COPY_PERCENT: u64 = 125;

/// What the redundancy of a group costs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChargeRate {
    /// The charge for data, in percent of its size.
    data_percent: u64,
    /// The charge for a lane, in bytes.
    lane_bytes: u64,
}

impl ChargeRate {
    /// Returns the rate of a group with an erasure `code`, or else with this number of `replicas`.
    pub fn new(replicas: u8, code: Option<ErasureCode>) -> Self {
        let (data, width) = code.map_or((1, replicas), |code| (code.data(), code.shards()));
        Self {
            data_percent: (COPY_PERCENT * u64::from(width)).div_ceil(data.into()),
            lane_bytes: LANE_BYTES * u64::from(width),
        }
    }

    /// Returns the size of the largest volume, in a new group with one lane, whose charge is at most `charge_bytes`.
    pub fn largest_volume_bytes(self, charge_bytes: u64) -> u64 {
        let data_bytes = u128::from(charge_bytes.saturating_sub(self.lane_bytes));
        (data_bytes * 100).checked_div(self.data_percent.into()).map_or(0, |bytes| bytes as u64)
    }

    /// Returns a rate that covers both.
    fn max(self, other: Self) -> Self {
        Self {
            data_percent: self.data_percent.max(other.data_percent),
            lane_bytes: self.lane_bytes.max(other.lane_bytes),
        }
    }

    fn charge_bytes(self, data_bytes: u128, lanes: u8) -> u128 {
        (data_bytes * u128::from(self.data_percent)).div_ceil(100)
            + u128::from(self.lane_bytes) * u128::from(lanes)
    }
}

/// The most that a group can store, in whatever order its queued requests end.
struct Footprint<'a> {
    /// One copy of its volumes and of what its snapshots hold, in bytes.
    data_bytes: u128,
    lanes: u8,
    rate: ChargeRate,
    dedup_domain: Option<&'a Name>,
}

impl<'a> Tenancy<'a> {
    /// Returns the charge of `project`, in bytes.
    pub fn charged_bytes(self, project: &ProjectName) -> u128 {
        let groups = within(self.catalog.groups(), project).filter(|(_, group)| group.has_lanes());
        let footprints: Vec<_> = groups.map(|(name, group)| self.footprint(name, group)).collect();
        // Any block of a participant may move to the block store of its domain, which becomes as redundant as the most
        // redundant participant. The store is thus paid for by its participants, even before it exists.
        let mut domains = BTreeMap::<&Name, ChargeRate>::new();
        for footprint in &footprints {
            let Some(domain) = footprint.dedup_domain else { continue };
            let store_rate =
                || self.catalog.block_store(domain).map(|(name, store)| self.footprint(name, store).rate);
            let rate = domains.entry(domain).or_insert_with(|| store_rate().unwrap_or_default());
            *rate = rate.max(footprint.rate);
        }
        let group_charges = footprints.iter().map(|footprint| {
            let data_rate = footprint.dedup_domain.map_or(footprint.rate, |domain| domains[domain]);
            data_rate.charge_bytes(footprint.data_bytes, 0) + footprint.rate.charge_bytes(0, footprint.lanes)
        });
        group_charges.chain(domains.values().map(|rate| rate.charge_bytes(0, 1))).sum()
    }

    fn footprint(self, name: &Name, group: &'a Group) -> Footprint<'a> {
        let mut rate = ChargeRate::new(group.policy.replicas, group.policy.erasure_code);
        let mut dedup = group.dedup.as_ref();
        let mut new_snapshots = 0;
        let mut sizes = BTreeMap::<VolumeId, u64>::new();
        for intent in self.intents.of_group(name) {
            self.raise_sizes(&intent.action, &mut sizes);
            match &intent.action {
                Action::CreateSnapshot { .. } => new_snapshots += 1,
                Action::CreateVolume(new) => dedup = dedup.or(new.dedup.as_ref()),
                Action::SetGroupPolicy { replicas, erasure_code, .. } => {
                    rate = rate.max(ChargeRate::new(replicas.unwrap_or(0), *erasure_code));
                }
                _ => {}
            }
        }
        let volume_bytes = self.catalog.provisioned_bytes(name) + self.added_bytes(&sizes);
        Footprint {
            data_bytes: volume_bytes * (1 + new_snapshots) + u128::from(group.held_bytes()),
            lanes: group.policy.lanes,
            rate,
            dedup_domain: dedup.map(DedupRole::domain),
        }
    }

    /// Returns the project whose quota may refuse `action`, with that quota in bytes.
    pub(crate) fn quota_for(self, action: &Action) -> Option<(ProjectName, u64)> {
        let group = match action {
            Action::CreateSnapshot { snapshot, .. } if self.is_arranged_by_operator(snapshot) => return None,
            Action::RestoreSnapshot { snapshot, .. } if self.is_replica(&snapshot.group) => return None,
            Action::RenameGroup { to, .. } => to.clone(),
            Action::RenameVolume { to, .. } => to.group(),
            Action::Backup(BackupAction::Start { task: BackupTask::Create { backup, .. }, .. }) => {
                backup.group.clone()
            }
            Action::AttachSnapshot { .. }
            | Action::CloneVolume(_)
            | Action::CreateSnapshot { .. }
            | Action::CreateVolume(_)
            | Action::JoinDedupDomain { .. }
            | Action::ProtectSnapshot { protected: true, .. }
            | Action::ResizeVolume { .. }
            | Action::RestoreSnapshot { .. }
            | Action::SetGroupPolicy { .. } => self.catalog.group_of_action(self.devices, action)?,
            _ => return None,
        };
        let (name, project) = self.project_of(group.as_str())?;
        Some((name.clone(), project.quota_bytes?))
    }

    /// Returns true for the snapshot of a mirror or of a scheduled backup. A project must not be able to stop these by
    /// using up its quota. It cannot set them up either, and each deletes its earlier snapshot.
    fn is_arranged_by_operator(self, name: &SnapshotName) -> bool {
        let id = self.catalog.groups().get(&name.group).map(|group| group.id);
        let mut jobs = self.operations.backups().filter(|(_, job)| job.task.is_scheduled());
        let is_receiving =
            self.mirrors.all().contains_key(&name.group) && self.imports.get(&name.group).is_some();
        is_receiving
            || self.is_recovery_point(name)
            || jobs.any(|(_, job)| job.task.source() == id && job.snapshot.as_ref() == Some(&name.snapshot))
    }

    /// Checks the state after `action` against the quota of `project`, whose charge was `before_bytes`. A project above
    /// its quota may still do whatever does not raise its charge.
    pub(crate) fn check_charge(
        self,
        action: &Action,
        project: &ProjectName,
        quota_bytes: u64,
        before_bytes: u128,
    ) -> Result<(), Reason> {
        let after_bytes = self.charged_bytes(project);
        if after_bytes <= quota_bytes.into() {
            return Ok(());
        }
        let [quota, before] = [quota_bytes.into(), before_bytes].map(size_text);
        let cause = if after_bytes > before_bytes {
            let added = size_text(after_bytes - before_bytes);
            format!(
                "project {project} would exceed its quota of {quota}: it is charged {before} of pool space, and this adds {added}"
            )
        } else if pins_replaceable_snapshot(action) {
            format!(
                "project {project} exceeds its quota of {quota}, and this would keep a backup or a mirror from replacing its snapshot"
            )
        } else {
            return Ok(());
        };
        Err(Reason::new(ErrorCode::QuotaTooLow, cause).hint(format!(
            "the charge includes replicas and lanes, and for a few seconds the full size of a new snapshot; delete \
             volumes or snapshots; an admin can raise the quota with `ashlar project set {project} --quota SIZE`"
        )))
    }
}

/// Returns true if `action` would keep the data of a snapshot that a backup or a mirror replaces with its next one. Those
/// are taken above the quota, so they would accumulate. Other snapshots stay readable above the quota.
fn pins_replaceable_snapshot(action: &Action) -> bool {
    let snapshot = match action {
        Action::AttachSnapshot { from, .. } => &from.snapshot.snapshot,
        Action::CloneVolume(new) => &new.from.snapshot.snapshot,
        Action::ProtectSnapshot { snapshot, .. } => &snapshot.snapshot,
        Action::Backup(BackupAction::Start {
            task: BackupTask::Create { snapshot: Some(snapshot), .. },
            ..
        }) => snapshot,
        _ => return false,
    };
    [BackupRepository::SNAPSHOT_PREFIX, RecoveryPoint::NAME_PREFIX]
        .into_iter()
        .any(|it| snapshot.as_str().starts_with(it))
}
