//! Rules that tie schedules, imports, mirrors and backups to the catalog and to each other.

use uuid::Uuid;

use super::State;
use crate::backups::Backups;
use crate::event_log::sanitized;
use crate::exports::activation::Site;
use crate::model::event::Outcome;
use crate::{
    Action, ApiErrorKind, BackupAction, BackupJob, BackupProblems, BackupRepository, BackupTask, ErrorCode,
    Event, ExportChange, ImportAction, ImportPurpose, Map, MirrorAction, MirrorChange, MirrorRole, Name,
    Operation, OperationKind, OperationState, ProjectName, Reason, Schedule, ScheduleAction, Severity,
    Snapshot, SnapshotName, Temporaries, TemporariesStep, Volume, VolumeName,
};

/// Maximum number of snapshots that one action deletes. The owner's intents wait while it releases them.
const PRUNED_MAX: usize = 8;

impl State {
    /// Returns what needs `snapshot` of `group`, such as `the mirror with remote west`, if it is held.
    pub fn snapshot_holder(&self, group: &Name, snapshot: &Snapshot) -> Option<String> {
        // A hold is derived from the records of its feature, so it cannot outlive them.
        let id = self.catalog.groups().get(group).map(|group| group.id);
        let job = id.and_then(|id| Backups::holder_of(&self.operations, id, snapshot));
        let target = || {
            let (target, _) = self.attachment_of(group, snapshot)?;
            Some(format!("target {target}, to which it is attached"))
        };
        let operator = || snapshot.is_undeletable().then(|| "an operator".to_owned());
        job.or_else(|| self.mirrors.holder_of(group, snapshot)).or_else(target).or_else(operator)
    }

    /// Returns true if the cluster will delete `snapshot` by itself.
    pub fn is_expiring(&self, snapshot: &Snapshot) -> bool {
        let name = &snapshot.name;
        let is_automatic = snapshot.is_scheduled
            || name.as_str().starts_with(crate::RecoveryPoint::NAME_PREFIX)
            || self.backups.repositories().values().any(|it| it.job_of_snapshot(name).is_some())
            || self.temporaries().contains_key(name);
        is_automatic && !snapshot.is_undeletable()
    }

