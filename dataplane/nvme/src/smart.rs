//! The SMART / Health log (Base 2.0, 5.16.1.3).

use crate::PAGE_BYTES;

/// How a controller is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Bits: spare low, temperature, reliability degraded, read-only, backup failed.
    pub critical_warning: u8,
    /// In Kelvin.
    pub temperature_k: u16,
    /// Spare left, in percent.
    pub spare_percent: u8,
    /// Below this much spare it warns, in percent.
    pub spare_threshold_percent: u8,
    /// Of its life, in percent; may exceed 100.
    pub used_percent: u8,
    /// In units of 512 000 bytes.
    pub read_units: u128,
    /// In units of 512 000 bytes.
    pub written_units: u128,
    /// Times it was switched on.
    pub power_cycles: u128,
    /// Times its power went without warning.
    pub unsafe_shutdowns: u128,
    /// Errors of the medium.
    pub media_errors: u128,
}

impl Health {
    /// Reads the log page. Every pattern of bytes is one.
    #[must_use]
    pub fn parse(page: &[u8; PAGE_BYTES]) -> Self {
        let wide = |at: usize| u128::from_le_bytes(page[at..at + 16].try_into().expect("16 bytes"));
        Self {
            critical_warning: page[0],
            temperature_k: u16::from_le_bytes([page[1], page[2]]),
            spare_percent: page[3],
            spare_threshold_percent: page[4],
            used_percent: page[5],
            read_units: wide(32),
            written_units: wide(48),
            power_cycles: wide(112),
            unsafe_shutdowns: wide(144),
            media_errors: wide(160),
        }
    }

    /// Whether it says that it can no longer be written.
    #[must_use]
    pub const fn read_only(&self) -> bool {
        self.critical_warning & (1 << 3) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_offsets_match_the_specification() {
        let mut page = [0; PAGE_BYTES];
        page[..6].copy_from_slice(&[8, 0x36, 1, 100, 10, 3]);
        page[160] = 5;
        page[112] = 2;
        let health = Health::parse(&page);
        assert!(health.read_only());
        assert_eq!((health.temperature_k, health.spare_percent, health.used_percent), (310, 100, 3));
        assert_eq!((health.media_errors, health.power_cycles), (5, 2));
    }
}
