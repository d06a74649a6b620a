//! Where the disks of devices and pass-through volumes are, and how they are recognised.
//!
//! A path only says where a disk was seen last. Two disks of a node never claim the same path: when one is found at
//! the path of another, the other is marked as displaced until it is found, too.

use serde::{Deserialize, Serialize};

/// The names under which a disk or file is recognised, independent of its path and its contents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskIdentity {
    /// Names that survive a reboot, most specific first. The first word of each is its kind, as in
    /// `wwid naa.5000c500a1b2c3d4`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Identifies a block device until it is removed or the machine reboots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<String>,
}

impl DiskIdentity {
    /// Returns true if nothing is recorded, as for a PCI controller that has not been opened yet.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether `found` is the recorded disk; `None` if the recorded disk has no name to tell by.
    ///
    /// The most specific kind of name that both have decides, so that a kernel which reports more kinds
    /// than its predecessor does not turn every disk into another one.
    pub fn matches(&self, found: &Self) -> Option<bool> {
        fn kind(name: &str) -> Option<&str> {
            name.split(' ').next()
        }
        let compare =
            |name: &String| Some(name == found.names.iter().find(|other| kind(other) == kind(name))?);
        match self.names.iter().find_map(compare) {
            None if self.is_same_attachment(found) => Some(true),
            None if self.names.is_empty() => None,
            same => Some(same == Some(true)),
        }
    }

    /// Returns true if both describe one block device that has stayed attached in between.
    pub fn is_same_attachment(&self, found: &Self) -> bool {
        self.attachment.is_some() && self.attachment == found.attachment
    }
}

impl std::fmt::Display for DiskIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.names.first().map_or("no serial number or WWID", String::as_str))
    }
}

/// The fields that devices and pass-through volumes have in common.
pub(crate) struct Location<'a> {
    pub path: &'a mut String,
    pub identity: &'a mut DiskIdentity,
    pub displaced: &'a mut bool,
}
