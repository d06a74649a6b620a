//! The frames that nodes exchange. Decoding checks everything that does not depend on the receiver's state.
//!
//! A frame has a version, the cluster id, the receiver's id and one message, encoded with `postcard`. Its size bounds
//! the memory that decoding takes. The transport provides framing, integrity and the sender's id.

use std::time::Duration;

use ashlar_env::Instant;
use bytes::Bytes;
use raft::eraftpb::{self, MessageType};
use serde::{Deserialize, Serialize};

use crate::codec::{DecodeError, NUMBER_MAX, Result, require};
use crate::entry::{self, Operation};
use crate::ids::{ClusterId, Incarnation, NodeId};
use crate::membership::MEMBERS_MAX;

/// The size of the largest frame.
pub const FRAME_BYTES_MAX: usize = (1 << 20) + 4096;
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The budget for the entries of one message. A single entry may exceed it.
pub const APPEND_BYTES: u64 = 256 << 10;
/// Bound on the entries of one message. The `raft` crate counts at least 4 bytes for each.
const ENTRIES_MAX: usize = APPEND_BYTES as usize / 4 + 1;
/// The longest context is the `raft` crate's mark of a leadership transfer.
const CONTEXT_BYTES_MAX: usize = 16;
pub const VERSION: u8 = 100;

/// The Raft messages that may cross the network. The position is the wire code. Proposals, reads and
/// snapshots have messages of their own.
const RAFT_TYPES: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgTimeoutNow,
];

/// Identifies the bytes of a snapshot in transit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferId {
    /// The term of the sending leader.
    pub term: u64,
    pub index: u64,
    pub size_bytes: u64,
    pub checksum: u32,
}

/// Identifies all reads of one process up to a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReadMark {
    pub boot: u64,
    pub sequence: u64,
}

/// A voter's view of the leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub voters_version: u64,
    /// Active incarnations that appear to have lost their lease. Only a hint.
    pub suspected: Vec<Incarnation>,
    /// Revoked incarnations that have no valid grant from this voter, and will never get one.
    pub expired: Vec<Incarnation>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// Without sender and receiver.
    Raft(#[serde(with = "raft_message")] Box<eraftpb::Message>),
    /// An operation for the leader to append, in the format of the log.
    Forward(#[serde(with = "operation")] Operation),
    ReadRequest(ReadMark),
    ReadIndex {
        mark: ReadMark,
        index: u64,
    },
    Chunk {
        id: TransferId,
        offset: u64,
        #[serde(with = "byte_string")]
        data: Bytes,
    },
    ChunkAck {
        id: TransferId,
        received_bytes: u64,
    },
    /// `sent` is on the holder's clock. `remaining` is the validity left of its current lease.
    LeaseRequest {
        number: u64,
        #[serde(with = "InstantFields")]
        sent: Instant,
        remaining: Duration,
    },
    LeaseGrant {
        number: u64,
        #[serde(with = "InstantFields")]
        sent: Instant,
        commit: u64,
        /// The term of the entry at `commit`.
        commit_term: u64,
    },
    LeaseReport(Report),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Instant")]
struct InstantFields(u64);

#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    pub cluster: ClusterId,
    pub to: NodeId,
    pub message: Message,
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        let fields = (VERSION, self.cluster.0.to_le_bytes(), self.to, &self.message);
        let mut out = Vec::with_capacity(96);
        postcard::to_extend(&fields, &mut out).expect("every list has a known length");
        assert!(out.len() <= FRAME_BYTES_MAX, "a frame of {} bytes", out.len());
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        require(bytes.len() <= FRAME_BYTES_MAX, "frame too large")?;
        let fields = bytes.strip_prefix(&[VERSION]).ok_or(DecodeError("unknown protocol version"))?;
        let ((cluster, to, message), rest) = postcard::take_from_bytes::<(_, _, Message)>(fields)
            .map_err(|_| DecodeError("a truncated or invalid message"))?;
        require(rest.is_empty(), "trailing bytes")?;
        require(message.is_in_range(), "a number or a length out of range")?;
        Ok(Self { cluster: ClusterId(u128::from_le_bytes(cluster)), to, message })
    }
}

