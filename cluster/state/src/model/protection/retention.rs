//! The retention rule of scheduled snapshots and backups.
//!
//! The rule counts periods that contain an item, in order of creation. It never reads the current time, so
//! neither an outage nor a wrong clock can make the whole history expire.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::time::month_of;

const HOUR_SECONDS: u64 = 3600;

const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

const WEEK_SECONDS: u64 = 7 * DAY_SECONDS;

/// The Unix epoch was a Thursday, and weeks begin on Monday.
const EPOCH_SINCE_MONDAY_SECONDS: u64 = 3 * DAY_SECONDS;

/// Maps a time in seconds since 1970 to the number of its period.
type PeriodOf = fn(u64) -> u64;

/// How many snapshots or backups to retain. An item is retained if any rule selects it. Periods are in UTC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// The number of most recent items.
    pub last: u32,
    /// The number of most recent hours with an item, of which the newest item is retained.
    pub hourly: u32,
    /// The number of most recent days with an item, of which the newest item is retained.
    pub daily: u32,
    /// The number of most recent weeks with an item, of which the newest item is retained.
    pub weekly: u32,
    /// The number of most recent calendar months with an item, of which the newest item is retained.
    #[serde(skip_serializing_if = "is_zero")]
    pub monthly: u32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl Retention {
    /// Returns true if no rule is set.
    pub fn is_empty(&self) -> bool {
        self.items_max() == 0
    }

    /// Returns an upper bound on the number of items that the rules select.
    pub fn items_max(&self) -> u64 {
        [self.last, self.hourly, self.daily, self.weekly, self.monthly].into_iter().map(u64::from).sum()
    }

    /// Returns the shortest period that has a rule. For months it is a week, because their lengths differ.
    pub fn shortest_period_seconds(&self) -> Option<u64> {
        let rules = [
            (self.hourly, HOUR_SECONDS),
            (self.daily, DAY_SECONDS),
            (self.weekly.max(self.monthly), WEEK_SECONDS),
        ];
        rules.into_iter().find(|(count, _)| *count > 0).map(|(_, seconds)| seconds)
    }

    fn periodic_rules(&self) -> [(u32, PeriodOf); 4] {
        [
            (self.hourly, |time| period_of(time, HOUR_SECONDS)),
            (self.daily, |time| period_of(time, DAY_SECONDS)),
            (self.weekly, |time| period_of(time, WEEK_SECONDS)),
            (self.monthly, month_of),
        ]
    }

    /// Returns for each item whether it is retained. Without any rule, all items are retained.
    ///
    /// `created_unix_seconds` is in order of creation, oldest first, even if the clock has jumped.
    pub fn select(&self, created_unix_seconds: &[u64]) -> Vec<bool> {
        let mut retained = vec![self.is_empty(); created_unix_seconds.len()];
        retained.iter_mut().rev().take(self.last as usize).for_each(|is_retained| *is_retained = true);
        for (count, period) in self.periodic_rules() {
            let mut periods = BTreeSet::new();
            for (index, created) in created_unix_seconds.iter().enumerate().rev() {
                if periods.len() == count as usize {
                    break;
                }
                retained[index] |= periods.insert(period(*created));
            }
        }
        retained
    }
}

impl std::fmt::Display for Retention {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_empty() {
            return f.write_str("all");
        }
        let rules = [
            (self.last, "last"),
            (self.hourly, "hourly"),
            (self.daily, "daily"),
            (self.weekly, "weekly"),
            (self.monthly, "monthly"),
        ];
        let rules = rules.iter().filter(|(count, _)| *count > 0);
        f.write_str(&rules.map(|(count, rule)| format!("{count} {rule}")).collect::<Vec<_>>().join(", "))
    }
}

/// Returns the number of the period that contains `unix_seconds`. Periods are aligned to a Monday, 00:00 UTC.
pub(crate) fn period_of(unix_seconds: u64, period_seconds: u64) -> u64 {
    unix_seconds.saturating_add(EPOCH_SINCE_MONDAY_SECONDS) / period_seconds
}

/// Returns the start of the period after the one that contains `unix_seconds`.
pub(crate) fn next_period_start(unix_seconds: u64, period_seconds: u64) -> u64 {
    (period_of(unix_seconds, period_seconds) + 1) * period_seconds - EPOCH_SINCE_MONDAY_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Monday, 2024-01-01 00:00 UTC.
    const MONDAY: u64 = 1_704_067_200;
    const RULES: Retention = Retention { last: 2, hourly: 3, daily: 3, weekly: 3, monthly: 0 };

    fn prune(rules: Retention, times: &[u64]) -> Vec<u64> {
        times
            .iter()
            .zip(rules.select(times))
            .filter(|(_, retained)| *retained)
            .map(|(time, _)| *time)
            .collect()
    }

    fn hours(count: u64) -> Vec<u64> {
        (0..count).map(|hour| MONDAY + hour * HOUR_SECONDS).collect()
    }

    #[test]
    fn newest_item_of_each_period_is_retained() {
        let retained: Vec<u64> =
            prune(RULES, &hours(24 * 24 + 6)).iter().map(|time| (time - MONDAY) / HOUR_SECONDS).collect();
        // Two Sundays and two further days at 23:00, and the last three hours.
        assert_eq!(retained, [14 * 24 - 1, 21 * 24 - 1, 23 * 24 - 1, 24 * 24 - 1, 579, 580, 581]);
    }

    #[test]
    fn pruning_after_every_item_equals_pruning_once() {
        let mut retained = Vec::new();
        for time in hours(1000) {
            retained.push(time);
            retained = prune(RULES, &retained);
        }
        assert_eq!(retained, prune(RULES, &hours(1000)));
    }

    #[test]
    fn clock_jump_displaces_one_item_per_rule() {
        let rules = Retention { hourly: 5, ..Retention::default() };
        for wrong in [0, u64::MAX] {
            let times = [hours(5), vec![wrong]].concat();
            assert_eq!(prune(rules, &times), times[1..].to_vec());
            // The misdated item expires like any other.
            assert_eq!(prune(rules, &[vec![wrong], hours(5)].concat()), hours(5));
        }
    }

    #[test]
    fn months_are_those_of_the_calendar() {
        let retained = prune(Retention { monthly: 4, ..Retention::default() }, &hours(24 * 125));
        let dates: Vec<_> = retained.iter().map(|time| crate::format_utc(time * 1000)).collect();
        assert_eq!(dates, ["02-29", "03-31", "04-30", "05-04"].map(|day| format!("2024-{day}T23:00:00Z")));
    }

    #[test]
    fn no_rule_retains_everything() {
        assert_eq!(prune(Retention::default(), &hours(3)), hours(3));
    }
}
