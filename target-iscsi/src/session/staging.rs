//! The staging buffer for received, unconsumed bytes. It is linear, so that a PDU's header and a small data
//! segment are always contiguous.

use ashlar_env::memcpy::{self, CopyPath};

pub(super) struct Staging {
    bytes: Box<[u8]>,
    start: usize,
    end: usize,
}

impl Staging {
    pub fn new(capacity: usize) -> Self {
        Self { bytes: vec![0; capacity].into_boxed_slice(), start: 0, end: 0 }
    }

    pub fn grow(&mut self, capacity: usize) {
        if capacity > self.bytes.len() {
            let mut bytes = vec![0; capacity].into_boxed_slice();
            // law: allows copy_from_slice, because no command data arrives before login
            bytes[..self.len()].copy_from_slice(self.staged());
            *self = Self { bytes, start: 0, end: self.len() };
        }
    }

    pub fn len(&self) -> usize {
        self.end - self.start
    }

    pub fn staged(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Returns up to `max` bytes from the front.
    pub fn front(&self, max: usize) -> &[u8] {
        &self.staged()[..self.len().min(max)]
    }

    /// Returns the free space at the end. Compacts the buffer first if it is full or more than half consumed.
    pub fn spare(&mut self) -> &mut [u8] {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        } else if self.start > self.bytes.len() / 2 || self.end == self.bytes.len() {
            // law: allows copy_within, because it is counted
            self.bytes.copy_within(self.start..self.end, 0);
            memcpy::count(CopyPath::IscsiReceive, self.len());
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.bytes[self.end..]
    }

    /// Records that `n` bytes were written to [`Self::spare`].
    pub fn filled(&mut self, n: usize) {
        assert!(n <= self.bytes.len() - self.end, "cannot receive more bytes than were free");
        self.end += n;
    }

    pub fn consume(&mut self, n: usize) {
        assert!(n <= self.len(), "cannot consume more bytes than are staged");
        self.start += n;
    }

    pub fn clear(&mut self) {
        (self.start, self.end) = (0, 0);
    }
}
