//! Deserializers for individual values.
//!
//! An error is raised inside a visitor wherever it concerns an element of a list, because `toml` then gives it the
//! span of that element.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::{DeserializeSeed, Error, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use crate::decimal::Decimal;
use crate::{
    Backend, Bytes, Cores, CoresError, LogFormat, LogLevel, NumaNode, Role, Spin, duration, keys, nearest,
};

/// Maximum number of addresses in one list.
const ADDRESSES_MAX: usize = 64;
/// Maximum number of labels of a node.
const LABELS_MAX: usize = 64;
/// Maximum length of a DNS name, in characters.
const HOST_NAME_CHARS_MAX: usize = 253;
/// Maximum length of a node name, label or label value, in characters.
const WORD_CHARS_MAX: usize = 63;

/// Separates a message from its help. serde's errors carry only text.
const HELP: &str = "\nhelp: ";

/// A value, or the message that follows the name of its key.
type Parsed<T> = Result<T, String>;

fn with_help(message: impl fmt::Display, help: impl fmt::Display) -> String {
    format!("{message}{HELP}{help}")
}

/// Splits the message of an error from its suggested fix.
pub(crate) fn split_help(message: &str) -> (&str, Option<String>) {
    // architecture: allows wording, because serde carries one string, in which HELP is a delimiter
    message.rsplit_once(HELP).map_or((message, None), |(message, help)| (message, Some(help.to_owned())))
}

type TextParser<'a, T> = &'a dyn Fn(&str) -> Parsed<T>;

/// Reads a string or an integer, each if there is a parser for it.
struct Scalar<'a, T> {
    expected: &'a str,
    text: Option<TextParser<'a, T>>,
    integer: Option<&'a dyn Fn(i64) -> Parsed<T>>,
}

impl<T> Visitor<'_> for &Scalar<'_, T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        self.text.ok_or_else(|| E::invalid_type(Unexpected::Str(text), &self))?(text).map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<T, E> {
        self.integer.ok_or_else(|| E::invalid_type(Unexpected::Signed(number), &self))?(number)
            .map_err(E::custom)
    }
}

impl<'de, T> DeserializeSeed<'de> for &Scalar<'_, T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<T, D::Error> {
        value.deserialize_any(self)
    }
}

/// Reads a list of scalars.
struct List<'a, T> {
    expected: &'a str,
    element: Scalar<'a, T>,
}

impl<'de, T> Visitor<'de> for List<'_, T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
        std::iter::from_fn(|| list.next_element_seed(&self.element).transpose()).collect()
    }
}

fn text<'de, D: Deserializer<'de>, T>(
    value: D,
    expected: &str,
    parse: &dyn Fn(&str) -> Parsed<T>,
) -> Result<T, D::Error> {
    value.deserialize_any(&Scalar { expected, text: Some(parse), integer: None })
}

fn texts<'de, D: Deserializer<'de>, T>(
    value: D,
    expected: &str,
    parse: &dyn Fn(&str) -> Parsed<T>,
) -> Result<Vec<T>, D::Error> {
    value.deserialize_any(List {
        expected,
        element: Scalar { expected: "a string", text: Some(parse), integer: None },
    })
}

fn parse_number<T: TryFrom<i64>>(number: i64, range: RangeInclusive<i64>) -> Parsed<T> {
    let valid = T::try_from(number).ok().filter(|_| range.contains(&number));
    valid.ok_or_else(|| format!("must be from {} to {}", range.start(), range.end()))
}

/// Reads an integer from `MIN` to `MAX`.
pub(crate) fn number<'de, D: Deserializer<'de>, T: TryFrom<i64>, const MIN: i64, const MAX: i64>(
    value: D,
) -> Result<T, D::Error> {
    let expected = format!("an integer from {MIN} to {MAX}");
    let parse = |number| parse_number(number, MIN..=MAX);
    value.deserialize_any(&Scalar { expected: &expected, text: None, integer: Some(&parse) })
}

/// Reads a cluster version.
pub(crate) fn version<'de, D: Deserializer<'de>>(value: D) -> Result<Option<u16>, D::Error> {
    number::<_, _, 1, 65535>(value).map(Some)
}

const SIZE: &str = "a size with a unit, such as \"512MiB\"";
const TIB: Bytes = Bytes::from_mib(1 << 20);

