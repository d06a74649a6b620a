//! Snapshot schedules.
//!
//! The owner of a group only prompts the steps. These rules decide whether a snapshot is due and which ones have
//! expired, so a node with an outdated state can neither duplicate a snapshot nor delete the wrong one.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::retention::{next_period_start, period_of};
use crate::{ApiErrorKind, Group, Name, Reason, Retention, Snapshot, format_utc};

const INTERVAL_SECONDS: RangeInclusive<u64> = 10..=7 * 86_400;

/// Maximum sum of the counts of a retention policy.
const RETAINED_MAX: u64 = 1000;

/// If the clock is further behind the last snapshot than this, it was corrected, and the schedule restarts.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60_000;

/// A snapshot is overdue when it is late by its interval, limited to this range.
const GRACE_SECONDS: RangeInclusive<u64> = 60..=15 * 60;

/// The form of the names of scheduled snapshots, with 0 for any digit.
const NAME_PATTERN: &str = "auto-00000000T000000Z";

/// The snapshot schedule of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// The length of the periods, each of which gets one snapshot.
    pub interval_seconds: u64,
    /// The scheduled snapshots to retain.
    pub retention: Retention,
    /// When the schedule was last changed, in milliseconds since 1970 UTC.
    pub changed_ms: u64,
    /// The time of the last scheduled snapshot, even if that has been deleted.
    pub last_ms: Option<u64>,
    /// The cause of the first failed attempt since then.
    pub failure: Option<String>,
}

impl Schedule {
    /// Returns the name of a scheduled snapshot that is taken at `time_ms`.
    pub fn snapshot_name(time_ms: u64) -> Name {
        let time = format_utc(time_ms).replace(['-', ':'], "");
        Name::parse(&format!("auto-{time}")).expect("the characters are valid")
    }

    /// Returns true if `name` has the form of [`Schedule::snapshot_name`]. Operators cannot create such snapshots.
    pub fn is_reserved(name: &Name) -> bool {
        name.as_str().chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).eq(NAME_PATTERN.chars())
    }

    /// Returns the time at which the next snapshot is or was due.
    pub fn next_ms(&self) -> u64 {
        let next =
            |last_ms: u64| next_period_start(last_ms / 1000, self.interval_seconds).saturating_mul(1000);
        self.last_ms.map_or(self.changed_ms, next)
    }

    /// Returns true if a snapshot should be taken. Missed periods are not made up for.
    pub fn is_due(&self, now_ms: u64) -> bool {
        let period = |time_ms: u64| period_of(time_ms / 1000, self.interval_seconds);
        self.last_ms.is_none_or(|last_ms| {
            period(now_ms) > period(last_ms) || last_ms.saturating_sub(now_ms) > CLOCK_SKEW_MS_MAX
        })
    }

    /// Returns true if a snapshot has been due for longer than a failover can explain.
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        let grace_ms = self.interval_seconds.clamp(*GRACE_SECONDS.start(), *GRACE_SECONDS.end()) * 1000;
        self.is_due(now_ms) && now_ms.abs_diff(self.next_ms()) > grace_ms
    }

    pub(crate) fn check(&self) -> Result<(), Reason> {
        let cause = if !INTERVAL_SECONDS.contains(&self.interval_seconds) {
            format!("the interval must be from 10 s to 7 days, not {} s", self.interval_seconds)
        } else if !(1..=RETAINED_MAX).contains(&self.retention.items_max()) {
            format!("it must retain 1 to {RETAINED_MAX} snapshots, not {}", self.retention.items_max())
        } else {
            return Ok(());
        };
        Err(Reason::new(ApiErrorKind::Invalid, cause)
            .hint("for example: --every 1h --keep-hourly 24 --keep-daily 7"))
    }
}

/// A change or a step of the schedule of a group. The snapshots are taken by
/// [`Action::CreateSnapshot`](crate::Action::CreateSnapshot), with a [reserved](Schedule::is_reserved) name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ScheduleAction {
    /// Create or replace the schedule.
    Set {
        /// See [`Schedule::interval_seconds`].
        interval_seconds: u64,
        /// See [`Schedule::retention`].
        retention: Retention,
    },
    /// Remove the schedule. Its snapshots become ordinary ones.
    Remove,
    /// Delete some of the expired snapshots.
    Prune,
    /// Record that the snapshot that is due could not be taken.
    Fail {
        /// The cause.
        cause: String,
    },
}

impl ScheduleAction {
    pub(crate) fn describe(&self, group: &Name) -> String {
        match self {
            Self::Set { interval_seconds, retention } => {
                format!(
                    "schedule snapshots of group {group} every {interval_seconds} s, retaining {retention}"
                )
            }
            Self::Remove => format!("remove the snapshot schedule of group {group}"),
            Self::Prune => format!("delete expired snapshots of group {group}"),
            Self::Fail { .. } => format!("record a failure of the snapshot schedule of group {group}"),
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Set { .. } => "set_schedule",
            Self::Remove => "remove_schedule",
            Self::Prune => "prune_snapshots",
            Self::Fail { .. } => "fail_schedule",
        }
    }
}

impl Group {
    /// Returns the snapshots that its schedule has taken, oldest first.
    pub fn scheduled_snapshots(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.snapshots.values().filter(|snapshot| snapshot.is_scheduled)
    }

    /// Returns the scheduled snapshots that are neither selected by the retention policy nor protected, oldest first.
    pub fn expired_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        let times: Vec<u64> = self.scheduled_snapshots().map(|snapshot| snapshot.created_ms / 1000).collect();
        let retained = self.schedule.as_ref().map(|it| it.retention).unwrap_or_default().select(&times);
        self.scheduled_snapshots()
            .zip(retained)
            .filter(|(it, is_retained)| !is_retained && !it.is_undeletable())
            .map(|(it, _)| it)
    }
}
