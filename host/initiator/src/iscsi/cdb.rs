//! Initiator-side builders for SCSI commands (SBC-4, SPC-5).

/// A command descriptor block, padded with zeros to 16 bytes.
pub type Cdb = [u8; 16];

/// TEST UNIT READY.
pub const TEST_UNIT_READY: Cdb = [0; 16];

/// The opcode of READ(16).
const READ_16: u8 = 0x88;
/// The opcode of WRITE(16).
const WRITE_16: u8 = 0x8A;
/// The opcode of SYNCHRONIZE CACHE(16).
const SYNCHRONIZE_CACHE_16: u8 = 0x91;
/// The opcode of WRITE SAME(16).
const WRITE_SAME_16: u8 = 0x93;
/// The opcode of SERVICE ACTION IN(16).
const SERVICE_ACTION_IN_16: u8 = 0x9E;
/// The service action READ CAPACITY(16).
const READ_CAPACITY_16: u8 = 0x10;
/// The service action GET LBA STATUS.
const GET_LBA_STATUS: u8 = 0x12;

/// Builds a CDB with `lba` in bytes 2 to 9 and `blocks` in bytes 10 to 13.
#[inline]
#[must_use]
fn ranged(opcode: u8, lba: u64, blocks: u32) -> Cdb {
    let mut cdb = [0; 16];
    cdb[0] = opcode;
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
    cdb
}

/// Builds a READ(16).
#[inline]
#[must_use]
pub fn read(lba: u64, blocks: u32) -> Cdb {
    ranged(READ_16, lba, blocks)
}

/// Builds a WRITE(16).
#[inline]
#[must_use]
pub fn write(lba: u64, blocks: u32) -> Cdb {
    ranged(WRITE_16, lba, blocks)
}

/// Builds a WRITE SAME(16), which writes one transferred block to the entire range.
#[must_use]
pub fn write_same(lba: u64, blocks: u32) -> Cdb {
    ranged(WRITE_SAME_16, lba, blocks)
}

/// Builds a SYNCHRONIZE CACHE(16) for the entire logical unit.
#[must_use]
pub fn synchronize_cache() -> Cdb {
    ranged(SYNCHRONIZE_CACHE_16, 0, 0)
}

/// Builds a READ CAPACITY(16) with an allocation length of `allocation` bytes.
#[must_use]
pub fn read_capacity(allocation: u32) -> Cdb {
    let mut cdb = ranged(SERVICE_ACTION_IN_16, 0, allocation);
    cdb[1] = READ_CAPACITY_16;
    cdb
}

/// Builds a GET LBA STATUS from `lba` on, with an allocation length of `allocation` bytes.
#[must_use]
pub fn get_lba_status(lba: u64, allocation: u32) -> Cdb {
    let mut cdb = ranged(SERVICE_ACTION_IN_16, lba, allocation);
    cdb[1] = GET_LBA_STATUS;
    cdb
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_big_endian_behind_the_opcode() {
        let expected = [0x88, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 0, 0];
        assert_eq!(read(0x0102_0304_0506_0708, 0x090A_0B0C), expected);
        assert_eq!((read_capacity(32)[..2].to_vec(), read_capacity(32)[13]), (vec![0x9E, 0x10], 32));
    }
}
