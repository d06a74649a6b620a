//! `ashlar snapshot`: snapshots of volume groups.

use ashlar_api::{DiffView, ExtentView, SnapshotList, SnapshotView};
use ashlar_client::Client;
use ashlar_config::Bytes;
use ashlar_state::{SnapshotVolumeName, VolumeName, name_in_group};
use clap::{Args, Subcommand};
use serde::Serialize;

use super::error::{CliError, Exit};
use super::output::{bytes_or_dash, count, fields, or_dash, time_ago};
use super::volume::loss;
use super::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Create a crash-consistent snapshot of all volumes of a group
    Create {
        /// The name of the new snapshot: GROUP@SNAPSHOT, or GROUP to name it after the time in UTC
        snapshot: String,
    },
    /// List snapshots, the oldest of each group first
    #[command(visible_alias = "ls")]
    List {
        /// The group; by default all groups
        group: Option<String>,
    },
    /// Show one snapshot
    Show {
        /// The snapshot: GROUP@SNAPSHOT
        snapshot: String,
    },
    /// List the extents that changed since a snapshot, or between two snapshots
    Diff(Diff),
    /// Restore a group's volumes, or one of them, to a snapshot; writes that no snapshot contains are lost
    Restore(Restore),
    /// Protect a snapshot from deletion and expiry, also with its volumes or its group
    Protect {
        /// The snapshot: GROUP@SNAPSHOT
        snapshot: String,
    },
    /// Lift the protection of a snapshot; its schedule may then delete it
    Unprotect {
        /// The snapshot: GROUP@SNAPSHOT
        snapshot: String,
    },
    /// Delete a snapshot; the volumes are unchanged
    #[command(visible_alias = "rm")]
    Delete {
        /// The snapshot: GROUP@SNAPSHOT
        snapshot: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Diff {
    /// The earlier snapshot: GROUP@SNAPSHOT, or GROUP@SNAPSHOT/VOLUME for one volume only
    from: String,
    /// The later snapshot: GROUP@SNAPSHOT; by default the live volumes
    to: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// The snapshot: GROUP@SNAPSHOT, or GROUP@SNAPSHOT/VOLUME for one volume only
    snapshot: String,
    /// Restore even if these volumes are attached; no host may have them mounted
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(command: SnapshotCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        SnapshotCommand::Create { snapshot } => {
            let snapshot = client.create_snapshot(&snapshot)?;
            output::show(global.output, &snapshot, |snapshot| {
                format!("created {} ({})", snapshot.name, count(snapshot.volumes.len() as u64, "volume"))
            })
        }
        SnapshotCommand::List { group } => {
            output::show(global.output, &client.snapshots(group.as_deref())?, list_table)
        }
        SnapshotCommand::Show { snapshot } => {
            output::show(global.output, &client.snapshot(&snapshot)?, show_table)
        }
        SnapshotCommand::Protect { snapshot } => {
            output::show(global.output, &client.set_snapshot_protection(&snapshot, true)?, |_| {
                format!("snapshot {snapshot} is protected")
            })
        }
        SnapshotCommand::Unprotect { snapshot } => {
            output::show(global.output, &client.set_snapshot_protection(&snapshot, false)?, |_| {
                format!("snapshot {snapshot} is not protected")
            })
        }
        SnapshotCommand::Diff(diff) => diff.run(&client, global),
        SnapshotCommand::Restore(restore) => restore.run(global),
        SnapshotCommand::Delete { snapshot } => delete(&snapshot, global),
    }
}

impl Restore {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let only = self.snapshot.split_once('/').filter(|(snapshot, _)| snapshot.contains('@'));
        let snapshot = client.snapshot(only.map_or(self.snapshot.as_str(), |(snapshot, _)| snapshot))?;
        let volumes: Vec<&str> = match only {
            Some((_, volume)) => {
                vec![snapshot.member(volume).map_err(ashlar_client::ClientError::from)?.volume.as_str()]
            }
            None => snapshot.volumes.iter().map(|member| member.volume.as_str()).collect(),
        };
        if !global.yes {
            loss::check_group(&client.group(&snapshot.group)?)?;
            let effect = loss::of_restore(&client, &snapshot, &volumes)?;
            let age = time_ago(snapshot.created_ms);
            output::confirm(
                false,
                &format!("{} will return to the snapshot ({age}). {effect}", volumes.join(", ")),
            )?;
        }
        let snapshot = client.restore_snapshot(&self.snapshot, self.force)?;
        output::show(global.output, &snapshot, |snapshot| {
            format!("restored {} to {}", volumes.join(", "), snapshot.name)
        })
    }
}

fn delete(name: &str, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let snapshot = client.snapshot(name)?;
    if !global.yes {
        loss::check_snapshot(&snapshot)?;
        let effect = loss::of_snapshot(&client, &snapshot);
        output::confirm(
            false,
            &format!("Snapshot {name} will be deleted; its volumes are not affected. {effect}"),
        )?;
    }
    client.delete_snapshot(name)?;
    output::show(global.output, &snapshot, |snapshot| match snapshot.exclusive_bytes {
        _ if !snapshot.clones.is_empty() => {
            format!("deleted {name}; its data stays until its clones are deleted or flattened")
        }
        Some(bytes) => format!("deleted {name}; {} will be reclaimed", Bytes::new(bytes).rounded()),
        None => format!("deleted {name}"),
    })
}

