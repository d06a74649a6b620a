//! `ashlar share`: volumes whose file system several machines mount at once.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_api::{ShareList, ShareSummary, ShareView};
use ashlar_attach::{Cluster, Error, ErrorKind, FileSystem, Host, KeySeed, NodeId, Transport, Uuid};
use ashlar_config::duration;
use ashlar_share::{Settings, Shares};
use clap::{Args, Subcommand};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::attach::{HostArgs, Identity, start_log};
use super::error::CliError;
use super::{Global, output};

const STATE_DIR: &str = "/var/lib/ashlar-host";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The options of all commands that mount shares.
#[derive(Args, Debug)]
pub(super) struct ShareArgs {
    /// Address at which the other members of a share reach this machine; by default the one from which it reaches the
    /// cluster
    #[arg(long, env = "ASHLAR_SHARE_ADDRESS", hide_env_values = true, value_name = "IP")]
    share_address: Option<IpAddr>,
    /// TCP ports for the other members; each mounted share takes one
    #[arg(long, env = "ASHLAR_SHARE_PORTS", hide_env_values = true, default_value = "7100-7599")]
    #[arg(value_name = "FIRST-LAST", value_parser = ports)]
    share_ports: RangeInclusive<u16>,
    /// How long this machine may be silent as the server of a share before another takes over. Clients lose their locks
    /// after three times as long
    #[arg(long, env = "ASHLAR_SHARE_LEASE", hide_env_values = true, default_value = "4s")]
    #[arg(value_name = "DURATION", value_parser = duration::parse)]
    share_lease: Duration,
}

fn ports(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let range = text.split_once('-').and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
    range.filter(|range| !range.is_empty()).ok_or("expected FIRST-LAST, such as 7100-7599")
}

