//! Hands over the groups that this node cannot open.
//!
//! The node cannot tell whether the cause is its own: a hung disk, a broken link, or data that no node can reach.
//! It therefore passes the group to the next replica node in the order of their indexes, so that each gets a turn,
//! and waits twice as long whenever the group comes back without having been served.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::join::join;
use ashlar_env::{Clock, Instant};
use ashlar_state::{Action, Group, GroupId, Name, NodeId, State};

use super::SharedGroups;
use crate::disks::POLL_INTERVAL;
use crate::platform::Platform;

/// The time for which attempts must have failed.
const FAILURE_TIME: Duration = Duration::from_secs(5);

/// The time after which an attempt counts as hung, plus [`HANG_TIME_PER_TIB`] for the size of the group. A recovery
/// that is merely slow would start over on the next owner.
const HANG_TIME: Duration = Duration::from_secs(15);
const HANG_TIME_PER_TIB: Duration = Duration::from_secs(20);

/// Maximum number of times that these timeouts are doubled.
const DOUBLINGS_MAX: u32 = 7;

/// The time after which the handovers of a group are forgotten. It exceeds one round at the longest timeout.
const MEMORY: Duration = Duration::from_secs(3600);

/// Maximum number of handovers in flight. They are intents, which the node performs one at a time.
const HANDOVERS_MAX: usize = 32;

/// The attempts to open a group under one tenure, none of which has succeeded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempts {
    began: Instant,
    failures: u32,
    last_failure: Instant,
    /// The latest [`commit_mark`], and when it changed.
    progress: (Option<u64>, Instant),
}

impl Attempts {
    pub fn new(now: Instant) -> Self {
        Self { began: now, failures: 0, last_failure: now, progress: (None, now) }
    }

    /// Records the commits of the group's recovery. On slow state disks, they add up to more than [`HANG_TIME`].
    pub fn observe(self, state: &State, id: GroupId, now: Instant) -> Self {
        let (mark, (known, changed_at)) = (commit_mark(state, id), self.progress);
        Self { progress: (mark, if known.is_some() && mark != known { now } else { changed_at }), ..self }
    }

    pub fn failed(self, now: Instant) -> Self {
        Self { failures: self.failures.saturating_add(1), last_failure: now, ..self }
    }

    /// Returns true if the group should go to another node. `last_opened` is when this node last opened any group:
    /// until then, the attempt may have waited for its turn.
    fn is_stalled(&self, now: Instant, last_opened: Instant, size_bytes: u64, handovers: u32) -> bool {
        let factor = 1 << handovers.min(DOUBLINGS_MAX);
        let hang_time = HANG_TIME + HANG_TIME_PER_TIB * (size_bytes >> 40) as u32;
        (self.failures > 1 && self.last_failure.since(self.began) >= FAILURE_TIME * factor)
            || now.since(self.last_failure.max(last_opened).max(self.progress.1)) >= hang_time * factor
    }
}

/// Returns a number that changes with each commit of a recovery of the group.
fn commit_mark(state: &State, id: GroupId) -> Option<u64> {
    let lanes = state.group_by_id(id)?.1.lanes().flat_map(|lane| {
        let (writer, record) =
            (state.lane_writer(lane, 0), state.lanes().get(&lane).and_then(|it| it.get(&0)));
        let (checkpoint, seals) = record.map_or((0, 0), |it| (it.checkpoint, it.seals.len() as u64));
        [writer.epoch, writer.segments_end.into(), checkpoint, seals]
    });
    Some(lanes.fold(0, |mark: u64, number| mark.wrapping_mul(31).wrapping_add(number)))
}

/// This node's recent handovers of one group.
struct Handovers {
    count: u32,
    last: Instant,
    /// A later checkpoint shows that some node has served the group since.
    checkpoint: Option<u64>,
}

impl<P: Platform> SharedGroups<P> {
    /// Hands over stalled groups. Never returns.
    pub(super) async fn watch_stalls(self: Rc<Self>) {
        let (env, control) = (&self.host.env, &self.host.control);
        let mut history = BTreeMap::<GroupId, Handovers>::new();
        loop {
            control
                .wait_for_state(|state| (state.stored_group_count(state.local_node()) > 0).then_some(()))
                .await;
            env.sleep_until(env.now().plus(POLL_INTERVAL)).await;
            let (state, now) = (control.state(), env.now());
            history
                .retain(|id, it| now.since(it.last) < MEMORY && checkpoint_of(&state, *id) == it.checkpoint);
            if !self.host.may_reassign() {
                continue;
            }
            let stalled = |(id, attempts): (GroupId, Attempts)| {
                let (name, group) = state.group_by_id(id)?;
                let size_bytes = match state.groups().get(name).filter(|group| group.is_block_store()) {
                    Some(store) => store.usage.bytes,
                    None => state.volumes_of(name).fold(0, |sum, it| it.size_bytes.saturating_add(sum)),
                };
                let handovers = history.get(&id).map_or(0, |it| it.count);
                attempts.is_stalled(now, self.host.last_opened(), size_bytes, handovers).then_some(())?;
                Some((name, group, next_owner(&state, group)?))
            };
            let moves: Vec<_> = {
                let tasks = self.tasks.borrow();
                let attempts = tasks.iter().filter_map(|(id, task)| Some((*id, task.attempts(&self.host)?)));
                attempts.filter_map(stalled).take(HANDOVERS_MAX).collect()
            };
            for (_, group, _) in &moves {
                let count = history.get(&group.id).map_or(0, |it| it.count).saturating_add(1);
                let checkpoint = checkpoint_of(&state, group.id);
                history.insert(group.id, Handovers { count, last: now, checkpoint });
            }
            join(moves.into_iter().map(|(name, _, to)| self.hand_over(&state, name, to))).await;
        }
    }

    async fn hand_over(&self, state: &State, name: &Name, to: NodeId) {
        tracing::warn!(group = %name, to = state.node_name(to), "cannot open group, handing it over");
        // The control plane logs a failure.
        let _ = self.host.control.submit(Action::MoveGroup { group: name.clone(), to }).await;
    }
}

/// Returns the number of the committed checkpoint of a group's first lane.
fn checkpoint_of(state: &State, id: GroupId) -> Option<u64> {
    Some(state.lanes().get(&id)?.get(&0)?.checkpoint)
}

/// Returns the first live replica node after the owner, in cyclic order.
fn next_owner(state: &State, group: &Group) -> Option<NodeId> {
    let nodes = &group.replica_nodes;
    let (before, after) = nodes.split_at(nodes.iter().position(|node| *node == group.owner)?);
    after[1..].iter().chain(before).copied().find(|node| state.incarnation_of(*node).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(0).plus(Duration::from_secs(seconds))
    }

    #[test]
    fn failures_stall_a_group_later_after_each_handover() {
        let first_stall = |handovers| {
            let mut attempts = Attempts::new(at(0));
            (1..).find(|second| {
                attempts = attempts.failed(at(*second));
                attempts.is_stalled(at(*second), at(0), 0, handovers)
            })
        };
        assert_eq!([0, 1, 2, 7, 100].map(first_stall), [5, 10, 20, 640, 640].map(Some));
    }

    #[test]
    fn a_pending_attempt_gets_time_for_its_size_and_its_turn() {
        let attempts = Attempts::new(at(0));
        let first_stall = |(last_opened, size_bytes)| {
            (last_opened..).find(|second| attempts.is_stalled(at(*second), at(last_opened), size_bytes, 0))
        };
        assert_eq!([(0, 1 << 30), (0, 2 << 40), (40, 0)].map(first_stall), [15, 55, 55].map(Some));
    }
}
