//! `ashlar group`: volume groups and their storage policy.

use ashlar_api::{
    Compression, GroupList, GroupView, RedundancyView, SalvageRequest, SalvageView, UpdateGroupRequest,
};
use ashlar_config::Bytes;
use ashlar_state::ErasureCode;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};

use super::error::CliError;
use super::output::{fields, or_dash, scrub, space_rows};
use super::selector::{Filter, check_match, format_labels, parse_label_change};
use super::volume::loss;
use super::{Global, operation, output};

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// List all groups
    #[command(visible_alias = "ls")]
    List(Filter),
    /// Show one group
    Show {
        /// The group
        group: String,
    },
    /// Change a group's compression, replication, erasure code or dedup domain, while hosts use it
    Set(Set),
    /// Set or remove labels, by which other commands select groups with --selector
    Label {
        /// The group
        group: String,
        /// KEY=VALUE sets a label, and KEY- removes it
        #[arg(required = true, value_name = "LABEL", value_parser = parse_label_change)]
        labels: Vec<(String, Option<String>)>,
    },
    /// Rename a group with all its volumes and snapshots; attached hosts do not notice
    Rename {
        /// The group
        group: String,
        /// The new name
        to: String,
    },
    /// Delete a group with all its volumes, snapshots and schedules
    ///
    /// Either all or none are deleted. Clones in other groups, and backups in repositories, stay.
    #[command(visible_alias = "rm")]
    Delete {
        /// The group
        group: String,
        /// Detach its volumes and snapshots first; no host may have them mounted
        #[arg(long)]
        force: bool,
    },
    /// Protect a group's volumes from being deleted, shrunk or restored, even with --force
    ///
    /// Its snapshots can still be deleted, and expire; see `ashlar snapshot protect`.
    Protect {
        /// The group
        group: String,
    },
    /// Lift the protection of a group
    Unprotect {
        /// The group
        group: String,
    },
    /// Make another node the owner of a group; returns when that node serves it
    ///
    /// If the node has no replica, one moves there in the background. Unless the group is pinned, the cluster may
    /// move it again.
    Move {
        /// The group
        group: String,
        /// The new owner
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Deduplicate, defragment, compact and encode a group now, instead of in the background
    ///
    /// The other groups of its dedup domain take part in the deduplication. Host I/O continues, but is slower.
    Optimize {
        /// The group
        group: String,
        /// Wait until the operation ends; fails if the operation fails
        #[arg(long)]
        watch: bool,
    },
    /// Open an offline group from the replicas that are reachable, even if they lack acknowledged writes
    ///
    /// Says what is lost, and asks for confirmation. First try to bring the missing nodes and devices back.
    Salvage {
        /// The group
        group: String,
        /// If its replicas have diverged, continue the history that this node has
        #[arg(long, value_name = "NODE")]
        keep: Option<String>,
        /// Only say what would be lost
        #[arg(long)]
        dry_run: bool,
    },
    /// Keep a group on one node whenever that node is up
    Pin {
        /// The group
        group: String,
        /// The node, to which the group moves in the background; by default its present owner
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Let a pinned group move again
    Unpin {
        /// The group
        group: String,
    },
}

#[derive(Args, Debug)]
#[command(group(
    ArgGroup::new("change").required(true).multiple(true)
        .args(["compress", "replicas", "ec", "min_replicas", "failure_domain", "class", "node_selector", "any_node", "dedup"])
))]
pub(crate) struct Set {
    /// The group
    group: String,
    /// Compression of future writes: zstd compresses better than lz4, but uses more CPU for writes and reads
    #[arg(long, value_name = "ALGORITHM", value_parser = compression_parser())]
    compress: Option<Compression>,
    /// Number of replicas, each in its own failure domain; new ones are filled in the background
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    replicas: Option<u8>,
    /// Convert to an erasure code with K data and M parity shards, such as 4+2, in the background; --replicas
    /// converts back
    #[arg(long, value_name = "K+M", conflicts_with = "replicas")]
    ec: Option<String>,
    /// Writes wait while fewer replicas than this accept them; returns to its default if only --replicas changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    min_replicas: Option<u8>,
    /// The unit of failure that no two replicas have in common: device, node, or a node label such as rack
    #[arg(long, value_name = "DOMAIN")]
    failure_domain: Option<String>,
    /// Move the data to devices of this class in the background: nvme, ssd, hdd, flash (nvme and ssd), any, or a name that
    /// devices were given
    #[arg(long)]
    class: Option<String>,
    /// Move the data to nodes whose labels match in the background, such as zone=a,tier!=edge
    #[arg(long, value_name = "SELECTOR")]
    node_selector: Option<String>,
    /// Remove the node selector
    #[arg(long, conflicts_with = "node_selector")]
    any_node: bool,
    /// Join this dedup domain; existing data is deduplicated in the background. A group cannot leave its domain
    #[arg(long, value_name = "DOMAIN")]
    dedup: Option<String>,
}

