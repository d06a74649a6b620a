//! Validation of request fields.

use std::path::{Component, Path};

use ashlar_attach::{Access, FileSystem, VolumeOptions};
use ashlar_state::VOLUME_BYTES_MAX;
use tonic::Code;

use crate::error::{Error, Result};
use crate::grouping::{CLAIM_KEY, NAMESPACE_KEY};
use crate::proto::{CapacityRange, Map, Mode, VolumeCapability};

/// Prefix of a page token. The ID of the page's first entry follows.
const TOKEN_PREFIX: &str = "from:";

/// Returns `value` unless it is empty.
pub fn required<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    if value.is_empty() { Err(Error::missing(field)) } else { Ok(value) }
}

/// Parses the path of a mount point.
pub fn mount_point<'a>(field: &str, value: &'a str) -> Result<&'a Path> {
    let path = Path::new(required(field, value)?);
    let ascends = path.components().any(|component| component == Component::ParentDir);
    if path.is_relative() || path.parent().is_none() || ascends || value.contains('\0') {
        return Err(Error::invalid(format!("{field} must be an absolute path below /, without `..`")));
    }
    Ok(path)
}

/// Returns the parameters without the metadata that Kubernetes adds.
fn own_parameters(parameters: &Map) -> impl Iterator<Item = (&String, &String)> {
    let prefixes = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];
    parameters.iter().filter(move |(key, _)| !prefixes.iter().any(|prefix| key.starts_with(prefix)))
}

/// Checks the parameters of a snapshot or a group snapshot.
pub fn check_snapshot_parameters(parameters: &Map) -> Result<()> {
    match own_parameters(parameters).next() {
        Some((key, _)) => {
            Err(Error::invalid(format!("the parameter `{key:.80}` is unknown; snapshots have none")))
        }
        None => Ok(()),
    }
}

/// Parses the parameters or the context of a volume.
pub fn volume_options(parameters: &Map) -> Result<VolumeOptions> {
    if parameters.contains_key("size") {
        return Err(Error::invalid("`size` is not a parameter; request a capacity instead"));
    }
    Ok(VolumeOptions::parse(own_parameters(parameters))?)
}

/// Parses the parameters of a new volume. The `mutable` ones take precedence, and the claim becomes labels.
pub fn creation_options(parameters: &Map, mutable: &Map) -> Result<VolumeOptions> {
    // These keys make sense only together.
    const RELATED: [[&str; 2]; 2] = [["replicas", "ec"], ["snapshot-every", "snapshot-keep"]];
    const CLAIM_LABELS: [(&str, &str); 2] =
        [(CLAIM_KEY, "kubernetes.io/claim"), (NAMESPACE_KEY, "kubernetes.io/namespace")];
    let mut merged = parameters.clone();
    for keys in RELATED.iter().filter(|keys| keys.iter().any(|key| mutable.contains_key(*key))) {
        merged.retain(|key, _| !keys.contains(&key.as_str()));
    }
    merged.extend(mutable.clone());
    let mut options = volume_options(&merged)?;
    let mut labels = volume_options(parameters)?.labels;
    labels.append(&mut options.labels);
    for (parameter, label) in CLAIM_LABELS {
        labels.extend(parameters.get(parameter).map(|value| (label.to_owned(), value.clone())));
    }
    Ok(VolumeOptions { labels, ..options })
}

/// Converts a size or a count for a response.
pub fn signed(value: u64) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

/// A supported way to use a volume.
pub struct Capability {
    pub access: Access,
    pub read_only: bool,
    /// `None` for a raw block device.
    pub mount: Option<MountOptions>,
}

pub struct MountOptions {
    /// `None` accepts the existing file system, or creates the default.
    pub file_system: Option<FileSystem>,
    pub flags: Vec<String>,
    /// True if one machine mounts the file system, and serves it to the others.
    pub is_share: bool,
}

