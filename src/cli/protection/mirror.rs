//! `ashlar mirror`: asynchronous mirroring of groups between clusters.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ashlar_api::{
    ApiErrorKind, EnableMirrorRequest, MirrorCommand, MirrorList, MirrorState, MirrorView,
    TestFailoverRequest, TestFailoverView,
};
use ashlar_client::Client;
use ashlar_state::{Labels, MirrorRole, Selector};
use clap::{Args, Subcommand};

use crate::cli::error::{CliError, Exit};
use crate::cli::selector::{Filter, Groups, check_match, for_each, format_labels, subject};
use crate::cli::{Global, output};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits while the mirror cannot proceed. Covers the failover of a node.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Mirror a group to a paired cluster, or change the interval
    Enable {
        #[command(flatten)]
        groups: Groups,
        /// The remote that receives it
        #[arg(long, value_name = "REMOTE")]
        to: String,
        /// Time between snapshots. A disaster loses the writes of one interval and one transfer
        #[arg(long, default_value = "1min", value_parser = ashlar_config::duration::parse)]
        interval: Duration,
        /// The name of the new group in the remote cluster; by default the same
        #[arg(long = "as", value_name = "GROUP", conflicts_with = "selector")]
        remote_group: Option<String>,
        /// Let the remote read the CHAP secrets and NVMe keys of the group's hosts, so that they can connect there
        /// after a failover. Unchanged if omitted, and initially false
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        copy_secrets: Option<bool>,
    },
    /// List the mirrored groups, with their role, state and lag
    #[command(visible_alias = "ls")]
    List(Filter),
    /// Show the mirror of a group
    Show {
        /// The group
        group: String,
    },
    /// On the primary: mirror the current contents now
    Sync(Awaited),
    /// Stop taking or receiving snapshots
    ///
    /// A paused primary permits the deletion of its mirror snapshots, which must precede the deletion of a
    /// volume. The next transfer is then a full copy.
    Pause(Mirrors),
    /// Continue a paused mirror
    Resume(Mirrors),
    /// On the primary: exchange the roles without losing a write
    ///
    /// Stop the hosts first. Afterwards, `ashlar mirror promote` on the other side activates the targets and hosts.
    Failover {
        #[command(flatten)]
        awaited: Awaited,
        /// Detach the volumes from their targets first; a later promotion of this side attaches them again
        #[arg(long)]
        detach: bool,
    },
    /// On the replica, after a disaster: become a primary with the last complete snapshot
    ///
    /// Also activates the copies of the primary's targets and hosts, which get their own NQNs and IQNs. It changes no
    /// target or host of this cluster's own, and reports such conflicts. On a primary, it activates what is left.
    Promote {
        #[command(flatten)]
        awaited: Awaited,
        /// Proceed even if the other side may still be a primary
        #[arg(long)]
        force: bool,
        /// Leave the targets and hosts inactive
        #[arg(long)]
        data_only: bool,
    },
    /// On a former primary: become the replica of the promoted side, and receive only the difference
    ///
    /// The volumes must be detached. To fail back, run `ashlar mirror failover` on the other side afterwards.
    Demote {
        #[command(flatten)]
        awaited: Awaited,
        /// Proceed even if this side has writes that the other lacks; they are retained as a snapshot
        #[arg(long)]
        discard: bool,
        /// Detach the volumes from their targets first; a later promotion of this side attaches them again
        #[arg(long)]
        detach: bool,
    },
    /// On the replica: clone the last complete snapshot into a new group, while mirroring continues
    Test {
        #[command(flatten)]
        mirrors: Mirrors,
        /// The name of the new group
        #[arg(required_unless_present_any = ["selector", "remote"])]
        new_group: Option<String>,
        /// With several groups: what is appended to their names for the new groups
        #[arg(long, default_value = "-drill", allow_hyphen_values = true, conflicts_with = "group")]
        suffix: String,
    },
    /// End this cluster's side of a mirror, and leave an ordinary group
    Disable(Mirrors),
}

/// One mirrored group by name, or several.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Mirrors {
    /// The group
    #[arg(conflicts_with_all = ["selector", "remote"])]
    group: Option<String>,
    /// All mirrored groups whose labels match now, such as app=db,tier!=test
    #[arg(long, short = 'l')]
    selector: Option<Selector>,
    /// All groups that are mirrored with this remote; with --selector, those of them that match
    #[arg(long)]
    remote: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Awaited {
    #[command(flatten)]
    mirrors: Mirrors,
    /// Return once the command is accepted; it completes in the background
    #[arg(long)]
    no_wait: bool,
}

