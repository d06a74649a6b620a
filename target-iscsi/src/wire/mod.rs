//! The wire format: PDU headers (RFC 7143, section 11), additional header segments, and text (section 6).

pub mod ahs;
pub mod bhs;
pub mod request;
pub mod response;
pub mod text;

pub use bhs::{BHS_BYTES, Bhs, Length, NO_TAG, opcode};
pub use response::LoginStatus;

/// Length of a digest in bytes.
pub const DIGEST_BYTES: usize = 4;

/// Returns the number of bytes that pad `len` to a multiple of 4 (section 11.2.3).
#[must_use]
pub const fn padding(len: usize) -> usize {
    len.wrapping_neg() & 3
}

/// Returns true if sequence number `a` precedes `b` in 32-bit serial number arithmetic (RFC 1982).
#[must_use]
pub const fn before(a: u32, b: u32) -> bool {
    (a.wrapping_sub(b) as i32) < 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_wrap() {
        assert!(before(u32::MAX, 0) && before(0, 1) && !before(1, 1) && !before(5, u32::MAX));
        assert_eq!([0, 1, 2, 3, 4].map(padding), [0, 3, 2, 1, 0]);
    }
}
