//! Cross-key constraints.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;

use toml::de::DeTable;

use crate::errors::Errors;
use crate::{Bytes, Config, IscsiLimits, Limits, Role, keys};

/// Returns the span of the first of `paths` that the file sets. One must be set, because the defaults are
/// consistent.
fn first_set(root: &DeTable<'_>, paths: &[&str]) -> Range<usize> {
    paths.iter().find_map(|path| keys::span(root, path)).unwrap_or(0..0)
}

/// Reports every conflict between individually valid keys.
pub(crate) fn check(config: &Config, root: &DeTable<'_>, errors: &Errors<'_>) {
    check_limits(&config.nvmeof.limits, root, errors);
    check_sessions(&config.iscsi.limits, root, errors);
    check_buffers(config, root, errors);
    check_listeners(config, root, errors);
    check_cluster(config, root, errors);
    check_secrets(config, root, errors);
    if config.node.roles.as_ref().is_some_and(BTreeSet::is_empty) {
        let help = "write one or more roles, such as [\"storage\", \"gateway\", \"control\"]".to_owned();
        errors.add(first_set(root, &["node.roles"]), "`node.roles` must not be empty".to_owned(), Some(help));
    } else if config.node.roles.as_ref().is_some_and(|roles| !roles.contains(&Role::Storage))
        && !config.devices.is_empty()
    {
        errors.add(
            first_set(root, &["node.roles"]),
            "`node.roles` lacks \"storage\", so the node cannot have devices".to_owned(),
            Some("add the role, or remove the [[device]] tables".to_owned()),
        );
    }
}

fn check_cluster(config: &Config, root: &DeTable<'_>, errors: &Errors<'_>) {
    let (message, help) = match (config.cluster.listen, config.cluster.advertise) {
        (None, Some(_)) => (
            "`cluster.advertise` is set without `cluster.listen`".to_owned(),
            "set `listen`, such as \"0.0.0.0:7071\"",
        ),
        (Some(listen), None) if listen.ip().is_unspecified() => (
            format!("other nodes cannot connect to the wildcard address {listen}"),
            "set `advertise` to an address of this machine, or listen on that address only",
        ),
        (Some(listen), Some(_)) if listen.port() == 0 => (
            "`cluster.advertise` needs a fixed port in `cluster.listen`".to_owned(),
            "choose a port, such as 7071",
        ),
        _ => return,
    };
    let span = first_set(root, &["cluster.listen", "cluster.advertise"]);
    errors.add(span, message, Some(help.to_owned()));
}

fn check_sessions(limits: &IscsiLimits, root: &DeTable<'_>, errors: &Errors<'_>) {
    let IscsiLimits { max_connections, max_sessions, max_sessions_per_host, .. } = limits;
    if max_sessions_per_host > max_sessions {
        errors.add(
            first_set(root, &["iscsi.limits.max_sessions_per_host", "iscsi.limits.max_sessions"]),
            format!(
                "`max_sessions_per_host` ({max_sessions_per_host}) exceeds `max_sessions` ({max_sessions})"
            ),
            Some("raise `max_sessions` or lower `max_sessions_per_host`".to_owned()),
        );
    }
    if u32::from(*max_sessions) > *max_connections {
        errors.add(
            first_set(root, &["iscsi.limits.max_sessions", "iscsi.limits.max_connections"]),
            format!("`max_sessions` ({max_sessions}) exceeds `max_connections` ({max_connections})"),
            Some("raise `max_connections` or lower `max_sessions`".to_owned()),
        );
    }
}

fn check_limits(limits: &Limits, root: &DeTable<'_>, errors: &Errors<'_>) {
    let Limits { max_connections, max_connections_per_host, io_queues, max_transfer, .. } = limits;
    if max_connections_per_host > max_connections {
        errors.add(
            first_set(root, &["nvmeof.limits.max_connections_per_host", "nvmeof.limits.max_connections"]),
            format!(
                "`max_connections_per_host` ({max_connections_per_host}) exceeds `max_connections` ({max_connections})"
            ),
            Some("raise `max_connections` or lower `max_connections_per_host`".to_owned()),
        );
    }
    // A controller is one connection for its admin queue and one for each I/O queue.
    let per_controller = u32::from(*io_queues) + 1;
    if per_controller > *max_connections_per_host {
        errors.add(
            first_set(root, &["nvmeof.limits.io_queues", "nvmeof.limits.max_connections_per_host"]),
            format!(
                "a controller with {io_queues} I/O queues needs {per_controller} connections, but the per-host limit is \
                 {max_connections_per_host}"
            ),
            Some("lower `io_queues` or raise `max_connections_per_host`".to_owned()),
        );
    }
    if !max_transfer.get().is_power_of_two() {
        errors.add(
            first_set(root, &["nvmeof.limits.max_transfer"]),
            format!("`nvmeof.limits.max_transfer` must be a power of two; this is {max_transfer}"),
            Some(format!("{} is the next smaller one", Bytes::new(1 << max_transfer.get().ilog2()))),
        );
    }
}

