//! `ashlar host`: initiators that may connect.

use ashlar_api::{ChapMode, ChapRequest, CreateHostRequest, HostList, HostView, UpdateHostRequest};
use ashlar_client::{Client, Reply};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand};

use super::chap::{SecretPair, SecretSource, show_once};
use super::error::CliError;
use super::output::{fields, or_dash, time_ago};
use super::qos::{self, QosArgs};
use super::security::nvme_keys::{AlgorithmArgs, KeyArgs, warn_about};
use super::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Register an initiator; `ashlar target allow` then grants it access
    Add(Add),
    /// List all hosts
    #[command(visible_alias = "ls")]
    List,
    /// Show one host
    Show {
        /// The host
        host: String,
    },
    /// Replace a host's CHAP secrets or NVMe keys, without disconnecting it
    ///
    /// Without options, generates a replacement for each secret and key that the host has. CHAP secrets apply from
    /// the next login. The previous NVMe keys stay valid until --finish.
    Rotate(Rotate),
    /// Change a host's QoS limits (across all volumes, effective immediately), add its missing NQN or IQN, or
    /// change its CHAP user name or DH-HMAC-CHAP algorithms
    Set(Set),
    /// Declare the node on whose machine a host runs, so that its data follows it there
    ///
    /// A group moves to that node once such hosts have issued most of its I/O for placement.follow_after. This
    /// applies to the targets that list the host, which needs a path to the node.
    Locate(Locate),
    /// Remove a host that no target allows
    #[command(visible_alias = "rm")]
    Remove {
        /// The host
        host: String,
    },
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("names").args(["nqn", "iqn"]).required(true).multiple(true)))]
pub(crate) struct Add {
    /// The name of the new host
    name: String,
    /// Host NQN: see /etc/nvme/hostnqn on Linux, or `esxcli nvme info get` on ESXi
    #[arg(long)]
    nqn: Option<String>,
    /// iSCSI initiator name: see /etc/iscsi/initiatorname.iscsi on Linux, `esxcli iscsi adapter get` on ESXi,
    /// or `(Get-InitiatorPort).NodeAddress` on Windows
    #[arg(long)]
    iqn: Option<String>,
    /// The node on whose machine the host runs; see `ashlar host locate`
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    secrets: SecretArgs,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    limits: QosArgs,
}

#[derive(Args, Debug)]
#[command(group(qos::arg_group().args(["nqn", "iqn", "chap_user", "dhchap_hash", "dhchap_group"])))]
pub(crate) struct Set {
    /// The host
    host: String,
    /// Host NQN, if the host has none yet
    #[arg(long)]
    nqn: Option<String>,
    /// iSCSI initiator name, if the host has none yet
    #[arg(long)]
    iqn: Option<String>,
    /// CHAP user name, effective from the next login; the secrets are unchanged
    #[arg(long, value_name = "USER")]
    chap_user: Option<String>,
    #[command(flatten)]
    algorithms: AlgorithmArgs,
    #[command(flatten)]
    limits: QosArgs,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("location").args(["node", "clear"]).required(true)))]
pub(crate) struct Locate {
    /// The host
    host: String,
    /// The node
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Remove the declaration; its groups stay where they are
    #[arg(long)]
    clear: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Rotate {
    /// The host
    host: String,
    #[command(flatten)]
    secrets: SecretArgs,
    #[command(flatten)]
    keys: KeyArgs,
    /// Disable CHAP
    #[arg(long, group = "removal", conflicts_with_all = new_secret_ids())]
    no_chap: bool,
    /// Disable DH-HMAC-CHAP
    #[arg(long, group = "removal", conflicts_with_all = new_secret_ids())]
    no_dhchap: bool,
    /// Remove the TLS key, and close the connections that use it
    #[arg(long, group = "removal", conflicts_with_all = new_secret_ids())]
    no_tls: bool,
    /// Revoke the previous NVMe keys, once no connection uses them
    #[arg(long, group = "removal", conflicts_with_all = new_secret_ids())]
    finish: bool,
    /// With --finish: close the connections that still use a previous key
    #[arg(long, requires = "finish", conflicts_with_all = new_secret_ids())]
    force: bool,
    /// Revoke the replaced NVMe keys at once, and close the connections that use them
    #[arg(long)]
    compromised: bool,
}

/// Returns the identifiers of the options that set secrets or keys.
fn new_secret_ids() -> impl Iterator<Item = &'static str> {
    ["chap", "chap_user", "chap_secret_file", "mutual", "mutual_secret_file", "compromised"]
        .into_iter()
        .chain(KeyArgs::IDS)
}

