//! The stored form of blocks: uncompressed or compressed.
//!
//! A compressed block is a 2-byte little-endian length, that many bytes, and zero padding to a whole granule.
//! The top bit of the length selects the format: clear for an LZ4 block, set for a zstd frame. Each block is
//! thus self-describing, whatever the group's current setting. A block is stored compressed only if that
//! saves at least 1/8 of its size, which justifies the cost of decompression.

pub(super) mod zstd;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::memcpy::{self, CopyPath};
use smallvec::SmallVec;

use crate::format::compression::Compression;
use crate::ids::{BLOCK_BYTES, BLOCK_GRANULES, ChecksumSeed, GRANULE_BYTES};
use crate::lane::compression::zstd::Zstd;
use crate::log::BlockChecksum;

/// Maximum size of a block that is stored compressed, in granules.
const GRANULES_MAX: usize = BLOCK_GRANULES as usize * 7 / 8;
const PREFIX_BYTES: usize = 2;
/// Worst-case size of a block after LZ4 compression, in bytes.
const LZ4_OUTPUT_BYTES_MAX: usize = lz4_flex::block::get_maximum_output_size(BLOCK_BYTES);

/// The flag in the length prefix that marks a zstd frame. No valid length uses this bit.
const IS_ZSTD: u16 = 1 << 15;

/// Computes the checksum of each block of `data`, for storing it uncompressed.
#[must_use]
pub fn checksums_of(seed: ChecksumSeed, data: &[u8]) -> SmallVec<BlockChecksum, 4> {
    data.as_chunks::<BLOCK_BYTES>()
        .0
        .iter()
        .map(|block| BlockChecksum { value: seed.checksum(block), granules: BLOCK_GRANULES })
        .collect()
}

