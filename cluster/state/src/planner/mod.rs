//! The planner: a pure function from the state and the leader's observations to the next moves of replicas, shards and
//! owners. `docs/design/placement.md` explains its rules.
//!
//! It is not part of the replicated rules. Those validate each move, so an outdated or faulty plan costs only
//! bandwidth, and a release may change the planner without a new cluster version.

mod balance;
mod destination;
pub(crate) mod forecast;
mod pass;
mod repair;
mod spread;

use std::collections::{BTreeMap, BTreeSet};

use crate::{Action, DeviceClass, MoveCause, Name, NodeId, State};

/// The settings of the planner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannerSettings {
    /// Whether lost nodes are replaced. A node that is being drained always is.
    pub heal: bool,
    /// Whether utilisation and ownership are balanced.
    pub balance: bool,
    /// How long a node may be down before its replicas are rebuilt elsewhere, in milliseconds.
    pub grace_ms: u64,
    /// Two short delays, in milliseconds: the grace period of a group without redundancy, and the time for
    /// which a node must be up before it gets work. Both let the nodes of a cluster start one after the
    /// other.
    pub settle_ms: u64,
    /// How long a node that has given up a group is given no other, in milliseconds. The node may be shutting
    /// down.
    pub balance_delay_ms: u64,
    /// Maximum number of moves in flight that a node receives, and of handovers that it has queued as an owner.
    pub moves_per_node: usize,
    /// The data per copyset above which a group gets a further copyset, in bytes.
    pub spread_bytes: u64,
}

impl Default for PlannerSettings {
    fn default() -> Self {
        Self {
            heal: true,
            balance: true,
            grace_ms: 600_000,
            settle_ms: 5_000,
            balance_delay_ms: 15_000,
            moves_per_node: 4,
            spread_bytes: 1 << 40,
        }
    }
}

/// The inputs of the planner that are not in the state. Durations are in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observations {
    /// The time since 1970 UTC.
    pub now_ms: u64,
    /// The number of the pass. In a large cluster, it selects the nodes that are examined for balance.
    pub pass: u64,
    /// How long each node has had no incarnation; 0 if it is not listed.
    pub down_ms: BTreeMap<NodeId, u64>,
    /// How long each node that is up has had no working device, or none of the class of one of its stores; 0 if it is not listed.
    pub deviceless_ms: BTreeMap<NodeId, u64>,
    /// How long each node has had its incarnation; for ever if it is not listed.
    pub up_ms: BTreeMap<NodeId, u64>,
    /// The time since each node gave up a group while it was up; for ever if the node is not listed.
    ///
    /// A node that keeps giving up groups soon after gaining them may be unable to open them. Each repetition
    /// halves this value, which doubles the node's wait for its next group.
    pub handed_over_ms: BTreeMap<NodeId, u64>,
    /// Further nodes that must get no work, such as those that the leader cannot reach.
    pub excluded: BTreeSet<NodeId>,
    /// The groups that must not move in this pass, such as those whose last move failed. Otherwise they would be
    /// chosen again and again, in place of groups that can move.
    pub postponed: BTreeSet<Name>,
}

/// Derives [`Observations`] from successive states. A new one knows no history, so all its durations start at 0.
#[derive(Debug, Default)]
pub struct Observer {
    nodes: BTreeMap<NodeId, History>,
    passes: u64,
}

/// What the [`Observer`] remembers about one node.
#[derive(Debug, Clone, Copy)]
struct History {
    incarnation: Option<u64>,
    /// The number of classes for which the node has stores, but no working device. Having no working device
    /// at all counts as one more.
    lacking: usize,
    /// When it last got or lost its incarnation, or began or ceased to lack devices.
    since_ms: u64,
    owned: usize,
    handed_over_at_ms: Option<u64>,
    /// When it last gained a group, unless it has given one up since.
    gained_at_ms: Option<u64>,
    /// The number of times in a row that it gave up a group within [`BOUNCE_MS`] of gaining one.
    bounces: u32,
}

/// A node that gives up a group this soon after gaining one may be unable to open it, in milliseconds.
const BOUNCE_MS: u64 = 60_000;

/// Maximum number of times that the delay before such a node gets another group is doubled.
const BOUNCE_DOUBLINGS_MAX: u32 = 8;

