//! `ashlar group`: volume groups and their storage policy.

use ashlar_config::Bytes;
use ashlar_control::api::{Compression, GroupList, GroupView, UpdateGroupRequest};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};

use super::error::CliError;
use super::output::{bytes_or_dash, fields, or_dash, scrub, space_rows};
use super::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// List all groups
    #[command(visible_alias = "ls")]
    List,
    /// Show one group
    Show {
        /// The group
        group: String,
    },
    /// Change a group's storage policy for future writes
    Set(Set),
}

#[derive(Args, Debug)]
pub(crate) struct Set {
    /// The group
    group: String,
    /// Block compression: zstd compresses better than lz4, but uses more CPU for writes and reads
    #[arg(long, value_name = "ALGORITHM", required = true, value_parser = compression_parser())]
    compress: Compression,
}

/// Returns the parser for compression algorithm names.
pub(crate) fn compression_parser() -> impl TypedValueParser<Value = Compression> {
    PossibleValuesParser::new(Compression::ALL.map(Compression::as_str)).map(|word| {
        let found = Compression::ALL.into_iter().find(|compression| compression.as_str() == word);
        found.expect("clap accepts only the listed values")
    })
}

pub(crate) fn run(command: GroupCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        GroupCommand::List => output::show(global.output, &client.groups()?, list_table),
        GroupCommand::Show { group } => output::show(global.output, &client.group(&group)?, show_table),
        GroupCommand::Set(Set { group, compress }) => {
            let request = UpdateGroupRequest { compression: Some(compress) };
            let group = client.update_group(&group, &request)?;
            output::show(global.output, &group, |group| {
                format!("compression of {}: {}", group.name, group.compression.as_str())
            })
        }
    }
}

fn list_table(list: &GroupList) -> String {
    let rows = list.groups.iter().map(|group| {
        [
            group.name.clone(),
            group.volumes.len().to_string(),
            Bytes::new(group.size_bytes).rounded(),
            group.snapshots.to_string(),
            group.compression.as_str().to_owned(),
            group.replicas.to_string(),
            group.health.as_str().to_owned(),
            bytes_or_dash(group.space.logical_bytes),
            bytes_or_dash(group.space.physical_bytes),
            group.owner.clone(),
        ]
    });
    let header = [
        "NAME",
        "VOLUMES",
        "SIZE",
        "SNAPSHOTS",
        "COMPRESSION",
        "REPLICAS",
        "HEALTH",
        "LOGICAL",
        "PHYSICAL",
        "OWNER",
    ];
    output::table(header, &[1, 2, 3, 7, 8], rows.collect())
}

fn show_table(group: &GroupView) -> String {
    let mut rows = vec![
        ("Name", group.name.clone()),
        ("Owner", group.owner.clone()),
        ("Volumes", or_dash(group.volumes.join("\n"))),
        ("Size", Bytes::new(group.size_bytes).rounded()),
        ("Snapshots", group.snapshots.to_string()),
        ("Compression", group.compression.as_str().to_owned()),
        ("Replicas", group.replicas.to_string()),
        ("Health", group.health.as_str().to_owned()),
        ("Lanes", group.lanes.to_string()),
    ];
    rows.extend(space_rows(&group.space));
    rows.extend(group.scrub.map(|scrubbed| ("Scrub", scrub(scrubbed))));
    fields(rows)
}
