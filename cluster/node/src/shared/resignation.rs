//! Gives up the node's lease when it can neither serve its groups nor hand them over.
//!
//! The node then counts as down: other nodes take over its groups, leave its stores behind, and stop waiting for it in
//! commands. It still votes. Time is counted in ticks of the control reactor, so a pause of the whole node does not count.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::Fitness;
use ashlar_env::Clock;
use ashlar_env::join::join;
use ashlar_state::{Group, NodeId, State};
use futures_lite::future::zip;

use super::{SharedGroups, within};
use crate::platform::Platform;
use crate::reactor::has_peers;

const TICK: Duration = Duration::from_millis(250);
const TICKS_PER_SECOND: u32 = 4;

/// The ticks without an answer after which a reactor counts as hung, and after which the node resigns. In between,
/// nodes that stall together learn of each other.
const HUNG_TICKS: u32 = 8;
const PATIENCE_TICKS: u32 = 10;

/// The interval and the timeout of the checks for full-size packets.
const ECHO_INTERVAL: Duration = Duration::from_secs(3);

/// The failed checks after which the node counts as cut off, and after which it resigns.
const CUT_ECHOES: u32 = 3;
const PATIENCE_ECHOES: u32 = 5;

/// How long another node may take to confirm its fitness.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// How long the node must be free of problems before it takes a new lease. It doubles with each recent resignation.
const HOLD_TICKS: u32 = 2 * TICKS_PER_SECOND;
const HOLD_DOUBLINGS_MAX: u32 = 4;

/// The longest time that the end of a lease takes while there is a quorum.
const LAPSE_TICKS: u32 = 3 * TICKS_PER_SECOND;

/// The time in service after which earlier resignations are forgotten.
const MEMORY_TICKS: u32 = 60 * TICKS_PER_SECOND;

/// The number of recent resignations from which the patience with a reactor doubles. A group whose recovery stalls
/// the reactor of every owner must open eventually.
const STRIKES_MAX: u32 = 3;
const PATIENCE_DOUBLINGS_MAX: u32 = 6;

