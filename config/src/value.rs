//! Parsers for individual values.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeValue;

use crate::decimal::Decimal;
use crate::errors::ValueError;
use crate::schema::Backend;
use crate::{Bytes, Cores, CoresError, LogFormat, LogLevel, NumaNode, Role, Spin, duration, keys, nearest};

type Value<'a> = Spanned<DeValue<'a>>;

/// Maximum number of addresses in one list.
const ADDRESSES_MAX: usize = 64;
/// Maximum number of labels of a node.
const LABELS_MAX: usize = 64;
/// Maximum length of a DNS name, in characters.
const HOST_NAME_CHARS_MAX: usize = 253;
/// Maximum length of a node name, label or label value, in characters.
const WORD_CHARS_MAX: usize = 63;

/// Returns the name of a value's type, for messages.
fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "an integer",
        DeValue::Float(_) => "a float",
        DeValue::Boolean(_) => "a boolean",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}

/// Builds the error `must be <expected>, not <actual type>`.
fn wrong_type(expected: &str, value: &Value<'_>) -> ValueError {
    ValueError::must(format!("be {expected}, not {}", type_name(value.get_ref())))
}

fn text<'v>(expected: &str, value: &'v Value<'_>) -> Result<&'v str, ValueError> {
    value.get_ref().as_str().ok_or_else(|| wrong_type(expected, value))
}

/// Returns `None` if the value is not an integer, and `Some(None)` if it does not fit 64 bits.
fn integer(value: &Value<'_>) -> Option<Option<i64>> {
    let integer = value.get_ref().as_integer()?;
    Some(i64::from_str_radix(integer.as_str(), integer.radix()).ok())
}

/// Parses `true` or `false`.
pub(crate) fn boolean(value: &Value<'_>) -> Result<bool, ValueError> {
    value.get_ref().as_bool().ok_or_else(|| wrong_type("true or false", value))
}

