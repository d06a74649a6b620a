//! `ashlar operation`: long-running operations and their progress.

use std::io::{IsTerminal, stderr};
use std::thread::sleep;
use std::time::Duration;

use ashlar_api::{OperationList, OperationState, OperationView};
use ashlar_config::Bytes;
use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};

use super::error::{CliError, Exit};
use super::output::{age, bytes_or_dash, fields, or_dash, time_ago};
use super::{Global, output};

/// Polling interval for a watched operation.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum OperationCommand {
    /// List running and recently ended operations
    #[command(visible_alias = "ls")]
    List,
    /// Show one operation
    Show {
        /// The operation's ID
        operation: u64,
        /// Show progress until the operation ends; fails if the operation fails
        #[arg(long)]
        watch: bool,
    },
    /// Stop a running operation; only checks and optimizations can be stopped
    Stop {
        /// The operation's ID
        operation: u64,
    },
}

pub(crate) fn run(command: OperationCommand, global: &Global) -> Result<(), CliError> {
    match command {
        OperationCommand::List => output::show(global.output, &global.client().operations()?, list_table),
        OperationCommand::Show { operation, watch: true } => watch(operation, global),
        OperationCommand::Show { operation, watch: false } => {
            output::show(global.output, &global.client().operation(operation)?, show_table)
        }
        OperationCommand::Stop { operation } => {
            output::show(global.output, &global.client().stop_operation(operation)?, show_table)
        }
    }
}

/// Waits for an operation to end and prints its outcome.
pub(crate) fn watch(id: u64, global: &Global) -> Result<(), CliError> {
    let view = follow(id, global)?;
    output::show(global.output, &view, outcome)?;
    ensure_succeeded(&view)
}

/// Returns an error if the operation has failed.
pub(crate) fn ensure_succeeded(view: &OperationView) -> Result<(), CliError> {
    match &view.failure {
        None => Ok(()),
        Some(why) => {
            let summary = format!("operation {} failed to {}: {why}", view.id, view.description);
            Err(CliError::new(Exit::Failed, summary, "data that the operation did not reach is unchanged"))
        }
    }
}

/// Waits for an operation to end. Shows a progress bar on a terminal, and otherwise prints a line whenever
/// the percentage changes.
pub(crate) fn follow(id: u64, global: &Global) -> Result<OperationView, CliError> {
    let client = global.client();
    let mut view = client.operation(id)?;
    let mut display = ProgressDisplay::new(&view);
    while view.state == OperationState::Running {
        display.update(&view);
        sleep(POLL_INTERVAL);
        view = client.operation(id)?;
    }
    display.finish();
    Ok(view)
}

/// Returns an operation's progress in whole percent, if known.
fn percent(view: &OperationView) -> Option<u64> {
    let (done, total) = (view.done_bytes?, view.total_bytes?);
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
enum ProgressDisplay {
    Bar(ProgressBar),
    Lines { last: Option<u64>, printed: bool },
}

impl ProgressDisplay {
    fn new(view: &OperationView) -> Self {
        if !stderr().is_terminal() {
            return Self::Lines { last: None, printed: false };
        }
        let bar = progress_bar(view.total_bytes.unwrap_or(0));
        bar.set_message(view.description.clone());
        Self::Bar(bar)
    }

    fn update(&mut self, view: &OperationView) {
        match self {
            Self::Bar(bar) => {
                bar.set_length(view.total_bytes.unwrap_or(0));
                bar.set_position(view.done_bytes.unwrap_or(0));
            }
            Self::Lines { last, printed } => {
                let now = percent(view);
                if !*printed || now != *last {
                    output::print_stderr(&format!("{}: {}", view.description, progress(view)));
                }
                (*last, *printed) = (now, true);
            }
        }
    }

    fn finish(self) {
        if let Self::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

fn outcome(view: &OperationView) -> String {
    let time = view.ended_ms.map(|ended| format!(", after {}", age(ended.saturating_sub(view.started_ms))));
    format!("{}: {}{}", view.description, view.state.as_str(), time.unwrap_or_default())
}

fn list_table(list: &OperationList) -> String {
    let rows = list.operations.iter().map(|view| {
        [
            view.id.to_string(),
            view.description.clone(),
            progress(view),
            time_ago(view.started_ms),
            or_dash(view.failure.clone().unwrap_or_default()),
        ]
    });
    output::table(["ID", "DESCRIPTION", "PROGRESS", "STARTED", "ERROR"], &[0], rows.collect())
}

fn show_table(view: &OperationView) -> String {
    fields(vec![
        ("ID", view.id.to_string()),
        ("Description", view.description.clone()),
        ("Progress", progress(view)),
        ("Done", bytes_or_dash(view.done_bytes)),
        ("Total", bytes_or_dash(view.total_bytes)),
        ("Started", time_ago(view.started_ms)),
        ("Ended", view.ended_ms.map_or_else(|| "-".to_owned(), time_ago)),
        ("Error", or_dash(view.failure.clone().unwrap_or_default())),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(done: Option<u64>, total: Option<u64>) -> OperationView {
        OperationView {
            id: 1,
            description: "drain device /dev/x".into(),
            state: OperationState::Running,
            started_ms: 0,
            ended_ms: None,
            done_bytes: done,
            total_bytes: total,
            failure: None,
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
