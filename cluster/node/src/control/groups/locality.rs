//! Lets a group follow its hosts to the storage node from which its I/O comes: the node on which a host is declared
//! to be, or else the gateway that it uses. A vhost-user-blk guest counts as declared on the node of its socket.
//!
//! The owner only records that node in the control state. The planner then moves the ownership, and a replica if
//! necessary. Time is counted in *windows*, each a sixth of `placement.follow_after`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::volume::InitiatorKey;
use ashlar_forwarding::Source;
use ashlar_state::{Action, Group, GroupId, Name, NodeId, NodeReport, State, VolumeId};

use super::Groups;
use crate::control::slices;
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

/// The reads and writes that came from one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Operations {
    all: u64,
    /// Those of the hosts that are declared to be on it.
    declared: u64,
}

/// The reads and writes of one group in one window, by the node from which they came.
type Traffic = BTreeMap<NodeId, Operations>;

/// Attributes the reads and writes of one window to groups and nodes.
struct Tally<'a> {
    state: &'a State,
    /// The nodes of the declared hosts of each target that was needed so far.
    declarations: BTreeMap<&'a Name, BTreeMap<InitiatorKey, NodeId>>,
    groups: BTreeMap<GroupId, Traffic>,
}

impl<'a> Tally<'a> {
    fn new(state: &'a State) -> Self {
        Self { state, declarations: BTreeMap::new(), groups: BTreeMap::new() }
    }

    fn add(&mut self, volume: VolumeId, source: Source, count: u64) {
        let state = self.state;
        // The reads of clones must not draw a group away from its own host.
        let Some(volume) = state.catalog().volumes().get(&volume).filter(|it| !it.is_base()) else { return };
        let group = &state.catalog().groups()[&volume.group()];
        let gateway = source.gateway.map_or(state.local_node(), |node| NodeId(node.0));
        let declared = match source.is_on_gateway {
            true => Some(gateway),
            // A declaration overrides the gateway. Otherwise a host without a path to its node would draw the group
            // to another gateway, and from there back again.
            false => self.declared_node(volume.id, source.initiator),
        };
        let declared = declared.filter(|node| state.may_follow(group, *node));
        let operations =
            self.groups.entry(group.id).or_default().entry(declared.unwrap_or(gateway)).or_default();
        operations.all += count;
        if declared.is_some() {
            operations.declared += count;
        }
    }

    /// Returns the node of the host `initiator`, if a target of `volume` lists it. Any project could add another host
    /// with the same key, and so move foreign groups.
    fn declared_node(&mut self, volume: VolumeId, initiator: InitiatorKey) -> Option<NodeId> {
        let state = self.state;
        state.exports().attachments(volume).into_iter().find_map(|(target, _)| {
            let hosts = self.declarations.entry(target).or_insert_with(|| declared_hosts(state, target));
            hosts.get(&initiator).copied()
        })
    }
}

/// Returns the nodes of the declared hosts on the allow list of `target`.
fn declared_hosts(state: &State, target: &Name) -> BTreeMap<InitiatorKey, NodeId> {
    let mut nodes = BTreeMap::new();
    for host in state.exports().hosts_of(&state.exports().targets()[target]) {
        let Some(node) = host.node else { continue };
        let names = [host.nqn.as_ref().map(|nqn| nqn.as_str()), host.iqn.as_ref().map(|iqn| iqn.as_str())];
        nodes.extend(names.into_iter().flatten().map(|name| (InitiatorKey::from_name(name), node)));
    }
    nodes
}

/// The hysteresis of one group.
#[derive(Default)]
struct Tracker {
    /// The node that dominated the last windows, if any did.
    dominant: Option<NodeId>,
    /// True if its declared hosts alone dominated the last window.
    is_declared: bool,
    streak: u64,
    /// The number of windows for which the group is still contested.
    contested: u64,
    /// The number of windows for which it is still contested for hosts that are not declared.
    contested_if_undeclared: u64,
}

impl Tracker {
    fn contested() -> Self {
        Self { contested: CONTESTED_WINDOWS, ..Self::default() }
    }

    /// Returns the tracker of a group that has come to this node since the state `previous`.
    fn on_arrival(previous: &State, state: &State, group: &Group) -> Self {
        let before = previous.catalog().group_by_id(group.id).map(|(_, before)| before);
        if !has_moved(previous, state, group) {
            Self::default()
        } else if group.follows.is_some() || before.is_some_and(|it| it.follows.is_some()) {
            Self::contested()
        } else {
            // A group that declared hosts were using would have followed them, so this move was not against them.
            // The balancer makes such moves before a new volume gets its first I/O.
            Self { contested_if_undeclared: CONTESTED_WINDOWS, ..Self::default() }
        }
    }

    fn streak_min(&self) -> u64 {
        let is_contested = self.contested > 0 || (self.contested_if_undeclared > 0 && !self.is_declared);
        if is_contested { CONTESTED_STREAK_WINDOWS } else { STREAK_WINDOWS }
    }

