//! `ashlar backup repository`, keys, and the options that select a repository.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use ashlar_api::{AddRepositoryRequest, RepositoryList};
use ashlar_config::Bytes;
use ashlar_state::{BackupKey, BackupLocation, S3Credentials, SecretKey};
use clap::{Args, Subcommand};

use super::warn;
use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum RepositoryCommand {
    /// Add an existing repository, or create one
    ///
    /// The access key for S3 is read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Repeat the command to
    /// change the access key, the endpoint or the bandwidth. --allow-plaintext and --append-only then stay as they
    /// are, unless you give them.
    Add {
        /// Its name in this cluster
        name: String,
        /// s3://BUCKET/PREFIX, or file:///DIRECTORY for a directory that all nodes share
        url: String,
        #[command(flatten)]
        access: Access,
        /// Accept backups of encrypted groups although the repository is not encrypted
        #[arg(long, conflicts_with = "key_file")]
        #[arg(value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        allow_plaintext: Option<bool>,
        /// Never delete anything in the repository; implied by an access key that cannot delete
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        append_only: Option<bool>,
        /// Create the repository if there is none; an existing, empty directory does not need this
        #[arg(long)]
        create: bool,
    },
    /// List all repositories
    #[command(visible_alias = "ls")]
    List,
    /// Remove a repository, its schedules and its snapshots from the cluster; its backups remain
    #[command(visible_alias = "rm")]
    Remove {
        /// The repository
        name: String,
    },
}

#[derive(Args, Debug, Default, PartialEq)]
pub(crate) struct Access {
    /// URL of the S3 server; by default that of AWS
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Region of the bucket; by default us-east-1
    #[arg(long)]
    region: Option<String>,
    /// File with the encryption key, from `ashlar backup generate-key`
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Bytes per second that each job may transfer
    #[arg(long, value_name = "SIZE", value_parser = Bytes::parse_option)]
    bandwidth: Option<Bytes>,
}

impl Access {
    fn location(&self, url: &str) -> Result<BackupLocation, CliError> {
        let variable = |name: &str| std::env::var(name).ok().filter(|_| url.starts_with("s3://"));
        let credentials = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));
        Ok(BackupLocation {
            url: url.to_owned(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            credentials: credentials.map(|(access_key_id, secret_access_key)| {
                S3Credentials { access_key_id, secret_access_key }.into()
            }),
            key: self.key_file.as_deref().map(read_key).transpose()?.map(|key| BackupKey(key).into()),
            bytes_per_second: self.bandwidth.map(Bytes::get),
            allow_plaintext: None,
            append_only: None,
        })
    }
}

#[derive(Args, Debug)]
pub(crate) struct Named {
    /// The repository; optional if the cluster has only one
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
}

