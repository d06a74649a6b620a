//! Submission queue entries (Base 2.0, 3.3.3.1; NVM 1.0, 3.2).

use crate::identify::NamespaceInfo;
use crate::operation::Operation;

/// A submission queue entry is 64 bytes.
pub(crate) const ENTRY_BYTES: usize = 64;

/// Opcodes of admin commands.
pub(crate) mod admin {
    pub(crate) const DELETE_SQ: u8 = 0x00;
    pub(crate) const CREATE_SQ: u8 = 0x01;
    pub(crate) const GET_LOG: u8 = 0x02;
    pub(crate) const DELETE_CQ: u8 = 0x04;
    pub(crate) const CREATE_CQ: u8 = 0x05;
    pub(crate) const IDENTIFY: u8 = 0x06;
    pub(crate) const ABORT: u8 = 0x08;
    pub(crate) const SET_FEATURES: u8 = 0x09;
    pub(crate) const GET_FEATURES: u8 = 0x0A;
    pub(crate) const ASYNC_EVENT: u8 = 0x0C;
    pub(crate) const DOORBELL_BUFFER: u8 = 0x7C;
}

/// Opcodes of NVM commands.
pub(crate) mod nvm {
    pub(crate) const FLUSH: u8 = 0x00;
    pub(crate) const WRITE: u8 = 0x01;
    pub(crate) const READ: u8 = 0x02;
    pub(crate) const COMPARE: u8 = 0x05;
    pub(crate) const WRITE_ZEROES: u8 = 0x08;
    pub(crate) const DSM: u8 = 0x09;
    pub(crate) const VERIFY: u8 = 0x0C;
}

/// Feature identifiers.
pub(crate) mod feature {
    pub(crate) const VOLATILE_CACHE: u32 = 0x06;
    pub(crate) const QUEUES: u32 = 0x07;
    pub(crate) const ASYNC_EVENTS: u32 = 0x0B;
}

/// Log page identifiers.
pub(crate) mod log {
    pub(crate) const ERRORS: u32 = 0x01;
    pub(crate) const SMART: u32 = 0x02;
    pub(crate) const CHANGED_NAMESPACES: u32 = 0x04;
}

/// CDW12: force unit access.
pub(crate) const FUA: u32 = 1 << 30;
/// CDW12: the controller generates and strips protection information.
pub(crate) const PRACT: u32 = 1 << 29;
/// CDW12 of Write Zeroes: deallocate.
pub(crate) const DEAC: u32 = 1 << 25;

/// A submission queue entry under construction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry(pub(crate) [u8; ENTRY_BYTES]);

impl Entry {
    pub(crate) fn new(opcode: u8) -> Self {
        let mut entry = Self([0; ENTRY_BYTES]);
        entry.0[0] = opcode;
        entry
    }

    pub(crate) fn dword(mut self, index: usize, value: u32) -> Self {
        self.0[index * 4..index * 4 + 4].copy_from_slice(&value.to_le_bytes());
        self
    }

    pub(crate) fn namespace(self, nsid: u32) -> Self {
        self.dword(1, nsid)
    }

    /// Sets PRP entries 1 and 2.
    pub(crate) fn prps(mut self, first: u64, second: u64) -> Self {
        self.0[24..32].copy_from_slice(&first.to_le_bytes());
        self.0[32..40].copy_from_slice(&second.to_le_bytes());
        self
    }

    /// Sets an inline SGL data block descriptor and selects SGLs in PSDT.
    pub(crate) fn data_block(mut self, bus: u64, len: u32) -> Self {
        self.0[1] |= 0x40;
        self.0[24..32].copy_from_slice(&bus.to_le_bytes());
        self.0[32..36].copy_from_slice(&len.to_le_bytes());
        self.0[36..40].fill(0);
        self
    }

    /// Sets the starting LBA in CDW10 and CDW11.
    pub(crate) fn lba(self, lba: u64) -> Self {
        self.dword(10, lba as u32).dword(11, (lba >> 32) as u32)
    }

