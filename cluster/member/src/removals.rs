//! The removals that this node has heard of before it could apply them.
//!
//! Suppose that the removal of node B commits while node C has no leader, or cannot write its log. The state of C still
//! lists B. C asks the members that it reaches, so it needs only one that has applied the removal, and no quorum.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_consensus::{MEMBERS_MAX, NodeId};

/// Marks an unused slot. No node has this id.
const UNUSED: u64 = 0;

/// The nodes that another member has reported as removed. Clones share them, also across reactors.
///
/// The used slots come first, so without any report a lookup is one load. Only the control reactor writes.
#[derive(Clone, Debug)]
pub struct ReportedRemovals(Arc<[AtomicU64]>);

impl Default for ReportedRemovals {
    fn default() -> Self {
        Self((0..MEMBERS_MAX).map(|_| AtomicU64::new(UNUSED)).collect())
    }
}

impl ReportedRemovals {
    /// Returns true if `node` must be refused, whatever the local state says.
    #[must_use]
    pub fn contains(&self, node: ashlar_peer::NodeId) -> bool {
        self.0
            .iter()
            .map(|slot| slot.load(Ordering::Relaxed))
            .take_while(|id| *id != UNUSED)
            .any(|id| id == node.0)
    }

    /// Adds `node`, if possible in place of one whose removal `is_applied` by now. Returns true if it is new.
    pub(crate) fn insert(&self, node: NodeId, is_applied: impl Fn(NodeId) -> bool) -> bool {
        if self.contains(crate::machine::peer_id(node)) {
            return false;
        }
        let free =
            self.0.iter().find(|slot| NodeId::new(slot.load(Ordering::Relaxed)).is_none_or(&is_applied));
        free.map(|slot| slot.store(node.get(), Ordering::Relaxed)).is_some()
    }
}
