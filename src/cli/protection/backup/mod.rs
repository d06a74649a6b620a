//! `ashlar backup`: backups in S3-compatible storage or in a directory.

mod delete;
mod jobs;
mod repository;
mod restore;

use std::path::PathBuf;
use std::time::Duration;

use ashlar_api::{BackupJobRequest, BackupList, BackupView, RepositoryList, SelectorScheduleRequest};
use ashlar_backup::Repository;
use ashlar_client::ClientError;
use ashlar_config::{Bytes, duration};
use ashlar_state::{BackupSchedule, Name, Retention, ScheduleId, Selector, SnapshotName, format_utc};
use clap::{Args, Subcommand};

use super::schedule::RetentionArgs;
use crate::cli::error::{CliError, Exit};
use crate::cli::selector::matching_groups;
use crate::cli::{Global, output};
use jobs::Wait;
use repository::{Named, NamedOrUrl, RepositoryCommand, Route};
use restore::Restore;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Manage the buckets and directories that hold backups
    #[command(subcommand)]
    Repository(RepositoryCommand),
    /// Write a new encryption key to a file
    GenerateKey {
        /// The file to create
        file: PathBuf,
    },
    /// Back up a group; after the first backup, only the changes are uploaded
    Create {
        /// GROUP, or GROUP@SNAPSHOT for an existing snapshot
        #[arg(required_unless_present = "selector")]
        source: Option<String>,
        /// Back up all groups whose labels match, such as app=db,tier!=test, each with a snapshot of its own
        #[arg(long, short = 'l', conflicts_with = "source")]
        selector: Option<Selector>,
        /// Upload all data, and share no object with earlier backups
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        repository: Named,
        #[command(flatten)]
        wait: Wait,
    },
    /// List the backups in a repository
    #[command(visible_alias = "ls")]
    List {
        /// Only the backups of this group
        group: Option<Name>,
        /// Only the groups whose labels matched at their last backup, such as app=db,tier!=test
        #[arg(long, short = 'l', conflicts_with = "group")]
        selector: Option<Selector>,
        #[command(flatten)]
        repository: NamedOrUrl,
    },
    /// Download a backup and check all its checksums
    ///
    /// All backups that need a damaged object are marked, and the next backup uploads its data again.
    Verify {
        #[command(flatten)]
        backups: Backups,
        #[command(flatten)]
        repository: NamedOrUrl,
        #[command(flatten)]
        wait: Wait,
    },
    /// Restore a backup into a new group, or one of its volumes to an image file
    ///
    /// The group gets the policy, QoS limits and labels of the original, unless an option says otherwise. With a selector,
    /// a damaged backup is passed over for an earlier one, unless you give --skip-damaged.
    Restore(Box<Restore>),
    /// Delete the backups of a group that no --keep option selects, and free unused space
    ///
    /// Without a --keep option, all backups are retained. To prune an append-only repository, give its URL and an access
    /// key that can delete, on a machine outside the cluster.
    Prune {
        /// The group's name in the repository
        group: Name,
        #[command(flatten)]
        retention: RetentionArgs,
        #[command(flatten)]
        repository: NamedOrUrl,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete one backup; all others remain complete
    #[command(visible_alias = "rm")]
    Delete {
        /// GROUP@BACKUP
        backup: SnapshotName,
        #[command(flatten)]
        repository: NamedOrUrl,
        #[command(flatten)]
        wait: Wait,
    },
    /// Accept the catalog of a group that was rebuilt after its loss, so that its earlier backups can be pruned
    ///
    /// This also adds backups whose manifests have appeared since.
    Repair {
        /// The names of the groups in the repository
        #[arg(required = true, value_name = "GROUP")]
        groups: Vec<String>,
        #[command(flatten)]
        repository: Named,
        #[command(flatten)]
        wait: Wait,
    },
    /// Back up a group periodically, or all present and future groups with certain labels
    ///
    /// The --keep options apply only to the backups of this schedule. Without one, all are retained.
    Schedule {
        #[command(flatten)]
        scope: Scope,
        /// The time between backups
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        every: Duration,
        #[command(flatten)]
        retention: RetentionArgs,
        /// The time between verifications; each downloads the group's backup that has gone unchecked the longest
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        verify_every: Option<Duration>,
        /// Accept a selector that matches no group yet
        #[arg(long, conflicts_with = "group")]
        allow_empty: bool,
        #[command(flatten)]
        repository: Named,
    },
    /// Remove the backup schedule of a group or a selector, and the warning about its last failure
    Unschedule {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        repository: Named,
    },
    /// Show the schedule and the last backup of each group
    Status,
}