fn parse_size(text: &str, low: Bytes, high: Bytes) -> Parsed<Bytes> {
    let size = text.parse::<Bytes>().map_err(|error| error.to_string())?;
    if !(low..=high).contains(&size) {
        return Err(format!("must be from {low} to {high}; this is {size}"));
    }
    Ok(size)
}

/// Reads the maximum data size of a command.
pub(crate) fn transfer_size<'de, D: Deserializer<'de>>(value: D) -> Result<Bytes, D::Error> {
    text(value, SIZE, &|text| parse_size(text, Bytes::from_kib(128), Bytes::from_mib(1)))
}

/// Reads the size of a device file.
pub(crate) fn device_size<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Bytes>, D::Error> {
    text(value, SIZE, &|text| parse_size(text, Bytes::from_mib(1 << 10), Bytes::from_mib(1 << 40)).map(Some))
}

/// Reads the class of a device. The control state applies the same rule.
pub(crate) fn device_class<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    let expected =
        "\"nvme\", \"ssd\", \"hdd\", or a name of 1 to 24 of a-z 0-9 - _ that starts with a letter";
    text(value, expected, &|text| {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
        match text {
            "any" | "flash" => Err("stands for several classes, so only a group can have it".to_owned()),
            _ if text.len() <= 24
                && text.starts_with(|c: char| c.is_ascii_lowercase())
                && text.chars().all(is_allowed) =>
            {
                Ok(Some(text.to_owned()))
            }
            _ => Err(format!("must be {expected}")),
        }
    })
}

/// Reads the data per copyset of a group. Less than the lowest value would not even hold a lane's open segments.
pub(crate) fn spread_size<'de, D: Deserializer<'de>>(value: D) -> Result<Bytes, D::Error> {
    text(value, SIZE, &|text| parse_size(text, Bytes::from_mib(64), Bytes::from_mib(1 << 40)))
}

/// Reads a memory size, or `None` for `"auto"`.
pub(crate) fn memory<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Bytes>, D::Error> {
    text(value, SIZE, &|text| (text != "auto").then(|| parse_size(text, Bytes::from_mib(4), TIB)).transpose())
}

/// Reads a rate in bytes per second, which may be 0.
pub(crate) fn rate<'de, D: Deserializer<'de>>(value: D) -> Result<Bytes, D::Error> {
    let expected = "a size per second, such as \"16MiB\", or \"0\" to disable scrubbing";
    text(value, expected, &|text| match text {
        "0" => Ok(Bytes::new(0)),
        _ => parse_size(text, Bytes::from_kib(64), TIB)
            .map_err(|error| with_help(error, format!("write {expected}"))),
    })
}

/// Reads a limit in bytes per second, or `None` for `"unlimited"`.
pub(crate) fn bandwidth<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Bytes>, D::Error> {
    let expected = "a size per second, such as \"256MiB\", or \"unlimited\"";
    text(value, expected, &|text| {
        let limit = (text != "unlimited").then(|| parse_size(text, Bytes::from_mib(1), TIB));
        limit.transpose().map_err(|error| with_help(error, format!("write {expected}")))
    })
}

/// Reads a whole percentage of at most `MAX`.
pub(crate) fn percent<'de, D: Deserializer<'de>, const MAX: u8>(value: D) -> Result<u8, D::Error> {
    let expected = "a whole percentage as a string, such as \"20%\"";
    text(value, expected, &|text| {
        let number = Decimal::split(text).filter(|number| number.unit == "%");
        let number = number.and_then(|number| u8::try_from(number.times(1).ok()?).ok());
        let error = || with_help(format!("must be from 0% to {MAX}%"), format!("write {expected}"));
        number.filter(|number| *number <= MAX).ok_or_else(error)
    })
}

fn parse_time(text: &str, low: Duration, high: Duration) -> Parsed<Duration> {
    let time = duration::parse(text).map_err(|error| error.to_string())?;
    if !(low..=high).contains(&time) {
        let [low, high, time] = [low, high, time].map(duration::display);
        return Err(format!("must be from {low} to {high}; this is {time}"));
    }
    Ok(time)
}

/// Reads a duration from `MIN` to `MAX` seconds.
pub(crate) fn seconds<'de, D: Deserializer<'de>, const MIN: u64, const MAX: u64>(
    value: D,
) -> Result<Duration, D::Error> {
    let expected = "a duration with a unit, such as \"10s\"";
    text(value, expected, &|text| parse_time(text, Duration::from_secs(MIN), Duration::from_secs(MAX)))
}

