//! `ashlar schedule`: snapshot schedules.

use std::time::Duration;

use ashlar_api::{ApiErrorKind, ScheduleList, ScheduleView, SetScheduleRequest};
use ashlar_config::duration;
use ashlar_state::{Retention, format_utc};
use clap::{Args, Subcommand};

use crate::cli::error::CliError;
use crate::cli::selector::{Groups, for_each};
use crate::cli::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Create or replace the schedule of a group, or of each selected group
    ///
    /// The first snapshot is taken at once. A scheduled snapshot is deleted when no --keep option selects it;
    /// other snapshots are never deleted. Periods are in UTC.
    Set {
        #[command(flatten)]
        groups: Groups,
        /// The time between snapshots, from 10s to 7d; by default the shortest period of the --keep options
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        every: Option<Duration>,
        #[command(flatten)]
        retention: RetentionArgs,
    },
    /// List all schedules
    #[command(visible_alias = "ls")]
    List,
    /// Remove the schedule of a group; its snapshots remain, and no longer expire
    #[command(visible_alias = "rm")]
    Remove {
        #[command(flatten)]
        groups: Groups,
    },
}

/// The options of a retention policy.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct RetentionArgs {
    /// Retain the COUNT most recent
    #[arg(long, value_name = "COUNT")]
    keep_last: Option<u32>,
    /// Retain the newest of each of the last COUNT hours that have one
    #[arg(long, value_name = "COUNT")]
    keep_hourly: Option<u32>,
    /// Retain the newest of each of the last COUNT days that have one
    #[arg(long, value_name = "COUNT")]
    keep_daily: Option<u32>,
    /// Retain the newest of each of the last COUNT weeks that have one
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<u32>,
    /// Retain the newest of each of the last COUNT calendar months that have one
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<u32>,
}

impl From<RetentionArgs> for Retention {
    fn from(arguments: RetentionArgs) -> Self {
        Self {
            last: arguments.keep_last.unwrap_or(0),
            hourly: arguments.keep_hourly.unwrap_or(0),
            daily: arguments.keep_daily.unwrap_or(0),
            weekly: arguments.keep_weekly.unwrap_or(0),
            monthly: arguments.keep_monthly.unwrap_or(0),
        }
    }
}

pub(crate) fn run(command: ScheduleCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        ScheduleCommand::Set { groups, every, retention } => {
            let names = groups.resolve(&client)?;
            let retention = Retention::from(retention);
            let reduced: Vec<_> = (client.schedules()?.schedules.iter())
                .filter(|old| names.contains(&old.group) && is_reduced(&old.retention, &retention))
                .map(|old| format!("Group {} retains {}.", old.group, old.retention))
                .collect();
            if !reduced.is_empty() {
                let change =
                    format!("{} Scheduled snapshots beyond {retention} will be deleted.", reduced.join(" "));
                output::confirm(global.yes, &change)?;
            }
            let request = SetScheduleRequest { interval_seconds: every.map(|it| it.as_secs()), retention };
            let set = |group: &str| client.set_schedule(group, &request).map_err(CliError::from);
            let effect = |set: &ScheduleView| {
                format!("gets a snapshot every {}, and retains {retention}", interval(set))
            };
            match &groups.group {
                Some(group) => {
                    output::show(global.output, &set(group)?, |it| format!("group {group} {}", effect(it)))
                }
                None => for_each(global.output, &names, set, effect),
            }
        }
        ScheduleCommand::List => output::show(global.output, &client.schedules()?, list_table),
        ScheduleCommand::Remove { groups: Groups { group: Some(group), .. } } => {
            client.remove_schedule(&group)?;
            output::show(global.output, &serde_json::json!({ "removed": group }), |_| {
                format!("removed the schedule of group {group}; its snapshots remain")
            })
        }
        ScheduleCommand::Remove { groups } => {
            let remove = |group: &str| match client.remove_schedule(group) {
                Ok(()) => Ok("removed the schedule; the snapshots remain"),
                Err(error) if error.detail.kind == ApiErrorKind::NotFound => Ok("has no schedule"),
                Err(error) => Err(CliError::from(error)),
            };
            for_each(global.output, &groups.resolve(&client)?, remove, |text| (*text).to_owned())
        }
    }
}

/// Returns true if `new` may delete a snapshot that `old` retains.
fn is_reduced(old: &Retention, new: &Retention) -> bool {
    !new.is_empty()
        && (new.last < old.last
            || new.hourly < old.hourly
            || new.daily < old.daily
            || new.weekly < old.weekly
            || new.monthly < old.monthly)
}

fn interval(schedule: &ScheduleView) -> String {
    output::age(schedule.interval_seconds.saturating_mul(1000))
}

fn list_table(list: &ScheduleList) -> String {
    let rows = list.schedules.iter().map(|schedule| {
        let state = match &schedule.failure {
            _ if schedule.paused => "paused".to_owned(),
            Some(cause) => format!("failing: {cause}"),
            None if schedule.overdue => "overdue".to_owned(),
            None => "ok".to_owned(),
        };
        [
            schedule.group.clone(),
            interval(schedule),
            schedule.retention.to_string(),
            schedule.snapshots.to_string(),
            output::or_dash(schedule.last_snapshot_ms.map(output::time_ago).unwrap_or_default()),
            format_utc(schedule.next_ms),
            state,
        ]
    });
    output::table(["GROUP", "EVERY", "RETAINS", "SNAPSHOTS", "LAST", "NEXT", "STATE"], &[3], rows.collect())
}
