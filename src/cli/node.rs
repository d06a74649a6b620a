//! `ashlar node`: the nodes of the cluster.

use std::net::SocketAddr;

use ashlar_config::Bytes;
use ashlar_control::api::{MemberList, MemberView, NodeRole, UpdateNodeRequest};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};

use super::error::CliError;
use super::output::{fields, or_dash, time_ago};
use super::{Global, output};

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
    /// Remove another node from the cluster for good; it can join again only with an empty data directory
    #[command(visible_alias = "rm")]
    Remove {
        /// The node
        node: String,
        /// Remove a lost node although it has volumes or devices; they stay listed, and are unavailable
        #[arg(long)]
        force: bool,
    },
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

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("write a label as KEY=VALUE, such as rack=1")?;
    Ok((key.to_owned(), value.to_owned()))
}

pub(crate) fn run(command: NodeCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        NodeCommand::List => output::show(global.output, &client.nodes()?, list_table),
        NodeCommand::Show { node } => output::show(global.output, &client.node(&node)?, show_table),
        NodeCommand::Remove { node: name, force } => {
            let node = client.node(&name)?;
            let loss = if force {
                "; its replicas will be abandoned, and volumes that have no other will be unavailable"
            } else {
                ""
            };
            output::confirm(
                global.yes,
                &format!("Node {name} will be removed from the cluster for good{loss}."),
            )?;
            client.remove_node(&name, force)?;
            output::show(global.output, &node, |node| format!("removed {}", node.name))
        }
        NodeCommand::Set(Set { node, roles, label, remove_label }) => {
            let removed = remove_label.into_iter().map(|key| (key, None));
            let labels = removed.chain(label.into_iter().map(|(key, value)| (key, Some(value)))).collect();
            let request = UpdateNodeRequest { roles: roles.map(|roles| roles.into_iter().collect()), labels };
            output::show(global.output, &client.update_node(&node, &request)?, |node| {
                format!(
                    "node {} has the roles {}; labels: {}",
                    node.name,
                    self::roles(node),
                    self::labels(node)
                )
            })
        }
    }
}

fn roles(node: &MemberView) -> String {
    node.roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(",")
}

fn labels(node: &MemberView) -> String {
    or_dash(node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(","))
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
            node.state.as_str().to_owned(),
            quorum(node),
            addresses(node.peer_address.as_slice()),
            node.devices.to_string(),
            Bytes::new(node.device_bytes).rounded(),
            node.volumes.to_string(),
            roles(node),
            labels(node),
        ]
    });
    let header = ["NAME", "STATE", "QUORUM", "ADDRESS", "DEVICES", "CAPACITY", "VOLUMES", "ROLES", "LABELS"];
    output::table(header, &[4, 5, 6], rows.collect())
}

fn show_table(node: &MemberView) -> String {
    fields(vec![
        ("Name", node.name.clone()),
        ("State", node.state.as_str().to_owned()),
        ("Fault", or_dash(node.fault.clone().unwrap_or_default())),
        ("Quorum", quorum(node)),
        ("Roles", roles(node)),
        ("Labels", labels(node)),
        ("Version", or_dash(node.version.clone())),
        ("Address", addresses(node.peer_address.as_slice())),
        ("API", addresses(node.api_address.as_slice())),
        ("NVMe/TCP", addresses(&node.nvme_addresses)),
        ("iSCSI", addresses(&node.iscsi_addresses)),
        ("Devices", format!("{}, {}", node.devices, Bytes::new(node.device_bytes).rounded())),
        ("Volumes", node.volumes.to_string()),
        ("Joined", time_ago(node.created_ms)),
        ("UUID", node.id.to_string()),
    ])
}