fn check_buffers(config: &Config, root: &DeTable<'_>, errors: &Errors<'_>) {
    let min_size = config.nvmeof.limits.buffers_min();
    let transfer = config.nvmeof.limits.max_transfer;
    if let Some(buffers) = config.memory.buffers.filter(|buffers| *buffers < min_size) {
        errors.add(
            first_set(root, &["memory.buffers", "nvmeof.limits.max_transfer"]),
            format!("`memory.buffers` of {buffers} is too small for transfers of {transfer}"),
            Some(format!("set it to at least {min_size}, or lower `nvmeof.limits.max_transfer`")),
        );
    }
}

fn check_listeners(config: &Config, root: &DeTable<'_>, errors: &Errors<'_>) {
    if config.nvmeof.listen.is_empty() {
        let help = "specify an address, or remove the key to use the default".to_owned();
        let span = first_set(root, &["nvmeof.listen"]);
        errors.add(span, "`nvmeof.listen` is empty, so no host could connect".to_owned(), Some(help));
    }
    check_nvme_ports(config, root, errors);
    let keyed: [(&str, &[SocketAddr]); 5] = [
        ("nvmeof.listen", &config.nvmeof.listen),
        ("nvmeof.discovery", &config.nvmeof.discovery),
        ("iscsi.listen", &config.iscsi.listen),
        ("api.listen", &[config.api.listen]),
        ("cluster.listen", config.cluster.listen.as_slice()),
    ];
    let listeners: Vec<_> =
        keyed.iter().flat_map(|(key, all)| all.iter().map(|address| (*key, *address))).collect();
    let by_default = |key| if keys::span(root, key).is_some() { "" } else { " (the default)" };
    for (index, &(key, address)) in listeners.iter().enumerate() {
        if let Some(&(other_key, other)) =
            listeners[..index].iter().find(|(_, other)| overlap(address, *other))
        {
            errors.add(
                first_set(root, &[key, other_key]),
                format!(
                    "`{key}` {address}{} and `{other_key}` {other}{} use the same port",
                    by_default(key),
                    by_default(other_key)
                ),
                Some("use a different port or address for each".to_owned()),
            );
        }
    }
}

/// The ports of RDMA are independent of those of TCP, but both take port IDs from the node's range.
fn check_nvme_ports(Config { nvmeof, .. }: &Config, root: &DeTable<'_>, errors: &Errors<'_>) {
    const PORTS_MAX: usize = 63;
    let report =
        |key: &str, rule: &str| errors.add(first_set(root, &[key]), format!("`{key}` must {rule}"), None);
    let tcp = &nvmeof.listen;
    let rdma = &nvmeof.rdma_listen;
    if tcp.len() > PORTS_MAX {
        report("nvmeof.listen", &format!("have {PORTS_MAX} addresses at most; it has {}", tcp.len()));
    } else if BTreeSet::from_iter(rdma).len() < rdma.len() {
        report("nvmeof.rdma_listen", "not have an address twice");
    } else if tcp.len() + rdma.len() > PORTS_MAX {
        let rule = format!("have {PORTS_MAX} addresses at most, together with `nvmeof.listen`");
        report("nvmeof.rdma_listen", &rule);
    }
}

fn check_secrets(Config { api, security, .. }: &Config, root: &DeTable<'_>, errors: &Errors<'_>) {
    let report = |key, rule| errors.add(first_set(root, &[key]), format!("`{key}` must {rule}"), None);
    match (&api.certificate_file, &api.key_file) {
        (Some(_), None) => report("api.certificate_file", "be set together with `key_file`"),
        (None, Some(_)) => report("api.key_file", "be set together with `certificate_file`"),
        _ => {}
    }
    if security.master_key_file.is_some() && !security.master_key_command.is_empty() {
        report("security.master_key_command", "not be set together with `master_key_file`");
    }
}

/// Returns true if two listeners conflict. Port 0 means any free port, so it never conflicts.
pub(crate) fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let any = a.ip().is_unspecified() || b.ip().is_unspecified();
    // Ignore the address family: on Linux, [::] also accepts IPv4 connections by default.
    a.port() != 0 && a.port() == b.port() && (a.ip() == b.ip() || any)
}
