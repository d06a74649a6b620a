//! What a node reports about its disks, and about the redundancy of the groups that it owns.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use ashlar_state::{ApiErrorKind, DiskIdentity, GroupId, Reason};

/// The ways in which a device can be unusable. Each has its own remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceFaultKind {
    /// The disk is absent, or cannot be opened.
    Missing,
    /// The device is open, but takes no writes. With any other fault it is closed, or about to be.
    Failed,
    /// The disk has stopped completing I/O.
    Hung,
    /// The only disks with the device's superblock may be copies.
    Unconfirmed,
    /// The device's copy of the control state has changes that the cluster's state lacks.
    Ahead,
}

/// Why a device cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceFault {
    /// Selects the finding.
    pub kind: DeviceFaultKind,
    /// A clause for the operator, without advice.
    pub cause: String,
}

impl DeviceFault {
    /// Creates a fault of the given kind.
    pub fn new(kind: DeviceFaultKind, cause: impl Into<String>) -> Self {
        Self { kind, cause: cause.into() }
    }
}

/// An error while a device is opened leaves the device missing.
impl From<String> for DeviceFault {
    fn from(cause: String) -> Self {
        Self::new(DeviceFaultKind::Missing, cause)
    }
}

impl From<&str> for DeviceFault {
    fn from(cause: &str) -> Self {
        cause.to_owned().into()
    }
}

/// Whether a node still has the disk of a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Presence {
    /// The device is in the pool, and its disk is connected.
    #[default]
    Present,
    /// The device is in the pool, but its disk has left. A device that is idle or has failed does not notice that.
    Unplugged,
    /// The device is not in the pool.
    Missing,
}

/// What a node knows about one of its devices.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceSurvey {
    /// Whether the node has the disk.
    pub presence: Presence,
    /// The groups with chunks on the device. Unknown if the device has been missing since the node started.
    pub groups: Option<BTreeSet<GroupId>>,
    /// True if the last drain since the device was opened has failed because of the disk, and not for lack of space.
    pub is_undrainable: bool,
    /// Why the open device rejects writes, if it does. The status shows a failure before the control state records it.
    pub failure: Option<String>,
}

impl DeviceSurvey {
    /// Returns why the device may be abandoned even if its disk is present.
    #[must_use]
    pub fn defect(&self) -> Option<&str> {
        self.failure.as_deref().or(self.is_undrainable.then_some("some of its data cannot be read"))
    }
}

/// How suitable a path is for a new device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathKind {
    /// A disk, or the place of a file on persistent storage.
    #[default]
    Ordinary,
    /// A directory.
    Directory,
    /// A name in `/dev` that no disk has, such as a mistyped one. A file there would be in memory.
    NoSuchDisk,
    /// The place of a file on another file system in memory, which suits tests and benchmarks.
    InMemory,
}

impl PathKind {
    /// Checks that `path`, which is of this kind, can become a device.
    ///
    /// # Errors
    /// If it cannot.
    pub fn check(self, path: &str) -> Result<(), Reason> {
        match self {
            Self::Ordinary | Self::InMemory => Ok(()),
            Self::Directory => Err(Reason::new(ApiErrorKind::Invalid, format!("{path} is a directory"))
                .hint("name a disk or a file")),
            Self::NoSuchDisk => Err(Reason::new(ApiErrorKind::NotFound, format!("the disk {path} does not exist"))
                .hint("check the name with `lsblk` on the node. A file in /dev cannot be a device, because a reboot deletes it")),
        }
    }

    /// Returns the warning for an operator who makes `path` a device, if one is due.
    pub fn warning(self, path: &str) -> Option<String> {
        (self == Self::InMemory)
            .then(|| format!("{path} is in memory, so a reboot of its node erases all data on it."))
    }
}

/// What a node finds at a path, apart from the contents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSurvey {
    /// The path in the form that the control state records.
    pub path: String,
    /// True if nothing is at the path.
    pub is_absent: bool,
    /// How suitable the path is for a new device.
    pub kind: PathKind,
    /// The size of the disk, if that is known.
    pub size_bytes: Option<u64>,
    /// How the disk is recognised.
    pub identity: DiskIdentity,
}

/// The redundancy that the open lanes of a group have now, as their owner sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveRedundancy {
    /// The number of lanes that the other fields cover.
    pub lanes: u8,
    /// The lowest number of healthy replicas of any segment. A degraded stripe counts as 1 more than its spare shards.
    /// Always 1 for a group with 1 replica.
    pub replicas_min: usize,
    /// Bit mask of the numbers of the regular stores of replicas that lack data.
    pub incomplete: u64,
    /// Like `incomplete`, for the stores of shards.
    pub incomplete_shards: u64,
    /// Whether any data is erasure-coded.
    pub has_stripes: bool,
}

impl LiveRedundancy {
    /// Combines the redundancy of different lanes.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self {
            lanes: self.lanes + other.lanes,
            replicas_min: self.replicas_min.min(other.replicas_min),
            incomplete: self.incomplete | other.incomplete,
            incomplete_shards: self.incomplete_shards | other.incomplete_shards,
            has_stripes: self.has_stripes || other.has_stripes,
        }
    }
}