impl ShareArgs {
    /// Returns the shares of `host`, with their records and the machine's key in `state_dir`.
    pub fn shares(
        &self,
        cluster: Cluster,
        host: Arc<dyn Host>,
        transport: Transport,
        state_dir: &Path,
    ) -> Result<Shares, Error> {
        let address = self.share_address;
        let ports = self.share_ports.clone();
        let lease = self.share_lease;
        let settings = Settings { directory: state_dir.join("shares"), transport, address, ports, lease };
        Shares::new(cluster, host, KeySeed::load(state_dir)?, settings)
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum ShareCommand {
    /// List the shares, with their servers and members
    #[command(visible_alias = "ls")]
    List,
    /// Mount a volume as a share on this machine, and take part in serving it until SIGTERM
    ///
    /// Needs root privileges and NFS-Ganesha. With an operator's token, the command makes this machine a member. A viewer's
    /// token suffices for a machine that `ashlar share allow` has made a member. A blank volume is formatted.
    Mount(Mount),
    /// Print the ID of this machine, for `ashlar share allow`
    Id {
        /// Directory with the identity of this machine
        #[arg(long, default_value = STATE_DIR, value_name = "DIR")]
        state_dir: PathBuf,
        #[command(flatten)]
        identity: Identity,
    },
    /// Make a machine a member of a share
    Allow {
        /// The volume
        volume: String,
        /// What `ashlar share id` prints on that machine
        machine_id: String,
        /// The machine's token is confined to no project, although the volume is in one
        #[arg(long)]
        unconfined: bool,
    },
    /// Take a share away from a machine; its mounts fail, and another member takes over if it was the server
    Deny {
        /// The volume
        volume: String,
        /// The member, as `ashlar share list` names it
        host: String,
    },
}

#[derive(Args, Debug)]
pub(super) struct Mount {
    /// The volume
    volume: String,
    /// The mount point
    directory: PathBuf,
    /// File system that the volume must have, or gets if it is blank: xfs or ext4; by default xfs from 300MiB on
    #[arg(long, value_name = "TYPE")]
    fs: Option<FileSystem>,
    /// Mount options, separated by commas, such as ro or noatime
    #[arg(long, short, value_delimiter = ',')]
    options: Vec<String>,
    /// Directory with the identity of this machine
    #[arg(long, default_value = STATE_DIR, value_name = "DIR")]
    state_dir: PathBuf,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    share: ShareArgs,
}

pub(super) fn run(command: ShareCommand, global: &Global) -> Result<(), CliError> {
    match command {
        ShareCommand::List => output::show(global.output, &global.client().shares()?, list_table),
        ShareCommand::Mount(mount) => mount.run(global),
        ShareCommand::Id { state_dir, identity } => {
            let id = KeySeed::load(&state_dir)?.node_id(&identity.id(&state_dir)?).to_string();
            output::show(global.output, &json!({ "machine_id": id }), |_| id.clone())
        }
        ShareCommand::Allow { volume, machine_id, unconfined } => {
            let cluster = global.cluster();
            let machine = machine_id.parse::<NodeId>()?;
            // The machine looks for the name that its own token gives it.
            let host = match project_of(&cluster, &volume)?.filter(|_| !unconfined) {
                Some(project) => format!("{project}.{}", machine.host().name()),
                None => cluster.qualify(&machine.host().name())?,
            };
            cluster.allow_member_as(&volume, &machine.host(), &host, machine.member_key())?;
            let result = json!({ "volume": volume, "host": host });
            output::show(global.output, &result, |_| format!("allowed host {host} on share {volume}"))
        }
        ShareCommand::Deny { volume, host } => {
            let client = global.client();
            let share = client.share_by_id(client.volume(&volume)?.id)?;
            if share.is_none_or(|share| share.key_of(&host).is_none()) {
                let request = format!("deny host {host} on share {volume}");
                return Err(Error::new(ErrorKind::NotFound, request, "it is not a member")
                    .hint("ashlar share list")
                    .into());
            }
            output::confirm(
                global.yes,
                &format!("Host {host} will lose the writes that it has not synced."),
            )?;
            client.deny_member(&volume, &host)?;
            let result = json!({ "volume": volume, "host": host });
            output::show(global.output, &result, |_| format!("denied host {host} on share {volume}"))
        }
    }
}

/// Returns the project that contains `volume`, if any.
fn project_of<'a>(cluster: &Cluster, volume: &'a str) -> Result<Option<&'a str>, Error> {
    let group = volume.split('/').next().unwrap_or_default();
    let Some((project, _)) = group.split_once('.') else { return Ok(None) };
    match cluster.call(|client| client.project(project)) {
        Err(error) if [ErrorKind::NotFound, ErrorKind::Invalid].contains(&error.kind()) => Ok(None),
        found => found.map(|_| Some(project)),
    }
}

impl Mount {
    fn run(self, global: &Global) -> Result<(), CliError> {
        start_log("info");
        let mut signals = Signals::new([SIGTERM, SIGINT])
            .map_err(|error| Error::new(ErrorKind::Failed, "install the signal handlers", error))?;
        let cluster = global.cluster().learning_addresses();
        let state_dir = &self.state_dir;
        let machine = KeySeed::load(state_dir)?.node_id(&self.host.id(state_dir)?);
        let host = Arc::new(self.host.host_as(machine.host(), state_dir));
        let shares = self.share.shares(cluster.clone(), host.clone(), self.host.transport, state_dir)?;
        let volume_id = cluster.call(|client| client.volume(&self.volume))?.id;
        let directory =
            std::path::absolute(&self.directory).map_err(|it| Error::io("find", &self.directory, it))?;
        let has_joined = self.become_member(&cluster, &*host, &machine, volume_id)?;
        if let Err(error) = shares.mount(volume_id, &directory, self.fs, &self.options) {
            let has_left = !shares.is_running(volume_id) || shares.leave(volume_id).is_ok();
            // A member would keep everybody from connecting the volume, which may never have been meant as a share.
            if has_joined && has_left {
                let _ = cluster.deny_member(volume_id, host.id());
            }
            return Err(error.into());
        }
        tracing::info!(volume = self.volume, directory = %directory.display(), "mounted");
        // It fails unless systemd has started this process.
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        while shares.is_running(volume_id) && signals.pending().next().is_none() {
            std::thread::sleep(POLL_INTERVAL);
        }
        if !shares.is_running(volume_id) {
            let denial = self.denial_file(volume_id);
            let recorded = std::fs::write(&denial, "");
            let _ = shares.leave(volume_id);
            recorded.map_err(|error| Error::io("write", &denial, error))?;
            let request = format!("keep share {} mounted", self.volume);
            return Err(Error::new(ErrorKind::Conflict, request, "this machine is no longer a member").into());
        }
        host.unmount(&directory)?;
        // The programs that still have files open need the proxy.
        while let Err(error) = shares.leave(volume_id) {
            if error.kind() != ErrorKind::InUse || signals.pending().next().is_some() {
                return Err(error.into());
            }
            tracing::info!("waiting for the programs that still use the share");
        }
        Ok(())
    }

