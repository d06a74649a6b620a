//! Snapshots, restores and clones.

use crate::testing::*;
use crate::*;

fn create_snapshot(text: &str, id: u64) -> Action {
    Action::CreateSnapshot { snapshot: snapshot_name(text), id: Some(id) }
}

fn delete_snapshot(text: &str) -> Action {
    Action::DeleteSnapshot { snapshot: snapshot_name(text) }
}

fn restore(text: &str, force: bool) -> Action {
    Action::RestoreSnapshot { snapshot: snapshot_name(text), volume: None, force }
}

fn clone(from: &str, to: &str) -> Action {
    Action::CloneVolume(NewClone {
        id: VolumeId(id_of(to)),
        from: from.parse().unwrap(),
        name: volume_name(to),
        is_base: false,
        read_only: false,
    })
}

fn delete(text: &str) -> Action {
    Action::DeleteVolume { volume: volume_name(text) }
}

fn resize(text: &str, size_bytes: u64) -> Action {
    Action::ResizeVolume { volume: volume_name(text), size_bytes, allow_shrink: true }
}

fn id(text: &str) -> VolumeId {
    VolumeId(id_of(text))
}

/// Group `vm` of two log-structured volumes, and group `db` of one.
fn volumes() -> State {
    let mut state = State::default();
    let create = |text: &str| Action::CreateVolume(log_volume(text));
    run(
        &mut state,
        [Action::AddDevice(new_device("/d")), create("vm/boot"), create("vm/data"), create("db")],
    );
    state
}

#[track_caller]
fn assert_fails(state: &mut State, action: Action, kind: ApiErrorKind, cause: &str, next: &str) {
    let error = expect_error(state, action);
    assert_eq!(error.kind, kind, "{error:?}");
    assert!(error.cause.contains(cause) && error.hint.contains(next), "{error:?}");
}

#[test]
fn snapshot_contains_all_volumes_of_the_group() {
    let mut state = volumes();
    let events = run(&mut state, [resize("vm/data", 2 << 20), create_snapshot("vm@a", 5)]);
    assert_eq!(events, [Event::SnapshotCreated { group: name("vm"), snapshot: 5 }]);
    let snapshot = state.catalog().groups()[&name("vm")].snapshot(&name("a")).unwrap();
    let expected = Snapshot {
        id: 5,
        name: name("a"),
        created_ms: 1_790_000_000_000,
        volumes: [(id("vm/boot"), 1 << 20), (id("vm/data"), 2 << 20)].into(),
        is_scheduled: false,
        is_protected: false,
        is_template: false,
    };
    assert_eq!(*snapshot, expected);
    assert!(state.catalog().groups()[&name("db")].snapshots.is_empty());
}

#[test]
fn create_rejects_duplicate_or_invalid_snapshots() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("vm@a", 5), Action::CreateVolume(new_volume("scratch/ram"))]);
    use ApiErrorKind::*;
    assert_fails(
        &mut state,
        create_snapshot("vm@a", 6),
        Exists,
        "with that name already exists",
        "another name",
    );
    assert_fails(&mut state, create_snapshot("vn@a", 6), NotFound, "no group vn", "did you mean vm?");
    assert_fails(
        &mut state,
        create_snapshot("scratch@a", 6),
        Conflict,
        "volume scratch/ram is not log-structured",
        "",
    );
    for number in [Some(5), Some(4), None] {
        let action = Action::CreateSnapshot { snapshot: snapshot_name("vm@b"), id: number };
        assert_fails(&mut state, action, Failed, "not above 5", "");
    }
    run(&mut state, [create_snapshot("vm@b", 6)]);
}

