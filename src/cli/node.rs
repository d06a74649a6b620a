//! `ashlar node`: the nodes of the cluster.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ashlar_api::{
    ErrorCode, MaintenanceRequest, MemberList, MemberState, MemberView, NodeRole, SolePathList,
    UpdateNodeRequest,
};
use ashlar_config::{Bytes, duration};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};

use super::error::{CliError, Exit};
use super::output::{count, fields, or_dash, time_ago, time_until};
use super::selector::{format_labels, parse_label};
use super::{Global, output, status};

/// The time for which `node maintenance` waits for the next group to leave the node.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of hosts' paths that a question lists.
const PATHS_LISTED_MAX: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List all nodes
    #[command(visible_alias = "ls")]
    List,
    /// Show one node
    Show {
        /// The node
        node: String,
    },
    /// Change a node's roles or labels
    ///
    /// At its next startup, the node reapplies the roles and labels that its configuration file sets.
    Set(Set),
    /// List the hosts that would lose their only path if a node stopped
    SolePaths {
        /// The node
        node: String,
    },
    /// Move all replicas off a node, in the background and without a loss of redundancy
    ///
    /// Asks for confirmation if hosts have their only path through the node.
    Drain {
        /// The node
        node: String,
        /// Show progress until the node has no replicas left
        #[arg(long)]
        watch: bool,
        /// Let the node take replicas again
        #[arg(long, conflicts_with = "watch")]
        cancel: bool,
    },
    /// Prepare a node for a reboot; returns when it may be stopped
    ///
    /// The node hands over its groups and gets no new ones. Its replicas stay, and are not rebuilt elsewhere
    /// while the maintenance lasts. Asks for confirmation if hosts have their only path through the node.
    Maintenance(Maintenance),
    /// Replace the key with which a node authenticates to its peers; returns once the previous one is refused
    ///
    /// I/O continues. The rotation waits for nodes that are down, and revokes all join tokens.
    RotateKey {
        /// The node
        node: String,
    },
    /// Drain another node, and remove it from the cluster for good
    ///
    /// If the command is interrupted, the drain continues; repeat the command to remove the node. It can join
    /// again only with an empty data directory and a new token: the removal revokes all join tokens.
    #[command(visible_alias = "rm")]
    Remove {
        /// The node
        node: String,
        /// Show the progress of the drain
        #[arg(long)]
        watch: bool,
        /// Remove a lost node without a drain; volumes that only it has stay listed, and are unavailable
        #[arg(long)]
        force: bool,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Maintenance {
    /// The node
    node: String,
    /// The time after which the maintenance ends by itself, from 1s to 7days [default: 1h]
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    duration: Option<Duration>,
    /// Proceed although stopping the node would interrupt I/O
    #[arg(long)]
    force: bool,
    /// End the maintenance
    #[arg(long, conflicts_with_all = ["duration", "force"])]
    end: bool,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("change").args(["roles", "label", "remove_label"]).required(true).multiple(true)))]
pub(crate) struct Set {
    /// The node
    node: String,
    /// All roles of the node, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = role_parser())]
    roles: Option<Vec<NodeRole>>,
    /// Set a label (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Remove a label (repeatable)
    #[arg(long, value_name = "KEY")]
    remove_label: Vec<String>,
}

fn role_parser() -> impl TypedValueParser<Value = NodeRole> {
    PossibleValuesParser::new(NodeRole::ALL.map(NodeRole::as_str)).map(|word| {
        NodeRole::ALL
            .into_iter()
            .find(|role| role.as_str() == word)
            .expect("clap accepts only the listed values")
    })
}

