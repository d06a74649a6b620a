//! Reads and verifies whole segments, by the checksums in their own records and batches. No map is consulted.

pub(super) mod damage;
mod items;

use std::ops::Range;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::BufMut;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::format::batch::{self, HEADER_BYTES};
use crate::format::record::{FIXED_BYTES, RecordError, decode_header, verify_payload};
use crate::format::relocation_index;
use crate::ids::{GRANULE_BYTES, SegmentId, SegmentKind, SegmentSecret};
use crate::lane::base::Base;
use crate::lane::findings::Findings;
use crate::lane::pools::Pools;

/// Size of each read of an assembled segment, in bytes.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// The result of verifying a record or batch.
pub(super) enum Unit {
    /// It is intact, and has this many bytes.
    Intact(usize),
    /// At least this many bytes are needed to tell.
    Short(usize),
    Corrupt,
}

/// The bytes that were read from a replica beyond those requested. It reads ahead, because each
/// read takes a round trip and most records are small.
#[derive(Default)]
struct ReadAhead {
    /// Segment offset of `bytes`.
    start: usize,
    bytes: Option<BufMut>,
}

impl ReadAhead {
    /// Returns up to `len` bytes at segment offset `from`; none if they were not read.
    fn get(&self, from: usize, len: usize) -> &[u8] {
        let rest =
            from.checked_sub(self.start).and_then(|at| self.bytes.as_ref()?.get(at..)).unwrap_or_default();
        &rest[..len.min(rest.len())]
    }
}

/// Returns true if `bytes` are an intact batch, with its padding, from byte `at` of the segment with `secret`.
pub(super) fn is_valid_batch(secret: SegmentSecret, at: u32, bytes: &[u8]) -> bool {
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
pub(crate) struct StreamVerifier<'a, E: Env, C: Chunks> {
    reader: &'a SegmentReader<E, C>,
    secret: SegmentSecret,
    kind: SegmentKind,
    len: u32,
    /// The length of the verified prefix, in bytes.
    verified: u32,
    /// The start of the record or batch that continues in the next piece. Only these bytes are copied.
    partial: Vec<u8>,
}

impl<'a, E: Env, C: Chunks> StreamVerifier<'a, E, C> {
    /// Creates a verifier for the sealed segment with `secret`, which has `len` bytes.
    pub(crate) fn new(
        reader: &'a SegmentReader<E, C>,
        secret: SegmentSecret,
        kind: SegmentKind,
        len: u32,
    ) -> Self {
        Self { reader, secret, kind, len, verified: 0, partial: Vec::new() }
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
            match self.reader.check_unit(secret, kind, self.verified..len, bytes) {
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

/// Reads the records and batches of a segment from the replicas in which they are intact.
pub(crate) struct SegmentReader<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    findings: Rc<Findings<E, C>>,
}

impl<E: Env, C: Chunks> SegmentReader<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>, pools: &Rc<Pools>, findings: &Rc<Findings<E, C>>) -> Self {
        Self { base: Rc::clone(base), pools: Rc::clone(pools), findings: Rc::clone(findings) }
    }

    /// Reads a sealed, replicated segment, taking each record or batch from a replica in which it is intact.
    /// Replicas with corrupt parts are marked as suspect. Returns `None` if the segment cannot be assembled. It may take
    /// the memory of `spare`.
    pub(crate) async fn read_from_any_replica(
        &self,
        segment: SegmentId,
        spare: &mut Vec<u8>,
    ) -> Option<Vec<u8>> {
        if !self.base.segments.is_replicated() {
            return None;
        }
        let (kind, len) =
            self.base.sealed_at(segment).filter(|(kind, _)| *kind != SegmentKind::Checkpoint)?;
        self.assemble(segment, kind, len, true, std::mem::take(spare)).await
    }

