//! The duties of the leader: appending, confirming reads, sending snapshots, ending leases, choosing voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_env::Instant;
use bytes::Bytes;
use raft::eraftpb::ConfChange;
use raft::{ProgressState, SnapshotStatus, StateRole};

use super::Node;
use crate::config::Bug;
use crate::entry::Operation;
use crate::ids::{Incarnation, NodeId};
use crate::lease::Tally;
use crate::membership::LeaseState;
use crate::policy::{self, Step};
use crate::replica::StateMachine;
use crate::requests::ReadRounds;
use crate::transfer::Sender;
use crate::wire::{Message, ReadMark, Report, TransferId};

/// A member counts as responsive for this long after a response.
const RESPONSIVE: Duration = Duration::from_millis(300);
/// Bound on concurrent snapshot transfers, each of which may hold its own snapshot in memory.
const TRANSFERS_MAX: usize = 4;
/// The ticks (5 s) after which a leader that has stored nothing hands over to a voter that has stored more.
const STORE_STALL_TICKS: u32 = 100;
/// The ticks (30 s) after which a leader that commits nothing steps down. The voters that answer it may be unable to
/// write, while another node reaches some that can.
const COMMIT_STALL_TICKS: u32 = 600;

/// The ticks (2 s and 3 s) after which a leader that is cut off hands over, and after which it steps down.
const CUT_OFF_TICKS: u32 = 40;
const CUT_OFF_TICKS_MAX: u32 = 60;

/// Measures for how long an index has not advanced. It counts ticks, so a pause of this process does not count.
#[derive(Default)]
struct Stall {
    index: u64,
    ticks: u32,
}

impl Stall {
    /// Returns the number of ticks for which `index` has been constant and below `target`.
    fn tick(&mut self, index: u64, target: u64) -> u32 {
        let is_stalled = index == self.index && index < target;
        *self = Self { index, ticks: if is_stalled { self.ticks.saturating_add(1) } else { 0 } };
        self.ticks
    }
}

/// The state that lasts for one term of leadership.
#[derive(Default)]
pub struct Leader {
    term: u64,
    heard: BTreeMap<NodeId, Instant>,
    /// The commit index at the previous tick. A member that has it counts as caught up.
    previous_commit: u64,
    /// The index of the last entry that the leader decided on. It decides again after applying it.
    decided: u64,
    rounds: ReadRounds,
    tally: Tally,
    transfers: BTreeMap<NodeId, Sender>,
    /// The followers that wait for a snapshot to be encoded.
    waiting_receivers: BTreeSet<NodeId>,
    /// The indexes of the forwarded operations that are not applied yet, by node, boot and sequence number.
    appended: BTreeMap<(NodeId, u64, u64), u64>,
    store_stall: Stall,
    commit_stall: Stall,
    cut_off_ticks: u32,
    /// True once the entries of [`Node::replace_incarnation`] are in the log.
    has_replaced_incarnation: bool,
}

impl Leader {
    pub fn heard_from(&mut self, now: Instant, node: NodeId) {
        self.heard.insert(node, now);
    }

    /// Returns the lowest index of a snapshot in transit. Its receiver needs the entries after it.
    pub fn oldest_transfer(&self) -> Option<u64> {
        self.transfers.values().map(Sender::index).min()
    }

    pub fn take_waiting_receivers(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.waiting_receivers).into_iter().collect()
    }
}

impl<M: StateMachine> Node<M> {
    /// Creates or discards the leader's state when Raft's role or term has changed.
    pub(super) fn follow_role(&mut self) {
        let term = (self.raw.raft.state == StateRole::Leader).then_some(self.raw.raft.term);
        if term != self.leader.as_ref().map(|leader| leader.term) {
            let decided = self.raw.raft.raft_log.last_index();
            self.leader = term.map(|term| Leader { term, decided, ..Leader::default() });
        }
    }

    /// Appends an operation if this node is the leader and has capacity. Otherwise the proposer retries.
    pub(super) fn append(&mut self, operation: &Operation) {
        let Some(leader) = self.leader.as_mut().filter(|_| !self.journal.is_full()) else { return };
        let key = match operation {
            Operation::Request(origin, _) => Some((origin.node, origin.boot, origin.sequence)),
            Operation::Begin { incarnation, boot } => Some((incarnation.node, *boot, 0)),
            _ => None,
        };
        // Retries would keep slow stores busy, and double the time of every commit.
        if key.and_then(|key| leader.appended.get(&key)).is_some_and(|index| *index > self.replica.index()) {
            return;
        }
        let result = if operation.changes_voters() {
            self.raw.propose_conf_change(operation.encode(), ConfChange::default())
        } else {
            self.raw.propose(Vec::new(), operation.encode())
        };
        if let (Ok(()), Some(key)) = (result, key) {
            leader.appended.insert(key, self.raw.raft.raft_log.last_index());
        }
    }

