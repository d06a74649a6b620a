//! `ashlar master-key`: the keys that wrap data keys and other secrets.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use ashlar_api::{AbandonMasterKeyRequest, MasterKeyView, RotateMasterKeyRequest};
use ashlar_daemon::master_keys::read_file;
use ashlar_state::{KeyId, MASTER_KEYS_MAX, MasterKey, parse_master_keys};
use clap::Subcommand;

use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum MasterKeyCommand {
    /// Append a random key to a key file, which is created if necessary; needs no node
    Generate {
        /// The file, for security.master_key_file
        file: PathBuf,
    },
    /// Show which keys are needed, and which nodes have them
    Status,
    /// Rewrap all data keys and secrets with a key that the nodes already have
    Rotate {
        /// The key; by default the last one of the nodes' key sources
        #[arg(long, value_name = "FINGERPRINT")]
        to: Option<String>,
        /// Proceed even if some nodes lack the key
        #[arg(long, requires = "to")]
        force: bool,
    },
    /// Give up the secrets that a lost key wraps, after a rotation to a new key
    Abandon {
        /// The lost key
        #[arg(value_name = "FINGERPRINT")]
        key: String,
    },
}

pub(crate) fn run(command: MasterKeyCommand, global: &Global) -> Result<(), CliError> {
    let view = match command {
        MasterKeyCommand::Generate { file } => {
            let key = append_key(&file).map_err(|error| {
                let summary = format!("cannot add a master key to {}: {error}", file.display());
                CliError::new(
                    Exit::Failed,
                    summary,
                    "its existing keys are intact; check the file and its directory",
                )
            })?;
            return output::show(global.output, &serde_json::json!({ "fingerprint": key }), |_| {
                format!(
                    "added master key {key} to {}; keep a copy, because the data is lost without it",
                    file.display()
                )
            });
        }
        MasterKeyCommand::Abandon { key } => {
            output::confirm(global.yes, &abandonment_effect(&global.client().master_key()?, &key))?;
            global.client().abandon_master_key(&AbandonMasterKeyRequest { key })?
        }
        MasterKeyCommand::Status => global.client().master_key()?,
        MasterKeyCommand::Rotate { to, force } => {
            if let Some(key) = to.as_ref().filter(|_| force) {
                output::confirm(global.yes, &forced_rotation_effect(&global.client().master_key()?, key))?;
            }
            global.client().rotate_master_key(&RotateMasterKeyRequest { to, force })?
        }
    };
    output::show(global.output, &view, describe)
}

/// Says which secrets are lost with `key`.
fn abandonment_effect(view: &MasterKeyView, key: &str) -> String {
    let secrets = match view
        .wrapped_by_previous
        .iter()
        .find(|(previous, _)| previous.eq_ignore_ascii_case(key))
    {
        None => format!("No secret waits to be rewrapped from master key {key}, so none is lost."),
        Some((_, objects)) => format!(
            "The secrets of these objects will be lost, and must be set again: {}. Encrypted backups stay readable \
             only with your copy of their repository's key.",
            objects.join(", ")
        ),
    };
    format!("{secrets} No volume loses data, because the command is refused while a group needs the key.")
}

/// Says which nodes a forced rotation to `key` locks out.
fn forced_rotation_effect(view: &MasterKeyView, key: &str) -> String {
    let lacking = view.nodes.iter().filter(|node| !node.keys.iter().any(|it| it.eq_ignore_ascii_case(key)));
    let nodes = match lacking.map(|node| node.name.as_str()).collect::<Vec<_>>().as_slice() {
        [] => format!("Every node that needs master key {key} has it."),
        names => format!(
            "These nodes lack master key {key}, and will stop serving encrypted groups and hosts with secrets: {}.",
            names.join(", ")
        ),
    };
    format!("{nodes} The rotation loses no data.")
}

/// Appends in place, which preserves the owner of the file and cannot lose an earlier key.
fn append_key(path: &Path) -> io::Result<KeyId> {
    let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    let text = read_file(path)?;
    if !text.is_empty() && parse_master_keys(&text).map_err(io::Error::other)?.len() >= MASTER_KEYS_MAX {
        return Err(io::Error::other(format!("it already has {MASTER_KEYS_MAX} keys")));
    }
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("the kernel provides random numbers");
    let key = KeyId::of(&MasterKey::new(bytes));
    let separator = if text.last().is_some_and(|last| *last != b'\n') { "\n" } else { "" };
    let line = format!("{separator}{} # fingerprint {key}\n", hex::encode(bytes));
    // A partial line would make the whole file invalid.
    file.write_all(line.as_bytes()).inspect_err(|_| drop(file.set_len(text.len() as u64)))?;
    file.sync_all()?;
    File::open(path.canonicalize()?.parent().unwrap_or(path))?.sync_all()?;
    Ok(key)
}

fn describe(view: &MasterKeyView) -> String {
    let state = match (&view.current, view.rotating) {
        (None, _) => "secrets are not wrapped".to_owned(),
        (Some(_), true) => format!("rewrapping, {} left", output::count(view.remaining, "object")),
        (Some(_), false) => "all secrets are wrapped by the current key".to_owned(),
    };
    let unused = match view.unused.join(", ") {
        keys if keys.is_empty() => output::or_dash(keys),
        keys => format!("{keys} (a retired key can be removed; older backups of the control state need it)"),
    };
    let fields = output::fields(vec![
        ("current", output::or_dash(view.current.clone().unwrap_or_default())),
        ("state", state),
        ("needed", output::or_dash(view.needed.join(", "))),
        ("unused", unused),
    ]);
    let rows = view.nodes.iter().map(|node| {
        [node.name.clone(), node.keys.join(", "), node.problem.clone().unwrap_or_default()]
            .map(output::or_dash)
    });
    format!("{}\n\n{}", fields.trim_end(), output::table(["NODE", "KEYS", "PROBLEM"], &[], rows.collect()))
}