    pub(crate) fn set_cid(&mut self, cid: u16) {
        self.0[2..4].copy_from_slice(&cid.to_le_bytes());
    }
}

/// Builds the command for `blocks` blocks starting at `lba`, without its data pointer. For a deallocation,
/// the caller must point it to a [`deallocate_range`].
pub(crate) fn io_command(
    info: &NamespaceInfo,
    nsid: u32,
    operation: Operation,
    lba: u64,
    blocks: u32,
) -> Entry {
    // The reference tag must be the block's LBA: the controller rejects or stores any other value.
    let (pract, reference) = if info.protected { (PRACT, lba as u32) } else { (0, 0) };
    let fua = |fua: bool| if fua { FUA } else { 0 };
    let ranged = |opcode: u8, bits: u32| {
        let entry = Entry::new(opcode).namespace(nsid).lba(lba).dword(14, reference);
        entry.dword(12, blocks.saturating_sub(1) | pract | bits)
    };
    match operation {
        Operation::Read => ranged(nvm::READ, 0),
        Operation::Write { fua: durable } => ranged(nvm::WRITE, fua(durable)),
        Operation::Compare => ranged(nvm::COMPARE, 0),
        Operation::Verify => ranged(nvm::VERIFY, 0),
        Operation::WriteZeroes { fua: durable, deallocate } => {
            let free = if deallocate && info.zeroes_deallocate { DEAC } else { 0 };
            ranged(nvm::WRITE_ZEROES, fua(durable) | free)
        }
        Operation::Flush => Entry::new(nvm::FLUSH).namespace(nsid),
        // One range, with the Deallocate attribute.
        Operation::Deallocate => Entry::new(nvm::DSM).namespace(nsid).dword(11, 1 << 2),
    }
}

/// Encodes the single range of a deallocation (NVM 1.0, 3.2.3.1).
pub(crate) fn deallocate_range(lba: u64, blocks: u32) -> [u8; 16] {
    let mut range = [0; 16];
    range[4..8].copy_from_slice(&blocks.to_le_bytes());
    range[8..].copy_from_slice(&lba.to_le_bytes());
    range
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protected_blocks_carry_their_lba_as_reference_tag() {
        let plain = NamespaceInfo::unknown();
        let protected = NamespaceInfo { protected: true, ..plain.clone() };
        let zeroes = Operation::WriteZeroes { fua: false, deallocate: false };
        for operation in [Operation::Read, Operation::Write { fua: true }, zeroes, Operation::Verify] {
            let tag = |info| io_command(info, 1, operation, 0x5_0102_0304, 8).0[56..60].to_vec();
            assert_eq!((tag(&protected), tag(&plain)), (vec![4, 3, 2, 1], vec![0; 4]));
        }
        assert_eq!(io_command(&protected, 1, Operation::Flush, 0, 0).0[40..], [0; 24]);
    }

    #[test]
    fn field_offsets_match_the_specification() {
        let mut entry =
            Entry::new(nvm::WRITE).namespace(7).prps(0x1122, 0x3344).lba(0x1_0000_0002).dword(12, FUA | 7);
        entry.set_cid(0xABCD);
        assert_eq!(entry.0[..8], [1, 0, 0xCD, 0xAB, 7, 0, 0, 0]);
        assert_eq!(entry.0[24..26], [0x22, 0x11]);
        assert_eq!(entry.0[32..34], [0x44, 0x33]);
        assert_eq!(entry.0[40..48], [2, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(entry.0[48..52], [7, 0, 0, 0x40]);
        let sgl = entry.data_block(0x5000, 0x2000);
        assert_eq!(sgl.0[1], 0x40);
        assert_eq!(
            (sgl.0[24..26].to_vec(), sgl.0[32..40].to_vec()),
            (vec![0, 0x50], vec![0, 0x20, 0, 0, 0, 0, 0, 0])
        );
    }
}