pub(crate) fn run(command: NodeCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        NodeCommand::List => output::show(global.output, &client.nodes()?, list_table),
        NodeCommand::Show { node } => output::show(global.output, &client.node(&node)?, show_table),
        NodeCommand::SolePaths { node } => {
            output::show(global.output, &client.sole_paths(&node)?, paths_table)
        }
        NodeCommand::Drain { node, watch, cancel } => {
            if !cancel {
                confirm_paths(&node, global.yes, global)?;
            }
            let mut node = client.drain_node(&node, !cancel)?;
            if watch {
                node = await_drained(&node.name, true, global)?;
            }
            output::show(global.output, &node, |node| match (node.draining, node.replicas) {
                (false, _) => format!("node {} takes replicas again", node.name),
                (true, 0) => format!("node {} is drained", node.name),
                (true, left) => format!("draining node {}: {} left", node.name, count(left, "replica")),
            })
        }
        NodeCommand::Maintenance(arguments) => maintenance(&arguments, global),
        NodeCommand::RotateKey { node } => super::security::rotation::rotate_key(&node, global),
        NodeCommand::Remove { node, watch, force } => remove(&node, watch, force, global),
        NodeCommand::Set(Set { node, roles, label, remove_label }) => {
            let removed = remove_label.into_iter().map(|key| (key, None));
            let labels = removed.chain(label.into_iter().map(|(key, value)| (key, Some(value)))).collect();
            let request = UpdateNodeRequest { roles: roles.map(|roles| roles.into_iter().collect()), labels };
            output::show(global.output, &client.update_node(&node, &request)?, |node| {
                format!(
                    "node {} has the roles {}; labels: {}",
                    node.name,
                    self::roles(node),
                    format_labels(&node.labels, ",")
                )
            })
        }
    }
}

/// Says which gateways did not answer, if any.
fn unreported_note(list: &SolePathList) -> Option<String> {
    (!list.unreported_nodes.is_empty()).then(|| {
        format!(
            "the paths through these nodes are unknown, because they did not answer: {}",
            list.unreported_nodes.join(", ")
        )
    })
}

fn paths_table(list: &SolePathList) -> String {
    let rows = list.paths.iter().map(|path| {
        [
            or_dash(path.host.clone().unwrap_or_default()),
            path.initiator.clone(),
            path.target.clone(),
            path.reason.clone(),
        ]
    });
    let table = output::table(["HOST", "INITIATOR", "TARGET", "REASON"], &[], rows.collect());
    unreported_note(list).into_iter().fold(table, |table, note| format!("{table}\n{note}"))
}

/// Names on standard error the hosts that have their only path through the node `name`. Returns whether there are any.
fn warn_of_paths(name: &str, global: &Global) -> Result<bool, CliError> {
    let list = global.client().sole_paths(name)?;
    let listed = list.paths.iter().take(PATHS_LISTED_MAX).map(|path| {
        let host = path.host.as_ref().unwrap_or(&path.initiator);
        let target = &path.target;
        format!("host {host} reaches target {target} only through node {name}: {}", path.reason)
    });
    let more = list.paths.len().saturating_sub(PATHS_LISTED_MAX);
    let more = (more > 0).then(|| format!("`ashlar node sole-paths {name}` lists {more} more"));
    for line in listed.chain(more).chain(unreported_note(&list)) {
        output::print_stderr(&format!("warning: {}", output::printable(line)));
    }
    Ok(!list.paths.is_empty())
}

/// Asks for confirmation, unless `is_accepted`, if hosts have their only path through the node `name`.
fn confirm_paths(name: &str, is_accepted: bool, global: &Global) -> Result<(), CliError> {
    let has_hosts = warn_of_paths(name, global)?;
    output::confirm(
        is_accepted || !has_hosts,
        &format!("The I/O of these hosts will stop when node {name} does."),
    )
}

/// Polls a node until `is_done` accepts it.
fn await_node(
    name: &str,
    watch: bool,
    global: &Global,
    mut is_done: impl FnMut(&MemberView) -> bool,
) -> Result<MemberView, CliError> {
    let status = status::poll_until(global, watch, |status| {
        status.nodes.iter().find(|node| node.name == name).is_none_or(&mut is_done)
    })?;
    let node = status.nodes.into_iter().find(|node| node.name == name);
    node.ok_or_else(|| CliError::new(Exit::NotFound, format!("node {name} was removed meanwhile"), ""))
}