/// One backup by name, or one of each group with certain labels.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct Backups {
    /// GROUP@BACKUP, or GROUP@latest for the newest
    backup: Option<SnapshotName>,
    /// The newest backup of each group whose labels matched at its last backup, such as app=db,tier!=test
    #[arg(long, short = 'l')]
    selector: Option<Selector>,
}

/// The groups of a schedule.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct Scope {
    /// The group
    group: Option<String>,
    /// All groups whose labels match, now or later, such as app=db,tier!=test
    #[arg(long, short = 'l')]
    selector: Option<Selector>,
}

impl Scope {
    fn describe(&self) -> String {
        match &self.selector {
            Some(selector) => format!("each group with {selector}"),
            None => format!("group {}", self.group.as_deref().unwrap_or_default()),
        }
    }
}

pub(crate) fn run(command: BackupCommand, global: &Global) -> Result<(), CliError> {
    match command {
        BackupCommand::Repository(command) => repository::run(command, global),
        BackupCommand::GenerateKey { file } => repository::generate_key(&file),
        BackupCommand::Create { source, selector, full, repository, wait } => {
            let create = |source: String| BackupJobRequest::Create { source, full };
            let Some(selector) = selector else {
                return wait.start(&repository, &create(source.unwrap_or_default()), global);
            };
            let groups = matching_groups(&global.client(), &selector)?;
            wait.start_all(
                &repository,
                groups.into_iter().map(|it| (it.clone(), create(it))).collect(),
                global,
            )
        }
        BackupCommand::List { group, selector, repository } => output::show(
            global.output,
            &list(&repository.route()?, group, selector.as_ref(), global)?,
            list_table,
        ),
        BackupCommand::Verify { backups, repository, wait } => {
            verify(backups, &repository.route()?, &wait, global)
        }
        BackupCommand::Restore(restore) => restore.run(global),
        BackupCommand::Prune { group, retention, repository, wait } => {
            delete::prune(&group, Retention::from(retention), &repository.route()?, &wait, global)
        }
        BackupCommand::Delete { backup, repository, wait } => {
            delete::delete(&backup, &repository.route()?, &wait, global)
        }
        BackupCommand::Repair { groups, repository, wait } => {
            if !global.yes {
                let name = repository.resolve(global)?;
                for group in &groups {
                    let found = global.client().backups(&name, Some(group.as_str()))?;
                    found.warnings.iter().for_each(|warning| warn(warning));
                }
            }
            let action = format!(
                "No backup that `ashlar backup list` shows will be lost. The next pruning will delete all other data of {}. \
                 Continue only if the repository is complete, and is not being copied or recovered.",
                groups.join(", ")
            );
            output::confirm(global.yes, &action)?;
            let repair = |group: String| (group.clone(), BackupJobRequest::Repair { group });
            wait.start_all(&repository, groups.into_iter().map(repair).collect(), global)
        }
        BackupCommand::Schedule { scope, every, retention, verify_every, allow_empty, repository } => {
            let new = BackupSchedule {
                interval_seconds: every.as_secs(),
                retention: retention.into(),
                verify_interval_seconds: verify_every.map(|it| it.as_secs()),
            };
            schedule(&repository.resolve(global)?, &scope, new, allow_empty, global)
        }
        BackupCommand::Unschedule { scope, repository } => {
            unschedule(&repository.resolve(global)?, &scope, global)
        }
        BackupCommand::Status => {
            output::show(global.output, &global.client().backup_repositories()?, status_table)
        }
    }
}

/// Lists backups, and prints the warnings. It is an error if `selector` matches none.
fn list(
    route: &Route,
    group: Option<Name>,
    selector: Option<&Selector>,
    global: &Global,
) -> Result<BackupList, CliError> {
    let list = match (route, selector) {
        (Route::Cluster(name), Some(selector)) => {
            global.client().select_backups(&name.resolve(global)?, selector)?
        }
        (Route::Cluster(name), None) => {
            global.client().backups(&name.resolve(global)?, group.as_ref().map(Name::as_str))?
        }
        (Route::Direct(location), _) => {
            let work = async { Repository::open(location, None).await?.list(group, selector, None).await };
            ashlar_backup::block_on(work, || {})
                .map_err(|error| ClientError::from(error.into_api("list backups")))?
        }
    };
    list.warnings.iter().for_each(|warning| warn(warning));
    if let Some(selector) = selector.filter(|_| list.backups.is_empty()) {
        let summary = format!("no group in the repository matches the selector {selector}");
        return Err(CliError::new(
            Exit::NotFound,
            summary,
            "`ashlar backup list --output json` shows the labels",
        ));
    }
    Ok(list)
}

