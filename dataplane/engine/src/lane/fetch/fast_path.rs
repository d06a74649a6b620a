//! The read fast paths, for uncompressed blocks whose map entries are in memory. Data that the device holds
//! in memory is copied synchronously and verified while it is still in the CPU cache. Other contiguous data
//! is read from the device directly into the caller's buffer. All other reads, and any that fail, take the
//! general path ([`crate::lane::io::read`]).

use ashlar_env::Env;
use ashlar_env::buf::BufMut;
use ashlar_env::buf::MAX_BYTES;
use smallvec::SmallVec;

use crate::chunks::{Chunk, Chunks};
use crate::encryption::LaneCipher;
use crate::ids::{BLOCK_BYTES, BLOCK_GRANULES, BLOCK_SHIFT, ChecksumSeed, GRANULE_BYTES, SegmentId};
use crate::lane::fetch::Fetcher;
use crate::lane::pools::objects::PooledVec;
use crate::lane::state::VolumeNumber;
use crate::map::Address;

/// Maximum number of blocks that are copied from memory before they are verified. Each copy may be a system call.
const COPY_BLOCKS_MAX: usize = 32;

/// The result of a fast-path lookup.
pub(crate) enum FastRead<K> {
    /// The blocks were in memory, in this many runs, and have been read.
    Done { runs: usize },
    /// The blocks are contiguous in one chunk.
    Contiguous(DirectRead<K>),
}

impl<K> FastRead<K> {
    /// Returns the number of runs in which the blocks are stored.
    pub(crate) const fn runs(&self) -> usize {
        match self {
            Self::Done { runs } => *runs,
            Self::Contiguous(_) => 1,
        }
    }
}

/// A run of contiguous, uncompressed blocks.
pub(crate) struct DirectRead<K> {
    segment: SegmentId,
    chunk: K,
    offset: u32,
    /// The checksum of each block.
    checksums: PooledVec<u32>,
    skip_checksums: bool,
}

impl<K: Chunk> DirectRead<K> {
    /// Reads and verifies the blocks. On an I/O error or a checksum mismatch, returns the buffer if it is
    /// still available.
    async fn read(
        &self,
        cipher: &LaneCipher,
        seed: ChecksumSeed,
        buf: BufMut,
    ) -> Result<BufMut, Option<BufMut>> {
        let read = match self.chunk.read_direct(self.offset, buf) {
            Ok(read) => read.await,
            Err(buf) => self.chunk.read(self.offset, buf).await,
        };
        let buf = cipher.decrypted(self.segment, self.offset, read.map_err(|_| None)?);
        let mut blocks = self.checksums.iter().zip(buf.as_chunks::<BLOCK_BYTES>().0);
        let is_valid = self.skip_checksums || blocks.all(|(sum, block)| seed.checksum(block) == *sum);
        if is_valid { Ok(buf) } else { Err(Some(buf)) }
    }
}