/// Returns a parser for an integer within `range`.
pub(crate) fn number<T>(range: RangeInclusive<T>) -> impl FnOnce(&Value<'_>) -> Result<T, ValueError>
where
    T: TryFrom<i64> + PartialOrd + std::fmt::Display + Copy,
{
    move |value| {
        let number = integer(value).ok_or_else(|| wrong_type("an integer", value))?;
        number
            .and_then(|number| T::try_from(number).ok())
            .filter(|number| range.contains(number))
            .ok_or_else(|| ValueError::must(format!("be from {} to {}", range.start(), range.end())))
    }
}

/// Returns a parser for a size within `range`.
pub(crate) fn size(range: RangeInclusive<Bytes>) -> impl FnOnce(&Value<'_>) -> Result<Bytes, ValueError> {
    move |value| {
        let help = || "write sizes as strings with a unit, such as \"512MiB\"";
        let text = text("a size", value).map_err(|error| error.help(help()))?;
        let size: Bytes = text.parse().map_err(ValueError::because)?;
        if !range.contains(&size) {
            let (low, high) = (range.start(), range.end());
            return Err(ValueError::must(format!("be from {low} to {high}; this is {size}")));
        }
        Ok(size)
    }
}

/// Parses a memory size from 4 MiB to 1 TiB. Returns `None` for `"auto"`.
pub(crate) fn memory(value: &Value<'_>) -> Result<Option<Bytes>, ValueError> {
    if value.get_ref().as_str() == Some("auto") {
        return Ok(None);
    }
    size(Bytes::from_mib(4)..=Bytes::from_mib(1 << 20))(value).map(Some)
}

/// Parses a rate in bytes per second: 0, or 64 KiB to 1 TiB.
pub(crate) fn rate(value: &Value<'_>) -> Result<Bytes, ValueError> {
    if text("a size", value).is_ok_and(|text| text == "0") {
        return Ok(Bytes::new(0));
    }
    size(Bytes::new(64 << 10)..=Bytes::from_mib(1 << 20))(value).map_err(|error| {
        error.help("write a size per second, such as \"16MiB\", or \"0\" to disable scrubbing")
    })
}

/// Parses a limit in bytes per second: 1 MiB to 1 TiB, or `None` for `"unlimited"`.
pub(crate) fn bandwidth(value: &Value<'_>) -> Result<Option<Bytes>, ValueError> {
    if value.get_ref().as_str() == Some("unlimited") {
        return Ok(None);
    }
    let limit = size(Bytes::from_mib(1)..=Bytes::from_mib(1 << 20))(value);
    limit
        .map(Some)
        .map_err(|error| error.help("write a size per second, such as \"256MiB\", or \"unlimited\""))
}

/// Returns a parser for a whole percentage within `range`.
pub(crate) fn percent(range: RangeInclusive<u8>) -> impl FnOnce(&Value<'_>) -> Result<u8, ValueError> {
    move |value| {
        let help = "write a whole percentage as a string, such as \"20%\"";
        let text = text("a percentage", value).map_err(|error| error.help(help))?;
        let number = Decimal::split(text).filter(|number| number.unit == "%");
        let number = number.and_then(|number| u8::try_from(number.times(1).ok()?).ok());
        number.filter(|number| range.contains(number)).ok_or_else(|| {
            ValueError::must(format!("be from {}% to {}%", range.start(), range.end())).help(help)
        })
    }
}

/// Returns a parser for a duration within `range`.
pub(crate) fn time(
    range: RangeInclusive<Duration>,
) -> impl FnOnce(&Value<'_>) -> Result<Duration, ValueError> {
    move |value| {
        let help = || "write durations as strings with a unit, such as \"10s\"";
        let text = text("a duration", value).map_err(|error| error.help(help()))?;
        let time = duration::parse(text).map_err(ValueError::because)?;
        if !range.contains(&time) {
            let (low, high) = (duration::display(*range.start()), duration::display(*range.end()));
            return Err(ValueError::must(format!(
                "be from {low} to {high}; this is {}",
                duration::display(time)
            )));
        }
        Ok(time)
    }
}

pub(crate) fn spin(value: &Value<'_>) -> Result<Spin, ValueError> {
    const SPIN_MAX: Duration = Duration::from_millis(10);
    if value.get_ref().as_str() == Some("always") {
        return Ok(Spin::Always);
    }
    let help = "write a duration such as \"50us\", or \"always\" to never sleep";
    time(Duration::ZERO..=SPIN_MAX)(value).map(Spin::For).map_err(|error| error.help(help))
}

pub(crate) fn cores(value: &Value<'_>) -> Result<Cores, ValueError> {
    if let Some(count) = integer(value) {
        let count = count.and_then(|count| u32::try_from(count).ok());
        return match count {
            Some(0) => Err(ValueError::because(CoresError::Zero)),
            Some(count) => Ok(Cores::Count(count)),
            None => Err(ValueError::must("be a valid core count")),
        };
    }
    text("\"all\", a count, or a list such as \"0-3,8\"", value)?.parse().map_err(ValueError::because)
}

pub(crate) fn numa_node(value: &Value<'_>) -> Result<NumaNode, ValueError> {
    match value.get_ref().as_str() {
        Some("auto") => Ok(NumaNode::Auto),
        Some("any") => Ok(NumaNode::Any),
        _ => number(0..=1023)(value)
            .map(NumaNode::Number)
            .map_err(|error| error.help("write \"auto\", \"any\", or a NUMA node number from `lscpu`")),
    }
}

pub(crate) fn log_format(value: &Value<'_>) -> Result<LogFormat, ValueError> {
    one_of(value, &[("text", LogFormat::Text), ("json", LogFormat::Json)])
}

pub(crate) fn log_level(value: &Value<'_>) -> Result<LogLevel, ValueError> {
    let levels = [LogLevel::Error, LogLevel::Warn, LogLevel::Info, LogLevel::Debug, LogLevel::Trace];
    one_of(value, &levels.map(|level| (level.as_str(), level)))
}

pub(crate) fn backend(value: &Value<'_>) -> Result<Backend, ValueError> {
    one_of(value, &[("auto", Backend::Auto), ("block", Backend::Block)])
}

/// Parses one of the keywords in `words`.
fn one_of<T: Copy>(value: &Value<'_>, words: &[(&str, T)]) -> Result<T, ValueError> {
    let quoted: Vec<String> = words.iter().map(|(word, _)| format!("\"{word}\"")).collect();
    let expected = format!("one of {}", quoted.join(", "));
    let text = text(&expected, value)?;
    if let Some((_, value)) = words.iter().find(|(word, _)| *word == text) {
        return Ok(*value);
    }
    let error = ValueError::must(format!("be {expected}"));
    Err(match nearest(text, words.iter().map(|(word, _)| *word)) {
        Some(near) => error.help(format!("did you mean \"{near}\"?")),
        None => error,
    })
}

/// Parses a node name: letters, digits, `-`, `_` and `.`, beginning with a letter or digit.
pub(crate) fn name(value: &Value<'_>) -> Result<Option<String>, ValueError> {
    let text = text("a string", value)?;
    if !is_word(text) {
        return Err(ValueError::must(format!(
            "be 1 to {WORD_CHARS_MAX} letters, digits, `-`, `_` or `.`, beginning with a letter or digit"
        )));
    }
    Ok(Some(text.to_owned()))
}

fn is_word(text: &str) -> bool {
    text.len() <= WORD_CHARS_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

/// Parses the path of a directory.
pub(crate) fn directory(value: &Value<'_>) -> Result<PathBuf, ValueError> {
    path("a directory", value)
}

/// Parses the path of a file or a block device.
pub(crate) fn file(value: &Value<'_>) -> Result<PathBuf, ValueError> {
    path("a disk or a file", value)
}

/// Parses the PCI address of an NVMe controller (`0000:3b:00.0`) with an optional `/NAMESPACE`, and returns
/// it as a device path.
pub(crate) fn pci(value: &Value<'_>) -> Result<PathBuf, ValueError> {
    let text = text("the address of an NVMe controller", value)?;
    let (address, namespace) =
        text.split_once('/').map_or((text, None), |(address, number)| (address, Some(number)));
    let hex =
        |part: &str, digits: usize| part.len() == digits && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let parts: Vec<&str> = address.split([':', '.']).collect();
    let dot = address.len().checked_sub(2).is_some_and(|at| address.as_bytes()[at] == b'.');
    let fits = match parts.as_slice() {
        [domain, bus, device, function] => {
            hex(domain, 4)
                && hex(bus, 2)
                && hex(device, 2)
                && hex(function, 1)
                && *device < "20"
                && *function < "8"
        }
        _ => false,
    };
    let number = namespace.is_none_or(|number| number.parse().is_ok_and(|number: u32| number > 0));
    if fits && dot && number {
        Ok(PathBuf::from(format!("pci:{}", text.to_ascii_lowercase())))
    } else {
        Err(ValueError::must(
            "be an address such as \"0000:3b:00.0\", or \"0000:3b:00.0/2\" for its namespace 2",
        ))
    }
}

fn path(what: &str, value: &Value<'_>) -> Result<PathBuf, ValueError> {
    let text = text(&format!("the path of {what}"), value)?;
    if text.trim().is_empty() {
        return Err(ValueError::must(format!("name {what}; it is empty")));
    }
    if text.contains('\0') {
        return Err(ValueError::must("be a path; it contains a NUL byte"));
    }
    Ok(PathBuf::from(text))
}

/// `["/usr/bin/program", "argument"]`
pub(crate) fn command(value: &Value<'_>) -> Result<Vec<String>, ValueError> {
    const EXPECTED: &str = "a list of a program and its arguments";
    let words = value.get_ref().as_array().ok_or_else(|| wrong_type(EXPECTED, value))?;
    let words =
        words.iter().map(|word| text(EXPECTED, word).map(str::to_owned)).collect::<Result<Vec<_>, _>>()?;
    if words.first().is_some_and(|program| !program.starts_with('/')) {
        return Err(ValueError::must("start with the absolute path of a program"));
    }
    Ok(words)
}

/// `{ rack = "1" }`
pub(crate) fn labels(value: &Value<'_>) -> Result<BTreeMap<String, String>, ValueError> {
    let help = "write labels as { rack = \"1\", zone = \"a\" }";
    let Some(table) = value.get_ref().as_table() else {
        return Err(wrong_type("a table of strings", value).help(help));
    };
    if table.len() > LABELS_MAX {
        return Err(ValueError::must(format!("have {LABELS_MAX} labels at most; it has {}", table.len())));
    }
    let mut labels = BTreeMap::new();
    for (key, value) in table.iter() {
        let name: &str = key.get_ref().as_ref();
        let legal = |what: &str| {
            ValueError::because(format!(
                "a label's {what} must be 1 to {WORD_CHARS_MAX} letters, digits, `-`, `_` or `.`, beginning with a \
                 letter or digit"
            ))
        };
        if !is_word(name) {
            return Err(legal("name").at(key.span()));
        }
        let text = text("a table of strings", value).map_err(|error| error.help(help).at(value.span()))?;
        if !is_word(text) {
            return Err(legal("value").at(value.span()));
        }
        labels.insert(name.to_owned(), text.to_owned());
    }
    Ok(labels)
}

/// Parses a list of at least one role.
pub(crate) fn roles(value: &Value<'_>) -> Result<Option<BTreeSet<Role>>, ValueError> {
    let help = "write one or more roles, such as [\"storage\", \"gateway\", \"control\"]";
    let array = value.get_ref().as_array().ok_or_else(|| wrong_type("a list of roles", value).help(help))?;
    if array.is_empty() {
        return Err(ValueError::must("not be empty").help(help));
    }
    let roles = [("storage", Role::Storage), ("gateway", Role::Gateway), ("control", Role::Control)];
    let role = |element: &Value<'_>| one_of(element, &roles).map_err(|error| error.at(element.span()));
    array.iter().map(role).collect::<Result<_, _>>().map(Some)
}

/// Parses a list of host names without ports.
pub(crate) fn host_names(value: &Value<'_>) -> Result<Vec<String>, ValueError> {
    let help = "write names without ports, such as [\"rack1.example.com\"]";
    let Some(array) = value.get_ref().as_array() else {
        return Err(wrong_type("a list of names", value).help(help));
    };
    let name = |element: &Value<'_>| {
        let text = text("a list of names", element).map_err(|error| error.help(help).at(element.span()))?;
        if text.len() > HOST_NAME_CHARS_MAX || !text.split('.').all(is_word) {
            let cause = format!("`{}` is not a valid host name", keys::shown(text));
            return Err(ValueError::because(cause).help(help).at(element.span()));
        }
        Ok(text.to_owned())
    };
    array.iter().map(name).collect()
}

/// Returns a parser for one address with a port.
pub(crate) fn address(port: u16) -> impl FnOnce(&Value<'_>) -> Result<SocketAddr, ValueError> {
    move |value| {
        let text = text("an address with a port", value)?;
        text.parse().map_err(|_| bad_address(text, port))
    }
}

/// A parser for a list of addresses.
pub(crate) struct ListParser<T> {
    /// The port to suggest.
    port: u16,
    element: fn(&Value<'_>, u16) -> Result<T, ValueError>,
}

/// Returns a parser for a list of addresses with ports. Errors suggest `port` if one is missing.
pub(crate) fn addresses(port: u16) -> ListParser<SocketAddr> {
    ListParser { port, element: |value, port| address(port)(value) }
}

/// Returns a parser for a list of advertised addresses, whose ports are optional.
pub(crate) fn advertised(port: u16) -> ListParser<(IpAddr, Option<u16>)> {
    ListParser { port, element: |value, port| connectable_address(value, port, "hosts") }
}

/// Returns a parser for a list of discovery referrals.
pub(crate) fn referrals(port: u16) -> ListParser<SocketAddr> {
    let reached = |value: &Value<'_>, port| {
        let address = address(port)(value)?;
        if address.ip().is_unspecified() || address.port() == 0 {
            return Err(ValueError::because(format!("hosts cannot connect to {address}"))
                .help("specify the address and port at which hosts can reach the discovery service"));
        }
        Ok(address)
    };
    ListParser { port, element: reached }
}

/// Parses an address, with an optional port, that `clients` connect to. Errors suggest `port`.
pub(crate) fn connectable_address(
    value: &Value<'_>,
    port: u16,
    clients: &str,
) -> Result<(IpAddr, Option<u16>), ValueError> {
    let text = text("an address", value)?;
    let (ip, port) = match (text.parse::<SocketAddr>(), text.parse::<IpAddr>()) {
        (Ok(address), _) => (address.ip(), Some(address.port())),
        (_, Ok(ip)) => (ip, None),
        _ => return Err(bad_address(text, port)),
    };
    if ip.is_unspecified() || port == Some(0) {
        return Err(ValueError::because(format!("{clients} cannot connect to {text}"))
            .help(format!("specify an address and port at which {clients} can reach this node")));
    }
    Ok((ip, port))
}

impl<T> ListParser<T> {
    /// Returns the valid elements, and an error with a span for each invalid one.
    pub(crate) fn read(&self, value: &Value<'_>) -> (Vec<T>, Vec<ValueError>) {
        let (mut read, mut rejected) = (Vec::new(), Vec::new());
        let Some(array) = value.get_ref().as_array() else {
            let help = format!("write [\"10.0.0.11:{}\"]", self.port);
            return (read, vec![wrong_type("a list of addresses", value).help(help)]);
        };
        if array.len() > ADDRESSES_MAX {
            let limit = format!("have {ADDRESSES_MAX} addresses at most; it has {}", array.len());
            return (read, vec![ValueError::must(limit)]);
        }
        for element in array.iter() {
            match (self.element)(element, self.port) {
                Ok(address) => read.push(address),
                Err(error) => rejected.push(error.at(element.span())),
            }
        }
        (read, rejected)
    }
}

/// Builds the error for text that is not `IP:PORT`, with a suggested fix where possible.
fn bad_address(text: &str, port: u16) -> ValueError {
    let error = |cause: &str| ValueError::because(format!("`{text}` {cause}"));
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V4(ip)) => return error("has no port").help(format!("write \"{ip}:{port}\"")),
        Ok(IpAddr::V6(ip)) => return error("has no port").help(format!("write \"[{ip}]:{port}\"")),
        Err(_) => {}
    }
    let numeric = format!("write a numeric address and a port, such as \"10.0.0.11:{port}\"");
    match text.rsplit_once(':') {
        Some((ip, _)) if ip.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() => {
            error("has no valid port; ports are 0 to 65535").help(numeric)
        }
        Some(("localhost", port)) => error("is not numeric, and host names are not resolved")
            .help(format!("write \"127.0.0.1:{port}\"")),
        _ => error("is not a numeric address with a port; host names are not resolved").help(numeric),
    }
}

/// Returns a parser for the path of a PEM file, which is useless without the key `other`.
pub(crate) fn pem_file(
    other: &'static str,
    has_other: bool,
) -> impl FnOnce(&Value<'_>) -> Result<Option<PathBuf>, ValueError> {
    move |value| match has_other {
        true => path("a file in PEM format", value).map(Some),
        false => Err(ValueError::must(format!("be set together with `{other}`"))),
    }
}
