//! The API's views of backups.

use std::collections::BTreeMap;

use ashlar_api::{BackupGroupView, RepositoryList, RepositoryView, SelectorScheduleView};
use ashlar_state::{BackupLocation, BackupRepository, Group, Name, Operation, State};

use crate::now_ms;

/// A schedule is overdue after two intervals and this time.
const GRACE_MS: u64 = 60_000;

/// Returns the view of the repository `name`.
pub fn repository_view(state: &State, name: &Name, repository: &BackupRepository) -> RepositoryView {
    let error_of = |operation: &Operation| {
        let job = operation.kind.backup().filter(|job| job.repository == *name)?;
        Some((job.task.source()?, operation.failure()?.to_owned()))
    };
    let errors: BTreeMap<_, _> = state.operations().running().filter_map(error_of).collect();
    let known =
        repository.series.keys().chain(errors.keys()).filter_map(|id| state.catalog().group_by_id(*id));
    let mut members: BTreeMap<&Name, &Group> = known.collect();
    if !repository.selectors.is_empty() {
        members.extend(
            state
                .catalog()
                .groups()
                .iter()
                .filter(|(name, _)| !state.backup_schedules(repository, name).is_empty()),
        );
    }
    let mut groups = BTreeMap::new();
    for (name, group) in members {
        groups.insert(name, group_view(state, repository, name, group, errors.get(&group.id).cloned()));
    }
    for (name, problems) in &repository.problems {
        let new = || BackupGroupView { group: name.to_string(), ..BackupGroupView::default() };
        let view = groups.entry(name).or_insert_with(new);
        (view.damaged_backups, view.catalog_rebuilt) = (problems.damaged_backups, problems.is_rebuilt);
    }
    let selectors = repository.selectors.values();
    let mut selectors: Vec<_> = selectors
        .map(|it| SelectorScheduleView { selector: it.selector.to_string(), schedule: it.schedule })
        .collect();
    selectors.sort_by(|a, b| a.selector.cmp(&b.selector));
    let BackupLocation { url, endpoint, key, bytes_per_second, .. } = repository.location.clone();
    RepositoryView {
        name: name.to_string(),
        url,
        endpoint,
        encrypted: key.is_some(),
        allow_plaintext: key.is_none() && repository.location.allow_plaintext == Some(true),
        bytes_per_second,
        groups: groups.into_values().collect(),
        selectors,
        append_only: repository.location.is_append_only(),
        created: false,
        unchecked_nodes: Vec::new(),
        remaining_snapshots: Vec::new(),
    }
}

fn group_view(
    state: &State,
    repository: &BackupRepository,
    name: &Name,
    group: &Group,
    running_error: Option<String>,
) -> BackupGroupView {
    let series = repository.series.get(&group.id).cloned().unwrap_or_default();
    let schedules = state.backup_schedules(repository, name);
    let selectors = || schedules.iter().filter_map(|(id, _)| repository.selectors.get(id));
    let fastest = schedules.iter().min_by_key(|(_, it)| it.interval_seconds);
    let since_ms = [
        Some(series.scheduled_since_ms),
        series.last_success_ms,
        fastest.and_then(|(id, _)| repository.selectors.get(id)).map(|it| it.since_ms),
        state.catalog().volumes_of(name).map(|volume| volume.created_ms).min(),
    ];
    let age_ms = now_ms().saturating_sub(since_ms.into_iter().flatten().max().unwrap_or(0));
    // A failure is of no interest once its schedule no longer applies.
    let is_obsolete = series.failed_on_schedule && schedules.is_empty();
    BackupGroupView {
        group: name.to_string(),
        schedule: fastest.map(|(_, it)| *it),
        own_schedule: series.schedule,
        selectors: selectors().map(|it| it.selector.to_string()).collect(),
        last_success_ms: series.last_success_ms,
        last_uploaded_bytes: series.last_uploaded_bytes,
        overdue: fastest.is_some_and(|(_, it)| age_ms > 2000 * it.interval_seconds + GRACE_MS),
        error: running_error.or(series.failure.filter(|_| !is_obsolete)),
        ..BackupGroupView::default()
    }
}

/// Returns the views of all repositories.
pub fn repository_list(state: &State) -> RepositoryList {
    let all = state.backups().repositories().iter();
    RepositoryList {
        repositories: all.map(|(name, repository)| repository_view(state, name, repository)).collect(),
    }
}
