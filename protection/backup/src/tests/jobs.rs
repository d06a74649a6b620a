//! The rules of the control state on which the service relies, and the findings that follow from them.

use ashlar_api::codes::backups::BACKUP_FAILED;
use ashlar_state::testing::{
    N1, N2, device_on, log_volume, name, perform, recover_alone, snapshot_name, storage_cluster_of, submit,
};
use ashlar_state::{
    Action, ApiErrorKind, BackupAction, BackupLocation, BackupSchedule, BackupTask, Command, DeviceFinding,
    NewVolume, NodeId, NodeReport, OperationReport, OperationState, RecoveryAction, Retention, ScheduleId,
    State, Unlisted,
};
use uuid::Uuid;

use crate::Error;
use crate::service::volumes::readable_volume;
use crate::status::findings;

const END: Action = Action::Report(NodeReport::FinishOperation { operation: 1, failure: None });

fn apply(state: &mut State, action: BackupAction) -> Result<(), ApiErrorKind> {
    apply_as(state, N1, Action::Backup(action))
}

fn apply_as(state: &mut State, node: NodeId, action: Action) -> Result<(), ApiErrorKind> {
    let result = submit(state, node, action).map(drop).map_err(|error| error.kind);
    assert_eq!(State::decode(&state.encode()).unwrap(), *state);
    result
}

fn cluster() -> State {
    let mut state = storage_cluster_of(3);
    perform(&mut state, N1, Action::CreateVolume(log_volume("vm/a")));
    let location = Box::new(BackupLocation { url: "file:///backups".into(), ..BackupLocation::default() });
    apply(&mut state, BackupAction::SetRepository { repository: name("r"), id: Uuid::nil(), location })
        .unwrap();
    state
}

fn start(task: BackupTask) -> BackupAction {
    BackupAction::Start { id: Uuid::nil(), repository: name("r"), task }
}

fn every(interval_seconds: u64) -> Option<BackupSchedule> {
    Some(BackupSchedule {
        interval_seconds,
        retention: Retention::default(),
        verify_interval_seconds: Some(7 * 86_400),
    })
}

fn fail(epoch: u64) -> Action {
    let report = OperationReport {
        state: OperationState::Failed,
        message: Some("denied".into()),
        ..OperationReport::default()
    };
    Action::ReportOperation { operation: 1, epoch, report }
}

#[test]
fn scheduled_job_starts_once_holds_its_snapshot_and_fences_its_former_runner() {
    let mut state = cluster();
    let schedule = every(3600);
    apply(&mut state, BackupAction::SetSchedule { repository: name("r"), group: name("vm"), schedule })
        .unwrap();
    let (backup, group) = (snapshot_name("vm@b"), state.catalog().groups()[&name("vm")].id);
    let create = start(BackupTask::Create { backup, group, snapshot: None, full: false, scheduled: true });
    apply(&mut state, create.clone()).unwrap();
    assert_eq!(apply(&mut state, create.clone()), Err(ApiErrorKind::InUse));
    let snapshot = snapshot_name("vm@backup-00000000-1");
    perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot.clone(), id: None });
    assert_eq!(
        submit(&mut state, N1, Action::DeleteSnapshot { snapshot }).unwrap_err().kind,
        ApiErrorKind::InUse
    );
    state.end_incarnation(N1);
    assert_eq!(apply_as(&mut state, N1, fail(1)), Err(ApiErrorKind::Conflict));
    assert_eq!(apply_as(&mut state, N2, END), Err(ApiErrorKind::Conflict), "it has no outcome");
    apply_as(&mut state, N2, fail(2)).and(apply_as(&mut state, N2, END)).unwrap();
    assert!(matches!(&findings(&state)[..], [only] if only.is(&BACKUP_FAILED)));
    assert_eq!(apply(&mut state, create), Err(ApiErrorKind::Conflict));
}

