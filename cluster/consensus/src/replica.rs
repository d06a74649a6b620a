//! The replicated state: the caller's state machine, the membership and the deduplication table.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::eraftpb::Entry;

use crate::codec::{self, Put, Reader, require};
use crate::config::{Bug, Planted};
use crate::entry::{Operation, Origin, PENDING_MAX, Request};
use crate::ids::{ClusterId, NodeId};
use crate::membership::{MEMBERS_MAX, Membership, MembershipError, Notice};
use crate::profile::Profile;

/// Identifies a snapshot or a backup. The version of its format is that of the state machine inside it.
const MAGIC: [u8; 8] = *b"ASHRAFT1";

/// The caller's replicated state. Its methods must be deterministic.
///
/// Cloning must be cheap: the node clones the state, so that another thread can encode it.
pub trait StateMachine: Clone + Send + 'static {
    /// The result of a command.
    type Output;

    /// Applies `batch` in order, and returns one output for each [`Input::Command`]. Batch boundaries differ
    /// between nodes and must not affect the state. Each command has passed [`Self::check_command`], and must yield an
    /// output even if it is invalid.
    fn apply(&mut self, batch: &[Committed]) -> Vec<Self::Output>;

    /// Checks that this release can decode a command. A node halts at a committed one that fails, because other
    /// nodes may have applied it.
    ///
    /// # Errors
    /// A description of the problem.
    fn check_command(_data: &[u8]) -> Result<(), String> {
        Ok(())
    }

    /// Checks that this release can decode the data of a [`Request::Admit`]; see [`Self::check_command`].
    ///
    /// # Errors
    /// A description of the problem.
    fn check_admission(_data: &[u8]) -> Result<(), String> {
        Ok(())
    }

    /// Returns true if every member can decode a command, now and in all later states. No other enters the log.
    fn can_all_members_decode(&self, command: &[u8]) -> bool {
        Self::check_command(command).is_ok()
    }

    /// Decides a [`Request::Admit`] in log order. On success, `node` becomes a member, and [`Notice::Joined`]
    /// follows. Returns the member that it replaces, if any, which then leaves. That one must have no lease.
    ///
    /// # Errors
    /// The reason to decline. The state must then be unchanged.
    fn admit(&mut self, node: NodeId, data: &[u8]) -> Result<Option<NodeId>, String> {
        let _ = (node, data);
        Err("this cluster admits no nodes".to_owned())
    }

    /// Called when a quorum is rebuilt from this state, before the entries that are not known to be committed. The former
    /// quorum may have committed others in their place.
    fn leave_committed(&mut self) {}

    /// Called when a quorum is rebuilt from this state, before the notices about its former members. Those are not part
    /// of the former quorum's log.
    fn leave_quorum(&mut self) {}

    /// Returns the version of the rules and the encoding. A node takes a snapshot when it changes, so that a release
    /// which lacks the new version fails to restore it, instead of misreading the log.
    fn version(&self) -> u16 {
        1
    }

    /// Returns a number that increases when earlier states and commands must not remain in the store, as when a key
    /// was destroyed. A node then takes a snapshot, and has the store erase everything before it.
    fn purges(&self) -> u64 {
        0
    }

    /// Appends the encoded state to `out`.
    fn snapshot(&self, out: &mut Vec<u8>);

    /// Decodes the bytes that [`Self::snapshot`] appended.
    ///
    /// # Errors
    /// A description of the problem, if the bytes are invalid.
    fn restore(bytes: &[u8]) -> Result<Self, String>;
}

/// An input of the state machine, with its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The log index. The notices of a rebuild share one index.
    pub index: u64,
    /// The input.
    pub input: Input,
}

/// An input of the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A proposed command, which is delivered at most once.
    Command {
        /// The node that proposed it.
        proposer: NodeId,
        /// The command.
        data: Bytes,
    },
    /// A change of membership.
    Notice(Notice),
}

/// The result of a committed [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply<T> {
    /// The output of a command.
    Output(T),
    /// The id of the member that a request added or changed, or the reason why it had no effect.
    Member(Result<NodeId, MembershipError>),
    /// The reason why the state machine declined a [`Request::Admit`].
    Declined(String),
}

/// A log entry that the state machine cannot decode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("log entry {index}: {cause}")]
pub struct UndecodableEntry {
    /// The log index.
    pub index: u64,
    /// The state machine's description of the problem.
    pub cause: String,
}

/// The proposals of one process that were applied and may still be retried.
#[derive(Clone, Default)]
struct Session {
    boot: u64,
    floor: u64,
    /// Within `floor..floor + PENDING_MAX`, which the decoder of operations guarantees.
    applied: BTreeSet<u64>,
}

impl Session {
    /// Records a proposal. Returns false for a duplicate, and for a proposal that its process has abandoned.
    fn admit(&mut self, origin: Origin) -> bool {
        if origin.boot > self.boot {
            *self = Self { boot: origin.boot, ..Self::default() };
        }
        if origin.boot < self.boot || origin.sequence < self.floor {
            return false;
        }
        if origin.floor > self.floor {
            self.floor = origin.floor;
            self.applied = self.applied.split_off(&origin.floor);
        }
        self.applied.insert(origin.sequence)
    }
}

