//! Lets a group follow its host to the storage node at which its I/O arrives.
//!
//! The owner only records that node in the control state. The planner then moves the ownership, and a replica if
//! necessary. Time is counted in *windows*, each a sixth of `placement.follow_after`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_state::{Action, Group, GroupId, NodeId, State, VolumeId};

use super::Groups;
use crate::platform::Platform;

/// The number of consecutive windows that one node must dominate. Idle windows do not count.
const STREAK_WINDOWS: u64 = 6;

/// The streak that is needed while a group is *contested*: after a planned move, or after a streak that was broken.
const CONTESTED_STREAK_WINDOWS: u64 = 10 * STREAK_WINDOWS;

/// The number of windows for which a group stays contested.
const CONTESTED_WINDOWS: u64 = 3 * CONTESTED_STREAK_WINDOWS;

/// The share of a window's reads and writes with which a node dominates it. A host that uses two paths in turn
/// stays well below.
const DOMINANT_PERCENT: u64 = 75;

/// The number of reads and writes below which a window is idle. A higher rate of 1 per second applies to long ones.
const OPERATIONS_MIN: u64 = 4;

/// The reads and writes of one group in one window, by the node at which they arrived.
type Traffic = BTreeMap<NodeId, u64>;

/// The hysteresis of one group.
#[derive(Default)]
struct Tracker {
    /// The node that dominated the last windows, if any did.
    dominant: Option<NodeId>,
    streak: u64,
    /// The number of windows for which the group is still contested.
    contested: u64,
}

impl Tracker {
    fn contested() -> Self {
        Self { contested: CONTESTED_WINDOWS, ..Self::default() }
    }

    fn streak_min(&self) -> u64 {
        if self.contested > 0 { CONTESTED_STREAK_WINDOWS } else { STREAK_WINDOWS }
    }

    /// Records one window. Returns false if it was idle.
    fn observe(&mut self, traffic: &Traffic, owner: NodeId, operations_min: u64) -> bool {
        self.contested = self.contested.saturating_sub(1);
        let total: u64 = traffic.values().sum();
        if total < operations_min {
            return false;
        }
        let dominant = traffic.iter().find(|(_, count)| **count * 100 >= total * DOMINANT_PERCENT);
        let dominant = dominant.map(|(node, _)| *node);
        if dominant != self.dominant {
            // A single window may only be a host that has yet to notice a change of its paths.
            if self.dominant.is_some_and(|node| node != owner)
                && (2..self.streak_min()).contains(&self.streak)
            {
                self.contested = CONTESTED_WINDOWS;
            }
            (self.dominant, self.streak) = (dominant, 0);
        }
        self.streak += 1;
        true
    }

    /// Returns the node that a group should follow, which is `follows` unless its I/O has changed for long enough.
    fn verdict(
        &self,
        owner: NodeId,
        follows: Option<NodeId>,
        may_own: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let remote = self.dominant.filter(|node| *node != owner && may_own(*node));
        if remote.is_some() && self.streak >= self.streak_min() {
            return remote;
        }
        // A move that has not happened yet, or that a failover has undone, needs its reason to last.
        follows.filter(|node| *node == owner || self.dominant == follows || self.streak < STREAK_WINDOWS)
    }
}

impl<P: Platform> Groups<P> {
    /// Records the node that each owned group should follow. Never returns.
    pub(super) async fn follow_hosts(self: Rc<Self>, follow_after: Duration) {
        let (env, control) = (&self.host.env, &self.host.control);
        let window = follow_after / STREAK_WINDOWS as u32;
        let operations_min = window.as_secs().max(OPERATIONS_MIN);
        let mut trackers = BTreeMap::<GroupId, Tracker>::new();
        let mut previous = control.wait_for_state(|it| (it.nodes().len() > 1).then(|| it.clone())).await;
        loop {
            env.sleep_until(env.now().plus(window)).await;
            let state = control.state();
            let mut traffic = self.take_traffic(&state).await;
            let mut former = std::mem::take(&mut trackers);
            for (name, group) in state.log_groups().filter(|(_, group)| group.spans_nodes()) {
                let tracker = trackers.entry(group.id).or_insert_with(|| {
                    let arrived = || has_moved(&previous, &state, group).then(Tracker::contested);
                    former.remove(&group.id).or_else(arrived).unwrap_or_default()
                });
                let traffic = traffic.remove(&group.id).unwrap_or_default();
                if !tracker.observe(&traffic, group.owner, operations_min) || group.pinned.is_some() {
                    continue;
                }
                let has_storage = |node| state.node_load(node).capacity_bytes > 0;
                let node = tracker.verdict(group.owner, group.follows, has_storage);
                if node != group.follows && self.host.may_reassign() {
                    // The control plane logs a failure. Another attempt takes another streak.
                    let result = control.submit(Action::FollowHost { group: name.clone(), node }).await;
                    *tracker = if result.is_ok() { Tracker::contested() } else { Tracker::default() };
                }
            }
            previous = state;
        }
    }

