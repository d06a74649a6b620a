//! `ashlar backup prune` and `ashlar backup delete`, through a cluster or with the caller's own access key.

use std::cell::Cell;

use ashlar_api::{BackupJobRequest, BackupView, OperationState};
use ashlar_backup::{Pruned, Repository};
use ashlar_client::ClientError;
use ashlar_config::Bytes;
use ashlar_state::{ApiErrorKind, BackupLocation, Name, Retention, SnapshotName, format_utc};

use super::jobs::Wait;
use super::list;
use super::repository::Route;
use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

/// Maximum number of backups that a prompt names.
const NAMED_MAX: usize = 20;

pub(super) fn prune(
    group: &Name,
    retention: Retention,
    route: &Route,
    wait: &Wait,
    global: &Global,
) -> Result<(), CliError> {
    let request = format!("prune the backups of group {group}");
    if !global.yes && !retention.is_empty() {
        let expired = match route {
            Route::Cluster(name) => {
                global.client().expired_backups(&name.resolve(global)?, group.as_str(), retention)?
            }
            Route::Direct(location) => {
                directly(location, &request, async |it| it.expired(group, retention).await)?
            }
        };
        let all = list(route, Some(group.clone()), None, global)?.backups;
        output::confirm(false, &describe_loss(group, &expired.backups, &all))?;
    }
    match route {
        Route::Cluster(name) => {
            wait.start(name, &BackupJobRequest::Prune { group: group.to_string(), retention }, global)
        }
        Route::Direct(location) => show(
            &request,
            &directly(location, &request, async |it| it.delete_expired(group, retention).await)?,
            global,
        ),
    }
}

pub(super) fn delete(
    backup: &SnapshotName,
    route: &Route,
    wait: &Wait,
    global: &Global,
) -> Result<(), CliError> {
    let full_name = backup.to_string();
    if !global.yes {
        let all = list(route, Some(backup.group.clone()), None, global)?.backups;
        let Some(doomed) = all.iter().find(|it| it.name == full_name) else {
            let summary = format!("the repository has no backup {backup}; nothing was changed");
            return Err(CliError::new(Exit::NotFound, summary, "`ashlar backup list` shows the backups"));
        };
        output::confirm(false, &describe_loss(&backup.group, std::slice::from_ref(doomed), &all))?;
    }
    match route {
        Route::Cluster(name) => wait.start(name, &BackupJobRequest::Delete { backup: full_name }, global),
        Route::Direct(location) => {
            let request = format!("delete backup {backup}");
            show(&request, &directly(location, &request, async |it| it.delete(backup).await)?, global)
        }
    }
}

/// Says what deleting the `doomed` ones among `all` backups of `group` loses, and what remains.
fn describe_loss(group: &Name, doomed: &[BackupView], all: &[BackupView]) -> String {
    if doomed.is_empty() {
        return format!("The rule retains all present backups of group {group}, so no data will be lost.");
    }
    let dated = |backup: &BackupView| format!("{} of {}", backup.name, format_utc(backup.created_ms));
    let mut names: Vec<String> = doomed.iter().rev().take(NAMED_MAX).map(dated).collect();
    names.extend((doomed.len() > NAMED_MAX).then(|| format!("and {} older", doomed.len() - NAMED_MAX)));
    // The backups of another group of the same name are no substitute.
    let related = all.iter().filter(|it| doomed.iter().any(|other| other.lineage == it.lineage));
    let intact: Vec<_> =
        related.filter(|it| !it.corrupt && doomed.iter().all(|other| other.name != it.name)).collect();
    let rest = match intact.last() {
        Some(newest) => {
            format!(
                "{} will remain; the newest is {}.",
                output::count(intact.len() as u64, "intact backup"),
                dated(newest)
            )
        }
        None => format!("NO intact backup of group {group} will remain in this repository."),
    };
    format!(
        "{} will be lost: {}. {rest} No volume is changed.",
        output::count(doomed.len() as u64, "backup"),
        names.join(", ")
    )
}

/// Runs `work` in this process, so that the cluster never sees the access key.
fn directly<T>(
    location: &BackupLocation,
    request: &str,
    work: impl AsyncFnOnce(&Repository) -> ashlar_backup::Result<T>,
) -> Result<T, CliError> {
    let is_open = Cell::new(false);
    let work = async {
        // This handle gives up on a denied request within seconds.
        Repository::open(location, None).await?.check_may_delete().await?;
        let repository = Repository::open_without_cluster(location).await?;
        is_open.set(true);
        work(&repository).await
    };
    ashlar_backup::block_on(work, || {}).map_err(|error| {
        let mut error = error.into_api(request);
        if is_open.get() && matches!(error.kind, ApiErrorKind::Unavailable | ApiErrorKind::Failed) {
            error = error.outcome_unknown("the selected backups may have been deleted; all others remain");
        }
        CliError::from(ClientError::from(error))
    })
}

/// Prints the result with the fields that an operation has for it.
fn show(request: &str, pruned: &Pruned, global: &Global) -> Result<(), CliError> {
    let result = serde_json::json!({
        "description": request,
        "state": OperationState::Done,
        "transferred_bytes": pruned.freed_bytes,
        "remark": pruned.to_string(),
    });
    output::show(global.output, &result, |_| {
        format!("{request}: done, {} freed; {pruned}", Bytes::new(pruned.freed_bytes).rounded())
    })
}
