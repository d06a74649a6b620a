//! The limits on the objects of a project, and the quotas of remotes. The quota of a project limits its
//! [charge](super::charge).
//!
//! A volume counts with the largest size that it has, or that a queued request would give it. Only a submission can
//! raise that sum, so no order of completion exceeds a quota. The cost depends on the number of queued requests, and
//! not on that of the volumes.

use std::collections::BTreeMap;

use super::Tenancy;
use crate::catalog::index;
use crate::error::unavailable;
use crate::model::cluster::project::record_bytes;
use crate::model::layout::usage::saturate;
use crate::placer::new_group::default_lanes;
use crate::{
    Action, ApiErrorKind, ErrorCode, Intent, LANES_MAX, Mirror, Name, Project, ProjectName, Reason,
    RecoveryPoint, SnapshotName, VolumeId,
};

/// An upper bound on the usage that a set of actions adds.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Growth {
    bytes: u128,
    volumes: u64,
    bases: u64,
    snapshots: u64,
    lanes: u64,
    targets: u64,
    hosts: u64,
    state_bytes: usize,
}

impl<'a> Tenancy<'a> {
    /// Returns the size of the volumes that count for the quota of `remote`, in bytes.
    pub fn remote_bytes(self, remote: &Name) -> u64 {
        saturate(self.groups_of_remote(remote).map(|group| self.catalog.provisioned_bytes(group)).sum())
    }

