//! The read fast paths, for uncompressed blocks whose map entries are in memory. Data that the device holds
//! in memory is copied synchronously and verified while it is still in the CPU cache. Other contiguous data
//! is read from the device directly into the caller's buffer. All other reads, and any that fail, take the
//! general path ([`crate::lane::io::read`]).

use ashlar_codec::crc32c;
use ashlar_env::Env;
use ashlar_env::buf::BufMut;

use crate::chunks::{Chunk, Chunks};
use crate::ids::{BLOCK_BYTES, BLOCK_GRANULES, BLOCK_SHIFT, GRANULE_BYTES, SegmentId};
use crate::lane::Inner;
use crate::lane::io::object_pools::List;
use crate::lane::state::VolumeNumber;
use crate::map::Address;

/// The result of a fast-path lookup.
pub(crate) enum Found<K> {
    /// The blocks were in memory and have been read.
    Now,
    /// The blocks are contiguous in one chunk.
    Together(Direct<K>),
}

/// A run of contiguous, uncompressed blocks.
pub(crate) struct Direct<K> {
    segment: SegmentId,
    chunk: K,
    offset: u32,
    /// The checksum of each block.
    checksums: List<u32>,
    trusts: bool,
}

impl<K: Chunk> Direct<K> {
    /// Reads and verifies the blocks. On an I/O error or a checksum mismatch, returns the buffer if it is
    /// still available.
    async fn read(&self, buf: BufMut) -> Result<BufMut, Option<BufMut>> {
        let read = match self.chunk.read_direct(self.offset, buf) {
            Ok(read) => read.await,
            Err(buf) => self.chunk.read(self.offset, buf).await,
        };
        let buf = read.map_err(|_| None)?;
        let mut blocks = self.checksums.iter().zip(buf.as_chunks::<BLOCK_BYTES>().0);
        let is_right = self.trusts || blocks.all(|(sum, block)| crc32c(block) == *sum);
        if is_right { Ok(buf) } else { Err(Some(buf)) }
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Looks up the whole blocks at byte `start` that fill `out`, which must lie within the volume, and
    /// copies them if they are in memory. Returns `None` if the general path is needed. The contents of `out`
    /// are unspecified unless the result is [`Found::Now`].
    pub(crate) fn read_or_find(
        &self,
        volume: VolumeNumber,
        start: u64,
        out: &mut [u8],
    ) -> Option<Found<C::Chunk>> {
        let state = self.shared.state.borrow();
        let tree = &state.volumes.get(&volume)?.tree;
        let trusts = self.config.planted.skip_checksums;
        let first = start >> BLOCK_SHIFT;
        let mut together = None::<(Address, List<u32>)>;
        for (block, out) in (first..).zip(out.as_chunks_mut::<BLOCK_BYTES>().0) {
            let entry = tree.find(block).ok()?;
            if entry.is_empty() && together.is_none() {
                out.fill(0);
                continue;
            }
            if entry.granules() != BLOCK_GRANULES {
                return None;
            }
            let place = state.table.resolve(entry.address())?;
            if let Some((start, checksums)) = &mut together {
                let before = checksums.len() as u32 * u32::from(BLOCK_GRANULES);
                if place != (Address { position: start.position + before, ..*start }) {
                    return None;
                }
                checksums.push(entry.crc());
            } else if self.segments.read_now(place.segment, offset(place), out) {
                if !trusts && crc32c(out) != entry.crc() {
                    return None;
                }
            } else if block == first && self.is_aligned(place) {
                let mut checksums = self.checksums.take();
                checksums.push(entry.crc());
                together = Some((place, checksums));
            } else {
                return None;
            }
        }
        let Some((start, checksums)) = together else { return Some(Found::Now) };
        let chunk = self.segments.first(start.segment)?;
        Some(Found::Together(Direct {
            segment: start.segment,
            chunk,
            offset: offset(start),
            checksums,
            trusts,
        }))
    }

    /// Runs [`Direct::read`]. On a replicated lane it also fails on a timeout, so that another replica is
    /// tried.
    pub(crate) async fn read_direct(
        &self,
        direct: Direct<C::Chunk>,
        buf: BufMut,
    ) -> Result<BufMut, Option<BufMut>> {
        if !self.segments.is_replicated() {
            return direct.read(buf).await;
        }
        let read = self.segments.watch_read(direct.segment, &direct.chunk, direct.read(buf)).await;
        read.unwrap_or(Err(None))
    }

    /// Returns true if whole blocks at `place` meet the device's read alignment.
    fn is_aligned(&self, place: Address) -> bool {
        (offset(place) as usize).is_multiple_of(self.align_bytes)
            && BLOCK_BYTES.is_multiple_of(self.align_bytes)
    }
}

/// Returns the byte offset of `place` in its chunk.
const fn offset(place: Address) -> u32 {
    place.position * GRANULE_BYTES as u32
}
