//! Builds a [`Config`] from text: parses the TOML, reads every key, then checks cross-key constraints.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use toml::de::DeTable;

use crate::device;
use crate::errors::{Errors, ValueError};
use crate::keys;
use crate::schema::{API_PORT, CLUSTER_PORT, DISCOVERY_PORT, ISCSI_PORT, NVME_TCP_PORT};
use crate::section::Section;
use crate::{
    Api, Bytes, Cluster, Config, ConfigError, Iscsi, IscsiLimits, Limits, Log, Memory, Node, Nvmeof,
    Placement, Reactors, Repair, Scrub, Security, Space, validate, value,
};

/// Maximum file size in bytes. A typical configuration has a few KiB.
pub(crate) const TEXT_LEN_MAX: usize = 1 << 20;

/// The permitted delays before data moves.
const DELAYS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(7 * 86_400);

impl Config {
    /// Parses a configuration. `file` is only used to name the file in errors.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with all errors found, in line order. Cross-key constraints are checked only if the
    /// individual keys are valid.
    pub fn parse(file: &str, text: &str) -> Result<Self, ConfigError> {
        let errors = Errors::new(text);
        let config = match check_size(text) {
            Ok(()) => read_all(text, &errors),
            Err(message) => {
                errors.add(0..0, message, None);
                Self::default()
            }
        };
        if errors.is_empty() {
            return Ok(config);
        }
        Err(ConfigError { file: file.to_owned(), diagnostics: errors.into_diagnostics() })
    }
}

fn check_size(text: &str) -> Result<(), String> {
    if text.len() <= TEXT_LEN_MAX {
        return Ok(());
    }
    let (found, limit) = (Bytes::new(text.len() as u64), Bytes::new(TEXT_LEN_MAX as u64));
    Err(format!("the file has {found}, but the maximum is {limit}; is it the right file?"))
}

fn read_all<'a>(text: &'a str, errors: &Errors<'a>) -> Config {
    let (document, syntax_errors) = DeTable::parse_recoverable(text);
    // One syntax error often causes several parser errors on the same line.
    let mut lines = BTreeSet::new();
    for error in &syntax_errors {
        let span = error.span().unwrap_or(0..0);
        let line = text.as_bytes()[..span.start.min(text.len())].iter().filter(|b| **b == b'\n').count();
        if lines.insert(line) {
            let message = error.message().trim().lines().collect::<Vec<_>>().join("; ");
            errors.add(span, format!("not valid TOML: {message}"), None);
        }
    }
    if !syntax_errors.is_empty() {
        // The parser's error recovery must not cause follow-up errors.
        let keys_only = Errors::new(text);
        keys::report_unknown(document.get_ref(), &keys_only);
        keys_only.drain_into(errors, |line| !lines.contains(&line));
        return Config::default();
    }
    let root = document.get_ref();
    keys::report_unknown(root, errors);
    read_tables(root, errors)
}

