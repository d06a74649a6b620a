//! Validation and dispatch of messages from peers.

use ashlar_env::Instant;
use raft::StateRole;
use raft::eraftpb::{self, MessageType};

use super::Node;
use crate::codec::DecodeError;
use crate::config::Bug;
use crate::entry::Operation;
use crate::ids::{Incarnation, NodeId};
use crate::replica::StateMachine;
use crate::wire::{Frame, Message};

/// Bound on the increase of the term by one message, so that a single frame cannot use up all terms.
const TERM_STEP_MAX: u64 = 1 << 32;

/// The reason why a frame was discarded. The node remains usable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// The frame cannot be decoded.
    #[error("malformed consensus frame: {0}")]
    Malformed(#[from] DecodeError),
    /// The sender belongs to another cluster, or to this one before or after a rebuild of its quorum.
    #[error(
        "the frame is from another cluster, or the quorum was rebuilt; the sender must join as a new node"
    )]
    WrongCluster,
    /// The frame is for another node.
    #[error("the frame is for node {0}, not for this node")]
    WrongReceiver(NodeId),
    /// The sender was removed from the cluster.
    #[error("node {0} was removed from the cluster; it must join as a new node")]
    Removed(NodeId),
    /// No correct peer sends this message to a node in this state.
    #[error("protocol violation: {0}; a data directory may have been cloned, wiped or rolled back")]
    Violation(&'static str),
    /// The leader holds an acknowledgement from this node for entries that its log lacks.
    #[error("this node lacks entries that it has acknowledged; its data directory was cloned or rolled back")]
    EntriesLost,
    /// A leader's snapshot is corrupt or too large.
    #[error("cannot install the leader's snapshot: {0}")]
    Snapshot(String),
    /// A leader's snapshot is intact, but this release cannot decode it. The node cannot catch up.
    #[error("cannot decode the leader's snapshot: {0}")]
    UndecodableSnapshot(String),
    /// A peer has proposed a request at which some member would halt.
    #[error("the sender has proposed a request that not every member could decode")]
    UndecodableProposal,
}

pub(super) fn require(valid: bool, violation: &'static str) -> Result<(), ReceiveError> {
    if valid { Ok(()) } else { Err(ReceiveError::Violation(violation)) }
}

impl<M: StateMachine> Node<M> {
    /// Handles a frame from the node that the transport has authenticated as `from`.
    ///
    /// # Errors
    /// If the frame is invalid, or its sender is not entitled to send it. Late and duplicate frames are not
    /// errors.
    pub fn receive(&mut self, now: Instant, from: NodeId, frame: &[u8]) -> Result<(), ReceiveError> {
        if self.undecodable.is_some() {
            return Ok(());
        }
        let Frame { cluster, to, message } = Frame::decode(frame)?;
        if cluster != self.cluster() {
            return Err(ReceiveError::WrongCluster);
        }
        if to != self.id() {
            return Err(ReceiveError::WrongReceiver(to));
        }
        if self.members().is_removed(from) {
            return Err(ReceiveError::Removed(from));
        }
        require(from != self.id(), "a peer has this node's id")?;
        self.set_time(now);
        let result = self.handle(from, message);
        self.advance();
        result
    }

