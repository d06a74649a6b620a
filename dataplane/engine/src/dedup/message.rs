//! The requests between a block store and its members, and their replies. Each is a code followed by
//! little-endian fields.

use ashlar_env::Buf;
use ashlar_env::buf::MAX_BYTES;

use crate::format::extent_header::{EXTENT_BLOCKS, FINGERPRINT_BYTES, Fingerprint};
use crate::format::map_entry::{Address, STORE_BLOCK_END};
use crate::format::wire::{Reader, Writer};
use crate::ids::{BLOCK_BYTES, Epoch, LaneKey, SegmentId};

/// Maximum number of blocks in a lookup, an offer or a read.
pub const BLOCKS_MAX: usize = MAX_BYTES / BLOCK_BYTES;

/// Maximum number of blocks in an insertion.
pub const INSERT_BLOCKS_MAX: usize = EXTENT_BLOCKS as usize;

/// Maximum length of the other lists.
pub const LIST_MAX: usize = 1 << 16;

/// Maximum length of a run of references.
pub const RUN_BLOCKS_MAX: u32 = 1 << 12;

/// A volume's number, and a block of the volume.
pub type Cursor = (u32, u64);

/// A request to a lane.
#[derive(Clone, Debug)]
pub enum Request {
    /// To the store: reads blocks. The reply is their data.
    Read {
        /// The first block.
        first: u64,
        /// The number of blocks, from 1.
        count: u32,
    },
    /// To the store: looks for blocks, which the member may then refer to.
    Lookup {
        /// The member.
        lane: LaneKey,
        /// The fingerprints of the blocks.
        fingerprints: Vec<Fingerprint>,
    },
    /// To the store: a lookup of private blocks, which also finds those that have been offered from elsewhere.
    Offer {
        /// The member.
        lane: LaneKey,
        /// The blocks, in the order of their volume.
        blocks: Vec<Offered>,
    },
    /// To the store: stores blocks, which the member may then refer to.
    Insert {
        /// The member.
        lane: LaneKey,
        /// The contents of the blocks.
        data: Buf,
    },
    /// To the store: runs a round at full speed, and replies at its end.
    Round {
        /// The lanes that scan all of their blocks again.
        rescan: Vec<LaneKey>,
    },
    /// To a member: returns its [`Status`].
    Status,
    /// To a member: deduplicates the next private blocks whose segments are selected.
    Scan {
        /// Where to continue.
        from: Cursor,
        /// Selects this segment and all later ones.
        since: SegmentId,
        /// Selects these segments too; in ascending order.
        revisit: Vec<SegmentId>,
    },
    /// To a member: returns the next of its references to the store.
    References {
        /// Identifies the walk.
        walk: u64,
        /// The number of earlier requests of the walk. 0 starts it.
        step: u64,
    },
    /// To any lane: runs [`crate::lane::Lane::optimize`].
    Optimize,
}

/// A private block of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offered {
    /// Its fingerprint.
    pub fingerprint: Fingerprint,
    /// Its address in the member.
    pub address: Address,
    /// True if a reference could replace it, which is not the case while a snapshot has it.
    pub is_replaceable: bool,
}

/// The store's answer for one fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No other copy is known.
    Unique,
    /// There is probably another private copy, so the block should be inserted.
    Duplicate,
    /// The store has it as this block.
    Stored(u64),
}

/// Identifies the contents of a member: they are unchanged while its status is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The epoch of the lane's opening.
    pub epoch: u64,
    /// The number of changes since then.
    pub changes: u64,
}

impl Status {
    /// Returns the status of a lane that has applied `changes` under `epoch`.
    #[must_use]
    pub const fn new(epoch: Epoch, changes: u64) -> Self {
        Self { epoch: epoch.0, changes }
    }
}

/// The reply to any request other than a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The request is complete.
    Done,
    /// The verdict on each block of a lookup, an offer or an insertion.
    Verdicts(Vec<Verdict>),
    /// A member's status, and the oldest segment that may receive further writes.
    Status(Status, SegmentId),
    /// The result of one step of a scan.
    Scanned {
        /// Where the next step continues; `None` at the end.
        next: Option<Cursor>,
        /// The number of blocks that references have replaced.
        replaced: u32,
    },
    /// The result of one step of a walk.
    References {
        /// Referenced blocks: (first, count).
        runs: Vec<(u64, u32)>,
        /// True at the end of the walk.
        is_last: bool,
    },
}

// The longest lists of verdicts and of references fit in `Request::reply_bytes_max`.
const _: () = assert!(BLOCKS_MAX * 8 < BLOCK_BYTES - 8 && LIST_MAX * 12 < MAX_BYTES - 8);