/// Returns the parser for compression algorithm names.
pub(crate) fn compression_parser() -> impl TypedValueParser<Value = Compression> {
    PossibleValuesParser::new(Compression::ALL.map(Compression::as_str)).map(|word| {
        let found = Compression::ALL.into_iter().find(|compression| compression.as_str() == word);
        found.expect("clap accepts only the listed values")
    })
}

/// Joins the first few of `names`, and counts the others.
pub(super) fn listed(names: &[String]) -> String {
    const NAMES_MAX: usize = 20;
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

fn delete(name: &str, force: bool, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let group = client.group(name)?;
    let snapshots = if group.snapshots > 0 { client.snapshots(Some(name))?.snapshots } else { Vec::new() };
    loss::check_group(&group)?;
    snapshots.iter().try_for_each(loss::check_snapshot)?;
    let mut contents = format!("its volumes ({})", listed(&group.volumes));
    if !snapshots.is_empty() {
        let names: Vec<_> = snapshots.into_iter().map(|it| it.name).collect();
        contents.push_str(&format!(" and snapshots ({})", listed(&names)));
    }
    if !global.yes {
        let effect = loss::of_group(&client, &group)?;
        let hosts = if force { " Hosts lose the attached volumes at once." } else { "" };
        let action =
            format!("Group {name} will be deleted with {contents}, and with its schedules. {effect}{hosts}");
        output::confirm(false, &action)?;
    }
    client.delete_group(name, force)?;
    output::show(global.output, &group, |_| format!("deleted group {name} with {contents}"))
}

pub(crate) fn run(command: GroupCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        GroupCommand::List(Filter { selector }) => {
            let list = client.select_groups(selector.as_ref())?;
            check_match(selector.as_ref(), list.groups.len())?;
            output::show(global.output, &list, list_table)
        }
        GroupCommand::Label { group, labels } => {
            let request = UpdateGroupRequest { labels: labels.into_iter().collect(), ..Default::default() };
            output::show(global.output, &client.update_group(&group, &request)?, |group| {
                format!("labels of {}: {}", group.name, format_labels(&group.labels, ","))
            })
        }
        GroupCommand::Salvage { group, keep, dry_run } => {
            let text = |it: &SalvageView| {
                format!("Group {} is offline: {}\n{}", it.group, it.cause, it.effects.join("\n"))
            };
            let plan = client.salvage_group(&group, &SalvageRequest { keep: keep.clone(), dry_run: true })?;
            client.forget_changes();
            if dry_run {
                return output::show(global.output, &plan, text);
            }
            output::confirm(global.yes, &text(&plan))?;
            let done = client.salvage_group(&group, &SalvageRequest { keep, dry_run })?;
            output::show(global.output, &done, |it| {
                format!("{}\n`ashlar status` shows when it is served", text(it))
            })
        }
        GroupCommand::Delete { group, force } => delete(&group, force, global),
        GroupCommand::Protect { group } => {
            output::show(global.output, &client.set_group_protection(&group, true)?, |_| {
                format!("group {group} is protected")
            })
        }
        GroupCommand::Unprotect { group } => {
            output::show(global.output, &client.set_group_protection(&group, false)?, |_| {
                format!("group {group} is not protected")
            })
        }
        GroupCommand::Show { group } => output::show(global.output, &client.group(&group)?, show_table),
        GroupCommand::Set(set) => {
            let Set {
                group,
                compress,
                replicas,
                ec,
                min_replicas,
                failure_domain,
                class,
                node_selector,
                any_node,
                dedup,
            } = set;
            let changes_devices = class.is_some() || node_selector.is_some() || any_node;
            let changes_replication = replicas.or(min_replicas).is_some() || failure_domain.is_some();
            let changes_code = ec.is_some();
            let request = UpdateGroupRequest {
                compression: compress,
                replicas,
                erasure_code: ec,
                min_replicas,
                failure_domain,
                class,
                node_selector,
                any_node,
                dedup,
                ..Default::default()
            };
            let changes_redundancy = changes_replication || changes_code;
            if changes_redundancy
                && !global.yes
                && let Some(effect) = weakening(&client.group(&group)?, &request)
            {
                output::confirm(false, &effect)?;
            }
            let group = client.update_group(&group, &request)?;
            output::show(global.output, &group, |group| {
                let compression = format!("compression of {}: {}", group.name, group.compression.as_str());
                let replicas = format!("replicas of {}: {}", group.name, replication(group));
                let code = erasure_code(group).map(|code| format!("erasure code of {}: {code}", group.name));
                let lines = [
                    compress.map(|_| compression),
                    code.filter(|_| changes_code),
                    changes_replication.then_some(replicas),
                    changes_redundancy.then(|| format!("redundancy: {}", RedundancyView::of_view(group))),
                    changes_devices.then(|| format!("devices of {}: {}", group.name, devices(group))),
                    request.dedup.as_ref().map(|domain| format!("dedup domain of {}: {domain}", group.name)),
                ];
                lines.into_iter().flatten().collect::<Vec<_>>().join("\n")
            })
        }
        GroupCommand::Rename { group, to } => {
            output::show(global.output, &client.rename_group(&group, &to)?, |_| {
                format!("renamed {group} to {to}")
            })
        }
        GroupCommand::Move { group, to } => {
            let group = client.move_group(&group, &to)?;
            output::show(global.output, &group, |group| format!("owner of {}: {}", group.name, group.owner))
        }
        GroupCommand::Optimize { group, watch } => {
            operation::wait_or_show(client.optimize_group(&group)?, watch, global)
        }
        GroupCommand::Pin { group, to } => {
            output::show(global.output, &client.pin_group(&group, to.as_deref())?, pin_summary)
        }
        GroupCommand::Unpin { group } => {
            output::show(global.output, &client.unpin_group(&group)?, pin_summary)
        }
    }
}