#[test]
fn snapshots_per_group_are_limited() {
    let mut state = volumes();
    // Insert them directly, because one command per snapshot would be slow.
    let base = Snapshot {
        id: 0,
        name: name("x"),
        created_ms: 0,
        volumes: [(id("db"), 1 << 20)].into(),
        is_scheduled: false,
        is_protected: false,
        is_template: false,
    };
    let mut group = state.catalog().groups()[&name("db")].clone();
    for number in 1..=SNAPSHOTS_PER_GROUP_MAX as u64 {
        let snapshot = Snapshot { id: number, name: name(&format!("s{number}")), ..base.clone() };
        group.snapshots.insert(number, snapshot);
    }
    state.catalog.reindex_group(&name("db"), |stored| *stored = group);
    assert_fails(
        &mut state,
        create_snapshot("db@last", 1 << 40),
        ApiErrorKind::Limit,
        "4096 snapshots",
        "delete",
    );
}

/// Returns the number of volumes in each snapshot of `group`.
fn sizes_of_snapshots(state: &State, group: &str) -> Vec<usize> {
    state.catalog().groups()[&name(group)].snapshots.values().map(|it| it.volumes.len()).collect()
}

#[test]
fn deleted_volume_leaves_its_snapshots() {
    let mut state = volumes();
    run(
        &mut state,
        [
            create_snapshot("vm@a", 1),
            Action::CreateVolume(log_volume("vm/later")),
            create_snapshot("vm@b", 2),
        ],
    );
    assert!(matches!(run(&mut state, [delete("vm/boot")])[..], [Event::VolumeDeleted { .. }]));
    assert_eq!(sizes_of_snapshots(&state, "vm"), [1, 2]);
    let events = run(&mut state, [delete("vm/data")]);
    let group_id = state.catalog().groups()[&name("vm")].id;
    assert_eq!(events[0], Event::SnapshotDeleted { group: name("vm"), group_id, snapshot: 1 });
    assert_eq!(sizes_of_snapshots(&state, "vm"), [1]);
    run(&mut state, [delete("vm/later")]);
    assert_fails(&mut state, delete_snapshot("vm@b"), ApiErrorKind::NotFound, "no group vm", "");
    assert_fails(
        &mut state,
        delete_snapshot("db@b"),
        ApiErrorKind::NotFound,
        "no snapshot db@b",
        "snapshot list",
    );
    run(&mut state, [create_snapshot("db@before", 3)]);
    assert_fails(
        &mut state,
        delete_snapshot("db@befor"),
        ApiErrorKind::NotFound,
        "",
        "did you mean db@before?",
    );
}

#[test]
fn restore_resets_the_volumes_of_the_snapshot() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("vm@a", 1), resize("vm/data", 2 << 20), resize("vm/boot", 4 << 20)]);
    run(&mut state, [Action::CreateVolume(log_volume("vm/later")), resize("vm/later", 8 << 20)]);
    let events = run(&mut state, [restore("vm@a", false)]);
    let volumes = vec![id("vm/boot"), id("vm/data")];
    let mut restored = volumes.clone();
    restored.sort();
    assert_eq!(events, [Event::SnapshotRestored { group: name("vm"), snapshot: 1, volumes: restored }]);
    assert!(volumes.iter().all(|volume| state.catalog().volumes()[volume].size_bytes == 1 << 20));
    assert_eq!(state.catalog().volumes()[&id("vm/later")].size_bytes, 8 << 20, "it is not in the snapshot");

    assert_fails(&mut state, restore("vm@x", true), ApiErrorKind::NotFound, "no snapshot vm@x", "");
    run(&mut state, [create_snapshot("vm@b", 2), restore("vm@a", false)]);
}

#[test]
fn restoring_attached_volumes_requires_force() {
    let mut state = volumes();
    run(
        &mut state,
        [Action::CreateTarget(new_target("t")), attach("db"), create_snapshot("vm@a", 1), attach("vm/data")],
    );
    assert_fails(
        &mut state,
        restore("vm@a", false),
        ApiErrorKind::InUse,
        "volume vm/data is attached to target t",
        "ashlar target detach t vm/data",
    );
    run(&mut state, [restore("vm@a", true)]);
}