    /// Handles a message. An unknown sender may be a leader that joined after the applied index, so it may
    /// replicate to this node, but it gets no entry in any table.
    pub(super) fn handle(&mut self, from: NodeId, message: Message) -> Result<(), ReceiveError> {
        let now = self.timer.now;
        match message {
            Message::Raft(message) => self.handle_raft(from, *message)?,
            Message::Chunk { id, offset, data } => self.handle_chunk(from, id, offset, data)?,
            Message::ReadIndex { mark, index } => self.reads.confirm(mark, index),
            _ if self.members().get(from).is_none() => {}
            Message::Forward(operation) => {
                let proposer = match &operation {
                    Operation::Request(origin, _) => Some(origin.node),
                    Operation::Begin { incarnation, .. } => Some(incarnation.node),
                    _ => None,
                };
                require(proposer == Some(from), "an operation that the sender may not propose")?;
                // `propose` has checked this node's own requests.
                if let Operation::Request(_, request) = &operation
                    && from != self.id()
                    && !self.replica.can_all_members_decode(request)
                {
                    return Err(ReceiveError::UndecodableProposal);
                }
                self.append(&operation);
            }
            Message::ReadRequest(mark) => self.handle_read_request(from, mark),
            Message::ChunkAck { id, received_bytes } => self.handle_chunk_ack(from, id, received_bytes),
            Message::LeaseRequest { number, sent, remaining } => {
                let incarnation = Incarnation { node: from, number };
                if self.grantor.request(now, self.replica.members(), incarnation, remaining) {
                    if remaining.is_zero() && self.leader_id().is_none() {
                        self.grantor.excuse(now, from);
                    }
                    let (commit, commit_term) = self.raw.raft.raft_log.commit_info();
                    self.send(from, Message::LeaseGrant { number, sent, commit, commit_term });
                }
            }
            // A grant for an earlier process may carry any time, and is for another incarnation.
            Message::LeaseGrant { sent, .. } if sent > now => {}
            Message::LeaseGrant { number, sent, commit, commit_term } => {
                // The leader may have failed before it told this node, and an election can outlast a lease.
                self.raw.raft.raft_log.maybe_commit(commit, commit_term);
                let start = if self.planted.is(Bug::LeaseFromReceipt) { now } else { sent };
                self.holder.granted(from, number, start, commit);
                self.refresh_lease();
            }
            Message::LeaseReport(report) => self.handle_report(from, report),
        }
        Ok(())
    }

