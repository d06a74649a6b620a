//! The I/O operations of the driver.

/// An I/O operation on a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Reads blocks into the buffer.
    Read,
    /// Writes the buffer to blocks.
    Write {
        /// Force unit access: the write is durable on completion.
        fua: bool,
    },
    /// Makes all previously completed writes durable. Takes no range.
    Flush,
    /// Deallocates the blocks (Dataset Management).
    Deallocate,
    /// Makes the blocks read as zeros.
    WriteZeroes {
        /// Force unit access: the zeros are durable on completion.
        fua: bool,
        /// Allows the controller to deallocate the blocks.
        deallocate: bool,
    },
    /// Compares the buffer with the blocks.
    Compare,
    /// Reads and checks the blocks without transferring them.
    Verify,
}

impl Operation {
    /// Returns true if the operation transfers data.
    #[must_use]
    pub const fn has_data(self) -> bool {
        matches!(self, Self::Read | Self::Write { .. } | Self::Compare)
    }

    /// Returns true if the operation modifies blocks.
    #[must_use]
    pub const fn modifies(self) -> bool {
        matches!(self, Self::Write { .. } | Self::WriteZeroes { .. } | Self::Deallocate)
    }

    /// Returns true if the operation can be skipped or has a fallback, such as writing zeros as data.
    #[must_use]
    pub const fn is_optional(self) -> bool {
        matches!(self, Self::WriteZeroes { .. } | Self::Deallocate)
    }
}
