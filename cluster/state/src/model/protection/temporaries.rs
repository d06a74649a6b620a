//! The objects that a client needs while it copies an image, and that the cluster deletes if that client disappears.
//!
//! They belong to a set by their names alone, which derive from its *tag*: the target and the host `TAG`, the snapshot
//! `GROUP@TAG`, and the volume `GROUP/TAG.partial`. The set thus covers a creation whose outcome the client never
//! learned, and a rename takes a complete volume out of it atomically.

use serde::{Deserialize, Serialize};

use crate::{Name, NameError, VolumeName};

/// A set of temporary objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Temporaries {
    /// The group of its volume or snapshot.
    pub group: Name,
    /// The time without a renewal after which it expires.
    pub lifetime_seconds: u32,
    /// The number of renewals. The leader measures for how long it stays the same, so no wall clock is involved.
    pub renewals: u64,
}

impl Temporaries {
    /// Returns the prefix that the tags of `group` have, so that their objects belong to its project.
    pub fn tag_prefix(group: &Name) -> &str {
        group.as_str().find('.').map_or("", |dot| &group.as_str()[..=dot])
    }

    /// Returns the name of the temporary volume of a set.
    ///
    /// # Errors
    /// If `tag` is too long.
    pub fn volume_name(group: &Name, tag: &Name) -> Result<VolumeName, NameError> {
        VolumeName::parse(&format!("{group}/{tag}.partial"))
    }

    /// Returns the tag of the set whose volume would have `name` within its group.
    pub(crate) fn tag_of_volume(name: &str) -> Option<Name> {
        Name::parse(name.strip_suffix(".partial")?).ok()
    }
}

/// A change of a set of temporary objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TemporariesStep {
    /// Add the set. None of its objects may exist yet.
    Begin {
        /// See [`Temporaries::lifetime_seconds`].
        lifetime_seconds: u32,
    },
    /// Postpone its expiry.
    Renew,
    /// Delete the set and its objects, including those that were created after it had expired.
    End {
        /// Whether its volume stays.
        keep_volume: bool,
    },
    /// Delete the set and its objects, unless it was renewed meanwhile. Submitted by the leader.
    Expire {
        /// The value of [`Temporaries::renewals`] that has lasted for its lifetime.
        renewals: u64,
    },
}

impl TemporariesStep {
    /// Returns true if the step deletes objects.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::End { .. } | Self::Expire { .. })
    }

    pub(crate) fn describe(self, tag: &Name) -> String {
        let verb = match self {
            Self::Begin { .. } => "register",
            Self::Renew => "renew",
            Self::End { .. } | Self::Expire { .. } => "delete",
        };
        format!("{verb} the temporary objects of {tag}")
    }
}
