//! Human-readable durations: `50us`, `10s`, `1.5min`.

use std::fmt;
use std::time::Duration;

use crate::decimal::{Decimal, Inexact};

/// Error from parsing a duration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseDurationError {
    /// It is not a number with a unit.
    Malformed(String),
    /// It is finer than a nanosecond.
    Fraction(String),
    /// It is above 2^64 - 1 nanoseconds, about 584 years.
    TooLarge(String),
}

impl fmt::Display for ParseDurationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(text) => {
                write!(
                    f,
                    "`{text}` is not a duration; write a number and ns, us, ms, s, min or h, such as 50us or 10s"
                )
            }
            Self::Fraction(text) => write!(f, "`{text}` is finer than a nanosecond"),
            Self::TooLarge(text) => write!(f, "`{text}` is too long; the maximum is about 584 years"),
        }
    }
}

impl std::error::Error for ParseDurationError {}

/// Parses a number with a unit, such as `50us` or `1.5 min`, or a sum of these, such as `1m 30s`. The units
/// are those of [`humantime`]. Only zero needs no unit.
///
/// # Errors
///
/// [`ParseDurationError`], which quotes the text.
pub fn parse(text: &str) -> Result<Duration, ParseDurationError> {
    let terms = match term_ns(text) {
        None if !text.trim().is_empty() => text.split_whitespace().map(term_ns).collect(),
        term => term.map(|term| vec![term]),
    };
    let terms = terms.ok_or_else(|| ParseDurationError::Malformed(text.to_owned()))?;
    let sum_ns =
        terms.into_iter().try_fold(0_u64, |sum, term| sum.checked_add(term?).ok_or(Inexact::TooLarge));
    sum_ns.map(Duration::from_nanos).map_err(|inexact| match inexact {
        Inexact::Fraction => ParseDurationError::Fraction(text.to_owned()),
        Inexact::TooLarge => ParseDurationError::TooLarge(text.to_owned()),
    })
}

/// Converts one number with its unit to nanoseconds. Returns `None` if `text` is anything else.
///
/// `humantime` gets only the unit. It rejects some exact fractions (`0.001h`), and panics on some sums that
/// overflow.
fn term_ns(text: &str) -> Option<Result<u64, Inexact>> {
    let number = Decimal::split(text).filter(|number| number.unit.chars().all(char::is_alphabetic))?;
    if number.unit.is_empty() && number.times(1) == Ok(0) {
        return Some(Ok(0));
    }
    let unit = humantime::parse_duration(&format!("1{}", number.unit)).ok()?;
    Some(number.times(unit.as_nanos().try_into().ok()?))
}

/// Formats a duration exactly: `50us`, `1s 500ms`.
pub fn display(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_numbers_with_units() {
        assert_eq!(parse("50us"), Ok(Duration::from_micros(50)));
        assert_eq!(parse("1.5 s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse("1m 30s"), parse("1.5min"));
        assert_eq!(parse("0.001h"), Ok(Duration::from_millis(3600)));
        assert_eq!(parse("1.0ns"), Ok(Duration::from_nanos(1)));
        assert_eq!(parse("0"), Ok(Duration::ZERO));
        assert_eq!(parse(" 0.0 "), Ok(Duration::ZERO));
        for invalid in ["", " ", "s", "1 0s", "1s 5", "18446744073709551615s 1000ms", "500y 500y"] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
        assert_eq!(parse("10"), Err(ParseDurationError::Malformed("10".into())));
        assert_eq!(parse("always"), Err(ParseDurationError::Malformed("always".into())));
        assert_eq!(parse("0.5ns"), Err(ParseDurationError::Fraction("0.5ns".into())));
        assert_eq!(parse("99999999999h"), Err(ParseDurationError::TooLarge("99999999999h".into())));
    }

    #[test]
    fn display_is_exact() {
        assert_eq!(display(Duration::from_micros(50)), "50us");
        assert_eq!(display(Duration::from_millis(1500)), "1s 500ms");
        assert_eq!(display(Duration::from_secs(90)), "1m 30s");
        assert_eq!(display(Duration::ZERO), "0s");
        assert_eq!(display(Duration::MAX), "584542046090years 7months 15days 17h 5m 3s 999ms 999us 999ns");
    }

    proptest! {
        #[test]
        fn durations_round_trip(ns: u64) {
            let duration = Duration::from_nanos(ns);
            prop_assert_eq!(parse(&display(duration)), Ok(duration));
        }

        #[test]
        fn parsing_never_panics(text in "\\PC*") {
            let _ = parse(&text);
        }
    }
}