fn warn(warning: &str) {
    output::print_stderr(&output::printable(format!("warning: {warning}")));
}

/// Returns each group that `selector` matches with its newest backup. With `prefer_intact`, that is the newest one
/// without known damage, if there is one. A name has one adjacent entry for each of its lineages.
fn newest_backups(
    route: &Route,
    selector: &Selector,
    prefer_intact: bool,
    global: &Global,
) -> Result<Vec<(String, String)>, CliError> {
    let group_of = |backup: &BackupView| backup.name.split('@').next().unwrap_or_default().to_owned();
    let lineage_of = |backup: &BackupView| (group_of(backup), backup.lineage.clone());
    let mut backups = list(route, None, Some(selector), global)?.backups;
    backups.sort_by_cached_key(lineage_of);
    let mut chosen = Vec::new();
    for all in backups.chunk_by(|a, b| lineage_of(a) == lineage_of(b)) {
        let newest = &all[all.len() - 1];
        let backup = all.iter().rfind(|it| prefer_intact && !it.corrupt).unwrap_or(newest);
        if backup.name != newest.name {
            let time = format_utc(backup.created_ms);
            warn(&format!("backup {} is damaged; using {} of {time} instead", newest.name, backup.name));
        }
        chosen.push((group_of(backup), backup.name.clone()));
    }
    Ok(chosen)
}

fn verify(
    Backups { backup, selector }: Backups,
    route: &Route,
    wait: &Wait,
    global: &Global,
) -> Result<(), CliError> {
    let request = |backup: String| BackupJobRequest::Verify { backup };
    let Some(selector) = selector else {
        let backup = backup.expect("clap requires a backup or a selector");
        return match route {
            Route::Cluster(name) => wait.start(name, &request(backup.to_string()), global),
            Route::Direct(location) => restore::read_directly(location, &backup, None)?.show(global),
        };
    };
    let backups = newest_backups(route, &selector, false, global)?.into_iter();
    match route {
        Route::Cluster(name) => {
            wait.start_all(name, backups.map(|(group, it)| (group, request(it))).collect(), global)
        }
        Route::Direct(location) => {
            let verify = |(group, backup): (String, String)| {
                let backup = SnapshotName::parse(&backup).expect("the repository lists valid names");
                jobs::Outcome::direct(
                    group,
                    restore::read_directly(location, &backup, None).map(|it| it.description),
                )
            };
            jobs::report(backups.map(verify).collect(), true, global)
        }
    }
}

fn schedule(
    repository: &str,
    scope: &Scope,
    new: BackupSchedule,
    allow_empty: bool,
    global: &Global,
) -> Result<(), CliError> {
    let client = global.client();
    let retention = new.retention;
    let groups = scope.describe();
    let current = client.backup_repositories()?.repositories.into_iter().find(|it| it.name == repository);
    let group = scope.group.as_deref().unwrap_or_default();
    let is_append_only = current.as_ref().is_some_and(|it| it.append_only);
    let old = current.and_then(|current| match &scope.selector {
        Some(selector) => {
            let is_same = |text: &str| {
                Selector::parse(text).is_ok_and(|it| ScheduleId::of(&it) == ScheduleId::of(selector))
            };
            current.selectors.iter().find(|it| is_same(&it.selector)).map(|it| it.schedule)
        }
        None => current.groups.iter().find(|it| it.group == group)?.own_schedule,
    });
    if is_append_only && !retention.is_empty() {
        warn(&format!(
            "repository {repository} is append-only, so no backup expires; prune it from outside the cluster"
        ));
    } else if let Some(old) = old.filter(|old| old.retention != retention && !retention.is_empty()) {
        output::confirm(global.yes, &describe_retention_change(&groups, old.retention, retention))?;
    }
    let view = match scope.selector.as_ref().map(Selector::to_string) {
        Some(selector) => client.set_selector_schedule(
            repository,
            &SelectorScheduleRequest { selector, schedule: new, allow_empty },
        )?,
        None => client.set_backup_schedule(repository, group, Some(new))?,
    };
    output::show(global.output, &view, |view| {
        let mut text = format!("{groups} is backed up to {repository} {}", describe(new));
        if let Some(selector) = scope.selector.as_ref().map(Selector::to_string) {
            let members = view.groups.iter().filter(|it| it.selectors.contains(&selector));
            let names: Vec<&str> = members.map(|it| it.group.as_str()).collect();
            text.push_str(&format!("\nmatching now: {}", output::or_dash(names.join(", "))));
        }
        text
    })
}