    /// Records one window. Returns false if it was idle.
    fn observe(&mut self, traffic: &Traffic, owner: NodeId, operations_min: u64) -> bool {
        self.contested = self.contested.saturating_sub(1);
        self.contested_if_undeclared = self.contested_if_undeclared.saturating_sub(1);
        let total: u64 = traffic.values().map(|it| it.all).sum();
        if total < operations_min {
            return false;
        }
        let dominates = |count: u64| count * 100 >= total * DOMINANT_PERCENT;
        let dominant = traffic.iter().find(|(_, it)| dominates(it.all)).map(|(node, _)| *node);
        if dominant != self.dominant {
            // A single window may only be a host that has yet to notice a change of its paths.
            if self.dominant.is_some_and(|node| node != owner)
                && (2..self.streak_min()).contains(&self.streak)
            {
                self.contested = CONTESTED_WINDOWS;
            }
            (self.dominant, self.streak) = (dominant, 0);
        }
        self.is_declared = traffic.values().any(|it| dominates(it.declared));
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
        if let Some(node) = self.dominant.filter(|node| may_own(*node)) {
            let is_due = match node == owner {
                // This keeps the balancer away. Other hosts may use the owner only because its paths are optimized.
                true => self.is_declared && self.streak >= STREAK_WINDOWS,
                false => self.streak >= self.streak_min(),
            };
            if is_due {
                return Some(node);
            }
        }
        // A move that has not happened yet, or that a failover has undone, needs its reason to last.
        follows.filter(|node| *node == owner || self.dominant == follows || self.streak < STREAK_WINDOWS)
    }
}

impl<P: Platform> Groups<P> {
    /// Records the node that each owned group should follow. Never returns.
    pub(super) async fn follow_hosts(self: Rc<Self>, follow_after: Duration) {
        let env = &self.host.env;
        let control = &self.host.control;
        let window = follow_after / STREAK_WINDOWS as u32;
        let operations_min = window.as_secs().max(OPERATIONS_MIN);
        let mut trackers = BTreeMap::<GroupId, Tracker>::new();
        let mut previous =
            control.wait_for_state(|it| (it.membership().nodes().len() > 1).then(|| it.clone())).await;
        loop {
            env.sleep_until(env.now().plus(window)).await;
            let state = control.state();
            let mut traffic = self.take_traffic(&state).await;
            let mut former = std::mem::take(&mut trackers);
            for (name, group) in state.log_groups() {
                let tracker = trackers.entry(group.id).or_insert_with(|| {
                    former.remove(&group.id).unwrap_or_else(|| Tracker::on_arrival(&previous, &state, group))
                });
                let traffic = traffic.remove(&group.id).unwrap_or_default();
                if !tracker.observe(&traffic, group.owner, operations_min) || group.pinned.is_some() {
                    continue;
                }
                let node = tracker.verdict(group.owner, group.follows, |node| state.may_follow(group, node));
                if node != group.follows && self.host.may_reassign() {
                    // The control plane logs a failure. Another attempt takes another streak.
                    let result = control
                        .submit(Action::Report(NodeReport::FollowHost { group: name.clone(), node }))
                        .await;
                    match result {
                        // Nothing moves, so the next migration need not wait longer.
                        _ if node == Some(group.owner) => tracker.streak = 0,
                        Ok(_) => *tracker = Tracker::contested(),
                        Err(_) => *tracker = Tracker::default(),
                    }
                }
            }
            previous = state;
        }
    }

    /// Returns the reads and writes of each group since the last call.
    async fn take_traffic(&self, state: &State) -> BTreeMap<GroupId, Traffic> {
        let mut tally = Tally::new(state);
        if state.log_groups().next().is_some() {
            let counts = self.host.reactors.take_traffic().await;
            slices::for_each(counts, |(volume, source, count)| tally.add(VolumeId(volume.0), source, count))
                .await;
        }
        tally.groups
    }
}

/// Returns true if `group` came to its owner by a planned move since `previous`, and not by its creation or by a
/// failover. The move may be an operator's, which must not be undone at once.
fn has_moved(previous: &State, state: &State, group: &Group) -> bool {
    // A group with lanes is created with epoch 2.
    let Some((_, before)) = previous.catalog().group_by_id(group.id) else { return group.epoch > 2 };
    let incarnation = previous.membership().incarnation_of(before.owner);
    before.owner != group.owner
        && incarnation.is_some()
        && incarnation == state.membership().incarnation_of(before.owner)
}

#[cfg(test)]
mod tests {
    use ashlar_state::testing::{
        N1, N2, N3, chap_host, id_of, name, new_host, new_target, perform, storage_cluster_of,
        volume_in_domain, volume_name,
    };

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const GATEWAY: NodeId = NodeId(9);

    fn undeclared(counts: impl IntoIterator<Item = (NodeId, u64)>) -> Traffic {
        counts.into_iter().map(|(node, all)| (node, Operations { all, declared: 0 })).collect()
    }

