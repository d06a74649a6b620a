//! Cross-key constraints.

use std::net::SocketAddr;
use std::ops::Range;

use crate::errors::Errors;
use crate::section::Section;
use crate::{Bytes, Config, IscsiLimits, Limits, Role};

/// The tables with cross-key constraints, for locating errors.
pub(crate) struct Sections<'s, 'a> {
    pub(crate) node: Section<'s, 'a>,
    pub(crate) memory: Section<'s, 'a>,
    pub(crate) nvmeof: Section<'s, 'a>,
    pub(crate) limits: Section<'s, 'a>,
    pub(crate) iscsi: Section<'s, 'a>,
    pub(crate) iscsi_limits: Section<'s, 'a>,
    pub(crate) api: Section<'s, 'a>,
    pub(crate) cluster: Section<'s, 'a>,
}

/// Returns the span of the first of `keys` that the file sets. One must be set, because the defaults are
/// consistent.
fn first_set(keys: &[(&Section<'_, '_>, &str)]) -> Range<usize> {
    keys.iter().find_map(|(section, key)| section.span(key)).unwrap_or(0..0)
}

/// Reports every conflict between individually valid keys.
pub(crate) fn check(config: &Config, sections: &Sections<'_, '_>, errors: &Errors<'_>) {
    check_limits(&config.nvmeof.limits, &sections.limits, errors);
    check_sessions(&config.iscsi.limits, &sections.iscsi_limits, errors);
    check_buffers(config, sections, errors);
    check_listeners(config, sections, errors);
    check_cluster(config, &sections.cluster, errors);
    if config.node.roles.as_ref().is_some_and(|roles| !roles.contains(&Role::Storage))
        && !config.devices.is_empty()
    {
        errors.add(
            first_set(&[(&sections.node, "roles")]),
            "`node.roles` lacks \"storage\", so the node cannot have devices".to_owned(),
            Some("add the role, or remove the [[device]] tables".to_owned()),
        );
    }
}

fn check_cluster(config: &Config, section: &Section<'_, '_>, errors: &Errors<'_>) {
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
    let span = first_set(&[(section, "listen"), (section, "advertise")]);
    errors.add(span, message, Some(help.to_owned()));
}

fn check_sessions(limits: &IscsiLimits, section: &Section<'_, '_>, errors: &Errors<'_>) {
    let IscsiLimits { max_connections, max_sessions, max_sessions_per_host, .. } = limits;
    if max_sessions_per_host > max_sessions {
        errors.add(
            first_set(&[(section, "max_sessions_per_host"), (section, "max_sessions")]),
            format!(
                "`max_sessions_per_host` ({max_sessions_per_host}) exceeds `max_sessions` ({max_sessions})"
            ),
            Some("raise `max_sessions` or lower `max_sessions_per_host`".to_owned()),
        );
    }
    if u32::from(*max_sessions) > *max_connections {
        errors.add(
            first_set(&[(section, "max_sessions"), (section, "max_connections")]),
            format!("`max_sessions` ({max_sessions}) exceeds `max_connections` ({max_connections})"),
            Some("raise `max_connections` or lower `max_sessions`".to_owned()),
        );
    }
}

fn check_limits(limits: &Limits, section: &Section<'_, '_>, errors: &Errors<'_>) {
    let Limits { max_connections, max_connections_per_host, io_queues, max_transfer, .. } = limits;
    if max_connections_per_host > max_connections {
        errors.add(
            first_set(&[(section, "max_connections_per_host"), (section, "max_connections")]),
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
            first_set(&[(section, "io_queues"), (section, "max_connections_per_host")]),
            format!(
                "a controller with {io_queues} I/O queues needs {per_controller} connections, but the per-host limit is \
                 {max_connections_per_host}"
            ),
            Some("lower `io_queues` or raise `max_connections_per_host`".to_owned()),
        );
    }
    if !max_transfer.get().is_power_of_two() {
        errors.add(
            first_set(&[(section, "max_transfer")]),
            format!("`nvmeof.limits.max_transfer` must be a power of two; this is {max_transfer}"),
            Some(format!("{} is the next smaller one", Bytes::new(1 << max_transfer.get().ilog2()))),
        );
    }
}

fn check_buffers(config: &Config, sections: &Sections<'_, '_>, errors: &Errors<'_>) {
    let (min_size, transfer) = (config.nvmeof.limits.buffers_min(), config.nvmeof.limits.max_transfer);
    if let Some(buffers) = config.memory.buffers.filter(|buffers| *buffers < min_size) {
        errors.add(
            first_set(&[(&sections.memory, "buffers"), (&sections.limits, "max_transfer")]),
            format!("`memory.buffers` of {buffers} is too small for transfers of {transfer}"),
            Some(format!("set it to at least {min_size}, or lower `nvmeof.limits.max_transfer`")),
        );
    }
}

fn check_listeners(config: &Config, sections: &Sections<'_, '_>, errors: &Errors<'_>) {
    if config.nvmeof.listen.is_empty() {
        let help = "specify an address, or remove the key to use the default".to_owned();
        let span = first_set(&[(&sections.nvmeof, "listen")]);
        errors.add(span, "`nvmeof.listen` is empty, so no host could connect".to_owned(), Some(help));
    }
    let keyed = |name, section, key, addresses: &[SocketAddr]| {
        addresses.iter().map(|address| (name, section, key, *address)).collect::<Vec<_>>()
    };
    let nvmeof = &config.nvmeof;
    let mut listeners = keyed("nvmeof.listen", &sections.nvmeof, "listen", &nvmeof.listen);
    listeners.extend(keyed("nvmeof.discovery", &sections.nvmeof, "discovery", &nvmeof.discovery));
    listeners.extend(keyed("iscsi.listen", &sections.iscsi, "listen", &config.iscsi.listen));
    listeners.extend(keyed("api.listen", &sections.api, "listen", &[config.api.listen]));
    listeners.extend(keyed("cluster.listen", &sections.cluster, "listen", config.cluster.listen.as_slice()));
    for (index, (name, section, key, address)) in listeners.iter().enumerate() {
        let earlier = listeners[..index].iter().find(|(.., other)| overlap(*address, *other));
        if let Some((other_name, other_section, other_key, other)) = earlier {
            errors.add(
                first_set(&[(section, key), (other_section, other_key)]),
                format!(
                    "`{name}` {address}{} and `{other_name}` {other}{} use the same port",
                    by_default(section, key),
                    by_default(other_section, other_key)
                ),
                Some("use a different port or address for each".to_owned()),
            );
        }
    }
}

fn by_default(section: &Section<'_, '_>, key: &str) -> &'static str {
    if section.span(key).is_some() { "" } else { " (the default)" }
}

/// Returns true if two listeners conflict. Port 0 means any free port, so it never conflicts.
pub(crate) fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let any = a.ip().is_unspecified() || b.ip().is_unspecified();
    // Ignore the address family: on Linux, [::] also accepts IPv4 connections by default.
    a.port() != 0 && a.port() == b.port() && (a.ip() == b.ip() || any)
}
