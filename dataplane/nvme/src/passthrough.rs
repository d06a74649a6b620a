//! NVMe passthrough commands for controllers owned by the Linux driver: `struct nvme_uring_cmd` and `struct
//! nvme_passthru_cmd` in `linux/nvme_ioctl.h`. Both are a submission queue entry whose data pointer is
//! replaced by a user-space address and a length.

use crate::command::{Entry, admin, deallocate_range, io_command};
use crate::identify::NamespaceInfo;
use crate::operation::Operation;

/// Size of a passthrough command in bytes.
pub const PASSTHROUGH_BYTES: usize = 72;

/// Maximum number of blocks per command (NLB is 16 bits, 0's based), except for deallocations.
pub const PASSTHROUGH_BLOCKS_MAX: u32 = 1 << 16;

/// A command to submit through the kernel's NVMe passthrough interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassthroughCommand([u8; PASSTHROUGH_BYTES]);

impl PassthroughCommand {
    /// Builds `operation` on `blocks` blocks starting at `lba`. A deallocation's data is a [`Self::range`].
    #[must_use]
    pub fn new(info: &NamespaceInfo, nsid: u32, operation: Operation, lba: u64, blocks: u32) -> Self {
        Self::from_entry(io_command(info, nsid, operation, lba, blocks))
    }

    /// Builds an Identify command for a namespace, or for the controller if `nsid` is 0. Its data is one
    /// page.
    #[must_use]
    pub fn identify(nsid: u32, cns: u8) -> Self {
        Self::from_entry(Entry::new(admin::IDENTIFY).namespace(nsid).dword(10, u32::from(cns)))
    }

    fn from_entry(entry: Entry) -> Self {
        let mut bytes = [0; PASSTHROUGH_BYTES];
        bytes[..64].copy_from_slice(&entry.0);
        Self(bytes)
    }

    /// Sets the data buffer: a user-space address and a length in bytes.
    #[must_use]
    pub fn with_data(mut self, address: u64, len: u32) -> Self {
        self.0[24..32].copy_from_slice(&address.to_le_bytes());
        self.0[36..40].copy_from_slice(&len.to_le_bytes());
        self
    }

    /// Encodes the range descriptor that deallocates these blocks.
    #[must_use]
    pub fn range(lba: u64, blocks: u32) -> [u8; 16] {
        deallocate_range(lba, blocks)
    }

    /// Returns the command in the kernel's layout. The last 8 bytes are the timeout (0 selects the kernel's
    /// default) and space for the result.
    #[must_use]
    pub fn bytes(self) -> [u8; PASSTHROUGH_BYTES] {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_offsets_match_the_kernel_abi() {
        let info = NamespaceInfo::unknown();
        let write = Operation::Write { fua: true };
        let bytes =
            PassthroughCommand::new(&info, 7, write, 0x1_0000_0002, 8).with_data(0x1122, 4096).bytes();
        assert_eq!(bytes[..8], [1, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(bytes[24..40], [0x22, 0x11, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 16, 0, 0]);
        assert_eq!(bytes[40..52], [2, 0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0x40]);
        assert_eq!(bytes[52..], [0; 20]);
        assert_eq!(PassthroughCommand::identify(0, 1).bytes()[40], 1);
    }
}
