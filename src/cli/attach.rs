//! Commands that use volumes on this machine: `volume connect`, `volume disconnect` and `docker-plugin`.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_attach::{
    Access, Error, Host, HostId, KeyDirectory, LinuxHost, Takeover, Transport, Uuid, object_name,
};
use ashlar_config::duration;
use ashlar_docker::{Plugin, Settings};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::error::CliError;
use super::share::ShareArgs;
use super::{Global, output};

#[derive(Args, Debug)]
pub(super) struct Identity {
    /// Name of this machine, which no other may use; by default generated and stored in the state directory
    #[arg(long, env = "ASHLAR_HOST_ID", hide_env_values = true, value_name = "ID")]
    host_id: Option<String>,
}

impl Identity {
    pub fn id(&self, state_dir: &Path) -> Result<HostId, CliError> {
        // A managed Docker plugin receives its unset variables as empty ones.
        let specified = self.host_id.as_deref().filter(|id| !id.is_empty());
        Ok(specified.map_or_else(|| HostId::load(state_dir), str::parse)?)
    }
}

/// The options of all commands that connect volumes.
#[derive(Args, Debug)]
pub(super) struct HostArgs {
    #[command(flatten)]
    identity: Identity,
    /// Protocol: nvme (NVMe/TCP), rdma (NVMe/RDMA) or iscsi
    #[arg(long, env = "ASHLAR_TRANSPORT", hide_env_values = true, default_value_t, value_name = "PROTOCOL")]
    pub transport: Transport,
    /// Number of gateways to connect each volume to. More are added while fewer than 2 of them work
    #[arg(long, env = "ASHLAR_GATEWAYS", hide_env_values = true, default_value_t = ashlar_attach::GATEWAYS_DEFAULT)]
    #[arg(value_name = "N", value_parser = clap::value_parser!(u8).range(1..=32))]
    gateways: u8,
    /// Directory with this machine's NVMe keys (dhchap.key, dhchap-ctrl.key, tls.key); by default keys/ in the
    /// state directory, if it exists
    #[arg(long, env = "ASHLAR_KEY_DIR", hide_env_values = true, value_name = "DIR")]
    key_dir: Option<PathBuf>,
}

impl HostArgs {
    /// Returns the identity in `state_dir`, unless another was specified.
    pub fn id(&self, state_dir: &Path) -> Result<HostId, CliError> {
        self.identity.id(state_dir)
    }

    /// Returns the directory with the keys of this machine.
    pub fn keys(&self, state_dir: &Path) -> KeyDirectory {
        let path = self.key_dir.clone().unwrap_or_else(|| state_dir.join("keys"));
        KeyDirectory { path, is_required: self.key_dir.is_some() }
    }

    /// Returns this machine with the identity `id`.
    pub fn host_as(&self, id: HostId, state_dir: &Path) -> LinuxHost {
        LinuxHost::new(id).with_gateways(self.gateways).with_keys(self.keys(state_dir))
    }

    fn host(&self, state_dir: &Path) -> Result<LinuxHost, CliError> {
        Ok(self.host_as(self.id(state_dir)?, state_dir))
    }
}

#[derive(Args, Debug)]
struct TakeoverArgs {
    /// Take a volume over from a host that has no connection to the cluster for this long
    #[arg(long, default_value = "15s", value_name = "DURATION", value_parser = duration::parse)]
    takeover_delay: Duration,
}

#[derive(Args, Debug)]
struct LocalVolume {
    /// The volume
    volume: String,
    /// Directory with the identity of this machine
    #[arg(long, default_value = "/var/lib/ashlar-host", value_name = "DIR")]
    state_dir: PathBuf,
}

fn read_record(path: &Path) -> Option<Uuid> {
    fs::read_to_string(path).ok()?.parse().ok()
}

