//! Gives up the node's lease when it can neither serve its groups nor hand them over.
//!
//! The node then counts as down: other nodes take over its groups, leave its stores behind, and stop waiting for it in
//! commands. It still votes. Time is counted in ticks of the control reactor, so a pause of the whole node does not count.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Finding, codes};
use ashlar_control::service::Fitness;
use ashlar_env::Clock;
use ashlar_env::join::join;
use ashlar_env::timeout::within;
use ashlar_peer::Routes;
use ashlar_state::{Group, Name, NodeId, State, StoreRole};

use super::Groups;
use crate::data::has_peers;
use crate::platform::Platform;

const TICK: Duration = Duration::from_millis(250);
const TICKS_PER_SECOND: u32 = 4;

/// The ticks without an answer after which a reactor counts as hung, and after which the node resigns. In between,
/// nodes that stall together learn of each other.
const HUNG_TICKS: u32 = 8;
const TIMEOUT_TICKS: u32 = 10;

/// The ticks without a path for full-size packets after which the node counts as cut off, and after which it resigns.
const CUT_TICKS: u32 = 4 * TICKS_PER_SECOND;
const CUT_TIMEOUT_TICKS: u32 = 6 * TICKS_PER_SECOND;

/// The same for the ticks with stalled I/O and slow paths. A tick with fast paths cancels only one, because a link that
/// limits its rate by dropping packets is fast now and then. A tick without a stall cancels none, because each switch to a spare
/// lets a few writes through.
const SLOW_TICKS: u32 = 6 * TICKS_PER_SECOND;
const SLOW_TIMEOUT_TICKS: u32 = 8 * TICKS_PER_SECOND;

/// How long another node may take to confirm its fitness.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// How long the node must be free of problems before it takes a new lease. It doubles with each recent resignation.
const HOLD_TICKS: u32 = 2 * TICKS_PER_SECOND;
const HOLD_DOUBLINGS_MAX: u32 = 4;

/// The longest time that the end of a lease takes while there is a quorum.
const LAPSE_TICKS: u32 = 3 * TICKS_PER_SECOND;

/// The time in service after which earlier resignations are forgotten.
const MEMORY_TICKS: u32 = 60 * TICKS_PER_SECOND;

/// The number of recent resignations from which the timeout for a reactor doubles. A group whose recovery stalls
/// the reactor of every owner must open eventually.
const STRIKES_MAX: u32 = 3;
const TIMEOUT_DOUBLINGS_MAX: u32 = 6;

/// The ticks in which a reactor has not answered.
#[derive(Clone, Copy, Default)]
struct Silence {
    consecutive_ticks: u32,
    /// Each answer cancels two silent ticks, so this also grows for a reactor that runs only now and then.
    recent_ticks: u32,
}

impl Silence {
    fn tick(&mut self, is_silent: bool, recent_ticks_max: u32) {
        *self = match is_silent {
            true => Self {
                consecutive_ticks: self.consecutive_ticks.saturating_add(1),
                recent_ticks: (self.recent_ticks + 1).min(recent_ticks_max),
            },
            false => Self { consecutive_ticks: 0, recent_ticks: self.recent_ticks.saturating_sub(2) },
        };
    }
}

/// Whether the node has resigned, and its recent history.
#[derive(Default)]
struct Standing {
    has_resigned: bool,
    /// The ticks in service, or, after a resignation, those without a problem.
    ticks: u32,
    recent_resignations: u32,
}

impl Standing {
    /// Returns the ticks for which a reactor may hang.
    fn timeout_ticks(&self) -> u32 {
        TIMEOUT_TICKS << (self.recent_resignations + 1).saturating_sub(STRIKES_MAX).min(TIMEOUT_DOUBLINGS_MAX)
    }

    fn resign(&mut self) {
        *self = Self { has_resigned: true, ticks: 0, recent_resignations: self.recent_resignations + 1 };
    }

