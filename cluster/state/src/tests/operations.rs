//! The rules that all kinds of operations share.

use crate::testing::*;
use crate::*;

fn mirror(change: MirrorChange) -> Action {
    Action::Mirror(MirrorAction::Group { group: name("replica"), change })
}

fn backup(task: BackupTask) -> Action {
    Action::Backup(BackupAction::Start { id: Uuid::nil(), repository: name("r"), task })
}

/// Records the progress of the replica's worker.
fn record(state: &mut State, progress: MirrorProgress) {
    let epoch = state.mirrors().all()[&name("replica")].epoch;
    perform(
        state,
        N1,
        mirror(MirrorChange::Record { epoch, role: MirrorRole::Replica, progress: Box::new(progress) }),
    );
}

/// Returns the progress of a worker that has received the first half of `point`.
fn receiving(point: &str) -> MirrorProgress {
    let volume = MirroredVolume {
        key: Uuid::nil(),
        name: None,
        size_bytes: 8192,
        block_size_bytes: 512,
        read_only: false,
        is_incremental: false,
    };
    let layout = PointLayout {
        volumes: vec![volume],
        compression: Compression::None,
        lanes: 1,
        tolerated_failures: 0,
        encrypted: false,
    };
    let cursor = Some(TransferCursor { volumes: 0, offset_bytes: 4096, received_bytes: 512 });
    let incoming = Some(IncomingPoint { name: name(point), time_ms: 0, base: None, layout, cursor });
    MirrorProgress { incoming, ..MirrorProgress::default() }
}

/// Returns a cluster of 3 that runs one operation of each kind. Node 1 owns the group `db`.
fn busy_cluster() -> State {
    let mut state = storage_cluster_of(3);
    let (snapshot, id) = (snapshot_name("db@a"), Uuid::nil());
    let (from, clone) = ("db@a/disk".parse().unwrap(), volume_name("db/clone"));
    let location = Box::new(BackupLocation { url: "file:///backups".into(), ..BackupLocation::default() });
    let secret = PairSecret(SecretKey::new([4; 32])).into();
    let remote = Remote {
        addresses: vec!["west:1".into()],
        ca_certificate: vec![1],
        secret,
        trust: RemoteTrust::default(),
    };
    let new = NewMirror { id, remote: name("west"), volume_mask: id, interval_ms: 1000, is_primary: false };
    let spare = device_on(N1, "/spare");
    for action in [
        Action::CreateVolume(volume_in_domain("db/disk", "node")),
        Action::CreateSnapshot { snapshot: snapshot.clone(), id: None },
        Action::CloneVolume(NewClone {
            id: VolumeId(id_of("clone")),
            from,
            name: clone.clone(),
            is_base: false,
            read_only: false,
        }),
        Action::AddDevice(spare.clone()),
        Action::Backup(BackupAction::SetRepository { repository: name("r"), id, location }),
        Action::Mirror(MirrorAction::Remote {
            name: name("west"),
            change: RemoteChange::Add { remote, replace: false, quota_bytes: None },
        }),
        mirror(MirrorChange::Create(new)),
    ] {
        perform(&mut state, N1, action);
    }
    let group = state.catalog().groups()[&name("db")].id;
    for action in [
        Action::DrainDevice { device: spare.id },
        Action::DrainNode { node: N3, draining: true },
        Action::Report(NodeReport::RebuildReplicas),
        Action::CheckGroups { group: None },
        Action::OptimizeGroup { group: name("db") },
        Action::FlattenVolume { volume: clone },
        backup(BackupTask::Create {
            backup: snapshot.clone(),
            group,
            snapshot: None,
            full: false,
            scheduled: false,
        }),
        backup(BackupTask::Restore {
            backup: snapshot.clone(),
            id,
            to: name("new"),
            options: Box::default(),
        }),
        backup(BackupTask::Verify { backup: snapshot.clone(), id }),
        backup(BackupTask::Delete { backup: snapshot, id }),
    ] {
        perform(&mut state, N1, action);
    }
    record(&mut state, receiving("first"));
    state
}

/// Returns the newest operation with `label`.
fn newest<'a>(state: &'a State, label: &str) -> &'a Operation {
    state.operations().all().values().rfind(|it| it.kind.label() == label).unwrap()
}

