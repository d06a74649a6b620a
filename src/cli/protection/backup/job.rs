//! Starts, follows and lists the backup jobs of a cluster.

use std::time::{Duration, Instant};

use ashlar_api::{BackupJobList, BackupJobRequest, BackupJobState, BackupJobView};
use ashlar_config::Bytes;
use clap::Args;

use super::repository::Named;
use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, operation, output};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a command waits for a job that keeps failing, or for a cluster that does not answer.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub(crate) struct Wait {
    /// Return as soon as the cluster has accepted the job
    #[arg(long)]
    no_wait: bool,
}

impl Wait {
    pub(super) fn start(
        &self,
        repository: &Named,
        request: &BackupJobRequest,
        global: &Global,
    ) -> Result<(), CliError> {
        let job = global.client().start_backup_job(&repository.resolve(global)?, request)?;
        if self.no_wait {
            return output::show(global.output, &job, |job| {
                format!("started backup job {}: {}", job.number, job.description)
            });
        }
        follow(job, BackupJobState::Done, global)
    }
}

/// Waits for the end of `job`, and fails unless it ends as `expected`.
pub(super) fn follow(
    mut job: BackupJobView,
    expected: BackupJobState,
    global: &Global,
) -> Result<(), CliError> {
    let (client, number) = (global.client(), job.number);
    let bar = operation::progress_bar(0).with_message(format!("job {number}"));
    let (mut last_healthy, mut shown) = (Instant::now(), None);
    while job.state == BackupJobState::Running {
        std::thread::sleep(POLL_INTERVAL);
        match client.backup_job(number) {
            Ok(current) => job = current,
            // The job outlives an election and the restart of a node.
            Err(error) if matches!(error.exit_code, 1 | 5) => job.error = Some(error.to_string()),
            Err(error) => return Err(error.into()),
        }
        bar.set_length(job.total_bytes);
        bar.set_position(job.done_bytes);
        match job.error.as_ref().filter(|_| job.state == BackupJobState::Running) {
            None => last_healthy = Instant::now(),
            Some(error) if last_healthy.elapsed() > STALL_TIMEOUT => {
                let help = format!(
                    "the job keeps retrying; run `ashlar backup watch {number}` or `ashlar backup cancel {number}`"
                );
                return Err(CliError::new(
                    Exit::Failed,
                    format!("cannot {} yet: {error}", job.description),
                    help,
                ));
            }
            Some(error) if shown != job.error => {
                bar.suspend(|| {
                    output::print_stderr(&output::printable(format!("warning: job {number}: {error}")))
                });
                shown.clone_from(&job.error);
            }
            Some(_) => {}
        }
    }
    bar.finish_and_clear();
    if job.state != expected {
        let summary = match &job.error {
            Some(error) => format!("cannot {}: {error}", job.description),
            None => format!("backup job {number} ({}) is {}", job.description, progress(&job)),
        };
        return Err(CliError::new(Exit::Failed, summary, "`ashlar backup list` shows the available backups"));
    }
    output::show(global.output, &job, |job| {
        let remark = job.remark.as_ref().map(|remark| format!("; {remark}")).unwrap_or_default();
        let size = Bytes::new(job.transferred_bytes).rounded();
        output::printable(format!("{}: {}, {size}{remark}", job.description, progress(job)))
    })
}

fn progress(job: &BackupJobView) -> String {
    match job.state {
        BackupJobState::Running if job.total_bytes > 0 => {
            format!("{} %", u128::from(job.done_bytes) * 100 / u128::from(job.total_bytes))
        }
        BackupJobState::Running => "running".into(),
        BackupJobState::Done => "done".into(),
        BackupJobState::Failed => "failed".into(),
        BackupJobState::Cancelled => "cancelled".into(),
    }
}

pub(super) fn list_table(list: &BackupJobList) -> String {
    let rows = list.jobs.iter().map(|job| {
        [
            job.number.to_string(),
            job.description.clone(),
            job.repository.clone(),
            job.node.clone(),
            progress(job),
            output::time_ago(job.started_ms),
            output::or_dash(job.error.clone().or_else(|| job.remark.clone()).unwrap_or_default()),
        ]
    });
    output::table(
        ["JOB", "DESCRIPTION", "REPOSITORY", "NODE", "PROGRESS", "STARTED", "MESSAGE"],
        &[0],
        rows.collect(),
    )
}