    /// Assembles a sealed segment from the intact records or batches of its replicas and fallbacks. Returns `None` if one
    /// is intact in none. With `suspects`, marks corrupt replicas as suspect, and waits for a slow
    /// device that has the only intact copy. The result reuses the memory of `bytes`.
    pub(super) async fn assemble(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        len: u32,
        suspects: bool,
        mut bytes: Vec<u8>,
    ) -> Option<Vec<u8>> {
        let secret = self.base.segments.secret(segment)?;
        bytes.clear();
        bytes.reserve_exact(len as usize);
        let mut ahead = std::collections::BTreeMap::<u8, ReadAhead>::new();
        while bytes.len() < len as usize {
            let at = bytes.len();
            for (nth, store_number) in self.base.segments.read_order(segment).into_iter().enumerate() {
                let ahead = ahead.entry(store_number).or_default();
                let unit =
                    self.read_unit((segment, store_number), secret, kind, at as u32..len, ahead, &mut bytes);
                let found = match suspects {
                    true => unit.await,
                    false => self
                        .base
                        .segments
                        .read_unless_unresponsive(segment, store_number, unit)
                        .await
                        .flatten(),
                };
                if found.is_some() {
                    break;
                }
                bytes.truncate(at);
                if suspects {
                    self.findings.suspect(segment, nth);
                }
            }
            if bytes.len() == at {
                return None;
            }
        }
        Some(bytes)
    }

    /// Returns the length in bytes of a replica's intact prefix, up to `limit`.
    pub(crate) async fn verified_end(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        store_number: u8,
        limit: u32,
    ) -> u32 {
        let Some(secret) = self.base.segments.secret(segment) else { return 0 };
        let (mut at, mut ahead) = (0, ReadAhead::default());
        let (replica, mut unit) = ((segment, store_number), Vec::new());
        while at < limit
            && self.read_unit(replica, secret, kind, at..limit, &mut ahead, &mut unit).await.is_some()
        {
            at += unit.len() as u32;
            unit.clear();
        }
        at
    }

    /// Appends the record or batch at byte `at` of a replica to `bytes`. Returns `None` unless it is intact and ends
    /// within `limit`. Then, or if it is cancelled, it may have appended anything.
    async fn read_unit(
        &self,
        replica: (SegmentId, u8),
        secret: SegmentSecret,
        kind: SegmentKind,
        Range { start: at, end: limit }: Range<u32>,
        ahead: &mut ReadAhead,
        bytes: &mut Vec<u8>,
    ) -> Option<()> {
        let start = bytes.len();
        loop {
            match self.check_unit(secret, kind, at..limit, &bytes[start..]) {
                Unit::Corrupt => return None,
                Unit::Short(need) => {
                    let wanted = at as usize + bytes.len() - start..at as usize + need;
                    self.read_at_least(replica, wanted, limit, bytes, ahead).await?;
                }
                Unit::Intact(total) => {
                    bytes.truncate(start + total);
                    return Some(());
                }
            }
        }
    }

    /// Verifies the record or batch at the start of `bytes`, which must start at byte `within.start` of the
    /// segment with `secret` and end within that range.
    pub(super) fn check_unit(
        &self,
        secret: SegmentSecret,
        kind: SegmentKind,
        within: Range<u32>,
        bytes: &[u8],
    ) -> Unit {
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
                Some(batch) => (batch.header.bytes().next_multiple_of(self.base.align_bytes), None),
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
        if is_intact || self.base.config.planted.repair_from_corrupt() {
            Unit::Intact(total)
        } else {
            Unit::Corrupt
        }
    }

    /// Appends at least the bytes `from..end` of the replica to `bytes`.
    async fn read_at_least(
        &self,
        (segment, store_number): (SegmentId, u8),
        Range { start: mut from, end }: Range<usize>,
        limit: u32,
        bytes: &mut Vec<u8>,
        ahead: &mut ReadAhead,
    ) -> Option<()> {
        let segments = &self.base.segments;
        let align = segments.align_bytes() as usize;
        let read = async |from: usize, len| {
            let buf = self.pools.read_ahead_buffer(len);
            segments.read_replica_with_timeout(segment, store_number, from as u32, buf).await.ok()
        };
        while from < end {
            let left = (limit as usize - from).next_multiple_of(align);
            let len = (end - from).next_multiple_of(align).min(PIECE_BYTES).min(left);
            let must_read = ahead.get(from, len).is_empty();
            if must_read {
                ahead.bytes = None;
                let piece = match read(from, PIECE_BYTES.min(left)).await {
                    Some(piece) => piece,
                    // An unreadable sector may have failed the larger read.
                    None => read(from, len).await?,
                };
                *ahead = ReadAhead { start: from, bytes: Some(piece) };
            }
            let known = ahead.get(from, len);
            bytes.extend_from_slice(known);
            from += known.len();
            if must_read {
                yield_now().await;
            }
        }
        Some(())
    }
}
