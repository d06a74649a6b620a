//! The requests between a block store and its participants, and their replies. They are encoded with
//! `postcard`. The size of a buffer bounds the memory that decoding takes, and the limits of the lists are
//! checked afterwards.

use ashlar_env::Buf;
use ashlar_env::buf::MAX_BYTES;
use serde::{Deserialize, Serialize};

use crate::format::extent_header::{EXTENT_BLOCKS, Fingerprint};
use crate::format::map_entry::{Address, STORE_BLOCK_END};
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
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// To the store: reads blocks. The reply is their data.
    Read {
        /// The first block.
        first: u64,
        /// The number of blocks, from 1.
        count: u32,
    },
    /// To the store: looks for blocks, which the participant may then refer to.
    Lookup {
        /// The participant.
        lane: LaneKey,
        /// The fingerprints of the blocks.
        fingerprints: Vec<Fingerprint>,
    },
    /// To the store: a lookup of private blocks, which also finds those that have been offered from elsewhere.
    Offer {
        /// The participant.
        lane: LaneKey,
        /// The blocks, in the order of their volume.
        blocks: Vec<Offered>,
    },
    /// To the store: stores blocks, which the participant may then refer to.
    Insert {
        /// The participant.
        lane: LaneKey,
        /// The contents of the blocks. They follow the encoded request, so that decoding need not copy them.
        #[serde(skip, default = "no_data")]
        data: Buf,
    },
    /// To the store: runs a round at full speed, and replies at its end.
    Round {
        /// The lanes that scan all of their blocks again.
        rescan: Vec<LaneKey>,
    },
    /// To a participant: returns its [`Status`].
    Status,
    /// To a participant: deduplicates the next private blocks whose segments are selected.
    Scan {
        /// Where to continue.
        from: Cursor,
        /// Selects this segment and all later ones.
        since: SegmentId,
        /// Selects these segments too; in ascending order.
        revisit: Vec<SegmentId>,
    },
    /// To a participant: returns the next of its references to the store.
    References {
        /// Identifies the walk.
        walk: u64,
        /// The number of earlier requests of the walk. 0 starts it.
        step: u64,
    },
    /// To any lane: runs [`crate::lane::Lane::optimize`].
    Optimize,
}

/// A private block of a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered {
    /// Its fingerprint.
    pub fingerprint: Fingerprint,
    /// Its address in the participant.
    pub address: Address,
    /// True if a reference could replace it, which is not the case while a snapshot has it.
    pub is_replaceable: bool,
}

/// The store's answer for one fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// No other copy is known.
    Unique,
    /// There is probably another private copy, so the block should be inserted.
    Duplicate,
    /// The store has it as this block.
    Stored(u64),
}

/// Identifies the contents of a participant: they are unchanged while its status is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The request is complete.
    Done,
    /// The verdict on each block of a lookup, an offer or an insertion.
    Verdicts(Vec<Verdict>),
    /// A participant's status, and the oldest segment that may receive further writes.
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

// The longest lists of verdicts and of references fit in `Request::reply_bytes_max`: a block number takes at most
// 7 bytes, and the length of a run 2.
const _: () = assert!(STORE_BLOCK_END <= 1 << 49 && RUN_BLOCKS_MAX < 1 << 14);
const _: () = assert!(BLOCKS_MAX * 8 < BLOCK_BYTES - 8 && LIST_MAX * 9 < MAX_BYTES - 8);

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
        // The first byte is the position of the variant.
        matches!(encoded.first(), Some(0..=3))
    }

    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Buf {
        encode(self, if let Self::Insert { data, .. } = self { data } else { &[] })
    }

    /// Decodes a request. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(bytes: &Buf) -> Option<Self> {
        let (mut request, mut rest) = postcard::take_from_bytes(bytes).ok()?;
        let is_valid = match &mut request {
            Self::Read { first, count } => is_run((*first, *count), BLOCKS_MAX as u32),
            Self::Lookup { fingerprints, .. } => fingerprints.len() <= BLOCKS_MAX,
            Self::Offer { blocks, .. } => blocks.len() <= BLOCKS_MAX,
            Self::Insert { data, .. } => {
                let len = std::mem::take(&mut rest).len();
                *data = bytes.slice(bytes.len() - len, len);
                len.is_multiple_of(BLOCK_BYTES) && len <= INSERT_BLOCKS_MAX * BLOCK_BYTES
            }
            Self::Round { rescan } => rescan.len() <= LIST_MAX,
            Self::Scan { revisit, .. } => revisit.len() <= LIST_MAX,
            Self::Status | Self::References { .. } | Self::Optimize => true,
        };
        (is_valid && rest.is_empty()).then_some(request)
    }
}