#[test]
fn clone_stays_in_its_group() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("vm@a", 1), resize("vm/boot", 4 << 20)]);
    let events = run(&mut state, [clone("vm@a/boot", "vm/test")]);
    assert_eq!(events, [Event::VolumeCreated { volume: id("vm/test") }]);
    let made = state.catalog().volume(&volume_name("vm/test")).unwrap();
    assert_eq!(made.origin, Some(Origin { snapshot: 1, volume: id("vm/boot") }));
    assert_eq!((made.size_bytes, &made.backing), (1 << 20, &Backing::Log { thick: false }));
    assert_eq!(state.catalog().clones_of(&name("vm"), 1).count(), 1);

    use ApiErrorKind::*;
    assert_fails(&mut state, clone("vm@a/boot", "test"), Conflict, "must be in group vm", "vm/test");
    assert_fails(&mut state, clone("vm@a/boot", "vm/data"), Exists, "with that name", "");
    assert_fails(&mut state, clone("vm@a/none", "vm/x"), NotFound, "no such volume", "it contains ");
    assert_fails(&mut state, clone("vm@a", "vm/x"), Invalid, "contains 2 volumes", "vm@a/boot");
    assert_fails(&mut state, clone("vm@b/boot", "vm/x"), NotFound, "no snapshot vm@b", "vm@a");
    // A clone is an ordinary volume: it is part of its group's snapshots and can be cloned.
    run(&mut state, [create_snapshot("vm@b", 2), clone("vm@b/test", "vm/again")]);
    run(
        &mut state,
        [delete("vm/again"), delete_snapshot("vm@b"), delete("vm/test"), delete_snapshot("vm@a")],
    );
}

#[test]
fn volume_name_is_optional_in_a_single_volume_snapshot() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("db@a", 1), clone("db@a", "db/one"), clone("db@a/db", "db/two")]);
    let rename =
        |from: &str, to: &str| Action::RenameVolume { volume: volume_name(from), to: volume_name(to) };
    run(&mut state, [delete("db/one"), delete("db/two")]);
    // It is the only volume again, so the rename also applies to the group and its snapshots.
    run(&mut state, [rename("db", "prod"), clone("prod@a/prod", "prod/one")]);
    assert_fails(&mut state, create_snapshot("db@b", 2), ApiErrorKind::NotFound, "no group db", "");
    run(
        &mut state,
        [create_snapshot("prod@b", 2), rename("prod/one", "prod/uno"), clone("prod@b/uno", "prod/due")],
    );
    assert_fails(&mut state, clone("prod@b/one", "prod/x"), ApiErrorKind::NotFound, "no such volume", "uno");
}

fn create_base(from: &str, base: &str) -> Action {
    Action::CloneVolume(NewClone::base(id(base), from.parse().unwrap()))
}

fn inherit(base: &str, to: &str) -> Action {
    Action::CreateVolume(NewVolume { parent: Some(id(base)), block_size_bytes: Some(512), ..log_volume(to) })
}

fn delete_base(state: &State, base: &str) -> Action {
    Action::DeleteVolume { volume: state.catalog().volumes()[&id(base)].name.clone() }
}

#[test]
fn any_snapshot_is_restored_and_deleted() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("db@a", 1), resize("db", 2 << 20), create_snapshot("db@b", 2)]);
    for (snapshot, size_bytes) in [("db@a", 1 << 20), ("db@b", 2 << 20)] {
        run(&mut state, [restore(snapshot, false)]);
        assert_eq!(state.catalog().volumes()[&id("db")].size_bytes, size_bytes);
    }
    run(
        &mut state,
        [clone("db@a", "db/copy"), delete_snapshot("db@a"), delete_snapshot("db@b"), delete("db")],
    );
    assert_eq!(
        state.catalog().source_of(&state.catalog().volumes()[&id("db/copy")]).unwrap(),
        "a deleted snapshot of db"
    );
}

