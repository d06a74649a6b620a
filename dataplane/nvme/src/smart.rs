//! The SMART / Health log (Base 2.0, 5.16.1.3).

use crate::PAGE_BYTES;

/// A controller's health, from the SMART log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Bits: spare low, temperature, reliability degraded, read-only, backup failed.
    pub critical_warning: u8,
    /// The composite temperature in kelvins.
    pub temperature_k: u16,
    /// The available spare capacity in percent.
    pub spare_percent: u8,
    /// The available spare, in percent, below which the controller warns.
    pub spare_threshold_percent: u8,
    /// The endurance used in percent. May exceed 100.
    pub used_percent: u8,
    /// Data read, in units of 512,000 bytes.
    pub read_units: u128,
    /// Data written, in units of 512,000 bytes.
    pub written_units: u128,
    /// Number of power cycles.
    pub power_cycles: u128,
    /// Number of power losses without a shutdown notification.
    pub unsafe_shutdowns: u128,
    /// Number of media errors.
    pub media_errors: u128,
}

impl Health {
    /// Parses the log page. Every byte pattern is accepted.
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

    /// Returns true if the controller reports that the media has become read-only.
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
