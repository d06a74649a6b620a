//! The frames that nodes exchange. Decoding checks everything that does not depend on the receiver's state.
//!
//! A frame has a version, the cluster id, the receiver's id and one message. The transport provides framing,
//! integrity and the sender's id.

use std::time::Duration;

use ashlar_env::Instant;
use bytes::Bytes;
use raft::eraftpb::{self, MessageType};

use crate::codec::{DecodeError, Put, Reader, Result, require};
use crate::entry::{self, OPERATION_BYTES_MAX, Operation};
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
pub const VERSION: u8 = 2;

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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferId {
    /// The term of the sending leader.
    pub term: u64,
    pub index: u64,
    pub size_bytes: u64,
    pub checksum: u32,
}

/// Identifies all reads of one process up to a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadMark {
    pub boot: u64,
    pub sequence: u64,
}

/// A voter's view of the leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub voters_version: u64,
    /// Active incarnations that appear to have lost their lease. Only a hint.
    pub suspected: Vec<Incarnation>,
    /// Revoked incarnations that have no valid grant from this voter, and will never get one.
    pub expired: Vec<Incarnation>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// Without sender and receiver.
    Raft(Box<eraftpb::Message>),
    /// An operation for the leader to append.
    Forward(Operation),
    ReadRequest(ReadMark),
    ReadIndex {
        mark: ReadMark,
        index: u64,
    },
    Chunk {
        id: TransferId,
        offset: u64,
        data: Bytes,
    },
    ChunkAck {
        id: TransferId,
        received_bytes: u64,
    },
    /// `sent` is on the holder's clock. `remaining` is the validity left of its current lease.
    LeaseRequest {
        number: u64,
        sent: Instant,
        remaining: Duration,
    },
    LeaseGrant {
        number: u64,
        sent: Instant,
        commit: u64,
        /// The term of the entry at `commit`.
        commit_term: u64,
    },
    LeaseReport(Report),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    pub cluster: ClusterId,
    pub to: NodeId,
    pub message: Message,
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(96);
        out.u8(VERSION).cluster(self.cluster).node(self.to);
        match &self.message {
            Message::Raft(message) => encode_raft(message, out.u8(1)),
            Message::Forward(operation) => out.u8(2).bytes(&operation.encode()),
            Message::ReadRequest(mark) => out.u8(3).u64(mark.boot).u64(mark.sequence),
            Message::ReadIndex { mark, index } => out.u8(4).u64(mark.boot).u64(mark.sequence).u64(*index),
            Message::Chunk { id, offset, data } => encode_transfer(id, out.u8(5)).u64(*offset).bytes(data),
            Message::ChunkAck { id, received_bytes } => encode_transfer(id, out.u8(6)).u64(*received_bytes),
            Message::LeaseRequest { number, sent, remaining } => {
                out.u8(7).u64(*number).u64(sent.0).u64(remaining.as_nanos() as u64)
            }
            Message::LeaseGrant { number, sent, commit, commit_term } => {
                out.u8(8).u64(*number).u64(sent.0).u64(*commit).u64(*commit_term)
            }
            Message::LeaseReport(report) => {
                out.u8(9).u64(report.voters_version);
                for list in [&report.suspected, &report.expired] {
                    list.iter().fold(out.length(list.len()), |out, item| out.incarnation(*item));
                }
                &mut out
            }
        };
        assert!(out.len() <= FRAME_BYTES_MAX, "a frame of {} bytes", out.len());
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        require(bytes.len() <= FRAME_BYTES_MAX, "frame too large")?;
        Reader::all(bytes, |r| {
            require(r.u8()? == VERSION, "unknown protocol version")?;
            Ok(Self { cluster: r.cluster()?, to: r.node()?, message: decode_message(r)? })
        })
    }
}

