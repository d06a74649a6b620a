//! The CRC32C of whole blocks on processors that lack AVX-512 or VPCLMULQDQ.
//!
//! The CRC32 instruction processes 8 bytes per cycle. With VPCLMULQDQ, a second execution unit folds vectors
//! at the same rate, so each block is split between the two. The partial CRCs are then shifted to the end of
//! the block by multiplying with a power of x (Gopal et al., "Fast CRC Computation for Generic Polynomials
//! Using PCLMULQDQ Instruction", Intel 2009; bit-reflected like CRC32C). All blocks have the same length, so
//! these powers are constants.

use std::arch::x86_64::{
    __m256i, _mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi32_si128, _mm_cvtsi128_si64, _mm_set_epi64x,
    _mm256_clmulepi64_epi128, _mm256_extract_epi64, _mm256_loadu_si256, _mm256_set_epi64x, _mm256_xor_si256,
    _mm256_zextsi128_si256,
};

use ashlar_codec::{BlocksCrc, CRC_BLOCK_BYTES};

/// Installs the fastest implementation here for the CRC32C of whole blocks, on processors where it beats the default.
pub(crate) fn install() {
    if let Some(fastest) = implementations().first() {
        ashlar_codec::use_for_blocks(*fastest);
    }
}

/// Bytes that are folded in one round, in four vectors.
const ROUND_BYTES: usize = 128;
/// Rounds, the first of which only loads.
const ROUNDS: usize = 15;
const FOLDED_BYTES: usize = ROUND_BYTES * ROUNDS;
/// The rest is processed in 3 interleaved streams, because CRC32 has a latency of 3 cycles and a throughput
/// of 1 per cycle.
const STREAM_WORDS: usize = 90;
const STREAM_BYTES: usize = STREAM_WORDS * 8;
/// Words processed per stream in each round.
const ROUND_WORDS: usize = 6;

const _: () = assert!(FOLDED_BYTES + 3 * STREAM_BYTES + 16 == CRC_BLOCK_BYTES);
const _: () = assert!(ROUND_WORDS * ROUNDS == STREAM_WORDS);

/// x to the power of `n`, modulo CRC32C's polynomial; the highest bit is x^0.
const fn power(n: usize) -> i64 {
    let mut value = 1u32 << 31;
    let mut at = 0;
    while at < n {
        value = value >> 1 ^ if value & 1 == 1 { 0x82F6_3B78 } else { 0 };
        at += 1;
    }
    value as i64
}

/// Returns the constants that shift both halves of a 16-byte lane forward by `bytes`. A product of reflected
/// values is too high by x^33.
const fn fold_by(bytes: usize) -> (i64, i64) {
    (power(bytes * 8 + 64 - 33), power(bytes * 8 - 33))
}

const FOLD_ROUND: (i64, i64) = fold_by(ROUND_BYTES);
const FOLD_VECTOR: (i64, i64) = fold_by(32);
const ONE_STREAM: i64 = power(STREAM_BYTES * 8 - 33);
const TWO_STREAMS: i64 = power(2 * STREAM_BYTES * 8 - 33);
const THREE_STREAMS: i64 = power(3 * STREAM_BYTES * 8 - 33);

/// Words per stream when CRC32 alone processes a block. 2 words are left over.
const LONG_STREAM_WORDS: usize = CRC_BLOCK_BYTES / 8 / 3;
const ONE_LONG_STREAM: i64 = power(LONG_STREAM_WORDS * 64 - 33);
const TWO_LONG_STREAMS: i64 = power(2 * LONG_STREAM_WORDS * 64 - 33);

/// Returns the implementations that this processor supports, fastest first.
fn implementations() -> Vec<BlocksCrc> {
    let has_words = is_x86_feature_detected!("pclmulqdq") && is_x86_feature_detected!("sse4.2");
    let mut implementations: Vec<BlocksCrc> = Vec::new();
    let has_vectors = is_x86_feature_detected!("vpclmulqdq");
    // The library is faster only with both. Otherwise it computes the powers again for every block.
    if !has_words || has_vectors && is_x86_feature_detected!("avx512vl") {
        return implementations;
    }
    if has_vectors && is_x86_feature_detected!("avx2") {
        implementations.push(by_both);
    }
    implementations.push(by_words);
    implementations
}

/// Extends `crc` over `blocks` using CRC32 and VPCLMULQDQ. Must only be called through [`implementations`].
fn by_both(crc: u32, blocks: &[[u8; CRC_BLOCK_BYTES]]) -> u32 {
    // SAFETY: this function is only handed out after its CPU features were detected.
    let add = |state, block| unsafe { add_block(state, block) };
    !blocks.iter().fold(!crc, add)
}

/// Extends `crc` over `blocks` using CRC32 and PCLMULQDQ. Must only be called through [`implementations`].
fn by_words(crc: u32, blocks: &[[u8; CRC_BLOCK_BYTES]]) -> u32 {
    // SAFETY: this function is only handed out after its CPU features were detected.
    let add = |state, block| unsafe { add_words(state, block) };
    !blocks.iter().fold(!crc, add)
}