    /// Counts a tick in service.
    fn serve(&mut self) {
        self.ticks = self.ticks.saturating_add(1);
        if self.ticks >= MEMORY_TICKS.max(2 * self.timeout_ticks()) {
            self.recent_resignations = 0;
        }
    }

    /// Counts a tick after a resignation, and ends that if it has lasted long enough or the node `is_needed`.
    fn wait(&mut self, has_problem: bool, has_lease: bool, is_needed: impl FnOnce() -> bool) {
        self.ticks = if has_problem { 0 } else { self.ticks + 1 };
        let hold_ticks = HOLD_TICKS << (self.recent_resignations - 1).min(HOLD_DOUBLINGS_MAX);
        let has_lapsed = !has_lease || self.ticks >= LAPSE_TICKS;
        if !has_problem && has_lapsed && (self.ticks >= hold_ticks || is_needed()) {
            (self.has_resigned, self.ticks) = (false, 0);
        }
    }
}

impl<P: Platform> Groups<P> {
    /// Publishes the node's fitness, and resigns if necessary. Never returns.
    pub(super) async fn watch_fitness(self: Rc<Self>, routes: Routes) {
        let env = &self.host.env;
        let control = &self.host.control;
        let reactors = &self.host.reactors;
        let mut standing = Standing::default();
        let mut pings = vec![(None, Silence::default()); reactors.count().into()];
        // The ticks until the next decision, after one against a resignation.
        let mut cooldown = 0_u32;
        let mut cut_ticks = 0_u32;
        let mut slow_ticks = 0_u32;
        loop {
            // A single node has no successor, and should not wake up while it is idle.
            if !has_peers(&control.state()) {
                standing = Standing::default();
                control.set_fitness(Fitness::default());
                control.wait_for(|| has_peers(&control.state()).then_some(())).await;
            }
            env.sleep_until(env.now().plus(TICK)).await;
            for (id, (last, silence)) in reactors.ids().zip(&mut pings) {
                let ping = reactors.ping(id);
                silence.tick(ping.is_some() && ping == *last, standing.timeout_ticks());
                *last = ping;
            }
            let silent = pings.iter().map(|(_, silence)| silence.recent_ticks).zip(0_u16..);
            let (silent_ticks, reactor) = silent.max().unwrap_or_default();
            let is_hung = pings.iter().any(|(_, silence)| silence.consecutive_ticks >= HUNG_TICKS);
            let state = control.state();
            // Operations that never arrive, and replies that never leave, do not look stuck to their owner.
            let is_cut_off = self.is_on_weaker_side(&state, &routes, Routes::has_no_path).await;
            cut_ticks = if is_cut_off { cut_ticks.saturating_add(1) } else { 0 };
            let are_links_slow = self.is_on_weaker_side(&state, &routes, Routes::is_slow).await;
            slow_ticks = match are_links_slow && !standing.has_resigned {
                true => (slow_ticks + u32::from(self.has_stalled_io.get())).min(SLOW_TIMEOUT_TICKS),
                false => slow_ticks.saturating_sub(1),
            };
            let node = state.membership().node_name(state.local_node());
            let problem = if silent_ticks >= HUNG_TICKS {
                Some((&codes::node::REACTOR_HUNG, format!("Reactor {reactor} of node {node} hangs.")))
            } else if cut_ticks >= CUT_TICKS {
                let cause = format!(
                    "At least half of the live voters do not answer the full-size probes of node {node}."
                );
                Some((&codes::node::NODE_CUT_OFF, cause))
            } else if slow_ticks >= SLOW_TICKS {
                let cause = format!(
                    "The links from node {node} to at least half of the live voters are so slow that I/O stalls."
                );
                Some((&codes::node::NODE_CUT_OFF, cause))
            } else {
                None
            };
            let problem = problem.map(|(definition, cause)| Finding::new(definition, &node, cause));
            let may_be_links = silent_ticks < HUNG_TICKS || cut_ticks >= CUT_TICKS;

            let is_blocked = self.are_handovers_blocked.take();
            cooldown = cooldown.saturating_sub(1);
            let is_due = silent_ticks >= standing.timeout_ticks()
                || cut_ticks >= CUT_TIMEOUT_TICKS
                || slow_ticks >= SLOW_TIMEOUT_TICKS;
            let decides = is_blocked || (is_due && cooldown == 0);
            if standing.has_resigned {
                let has_lease = state.membership().incarnation_of(state.local_node()).is_some();
                let is_needed = || is_needed(&state, &live_peers(&state));
                standing.wait(problem.is_some() || (are_links_slow && !is_needed()), has_lease, is_needed);
            } else if decides && self.are_others_better_placed(&mut cooldown, may_be_links).await {
                let cause =
                    problem.as_ref().map_or("Its stalled groups cannot be handed over.", |it| &it.cause);
                // Without a lease, nothing points to a fault of this node: the others may have been stopped.
                match self.host.has_valid_lease() {
                    true => tracing::error!(cause, "the node gives up its lease"),
                    false => tracing::info!(cause, "the node takes no new lease for now"),
                }
                standing.resign();
            } else {
                standing.serve();
            }
            // A node that is due to resign has just decided, or does so again within a second.
            let has_resigned = standing.has_resigned;
            let has_no_successor = is_due && !standing.has_resigned;
            control.set_fitness(Fitness { problem, is_hung, has_resigned, has_no_successor });
        }
    }

