//! The primitives of the stored formats: little-endian integers and length-prefixed bytes.

use crate::ids::{ClusterId, Incarnation, NodeId};

/// Bound on decoded terms, indexes and counters, so that arithmetic on them cannot overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// Bytes that are not a valid encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub &'static str);

/// The result of decoding.
pub type Result<T> = std::result::Result<T, DecodeError>;

/// Fails with `problem` unless `valid`.
pub fn require(valid: bool, problem: &'static str) -> Result<()> {
    if valid { Ok(()) } else { Err(DecodeError(problem)) }
}

/// Returns the CRC32C of `bytes`.
pub(crate) fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Appends the checksum of `bytes` to them.
pub(crate) fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(checksum(&bytes).to_le_bytes());
    bytes
}

/// Verifies and removes the checksum that [`seal`] appended.
pub(crate) fn unseal(bytes: &[u8]) -> Result<&[u8]> {
    let (body, stored) = bytes.split_last_chunk().ok_or(DecodeError("truncated"))?;
    require(checksum(body) == u32::from_le_bytes(*stored), "checksum mismatch")?;
    Ok(body)
}

/// Appends encoded values.
pub trait Put {
    /// Appends a byte.
    fn u8(&mut self, value: u8) -> &mut Self;
    /// Appends bytes without their length.
    fn raw(&mut self, bytes: &[u8]) -> &mut Self;

    /// Appends 8 bytes.
    fn u64(&mut self, value: u64) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    /// Appends 0 or 1.
    fn flag(&mut self, value: bool) -> &mut Self {
        self.u8(value.into())
    }

    /// Appends a length or a count, in 4 bytes.
    fn length(&mut self, length: usize) -> &mut Self {
        self.raw(&u32::try_from(length).expect("lengths are bounded").to_le_bytes())
    }

    /// Appends bytes after their length.
    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.length(bytes.len()).raw(bytes)
    }

    /// Appends a cluster id.
    fn cluster(&mut self, cluster: ClusterId) -> &mut Self {
        self.raw(&cluster.0.to_le_bytes())
    }

    /// Appends a node id.
    fn node(&mut self, node: NodeId) -> &mut Self {
        self.u64(node.get())
    }

    /// Appends an incarnation.
    fn incarnation(&mut self, incarnation: Incarnation) -> &mut Self {
        self.node(incarnation.node).u64(incarnation.number)
    }
}

impl Put for Vec<u8> {
    fn u8(&mut self, value: u8) -> &mut Self {
        self.push(value);
        self
    }

    fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.extend_from_slice(bytes);
        self
    }
}

/// Consumes encoded values. It never allocates on the basis of a length field.
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Starts at the first of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Decodes all of `bytes` with `decode`.
    pub fn all<T>(bytes: &'a [u8], decode: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let mut reader = Self(bytes);
        let value = decode(&mut reader)?;
        require(reader.0.is_empty(), "trailing bytes")?;
        Ok(value)
    }

    /// Reads `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk().ok_or(DecodeError("truncated"))?;
        self.0 = rest;
        Ok(*head)
    }

    /// Reads a byte.
    pub fn u8(&mut self) -> Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    /// Reads 8 bytes.
    pub fn u64(&mut self) -> Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a term, an index or a counter.
    pub fn number(&mut self) -> Result<u64> {
        let value = self.u64()?;
        require(value <= NUMBER_MAX, "number out of range")?;
        Ok(value)
    }

    /// Reads 0 or 1.
    pub fn flag(&mut self) -> Result<bool> {
        let value = self.u8()?;
        require(value <= 1, "invalid flag")?;
        Ok(value == 1)
    }

    /// Reads a length or a count of at most `max`.
    pub fn length(&mut self, max: usize) -> Result<usize> {
        let length = u32::from_le_bytes(self.array()?) as usize;
        require(length <= max, "length out of range")?;
        Ok(length)
    }

    /// Reads a length of at most `max`, and that many bytes.
    pub fn bytes(&mut self, max: usize) -> Result<&'a [u8]> {
        let length = self.length(max)?;
        let (head, rest) = self.0.split_at_checked(length).ok_or(DecodeError("truncated"))?;
        self.0 = rest;
        Ok(head)
    }

    /// Reads all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Reads a cluster id.
    pub fn cluster(&mut self) -> Result<ClusterId> {
        self.array().map(u128::from_le_bytes).map(ClusterId)
    }

    /// Reads a node id.
    pub fn node(&mut self) -> Result<NodeId> {
        NodeId::new(self.number()?).ok_or(DecodeError("node id 0"))
    }

    /// Reads an incarnation.
    pub fn incarnation(&mut self) -> Result<Incarnation> {
        Ok(Incarnation { node: self.node()?, number: self.number()? })
    }
}
