//! Volume options, as `docker volume create -o` and a StorageClass specify them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use ashlar_config::{Bytes, duration};
use ashlar_state::{
    Compression, DeviceClass, ErasureCode, FailureDomain, Labels, Name, NodeSelector, QosChange,
    REPLICAS_MAX, Retention, SnapshotVolumeName,
};

use crate::{Error, ErrorKind, Result};

const KEYS: &str = "size, replicas, ec, compress, dedup, encrypt, failure-domain, class, node-selector, fs, shared, \
                    snapshot, transport, iops-max, iops-burst, bandwidth-max, bandwidth-burst, snapshot-every, snapshot-keep, backup \
                    and labels";
/// The label by which the schedule that the option `backup` names selects its groups.
pub(crate) const BACKUP_LABEL: &str = "backup";
/// The label that marks the volume of a group as a share for Docker, which passes no options to a mount. Its value is the file
/// system, or `any`. Its key has no slash, so that a restored backup keeps it.
pub const SHARE_LABEL: &str = "shared-files";
/// Maximum length of a value, in bytes. A list of labels is the longest.
const VALUE_BYTES_MAX: usize = 4096;
/// The prefixes of the labels that only drivers set.
const RESERVED_LABELS: [&str; 2] = ["ashlar.io/", "kubernetes.io/"];

/// A file system that the drivers can create, mount and grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4.
    #[default]
    Ext4,
    /// XFS.
    Xfs,
}

impl FileSystem {
    /// Returns the smallest size that its `mkfs` accepts with a journal.
    pub fn min_size_bytes(self) -> u64 {
        match self {
            Self::Ext4 => 8 << 20,
            Self::Xfs => 300 << 20,
        }
    }

    /// Fails with [`ErrorKind::OutOfRange`] if it does not fit into `size_bytes`.
    pub fn check_size(self, size_bytes: u64) -> Result<()> {
        if size_bytes >= self.min_size_bytes() {
            return Ok(());
        }
        let request = format!("create {self} on a volume of {}", Bytes::new(size_bytes));
        Err(Error::new(
            ErrorKind::OutOfRange,
            request,
            format!("it needs {}", Bytes::new(self.min_size_bytes())),
        ))
    }
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Ext4 { "ext4" } else { "xfs" })
    }
}

impl FromStr for FileSystem {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        choose("file system", text, &[Self::Ext4, Self::Xfs], Self::to_string)
    }
}

/// The protocol over which a host connects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    /// NVMe/TCP.
    #[default]
    Nvme,
    /// NVMe/RDMA.
    Rdma,
    /// iSCSI.
    Iscsi,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nvme => "nvme",
            Self::Rdma => "rdma",
            Self::Iscsi => "iscsi",
        })
    }
}

impl FromStr for Transport {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        choose("transport", text, &[Self::Nvme, Self::Rdma, Self::Iscsi], Self::to_string)
    }
}

fn choose<T: Copy>(subject: &str, text: &str, all: &[T], name: impl Fn(&T) -> String) -> Result<T> {
    all.iter().copied().find(|choice| name(choice) == text).ok_or_else(|| {
        let cause = format!("it must be one of {}", all.iter().map(name).collect::<Vec<_>>().join(", "));
        Error::new(ErrorKind::Invalid, format!("use the {subject} `{text:.40}`"), cause)
    })
}

/// The properties of a volume. `None` selects the default, and matches any existing volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeOptions {
    /// The minimum size; by default 1 GiB, or that of the snapshot.
    pub size_bytes: Option<u64>,
    /// The number of replicas.
    pub replicas: Option<u8>,
    /// The erasure code, such as `4+2`.
    pub erasure_code: Option<String>,
    /// The compression algorithm.
    pub compression: Option<Compression>,
    /// The dedup domain.
    pub dedup: Option<String>,
    /// Whether the volume must be encrypted at rest. A clone of an encrypted volume always is.
    pub encrypt: bool,
    /// The failure domain.
    pub failure_domain: Option<String>,
    /// The class of the devices.
    pub class: Option<DeviceClass>,
    /// The conditions on the labels of the storage nodes; `Some(None)` stands for all nodes.
    pub node_selector: Option<Option<NodeSelector>>,
    /// The file system. The cluster does not store it.
    pub file_system: Option<FileSystem>,
    /// Whether several machines mount the volume at once, as a share.
    pub shared: bool,
    /// The source of a clone: `GROUP@SNAPSHOT` or `GROUP@SNAPSHOT/VOLUME`.
    pub snapshot: Option<String>,
    /// The protocol. The cluster does not store it.
    pub transport: Option<Transport>,
    /// The QoS limits.
    pub limits: QosChange,
    /// The interval of the snapshot schedule; 0 removes the schedule.
    pub snapshot_interval_seconds: Option<u64>,
    /// The scheduled snapshots to retain.
    pub snapshot_retention: Retention,
    /// The value of the label `backup`, which a backup schedule must select, unless it is `none`.
    pub backup: Option<String>,
    /// Labels of the volume's group.
    pub labels: BTreeMap<String, String>,
}

