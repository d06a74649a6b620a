//! `ashlar cluster ca` and `ashlar node rotate-key`: rotations of the CA and of the nodes' keys.

use std::time::{Duration, Instant};

use ashlar_api::{CaPhase, CaStep, NodeKeyView, RotateCaRequest, RotationView};
use ashlar_client::Client;
use clap::Subcommand;

use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

/// How long a command waits for the nodes and remotes to confirm a step of the CA.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `node rotate-key` waits for the end of the rotation.
const KEY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Show the CA, the nodes' keys, and what their rotations wait for
    Status,
    /// Print the certificates that clients should trust, as in ca.pem
    Export,
    /// Step 1 of a rotation: create a new CA, and trust both
    ///
    /// Nodes and paired clusters learn it by themselves. Then give the new ca.pem to all clients and drivers.
    Prepare,
    /// Step 2: issue all certificates from the new CA
    ///
    /// Clients that lack the new CA can no longer connect. Join tokens and pairing tokens become invalid.
    Switch {
        /// Proceed although some paired clusters do not trust the new CA; they must then pair again
        #[arg(long)]
        force: bool,
    },
    /// Step 3: stop trusting the previous CA
    ///
    /// Then give ca.pem to all clients and drivers again, so that they refuse the previous CA too.
    Retire,
    /// Drop the new CA, before the switch
    Cancel,
}

pub(crate) fn run(command: CaCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let (step, force) = match command {
        CaCommand::Status => return output::show(global.output, &client.rotation()?, describe),
        CaCommand::Export => {
            return output::show(global.output, &client.ca_bundle()?, |it| it.pem.trim_end().to_owned());
        }
        CaCommand::Prepare => (CaStep::Prepare, false),
        CaCommand::Switch { force } => {
            let effect = "Clients and drivers whose ca.pem lacks the new CA will be unable to connect. The key of the \
                          previous CA will be destroyed, and all join tokens and pairing tokens become invalid.";
            output::confirm(global.yes, effect)?;
            (CaStep::Switch, force)
        }
        CaCommand::Retire => (CaStep::Retire, false),
        CaCommand::Cancel => (CaStep::Cancel, false),
    };
    let view = client.rotate_ca(&RotateCaRequest { step, force })?;
    let is_confirmed =
        |it: &RotationView| it.waiting_for_nodes.is_empty() && it.waiting_for_remotes.is_empty();
    output::show(global.output, &wait(&client, view, CONFIRMATION_TIMEOUT, is_confirmed), describe)
}

/// Rotates the key of `node`, and waits until the previous one is refused.
pub(crate) fn rotate_key(node: &str, global: &Global) -> Result<(), CliError> {
    output::confirm(
        global.yes,
        &format!("Node {node} will get a new key, and all join tokens will be revoked."),
    )?;
    let client = global.client();
    let key_of = |view: &RotationView| view.nodes.iter().find(|it| it.name == node).cloned();
    let view = client.rotate_node_key(node)?;
    match key_of(&wait(&client, view, KEY_TIMEOUT, |view| key_of(view).is_none_or(|it| !it.rotating))) {
        Some(key) if !key.rotating => output::show(global.output, &key, |key| {
            format!("node {node} has the key {}; its previous one is refused", fingerprint(key))
        }),
        Some(key) => Err(CliError::new(
            Exit::Failed,
            format_args!(
                "the previous key of node {node} is still valid; the rotation waits for: {}",
                key.waiting_for_nodes.join(", ")
            ),
            "it continues by itself once these nodes are up or removed; see `ashlar cluster ca status`",
        )),
        None => Err(CliError::new(Exit::NotFound, format_args!("node {node} was removed meanwhile"), "")),
    }
}

/// Returns the latest view, once it `is_done` or after `timeout`. The step has been committed, so a failure to read
/// its progress is not an error.
fn wait(
    client: &Client,
    mut view: RotationView,
    timeout: Duration,
    is_done: impl Fn(&RotationView) -> bool,
) -> RotationView {
    let began = Instant::now();
    while !is_done(&view) && began.elapsed() < timeout {
        std::thread::sleep(POLL_INTERVAL);
        view = client.rotation().unwrap_or(view);
    }
    view
}

fn fingerprint(key: &NodeKeyView) -> String {
    output::or_dash(key.fingerprint.clone().unwrap_or_default())
}

fn describe(view: &RotationView) -> String {
    let (phase, other, next) = match view.phase {
        CaPhase::Stable => ("stable", "", ""),
        CaPhase::Prepared => (
            "prepared",
            "new CA",
            "give `ashlar cluster ca export` to all clients, run `ashlar context update-ca`, then `ashlar cluster ca switch`",
        ),
        CaPhase::Switched => {
            ("switched", "previous CA", "`ashlar cluster ca retire`, then update the clients again")
        }
    };
    let mut rows = vec![("phase", phase.to_owned())];
    rows.extend(["issuing CA", other].into_iter().zip(view.ca_fingerprints.iter().cloned()));
    let nodes = view.waiting_for_nodes.iter().map(|name| format!("node {name}"));
    let waiting: Vec<_> =
        nodes.chain(view.waiting_for_remotes.iter().map(|name| format!("remote {name}"))).collect();
    rows.extend([("waiting for", waiting.join(", ")), ("next", next.to_owned())]);
    rows.retain(|(_, value)| !value.is_empty());
    let keys = view.nodes.iter().map(|key| {
        let rotation = match key.rotating {
            true => format!("waiting for {}", key.waiting_for_nodes.join(", ")),
            false => "-".to_owned(),
        };
        [key.name.clone(), fingerprint(key), rotation]
    });
    let table = output::table(["NODE", "KEY", "ROTATION"], &[], keys.collect());
    format!("{}\n\n{table}", output::fields(rows).trim_end())
}