fn read_tables<'a>(root: &DeTable<'a>, errors: &Errors<'a>) -> Config {
    let open = |path| Section::open(root, path, errors);
    let (reactors, memory, api, log) = (open("reactors"), open("memory"), open("api"), open("log"));
    let (nvmeof, limits) = (open("nvmeof"), open("nvmeof.limits"));
    let (scrub, space) = (open("scrub"), open("space"));
    let (iscsi, iscsi_limits) = (open("iscsi"), open("iscsi.limits"));
    let (node, cluster) = (open("node"), open("cluster"));
    let default = Config::default();
    let config = Config {
        node: read_node(&node, default.node),
        reactors: Reactors {
            cores: reactors.read("cores", default.reactors.cores, value::cores),
            pin: reactors.read("pin", default.reactors.pin, value::boolean),
            numa_node: reactors.read("numa_node", default.reactors.numa_node, value::numa_node),
            spin: reactors.read("spin", default.reactors.spin, value::spin),
        },
        memory: Memory {
            buffers: memory.read("buffers", default.memory.buffers, value::memory),
            map_cache: memory.read("map_cache", default.memory.map_cache, value::memory),
            dedup_index: memory.read("dedup_index", default.memory.dedup_index, value::memory),
        },
        devices: device::read_all(root, errors),
        scrub: Scrub { rate: scrub.read("rate", default.scrub.rate, value::rate) },
        space: Space {
            warn_below_percent: space.read(
                "warn_below",
                default.space.warn_below_percent,
                value::percent(0..=50),
            ),
        },
        nvmeof: read_nvmeof(&nvmeof, read_limits(&limits, default.nvmeof.limits.clone()), default.nvmeof),
        iscsi: read_iscsi(
            &iscsi,
            read_iscsi_limits(&iscsi_limits, default.iscsi.limits),
            default.iscsi.listen,
        ),
        api: Api {
            listen: api.read("listen", default.api.listen, value::address(API_PORT)),
            names: api.read("names", default.api.names, value::host_names),
            certificate_file: api.read(
                "certificate_file",
                None,
                value::pem_file("key_file", api.span("key_file").is_some()),
            ),
            key_file: api.read(
                "key_file",
                None,
                value::pem_file("certificate_file", api.span("certificate_file").is_some()),
            ),
        },
        cluster: read_cluster(&cluster),
        repair: read_repair(&open("repair"), default.repair),
        placement: read_placement(&open("placement"), default.placement),
        security: read_security(&open("security")),
        log: Log {
            format: log.read("format", default.log.format, value::log_format),
            level: log.read("level", default.log.level, value::log_level),
        },
    };
    if errors.is_empty() {
        let sections = validate::Sections { node, memory, nvmeof, limits, iscsi, iscsi_limits, api, cluster };
        validate::check(&config, &sections, errors);
    }
    config
}

fn read_node(section: &Section<'_, '_>, default: Node) -> Node {
    Node {
        name: section.read("name", default.name, value::name),
        data: section.read("data", default.data, value::directory),
        labels: section.read("labels", default.labels, value::labels),
        roles: section.read("roles", default.roles, value::roles),
    }
}

fn read_cluster(section: &Section<'_, '_>) -> Cluster {
    let listen = section.read("listen", None, |value| value::address(CLUSTER_PORT)(value).map(Some));
    let port = listen.map_or(CLUSTER_PORT, |listen| listen.port());
    let advertise = section.read("advertise", None, |value| {
        let (ip, own_port) = value::connectable_address(value, CLUSTER_PORT, "other nodes")?;
        Ok(Some(SocketAddr::new(ip, own_port.unwrap_or(port))))
    });
    let max_version = section.read("max_version", None, |value| value::number(1..=u16::MAX)(value).map(Some));
    Cluster {
        listen,
        advertise,
        max_version,
        certificate_lifetime: section.read(
            "certificate_lifetime",
            Cluster::default().certificate_lifetime,
            value::time(Duration::from_secs(10)..=Duration::from_secs(365 * 86_400)),
        ),
        encrypt_data: section.read("encrypt_data", true, value::boolean),
    }
}

fn read_repair(section: &Section<'_, '_>, default: Repair) -> Repair {
    Repair {
        automatic: section.read("automatic", default.automatic, value::boolean),
        grace: section.read("grace", default.grace, value::time(DELAYS)),
        bandwidth: section.read("bandwidth", default.bandwidth, value::bandwidth),
        device_timeout: section.read("device_timeout", default.device_timeout, value::time(DELAYS)),
    }
}

fn read_security(section: &Section<'_, '_>) -> Security {
    let master_key_file = section.read("master_key_file", None, |value| value::file(value).map(Some));
    let master_key_command = section.read("master_key_command", Vec::new(), |value| {
        let command = value::command(value)?;
        if master_key_file.is_some() && !command.is_empty() {
            return Err(ValueError::must("not be set together with `master_key_file`"));
        }
        Ok(command)
    });
    Security { master_key_file, master_key_command }
}

fn read_placement(section: &Section<'_, '_>, default: Placement) -> Placement {
    Placement {
        rebalance: section.read("rebalance", default.rebalance, value::boolean),
        follow_hosts: section.read("follow_hosts", default.follow_hosts, value::boolean),
        follow_after: section.read("follow_after", default.follow_after, value::time(DELAYS)),
    }
}

