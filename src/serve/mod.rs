//! `ashlar serve`: runs a node from startup to clean shutdown.
//!
//! | Thread | Runs |
//! |---|---|
//! | main | the startup and shutdown sequence; waits for signals in between |
//! | `reactor-N` | the data path |
//! | `control` | the control task and the node's control logic |
//! | `store` | writes to the control state's file |
//! | `api` | the HTTP server |
//! | `backup` | backup jobs and schedules, at a low priority |
//! | `master-keys` | reads the master keys again, if the node has any |
//! | `resolver` | looks up `[cluster] peers`, if there are any |
//! | `watchdog` | reports the liveness of the reactors to systemd, or aborts the node if one hangs |

mod api;
pub(crate) mod log;
mod reload;
mod seeds;
mod systemd;

use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_api_server::http::{CertificateOptions, Keyring};
use ashlar_config::{Config, Role};
use ashlar_control::service::{ControlMetrics, HealingConfig, Lifetime, NodeConfig, Startup};
use ashlar_control::store;
use ashlar_daemon::master_keys::KeyReader;
use ashlar_daemon::{ControlSetup, NodeHandle, NodeSignals};
use ashlar_engine::store::FormatOptions;
use ashlar_node::{CannotListen, Planted, Settings};
use ashlar_platform::{Machine, pending_mount};
use ashlar_runtime::Resources;
use ashlar_state::{ApiError, ApiErrorKind, Name, NodeRole, State, TargetPrefix};
use prometheus_client::registry::Registry;
use uuid::Uuid;

use crate::metrics::NodeMetrics;
use api::{ApiServer, Diagnostics};
use reload::Reloader;
use systemd::ServiceManager;

/// The control state's file in the data directory.
const CONTROL_FILE: &str = "control.redb";

/// The environment variable with which tests set the number of bytes logged between checkpoints.
const CHECKPOINT_BYTES_VARIABLE: &str = "ASHLAR_TEST_CHECKPOINT_BYTES";

/// The command-line options of a node.
pub(crate) struct Options {
    /// The configuration file; `None` for an embedded node.
    pub config_file: Option<PathBuf>,
    /// The data directory, if it overrides that of the file.
    pub data: Option<PathBuf>,
    /// See [`Settings::drop_newer`].
    pub drop_newer: bool,
}

const STATUS_JOINING: &str = "joining the cluster: connecting to the cluster address of a member";
const STATUS_NO_QUORUM: &str = "waiting for a quorum of the cluster";

/// Runs a node until it receives a stop signal.
pub(crate) fn run(config: &Config, startup: Startup, options: &Options) -> ExitCode {
    let resources = Resources::acquire();
    let (log, level) = match log::start(&config.log) {
        Ok(log) => log,
        Err(error) => {
            let _ = writeln!(
                std::io::stderr(),
                "error: cannot start a thread: {error}\n  help: check pids.max and `ulimit -a`"
            );
            return ExitCode::FAILURE;
        }
    };
    for warning in config.warnings() {
        tracing::warn!("{warning}");
    }
    let code = match serve(config, startup, &resources, &log, level, options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = error.report() + "\n";
            log.push(text.into());
            ExitCode::from(error.kind.exit_code())
        }
    };
    log.flush();
    code
}