pub(crate) fn run(command: Command, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let send = |mirrors: Mirrors, command: MirrorCommand| {
        Awaited { mirrors, no_wait: true }.run(command, global, |_| None)
    };
    match command {
        Command::Enable { groups, to: remote, interval, remote_group, copy_secrets } => {
            let interval_ms = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
            let request =
                EnableMirrorRequest { group: String::new(), remote, remote_group, interval_ms, copy_secrets };
            let enable = |group: &str| {
                client
                    .enable_mirror(&EnableMirrorRequest { group: group.to_owned(), ..request.clone() })
                    .map_err(CliError::from)
            };
            match &groups.group {
                Some(group) => output::show(global.output, &enable(group)?, details),
                None => for_each(global.output, &groups.resolve(&client)?, enable, summary),
            }
        }
        Command::List(Filter { selector }) => {
            let mirrors = matching(&client, selector.as_ref())?;
            check_match(selector.as_ref(), mirrors.len())?;
            output::show(global.output, &MirrorList { mirrors }, list_table)
        }
        Command::Show { group } => output::show(global.output, &client.mirror(&group)?, details),
        Command::Pause(mirrors) => send(mirrors, MirrorCommand::Pause),
        Command::Resume(mirrors) => send(mirrors, MirrorCommand::Resume),
        Command::Sync(awaited) => awaited.run(MirrorCommand::Sync, global, |_| None),
        Command::Failover { awaited, detach } => {
            awaited.run(MirrorCommand::Failover { detach }, global, |views| {
                step_down_effect(views, detach, false)
            })
        }
        Command::Promote { awaited, force, data_only } => {
            awaited.run(MirrorCommand::Promote { force, data_only }, global, |views| {
                promotion_effect(views, data_only)
            })
        }
        Command::Demote { awaited, discard, detach } => {
            awaited.run(MirrorCommand::Demote { discard, detach }, global, |views| {
                step_down_effect(views, detach, discard)
            })
        }
        Command::Test { mirrors: Mirrors { group: Some(group), .. }, new_group: Some(new_group), .. } => {
            let view = client.test_failover(&group, &TestFailoverRequest { group: new_group })?;
            output::show(global.output, &view, clones)
        }
        Command::Test { mirrors, suffix, .. } => {
            let groups = names(&mirrors.resolve(&client)?, |_| true);
            for_each(
                global.output,
                &groups,
                |group| ensure_test(&client, group, &format!("{group}{suffix}")),
                clones,
            )
        }
        Command::Disable(mirrors) => {
            let views = mirrors.resolve(&client)?;
            output::confirm(global.yes, &disabling_effect(&views))?;
            let groups = names(&views, |_| true);
            let disable = |group: &str| client.disable_mirror(group).map_err(CliError::from);
            let Some(group) = mirrors.group else {
                return for_each(
                    global.output,
                    &groups,
                    |group| disable(group).map(|()| "disabled"),
                    |it| (*it).to_owned(),
                );
            };
            disable(&group)?;
            let text = format!("disabled the mirror of group {group} in this cluster");
            output::show(global.output, &serde_json::json!({ "disabled": group }), |_| text.clone())
        }
    }
}

/// Returns the mirrors whose labels match. Unlike the list of groups, this has the replicas without any data.
fn matching(client: &Client, selector: Option<&Selector>) -> Result<Vec<MirrorView>, CliError> {
    let mut views = client.mirrors()?.mirrors;
    if let Some(selector) = selector {
        views.retain(|view| {
            Labels::try_from(view.labels.clone()).is_ok_and(|labels| selector.matches(&labels))
        });
    }
    Ok(views)
}

fn names(views: &[MirrorView], is_wanted: impl Fn(&MirrorView) -> bool) -> Vec<String> {
    views.iter().filter(|view| is_wanted(view)).map(|view| view.group.clone()).collect()
}

