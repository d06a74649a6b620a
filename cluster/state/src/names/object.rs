//! Validated names: of objects, of NVMe subsystems and hosts (NQN), of iSCSI nodes (IQN).
//!
//! A value of these types is valid by construction, also when it comes from disk or from a peer.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Longest object name, in characters: what CSI allows for volumes and snapshots.
pub const NAME_CHARS_MAX: usize = 128;
/// Longest NQN, in bytes (NVMe Base Specification, section 4.7), without the terminating zero.
pub const NQN_BYTES_MAX: usize = 223;
/// Longest iSCSI name, in bytes (RFC 7143, section 4.2.7.1).
pub const IQN_BYTES_MAX: usize = 223;
/// The NQN every discovery subsystem has (NVMe Base Specification, section 4.7); no target may take it.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// The date and the reversed domain under which Ashlar names targets and initiators.
pub const NAMING_AUTHORITY: &str = "2026-11.io.ashlar";
/// Longest [`TargetPrefix`], in characters. The longest name of a target then still fits into an IQN.
const TARGET_PREFIX_CHARS_MAX: usize = 43;

/// Error for an invalid name. The message quotes the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NameError(pub(super) String);

impl NameError {
    pub(crate) fn new(sentence: String) -> Self {
        NameError(sentence)
    }
}

/// Implements string conversions for a type that has `parse`.
macro_rules! parsed_text {
    ($name:ident) => {
        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                Self::parse(&text)
            }
        }

        impl std::str::FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::parse(text)
            }
        }
    };
}
pub(crate) use parsed_text;

macro_rules! text_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(String);

        impl $name {
            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        parsed_text!($name);

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}
pub(crate) use text_newtype;

text_newtype! {
    /// The name of a node, group, target or host: 1 to 128 of `A-Z a-z 0-9 . _ -`, the first a letter
    /// or digit.
    Name
}

text_newtype! {
    /// The name of a volume: a [`Name`], or `group/name`.
    VolumeName
}

text_newtype! {
    /// An NVMe Qualified Name of a subsystem or a host. Compared byte by byte.
    Nqn
}

text_newtype! {
    /// An iSCSI name of a target or an initiator (`iqn.`, `eui.` or `naa.`), kept in lower case
    /// because such names are compared without regard to case (RFC 7143, section 4.2.7.1).
    Iqn
}

text_newtype! {
    /// The common part of a cluster's default target names, `nqn.PREFIX:NAME` and `iqn.PREFIX:NAME`.
    TargetPrefix
}

/// Quotes `text` for an error message, truncated and escaped so that a hostile name cannot flood a log.
pub(crate) fn quoted(text: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 80;
    let shown: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    if shown.len() < text.len() { format!("{shown:?}...") } else { format!("{shown:?}") }
}

fn check_simple(text: &str, whole: &str) -> Result<(), NameError> {
    let fail = |cause: String| Err(NameError(format!("{} is not a valid name: {cause}", quoted(whole))));
    if text.is_empty() {
        return fail("it is empty".into());
    }
    if let Some(bad) = text.chars().find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))) {
        return fail(format!("it contains {bad:?}; letters, digits, '.', '_' and '-' may be used"));
    }
    if text.len() > NAME_CHARS_MAX {
        return fail(format!("it has {} characters; the maximum is {NAME_CHARS_MAX}", text.len()));
    }
    if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return fail("it must begin with a letter or a digit".into());
    }
    Ok(())
}

impl Name {
    /// Validates `text` as an object name.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        check_simple(text, text)?;
        Ok(Name(text.into()))
    }
}

impl VolumeName {
    /// Validates `text` as one name, or two names separated by `/`.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        match text.split_once('/') {
            None => check_simple(text, text)?,
            Some((group, name)) => {
                check_simple(group, text)?;
                check_simple(name, text)?;
            }
        }
        Ok(VolumeName(text.into()))
    }

    /// Returns the group that this name implies: the part before `/`, or the whole name.
    pub fn group(&self) -> Name {
        Name(self.0.split_once('/').map_or(self.0.as_str(), |(group, _)| group).to_owned())
    }
}

/// Returns true if `text` is `YYYY-MM.` followed by at least one more character.
fn has_date(text: &str) -> bool {
    let bytes = text.as_bytes();
    let digit = |i: usize| bytes.get(i).is_some_and(u8::is_ascii_digit);
    bytes.len() > 8
        && [0, 1, 2, 3, 5, 6].into_iter().all(digit)
        && bytes[4] == b'-'
        && bytes[7] == b'.'
        && matches!(&bytes[5..7], [b'0', b'1'..=b'9'] | [b'1', b'0'..=b'2'])
}

fn check_qualified(text: &str, what: &str, bytes_max: usize) -> Result<(), NameError> {
    let fail = |cause: String| Err(NameError(format!("{} is not a valid {what}: {cause}", quoted(text))));
    if text.len() > bytes_max {
        return fail(format!("it has {} bytes; the maximum is {bytes_max}", text.len()));
    }
    if let Some(bad) = text.chars().find(|c| !c.is_ascii_graphic()) {
        return fail(format!("it contains {bad:?}; only visible ASCII characters may be used"));
    }
    Ok(())
}

