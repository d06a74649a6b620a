//! The API's views of backups, and the warnings of the status.

use ashlar_api::{BackupGroupView, RepositoryList, RepositoryView};
use ashlar_state::{BackupLocation, BackupRepository, Name, Operation, State};

use crate::now_ms;

/// How long the status mentions the problem of an ended job.
const WARNING_MS: u64 = 24 * 3_600_000;
const WARNINGS_MAX: usize = 10;
/// A schedule is overdue after two intervals and this time.
const GRACE_MS: u64 = 60_000;

/// Returns the view of the repository `name`.
pub fn repository_view(state: &State, name: &Name, repository: &BackupRepository) -> RepositoryView {
    let error_of = |operation: &Operation| {
        let job = operation.kind.backup().filter(|job| job.repository == *name)?;
        Some((job.task.source()?, operation.failure()?.to_owned()))
    };
    let errors: std::collections::BTreeMap<_, _> = state.running_operations().filter_map(error_of).collect();
    let mut groups = Vec::new();
    for id in repository.series.keys().chain(errors.keys().filter(|id| !repository.series.contains_key(id))) {
        let Some((group, _)) = state.group_by_id(*id) else { continue };
        let series = repository.series.get(id).cloned().unwrap_or_default();
        let age_ms =
            now_ms().saturating_sub(series.scheduled_since_ms.max(series.last_success_ms.unwrap_or(0)));
        groups.push(BackupGroupView {
            group: group.to_string(),
            schedule: series.schedule,
            last_success_ms: series.last_success_ms,
            last_uploaded_bytes: series.last_uploaded_bytes,
            overdue: series.schedule.is_some_and(|it| age_ms > 2000 * it.interval_seconds + GRACE_MS),
            error: errors.get(id).cloned().or(series.failure),
        });
    }
    groups.sort_by(|a, b| a.group.cmp(&b.group));
    let BackupLocation { url, endpoint, key, bytes_per_second, .. } = repository.location.clone();
    RepositoryView {
        name: name.to_string(),
        url,
        endpoint,
        encrypted: key.is_some(),
        allow_plaintext: key.is_none() && repository.location.allow_plaintext,
        bytes_per_second,
        groups,
    }
}

/// Returns the views of all repositories.
pub fn repository_list(state: &State) -> RepositoryList {
    let all = state.backups().repositories().iter();
    RepositoryList {
        repositories: all.map(|(name, repository)| repository_view(state, name, repository)).collect(),
    }
}

/// Returns the status warnings about failing and overdue backups, and about the problems of recent jobs.
pub fn warnings(state: &State) -> Vec<String> {
    let mut warnings = Vec::new();
    for RepositoryView { name, groups, .. } in repository_list(state).repositories {
        for BackupGroupView { group, error, overdue, .. } in groups {
            let problem =
                error.map(|error| format!("failing: {error}")).or(overdue.then(|| "overdue".to_owned()));
            warnings
                .extend(problem.map(|problem| format!("the backup of group {group} to {name} is {problem}")));
        }
    }
    let mut seen = std::collections::BTreeSet::new();
    for operation in state.operations().values().rev() {
        let Some(job) = operation.kind.backup() else { continue };
        // The errors of backups are reported above, and only their remarks are problems.
        let is_problem = job.task.source().is_some() == operation.failure().is_none();
        let description = operation.kind.describe();
        if seen.insert(description.clone())
            && let Some(message) = operation.report.message.as_ref().filter(|_| is_problem)
            && operation.ended_ms.is_none_or(|ended| now_ms().saturating_sub(ended) < WARNING_MS)
        {
            warnings.push(format!("operation {} ({description}): {message}", operation.id));
        }
    }
    if warnings.len() > WARNINGS_MAX {
        let more = warnings.split_off(WARNINGS_MAX).len();
        warnings.push(format!("{more} more warnings about backups; see `ashlar backup status`"));
    }
    warnings
}