impl Mirrors {
    /// Returns the chosen mirrors. It is an error if there are none.
    fn resolve(&self, client: &Client) -> Result<Vec<MirrorView>, CliError> {
        if let Some(group) = &self.group {
            return Ok(vec![client.mirror(group)?]);
        }
        let mut views = matching(client, self.selector.as_ref())?;
        views.retain(|view| self.remote.as_ref().is_none_or(|remote| *remote == view.remote));
        if views.is_empty() {
            let selector = self.selector.iter().map(|it| format!("the selector {it}"));
            let conditions: Vec<_> =
                selector.chain(self.remote.iter().map(|it| format!("the remote {it}"))).collect();
            let summary = format!("no mirrored group matches {}", conditions.join(" and "));
            return Err(CliError::new(
                Exit::NotFound,
                summary,
                "`ashlar mirror list` shows the remotes and labels",
            ));
        }
        Ok(views)
    }

    /// Runs `act` for each of `views`, and prints the outcomes.
    fn apply(
        &self,
        global: &Global,
        views: &[MirrorView],
        act: impl Fn(&MirrorView) -> Result<MirrorView, CliError> + Sync,
    ) -> Result<(), CliError> {
        if let (Some(_), [view]) = (&self.group, views) {
            return output::show(global.output, &act(view)?, details);
        }
        let act_on = |group: &str| act(views.iter().find(|view| view.group == group).expect("it is listed"));
        for_each(global.output, &names(views, |_| true), act_on, summary)
    }
}

/// Returns a sentence about the groups of `views` that are `is_affected`, unless there are none.
fn sentence(
    views: &[MirrorView],
    is_affected: impl Fn(&MirrorView) -> bool,
    predicate: &str,
) -> Option<String> {
    let groups = names(views, is_affected);
    (!groups.is_empty()).then(|| format!("{} {predicate}.", subject(&groups)))
}

/// Describes the writes since the last mirrored snapshot, for the groups of `views` that are `is_affected`.
fn unmirrored_writes(views: &[MirrorView], is_affected: impl Fn(&MirrorView) -> bool) -> String {
    let lags: Option<Vec<_>> =
        views.iter().filter(|view| is_affected(view)).map(|view| view.lag_ms).collect();
    match lags.and_then(|lags| lags.into_iter().max()) {
        Some(lag_ms) => format!("writes of up to the last {}", output::age(lag_ms.saturating_add(999))),
        None => "writes, possibly all of them".to_owned(),
    }
}

/// Says which data the end of the mirrors deletes.
fn disabling_effect(views: &[MirrorView]) -> String {
    let is_complete_replica = |view: &MirrorView| view.role.is_receiver() && view.snapshot.is_some();
    let is_partial_replica = |view: &MirrorView| view.role.is_receiver() && view.snapshot.is_none();
    let writes = unmirrored_writes(views, is_complete_replica);
    let sentences = [
        sentence(views, |view| !view.role.is_receiver(), "will lose no data"),
        sentence(
            views,
            is_complete_replica,
            &format!("will keep the data of the last complete snapshot, which lacks the primary's {writes}"),
        ),
        sentence(views, is_partial_replica, "will be deleted here, because no copy is complete"),
    ];
    let sentences: Vec<_> = sentences.into_iter().flatten().collect();
    format!("{} The other cluster keeps its data. Mirroring again needs a full copy.", sentences.join(" "))
}