/// Describes the failures that `group` would no longer survive after `request`, if there are any.
fn weakening(group: &GroupView, request: &UpdateGroupRequest) -> Option<String> {
    let before = RedundancyView::of_view(group);
    let tolerated_failures = match (&request.erasure_code, request.replicas) {
        // The cluster refuses an invalid code.
        (Some(code), _) => ErasureCode::parse(code).ok()?.parity(),
        (None, Some(replicas)) => replicas - 1,
        (None, None) => before.tolerated_failures,
    };
    let old_domain = before.failure_domain.as_str();
    let new_domain = request.failure_domain.as_deref().unwrap_or(old_domain);
    // Every label spreads over nodes too, but two labels say nothing about each other.
    let keeps_spread = new_domain == old_domain
        || old_domain == "device"
        || (old_domain == "node" && new_domain != "device");
    let mut effects = Vec::new();
    if tolerated_failures < before.tolerated_failures {
        effects.push(match tolerated_failures {
            0 => "Afterwards, the loss of one device loses data.".to_owned(),
            count => format!("Afterwards, only {count} may be lost."),
        });
    }
    if !keeps_spread && before.tolerated_failures > 0 {
        effects.push(format!("The group may no longer survive the loss of one {old_domain}."));
    }
    (!effects.is_empty()).then(|| format!("Group {} has {before}. {}", group.name, effects.join(" ")))
}

fn pin_summary(group: &GroupView) -> String {
    match &group.pinned {
        Some(node) => format!("{} is pinned to node {node}", group.name),
        None => format!("{} is not pinned", group.name),
    }
}

/// Formats the replica count and, if the replicas are assigned to nodes, their placement.
fn replication(group: &GroupView) -> String {
    if group.replica_nodes.is_empty() {
        return group.replicas.to_string();
    }
    let mut nodes = group.replica_nodes.clone();
    nodes.dedup();
    let nodes = nodes.join(", ");
    let domain = &group.failure_domain;
    format!("{} on {nodes}; at least {} for writes, spread by {domain}", group.replicas, group.min_replicas)
}

/// Formats the class and the node selector.
fn devices(group: &GroupView) -> String {
    let selector = group.node_selector.as_ref().map(|selector| format!(", on nodes that match {selector}"));
    or_dash(group.class.clone().unwrap_or_default()) + &selector.unwrap_or_default()
}