    /// Returns a target to which `snapshot` is attached, with the attachment.
    fn attachment_of<'a>(&'a self, group: &'a Name, snapshot: &Snapshot) -> Option<(&'a Name, &'a Volume)> {
        self.attached_snapshots(group).find(|(_, it)| it.origin.is_some_and(|it| it.snapshot == snapshot.id))
    }

    pub(super) fn check_not_held(&self, group: &Name, snapshot: &Snapshot) -> Result<(), Reason> {
        let Some(holder) = self.snapshot_holder(group, snapshot) else { return Ok(()) };
        let hint = match self.attachment_of(group, snapshot) {
            Some((target, it)) => format!("ashlar target detach {target} {}", self.catalog.exported_name(it)),
            None => "wait until it is no longer needed, or stop what holds it".to_owned(),
        };
        Err(Reason::new(ApiErrorKind::InUse, format!("it is held by {holder}")).hint(hint))
    }

    /// Returns true if the schedule of `group` waits for an import to end.
    pub fn is_schedule_paused(&self, group: &Name) -> bool {
        self.imports.get(group).is_some()
    }

    pub(super) fn apply_schedule(&mut self, name: &Name, action: &ScheduleAction, time_ms: u64) -> Outcome {
        let current = self.catalog.find_group(name)?.schedule.as_deref().cloned();
        let schedule = match (action, current) {
            (&ScheduleAction::Set { interval_seconds, retention }, current) => {
                if current
                    .as_ref()
                    .is_some_and(|it| (it.interval_seconds, it.retention) == (interval_seconds, retention))
                {
                    return Ok(Vec::new());
                }
                let (last_ms, failure) = current.map(|it| (it.last_ms, it.failure)).unwrap_or_default();
                let schedule =
                    Schedule { interval_seconds, retention, changed_ms: time_ms, last_ms, failure };
                schedule.check()?;
                self.catalog.check_supports_snapshots(name)?;
                Some(Box::new(schedule))
            }
            (_, None) => {
                return Err(Reason::new(
                    ApiErrorKind::NotFound,
                    format!("group {name} has no snapshot schedule"),
                )
                .hint("run `ashlar schedule list` to see the existing schedules"));
            }
            (ScheduleAction::Remove, Some(_)) => None,
            (ScheduleAction::Prune, Some(_)) => return Ok(self.prune_snapshots(name)),
            (ScheduleAction::Fail { cause }, Some(current)) => {
                if current.failure.is_some() || !current.is_due(time_ms) || self.is_schedule_paused(name) {
                    return Ok(Vec::new());
                }
                let message = format!("cannot take a scheduled snapshot of group {name}: {cause}");
                self.log(Severity::Warning, "schedule_failed", message, time_ms);
                Some(Box::new(Schedule { failure: Some(sanitized(cause)), ..current }))
            }
        };
        self.catalog.set_schedule(name, schedule);
        Ok(vec![Event::ScheduleChanged { group: name.clone() }])
    }

    fn prune_snapshots(&mut self, name: &Name) -> Vec<Event> {
        let group = &self.catalog.groups()[name];
        // An intent may be restoring or cloning an expired snapshot.
        if self.intents.has_any(name) || self.is_schedule_paused(name) || group.is_unconfirmed {
            return Vec::new();
        }
        let full_name = |it: &Snapshot| SnapshotName { group: name.clone(), snapshot: it.name.clone() };
        let expired: Vec<_> = group.expired_snapshots().map(full_name).collect();
        // The deletion of a held snapshot is refused.
        expired.iter().filter_map(|it| self.delete_snapshot(it).ok()).take(PRUNED_MAX).flatten().collect()
    }

    /// Advances the schedule if the new snapshot `name` belongs to it, and returns whether it does.
    pub(super) fn advance_schedule(&mut self, name: &SnapshotName, time_ms: u64) -> Result<bool, Reason> {
        let group = &name.group;
        let is_own = Schedule::is_reserved(&name.snapshot) && !self.is_schedule_paused(group);
        let Some(mut schedule) = self.catalog.groups()[group].schedule.clone().filter(|_| is_own) else {
            return Ok(false);
        };
        if !schedule.is_due(time_ms) {
            return Err(Reason::new(ApiErrorKind::Exists, "this period already has a scheduled snapshot"));
        }
        if schedule.failure.take().is_some() {
            let message = format!("scheduled snapshots of group {group} have resumed");
            self.log(Severity::Info, "schedule_recovered", message, time_ms);
        }
        schedule.last_ms = Some(time_ms);
        self.catalog.set_schedule(group, Some(schedule));
        Ok(true)
    }

    /// Returns true if an operator may not apply `action` to an importing group. Bases are exempt, because they
    /// belong to the clones in other groups, or to attached snapshots.
    fn conflicts_with_import(&self, action: &Action) -> bool {
        match action {
            Action::CloneVolume(new) => !new.is_base,
            // A former primary has snapshots of its own, and those of the mirror are held.
            Action::DeleteSnapshot { snapshot } => !self.mirrors.all().contains_key(&snapshot.group),
            Action::DeleteVolume { volume } => !self.catalog.volume(volume).is_some_and(Volume::is_base),
            Action::AttachVolume { .. }
            | Action::CreateVolume(_)
            | Action::DeleteGroup { .. }
            | Action::FlattenVolume { .. }
            | Action::RenameGroup { .. }
            | Action::RenameVolume { .. } => true,
            _ => action.is_allowed_in_import(),
        }
    }

    /// Checks a submitted action against the imports. [`Action::without_session`] is then the one to apply.
    pub(super) fn check_import_access(&self, action: &Action) -> Result<(), Reason> {
        if let Action::Import(ImportAction::Change { session, action }) = action {
            let group =
                self.catalog.group_of_action(&self.devices, action).filter(|_| action.is_allowed_in_import());
            return self.imports.check_session(&group.ok_or_else(not_allowed)?, *session);
        }
        if let Action::Share { volume, step: crate::ShareStep::Allow(_), .. } = action {
            return self.imports.check_not_importing(&volume.group());
        }
        if self.imports.all().is_empty() || !self.conflicts_with_import(action) {
            return Ok(());
        }
        self.catalog
            .group_of_action(&self.devices, action)
            .map_or(Ok(()), |group| self.imports.check_not_importing(&group))
    }

    /// Checks that no intent would be performed under another session than the one that admitted it.
    fn check_settled(&self, group: &Name) -> Result<(), Reason> {
        let mut pending = self.intents.of_group(group).map(|intent| &intent.action);
        let Some(action) = pending.find(|action| self.conflicts_with_import(action)) else { return Ok(()) };
        let cause = format!("the request to {} is still in progress", action.describe());
        Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry in a few seconds"))
    }

    pub(super) fn apply_import(&mut self, action: &ImportAction) -> Outcome {
        match action {
            ImportAction::Begin { group, purpose } => self.begin_import(group, *purpose),
            ImportAction::Renew { group, session } => {
                self.imports.check_session(group, *session)?;
                self.renew_import(group)
            }
            ImportAction::Resume { group } => self.resume_import(group),
            ImportAction::End { group, session } => {
                self.imports.check_holder(group, *session)?;
                self.end_import(group)
            }
            ImportAction::Change { .. } => Err(not_allowed()),
        }
    }

    /// Implements [`ImportAction::Begin`].
    fn begin_import(&mut self, group: &Name, purpose: ImportPurpose) -> Outcome {
        self.imports.check_new(group)?;
        self.check_importable(group)?;
        self.start_session(group, purpose)
    }

    fn check_importable(&self, group: &Name) -> Result<(), Reason> {
        for volume in self.catalog.visible_volumes_of(group) {
            let name = &volume.name;
            if !volume.backing.is_log() || !self.catalog.is_listed(volume) {
                let cause = format!("volume {name} does not support snapshots");
                return Err(Reason::new(ApiErrorKind::Conflict, cause).hint("choose another group"));
            }
            self.exports.check_not_shared(volume)?;
            if let Some((target, _)) = self.exports.attachments(volume.id).first() {
                let cause = format!("volume {name} is attached to target {target}");
                return Err(Reason::new(ErrorCode::VolumeAttached, cause).hint(format!(
                    "unmount it on every host, then run `ashlar target detach {target} {name}`"
                )));
            }
        }
        Ok(())
    }

    /// Starts a new session of an import that is not suspended.
    fn renew_import(&mut self, group: &Name) -> Outcome {
        let purpose = self.imports.active(group)?.purpose;
        self.start_session(group, purpose)
    }

    /// Implements [`ImportAction::Resume`]. Changes nothing unless the import is suspended.
    fn resume_import(&mut self, group: &Name) -> Outcome {
        let import = *self.imports.find(group)?;
        if import.is_suspended { self.start_session(group, import.purpose) } else { Ok(Vec::new()) }
    }

    fn start_session(&mut self, group: &Name, purpose: ImportPurpose) -> Outcome {
        self.check_settled(group)?;
        Ok(vec![self.imports.open_session(group, purpose)])
    }

    /// Ends an import, even a suspended one, regardless of its session.
    fn end_import(&mut self, group: &Name) -> Outcome {
        self.imports.find(group)?;
        self.check_settled(group)?;
        Ok(vec![self.imports.close(group)])
    }

    /// Suspends all imports and mirrors after a rollback of the control state.
    pub(crate) fn suspend_imports(&mut self) -> Vec<Event> {
        self.mirrors.suspend_all();
        self.forget_temporaries();
        let mut events = self.imports.suspend_all();
        for group in self.mirrors.all().clone().keys() {
            // No transfer begins or ends, so the time is not used.
            events.extend(self.follow_transfer(group, 0));
        }
        events
    }

    pub(super) fn apply_mirror(&mut self, action: &MirrorAction, time_ms: u64) -> Outcome {
        match action {
            MirrorAction::Remote { name, change } => {
                self.mirrors.change_remote(&self.membership, name, change, time_ms)
            }
            MirrorAction::Group { group, change } => {
                let role = |state: &Self| state.mirrors.all().get(group).map(|mirror| mirror.role);
                let is_due = role(self) == Some(MirrorRole::Promoting)
                    && self.mirrors.exports_of(group).is_some_and(|it| it.is_activation_due);
                let mut events = self.change_mirror(group, change)?;
                events.extend(self.mirrors.align_exports(&mut self.catalog, group));
                if is_due && role(self) == Some(MirrorRole::Primary) {
                    events.extend(self.activate_exports(group, time_ms));
                }
                Ok([events, self.follow_transfer(group, time_ms)].concat())
            }
            MirrorAction::Exports { group, change } => self.change_exports(group, change, time_ms),
        }
    }

    fn change_exports(&mut self, group: &Name, change: &ExportChange, time_ms: u64) -> Outcome {
        match (change, self.mirrors.find(group)?.role) {
            (ExportChange::ShareSecrets(shares), _) => {
                self.mirrors.update_exports(group, |it| it.shares_secrets = *shares);
            }
            (ExportChange::Receive { epoch, description }, _) => {
                let mut events = self.mirrors.receive(group, *epoch, description)?;
                events.extend(self.mirrors.align_exports(&mut self.catalog, group));
                return Ok(events);
            }
            (ExportChange::RememberAttachments, _) => {
                // This is the first step of a demotion, which must not detach the other volumes in vain.
                self.catalog
                    .visible_volumes_of(group)
                    .try_for_each(|it| self.exports.check_not_shared(it))?;
                return self.mirrors.remember_attachments(&self.catalog, &self.exports, group);
            }
            (ExportChange::Activate, MirrorRole::Promoting) => {
                self.mirrors.update_exports(group, |it| it.is_activation_due = true);
            }
            (ExportChange::Activate, MirrorRole::Primary) => {
                // An attachment must not overtake a restore or a deletion.
                self.check_settled(group)?;
                return Ok([vec![Event::MirrorChanged], self.activate_exports(group, time_ms)].concat());
            }
            (ExportChange::Activate, role) => {
                let cause = format!("this side has the role {}", role.as_str());
                return Err(Reason::new(ApiErrorKind::Conflict, cause));
            }
        }
        Ok(vec![Event::MirrorChanged])
    }

    /// Turns the inactive targets and hosts of the primary `group` into real ones.
    fn activate_exports(&mut self, group: &Name, time_ms: u64) -> Vec<Event> {
        let Some(mut record) = self.mirrors.exports_of(group).filter(|it| it.is_pending()).cloned() else {
            return Vec::new();
        };
        let mirrors = self.mirrors.all();
        let mirror = &mirrors[group];
        // The project of the group itself needs no further consent.
        let check_name = |name: &Name| match ProjectName::of(group.as_str()) {
            Some(project) if project.contains(name.as_str()) => Ok(()),
            _ => self.projects.check_consent(&self.mirrors, &mirror.remote, name),
        };
        let site = Site {
            catalog: &self.catalog,
            prefix: self.target_prefix(),
            cluster: self.membership.cluster().map_or(Uuid::nil(), |cluster| cluster.id),
            group,
            mirror,
            source: (&mirror.remote, self.mirrors.pairing_of(&mirror.remote)),
            is_of_pair: &|other: &Name| mirrors.get(other).is_some_and(|it| it.remote == mirror.remote),
            check_name: &check_name,
            objects_max: &|project: &ProjectName| self.projects.objects_max(project),
            time_ms,
        };
        let events = self.exports.activate(&site, &mut record);
        if let Some(first) = record.conflicts.first() {
            let message = format!("group {group} is a primary, but not fully exported: {first}");
            self.log(Severity::Warning, "mirror_export_conflict", message, time_ms);
        }
        self.mirrors.update_exports(group, |it| *it = record);
        events
    }

    /// Changes a mirror together with the import of its group. The import goes first, because only it can still
    /// refuse the change.
    fn change_mirror(&mut self, group: &Name, change: &MirrorChange) -> Outcome {
        let Some(next) = self.mirrors.changed(&self.intents, &self.catalog, &self.imports, group, change)?
        else {
            let events = self.align_import(group, MirrorRole::Primary)?;
            self.mirrors.remove(group);
            return Ok([events, vec![Event::MirrorChanged]].concat());
        };
        let mut events = vec![Event::MirrorChanged];
        if self.mirrors.starts_epoch(&next) {
            events.extend(self.align_import(group, next.role)?);
        }
        self.mirrors.store(&self.catalog, group, next);
        Ok(events)
    }

    /// Begins, renews or ends the import of `group` for a new epoch in `role`.
    fn align_import(&mut self, group: &Name, role: MirrorRole) -> Outcome {
        match (role, self.imports.get(group).map(|import| import.is_suspended)) {
            (MirrorRole::Primary, None) | (MirrorRole::Suspended, _) => Ok(Vec::new()),
            (MirrorRole::Primary, Some(_)) => self.end_import(group),
            (_, None) => self.begin_import(group, ImportPurpose::Replica),
            (MirrorRole::Demoting, Some(true)) => self.resume_import(group),
            (_, Some(_)) => self.renew_import(group),
        }
    }

    pub(super) fn apply_backup(&mut self, action: &BackupAction, time_ms: u64) -> Outcome {
        match action {
            BackupAction::SetRepository { repository, id, location } => {
                self.backups.set_repository(repository, *id, location)
            }
            BackupAction::RemoveRepository { repository } => self.remove_repository(repository),
            BackupAction::SetSchedule { repository, group, schedule } => {
                self.backups.set_schedule(&self.catalog, repository, group, *schedule, time_ms)
            }
            BackupAction::SetSelectorSchedule { repository, selector, schedule } => {
                self.backups.set_selector_schedule(repository, selector, *schedule, time_ms)
            }
            BackupAction::ReportProblems { repository, group, problems } => {
                self.report_backup_problems(repository, group, *problems, time_ms)
            }
            BackupAction::ReportVanished { repository, group, of } => {
                if self.backups.find_repository(repository)?.has_stored(*of, group) {
                    self.backups.record_vanished(&self.catalog, repository, *of);
                    let message =
                        format!("all backups of group {group} have vanished from repository {repository}");
                    self.log(Severity::Warning, "backups_vanished", message, time_ms);
                }
                Ok(vec![Event::BackupsChanged])
            }
            BackupAction::Start { id, repository, task } => {
                self.start_backup_job(*id, repository, task, time_ms)
            }
        }
    }

    /// Returns the snapshots that jobs have taken for `repository`, as the bases of incremental backups.
    pub fn snapshots_of_repository(&self, repository: &BackupRepository) -> Vec<SnapshotName> {
        let mut snapshots = Vec::new();
        for (name, group) in self.catalog.groups() {
            let own = group.snapshots.values().filter(|it| repository.job_of_snapshot(&it.name).is_some());
            snapshots.extend(own.map(|it| SnapshotName { group: name.clone(), snapshot: it.name.clone() }));
        }
        snapshots
    }

    /// Forgets a repository, and deletes those of its snapshots that an operator could delete at once.
    fn remove_repository(&mut self, name: &Name) -> Outcome {
        let snapshots = self.snapshots_of_repository(self.backups.find_repository(name)?);
        let mut events = self.backups.remove_repository(&self.operations, name)?;
        for snapshot in snapshots {
            let deletion = Action::DeleteSnapshot { snapshot: snapshot.clone() };
            // An intent may be restoring or cloning the snapshot.
            if !self.intents.has_any(&snapshot.group)
                && !self.catalog.groups()[&snapshot.group].is_unconfirmed
                && self.check_import_access(&deletion).is_ok()
            {
                events.extend(self.delete_snapshot(&snapshot).unwrap_or_default());
            }
        }
        Ok(events)
    }

    fn report_backup_problems(
        &mut self,
        repository: &Name,
        group: &Name,
        new: BackupProblems,
        time_ms: u64,
    ) -> Outcome {
        let old = self.backups.set_problems(repository, group, new)?;
        let place = format!("of group {group} in repository {repository}");
        if new.damaged_backups > old.damaged_backups {
            let message = format!("damaged objects affect {} of the backups {place}", new.damaged_backups);
            self.log(Severity::Error, "backup_damaged", message, time_ms);
        } else if new.damaged_backups == 0 && old.damaged_backups > 0 {
            let message = format!("no backup {place} is known to be damaged any more");
            self.log(Severity::Info, "backup_damage_cleared", message, time_ms);
        }
        if new.is_rebuilt && !old.is_rebuilt {
            let message = format!("the catalog {place} was lost, and has been rebuilt");
            self.log(Severity::Warning, "backup_catalog_rebuilt", message, time_ms);
        }
        Ok(vec![Event::BackupsChanged])
    }

    /// Starts a job. A restore also begins an import, which closes its group to hosts and operators.
    fn start_backup_job(&mut self, id: Uuid, repository: &Name, task: &BackupTask, time_ms: u64) -> Outcome {
        let (snapshot, schedules) = self.backups.admit_job(
            &self.catalog,
            &self.imports,
            &self.operations,
            repository,
            task,
            time_ms,
        )?;
        let mut job = BackupJob {
            id,
            repository: repository.clone(),
            task: task.clone(),
            snapshot,
            session: 0,
            schedules,
        };
        let mut events = vec![Event::BackupsChanged];
        if let BackupTask::Restore { to, .. } = task {
            if self.catalog.groups().contains_key(to) || self.intents.has_any(to) {
                return Err(Reason::new(ApiErrorKind::Exists, format!("group {to} already exists"))
                    .hint("a restore never overwrites a group; name a new one with --to"));
            }
            events.extend(self.begin_import(to, ImportPurpose::Restore)?);
            job.session = self.imports.get(to).map_or(0, |import| import.session);
        }
        self.backups.record_start(&self.catalog, &job, time_ms);
        let operation = self.start_operation(OperationKind::Backup(Box::new(job)), time_ms);
        events.push(Event::OperationChanged { operation });
        Ok(events)
    }

    /// Applies the outcome of a job to its schedule, and ends the import of a restore.
    pub(super) fn end_backup_job(&mut self, operation: &Operation, job: &BackupJob) -> Outcome {
        let outcome = operation.report.state;
        if !outcome.is_outcome() {
            return Err(Reason::new(ApiErrorKind::Conflict, "the job has no outcome yet"));
        }
        let mut events = vec![Event::BackupsChanged];
        if let BackupTask::Restore { to, .. } = &job.task
            && let Some(import) = self.imports.get(to).filter(|import| import.session == job.session)
        {
            if !matches!(outcome, OperationState::Done | OperationState::Partial)
                && !import.is_suspended
                && self.catalog.volumes_of(to).next().is_some()
            {
                return Err(Reason::new(
                    ApiErrorKind::Conflict,
                    "the group still has partly restored volumes",
                ));
            }
            events.extend(self.end_import(to)?);
        }
        self.backups.record_end(&self.catalog, operation, job);
        Ok(events)
    }
}

