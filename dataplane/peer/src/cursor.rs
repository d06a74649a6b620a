//! A reader of untrusted bytes.

/// Reads fields from untrusted bytes. Every method returns `None` if too few remain.
pub(crate) struct Cursor<'a>(pub &'a [u8]);

impl<'a> Cursor<'a> {
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*first)
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub fn bool(&mut self) -> Option<bool> {
        self.u8().filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }

    pub fn blob(&mut self, bytes_max: usize) -> Option<&'a [u8]> {
        let len = usize::from(self.u16()?);
        let (blob, rest) = self.0.split_at_checked(len).filter(|_| len <= bytes_max)?;
        self.0 = rest;
        Some(blob)
    }
}
