//! Randomness.

/// A source of random numbers: the kernel's in production, split from the seed in the simulator.
pub trait Rng {
    /// 64 bits, each equally likely; unpredictable to a peer in production.
    fn random_u64(&self) -> u64;

    /// Fills `key` with random bytes, for a key whose value affects no decision. The simulator draws them from a stream
    /// of their own, so that a new key does not change what a seed does.
    fn fill_key(&self, key: &mut [u8]) {
        for word in key.chunks_mut(8) {
            word.copy_from_slice(&self.random_u64().to_le_bytes()[..word.len()]);
        }
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0. The bias is below `bound / 2^64`.
    fn random_below(&self, bound: u64) -> u64 {
        ((u128::from(self.random_u64()) * u128::from(bound)) >> 64) as u64
    }
}
