//! Starts backup jobs and waits for them: one, or one for each of many groups.

use std::thread::sleep;
use std::time::Instant;

use ashlar_api::{BackupJobRequest, OperationState, OperationView};
use clap::Args;
use serde::Serialize;

use super::repository::Named;
use crate::cli::error::{CliError, Exit};
use crate::cli::operation::{self, POLL_INTERVAL, STALL_TIMEOUT};
use crate::cli::{Global, output};

/// The jobs that one command has running. The cluster limits them, and retains only the last 100 outcomes.
const JOBS_MAX: usize = 16;

#[derive(Args, Debug)]
pub(crate) struct Wait {
    /// Return as soon as the cluster has accepted the job
    #[arg(long)]
    no_wait: bool,
}

/// What became of the job of one group.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    group: String,
    state: OperationState,
    message: String,
    /// Absent unless the cluster has started a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    operation: Option<OperationView>,
}

impl Outcome {
    /// Describes work that was no operation of a cluster.
    pub fn direct(group: String, result: Result<String, CliError>) -> Self {
        let (state, message) = match result {
            Ok(message) => (OperationState::Done, message),
            Err(error) => (OperationState::Failed, error.summary()),
        };
        Self { group, state, message, operation: None }
    }

    fn of(group: String, view: OperationView) -> Self {
        let mut message = view.description.clone();
        message.extend(view.failure.as_ref().or(view.remark.as_ref()).map(|text| format!(": {text}")));
        Self { group, state: view.state, message, operation: Some(view) }
    }
}

/// A job that is being waited for.
struct Pending {
    group: String,
    view: OperationView,
    healthy_at: Instant,
}

impl Pending {
    /// Takes the job's current state, or the reason why that is unknown. Returns true if the waiting is over.
    fn update(&mut self, current: Result<&OperationView, String>) -> bool {
        let done_bytes = self.view.done_bytes;
        match current {
            Ok(view) => self.view = view.clone(),
            Err(cause) => self.view.failure = Some(cause),
        }
        if self.view.failure.is_none() || self.view.done_bytes > done_bytes {
            self.healthy_at = Instant::now();
        }
        self.view.state.is_outcome() || self.healthy_at.elapsed() > STALL_TIMEOUT
    }
}

impl Wait {
    pub(super) fn start(
        &self,
        repository: &Named,
        request: &BackupJobRequest,
        global: &Global,
    ) -> Result<(), CliError> {
        let started = global.client().start_backup_job(&repository.resolve(global)?, request)?;
        operation::wait_or_show(started, !self.no_wait, global)
    }

    /// Runs the job of each group, whatever becomes of the others, and prints all outcomes.
    pub(super) fn start_all(
        &self,
        repository: &Named,
        jobs: Vec<(String, BackupJobRequest)>,
        global: &Global,
    ) -> Result<(), CliError> {
        let client = global.client();
        let repository = repository.resolve(global)?;
        let total = jobs.len();
        let mut jobs = jobs.into_iter();
        let mut pending = Vec::new();
        let mut outcomes = Vec::new();
        loop {
            while pending.len() < JOBS_MAX
                && let Some((group, request)) = jobs.next()
            {
                match client.start_backup_job(&repository, &request) {
                    Ok(view) if self.no_wait => outcomes.push(Outcome::of(group, view)),
                    Ok(view) => pending.push(Pending { group, view, healthy_at: Instant::now() }),
                    Err(error) => outcomes.push(Outcome::direct(group, Err(error.into()))),
                }
            }
            if pending.is_empty() {
                return report(outcomes, !self.no_wait, global);
            }
            sleep(POLL_INTERVAL);
            let list = client.operations().map_err(|error| error.to_string());
            let is_over = |job: &mut Pending| {
                let current = list.as_ref().map_err(String::clone).and_then(|list| {
                    let found = list.operations.iter().find(|it| it.id == job.view.id);
                    found.ok_or_else(|| "it has ended, but its outcome is no longer known".to_owned())
                });
                job.update(current)
            };
            for Pending { group, view, .. } in pending.extract_if(.., is_over) {
                output::print_stderr(&format!(
                    "{} of {total}: {group}: {}",
                    outcomes.len() + 1,
                    view.state.as_str()
                ));
                outcomes.push(Outcome::of(group, view));
            }
        }
    }
}

/// Prints the outcomes. Fails unless all jobs are done, or else have started if the command `has_waited` for none.
pub(super) fn report(mut outcomes: Vec<Outcome>, has_waited: bool, global: &Global) -> Result<(), CliError> {
    outcomes.sort_by(|a, b| a.group.cmp(&b.group));
    output::show(global.output, &serde_json::json!({ "groups": outcomes }), |_| {
        let rows = outcomes.iter().map(|it| {
            let id = it.operation.as_ref().map(|view| view.id.to_string()).unwrap_or_default();
            [it.group.clone(), it.state.as_str().to_owned(), output::or_dash(id), it.message.clone()]
        });
        output::table(["GROUP", "STATE", "OPERATION", "MESSAGE"], &[2], rows.collect())
    })?;
    let is_fine = |state| state == OperationState::Done || (state == OperationState::Running && !has_waited);
    let others: Vec<_> = outcomes.iter().map(|it| it.state).filter(|state| !is_fine(*state)).collect();
    if others.is_empty() {
        return Ok(());
    }
    let exit =
        if others.iter().all(|it| *it == OperationState::Partial) { Exit::Partial } else { Exit::Failed };
    let summary = format!(
        "the job is not done for {} of {}",
        others.len(),
        output::count(outcomes.len() as u64, "group")
    );
    Err(CliError::new(
        exit,
        summary,
        "the other groups are unaffected, and running jobs continue; see `ashlar operation show`",
    ))
}