impl History {
    fn new(incarnation: Option<u64>, lacking: usize, owned: usize, now_ms: u64) -> Self {
        let handed_over_at_ms = None;
        let gained_at_ms = None;
        Self { incarnation, lacking, since_ms: now_ms, owned, handed_over_at_ms, gained_at_ms, bounces: 0 }
    }

    /// Records the number of groups that the node owns.
    fn set_owned(&mut self, owned: usize, now_ms: u64) {
        let before = std::mem::replace(&mut self.owned, owned);
        if owned > before {
            self.gained_at_ms = Some(now_ms);
        } else if owned < before {
            self.handed_over_at_ms = Some(now_ms);
            if let Some(gained_at_ms) = self.gained_at_ms.take() {
                let has_bounced = now_ms.saturating_sub(gained_at_ms) < BOUNCE_MS;
                self.bounces = if has_bounced { self.bounces.saturating_add(1) } else { 0 };
            }
        }
    }

    /// Returns the value for [`Observations::handed_over_ms`].
    fn handed_over_ms(&self, now_ms: u64) -> Option<u64> {
        let doublings = self.bounces.saturating_sub(1).min(BOUNCE_DOUBLINGS_MAX);
        Some(now_ms.saturating_sub(self.handed_over_at_ms?) >> doublings)
    }
}

impl Observer {
    /// Records `state`, and returns the observations for a pass over it. `now_ms` is the time since 1970 UTC.
    pub fn observe(&mut self, state: &State, monotonic_ms: u64, now_ms: u64) -> Observations {
        let mut seen = Observations { now_ms, pass: self.passes, ..Observations::default() };
        self.passes += 1;
        self.nodes.retain(|node, _| state.membership().nodes().contains_key(node));
        for &node in state.membership().nodes().keys() {
            let incarnation = state.membership().incarnation_of(node);
            let owned = state.catalog.owned_count(node);
            // `ANY` makes a node without any working device count as lacking, even if it has no store.
            let classes = state.catalog.store_classes(node).chain([DeviceClass::ANY]);
            let lacking = classes
                .filter(|class| incarnation.is_some() && !state.placer().works_for(node, *class))
                .count();
            let new = History::new(incarnation, lacking, owned, monotonic_ms);
            let history = self.nodes.entry(node).or_insert(new);
            // The timer restarts with each new outage, and when the node works fully again. It keeps running
            // if one of several classes gets a device back, because the grace period of the other classes
            // must not restart.
            if history.incarnation != incarnation
                || lacking > history.lacking
                || (lacking == 0) != (history.lacking == 0)
            {
                *history = new;
            }
            history.lacking = lacking;
            history.set_owned(owned, monotonic_ms);
            let elapsed = (node, monotonic_ms.saturating_sub(history.since_ms));
            seen.down_ms.extend(incarnation.is_none().then_some(elapsed));
            seen.deviceless_ms.extend((lacking > 0).then_some(elapsed));
            seen.up_ms.extend(state.placer().is_working(node).then_some(elapsed));
            seen.handed_over_ms.extend(history.handed_over_ms(monotonic_ms).map(|elapsed| (node, elapsed)));
        }
        seen
    }
}

/// A step that the planner proposes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The action to submit.
    pub action: Action,
    /// The rule that proposes it.
    pub cause: MoveCause,
    /// The group, unless the step is about a node.
    pub group: Option<Name>,
    /// The node that gives up a replica, a shard or the ownership, or that is relieved.
    pub from: Option<NodeId>,
    /// The node that gets it.
    pub to: Option<NodeId>,
    /// The data that must be copied, in bytes.
    pub bytes: u64,
    /// Human-readable reason, such as `node b is down`.
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_keeps_giving_up_groups_waits_ever_longer() {
        let (mut history, mut now_ms) = (History::new(Some(1), 0, 0, 0), 0);
        let elapsed = [5_000, 5_000, 5_000, BOUNCE_MS].map(|kept_ms| {
            history.set_owned(1, now_ms);
            history.set_owned(0, now_ms + kept_ms);
            now_ms += kept_ms + 16_000;
            history.handed_over_ms(now_ms)
        });
        assert_eq!(elapsed, [16_000, 8_000, 4_000, 16_000].map(Some));
    }
}