fn decode_message(r: &mut Reader<'_>) -> Result<Message> {
    let mark = |r: &mut Reader<'_>| Ok(ReadMark { boot: r.number()?, sequence: r.number()? });
    let list =
        |r: &mut Reader<'_>| (0..r.length(MEMBERS_MAX)?).map(|_| r.incarnation()).collect::<Result<_>>();
    Ok(match r.u8()? {
        1 => Message::Raft(Box::new(decode_raft(r)?)),
        2 => Message::Forward(Operation::decode(&Bytes::copy_from_slice(r.bytes(OPERATION_BYTES_MAX)?))?),
        3 => Message::ReadRequest(mark(r)?),
        4 => Message::ReadIndex { mark: mark(r)?, index: r.number()? },
        5 => {
            let (id, offset, data) = (decode_transfer(r)?, r.number()?, r.bytes(CHUNK_BYTES_MAX)?);
            require(!data.is_empty() && offset + data.len() as u64 <= id.size_bytes, "chunk out of range")?;
            Message::Chunk { id, offset, data: Bytes::copy_from_slice(data) }
        }
        6 => {
            let (id, received_bytes) = (decode_transfer(r)?, r.number()?);
            require(received_bytes <= id.size_bytes, "acknowledgement out of range")?;
            Message::ChunkAck { id, received_bytes }
        }
        7 => Message::LeaseRequest {
            number: r.number()?,
            sent: Instant(r.u64()?),
            remaining: Duration::from_nanos(r.u64()?),
        },
        8 => {
            let (number, sent, commit, commit_term) =
                (r.number()?, Instant(r.u64()?), r.number()?, r.number()?);
            // The `raft` crate reports term 0 for any index outside the log.
            require(commit_term > 0, "term 0")?;
            Message::LeaseGrant { number, sent, commit, commit_term }
        }
        9 => Message::LeaseReport(Report {
            voters_version: r.number()?,
            suspected: list(r)?,
            expired: list(r)?,
        }),
        _ => return Err(DecodeError("unknown message type")),
    })
}

fn encode_transfer<'a>(id: &TransferId, out: &'a mut Vec<u8>) -> &'a mut Vec<u8> {
    out.u64(id.term).u64(id.index).u64(id.size_bytes).raw(&id.checksum.to_le_bytes())
}

fn decode_transfer(r: &mut Reader<'_>) -> Result<TransferId> {
    let (term, index, size_bytes) = (r.number()?, r.number()?, r.number()?);
    Ok(TransferId { term, index, size_bytes, checksum: u32::from_le_bytes(r.array()?) })
}

fn encode_raft<'a>(m: &eraftpb::Message, out: &'a mut Vec<u8>) -> &'a mut Vec<u8> {
    let code = RAFT_TYPES.iter().position(|kind| *kind == m.msg_type).expect("a type that peers exchange");
    out.u8(code as u8).u64(m.term).u64(m.log_term).u64(m.index).u64(m.commit).u64(m.commit_term);
    out.flag(m.reject).u64(m.reject_hint).bytes(&m.context).length(m.entries.len());
    m.entries.iter().for_each(|entry| entry::encode(entry, out));
    out
}

fn decode_raft(r: &mut Reader<'_>) -> Result<eraftpb::Message> {
    let mut m = eraftpb::Message {
        msg_type: *RAFT_TYPES.get(usize::from(r.u8()?)).ok_or(DecodeError("unknown Raft message type"))?,
        term: r.number()?,
        log_term: r.number()?,
        index: r.number()?,
        commit: r.number()?,
        commit_term: r.number()?,
        reject: r.flag()?,
        reject_hint: r.number()?,
        context: Bytes::copy_from_slice(r.bytes(CONTEXT_BYTES_MAX)?),
        ..eraftpb::Message::default()
    };
    // The `raft` crate treats term 0 as the mark of a local message, and reports it for any index outside
    // the log, so a log term of 0 would match there.
    let is_append = m.msg_type == MessageType::MsgAppend;
    require(m.term > 0 && (m.log_term > 0 || !is_append), "term 0")?;
    let mut previous_term = m.log_term;
    for offset in 1..=r.length(if is_append { ENTRIES_MAX } else { 0 })? {
        let entry = entry::decode(r, m.index + offset as u64)?;
        require(entry.term >= previous_term, "entry terms decrease")?;
        previous_term = entry.term;
        m.entries.push(entry);
    }
    require(previous_term <= m.term, "a log term above the sender's term")?;
    Ok(m)
}

/// A frame to send. The transport may lose, duplicate and reorder frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The receiver.
    pub to: NodeId,
    /// At most [`FRAME_BYTES_MAX`](crate::FRAME_BYTES_MAX) bytes.
    pub frame: Vec<u8>,
}