/// Returns true if all bytes are zero.
#[must_use]
pub fn is_zero(data: &[u8]) -> bool {
    let (words, rest) = data.as_chunks::<16>();
    words.iter().all(|word| u128::from_le_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

/// Returns the number of all-zero blocks in `data` and the length of their longest run. Stops scanning a
/// block at its first non-zero word.
#[must_use]
pub fn count_zero_blocks(data: &[u8]) -> (usize, usize) {
    let mut all = 0;
    let mut longest = 0;
    let mut row = 0;
    for block in data.as_chunks::<BLOCK_BYTES>().0 {
        row = if is_zero(block) { row + 1 } else { 0 };
        all += usize::from(row > 0);
        longest = longest.max(row);
    }
    (all, longest)
}

/// Compresses blocks into a buffer, omitting all-zero blocks.
pub struct Compressor {
    seed: ChecksumSeed,
    out: BufMut,
    end: usize,
    checksums: SmallVec<BlockChecksum, 4>,
    /// True if any block was compressed or omitted.
    is_smaller: bool,
    /// The bytes before the first such block. They are copied only if there is one.
    deferred_bytes: usize,
}

impl Compressor {
    /// Starts writing to `out`, which must be large enough for all non-zero blocks uncompressed.
    #[must_use]
    pub fn new(seed: ChecksumSeed, out: BufMut) -> Self {
        Self { seed, out, end: 0, checksums: SmallVec::new(), is_smaller: false, deferred_bytes: 0 }
    }

    /// Compresses and appends the blocks of `data`.
    pub fn add(&mut self, method: Compression, data: &[u8], zstd: &mut Zstd) {
        for block in data.as_chunks::<BLOCK_BYTES>().0 {
            if is_zero(block) {
                self.skip();
                continue;
            }
            let output = &mut self.out[self.end..];
            let stored = match compress_block(method, block, output, zstd) {
                Some(granules) => {
                    self.is_smaller = true;
                    &output[..granules * GRANULE_BYTES]
                }
                None if self.is_smaller => {
                    memcpy::copy(CopyPath::LogWrite, &mut output[..BLOCK_BYTES], block);
                    block
                }
                None => {
                    self.deferred_bytes += BLOCK_BYTES;
                    block
                }
            };
            let granules = (stored.len() / GRANULE_BYTES) as u8;
            self.checksums.push(BlockChecksum { value: self.seed.checksum(stored), granules });
            self.end += stored.len();
        }
    }

    /// Appends a hole in place of a block that is stored elsewhere.
    pub fn skip(&mut self) {
        self.checksums.push(BlockChecksum::HOLE);
        self.is_smaller = true;
    }

    /// Returns the stored form of `data`, whose blocks have all been added or skipped, and their checksums. That is
    /// `data` itself if no block was omitted or worth compressing.
    #[must_use]
    pub fn finish(mut self, data: Buf) -> (Buf, SmallVec<BlockChecksum, 4>) {
        if !self.is_smaller {
            return (data, self.checksums);
        }
        memcpy::copy(CopyPath::LogWrite, &mut self.out[..self.deferred_bytes], &data[..self.deferred_bytes]);
        self.out.truncate(self.end);
        (self.out.freeze(), self.checksums)
    }
}

fn compress_block(method: Compression, block: &[u8], out: &mut [u8], zstd: &mut Zstd) -> Option<usize> {
    let (prefix, rest) = out.split_first_chunk_mut::<PREFIX_BYTES>()?;
    let (len, flag) = match method {
        Compression::None => return None,
        Compression::Lz4 => (compress_lz4(block, rest)?, 0),
        Compression::Zstd => (zstd.compress(block, &mut rest[..BLOCK_BYTES - PREFIX_BYTES])?, IS_ZSTD),
    };
    if PREFIX_BYTES + len > GRANULES_MAX * GRANULE_BYTES {
        return None;
    }
    *prefix = (len as u16 | flag).to_le_bytes();
    let granules = (PREFIX_BYTES + len).div_ceil(GRANULE_BYTES);
    out[PREFIX_BYTES + len..granules * GRANULE_BYTES].fill(0);
    Some(granules)
}

fn compress_lz4(block: &[u8], out: &mut [u8]) -> Option<usize> {
    // The compressor requires an output buffer of the worst-case size.
    if out.len() >= LZ4_OUTPUT_BYTES_MAX {
        return lz4_flex::block::compress_into(block, out).ok();
    }
    let mut output = [0; LZ4_OUTPUT_BYTES_MAX];
    let len = lz4_flex::block::compress_into(block, &mut output).ok()?;
    memcpy::copy(CopyPath::LogWrite, out.get_mut(..len)?, &output[..len]);
    Some(len)
}

/// Decompresses the block in `stored` into `out`. Returns `None` if it is invalid or does not fill `out`.
#[must_use]
pub fn decompress(stored: &[u8], out: &mut [u8], zstd: &mut Zstd) -> Option<()> {
    let (prefix, rest) = stored.split_first_chunk::<PREFIX_BYTES>()?;
    let prefix = u16::from_le_bytes(*prefix);
    let compressed = rest.get(..usize::from(prefix & !IS_ZSTD))?;
    let len = if prefix & IS_ZSTD == 0 {
        lz4_flex::block::decompress_into(compressed, out).ok()?
    } else {
        zstd.decompress(compressed, out)?
    };
    (len == out.len()).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: ChecksumSeed = ChecksumSeed(7);

    fn compress(
        method: Compression,
        data: &[u8],
        out: BufMut,
        zstd: &mut Zstd,
    ) -> (Buf, SmallVec<BlockChecksum, 4>) {
        let mut compressor = Compressor::new(SEED, out);
        compressor.add(method, data, zstd);
        compressor.finish(Buf::from_heap(data.into()))
    }

    use ashlar_env::buf::{BufPool, PoolPlan};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn compression_round_trips(
            method in methods(), seeds in proptest::collection::vec((any::<u8>(), 1usize..4096), 1..9)
        ) {
            let mut data = Vec::new();
            for (seed, period) in seeds {
                let mut state = u32::from(seed) + 1;
                let block: Vec<u8> = (0..BLOCK_BYTES).map(|at| {
                    if at < period { state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223); }
                    (state >> 24) as u8
                }).collect();
                data.extend_from_slice(&block);
            }
            let pool = BufPool::on_heap(PoolPlan::for_bytes(1 << 20));
            let output = pool.try_alloc(data.len()).unwrap();
            let (compressed, checksums) = compress(method, &data, output, &mut Zstd::default());
            let mut at = 0;
            for (sum, block) in checksums.iter().zip(data.chunks(BLOCK_BYTES)) {
                let stored = &compressed[at..at + usize::from(sum.granules) * GRANULE_BYTES];
                prop_assert_eq!(SEED.checksum(stored), sum.value);
                let mut out = vec![0; BLOCK_BYTES];
                if sum.granules == BLOCK_GRANULES {
                    out.copy_from_slice(stored);
                } else {
                    prop_assert!(decompress(stored, &mut out, &mut Zstd::default()).is_some());
                }
                prop_assert_eq!(&out[..], block);
                at += stored.len();
            }
            prop_assert_eq!(at, compressed.len());
        }

        #[test]
        fn decompressing_arbitrary_bytes_never_panics(mut stored in proptest::collection::vec(any::<u8>(), 2..300), method in methods()) {
            // Use a valid length prefix, or almost no input would reach the decompressor.
            let flag = if method == Compression::Zstd { IS_ZSTD } else { 0 };
            let prefix = (stored.len() - PREFIX_BYTES) as u16 | flag;
            stored[..PREFIX_BYTES].copy_from_slice(&prefix.to_le_bytes());
            let _ = decompress(&stored, &mut [0; BLOCK_BYTES], &mut Zstd::default());
            let _ = decompress(&stored[..1], &mut [0; BLOCK_BYTES], &mut Zstd::default());
        }

        #[test]
        fn corrupt_blocks_never_overrun_the_output(
            method in methods(), text in text(), changes in proptest::collection::vec((any::<u16>(), any::<u8>()), 1..9)
        ) {
            let mut stored = [0; BLOCK_BYTES];
            let Some(granules) = compress_block(method, &text, &mut stored, &mut Zstd::default()) else { return Ok(()) };
            let stored = &mut stored[..granules * GRANULE_BYTES];
            for (at, byte) in changes {
                stored[usize::from(at) % (granules * GRANULE_BYTES)] = byte;
            }
            // Decompression must not write outside the block, whatever size the input claims.
            let mut output = [0x55; 3 * BLOCK_BYTES];
            let _ = decompress(stored, &mut output[BLOCK_BYTES..2 * BLOCK_BYTES], &mut Zstd::default());
            prop_assert!(output[..BLOCK_BYTES].iter().chain(&output[2 * BLOCK_BYTES..]).all(|byte| *byte == 0x55));
        }
    }

    fn methods() -> impl Strategy<Value = Compression> {
        prop_oneof![Just(Compression::Lz4), Just(Compression::Zstd)]
    }

    /// Generates a compressible block from a small vocabulary.
    fn text() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(0u8..32, BLOCK_BYTES / 4).prop_map(|words| {
            words.into_iter().flat_map(|word| [b'a' + word % 26, word, b'o', b' ']).collect()
        })
    }

    #[test]
    fn a_frame_of_the_wrong_size_is_rejected() {
        let mut frame = [0; BLOCK_BYTES];
        for (len, fits) in
            [(BLOCK_BYTES, true), (BLOCK_BYTES + 1, false), (1 << 20, false), (BLOCK_BYTES - 1, false)]
        {
            let compressed = Zstd::default().compress(&vec![7; len], &mut frame[PREFIX_BYTES..]).unwrap();
            frame[..PREFIX_BYTES].copy_from_slice(&(compressed as u16 | IS_ZSTD).to_le_bytes());
            assert_eq!(
                decompress(&frame, &mut [0; BLOCK_BYTES], &mut Zstd::default()).is_some(),
                fits,
                "{len}"
            );
        }
    }

    /// The on-disk format must stay readable in all future releases.
    #[test]
    fn stored_form_of_blocks_is_stable() {
        let block: Vec<u8> = (0..BLOCK_BYTES).map(|at| b"ashlar "[at % 7]).collect();
        let lz4 = *b"\x21\x00\x7fashlar \x07\x00\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xef`hlar a";
        let zstd = *b"\x13\x80\x00\x10u\x00\x008ashlar \x01\x00\xf6\x97_\x8c";
        for (stored, method) in [(&lz4[..], Compression::Lz4), (&zstd[..], Compression::Zstd)] {
            let mut out = vec![0; BLOCK_BYTES];
            assert!(
                decompress(stored, &mut out, &mut Zstd::default()).is_some() && out == block,
                "{method:?}"
            );
        }
    }

    #[test]
    fn repetitive_data_is_compressed() {
        let pool = BufPool::on_heap(PoolPlan::for_bytes(1 << 20));
        for method in [Compression::Lz4, Compression::Zstd] {
            let output = pool.try_alloc(2 * BLOCK_BYTES).unwrap();
            let (compressed, checksums) =
                compress(method, &[7; 2 * BLOCK_BYTES], output, &mut Zstd::default());
            assert_eq!((compressed.len(), checksums.len(), checksums[0].granules), (128, 2, 1), "{method:?}");
        }
    }

    #[test]
    fn incompressible_blocks_are_copied_only_if_the_write_shrinks() {
        let pool = BufPool::on_heap(PoolPlan::for_bytes(1 << 20));
        let states =
            std::iter::successors(Some(1_u32), |it| Some(it.wrapping_mul(1_664_525).wrapping_add(1)));
        let noise: Vec<u8> = states.map(|state| (state >> 24) as u8).take(2 * BLOCK_BYTES).collect();
        let (text, mixed) = (vec![7; 2 * BLOCK_BYTES], [&noise[..], &[7; 2 * BLOCK_BYTES]].concat());
        for method in [Compression::Lz4, Compression::Zstd] {
            for (data, copied) in [(&noise, 0), (&text, 0), (&mixed, noise.len())] {
                let before = memcpy::thread_copied_bytes(CopyPath::LogWrite);
                let output = pool.try_alloc(data.len()).unwrap();
                let (stored, _) = compress(method, data, output, &mut Zstd::default());
                assert_eq!(memcpy::thread_copied_bytes(CopyPath::LogWrite) - before, copied as u64);
                assert_eq!(stored.starts_with(&noise), data.starts_with(&noise));
            }
        }
    }

    #[test]
    fn zero_blocks_are_counted() {
        let blocks = |zeros: &[bool]| {
            let block = |&is_zero: &bool| (0..BLOCK_BYTES).map(move |at| u8::from(!is_zero && at == 4095));
            count_zero_blocks(&zeros.iter().flat_map(block).collect::<Vec<_>>())
        };
        assert_eq!(blocks(&[]), (0, 0));
        assert_eq!(blocks(&[false, false]), (0, 0));
        assert_eq!(blocks(&[true, true]), (2, 2));
        assert_eq!(blocks(&[true, false, true, true, true, false, true, true]), (6, 3));
    }

    #[test]
    fn is_zero_checks_every_byte() {
        assert!(is_zero(&[0; 4096]) && is_zero(&[]) && is_zero(&[0; 3]));
        for at in [0, 1, 15, 16, 4094, 4095] {
            let mut data = [0; 4096];
            data[at] = 1;
            assert!(!is_zero(&data));
        }
    }
}