/// Says what a promotion loses, and whom it admits.
fn promotion_effect(views: &[MirrorView], data_only: bool) -> Option<String> {
    let is_replica = |view: &MirrorView| view.role.is_receiver();
    let writes = unmirrored_writes(views, is_replica);
    let sentences = [
        sentence(
            views,
            is_replica,
            &format!("will lack the primary's {writes}. Only the other cluster has those"),
        ),
        sentence(
            views,
            |view| view.role == MirrorRole::HandingOver,
            "will be opened unchanged. No data is lost, but the other side may be a primary too",
        ),
        sentence(
            views,
            |view| matches!(view.role, MirrorRole::Suspended | MirrorRole::Demoting),
            "will be opened unchanged. No data is lost, but a former replica may hold part of a transfer",
        ),
    ];
    let mut sentences: Vec<_> = sentences.into_iter().flatten().collect();
    let remotes: BTreeSet<_> = views.iter().filter(|_| !data_only).map(|view| &view.remote).collect();
    for remote in remotes {
        let targets =
            views.iter().filter(|view| view.remote == *remote).flat_map(|it| &it.exports.inactive_targets);
        let hosts: BTreeSet<_> = targets.flat_map(|target| &target.hosts).map(String::as_str).collect();
        if !hosts.is_empty() {
            sentences.push(format!(
                "These hosts of remote {remote} will get access: {}.",
                Vec::from_iter(hosts).join(", ")
            ));
        }
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Says what a failover or a demotion takes away.
fn step_down_effect(views: &[MirrorView], detach: bool, discard: bool) -> Option<String> {
    let is_affected = |view: &MirrorView| view.role != MirrorRole::Replica;
    let overwritten = format!(
        "overwritten with the other side's data. The volumes lose this side's {}. A snapshot named discarded-* \
         retains those writes",
        unmirrored_writes(views, is_affected)
    );
    let predicate = match (detach, discard) {
        (false, false) => return None,
        (true, false) => "will be detached from all hosts. No acknowledged write is lost".to_owned(),
        (false, true) => format!("will be {overwritten}"),
        (true, true) => format!("will be detached from all hosts, and {overwritten}"),
    };
    sentence(views, is_affected, &predicate)
}

/// Fails if a completed promotion has left targets or hosts inactive.
fn check_exported(view: &MirrorView) -> Result<(), CliError> {
    let group = &view.group;
    let exports = &view.exports;
    if view.role != MirrorRole::Primary || exports.conflicts.is_empty() {
        return Ok(());
    }
    let lines: Vec<_> = exports.conflicts.iter().chain(&exports.notes).map(String::as_str).collect();
    Err(CliError::new(
        Exit::InUse,
        format!("group {group} is a primary, but not fully exported:\n  {}", lines.join("\n  ")),
        "remove what is in the way and repeat the command, or use `ashlar target attach` and `ashlar target allow`",
    ))
}

/// Clones the replica `group` into `to`, unless an earlier run has.
fn ensure_test(client: &Client, group: &str, to: &str) -> Result<TestFailoverView, CliError> {
    let error = match client.test_failover(group, &TestFailoverRequest { group: to.to_owned() }) {
        Err(error) if error.detail.kind == ApiErrorKind::Exists => error,
        result => return Ok(result?),
    };
    let volumes = client.group(to)?.volumes;
    let origins: BTreeSet<_> =
        volumes.iter().map(|name| client.volume(name).ok().and_then(|it| it.origin)).collect();
    match Vec::from_iter(origins).as_slice() {
        [Some(snapshot)]
            if snapshot.starts_with(&format!("{group}@"))
                && volumes.len() >= client.group(group)?.volumes.len() =>
        {
            Ok(TestFailoverView { snapshot: snapshot.clone(), volumes })
        }
        _ => Err(error.into()),
    }
}

fn clones(view: &TestFailoverView) -> String {
    format!("cloned {} to {}", view.snapshot, view.volumes.join(", "))
}

/// Formats the outcome for one of several groups.
fn summary(view: &MirrorView) -> String {
    let notes =
        view.exports.notes.iter().map(|note| format!("\n  note: {note}")).collect::<Vec<_>>().concat();
    format!("{}; mirror with {}: {}{notes}", view.role.as_str(), view.remote, view.state.as_str())
}

impl Awaited {
    /// Runs `command` for the chosen groups, after asking the `question` that it has about them.
    fn run(
        &self,
        command: MirrorCommand,
        global: &Global,
        question: impl FnOnce(&[MirrorView]) -> Option<String>,
    ) -> Result<(), CliError> {
        let client = global.client();
        let views = self.mirrors.resolve(&client)?;
        question(&views).map_or(Ok(()), |effect| output::confirm(global.yes, &effect))?;
        // A selection may contain groups that an earlier run has completed.
        let is_repeated = matches!(command, MirrorCommand::Failover { .. }) && self.mirrors.group.is_none();
        self.mirrors.apply(global, &views, |view| {
            if is_repeated && view.role == MirrorRole::Replica {
                return Ok(view.clone());
            }
            let view = self.complete(&client, &view.group, command)?;
            if matches!(command, MirrorCommand::Promote { data_only: false, .. }) {
                check_exported(&view)?;
            }
            Ok(view)
        })
    }

    /// Sends `command`, and waits until it is complete or cannot proceed.
    fn complete(&self, client: &Client, group: &str, command: MirrorCommand) -> Result<MirrorView, CliError> {
        use MirrorRole::{Demoting, HandingOver, Primary, Promoting, Replica};
        use MirrorState::{Failed, Initializing, Lagging, Switching};
        let mut view = client.command_mirror(group, &command)?;
        let mut active_at = Instant::now();
        let mut poll_failure = None;
        loop {
            let is_flowing = matches!(view.state, MirrorState::Ok | Initializing | Lagging | Switching);
            let (is_complete, is_active) = match command {
                MirrorCommand::Sync => {
                    (view.role == Primary && !view.sync_pending, view.sync_pending && is_flowing)
                }
                // A promotion does not need the remote.
                MirrorCommand::Promote { .. } => {
                    (view.role == Primary, view.role == Promoting && view.state != Failed)
                }
                _ => (view.role == Replica, matches!(view.role, HandingOver | Demoting) && is_flowing),
            };
            if is_complete || self.no_wait {
                return Ok(view);
            }
            if is_active {
                active_at = Instant::now();
            } else if active_at.elapsed() > STALL_TIMEOUT {
                let cause = poll_failure.or(view.finding.map(|finding| finding.cause));
                let cause = cause.unwrap_or_else(|| "another command has changed the role".to_owned());
                let help = format!("it continues when it can; see `ashlar mirror show {group}`");
                return Err(CliError::new(
                    Exit::Failed,
                    format!("the command has not completed: {cause}"),
                    help,
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
            match client.mirror(group) {
                Ok(current) => (view, poll_failure) = (current, None),
                Err(error) if error.detail.kind == ApiErrorKind::Unavailable => {
                    (view.state, poll_failure) = (Failed, Some(error.detail.cause));
                }
                Err(error) => return Err(CliError::from(error).after_changes()),
            }
        }
    }
}

fn lag(view: &MirrorView) -> String {
    output::or_dash(view.lag_ms.map(output::age).unwrap_or_default())
}

fn interval(view: &MirrorView) -> String {
    ashlar_config::duration::display(Duration::from_millis(view.interval_ms))
}

fn list_table(list: &MirrorList) -> String {
    let rows = list.mirrors.iter().map(|it| {
        [
            it.group.clone(),
            it.role.as_str().into(),
            it.remote.clone(),
            it.state.as_str().into(),
            interval(it),
            lag(it),
            format_labels(&it.labels, ","),
        ]
    });
    output::table(["GROUP", "ROLE", "REMOTE", "STATE", "INTERVAL", "LAG", "LABELS"], &[4, 5], rows.collect())
}

fn details(view: &MirrorView) -> String {
    let mut rows = vec![
        ("Group", view.group.clone()),
        ("Role", view.role.as_str().to_owned()),
        ("Remote", format!("{} ({})", view.remote, view.remote_role.map_or("unknown", MirrorRole::as_str))),
        ("State", view.state.as_str().to_owned()),
        ("Interval", interval(view)),
        ("Lag", lag(view)),
        ("Snapshot", output::or_dash(view.snapshot.clone().unwrap_or_default())),
        ("Current transfer", output::bytes_or_dash(view.transfer_bytes)),
        ("Last received", output::bytes_or_dash(Some(view.last_transfer_bytes))),
        ("Labels", format_labels(&view.labels, "\n")),
        ("Sends secrets", if view.exports.copy_secrets { "yes" } else { "no" }.to_owned()),
    ];
    let exports = &view.exports;
    let targets = exports.inactive_targets.iter().map(|it| {
        format!("{} for hosts {}\n  {}\n  {}", it.name, output::or_dash(it.hosts.join(", ")), it.nqn, it.iqn)
    });
    let optional = [
        ("Finding", view.finding.as_ref().map(ToString::to_string).unwrap_or_default()),
        ("Inactive targets", targets.collect::<Vec<_>>().join("\n")),
        ("Secrets missing", exports.hosts_without_secrets.join(", ")),
        ("Copy failure", exports.failure.clone().unwrap_or_default()),
        ("Detached from", exports.detached_from.join(", ")),
        ("Conflicts", exports.conflicts.join("\n")),
        ("Notes", exports.notes.join("\n")),
    ];
    rows.extend(optional.into_iter().filter(|(_, text)| !text.is_empty()));
    output::fields(rows)
}
