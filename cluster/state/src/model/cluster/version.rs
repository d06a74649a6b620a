//! The cluster version, which keeps the features of a release off until every member has them.
//!
//! One number covers the rules, the serialized forms of the state and the log, and the peer protocol. A node halts on
//! a log entry that it cannot decode, so no entry and no field of a later version may appear before the rise.
//!
//! Test builds also support a next version, which exists only to test rolling upgrades. It adds `Action::Announce`,
//! and, for the clients of the API, a target with the name `next-version`.

use std::ops::RangeInclusive;

use crate::{Action, NodeProfile};

/// The cluster version of this release. Development builds have used numbers below 100, and are refused.
pub const CLUSTER_VERSION: u16 = 100;

/// The cluster versions that this build supports.
pub const CLUSTER_VERSIONS: RangeInclusive<u16> = CLUSTER_VERSION..=LATEST_VERSION;

pub(crate) const LATEST_VERSION: u16 =
    if cfg!(any(test, feature = "testing")) { CLUSTER_VERSION + 1 } else { CLUSTER_VERSION };

impl Action {
    /// Returns the lowest cluster version at which the action may be proposed.
    pub(crate) fn cluster_version(&self) -> u16 {
        match self {
            #[cfg(any(test, feature = "testing"))]
            Self::Announce { .. } => LATEST_VERSION,
            #[cfg(any(test, feature = "testing"))]
            Self::CreateTarget(new) if new.name.as_str() == "next-version" => LATEST_VERSION,
            Self::Import(crate::ImportAction::Change { action, .. }) => action.cluster_version(),
            _ => CLUSTER_VERSION,
        }
    }
}

impl NodeProfile {
    /// Returns the cluster versions that the node supports; only the oldest until it has recorded them.
    pub fn supported_versions(&self) -> RangeInclusive<u16> {
        self.cluster_versions.clone().unwrap_or(CLUSTER_VERSION..=CLUSTER_VERSION)
    }
}