    /// Returns the file that exists from the denial of this machine until it is found to be a member again. A service manager
    /// restarts this command, which must not undo the denial with its own token.
    fn denial_file(&self, volume_id: Uuid) -> PathBuf {
        self.state_dir.join(format!("denied-share-{volume_id}"))
    }

    /// Makes this machine a member. Returns false if it was one already.
    fn become_member(
        &self,
        cluster: &Cluster,
        host: &dyn Host,
        machine: &NodeId,
        volume_id: Uuid,
    ) -> Result<bool, Error> {
        let name = cluster.qualify(&host.id().name())?;
        let share = cluster.call(|it| it.share_by_id(volume_id))?;
        let is_member = share.is_some_and(|share| share.key_of(&name) == Some(machine.member_key()));
        let refuse = |error: Error| {
            let is_unconfined =
                name == host.id().name() && matches!(project_of(cluster, &self.volume), Ok(Some(_)));
            let option = if is_unconfined { " --unconfined" } else { "" };
            error.hint(format!("have an operator run: ashlar share allow {} {machine}{option}", self.volume))
        };
        let denial = self.denial_file(volume_id);
        if is_member {
            // It is usually absent.
            let _ = std::fs::remove_file(&denial);
        } else if denial.exists() {
            let request = format!("mount share {}", self.volume);
            return Err(refuse(Error::new(
                ErrorKind::Denied,
                request,
                "an operator has denied this machine",
            )));
        } else {
            let allowed = cluster.allow_member(&self.volume, host.id(), machine.member_key());
            allowed.map_err(|error| if error.kind() == ErrorKind::Denied { refuse(error) } else { error })?;
        }
        cluster.enroll(host)?;
        if let Some(node) = cluster.local_node() {
            cluster.try_locate(host.id(), &node);
        }
        Ok(!is_member)
    }
}

fn server_text(server: Option<&str>, is_challenged: bool) -> String {
    match server {
        Some(host) if is_challenged => format!("{host} (not answering)"),
        Some(host) => host.to_owned(),
        None => "nobody".to_owned(),
    }
}

/// Returns the lines of `ashlar status` about the `listed` ones of `total` shares.
pub(super) fn status_lines(listed: &[ShareSummary], total: u64) -> String {
    let line = |it: &ShareSummary| {
        let server = server_text(it.server.as_deref(), it.is_challenged);
        format!("{}, {}, served by {server}", it.volume, output::count(it.members, "member"))
    };
    let more = total
        .checked_sub(listed.len() as u64)
        .filter(|count| *count > 0)
        .map(|count| format!("and {count} more"));
    listed.iter().map(line).chain(more).collect::<Vec<_>>().join("\n")
}

fn list_table(list: &ShareList) -> String {
    let row = |ShareView { volume, server, members, .. }: &ShareView| {
        [
            volume.clone(),
            server_text(
                server.as_ref().map(|it| it.host.as_str()),
                server.as_ref().is_some_and(|it| it.is_challenged),
            ),
            output::or_dash(server.as_ref().map(|it| it.terms.address.to_string()).unwrap_or_default()),
            members.iter().map(|it| it.host.as_str()).collect::<Vec<_>>().join(", "),
        ]
    };
    output::table(["VOLUME", "SERVER", "ADDRESS", "MEMBERS"], &[], list.shares.iter().map(row).collect())
}