impl Nqn {
    /// Checks `text`: `nqn.YYYY-MM.reversed.domain:anything`, up to 223 bytes of visible ASCII.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        check_qualified(text, "NQN", NQN_BYTES_MAX)?;
        if !text.strip_prefix("nqn.").is_some_and(has_date) {
            return Err(NameError(format!(
                "{} is not a valid NQN: it must look like nqn.2014-08.org.example:name",
                quoted(text)
            )));
        }
        Ok(Nqn(text.into()))
    }
}

impl Iqn {
    /// Checks `text` and turns it to lower case: `iqn.YYYY-MM.reversed.domain[:anything]`, `eui.` with
    /// 16 hexadecimal digits, or `naa.` with 16 or 32.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        check_qualified(text, "iSCSI name", IQN_BYTES_MAX)?;
        let lower = text.to_ascii_lowercase();
        let hex = |digits: &str, counts: &[usize]| {
            counts.contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_hexdigit())
        };
        let valid = match lower.split_once('.') {
            Some(("iqn", rest)) => {
                has_date(rest)
                    && rest
                        .bytes()
                        .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b':' | b'_'))
            }
            Some(("eui", digits)) => hex(digits, &[16]),
            Some(("naa", digits)) => hex(digits, &[16, 32]),
            _ => false,
        };
        if !valid {
            return Err(NameError(format!(
                "{} is not a valid iSCSI name: it must look like iqn.2014-08.org.example:name, with letters, digits, \
                 '.', '-', '_' and ':'",
                quoted(text)
            )));
        }
        Ok(Iqn(lower))
    }
}

impl Default for TargetPrefix {
    /// Returns the prefix of a state that belongs to no cluster yet.
    fn default() -> Self {
        Self(NAMING_AUTHORITY.into())
    }
}

