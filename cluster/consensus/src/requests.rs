//! The proposals and reads that this process waits for.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_env::Instant;

use crate::entry::{ADMISSION_BYTES_MAX, COMMAND_BYTES_MAX, Operation, Origin, PENDING_MAX, Request};
use crate::ids::{NodeId, ProposalId, ReadId};
use crate::replica::Reply;
use crate::wire::ReadMark;

/// Bound on the size of the pending commands of a node.
const PENDING_BYTES_MAX: usize = 16 << 20;
/// The time before a proposal is sent again to the same leader.
const PROPOSAL_RETRY: Duration = Duration::from_millis(500);
/// The time before a read index is requested again from the same leader.
const READ_RETRY: Duration = Duration::from_millis(100);

/// The reason why a request definitely had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// A command or the name of a failure domain exceeds its limit.
    #[error("the request is too large; nothing was changed")]
    TooLarge,
    /// Some member could not decode the request.
    #[error("not every member could decode the request; nothing was changed")]
    Undecodable,
    /// Too many requests are pending.
    #[error("too many requests are pending on this node; nothing was changed, try again")]
    Busy,
    /// The node was removed.
    #[error("this node was removed from the cluster; nothing was changed, use another node")]
    Removed,
    /// The timeout passed without a leader, or without the confirmation of a read.
    #[error("this node cannot reach a majority of the voters; nothing was changed, try another node")]
    Unavailable,
    /// A write to this node's store failed.
    #[error("this node cannot write to its Raft store; nothing was changed")]
    WriteFailed,
}

/// The end of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<T> {
    /// It was committed, and applied exactly once.
    Applied(Reply<T>),
    /// It was never sent or was withdrawn, and will never be applied.
    Rejected(Rejection),
    /// It timed out or a write failed after it was sent. It was applied once, will be applied once, or will never be applied.
    Unknown,
}

/// The term of the leader that a request was last sent to, and the time to send it again.
#[derive(Clone, Copy)]
struct Attempt {
    term: u64,
    retry_at: Instant,
}

fn is_due(attempt: Option<Attempt>, now: Instant, term: u64) -> bool {
    attempt.is_none_or(|attempt| attempt.term != term || now >= attempt.retry_at)
}

struct Proposal {
    request: Request,
    deadline: Instant,
    attempt: Option<Attempt>,
    /// The term of the first attempt.
    first_term: Option<u64>,
}

fn size_bytes(request: &Request) -> usize {
    if let Request::Command(data) | Request::Admit(_, data) = request { data.len() } else { 0 }
}

pub struct Proposals {
    node: NodeId,
    boot: u64,
    last: u64,
    pending: BTreeMap<u64, Proposal>,
    pending_bytes: usize,
}

impl Proposals {
    pub fn new(node: NodeId, boot: u64) -> Self {
        Self { node, boot, last: 0, pending: BTreeMap::new(), pending_bytes: 0 }
    }

    fn floor(&self) -> u64 {
        self.pending.keys().next().copied().unwrap_or(self.last + 1)
    }

    pub fn add(&mut self, request: Request, deadline: Instant) -> Result<ProposalId, Rejection> {
        let fits = match &request {
            Request::Command(command) => command.len() <= COMMAND_BYTES_MAX,
            Request::Join(profile) | Request::SetProfile(_, profile) => profile.is_valid(),
            Request::Admit(profile, data) => profile.is_valid() && data.len() <= ADMISSION_BYTES_MAX,
            Request::Remove(_) => true,
        };
        if !fits {
            return Err(Rejection::TooLarge);
        }
        let bytes = self.pending_bytes + size_bytes(&request);
        if self.last + 1 - self.floor() >= PENDING_MAX as u64 || bytes > PENDING_BYTES_MAX {
            return Err(Rejection::Busy);
        }
        (self.last, self.pending_bytes) = (self.last + 1, bytes);
        self.pending.insert(self.last, Proposal { request, deadline, attempt: None, first_term: None });
        Ok(ProposalId(self.last))
    }

    /// Returns the operations to send to the leader of `term`, among the proposals from `first` on.
    pub fn take_due(&mut self, now: Instant, term: u64, first: ProposalId) -> Vec<Operation> {
        let node = self.node;
        let boot = self.boot;
        let floor = self.floor();
        let due =
            self.pending.range_mut(first.0..).filter(|(_, proposal)| is_due(proposal.attempt, now, term));
        due.map(|(&sequence, proposal)| {
            proposal.attempt = Some(Attempt { term, retry_at: now.plus(PROPOSAL_RETRY) });
            proposal.first_term.get_or_insert(term);
            Operation::Request(Origin { node, boot, sequence, floor }, proposal.request.clone())
        })
        .collect()
    }

