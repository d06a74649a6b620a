//! `ashlar target`: NVMe/TCP and iSCSI targets.

use std::net::{SocketAddr, ToSocketAddrs};

use ashlar_api::{
    AnaState, AttachVolumeRequest, CreateTargetRequest, TargetList, TargetView, UpdateTargetRequest,
};
use ashlar_client::connect_help::ConnectHelp;
use ashlar_config::Bytes;
use ashlar_state::TlsPolicy;
use clap::{ArgGroup, Args, Subcommand};

use super::error::CliError;
use super::output::{age, fields, or_dash, time_ago};
use super::security::nvme_keys::{one_of, warn_about};
use super::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum TargetCommand {
    /// Create a target; by default it allows no host
    Create(Create),
    /// Attach a volume; hosts immediately see a new namespace and a LUN of the same number
    Attach {
        /// The target
        target: String,
        /// The volume, or GROUP@SNAPSHOT/VOLUME to attach it read-only as it is in a snapshot
        volume: String,
        /// Namespace ID and LUN, from 1; by default the next free number
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
        nsid: Option<u32>,
    },
    /// Detach a volume; hosts immediately lose the namespace and LUN, and the data is retained
    Detach {
        /// The target
        target: String,
        /// The volume, or GROUP@SNAPSHOT/VOLUME
        volume: String,
    },
    /// Allow hosts to connect; if one is unknown, none is allowed
    #[command(override_usage = "ashlar target allow [OPTIONS] <TARGET> <HOST...|--any-host>")]
    Allow {
        #[command(flatten)]
        access: Access,
        /// Further hosts
        #[arg(value_name = "HOST")]
        further_hosts: Vec<String>,
    },
    /// Revoke a host's access and disconnect it
    #[command(override_usage = "ashlar target deny [OPTIONS] <TARGET> <HOST|--any-host>")]
    Deny(Access),
    /// Restrict a target to these listen addresses
    ///
    /// Hosts connected to other addresses are disconnected. iSCSI hosts log in again automatically and are
    /// redirected to one of these addresses, so an address can be taken out of service during I/O. NVMe hosts
    /// need their own path to one of these addresses.
    Listen {
        /// The target
        target: String,
        /// Addresses, as ADDRESS:PORT; by default all of the node's listen addresses
        #[arg(value_name = "ADDR")]
        addresses: Vec<SocketAddr>,
    },
    /// Set which connections to a target use TLS, and close the others
    Tls {
        /// The target
        target: String,
        /// off: none; optional: those of hosts that have a TLS key; required: all, which rules out iSCSI
        #[arg(value_parser = one_of(&TlsPolicy::ALL, TlsPolicy::as_str))]
        policy: TlsPolicy,
    },
    /// List all targets
    #[command(visible_alias = "ls")]
    List,
    /// Show one target, with its volumes and the hosts that are connected
    Show {
        /// The target
        target: String,
        /// Print only this name of the target, for scripts
        #[arg(long, value_enum, value_name = "NAME")]
        print: Option<QualifiedName>,
    },
    /// Delete a target; its volumes are retained
    #[command(visible_alias = "rm")]
    Delete {
        /// The target
        target: String,
        /// Detach its volumes and disconnect its hosts first
        #[arg(long)]
        force: bool,
    },
    /// Print the exact commands that connect a host to this target
    ConnectHelp {
        /// The target
        target: String,
    },
    /// Set the ANA state of a volume's group on this target's paths
    Ana {
        /// The target
        target: String,
        /// An attached volume; the state applies to all volumes of its group
        volume: String,
        /// The state that hosts see
        #[arg(value_parser = one_of(&AnaState::ALL, AnaState::as_str))]
        state: AnaState,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum QualifiedName {
    Nqn,
    Iqn,
}

#[derive(Args, Debug)]
pub(crate) struct Create {
    /// The name of the new target
    name: String,
    /// Listen only on this ADDRESS:PORT (repeatable); by default on all of the node's listen addresses
    #[arg(long, value_name = "ADDR")]
    listen: Vec<SocketAddr>,
    /// Subsystem NQN; by default nqn.PREFIX:NAME, with a prefix that is unique to the cluster
    #[arg(long)]
    nqn: Option<String>,
    /// iSCSI target name; by default iqn.PREFIX:NAME, adjusted if NAME has capitals or _
    #[arg(long)]
    iqn: Option<String>,
    /// Allow any host that can reach the target
    #[arg(long)]
    any_host: bool,
    /// Let hosts only read the volumes of this target; cannot be changed later
    #[arg(long)]
    read_only: bool,
    /// Which connections use TLS; by default optional, which means those of hosts that have a TLS key
    #[arg(long, value_name = "POLICY", value_parser = one_of(&TlsPolicy::ALL, TlsPolicy::as_str))]
    tls: Option<TlsPolicy>,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("initiator").args(["host", "any_host"]).required(true)))]