const CUT: &str = "no other node answers its large packets, although small ones pass; check the MTU and the error \
     counters of its network interfaces and switch ports";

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
    fn patience_ticks(&self) -> u32 {
        PATIENCE_TICKS
            << (self.recent_resignations + 1).saturating_sub(STRIKES_MAX).min(PATIENCE_DOUBLINGS_MAX)
    }

    fn resign(&mut self) {
        *self = Self { has_resigned: true, ticks: 0, recent_resignations: self.recent_resignations + 1 };
    }

    /// Counts a tick in service.
    fn serve(&mut self) {
        self.ticks = self.ticks.saturating_add(1);
        if self.ticks >= MEMORY_TICKS.max(2 * self.patience_ticks()) {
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

impl<P: Platform> SharedGroups<P> {
    /// Publishes the node's fitness, and resigns if necessary. Never returns.
    pub(super) async fn watch_fitness(self: Rc<Self>) {
        let failed_echoes = Cell::new(0);
        zip(self.watch_network(&failed_echoes), self.watch_node(&failed_echoes)).await;
    }

    async fn watch_node(&self, failed_echoes: &Cell<u32>) {
        let (env, control, reactors) = (&self.host.env, &self.host.control, &self.host.reactors);
        let mut standing = Standing::default();
        // The last answer of each reactor, and the ticks since it has changed.
        let mut pings = vec![(None, 0_u32); reactors.count().into()];
        // The ticks until the next decision, after one against a resignation.
        let mut cooldown = 0_u32;
        loop {
            // A single node has no successor, and should not wake up while it is idle.
            if !has_peers(&control.state()) {
                standing = Standing::default();
                control.set_fitness(Fitness::default());
                control.wait_for(|| has_peers(&control.state()).then_some(())).await;
            }
            env.sleep_until(env.now().plus(TICK)).await;
            for (id, (last, ticks)) in reactors.ids().zip(&mut pings) {
                let ping = reactors.ping(id);
                *ticks = if ping.is_some() && ping == *last { ticks.saturating_add(1) } else { 0 };
                *last = ping;
            }
            let silent = pings.iter().map(|(_, ticks)| *ticks).zip(0_u16..);
            let (silent_ticks, reactor) = silent.max().unwrap_or_default();
            let is_hung = silent_ticks >= HUNG_TICKS;
            let problem = match is_hung {
                true => Some(format!("reactor {reactor} hangs; restart the node if that lasts")),
                false => (failed_echoes.get() >= CUT_ECHOES).then(|| CUT.to_owned()),
            };

            let is_blocked = self.are_handovers_blocked.take();
            cooldown = cooldown.saturating_sub(1);
            let is_due = silent_ticks >= standing.patience_ticks() || failed_echoes.get() >= PATIENCE_ECHOES;
            if standing.has_resigned {
                let state = control.state();
                let has_lease = state.incarnation_of(state.local_node()).is_some();
                standing.wait(problem.is_some(), has_lease, || is_needed(&state, &live_peers(&state)));
            } else if (is_blocked || (is_due && cooldown == 0))
                && self.are_others_better_placed(&mut cooldown).await
            {
                let cause = problem.as_deref().unwrap_or("its stalled groups cannot be handed over");
                tracing::error!("the node gives up its lease: {cause}");
                standing.resign();
            } else {
                standing.serve();
            }
            control.set_fitness(Fitness { problem, is_hung, has_resigned: standing.has_resigned });
        }
    }

    /// Returns true if the cluster is better off without this node, judging by the nodes that confirm their fitness.
    async fn are_others_better_placed(&self, cooldown: &mut u32) -> bool {
        *cooldown = TICKS_PER_SECOND;
        let (env, control) = (&self.host.env, &self.host.control);
        let peers = live_peers(&control.state());
        let answers = join(peers.iter().map(|node| within(env, PROBE_TIMEOUT, control.is_fit(*node)))).await;
        let fit = peers.iter().zip(answers).filter(|(_, is_fit)| *is_fit == Some(true));
        let (fit, state): (BTreeSet<_>, _) = (fit.map(|(node, _)| *node).collect(), control.state());
        state.owned_shared_groups().any(|(_, group)| suffice(group, &fit)) || !is_needed(&state, &fit)
    }

    /// Counts the consecutive checks in which no other node answers a full-size request. Operations that never arrive,
    /// and replies that never leave, do not look stuck to their owner.
    async fn watch_network(&self, failed: &Cell<u32>) {
        let (env, control) = (&self.host.env, &self.host.control);
        loop {
            if !has_peers(&control.state()) {
                failed.set(0);
                control.wait_for(|| has_peers(&control.state()).then_some(())).await;
            }
            let (state, next) = (control.state(), env.now().plus(ECHO_INTERVAL));
            let peers = live_peers(&state);
            let is_serving = self.host.has_valid_lease() && state.owned_shared_groups().next().is_some();
            let is_waiting = failed.get() > 0 && control.fitness().has_resigned;
            drop(state);
            // Of two nodes, neither can tell which one is at fault.
            let is_cut = peers.len() > 1
                && (is_serving || is_waiting || (failed.get() > 0 && self.host.has_valid_lease()))
                && !self.host.reactors.reaches_any(peers.into_iter().collect(), ECHO_INTERVAL).await;
            failed.set(if is_cut { failed.get().saturating_add(1) } else { 0 });
            env.sleep_until(next).await;
        }
    }
}

/// Returns the other nodes that have an incarnation.
fn live_peers(state: &State) -> BTreeSet<NodeId> {
    let others = state.nodes().keys().copied().filter(|node| *node != state.local_node());
    others.filter(|node| state.incarnation_of(*node).is_some()).collect()
}

/// Returns true if `others` are none, or too few for a group that this node stores.
fn is_needed(state: &State, others: &BTreeSet<NodeId>) -> bool {
    others.is_empty() || state.stored_groups().any(|(_, group)| !suffice(group, others))
}

/// Returns true if `nodes` have enough replicas of `group` to serve it.
fn suffice(group: &Group, nodes: &BTreeSet<NodeId>) -> bool {
    let is_present = |index: &usize| group.writable_nodes(*index).all(|node| nodes.contains(&node));
    (0..group.replica_nodes.len()).filter(is_present).count() >= group.policy.min_replicas.into()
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
        let rounds = [(); 6].map(|()| (standing.patience_ticks(), absence(&mut standing, false)));
        assert_eq!(rounds, [(10, 8), (10, 16), (10, 32), (20, 64), (40, 128), (80, 128)]);
        assert_eq!(absence(&mut standing, true), 1);
        (0..1000).for_each(|_| standing.serve());
        assert_eq!((standing.patience_ticks(), absence(&mut standing, false)), (10, 8));
    }

    #[test]
    fn a_node_with_a_problem_stays_away() {
        let mut standing = Standing::default();
        standing.resign();
        (0..1000).for_each(|_| standing.wait(true, false, || true));
        assert!(standing.has_resigned);
    }
}
