//! `ashlar backup`: backups in S3-compatible storage or in a directory.

mod repository;

use std::path::PathBuf;
use std::time::Duration;

use ashlar_api::{BackupJobRequest, BackupList, OperationState, RepositoryList};
use ashlar_backup::{Progress, Repository};
use ashlar_client::ClientError;
use ashlar_config::{Bytes, duration};
use ashlar_state::{BackupLocation, BackupSchedule, Name, Retention, SnapshotName, format_utc};
use clap::{Args, Subcommand};

use super::schedule::RetentionArgs;
use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, operation, output};
use repository::{Named, NamedOrUrl, RepositoryCommand, Route};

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
        source: String,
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
        #[command(flatten)]
        repository: NamedOrUrl,
    },
    /// Download a backup and check all its checksums
    Verify {
        /// GROUP@BACKUP
        backup: SnapshotName,
        #[command(flatten)]
        repository: NamedOrUrl,
        #[command(flatten)]
        wait: Wait,
    },
    /// Restore a backup into a new group, or one of its volumes to an image file
    Restore(Restore),
    /// Delete the backups of a group that no --keep option selects, and free unused space
    ///
    /// Without a --keep option, all backups are retained.
    Prune {
        /// The group's name in the repository
        group: String,
        #[command(flatten)]
        retention: RetentionArgs,
        #[command(flatten)]
        repository: Named,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete one backup; all others remain complete
    #[command(visible_alias = "rm")]
    Delete {
        /// GROUP@BACKUP
        backup: String,
        #[command(flatten)]
        repository: Named,
        #[command(flatten)]
        wait: Wait,
    },
    /// Back up a group periodically, beginning now
    ///
    /// The --keep options apply only to scheduled backups. Without one, all are retained.
    Schedule {
        /// The group
        group: String,
        /// The time between backups
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        every: Duration,
        #[command(flatten)]
        retention: RetentionArgs,
        #[command(flatten)]
        repository: Named,
    },
    /// Remove the backup schedule of a group, and the warning about its last failure
    Unschedule {
        /// The group
        group: String,
        #[command(flatten)]
        repository: Named,
    },
    /// Show the schedule and the last backup of each group
    Status,
}

#[derive(Args, Debug)]
pub(crate) struct Wait {
    /// Return as soon as the cluster has accepted the job
    #[arg(long)]
    no_wait: bool,
}

impl Wait {
    fn start(&self, repository: &Named, request: &BackupJobRequest, global: &Global) -> Result<(), CliError> {
        let started = global.client().start_backup_job(&repository.resolve(global)?, request)?;
        operation::wait_or_show(started, !self.no_wait, global)
    }
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// GROUP@BACKUP
    backup: SnapshotName,
    /// The new group; by default it has the original name
    #[arg(long, value_name = "GROUP")]
    to: Option<String>,
    /// Replica count of the new group
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u8>,
    /// Encrypt the new group at rest, even if the original was not encrypted
    #[arg(long)]
    encrypt: bool,
    /// Do not encrypt the new group, even if the original was encrypted; needs the admin role
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
    /// Create this sparse, unencrypted raw image instead of a group; needs a URL as --repository
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "replicas", "encrypt", "no_encrypt", "no_wait"])]
    image: Option<PathBuf>,
    /// The volume for the image; optional if the backup has only one
    #[arg(long, requires = "image")]
    volume: Option<String>,
    #[command(flatten)]
    repository: NamedOrUrl,
    #[command(flatten)]
    wait: Wait,
}

pub(crate) fn run(command: BackupCommand, global: &Global) -> Result<(), CliError> {
    match command {
        BackupCommand::Repository(command) => repository::run(command, global),
        BackupCommand::GenerateKey { file } => repository::generate_key(&file),
        BackupCommand::Create { source, full, repository, wait } => {
            wait.start(&repository, &BackupJobRequest::Create { source, full }, global)
        }
        BackupCommand::List { group, repository } => list(group, repository.route()?, global),
        BackupCommand::Verify { backup, repository, wait } => match repository.route()? {
            Route::Cluster(name) => {
                wait.start(&name, &BackupJobRequest::Verify { backup: backup.to_string() }, global)
            }
            Route::Direct(location) => read_directly(&location, &backup, None, None, global),
        },
        BackupCommand::Restore(restore) => restore.run(global),
        BackupCommand::Prune { group, retention, repository, wait } => {
            let retention = Retention::from(retention);
            let action = format!("The backups of group {group} beyond {retention} will be deleted.");
            output::confirm(global.yes || retention.is_empty(), &action)?;
            wait.start(&repository, &BackupJobRequest::Prune { group, retention }, global)
        }
        BackupCommand::Delete { backup, repository, wait } => {
            output::confirm(global.yes, &format!("Backup {backup} will be deleted."))?;
            wait.start(&repository, &BackupJobRequest::Delete { backup }, global)
        }
        BackupCommand::Schedule { group, every, retention, repository } => {
            let new = BackupSchedule { interval_seconds: every.as_secs(), retention: retention.into() };
            schedule(&repository.resolve(global)?, &group, new, global)
        }
        BackupCommand::Unschedule { group, repository } => {
            let view = global.client().set_backup_schedule(&repository.resolve(global)?, &group, None)?;
            output::show(global.output, &view, |_| format!("removed the backup schedule of group {group}"))
        }
        BackupCommand::Status => {
            output::show(global.output, &global.client().backup_repositories()?, status_table)
        }
    }
}