impl VolumeOptions {
    /// Parses keys and values. An unknown key is an error.
    pub fn parse(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self> {
        let mut options = Self::default();
        for (key, value) in pairs {
            options.set(key.as_ref(), value.as_ref())?;
        }
        options.labels.extend(options.backup.clone().map(|name| (BACKUP_LABEL.to_owned(), name)));
        let has_schedule = options.snapshot_interval_seconds.is_some_and(|seconds| seconds > 0);
        let cause = if options.replicas.is_some() && options.erasure_code.is_some() {
            "replicas and ec exclude each other"
        } else if has_schedule == options.snapshot_retention.is_empty() {
            "snapshot-every and snapshot-keep need each other"
        } else {
            return Ok(options);
        };
        Err(Error::new(ErrorKind::Invalid, "use the options", cause))
    }

    /// Returns the class and the node selector as the API takes them.
    pub(crate) fn devices(&self) -> (Option<String>, Option<String>) {
        (self.class.map(String::from), self.node_selector.clone().flatten().map(String::from))
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        let invalid = |cause: &dyn fmt::Display| {
            Error::new(ErrorKind::Invalid, format!("use the option `{key:.80}`"), cause)
        };
        let text = |parsed: std::result::Result<String, _>| parsed.map(Some).map_err(|error| invalid(&error));
        let bytes =
            || or_none(value, |it| Bytes::parse_option(it).map(Bytes::get)).map_err(|it| invalid(&it));
        if value.len() > VALUE_BYTES_MAX {
            return Err(invalid(&"its value is too long"));
        }
        match key {
            "size" => {
                self.size_bytes = Some(Bytes::parse_option(value).map_err(|error| invalid(&error))?.get())
            }
            "replicas" => {
                let count = value.parse().ok().filter(|count| (1..=REPLICAS_MAX).contains(count));
                self.replicas =
                    Some(count.ok_or_else(|| invalid(&format!("it must be 1 to {REPLICAS_MAX}")))?);
            }
            "ec" => self.erasure_code = text(ErasureCode::parse(value).map(|code| code.to_string()))?,
            "compress" => {
                self.compression =
                    Some(choose("compression", value, &Compression::ALL, |it| it.as_str().into())?);
            }
            "dedup" => self.dedup = text(Name::parse(value).map(String::from))?,
            "encrypt" => self.encrypt = value.parse().map_err(|_| invalid(&"it must be true or false"))?,
            "failure-domain" => {
                self.failure_domain = text(FailureDomain::parse(value).map(|_| value.into()))?
            }
            "class" => self.class = Some(DeviceClass::parse(value).map_err(|it| invalid(&it))?),
            "node-selector" => {
                let selector = (value != "none").then(|| NodeSelector::parse(value)).transpose();
                self.node_selector = Some(selector.map_err(|it| invalid(&it))?);
            }
            "fs" => self.file_system = Some(value.parse()?),
            "shared" => self.shared = value.parse().map_err(|_| invalid(&"it must be true or false"))?,
            "snapshot" => self.snapshot = text(SnapshotVolumeName::parse(value).map(String::from))?,
            "transport" => self.transport = Some(value.parse()?),
            "iops-max" => self.limits.iops_max = or_none(value, str::parse).map_err(|it| invalid(&it))?,
            "iops-burst" => self.limits.iops_burst = or_none(value, str::parse).map_err(|it| invalid(&it))?,
            "bandwidth-max" => self.limits.bandwidth_max_bytes = bytes()?,
            "bandwidth-burst" => self.limits.bandwidth_burst_bytes = bytes()?,
            "snapshot-every" => {
                // Less than a second must not mean `none`.
                let seconds = or_none(value, |it| duration::parse(it).map(|time| time.as_secs().max(1)));
                self.snapshot_interval_seconds = seconds.map_err(|it| invalid(&it))?;
            }
            "snapshot-keep" => self.snapshot_retention = retention(value).map_err(|it| invalid(&it))?,
            "backup" => self.backup = text(Name::parse(value).map(String::from))?,
            "labels" => self.labels = labels(value).map_err(|it| invalid(&it))?,
            _ => return Err(invalid(&"it is unknown").hint(format!("the options are {KEYS}"))),
        }
        Ok(())
    }
}

/// Parses a number, or `none` as 0.
fn or_none<E>(
    text: &str,
    parse: impl FnOnce(&str) -> std::result::Result<u64, E>,
) -> std::result::Result<Option<u64>, E> {
    if text == "none" { Ok(Some(0)) } else { parse(text).map(Some) }
}

/// Splits `KEY=VALUE,KEY=VALUE`.
fn pairs(text: &str) -> std::result::Result<Vec<(&str, &str)>, String> {
    let pairs: Option<_> = text.split(',').map(|pair| pair.trim().split_once('=')).collect();
    pairs.ok_or_else(|| "it must be a list of KEY=VALUE, separated by commas".to_owned())
}

/// Parses rules such as `hourly=24,daily=7`.
fn retention(text: &str) -> std::result::Result<Retention, String> {
    let mut rules = serde_json::Map::new();
    for (period, count) in pairs(text)? {
        let count: u32 = count.parse().map_err(|_| format!("`{count:.40}` is not a count"))?;
        rules.insert(period.to_owned(), count.into());
    }
    serde_json::from_value(rules.into()).map_err(|error| error.to_string())
}

fn labels(text: &str) -> std::result::Result<BTreeMap<String, String>, String> {
    let map: BTreeMap<_, _> =
        pairs(text)?.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    if let Some(prefix) =
        RESERVED_LABELS.iter().find(|prefix| map.keys().any(|key| key.starts_with(**prefix)))
    {
        return Err(format!("keys that start with `{prefix}` are reserved"));
    }
    Labels::try_from(map).map(|labels| labels.to_map()).map_err(|error| error.to_string())
}