fn read_nvmeof(section: &Section<'_, '_>, limits: Limits, default: Nvmeof) -> Nvmeof {
    let listen = section.read_list("listen", default.listen, value::addresses(NVME_TCP_PORT));
    let discovery = default_discovery(&listen);
    Nvmeof {
        discovery: section.read_list("discovery", discovery, value::addresses(DISCOVERY_PORT)),
        advertise: read_advertised(section, &listen, NVME_TCP_PORT),
        referrals: section.read_list("referrals", default.referrals, value::referrals(DISCOVERY_PORT)),
        listen,
        limits,
    }
}

fn read_iscsi(section: &Section<'_, '_>, limits: IscsiLimits, default: Vec<SocketAddr>) -> Iscsi {
    let listen = section.read_list("listen", default, value::addresses(ISCSI_PORT));
    Iscsi { advertise: read_advertised(section, &listen, ISCSI_PORT), listen, limits }
}

/// Reads the advertised addresses. One without a port gets the port of the first `listen` address.
fn read_advertised(section: &Section<'_, '_>, listen: &[SocketAddr], default: u16) -> Vec<SocketAddr> {
    let advertised = section.read_list("advertise", Vec::new(), value::advertised(default));
    let port = listen.first().map_or(default, SocketAddr::port);
    advertised.iter().map(|(ip, own)| SocketAddr::new(*ip, own.unwrap_or(port))).collect()
}

/// Returns the default discovery addresses: the discovery port on each IP address of `listen`. Restricting
/// `listen` to one network must not leave discovery open on all networks. Listeners on port 0 are for tests
/// and get no discovery address.
fn default_discovery(listen: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut discovery: Vec<SocketAddr> = Vec::new();
    for address in listen.iter().filter(|address| address.port() != 0) {
        let expected = SocketAddr::new(address.ip(), DISCOVERY_PORT);
        let taken = listen.iter().chain(&discovery).any(|other| validate::overlap(expected, *other));
        if !taken {
            discovery.push(expected);
        }
    }
    discovery
}

fn read_limits(section: &Section<'_, '_>, default: Limits) -> Limits {
    let handshake = Duration::from_secs(1)..=Duration::from_secs(300);
    Limits {
        max_connections: section.read("max_connections", default.max_connections, value::number(2..=65536)),
        max_connections_per_host: section.read(
            "max_connections_per_host",
            default.max_connections_per_host,
            value::number(2..=65536),
        ),
        max_controllers: section.read("max_controllers", default.max_controllers, value::number(1..=65519)),
        max_handshakes_per_address: section.read(
            "max_handshakes_per_address",
            default.max_handshakes_per_address,
            value::number(1..=65536),
        ),
        handshake_timeout: section.read(
            "handshake_timeout",
            default.handshake_timeout,
            value::time(handshake),
        ),
        io_queues: section.read("io_queues", default.io_queues, value::number(1..=128)),
        queue_depth: section.read("queue_depth", default.queue_depth, value::number(128..=1024)),
        max_transfer: section.read(
            "max_transfer",
            default.max_transfer,
            value::size(Bytes::from_kib(128)..=Bytes::from_mib(1)),
        ),
    }
}

fn read_iscsi_limits(section: &Section<'_, '_>, default: IscsiLimits) -> IscsiLimits {
    let login = Duration::from_secs(1)..=Duration::from_secs(300);
    IscsiLimits {
        max_connections: section.read("max_connections", default.max_connections, value::number(2..=65536)),
        max_sessions: section.read("max_sessions", default.max_sessions, value::number(1..=65534)),
        max_sessions_per_host: section.read(
            "max_sessions_per_host",
            default.max_sessions_per_host,
            value::number(1..=65534),
        ),
        max_logins_per_address: section.read(
            "max_logins_per_address",
            default.max_logins_per_address,
            value::number(1..=65536),
        ),
        login_timeout: section.read("login_timeout", default.login_timeout, value::time(login)),
        queue_depth: section.read("queue_depth", default.queue_depth, value::number(32..=1024)),
    }
}