impl<'de> Deserialize<'de> for Spin {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        let expected = "a duration such as \"50us\", or \"always\" to never sleep";
        text(value, expected, &|text| match text {
            "always" => Ok(Self::Always),
            _ => parse_time(text, Duration::ZERO, Duration::from_millis(10))
                .map(Self::For)
                .map_err(|error| with_help(error, format!("write {expected}"))),
        })
    }
}

impl<'de> Deserialize<'de> for Cores {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        value.deserialize_any(&Scalar {
            expected: "\"all\", a count, or a list such as \"0-3,8\"",
            text: Some(&|text| text.parse().map_err(|error: CoresError| error.to_string())),
            integer: Some(&|count| match u32::try_from(count) {
                Ok(0) => Err(CoresError::Zero.to_string()),
                Ok(count) => Ok(Self::Count(count)),
                Err(_) => Err("must be a valid core count".to_owned()),
            }),
        })
    }
}

impl<'de> Deserialize<'de> for NumaNode {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        let expected = "\"auto\", \"any\", or a NUMA node number from `lscpu`";
        value.deserialize_any(&Scalar {
            expected,
            text: Some(&|text| match text {
                "auto" => Ok(Self::Auto),
                "any" => Ok(Self::Any),
                _ => Err(format!("must be {expected}")),
            }),
            integer: Some(&|number| {
                parse_number(number, 0..=1023)
                    .map(Self::Number)
                    .map_err(|error| with_help(error, format!("write {expected}")))
            }),
        })
    }
}

impl<'de> Deserialize<'de> for LogFormat {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        text(value, "a string", &|text| one_of(text, &[("text", Self::Text), ("json", Self::Json)]))
    }
}

impl<'de> Deserialize<'de> for LogLevel {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        let levels = [Self::Error, Self::Warn, Self::Info, Self::Debug, Self::Trace];
        text(value, "a string", &|text| one_of(text, &levels.map(|level| (level.as_str(), level))))
    }
}

impl<'de> Deserialize<'de> for Backend {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        text(value, "a string", &|text| one_of(text, &[("auto", Self::Auto), ("block", Self::Block)]))
    }
}

/// Reads a list of roles.
pub(crate) fn roles<'de, D: Deserializer<'de>>(value: D) -> Result<Option<BTreeSet<Role>>, D::Error> {
    let roles = [("storage", Role::Storage), ("gateway", Role::Gateway), ("control", Role::Control)];
    let expected = "a list of roles, such as [\"storage\", \"gateway\"]";
    texts(value, expected, &|text| one_of(text, &roles)).map(|roles| Some(roles.into_iter().collect()))
}

/// Parses one of the keywords in `words`.
fn one_of<T: Copy>(text: &str, words: &[(&str, T)]) -> Parsed<T> {
    if let Some((_, value)) = words.iter().find(|(word, _)| *word == text) {
        return Ok(*value);
    }
    let quoted: Vec<String> = words.iter().map(|(word, _)| format!("\"{word}\"")).collect();
    let error = format!("must be one of {}", quoted.join(", "));
    Err(match nearest(text, words.iter().map(|(word, _)| *word)) {
        Some(near) => with_help(error, format!("did you mean \"{near}\"?")),
        None => error,
    })
}

/// A node name, or the name or value of a label.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Word(String);

impl<'de> Deserialize<'de> for Word {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        let rule = "letters, digits, `-`, `_` or `.`, beginning with a letter or digit";
        text(value, "a string", &|text| {
            is_word(text)
                .then(|| Self(text.to_owned()))
                .ok_or_else(|| format!("must be 1 to {WORD_CHARS_MAX} {rule}"))
        })
    }
}

fn is_word(text: &str) -> bool {
    text.len() <= WORD_CHARS_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

/// Reads a node name.
pub(crate) fn name<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    Word::deserialize(value).map(|word| Some(word.0))
}

/// Reads a table such as `{ rack = "1" }`.
pub(crate) fn labels<'de, D: Deserializer<'de>>(value: D) -> Result<BTreeMap<String, String>, D::Error> {
    let labels = BTreeMap::<Word, Word>::deserialize(value)?;
    if labels.len() > LABELS_MAX {
        return Err(Error::custom(format!("must have {LABELS_MAX} labels at most; it has {}", labels.len())));
    }
    Ok(labels.into_iter().map(|(name, value)| (name.0, value.0)).collect())
}