    fn groups_of_remote(self, remote: &Name) -> impl Iterator<Item = &'a Name> {
        let is_charged = move |it: &Mirror| it.remote == *remote && (it.is_invited || it.role.is_receiver());
        self.mirrors.all().iter().filter(move |(_, it)| is_charged(it)).map(|(group, _)| group)
    }

    /// Checks that `action` keeps its project within the limits on objects, and the remote of its replica within its quota.
    pub(super) fn check_quotas(self, action: &Action) -> Result<(), Reason> {
        let name = match action {
            Action::CreateVolume(new) => new.name.group(),
            Action::CloneVolume(new) => new.name.group(),
            Action::ResizeVolume { volume, .. } => volume.group(),
            Action::CreateSnapshot { snapshot, .. } if self.is_protective(snapshot) => return Ok(()),
            Action::RestoreSnapshot { snapshot, .. } if self.is_replica(&snapshot.group) => return Ok(()),
            Action::CreateSnapshot { snapshot, .. } | Action::RestoreSnapshot { snapshot, .. } => {
                snapshot.group.clone()
            }
            Action::AttachSnapshot { from, .. } => from.snapshot.group.clone(),
            Action::CreateTarget(new) => new.name.clone(),
            Action::CreateHost(new) => new.name.clone(),
            Action::Share { host, .. } => host.clone(),
            Action::AllowHosts { target, .. } | Action::AttachVolume { target, .. } => target.clone(),
            Action::JoinDedupDomain { group, .. } | Action::SetGroupLabels { group, .. } => group.clone(),
            Action::RenameGroup { group, to } => return self.check_transfer(group, to),
            Action::RenameVolume { volume, to } => return self.check_transfer(&volume.group(), &to.group()),
            _ => return Ok(()),
        };
        if let Some((project, limits)) = self.project_of(name.as_str()) {
            let (queued, all) = self.growth_with(self.intents.of_project(project), action);
            self.check_project(project, limits, queued, all)?;
        }
        let replica = self.mirrors.all().get(&name).filter(|mirror| mirror.role.is_receiver());
        let Some(Mirror { remote, .. }) = replica else { return Ok(()) };
        let Some(quota_bytes) = self.mirrors.limits_of(remote).quota_bytes else { return Ok(()) };
        let intents = self.groups_of_remote(remote).flat_map(|group| self.intents.of_group(group));
        let (queued, all) = self.growth_with(intents, action);
        let used_bytes = u128::from(self.remote_bytes(remote)) + queued.bytes;
        check_remote_size(remote, quota_bytes, used_bytes, all.bytes - queued.bytes)
    }

    /// Returns true if a mirror writes to `group`. No limit keeps it from rolling back to its recovery point, because it
    /// may be about to be promoted.
    pub(super) fn is_replica(self, group: &Name) -> bool {
        self.mirrors.all().get(group).is_some_and(|mirror| mirror.role.is_receiver())
    }

    /// Returns true for the snapshot of a backup, a mirror or a restore. Their number is small, so they go on while a
    /// project has as many objects as it may.
    fn is_protective(self, name: &SnapshotName) -> bool {
        let id = self.catalog.groups().get(&name.group).map(|group| group.id);
        let mut jobs = self.operations.backups();
        self.imports.get(&name.group).is_some()
            || self.is_recovery_point(name)
            || jobs.any(|(_, job)| job.task.source() == id && job.snapshot.as_ref() == Some(&name.snapshot))
    }

    pub(super) fn is_recovery_point(self, name: &SnapshotName) -> bool {
        self.mirrors.all().contains_key(&name.group)
            && name.snapshot.as_str().starts_with(RecoveryPoint::NAME_PREFIX)
    }

    /// Checks that the project of the name `to` can take the group `from`.
    fn check_transfer(self, from: &Name, to: &Name) -> Result<(), Reason> {
        let entered = self.project_of(to.as_str()).filter(|(project, _)| !project.contains(from.as_str()));
        let (Some((project, limits)), Some(group)) = (entered, self.catalog.groups().get(from)) else {
            return Ok(());
        };
        // The rename would be queued under the former name, where the project's later checks would miss it.
        if self.intents.has_any(from) {
            return Err(unavailable(format!("another request for group {from} is in progress")));
        }
        let queued = self.growth(self.intents.of_project(project).map(|intent| &intent.action));
        let volumes = self.catalog.volumes_of(from);
        let volumes_bytes: usize = volumes.map(|it| record_bytes::VOLUME + it.reservation_bytes()).sum();
        let all = Growth {
            volumes: queued.volumes + self.catalog.visible_volumes_of(from).count() as u64,
            snapshots: queued.snapshots + group.snapshots.len() as u64,
            state_bytes: queued.state_bytes + index::state_bytes(group) + volumes_bytes,
            ..queued
        };
        self.check_project(project, limits, queued, all)
    }

    /// Returns the growth by `intents`, without and with `action`.
    fn growth_with<'b>(
        self,
        intents: impl Iterator<Item = &'b Intent>,
        action: &'b Action,
    ) -> (Growth, Growth) {
        let queued: Vec<_> = intents.map(|intent| &intent.action).collect();
        (self.growth(queued.iter().copied()), self.growth(queued.iter().copied().chain([action])))
    }

    /// Returns the growth by `actions`. One that its rule will refuse adds nothing, so that its error says why.
    fn growth<'b>(self, actions: impl Iterator<Item = &'b Action>) -> Growth {
        let (catalog, mut growth, mut sizes) =
            (self.catalog, Growth::default(), BTreeMap::<VolumeId, u64>::new());
        for action in actions {
            self.raise_sizes(action, &mut sizes);
            growth.state_bytes += self.detail_bytes(action);
            match action {
                Action::CreateVolume(new) if !catalog.groups().contains_key(&new.name.group()) => {
                    let lanes = new.lanes.unwrap_or_else(|| default_lanes(new, self.devices));
                    growth.lanes += if lanes <= LANES_MAX { u64::from(lanes) } else { 0 };
                }
                Action::AttachSnapshot { .. } => growth.bases += 1,
                Action::CloneVolume(new) if new.is_base => growth.bases += 1,
                Action::CreateSnapshot { snapshot, .. } => {
                    let group = catalog.groups().get(&snapshot.group);
                    growth.snapshots +=
                        u64::from(group.is_some_and(|it| it.snapshot(&snapshot.snapshot).is_none()));
                }
                Action::CreateTarget(new) if !self.exports.targets().contains_key(&new.name) => {
                    growth.targets += 1
                }
                Action::CreateHost(new) if !self.exports.hosts().contains_key(&new.name) => growth.hosts += 1,
                _ => {}
            }
        }
        growth.volumes = sizes.keys().filter(|id| !catalog.volumes().contains_key(id)).count() as u64;
        growth.bytes = self.added_bytes(&sizes);
        growth.state_bytes += (growth.volumes + growth.bases) as usize * record_bytes::VOLUME
            + growth.lanes as usize * record_bytes::LANE
            + growth.snapshots as usize * record_bytes::SNAPSHOT
            + growth.targets as usize * record_bytes::TARGET
            + growth.hosts as usize * record_bytes::HOST;
        growth
    }

    /// Raises the entry in `sizes` of each volume to the size that `action` would give the volume.
    pub(super) fn raise_sizes(self, action: &Action, sizes: &mut BTreeMap<VolumeId, u64>) {
        let catalog = self.catalog;
        let mut request = |id: VolumeId, size_bytes: u64| {
            let largest = sizes.entry(id).or_default();
            *largest = size_bytes.max(*largest);
        };
        match action {
            Action::CreateVolume(new) if catalog.volume(&new.name).is_none() => {
                request(new.id, new.size_bytes.unwrap_or(0));
            }
            Action::CloneVolume(new) if !new.is_base && catalog.volume(&new.name).is_none() => {
                if let Ok((snapshot, source)) = catalog.find_in_snapshot(&new.from) {
                    request(new.id, snapshot.volumes[&source.id]);
                }
            }
            Action::ResizeVolume { volume, size_bytes, .. } => {
                if let Some(volume) = catalog.volume(volume) {
                    request(volume.id, *size_bytes);
                }
            }
            Action::RestoreSnapshot { snapshot, volume, .. } => {
                if let Ok((snapshot, only)) = catalog.find_restored(snapshot, volume.as_ref()) {
                    let restored = snapshot.volumes.iter().filter(|(id, _)| only.is_none_or(|it| it == **id));
                    restored.for_each(|(id, size_bytes)| request(*id, *size_bytes));
                }
            }
            _ => {}
        }
    }

    /// Returns by how many bytes `sizes` exceed the present sizes of their volumes.
    pub(super) fn added_bytes(self, sizes: &BTreeMap<VolumeId, u64>) -> u128 {
        let present_bytes = |id| self.catalog.volumes().get(id).map_or(0, |volume| volume.size_bytes);
        sizes.iter().map(|(id, size_bytes)| u128::from(size_bytes.saturating_sub(present_bytes(id)))).sum()
    }

    /// Returns what `action` adds to the control state apart from the objects that [`Growth`] counts, in bytes.
    fn detail_bytes(self, action: &Action) -> usize {
        let catalog = self.catalog;
        let targets = self.exports.targets();
        match action {
            Action::CreateVolume(new) if catalog.volume(&new.name).is_none() => {
                let joins = new.dedup.is_some() && !catalog.groups().contains_key(&new.name.group());
                new.labels.text_bytes() + usize::from(joins) * record_bytes::DEDUP_PARTICIPANT
            }
            Action::JoinDedupDomain { group, .. } => {
                let joins = catalog.groups().get(group).is_some_and(|group| group.dedup.is_none());
                usize::from(joins) * record_bytes::DEDUP_PARTICIPANT
            }
            Action::SetGroupLabels { group, labels } => catalog.groups().get(group).map_or(0, |group| {
                let changed =
                    group.labels.changed(labels.iter().map(|(key, value)| (key.as_str(), value.as_deref())));
                changed.map_or(0, |changed| changed.text_bytes().saturating_sub(group.labels.text_bytes()))
            }),
            Action::CreateSnapshot { snapshot, .. } => {
                let group = catalog
                    .groups()
                    .get(&snapshot.group)
                    .filter(|it| it.snapshot(&snapshot.snapshot).is_none());
                group.map_or(0, |_| {
                    catalog.volumes_of(&snapshot.group).count() * record_bytes::SNAPSHOT_VOLUME
                })
            }
            Action::AttachSnapshot { .. } => record_bytes::LINK,
            Action::Share { volume, host, step: crate::ShareStep::Allow(_) } => {
                let is_new =
                    catalog.volume(volume).is_some_and(|it| self.exports.find_member(it.id, host).is_err());
                usize::from(is_new) * record_bytes::SHARE_MEMBER
            }
            Action::AttachVolume { target, volume, .. } => {
                let both = targets.get(target).zip(catalog.volume(volume));
                both.filter(|(target, volume)| target.nsid_of(volume.id).is_none())
                    .map_or(0, |_| record_bytes::LINK)
            }
            Action::AllowHosts { target, hosts } => targets
                .get(target)
                .map_or(0, |it| hosts.difference(&it.access.hosts).count() * record_bytes::LINK),
            _ => 0,
        }
    }

    /// Checks the limits to which `all` adds more than `queued` does. The others may already be exceeded.
    fn check_project(
        self,
        name: &ProjectName,
        project: &Project,
        queued: Growth,
        all: Growth,
    ) -> Result<(), Reason> {
        let usage = self.usage(name);
        let objects_max = u64::from(project.objects_max);
        for (what, used, before, after, limit) in [
            ("volumes", usage.volumes, queued.volumes, all.volumes, objects_max),
            ("snapshots", usage.snapshots, queued.snapshots, all.snapshots, project.snapshots_max()),
            ("cloned or attached snapshots", usage.bases, queued.bases, all.bases, project.snapshots_max()),
            ("targets", usage.targets, queued.targets, all.targets, objects_max),
            ("hosts", usage.hosts, queued.hosts, all.hosts, objects_max),
        ] {
            if after > before && used + after > limit {
                let cause = format!("project {name} would exceed its limit of {limit} {what}");
                return Err(Reason::new(ApiErrorKind::Limit, cause)
                    .hint(format!("delete unused ones; an admin can raise it with `ashlar project set {name} --objects-max N`")));
            }
        }
        self.check_target_share(name, (all.targets - queued.targets) as usize)?;
        // A queued request adds to what the project holds, and takes as much from what is free.
        let held_bytes = usage.state_bytes + 2 * queued.state_bytes;
        self.check_state_share(name, held_bytes, all.state_bytes - queued.state_bytes)
    }
}

fn check_remote_size(
    remote: &Name,
    quota_bytes: u64,
    used_bytes: u128,
    added_bytes: u128,
) -> Result<(), Reason> {
    if added_bytes == 0 || used_bytes + added_bytes <= quota_bytes.into() {
        return Ok(());
    }
    let [quota, used, added] = [quota_bytes.into(), used_bytes, added_bytes].map(size_text);
    let cause = format!(
        "remote {remote} would exceed its quota of {quota}: its volumes have {used}, and this adds {added}"
    );
    Err(Reason::new(ErrorCode::QuotaTooLow, cause)
        .hint(format!("raise it with `ashlar remote set {remote} --quota SIZE`")))
}

/// Formats a size in its largest binary unit, with up to 2 decimals.
pub(super) fn size_text(bytes: u128) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = (bytes.max(1).ilog2() as usize / 10).min(UNITS.len() - 1);
    let hundredths = (bytes * 100) >> (10 * unit);
    let number = format!("{}.{:02}", hundredths / 100, hundredths % 100);
    format!("{} {}", number.trim_end_matches('0').trim_end_matches('.'), UNITS[unit])
}