#[test]
fn a_base_outlives_its_snapshot_and_its_group_until_its_last_clone_is_gone() {
    use ApiErrorKind::*;
    let mut state = volumes();
    run(&mut state, [create_snapshot("db@a", 1), create_base("db@a", "base")]);
    assert_eq!(run(&mut state, [create_base("db@a", "second")]), []);
    let deletion = delete_base(&state, "base");
    assert_fails(&mut state, deletion, InUse, "together with its snapshot", "");
    run(&mut state, [inherit("base", "one"), inherit("base", "vm/two"), create_snapshot("db@b", 2)]);
    assert_eq!(state.catalog().find_snapshot(&snapshot_name("db@b")).unwrap().1.volumes.len(), 1);
    assert_eq!(
        (state.catalog().clones_of(&name("db"), 1).count(), state.catalog().visible_volume_count()),
        (2, 5)
    );
    assert!(state.catalog().find_volume(&state.catalog().volumes()[&id("base")].name).is_err());

    run(&mut state, [delete_snapshot("db@a"), delete_snapshot("db@b"), delete("db")]);
    assert_fails(&mut state, inherit("base", "late"), NotFound, "has been deleted", "");
    let hidden = state.catalog().volumes()[&id("base")].group();
    assert!(hidden.as_str().starts_with("deleted-") && state.catalog().find_group(&name("db")).is_err());
    assert_eq!(
        state.catalog().source_of(&state.catalog().volumes()[&id("one")]),
        Some(format!("{hidden}@a (deleted)"))
    );
    assert_eq!(State::decode(&state.encode()).unwrap(), state);

    // A clone within the group of a clone inherits from the same base.
    run(&mut state, [delete("vm/two"), create_snapshot("one@a", 1), clone("one@a", "one/copy")]);
    for volume in ["one", "one/copy"] {
        let deletion = delete_base(&state, "base");
        assert_fails(&mut state, deletion, InUse, "one/copy", "flatten");
        run(&mut state, [Action::FlattenVolume { volume: volume_name(volume) }]);
        let operation = state.flattening_of(id(volume)).unwrap().id;
        let report = OperationReport { state: OperationState::Waiting, ..OperationReport::default() };
        run(&mut state, [Action::ReportOperation { operation, epoch: 1, report }]);
        assert_eq!((state.unused_bases().count(), state.local_operations().count()), (0, 1));
        run(&mut state, [Action::Report(NodeReport::FinishOperation { operation, failure: None })]);
    }
    assert_eq!(state.unused_bases().count(), 1);
    let mut recovered = state.clone();
    recovered.history.end_recovery(id_of("recovered"), [state.local_node()].into_iter());
    assert_eq!(recovered.unused_bases().count(), 0, "an unlisted group may be its clone");
    let deletion = delete_base(&state, "base");
    run(&mut state, [deletion]);
    assert!(state.catalog().find_group(&hidden).is_err());
}

fn should_flatten(state: &State, volume: &str) -> bool {
    state.catalog().should_flatten(&state.catalog().volumes()[&id(volume)])
}

#[test]
fn only_the_last_heir_of_a_deleted_volume_is_flattened() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("db@a", 1), create_base("db@a", "base"), inherit("base", "one")]);
    run(&mut state, [delete_snapshot("db@a")]);
    assert!(!should_flatten(&state, "one"), "the source shares the blocks");
    run(&mut state, [create_snapshot("db@b", 2), create_base("db@b", "second")]);
    run(&mut state, [inherit("second", "two"), inherit("second", "three"), delete("db")]);
    assert!(!should_flatten(&state, "one"), "another base shares the blocks");
    run(&mut state, [delete("one")]);
    let deletion = delete_base(&state, "base");
    run(&mut state, [deletion]);
    assert!(!should_flatten(&state, "two"), "another clone shares the base");
    run(&mut state, [delete("three")]);
    assert!(should_flatten(&state, "two"));
    run(&mut state, [create_snapshot("two@a", 1), clone("two@a", "two/next")]);
    assert!(!should_flatten(&state, "two/next"));
    run(&mut state, [delete("two")]);
    assert!(should_flatten(&state, "two/next"), "a clone has replaced its source within the group");
}