    /// Returns the reads and writes of each group since the last call.
    async fn take_traffic(&self, state: &State) -> BTreeMap<GroupId, Traffic> {
        let mut groups = BTreeMap::<GroupId, Traffic>::new();
        if state.log_groups().next().is_none() {
            return groups;
        }
        for (volume, gateway, count) in self.host.reactors.take_traffic().await {
            // The reads of clones must not draw a group away from its own host.
            let Some(volume) = state.volumes().get(&VolumeId(volume.0)).filter(|it| !it.is_base()) else {
                continue;
            };
            let node = gateway.map_or(state.local_node(), |node| NodeId(node.0));
            *groups.entry(state.groups()[&volume.group()].id).or_default().entry(node).or_default() += count;
        }
        groups
    }
}

/// Returns true if `group` came to its owner by a planned move since `previous`, and not by its creation or by a
/// failover. The move may be an operator's, which must not be undone at once.
fn has_moved(previous: &State, state: &State, group: &Group) -> bool {
    // A group with lanes is created with epoch 2.
    let Some((_, before)) = previous.group_by_id(group.id) else { return group.epoch > 2 };
    let incarnation = previous.incarnation_of(before.owner);
    before.owner != group.owner && incarnation.is_some() && incarnation == state.incarnation_of(before.owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const GATEWAY: NodeId = NodeId(9);

    /// Returns the windows after which a group that starts on node A moves. `traffic` gets the window and the owner.
    fn moves(traffic: impl Fn(u64, NodeId) -> Vec<(NodeId, u64)>) -> Vec<u64> {
        let (mut tracker, mut owner, mut follows) = (Tracker::default(), A, None);
        let has_moved = |window: &u64| {
            tracker.observe(&traffic(*window, owner).into_iter().collect(), owner, OPERATIONS_MIN);
            follows = tracker.verdict(owner, follows, |node| node != GATEWAY);
            let Some(node) = follows.filter(|node| *node != owner) else { return false };
            (tracker, owner) = (Tracker::contested(), node);
            true
        };
        (0..2000).filter(has_moved).collect()
    }

    #[test]
    fn a_group_follows_each_migration() {
        let host = |window| if (100..1000).contains(&window) { B } else { A };
        assert_eq!(moves(|window, _| vec![(host(window), 100)]), [105, 1005]);
        assert_eq!(moves(|window, _| vec![(B, 100 * (window % 2))]), [11], "idle windows break no streak");
    }

    #[test]
    fn a_group_stays_without_a_dominant_storage_node() {
        assert_eq!(moves(|_, _| vec![(A, 30), (B, 70)]), [0; 0]);
        assert_eq!(moves(|_, owner| vec![(owner, 100)]), [0; 0]);
        assert_eq!(moves(|_, _| vec![(GATEWAY, 100)]), [0; 0]);
        assert_eq!(moves(|_, _| vec![(B, OPERATIONS_MIN - 1)]), [0; 0]);
    }

    #[test]
    fn hosts_that_take_turns_move_a_group_at_most_once() {
        for period in 1..CONTESTED_STREAK_WINDOWS {
            let moves = moves(|window, _| vec![(if window / period % 2 == 0 { A } else { B }, 100)]);
            assert_eq!(moves.len(), usize::from(period >= STREAK_WINDOWS), "period {period}");
        }
    }

    #[test]
    fn a_preference_ends_with_its_reason() {
        let mut tracker = Tracker::default();
        let verdicts = (0..STREAK_WINDOWS).map(|_| {
            tracker.observe(&[(A, 100)].into(), A, OPERATIONS_MIN);
            (tracker.verdict(A, Some(B), |_| true), tracker.verdict(A, Some(A), |_| true))
        });
        assert_eq!(verdicts.collect::<Vec<_>>()[4..], [(Some(B), Some(A)), (None, Some(A))]);
    }
}