fn not_allowed() -> Reason {
    Reason::new(ApiErrorKind::Invalid, "an import cannot make this change")
}

const TEMPORARY_SETS_MAX: usize = 4096;

const LIFETIME_SECONDS: std::ops::RangeInclusive<u32> = 1..=86_400;

/// The [sets of temporary objects](Temporaries).
impl State {
    /// Returns the sets of temporary objects by tag.
    pub fn temporaries(&self) -> &Map<Name, Temporaries> {
        &self.temporaries
    }

    pub(super) fn apply_temporaries(
        &mut self,
        group: &Name,
        tag: &Name,
        step: TemporariesStep,
        time_ms: u64,
    ) -> Outcome {
        let volume = check_tag(group, tag)?;
        let current = self.temporaries.get(tag).cloned();
        if current.as_ref().is_some_and(|it| it.group != *group) {
            return Err(tag_in_use());
        }
        match (step, current) {
            (TemporariesStep::Begin { lifetime_seconds }, None) => {
                self.check_new_temporaries(tag, &volume, lifetime_seconds)?;
                self.temporaries
                    .insert(tag.clone(), Temporaries { group: group.clone(), lifetime_seconds, renewals: 0 });
                Ok(vec![Event::TemporariesChanged])
            }
            (TemporariesStep::Begin { .. }, Some(_)) => Err(tag_in_use()),
            (TemporariesStep::Renew, Some(set)) => {
                self.temporaries
                    .insert(tag.clone(), Temporaries { renewals: set.renewals.wrapping_add(1), ..set });
                Ok(vec![Event::TemporariesChanged])
            }
            (TemporariesStep::Renew, None) => Err(Reason::new(ApiErrorKind::NotFound, "they have expired")),
            (TemporariesStep::End { keep_volume }, set) => {
                // Only a registered set proves that the volume was created as a temporary one.
                let is_protected =
                    set.is_none() && self.catalog.volume(&volume).is_some_and(|it| self.is_protected(it));
                Ok(self.delete_temporaries(tag, &volume, keep_volume || is_protected))
            }
            (TemporariesStep::Expire { renewals }, Some(set)) if set.renewals == renewals => {
                let message = format!(
                    "the temporary objects of {tag} were deleted, because its client was silent for {} s",
                    set.lifetime_seconds
                );
                self.log(Severity::Warning, "temporaries_expired", message, time_ms);
                Ok(self.delete_temporaries(tag, &volume, false))
            }
            (TemporariesStep::Expire { .. }, _) => Ok(Vec::new()),
        }
    }

