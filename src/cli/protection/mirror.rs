//! `ashlar mirror`: asynchronous mirroring of groups between clusters.

use std::time::{Duration, Instant};

use ashlar_api::{
    ApiErrorKind, EnableMirrorRequest, MirrorCommand, MirrorList, MirrorState, MirrorView,
    TestFailoverRequest,
};
use ashlar_state::MirrorRole;
use clap::{Args, Subcommand};

use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits while the mirror cannot proceed. Covers the failover of a node.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Mirror a group to a paired cluster, or change the interval
    Enable {
        /// The group
        group: String,
        /// The remote that receives it
        #[arg(long, value_name = "REMOTE")]
        to: String,
        /// Time between snapshots. A disaster loses the writes of one interval and one transfer
        #[arg(long, default_value = "1min", value_parser = ashlar_config::duration::parse)]
        interval: Duration,
        /// The name of the new group in the remote cluster; by default the same
        #[arg(long = "as", value_name = "GROUP")]
        remote_group: Option<String>,
    },
    /// List the mirrored groups, with their role, state and lag
    #[command(visible_alias = "ls")]
    List,
    /// Show the mirror of a group
    Show(Group),
    /// On the primary: mirror the current contents now
    Sync(Awaited),
    /// Stop taking or receiving snapshots
    ///
    /// A paused primary permits the deletion of its mirror snapshots, which must precede the deletion of a
    /// volume. The next transfer is then a full copy.
    Pause(Group),
    /// Continue a paused mirror
    Resume(Group),
    /// On the primary: exchange the roles without losing a write; the volumes must be detached
    Failover(Awaited),
    /// On the replica, after a disaster: become a primary with the last complete snapshot
    Promote {
        #[command(flatten)]
        awaited: Awaited,
        /// Proceed even if the other side may still be a primary
        #[arg(long)]
        force: bool,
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
    },
    /// On the replica: clone the last complete snapshot into a new group, while mirroring continues
    Test {
        /// The mirrored group
        group: String,
        /// The name of the new group
        new_group: String,
    },
    /// End this cluster's side of a mirror, and leave an ordinary group
    Disable(Group),
}

#[derive(Debug, Args)]
pub(crate) struct Group {
    /// The group
    group: String,
}

#[derive(Debug, Args)]
pub(crate) struct Awaited {
    /// The group
    group: String,
    /// Return once the command is accepted; it completes in the background
    #[arg(long)]
    no_wait: bool,
}

pub(crate) fn run(command: Command, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let view = match command {
        Command::Enable { group, to: remote, interval, remote_group } => {
            let interval_ms = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
            client.enable_mirror(&EnableMirrorRequest { group, remote, remote_group, interval_ms })?
        }
        Command::List => return output::show(global.output, &client.mirrors()?, list_table),
        Command::Show(Group { group }) => client.mirror(&group)?,
        Command::Pause(Group { group }) => client.command_mirror(&group, &MirrorCommand::Pause)?,
        Command::Resume(Group { group }) => client.command_mirror(&group, &MirrorCommand::Resume)?,
        Command::Sync(awaited) => awaited.run(MirrorCommand::Sync, global)?,
        Command::Failover(awaited) => awaited.run(MirrorCommand::Failover, global)?,
        Command::Promote { awaited, force } => {
            let effect = format!("Group {} will lack the writes that have not been mirrored.", awaited.group);
            output::confirm(global.yes, &effect)?;
            awaited.run(MirrorCommand::Promote { force }, global)?
        }
        Command::Demote { awaited, discard } => {
            let effect =
                format!("Group {} will be overwritten; a snapshot will retain its data.", awaited.group);
            output::confirm(global.yes || !discard, &effect)?;
            awaited.run(MirrorCommand::Demote { discard }, global)?
        }
        Command::Test { group, new_group } => {
            let view = client.test_failover(&group, &TestFailoverRequest { group: new_group })?;
            return output::show(global.output, &view, |it| {
                format!("cloned {} to {}", it.snapshot, it.volumes.join(", "))
            });
        }
        Command::Disable(Group { group }) => {
            output::confirm(global.yes, &format!("Mirroring group {group} again will need a full copy."))?;
            client.disable_mirror(&group)?;
            let text = format!("disabled the mirror of group {group} in this cluster");
            return output::show(global.output, &serde_json::json!({ "disabled": group }), |_| text.clone());
        }
    };
    output::show(global.output, &view, details)
}

impl Awaited {
    /// Sends `command`, and waits until it is complete or cannot proceed.
    fn run(&self, command: MirrorCommand, global: &Global) -> Result<MirrorView, CliError> {
        use MirrorRole::{Demoting, HandingOver, Primary, Promoting, Replica};
        use MirrorState::{Failed, Initializing, Lagging, Switching};
        let (client, group) = (global.client(), &self.group);
        let (mut view, mut active_at) = (client.command_mirror(group, &command)?, Instant::now());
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
                let cause = view.detail.unwrap_or_else(|| "another command has changed the role".to_owned());
                let help = format!("it continues when it can; see `ashlar mirror show {group}`");
                return Err(CliError::new(
                    Exit::Failed,
                    format!("the command has not completed: {cause}"),
                    help,
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
            match client.mirror(group) {
                Ok(current) => view = current,
                Err(error) if error.detail.kind == ApiErrorKind::Unavailable => {
                    (view.state, view.detail) = (Failed, Some(error.detail.cause));
                }
                Err(error) => return Err(error.into()),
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
        ]
    });
    output::table(["GROUP", "ROLE", "REMOTE", "STATE", "INTERVAL", "LAG"], &[4, 5], rows.collect())
}

fn details(view: &MirrorView) -> String {
    let detail = view.detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default();
    output::fields(vec![
        ("Group", view.group.clone()),
        ("Role", view.role.as_str().to_owned()),
        ("Remote", format!("{} ({})", view.remote, view.remote_role.map_or("unknown", MirrorRole::as_str))),
        ("State", format!("{}{detail}", view.state.as_str())),
        ("Interval", interval(view)),
        ("Lag", lag(view)),
        ("Snapshot", output::or_dash(view.snapshot.clone().unwrap_or_default())),
        ("Current transfer", output::bytes_or_dash(view.transfer_bytes)),
        ("Last received", output::bytes_or_dash(Some(view.last_transfer_bytes))),
    ])
}