fn cancel(state: &mut State, label: &str) -> Result<OperationState, ApiErrorKind> {
    let operation = newest(state, label).id;
    submit(state, N2, Action::CancelOperation { operation }).map_err(|error| error.kind)?;
    Ok(state.operations().all()[&operation].state())
}

#[test]
fn one_operation_of_each_kind_is_listed() {
    let state = busy_cluster();
    let mut labels: Vec<_> = state.operations().running().map(|it| it.kind.label()).collect();
    labels.sort_unstable();
    assert_eq!(labels, OperationKind::LABELS);
    assert!(state.operations().all().keys().copied().eq(1..=11));
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
}

#[test]
fn work_leaves_a_dead_runner_unless_it_needs_that_node() {
    let mut state = busy_cluster();
    state.end_incarnation(N1);
    let runner = |state: &State, label| (newest(state, label).runner(), newest(state, label).epoch);
    let owner = state.catalog().groups()[&name("db")].owner;
    for (labels, expected) in [
        (&["drain_device", "rebuild"][..], (N1, 1)),
        (&["flatten", "optimize", "backup"], (owner, 2)),
        (&["restore", "verify_backup", "prune_backups", "mirror"], (N2, 2)),
    ] {
        for label in labels {
            assert_eq!(runner(&state, label), expected, "{label}");
        }
    }
    assert_eq!(newest(&state, "check").state(), OperationState::Failed);

    // A node that runs the operation again is still fenced in its earlier epoch.
    state.begin_incarnation(N1, 2);
    state.end_incarnation(N2);
    assert_eq!(runner(&state, "verify_backup"), (N1, 3));
    let operation = newest(&state, "verify_backup").id;
    let report = OperationReport { state: OperationState::Done, ..OperationReport::default() };
    for (node, epoch, is_accepted) in [(N1, 1, false), (N2, 3, false), (N1, 3, true), (N1, 3, false)] {
        let action = Action::ReportOperation { operation, epoch, report: report.clone() };
        assert_eq!(submit(&mut state, node, action).is_ok(), is_accepted, "{node} in epoch {epoch}");
    }

    state.remove_node(N1, TIME_MS);
    assert_eq!(newest(&state, "rebuild").state(), OperationState::Failed);
    assert_eq!((runner(&state, "restore").0, newest(&state, "restore").is_running()), (N3, true));
    assert_eq!(state.check(), Ok(()));
}

#[test]
fn cancellation_waits_only_for_the_cleanup_of_a_backup_job_or_a_flattening() {
    let mut state = busy_cluster();
    for label in ["drain_device", "rebuild", "mirror"] {
        assert_eq!(cancel(&mut state, label), Err(ApiErrorKind::Conflict), "{label}");
    }
    for label in ["drain_node", "check", "optimize"] {
        assert_eq!(cancel(&mut state, label), Ok(OperationState::Cancelled), "{label}");
    }
    assert!(!state.membership().nodes()[&N3].draining);
    let finish = |state: &mut State, label| {
        let operation = newest(state, label).id;
        perform(state, N1, Action::Report(NodeReport::FinishOperation { operation, failure: None }));
        state.operations().all()[&operation].state()
    };
    assert_eq!(cancel(&mut state, "flatten"), Ok(OperationState::Running));
    let operation = newest(&state, "flatten").id;
    let end = |failure| Action::Report(NodeReport::FinishOperation { operation, failure });
    assert!(submit(&mut state, N1, end(None)).is_err(), "a late success must release nothing");
    perform(&mut state, N1, end(Some("stopped".to_owned())));
    assert_eq!(finish(&mut state, "flatten"), OperationState::Cancelled);
    let clone = |state: &State| state.catalog().volumes()[&VolumeId(id_of("clone"))].clone();
    assert!(clone(&state).origin.is_some() && clone(&state).is_flattening_stopped);
    // The second request replaces a flattening that is cleaning up.
    for _ in 0..2 {
        perform(&mut state, N1, Action::FlattenVolume { volume: volume_name("db/clone") });
        assert!(!clone(&state).is_flattening_stopped && !newest(&state, "flatten").is_cleaning_up());
        assert_eq!(cancel(&mut state, "flatten"), Ok(OperationState::Running));
    }
    assert_eq!(state.check(), Ok(()));
    assert_eq!(cancel(&mut state, "flatten"), Ok(OperationState::Cancelled));
    assert!(clone(&state).is_flattening_stopped);
    assert_eq!(cancel(&mut state, "restore"), Ok(OperationState::Running));
    assert_eq!(finish(&mut state, "restore"), OperationState::Cancelled);
    assert!(state.imports().get(&name("new")).is_none());
}

