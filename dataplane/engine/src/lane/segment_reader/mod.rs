//! Reads and verifies whole segments, by the checksums in their own records and batches. No map is consulted.

pub(super) mod damage;
mod items;

use std::ops::Range;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::BufMut;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::format::unit::{CheckUnit, Unit, UnitStream};
use crate::ids::{SegmentId, SegmentKind, SegmentSecret};
use crate::lane::base::Base;
use crate::lane::findings::Findings;
use crate::lane::pools::Pools;

/// Size of each read of an assembled segment, in bytes.
pub(super) const PIECE_BYTES: usize = 256 << 10;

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

/// Verifies a segment of a lane that is read in consecutive pieces.
pub(crate) type StreamVerifier<'a, E, C> = UnitStream<&'a SegmentReader<E, C>>;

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
    /// the memory of `spare`. `progress` gets the number of bytes that have been verified so far.
    pub(crate) async fn read_from_any_replica(
        &self,
        segment: SegmentId,
        spare: &mut Vec<u8>,
        progress: &dyn Fn(usize),
    ) -> Option<Vec<u8>> {
        if !self.base.segments.is_replicated() {
            return None;
        }
        let (kind, len) =
            self.base.sealed_at(segment).filter(|(kind, _)| *kind != SegmentKind::Checkpoint)?;
        self.assemble(segment, kind, len, true, std::mem::take(spare), progress).await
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
        progress: &dyn Fn(usize),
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
            progress(bytes.len());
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
        let mut at = 0;
        let mut ahead = ReadAhead::default();
        let replica = (segment, store_number);
        let mut unit = Vec::new();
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

impl<E: Env, C: Chunks> CheckUnit for &SegmentReader<E, C> {
    fn align_bytes(&self) -> usize {
        self.base.align_bytes
    }

    fn accepts_corrupt_payloads(&self) -> bool {
        self.base.config.planted.repair_from_corrupt()
    }
}
