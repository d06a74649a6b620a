//! Snapshot schedules.
//!
//! The owner of a group only prompts the steps. These rules decide whether a snapshot is due and which ones have
//! expired, so a node with an outdated state can neither duplicate a snapshot nor delete the wrong one.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::event_log::sanitized;
use super::retention::{next_period_start, period_of};
use crate::machine::apply::Outcome;
use crate::{
    ApiErrorKind, Event, Group, Name, NodeId, Reason, Retention, Severity, Snapshot, SnapshotName, State,
    format_utc,
};

const INTERVAL_SECONDS: RangeInclusive<u64> = 10..=7 * 86_400;
/// Maximum sum of the counts of a retention policy.
const RETAINED_MAX: u64 = 1000;
/// Maximum number of snapshots that one action deletes. The owner's intents wait while it releases them.
const PRUNED_MAX: usize = 8;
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

    fn check(&self) -> Result<(), Reason> {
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

    /// Returns the scheduled snapshots that the retention policy does not select, oldest first.
    pub fn expired_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        let times: Vec<u64> = self.scheduled_snapshots().map(|snapshot| snapshot.created_ms / 1000).collect();
        let retained = self.schedule.as_ref().map(|it| it.retention).unwrap_or_default().select(&times);
        self.scheduled_snapshots().zip(retained).filter(|(_, is_retained)| !is_retained).map(|(it, _)| it)
    }
}

impl State {
    /// Returns the groups that have a schedule, ordered by owner and then by name.
    pub fn schedules(&self) -> impl Iterator<Item = (&Name, &Group, &Schedule)> {
        self.index.scheduled_groups.keys().flat_map(|node| self.schedules_of(*node))
    }

