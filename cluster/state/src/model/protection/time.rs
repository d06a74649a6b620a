//! Calendar dates, for the names of snapshots and for display.

use std::time::{Duration, UNIX_EPOCH};

/// The last second of the year 9999, after which RFC 3339 has no dates.
const LAST_SECOND: u64 = 253_402_300_799;

/// Formats a time in milliseconds since 1970 as `2026-01-31T23:59:59Z` (RFC 3339). A time after the year 9999 is
/// shown as the end of that year.
pub fn format_utc(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs((time_ms / 1000).min(LAST_SECOND));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Returns the calendar month that contains `unix_seconds`, as a number such as 202601.
pub(super) fn month_of(unix_seconds: u64) -> u64 {
    let date = format_utc(unix_seconds.saturating_mul(1000));
    date[.."2026-01".len()].replace('-', "").parse().expect("a date begins with its year and month")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_follow_the_gregorian_calendar() {
        assert_eq!(format_utc(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_utc(951_868_799_999), "2000-02-29T23:59:59Z");
        assert_eq!(format_utc(4_107_542_400_000), "2100-03-01T00:00:00Z");
        assert_eq!(format_utc(253_402_300_799_000), "9999-12-31T23:59:59Z");
        assert_eq!(format_utc(u64::MAX), "9999-12-31T23:59:59Z");
    }
}
