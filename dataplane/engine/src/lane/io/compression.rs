//! The stored form of blocks: uncompressed or compressed.
//!
//! A compressed block is a 2-byte little-endian length, that many bytes, and zero padding to a whole granule.
//! The top bit of the length selects the format: clear for an LZ4 block, set for a zstd frame. Each block is
//! thus self-describing, whatever the group's current setting. A block is stored compressed only if that
//! saves at least 1/8 of its size, which justifies the cost of decompression.

use ashlar_codec::crc32c;
use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::memcpy::{self, CopyPath};
use smallvec::SmallVec;

use crate::format::compression::Compression;
use crate::ids::{BLOCK_BYTES, BLOCK_GRANULES, GRANULE_BYTES};
use crate::lane::io::zstd::Zstd;
use crate::log::BlockChecksum;

/// Maximum size of a block that is stored compressed, in granules.
const GRANULES_MAX: usize = BLOCK_GRANULES as usize * 7 / 8;
const PREFIX_BYTES: usize = 2;
/// Worst-case size of a block after LZ4 compression, in bytes.
const ROOM_BYTES: usize = lz4_flex::block::get_maximum_output_size(BLOCK_BYTES);

/// The flag in the length prefix that marks a zstd frame. No valid length uses this bit.
const IS_ZSTD: u16 = 1 << 15;