/// Says which backups of `groups` are lost if a schedule's retention changes from `old` to `new`, which has a rule.
fn describe_retention_change(groups: &str, old: Retention, new: Retention) -> String {
    let counts = |it: Retention| [it.last, it.hourly, it.daily, it.weekly, it.monthly];
    if !old.is_empty() && counts(old).into_iter().zip(counts(new)).all(|(old, new)| old <= new) {
        return format!("The schedule will retain {new} instead of {old}, so no backup will be lost.");
    }
    format!(
        "The schedule will retain {new} instead of {old}. Its other backups of {groups} will be lost after the next \
         backup. Manual backups and those that another schedule retains will remain."
    )
}

fn unschedule(repository: &str, scope: &Scope, global: &Global) -> Result<(), CliError> {
    let group = scope.group.as_deref().unwrap_or_default();
    let view = match &scope.selector {
        Some(selector) => global.client().remove_selector_schedule(repository, selector)?,
        None => global.client().set_backup_schedule(repository, group, None)?,
    };
    for selector in view.groups.iter().filter(|it| it.group == group).flat_map(|it| &it.selectors) {
        warn(&format!(
            "group {group} is still backed up, and its backups still expire, while it matches {selector}"
        ));
    }
    output::show(global.output, &view, |_| format!("removed the backup schedule of {}", scope.describe()))
}

fn describe(schedule: BackupSchedule) -> String {
    let every = |seconds: u64| duration::display(Duration::from_secs(seconds));
    let mut text = format!("every {}, retaining {}", every(schedule.interval_seconds), schedule.retention);
    text.extend(
        schedule.verify_interval_seconds.map(|seconds| format!(", verifying one every {}", every(seconds))),
    );
    text
}

fn list_table(list: &BackupList) -> String {
    let rows = list.backups.iter().map(|it| {
        let unverified = match (it.verification_failed, it.corrupt) {
            (true, _) => "failed",
            (false, true) => "-",
            (false, false) => "never",
        };
        [
            it.name.clone(),
            format_utc(it.created_ms),
            Bytes::new(it.size_bytes).rounded(),
            Bytes::new(it.uploaded_bytes).rounded(),
            if it.scheduled { "scheduled" } else { "manual" }.to_owned(),
            it.lineage.chars().take(8).collect(),
            it.verified_ms.map_or_else(|| unverified.to_owned(), output::time_ago),
            if it.corrupt { "damaged" } else { "-" }.to_owned(),
        ]
    });
    output::table(
        ["NAME", "CREATED", "SIZE", "UPLOADED", "KIND", "LINEAGE", "VERIFIED", "PROBLEM"],
        &[2, 3],
        rows.collect(),
    )
}

fn status_table(list: &RepositoryList) -> String {
    let mut rows = Vec::new();
    let mut selectors = Vec::new();
    for repository in &list.repositories {
        rows.extend(repository.groups.iter().map(|it| {
            let own = it.own_schedule.map(describe);
            let schedules: Vec<_> =
                own.into_iter().chain(it.selectors.iter().map(|it| format!("by {it}"))).collect();
            let problems = [
                it.error.clone().or(it.overdue.then(|| "overdue".to_owned())),
                (it.damaged_backups > 0).then(|| output::count(it.damaged_backups.into(), "damaged backup")),
                it.catalog_rebuilt.then(|| "catalog rebuilt".to_owned()),
            ];
            [
                it.group.clone(),
                repository.name.clone(),
                output::or_dash(schedules.join("; ")),
                it.last_success_ms.map_or_else(|| "never".to_owned(), output::time_ago),
                output::or_dash(problems.into_iter().flatten().collect::<Vec<_>>().join("; ")),
            ]
        }));
        let all = repository.selectors.iter();
        selectors.extend(all.map(|it| [it.selector.clone(), repository.name.clone(), describe(it.schedule)]));
    }
    let groups = output::table(["GROUP", "REPOSITORY", "SCHEDULE", "LAST BACKUP", "PROBLEM"], &[], rows);
    if selectors.is_empty() {
        return groups;
    }
    format!("{groups}\n\n{}", output::table(["SELECTOR", "REPOSITORY", "SCHEDULE"], &[], selectors))
}
