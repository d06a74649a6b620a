//! Dedup domains.
//!
//! A domain exists while a group names it. Its shared blocks are in its *block store*: a group with one hidden volume,
//! which the leader creates, strengthens and deletes as
//! [`State::block_store_changes`](crate::State::block_store_changes) says. A participant cannot leave its
//! domain, because its volumes and snapshots may refer to the store.

use serde::{Deserialize, Serialize};

use crate::{Group, Name, Policy};

/// The size of a block store's volume, in bytes. It is thin, and its block numbers are not reused.
pub const BLOCK_STORE_BYTES: u64 = 1 << 50;

/// The part of a group in a dedup domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DedupRole {
    /// The group shares blocks with the other participants in this domain.
    Participant(Name),
    /// The group stores the shared blocks of this domain.
    Store(Name),
}

impl DedupRole {
    /// Returns the domain.
    pub fn domain(&self) -> &Name {
        let (Self::Participant(domain) | Self::Store(domain)) = self;
        domain
    }
}

impl Group {
    /// Returns true if the group is the block store of a dedup domain.
    pub fn is_block_store(&self) -> bool {
        matches!(self.dedup, Some(DedupRole::Store(_)))
    }

    /// Returns true if the group survives the failures that `other` survives.
    pub fn is_as_redundant_as(&self, other: &Group) -> bool {
        self.failure_domain.implies(&other.failure_domain)
            && self.admits(other.owner)
            && redundancy(&self.policy) >= redundancy(&other.policy)
            && self.policy.usual_min_replicas() >= other.policy.usual_min_replicas()
            && self.policy.min_replicas >= other.policy.min_replicas
    }
}

/// Ranks policies by their redundancy. A k+1 code is between 2 and 3 replicas.
pub(crate) fn redundancy(policy: &Policy) -> (u8, u8) {
    (policy.tolerated_failures(), policy.replicas)
}