/// Options that select CHAP secrets and their sources.
#[derive(Args, Debug)]
struct SecretArgs {
    /// Require CHAP at iSCSI login, with a generated secret that is shown only once
    #[arg(long)]
    chap: bool,
    /// Require CHAP with the secret in this file (- for standard input); all initiators accept 12 to 16
    /// characters
    #[arg(long, value_name = "FILE")]
    chap_secret_file: Option<SecretSource>,
    /// The host's CHAP user name, by default its IQN; several hosts may share one. Implies --chap
    #[arg(long, value_name = "USER")]
    chap_user: Option<String>,
    /// Also authenticate the target to the host (mutual CHAP), with a second generated secret that is shown
    /// only once; the user name is the target's IQN
    #[arg(long)]
    mutual: bool,
    /// Use mutual CHAP with the target's secret in this file (- for standard input)
    #[arg(long, value_name = "FILE")]
    mutual_secret_file: Option<SecretSource>,
}

impl SecretArgs {
    fn wants_chap(&self) -> bool {
        self.chap || self.chap_secret_file.is_some() || self.chap_user.is_some()
    }

    fn wants_mutual(&self) -> bool {
        self.mutual || self.mutual_secret_file.is_some()
    }

    /// Generates or reads the secrets for the requested directions.
    fn resolve(&self, chap: bool, mutual: bool, keys: &KeyArgs) -> Result<SecretPair, CliError> {
        SecretSource::check_single_stdin(
            self.chap_secret_file.iter().chain(&self.mutual_secret_file).chain(keys.sources()),
        )?;
        SecretPair::resolve(
            chap.then_some(self.chap_secret_file.as_ref()),
            mutual.then_some(self.mutual_secret_file.as_ref()),
        )
    }
}

pub(crate) fn run(command: HostCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        HostCommand::Add(add) => add.run(global),
        HostCommand::List => output::show(global.output, &client.hosts()?, list_table),
        HostCommand::Show { host } => {
            let host = client.host(&host)?;
            warn_about(&host);
            output::show(global.output, &host, show_table)
        }
        HostCommand::Set(set) => {
            let algorithms = set.algorithms.request();
            let names =
                algorithms.is_some() || set.nqn.is_some() || set.iqn.is_some() || set.chap_user.is_some();
            let request =
                UpdateHostRequest { limits: set.limits.change(), nqn: set.nqn, iqn: set.iqn, node: None };
            let mut host = client.update_host(&set.host, &request)?;
            if request == UpdateHostRequest::default() {
                client.forget_changes();
            }
            if set.chap_user.is_some() {
                let request = ChapRequest { chap_user: set.chap_user, ..ChapRequest::default() };
                host = client.set_chap(&set.host, &request)?;
            }
            if let Some(request) = algorithms {
                host = client.set_nvme_keys(&set.host, &request)?;
            }
            warn_about(&host);
            output::show(global.output, &host, |host| {
                let limits = format!("limits of {}: {}", host.name, qos::summary(&host.limits));
                if names { show_table(host) } else { limits }
            })
        }
        HostCommand::Locate(locate) => locate.run(global),
        HostCommand::Rotate(rotate) => rotate.run(global),
        HostCommand::Remove { host: name } => {
            let host = client.host(&name)?;
            output::confirm(global.yes, &format!("Host {name} will be removed."))?;
            client.delete_host(&name)?;
            output::show(global.output, &host, |host| format!("removed {}", host.name))
        }
    }
}

impl Add {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let mutual = self.secrets.wants_mutual();
        let secrets = self.secrets.resolve(self.secrets.wants_chap() || mutual, mutual, &self.keys)?;
        let client = global.client();
        let mut keys = self.keys.resolve(false)?;
        let host = client.create_host(&CreateHostRequest {
            name: self.name,
            nqn: self.nqn,
            iqn: self.iqn,
            chap_secret: secrets.chap.value(),
            mutual_chap_secret: secrets.mutual.value(),
            chap_user: self.secrets.chap_user,
            node: self.node,
            limits: self.limits.limits(),
        });
        let mut host = host.map_err(|error| secrets.request_error(error))?;
        // No target allows the host yet, so it has no access without its keys.
        if self.keys.wants_any() {
            host = keys.submit(&client, &host.name, || {
                if client.delete_host(&host.name).is_ok() {
                    client.forget_changes();
                }
            })?;
        }
        let added = format!("added {0}; grant it access with: ashlar target allow TARGET {0}", host.name);
        show_once(global.output, &host, added, &secrets, &keys)
    }
}

impl Locate {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let node = if self.clear { Some(String::new()) } else { self.node };
        let request = UpdateHostRequest { node, ..UpdateHostRequest::default() };
        let host = global.client().update_host(&self.host, &request)?;
        output::show(global.output, &host, |host| match &host.node {
            None => format!("{} has no node", host.name),
            Some(node) if host.targets.is_empty() => {
                format!("{} is on node {node}; this has no effect until a target lists the host", host.name)
            }
            Some(node) => format!("{} is on node {node}; the groups that it uses will follow", host.name),
        })
    }
}

