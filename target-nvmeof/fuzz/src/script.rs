//! Fuzz inputs as scripts. A record is an operation number, a 16-bit length, and that many bytes.

/// A cursor over a script. Reads past the end return zeros.
pub struct Script<'a> {
    left: &'a [u8],
}

impl<'a> Script<'a> {
    /// Creates a cursor over `bytes`.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { left: bytes }
    }

    /// Returns true at the end of the script.
    #[must_use]
    pub const fn is_at_end(&self) -> bool {
        self.left.is_empty()
    }

    /// Reads one byte.
    pub fn byte(&mut self) -> u8 {
        self.bytes(1).first().copied().unwrap_or(0)
    }

    /// Reads a little-endian 16-bit value.
    pub fn short(&mut self) -> u16 {
        u16::from_le_bytes([self.byte(), self.byte()])
    }

    /// Reads up to `len` bytes.
    pub fn bytes(&mut self, len: usize) -> &'a [u8] {
        let (taken, left) = self.left.split_at(len.min(self.left.len()));
        self.left = left;
        taken
    }

    /// Reads one record and returns its operation and payload.
    pub fn record(&mut self) -> (u8, &'a [u8]) {
        let operation = self.byte();
        let len = self.short();
        (operation, self.bytes(usize::from(len)))
    }

    /// Reads `N` bytes, zero-padded at the end of the script.
    pub fn array<const N: usize>(&mut self) -> [u8; N] {
        let mut array = [0; N];
        let taken = self.bytes(N);
        array[..taken.len()].copy_from_slice(taken);
        array
    }
}

/// Appends a record. Used to build seeds.
///
/// # Panics
/// If `bytes` is longer than 65535.
pub fn push(script: &mut Vec<u8>, operation: u8, bytes: &[u8]) {
    script.push(operation);
    script.extend(u16::try_from(bytes.len()).expect("a record is shorter than 64 KiB").to_le_bytes());
    script.extend(bytes);
}
