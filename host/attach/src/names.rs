//! Names of volumes, hosts and targets. They are persisted in clusters, so their derivation must not change.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::str::FromStr;
use std::{fmt, fs};

use ashlar_state::{NAME_CHARS_MAX, NAMING_AUTHORITY, Name};
use uuid::Uuid;

use crate::{Error, ErrorKind, Result};

/// The namespace of name-based UUIDs.
const NAMESPACE: Uuid = Uuid::from_u128(0x5f0c_7d1e_93b4_4a68_8c27_e1a6_40d9_b352);
/// Maximum length of an orchestrator's name, in bytes.
const FOREIGN_NAME_BYTES_MAX: usize = 1024;
/// Number of characters of an invalid name that precede its hash.
const READABLE_CHARS: usize = 64;

pub(crate) fn hash(text: &str) -> Uuid {
    Uuid::new_v5(&NAMESPACE, text.as_bytes())
}

/// Returns 15 random hexadecimal digits.
fn nonce() -> String {
    Uuid::new_v4().simple().to_string().split_off(17)
}

/// Maps an orchestrator's name to a valid object name. Distinct names remain distinct.
///
/// A valid name is unchanged. Any other gets the suffix `--HASH`, and so does a name that has such a suffix.
pub fn object_name(name: &str) -> Result<String> {
    if name.is_empty() || name.len() > FOREIGN_NAME_BYTES_MAX {
        let cause = format!("it must have 1 to {FOREIGN_NAME_BYTES_MAX} bytes, not {}", name.len());
        return Err(Error::new(ErrorKind::Invalid, "use the name", cause));
    }
    let has_hash =
        name.rsplit_once("--").is_some_and(|(_, end)| end.len() == 32 && Uuid::try_parse(end).is_ok());
    if Name::parse(name).is_ok() && !has_hash {
        return Ok(name.to_owned());
    }
    let replace = |(at, c): (usize, char)| match at {
        _ if c.is_ascii_alphanumeric() => c,
        0 => 'x',
        _ => '-',
    };
    let readable: String = name.chars().take(READABLE_CHARS).enumerate().map(replace).collect();
    Ok(format!("{readable}--{}", hash(name).simple()))
}

/// Prepends the prefix of a project to a valid name. A result that is too long ends with `--HASH`.
pub(crate) fn qualified(prefix: &str, name: &str) -> String {
    let full = format!("{prefix}{name}");
    if full.len() <= NAME_CHARS_MAX {
        return full;
    }
    let suffix = format!("--{}", hash(&full).simple());
    format!("{full:.0$}{suffix}", NAME_CHARS_MAX - suffix.len())
}

/// The identity under which a machine uses volumes. Two machines that share one are not fenced from each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostId(String);

impl HostId {
    /// Reads the identity from the file `host-id` in `state_dir`, or generates and persists one.
    ///
    /// The file also records the firmware's UUID, so that the clone of a virtual machine gets a new identity.
    pub fn load(state_dir: &Path) -> Result<Self> {
        let path = state_dir.join("host-id");
        let read = |path| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let machine = read("/sys/class/dmi/id/product_uuid");
        let load = || -> io::Result<String> {
            fs::create_dir_all(state_dir)?;
            let mut file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
            file.lock()?;
            let mut text = String::new();
            file.read_to_string(&mut text)?;
            if let Some((id, recorded)) = text.split_once('\n')
                && (machine.is_empty() || ["", &machine].contains(&recorded.trim()))
            {
                return Ok(id.to_owned());
            }
            let id = format!("{}-{}", read("/proc/sys/kernel/hostname"), nonce());
            file.set_len(0)?;
            file.write_all_at(format!("{id}\n{machine}\n").as_bytes(), 0)?;
            file.sync_all()?;
            File::open(state_dir)?.sync_all()?;
            Ok(id)
        };
        load()
            .map_err(|error| Error::io("load the host identity from", &path, error).hint("run as root"))?
            .parse()
    }

    /// Returns the name of its host object in the cluster, without the prefix of a project.
    pub fn name(&self) -> String {
        object_name(&self.0).expect("the length was checked on construction")
    }

    /// Returns its NVMe host NQN.
    pub fn nqn(&self) -> String {
        format!("nqn.2014-08.org.nvmexpress:uuid:{}", self.uuid())
    }

    /// Returns its iSCSI initiator name.
    pub fn iqn(&self) -> String {
        format!("iqn.{NAMING_AUTHORITY}:host:{}", self.uuid())
    }

    pub(crate) fn uuid(&self) -> Uuid {
        hash(&self.0)
    }

    /// Returns the number that stands for it in target names.
    pub(crate) fn key(&self) -> u64 {
        self.uuid().as_u64_pair().1
    }
}

impl FromStr for HostId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        object_name(text).map(|_| Self(text.to_owned()))
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether other hosts may use a volume concurrently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No other host has access.
    Exclusive,
    /// Other hosts may have shared access too. They must coordinate their writes.
    Shared,
    /// The target refuses writes. Other hosts may read too, but none may write.
    ReadOnly,
}

impl Access {
    const ALL: [Self; 3] = [Self::Exclusive, Self::Shared, Self::ReadOnly];

    fn as_str(self) -> &'static str {
        match self {
            Self::Exclusive => "exclusive",
            Self::Shared => "shared",
            Self::ReadOnly => "readonly",
        }
    }
}

/// The contents of the name of a publication's target: `[PROJECT.]ACCESS-VOLUME-HOST-NONCE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub access: Access,
    pub volume_id: Uuid,
    pub host_key: u64,
}

impl Claim {
    /// Parses a target's name, NQN or IQN. Returns `None` for a target that does not belong to a publication.
    pub fn parse(name: &str) -> Option<Self> {
        // The cluster's prefix precedes the target's name, and suffixes may follow it.
        name.split(':').find_map(Self::parse_target_name)
    }

    fn parse_target_name(name: &str) -> Option<Self> {
        let name = name.rsplit('.').next()?;
        let [access, volume, host, nonce] = name.split('-').collect::<Vec<_>>()[..] else { return None };
        let access = Access::ALL.into_iter().find(|it| it.as_str() == access)?;
        u64::from_str_radix(nonce, 16).ok()?;
        Some(Self { access, volume_id: volume.parse().ok()?, host_key: u64::from_str_radix(host, 16).ok()? })
    }

    /// Returns a target name that has never been used. `prefix` is that of the project.
    pub fn new_target_name(&self, prefix: &str) -> String {
        let access = self.access.as_str();
        let volume = self.volume_id.simple();
        format!("{prefix}{access}-{volume}-{:016x}-{}", self.host_key, nonce())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_state::TargetPrefix;

    use super::*;

    #[test]
    fn a_claim_is_recognized_under_every_prefix() {
        let claim = Claim { access: Access::Shared, volume_id: hash("volume"), host_key: 7 };
        let chosen = TargetPrefix::parse("2014-08.com.example").unwrap();
        for prefix in [TargetPrefix::of_cluster(hash("cluster")), chosen] {
            for project in ["", "acme."] {
                let name = Name::parse(&claim.new_target_name(project)).unwrap();
                for text in [name.as_str(), prefix.nqn(&name).as_str(), prefix.iqn(&name).as_str()] {
                    assert_eq!(Claim::parse(text), Some(claim), "{text}");
                }
            }
            assert_eq!(Claim::parse(prefix.nqn(&Name::parse("shared-db").unwrap()).as_str()), None);
        }
    }
}