pub(crate) struct Access {
    /// The target
    target: String,
    /// The host
    host: Option<String>,
    /// Any host that can reach the target, registered or not
    #[arg(long)]
    any_host: bool,
}

pub(crate) fn run(command: TargetCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        TargetCommand::Create(create) => {
            let policy = create.tls;
            let mut target = client.create_target(&create.request())?;
            // The target has no volume yet, so nothing is exposed before it has its policy.
            if let Some(policy) = policy {
                let changed = client.set_tls_policy(&target.name, policy);
                target = changed.inspect_err(|_| {
                    if client.delete_target(&target.name, false).is_ok() {
                        client.forget_changes();
                    }
                })?;
            }
            output::show(global.output, &target, |target| {
                format!("created {}: {}, {}", target.name, target.nqn, target.iqn)
            })
        }
        TargetCommand::Attach { target, volume, nsid } => {
            let request = AttachVolumeRequest { volume: volume.clone(), nsid };
            let target = client.attach_volume(&target, &request)?;
            output::show(global.output, &target, |target| attached_message(target, &volume))
        }
        TargetCommand::Detach { target, volume } => {
            client.detach_volume(&target, &volume)?;
            output::show(global.output, &client.target(&target)?, |target| {
                format!("detached {volume} from {}; its data is retained", target.name)
            })
        }
        TargetCommand::Allow { access, further_hosts } => access.allow(further_hosts, global),
        TargetCommand::Deny(access) => access.deny(global),
        TargetCommand::Listen { target, addresses } => {
            let request = UpdateTargetRequest { any_host: None, listen: Some(addresses) };
            output::show(global.output, &client.update_target(&target, &request)?, listen_message)
        }
        TargetCommand::Tls { target, policy } => set_tls_policy(&target, policy, global),
        TargetCommand::List => output::show(global.output, &client.targets()?, list_table),
        TargetCommand::Show { target, print } => {
            output::show(global.output, &client.target(&target)?, |target| match print {
                Some(QualifiedName::Nqn) => target.nqn.clone(),
                Some(QualifiedName::Iqn) => target.iqn.clone(),
                None => show_table(target),
            })
        }
        TargetCommand::Delete { target, force } => delete(&target, force, global),
        TargetCommand::ConnectHelp { target } => {
            connect_help(&client.target(&target)?, client.base(), global)
        }
        TargetCommand::Ana { target, volume, state } => {
            let group = client.volume(&volume)?.group;
            let target = client.set_ana_state(&target, &group, state)?;
            output::show(global.output, &target, |target| {
                format!("paths to group {group} through {} are now {}", target.name, state.as_str())
            })
        }
    }
}

impl Create {
    fn request(self) -> CreateTargetRequest {
        CreateTargetRequest {
            name: self.name,
            nqn: self.nqn,
            iqn: self.iqn,
            listen: self.listen,
            any_host: self.any_host,
            read_only: self.read_only,
        }
    }
}

impl Access {
    fn allow(self, further_hosts: Vec<String>, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let hosts: Vec<_> = self.host.into_iter().chain(further_hosts).collect();
        let target = match self.any_host {
            true => client.set_any_host(&self.target, true)?,
            false => client.allow_hosts(&self.target, &hosts)?,
        };
        hosts.iter().filter_map(|host| client.host(host).ok()).for_each(|host| warn_about(&host));
        output::show(global.output, &target, |target| {
            format!("{} now allows: {}", target.name, allowed_hosts(target))
        })
    }

