//! The driver of one member.
//!
//! Every input ends in `Node::advance`, which drains the `raft` crate's output. Raft's configuration therefore
//! always equals the applied membership.
//!
//! Only votes and acknowledgements of entries wait for the store. The node applies entries, answers heartbeats
//! and keeps its lease while its own write is in flight.

mod election;
mod inbound;
mod leader;
mod snapshots;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_env::{Instant, Rng};
use bytes::Bytes;
use raft::eraftpb::{self, ConfChange, ConfChangeType, Entry, EntryType, MessageType};
use raft::{GetEntriesContext, RaftState, RawNode};

use self::election::Election;
pub use self::inbound::ReceiveError;
use self::leader::Leader;
use self::snapshots::{Compaction, Jobs};
pub use self::snapshots::{Job, JobOutput};
use crate::config::{Bug, Config, ELECTION_TICKS, HEARTBEAT_TICKS, Planted, RENEW_TICKS, TICK};
use crate::entry::{self, Operation, Request};
use crate::ids::{ClusterId, Incarnation, NodeId, ProposalId, ReadId};
use crate::journal::{FailedWrite, Journal, Persisted, StoreDelay, Write};
use crate::lease::{Grantor, Holder, Lease};
use crate::log::Log;
use crate::membership::{LeaseState, Membership};
use crate::recovery;
use crate::replica::{Replica, StateMachine, UndecodableEntry};
use crate::requests::{Outcome, Proposals, Reads, Rejection};
use crate::stored::{self, Identity, StoreError, Stored};
use crate::transfer::Receiver;
use crate::wire::{APPEND_BYTES, Frame, Message, Transmit};

/// A gap between ticks of this length means that the process was paused.
const PAUSE: Duration = Duration::from_millis(400);
/// The time without a write after which a slow store gets one, which shows whether it is still slow.
const SLOW_STORE_PROBE: Duration = Duration::from_secs(5);
/// The journal batch that counts this start of the node. No frame leaves before it is durable.
const BOOT_BATCH: u64 = 1;
/// Bound on the leader's uncommitted entries, and on one batch for the state machine.
const UNCOMMITTED_BYTES_MAX: u64 = 32 << 20;
/// Bound on the unacknowledged append messages per follower.
const INFLIGHT_MAX: usize = 64;

/// An event for the caller. Each accepted proposal and read yields exactly one, at the latest on the first
/// tick after [`Config::request_timeout`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<T> {
    /// A proposal ended.
    Proposal(ProposalId, Outcome<T>),
    /// A read ended. On success, [`Node::machine`] reflects every proposal that any node had applied when the
    /// read began.
    Read(ReadId, Result<(), Rejection>),
    /// A leader's snapshot replaced the state machine. The inputs that it covers are not delivered.
    Restored,
}

/// The progress of a node, for diagnostics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The current term.
    pub term: u64,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The index of the first entry in memory.
    pub first_index: u64,
    /// The index of the last entry.
    pub last_index: u64,
    /// The term of the last entry.
    pub last_term: u64,
    /// The highest index that this node knows to be committed.
    pub commit_index: u64,
    /// The index that the state machine reflects.
    pub applied_index: u64,
}

/// One member of a cluster.
///
/// Each `now` must be read **after** the input of the call became available, from a monotonic clock that
/// advances during suspension and whose rate is within 5 % of real time. Poll all outputs after each
/// input; their queues are bounded only then.
pub struct Node<M: StateMachine> {
    config: Config,
    planted: Planted,
    identity: Identity,
    raw: RawNode<Log>,
    replica: Replica<M>,
    undecodable: Option<UndecodableEntry>,
    /// Present while this node is the leader.
    leader: Option<Leader>,
    timer: Timer,
    election: Election,
    journal: Journal,
    barriers: Barriers,
    compaction: Compaction,
    jobs: Jobs,
    proposals: Proposals,
    reads: Reads,
    holder: Holder,
    has_resigned: bool,
    is_cut_off: bool,
    grantor: Grantor,
    receiver: Receiver,
    /// Messages from this node to itself, in its roles as proposer, holder or voter.
    loopback: VecDeque<Message>,
    outbox: VecDeque<Transmit>,
    events: VecDeque<Event<M::Output>>,
}

