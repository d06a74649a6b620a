//! Rules for backup repositories and schedules.

mod job;

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::catalog::Catalog;
use crate::error::ensure;
use crate::imports::Imports;
use crate::model::event::Outcome;
use crate::operations::Operations;
use crate::secret::value::Secrets;
use crate::{
    ApiErrorKind, BackupLocation, BackupProblems, BackupRepository, BackupSchedule, BackupSeries, Event,
    GroupId, GroupSchedules, Map, Name, Reason, ScheduleId, Selector, SelectorSchedule,
};

const REPOSITORIES_MAX: usize = 64;

/// Maximum number of schedules with a selector, per repository.
const SELECTORS_MAX: usize = 64;

/// Maximum number of groups whose problems are recorded, per repository. Their catalogs have the others.
const PROBLEMS_MAX: usize = 8192;

const INTERVAL_SECONDS: RangeInclusive<u64> = 1..=366 * 86_400;

fn check_schedule(schedule: &BackupSchedule) -> Result<(), Reason> {
    let mut intervals = schedule.verify_interval_seconds.into_iter().chain([schedule.interval_seconds]);
    match intervals.all(|seconds| INTERVAL_SECONDS.contains(&seconds)) {
        true => Ok(()),
        false => Err(Reason::new(ApiErrorKind::Invalid, "the interval must be from 1 s to 366 days")),
    }
}

impl BackupRepository {
    /// Returns the schedules of the group `name`. Selectors pass over a group that cannot take a snapshot, such as a
    /// replica until its promotion.
    pub(crate) fn schedules_of(&self, catalog: &Catalog, imports: &Imports, name: &Name) -> GroupSchedules {
        let Some(group) = catalog.groups().get(name) else { return Vec::new() };
        let own = self.series.get(&group.id).and_then(|it| it.schedule).map(|it| (ScheduleId::OWN, it));
        let selected = self.selecting(&group.labels).filter(|_| {
            catalog.has_log_volume(name) && !group.is_block_store() && imports.get(name).is_none()
        });
        own.into_iter().chain(selected.map(|(id, it)| (*id, it.schedule))).collect()
    }
}

/// The backup repositories of a cluster, with their schedules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backups {
    repositories: Map<Name, BackupRepository>,
}

impl Backups {
    /// Returns true if there is nothing to store.
    pub(crate) fn is_unused(&self) -> bool {
        self.repositories.is_empty()
    }

    /// Returns all backup repositories by name.
    pub fn repositories(&self) -> &Map<Name, BackupRepository> {
        &self.repositories
    }

