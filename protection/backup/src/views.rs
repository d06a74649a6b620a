//! The API's views of backups, and the warnings of the status.

use ashlar_api::{BackupGroupView, BackupJobState, BackupJobView, RepositoryList, RepositoryView};
use ashlar_state::{BackupJob, BackupLocation, BackupOutcome, BackupRepository, BackupTask, Name, State};

use crate::now_ms;

/// How long the status mentions the problem of an ended job.
const WARNING_MS: u64 = 24 * 3_600_000;
const WARNINGS_MAX: usize = 10;
/// A schedule is overdue after two intervals and this time.
const GRACE_MS: u64 = 60_000;

fn error_of(job: &BackupJob) -> Option<String> {
    job.report.message.clone().filter(|_| job.report.outcome != Some(BackupOutcome::Done))
}

/// Returns the view of job `number`.
pub fn job_view(state: &State, number: u64, job: &BackupJob) -> BackupJobView {
    let (progress, error) = (job.report.progress, error_of(job));
    BackupJobView {
        number,
        description: job.task.describe(),
        repository: job.repository.to_string(),
        backup: match &job.task {
            BackupTask::Create { backup, .. }
            | BackupTask::Restore { backup, .. }
            | BackupTask::Verify { backup, .. }
            | BackupTask::Delete { backup, .. } => Some(backup.to_string()),
            BackupTask::Prune { .. } => None,
        },
        state: match job.ended_ms.and(job.report.outcome) {
            None => BackupJobState::Running,
            Some(BackupOutcome::Done) => BackupJobState::Done,
            Some(BackupOutcome::Failed) => BackupJobState::Failed,
            Some(BackupOutcome::Cancelled) => BackupJobState::Cancelled,
        },
        node: state.node_name(if job.ended_ms.is_some() { job.node } else { state.backup_runner(job) }),
        done_bytes: progress.done_bytes,
        total_bytes: progress.total_bytes,
        transferred_bytes: progress.transferred_bytes,
        remark: job.report.message.clone().filter(|_| error.is_none()),
        error,
        started_ms: job.started_ms,
        ended_ms: job.ended_ms,
    }
}

/// Returns the view of the repository `name`.
pub fn repository_view(state: &State, name: &Name, repository: &BackupRepository) -> RepositoryView {
    let jobs = state.backups().running_jobs().filter(|(_, job)| job.repository == *name);
    let errors: std::collections::BTreeMap<_, _> =
        jobs.filter_map(|(_, job)| job.task.source().zip(error_of(job))).collect();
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
    for (number, job) in state.backups().jobs().iter().rev() {
        // The errors of backups are reported above, and only their remarks are problems.
        let is_problem = job.task.source().is_some() == error_of(job).is_none();
        if seen.insert((&job.repository, job.task.describe()))
            && let Some(message) = job.report.message.as_ref().filter(|_| is_problem)
            && job.ended_ms.is_none_or(|ended| now_ms().saturating_sub(ended) < WARNING_MS)
        {
            warnings.push(format!("backup job {number} ({}): {message}", job.task.describe()));
        }
    }
    if warnings.len() > WARNINGS_MAX {
        let more = warnings.split_off(WARNINGS_MAX).len();
        warnings.push(format!("{more} more warnings about backups; see `ashlar backup status`"));
    }
    warnings
}
