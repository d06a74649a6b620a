//! The planner: a pure function from the state and the leader's observations to the next moves of replicas and
//! owners. `docs/design/placement.md` explains its rules.
//!
//! It is not part of the replicated rules. Those validate each move, so an outdated or faulty plan costs only
//! bandwidth, and a release may change the planner without a new cluster version.

mod balance;
mod destination;
pub(super) mod forecast;
mod pass;
mod repair;

use std::collections::{BTreeMap, BTreeSet};

use crate::{Action, MoveCause, Name, NodeId, State};

/// The settings of the planner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannerSettings {
    /// Whether lost nodes are replaced. A node that is being drained always is.
    pub heal: bool,
    /// Whether utilisation and ownership are balanced.
    pub balance: bool,
    /// How long a node may be down before its replicas are rebuilt elsewhere, in milliseconds.
    pub grace_ms: u64,
    /// The grace period of a group without redundancy, and the time for which a node must be up before it gets
    /// work, in milliseconds. It lets the nodes of a cluster start one after the other.
    pub settle_ms: u64,
    /// How long a node that has given up a group gets none back, in milliseconds. It may be shutting down.
    pub balance_delay_ms: u64,
    /// Maximum number of moves in flight that a node receives, and that it drives as an owner.
    pub moves_per_node: usize,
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
    /// How long each node that is up has had no working device; 0 if it is not listed.
    pub deviceless_ms: BTreeMap<NodeId, u64>,
    /// How long each node has had its incarnation; for ever if it is not listed.
    pub up_ms: BTreeMap<NodeId, u64>,
    /// The time since each node gave up a group while it was up; for ever if it is not listed.
    pub handed_over_ms: BTreeMap<NodeId, u64>,
    /// Further nodes that must get no work, such as those that the leader cannot reach.
    pub excluded: BTreeSet<NodeId>,
}

/// Derives [`Observations`] from successive states. A new one knows no history, so all its durations start at 0.
#[derive(Debug, Default)]
pub struct Observer {
    nodes: BTreeMap<NodeId, History>,
    passes: u64,
}

#[derive(Debug, Clone, Copy)]
struct History {
    incarnation: Option<u64>,
    has_device: bool,
    /// When the two fields above last changed.
    since_ms: u64,
    owned: usize,
    handed_over_at_ms: Option<u64>,
}

impl Observer {
    /// Records `state`, and returns the observations for a pass over it. `now_ms` is the time since 1970 UTC.
    pub fn observe(&mut self, state: &State, monotonic_ms: u64, now_ms: u64) -> Observations {
        let mut seen = Observations { now_ms, pass: self.passes, ..Observations::default() };
        self.passes += 1;
        self.nodes.retain(|node, _| state.nodes.contains_key(node));
        for &node in state.nodes.keys() {
            let (incarnation, owned) = (state.incarnation_of(node), state.index.groups.count(&node));
            let has_device = incarnation.is_some() && state.node_load(node).capacity_bytes > 0;
            let new =
                History { incarnation, has_device, since_ms: monotonic_ms, owned, handed_over_at_ms: None };
            let history = self.nodes.entry(node).or_insert(new);
            if (history.incarnation, history.has_device) != (incarnation, has_device) {
                *history = new;
            } else if owned < std::mem::replace(&mut history.owned, owned) {
                history.handed_over_at_ms = Some(monotonic_ms);
            }
            let durations = match (incarnation, has_device) {
                (None, _) => &mut seen.down_ms,
                (Some(_), false) => &mut seen.deviceless_ms,
                (Some(_), true) => &mut seen.up_ms,
            };
            durations.insert(node, monotonic_ms.saturating_sub(history.since_ms));
            let handed_over_ms = history.handed_over_at_ms.map(|at| monotonic_ms.saturating_sub(at));
            seen.handed_over_ms.extend(handed_over_ms.map(|elapsed| (node, elapsed)));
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
    /// The node that gives up a replica or the ownership, or that is relieved.
    pub from: Option<NodeId>,
    /// The node that gets it.
    pub to: Option<NodeId>,
    /// The data that must be copied, in bytes.
    pub bytes: u64,
    /// Human-readable reason, such as `node b is down`.
    pub reason: String,
}

impl State {
    /// Returns the next moves, most urgent first. They are independent of each other, and none repeats a move that
    /// is in flight. Without work to do, takes time in proportion to the number of nodes.
    pub fn plan(&self, seen: &Observations, settings: &PlannerSettings) -> Vec<Move> {
        pass::Pass::run(self, seen, settings).moves
    }
}