    /// Checks that a new set fits, and would adopt no existing object.
    fn check_new_temporaries(
        &self,
        tag: &Name,
        volume: &VolumeName,
        lifetime_seconds: u32,
    ) -> Result<(), Reason> {
        if !LIFETIME_SECONDS.contains(&lifetime_seconds) {
            return Err(Reason::new(ApiErrorKind::Invalid, "their lifetime must be from 1 s to 1 day"));
        }
        if self.temporaries.len() >= TEMPORARY_SETS_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("{TEMPORARY_SETS_MAX} imports and exports are in progress"),
            ));
        }
        let is_used = self.exports.targets().contains_key(tag)
            || self.exports.hosts().contains_key(tag)
            || self.catalog.volume(volume).is_some()
            || self.catalog.groups().get(&volume.group()).is_some_and(|it| it.snapshot(tag).is_some());
        if is_used { Err(tag_in_use()) } else { Ok(()) }
    }

    /// Checks that no set would adopt, and later delete, a volume that is renamed to `name` in `group`.
    pub(super) fn check_not_temporary(&self, group: &Name, name: &str) -> Result<(), Reason> {
        let set = Temporaries::tag_of_volume(name).and_then(|tag| self.temporaries.get(&tag));
        if set.is_some_and(|set| set.group == *group) {
            let cause = format!("the name {group}/{name} is reserved for a temporary volume");
            return Err(Reason::new(ApiErrorKind::Exists, cause).hint("choose another name"));
        }
        Ok(())
    }

    /// Deletes a set with its objects. One that an operator has put to another use refuses that, and stays.
    fn delete_temporaries(&mut self, tag: &Name, volume: &VolumeName, keep_volume: bool) -> Vec<Event> {
        let group = volume.group();
        let mut events = Vec::new();
        if self.temporaries.remove(tag).is_some() {
            // The devices then reveal an earlier copy of the state, in which the set would expire.
            self.history.revise();
            events.push(Event::TemporariesChanged);
        }
        events.extend(self.exports.delete_target(&self.catalog, self.applied, tag, true).unwrap_or_default());
        events.extend(self.exports.delete_host(tag).unwrap_or_default());
        if self.imports.get(&group).is_none() {
            let snapshot = SnapshotName { group, snapshot: tag.clone() };
            events.extend(self.delete_snapshot(&snapshot).unwrap_or_default());
            if !keep_volume {
                events.extend(self.delete_volume(volume).unwrap_or_default());
            }
        }
        events
    }

    /// Drops all sets after a rollback of the control state, and leaves their objects. In the lost history, a
    /// temporary volume may have become an ordinary one.
    fn forget_temporaries(&mut self) {
        self.temporaries = Map::default();
    }
}

