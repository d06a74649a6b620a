//! `ashlar cluster`: join tokens, the CA, and backups of the control state.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_api::codes::protection;
use ashlar_api::{CreateJoinTokenRequest, Finding, JoinTokenList, Phase};
use ashlar_config::{Bytes, duration};
use clap::Subcommand;
use serde::Serialize;

use super::error::{CliError, Exit};
use super::security::rotation::{self, CaCommand};
use super::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Print a token with which a node can join the cluster, or list or revoke such tokens
    ///
    /// Pass it to `ashlar serve --join-file` on the new node. Its holder gains full control of the cluster.
    #[command(args_conflicts_with_subcommands = true)]
    JoinToken {
        #[command(subcommand)]
        command: Option<JoinTokenCommand>,
        /// Admit any number of nodes, until the token expires or is revoked, or a node is removed
        #[arg(long)]
        reusable: bool,
        /// Lifetime of the token, from 1s to 168h; by default 1h. With --reusable up to 8760h; by default 24h
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        valid_for: Option<Duration>,
    },
    /// Show or rotate the cluster's certificate authority
    #[command(subcommand)]
    Ca(CaCommand),
    /// Write a backup of the control state, for `ashlar serve --restore`
    ///
    /// The backup has the definitions of all objects and the cluster's secrets, but no data of volumes.
    Backup {
        /// The file to create, with mode 0600; it must not exist
        file: PathBuf,
    },
    /// End a recovery without the nodes and devices that it still waits for
    ///
    /// Those nodes must be stopped. They can join later. Groups that may lack writes without them stay offline.
    Resume,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JoinTokenCommand {
    /// List the tokens that have not expired, and the nodes that have joined with them
    #[command(visible_alias = "ls")]
    List,
    /// Revoke a token; the nodes that have joined with it remain members
    Revoke {
        /// The token's id, from `ashlar cluster join-token list`
        id: String,
    },
}

/// A backup that was written.
#[derive(Serialize)]
struct Backup {
    file: String,
    size_bytes: u64,
}

pub(crate) fn run(command: ClusterCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        ClusterCommand::JoinToken { command: Some(JoinTokenCommand::List), .. } => {
            output::show(global.output, &client.join_tokens()?, token_table)
        }
        ClusterCommand::JoinToken { command: Some(JoinTokenCommand::Revoke { id }), .. } => {
            let revoked = client.revoke_join_token(&id)?;
            output::show(global.output, &revoked, |token| format!("revoked join token {}", token.id))
        }
        ClusterCommand::JoinToken { command: None, reusable, valid_for } => {
            let valid_for_ms = valid_for.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
            let created = client.create_join_token(&CreateJoinTokenRequest { valid_for_ms, reusable })?;
            output::show(global.output, &created, |created| created.token.clone())
        }
        ClusterCommand::Ca(command) => rotation::run(command, global),
        ClusterCommand::Resume => {
            let status = client.status()?;
            if status.node.phase == Phase::Recovering {
                output::confirm(global.yes, &resumption_effect(&status.findings))?;
            }
            client.resume_cluster()?;
            output::show(global.output, &client.status()?, |_| {
                "the cluster is opening its groups; see `ashlar status`".into()
            })
        }
        ClusterCommand::Backup { file } => {
            let bytes = client.backup()?;
            write_secret(&file, &bytes).map_err(|error| {
                let summary = format!("cannot write the backup to {}: {error}", file.display());
                match error.kind() {
                    io::ErrorKind::AlreadyExists => {
                        CliError::new(Exit::InUse, summary, "choose another name")
                    }
                    _ => CliError::new(Exit::Failed, summary, ""),
                }
            })?;
            let backup = Backup { file: file.display().to_string(), size_bytes: bytes.len() as u64 };
            output::show(global.output, &backup, |backup| {
                let size = Bytes::new(backup.size_bytes).rounded();
                format!("wrote {} ({size}); it contains the cluster's secrets", backup.file)
            })
        }
    }
}

/// Says what a recovery with these `findings` would continue without, and which data is then at risk.
fn resumption_effect(findings: &[Finding]) -> String {
    let mut lines = Vec::new();
    for definition in [
        &protection::RECOVERY_WITHOUT_STATE,
        &protection::RECOVERY_INCOMPLETE,
        &protection::RECOVERY_WAITS_FOR_NODE,
        &protection::RECOVERY_WAITS_FOR_DEVICES,
        &protection::RECOVERY_DISK_PASSED_OVER,
    ] {
        for finding in findings.iter().filter(|finding| finding.is(definition)) {
            lines.extend([&finding.cause].into_iter().chain(&finding.impact).cloned().map(output::printable));
        }
    }
    format!(
        "{}\nThe absent nodes must be stopped. Resuming deletes no data. But if only the absent devices know of a new \
         group, or that a group has moved to them, the cluster continues without those writes.",
        lines.join("\n")
    )
}

fn token_table(list: &JoinTokenList) -> String {
    let rows = list.tokens.iter().map(|token| {
        let kind = if token.reusable { "reusable" } else { "one-time" };
        let nodes = output::or_dash(token.nodes.join(","));
        [token.id.clone(), kind.to_owned(), output::time_until(token.expires_at_ms), nodes]
    });
    output::table(["ID", "KIND", "EXPIRES IN", "NODES"], &[], rows.collect())
}

/// Durably creates a file that only its owner can read. Removes it if it cannot be written in full.
fn write_secret(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes).and_then(|()| file.sync_all()).inspect_err(|_| drop(fs::remove_file(path)))?;
    File::open(path.with_file_name("."))?.sync_all()
}
