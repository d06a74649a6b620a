//! The changes that a confined token may make, and the names that must be hidden from it.
//!
//! The API refuses foreign names before its handlers run. The rules here apply again to each action that a handler
//! submits, so that a mistake in the policy of a route cannot change a foreign object.

use std::collections::BTreeSet;

use super::{Tenancy, within};
use crate::{
    Action, ApiErrorKind, BackupAction, BackupTask, Host, MirrorAction, MirrorChange, MoveCause, Name,
    NvmeSecurityAction, Operation, OperationKind, ProjectName, Reason, TemporariesStep, Volume,
};

/// Maximum number of running backup jobs from which a confined token can start no further one. The limit of the
/// cluster is shared by all projects.
const BACKUP_JOBS_MAX: usize = 32;

/// Likewise for the sets of temporary objects.
const TEMPORARY_SETS_MAX: usize = 32;

impl ProjectName {
    /// Refuses the name `object` unless it is within this project. The error depends on nothing else.
    pub fn check_contains(&self, object: &str) -> Result<(), Reason> {
        if self.contains(object) {
            return Ok(());
        }
        let cause = format!("the token is confined to project {self}, whose names start with `{self}.`");
        let is_plain =
            !object.contains('.') && object.split(['/', '@']).all(|part| Name::parse(part).is_ok());
        let reason = Reason::new(ApiErrorKind::Forbidden, cause);
        Err(if is_plain { reason.hint(format!("try `{self}.{object}`")) } else { reason })
    }

    /// Returns the error for an `effect` that no token of this project may have, such as `pin a group`.
    pub fn forbid(&self, effect: &str) -> Reason {
        Reason::new(
            ApiErrorKind::Forbidden,
            format!("a token that is confined to project {self} may not {effect}"),
        )
        .hint("ask an operator of the cluster")
    }

    /// Returns true if all objects that `operation` names are within this project.
    pub fn contains_operation(&self, operation: &Operation) -> bool {
        match &operation.kind {
            OperationKind::CheckGroups { group: Some(group) }
            | OperationKind::OptimizeGroup { group, .. }
            | OperationKind::MirrorTransfer { group, .. } => self.contains(group.as_str()),
            OperationKind::FlattenVolume { volume, .. } => self.contains(volume.as_str()),
            OperationKind::Backup(job) => {
                groups_of(&job.task).iter().all(|group| self.contains(group.as_str()))
            }
            OperationKind::CheckGroups { group: None }
            | OperationKind::DrainDevice { .. }
            | OperationKind::DrainNode { .. }
            | OperationKind::RebuildReplicas {} => false,
        }
    }
}

/// Returns the groups that `task` names, in the repository or in the cluster.
fn groups_of(task: &BackupTask) -> Vec<&Name> {
    match task {
        BackupTask::Restore { backup, to, .. } => vec![&backup.group, to],
        other => vec![other.group()],
    }
}

