//! Completion queue entries (Base 2.0, 3.3.3.2).

use crate::status::Status;

/// A completion queue entry is 16 bytes.
pub(crate) const ENTRY_BYTES: usize = 16;

/// A completion queue entry as posted by the controller. No field is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// Dword 0: the command-specific result.
    pub result: u32,
    /// The submission queue head pointer (SQHD).
    pub sq_head: u16,
    /// The submission queue identifier (SQID).
    pub sq_id: u16,
    /// The command identifier.
    pub cid: u16,
    /// The command's status.
    pub status: Status,
    /// The phase tag.
    pub phase: bool,
}

impl Completion {
    /// Parses an entry. Every bit pattern is accepted.
    #[must_use]
    pub fn parse(bytes: &[u8; ENTRY_BYTES]) -> Self {
        let dword = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let second = dword(8);
        let third = dword(12);
        Self {
            result: dword(0),
            sq_head: second as u16,
            sq_id: (second >> 16) as u16,
            cid: third as u16,
            status: Status::from_bits((third >> 17) as u16),
            phase: third & (1 << 16) != 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_offsets_match_the_specification() {
        let mut bytes = [0; 16];
        bytes[0] = 9;
        bytes[8..12].copy_from_slice(&[0x34, 0x12, 2, 0]);
        bytes[12..16].copy_from_slice(&(0x0042_u32 | (1 << 16) | (0x4281 << 17)).to_le_bytes());
        let completion = Completion::parse(&bytes);
        assert_eq!((completion.result, completion.sq_head, completion.sq_id), (9, 0x1234, 2));
        assert_eq!((completion.cid, completion.phase), (0x42, true));
        let status = completion.status;
        assert_eq!((status.kind(), status.code(), status.do_not_retry()), (2, 0x81, true));
    }
}
