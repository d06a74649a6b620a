//! Verifies the *units* of a segment, which are its records or its batches, by their own tags and checksums. That takes only
//! the plaintext and the segment's secret.

use std::ops::Range;

use super::batch::{self, HEADER_BYTES};
use super::record::{FIXED_BYTES, RecordError, decode_header, verify_payload};
use super::relocation_index;
use crate::ids::{GRANULE_BYTES, SegmentKind, SegmentSecret};

/// The result of verifying a record or batch.
pub(crate) enum Unit {
    /// It is intact, and has this many bytes.
    Intact(usize),
    /// At least this many bytes are needed to tell.
    Short(usize),
    Corrupt,
}

/// Verifies the units of a lane.
pub(crate) trait CheckUnit {
    /// Returns the lane's alignment in bytes, to which batches are padded.
    fn align_bytes(&self) -> usize;

    /// Returns true only for a planted bug.
    fn accepts_corrupt_payloads(&self) -> bool {
        false
    }

    /// Verifies the record or batch at the start of `bytes`, which must start at byte `within.start` of the
    /// segment with `secret` and end within that range.
    fn check_unit(&self, secret: SegmentSecret, kind: SegmentKind, within: Range<u32>, bytes: &[u8]) -> Unit {
        let key = secret.at(within.start);
        let header_bytes = if kind == SegmentKind::Log { FIXED_BYTES } else { HEADER_BYTES };
        let (total, record) = match kind {
            _ if bytes.len() < header_bytes => (header_bytes, None),
            SegmentKind::Log => match decode_header(bytes, key) {
                Ok(record) => (record.total_bytes(), Some(record)),
                Err(RecordError::Short { need }) => (need, None),
                Err(_) => return Unit::Corrupt,
            },
            _ => match batch::decode_header(bytes, key) {
                Some(batch) => (batch.header.bytes().next_multiple_of(self.align_bytes()), None),
                None => return Unit::Corrupt,
            },
        };
        if total > within.len() {
            return Unit::Corrupt;
        }
        let Some(bytes) = bytes.get(..total) else { return Unit::Short(total) };
        let is_intact = match record {
            Some(record) => verify_payload(&record, bytes).is_ok(),
            None => kind != SegmentKind::Log && is_valid_batch(secret, within.start, bytes),
        };
        if is_intact || self.accepts_corrupt_payloads() { Unit::Intact(total) } else { Unit::Corrupt }
    }
}

/// The alignment of a lane, in bytes.
pub(crate) struct Alignment(pub u32);

impl CheckUnit for Alignment {
    fn align_bytes(&self) -> usize {
        self.0 as usize
    }
}

/// Returns true if `bytes` are an intact batch, with its padding, from byte `at` of the segment with `secret`.
pub(crate) fn is_valid_batch(secret: SegmentSecret, at: u32, bytes: &[u8]) -> bool {
    let Some((_, items)) = batch::decode(bytes, secret.at(at)) else { return false };
    if items.is_empty() {
        // A batch without items is the relocation index.
        return relocation_index::sources(bytes, secret, at + bytes.len() as u32).is_some();
    }
    items.iter().all(|item| {
        let start = (item.position as usize * GRANULE_BYTES).checked_sub(at as usize);
        let stored =
            start.and_then(|start| bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES));
        stored.is_some_and(|stored| secret.checksum_seed().checksum(stored) == item.checksum)
    })
}

/// Verifies the records or batches of a segment that is read in consecutive pieces.
pub(crate) struct UnitStream<K> {
    checker: K,
    secret: SegmentSecret,
    kind: SegmentKind,
    len: u32,
    /// The length of the verified prefix, in bytes.
    verified: u32,
    /// The start of the record or batch that continues in the next piece. Only these bytes are copied.
    partial: Vec<u8>,
}

impl<K: CheckUnit> UnitStream<K> {
    /// Creates a verifier for the sealed segment with `secret`, which has `len` bytes.
    pub(crate) fn new(checker: K, secret: SegmentSecret, kind: SegmentKind, len: u32) -> Self {
        Self { checker, secret, kind, len, verified: 0, partial: Vec::new() }
    }

    /// Returns true once the whole segment has been verified.
    pub(crate) fn is_complete(&self) -> bool {
        self.verified >= self.len
    }

    /// Returns false if a record or batch that ends in `piece` is corrupt.
    pub(crate) fn verify(&mut self, mut piece: &[u8]) -> bool {
        let Self { secret, kind, len, .. } = *self;
        while self.verified < len {
            let is_in_place = self.partial.is_empty();
            let bytes = if is_in_place { piece } else { &self.partial };
            match self.checker.check_unit(secret, kind, self.verified..len, bytes) {
                Unit::Corrupt => return false,
                Unit::Short(_) if piece.is_empty() => break,
                Unit::Short(need) => {
                    let (more, rest) = piece.split_at((need - self.partial.len()).min(piece.len()));
                    self.partial.extend_from_slice(more);
                    piece = rest;
                }
                Unit::Intact(total) => {
                    self.verified += total as u32;
                    if is_in_place {
                        piece = &piece[total..];
                    } else {
                        self.partial.drain(..total);
                    }
                }
            }
        }
        true
    }
}