#[test]
fn a_template_is_copied_only_for_a_clone_that_was_replaced_several_times() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("db@a", 1), create_base("db@a", "base"), inherit("base", "g1")]);
    for depth in 2..=4 {
        let source = format!("g{}", depth - 1);
        let snapshot = format!("{source}@a");
        let base = format!("base{depth}");
        assert!(!should_flatten(&state, &source), "{source}");
        run(&mut state, [create_snapshot(&snapshot, 1), create_base(&snapshot, &base)]);
        run(&mut state, [inherit(&base, &format!("g{depth}")), delete(&source)]);
    }
    assert!(should_flatten(&state, "g4"));
}

#[test]
fn chains_of_clones_are_limited() {
    let (mut state, mut source) = (volumes(), "db".to_owned());
    for depth in 1..=ANCESTORS_MAX + 1 {
        let (snapshot, base) = (format!("{source}@a"), format!("base{depth}"));
        run(&mut state, [create_snapshot(&snapshot, 1), create_base(&snapshot, &base)]);
        source = format!("clone{depth}");
        if depth <= ANCESTORS_MAX {
            run(&mut state, [inherit(&base, &source)]);
            assert_eq!(should_flatten(&state, &source), depth >= 12);
        } else {
            assert_fails(&mut state, inherit(&base, &source), ApiErrorKind::Limit, "chain of 16", "flatten");
        }
    }
    assert_eq!(state.check(), Ok(()));
}

#[test]
fn a_group_is_renamed_with_its_volumes_snapshots_and_bases() {
    let mut state = volumes();
    let rename = |from: &str, to: &str| Action::RenameGroup { group: name(from), to: name(to) };
    run(
        &mut state,
        [create_snapshot("vm@a", 1), create_base("vm@a/boot", "base"), inherit("base", "db/copy")],
    );
    assert_fails(&mut state, rename("vm", "db"), ApiErrorKind::Exists, "group db already exists", "");
    run(&mut state, [rename("vm", "template"), rename("db", "prod"), restore("template@a", false)]);
    let names =
        ["vm/boot", "db", "db/copy"].map(|volume| state.catalog().volumes()[&id(volume)].name.as_str());
    assert_eq!(names, ["template/boot", "prod", "prod/copy"]);
    assert_eq!(state.catalog().source_of(&state.catalog().volumes()[&id("db/copy")]).unwrap(), "template@a");
}

#[test]
fn decode_rejects_inconsistent_snapshots() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("vm@a", 1), clone("vm@a/boot", "vm/test")]);
    let text = String::from_utf8(state.encode()).unwrap();
    for (from, to, cause) in [
        ("\"snapshots\":{\"1\":{\"id\":1", "\"snapshots\":{\"1\":{\"id\":2", "is stored under the key 1"),
        ("\"state\":\"active\"", "\"state\":\"draining\"", "wrong number of drain operations"),
        ("\"state\":\"active\"", "\"state\":\"failed\"", "failure recorded: false"),
        ("\"path\":\"/d\"", "\"path\":\"d\"", "absolute"),
    ] {
        let changed = text.replacen(from, to, 1);
        assert_ne!(changed, text, "{from}");
        match State::decode(changed.as_bytes()) {
            Err(DecodeError::Inconsistent(found)) => assert!(found.contains(cause), "{to}: {found}"),
            other => panic!("{to}: {other:?}"),
        }
    }
}

fn attach(volume: &str) -> Action {
    Action::AttachVolume { target: name("t"), volume: volume_name(volume), nsid: None }
}

fn attach_snapshot(from: &str) -> Action {
    Action::AttachSnapshot { target: name("t"), from: from.parse().unwrap(), id: id(from), nsid: None }
}

fn delete_group(group: &str, force: bool) -> Action {
    Action::DeleteGroup { group: name(group), force }
}

