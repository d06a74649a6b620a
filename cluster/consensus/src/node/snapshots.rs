//! Taking and installing snapshots.
//!
//! Encoding and decoding take time in proportion to the state, which may be longer than a lease. The node
//! therefore hands them to its caller as [`Job`]s, and continues meanwhile.

use ashlar_env::{Instant, Rng};
use bytes::Bytes;
use raft::eraftpb::{self, MessageType};

use super::inbound::require;
use super::leader::Leader;
use super::{Event, Node, ReceiveError};
use crate::codec;
use crate::config::Planted;
use crate::ids::{ClusterId, NodeId};
use crate::replica::{Replica, StateMachine};
use crate::wire::{Message, TransferId};

/// The size below which a snapshot costs only a few milliseconds.
const QUICK_SNAPSHOT_BYTES_MAX: u64 = 1 << 20;

/// A long computation. It may be sent to another thread.
#[must_use = "the node handles no snapshot until this job is finished"]
pub struct Job<M>(Work<M>);

/// The result of a [`Job`], for [`Node::finish_job`].
#[must_use = "the node handles no snapshot until it receives this"]
pub struct JobOutput<M>(Output<M>);

enum Work<M> {
    Encode(Purpose, ClusterId, Replica<M>),
    Decode(Received, Planted),
}

enum Output<M> {
    Encoded(Purpose, Bytes),
    Decoded(Received, Result<(ClusterId, Replica<M>), ReceiveError>),
}

/// What an encoded snapshot is for.
struct Purpose {
    index: u64,
    /// True if it replaces the stored log.
    is_saved: bool,
    /// True if the store is purged afterwards.
    is_purged: bool,
    /// The followers that need it, and the term in which this node leads them.
    receivers: Vec<NodeId>,
    term: u64,
}

/// A complete snapshot of a leader.
struct Received {
    from: NodeId,
    id: TransferId,
    snapshot: Bytes,
}

impl<M: StateMachine> Job<M> {
    /// Performs the computation. It needs no I/O.
    pub fn run(self) -> JobOutput<M> {
        JobOutput(match self.0 {
            Work::Encode(purpose, cluster, replica) => Output::Encoded(purpose, replica.encode(cluster)),
            Work::Decode(received, planted) => {
                let decoded =
                    Replica::decode(&received.snapshot, planted).map_err(|cause| {
                        match codec::unseal(&received.snapshot) {
                            Ok(_) => ReceiveError::UndecodableSnapshot(cause),
                            Err(_) => ReceiveError::Snapshot(cause),
                        }
                    });
                Output::Decoded(received, decoded)
            }
        })
    }
}

/// The work that waits for a job or is in one. One job runs at a time.
#[derive(Default)]
pub struct Jobs {
    is_running: bool,
    is_save_due: bool,
    received: Option<Received>,
    /// True from the receipt of a snapshot until its job is finished.
    is_installing: bool,
}

/// The latest local snapshot, and the log since.
pub struct Compaction {
    snapshot_bytes: u64,
    /// The size of the entries applied since the snapshot.
    log_bytes: u64,
    /// The [`StateMachine::version`] of the snapshot.
    version: u16,
    /// Its [`StateMachine::purges`].
    purges: u64,
}

impl Compaction {
    pub fn after(snapshot_bytes: u64, machine: &impl StateMachine) -> Self {
        Self { snapshot_bytes, log_bytes: 0, version: machine.version(), purges: machine.purges() }
    }

    pub fn count_applied(&mut self, size_bytes: u64) {
        self.log_bytes += size_bytes;
    }
}

impl<M: StateMachine> Node<M> {
    /// Returns the next job, unless one is running.
    pub fn poll_job(&mut self) -> Option<Job<M>> {
        if self.jobs.is_running || self.undecodable.is_some() {
            return None;
        }
        let work = match self.jobs.received.take() {
            Some(received) => Work::Decode(received, self.planted),
            None => Work::Encode(self.take_purpose()?, self.identity.cluster, self.replica.clone()),
        };
        self.jobs.is_running = true;
        Some(Job(work))
    }

    /// Completes the running job, which must be one of this `Node`.
    ///
    /// # Errors
    /// If the job has decoded a leader's snapshot, and that cannot be used.
    pub fn finish_job(&mut self, now: Instant, output: JobOutput<M>) -> Result<(), ReceiveError> {
        self.set_time(now);
        self.jobs.is_running = false;
        if self.undecodable.is_some() {
            return Ok(());
        }
        match output.0 {
            Output::Encoded(purpose, snapshot) => self.use_snapshot(purpose, snapshot),
            Output::Decoded(received, decoded) => {
                self.jobs.is_installing = false;
                let (cluster, replica) = decoded?;
                self.install(&received, cluster, replica)?;
            }
        }
        self.advance();
        Ok(())
    }

    pub(super) fn needs_snapshot(&self) -> bool {
        self.compaction.log_bytes > self.config.snapshot_interval_bytes.max(self.compaction.snapshot_bytes)
            || self.has_new_version()
            || self.needs_purge()
    }

    fn needs_purge(&self) -> bool {
        self.compaction.purges != self.replica.machine().purges()
    }

    fn has_new_version(&self) -> bool {
        self.compaction.version != self.replica.machine().version()
    }

    /// Erases the remains of everything before the stored snapshot, if the machine has ever asked for that.
    pub(super) fn purge_store(&mut self) {
        if self.compaction.purges > 0 {
            self.journal.push(crate::storage::Change::Purge);
        }
    }