#[test]
fn partial_restore_is_opened_only_after_a_rollback() {
    let mut state = cluster();
    let restore = |to: &str| {
        start(BackupTask::Restore {
            backup: snapshot_name("vm@b"),
            id: Uuid::nil(),
            to: name(to),
            options: Box::default(),
        })
    };
    assert_eq!(apply(&mut state, restore("vm")), Err(ApiErrorKind::Exists));
    apply(&mut state, restore("new")).unwrap();
    let session = state.operations().all()[&1].kind.backup().unwrap().session;
    perform(&mut state, N1, Action::CreateVolume(log_volume("new/a")).in_import(session));
    apply_as(&mut state, N2, Action::CancelOperation { operation: 1 }).unwrap();
    assert_eq!(apply_as(&mut state, N1, END), Err(ApiErrorKind::Conflict));
    let ahead =
        RecoveryAction::ReportDevice { device: device_on(N1, "/d").id, finding: DeviceFinding::Ahead };
    for step in [ahead, RecoveryAction::OverruleDevices] {
        perform(&mut state, N1, Action::Recovery(step));
    }
    apply_as(&mut state, N1, END).unwrap();
    assert!(state.imports().all().is_empty() && state.catalog().groups().contains_key(&name("new")));
}

#[test]
fn backup_belongs_to_the_matching_schedules_that_are_due() {
    const HOUR_MS: u64 = 3_600_000;
    let mut state = cluster();
    let [daily, hourly, _] =
        [("app", 86_400), ("app=db", 3600), ("app=web", 1)].map(|(selector, seconds)| {
            let selector = selector.parse().unwrap();
            let id = ScheduleId::of(&selector);
            let action = BackupAction::SetSelectorSchedule {
                repository: name("r"),
                selector,
                schedule: every(seconds),
            };
            apply(&mut state, action).unwrap();
            id
        });
    let labels = ashlar_state::Labels::default().changed([("app", Some("db"))]).unwrap();
    perform(&mut state, N1, Action::CreateVolume(NewVolume { labels, ..log_volume("db/a") }));
    let mut run = |group: &str, hour: u64, is_backup: bool, outcome: OperationState| {
        let (backup, id) = (snapshot_name(&format!("{group}@b")), state.catalog().groups()[&name(group)].id);
        let task = match is_backup {
            true => BackupTask::Create { backup, group: id, snapshot: None, full: false, scheduled: true },
            false => BackupTask::VerifyOldest { group: name(group), of: id },
        };
        state.apply(&Command { time_ms: hour * HOUR_MS, action: Action::Backup(start(task)) }).ok()?;
        let job = state.operations().all().values().next_back().unwrap().clone();
        let report =
            OperationReport { state: outcome, message: Some("why".into()), ..OperationReport::default() };
        perform(&mut state, job.runner(), Action::ReportOperation { operation: job.id, epoch: 1, report });
        perform(
            &mut state,
            job.runner(),
            Action::Report(NodeReport::FinishOperation { operation: job.id, failure: None }),
        );
        Some(std::collections::BTreeSet::from_iter(job.kind.backup().unwrap().schedules.clone()))
    };
    let (done, both) = (OperationState::Done, Some([daily, hourly].into()));
    assert_eq!(run("vm", 1, true, done), None);
    assert_eq!(run("db", 1, false, done), None, "there is nothing to verify");
    assert_eq!(run("db", 1, true, done), both);
    assert_eq!(run("db", 1, true, done), None);
    assert_eq!(run("db", 2, true, done), Some([hourly].into()));
    assert_eq!(run("db", 24, true, OperationState::Failed), both);
    assert_eq!(run("db", 25, true, done), both, "the day still lacks its backup");
    assert_eq!([25, 26, 200].map(|hour| run("db", hour, false, done).is_some()), [true, false, true]);
    assert_eq!(run("db", 240, true, OperationState::Cancelled), both);
    assert_eq!(run("db", 241, true, done), Some([hourly].into()), "a cancellation skips the period");
}

