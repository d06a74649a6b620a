//! The receive buffer of a connection.

use ashlar_env::memcpy::{self, CopyPath};

/// Holds bytes that have been received but not yet consumed. The buffer is linear, so that a PDU header and a
/// small payload are always contiguous.
pub struct Staging {
    bytes: Box<[u8]>,
    start: usize,
    end: usize,
    copy_path: CopyPath,
}

impl Staging {
    /// Creates an empty buffer of `capacity` bytes. Bytes moved by compaction are counted under `copy_path`.
    #[must_use]
    pub fn new(capacity: usize, copy_path: CopyPath) -> Self {
        Self { bytes: vec![0; capacity].into_boxed_slice(), start: 0, end: 0, copy_path }
    }

    /// Grows the buffer to at least `capacity` bytes, preserving the staged bytes.
    pub fn grow(&mut self, capacity: usize) {
        if capacity > self.bytes.len() {
            let mut bytes = vec![0; capacity].into_boxed_slice();
            // architecture: allows copy_from_slice, because no I/O data arrives before Connect or login
            bytes[..self.len()].copy_from_slice(self.staged());
            *self = Self { bytes, start: 0, end: self.len(), copy_path: self.copy_path };
        }
    }

    /// Returns the number of staged bytes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.end - self.start
    }

    /// Returns true if no bytes are staged.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Returns the staged bytes.
    #[inline]
    #[must_use]
    pub fn staged(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Returns the first staged bytes, up to `max`.
    #[inline]
    #[must_use]
    pub fn front(&self, max: usize) -> &[u8] {
        &self.staged()[..self.len().min(max)]
    }

    /// Returns the free space at the end. Compacts the buffer first if it is full or more than half consumed.
    #[inline]
    pub fn spare(&mut self) -> &mut [u8] {
        if self.is_empty() {
            self.clear();
        } else if self.start > self.bytes.len() / 2 || self.end == self.bytes.len() {
            // architecture: allows copy_within, because it is counted
            self.bytes.copy_within(self.start..self.end, 0);
            memcpy::count(self.copy_path, self.len());
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.bytes[self.end..]
    }

    /// Records that `n` bytes were written to [`Self::spare`].
    ///
    /// # Panics
    /// If `n` exceeds the free space.
    #[inline]
    pub fn filled(&mut self, n: usize) {
        assert!(n <= self.bytes.len() - self.end, "cannot receive more bytes than were free");
        self.end += n;
    }

    /// Discards the first `n` staged bytes.
    ///
    /// # Panics
    /// If fewer bytes are staged.
    #[inline]
    pub fn consume(&mut self, n: usize) {
        assert!(n <= self.len(), "cannot consume more bytes than are staged");
        self.start += n;
    }

    /// Discards all staged bytes.
    #[inline]
    pub fn clear(&mut self) {
        (self.start, self.end) = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_and_growth_preserve_staged_bytes() {
        let mut staging = Staging::new(8, CopyPath::NvmeReceive);
        staging.spare().copy_from_slice(b"abcdefgh");
        staging.filled(8);
        staging.consume(3);
        assert_eq!(staging.spare().len(), 3);
        assert_eq!(staging.staged(), b"defgh");
        staging.grow(16);
        assert_eq!(staging.spare().len(), 11);
        assert_eq!(staging.front(2), b"de");
    }
}