/// Computes the checksum of each block of `data`, for storing it uncompressed.
#[must_use]
pub fn sums_of(data: &[u8]) -> SmallVec<[BlockChecksum; 4]> {
    data.chunks_exact(BLOCK_BYTES)
        .map(|block| BlockChecksum { crc: crc32c(block), granules: BLOCK_GRANULES })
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
pub fn zeros_in(data: &[u8]) -> (usize, usize) {
    let (mut all, mut longest, mut row) = (0, 0, 0);
    for block in data.chunks_exact(BLOCK_BYTES) {
        row = if is_zero(block) { row + 1 } else { 0 };
        all += usize::from(row > 0);
        longest = longest.max(row);
    }
    (all, longest)
}

/// Compresses blocks into a buffer, omitting all-zero blocks.
pub struct Packing {
    out: BufMut,
    end: usize,
    checksums: SmallVec<[BlockChecksum; 4]>,
    /// True if any block was compressed or omitted.
    is_worth_it: bool,
}

impl Packing {
    /// Starts writing to `out`, which must be large enough for all non-zero blocks uncompressed.
    #[must_use]
    pub fn new(out: BufMut) -> Self {
        Self { out, end: 0, checksums: SmallVec::new(), is_worth_it: false }
    }

    /// Compresses and appends the blocks of `data`.
    pub fn add(&mut self, how: Compression, data: &[u8], zstd: &mut Zstd) {
        for block in data.chunks_exact(BLOCK_BYTES) {
            if is_zero(block) {
                self.checksums.push(BlockChecksum::HOLE);
                self.is_worth_it = true;
                continue;
            }
            let room = &mut self.out[self.end..self.end + BLOCK_BYTES];
            let granules = match compress_block(how, block, room, zstd) {
                Some(granules) => {
                    self.is_worth_it = true;
                    granules
                }
                None => {
                    memcpy::copy(CopyPath::LogWrite, room, block);
                    usize::from(BLOCK_GRANULES)
                }
            };
            let stored = &room[..granules * GRANULE_BYTES];
            self.checksums.push(BlockChecksum { crc: crc32c(stored), granules: granules as u8 });
            self.end += stored.len();
        }
    }

    /// Returns the used part of the buffer and the block checksums. Returns `None` if no block was zero or
    /// worth compressing; the caller should then store the original data.
    #[must_use]
    pub fn finish(mut self) -> Option<(Buf, SmallVec<[BlockChecksum; 4]>)> {
        self.is_worth_it.then(|| {
            self.out.truncate(self.end);
            (self.out.freeze(), self.checksums)
        })
    }
}

fn compress_block(how: Compression, block: &[u8], out: &mut [u8], zstd: &mut Zstd) -> Option<usize> {
    let (prefix, rest) = out.split_first_chunk_mut::<PREFIX_BYTES>()?;
    let (len, mark) = match how {
        Compression::None => return None,
        Compression::Lz4 => (pack_lz4(block, rest)?, 0),
        Compression::Zstd => (zstd.pack(block, rest)?, IS_ZSTD),
    };
    if PREFIX_BYTES + len > GRANULES_MAX * GRANULE_BYTES {
        return None;
    }
    *prefix = (len as u16 | mark).to_le_bytes();
    let granules = (PREFIX_BYTES + len).div_ceil(GRANULE_BYTES);
    out[PREFIX_BYTES + len..granules * GRANULE_BYTES].fill(0);
    Some(granules)
}

fn pack_lz4(block: &[u8], out: &mut [u8]) -> Option<usize> {
    // The compressor requires an output buffer of the worst-case size.
    let mut room = [0; ROOM_BYTES];
    let len = lz4_flex::block::compress_into(block, &mut room).ok()?;
    memcpy::copy(CopyPath::LogWrite, out.get_mut(..len)?, &room[..len]);
    Some(len)
}

/// Decompresses the block in `stored` into `out`. Returns `None` if it is invalid or does not fill `out`.
#[must_use]
pub fn decompress(stored: &[u8], out: &mut [u8], zstd: &mut Zstd) -> Option<()> {
    let (prefix, rest) = stored.split_first_chunk::<PREFIX_BYTES>()?;
    let prefix = u16::from_le_bytes(*prefix);
    let packed = rest.get(..usize::from(prefix & !IS_ZSTD))?;
    let len = if prefix & IS_ZSTD == 0 {
        lz4_flex::block::decompress_into(packed, out).ok()?
    } else {
        zstd.unpack(packed, out)?
    };
    (len == out.len()).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compress(
        how: Compression,
        data: &[u8],
        out: BufMut,
        zstd: &mut Zstd,
    ) -> Option<(Buf, SmallVec<[BlockChecksum; 4]>)> {
        let mut packing = Packing::new(out);
        packing.add(how, data, zstd);
        packing.finish()
    }

    use ashlar_env::buf::{BufPool, PoolPlan};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn compression_round_trips(
            how in ways(), seeds in proptest::collection::vec((any::<u8>(), 1usize..4096), 1..9)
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
            let room = pool.try_alloc(data.len()).unwrap();
            let Some((packed, checksums)) = compress(how, &data, room, &mut Zstd::default()) else { return Ok(()) };
            let mut at = 0;
            for (sum, block) in checksums.iter().zip(data.chunks(BLOCK_BYTES)) {
                let stored = &packed[at..at + usize::from(sum.granules) * GRANULE_BYTES];
                prop_assert_eq!(crc32c(stored), sum.crc);
                let mut out = vec![0; BLOCK_BYTES];
                if sum.granules == BLOCK_GRANULES {
                    out.copy_from_slice(stored);
                } else {
                    prop_assert!(decompress(stored, &mut out, &mut Zstd::default()).is_some());
                }
                prop_assert_eq!(&out[..], block);
                at += stored.len();
            }
            prop_assert_eq!(at, packed.len());
        }

        #[test]
        fn any_bytes_are_a_block_or_none(mut stored in proptest::collection::vec(any::<u8>(), 2..300), how in ways()) {
            // Use a valid length prefix, or almost no input would reach the decompressor.
            let mark = if how == Compression::Zstd { IS_ZSTD } else { 0 };
            let prefix = (stored.len() - PREFIX_BYTES) as u16 | mark;
            stored[..PREFIX_BYTES].copy_from_slice(&prefix.to_le_bytes());
            let _ = decompress(&stored, &mut [0; BLOCK_BYTES], &mut Zstd::default());
            let _ = decompress(&stored[..1], &mut [0; BLOCK_BYTES], &mut Zstd::default());
        }

        #[test]
        fn damaged_blocks_are_blocks_or_none(
            how in ways(), text in text(), changes in proptest::collection::vec((any::<u16>(), any::<u8>()), 1..9)
        ) {
            let mut stored = [0; BLOCK_BYTES];
            let Some(granules) = compress_block(how, &text, &mut stored, &mut Zstd::default()) else { return Ok(()) };
            let stored = &mut stored[..granules * GRANULE_BYTES];
            for (at, byte) in changes {
                stored[usize::from(at) % (granules * GRANULE_BYTES)] = byte;
            }
            // Decompression must not write outside the block, whatever size the input claims.
            let mut room = [0x55; 3 * BLOCK_BYTES];
            let _ = decompress(stored, &mut room[BLOCK_BYTES..2 * BLOCK_BYTES], &mut Zstd::default());
            prop_assert!(room[..BLOCK_BYTES].iter().chain(&room[2 * BLOCK_BYTES..]).all(|byte| *byte == 0x55));
        }
    }

    fn ways() -> impl Strategy<Value = Compression> {
        prop_oneof![Just(Compression::Lz4), Just(Compression::Zstd)]
    }

    /// Generates a compressible block from a small vocabulary.
    fn text() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(0u8..32, BLOCK_BYTES / 4).prop_map(|words| {
            words.into_iter().flat_map(|word| [b'a' + word % 26, word, b'o', b' ']).collect()
        })
    }

    #[test]
    fn a_frame_of_more_than_a_block_is_none() {
        let mut frame = [0; BLOCK_BYTES];
        for (len, fits) in
            [(BLOCK_BYTES, true), (BLOCK_BYTES + 1, false), (1 << 20, false), (BLOCK_BYTES - 1, false)]
        {
            let packed = Zstd::default().pack(&vec![7; len], &mut frame[PREFIX_BYTES..]).unwrap();
            frame[..PREFIX_BYTES].copy_from_slice(&(packed as u16 | IS_ZSTD).to_le_bytes());
            assert_eq!(
                decompress(&frame, &mut [0; BLOCK_BYTES], &mut Zstd::default()).is_some(),
                fits,
                "{len}"
            );
        }
    }

    /// The on-disk format must stay readable in all future releases.
    #[test]
    fn blocks_of_earlier_releases_are_read() {
        let block: Vec<u8> = (0..BLOCK_BYTES).map(|at| b"ashlar "[at % 7]).collect();
        let lz4 = *b"\x21\x00\x7fashlar \x07\x00\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xef`hlar a";
        let zstd = *b"\x13\x80\x00\x10u\x00\x008ashlar \x01\x00\xf6\x97_\x8c";
        for (stored, how) in [(&lz4[..], Compression::Lz4), (&zstd[..], Compression::Zstd)] {
            let mut out = vec![0; BLOCK_BYTES];
            assert!(decompress(stored, &mut out, &mut Zstd::default()).is_some() && out == block, "{how:?}");
        }
    }

    #[test]
    fn repetitive_data_is_compressed() {
        let pool = BufPool::on_heap(PoolPlan::for_bytes(1 << 20));
        for how in [Compression::Lz4, Compression::Zstd] {
            let room = pool.try_alloc(2 * BLOCK_BYTES).unwrap();
            let (packed, checksums) =
                compress(how, &[7; 2 * BLOCK_BYTES], room, &mut Zstd::default()).unwrap();
            assert_eq!((packed.len(), checksums.len(), checksums[0].granules), (128, 2, 1), "{how:?}");
        }
    }

    #[test]
    fn blocks_of_zeros_are_counted() {
        let blocks = |zeros: &[bool]| {
            let block = |&is_zero: &bool| (0..BLOCK_BYTES).map(move |at| u8::from(!is_zero && at == 4095));
            zeros_in(&zeros.iter().flat_map(block).collect::<Vec<_>>())
        };
        assert_eq!(blocks(&[]), (0, 0));
        assert_eq!(blocks(&[false, false]), (0, 0));
        assert_eq!(blocks(&[true, true]), (2, 2));
        assert_eq!(blocks(&[true, false, true, true, true, false, true, true]), (6, 3));
    }

    #[test]
    fn zeros_are_seen() {
        assert!(is_zero(&[0; 4096]) && is_zero(&[]) && is_zero(&[0; 3]));
        for at in [0, 1, 15, 16, 4094, 4095] {
            let mut data = [0; 4096];
            data[at] = 1;
            assert!(!is_zero(&data));
        }
    }
}
