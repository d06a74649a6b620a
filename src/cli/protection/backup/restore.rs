//! `ashlar backup restore`, and reading a backup without a cluster.

use std::path::{Path, PathBuf};

use ashlar_api::{BackupJobRequest, OperationState};
use ashlar_backup::{LATEST, Progress, Repository};
use ashlar_client::ClientError;
use ashlar_config::Bytes;
use ashlar_state::{BackupLocation, Compression, RestoreLoss, SnapshotName};
use clap::Args;
use serde::Serialize;

use super::jobs::Wait;
use super::repository::{NamedOrUrl, Route};
use super::{Backups, newest_backups};
use crate::cli::error::{CliError, Exit};
use crate::cli::selector::parse_label;
use crate::cli::{Global, group, operation, output};

#[derive(Args, Debug)]
pub(crate) struct Restore {
    #[command(flatten)]
    backups: Backups,
    /// The new group; by default it has the original name
    #[arg(long, value_name = "GROUP", conflicts_with = "selector")]
    to: Option<String>,
    /// Restore the data of damaged objects as zeros, list the lost ranges, and exit with 6 if there are any
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    policy: PolicyArgs,
    /// Create this sparse, unencrypted raw image instead of a group; needs a URL as --repository
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "selector", "PolicyArgs", "no_wait"])]
    image: Option<PathBuf>,
    /// The volume for the image; optional if the backup has only one
    #[arg(long, requires = "image")]
    volume: Option<String>,
    #[command(flatten)]
    repository: NamedOrUrl,
    #[command(flatten)]
    wait: Wait,
}

/// How the new group differs from the original.
#[derive(Args, Clone, Debug)]
struct PolicyArgs {
    /// Number of replicas, in place of the original number or erasure code
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    replicas: Option<u8>,
    /// Erasure code, such as 4+2, in place of the original code or replicas
    #[arg(long, value_name = "K+M", conflicts_with_all = ["replicas", "thick"])]
    ec: Option<String>,
    /// Writes wait while fewer replicas than this accept them. With other replicas, another code or another failure
    /// domain, the default is that of a new group
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    min_replicas: Option<u8>,
    /// Failure domain: device, node, or a node label such as rack
    #[arg(long, value_name = "DOMAIN")]
    failure_domain: Option<String>,
    /// Device class, such as nvme, flash or hdd
    #[arg(long)]
    class: Option<String>,
    /// Store the new group only on nodes whose labels match, such as zone=a
    #[arg(long, value_name = "SELECTOR")]
    node_selector: Option<String>,
    /// Omit the original node selector
    #[arg(long, conflicts_with = "node_selector")]
    any_node: bool,
    /// Compression
    #[arg(long, value_name = "ALGORITHM", value_parser = group::compression_parser())]
    compress: Option<Compression>,
    /// Encrypt the new group at rest, even if the original was not encrypted
    #[arg(long)]
    encrypt: bool,
    /// Do not encrypt the new group, even if the original was encrypted; needs the admin role
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
    /// Make all volumes thick
    #[arg(long)]
    thick: bool,
    /// Make all volumes thin
    #[arg(long, conflicts_with = "thick")]
    thin: bool,
    /// Do not join the original dedup domain
    #[arg(long)]
    no_dedup: bool,
    /// Omit the QoS limits of the volumes
    #[arg(long)]
    no_limits: bool,
    /// Omit the original labels; under a new name, those with a / in their key are always omitted
    #[arg(long)]
    no_labels: bool,
    /// Add or replace a label; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
}

