//! A table of fixed size that retains a consistent sample of the fingerprints that it is given.
//!
//! Each fingerprint has a bucket and a *rank*. A full bucket retains the lowest ranks, so whether a
//! fingerprint is retained does not depend on when it was added. The table never rehashes.

use crate::format::extent_header::Fingerprint;

/// Entries per bucket.
const WAYS: usize = 8;

/// A table whose entries have `N` words. The first is the rank, or 0 in a free entry; the caller owns the
/// others. Fingerprints with the same bucket and rank are not told apart.
pub struct Sample<const N: usize> {
    buckets: usize,
    /// Empty until the first insertion.
    entries: Vec<[u32; N]>,
}

/// The result of [`Sample::entry`].
pub enum Entry<'a> {
    /// The fingerprint was in the table, with this value.
    Found(&'a mut [u32]),
    /// The fingerprint has been added, and the caller must set its value.
    Added(&'a mut [u32]),
    /// The fingerprint is not part of the sample.
    Rejected,
}

impl<const N: usize> Sample<N> {
    /// Creates a table of at most `bytes`, but of at least one bucket.
    pub fn new(bytes: usize) -> Self {
        Self { buckets: (bytes / size_of::<[[u32; N]; WAYS]>()).max(1), entries: Vec::new() }
    }

    /// Returns the range of the fingerprint's bucket, and its rank.
    fn locate(&self, fingerprint: &Fingerprint) -> (std::ops::Range<usize>, u32) {
        let first = (fingerprint.word(1) % self.buckets as u64) as usize * WAYS;
        (first..first + WAYS, (fingerprint.word(2) as u32).max(1))
    }

    fn position(&self, fingerprint: &Fingerprint) -> Option<usize> {
        let (bucket, rank) = self.locate(fingerprint);
        Some(bucket.start + self.entries.get(bucket)?.iter().position(|entry| entry[0] == rank)?)
    }

    /// Returns the value of `fingerprint`.
    pub fn get(&self, fingerprint: &Fingerprint) -> Option<&[u32]> {
        Some(&self.entries[self.position(fingerprint)?][1..])
    }

    /// Finds `fingerprint`, or adds it if its rank is low enough.
    pub fn entry(&mut self, fingerprint: &Fingerprint) -> Entry<'_> {
        if let Some(at) = self.position(fingerprint) {
            return Entry::Found(&mut self.entries[at][1..]);
        }
        if self.entries.is_empty() {
            self.entries = vec![[0; N]; self.buckets * WAYS];
        }
        let (bucket, rank) = self.locate(fingerprint);
        // The subtraction ranks a free entry last.
        let last = self.entries[bucket].iter_mut().max_by_key(|entry| entry[0].wrapping_sub(1));
        let Some(entry) = last.filter(|last| last[0].wrapping_sub(1) >= rank) else { return Entry::Rejected };
        entry[0] = rank;
        Entry::Added(&mut entry[1..])
    }

    /// Removes `fingerprint`.
    pub fn remove(&mut self, fingerprint: &Fingerprint) {
        if let Some(at) = self.position(fingerprint) {
            self.entries[at] = [0; N];
        }
    }

    /// Removes all fingerprints.
    pub fn clear(&mut self) {
        self.entries = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::LaneKey;

    #[test]
    fn the_sample_is_bounded_and_independent_of_the_order() {
        let all: Vec<_> = (0..2000_u32).map(|nth| Fingerprint::of(LaneKey(1), &nth.to_le_bytes())).collect();
        let retained = |order: &mut dyn Iterator<Item = &Fingerprint>| {
            let mut sample = Sample::<2>::new(1024);
            order.for_each(|fingerprint| _ = sample.entry(fingerprint));
            assert!(size_of_val(&sample.entries[..]) <= 1024);
            all.iter().filter(|fingerprint| sample.get(fingerprint).is_some()).collect::<Vec<_>>()
        };
        let forwards = retained(&mut all.iter());
        assert_eq!(forwards.len(), 128);
        assert_eq!(forwards, retained(&mut all.iter().rev()));
    }
}