impl Capability {
    /// Parses a capability of a volume with `options`.
    pub fn parse(capability: Option<&VolumeCapability>, options: &VolumeOptions) -> Result<Self> {
        let capability = capability.ok_or_else(|| Error::missing("volume_capability"))?;
        let mode = capability.access_mode.as_ref().ok_or_else(|| Error::missing("access_mode"))?.mode;
        let (access, read_only) = match Mode::try_from(mode) {
            Ok(Mode::SingleNodeWriter) => (Access::Exclusive, false),
            // A single reader of a file system needs a writable device to replay the journal.
            Ok(Mode::SingleNodeReaderOnly) if capability.mount.is_some() => (Access::Exclusive, true),
            Ok(Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly) => (Access::ReadOnly, true),
            Ok(Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter) => (Access::Shared, false),
            Ok(Mode::Unknown) | Err(_) => {
                return Err(Error::invalid(format!("access mode {mode} is not supported")));
            }
        };
        let mount = match (&capability.block, &capability.mount) {
            (Some(_), None) if options.shared => {
                return Err(Error::invalid("a block volume cannot be a share"));
            }
            (Some(_), None) => return Ok(Self { access, read_only, mount: None }),
            (None, Some(mount)) => mount,
            _ => return Err(Error::invalid("the access type must be either block or mount")),
        };
        let is_share = options.shared || access == Access::Shared;
        let file_system = match mount.fs_type.as_str() {
            "" => options.file_system,
            name => Some(name.parse()?),
        };
        if options.file_system.is_some() && options.file_system != file_system {
            return Err(Error::invalid("the parameter `fs` contradicts the requested file system type"));
        }
        let mount = Some(MountOptions { file_system, flags: mount.mount_flags.clone(), is_share });
        Ok(Self { access, read_only, mount })
    }

    /// Returns true if the volume is used as a share.
    pub fn is_share(&self) -> bool {
        self.mount.as_ref().is_some_and(|mount| mount.is_share)
    }

    /// Makes it read-only if requested. Fails for a writable raw device, which a read-only mount does not protect.
    pub fn restrict(self, read_only: bool) -> Result<Self> {
        if read_only && self.mount.is_none() && self.access != Access::ReadOnly {
            return Err(Error::invalid("a block volume is read-only only with a read-only access mode"));
        }
        Ok(Self { read_only: self.read_only || read_only, ..self })
    }

    /// Parses a list of capabilities, all of which must be supported.
    pub fn parse_all(capabilities: &[VolumeCapability], options: &VolumeOptions) -> Result<Vec<Self>> {
        capabilities.iter().map(|capability| Self::parse(Some(capability), options)).collect()
    }

    /// Returns the smallest usable size.
    pub fn min_bytes(&self) -> u64 {
        self.mount.as_ref().map_or(1, |mount| mount.file_system.unwrap_or_default().min_size_bytes())
    }
}

/// The acceptable sizes of a volume.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// 0 if unspecified.
    pub min_bytes: u64,
    pub max_bytes: u64,
}

impl Sizes {
    pub fn parse(range: Option<&CapacityRange>) -> Result<Self> {
        let (required, limit) = range.map_or((0, 0), |range| (range.required_bytes, range.limit_bytes));
        match (u64::try_from(required), u64::try_from(limit)) {
            (Ok(min_bytes), Ok(0)) => Ok(Self { min_bytes, max_bytes: VOLUME_BYTES_MAX }),
            (Ok(min_bytes), Ok(limit)) if min_bytes <= limit => {
                Ok(Self { min_bytes, max_bytes: limit.min(VOLUME_BYTES_MAX) })
            }
            _ => Err(Error::invalid(format!("{required} to {limit} bytes is not a capacity range"))),
        }
    }

    pub fn contains(self, size_bytes: u64) -> bool {
        (self.min_bytes..=self.max_bytes).contains(&size_bytes)
    }

    /// Returns the smallest acceptable multiple of `block_bytes` that is at least `needed_bytes`.
    pub fn smallest(self, needed_bytes: u64, block_bytes: u32) -> Result<u64> {
        let size = self.min_bytes.max(needed_bytes).next_multiple_of(block_bytes.into());
        if size > self.max_bytes {
            let message = format!("the volume needs {size} bytes, but the limit is {}", self.max_bytes);
            return Err(Error::new(Code::OutOfRange, message));
        }
        Ok(size)
    }
}

/// Reduces `entries` to one page, and returns the next page's token. A token stays valid if its entry is deleted.
pub fn paginate<T>(
    entries: &mut Vec<T>,
    id: impl Fn(&T) -> String,
    token: &str,
    max_entries: i32,
) -> Result<String> {
    let max_entries = usize::try_from(max_entries).map_err(|_| Error::invalid("max_entries is negative"))?;
    if !token.is_empty() {
        let invalid = || Error::new(Code::Aborted, "starting_token is invalid; restart the listing");
        let first = token.strip_prefix(TOKEN_PREFIX).ok_or_else(invalid)?;
        entries.retain(|entry| id(entry).as_str() >= first);
    }
    entries.sort_by_cached_key(&id);
    if max_entries == 0 || entries.len() <= max_entries {
        return Ok(String::new());
    }
    Ok(format!("{TOKEN_PREFIX}{}", id(&entries.split_off(max_entries)[0])))
}
