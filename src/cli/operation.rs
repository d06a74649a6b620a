//! `ashlar operation`: long-running operations and their progress.

use std::io::{IsTerminal, stderr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use ashlar_api::{OperationList, OperationState, OperationView};
use ashlar_config::Bytes;
use ashlar_state::{OperationKind, RestoreLoss};
use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};

use super::error::{CliError, Exit};
use super::output::{age, bytes_or_dash, fields, or_dash, printable, time_ago};
use super::{Global, output};

/// Polling interval for a watched operation. It is shorter at first, because many operations are brief.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a command waits for an operation that keeps failing, or for a cluster that does not answer.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Subcommand)]
pub(crate) enum OperationCommand {
    /// List running and recently ended operations
    #[command(visible_alias = "ls")]
    List {
        /// Only operations of this kind
        #[arg(long, value_parser = OperationKind::LABELS)]
        kind: Option<String>,
        /// Only operations that have not ended
        #[arg(long)]
        running: bool,
    },
    /// Show one operation
    Show {
        /// The operation's ID
        operation: u64,
    },
    /// Show progress until an operation ends; fails unless it succeeds
    Wait {
        /// The operation's ID
        operation: u64,
    },
    /// Cancel an operation, and wait for its end; a restore deletes its incomplete group
    Cancel {
        /// The operation's ID
        operation: u64,
    },
}

pub(crate) fn run(command: OperationCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        OperationCommand::List { kind, running } => {
            let mut list = client.operations()?;
            list.operations.retain(|it| {
                kind.as_ref().is_none_or(|kind| it.kind == *kind) && (!running || it.ended_ms.is_none())
            });
            output::show(global.output, &list, list_table)
        }
        OperationCommand::Show { operation } => {
            output::show(global.output, &client.operation(operation)?, show_table)
        }
        OperationCommand::Wait { operation } => wait_or_show(client.operation(operation)?, true, global),
        OperationCommand::Cancel { operation } => {
            let view = follow(client.cancel_operation(operation)?, OperationState::is_outcome, global)?;
            output::show(global.output, &view, outcome)
        }
    }
}

/// Waits for an operation to end and prints its outcome, or else prints how to follow it.
pub(crate) fn wait_or_show(view: OperationView, should_wait: bool, global: &Global) -> Result<(), CliError> {
    if !should_wait {
        return output::show(global.output, &view, |OperationView { id, description, .. }| {
            printable(format!("started to {description}; follow it with: ashlar operation wait {id}"))
        });
    }
    let view = follow(view, OperationState::is_outcome, global)?;
    output::show(global.output, &view, outcome)?;
    ensure_succeeded(&view)
}

/// Returns an error if the operation has failed, was cancelled, or has lost data.
pub(crate) fn ensure_succeeded(view: &OperationView) -> Result<(), CliError> {
    let why = match view.state {
        OperationState::Failed => view.failure.as_deref().unwrap_or_default(),
        OperationState::Cancelled => view.remark.as_deref().unwrap_or("it was cancelled"),
        _ => return ensure_complete(view.loss.as_ref()),
    };
    let summary = printable(format!("operation {} failed to {}: {why}", view.id, view.description));
    let help = match view.kind.as_str() {
        "restore" => "the backup is unchanged; remove the cause, and repeat the restore",
        _ => "data that the operation did not reach is unchanged",
    };
    Err(CliError::new(Exit::Failed, summary, help))
}

/// Returns an error if a restore has skipped damaged data.
pub(crate) fn ensure_complete(loss: Option<&RestoreLoss>) -> Result<(), CliError> {
    let Some(loss) = loss else { return Ok(()) };
    let size = Bytes::new(loss.lost_bytes).rounded();
    let volumes = output::count(loss.volume_count.into(), "volume");
    let summary = format!("the restore is incomplete: {size} of {volumes} were damaged, and read as zeros");
    Err(CliError::new(
        Exit::Partial,
        summary,
        "all other data was restored; check the file systems before you use them",
    ))
}

