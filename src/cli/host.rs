//! `ashlar host`: initiators that may connect.

use ashlar_control::api::{ChapMode, ChapRequest, CreateHostRequest, HostList, HostView, UpdateHostRequest};
use clap::{ArgGroup, Args, Subcommand};

use super::chap::{SecretPair, SecretSource, show_once};
use super::error::CliError;
use super::output::{fields, or_dash, time_ago};
use super::qos::{self, QosArgs};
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
    /// Replace a host's CHAP secrets; the new ones apply from its next login
    ///
    /// Without options, generates a new secret for each direction that has one.
    Rotate(Rotate),
    /// Change a host's QoS limits (across all volumes, effective immediately), add its missing NQN or IQN, or
    /// change its CHAP user name
    Set(Set),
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
    #[command(flatten)]
    secrets: SecretArgs,
    #[command(flatten)]
    limits: QosArgs,
}

#[derive(Args, Debug)]
#[command(group(qos::arg_group().args(["nqn", "iqn", "chap_user"])))]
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
    limits: QosArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Rotate {
    /// The host
    host: String,
    #[command(flatten)]
    secrets: SecretArgs,
    /// Disable CHAP
    #[arg(long, conflicts_with_all = ["chap", "chap_user", "chap_secret_file", "mutual", "mutual_secret_file"])]
    no_chap: bool,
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
    fn resolve(&self, chap: bool, mutual: bool) -> Result<SecretPair, CliError> {
        SecretSource::check_single_stdin(self.chap_secret_file.as_ref(), self.mutual_secret_file.as_ref())?;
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
        HostCommand::Show { host } => output::show(global.output, &client.host(&host)?, show_table),
        HostCommand::Set(set) => {
            let names = set.nqn.is_some() || set.iqn.is_some() || set.chap_user.is_some();
            let request = UpdateHostRequest { limits: set.limits.change(), nqn: set.nqn, iqn: set.iqn };
            let mut host = client.update_host(&set.host, &request)?;
            if set.chap_user.is_some() {
                let request = ChapRequest { chap_user: set.chap_user, ..ChapRequest::default() };
                host = client.set_chap(&set.host, &request)?;
            }
            output::show(global.output, &host, |host| {
                let limits = format!("limits of {}: {}", host.name, qos::summary(&host.limits));
                if names { show_table(host) } else { limits }
            })
        }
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
        let secrets = self.secrets.resolve(self.secrets.wants_chap() || mutual, mutual)?;
        let host = global.client().create_host(&CreateHostRequest {
            name: self.name,
            nqn: self.nqn,
            iqn: self.iqn,
            chap_secret: secrets.chap.value(),
            mutual_chap_secret: secrets.mutual.value(),
            chap_user: self.secrets.chap_user,
            limits: self.limits.limits(),
        });
        let host = host.map_err(|error| secrets.request_error(error))?;
        let added = format!("added {0}; grant it access with: ashlar target allow TARGET {0}", host.name);
        show_once(global.output, &host, added, &secrets)
    }
}

impl Rotate {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let (client, name) = (global.client(), &self.host);
        if self.no_chap {
            output::confirm(global.yes, &format!("CHAP will be disabled for host {name}."))?;
            client.clear_chap(name)?;
            let host = client.host(name)?;
            return output::show(global.output, &host, |host| format!("disabled CHAP for {}", host.name));
        }
        let (mut chap, mut mutual) = (self.secrets.wants_chap(), self.secrets.wants_mutual());
        if !chap && !mutual {
            let mode = client.host(name)?.chap;
            (chap, mutual) = (true, mode == ChapMode::Mutual);
        }
        let secrets = self.secrets.resolve(chap, mutual)?;
        let request = ChapRequest {
            chap_secret: secrets.chap.value(),
            mutual_chap_secret: secrets.mutual.value(),
            chap_user: self.secrets.chap_user,
        };
        let host = client.set_chap(name, &request).map_err(|error| secrets.request_error(error))?;
        let done = format!("{} has new CHAP secrets, effective from its next login", host.name);
        show_once(global.output, &host, done, &secrets)
    }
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
        ]
    });
    output::table(
        ["NAME", "NQN", "IQN", "CHAP", "TARGETS", "CONTROLLERS", "SESSIONS"],
        &[5, 6],
        rows.collect(),
    )
}

fn show_table(host: &HostView) -> String {
    fields(vec![
        ("Name", host.name.clone()),
        ("NQN", or_dash(host.nqn.clone().unwrap_or_default())),
        ("IQN", or_dash(host.iqn.clone().unwrap_or_default())),
        ("CHAP", host.chap.as_str().to_owned()),
        ("CHAP user", or_dash(host.chap_user.clone().unwrap_or_default())),
        qos::row(&host.limits),
        ("Targets", or_dash(host.targets.join("\n"))),
        ("Controllers", host.controllers.to_string()),
        ("Sessions", host.sessions.to_string()),
        ("Added", time_ago(host.created_ms)),
        ("UUID", host.id.to_string()),
    ])
}
