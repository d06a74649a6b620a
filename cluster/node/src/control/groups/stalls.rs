//! Hands over the groups that this node cannot open, and those whose reads or writes are stuck.
//!
//! The node cannot tell whether the cause is its own: a hung disk, a broken link, or data that no node can reach.
//! It therefore passes the group to the next replica node in the order of their indexes, so that each gets a turn,
//! and waits twice as long whenever the group comes back soon, or without having been served.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::stripes::PartKey;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_state::{Action, Group, GroupId, Name, NodeId, State, VolumeId};
use ashlar_volume::{Flow, Progress};

use super::Groups;
use crate::control::disks::POLL_INTERVAL;
use crate::data::has_peers;
use crate::platform::Platform;

/// The time for which attempts must have failed.
const FAILURE_TIME: Duration = Duration::from_secs(5);

/// The time after which an attempt counts as hung, plus [`HANG_TIME_PER_TIB`] for the size of the group. A recovery
/// that is merely slow would start over on the next owner.
const HANG_TIME: Duration = Duration::from_secs(15);
const HANG_TIME_PER_TIB: Duration = Duration::from_secs(20);

/// The number of polls for which the reads or the writes of a volume must be stuck. It exceeds the timeouts after which
/// a lane helps itself.
const STUCK_POLLS: u32 = 8;

/// Maximum number of times that these timeouts are doubled.
const DOUBLINGS_MAX: u32 = 7;

/// The time after which the handovers of a group are forgotten. It exceeds one round at the longest timeout.
const MEMORY: Duration = Duration::from_secs(3600);

/// The number of handovers within which a group that no node can serve comes back.
const ROUND_HANDOVERS: u32 = 5;

/// The number of polls without a completed handover after which the node resigns.
const BLOCKED_POLLS: u32 = 15;

/// The number of recent handovers of a group from which it causes no resignation.
const RESIGNATIONS_PER_GROUP_MAX: u32 = 2;

/// The delay before a handover that has failed is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(4);

/// Maximum number of handovers in flight. They are intents, which the node performs one at a time.
const HANDOVERS_MAX: usize = 32;

/// The attempts to open a group under one ownership, none of which has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    let lanes = state.catalog().group_by_id(id)?.1.lanes().flat_map(|lane| {
        let writer = state.lanes().writer(lane, 0);
        let (epoch, revision) =
            state.lanes().record(lane, 0).map_or((0, 0), |it| (it.version.epoch, it.version.revision));
        [writer.epoch, writer.segments_end, epoch, revision]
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

impl Handovers {
    /// Returns false once the group has been served elsewhere for longer than it takes to circulate.
    fn are_recent(&self, now: Instant, checkpoint: Option<u64>) -> bool {
        let round = POLL_INTERVAL * (STUCK_POLLS << self.count.min(DOUBLINGS_MAX)) * ROUND_HANDOVERS;
        let age = now.since(self.last);
        age < round || (age < MEMORY && checkpoint == self.checkpoint)
    }
}

/// The polls in which the reads or the writes of a volume were stuck, since they last moved.
#[derive(Default)]
struct Streak {
    stuck: u32,
    /// The polls since the last of those. A host pauses between a failure and its retry.
    idle: u32,
}

/// The streaks of the open volumes, by group, epoch and part, and by whether they are of writes.
#[derive(Default)]
struct Streaks(BTreeMap<(GroupId, u64, PartKey, bool), Streak>);

impl Streaks {
    /// Records one poll.
    fn update(&mut self, state: &State, progress: Vec<(PartKey, Progress)>) {
        self.0.retain(|(id, epoch, ..), streak| {
            streak.idle += 1;
            streak.idle <= STUCK_POLLS && epoch_of(state, *id) == Some(*epoch)
        });
        for (part, Progress { reads, writes }) in progress {
            let Some(volume) = state.catalog().volumes().get(&VolumeId(part.volume.0)) else { continue };
            let name = volume.group();
            let group = &state.catalog().groups()[&name];
            for (is_write, flow) in [(false, reads), (true, writes)] {
                let key = (group.id, group.epoch, part, is_write);
                if flow == Flow::Stuck && could_others_serve(state, &name, is_write) {
                    let streak = self.0.entry(key).or_default();
                    *streak = Streak { stuck: streak.stuck + 1, idle: 0 };
                } else if flow != Flow::Idle {
                    self.0.remove(&key);
                }
            }
        }
    }
}

/// A handover that has been submitted, and has not changed the group's epoch yet.
struct Handover {
    epoch: u64,
    has_ended: Rc<Cell<bool>>,
}