/// Formats the lost ranges of a restore as a further paragraph, or as nothing if there are none.
pub(crate) fn loss_table(loss: Option<&RestoreLoss>) -> String {
    let Some(loss) = loss else { return String::new() };
    let mut rows = Vec::new();
    let mut totals = String::new();
    for it in &loss.volumes {
        let ranges = it.ranges.iter();
        rows.extend(ranges.clone().map(|range| {
            [it.volume.clone(), range.offset_bytes.to_string(), range.length_bytes.to_string()]
        }));
        totals.push_str(&format!("\n{} has lost {} bytes", it.volume, it.lost_bytes));
        if ranges.map(|range| range.length_bytes).sum::<u64>() > it.lost_bytes {
            totals.push_str("; its ranges were merged, and include intact data");
        }
    }
    let unlisted = u64::from(loss.volume_count).saturating_sub(loss.volumes.len() as u64);
    totals.extend(
        (unlisted > 0).then(|| format!("\nnot listed: {}", output::count(unlisted, "further volume"))),
    );
    format!("\n\n{}{totals}", output::table(["VOLUME", "LOST FROM BYTE", "LENGTH"], &[1, 2], rows))
}

/// Polls an operation until `is_over` accepts its state. Shows a progress bar on a terminal, and otherwise prints a
/// line whenever the percentage changes.
pub(crate) fn follow(
    mut view: OperationView,
    is_over: fn(OperationState) -> bool,
    global: &Global,
) -> Result<OperationView, CliError> {
    let client = global.client();
    let id = view.id;
    let started_at = Instant::now();
    let mut display = ProgressDisplay::new(&view);
    let mut healthy_at = started_at;
    while !is_over(view.state) {
        display.update(&view);
        if let Some(failure) = view.failure.as_ref().filter(|_| healthy_at.elapsed() > STALL_TIMEOUT) {
            let summary = printable(format!("cannot {} yet: {failure}", view.description));
            let help =
                format!("it continues; run `ashlar operation wait {id}` or `ashlar operation cancel {id}`");
            return Err(CliError::new(Exit::Failed, summary, help));
        }
        sleep((started_at.elapsed() / 4).clamp(POLL_INTERVAL / 10, POLL_INTERVAL));
        let done_bytes = view.done_bytes;
        match client.operation(id) {
            Ok(current) => view = current,
            // An operation outlives an election and the restart of a node.
            Err(error) if matches!(error.exit_code, 1 | 5) => view.failure = Some(error.to_string()),
            Err(error) => return Err(error.into()),
        }
        if view.failure.is_none() || view.done_bytes > done_bytes {
            healthy_at = Instant::now();
        }
    }
    Ok(view)
}

/// Returns an operation's progress in whole percent, if known.
fn percent(view: &OperationView) -> Option<u64> {
    let done = view.done_bytes?;
    let total = view.total_bytes?;
    let percent = u128::from(done) * 100 / u128::from(total.max(1));
    Some(u64::try_from(percent).unwrap_or(100).min(100))
}

fn progress(view: &OperationView) -> String {
    let state = view.state.as_str();
    match (percent(view), view.total_bytes) {
        (Some(percent), Some(total)) if view.state == OperationState::Running => {
            let total = Bytes::new(total).rounded();
            format!("{percent} % of {total}")
        }
        _ => state.to_owned(),
    }
}

/// Returns a progress bar that is drawn on standard error if that is a terminal, and cleared when dropped.
pub(crate) fn progress_bar(total_bytes: u64) -> ProgressBar {
    let bar = ProgressBar::new(total_bytes);
    let style =
        ProgressStyle::with_template("{msg} [{bar:40}] {binary_bytes} of {binary_total_bytes}, {eta} left");
    bar.set_style(style.expect("the template is valid").progress_chars("=> "));
    bar
}

/// The progress display of a running operation, on standard error.
struct ProgressDisplay {
    bar: ProgressBar,
    percent: Option<u64>,
    message: Option<String>,
}

