//! The send buffer of a connection.

use std::io::IoSlice;

use ashlar_codec::crc32c;
use ashlar_env::Buf;

/// Encoded PDUs, to be sent as one scatter-gather list. Headers, padding and digests are copied into an
/// arena; I/O data is referenced without copying.
#[derive(Default)]
pub struct Batch {
    arena: Vec<u8>,
    slices: Vec<Slice>,
    /// Index of the first slice that has not been sent completely.
    next: usize,
    /// Bytes of that slice that have been sent.
    sent: usize,
    bytes_left: usize,
}

enum Slice {
    Arena { start: usize, end: usize },
    Data(Buf),
}

impl Batch {
    /// Preallocates `arena_bytes` bytes of arena and `slices` slices.
    pub fn reserve(&mut self, arena_bytes: usize, slices: usize) {
        self.arena.reserve(arena_bytes);
        self.slices.reserve(slices);
    }

    /// Empties the batch, retaining its capacity.
    #[inline]
    pub fn clear(&mut self) {
        self.arena.clear();
        self.slices.clear();
        (self.next, self.sent, self.bytes_left) = (0, 0, 0);
    }

    /// Returns the number of unsent bytes.
    #[inline]
    #[must_use]
    pub fn bytes_left(&self) -> usize {
        self.bytes_left
    }

    /// Returns the number of slices, including those already sent.
    #[inline]
    #[must_use]
    pub fn slice_count(&self) -> usize {
        self.slices.len()
    }

    /// Appends a PDU header, followed by its CRC32C if `digest` is set.
    #[inline]
    pub fn push_header(&mut self, bytes: &[u8], digest: bool) {
        self.push_bytes(bytes);
        if digest {
            self.push_bytes(&crc32c(bytes).to_le_bytes());
        }
    }

    /// Appends a copy of `bytes`. Use [`Self::push_data`] for I/O data.
    #[inline]
    pub fn push_bytes(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let start = self.arena.len();
        // architecture: allows extend_from_slice, because I/O data never takes this path
        self.arena.extend_from_slice(bytes);
        self.bytes_left += bytes.len();
        match self.slices.last_mut() {
            Some(Slice::Arena { end, .. }) => *end = self.arena.len(),
            _ => self.slices.push(Slice::Arena { start, end: self.arena.len() }),
        }
    }

    /// Appends `data` without copying.
    #[inline]
    pub fn push_data(&mut self, data: Buf) {
        self.bytes_left += data.len();
        self.slices.push(Slice::Data(data));
    }

    /// Fills `out` with the next unsent bytes. Returns the number of slices used.
    #[inline]
    pub fn gather<'a>(&'a self, out: &mut [IoSlice<'a>]) -> usize {
        let mut skip = self.sent;
        let mut count = 0;
        for (slot, slice) in out.iter_mut().zip(&self.slices[self.next..]) {
            *slot = IoSlice::new(&slice.bytes(&self.arena)[skip..]);
            skip = 0;
            count += 1;
        }
        count
    }

    /// Records that `n` bytes were sent, and releases the buffers that have been sent completely.
    ///
    /// # Panics
    /// If `n` exceeds [`Self::bytes_left`].
    #[inline]
    pub fn advance(&mut self, mut n: usize) {
        assert!(n <= self.bytes_left, "cannot send more bytes than the batch holds");
        self.bytes_left -= n;
        while n > 0 {
            let left = self.slices[self.next].bytes(&self.arena).len() - self.sent;
            if n < left {
                self.sent += n;
                return;
            }
            n -= left;
            self.sent = 0;
            self.slices[self.next] = Slice::Arena { start: 0, end: 0 };
            self.next += 1;
        }
    }
}

impl Slice {
    #[inline]
    fn bytes<'a>(&'a self, arena: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Arena { start, end } => &arena[*start..*end],
            Self::Data(data) => data,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_send_resumes_within_a_slice() {
        let mut batch = Batch::default();
        batch.push_header(b"ab", false);
        batch.push_bytes(b"c");
        batch.push_data(Buf::from_heap(b"defg".as_slice().into()));
        batch.push_bytes(b"h");
        assert_eq!((batch.slice_count(), batch.bytes_left()), (3, 8));
        batch.advance(5);
        let mut out = [IoSlice::new(&[]); 3];
        assert_eq!(batch.gather(&mut out), 2);
        assert_eq!([&*out[0], &*out[1]].concat(), b"fgh");
    }
}