impl<P: Platform> Groups<P> {
    /// Hands over stalled groups. Never returns.
    pub(super) async fn watch_stalls(self: Rc<Self>) {
        let env = &self.host.env;
        let control = &self.host.control;
        let (mut history, mut streaks) = (BTreeMap::<GroupId, Handovers>::new(), Streaks::default());
        let (mut pending, mut blocked_polls) = (BTreeMap::<GroupId, Handover>::new(), 0_u32);
        loop {
            control
                .wait_for_state(|state| {
                    (has_peers(state) && state.catalog().stored_group_count(state.local_node()) > 0)
                        .then_some(())
                })
                .await;
            env.sleep_until(env.now().plus(POLL_INTERVAL)).await;
            let has_choice = !self.tasks.borrow().is_empty();
            let progress = if has_choice { self.host.reactors.take_progress().await } else { Vec::new() };
            let state = control.state();
            let now = env.now();
            history.retain(|id, it| it.are_recent(now, checkpoint_of(&state, *id)));
            for (id, _) in pending.extract_if(.., |id, it| epoch_of(&state, *id) != Some(it.epoch)) {
                let count = history.get(&id).map_or(0, |it| it.count).saturating_add(1);
                history.insert(id, Handovers { count, last: now, checkpoint: checkpoint_of(&state, id) });
                blocked_polls = 0;
            }
            self.has_stalled_io.set(false);
            // Without a lease, no I/O is expected to complete.
            if !self.host.may_reassign() {
                (streaks, blocked_polls) = (Streaks::default(), 0);
                continue;
            }
            streaks.update(&state, progress);
            let is_opening = self.tasks.borrow().values().any(|task| task.attempts(&self.host).is_some());
            self.has_stalled_io.set(is_opening || streaks.0.values().any(|streak| streak.idle == 0));
            let handovers = |id: GroupId| history.get(&id).map_or(0, |it| it.count);
            let stalled = self.stalled_groups(&state, &streaks, handovers);

            // A group that keeps coming back says little about this node.
            let is_blocked =
                |id: &GroupId| stalled.contains(id) && handovers(*id) < RESIGNATIONS_PER_GROUP_MAX;
            blocked_polls = if pending.keys().any(is_blocked) { blocked_polls + 1 } else { 0 };
            if blocked_polls >= BLOCKED_POLLS {
                blocked_polls = 0;
                self.are_handovers_blocked.set(true);
            }
            pending.retain(|_, it| !it.has_ended.get());
            for id in stalled {
                if pending.len() < HANDOVERS_MAX
                    && !pending.contains_key(&id)
                    && let Some(handover) = self.hand_over(&state, id)
                {
                    pending.insert(id, handover);
                }
            }
        }
    }

    /// Returns the groups that should go to another node, given how often each was handed over recently.
    fn stalled_groups(
        &self,
        state: &State,
        streaks: &Streaks,
        handovers: impl Fn(GroupId) -> u32,
    ) -> BTreeSet<GroupId> {
        let tasks = self.tasks.borrow();
        let now = self.host.env.now();
        let closed = tasks.iter().filter_map(|(id, task)| {
            let (attempts, (name, group)) = (task.attempts(&self.host)?, state.catalog().group_by_id(*id)?);
            let size_bytes = match group.is_block_store() {
                true => group.usage.bytes,
                false => {
                    state.catalog().volumes_of(name).fold(0, |sum, it| it.size_bytes.saturating_add(sum))
                }
            };
            attempts.is_stalled(now, self.host.last_opened(), size_bytes, handovers(*id)).then_some(*id)
        });
        let open = streaks.0.iter().filter_map(|((id, ..), streak)| {
            (streak.stuck >= STUCK_POLLS << handovers(*id).min(DOUBLINGS_MAX)).then_some(*id)
        });
        closed.chain(open).collect()
    }

    /// Submits the move of a group to its next owner, if it has one.
    fn hand_over(&self, state: &State, id: GroupId) -> Option<Handover> {
        let (name, group) = state.catalog().group_by_id(id)?;
        let to = next_owner(state, group)?;
        let task = self.tasks.borrow().get(&id).cloned()?;
        let cause = if task.is_open() { "I/O is stuck" } else { "cannot open group" };
        tracing::warn!(group = %name, to = state.membership().node_name(to), "{cause}, handing the group over");
        let host = Rc::clone(&self.host);
        let action = Action::MoveGroup { group: name.clone(), to };
        let has_ended = Rc::<Cell<bool>>::default();
        let handover = Handover { epoch: group.epoch, has_ended: Rc::clone(&has_ended) };
        task.set_stalled(true);
        self.host.env.spawn(async move {
            // The control plane logs a failure.
            if host.control.submit(action).await.is_err() {
                host.env.sleep_until(host.env.now().plus(RETRY_DELAY)).await;
            }
            task.set_stalled(false);
            has_ended.set(true);
        });
        Some(handover)
    }
}

/// Returns true if the other nodes of the open group `name` should be able to do what its owner cannot. Otherwise a
/// handover could only lose what still works, because the next owner might not open the group.
fn could_others_serve(state: &State, name: &Name, is_write: bool) -> bool {
    let group = &state.catalog().groups()[name];
    let works = |group: &Group, node: NodeId| state.placer().works_for(node, group.class_on(node));
    let is_working = |node: NodeId| works(group, node);
    let others = group.replica_nodes().filter(|node| *node != group.owner && is_working(*node));
    // The data that a read waits for may be on any node. A write to part of a block reads it too.
    let is_intact = |other: &Name| {
        let other = &state.catalog().groups()[other];
        other.nodes().chain([other.owner]).all(|node| works(other, node))
            && state.master_keys().can_open(other.owner, other)
    };
    others.count() >= group.policy.min_replicas.into()
        && (is_write || group.nodes().all(|node| node == group.owner || is_working(node)))
        && state.catalog().dependencies(name).keys().all(is_intact)
}

fn epoch_of(state: &State, id: GroupId) -> Option<u64> {
    Some(state.catalog().group_by_id(id)?.1.epoch)
}

/// Returns the number of the committed checkpoint of a group's first lane.
fn checkpoint_of(state: &State, id: GroupId) -> Option<u64> {
    Some(state.lanes().record(id, 0)?.root?.sequence)
}

/// Returns the first live replica node after the owner, in cyclic order, that has the keys of the group.
fn next_owner(state: &State, group: &Group) -> Option<NodeId> {
    let nodes: Vec<_> = group.replica_nodes().collect();
    let (before, after) = nodes.split_at(nodes.iter().position(|node| *node == group.owner)?);
    after[1..].iter().chain(before).copied().find(|node| {
        state.membership().incarnation_of(*node).is_some() && state.master_keys().can_open(*node, group)
    })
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