/// Formats the erasure code, if there is one, and the placement of the shards.
fn erasure_code(group: &GroupView) -> Option<String> {
    let code = group.erasure_code.as_ref()?;
    let mut nodes = group.shard_nodes.clone();
    nodes.dedup();
    Some(format!("{code} on {}", nodes.join(", ")))
}

fn list_table(list: &GroupList) -> String {
    let rows = list.groups.iter().map(|group| {
        [
            group.name.clone(),
            group.volumes.len().to_string(),
            Bytes::new(group.size_bytes).rounded(),
            group.snapshots.to_string(),
            group.compression.as_str().to_owned(),
            group.erasure_code.clone().unwrap_or_else(|| group.replicas.to_string()),
            or_dash(group.class.clone().unwrap_or_default()),
            group.health.as_str().to_owned(),
            output::space_cell(&group.space, group.last_known, |it| it.logical_bytes),
            output::space_cell(&group.space, group.last_known, |it| it.physical_bytes),
            group.owner.clone(),
            if group.encrypted { "yes" } else { "no" }.to_owned(),
            format_labels(&group.labels, ","),
        ]
    });
    let header = [
        "NAME",
        "VOLUMES",
        "SIZE",
        "SNAPSHOTS",
        "COMPRESSION",
        "REPLICAS",
        "CLASS",
        "HEALTH",
        "LOGICAL",
        "PHYSICAL",
        "OWNER",
        "ENCRYPTED",
        "LABELS",
    ];
    output::table(header, &[1, 2, 3, 8, 9], rows.collect())
        + &output::last_known_note(list.groups.iter().filter_map(|it| Some(it.last_known?.age_ms)))
}

fn show_table(group: &GroupView) -> String {
    let mut rows = vec![
        ("Name", group.name.clone()),
        ("Owner", group.owner.clone()),
        ("Volumes", or_dash(group.volumes.join("\n"))),
        ("Size", Bytes::new(group.size_bytes).rounded()),
        ("Snapshots", group.snapshots.to_string()),
        ("Compression", group.compression.as_str().to_owned()),
        ("Encrypted", if group.encrypted { "yes" } else { "no" }.to_owned()),
        ("Protected", if group.protected { "yes" } else { "no" }.to_owned()),
        ("Replicas", replication(group)),
        ("Class", devices(group)),
        ("Health", group.health.as_str().to_owned()),
        ("Lanes", group.lanes.to_string()),
    ];
    rows.extend((!group.labels.is_empty()).then(|| ("Labels", format_labels(&group.labels, "\n"))));
    let role = if group.is_block_store { "Block store of" } else { "Dedup domain" };
    rows.extend(group.dedup.clone().map(|domain| (role, domain)));
    rows.extend(group.pinned.clone().map(|node| ("Pinned to", node)));
    rows.extend(erasure_code(group).map(|code| ("Erasure code", code)));
    let stripes = Some(group.outdated_stripes).filter(|stripes| *stripes > 0);
    rows.extend(stripes.map(|stripes| ("Converting", format!("{stripes} stripes left"))));
    rows.extend(
        (group.moving_bytes > 0)
            .then(|| ("Moving", format!("{} left", Bytes::new(group.moving_bytes).rounded()))),
    );
    for (name, first, further) in [
        ("Copysets", &group.replica_nodes, &group.further_copysets),
        ("Shard copysets", &group.shard_nodes, &group.further_shard_copysets),
    ] {
        let copysets: Vec<_> = [first].into_iter().chain(further).map(|nodes| nodes.join(", ")).collect();
        rows.extend((!further.is_empty()).then(|| (name, copysets.join("\n"))));
    }
    for (name, nodes) in [
        ("Moving off", &group.draining_nodes),
        ("Misplaced on", &group.misplaced_nodes),
        ("Spares", &group.spare_nodes),
        ("Shards leaving", &group.draining_shard_nodes),
        ("Clones", &group.clones),
    ] {
        rows.extend((!nodes.is_empty()).then(|| (name, nodes.join(", "))));
    }
    rows.extend(space_rows(&group.space, group.last_known));
    rows.extend(group.scrub.map(|scrubbed| ("Scrub", scrub(scrubbed))));
    rows.extend((!group.findings.is_empty()).then(|| ("Findings", output::findings(&group.findings))));
    fields(rows)
}