/// The results of applying entries.
pub struct Applied<T> {
    pub replies: Vec<(Origin, Reply<T>)>,
    /// The members whose role changed, in log order, with their new role: voter, learner or none.
    pub roles: Vec<(NodeId, Option<bool>)>,
    /// False if all entries were commands or empty.
    pub changed_members: bool,
    /// The entry at which applying stopped. Neither it nor a later one had any effect.
    pub undecodable: Option<UndecodableEntry>,
}

/// The state that results from the log up to an index.
#[derive(Clone)]
pub struct Replica<M> {
    index: u64,
    term: u64,
    members: Membership,
    sessions: BTreeMap<NodeId, Session>,
    machine: M,
}

impl<M: StateMachine> Replica<M> {
    /// Returns the state before the first entry.
    pub fn new(machine: M) -> Self {
        Self { index: 0, term: 0, members: Membership::default(), sessions: BTreeMap::new(), machine }
    }

    pub fn index(&self) -> u64 {
        self.index
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    pub fn members(&self) -> &Membership {
        &self.members
    }

    pub fn machine(&self) -> &M {
        &self.machine
    }

    pub fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    pub fn into_machine(self) -> M {
        self.machine
    }

    /// Returns true if no member would halt at `request`.
    pub fn can_all_members_decode(&self, request: &Request) -> bool {
        match request {
            Request::Command(data) => self.machine.can_all_members_decode(data),
            other => Self::check_encoding(other).is_ok(),
        }
    }

    fn check_encoding(request: &Request) -> Result<(), String> {
        match request {
            Request::Command(data) => M::check_command(data),
            Request::Admit(_, data) => M::check_admission(data),
            Request::Join(_) | Request::SetProfile(..) | Request::Remove(_) => Ok(()),
        }
    }

    /// Applies the entries that follow the applied index, in as few batches as possible.
    pub fn apply(&mut self, entries: &[Entry], planted: Planted) -> Applied<M::Output> {
        let mut applied =
            Applied { replies: Vec::new(), roles: Vec::new(), changed_members: false, undecodable: None };
        let mut batch = Vec::new();
        let mut origins = Vec::new();
        for entry in entries {
            assert_eq!(entry.index, self.index + 1, "entries are applied in order");
            let operation = Operation::of(entry);
            if let Operation::Request(_, request) = &operation
                && let Err(cause) = Self::check_encoding(request)
            {
                applied.undecodable = Some(UndecodableEntry { index: entry.index, cause });
                break;
            }
            (self.index, self.term) = (entry.index, entry.term);
            applied.changed_members |=
                !matches!(operation, Operation::Empty | Operation::Request(_, Request::Command(_)));
            let input = match operation {
                Operation::Request(origin, _) if !self.admit(origin) && !planted.is(Bug::NoDeduplication) => {
                    None
                }
                Operation::Request(origin, request) => {
                    if matches!(request, Request::Admit(..)) {
                        self.deliver(&mut batch, &mut origins, &mut applied);
                    }
                    let (input, reply) = self.apply_request(origin.node, request);
                    match reply {
                        Some(reply) => applied.replies.push((origin, reply)),
                        None => origins.push(origin),
                    }
                    input
                }
                operation => {
                    let version = self.members.voters_version();
                    let notice = self.members.apply(&operation);
                    if let Operation::Promote(node) | Operation::Demote(node) = operation
                        && version != self.members.voters_version()
                    {
                        applied.roles.push((node, Some(self.members.is_voter(node))));
                    }
                    notice.map(Input::Notice)
                }
            };
            match input {
                Some(Input::Notice(Notice::Joined(node))) => applied.roles.push((node, Some(false))),
                Some(Input::Notice(Notice::Removed(node))) => {
                    self.sessions.remove(&node);
                    applied.roles.push((node, None));
                }
                _ => {}
            }
            batch.extend(input.map(|input| Committed { index: entry.index, input }));
        }
        self.deliver(&mut batch, &mut origins, &mut applied);
        applied
    }

    /// Passes the collected inputs to the state machine. `origins` are those of the commands among them.
    fn deliver(
        &mut self,
        batch: &mut Vec<Committed>,
        origins: &mut Vec<Origin>,
        applied: &mut Applied<M::Output>,
    ) {
        if !batch.is_empty() {
            let outputs = self.machine.apply(&std::mem::take(batch));
            assert_eq!(outputs.len(), origins.len(), "a state machine returns one output per command");
            applied.replies.extend(origins.drain(..).zip(outputs.into_iter().map(Reply::Output)));
        }
    }

    fn admit(&mut self, origin: Origin) -> bool {
        self.members.get(origin.node).is_some() && self.sessions.entry(origin.node).or_default().admit(origin)
    }

    /// Returns the input for the state machine, and the result unless the request is a command.
    fn apply_request(
        &mut self,
        proposer: NodeId,
        request: Request,
    ) -> (Option<Input>, Option<Reply<M::Output>>) {
        let changed = |result| (None, Some(Reply::Member(result)));
        let profile = match request {
            Request::Command(data) => return (Some(Input::Command { proposer, data }), None),
            Request::SetProfile(node, profile) => {
                return changed(self.members.set_profile(node, profile).map(|()| node));
            }
            Request::Remove(node) => return changed(self.members.mark_leaving(node).map(|()| node)),
            Request::Join(profile) => profile,
            Request::Admit(profile, data) => {
                match self.members.next_id().map(|node| self.machine.admit(node, &data)) {
                    Ok(Err(reason)) => return (None, Some(Reply::Declined(reason))),
                    // It may have left already. It is not the only voter, because this entry was committed without it.
                    Ok(Ok(Some(replaced))) => drop(self.members.mark_leaving(replaced)),
                    Ok(Ok(None)) | Err(_) => {}
                }
                profile
            }
        };
        let result = self.members.join(profile);
        (result.ok().map(|node| Input::Notice(Notice::Joined(node))), Some(Reply::Member(result)))
    }

    /// Makes one node the only member, at the next index and term. See [`Membership::reset`].
    pub fn reset(&mut self, survivor: Option<NodeId>, profile: Profile) -> NodeId {
        (self.index, self.term) = (self.index + 1, self.term + 1);
        self.sessions.clear();
        self.machine.leave_quorum();
        let (node, notices) = self.members.reset(survivor, profile);
        let committed = |notice| Committed { index: self.index, input: Input::Notice(notice) };
        self.machine.apply(&notices.into_iter().map(committed).collect::<Vec<_>>());
        node
    }

    /// Returns a snapshot, which ends with its checksum.
    pub fn encode(&self, cluster: ClusterId) -> Bytes {
        let mut out = MAGIC.to_vec();
        out.cluster(cluster).u64(self.index).u64(self.term);
        self.members.encode(&mut out);
        out.length(self.sessions.len());
        for (node, session) in &self.sessions {
            out.node(*node).u64(session.boot).u64(session.floor).length(session.applied.len());
            for sequence in &session.applied {
                out.u64(*sequence);
            }
        }
        self.machine.snapshot(&mut out);
        codec::seal(out).into()
    }

    /// Decodes a snapshot. The error describes why it is invalid.
    pub fn decode(bytes: &[u8], planted: Planted) -> Result<(ClusterId, Self), String> {
        let header = || -> codec::Result<_> {
            let mut r = Reader::new(codec::unseal(bytes)?);
            require(r.array()? == MAGIC, "unknown format")?;
            let cluster = r.cluster()?;
            let index = r.number()?;
            let term = r.number()?;
            require(index > 0 && term > 0, "index or term 0")?;
            let members = Membership::decode(&mut r)?;
            let sessions = decode_sessions(&mut r, &members)?;
            Ok((cluster, index, term, members, sessions, r.rest()))
        };
        let (cluster, index, term, members, mut sessions, rest) =
            header().map_err(|error| error.to_string())?;
        if planted.is(Bug::SnapshotForgetsSessions) {
            sessions.clear();
        }
        Ok((cluster, Self { index, term, members, sessions, machine: M::restore(rest)? }))
    }
}

fn decode_sessions(r: &mut Reader<'_>, members: &Membership) -> codec::Result<BTreeMap<NodeId, Session>> {
    let mut sessions = BTreeMap::new();
    for _ in 0..r.length(MEMBERS_MAX)? {
        let node = r.node()?;
        let boot = r.number()?;
        let floor = r.number()?;
        require(members.get(node).is_some(), "a session of an unknown node")?;
        let applied: BTreeSet<u64> =
            (0..r.length(PENDING_MAX)?).map(|_| r.number()).collect::<Result<_, _>>()?;
        let window = floor..floor + PENDING_MAX as u64;
        require(
            applied.iter().all(|sequence| window.contains(sequence)),
            "sequence number outside its window",
        )?;
        sessions.insert(node, Session { boot, floor, applied });
    }
    Ok(sessions)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(boot: u64, sequence: u64, floor: u64) -> Origin {
        Origin { node: NodeId::new(1).unwrap(), boot, sequence, floor }
    }

    #[test]
    fn a_session_admits_each_proposal_once_in_bounded_memory() {
        let mut session = Session::default();
        assert!(session.admit(origin(1, 2, 1)) && session.admit(origin(1, 1, 1)));
        assert!(!session.admit(origin(1, 2, 2)));
        for sequence in 4..10_000 {
            assert!(session.admit(origin(1, sequence, sequence)));
        }
        assert_eq!(session.applied.len(), 1);
        assert!(!session.admit(origin(1, 3, 1)), "abandoned");
        assert!(session.admit(origin(2, 1, 1)));
        assert!(!session.admit(origin(1, 10_000, 10_000)), "of an earlier process");
    }
}
