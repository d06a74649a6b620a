//! Sequential encoding of little-endian fields, for variable-length structures.

use crate::ids::{Birth, SegmentId};

/// Size of a segment number, in bytes.
pub const SEGMENT_ID_BYTES: usize = 5;

/// Appends fields.
#[derive(Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    /// Appends 1 byte.
    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.0.push(value);
        self
    }

    /// Appends a 4-byte integer.
    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }

    /// Appends an 8-byte integer.
    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }

    /// Appends a segment number of [`SEGMENT_ID_BYTES`].
    pub fn segment(&mut self, segment: SegmentId) -> &mut Self {
        self.bytes(&segment.0.to_le_bytes()[..SEGMENT_ID_BYTES])
    }

    /// Appends raw bytes.
    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }
}

/// Reads fields from the front of a slice. Reads return `None` if too few bytes remain.
#[derive(Clone, Copy)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Reads the next `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*first)
    }

    /// Reads 1 byte.
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    /// Reads a 4-byte integer.
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads an 8-byte integer.
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a segment number of [`SEGMENT_ID_BYTES`]. Returns `None` if it exceeds [`SegmentId::MAX`].
    pub fn segment(&mut self) -> Option<SegmentId> {
        let mut bytes = [0; 8];
        bytes[..SEGMENT_ID_BYTES].copy_from_slice(&self.array::<SEGMENT_ID_BYTES>()?);
        SegmentId::checked(u64::from_le_bytes(bytes))
    }

    /// Reads the birth of stored data. Returns `None` if a map entry could not hold it.
    pub fn birth(&mut self) -> Option<Birth> {
        self.u32().map(Birth).filter(|birth| *birth <= Birth::MAX)
    }

    /// Reads a 4-byte count of items of at least `each` bytes. Returns `None` if the remaining input cannot
    /// hold them.
    pub fn count(&mut self, each: usize) -> Option<usize> {
        let count = self.u32()? as usize;
        (count.checked_mul(each)? <= self.0.len()).then_some(count)
    }

    /// Returns true if no bytes remain.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