    /// Returns true if the live nodes to which the path `is_bad` outrank this node together with the live nodes to which
    /// the path works. A node whose path is not probed is on neither side.
    async fn is_on_weaker_side(
        &self,
        state: &State,
        routes: &Routes,
        is_bad: fn(&Routes, ashlar_peer::NodeId) -> bool,
    ) -> bool {
        let peer = |node: &NodeId| ashlar_peer::NodeId(node.0);
        let probed = live_peers(state).into_iter().filter(|node| routes.is_probed(peer(node)));
        let (far, mut near): (BTreeSet<_>, BTreeSet<_>) = probed.partition(|node| is_bad(routes, peer(node)));
        if far.is_empty() {
            return false;
        }
        near.insert(state.local_node());
        let Some(Ok(status)) = within(&self.host.env, TICK, self.host.control.cluster_status()).await else {
            return false;
        };
        let voters = status.members.iter().filter(|(_, it)| it.is_voter).map(|(node, _)| *node).collect();
        rank_of_side(&far, &voters) > rank_of_side(&near, &voters)
    }

    /// Returns true if the cluster is better off without this node, judging by the nodes that are fit. A node that does
    /// not answer may be overloaded like this one, unless the fault `may_be_links` of this node.
    async fn are_others_better_placed(&self, cooldown: &mut u32, may_be_links: bool) -> bool {
        *cooldown = TICKS_PER_SECOND;
        let env = &self.host.env;
        let control = &self.host.control;
        let peers = live_peers(&control.state());
        let answers = join(peers.iter().map(|node| within(env, PROBE_TIMEOUT, control.is_fit(*node)))).await;
        let fit = peers.iter().zip(answers).filter(|(_, is_fit)| is_fit.flatten().unwrap_or(may_be_links));
        let (fit, state): (BTreeSet<_>, _) = (fit.map(|(node, _)| *node).collect(), control.state());
        // No replica counts as failed here, because the other nodes that are not fit will resign too.
        let has_spare = |(_, group): (&Name, &Group)| {
            fit.iter().any(|node| group.layout.regular_store(*node).is_none())
                && state.placer().find_spare(group, present(group, &fit), 0).is_some()
        };
        state.log_groups().any(|(_, group)| suffice(&state, group, &fit))
            || !is_needed(&state, &fit)
            || state.log_groups().any(has_spare)
    }
}

/// Returns the rank of one `side` of a split cluster. The ranks of two sides are never equal.
///
/// The side with more `voters` ranks higher, because only that side can commit the takeovers. Every node probes the voters,
/// so all nodes agree on that comparison. The number of nodes breaks a tie, and then the lowest node ID.
fn rank_of_side(
    side: &BTreeSet<NodeId>,
    voters: &BTreeSet<NodeId>,
) -> (usize, usize, Reverse<Option<NodeId>>) {
    (side.intersection(voters).count(), side.len(), Reverse(side.first().copied()))
}

