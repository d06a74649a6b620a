//! Calendar dates, for the names of snapshots and for display.

/// Formats a time in milliseconds since 1970 as `2026-01-31T23:59:59Z` (RFC 3339).
pub fn format_utc(time_ms: u64) -> String {
    const DAYS_PER_400_YEARS: u64 = 146_097;
    let (days, seconds) = (time_ms / 86_400_000, time_ms / 1000 % 86_400);
    let (mut year, mut month, mut day) =
        (1970 + days / DAYS_PER_400_YEARS * 400, 1, days % DAYS_PER_400_YEARS);
    while day >= days_in_month(year, month) {
        day -= days_in_month(year, month);
        (year, month) = (year + month / 12, month % 12 + 1);
    }
    format!(
        "{year}-{month:02}-{:02}T{:02}:{:02}:{:02}Z",
        day + 1,
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    )
}

fn days_in_month(year: u64, month: u64) -> u64 {
    match month {
        2 => 28 + u64::from(year.is_multiple_of(if year.is_multiple_of(100) { 400 } else { 4 })),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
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
    }
}