impl Restore {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let Self { backup, to, replicas, encrypt, no_encrypt, image, volume, repository, wait } = self;
        let encrypt = (encrypt || no_encrypt).then_some(encrypt);
        match (repository.route()?, image) {
            (Route::Cluster(name), None) => wait.start(
                &name,
                &BackupJobRequest::Restore { backup: backup.to_string(), to, replicas, encrypt },
                global,
            ),
            (Route::Direct(location), image @ Some(_)) => {
                read_directly(&location, &backup, image, volume, global)
            }
            (Route::Cluster(_), Some(_)) => Err(CliError::new(
                Exit::Usage,
                "an image is read directly from the store",
                "give the repository's URL as --repository",
            )),
            (Route::Direct(_), None) => Err(CliError::new(
                Exit::Usage,
                "a cluster restores only from its own repositories",
                "run `ashlar backup repository add` first, or use --image",
            )),
        }
    }
}

/// Restores a backup to `image`, or else verifies it, in this process.
fn read_directly(
    location: &BackupLocation,
    backup: &SnapshotName,
    image: Option<PathBuf>,
    volume: Option<String>,
    global: &Global,
) -> Result<(), CliError> {
    let request = match &image {
        Some(path) => format!("restore backup {backup} to {}", path.display()),
        None => format!("verify backup {backup}"),
    };
    let (progress, bar) = (Progress::default(), operation::progress_bar(0));
    let work = async {
        let repository = Repository::open(location, None).await?;
        match &image {
            Some(path) => repository.restore_image(backup, volume.as_deref(), path, &progress).await,
            None => repository.verify(backup, &progress).await,
        }
    };
    let result = ashlar_backup::block_on(work, || {
        bar.set_length(progress.get().total_bytes);
        bar.set_position(progress.get().done_bytes);
    });
    bar.finish_and_clear();
    result.map_err(|error| ClientError::from(error.into_api(&request)))?;
    let bytes = progress.get().transferred_bytes;
    let view = serde_json::json!({"description": request, "state": OperationState::Done, "transferred_bytes": bytes});
    output::show(global.output, &view, |_| format!("{request}: done, {}", Bytes::new(bytes).rounded()))
}

fn list(group: Option<Name>, route: Route, global: &Global) -> Result<(), CliError> {
    let list = match route {
        Route::Cluster(name) => {
            global.client().backups(&name.resolve(global)?, group.as_ref().map(Name::as_str))?
        }
        Route::Direct(location) => {
            let work = async { Repository::open(&location, None).await?.list(group).await };
            ashlar_backup::block_on(work, || {})
                .map_err(|error| ClientError::from(error.into_api("list backups")))?
        }
    };
    for warning in &list.warnings {
        output::print_stderr(&output::printable(format!("warning: {warning}")));
    }
    output::show(global.output, &list, list_table)
}

fn schedule(repository: &str, group: &str, new: BackupSchedule, global: &Global) -> Result<(), CliError> {
    let (client, retention) = (global.client(), new.retention);
    let current = client.backup_repositories()?.repositories.into_iter().filter(|it| it.name == repository);
    let old = current.flat_map(|it| it.groups).find(|it| it.group == group).and_then(|it| it.schedule);
    if old.is_some_and(|old| old.retention != retention) && !retention.is_empty() {
        output::confirm(
            global.yes,
            &format!("Scheduled backups of group {group} beyond {retention} will be deleted."),
        )?;
    }
    let view = client.set_backup_schedule(repository, group, Some(new))?;
    output::show(global.output, &view, |_| {
        format!("group {group} is backed up to {repository} {}", describe(new))
    })
}

fn describe(schedule: BackupSchedule) -> String {
    format!(
        "every {}, retaining {}",
        duration::display(Duration::from_secs(schedule.interval_seconds)),
        schedule.retention
    )
}

fn list_table(list: &BackupList) -> String {
    let rows = list.backups.iter().map(|it| {
        [
            it.name.clone(),
            format_utc(it.created_ms),
            Bytes::new(it.size_bytes).rounded(),
            Bytes::new(it.uploaded_bytes).rounded(),
            if it.scheduled { "scheduled" } else { "manual" }.to_owned(),
            if it.corrupt { "corrupt" } else { "-" }.to_owned(),
        ]
    });
    output::table(["NAME", "CREATED", "SIZE", "UPLOADED", "KIND", "PROBLEM"], &[2, 3], rows.collect())
}

fn status_table(list: &RepositoryList) -> String {
    let mut rows = Vec::new();
    for repository in &list.repositories {
        rows.extend(repository.groups.iter().map(|it| {
            [
                it.group.clone(),
                repository.name.clone(),
                output::or_dash(it.schedule.map(describe).unwrap_or_default()),
                it.last_success_ms.map_or_else(|| "never".to_owned(), output::time_ago),
                it.error.as_deref().unwrap_or(if it.overdue { "overdue" } else { "-" }).to_owned(),
            ]
        }));
    }
    output::table(["GROUP", "REPOSITORY", "SCHEDULE", "LAST BACKUP", "PROBLEM"], &[], rows)
}