impl Reply {
    /// Encodes the reply.
    #[must_use]
    pub fn encode(&self) -> Buf {
        encode(self, &[])
    }

    /// Decodes a reply. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (reply, rest) = postcard::take_from_bytes(bytes).ok()?;
        let is_valid = match &reply {
            Self::Verdicts(verdicts) => {
                let is_outside = |verdict: &Verdict| matches!(verdict, Verdict::Stored(STORE_BLOCK_END..));
                verdicts.len() <= BLOCKS_MAX && !verdicts.iter().any(is_outside)
            }
            Self::References { runs, .. } => {
                runs.len() <= LIST_MAX && runs.iter().all(|run| is_run(*run, RUN_BLOCKS_MAX))
            }
            Self::Done | Self::Status(..) | Self::Scanned { .. } => true,
        };
        (is_valid && rest.is_empty()).then_some(reply)
    }
}

fn encode(message: &impl Serialize, data: &[u8]) -> Buf {
    let mut out = postcard::to_vec(message).expect("every list has a known length");
    out.extend_from_slice(data);
    Buf::from_heap(out.into())
}

fn no_data() -> Buf {
    Buf::zeroes(0)
}

fn is_run((first, count): (u64, u32), count_max: u32) -> bool {
    first < STORE_BLOCK_END && (1..=count_max).contains(&count)
}

/// Checks that whatever `bytes` decodes to survives a round trip. The bytes need not, because an integer has
/// several encodings.
///
/// # Panics
/// If it does not.
#[doc(hidden)]
pub fn fuzz(bytes: &[u8]) {
    if let Some(encoded) = Request::decode(&Buf::from_heap(bytes.into())).map(|request| request.encode()) {
        assert_eq!(Request::decode(&encoded).expect("it was valid").encode()[..], encoded[..]);
    }
    if let Some(reply) = Reply::decode(bytes) {
        assert_eq!(Reply::decode(&reply.encode()), Some(reply));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::extent_header::FINGERPRINT_BYTES;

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
        let is_access = requests.each_ref().map(|request| Request::is_block_access(&request.encode()));
        assert_eq!(is_access, [true, true, true, true, false, false, false, false, false]);
        assert!(replies.iter().all(|reply| Reply::decode(&reply.encode()).as_ref() == Some(reply)));
        requests.iter().map(Request::encode).chain(replies.iter().map(Reply::encode)).collect()
    }

    #[test]
    fn the_longest_replies_fit_and_longer_ones_are_invalid() {
        let last = STORE_BLOCK_END - 1;
        let replies = |excess| {
            let runs = vec![(last, RUN_BLOCKS_MAX); LIST_MAX + excess];
            [
                Reply::Verdicts(vec![Verdict::Stored(last); BLOCKS_MAX + excess]),
                Reply::References { runs, is_last: true },
            ]
            .map(|reply| reply.encode())
        };
        for (reply, bytes_max) in replies(0).iter().zip([BLOCK_BYTES, MAX_BYTES]) {
            assert!(reply.len() <= bytes_max && Reply::decode(reply).is_some());
        }
        assert!(replies(1).iter().all(|reply| Reply::decode(reply).is_none()));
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

    /// `postcard` encodes fields and variants by their position, so their order is a part of the format.
    #[test]
    fn the_schema_of_the_messages_is_stable() {
        use ashlar_sim::schema::{assert_schema, schema_of};
        assert_schema(
            &[schema_of::<Request>(), schema_of::<Reply>()].concat(),
            include_str!("message.schema"),
        );
    }
}