/// Reads a list of host names.
pub(crate) fn host_names<'de, D: Deserializer<'de>>(value: D) -> Result<Vec<String>, D::Error> {
    let expected = "a list of names without ports, such as [\"rack1.example.com\"]";
    texts(value, expected, &|text| {
        if text.len() > HOST_NAME_CHARS_MAX || !text.split('.').all(is_word) {
            return Err(with_help(
                format!("`{}` is not a valid host name", keys::shown(text)),
                format!("write {expected}"),
            ));
        }
        Ok(text.to_owned())
    })
}

fn path<'de, D: Deserializer<'de>>(value: D, what: &str) -> Result<PathBuf, D::Error> {
    text(value, &format!("the path of {what}"), &|text| match text {
        _ if text.trim().is_empty() => Err(format!("must name {what}; it is empty")),
        _ if text.contains('\0') => Err("must be a path; it contains a NUL byte".to_owned()),
        _ => Ok(text.into()),
    })
}

/// Reads the path of a directory.
pub(crate) fn directory<'de, D: Deserializer<'de>>(value: D) -> Result<PathBuf, D::Error> {
    path(value, "a directory")
}

/// Reads the path of a directory that other processes must find too.
pub(crate) fn absolute_directory<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    text(value, "the absolute path of a directory", &|text| match text {
        _ if !text.starts_with('/') => Err("must be an absolute path".to_owned()),
        _ if text.contains('\0') => Err("must be a path; it contains a NUL byte".to_owned()),
        _ => Ok(Some(text.to_owned())),
    })
}

/// Reads the path of a file or a block device.
pub(crate) fn disk<'de, D: Deserializer<'de>>(value: D) -> Result<Option<PathBuf>, D::Error> {
    path(value, "a disk or a file").map(Some)
}

/// Reads the path of a certificate or a key.
pub(crate) fn pem_file<'de, D: Deserializer<'de>>(value: D) -> Result<Option<PathBuf>, D::Error> {
    path(value, "a file in PEM format").map(Some)
}

/// Reads the PCI address of an NVMe controller with an optional `/NAMESPACE`, and returns it as a device path.
pub(crate) fn pci<'de, D: Deserializer<'de>>(value: D) -> Result<Option<PathBuf>, D::Error> {
    let expected = "an address such as \"0000:3b:00.0\", or \"0000:3b:00.0/2\" for its namespace 2";
    text(value, expected, &|text| {
        let path = is_pci_address(text).then(|| format!("pci:{}", text.to_ascii_lowercase()).into());
        path.map(Some).ok_or_else(|| format!("must be {expected}"))
    })
}

fn is_pci_address(text: &str) -> bool {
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
    fits && dot && number
}

/// Reads a list such as `["/usr/bin/program", "argument"]`.
pub(crate) fn command<'de, D: Deserializer<'de>>(value: D) -> Result<Vec<String>, D::Error> {
    let words = texts(value, "a list of a program and its arguments", &|word| Ok(word.to_owned()))?;
    if words.first().is_some_and(|program| !program.starts_with('/')) {
        return Err(Error::custom("must start with the absolute path of a program"));
    }
    Ok(words)
}

/// Reads an address with a port. Errors suggest `PORT`, here and in the following functions.
pub(crate) fn address<'de, D: Deserializer<'de>, T: From<SocketAddr>, const PORT: u16>(
    value: D,
) -> Result<T, D::Error> {
    text(value, "an address with a port", &|text| parse_address(text, PORT).map(T::from))
}

/// Reads the address that other nodes connect to. A missing port becomes 0.
pub(crate) fn peer_address<'de, D: Deserializer<'de>, const PORT: u16>(
    value: D,
) -> Result<Option<SocketAddr>, D::Error> {
    text(value, "an address", &|text| parse_advertised(text, PORT, "other nodes").map(Some))
}

/// Reads a list of DNS names or addresses, and returns each as `HOST:PORT`.
pub(crate) fn hosts<'de, D: Deserializer<'de>, const PORT: u16>(value: D) -> Result<Vec<String>, D::Error> {
    let parse = |text: String| {
        if let Some(address) = text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, PORT))) {
            return Ok(SocketAddr::to_string(&address));
        }
        let (name, port) =
            text.split_once(':').map_or((&*text, Some(PORT)), |(name, port)| (name, port.parse().ok()));
        let is_name =
            !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
        let port = port.filter(|port| is_name && *port != 0);
        port.map(|port| format!("{name}:{port}")).ok_or_else(|| {
            D::Error::custom(format!("{text:?} is neither a DNS name nor an address, with an optional port"))
        })
    };
    Vec::<String>::deserialize(value)?.into_iter().map(parse).collect()
}