/// Checks that `tag` names only objects of the project of `group`, and returns the name of its volume.
fn check_tag(group: &Name, tag: &Name) -> Result<VolumeName, Reason> {
    let prefix = Temporaries::tag_prefix(group);
    if tag.as_str().strip_prefix(prefix).is_none_or(|rest| rest.contains('.')) {
        let cause = format!("the tag must begin with \"{prefix}\", and have no further dot");
        return Err(Reason::new(ApiErrorKind::Invalid, cause));
    }
    Temporaries::volume_name(group, tag)
        .map_err(|error| Reason::new(ApiErrorKind::Invalid, error.to_string()))
}

fn tag_in_use() -> Reason {
    Reason::new(ApiErrorKind::Exists, "that name is in use").hint("choose a random one")
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;
    use crate::testing::*;
    use crate::*;

    const HOUR_MS: u64 = 3_600_000;

    fn step(step: ScheduleAction) -> Action {
        Action::Schedule { group: name("v1"), step }
    }

    fn hourly(hourly: u32) -> Action {
        step(ScheduleAction::Set {
            interval_seconds: 3600,
            retention: Retention { hourly, ..Retention::default() },
        })
    }

    /// Takes a snapshot with a reserved name, and returns true if it was accepted.
    fn take(state: &mut State, time_ms: u64) -> bool {
        let snapshot = SnapshotName { group: name("v1"), snapshot: Schedule::snapshot_name(time_ms) };
        let action = state.provisional(Action::CreateSnapshot { snapshot, id: None });
        state.apply(&Command { time_ms, action }).is_ok()
    }

    /// Prunes through a node that is not the owner, and returns the hours of the remaining snapshots.
    fn prune(state: &mut State) -> Vec<u64> {
        submit(state, N3, step(ScheduleAction::Prune)).unwrap();
        state.catalog().groups()[&name("v1")].snapshots.values().map(|it| it.created_ms / HOUR_MS).collect()
    }

    fn scheduled(retained: u32, hours: RangeInclusive<u64>) -> State {
        let mut state = cluster_with_volumes();
        run(&mut state, [hourly(retained)]);
        hours.for_each(|hour| assert!(take(&mut state, hour * HOUR_MS)));
        state
    }

    #[test]
    fn only_the_snapshots_of_the_current_schedule_expire() {
        let mut state = scheduled(1, 1..=1);
        run(&mut state, [step(ScheduleAction::Remove)]);
        assert!(take(&mut state, 2 * HOUR_MS));
        run(&mut state, [hourly(1)]);
        assert!(take(&mut state, 3 * HOUR_MS) && take(&mut state, 4 * HOUR_MS));
        assert_eq!(prune(&mut state), [1, 2, 4]);
        assert_eq!(state.tombstones().of(N1).count(), 1);
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }

    #[test]
    fn a_protected_snapshot_does_not_expire() {
        let mut state = scheduled(1, 1..=3);
        let protect = |protected| Action::ProtectSnapshot {
            snapshot: snapshot_name("v1@auto-19700101T010000Z"),
            protected,
        };
        run(&mut state, [protect(true), Action::ProtectGroup { group: name("v1"), protected: true }]);
        assert_eq!(prune(&mut state), [1, 3]);
        run(&mut state, [protect(false)]);
        assert_eq!(prune(&mut state), [3]);
    }

    #[test]
    fn period_gets_one_snapshot_although_clocks_differ() {
        let mut state = scheduled(5, 1..=1);
        assert!(!take(&mut state, 2 * HOUR_MS - 1) && !take(&mut state, HOUR_MS - 30_000));
        let (_, _, schedule) = state.catalog().schedules().next().unwrap();
        assert_eq!(schedule.next_ms(), 2 * HOUR_MS);
        assert!(!schedule.is_overdue(2 * HOUR_MS + 900_000) && schedule.is_overdue(2 * HOUR_MS + 900_001));
    }

    #[test]
    fn clock_jump_neither_wipes_the_history_nor_stops_the_schedule() {
        let mut state = scheduled(4, 1..=4);
        assert!(take(&mut state, 900_000 * HOUR_MS));
        assert_eq!(prune(&mut state), [2, 3, 4, 900_000]);
        assert!(take(&mut state, 5 * HOUR_MS));
        assert_eq!(prune(&mut state), [3, 4, 900_000, 5]);
    }

    #[test]
    fn pruning_waits_for_intents_and_imports() {
        let mut state = scheduled(1, 1..=2);
        let snapshot = snapshot_name("v1@auto-19700101T010000Z");
        submit(&mut state, N1, Action::RestoreSnapshot { snapshot, volume: None, force: false }).unwrap();
        assert_eq!(prune(&mut state), [1, 2]);
        finish_all(&mut state);
        assert_eq!(prune(&mut state.clone()), [2]);
        run(
            &mut state,
            [Action::Import(ImportAction::Begin { group: name("v1"), purpose: ImportPurpose::Replica })],
        );
        assert_eq!(prune(&mut state), [1, 2]);
    }

    #[test]
    fn unbounded_schedules_are_refused() {
        let retention = Retention { last: 1, ..Retention::default() };
        for action in [hourly(0), hourly(1001), step(ScheduleAction::Set { interval_seconds: 0, retention })]
        {
            assert_eq!(expect_error(&mut cluster_with_volumes(), action).kind, ApiErrorKind::Invalid);
        }
    }
}
