//! The removals that this node has heard of before it could apply them.
//!
//! Suppose that the removal of node B commits while node C has no leader, or cannot write its log. The state of C still
//! lists B. C asks the members that it reaches, so it needs only one that has applied the removal, and no quorum.
//!
//! A report may be false. It lapses once a node with a current state still lists B. That node is C itself, or any other
//! member, because C cannot catch up while it refuses the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_consensus::{MEMBERS_MAX, NodeId};
use ashlar_env::Instant;

use crate::machine::peer_id;

/// Marks a slot that was never used. No node has this id.
const UNUSED: u64 = 0;
/// Marks a slot whose report has lapsed. Unlike [`UNUSED`], it does not hide the later slots from a lookup.
const LAPSED: u64 = u64::MAX;
/// The age from which a report can be refuted. A node with a valid lease may lack the removals of the last lease period,
/// and an election may delay the news of a commit.
const REFUTABLE_AFTER: Duration = Duration::from_secs(3);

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

impl FromIterator<ashlar_peer::NodeId> for ReportedRemovals {
    fn from_iter<I: IntoIterator<Item = ashlar_peer::NodeId>>(nodes: I) -> Self {
        let this = Self::default();
        for node in nodes.into_iter().filter_map(|node| NodeId::new(node.0)) {
            this.insert(node, |_| false);
        }
        this
    }
}

impl ReportedRemovals {
    /// Returns true if `node` must be refused, whatever the local state says.
    #[inline]
    #[must_use]
    pub fn contains(&self, node: ashlar_peer::NodeId) -> bool {
        self.slot_of(node).is_some()
    }

    #[inline]
    fn slot_of(&self, node: ashlar_peer::NodeId) -> Option<&AtomicU64> {
        let mut used = self.0.iter().take_while(|slot| slot.load(Ordering::Relaxed) != UNUSED);
        used.find(|slot| slot.load(Ordering::Relaxed) == node.0)
    }

    /// Adds `node`, if possible in place of one whose removal `is_applied` by now. Returns true if it is new.
    fn insert(&self, node: NodeId, is_applied: impl Fn(NodeId) -> bool) -> bool {
        if self.contains(peer_id(node)) {
            return false;
        }
        let is_free = |id| id == LAPSED || NodeId::new(id).is_none_or(&is_applied);
        let free = self.0.iter().find(|slot| is_free(slot.load(Ordering::Relaxed)));
        free.map(|slot| slot.store(node.get(), Ordering::Relaxed)).is_some()
    }

    fn remove(&self, node: NodeId) {
        if let Some(slot) = self.slot_of(peer_id(node)) {
            slot.store(LAPSED, Ordering::Relaxed);
        }
    }
}

/// What has become of one member's report about one node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Report {
    /// Believed since this time. A repetition does not change the time, or a false report would never be refutable.
    Believed(Instant),
    /// Repetitions are ignored until this node has a lease, so that they cannot keep it from catching up.
    Refuted,
}

/// The control reactor's record of the reports, from which it maintains the [`ReportedRemovals`].
pub(crate) struct Reports {
    refused: ReportedRemovals,
    /// By the reported node, and then by the author. Both are peers, which bounds the size.
    by_node: BTreeMap<NodeId, BTreeMap<NodeId, Report>>,
}

impl Reports {
    pub fn new(refused: ReportedRemovals) -> Self {
        Self { refused, by_node: BTreeMap::new() }
    }

    /// Refuses `node`, because the member `by` says that it has applied the removal of `node`.
    pub fn add(&mut self, by: NodeId, node: NodeId, now: Instant, is_applied: impl Fn(NodeId) -> bool) {
        let report = *self.by_node.entry(node).or_default().entry(by).or_insert(Report::Believed(now));
        if report != Report::Refuted && self.refused.insert(node, is_applied) {
            tracing::info!(%node, %by, "another member has reported the removal of a node; refusing that node");
        }
    }

    /// Records that a node whose lease was valid at `time` or later has not applied the removal of `node`.
    pub fn refute(&mut self, node: NodeId, time: Instant) {
        let Some(reports) = self.by_node.get_mut(&node) else { return };
        for (by, report) in reports.iter_mut() {
            if matches!(*report, Report::Believed(since) if since.plus(REFUTABLE_AFTER) <= time) {
                tracing::warn!(%node, %by, "a member has falsely reported the removal of a node");
                *report = Report::Refuted;
            }
        }
        if reports.values().all(|report| *report == Report::Refuted) {
            self.refused.remove(node);
        }
    }

    /// Checks the reports against this node's own state. Its lease must be valid at `now`.
    pub fn settle(&mut self, now: Instant, is_applied: impl Fn(NodeId) -> bool) {
        // A true report keeps its slot, because the data reactors may not have the new state yet.
        self.by_node.retain(|node, _| !is_applied(*node));
        for node in self.by_node.keys().copied().collect::<Vec<_>>() {
            self.refute(node, now);
        }
        self.by_node.retain(|_, reports| reports.values().any(|report| *report != Report::Refuted));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_refused_until_every_report_about_it_is_refuted() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|id| NodeId::new(id).unwrap());
        let at = |seconds| Instant(0).plus(Duration::from_secs(seconds));
        let refused = ReportedRemovals::default();
        let are_refused = || [b, c].map(|node| refused.contains(peer_id(node)));
        let mut reports = Reports::new(refused.clone());
        reports.add(a, b, at(0), |_| false);
        reports.add(a, c, at(0), |_| false);
        reports.settle(at(2), |_| false);
        assert_eq!(are_refused(), [true, true], "the lease may be older than the removals");

        reports.add(d, b, at(2), |_| false);
        reports.refute(b, at(4));
        assert_eq!(are_refused(), [true, true], "the second report is too recent");
        reports.refute(b, at(5));
        reports.add(a, b, at(5), |_| false);
        assert_eq!(are_refused(), [false, true]);

        reports.settle(at(6), |node| node == c);
        assert_eq!(are_refused(), [false, true], "a true report does not lapse");
        reports.add(a, b, at(7), |_| false);
        assert_eq!(are_refused(), [true, true], "the node may have been removed by now");
        reports.settle(at(10), |node| node == c);
        assert_eq!(are_refused(), [false, true]);
    }
}