    /// Asks for a local snapshot, if the log has grown enough.
    pub(super) fn tick_compaction(&mut self, rng: &impl Rng) {
        if !self.needs_snapshot() || self.jobs.is_running || self.journal.is_saving() {
            return;
        }
        let Compaction { snapshot_bytes, log_bytes, .. } = self.compaction;
        let purge = self.needs_purge();
        let has_new_version = self.has_new_version();
        let is_urgent = (has_new_version || purge) && snapshot_bytes < QUICK_SNAPSHOT_BYTES_MAX;
        // All nodes reach the threshold together. A random delay of about 3 s keeps the disks of a majority free
        // for the log. Purges can be frequent, so their delay grows with their cost.
        let can_wait = purge && !has_new_version && log_bytes < snapshot_bytes;
        let ticks = 64 * if can_wait { 1 + snapshot_bytes / QUICK_SNAPSHOT_BYTES_MAX } else { 1 };
        self.jobs.is_save_due |= is_urgent || rng.random_below(ticks) == 0;
    }

    /// Returns the uses of a snapshot of the applied state, if there are any.
    fn take_purpose(&mut self) -> Option<Purpose> {
        let receivers = self.leader.as_mut().map_or_else(Vec::new, Leader::take_waiting_receivers);
        let is_saved = std::mem::take(&mut self.jobs.is_save_due);
        if !is_saved && receivers.is_empty() {
            return None;
        }
        let is_purged = self.needs_purge();
        if is_saved {
            self.compaction = Compaction::after(self.compaction.snapshot_bytes, self.replica.machine());
        }
        Some(Purpose {
            index: self.replica.index(),
            is_saved,
            is_purged,
            receivers,
            term: self.raw.raft.term,
        })
    }

    fn use_snapshot(&mut self, purpose: Purpose, snapshot: Bytes) {
        let Purpose { index, is_saved, is_purged, receivers, term } = purpose;
        if term == self.raw.raft.term {
            receivers.into_iter().for_each(|to| self.start_transfer(to, index, snapshot.clone()));
        }
        if is_saved {
            self.compaction.snapshot_bytes = snapshot.len() as u64;
            self.journal.save(index, snapshot, is_purged);
            let sent = self.leader.as_ref().and_then(Leader::oldest_transfer).unwrap_or(u64::MAX);
            // Raft still reads the applied entries that are not durable.
            let needed = sent.min(self.raw.raft.raft_log.applied);
            self.raw.mut_store().compact(index.saturating_sub(self.config.retained_entries).min(needed));
        }
    }

    /// Returns the start of a message of the leader `from` to Raft, unless that node no longer leads `term`.
    fn message_of_leader(&self, from: NodeId, term: u64) -> Option<eraftpb::Message> {
        (term == self.raw.raft.term && self.leader_id() == Some(from)).then(|| eraftpb::Message {
            from: from.get(),
            to: self.id().get(),
            term,
            ..Default::default()
        })
    }

    pub(super) fn handle_chunk(
        &mut self,
        from: NodeId,
        id: TransferId,
        offset: u64,
        data: Bytes,
    ) -> Result<(), ReceiveError> {
        // Heartbeats establish the leader. Only it may make this node buffer a snapshot.
        let Some(mut message) = self.message_of_leader(from, id.term) else { return Ok(()) };
        if self.journal.is_full() || self.jobs.is_installing {
            return Ok(());
        }
        if id.index <= self.raw.raft.raft_log.committed {
            // Raft answers an append below the commit index with that index, which ends the transfer.
            if self.raw.raft.raft_log.committed > 0 {
                message.msg_type = MessageType::MsgAppend;
                self.raw.step(message).expect("a follower accepts appends");
            }
            return Ok(());
        }
        if id.size_bytes > self.config.snapshot_bytes_max {
            let size = id.size_bytes;
            let limit = self.config.snapshot_bytes_max;
            return Err(ReceiveError::Snapshot(format!("it has {size} bytes, and the limit is {limit}")));
        }
        let (received_bytes, snapshot) = self.receiver.add(self.timer.now, id, offset, data);
        if let Some(snapshot) = snapshot {
            (self.jobs.received, self.jobs.is_installing) = (Some(Received { from, id, snapshot }), true);
        }
        self.send(from, Message::ChunkAck { id, received_bytes });
        Ok(())
    }

    /// Offers a decoded snapshot to Raft, and installs it unless the log already has its entries.
    fn install(
        &mut self,
        Received { from, id, snapshot }: &Received,
        cluster: ClusterId,
        replica: Replica<M>,
    ) -> Result<(), ReceiveError> {
        let matches = cluster == self.cluster() && replica.index() == id.index && replica.term() <= id.term;
        require(matches && replica.members().get(self.id()).is_some(), "a snapshot for another node")?;
        let Some(mut message) = self.message_of_leader(*from, id.term) else { return Ok(()) };
        message.msg_type = MessageType::MsgSnapshot;
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (replica.index(), replica.term());
        metadata.set_conf_state(replica.members().conf_state());
        self.raw.step(message).expect("a follower accepts snapshots");
        if self.raw.snap().is_some() {
            self.raw.mut_store().reset(replica.index(), replica.term());
            self.journal.install(replica.index(), snapshot);
            self.barriers.log = self.journal.barrier();
            self.compaction = Compaction::after(id.size_bytes, replica.machine());
            self.jobs.is_save_due = false;
            self.replica = replica;
            self.purge_store();
            self.events.push_back(Event::Restored);
            self.observe_members();
            self.refresh_lease();
        }
        Ok(())
    }
}