    /// Looks up a backup repository by name.
    pub fn find_repository(&self, name: &Name) -> Result<&BackupRepository, Reason> {
        self.repositories.get(name).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no backup repository {name}"))
                .hint("run `ashlar backup repository list` to see the existing repositories")
        })
    }

    /// Returns the secrets of the repository `name`, if it exists.
    pub(crate) fn repository_secrets(&mut self, name: &Name) -> Option<Secrets<'_>> {
        self.repositories.get_mut(name).map(|it| it.location.secrets_mut())
    }

    /// Refuses to back up an encrypted group to an unencrypted repository, unless an admin has allowed that.
    pub fn check_encryption(
        &self,
        catalog: &Catalog,
        repository: &Name,
        group: GroupId,
    ) -> Result<(), Reason> {
        let location = &self.find_repository(repository)?.location;
        match catalog.group_by_id(group) {
            Some((name, group))
                if group.is_encrypted()
                    && location.key.is_none()
                    && location.allow_plaintext != Some(true) =>
            {
                let cause = format!("group {name} is encrypted, but repository {repository} is not");
                Err(Reason::new(ApiErrorKind::Conflict, cause)
                    .hint("use a repository with a key, or add this one again with --allow-plaintext"))
            }
            _ => Ok(()),
        }
    }

    /// Adds a repository, or changes how it is accessed. Its name and its UUID stay paired.
    pub(crate) fn set_repository(&mut self, name: &Name, id: Uuid, location: &BackupLocation) -> Outcome {
        location.check()?;
        let all = &mut self.repositories;
        if let Some((other, _)) = all.iter().find(|(other, it)| (*other == name) != (it.id == id)) {
            let cause = match other == name {
                true => "another repository has that name".to_owned(),
                false => format!("the repository was already added as {other}"),
            };
            return Err(Reason::new(ApiErrorKind::Exists, cause));
        }
        if !all.contains_key(name) && all.len() >= REPOSITORIES_MAX {
            let cause = format!("the limit of {REPOSITORIES_MAX} repositories has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let mut location = location.clone();
        if let Some(old) = all.get(name) {
            location.allow_plaintext = location.allow_plaintext.or(old.location.allow_plaintext);
            location.append_only = location.append_only.or(old.location.append_only);
        }
        let (series, selectors, problems) =
            all.get(name).cloned().map(|old| (old.series, old.selectors, old.problems)).unwrap_or_default();
        all.insert(name.clone(), BackupRepository { id, location, series, selectors, problems });
        Ok(vec![Event::BackupsChanged])
    }

    /// Forgets a repository that no job uses.
    pub(crate) fn remove_repository(&mut self, operations: &Operations, name: &Name) -> Outcome {
        self.find_repository(name)?;
        if let Some((operation, _)) = operations.backups().find(|(_, job)| job.repository == *name) {
            return Err(Reason::new(ApiErrorKind::InUse, format!("operation {} uses it", operation.id))
                .hint(format!("wait for it, or run `ashlar operation cancel {}`", operation.id)));
        }
        self.repositories.remove(name);
        Ok(vec![Event::BackupsChanged])
    }

    /// Sets or removes the backup schedule of a group.
    pub(crate) fn set_schedule(
        &mut self,
        catalog: &Catalog,
        repository: &Name,
        group: &Name,
        schedule: Option<BackupSchedule>,
        time_ms: u64,
    ) -> Outcome {
        self.find_repository(repository)?;
        let group = catalog.find_group(group)?.id;
        if schedule.is_some() {
            self.check_encryption(catalog, repository, group)?;
        }
        schedule.as_ref().map_or(Ok(()), check_schedule)?;
        self.update_series(catalog, repository, group, |series| {
            match (series.schedule, schedule) {
                (None, Some(_)) => {
                    series.scheduled_since_ms = time_ms;
                    (series.last_scheduled_ms, series.last_covered_ms) = (None, None);
                }
                (Some(_), Some(_)) => {}
                // An operator may repeat a removal. If that made the schedule of a selector due again, the new
                // backups would displace all others.
                (Some(_), None) => (series.failure, series.scheduled_since_ms) = (None, 0),
                (None, None) => series.failure = None,
            }
            series.schedule = schedule;
        });
        Ok(vec![Event::BackupsChanged])
    }

    /// Sets or removes the backup schedule of the groups that match `selector`.
    pub(crate) fn set_selector_schedule(
        &mut self,
        repository: &Name,
        selector: &Selector,
        schedule: Option<BackupSchedule>,
        time_ms: u64,
    ) -> Outcome {
        let all = &self.find_repository(repository)?.selectors;
        let id = ScheduleId::of(selector);
        let since_ms = all.get(&id).map(|old| old.since_ms);
        schedule.as_ref().map_or(Ok(()), check_schedule)?;
        if since_ms.is_none() && schedule.is_none() {
            let cause = format!("repository {repository} has no schedule with that selector");
            return Err(
                Reason::new(ApiErrorKind::NotFound, cause).hint("`ashlar backup status` lists the schedules")
            );
        }
        if since_ms.is_none() && all.len() >= SELECTORS_MAX {
            let cause = format!("the limit of {SELECTORS_MAX} selectors in a repository has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let all = &mut self.repositories.get_mut(repository).expect("found above").selectors;
        match schedule {
            Some(schedule) => {
                let since_ms = since_ms.unwrap_or(time_ms);
                all.insert(id, SelectorSchedule { selector: selector.clone(), schedule, since_ms });
            }
            None => _ = all.remove(&id),
        }
        Ok(vec![Event::BackupsChanged])
    }

    /// Replaces the problems of the backups of `group`, and returns the former ones.
    pub(crate) fn set_problems(
        &mut self,
        repository: &Name,
        group: &Name,
        problems: BackupProblems,
    ) -> Result<BackupProblems, Reason> {
        self.find_repository(repository)?;
        let all = &mut self.repositories.get_mut(repository).expect("found above").problems;
        let old = all.remove(group).unwrap_or_default();
        if problems != BackupProblems::default() && all.len() < PROBLEMS_MAX {
            all.insert(group.clone(), problems);
        }
        Ok(old)
    }

    /// Drops the schedules and the records of a deleted group. Its backups stay in their repositories.
    pub(crate) fn forget_group(&mut self, group: GroupId) {
        let with_series = self.repositories.iter().filter(|(_, it)| it.series.contains_key(&group));
        for name in with_series.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.repositories.get_mut(&name).expect("listed above").series.remove(&group);
        }
    }

    /// Changes a series. Also drops those of deleted groups, once they are the majority.
    fn update_series(
        &mut self,
        catalog: &Catalog,
        repository: &Name,
        group: GroupId,
        change: impl FnOnce(&mut BackupSeries),
    ) {
        let Some(record) = self.repositories.get_mut(repository) else { return };
        record.series.update(group, change);
        if record.series.len() > 2 * catalog.groups().len() {
            let existing = record.series.iter().filter(|(id, _)| catalog.group_by_id(**id).is_some());
            record.series = existing.map(|(id, series)| (*id, series.clone())).collect();
        }
    }

    /// Checks the repositories and their schedules.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (name, repository) in &self.repositories {
            let own = repository.series.values().filter_map(|series| series.schedule);
            let mut schedules = own.chain(repository.selectors.values().map(|it| it.schedule));
            let is_valid =
                repository.location.check().is_ok() && schedules.all(|it| check_schedule(&it).is_ok());
            ensure(is_valid, || format!("backup repository {name} has an invalid location or schedule"))?;
        }
        Ok(())
    }
}