/// Returns the other nodes that have an incarnation.
fn live_peers(state: &State) -> BTreeSet<NodeId> {
    let others = state.membership().nodes().keys().copied().filter(|node| *node != state.local_node());
    others.filter(|node| state.membership().incarnation_of(*node).is_some()).collect()
}

/// Returns true if `others` are none, or too few for a group that this node stores.
fn is_needed(state: &State, others: &BTreeSet<NodeId>) -> bool {
    others.is_empty() || state.stored_groups().any(|(_, group)| !suffice(state, group, others))
}

/// Returns true if `nodes` have enough replicas of `group` to serve it.
fn suffice(state: &State, group: &Group, nodes: &BTreeSet<NodeId>) -> bool {
    let present = present(group, nodes);
    match group.policy.min_replicas {
        1 => present & !state.lanes().stale_replicas(group) != 0,
        // Each lane has that many current replicas, but not necessarily the same.
        min => group.layout.copyset_masks().all(|copyset| (copyset & present).count_ones() >= min.into()),
    }
}

/// Returns the bit mask of the regular stores of `group` that are on `nodes`.
fn present(group: &Group, nodes: &BTreeSet<NodeId>) -> u64 {
    group
        .layout
        .mask_of(|store| store.role == StoreRole::Regular && store.nodes().all(|node| nodes.contains(&node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resigns, and returns the ticks until the node is back.
    fn absence(standing: &mut Standing, is_needed: bool) -> u32 {
        standing.resign();
        let is_back = |_: &u32| {
            standing.wait(false, false, || is_needed);
            !standing.has_resigned
        };
        (1..).find(is_back).unwrap()
    }

    #[test]
    fn repeated_resignations_last_longer_and_come_later() {
        let mut standing = Standing::default();
        let rounds = [(); 6].map(|()| (standing.timeout_ticks(), absence(&mut standing, false)));
        assert_eq!(rounds, [(10, 8), (10, 16), (10, 32), (20, 64), (40, 128), (80, 128)]);
        assert_eq!(absence(&mut standing, true), 1);
        (0..1000).for_each(|_| standing.serve());
        assert_eq!((standing.timeout_ticks(), absence(&mut standing, false)), (10, 8));
    }

    #[test]
    fn a_reactor_that_is_mostly_silent_exhausts_the_timeout() {
        let worst = |silent_ticks: u32| {
            let mut silence = Silence::default();
            let after = |tick| {
                silence.tick(tick % (silent_ticks + 1) > 0, TIMEOUT_TICKS);
                silence.recent_ticks
            };
            (0..100).map(after).max().unwrap()
        };
        assert_eq!([2, 3, 9].map(worst), [2, TIMEOUT_TICKS, TIMEOUT_TICKS]);
    }

    #[test]
    fn sides_rank_by_their_voters_then_their_size_and_then_their_lowest_node() {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let does_first_win = |voters: &[u64]| {
            rank_of_side(&nodes(&[1, 4]), &nodes(voters)) > rank_of_side(&nodes(&[2, 3]), &nodes(voters))
        };
        assert!(does_first_win(&[1, 2, 4]) && !does_first_win(&[1, 2, 3]));
        // Voter 5 is down.
        assert!(does_first_win(&[2, 4, 5]));
        let does_larger_win = |voters: &[u64]| {
            rank_of_side(&nodes(&[3, 4, 5]), &nodes(voters)) > rank_of_side(&nodes(&[1, 2]), &nodes(voters))
        };
        assert!(!does_larger_win(&[1, 2, 3]) && does_larger_win(&[1, 3, 6]));
    }

    #[test]
    fn a_node_with_a_problem_stays_away() {
        let mut standing = Standing::default();
        standing.resign();
        (0..1000).for_each(|_| standing.wait(true, false, || true));
        assert!(standing.has_resigned);
    }
}