impl Rotate {
    fn run(mut self, global: &Global) -> Result<(), CliError> {
        if self.no_chap || self.no_dhchap || self.no_tls || self.finish {
            return self.remove(global);
        }
        let client = global.client();
        let name = &self.host;
        let mut chap = self.secrets.wants_chap();
        let mut mutual = self.secrets.wants_mutual();
        if self.keys.wants_any() {
            let host = client.host(name)?;
            if host.controllers > 0 && self.keys.adds_a_kind_to(&host) {
                let effect =
                    format!("Host {name} will lose its NVMe connections, and must connect with the new key.");
                output::confirm(global.yes, &effect)?;
            }
        } else if !chap && !mutual {
            let host = client.host(name)?;
            self.keys.select_all_of(&host);
            (chap, mutual) =
                (host.chap != ChapMode::None || !self.keys.wants_any(), host.chap == ChapMode::Mutual);
        }
        let secrets = self.secrets.resolve(chap, mutual, &self.keys)?;
        let mut keys = self.keys.resolve(self.compromised)?;
        let mut host = None;
        let mut done = Vec::new();
        if self.keys.wants_any() {
            host = Some(keys.submit(&client, name, || ())?);
            done.push(format!("{name} has new NVMe keys"));
        }
        if chap || mutual {
            let request = ChapRequest {
                chap_secret: secrets.chap.value(),
                mutual_chap_secret: secrets.mutual.value(),
                chap_user: self.secrets.chap_user,
            };
            host = Some(
                client.set_chap(name, &request).map_err(|error| keys.rescue(secrets.request_error(error)))?,
            );
            done.push(format!("{name} has new CHAP secrets, effective from its next login"));
        }
        show_once(
            global.output,
            &host.expect("CHAP is selected by default"),
            done.join("\n"),
            &secrets,
            &keys,
        )
    }

    fn remove(&self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let name = &self.host;
        let disable = |method: &str, request: fn(&Client, &str) -> Reply<()>| -> Result<_, CliError> {
            output::confirm(global.yes, &format!("{method} will be disabled for host {name}."))?;
            request(&client, name)?;
            Ok(format!("disabled {method} for {name}"))
        };
        let done = match self {
            Self { no_chap: true, .. } => disable("CHAP", Client::clear_chap)?,
            Self { no_dhchap: true, .. } => disable("DH-HMAC-CHAP", Client::clear_dhchap)?,
            Self { no_tls: true, .. } => disable("TLS", Client::clear_tls_key)?,
            _ => {
                client.finish_key_rotation(name, self.force)?;
                format!("only the current NVMe keys of {name} are valid now")
            }
        };
        let host = client.host(name)?;
        warn_about(&host);
        output::show(global.output, &host, |_| done.clone())
    }
}

fn nvme_keys(host: &HostView) -> &'static str {
    match (host.dhchap.is_some(), host.tls) {
        (false, false) => "none",
        (true, false) => "dhchap",
        (false, true) => "tls",
        (true, true) => "dhchap, tls",
    }
}

fn dhchap(host: &HostView) -> String {
    let Some(dhchap) = host.dhchap else { return "none".into() };
    let direction = if dhchap.bidirectional { "bidirectional" } else { "one-way" };
    format!("{direction}, {}, {}", dhchap.hash.as_str(), dhchap.group.as_str())
}

fn list_table(list: &HostList) -> String {
    let rows = list.hosts.iter().map(|host| {
        [
            host.name.clone(),
            or_dash(host.nqn.clone().unwrap_or_default()),
            or_dash(host.iqn.clone().unwrap_or_default()),
            host.chap.as_str().to_owned(),
            or_dash(host.targets.join(", ")),
            host.controllers.to_string(),
            host.sessions.to_string(),
            nvme_keys(host).to_owned(),
            or_dash(host.node.clone().unwrap_or_default()),
        ]
    });
    output::table(
        ["NAME", "NQN", "IQN", "CHAP", "TARGETS", "CONTROLLERS", "SESSIONS", "NVME KEYS", "NODE"],
        &[5, 6],
        rows.collect(),
    )
}

fn show_table(host: &HostView) -> String {
    let mut rows = vec![
        ("Name", host.name.clone()),
        ("NQN", or_dash(host.nqn.clone().unwrap_or_default())),
        ("IQN", or_dash(host.iqn.clone().unwrap_or_default())),
        ("Node", or_dash(host.node.clone().unwrap_or_default())),
        ("CHAP", host.chap.as_str().to_owned()),
        ("CHAP user", or_dash(host.chap_user.clone().unwrap_or_default())),
        ("DH-CHAP", dhchap(host)),
        ("TLS key", if host.tls { "yes" } else { "none" }.to_owned()),
        qos::row(&host.limits),
        ("Targets", or_dash(host.targets.join("\n"))),
        ("Controllers", host.controllers.to_string()),
        ("Sessions", host.sessions.to_string()),
        ("Added", time_ago(host.created_ms)),
        ("UUID", host.id.to_string()),
    ];
    rows.extend(host.copied_from.clone().map(|remote| ("Copied from", remote)));
    fields(rows)
}