    /// Continues the replication to `follower` after its commit index, up to which its log matches. It then stays
    /// current while its acknowledgements wait for its store.
    pub(super) fn skip_committed(&mut self, follower: NodeId, commit: u64) {
        let has_entries = commit + 1 >= self.raw.raft.raft_log.first_index();
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(follower.get()).filter(|_| has_entries) {
            if progress.state == ProgressState::Snapshot {
                progress.become_probe();
            }
            progress.next_idx = progress.next_idx.max(commit + 1);
        }
    }

    pub(super) fn handle_read_request(&mut self, from: NodeId, mark: ReadMark) {
        let Some(leader) = &mut self.leader else { return };
        if self.planted.is(Bug::ReadWithoutQuorum) {
            return self.send(from, Message::ReadIndex { mark, index: self.raw.raft.raft_log.committed });
        }
        leader.rounds.add(from, mark);
    }

    /// Returns true if a round of heartbeats for reads was started.
    pub(super) fn start_read_round(&mut self) -> bool {
        // Raft silently drops reads until the leader has committed an entry of its term.
        let leader = self.leader.as_mut().filter(|_| self.raw.raft.commit_to_current_term());
        let Some(context) = leader.and_then(|leader| leader.rounds.start()) else { return false };
        self.raw.read_index(context.to_vec());
        true
    }

    pub(super) fn finish_read_round(&mut self, context: &[u8], index: u64) {
        let Some(leader) = &mut self.leader else { return };
        for (node, mark) in leader.rounds.finish(context) {
            self.send(node, Message::ReadIndex { mark, index });
        }
    }

    pub(super) fn handle_report(&mut self, from: NodeId, report: Report) {
        if let Some(leader) = &mut self.leader {
            leader.tally.record(self.timer.now, from, report);
        }
    }

    /// Asks for a snapshot for a follower that needs compacted entries.
    pub(super) fn request_transfer(&mut self, to: NodeId) {
        let Some(leader) = &mut self.leader else { return };
        leader.transfers.remove(&to);
        leader.waiting_receivers.remove(&to);
        if leader.transfers.len() + leader.waiting_receivers.len() >= TRANSFERS_MAX {
            return self.raw.report_snapshot(to.get(), SnapshotStatus::Failure);
        }
        leader.waiting_receivers.insert(to);
    }

    /// Starts to send the `snapshot` at `index`, if the follower still needs one.
    pub(super) fn start_transfer(&mut self, to: NodeId, index: u64, snapshot: Bytes) {
        let is_needed = self.raw.raft.prs().get(to.get()).is_some_and(|p| p.state == ProgressState::Snapshot);
        let Some(leader) = self.leader.as_mut().filter(|_| is_needed) else { return };
        let sender = Sender::new(self.timer.now, leader.term, index, snapshot, self.config.chunk_bytes);
        leader.transfers.insert(to, sender);
        self.send_chunks(to);
    }

    pub(super) fn handle_chunk_ack(&mut self, from: NodeId, id: TransferId, received_bytes: u64) {
        if let Some(sender) = self.leader.as_mut().and_then(|leader| leader.transfers.get_mut(&from)) {
            sender.acknowledge(self.timer.now, id, received_bytes);
            self.send_chunks(from);
        }
    }

    fn send_chunks(&mut self, to: NodeId) {
        let now = self.timer.now;
        while let Some(chunk) =
            self.leader.as_mut().and_then(|leader| leader.transfers.get_mut(&to)?.poll(now))
        {
            self.send_after(self.barriers.vote, to, chunk);
        }
    }

    fn tick_transfers(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        leader.transfers.retain(|node, sender| {
            let progress = self.raw.raft.prs().get(node.get());
            let Some(progress) = progress.filter(|p| p.state == ProgressState::Snapshot) else {
                return false;
            };
            let status = if progress.matched >= sender.index() {
                SnapshotStatus::Finish
            } else if sender.has_timed_out(self.timer.now) {
                SnapshotStatus::Failure
            } else {
                return true;
            };
            self.raw.report_snapshot(node.get(), status);
            false
        });
        for node in leader.transfers.keys().copied().collect::<Vec<_>>() {
            self.send_chunks(node);
        }
    }