fn await_drained(name: &str, watch: bool, global: &Global) -> Result<MemberView, CliError> {
    let node = await_node(name, watch, global, |node| node.replicas == 0 || !node.draining)?;
    match node.draining {
        true => Ok(node),
        false => Err(CliError::new(Exit::Failed, format!("the drain of node {name} was cancelled"), "")),
    }
}

fn remove(name: &str, watch: bool, force: bool, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let node = client.node(name)?;
    // A node cannot remove itself.
    let client = client.without(&node.api_address.map(|it| it.to_string()).unwrap_or_default());
    warn_of_paths(name, global)?;
    let action = format!("Node {name} will be removed from the cluster for good.");
    let revokes = client.join_tokens().is_ok_and(|list| list.tokens.iter().any(|token| token.reusable));
    let removal = output::with_current_loss(global.yes, || {
        if force {
            let loss = client.node_loss(name)?;
            output::confirm_loss(global.yes, &action, &loss)?;
            return Ok(client.remove_node(name, Some(&loss)));
        }
        output::confirm(global.yes, &action)?;
        match client.remove_node(name, None) {
            // All other refusals come first, so that a node is not drained in vain.
            Err(error) if error.detail.code == ErrorCode::NodeNotDrained => {
                let hint = "  help: if the node is lost for good, use --force";
                client.drain_node(name, true).map_err(|error| match client.node(name) {
                    Ok(node) if node.state != MemberState::Up => CliError::from(error).append(hint),
                    _ => error.into(),
                })?;
                await_drained(name, watch, global)?;
                Ok(client.remove_node(name, None))
            }
            reply => Ok(reply),
        }
    })?;
    if !removal.unconfirmed_nodes.is_empty() {
        output::print_stderr(&output::printable(format!(
            "warning: these nodes have not confirmed the removal: {}. Each trusts node {name} until it reaches \
             another member. If {name} may be in the wrong hands, keep it off their network until then",
            removal.unconfirmed_nodes.join(", ")
        )));
    }
    if removal.is_issuer_due {
        output::print_stderr(&output::printable(format!(
            "warning: all clients trust node {name} until the API has new certificates. The cluster creates them \
             as soon as a node that can read the CA's key is up"
        )));
    }
    if removal.has_ca_key {
        output::print_stderr(&output::printable(format!(
            "warning: node {name} has the key of the CA, with which it can pose as the API to other software, and \
             to Ashlar clients that have not reached the cluster since. Erase its data directory, or else rotate \
             the CA, beginning with `ashlar cluster ca prepare`"
        )));
    }
    let note =
        if revokes { "; the reusable join tokens were revoked, so new nodes need a new one" } else { "" };
    output::show(global.output, &node, |node| format!("removed {}{note}", node.name))
}

fn maintenance(arguments: &Maintenance, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let name = &arguments.node;
    let force = arguments.force;
    if arguments.end {
        let node = client.end_maintenance(name)?;
        return output::show(global.output, &node, |node| format!("node {} is in service", node.name));
    }
    confirm_paths(name, global.yes || force, global)?;
    let duration_ms = arguments.duration.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
    let mut node = client.start_maintenance(name, &MaintenanceRequest { duration_ms, force })?;
    if !force {
        let mut progress = (node.owned_groups, Instant::now());
        node = await_node(name, false, global, |node| {
            if node.owned_groups < progress.0 {
                progress = (node.owned_groups, Instant::now());
            }
            node.owned_groups == 0 || progress.1.elapsed() > HANDOVER_TIMEOUT
        })?;
    }
    if node.owned_groups > 0 && !force {
        let summary = format!("node {name} still serves {}", count(node.owned_groups, "group"));
        return Err(CliError::new(Exit::Failed, summary, "see `ashlar group list`, and repeat the command"));
    }
    output::show(global.output, &node, |node| {
        let left = node.maintenance_until_ms.map_or_else(|| "0 s".to_owned(), time_until);
        format!("node {name} is in maintenance for {left}, and serves {}", count(node.owned_groups, "group"))
    })
}