impl<E: Env, C: Chunks> Fetcher<E, C> {
    /// Looks up the whole blocks at byte `start` that fill `out`, which must lie within the volume, and
    /// copies them if they are in memory. Returns `None` if the general path is needed. The contents of `out`
    /// are unspecified unless the result is [`FastRead::Done`].
    pub(crate) fn try_fast_read(
        &self,
        volume: VolumeNumber,
        start: u64,
        out: &mut [u8],
    ) -> Option<FastRead<C::Chunk>> {
        let state = self.base.state();
        let tree = &state.volumes().get(&volume)?.tree;
        let skip_checksums = self.base.config.planted.skip_checksums();
        let first = start >> BLOCK_SHIFT;
        let blocks = out.as_chunks_mut::<BLOCK_BYTES>().0;
        if self.base.is_provisional(volume, &(first..first + blocks.len() as u64)) {
            return None;
        }
        // The last segment that was found not to be relocated. Its further blocks need no translation.
        let mut in_place = None;
        let mut look_up = |at: usize| {
            let entry = tree.find(first + at as u64).ok()?;
            let address = entry.address();
            let location = match entry.granules() {
                BLOCK_GRANULES if in_place == Some(address.segment) => Some(address),
                BLOCK_GRANULES => state.table().resolve(address),
                _ => None,
            };
            in_place = (location == Some(address)).then_some(address.segment);
            Some((entry, location))
        };
        let mut checksums = SmallVec::<u32, { MAX_BYTES / BLOCK_BYTES }>::new();
        // The block that has ended a run begins the next one.
        let mut at = 0;
        let mut runs = 0;
        let mut ahead = None;
        while at < blocks.len() {
            let (entry, location) = ahead.take().or_else(|| look_up(at))?;
            if entry.is_zero() {
                blocks[at].fill(0);
                at += 1;
                continue;
            }
            let location = location?;
            checksums.clear();
            checksums.push(entry.checksum());
            for next in at + 1..blocks.len() {
                let (entry, found) = look_up(next)?;
                let position = location.position + checksums.len() as u32 * u32::from(BLOCK_GRANULES);
                if found != Some(Address { position, ..location }) {
                    ahead = Some((entry, found));
                    break;
                }
                checksums.push(entry.checksum());
            }
            let is_read = self.read_from_memory(location, &checksums, &mut blocks[at..at + checksums.len()]);
            self.was_in_memory.set(is_read);
            if !is_read {
                if checksums.len() < blocks.len() || !self.is_aligned(location) {
                    return None;
                }
                let segment = location.segment;
                let offset = offset(location);
                let chunk = self.base.segments.first(segment)?;
                let mut pooled = self.pools.checksums.take();
                pooled.extend(checksums);
                return Some(FastRead::Contiguous(DirectRead {
                    segment,
                    chunk,
                    offset,
                    checksums: pooled,
                    skip_checksums,
                }));
            }
            at += checksums.len();
            runs += 1;
        }
        Some(FastRead::Done { runs })
    }

    /// Returns true if the last stored blocks that [`Self::try_fast_read`] has looked for were in memory. The next ones
    /// probably are too, because that depends on the devices.
    pub(crate) fn reads_from_memory(&self) -> bool {
        self.was_in_memory.get()
    }

    /// Fills `blocks` from `location`. Returns false unless they are in memory and match their `checksums`.
    fn read_from_memory(
        &self,
        location: Address,
        checksums: &[u32],
        blocks: &mut [[u8; BLOCK_BYTES]],
    ) -> bool {
        let skip_checksums = self.base.config.planted.skip_checksums();
        let seed = self.base.checksum_seed();
        let mut pieces =
            blocks.chunks_mut(COPY_BLOCKS_MAX).zip(checksums.chunks(COPY_BLOCKS_MAX)).enumerate();
        pieces.all(|(nth, (blocks, checksums))| {
            let offset = offset(location) + (nth * COPY_BLOCKS_MAX * BLOCK_BYTES) as u32;
            self.base.segments.read_now(location.segment, offset, blocks.as_flattened_mut())
                && (skip_checksums
                    || blocks.iter().zip(checksums).all(|(block, sum)| seed.checksum(block) == *sum))
        })
    }

    /// Runs [`DirectRead::read`]. It also fails on a timeout, so that the general path takes over.
    pub(crate) async fn read_direct(
        &self,
        direct: DirectRead<C::Chunk>,
        buf: BufMut,
    ) -> Result<BufMut, Option<BufMut>> {
        let cipher = self.base.segments.cipher();
        let seed = self.base.checksum_seed();
        let read = self
            .base
            .segments
            .watch_direct_read(direct.segment, &direct.chunk, direct.read(cipher, seed, buf))
            .await;
        read.unwrap_or(Err(None))
    }

    /// Returns true if whole blocks at `location` meet the device's read alignment.
    fn is_aligned(&self, location: Address) -> bool {
        (offset(location) as usize).is_multiple_of(self.base.align_bytes)
            && BLOCK_BYTES.is_multiple_of(self.base.align_bytes)
    }
}

/// Returns the byte offset of `location` in its chunk.
const fn offset(location: Address) -> u32 {
    location.position * GRANULE_BYTES as u32
}