/// Returns the CRC state after `block`, without vector folding.
#[target_feature(enable = "pclmulqdq,sse4.2")]
fn add_words(state: u32, block: &[u8; CRC_BLOCK_BYTES]) -> u32 {
    let words = block.as_chunks::<8>().0;
    let (first, rest) = words.split_at(LONG_STREAM_WORDS);
    let (second, rest) = rest.split_at(LONG_STREAM_WORDS);
    let (third, last) = rest.split_at(LONG_STREAM_WORDS);
    let mut crcs = [u64::from(state), 0, 0];
    for ((first, second), third) in first.iter().zip(second).zip(third) {
        crcs[0] = _mm_crc32_u64(crcs[0], u64::from_le_bytes(*first));
        crcs[1] = _mm_crc32_u64(crcs[1], u64::from_le_bytes(*second));
        crcs[2] = _mm_crc32_u64(crcs[2], u64::from_le_bytes(*third));
    }
    let moved = times(crcs[0], TWO_LONG_STREAMS) ^ times(crcs[1], ONE_LONG_STREAM);
    let mut crc = _mm_crc32_u64(0, moved) ^ crcs[2];
    for word in last {
        crc = _mm_crc32_u64(crc, u64::from_le_bytes(*word));
    }
    crc as u32
}

/// Returns the CRC state after `block`, with vector folding.
#[target_feature(enable = "avx2,pclmulqdq,sse4.2,vpclmulqdq")]
fn add_block(state: u32, block: &[u8; CRC_BLOCK_BYTES]) -> u32 {
    let (folded, words) = block.split_at(FOLDED_BYTES);
    let rounds = folded.as_chunks::<ROUND_BYTES>().0;
    let words = words.as_chunks::<8>().0;
    let (first, rest) = words.split_at(STREAM_WORDS);
    let (second, rest) = rest.split_at(STREAM_WORDS);
    let (third, last) = rest.split_at(STREAM_WORDS);
    let mut crcs = [0; 3];
    // A macro, because a closure is not reliably inlined, and a call keeps the two units from overlapping.
    macro_rules! take_round {
        ($round:expr) => {
            for word in 0..ROUND_WORDS {
                let at = $round * ROUND_WORDS + word;
                crcs[0] = _mm_crc32_u64(crcs[0], u64::from_le_bytes(first[at]));
                crcs[1] = _mm_crc32_u64(crcs[1], u64::from_le_bytes(second[at]));
                crcs[2] = _mm_crc32_u64(crcs[2], u64::from_le_bytes(third[at]));
            }
        };
    }
    let mut vectors = load(&rounds[0]);
    vectors[0] = _mm256_xor_si256(vectors[0], _mm256_zextsi128_si256(_mm_cvtsi32_si128(state as i32)));
    for (at, round) in rounds[1..].iter().enumerate() {
        for (vector, next) in vectors.iter_mut().zip(load(round)) {
            *vector = fold(*vector, FOLD_ROUND, next);
        }
        take_round!(at);
    }
    take_round!(ROUNDS - 1);
    let [a, b, c, d] = vectors;
    let left = fold(fold(fold(a, FOLD_VECTOR, b), FOLD_VECTOR, c), FOLD_VECTOR, d);
    let mut crc = _mm_crc32_u64(0, _mm256_extract_epi64::<0>(left) as u64);
    crc = _mm_crc32_u64(crc, _mm256_extract_epi64::<1>(left) as u64);
    crc = _mm_crc32_u64(crc, _mm256_extract_epi64::<2>(left) as u64);
    crc = _mm_crc32_u64(crc, _mm256_extract_epi64::<3>(left) as u64);
    let moved = times(crc, THREE_STREAMS) ^ times(crcs[0], TWO_STREAMS) ^ times(crcs[1], ONE_STREAM);
    let mut crc = _mm_crc32_u64(0, moved) ^ crcs[2];
    for word in last {
        crc = _mm_crc32_u64(crc, u64::from_le_bytes(*word));
    }
    crc as u32
}

#[target_feature(enable = "avx2")]
fn load(round: &[u8; ROUND_BYTES]) -> [__m256i; 4] {
    let at = round.as_ptr().cast::<__m256i>();
    // SAFETY: four vectors of 32 bytes lie within the 128; they need not be aligned.
    unsafe {
        [
            _mm256_loadu_si256(at),
            _mm256_loadu_si256(at.add(1)),
            _mm256_loadu_si256(at.add(2)),
            _mm256_loadu_si256(at.add(3)),
        ]
    }
}

/// Shifts `vector` forward by the distance that `by` encodes, and adds it to `next`.
#[target_feature(enable = "avx2,vpclmulqdq")]
fn fold(vector: __m256i, by: (i64, i64), next: __m256i) -> __m256i {
    let by = _mm256_set_epi64x(by.1, by.0, by.1, by.0);
    let low = _mm256_clmulepi64_epi128::<0x00>(vector, by);
    let high = _mm256_clmulepi64_epi128::<0x11>(vector, by);
    _mm256_xor_si256(_mm256_xor_si256(low, high), next)
}

/// The product of a CRC and a power, not reduced yet.
#[target_feature(enable = "pclmulqdq")]
fn times(crc: u64, power: i64) -> u64 {
    let both = _mm_set_epi64x(power, crc as i64);
    _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0x10>(both, both)) as u64
}

#[cfg(test)]
mod tests {
    use ashlar_codec::crc32c_append;

    use super::*;

    #[test]
    fn block_checksums_match_the_reference() {
        let implementations = implementations();
        let mut state = 1u64;
        for round in 0..200 {
            let mut blocks = vec![[0; CRC_BLOCK_BYTES]; round % 4];
            for word in blocks.as_flattened_mut().as_chunks_mut::<8>().0 {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                *word = state.to_le_bytes();
            }
            let before = if round % 8 < 4 { 0 } else { state as u32 };
            // The reference uses chunks shorter than a block, which bypass this module.
            let right = blocks.as_flattened().chunks(1000).fold(before, crc32c_append);
            for (nth, implementation) in implementations.iter().enumerate() {
                assert_eq!(implementation(before, &blocks), right, "round {round}, implementation {nth}");
            }
        }
    }
}
