//! Logical unit numbers (SAM-5, section 4.7).

/// Decodes a single-level 8-byte LUN in peripheral device or flat space addressing. Returns `None` for any
/// other format.
#[must_use]
pub fn decode(lun: u64) -> Option<u16> {
    let first = (lun >> 48) as u16;
    let rest = lun & 0x0000_FFFF_FFFF_FFFF;
    let number = match first >> 14 {
        // Only bus 0 exists.
        0b00 => (first <= 0xFF).then_some(first),
        0b01 => Some(first & 0x3FFF),
        _ => None,
    };
    number.filter(|_| rest == 0)
}

/// Encodes an 8-byte LUN: peripheral device addressing below 256, flat space addressing from 256.
#[must_use]
pub fn encode(number: u16) -> u64 {
    let first = if number < 256 { number } else { 0x4000 | (number & 0x3FFF) };
    u64::from(first) << 48
}

/// Returns true if two 8-byte LUNs address the same logical unit, in either addressing method.
#[must_use]
pub fn is_same_lun(a: u64, b: u64) -> bool {
    a == b || decode(a).is_some_and(|number| decode(b) == Some(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lun_round_trips() {
        for number in 0..=0x3FFF {
            assert_eq!(decode(encode(number)), Some(number));
            assert_eq!(decode((0x4000 | u64::from(number)) << 48), Some(number));
        }
    }

    #[test]
    fn other_addressing_methods_are_invalid() {
        for lun in [0xC101 << 48, 0x8001 << 48, 0x0101 << 48, 1 << 48 | 1, 0x4001_0001_0000_0000, u64::MAX] {
            assert_eq!(decode(lun), None, "{lun:#x}");
        }
    }
}