fn serve(
    config: &Config,
    startup: Startup,
    resources: &Resources,
    log: &log::Queue,
    level: log::LevelHandle,
    options: &Options,
) -> Result<(), ApiError> {
    // First of all, so that a signal during startup does not kill the node.
    let mut signals = NodeSignals::install().map_err(|error| failed("install signal handlers", &error))?;
    let data = &config.node.data;
    create_data_directory(data)?;
    let name = node_name(config)?;
    let (store, state) = store::open(&data.join(CONTROL_FILE))?;
    let listener = api::bind(config.api.listen)?;
    let api_address = listener.local_addr().unwrap_or(config.api.listen);

    let machine = Machine::start(config, resources, &state);
    let machine = machine.map_err(|reason| reason.into_error("start the node"))?;
    let manager = ServiceManager::start(machine.watchdog())
        .map_err(|error| failed("start the watchdog thread", &error))?;
    manager.status(if matches!(startup, Startup::Join(_)) { STATUS_JOINING } else { STATUS_NO_QUORUM });
    let mut registry = Registry::default();
    log.register(&mut registry);
    let control_metrics = ControlMetrics::register(&mut registry);
    let settings = settings(config, &machine, options.config_file.is_none(), options.drop_newer);
    let control_config = control_config(config, &name, api_address)?;
    let mut key_reader = KeyReader::new(control_config.keys.clone());
    key_reader.configure(&config.security).map_err(|error| failed("start the master key thread", &error))?;
    let setup = ControlSetup { store, config: control_config, startup, metrics: control_metrics };
    let Some(node) = NodeHandle::spawn(&machine, settings, setup, &mut signals)? else { return Ok(()) };
    manager.status(STATUS_NO_QUORUM);
    let metrics = NodeMetrics::new(registry, node.counters.clone(), machine.reactor_stats());
    let backups = ashlar_backup::Service::start(node.control.clone())
        .map_err(|error| failed("start the backup thread", &error))?;
    let keyring = Keyring::new(data, &node.control);
    let api = ApiServer::start(
        listener,
        node.control.clone(),
        Diagnostics { watchdog: machine.watchdog(), metrics },
        keyring.clone(),
        [&config.api.names[..], &[name.to_string(), host_name()]].concat(),
        machine.budget().api_connections,
        CertificateOptions {
            lifetime: Lifetime(config.cluster.certificate_lifetime),
            files: config.api.certificate_file.clone().zip(config.api.key_file.clone()),
        },
    )?;
    tracing::info!(data = %data.display(), api = %api_address, "the API is listening");

    let started = node.wait_until_current(&mut signals).then(|| {
        manager.status("opening devices and recovering volumes");
        node.start()
    });
    if let Some(Ok(addresses)) = &started {
        // A failure is logged and retried. It must not keep the node from serving hosts.
        keyring.update();
        if !config.is_loopback_only() {
            log_open_targets(&node.control.state());
        }
        let nvme = &addresses.nvme;
        let iscsi = &addresses.iscsi;
        tracing::info!(node = %name, data = %data.display(), api = %api_address, ?nvme, ?iscsi, "ready");
        manager.ready("serving");
        let mut reloader = Reloader::new(config, options, &node, key_reader, level);
        let signal = signals.wait(|| {
            manager.reloading();
            manager.ready(&reloader.reload());
        });
        manager.stopping();
        tracing::info!(signal, "stopping: rejecting new connections and completing in-flight I/O");
        backups.stop();
        node.stop();
    }
    api.stop();
    let closed = node.close();
    drop(manager);
    drop(machine);
    started.transpose().map_err(listen_error)?;
    closed?;
    tracing::info!("stopped");
    Ok(())
}

/// Creates the data directory, unless it belongs on a file system that is not mounted yet.
fn create_data_directory(data: &Path) -> Result<(), ApiError> {
    let request = format!("create the data directory {}", data.display());
    // An empty control state in its place would tell hosts that their targets do not exist.
    if !data.join(CONTROL_FILE).exists()
        && let Some(point) = pending_mount(data)
    {
        let cause = format!("{} is in /etc/fstab and not mounted", point.display());
        return Err(ApiError::new(ApiErrorKind::Unavailable, request, cause)
            .hint("mount it and start again; in a systemd unit, RequiresMountsFor= waits for it"));
    }
    // Whatever the umask is, no other user may replace the control state or the admin token.
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o755).create(data);
    created.map_err(|error| failed(&request, &error))
}

/// Returns the part of `config` that the control plane needs.
fn control_config(config: &Config, name: &Name, api_address: SocketAddr) -> Result<NodeConfig, ApiError> {
    let role = |role: &Role| match role {
        Role::Storage => NodeRole::Storage,
        Role::Gateway => NodeRole::Gateway,
        Role::Control => NodeRole::Control,
    };
    let label = |(key, value): (&String, &String)| match Name::parse(key) {
        Ok(key) => Ok((key, value.clone())),
        Err(error) => {
            Err(ApiError::new(ApiErrorKind::Invalid, format!("use {key:?} as a label"), error.to_string()))
        }
    };
    let mut node = NodeConfig {
        portals: config.iscsi.listen.clone(),
        roles: config.node.roles.as_ref().map(|roles| roles.iter().map(role).collect()),
        target_prefix: target_prefix(config)?,
        labels: config.node.labels.iter().map(label).collect::<Result<_, _>>()?,
        api_address: config.publishes_addresses().then_some(api_address),
        healing: HealingConfig {
            grace: config.repair.automatic.then_some(config.repair.grace),
            rebalance: config.placement.rebalance,
            spread_bytes: Some(config.placement.spread_size.get()),
            bandwidth_bytes: config.repair.bandwidth.map(ashlar_config::Bytes::get),
        },
        ..NodeConfig::new(name.clone())
    };
    let (min, max) = node.versions.clone().into_inner();
    node.versions = min..=config.cluster.max_version.map_or(max, |limit| limit.clamp(min, max));
    (node.member.listen, node.member.advertise) = (config.cluster.listen, config.cluster.advertise);
    node.member.seeds =
        seeds::resolve(&config.cluster.peers).map_err(|error| failed("start the resolver", &error))?;
    node.member.certificate_lifetime = config.cluster.certificate_lifetime;
    Ok(node)
}