#[test]
fn operations_end_with_their_objects() {
    let mut state = busy_cluster();
    perform(&mut state, N1, Action::DeleteVolume { volume: volume_name("db/clone") });
    assert_eq!(newest(&state, "flatten").state(), OperationState::Cancelled);
    assert!(newest(&state, "drain_node").is_running());
    perform(&mut state, N1, Action::DeleteSnapshot { snapshot: snapshot_name("db@a") });
    perform(&mut state, N1, Action::DeleteVolume { volume: volume_name("db/disk") });
    assert_eq!(newest(&state, "drain_node").state(), OperationState::Done);
}

#[test]
fn a_renamed_group_is_optimized_once() {
    let mut state = storage_cluster_of(3);
    let (group, to) = (name("db"), name("other"));
    for action in [
        Action::CreateVolume(log_volume("db")),
        Action::OptimizeGroup { group: group.clone() },
        Action::RenameGroup { group, to: to.clone() },
        Action::OptimizeGroup { group: to },
    ] {
        perform(&mut state, N1, action);
    }
    let is_optimization = |it: &&Operation| matches!(it.kind, OperationKind::OptimizeGroup { .. });
    assert_eq!(state.operations().all().values().filter(is_optimization).count(), 1);
}

#[test]
fn transfer_follows_its_mirror() {
    let mut state = busy_cluster();
    let first = newest(&state, "mirror").clone();
    let progress =
        OperationProgress { done_bytes: 4096, total_bytes: 8192, transferred_bytes: 512, steps: 0 };
    assert_eq!(first.report.progress, progress);
    for (is_paused, expected) in [(true, OperationState::Waiting), (false, OperationState::Running)] {
        perform(&mut state, N1, mirror(MirrorChange::SetPaused(is_paused)));
        assert_eq!(state.operations().all()[&first.id].state(), expected);
    }
    record(&mut state, MirrorProgress { failure: Some("the pool is full".into()), ..receiving("second") });
    assert_eq!(state.operations().all()[&first.id].state(), OperationState::Cancelled);
    assert_eq!(newest(&state, "mirror").failure(), Some("the pool is full"));

    let (session, snapshot) =
        (state.imports().get(&name("replica")).unwrap().session, snapshot_name("replica@second"));
    for action in [
        Action::CreateVolume(log_volume("replica")),
        Action::CreateSnapshot { snapshot: snapshot.clone(), id: None },
    ] {
        perform(&mut state, N1, action.in_import(session));
    }
    let snapshot = state.catalog().find_snapshot(&snapshot).unwrap().1.id;
    let points = vec![RecoveryPoint { name: name("second"), snapshot, time_ms: 0, volume_count: 1 }];
    record(&mut state, MirrorProgress { points, ..MirrorProgress::default() });
    assert_eq!(
        (newest(&state, "mirror").state(), newest(&state, "mirror").failure()),
        (OperationState::Done, None)
    );
}

#[test]
fn long_operation_is_found_after_its_end_however_many_have_ended_meanwhile() {
    let mut state = busy_cluster();
    cancel(&mut state, "check").unwrap();
    let long = newest(&state, "rebuild").id;
    for _ in 0..=OPERATIONS_ENDED_MAX {
        perform(&mut state, N2, Action::Report(NodeReport::RebuildReplicas));
        let operation = newest(&state, "rebuild").id;
        perform(&mut state, N2, Action::Report(NodeReport::FinishOperation { operation, failure: None }));
    }
    perform(&mut state, N1, Action::Report(NodeReport::FinishOperation { operation: long, failure: None }));
    assert_eq!(state.operations().find(long).unwrap().state(), OperationState::Done);
    assert_eq!(newest(&state, "check").state(), OperationState::Cancelled);
    assert_eq!(state.check(), Ok(()));
}