/// Returns the node's reachability, and what an operator has ordered for it.
fn state(node: &MemberView) -> String {
    let draining = if node.replicas == 0 { "drained" } else { "draining" };
    let orders = [node.draining.then_some(draining), node.maintenance_until_ms.map(|_| "maintenance")];
    [node.state.as_str()].into_iter().chain(orders.into_iter().flatten()).collect::<Vec<_>>().join(",")
}

fn utilization(node: &MemberView) -> String {
    node.utilization_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent} %"))
}

/// Formats the devices and the utilization of each class, one line each.
fn classes(node: &MemberView) -> String {
    let lines = node.classes.iter().map(|(name, class)| {
        let used = class.utilization_percent.map(|percent| format!(", {percent} % used")).unwrap_or_default();
        format!("{name}: {}{used}", count(class.devices, "device"))
    });
    or_dash(lines.collect::<Vec<_>>().join("\n"))
}

/// Returns the age of the node's usage, as far as it is known, if the node cannot update it.
fn figures_age(node: &MemberView) -> Option<Option<u64>> {
    let is_outdated = node.state == MemberState::Unreachable && node.utilization_percent.is_some();
    is_outdated.then(|| node.down_since_ms.map(|ms| output::now_ms().saturating_sub(ms)))
}

fn roles(node: &MemberView) -> String {
    node.roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(",")
}

/// Returns the node's release, and the latest cluster version that it supports.
fn version(node: &MemberView) -> String {
    match node.version.as_str() {
        "" => "-".to_owned(),
        release => format!("{release}/v{}", node.max_cluster_version),
    }
}

/// Returns the node's part in the quorum.
fn quorum(node: &MemberView) -> String {
    match (node.leader, node.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "-",
    }
    .to_owned()
}

fn addresses(addresses: &[SocketAddr]) -> String {
    or_dash(addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
}

fn list_table(list: &MemberList) -> String {
    let rows = list.nodes.iter().map(|node| {
        [
            node.name.clone(),
            state(node),
            quorum(node),
            addresses(node.peer_address.as_slice()),
            node.devices.to_string(),
            Bytes::new(node.device_bytes).rounded(),
            utilization(node) + figures_age(node).map_or("", |_| "*"),
            node.volumes.to_string(),
            version(node),
            roles(node),
            format_labels(&node.labels, ","),
        ]
    });
    let header = [
        "NAME", "STATE", "QUORUM", "ADDRESS", "DEVICES", "CAPACITY", "USED", "VOLUMES", "VERSION", "ROLES",
        "LABELS",
    ];
    output::table(header, &[4, 5, 6, 7], rows.collect())
        + &output::last_known_note(list.nodes.iter().filter_map(figures_age))
}

fn show_table(node: &MemberView) -> String {
    let note =
        figures_age(node).map_or_else(String::new, |age_ms| format!(" ({})", output::last_known(age_ms)));
    let mut rows = vec![
        ("Name", node.name.clone()),
        ("State", state(node)),
        ("Fault", or_dash(node.fault.clone().unwrap_or_default())),
        ("Quorum", quorum(node)),
        ("Roles", roles(node)),
        ("Labels", format_labels(&node.labels, ",")),
        ("Version", version(node)),
        ("Address", addresses(node.peer_address.as_slice())),
        ("API", addresses(node.api_address.as_slice())),
        ("NVMe/TCP", addresses(&node.nvme_addresses)),
        ("iSCSI", addresses(&node.iscsi_addresses)),
        ("Devices", format!("{}, {}", node.devices, Bytes::new(node.device_bytes).rounded())),
        ("Used", format!("{}, {}{note}", Bytes::new(node.data_bytes).rounded(), utilization(node))),
        ("Classes", classes(node)),
        ("Volumes", node.volumes.to_string()),
        ("Replicas", format!("{}, of which it serves {}", node.replicas, node.owned_groups)),
        ("Joined", time_ago(node.created_ms)),
        ("UUID", node.id.to_string()),
    ];
    output::add_rdma_row(&mut rows, &node.rdma_addresses, "\n");
    fields(rows)
}