    /// Removes an applied proposal, if this process waits for it.
    pub fn complete(&mut self, origin: Origin) -> Option<ProposalId> {
        if (origin.node, origin.boot) != (self.node, self.boot) {
            return None;
        }
        self.pending_bytes -= size_bytes(&self.pending.remove(&origin.sequence)?.request);
        Some(ProposalId(origin.sequence))
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Ends all proposals after a failed write. Those that were first sent in `withdrawn_term` are in no log.
    pub fn abort<T>(
        &mut self,
        withdrawn_term: Option<u64>,
    ) -> impl Iterator<Item = (ProposalId, Outcome<T>)> + use<T> {
        self.pending_bytes = 0;
        std::mem::take(&mut self.pending).into_iter().map(move |(sequence, Proposal { first_term, .. })| {
            let is_known = first_term.is_none() || first_term == withdrawn_term;
            (
                ProposalId(sequence),
                if is_known { Outcome::Rejected(Rejection::WriteFailed) } else { Outcome::Unknown },
            )
        })
    }

    /// Removes one proposal that has timed out.
    pub fn pop_expired<T>(&mut self, now: Instant) -> Option<(ProposalId, Outcome<T>)> {
        let (sequence, proposal) =
            self.pending.first_entry().filter(|e| now >= e.get().deadline)?.remove_entry();
        self.pending_bytes -= size_bytes(&proposal.request);
        let was_sent = proposal.attempt.is_some();
        let outcome = if was_sent { Outcome::Unknown } else { Outcome::Rejected(Rejection::Unavailable) };
        Some((ProposalId(sequence), outcome))
    }
}

struct Read {
    deadline: Instant,
    /// The index to apply, once the leader has confirmed it.
    index: Option<u64>,
}

pub struct Reads {
    boot: u64,
    last: u64,
    pending: BTreeMap<u64, Read>,
    attempt: Option<Attempt>,
}

impl Reads {
    pub fn new(boot: u64) -> Self {
        Self { boot, last: 0, pending: BTreeMap::new(), attempt: None }
    }

    pub fn add(&mut self, deadline: Instant) -> Result<ReadId, Rejection> {
        if self.pending.len() >= PENDING_MAX {
            return Err(Rejection::Busy);
        }
        (self.last, self.attempt) = (self.last + 1, None);
        self.pending.insert(self.last, Read { deadline, index: None });
        Ok(ReadId(self.last))
    }

    /// Returns the request to send to the leader of `term`. It covers all reads so far.
    pub fn take_due(&mut self, now: Instant, term: u64) -> Option<ReadMark> {
        self.pending
            .values()
            .next_back()
            .filter(|read| read.index.is_none() && is_due(self.attempt, now, term))?;
        self.attempt = Some(Attempt { term, retry_at: now.plus(READ_RETRY) });
        Some(ReadMark { boot: self.boot, sequence: self.last })
    }

    pub fn confirm(&mut self, mark: ReadMark, index: u64) {
        if mark.boot == self.boot {
            for (_, read) in self.pending.range_mut(..=mark.sequence) {
                read.index.get_or_insert(index);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Removes all reads.
    pub fn abort(&mut self) -> impl Iterator<Item = ReadId> + use<> {
        std::mem::take(&mut self.pending).into_keys().map(ReadId)
    }

    /// Removes the oldest read if it can be served or has timed out.
    pub fn pop_finished(&mut self, now: Instant, applied: u64) -> Option<(ReadId, Result<(), Rejection>)> {
        let first = self.pending.first_entry()?;
        let result = match first.get() {
            Read { index: Some(index), .. } if *index <= applied => Ok(()),
            Read { deadline, .. } if now >= *deadline => Err(Rejection::Unavailable),
            _ => return None,
        };
        Some((ReadId(first.remove_entry().0), result))
    }
}

/// The leader's batches of reads, of which one at a time awaits a round of heartbeats.
///
/// Each round has a new context. If a retried request reused one, late heartbeat responses could confirm
/// reads that began after those heartbeats.
#[derive(Default)]
pub struct ReadRounds {
    round: u64,
    current: BTreeMap<NodeId, ReadMark>,
    next: BTreeMap<NodeId, ReadMark>,
}

impl ReadRounds {
    pub fn add(&mut self, node: NodeId, mark: ReadMark) {
        let latest = self.next.entry(node).or_insert(mark);
        *latest = mark.max(*latest);
    }

    /// Starts a round if one is needed and none is in flight. Returns its context.
    pub fn start(&mut self) -> Option<[u8; 8]> {
        if !self.current.is_empty() || self.next.is_empty() {
            return None;
        }
        (self.round, self.current) = (self.round + 1, std::mem::take(&mut self.next));
        Some(self.round.to_le_bytes())
    }

    /// Returns the reads that the round with this context confirms.
    pub fn finish(&mut self, context: &[u8]) -> BTreeMap<NodeId, ReadMark> {
        if context == self.round.to_le_bytes() { std::mem::take(&mut self.current) } else { BTreeMap::new() }
    }
}
