//! `ashlar serve`: runs a node from startup to clean shutdown.

mod log;

use std::io::{ErrorKind, Write};
use std::net::TcpListener;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_api::http;
use ashlar_config::Config;
use ashlar_control::api::Phase;
use ashlar_control::service::{self, ControlMetrics, ControlPlane};
use ashlar_runtime::Resources;
use ashlar_state::{ApiError, ApiErrorKind, Name, State};
use prometheus_client::registry::Registry;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::iterator::Signals;

use crate::node::{CannotListen, Monitor, NodeMetrics, RunningNode, UnassignedAddress};

/// The control state's file in the data directory.
const CONTROL_FILE: &str = "control.redb";

/// Runs a node until it receives a stop signal. `embedded` is true if there is no configuration file. For
/// `drop_newer`, see [`RunningNode::open_all`].
pub(crate) fn run(config: &Config, embedded: bool, drop_newer: bool) -> ExitCode {
    let resources = Resources::acquire();
    let log = match log::start(&config.log) {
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
    let code = match serve(config, &resources, &log, embedded, drop_newer) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let mut text = format!("error: cannot {}: {}\n", error.request, error.cause);
            for (prefix, line) in [("", &error.impact), ("help: ", &error.hint)] {
                if !line.is_empty() {
                    text += &format!("  {prefix}{line}\n");
                }
            }
            log.push(text.into());
            ExitCode::from(error.kind.exit_code())
        }
    };
    log.flush();
    code
}

fn serve(
    config: &Config,
    resources: &Resources,
    log: &log::Queue,
    embedded: bool,
    drop_newer: bool,
) -> Result<(), ApiError> {
    // First of all, so that a signal during startup does not kill the node.
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGXFSZ]);
    let mut signals = signals.map_err(|error| failed("install signal handlers", &error))?;
    let data = &config.node.data;
    let request = format!("create the data directory {}", data.display());
    // An empty control state in its place would tell hosts that their targets do not exist.
    if !data.join(CONTROL_FILE).exists()
        && let Some(point) = crate::node::pending_mount(data)
    {
        let cause = format!("{} is in /etc/fstab and not mounted", point.display());
        return Err(ApiError::new(ApiErrorKind::Unavailable, request, cause)
            .hint("mount it and start again; in a systemd unit, RequiresMountsFor= waits for it"));
    }
    std::fs::create_dir_all(data).map_err(|error| failed(&request, &error))?;
    let name = node_name(config)?;
    let (store, state) = service::open(&data.join(CONTROL_FILE), &name, &config.iscsi.listen)?;
    let unassigned_api = UnassignedAddress::of_api(config.api.listen);
    let early = unassigned_api.as_ref().and_then(|_| ashlar_runtime::listen_freebind(config.api.listen).ok());
    let api = early.map_or_else(|| http::bind(config.api.listen), Ok)?;
    let api_address = api.local_addr().unwrap_or(config.api.listen);

    let open_to_all = embedded && config.is_loopback_only();
    let node = RunningNode::start(config, resources, &state, open_to_all, first_session());
    let node = node.map_err(|reason| reason.into_error("start the node"))?;
    let mut registry = Registry::default();
    log.register(&mut registry);
    let control_metrics = ControlMetrics::register(&mut registry);
    node.set_metrics(NodeMetrics::new(registry, node.stats().to_vec(), node.scrub_counts(), node.waits()));
    let opened = state.clone();
    let plane = ControlPlane::new(store, state, node.clone(), control_metrics);
    node.connect_control(plane.handle());
    // Start the control plane before opening devices, because log recovery may need to persist metadata.
    let (stop, shutdown) = http::shutdown();
    let control_thread = std::thread::Builder::new().name("control".into());
    let names = [&config.api.names[..], &[name.to_string(), host_name()]].concat();
    let api_connections = node.api_connections();
    let control_thread =
        control_thread.spawn(move || http::serve(api, plane, names, api_connections, shutdown));
    let control_thread = control_thread.map_err(|error| failed("start the control thread", &error))?;
    let mut monitor = Monitor::new(&node, &config.devices, embedded);
    let (opened, refused) = monitor.locate_all(&opened);
    node.open_all(&opened, &refused, drop_newer);
    let bound = match node.listen(&opened) {
        Ok(bound) => bound,
        Err(failed) => {
            stop.stop();
            let _ = control_thread.join();
            return Err(listen_error(failed));
        }
    };
    if !config.is_loopback_only() {
        log_open_targets(&opened);
    }
    // An embedded node's file was sized to fit its file system; the default size is only an upper limit.
    let sized = if embedded { &[] } else { &config.devices[..] };
    monitor.finish_startup(bound.unassigned.into_iter().chain(unassigned_api).collect(), sized);
    node.set_phase(Phase::Ready);
    // It is not joined: it may be waiting for a disk that hangs.
    let monitor_thread = std::thread::Builder::new().name("monitor".into()).spawn(move || monitor.run());
    monitor_thread.map_err(|error| failed("start the monitor thread", &error))?;
    let (nvme, iscsi) = (&bound.nvme, &bound.iscsi);
    tracing::info!(node = %name, data = %data.display(), api = %api_address, ?nvme, ?iscsi, "ready");

    let signal = wait_for_stop_signal(&mut signals);
    tracing::info!(signal, "stopping: rejecting new connections and completing in-flight I/O");
    node.drain();
    stop.stop();
    match control_thread.join() {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::error!(%error, "the control plane exited with an error"),
        Err(_) => tracing::error!("the control thread panicked"),
    }
    node.stop();
    tracing::info!("stopped");
    Ok(())
}

/// Logs the targets that admit any host, because that setting may have been intended for loopback only.
fn log_open_targets(state: &State) {
    let open = state.targets().values().filter(|target| target.access.any_host);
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
fn listen_error(CannotListen { protocol, address, why: cause }: CannotListen) -> ApiError {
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

/// Waits for a signal that stops the node, and returns its name.
fn wait_for_stop_signal(signals: &mut Signals) -> &'static str {
    for signal in signals.forever() {
        match signal {
            SIGTERM => return "SIGTERM",
            SIGINT => return "SIGINT",
            SIGHUP => tracing::warn!(
                "SIGHUP ignored: restart the node to reload the configuration file; change targets, volumes \
                 and hosts with `ashlar`"
            ),
            // SIGXFSZ: a write exceeded the file size limit. The write itself fails, and the signal must not
            // kill the node.
            _ => {}
        }
    }
    "none"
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

/// Returns a number above all session numbers of this node's earlier runs: the startup time in microseconds.
fn first_session() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(1)
}
