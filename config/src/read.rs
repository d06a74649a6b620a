//! Builds a [`Config`] from text: parses the TOML, deserializes it, then checks cross-key constraints.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use crate::errors::{ERRORS_MAX, Errors};
use crate::schema::{CLUSTER_PORT, DISCOVERY_PORT, ISCSI_PORT, NVME_TCP_PORT, value};
use crate::{Bytes, Config, ConfigError, Device, device, keys, validate};

/// Maximum file size in bytes. A typical configuration has a few KiB.
pub(crate) const TEXT_LEN_MAX: usize = 1 << 20;

/// Maximum nesting of tables and arrays. The parser limits dotted keys and inline tables separately, so that together
/// they reach thousands of levels, at which the recursion of `clone`, `drop` and serde overflows the stack.
const DEPTH_MAX: usize = 100;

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
    let found = Bytes::new(text.len() as u64);
    let limit = Bytes::new(TEXT_LEN_MAX as u64);
    Err(format!("the file has {found}, but the maximum is {limit}; is it the right file?"))
}

/// Returns the place of a value that is nested more deeply than [`DEPTH_MAX`]. `value` itself is at `depth`.
fn find_too_deep(value: &Spanned<DeValue<'_>>, depth: usize) -> Option<Range<usize>> {
    match value.get_ref() {
        _ if depth > DEPTH_MAX => Some(value.span()),
        DeValue::Table(table) => table.values().find_map(|inner| find_too_deep(inner, depth + 1)),
        DeValue::Array(array) => array.iter().find_map(|inner| find_too_deep(inner, depth + 1)),
        _ => None,
    }
}

fn drop_without_recursion(root: DeTable<'_>) {
    let mut pending = vec![DeValue::Table(root)];
    while let Some(value) = pending.pop() {
        match value {
            DeValue::Table(table) => pending.extend(table.into_iter().map(|(_, inner)| inner.into_inner())),
            DeValue::Array(array) => pending.extend(array.into_iter().map(Spanned::into_inner)),
            _ => {}
        }
    }
}

fn read_all(text: &str, errors: &Errors<'_>) -> Config {
    let (document, syntax_errors) = DeTable::parse_recoverable(text);
    let mut root = document.into_inner();
    if let Some(span) = root.values().find_map(|value| find_too_deep(value, 1)) {
        errors.add(span, format!("tables and arrays are nested more than {DEPTH_MAX} levels deep"), None);
        drop_without_recursion(root);
        return Config::default();
    }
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
        keys::check(&mut root, "", &keys_only);
        keys_only.drain_into(errors, |line| !lines.contains(&line));
        return Config::default();
    }
    keys::check(&mut root, "", errors);
    let mut config = Config { devices: read_devices(&root, errors), ..deserialize(root.clone(), "", errors) };
    if keys::span(&root, "nvmeof.discovery").is_none() {
        config.nvmeof.discovery = default_discovery(&config.nvmeof.listen);
    }
    fill_ports(&mut config.nvmeof.advertise, &config.nvmeof.listen, NVME_TCP_PORT);
    fill_ports(&mut config.iscsi.advertise, &config.iscsi.listen, ISCSI_PORT);
    fill_ports(config.cluster.advertise.as_mut_slice(), config.cluster.listen.as_slice(), CLUSTER_PORT);
    if errors.is_empty() {
        validate::check(&config, &root, errors);
    }
    config
}

fn read_devices(root: &DeTable<'_>, errors: &Errors<'_>) -> Vec<Device> {
    device::read_all(root, errors, |table| deserialize(table, keys::DEVICE, errors))
}

/// Deserializes the table at `path`, and reports each invalid value. serde stops at the first error, so that value
/// is removed before the next attempt.
fn deserialize<T: DeserializeOwned + Default>(mut table: DeTable<'_>, path: &str, errors: &Errors<'_>) -> T {
    for _ in 0..ERRORS_MAX {
        let error = match T::deserialize(Deserializer::from(Spanned::new(0..0, table.clone()))) {
            Ok(value) => return value,
            Err(error) => error,
        };
        let (span, (message, help)) = (error.span().unwrap_or(0..0), value::split_help(error.message()));
        let Some(key) = remove(&mut table, path, &span) else {
            errors.add(span, message.to_owned(), help);
            break;
        };
        // architecture: allows wording, because this only punctuates the message
        let separator = if message.starts_with("must ") { "" } else { ":" };
        errors.add(span, format!("`{key}`{separator} {message}"), help);
    }
    T::default()
}

/// Removes the key, the value or the element of a list at `span`. Returns the dotted path of its key.
fn remove(table: &mut DeTable<'_>, path: &str, span: &Range<usize>) -> Option<String> {
    let mut found = None;
    keys::retain(table, |key, value| {
        let path = || keys::join(path, &keys::shown(key.get_ref()));
        match value.get_mut() {
            _ if found.is_some() => return true,
            DeValue::Table(inner) => found = remove(inner, &path(), span),
            DeValue::Array(list) if list.iter().any(|element| element.span() == *span) => {
                *list = list.iter().filter(|element| element.span() != *span).cloned().collect();
                found = Some(path());
            }
            _ => {}
        }
        let is_match = found.is_none() && (key.span() == *span || value.span() == *span);
        if is_match {
            found = Some(path());
        }
        !is_match
    });
    found
}

/// Gives each advertised address without a port that of the first `listen` address.
fn fill_ports(advertised: &mut [SocketAddr], listen: &[SocketAddr], default: u16) {
    for address in advertised.iter_mut().filter(|address| address.port() == 0) {
        address.set_port(listen.first().map_or(default, SocketAddr::port));
    }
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
