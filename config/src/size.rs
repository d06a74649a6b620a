//! Parsing and formatting of byte sizes.
//!
//! Binary and decimal units are distinct: `GiB` is 2^30 bytes, `GB` is 10^9. A bare letter (`10G`) is binary,
//! as in `lvcreate`, `qemu-img` and `truncate`. Output always has the full unit, so that users can see how
//! their input was interpreted.

use std::fmt;
use std::str::FromStr;

use crate::decimal::{self, Decimal, Inexact};

/// A number of bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bytes(u64);

/// Unit names for output and their values in bytes, smallest first, alternating decimal and binary.
const UNITS: [(&str, u64); 12] = [
    ("kB", 1_000),
    ("KiB", 1 << 10),
    ("MB", 1_000_000),
    ("MiB", 1 << 20),
    ("GB", 1_000_000_000),
    ("GiB", 1 << 30),
    ("TB", 1_000_000_000_000),
    ("TiB", 1 << 40),
    ("PB", 1_000_000_000_000_000),
    ("PiB", 1 << 50),
    ("EB", 1_000_000_000_000_000_000),
    ("EiB", 1 << 60),
];

impl Bytes {
    /// `bytes` bytes.
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    /// `kib` times 1024 bytes.
    pub const fn from_kib(kib: u64) -> Self {
        Self(kib << 10)
    }

    /// `mib` times 1024^2 bytes.
    pub const fn from_mib(mib: u64) -> Self {
        Self(mib << 20)
    }

    /// Parses a capacity or a rate that a person has typed. Unlike [`FromStr`], it refuses a bare number from 1 to below
    /// 1 MiB: other tools read `10` as GiB or `10240` as MiB, and nobody means so few bytes.
    pub fn parse_option(text: &str) -> Result<Self, ParseBytesError> {
        let size: Self = text.parse()?;
        let is_bare = Decimal::split(text).is_some_and(|number| number.unit.is_empty());
        if is_bare && (1..1 << 20).contains(&size.0) {
            return Err(ParseBytesError::MissingUnit(size.0));
        }
        Ok(size)
    }

    /// The number of bytes.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Formats the size for reading, rounded in a binary unit: `815.6 MiB`, `6.25 GiB`, `64 GiB`.
    ///
    /// A size that is short and exact in a decimal unit keeps that unit (`1.5 TB`). [`Display`] never rounds.
    ///
    /// [`Display`]: fmt::Display
    pub fn rounded(self) -> String {
        let exact = self.to_string();
        if self.0 < 1024 || exact.len() <= "1.5 TB".len() && !exact.ends_with(" B") {
            return exact;
        }
        // Sizes that would round to 1024 of one unit belong to the next.
        let (name, number) = UNITS
            .iter()
            .filter(|(name, _)| name.ends_with("iB"))
            .map(|(name, unit)| (name, self.0 as f64 / *unit as f64))
            .find(|(_, number)| *number < 1023.95)
            .expect("64 bits count at most 16 EiB");
        let digits = if number < 100.0 { format!("{number:.2}") } else { format!("{number:.1}") };
        format!("{} {name}", digits.trim_end_matches('0').trim_end_matches('.'))
    }
}

impl fmt::Display for Bytes {
    /// Writes the shortest exact form: `10 GiB`, `1.5 TB`, `4097 B`. The output parses to the same size.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut best = format!("{} B", self.0);
        for (name, unit) in UNITS {
            let Some(number) = decimal::exact(self.0, unit) else { continue };
            let text = format!("{number} {name}");
            // On equal length the larger unit wins, and binary comes after decimal in the table.
            if text.len() <= best.len() {
                best = text;
            }
        }
        f.pad(&best)
    }
}

/// Error from parsing a size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseBytesError {
    /// It does not start with a plain decimal number.
    Malformed(String),
    /// The text after the number is not a known unit.
    UnknownUnit(String),
    /// It is above 16 EiB - 1 byte.
    TooLarge(String),
    /// It is not a whole number of bytes.
    Fraction(String),
    /// It has no unit, and is implausibly small as a number of bytes.
    MissingUnit(u64),
}

impl fmt::Display for ParseBytesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(text) => {
                write!(f, "`{text}` is not a size; write a number and a unit, such as 10GiB, 1.5TB or 512M")
            }
            Self::UnknownUnit(unit) => write!(
                f,
                "`{unit}` is not a unit of size; use KiB, MiB, GiB, TiB, PiB (binary; K, M, G, T, P for short) \
                 or kB, MB, GB, TB, PB (decimal)"
            ),
            Self::MissingUnit(number) => {
                write!(f, "`{number}` has no unit; write {number}MiB, {number}GiB, or {number}B for bytes")
            }
            Self::TooLarge(text) => write!(f, "`{text}` is too large; sizes must be less than 16 EiB"),
            Self::Fraction(text) => write!(f, "`{text}` is not a whole number of bytes"),
        }
    }
}

impl std::error::Error for ParseBytesError {}

impl FromStr for Bytes {
    type Err = ParseBytesError;