impl Message {
    /// Checks the numbers that enter arithmetic, and the lengths. The other numbers are only compared.
    fn is_in_range(&self) -> bool {
        match self {
            Self::Chunk { id, offset, data } => {
                are_numbers(&[id.term, id.index, id.size_bytes, *offset])
                    && (1..=CHUNK_BYTES_MAX).contains(&data.len())
                    && offset + data.len() as u64 <= id.size_bytes
            }
            Self::ChunkAck { id, received_bytes } => *received_bytes <= id.size_bytes,
            // The `raft` crate reports term 0 for any index outside the log.
            Self::LeaseGrant { commit, commit_term, .. } => are_numbers(&[*commit]) && *commit_term > 0,
            Self::LeaseReport(report) => report.suspected.len().max(report.expired.len()) <= MEMBERS_MAX,
            // The first two are checked as they are deserialized.
            Self::Raft(_) | Self::Forward(_) => true,
            Self::ReadRequest(_) | Self::ReadIndex { .. } | Self::LeaseRequest { .. } => true,
        }
    }
}

fn are_numbers(numbers: &[u64]) -> bool {
    numbers.iter().all(|number| *number <= NUMBER_MAX)
}

/// Bytes that are copied as a whole, instead of one by one.
mod byte_string {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
        <&[u8]>::deserialize(input).map(Bytes::copy_from_slice)
    }
}

mod operation {
    use serde::de::Error;
    use serde::{Deserializer, Serializer};

    use super::{Operation, byte_string};

    pub fn serialize<S: Serializer>(operation: &Operation, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(&operation.encode())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Operation, D::Error> {
        Operation::decode(&byte_string::deserialize(input)?).map_err(Error::custom)
    }
}

mod raft_message {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{RaftFields, eraftpb};

    pub fn serialize<S: Serializer>(message: &eraftpb::Message, out: S) -> Result<S::Ok, S::Error> {
        RaftFields::of(message).serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Box<eraftpb::Message>, D::Error> {
        RaftFields::deserialize(input)?.validate().map(Box::new).map_err(Error::custom)
    }
}

/// The fields of a Raft message that peers exchange.
#[derive(Serialize, Deserialize)]
struct RaftFields<'a> {
    /// The position in [`RAFT_TYPES`].
    code: usize,
    numbers: [u64; 6],
    reject: bool,
    context: &'a [u8],
    #[serde(borrow)]
    entries: Vec<EntryFields<'a>>,
}

/// An entry, whose index follows from its position.
#[derive(Serialize, Deserialize)]
struct EntryFields<'a> {
    term: u64,
    #[serde(serialize_with = "byte_string::serialize")]
    payload: &'a [u8],
}

impl<'a> RaftFields<'a> {
    fn of(m: &'a eraftpb::Message) -> Self {
        Self {
            code: RAFT_TYPES.iter().position(|kind| *kind == m.msg_type).expect("a type that peers exchange"),
            numbers: [m.term, m.log_term, m.index, m.commit, m.commit_term, m.reject_hint],
            reject: m.reject,
            context: &m.context,
            entries: m
                .entries
                .iter()
                .map(|it| EntryFields { term: it.term, payload: entry::payload(it) })
                .collect(),
        }
    }

