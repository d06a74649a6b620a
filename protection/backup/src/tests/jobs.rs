//! The rules of the control state on which the service relies, and the warnings that follow from them.

use ashlar_state::testing::{
    N1, N2, device_on, log_volume, name, perform, snapshot_name, storage_cluster_of, submit,
};
use ashlar_state::{
    Action, ApiErrorKind, BackupAction, BackupLocation, BackupSchedule, BackupTask, DeviceFinding, NodeId,
    OperationReport, OperationState, RecoveryAction, Retention, State,
};
use uuid::Uuid;

use crate::views::warnings;

const END: Action = Action::FinishOperation { operation: 1, failure: None };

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
    let schedule = Some(BackupSchedule { interval_seconds: 3600, retention: Retention::default() });
    apply(&mut state, BackupAction::SetSchedule { repository: name("r"), group: name("vm"), schedule })
        .unwrap();
    let (backup, group) = (snapshot_name("vm@b"), state.groups()[&name("vm")].id);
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
    assert_eq!(warnings(&state), ["the backup of group vm to r is failing: denied"]);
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
            replicas: None,
            encrypt: None,
        })
    };
    assert_eq!(apply(&mut state, restore("vm")), Err(ApiErrorKind::Exists));
    apply(&mut state, restore("new")).unwrap();
    let session = state.operations()[&1].kind.backup().unwrap().session;
    perform(&mut state, N1, Action::CreateVolume(log_volume("new/a")).in_import(session));
    apply_as(&mut state, N2, Action::CancelOperation { operation: 1 }).unwrap();
    assert_eq!(apply_as(&mut state, N1, END), Err(ApiErrorKind::Conflict));
    let ahead =
        RecoveryAction::ReportDevice { device: device_on(N1, "/d").id, finding: DeviceFinding::Ahead };
    for step in [ahead, RecoveryAction::DropNewer] {
        perform(&mut state, N1, Action::Recovery(step));
    }
    apply_as(&mut state, N1, END).unwrap();
    assert!(state.imports().is_empty() && state.groups().contains_key(&name("new")));
}
