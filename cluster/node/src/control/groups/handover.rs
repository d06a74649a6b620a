//! Planned changes of a group's owner, and the evacuation of a node that shuts down.
//!
//! A lease does not end when a group leaves a live node. The old owner therefore closes the group *before* it
//! commits the change, and reopens it only once the change can no longer be committed.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::join::join;
use ashlar_env::timeout::within;
use ashlar_state::{Action, ApiErrorKind, Group, MoveCause, Name, NodeId, Reason, State};
use futures_lite::future::or;

use super::Groups;
use super::moves::CONCURRENT_MOVES_MAX;
use super::resignation::PROBE_TIMEOUT;
use super::task::Task;
use crate::control::storage::CloseMode;
use crate::platform::Platform;

/// Timeout for each of the two steps of closing a group. Other intents wait meanwhile.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the replacement of a failed or full owner waits for a checkpoint, which only shortens the next recovery.
const IMPAIRED_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(2);

const NOT_OPEN: &str = "the group is not open";

/// The time after which a shutdown leaves its remaining groups to a failover.
const EVACUATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of moves that a shutdown has in flight. A move also waits for the new owner, which the next need not.
const EVACUATION_DEPTH: usize = 2 * CONCURRENT_MOVES_MAX;

/// Interval at which a shutdown checks that the node still has a quorum.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl<P: Platform> Groups<P> {
    /// Closes the group of `action`, this node's next intent, if the action gives the group another epoch.
    ///
    /// # Errors
    /// If the change must not be committed. The group is then served as before.
    pub async fn release(&self, state: &State, action: &Action) -> Result<(), Reason> {
        let Some((name, group)) = group_of(state, action) else { return Ok(()) };
        let preview =
            state.intents().next_of(state.local_node()).and_then(|intent| state.preview(intent).ok());
        let after = preview.as_ref().and_then(|preview| preview.after.catalog().groups().get(name));
        if after.is_some_and(|after| after.policy.replicas == 1) && group.policy.replicas > 1 {
            self.host.storage.lanes().check_single_replica()?;
        }
        if after.is_none_or(|after| after.epoch == group.epoch) {
            return Ok(());
        }
        let released = match action {
            Action::ReplaceStore { cause: MoveCause::Heal | MoveCause::Full, .. } => {
                self.release_impaired(group).await
            }
            _ => {
                // Polled first, so that this move is among those that it starts.
                let moves = async { match self.moves.start_queued(|id| self.wake(id)).await {} };
                or(moves, self.release_group(group)).await
            }
        };
        if released.is_err() {
            self.resume(state, action);
        }
        released
    }

    async fn release_group(&self, group: &Group) -> Result<(), Reason> {
        let task = self.wake(group.id).ok_or_else(|| unavailable(NOT_OPEN))?;
        if task.is_stalled() {
            return self.close_and_hold(&task, group.epoch, CloseMode::Abandon).await;
        }
        if task.is_open() {
            let prepared = self.moves.prepare_close(group.id);
            let prepared = within(&self.host.env, RELEASE_TIMEOUT, prepared).await;
            prepared.ok_or_else(|| unavailable("the group did not complete a checkpoint in time"))?;
        }
        self.close_and_hold(&task, group.epoch, CloseMode::Checkpoint).await
    }

    /// Closes a group whose checkpoint may wait for the very change that is to be committed.
    async fn release_impaired(&self, group: &Group) -> Result<(), Reason> {
        let task = self.wake(group.id).ok_or_else(|| unavailable(NOT_OPEN))?;
        if task.is_open() {
            let prepared = self.host.storage.lanes().prepare_close(group.id);
            within(&self.host.env, IMPAIRED_CHECKPOINT_TIMEOUT, prepared).await;
        }
        self.close_and_hold(&task, group.epoch, CloseMode::Abandon).await
    }

    /// Closes a group, and leaves it closed under `epoch`.
    async fn close_and_hold(&self, task: &Task, epoch: u64, mode: CloseMode) -> Result<(), Reason> {
        task.hold(epoch, mode);
        task.wake();
        // A recovery may hang. If it ends, the task sees the hold before it serves any host.
        if task.is_open() {
            let closed = within(&self.host.env, RELEASE_TIMEOUT, task.pass()).await;
            closed.ok_or_else(|| unavailable("the group did not close in time"))?;
        }
        Ok(())
    }

    /// Undoes [`Self::release`], after `action` has lost its last chance of being committed.
    pub fn resume(&self, state: &State, action: &Action) {
        if let Some(task) = group_of(state, action).and_then(|(_, group)| self.wake(group.id)) {
            task.resume();
        }
    }

    /// Moves this node's groups to their other replica nodes, so that hosts need not wait for its lease to end.
    /// Returns after 10 s at the latest, and at once without a quorum.
    pub async fn evacuate(&self) {
        let env = &self.host.env;
        let control = &self.host.control;
        control.ownership().announce_shutdown();
        let state = control.state();
        let groups: Vec<_> = state.log_groups().filter(|(_, group)| group.can_fail_over()).collect();
        if groups.is_empty() {
            return;
        }
        let nodes = groups.iter().flat_map(|(_, group)| group.replica_nodes());
        let unfit = self.unfit_nodes(nodes.filter(|node| *node != state.local_node()).collect()).await;
        let next = Cell::new(0);
        let move_groups = async || {
            loop {
                let index = next.replace(next.get() + 1);
                let Some((name, group)) = groups.get(index) else { return };
                // The index spreads the groups over the nodes.
                let candidates = self.successors(group, &unfit).await;
                for to in
                    candidates.iter().cycle().skip(index % candidates.len().max(1)).take(candidates.len())
                {
                    match control.submit(Action::MoveGroup { group: (*name).clone(), to: *to }).await {
                        Ok(_) => break,
                        Err(_) if !self.host.owns(group.id) => break,
                        Err(error) => tracing::warn!(group = %name, "cannot move group: {}", error.cause),
                    }
                }
            }
        };
        let moved = async { drop(join((0..EVACUATION_DEPTH).map(|_| move_groups())).await) };
        within(env, EVACUATION_TIMEOUT, or(self.lease_lapsed(), moved)).await;
    }

    /// Waits until the node has no valid lease, which is how a shutdown notices the loss of the quorum.
    pub(super) async fn lease_lapsed(&self) {
        let env = &self.host.env;
        while self.host.has_valid_lease() {
            env.sleep_until(env.now().plus(LEASE_POLL_INTERVAL)).await;
        }
    }

    /// Returns those of `nodes` that are stopping too, or cannot serve. A node that is slow to answer is not among them.
    async fn unfit_nodes(&self, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let probe = async |node: NodeId| {
            let answer = within(&self.host.env, PROBE_TIMEOUT, self.host.control.is_fit(node)).await?;
            (answer != Some(true)).then_some(node)
        };
        join(nodes.into_iter().map(probe)).await.into_iter().flatten().collect()
    }

    /// Returns the other replica nodes of `group` that are up and not `unfit`, except those that are about to leave if there are others.
    async fn successors(&self, group: &Group, unfit: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let members =
            self.host.control.cluster_status().await.map(|status| status.members).unwrap_or_default();
        let state = self.host.control.state();
        let is_up = |node: &NodeId| {
            state.membership().incarnation_of(*node).is_some()
                && !unfit.contains(node)
                && members.get(node).is_some_and(|it| it.unreachable.is_none())
        };
        let others = group.replica_nodes().filter(|node| *node != state.local_node());
        let is_staying = |node: &NodeId| {
            state
                .membership()
                .nodes()
                .get(node)
                .is_some_and(|it| !it.draining && it.maintenance_until_ms.is_none())
        };
        let (staying, leaving): (BTreeSet<_>, _) = others.filter(is_up).partition(is_staying);
        if staying.is_empty() { leaving } else { staying }
    }
}

/// Returns the group that `action` moves or reconfigures.
fn group_of<'a>(state: &'a State, action: &'a Action) -> Option<(&'a Name, &'a Group)> {
    let group = action.reassigned_group()?;
    Some((group, state.catalog().groups().get(group)?))
}

fn unavailable(cause: &str) -> Reason {
    Reason::new(ApiErrorKind::Unavailable, cause).hint("see `ashlar status`, then retry")
}