    /// Passes a message to Raft, unless it would trip one of that crate's assertions.
    fn handle_raft(&mut self, from: NodeId, mut message: eraftpb::Message) -> Result<(), ReceiveError> {
        let term = self.raw.raft.term;
        let last_index = self.raw.raft.raft_log.last_index();
        require(message.term <= term + TERM_STEP_MAX, "an implausible term")?;
        match message.msg_type {
            MessageType::MsgAppend if self.journal.is_full() => return Ok(()),
            MessageType::MsgHeartbeat if message.term >= term && message.commit > last_index => {
                return Err(ReceiveError::EntriesLost);
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if message.term == term => {
                if let Some(leader) = &mut self.leader {
                    require(message.index <= last_index, "a follower answers entries that were never sent")?;
                    if self.replica.members().get(from).is_some() {
                        leader.heard_from(self.timer.now, from);
                    }
                    if message.msg_type == MessageType::MsgHeartbeatResponse {
                        self.skip_committed(from, message.commit.min(last_index));
                    } else if message.reject && !self.limit_rejection(from, &mut message) {
                        return Ok(());
                    }
                }
            }
            MessageType::MsgRequestPreVote if self.ignores_pre_votes() => return Ok(()),
            MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgTimeoutNow
                if !self.may_campaign() =>
            {
                return Ok(());
            }
            MessageType::MsgRequestVoteResponse if message.term == term && !message.reject => {
                self.resume_candidacy(from);
            }
            _ => {}
        }
        (message.from, message.to) = (from.get(), self.id().get());
        // The only possible error is a response from a node that is not a member yet, which is ignored.
        let _ = self.raw.step(message);
        if let Some(progress) =
            self.raw.raft.prs().get(from.get()).filter(|_| self.raw.raft.state == StateRole::Leader)
        {
            assert!(progress.next_idx > progress.matched, "replication resumes at an acknowledged entry");
        }
        Ok(())
    }

    /// Keeps a rejected append from moving the replication back to entries that `follower` has acknowledged since.
    /// Returns false if the whole rejection is obsolete.
    ///
    /// Suppose that leader A sends entries 5 and 6 to B, and 6 arrives first. B rejects 6 with the hint that its log
    /// ends at 4, and then acknowledges 5. If A receives the rejection last, while it probes B, release 0.7 of the
    /// `raft` crate follows the hint. A would send entry 5 again, or a whole snapshot if it has compacted entry 4.
    fn limit_rejection(&self, follower: NodeId, rejection: &mut eraftpb::Message) -> bool {
        let raft = &self.raw.raft;
        let Some(progress) = raft.prs().get(follower.get()) else { return true };
        if self.planted.is(Bug::LateRejectionRewinds) {
            return true;
        }
        // The crate lowers a hint that has a term. That search must precede the limit, so it is done here.
        if rejection.log_term > 0 {
            (rejection.reject_hint, _) =
                raft.raft_log.find_conflict_by_term(rejection.reject_hint, rejection.log_term);
            rejection.log_term = 0;
        }
        rejection.reject_hint = rejection.reject_hint.max(progress.matched);
        rejection.index > progress.matched
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::testing::Cluster;
    use crate::{Config, Request};

    /// Removes all frames from the network, and returns those that are Raft messages of `kind` for node `to`.
    fn take(cluster: &mut Cluster, to: u64, kind: MessageType) -> Vec<(eraftpb::Message, Vec<u8>)> {
        cluster.collect();
        let frames = cluster.frames.drain(..).filter(|(_, transmit)| transmit.to.get() == to);
        let messages =
            frames.filter_map(|(_, transmit)| match Frame::decode(&transmit.frame).unwrap().message {
                Message::Raft(message) if message.msg_type == kind => Some((*message, transmit.frame)),
                _ => None,
            });
        messages.collect()
    }

    /// Node 1 sends 4 entries to node 2, which receives the first one last. The responses are reordered too: the
    /// acknowledgement of the first entry, the rejection of the fourth, and then that of the one at position `late`.
    fn reorder(late: usize, planted: Option<Bug>) {
        let mut cluster = Cluster::new();
        (0..40).for_each(|_| cluster.tick());
        cluster.settle();
        let [leader, follower] = [1, 2].map(|id| NodeId::new(id).unwrap());
        let node = &mut cluster.nodes[0].0;
        node.planted = Config { planted, ..Config::default() }.planted();
        let first_index = node.status().last_index + 1;
        for _ in 0..4 {
            node.propose(cluster.now, Request::Command(Bytes::new())).unwrap();
        }
        let mut appends = take(&mut cluster, 2, MessageType::MsgAppend);
        assert_eq!(appends.len(), 4);
        appends.rotate_left(1);
        appends.iter().for_each(|(_, frame)| cluster.deliver(leader, 2, frame));
        cluster.persist(1);
        let mut responses = take(&mut cluster, 1, MessageType::MsgAppendResponse);
        responses.rotate_right(1);
        let rejections: Vec<_> = responses.iter().map(|(response, _)| response.reject).collect();
        assert_eq!(rejections, [false, true, true, true]);

        cluster.deliver(follower, 1, &responses[0].1);
        cluster.deliver(follower, 1, &responses[3].1);
        // The crate ignores a rejection unless it is for the current probe, which a heartbeat response can advance.
        cluster.nodes[0].0.skip_committed(follower, responses[late].0.index);
        cluster.deliver(follower, 1, &responses[late].1);
        let probes = take(&mut cluster, 2, MessageType::MsgAppend);
        assert!(
            !probes.is_empty() && probes.iter().all(|(probe, _)| probe.index >= first_index),
            "{probes:?}"
        );

        (0..10).for_each(|_| cluster.tick());
        assert!(cluster.nodes[1].0.status().applied_index >= first_index + 3);
    }

    #[test]
    fn a_late_rejection_does_not_resend_acknowledged_entries() {
        for late in [1, 2] {
            reorder(late, None);
            let panic =
                std::panic::catch_unwind(|| reorder(late, Some(Bug::LateRejectionRewinds))).unwrap_err();
            assert_eq!(panic.downcast_ref(), Some(&"replication resumes at an acknowledged entry"));
        }
    }
}