const UNIQUE: u64 = u64::MAX;
const DUPLICATE: u64 = u64::MAX - 1;

impl Request {
    /// Returns the size of the longest possible reply, in bytes.
    #[must_use]
    pub const fn reply_bytes_max(&self) -> usize {
        match self {
            Self::Read { count, .. } => *count as usize * BLOCK_BYTES,
            Self::References { .. } => MAX_BYTES,
            _ => BLOCK_BYTES,
        }
    }

    /// Returns true if the `encoded` request only accesses the blocks of a store. Host I/O waits for such requests,
    /// and so do the others, which belong to rounds.
    #[must_use]
    pub fn is_block_access(encoded: &[u8]) -> bool {
        matches!(encoded.first(), Some(1..=4))
    }

    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Buf {
        let mut out = Writer::default();
        match self {
            Self::Read { first, count } => out.u8(1).u64(*first).u32(*count),
            Self::Lookup { lane, fingerprints } => {
                put_list(out.u8(2).u64(lane.0), fingerprints, |out, fingerprint| out.bytes(&fingerprint.0))
            }
            Self::Offer { lane, blocks } => put_list(out.u8(3).u64(lane.0), blocks, |out, block| {
                out.bytes(&block.fingerprint.0).u32(block.address.segment.0).u32(block.address.position);
                out.u8(block.is_replaceable.into())
            }),
            Self::Insert { lane, data } => out.u8(4).u64(lane.0).bytes(data),
            Self::Round { rescan } => put_list(out.u8(5), rescan, |out, lane| out.u64(lane.0)),
            Self::Status => out.u8(6),
            Self::Scan { from, since, revisit } => {
                put_list(out.u8(7).u32(from.0).u64(from.1).u32(since.0), revisit, |out, id| out.u32(id.0))
            }
            Self::References { walk, step } => out.u8(8).u64(*walk).u64(*step),
            Self::Optimize => out.u8(9),
        };
        Buf::from_heap(out.0.into())
    }

    /// Decodes a request. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(bytes: &Buf) -> Option<Self> {
        let fields = &mut Reader(bytes);
        let lane = |fields: &mut Reader<'_>| fields.u64().map(LaneKey);
        let segment = |fields: &mut Reader<'_>| fields.u32().map(SegmentId);
        let fingerprint = |fields: &mut Reader<'_>| fields.array::<FINGERPRINT_BYTES>().map(Fingerprint);
        let offered = |fields: &mut Reader<'_>| {
            let fingerprint = fingerprint(fields)?;
            let address = Address { segment: segment(fields)?, position: fields.u32()? };
            Some(Offered { fingerprint, address, is_replaceable: flag(fields)? })
        };
        let request = match fields.u8()? {
            1 => run(fields, BLOCKS_MAX as u32).map(|(first, count)| Self::Read { first, count })?,
            2 => Self::Lookup { lane: lane(fields)?, fingerprints: list(fields, BLOCKS_MAX, fingerprint)? },
            3 => Self::Offer { lane: lane(fields)?, blocks: list(fields, BLOCKS_MAX, offered)? },
            4 => {
                let (lane, len) = (lane(fields)?, std::mem::take(&mut fields.0).len());
                let is_valid = len.is_multiple_of(BLOCK_BYTES) && len <= INSERT_BLOCKS_MAX * BLOCK_BYTES;
                is_valid.then(|| Self::Insert { lane, data: bytes.slice(bytes.len() - len, len) })?
            }
            5 => Self::Round { rescan: list(fields, LIST_MAX, lane)? },
            6 => Self::Status,
            7 => Self::Scan {
                from: (fields.u32()?, fields.u64()?),
                since: segment(fields)?,
                revisit: list(fields, LIST_MAX, segment)?,
            },
            8 => Self::References { walk: fields.u64()?, step: fields.u64()? },
            9 => Self::Optimize,
            _ => return None,
        };
        fields.is_empty().then_some(request)
    }
}

impl Reply {
    /// Encodes the reply.
    #[must_use]
    pub fn encode(&self) -> Buf {
        let mut out = Writer::default();
        match self {
            Self::Done => out.u8(1),
            Self::Verdicts(verdicts) => put_list(out.u8(2), verdicts, |out, verdict| {
                out.u64(match *verdict {
                    Verdict::Unique => UNIQUE,
                    Verdict::Duplicate => DUPLICATE,
                    Verdict::Stored(block) => block,
                })
            }),
            Self::Status(status, segment) => out.u8(3).u64(status.epoch).u64(status.changes).u32(segment.0),
            Self::Scanned { next: None, replaced } => out.u8(4).u32(*replaced),
            Self::Scanned { next: Some(next), replaced } => out.u8(5).u32(next.0).u64(next.1).u32(*replaced),
            Self::References { runs, is_last } => {
                put_list(out.u8(6), runs, |out, run| out.u64(run.0).u32(run.1)).u8((*is_last).into())
            }
        };
        Buf::from_heap(out.0.into())
    }

