//! The mark of targets and hosts that a failover has created.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::Name;
use crate::model::layout::usage::is_default;

/// Says that a target or host was created from a remote's definition. No other is ever changed by one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Provenance {
    /// The remote.
    pub remote: Name,
    /// Distinguishes the clusters that have had that name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pairing: u64,
    /// Whether an operator has changed its access rules or credentials. A later failover then leaves them alone.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_edited: bool,
    /// The hosts of a target's definition that a conflict has kept out. Only these can be added while it is in use.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited_hosts: BTreeSet<Name>,
}

impl Provenance {
    pub(crate) fn new((remote, pairing): (&Name, u64)) -> Self {
        Self { remote: remote.clone(), pairing, is_edited: false, awaited_hosts: BTreeSet::new() }
    }

    /// Identifies the cluster that has defined the object.
    pub(crate) fn source(&self) -> (&Name, u64) {
        (&self.remote, self.pairing)
    }

    /// Records a change by an operator, if the object is a copy.
    pub(crate) fn mark_edited(provenance: &mut Option<Self>) {
        if let Some(provenance) = provenance {
            provenance.is_edited = true;
        }
    }
}