    fn deny(self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let target = match &self.host {
            Some(host) => {
                client.deny_host(&self.target, host)?;
                client.target(&self.target)?
            }
            None => client.set_any_host(&self.target, false)?,
        };
        let stays_open = self.any_host && target.any_host;
        output::show(global.output, &target, |target| match stays_open {
            true => format!(
                "{} still allows any local host, as all targets do while the node runs without a \
                 configuration file",
                target.name
            ),
            false => format!("{} now allows: {}", target.name, allowed_hosts(target)),
        })
    }
}

fn set_tls_policy(name: &str, policy: TlsPolicy, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let before = client.target(name)?;
    let mut hosts = client.hosts()?.hosts;
    let needs_tls = |nqn: &String| match policy {
        TlsPolicy::Off => false,
        TlsPolicy::Optional => hosts.iter().any(|host| host.tls && host.nqn.as_ref() == Some(nqn)),
        TlsPolicy::Required => true,
    };
    if before.controllers.iter().any(|it| it.tls != needs_tls(&it.host_nqn))
        || (policy == TlsPolicy::Required && before.sessions.len() + before.vhost_devices.len() > 0)
    {
        output::confirm(global.yes, &format!("Some hosts of target {name} will be disconnected."))?;
    }
    let target = client.set_tls_policy(name, policy)?;
    hosts = client.hosts().map_or(Vec::new(), |list| list.hosts);
    hosts.iter().filter(|host| target.hosts.contains(&host.name)).for_each(warn_about);
    output::show(global.output, &target, |target| format!("TLS is now {} for {name}", target.tls.as_str()))
}

/// Prints the instructions, with an address of the responding node in place of a wildcard.
fn connect_help(target: &TargetView, api: &str, global: &Global) -> Result<(), CliError> {
    let mut hosts = Vec::new();
    if !target.hosts.is_empty() {
        hosts = global.client().hosts()?.hosts;
        hosts.retain(|host| target.hosts.contains(&host.name));
    }
    let mut addresses = target.nvme_addresses.iter().chain(&target.iscsi_addresses);
    let mut peer = None;
    if addresses.any(|address| address.ip().is_unspecified()) {
        let status = global.client().status()?;
        peer = status.nodes.iter().find(|node| node.id == status.node.id).and_then(|node| node.peer_address);
    }
    let authority = api.rsplit("://").next().unwrap_or_default().trim_end_matches('/');
    let api = authority.to_socket_addrs().ok().and_then(|mut all| all.next()).map(|address| address.ip());
    output::show(global.output, &ConnectHelp::of(target, hosts, peer, api), ConnectHelp::text)
}

fn delete(name: &str, force: bool, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let target = client.target(name)?;
    output::confirm(global.yes, &format!("Target {name} will be deleted; its volumes are retained."))?;
    client.delete_target(name, force)?;
    output::show(global.output, &target, |target| {
        format!("deleted {}; its volumes are retained", target.name)
    })
}

fn attached_message(target: &TargetView, volume: &str) -> String {
    // A snapshot with one volume stands for that volume.
    let is_it =
        |name: &str| name == volume || (volume.contains('@') && name.starts_with(&format!("{volume}/")));
    let nsid = target.namespaces.iter().find(|namespace| is_it(&namespace.volume)).map(|found| found.nsid);
    let number = nsid.map(|nsid| format!(" as namespace {nsid}")).unwrap_or_default();
    format!("attached {volume} to {}{number}", target.name)
}

fn listen_message(target: &TargetView) -> String {
    let mut all: Vec<_> =
        target.nvme_addresses.iter().chain(&target.iscsi_addresses).map(ToString::to_string).collect();
    all.extend(target.rdma_addresses.iter().map(|address| format!("{address} (RDMA)")));
    match all.is_empty() {
        true => format!("{} is unreachable: the node listens on none of these addresses", target.name),
        false => format!("{} now listens on {}", target.name, all.join(", ")),
    }
}

