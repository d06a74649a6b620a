//! The requests and responses of `/v1/backup`, and the warnings of the status. Times are in milliseconds since
//! 1970 UTC.

use ashlar_state::{
    BackupJob, BackupLocation, BackupOutcome, BackupRepository, BackupSchedule, BackupTask, Name, Retention,
    State,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::now_ms;

/// How long the status mentions the problem of an ended job.
const WARNING_MS: u64 = 24 * 3_600_000;
const WARNINGS_MAX: usize = 10;
/// A schedule is overdue after two intervals and this time.
const GRACE_MS: u64 = 60_000;

/// A repository to add. It is created if it does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddRepositoryRequest {
    /// Its name in this cluster.
    pub name: String,
    /// How to access it.
    pub location: BackupLocation,
}

/// A backup job to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupJobRequest {
    /// Back up a group.
    Create {
        /// `group`, or `group@snapshot` for an existing snapshot.
        source: String,
        /// Whether to upload all data instead of the changes.
        #[serde(default)]
        full: bool,
    },
    /// Restore a backup into a new group.
    Restore {
        /// `group@backup`.
        backup: String,
        /// The new group; by default it has the original name.
        to: Option<String>,
        /// Its replica count; by default that of any new group.
        replicas: Option<u8>,
        /// Whether it is encrypted at rest; by default like the original group. Only an admin may send false.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        encrypt: Option<bool>,
    },
    /// Download and check a backup.
    Verify {
        /// `group@backup`.
        backup: String,
    },
    /// Delete a backup. Needs the admin role.
    Delete {
        /// `group@backup`.
        backup: String,
    },
    /// Delete the backups that a rule does not retain, and all unused objects of the group. Needs the admin role.
    Prune {
        /// The group's name in the repository.
        group: String,
        /// The backups to retain; by default all.
        #[serde(default)]
        retention: Retention,
    },
}

/// The backup repositories of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryList {
    /// The repositories, ordered by name.
    pub repositories: Vec<RepositoryView>,
}

/// A backup repository, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryView {
    /// Its name in this cluster.
    pub name: String,
    /// The bucket or directory.
    pub url: String,
    /// The S3 server, unless it is AWS.
    pub endpoint: Option<String>,
    /// Whether the backups are encrypted.
    pub encrypted: bool,
    /// Whether it accepts backups of encrypted groups without encrypting them.
    #[serde(default)]
    pub allow_plaintext: bool,
    /// The bandwidth limit of each job.
    pub bytes_per_second: Option<u64>,
    /// The groups of this cluster that are backed up to it.
    pub groups: Vec<BackupGroupView>,
}

/// The state of a group's backups in one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupGroupView {
    /// The group.
    pub group: String,
    /// Its schedule.
    pub schedule: Option<BackupSchedule>,
    /// The time of the snapshot that was last backed up.
    pub last_success_ms: Option<u64>,
    /// The size of that backup's upload.
    pub last_uploaded_bytes: u64,
    /// The error of the running backup, or else of the last one.
    pub error: Option<String>,
    /// Whether the schedule has produced no backup for two intervals.
    pub overdue: bool,
}

/// The backups in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupList {
    /// The backups by group, oldest first.
    pub backups: Vec<BackupView>,
    /// Problems of the repository.
    pub warnings: Vec<String>,
}

/// A complete backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupView {
    /// `group@backup`.
    pub name: String,
    /// The time of its snapshot.
    pub created_ms: u64,
    /// The total size of its volumes.
    pub size_bytes: u64,
    /// The size of the data and indexes that it added to the repository.
    pub uploaded_bytes: u64,
    /// Whether a schedule created it.
    pub scheduled: bool,
    /// Whether a verification or restore has found it corrupt.
    pub corrupt: bool,
}

/// The running and the recently ended backup jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupJobList {
    /// The jobs, oldest first.
    pub jobs: Vec<BackupJobView>,
}

/// The state of a backup job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupJobState {
    /// It is waiting, working, retrying or cleaning up.
    Running,
    /// It has succeeded.
    Done,
    /// It has failed.
    Failed,
    /// It was cancelled.
    Cancelled,
}

/// A job on a backup repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupJobView {
    /// Its number.
    pub number: u64,
    /// What it does.
    pub description: String,
    /// The repository.
    pub repository: String,
    /// The backup that it creates, reads or deletes.
    pub backup: Option<String>,
    /// Its state.
    pub state: BackupJobState,
    /// The node that runs it.
    pub node: String,
    /// The part of `total_bytes` that is done.
    pub done_bytes: u64,
    /// The size of the address ranges that it covers; 0 if unknown.
    pub total_bytes: u64,
    /// The size of the uploaded, downloaded or deleted objects.
    pub transferred_bytes: u64,
    /// Why it has failed or is retrying.
    pub error: Option<String>,
    /// A remark on its success.
    pub remark: Option<String>,
    /// When it started.
    pub started_ms: u64,
    /// When it ended.
    pub ended_ms: Option<u64>,
}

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
    let jobs = state.running_backup_jobs().filter(|(_, job)| job.repository == *name);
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
    let all = state.backup_repositories().iter();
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
    for (number, job) in state.backup_jobs().iter().rev() {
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