    fn from_str(text: &str) -> Result<Self, ParseBytesError> {
        let number = Decimal::split(text).ok_or_else(|| ParseBytesError::Malformed(text.to_owned()))?;
        let unit =
            unit_bytes(number.unit).ok_or_else(|| ParseBytesError::UnknownUnit(number.unit.to_owned()))?;
        number.times(unit).map(Self).map_err(|inexact| match inexact {
            Inexact::TooLarge => ParseBytesError::TooLarge(text.to_owned()),
            Inexact::Fraction => ParseBytesError::Fraction(text.to_owned()),
        })
    }
}

/// Returns the size in bytes of a case-insensitive unit: `GiB`, `GB`, `G`, `Gi`, `B` or the empty string.
fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    if unit.is_empty() || unit == "b" {
        return Some(1);
    }
    let mut letters = unit.chars();
    let exponent = "kmgtpe".find(letters.next()?)? as u32 + 1;
    match letters.as_str() {
        "" | "i" | "ib" => Some(1 << (10 * exponent)),
        "b" => Some(1000u64.pow(exponent)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn size(text: &str) -> u64 {
        text.parse::<Bytes>().unwrap_or_else(|e| panic!("{e}")).get()
    }

    #[test]
    fn parses_decimal_and_binary_units() {
        assert_eq!(size("10GiB"), 10 << 30);
        assert_eq!(size("10GB"), 10_000_000_000);
        assert_eq!(size("10G"), 10 << 30);
        assert_eq!(size("10 Gi"), 10 << 30);
        assert_eq!(size("1.5TB"), 1_500_000_000_000);
        assert_eq!(size("512m"), 512 << 20);
        assert_eq!(size("4096"), 4096);
        assert_eq!(size("4096 B"), 4096);
        assert_eq!(size("15EiB"), 15 << 60);
    }

    #[test]
    fn invalid_sizes_report_the_cause() {
        let error = |text: &str| text.parse::<Bytes>().unwrap_err();
        assert_eq!(error("big"), ParseBytesError::Malformed("big".into()));
        assert_eq!(error(""), ParseBytesError::Malformed(String::new()));
        assert_eq!(error("-1G"), ParseBytesError::Malformed("-1G".into()));
        assert_eq!(error("10 Gb/s"), ParseBytesError::UnknownUnit("Gb/s".into()));
        assert_eq!(error("10GiBB"), ParseBytesError::UnknownUnit("GiBB".into()));
        assert_eq!(error("16EiB"), ParseBytesError::TooLarge("16EiB".into()));
        assert_eq!(error("0.3KiB"), ParseBytesError::Fraction("0.3KiB".into()));
    }

    #[test]
    fn a_small_option_needs_a_unit() {
        for number in [1, 10, 10_240, (1 << 20) - 1] {
            assert_eq!(Bytes::parse_option(&number.to_string()), Err(ParseBytesError::MissingUnit(number)));
        }
        for text in ["0", "10B", "4k", "1048576"] {
            assert_eq!(Bytes::parse_option(text), Ok(Bytes::new(size(text))));
        }
    }

    #[test]
    fn output_names_the_unit() {
        let shown = |bytes| Bytes::new(bytes).to_string();
        assert_eq!(shown(0), "0 B");
        assert_eq!(shown(512), "512 B");
        assert_eq!(shown(4096), "4 KiB");
        assert_eq!(shown(10 << 30), "10 GiB");
        assert_eq!(shown(1_500_000_000_000), "1.5 TB");
        assert_eq!(shown((3 << 30) / 2), "1.5 GiB");
        assert_eq!(shown(4097), "4097 B");
        assert_eq!(shown(1 << 60), "1 EiB");
        assert_eq!(shown(1000), "1 kB");
    }

    #[test]
    fn tables_get_a_short_form() {
        assert_eq!(Bytes::new(10 << 30).rounded(), "10 GiB");
        assert_eq!(Bytes::new(1_000_204_886_016).rounded(), "931.5 GiB");
        assert_eq!(Bytes::new(1023).rounded(), "1023 B");
        assert_eq!(Bytes::new(u64::MAX).rounded(), "16 EiB");
        assert_eq!(Bytes::new(1025).rounded(), "1 KiB");
        assert_eq!(Bytes::from_kib(835_176).rounded(), "815.6 MiB");
        assert_eq!(Bytes::from_mib(6400).rounded(), "6.25 GiB");
        assert_eq!(Bytes::from_mib(100).rounded(), "100 MiB");
        assert_eq!(Bytes::new((1 << 30) - 1).rounded(), "1 GiB");
        assert_eq!(Bytes::new(1_500_000_000_000).rounded(), "1.5 TB");
    }

    proptest! {
        #[test]
        fn sizes_round_trip(bytes: u64) {
            prop_assert_eq!(size(&Bytes::new(bytes).to_string()), bytes);
        }

        #[test]
        fn round_sizes_round_trip(count in 0u64..2048, unit in 0usize..12) {
            if let Some(bytes) = count.checked_mul(UNITS[unit].1) {
                prop_assert_eq!(size(&Bytes::new(bytes).to_string()), bytes);
            }
        }

        #[test]
        fn parsing_never_panics(text in "\\PC*") {
            let _ = text.parse::<Bytes>();
        }

        #[test]
        fn parsing_near_valid_text_never_panics(text in "[0-9]{0,24}\\.?[0-9]{0,24} ?[a-zA-Z]{0,4}") {
            let _ = text.parse::<Bytes>();
        }
    }
}