impl Restore {
    pub(super) fn run(&self, global: &Global) -> Result<(), CliError> {
        let (route, Backups { backup, selector }) = (self.repository.route()?, &self.backups);
        match (&route, &self.image, backup, selector) {
            (Route::Cluster(name), None, Some(backup), _) => {
                self.wait.start(name, &self.request(backup.to_string()), global)
            }
            (Route::Cluster(name), None, None, Some(selector)) => {
                let backups = newest_backups(&route, selector, !self.skip_damaged, global)?;
                let jobs = backups.chunk_by(|a, b| a.0 == b.0).map(|lineages| {
                    let (group, newest) = lineages[0].clone();
                    // The cluster refuses an ambiguous name with its candidates, and the other groups are restored.
                    let backup = if lineages.len() == 1 { newest } else { format!("{group}@{LATEST}") };
                    (group, self.request(backup))
                });
                self.wait.start_all(name, jobs.collect(), global)
            }
            (Route::Direct(location), Some(path), Some(backup), _) => {
                let image = Image { path, volume: self.volume.as_deref(), skip_damaged: self.skip_damaged };
                read_directly(location, backup, Some(image))?.show(global)
            }
            (Route::Cluster(_), ..) => Err(CliError::new(
                Exit::Usage,
                "an image is read directly from the store",
                "give the repository's URL as --repository",
            )),
            (Route::Direct(_), ..) => Err(CliError::new(
                Exit::Usage,
                "a cluster restores only from its own repositories",
                "run `ashlar backup repository add` first, or use --image",
            )),
        }
    }

    fn request(&self, backup: String) -> BackupJobRequest {
        let policy = self.policy.clone();
        BackupJobRequest::Restore {
            backup,
            to: self.to.clone(),
            replicas: policy.replicas,
            erasure_code: policy.ec,
            min_replicas: policy.min_replicas,
            failure_domain: policy.failure_domain,
            class: policy.class,
            node_selector: policy.node_selector,
            any_node: policy.any_node,
            compression: policy.compress,
            thick: (policy.thick || policy.thin).then_some(policy.thick),
            no_dedup: policy.no_dedup,
            no_limits: policy.no_limits,
            no_labels: policy.no_labels,
            labels: policy.label.into_iter().collect(),
            skip_damaged: self.skip_damaged,
            encrypt: (policy.encrypt || policy.no_encrypt).then_some(policy.encrypt),
        }
    }
}

/// The file that a volume is restored to.
pub(super) struct Image<'a> {
    path: &'a Path,
    volume: Option<&'a str>,
    skip_damaged: bool,
}

/// The result of [`read_directly`], with the fields that an operation has for it.
#[derive(Serialize)]
pub(super) struct Read {
    pub description: String,
    state: OperationState,
    transferred_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    loss: Option<RestoreLoss>,
}

impl Read {
    pub fn show(&self, global: &Global) -> Result<(), CliError> {
        output::show(global.output, self, |it| {
            let state = it.state.as_str();
            let size = Bytes::new(it.transferred_bytes).rounded();
            format!("{}: {state}, {size}{}", it.description, operation::loss_table(it.loss.as_ref()))
        })?;
        operation::ensure_complete(self.loss.as_ref())
    }
}

/// Restores a backup to `image`, or else verifies it, in this process.
pub(super) fn read_directly(
    location: &BackupLocation,
    backup: &SnapshotName,
    image: Option<Image<'_>>,
) -> Result<Read, CliError> {
    let describe = |backup: &SnapshotName| match &image {
        Some(image) => format!("restore backup {backup} to {}", image.path.display()),
        None => format!("verify backup {backup}"),
    };
    let progress = Progress::default();
    let bar = operation::progress_bar(0);
    let work = async {
        let repository = Repository::open_without_cluster(location).await?;
        let backup = &repository.resolve(backup, None).await?;
        match &image {
            Some(it) => {
                repository.restore_image(backup, it.volume, it.path, it.skip_damaged, &progress).await?
            }
            None => repository.verify(backup, &progress).await?,
        }
        Ok(describe(backup))
    };
    let result = ashlar_backup::block_on(work, || {
        bar.set_length(progress.get().total_bytes);
        bar.set_position(progress.get().done_bytes);
    });
    bar.finish_and_clear();
    let description = result.map_err(|error| ClientError::from(error.into_api(describe(backup))))?;
    let loss = progress.loss();
    let state = if loss.is_some() { OperationState::Partial } else { OperationState::Done };
    Ok(Read { description, state, transferred_bytes: progress.get().transferred_bytes, loss })
}