    /// Gives up the leadership if another node may do better. A slow store is no reason: a commit needs the
    /// writes of any majority, whichever node leads.
    fn tick_stalls(&mut self) {
        let is_sole_voter = self.is_sole_voter();
        let Some(leader) = &mut self.leader else { return };
        leader.appended.retain(|_, index| *index > self.replica.index());
        let raft = &self.raw.raft;
        let members = self.replica.members();
        let voters = leader.heard.keys().filter(|node| members.is_voter(**node));
        let best = voters.filter_map(|node| Some((raft.prs().get(node.get())?.matched, *node))).max();
        let log = &raft.raft_log;
        let store_ticks = leader.store_stall.tick(log.persisted, best.map_or(0, |(matched, _)| matched));
        let commit_ticks = leader.commit_stall.tick(log.committed, log.last_index());
        leader.cut_off_ticks = if self.is_cut_off { leader.cut_off_ticks + 1 } else { 0 };
        let should_hand_over = store_ticks >= STORE_STALL_TICKS || leader.cut_off_ticks >= CUT_OFF_TICKS;
        if (commit_ticks >= COMMIT_STALL_TICKS || leader.cut_off_ticks >= CUT_OFF_TICKS_MAX) && !is_sole_voter
        {
            self.step_down();
            self.follow_role();
        } else if let Some((_, successor)) = best.filter(|_| should_hand_over) {
            self.raw.transfer_leader(successor.get());
        }
    }

    /// Gives the only member an incarnation for this process, in the same write as its election. It need not wait
    /// for the lease of its earlier process: that process has released the store, and no other node could take over.
    fn replace_incarnation(&mut self) {
        let node = self.id();
        let boot = self.identity.boot;
        let members = self.replica.members();
        let is_due = self.is_sole_member()
            && self.leader.as_ref().is_some_and(|leader| !leader.has_replaced_incarnation);
        let Some(member) = members.get(node).filter(|member| is_due && member.boot < boot) else { return };
        let incarnation = Incarnation { node, number: member.incarnation };
        let voters_version = members.voters_version();
        if member.lease != LeaseState::Ended {
            self.append(&Operation::Revoke(incarnation));
            self.append(&Operation::End { incarnation, voters_version });
        }
        let incarnation = Incarnation { node, number: incarnation.number + 1 };
        self.append(&Operation::Begin { incarnation, boot });
        if let Some(leader) = &mut self.leader {
            (leader.has_replaced_incarnation, leader.decided) = (true, self.raw.raft.raft_log.last_index());
        }
    }

    pub(super) fn tick_leader(&mut self) {
        self.tick_transfers();
        self.tick_stalls();
        self.replace_incarnation();
        let ready = self.ready_members();
        let id = self.id();
        let own = self.active_incarnation().filter(|_| !self.is_resigning());
        let Some(leader) = self.leader.as_mut().filter(|leader| leader.decided <= self.replica.index())
        else {
            return;
        };
        let members = self.replica.members();
        let mut operations = leader.tally.decide(self.timer.now, members);
        // A leader has a majority, and will regain its own lease unless it has resigned.
        operations.retain(|operation| own.is_none_or(|own| *operation != Operation::Revoke(own)));
        operations.extend(members.droppable().map(Operation::Drop));
        match policy::next_step(members, &ready, id) {
            Some(Step::Promote(node)) => operations.push(Operation::Promote(node)),
            Some(Step::Demote(node)) => operations.push(Operation::Demote(node)),
            // Raft drops proposals during a transfer, so other decisions go first.
            Some(Step::Transfer(node)) if operations.is_empty() => self.raw.transfer_leader(node.get()),
            Some(Step::Transfer(_)) | None => {}
        }
        // No other node can end this one's incarnation for as long as it is the only voter.
        if self.holder.is_pinned() && !self.planted.is(Bug::UnlimitedLeaseIgnored) {
            operations.retain(|operation| match operation {
                Operation::End { incarnation, .. } => incarnation.node != id,
                other => !other.changes_voters(),
            });
        }
        operations.iter().for_each(|operation| self.append(operation));
        if let Some(leader) = self.leader.as_mut().filter(|_| !operations.is_empty()) {
            leader.decided = self.raw.raft.raft_log.last_index();
        }
    }

    /// Returns the members that respond and have caught up.
    fn ready_members(&mut self) -> BTreeSet<NodeId> {
        let Some(leader) = &mut self.leader else { return BTreeSet::new() };
        let raft = &self.raw.raft;
        let commit = std::mem::replace(&mut leader.previous_commit, raft.raft_log.committed).max(1);
        leader.heard.retain(|_, at| self.timer.now.since(*at) < RESPONSIVE);
        let has_caught_up = |node: &NodeId| raft.prs().get(node.get()).is_some_and(|p| p.matched >= commit);
        leader.heard.keys().copied().filter(has_caught_up).chain([self.identity.node]).collect()
    }
}