    /// Returns the windows after which a group that starts on node A moves. `traffic` gets the window and the owner.
    fn moves(traffic: impl Fn(u64, NodeId) -> Vec<(NodeId, u64)>) -> Vec<u64> {
        let (mut tracker, mut owner, mut follows) = (Tracker::default(), A, None);
        let has_moved = |window: &u64| {
            tracker.observe(&undeclared(traffic(*window, owner)), owner, OPERATIONS_MIN);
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
            tracker.observe(&undeclared([(A, 100)]), A, OPERATIONS_MIN);
            (tracker.verdict(A, Some(B), |_| true), tracker.verdict(A, Some(A), |_| true))
        });
        assert_eq!(verdicts.collect::<Vec<_>>()[4..], [(Some(B), Some(A)), (None, Some(A))]);
    }

    /// Returns the number of windows after which a group on `owner` follows `node`, from which all its I/O comes.
    fn windows_to_follow(mut tracker: Tracker, owner: NodeId, node: NodeId, declared: u64) -> Option<u64> {
        let traffic = Traffic::from([(node, Operations { all: 100, declared })]);
        (1..2 * CONTESTED_WINDOWS).find(|_| {
            tracker.observe(&traffic, owner, OPERATIONS_MIN);
            tracker.verdict(owner, None, |_| true) == Some(node)
        })
    }

    #[test]
    fn only_declared_hosts_keep_a_group_on_its_owner() {
        let windows = |declared| windows_to_follow(Tracker::contested(), A, A, declared);
        assert_eq!([0, 74, 75].map(windows), [None, None, Some(STREAK_WINDOWS)]);
    }

    /// Returns a cluster of 3 with the group `db` on the first node, which is the local one.
    fn cluster() -> State {
        let mut state = storage_cluster_of(3);
        perform(&mut state, N1, Action::CreateVolume(volume_in_domain("db", "node")));
        state
    }

    #[test]
    fn a_move_delays_declared_hosts_only_if_the_group_followed_a_node() {
        let windows = |node: Option<NodeId>| {
            let mut previous = cluster();
            perform(&mut previous, N1, Action::Report(NodeReport::FollowHost { group: name("db"), node }));
            let mut state = previous.clone();
            perform(&mut state, N1, Action::MoveGroup { group: name("db"), to: N2 });
            let tracker = || Tracker::on_arrival(&previous, &state, &state.catalog().groups()[&name("db")]);
            [0, 100].map(|declared| windows_to_follow(tracker(), N2, N1, declared))
        };
        assert_eq!(windows(None), [Some(CONTESTED_STREAK_WINDOWS), Some(STREAK_WINDOWS)]);
        assert_eq!(windows(Some(N1)), [Some(CONTESTED_STREAK_WINDOWS); 2]);
    }

    #[test]
    fn operations_count_for_the_node_of_a_listed_host_and_otherwise_for_their_gateway() {
        let mut state = cluster();
        let allow = |host| Action::AllowHosts { target: name("t"), hosts: [name(host)].into() };
        let locate = |host| Action::LocateHost { host: name(host), node: Some(N2) };
        for action in [
            Action::CreateTarget(new_target("t")),
            Action::AttachVolume { target: name("t"), volume: volume_name("db"), nsid: None },
            Action::CreateHost(new_host("nvme")),
            Action::CreateHost(chap_host("iscsi", "secret-of-the-host")),
            Action::CreateHost(new_host("undeclared")),
            Action::CreateHost(new_host("unlisted")),
            allow("nvme"),
            allow("iscsi"),
            allow("undeclared"),
            locate("nvme"),
            locate("iscsi"),
            locate("unlisted"),
        ] {
            perform(&mut state, N1, action);
        }
        let traffic = |state: &State, is_on_gateway: bool| {
            let mut tally = Tally::new(state);
            for (host, gateway, count) in [
                ("nqn.2014-08.org.example:nvme", None, 1),
                ("iqn.1998-01.com.vmware:iscsi", Some(N3), 2),
                ("nqn.2014-08.org.example:undeclared", Some(N3), 4),
                ("nqn.2014-08.org.example:unlisted", None, 8),
            ] {
                let gateway = gateway.map(|node| ashlar_peer::NodeId(node.0));
                tally.add(
                    VolumeId(id_of("db")),
                    Source { gateway, initiator: InitiatorKey::from_name(host), is_on_gateway },
                    count,
                );
            }
            let nodes = tally.groups.into_values().flatten();
            nodes.map(|(node, it)| (node, it.all, it.declared)).collect::<Vec<_>>()
        };
        assert_eq!(traffic(&state, false), [(N1, 8, 0), (N2, 3, 3), (N3, 4, 0)]);
        assert_eq!(traffic(&state, true), [(N1, 9, 9), (N3, 6, 6)], "a socket overrides a declaration");
        state.remove_node(N2, 0);
        assert_eq!(traffic(&state, false), [(N1, 9, 0), (N3, 6, 0)]);
    }
}
