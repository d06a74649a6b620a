//! Commands for a controller that the kernel drives, in the form that Linux takes them from a process: `struct
//! nvme_uring_cmd` and `struct nvme_passthru_cmd` of `linux/nvme_ioctl.h`. They are a submission queue entry whose data
//! pointer gives way to the process's own address and a length.

use crate::command::{Entry, admin, deallocate_range, io_command};
use crate::driver::Operation;
use crate::identify::NamespaceInfo;

/// A command that is handed over, in bytes.
pub const PASSTHROUGH_BYTES: usize = 72;

/// The most blocks of one (NLB has 16 bits, 0's based), but for a deallocation.
pub const PASSTHROUGH_BLOCKS_MAX: u32 = 1 << 16;

/// A command for a controller that the kernel drives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassthroughCommand([u8; PASSTHROUGH_BYTES]);

impl PassthroughCommand {
    /// `operation` on `blocks` blocks from `lba` of a namespace. A deallocation's data are a [`Self::range`].
    #[must_use]
    pub fn new(info: &NamespaceInfo, nsid: u32, operation: Operation, lba: u64, blocks: u32) -> Self {
        Self::of(io_command(info, nsid, operation, lba, blocks))
    }

    /// Identify with this CNS, of a namespace or (`nsid` 0) the controller. Its data are a page.
    #[must_use]
    pub fn identify(nsid: u32, cns: u8) -> Self {
        Self::of(Entry::new(admin::IDENTIFY).namespace(nsid).dword(10, u32::from(cns)))
    }

    fn of(entry: Entry) -> Self {
        let mut bytes = [0; PASSTHROUGH_BYTES];
        bytes[..64].copy_from_slice(&entry.0);
        Self(bytes)
    }

    /// With its data: an address of the process, and how many bytes.
    #[must_use]
    pub fn with_data(mut self, address: u64, len: u32) -> Self {
        self.0[24..32].copy_from_slice(&address.to_le_bytes());
        self.0[36..40].copy_from_slice(&len.to_le_bytes());
        self
    }

    /// What a deallocation of these blocks points to.
    #[must_use]
    pub fn range(lba: u64, blocks: u32) -> [u8; 16] {
        deallocate_range(lba, blocks)
    }

    /// As the kernel reads it. The last 8 bytes are a time-out, 0 for the kernel's own, and room for a result.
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