impl Named {
    pub fn resolve(&self, global: &Global) -> Result<String, CliError> {
        if let Some(name) = &self.repository {
            return Ok(name.clone());
        }
        match &global.client().backup_repositories()?.repositories[..] {
            [only] => Ok(only.name.clone()),
            [] => Err(CliError::new(
                Exit::NotFound,
                "the cluster has no backup repository",
                "add one with `ashlar backup repository add`",
            )),
            _ => Err(CliError::new(
                Exit::Usage,
                "the cluster has several backup repositories",
                "choose one with --repository",
            )),
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct NamedOrUrl {
    /// The repository; optional if the cluster has only one. A URL is accessed directly, without a cluster
    #[arg(long, value_name = "NAME|URL")]
    repository: Option<String>,
    #[command(flatten)]
    access: Access,
}

/// How a command reaches its repository.
pub(super) enum Route {
    Cluster(Named),
    Direct(BackupLocation),
}

impl NamedOrUrl {
    pub(super) fn route(&self) -> Result<Route, CliError> {
        match self.repository.clone() {
            Some(url) if url.contains("://") => self.access.location(&url).map(Route::Direct),
            repository if self.access == Access::default() => Ok(Route::Cluster(Named { repository })),
            _ => Err(CliError::new(
                Exit::Usage,
                "--endpoint, --region, --key-file and --bandwidth need a URL as --repository",
                "the cluster uses the settings from `ashlar backup repository add`",
            )),
        }
    }
}

pub(super) fn run(command: RepositoryCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        RepositoryCommand::Add { name, url, access, allow_plaintext, append_only, create } => {
            let location = BackupLocation { allow_plaintext, append_only, ..access.location(&url)? };
            let added = client.add_backup_repository(&AddRepositoryRequest { name, location, create })?;
            for node in &added.unchecked_nodes {
                warn(&format!(
                    "node {node} did not answer; repeat this command to check that it shares the directory"
                ));
            }
            let deletion =
                if added.append_only { "; append-only, so the cluster prunes nothing" } else { "" };
            let encryption = if added.encrypted { "encrypted" } else { "not encrypted" };
            output::show(global.output, &added, |it| {
                let verb = if it.created { "created and added" } else { "added" };
                format!("{verb} backup repository {} ({encryption}{deletion})", it.name)
            })
        }
        RepositoryCommand::List => output::show(global.output, &client.backup_repositories()?, list_table),
        RepositoryCommand::Remove { name } => {
            if !global.yes {
                let all = client.backup_repositories()?.repositories;
                let backups = match all.iter().any(|it| it.name == name && it.encrypted) {
                    true => {
                        "The backups remain, but ALL of them are lost unless you have a copy of the encryption key."
                    }
                    false => "No backup will be lost.",
                };
                output::confirm(
                    false,
                    &format!(
                        "The cluster will forget the schedules and keys of repository {name}, and delete the snapshots that \
                     it took for incremental backups there. No volume is changed. {backups}"
                    ),
                )?;
            }
            let removed = client.remove_backup_repository(&name)?;
            for snapshot in &removed.remaining_snapshots {
                warn(&format!(
                    "a snapshot is in use, and remains until you run `ashlar snapshot delete {snapshot}`"
                ));
            }
            output::show(global.output, &removed, |it| format!("removed backup repository {}", it.name))
        }
    }
}

fn list_table(list: &RepositoryList) -> String {
    let rows = list.repositories.iter().map(|it| {
        [
            it.name.clone(),
            it.url.clone(),
            output::or_dash(it.endpoint.clone().unwrap_or_default()),
            match (it.encrypted, it.allow_plaintext) {
                (true, _) => "yes",
                (false, true) => "no, accepts encrypted groups",
                (false, false) => "no",
            }
            .to_owned(),
            if it.append_only { "yes" } else { "no" }.to_owned(),
            output::bytes_or_dash(it.bytes_per_second),
        ]
    });
    output::table(["NAME", "URL", "ENDPOINT", "ENCRYPTED", "APPEND-ONLY", "BANDWIDTH"], &[5], rows.collect())
}

fn read_key(path: &Path) -> Result<SecretKey, CliError> {
    let error = |cause: String| {
        CliError::new(Exit::Usage, format!("cannot read the key in {}: {cause}", path.display()), "")
    };
    let mut text = String::new();
    let mut key = [0; 32];
    File::open(path)
        .and_then(|file| file.take(1024).read_to_string(&mut text))
        .map_err(|cause| error(cause.to_string()))?;
    hex::decode_to_slice(text.trim(), &mut key)
        .map_err(|_| error("it must have 64 hexadecimal digits".into()))?;
    Ok(SecretKey::new(key))
}

pub(super) fn generate_key(path: &Path) -> Result<(), CliError> {
    let write = || {
        let mut key = [0; 32];
        getrandom::fill(&mut key).map_err(|error| std::io::Error::other(error.to_string()))?;
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        writeln!(file, "{}", hex::encode(key))?;
        file.sync_all()
    };
    write().map_err(|error| {
        CliError::new(Exit::Failed, format!("cannot create {}: {error}", path.display()), "")
    })?;
    output::print_stderr(
        "created the key. Store a copy outside the cluster: no backup can be restored without it",
    );
    Ok(())
}