#[test]
fn one_volume_is_restored_while_the_others_are_attached() {
    let mut state = volumes();
    run(&mut state, [create_snapshot("vm@a", 1), resize("vm/data", 2 << 20), resize("vm/boot", 4 << 20)]);
    run(&mut state, [Action::CreateTarget(new_target("t")), attach("vm/data")]);
    let restore = |volume| Action::RestoreSnapshot {
        snapshot: snapshot_name("vm@a"),
        volume: Some(name(volume)),
        force: false,
    };
    assert_fails(&mut state, restore("data"), ApiErrorKind::InUse, "attached", "detach t vm/data");
    assert_fails(&mut state, restore("none"), ApiErrorKind::NotFound, "no such volume", "boot");
    let events = run(&mut state, [restore("boot")]);
    assert_eq!(
        events,
        [Event::SnapshotRestored { group: name("vm"), snapshot: 1, volumes: vec![id("vm/boot")] }]
    );
    assert_eq!(
        ["vm/boot", "vm/data"].map(|it| state.catalog().volumes()[&id(it)].size_bytes),
        [1 << 20, 2 << 20]
    );
}

#[test]
fn clones_outlive_their_source_in_a_snapshot_that_stays() {
    let mut state = volumes();
    run(
        &mut state,
        [create_snapshot("vm@a", 1), clone("vm@a/boot", "vm/test"), create_base("vm@a/boot", "base")],
    );
    run(&mut state, [inherit("base", "one"), delete("vm/boot")]);
    assert_eq!((state.unused_bases().count(), state.catalog().clones_of(&name("vm"), 1).count()), (0, 2));
    assert_fails(&mut state, inherit("base", "late"), ApiErrorKind::NotFound, "has been deleted", "");
    run(&mut state, [delete("one")]);
    assert_eq!(state.unused_bases().count(), 1);
}

#[test]
fn attached_snapshot_is_held_hidden_and_leaves_nothing() {
    use ApiErrorKind::*;
    let mut state = volumes();
    run(&mut state, [create_snapshot("vm@a", 1)]);
    assert_fails(&mut state, attach_snapshot("vm@a/boot"), NotFound, "no target t", "");
    run(
        &mut state,
        [Action::CreateTarget(new_target("t")), attach_snapshot("vm@a/boot"), create_snapshot("vm@b", 2)],
    );
    let attachment = state.catalog().volumes()[&id("vm@a/boot")].clone();
    assert!(attachment.read_only && !state.catalog().is_listed(&attachment));
    assert_eq!(state.catalog().exported_name(&attachment), "vm@a/boot");
    assert_eq!((sizes_of_snapshots(&state, "vm"), state.unused_bases().count()), (vec![2, 2], 0));
    assert_fails(&mut state, attach_snapshot("vm@a/boot"), Exists, "already attached", "");
    assert_fails(&mut state, delete_snapshot("vm@a"), InUse, "held by target t", "detach t vm@a/boot");
    assert_fails(&mut state, delete("vm/boot"), InUse, "vm@a/boot is attached", "detach t vm@a/boot");
    assert_fails(&mut state, inherit("vm@a/boot", "copy"), NotFound, "", "");
    // A replica's snapshots can be attached too.
    let import = ImportAction::Begin { group: name("vm"), purpose: ImportPurpose::Replica };
    run(&mut state, [Action::Import(import), attach_snapshot("vm@b/data")]);
    assert_eq!(State::decode(&state.encode()).unwrap(), state);

    let detach = |from: &str| Action::DetachSnapshot { target: name("t"), from: from.parse().unwrap() };
    assert_fails(&mut state, detach("vm@a/data"), NotFound, "not attached", "");
    run(&mut state, [detach("vm@a/boot"), detach("vm@b")]);
    assert_eq!(state.unused_bases().count(), 2);
    let deletion = delete_base(&state, "vm@a/boot");
    run(&mut state, [deletion]);
}

