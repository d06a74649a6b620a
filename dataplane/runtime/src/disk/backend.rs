//! Device I/O backends.

use std::fmt;

/// A device's I/O backend, ordered from the longest I/O path to the shortest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Backend {
    /// io_uring on a file in a file system.
    File,
    /// io_uring through the kernel's block layer.
    Block,
    /// io_uring passthrough to the kernel's NVMe driver.
    Passthrough,
    /// An NVMe controller that this process drives itself.
    Vfio,
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::File => "io_uring on a file",
            Self::Block => "io_uring on the block device",
            Self::Passthrough => "io_uring passthrough",
            Self::Vfio => "VFIO",
        })
    }
}