impl TargetPrefix {
    /// Checks `text`: `YYYY-MM.reversed.domain[:anything]`, in the characters that both NQNs and IQNs allow.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b':');
        let has_empty_part = text.split(['.', ':']).any(str::is_empty);
        if text.len() <= TARGET_PREFIX_CHARS_MAX
            && has_date(text)
            && text.bytes().all(is_allowed)
            && !has_empty_part
        {
            return Ok(Self(text.into()));
        }
        Err(NameError(format!(
            "{} is not a valid target prefix: it must look like 2014-08.com.example:east, with at most \
             {TARGET_PREFIX_CHARS_MAX} lower-case letters, digits, '.', '-' and ':'",
            quoted(text)
        )))
    }

    /// Returns the default prefix of `cluster`. It has the first 48 bits of the UUID, which are all random.
    pub fn of_cluster(cluster: uuid::Uuid) -> Self {
        Self(format!("{NAMING_AUTHORITY}:{:012x}", cluster.as_u128() >> 80))
    }

    /// Returns the default NQN of the target `name`.
    pub fn nqn(&self, name: &Name) -> Nqn {
        Nqn(format!("nqn.{self}:{name}"))
    }

    /// Returns the default IQN of a target. It is valid by RFC 3722, and distinct for distinct names.
    ///
    /// Capitals become lower case and `_` becomes `-`. If that changes the name, `:` and a hexadecimal mask
    /// of the changed positions follow (`a_b` gives `a-b:2`), from which the name could be reconstructed.
    pub fn iqn(&self, name: &Name) -> Iqn {
        const _: () = assert!(NAME_CHARS_MAX <= u128::BITS as usize);
        let valid = name.as_str().to_ascii_lowercase().replace('_', "-");
        let pairs = name.as_str().bytes().zip(valid.bytes()).enumerate();
        let changed = pairs.fold(0_u128, |mask, (at, (old, new))| mask | u128::from(old != new) << at);
        Iqn(if changed == 0 {
            format!("iqn.{self}:{valid}")
        } else {
            format!("iqn.{self}:{valid}:{changed:x}")
        })
    }

    /// Returns the NQN and the IQN that the target `name` gets when it fails over to `cluster`. They differ from those
    /// of the other site even if both have the same prefix, so that hosts do not take the sites for one subsystem.
    pub fn names_of_copy(&self, name: &Name, cluster: uuid::Uuid) -> (Nqn, Iqn) {
        let suffix = format!(":site-{:08x}", cluster.as_fields().0);
        (Nqn(format!("{}{suffix}", self.nqn(name))), Iqn(format!("{}{suffix}", self.iqn(name))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        for good in ["a", "db", "rack1-a", "A.b_c-9", &"x".repeat(128)] {
            assert_eq!(Name::parse(good).unwrap().as_str(), good);
        }
        let long = "x".repeat(129);
        for (bad, cause) in [
            ("", "empty"),
            ("-a", "begin"),
            (".", "begin"),
            ("a b", "' '"),
            ("a/b", "'/'"),
            ("a\u{e4}", "may be used"),
            ("a\n", "'\\n'"),
            (&long, "129 characters"),
        ] {
            let error = Name::parse(bad).unwrap_err().to_string();
            assert!(error.contains(cause), "{bad:?}: {error}");
        }
    }

    #[test]
    fn volume_name_determines_the_group() {
        assert_eq!(VolumeName::parse("db").unwrap().group().as_str(), "db");
        assert_eq!(VolumeName::parse("shop/db").unwrap().group().as_str(), "shop");
        for bad in ["a/b/c", "/a", "a/", "/", "a@b", "../a"] {
            assert!(VolumeName::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn nqns_are_checked() {
        for good in [
            DISCOVERY_NQN,
            "nqn.2014-08.org.nvmexpress:uuid:7e9f2a56-1b60-4b2d-9f5e-0d5c5d0e1b11",
            "nqn.2026-11.io.ashlar:vmware",
        ] {
            assert_eq!(Nqn::parse(good).unwrap().as_str(), good);
        }
        let long = format!("nqn.2014-08.{}", "x".repeat(212));
        assert_eq!(long.len(), NQN_BYTES_MAX + 1);
        assert!(Nqn::parse(&long[..NQN_BYTES_MAX]).is_ok());
        for bad in [
            "",
            "nqn.",
            "nqn.2014-13.org:x",
            "nqn.2014-08.",
            "nqn.20x4-08.org:x",
            "iqn.2014-08.org:x",
            "nqn.2014-08.org :x",
            &long,
        ] {
            assert!(Nqn::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn iscsi_names_are_validated_and_lowercased() {
        assert_eq!(
            Iqn::parse("IQN.1998-01.com.vmware:ESX1").unwrap().as_str(),
            "iqn.1998-01.com.vmware:esx1"
        );
        for good in ["eui.02004567a425678d", "naa.52004567ba64678d", "naa.62004567ba64678d0123456789abcdef"] {
            assert_eq!(Iqn::parse(good).unwrap().as_str(), good);
        }
        for bad in ["", "iqn.1998-00.com", "iqn.1998-01.com:a,b", "eui.0200", "naa.xyz", "nqn.2014-08.org:x"]
        {
            assert!(Iqn::parse(bad).is_err(), "{bad:?}");
        }
        let name = Name::parse("VMware").unwrap();
        assert_eq!(TargetPrefix::default().iqn(&name).as_str(), "iqn.2026-11.io.ashlar:vmware:3");
        assert_eq!(TargetPrefix::default().nqn(&name).as_str(), "nqn.2026-11.io.ashlar:VMware");
    }

    #[test]
    fn default_iqns_and_nqns_are_valid_and_distinct() {
        let long = ["x", "X", "x_", "x-"].map(|piece| piece.repeat(NAME_CHARS_MAX / piece.len()));
        let last_differs = format!("{}X", &long[0][1..]);
        let short = ["a_b", "a-b", "A-b", "A_b", "a-B", "a.b", "a-b-2", "a-b.2"];
        let (mut iqns, mut nqns) = (std::collections::BTreeSet::new(), std::collections::BTreeSet::new());
        for text in short.into_iter().chain(long.iter().chain([&last_differs]).map(String::as_str)) {
            let name = Name::parse(text).unwrap();
            let (iqn, nqn) = (TargetPrefix::default().iqn(&name), TargetPrefix::default().nqn(&name));
            let by_rfc_3722 = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b':');
            assert!(iqn.as_str().bytes().all(by_rfc_3722), "{iqn}");
            assert!(Iqn::parse(iqn.as_str()).is_ok() && Nqn::parse(nqn.as_str()).is_ok(), "{text}");
            assert!(iqns.insert(iqn) && nqns.insert(nqn), "{text}");
        }
        assert_eq!(
            TargetPrefix::default().iqn(&Name::parse("a-b.9").unwrap()).as_str(),
            "iqn.2026-11.io.ashlar:a-b.9"
        );
    }

    #[test]
    fn the_longest_prefix_leaves_space_for_every_name() {
        let longest = format!("{:x<TARGET_PREFIX_CHARS_MAX$}", "2014-08.com.example:");
        let name = Name::parse(&"X".repeat(NAME_CHARS_MAX)).unwrap();
        let (nqn, iqn) = TargetPrefix::parse(&longest).unwrap().names_of_copy(&name, uuid::Uuid::max());
        assert!(Nqn::parse(nqn.as_str()).is_ok() && Iqn::parse(iqn.as_str()).is_ok(), "{nqn} {iqn}");
        let too_long = format!("{longest}x");
        for bad in ["", "east", "nqn.2014-08.com.example", "2014-08.com.Example", "2014-08.com:", &too_long] {
            assert!(TargetPrefix::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn errors_quote_at_most_a_line() {
        let error = Name::parse(&"\u{1b}[31m".repeat(1000)).unwrap_err().to_string();
        assert!(error.len() < 1000 && !error.contains('\u{1b}'), "{error}");
    }
}
