//! `ashlar remote`: paired clusters.

use ashlar_api::{
    AddRemoteRequest, CreatePairingTokenRequest, PairingTokenText, RemoteView, UpdateRemoteRequest,
};
use clap::{Args, Subcommand};

use crate::cli::error::{CliError, Exit};
use crate::cli::security::project::{parse_quota, quota_text};
use crate::cli::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum RemoteCommand {
    /// Print a token with which one other cluster can pair with this one, within an hour
    Token(Pairing),
    /// Pair with the cluster that has printed a token
    Add {
        #[command(flatten)]
        pairing: Pairing,
        /// The output of `ashlar remote token` on the other cluster, or - to read it from standard input
        token: String,
    },
    /// List the paired clusters, with their health and mirror lag
    #[command(visible_alias = "ls")]
    List,
    /// Change the addresses or the limits of a paired cluster
    Set {
        /// The remote
        name: String,
        /// API address of one of its nodes; may be repeated
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        #[arg(required_unless_present_any = ["quota", "projects"], conflicts_with_all = ["quota", "projects"])]
        address: Option<Vec<String>>,
        /// Limit on the size of the volumes that it mirrors to this cluster, such as 2TiB; or none
        #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
        quota: Option<u64>,
        /// All projects of this cluster in which it may create replicas; without a value, none
        #[arg(long, value_name = "PROJECT", value_delimiter = ',', num_args = 0..=1)]
        projects: Option<Vec<String>>,
    },
    /// Revoke the access of a paired cluster, or its unused token
    Remove {
        /// The remote
        name: String,
        /// Proceed even if groups are mirrored with it; their mirrors stall
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Pairing {
    /// The name that the other cluster gets in this one
    name: String,
    /// API address at which the other cluster reaches a node of this one; may be repeated. By default, the
    /// address of --api, and the nodes' cluster addresses with its port
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    address: Vec<String>,
    /// Take the place of the remote with that name, and continue its mirrors
    #[arg(long)]
    replace: bool,
    /// Limit on the size of the volumes that the other cluster mirrors to this one, such as 2TiB; or none
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<u64>,
}

pub(crate) fn run(command: RemoteCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let show =
        |view: RemoteView| output::show(global.output, &view, |view| table(std::slice::from_ref(view)));
    match command {
        RemoteCommand::Token(Pairing { name, address: addresses, replace, quota }) => {
            let created = client.create_pairing_token(&CreatePairingTokenRequest {
                name,
                addresses,
                replace,
                quota_bytes: quota,
            })?;
            output::show(global.output, &created, |created| created.token.0.clone())
        }
        RemoteCommand::Add { pairing: Pairing { name, address: addresses, replace, quota }, mut token } => {
            if token == "-" {
                token = std::io::read_to_string(std::io::stdin()).map_err(|error| {
                    CliError::new(Exit::Usage, format!("cannot read the token: {error}"), "")
                })?;
            }
            show(client.add_remote(&AddRemoteRequest {
                name,
                token: PairingTokenText(token),
                addresses,
                replace,
                quota_bytes: quota,
            })?)
        }
        RemoteCommand::List => output::show(global.output, &client.remotes()?, |list| table(&list.remotes)),
        RemoteCommand::Set { name, address: addresses, quota, projects } => show(
            client.update_remote(&name, &UpdateRemoteRequest { addresses, quota_bytes: quota, projects })?,
        ),
        RemoteCommand::Remove { name, force } => {
            let effect = format!(
                "Remote {name} will lose its access to this cluster, and its mirrors stop. No data is lost."
            );
            output::confirm(global.yes, &effect)?;
            client.remove_remote(&name, force)?;
            output::show(global.output, &serde_json::json!({ "removed": name }), |_| {
                format!("removed remote {name}")
            })
        }
    }
}

fn table(remotes: &[RemoteView]) -> String {
    let rows = remotes.iter().map(|remote| {
        let unknown = if remote.reachable { "unknown" } else { "unreachable" };
        [
            remote.name.clone(),
            remote.health.map_or(unknown, |health| health.as_str()).to_owned(),
            remote.mirrors.to_string(),
            output::or_dash(remote.lag_ms.map(output::age).unwrap_or_default()),
            output::bytes_or_dash(Some(remote.provisioned_bytes)),
            quota_text(remote.quota_bytes),
            output::or_dash(remote.projects.join(",")),
            remote.addresses.join(", "),
        ]
    });
    let table = output::table(
        ["NAME", "HEALTH", "GROUPS", "LAG", "RECEIVED", "QUOTA", "PROJECTS", "ADDRESSES"],
        &[2, 3, 4, 5],
        rows.collect(),
    );
    let errors = remotes.iter().filter_map(|remote| remote.error.clone());
    std::iter::once(table).chain(errors).collect::<Vec<_>>().join("\n")
}
