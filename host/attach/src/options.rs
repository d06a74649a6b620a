//! Volume options, as `docker volume create -o` and a StorageClass specify them.

use std::fmt;
use std::str::FromStr;

use ashlar_config::Bytes;
use ashlar_state::{Compression, ErasureCode, FailureDomain, Name, REPLICAS_MAX, SnapshotVolumeName};

use crate::{Error, ErrorKind, Result};

const KEYS: &str = "size, replicas, ec, compress, dedup, encrypt, failure-domain, fs, snapshot and transport";
/// Maximum length of a value, in bytes. A volume in a snapshot has the longest name.
const VALUE_BYTES_MAX: usize = 400;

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
    /// iSCSI.
    Iscsi,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Nvme { "nvme" } else { "iscsi" })
    }
}

impl FromStr for Transport {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        choose("transport", text, &[Self::Nvme, Self::Iscsi], Self::to_string)
    }
}

fn choose<T: Copy>(subject: &str, text: &str, all: &[T], name: impl Fn(&T) -> String) -> Result<T> {
    all.iter().copied().find(|choice| name(choice) == text).ok_or_else(|| {
        let cause = format!("it must be one of {}", all.iter().map(name).collect::<Vec<_>>().join(", "));
        Error::new(ErrorKind::Invalid, format!("use the {subject} `{text:.40}`"), cause)
    })
}

/// The properties of a new volume. `None` selects the default, and matches any existing volume.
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
    /// The file system. The cluster does not store it.
    pub file_system: Option<FileSystem>,
    /// The source of a clone: `GROUP@SNAPSHOT` or `GROUP@SNAPSHOT/VOLUME`.
    pub snapshot: Option<String>,
    /// The protocol. The cluster does not store it.
    pub transport: Option<Transport>,
}

impl VolumeOptions {
    /// Parses keys and values. An unknown key is an error.
    pub fn parse(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self> {
        let mut options = Self::default();
        for (key, value) in pairs {
            options.set(key.as_ref(), value.as_ref())?;
        }
        if options.replicas.is_some() && options.erasure_code.is_some() {
            return Err(Error::new(
                ErrorKind::Invalid,
                "use the options",
                "replicas and ec exclude each other",
            ));
        }
        Ok(options)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        let invalid = |cause: &dyn fmt::Display| {
            Error::new(ErrorKind::Invalid, format!("use the option `{key:.80}`"), cause)
        };
        let text = |parsed: std::result::Result<String, _>| parsed.map(Some).map_err(|error| invalid(&error));
        if value.len() > VALUE_BYTES_MAX {
            return Err(invalid(&"its value is too long"));
        }
        match key {
            "size" => self.size_bytes = Some(value.parse::<Bytes>().map_err(|error| invalid(&error))?.get()),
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
            "fs" => self.file_system = Some(value.parse()?),
            "snapshot" => self.snapshot = text(SnapshotVolumeName::parse(value).map(String::from))?,
            "transport" => self.transport = Some(value.parse()?),
            _ => return Err(invalid(&"it is unknown").hint(format!("the options are {KEYS}"))),
        }
        Ok(())
    }
}