/// Output of `diff --output json`.
#[derive(Serialize)]
struct DiffReport {
    volumes: Vec<DiffView>,
}

impl Diff {
    fn run(self, client: &Client, global: &Global) -> Result<(), CliError> {
        let usage_error =
            |error| CliError::new(Exit::Usage, error, "specify GROUP@SNAPSHOT or GROUP@SNAPSHOT/VOLUME");
        let from: SnapshotVolumeName = self.from.parse().map_err(usage_error)?;
        let snapshot = from.snapshot.to_string();
        let volumes = match &from.volume {
            Some(volume) => vec![volume.to_string()],
            None => volume_names(&client.snapshot(&snapshot)?),
        };
        let mut report = DiffReport { volumes: Vec::new() };
        for volume in volumes {
            report.volumes.push(fetch_diff(client, &snapshot, self.to.as_deref(), &volume)?);
        }
        output::show(global.output, &report, diff_text)
    }
}

/// Returns the names of a snapshot's volumes, without the group prefix.
fn volume_names(snapshot: &SnapshotView) -> Vec<String> {
    let names = snapshot.volumes.iter().filter_map(|member| VolumeName::parse(&member.volume).ok());
    names.map(|name| name_in_group(&name).to_owned()).collect()
}

/// Fetches all pages of one volume's diff.
fn fetch_diff(client: &Client, from: &str, to: Option<&str>, volume: &str) -> Result<DiffView, CliError> {
    let mut diff = client.diff(from, to, Some(volume), 0)?;
    while let Some(offset) = diff.next_offset_bytes {
        let page = client.diff(from, to, Some(volume), offset)?;
        // Stop if the offset does not advance, so that a faulty node cannot cause an endless loop.
        diff.next_offset_bytes = page.next_offset_bytes.filter(|next| *next > offset);
        for extent in page.extents {
            match diff.extents.last_mut() {
                // Merge an extent that was split at a page boundary.
                Some(last) if last.offset_bytes + last.length_bytes == extent.offset_bytes => {
                    last.length_bytes += extent.length_bytes;
                }
                _ => diff.extents.push(extent),
            }
        }
    }
    Ok(diff)
}

fn diff_text(report: &DiffReport) -> String {
    let mut rows = Vec::new();
    for diff in &report.volumes {
        for ExtentView { offset_bytes, length_bytes } in &diff.extents {
            rows.push([diff.volume.clone(), offset_bytes.to_string(), length_bytes.to_string()]);
        }
    }
    let mut text = output::table(["VOLUME", "OFFSET", "LENGTH"], &[1, 2], rows);
    for diff in &report.volumes {
        let changed = diff.extents.iter().fold(0_u64, |sum, extent| sum.saturating_add(extent.length_bytes));
        let extents = count(diff.extents.len() as u64, "extent");
        text.push_str(&format!("\n{}: {} in {extents}", diff.volume, Bytes::new(changed).rounded()));
    }
    text
}

fn protection(snapshot: &SnapshotView) -> &'static str {
    match (snapshot.protected, snapshot.template) {
        (true, true) => "yes, template",
        (true, false) => "yes",
        (false, true) => "template",
        (false, false) => "no",
    }
}

fn list_table(list: &SnapshotList) -> String {
    let rows = list.snapshots.iter().map(|snapshot| {
        [
            snapshot.name.clone(),
            time_ago(snapshot.created_ms),
            snapshot.volumes.len().to_string(),
            bytes_or_dash(snapshot.exclusive_bytes),
            bytes_or_dash(snapshot.shared_bytes),
            or_dash(snapshot.clones.join(", ")),
            protection(snapshot).to_owned(),
        ]
    });
    let header = ["NAME", "CREATED", "VOLUMES", "EXCLUSIVE", "SHARED", "CLONES", "PROTECTED"];
    output::table(header, &[2, 3, 4], rows.collect())
}

fn show_table(snapshot: &SnapshotView) -> String {
    let volumes = snapshot
        .volumes
        .iter()
        .map(|member| format!("{} ({})", member.volume, Bytes::new(member.size_bytes).rounded()));
    fields(vec![
        ("Name", snapshot.name.clone()),
        ("Created", time_ago(snapshot.created_ms)),
        ("Volumes", volumes.collect::<Vec<_>>().join("\n")),
        ("Clones", or_dash(snapshot.clones.join("\n"))),
        ("Protected", protection(snapshot).to_owned()),
        ("Exclusive", bytes_or_dash(snapshot.exclusive_bytes)),
        ("Shared", bytes_or_dash(snapshot.shared_bytes)),
        ("ID", snapshot.id.to_string()),
    ])
}