    /// Decodes a reply. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let fields = &mut Reader(bytes);
        let verdict = |fields: &mut Reader<'_>| match fields.u64()? {
            UNIQUE => Some(Verdict::Unique),
            DUPLICATE => Some(Verdict::Duplicate),
            block => (block < STORE_BLOCK_END).then_some(Verdict::Stored(block)),
        };
        let reply = match fields.u8()? {
            1 => Self::Done,
            2 => Self::Verdicts(list(fields, BLOCKS_MAX, verdict)?),
            3 => Self::Status(
                Status { epoch: fields.u64()?, changes: fields.u64()? },
                SegmentId(fields.u32()?),
            ),
            4 => Self::Scanned { next: None, replaced: fields.u32()? },
            5 => Self::Scanned { next: Some((fields.u32()?, fields.u64()?)), replaced: fields.u32()? },
            6 => Self::References {
                runs: list(fields, LIST_MAX, |fields| run(fields, RUN_BLOCKS_MAX))?,
                is_last: flag(fields)?,
            },
            _ => return None,
        };
        fields.is_empty().then_some(reply)
    }
}

fn put_list<'a, T>(
    out: &'a mut Writer,
    all: &[T],
    put: impl for<'b> Fn(&'b mut Writer, &T) -> &'b mut Writer,
) -> &'a mut Writer {
    all.iter().fold(out.u32(all.len() as u32), put)
}

fn list<T>(
    fields: &mut Reader<'_>,
    count_max: usize,
    read: impl Fn(&mut Reader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = fields.count(1).filter(|count| *count <= count_max)?;
    (0..count).map(|_| read(fields)).collect()
}

fn flag(fields: &mut Reader<'_>) -> Option<bool> {
    fields.u8().filter(|byte| *byte <= 1).map(|byte| byte == 1)
}

fn run(fields: &mut Reader<'_>, count_max: u32) -> Option<(u64, u32)> {
    let (first, count) = (fields.u64()?, fields.u32()?);
    (first < STORE_BLOCK_END && (1..=count_max).contains(&count)).then_some((first, count))
}

/// Checks that whatever `bytes` decodes to encodes to the same bytes.
///
/// # Panics
/// If it does not.
#[doc(hidden)]
pub fn fuzz(bytes: &[u8]) {
    let request = Request::decode(&Buf::from_heap(bytes.into())).map(|request| request.encode());
    for encoded in request.into_iter().chain(Reply::decode(bytes).map(|reply| reply.encode())) {
        assert_eq!(&encoded[..], bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Buf> {
        let (lane, fingerprint) = (LaneKey(7), Fingerprint([9; FINGERPRINT_BYTES]));
        let address = Address { segment: SegmentId(3), position: 64 };
        let requests = [
            Request::Read { first: 1, count: 2 },
            Request::Lookup { lane, fingerprints: vec![fingerprint] },
            Request::Offer { lane, blocks: vec![Offered { fingerprint, address, is_replaceable: true }] },
            Request::Insert { lane, data: Buf::zeroes(BLOCK_BYTES) },
            Request::Round { rescan: vec![lane] },
            Request::Status,
            Request::Scan { from: (1, 2), since: SegmentId(3), revisit: vec![SegmentId(1)] },
            Request::References { walk: 1, step: 2 },
            Request::Optimize,
        ];
        let replies = [
            Reply::Done,
            Reply::Verdicts(vec![Verdict::Unique, Verdict::Duplicate, Verdict::Stored(5)]),
            Reply::Status(Status { epoch: 1, changes: 2 }, SegmentId(3)),
            Reply::Scanned { next: None, replaced: 1 },
            Reply::Scanned { next: Some((1, 2)), replaced: 3 },
            Reply::References { runs: vec![(1, 2)], is_last: true },
        ];
        assert!(requests.iter().all(|request| Request::decode(&request.encode()).is_some()));
        assert!(replies.iter().all(|reply| Reply::decode(&reply.encode()).as_ref() == Some(reply)));
        requests.iter().map(Request::encode).chain(replies.iter().map(Reply::encode)).collect()
    }

    #[test]
    fn messages_round_trip_and_survive_any_changed_byte() {
        for sample in samples() {
            fuzz(&sample);
            for at in 0..sample.len().min(64) {
                fuzz(&sample[..at]);
                for value in [0, 1, 2, 0x80, 0xFF] {
                    let mut changed = sample.to_vec();
                    changed[at] = value;
                    fuzz(&changed);
                }
            }
        }
    }
}
