//! The thread that runs a node's share of the backup jobs and schedules. It persists nothing itself.

mod job;
pub(crate) mod policy;
pub(crate) mod retry;
mod slots;
pub(crate) mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_state::{
    Action, ApiErrorKind, BackupAction, BackupRepository, BackupTask, Command, Name, SnapshotName, State,
};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, LocalSet};
use uuid::Uuid;

use self::slots::Slots;
use crate::shared_directory::answer_probes;
use crate::{default_name, now_ms};

/// The thread's nice value. The helper threads that compress and encrypt inherit it.
const NICE: i32 = 10;
const TICK: Duration = Duration::from_secs(1);

/// The backup thread of a node.
#[derive(Debug)]
pub struct Service {
    stop: oneshot::Sender<()>,
    thread: std::thread::JoinHandle<()>,
}

impl Service {
    /// Starts the thread. It waits until the node is ready.
    pub fn start(control: ControlHandle) -> std::io::Result<Self> {
        let (runtime, (stop, stopped)) = (crate::runtime()?, oneshot::channel());
        let thread = std::thread::Builder::new().name("backup".into()).spawn(move || {
            // On Linux, this affects only the calling thread.
            if let Err(error) = rustix::process::nice(NICE) {
                tracing::warn!(%error, "cannot lower the priority of backups");
            }
            LocalSet::new().block_on(&runtime, async {
                tokio::select! {
                    _ = stopped => {}
                    () = run_jobs(&control) => {}
                    () = run_schedules(&control) => {}
                    () = answer_probes(&control) => {}
                }
            });
            // A hung file system must not delay the node's shutdown.
            runtime.shutdown_background();
        })?;
        Ok(Self { stop, thread })
    }

    /// Interrupts the jobs, which resume after a restart or on another node, and waits for the thread.
    pub fn stop(self) {
        drop(self.stop);
        if self.thread.join().is_err() {
            tracing::error!("the backup thread panicked");
        }
    }
}

/// Waits until the node is ready and has a repository.
async fn wait_until_needed(control: &ControlHandle) {
    let is_ready = || control.phase() == ashlar_api::Phase::Ready;
    control
        .wait_for_state(|state| (is_ready() && !state.backups().repositories().is_empty()).then_some(()))
        .await;
}

/// Maintains one task for each job of this node.
async fn run_jobs(control: &ControlHandle) {
    let slots = Rc::new(Slots::new());
    // By number, epoch and whether the operation has an outcome, so that a cancellation replaces its task.
    let mut tasks: BTreeMap<(u64, u64, bool), JoinHandle<()>> = BTreeMap::new();
    loop {
        if tasks.is_empty() {
            wait_until_needed(control).await;
        }
        let state = control.state();
        let mut previous = std::mem::take(&mut tasks);
        for operation in state.local_operations().filter(|it| it.kind.backup().is_some()) {
            let key = (operation.id, operation.epoch, operation.report.state.is_outcome());
            let start =
                || tokio::task::spawn_local(job::run(control.clone(), operation.clone(), slots.clone()));
            tasks.insert(key, previous.remove(&key).filter(|task| !task.is_finished()).unwrap_or_else(start));
        }
        previous.values().for_each(JoinHandle::abort);
        let changed = control.wait_for_state(|now| {
            (!now.operations().all().is_clone_of(state.operations().all())).then_some(())
        });
        let _ = tokio::time::timeout(TICK, changed).await;
    }
}

/// Returns the backups and the verifications that are due for the groups that this node owns. At the limit of jobs,
/// the group that has waited longest goes first.
fn due_tasks(state: &State, repository: &BackupRepository, time_ms: u64) -> [Vec<BackupTask>; 2] {
    let candidates: Vec<_> = match repository.selectors.is_empty() {
        true => repository.series.keys().filter_map(|id| state.catalog().group_by_id(*id)).collect(),
        false => state.catalog().groups().iter().collect(),
    };
    let mut backups = Vec::new();
    let mut verifications = Vec::new();
    for (name, group) in candidates.into_iter().filter(|(_, group)| group.owner == state.local_node()) {
        let schedules = state.backup_schedules(repository, name);
        let series = repository.series.get(&group.id).cloned().unwrap_or_default();
        if !series.due_schedules(&schedules, time_ms).is_empty() {
            let backup = SnapshotName { group: name.clone(), snapshot: default_name() };
            let task =
                BackupTask::Create { backup, group: group.id, snapshot: None, full: false, scheduled: true };
            backups.push((series.last_scheduled_ms, task));
        }
        if series.is_verification_due(&schedules, time_ms) {
            let task = BackupTask::VerifyOldest { group: name.clone(), of: group.id };
            verifications.push((series.last_verification_ms, task));
        }
    }
    [backups, verifications].map(|mut tasks| {
        tasks.sort_by_key(|(last_ms, _)| *last_ms);
        tasks.into_iter().map(|(_, task)| task).collect()
    })
}

/// Starts `tasks` until the cluster accepts no more. A project that has its share does not hold up the tasks of others.
async fn start_all(control: &ControlHandle, repository: &Name, tasks: Vec<BackupTask>, time_ms: u64) {
    let mut projects_at_limit = BTreeSet::new();
    for task in tasks {
        let project =
            control.state().tenancy().project_of(task.group().as_str()).map(|(name, _)| name.clone());
        if project.as_ref().is_some_and(|project| projects_at_limit.contains(project)) {
            continue;
        }
        let action =
            Action::Backup(BackupAction::Start { id: Uuid::new_v4(), repository: repository.clone(), task });
        // The preview keeps refusals out of the log. A group that gets no backups is reported as overdue.
        let command = Command { time_ms, action };
        let mut preview = (*control.state()).clone();
        let is_over = match preview.apply(&command) {
            Ok(_) => control.submit(command.action).await.is_err(),
            Err(error) if error.kind != ApiErrorKind::Limit => false,
            // The limit may be only the share of the project.
            Err(_) => {
                let is_cluster_limit = project.is_none();
                projects_at_limit.extend(project);
                is_cluster_limit
            }
        };
        if is_over {
            return;
        }
    }
}

async fn run_schedules(control: &ControlHandle) {
    loop {
        wait_until_needed(control).await;
        let state = control.state();
        let time_ms = now_ms();
        for (repository, record) in state.backups().repositories() {
            for tasks in due_tasks(&state, record, time_ms) {
                start_all(control, repository, tasks, time_ms).await;
            }
        }
        tokio::time::sleep(TICK).await;
    }
}