struct Timer {
    now: Instant,
    next_tick: Instant,
    ticks: u64,
}

/// The journal batches that hold the latest changes of each kind.
#[derive(Default)]
struct Barriers {
    vote: u64,
    log: u64,
    /// Holds a commit index at or above the last applied change of the membership.
    commit: u64,
    /// The term and the vote that `vote` refers to.
    ballot: (u64, u64),
    /// Each pending batch, with the number of the last `Ready` in it.
    readies: VecDeque<(u64, u64)>,
}

impl<M: StateMachine> Node<M> {
    /// Starts a node, and applies its committed log. A node that has just joined has `M::default()` as its
    /// state until it receives a snapshot.
    ///
    /// # Errors
    /// If `config` is invalid, the snapshot is corrupt, or the snapshot or a committed entry cannot be decoded.
    pub fn new(config: Config, stored: Stored, now: Instant) -> Result<Self, StoreError>
    where
        M: Default,
    {
        config.validate()?;
        let planted = config.planted();
        let replica = recovery::restore(&stored, planted)?.unwrap_or_else(|| Replica::new(M::default()));
        let Stored { mut identity, hard_state, snapshot, entries, .. } = stored;
        identity.boot += 1;
        let ballot = (hard_state.term, hard_state.vote);
        let initial = RaftState::new(hard_state, replica.members().conf_state());
        let log = Log::new(initial, (replica.index(), replica.term()), entries);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&raft_config(identity.node, replica.index()), log, &logger)
            .map_err(|error| StoreError::Corrupt(error.to_string()))?;
        let mut node = Self {
            planted,
            identity,
            raw,
            grantor: Grantor::new(now, replica.members(), planted),
            compaction: Compaction::after(snapshot.len() as u64, replica.machine()),
            replica,
            undecodable: None,
            leader: None,
            timer: Timer { now, next_tick: now, ticks: 0 },
            election: Election::default(),
            jobs: Jobs::default(),
            journal: Journal::new(identity.boot, config.chunk_bytes),
            barriers: Barriers { ballot, ..Barriers::default() },
            proposals: Proposals::new(identity.node, identity.boot),
            reads: Reads::new(identity.boot),
            holder: Holder::default(),
            has_resigned: false,
            is_cut_off: false,
            receiver: Receiver::default(),
            loopback: VecDeque::new(),
            outbox: VecDeque::new(),
            events: VecDeque::new(),
            config,
        };
        node.journal.push(stored::put_identity(identity));
        // The previous process may have ended between a snapshot and its purge.
        node.purge_store();
        // The replay must precede any lease request: this voter may have reported a lease as expired.
        node.advance();
        node.commit_own_log();
        if let Some(entry) = &node.undecodable {
            return Err(StoreError::Undecodable(entry.to_string()));
        }
        node.grantor.observe(now, node.replica.members());
        Ok(node)
    }

    /// Commits the stored entries if this node is the only voter, up to the next change of voters. Every leader
    /// needs this node's vote, so none can replace them. The state is then current without any write.
    fn commit_own_log(&mut self) {
        while self.undecodable.is_none()
            && self.is_sole_voter()
            && self.replica.index() < self.raw.raft.raft_log.last_index()
        {
            let last_index = self.raw.raft.raft_log.last_index();
            let change = (self.raw.mut_store().after_mut(self.replica.index()))
                .find(|entry| entry.entry_type != EntryType::EntryNormal)
                .map(|entry| entry.index);
            self.raw.raft.raft_log.commit_to(change.unwrap_or(last_index));
            self.advance();
        }
    }

    /// Returns the committed entry at which this node has halted, if any. The node then ignores frames and ticks,
    /// has no lease, and ends no further request.
    pub fn undecodable_entry(&self) -> Option<&UndecodableEntry> {
        self.undecodable.as_ref()
    }

    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        self.identity.node
    }

    /// Returns the id of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Returns the state machine. It may lag behind the cluster; see [`Self::read`].
    pub fn machine(&self) -> &M {
        self.replica.machine()
    }

    /// Returns the state machine, to drain local data such as a queue of events. The replicated state must
    /// not be changed.
    pub fn machine_mut(&mut self) -> &mut M {
        self.replica.machine_mut()
    }

    /// Ends the node, and returns its state machine.
    pub fn into_machine(self) -> M {
        self.replica.into_machine()
    }

    /// Returns the members as of the applied index.
    pub fn members(&self) -> &Membership {
        self.replica.members()
    }

    /// Returns true if this node is the only voter. Its state machine then reflects every applied proposal.
    pub fn is_sole_voter(&self) -> bool {
        self.members().voters().eq([self.id()])
    }

    fn is_sole_member(&self) -> bool {
        self.members().iter().len() == 1 && self.is_sole_voter()
    }

    /// Returns true if ticks would do nothing until the next input. Only a cluster of one is ever idle.
    pub fn is_idle(&self) -> bool {
        self.is_sole_member()
            && self.leader.is_some()
            && self.active_incarnation().is_some()
            && self.proposals.is_empty()
            && self.reads.is_empty()
            && !self.needs_snapshot()
            && !self.journal.is_slow()
    }

    /// Sets whether full-size packets reach no majority of the voters. Heartbeats may still pass, so this node could
    /// remain a leader from which the others get no entries. It gives up the leadership, and campaigns late.
    pub fn set_cut_off(&mut self, is_cut_off: bool) {
        self.is_cut_off = is_cut_off;
    }

    /// Sets whether this node lets its lease lapse and asks for no new incarnation. It keeps its role in Raft.
    /// The only member of a cluster has no successor, and ignores this.
    pub fn set_resigned(&mut self, has_resigned: bool) {
        self.has_resigned = has_resigned;
    }

    fn is_resigning(&self) -> bool {
        self.has_resigned && !self.is_sole_member()
    }

    /// Returns the latest lease of this process, which may have expired. An expired lease may be renewed
    /// under the same incarnation, in which case no other node has taken over. The lease of a cluster's only
    /// member is unlimited, and needs neither ticks nor writes.
    pub fn lease(&self) -> Option<Lease> {
        let lease = if self.is_sole_member() { self.holder.unlimited_lease() } else { self.holder.lease() };
        lease.filter(|lease| lease.expires > Instant(0) && self.undecodable.is_none())
    }

    /// Returns the progress of this node.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        Status {
            term: raft.term,
            leader: NodeId::new(raft.leader_id),
            first_index: raft.raft_log.first_index(),
            last_index: raft.raft_log.last_index(),
            last_term: raft.raft_log.last_term(),
            commit_index: raft.raft_log.committed,
            applied_index: self.replica.index(),
        }
    }

    /// Returns how the store delays this node, if it is slow or hangs.
    pub fn store_delay(&self, now: Instant) -> Option<StoreDelay> {
        self.journal.delay(now)
    }

    /// Returns a long computation that encodes the applied state for
    /// [`rebuild_from_backup`](crate::rebuild_from_backup), or `None` if this node has not received the state yet.
    /// Complete a [`Self::read`] first to include all commits.
    pub fn backup(&self) -> Option<impl FnOnce() -> Bytes + Send + use<M>> {
        let replica = self.replica.clone();
        let cluster = self.identity.cluster;
        (replica.index() > 0).then_some(move || replica.encode(cluster))
    }

    /// Proposes a request. It ends with an [`Event::Proposal`]. Concurrent proposals may apply in any order.
    ///
    /// # Errors
    /// If the request is too large or undecodable, too many are pending, or this node was removed.
    pub fn propose(&mut self, now: Instant, request: Request) -> Result<ProposalId, Rejection> {
        let deadline = self.admit(now)?;
        if !self.replica.can_all_members_decode(&request) {
            return Err(Rejection::Undecodable);
        }
        let id = self.proposals.add(request, deadline)?;
        self.send_requests(id);
        self.advance();
        Ok(id)
    }

    /// Begins a linearizable read. It ends with an [`Event::Read`].
    ///
    /// # Errors
    /// If too many reads are pending, or this node was removed.
    pub fn read(&mut self, now: Instant) -> Result<ReadId, Rejection> {
        let deadline = self.admit(now)?;
        let id = self.reads.add(deadline)?;
        self.send_requests(ProposalId(u64::MAX));
        self.advance();
        Ok(id)
    }

    /// Returns the time at which [`Self::tick`] is due.
    pub fn next_tick(&self) -> Instant {
        self.timer.next_tick
    }

    /// Runs the timers if they are due. Missed ticks are skipped.
    pub fn tick(&mut self, now: Instant, rng: &impl Rng) {
        let now = self.set_time(now);
        if now < self.timer.next_tick || self.undecodable.is_some() {
            return;
        }
        if now.since(self.timer.next_tick) >= PAUSE {
            self.grantor.resume(now);
        }
        (self.timer.next_tick, self.timer.ticks) = (now.plus(TICK), self.timer.ticks + 1);
        self.raw.tick();
        self.tick_election(rng);
        self.advance();
        while let Some((id, outcome)) = self.proposals.pop_expired(now) {
            self.events.push_back(Event::Proposal(id, outcome));
        }
        self.send_requests(ProposalId(0));
        if self.timer.ticks.is_multiple_of(RENEW_TICKS) || self.lease().is_none() {
            self.request_lease();
        }
        self.report_leases();
        self.receiver.expire(now);
        self.tick_leader();
        self.tick_compaction(rng);
        self.advance();
        if self.journal.is_slow() && self.journal.idle_time(now) >= SLOW_STORE_PROBE {
            self.journal.defer(stored::put_hard_state(&self.raw.raft.hard_state()));
            self.journal.push_deferred();
        }
    }

    /// Returns the next frame to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.outbox.pop_front()
    }

    /// Returns the next write, unless one is in flight.
    pub fn poll_write(&mut self) -> Option<Write> {
        self.journal.poll_write(self.timer.now, self.is_sole_member())
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<Event<M::Output>> {
        self.events.pop_front()
    }

    /// Makes the commit index durable, so that a restart has at least the applied state. Returns the value for
    /// [`Self::is_durable`].
    pub fn persist_commit_index(&mut self) -> u64 {
        self.journal.push_deferred();
        self.journal.barrier()
    }

    /// Returns true once the write that [`Self::persist_commit_index`] has requested is complete.
    #[must_use]
    pub fn is_durable(&self, write: u64) -> bool {
        self.journal.is_durable(write)
    }

    /// Completes the write in flight.
    ///
    /// # Panics
    /// If `proof` is for a write of another `Node`.
    pub fn persisted(&mut self, now: Instant, proof: Persisted) {
        self.set_time(now);
        self.journal.complete(self.timer.now, proof, &mut self.outbox);
        self.write_commit_index();
        self.advance();
    }

    /// Ends the write in flight, and all proposals and reads. The next [`Self::poll_write`] repeats its changes.
    ///
    /// The only member of a cluster withdraws the requests that are not durable, so that they have no effect.
    /// Other nodes cannot, because a copy may have left them. Until a write succeeds, pass no further input:
    /// its changes would accumulate.
    ///
    /// # Panics
    /// If `failed` is a write of another `Node`.
    pub fn write_failed(&mut self, failed: FailedWrite) {
        let is_absent = failed.is_absent;
        self.journal.requeue(failed);
        let can_withdraw = self.is_sole_member() && self.leader.is_some();
        if can_withdraw {
            let persisted = self.raw.raft.raft_log.persisted;
            let requests = (self.raw.mut_store().after_mut(persisted))
                .filter(|entry| matches!(Operation::of(entry), Operation::Request(..)));
            let empty = |entry: &Entry| Entry { data: Bytes::new(), ..entry.clone() };
            let withdrawn: Vec<Entry> =
                requests.map(|entry| std::mem::replace(entry, empty(entry))).collect();
            self.journal.replace(withdrawn.iter().map(|entry| stored::put_entry(&empty(entry))));
            self.raw.raft.reduce_uncommitted_size(&withdrawn);
        }
        let aborted = self.proposals.abort((can_withdraw && is_absent).then_some(self.raw.raft.term));
        self.events.extend(aborted.map(|(id, outcome)| Event::Proposal(id, outcome)));
        self.events.extend(self.reads.abort().map(|id| Event::Read(id, Err(Rejection::WriteFailed))));
    }

    fn set_time(&mut self, now: Instant) -> Instant {
        self.timer.now = self.timer.now.max(now);
        self.timer.now
    }

    /// Returns the deadline of a new request.
    fn admit(&mut self, now: Instant) -> Result<Instant, Rejection> {
        if self.members().is_removed(self.id()) {
            return Err(Rejection::Removed);
        }
        Ok(self.set_time(now).plus(self.config.request_timeout))
    }

    fn leader_id(&self) -> Option<NodeId> {
        NodeId::new(self.raw.raft.leader_id)
    }

    /// Sends the read request and the proposals from `first` on, if they are due.
    fn send_requests(&mut self, first: ProposalId) {
        let Some(leader) = self.leader_id() else { return };
        let now = self.timer.now;
        let term = self.raw.raft.term;
        for operation in self.proposals.take_due(now, term, first) {
            self.send(leader, Message::Forward(operation));
        }
        if let Some(mark) = self.reads.take_due(now, term) {
            self.send(leader, Message::ReadRequest(mark));
        }
    }

    /// Returns the incarnation of this process, if it is active.
    fn active_incarnation(&self) -> Option<Incarnation> {
        let member = self.members().get(self.id())?;
        let is_active = member.lease == LeaseState::Active && member.boot == self.identity.boot;
        is_active.then_some(Incarnation { node: self.id(), number: member.incarnation })
    }

    /// Renews the lease, or asks for a new incarnation once the previous one has ended.
    fn request_lease(&mut self) {
        if self.is_resigning() {
            return;
        }
        let now = self.timer.now;
        if let Some(Lease { incarnation, expires, .. }) = self.holder.lease() {
            let request = Message::LeaseRequest {
                number: incarnation.number,
                sent: now,
                remaining: expires.since(now),
            };
            for voter in self.members().voters().collect::<Vec<_>>() {
                self.send(voter, request.clone());
            }
        } else if let (Some(member), Some(leader)) = (self.members().get(self.id()), self.leader_id())
            && member.lease == LeaseState::Ended
            && !member.leaving
        {
            let incarnation = Incarnation { node: self.id(), number: member.incarnation + 1 };
            self.send(leader, Message::Forward(Operation::Begin { incarnation, boot: self.identity.boot }));
        }
    }

    fn report_leases(&mut self) {
        let Some(leader) = self.leader_id().filter(|_| self.members().is_voter(self.id())) else { return };
        let mut report = self.grantor.report(self.timer.now, self.members());
        if !self.journal.is_durable(self.barriers.commit) && !self.planted.is(Bug::SendBeforePersist) {
            report.expired.clear();
        }
        if !report.suspected.is_empty() || !report.expired.is_empty() {
            self.send(leader, Message::LeaseReport(report));
        }
    }

    /// Sends a message that does not depend on the store.
    fn send(&mut self, to: NodeId, message: Message) {
        self.send_after(0, to, message);
    }

    /// Sends a message once the journal's `batch` is durable.
    fn send_after(&mut self, batch: u64, to: NodeId, message: Message) {
        if to == self.id() {
            debug_assert_eq!(batch, 0, "Raft sends nothing to its own node");
            return self.loopback.push_back(message);
        }
        let batch = batch.max(BOOT_BATCH);
        let is_ready = self.journal.is_durable(batch) || self.planted.is(Bug::SendBeforePersist);
        let transmit = Transmit { to, frame: Frame { cluster: self.identity.cluster, to, message }.encode() };
        if is_ready { self.outbox.push_back(transmit) } else { self.journal.hold(batch, transmit) }
    }

    /// Processes Raft's output and this node's messages to itself until none are left.
    fn advance(&mut self) {
        while self.undecodable.is_none() {
            while let Some((_, ready)) =
                self.barriers.readies.pop_front_if(|(b, _)| self.journal.is_durable(*b))
            {
                self.raw.on_persist_ready(ready);
            }
            // For Raft, an entry counts as applied only once it is durable.
            self.raw.advance_apply_to(self.replica.index().min(self.raw.raft.raft_log.persisted));
            self.follow_role();
            self.follow_candidacy();
            if self.drain_raft() {
                continue;
            }
            if self.replica.index() < self.raw.raft.raft_log.committed {
                self.apply_committed();
            } else if let Some(message) = self.loopback.pop_front() {
                self.handle(self.id(), message).expect("this node's own messages are valid");
            } else if !self.start_read_round() {
                break;
            }
        }
        while let Some((id, result)) = self.reads.pop_finished(self.timer.now, self.replica.index()) {
            self.events.push_back(Event::Read(id, result));
        }
    }

    /// Passes Raft's changes to the journal, and then sends its messages. Returns false if it has neither.
    fn drain_raft(&mut self) -> bool {
        // The `raft` crate keeps a record of each `Ready` until it is durable. Messages bypass it, so that their
        // number does not grow while a write hangs.
        let messages = std::mem::take(&mut self.raw.raft.msgs);
        let reads = std::mem::take(&mut self.raw.raft.read_states);
        let has_changes = self.raw.has_ready();
        if has_changes {
            self.process_ready();
        }
        let has_output = has_changes || !messages.is_empty() || !reads.is_empty();
        messages.into_iter().for_each(|message| self.send_raft(message));
        reads.into_iter().for_each(|read| self.finish_read_round(&read.request_ctx, read.index));
        has_output
    }

    fn process_ready(&mut self) {
        let mut ready = self.raw.ready();
        let entries = ready.take_entries();
        if let Some(first) = entries.first().map(|entry| entry.index) {
            let changes: Vec<_> = entries.iter().map(stored::put_entry).collect();
            if self.raw.mut_store().append(entries) {
                self.journal.push(stored::delete_entries(first, u64::MAX));
            }
            changes.into_iter().for_each(|change| self.journal.push(change));
            self.barriers.log = self.journal.barrier();
        }
        if let Some(state) = ready.hs() {
            let ballot = (state.term, state.vote);
            let is_new_ballot = std::mem::replace(&mut self.barriers.ballot, ballot) != ballot;
            self.journal.defer(stored::put_hard_state(state));
            if is_new_ballot {
                self.journal.push_deferred();
                self.barriers.vote = self.journal.barrier();
            }
            self.write_commit_index();
        }
        let barrier = self.journal.barrier();
        self.barriers.readies.pop_back_if(|(batch, _)| *batch == barrier);
        self.barriers.readies.push_back((barrier, ready.number()));
        self.raw.advance_append_async(ready);
    }

    /// Makes a changed commit index cause a write, unless it had better wait for the next one. A sole voter
    /// recovers it from its log. On a slow store, the write would delay the next entry.
    fn write_commit_index(&mut self) {
        if !self.is_sole_voter() && !self.journal.is_slow() {
            self.journal.push_deferred();
        }
    }

    /// Returns true if the removal of `node` may be committed, although this leader has not applied it.
    ///
    /// Suppose that leader A commits the removal of D, and fails before B learns of that commit. B becomes the leader, and still lists
    /// D. The entries after a removal can have new keys, so B sends D nothing until B has applied an entry of its own term, and thus all
    /// earlier ones. B does know that D is leaving and has no vote, because both were committed before the removal was appended.
    fn may_be_removed(&self, node: NodeId) -> bool {
        self.replica.term() < self.raw.raft.term
            && self.members().get(node).is_some_and(|member| member.leaving && !member.voter)
            && !self.planted.is(Bug::NewLeaderSendsToRemoved)
    }

    fn send_raft(&mut self, message: eraftpb::Message) {
        let to = NodeId::new(message.to).expect("Raft addresses known nodes");
        let batch = match message.msg_type {
            MessageType::MsgSnapshot => return self.request_transfer(to),
            // Raft sends the entries again after the next heartbeat.
            MessageType::MsgAppend if self.may_be_removed(to) => return,
            // These promise nothing. A heartbeat response only shows that the sender has not voted in a later term.
            MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse => 0,
            MessageType::MsgAppendResponse if message.reject => 0,
            // A leader replicates concurrently with its own write. It still waits for its term: a sole voter wins
            // without any write, and could otherwise lead the same term twice across a crash.
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgTimeoutNow => {
                self.barriers.vote
            }
            _ => self.journal.barrier(),
        };
        self.send_after(batch, to, Message::Raft(Box::new(message)));
    }

    /// Applies a batch of committed entries. They are durable on a majority, so this node's write may still be in
    /// flight. The `raft` crate would wait for it.
    fn apply_committed(&mut self) {
        let log = &self.raw.raft.raft_log;
        let context = GetEntriesContext::empty(false);
        let entries = log.slice(self.replica.index() + 1, log.committed + 1, UNCOMMITTED_BYTES_MAX, context);
        let entries = entries.expect("only applied entries are compacted");
        self.compaction.count_applied(entries.iter().map(entry::size_bytes).sum());
        let was_sole_member = self.is_sole_member();
        let applied = self.replica.apply(&entries, self.planted);
        self.undecodable = applied.undecodable;
        for &(node, voter) in &applied.roles {
            let change_type = match voter {
                Some(true) => ConfChangeType::AddNode,
                Some(false) => ConfChangeType::AddLearnerNode,
                None => ConfChangeType::RemoveNode,
            };
            let change = ConfChange { change_type, node_id: node.get(), ..ConfChange::default() };
            self.raw.apply_conf_change(&change).expect("the membership keeps a voter");
            // The `raft` crate lets a demoted leader continue, and panics if a removed one commits.
            if node == self.id() && voter != Some(true) {
                self.step_down();
            }
        }
        for (origin, reply) in applied.replies {
            if let Some(id) = self.proposals.complete(origin) {
                self.events.push_back(Event::Proposal(id, Outcome::Applied(reply)));
            }
        }
        if applied.changed_members {
            self.observe_members();
        }
        self.refresh_lease();
        // The node is still the only voter, so a valid limited lease follows the unlimited one without a gap.
        if was_sole_member && !self.is_sole_member() && self.holder.lease().is_some() {
            self.request_lease();
        }
    }

    fn observe_members(&mut self) {
        self.grantor.observe(self.timer.now, self.replica.members());
        self.journal.push_deferred();
        self.barriers.commit = self.journal.barrier();
    }

    fn refresh_lease(&mut self) {
        self.holder.refresh(self.active_incarnation(), self.replica.members(), self.replica.index());
    }
}

fn raft_config(node: NodeId, applied: u64) -> raft::Config {
    // The `raft` crate draws its election timeout from a thread-local generator. This range has one value,
    // which is never reached; `tick_election` starts elections instead.
    let never = usize::MAX / 2;
    raft::Config {
        id: node.get(),
        applied,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        min_election_tick: never,
        max_election_tick: never + 1,
        pre_vote: true,
        check_quorum: true,
        max_size_per_msg: APPEND_BYTES,
        max_inflight_msgs: INFLIGHT_MAX,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: UNCOMMITTED_BYTES_MAX,
        ..raft::Config::default()
    }
}