#[test]
fn group_is_deleted_at_once_and_its_clones_survive() {
    use ApiErrorKind::*;
    let mut state = volumes();
    let schedule = ScheduleAction::Set {
        interval_seconds: 60,
        retention: Retention { last: 1, ..Retention::default() },
    };
    run(&mut state, [create_snapshot("vm@a", 1), create_base("vm@a/boot", "base"), inherit("base", "one")]);
    run(
        &mut state,
        [Action::Schedule { group: name("vm"), step: schedule }, Action::CreateTarget(new_target("t"))],
    );
    run(&mut state, [attach_snapshot("vm@a/data"), attach("db")]);
    assert_fails(&mut state, delete_group("vm", false), InUse, "vm@a/data is attached", "--force");
    assert_fails(&mut state, delete_group("db", false), InUse, "volume db is attached", "--force");
    run(&mut state, [attach("vm/boot"), delete_group("vm", true), delete_group("db", true)]);
    assert!(
        state.exports().targets()[&name("t")].namespaces.is_empty()
            && state.catalog().schedules().next().is_none()
    );
    let hidden = state.catalog().volumes()[&id("base")].group();
    assert_eq!(state.catalog().groups().keys().collect::<Vec<_>>(), [&hidden, &name("one")]);
    assert_fails(&mut state, delete_group(hidden.as_str(), true), InUse, "clones", "flattened");
}

fn temporaries(tag: &str, step: TemporariesStep) -> Action {
    Action::Temporaries { group: name("db"), tag: name(tag), step }
}

/// Registers the set `tag` in group `db`, and creates all its objects.
fn with_temporaries() -> State {
    let mut state = volumes();
    run(
        &mut state,
        [
            temporaries("t", TemporariesStep::Begin { lifetime_seconds: 60 }),
            Action::CreateVolume(log_volume("db/t.partial")),
            create_snapshot("db@t", 1),
            Action::CreateHost(new_host("t")),
            Action::CreateTarget(new_target("t")),
            Action::AllowHosts { target: name("t"), hosts: [name("t")].into() },
            attach("db/t.partial"),
            attach_snapshot("db@t/db"),
        ],
    );
    state
}

#[test]
fn temporary_objects_expire_unless_they_are_renewed() {
    let mut state = with_temporaries();
    run(&mut state, [temporaries("t", TemporariesStep::Renew)]);
    assert_eq!(run(&mut state, [temporaries("t", TemporariesStep::Expire { renewals: 0 })]), []);
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
    run(&mut state, [temporaries("t", TemporariesStep::Expire { renewals: 1 })]);
    assert!(
        state.exports().targets().is_empty()
            && state.exports().hosts().is_empty()
            && state.temporaries().is_empty()
    );
    assert_eq!((state.catalog().visible_volume_count(), sizes_of_snapshots(&state, "db")), (3, vec![]));
    assert_fails(&mut state, temporaries("t", TemporariesStep::Renew), ApiErrorKind::NotFound, "expired", "");
}

#[test]
fn expiry_spares_what_is_not_temporary() {
    let expire = || temporaries("t", TemporariesStep::Expire { renewals: 0 });
    let rename = Action::RenameVolume { volume: volume_name("db/t.partial"), to: volume_name("db/done") };
    let keep = temporaries("t", TemporariesStep::End { keep_volume: true });
    for change in [Some(rename), Some(keep), None] {
        let mut state = with_temporaries();
        match change {
            Some(action) => drop(run(&mut state, [action])),
            None => drop(state.suspend_imports()),
        }
        run(&mut state, [expire()]);
        assert!(state.catalog().volumes().contains_key(&id("db/t.partial")));
    }

    let (mut state, begin) = (volumes(), TemporariesStep::Begin { lifetime_seconds: 60 });
    run(&mut state, [Action::CreateTarget(new_target("t"))]);
    assert_fails(&mut state, temporaries("t", begin), ApiErrorKind::Exists, "in use", "");
    assert_fails(&mut state, temporaries("acme.t", begin), ApiErrorKind::Invalid, "must begin", "");
    let foreign = Action::Temporaries {
        group: name("acme.db"),
        tag: name("t"),
        step: TemporariesStep::End { keep_volume: false },
    };
    assert_fails(&mut state, foreign, ApiErrorKind::Invalid, "acme.", "");
}