impl LocalVolume {
    /// Returns the file that has the UUID of the volume that was connected under this name.
    fn record(&self) -> Result<PathBuf, Error> {
        Ok(self.state_dir.join(format!("{}.uuid", object_name(&self.volume)?)))
    }

    fn look_up(&self, global: &Global) -> Result<Uuid, Error> {
        Ok(global.cluster().call(|client| client.volume(&self.volume))?.id)
    }

    /// Returns the volume to disconnect. That is the one which was connected under this name, so that its device can be
    /// removed while the cluster is down, and after it was renamed or deleted. But if it was renamed, and another volume
    /// has taken the name, then it may still be in use, and the name means that other one.
    fn identify(&self, global: &Global) -> Result<Uuid, Error> {
        let Some(recorded) = read_record(&self.record()?) else { return self.look_up(global) };
        if let Ok(current) = self.look_up(global)
            && current != recorded
            && let Some(renamed) = global.cluster().volume_by_id(recorded)?
        {
            output::print_stderr(&format!(
                "note: the volume that was connected as {} is now named {}, and is left alone",
                self.volume, renamed.name
            ));
            return Ok(current);
        }
        Ok(recorded)
    }

    /// Removes the records of the volume `id` under all its names. The caller must hold the lock.
    fn forget(&self, id: Uuid) {
        for path in fs::read_dir(&self.state_dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
            if path.extension().is_some_and(|it| it == "uuid") && read_record(&path) == Some(id) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Serialises the commands on this machine.
    fn lock(&self) -> Result<File, Error> {
        let opened = fs::create_dir_all(&self.state_dir).and_then(|()| File::open(&self.state_dir));
        let locked = opened.and_then(|directory| directory.lock().map(|()| directory));
        locked.map_err(|error| Error::io("lock", &self.state_dir, error).hint("run as root"))
    }
}

#[derive(Args, Debug)]
pub(crate) struct Connect {
    /// Let other hosts connect with --shared too; they must coordinate their writes
    #[arg(long)]
    shared: bool,
    /// Refuse writes, and let other hosts connect with --read-only too
    #[arg(long, conflicts_with = "shared")]
    read_only: bool,
    /// Fence off a user that is still connected, and detach the volume from other targets
    #[arg(long)]
    force: bool,
    /// The node that this machine is on, to which its volumes then move; by default the one that has an address of
    /// this machine
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    #[command(flatten)]
    takeover: TakeoverArgs,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    local: LocalVolume,
}

impl Connect {
    pub(super) fn run(self, global: &Global) -> Result<(), CliError> {
        start_log("warn");
        let name = &self.local.volume;
        let id = self.local.look_up(global)?;
        let record = self.local.record()?;
        let _lock = self.local.lock()?;
        self.local.forget(id);
        fs::write(&record, id.to_string()).map_err(|error| Error::io("write", &record, error))?;
        let host = self.host.host(&self.local.state_dir)?;
        let access = match (self.shared, self.read_only) {
            (true, _) => Access::Shared,
            (_, true) => Access::ReadOnly,
            _ => Access::Exclusive,
        };
        let takeover =
            if self.force { Takeover::Force } else { Takeover::After(self.takeover.takeover_delay) };
        let cluster = global.cluster();
        if let Some(node) = &self.node {
            cluster.locate(host.id(), node)?;
        } else if let Some(node) = cluster.local_node() {
            cluster.try_locate(host.id(), &node);
        }
        let (_, device) = cluster.attach(name, &host, access, takeover, self.host.transport)?;
        let result = json!({ "volume": name, "device": device, "host": cluster.qualify(&host.id().name())? });
        output::show(global.output, &result, |_| device.display().to_string())
    }
}

#[derive(Args, Debug)]
pub(crate) struct Disconnect {
    /// Remove the device even if it is mounted; writes that are still cached on this machine are lost
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    identity: Identity,
    #[command(flatten)]
    local: LocalVolume,
}

impl Disconnect {
    pub(super) fn run(self, global: &Global) -> Result<(), CliError> {
        let name = &self.local.volume;
        let id = self.local.identify(global)?;
        let cluster = global.cluster();
        let host = LinuxHost::new(self.identity.id(&self.local.state_dir)?);
        // The holder of the lock may be waiting for this device.
        match self.force {
            true => host.disconnect(id, true)?,
            false => cluster.disconnect_if_fenced(id, &host)?,
        }
        let _lock = self.local.lock()?;
        host.disconnect(id, self.force)?;
        let impact = "the device was removed; repeat the command to release the volume";
        cluster.unpublish_by_id(id, Some(host.id())).map_err(|error| error.impact(impact))?;
        self.local.forget(id);
        output::show(global.output, &json!({ "volume": name }), |_| format!("disconnected {name}"))
    }
}

#[derive(Args, Debug)]
pub(super) struct DockerPlugin {
    /// Socket to listen on; Docker names the driver after the file
    #[arg(long, default_value = "/run/docker/plugins/ashlar.sock", value_name = "PATH")]
    socket: PathBuf,
    /// Directory for the mount points, their users and the identity of this machine
    #[arg(long, default_value = "/var/lib/ashlar-docker", value_name = "DIR")]
    state_dir: PathBuf,
    /// The node that this machine is on, to which its volumes then move; by default the one that has an address of
    /// this machine
    #[arg(long)]
    node: Option<String>,
    /// Prepend this to Docker's volume names; installations that share a cluster need different prefixes
    #[arg(long, env = "ASHLAR_PREFIX", hide_env_values = true)]
    prefix: Option<String>,
    #[command(flatten)]
    takeover: TakeoverArgs,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    share: ShareArgs,
}

impl DockerPlugin {
    pub fn run(self, global: &Global) -> Result<(), CliError> {
        start_log("info");
        let cluster = global.cluster().learning_addresses();
        let host = std::sync::Arc::new(self.host.host(&self.state_dir)?);
        let shares =
            self.share.shares(cluster.clone(), host.clone(), self.host.transport, &self.state_dir)?;
        let settings = Settings {
            state_dir: self.state_dir,
            prefix: self.prefix.unwrap_or_default(),
            node: self.node,
            transport: self.host.transport,
            takeover_delay: self.takeover.takeover_delay,
        };
        let plugin = Plugin::open(cluster, host, shares, settings)?;
        run_driver(&self.socket, |listener, stop| {
            ashlar_docker::serve(plugin.into(), listener, async move { _ = stop.recv().await })
        })
    }
}

pub(super) fn start_log(default_level: &str) {
    let filter = crate::serve::log::filter(default_level);
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).log_internal_errors(false);
    lines.with_writer(io::stderr).init();
}

/// Runs `serve` with a listener on `socket` and a channel that SIGTERM or SIGINT closes.
///
/// The socket file stays afterwards: Docker then retries during a restart, instead of forgetting the driver.
pub(super) fn run_driver(
    socket: &Path,
    serve: impl FnOnce(UnixListener, async_channel::Receiver<()>) -> io::Result<()>,
) -> Result<(), CliError> {
    let run = || {
        let (mut signals, (running, stop)) = (Signals::new([SIGTERM, SIGINT])?, async_channel::bounded(1));
        std::thread::spawn(move || signals.forever().next().map(|_| running.close()));
        socket.parent().map_or(Ok(()), fs::create_dir_all)?;
        let is_socket = fs::symlink_metadata(socket).is_ok_and(|it| it.file_type().is_socket());
        if is_socket
            && UnixStream::connect(socket).is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
        {
            fs::remove_file(socket)?;
        }
        let listener = UnixListener::bind(socket)?;
        fs::set_permissions(socket, Permissions::from_mode(0o600))?;
        tracing::info!(socket = %socket.display(), "listening");
        serve(listener, stop)
    };
    Ok(run().map_err(|error| Error::io("serve on", socket, error))?)
}