/// Reads a list of addresses with ports.
pub(crate) fn addresses<'de, D: Deserializer<'de>, const PORT: u16>(
    value: D,
) -> Result<Vec<SocketAddr>, D::Error> {
    address_list(value, PORT, &|text| parse_address(text, PORT))
}

/// Reads a list of addresses that hosts connect to. A missing port becomes 0.
pub(crate) fn advertised<'de, D: Deserializer<'de>, const PORT: u16>(
    value: D,
) -> Result<Vec<SocketAddr>, D::Error> {
    address_list(value, PORT, &|text| parse_advertised(text, PORT, "hosts"))
}

/// Reads a list of discovery referrals.
pub(crate) fn referrals<'de, D: Deserializer<'de>, const PORT: u16>(
    value: D,
) -> Result<Vec<SocketAddr>, D::Error> {
    address_list(value, PORT, &|text| {
        let address = parse_address(text, PORT)?;
        if address.ip().is_unspecified() || address.port() == 0 {
            let help = "specify the address and port at which hosts can reach the discovery service";
            return Err(with_help(format!("hosts cannot connect to {address}"), help));
        }
        Ok(address)
    })
}

/// Reads a list of RDMA listen addresses. A listener belongs to one device, and is announced before it exists.
pub(crate) fn rdma_addresses<'de, D: Deserializer<'de>, const PORT: u16>(
    value: D,
) -> Result<Vec<SocketAddr>, D::Error> {
    address_list(value, PORT, &|text| {
        let address = parse_address(text, PORT)?;
        if address.ip().is_unspecified() || address.port() == 0 {
            let help =
                format!("specify the address of an RDMA interface and a port, such as \"10.0.0.11:{PORT}\"");
            return Err(with_help(format!("NVMe/RDMA cannot listen on {address}"), help));
        }
        Ok(address)
    })
}

fn address_list<'de, D: Deserializer<'de>>(
    value: D,
    port: u16,
    parse: &dyn Fn(&str) -> Parsed<SocketAddr>,
) -> Result<Vec<SocketAddr>, D::Error> {
    let list = texts(value, &format!("a list of addresses, such as [\"10.0.0.11:{port}\"]"), parse)?;
    if list.len() > ADDRESSES_MAX {
        return Err(Error::custom(format!(
            "must have {ADDRESSES_MAX} addresses at most; it has {}",
            list.len()
        )));
    }
    Ok(list)
}

/// Parses an address, with an optional port, that `clients` connect to.
fn parse_advertised(text: &str, port: u16, clients: &str) -> Parsed<SocketAddr> {
    let (ip, port) = match text.parse::<IpAddr>() {
        Ok(ip) => (ip, None),
        Err(_) => parse_address(text, port).map(|address| (address.ip(), Some(address.port())))?,
    };
    if ip.is_unspecified() || port == Some(0) {
        let help = format!("specify an address and port at which {clients} can reach this node");
        return Err(with_help(format!("{clients} cannot connect to {text}"), help));
    }
    Ok(SocketAddr::new(ip, port.unwrap_or(0)))
}

/// Parses `IP:PORT`. An error suggests a fix with `port`.
fn parse_address(text: &str, port: u16) -> Parsed<SocketAddr> {
    let numeric = format!("a numeric address and a port, such as \"10.0.0.11:{port}\"");
    let (cause, fix) = match (text.parse(), text.parse::<IpAddr>(), text.rsplit_once(':')) {
        (Ok(address), ..) => return Ok(address),
        (_, Ok(ip), _) => ("has no port", format!("\"{}\"", SocketAddr::new(ip, port))),
        (.., Some((ip, _))) if ip.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() => {
            ("has no valid port; ports are 0 to 65535", numeric)
        }
        (.., Some(("localhost", port))) => {
            ("is not numeric, and host names are not resolved", format!("\"127.0.0.1:{port}\""))
        }
        _ => ("is not a numeric address with a port; host names are not resolved", numeric),
    };
    Err(with_help(format!("`{text}` {cause}"), format!("write {fix}")))
}