    fn validate(self) -> Result<eraftpb::Message> {
        let Self { code, numbers, reject, context, entries } = self;
        let [term, log_term, index, commit, commit_term, reject_hint] = numbers;
        let msg_type = *RAFT_TYPES.get(code).ok_or(DecodeError("unknown Raft message type"))?;
        let is_append = msg_type == MessageType::MsgAppend;
        require(are_numbers(&numbers) && context.len() <= CONTEXT_BYTES_MAX, "out of range")?;
        require(entries.len() <= if is_append { ENTRIES_MAX } else { 0 }, "too many entries")?;
        // The `raft` crate treats term 0 as the mark of a local message, and reports it for any index outside
        // the log, so a log term of 0 would match there.
        require(term > 0 && (log_term > 0 || !is_append), "term 0")?;
        let terms = [log_term].into_iter().chain(entries.iter().map(|it| it.term)).chain([term]);
        require(terms.is_sorted(), "terms decrease")?;
        let entries = (index + 1..).zip(entries).map(|(at, it)| entry::from_payload(at, it.term, it.payload));
        Ok(eraftpb::Message {
            msg_type,
            term,
            log_term,
            index,
            commit,
            commit_term,
            reject,
            reject_hint,
            context: Bytes::copy_from_slice(context),
            entries: entries.collect::<Result<Vec<_>>>()?.into(),
            ..eraftpb::Message::default()
        })
    }
}

/// A frame to send. The transport may lose, duplicate and reorder frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The receiver.
    pub to: NodeId,
    /// At most [`FRAME_BYTES_MAX`](crate::FRAME_BYTES_MAX) bytes.
    pub frame: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Origin, Request};
    use crate::profile::Profile;

    /// `wire.golden` has a line for each frame, with its bytes in hexadecimal. A forwarded operation has the same
    /// encoding as in the log.
    #[test]
    fn the_encoding_of_frames_and_log_entries_is_stable() {
        let [node, other] = [2, 3].map(|number| NodeId::new(number).unwrap());
        let (incarnation, data) = (Incarnation { node, number: 4 }, Bytes::from_static(b"data"));
        let profile = Profile { domain: "rack".into(), eligible: true };
        let requests = [
            Request::Command(data.clone()),
            Request::Join(profile.clone()),
            Request::Admit(profile.clone(), data.clone()),
            Request::SetProfile(other, profile),
            Request::Remove(other),
        ];
        let origin = Origin { node, boot: 5, sequence: 7, floor: 6 };
        let operations = requests.into_iter().map(|request| Operation::Request(origin, request)).chain([
            Operation::Empty,
            Operation::Begin { incarnation, boot: 5 },
            Operation::Revoke(incarnation),
            Operation::End { incarnation, voters_version: 6 },
            Operation::Promote(node),
            Operation::Demote(node),
            Operation::Drop(node),
        ]);
        let raft = RAFT_TYPES.map(|msg_type| {
            let entry = entry::from_payload(4, 8, &Operation::Drop(node).encode()).unwrap();
            Message::Raft(Box::new(eraftpb::Message {
                msg_type,
                term: 9,
                log_term: 7,
                index: 3,
                commit: 2,
                commit_term: 6,
                reject: true,
                reject_hint: 1,
                context: data.clone(),
                entries: Vec::from_iter((msg_type == MessageType::MsgAppend).then_some(entry)).into(),
                ..eraftpb::Message::default()
            }))
        });
        let (mark, sent) = (ReadMark { boot: 1, sequence: 2 }, Instant(300));
        let id = TransferId { term: 1, index: 2, size_bytes: 30, checksum: 4 };
        let expired = vec![Incarnation { node: other, number: 5 }];
        let others = [
            Message::ReadRequest(mark),
            Message::ReadIndex { mark, index: 3 },
            Message::Chunk { id, offset: 5, data },
            Message::ChunkAck { id, received_bytes: 6 },
            Message::LeaseRequest { number: 1, sent, remaining: Duration::new(2, 3) },
            Message::LeaseGrant { number: 1, sent, commit: 2, commit_term: 3 },
            Message::LeaseReport(Report { voters_version: 1, suspected: vec![incarnation], expired }),
        ];
        let frames = operations.map(Message::Forward).chain(raft).chain(others).map(|message| {
            let frame = Frame { cluster: ClusterId(1), to: other, message };
            let bytes = frame.encode();
            assert_eq!(Frame::decode(&bytes), Ok(frame));
            bytes
        });
        ashlar_sim::schema::assert_bytes(frames, include_str!("wire.golden"));
    }
}