/// Formats the hosts that may connect to `target`.
pub(crate) fn allowed_hosts(target: &TargetView) -> String {
    match (target.any_host, target.hosts.is_empty()) {
        (true, true) => "any host".to_owned(),
        // The listed hosts keep their access when the target is closed to the others.
        (true, false) => format!("{}, and any host", target.hosts.join(", ")),
        (false, true) => "no host".to_owned(),
        (false, false) => target.hosts.join(", "),
    }
}

fn list_table(list: &TargetList) -> String {
    let rows = list.targets.iter().map(|target| {
        [
            target.name.clone(),
            target.nqn.clone(),
            target.namespaces.len().to_string(),
            allowed_hosts(target),
            target.controllers.len().to_string(),
            target.sessions.len().to_string(),
        ]
    });
    output::table(["NAME", "NQN", "VOLUMES", "HOSTS", "CONTROLLERS", "SESSIONS"], &[2, 4, 5], rows.collect())
}

fn show_table(target: &TargetView) -> String {
    let namespaces = target.namespaces.iter().map(|namespace| {
        let size = Bytes::new(namespace.size_bytes).rounded();
        let access = if target.read_only { ", read-only" } else { "" };
        format!("{}: {} ({size}{access})", namespace.nsid, namespace.volume)
    });
    let groups = target
        .groups
        .iter()
        .map(|group| format!("{} {} (ANA group {})", group.group, group.state.as_str(), group.ana_group_id));
    let controllers = target.controllers.iter().map(|controller| {
        let host = controller.host.as_deref().unwrap_or(&controller.host_nqn);
        let host = if host.is_empty() { "(empty host NQN)" } else { host };
        let queues = output::count(controller.io_queues.into(), "I/O queue");
        let flags = [
            (controller.rdma, ", RDMA"),
            (controller.authenticated, ", DH-HMAC-CHAP"),
            (controller.tls, ", TLS"),
            (controller.uses_previous_key, ", previous key"),
        ];
        let flags: String = flags.into_iter().filter_map(|(is_set, text)| is_set.then_some(text)).collect();
        format!("{}: {host}, {queues}{flags}, up {}", controller.controller_id, age(controller.age_ms))
    });
    let sessions = target.sessions.iter().map(|session| {
        let host = session.host.as_deref().unwrap_or(&session.initiator);
        format!("{}: {host}, portal group {}, up {}", session.tsih, session.portal, age(session.age_ms))
    });
    let disks = target.vhost_devices.iter().map(|device| {
        let queues = output::count(device.queues.into(), "queue");
        let up = age(device.age_ms);
        format!("{}: {} on node {}, {queues}, up {up}", device.nsid, device.host, device.node)
    });
    let addresses = |addresses: &[SocketAddr]| addresses.iter().map(ToString::to_string).collect();
    let lines = |lines: Vec<String>| or_dash(lines.join("\n"));
    let mut rows = vec![
        ("Name", target.name.clone()),
        ("NQN", target.nqn.clone()),
        ("IQN", target.iqn.clone()),
        ("Serial", target.serial.clone()),
        ("Node", or_dash(target.node.clone().unwrap_or_default())),
        ("NVMe/TCP", lines(addresses(&target.nvme_addresses))),
        ("iSCSI", lines(addresses(&target.iscsi_addresses))),
        ("Hosts", allowed_hosts(target)),
        ("TLS", target.tls.as_str().to_owned()),
        ("Volumes", lines(namespaces.collect())),
        ("Paths", lines(groups.collect())),
        ("Controllers", lines(controllers.collect())),
        ("Sessions", lines(sessions.collect())),
        ("Connections", target.connections.to_string()),
        ("Created", time_ago(target.created_ms)),
        ("UUID", target.id.to_string()),
    ];
    output::add_rdma_row(&mut rows, &target.rdma_addresses, "\n");
    if let Some(directory) = &target.vhost_directory {
        rows.extend([("vhost-user", directory.clone()), ("Guest disks", lines(disks.collect()))]);
    }
    fields(rows)
}