#[test]
fn removing_the_schedule_of_a_group_makes_no_other_schedule_due() {
    let mut state = cluster();
    let selector = "!excluded".parse().unwrap();
    let all = BackupAction::SetSelectorSchedule { repository: name("r"), selector, schedule: every(86_400) };
    let own = |schedule| BackupAction::SetSchedule { repository: name("r"), group: name("vm"), schedule };
    let (backup, group) = (snapshot_name("vm@b"), state.catalog().groups()[&name("vm")].id);
    let create = start(BackupTask::Create { backup, group, snapshot: None, full: false, scheduled: true });
    for action in [all, own(every(3600)), create.clone()] {
        apply(&mut state, action).unwrap();
    }
    let runner = state.operations().all()[&1].runner();
    let report = OperationReport { state: OperationState::Done, ..OperationReport::default() };
    perform(&mut state, runner, Action::ReportOperation { operation: 1, epoch: 1, report });
    perform(&mut state, runner, END);
    // The second removal finds no schedule.
    for _ in 0..2 {
        apply(&mut state, own(None)).unwrap();
        assert_eq!(apply(&mut state, create.clone()), Err(ApiErrorKind::Conflict));
    }
    apply(&mut state, own(every(3600))).unwrap();
    assert_eq!(apply(&mut state, create), Ok(()), "a new schedule begins with a backup");
}

#[test]
fn lost_volume_fails_a_backup_for_good() {
    let mut state = storage_cluster_of(1);
    perform(&mut state, N1, Action::CreateVolume(log_volume("vm/a")));
    recover_alone(&mut state, N1);
    let (id, group) =
        (*state.catalog().volumes().keys().next().unwrap(), state.catalog().groups()[&name("vm")].id);
    assert!(readable_volume(&state, id).is_ok());
    let unlisted = Unlisted { absent_volumes: [id].into(), ..Unlisted::default() };
    submit(&mut state, N1, Action::Recovery(RecoveryAction::ConfirmGroup { group, unlisted })).unwrap();
    assert!(matches!(readable_volume(&state, id), Err(Error::Refused(ApiErrorKind::Conflict, _))));
}

#[test]
fn vanished_backups_warn_and_make_a_backup_due() {
    let mut state = cluster();
    let schedule = every(86_400);
    apply(&mut state, BackupAction::SetSchedule { repository: name("r"), group: name("vm"), schedule })
        .unwrap();
    let (backup, of) = (snapshot_name("vm@b"), state.catalog().groups()[&name("vm")].id);
    let create =
        start(BackupTask::Create { backup, group: of, snapshot: None, full: false, scheduled: true });
    apply(&mut state, create.clone()).unwrap();
    let runner = state.operations().all()[&1].runner();
    let report = OperationReport { state: OperationState::Done, ..OperationReport::default() };
    perform(&mut state, runner, Action::ReportOperation { operation: 1, epoch: 1, report });
    perform(&mut state, runner, END);
    let vanished =
        |group: &str| BackupAction::ReportVanished { repository: name("r"), group: name(group), of };
    apply(&mut state, vanished("renamed")).unwrap();
    assert_eq!(
        apply(&mut state, create.clone()),
        Err(ApiErrorKind::Conflict),
        "that name never had a backup"
    );
    apply(&mut state, vanished("vm")).unwrap();
    assert!(matches!(&findings(&state)[..], [only] if only.is(&BACKUP_FAILED)));
    assert_eq!(apply(&mut state, create), Ok(()));
}

#[test]
fn removing_a_repository_has_the_owner_delete_only_its_snapshots() {
    let mut state = cluster();
    for text in ["vm@backup-00000000-1", "vm@backup-00000000-mine", "vm@backup-11111111-2"] {
        perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name(text), id: None });
    }
    apply_as(&mut state, N2, Action::Backup(BackupAction::RemoveRepository { repository: name("r") }))
        .unwrap();
    let remaining = state.catalog().groups()[&name("vm")].snapshots.values().map(|it| it.name.as_str());
    assert_eq!(Vec::from_iter(remaining), ["backup-00000000-mine", "backup-11111111-2"]);
    assert_eq!([N1, N2].map(|node| state.tombstones().of(node).count()), [1, 0]);
}