impl Tenancy<'_> {
    /// Checks that a token that is confined to `project` may submit `action`.
    pub fn confine(self, project: &ProjectName, action: &Action) -> Result<(), Reason> {
        let own = |name: &Name| project.check_contains(name.as_str());
        let own_target = |name: &Name| own(name).and_then(|()| self.check_own_namespaces(project, name));
        let unless =
            |is_refused: bool, effect: &str| if is_refused { Err(project.forbid(effect)) } else { Ok(()) };
        match action {
            Action::CreateVolume(new) => {
                own(&new.name.group())?;
                new.dedup.iter().try_for_each(|role| own(role.domain()))?;
                let parent = new.parent.and_then(|id| self.catalog.volumes().get(&id));
                parent
                    .iter()
                    .filter(|base| !self.is_base_of_template(base))
                    .try_for_each(|base| own(&base.group()))?;
                unless(!new.backing.is_log(), "create volumes that are not log-structured")
            }
            Action::CloneVolume(new) if new.is_base && self.is_template(&new.from.snapshot) => Ok(()),
            Action::CloneVolume(new) => own(&new.from.snapshot.group).and(own(&new.name.group())),
            Action::RenameVolume { volume, to } => own(&volume.group()).and(own(&to.group())),
            Action::ResizeVolume { volume, .. } => {
                own(&volume.group())?;
                let is_other = self.catalog.volume(volume).is_some_and(|it| !it.backing.is_log());
                unless(is_other, "resize volumes that are not log-structured")
            }
            Action::DeleteVolume { volume, .. }
            | Action::FlattenVolume { volume }
            | Action::SetVolumeLimits { volume, .. } => own(&volume.group()),
            Action::CreateSnapshot { snapshot, .. } => {
                own(&snapshot.group)?;
                unless(self.is_recovery_point(snapshot), "name a snapshot like those of its group's mirror")
            }
            Action::DeleteSnapshot { snapshot }
            | Action::ProtectSnapshot { snapshot, .. }
            | Action::RestoreSnapshot { snapshot, .. } => own(&snapshot.group),
            Action::DeleteGroup { group, .. } => {
                own(group)?;
                let volumes = self.catalog.volumes_of(group);
                let mut attachments = volumes.flat_map(|volume| self.exports.attachments(volume.id));
                let is_linked = attachments.any(|(target, _)| own_target(target).is_err());
                unless(is_linked, "detach a volume from a target that is not the project's alone")
            }
            Action::RenameGroup { group, to: other } | Action::JoinDedupDomain { group, domain: other } => {
                own(group).and(own(other))
            }
            Action::CheckGroups { group: Some(group) }
            | Action::MoveGroup { group, .. }
            | Action::OptimizeGroup { group }
            | Action::ProtectGroup { group, .. }
            | Action::ReplaceStore { group, cause: MoveCause::Locality, .. }
            | Action::Schedule { group, .. }
            | Action::SetGroupLabels { group, .. }
            | Action::SetGroupDevices { group, .. }
            | Action::SetGroupPolicy { group, .. }
            | Action::Mirror(MirrorAction::Group {
                group,
                change: MirrorChange::Sync | MirrorChange::SetPin(_),
            }) => own(group),

            Action::CreateTarget(new) => {
                own(&new.name)?;
                unless(new.any_host, "admit any host")?;
                unless(!new.listen.is_empty(), "choose the addresses of a target")?;
                unless(new.nqn.is_some() || new.iqn.is_some(), "choose the NQN or IQN of a target")
            }
            Action::SetAnyHost { target, any_host } => {
                own_target(target).and(unless(*any_host, "admit any host"))
            }
            Action::DeleteTarget { target, .. }
            | Action::NvmeSecurity { step: NvmeSecurityAction::SetTlsPolicy(target, _) } => {
                own_target(target)
            }
            Action::AttachVolume { target, volume, .. } | Action::DetachVolume { target, volume } => {
                own(&volume.group()).and_then(|()| own_target(target))
            }
            Action::AttachSnapshot { target, from, .. } | Action::DetachSnapshot { target, from } => {
                own(&from.snapshot.group).and_then(|()| own_target(target))
            }
            Action::Temporaries { group, tag, step } => {
                own(group).and_then(|()| own_target(tag))?;
                let is_new = matches!(step, TemporariesStep::Begin { .. });
                if is_new && within(self.temporaries, project).count() >= TEMPORARY_SETS_MAX {
                    let cause =
                        format!("{TEMPORARY_SETS_MAX} imports and exports of project {project} are running");
                    return Err(Reason::new(ApiErrorKind::Limit, cause).hint("retry when one has ended"));
                }
                Ok(())
            }
            Action::AllowHosts { target, hosts } => {
                hosts.iter().try_for_each(own).and_then(|()| own_target(target))
            }
            Action::DenyHost { target, host: other } | Action::SetAnaState { target, group: other, .. } => {
                own(other).and_then(|()| own_target(target))
            }
            Action::Share { volume, host, .. } => own(&volume.group()).and(own(host)),
            Action::CreateHost(new) => own(&new.name),
            Action::ClearChap { host }
            | Action::DeleteHost { host }
            | Action::LocateHost { host, .. }
            | Action::SetChap { host, .. }
            | Action::SetHostLimits { host, .. }
            | Action::SetHostNames { host, .. }
            | Action::NvmeSecurity {
                step:
                    NvmeSecurityAction::SetKeys(host, _)
                    | NvmeSecurityAction::FinishRotation(host)
                    | NvmeSecurityAction::ClearDhchap(host)
                    | NvmeSecurityAction::ClearTls(host),
            } => own(host),

            // Without a schedule, no backup expires.
            Action::Backup(BackupAction::SetSchedule { group, schedule: None, .. }) => own(group),
            Action::Backup(BackupAction::Start { task, .. }) => self.confine_job(project, task),
            Action::CancelOperation { operation } => self.find_operation(project, *operation).map(drop),
            // Only the node composes these.
            Action::Log(_) => Ok(()),

            #[cfg(any(test, feature = "testing"))]
            Action::Announce { .. } => Err(project.forbid("do this")),
            Action::AddDevice(_)
            | Action::Backup(_)
            | Action::CheckGroups { group: None }
            | Action::CreateJoinToken { .. }
            | Action::CreateToken(_)
            | Action::DrainDevice { .. }
            | Action::DrainNode { .. }
            | Action::AddCopyset { .. }
            | Action::Import(_)
            | Action::InitCluster(_)
            | Action::JoinNode { .. }
            | Action::LocateDisk { .. }
            | Action::MasterKey(_)
            | Action::Mirror(_)
            | Action::OfferTemplate { .. }
            | Action::PinGroup { .. }
            | Action::Project { .. }
            | Action::RaiseClusterVersion { .. }
            | Action::Recovery(_)
            | Action::RemoveDevice { .. }
            | Action::ReopenDevice { .. }
            | Action::ReopenVolume { .. }
            | Action::ReplaceStore { .. }
            | Action::ReplaceNode { .. }
            | Action::Report(_)
            | Action::ReportOperation { .. }
            | Action::RevokeJoinToken { .. }
            | Action::RevokeToken { .. }
            | Action::Rotation(_)
            | Action::SetDeviceClass { .. }
            | Action::SetListen { .. }
            | Action::SetMaintenance { .. }
            | Action::SetTargetPrefix(_)
            | Action::UpdateNode { .. } => Err(project.forbid("do this")),
        }
    }

    fn confine_job(self, project: &ProjectName, task: &BackupTask) -> Result<(), Reason> {
        groups_of(task).into_iter().try_for_each(|group| project.check_contains(group.as_str()))?;
        if !matches!(task, BackupTask::Create { .. } | BackupTask::Restore { .. } | BackupTask::Verify { .. })
        {
            return Err(project.forbid("delete backups"));
        }
        if self.operations.backups().filter(|(it, _)| project.contains_operation(it)).count()
            >= BACKUP_JOBS_MAX
        {
            let cause = format!("{BACKUP_JOBS_MAX} backup jobs of project {project} are running");
            return Err(Reason::new(ApiErrorKind::Limit, cause).hint("retry when one has ended"));
        }
        Ok(())
    }

    /// Refuses to change a target that has a foreign volume, as after the renaming of an attached group. The change
    /// could give access to that volume, or end it.
    fn check_own_namespaces(self, project: &ProjectName, target: &Name) -> Result<(), Reason> {
        let mut volumes =
            self.exports.targets().get(target).into_iter().flat_map(|it| it.namespaces.values());
        match volumes.all(|id| project.contains(self.catalog.volumes()[id].name.as_str())) {
            true => Ok(()),
            false => Err(project.forbid("change a target that exports a volume from outside the project")),
        }
    }

    /// Looks up an operation of `project`. The error is the same for a foreign operation and an unknown one.
    pub fn find_operation(&self, project: &ProjectName, number: u64) -> Result<&Operation, Reason> {
        self.operations.all().get(&number).filter(|it| project.contains_operation(it)).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("project {project} has no such operation"))
                .hint("run `ashlar operation list` to see the existing operations")
        })
    }

    /// Returns the names of the foreign objects that an unconfined token has linked to those of `project`, with the
    /// NQNs and IQNs of such hosts. Views and errors of the project's objects can mention no other foreign name.
    /// Takes time in proportion to the size of the project.
    pub fn linked_names(self, project: &ProjectName) -> BTreeSet<String> {
        let catalog = self.catalog;
        let exports = self.exports;
        let mut names = BTreeSet::new();
        let mut link = |name: &str| {
            if !project.contains(name) {
                names.insert(name.to_owned());
            }
        };
        for (name, group) in within(catalog.groups(), project) {
            group.dedup.iter().for_each(|role| link(role.domain().as_str()));
            let is_foreign = |other: &Name| {
                let role = catalog.groups()[other]
                    .dedup
                    .as_ref()
                    .filter(|_| catalog.groups()[other].is_block_store());
                !project.contains(role.map_or(other, |role| role.domain()).as_str())
                    && self.templates_of(other).next().is_none()
            };
            catalog.dependencies(name).into_keys().filter(is_foreign).for_each(|other| link(other.as_str()));
            for volume in catalog.volumes_of(name) {
                let members =
                    exports.shares().get(&volume.id).into_iter().flat_map(|share| share.members.keys());
                members.for_each(|host| link(host.as_str()));
                let former_source =
                    volume.flattened_from.as_deref().and_then(|source| source.split_once('@'));
                let former_source = former_source.and_then(|(group, _)| Name::parse(group).ok());
                former_source
                    .iter()
                    .filter(|other| self.templates_of(other).next().is_none())
                    .for_each(|other| link(other.as_str()));
                catalog.children_of(volume.id).map(Volume::group).for_each(|other| link(other.as_str()));
                exports.attachments(volume.id).iter().for_each(|(target, _)| link(target.as_str()));
            }
        }
        let (mut hosts, mut admits_any): (Vec<&Host>, bool) = (Vec::new(), false);
        for (_, target) in within(exports.targets(), project) {
            target.namespaces.values().for_each(|id| link(catalog.volumes()[id].group().as_str()));
            hosts.extend(exports.hosts_of(target));
            admits_any |= target.access.any_host;
        }
        if admits_any {
            hosts = exports.hosts().values().collect();
        }
        for host in hosts.into_iter().filter(|host| !project.contains(host.name.as_str())) {
            link(host.name.as_str());
            host.nqn.iter().for_each(|nqn| link(nqn.as_str()));
            host.iqn.iter().for_each(|iqn| link(iqn.as_str()));
        }
        for (host, _) in within(exports.hosts(), project) {
            exports.targets_allowing(host).for_each(|target| link(target.name.as_str()));
        }
        names
    }
}