impl ProgressDisplay {
    fn new(view: &OperationView) -> Self {
        Self {
            bar: progress_bar(0).with_message(printable(view.description.clone())),
            percent: None,
            message: None,
        }
    }

    fn update(&mut self, view: &OperationView) {
        self.bar.set_length(view.total_bytes.unwrap_or(0));
        self.bar.set_position(view.done_bytes.unwrap_or(0));
        let print = |text: &str| {
            self.bar.suspend(|| output::print_stderr(&printable(format!("{}: {text}", view.description))))
        };
        if percent(view) != self.percent && !stderr().is_terminal() {
            print(&progress(view));
        }
        if let Some(message) = message(view).filter(|it| self.message.as_ref() != Some(it)) {
            print(&message);
        }
        (self.percent, self.message) = (percent(view), message(view));
    }
}

fn message(view: &OperationView) -> Option<String> {
    view.failure.clone().or_else(|| view.remark.clone())
}

fn outcome(view: &OperationView) -> String {
    let mut text = format!("{}: {}", view.description, view.state.as_str());
    text.extend(view.ended_ms.map(|ended| format!(", after {}", age(ended.saturating_sub(view.started_ms)))));
    text.extend(
        (view.transferred_bytes > 0).then(|| format!(", {}", Bytes::new(view.transferred_bytes).rounded())),
    );
    text.extend(view.remark.as_ref().map(|remark| format!("; {remark}")));
    printable(text) + &loss_table(view.loss.as_ref())
}

fn list_table(list: &OperationList) -> String {
    let rows = list.operations.iter().map(|view| {
        [
            view.id.to_string(),
            view.description.clone(),
            view.nodes.join(","),
            progress(view),
            time_ago(view.started_ms),
            or_dash(message(view).unwrap_or_default()),
        ]
    });
    output::table(["ID", "DESCRIPTION", "NODE", "PROGRESS", "STARTED", "MESSAGE"], &[0], rows.collect())
}

fn show_table(view: &OperationView) -> String {
    fields(vec![
        ("ID", view.id.to_string()),
        ("Kind", view.kind.clone()),
        ("Description", view.description.clone()),
        ("Node", view.nodes.join(", ")),
        ("Progress", progress(view)),
        ("Done", bytes_or_dash(view.done_bytes)),
        ("Total", bytes_or_dash(view.total_bytes)),
        ("Transferred", bytes_or_dash(Some(view.transferred_bytes).filter(|bytes| *bytes > 0))),
        ("Started", time_ago(view.started_ms)),
        ("Ended", view.ended_ms.map_or_else(|| "-".to_owned(), time_ago)),
        ("Message", or_dash(message(view).unwrap_or_default())),
    ]) + &loss_table(view.loss.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(done: Option<u64>, total: Option<u64>) -> OperationView {
        OperationView {
            id: 1,
            kind: "drain_device".into(),
            nodes: Vec::new(),
            description: "drain device /dev/x".into(),
            state: OperationState::Running,
            started_ms: 0,
            ended_ms: None,
            done_bytes: done,
            total_bytes: total,
            transferred_bytes: 0,
            failure: None,
            remark: None,
            loss: None,
        }
    }

    #[test]
    fn progress_shows_a_percentage_if_known() {
        assert_eq!(progress(&view(Some(1 << 30), Some(3 << 30))), "33 % of 3 GiB");
        assert_eq!(progress(&view(Some(5), Some(0))), "100 % of 0 B");
        assert_eq!(progress(&view(Some(u64::MAX), Some(u64::MAX))), "100 % of 16 EiB");
        assert_eq!(progress(&view(None, None)), "running");
        let done =
            OperationView { state: OperationState::Done, ended_ms: Some(61_000), ..view(Some(1), Some(1)) };
        assert_eq!(progress(&done), "done");
        assert_eq!(outcome(&done), "drain device /dev/x: done, after 1 min 1 s");
    }
}
