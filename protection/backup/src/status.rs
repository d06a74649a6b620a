//! The findings that the status reports about backups.

use std::collections::BTreeSet;

use ashlar_api::{Definition, Finding, codes::backups as codes};
use ashlar_state::{BackupRepository, BackupTask, Name, OperationState, State};

use crate::now_ms;
use crate::views::repository_view;

/// How long the status mentions the problem of an ended job.
const ENDED_JOB_MS: u64 = 24 * 3_600_000;

/// Returns the findings about failing, overdue and damaged backups, and about the problems of recent jobs.
pub fn findings(state: &State) -> Vec<Finding> {
    let repositories = state.backups().repositories().iter();
    let of_groups = repositories.flat_map(|(name, repository)| of_groups(state, name, repository));
    of_groups.chain(of_jobs(state)).collect()
}

fn of_groups(state: &State, name: &Name, repository: &BackupRepository) -> Vec<Finding> {
    let mut findings = Vec::new();
    let finding = |definition: &Definition, group: &str, cause: String| {
        Finding::new(definition, group, cause).parameter("repository", name)
    };
    // These groups have the finding of their job.
    let failing = state.operations().running().filter(|it| it.failure().is_some());
    let jobs = failing.filter_map(|it| it.kind.backup()).filter(|job| job.repository == *name);
    let retrying: BTreeSet<&str> =
        jobs.filter_map(|job| Some(state.catalog().group_by_id(job.task.source()?)?.0.as_str())).collect();
    for view in repository_view(state, name, repository).groups {
        let group = view.group.as_str();
        if retrying.contains(group) {
            continue;
        }
        if let Some(error) = view.error {
            let cause = format!("The backup of group {group} to repository {name} has failed.");
            findings.push(finding(&codes::BACKUP_FAILED, group, cause).detail(error));
        } else if view.overdue {
            let cause = format!("The backup of group {group} to repository {name} is overdue.");
            findings.push(finding(&codes::BACKUP_OVERDUE, group, cause));
        }
    }
    for (group, problems) in &repository.problems {
        let place = format!("of group {group} in repository {name}");
        if problems.damaged_backups > 0 {
            let cause = format!("Damaged objects affect {} of the backups {place}", problems.damaged_backups);
            let can_back_up = state.imports().get(group).is_none()
                && state.catalog().groups().get(group).is_some_and(|it| repository.has_stored(it.id, group));
            findings.push(match problems.is_latest_damaged && can_back_up {
                true => finding(
                    &codes::LATEST_BACKUP_DAMAGED,
                    group.as_str(),
                    format!("{cause}, including the newest."),
                ),
                false => finding(&codes::BACKUP_DAMAGED, group.as_str(), format!("{cause}.")),
            });
        }
        if problems.is_rebuilt {
            let cause = format!("The catalog {place} was lost and rebuilt.");
            findings.push(finding(&codes::BACKUP_CATALOG_REBUILT, group.as_str(), cause));
        }
    }
    findings
}

fn of_jobs(state: &State) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut seen = BTreeSet::new();
    for operation in state.operations().all().values().rev() {
        let Some(job) = operation.kind.backup() else { continue };
        let id = operation.id;
        let subject = || format!("Operation {id} ({})", operation.kind.describe());
        let restored = if let BackupTask::Restore { to, .. } = &job.task { Some(to) } else { None };
        let is_newest = seen.insert(match restored {
            Some(group) => (operation.kind.label(), group, None),
            None => (operation.kind.label(), job.task.group(), Some(&job.repository)),
        });
        let Some(ended_ms) = operation.ended_ms else {
            if restored.and_then(|group| state.imports().get(group)).is_some_and(|it| it.is_suspended) {
                let cause = format!("{} is suspended, because the control state was rolled back.", subject());
                findings.push(Finding::new(&codes::RESTORE_SUSPENDED, id, cause));
            } else if let Some(error) = operation.failure().filter(|_| !operation.report.state.is_outcome()) {
                let node = state.membership().node_name(operation.runner());
                let cause = format!("{} was interrupted on node {node}.", subject());
                findings.push(Finding::new(&codes::BACKUP_JOB_RETRYING, id, cause).detail(error));
            }
            continue;
        };
        if !is_newest || now_ms().saturating_sub(ended_ms) >= ENDED_JOB_MS {
            continue;
        }
        if let Some(group) = restored
            && operation.state() == OperationState::Partial
            && state.catalog().visible_volumes_of(group).next().is_some()
        {
            let lost_bytes = operation.report.loss.as_ref().map_or(0, |loss| loss.lost_bytes);
            let cause = format!("{} has skipped damaged data.", subject());
            let finding = Finding::new(&codes::RESTORE_INCOMPLETE, group, cause)
                .parameter("repository", &job.repository);
            findings.push(finding.impact(format!(
                "{lost_bytes} bytes of group {group} read as zeros; `ashlar operation show {id}` lists them."
            )));
        }
        let Some(repository) = state.backups().repositories().get(&job.repository) else { continue };
        // The group has the finding for a failed backup, and for the damage that a verification has found.
        let is_covered = match job.task {
            BackupTask::Create { .. } => true,
            BackupTask::Verify { .. } | BackupTask::VerifyOldest { .. } => {
                repository.problems.get(job.task.group()).is_some_and(|it| it.damaged_backups > 0)
            }
            _ => false,
        };
        if let Some(error) = operation.failure().filter(|_| !is_covered) {
            let cause = format!("{} has failed.", subject());
            findings.push(Finding::new(&codes::BACKUP_JOB_FAILED, id, cause).detail(error));
        }
    }
    findings
}