    /// Returns the groups of the owner `node` that have a schedule.
    pub fn schedules_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group, &Schedule)> {
        self.index.scheduled_groups.get(&node).map(|name| {
            let group = &self.groups[name];
            (name, group, group.schedule.as_deref().expect("the index lists groups with a schedule"))
        })
    }

    /// Returns true if the schedule of `group` waits for an import to end.
    pub fn is_schedule_paused(&self, group: &Name) -> bool {
        self.import(group).is_some()
    }

    pub(crate) fn apply_schedule(&mut self, name: &Name, action: &ScheduleAction, time_ms: u64) -> Outcome {
        let current = self.find_group(name)?.schedule.as_deref().cloned();
        let schedule = match (action, current) {
            (&ScheduleAction::Set { interval_seconds, retention }, current) => {
                if current
                    .as_ref()
                    .is_some_and(|it| (it.interval_seconds, it.retention) == (interval_seconds, retention))
                {
                    return Ok(Vec::new());
                }
                let (last_ms, failure) = current.map(|it| (it.last_ms, it.failure)).unwrap_or_default();
                let schedule =
                    Schedule { interval_seconds, retention, changed_ms: time_ms, last_ms, failure };
                schedule.check()?;
                self.check_supports_snapshots(name)?;
                Some(Box::new(schedule))
            }
            (_, None) => {
                return Err(Reason::new(
                    ApiErrorKind::NotFound,
                    format!("group {name} has no snapshot schedule"),
                )
                .hint("run `ashlar schedule list` to see the existing schedules"));
            }
            (ScheduleAction::Remove, Some(_)) => {
                self.update_group(name, |group| {
                    group.snapshots = group.snapshots.map_values(|it| Snapshot { is_scheduled: false, ..it });
                });
                None
            }
            (ScheduleAction::Prune, Some(_)) => return Ok(self.prune_snapshots(name)),
            (ScheduleAction::Fail { cause }, Some(current)) => {
                if current.failure.is_some() || !current.is_due(time_ms) || self.is_schedule_paused(name) {
                    return Ok(Vec::new());
                }
                let message = format!("cannot take a scheduled snapshot of group {name}: {cause}");
                self.log(Severity::Warning, "schedule_failed", message, time_ms);
                Some(Box::new(Schedule { failure: Some(sanitized(cause)), ..current }))
            }
        };
        self.update_group(name, |group| group.schedule = schedule);
        Ok(vec![Event::ScheduleChanged { group: name.clone() }])
    }

    fn prune_snapshots(&mut self, name: &Name) -> Vec<Event> {
        let group = &self.groups[name];
        // An intent may be restoring or cloning an expired snapshot.
        if self.has_intents(name) || self.is_schedule_paused(name) || group.is_unconfirmed {
            return Vec::new();
        }
        let full_name = |it: &Snapshot| SnapshotName { group: name.clone(), snapshot: it.name.clone() };
        let expired: Vec<_> = group.expired_snapshots().map(full_name).collect();
        // The deletion of a held snapshot is refused.
        expired.iter().filter_map(|it| self.delete_snapshot(it).ok()).take(PRUNED_MAX).flatten().collect()
    }

    /// Advances the schedule if the new snapshot `name` belongs to it, and returns whether it does.
    pub(crate) fn advance_schedule(&mut self, name: &SnapshotName, time_ms: u64) -> Result<bool, Reason> {
        let group = &name.group;
        let is_own = Schedule::is_reserved(&name.snapshot) && !self.is_schedule_paused(group);
        let Some(mut schedule) = self.groups[group].schedule.clone().filter(|_| is_own) else {
            return Ok(false);
        };
        if !schedule.is_due(time_ms) {
            return Err(Reason::new(ApiErrorKind::Exists, "this period already has a scheduled snapshot"));
        }
        if schedule.failure.take().is_some() {
            let message = format!("scheduled snapshots of group {group} have resumed");
            self.log(Severity::Info, "schedule_recovered", message, time_ms);
        }
        schedule.last_ms = Some(time_ms);
        self.update_group(group, |group| group.schedule = Some(schedule));
        Ok(true)
    }

    pub(crate) fn check_schedules(&self) -> Result<(), String> {
        self.schedules().try_for_each(|(name, _, schedule)| {
            schedule.check().map_err(|reason| format!("the schedule of group {name}: {}", reason.cause))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;
    use crate::{Action, Command, ImportAction, ImportPurpose};

    const HOUR_MS: u64 = 3_600_000;

    fn step(step: ScheduleAction) -> Action {
        Action::Schedule { group: name("v1"), step }
    }

    fn hourly(hourly: u32) -> Action {
        step(ScheduleAction::Set {
            interval_seconds: 3600,
            retention: Retention { hourly, ..Retention::default() },
        })
    }

    /// Takes a snapshot with a reserved name, and returns true if it was accepted.
    fn take(state: &mut State, time_ms: u64) -> bool {
        let snapshot = SnapshotName { group: name("v1"), snapshot: Schedule::snapshot_name(time_ms) };
        let action = state.provisional(Action::CreateSnapshot { snapshot, id: None });
        state.apply(&Command { time_ms, action }).is_ok()
    }

    /// Prunes through a node that is not the owner, and returns the hours of the remaining snapshots.
    fn prune(state: &mut State) -> Vec<u64> {
        submit(state, N3, step(ScheduleAction::Prune)).unwrap();
        state.groups()[&name("v1")].snapshots.values().map(|it| it.created_ms / HOUR_MS).collect()
    }

    fn scheduled(retained: u32, hours: RangeInclusive<u64>) -> State {
        let mut state = cluster_with_volumes();
        run(&mut state, [hourly(retained)]);
        hours.for_each(|hour| assert!(take(&mut state, hour * HOUR_MS)));
        state
    }

    #[test]
    fn only_the_snapshots_of_the_current_schedule_expire() {
        let mut state = scheduled(1, 1..=1);
        run(&mut state, [step(ScheduleAction::Remove)]);
        assert!(take(&mut state, 2 * HOUR_MS));
        run(&mut state, [hourly(1)]);
        assert!(take(&mut state, 3 * HOUR_MS) && take(&mut state, 4 * HOUR_MS));
        assert_eq!(prune(&mut state), [1, 2, 4]);
        assert_eq!(state.tombstones_of(N1).count(), 1);
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }

    #[test]
    fn period_gets_one_snapshot_although_clocks_differ() {
        let mut state = scheduled(5, 1..=1);
        assert!(!take(&mut state, 2 * HOUR_MS - 1) && !take(&mut state, HOUR_MS - 30_000));
        let (_, _, schedule) = state.schedules().next().unwrap();
        assert_eq!(schedule.next_ms(), 2 * HOUR_MS);
        assert!(!schedule.is_overdue(2 * HOUR_MS + 900_000) && schedule.is_overdue(2 * HOUR_MS + 900_001));
    }

    #[test]
    fn clock_jump_neither_wipes_the_history_nor_stops_the_schedule() {
        let mut state = scheduled(4, 1..=4);
        assert!(take(&mut state, 900_000 * HOUR_MS));
        assert_eq!(prune(&mut state), [2, 3, 4, 900_000]);
        assert!(take(&mut state, 5 * HOUR_MS));
        assert_eq!(prune(&mut state), [3, 4, 900_000, 5]);
    }

    #[test]
    fn pruning_waits_for_intents_and_imports() {
        let mut state = scheduled(1, 1..=2);
        let snapshot = snapshot_name("v1@auto-19700101T010000Z");
        submit(&mut state, N1, Action::RestoreSnapshot { snapshot, force: false }).unwrap();
        assert_eq!(prune(&mut state), [1, 2]);
        finish_all(&mut state);
        assert_eq!(prune(&mut state.clone()), [2]);
        run(
            &mut state,
            [Action::Import(ImportAction::Begin { group: name("v1"), purpose: ImportPurpose::Replica })],
        );
        assert_eq!(prune(&mut state), [1, 2]);
    }

    #[test]
    fn unbounded_schedules_are_refused() {
        let retention = Retention { last: 1, ..Retention::default() };
        for action in [hourly(0), hourly(1001), step(ScheduleAction::Set { interval_seconds: 0, retention })]
        {
            assert_eq!(expect_error(&mut cluster_with_volumes(), action).kind, ApiErrorKind::Invalid);
        }
    }
}
