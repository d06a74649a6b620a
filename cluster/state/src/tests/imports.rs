//! Imports: who may change an importing group, and how sessions succeed each other.

use crate::testing::*;
use crate::*;

fn begin(group: &str) -> Action {
    Action::Import(ImportAction::Begin { group: name(group), purpose: ImportPurpose::Replica })
}

fn renew(session: u64) -> Action {
    Action::Import(ImportAction::Renew { group: name("v1"), session })
}

fn end(session: u64) -> Action {
    Action::Import(ImportAction::End { group: name("v1"), session })
}

fn snapshot(text: &str) -> Action {
    Action::CreateSnapshot { snapshot: snapshot_name(text), id: None }
}

fn restore() -> Action {
    Action::RestoreSnapshot { snapshot: snapshot_name("v1@a"), volume: None, force: false }
}

fn attach() -> Action {
    Action::AttachVolume { target: name("t"), volume: volume_name("v1"), nsid: None }
}

fn refusal(state: &mut State, action: Action) -> ApiErrorKind {
    submit(state, N1, action).unwrap_err().kind
}

/// Returns a cluster in which group v1 has the snapshot a, and is importing in session 1.
fn importing() -> State {
    let mut state = cluster_with_volumes();
    for action in [Action::CreateTarget(new_target("t")), snapshot("v1@a"), begin("v1")] {
        perform(&mut state, N1, action);
    }
    state
}

#[test]
fn only_the_current_session_changes_an_importing_group() {
    let mut state = importing();
    perform(&mut state, N2, renew(1));
    for action in [
        snapshot("v1@b"),
        Action::CreateVolume(log_volume("v1/x")),
        Action::ResizeVolume { volume: volume_name("v1/x"), size_bytes: 8 << 20, allow_shrink: true },
        Action::RenameVolume { volume: volume_name("v1/x"), to: volume_name("v1/y") },
        Action::DeleteVolume { volume: volume_name("v1/y") },
        restore(),
        Action::DeleteSnapshot { snapshot: snapshot_name("v1@b") },
    ] {
        assert_eq!(refusal(&mut state, action.clone()), ApiErrorKind::InUse, "{action:?}");
        assert_eq!(refusal(&mut state, action.clone().in_import(1)), ApiErrorKind::Conflict);
        let action = action.in_import(2).encode();
        assert_ne!(perform(&mut state, N2, Action::decode(&action).unwrap()), []);
    }
    for stale in [renew(1), end(1), snapshot("v2@a").in_import(2)] {
        assert_eq!(refusal(&mut state, stale), ApiErrorKind::Conflict);
    }
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
}

#[test]
fn importing_group_is_closed_except_to_clones_in_other_groups() {
    let mut state = importing();
    let base = NewClone::base(VolumeId(id_of("base")), SnapshotVolumeName::parse("v1@a/v1").unwrap());
    for action in [
        attach(),
        Action::CloneVolume(NewClone { is_base: false, ..base.clone() }),
        Action::FlattenVolume { volume: volume_name("v1") },
        Action::RenameGroup { group: name("v1"), to: name("x") },
        Action::RenameVolume { volume: volume_name("v1"), to: volume_name("x") },
        begin("v1"),
    ] {
        assert_eq!(refusal(&mut state, action.clone()), ApiErrorKind::InUse, "{action:?}");
        assert_eq!(refusal(&mut state, action.in_import(1)), ApiErrorKind::Invalid);
    }
    perform(&mut state, N1, Action::CloneVolume(base));
    let before = state.history().revision();
    perform(&mut state, N2, end(1));
    assert!(state.history().revision() > before, "a rollback into the import must be detectable");
    perform(&mut state, N1, attach());
    assert_eq!(refusal(&mut state, begin("v1")), ApiErrorKind::InUse);
}

#[test]
fn import_reserves_the_name_of_its_group() {
    let mut state = storage_cluster_of(3);
    perform(&mut state, N1, Action::CreateVolume(log_volume("other")));
    assert!(!String::from_utf8(state.encode()).unwrap().contains("imports"));
    perform(&mut state, N1, begin("db"));
    let create = Action::CreateVolume(volume_in_domain("db", "node"));
    for action in
        [create.clone(), Action::RenameVolume { volume: volume_name("other"), to: volume_name("db") }]
    {
        assert_eq!(refusal(&mut state, action), ApiErrorKind::InUse);
    }
    perform(&mut state, N2, create.in_import(1));
    assert!(!state.catalog().groups()[&name("db")].failure_domain.is_device());
}

#[test]
fn session_does_not_change_under_an_intent() {
    let mut state = importing();
    submit(&mut state, N2, restore().in_import(1)).unwrap();
    submit(&mut state, N2, snapshot("v2@a")).unwrap();
    for action in [renew(1), end(1), begin("v2")] {
        assert_eq!(refusal(&mut state, action), ApiErrorKind::Unavailable);
    }
    finish_all(&mut state);
    perform(&mut state, N1, end(1));
}

#[test]
fn every_rollback_suspends_imports_until_an_operator_decides() {
    let [mut restored, mut dropped] = [importing(), importing()];
    recover_alone(&mut restored, N1);
    let ahead =
        RecoveryAction::ReportDevice { device: device_on(N1, "/d").id, finding: DeviceFinding::Ahead };
    for step in [ahead, RecoveryAction::OverruleDevices] {
        perform(&mut dropped, N1, Action::Recovery(step));
    }
    for mut state in [restored, dropped] {
        for action in [renew(1), restore().in_import(1)] {
            assert!(submit(&mut state, N1, action).unwrap_err().cause.contains("suspended"));
        }
        perform(&mut state.clone(), N1, end(1));
        perform(&mut state, N1, Action::Import(ImportAction::Resume { group: name("v1") }));
        let session = state.imports().all()[&name("v1")].session;
        assert!(session > 1 << 32, "the lost history may have issued the next numbers");
        perform(&mut state, N1, restore().in_import(session));
    }
}
