//! The contents of log entries.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

use crate::codec::{DecodeError, Put, Reader, Result, require};
use crate::ids::{Incarnation, NodeId};
use crate::profile::Profile;

/// The size of the largest command.
pub const COMMAND_BYTES_MAX: usize = 1 << 20;
/// The size of the largest data of a [`Request::Admit`].
pub const ADMISSION_BYTES_MAX: usize = 16 << 10;
/// The size of the largest encoded [`Operation`].
pub const OPERATION_BYTES_MAX: usize = COMMAND_BYTES_MAX + 64;

/// A change that any member may propose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A command for the state machine, of at most [`COMMAND_BYTES_MAX`].
    Command(Bytes),
    /// Adds a learner, and returns its id. The new node then calls [`prepare_join`](crate::prepare_join).
    Join(Profile),
    /// Adds a learner if [`StateMachine::admit`](crate::StateMachine::admit) accepts the data, atomically with
    /// that call.
    Admit(Profile, Bytes),
    /// Changes the profile of a member.
    SetProfile(NodeId, Profile),
    /// Marks a member as leaving and revokes its lease. The leader replaces it as a voter, and removes it
    /// after its lease has expired.
    Remove(NodeId),
}

/// Identifies a proposal in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub node: NodeId,
    /// Counts the starts of the node.
    pub boot: u64,
    pub sequence: u64,
    /// The proposer no longer waits for any proposal with a lower sequence number.
    pub floor: u64,
}

/// A log entry. All but `Request` are conditional on the state, so a duplicate has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// The first entry of a leader.
    Empty,
    Request(Origin, Request),
    /// Begins an incarnation, if its predecessor has ended.
    Begin {
        incarnation: Incarnation,
        boot: u64,
    },
    /// Makes the voters refuse to renew a lease.
    Revoke(Incarnation),
    /// Ends an incarnation, if the voters that confirmed the expiry are still the voters.
    End {
        incarnation: Incarnation,
        voters_version: u64,
    },
    Promote(NodeId),
    Demote(NodeId),
    /// Removes a leaving learner whose incarnation has ended.
    Drop(NodeId),
}

impl Operation {
    /// Returns true if Raft must treat the entry as a configuration change. Learners do not affect quorums.
    pub fn changes_voters(&self) -> bool {
        matches!(self, Self::Promote(_) | Self::Demote(_))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Empty => &mut out,
            Self::Request(origin, request) => {
                out.u8(1).node(origin.node).u64(origin.boot).u64(origin.sequence).u64(origin.floor);
                match request {
                    Request::Command(command) => out.u8(1).bytes(command),
                    Request::Join(profile) => profile.encode(out.u8(2)),
                    Request::SetProfile(node, profile) => profile.encode(out.u8(3).node(*node)),
                    Request::Remove(node) => out.u8(4).node(*node),
                    Request::Admit(profile, data) => profile.encode(out.u8(5)).bytes(data),
                }
            }
            Self::Begin { incarnation, boot } => out.u8(2).incarnation(*incarnation).u64(*boot),
            Self::Revoke(incarnation) => out.u8(3).incarnation(*incarnation),
            Self::End { incarnation, voters_version } => {
                out.u8(4).incarnation(*incarnation).u64(*voters_version)
            }
            Self::Promote(node) => out.u8(5).node(*node),
            Self::Demote(node) => out.u8(6).node(*node),
            Self::Drop(node) => out.u8(7).node(*node),
        };
        out
    }

    /// Decodes an operation. A command shares the memory of `bytes`.
    pub fn decode(bytes: &Bytes) -> Result<Self> {
        if bytes.is_empty() {
            return Ok(Self::Empty);
        }
        Reader::all(bytes, |r| {
            Ok(match r.u8()? {
                1 => {
                    let origin = Origin {
                        node: r.node()?,
                        boot: r.number()?,
                        sequence: r.number()?,
                        floor: r.number()?,
                    };
                    let window = origin.floor..origin.floor + PENDING_MAX as u64;
                    require(window.contains(&origin.sequence), "sequence number outside its window")?;
                    let request = match r.u8()? {
                        1 => Request::Command(bytes.slice_ref(r.bytes(COMMAND_BYTES_MAX)?)),
                        2 => Request::Join(Profile::decode(r)?),
                        3 => Request::SetProfile(r.node()?, Profile::decode(r)?),
                        4 => Request::Remove(r.node()?),
                        5 => Request::Admit(
                            Profile::decode(r)?,
                            bytes.slice_ref(r.bytes(ADMISSION_BYTES_MAX)?),
                        ),
                        _ => return Err(DecodeError("unknown request")),
                    };
                    Self::Request(origin, request)
                }
                2 => Self::Begin { incarnation: r.incarnation()?, boot: r.number()? },
                3 => Self::Revoke(r.incarnation()?),
                4 => Self::End { incarnation: r.incarnation()?, voters_version: r.number()? },
                5 => Self::Promote(r.node()?),
                6 => Self::Demote(r.node()?),
                7 => Self::Drop(r.node()?),
                _ => return Err(DecodeError("unknown operation")),
            })
        })
    }

    /// Returns the operation of an entry that was validated when it was received or loaded.
    pub fn of(entry: &Entry) -> Self {
        Self::decode(payload(entry)).expect("entries are validated before they enter the log")
    }
}

/// Returns the encoded operation of an entry.
///
/// The `raft` crate parses the data of a configuration change as protobuf. Such an entry has its operation in
/// the context and no data, so that the protobuf decoder never sees bytes from a peer.
pub fn payload(entry: &Entry) -> &Bytes {
    if entry.entry_type == EntryType::EntryNormal { &entry.data } else { &entry.context }
}

/// Appends the term and the operation of an entry. The index follows from its position.
pub fn encode(entry: &Entry, out: &mut Vec<u8>) {
    out.u64(entry.term).bytes(payload(entry));
}

/// Decodes and validates the entry at `index`.
pub fn decode(r: &mut Reader<'_>, index: u64) -> Result<Entry> {
    from_payload(index, r.number()?, r.bytes(OPERATION_BYTES_MAX)?)
}

/// Validates an encoded operation, and returns its entry.
pub fn from_payload(index: u64, term: u64, payload: &[u8]) -> Result<Entry> {
    let mut entry = Entry { index, term, ..Entry::default() };
    let bytes = Bytes::copy_from_slice(payload);
    if Operation::decode(&bytes)?.changes_voters() {
        entry.entry_type = EntryType::EntryConfChange;
        entry.context = bytes;
    } else {
        entry.data = bytes;
    }
    Ok(entry)
}

/// Returns the size of an entry for limits and budgets, including an allowance for its header.
pub fn size_bytes(entry: &Entry) -> u64 {
    payload(entry).len() as u64 + 32
}

/// Bound on the pending reads of a node, and on the distance between its oldest and its newest pending
/// proposal. The latter bounds the deduplication table.
pub const PENDING_MAX: usize = 1024;