/// Validates `targets.prefix`, whose rules belong to the control state.
pub(crate) fn target_prefix(config: &Config) -> Result<Option<TargetPrefix>, ApiError> {
    let prefix = config.targets.prefix.as_deref().map(TargetPrefix::parse).transpose();
    prefix.map_err(|error| ApiError::new(ApiErrorKind::Invalid, "use targets.prefix", error.to_string()))
}

/// Returns the node's settings: `config`, fitted to the budget of `machine`.
fn settings(config: &Config, machine: &Machine, embedded: bool, drop_newer: bool) -> Settings {
    let budget = machine.budget();
    let mut lanes = budget.lane_config();
    if let Some(bytes) =
        ashlar_runtime::test_variable(CHECKPOINT_BYTES_VARIABLE).and_then(|text| text.parse().ok())
    {
        lanes.checkpoint_bytes = bytes;
    }
    Settings {
        config: config.clone(),
        embedded,
        open_to_all: embedded && config.is_loopback_only(),
        drop_newer,
        // The startup time in microseconds exceeds all session numbers of earlier runs.
        first_session: u64::try_from(wall_time().as_micros()).unwrap_or(1),
        targets: budget.targets.clone(),
        flow: ashlar_node::FlowLimits::default(),
        lanes,
        slot_bytes: FormatOptions::new(Uuid::nil(), Uuid::nil()).slot_bytes,
        reduced_limits: budget.reduced.clone(),
        planted: Planted::default(),
    }
}

/// Logs the targets that admit any host, because that setting may have been intended for loopback only.
fn log_open_targets(state: &State) {
    let open = state.exports().targets().values().filter(|target| target.access.any_host);
    let open: Vec<_> = open.map(|target| target.name.as_str()).collect();
    if !open.is_empty() {
        let targets = open.join(", ");
        tracing::info!(
            targets,
            "targets allow any host; restrict them with `ashlar target deny TARGET --any-host`"
        );
    }
}

/// Builds the error for a listener that failed. The reactor reports only the error text, so this binds again
/// to get the error kind.
fn listen_error(CannotListen { protocol, address, cause }: CannotListen) -> ApiError {
    let request = format!("listen for {protocol} on {address}");
    let table = protocol.table();
    match TcpListener::bind(address).map_err(|error| error.kind()) {
        Err(ErrorKind::AddrInUse) => {
            ApiError::new(ApiErrorKind::InUse, request, "the address is in use by another process").hint(
                format!(
                    "stop that process (`ss -ltnp sport = :{}` shows it), or change {table} listen",
                    address.port()
                ),
            )
        }
        Err(ErrorKind::AddrNotAvailable) => {
            ApiError::new(ApiErrorKind::Invalid, request, "this machine has no such address")
                .hint(format!("set {table} listen to addresses that `ip address` shows"))
        }
        Err(ErrorKind::PermissionDenied) => ApiError::new(ApiErrorKind::Failed, request, "permission denied")
            .hint("ports below 1024 need CAP_NET_BIND_SERVICE; choose a higher one"),
        _ => ApiError::new(ApiErrorKind::Failed, request, cause),
    }
}

fn failed(request: &str, error: &dyn std::error::Error) -> ApiError {
    ApiError::new(ApiErrorKind::Failed, request, error.to_string())
}

/// Returns the machine's host name.
fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Returns the configured node name, or else the machine's host name.
fn node_name(config: &Config) -> Result<Name, ApiError> {
    let name = match &config.node.name {
        Some(name) => name.clone(),
        None => host_name().to_lowercase(),
    };
    let name = name.split('.').next().unwrap_or_default();
    Name::parse(name).map_err(|error| {
        ApiError::new(ApiErrorKind::Invalid, format!("use {name:?} as the node name"), error.to_string())
            .hint("set a valid name in the configuration: [node] name = \"...\"")
    })
}

/// Returns the time since 1970-01-01 00:00 UTC.
fn wall_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
